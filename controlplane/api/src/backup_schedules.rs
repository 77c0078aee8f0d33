//! Answers requests about schedules of backups. `mirrors::driver` appoints their workers.

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::Command;
use xsan_control_core::state::error::{Refusal, StateError};
use xsan_control_raft::clock::unix_ms;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::health::with_remedy;
use xsan_protocol::map::Volume;
use xsan_protocol::objects::is_internal;
use xsan_protocol::proto::backup_command::Step;
use xsan_protocol::proto::{
    BackupCommand, BackupPlan, BackupSchedule, ListBackupSchedulesReply, SetBackupScheduleRequest, StoreKind,
};

use super::buckets::newest;
use super::error::ApiError;
use super::upgrade::check_level;
use super::{Context, find_volume};
use crate::dispatch::handlers;

type Answer = Result<ListBackupSchedulesReply, ApiError>;

handlers! {
    SetBackupSchedule => |node, r| set(node, r).await;
    ListBackupSchedules => |node, _| Ok(list(node).await);
    RunBackupSchedule => |node, r| run_now(node, &r.name).await;
    DeleteBackupSchedule => |node, r| delete(node, &r.name).await;
}

/// Returns the schedule afterwards, if it exists.
pub async fn commit(context: &Context, name: &str, step: Step) -> Answer {
    let command = BackupCommand { name: name.to_owned(), unix_ms: unix_ms(), step: Some(step) };
    context.handle.propose_and_apply(Command::ChangeBackup(command.into())).await?;
    let schedules =
        Vec::from_iter(context.handle.state().backup_schedule(name).map(BackupSchedule::without_secrets));
    Ok(ListBackupSchedulesReply { schedules, unix_ms: unix_ms(), is_unchanged: false })
}

/// Refuses a plan whose backups would fail, or could not be restored.
fn check(state: &ClusterState, plan: &BackupPlan) -> Result<(), ApiError> {
    let invalid = |problem| {
        Err(StateError::CatalogInvalid { what: "backup schedule", name: plan.name.clone(), problem }.into())
    };
    if plan.needs_whole_copies() {
        check_level(
            state,
            FeatureLevel::WHOLE_COPIES,
            "schedules can select guests, pools and prefixes, and keep periods",
        )?;
    }
    if let Some(pool) = plan.pools.iter().find(|pool| state.pool_parent(pool).is_none()) {
        return Err(StateError::PoolNotFound { pool: pool.clone() }.into());
    }
    for guest in plan.guests.iter().filter(|guest| *guest != BackupPlan::ALL_GUESTS) {
        state.guests().named(guest)?;
    }
    let phrase = &plan.passphrase;
    if phrase.trim_start_matches('\u{feff}').trim() != phrase || phrase.contains(char::is_control) {
        return invalid(
            "no key file can hold its passphrase; remove the control characters, and the blanks at its ends"
                .to_owned(),
        );
    } else if let Some(snapshot) = plan.volumes.iter().find(|source| source.contains('@')) {
        return invalid(format!("{snapshot} is a snapshot, which never changes; name its volume"));
    }
    for source in plan.volumes.iter().filter(|source| find_volume(state, source).is_err()) {
        let (code, noun, name, exists) = match (source.strip_suffix(':'), source.strip_suffix('/')) {
            (Some(name), _) => {
                (Code::FileSystemNotFound, "file system", name, state.catalog().file_system(name).is_some())
            }
            (_, Some(name)) => (Code::BucketNotFound, "bucket", name, state.catalog().bucket(name).is_some()),
            _ => return Err(ApiError::VolumeNotFound { name: source.clone() }),
        };
        if !exists {
            return Err(ApiError::Catalog { code, object: format!("{noun} {name}") });
        }
    }
    Ok(())
}

/// One of the encrypted sources that a plan covers now.
pub fn encrypted_source(state: &ClusterState, plan: &BackupPlan) -> Option<String> {
    let (map, catalog) = (state.map(), state.catalog());
    let is_of_guest = |volume: &Volume| {
        state.guests().of(volume.id).any(|guest| {
            plan.guests
                .iter()
                .any(|name| [BackupPlan::ALL_GUESTS, guest.name(), &guest.uuid].contains(&name.as_str()))
        })
    };
    let volumes = map.volumes.writable().filter(|volume| {
        map.pools[&state.destination(volume)].encrypted
            && !is_internal(&volume.name)
            && (plan.covers(&volume.name) || is_of_guest(volume))
    });
    let stores = catalog.stores.iter().filter(|store| !store.is_snapshot() && state.is_encrypted(store));
    let in_stores = stores.flat_map(|store| {
        let buckets = catalog.buckets_in(store.id).map(|bucket| format!("{}/", bucket.name));
        buckets.chain((store.kind() == StoreKind::Files).then(|| format!("{}:", store.name)))
    });
    volumes.map(|volume| volume.name.clone()).chain(in_stores.filter(|name| plan.covers(name))).next()
}

