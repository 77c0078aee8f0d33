//! Connections between shards exist only while they are needed.

use std::net::SocketAddr;
use std::time::Duration;

use xsan_tests::cluster::Cluster;
use xsan_tests::support::wait::{Look, until};

const VOLUME: &str = "idle";

#[test]
fn idle_connections_are_closed_and_return_without_a_change_of_any_group() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume(VOLUME, "64MiB", 3).unwrap();
    cluster.fill(0, VOLUME, 16 << 20, 1).unwrap();
    cluster.wait_at_rest().unwrap();
    // The table has addresses as hexadecimal numbers in the host's byte order. State 01 is an open connection.
    let ports = Vec::from_iter(cluster.nodes().iter().map(|node| match node.data {
        SocketAddr::V4(data) => {
            format!("{:08X}:{:04X} 01", u32::from_ne_bytes(data.ip().octets()), data.port())
        }
        SocketAddr::V6(_) => unreachable!("the harness uses IPv4"),
    }));
    let open = || {
        let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
        ports.iter().map(|port| table.matches(port).count()).sum::<usize>()
    };
    let epochs = cluster.epochs().unwrap();
    cluster.fill(1, VOLUME, 16 << 20, 2).unwrap();
    assert!(open() > 0);
    until("the connections to end", Duration::from_secs(120), || {
        Ok(if open() == 0 { Look::Done(()) } else { Look::NotYet(format!("{} are open", open())) })
    })
    .unwrap();
    let content = cluster.fill(2, VOLUME, 16 << 20, 3).unwrap();
    assert!(cluster.content(0, VOLUME, content.len()).unwrap() == content);
    assert_eq!(cluster.epochs().unwrap(), epochs);
}
