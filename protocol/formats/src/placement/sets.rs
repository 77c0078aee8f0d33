//! Places the groups of a home on few sets of members: one set for each store of the home.
//!
//! A shard then sends all writes of its guests to the same peers, and each send carries many of them.
//! The price is a slower rebuild: a store shares its data with about as many sets as a group has replicas.
//!
//! Source: Cidon et al., "Copysets", ATC '13.

use std::collections::BTreeMap;

use super::{Candidate, PER_ROOM, Placement, Replica, Usable, apart_from, deal, usable};
use crate::feature::FeatureLevel;
use crate::ids::{NodeId, StoreId};
use crate::map::Pool;

/// The number of groups of other nodes' homes on each store.
pub type HeldGroups = BTreeMap<(NodeId, StoreId), u64>;

/// Places every group of `pool` with its first replica on `home`.
///
/// Returns `None` if `home` has no store, or the other failure domains are too few.
pub fn place_in_sets(
    pool: &Pool,
    home: &Candidate,
    candidates: &[Candidate],
    mut held: HeldGroups,
) -> Option<Vec<Placement>> {
    let others = apart_from(pool, home, candidates);
    let others = usable(pool, &others, FeatureLevel::HOME_SETS);
    let firsts = deal(pool, std::slice::from_ref(home), 1)?.concat();
    let domains =
        BTreeMap::from_iter(candidates.iter().chain([home]).map(|one| (one.node, &one.failure_domain)));
    let has_place = |set: &[Replica], node: NodeId| {
        pool.rooms.is_empty()
            || set.iter().filter(|one| domains[&one.node] == domains[&node]).count() < PER_ROOM
    };
    let mut sets = BTreeMap::new();
    for &(store, _) in &home.stores {
        let count = firsts.iter().filter(|first| first.store == store).count() as u64;
        let (mut set, mut free) = (vec![Replica { node: home.node, store }], Vec::from_iter(&others));
        while set.len() < usize::from(pool.replica_count) {
            let (node, store) = least_loaded(&free, &held, count, home.node)?;
            *held.entry((node.node, store)).or_default() += count;
            set.push(Replica { node: node.node, store });
            free.retain(|other| other.domain != node.domain && has_place(&set, other.node));
        }
        sets.insert(store, set);
    }
    let placed = pool.groups().zip(firsts);
    Some(placed.map(|(group, first)| Placement { group, replicas: sets[&first.store].clone() }).collect())
}

/// The store with the fewest groups for its capacity, once it has `count` more.
///
/// Among equal ones, the least loaded node comes first, then the next one after `home`.
fn least_loaded<'a>(
    nodes: &[&'a Usable<'a>],
    held: &HeldGroups,
    count: u64,
    home: NodeId,
) -> Option<(&'a Usable<'a>, StoreId)> {
    let load = |groups: u64, mib: u64| (u128::from(groups + count) << 64) / u128::from(mib.max(1));
    let ranked = nodes.iter().flat_map(|&node| {
        let groups = |store: StoreId| held.get(&(node.node, store)).copied().unwrap_or(0);
        let of_node = load(node.stores.iter().map(|(store, _)| groups(*store)).sum(), node.capacity);
        node.stores.iter().map(move |&(store, bytes)| {
            ((load(groups(store), bytes >> 20), of_node, node.node < home, node.node, store), node)
        })
    });
    ranked.min_by_key(|(rank, _)| *rank).map(|((.., store), node)| (node, store))
}
