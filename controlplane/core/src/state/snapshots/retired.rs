//! Deleted volumes whose scheduled snapshots stay for their period.
//!
//! Each snapshot needs a volume. So a deleted one is *retired*: it stays as `NAME+deleted-ID`, and no list shows it.
//! That name keeps the prefix of its tenant, and gets no other one, because no prefix has a `+`.
//! `crate::schedule` deletes each snapshot at its end, and then the volume.
//!
//! Invariant: a retired volume has no client, no guest and no schedule, and is neither a file nor a parent of a pool.

use xsan_formats::ids::VolumeId;
use xsan_formats::limits::NAME_BYTES_MAX;
use xsan_formats::map::Volume;
use xsan_formats::objects::is_internal;

use crate::schedule;
use crate::state::command::{DeleteVolume, Reply, RetireVolume};
use crate::state::error::StateError;
use crate::state::uses::{Intent, Use};
use crate::state::{ClusterState, Touched};

const MARK: &str = "+deleted-";
/// An id, and the number that `free_name` may add.
const NUMBER_BYTES_MAX: usize = 16;

/// The retired names of a volume begin with this.
fn retired_prefix(name: &str) -> String {
    format!("{}{MARK}", &name[..name.floor_char_boundary(NAME_BYTES_MAX - MARK.len() - NUMBER_BYTES_MAX)])
}

impl ClusterState {
    /// The retired volumes that had this name.
    pub fn retired_as(&self, name: &str) -> impl Iterator<Item = &Volume> {
        self.map.volumes.with_prefix(retired_prefix(name)).filter(|volume| self.volumes.is_retired(volume.id))
    }

    /// The time at which a snapshot of a retired volume expires. `None`: it is no such snapshot, or never does.
    pub fn kept_until_unix_ms(&self, snapshot: &Volume) -> Option<u64> {
        let is_kept = self.volumes.is_retired(snapshot.snapshot_of?) && self.is_of_schedule(snapshot);
        Some(self.volumes.spared_until_unix_ms(snapshot.id)).filter(|end| is_kept && *end != schedule::NEVER)
    }

    /// A retired volume allows only its deletion, and the steps of a mirror that still has it.
    pub(in crate::state) fn admit_if_retired(
        &self,
        volume: &Volume,
        intent: Intent,
    ) -> Result<(), StateError> {
        let is_allowed =
            matches!(intent, Intent::Delete | Intent::StopSite | Intent::FollowName | Intent::Release);
        if is_allowed || !self.volumes.is_retired(volume.id) {
            return Ok(());
        }
        Err(StateError::VolumeDeleted { name: volume.name.clone() })
    }

    pub(in crate::state) fn retire_volume(
        &mut self,
        command: &RetireVolume,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = VolumeId(command.volume);
        let volume = self.map.volumes.get(&id).filter(|volume| !is_internal(&volume.name));
        let volume = volume.ok_or(StateError::VolumeIdNotFound { id })?.clone();
        if self.volumes.is_retired(id) {
            return Ok(Reply::Done);
        }
        let ends = schedule::ends_after_deletion(self, &volume, command.unix_ms);
        let Some(newest) = ends.keys().next_back().copied() else {
            return self.delete_volume(&DeleteVolume { volume: id.0 }, touched);
        };
        self.admit(&volume, Intent::Delete)?;
        self.refusal(&volume, Use::Opening, Intent::Delete).map_or(Ok(()), Err)?;
        for snapshot in Vec::from_iter(self.deleted_with(&volume).map(|snapshot| snapshot.id)) {
            if let Some(end) = ends.get(&snapshot) {
                self.admit(&self.map.volumes[&snapshot], Intent::Delete)?;
                self.volumes.edit(snapshot).spared_until_unix_ms = *end;
            } else {
                self.delete_volume(&DeleteVolume { volume: snapshot.0 }, touched)?;
            }
        }
        if self.mirrors.of(id).is_some() {
            self.delete_mirrored_file(id, touched)?;
        }
        self.end_uses(id, touched);
        // This frees the writes since the newest snapshot. A cluster without room for a layer frees them later.
        if self.check_numbers_left().and_then(|()| self.check_layers_fit(1)).is_ok() {
            self.return_to(newest, touched)?;
        }
        let name = self.free_name(&format!("{}{}", retired_prefix(&volume.name), id.0));
        self.set_name(id, &name, touched);
        self.volumes.set_retired(id, true, touched);
        Ok(Reply::Done)
    }

    /// Ends everything that ends with a volume, but its data.
    fn end_uses(&mut self, id: VolumeId, touched: &mut Touched) {
        self.outdate_clients(id, touched);
        self.locks.clear(id);
        self.holds.remove_volume(id);
        self.forget_image(id, touched);
        self.tasks.remove_volume(id);
        self.map.volumes.detach(id);
        let volume = &mut self.map.volumes[&id];
        (volume.owner, volume.libvirt_pool) = (String::new(), String::new());
        let private = self.volumes.edit(id);
        (private.is_reserved, private.overcommit_percent) = (false, None);
    }

    /// Retired volumes do not prevent the deletion of their policy. Their snapshots have their ends already.
    pub(in crate::state) fn release_retired(&mut self, policy: &str, touched: &mut Touched) {
        for id in Vec::from_iter(self.volumes.retired().filter(|id| self.map.volumes[id].policy == policy)) {
            self.volumes.edit(id).follows_policy = false;
            touched.volumes.insert(id);
        }
    }
}
