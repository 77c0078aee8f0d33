//! Decisions that need no haste: the end of truncations, of silent tasks, of lowered minimums, and of unused pools.

use std::collections::BTreeMap;
use std::time::Duration;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{Lineage, MapVersion, NodeId, PoolId, VolumeId};
use xsan_formats::map::Volumes;
use xsan_formats::proto::TaskEnding;
use xsan_formats::proto::command::{EndErasure, EndTask, RemovePool, RestoreMinimum};

use super::merges::is_searched;
use crate::state::command::Command;
use crate::state::{ClusterState, Departure};
use crate::time::BootTime;
use crate::timing::{POOL_UNUSED_MAX, SCARCE_HOME_UNUSED_MAX, TASK_SILENT_MAX};

/// Interval of the search for unused pools, which visits all volumes.
const POOLS_INTERVAL: Duration = Duration::from_secs(1);

/// The truncations, tasks and pools that this leader has seen.
#[derive(Debug, Default)]
pub struct Upkeep {
    /// The truncations in `seen`.
    truncations: BTreeMap<VolumeId, MapVersion>,
    seen: Volumes,
    /// The number of reports of each running task, and since when it has that number.
    tasks: BTreeMap<u64, (u64, BootTime)>,
    /// Since when each unused pool is known to be unused.
    unused: BTreeMap<PoolId, BootTime>,
    pools_checked: BootTime,
    /// The last removal of a home while numbers for pools were scarce.
    home_removed: BootTime,
}

impl Upkeep {
    /// Returns a command that is due.
    ///
    /// `searched` returns the newest map under which a node has searched a lineage in all groups that it leads.
    pub fn decide(
        &mut self,
        now: BootTime,
        state: &ClusterState,
        searched: impl Fn(NodeId, Lineage) -> Option<MapVersion>,
    ) -> Option<Command> {
        if state.feature_level() < FeatureLevel::FIFTH {
            return None;
        }
        self.end_truncation(state, searched)
            .or_else(|| self.end_task(now, state))
            .or_else(|| {
                let pool = state.map().pools.values().find(|pool| state.may_raise_minimum(pool))?;
                Some(Command::RestoreMinimum(RestoreMinimum { pool: pool.id.0.into() }))
            })
            .or_else(|| self.remove_pool(now, state))
    }

    fn end_truncation(
        &mut self,
        state: &ClusterState,
        searched: impl Fn(NodeId, Lineage) -> Option<MapVersion>,
    ) -> Option<Command> {
        let volumes = &state.map().volumes;
        for (old, new) in volumes.changes_since(&self.seen) {
            if let Some(old) = old {
                self.truncations.remove(&old.id);
            }
            self.truncations.extend(new.and_then(|new| Some((new.id, new.erasing_since?))));
        }
        self.seen = volumes.clone();
        let (id, since) = self
            .truncations
            .iter()
            .find(|(id, since)| is_searched(state, &volumes[*id], **since, &searched))?;
        Some(Command::EndErasure(EndErasure { volume: id.0, since: since.0 }))
    }

    fn end_task(&mut self, now: BootTime, state: &ClusterState) -> Option<Command> {
        let running = state.tasks().all().iter().filter(|task| !task.is_interrupted);
        let seen = running.map(|task| {
            let same = self.tasks.get(&task.number).filter(|(reports, _)| *reports == task.reports);
            (task.number, same.copied().unwrap_or((task.reports, now)))
        });
        self.tasks = seen.collect();
        let (task, (reports, _)) =
            self.tasks.iter().find(|(_, (_, since))| now.since(*since) >= TASK_SILENT_MAX)?;
        Some(Command::EndTask(EndTask { task: *task, ending: TaskEnding::Silent.into(), reports: *reports }))
    }

    fn remove_pool(&mut self, now: BootTime, state: &ClusterState) -> Option<Command> {
        if now.since(self.pools_checked) < POOLS_INTERVAL {
            return None;
        }
        self.pools_checked = now;
        let since = |pool| (pool, self.unused.get(&pool).copied().unwrap_or(now));
        self.unused = state.unused_pools().into_iter().map(since).collect();
        let is_spared = |pool: &PoolId| {
            let home = state.map().pools[pool].home.filter(|home| state.map().nodes.contains_key(home));
            let may_return = home.is_some_and(|home| state.nodes().departure(home) == Departure::Stays);
            may_return && state.are_pool_numbers_scarce()
        };
        let is_due = |pool, since| match is_spared(pool) {
            true => now.since(self.home_removed.max(since)) >= SCARCE_HOME_UNUSED_MAX,
            false => now.since(since) >= POOL_UNUSED_MAX,
        };
        let (pool, _) = self.unused.iter().find(|(pool, since)| is_due(pool, **since))?;
        if is_spared(pool) {
            self.home_removed = now;
        }
        Some(Command::RemovePool(RemovePool { pool: pool.0.into() }))
    }
}

#[cfg(test)]
mod tests {
    use xsan_formats::proto::command::DeleteVolume;

    use super::*;
    use crate::sample;

    /// A host that made and deleted a guest each minute used up the numbers in six weeks.
    #[test]
    fn homes_take_one_number_a_day_once_half_are_taken() {
        let taken_in_three_days = |first: u32| {
            let mut image = sample::state(3, 3).image();
            image.head.as_mut().expect("an image has a head").next_pool = first;
            let mut state = ClusterState::from_image(image).expect("the image is valid");
            let (mut upkeep, mut now) = (Upkeep::default(), BootTime(1));
            for hour in 0..72 {
                sample::add_home_volume(&mut state, "guest", 3);
                sample::open(&mut state, "guest", 1 + hour % 2);
                sample::close(&mut state, "guest", 1 + hour % 2);
                let volume = state.map().volume_named("guest").expect("it was made").id.0;
                state.apply(&Command::DeleteVolume(DeleteVolume { volume }));
                for _ in 0..2 {
                    now = now + Duration::from_secs(1800);
                    upkeep.decide(now, &state, |_, _| None).map(|command| state.apply(&command));
                }
            }
            u32::from(state.map().pool_end.0) - first
        };
        assert_eq!(taken_in_three_days(100), 72);
        assert!((2..=5).contains(&taken_in_three_days(30_000)));
    }
}
