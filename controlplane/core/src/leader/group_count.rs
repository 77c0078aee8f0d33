//! Decides when a pool gets another number of groups, and when its lineages move (see `state::group_count`).
//!
//! - The pool must have needed that number for `group_count_delay` without a break. A new leader counts from zero.
//! - One pool changes at a time. Its lineages move in batches.
//! - No operator has asked for these moves. So none begins while replicas are missing or a store is nearly full.
//! - After an operator has reversed one, none begins for `group_count_delay`. Policies can be changed meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use xsan_formats::ids::{Lineage, NodeId, PoolId};
use xsan_formats::limits::GROUPS_PER_POOL;
use xsan_formats::map::{Member, Pool, Volume};
use xsan_formats::proto::command::{ChangeGroupCount, MoveToSuccessors, OnLiveNodes};

use super::moves::has_room;
use crate::placement::usage::Usage;
use crate::state::ClusterState;
use crate::state::command::Command;
use crate::time::BootTime;

/// Interval of the search for work, which visits all volumes.
const INTERVAL: Duration = Duration::from_secs(1);
/// Lineages that move at the same time. A batch begins when half have arrived, because it restarts all searches.
const MOVES_MAX: usize = 32;
/// A large successor must have all its replicas for this long before a move begins.
/// Its groups all start at once. On busy hosts, members then answer late and are demoted, and clients would wait for them.
pub const WHOLE_FOR: Duration = Duration::from_secs(10);

/// A pool that has, or should get, another number of groups.
#[derive(Clone, Debug, PartialEq)]
pub struct Change<'a> {
    pub pool: &'a Pool,
    pub group_count: u16,
    /// `None`: it has not been created yet.
    pub successor: Option<&'a Pool>,
    /// The lineages that are still in `pool`.
    pub lineages: BTreeSet<Lineage>,
}

/// A reason why no move begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    ReplicasMissing,
    StoreFull,
}

/// Returns the pools with volumes whose number of groups changes, or should.
pub fn changes(state: &ClusterState) -> Vec<Change<'_>> {
    let mut sizes: BTreeMap<PoolId, u64> = BTreeMap::new();
    let volumes = || state.map().volumes.writable();
    // A move that goes back begins in the successor.
    let pool_of = |volume: &Volume| match state.changes_group_count(volume.lineage) {
        true => volume.pool.min(state.destination(volume)),
        false => volume.pool,
    };
    for volume in volumes() {
        let size = sizes.entry(pool_of(volume)).or_default();
        *size = size.saturating_add(volume.size_bytes);
    }
    let change = |(id, size_bytes): (PoolId, u64)| {
        let pool = &state.map().pools[&id];
        let successor = state.successor(pool);
        let group_count =
            successor.map_or_else(|| state.group_count_for(pool, size_bytes), |new| new.group_count);
        (successor.is_some() || group_count != pool.group_count).then(|| {
            let lineages =
                volumes().filter(|volume| pool_of(volume) == id).map(|volume| volume.lineage).collect();
            Change { pool, group_count, successor, lineages }
        })
    };
    sizes.into_iter().filter_map(change).collect()
}

impl Change<'_> {
    /// The lineages whose move can begin.
    pub fn movable(&self, state: &ClusterState) -> impl Iterator<Item = Lineage> {
        self.lineages.iter().copied().filter(|lineage| state.may_move(*lineage))
    }

    /// `usage` has the stores of the nodes that serve.
    pub fn obstacle(&self, state: &ClusterState, usage: &Usage) -> Option<Obstacle> {
        let serves = |member: &&Member| usage.stores.contains_key(&(member.node, member.store));
        let is_whole = |pool: &Pool| {
            pool.groups().all(|id| {
                state.map().groups[&id].acting().filter(serves).count() >= pool.replica_count.into()
            })
        };
        if ![self.pool].into_iter().chain(self.successor).all(is_whole) {
            return Some(Obstacle::ReplicasMissing);
        }
        (!has_room(state, usage, self.pool)).then_some(Obstacle::StoreFull)
    }
}

/// The timers of this leader.
#[derive(Debug, Default)]
pub struct GroupCounts {
    /// The number of groups that each pool needs, and since when.
    needed: BTreeMap<PoolId, (u16, BootTime)>,
    /// When this leader began, or last saw a move that goes back.
    paused_at: Option<BootTime>,
    /// The lineages that moved at the last check, or were about to.
    moving: Vec<Lineage>,
    /// The successor whose moves have no obstacle, and since when.
    ready: Option<(PoolId, BootTime)>,
    checked: BootTime,
}

