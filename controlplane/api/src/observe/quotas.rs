//! The use of the quotas of tenants: the reports of the gateways, and the counts of their space.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use xsan_common::config::size::Size;
use xsan_common::rates::tenants::GRANTS_VALID_NS;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::error::Refusal;
use xsan_control_core::timing::META_SILENT_MAX;
use xsan_control_raft::trial::Real;
use xsan_protocol::error::Code;
use xsan_protocol::health::Check;
use xsan_protocol::ids::{Lineage, VolumeId};
use xsan_protocol::limits::NEW_STORE_BYTES;
use xsan_protocol::map::{Node, Volume};
use xsan_protocol::proto::link_message::Body;
use xsan_protocol::proto::{QuotaGrants, QuotaReports, TenantQuota, TenantQuotaStatus};

use super::Context;
use super::usage::Usage;

/// A silent node must not delay the grants of the others for long.
const ANSWER_WAIT: Duration = Duration::from_millis(800);

/// Passes grants and reports between the leader and this host's xsan-meta and mounts. Clones share them.
#[derive(Clone, Default)]
pub struct Exchange(Arc<Mutex<Exchanged>>);

#[derive(Default)]
struct Exchanged {
    grants: Option<(Instant, QuotaGrants)>,
    /// By reporter.
    reports: HashMap<u64, (Instant, QuotaReports)>,
}

impl Exchange {
    fn lock(&self) -> MutexGuard<'_, Exchanged> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.grants.take_if(|(time, _)| time.elapsed() >= Duration::from_nanos(GRANTS_VALID_NS));
        all.reports.retain(|_, (time, _)| time.elapsed() < META_SILENT_MAX);
        all
    }

    pub fn grants(&self) -> Option<QuotaGrants> {
        self.lock().grants.as_ref().map(|(_, grants)| grants.clone())
    }

    pub fn on_report(&self, reporter: u64, report: QuotaReports) {
        self.lock().reports.insert(reporter, (Instant::now(), report));
    }
}

fn joined(reports: impl Iterator<Item = QuotaReports>) -> QuotaReports {
    reports.fold(QuotaReports::default(), |mut all, one| {
        all.uses.extend(one.uses);
        all.bucket_bytes.extend(one.bucket_bytes);
        all
    })
}

/// Gives this host's gateways their grants, and returns their reports.
pub async fn exchange_locally(context: &Context, grants: Option<(Real, QuotaGrants)>) -> QuotaReports {
    let mut of_data = None;
    if let Some((real, grants)) = grants {
        context.quotas.lock().grants = Some((Instant::now(), grants.clone()));
        if let Ok(Body::QuotaReports(report)) =
            context.link.change(real, Body::QuotaGrants(grants), ANSWER_WAIT / 2).await
        {
            of_data = Some(report);
        }
    }
    joined(context.quotas.lock().reports.values().map(|(_, report)| report.clone()).chain(of_data))
}

/// Like `exchange_locally`, with all nodes that answer.
pub async fn exchange(
    context: &Context,
    state: &ClusterState,
    grants: Option<(Real, QuotaGrants)>,
) -> QuotaReports {
    let ask = async |node: &Node| {
        if node.id == context.handle.node() {
            return Some(exchange_locally(context, grants.clone()).await);
        }
        context.nodes.exchange_quotas(node, grants.clone(), ANSWER_WAIT).await
    };
    joined(join_all(state.map().nodes.values().map(ask)).await.into_iter().flatten())
}

/// One count of all space.
pub struct Count {
    usage: Usage,
    has_all_groups: bool,
    reports: QuotaReports,
}

impl Count {
    pub async fn take(context: &Context, state: &ClusterState) -> Self {
        let ((usage, has_all_groups), reports) =
            tokio::join!(Usage::count_at_least(context), exchange(context, state, None));
        Self { usage, has_all_groups, reports }
    }

    /// The used bytes under a prefix, and whether all its parts were counted.
    pub fn used_bytes(&self, state: &ClusterState, prefix: &str) -> (u64, bool) {
        let (map, catalog) = (state.map(), state.catalog());
        let mut lineages = BTreeMap::<Lineage, Vec<&Volume>>::new();
        state
            .volumes_under(prefix)
            .for_each(|volume| lineages.entry(volume.lineage).or_default().push(volume));
        let of_files =
            state.file_systems_under(prefix).flat_map(|store| [store.metadata_volume, store.data_volume]);
        for volume in of_files.filter_map(|id| map.volumes.get(&VolumeId(id))) {
            lineages.insert(volume.lineage, map.volumes.of_lineage(volume.lineage).collect());
        }
        let mut parts =
            Vec::from_iter(lineages.iter().map(|(lineage, own)| self.of_lineage(state, *lineage, own)));
        // The buckets count the objects in a database.
        parts.push(Some(state.object_stores_under(prefix).count() as u64 * NEW_STORE_BYTES));
        // The standby of a mirror has no service that could count.
        let buckets = catalog.buckets_with_prefix(prefix).iter();
        let served =
            buckets.filter(|bucket| catalog.store(bucket.store).is_some_and(|store| !store.is_standby));
        parts.extend(served.map(|bucket| self.reports.bucket_bytes.get(&bucket.name).copied()));
        parts.extend(
            self.reports.uses.iter().filter(|one| one.prefix == prefix).map(|one| Some(one.upload_bytes)),
        );
        (
            parts.iter().flatten().copied().fold(0, u64::saturating_add),
            !parts.contains(&None) && (self.has_all_groups || lineages.is_empty()),
        )
    }

