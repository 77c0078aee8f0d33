//! Feature level: the newest release whose messages, records and decisions a cluster may use.
//!
//! The level is part of the cluster's state.
//! It rises only when an operator finishes an upgrade, and only if every node supports the new level.
//! Until then, each node can go back to the previous release.
//!
//! Invariants
//! - In a cluster of level n, the state changes exactly as in the release whose highest level was n.
//! - Messages, fields and records of level n are used only in clusters of level n or higher.

use std::fmt;

/// A feature level, from 1. Messages of the first release have no level, so 0 means 1 there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FeatureLevel(u32);

impl FeatureLevel {
    /// The level of the first release, commit 84ba24b.
    pub const FIRST: Self = Self(1);
    /// Adds placement by free space, and the feature level itself.
    pub const SPACE: Self = Self(2);
    /// Stores log changes of block records, and rewrite whole records rarely.
    pub const CHANGE_LOG: Self = Self(3);
    /// Volumes have policies and limits, and can be renamed.
    pub const POLICIES: Self = Self(4);
    /// Running guests hold their volumes. Files of pools have owners, and pools can be overcommitted.
    /// Long work has records, moves obey the fill limit and can be reversed, and unused pools are removed.
    /// Primaries list the changed blocks of a volume. The cluster has buckets and access keys.
    /// Members serve local reads, and gateways flush only dirty groups. Volumes can have a home.
    /// The cluster can be secure, and nodes can change their addresses.
    /// Policies have compression, encryption and priority. Devices are added and removed while their node runs.
    /// Cold data is erasure-coded, or moves to other media.
    pub const HOLDS: Self = Self(5);
    /// Losses of data are records, which end when the operator accepts them. More commands check what they would destroy.
    /// Nodes probe their links, and the leader works around broken ones. Nodes can have addresses for clients.
    /// File systems have schedules, and first quotas on directories with content. Copies keep all attributes.
    /// Guests outside libvirt hold the files of pools.
    pub const GUARDS: Self = Self(6);
    /// The highest level that this release supports. New clusters start with it.
    pub const HIGHEST: Self = Self::GUARDS;

    /// Decodes the level from a message field.
    pub const fn from_message(number: u32) -> Self {
        if number == 0 { Self::FIRST } else { Self(number) }
    }

    /// Encodes the level for a message field. Level 1 becomes 0, as in the first release.
    pub const fn to_message(self) -> u32 {
        if self.0 == Self::FIRST.0 { 0 } else { self.0 }
    }

    pub const fn number(self) -> u32 {
        self.0
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_one_is_encoded_as_zero() {
        assert_eq!(FeatureLevel::from_message(0), FeatureLevel::FIRST);
        assert_eq!(FeatureLevel::FIRST.to_message(), 0);
        for level in
            [FeatureLevel::FIRST, FeatureLevel::SPACE, FeatureLevel::CHANGE_LOG, FeatureLevel::POLICIES]
        {
            assert_eq!(FeatureLevel::from_message(level.to_message()), level);
        }
    }
}
