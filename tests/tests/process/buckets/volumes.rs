//! The SDK's `OpenVolume` while its node hangs or restarts.

use xsan_client::{ControlClient, OpenVolume, Options};
use xsan_protocol::error::Code;
use xsan_tests::cluster::node::Part;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};

use super::block_on;

#[test]
fn a_late_write_of_a_paused_node_does_not_overtake_later_ones() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("vm-1", "1MiB", 3).unwrap();
    let node_of = |address| cluster.nodes().iter().position(|node| Some(node.nbd) == address).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    // The SDK finds the other nodes by itself.
    let control = ControlClient::new(vec![cluster.node(0).control.into()], Options::default());
    let volume = runtime.block_on(OpenVolume::open(&control, "vm-1")).unwrap();
    runtime.block_on(volume.write(4096, &[1; 4096])).unwrap();

    let first = node_of(runtime.block_on(volume.address()));
    let paused = cluster.pause(first, Part::All).unwrap();
    runtime.block_on(async {
        // The first copy of this write stays in the socket of the paused node.
        volume.write(0, &[2; 4096]).await.unwrap();
        volume.write(0, &[3; 4096]).await.unwrap();
        volume.flush().await.unwrap();
    });
    paused.resume();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();

    let second = node_of(runtime.block_on(volume.address()));
    assert_ne!(second, first);
    cluster.kill_data(second).unwrap();
    runtime.block_on(async {
        volume.write_stable(8192, &[4; 4096]).await.unwrap();
        assert_eq!(volume.read(0, 3 * 4096).await.unwrap(), [[3; 4096], [1; 4096], [4; 4096]].concat());
        assert_eq!(volume.read(1, 512).await.unwrap_err().code(), Code::InvalidArgument);
        assert_eq!(volume.write(1 << 20, &[0; 512]).await.unwrap_err().code(), Code::OutOfRange);
    });
}

/// The only node must end the attachment of its earlier process, because no other node can.
#[test]
fn writes_continue_after_a_restart_of_the_only_node() {
    let cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("vm-1", "1MiB", 1).unwrap();
    let control = ControlClient::new(vec![cluster.node(0).control.into()], Options::default());
    block_on(async {
        let volume = OpenVolume::open(&control, "vm-1").await.unwrap();
        volume.write(0, &[1; 512]).await.unwrap();
        tokio::task::block_in_place(|| cluster.kill_data(0).unwrap());
        volume.write(512, &[2; 512]).await.unwrap();
        volume.flush().await.unwrap();
        assert_eq!(volume.read(0, 1024).await.unwrap(), [[1; 512], [2; 512]].concat());
    });
}
