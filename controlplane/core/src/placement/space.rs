//! Chooses the stores of replicas by free space, in clusters of level `SPACE` or above.
//!
//! `planner` runs it on the Raft leader; `observe::forecast` runs it on copies of the state.
//! `decide` and `balance` change the groups towards these targets. Reads no clock.
//!
//! Each plan starts from the present members and changes as little as possible:
//! 1. Members that may stay keep their places. So do members on nodes that are down but not marked out yet.
//! 2. A missing replica goes to the store that will be the least full, in a free failure domain.
//!    A new replica must fit below the fill limit (90 % by default), with all copies on their way there.
//!    Groups with the fewest acting members come first.
//!    If the group has too few members for I/O, the replica may fill its store.
//!    A replica that fits nowhere waits, and `health` reports `SPACE_MISSING`.
//! 3. A copy is abandoned and freed when its store can no longer take the rest of it.
//!    A copy that its store has stopped for lack of room goes to another store, or waits until one has room.
//! 4. If nothing else is left to do, replicas move off leaving stores, and from full stores to emptier ones.
//!
//! `keepers` plans the stores of fragments in the same layout. Missing replicas get their room first.
//!
//! A group with a home keeps one replica there, and gets it back, while the home has room (`home_fill_percents`).
//! The other replicas make up for it in the balance, as far as `sets` lets them.
//!
//! Invariants
//! - A new replica must fit below its store's fill limit, together with all copies on their way there.
//!   Exceptions: its group has too few members for I/O, or lacks a replica of which the store has most.
//! - Two replicas of a group are never planned in one failure domain. With rooms, three never are.
//! - A leaving store gets no replica, except a missing one of which it has most. A plain store gets none from an encrypted pool.
//! - A node without a failure domain is a domain of its own.
//! - No store gets more than `STORE_GROUPS_MAX` groups, or `STORE_HOME_GROUPS_MAX` with a home.
//! - Nothing moves for balance while a replica is missing that a store has room for, or before every node has reported its space.
//!   Exception: a complete group with a home leaves a crowded store.
//!
//! Limits
//! - A group whose policy names a kind of device uses others while there are too few of these, or they are full.
//! - The plan depends on the nodes' reports, so only the leader makes it.
//! - The plan is not part of the replicated state.
//! - A new leader does not know the replicas of nodes that are down, so it waits until they are marked out.
//!   It also waits for the first space reports of nodes that are up.
//! - The groups of a new pool are placed by capacity, whatever the stores hold.
//! - Clusters below level `SPACE` keep hashed targets: a leader of the first release would undo all moves.
//!
//! Rejected: hashed targets with a limit for each store.
//! Every node that joined or filled up would change targets elsewhere, and move data for no gain.

mod crowded;
mod keepers;
mod layout;
mod moves;
mod primaries;
mod sets;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use imbl::ordmap::DiffItem;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{GroupId, NodeId};
use xsan_formats::map::{self, ClusterMap, Pool};
use xsan_formats::placement::Replica;

use super::usage::Usage;
use super::{NodeView, Targets};
use crate::lease::Health;
use crate::state::ClusterState;
use crate::time::BootTime;
use keepers::KeeperPlanner;
use layout::{Access, Group, Layout, Place, RETURN_PERCENT, ReplicaState, Urgency};

pub use keepers::{KeeperPlan, NewKeeper};
pub use layout::{bytes_of, home_fill_percents};

/// How long a plan waits for the space report of a node that is up.
/// A node that stays silent longer may get replicas that no other node can take.
const REPORT_WAIT: Duration = Duration::from_secs(10);
/// A plan visits all groups. With more than this many, changes of the used space alone wait for `LARGE_INTERVAL`.
const GROUPS_FEW: usize = 2048;
const LARGE_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
pub struct PlanInput<'a> {
    pub now: BootTime,
    pub state: &'a ClusterState,
    pub nodes: &'a BTreeMap<NodeId, NodeView>,
    /// Nodes that are marked out: their groups are rebuilt elsewhere.
    pub out: &'a BTreeSet<NodeId>,
    pub usage: &'a Usage,
}

impl PlanInput<'_> {
    fn is_gone(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_none_or(|view| view.health == Health::Gone)
    }
}

/// Replicas and keepers that wait because no store has room for them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Shortage {
    pub replicas: u32,
    pub bytes: u64,
}

