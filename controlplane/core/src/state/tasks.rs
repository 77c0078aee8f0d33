//! Tasks: imports, restores and exports, which a command on some host carries out (see `tasks.proto`).
//!
//! The record in the state holds the preconditions of the work, and outlives the command.
//!
//! Invariants
//! - While an import or restore runs, only its own connections have its volume open, and only it changes the volume.
//! - A volume that such a task has left incomplete refuses all clients, until it has a defined content again.
//! - The snapshots that a running task reads or builds on are neither deleted nor renamed.
//! - When a task ends, its connections are fenced. So a command that was only paused changes nothing any more.

mod table;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::VolumeId;
use xsan_formats::map::Volume;
use xsan_formats::proto::command::{BeginTask, EndTask, ReportTask};
use xsan_formats::proto::{Task, TaskEnding, TaskOutcome};

use super::command::{Command, CommandError, DeleteVolume, InTask, NewVolume, Reply};
use super::error::StateError;
use super::uses::Intent;
use super::{ClusterState, Touched};
pub use table::Tasks;

impl ClusterState {
    pub const fn tasks(&self) -> &Tasks {
        &self.tasks
    }

    /// The error for a request that a task refuses.
    pub fn refused_by(&self, task: &Task, volume: &Volume) -> StateError {
        let (name, detail) = (volume.name.clone(), task.detail.clone());
        match task.is_interrupted {
            true => StateError::VolumeIncomplete { name, task: task.id(), detail },
            false => StateError::TaskRunning { name, task: task.id(), detail },
        }
    }

    /// Refuses an open of a volume, unless it is that of the task that holds the volume.
    pub fn check_may_open(&self, volume: &Volume, owner: &str) -> Result<(), StateError> {
        if self.feature_level() < FeatureLevel::TASKS {
            return Ok(());
        }
        if let Some(decision) = self.check_mirror_open(volume, owner) {
            return decision;
        }
        self.admit(volume, Intent::Open)?;
        self.check_internal_open(volume, owner)?;
        self.check_exclusive_export(volume, owner)?;
        let refusing =
            self.tasks.writing(volume.id).filter(|task| task.is_interrupted || task.owner() != owner);
        if let Some(task) = refusing {
            return Err(self.refused_by(task, volume));
        }
        let is_writing =
            |number: &u64| self.tasks.writing(volume.id).is_some_and(|task| task.number == *number);
        Task::number_of_owner(owner)
            .filter(|number| !is_writing(number))
            .map_or(Ok(()), |number| Err(StateError::TaskEnded { number }))
    }

    pub(super) fn begin_task(
        &mut self,
        begin: &BeginTask,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let invalid = StateError::TaskInvalid { number: 0 };
        let mut task = begin.task.clone().ok_or(invalid.clone())?;
        if let Some(known) = self.tasks.all().iter().find(|known| known.request == task.request) {
            return Ok(Reply::Task(Box::new(known.clone())));
        }
        let new = begin.create.as_ref().map(NewVolume::try_from).transpose().map_err(|_| invalid)?;
        let present = match &new {
            Some(new) => self.map.volume_named(&new.name),
            None => self.map.volumes.get(&VolumeId(task.volume)),
        };
        if let Some(volume) = present.cloned().filter(|_| task.writes()) {
            let earlier = self.take_place(&volume, begin, touched)?;
            (task.is_new, task.is_incomplete) =
                earlier.map_or((false, false), |one| (one.is_new, one.is_incomplete));
            if new.is_some() && task.is_new {
                self.delete_volume(&DeleteVolume { volume: volume.id.0 }, touched)?;
            }
        }
        if let Some(new) = &begin.create {
            let Reply::Volume(volume) = self.create_volume(new, touched)? else {
                unreachable!("it returns the volume")
            };
            (task.volume, task.is_new, task.is_incomplete) = (volume.id.0, true, true);
        }
        for id in task.snapshots.iter().chain([&task.volume]).map(|id| VolumeId(*id)) {
            self.admit(self.map.volumes.get(&id).ok_or(StateError::VolumeIdNotFound { id })?, Intent::Use)?;
        }
        task.number = self.next_version().0;
        self.tasks.add(task.clone())?;
        touched.settings = true;
        Ok(Reply::Task(Box::new(task)))
    }

    /// Frees a volume for an import or restore. Returns the earlier one that this replaces.
    fn take_place(
        &mut self,
        volume: &Volume,
        begin: &BeginTask,
        touched: &mut Touched,
    ) -> Result<Option<Task>, StateError> {
        self.admit(self.changeable(volume.id)?, Intent::ReplaceImport)?;
        if let Some(earlier) = self.tasks.writing(volume.id).cloned() {
            if !earlier.is_interrupted
                && (earlier.number, earlier.reports) != (begin.replaces, begin.replaces_reports)
            {
                return Err(self.refused_by(&earlier, volume));
            }
            self.tasks.remove(earlier.number);
            self.fence_all(volume.id, touched);
            return Ok(Some(earlier));
        }
        self.admit(volume, Intent::Overwrite).map(|()| None)
    }

