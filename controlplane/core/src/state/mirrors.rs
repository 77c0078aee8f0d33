//! Mirrors: groups of volumes of which another cluster, the *peer*, keeps points.
//!
//! Each site has its own record of a mirror, and asks the other for a summary of its record. No message orders
//! anything, except a demotion. A summary may be late, repeated or lost: terms and the order of points only grow.
//!
//! - `members` has the volumes, `points` their snapshots, and `transfers` the copy of a point to the standby.
//! - `patterns` adds members by their names. `clones` lets members share their data at the standby too.
//! - `roles` has the failovers, and `summary` the facts that the sites exchange.
//! - `repair` lets a standby recover from lost pages. `gaps` finds what a failover would lack.
//! - `steps` chooses the next step of a site. The leader and the simulator commit it.
//!
//! Invariants
//! - Only the primary's volumes accept new clients.
//! - A point has all its volumes at one moment. The standby takes its snapshots only after the whole transfer.
//! - The primary keeps its confirmed point until the peer has a newer one.
//! - Without force, a site is promoted only if the other one can no longer be written.
//! - No summary deletes a volume with a complete content, or a point that the standby's settings keep.

mod clones;
mod gaps;
mod incoming;
mod invariants;
mod members;
mod patterns;
mod points;
mod rehearsal;
mod repair;
mod roles;
mod steps;
mod summary;
mod table;
mod transfers;

use std::ops::RangeInclusive;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::limits::{MIRROR_KEEP_MAX, MIRROR_POINTS_MAX};
use xsan_formats::map::Volume;
use xsan_formats::mirrors::MIRROR_OWNER;
use xsan_formats::proto::mirror_command::{Create, Step};
use xsan_formats::proto::{Mirror, MirrorCommand, MirrorRole, MirrorSettings, MirrorSettingsChange};

use super::command::{CommandError, Reply};
use super::error::StateError;
use super::{ClusterState, Touched, check_name};
pub use summary::check_summary;
pub use table::Mirrors;

type Result<T = ()> = std::result::Result<T, StateError>;

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
const EVERY_MS: RangeInclusive<u64> = 1000..=30 * DAY_MS;
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;
/// Points beside those that the settings keep: diverged ones, bases, and those in use.
const POINTS_SPARE: u64 = 16;
const PROBLEM_BYTES_MAX: usize = 600;

const DEFAULTS: MirrorSettings = MirrorSettings {
    every_ms: 5 * MINUTE_MS,
    bytes_per_second: 0,
    late_after_ms: 15 * MINUTE_MS,
    keep: 12,
    keep_for_ms: DAY_MS,
    is_paused: false,
    keep_daily: 0,
    keep_weekly: 0,
    keep_monthly: 0,
};

/// One command, with a copy of its mirror. The state gets the copy when the command has succeeded.
struct Edit<'a> {
    mirror: Mirror,
    command: &'a MirrorCommand,
    touched: &'a mut Touched,
}

fn refused(mirror: &Mirror, problem: impl Into<String>) -> StateError {
    StateError::MirrorRefused { name: mirror.name.clone(), problem: problem.into() }
}

fn busy(mirror: &Mirror) -> StateError {
    StateError::MirrorBusy { name: mirror.name.clone() }
}

/// Refuses a step that needs another role.
fn check_role(mirror: &Mirror, role: MirrorRole) -> Result {
    if mirror.role() == role {
        return Ok(());
    }
    let (present, wanted) = (mirror.role().name(), role.name());
    Err(refused(mirror, format!("this site is {present}; run the command at the site that is {wanted}")))
}

/// Refuses a step while the mirror's volumes are frozen for a point.
fn check_idle(mirror: &Mirror) -> Result {
    if mirror.taking.is_some() { Err(busy(mirror)) } else { Ok(()) }
}

/// Bounds a text that a worker or a peer has chosen.
pub fn bounded(problem: &str) -> String {
    problem[..problem.floor_char_boundary(PROBLEM_BYTES_MAX)].to_owned()
}

fn check_settings(name: &str, settings: &MirrorSettings) -> Result {
    let check = |field, value, unit, range: RangeInclusive<u64>| {
        let (object, min, max) = (format!("mirror {name}"), *range.start(), *range.end());
        let invalid = StateError::FieldInvalid { object, field, value, unit, min, max };
        if range.contains(&value) { Ok(()) } else { Err(invalid) }
    };
    check("every", settings.every_ms, "ms", EVERY_MS)?;
    check("late-after", settings.late_after_ms, "ms", 1000..=365 * DAY_MS)?;
    check("keep", settings.keep.into(), "points", 1..=MIRROR_KEEP_MAX.into())?;
    check("keep-for", settings.keep_for_ms, "ms", 0..=3650 * DAY_MS)?;
    let room = MIRROR_POINTS_MAX as u64 - 2 * u64::from(settings.keep) - POINTS_SPARE;
    check(
        "keep-daily, keep-weekly and keep-monthly together",
        settings.calendar().count(),
        "points",
        0..=room,
    )?;
    match settings.bytes_per_second {
        0 => Ok(()),
        rate => check("rate", rate, "bytes/s", BYTES_PER_SECOND_MIN..=1 << 40),
    }
}

