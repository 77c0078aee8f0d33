//! The members of a mirror: volumes, file systems and object stores.
//!
//! A member that leaves the primary stays until no unsent point has it. One that leaves the standby's newest point
//! stays until an operator there takes it out.

use xsan_formats::checksum::crc64;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::VolumeId;
use xsan_formats::limits::{
    GUEST_DEFINITION_BYTES_MAX, MIRROR_GUESTS_MAX, MIRROR_MEMBERS_MAX, NAME_BYTES_MAX,
};
use xsan_formats::objects::is_internal;
use xsan_formats::proto::mirror_command::Add;
use xsan_formats::proto::{
    MemberKind, Mirror, MirrorGuest, MirrorImage, MirrorMember, MirrorPoint, MirrorRole, MirrorSelection,
    ObjectStore, StoreKind,
};

use super::{Edit, Result, check_idle, check_role, refused};
use crate::state::error::StateError;
use crate::state::uses::Intent;
use crate::state::{ClusterState, Touched};

pub(super) fn volumes_of(member: &MirrorMember) -> impl Iterator<Item = VolumeId> {
    member.volumes.iter().copied().map(VolumeId)
}

/// The volumes of the members that have not left.
pub(super) fn present_volumes(mirror: &Mirror) -> Vec<VolumeId> {
    mirror.members.iter().filter(|member| !member.has_left).flat_map(volumes_of).collect()
}

impl ClusterState {
    /// The file system or object store of a member.
    pub(super) fn store_of_member(&self, member: &MirrorMember) -> Option<&ObjectStore> {
        self.store_of(VolumeId(member.volumes[0]))
    }

    /// The name of a member at this site.
    pub fn member_name(&self, member: &MirrorMember) -> &str {
        let of_volume = || self.map.volumes[&VolumeId(member.volumes[0])].name.as_str();
        self.store_of_member(member).map_or_else(of_volume, |store| &store.name)
    }

    /// The volumes that the definition of a guest may name, each with its name at this site.
    ///
    /// Below feature level 8, a guest has no list of them. Its names are then those of the members, and its ids unknown.
    pub fn images_of(&self, mirror: &Mirror, guest: &MirrorGuest) -> Vec<(MirrorImage, String)> {
        let volumes = mirror.members.iter().filter(|one| one.kind() == MemberKind::Volume && !one.is_deleted);
        let of_member = |member: &MirrorMember| {
            let name = self.member_name(member).to_owned();
            let image = if guest.images.is_empty() {
                let volume = if guest.node == 0 { 0 } else { member.volumes[0] };
                MirrorImage { volume, name: name.clone(), member: member.id }
            } else {
                guest.images.iter().find(|image| image.member == member.id)?.clone()
            };
            Some((image, name))
        };
        volumes.filter_map(of_member).collect()
    }

    pub(super) fn describe_member(&self, member: &MirrorMember) -> String {
        format!("{} {}", member.kind().noun(), self.member_name(member))
    }

    /// Marks a volume or snapshot as part of the mirror with this number. 0 ends that.
    pub(super) fn mark_mirrored(&mut self, id: VolumeId, number: u32, touched: &mut Touched) {
        self.mirrors.mark(id, number);
        touched.volumes.insert(id);
        if let Some(index) = self.catalog.stores.iter().position(|store| store.data_volume == id.0) {
            self.change_catalog(touched).stores[index].is_mirrored = number != 0;
        }
    }

    /// Returns the kind and the volumes of everything that a selection names, without the files of its pools.
    fn resolve(&self, selection: &MirrorSelection) -> Result<Vec<(MemberKind, Vec<u32>)>> {
        let mut found = Vec::new();
        for name in &selection.volumes {
            let volume = self.map.volume_named(name).filter(|_| !is_internal(name));
            let volume = volume.ok_or_else(|| StateError::VolumeNotFound { name: name.clone() })?;
            self.check_is_volume(volume.id)?;
            found.push((MemberKind::Volume, vec![volume.id.0]));
        }
        for name in &selection.file_systems {
            let store = self.catalog.file_system(name).filter(|store| !store.is_snapshot());
            let store = store.ok_or_else(|| StateError::FileSystemNotFound { name: name.clone() })?;
            found.push((MemberKind::FileSystem, vec![store.metadata_volume, store.data_volume]));
        }
        for name in &selection.object_stores {
            let store = self.catalog.store_named(StoreKind::Objects, name);
            let store = store.ok_or_else(|| StateError::ObjectStoreNotFound { name: name.clone() })?;
            found.push((MemberKind::ObjectStore, vec![store.metadata_volume, store.data_volume]));
        }
        Ok(found)
    }

