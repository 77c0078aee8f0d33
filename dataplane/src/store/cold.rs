//! Admits the records of cold data: the stubs of replicas, and the fragments of keepers.
//!
//! A fragment is a push under the number of its [`FragmentGroup`]. `index::labels` decides where it lies.
//! Such a group has no entries, so no checkpoint lists it, and it never counts as damaged.
//!
//! Invariant: no such record is written before both superblocks have format 3.

use xsan_formats::cold::{FragmentGroup, Stub};
use xsan_formats::ids::{BlockKey, GroupId, Version};
use xsan_formats::units::{PAGES_PER_UNIT, PageRange};

use super::reserve::{Reservation, SpaceNeeded};
use super::room::Reserve;
use super::{CopyReserve, Entry, Store, StoreError};

/// Cooling frees more than it takes, so it goes on in a store that is full for clients.
const RESERVE: Reserve = Reserve::for_resync(CopyReserve::Least);

impl Entry {
    /// The stub that the entry puts in the place of its unit.
    pub fn stub(&self) -> Option<Stub> {
        Stub::from_previous(self.pages, self.previous_first, self.previous_last)
            .filter(|_| self.data.is_none())
    }
}

/// The pages in the descriptor of a push.
pub(super) fn pages_of_push(group: GroupId, unit: u8) -> PageRange {
    let whole = PageRange::of_unit(unit);
    FragmentGroup::of(group).map_or(whole, |fragments| PageRange::new(whole.first, fragments.pages.into()))
}

/// The previous versions in the descriptor of a push.
pub(super) fn previous_of_push(version: Version, checksum: u32) -> (Version, Version) {
    if version.is_cold() { Stub { version, checksum }.to_previous() } else { (Version::ZERO, Version::ZERO) }
}

/// The space that a push with data holds until it is applied. The fragments of k adjacent units share one unit.
pub(super) fn reservation_of_push(group: GroupId, unit: u8) -> Reservation {
    let space = FragmentGroup::of(group).map(|fragments| SpaceNeeded {
        units: 1 << (usize::from(unit) * usize::from(fragments.pages) / PAGES_PER_UNIT),
        block: true,
    });
    Reservation { space: space.unwrap_or_default(), journal_pages: 0 }
}

impl Store {
    /// Whether some pool of the cluster has a code.
    pub const fn expect_cold_data(&mut self, is_expected: bool) {
        self.policies.has_codes = is_expected;
    }

    /// Checks whether there is room for a fragment. It may take as much of the journal as a unit of a resync.
    pub(super) fn check_fragment(
        &self,
        fragments: FragmentGroup,
        key: BlockKey,
        unit: u8,
    ) -> Result<(), StoreError> {
        self.check_journal(fragments.pages.into(), 16)?;
        let block = self.index.get(fragments.id(), key);
        let replaced = block.filter(|block| block.fragment(unit).is_some());
        if replaced.is_some_and(|block| block.packed_space().is_empty()) {
            return Ok(());
        }
        // The fragments of other stores' replicas must not take the last room that cooling needs to free this one.
        let is_own = self.index.get(fragments.group, key).is_some_and(|replica| replica.unit(unit).is_some());
        self.check_capacity(
            (1, block.is_none().into()),
            if is_own || replaced.is_some() { Reserve::OWN_FRAGMENTS } else { RESERVE },
        )
    }
}