fn change_settings(mirror: &mut Mirror, change: &MirrorSettingsChange, has_calendar: bool) -> Result {
    let old = mirror.settings();
    let new = MirrorSettings {
        every_ms: change.every_ms.unwrap_or(old.every_ms),
        bytes_per_second: change.bytes_per_second.unwrap_or(old.bytes_per_second),
        late_after_ms: change.late_after_ms.unwrap_or(old.late_after_ms),
        keep: change.keep.unwrap_or(old.keep),
        keep_for_ms: change.keep_for_ms.unwrap_or(old.keep_for_ms),
        is_paused: change.is_paused.unwrap_or(old.is_paused),
        keep_daily: change.keep_daily.filter(|_| has_calendar).unwrap_or(old.keep_daily),
        keep_weekly: change.keep_weekly.filter(|_| has_calendar).unwrap_or(old.keep_weekly),
        keep_monthly: change.keep_monthly.filter(|_| has_calendar).unwrap_or(old.keep_monthly),
    };
    if (new.every_ms, new.bytes_per_second) != (old.every_ms, old.bytes_per_second) {
        check_role(mirror, MirrorRole::Primary)?;
    }
    check_settings(&mirror.name, &new)?;
    let is_timed = change.every_ms.is_some() || change.late_after_ms.is_some();
    if is_timed && new.late_after_ms <= new.every_ms {
        let problem = "--late-after must be longer than --every".to_owned();
        return Err(StateError::CatalogInvalid { what: "mirror", name: mirror.name.clone(), problem });
    }
    mirror.settings = Some(new);
    Ok(())
}

impl ClusterState {
    /// Whether the rules of feature level `WHOLE_COPIES` hold.
    fn keeps_whole(&self) -> bool {
        self.feature_level() >= FeatureLevel::WHOLE_COPIES
    }

    /// Decides about an open by xsan-meta for a mirror. `None`: the owner is another one.
    pub(super) fn check_mirror_open(&self, volume: &Volume, owner: &str) -> Option<Result> {
        if !owner.starts_with(MIRROR_OWNER) {
            return None;
        }
        let is_appointed = |mirror: &Mirror| {
            volume.snapshot_of.is_some()
                || mirror.transfer.as_ref().and_then(|transfer| transfer.owner()).as_deref() == Some(owner)
        };
        Some(match self.mirrors.of(volume.id) {
            Some(mirror) if is_appointed(mirror) => Ok(()),
            Some(mirror) => Err(refused(mirror, "the transfer has ended, or has another worker")),
            None => Err(StateError::VolumeNotFound { name: volume.name.clone() }),
        })
    }

    pub(super) fn change_mirror(&mut self, command: &MirrorCommand, touched: &mut Touched) -> Result<Reply> {
        let step = command.step.as_ref().ok_or(CommandError::Field { field: "step" })?;
        let mirror = match (self.mirrors.with_id(command.id), step) {
            (Some(_), Step::Create(_)) => return Ok(Reply::Done),
            (Some(mirror), _) => mirror.clone(),
            (None, Step::Create(new)) => self.new_primary(command, new)?,
            (None, Step::Hear(heard)) => match self.new_standby(command, heard)? {
                Some(mirror) => mirror,
                None => return Ok(Reply::Done),
            },
            (None, Step::Delete(_)) => return Ok(Reply::Done),
            (None, _) => return Err(StateError::MirrorNotFound { name: format!("{:016x}", command.id) }),
        };
        let mut edit = Edit { mirror, command, touched };
        self.take_step(&mut edit, step)?;
        if matches!(step, Step::Delete(_)) {
            self.mirrors.remove(edit.mirror.number, edit.touched);
        } else {
            self.save_mirror(edit.mirror, edit.touched);
        }
        Ok(Reply::Done)
    }

