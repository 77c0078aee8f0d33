//! Layout: the stores and groups of one plan, and how full each store will be.
//!
//! `space` builds it for every plan and changes it step by step; `moves` balances it.
//!
//! Invariants
//! - Only `put` and `take` change places of groups. They keep the stores' byte counts consistent.
//! - Room counts replicas and fragments together. The balance counts each kind by itself: see `keepers::moves`.

use std::collections::BTreeMap;

use xsan_formats::cold::FragmentGroup;
use xsan_formats::ids::{GroupId, NodeId, StoreId};
use xsan_formats::limits::{STORE_GROUPS_MAX, STORE_HOME_GROUPS_MAX};
use xsan_formats::map::Pool;
use xsan_formats::mutation::Mutation;
use xsan_formats::placement::{Domain, PER_ROOM, Replica};
use xsan_formats::policy::{Media, Spread};

use super::PlanInput;
use crate::lease::Health;
use crate::placement::usage::{StoreSpace, Usage};
use crate::state::Departure;

/// Each replica counts a base amount besides its bytes, so that an empty cluster is balanced by their number.
/// All base amounts together are this fraction of the capacity: 1/64.
/// Every store counts with the median capacity here.
/// Without this, a few large stores would make the others look full.
const BASE_PART: u64 = 64;
/// A replica of a group with keepers counts this many base amounts.
/// Its hot data comes and goes, and must not move the replica each time.
const COOLING_BASES: u64 = 8;
/// Like `BASE_PART`, for keepers.
const KEEPER_BASE_PART: u64 = 16;
/// The fill of a full store. Fill levels are fractions of this.
pub const FULL: u64 = 1_000_000_000_000;

/// Which new replicas a store may get.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    Open,
    /// The store gets replicas only if no open store can take them.
    /// The store's node is in maintenance, or does not report its space.
    Reluctant,
    /// The store's node has not reported its space yet.
    Unreported,
    /// The store's node is down but not marked out yet.
    Down,
    /// The store's node is slow. The store keeps its replicas and gets no new ones.
    Closed,
}

#[derive(Clone, Debug)]
pub struct Store {
    pub replica: Replica,
    /// The number of the failure domain.
    pub domain: usize,
    pub media: Media,
    pub is_encrypted: bool,
    /// Its device is being removed.
    pub is_leaving: bool,
    pub access: Access,
    /// Its node is isolated, or one of its links is distrusted. So a copy to it may never end.
    pub is_distrusted: bool,
    pub is_known: bool,
    pub capacity: u64,
    used: u64,
    /// Missing bytes of replicas that are placed here.
    arriving: u64,
    /// Bytes of replicas that are placed elsewhere.
    leaving: u64,
    /// The reported bytes of all replicas.
    replica_bytes: u64,
    /// The number of base amounts of the replicas that are placed here.
    bases: u64,
    replicas: usize,
    /// The `replicas` of groups that have a home, on any node.
    home_replicas: usize,
    pub fragments: Fragments,
}

/// The sums of the keepers that are placed on a store.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fragments {
    /// The reported bytes of all fragments, also of keepers that are placed elsewhere.
    held: u64,
    /// Bytes of the keepers when they are complete.
    pub planned: u64,
    /// The part of `planned` that is missing.
    pub arriving: u64,
    pub keepers: u64,
    /// The `keepers` of groups that have a home.
    pub home_keepers: u64,
}

impl Store {
    /// Whether the limits allow one more replica or keeper, of a group with or without a home.
    pub const fn has_row(&self, has_home: bool) -> bool {
        let Fragments { keepers, home_keepers, .. } = self.fragments;
        self.replicas + (keepers as usize) < STORE_GROUPS_MAX
            && (!has_home || self.home_replicas + (home_keepers as usize) < STORE_HOME_GROUPS_MAX)
    }

    /// The used bytes, including all replicas and fragments on their way here.
    const fn filled(&self) -> u64 {
        self.used + self.arriving + self.fragments.arriving
    }
}

/// The state of a replica at one place of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplicaState {
    Acting,
    Learner,
    /// The replica was a member until its node went down.
    Down,
    /// The replica does not exist yet.
    Planned,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    pub store: usize,
    pub state: ReplicaState,
}

