//! Moves replicas to the devices and the home that they should be on, and from full stores to emptier ones.
//! While a node is down or a replica is missing, only the replicas of homes move, and only off crowded stores.
//!
//! Invariants
//! - A move for balance leaves its target no fuller than its source, so moves cannot go in circles.
//! - Exception: a replica returns to its home. It leaves again only when that is too full.
//! - At most `moves_max` groups move a replica at the same time, and at most `MOVES_MAX` to one store.
//! - At most one replica per node moves between two stores of that node, unless its store is leaving.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use xsan_formats::ids::{GroupId, NodeId};
use xsan_formats::policy::Media;

use super::crowded::Crowded;
use super::layout::{Access, FULL, Group, Layout, Place, ReplicaState};
use crate::placement::balance::{MOVES_MAX, moves_max};

/// How far a store's fill may be from the mean before a replica moves, in percent of the mean.
#[derive(Clone, Copy)]
struct Slack {
    above: u64,
    below: u64,
}

/// Moves start beyond these limits. A new pool is within them, so creating a volume moves nothing.
const BEGIN: Slack = Slack { above: 10, below: 25 };
/// Moves that have started continue down to these limits.
/// The gap to `BEGIN` keeps new writes from starting moves again.
const END: Slack = Slack { above: 4, below: 4 };
/// Other members that must act while a replica is copied to another store of its node.
const OTHERS_ACTING_MIN: usize = 2;

pub struct Move {
    pub group: usize,
    pub place: usize,
    pub to: usize,
}

/// The outcome of a plan of moves.
#[derive(Debug, Default)]
pub struct Moves {
    /// Whether replicas are being moved for balance.
    pub is_balancing: bool,
    /// The groups whose moves cannot wait until the cluster is healthy.
    pub urgent: Vec<GroupId>,
}

/// Plans moves as long as one improves the balance.
///
/// `keepers_move`: the capacity that is left for replicas still changes, so they do not move by fill yet.
pub fn balance(layout: &mut Layout<'_>, is_balancing: bool, keepers_move: bool) -> Moves {
    let moving = layout.groups.iter().filter(|group| is_moving(layout, group)).count();
    let (is_healthy, mut urgent, mut crowded) = (is_healthy(layout), Vec::new(), None);
    let mut slack = if is_balancing { END } else { BEGIN };
    let mut planned = moving;
    let mut nodes = BTreeSet::new();
    let mut arriving = vec![0; layout.stores.len()];
    let places =
        layout.groups.iter().filter(|group| is_moving(layout, group)).flat_map(|group| &group.places);
    places.filter(|place| place.state == ReplicaState::Learner).for_each(|place| arriving[place.store] += 1);
    let limit = moves_max(BTreeSet::from_iter(layout.stores.iter().map(|store| store.replica.node)).len());
    while planned < limit
        && let Some(next) = match is_healthy {
            true => off_leaving_store(layout)
                .or_else(|| misplaced(layout, &nodes))
                .or_else(|| homeward(layout))
                .or_else(|| if keepers_move { None } else { next_move(layout, slack, &nodes) }),
            false => crowded.get_or_insert_with(|| Crowded::new(layout)).next_move(layout),
        }
        && arriving[next.to] < MOVES_MAX
    {
        urgent.extend((!is_healthy).then_some(layout.groups[next.group].id));
        arriving[next.to] += 1;
        let from = layout.take(next.group, next.place).store;
        layout.put(next.group, Place { store: next.to, state: ReplicaState::Planned });
        let [from, to] = [from, next.to].map(|store| layout.stores[store].replica.node);
        if from == to {
            nodes.insert(to);
        }
        (planned, slack) = (planned + 1, END);
    }
    Moves { is_balancing: if is_healthy { planned > 0 } else { is_balancing && moving > 0 }, urgent }
}

/// Whether the group has all its replicas, and a learner that replaces one of them.
fn is_moving(layout: &Layout<'_>, group: &Group) -> bool {
    let learns = |place: &Place| {
        place.state == ReplicaState::Learner
            && layout.stores[place.store].access != Access::Closed
            && !layout.waits(group, place)
    };
    group.acting >= group.replica_count && group.places.iter().any(learns)
}

