//! Commands about volumes.
//!
//! The first volume with some placement (replica count, media, spread, encryption, code) also creates its common pool.
//! The leader removes a pool that has been unused for a while.

mod table;

use std::collections::BTreeSet;

use xsan_formats::checksum::crc64;
use xsan_formats::command::body;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{
    Epoch, Incarnation, Layer, Lineage, MapVersion, NodeId, PoolId, VolumeHandle, VolumeId,
};
use xsan_formats::limits::{
    GROUPS_PER_POOL, POOLS_MAX, REPLICAS_MAX, VOLUME_BYTES_MAX, VOLUMES_MAX, VOLUMES_MAX_FOURTH,
    VOLUMES_MAX_OLD,
};
use xsan_formats::map::{Group, Member, Pool, Volume};
use xsan_formats::objects::{describe_volume, is_internal};
use xsan_formats::placement::{self, Candidate, Placement, PlacementError};
use xsan_formats::policy::Media;
use xsan_formats::proto::command::RemovePool;
use xsan_formats::units::SECTOR_SIZE;

use super::cold::check_replica_count;
use super::command::{CommandError, CreateVolume, DeleteVolume, NewVolume, OnLiveNodes, RenameVolume, Reply};
use super::error::StateError;
use super::homes::at_home;
use super::policy::places_alike;
use super::uses::{Intent, Use};
use super::{ClusterState, Touched, check_name, lineage_of};
pub use table::Properties;
pub(super) use table::VolumePrivate;

impl ClusterState {
    pub(super) fn create_volume(
        &mut self,
        command: &CreateVolume,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let new = &NewVolume::try_from(command)?;
        self.check_volume_name(&new.name)?;
        if !new.policy.is_empty() {
            check_name("policy", &new.policy)?;
        }
        if !new.policy.is_empty() && self.feature_level() >= FeatureLevel::SAFE_DEFAULTS {
            self.policy_named(&new.policy)?;
        }
        self.known_access(command.access).ok_or(CommandError::Field { field: "access" })?;
        check_size(&new.name, new.size_bytes)?;
        let new = &self.with_policy_of_pool(new);
        if let Some(volume) = self.map.volume_named(&new.name) {
            let same = self.volumes.get(volume.id).request == new.request;
            let exists = StateError::VolumeExists { name: new.name.clone() };
            return if same { Ok(Reply::Volume(Box::new(volume.clone()))) } else { Err(exists) };
        }
        Ok(Reply::Volume(Box::new(self.add_volume(new, touched)?)))
    }

    /// Creates a volume whose name is valid and free.
    pub(super) fn add_volume(
        &mut self,
        new: &NewVolume,
        touched: &mut Touched,
    ) -> Result<Volume, StateError> {
        if self.map.volumes.len() >= self.volumes_max() {
            return Err(StateError::TooManyVolumes { max: self.volumes_max() });
        }
        self.check_pool_size(&new.name, new.size_bytes, None)?;
        let id = self.next.volume;
        let next = VolumeId(id.0.checked_add(1).ok_or(StateError::IdsUsedUp { what: "volume" })?);
        let first = self.first_values(new);
        let pool =
            self.pool_for(&new.name, &self.with_first_group_count(first.pool, new.size_bytes), touched)?;
        self.check_not_stranded(pool, &new.name)?;
        self.histories.count_scrubs_from(touched, new.created_unix_ms);
        self.next.volume = next;
        self.map.lineage_end = lineage_of(next);
        let volume = Volume {
            id,
            name: new.name.clone(),
            lineage: lineage_of(id),
            handle: VolumeHandle::FIRST,
            size_bytes: new.size_bytes,
            pool,
            durability: first.durability,
            policy: first.policy,
            created_unix_ms: new.created_unix_ms,
            attached_nodes: Vec::new(),
            limits: first.limits,
            top: Layer(0),
            snapshot_of: None,
            cloned_from: None,
            frozen: None,
            tokens: Vec::new(),
            access: new.access,
            owner: String::new(),
            libvirt_pool: String::new(),
            last_home: None,
            last_opener: None,
            has_id_serial: self.has_id_serials(),
            erasing_since: None,
            is_claimed: false,
            is_leaving: false,
            compression: first.compression,
            priority: first.priority,
            // `publish_cold_after` sets it.
            cold_after_ms: 0,
            was_compressed: false,
            has_lost_blocks: false,
            lost_groups: Vec::new(),
            writers_since: None,
            nvme: None,
        };
        self.map.volumes.insert(id, volume.clone());
        self.volumes.insert(
            id,
            VolumePrivate {
                request: new.request,
                ends_clean: self.feature_level() >= FeatureLevel::TRUNCATION,
                is_unopened: self.feature_level() >= FeatureLevel::HOMES,
                ..first.private
            },
        );
        touched.volumes.insert(id);
        Ok(volume)
    }

