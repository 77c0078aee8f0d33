//! Schedules of backups. The xsan-meta of one node makes each backup, as `xsan-cli backup create` would.
//!
//! A worker that has lost its appointment may still run beside its successor. A repository allows that, as it allows
//! two commands at once.
//!
//! Invariant, from feature level `WHOLE_COPIES` on: a named source is replaced only by a command for its schedule.

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::feature::FeatureLevel;
use xsan_formats::limits::BACKUP_SCHEDULES_MAX;
use xsan_formats::proto::backup_command::Step;
use xsan_formats::proto::{BackupCommand, BackupPlan, BackupResult, BackupSchedule, FormerSource, Worker};
use xsan_formats::retention::Period;

use super::command::{Command, CommandError, Reply};
use super::error::StateError;
use super::mirrors::bounded;
use super::{ClusterState, Touched, check_name};

const WHAT: &str = "backup schedule";
const EVERY_MS_MIN: u64 = 1000;
const EVERY_MS_MAX: u64 = 366 * 24 * 3600 * 1000;
const PLAN_BYTES_MAX: usize = 64 << 10;
const FORMER_MAX: usize = 64;
/// A backup that has failed is repeated after this time, unless its next period begins earlier.
const RETRY_MS: u64 = 10 * 60_000;
/// Each further failure doubles that time.
const DOUBLINGS_MAX: u32 = 6;

fn is_due(schedule: &BackupSchedule, plan: &BackupPlan, unix_ms: u64) -> bool {
    let period = |unix_ms: u64| Period::Every(plan.every_ms).number(unix_ms.saturating_sub(plan.phase_ms));
    let begun = schedule.begun_unix_ms;
    let pause = RETRY_MS << schedule.failures.saturating_sub(1).min(DOUBLINGS_MAX);
    begun == 0
        || period(unix_ms) != period(begun)
        || schedule.failures > 0 && unix_ms.abs_diff(begun) >= pause
}

fn end(schedule: &mut BackupSchedule, result: &BackupResult) {
    if schedule.worker.take_if(|worker| worker.appointment == result.appointment).is_none() {
        return;
    }
    schedule.failures = if result.point.is_empty() { schedule.failures.saturating_add(1) } else { 0 };
    (schedule.problem, schedule.attempts) = (bounded(&result.problem), schedule.attempts + 1);
    if schedule.failures == 0 {
        (schedule.saved_unix_ms, schedule.point) = (schedule.begun_unix_ms, bounded(&result.point));
        schedule.plan.get_or_insert_default().new_repository = false;
    }
}

fn follow(schedule: &mut BackupSchedule, changes: Vec<FormerSource>) {
    let (volumes, mut seen) = (&mut schedule.plan.get_or_insert_default().volumes, BTreeSet::new());
    for name in &mut *volumes {
        if let Some(change) = changes.iter().find(|change| change.name == *name) {
            name.clone_from(&change.new_name);
        }
    }
    volumes.retain(|name| !name.is_empty() && seen.insert(name.clone()));
    schedule.former.retain(|old| changes.iter().all(|change| change.name != old.name));
    schedule.former.extend(changes);
    schedule.former.drain(..schedule.former.len().saturating_sub(FORMER_MAX));
}

impl ClusterState {
    pub fn backup_schedule(&self, name: &str) -> Result<&BackupSchedule, StateError> {
        let found = self.catalog.backups.iter().find(|schedule| schedule.name() == name);
        found.ok_or_else(|| StateError::ScheduleNotFound { name: name.to_owned() })
    }

    /// The node to appoint now, or 0 to end an appointment. `workers`: the nodes whose xsan-meta may work.
    pub fn due_backup(&self, schedule: &BackupSchedule, unix_ms: u64, workers: &[u32]) -> Option<u32> {
        let plan = schedule.plan.as_ref()?;
        if let Some(worker) = schedule.worker {
            return (!self.is_at_work(worker, workers)).then_some(0);
        }
        let chosen = self.map.node_named(&plan.node).map(|node| node.id.0);
        let allowed =
            Vec::from_iter(workers.iter().filter(|node| plan.node.is_empty() || chosen == Some(**node)));
        let index = (schedule.attempts as usize).checked_rem(allowed.len())?;
        is_due(schedule, plan, unix_ms).then_some(*allowed[index])
    }

