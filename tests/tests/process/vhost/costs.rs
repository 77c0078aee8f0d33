//! Bounds the allocations and copies of requests, by count.

use xsan_tests::cluster::node::Security;
use xsan_tests::guests::vhost::DATA_BYTES_MAX;

use super::*;

const PAGES: u64 = 64 * MIB / 4096;

/// Returns the allocations and the copied pages of all nodes for each request.
fn costs(cluster: &Cluster, guest: &mut Guest, kind: u32, rounds: usize) -> [f64; 2] {
    let counts = || ["allocations", "copied_bytes"].map(|name| cluster.control().counter(name).unwrap());
    let (before, mut page) = (counts(), 0);
    for _ in 0..rounds {
        for _ in 0..DEPTH {
            page = (page + 389) % PAGES;
            let data = if kind == VIRTIO_BLK_T_IN { Data::Read(4096) } else { Data::Write(&[7; 4096]) };
            guest.submit(0, kind, page * 8, data).unwrap();
        }
        (0..DEPTH).for_each(|_| assert_eq!(guest.next_answer(0).unwrap().1, 0));
    }
    let after = counts();
    [after[0] - before[0], (after[1] - before[1]) / 4096].map(|sum| sum as f64 / (rounds * DEPTH) as f64)
}

/// TLS copied each byte again for each send and each receipt.
#[test]
fn a_large_write_is_copied_once_in_a_secure_cluster() {
    let options = NodeOptions { security: Security::Secure, ..NodeOptions::one_shard() };
    let cluster = Cluster::start_with(3, options).unwrap();
    cluster.run("volume create vm --size 64MiB --replica-count 3").unwrap();
    cluster.fill(0, "vm", 64 * MIB as usize, 1).unwrap();
    cluster.wait_at_rest().unwrap();
    let mut guest = Guest::connect(&socket(&cluster, "vm"), 1).unwrap();
    let data = Vec::from_iter((0..DATA_BYTES_MAX).map(|index| (index % 251) as u8));
    let before = cluster.control().counter("copied_bytes").unwrap();
    (0..64 * MIB).step_by(data.len()).for_each(|offset| guest.write(offset, &data).unwrap());
    let copies = (cluster.control().counter("copied_bytes").unwrap() - before) as f64 / (64 * MIB) as f64;
    // The rest are heads, and records of which one receive has got only a part.
    assert!((1.0..1.1).contains(&copies), "{copies}");
    println!("copies: {copies}");
    assert!(cluster.content(2, "vm", data.len()).unwrap() == data);
}

/// Timers allocate too, so the test must not wait for others.
mod timed {
    use super::*;

    #[test]
    fn a_read_and_a_write_have_few_allocations_and_copies() {
        let cluster = Cluster::start_with(3, NodeOptions::one_shard()).unwrap();
        cluster.run("policy create home --replica-count 3 --locality home").unwrap();
        cluster.run("volume create vm --size 64MiB --policy home").unwrap();
        cluster.fill(0, "vm", 64 * MIB as usize, 1).unwrap();
        cluster.wait_at_rest().unwrap();
        let mut guest = Guest::connect(&socket(&cluster, "vm"), 1).unwrap();
        let read = costs(&cluster, &mut guest, VIRTIO_BLK_T_IN, 300);
        assert!(read[0] > 0.0 && read[0] <= 1.0 && read[1] == 0.0, "{read:?}");
        // Pages are copied again while many wait for destage. That depends on the device, except in a short burst.
        let [_, copies] = costs(&cluster, &mut guest, VIRTIO_BLK_T_OUT, 16);
        let [allocations, _] = costs(&cluster, &mut guest, VIRTIO_BLK_T_OUT, 300);
        println!("allocations of a read: {}; of a write: {allocations}", read[0]);
        assert!(allocations <= 4.0 && copies == 3.0, "{allocations} allocations, {copies} copies");
    }
}