    /// Whether a volume that gets its name now has a serial number that no other has.
    pub(super) fn has_id_serials(&self) -> bool {
        self.feature_level() >= FeatureLevel::ID_SERIALS
    }

    /// Maximum number of volumes and snapshots.
    pub(super) fn volumes_max(&self) -> usize {
        match self.map.feature_level {
            level if level < FeatureLevel::POLICIES => VOLUMES_MAX_OLD,
            level if level < FeatureLevel::MANY_SNAPSHOTS => VOLUMES_MAX_FOURTH,
            _ => VOLUMES_MAX,
        }
    }

    /// Returns a pool like `wanted` for the named volume. Creates it with all its groups on first use.
    pub(super) fn pool_for(
        &mut self,
        volume: &str,
        wanted: &Pool,
        touched: &mut Touched,
    ) -> Result<PoolId, StateError> {
        let replica_count = wanted.replica_count;
        if replica_count == 0 || usize::from(replica_count) > REPLICAS_MAX {
            return Err(StateError::ReplicaCountInvalid { replica_count });
        }
        if !wanted.rooms.is_empty() {
            super::rooms::check_count(&describe_volume(volume), replica_count)?;
        }
        if let Some(pool) = self.newest_pool_like(wanted) {
            return Ok(pool.id);
        }
        check_replica_count(&describe_volume(volume), wanted.code, replica_count)?;
        self.check_keepers_fit(&describe_volume(volume), wanted)?;
        let common_count: usize = self.current_pools().chain([wanted]).map(roles_per_store).sum();
        if self.feature_level() >= FeatureLevel::POOL_REMOVAL
            && wanted.home.is_none()
            && common_count > POOLS_MAX
        {
            return Err(StateError::TooManyPools);
        }
        self.add_pool(wanted, touched)
    }

    /// Creates a pool with all its groups. The caller has checked that its keepers fit.
    pub(super) fn add_pool(&mut self, wanted: &Pool, touched: &mut Touched) -> Result<PoolId, StateError> {
        if wanted.group_count > GROUPS_PER_POOL && self.feature_level() < FeatureLevel::GROUP_COUNTS {
            return Err(CommandError::Field { field: "group_count" }.into());
        }
        let wanted = &self.with_groups_of_home(wanted);
        let first = self.next.pool.0.checked_next_multiple_of(wanted.id_count());
        let ids = first.and_then(|first| Some([first, first.checked_add(wanted.id_count())?].map(PoolId)));
        let [id, next] = ids.ok_or(StateError::IdsUsedUp { what: "pool" })?;
        let (pool, replica_count) = (Pool { id, ..wanted.clone() }, wanted.replica_count);
        let placed = match pool.home {
            Some(_) => self.place_home(&pool).ok_or(StateError::TooManyPools)?,
            None => self.place(&pool).map_err(|error| {
                match self.place(&Pool { encrypted: false, ..pool.clone() }) {
                    Ok(_) => StateError::EncryptionMissing {
                        replica_count,
                        nodes: self.candidates_of(&pool, &BTreeSet::new()).len(),
                    },
                    Err(_) => StateError::Placement { error },
                }
            })?,
        };
        let all = self.candidates_for_new(&pool);
        let keepers =
            self.first_keepers(&pool, &self.not_avoided(&all)).or_else(|| self.first_keepers(&pool, &all));
        let keepers = keepers.expect("the failure domains were counted above");
        self.next.pool = next;
        self.map.pools.insert(id, pool);
        touched.pools.insert(id);
        for (placement, keepers) in placed.into_iter().zip(keepers) {
            let members: Vec<_> =
                placement.replicas.iter().map(|replica| self.first_member(*replica)).collect();
            let primary = members.first().map(|member| member.node);
            self.insert_group(
                Group {
                    id: placement.group,
                    epoch: Epoch(1),
                    primary,
                    members,
                    former: Vec::new(),
                    dropped: Vec::new(),
                    lost_in: MapVersion(0),
                    emptied_below: Lineage(0),
                    keepers,
                },
                touched,
            );
        }
        Ok(id)
    }