    fn take_step(&mut self, edit: &mut Edit, step: &Step) -> Result {
        match step {
            // The first of these follows each rejoin. The others lead to the deletion of its snapshots.
            Step::Stabilize(_)
            | Step::Forget(_)
            | Step::Delete(_)
            | Step::BeginTransfer(_)
            | Step::Remove(_) => self.save_diverged_locks(edit)?,
            // A lack of room for the copies must not stop a failover. The point then stays.
            Step::ForcePromotion(_) => {
                let mut trial = Edit {
                    mirror: edit.mirror.clone(),
                    command: edit.command,
                    touched: &mut Touched::default(),
                };
                if self.clone().save_diverged_locks(&mut trial).is_ok() {
                    self.save_diverged_locks(edit)?;
                }
            }
            _ => {}
        }
        let mirror = &mut edit.mirror;
        match step {
            Step::Create(new) => self.add_members(edit, &new.members.clone().unwrap_or_default())?,
            Step::Set(change) => {
                change_settings(mirror, change, self.keeps_whole())?;
                let has_new_loss =
                    mirror.members.iter().any(|one| self.losses_of(one) != one.accepted_losses);
                if change.is_paused == Some(true) {
                    mirror.transfer.take_if(|transfer| transfer.is_verification);
                } else if change.is_paused == Some(false) && has_new_loss {
                    self.accept_losses_of(mirror);
                    points::give_up_unsent_point(mirror);
                }
            }
            Step::Add(add) => self.add_members(edit, add)?,
            Step::Remove(selection) => self.remove_members(edit, selection)?,
            Step::Delete(is_forced) => self.dissolve(edit, *is_forced)?,
            Step::Hear(heard) => self.hear(edit, heard)?,
            Step::SetLinkProblem(problem) => {
                mirror.link_problem = bounded(problem);
                self.maybe_resume_unasked(edit);
            }
            Step::SetProblem(problem) => mirror.problem = bounded(problem),
            Step::AskForPoint(_) => {
                check_role(mirror, MirrorRole::Primary)?;
                if mirror.is_paused() {
                    return Err(refused(mirror, "it is paused; run xsan-cli mirror resume first"));
                }
                mirror.is_due = true;
            }
            Step::TakePoint(sequence) => self.take_point(edit, *sequence)?,
            Step::Stabilize(id) => {
                mirror
                    .points
                    .iter_mut()
                    .filter(|point| point.id() == *id)
                    .for_each(|point| point.is_stable = true);
            }
            Step::Expire(id) => self.expire_point(edit, *id),
            Step::Forget(id) => self.forget_point(edit, *id)?,
            Step::BeginTransfer(id) => self.begin_transfer(edit, *id)?,
            Step::Appoint(node) => self.appoint_worker(edit, *node),
            Step::Report(report) => self.on_transfer_report(edit, report)?,
            Step::Commit(_) => self.commit_transfer(edit)?,
            Step::Verify(_) => self.begin_verification(edit)?,
            Step::Demote(is_forced) => self.demote(edit, *is_forced)?,
            Step::AwaitPromotion(_) => self.await_promotion(edit)?,
            Step::Promote(_) => self.promote(edit)?,
            Step::ForcePromotion(force) => self.force_promotion(edit, force)?,
            Step::Rejoin(_) => self.rejoin_mirror(edit)?,
            Step::Rehearse(id) => self.rehearse(edit, *id)?,
            Step::EndRehearsal(_) => self.end_rehearsal(edit)?,
        }
        Ok(())
    }

    /// Stores a mirror if it has changed. Members and definitions that it no longer needs end here.
    fn save_mirror(&mut self, mut mirror: Mirror, touched: &mut Touched) {
        self.release_sent_members(&mut mirror, touched);
        let contents = mirror.points.iter().chain(&mirror.taking).map(|point| point.content());
        let guests =
            contents.chain(mirror.transfer.iter().map(|one| one.content())).flat_map(|one| &one.guests);
        let needed = Vec::from_iter(guests.chain(&mirror.guests).map(|guest| guest.definition));
        mirror.definitions.retain(|definition| needed.contains(&definition.digest));
        self.mirrors.save(mirror, touched);
    }

    /// A mirror without members. Its name is valid and free.
    fn new_mirror(&self, command: &MirrorCommand, name: &str, peer: &str) -> Result<Mirror> {
        check_name("mirror", name)?;
        self.peer(peer)?;
        Ok(Mirror {
            number: self.mirrors.free_number(name)?,
            id: command.id,
            name: name.to_owned(),
            peer: peer.to_owned(),
            settings: Some(DEFAULTS),
            created_unix_ms: command.unix_ms,
            ..Mirror::default()
        })
    }

    fn new_primary(&self, command: &MirrorCommand, new: &Create) -> Result<Mirror> {
        let mut mirror = self.new_mirror(command, &new.name, &new.peer)?;
        mirror.set_role(MirrorRole::Primary);
        (mirror.term, mirror.is_founder) = (1, true);
        let mut change = new.settings.unwrap_or_default();
        let three_periods = change.every_ms.unwrap_or_default().saturating_mul(3);
        change.late_after_ms.get_or_insert(three_periods.max(DEFAULTS.late_after_ms));
        change_settings(&mut mirror, &change, self.keeps_whole())?;
        Ok(mirror)
    }

    /// Makes all members ordinary, and deletes the points. The peer keeps its side.
    fn dissolve(&mut self, edit: &mut Edit, is_forced: bool) -> Result {
        check_idle(&edit.mirror)?;
        if edit.mirror.role() != MirrorRole::Primary && !is_forced {
            let role = edit.mirror.role().name();
            let problem = format!(
                "this site is {role}, and its volumes would accept clients beside the other site's; give --force"
            );
            return Err(refused(&edit.mirror, problem));
        }
        self.abandon_transfer(edit)?;
        self.move_leftovers_out(edit);
        for id in Vec::from_iter(edit.mirror.members.iter().map(|member| member.id)) {
            self.release_member(&mut edit.mirror, id, edit.touched);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