    pub(super) fn report_task(
        &mut self,
        command: &ReportTask,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let task = self.tasks.report(&command.report.unwrap_or_default(), command.unix_ms)?;
        if task.is_incomplete {
            let volume = VolumeId(task.volume);
            self.outdate_clients(volume, touched);
        }
        touched.settings = true;
        Ok(Reply::Done)
    }

    /// Applies a command on behalf of a task.
    pub(super) fn in_task(&mut self, in_task: &InTask, touched: &mut Touched) -> Result<Reply, StateError> {
        let number = in_task.task;
        let command = in_task.inner().ok_or(CommandError::Field { field: "command.body" })?;
        let task = self.tasks.running(number)?;
        let volume = VolumeId(task.volume);
        match command {
            Command::BeginSnapshot(_) => {}
            Command::ResizeVolume(_) | Command::RollBack(_) if task.writes() => {
                self.fence_all(volume, touched)
            }
            _ => return Err(StateError::TaskInvalid { number }),
        }
        self.tasks.act_for(Some(number));
        let reply = self.execute(command, touched);
        self.tasks.act_for(None);
        reply
    }

    pub(super) fn end_task(&mut self, end: &EndTask, touched: &mut Touched) -> Result<Reply, StateError> {
        let (number, ending) = (end.task, end.ending());
        if ending == TaskEnding::Succeeded && !self.tasks.record_success(number)? {
            return Ok(Reply::TaskEnded(TaskOutcome::Kept));
        }
        let task = self.tasks.get(number).ok_or(StateError::TaskEnded { number })?;
        if ending == TaskEnding::Silent && (task.is_interrupted || task.reports != end.reports) {
            return Ok(Reply::Done);
        }
        if self.freezes.has(task.snapshot_request) {
            return Err(StateError::VolumeFrozen {
                name: self.map.volumes[&VolumeId(task.volume)].name.clone(),
            });
        }
        let (index, task) = self.tasks.remove(number).expect("it was found above");
        touched.settings = true;
        for snapshot in task.own_snapshots.iter().map(|id| VolumeId(*id)) {
            self.fence_all(snapshot, touched);
            // A snapshot that has got a clone or a guest stays.
            self.attempt(touched, |state, touched| {
                state.delete_volume(&DeleteVolume { volume: snapshot.0 }, touched)
            });
        }
        if !task.writes() {
            return Ok(Reply::TaskEnded(TaskOutcome::Kept));
        }
        self.fence_all(VolumeId(task.volume), touched);
        let outcome = self.settle(&task, ending, touched);
        if outcome == TaskOutcome::Incomplete {
            self.tasks.keep_interrupted(index, task);
        }
        Ok(Reply::TaskEnded(outcome))
    }

    /// Gives the volume of an ended import or restore a defined content, if that is possible and wanted.
    fn settle(&mut self, task: &Task, ending: TaskEnding, touched: &mut Touched) -> TaskOutcome {
        let (volume, base) = (VolumeId(task.volume), task.snapshots.first().map(|id| VolumeId(*id)));
        let base =
            base.filter(|id| self.map.volumes.get(id).is_some_and(|base| base.snapshot_of == Some(volume)));
        match ending {
            _ if !task.is_incomplete => TaskOutcome::Kept,
            TaskEnding::Succeeded | TaskEnding::Kept => TaskOutcome::Kept,
            TaskEnding::Failed
                if task.is_new
                    && self.attempt(touched, |state, touched| {
                        state.delete_volume(&DeleteVolume { volume: volume.0 }, touched)
                    }) =>
            {
                TaskOutcome::Deleted
            }
            TaskEnding::Failed
                if base.is_some_and(|base| {
                    self.attempt(touched, |state, touched| state.roll_back_at_any_size(base, touched))
                }) =>
            {
                TaskOutcome::RolledBack
            }
            TaskEnding::Failed | TaskEnding::Silent => TaskOutcome::Incomplete,
        }
    }

    /// Makes a change unless it is refused. Returns whether it was made.
    fn attempt(
        &mut self,
        touched: &mut Touched,
        change: impl FnOnce(&mut Self, &mut Touched) -> Result<Reply, StateError>,
    ) -> bool {
        let mut changed = self.clone();
        let is_made = change(&mut changed, touched).is_ok();
        if is_made {
            *self = changed;
        }
        is_made
    }
}

#[cfg(test)]
mod tests;
