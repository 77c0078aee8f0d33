//! Measures the background work of a shard's primaries, so that the pace can keep its deadlines.

use xsan_common::config::Media;

use super::Shard;
use crate::replication::Workload;

/// The bytes a second that a slow hard disk and a SATA SSD read. One shard takes about as much from an NVMe.
const HDD_RATE: u64 = 160 << 20;
const SSD_RATE: u64 = 512 << 20;

impl Shard {
    pub(super) fn measure_workload(&mut self) {
        let mut workload = Workload { scrub_seconds: self.scrub_seconds, ..Workload::default() };
        for store in self.driver.stores() {
            let is_rotational = self.devices[&store.id()].media == Media::Hdd;
            workload.device_rate += if is_rotational { HDD_RATE } else { SSD_RATE };
            for (id, bytes) in store.space().replicas {
                let group =
                    self.map.groups.get(&id).filter(|group| group.primary == Some(self.identity.node));
                let Some((group, pool)) = group.zip(self.map.pools.get(&id.pool())) else { continue };
                workload.bytes += bytes;
                if group.acting().count() < usize::from(pool.replica_count) {
                    workload.degraded_bytes += bytes * group.learners().count() as u64;
                }
            }
        }
        self.driver.replication.set_workload(workload);
    }
}
