//! Read cache: copies of capacity units on a faster device.
//!
//! A unit enters at its second miss, and CLOCK evicts. `ahead` loads the units, and `read` uses the copies.
//!
//! Invariants
//! - The table is in memory only, so the cache is empty after a start and needs no rule for crashes.
//! - A copy is found only under the version that its unit had when it was loaded.
//! - Every page from the cache is verified against the index. A failed or wrong read is a miss.
//!
//! Memory: about 30 bytes for each unit in the cache.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use xsan_formats::disk::superblock::Extent;
use xsan_formats::ids::{BlockKey, GroupId, Version};
use xsan_formats::units::UNIT_SIZE;

use super::engine::Store;
use super::operations::DeviceOperation;
use crate::disk::buffers::Buffer;
use crate::hash::DeterministicMap;
use crate::io::{DeviceRole, DiskAction, DiskCompletion, DiskError, DiskOk};

/// Most units that one search for a victim passes. It then takes the next one, so that a turn stays short.
const CLOCK_STEPS_MAX: usize = 4096;

/// A unit of a block, without a version.
#[derive(Clone, Copy, Debug, Hash)]
pub struct UnitName(pub GroupId, pub BlockKey, pub u8);

impl UnitName {
    /// Identifies one version of the unit. The page checksums make up for the rare equal tags.
    pub fn tag(self, version: Version) -> u64 {
        BuildHasherDefault::<DefaultHasher>::default().hash_one((self, version.epoch.0, version.seq.0))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Filling,
    Unused,
    Used,
}

#[derive(Debug, Default)]
pub struct ReadCache {
    /// Empty: the store has no read cache.
    extent: Extent,
    /// Grows with each new `extent`. Fills of an earlier one are ignored.
    generation: u32,
    /// The tag and the state of each slot that was ever taken.
    tags: Vec<u64>,
    states: Vec<State>,
    slots: DeterministicMap<u64, u32>,
    hand: usize,
    /// Parts of the tags of units that missed, each in a set that its tag selects. Allocated at the first miss.
    misses: Vec<[u16; 8]>,
    /// Chooses the mark that a full set loses.
    victim: u64,
}

impl ReadCache {
    pub const fn is_on(&self) -> bool {
        self.extent.bytes != 0
    }

    const fn slot_count(&self) -> usize {
        (self.extent.bytes / UNIT_SIZE as u64) as usize
    }

    /// The bytes of the cache, and the bytes of its copies.
    pub fn bytes(&self) -> (u64, u64) {
        (self.extent.bytes, (self.slots.len() * UNIT_SIZE) as u64)
    }

    fn offset(&self, slot: u32) -> u64 {
        self.extent.offset + u64::from(slot) * UNIT_SIZE as u64
    }

    /// Returns the device offset of a copy, and protects it from the next eviction.
    pub fn find(&mut self, tag: u64) -> Option<u64> {
        let slot = *self.slots.get(&tag)?;
        self.states[slot as usize] = State::Used;
        Some(self.offset(slot))
    }

    /// Drops a copy that could not be read.
    pub fn forget(&mut self, tag: u64) {
        if let Some(slot) = self.slots.remove(&tag) {
            self.states[slot as usize] = State::Unused;
        }
    }

    /// Notes a miss. Returns whether the unit has missed before, and then forgets it.
    pub fn note_miss(&mut self, unit: UnitName) -> bool {
        if self.misses.is_empty() {
            self.misses = vec![[0; _]; self.slot_count().div_ceil(4)];
        }
        let tag = unit.tag(Version::ZERO);
        let (place, mark) = ((tag % self.misses.len() as u64) as usize, (tag >> 48) as u16 | 1);
        let marks = &mut self.misses[place];
        if let Some(own) = marks.iter_mut().find(|other| **other == mark) {
            *own = 0;
            return true;
        }
        // In a fixed order, units that miss in turns would displace each other for ever.
        self.victim = self.victim.wrapping_mul(0x2545_f491_4f6c_dd1d).wrapping_add(tag);
        let free = marks.iter().position(|other| *other == 0);
        marks[free.unwrap_or((self.victim >> 61) as usize)] = mark;
        false
    }

    fn take_slot(&mut self, tag: u64) -> Option<u32> {
        if self.tags.len() < self.slot_count() {
            self.tags.push(tag);
            self.states.push(State::Filling);
            return Some(self.tags.len() as u32 - 1);
        }
        for step in 0..=CLOCK_STEPS_MAX {
            let slot = self.hand;
            self.hand = (slot + 1) % self.tags.len();
            match self.states[slot] {
                State::Filling => {}
                State::Used if step < CLOCK_STEPS_MAX => self.states[slot] = State::Unused,
                State::Used | State::Unused => {
                    if self.slots.get(&self.tags[slot]) == Some(&(slot as u32)) {
                        self.slots.remove(&self.tags[slot]);
                    }
                    (self.tags[slot], self.states[slot]) = (tag, State::Filling);
                    return Some(slot as u32);
                }
            }
        }
        None
    }
}

impl Store {
    /// Gives the store an empty read cache in this part of `DeviceRole::ReadCache`. An empty part removes the cache.
    pub fn set_read_cache(&mut self, extent: Extent) {
        let bytes = (extent.bytes / UNIT_SIZE as u64).min(u32::MAX.into()) * UNIT_SIZE as u64;
        let generation = self.read_cache.generation + 1;
        // These operations have offsets of the earlier cache.
        let outdated = self.operations.take_actions_of(DeviceRole::ReadCache);
        self.read_cache =
            ReadCache { extent: Extent { bytes, ..extent }, generation, ..ReadCache::default() };
        for action in outdated {
            let (DiskAction::Read { id, .. } | DiskAction::Write { id, .. }) = action else { continue };
            self.on_disk(DiskCompletion { id, result: Err(DiskError { errno: libc::ECANCELED }) });
        }
    }

    /// Writes a copy of a unit to the cache.
    pub(super) fn fill_cache(&mut self, tag: u64, unit: Buffer) {
        let cache = &mut self.read_cache;
        if !cache.is_on() || cache.slots.contains_key(&tag) {
            return;
        }
        let Some(slot) = cache.take_slot(tag) else { return };
        let (offset, generation) = (cache.offset(slot), cache.generation);
        let purpose = DeviceOperation::CacheFill { slot, generation };
        self.counters.written_cache_bytes += UNIT_SIZE as u64;
        self.operations.write(purpose, DeviceRole::ReadCache, offset, vec![unit]);
    }

    pub(super) fn on_cache_filled(&mut self, slot: u32, generation: u32, result: Result<DiskOk, DiskError>) {
        let cache = &mut self.read_cache;
        match result {
            _ if generation != cache.generation => {}
            Ok(_) => {
                cache.states[slot as usize] = State::Unused;
                cache.slots.insert(cache.tags[slot as usize], slot);
            }
            Err(error) => {
                tracing::error!(store = %self.id, errno = error.errno, "a write to the read cache failed: the store continues without it");
                self.counters.cache_errors += 1;
                self.set_read_cache(Extent::default());
            }
        }
    }
}

#[cfg(any(test, feature = "testing"))]
impl ReadCache {
    pub fn check_invariants(&self) {
        assert!(self.tags.len() <= self.slot_count(), "the read cache stays within its extent");
        for (tag, slot) in &self.slots {
            assert!(self.tags[*slot as usize] == *tag, "a slot of the read cache holds one copy");
            assert!(self.states[*slot as usize] != State::Filling, "a copy is found only once it is written");
        }
    }
}
