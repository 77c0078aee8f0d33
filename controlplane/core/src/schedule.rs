//! Decides which scheduled snapshots to take, and which to delete. The leader carries it out.
//!
//! Periods count from 1970 in UTC, so a daily rule takes its snapshot at midnight UTC.
//! A rule keeps the first snapshot of each of the newest periods that have one. All rules share the snapshots.
//!
//! Invariants
//! - Only a newer snapshot displaces an older one. So neither an outage nor a wrong clock deletes all.
//! - A snapshot that a rule has just asked for is kept. So is one that a change of the schedule has spared.
//! - A snapshot with a wrong stamp displaces none, and replaces none when its time comes.
//! - The snapshots of a deleted volume end by time alone. So the caller passes a time that most voters agree on.

mod batches;

use std::collections::{BTreeMap, BTreeSet};

use time::UtcDateTime;
use xsan_formats::ids::VolumeId;
use xsan_formats::map::Volume;
use xsan_formats::proto::SnapshotRule;
use xsan_formats::retention::Period;

use crate::state::ClusterState;
pub use batches::batches;

/// The form of a name, with 0 for each digit.
const FORM: &str = "auto-00000000-000000";

/// The work at one time.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Due {
    /// Volumes that need a snapshot.
    pub volumes: Vec<VolumeId>,
    /// Snapshots that no rule keeps, and deleted volumes without a snapshot.
    pub expired: Vec<VolumeId>,
}

/// The end of a snapshot that no schedule deletes.
pub const NEVER: u64 = u64::MAX;

/// A snapshot that a new schedule deletes earlier than the old one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortened {
    pub snapshot: VolumeId,
    pub old_end_unix_ms: u64,
    pub new_end_unix_ms: u64,
}

/// Returns the name behind the `@` of a snapshot at this time.
pub fn name(unix_ms: u64) -> String {
    let time = UtcDateTime::from_unix_timestamp((unix_ms / 1000) as i64).unwrap_or(UtcDateTime::MAX);
    let ((year, month, day), (hour, minute, second)) = (time.to_calendar_date(), time.as_hms());
    format!("auto-{year:04}{:02}{day:02}-{hour:02}{minute:02}{second:02}", u8::from(month))
}

/// Whether the whole name of a snapshot has the form that the schedule uses.
pub fn is_scheduled_name(name: &str) -> bool {
    let form = |c: char| if c.is_ascii_digit() { '0' } else { c };
    name.split_once('@').is_some_and(|(_, own)| own.chars().map(form).eq(FORM.chars()))
}

/// Whether the whole name of a snapshot has the form that backups use.
pub fn is_backup_name(name: &str) -> bool {
    let Some((_, own)) = name.split_once("@backup-") else { return false };
    own.chars()
        .map(|c| if c.is_ascii_hexdigit() { '0' } else { c })
        .eq("000000-000000000000-00000000-000000-0000".chars())
}

/// The volumes that have a schedule, with its rules.
fn scheduled(state: &ClusterState) -> impl Iterator<Item = (&Volume, &[SnapshotRule])> {
    let all = state.map().volumes.writable().map(|volume| (volume, state.schedule_of(volume)));
    all.filter(|(_, rules)| !rules.is_empty())
}

/// Returns the work that is due.
pub fn due(state: &ClusterState, unix_ms: u64) -> Due {
    let mut due = Due::default();
    for (volume, rules) in scheduled(state) {
        let snapshots: Vec<&Volume> = state.scheduled_snapshots(volume.id).collect();
        let (mut kept, mut is_due) = (BTreeSet::new(), false);
        for rule in rules {
            is_due |= add_kept(rule, &snapshots, unix_ms, &mut kept);
        }
        due.volumes.extend((is_due && state.is_worth_a_snapshot(volume)).then_some(volume.id));
        let is_expired =
            |id: &VolumeId| !kept.contains(id) && state.properties().spared_until_unix_ms(*id) <= unix_ms;
        due.expired.extend(snapshots.iter().map(|snapshot| snapshot.id).filter(is_expired));
    }
    for volume in state.properties().retired() {
        let has_ended = |id: &VolumeId| state.properties().spared_until_unix_ms(*id) <= unix_ms;
        due.expired.extend(state.scheduled_snapshots(volume).map(|snapshot| snapshot.id).filter(has_ended));
        let is_needless = state.snapshots_of(volume).next().is_none() && state.mirrors().of(volume).is_none();
        due.expired.extend(is_needless.then_some(volume));
    }
    due
}

