//! Checks whether new moves fit into their stores below the fill limit.
//!
//! The check counts what earlier moves still bring, and assumes that placement spreads the groups by free space.
//! It is a forecast: clients go on writing. The data processes keep the limit in any case.

use std::collections::BTreeMap;

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::error::Refusal;
use xsan_nodekit::size::Size;
use xsan_protocol::error::Code;
use xsan_protocol::ids::{Lineage, NodeId, StoreId};
use xsan_protocol::map::{Pool, Room, bytes_for_moves};
use xsan_protocol::placement::Domain;
use xsan_protocol::policy::Spread;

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
    let stores = forecast::usage(survey).stores;
    let room = |capacity, used| i128::from(bytes_for_moves(capacity, limit)) - i128::from(used);
    let mut rooms: Rooms =
        stores.iter().map(|(store, space)| (*store, room(space.capacity_bytes, space.used_bytes))).collect();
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
            let message = format!(
                "volume {} needs {} for {}, and the stores have room for {} below the fill limit of {limit} %; {}",
                volume.name,
                size(needed),
                describe(to),
                size(free),
                Code::MoveTooLarge.remedy()
            );
            return Some(Refusal {
                code: Code::MoveTooLarge,
                object: format!("volume {}", volume.name),
                message,
            });
        }
        spread(after, to, -bytes, &mut rooms);
    }
    None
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
        // The room of a store that does not answer is unknown.
        *domains.entry(Domain::of(node.id, name)).or_insert(0) +=
            rooms.get(&store).map_or(bytes, |room| (*room).max(0));
    }
    domains.into_values().map(|room| room.min(bytes)).sum()
}