impl GroupCounts {
    /// Returns a command that is due. `usage` has the stores of the nodes that serve.
    pub fn decide(&mut self, now: BootTime, state: &ClusterState, usage: &Usage) -> Option<Command> {
        if now.since(self.checked) < INTERVAL {
            return None;
        }
        self.checked = now;
        let (changes, delay) = (changes(state), state.settings().group_count_delay);
        self.follow(now, state, &changes);
        let paused_at = *self.paused_at.get_or_insert(now);
        if delay.is_zero() || now.since(paused_at) < delay || self.moving.len() > MOVES_MAX / 2 {
            return None;
        }
        self.begin_moves(now, state, usage, &changes)
            .or_else(|| self.create_successor(now, state, usage, &changes))
    }

    /// Brings the timers up to date.
    fn follow(&mut self, now: BootTime, state: &ClusterState, changes: &[Change<'_>]) {
        let since = |change: &Change<'_>| {
            let same = self.needed.get(&change.pool.id).filter(|(count, _)| *count == change.group_count);
            (change.pool.id, same.copied().unwrap_or((change.group_count, now)))
        };
        self.needed = changes.iter().map(since).collect();
        let moves = &state.map().moves;
        // The reversal of a move that was only announced removes it at once.
        let is_back = |lineage: &Lineage| {
            !moves.contains_key(lineage) && changes.iter().any(|change| change.lineages.contains(lineage))
        };
        let has_returned = self.moving.iter().any(is_back);
        let advances =
            |lineage: &Lineage| state.changes_group_count(*lineage) && !state.refuses_lost_blocks(*lineage);
        self.moving = moves.keys().copied().filter(advances).collect();
        if has_returned || self.moving.iter().any(|lineage| moves[lineage].is_returning()) {
            self.paused_at = None;
        }
    }

    fn begin_moves(
        &mut self,
        now: BootTime,
        state: &ClusterState,
        usage: &Usage,
        changes: &[Change<'_>],
    ) -> Option<Command> {
        let is_ready = |change: &&Change<'_>| {
            change.successor.is_some()
                && change.movable(state).next().is_some()
                && change.obstacle(state, usage).is_none()
        };
        let before = self.ready.take();
        let change = changes.iter().find(is_ready)?;
        let successor = change.successor?;
        let same = before.filter(|(pool, _)| *pool == successor.id);
        let (_, since) = *self.ready.insert(same.unwrap_or((successor.id, now)));
        if successor.group_count > GROUPS_PER_POOL && now.since(since) < WHOLE_FOR {
            return None;
        }
        let batch = Vec::from_iter(change.movable(state).take(MOVES_MAX - self.moving.len()));
        self.moving.extend(&batch);
        Some(Command::MoveToSuccessors(MoveToSuccessors {
            lineages: batch.iter().map(|lineage| lineage.0).collect(),
        }))
    }

    fn create_successor(
        &mut self,
        now: BootTime,
        state: &ClusterState,
        usage: &Usage,
        changes: &[Change<'_>],
    ) -> Option<Command> {
        let is_due = |change: &&Change<'_>| {
            let awaits_lineages = |older: &Change<'_>| {
                older.successor.is_some_and(|new| new.id == change.pool.id)
                    && older.movable(state).next().is_some()
            };
            change.successor.is_none()
                && now.since(self.needed[&change.pool.id].1) >= state.settings().group_count_delay
                && !changes.iter().any(awaits_lineages)
                && change.obstacle(state, usage).is_none()
        };
        let change = changes.iter().filter(|_| self.moving.is_empty()).find(is_due)?;
        // If the command is refused, the next attempt follows after another delay.
        self.needed.remove(&change.pool.id);
        let command =
            ChangeGroupCount { pool: change.pool.id.0.into(), group_count: change.group_count.into() };
        let serving = BTreeSet::<NodeId>::from_iter(usage.stores.keys().map(|(node, _)| *node));
        let down =
            state.map().nodes.keys().filter(|node| !serving.contains(node)).map(|node| node.0).collect();
        let command = Some(Box::new(Command::ChangeGroupCount(command).into()));
        Some(Command::OnLiveNodes(Box::new(OnLiveNodes { command, down })))
    }
}

#[cfg(test)]
mod tests;