    pub(super) fn add_members(&mut self, edit: &mut Edit, add: &Add) -> Result {
        let has_guests =
            add.guests.iter().all(|new| edit.mirror.guests.iter().any(|old| old.name == new.name));
        if add.is_refresh && !(has_guests && edit.mirror.role() == MirrorRole::Primary) {
            return Ok(());
        }
        check_role(&edit.mirror, MirrorRole::Primary)?;
        let selection = add.selection.clone().unwrap_or_default();
        for (kind, volumes) in self.resolve(&selection)? {
            self.add_member(edit, kind, volumes)?;
        }
        for pool in selection.pools {
            self.pool_parent(&pool).ok_or_else(|| StateError::PoolNotFound { pool: pool.clone() })?;
            if let Some(other) =
                self.mirrors.iter().find(|other| other.id != edit.mirror.id && other.pools.contains(&pool))
            {
                return Err(StateError::Mirrored {
                    object: format!("libvirt pool {pool}"),
                    mirror: other.name.clone(),
                });
            }
            edit.mirror.own_files.retain(|own| self.pool_files(&pool).all(|file| file.id.0 != *own));
            if !edit.mirror.pools.contains(&pool) {
                edit.mirror.pools.push(pool);
            }
        }
        if let Some(patterns) = selection.patterns.filter(|_| self.keeps_whole()) {
            self.add_patterns(&mut edit.mirror, patterns)?;
        }
        self.add_covered(edit)?;
        let mirror = &mut edit.mirror;
        for mut guest in add.guests.iter().cloned() {
            guest.images.retain_mut(|image| {
                let member = mirror.members.iter().find(|member| member.volumes == [image.volume]);
                image.member = member.map_or(0, |member| member.id);
                member.is_some() && self.feature_level() >= FeatureLevel::SAFE_DEFAULTS
            });
            match mirror.guests.iter_mut().find(|old| old.name == guest.name) {
                Some(old) => *old = guest,
                None => mirror.guests.push(guest),
            }
        }
        if mirror.guests.len() > MIRROR_GUESTS_MAX {
            return Err(refused(mirror, format!("it would have more than {MIRROR_GUESTS_MAX} guests")));
        }
        for new in &add.definitions {
            if new.xml.len() > GUEST_DEFINITION_BYTES_MAX {
                return Err(refused(
                    mirror,
                    format!("a guest's definition has more than {GUEST_DEFINITION_BYTES_MAX} bytes"),
                ));
            } else if !mirror.definitions.contains(new) {
                mirror.definitions.push(new.clone());
            }
        }
        Ok(())
    }

    pub(super) fn add_member(&mut self, edit: &mut Edit, kind: MemberKind, volumes: Vec<u32>) -> Result {
        let (mirror, first) = (&mut edit.mirror, VolumeId(volumes[0]));
        mirror.own_files.retain(|own| !volumes.contains(own));
        if let Some(member) = mirror.members.iter_mut().find(|member| member.volumes == volumes) {
            member.has_left &= member.is_deleted;
            return Ok(());
        } else if mirror.members.len() >= MIRROR_MEMBERS_MAX {
            return Err(refused(mirror, format!("it would have more than {MIRROR_MEMBERS_MAX} members")));
        }
        let id = crc64([edit.command.request, first.0.into()].map(u64::to_le_bytes).as_flattened());
        let mut member = MirrorMember { id, kind: kind.into(), volumes, ..MirrorMember::default() };
        self.admit(&self.map.volumes[&first], Intent::Mirror)?;
        member.accepted_losses = self.losses_of(&member);
        volumes_of(&member).for_each(|volume| self.mark_mirrored(volume, mirror.number, edit.touched));
        mirror.members.push(member);
        Ok(())
    }

