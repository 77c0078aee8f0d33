//! Volumes move to other devices while clients use them.

use std::thread;
use std::time::Duration;

use serde_json::Value;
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
    let set = ["volume", "set", "vm-1", "--policy", "two"];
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
            cluster.cli(&["volume", "set", volume, "--policy", "two"]).unwrap().succeeded().unwrap();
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