    /// Whether a volume, `FILE_SYSTEM:` or `BUCKET/` exists.
    pub fn has_source(&self, source: &str) -> bool {
        self.map.volume_named(source).is_some()
            || source.strip_suffix(':').is_some_and(|name| self.catalog.file_system(name).is_some())
            || source.strip_suffix('/').is_some_and(|name| self.catalog.bucket(name).is_some())
    }

    /// Lets the schedules follow the sources that a command has renamed, and drops those that it has deleted.
    pub(super) fn follow_sources(&mut self, before: &Self, command: &Command, touched: &mut Touched) {
        if self.feature_level() < FeatureLevel::WHOLE_COPIES || self.catalog.backups.is_empty() {
            return;
        }
        if let Command::ChangeGuest(change) = command {
            self.follow_guest(before, &change.uuid, touched);
        }
        // A mirror keeps a deleted file under another name.
        let deletes = matches!(command, Command::DeleteVolume(_) | Command::RetireVolume(_));
        // An empty name stands for a deletion.
        let renamed = BTreeMap::from_iter(touched.volumes.iter().filter_map(|id| {
            let (old, new) = (before.map.volumes.get(id)?, self.map.volumes.get(id));
            match new.filter(|new| new.name == old.name || !deletes) {
                Some(new) => (new.name != old.name).then(|| (old.name.as_str(), new.name.clone())),
                None => {
                    self.map.volume_named(&old.name).is_none().then(|| (old.name.as_str(), String::new()))
                }
            }
        }));
        if renamed.is_empty() && !touched.catalog {
            return;
        }
        for index in 0..self.catalog.backups.len() {
            let (version, mut changes) = (self.next_version().0, Vec::new());
            for name in self.catalog.backups[index].plan.iter().flat_map(|plan| &plan.volumes) {
                let is_deleted =
                    || name.ends_with([':', '/']) && !self.has_source(name) && before.has_source(name);
                let new_name = renamed.get(name.as_str()).cloned().or_else(|| is_deleted().then(String::new));
                changes.extend(new_name.map(|new_name| FormerSource {
                    name: name.clone(),
                    new_name,
                    version,
                }));
            }
            if let Some(plan) =
                self.catalog.backups[index].plan.as_ref().filter(|plan| !plan.patterns().is_empty())
            {
                let has_left = |(old, new): &(&&str, &String)| {
                    let is_named = plan.volumes.iter().any(|name| name == **old);
                    !new.is_empty()
                        && !old.contains('@')
                        && plan.covers(old)
                        && !is_named
                        && !plan.covers(new)
                };
                changes.extend(renamed.iter().filter(has_left).map(|(old, new)| FormerSource {
                    name: (*old).to_owned(),
                    new_name: new.clone(),
                    version,
                }));
            }
            if !changes.is_empty() {
                follow(&mut self.change_catalog(touched).backups[index], changes);
            }
        }
    }

    /// Lets the schedules follow a guest that was renamed. One that is undefined stays, because it may return.
    fn follow_guest(&mut self, before: &Self, uuid: &str, touched: &mut Touched) {
        let names = before.guests.get(uuid).zip(self.guests.get(uuid));
        let Some((old, new)) = names.map(|(old, new)| (old.name(), new.name())) else { return };
        if old == new || old == BackupPlan::ALL_GUESTS || before.guests.named(old).is_err() {
            return;
        }
        let new = if new == BackupPlan::ALL_GUESTS { uuid } else { new }.to_owned();
        let plans = self.change_catalog(touched).backups.iter_mut().filter_map(|one| one.plan.as_mut());
        for name in plans.flat_map(|plan| &mut plan.guests).filter(|name| *name == old) {
            name.clone_from(&new);
        }
    }

