//! The backing files and data files that the headers of the pools' files name. The records begin at feature level `SAFE_DEFAULTS`.
//!
//! A pool reports each header that it writes. No other writer does.
//! So a file gets the mark *unread* when any other client may write it, and when its content comes from outside its pool.
//! The check of a rollback reads the marked headers (`xsan_control_api::overlays`).
//!
//! Invariant: a header that may have changed since it was read does not end the mark.

use std::collections::BTreeSet;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::guests::may_be_image;
use xsan_formats::ids::VolumeId;
use xsan_formats::map::Volume;

use super::command::{MarkHeaderUnread, Reply, SetNeededFiles};
use super::error::StateError;
use super::{ClusterState, Touched};

fn pool_of(name: &str) -> Option<&str> {
    name.split_once('/').map(|(pool, _)| pool)
}

impl ClusterState {
    /// The files whose recorded headers have this name or path.
    pub fn overlays_on(&self, file: &str) -> impl Iterator<Item = &Volume> {
        self.live_files(self.volumes.built_on(file))
    }

    /// The paths in the recorded headers that may lead to a pool's file through a symbolic link.
    pub fn needed_paths(&self) -> BTreeSet<&str> {
        let paths = self.volumes.needed_paths();
        let is_live = |id| self.live_files(std::iter::once(id)).next().is_some();
        paths.filter(|(_, id)| is_live(*id)).map(|(path, _)| path.as_str()).collect()
    }

    /// The files whose headers may differ from their records.
    pub fn unread_files(&self) -> impl Iterator<Item = &Volume> {
        self.live_files(self.volumes.unread())
    }

    fn live_files(&self, ids: impl Iterator<Item = VolumeId>) -> impl Iterator<Item = &Volume> {
        let volumes = ids.map(|id| &self.map.volumes[&id]);
        volumes.filter(|one| one.snapshot_of.is_none() && !self.volumes.is_retired(one.id))
    }

    pub(super) fn set_needed_files(
        &mut self,
        set: &SetNeededFiles,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = self.changeable(VolumeId(set.volume))?.id;
        if set.unread_since == 0 {
            self.note_needed_files(id, &set.files, touched);
        } else if set.unread_since == self.volumes.unread_since(id) {
            self.volumes.set_unread_since(id, 0);
            touched.volumes.insert(id);
            self.note_needed_files(id, &set.files, touched);
        }
        Ok(Reply::Done)
    }

    fn note_needed_files(&mut self, id: VolumeId, files: &[String], touched: &mut Touched) {
        if self.feature_level() >= FeatureLevel::SAFE_DEFAULTS && self.volumes.needed_files(id) != files {
            self.volumes.set_needed_files(id, files);
            touched.volumes.insert(id);
        }
        // A check may have read the earlier header, and must not record it.
        if self.volumes.unread_since(id) != 0 {
            self.mark_unread(id, touched);
        }
    }

    pub(super) fn mark_header_unread(
        &mut self,
        mark: &MarkHeaderUnread,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = VolumeId(mark.volume);
        self.map.volumes.get(&id).ok_or(StateError::VolumeIdNotFound { id })?;
        self.mark_unread(id, touched);
        Ok(Reply::Done)
    }

    /// Gives a file, or the snapshot of one, a new mark. A file without data needs none.
    pub(super) fn mark_unread(&mut self, id: VolumeId, touched: &mut Touched) {
        let file = self.map.volumes[&id].name.split('@').next().unwrap_or_default();
        if self.feature_level() >= FeatureLevel::SAFE_DEFAULTS
            && may_be_image(file)
            && !self.volumes.is_unopened(id)
        {
            self.volumes.set_unread_since(id, self.next_version().0);
            touched.volumes.insert(id);
        }
    }

    /// Called after a rename or a clone. The content had the name `from` before.
    ///
    /// Outside a pool, a header has no record. In another pool, a relative name means another file.
    /// A file whose name allowed no image has no record either.
    pub(super) fn on_content_renamed(&mut self, id: VolumeId, from: &str, touched: &mut Touched) {
        let name = &self.map.volumes[&id].name;
        if pool_of(from) != pool_of(name) || !may_be_image(from) {
            let snapshots = self.snapshots_of(id).map(|snapshot| snapshot.id);
            Vec::from_iter(snapshots.chain([id])).into_iter().for_each(|id| self.mark_unread(id, touched));
        }
    }
}
