//! Moves the replicas of homes off crowded stores while the cluster is not healthy. Run by `moves`.
//!
//! A home has few stores. Without these moves, its guests would fill them while any node of the cluster is down.

use std::collections::BTreeSet;

use xsan_formats::ids::PoolId;

use super::layout::{Access, Layout, Place, ReplicaState, home_fill_percents};
use super::moves::Move;

/// The search of one plan. It looks at each replica once.
pub struct Crowded {
    /// The bytes, group and place of the replicas that are left. The largest one is last.
    replicas: Vec<(u64, usize, usize)>,
    /// The stores that may take replicas.
    targets: Vec<usize>,
    /// A replica of this pool on this store has found no place. The others have about its size and its members.
    stuck: BTreeSet<(PoolId, usize)>,
}

impl Crowded {
    pub fn new(layout: &Layout<'_>) -> Self {
        let mut replicas = Vec::new();
        for (index, group) in layout.groups.iter().enumerate() {
            let leaving = (0..group.places.len()).filter(|place| should_leave(layout, index, *place));
            replicas.extend(leaving.map(|place| (group.bytes.unwrap_or(0), index, place)));
        }
        replicas.sort_unstable();
        let is_able = |store: &usize| {
            layout.stores[*store].access == Access::Open && !layout.stores[*store].is_distrusted
        };
        Self { replicas, targets: (0..layout.stores.len()).filter(is_able).collect(), stuck: BTreeSet::new() }
    }

    /// Finds the largest replica that should leave, and a store of another node that does not get crowded by it.
    pub fn next_move(&mut self, layout: &Layout<'_>) -> Option<Move> {
        let (taken_percent, _) = home_fill_percents(layout.fill_limit_percent);
        while let Some((_, index, place)) = self.replicas.pop() {
            let group = &layout.groups[index];
            let (pool, from) = (group.id.pool(), group.places[place].store);
            if !should_leave(layout, index, place) || self.stuck.contains(&(pool, from)) {
                continue;
            }
            let is_able = |to: &usize| {
                layout.stores[*to].replica.node != layout.stores[from].replica.node
                    && layout.suits(group, *to)
                    && layout.is_free(group, *to, Some(place))
                    && layout.has_room(*to, layout.missing(group, *to), taken_percent)
                    && layout.takes(group, *to)
            };
            let joinable = layout.joinable(group, Some(place));
            let rank = |to: &usize| (!joinable.contains(to), layout.fill(*to, layout.load(*to)), *to);
            match self.targets.iter().copied().filter(is_able).min_by_key(rank) {
                Some(to) => return Some(Move { group: index, place, to }),
                None => self.stuck.insert((pool, from)),
            };
        }
        None
    }
}

/// Whether this is a replica of a complete group with a home and data, on a crowded store.
fn should_leave(layout: &Layout<'_>, group: usize, place: usize) -> bool {
    let (group, (_, kept_percent)) = (&layout.groups[group], home_fill_percents(layout.fill_limit_percent));
    let acts = |place: &Place| {
        place.state == ReplicaState::Acting && layout.stores[place.store].access <= Access::Reluctant
    };
    group.home.is_some()
        && group.bytes > Some(0)
        && group.places.len() == group.replica_count
        && group.places.iter().all(acts)
        && layout.stays_above(group.places[place].store, kept_percent)
}
