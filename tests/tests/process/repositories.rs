//! Scheduled snapshots, and backups in a directory or a bucket.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use xsan_protocol::error::Code;
use xsan_tests::cluster::node::{NodeOptions, program};
use xsan_tests::cluster::{Answer, Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::support::wait::{Look, until};

#[path = "repositories/defaults.rs"]
mod defaults;
#[path = "repositories/failover.rs"]
mod failover;
#[path = "repositories/guards.rs"]
pub mod guards;
#[path = "repositories/schedules.rs"]
mod schedules;
#[path = "repositories/selections.rs"]
pub mod selections;

const MIB: usize = 1 << 20;

/// Makes a directory a repository without points, as a first backup with `--new-repository` does at its start.
pub fn begin(directory: &Path) {
    let identity = directory.join(".xsan");
    fs::create_dir_all(&identity).and_then(|()| fs::write(identity.join("a1b2c3d4e5f6"), "")).unwrap();
}

/// A repository, as the environment of `xsan-cli` names it.
struct Repository(Vec<(&'static str, String)>);

impl Repository {
    fn empty_place(cluster: &Cluster) -> (Self, PathBuf) {
        let path = tempfile::tempdir_in(cluster.directory()).unwrap().keep().join("my backups");
        fs::create_dir(&path).unwrap();
        (Self(vec![("XSAN_REPOSITORY", path.display().to_string())]), path)
    }

    /// Returns a repository without points.
    fn directory(cluster: &Cluster) -> (Self, PathBuf) {
        let (repository, path) = Self::empty_place(cluster);
        begin(&path);
        (repository, path)
    }

    /// `before` is a program that runs `xsan-cli`, with its options.
    fn run_under(&self, before: &[&str], cluster: &Cluster, line: &str) -> Answer {
        let mut command = Command::new("env");
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).envs(self.0.iter().cloned());
        command.args(before).arg(program("xsan-cli")).arg(format!("--address={}", cluster.node(0).control));
        Answer::of(command.args(["--json", "backup"]).args(line.split(' '))).unwrap()
    }

    fn run(&self, cluster: &Cluster, line: &str) -> Value {
        serde_json::from_str(&self.run_under(&[], cluster, line).succeeded().unwrap().stdout).unwrap()
    }

    /// Returns the name of the new point.
    fn create(&self, cluster: &Cluster, options: &str) -> String {
        self.run(cluster, &format!("create vm{options}"))[0]["point"].as_str().unwrap().to_owned()
    }

    /// Returns the names of all points, which must be whole.
    fn verify(&self, cluster: &Cluster) -> Vec<String> {
        let points = self.run(cluster, "verify")["points"].take();
        points.as_array().unwrap().iter().map(|point| point["point"].as_str().unwrap().to_owned()).collect()
    }

    fn assert_restores(&self, cluster: &Cluster, point: &str, content: &[u8]) {
        let restored = self.run(cluster, &format!("restore vm@{point} --name {point} --replica-count 1"));
        assert_eq!(restored["size_bytes"], content.len());
        assert!(
            cluster.content(0, point, content.len()).unwrap() == content,
            "point {point} has other bytes"
        );
    }
}

fn start_with_volume(size: &str) -> Cluster {
    let cluster = Cluster::start(1).unwrap();
    cluster.create_volume("vm", size, 1).unwrap();
    cluster
}

/// Repeats a command until the gateway has noticed that the clients are gone.
fn once_closed(cluster: &Cluster, line: &str) {
    let look =
        || Ok(cluster.run(line).map_or_else(|error| Look::NotYet(error.to_string()), |_| Look::Done(())));
    until(line, SETTLE_DEADLINE, look).unwrap();
}

#[test]
fn another_cluster_restores_every_point_from_a_directory_or_a_bucket() {
    let source = start_with_volume("48MiB");
    let other = source.start_beside(1, NodeOptions::default()).unwrap();
    other.run("policy set default --replica-count 1").unwrap();
    other.run("bucket create backups").unwrap();
    let key = other.cli_json(&["key", "create", "backup", "--buckets", "backups"]).unwrap();
    let bucket = Repository(vec![
        ("XSAN_REPOSITORY", "s3://backups/lab/a b".to_owned()),
        ("AWS_ENDPOINT_URL", format!("http://{}", SocketAddr::new(other.node(0).control.ip(), 9000))),
        ("AWS_ACCESS_KEY_ID", key["access_key"].as_str().unwrap().to_owned()),
        ("AWS_SECRET_ACCESS_KEY", key["secret_key"].as_str().unwrap().to_owned()),
    ]);
    guards::enable_versions(&bucket);
    let repositories = [Repository::empty_place(&source).0, bucket];
    let mut saved = Vec::new();
    let mut save = |size| {
        let options = if saved.is_empty() { " --new-repository" } else { "" };
        saved.push((
            repositories.each_ref().map(|one| one.create(&source, options)),
            source.content(0, "vm", size).unwrap(),
        ))
    };
    source.fill(0, "vm", 40 * MIB, 1).unwrap();
    save(48 * MIB);
    source.run("snapshot create vm@own").unwrap();
    source.fill(0, "vm", MIB + 4096, 2).unwrap();
    source.connect(0, "vm").unwrap().trim(8 << 20, 4 << 20).unwrap();
    save(48 * MIB);
    once_closed(&source, "volume resize vm --size 20MiB --allow-shrink");
    save(20 * MIB);
    once_closed(&source, "volume resize vm --size 64MiB");
    save(64 * MIB);
    once_closed(&source, "snapshot rollback --yes vm@own");
    save(48 * MIB);
    drop(source.connect(0, "vm").unwrap());

    for (index, repository) in repositories.iter().enumerate() {
        assert!(repository.verify(&other).iter().eq(saved.iter().map(|(points, _)| &points[index])));
        let second = &repository.run(&other, "list")["points"][1];
        assert!(second["stored_bytes"].as_u64().unwrap() < 2 << 20, "it has more than the changes: {second}");
        saved
            .iter()
            .for_each(|(points, content)| repository.assert_restores(&other, &points[index], content));
        let newest = repository.create(&source, " --full --keep 1");
        assert_eq!(repository.verify(&other), [newest]);
    }
    let snapshots = source.cli_json(&["snapshot", "list", "vm"]).unwrap();
    assert_eq!(snapshots.as_array().unwrap().len(), 3, "each repository keeps one: {snapshots}");
    guards::deleted_points_leave_no_versions(&repositories[1]);
    guards::a_proxy_is_used_only_for_its_scheme_and_hosts(&repositories[1], &other);
    a_restore_keeps_the_policy(&repositories[0], &source, &other);
    // Only the snapshot of the user stands in the way.
    once_closed(&source, "snapshot delete --yes vm@own");
    once_closed(&source, "volume delete --yes vm");
}

/// Regression: the volume got the policy `default`, and so lost its code and its encryption.
fn a_restore_keeps_the_policy(repository: &Repository, source: &Cluster, other: &Cluster) {
    let create_policy = "policy create packed --replica-count 1 --compression lz4";
    source.run(create_policy).unwrap();
    source
        .run(
            "volume create --name db --size 4MiB --policy packed --durability every-write --access exclusive",
        )
        .unwrap();
    repository.run(source, "create db");
    for (line, object) in [("restore db", "policy packed"), ("restore db --policy pakced", "policy pakced")] {
        let refusal = repository.run_under(&[], other, line).succeeded().unwrap_err().to_string();
        assert!(refusal.contains(object), "{refusal}");
    }
    repository.run(other, "restore db --name plain --policy default");
    other.run(create_policy).unwrap();
    repository.run(other, "restore db");
    for (volume, policy) in [("plain", "default"), ("db", "packed")] {
        assert_eq!(other.cli_json(&["volume", "info", volume]).unwrap()["policy"], policy);
    }
    let [saved, restored] =
        [source, other].map(|cluster| cluster.cli_json(&["volume", "info", "db"]).unwrap());
    for field in ["durability", "access"] {
        assert!(saved[field].is_string() && saved[field] == restored[field], "{field}: {restored}");
    }
}

fn files(directory: &Path) -> BTreeSet<PathBuf> {
    fs::read_dir(directory.join("vm")).unwrap().map(|entry| entry.unwrap().path()).collect()
}

/// The repository changes only by these calls, so the command is killed at each state that it can leave there.
#[test]
fn a_backup_that_is_killed_at_any_step_damages_no_earlier_one() {
    let cluster = start_with_volume("40MiB");
    let (repository, directory) = Repository::directory(&cluster);
    let mut content = cluster.fill(0, "vm", 40 * MIB, 1).unwrap();
    let mut contents = BTreeMap::from([(repository.create(&cluster, ""), content.clone())]);
    let mut kills = 0;
    for calls in ["fsync", "rename,renameat,renameat2", "unlink,unlinkat"] {
        for number in 1.. {
            // Each round has a chain of two points to delete, and two parts to write.
            content[..4096].copy_from_slice(&cluster.fill(0, "vm", 4096, 2 + kills).unwrap());
            let before = repository.create(&cluster, "");
            contents.insert(before.clone(), content.clone());
            let (trace, inject) =
                (format!("--trace={calls}"), format!("--inject={calls}:signal=KILL:when={number}"));
            let strace = ["strace", "--follow-forks", "--output=/dev/null", &trace, &inject];
            let answer = repository.run_under(&strace, &cluster, "create vm --full --keep 1");
            let points = repository.verify(&cluster);
            // The point before may be deleted only when the new one exists.
            contents.entry(points.last().unwrap().clone()).or_insert_with(|| content.clone());
            assert!(
                contents[points.last().unwrap()] == content
                    && points.iter().all(|point| contents.contains_key(point))
            );
            contents.retain(|point, _| points.contains(point));
            if answer.exit_code.is_some() {
                answer.succeeded().unwrap();
                break;
            }
            kills += 1;
            for task in cluster.cli_json(&["task", "list"]).unwrap().as_array().unwrap() {
                cluster.run(&format!("task cancel {}", task["id"].as_str().unwrap())).unwrap();
            }
        }
    }
    assert!(kills >= 8, "only {kills} commands were killed");
    let newest = repository.create(&cluster, " --full --keep 1");
    repository.assert_restores(&cluster, &newest, &content);
    assert_eq!(files(&directory).len(), 3, "the killed commands have left files: {:?}", files(&directory));
}

#[test]
fn a_flipped_bit_fails_verify_and_restore() {
    let cluster = start_with_volume("4MiB");
    let (repository, directory) = Repository::directory(&cluster);
    let first_content = cluster.fill(0, "vm", 4 * MIB, 1).unwrap();
    repository.create(&cluster, "");
    cluster.fill(0, "vm", MIB, 2).unwrap();
    repository.create(&cluster, "");
    assert_eq!(files(&directory).len(), 4);
    let mut kept_count = 0;
    for file in files(&directory) {
        let (whole, name) = (fs::read(&file).unwrap(), file.file_name().unwrap().to_str().unwrap());
        let mut flipped = whole.clone();
        flipped[whole.len() / 2] ^= 4;
        fs::write(&file, flipped).unwrap();
        let verified = repository.run_under(&[], &cluster, "verify");
        assert!(verified.exit_code == Some(1) && verified.stdout.contains(name), "{verified:?}");
        let restored = repository.run_under(&[], &cluster, "restore vm --name copy --replica-count 1");
        assert!(
            restored.exit_code == Some(1) && format!("{restored:?}").contains(Code::BackupDamaged.name()),
            "{restored:?}"
        );
        if restored.stderr.contains("is incomplete") {
            // The first point was applied, and may be the only data that is left.
            let task = cluster.cli_json(&["task", "list"]).unwrap()[0].take();
            assert_eq!(task["state"], "interrupted");
            cluster.run(&format!("task cancel {} --keep", task["id"].as_str().unwrap())).unwrap();
            assert!(cluster.content(0, "copy", 4 * MIB).unwrap() == first_content);
            once_closed(&cluster, "volume delete --yes copy");
            kept_count += 1;
        }
        cluster.cli(&["volume", "info", "copy"]).unwrap().refused_with(&[Code::VolumeNotFound], &[]).unwrap();
        fs::write(&file, whole).unwrap();
    }
    assert_eq!(kept_count, 1);
    assert_eq!(repository.verify(&cluster).len(), 2);
    assert!(repository.run(&cluster, "create vm")[0]["base"].is_string(), "the files are whole again");

    let first =
        files(&directory).into_iter().find(|file| file.extension().is_some_and(|end| end == "000000"));
    let mut content = fs::read(first.as_ref().unwrap()).unwrap();
    content[0] ^= 1;
    fs::write(first.unwrap(), content).unwrap();
    assert_eq!(repository.run_under(&[], &cluster, "verify").exit_code, Some(1));
    assert!(repository.run(&cluster, "create vm")[0]["base"].is_null(), "it builds on a damaged point");
    let newest = repository.create(&cluster, "");
    fs::write(directory.join(format!("vm/{newest}.000000")), "cut").unwrap();
    assert!(repository.run(&cluster, "create vm")[0]["base"].is_null(), "it builds on a cut part");

    // A backup deleted the parts of a point whose last file it did not see, although a later point built on it.
    let [base, _] = [" --full", ""].map(|options| repository.create(&cluster, options));
    fs::remove_file(directory.join(format!("vm/{base}.point"))).unwrap();
    repository.create(&cluster, "");
    assert!(directory.join(format!("vm/{base}.000000")).exists());

    // An old point with a damaged file refused each restore of the newest one, also after the advised full backup.
    fs::write(directory.join("vm/20200101-000000-0000.point"), "damaged").unwrap();
    let restored = repository.run_under(&[], &cluster, "restore vm --name copy --replica-count 1");
    assert!(restored.succeeded().unwrap().stderr.contains("vm@20200101-000000-0000 is damaged"));
    fs::write(directory.join("vm/29990101-000000-0000.point"), "damaged").unwrap();
    assert!(
        repository.run_under(&[], &cluster, "restore vm --name next").stderr.contains("may be the newest")
    );
    assert!(repository.run_under(&[], &cluster, "verify typo").stderr.contains("no point of typo"));
}

#[test]
fn the_points_of_another_volume_with_the_same_name_stay() {
    let cluster = start_with_volume("4MiB");
    let other = cluster.start_beside(1, NodeOptions::small()).unwrap();
    other.create_volume("vm", "8MiB", 1).unwrap();
    let (repository, _) = Repository::directory(&cluster);
    let first = repository.create(&cluster, "");
    let second = repository.create(&other, " --keep 1");
    assert_eq!(repository.verify(&cluster), [&*first, &*second]);
    let third = repository.create(&cluster, "");
    let guess = repository.run_under(&[], &other, "restore vm --name copy --replica-count 1");
    assert!(
        guess.exit_code == Some(1) && [second, third].iter().all(|id| guess.stderr.contains(id)),
        "{guess:?}"
    );
    let last = repository.create(&other, " --keep 1 --full --adopt");
    assert_eq!(repository.verify(&cluster), [last]);
}

#[test]
fn a_policy_takes_snapshots_and_keeps_the_last_ones_under_any_leader() {
    let mut cluster = Cluster::start_small(3).unwrap();
    cluster.run("policy create often --replica-count 3 --snapshots 5s:2").unwrap();
    cluster.run("volume create --name vm --size 4MiB --policy often").unwrap();
    cluster.run("snapshot create vm@mine").unwrap();
    let content = cluster.fill(0, "vm", 4 * MIB, 1).unwrap();
    let mut seen = BTreeSet::new();
    let mut wait_more = |cluster: &Cluster, more: usize| {
        let wanted = seen.len() + more;
        until("scheduled snapshots", RESYNC_DEADLINE, || {
            let listed = cluster.cli_json(&["snapshot", "list", "vm"])?;
            let names = Vec::from_iter(
                listed.as_array().unwrap().iter().map(|one| one["name"].as_str().unwrap().to_owned()),
            );
            seen.extend(names.iter().filter(|name| name.starts_with("vm@auto-")).cloned());
            let is_done = seen.len() >= wanted && names.len() == 3;
            Ok(if is_done { Look::Done(names) } else { Look::NotYet(format!("{names:?} of {seen:?}")) })
        })
        .unwrap()
    };
    wait_more(&cluster, 2);
    let leader = cluster.leader().unwrap();
    cluster.kill_node(leader).unwrap();
    let names = wait_more(&cluster, 2);
    assert!(names.contains(&"vm@mine".to_owned()), "{names:?}");
    let newest = names.iter().filter(|name| name.contains("auto")).max().unwrap();
    assert!(cluster.content((leader + 1) % 3, newest, content.len()).unwrap() == content);
}
