//! Answers requests about mirrors. `xsan_control_core::state::mirrors` has the rules.
//!
//! - `driver` hears the peers and commits the steps that are due, while this node leads.
//! - `failover` promotes, demotes and rejoins. `guests` reads the definitions of guests from libvirt.
//! - `start` asks the peers before this node opens a mirrored volume.

mod driver;
pub(super) mod failover;
pub(super) mod guests;
mod start;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, Reply};
use xsan_control_core::state::error::{Refusal, StateError};
use xsan_control_raft::clock::unix_ms;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::health::with_remedy;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::proto::change_mirror_request::Change;
use xsan_protocol::proto::mirror_command::{Create, Step};
use xsan_protocol::proto::{self, Mirror, MirrorCommand, MirrorPoint, MirrorStatus, StoreKind};

use super::buckets::newest;
use super::error::ApiError;
use super::upgrade::check_level;
use super::{Context, mounts};
use crate::dispatch::handlers;
use crate::observe::mirrors::status;

/// How long a command waits while its mirror takes a point.
const BUSY_WAIT: Duration = Duration::from_secs(8);
const BUSY_PAUSE: Duration = Duration::from_millis(100);

handlers! {
    DemoteMirror => |node, r, by| failover::demote(node, &by.caller, r).await;
    CreateMirror => |node, r| create(node, r).await;
    ListMirrors => |node, r| list(node, &r.name).await;
    ChangeMirror => |node, r| change(node, r).await;
    PromoteMirror => |node, r| failover::promote(node, r).await;
    RejoinMirror => |node, r| failover::rejoin(node, r).await;
    DeleteMirror => |node, r| delete(node, r).await;
    GetMirrorGuest => |node, r| guests::definition(node, r).await;
}

/// Runs the tasks of a node for mirrors and for schedules of backups. Never returns.
pub async fn run(context: Context) {
    tokio::join!(driver::run(&context), guests::refresh(&context), start::ask_peers(&context));
}

fn command(context: &Context, mirror: (u64, u64), step: Step) -> Command {
    command_at(context, mirror, step, unix_ms())
}

fn command_at(context: &Context, (id, term): (u64, u64), step: Step, unix_ms: u64) -> Command {
    let command = MirrorCommand {
        id,
        term,
        unix_ms,
        request: xsan_common::host::random::number(),
        default_replica_count: context.default_replica_count().into(),
        step: Some(step),
    };
    Command::ChangeMirror(command.into())
}

/// Applies a step to a copy of the state. Returns whether it would change anything.
fn try_step(
    context: &Context,
    state: &ClusterState,
    mirror: (u64, u64),
    step: Step,
) -> Result<bool, ApiError> {
    would_change(state, &command(context, mirror, step))
}

fn would_change(state: &ClusterState, command: &Command) -> Result<bool, ApiError> {
    match state.clone().apply(command) {
        (Reply::Refused(refusal), _) => Err(ApiError::Refused(refusal)),
        (_, touched) => Ok(!touched.is_empty()),
    }
}

/// Commits a step of the mirror with this id and term. Returns a state that shows it.
pub(super) async fn commit(
    context: &Context,
    mirror: (u64, u64),
    step: Step,
) -> Result<Arc<ClusterState>, ApiError> {
    context.handle.propose_and_apply(command(context, mirror, step)).await?;
    Ok(context.handle.state())
}

/// Like `commit`, for an operator: waits while the mirror is busy.
async fn commit_when_idle(
    context: &Context,
    mirror: (u64, u64),
    step: Step,
) -> Result<Arc<ClusterState>, ApiError> {
    let deadline = Instant::now() + BUSY_WAIT;
    loop {
        match commit(context, mirror, step.clone()).await {
            Err(error) if error.code() == Code::Busy && Instant::now() < deadline => sleep(BUSY_PAUSE).await,
            result => return result,
        }
    }
}

fn status_of(state: &ClusterState, name: &str) -> Result<MirrorStatus, ApiError> {
    Ok(status(state, state.mirrors().named(name)?, unix_ms()))
}

/// The copies of a rehearsal have names that end with `-test`, and so may have the prefix of a tenant.
fn check_no_tenant_gains(state: &ClusterState, mirror: &Mirror, point: &MirrorPoint) -> Result<(), ApiError> {
    for item in &point.content().items {
        let buckets = item.buckets.iter().map(|bucket| bucket.name.as_str());
        for name in item.name.split('/').take(1).chain(buckets) {
            let gains = |prefix: &&str| {
                format!("{name}-test/").starts_with(prefix) && !format!("{name}/").starts_with(prefix)
            };
            if let Some(prefix) = state.roster().tenant_prefixes().find(gains) {
                let object = format!("mirror {}", mirror.name);
                let message = with_remedy(
                    &format!("{object}: the copy {name}-test would belong to the tenant {prefix}"),
                    &format!("give {name} another name, or take it out of the mirror"),
                );
                return Err(ApiError::Refused(Refusal { code: Code::PrefixTaken, object, message }));
            }
        }
    }
    Ok(())
}

