//! `xsan-cli task`: show and cancel long work. `job` runs the work of this program as a task.

use clap::Subcommand;
use xsan_client::ControlClient;
use xsan_client::view::json;
use xsan_client::view::task::{CancelledView, TaskView};
use xsan_protocol::proto::{TaskKind, TaskOutcome, TaskStatus};

use super::{has_user, require};
use crate::failure::{About, Failure};
use crate::text::{Number, Text, table};

#[derive(Clone, Debug, Subcommand)]
pub enum TaskCommand {
    /// List imports, restores, exports, moves, erasures and removals, with their progress
    #[command(after_help = "Example:\n  xsan-cli task list")]
    List,
    /// End a task, and undo its work as far as possible
    #[command(after_help = "Examples:\n  xsan-cli task cancel move-12\n  \
        xsan-cli task cancel import-17 --keep\n\n\
        An import deletes the volume that it has created, or brings back the data that it overwrites.\n\
        A restore rolls back to its last snapshot.\n\
        Other volumes that they have changed stay incomplete. A move brings its data back.")]
    Cancel {
        /// Id of the task, as task list shows it
        id: String,
        /// Accept the volume of an import or restore as it is, with only a part of its content
        #[arg(long)]
        keep: bool,
        /// Do not ask for confirmation on a terminal
        #[arg(long, short)]
        yes: bool,
    },
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: TaskCommand, as_json: bool) -> Result<String, Failure> {
    match command {
        TaskCommand::List => {
            let tasks = client.list_tasks().await?;
            Ok(if as_json { json(Vec::from_iter(tasks.iter().map(TaskView::of))) } else { list(&tasks) })
        }
        TaskCommand::Cancel { id, keep, yes } => {
            if !keep && has_user(yes) {
                ask_before_undoing(client, &id).await?;
            }
            let outcome = client.cancel_task(&id, keep).await.about("task", &id)?;
            Ok(if as_json { json(CancelledView::of(&id, outcome)) } else { cancelled(&id, outcome, keep) })
        }
    }
}

/// Only the end of an import or restore deletes data.
async fn ask_before_undoing(client: &ControlClient, id: &str) -> Result<(), Failure> {
    let tasks = client.list_tasks().await.about("task", id)?;
    let writes =
        |task: &&TaskStatus| task.id == id && matches!(task.kind(), TaskKind::Import | TaskKind::Restore);
    let Some(TaskStatus { object, detail, .. }) = tasks.iter().find(writes) else { return Ok(()) };
    require(&format!(
        "Cancel {detail}? That deletes {object} if the task has created it, or else may roll it back."
    ))
}

fn list(tasks: &[TaskStatus]) -> String {
    if tasks.is_empty() {
        return String::from("no tasks");
    }
    let rows = tasks.iter().map(TaskView::of).map(|task| {
        let done = task.percent.map_or_else(|| "-".to_owned(), |percent| format!("{percent} %"));
        vec![task.id.into(), task.state.into(), task.object.into(), done, task.detail.into()]
    });
    table(&[Text("TASK"), Text("STATE"), Text("OBJECT"), Number("DONE"), Text("DETAIL")], rows)
}

fn cancelled(id: &str, outcome: TaskOutcome, keep: bool) -> String {
    let left = match outcome {
        TaskOutcome::Kept if keep => "; its volume stays as it is, and accepts clients",
        TaskOutcome::Kept => "",
        TaskOutcome::Deleted => "; its new volume was deleted",
        TaskOutcome::RolledBack => "; its volume was rolled back to its last complete content",
        TaskOutcome::Incomplete => "; its volume stays incomplete, and refuses clients",
        TaskOutcome::Reversing => "; its data moves back",
    };
    let remedy = CancelledView::of(id, outcome).remedy.map(|remedy| format!("\n  what to do: {remedy}"));
    format!("task {id} cancelled{left}{}", remedy.unwrap_or_default())
}