#[derive(Clone, Debug)]
pub struct Group {
    pub id: GroupId,
    pub replica_count: usize,
    pub min_replicas: usize,
    pub media: Media,
    pub spread: Spread,
    /// The numbers of the failure domains that are its rooms. A room without nodes has none.
    pub rooms: Option<Vec<usize>>,
    pub is_encrypted: bool,
    pub home: Option<NodeId>,
    /// Whether the group should have the same members as others of its pool: see `sets`.
    pub has_set: bool,
    /// Whether cold data leaves the replicas.
    pub cools: bool,
    /// Bytes of a complete replica; `None` if no node with one has reported.
    pub bytes: Option<u64>,
    /// The last known value of `bytes`. A copy goes on while a broken link keeps the reports of its source away.
    pub earlier_bytes: u64,
    /// A copy that its store stopped had almost this many bytes, so `bytes` is not less.
    pub stopped_bytes: u64,
    pub places: Vec<Place>,
    /// The number of acting members, at any place.
    pub acting: usize,
    /// Whether a replica may exist on a node that was down when this leader was elected.
    pub may_have_down_replica: bool,
}

impl Group {
    const fn bases(&self) -> u64 {
        if self.cools { COOLING_BASES } else { 1 }
    }
}

/// How much a copy of a group to one store matters. It decides how far the copy may fill the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    New,
    /// The group lacks a replica, and the store has most of it already.
    Return,
    /// The group has too few members for I/O. Clients cannot even trim, so the copy may use all space.
    Stopped,
}

pub struct Layout<'a> {
    usage: &'a Usage,
    domains: BTreeMap<Domain<'a>, usize>,
    pub stores: Vec<Store>,
    pub groups: Vec<Group>,
    pub fill_limit_percent: u64,
    /// The bytes that each replica counts in addition to its data.
    base_bytes: u64,
    /// The same for each keeper.
    pub keeper_base_bytes: u64,
}

impl<'a> Layout<'a> {
    /// Collects the stores that may hold replicas.
    /// Failed stores are excluded, and so are those of nodes that are leaving or marked out.
    pub fn new(input: &PlanInput<'a>, is_silent: impl Fn(NodeId) -> bool) -> Self {
        let mut domains = BTreeMap::new();
        let mut stores: Vec<Store> = Vec::new();
        let (state, usage) = (input.state, input.usage);
        let stays = |id: NodeId| state.nodes().departure(id) == Departure::Stays && !input.out.contains(&id);
        for node in state.map().nodes.values().filter(|node| stays(node.id)) {
            let next = domains.len();
            let domain = *domains.entry(Domain::of(node.id, &node.failure_domain)).or_insert(next);
            let working = node.data.iter().flat_map(|data| &data.stores).filter(|store| !store.failed);
            let view = input.nodes.get(&node.id);
            let is_up = view.is_some_and(|view| view.health == Health::Up);
            let is_distrusted = state.distrust().isolated.contains(&node.id)
                || state.distrust().links.iter().any(|link| [link.from, link.to].contains(&node.id));
            for store in working {
                let space = usage.stores.get(&(node.id, store.id));
                let access = match space {
                    _ if !is_up => Access::Down,
                    _ if view.is_some_and(|view| view.slow) => Access::Closed,
                    None if !is_silent(node.id) => Access::Unreported,
                    Some(_) if !state.nodes().is_in_maintenance(node.id) => Access::Open,
                    _ => Access::Reluctant,
                };
                let known = StoreSpace { capacity_bytes: store.capacity_bytes, used_bytes: 0 };
                let StoreSpace { capacity_bytes, used_bytes } = space.copied().unwrap_or(known);
                stores.push(Store {
                    replica: Replica { node: node.id, store: store.id },
                    domain,
                    media: if Media::Hdd.includes(&store.media) { Media::Hdd } else { Media::Ssd },
                    is_encrypted: store.encrypted,
                    is_leaving: store.leaving,
                    access,
                    is_distrusted,
                    is_known: space.is_some(),
                    capacity: capacity_bytes.max(1),
                    used: used_bytes,
                    arriving: 0,
                    leaving: 0,
                    replica_bytes: 0,
                    bases: 0,
                    replicas: 0,
                    home_replicas: 0,
                    fragments: Fragments::default(),
                });
            }
        }
        let replicas: u64 = state.groups().map(|(pool, _)| u64::from(pool.replica_count)).sum::<u64>().max(1);
        let mut capacities: Vec<u64> = stores.iter().map(|store| store.capacity).collect();
        capacities.sort_unstable();
        let middle = capacities.get(capacities.len() / 2).copied().unwrap_or(0);
        let base_bytes = middle / BASE_PART * capacities.len() as u64 / replicas;
        let keepers: u64 = state.groups().filter_map(|(pool, _)| Some(u64::from(pool.code?.width()))).sum();
        let keeper_base_bytes = (middle / KEEPER_BASE_PART * capacities.len() as u64 / keepers.max(1)).max(1);
        let fill_limit_percent = u64::from(state.settings().fill_limit_percent);
        stores.sort_by_key(|store| (store.replica.node, store.replica.store));
        Self { usage, domains, stores, groups: Vec::new(), fill_limit_percent, base_bytes, keeper_base_bytes }
    }

