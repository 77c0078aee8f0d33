//! Labels: the stubs of a replica's block, and the names of the fragments in a keeper's block.
//!
//! A keeper's block has 64 *cells*, each with the pages of one fragment. So k fragments share an ordinary unit, and
//! journal, destage, packing and caches treat them like other pages. The label of a fragment names its cell.
//! Any fragment can lie in any cell, so the scattered units of a snapshot's layer waste less than one unit.
//!
//! A record has the label of unit n in the version of its entry n. The units of a keeper have no version on disk.
//!
//! Invariants
//! - A replica's unit with a label has no pages and no version of its own.
//! - A cell has pages exactly if a label names it.
//! - The cell of a fragment depends only on the labels before. So replay chooses the same one.

use xsan_formats::cold::{FragmentGroup, Stub};
use xsan_formats::disk::block_record::UnitRecord;
use xsan_formats::ids::{Epoch, Seq, Version};
use xsan_formats::mutation::Mutation;
use xsan_formats::units::{PAGES_PER_UNIT, PageRange, UNITS_PER_BLOCK};

use super::state::ListedUnits;
use super::{Block, Change, Index};

/// A tagged version. Only stubs have a checksum.
#[derive(Clone, Copy, Debug)]
struct Label {
    seq: Seq,
    epoch: Epoch,
    checksum: u32,
}

const _: () = assert!(size_of::<Label>() == 16);

#[derive(Debug, Default)]
pub(super) struct Labels {
    /// Bit n is set when unit n is in `labels`.
    mask: u64,
    labels: Vec<Label>,
}

impl Labels {
    fn rank(&self, unit: u8) -> usize {
        (self.mask & ((1 << unit) - 1)).count_ones() as usize
    }

    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.labels.capacity() * size_of::<Label>()
    }
}

fn pages_of_cell(fragments: FragmentGroup, cell: u16) -> PageRange {
    PageRange::new(cell * u16::from(fragments.pages), fragments.pages.into())
}

impl Block {
    /// A bit for each unit with a label.
    pub fn labelled(&self) -> u64 {
        self.labels.as_ref().map_or(0, |labels| labels.mask)
    }

    pub const fn is_of_keeper(&self) -> bool {
        FragmentGroup::of(self.group).is_some()
    }

    fn label(&self, unit: u8) -> Option<Stub> {
        let labels = self.labels.as_ref().filter(|labels| labels.mask >> unit & 1 == 1)?;
        let Label { seq, epoch, checksum } = labels.labels[labels.rank(unit)];
        Some(Stub { version: Version::new(epoch, seq), checksum })
    }

    pub(super) fn labels(&self) -> impl Iterator<Item = (u8, Stub)> {
        let end = (u64::BITS - self.labelled().leading_zeros()) as u8;
        (0..end).filter_map(|unit| Some((unit, self.label(unit)?)))
    }

    pub(super) fn set_label(&mut self, unit: u8, label: Option<Stub>) {
        if label.is_none() && self.labels.is_none() {
            return;
        }
        let labels = self.labels.get_or_insert_default();
        let rank = labels.rank(unit);
        if labels.mask >> unit & 1 == 1 {
            labels.labels.remove(rank);
            labels.mask &= !(1 << unit);
        }
        if let Some(Stub { version: Version { epoch, seq }, checksum }) = label {
            labels.labels.insert(rank, Label { seq, epoch, checksum });
            labels.mask |= 1 << unit;
        }
        self.labels.take_if(|labels| labels.mask == 0);
    }

    pub fn stub(&self, unit: u8) -> Option<Stub> {
        self.label(unit).filter(|_| !self.is_of_keeper())
    }

    /// The version of a unit's fragment, and the pages of this block that hold it.
    pub fn fragment(&self, unit: u8) -> Option<(Version, PageRange)> {
        let (fragments, version) = (FragmentGroup::of(self.group)?, self.label(unit)?.version);
        Some((version.untagged(), pages_of_cell(fragments, version.tag()?)))
    }

    /// The version that other nodes know: that of the unit, of its stub, or of its fragment.
    #[inline]
    pub fn named_version(&self, unit: u8) -> Version {
        match (self.label(unit), self.is_of_keeper()) {
            (Some(label), true) => label.version.untagged(),
            (Some(label), false) => label.version,
            (None, true) => Version::ZERO,
            (None, false) => self.unit(unit).map_or(Version::ZERO, |unit| unit.version()),
        }
    }

    /// Adds the labels to the entries of a record.
    pub(super) fn record_labels(&self, units: &mut ListedUnits) {
        if self.is_of_keeper() {
            units.iter_mut().for_each(|unit| unit.version = Version::ZERO);
        }
        for (unit, label) in self.labels() {
            let record = units.get_mut(unit);
            record.version = label.version;
            if !self.is_of_keeper() {
                record.checksums[0] = label.checksum;
            }
        }
    }

