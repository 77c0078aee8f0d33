//! Answers requests about long work (see `state::tasks`).

use std::time::Duration;

use xsan_control_core::state::Departure;
use xsan_control_core::state::command::{Command, LeaveNode, Reply};
use xsan_control_core::state::uses::Intent;
use xsan_control_core::timing::TASK_DOUBT_AFTER;
use xsan_control_raft::clock::unix_ms;
use xsan_protocol::backoff::Backoff;
use xsan_protocol::error::Code;
use xsan_protocol::ids::{NodeId, VolumeId};
use xsan_protocol::proto::change_in_task_request::Change;
use xsan_protocol::proto::command::{BeginTask, CancelMove, EndTask, ReportTask};
use xsan_protocol::proto::{self, TaskEnding, TaskKind, TaskOutcome};

use super::error::ApiError;
use super::{Context, placing, policy, snapshot, volumes};
use crate::dispatch::handlers;
use crate::observe::survey::Survey;
use crate::observe::tasks;

/// Characters of a task's description that are kept.
const DETAIL_MAX: usize = 200;
/// The end of a task waits for its snapshot, which takes a moment.
const END_WAIT: Duration = Duration::from_secs(4);
const END_AGAIN: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(200));

handlers! {
    ListTasks => |node, _| list(node).await;
    CancelTask => |node, r| cancel(node, r).await;
    BeginTask => |node, r| begin(node, r).await;
    ReportTask => |node, r| report(node, r).await;
    ChangeInTask => |node, r| change(node, r).await;
    EndTask => |node, r| end(node, r).await;
}

pub async fn list(context: &Context) -> Result<proto::ListTasksReply, ApiError> {
    Ok(proto::ListTasksReply { tasks: tasks::list(&Survey::of_serving(context).await) })
}

pub async fn begin(context: &Context, request: proto::BeginTaskRequest) -> Result<proto::Task, ApiError> {
    let kind = TaskKind::try_from(request.kind).ok();
    let is_valid = |kind: &TaskKind| match kind {
        TaskKind::Export => request.create.is_none(),
        kind => matches!(kind, TaskKind::Import | TaskKind::Restore),
    };
    let invalid = || ApiError::Invalid { field: "kind", object: format!("volume {}", request.volume) };
    let kind = kind.filter(is_valid).ok_or_else(invalid)?;
    context.catch_up().await?;
    let find = async |name: &str| context.known(name).await.ok_or_else(|| ApiError::not_found(name));
    let volume = match &request.create {
        Some(create) => context.handle.state().map().volume_named(&create.name).map(|volume| volume.id),
        None => Some(find(&request.volume).await?),
    };
    let mut snapshots = Vec::new();
    for name in &request.snapshots {
        snapshots.push(find(name).await?.0);
    }
    let create = request.create.map(|create| volumes::new_volume(context, create)).transpose()?;
    let (replaces, replaces_reports) = match volume.filter(|_| kind != TaskKind::Export) {
        Some(volume) => {
            volumes::admit_on_hosts(context, volume, Intent::Overwrite, true).await?;
            silent_task(context, volume).await.unwrap_or_default()
        }
        None => (0, 0),
    };
    let task = proto::Task {
        kind: kind.into(),
        volume: volume.map_or(0, |volume| volume.0),
        detail: request
            .detail
            .chars()
            .map(|c| if c.is_control() { '?' } else { c })
            .take(DETAIL_MAX)
            .collect(),
        snapshots,
        reported_unix_ms: unix_ms(),
        request: xsan_common::host::random::number(),
        ..proto::Task::default()
    };
    let begin = BeginTask { task: Some(task), create: create.map(Into::into), replaces, replaces_reports };
    let command = match begin.create {
        Some(_) => placing::on_live_nodes(context, Command::BeginTask(begin)).await?,
        None => Command::BeginTask(begin),
    };
    match context.handle.propose_and_apply(command).await? {
        Reply::Task(task) => Ok(*task),
        _ => Err(ApiError::Unexpected),
    }
}

/// Returns the number and the reports of the running task of a volume, if its command does not report.
async fn silent_task(context: &Context, volume: VolumeId) -> Option<(u64, u64)> {
    let task = context.handle.state().tasks().writing(volume).filter(|task| !task.is_interrupted)?.clone();
    let mut state = context.handle.watch_state();
    let has_changed = state.wait_for(|state| state.tasks().writing(volume) != Some(&task));
    // This node's own clock decides, because the clocks of the nodes may differ.
    tokio::time::timeout(TASK_DOUBT_AFTER, has_changed).await.is_err().then_some((task.number, task.reports))
}