    /// The value of `Group::rooms` for the groups of a pool.
    pub fn rooms_of(&self, pool: &Pool) -> Option<Vec<usize>> {
        let numbers = pool.rooms.iter().filter_map(|room| self.domains.get(&Domain::Named(room)).copied());
        (!pool.rooms.is_empty()).then(|| numbers.collect())
    }

    pub fn store_of(&self, replica: Replica) -> Option<usize> {
        let key = |replica: Replica| (replica.node, replica.store);
        self.stores.binary_search_by_key(&key(replica), |store| key(store.replica)).ok()
    }

    /// Bytes of the group that `store` has.
    pub fn held(&self, group: &Group, store: usize) -> u64 {
        self.reported(group.id, store)
    }

    /// The stores that have reported a replica of the group.
    pub fn holders(&self, group: &Group) -> Vec<usize> {
        let reported =
            self.usage.replicas.range((group.id, NodeId(0), StoreId(0))..).map(|(place, _)| *place);
        let own = reported.take_while(|(id, ..)| *id == group.id);
        own.filter_map(|(_, node, store)| self.store_of(Replica { node, store })).collect()
    }

    /// Bytes that `store` has under the number of a group or of its fragments.
    pub fn reported(&self, id: GroupId, store: usize) -> u64 {
        let Replica { node, store } = self.stores[store].replica;
        self.usage.replicas.get(&(id, node, store)).copied().unwrap_or(0)
    }

    /// Whether `store` has stopped the copy of a group or of its fragments, for lack of room.
    pub fn has_stopped(&self, id: GroupId, store: usize) -> bool {
        let Replica { node, store } = self.stores[store].replica;
        self.usage.waiting.contains(&(id, node, store))
    }

    /// Like `has_stopped`. The report does not count for a group without I/O, whose copy may use all space.
    fn refuses(&self, group: &Group, store: usize) -> bool {
        group.acting >= group.min_replicas && self.has_stopped(group.id, store)
    }

    /// Whether the replica at this place is a copy that waits for room.
    pub fn waits(&self, group: &Group, place: &Place) -> bool {
        place.state == ReplicaState::Learner && self.refuses(group, place.store)
    }

    /// Bytes of the group that `store` lacks.
    pub fn missing(&self, group: &Group, store: usize) -> u64 {
        group.bytes.unwrap_or(group.earlier_bytes).saturating_sub(self.held(group, store))
    }

    /// Whether `store` has at least half of the group, so that little more than recent writes must be copied.
    pub fn has_most(&self, group: &Group, store: usize) -> bool {
        group.bytes.is_some_and(|bytes| 2 * self.held(group, store) >= bytes)
    }

    /// Counts the bytes of existing replicas and fragments. Call it before any group is placed.
    ///
    /// All replicas count as leaving until `put` places them.
    pub fn count_replicas(&mut self) {
        for ((id, node, store), bytes) in &self.usage.replicas {
            let Some(index) = self.store_of(Replica { node: *node, store: *store }) else { continue };
            let store = &mut self.stores[index];
            if FragmentGroup::of(*id).is_some() {
                store.fragments.held += bytes;
            } else {
                store.leaving += bytes;
                store.replica_bytes += bytes;
            }
        }
    }

    /// Adds a place to the group.
    pub fn put(&mut self, group: usize, place: Place) {
        let (held, missing) = self.bytes_at(group, place.store);
        let store = &mut self.stores[place.store];
        store.leaving = store.leaving.saturating_sub(held);
        store.arriving += missing;
        store.bases += self.groups[group].bases();
        store.replicas += 1;
        store.home_replicas += usize::from(self.groups[group].home.is_some());
        self.groups[group].places.push(place);
    }

