//! Decides which scheduled snapshots to take, and which to delete. The leader carries it out.
//!
//! Periods count from 1970 in UTC, so a daily rule takes its snapshot at midnight UTC.
//! A rule keeps the first snapshot of each of the newest periods that have one. All rules share the snapshots.
//!
//! Invariants
//! - Only a newer snapshot displaces an older one. So neither an outage nor a wrong clock deletes all.
//! - A snapshot that a rule has just asked for is kept.

use std::collections::{BTreeMap, BTreeSet};

use time::UtcDateTime;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::Volume;
use xsan_protocol::proto::SnapshotRule;

use crate::state::ClusterState;

/// The form of a name, with 0 for each digit.
const FORM: &str = "auto-00000000-000000";

/// The work at one time.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Due {
    /// Volumes that need a snapshot.
    pub volumes: Vec<VolumeId>,
    /// Snapshots that no rule keeps.
    pub expired: Vec<VolumeId>,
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

/// Returns the work that is due.
pub fn due(state: &ClusterState, unix_ms: u64) -> Due {
    let mut due = Due::default();
    for policy in state.policies().iter().filter(|policy| !policy.snapshots.is_empty()) {
        for volume in state.followers(&policy.name).filter(|volume| volume.snapshot_of.is_none()) {
            let snapshots: Vec<&Volume> = state.scheduled_snapshots(volume.id).collect();
            let (mut kept, mut is_due) = (BTreeSet::new(), false);
            for rule in &policy.snapshots {
                is_due |= apply(rule, &snapshots, unix_ms, &mut kept);
            }
            due.volumes.extend((is_due && state.is_worth_a_snapshot(volume)).then_some(volume.id));
            due.expired.extend(snapshots.iter().map(|snapshot| snapshot.id).filter(|id| !kept.contains(id)));
        }
    }
    due
}

/// Adds the snapshots that a rule keeps. Returns whether the present period lacks one.
fn apply(rule: &SnapshotRule, snapshots: &[&Volume], unix_ms: u64, kept: &mut BTreeSet<VolumeId>) -> bool {
    let period = |unix_ms: u64| unix_ms / rule.every_ms.max(1);
    let mut firsts = BTreeMap::new();
    for snapshot in snapshots {
        firsts.entry(period(snapshot.created_unix_ms)).or_insert(snapshot.id);
    }
    // A leader with another clock has taken these. They count once their time has come.
    let future = firsts.split_off(&(period(unix_ms) + 1));
    kept.extend(firsts.values().rev().take(rule.keep as usize).chain(future.values()));
    !firsts.contains_key(&period(unix_ms))
}

#[cfg(test)]
mod tests;