/// The targets, and state that is kept between plans, for one term of leadership.
#[derive(Debug, Default)]
pub struct SpacePlanner {
    targets: Targets,
    shortage: Shortage,
    last_places: HashMap<GroupId, LastPlaces>,
    /// When each node began to be up without a report of its space.
    silent_since: BTreeMap<NodeId, BootTime>,
    moves: moves::Moves,
    keepers: KeeperPlanner,
    seen: Option<LastInput>,
}

/// The places of a group in the last plan.
#[derive(Clone, Debug, Default)]
struct LastPlaces {
    replicas: Vec<Replica>,
    /// The `replicas` that did not exist yet. Their places are chosen again unless they have become members.
    planned: Vec<Replica>,
    may_have_down_replica: bool,
    /// The most bytes that a stopped copy had. Copies of packed data may be larger than their source.
    stopped_bytes: u64,
    /// The last size that was known.
    bytes: u64,
}

/// The input of the last plan. The same input leads to the same plan.
#[derive(Debug)]
struct LastInput {
    planned_at: BootTime,
    map: ClusterMap,
    health: Vec<(NodeId, Health, bool)>,
    out: BTreeSet<NodeId>,
    silent: BTreeSet<NodeId>,
    usage: Usage,
}

impl LastInput {
    /// Whether the plan for this input still holds for a newer one.
    ///
    /// `usage` is compared without a copy: it is large, and plans are requested many times a second.
    fn holds_for(&self, new: &Self, usage: &Usage) -> bool {
        let is_recent = || {
            new.map.groups.len() > GROUPS_FEW
                && new.planned_at.since(self.planned_at) < LARGE_INTERVAL
                && self.map.groups.diff(&new.map.groups).all(only_settles)
                && self.map.nodes.ptr_eq(&new.map.nodes)
                && self.usage.stores.len() == usage.stores.len()
        };
        (&self.health, &self.out, &self.silent) == (&new.health, &new.out, &new.silent)
            && (is_recent() || self.map.version == new.map.version && self.usage == *usage)
    }
}

/// Whether a group has changed in no way that a plan depends on.
fn only_settles(change: DiffItem<'_, '_, GroupId, map::Group>) -> bool {
    matches!(change, DiffItem::Update { old: (_, old), new: (_, new) } if old.epoch == new.epoch && old.members == new.members)
}

/// The outcome of the search for a place of a missing replica.
enum Choice {
    Store(usize),
    /// The replica may return with its node, or is placed once all nodes have reported.
    Wait(Option<usize>),
    NoRoom,
    /// No node or no failure domain is left for it.
    NoNode,
}

impl SpacePlanner {
    pub const fn targets(&self) -> &Targets {
        &self.targets
    }

    pub const fn shortage(&self) -> Shortage {
        self.shortage
    }

    /// The groups that should move a replica even while others are degraded.
    pub fn urgent_moves(&self) -> &[GroupId] {
        &self.moves.urgent
    }

    /// The groups that should get other keepers now.
    pub fn keeper_plans(&self) -> &[KeeperPlan] {
        &self.keepers.plans
    }

    /// Bytes that the planned and the incoming keepers still lack.
    pub const fn waiting_keeper_bytes(&self) -> u64 {
        self.keepers.waiting_bytes
    }

    /// Whether the plan wants other keepers, or has seen incoming ones.
    pub fn has_keeper_work(&self) -> bool {
        self.keepers.has_work()
    }

    /// Makes the next plan, if the input has changed. Returns whether it has.
    pub fn update(&mut self, input: &PlanInput<'_>) -> bool {
        let silent = self.silent(input);
        let health = input.nodes.iter().map(|(node, view)| (*node, view.health, view.slow)).collect();
        let (map, out) = (input.state.map().clone(), input.out.clone());
        let mut seen = LastInput { planned_at: input.now, map, health, out, silent, usage: Usage::default() };
        let is_same = self.seen.as_ref().is_some_and(|last| last.holds_for(&seen, input.usage));
        if is_same && !self.keepers.is_due(input.now) {
            return false;
        }
        seen.usage = input.usage.clone();
        let mut layout = Layout::new(input, |node| seen.silent.contains(&node));
        layout.count_replicas();
        for (pool, group) in input.state.groups() {
            self.put_members(&mut layout, input, pool, group);
        }
        abandon_copies(&mut layout);
        for group in 0..layout.groups.len() {
            drop_surplus(&mut layout, group);
        }
        let keepers = self.keepers.begin(&mut layout, input);
        self.shortage = replace_missing(&mut layout);
        move_waiting_copies(&mut layout);
        self.keepers.finish(&mut layout, input, keepers, &mut self.shortage);
        self.moves = moves::balance(&mut layout, self.moves.is_balancing, self.keepers.is_balancing);
        self.remember(&layout);
        self.targets = primaries::targets(&layout, input);
        self.seen = Some(seen);
        true
    }

