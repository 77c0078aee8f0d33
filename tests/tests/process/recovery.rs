//! A cluster returns after the loss of most of its nodes, or of all its data directories.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use xsan_protocol::error::Code;
use xsan_protocol::proto::BlockReplica;
use xsan_tests::cluster::node::{NodeOptions, Security};
use xsan_tests::cluster::{Answer, Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::load::files::Mount;
use xsan_tests::load::nbd::Client;
use xsan_tests::support::process::Running;
use xsan_tests::support::wait::{Look, until};

const BLOCK: usize = 4 << 20;
const SIZE: usize = 4 * BLOCK;
const TEXT: &str = "the only copy\n";

fn secure_cluster() -> Cluster {
    let options =
        NodeOptions { security: Security::Secure, file_size: "512MiB".into(), ..NodeOptions::default() };
    Cluster::start_with(3, options).unwrap()
}

/// Stores `TEXT` as an object and as a file, with three replicas.
fn store_text(cluster: &Cluster) {
    let file = cluster.directory().join("text");
    fs::write(&file, TEXT.repeat(1000)).unwrap();
    for line in [
        "policy create three --replica-count 3",
        "bucket create papers --policy three",
        "fs create home --policy three",
        &format!("object put papers/text {}", file.display()),
        &format!("file put {} home:/text", file.display()),
    ] {
        cluster.run(line).unwrap();
    }
}

fn assert_text(cluster: &Cluster) {
    for line in ["--timeout 60 object get papers/text -", "--timeout 60 file cat home:/text"] {
        assert_eq!(cluster.run(line).unwrap(), TEXT.repeat(1000));
    }
}

fn kill(cluster: &mut Cluster, indexes: &[usize]) {
    indexes.iter().for_each(|index| cluster.node_mut(*index).kill().unwrap());
}

fn try_start(cluster: &Cluster, index: usize, options: &[&str]) -> Answer {
    Answer::of(&mut cluster.node(index).later_command(options)).unwrap()
}

fn start(cluster: &mut Cluster, index: usize, options: &[&str]) {
    let node = cluster.node_mut(index);
    let starts = node.ready_count().unwrap() + 1;
    node.start(node.later_command(options)).unwrap();
    node.wait_ready(starts).unwrap();
}

#[test]
fn one_survivor_of_three_gives_back_its_data_and_gets_new_nodes() {
    let mut cluster = secure_cluster();
    // Without a home, each node has some blocks of a single replica.
    cluster.run("policy set default --locality any").unwrap();
    cluster.create_volume("whole", "16MiB", 3).unwrap();
    cluster.create_volume("part", "128MiB", 1).unwrap();
    let earlier = cluster.fill(1, "whole", SIZE, 1).unwrap();
    cluster.run("snapshot create whole@earlier").unwrap();
    let (whole, part) =
        (cluster.fill(1, "whole", SIZE, 2).unwrap(), cluster.fill(2, "part", 32 * BLOCK, 3).unwrap());
    store_text(&cluster);
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();

    let mount = Mount::start(&cluster, 0, "home").unwrap();
    kill(&mut cluster, &[0, 1, 2]);
    cluster.node(2).wipe().unwrap();
    let unasked = try_start(&cluster, 0, &["--recover"]);
    unasked.refused_with(&[Code::RecoveryRefused], &["These lack data: part.", "--yes"]).unwrap();
    start(&mut cluster, 0, &["--recover", "--yes"]);
    try_start(&cluster, 1, &[]).refused_with(&[Code::NodeFenced], &["--recover"]).unwrap();
    try_start(&cluster, 1, &["--recover", "--yes"]).refused_with(&[Code::NodeFenced], &["node-001"]).unwrap();
    cluster.node(1).wipe().unwrap();

    assert!(cluster.content(0, "whole", SIZE).unwrap() == whole);
    assert!(cluster.content(0, "whole@earlier", SIZE).unwrap() == earlier);
    assert_text(&cluster);
    assert_eq!(fs::read_to_string(mount.path("text")).unwrap(), TEXT.repeat(1000), "the mount continues");
    drop(mount);
    cluster.wait_finding("NODE_FENCED", "node-003", true).unwrap();
    cluster.wait_finding("MINIMUM_LOWERED", "", true).unwrap();
    // Replicas move for balance until the kill, so only the survivor knows which blocks it has.
    let kept = until("the list of missing ranges", SETTLE_DEADLINE, || {
        let is_own = |replica: &BlockReplica| replica.node_name == "node-001" && replica.role != "learner";
        let is_kept = |block| Ok(cluster.control().locate("part", block)?.replicas.iter().any(is_own));
        let kept = (0..32).map(is_kept).collect::<anyhow::Result<Vec<bool>>>()?;
        let ranges = cluster.cli_json(&["volume", "missing", "part"])?;
        let mut listed = vec![true; kept.len()];
        for range in ranges.as_array().unwrap() {
            let [first, count] =
                ["offset", "length"].map(|field| range[field].as_u64().unwrap() as usize / BLOCK);
            listed[first..first + count].fill(false);
        }
        Ok(if listed == kept { Look::Done(kept) } else { Look::NotYet(format!("{ranges}, but {kept:?}")) })
    })
    .unwrap();
    assert!(kept.contains(&true) && kept.contains(&false));
    let (mut client, mut bytes) = (cluster.connect(0, "part").unwrap(), vec![0; BLOCK]);
    for block in (0..kept.len()).filter(|block| kept[*block]) {
        client.read((block * BLOCK) as u64, &mut bytes).unwrap();
        assert!(bytes == part[block * BLOCK..][..BLOCK], "block {block}");
    }
    drop(client);
    // The gateway gives up after 30 to 40 s, which is long after the cluster would continue without a replica.
    let lost = (kept.iter().position(|is_kept| !is_kept).unwrap() * BLOCK) as u64;
    let mut patient = Client::connect(cluster.gateway(0), "part", 3 * SETTLE_DEADLINE).unwrap();
    assert_eq!(
        patient.read(lost, &mut bytes[..4096]).unwrap_err().to_string(),
        "the request failed with errno 5"
    );
    drop(patient);

    let whole = cluster.fill(0, "whole", SIZE, 4).unwrap();
    for line in [
        "volume delete --yes part",
        "node remove --force --yes --wait node-003",
        "node remove --force --yes --wait node-002",
    ] {
        cluster.run(line).unwrap();
    }
    (0..2).for_each(|_| cluster.forget_last_node());
    (0..2).try_for_each(|_| cluster.add_node().map(drop)).unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    cluster.wait_finding("MINIMUM_LOWERED", "", false).unwrap();
    cluster.wait_finding("NO_QUORUM_MARGIN", "", false).unwrap();
    // A restore gives all nodes one number for their stores, so the new nodes must have that of the survivor.
    let file = cluster.directory().join("cluster.backup").display().to_string();
    for node in 0..3 {
        cluster.cli_at(node, &["cluster", "backup", &file]).unwrap().succeeded().unwrap();
    }
    cluster.kill_node(0).unwrap();
    assert!(cluster.content(1, "whole", SIZE).unwrap() == whole);
    assert_text(&cluster);
}

/// Objects once came back with zeroes and their old ETag, and the next backup mixed two states of the volume.
#[test]
fn data_of_a_node_that_was_given_up_is_not_passed_off_as_whole() {
    let mut cluster = Cluster::start_small(3).unwrap();
    let (file, repository) = (cluster.directory().join("object"), cluster.directory().join("backups"));
    crate::repositories::begin(&repository);
    let backup = format!("--json backup create vm --repository {}", repository.display());
    let text = TEXT.repeat(BLOCK / TEXT.len());
    fs::write(&file, &text).unwrap();
    cluster.create_volume("vm", "128MiB", 1).unwrap();
    cluster.fill(0, "vm", SIZE, 1).unwrap();
    for line in ["policy create one --replica-count 1", "bucket create papers --policy one", &backup] {
        cluster.run(line).unwrap();
    }
    let objects = Vec::from_iter((0..8).map(|index| format!("papers/{index}")));
    objects
        .iter()
        .for_each(|object| drop(cluster.run(&format!("object put {object} {}", file.display())).unwrap()));
    let small = Vec::from_iter((0..24).map(|index| format!("small-{index}")));
    small.iter().for_each(|name| cluster.create_volume(name, "4MiB", 1).unwrap());
    let is_kept =
        |name: &&String| cluster.control().locate(name, 0).unwrap().replicas[0].node_name == "node-001";
    let kept = small.iter().find(is_kept).unwrap();
    let refused = cluster.cli(&["bucket", "delete", "papers", "--lost", "--yes"]).unwrap();
    refused.refused_with(&[Code::InvalidArgument], &["has lost no data"]).unwrap();

    kill(&mut cluster, &[1, 2, 0]);
    start(&mut cluster, 0, &["--recover", "--yes"]);
    let mut client = cluster.connect(0, kept).unwrap();
    client.write(0, &[1; 4096]).and_then(|()| client.flush()).unwrap();
    assert_ne!(cluster.cli_json(&["volume", "info", kept]).unwrap()["state"], "inactive");
    let refused =
        cluster.cli(&["volume", "create", "--name", "new", "--size", "1GiB", "--replica-count", "1"]);
    refused.unwrap().refused_with(&[Code::RecoveryUnfinished], &["node remove --force"]).unwrap();

    for node in ["node-002", "node-003"] {
        cluster.run(&format!("node remove --force --yes --wait {node}")).unwrap();
    }
    cluster.wait_finding("STORE_DATA_LOST", "object store one", true).unwrap();
    let get = |object: &String| cluster.cli(&["object", "get", object, "-"]).unwrap();
    // Each refusal takes seconds, so the first one is enough.
    let failed = objects.iter().map(get).find(|answer| answer.exit_code != Some(0) || answer.stdout != text);
    failed.unwrap().refused_with(&[Code::StoreDataLost], &["bucket delete --lost"]).unwrap();
    let refused = cluster.cli(&Vec::from_iter(backup.split(' ').skip(1))).unwrap();
    refused.refused_with(&[Code::BlocksLost], &["accept-loss"]).unwrap();
    assert_eq!(
        [kept, "vm"]
            .map(|name| cluster.cli_json(&["volume", "info", name]).unwrap()["has_lost_data"] == true),
        [false, true]
    );
    cluster.run("volume accept-loss vm --yes").unwrap();
    let refused = cluster.cli(&Vec::from_iter(backup.split(' ').skip(1))).unwrap();
    refused.refused_with(&[Code::ContentDiffers], &["has lost data", "--full"]).unwrap();
    assert!(cluster.run(&format!("{backup} --full")).unwrap().contains(r#""base": null"#));
    let refused = cluster.cli(&["bucket", "create", "more", "--policy", "one"]).unwrap();
    refused.refused_with(&[Code::StoreDataLost], &["--store"]).unwrap();
    cluster.run("bucket delete papers --lost --yes").unwrap();
    cluster.run("bucket create papers --policy one --store new").unwrap();
    cluster.run(&format!("object put papers/new {}", file.display())).unwrap();
    assert!(cluster.run("object get papers/new -").unwrap() == text);
}

/// The next scheduled backup once saved the older content, and deleted the only point with the newer one.
#[test]
fn a_survivor_that_was_down_does_not_replace_a_newer_backup() {
    let mut cluster = Cluster::start_small(3).unwrap();
    let repository = cluster.directory().join("backups");
    crate::repositories::begin(&repository);
    let backup = format!("backup create vm --keep 1 --repository {}", repository.display());
    cluster.create_volume("vm", "4MiB", 3).unwrap();
    cluster.fill(1, "vm", BLOCK, 1).unwrap();
    cluster.stop_node(0).unwrap();
    cluster.fill(1, "vm", BLOCK, 2).unwrap();
    cluster.run(&backup).unwrap();
    kill(&mut cluster, &[1, 2]);
    start(&mut cluster, 0, &["--recover", "--yes"]);
    let refused = cluster.cli(&Vec::from_iter(backup.split(' '))).unwrap();
    refused.refused_with(&[Code::ContentDiffers], &["may be older", "--full"]).unwrap();
    // A schedule may always give `--full`.
    let point_count = |options: &str| {
        cluster.run(&format!("{backup} {options}")).unwrap();
        let list = ["backup", "list", "--repository", repository.to_str().unwrap()];
        cluster.cli_json(&list).unwrap()["points"].as_array().unwrap().len()
    };
    assert_eq!(["--full", "--full", "--full --adopt"].map(point_count), [2, 2, 1]);
}

#[test]
fn a_second_survivor_rejoins_with_its_data() {
    let mut cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("vm", "64MiB", 1).unwrap();
    let content = cluster.fill(0, "vm", 16 * BLOCK, 1).unwrap();
    kill(&mut cluster, &[0]);
    try_start(&cluster, 0, &["--recover", "--yes"])
        .refused_with(&[Code::RecoveryRefused], &["majority"])
        .unwrap();
    cluster.restart(0).unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();

    // The leader is the last to stop, so no log is newer than its own.
    let leader = cluster.leader().unwrap();
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    kill(&mut cluster, &[others[0], others[1], leader]);
    start(&mut cluster, leader, &["--recover", "--yes"]);
    let address = cluster.node(leader).control.to_string();
    others.iter().for_each(|other| start(&mut cluster, *other, &["--recover", "--join-address", &address]));
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    assert!(cluster.content(others[0], "vm", 16 * BLOCK).unwrap() == content);
    assert_eq!(cluster.run("volume missing vm").unwrap(), "no part of vm is known to be unreadable\n");
}

/// The former voter once elected itself, and replaced the log of the recovered cluster with its own.
#[test]
fn the_only_voter_of_the_former_cluster_rejoins_as_a_follower() {
    let mut cluster = Cluster::start_small(2).unwrap();
    cluster.create_volume("vm", "16MiB", 2).unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    kill(&mut cluster, &[0, 1]);
    start(&mut cluster, 1, &["--recover", "--yes"]);
    let content = cluster.fill(1, "vm", SIZE, 2).unwrap();
    cluster.run("volume create --name later --size 16MiB --replica-count 1").unwrap();
    let address = cluster.node(1).control.to_string();
    start(&mut cluster, 0, &["--recover", "--join-address", &address]);
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    assert_eq!(cluster.leader().unwrap(), 1);
    assert!(cluster.content(0, "vm", SIZE).unwrap() == content);
    cluster.fill(0, "later", BLOCK, 3).unwrap();

    // It may lead again once it has the recovered log.
    cluster.run("node maintenance node-002 on --force").unwrap();
    until("the first node to lead", SETTLE_DEADLINE, || {
        Ok(if cluster.leader().is_ok_and(|leader| leader == 0) {
            Look::Done(())
        } else {
            Look::NotYet(String::new())
        })
    })
    .unwrap();
}

#[test]
fn of_two_recoveries_at_the_same_time_at_most_one_succeeds() {
    let mut cluster = Cluster::start_small(3).unwrap();
    kill(&mut cluster, &[0, 1, 2]);
    for index in [0, 1] {
        let node = cluster.node_mut(index);
        node.start(node.later_command(&["--recover", "--yes"])).unwrap();
    }
    until("a refusal", SETTLE_DEADLINE, || {
        let logs = cluster.node(0).log_text()? + &cluster.node(1).log_text()?;
        assert!(logs.matches("the cluster is recovered").count() < 2, "{logs}");
        Ok(if logs.contains("runs a recovery too") { Look::Done(()) } else { Look::NotYet(logs) })
    })
    .unwrap();
}

/// Both served, and only their logs showed it. Each has removed the other's key by the time that they meet.
#[test]
fn two_survivors_that_were_recovered_separately_report_each_other() {
    let mut cluster = secure_cluster();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    kill(&mut cluster, &[0, 1, 2]);
    for (index, other) in [(0, "node-002"), (1, "node-001")] {
        start(&mut cluster, index, &["--recover", "--yes"]);
        for lost in ["node-003", other] {
            let remove = ["node", "remove", "--force", "--yes", "--wait", lost];
            until("the removal", SETTLE_DEADLINE, || {
                Ok(cluster
                    .cli_at(index, &remove)
                    .map_or_else(|error| Look::NotYet(error.to_string()), Look::Done))
            })
            .unwrap();
        }
        if index == 0 {
            try_start(&cluster, 1, &["--recover"]).refused_with(&[Code::NodeFenced], &["node-001"]).unwrap();
            kill(&mut cluster, &[0]);
        }
    }
    start(&mut cluster, 0, &[]);
    for (index, other) in [(0, 1), (1, 0)] {
        let named = format!("node {} at {}", cluster.node(other).name, cluster.node(other).control);
        until("health to name the other side", SETTLE_DEADLINE, || {
            // The error has the output of a command that does not exit with 0.
            let health =
                cluster.cli_at(index, &["health"]).map_or_else(|error| error.to_string(), |_| String::new());
            Ok(if health.contains("CLUSTER_SPLIT") && health.contains(&named) {
                Look::Done(())
            } else {
                Look::NotYet(health)
            })
        })
        .unwrap();
    }
}

/// Deletes all of the data directories but the devices, which these nodes keep there.
pub fn lose_directories(cluster: &mut Cluster) {
    kill(cluster, &Vec::from_iter(0..cluster.nodes().len()));
    for node in cluster.nodes() {
        let aside = cluster.directory().join("device");
        fs::rename(node.device_file(), &aside).unwrap();
        node.wipe().unwrap();
        fs::create_dir_all(node.device_file().parent().unwrap()).unwrap();
        fs::rename(&aside, node.device_file()).unwrap();
    }
}

pub fn begin_restore(cluster: &mut Cluster, index: usize, backup: &Path) {
    let node = cluster.node_mut(index);
    node.start(node.restore_command(backup)).unwrap();
}

#[test]
fn a_cluster_without_data_directories_returns_from_its_devices_and_a_backup() {
    let mut cluster = secure_cluster();
    let [old, followed] = ["old.backup", "followed.backup"].map(|name| cluster.directory().join(name));
    cluster.create_volume("vm", "16MiB", 3).unwrap();
    let earlier = cluster.fill(0, "vm", SIZE, 1).unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    cluster.run(&format!("cluster backup {}", old.display())).unwrap();
    let mut follow = cluster.root_command(&["cluster", "backup", "--follow"]);
    let mut follower = Running::start(follow.arg(&followed).stdout(Stdio::null())).unwrap();

    // Only the file that follows gets these changes. The third node misses the last writes.
    store_text(&cluster);
    cluster.run("snapshot create vm@earlier").unwrap();
    kill(&mut cluster, &[2]);
    let content = cluster.fill(0, "vm", SIZE, 2).unwrap();
    cluster.run("snapshot create vm@last").unwrap();
    until("the file to follow", SETTLE_DEADLINE, || {
        let file = fs::read(&followed).unwrap_or_default();
        Ok(if file.windows(7).any(|bytes| bytes == b"vm@last") {
            Look::Done(())
        } else {
            Look::NotYet(String::new())
        })
    })
    .unwrap();
    follower.kill().unwrap();
    lose_directories(&mut cluster);

    let refusal = |backup: &Path| Answer::of(&mut cluster.node(0).restore_command(backup)).unwrap();
    refusal(&old).refused_with(&[Code::RecoveryRefused], &["is older than the devices"]).unwrap();
    let (device, aside) = (cluster.node(0).device_file(), cluster.directory().join("aside"));
    fs::rename(&device, &aside).unwrap();
    refusal(&followed).refused_with(&[Code::RecoveryRefused], &["lacks its stores", "store-0.img"]).unwrap();
    fs::rename(&aside, &device).unwrap();

    // A majority is not enough, because the last node may be the one that finds the backup outdated.
    [2, 1].into_iter().for_each(|index| begin_restore(&mut cluster, index, &followed));
    until("both nodes to answer", SETTLE_DEADLINE, || {
        let answers = [1, 2].map(|index| cluster.cli_at(index, &["cluster", "status"]).map(drop));
        Ok(if answers.iter().all(Result::is_ok) {
            Look::Done(())
        } else {
            Look::NotYet(format!("{answers:?}"))
        })
    })
    .unwrap();
    assert!(Client::connect(cluster.gateway(1), "vm", Duration::from_secs(5)).is_err());
    begin_restore(&mut cluster, 0, &followed);
    (0..3).for_each(|index| cluster.node_mut(index).wait_ready(1).unwrap());
    assert!(cluster.content(2, "vm", SIZE).unwrap() == content);
    assert!(cluster.content(2, "vm@earlier", SIZE).unwrap() == earlier);
    assert_text(&cluster);

    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    cluster.kill_node(0).unwrap();
    let content = cluster.fill(1, "vm", SIZE, 3).unwrap();
    cluster.restart(0).unwrap();
    assert!(cluster.content(0, "vm", SIZE).unwrap() == content);
}

/// The restore said that the devices agree with the backup, and half of the volume read as zeroes.
#[test]
fn a_backup_is_refused_after_data_has_moved_to_a_node_that_it_lacks() {
    let mut cluster = Cluster::start_small(1).unwrap();
    let [old, new] = ["old.backup", "new.backup"].map(|name| cluster.directory().join(name));
    cluster.run("policy create spread --replica-count 1 --locality any").unwrap();
    cluster.run("volume create --name vm --size 96MiB --policy spread").unwrap();
    let content = cluster.fill(0, "vm", 96 << 20, 1).unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    cluster.run(&format!("cluster backup {}", old.display())).unwrap();
    cluster.add_node().unwrap();
    let has_moved = |status: &xsan_protocol::proto::ClusterStatusReply| {
        status.nodes[0].used_bytes.is_some_and(|bytes| bytes < 80 << 20)
    };
    cluster.wait_status("the first node to drop replicas", RESYNC_DEADLINE, has_moved).unwrap();
    cluster.wait_at_rest().unwrap();
    cluster.run(&format!("cluster backup {}", new.display())).unwrap();
    lose_directories(&mut cluster);

    let refusal = Answer::of(&mut cluster.node(0).restore_command(&old)).unwrap();
    refusal.refused_with(&[Code::RecoveryRefused], &["has moved to other devices"]).unwrap();
    (0..2).for_each(|index| begin_restore(&mut cluster, index, &new));
    (0..2).for_each(|index| cluster.node_mut(index).wait_ready(1).unwrap());
    assert!(cluster.content(0, "vm", content.len()).unwrap() == content);
}

/// Regression: a snapshot that was deleted after the backup came back with the content of the next one.
#[test]
fn a_backup_is_refused_after_a_deletion_unless_that_is_accepted() {
    let mut cluster = Cluster::start_small(1).unwrap();
    let backup = cluster.directory().join("cluster.backup");
    cluster.create_volume("vm", "4MiB", 1).unwrap();
    let contents = [1, 2].map(|seed| {
        let content = cluster.fill(0, "vm", 4 << 20, seed).unwrap();
        cluster.run(&format!("snapshot create vm@{seed}")).unwrap();
        content
    });
    cluster.run(&format!("cluster backup {}", backup.display())).unwrap();
    cluster.run("snapshot delete vm@1 --yes").unwrap();
    cluster.wait_at_rest().unwrap();
    assert!(cluster.content(0, "vm@2", 4 << 20).unwrap() == contents[1]);
    lose_directories(&mut cluster);

    let mut restore = cluster.node(0).restore_command(&backup);
    let refusal = Answer::of(&mut restore).unwrap();
    refusal.refused_with(&[Code::RecoveryRefused], &["data was deleted", "--accept-missing-data"]).unwrap();
    restore.arg("--accept-missing-data");
    cluster.node_mut(0).start(restore).unwrap();
    cluster.node_mut(0).wait_ready(1).unwrap();
    assert!(cluster.content(0, "vm", 4 << 20).unwrap() == contents[1]);
}

/// A rollback frees the newest data, and no volume leaves the map for that.
#[test]
fn a_backup_is_refused_after_a_rollback() {
    let mut cluster = Cluster::start_small(1).unwrap();
    let backup = cluster.directory().join("cluster.backup");
    cluster.create_volume("vm", "4MiB", 1).unwrap();
    let content = cluster.fill(0, "vm", 4 << 20, 1).unwrap();
    cluster.run("snapshot create vm@first").unwrap();
    cluster.fill(0, "vm", 4 << 20, 2).unwrap();
    cluster.run(&format!("cluster backup {}", backup.display())).unwrap();
    cluster.run_in_the_end("snapshot rollback vm@first --yes").unwrap();
    assert!(cluster.content(0, "vm", content.len()).unwrap() == content);
    cluster.wait_at_rest().unwrap();
    lose_directories(&mut cluster);
    let refusal = Answer::of(&mut cluster.node(0).restore_command(&backup)).unwrap();
    refusal.refused_with(&[Code::RecoveryRefused], &["data was deleted"]).unwrap();
}
