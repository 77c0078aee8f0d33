//! The snapshots that a new schedule would delete: the options, the question and the text of `policy set` and `volume set`.

use xsan_common::logging::output::notes;
use xsan_protocol::proto::ExpiringSnapshot;

use super::{has_user, require};
use crate::failure::Failure;
use crate::text::{Text, count, now_unix_ms, table, time};

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct ScheduleOptions {
    /// Let a new schedule delete snapshots earlier than the present one would, without asking
    #[arg(long, short)]
    pub yes: bool,
    /// Keep such snapshots as long as the present schedule would, without asking [default without a terminal]
    #[arg(long, conflicts_with = "yes")]
    pub keep_snapshots: bool,
}

impl ScheduleOptions {
    /// Returns the ids of the snapshots of a dry run that may be deleted.
    pub fn decide(self, snapshots: &[ExpiringSnapshot]) -> Result<Vec<u32>, Failure> {
        if self.keep_snapshots && snapshots.iter().any(|one| !one.is_spared) {
            return Err(Failure::NotUpgraded { what: "--keep-snapshots" });
        }
        let asks = !snapshots.is_empty() && has_user(self.yes || self.keep_snapshots);
        if asks {
            notes(list(snapshots).trim_end());
            let number = count(snapshots.len() as u64, "snapshot");
            require(&format!("Let the new schedule delete {number} early? (--keep-snapshots spares them)"))?;
        }
        Ok(snapshots.iter().filter(|_| asks || self.yes).map(|one| one.id).collect())
    }

    /// Returns the snapshots of a dry run as the change itself would treat them without a terminal.
    pub fn planned(self, mut snapshots: Vec<ExpiringSnapshot>) -> Vec<ExpiringSnapshot> {
        snapshots.iter_mut().for_each(|one| one.is_spared &= !self.yes);
        snapshots
    }
}

/// Adds the snapshots that a change or its dry run has listed to its text.
pub fn with_snapshots(text: String, snapshots: &[ExpiringSnapshot]) -> String {
    let (spared, deleted): (Vec<_>, Vec<_>) = snapshots.iter().cloned().partition(|one| one.is_spared);
    let parts = [
        (deleted, "The new schedule DELETES these snapshots earlier than the old one:"),
        (
            spared,
            "The new schedule would delete these snapshots earlier than the old one.\n\
             Without a confirmation or --yes, they stay until their old end:",
        ),
    ];
    let parts = parts.iter().filter(|(snapshots, _)| !snapshots.is_empty());
    parts
        .fold(text, |text, (snapshots, title)| format!("{}\n\n{title}\n{}", text.trim_end(), list(snapshots)))
}

fn list(snapshots: &[ExpiringSnapshot]) -> String {
    let now = now_unix_ms();
    let end = |unix_ms| if unix_ms <= now { "at once".to_owned() } else { time(unix_ms) };
    let rows = snapshots.iter().map(|one| {
        vec![
            one.name.clone(),
            end(one.new_end_unix_ms),
            one.old_end_unix_ms.map_or_else(|| "never".to_owned(), end),
        ]
    });
    table(&[Text("SNAPSHOT"), Text("NEW END"), Text("OLD END")], rows)
}