pub async fn report(
    context: &Context,
    report: proto::ReportTaskRequest,
) -> Result<proto::ReportTaskReply, ApiError> {
    context.propose(Command::ReportTask(ReportTask { report: Some(report), unix_ms: unix_ms() })).await?;
    Ok(proto::ReportTaskReply {})
}

pub async fn change(
    context: &Context,
    request: proto::ChangeInTaskRequest,
) -> Result<proto::ListSnapshotsReply, ApiError> {
    let task = Some(request.task);
    match request.change {
        Some(Change::Snapshots(snapshots)) => {
            return snapshot::create(context, snapshots, snapshot::Taker::Task(request.task)).await;
        }
        Some(Change::Resize(resize)) => volumes::resize(context, resize, task).await?,
        Some(Change::RollBack(back)) => snapshot::roll_back(context, &back.snapshot, task).await?,
        None => return Err(ApiError::Invalid { field: "change", object: format!("task {}", request.task) }),
    };
    Ok(proto::ListSnapshotsReply::default())
}

pub async fn end(context: &Context, request: proto::EndTaskRequest) -> Result<proto::EndTaskReply, ApiError> {
    match (request.succeeded, request.keep_incomplete) {
        (true, _) => end_as(context, request.task, TaskEnding::Succeeded).await,
        (false, true) => interrupt(context, request.task).await,
        (false, false) => end_as(context, request.task, TaskEnding::Failed).await,
    }
}

/// Ends a task as if its command had been killed. That needs the number of its reports, and one may be in flight.
async fn interrupt(context: &Context, number: u64) -> Result<proto::EndTaskReply, ApiError> {
    let find = || context.handle.state().tasks().get(number).cloned();
    loop {
        let reports = find().map_or(0, |task| task.reports);
        let end = EndTask { task: number, ending: TaskEnding::Silent.into(), reports };
        let outcome = match context.handle.propose_and_apply(Command::EndTask(end)).await? {
            Reply::TaskEnded(outcome) => outcome,
            _ if find().is_some_and(|task| task.is_interrupted) => TaskOutcome::Incomplete,
            _ => continue,
        };
        return Ok(proto::EndTaskReply { outcome: outcome.into() });
    }
}

async fn end_as(context: &Context, task: u64, ending: TaskEnding) -> Result<proto::EndTaskReply, ApiError> {
    let command = Command::EndTask(EndTask { task, ending: ending.into(), reports: 0 });
    let (started, mut backoff) = (std::time::Instant::now(), END_AGAIN);
    loop {
        match outcome_of(context, command.clone()).await {
            Err(error) if error.code() == Code::Busy && started.elapsed() < END_WAIT => {
                tokio::time::sleep(backoff.next_delay()).await;
            }
            result => return result,
        }
    }
}

async fn outcome_of(context: &Context, command: Command) -> Result<proto::EndTaskReply, ApiError> {
    let outcome = match context.handle.propose_and_apply(command).await? {
        Reply::TaskEnded(outcome) => outcome,
        _ => TaskOutcome::Kept,
    };
    Ok(proto::EndTaskReply { outcome: outcome.into() })
}

pub async fn cancel(
    context: &Context,
    request: proto::CancelTaskRequest,
) -> Result<proto::EndTaskReply, ApiError> {
    let proto::CancelTaskRequest { id, keep } = request;
    let is_listed = list(context).await?.tasks.iter().any(|task| task.id == id);
    let Some((kind, number)) = TaskKind::parse(&id).filter(|_| is_listed) else {
        return Err(ApiError::TaskNotFound { id });
    };
    let result = match kind {
        TaskKind::Import | TaskKind::Restore if keep => end_as(context, number, TaskEnding::Kept).await,
        _ if keep => return Err(ApiError::Invalid { field: "keep", object: format!("task {id}") }),
        TaskKind::Import | TaskKind::Restore | TaskKind::Export => {
            end_as(context, number, TaskEnding::Failed).await
        }
        TaskKind::Move => {
            // The volumes get their earlier policies back, with their schedules.
            let cancel = Command::CancelMove(CancelMove { lineage: number });
            outcome_of(context, policy::sparing(&context.handle.state(), cancel, Vec::new())).await
        }
        TaskKind::Removal => {
            let node = NodeId(u32::try_from(number).expect("the list has the node"));
            outcome_of(
                context,
                Command::LeaveNode(LeaveNode { node: node.0, departure: Departure::Stays.to_message() }),
            )
            .await
        }
        TaskKind::Drain if super::devices::cancel_drain(context, number).await? => {
            Ok(proto::EndTaskReply::default())
        }
        TaskKind::Drain => return Err(ApiError::TaskNotFound { id }),
        TaskKind::Erase => return Err(ApiError::TaskNeeded { id }),
    };
    result
        .map_err(|error| if error.code() == Code::TaskEnded { ApiError::TaskNotFound { id } } else { error })
}
