//! Device faults: slow devices, hanging devices, failed devices and damaged data.
//!
//! A run damages the data of one host at most. Such a run has no power loss and no failing device.

use xsan_dataplane::io::DeviceRole;
use xsan_dataplane::store::StoreView;
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_UNIT};

use crate::plan::{HANGING_SEEDS, MS, SECOND};
use crate::workload::key;
use crate::world::World;

impl World {
    pub fn fault_slow(&mut self, host: usize, _: usize) {
        if HANGING_SEEDS.contains(&self.plan.seed) {
            let (time, only_reads) = (SECOND + self.random.below(4 * SECOND), self.random.one_in(3));
            self.log(|| {
                format!("host {host}: the device hangs for {} ms; only reads: {only_reads}", time / MS)
            });
            self.count("device hangs");
            (self.hosts[host].hangs_until, self.hosts[host].hangs_only_reads) = (self.now + time, only_reads);
            return;
        }
        let time = self.random.below(2 * SECOND);
        self.log(|| format!("host {host}: the device is slow for {} ms", time / MS));
        self.count("device slow");
        self.hosts[host].slow_until = self.now + time;
        self.hosts[host].slow_cache = self.random.one_in(2);
        if self.plan.demotes {
            let reported = self.random.below(2 * time + MS);
            self.log(|| format!("host {host}: reported as slow for {} ms", reported / MS));
            self.count("host reported as slow");
            self.hosts[host].reported_slow_until = self.now + reported;
        }
    }

    /// Makes all writes and flushes of one device fail until the faults end.
    pub fn fault_fail_device(&mut self, host: usize, _: usize) {
        if !self.can_lose(host) {
            return;
        }
        let role = self.random_role(host);
        self.log(|| format!("host {host}: the device fails ({role:?})"));
        self.count("device failed");
        self.hosts[host].failure_allowed = true;
        self.hosts[host].device(role).fail();
    }

    /// Makes one flush fail and lose the writes that it should cover. The next flush succeeds.
    pub fn fault_fail_flush(&mut self, host: usize, _: usize) {
        self.hosts[host].flush_to_fail = Some(self.random_role(host));
    }

    /// Whether the current flush of this device is to fail.
    pub fn flush_may_fail(&self, host: usize, role: DeviceRole) -> bool {
        self.hosts[host].flush_to_fail == Some(role) && self.can_lose(host)
    }

    /// A random device of a host.
    fn random_role(&mut self, host: usize) -> DeviceRole {
        let cached = self.hosts[host].cache.is_some();
        if cached && self.random.one_in(2) { DeviceRole::Cache } else { DeviceRole::Capacity }
    }

    /// Damages data of the run's one damaged host.
    /// The damage is a flipped bit, an unreadable page, lost writes or misdirected writes.
    pub fn fault_damage(&mut self, _: usize, _: usize) {
        let Some(host) = self.allow_damage() else { return };
        let role = self.random_role(host);
        let device = self.hosts[host].device(role).clone();
        let Some(offset) = device.some_page(&mut self.random) else { return };
        match self.random.below(6) {
            0 => {
                self.log(|| format!("host {host}: the page at {offset} becomes unreadable ({role:?})"));
                self.count("page unreadable");
                device.make_unreadable(offset);
            }
            1 => {
                self.log(|| format!("host {host}: the device loses writes ({role:?})"));
                let pages = 1 + self.random.below(4);
                device.lose_writes(pages);
            }
            2 => {
                self.log(|| format!("host {host}: the device misdirects writes ({role:?})"));
                let pages = 1 + self.random.below(4);
                device.misdirect_writes(pages, 1 + self.random.below(1000));
            }
            3 => self.rot_client_page(host),
            _ => self.flip_bit(host, role, offset),
        }
    }

    /// Returns the run's one damaged host, unless a damaged page could be the only copy now.
    fn allow_damage(&mut self) -> Option<usize> {
        let host = (self.plan.seed % self.plan.nodes as u64) as usize;
        let map = self.control.state.map();
        let is_complete =
            map.groups.values().all(|group| group.acting().count() >= usize::from(self.plan.replica_count));
        let is_allowed = is_complete && self.hosts[host].process.is_some();
        self.hosts[host].damage_allowed |= is_allowed;
        is_allowed.then_some(host)
    }

    /// Flips a bit in a page that `write_everything` has left in a journal. Only destage reads it next.
    pub fn rot_journalled_page(&mut self) {
        let Some(host) = (self.plan.weights.damage > 0).then(|| self.allow_damage()).flatten() else {
            return;
        };
        let places = Vec::from_iter((0..self.plan.blocks).map(|block| self.place_of(key(block))));
        let stores = self.hosts[host].process.iter().flat_map(|process| process.driver.stores());
        let found = stores
            .flat_map(|store| {
                places.iter().filter_map(|(group, key)| store.locate_in_journal(*group, *key, 1))
            })
            .last();
        if let Some(offset) = found {
            let role =
                if self.hosts[host].cache.is_some() { DeviceRole::Cache } else { DeviceRole::Capacity };
            self.flip_bit(host, role, offset);
        }
    }

    /// Flips a bit in a destaged page of client data, or of a fragment.
    pub fn rot_client_page(&mut self, host: usize) {
        let Some(process) = &self.hosts[host].process else { return };
        let device = &self.hosts[host].capacity;
        let mut pages = Vec::new();
        for block in 0..self.plan.blocks {
            let (group, key) = self.place_of(key(block));
            let units = process.driver.stores().flat_map(|store| {
                let groups = store.fragment_groups().into_iter().chain([group]);
                groups.flat_map(|group| store.locate(group, key))
            });
            let offsets = units.filter_map(|unit| unit.device_offset);
            let in_unit =
                |offset: u64| (0..PAGES_PER_UNIT as u64).map(move |page| offset + page * PAGE_SIZE as u64);
            pages.extend(offsets.flat_map(in_unit).filter(|offset| device.holds_something(*offset)));
        }
        if let Some(&offset) = self.random.pick(&pages) {
            self.flip_bit(host, DeviceRole::Capacity, offset);
        }
    }

    fn flip_bit(&mut self, host: usize, role: DeviceRole, offset: u64) {
        let device = self.hosts[host].device(role).clone();
        let bit = self.random.below(8 * PAGE_SIZE as u64);
        self.log(|| format!("host {host}: a bit of the page at {offset} flips ({role:?})"));
        self.count("bit flipped");
        device.flip_bit(offset, bit);
    }
}
