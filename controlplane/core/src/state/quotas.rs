//! The quotas of tenants, and the limits that the state itself keeps: provisioned bytes, and names.
//!
//! One check after each command covers every way to get a volume, snapshot, bucket or file system.
//! It refuses only growth. So a tenant above a lowered limit can still shrink and delete.

use std::collections::BTreeSet;

use xsan_formats::command::body;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::VolumeId;
use xsan_formats::limits::QUOTAS_MAX;
use xsan_formats::map::Volume;
use xsan_formats::objects::is_internal;
use xsan_formats::proto::{
    DeleteTenantQuotaRequest, MarkQuota, ObjectStore, SetTenantQuotaRequest, StoreKind, TenantQuota,
};
use xsan_formats::roster::prefixes_overlap;

use super::command::{BeyondQuota, Command, CommandError, NewSnapshots, Reply};
use super::error::StateError;
use super::file_snapshots::SCHEDULED_CONTENT_ID;
use super::{ClusterState, Touched, check_name};
use crate::schedule::is_scheduled_name;

/// Lower rates would let requests wait until their clients give them up.
const IOPS_MIN: u64 = 10;
const RATE_MIN: u64 = 1_000_000;
const RATE_MAX: u64 = 1 << 40;

/// The amounts under one prefix that need no count by the stores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Provisions {
    pub bytes: u64,
    pub names: u64,
}

impl ClusterState {
    pub fn quota(&self, prefix: &str) -> Result<&TenantQuota, StateError> {
        let found = self.catalog.quotas.iter().find(|quota| quota.prefix == prefix);
        found.ok_or_else(|| StateError::QuotaNotFound { prefix: prefix.to_owned() })
    }

    /// The file systems under a prefix, with the stores of their open snapshots.
    pub fn file_systems_under<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a ObjectStore> {
        self.catalog
            .stores
            .iter()
            .filter(move |store| store.kind() == StoreKind::Files && store.name.starts_with(prefix))
    }

    /// Whether an object store with this name counts for quotas. One with the name of a policy belongs to all tenants.
    pub fn counts_for_tenants(&self, store: &str) -> bool {
        self.feature_level() >= FeatureLevel::WHOLE_COPIES && self.policies.get(store).is_none()
    }

    pub fn object_stores_under<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a ObjectStore> {
        self.catalog.stores.iter().filter(move |store| {
            store.kind() == StoreKind::Objects
                && store.name.starts_with(prefix)
                && self.counts_for_tenants(&store.name)
        })
    }

    /// The volumes and snapshots under a prefix, without those of file systems.
    pub fn volumes_under(&self, prefix: &str) -> impl Iterator<Item = &Volume> {
        self.map.volumes.with_prefix(prefix.to_owned()).filter(|volume| !is_internal(&volume.name))
    }

    /// A snapshot counts from its freeze on. Those of mirrors and schedules do not: they are taken for many tenants at once.
    fn counted_names(&self, volume: &Volume) -> u64 {
        let mirror = self.mirrors.of(volume.id);
        if let Some(origin) = volume.snapshot_of.and_then(|id| self.map.volumes.get(&id)) {
            return u64::from(
                mirror.is_none() && (!self.is_scheduled(volume) || self.schedule_of(origin).is_empty()),
            );
        } else if volume.frozen.is_none() || mirror.is_some_and(|mirror| mirror.taking.is_some()) {
            return 1;
        }
        let has_schedule = !self.schedule_of(volume).is_empty();
        let of_schedule = if is_internal(&volume.name) { SCHEDULED_CONTENT_ID } else { 0 };
        let counts = |new: &NewSnapshots| {
            let is_due = |name| {
                has_schedule && new.content_id == of_schedule && is_scheduled_name(&format!("@{name}"))
            };
            new.snapshots.iter().any(|(id, name)| *id == volume.id && !is_due(name))
        };
        1 + u64::from(self.freezes.all().iter().any(|freeze| counts(&freeze.new)))
    }

    pub fn provisions(&self, prefix: &str) -> Provisions {
        let mut sum = Provisions { bytes: 0, names: self.catalog.buckets_with_prefix(prefix).len() as u64 };
        // A store outlives its last bucket.
        let is_empty = |store: &&ObjectStore| self.catalog.buckets_in(store.id).next().is_none();
        sum.names += self.object_stores_under(prefix).filter(is_empty).count() as u64;
        let names = |volume: &Volume| self.counted_names(volume);
        let mut retired = 0_u64;
        for volume in self.volumes_under(prefix) {
            if self.volumes.is_retired(volume.snapshot_of.unwrap_or(volume.id)) {
                retired += u64::from(volume.snapshot_of.is_none());
                continue;
            }
            sum.names += names(volume);
            if volume.snapshot_of.is_none() && volume.libvirt_pool.is_empty() {
                sum.bytes = sum.bytes.saturating_add(volume.size_bytes);
            }
        }
        // A tenant at its limit can clone what it has deleted. But it cannot fill the cluster with deleted volumes.
        let names_max = self.quota(prefix).ok().map(|quota| quota.names_max).filter(|max| *max != 0);
        sum.names += names_max.map_or(0, |max| retired.saturating_sub(max));
        for store in self.file_systems_under(prefix).filter(|store| !store.is_snapshot()) {
            let id = VolumeId(store.data_volume);
            sum.names += self.snapshots_of(id).chain(self.map.volumes.get(&id)).map(names).sum::<u64>();
        }
        sum
    }

    /// The other prefixes of quotas and of tenants that cover some of the same names.
    pub fn overlapping_prefixes(&self, prefix: &str) -> Vec<String> {
        let of_users = self.roster().users.iter().filter_map(|user| Some(&user.rights.as_ref()?.prefix));
        let all = self.catalog.quotas.iter().map(|quota| &quota.prefix).chain(of_users);
        BTreeSet::from_iter(all.filter(|other| prefixes_overlap(prefix, other)))
            .into_iter()
            .cloned()
            .collect()
    }

