//! Answers requests about the quotas of tenants, and runs the leader's rounds of `xsan_control_core::quotas`.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use xsan_control_core::quotas::Budget;
use xsan_control_core::state::command::Command;
use xsan_control_core::state::error::StateError;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::limits::NEW_STORE_BYTES;
use xsan_protocol::proto::{
    self, QuotaGrant, QuotaGrants, QuotaUse, Role, StoreKind, TenantQuota, TenantQuotaStatus,
};
use xsan_trust::Caller;

use super::Context;
use super::buckets::newest;
use super::error::ApiError;
use crate::dispatch::handlers;
use crate::observe::quotas::{self, Count};

const ROUND: Duration = Duration::from_millis(500);
/// Deletions and renames change the use without a write. A full tenant waits for them to be counted.
const COUNT_INTERVAL: Duration = Duration::from_secs(10);
const COUNT_INTERVAL_FULL: Duration = Duration::from_secs(2);

handlers! {
    SetTenantQuota => |node, r| set(node, r).await;
    ListTenantQuotas => |node, _| Ok(list(node).await);
    DeleteTenantQuota => |node, r| delete(node, r).await;
}

pub async fn set(
    context: &Context,
    request: proto::SetTenantQuotaRequest,
) -> Result<TenantQuotaStatus, ApiError> {
    if request.lock_days_max.is_some() {
        super::upgrade::check_level(
            &context.handle.state(),
            FeatureLevel::WHOLE_COPIES,
            "quotas can limit object lock",
        )?;
    }
    let command = Command::SetQuota(request.clone());
    let (mut state, _) = context.current().await?.tried(&command).map_err(ApiError::Refused)?;
    if !context.handle.is_trial() {
        context.handle.propose_and_apply(command).await?;
        // The gateways get their grants, and the services count the buckets.
        sleep(2 * ROUND).await;
        state = (*context.handle.state()).clone();
    }
    Ok(Count::take(context, &state).await.status(&state, state.quota(&request.prefix)?))
}

pub async fn list(context: &Context) -> proto::ListTenantQuotasReply {
    proto::ListTenantQuotasReply { quotas: quotas::list(context, &*newest(context).await).await }
}

pub async fn delete(
    context: &Context,
    request: proto::DeleteTenantQuotaRequest,
) -> Result<proto::DeleteTenantQuotaReply, ApiError> {
    context.current().await?.quota(&request.prefix)?;
    context.handle.propose_and_apply(Command::RemoveQuota(request)).await?;
    sleep(2 * ROUND).await;
    Ok(proto::DeleteTenantQuotaReply {})
}

/// Counts the quotas of a new store. Returns the number of all object stores below which they surely have room, or 0.
///
/// A database takes its space without a write of a client, and many nodes may create file systems at once.
pub async fn stores_max(context: &Context, (kind, name): (StoreKind, &str)) -> Result<u32, ApiError> {
    let covers = |quota: &&TenantQuota| quota.used_bytes_max != 0 && name.starts_with(&quota.prefix);
    if !context.handle.state().catalog().quotas.iter().any(|quota| covers(&quota)) {
        return Ok(0);
    }
    let state = newest(context).await;
    let is_new = state.catalog().store_named(kind, name).is_none();
    if kind == StoreKind::Objects && !(is_new && state.counts_for_tenants(name)) {
        return Ok(0);
    }
    let (count, mut fitting) = (Count::take(context, &state).await, u64::from(u16::MAX));
    for quota in state.catalog().quotas.iter().filter(covers) {
        let used =
            count.used_bytes(&state, &quota.prefix).0.saturating_add(count.due_bytes(&state, &quota.prefix));
        let (prefix, room) = (quota.prefix.clone(), quota.used_bytes_max.saturating_sub(used));
        if kind == StoreKind::Objects && room < NEW_STORE_BYTES {
            let (what, max) = ("bytes with the database of a further object store", quota.used_bytes_max);
            return Err(
                StateError::QuotaExceeded { prefix, what, needed: used + NEW_STORE_BYTES, max }.into()
            );
        } else if room == 0 && is_new {
            return Err(StateError::QuotaFull { prefix }.into());
        }
        let stores =
            if kind == StoreKind::Objects { room / NEW_STORE_BYTES } else { room.div_ceil(NEW_STORE_BYTES) };
        fitting = fitting.min(stores);
    }
    Ok(state.catalog().stores.len() as u32 + fitting as u32)
}