    /// The sources that have taken a former name of a schedule's member. It does not save them.
    pub fn unsaved_namesakes<'a>(&'a self, schedule: &'a BackupSchedule) -> impl Iterator<Item = &'a str> {
        let is_saved = |name| schedule.plan.as_ref().is_some_and(|plan| plan.covers(name));
        schedule
            .former
            .iter()
            .map(|one| one.name.as_str())
            .filter(move |name| self.has_source(name) && !is_saved(name))
    }

    fn check_plan(&self, plan: &BackupPlan) -> Result<(), StateError> {
        check_name(WHAT, &plan.name)?;
        let is_bucket = plan.repository.contains("://");
        let problem = match () {
            () if prost::Message::encoded_len(plan) > PLAN_BYTES_MAX => "its options are too long",
            () if plan.volumes.is_empty() && plan.guests.is_empty() && plan.patterns().is_empty() => {
                "it names nothing to save"
            }
            () if plan.prefixes.iter().any(String::is_empty) => {
                "a prefix is empty; give --all to save everything"
            }
            () if !(EVERY_MS_MIN..=EVERY_MS_MAX).contains(&plan.every_ms) => {
                "--every must be between 1s and 366d"
            }
            () if plan.late_after_ms <= plan.every_ms => "--late-after must be longer than --every",
            () if !(1..=u16::MAX.into()).contains(&plan.chain_max) => {
                "--chain-max must be between 1 and 65535"
            }
            () if !is_bucket && !plan.repository.starts_with('/') => "its directory must begin with /",
            () if !is_bucket && plan.node.is_empty() => {
                "a directory is on one host; name its node with --node"
            }
            () if !plan.node.is_empty() && self.map.node_named(&plan.node).is_none() => {
                "--node names no node"
            }
            () => return Ok(()),
        };
        Err(StateError::CatalogInvalid { what: WHAT, name: plan.name.clone(), problem: problem.to_owned() })
    }