    /// The space that the databases of new file systems under a prefix are about to take.
    pub fn due_bytes(&self, state: &ClusterState, prefix: &str) -> u64 {
        let stores = state.file_systems_under(prefix).filter(|store| !store.is_snapshot());
        let databases = stores.filter_map(|store| state.map().volumes.get(&VolumeId(store.metadata_volume)));
        databases
            .map(|volume| {
                NEW_STORE_BYTES.saturating_sub(self.usage.stored_bytes(volume.lineage).unwrap_or(0))
            })
            .sum()
    }

    /// Refuses the copy of a leaving volume if its tenant then has more than the quota: shared layers count twice.
    pub fn refuse_copy(&self, state: &ClusterState, leaving: &Volume) -> Option<Refusal> {
        let quotas = state.catalog().quotas.iter().filter(|quota| quota.used_bytes_max != 0);
        quotas.filter(|quota| leaving.name.starts_with(&quota.prefix)).find_map(|quota| {
            let own = state.volumes_under(&quota.prefix).filter(|one| one.lineage == leaving.lineage);
            let all = Vec::from_iter(own);
            let (part, rest): (Vec<&Volume>, Vec<&Volume>) = all.iter().partition(|one| one.is_leaving);
            let [all, part, rest] = [all, part, rest].map(|own| self.of_layers(state, leaving.lineage, &own));
            let added = (part? + rest?).saturating_sub(all?);
            let free = quota.used_bytes_max.saturating_sub(self.used_bytes(state, &quota.prefix).0);
            let object = format!("volume {}", leaving.name);
            let (needed, left) = (Size(added), Size(free));
            let message = format!(
                "the copy of {object} needs up to {needed}, and the quota of {} leaves {left}",
                quota.prefix
            );
            (added > free).then_some(Refusal { code: Code::TenantFull, object, message })
        })
    }

    /// The points of a mirror belong to the operator. Beside them, no more counts than the tenant can read.
    fn of_lineage(&self, state: &ClusterState, lineage: Lineage, own: &[&Volume]) -> Option<u64> {
        let all = self.of_layers(state, lineage, own)?;
        let is_point = |one: &Volume| one.snapshot_of.is_some() && state.mirrors().of(one.id).is_some();
        if !own.iter().any(|one| is_point(one)) {
            return Some(all);
        }
        let read = own.iter().filter(|one| !is_point(one)).map(|one| self.usage.used_bytes(one));
        Some(read.sum::<Option<u64>>().map_or(all, |read| read.min(all)))
    }

    /// In a lineage with volumes of others, the layers count that the own volumes and snapshots build on.
    fn of_layers(&self, state: &ClusterState, lineage: Lineage, own: &[&Volume]) -> Option<u64> {
        let to = state.map().moves.get(&lineage).filter(|one| one.marks.is_none() || one.stage.is_split());
        let moved = to.and_then(|one| self.usage.stored_bytes(one.to));
        let stored = self.usage.stored_bytes(lineage)? + moved.unwrap_or(0);
        if own.len() == state.map().volumes.of_lineage(lineage).count() {
            return Some(stored);
        }
        let mut layers = BTreeSet::new();
        for volume in own {
            let mut next = Some(volume.top);
            while let Some(layer) = next.filter(|layer| layers.insert(*layer)) {
                next = state.map().layers.parent(lineage, layer);
            }
        }
        layers.into_iter().map(|layer| self.usage.held_bytes(lineage, layer)).sum()
    }

    pub fn status(&self, state: &ClusterState, quota: &TenantQuota) -> TenantQuotaStatus {
        let ((used_bytes, is_complete), provisions) =
            (self.used_bytes(state, &quota.prefix), state.provisions(&quota.prefix));
        TenantQuotaStatus {
            quota: Some(quota.clone()),
            used_bytes: is_complete.then_some(used_bytes),
            provisioned_bytes: provisions.bytes,
            names: provisions.names,
            overlaps: state.overlapping_prefixes(&quota.prefix),
        }
    }
}

pub async fn list(context: &Context, state: &ClusterState) -> Vec<TenantQuotaStatus> {
    if state.catalog().quotas.is_empty() {
        return Vec::new();
    }
    let count = Count::take(context, state).await;
    state.catalog().quotas.iter().map(|quota| count.status(state, quota)).collect()
}

pub fn findings(state: &ClusterState) -> Vec<(Check, String, String, String)> {
    let finding = |quota: &TenantQuota| {
        (
            Check::QuotaFull,
            format!("quota {}", quota.prefix),
            format!("its {} are used up", Size(quota.used_bytes_max)),
            Check::QuotaFull.remedy().replace("PREFIX", &quota.prefix),
        )
    };
    state.catalog().quotas.iter().filter(|quota| quota.is_full).map(finding).collect()
}