    /// Removes the group's place number `index`.
    pub fn take(&mut self, group: usize, index: usize) -> Place {
        let place = self.groups[group].places.remove(index);
        let (held, missing) = self.bytes_at(group, place.store);
        let store = &mut self.stores[place.store];
        store.leaving += held;
        store.arriving = store.arriving.saturating_sub(missing);
        store.bases -= self.groups[group].bases();
        store.replicas -= 1;
        store.home_replicas -= usize::from(self.groups[group].home.is_some());
        place
    }

    fn bytes_at(&self, group: usize, store: usize) -> (u64, u64) {
        let group = &self.groups[group];
        (self.held(group, store), self.missing(group, store))
    }

    /// Bytes by which `store` will exceed the given percentage, including all copies on their way there.
    ///
    /// Leaving replicas count as present, because they are freed later.
    pub fn excess(&self, store: usize, percent: u64) -> u64 {
        let store = &self.stores[store];
        let limit = u128::from(store.capacity) * u128::from(percent) / 100;
        let limit = u64::try_from(limit).expect("a percentage of the capacity");
        store.filled().saturating_sub(limit)
    }

    /// Whether `store` exceeds the percentage even without the replicas and fragments that are placed elsewhere.
    pub fn stays_above(&self, store: usize, percent: u64) -> bool {
        let Store { leaving, fragments, .. } = self.stores[store];
        self.excess(store, percent)
            > leaving + (fragments.held + fragments.arriving).saturating_sub(fragments.planned)
    }

    pub fn has_room(&self, store: usize, bytes: u64, percent: u64) -> bool {
        let limit = u128::from(self.stores[store].capacity) * u128::from(percent) / 100;
        u128::from(self.stores[store].filled()) + u128::from(bytes) <= limit
    }

    pub fn urgency(&self, group: &Group, store: usize) -> Urgency {
        match self.has_most(group, store) {
            _ if group.acting < group.min_replicas => Urgency::Stopped,
            true if group.acting < group.replica_count => Urgency::Return,
            _ => Urgency::New,
        }
    }

    /// Whether `store` may get a new replica of the group, however urgent that is.
    pub fn may_hold(&self, group: &Group, store: usize) -> bool {
        !self.stores[store].is_leaving && (self.stores[store].is_encrypted || !group.is_encrypted)
    }

    /// Whether `store` has room for a new replica of the group, and may hold it.
    pub fn takes(&self, group: &Group, store: usize) -> bool {
        self.may_hold(group, store) && self.fits(group, store)
    }

    /// Whether a leaving `store` has most of a missing replica, as after a restart of its node, and room for the rest.
    ///
    /// The replica then leaves in its turn. Otherwise all groups of the store would lack one until they are copied.
    pub fn takes_back(&self, group: &Group, store: usize) -> bool {
        self.stores[store].is_leaving
            && (self.stores[store].is_encrypted || !group.is_encrypted)
            && group.acting < group.replica_count
            && self.held(group, store) > 0
            && self.has_most(group, store)
            && self.fits(group, store)
    }

    fn fits(&self, group: &Group, store: usize) -> bool {
        let missing = self.missing(group, store);
        let percent = match self.urgency(group, store) {
            Urgency::New => self.fill_limit_percent,
            Urgency::Return => RETURN_PERCENT,
            Urgency::Stopped => 100,
        };
        let has_space =
            !self.refuses(group, store) && (missing == 0 || self.has_room(store, missing, percent));
        let has_row = self.stores[store].has_row(group.home.is_some());
        has_row && (has_space || Mutation::TargetSpaceIgnored.is_on())
    }

    /// Whether `store` is on the group's home, and on a device that the group should use.
    pub fn is_home(&self, group: &Group, store: usize) -> bool {
        group.home == Some(self.stores[store].replica.node) && self.suits(group, store)
    }

    /// Whether `store` is at the group's home, and has room for a new replica there.
    pub fn takes_at_home(&self, group: &Group, store: usize) -> bool {
        let (percent, _) = home_fill_percents(self.fill_limit_percent);
        self.is_home(group, store) && self.has_room(store, self.missing(group, store), percent)
    }

    /// Whether `store` is at the group's home, and has room for the replicas that are placed there.
    pub fn keeps_at_home(&self, group: &Group, store: usize) -> bool {
        let (_, percent) = home_fill_percents(self.fill_limit_percent);
        self.is_home(group, store) && !self.stays_above(store, percent)
    }

