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
    /// Adds the many capabilities that have their own constants below. Code that needs only one of them names that one.
    pub const FIFTH: Self = Self(5);
    /// Losses of data are records, which end when the operator accepts them. More commands check what they would destroy.
    /// Nodes probe their links, and the leader works around broken ones. Nodes can have addresses for clients.
    /// File systems have schedules, and first quotas on directories with content. Copies keep all attributes.
    /// Guests outside libvirt hold the files of pools. Layers have partial units. Pools get more groups.
    pub const GUARDS: Self = Self(6);
    /// Features follow each other. Schedules of backups follow their volumes, and select pools and prefixes.
    /// A standby repairs itself, follows the settings of its members, and keeps its own things apart.
    /// The policy of a pool reaches its files. Quotas count object stores.
    pub const WHOLE_COPIES: Self = Self(7);
    /// New things get safe defaults, and commands name the things that they may destroy.
    pub const SAFE_DEFAULTS: Self = Self(8);
    /// The highest level that this release supports. New clusters start with it.
    pub const HIGHEST: Self = Self::SAFE_DEFAULTS;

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

/// The capabilities of level 5.
impl FeatureLevel {
    /// Running guests hold their volumes. An exclusive volume keeps its content for an owner that may return.
    pub const HOLDS: Self = Self::FIFTH;
    /// Files of libvirt pools have owners and their own call for resizing. These pools can be overcommitted.
    pub const POOL_FILES: Self = Self::FIFTH;
    /// Long work has records.
    pub const TASKS: Self = Self::FIFTH;
    /// Moves obey the fill limit, and can be reversed.
    pub const MOVE_CONTROL: Self = Self::FIFTH;
    /// Unused pools are removed, and the number of pools has a limit.
    pub const POOL_REMOVAL: Self = Self::FIFTH;
    /// A shrink frees the data behind the new end.
    pub const TRUNCATION: Self = Self::FIFTH;
    /// Primaries list the changed blocks of a volume.
    pub const BLOCK_LISTS: Self = Self::FIFTH;
    /// Data processes report the space that each volume uses.
    pub const USAGE_REPORTS: Self = Self::FIFTH;
    /// Policies take snapshots on a schedule.
    pub const SCHEDULES: Self = Self::FIFTH;
    /// Snapshots and clones get the limits of their volume.
    pub const INHERITED_LIMITS: Self = Self::FIFTH;
    /// Volumes with long names have their id as serial number.
    pub const ID_SERIALS: Self = Self::FIFTH;
    /// The cluster has buckets, access keys and gateways for S3.
    pub const BUCKETS: Self = Self::FIFTH;
    /// The cluster has object stores and file systems.
    pub const OBJECT_STORES: Self = Self::FIFTH;
    /// Members serve the reads of their own node.
    pub const LOCAL_READS: Self = Self::FIFTH;
    /// Gateways flush only dirty groups. For that, the map marks claimed volumes, and replies mark stable writes.
    pub const DIRTY_FLUSHES: Self = Self::FIFTH;
    /// Volumes can have a home.
    pub const HOMES: Self = Self::FIFTH;
    /// The cluster can be secure.
    pub const SECURITY: Self = Self::FIFTH;
    /// Nodes can change their addresses.
    pub const ADDRESS_CHANGES: Self = Self::FIFTH;
    /// Voters are spread over failure domains, and operators can choose them.
    pub const VOTER_CHOICE: Self = Self::FIFTH;
    /// The state can be saved, and a cluster can continue without its majority.
    pub const RECOVERY: Self = Self::FIFTH;
    /// The map marks groups that have lost writes or all their data.
    pub const LOSS_MARKS: Self = Self::FIFTH;
    /// Policies have compression, encryption and priority.
    pub const DATA_OPTIONS: Self = Self::FIFTH;
    /// Devices are added and removed while their node runs.
    pub const DEVICE_CHANGES: Self = Self::FIFTH;
    /// Cold data is erasure-coded, or moves to other media.
    pub const ERASURE_CODES: Self = Self::FIFTH;
}

/// The capabilities of level 7.
impl FeatureLevel {
    /// A device can have several stores, and the pool of a home has groups for all its stores.
    pub const DIVIDED_DEVICES: Self = Self::WHOLE_COPIES;
    /// The groups of a home have one set of members for each of its stores.
    pub const HOME_SETS: Self = Self::WHOLE_COPIES;
    /// Policies have the locality `auto`, and the writers of a crowded home slow down.
    pub const AUTO_HOMES: Self = Self::WHOLE_COPIES;
    /// Policies can keep two replicas in each of two rooms.
    pub const ROOMS: Self = Self::WHOLE_COPIES;
    /// A clone can leave its family.
    pub const LEAVING_CLONES: Self = Self::WHOLE_COPIES;
    /// The layers of all deleted snapshots merge together. Each layer has a record of its own in the state.
    pub const JOINT_MERGES: Self = Self::WHOLE_COPIES;
    /// The partial units of closed layers share capacity units.
    pub const INTERLEAVED_UNITS: Self = Self::WHOLE_COPIES;
    /// A member says if its store is full only until its next destage.
    pub const PASSING_SHORTAGES: Self = Self::WHOLE_COPIES;
    /// A cluster can have `VOLUMES_MAX` volumes and snapshots.
    pub const MANY_SNAPSHOTS: Self = Self::WHOLE_COPIES;
    /// The cluster records guests, and restarts the protected ones. A managed save keeps its holds.
    pub const GUESTS: Self = Self::WHOLE_COPIES;
    /// The cluster records the paths that an NVMe host has had since its start.
    pub const NVME_PATHS: Self = Self::WHOLE_COPIES;
    /// The service of a file system grants leases on directories, and its successor respects them.
    pub const NAME_LEASES: Self = Self::WHOLE_COPIES;
    /// A volume can get another replica count without another policy.
    pub const OWN_COUNTS: Self = Self::WHOLE_COPIES;
    /// xsan-meta restores points, undeletes objects and switches versioning for the page.
    pub const RESTORES: Self = Self::WHOLE_COPIES;
    /// The catalog says which buckets and file systems a restore has created.
    pub const RESTORE_MARKS: Self = Self::WHOLE_COPIES;
}

/// The capabilities of level 6.
impl FeatureLevel {
    /// The first write to a unit after a snapshot stores only its own pages.
    pub const PARTIAL_UNITS: Self = Self::GUARDS;
    /// The number of groups of a pool follows the number of its stores.
    pub const GROUP_COUNTS: Self = Self::GUARDS;
    /// The map says since when a volume has its writers. Other changes of the map then need no flush of all groups.
    pub const WRITERS_SINCE: Self = Self::GUARDS;
    /// Buckets have policies, ACLs, locks, quotas and notifications. Objects have keys of customers, and share their data.
    pub const BUCKET_RULES: Self = Self::GUARDS;
    /// Volumes can be exported to NVMe hosts.
    pub const NVME: Self = Self::GUARDS;
    /// The cluster has peers, mirrors and schedules of backups.
    pub const MIRRORS: Self = Self::GUARDS;
    /// Prefixes of names have quotas.
    pub const QUOTAS: Self = Self::GUARDS;
    /// One request adds a device and removes another.
    pub const REPLACEMENTS: Self = Self::GUARDS;
    /// A running data process registers a store that has returned, with its damage.
    pub const RETURNING_DISKS: Self = Self::GUARDS;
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
