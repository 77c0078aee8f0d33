//! Disks that return to their running process, in `RETURN_SEEDS`. They have lost some of their unflushed writes.

use crate::plan::{MS, RETURN_SEEDS};
use crate::world::{Event, World};

impl World {
    /// Plans the next look at the disk of a failed store.
    pub fn maybe_watch_disk(&mut self, host: usize) {
        if RETURN_SEEDS.contains(&self.plan.seed) {
            let (wait, generation) = (MS + self.random.below(60 * MS), self.hosts[host].generation);
            self.after(wait, Event::LookAtDisk { host, generation });
        }
    }

    /// Closes a failed store, or opens a closed one, as soon as replication allows it.
    pub fn look_at_disk(&mut self, host: usize, generation: u64) {
        let this = &mut self.hosts[host];
        let Some(process) = this.process.as_mut().filter(|_| this.generation == generation) else { return };
        let (replication, is_closed) =
            (&process.driver.replication, process.driver.stores().next().is_none());
        let is_idle =
            this.in_flight.is_empty() && process.inbox.is_empty() && this.data_paused_until <= self.now;
        if !is_closed && replication.may_release(&process.map, this.store) {
            process.driver.close_store(this.store);
            self.log(|| format!("host {host}: the store is closed"));
            self.on_store_open(host, generation);
        } else if is_closed && is_idle && replication.may_open(&process.map, this.store) {
            this.flush_failed_in = None;
            for device in this.devices() {
                device.end_failures();
                device.lose_power(&mut self.random);
            }
            let (store, recovered) = self.open_store(host);
            self.hosts[host].process.as_mut().expect("it runs").driver.add_store(store, recovered);
            self.log(|| format!("host {host}: the disk is back"));
            self.count("disk returned");
            self.hosts[host].holdings.replicas.clear();
            self.watch_store(host, true);
            return self.on_store_open(host, generation);
        }
        self.maybe_watch_disk(host);
    }
}