    /// The pools that no volume and no move uses.
    ///
    /// The newest common pool stays beside the homes and the older pools with its rules. New volumes begin there.
    pub fn unused_pools(&self) -> BTreeSet<PoolId> {
        let mut unused: BTreeSet<PoolId> = self.map.pools.keys().copied().collect();
        let of_moves = self.map.moves.values().map(|one| one.pool);
        // A snapshot is in the pool of its volume.
        for pool in self.map.volumes.writable().map(|volume| volume.pool).chain(of_moves) {
            unused.remove(&pool);
        }
        let used = self.map.pools.values().filter(|pool| !unused.contains(&pool.id));
        let used: Vec<Pool> = used.map(|pool| at_home(pool, None)).collect();
        for pool in self.current_pools().filter(|pool| used.iter().any(|used| places_alike(used, pool))) {
            unused.remove(&pool.id);
        }
        unused
    }

    /// Removes a pool, unless it is in use again. The data processes then empty the replicas of its groups.
    pub(super) fn remove_pool(
        &mut self,
        remove: &RemovePool,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let unused = self.unused_pools().into_iter().find(|pool| u32::from(pool.0) == remove.pool);
        let Some(pool) = unused else { return Ok(Reply::Done) };
        touched.pools.insert(pool);
        for group in self.map.remove_pool(pool) {
            self.histories.remove(group);
            self.nodes.remove_group(group, touched);
            touched.groups.insert(group);
        }
        Ok(Reply::Done)
    }

    /// Places the groups of a new pool on the devices that it wants. If there are too few, it takes all devices.
    fn place(&self, pool: &Pool) -> Result<Vec<Placement>, PlacementError> {
        let all = self.candidates_of(pool, &BTreeSet::new());
        let place_on = |candidates: &[Candidate]| match pool.group_count > GROUPS_PER_POOL {
            true => placement::place_evenly(pool, candidates),
            false => placement::place(pool, candidates, self.feature_level()),
        };
        let place = |candidates: &[Candidate]| {
            place_on(&self.on_media(candidates, pool.media)).or_else(|_| place_on(candidates))
        };
        place(&self.not_avoided(&all)).or_else(|_| place(&all))
    }

    fn not_avoided(&self, candidates: &[Candidate]) -> Vec<Candidate> {
        candidates.iter().filter(|candidate| !self.avoided.contains(&candidate.node)).cloned().collect()
    }

    /// Applies a command that creates volumes. The state knows no health, so the command names the nodes that are down.
    pub(super) fn on_live_nodes(
        &mut self,
        outer: &OnLiveNodes,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let command = body(outer.command.as_deref()).ok_or(CommandError::Field { field: "command.body" })?;
        self.avoided = outer.down.iter().copied().map(NodeId).collect();
        let reply = self.execute(command, touched);
        self.avoided.clear();
        reply
    }

    /// Returns the candidates with only their stores on these devices.
    pub(super) fn on_media(&self, candidates: &[Candidate], media: Media) -> Vec<Candidate> {
        let mut suited = candidates.to_vec();
        for candidate in &mut suited {
            let data = self.map.nodes.get(&candidate.node).and_then(|node| node.data.as_ref());
            let known = &data.expect("candidates have a data process").stores;
            candidate
                .stores
                .retain(|(id, _)| known.iter().any(|store| store.id == *id && media.includes(&store.media)));
        }
        suited
    }

    /// An acting member of a new, empty group.
    fn first_member(&self, replica: placement::Replica) -> Member {
        let data = self.map.nodes.get(&replica.node).and_then(|node| node.data.as_ref());
        let data = data.expect("candidates have a data process");
        Member {
            node: replica.node,
            store: replica.store,
            // Placement relies on it that no group names a process before its stores are open.
            // Such a member counts as restarted once they are.
            incarnation: if data.opens_stores { Incarnation(0) } else { data.incarnation },
            boot_id: data.boot_id,
            learner: false,
            damaged: false,
        }
    }

