//! The schedule of each volume, and changes of it. `crate::schedule` decides which snapshots it keeps.
//!
//! Invariant, from feature level `GUARDS` on: a new schedule deletes no snapshot earlier than the old one would have,
//! unless the command has named that snapshot.

use std::collections::BTreeSet;

use xsan_formats::command::body;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::map::Volume;
use xsan_formats::objects::is_internal;
use xsan_formats::proto::{ObjectStore, SnapshotRule, StoreKind};

use super::command::{CommandError, Reply, Reschedule};
use super::error::StateError;
use super::{ClusterState, Touched};
use crate::schedule;

impl ClusterState {
    /// The rules by which a volume gets and loses snapshots. A file system has them at its data volume.
    pub fn schedule_of(&self, volume: &Volume) -> &[SnapshotRule] {
        let follows = self.volumes.get(volume.id).follows_policy && !self.volumes.is_retired(volume.id);
        let policy = self.policies.recorded(&volume.policy);
        policy
            .filter(|_| {
                follows && (!is_internal(&volume.name) || self.scheduled_file_system(volume).is_some())
            })
            .map_or(&[], |policy| &policy.snapshots)
    }

    /// The file system whose schedule this volume stands for. Object stores and open snapshots have none.
    pub fn scheduled_file_system(&self, volume: &Volume) -> Option<&ObjectStore> {
        self.store_of(volume.id).filter(|store| {
            (store.kind(), store.data_volume) == (StoreKind::Files, volume.id.0)
                && !store.is_snapshot()
                && self.feature_level() >= FeatureLevel::GUARDS
        })
    }

    /// Whether the schedule of its volume will delete a snapshot.
    pub fn is_scheduled(&self, snapshot: &Volume) -> bool {
        let volume = snapshot.snapshot_of.and_then(|id| self.map.volumes.get(&id));
        volume.is_some_and(|volume| self.expires_snapshots(volume)) && self.is_of_schedule(snapshot)
    }

    fn expires_snapshots(&self, volume: &Volume) -> bool {
        !self.schedule_of(volume).is_empty() || self.volumes.is_retired(volume.id)
    }

    /// The snapshots that `DeleteVolume` takes along. The schedule would replace them faster than a user deletes them.
    ///
    /// Those of its backups go too: neither libvirt nor a script knows their names.
    pub fn deleted_with(&self, volume: &Volume) -> impl Iterator<Item = &Volume> {
        let has_schedule = match self.feature_level() >= FeatureLevel::GUARDS {
            true => self.expires_snapshots(volume),
            // Earlier releases take a label for the policy.
            false => self.policies.get(&volume.policy).is_some_and(|policy| !policy.snapshots.is_empty()),
        };
        self.snapshots_of(volume.id).filter(move |snapshot| {
            has_schedule && self.is_of_schedule(snapshot) || self.goes_as_backup(&snapshot.name)
        })
    }

    /// Whether a backup has taken this snapshot, which is then deleted with its volume or file system.
    pub(super) fn goes_as_backup(&self, snapshot: &str) -> bool {
        self.feature_level() >= FeatureLevel::WHOLE_COPIES && schedule::is_backup_name(snapshot)
    }

    /// Applies a command, and spares the snapshots that it would shorten without naming them.
    pub(super) fn reschedule(
        &mut self,
        outer: &Reschedule,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let command = body(outer.command.as_deref()).ok_or(CommandError::Field { field: "command.body" })?;
        let before = self.clone();
        let reply = self.execute(command, touched)?;
        self.spare_shortened(&before, outer.unix_ms, &outer.delete_snapshots, touched);
        Ok(reply)
    }

    pub(super) fn spare_shortened(
        &mut self,
        before: &Self,
        unix_ms: u64,
        named: &[u32],
        touched: &mut Touched,
    ) {
        let named = BTreeSet::from_iter(named);
        for one in schedule::shortened(before, self, unix_ms) {
            let until = if named.contains(&one.snapshot.0) { 0 } else { one.old_end_unix_ms };
            self.volumes.edit(one.snapshot).spared_until_unix_ms = until;
            touched.volumes.insert(one.snapshot);
        }
    }
}
