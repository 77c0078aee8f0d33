//! The catalog: buckets, access keys, webhooks, and the services of stores. `stores` creates and changes the stores.
//!
//! Invariants
//! - Each bucket has a store, which is no file system.
//! - Only the appointed node opens a metadata volume, and only with the owner of its appointment.
//! - A new appointment fences the metadata volume. Its service opens it when every data process knows that.

use std::sync::Arc;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::limits::{ACCESS_KEYS_MAX, BUCKET_NAME_BYTES, BUCKETS_MAX, KEY_PATTERNS_MAX, WEBHOOKS_MAX};
use xsan_formats::map::Volume;
use xsan_formats::objects::{GATEWAY_OWNER, bucket_name_problem, is_internal};
use xsan_formats::proto::{
    self, AccessKey, Bucket, Catalog, FenceGatewayRequest, MetaProcess, ObjectStore, RemoveBucketRequest,
    StoreKind, Webhook,
};

use super::command::{AddBucket, Appoint, BlockPublicAccess, CommandError, RemoveKey, Reply};
use super::error::StateError;
use super::policy::DEFAULT;
use super::stores::NewStore;
use super::uses::Intent;
use super::{ClusterState, Touched, check_name};

/// A mark has the name of a bucket, the id of a point, and a few words.
const RESTORE_MARK_BYTES_MAX: usize = 255;