    /// `shrinker`: the run of a guest whose hold does not refuse a smaller size, or 0. `None`: it is refused.
    pub(super) fn set_size(
        &mut self,
        name: &str,
        size_bytes: u64,
        shrinker: Option<u64>,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        check_size(name, size_bytes)?;
        if let Some(volume) = self.map.volume_named(name) {
            let (id, shrinks) = (volume.id, size_bytes < volume.size_bytes);
            let intent =
                if shrinks { Intent::Shrink { run: shrinker.unwrap_or_default() } } else { Intent::Grow };
            self.admit(self.changeable(id)?, intent)?;
            if size_bytes > volume.size_bytes && volume.erasing_since.is_some() {
                return Err(StateError::VolumeErasing { name: name.to_owned() });
            }
            if size_bytes > volume.size_bytes && volume.has_lost_blocks {
                return Err(StateError::BlocksLost { name: name.to_owned() });
            }
            self.check_pool_size(name, size_bytes, Some(volume.id))?;
            self.check_parent_size(volume, size_bytes)?;
            if shrinks {
                self.outdate_clients(id, touched);
                self.note_drop(touched);
            }
        }
        let volume = self.volume_mut(name)?;
        if size_bytes < volume.size_bytes && shrinker.is_none() {
            let (old_bytes, new_bytes) = (volume.size_bytes, size_bytes);
            return Err(StateError::ShrinkLosesData { name: name.to_owned(), old_bytes, new_bytes });
        }
        if size_bytes != volume.size_bytes {
            volume.size_bytes = size_bytes;
            touched.volumes.insert(volume.id);
        }
        let volume = volume.clone();
        self.volumes.set_grown(volume.id, false, touched);
        self.volumes.set_ahead(volume.id, None, touched);
        Ok(Reply::Volume(Box::new(volume)))
    }

    /// Refuses to shrink an attached volume: its clients would still use the space behind the new end.
    ///
    /// The first release shrinks such volumes. So below level `SPACE`, only the API refuses that, with this function.
    pub fn check_shrink(&self, name: &str, size_bytes: u64) -> Result<(), StateError> {
        let shrinking = self.map.volume_named(name).filter(|volume| size_bytes < volume.size_bytes);
        shrinking
            .and_then(|volume| self.refusal(volume, Use::Client, Intent::Shrink { run: 0 }))
            .map_or(Ok(()), Err)
    }

    /// Names of the nodes where clients have the volume open.
    pub fn attached(&self, volume: &Volume) -> Vec<String> {
        volume.attached_nodes.iter().map(|node| self.node_name(*node)).collect()
    }

    pub fn node_name(&self, node: NodeId) -> String {
        self.map.nodes.get(&node).map_or_else(|| node.to_string(), |known| known.name.clone())
    }

    pub(super) fn delete_volume(
        &mut self,
        command: &DeleteVolume,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = VolumeId(command.volume);
        let volume = self.map.volumes.get(&id).filter(|volume| !is_internal(&volume.name));
        let volume = volume.ok_or(StateError::VolumeIdNotFound { id })?;
        self.admit(volume, Intent::Delete)?;
        for snapshot in Vec::from_iter(self.deleted_with(volume).map(|snapshot| snapshot.id.0)) {
            self.delete_volume(&DeleteVolume { volume: snapshot }, touched)?;
        }
        if self.mirrors.of(id).is_some() {
            return self.delete_mirrored_file(id, touched).map(|()| Reply::Done);
        }
        self.remove_volume(id, touched);
        Ok(Reply::Done)
    }

    /// Deletes a volume without any check. Requests of its clients are refused from then on.
    pub(super) fn remove_volume(&mut self, id: VolumeId, touched: &mut Touched) {
        self.outdate_clients(id, touched);
        let Some(Volume { lineage, top, .. }) = self.map.volumes.remove(&id) else { return };
        self.volumes.remove(id);
        self.mirrors.mark(id, 0);
        self.locks.clear(id);
        self.holds.remove_volume(id);
        self.forget_image(id, touched);
        self.tasks.remove_volume(id);
        self.drop_unused_layer(lineage, top, touched);
        self.drop_move(lineage, touched);
        self.note_drop(touched);
        touched.volumes.insert(id);
    }

