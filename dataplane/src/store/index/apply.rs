//! Applies entries and pushes to the index, at runtime and during replay.

use xsan_formats::cold::{FragmentGroup, Stub};
use xsan_formats::disk::block_record::NO_CAPACITY;
use xsan_formats::ids::{BlockKey, GroupId, Version};
use xsan_formats::policy::Compression;
use xsan_formats::units::{PAGE_SIZE, PageRange};

use super::labels::version_of_cells;
use super::{Block, Index, JournalPage, unit_bits, version_after};

/// An entry or a push to apply.
#[derive(Clone, Copy, Debug)]
pub struct Change<'a> {
    /// Journal position of the descriptor.
    pub position: u64,
    pub push: bool,
    pub group: GroupId,
    pub key: BlockKey,
    pub pages: PageRange,
    pub version: Version,
    pub previous_first: Version,
    pub previous_last: Version,
    /// Journal position and page checksums of the data; `None` for zeroes.
    pub data: Option<(u64, &'a [u32])>,
    /// The capacity units with the data. Empty when the data is in the journal.
    pub units: &'a [u32],
}

impl Change<'_> {
    fn stub(&self) -> Option<Stub> {
        Stub::from_previous(self.pages, self.previous_first, self.previous_last)
            .filter(|_| self.data.is_none())
    }

    /// Returns the version of `unit` after the change; `before` is its version now.
    fn version_of(&self, unit: u8, before: Version) -> Version {
        if self.push {
            return self.version;
        }
        if let Some(stub) = self.stub() {
            return stub.version;
        }
        let previous = if unit == self.pages.first_unit() { self.previous_first } else { self.previous_last };
        version_after(self.version, self.data.is_some(), unit_bits(self.pages, unit), previous, before)
    }
}

impl Block {
    /// Updates the stub of a replica's unit, and returns the new version of the unit itself.
    fn change_version(&mut self, change: &Change<'_>, unit: u8) -> Version {
        let version = change.version_of(unit, self.named_version(unit));
        let stub = version.tag().and_then(|_| change.stub().or(self.stub(unit)));
        self.set_label(unit, stub.map(|stub| Stub { version, ..stub }));
        if stub.is_some() { Version::ZERO } else { version }
    }
}

impl Index {
    /// Applies an entry or a push. Its pages are then read from the journal, or are zero.
    ///
    /// During replay, changes that the block's record already includes are skipped.
    pub fn apply(&mut self, change: &Change<'_>) {
        self.replaced.clear();
        let newest = self.newest.entry(change.group).or_default();
        let before = *newest;
        let of_kind = if change.push { &mut newest.push } else { &mut newest.entry };
        *of_kind = change.position.max(*of_kind);
        let id = match self.by_key.get(&(change.group, change.key)) {
            Some(id) => *id,
            None if change.data.is_none() && !leaves_versions(change) => return,
            None => self.create(change.group, change.key, before),
        };
        let block = self.blocks[id as usize].as_mut().expect("ids in the index belong to existing blocks");
        let held = if change.push { &mut block.push_position } else { &mut block.entry_position };
        if change.position <= *held {
            return;
        }
        *held = change.position;
        let entries_before = block.entries();
        match FragmentGroup::of(change.group) {
            Some(fragments) => self.change_fragment(id, fragments, change),
            None => self.change_pages(id, change),
        }
        if self.block(id).entries() != entries_before {
            self.note_units(id);
        }
        if self.block(id).packed.is_some() {
            self.count_packed(id);
        }
        self.note_emptied(id);
        self.count_memory(id);
        self.dirty_from(id, change.position);
        self.maybe_remove(id);
    }

    pub(super) fn change_pages(&mut self, id: u32, change: &Change<'_>) {
        let block = self.blocks[id as usize].as_mut().expect("ids in the index belong to existing blocks");
        let is_of_keeper = block.is_of_keeper();
        let units = change.pages.units().fold(0, |mask, unit| mask | 1 << unit);
        block.changed |= units;
        if let Some((_, checksums)) = change.data.filter(|_| !change.units.is_empty()) {
            block.checksums.add(units);
            for (unit, placed) in change.pages.units().zip(checksums.as_chunks().0) {
                *block.checksums.change(unit) = *placed;
            }
            self.placed_units += units.count_ones();
        }
        let (mut taken_units, mut grown_units) = (0, -block.labelled().count_ones().cast_signed());
        for (number, unit) in change.pages.units().enumerate() {
            let bits = unit_bits(change.pages, unit);
            let version = if is_of_keeper { None } else { Some(block.change_version(change, unit)) };
            let state = block.unit_or_new(unit);
            let (needed, used_capacity, was_emptied) =
                (state.needs_capacity(), state.uses_capacity(), state.is_emptied());
            let (mut replaced, had_data) = (NO_CAPACITY, state.has_data());
            (state.packed, state.tried) = (state.packed & !bits, Compression::None);
            match (change.data, change.units.get(number)) {
                (Some(_), Some(capacity)) => {
                    replaced = state.place(*capacity);
                    self.unrecorded.iter_mut().for_each(|units| _ = units.insert(*capacity));
                }
                (Some(_), None) => state.journalled |= bits,
                (None, _) => {
                    state.journalled &= !bits;
                    state.present &= !bits;
                    if state.is_emptied()
                        && self.unrecorded.as_ref().is_some_and(|units| units.contains(&state.capacity))
                    {
                        replaced = std::mem::replace(&mut state.capacity, NO_CAPACITY);
                    }
                }
            }
            let is_recorded = !self.unrecorded.as_mut().is_some_and(|units| units.remove(&replaced));
            if replaced != NO_CAPACITY && is_recorded {
                self.replaced_units.entry(id).or_default().push(replaced);
                self.replaced_count += 1;
            }
            state.set_version(version.unwrap_or_else(|| version_of_cells(state.has_data(), change.position)));
            self.promised_units += u32::from(state.needs_capacity());
            self.promised_units -= u32::from(needed);
            taken_units += i32::from(state.uses_capacity()) - i32::from(used_capacity);
            grown_units += i32::from(state.has_data()) - i32::from(had_data);
            let is_emptied = state.is_emptied();
            if state.is_empty() && state.capacity == NO_CAPACITY {
                block.remove_unit(unit);
            }
            block.emptied_units += u8::from(is_emptied);
            block.emptied_units -= u8::from(was_emptied);
        }
        grown_units += block.labelled().count_ones().cast_signed();
        if let Some(growth) = self.growth.as_mut().filter(|_| grown_units != 0 && !is_of_keeper) {
            growth.push((change.group, change.key, grown_units));
        }
        let range = block.pages_of(change.pages);
        self.journalled -= range.len() as u64;
        self.replaced.extend(block.pages[range.clone()].iter().map(|page| page.position));
        if let Some((data, checksums)) = change.data.filter(|_| change.units.is_empty()) {
            assert!(checksums.len() == usize::from(change.pages.count));
            let pages = change.pages.pages().zip(checksums).enumerate().map(|(index, (page, checksum))| {
                JournalPage { position: data + (index * PAGE_SIZE) as u64, checksum: *checksum, page }
            });
            self.journalled += u64::from(change.pages.count);
            block.pages.splice(range, pages);
        } else {
            block.pages.drain(range);
        }
        self.change_usage(change.group, taken_units, 0);
    }
}

/// Whether a change without data leaves a version in a block that was empty.
fn leaves_versions(change: &Change<'_>) -> bool {
    change.pages.units().any(|unit| change.version_of(unit, Version::ZERO) != Version::ZERO)
}
