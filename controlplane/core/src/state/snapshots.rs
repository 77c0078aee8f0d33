//! Commands about snapshots and clones.
//!
//! A lineage is a tree of layers. A unit that a layer lacks is read from its parent.
//! A snapshot keeps the present top layer of a volume, and the volume goes on in a new one.
//! A clone is a volume with a new layer on top of a snapshot. So both take the same time whatever the size.
//!
//! How a snapshot is taken
//! 1. `BeginSnapshot` gives the volumes new layers and freezes them: primaries with this map let their writes wait.
//! 2. The leader waits until every data process that may serve has confirmed this map.
//! 3. It thaws the volumes without a commit (`leader::freeze`). The writes continue in the new layers.
//! 4. `EndSnapshot` creates the snapshots.
//!
//! So the snapshots hold a write only if they hold all writes that were answered before it was sent.
//! If a process does not confirm in time, `EndSnapshot` only ends the freeze.
//! The layers are then as after the deletion of a snapshot.
//!
//! `layers` adds and removes the layers. `retired` keeps the scheduled snapshots of deleted volumes.

mod retired;
mod table;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{Layer, VolumeHandle, VolumeId};
use xsan_formats::limits::SNAPSHOT_NAME_BYTES_MAX;
use xsan_formats::map::{Access, Frozen, Limits, Volume};
use xsan_formats::objects::is_internal;
use xsan_formats::proto::LimitsChange;

use super::command::{BeginSnapshot, CloneSnapshot, EndSnapshot, Flatten, NewSnapshots, Reply, RollBack};
use super::error::StateError;
use super::file_snapshots::SCHEDULED_CONTENT_ID;
use super::limits::with_own;
use super::uses::Intent;
use super::{ClusterState, Touched, VolumePrivate, check_name, lineage_of};
use crate::schedule::is_scheduled_name;
pub use table::Freeze;
pub(super) use table::Freezes;

/// Whether a text may stand behind the `@` of a name.
pub(super) fn is_snapshot_name(name: &str) -> bool {
    name.len() <= SNAPSHOT_NAME_BYTES_MAX && check_name("snapshot", name).is_ok()
}

impl ClusterState {
    /// Requests for snapshots that have not ended, oldest first.
    pub fn freezes(&self) -> &[Freeze] {
        self.freezes.all()
    }

    /// Returns the snapshots of a volume, oldest first.
    pub fn snapshots_of(&self, volume: VolumeId) -> impl Iterator<Item = &Volume> {
        self.map.volumes.made_from(volume).take_while(|made| made.snapshot_of.is_some())
    }

    /// Returns the clones of a snapshot, oldest first.
    pub fn clones_of(&self, snapshot: VolumeId) -> impl Iterator<Item = &Volume> {
        self.map.volumes.made_from(snapshot).take_while(|made| made.cloned_from.is_some())
    }

    /// Returns the snapshots of a volume that belong to the schedule of its policy, oldest first.
    pub fn scheduled_snapshots(&self, volume: VolumeId) -> impl Iterator<Item = &Volume> {
        self.snapshots_of(volume).filter(|snapshot| self.is_of_schedule(snapshot))
    }

    pub(super) fn is_of_schedule(&self, snapshot: &Volume) -> bool {
        // A snapshot that was imported from another volume has that volume's names.
        let own = if is_internal(&snapshot.name) { SCHEDULED_CONTENT_ID } else { 0 };
        is_scheduled_name(&snapshot.name) && self.volumes.get(snapshot.id).content_id == own
    }

    /// Whether a snapshot of the volume can begin now, and may have data.
    pub fn is_worth_a_snapshot(&self, volume: &Volume) -> bool {
        let may_have_data = self.scheduled_file_system(volume).is_some()
            || !self.volumes.is_unopened(volume.id) && self.changeable(volume.id).is_ok();
        may_have_data && self.admit(volume, Intent::Snapshot).is_ok()
    }

    /// Returns the snapshot of the volume of `named` that was taken together with `first`.
    ///
    /// Equal names prove nothing: two commands may have used one. It has another name if its own was taken.
    pub fn of_same_point<'a>(&'a self, first: &Volume, named: &'a Volume) -> Result<&'a Volume, StateError> {
        let point = self.volumes.point_id(first.id);
        let mut all = named.snapshot_of.into_iter().flat_map(|volume| self.snapshots_of(volume));
        all.find(|snapshot| self.volumes.point_id(snapshot.id) == point)
            .ok_or_else(|| StateError::PointsDiffer { one: first.name.clone(), other: named.name.clone() })
    }