    /// Returns the nodes that have been up for `REPORT_WAIT` without a report of their space.
    fn silent(&mut self, input: &PlanInput<'_>) -> BTreeSet<NodeId> {
        let reporting = BTreeSet::from_iter(input.usage.stores.keys().map(|(node, _)| *node));
        let up = input.nodes.iter().filter(|(_, view)| view.health == Health::Up).map(|(node, _)| *node);
        let quiet: BTreeSet<NodeId> = up.filter(|node| !reporting.contains(node)).collect();
        self.silent_since.retain(|node, _| quiet.contains(node));
        quiet.iter().for_each(|node| {
            self.silent_since.entry(*node).or_insert(input.now);
        });
        let long = self.silent_since.iter().filter(|(_, since)| input.now.since(**since) >= REPORT_WAIT);
        long.map(|(node, _)| *node).collect()
    }

    /// Places a group on the stores of its present members, and of members whose nodes are down or just back.
    ///
    /// A surplus member keeps its place too. `drop_surplus` decides later which member leaves.
    fn put_members(&self, layout: &mut Layout<'_>, input: &PlanInput<'_>, pool: &Pool, group: &map::Group) {
        let last = self.last_places.get(&group.id);
        let belongs = |replica: &Replica| last.is_some_and(|last| last.replicas.contains(replica));
        let acting = || group.acting().map(|member| (member.node, member.store));
        let replica_count = usize::from(pool.replica_count);
        let index = layout.groups.len();
        let stopped = |learner: &map::Member| {
            let place = (group.id, learner.node, learner.store);
            let held = input.usage.replicas.get(&place).filter(|_| input.usage.waiting.contains(&place));
            held.map_or(0, |held| held + 1).max(last.map_or(0, |last| last.stopped_bytes))
        };
        let stopped_bytes = group.learners().map(stopped).max().unwrap_or(0);
        let rooms = layout.rooms_of(pool);
        layout.groups.push(Group {
            id: group.id,
            replica_count,
            min_replicas: usize::from(pool.min_replicas),
            media: pool.media,
            spread: pool.spread,
            rooms,
            is_encrypted: pool.encrypted,
            home: pool.home,
            has_set: pool.home.is_some() && input.state.feature_level() >= FeatureLevel::HOME_SETS,
            cools: pool.code.is_some(),
            bytes: bytes_of(input.usage, group.id, acting()).map(|bytes| bytes.max(stopped_bytes)),
            earlier_bytes: last.map_or(0, |last| last.bytes),
            stopped_bytes,
            places: Vec::new(),
            acting: group.acting().count(),
            may_have_down_replica: last.is_none_or(|last| last.may_have_down_replica),
        });
        let state = |learner| if learner { ReplicaState::Learner } else { ReplicaState::Acting };
        let mut members: Vec<(Replica, ReplicaState)> = group
            .members
            .iter()
            .map(|member| (Replica { node: member.node, store: member.store }, state(member.learner)))
            .collect();
        members.sort_by_key(|(replica, state)| (!belongs(replica), *state));
        // If all planned replicas are members, the other members are surplus and leave.
        let present = members.iter().filter(|(replica, _)| belongs(replica)).count();
        if present >= replica_count {
            members.truncate(present);
        }
        for (replica, state) in members {
            if let Some(store) = layout.store_of(replica) {
                layout.put(index, Place { store, state });
            }
        }
        let held = last
            .iter()
            .flat_map(|last| last.replicas.iter().filter(|replica| !last.planned.contains(replica)));
        for replica in held {
            let is_present = group.member(replica.node).is_some();
            let Some(store) = layout.store_of(*replica).filter(|_| !is_present) else { continue };
            let group = &layout.groups[index];
            if group.places.len() < replica_count && layout.is_free(group, store, None) {
                layout.put(index, Place { store, state: ReplicaState::Down });
            }
        }
    }

    fn remember(&mut self, layout: &Layout<'_>) {
        let places_of = |group: &Group| {
            let replicas = |places: &mut dyn Iterator<Item = &Place>| {
                places.map(|place| layout.stores[place.store].replica).collect()
            };
            let planned = &mut group.places.iter().filter(|place| place.state == ReplicaState::Planned);
            let (replicas, planned) = (replicas(&mut group.places.iter()), replicas(planned));
            let Group { may_have_down_replica, stopped_bytes, .. } = *group;
            let bytes = group.bytes.unwrap_or(group.earlier_bytes);
            (group.id, LastPlaces { replicas, planned, may_have_down_replica, stopped_bytes, bytes })
        };
        self.last_places = layout.groups.iter().map(places_of).collect();
    }
}

