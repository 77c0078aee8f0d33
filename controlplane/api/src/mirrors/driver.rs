//! Hears the peers, and commits the steps of mirrors and of backups that are due, while this node leads.
//!
//! Each peer and each mirror has a task of its own, so that a slow one delays no other.
//! A step is first tried on a copy of the state. A refusal is recorded once, and does not fill Raft's log.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use xsan_control_core::state::command::Command;
use xsan_control_core::state::error::StateError;
use xsan_control_core::state::mirrors::{bounded, check_summary};
use xsan_control_core::state::{ClusterState, Departure};
use xsan_control_raft::clock::unix_ms;
use xsan_protocol::error::Code;
use xsan_protocol::ids::{NodeId, VolumeId};
use xsan_protocol::proto::change_roster::Change;
use xsan_protocol::proto::mirror_command::{Hear, Step};
use xsan_protocol::proto::{Mirror, ReadMirrorsReply, Site, backup_command};

use super::{command, command_at, commit, try_step, would_change};
use crate::error::ApiError;
use crate::observe::fan_out;
use crate::peers::link::{NEWS_PAUSE, NEWS_WAIT, PeerLink};
use crate::schedule::Clock;
use crate::{Context, backup_schedules};

/// Steps that depend on the time are at most this late.
const TICK: Duration = Duration::from_millis(500);
/// The pause after a step that was refused.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, PartialEq, Eq, Hash)]
enum Subject {
    Peer(String),
    Mirror(u64),
    Backups,
}

fn subjects(state: &ClusterState) -> Vec<Subject> {
    let peers = state.roster().peers.iter().map(|peer| Subject::Peer(peer.name.clone()));
    let backups = (!state.catalog().backups.is_empty()).then_some(Subject::Backups);
    peers.chain(state.mirrors().iter().map(|mirror| Subject::Mirror(mirror.id))).chain(backups).collect()
}

pub async fn run(context: &Context) {
    let (mut role, mut states) = (context.handle.watch_role(), context.handle.watch_state());
    let (mut tasks, mut running) = (JoinSet::new(), HashMap::<Subject, AbortHandle>::new());
    loop {
        let state = states.borrow_and_update().clone();
        let wanted = if role.leads() { subjects(&state) } else { Vec::new() };
        running.extract_if(|subject, _| !wanted.contains(subject)).for_each(|(_, task)| task.abort());
        while tasks.try_join_next().is_some() {}
        for subject in wanted {
            running.entry(subject.clone()).or_insert_with(|| match subject {
                Subject::Peer(name) => tasks.spawn(keep_hearing(context.clone(), name)),
                Subject::Mirror(id) => tasks.spawn(keep_stepping(context.clone(), id)),
                Subject::Backups => tasks.spawn(keep_backing_up(context.clone())),
            });
        }
        tokio::select! {
            Ok(()) = states.changed() => {}
            () = context.handle.role_changed(&mut role) => {}
        }
    }
}

/// The peer answers as soon as its mirrors change. A silent peer is asked once in `NEWS_WAIT`.
async fn keep_hearing(context: Context, peer: String) {
    let (mut link, mut known) = (PeerLink::new(&context), 0);
    loop {
        let (before, started, mut pause) = (context.handle.state(), Instant::now(), NEWS_WAIT);
        if let Ok(site) = before.peer(&peer) {
            let answer = link.read_through_any(&context, site, known).await;
            match record_answer(&context, &before, site, answer, &mut context.handle.state()).await {
                Ok(reply) if ![0, known].contains(&reply.digest) => {
                    (known, pause) = (reply.digest, NEWS_PAUSE)
                }
                Ok(_) => {}
                Err(error) => {
                    known = 0;
                    tracing::debug!("the mirrors with peer {peer} are not up to date: {error}");
                }
            }
        }
        sleep_until(started + pause).await;
    }
}

/// Asks a peer, and commits its answer or its silence. Any node may do that at any time.
///
/// `state` shows the answer afterwards. In a dry run, it is a copy.
pub async fn hear(
    context: &Context,
    link: &mut PeerLink,
    peer: &str,
    state: &mut Arc<ClusterState>,
) -> Result<ReadMirrorsReply, ApiError> {
    let before = context.handle.state();
    let site = before.peer(peer)?;
    record_answer(context, &before, site, link.read(site).await, state).await
}

/// `before`: the state in which the peer was asked.
async fn record_answer(
    context: &Context,
    before: &ClusterState,
    site: &Site,
    answer: Result<ReadMirrorsReply, ApiError>,
    state: &mut Arc<ClusterState>,
) -> Result<ReadMirrorsReply, ApiError> {
    let peer = site.name.as_str();
    *state = context.handle.state();
    let mut problems = BTreeMap::new();
    if let Ok(reply) = &answer {
        if reply.nodes != site.nodes {
            let change = Change::SetPeerNodes(Site { nodes: reply.nodes.clone(), ..site.clone() });
            let command = xsan_control_runtime::security::command(change);
            if !before.clone().apply(&command).1.is_empty() {
                record(context, state, command).await?;
            }
        }
        for summary in &reply.mirrors {
            let own = state.mirrors().with_id(summary.id);
            if own.is_some_and(|own| own.seen.as_ref() == Some(summary) && own.link_problem.is_empty()) {
                continue;
            }
            let step = Step::Hear(Hear { peer: peer.to_owned(), summary: Some(summary.clone()) });
            let tried = check_summary(summary).map_err(ApiError::from);
            match tried.and_then(|()| try_step(context, state, (summary.id, 0), step.clone())) {
                Ok(true) => record(context, state, command(context, (summary.id, 0), step)).await?,
                Ok(false) => {}
                Err(error) => {
                    xsan_common::warn_limited!("a mirror of peer {peer} is refused: {error}");
                    problems.insert(summary.id, format!("the answer of peer {peer} is refused: {error}"));
                }
            }
        }
    }
    for mirror in before.mirrors().iter().filter(|mirror| mirror.peer == peer) {
        let problem = match &answer {
            Err(error) => error.to_string(),
            Ok(reply) if reply.mirrors.iter().any(|summary| summary.id == mirror.id) => {
                let Some(problem) = problems.remove(&mirror.id) else { continue };
                problem
            }
            Ok(_) if mirror.seen.is_none() => String::new(),
            Ok(_) => format!("peer {peer} no longer has this mirror; delete it, and create it again"),
        };
        if bounded(&problem) != mirror.link_problem {
            record(context, state, command(context, (mirror.id, 0), Step::SetLinkProblem(problem))).await?;
        }
    }
    answer
}

