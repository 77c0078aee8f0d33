//! The records of all imports, restores and exports.
//!
//! Changed by the commands in `state::tasks`, and told about snapshots, rollbacks and deletions.
//!
//! Invariants
//! - The tasks are in the order of their numbers.
//! - At most one task writes to a volume. Only such a task stays as an interrupted one.

use xsan_formats::ids::VolumeId;
use xsan_formats::limits::TASKS_MAX;
use xsan_formats::map::ClusterMap;
use xsan_formats::proto::{ReportTaskRequest, Task};

use crate::state::error::StateError;
use crate::state::image::Key;
use crate::state::invariants::{Checked, are_distinct, rules_of};

/// Number of succeeded tasks that are remembered.
const SUCCEEDED_MAX: usize = 64;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tasks {
    all: Vec<Task>,
    succeeded: Vec<u64>,
    /// The task on whose behalf a command is being applied. `None` between commands.
    acting: Option<u64>,
}

impl Tasks {
    /// Takes the tasks from the head of the state.
    pub(in crate::state) const fn load(all: Vec<Task>, succeeded: Vec<u64>) -> Self {
        Self { all, succeeded, acting: None }
    }

    /// All tasks, oldest first.
    pub fn all(&self) -> &[Task] {
        &self.all
    }

    pub fn get(&self, number: u64) -> Option<&Task> {
        self.all.iter().find(|task| task.number == number)
    }

    /// The import or restore that holds a volume, or has left it incomplete.
    pub fn writing(&self, volume: VolumeId) -> Option<&Task> {
        self.all.iter().find(|task| task.volume == volume.0 && task.writes())
    }

    /// The numbers of the last tasks that succeeded, oldest first.
    pub(in crate::state) fn succeeded(&self) -> &[u64] {
        &self.succeeded
    }

    /// Like `writing`, unless the present command acts for that task.
    pub(in crate::state) fn other_writing(&self, volume: VolumeId) -> Option<&Task> {
        self.writing(volume).filter(|task| Some(task.number) != self.acting)
    }

    /// A running task that needs a volume or snapshot, and for which the present command does not act.
    pub(in crate::state) fn other_needing(&self, volume: VolumeId) -> Option<&Task> {
        self.all.iter().find(|task| {
            let id = &volume.0;
            let is_named =
                task.volume == *id || task.snapshots.contains(id) || task.own_snapshots.contains(id);
            is_named && !task.is_interrupted && Some(task.number) != self.acting
        })
    }

    pub(super) fn running(&self, number: u64) -> Result<&Task, StateError> {
        Ok(&self.all[self.index_of_running(number)?])
    }

    fn index_of_running(&self, number: u64) -> Result<usize, StateError> {
        let index = self.all.iter().position(|task| task.number == number && !task.is_interrupted);
        index.ok_or(StateError::TaskEnded { number })
    }

    pub(super) const fn act_for(&mut self, task: Option<u64>) {
        self.acting = task;
    }

    /// Whether a command on behalf of a task is being applied.
    pub(in crate::state) const fn is_acting(&self) -> bool {
        self.acting.is_some()
    }

    pub(super) fn add(&mut self, task: Task) -> Result<(), StateError> {
        if self.all.len() >= TASKS_MAX {
            return Err(StateError::TooManyTasks);
        }
        self.all.push(task);
        Ok(())
    }

    /// Records the progress of a running task, and returns the task.
    pub(super) fn report(&mut self, report: &ReportTaskRequest, unix_ms: u64) -> Result<&Task, StateError> {
        let index = self.index_of_running(report.task)?;
        let task = &mut self.all[index];
        (task.reports, task.reported_unix_ms) = (task.reports.wrapping_add(1), unix_ms);
        task.percent = report.percent.min(100);
        task.is_incomplete |= report.writes && task.writes();
        Ok(task)
    }

    /// Remembers the success of a running task. Returns `false` if the report is a repeated one.
    pub(super) fn record_success(&mut self, number: u64) -> Result<bool, StateError> {
        if self.succeeded.contains(&number) {
            return Ok(false);
        }
        self.running(number)?;
        self.succeeded.push(number);
        self.succeeded.drain(..self.succeeded.len().saturating_sub(SUCCEEDED_MAX));
        Ok(true)
    }

    /// Removes a task. Returns it with the index that it had.
    pub(super) fn remove(&mut self, number: u64) -> Option<(usize, Task)> {
        let index = self.all.iter().position(|task| task.number == number)?;
        Some((index, self.all.remove(index)))
    }

    /// Puts a removed task back, because it has left its volume incomplete.
    pub(super) fn keep_interrupted(&mut self, index: usize, task: Task) {
        self.all.insert(index.min(self.all.len()), Task { is_interrupted: true, ..task });
    }

    pub(in crate::state) fn on_snapshot_begun(&mut self, request: u64) {
        let acting = self.all.iter_mut().filter(|task| Some(task.number) == self.acting);
        acting.for_each(|task| task.snapshot_request = request);
    }

    /// A snapshot of an export belongs to it. One of an import or restore marks a complete content.
    pub(in crate::state) fn on_snapshot_taken(&mut self, request: u64, snapshot: VolumeId) {
        let Some(task) = self.all.iter_mut().find(|task| task.snapshot_request == request && request != 0)
        else {
            return;
        };
        if task.writes() {
            (task.is_new, task.is_incomplete, task.snapshots) = (false, false, vec![snapshot.0]);
        } else {
            task.own_snapshots.push(snapshot.0);
        }
    }

    /// The volume has a defined content again.
    pub(in crate::state) fn on_rolled_back(&mut self, volume: VolumeId) {
        self.all.retain(|task| task.volume != volume.0 || !task.is_interrupted);
        self.all
            .iter_mut()
            .filter(|task| task.volume == volume.0)
            .for_each(|task| task.is_incomplete = false);
    }

    pub(in crate::state) fn remove_volume(&mut self, volume: VolumeId) {
        self.all.retain(|task| task.volume != volume.0);
    }

    pub(in crate::state) fn check(&self, map: &ClusterMap) -> Checked {
        let (rule, exists) = (rules_of(Key::Head), |id: &u32| map.volumes.contains_key(&VolumeId(*id)));
        rule("tasks are in the order of their numbers", self.all.is_sorted_by(|a, b| a.number < b.number))?;
        let written = self.all.iter().filter(|task| task.writes()).map(|task| task.volume);
        rule("at most one task writes to a volume", are_distinct(written))?;
        self.all.iter().try_for_each(|task| {
            rule("a task has the number of an earlier map", task.number <= map.version.0)?;
            rule("a task that has succeeded has ended", !self.succeeded.contains(&task.number))?;
            rule("the volume of a task exists", exists(&task.volume))?;
            if task.is_interrupted {
                return rule(
                    "an interrupted task has left its volume incomplete",
                    task.writes() && task.is_incomplete,
                );
            }
            rule(
                "the snapshots of a running task exist",
                task.snapshots.iter().chain(&task.own_snapshots).all(exists),
            )
        })
    }
}