    /// Refuses a change of a snapshot.
    pub(super) fn check_is_volume(&self, id: VolumeId) -> Result<(), StateError> {
        match self.map.volumes.get(&id).filter(|volume| volume.snapshot_of.is_some()) {
            Some(snapshot) => Err(StateError::SnapshotReadOnly { name: snapshot.name.clone() }),
            None => Ok(()),
        }
    }

    /// Returns a volume that users can change: no snapshot, and not one of a store.
    pub(super) fn changeable(&self, id: VolumeId) -> Result<&Volume, StateError> {
        self.check_is_volume(id)?;
        let volume = self.map.volumes.get(&id).ok_or(StateError::VolumeIdNotFound { id })?;
        if is_internal(&volume.name) {
            Err(StateError::VolumeNotFound { name: volume.name.clone() })
        } else {
            Ok(volume)
        }
    }

    fn snapshot(&self, id: VolumeId) -> Result<(&Volume, VolumeId), StateError> {
        let snapshot = self.map.volumes.get(&id).ok_or(StateError::VolumeIdNotFound { id })?;
        let volume = snapshot.snapshot_of.ok_or(StateError::NotASnapshot { name: snapshot.name.clone() })?;
        Ok((snapshot, volume))
    }

    pub(super) fn begin_snapshot(
        &mut self,
        command: &BeginSnapshot,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let new = NewSnapshots::from(command.clone());
        if self.knows_snapshots(new.request) {
            return Ok(Reply::Done);
        }
        self.check_room_for(&new)?;
        for (index, (id, name)) in new.snapshots.iter().enumerate() {
            let volume = self.changeable(*id)?;
            self.admit(volume, Intent::Snapshot)?;
            let full = format!("{}@{name}", volume.name);
            if !is_snapshot_name(name) {
                return Err(StateError::SnapshotNameInvalid { name: full });
            }
            if new.snapshots[..index].iter().any(|(other, _)| other == id) {
                return Err(StateError::VolumeTwice { name: volume.name.clone() });
            }
            if self.map.volume_named(&full).is_some() {
                return Err(StateError::SnapshotExists { name: full });
            }
        }
        self.freeze(new, touched)
    }

    /// Whether this request for snapshots has begun before.
    pub(super) fn knows_snapshots(&self, request: u64) -> bool {
        self.freezes.has(request) || self.volumes.knows_request(request)
    }

    pub(super) fn check_room_for(&self, new: &NewSnapshots) -> Result<(), StateError> {
        if self.map.volumes.len() + new.snapshots.len() > self.volumes_max() {
            return Err(StateError::TooManyVolumes { max: self.volumes_max() });
        }
        if self.next.volume.0.checked_add(new.snapshots.len() as u32).is_none() {
            return Err(StateError::IdsUsedUp { what: "snapshot or clone" });
        }
        // The first snapshot of a volume also lists its first layer.
        self.check_layers_fit(2 * new.snapshots.len())
    }

    /// Step 1, for volumes that exist and are not frozen.
    pub(super) fn freeze(&mut self, new: NewSnapshots, touched: &mut Touched) -> Result<Reply, StateError> {
        self.check_snapshot_numbers_left(new.snapshots.len())?;
        let since = self.next_version();
        for (id, _) in &new.snapshots {
            let frozen = Frozen { since, snapshot: VolumeHandle::from_counter(self.new_layer()) };
            let volume = self.map.volumes[id].clone();
            let top = self.add_layer(volume.lineage, volume.top, touched);
            self.map.volumes.insert(*id, Volume { top, frozen: Some(frozen), ..volume });
            touched.volumes.insert(*id);
        }
        self.tasks.on_snapshot_begun(new.request);
        self.freezes.begin(new, since);
        Ok(Reply::Done)
    }

    /// Ends a request for snapshots. Does nothing if it has ended already.
    pub(super) fn end_snapshot(
        &mut self,
        command: &EndSnapshot,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let EndSnapshot { request, taken } = *command;
        let Some(new) = self.freezes.end(request) else { return Ok(Reply::Done) };
        let has_ids = self.next.volume.0.checked_add(new.snapshots.len() as u32).is_some();
        for (id, name) in &new.snapshots {
            if taken && has_ids {
                self.add_snapshot(*id, name, &new, touched);
            }
            self.map.volumes.get_mut(id).expect("a frozen volume is not deleted").frozen = None;
            touched.volumes.insert(*id);
        }
        self.on_point_taken(request, taken && has_ids, touched);
        Ok(Reply::Done)
    }

