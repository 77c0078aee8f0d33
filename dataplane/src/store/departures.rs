//! Departures: the store remembers the last cluster map that took data away from it.
//!
//! An emptied replica looks like one that was never written. A restore of an older map would serve it as zeroes.
//! So replication notes the map's version first, and the restore compares that with its own.
//!
//! The version is the seq of a group that no pool has. A reset sets it, and the group's row in the checkpoint keeps it.
//!
//! Invariants
//! - The version only grows. It is in the journal before every record that is queued later.
//! - Nothing outside the store sees that group, and it neither causes nor ends damage.

use xsan_formats::ids::{Epoch, GroupId, MapVersion, PoolId, Seq, Version};
use xsan_formats::limits::GROUPS_PER_POOL_MAX;

use super::{Record, Store};

/// No pool has the id 0.
pub(super) const GROUP: GroupId = GroupId::new(PoolId(0), GROUPS_PER_POOL_MAX - 1);

impl Store {
    /// Zero if no data has left the store.
    pub fn last_departure(&self) -> MapVersion {
        MapVersion(self.tail(GROUP).last.seq.0)
    }

    /// Notes that this map takes data away. A full journal refuses that, so call it until `last_departure` has it.
    pub fn maybe_note_departure(&mut self, map: MapVersion) {
        if map > self.last_departure() {
            drop(self.append(Record::Reset { group: GROUP, last: Version::new(Epoch(0), Seq(map.0)) }));
        }
    }
}
