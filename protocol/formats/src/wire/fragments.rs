//! The frames between the members of a group and its keepers.
//!
//! The header's group is a [`FragmentGroup`](crate::cold::FragmentGroup). Its `offset` and `length` form one number:
//! in a request the keeper's store, and in a reply a bit for each unit that the reply concerns.

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::header::Header;
use super::replication::{MetaError, RawVersion, read};
use crate::ids::Version;
use crate::units::{PAGES_PER_UNIT, PageRange, UNITS_PER_BLOCK};

impl Header {
    /// `offset` and `length` as one number.
    pub const fn wide(&self) -> u64 {
        (self.length as u64) << 32 | self.offset as u64
    }

    pub const fn set_wide(&mut self, number: u64) {
        (self.offset, self.length) = (number as u32, (number >> 32) as u32);
    }
}

/// Pages of one fragment: the meta part of `PutFragment`, and an entry in `GetFragments` and `DropFragments`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct FragmentPart {
    version: RawVersion, // 0
    unit: u8,            // 12
    first: u8,           // 13, counted from the start of the fragment
    count: u8,           // 14
    reserved: u8,        // 15
}

impl FragmentPart {
    pub const SIZE: usize = 16;

    pub fn new(unit: u8, version: Version, pages: PageRange) -> Self {
        Self {
            version: version.into(),
            unit,
            first: pages.first as u8,
            count: pages.count as u8,
            reserved: 0,
        }
    }

    pub const fn unit(&self) -> u8 {
        self.unit
    }

    pub fn version(&self) -> Version {
        self.version.into()
    }

    pub const fn pages(&self) -> PageRange {
        PageRange::new(self.first as u16, self.count as u16)
    }

    pub fn encode(&self) -> [u8; Self::SIZE] {
        zerocopy::transmute!(*self)
    }

    /// # Errors
    /// 308 `FrameInvalid`.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let part: Self = read(bytes)?;
        let end = usize::from(part.first) + usize::from(part.count);
        let checks = [
            (part.version() != Version::ZERO && part.version().seq < crate::ids::Seq::END, "version"),
            (usize::from(part.unit) < UNITS_PER_BLOCK, "unit"),
            (part.count > 0 && end <= PAGES_PER_UNIT, "pages"),
            (part.reserved == 0, "reserved"),
        ];
        checks
            .into_iter()
            .find(|(holds, _)| !holds)
            .map_or(Ok(part), |(_, field)| Err(MetaError::Field { field }))
    }

    /// Decodes a list, whose units must ascend.
    ///
    /// # Errors
    /// 308 `FrameInvalid`.
    pub fn list(bytes: &[u8]) -> Result<Vec<Self>, MetaError> {
        let list: Vec<Self> = bytes.chunks(Self::SIZE).map(Self::decode).collect::<Result<_, _>>()?;
        let is_valid = !list.is_empty() && list.is_sorted_by(|a, b| a.unit < b.unit);
        is_valid.then_some(list).ok_or(MetaError::Field { field: "unit" })
    }
}
