//! The versions of units that are cold or partial. Their seqs carry 16 more bits, one for each page.
//!
//! ```text
//! bit 63   bits 47 to 62                 bits 0 to 46
//! 0        0                             seq of the write    a complete unit
//! 0        the pages that are absent     seq of the write    a partial unit
//! 1        the pages that have data      seq of the write    a stub
//! ```
//!
//! So equal versions still mean equal content, and resync, scrubs and records need no further field.

use crate::ids::{Epoch, Seq, Version};

const TAGGED: u64 = 1 << 63;
const TAG_SHIFT: u32 = 47;

impl Seq {
    /// All seqs of entries are lower. At 100,000 writes a second to one group, that holds for 44 years.
    pub const END: Self = Self(1 << TAG_SHIFT);
}

impl Version {
    /// The previous version of an entry that starts a partial unit: the layer lacks all its pages.
    pub const ABSENT: Self = Self::new(Epoch(0), Seq((u16::MAX as u64) << TAG_SHIFT));

    /// The version of a stub, whose tag has a bit for each page with data. So a trim changes the version, too.
    /// In the records of a keeper, the tag is the place of a fragment.
    #[must_use]
    pub fn with_tag(self, tag: u16) -> Self {
        Self::new(self.epoch, Seq(TAGGED | u64::from(tag) << TAG_SHIFT | self.untagged().seq.0))
    }

    /// `None`: it is the version of a write.
    pub fn tag(self) -> Option<u16> {
        (self.seq.0 & TAGGED != 0 && self != Self::UNKNOWN).then_some((self.seq.0 >> TAG_SHIFT) as u16)
    }

    /// Whether a replica's unit with this version is a stub.
    pub fn is_cold(self) -> bool {
        self.tag().is_some()
    }

    /// The version of a unit that lacks these pages. They are read from the layers below.
    #[must_use]
    pub fn with_absent(self, pages: u16) -> Self {
        Self::new(self.epoch, Seq(u64::from(pages) << TAG_SHIFT | self.untagged().seq.0))
    }

    /// A bit for each page that a partial unit lacks; 0 for all other units.
    pub const fn absent(self) -> u16 {
        if self.seq.0 & TAGGED == 0 { (self.seq.0 >> TAG_SHIFT) as u16 } else { 0 }
    }

    pub const fn is_partial(self) -> bool {
        self.absent() != 0
    }

    /// A bit for each page that a unit with this version has: as data, or as zeroes that hide the layers below.
    pub fn pages(self) -> u16 {
        if self == Self::ZERO { 0 } else { !self.absent() }
    }

    /// The version of the write, which also names the fragments.
    #[must_use]
    pub fn untagged(self) -> Self {
        if self == Self::UNKNOWN { self } else { Self::new(self.epoch, Seq(self.seq.0 % Seq::END.0)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITE: Version = Version::new(Epoch(7), Seq(Seq::END.0 - 1));

    #[test]
    fn a_tag_keeps_the_version_of_the_write() {
        let stub = WRITE.with_tag(u16::MAX).with_tag(0x8001);
        assert_eq!((stub.tag(), stub.untagged(), stub.pages()), (Some(0x8001), WRITE, u16::MAX));
        for version in [WRITE, Version::ZERO, Version::UNKNOWN] {
            assert!(!version.is_cold() && !version.is_partial());
            assert_eq!(version.untagged(), version);
        }
    }

    #[test]
    fn a_partial_unit_has_the_pages_that_are_not_absent() {
        let partial = WRITE.with_absent(0x8001);
        assert_eq!((partial.pages(), partial.untagged(), partial.tag()), (0x7ffe, WRITE, None));
        assert_eq!(partial.with_absent(0), WRITE);
        assert_eq!([Version::ZERO.pages(), Version::ABSENT.pages(), WRITE.pages()], [0, 0, u16::MAX]);
    }
}
