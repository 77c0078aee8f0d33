//! Chooses the shard of each queue of a disk: one with the fewest queues, on the guest's NUMA node if that has a shard.
//!
//! Invariant: while a volume has a connection, each queue keeps its shard, also for the next connection.
//! So one thread sees the end of a connection before it lets the next one use the same ring.

use std::collections::BTreeMap;
use std::sync::Mutex;

use xsan_formats::ids::VolumeId;

use super::connection::lock;

#[derive(Default)]
struct Disk {
    connections: usize,
    queues: BTreeMap<u32, usize>,
}

pub struct Places {
    /// The NUMA node of each shard.
    numa_nodes: Vec<usize>,
    disks: Mutex<BTreeMap<VolumeId, Disk>>,
}

impl Places {
    pub fn new(numa_nodes: Vec<usize>) -> Self {
        Self { numa_nodes, disks: Mutex::default() }
    }

    /// The shard that has the socket of a volume.
    pub fn of_socket(&self, volume: VolumeId) -> usize {
        volume.0 as usize % self.numa_nodes.len()
    }

    pub fn on_connected(&self, volume: VolumeId) {
        lock(&self.disks).entry(volume).or_default().connections += 1;
    }

    /// No shard has a device of the connection any more.
    pub fn on_ended(&self, volume: VolumeId) {
        let mut disks = lock(&self.disks);
        let disk = disks.get_mut(&volume).expect("it was connected");
        disk.connections -= 1;
        if disk.connections == 0 {
            disks.remove(&volume);
        }
    }

    /// The shard of a queue. `guest` returns the guest's NUMA node, if it has only one.
    pub fn of_queue(&self, volume: VolumeId, queue: u32, guest: impl FnOnce() -> Option<usize>) -> usize {
        if let Some(shard) = lock(&self.disks)[&volume].queues.get(&queue) {
            return *shard;
        }
        let (near, count) = (guest(), self.numa_nodes.len());
        let mut disks = lock(&self.disks);
        // The queues of one disk must not share a shard only because other guests, maybe idle ones, use the rest.
        let mut loads = vec![(0, 0); count];
        for (owner, disk) in &*disks {
            for shard in disk.queues.values() {
                loads[*shard] = (loads[*shard].0 + usize::from(*owner == volume), loads[*shard].1 + 1);
            }
        }
        let shards = (0..count).map(|step| (self.of_socket(volume) + step) % count);
        let best = shards
            .min_by_key(|shard| (near.is_some_and(|near| near != self.numa_nodes[*shard]), loads[*shard]));
        let queues = &mut disks.get_mut(&volume).expect("it is connected").queues;
        *queues.entry(queue).or_insert(best.expect("a process has a shard"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connect(places: &Places, volume: u32, queues: u32, near: Option<usize>) -> Vec<usize> {
        places.on_connected(VolumeId(volume));
        (0..queues).map(|queue| places.of_queue(VolumeId(volume), queue, || near)).collect()
    }

    /// The queues went to shard `(volume + queue) % shards`, wherever the guest ran.
    #[test]
    fn queues_stay_on_the_numa_node_of_their_guest_and_spread_there() {
        let places = Places::new(vec![0, 0, 1, 1]);
        assert_eq!(connect(&places, 4, 3, Some(1)), [2, 3, 2]);
        assert_eq!(connect(&places, 8, 1, Some(1)), [3]);
        assert_eq!(connect(&places, 2, 4, None), [0, 1, 2, 3]);
        assert_eq!(connect(&places, 3, 2, Some(7)), [0, 1], "a node without shards");
    }

    #[test]
    fn a_queue_keeps_its_shard_until_the_last_connection_has_ended() {
        let places = Places::new(vec![0, 1]);
        assert_eq!([connect(&places, 1, 1, Some(0)), connect(&places, 1, 1, Some(1))], [[0], [0]]);
        places.on_ended(VolumeId(1));
        assert_eq!(places.of_queue(VolumeId(1), 0, || Some(1)), 0);
        places.on_ended(VolumeId(1));
        assert_eq!(connect(&places, 1, 1, Some(1)), [1]);
    }
}
