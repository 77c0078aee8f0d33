//! Half-broken networks: a sample of the matrix, and the tools that name the fault. All need root.

use std::thread;

use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::faults::matrix::Cell;
use xsan_tests::faults::switch::{Link, Ports};
use xsan_tests::support::http;
use xsan_tests::support::wait::{Look, until};

mod timed {
    use super::*;

    /// With the first three, clients of healthy nodes got EIO for as long as the fault lasted.
    #[test]
    fn clients_go_on_in_a_sample_of_the_matrix() {
        let names = [
            "three-control-in-all-follower",
            "three-mtu-both-all-follower",
            "witness-cut-both-one-follower",
            "three-cut-both-one-leader",
        ];
        thread::scope(|scope| {
            for name in names {
                scope.spawn(move || {
                    println!("{name}: {:?}", Cell::named(name).and_then(Cell::run).expect(name))
                });
            }
        });
    }
}

/// No finding, metric or line of `why` showed a request that hung, and `health` said to start the nodes.
#[test]
fn a_request_that_waits_and_its_broken_link_are_named() {
    let options = NodeOptions::small();
    let cluster = Cluster::start_switched(3, options, 6).unwrap();
    let checked = cluster.run("network check").unwrap();
    assert!(checked.contains("All 20 probes passed, with 8948 bytes"), "{checked}");
    // No choice of the leader saves data whose only copy is behind a broken link.
    cluster.create_volume("v", "256MiB", 1).unwrap();
    let mut client = cluster.connect(0, "v").unwrap();
    cluster.switch().set(0, 1, Link { mtu: Some(1500), ..Link::default() });
    cluster.switch().set(0, 2, Link { closed: Some(Ports::Control), ..Link::default() });
    let writes = thread::spawn(move || (0..64).try_for_each(|block| client.write(block << 22, &[1; 65_536])));

    let checked = cluster.cli(&["network", "check"]).unwrap();
    let faults = [
        "node-001 cannot reach node-002 on TCP 8080, 9100: small packets pass, large ones do not",
        // The same packets are the replies on the connections of the other node.
        "node-002 cannot reach node-001 on TCP 8080, 9100: small packets pass, large ones do not",
        "node-001 cannot reach node-003 on TCP 8080: no answer",
    ];
    assert!(
        checked.exit_code == Some(2) && faults.iter().all(|one| checked.stdout.contains(one)),
        "{checked:?}"
    );
    assert_eq!(
        checked.stdout.matches("cannot").count(),
        faults.len(),
        "node-003 is asked through node-002: {checked:?}"
    );
    cluster.switch().set(0, 1, Link { closed: Some(Ports::Data), ..Link::default() });
    cluster.switch().set(0, 2, Link::default());

    cluster.wait_finding("LINK_BROKEN", "node-001 cannot reach node-002 at", true).unwrap();
    cluster.wait_finding("REQUESTS_WAITING", "volume v: at node-001: a request has waited", true).unwrap();
    let why = cluster.debug(&["why", "v"]).unwrap().stdout;
    assert!(
        why.contains(" s for node-002, the primary of group") && !why.contains("no client used"),
        "{why}"
    );
    let metrics = http::get(&format!("http://{}:9080/metrics", cluster.node(0).control.ip())).unwrap();
    let waited = metrics.lines().find(|line| line.starts_with("xsan_request_wait_seconds"));
    assert!(waited.and_then(|line| line.rsplit(' ').next()?.parse().ok()) >= Some(10.0), "{metrics}");

    cluster.switch().heal();
    until("the writes to end", SETTLE_DEADLINE, || {
        Ok(if writes.is_finished() { Look::Done(()) } else { Look::NotYet(String::new()) })
    })
    .unwrap();
    cluster.wait_finding("REQUESTS_WAITING", "", false).unwrap();
    cluster.wait_finding("LINK_BROKEN", "", false).unwrap();
}
