//! Gives a standby the members that the peer's points describe, with their names, pools and buckets.
//!
//! Invariant: nothing here changes a volume, store or bucket outside the mirror, except that it raises the limit of a pool.

use xsan_formats::ids::VolumeId;
use xsan_formats::limits::{BUCKET_NAME_BYTES, BUCKETS_MAX, GROUPS_PER_POOL, MIRROR_MEMBERS_MAX};
use xsan_formats::map::{Access, Durability, Volume};
use xsan_formats::objects::file_system_of;
use xsan_formats::policy::Policy;
use xsan_formats::proto::{
    Bucket, CreateBucketRequest, MemberKind, Mirror, MirrorMember, MirrorRole, ObjectStore, PointContent,
    PointItem, PoolOfFile, StoreKind,
};

use super::members::volumes_of;
use super::{Edit, Result, refused};
use crate::state::command::{NewVolume, SetStorePolicy};
use crate::state::error::StateError;
use crate::state::policy::DEFAULT;
use crate::state::stores::NewStore;
use crate::state::uses::Intent;
use crate::state::{ClusterState, Touched, check_name};

/// Cuts `name` so that it stays a valid name of a bucket or store with `ending` behind it.
pub(super) fn with_ending(name: &str, ending: &str) -> String {
    let length = name.floor_char_boundary(*BUCKET_NAME_BYTES.end() - ending.len());
    format!("{}{ending}", name[..length].trim_end_matches(['.', '-']))
}

/// The name of a peer's object store at this site. Most clusters have a store `default` of their own.
pub(super) fn store_name(peer: &str, name: &str) -> String {
    with_ending(&format!("{peer}.{name}"), "")
}

/// The name that the file system or object store of an item has at this site.
pub(super) fn own_store_name(peer: &str, item: &PointItem) -> String {
    if item.kind() == MemberKind::ObjectStore { store_name(peer, &item.name) } else { item.name.clone() }
}

/// The name of a new member until it gets its own.
fn placeholder(member: u64) -> String {
    format!("arriving-{member:016x}")
}

pub(super) fn is_placeholder(name: &str, member: u64) -> bool {
    name.starts_with(&placeholder(member))
}

/// Whether the primary has given an item a property that it should have here too.
///
/// The founder's volumes must not change only because the other site has stricter policies.
fn has_got(mirror: &Mirror, item: &PointItem, has: fn(&PointItem) -> bool) -> bool {
    let earlier = mirror.history().map(|point| point.content()).filter(|one| one.term == mirror.term);
    let lacked = |one: &PointItem| one.member == item.member && !has(one);
    has(item) && (!mirror.is_founder || earlier.flat_map(|one| &one.items).any(lacked))
}

impl ClusterState {
    /// Whether a name that is taken lets the mirror wait. Once it has a point, one name must not stop all members.
    fn needs_free_names(&self, mirror: &Mirror) -> bool {
        !self.keeps_whole() || mirror.points.is_empty()
    }

