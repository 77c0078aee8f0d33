//! Sets one whole room aside when the link between two rooms is broken, and both still reach the witness.
//!
//! 1. All nodes of that room are isolated. So `reach` moves every group to the other room, until the link is trusted again.
//! 2. While the link fails, they also get no lease. So they pause their protected guests, which restart in the other room.
//!
//! Guests follow the lease, and not the distrust. Otherwise an outage of three seconds would restart them.
//!
//! Rejected: a choice for each node. Each room would keep some groups, and no guest would have its whole disk.

use std::collections::BTreeSet;

use xsan_formats::ids::NodeId;

use crate::links::contacts::Contacts;
use crate::links::{Link, Plane};
use crate::state::ClusterState;
use crate::time::BootTime;

/// The rooms between which all data links of the running nodes are `broken`, in at least one direction.
fn parted<'a>(
    now: BootTime,
    state: &'a ClusterState,
    contacts: &Contacts,
    broken: &BTreeSet<Link>,
) -> Option<[&'a str; 2]> {
    let link = |from, to| Link { from, to, plane: Plane::Data };
    state.room_pairs().into_iter().find(|rooms| {
        let [near, far] = rooms.map(|room| state.nodes_in(room));
        let pairs = near.iter().flat_map(|one| far.iter().map(move |other| (*one, *other)));
        let mut pairs = pairs.filter(|(one, other)| contacts.is_observed(now, link(*one, *other))).peekable();
        pairs.peek().is_some()
            && pairs
                .all(|(one, other)| broken.contains(&link(one, other)) || broken.contains(&link(other, one)))
    })
}

/// Returns the nodes of the room to isolate, or none.
///
/// The room with the current data stays. If both have it, an earlier choice stays, or else the room with more guests.
pub fn to_isolate(
    now: BootTime,
    state: &ClusterState,
    contacts: &Contacts,
    broken: &BTreeSet<Link>,
) -> BTreeSet<NodeId> {
    let cost = |nodes: &BTreeSet<NodeId>| {
        let (mut stale, mut short) = (0, 0);
        for (pool, group) in state.groups().filter(|(pool, _)| !pool.rooms.is_empty()) {
            let left = group.acting().filter(|member| !nodes.contains(&member.node)).count();
            stale += u32::from(left == 0);
            short += u32::from(left < pool.min_replicas.into());
        }
        let guests =
            state.guests().iter().filter(|guest| guest.is_active() && nodes.contains(&NodeId(guest.node)));
        let attached = state.map().volumes.values().flat_map(|volume| &volume.attached_nodes);
        let clients = attached.filter(|node| nodes.contains(node)).count();
        (stale, short, !nodes.is_subset(&state.distrust().isolated), guests.count(), clients)
    };
    let rooms = parted(now, state, contacts, broken).into_iter().flatten().rev();
    rooms.map(|room| state.nodes_in(room)).min_by_key(cost).unwrap_or_default()
}

/// Whether some groups would act only in one room without these nodes, and others only in the second room.
///
/// The links of a cut are reported one after the other. After such a choice, neither room could serve all groups.
pub fn would_split(state: &ClusterState, isolated: &BTreeSet<NodeId>) -> bool {
    state.room_pairs().into_iter().any(|rooms| {
        rooms.into_iter().all(|room| {
            let staying = &state.nodes_in(room) - isolated;
            let mut groups = state.groups().filter(|(pool, _)| pool.rooms == rooms);
            groups.any(|(_, group)| !group.acting().any(|member| staying.contains(&member.node)))
        })
    })
}

/// Returns the nodes that must get no lease now.
pub fn without_lease(now: BootTime, state: &ClusterState, contacts: &Contacts) -> BTreeSet<NodeId> {
    if state.distrust().isolated.is_empty() {
        return BTreeSet::new();
    }
    let rooms = parted(now, state, contacts, &contacts.failing(now, state)).into_iter().flatten();
    match Vec::from_iter(rooms.filter(|room| state.is_set_aside(room)))[..] {
        [room] => state.nodes_in(room),
        _ => BTreeSet::new(),
    }
}

#[cfg(test)]
mod tests;