async fn record(context: &Context, state: &mut Arc<ClusterState>, command: Command) -> Result<(), ApiError> {
    if context.handle.is_trial() {
        *state = Arc::new(state.tried(&command).map_err(ApiError::Refused)?.0);
    } else {
        let committed = context.handle.propose_and_apply(command).await;
        *state = context.handle.state();
        committed?;
    }
    Ok(())
}

/// The nodes whose xsan-meta can work. `None`: this leader does not know yet which nodes are up.
fn workers(context: &Context, state: &ClusterState) -> Option<Vec<u32>> {
    context.handle.leadership().filter(|leadership| leadership.may_grant)?;
    let health = context.leader.health(xsan_control_raft::clock::now());
    let is_up = |node: &u32| health.iter().any(|one| one.node == *node && one.up);
    let mut all = Vec::from_iter(state.catalog().processes.iter().map(|process| process.node).filter(is_up));
    all.sort_unstable();
    let stays = |node: &u32| {
        !state.nodes().is_in_maintenance(NodeId(*node))
            && state.nodes().departure(NodeId(*node)) == Departure::Stays
    };
    if all.iter().any(stays) {
        all.retain(stays);
    }
    Some(all)
}

async fn keep_stepping(context: Context, id: u64) {
    let (mut states, mut last_role, mut clock) = (context.handle.watch_state(), None, None);
    loop {
        clock = Clock::refresh(clock, &context).await;
        let state = states.borrow_and_update().clone();
        if let Some((mirror, workers)) = state.mirrors().with_id(id).zip(workers(&context, &state)) {
            if last_role.replace(mirror.role()).is_some_and(|last| last != mirror.role()) {
                let message = format!(
                    "this site is now {} for mirror {}, in term {}",
                    mirror.role().name(),
                    mirror.name,
                    mirror.term
                );
                context.leader.add_event("mirror-role", format!("mirror {}", mirror.name), message);
            }
            let problem = match take_step(&context, &state, mirror, &workers, clock).await {
                Ok(true) => continue,
                Ok(false) => String::new(),
                Err(ApiError::Refused(refusal)) if refusal.code != Code::Busy => {
                    let prefix = format!("mirror {}: ", mirror.name);
                    let problem = refusal.message.strip_prefix(&prefix).unwrap_or(&refusal.message);
                    match refusal.code {
                        // Its text has the remedy.
                        Code::MirrorRefused => bounded(problem),
                        code => bounded(&xsan_protocol::health::advise(code, problem, code.remedy())),
                    }
                }
                Err(_) => mirror.problem.clone(),
            };
            // A failure shows in the next round too.
            if problem != mirror.problem {
                let _ = commit(&context, (id, 0), Step::SetProblem(problem.clone())).await;
            }
            if !problem.is_empty() {
                sleep(RETRY_INTERVAL).await;
            }
        }
        let _ = timeout(TICK, states.changed()).await;
    }
}

/// Returns whether a step was committed.
async fn take_step(
    context: &Context,
    state: &ClusterState,
    mirror: &Mirror,
    workers: &[u32],
    clock: Option<Clock>,
) -> Result<bool, ApiError> {
    let refused = |problem| StateError::MirrorRefused { name: mirror.name.clone(), problem };
    let now = clock.ok_or_else(|| refused(format!("{}; {}", Clock::PROBLEM, Clock::REMEDY)))?.now();
    let Some(step) = state.due_step(mirror, now, workers) else { return Ok(false) };
    let command = command_at(context, (mirror.id, mirror.term), step.clone(), now);
    if !would_change(state, &command)? {
        return Ok(false);
    }
    if let Step::Stabilize(point) = step {
        let snapshots =
            mirror.point(point).into_iter().flat_map(|point| &point.copies).flat_map(|copy| &copy.snapshots);
        let volumes =
            Vec::from_iter(snapshots.filter_map(|id| state.map().volumes[&VolumeId(*id)].snapshot_of));
        if join_all(volumes.into_iter().map(|volume| fan_out::flush(context, volume))).await.contains(&false)
        {
            let problem = "its new point cannot be flushed, because too many nodes are down".to_owned();
            return Err(refused(problem).into());
        }
    }
    context.handle.propose_and_apply(command).await?;
    Ok(true)
}

async fn keep_backing_up(context: Context) {
    loop {
        let state = context.handle.state();
        let workers = workers(&context, &state);
        for (schedule, workers) in
            state.catalog().backups.iter().filter_map(|one| Some((one, workers.as_ref()?)))
        {
            if let Some(node) = state.due_backup(schedule, unix_ms(), workers)
                && let Err(error) =
                    backup_schedules::commit(&context, schedule.name(), backup_command::Step::Appoint(node))
                        .await
            {
                tracing::debug!("backup schedule {} has no worker yet: {error}", schedule.name());
            }
        }
        sleep(TICK).await;
    }
}
