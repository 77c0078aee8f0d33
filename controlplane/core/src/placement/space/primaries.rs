//! Orders each group's targets: the first is its preferred primary.
//!
//! The present primary stays preferred, unless another one evens out the number of primaries per node.
//! A group prefers its home whenever that can lead. It then does not count for the other groups.
//! With rooms, only the room of the pool's clients leads, if they are all in one. Without clients, that of the home leads.
//!
//! Source: the limit on primaries is that of `xsan_formats::placement`.

use std::collections::BTreeMap;

use xsan_formats::ids::{NodeId, PoolId};

use super::PlanInput;
use super::layout::{Group, Layout, ReplicaState};
use crate::placement::Targets;
use crate::state::ClusterState;

/// How far a node's number of primaries may be from its share, in percent.
const SLACK_PERCENT: u64 = 4;
/// Passes over all groups. A primary may have to move to a third node before the second can take one.
const PASSES_MAX: usize = 4;

/// The number of groups that a node is the preferred primary of, and of those it could be.
#[derive(Clone, Copy, Debug, Default)]
struct Lead {
    groups: u64,
    replicas: u64,
}

/// Returns the targets of each group of the layout, which has the groups of the state in their order.
pub fn targets(layout: &Layout<'_>, input: &PlanInput<'_>) -> Targets {
    let hands_over = |node: NodeId| {
        input.state.nodes().is_in_maintenance(node) || input.nodes.get(&node).is_some_and(|view| view.slow)
    };
    let node = |store: usize| layout.stores[store].replica.node;
    let able = |group: &Group| -> Vec<NodeId> {
        let acting = group.places.iter().filter(|place| place.state == ReplicaState::Acting);
        acting.map(|place| node(place.store)).filter(|node| !hands_over(*node)).collect()
    };
    let mut able: Vec<Vec<NodeId>> = layout.groups.iter().map(able).collect();
    let clients = client_rooms(input.state);
    for ((pool, _), able) in
        input.state.groups().zip(&mut able).filter(|((pool, _), _)| !pool.rooms.is_empty())
    {
        let room_of = |node| input.state.map().room_of(pool, node);
        let room = clients.get(&pool.id).copied().unwrap_or_else(|| pool.home.and_then(room_of));
        if able.iter().any(|node| room_of(*node) == room) {
            able.retain(|node| room_of(*node) == room);
        }
    }
    let home = |(group, able): (&Group, &mut Vec<NodeId>)| {
        group.home.filter(|home| able.contains(home)).inspect(|_| able.clear())
    };
    let homes: Vec<Option<NodeId>> = layout.groups.iter().zip(&mut able).map(home).collect();
    let mut leads: BTreeMap<NodeId, Lead> = BTreeMap::new();
    able.iter().flatten().for_each(|node| leads.entry(*node).or_default().replicas += 1);
    let mut preferred: Vec<Option<NodeId>> = Vec::with_capacity(able.len());
    for ((_, group), able) in input.state.groups().zip(&able) {
        let primary = group.primary.filter(|primary| able.contains(primary));
        let first = primary.or_else(|| able.iter().copied().min_by_key(|node| leads[node].groups));
        if let Some(first) = first {
            leads.entry(first).or_default().groups += 1;
        }
        preferred.push(first);
    }
    even_out(&able, &mut preferred, &mut leads);
    let replicas = |(group, preferred): (&Group, Option<NodeId>)| {
        let mut replicas: Vec<_> =
            group.places.iter().map(|place| layout.stores[place.store].replica).collect();
        replicas.sort_by_key(|replica| Some(replica.node) != preferred);
        (group.id, replicas)
    };
    let preferred = homes.into_iter().zip(preferred).map(|(home, other)| home.or(other));
    layout.groups.iter().zip(preferred).map(replicas).collect()
}

/// For each pool that has clients in a room: that room, or `None` if they are in both.
fn client_rooms(state: &ClusterState) -> BTreeMap<PoolId, Option<&str>> {
    let (map, mut rooms) = (state.map(), BTreeMap::new());
    if state.room_pairs().is_empty() {
        return rooms;
    }
    for volume in map.volumes.writable() {
        for (pool, _) in map.pools_with_data(volume) {
            for room in volume.attached_nodes.iter().filter_map(|node| map.room_of(pool, *node)) {
                rooms.entry(pool.id).or_insert(Some(room)).take_if(|known| *known != room);
            }
        }
    }
    rooms
}

/// Evens out the preferred primaries, while a node is too far from its share.
/// Each group then prefers the node that leads the smallest part of its replicas.
fn even_out(able: &[Vec<NodeId>], preferred: &mut [Option<NodeId>], leads: &mut BTreeMap<NodeId, Lead>) {
    let groups = preferred.iter().flatten().count() as u64;
    let replicas = leads.values().map(|lead| lead.replicas).sum::<u64>().max(1);
    // In hundredths of a group.
    let share = |lead: Lead| lead.replicas * groups * 100 / replicas;
    let above = |lead: Lead| lead.groups * 100 > share(lead) * (100 + SLACK_PERCENT) / 100;
    let below = |lead: Lead| lead.groups * 100 < share(lead) * (100 - SLACK_PERCENT) / 100;
    for _ in 0..PASSES_MAX {
        let mut is_even = true;
        for (able, preferred) in able.iter().zip(preferred.iter_mut()) {
            let Some(from) = *preferred else { continue };
            let least = able.iter().copied().min_by(|a, b| {
                let (a, b) = (leads[a], leads[b]);
                (a.groups * b.replicas).cmp(&(b.groups * a.replicas))
            });
            let Some(to) = least.filter(|to| *to != from) else { continue };
            let (old, new) = (leads[&from], leads[&to]);
            let evens = (new.groups + 1) * old.replicas < old.groups * new.replicas;
            if evens && (above(old) || below(new)) {
                leads.entry(from).or_default().groups -= 1;
                leads.entry(to).or_default().groups += 1;
                *preferred = Some(to);
                is_even = false;
            }
        }
        if is_even {
            return;
        }
    }
}
