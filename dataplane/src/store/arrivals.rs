//! Arrivals: units that copies have brought, and that `pack` compresses or interleaves at once.
//!
//! Resyncs, moves, merges, fragments and repairs all bring plain data, which may be many times as large as its source.
//!
//! 1. The store notes each such unit when it applies the unit. These units are the *backlog* until they are packed.
//! 2. A block is due when no more of its units arrive, or when the backlog needs that.
//! 3. Destage records the block, unless it has already. Then its units count as cold, and `pack` takes the block first.
//!
//! `replication` lets copies wait while the backlog is too large.
//!
//! Invariant: every arrival ends, so no copy waits for ever. A unit that clients keep changing is packed later.
//!
//! Rejected: compressed transfers. They would tie replication to the codecs, and fragments are computed from plain data.

use std::collections::{BTreeSet, VecDeque};

use xsan_formats::ids::{BlockKey, GroupId, Version};
use xsan_formats::policy::Compression;
use xsan_formats::units::PageRange;

use super::Entry;
use super::engine::Store;
use super::index::Change;
use super::interleave::is_sparse;
use super::policies::Policies;

/// A block is due when none of its units has arrived for this long.
const QUIET_NS: u64 = 1_000_000_000;
/// A block that destage cannot take is given up after this time.
const WAIT_NS_MAX: u64 = 10_000_000_000;
/// The backlog may take one part in this many of the capacity, and of the free capacity.
const CAPACITY_PART: u32 = 32;
const SPARE_PART: u32 = 8;
/// Bounds of the allowed backlog: 512 KiB and 256 MiB.
const BACKLOG_UNITS: (u32, u32) = (8, 4096);
/// `previous_last` of an entry with copied data. Whole units and entries of one unit do not use it, so all releases ignore it.
const COPIED: Version = Version::UNKNOWN;

impl Entry {
    /// Marks an entry of whole units, or of a part of one, as a copy of stored data.
    #[must_use]
    pub fn into_copy(self) -> Self {
        assert!(self.pages.is_whole_units() || self.pages.units().count() == 1);
        Self { previous_last: COPIED, ..self }
    }
}

/// The copied units of one block.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    pub group: GroupId,
    pub key: BlockKey,
    pub units: u64,
    at_ns: u64,
    /// The destage cycle after which the packer takes the units that are at rest.
    cycle: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Arrivals {
    /// In the order of their newest units.
    blocks: VecDeque<Arrival>,
    unit_count: u32,
}

impl Arrivals {
    pub const fn unit_count(&self) -> u32 {
        self.unit_count
    }

    /// The store has applied an entry.
    #[inline]
    pub fn on_entry(&mut self, policies: &Policies, change: &Change<'_>, now_ns: u64) {
        let is_marked = || change.pages.is_whole_units() || change.pages.units().count() == 1;
        if change.previous_last == COPIED && change.data.is_some() && is_marked() {
            let is_sparse = is_sparse(change.previous_first);
            self.note(policies, (change.group, change.key), (change.pages, is_sparse), now_ns);
        }
    }

    /// These pages have copied data now.
    pub fn note(
        &mut self,
        policies: &Policies,
        (group, key): (GroupId, BlockKey),
        (pages, is_sparse): (PageRange, bool),
        now_ns: u64,
    ) {
        if policies.compression(key.lineage) == Compression::None && !(is_sparse && policies.interleaves(key))
        {
            return;
        }
        let known = self.blocks.iter().rposition(|one| (one.group, one.key) == (group, key));
        let before = known.and_then(|index| self.blocks.remove(index)).map_or(0, |one| one.units);
        let units = pages.units().fold(before, |units, unit| units | 1 << unit);
        self.unit_count += units.count_ones() - before.count_ones();
        self.blocks.push_back(Arrival { group, key, units, at_ns: now_ns, cycle: None });
    }

    /// Gives up the blocks that have waited long for format 3.
    pub fn forget_old(&mut self, now_ns: u64) {
        while let Some(old) = self.blocks.pop_front_if(|first| now_ns >= first.at_ns + WAIT_NS_MAX) {
            self.unit_count -= old.units.count_ones();
        }
    }

    /// The packer had no room for these units of the block that it has just taken. They are next.
    pub fn put_back(&mut self, arrival: Arrival) {
        if arrival.units != 0 {
            self.unit_count += arrival.units.count_ones();
            self.blocks.push_front(arrival);
        }
    }
}

impl Store {
    /// Most copied units that may wait for the packer.
    pub(super) fn backlog_max(&self) -> u32 {
        let of_capacity = (self.units.count() / CAPACITY_PART).max(4 * BACKLOG_UNITS.0);
        of_capacity.min(self.spare_units() / SPARE_PART).clamp(BACKLOG_UNITS.0, BACKLOG_UNITS.1)
    }

    fn due_arrival(&self) -> Option<&Arrival> {
        let arrivals = &self.packer.arrivals;
        arrivals.blocks.front().filter(|first| {
            first.units == u64::MAX
                || self.now_ns >= first.at_ns + QUIET_NS
                || 2 * arrivals.unit_count >= self.backlog_max()
        })
    }

    /// The number of the block, if it has copied units that need a destage cycle and have not had one.
    fn unrecorded(&self, arrival: &Arrival) -> Option<u32> {
        let id = self.index.id_of(arrival.group, arrival.key).filter(|_| arrival.cycle.is_none())?;
        let block = self.index.block(id);
        block.units().any(|(unit, _)| arrival.units >> unit & 1 == 1 && !block.is_at_rest(unit)).then_some(id)
    }

    /// Whether the packer waits for a destage cycle.
    pub(super) fn awaits_destage(&self) -> bool {
        self.due_arrival().is_some_and(|first| self.unrecorded(first).is_some())
    }

    /// The blocks for that cycle.
    pub(super) fn unrecorded_arrivals(&self) -> impl Iterator<Item = u32> {
        self.packer.arrivals.blocks.iter().filter_map(|arrival| self.unrecorded(arrival))
    }

    /// Destage has chosen these of the `unrecorded_arrivals` for its newest cycle. There may be none.
    pub(super) fn on_arrivals_chosen(&mut self, chosen: &BTreeSet<u32>) {
        for (place, arrival) in self.packer.arrivals.blocks.iter_mut().enumerate() {
            let is_chosen =
                self.index.id_of(arrival.group, arrival.key).is_some_and(|id| chosen.contains(&id));
            if is_chosen || place == 0 && self.now_ns >= arrival.at_ns + WAIT_NS_MAX {
                arrival.cycle = Some(self.counters.destage_cycles);
            }
        }
    }

    /// Takes the next block that is ready for the packer.
    pub(super) fn take_arrival(&mut self) -> Option<Arrival> {
        let first = *self.due_arrival()?;
        let is_in_cycle = first.cycle == Some(self.counters.destage_cycles) && !self.destage.is_idle();
        if is_in_cycle || self.unrecorded(&first).is_some() || self.packer.has_written(first.group, first.key)
        {
            return None;
        }
        self.packer.arrivals.unit_count -= first.units.count_ones();
        self.packer.arrivals.blocks.pop_front()
    }
}

#[cfg(any(test, feature = "testing"))]
impl Arrivals {
    pub fn check_invariants(&self) {
        let units: u32 = self.blocks.iter().map(|arrival| arrival.units.count_ones()).sum();
        assert!(units == self.unit_count, "the backlog counts the units of all arrivals");
        assert!(self.blocks.iter().all(|arrival| arrival.units != 0), "an arrival has units");
    }
}