    /// Takes the label from the entry of a record. Returns the version of the unit itself.
    pub(super) fn recover_label(&mut self, unit: u8, stored: &UnitRecord) -> Version {
        let is_label = |tag: u16| !self.is_of_keeper() || usize::from(tag) < UNITS_PER_BLOCK;
        let label = Stub { version: stored.version, checksum: stored.checksums[0] };
        let label = stored.version.tag().is_some_and(is_label).then_some(label);
        self.set_label(unit, label);
        match label {
            _ if self.is_of_keeper() => version_of_cells(stored.present != 0, 0),
            Some(_) => Version::ZERO,
            None => stored.version,
        }
    }

    /// Chooses a free cell: in a unit that has other fragments, if there is one.
    /// Preferred cells keep a full block in order, so that one read fetches many fragments.
    fn free_cell(&self, fragments: FragmentGroup, preferred: Option<u16>) -> u16 {
        let taken = self.labels().filter_map(|(_, label)| label.version.tag());
        let taken = taken.fold(0_u64, |taken, cell| taken | 1 << cell);
        let per_unit = PAGES_PER_UNIT as u16 / u16::from(fragments.pages);
        let first_of_unit = |cell: u16| cell / per_unit * per_unit;
        let cost = |cell: &u16| {
            let needs_unit = taken >> first_of_unit(*cell) & ((1 << per_unit) - 1) == 0;
            (needs_unit, Some(*cell) != if needs_unit { preferred.map(first_of_unit) } else { preferred })
        };
        let free = (0..UNITS_PER_BLOCK as u16).filter(|cell| taken >> cell & 1 == 0);
        free.min_by_key(cost).expect("a block has a cell for each unit")
    }
}

/// The version of a keeper's unit in memory. Caches and packing need one that changes with the content.
pub(super) const fn version_of_cells(has_data: bool, position: u64) -> Version {
    if has_data { Version::new(Epoch(1), Seq(position)) } else { Version::ZERO }
}

impl Index {
    /// Stores a fragment unless the block has a newer one, or drops the fragment with exactly this version.
    ///
    /// A fragment that is stored again goes to the lowest gap. That repairs it, and lets a keeper close gaps.
    pub(super) fn change_fragment(&mut self, id: u32, fragments: FragmentGroup, change: &Change<'_>) {
        let (unit, block) = (change.pages.first_unit(), self.block_mut(id));
        let old = block.fragment(unit);
        let is_due = match (old, change.data) {
            (Some((old, _)), Some(_)) => old <= change.version || Mutation::OlderFragmentTaken.is_on(),
            (Some((old, _)), None) => old == change.version,
            (None, data) => data.is_some(),
        };
        if !is_due {
            return;
        }
        block.changed |= 1 << unit;
        block.set_label(unit, None);
        if let Some((_, pages)) = old {
            self.change_pages(id, &Change { pages, data: None, units: &[], ..*change });
        }
        if change.data.is_some() {
            let preferred = old.map_or(Some(unit.into()), |(old, pages)| {
                (old != change.version).then_some(pages.first / pages.count)
            });
            let block = self.block_mut(id);
            let cell = block.free_cell(fragments, preferred);
            block.set_label(unit, Some(Stub { version: change.version.with_tag(cell), checksum: 0 }));
            self.change_pages(id, &Change { pages: pages_of_cell(fragments, cell), ..*change });
        }
    }
}

#[cfg(any(test, feature = "testing"))]
impl Block {
    pub(super) fn check_labels(&self) {
        let count = self.labels.as_ref().map_or(0, |labels| labels.labels.len());
        assert!(count == self.labelled().count_ones() as usize, "the mask has a bit for each label");
        if !self.is_of_keeper() {
            let mut stubs = self.labels().filter_map(|(unit, _)| self.unit(unit));
            return assert!(
                stubs.all(super::Unit::is_empty),
                "a stub has no pages and no version of its own"
            );
        }
        let (mut named, mut held) = ([0_u16; UNITS_PER_BLOCK], [0_u16; UNITS_PER_BLOCK]);
        for (_, cell) in self.labels().filter_map(|(unit, _)| self.fragment(unit)) {
            for unit in cell.units() {
                let (pages, bits) = (&mut named[usize::from(unit)], super::unit_bits(cell, unit));
                assert!(*pages & bits == 0, "a cell holds one fragment");
                *pages |= bits;
            }
        }
        for (number, unit) in self.units() {
            held[usize::from(number)] = unit.present | unit.journalled | unit.packed;
        }
        assert!(named == held, "a cell has pages exactly if a label names it");
    }
}