/// Refuses a full tenant a snapshot of a file system, after which its database grows. Operators still take their backups.
pub fn admit_file_snapshot(context: &Context, caller: &Caller, name: &str) -> Result<(), ApiError> {
    let state = context.handle.state();
    match state.catalog().quotas.iter().find(|quota| quota.is_full && name.starts_with(&quota.prefix)) {
        Some(full) if caller.role() == Role::Tenant => {
            Err(StateError::QuotaFull { prefix: full.prefix.clone() }.into())
        }
        _ => Ok(()),
    }
}

/// Keeps the quotas while this node leads.
pub async fn run(context: Context) {
    let (mut role, mut states) = (context.handle.watch_role(), context.handle.watch_state());
    while states.wait_for(|state| !state.catalog().quotas.is_empty()).await.is_ok() {
        context.handle.wait_until_leader(&mut role).await;
        let rounds = Rounds { context: &context, budgets: Mutex::default() };
        // A slow count must not delay the grants.
        tokio::select! {
            () = rounds.grant() => {}
            () = rounds.count() => {}
        }
        sleep(ROUND).await;
    }
}

struct Rounds<'a> {
    context: &'a Context,
    /// By prefix.
    budgets: Mutex<BTreeMap<String, Budget>>,
}

impl Rounds<'_> {
    fn budgets(&self) -> MutexGuard<'_, BTreeMap<String, Budget>> {
        self.budgets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns when this node no longer leads, or has told the gateways that no quota is left.
    async fn grant(&self) {
        let (mut uses, mut begun) = (HashMap::<String, Vec<QuotaUse>>::new(), Instant::now());
        while self.context.handle.leadership().is_some() {
            let state = self.context.handle.state();
            let seconds = std::mem::replace(&mut begun, Instant::now()).elapsed().as_secs_f64();
            let (mut earlier, mut grants) = (std::mem::take(&mut *self.budgets()), Vec::new());
            for quota in &state.catalog().quotas {
                let mut budget =
                    earlier.remove(&quota.prefix).filter(|_| quota.used_bytes_max != 0).unwrap_or_default();
                let grant =
                    budget.on_round(quota, uses.get(&quota.prefix).map_or(&[], Vec::as_slice), seconds);
                let file_volumes =
                    state.file_systems_under(&quota.prefix).map(|store| store.data_volume).collect();
                grants.push(QuotaGrant { file_volumes, ..grant });
                self.budgets().insert(quota.prefix.clone(), budget);
            }
            uses.clear();
            let real = self.context.handle.for_real().await;
            for one in quotas::exchange(self.context, &state, Some((real, QuotaGrants { grants }))).await.uses
            {
                uses.entry(one.prefix.clone()).or_default().push(one);
            }
            if state.catalog().quotas.is_empty() {
                return;
            }
            sleep_until(begun + ROUND).await;
        }
    }

    async fn count(&self) {
        let (mut counted, mut store_count) = (Instant::now(), 0);
        loop {
            let state = self.context.handle.state();
            let limited =
                Vec::from_iter(state.catalog().quotas.iter().filter(|quota| quota.used_bytes_max != 0));
            let is_due = |quota: &&TenantQuota| {
                counted.elapsed() >= if quota.is_full { COUNT_INTERVAL_FULL } else { COUNT_INTERVAL }
                    || self.budgets().get(&quota.prefix).is_none_or(|budget| budget.needs_count(quota))
            };
            // A new file system takes space that no gateway reports.
            let has_new_store = std::mem::replace(&mut store_count, state.catalog().stores.len())
                < state.catalog().stores.len();
            if limited.iter().any(|quota| has_new_store || is_due(quota)) {
                let count = Count::take(self.context, &state).await;
                counted = Instant::now();
                for quota in limited {
                    let (bytes, is_complete) = count.used_bytes(&state, &quota.prefix);
                    let mark = self.budgets().entry(quota.prefix.clone()).or_default().on_count(
                        quota,
                        bytes,
                        is_complete,
                    );
                    if let Some(mark) = mark
                        && let Err(error) =
                            self.context.handle.propose_and_apply(Command::MarkQuota(mark)).await
                    {
                        xsan_common::warn_limited!(
                            code = error.code().number(),
                            "the use of a quota is not recorded yet: {error}"
                        );
                    }
                }
            }
            sleep(ROUND / 2).await;
        }
    }
}