    fn add_snapshot(&mut self, of: VolumeId, name: &str, new: &NewSnapshots, touched: &mut Touched) {
        let id = self.next.volume;
        self.next.volume = VolumeId(id.0 + 1);
        self.map.lineage_end = lineage_of(self.next.volume);
        let volume = &self.map.volumes[&of];
        let snapshot = Volume {
            id,
            name: format!("{}@{name}", volume.name),
            handle: volume.frozen.expect("the request has frozen it").snapshot,
            top: self.map.frozen_layer(volume).expect("no merge removes this layer"),
            created_unix_ms: new.created_unix_ms,
            attached_nodes: Vec::new(),
            tokens: Vec::new(),
            access: Access::default(),
            owner: String::new(),
            limits: Limits::default(),
            snapshot_of: Some(of),
            cloned_from: None,
            frozen: None,
            libvirt_pool: String::new(),
            last_home: None,
            last_opener: None,
            has_id_serial: self.has_id_serials(),
            erasing_since: None,
            is_claimed: false,
            nvme: None,
            ..volume.clone()
        };
        self.map.volumes.insert(id, snapshot);
        let (request, content_id) = (new.request, new.content_id);
        self.volumes.insert(
            id,
            VolumePrivate {
                request,
                content_id,
                ends_clean: self.volumes.ends_clean(of),
                ..VolumePrivate::default()
            },
        );
        self.volumes.copy_header(of, id);
        self.tasks.on_snapshot_taken(request, id);
        self.on_file_snapshot_taken(of, touched);
        touched.volumes.insert(id);
    }

    pub(super) fn clone_snapshot(
        &mut self,
        new: &CloneSnapshot,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        self.check_volume_name(&new.name)?;
        if let Some(volume) = self.map.volume_named(&new.name) {
            let same = self.volumes.get(volume.id).request == new.request;
            let exists = StateError::VolumeExists { name: new.name.clone() };
            return if same { Ok(Reply::Volume(Box::new(volume.clone()))) } else { Err(exists) };
        }
        Ok(Reply::Volume(Box::new(self.add_clone(new, touched)?)))
    }

    /// Creates a clone whose name is valid and free.
    pub(super) fn add_clone(
        &mut self,
        new: &CloneSnapshot,
        touched: &mut Touched,
    ) -> Result<Volume, StateError> {
        let (snapshot, origin) = self.snapshot(VolumeId(new.snapshot))?;
        let snapshot = snapshot.clone();
        if self.map.volumes.len() >= self.volumes_max() {
            return Err(StateError::TooManyVolumes { max: self.volumes_max() });
        }
        self.check_layers_fit(1)?;
        self.check_pool_size(&new.name, snapshot.size_bytes, None)?;
        let id = self.next.volume;
        let next = VolumeId(id.0.checked_add(1).ok_or(StateError::IdsUsedUp { what: "volume" })?);
        self.check_snapshot_numbers_left(1)?;
        self.next.volume = next;
        self.map.lineage_end = lineage_of(next);
        let top = self.add_layer(snapshot.lineage, snapshot.top, touched);
        // A clone follows the policy of its origin, and has its limits. A minimum of the origin alone stays there.
        let source = &self.map.volumes[&origin];
        let private = self.volumes.get(origin);
        let own_limits = match self.feature_level() >= FeatureLevel::INHERITED_LIMITS {
            true => LimitsChange { iops_min: None, ..private.own_limits },
            false => LimitsChange::default(),
        };
        let limits = with_own(
            self.policies.get(&source.policy).map(|policy| policy.limits).unwrap_or_default(),
            own_limits,
        );
        let volume = Volume {
            id,
            name: new.name.clone(),
            handle: VolumeHandle::from_counter(top),
            top,
            durability: source.durability,
            compression: source.compression,
            priority: source.priority,
            policy: source.policy.clone(),
            created_unix_ms: new.created_unix_ms,
            attached_nodes: Vec::new(),
            tokens: Vec::new(),
            access: if source.access == Access::Any { self.default_access() } else { source.access },
            owner: String::new(),
            limits,
            snapshot_of: None,
            cloned_from: Some(snapshot.id),
            libvirt_pool: String::new(),
            last_home: None,
            last_opener: None,
            has_id_serial: self.has_id_serials(),
            // Earlier levels copy the mark, and no end of a claim clears it.
            is_claimed: snapshot.is_claimed && self.feature_level() < FeatureLevel::GUARDS,
            nvme: None,
            ..snapshot
        };
        self.map.volumes.insert(id, volume.clone());
        let own = VolumePrivate {
            request: new.request,
            follows_policy: private.follows_policy,
            own_durability: private.own_durability,
            own_replica_count: private.own_replica_count,
            awaits_third_replica: private.awaits_third_replica,
            own_limits,
            ends_clean: self.volumes.ends_clean(VolumeId(new.snapshot)),
            ..VolumePrivate::default()
        };
        self.volumes.insert(id, own);
        self.volumes.set_earlier(id, self.volumes.earlier(origin).cloned());
        self.volumes.copy_header(VolumeId(new.snapshot), id);
        self.on_content_renamed(id, &self.map.volumes[&origin].name.clone(), touched);
        touched.volumes.insert(id);
        Ok(volume)
    }

