//! Gives a standby the members that the peer's points describe, with their names, pools and buckets.
//!
//! Invariant: nothing here changes a volume, store or bucket outside the mirror, except the size of a pool's parent.

use xsan_formats::ids::VolumeId;
use xsan_formats::limits::{BUCKET_NAME_BYTES, BUCKETS_MAX, GROUPS_PER_POOL, MIRROR_MEMBERS_MAX};
use xsan_formats::map::{Access, Durability, Volume};
use xsan_formats::proto::{
    Bucket, MemberKind, Mirror, MirrorMember, PointContent, PointItem, PoolOfFile, StoreKind,
};

use super::members::volumes_of;
use super::{Edit, Result, refused};
use crate::state::command::NewVolume;
use crate::state::error::StateError;
use crate::state::policy::DEFAULT;
use crate::state::stores::NewStore;
use crate::state::{ClusterState, Touched};

/// Cuts `name` so that it stays a valid name of a bucket or store with `ending` behind it.
pub(super) fn with_ending(name: &str, ending: &str) -> String {
    let length = name.floor_char_boundary(*BUCKET_NAME_BYTES.end() - ending.len());
    format!("{}{ending}", name[..length].trim_end_matches(['.', '-']))
}

impl ClusterState {
    /// Creates the member for an item unless it exists, and checks that the item's names are free.
    pub(super) fn admit_item(&mut self, edit: &mut Edit, item: &PointItem) -> Result {
        let known = edit.mirror.member(item.member);
        if known.is_some_and(|member| member.kind != item.kind) {
            return Err(refused(&edit.mirror, format!("the peer has changed the kind of {}", item.name)));
        }
        let own = known.and_then(|member| self.store_of_member(member)).map(|store| store.id);
        let is_foreign =
            |new: &&Bucket| self.catalog.bucket(&new.name).is_some_and(|old| Some(old.store) != own);
        if let Some(bucket) = item.buckets.iter().find(is_foreign) {
            return Err(name_taken(&edit.mirror, "bucket", &bucket.name));
        }
        let is_new = known.is_none();
        if let Some((name, pool)) = item.name.split_once('/').map(|(name, _)| name).zip(item.pool.as_ref()) {
            self.provide_pool(edit, name, pool, item)?;
        }
        if !is_new {
            return Ok(());
        } else if edit.mirror.members.len() >= 2 * MIRROR_MEMBERS_MAX {
            return Err(refused(
                &edit.mirror,
                "too many members have left it; take them out with xsan-cli mirror remove",
            ));
        }
        let volumes = match item.kind().store_kind() {
            None => vec![self.add_standby_volume(edit, item)?.0],
            Some(kind) => self.add_standby_store(edit, kind, item)?,
        };
        let member = MirrorMember { id: item.member, kind: item.kind, volumes, ..MirrorMember::default() };
        let volume = &self.map.volumes[&VolumeId(member.volumes[0])];
        if item.is_encrypted
            && !self.map.pools[&volume.pool].encrypted
            && self.peer(&edit.mirror.peer)?.policy.is_empty()
        {
            let (peer, policy, name) = (&edit.mirror.peer, &volume.policy, &item.name);
            let problem = format!(
                "{name} is encrypted at {peer}, and policy {policy} does not encrypt; choose one with xsan-cli peer set {peer} --policy"
            );
            return Err(refused(&edit.mirror, problem));
        }
        volumes_of(&member).for_each(|id| self.mark_mirrored(id, edit.mirror.number, edit.touched));
        self.set_standby(&member, true, edit.touched);
        if item.kind() == MemberKind::Volume && self.map.volume_named(&item.name).is_none() {
            self.set_name(VolumeId(member.volumes[0]), &item.name, edit.touched);
        }
        edit.mirror.members.push(member);
        Ok(())
    }

    /// The policy that the operator has chosen for the peer, or else the one with the item's name, or `default`.
    fn policy_for(&self, mirror: &Mirror, item: &PointItem) -> Result<String> {
        let chosen = &self.peer(&mirror.peer)?.policy;
        let name = if chosen.is_empty() { &item.policy } else { chosen };
        match self.policies.get(name) {
            Some(_) => Ok(name.clone()),
            None if chosen.is_empty() => Ok(DEFAULT.to_owned()),
            None => Err(StateError::PolicyNotFound { name: name.clone() }),
        }
    }

    pub(super) fn new_volume_like(&self, edit: &Edit, item: &PointItem, name: String) -> Result<NewVolume> {
        Ok(NewVolume {
            name,
            size_bytes: item.size_bytes,
            replica_count: 0,
            default_replica_count: u8::try_from(edit.command.default_replica_count).unwrap_or(u8::MAX),
            policy: self.policy_for(&edit.mirror, item)?,
            durability: if item.is_every_write { Durability::EveryWrite } else { Durability::default() },
            durability_is_given: false,
            access: Access::from_message(item.access).unwrap_or_default(),
            created_unix_ms: edit.command.unix_ms,
            request: 0,
            group_count: GROUPS_PER_POOL,
        })
    }

    /// The volume gets a name of its own first. An earlier member may have the item's name until the point is complete.
    fn add_standby_volume(&mut self, edit: &mut Edit, item: &PointItem) -> Result<VolumeId> {
        self.check_volume_name(&item.name)?;
        if self
            .map
            .volume_named(&item.name)
            .is_some_and(|other| self.volumes[&other.id].mirror != edit.mirror.number)
        {
            return Err(name_taken(&edit.mirror, "volume", &item.name));
        }
        let new =
            self.new_volume_like(edit, item, self.free_name(&format!("arriving-{:016x}", item.member)))?;
        Ok(self.add_volume(&new, edit.touched)?.id)
    }

