//! Checks whether new moves fit into their stores below the fill limit, and whether a new object store fits.
//!
//! The check counts what earlier moves still bring, and assumes that placement spreads the groups by free space.
//! It is a forecast: clients go on writing. The data processes keep the limit in any case.
//!
//! Data arrives hot, but cools early in full stores. So a move to a pool with a code fits if its fragments do.

use std::collections::{BTreeMap, BTreeSet};

use xsan_common::config::size::{Amount, Size};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::error::Refusal;
use xsan_protocol::error::Code;
use xsan_protocol::ids::{BlockIndex, Lineage, NodeId, StoreId, VolumeId};
use xsan_protocol::limits::NEW_STORE_BYTES;
use xsan_protocol::map::{Pool, Room, bytes_for_moves};
use xsan_protocol::objects::describe_volume;
use xsan_protocol::placement::{Domain, PER_ROOM};
use xsan_protocol::policy::{Media, Spread};
use xsan_protocol::proto::{ObjectStore, UsableSpace};
use xsan_protocol::units::BLOCK_SIZE;

use super::forecast;
use super::moves::{describe, describe_fragments, describe_replicas, first_moving};
use super::survey::Survey;
use super::usage::Stored;

/// The bytes that each store can still take. Below zero if it is above the limit.
type Rooms = BTreeMap<(NodeId, StoreId), i128>;

/// Returns the refusal of the first new move in `after` that does not fit.
///
/// `stored` returns the data of a lineage, and `moving` the part of it that its move carries.
pub fn refuse_too_large(
    survey: &Survey,
    after: &ClusterState,
    stored: impl Fn(Lineage) -> Stored,
    moving: impl Fn(Lineage) -> Stored,
) -> Option<Refusal> {
    let (map, limit) = (after.map(), after.settings().fill_limit_percent);
    let mut rooms = rooms(survey, &stored);
    let is_new = |lineage: &Lineage| !survey.state.map().moves.contains_key(lineage);
    let mut moves: Vec<Lineage> = map.moves.keys().copied().collect();
    moves.sort_by_key(is_new);
    for lineage in moves {
        let Some(volume) = first_moving(after, lineage) else { continue };
        let (from, to) = (&map.pools[&volume.pool], &map.pools[&after.destination(volume)]);
        // A clone that leaves its family frees nothing before its copy is complete.
        let freed = if volume.is_leaving { Stored::default() } else { stored(lineage) };
        let bytes = i128::from(moving(lineage).bytes());
        let (replicas, fragments) = (Layout::replicas(after, to), Layout::fragments(after, to));
        let mut cold_rooms = rooms_for_fragments(&replicas, &rooms);
        release(after, from, freed, 1, &mut cold_rooms);
        release(after, from, freed, 1, &mut rooms);
        // All data passes through the replicas. It stays there if only they have the room.
        let fragments = fragments.filter(|fragments| {
            volume.cold_after_ms != 0
                && replicas.fits(1, &rooms)
                && (fragments.fits(bytes, &cold_rooms) || !replicas.fits(bytes, &rooms))
        });
        let (layout, its_rooms) = fragments.map_or((replicas, &rooms), |fragments| (fragments, &cold_rooms));
        let (needed, free) = (layout.needed(bytes), layout.usable(bytes, its_rooms));
        if is_new(&lineage) && map.room_needed(lineage) == Some(Room::Free) && free < needed {
            let size = |bytes: i128| Size(u64::try_from(bytes).unwrap_or(u64::MAX));
            let object = describe_volume(&volume.name);
            let message = format!(
                "{object} needs {} for {}, and the stores have room for {} below the fill limit of {limit} %; {}",
                size(needed),
                describe(after, to),
                size(free),
                Code::MoveTooLarge.remedy()
            );
            return Some(Refusal { code: Code::MoveTooLarge, object, message });
        }
        layout.spread(-bytes, &mut rooms);
    }
    None
}

/// Returns the refusal of the first new move in `after` to a pool in which some group has too few live replicas.
pub fn refuse_stopped_pool(survey: &Survey, after: &ClusterState) -> Option<Refusal> {
    let mut new = after.map().moves.keys().filter(|lineage| !survey.state.map().moves.contains_key(*lineage));
    new.find_map(|lineage| {
        let stopped = after.stopped_groups_of_move(*lineage, |member| survey.serves_member(member));
        let volume = first_moving(after, *lineage).filter(|_| stopped > 0)?;
        let object = describe_volume(&volume.name);
        let message = format!(
            "{object} would stop, because {stopped} of its new groups have too few replicas on live nodes"
        );
        Some(Refusal { code: Code::MoveStopsIo, object, message })
    })
}

/// The capacity that new writes can fill. The rest is `Reserve::ENTRIES` of the data plane's store.
fn writable_bytes(capacity_bytes: u64) -> u64 {
    capacity_bytes - (capacity_bytes / 64).min(256 << 20)
}

