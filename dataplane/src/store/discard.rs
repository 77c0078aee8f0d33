//! Discard: lets an SSD forget free capacity, so that it need not copy it during its garbage collection.
//!
//! Released units wait, because most of them are reused at once. Then their free runs are discarded one by one.
//!
//! Invariants
//! - Units count as used while their discard is in flight. So no write meets a discard.
//! - A free unit could be overwritten at any time, so discarding it needs no rule for crashes.

use std::ops::Range;

use xsan_formats::units::UNIT_SIZE;

use super::CopyReserve;
use super::allocator::Units;
use super::engine::Store;
use super::operations::DeviceOperation;
use super::room::Reserve;
use crate::io::{DeviceRole, DiskAction, DiskError, DiskOk};

/// Released units wait between one and two times this long.
const WAIT_NS: u64 = 10_000_000_000;
/// Shortest time between two discards. Some devices serve nothing else during one.
const PAUSE_NS: u64 = 20_000_000;
/// Shorter runs are not discarded: 1 MiB.
const RUN_UNITS_MIN: u32 = 16;
/// 64 MiB.
const RUN_UNITS_MAX: u32 = 1024;
/// Most steps of the search in one turn.
const SEARCH_STEPS_MAX: usize = 4096;

#[derive(Debug, Default)]
pub struct Discards {
    /// A bit for each 64 units with a released one. Empty before the first round.
    due: Vec<u64>,
    /// The search of this round continues with this unit.
    next: u32,
    not_before_ns: u64,
    is_in_round: bool,
    is_in_flight: bool,
}

impl Discards {
    pub const fn needs_ticks(&self) -> bool {
        self.is_in_round
    }

    fn is_due(&self, unit: u32) -> bool {
        self.due[unit as usize / 64 / 64] >> (unit / 64 % 64) & 1 == 1
    }

    /// Continues the search of this round.
    fn next_free_run(&mut self, units: &Units, units_max: u32) -> Option<Range<u32>> {
        for _ in 0..SEARCH_STEPS_MAX {
            let first = self.next;
            if first >= units.count() {
                return None;
            }
            let skipped = match self.due[first as usize / 64 / 64] {
                0 => 64 * 64,
                _ if !self.is_due(first) => 64,
                _ => 1,
            };
            let is_wanted = |unit: &u32| units.is_free(*unit) && self.is_due(*unit);
            let count = (first..u32::MAX).take(units_max as usize).take_while(is_wanted).count() as u32;
            self.next = (first + count.max(1)).checked_next_multiple_of(skipped).unwrap_or(u32::MAX);
            if count >= RUN_UNITS_MIN {
                return Some(first..first + count);
            }
        }
        None
    }
}

impl Store {
    pub(super) fn step_discards(&mut self) {
        if !self.options.discards || self.discards.is_in_flight || self.now_ns < self.discards.not_before_ns {
            return;
        }
        self.discards.is_in_round = !self.discards.due.is_empty() && self.discards.next < self.units.count();
        if !self.discards.is_in_round {
            let not_before_ns = self.now_ns + WAIT_NS;
            self.discards =
                Discards { due: self.units.take_released(), not_before_ns, ..Discards::default() };
            return;
        }
        self.discards.not_before_ns = self.now_ns + PAUSE_NS;
        // A run never takes capacity that a write may need.
        let reserve = Reserve::for_resync(CopyReserve::Small);
        let fits = |units: &u32| self.check_capacity((*units, 0), reserve).is_ok();
        let units_max = [RUN_UNITS_MAX, RUN_UNITS_MIN].into_iter().find(fits).unwrap_or(0);
        let Some(units) = self.discards.next_free_run(&self.units, units_max) else { return };
        assert!(units.clone().all(|unit| self.units.take(unit)));
        let (offset, bytes) = (self.layout.unit_offset(units.start), (units.len() * UNIT_SIZE) as u64);
        let id = self.operations.register(DeviceOperation::Discard { units });
        self.discards.is_in_flight = true;
        self.operations.submit(DiskAction::Discard { id, device: DeviceRole::Capacity, offset, bytes });
    }

    pub(super) fn on_discarded(&mut self, units: Range<u32>, result: Result<DiskOk, DiskError>) {
        self.discards.is_in_flight = false;
        match result {
            Ok(_) => self.counters.discarded_bytes += (units.len() * UNIT_SIZE) as u64,
            Err(error) => {
                tracing::warn!(store = %self.id, errno = error.errno, "a discard failed: the store discards nothing until the next start");
                (self.options.discards, self.discards.is_in_round) = (false, false);
            }
        }
        self.units.end_discard(units);
    }
}

#[cfg(any(test, feature = "testing"))]
impl Discards {
    pub const fn is_in_flight(&self) -> bool {
        self.is_in_flight
    }
}