/// Whether the space of every store is known, and no replica is missing that could be placed.
pub fn is_healthy(layout: &Layout<'_>) -> bool {
    let rests = |group: &Group, place: &Place| {
        place.state == ReplicaState::Acting
            || layout.stores[place.store].access == Access::Closed
            || layout.waits(group, place)
    };
    let is_whole =
        |group: &Group| group.places.iter().all(|place| rests(group, place)) || is_moving(layout, group);
    layout.stores.iter().all(|store| store.is_known && store.access != Access::Down)
        && layout.groups.iter().all(is_whole)
}

/// Finds a replica on a leaving store, and a store for it.
///
/// Another node is preferred. Within a node, the replica is missing until it is copied, so the group must do without it.
fn off_leaving_store(layout: &Layout<'_>) -> Option<Move> {
    let rests = |group: &Group| group.places.iter().all(|place| place.state == ReplicaState::Acting);
    layout.groups.iter().enumerate().filter(|(_, group)| rests(group)).find_map(|(index, group)| {
        let place = group.places.iter().position(|place| layout.stores[place.store].is_leaving)?;
        let is_within = |store: usize| {
            layout.stores[store].replica.node == layout.stores[group.places[place].store].replica.node
        };
        let domain = |place: &Place| layout.stores[place.store].domain;
        let in_room =
            group.places.iter().filter(|other| domain(other) == domain(&group.places[place])).count();
        let is_spare = group.acting > group.min_replicas && (group.rooms.is_none() || in_room > 1);
        let able = |store: &usize| {
            layout.stores[*store].access == Access::Open
                && (!is_within(*store) || is_spare)
                && layout.is_free(group, *store, Some(place))
                && layout.takes(group, *store)
        };
        let joinable = layout.joinable(group, Some(place));
        let rank = |store: &usize| {
            (
                !layout.suits(group, *store),
                is_within(*store),
                !joinable.contains(store),
                layout.fill(*store, layout.load(*store)),
                *store,
            )
        };
        let to = (0..layout.stores.len()).filter(able).min_by_key(rank)?;
        Some(Move { group: index, place, to })
    })
}

/// Finds a replica on the wrong kind of device, and the emptiest store that suits it.
fn misplaced(layout: &Layout<'_>, busy: &BTreeSet<NodeId>) -> Option<Move> {
    let rests = |group: &Group| group.places.iter().all(|place| place.state == ReplicaState::Acting);
    let groups = layout.groups.iter().enumerate().filter(|(_, group)| group.media != Media::Any);
    groups.filter(|(_, group)| rests(group)).find_map(|(index, group)| {
        let place = group.places.iter().position(|place| !layout.suits(group, place.store))?;
        let from_node = layout.stores[group.places[place].store].replica.node;
        let able = |store: &usize| {
            let node = layout.stores[*store].replica.node;
            layout.suits(group, *store)
                && layout.stores[*store].access == Access::Open
                && !busy.contains(&node)
                && (node != from_node || may_move_within_node(group))
                && layout.is_free(group, *store, Some(place))
                && layout.takes(group, *store)
        };
        let joinable = layout.joinable(group, Some(place));
        let rank = |store: &usize| {
            let fill = layout.fill(*store, layout.load(*store));
            (!layout.takes_at_home(group, *store), !joinable.contains(store), fill, *store)
        };
        let to = (0..layout.stores.len()).filter(able).min_by_key(rank)?;
        Some(Move { group: index, place, to })
    })
}

/// Finds a group without a replica at its home, and the emptiest store there that has room.
///
/// The replica in the failure domain of the home leaves, or else the one on the fullest store.
/// A move that gives the group the members of another one comes first.
fn homeward(layout: &Layout<'_>) -> Option<Move> {
    let fill = |store: usize| (layout.fill(store, layout.load(store)), store);
    let is_away = |group: &Group| {
        let rests_away = |place: &Place| {
            place.state == ReplicaState::Acting && Some(layout.stores[place.store].replica.node) != group.home
        };
        group.home.is_some() && group.places.iter().all(rests_away)
    };
    layout.groups.iter().enumerate().filter(|(_, group)| is_away(group)).find_map(|(index, group)| {
        let able = |store: &usize| {
            layout.takes_at_home(group, *store)
                && layout.stores[*store].access == Access::Open
                && layout.takes(group, *store)
        };
        let stores = Vec::from_iter((0..layout.stores.len()).filter(able));
        stores.first()?;
        let ranked = group.places.iter().enumerate().flat_map(|(place, &Place { store: from, .. })| {
            let completing = layout.completing(group, Some(place));
            let free = stores.iter().filter(move |to| layout.is_free(group, **to, Some(place)));
            free.map(move |&to| {
                let rank =
                    (layout.suits(group, from), !completing.contains(&to), fill(to), Reverse(fill(from)));
                (rank, Move { group: index, place, to })
            })
        });
        ranked.min_by_key(|(rank, _)| *rank).map(|(_, next)| next)
    })
}