/// Abandons copies whose stores cannot take the rest of them, because clients wrote more than expected.
/// Copies with the most missing bytes are abandoned first, and their space is freed.
///
/// The limit is halfway between the fill limit and a full store.
/// The gap keeps an abandoned copy from starting again on the same store before much space is freed.
fn abandon_copies(layout: &mut Layout<'_>) {
    let halfway = (100 + layout.fill_limit_percent) / 2;
    for store in 0..layout.stores.len() {
        if layout.stores[store].access == Access::Down || !layout.stores[store].is_known {
            continue;
        }
        let mut freed = 0;
        for (urgency, percent) in
            [(Urgency::New, halfway), (Urgency::Return, halfway.max(RETURN_PERCENT)), (Urgency::Stopped, 100)]
        {
            if layout.excess(store, percent) <= freed {
                continue;
            }
            let mut copies = copies_to(layout, store, urgency);
            copies.sort_unstable();
            while layout.excess(store, percent) > freed
                && let Some((_, group, place)) = copies.pop()
            {
                freed += layout.held(&layout.groups[group], store);
                layout.take(group, place);
            }
        }
    }
}

/// Gives each copy that waits for room another store, if one can take it. The others keep their data, and wait.
fn move_waiting_copies(layout: &mut Layout<'_>) {
    for index in 0..layout.groups.len() {
        let group = &layout.groups[index];
        let Some(place) = group.places.iter().position(|place| layout.waits(group, place)) else { continue };
        let waiting = layout.take(index, place);
        match choose(layout, &layout.groups[index]) {
            Choice::Store(store) if store != waiting.store => {
                layout.put(index, Place { store, state: ReplicaState::Planned });
            }
            _ => layout.put(index, waiting),
        }
    }
}

/// Returns unfinished copies to `store`: missing bytes, index of the group, and index of the place in it.
fn copies_to(layout: &Layout<'_>, store: usize, urgency: Urgency) -> Vec<(u64, usize, usize)> {
    let copy = |(index, group): (usize, &Group)| {
        let is_it = |place: &Place| place.store == store && place.state != ReplicaState::Acting;
        let place = group.places.iter().position(is_it)?;
        let missing = layout.missing(group, store);
        (missing > 0 && layout.urgency(group, store) == urgency).then_some((missing, index, place))
    };
    layout.groups.iter().enumerate().filter_map(copy).collect()
}

/// Removes surplus replicas of a group, for example after an earlier leader began to replace one.
///
/// A learner on a slow node leaves first, then the replica on the fullest store that is not at home.
fn drop_surplus(layout: &mut Layout<'_>, index: usize) {
    loop {
        let group = &layout.groups[index];
        let is_shared = |index: usize| !layout.is_free(group, group.places[index].store, Some(index));
        // One room may have too many while the other has too few.
        let has_full_room = group.rooms.is_some() && (0..group.places.len()).any(is_shared);
        if group.places.len() <= group.replica_count && !has_full_room {
            return;
        }
        let is_known = |place: &Place| layout.stores[place.store].access != Access::Unreported;
        if !group.places.iter().all(is_known) {
            // All replicas keep their places until every node has reported.
            return;
        }
        let places =
            || group.places.iter().enumerate().filter(|(index, _)| !has_full_room || is_shared(*index));
        let is_idle = |(_, place): &(usize, &Place)| {
            place.state == ReplicaState::Learner && layout.stores[place.store].access == Access::Closed
        };
        let surplus = places().find(is_idle).or_else(|| {
            let acting = places().filter(|(_, place)| place.state == ReplicaState::Acting);
            let badness = |(index, place): &(usize, &Place)| {
                let suits = layout.suits(group, place.store);
                let is_home = layout.keeps_at_home(group, place.store);
                (
                    is_shared(*index),
                    layout.stores[place.store].is_leaving,
                    !suits,
                    !is_home,
                    layout.fill(place.store, layout.load(place.store)),
                )
            };
            acting.max_by_key(badness)
        });
        let (surplus, _) = surplus.or_else(|| places().next_back()).expect("the group has too many places");
        layout.take(index, surplus);
    }
}

