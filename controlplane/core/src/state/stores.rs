//! Object stores and file systems: their creation, their policy and their removal.
//!
//! Invariants
//! - Each store has its two volumes. No command for volumes changes or deletes these.
//! - Both volumes of a store have the same policy, and are in the same pool once their moves have ended.

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::limits::{BUCKET_NAME_BYTES, GROUPS_PER_POOL, OBJECT_STORES_MAX, VOLUME_BYTES_MAX};
use xsan_formats::map::{Access, Durability};
use xsan_formats::objects::file_system_of;
use xsan_formats::proto::{DeleteFileSystemRequest, ObjectStore, ObjectStoreStatus, StoreKind};

use super::command::{
    AddFileSystem, CommandError, NewVolume, RemoveObjectStore, Reply, SetPolicy, SetStorePolicy,
};
use super::error::StateError;
use super::policy::DEFAULT;
use super::{ClusterState, Touched, check_name};

/// A store to create. Its name is free, and its policy exists.
pub(super) struct NewStore<'a> {
    pub kind: StoreKind,
    pub name: &'a str,
    pub policy: &'a str,
    pub created_unix_ms: u64,
    pub request: u64,
    pub default_replica_count: u32,
}

impl ClusterState {
    /// Describes an object store or file system for the API, without its move.
    pub fn object_store_status(&self, store: &ObjectStore) -> ObjectStoreStatus {
        let data = &self.map.volumes[&VolumeId(store.data_volume)];
        ObjectStoreStatus {
            name: store.name.clone(),
            policy: data.policy.clone(),
            replica_count: self.map.pools[&data.pool].replica_count.into(),
            node: if store.node == 0 { String::new() } else { self.node_name(NodeId(store.node)) },
            bucket_count: self.catalog.buckets_in(store.id).count() as u32,
            entry: Some(store.clone()),
            moving_to: String::new(),
            was_recovered: self.nodes.is_recovered(),
            accepted_losses: self
                .volumes
                .accepted_losses(data.id)
                .wrapping_add(self.volumes.accepted_losses(VolumeId(store.metadata_volume))),
        }
    }

    /// The store that a hidden volume belongs to.
    pub fn store_of(&self, volume: VolumeId) -> Option<&ObjectStore> {
        self.catalog
            .stores
            .iter()
            .find(|store| [store.metadata_volume, store.data_volume].contains(&volume.0))
    }

    /// The other volume of the same store.
    pub(super) fn partner_of(&self, volume: VolumeId) -> Option<VolumeId> {
        let store = self.store_of(volume)?;
        Some(VolumeId(if store.data_volume == volume.0 { store.metadata_volume } else { store.data_volume }))
    }

    pub(super) fn check_store_count(&self) -> Result<(), StateError> {
        if self.catalog.stores.len() < OBJECT_STORES_MAX {
            return Ok(());
        }
        let what = "object stores, file systems and open snapshots of these";
        Err(StateError::CatalogFull { what, max: OBJECT_STORES_MAX })
    }

    /// Refuses a further store if the quotas were counted for fewer. `stores_max` 0 is no limit.
    pub(super) fn check_count_is_current(&self, stores_max: u32) -> Result<(), StateError> {
        let is_reached = (1..=self.catalog.stores.len()).contains(&(stores_max as usize));
        if is_reached && !self.catalog.quotas.is_empty() { Err(StateError::CountOutdated) } else { Ok(()) }
    }

    /// The version of the next map, unless a command of a mirror has needed several ids.
    pub(super) fn new_store_id(&mut self, touched: &mut Touched) -> u64 {
        let id = self.next_version().0.max(self.catalog.last_store_id + 1);
        if self.feature_level() >= FeatureLevel::MIRRORS {
            self.change_catalog(touched).last_store_id = id;
        }
        id
    }

    /// Creates a store with its volumes, and returns its id.
    pub(super) fn add_store(&mut self, new: &NewStore, touched: &mut Touched) -> Result<u64, StateError> {
        let (what, name) = (new.kind.noun(), new.name.to_owned());
        check_name(what, &name)?;
        if name.len() > *BUCKET_NAME_BYTES.end() {
            let option = if new.kind == StoreKind::Objects { " with --store" } else { "" };
            let problem = format!("its name has more than 63 characters; choose another{option}");
            return Err(StateError::CatalogInvalid { what, name, problem });
        }
        self.check_store_count()?;
        let (id, kind, created_unix_ms) = (self.new_store_id(touched), new.kind.into(), new.created_unix_ms);
        let appointment = self.next_version().0;
        let mut store = ObjectStore { id, name, appointment, kind, created_unix_ms, ..Default::default() };
        let volume = |name, access| NewVolume {
            name,
            size_bytes: VOLUME_BYTES_MAX,
            replica_count: 0,
            default_replica_count: u8::try_from(new.default_replica_count).unwrap_or(u8::MAX),
            policy: new.policy.to_owned(),
            durability: Durability::default(),
            durability_is_given: false,
            access,
            created_unix_ms,
            request: new.request,
            group_count: GROUPS_PER_POOL,
        };
        store.metadata_volume =
            self.add_volume(&volume(store.metadata_name(), Access::Exclusive), touched)?.id.0;
        store.data_volume = self.add_volume(&volume(store.data_name(), Access::Shared), touched)?.id.0;
        self.change_catalog(touched).stores.push(store);
        Ok(id)
    }

