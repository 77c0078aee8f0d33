//! The status commands during a fault, which must agree with `health`, and resizing of volumes in use.

use xsan_protocol::error::Code;
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::support::wait::{Look, until};

/// Regression: `cluster status` showed "healthy: no volumes yet" while a node was down.
#[test]
fn cluster_status_is_not_healthy_while_health_warns() {
    let mut cluster = Cluster::start_small(3).unwrap();
    let status = cluster.cli_json(&["cluster", "status"]).unwrap();
    assert_eq!((&status["health"], &status["severity"]), (&"healthy".into(), &"info".into()), "{status}");

    cluster.kill_node(2).unwrap();
    until("health to warn", SETTLE_DEADLINE, || {
        let answer = cluster.cli(&["health"])?;
        let warns = answer.exit_code == Some(1) && answer.stdout.contains("NODE_DOWN");
        Ok(if warns { Look::Done(()) } else { Look::NotYet(answer.stdout) })
    })
    .unwrap();
    let shown = cluster.cli(&["cluster", "status"]).unwrap().succeeded().unwrap().stdout;
    assert!(shown.contains("warning: NODE_DOWN") && !shown.contains("healthy"), "{shown}");
    let status = cluster.cli_json(&["cluster", "status"]).unwrap();
    assert_eq!((&status["health"], &status["severity"]), (&"warning".into(), &"warning".into()), "{status}");
}

/// Regression: shrinking cut off the end of a disk while a guest was using it.
/// After growing, no message said that a running guest does not see the new size.
pub fn a_volume_in_use_grows_for_later_connections_and_does_not_shrink(cluster: &Cluster) {
    cluster.create_volume("vm", "64MiB", 3).unwrap();
    let client = cluster.connect(1, "vm").unwrap();
    let resize = |options: &[&str]| cluster.cli(&[&["volume", "resize", "vm"], options].concat()).unwrap();

    let shown = resize(&["--size", "128MiB"]).succeeded().unwrap().stdout;
    assert!(shown.contains("on node-002 see the new size only after they connect again"), "{shown}");
    assert_eq!(cluster.connect(1, "vm").unwrap().size_bytes(), 128 << 20);

    for options in [&["--size", "64MiB"][..], &["--size", "64MiB", "--allow-shrink"]] {
        resize(options).refused_with(&[Code::VolumeAttached], &["vm", "node-002", "close it"]).unwrap();
    }
    assert_eq!(cluster.cli_json(&["volume", "info", "vm"]).unwrap()["size_bytes"], 128 << 20);

    drop(client);
    // The cluster needs a moment to notice that the client has disconnected.
    let shown = until("the volume to shrink", SETTLE_DEADLINE, || {
        let answer = resize(&["--size", "64MiB", "--allow-shrink"]);
        Ok(match answer.exit_code {
            Some(0) => Look::Done(answer.stdout),
            _ => Look::NotYet(answer.stderr),
        })
    })
    .unwrap();
    assert!(!shown.contains("connect again"), "{shown}");
    assert_eq!(cluster.connect(1, "vm").unwrap().size_bytes(), 64 << 20);
}

/// Regression: the stages of a primary showed only the first 4,096 writes after each query.
#[test]
fn the_stages_of_a_primary_count_every_write() {
    const WRITES: u64 = 6000;
    let cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("vm", "16MiB", 1).unwrap();
    let mut client = cluster.connect(0, "vm").unwrap();
    (0..WRITES).for_each(|_| client.write(0, &[1; 4096]).unwrap());
    assert_eq!(cluster.control().latencies("write.acknowledge").unwrap()[0].count, WRITES);
}