/// Returns the refusal of a new object store or file system in `after` whose service would find no space.
///
/// The service first fills the start of the metadata volume. Stores that do not report their space count as empty.
pub fn refuse_new_store(survey: &Survey, after: &ClusterState, new: &ObjectStore) -> Option<Refusal> {
    let map = after.map();
    let volume = &map.volumes[&VolumeId(new.metadata_volume)];
    let mut needed = BTreeMap::new();
    for (block, start) in (0..).map(BlockIndex).zip((0..NEW_STORE_BYTES).step_by(BLOCK_SIZE)) {
        for member in map.groups[&map.pools[&volume.pool].group_of(volume.lineage, block)].acting() {
            *needed.entry((member.node, member.store)).or_insert(0) +=
                (NEW_STORE_BYTES - start).min(BLOCK_SIZE as u64);
        }
    }
    let (node, free) = needed.into_iter().find_map(|(store, bytes)| {
        // The status is newer than the report of space, which `forecast` uses.
        let data = survey.answers.get(&store.0)?.status.data.as_ref()?;
        let space = data.stores.iter().find(|known| StoreId(known.id) == store.1)?;
        let free = writable_bytes(space.capacity_bytes).saturating_sub(space.used_bytes);
        (free < bytes).then_some((after.node_name(store.0), free))
    })?;
    let (object, needed, free) = (new.describe(), Size(NEW_STORE_BYTES), Amount(free));
    let message =
        format!("{object} needs {needed} on each replica, and a device of node {node} has only {free} free");
    Some(Refusal { code: Code::StorageFull, object, message })
}

/// The room of each store now.
///
/// A store's report is up to a second old, and may be missing. The counted data is exact, but lacks the overhead.
/// So the smaller of the two rooms applies.
fn rooms(survey: &Survey, stored: impl Fn(Lineage) -> Stored) -> Rooms {
    let (map, limit) = (survey.state.map(), survey.state.settings().fill_limit_percent);
    let room = |capacity, used| i128::from(bytes_for_moves(capacity, limit)) - i128::from(used);
    let mut rooms = Rooms::new();
    for node in map.nodes.values() {
        let stores = node.data.iter().flat_map(|data| &data.stores);
        rooms.extend(stores.map(|store| ((node.id, store.id), room(store.capacity_bytes, 0))));
    }
    let lineages: BTreeMap<_, _> =
        map.volumes.writable().map(|volume| (volume.lineage, volume.pool)).collect();
    let mut pools = BTreeMap::new();
    for (lineage, pool) in lineages {
        let sum: &mut Stored = pools.entry(pool).or_default();
        sum.hot_bytes += stored(lineage).hot_bytes;
        sum.cold_bytes += stored(lineage).cold_bytes;
    }
    for (pool, data) in pools {
        release(&survey.state, &map.pools[&pool], data, -1, &mut rooms);
    }
    for (store, space) in forecast::usage(survey).stores {
        let reported = room(space.capacity_bytes, space.used_bytes);
        rooms.entry(store).and_modify(|counted| *counted = reported.min(*counted)).or_insert(reported);
    }
    rooms
}

/// The fill limit stops moving data, but not cooling. So a store that gets only fragments can reuse the space that the
/// move frees there, if the new replicas have room to begin it.
fn rooms_for_fragments(replicas: &Layout, rooms: &Rooms) -> Rooms {
    let can_begin = replicas.fits(1, rooms);
    let members = BTreeSet::from_iter(replicas.places.iter().map(|(store, _)| *store));
    let of_store =
        |store, room: i128| if can_begin && !members.contains(&store) { room.max(0) } else { room };
    rooms.iter().map(|(store, room)| (*store, of_store(*store, *room))).collect()
}

/// Adds the space of some data of a pool to the rooms. The `sign` -1 subtracts it.
fn release(state: &ClusterState, pool: &Pool, data: Stored, sign: i128, rooms: &mut Rooms) {
    Layout::replicas(state, pool).spread(sign * i128::from(data.hot_bytes), rooms);
    if let Some(fragments) = Layout::fragments(state, pool) {
        fragments.spread(sign * i128::from(data.cold_bytes), rooms);
    }
}