    pub(super) fn add_file_system(
        &mut self,
        add: &AddFileSystem,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let new = add.file_system.as_ref().ok_or(CommandError::Field { field: "file_system" })?;
        let &AddFileSystem { created_unix_ms, request, default_replica_count, .. } = add;
        let (kind, name) = (StoreKind::Files, new.name.as_str());
        check_name(kind.noun(), name)?;
        if let Some(store) = self.catalog.file_system(name) {
            let is_repeated = self.volumes.get(VolumeId(store.data_volume)).request == request;
            let exists = StateError::CatalogExists { what: kind.noun(), name: name.to_owned() };
            return if is_repeated { Ok(Reply::Done) } else { Err(exists) };
        }
        self.check_count_is_current(add.stores_max)?;
        let policy = if new.policy.is_empty() { DEFAULT } else { &new.policy };
        self.policies.get(policy).ok_or_else(|| StateError::PolicyNotFound { name: policy.to_owned() })?;
        self.add_store(
            &NewStore { kind, name, policy, created_unix_ms, request, default_replica_count },
            touched,
        )?;
        let is_restored = new.is_restored && self.feature_level() >= FeatureLevel::RESTORE_MARKS;
        let store = self.change_catalog(touched).stores.last_mut().expect("it was just added");
        (store.root_uid, store.root_gid, store.is_restored) = (new.root_uid, new.root_gid, is_restored);
        Ok(Reply::Done)
    }

    pub(super) fn remove_object_store(
        &mut self,
        remove: &RemoveObjectStore,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let is_meant = |store: &ObjectStore| store.id == remove.store && self.catalog.is_unused(store);
        if let Some(index) = self.catalog.stores.iter().position(is_meant) {
            self.remove_store(index, touched);
        }
        Ok(Reply::Done)
    }

    /// The state knows no mounts. Their requests are refused once the volumes are deleted.
    pub(super) fn remove_file_system(
        &mut self,
        remove: &DeleteFileSystemRequest,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let is_meant = |store: &ObjectStore| store.id == remove.store && store.kind() == StoreKind::Files;
        if let Some(index) = self.catalog.stores.iter().position(is_meant) {
            for scheduled in self.check_no_file_snapshots(&self.catalog.stores[index])? {
                self.remove_file_snapshot(&scheduled, touched)?;
            }
            self.remove_store(index, touched);
        }
        Ok(Reply::Done)
    }

    pub(super) fn remove_store(&mut self, index: usize, touched: &mut Touched) {
        let store = self.change_catalog(touched).stores.remove(index);
        self.remove_volume(VolumeId(store.metadata_volume), touched);
        self.remove_volume(VolumeId(store.data_volume), touched);
    }

    /// Gives both volumes of a store a policy. If that needs other devices, their data begins to move there.
    pub(super) fn set_store_policy(
        &mut self,
        set: &SetStorePolicy,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let store = self.catalog.store(set.store).ok_or(StateError::StoreRemoved { id: set.store })?;
        if store.has_lost_data {
            return Err(StateError::StoreDataLost { store: store.describe() });
        }
        let buckets = self.catalog.buckets_in(store.id).count();
        if buckets > 1 && !set.related {
            return Err(StateError::StoreShared { name: store.name.clone(), buckets });
        }
        let (data, metadata) = (VolumeId(store.data_volume), VolumeId(store.metadata_volume));
        self.set_policy(
            &SetPolicy { volume: data.0, policy: set.policy.clone(), related: true, replica_count: 0 },
            touched,
        )?;
        // One move ends long before the other. A policy without a replica count would then give them different ones.
        self.move_beside(metadata, data, touched)?;
        let policy = self.policies.get(&set.policy).expect("the data volume has got it");
        let related = Vec::from_iter(self.volumes_of(self.map.volumes[&metadata].lineage).map(|one| one.id));
        related.into_iter().for_each(|id| self.follow(id, &policy, touched));
        Ok(Reply::Done)
    }

    /// Returns the refusal to delete a policy that a store has.
    pub(super) fn policy_used_by(&self, store: &ObjectStore) -> StateError {
        let remedy = match (store.kind(), self.catalog.buckets_in(store.id).next()) {
            (StoreKind::Files, _) => {
                format!("run xsan-cli fs set {} --policy POLICY", file_system_of(&store.name))
            }
            (StoreKind::Objects, Some(bucket)) => {
                format!("run xsan-cli bucket set {} --policy POLICY --related", bucket.name)
            }
            (StoreKind::Objects, None) => "it has no bucket, so wait a minute until it is removed".to_owned(),
        };
        let name = self.object_store_status(store).policy;
        StateError::PolicyOfStore { name, store: store.describe(), remedy }
    }
}

#[cfg(test)]
mod tests;