    /// Bytes of replicas that `store` will hold, including their base amounts.
    pub fn load(&self, store: usize) -> u64 {
        let store = &self.stores[store];
        // Stubs take slots and fragments take units. `used` has only the scarcer of the two, so it is not their sum.
        let used = if store.fragments.held == 0 { store.used } else { store.replica_bytes };
        (used + store.arriving + store.bases * self.base_bytes).saturating_sub(store.leaving)
    }

    /// Bytes that a replica of the group adds to the load of its store.
    pub fn weight(&self, group: &Group) -> u64 {
        group.bytes.unwrap_or(0) + group.bases() * self.base_bytes
    }

    /// The capacity that the fragments of `store` leave for replicas.
    pub fn replica_capacity(&self, store: usize) -> u64 {
        self.stores[store].capacity.saturating_sub(self.stores[store].fragments.planned).max(1)
    }

    /// The fill of that capacity with the given load, as a fraction of `FULL`.
    pub fn fill(&self, store: usize, load: u64) -> u64 {
        fraction(load, self.replica_capacity(store))
    }

    /// Bytes of fragments that `store` will hold, including the base amount of each keeper.
    pub fn keeper_load(&self, store: usize) -> u64 {
        let fragments = self.stores[store].fragments;
        fragments.planned + fragments.keepers * self.keeper_base_bytes
    }

    /// The fill of the whole `store` with the given load, as a fraction of `FULL`.
    pub fn keeper_fill(&self, store: usize, load: u64) -> u64 {
        fraction(load, self.stores[store].capacity)
    }

    /// Whether `store` has keepers, and no group wants a replica on it.
    pub fn is_cold_tier(&self, store: usize) -> bool {
        self.stores[store].fragments.keepers > 0 && !self.groups.iter().any(|group| self.suits(group, store))
    }

    /// Whether no place of the group would fail together with `store`. The place number `except` is ignored.
    ///
    /// In a room, a second place is allowed on another node. No place changes its room.
    pub fn is_free(&self, group: &Group, store: usize, except: Option<usize>) -> bool {
        let mut others = group.places.iter().enumerate().filter(|(index, _)| Some(*index) != except);
        if let Some(rooms) = &group.rooms {
            let Store { domain, replica, .. } = self.stores[store];
            let mut near =
                others.map(|(_, place)| &self.stores[place.store]).filter(|other| other.domain == domain);
            return rooms.contains(&domain)
                && except.is_none_or(|place| self.stores[group.places[place].store].domain == domain)
                && near.clone().count() < PER_ROOM
                && near.all(|other| other.replica.node != replica.node);
        }
        others.all(|(_, place)| {
            let (a, b) = (&self.stores[place.store], &self.stores[store]);
            match group.spread {
                Spread::Domains => a.domain != b.domain,
                Spread::Nodes => a.replica.node != b.replica.node,
            }
        })
    }

    /// Whether `store` is on a device that the group should use.
    pub fn suits(&self, group: &Group, store: usize) -> bool {
        group.media == Media::Any || group.media == self.stores[store].media
    }
}

fn fraction(load: u64, capacity: u64) -> u64 {
    u64::try_from(u128::from(load) * u128::from(FULL) / u128::from(capacity)).unwrap_or(u64::MAX)
}

/// A store that has most of a group may take the rest of it up to this fill.
/// Only recent writes are missing there, and a new replica elsewhere would take more space.
/// At 97.5 % the data process stops taking such copies.
pub const RETURN_PERCENT: u64 = 97;

/// Returns the fill up to which a store takes replicas because it is their home, and up to which it keeps them.
///
/// The gap keeps replicas from going back and forth.
/// Both are below the fill at which a move between pools stops, so that a full home does not stall it.
pub const fn home_fill_percents(fill_limit_percent: u64) -> (u64, u64) {
    (fill_limit_percent.saturating_sub(10), fill_limit_percent.saturating_sub(5))
}

/// Bytes of a complete replica of a group, as reported by the nodes of its acting members.
pub fn bytes_of(usage: &Usage, id: GroupId, acting: impl Iterator<Item = (NodeId, StoreId)>) -> Option<u64> {
    let known = acting.filter(|store| usage.stores.contains_key(store));
    known.map(|(node, store)| usage.replicas.get(&(id, node, store)).copied().unwrap_or(0)).max()
}