    /// Creates the member for an item unless it exists, and checks that the item's names are free.
    pub(super) fn admit_item(&mut self, edit: &mut Edit, item: &PointItem) -> Result {
        let known = edit.mirror.member(item.member);
        if known.is_some_and(|member| member.kind != item.kind) {
            return Err(refused(&edit.mirror, format!("the peer has changed the kind of {}", item.name)));
        }
        let own = known.and_then(|member| self.store_of_member(member)).map(|store| store.id);
        let is_foreign =
            |new: &&Bucket| self.catalog.bucket(&new.name).is_some_and(|old| Some(old.store) != own);
        if let Some(bucket) =
            item.buckets.iter().find(is_foreign).filter(|_| self.needs_free_names(&edit.mirror))
        {
            return Err(name_taken(&edit.mirror, "bucket", &bucket.name));
        }
        let known = known.cloned();
        if let Some((name, pool)) = item.name.split_once('/').map(|(name, _)| name).zip(item.pool.as_ref()) {
            self.provide_pool(edit, name, pool, item)?;
        }
        if let Some(member) = known {
            return if self.keeps_whole() { self.follow_protection(edit, &member, item) } else { Ok(()) };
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
        if item.is_encrypted
            && !self.map.pools[&self.map.volumes[&VolumeId(member.volumes[0])].pool].encrypted
        {
            self.check_may_be_plain(&edit.mirror, item)?;
        }
        volumes_of(&member).for_each(|id| self.mark_mirrored(id, edit.mirror.number, edit.touched));
        self.set_standby(&member, true, edit.touched);
        if item.kind() == MemberKind::Volume && self.map.volume_named(&item.name).is_none() {
            self.set_name(VolumeId(member.volumes[0]), &item.name, edit.touched);
        }
        edit.mirror.members.push(member);
        Ok(())
    }

    /// Refuses to store an encrypted item plainly, unless the operator has chosen the policy.
    fn check_may_be_plain(&self, mirror: &Mirror, item: &PointItem) -> Result {
        if !self.peer(&mirror.peer)?.policy.is_empty() {
            return Ok(());
        }
        let (peer, policy, name) = (&mirror.peer, self.policy_for(mirror, item)?, &item.name);
        let problem = format!(
            "{name} is encrypted at {peer}, and policy {policy} does not encrypt; choose one with xsan-cli peer set {peer} --policy"
        );
        Err(refused(mirror, problem))
    }

    /// Gives a member the encryption and the durability that it has got at the primary. Neither ends by itself.
    fn follow_protection(&mut self, edit: &mut Edit, member: &MirrorMember, item: &PointItem) -> Result {
        let (id, store) = (VolumeId(member.volumes[0]), self.store_of_member(member).map(|store| store.id));
        let is_plain = !self.map.pools[&self.destination(&self.map.volumes[&id])].encrypted;
        if is_plain && has_got(&edit.mirror, item, |one| one.is_encrypted) {
            match self.policies.get(&self.policy_for(&edit.mirror, item)?).filter(|policy| policy.encrypted) {
                Some(policy) => self.encrypt_member(edit, id, &policy)?,
                None => self.check_may_be_plain(&edit.mirror, item)?,
            }
        }
        let is_weaker = store.is_none() && self.map.volumes[&id].durability != Durability::EveryWrite;
        if is_weaker && has_got(&edit.mirror, item, |one| one.is_every_write) {
            self.map.volumes[&id].durability = Durability::EveryWrite;
            self.volumes.edit(id).own_durability = true;
            edit.touched.volumes.insert(id);
        }
        Ok(())
    }

    /// The clones of a volume move with it, and keep their other values. No snapshot expires earlier.
    fn encrypt_member(&mut self, edit: &mut Edit, id: VolumeId, policy: &Policy) -> Result {
        let (before, volume) = (self.clone(), self.map.volumes[&id].clone());
        if let Some(store) = self.store_of(id).map(|store| store.id) {
            self.set_store_policy(
                &SetStorePolicy { store, policy: policy.name.clone(), related: true },
                edit.touched,
            )?;
        } else if let Some(wanted) = self.other_pool(&volume, policy, false) {
            self.move_to(
                &volume,
                &self.with_first_group_count(wanted, volume.size_bytes),
                true,
                edit.touched,
            )?;
            self.follow(id, policy, edit.touched);
        }
        self.spare_shortened(&before, edit.command.unix_ms, &[], edit.touched);
        Ok(())
    }

    /// The store of a mirror that a new bucket belongs in since a failover, in place of the store `name`.
    ///
    /// If this site has buckets in that store too, the other buckets of the creator decide.
    pub(in crate::state) fn mirrored_store_for(
        &self,
        new: &CreateBucketRequest,
        name: &str,
    ) -> Option<&ObjectStore> {
        let mut serving =
            self.mirrors.iter().filter(|mirror| self.keeps_whole() && mirror.role() == MirrorRole::Primary);
        let mirrored = serving.find_map(|mirror| self.stand_in(mirror, name)).filter(|store| {
            new.store.is_empty()
                && (new.policy.is_empty() || self.object_store_status(store).policy == new.policy)
        })?;
        let own = self.catalog.store_named(StoreKind::Objects, name).map_or(0, |store| store.id);
        let has_created = |store| self.catalog.buckets_in(store).any(|bucket| bucket.creator == new.creator);
        let is_of_mirror = !new.creator.is_empty() && has_created(mirrored.id) && !has_created(own);
        (is_of_mirror || self.catalog.buckets_in(own).next().is_none()).then_some(mirrored)
    }

    /// The member that is the peer's object store `name`.
    pub(super) fn stand_in(&self, mirror: &Mirror, name: &str) -> Option<&ObjectStore> {
        let store = self.catalog.store_named(StoreKind::Objects, &store_name(&mirror.peer, name))?;
        let is_present =
            |member: &MirrorMember| member.volumes.contains(&store.data_volume) && !member.has_left;
        mirror.members.iter().any(is_present).then_some(store)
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
            access: self.known_access(item.access).unwrap_or_default(),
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
            .is_some_and(|other| self.mirrors.number_of(other.id) != edit.mirror.number)
            && self.needs_free_names(&edit.mirror)
        {
            return Err(name_taken(&edit.mirror, "volume", &item.name));
        }
        let new = self.new_volume_like(edit, item, self.free_name(&placeholder(item.member)))?;
        Ok(self.add_volume(&new, edit.touched)?.id)
    }

    fn add_standby_store(&mut self, edit: &mut Edit, kind: StoreKind, item: &PointItem) -> Result<Vec<u32>> {
        let mut name = own_store_name(&edit.mirror.peer, item);
        if self.catalog.store_named(kind, &name).is_some() && !self.needs_free_names(&edit.mirror) {
            name = placeholder(item.member);
        }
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

    /// Creates a libvirt pool like the peer's, or raises its limit to that of the peer.
    pub(super) fn provide_pool(
        &mut self,
        edit: &mut Edit,
        name: &str,
        pool: &PoolOfFile,
        item: &PointItem,
    ) -> Result {
        check_name("libvirt pool", name)?;
        check_name("volume", &pool.parent)?;
        // 0 is no limit.
        let rank = |percent: Option<u32>| percent.unwrap_or(100).wrapping_sub(1);
        if let Some(id) = self.pool_parent(name).map(|parent| parent.id).filter(|_| self.keeps_whole())
            && rank(self.volumes.overcommit_percent(id)) < rank(pool.overcommit_percent)
        {
            self.volumes.edit(id).overcommit_percent = pool.overcommit_percent;
            edit.touched.volumes.insert(id);
        }
        let may_grow = |parent: &Volume| {
            parent.size_bytes < pool.size_bytes
                && parent.frozen.is_none()
                && self.volumes.ends_clean(parent.id)
                && self.mirrors.of(parent.id).is_none()
        };
        let id = match self.pool_parent(name) {
            Some(parent) if may_grow(parent) => parent.id,
            Some(_) => return Ok(()),
            None => {
                let new = self.new_volume_like(edit, item, self.free_name(&pool.parent))?;
                let id = self.add_volume(&NewVolume { access: Access::default(), ..new }, edit.touched)?.id;
                name.clone_into(&mut self.map.volumes[&id].libvirt_pool);
                let private = self.volumes.edit(id);
                (private.owner, private.overcommit_percent) = (pool.owner, pool.overcommit_percent);
                id
            }
        };
        self.map.volumes[&id].size_bytes = pool.size_bytes;
        edit.touched.volumes.insert(id);
        Ok(())
    }

    /// Gives the mirror the members, names, owners, access and buckets of a point whose content its volumes have.
    ///
    /// `is_final`: the volumes are about to serve, so no reader of a snapshot keeps them from their names.
    pub(super) fn follow_content(
        &mut self,
        mirror: &mut Mirror,
        content: &PointContent,
        is_final: bool,
        touched: &mut Touched,
    ) {
        (mirror.pools, mirror.guests) = (content.pools.clone(), content.guests.clone());
        if content.patterns.is_some() {
            mirror.patterns.clone_from(&content.patterns);
        }
        for member in &mut mirror.members {
            let Some(item) = content.items.iter().find(|item| item.member == member.id) else {
                member.has_left = true;
                continue;
            };
            (member.has_left, member.is_deleted) = (false, false);
            let id = VolumeId(member.volumes[0]);
            self.volumes.set_retired(id, false, touched);
            if let Some(store) = self.store_of_member(member).cloned() {
                self.replace_buckets(store.id, item, touched);
                if is_placeholder(&store.name, member.id) && self.keeps_whole() {
                    self.maybe_rename_store(store, own_store_name(&mirror.peer, item), touched);
                }
                continue;
            }
            // A peer that had no name for it must not take the right one away here.
            if !(self.keeps_whole() && is_placeholder(&item.name, item.member)) {
                self.maybe_rename(id, &item.name, mirror.number, is_final, touched);
            }
            let access = self.known_access(item.access).unwrap_or_default();
            // A site below feature level `SAFE_DEFAULTS` sends `Any` in place of `OneWriter`.
            let is_weaker = (self.map.volumes[&id].access, access) == (Access::OneWriter, Access::Any);
            if self.keeps_whole() && self.map.volumes[&id].access != access && !is_weaker {
                self.fence_all(id, touched);
                self.map.volumes[&id].access = access;
            }
            self.volumes.set_owner(id, item.owner, touched);
        }
    }

    /// Gives a member its name at the peer, unless that is taken or a snapshot is in use. The next point tries again.
    fn maybe_rename(&mut self, id: VolumeId, name: &str, number: u32, is_final: bool, touched: &mut Touched) {
        let is_free = |id: VolumeId| {
            let is_idle = |one: &Volume| is_final || self.admit(one, Intent::FollowName).is_ok();
            self.mirrors.number_of(id) == number && self.snapshots_of(id).all(is_idle)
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

    /// Gives a store of the standby its name, unless that is taken or a snapshot of it is open.
    fn maybe_rename_store(&mut self, old: ObjectStore, name: String, touched: &mut Touched) {
        let is_open =
            self.catalog.stores.iter().any(|one| one.is_snapshot() && file_system_of(&one.name) == old.name);
        let is_valid = check_name("store", &name).is_ok() && name.len() <= *BUCKET_NAME_BYTES.end();
        if is_open || !is_valid || self.catalog.store_named(old.kind(), &name).is_some() {
            return;
        }
        let stores = &mut self.change_catalog(touched).stores;
        let store = stores.iter_mut().find(|store| store.id == old.id).expect("the member has it");
        store.name = name;
        for (id, name) in
            [(store.metadata_volume, store.metadata_name()), (store.data_volume, store.data_name())]
        {
            self.set_name(VolumeId(id), &name, touched);
        }
    }

    /// A failover must not fail for a name. So a bucket whose name is taken meanwhile gets its id behind it.
    pub(super) fn replace_buckets(&mut self, store: u64, item: &PointItem, touched: &mut Touched) {
        if item.kind() != MemberKind::ObjectStore {
            return;
        }
        let earlier = Vec::from_iter(self.catalog.buckets_in(store).filter(|_| self.keeps_whole()).cloned());
        let catalog = self.change_catalog(touched);
        catalog.buckets.retain(|bucket| bucket.store != store);
        for bucket in item.buckets.iter().take(BUCKETS_MAX) {
            // Such a name of the peer does not replace the right one here.
            let is_original = |old: &&Bucket| {
                old.id == bucket.id
                    && bucket.name.starts_with(&old.name)
                    && bucket.name.ends_with(&format!("-{}", old.id))
            };
            let name = &earlier.iter().find(is_original).unwrap_or(bucket).name;
            let names = [name.clone(), with_ending(name, &format!("-{store}-{}", bucket.id))];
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
    let remedy = if matches!(noun, "bucket" | "file system") { "delete" } else { "rename or delete" };
    refused(mirror, format!("the standby has another {noun} named {name}; {remedy} one of the two"))
}
