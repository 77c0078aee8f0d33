//! The operations of clients in runs with cold data.

use xsan_dataplane::replication::GroupOperation;
use xsan_formats::ids::BlockIndex;
use xsan_formats::units::{PAGES_PER_UNIT, PageRange};

use super::key;
use crate::plan::MS;
use crate::world::{SETTLE_MAX, World};

const UNIT: u16 = PAGES_PER_UNIT as u16;
/// This many random reads make a block of a tiered pool hot.
const BURST_READS: usize = 48;
/// No race begins while this many operations are in flight.
const RACES_MAX: usize = 8;

impl World {
    /// Pages that begin in `unit`, or in a random one: whole units, parts of fragments, or ranges across both.
    pub(super) fn random_cold_pages(&mut self, unit: Option<u8>) -> PageRange {
        let end = self.plan.pages_used;
        let unit = unit.map_or_else(|| self.random.below(end.div_ceil(UNIT).into()) as u16, u16::from);
        let inside = self.random.below(UNIT.into()) as u16;
        let (offset, count) = match self.random.below(10) {
            0..3 => (0, UNIT),
            3 => (inside, 2 * UNIT),
            // Two such trims leave nothing of a stub.
            4 | 5 => (inside & 8, 8),
            6 => (inside, 5),
            _ => (inside, 1),
        };
        let first = (unit * UNIT + offset).min(end - 1);
        PageRange::new(first, count.min(end - first))
    }

    /// The host of the first client, if that can start an operation now.
    fn ready_host(&self) -> Option<usize> {
        let host = self.workload.clients[0].host;
        let stays = self.present().any(|present| present == host) && !self.is_leaving(host);
        let is_open = self.hosts[host].process.is_some() && self.token(host).is_some();
        (self.workload.running && stays && is_open).then_some(host)
    }

    /// A client reads many random pages of one block.
    pub fn fault_read_burst(&mut self, _: usize, _: usize) {
        let Some(host) = self.ready_host() else { return };
        let key = key(self.random.below(self.plan.blocks.into()) as u32);
        for _ in 0..BURST_READS {
            let pages = PageRange::new(self.random.below(self.plan.pages_used.into()) as u16, 1);
            self.submit_operation(None, host, GroupOperation::Read { key, pages });
        }
    }

    /// A client uses data on which a keeper works now.
    pub fn race(&mut self, block: BlockIndex, unit: Option<u8>) {
        // Each operation causes further requests to keepers, so races must not multiply.
        let Some(host) = self.ready_host().filter(|_| self.gateways.in_flight() < RACES_MAX) else {
            return;
        };
        let pages = self.random_cold_pages(unit);
        if let Some(operation) = self.random_operation_on(host, block.0 % self.plan.blocks, pages) {
            self.submit_operation(None, host, operation);
        }
    }

    /// Writes all blocks, so that the faults meet cold data from the start.
    pub fn fill_volume(&mut self) -> Result<(), String> {
        self.open_everywhere()?;
        for block in 0..self.plan.blocks {
            let host = self.random_host();
            let write = self.page_write(host, block, PageRange::new(0, self.plan.pages_used), false);
            self.submit_operation(None, host, write.ok_or("a client gets no buffer on an idle cluster")?);
            self.run_for(self.now + 20 * MS)?;
        }
        self.run_until(SETTLE_MAX, |world| world.gateways.oldest().is_none())?;
        let wait = self.random.below(2000 * MS);
        self.run_for(self.now + wait)
    }
}