/// Refuses a plan that would now save an encrypted source without encryption. Each backup checks that again.
fn check_secrecy(state: &ClusterState, plan: &BackupPlan) -> Result<(), ApiError> {
    if !plan.passphrase.is_empty() || plan.allow_unencrypted != Some(false) {
        return Ok(());
    }
    let Some(source) = encrypted_source(state, plan) else { return Ok(()) };
    let (code, object) = (Code::BackupUnencrypted, format!("backup schedule {}", plan.name));
    let message = format!("{object}: {source} is encrypted, and its points would not be");
    Err(ApiError::Refused(Refusal { code, object, message }))
}

/// Gives a plan the values that its request has left to the cluster.
fn completed(state: &ClusterState, mut plan: BackupPlan, replaces: bool) -> BackupPlan {
    let old = state.backup_schedule(&plan.name).ok().and_then(|schedule| schedule.plan.as_ref());
    // The first backup has used up this option. The same command must still count as a repetition.
    if let Some(old) = old.filter(|_| !replaces) {
        plan.new_repository &= old.new_repository;
    }
    let kept = old.map_or(Some(false), |old| old.allow_unencrypted);
    // Only a replacement gives a schedule of an earlier release this setting.
    if plan.allow_unencrypted.is_none() || kept.is_none() && !replaces {
        plan.allow_unencrypted = kept;
    }
    plan
}

pub async fn set(context: &Context, request: SetBackupScheduleRequest) -> Answer {
    let (plan, replaces) = (request.plan.unwrap_or_default(), request.replaces);
    if !plan.guests.is_empty() {
        context.guests.await_records().await;
    }
    let state = context.current().await?;
    let mut plan = completed(&state, plan, replaces);
    check(&state, &plan)?;
    check_secrecy(&state, &plan)?;
    plan.allow_unencrypted.take_if(|_| state.feature_level() < FeatureLevel::SAFE_DEFAULTS);
    let (name, old) = (plan.name.clone(), state.backup_schedule(&plan.name).ok());
    if !replaces && old.is_some_and(|old| old.plan.as_ref() != Some(&plan)) {
        let object = format!("backup schedule {name}");
        let message = with_remedy(
            &format!("{object} exists already"),
            "choose another name, or change it with --replace",
        );
        return Err(ApiError::Refused(Refusal { code: Code::AlreadyExists, object, message }));
    }
    let is_unchanged =
        old.is_some_and(|old| old.plan.as_ref() == Some(&plan) && (old.former.is_empty() || !replaces));
    let step = Step::Set(SetBackupScheduleRequest { plan: Some(plan), replaces });
    Ok(ListBackupSchedulesReply { is_unchanged, ..commit(context, &name, step).await? })
}

/// The problem of a schedule whose node was given up.
fn orphaned(state: &ClusterState, schedule: &BackupSchedule) -> Option<String> {
    let node = &schedule.plan.as_ref()?.node;
    let remedy = "give it another --node with xsan-cli backup schedule create --replace";
    (!node.is_empty() && state.map().node_named(node).is_none())
        .then(|| with_remedy(&format!("its node {node} has left the cluster"), remedy))
}

/// Why the next backup cannot begin, or else why the last one has failed. Empty: there is no problem.
pub fn problem(state: &ClusterState, schedule: &BackupSchedule) -> String {
    orphaned(state, schedule).unwrap_or_else(|| schedule.problem.clone())
}

pub async fn list(context: &Context) -> ListBackupSchedulesReply {
    let state = newest(context).await;
    let view =
        |one: &BackupSchedule| BackupSchedule { problem: problem(&state, one), ..one.without_secrets() };
    let schedules = state.catalog().backups.iter().map(view).collect();
    ListBackupSchedulesReply { schedules, unix_ms: unix_ms(), is_unchanged: false }
}

pub async fn run_now(context: &Context, name: &str) -> Answer {
    let state = context.current().await?;
    if let Some(problem) = orphaned(&state, state.backup_schedule(name)?) {
        let object = format!("backup schedule {name}");
        let message = format!("{object}: {problem}");
        return Err(ApiError::Refused(Refusal { code: Code::NodeNotFound, object, message }));
    }
    commit(context, name, Step::RunNow(true)).await
}

pub async fn delete(context: &Context, name: &str) -> Answer {
    commit(context, name, Step::Delete(true)).await
}