/// Adds the snapshots that a rule keeps. Returns whether the present period lacks one.
///
/// The order of the snapshots is certain, and their stamps are not. So a period begins again after a stamp of another one.
fn add_kept(rule: &SnapshotRule, snapshots: &[&Volume], unix_ms: u64, kept: &mut BTreeSet<VolumeId>) -> bool {
    let (period, keep) = (Period::Every(rule.every_ms), rule.keep as usize);
    let (present, number) = (period.number(unix_ms), |one: &Volume| period.number(one.created_unix_ms));
    let (mut past, mut periods) = (Vec::new(), BTreeSet::new());
    for snapshot in snapshots.iter().rev() {
        if number(snapshot) <= present {
            periods.insert(number(snapshot));
            past.push(*snapshot);
        } else if periods.len() <= keep {
            // Its stamp or the present time is wrong. It stays until enough later periods follow it.
            kept.insert(snapshot.id);
        }
    }
    let oldest = periods.iter().rev().take(keep).next_back().copied().unwrap_or(u64::MAX);
    let firsts = past.chunk_by(|one, next| number(one) == number(next)).filter_map(<[_]>::last);
    kept.extend(firsts.filter(|first| number(first) >= oldest).map(|first| first.id));
    past.first().is_none_or(|newest| number(newest) != present)
}

/// The times until which the scheduled snapshots of a volume stay if it is deleted now.
///
/// Each stays as long as it would have with its volume, and at least for one whole period.
pub fn ends_after_deletion(state: &ClusterState, volume: &Volume, unix_ms: u64) -> BTreeMap<VolumeId, u64> {
    let (snapshots, mut all) = (Vec::from_iter(state.scheduled_snapshots(volume.id)), BTreeMap::new());
    for rule in state.schedule_of(volume) {
        let mut ends = BTreeMap::new();
        add_ends(rule, &snapshots, unix_ms, &mut ends);
        for id in snapshots.iter().map(|snapshot| snapshot.id) {
            let own = ends.get(&id).map_or(unix_ms, |end| unix_ms.saturating_add(rule.every_ms).max(*end));
            let end = all.entry(id).or_insert_with(|| state.properties().spared_until_unix_ms(id));
            *end = own.max(*end);
        }
    }
    all
}

/// Returns the snapshots that the schedules of `after` delete earlier than those of `before`, if no snapshot fails.
pub fn shortened(before: &ClusterState, after: &ClusterState, unix_ms: u64) -> Vec<Shortened> {
    let mut all = Vec::new();
    for (volume, new) in scheduled(after) {
        let Some(old) = before.map().volumes.get(&volume.id).map(|volume| before.schedule_of(volume)) else {
            continue;
        };
        if old == new {
            continue;
        }
        let snapshots: Vec<&Volume> = after.scheduled_snapshots(volume.id).collect();
        let [old_ends, new_ends] = [old, new].map(|rules| {
            let mut ends = BTreeMap::new();
            for rule in rules {
                add_ends(rule, &snapshots, unix_ms, &mut ends);
            }
            ends
        });
        for snapshot in snapshots.iter().map(|snapshot| snapshot.id) {
            let [old_end, new_end_unix_ms] =
                [&old_ends, &new_ends].map(|ends| unix_ms.max(ends.get(&snapshot).copied().unwrap_or(0)));
            let old_end_unix_ms = if old.is_empty() {
                NEVER
            } else {
                old_end.max(before.properties().spared_until_unix_ms(snapshot))
            };
            if new_end_unix_ms < old_end_unix_ms {
                all.push(Shortened { snapshot, old_end_unix_ms, new_end_unix_ms });
            }
        }
    }
    all
}

/// Adds the time at which later snapshots displace each one that a rule keeps. Raft's log depends on these times.
fn add_ends(rule: &SnapshotRule, snapshots: &[&Volume], unix_ms: u64, kept: &mut BTreeMap<VolumeId, u64>) {
    let (every_ms, keep) = (rule.every_ms.max(1), u64::from(rule.keep));
    let (period, times) =
        (Period::Every(every_ms), snapshots.iter().map(|one| (one.created_unix_ms, one.id)));
    let (present, mut firsts) = (period.number(unix_ms), period.firsts(times));
    // A leader with another clock has taken these. They count once their time has come.
    let future = firsts.split_off(&present.saturating_add(1));
    let is_due = !firsts.contains_key(&present);
    let next = present.saturating_add(u64::from(!is_due));
    let past = firsts.values().rev().zip((0..keep).rev()).map(|(id, left)| (*id, next.saturating_add(left)));
    for (id, last_period) in past.chain(future.iter().map(|(period, id)| (*id, period.saturating_add(keep))))
    {
        let end = kept.entry(id).or_default();
        *end = last_period.saturating_mul(every_ms).max(*end);
    }
}

#[cfg(test)]
mod tests;
