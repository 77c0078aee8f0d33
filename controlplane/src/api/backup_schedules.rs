//! Answers requests about schedules of backups. `mirrors::driver` appoints their workers.

use xsan_control_core::state::command::Command;
use xsan_protocol::proto::backup_command::Step;
use xsan_protocol::proto::{
    BackupCommand, BackupSchedule, ListBackupSchedulesReply, SetBackupScheduleRequest,
};

use super::Context;
use super::buckets::newest;
use super::error::ApiError;
use crate::clock::unix_ms;

/// The feature that needs a level, for the message that refuses it.
pub const WHAT: &str = "backups can have a schedule";

type Answer = Result<ListBackupSchedulesReply, ApiError>;

/// Returns the schedule afterwards, if it exists.
pub async fn commit(context: &Context, name: &str, step: Step) -> Answer {
    let command = BackupCommand { name: name.to_owned(), unix_ms: unix_ms(), step: Some(step) };
    context.handle.propose_and_apply(Command::ChangeBackup(command.into())).await?;
    let schedules =
        Vec::from_iter(context.handle.state().backup_schedule(name).map(BackupSchedule::without_secrets));
    Ok(ListBackupSchedulesReply { schedules, unix_ms: unix_ms() })
}

pub async fn set(context: &Context, request: SetBackupScheduleRequest) -> Answer {
    let name = request.plan.as_ref().map(|plan| plan.name.clone()).unwrap_or_default();
    commit(context, &name, Step::Set(request)).await
}

pub async fn list(context: &Context) -> ListBackupSchedulesReply {
    let schedules =
        newest(context).await.catalog().backups.iter().map(BackupSchedule::without_secrets).collect();
    ListBackupSchedulesReply { schedules, unix_ms: unix_ms() }
}

pub async fn run_now(context: &Context, name: &str) -> Answer {
    commit(context, name, Step::RunNow(true)).await
}

pub async fn delete(context: &Context, name: &str) -> Answer {
    commit(context, name, Step::Delete(true)).await
}
