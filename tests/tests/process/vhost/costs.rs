//! Bounds the allocations and copies of small requests, by count.

use super::*;

const ROUNDS: usize = 400;
const PAGES: u64 = 8 * MIB / 4096;

/// Returns the allocations and the copied pages of all nodes for each request.
fn costs(cluster: &Cluster, guest: &mut Guest, kind: u32) -> [f64; 2] {
    let counts = || ["allocations", "copied_bytes"].map(|name| cluster.control().counter(name).unwrap());
    let (before, mut page) = (counts(), 0);
    for _ in 0..ROUNDS {
        for _ in 0..DEPTH {
            page = (page + 389) % PAGES;
            let data = if kind == VIRTIO_BLK_T_IN { Data::Read(4096) } else { Data::Write(&[7; 4096]) };
            guest.submit(0, kind, page * 8, data).unwrap();
        }
        (0..DEPTH).for_each(|_| assert_eq!(guest.next_answer(0).unwrap().1, 0));
    }
    let after = counts();
    [after[0] - before[0], (after[1] - before[1]) / 4096].map(|sum| sum as f64 / (ROUNDS * DEPTH) as f64)
}

#[test]
fn a_read_and_a_write_have_few_allocations_and_copies() {
    let cluster = Cluster::start_with(3, NodeOptions::one_shard()).unwrap();
    cluster.run("policy create home --replica-count 3 --locality home").unwrap();
    cluster.run("volume create vm --size 8MiB --policy home").unwrap();
    cluster.fill(0, "vm", 8 * MIB as usize, 1).unwrap();
    cluster.wait_at_rest().unwrap();
    let mut guest = Guest::connect(&socket(&cluster, "vm"), 1).unwrap();
    let (read, write) =
        (costs(&cluster, &mut guest, VIRTIO_BLK_T_IN), costs(&cluster, &mut guest, VIRTIO_BLK_T_OUT));
    println!("allocations and copies of a read: {read:?}; of a write: {write:?}");
    assert!(read[0] > 0.0 && read[0] <= 1.0 && read[1] == 0.0, "{read:?}");
    assert!(write[0] <= 4.0 && write[1] == 3.0, "{write:?}");
}
