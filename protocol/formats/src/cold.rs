//! Cold data: erasure codes, the keepers of fragments, and the stubs that replicas hold in place of cold units.
//!
//! Each unit is its own stripe, and no stripe is ever updated. `dataplane/src/replication/cold` has the rules.
//!
//! Invariant: a fragment's name is its block, unit, version and position. Equal names mean equal bytes.

use std::fmt;

use crate::ids::{Epoch, GroupId, NodeId, Seq, StoreId, Version};
use crate::limits::REPLICAS_MAX;
use crate::proto;
use crate::units::{PAGES_PER_UNIT, PageRange};

/// Most fragments of one unit.
pub const WIDTH_MAX: usize = 6;
/// Data is cold after this time without a write, unless its policy names another one.
pub const COLD_AFTER_MS_DEFAULT: u64 = 3_600_000;
/// The times that a policy may name: from a second to 30 days.
pub const COLD_AFTER_MS: std::ops::RangeInclusive<u64> = 1000..=30 * 86_400_000;

const _: () = assert!(REPLICAS_MAX <= WIDTH_MAX);

/// A unit becomes `data + parity` fragments. Any `data` of them restore it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ErasureCode {
    /// 1: each fragment is a plain copy.
    pub data: u8,
    pub parity: u8,
}

impl ErasureCode {
    /// The codes that a policy may name.
    pub const ALL: [Self; 4] = [
        Self { data: 2, parity: 1 },
        Self { data: 4, parity: 1 },
        Self { data: 2, parity: 2 },
        Self { data: 4, parity: 2 },
    ];

    /// Plain copies, for a tier without a code. `count` is at least 1.
    pub const fn copies(count: u8) -> Self {
        Self { data: 1, parity: count - 1 }
    }

    /// Number of fragments of a unit, and of keepers of a group.
    pub const fn width(self) -> u8 {
        self.data + self.parity
    }

    /// Pages of one fragment.
    pub const fn fragment_pages(self) -> u8 {
        PAGES_PER_UNIT as u8 / self.data
    }

    /// Capacity units that all keepers together need for this many cold units of one block.
    pub const fn units_for(self, cold_units: u32) -> u32 {
        cold_units.div_ceil(self.data as u32) * self.width() as u32
    }

    /// Returns `None` unless it is one of [`Self::ALL`], or a valid number of copies.
    pub fn from_message(code: proto::ErasureCode) -> Option<Self> {
        let code = Self { data: code.data.try_into().ok()?, parity: code.parity.try_into().ok()? };
        let are_copies = code.data == 1 && usize::from(code.parity) < REPLICAS_MAX;
        (are_copies || Self::ALL.contains(&code)).then_some(code)
    }

    pub fn to_message(self) -> proto::ErasureCode {
        proto::ErasureCode { data: self.data.into(), parity: self.parity.into() }
    }
}

impl fmt::Display for ErasureCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

/// A store that holds one fragment of each cold unit of a group. It is no member, and acknowledges no write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Keeper {
    /// Below [`ErasureCode::width`]. The data fragments come first.
    pub position: u8,
    /// The primary still fills it. It then replaces the present keeper of its position.
    pub is_incoming: bool,
    pub node: NodeId,
    pub store: StoreId,
}

impl Keeper {
    /// Returns `None` if no code has the position.
    pub fn from_message(keeper: proto::Keeper) -> Option<Self> {
        ((keeper.position as usize) < WIDTH_MAX).then_some(Self {
            position: keeper.position as u8,
            is_incoming: keeper.incoming,
            node: NodeId(keeper.node),
            store: StoreId(keeper.store),
        })
    }

    pub fn to_message(self) -> proto::Keeper {
        let Self { position, is_incoming, node, store } = self;
        proto::Keeper { node: node.0, store: store.0, position: position.into(), incoming: is_incoming }
    }
}

/// The fragments of a group at one position. A store keeps them under a group number of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FragmentGroup {
    pub group: GroupId,
    pub position: u8,
    /// Pages of one fragment.
    pub pages: u8,
}

// A number has three bits for the position.
const _: () = assert!(WIDTH_MAX <= 1 << 3);

impl FragmentGroup {
    pub const fn new(group: GroupId, code: ErasureCode, position: u8) -> Self {
        Self { group, position, pages: code.fragment_pages() }
    }

    /// The number in stores, frames and reports of space.
    pub const fn id(self) -> GroupId {
        self.group.of_fragments(self.position, self.pages)
    }

    /// Returns `None` for the number of an ordinary group.
    pub const fn of(id: GroupId) -> Option<Self> {
        match id.to_fragments() {
            Some((group, position, pages)) => Some(Self { group, position, pages }),
            None => None,
        }
    }
}

/// The state of a cold unit in a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stub {
    /// Tagged with the pages that have data.
    pub version: Version,
    /// See [`Stub::checksum_of`]. It covers the unit as it was encoded, with the pages that were trimmed since.
    pub checksum: u32,
}

impl Stub {
    /// The CRC32C of the page checksums of a unit.
    pub fn checksum_of(pages: &[u32]) -> u32 {
        crate::checksum::crc32c(&Vec::from_iter(pages.iter().flat_map(|page| page.to_le_bytes())))
    }

    /// A bit for each page with data. All other pages read as zeroes.
    pub fn present(self) -> u16 {
        self.version.tag().unwrap_or(0)
    }

    /// A record without data that covers a whole unit needs no previous versions. These two fields carry its stub.
    pub const fn to_previous(self) -> (Version, Version) {
        (self.version, Version::new(Epoch(0), Seq(self.checksum as u64)))
    }

    /// The reverse of [`Self::to_previous`], for a record without data. `None`: the record zeroes its pages.
    pub fn from_previous(pages: PageRange, first: Version, last: Version) -> Option<Self> {
        (first.is_cold() && pages == PageRange::of_unit(pages.first_unit()))
            .then_some(Self { version: first, checksum: last.seq.0 as u32 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::PoolId;
    use crate::limits::{GROUPS_PER_POOL, GROUPS_PER_POOL_MAX};

    #[test]
    fn fragments_never_share_the_number_of_a_group() {
        let largest = PoolId(u16::MAX - GroupId::POOL_IDS + 1);
        for (pool, count) in [(PoolId(u16::MAX), GROUPS_PER_POOL), (largest, GROUPS_PER_POOL_MAX)] {
            assert!((0..count).map(|index| GroupId::new(pool, index)).is_sorted());
            for (index, group) in (0..count).map(|index| (index, GroupId::new(pool, index))) {
                assert_eq!((FragmentGroup::of(group), group.pool(), group.index()), (None, pool, index));
                for code in ErasureCode::ALL.into_iter().chain([ErasureCode::copies(5)]) {
                    for one in (0..code.width()).map(|position| FragmentGroup::new(group, code, position)) {
                        assert_eq!((FragmentGroup::of(one.id()), one.id().pool()), (Some(one), pool));
                    }
                }
            }
        }
    }

    #[test]
    fn fragments_keep_the_numbers_that_released_stores_have() {
        let fragments = FragmentGroup::new(GroupId(0x0003_00fe), ErasureCode { data: 4, parity: 2 }, 5);
        assert_eq!(fragments.id(), GroupId(0x0003_25fe));
    }
}
