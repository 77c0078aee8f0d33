//! Chooses the nodes to set aside when no choice of primaries serves all gateways with all replicas.
//!
//! One choice covers all groups. Primaries that each demoted the members that they miss would split the copies
//! between both sides of a broken link.
//!
//! The choice is greedy: the node whose absence removes the most harm comes first.
//! Only links that attached volumes or missing replicas need count.
//!
//! Invariant: a broken link costs at most one of its ends. A group whose only copy is behind it cannot be helped,
//! and would otherwise set all its gateways aside.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::ids::NodeId;

use super::reach::Reach;
use super::rooms;
use crate::links::Plane;
use crate::state::ClusterState;

/// Each round tries only this many nodes, those with the most broken links.
const CANDIDATES_MAX: usize = 8;

/// Returns the nodes to isolate. `reach` has the present choice, which stays unless another one is better.
///
/// An isolated node in `out` stays isolated while it has a broken link. Otherwise its replicas would move back to it.
///
/// The nodes of `room` are isolated in any case.
pub fn isolate(
    state: &ClusterState,
    mut reach: Reach,
    out: &BTreeSet<NodeId>,
    room: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let mut broken = BTreeMap::<NodeId, u32>::new();
    let links = reach.distrust.links.iter().filter(|link| link.plane == Plane::Data);
    let links = Vec::from_iter(links.map(|link| [link.from, link.to]));
    links.iter().flatten().for_each(|node| *broken.entry(*node).or_default() += 1);
    let mut present = std::mem::take(&mut reach.distrust.isolated);
    present.retain(|node| broken.contains_key(node));
    broken.retain(|node, _| reach.serving.contains(node));
    let mut rate = |isolated: &BTreeSet<NodeId>| {
        reach.distrust.isolated.clone_from(isolated);
        total_cost(state, &reach)
    };
    let (mut chosen, mut harm) = (room.clone(), rate(room).0);
    while harm > 0 {
        let open = links.iter().filter(|ends| !ends.iter().any(|node| chosen.contains(node)));
        let open = BTreeSet::from_iter(open.flatten());
        let mut candidates = Vec::from_iter(broken.iter().filter(|(node, _)| open.contains(node)));
        if !rooms::would_split(state, &chosen) {
            candidates.retain(|(node, _)| !rooms::would_split(state, &(&chosen | &BTreeSet::from([**node]))));
        }
        candidates.sort_by_key(|(node, links)| Reverse((**links, **node)));
        let rated = candidates.into_iter().take(CANDIDATES_MAX).map(|(&node, &links)| {
            let (harm, side_effects) = rate(&(&chosen | &BTreeSet::from([node])));
            let clients =
                state.map().volumes.values().filter(|one| one.attached_nodes.contains(&node)).count();
            (harm, Reverse(links), side_effects, clients, Reverse(node))
        });
        let Some((less, .., Reverse(node))) = rated.min().filter(|(less, ..)| *less < harm) else { break };
        harm = less;
        chosen.insert(node);
    }
    if present.is_superset(room) && (rate(&present).0, present.len()) <= (harm, chosen.len()) {
        return present;
    }
    &chosen | &(&present & out)
}

/// The harm and the side effects in all groups that matter, each with its best primary.
fn total_cost(state: &ClusterState, reach: &Reach) -> (u64, u64) {
    let (mut harm, mut side_effects) = (0, 0);
    for (pool, group) in state.groups() {
        if reach.gateways.contains_key(&pool.id) || group.learners().next().is_some() {
            // A newcomer may not take the lead before the epoch is settled.
            let may_lead = |node| group.primary == Some(node) || group.holders().any(|one| one.node == node);
            let able = group.acting().filter(|one| reach.serving.contains(&one.node) && may_lead(one.node));
            let best = able.map(|member| reach.cost(pool, group, member.node)).min().unwrap_or_default();
            harm += u64::from(best.harm);
            side_effects += u64::from(best.side_effects);
        }
    }
    (harm, side_effects)
}