/// Whether enough other members act while a replica is copied to another store of its node. Each room needs one.
fn may_move_within_node(group: &Group) -> bool {
    group.acting > OTHERS_ACTING_MIN.max(group.min_replicas)
        && (group.rooms.is_none() || group.acting >= group.replica_count)
}

/// Finds the move from the fullest store to the emptiest one that improves the balance.
/// The largest group that may move is picked. One that joins a set comes first, and replicas at their home come last.
///
/// `busy`: nodes on which a replica already changes its store.
fn next_move(layout: &Layout<'_>, slack: Slack, busy: &BTreeSet<NodeId>) -> Option<Move> {
    let fill = |store: usize| layout.fill(store, layout.load(store));
    let counted: Vec<usize> = (0..layout.stores.len()).filter(|store| !layout.is_cold_tier(*store)).collect();
    let capacity: u128 = counted.iter().map(|store| u128::from(layout.replica_capacity(*store))).sum();
    let load: u128 = counted.into_iter().map(|store| u128::from(layout.load(store))).sum();
    let mean = u64::try_from(load * u128::from(FULL) / capacity.max(1)).unwrap_or(u64::MAX);
    let (high, low) = (mean / 100 * (100 + slack.above), mean / 100 * (100 - slack.below));
    let mut order: Vec<(u64, usize)> = (0..layout.stores.len()).map(|store| (fill(store), store)).collect();
    order.sort_unstable();
    let movable = movable(layout);
    // A replica that moves within its node is missing until it is copied, so moves between nodes come first.
    for within_node in [false, true] {
        for &(from_fill, from) in order.iter().rev() {
            for &(to_fill, to) in &order {
                let helps = from_fill > high || to_fill < low;
                // Failure domains may keep a store away from the mean for good.
                // Without this check, every write would then move a replica.
                if !helps || to_fill >= from_fill / 100 * (100 - slack.above) {
                    break;
                }
                let [from_node, to_node] = [from, to].map(|store| layout.stores[store].replica.node);
                let is_open = layout.stores[to].access == Access::Open && !busy.contains(&to_node);
                if !is_open || (from_node == to_node) != within_node {
                    continue;
                }
                let able = movable[from].iter().filter(|(group, place)| {
                    let group = &layout.groups[*group];
                    let spare = !within_node || may_move_within_node(group);
                    let may_leave = within_node || !layout.keeps_at_home(group, from);
                    spare
                        && may_leave
                        && !layout.keeps_in_set(group, from, to)
                        && is_better(layout, group, *place, from, to)
                });
                let largest = able.max_by_key(|(group, place)| {
                    let group = &layout.groups[*group];
                    let joins = layout.completing(group, Some(*place)).contains(&to);
                    (!layout.is_home(group, from), joins, group.bytes)
                });
                if let Some(&(group, place)) = largest {
                    return Some(Move { group, place, to });
                }
            }
        }
    }
    None
}

/// Returns the replicas that may move, for each store: index of the group, and index of the place in it.
fn movable(layout: &Layout<'_>) -> Vec<Vec<(usize, usize)>> {
    let mut by_store = vec![Vec::new(); layout.stores.len()];
    for (index, group) in layout.groups.iter().enumerate() {
        if group.places.iter().all(|place| place.state == ReplicaState::Acting) {
            group.places.iter().enumerate().for_each(|(place, at)| by_store[at.store].push((index, place)));
        }
    }
    by_store
}

/// Whether moving the group's replica from `from` to `to` improves the balance.
///
/// `to` must have room, be in a free failure domain, and end up no fuller than `from`.
fn is_better(layout: &Layout<'_>, group: &Group, place: usize, from: usize, to: usize) -> bool {
    let weight = layout.weight(group);
    let left = layout.fill(from, layout.load(from).saturating_sub(weight));
    layout.fill(to, layout.load(to) + weight) <= left
        && (layout.suits(group, to) || !layout.suits(group, from))
        && layout.is_free(group, to, Some(place))
        && layout.takes(group, to)
}