    fn add_standby_store(&mut self, edit: &mut Edit, kind: StoreKind, item: &PointItem) -> Result<Vec<u32>> {
        // Most clusters have an object store `default`, and their own new buckets go there.
        let name = match kind {
            StoreKind::Objects => with_ending(&format!("{}.{}", edit.mirror.peer, item.name), ""),
            StoreKind::Files => item.name.clone(),
        };
        if self.catalog.store_named(kind, &name).is_some() {
            return Err(name_taken(&edit.mirror, kind.noun(), &name));
        }
        let policy = &self.policy_for(&edit.mirror, item)?;
        let (created_unix_ms, default_replica_count) =
            (edit.command.unix_ms, edit.command.default_replica_count);
        let new = NewStore { kind, name: &name, policy, created_unix_ms, request: 0, default_replica_count };
        self.add_store(&new, edit.touched)?;
        let store = self.change_catalog(edit.touched).stores.last_mut().expect("it was just added");
        let owner = item.owner.unwrap_or_default();
        (store.root_uid, store.root_gid) = (owner.uid, owner.gid);
        Ok(vec![store.metadata_volume, store.data_volume])
    }

    /// Creates a libvirt pool like the peer's, or lets its parent grow to that size.
    pub(super) fn provide_pool(
        &mut self,
        edit: &mut Edit,
        name: &str,
        pool: &PoolOfFile,
        item: &PointItem,
    ) -> Result {
        crate::state::check_name("libvirt pool", name)?;
        crate::state::check_name("volume", &pool.parent)?;
        let may_grow = |parent: &Volume| {
            parent.size_bytes < pool.size_bytes
                && parent.frozen.is_none()
                && self.ends_clean(parent.id)
                && self.mirror_of(parent.id).is_none()
        };
        let id = match self.pool_parent(name) {
            Some(parent) if may_grow(parent) => parent.id,
            Some(_) => return Ok(()),
            None => {
                let new = self.new_volume_like(edit, item, self.free_name(&pool.parent))?;
                let id = self.add_volume(&NewVolume { access: Access::default(), ..new }, edit.touched)?.id;
                name.clone_into(&mut self.map.volumes[&id].libvirt_pool);
                let private = self.volumes.entry(id).or_default();
                (private.owner, private.overcommit_percent) = (pool.owner, pool.overcommit_percent);
                id
            }
        };
        self.map.volumes[&id].size_bytes = pool.size_bytes;
        edit.touched.volumes.insert(id);
        Ok(())
    }

    /// Gives the mirror the members, names, owners and buckets of a point whose content its volumes have.
    pub(super) fn follow_content(
        &mut self,
        mirror: &mut Mirror,
        content: &PointContent,
        touched: &mut Touched,
    ) {
        (mirror.pools, mirror.guests) = (content.pools.clone(), content.guests.clone());
        for member in &mut mirror.members {
            let Some(item) = content.items.iter().find(|item| item.member == member.id) else {
                member.has_left = true;
                continue;
            };
            (member.has_left, member.is_deleted) = (false, false);
            let id = VolumeId(member.volumes[0]);
            if let Some(store) = self.store_of_member(member) {
                self.replace_buckets(store.id, item, touched);
                continue;
            }
            self.maybe_rename(id, &item.name, mirror.number, touched);
            if self.file_owner(id) != item.owner {
                self.volumes.entry(id).or_default().owner = item.owner;
                touched.volumes.insert(id);
            }
        }
    }

    /// Gives a member its name at the peer, unless that is taken or a snapshot is in use. The next point tries again.
    fn maybe_rename(&mut self, id: VolumeId, name: &str, number: u32, touched: &mut Touched) {
        let is_free = |id: VolumeId| {
            let is_idle = |one: &Volume| one.attached_nodes.is_empty() && self.check_not_held(one, 0).is_ok();
            self.volumes[&id].mirror == number && self.snapshots_of(id).all(is_idle)
        };
        let holder = self.map.volume_named(name).map(|other| other.id);
        let is_parent = !self.map.volumes[&id].libvirt_pool.is_empty() && name.contains('/');
        if holder == Some(id)
            || is_parent
            || self.check_volume_name(name).is_err()
            || !holder.into_iter().chain([id]).all(is_free)
        {
            return;
        }
        if let Some(holder) = holder {
            let aside = self.free_name(&format!("replaced-{}", holder.0));
            self.set_name(holder, &aside, touched);
        }
        self.set_name(id, name, touched);
    }

    /// A failover must not fail for a name. So a bucket whose name is taken meanwhile gets its id behind it.
    pub(super) fn replace_buckets(&mut self, store: u64, item: &PointItem, touched: &mut Touched) {
        if item.kind() != MemberKind::ObjectStore {
            return;
        }
        let catalog = self.change_catalog(touched);
        catalog.buckets.retain(|bucket| bucket.store != store);
        for bucket in item.buckets.iter().take(BUCKETS_MAX) {
            let names = [bucket.name.clone(), with_ending(&bucket.name, &format!("-{store}-{}", bucket.id))];
            let place = |name: String| {
                Some((catalog.buckets.binary_search_by(|other| other.name.cmp(&name)).err()?, name))
            };
            if let Some((index, name)) = names.into_iter().find_map(place) {
                catalog.buckets.insert(index, Bucket { name, store, ..bucket.clone() });
            }
        }
        let record = catalog.stores.iter_mut().find(|record| record.id == store).expect("the member has it");
        record.last_bucket_id = record.last_bucket_id.max(item.last_bucket_id);
        record.has_locks |= item.has_locks;
        record.branch = record.branch.max(item.branch);
    }
}

fn name_taken(mirror: &Mirror, noun: &str, name: &str) -> StateError {
    refused(mirror, format!("the standby has another {noun} named {name}; rename or delete one of the two"))
}
