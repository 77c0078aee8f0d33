//! Pauses the protected guests of a node without a lease, and ends those that have restarted elsewhere.
//!
//! `leader::guests` has the argument. It sends signals to QEMU, because QEMU's own pause waits for the disks.
//! So it needs neither libvirtd nor storage.
//!
//! The file `DATA_DIR/protected-guests` has the time of the last lease, and the processes of these guests.
//! With it, the next control process goes on from there, and the unit's stop hook finds the guests. A clean stop removes it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use tokio::time::sleep;
use xsan_common::host::process;
use xsan_common::process::child;
use xsan_control_core::leader::guests::must_pause;
use xsan_control_core::state::ClusterState;
use xsan_control_core::time::BootTime;
use xsan_control_raft::clock;
use xsan_protocol::health::Check;
use xsan_protocol::proto::Hold;

use super::{Guests, TICK};

const FILE: &str = "protected-guests";
/// The file has the time of the lease in steps of this length.
const NOTE_NS: u64 = 1_000_000_000;

/// The process and the run of a guest.
type Run = (u32, u64);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Note {
    leased: BootTime,
    runs: BTreeSet<Run>,
}

impl Note {
    /// Processes of an earlier boot have other runs, so they are left out.
    fn read(data_dir: &Path) -> Option<Self> {
        let text = std::fs::read_to_string(data_dir.join(FILE)).ok()?;
        let run =
            |line: &str| line.split_once(' ').and_then(|(pid, run)| pid.parse().ok().zip(run.parse().ok()));
        let runs = BTreeSet::from_iter(text.lines().filter_map(run).filter(|run| is_alive(*run)));
        Some(Self { leased: BootTime(text.lines().next()?.parse().ok()?), runs })
            .filter(|note| !note.runs.is_empty())
    }

    /// Writes in place, because a rename makes some file systems flush. No guest outlives a power failure.
    async fn write(&self, path: &Path) -> std::io::Result<()> {
        if self.runs.is_empty() {
            return tokio::fs::remove_file(path)
                .await
                .or_else(|error| if path.exists() { Err(error) } else { Ok(()) });
        }
        let runs = String::from_iter(self.runs.iter().map(|(pid, run)| format!("{pid} {run}\n")));
        let text = format!("{}\n{runs}", self.leased.0);
        let mut file =
            tokio::fs::OpenOptions::new().create(true).truncate(false).write(true).open(path).await?;
        file.write_all(text.as_bytes()).await?;
        file.set_len(text.len() as u64).await
    }
}

fn is_alive((pid, run): Run) -> bool {
    pid != 0 && process::run_of(pid).is_ok_and(|found| found == Some(run))
}

/// Returns the number of processes that have got the signal.
fn signal<'a>(runs: impl IntoIterator<Item = &'a Run>, signal: Signal) -> usize {
    runs.into_iter().filter(|run| is_alive(**run)).map(|(pid, _)| child::send(*pid, signal)).count()
}

/// Pauses the protected guests of a node that has ended without a clean stop. Its next start continues or ends them.
pub fn after_stop(data_dir: &Path) -> usize {
    Note::read(data_dir).map_or(0, |note| signal(&note.runs, Signal::STOP))
}

/// Ends the guests that are paused, because the host shuts down. libvirt would wait for their monitors for ever.
pub fn end_paused(data_dir: &Path) -> usize {
    let is_paused = |(pid, _): &&Run| {
        std::fs::read_to_string(format!("/proc/{pid}/status"))
            .is_ok_and(|status| status.contains("\nState:\tT"))
    };
    Note::read(data_dir).map_or(0, |note| signal(note.runs.iter().filter(is_paused), Signal::KILL))
}

/// A directory that hangs must not delay a pause.
async fn keep_file(path: PathBuf, mut notes: watch::Receiver<Note>) {
    let mut has_failed = false;
    while notes.changed().await.is_ok() {
        let note = notes.borrow_and_update().clone();
        let error = note.write(&path).await.err();
        if let Some(error) = error.as_ref().filter(|_| !has_failed) {
            tracing::warn!("{}: {error}; protected guests may not pause if this node dies", path.display());
        }
        has_failed = error.is_some();
    }
}

impl Guests {
    pub(super) async fn keep_paused(self) {
        let mut note =
            Note::read(&self.data_dir).unwrap_or_else(|| Note { leased: clock::now(), ..Note::default() });
        let (notes, receiver) = watch::channel(note.clone());
        tokio::spawn(keep_file(self.data_dir.join(FILE), receiver));
        let (mut may_be_paused, mut finding) = (!note.runs.is_empty(), None);
        let (node, mut states) = (self.handle.node(), self.handle.watch_state());
        loop {
            // The lease comes first: the state is then at least as new.
            let (has_lease, now, state) = (self.has_lease(), clock::now(), self.handle.state());
            let is_protected =
                |hold: &Hold| state.guests().get(&hold.uuid).is_some_and(|guest| guest.is_protected());
            let holds =
                Vec::from_iter(state.holds().at(node).map(|(_, hold)| hold).filter(|hold| !hold.is_saved));
            for hold in
                holds.iter().filter(|hold| is_protected(hold) || note.runs.contains(&(hold.pid, hold.run)))
            {
                let is_here = state.guests().get(&hold.uuid).is_some_and(|guest| guest.node == node.0);
                if hold.is_lost && !is_here && signal([&(hold.pid, hold.run)], Signal::KILL) > 0 {
                    tracing::warn!(guest = hold.guest, "ended a guest that has restarted on another host");
                }
            }
            if has_lease {
                if std::mem::take(&mut may_be_paused) {
                    signal(&note.runs, Signal::CONT);
                }
                (note, finding) = (Note { leased: now, ..Note::default() }, None);
            }
            if state.has_stopped(node) && !may_be_paused {
                note.leased = now;
            } else {
                note.runs
                    .extend(holds.iter().filter(|hold| is_protected(hold)).map(|hold| (hold.pid, hold.run)));
            }
            if must_pause(now, note.leased, &state)
                && let count @ 1.. = signal(&note.runs, Signal::STOP)
            {
                may_be_paused = true;
                finding.get_or_insert_with(|| {
                    let message = format!("its {count} protected guests are paused until it has a lease");
                    tracing::warn!("{message}");
                    self.findings.add(Check::GuestPaused, format!("node {}", state.node_name(node)), message)
                });
            } else {
                // They may have ended, because they have restarted elsewhere.
                finding = None;
            }
            let rounded = Note { leased: BootTime(note.leased.0 / NOTE_NS * NOTE_NS), ..note.clone() };
            notes.send_if_modified(|last| {
                let had_runs = !last.runs.is_empty();
                std::mem::replace(last, rounded) != *last && (had_runs || !last.runs.is_empty())
            });
            if note.runs.is_empty() && state.guests().count() == 0 {
                let _ =
                    states.wait_for(|state: &std::sync::Arc<ClusterState>| state.guests().count() > 0).await;
                note.leased = clock::now();
            }
            sleep(TICK).await;
        }
    }

    /// Waits until a clean stop leaves the guests alone, but not for a directory that hangs.
    pub async fn await_unnoted(&self) {
        let removed = async {
            while tokio::fs::try_exists(self.data_dir.join(FILE)).await.unwrap_or(false) {
                sleep(Duration::from_millis(20)).await;
            }
        };
        let _ = tokio::time::timeout(4 * TICK, removed).await;
    }
}