/// Chooses places for missing replicas.
///
/// Groups with the fewest acting members come first, then the smallest groups.
/// This order completes the most groups with the space that is left.
fn replace_missing(layout: &mut Layout<'_>) -> Shortage {
    let lacks = |group: &Group| group.places.len() < group.replica_count;
    let mut order: Vec<usize> =
        (0..layout.groups.len()).filter(|index| lacks(&layout.groups[*index])).collect();
    order.sort_by_key(|index| {
        let group = &layout.groups[*index];
        (group.acting, group.bytes, group.id)
    });
    let mut shortage = Shortage::default();
    for index in order {
        while lacks(&layout.groups[index]) {
            match choose(layout, &layout.groups[index]) {
                Choice::Store(store) => layout.put(index, Place { store, state: ReplicaState::Planned }),
                Choice::Wait(Some(store)) => layout.put(index, Place { store, state: ReplicaState::Planned }),
                Choice::NoRoom => {
                    let group = &layout.groups[index];
                    let missing = group.replica_count - group.places.len();
                    shortage.replicas += u32::try_from(missing).expect("a group has few replicas");
                    shortage.bytes += missing as u64 * group.bytes.unwrap_or(0);
                    break;
                }
                Choice::Wait(None) | Choice::NoNode => break,
            }
        }
    }
    let is_down = |store: &layout::Store| store.access == Access::Down;
    let any_away = layout.stores.iter().any(|store| is_down(store) || store.access == Access::Unreported);
    for group in &mut layout.groups {
        let waits =
            |place: &Place| place.state == ReplicaState::Planned && is_down(&layout.stores[place.store]);
        let is_whole = group.places.len() >= group.replica_count && !group.places.iter().any(waits);
        group.may_have_down_replica &= any_away && !is_whole;
    }
    shortage
}

/// Chooses the store for one more replica of a group.
/// A store that already has most of the group is preferred, then one on the wanted kind of device,
/// then one at its home, then one that completes a set, then the one that will be the least full.
fn choose(layout: &Layout<'_>, group: &Group) -> Choice {
    let is_free = |store: &usize| {
        layout.is_free(group, *store, None)
            && (layout.may_hold(group, *store) || layout.takes_back(group, *store))
    };
    let free: Vec<usize> = (0..layout.stores.len()).filter(is_free).collect();
    let with =
        |access: Access| free.iter().copied().filter(move |store| layout.stores[*store].access == access);
    let fill = |store: usize| layout.fill(store, layout.load(store) + layout.weight(group));
    let able = || with(Access::Open).chain(with(Access::Reluctant));
    // After the loss of a rack, thousands of replicas look at thousands of stores. So few of them read the reports.
    let (holders, joinable) = (layout.holders(group), layout.joinable(group, None));
    let rank = |store: usize| {
        let has_most = (holders.contains(&store) || group.bytes == Some(0)) && layout.has_most(group, store);
        let (suits, is_home) = (layout.suits(group, store), layout.takes_at_home(group, store));
        let access = layout.stores[store].access;
        ((!has_most, !suits, access, !is_home, !joinable.contains(&store), fill(store)), store)
    };
    let best = able().map(rank).fold(None, |best, one| {
        let takes = || layout.takes(group, one.1) || layout.takes_back(group, one.1);
        if best.is_none_or(|best| one < best) && takes() { Some(one) } else { best }
    });
    let best = best.map(|(_, store)| store);
    // The missing replica may exist on a node that is down. It is not rebuilt until that node is marked out.
    let away =
        with(Access::Down).min_by_key(|store| (fill(*store), *store)).filter(|_| group.may_have_down_replica);
    // The same holds for a node that is back and has not reported its replicas yet.
    let may_be_reported = group.may_have_down_replica && with(Access::Unreported).next().is_some();
    let is_certain =
        |store| layout.has_most(group, store) && (layout.held(group, store) > 0 || !may_be_reported);
    let access = |place: &Place| layout.stores[place.store].access;
    let is_unreported = |place: &Place| access(place) == Access::Unreported;
    // The size of the group is unknown, and no member can send its data to a new replica.
    let is_away = !group.places.is_empty() && group.places.iter().all(|place| access(place) == Access::Down);
    match best {
        Some(store) if is_certain(store) => Choice::Store(store),
        _ if away.is_some() => Choice::Wait(away),
        _ if may_be_reported => Choice::Wait(None),
        _ if group.bytes.is_none() && (is_away || group.places.iter().any(is_unreported)) => {
            Choice::Wait(None)
        }
        Some(store) => Choice::Store(store),
        None if with(Access::Unreported).next().is_some() => Choice::Wait(None),
        None if able().next().is_some() => Choice::NoRoom,
        None => Choice::NoNode,
    }
}

#[cfg(test)]
mod tests;