    /// Refuses the command that has led from `before` to this state, if it takes a tenant further beyond a limit.
    pub(super) fn check_quotas(
        &self,
        before: &Self,
        command: &Command,
        touched: &Touched,
    ) -> Result<(), StateError> {
        // These finish or undo work that was admitted. A failover must not fail for a quota either.
        if self.catalog.quotas.is_empty()
            || matches!(
                command,
                Command::EndSnapshot(_)
                    | Command::EndTask(_)
                    | Command::ChangeMirror(_)
                    | Command::BeyondQuota(_)
            )
        {
            return Ok(());
        }
        let has_grown = |new: &&Volume| {
            before.map.volumes.get(&new.id).is_none_or(|old| {
                old.name != new.name
                    || old.size_bytes < new.size_bytes
                    || old.frozen.is_none() && new.frozen.is_some()
            })
        };
        let grown = touched.volumes.iter().filter_map(|id| self.map.volumes.get(id)).filter(has_grown);
        let mut names = Vec::from_iter(
            grown.map(|volume| self.store_of(volume.id).map_or(&volume.name, |store| &store.name)),
        );
        let inner = match command {
            Command::OnLiveNodes(outer) if self.feature_level() >= FeatureLevel::WHOLE_COPIES => {
                body(outer.command.as_deref())
            }
            _ => Some(command),
        };
        if let Some(Command::AddBucket(add)) = inner {
            names.extend(add.bucket.iter().map(|bucket| &bucket.name));
        }
        for quota in self
            .catalog
            .quotas
            .iter()
            .filter(|quota| names.iter().any(|name| name.starts_with(&quota.prefix)))
        {
            // The database of a file system takes space without a write of a client.
            let file_systems = |state: &Self| {
                state.file_systems_under(&quota.prefix).filter(|store| !store.is_snapshot()).count()
            };
            if quota.is_full && file_systems(self) > file_systems(before) {
                return Err(StateError::QuotaFull { prefix: quota.prefix.clone() });
            }
            let (old, new) = (before.provisions(&quota.prefix), self.provisions(&quota.prefix));
            for (what, old, needed, max) in [
                ("provisioned bytes", old.bytes, new.bytes, quota.provisioned_bytes_max),
                ("volumes, snapshots, buckets and file systems", old.names, new.names, quota.names_max),
            ] {
                if max != 0 && needed > max.max(old) {
                    return Err(StateError::QuotaExceeded {
                        prefix: quota.prefix.clone(),
                        what,
                        needed,
                        max,
                    });
                }
            }
        }
        Ok(())
    }

    /// Applies a command of an operator that no tenant may prevent, such as the snapshot of a backup.
    pub(super) fn beyond_quota(
        &mut self,
        outer: &BeyondQuota,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        self.execute(
            body(outer.command.as_deref()).ok_or(CommandError::Field { field: "command.body" })?,
            touched,
        )
    }

    pub(super) fn set_quota(
        &mut self,
        set: &SetTenantQuotaRequest,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        check_name("prefix", set.prefix.strip_suffix('/').unwrap_or(&set.prefix))?;
        for (value, min, unit) in [(set.iops_max, IOPS_MIN, "operations"), (set.rate_max, RATE_MIN, "bytes")]
        {
            if value.is_some_and(|value| value != 0 && !(min..=RATE_MAX).contains(&value)) {
                let problem = format!("its limit must be from {min} to {RATE_MAX} {unit} a second, or off");
                return Err(StateError::CatalogInvalid { what: "quota", name: set.prefix.clone(), problem });
            }
        }
        let old = self.quota(&set.prefix).cloned().unwrap_or_default();
        let used_bytes_max = set.used_bytes_max.unwrap_or(old.used_bytes_max);
        let new = TenantQuota {
            prefix: set.prefix.clone(),
            used_bytes_max,
            provisioned_bytes_max: set.provisioned_bytes_max.unwrap_or(old.provisioned_bytes_max),
            names_max: set.names_max.unwrap_or(old.names_max),
            iops_max: set.iops_max.unwrap_or(old.iops_max),
            rate_max: set.rate_max.unwrap_or(old.rate_max),
            lock_days_max: set.lock_days_max.unwrap_or(old.lock_days_max),
            is_full: old.is_full && (1..=old.used_bytes_max).contains(&used_bytes_max),
        };
        let quotas = &mut self.change_catalog(touched).quotas;
        match quotas.binary_search_by(|quota| quota.prefix.cmp(&set.prefix)) {
            Ok(index) => quotas[index] = new,
            Err(index) if quotas.len() < QUOTAS_MAX => quotas.insert(index, new),
            Err(_) => return Err(StateError::CatalogFull { what: "quotas", max: QUOTAS_MAX }),
        }
        Ok(Reply::Done)
    }

    pub(super) fn remove_quota(
        &mut self,
        remove: &DeleteTenantQuotaRequest,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        if self.quota(&remove.prefix).is_ok() {
            self.change_catalog(touched).quotas.retain(|quota| quota.prefix != remove.prefix);
        }
        Ok(Reply::Done)
    }

    pub(super) fn mark_quota(
        &mut self,
        mark: &MarkQuota,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let is_meant = |quota: &TenantQuota| {
            (&quota.prefix, quota.used_bytes_max, quota.is_full)
                == (&mark.prefix, mark.used_bytes_max, !mark.is_full)
        };
        if let Some(index) = self.catalog.quotas.iter().position(is_meant) {
            self.change_catalog(touched).quotas[index].is_full = mark.is_full;
        }
        Ok(Reply::Done)
    }
}
