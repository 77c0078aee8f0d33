//! Views of long work.

use serde::Serialize;
use xsan_protocol::proto::{TaskKind, TaskOutcome, TaskState, TaskStatus};

/// A task, with its progress.
#[derive(Clone, Debug, Serialize)]
pub struct TaskView<'a> {
    pub id: &'a str,
    pub kind: &'static str,
    pub state: &'static str,
    pub object: &'a str,
    pub percent: Option<u32>,
    pub detail: &'a str,
}

impl<'a> TaskView<'a> {
    /// Creates the view. A kind or state of a newer release is `unknown`.
    pub fn of(status: &'a TaskStatus) -> Self {
        let state = match TaskState::try_from(status.state) {
            Ok(TaskState::Running) => "running",
            Ok(TaskState::Waiting) => "waiting",
            Ok(TaskState::Reversing) => "reversing",
            Ok(TaskState::Stalled) => "stalled",
            Ok(TaskState::Interrupted) => "interrupted",
            Err(_) => "unknown",
        };
        Self {
            id: &status.id,
            kind: TaskKind::try_from(status.kind).map_or("unknown", TaskKind::name),
            state,
            object: &status.object,
            percent: status.percent,
            detail: &status.detail,
        }
    }
}

/// A cancelled task, and the state in which it has left its volume.
#[derive(Clone, Debug, Serialize)]
pub struct CancelledView<'a> {
    pub cancelled: &'a str,
    pub outcome: &'static str,
    /// The next step, if the volume still refuses clients.
    pub remedy: Option<String>,
}

impl<'a> CancelledView<'a> {
    /// Creates the view.
    pub fn of(id: &'a str, outcome: TaskOutcome) -> Self {
        let remedy = (outcome == TaskOutcome::Incomplete).then(|| {
            format!(
                "repeat the import, delete the volume or roll it back, \
                or accept its partial content with xsan-cli task cancel {id} --keep"
            )
        });
        let outcome = match outcome {
            TaskOutcome::Kept => "kept",
            TaskOutcome::Deleted => "deleted",
            TaskOutcome::RolledBack => "rolled-back",
            TaskOutcome::Incomplete => "incomplete",
            TaskOutcome::Reversing => "reversing",
        };
        Self { cancelled: id, outcome, remedy }
    }
}
