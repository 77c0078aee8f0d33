//! Volumes move to other devices while clients use them.

use std::thread;
use std::time::Duration;

use serde_json::Value;
use xsan_protocol::error::Code;
use xsan_protocol::proto::ClusterStatusReply;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::load::fio::Job;
use xsan_tests::load::nbd::Client;
use xsan_tests::support::wait::{Look, until};

const MIB: u64 = 1 << 20;
const RUNTIME: Duration = Duration::from_secs(6);

/// Waits until the data of a volume does not move any more. Returns its description.
fn wait_moved(cluster: &Cluster, volume: &str) -> Value {
    until("a volume moves", RESYNC_DEADLINE, || {
        let shown = cluster.cli_json(&["volume", "info", volume])?;
        Ok(if shown["moving_to"].is_null() {
            Look::Done(shown)
        } else {
            Look::NotYet(shown["moving_to"].to_string())
        })
    })
    .unwrap()
}

#[test]
fn a_volume_with_a_snapshot_moves_while_a_client_writes_and_a_node_dies() {
    let cluster = Cluster::start(3).unwrap();
    cluster.create_volume("vm-1", "128MiB", 3).unwrap();
    let mut client = cluster.connect(0, "vm-1").unwrap();
    let pages: Vec<u64> = (0..32).map(|page| page * 4 * MIB + 8192).collect();
    pages.iter().for_each(|offset| client.write(*offset, &[1; 4096]).unwrap());
    cluster.cli(&["snapshot", "create", "vm-1@before"]).unwrap().succeeded().unwrap();
    pages.iter().step_by(2).for_each(|offset| client.write(*offset, &[2; 4096]).unwrap());
    cluster.cli(&["policy", "create", "two", "--replica-count", "2"]).unwrap().succeeded().unwrap();
    let refused = cluster.cli(&["volume", "set", "vm-1", "--policy", "two"]).unwrap();
    refused
        .refused_with(
            &[xsan_protocol::error::Code::ProtectionLowered],
            &["1 of its 3 replicas", "--lower-protection"],
        )
        .unwrap();
    let set = ["volume", "set", "vm-1", "--policy", "two", "--lower-protection"];
    let plan = cluster.cli(&[&set[..], &["--dry-run"]].concat()).unwrap().succeeded().unwrap();
    for words in ["From", "3 replicas on any devices", "2 replicas on any devices", "vm-1@before"] {
        assert!(plan.stdout.contains(words), "{}", plan.stdout);
    }
    assert_eq!(cluster.cli_json(&["volume", "info", "vm-1"]).unwrap()["moving_to"], Value::Null);

    // fio verifies a second volume in the same pools, which moves at the same time.
    cluster.create_volume("busy", "64MiB", 3).unwrap();
    let uri = cluster.uri(1, "busy");
    let report = cluster.directory().join("fio.json");
    thread::scope(|scope| {
        let job = Job { depth: 8, runtime: Some(RUNTIME), verify: true, ..Job::plain(&uri, 64 * MIB, 7) };
        let fio = scope.spawn(move || job.run(&report).unwrap());
        thread::sleep(Duration::from_secs(1));
        for volume in ["vm-1", "busy"] {
            cluster
                .cli(&["volume", "set", volume, "--policy", "two", "--lower-protection"])
                .unwrap()
                .succeeded()
                .unwrap();
        }
        thread::sleep(Duration::from_millis(100));
        cluster.kill_data(2).unwrap();
        fio.join().unwrap();
    });
    for volume in ["vm-1", "busy"] {
        let shown = wait_moved(&cluster, volume);
        assert_eq!((shown["policy"].as_str(), shown["replica_count"].as_u64()), (Some("two"), Some(2)));
    }
    let mut snapshot = cluster.connect(1, "vm-1@before").unwrap();
    let read = |client: &mut Client| -> Vec<u8> {
        let read = |offset: &u64| {
            let mut bytes = [0; 4096];
            client.read(*offset, &mut bytes).unwrap();
            bytes[17]
        };
        pages.iter().map(read).collect()
    };
    assert_eq!(read(&mut client), [2, 1].repeat(16));
    assert_eq!(read(&mut snapshot), [1; 32]);
    drop((client, snapshot));
    cluster.stop().unwrap();
}

/// Three stores of 184 MiB, and policies for two and three replicas.
fn small_cluster() -> Cluster {
    let cluster = Cluster::start_with(3, NodeOptions::small()).unwrap();
    run(&cluster, "policy create two --replica-count 2");
    run(&cluster, "policy create three --replica-count 3");
    cluster
}

fn run(cluster: &Cluster, line: &str) -> Value {
    cluster.cli_json(&line.split(' ').collect::<Vec<_>>()).unwrap()
}

fn content(mib: u64) -> Vec<u8> {
    (mib + 1).to_le_bytes().repeat(MIB as usize / 8)
}

/// Creates a volume with this much data.
fn fill(cluster: &Cluster, volume: &str, policy: &str, mibs: u64) -> Client {
    run(cluster, &format!("volume create --name {volume} --size 1GiB --policy {policy}"));
    let mut client = cluster.connect(0, volume).unwrap();
    (0..mibs).for_each(|mib| client.write(mib * MIB, &content(mib)).unwrap());
    client.flush().unwrap();
    client
}

fn verify(client: &mut Client, mibs: u64) {
    let mut read = vec![0; MIB as usize];
    for mib in 0..mibs {
        client.read(mib * MIB, &mut read).unwrap();
        assert!(read == content(mib), "MiB {mib} differs");
    }
}

