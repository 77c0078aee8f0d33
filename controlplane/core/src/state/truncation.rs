//! Truncation: frees the data behind the end of a volume, so that the volume reads zeroes there when it grows.
//!
//! A shrink begins one. So does the first growth of a volume from an earlier release, which may have such data.
//! The primaries carry it out, and the leader ends it. All of this begins at feature level `TRUNCATION`.
//! Commands and messages have the released name for it: `BeginErasure`, `EndErasure`, `VolumeErasing`.
//!
//! Invariants
//! - A volume does not grow while it is truncated.
//! - No truncation runs in a lineage that moves.

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{MapVersion, VolumeId};
use xsan_formats::map::Volume;
use xsan_formats::proto::command::{BeginErasure, EndErasure};

use super::command::{Reply, ResizeVolume};
use super::error::StateError;
use super::uses::Intent;
use super::{ClusterState, Touched};

impl ClusterState {
    /// Whether a volume may have data behind its end, so that it can grow only after a truncation.
    pub fn needs_truncation(&self, volume: &Volume) -> bool {
        self.feature_level() >= FeatureLevel::TRUNCATION
            && volume.snapshot_of.is_none()
            && !self.volumes.ends_clean(volume.id)
    }

    /// Like `needs_truncation`, for a program's file. Its writes cannot wait for the end of a move.
    pub fn file_waits_for_truncation(&self, file: &Volume) -> bool {
        self.needs_truncation(file) && !self.map.moves.contains_key(&file.lineage)
    }

    /// Changes the size of a volume for an operator.
    pub(super) fn resize_volume(
        &mut self,
        command: &ResizeVolume,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let ResizeVolume { ref name, size_bytes, allow_shrink } = *command;
        let before = self.map.volume_named(name).cloned();
        let reply = self.set_size(name, size_bytes, allow_shrink.then_some(0), touched)?;
        let Some(before) = before.filter(|_| self.feature_level() >= FeatureLevel::TRUNCATION) else {
            return Ok(reply);
        };
        if size_bytes > before.size_bytes && self.needs_truncation(&before) {
            return Err(StateError::VolumeErasing { name: before.name });
        }
        if size_bytes < before.size_bytes {
            self.truncate(before.id, touched)?;
        }
        Ok(reply)
    }

    pub(super) fn begin_erasure(
        &mut self,
        begin: &BeginErasure,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = VolumeId(begin.volume);
        let volume = self.map.volumes.get(&id).ok_or(StateError::VolumeIdNotFound { id })?;
        self.admit(volume, Intent::Open)?;
        if self.needs_truncation(volume) && volume.erasing_since.is_none() {
            self.truncate(id, touched)?;
        }
        Ok(Reply::Done)
    }

    fn truncate(&mut self, id: VolumeId, touched: &mut Touched) -> Result<(), StateError> {
        let volume = &self.map.volumes[&id];
        if self.map.moves.contains_key(&volume.lineage) {
            return Err(self.refusal_while_moving(volume));
        }
        self.map.volumes[&id].erasing_since = Some(self.next_version());
        self.volumes.edit(id).ends_clean = false;
        touched.volumes.insert(id);
        Ok(())
    }

    /// Ends a truncation, unless it has ended already or a later one has replaced it.
    pub(super) fn end_erasure(
        &mut self,
        end: &EndErasure,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = VolumeId(end.volume);
        if self.map.volumes.get(&id).is_some_and(|volume| volume.erasing_since == Some(MapVersion(end.since)))
        {
            self.map.volumes[&id].erasing_since = None;
            self.volumes.edit(id).ends_clean = true;
            touched.volumes.insert(id);
        }
        Ok(Reply::Done)
    }
}