/// The new data that fits, for each kind of replicas and fragments. Leaves out those with too few nodes that answer.
pub fn usable_space(survey: &Survey) -> Vec<UsableSpace> {
    let (state, mut rooms) = (&*survey.state, Rooms::new());
    for (node, answer) in &survey.answers {
        for store in answer.status.data.iter().flat_map(|data| &data.stores).filter(|store| !store.failed) {
            let limit = bytes_for_moves(store.capacity_bytes, state.settings().fill_limit_percent);
            rooms.insert((*node, StoreId(store.id)), i128::from(limit) - i128::from(store.used_bytes));
        }
    }
    let mut all = BTreeMap::new();
    for pool in state.map().pools.values() {
        // A pool uses other devices where it lacks those that it asks for.
        let mut actual = pool.clone();
        let (replicas, fragments) = (Layout::replicas(state, pool), Layout::fragments(state, pool));
        let is_on = |layout: &Layout<'_>, media: Media| {
            let mut stores =
                layout.places.iter().filter_map(|((node, store), _)| survey.store(*node, *store));
            stores.all(|store| media.includes(&store.media))
        };
        if !is_on(&replicas, pool.media) {
            actual.media = Media::Any;
        }
        let fragments = fragments.and_then(|layout| {
            let media = if is_on(&layout, pool.keeper_media()) { pool.keeper_media() } else { Media::Any };
            Some((describe_fragments(pool, media)?, layout))
        });
        for (name, layout) in [(describe_replicas(&actual), replicas)].into_iter().chain(fragments) {
            let most = all.entry(name).or_default();
            *most = layout.largest(&rooms).max(*most);
        }
    }
    all.into_iter().filter_map(|(layout, bytes)| Some(UsableSpace { layout, free_bytes: bytes? })).collect()
}

/// The replicas or the fragments of a pool: `count` parts in different failure domains.
struct Layout<'a> {
    state: &'a ClusterState,
    pool: &'a Pool,
    count: u8,
    /// This many parts together have the size of the data.
    data_parts: u8,
    /// The store of each part of each group, and whether it is still being filled.
    places: Vec<((NodeId, StoreId), bool)>,
    /// The stores to which the replicas of a home go when its few stores fill, or lack a member.
    spare: Vec<(NodeId, StoreId)>,
}

impl<'a> Layout<'a> {
    fn replicas(state: &'a ClusterState, pool: &'a Pool) -> Self {
        let members = pool.groups().flat_map(|group| &state.map().groups[&group].members);
        let places = members.map(|member| ((member.node, member.store), member.learner)).collect();
        let mut spare = Vec::new();
        if pool.home.is_some() {
            let staying = state.candidates_of(pool, &BTreeSet::new());
            for node in staying.iter().map(|candidate| &state.map().nodes[&candidate.node]) {
                let stores = node.data.iter().flat_map(|data| &data.stores);
                let suited = stores.filter(|store| pool.may_use(store) && pool.media.includes(&store.media));
                spare.extend(suited.map(|store| (node.id, store.id)));
            }
        }
        Self { state, pool, count: pool.replica_count, data_parts: 1, places, spare }
    }

    fn fragments(state: &'a ClusterState, pool: &'a Pool) -> Option<Self> {
        let code = pool.code?;
        let keepers = pool.groups().flat_map(|group| &state.map().groups[&group].keepers);
        let places = keepers.map(|keeper| ((keeper.node, keeper.store), keeper.is_incoming)).collect();
        Some(Self { state, pool, count: code.width(), data_parts: code.data, places, spare: Vec::new() })
    }

    fn part(&self, bytes: i128) -> i128 {
        bytes / i128::from(self.data_parts)
    }

    fn needed(&self, bytes: i128) -> i128 {
        self.part(bytes) * i128::from(self.count)
    }

    /// Adds the share that each store has of this much data to its room.
    fn spread(&self, bytes: i128, rooms: &mut Rooms) {
        for (store, _) in self.places.iter().filter(|(_, is_new)| !is_new) {
            rooms
                .entry(*store)
                .and_modify(|room| *room += self.part(bytes) / i128::from(self.pool.group_count));
        }
    }

    /// The sections of the cluster that each take a fixed number of parts: the pool's rooms, or else all nodes.
    fn sections(&self) -> impl Iterator<Item = (Option<&str>, u8)> {
        let named = self.pool.rooms.iter().map(|name| (Some(name.as_str()), PER_ROOM as u8));
        named.chain(self.pool.rooms.is_empty().then_some((None, self.count)))
    }

    /// The room of each failure domain, or of each node of a named section.
    ///
    /// A store whose room is unknown counts as `unknown`, or not at all.
    fn domains(&self, rooms: &Rooms, section: Option<&str>, unknown: Option<i128>) -> Vec<i128> {
        let mut domains = BTreeMap::new();
        for store in BTreeSet::from_iter(self.places.iter().map(|(store, _)| store).chain(&self.spare)) {
            let Some(room) = rooms.get(store).copied().or(unknown) else { continue };
            let node = &self.state.map().nodes[&store.0];
            let name = match section {
                Some(name) if name != node.failure_domain => continue,
                None if self.pool.spread == Spread::Domains => node.failure_domain.as_str(),
                _ => "",
            };
            *domains.entry(Domain::of(node.id, name)).or_insert(0) += room.max(0);
        }
        domains.into_values().collect()
    }