    pub(super) fn losses_of(&self, member: &MirrorMember) -> u32 {
        volumes_of(member).map(|volume| self.volumes.accepted_losses(volume)).fold(0, u32::wrapping_add)
    }

    /// Lets points be taken of members whose losses an operator has accepted.
    pub(super) fn accept_losses_of(&self, mirror: &mut Mirror) {
        mirror.members.iter_mut().for_each(|member| member.accepted_losses = self.losses_of(member));
    }

    pub(super) fn remove_members(&mut self, edit: &mut Edit, selection: &MirrorSelection) -> Result {
        check_idle(&edit.mirror)?;
        let mirror = &mut edit.mirror;
        if !selection.pools.is_empty() || !selection.guests.is_empty() {
            check_role(mirror, MirrorRole::Primary)?;
        }
        mirror.pools.retain(|pool| !selection.pools.contains(pool));
        if let Some(patterns) = selection.patterns.as_ref().filter(|_| self.keeps_whole()) {
            Self::remove_patterns(mirror, patterns)?;
        }
        mirror.guests.retain(|guest| !selection.guests.contains(&guest.name));
        let files = selection.pools.iter().flat_map(|pool| self.pool_files(pool)).map(|file| vec![file.id.0]);
        for volumes in
            Vec::from_iter(self.resolve(selection)?.into_iter().map(|(_, volumes)| volumes).chain(files))
        {
            let Some(index) = mirror.members.iter().position(|member| member.volumes == volumes) else {
                // A pattern would add it with the next point.
                let pending =
                    self.pending_members(mirror).into_iter().find(|id| Some(&id.0) == volumes.last());
                mirror
                    .own_files
                    .extend(pending.filter(|_| mirror.role() == MirrorRole::Primary).map(|id| id.0));
                continue;
            };
            let (member, name) = (&mirror.members[index], self.member_name(&mirror.members[index]));
            if name.split_once('/').is_some_and(|(pool, _)| mirror.pools.iter().any(|own| own == pool))
                && !member.has_left
            {
                return Err(refused(
                    mirror,
                    format!("it has all files of the pool of {name}; remove the pool instead"),
                ));
            } else if mirror.role() == MirrorRole::Standby && member.has_left && !member.is_partial {
                let id = member.id;
                self.release_member(mirror, id, edit.touched);
            } else {
                check_role(mirror, MirrorRole::Primary)?;
                if mirror.name_patterns().cover(name) && !member.has_left {
                    mirror.own_files.extend(volumes.last());
                }
                mirror.members[index].has_left = true;
            }
        }
        Ok(())
    }

    /// Deletes a member that a pool or a pattern selects, for its users. Its data stays under another name until its last point is sent.
    pub(in crate::state) fn delete_mirrored_file(&mut self, id: VolumeId, touched: &mut Touched) -> Result {
        let mut mirror = self.mirrors.of(id).expect("the caller has found it").clone();
        check_idle(&mirror)?;
        self.snapshots_of(id).try_for_each(|point| self.admit(point, Intent::DeleteFileOfPoint))?;
        let member = mirror.members.iter_mut().find(|member| member.volumes == [id.0]).expect("it is marked");
        (member.has_left, member.is_deleted) = (true, true);
        self.outdate_clients(id, touched);
        self.locks.clear(id);
        let name = self.free_name(&format!("deleted-{:016x}", member.id));
        self.set_name(id, &name, touched);
        self.save_mirror(mirror, touched);
        Ok(())
    }

    /// Renames the selected volumes that a standby keeps although the primary has deleted them.
    /// They would fill their pools, and hold names that users have given up.
    pub(super) fn move_leftovers_out(&mut self, edit: &mut Edit) {
        if !self.keeps_whole() || edit.mirror.role() != MirrorRole::Standby {
            return;
        }
        for id in edit.mirror.members.iter().filter(|member| member.has_left).flat_map(volumes_of) {
            let name = &self.map.volumes[&id].name;
            let is_file = name.contains('/');
            if is_file || edit.mirror.name_patterns().cover(name) && !is_internal(name) {
                let plain = |c: char| if c.is_ascii_alphanumeric() || "_-".contains(c) { c } else { '.' };
                let start = String::from_iter(name.chars().map(plain).take(NAME_BYTES_MAX - 16));
                let wanted = if is_file { format!("{start}.left") } else { format!("left.{start}") };
                self.set_name(id, &self.free_name(&wanted), edit.touched);
            }
        }
    }

