//! A backup deletes nothing on trust: not for a point that lacks a volume, and not in another repository.

use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use xsan_protocol::error::Code;
use xsan_tests::cluster::{Answer, Cluster, SETTLE_DEADLINE};
use xsan_tests::support::wait::{Look, until};

use super::{MIB, Repository};
use crate::images::shell;

fn assert_refused(answer: &Answer, code: Code) {
    assert!(answer.exit_code == Some(1) && answer.stderr.contains(code.name()), "{answer:?}");
}

fn snapshots(cluster: &Cluster) -> Vec<String> {
    let listed = cluster.cli_json(&["snapshot", "list"]).unwrap();
    listed.as_array().unwrap().iter().map(|one| one["name"].as_str().unwrap().to_owned()).collect()
}

/// Each run failed at `log`, but had pruned `data`. After three runs no point had both, and `verify` was content.
pub fn a_backup_that_fails_for_one_volume_deletes_no_point(cluster: &Cluster) {
    let (repository, _) = Repository::directory(cluster);
    cluster.create_volume("data", "4MiB", 1).unwrap();
    cluster.create_volume("log", "4MiB", 1).unwrap();
    let data = cluster.fill(0, "data", 4096, 1).unwrap();
    let line = "create data log --keep 2 --chain-max 2";
    let good = repository.run(cluster, line)[0]["point"].as_str().unwrap().to_owned();
    let good_snapshots = snapshots(cluster);
    cluster.fill(0, "log", 2 * MIB, 2).unwrap();
    // No file may have more than 1 MiB, so there is room for `data` only.
    let small = ["--ignore-signal=XFSZ", "prlimit", "--fsize=1048576"];
    for seed in 3..6 {
        cluster.fill(0, "data", 4096, seed).unwrap();
        assert_refused(&repository.run_under(&small, cluster, line), Code::RepositoryUnusable);
    }
    repository.run(cluster, &format!("restore data@{good} --name copy --replica-count 1"));
    assert!(cluster.content(0, "copy", data.len()).unwrap() == data);
    let left = snapshots(cluster);
    assert!(left.len() == 3 && good_snapshots.iter().all(|name| left.contains(name)), "{left:?}");

    let verified = repository.run_under(&[], cluster, "verify");
    assert!(verified.exit_code == Some(1) && verified.stdout.contains("lacks log"), "{verified:?}");
    let listed = repository.run(cluster, "list data")["points"].take();
    let lacks = Value::from_iter(listed.as_array().unwrap().iter().map(|point| point["lacks"].clone()));
    assert_eq!(lacks, json!([[], ["log"], ["log"], ["log"]]));
    let newest = repository.run_under(&[], cluster, "restore data --name new --replica-count 1");
    assert!(newest.succeeded().unwrap().stderr.contains(&format!("lacks log; point {good} has all")));

    assert_eq!(repository.run(cluster, line)[0]["deleted"], json!([]), "points without `log` have counted");
    let before = (repository.verify(cluster), snapshots(cluster));
    let planned = repository.run(cluster, &format!("{line} --dry-run"));
    assert_eq!((repository.verify(cluster), snapshots(cluster)), before);
    let done = repository.run(cluster, line);
    for field in ["base", "deleted", "deleted_snapshots"] {
        assert_eq!([&planned[0][field], &planned[1][field]], [&done[0][field], &done[1][field]]);
    }
    assert_eq!(done[0]["deleted"].as_array().unwrap().len(), 4);
    assert_eq!(snapshots(cluster).len(), 2);
    repository.verify(cluster);
}