    /// The room that the parts of this much data can use. A failure domain holds at most one.
    fn usable(&self, bytes: i128, rooms: &Rooms) -> i128 {
        let part = self.part(bytes);
        let of_section = |(name, count): (Option<&str>, u8)| {
            let sum: i128 =
                self.domains(rooms, name, Some(part)).into_iter().map(|room| room.min(part)).sum();
            sum.min(part * i128::from(count))
        };
        self.sections().map(of_section).sum()
    }

    fn fits(&self, bytes: i128, rooms: &Rooms) -> bool {
        self.usable(bytes, rooms) >= self.needed(bytes)
    }

    /// The most data that fits. If each of the largest domains takes one part, the others must take the rest.
    fn largest(&self, rooms: &Rooms) -> Option<u64> {
        let of_section = |(name, count): (Option<&str>, u8)| {
            let mut domains = self.domains(rooms, name, None);
            domains.sort_unstable();
            let surplus = domains.len().checked_sub(count.into())?;
            let part =
                |rest: u8| domains[..surplus + usize::from(rest)].iter().sum::<i128>() / i128::from(rest);
            u64::try_from((1..=count).map(part).min()? * i128::from(self.data_parts)).ok()
        };
        self.sections().map(of_section).min()?
    }
}

#[cfg(test)]
mod tests {
    use super::super::sample::{self, CAPACITY};
    use super::*;

    #[test]
    fn a_new_store_needs_space_on_each_replica() {
        let mut state = sample::state(2, 2);
        state.apply(&sample::add_bucket("photos", "", ""));
        let refusal = |free_bytes: u64| {
            let mut answers = sample::answers(2, &[]);
            for (node, answer) in &mut answers {
                let data = answer.status.data.as_mut().expect("it serves");
                let store = &mut data.stores[0];
                // Regression: the reserve of 16 MiB counted as free, and the service then did not start.
                store.capacity_bytes = 1 << 30;
                store.used_bytes = if node.0 == 2 { (1008 << 20) - free_bytes } else { 0 };
                // Regression: this report may be a second old, and used to count instead.
                let (store, capacity_bytes) = (store.id, 1 << 30);
                let old = xsan_protocol::proto::StoreSpace { store, capacity_bytes, ..Default::default() };
                data.space.get_or_insert_default().stores = vec![old];
            }
            refuse_new_store(&sample::survey(&state, answers), &state, &state.catalog().stores[0])
        };
        assert_eq!(refusal(NEW_STORE_BYTES), None);
        let Refusal { code, message, .. } = refusal(NEW_STORE_BYTES - 1).expect("a byte is missing");
        assert!(
            code == Code::StorageFull && message.contains("49 MiB") && message.contains("n2"),
            "{message}"
        );
    }

    /// Regression: only the set of the home counted, so a move was refused beside empty stores.
    #[test]
    fn a_home_has_the_room_of_all_stores() {
        let state = sample::state(4, 2);
        let pool =
            Pool { home: Some(NodeId(1)), ..state.map().pools.values().next().expect("it has one").clone() };
        let layout = Layout { places: Vec::new(), ..Layout::replicas(&state, &pool) };
        let rooms =
            Rooms::from_iter(Layout::replicas(&state, &pool).places.iter().map(|(store, _)| (*store, 100)));
        assert_eq!(layout.largest(&rooms), Some(200));
    }

    #[test]
    fn the_smaller_room_limits_a_pool_with_rooms() {
        let state = sample::rooms(&["a", "a", "a", "b", "b", "witness"]);
        let layout = Layout::replicas(&state, state.map().pools.values().next().expect("it has one"));
        let free = |bytes: [i128; 6]| {
            Rooms::from_iter((1..).zip(bytes).map(|(id, bytes)| ((NodeId(id), StoreId(id.into())), bytes)))
        };
        for (bytes, largest) in [([100, 100, 100, 900, 900, 900], 150), ([900, 900, 900, 900, 100, 900], 100)]
        {
            assert_eq!(layout.largest(&free(bytes)), Some(largest));
            let fits = |more| layout.fits(i128::from(largest) + more, &free(bytes));
            assert!(fits(0) && !fits(1));
        }
    }

    /// Regression: right after a client had filled the stores, their old reports let a move pass that could not fit.
    #[test]
    fn counted_data_takes_room_before_the_stores_report_it() {
        let state = sample::state(3, 3);
        let limit = i128::from(bytes_for_moves(CAPACITY, state.settings().fill_limit_percent));
        let survey = sample::survey(&state, sample::answers(3, &[3]));
        let rooms = |bytes: u64| rooms(&survey, |_| Stored::hot(bytes)).into_values().collect::<Vec<_>>();
        assert_eq!(rooms(0), [limit - 100, limit - 100, limit]);
        assert_eq!(rooms(512), [limit - 512; 3]);
    }
}