    /// Gives a volume the content and the size of one of its snapshots.
    pub(super) fn roll_back(
        &mut self,
        command: &RollBack,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = VolumeId(command.snapshot);
        let (snapshot, volume) = self.snapshot(id)?;
        let present = self.changeable(volume)?;
        // A task rolls back to undo its own writes. A refusal would leave its volume incomplete.
        if self.feature_level() >= FeatureLevel::GUARDS && !self.tasks.is_acting() {
            self.check_pool_size(&present.name, snapshot.size_bytes, Some(volume))?;
            self.check_parent_size(present, snapshot.size_bytes)?;
        }
        self.roll_back_at_any_size(id, touched)
    }

    /// Like `roll_back`, without regard to the size limit of a libvirt pool.
    pub(super) fn roll_back_at_any_size(
        &mut self,
        id: VolumeId,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let (_, volume) = self.snapshot(id)?;
        self.admit(self.changeable(volume)?, Intent::RollBack)?;
        self.outdate_clients(volume, touched);
        self.return_to(id, touched)
    }

    /// Rolls a volume back that is neither frozen nor attached.
    pub(super) fn return_to(&mut self, id: VolumeId, touched: &mut Touched) -> Result<Reply, StateError> {
        let (snapshot, volume) = self.snapshot(id)?;
        let (below, size_bytes) = (snapshot.top, snapshot.size_bytes);
        self.put_on(volume, volume, below, touched)?;
        let present = self.map.volumes.get_mut(&volume).expect("a snapshot has its volume");
        (present.size_bytes, present.erasing_since) = (size_bytes, None);
        let reply = Reply::Volume(Box::new(present.clone()));
        // A guest on a host that was cut off must not continue with other content.
        self.locks.clear(volume);
        self.volumes.edit(volume).ends_clean = self.volumes.ends_clean(id);
        self.volumes.copy_header(id, volume);
        self.volumes.set_ahead(volume, None, touched);
        self.tasks.on_rolled_back(volume);
        self.note_drop(touched);
        Ok(reply)
    }

    pub(super) fn has_room_for_layers(&self, count: u32) -> bool {
        self.map.layer_end.0.checked_add(count + 3).is_some() && self.check_layers_fit(count as usize).is_ok()
    }

    /// Replaces the top of a volume by a new layer on `below`, which belongs to the lineage of `relative`.
    pub(super) fn put_on(
        &mut self,
        id: VolumeId,
        relative: VolumeId,
        below: Layer,
        touched: &mut Touched,
    ) -> Result<(), StateError> {
        self.check_numbers_left()?;
        self.check_layers_fit(1)?;
        let (old, theirs) = (self.map.volumes[&id].clone(), &self.map.volumes[&relative]);
        let (lineage, pool, was_compressed) =
            (theirs.lineage, theirs.pool, theirs.was_compressed || old.was_compressed);
        let (dropped_from, dropped) = (old.lineage, old.top);
        let top = self.add_layer(lineage, below, touched);
        // With another handle, late writes of earlier clients are refused.
        let handle = VolumeHandle::from_counter(top);
        self.map.volumes.insert(id, Volume { lineage, pool, top, handle, was_compressed, ..old });
        touched.volumes.insert(id);
        self.drop_unused_layer(dropped_from, dropped, touched);
        Ok(())
    }

    /// Detaches a clone from its snapshot. Both keep their data: a layer stays as long as one of them uses it.
    pub(super) fn flatten(&mut self, command: &Flatten, touched: &mut Touched) -> Result<Reply, StateError> {
        let id = VolumeId(command.volume);
        self.admit(self.changeable(id)?, Intent::Flatten)?;
        if self.map.volumes.detach(id) {
            touched.volumes.insert(id);
        }
        Ok(Reply::Volume(Box::new(self.map.volumes[&id].clone())))
    }
}

#[cfg(test)]
mod tests;