pub fn a_point_deleted_during_verify_is_not_shown_as_verified(cluster: &Cluster) {
    let (repository, place) = Repository::directory(cluster);
    cluster.create_volume("vm", "4MiB", 1).unwrap();
    // A pipe in the place of the point's first part holds `verify` there.
    let verify_during_backup = |point: &str, options: &str| {
        let part = place.join(format!("vm/{point}.000000"));
        fs::remove_file(&part).unwrap();
        Answer::of(Command::new("mkfifo").arg(&part)).unwrap().succeeded().unwrap();
        std::thread::scope(|scope| {
            let verify = scope.spawn(|| repository.run_under(&[], cluster, "verify"));
            let pipe = fs::File::options().write(true).open(&part).unwrap();
            let new = repository.create(cluster, options);
            drop(pipe);
            (verify.join().unwrap(), new)
        })
    };
    let [first, second] = [(); 2].map(|()| repository.create(cluster, " --full"));
    let (verified, _) = verify_during_backup(&first, " --full --keep 2");
    assert!(verified.stderr.contains("its point is not verified"), "{verified:?}");
    let shown = verified.succeeded().unwrap().stdout;
    assert!(shown.contains(&second) && !shown.contains(&first), "{shown}");
    let (verified, last) = verify_during_backup(&second, " --full --keep 1");
    assert!(verified.exit_code == Some(1) && verified.stderr.contains("deleted meanwhile"), "{verified:?}");
    assert_eq!(repository.verify(cluster), [last]);
}

/// A second backup took the first one for dead just before its last file, and deleted its parts. Both succeeded.
pub fn a_backup_that_another_overtakes_leaves_no_broken_point(cluster: &Cluster) {
    let (repository, place) = Repository::directory(cluster);
    cluster.create_volume("vm", "4MiB", 1).unwrap();
    repository.create(cluster, "");
    cluster.fill(0, "vm", 4096, 1).unwrap();
    let renames = "rename,renameat,renameat2";
    let (trace, delay) = (format!("--trace={renames}"), format!("--inject={renames}:delay_enter=1s"));
    let slow = ["strace", "-f", "--seccomp-bpf", "-o", "/dev/null", &trace, &delay];
    let (first, second) = std::thread::scope(|scope| {
        let first = scope.spawn(|| repository.run_under(&slow, cluster, "create vm"));
        until("the last file of the first backup", SETTLE_DEADLINE, || {
            let names =
                Vec::from_iter(fs::read_dir(place.join("vm"))?.flatten().map(|file| file.file_name()));
            let is_there =
                first.is_finished() || names.iter().any(|name| name.to_string_lossy().contains(".point."));
            Ok(if is_there { Look::Done(()) } else { Look::NotYet(format!("{names:?}")) })
        })
        .unwrap();
        let second = repository.create(cluster, "");
        (first.join().unwrap(), second)
    });
    let points = repository.verify(cluster);
    let has_own_point = points.iter().any(|point| *point != points[0] && *point != second);
    assert!(
        points.contains(&second) && (has_own_point || first.exit_code == Some(1)),
        "{points:?} {first:?}"
    );
}

/// A backup filled the directory below a missing mount, and deleted the snapshot of the true repository.
pub fn disks_take_turns_and_a_missing_one_is_refused(cluster: &Cluster) {
    let (repository, place) = Repository::empty_place(cluster);
    let unmount = |disk: &str| {
        fs::rename(&place, place.with_file_name(disk)).and_then(|()| fs::create_dir(&place)).unwrap();
    };
    let mount = |disk: &str| fs::rename(place.with_file_name(disk), &place).unwrap();
    let base = || repository.run(cluster, "create vm")[0]["base"].take();
    cluster.create_volume("vm", "4MiB", 1).unwrap();
    cluster.create_volume("new", "4MiB", 1).unwrap();
    assert_refused(&repository.run_under(&[], cluster, "create vm"), Code::RepositoryMissing);
    let first = repository.create(cluster, " --new-repository");
    unmount("a");
    let before = snapshots(cluster);
    for line in ["create vm --keep 1", "create new", "create vm --dry-run"] {
        assert_refused(&repository.run_under(&[], cluster, line), Code::RepositoryMissing);
    }
    let (mistyped, _) = Repository::empty_place(cluster);
    assert_refused(&mistyped.run_under(&[], cluster, "create vm"), Code::RepositoryMissing);
    assert!(snapshots(cluster) == before && fs::read_dir(&place).unwrap().count() == 0);

    let second = repository.create(cluster, " --new-repository");
    unmount("b");
    mount("a");
    assert_eq!(base(), first);
    unmount("a");
    mount("b");
    assert_eq!(base(), second);
    assert_eq!(snapshots(cluster).len(), 2, "each disk keeps one");

    // Release 0.3.0 wrote no identity.
    fs::remove_dir_all(place.join(".xsan")).unwrap();
    assert!(base().is_string() && place.join(".xsan").exists());
    unmount("b");
    fs::create_dir(place.join(".xsan"))
        .and_then(|()| fs::write(place.join(".xsan/0123456789ab"), ""))
        .unwrap();
    assert_refused(&repository.run_under(&[], cluster, "create vm"), Code::RepositoryUnknown);
    let moved = Repository(vec![("XSAN_REPOSITORY", place.with_file_name("a").display().to_string())]);
    assert!(moved.run(cluster, "create vm")[0]["base"].is_string());
    assert_eq!(snapshots(cluster).len(), 2, "a snapshot of an earlier place or name is left");
}