    /// `start`, or a name like it that no volume has.
    pub(in crate::state) fn free_name(&self, start: &str) -> String {
        let mut names =
            std::iter::once(start.to_owned()).chain((2..).map(|number| format!("{start}-{number}")));
        names.find(|name| self.map.volume_named(name).is_none()).expect("there are more names than volumes")
    }

    /// Releases the members that have left the primary, unless the peer still waits for a point with them.
    pub(super) fn release_sent_members(&mut self, mirror: &mut Mirror, touched: &mut Touched) {
        if mirror.role() != MirrorRole::Primary || mirror.taking.is_some() {
            return;
        }
        let unsent =
            Vec::from_iter(mirror.history().rev().take_while(|point| point.id() != mirror.confirmed));
        let is_done = |member: &&MirrorMember| {
            member.has_left && unsent.iter().all(|point| point.copy_of(member.id).is_none())
        };
        for id in Vec::from_iter(mirror.members.iter().filter(is_done).map(|member| member.id)) {
            self.release_member(mirror, id, touched);
        }
    }

    /// Makes a member ordinary. The snapshots of its points are deleted, unless they are used or have diverged data.
    pub(super) fn release_member(&mut self, mirror: &mut Mirror, id: u64, touched: &mut Touched) {
        self.release_keeping(mirror, id, |point| point.is_diverged, touched);
    }

    /// Like `release_member`. The snapshots of the points for which `keeps` holds become ordinary too.
    pub(super) fn release_keeping(
        &mut self,
        mirror: &mut Mirror,
        id: u64,
        keeps: fn(&MirrorPoint) -> bool,
        touched: &mut Touched,
    ) {
        let Some(index) = mirror.members.iter().position(|member| member.id == id) else { return };
        let member = mirror.members.remove(index);
        for point in &mut mirror.points {
            // No command could delete a snapshot of an object store.
            let is_kept = keeps(point) && member.kind() != MemberKind::ObjectStore;
            for copy in point.copies.extract_if(.., |copy| copy.member == id) {
                let stays = is_kept || self.is_used(&copy);
                for snapshot in copy.snapshots.iter().copied().map(VolumeId) {
                    if stays {
                        self.mark_mirrored(snapshot, 0, touched)
                    } else {
                        self.remove_volume(snapshot, touched)
                    }
                }
            }
        }
        volumes_of(&member).for_each(|volume| self.mark_mirrored(volume, 0, touched));
        self.set_standby(&member, false, touched);
        let first = VolumeId(member.volumes[0]);
        if member.is_deleted
            && self.snapshots_of(first).next().is_none()
            && self.admit(&self.map.volumes[&first], Intent::Release).is_ok()
        {
            self.remove_volume(first, touched);
        }
    }

    /// Starts or ends the service of a member's store. The store gets a new id, so no earlier client reaches it.
    pub(super) fn set_standby(&mut self, member: &MirrorMember, is_standby: bool, touched: &mut Touched) {
        let Some(old) = self.store_of_member(member).filter(|store| store.is_standby != is_standby).cloned()
        else {
            return;
        };
        let (id, appointment) = (self.new_store_id(touched), self.next_version().0);
        let new = ObjectStore { id, appointment, node: 0, run: 0, is_standby, ..old.clone() };
        for (volume, name) in volumes_of(member).zip([new.metadata_name(), new.data_name()]) {
            self.fence_all(volume, touched);
            self.set_name(volume, &name, touched);
        }
        let catalog = self.change_catalog(touched);
        catalog
            .buckets
            .iter_mut()
            .filter(|bucket| bucket.store == old.id)
            .for_each(|bucket| bucket.store = id);
        *catalog.stores.iter_mut().find(|store| store.id == old.id).expect("it was found above") = new;
    }
}
