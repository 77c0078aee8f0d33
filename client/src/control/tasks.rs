//! Calls about long work. All of them need feature level 5.

use xsan_protocol::proto::change_in_task_request::Change;
use xsan_protocol::proto::{self, TaskOutcome};

use super::{ControlClient, Effect, cluster};
use crate::error::ClientError;

impl ControlClient {
    /// Lists all long work, with its progress.
    pub async fn list_tasks(&self) -> Result<Vec<proto::TaskStatus>, ClientError> {
        let reply = self.call(Effect::Read, proto::ListTasksRequest {}, |channel, request| async move {
            cluster(channel).list_tasks(request).await
        });
        Ok(reply.await?.tasks)
    }

    /// Ends a task and undoes its work. With `keep`, an import or restore leaves its volume as it is.
    pub async fn cancel_task(&self, id: &str, keep: bool) -> Result<TaskOutcome, ClientError> {
        let request = proto::CancelTaskRequest { id: id.to_owned(), keep };
        let reply = self.call(Effect::Once, request, |channel, request| async move {
            cluster(channel).cancel_task(request).await
        });
        Ok(reply.await?.outcome())
    }

    /// Registers an import, restore or export. The caller must report to it every few seconds, and end it.
    ///
    /// If an earlier task holds the volume, the call takes up to 6 s to find out whether its command still runs.
    pub async fn begin_task(&self, request: proto::BeginTaskRequest) -> Result<proto::Task, ClientError> {
        self.call(Effect::Once, request, |channel, request| async move {
            cluster(channel).begin_task(request).await
        })
        .await
    }

    /// Reports the progress of a task. A report with `writes` must precede the first change of its volume.
    ///
    /// # Errors
    /// 343 `TaskEnded`: the task was cancelled, so the caller must stop.
    pub async fn report_task(&self, task: u64, percent: u32, writes: bool) -> Result<(), ClientError> {
        let request = proto::ReportTaskRequest { task, percent, writes };
        let reply = self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).report_task(request).await
        });
        reply.await.map(|proto::ReportTaskReply {}| ())
    }

    /// Makes a change that the task refuses for all others. Returns the snapshots that it has taken.
    ///
    /// A resize or rollback ends the task's connections. A growth may wait 8 s for an erasure.
    pub async fn change_in_task(
        &self,
        task: u64,
        change: Change,
    ) -> Result<Vec<proto::SnapshotStatus>, ClientError> {
        let effect = if matches!(change, Change::Resize(_)) { Effect::Repeatable } else { Effect::Once };
        let request = proto::ChangeInTaskRequest { task, change: Some(change) };
        let reply = self.call(effect, request, |channel, request| async move {
            cluster(channel).change_in_task(request).await
        });
        Ok(reply.await?.snapshots)
    }

    /// Ends the caller's own task. Returns the state in which it leaves its volume.
    pub async fn end_task(&self, task: u64, succeeded: bool) -> Result<TaskOutcome, ClientError> {
        self.end(proto::EndTaskRequest { task, succeeded, keep_incomplete: false }).await
    }

    /// Ends the caller's own task after a failure, without undoing its work. A node of release 0.3.0 undoes it.
    pub async fn interrupt_task(&self, task: u64) -> Result<TaskOutcome, ClientError> {
        self.end(proto::EndTaskRequest { task, succeeded: false, keep_incomplete: true }).await
    }

    async fn end(&self, request: proto::EndTaskRequest) -> Result<TaskOutcome, ClientError> {
        let reply = self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).end_task(request).await
        });
        Ok(reply.await?.outcome())
    }
}