    pub(super) fn change_backup(
        &mut self,
        command: &BackupCommand,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let step = command.step.as_ref().ok_or(CommandError::Field { field: "step" })?;
        let place = self.catalog.backups.binary_search_by(|schedule| schedule.name().cmp(&command.name));
        let old = self.backup_schedule(&command.name).cloned();
        let mut new = match step {
            Step::Set(_) => old.clone().unwrap_or_else(|_| BackupSchedule {
                created_unix_ms: command.unix_ms,
                ..Default::default()
            }),
            _ => old.clone()?,
        };
        match step {
            Step::Set(set) => {
                let mut plan = set
                    .plan
                    .clone()
                    .filter(|plan| plan.name == command.name)
                    .ok_or(CommandError::Field { field: "plan" })?;
                plan.allow_unencrypted.take_if(|_| self.feature_level() < FeatureLevel::SAFE_DEFAULTS);
                self.check_plan(&plan)?;
                if set.replaces {
                    new.former.clear();
                }
                if new.plan.as_ref() == Some(&plan) && old.as_ref() == Ok(&new) {
                    return Ok(Reply::Done);
                } else if old.is_ok() && !set.replaces {
                    return Err(StateError::CatalogExists { what: WHAT, name: plan.name });
                } else if old.is_err() && self.catalog.backups.len() >= BACKUP_SCHEDULES_MAX {
                    return Err(StateError::CatalogFull {
                        what: "backup schedules",
                        max: BACKUP_SCHEDULES_MAX,
                    });
                }
                (new.is_encrypted, new.worker, new.begun_unix_ms) = (!plan.passphrase.is_empty(), None, 0);
                new.plan = Some(plan);
            }
            Step::Delete(_) => {
                self.change_catalog(touched).backups.retain(|schedule| schedule.name() != command.name);
                return Ok(Reply::Done);
            }
            Step::RunNow(_) if new.worker.is_none() => new.begun_unix_ms = 0,
            Step::RunNow(_) => {}
            Step::Appoint(0) => {
                let appointment = new.worker.map_or(0, |worker| worker.appointment);
                let problem = "its xsan-meta has ended during the backup, or its node is away".to_owned();
                // Only the first loss is repeated at once: the backup itself may be the cause.
                if new.worker.is_some() && new.failures == 0 {
                    new.begun_unix_ms = 0;
                }
                end(&mut new, &BackupResult { appointment, problem, ..BackupResult::default() });
            }
            Step::Appoint(node) => {
                let appointment = self.next_version().0;
                new.worker = self.catalog.process(*node).map(|process| Worker {
                    appointment,
                    node: *node,
                    run: process.run,
                });
                new.begun_unix_ms = new.worker.map_or(0, |_| command.unix_ms);
            }
            Step::End(result) => end(&mut new, result),
        }
        match place {
            Ok(_) if old.as_ref() == Ok(&new) => {}
            Ok(index) => self.change_catalog(touched).backups[index] = new,
            Err(index) => self.change_catalog(touched).backups.insert(index, new),
        }
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use xsan_formats::proto::{MetaProcess, SetBackupScheduleRequest};

    use super::*;
    use crate::sample;

    const HOUR_MS: u64 = 3_600_000;

    fn step(state: &mut ClusterState, unix_ms: u64, step: Step) {
        let command = BackupCommand { name: "nightly".into(), unix_ms, step: Some(step) };
        assert_eq!(state.apply(&Command::ChangeBackup(command.into())).0, Reply::Done);
    }

    #[test]
    fn a_backup_runs_once_in_each_period_and_again_after_a_failure_or_a_lost_worker() {
        let mut state = sample::state(3, 3);
        for node in [1, 2] {
            state.apply(&Command::SetMetaProcess(MetaProcess {
                node,
                run: 7,
                address: "a".into(),
                ..Default::default()
            }));
        }
        let plan = BackupPlan {
            name: "nightly".into(),
            volumes: vec!["vm".into()],
            repository: "s3://backups".into(),
            every_ms: 24 * HOUR_MS,
            phase_ms: 2 * HOUR_MS,
            late_after_ms: 30 * HOUR_MS,
            chain_max: 30,
            new_repository: true,
            ..BackupPlan::default()
        };
        step(
            &mut state,
            36 * HOUR_MS,
            Step::Set(SetBackupScheduleRequest { plan: Some(plan), replaces: false }),
        );
        let due = |state: &ClusterState, unix_ms, workers: &[u32]| {
            state.due_backup(&state.catalog.backups[0], unix_ms, workers)
        };
        let finish = |state: &mut ClusterState, point: &str| {
            let appointment = state.catalog.backups[0].worker.expect("it runs").appointment;
            step(
                state,
                0,
                Step::End(BackupResult { appointment, point: point.into(), ..Default::default() }),
            );
        };
        assert_eq!([due(&state, 36 * HOUR_MS, &[]), due(&state, 36 * HOUR_MS, &[1, 2])], [None, Some(1)]);
        step(&mut state, 36 * HOUR_MS, Step::Appoint(1));
        assert_eq!([due(&state, 99 * HOUR_MS, &[1, 2]), due(&state, 36 * HOUR_MS, &[2])], [None, Some(0)]);
        finish(&mut state, "");
        assert_eq!([1, RETRY_MS].map(|later| due(&state, 36 * HOUR_MS + later, &[1, 2])), [None, Some(2)]);
        step(&mut state, 37 * HOUR_MS, Step::Appoint(2));
        finish(&mut state, "p");
        assert_eq!([50 * HOUR_MS - 1, 50 * HOUR_MS].map(|now| due(&state, now, &[1])), [None, Some(1)]);
        let schedule = &state.catalog.backups[0];
        assert_eq!([67 * HOUR_MS, 67 * HOUR_MS + 1].map(|now| schedule.is_late(now)), [false, true]);
        assert!(schedule.plan.as_ref().is_some_and(|plan| !plan.new_repository));
        for pause in [0, 2 * RETRY_MS, 4 * RETRY_MS] {
            step(&mut state, 50 * HOUR_MS, Step::Appoint(1));
            step(&mut state, 50 * HOUR_MS, Step::Appoint(0));
            let is_due =
                [pause.max(1) - 1, pause].map(|later| due(&state, 50 * HOUR_MS + later, &[1]).is_some());
            assert_eq!(is_due, [pause == 0, true]);
        }
    }
}