/// Finds a point by its name, which may have that of a volume before it. An empty name means the newest usable one.
fn find_point<'a>(
    state: &'a ClusterState,
    mirror: &'a Mirror,
    name: &str,
) -> Result<&'a MirrorPoint, ApiError> {
    let own = name.rsplit('@').next().unwrap_or_default();
    let (found, problem) = match own {
        "" => {
            let damaged = mirror.history().next_back().map(|point| &point.content().name);
            let hint = damaged.map(|name| format!("; to use a damaged one, give --point {name}"));
            let problem = format!("this site has no complete point{}", hint.unwrap_or_default());
            (state.usable_points(mirror).next_back(), problem)
        }
        _ => (
            mirror.points.iter().find(|point| point.content().name == own),
            format!("this site has no point {own}"),
        ),
    };
    Ok(found.ok_or(StateError::MirrorRefused { name: mirror.name.clone(), problem })?)
}

/// Refuses to stop or delete file systems that are mounted. A mount may have writes that it has not sent.
async fn check_unmounted(context: &Context, state: &ClusterState, volumes: Vec<u32>) -> Result<(), ApiError> {
    for id in volumes {
        let store = state.store_of(VolumeId(id)).filter(|store| store.data_volume == id && !store.is_standby);
        if let Some(store) = store.filter(|store| store.kind() == StoreKind::Files) {
            mounts::check_unmounted(context, &store.name).await?;
        }
    }
    Ok(())
}

/// Refuses the options that the state ignores until the upgrade is finished.
fn check_options(
    context: &Context,
    selection: Option<&proto::MirrorSelection>,
    settings: Option<&proto::MirrorSettingsChange>,
) -> Result<(), ApiError> {
    let has_calendar =
        settings.is_some_and(|one| one.keep_daily.or(one.keep_weekly).or(one.keep_monthly).is_some());
    if has_calendar || selection.is_some_and(|one| one.patterns.is_some()) {
        check_level(
            &context.handle.state(),
            FeatureLevel::WHOLE_COPIES,
            "mirrors can select prefixes, and keep periods",
        )?;
    }
    Ok(())
}

pub async fn create(
    context: &Context,
    request: proto::CreateMirrorRequest,
) -> Result<MirrorStatus, ApiError> {
    let proto::CreateMirrorRequest { name, peer, selection, settings } = request;
    check_options(context, selection.as_ref(), settings.as_ref())?;
    let (members, left_out) = guests::expand(context, selection.unwrap_or_default()).await?;
    let state = context.current().await?;
    // A repeated command adds the members that are missing.
    let state = match state
        .mirrors()
        .named(&name)
        .ok()
        .filter(|old| old.peer == peer && old.is_founder && old.term == 1)
    {
        Some(old) => {
            // A refusal of the members must leave the settings alone.
            try_step(context, &state, (old.id, old.term), Step::Add(members.clone()))?;
            commit(context, (old.id, old.term), Step::Set(settings.unwrap_or_default())).await?;
            commit(context, (old.id, old.term), Step::Add(members)).await?
        }
        None => {
            let new = Create { name: name.clone(), peer, settings, members: Some(members) };
            commit(context, (xsan_common::host::random::number(), 0), Step::Create(new)).await?
        }
    };
    Ok(MirrorStatus { left_out, ..status_of(&state, &name)? })
}

pub async fn list(context: &Context, name: &str) -> Result<proto::ListMirrorsReply, ApiError> {
    let state = newest(context).await;
    let mut mirrors = match name {
        "" => state.mirrors().iter().map(|mirror| status(&state, mirror, unix_ms())).collect(),
        name => vec![status_of(&state, name)?],
    };
    mirrors.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(proto::ListMirrorsReply { mirrors })
}

pub async fn change(
    context: &Context,
    request: proto::ChangeMirrorRequest,
) -> Result<MirrorStatus, ApiError> {
    let (state, name, mut left_out) = (context.current().await?, request.name, Vec::new());
    let mirror = state.mirrors().named(&name)?;
    let invalid = || ApiError::Invalid { field: "change", object: format!("mirror {name}") };
    let step = match request.change.ok_or_else(invalid)? {
        Change::Set(change) => check_options(context, None, Some(&change)).map(|()| Step::Set(change))?,
        Change::Add(selection) => {
            check_options(context, Some(&selection), None)?;
            let members;
            (members, left_out) = guests::expand(context, selection).await?;
            Step::Add(members)
        }
        Change::Remove(selection) => {
            check_options(context, Some(&selection), None).map(|()| Step::Remove(selection))?
        }
        Change::Sync(_) => Step::AskForPoint(true),
        Change::Verify(_) => Step::Verify(true),
        Change::Forget(point) => Step::Forget(find_point(&state, mirror, &point)?.id()),
        // A repeated command must not ask for a point that has arrived since.
        Change::Rehearse(point) if point.is_empty() && mirror.rehearsal.is_some() => {
            return status_of(&state, &name);
        }
        Change::Rehearse(point) => {
            let point = find_point(&state, mirror, &point)?;
            check_no_tenant_gains(&state, mirror, point)?;
            Step::Rehearse(point.id())
        }
        Change::EndRehearsal(_) => {
            check_unmounted(context, &state, mirror.rehearsal.clone().unwrap_or_default().volumes).await?;
            Step::EndRehearsal(true)
        }
    };
    let state = commit_when_idle(context, (mirror.id, mirror.term), step).await?;
    Ok(MirrorStatus { left_out, ..status_of(&state, &name)? })
}

pub async fn delete(
    context: &Context,
    request: proto::DeleteMirrorRequest,
) -> Result<proto::DeleteMirrorReply, ApiError> {
    let state = context.current().await?;
    let mirror = state.mirrors().named(&request.name)?;
    commit_when_idle(context, (mirror.id, mirror.term), Step::Delete(request.force)).await?;
    Ok(proto::DeleteMirrorReply {})
}
