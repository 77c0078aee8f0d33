//! Decides when a lineage follows its writers to another home, or to the common pool (see `state::homes`).
//!
//! - The same writers' pool must have been due for `home_delay` without a break. A new leader counts from zero.
//! - No operator has asked for such a move. So it waits while it would stall or stop I/O, or while many others run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use xsan_formats::ids::Lineage;
use xsan_formats::map::Pool;

use super::moves::has_room;
use crate::placement::usage::Usage;
use crate::state::ClusterState;
use crate::state::command::{Command, MoveHome};
use crate::time::BootTime;

/// Interval of the search for writers that are not at home, which visits all volumes.
const INTERVAL: Duration = Duration::from_secs(1);
/// Clones on several nodes leave the home of their template after this time. One node would serve all of them.
const SCATTERED_DELAY: Duration = Duration::from_secs(120);
/// No home begins to move while this many lineages move. The guests of a whole host may have migrated.
const MOVES_MAX: usize = 4;

/// The lineages whose writers are not at home.
#[derive(Debug, Default)]
pub struct Homes {
    /// The pool that suits the writers, and since when.
    away: BTreeMap<Lineage, (Pool, BootTime)>,
    checked: BootTime,
}

impl Homes {
    /// Returns a command that is due. `usage` has the stores of the nodes that serve.
    pub fn decide(&mut self, now: BootTime, state: &ClusterState, usage: &Usage) -> Option<Command> {
        if now.since(self.checked) < INTERVAL {
            return None;
        }
        self.checked = now;
        self.follow(now, state);
        // A change of the number of groups can take days.
        let counts = |lineage: &&Lineage| {
            !state.refuses_lost_blocks(**lineage) && !state.changes_group_count(**lineage)
        };
        if state.map().moves.keys().filter(counts).count() >= MOVES_MAX {
            return None;
        }
        let is_due = |lineage: Lineage, since: BootTime| {
            let (waited, delay) = (now.since(since), state.settings().home_delay);
            waited >= delay || waited >= SCATTERED_DELAY && state.has_scattered_clones(lineage)
        };
        let mut due = (self.away.iter())
            .filter(|(lineage, (pool, since))| is_due(**lineage, *since) && has_room(state, usage, pool));
        let (lineage, (pool, _)) = due.next()?;
        let (lineage, home) = (*lineage, state.possible_pool(pool.clone()).home);
        // If the move does not begin, the next attempt follows after another delay.
        self.away.remove(&lineage);
        let present = state.map().pools[&state.volumes_of(lineage).next()?.pool].home;
        let command = Command::MoveHome(MoveHome { lineage: lineage.0, home: home.map_or(0, |node| node.0) });
        (home != present && !stops_io(state, usage, lineage, &command)).then_some(command)
    }

    fn follow(&mut self, now: BootTime, state: &ClusterState) {
        if !state.policies().has_home() {
            return self.away.clear();
        }
        let open = state.map().volumes.writable().filter(|volume| !volume.attached_nodes.is_empty());
        let lineages: BTreeSet<Lineage> = open.map(|volume| volume.lineage).collect();
        let away = lineages.into_iter().filter_map(|lineage| {
            let pool = state.writers_pool(lineage)?;
            let same = self.away.get(&lineage).filter(|(known, _)| *known == pool);
            Some((lineage, (pool, same.map_or(now, |(_, since)| *since))))
        });
        self.away = away.collect();
    }
}

/// Whether a command moves a lineage to groups that cannot serve.
fn stops_io(state: &ClusterState, usage: &Usage, lineage: Lineage, command: &Command) -> bool {
    let mut after = state.clone();
    let _ = after.apply(command);
    after.stopped_groups_of_move(lineage, |member| usage.stores.contains_key(&(member.node, member.store)))
        > 0
}

#[cfg(test)]
mod tests;
