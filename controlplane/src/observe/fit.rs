//! Checks whether new moves fit into their stores below the fill limit, and whether a new object store fits.
//!
//! The check counts what earlier moves still bring, and assumes that placement spreads the groups by free space.
//! It is a forecast: clients go on writing. The data processes keep the limit in any case.

use std::collections::BTreeMap;

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::error::Refusal;
use xsan_nodekit::size::{Amount, Size};
use xsan_protocol::error::Code;
use xsan_protocol::ids::{BlockIndex, Lineage, NodeId, StoreId, VolumeId};
use xsan_protocol::limits::NEW_STORE_BYTES;
use xsan_protocol::map::{Pool, Room, bytes_for_moves};
use xsan_protocol::objects::describe_volume;
use xsan_protocol::placement::Domain;
use xsan_protocol::policy::Spread;
use xsan_protocol::proto::ObjectStore;
use xsan_protocol::units::BLOCK_SIZE;

use super::forecast;
use super::moves::describe;
use super::survey::Survey;

/// The bytes that each store can still take. Below zero if it is above the limit.
type Rooms = BTreeMap<(NodeId, StoreId), i128>;

/// Returns the refusal of the first new move in `after` that does not fit.
///
/// `stored` returns the bytes of one replica of a lineage.
pub fn refuse_too_large(
    survey: &Survey,
    after: &ClusterState,
    stored: impl Fn(Lineage) -> u64,
) -> Option<Refusal> {
    let (map, limit) = (after.map(), after.settings().fill_limit_percent);
    let mut rooms = rooms(survey, &stored);
    let is_new = |lineage: &Lineage| !survey.state.map().moves.contains_key(lineage);
    let mut moves: Vec<Lineage> = map.moves.keys().copied().collect();
    moves.sort_by_key(is_new);
    for lineage in moves {
        let Some(volume) = after.volumes_of(lineage).next() else { continue };
        let (from, to) = (&map.pools[&volume.pool], &map.pools[&after.destination(volume)]);
        let bytes = i128::from(stored(lineage));
        spread(after, from, bytes, &mut rooms);
        let (needed, free) = (bytes * i128::from(to.replica_count), usable(after, to, bytes, &rooms));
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
        spread(after, to, -bytes, &mut rooms);
    }
    None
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
        let free = space.capacity_bytes.saturating_sub(space.used_bytes);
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
fn rooms(survey: &Survey, stored: impl Fn(Lineage) -> u64) -> Rooms {
    let (map, limit) = (survey.state.map(), survey.state.settings().fill_limit_percent);
    let room = |capacity, used| i128::from(bytes_for_moves(capacity, limit)) - i128::from(used);
    let mut rooms = Rooms::new();
    for node in map.nodes.values() {
        let stores = node.data.iter().flat_map(|data| &data.stores);
        rooms.extend(stores.map(|store| ((node.id, store.id), room(store.capacity_bytes, 0))));
    }
    let lineages: BTreeMap<_, _> = map.volumes.values().map(|volume| (volume.lineage, volume.pool)).collect();
    let mut pools = BTreeMap::new();
    for (lineage, pool) in lineages {
        *pools.entry(pool).or_insert(0) += i128::from(stored(lineage));
    }
    for (pool, bytes) in pools {
        spread(&survey.state, &map.pools[&pool], -bytes, &mut rooms);
    }
    for (store, space) in forecast::usage(survey).stores {
        let reported = room(space.capacity_bytes, space.used_bytes);
        rooms.entry(store).and_modify(|counted| *counted = reported.min(*counted)).or_insert(reported);
    }
    rooms
}

/// Adds the share that each store has of a lineage with these bytes to its room.
fn spread(state: &ClusterState, pool: &Pool, bytes: i128, rooms: &mut Rooms) {
    for member in pool.groups().flat_map(|group| state.map().groups[&group].acting()) {
        rooms
            .entry((member.node, member.store))
            .and_modify(|room| *room += bytes / i128::from(pool.group_count));
    }
}

/// The room that replicas of this size can use in the stores of a pool. A failure domain holds at most one.
fn usable(state: &ClusterState, pool: &Pool, bytes: i128, rooms: &Rooms) -> i128 {
    let mut stores: Vec<_> = pool
        .groups()
        .flat_map(|group| &state.map().groups[&group].members)
        .map(|member| (member.node, member.store))
        .collect();
    stores.sort_unstable();
    stores.dedup();
    let mut domains = BTreeMap::new();
    for store in stores {
        let node = &state.map().nodes[&store.0];
        let name = if pool.spread == Spread::Domains { node.failure_domain.as_str() } else { "" };
        // The room of a store without a data process is unknown.
        *domains.entry(Domain::of(node.id, name)).or_insert(0) +=
            rooms.get(&store).map_or(bytes, |room| (*room).max(0));
    }
    domains.into_values().map(|room| room.min(bytes)).sum()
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
                store.capacity_bytes = store.used_bytes + if node.0 == 2 { free_bytes } else { 1 << 30 };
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

    /// Regression: right after a client had filled the stores, their old reports let a move pass that could not fit.
    #[test]
    fn counted_data_takes_room_before_the_stores_report_it() {
        let state = sample::state(3, 3);
        let limit = i128::from(bytes_for_moves(CAPACITY, state.settings().fill_limit_percent));
        let survey = sample::survey(&state, sample::answers(3, &[3]));
        let rooms = |bytes: u64| rooms(&survey, |_| bytes).into_values().collect::<Vec<_>>();
        assert_eq!(rooms(0), [limit - 100, limit - 100, limit]);
        assert_eq!(rooms(512), [limit - 512; 3]);
    }
}