/// The new file replaced the link, and the copy on the other disk kept its old state.
pub fn a_saved_cluster_state_follows_a_link(cluster: &Cluster) {
    let script =
        "ln -s state.far state.link; xsan-cli cluster backup state.link; test -L state.link -a -s state.far";
    shell(cluster, script).succeeded().unwrap();
}

/// Runs Python with the client `s3` of a repository's server. Returns its output.
fn boto3(bucket: &Repository, script: &str) -> String {
    let python = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/s3-clients/bin/python");
    let mut command = Command::new(python);
    command.env_clear().envs(bucket.0.iter().cloned()).env("AWS_EC2_METADATA_DISABLED", "true");
    let client = "s3 = boto3.client('s3', 'us-east-1', endpoint_url=os.environ['AWS_ENDPOINT_URL'])";
    let answer = Answer::of(command.arg("-c").arg(format!("import boto3, os\n{client}\n{script}")));
    answer.unwrap().succeeded().unwrap().stdout
}

pub(super) fn enable_versions(bucket: &Repository) {
    boto3(
        bucket,
        "s3.put_bucket_versioning(Bucket='backups', VersioningConfiguration={'Status': 'Enabled'})",
    );
}

/// `--keep` only added markers, and freed nothing.
pub(super) fn deleted_points_leave_no_versions(bucket: &Repository) {
    let script = "all = s3.list_object_versions(Bucket='backups')\n\
        print([one['Key'] for one in all['Versions'] if not one['IsLatest']], all.get('DeleteMarkers', []))";
    assert_eq!(boto3(bucket, script), "[] []\n");
}

/// `https_proxy` was used for `http://`, and `no_proxy` with a range or a blank was ignored.
pub(super) fn a_proxy_is_used_only_for_its_scheme_and_hosts(bucket: &Repository, cluster: &Cluster) {
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.set_nonblocking(true).unwrap();
    let (address, server) = (proxy.local_addr().unwrap(), cluster.node(0).control.ip());
    let [http, https] = ["http", "https"].map(|scheme| format!("{scheme}_proxy=http://{address}"));
    let exceptions = format!("no_proxy=example.org, {server}/24");
    // Returns whether the list has gone to the proxy, which refuses it.
    let is_proxied = |variables: &[&str]| {
        std::thread::scope(|scope| {
            let list = scope.spawn(|| bucket.run_under(variables, cluster, "list"));
            let mut streams = Vec::new();
            until("the list to end", SETTLE_DEADLINE, || {
                if let Ok((mut stream, _)) = proxy.accept() {
                    stream.write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n")?;
                    streams.push(stream);
                }
                Ok(if list.is_finished() { Look::Done(()) } else { Look::NotYet("it runs".to_owned()) })
            })
            .unwrap();
            let answer = list.join().unwrap();
            assert_eq!(answer.exit_code == Some(0), streams.is_empty(), "{answer:?}");
            !streams.is_empty()
        })
    };
    assert!(!is_proxied(&[&https]) && !is_proxied(&[&http, &exceptions]) && is_proxied(&[&http]));
}
