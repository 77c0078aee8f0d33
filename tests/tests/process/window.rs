//! A client on the Unix socket that shares memory with its node reads and writes the same bytes as any other.

use std::fs::File;
use std::os::fd::AsFd;
use std::sync::Arc;

use tokio::task::JoinSet;
use xsan_client::{Disk, DiskError};
use xsan_protocol::limits::WINDOW_BYTES;
use xsan_tests::cluster::Cluster;

/// Lengths that take one place, a part of the last one, and several pieces of the gateway.
const LENGTHS: [usize; 4] = [512, 68 << 10, (1 << 20) - 512, 4096];
const REGIONS: usize = 48;
const REGION: usize = 2 << 20;

#[test]
fn writes_beyond_the_window_use_the_socket_and_only_fuse_takes_reads() {
    assert!(REGIONS / LENGTHS.len() * LENGTHS[2] > WINDOW_BYTES);
    let cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("disk", &(REGIONS * REGION).to_string(), 1).unwrap();
    let data =
        |region: usize| Vec::from_iter((0..LENGTHS[region % 4]).map(|at| (at / 512 + region) as u8 | 1));
    let socket = cluster.node(0).data_dir.join("nbd.sock");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let [other, fuse] =
            ["/dev/null", "/dev/fuse"].map(|path| File::options().read(true).write(true).open(path).unwrap());
        assert!(Disk::open_for_kernel(&socket, "disk", other.as_fd()).await.is_err());
        let disk = Arc::new(Disk::open_for_kernel(&socket, "disk", fuse.as_fd()).await.unwrap());
        assert!(std::fs::read_to_string("/proc/self/maps").unwrap().contains("xsan-window"));
        let requests = JoinSet::from_iter((0..REGIONS).map(|region| {
            let (disk, data) = (Arc::clone(&disk), data(region));
            async move {
                let offset = (region * REGION) as u64;
                disk.write(offset + 512, &data).await.unwrap();
                let read = disk.read(offset, (data.len() + 512 + (64 << 10)) as u32).await.unwrap();
                assert!(
                    read == [&[0; 512][..], &data, &vec![0; 64 << 10]].concat(),
                    "region {region} differs"
                );
            }
        }));
        requests.join_all().await;
        // A refused request has no payload on the socket, so the connection goes on.
        assert!(disk.write((REGIONS * REGION) as u64, &[1; 4096]).await.is_err());
        // This channel has no mount, so the kernel refuses each answer.
        assert!(matches!(disk.read_for_kernel(2, 0, 4096).await, Err(DiskError::Request(_))));
        disk.flush().await.unwrap();
    });
    let content = cluster.content(0, "disk", REGIONS * REGION).unwrap();
    for (region, stored) in content.chunks(REGION).enumerate() {
        assert!(stored[512..].starts_with(&data(region)), "region {region} differs");
    }
}
