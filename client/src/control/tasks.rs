//! Calls about long work. All of them need feature level 5.

use xsan_protocol::calls;
use xsan_protocol::proto::change_in_task_request::Change;
use xsan_protocol::proto::{self, TaskOutcome};

use super::{ControlClient, Effect};
use crate::error::ClientError;

impl ControlClient {
    /// Ends a task and undoes its work. With `keep`, an import or restore leaves its volume as it is.
    pub async fn cancel_task(&self, id: &str, keep: bool) -> Result<TaskOutcome, ClientError> {
        let request = proto::CancelTaskRequest { id: id.to_owned(), keep };
        Ok(self.call::<calls::CancelTask>(request).await?.outcome())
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
        Ok(self.call_as::<calls::ChangeInTask>(effect, request).await?.snapshots)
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
        Ok(self.call::<calls::EndTask>(request).await?.outcome())
    }
}