fn fullest_percent(cluster: &Cluster) -> u64 {
    let nodes = cluster.status().unwrap().nodes;
    nodes.iter().map(|node| node.used_bytes.unwrap_or(0) * 100 / node.capacity_bytes).max().unwrap()
}

/// Regression: this move was accepted, filled the stores to 99 %, never ended, and could not be taken back.
#[test]
fn a_move_that_cannot_fit_is_refused() {
    let cluster = small_cluster();
    drop(fill(&cluster, "vm", "two", 184));
    for line in [
        "volume set vm --policy three",
        "volume set vm --policy three --dry-run",
        "policy set two --replica-count 3",
    ] {
        let answer = cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
        answer.refused_with(&[Code::MoveTooLarge], &["vm", "552 MiB", "fill limit"]).unwrap();
    }
    assert_eq!(cluster.control().volume("vm").unwrap().moving_to, "");
    cluster.stop().unwrap();
}

/// The limit falls after the move was accepted, as if clients had written meanwhile.
#[test]
fn a_move_stops_below_the_fill_limit_is_reported_and_is_reversed() {
    let cluster = small_cluster();
    let mut client = fill(&cluster, "vm", "two", 128);
    run(&cluster, "snapshot create vm@a");
    client.write(0, &content(0)).unwrap();
    let mut other = fill(&cluster, "other", "two", 0);
    run(&cluster, "volume set vm --policy three");
    run(&cluster, "cluster set fill-limit 65");
    cluster.wait_finding("TASK_STALLED", "volume vm", true).unwrap();
    let fullest = fullest_percent(&cluster);
    assert!((55..=65).contains(&fullest), "the fullest store is at {fullest} %");
    (0..8).for_each(|mib| other.write(mib * MIB, &content(mib)).unwrap());

    let task = run(&cluster, "task list")[0].clone();
    assert_eq!((&task["kind"], &task["state"]), (&"move".into(), &"stalled".into()));
    assert!((1..100).contains(&task["percent"].as_u64().unwrap()), "{task}");
    run(&cluster, &format!("task cancel {}", task["id"].as_str().unwrap()));
    let shown = wait_moved(&cluster, "vm");
    assert_eq!((shown["policy"].as_str(), shown["replica_count"].as_u64()), (Some("two"), Some(2)));
    verify(&mut client, 128);
    verify(&mut cluster.connect(1, "vm@a").unwrap(), 128);
    let is_tidy = |status: &ClusterStatusReply| {
        status.groups.unwrap().total == 256 && status.used_bytes <= 2 * 138 * MIB
    };
    cluster.wait_status("the unused pool to be removed", RESYNC_DEADLINE, is_tidy).unwrap();
    drop((client, other));
    cluster.stop().unwrap();
}

/// Regression: the primaries had passed their blocks during the loss. So the move ended, and all data read as zeroes.
#[test]
fn a_move_that_a_loss_has_stopped_copies_the_rest_after_the_acceptance() {
    let mut cluster = small_cluster();
    run(&cluster, "policy create one --replica-count 1");
    drop((fill(&cluster, "vm", "one", 48), fill(&cluster, "ballast", "two", 152)));
    let holder = cluster.control().locate("vm", 0).unwrap().replicas.remove(0).node_name;
    let victim = cluster.nodes().iter().position(|node| node.name == holder).unwrap();
    run(&cluster, "volume set vm --policy two");
    run(&cluster, "cluster set fill-limit 50");
    cluster.wait_finding("TASK_STALLED", "volume vm", true).unwrap();
    cluster.kill_node(victim).unwrap();
    cluster.give_up(&[victim]).unwrap();
    cluster.wait_finding("DATA_LOST", "volume vm", true).unwrap();
    run(&cluster, "volume delete ballast --yes");
    run(&cluster, "cluster set fill-limit 90");
    // A move tries again within 5 s after it has found no room.
    thread::sleep(Duration::from_secs(6));
    let lost = run(&cluster, "volume missing vm");
    let is_lost = |mib: &u64| {
        let ranges = lost.as_array().unwrap().iter();
        let mut ranges = ranges.map(|range| ["offset", "length"].map(|field| range[field].as_u64().unwrap()));
        ranges.any(|[offset, length]| (offset..offset + length).contains(&(mib * MIB)))
    };
    run(&cluster, "volume accept-loss vm --yes");
    wait_moved(&cluster, "vm");
    let stored = cluster.content((victim + 1) % 3, "vm", 48 << 20).unwrap();
    let kept = Vec::from_iter((0..48).filter(|mib| !is_lost(mib)));
    assert!(!kept.is_empty(), "{lost}");
    for mib in kept {
        assert!(stored[(mib * MIB) as usize..].starts_with(&content(mib)), "MiB {mib} differs");
    }
}

/// Regression: the half copies of many blocks took the last free space, and the move never ended.
#[test]
fn fewer_replicas_free_the_space_of_nearly_full_stores() {
    let cluster = small_cluster();
    let mut client = fill(&cluster, "vm", "three", 170);
    let is_full = |status: &ClusterStatusReply| status.used_bytes * 100 >= status.capacity_bytes * 92;
    cluster.wait_status("the stores to be 92 % full", RESYNC_DEADLINE, is_full).unwrap();
    run(&cluster, "volume set vm --policy two --lower-protection");
    wait_moved(&cluster, "vm");
    verify(&mut client, 170);
    cluster
        .wait_status("the space to be free", RESYNC_DEADLINE, |status| status.used_bytes <= 2 * 170 * MIB)
        .unwrap();
    drop(client);
    cluster.stop().unwrap();
}