    /// Lets the stores remember that this map frees data, so that no restore of an older one serves its place.
    pub(super) fn note_drop(&mut self, touched: &mut Touched) {
        if self.feature_level() >= FeatureLevel::SAFE_DEFAULTS {
            (self.map.last_drop, touched.settings) = (self.next_version(), true);
        }
    }

    /// Refuses to rename an attached volume: its clients would not find it again after a lost connection.
    pub(super) fn rename_volume(
        &mut self,
        command: &RenameVolume,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let (id, name) = (VolumeId(command.volume), command.name.as_str());
        self.check_volume_name(name)?;
        let volume = self.changeable(id)?;
        if !volume.libvirt_pool.is_empty() {
            // The parent of a pool is no file itself.
            check_name("volume", name)?;
        }
        if volume.name == name {
            return Ok(Reply::Volume(Box::new(volume.clone())));
        }
        if self.map.volume_named(name).is_some() {
            return Err(StateError::VolumeExists { name: name.to_owned() });
        }
        self.check_pool_size(name, volume.size_bytes, Some(id))?;
        self.admit(volume, Intent::Rename)?;
        self.snapshots_of(id).try_for_each(|snapshot| self.admit(snapshot, Intent::RenameSnapshot))?;
        if volume.name.contains('/') && self.feature_level() >= FeatureLevel::SAFE_DEFAULTS {
            let taken_as = crc64(volume.name.as_bytes());
            let unmarked =
                self.snapshots_of(id).map(|one| one.id).filter(|one| self.volumes.get(*one).taken_as == 0);
            Vec::from_iter(unmarked).into_iter().for_each(|one| self.volumes.edit(one).taken_as = taken_as);
        }
        self.outdate_clients(id, touched);
        Ok(Reply::Volume(Box::new(self.set_name(id, name, touched))))
    }

    /// Whether a snapshot's file had another name when the snapshot was taken.
    /// An overlay of that moment which names the file's present name then referred to a different file.
    pub fn had_other_name(&self, snapshot: &Volume) -> bool {
        let (file, _) = snapshot.name.split_once('@').unwrap_or_default();
        ![0, crc64(file.as_bytes())].contains(&self.volumes.get(snapshot.id).taken_as)
    }

    /// Gives a volume and its snapshots a name that is valid and free.
    pub(super) fn set_name(&mut self, id: VolumeId, name: &str, touched: &mut Touched) -> Volume {
        let snapshots: Vec<VolumeId> = self.snapshots_of(id).map(|snapshot| snapshot.id).collect();
        for snapshot in snapshots {
            let mut snapshot = self.map.volumes[&snapshot].clone();
            let (_, own) = snapshot.name.split_once('@').expect("a snapshot has a name behind its volume's");
            (snapshot.name, snapshot.has_id_serial) = (format!("{name}@{own}"), self.has_id_serials());
            touched.volumes.insert(snapshot.id);
            self.map.volumes.insert(snapshot.id, snapshot);
        }
        let mut volume = self.map.volumes[&id].clone();
        let old_name = std::mem::replace(&mut volume.name, name.to_owned());
        volume.has_id_serial = self.has_id_serials();
        touched.volumes.insert(id);
        self.map.volumes.insert(id, volume.clone());
        self.on_content_renamed(id, &old_name, touched);
        volume
    }

    pub(super) fn volume_mut(&mut self, name: &str) -> Result<&mut Volume, StateError> {
        let found = self.map.volume_named(name).map(|volume| volume.id);
        let found = found.and_then(|id| self.map.volumes.get_mut(&id));
        found.ok_or_else(|| StateError::VolumeNotFound { name: name.to_owned() })
    }
}

/// How often one store can have the same group of a pool: as a member, and as a keeper.
pub(super) fn roles_per_store(pool: &Pool) -> usize {
    1 + usize::from(pool.code.is_some())
}

fn check_size(name: &str, size_bytes: u64) -> Result<(), StateError> {
    // A program creates a file first, and gives it a size afterwards.
    let min = if name.contains('/') { 0 } else { u64::from(SECTOR_SIZE) };
    let valid =
        (min..=VOLUME_BYTES_MAX).contains(&size_bytes) && size_bytes.is_multiple_of(u64::from(SECTOR_SIZE));
    if valid { Ok(()) } else { Err(StateError::SizeInvalid { name: name.to_owned(), size_bytes }) }
}

#[cfg(test)]
mod tests;
