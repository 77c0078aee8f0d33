//! Places a pool with rooms: each room gets its replicas as if it were a cluster of its own.

use super::{Candidate, Placement, PlacementError};
use crate::map::Pool;
use crate::policy::Spread;

/// The replicas of a group in each room.
pub const PER_ROOM: usize = 2;

/// The part of a pool that one room holds.
pub(super) fn half(pool: &Pool) -> Pool {
    Pool { replica_count: PER_ROOM as u8, spread: Spread::Nodes, rooms: Vec::new(), ..pool.clone() }
}

pub(super) fn candidates_in(room: &str, candidates: &[Candidate]) -> Vec<Candidate> {
    candidates.iter().filter(|one| one.failure_domain == room && !one.stores.is_empty()).cloned().collect()
}

/// Joins the results of `place_half` in both rooms. The rooms lead the groups in turns.
pub(super) fn place(
    pool: &Pool,
    candidates: &[Candidate],
    place_half: impl Fn(&Pool, &[Candidate]) -> Result<Vec<Placement>, PlacementError>,
) -> Result<Vec<Placement>, PlacementError> {
    let mut all = Vec::from_iter(pool.groups().map(|group| Placement { group, replicas: Vec::new() }));
    for room in &pool.rooms {
        let nodes = candidates_in(room, candidates);
        if nodes.len() < PER_ROOM {
            return Err(PlacementError::RoomTooSmall { room: room.clone(), nodes: nodes.len() });
        }
        for (whole, part) in all.iter_mut().zip(place_half(&half(pool), &nodes)?) {
            whole.replicas.extend(part.replicas);
        }
    }
    all.iter_mut().skip(1).step_by(2).for_each(|one| one.replicas.rotate_left(PER_ROOM));
    Ok(all)
}
