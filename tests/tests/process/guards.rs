//! Ordinary commands that destroyed data, or made volumes that were not what they seemed.

use std::io::Write;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use xsan_protocol::error::Code;
use xsan_protocol::proto::cluster_client::ClusterClient;
use xsan_protocol::proto::{DeleteFileSystemRequest, FileSnapshotName, ListObjectStoresRequest};
use xsan_tests::cluster::node::program;
use xsan_tests::cluster::{Answer, Cluster, SETTLE_DEADLINE};
use xsan_tests::load::files::Mount;
use xsan_tests::load::nbd::{Client, NbdError};
use xsan_tests::support::process::Running;
use xsan_tests::support::tools::{Export, run};
use xsan_tests::support::wait::{Look, until};

use crate::buckets::shell::terminal;

/// The NBD protocol's error for an export that the server's policy denies.
const DENIED: u32 = (1 << 31) + 2;

fn cli(cluster: &Cluster, line: &str) -> Answer {
    cluster.cli(&Vec::from_iter(line.split(' '))).unwrap()
}

fn cli_json(cluster: &Cluster, line: &str) -> Value {
    cluster.cli_json(&Vec::from_iter(line.split(' '))).unwrap()
}

/// Runs a command on a terminal, and answers its question. Returns whether it succeeded, and the screen.
fn answering(cluster: &Cluster, line: &str, answer: &str) -> (bool, String) {
    let (mut keyboard, screen) = terminal();
    let mut command = Command::new(program("xsan-cli"));
    command.args(["--address", &cluster.node(0).control.to_string()]).args(line.split(' '));
    command.stdin(screen.try_clone().unwrap()).stdout(screen.try_clone().unwrap()).stderr(screen);
    let mut running = Running::start(&mut command).unwrap();
    drop(command);
    writeln!(keyboard, "{answer}").unwrap();
    let shown = std::thread::spawn(move || {
        let mut bytes = Vec::new();
        // The end of a terminal is an error.
        let _ = std::io::Read::read_to_end(&mut keyboard, &mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    });
    (running.wait(SETTLE_DEADLINE).unwrap().success(), shown.join().unwrap())
}

fn names(list: &Value) -> Vec<String> {
    list.as_array().unwrap().iter().map(|one| one["name"].as_str().unwrap().to_owned()).collect()
}

fn wait_snapshots(cluster: &Cluster, what: &str, is_done: impl Fn(&[String]) -> bool) -> Vec<String> {
    until(what, SETTLE_DEADLINE, || {
        let all = names(&cli_json(cluster, "snapshot list"));
        Ok(if is_done(&all) { Look::Done(all) } else { Look::NotYet(format!("{all:?}")) })
    })
    .unwrap()
}

/// A volume went from `5s:20` to `1d:1`. The dry run named no snapshot, and seconds later most were gone.
#[test]
fn a_new_schedule_deletes_only_snapshots_that_it_has_named() {
    let cluster = Cluster::start_small(1).unwrap();
    cluster.run("policy create often --replica-count 1 --snapshots 5s:200").unwrap();
    cluster.run("policy create daily --replica-count 1 --snapshots 1d:1").unwrap();
    for volume in ["kept", "pruned"] {
        cluster.run(&format!("volume create {volume} --size 1MiB --policy often")).unwrap();
        cluster.fill(0, volume, 4096, 1).unwrap();
    }
    let of = |all: &[String], volume: &str| {
        Vec::from_iter(all.iter().filter(|name| name.starts_with(volume)).cloned())
    };
    let all = wait_snapshots(&cluster, "two snapshots of each", |all| {
        of(all, "kept").len().min(of(all, "pruned").len()) > 1
    });
    let (kept, pruned) = (of(&all, "kept")[1].clone(), of(&all, "pruned")[1].clone());

    for line in ["volume set kept --policy daily --dry-run", "policy set often --snapshots 1d:1 --dry-run"] {
        assert!(cluster.run(line).unwrap().contains(&kept), "{line}");
        assert!(names(&cli_json(&cluster, line)["expiring_snapshots"]).contains(&kept), "{line}");
    }
    let reply = &cli_json(&cluster, "volume set kept --policy daily")["expiring_snapshots"];
    assert!(names(reply).contains(&kept) && reply[0]["is_spared"] == true, "{reply}");

    let (succeeded, screen) = answering(&cluster, "policy set often --snapshots 1d:1", "n");
    assert!(!succeeded && screen.contains(&pruned) && screen.contains("[y/N]"), "{screen}");
    assert_eq!(cli_json(&cluster, "policy info often")["snapshots"][0]["keep"], 200);
    let (succeeded, screen) = answering(&cluster, "policy set often --snapshots 1d:1", "y");
    assert!(succeeded && screen.contains("DELETES"), "{screen}");
    // The schedule deletes in the order of the volumes, so it has passed `kept` by then.
    let all = wait_snapshots(&cluster, "the confirmed deletion", |all| !all.contains(&pruned));
    assert!(all.contains(&kept), "{all:?}");

    cli(&cluster, "snapshot create kept@auto-20260101-000000")
        .refused_with(&[Code::InvalidArgument], &["schedule"])
        .unwrap();
    let (succeeded, screen) = answering(&cluster, "volume delete kept", "n");
    assert!(!succeeded && screen.contains(&kept), "{screen}");
    assert!(cluster.run("volume delete kept --yes --now").unwrap().contains(&kept));
    assert_eq!(of(&names(&cli_json(&cluster, "snapshot list")), "kept"), [""; 0]);
}

/// QEMU connects again only for its next request. Until then, its volume could be rolled back or deleted.
#[test]
fn an_idle_client_keeps_its_volume_over_a_restart_of_its_node() {
    let mut cluster = Cluster::start_small(1).unwrap();
    for volume in ["vm", "owned", "ended", "closed"] {
        cluster.create_volume(volume, "1MiB", 1).unwrap();
    }
    cluster.run("volume set owned --access exclusive").unwrap();
    cluster.run("snapshot create vm@a").unwrap();
    let (gateway, wait) = (cluster.node(0).nbd, Duration::from_secs(10));
    let qemu = Export::bridge(cluster.directory(), gateway, "ended", wait).unwrap();
    let _idle = ["vm", "owned~web"].map(|export| Client::connect(gateway, export, wait).unwrap());
    cluster.fill(0, "closed", 4096, 1).unwrap();
    until("the close of a volume", SETTLE_DEADLINE, || {
        let nodes = cluster.control().volume("closed")?.attached;
        Ok(if nodes.is_empty() { Look::Done(()) } else { Look::NotYet(nodes.join(", ")) })
    })
    .unwrap();
    cluster.stop_node(0).unwrap();
    cluster.restart(0).unwrap();
    cluster.wait_healthy(SETTLE_DEADLINE).unwrap();

    let process = format!("process {}", std::process::id());
    cli(&cluster, "snapshot rollback vm@a --yes")
        .refused_with(&[Code::VolumeAttached], &[&process, "takeover vm"])
        .unwrap();
    let process = format!("process {} on the host of node-001", qemu.pid());
    assert_eq!(cli_json(&cluster, "volume info ended")["absent_clients"], json!([process]));
    cli(&cluster, "volume delete ended --yes").refused_with(&[Code::VolumeAttached], &[&process]).unwrap();
    let is_denied = |export| matches!(Client::connect(gateway, export, wait), Err(NbdError::Refused(DENIED)));
    assert!(is_denied("owned~db"));
    assert!(!is_denied("owned~web"));

    drop(qemu);
    for volume in ["ended", "closed"] {
        cluster.run(&format!("volume delete {volume} --yes")).unwrap();
    }
    cluster.run("volume takeover vm").unwrap();
    cluster.run("snapshot rollback vm@a --yes").unwrap();
    assert!(is_denied("vm"), "the client continues on another content");
    let read = run("qemu-io", ["-f", "raw", "-c", "read 0 512", &cluster.uri(0, "vm")]);
    read.expect("another process is a new client");
    cluster.run("volume takeover vm").unwrap();
    assert!(!is_denied("vm"));
}

/// Only the SDK checked for mounts.
#[test]
fn plain_grpc_does_not_destroy_a_mounted_file_system() {
    let cluster = Cluster::start_small(1).unwrap();
    cluster.run("policy create files --replica-count 1").unwrap();
    cluster.run("fs create home --policy files").unwrap();
    let mount = Mount::start(&cluster, 0, "home").unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let address = format!("http://{}", cluster.node(0).control);
    let mut api = runtime.block_on(ClusterClient::connect(address)).unwrap();
    let stores =
        runtime.block_on(api.list_object_stores(ListObjectStoresRequest {})).unwrap().into_inner().stores;
    let delete = |force| DeleteFileSystemRequest { store: stores[0].id(), force, now: false };
    let snapshot = |force| FileSnapshotName { name: "home@a".into(), force };
    let is_refused = |mount: &Mount, call: &mut dyn FnMut() -> Option<tonic::Status>| {
        let refusal = until("an answer of the service", SETTLE_DEADLINE, || {
            let text = call().expect("the call has succeeded").message().to_owned();
            Ok(if text.starts_with("error 357") { Look::NotYet(text) } else { Look::Done(text) })
        });
        let refusal = refusal.unwrap();
        assert!(
            refusal.starts_with("error 384") && refusal.contains(mount.directory.to_str().unwrap()),
            "{refusal}"
        );
    };
    is_refused(&mount, &mut || runtime.block_on(api.delete_file_system(delete(false))).err());
    until("a snapshot", SETTLE_DEADLINE, || {
        Ok(cluster
            .run("fs snapshot create home@a")
            .map_or_else(|error| Look::NotYet(error.to_string()), Look::Done))
    })
    .unwrap();
    std::fs::write(mount.path("later"), "kept").unwrap();
    is_refused(&mount, &mut || runtime.block_on(api.roll_back_file_system(snapshot(false))).err());
    let past = Mount::start(&cluster, 0, "home@a").unwrap();
    is_refused(&past, &mut || runtime.block_on(api.delete_file_snapshot(snapshot(false))).err());
    assert_eq!(std::fs::read_to_string(mount.path("later")).unwrap(), "kept");

    // A put dropped the extended attributes of the file that it replaced.
    let (later, local) = (mount.path("later"), cluster.directory().join("new"));
    let python =
        |code: &str| run("python3", ["-c".as_ref(), code.as_ref(), later.as_os_str()]).unwrap().stdout;
    python("import os, sys; os.setxattr(sys.argv[1], 'user.note', b'kept')");
    std::fs::write(&local, "new").unwrap();
    cluster.cli(&["file", "put", local.to_str().unwrap(), "home:/later"]).unwrap().succeeded().unwrap();
    let shown = python(
        "import os, sys; f = open(sys.argv[1]); print(f.read(), os.getxattr(f.fileno(), 'user.note'))",
    );
    assert_eq!(shown, "new b'kept'\n");

    runtime.block_on(api.delete_file_snapshot(snapshot(true))).unwrap();
    runtime.block_on(api.delete_file_system(delete(true))).unwrap();
    assert_eq!(cli_json(&cluster, "fs list"), json!([]));
}

/// With one of three nodes down, a new volume with one replica served nothing in a third of its blocks.
#[test]
fn nothing_new_is_placed_on_a_node_that_is_down() {
    let mut cluster = Cluster::start_small(3).unwrap();
    cluster.run("policy create single --replica-count 1 --failure-domain node").unwrap();
    cluster.run("volume create old --size 256MiB --policy single").unwrap();
    cluster.run("snapshot create old@a").unwrap();
    cluster.kill_node(2).unwrap();
    cluster.wait_finding("NODE_DOWN", "node-003", true).unwrap();

    cluster.run("volume create new --size 256MiB --replica-count 1").unwrap();
    assert_eq!(cli_json(&cluster, "volume info new")["state"], "healthy");
    let mut client = cluster.connect(0, "new").unwrap();
    (0..64).for_each(|block| client.write(block << 22, &[1; 4096]).unwrap());
    client.flush().unwrap();

    let lines = [
        "volume create more --size 1GiB --policy single",
        "volume clone old@a copy",
        "bucket create photos --policy single",
        "fs create home --policy single",
    ];
    let cluster = &cluster;
    std::thread::scope(|scope| {
        for line in lines {
            scope.spawn(move || cli(cluster, line).refused_with(&[Code::GroupsDown], &["node-003"]).unwrap());
        }
    });
    assert_eq!(names(&cli_json(cluster, "volume list")), ["old", "new"]);
}

/// A mistyped policy made a volume that later showed under a policy which it did not obey.
pub fn an_unknown_policy_is_refused(cluster: &Cluster) {
    cluster.run("policy create secret --encrypted").unwrap();
    let create = "volume create db --size 1MiB --replica-count 1";
    cli(cluster, &format!("{create} --policy secrt"))
        .refused_with(&[Code::NotFound], &["did you mean secret?"])
        .unwrap();
    cluster.run(create).unwrap();

    cli(cluster, "volume set db --policy none --access exclusive")
        .refused_with(&[Code::NotFound], &["none"])
        .unwrap();
    let (succeeded, screen) = answering(cluster, "volume resize db --size 4KiB --allow-shrink", "n");
    assert!(!succeeded && screen.contains("from 1 MiB to 4 KiB"), "{screen}");
    let shown = cli_json(cluster, "volume info db");
    assert_eq!((&shown["access"], &shown["size_bytes"]), (&json!("one-writer"), &json!(1 << 20)));
}