impl ClusterState {
    /// The object stores, buckets and keys.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    pub(super) fn change_catalog(&mut self, touched: &mut Touched) -> &mut Catalog {
        touched.catalog = true;
        let version = self.next_version().0;
        let catalog = Arc::make_mut(&mut self.catalog);
        catalog.version = version;
        catalog
    }

    /// Refuses an open of an object store's volume, unless the present service or a gateway asks for it.
    pub(super) fn check_internal_open(&self, volume: &Volume, owner: &str) -> Result<(), StateError> {
        let allows = |store: &ObjectStore| {
            store.data_volume == volume.id.0 && owner == GATEWAY_OWNER
                || store.metadata_volume == volume.id.0 && owner == store.service_owner()
        };
        if !is_internal(&volume.name) || self.catalog.stores.iter().any(allows) {
            return Ok(());
        }
        Err(StateError::VolumeNotFound { name: volume.name.clone() })
    }

    pub(super) fn add_bucket(&mut self, add: &AddBucket, touched: &mut Touched) -> Result<Reply, StateError> {
        let new = add.bucket.as_ref().ok_or(CommandError::Field { field: "bucket" })?;
        let name = new.name.clone();
        if let Some(problem) = bucket_name_problem(&name) {
            return Err(StateError::CatalogInvalid {
                what: "bucket",
                name,
                problem: format!("its name {problem}"),
            });
        }
        proto::Conflicts::try_from(new.conflicts).map_err(|_| CommandError::Field { field: "conflicts" })?;
        let restore_mark =
            if self.feature_level() >= FeatureLevel::RESTORE_MARKS { new.restore_mark.as_str() } else { "" };
        if restore_mark.len() > RESTORE_MARK_BYTES_MAX {
            return Err(CommandError::Field { field: "restore_mark" }.into());
        }
        let index = match self.catalog.buckets.binary_search_by(|bucket| bucket.name.cmp(&name)) {
            Ok(index) if self.catalog.buckets[index].request == add.request => return Ok(Reply::Done),
            Ok(_) => return Err(StateError::CatalogExists { what: "bucket", name }),
            Err(_) if self.catalog.buckets.len() >= BUCKETS_MAX => {
                return Err(StateError::CatalogFull { what: "buckets", max: BUCKETS_MAX });
            }
            Err(index) => index,
        };
        let store = self.store_for(add, new, touched)?;
        let bucket = Bucket {
            id: self.new_bucket_id(store, touched),
            store,
            name,
            conflicts: new.conflicts,
            created_unix_ms: add.created_unix_ms,
            creator: new.creator.clone(),
            request: add.request,
            restore_mark: restore_mark.to_owned(),
            begins_blocked: self.feature_level() >= FeatureLevel::SAFE_DEFAULTS
                && !self.catalog.unblocks_new_buckets,
        };
        self.change_catalog(touched).buckets.insert(index, bucket);
        Ok(Reply::Done)
    }

    /// The version of the next map, unless the store has come from a cluster with higher versions.
    fn new_bucket_id(&mut self, store: u64, touched: &mut Touched) -> u64 {
        let version = self.next_version().0;
        let mut stores = self.change_catalog(touched).stores.iter_mut();
        stores.find(|one| one.id == store && one.last_bucket_id >= version).map_or(version, |store| {
            store.last_bucket_id += 1;
            store.last_bucket_id
        })
    }

    /// Returns the store of a new bucket. Creates it on first use.
    fn store_for(
        &mut self,
        add: &AddBucket,
        new: &proto::CreateBucketRequest,
        touched: &mut Touched,
    ) -> Result<u64, StateError> {
        let policy = if new.policy.is_empty() { DEFAULT } else { &new.policy };
        let name = if new.store.is_empty() { policy } else { &new.store };
        self.policies.get(policy).ok_or_else(|| StateError::PolicyNotFound { name: policy.to_owned() })?;
        let named = self.catalog.store_named(StoreKind::Objects, name);
        let Some(store) = self.mirrored_store_for(new, name).or(named) else {
            if self.feature_level() >= FeatureLevel::WHOLE_COPIES {
                self.check_count_is_current(add.stores_max)?;
            }
            let &AddBucket { created_unix_ms, request, default_replica_count, .. } = add;
            let kind = StoreKind::Objects;
            let new = NewStore { kind, name, policy, created_unix_ms, request, default_replica_count };
            return self.add_store(&new, touched);
        };
        if store.has_lost_data {
            return Err(StateError::StoreDataLost { store: store.describe() });
        }
        self.admit_store(store, Intent::Open)?;
        let present = self.object_store_status(store).policy;
        if !new.policy.is_empty() && present != policy {
            let problem = format!("it has policy {present}; for {policy}, name another store with --store");
            return Err(StateError::CatalogInvalid { what: "object store", name: name.to_owned(), problem });
        }
        Ok(store.id)
    }

    /// Only a gateway asks for this, after the bucket's service has found it empty and closed it.
    pub(super) fn remove_bucket(
        &mut self,
        remove: &RemoveBucketRequest,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let is_meant =
            |bucket: &Bucket| bucket.id == remove.bucket && [0, bucket.store].contains(&remove.store);
        if let Some(index) = self.catalog.buckets.iter().position(is_meant) {
            self.change_catalog(touched).buckets.remove(index);
        }
        Ok(Reply::Done)
    }

    pub(super) fn mark_locks(
        &mut self,
        mark: &proto::MarkLocksRequest,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let index = self.catalog.stores.iter().position(|store| store.id == mark.store);
        let index = index.ok_or(StateError::StoreRemoved { id: mark.store })?;
        if !self.catalog.stores[index].has_locks {
            self.change_catalog(touched).stores[index].has_locks = true;
        }
        Ok(Reply::Done)
    }

    pub(super) fn add_key(&mut self, key: &AccessKey, touched: &mut Touched) -> Result<Reply, StateError> {
        let excludes_tenants =
            key.excludes_tenants.filter(|_| self.feature_level() >= FeatureLevel::SAFE_DEFAULTS);
        let key = &AccessKey { excludes_tenants, ..key.clone() };
        check_name("key", &key.name)?;
        if !key.user.is_empty() && self.roster().user(&key.user).is_none() {
            return Err(StateError::UserNotFound { name: key.user.clone() });
        }
        let invalid = |problem| StateError::CatalogInvalid { what: "key", name: key.name.clone(), problem };
        let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '.' | '-' | '*');
        let is_pattern = |text: &&String| {
            (1..=*BUCKET_NAME_BYTES.end()).contains(&text.len()) && text.chars().all(is_plain)
        };
        if let Some(wrong) = key.buckets.iter().find(|text| !is_pattern(text)) {
            return Err(invalid(format!(
                "{wrong:?} matches no bucket; use up to 63 lower-case letters, digits, '.', '-' and '*'"
            )));
        } else if key.buckets.len() > KEY_PATTERNS_MAX {
            return Err(invalid(format!("it has more than {KEY_PATTERNS_MAX} patterns; join some with '*'")));
        }
        match self
            .catalog
            .keys
            .iter()
            .find(|known| known.name == key.name || known.access_key == key.access_key)
        {
            Some(known) if known == key => {}
            Some(known) if known.name != key.name => {
                return Err(invalid("another key has its id".to_owned()));
            }
            Some(_) => return Err(StateError::CatalogExists { what: "key", name: key.name.clone() }),
            None if self.catalog.keys.len() >= ACCESS_KEYS_MAX => {
                return Err(StateError::CatalogFull { what: "keys", max: ACCESS_KEYS_MAX });
            }
            None => self.change_catalog(touched).keys.push(key.clone()),
        }
        Ok(Reply::Done)
    }

    pub(super) fn remove_key(
        &mut self,
        remove: &RemoveKey,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        if let Some(index) = self.catalog.keys.iter().position(|key| key.access_key == remove.access_key) {
            self.change_catalog(touched).keys.remove(index);
        }
        Ok(Reply::Done)
    }

    pub(super) fn set_webhook(&mut self, new: &Webhook, touched: &mut Touched) -> Result<Reply, StateError> {
        check_name("webhook", &new.name)?;
        match self.catalog.webhooks.binary_search_by(|known| known.name.cmp(&new.name)) {
            Ok(index) => self.change_catalog(touched).webhooks[index] = new.clone(),
            Err(_) if self.catalog.webhooks.len() >= WEBHOOKS_MAX => {
                return Err(StateError::CatalogFull { what: "webhooks", max: WEBHOOKS_MAX });
            }
            Err(index) => self.change_catalog(touched).webhooks.insert(index, new.clone()),
        }
        Ok(Reply::Done)
    }

    pub(super) fn remove_webhook(
        &mut self,
        remove: &proto::DeleteWebhookRequest,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        if self.catalog.webhook(&remove.name).is_some() {
            self.change_catalog(touched).webhooks.retain(|known| known.name != remove.name);
        }
        Ok(Reply::Done)
    }

    pub(super) fn block_public_access(
        &mut self,
        block: &BlockPublicAccess,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let may_unblock = !block.is_blocked && self.feature_level() >= FeatureLevel::SAFE_DEFAULTS;
        let switches = (block.is_blocked, block.unblocks_new_buckets && may_unblock);
        if (self.catalog.blocks_public_access, self.catalog.unblocks_new_buckets) != switches {
            let catalog = self.change_catalog(touched);
            (catalog.blocks_public_access, catalog.unblocks_new_buckets) = switches;
        }
        Ok(Reply::Done)
    }

    /// Whether all data of a store is on encrypted devices, and stays there.
    pub fn is_encrypted(&self, store: &ObjectStore) -> bool {
        [store.metadata_volume, store.data_volume].into_iter().all(|id| {
            let volume = &self.map.volumes[&VolumeId(id)];
            [volume.pool, self.destination(volume)].iter().all(|pool| self.map.pools[pool].encrypted)
        })
    }

    pub(super) fn set_meta_process(
        &mut self,
        process: &MetaProcess,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let is_present = !process.address.is_empty() && self.map.nodes.contains_key(&NodeId(process.node));
        let new = is_present.then_some(process);
        if self.catalog.process(process.node) != new {
            let processes = &mut self.change_catalog(touched).processes;
            processes.retain(|known| known.node != process.node);
            processes.extend(new.cloned());
        }
        Ok(Reply::Done)
    }

    pub(super) fn appoint(&mut self, appoint: &Appoint, touched: &mut Touched) -> Result<Reply, StateError> {
        let is_meant = |store: &ObjectStore| {
            (store.id, store.appointment) == (appoint.store, appoint.replaces) && !store.is_standby
        };
        let Some(index) = self.catalog.stores.iter().position(is_meant) else { return Ok(Reply::Done) };
        let (node, run) =
            self.catalog.process(appoint.node).map_or((0, 0), |process| (process.node, process.run));
        let appointment = self.next_version().0;
        let store = &mut self.change_catalog(touched).stores[index];
        (store.appointment, store.node, store.run) = (appointment, node, run);
        let volume = VolumeId(store.metadata_volume);
        self.fence_all(volume, touched);
        // An attachment that ended a moment ago may still have requests in flight.
        self.delay_opens(volume, "");
        Ok(Reply::Done)
    }

    /// Ends a node's attachment of a data volume, even if the node is alive. Adds a claim that ends once all know it.
    pub(super) fn fence_gateway(
        &mut self,
        fence: &FenceGatewayRequest,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        if let Some(id) = self.catalog.store(fence.store).map(|store| VolumeId(store.data_volume)) {
            self.map.volumes[&id].detach(NodeId(fence.node));
            self.delay_opens(id, "");
            touched.volumes.insert(id);
        }
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests;
