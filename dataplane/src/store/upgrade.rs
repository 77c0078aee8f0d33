//! Upgrade: the format that a store's records need, and the one that its superblocks have.
//!
//! The store only asks. The thread of the devices changes the superblocks, and `room` refuses newer records until then.
//!
//! Invariant: no record is written before both superblocks have its format on stable media.

use xsan_formats::cold::FragmentGroup;
use xsan_formats::disk::StoreFormat;

use super::{Record, Store};

impl Record {
    /// The lowest format that has such records.
    pub(super) fn format(&self) -> StoreFormat {
        match self {
            Self::Entry(entry) if entry.stub().is_some() => StoreFormat::Extended,
            Self::Entry(entry) if entry.previous_first.is_partial() || entry.previous_last.is_partial() => {
                StoreFormat::PartialUnits
            }
            Self::Push { group, version, .. } if version.is_cold() || FragmentGroup::of(*group).is_some() => {
                StoreFormat::Extended
            }
            Self::Push { version, .. } if version.is_partial() => StoreFormat::PartialUnits,
            Self::Entry(_) | Self::Push { .. } | Self::Reset { .. } => StoreFormat::First,
        }
    }
}

impl Store {
    /// Whether the cluster's feature level allows partial units.
    pub const fn expect_partial_units(&mut self, is_expected: bool) {
        self.policies.has_partial_units = is_expected;
    }

    /// The format that the feature level or a policy asks for, if the superblocks have a lower one.
    pub fn wanted_format(&self) -> Option<StoreFormat> {
        let wanted = if self.policies.closed.is_in_use() {
            StoreFormat::Fifth
        } else if self.policies.has_partial_units {
            StoreFormat::PartialUnits
        } else if self.policies.has_compression() || self.policies.has_codes {
            StoreFormat::Extended
        } else {
            StoreFormat::First
        };
        (wanted > self.format && !self.failed).then_some(wanted)
    }

    /// Both superblocks have this format on stable media now.
    pub fn on_format(&mut self, format: StoreFormat) {
        self.format = self.format.max(format);
    }

    /// Whether the store may have packed and cold units.
    pub(super) fn is_extended(&self) -> bool {
        self.format >= StoreFormat::Extended
    }
}
