//! Deals the groups of a large pool to the stores, in proportion to their capacity.
//!
//! A hash would leave some stores with 1.5 × their share, and the planner would move that for hours.
//! Here each store, and each failure domain, takes its n-th group at a hashed moment of its n-th period.
//! So it gets its share within one group, and has other partners each time. A rebuild then uses many stores.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use super::{Candidate, Placement, PlacementError, Replica, Usable, check_enough, hash, rooms, usable};
use crate::feature::FeatureLevel;
use crate::ids::StoreId;
use crate::map::Pool;

const MILLION: u128 = 1_000_000;

/// A store or a failure domain that waits for its next group.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    due: u128,
    index: usize,
    name: u64,
    capacity_mib: u64,
    count: u64,
}

impl Turn {
    fn new(index: usize, name: u64, capacity_mib: u64, count: u64) -> Reverse<Self> {
        let due = (u128::from(count) << 64 | u128::from(hash(&[name, count]))) / u128::from(capacity_mib);
        Reverse(Self { due, index, name, capacity_mib, count })
    }

    fn next(&self) -> Reverse<Self> {
        Self::new(self.index, self.name, self.capacity_mib, self.count + 1)
    }
}

/// The stores of each failure domain, with their capacities in MiB.
fn domains(nodes: &[Usable<'_>]) -> Vec<Vec<(Replica, u64)>> {
    let mut domains: BTreeMap<usize, Vec<_>> = BTreeMap::new();
    for &Usable { node, domain, stores, .. } in nodes {
        let one = |&(store, bytes): &(StoreId, u64)| (Replica { node, store }, (bytes >> 20).max(1));
        domains.entry(domain).or_default().extend(stores.iter().map(one));
    }
    domains.into_values().collect()
}

fn capacity_mib(stores: &[(Replica, u64)]) -> u64 {
    stores.iter().map(|(_, mib)| mib).sum()
}

/// Chooses `width` stores in different failure domains for each group. `None`: there are fewer domains.
pub fn deal(pool: &Pool, candidates: &[Candidate], width: usize) -> Option<Vec<Vec<Replica>>> {
    let domains = domains(&usable(pool, candidates, FeatureLevel::GROUP_COUNTS));
    (domains.len() >= width).then(|| deal_to(pool, &domains, width))
}

fn deal_to(pool: &Pool, domains: &[Vec<(Replica, u64)>], width: usize) -> Vec<Vec<Replica>> {
    let name = |number: u64| hash(&[pool.id.0.into(), width as u64, number]);
    let store_turns = |stores: &Vec<(Replica, u64)>| -> BinaryHeap<_> {
        let turns = stores.iter().enumerate();
        turns.map(|(index, (replica, mib))| Turn::new(index, name(replica.store.0), *mib, 0)).collect()
    };
    let mut stores = Vec::from_iter(domains.iter().map(store_turns));
    let all = domains.iter().enumerate();
    let mut turns = BinaryHeap::from_iter(
        all.map(|(index, stores)| Turn::new(index, name(!(index as u64)), capacity_mib(stores), 0)),
    );
    let choose = |_| {
        let chosen = Vec::from_iter((0..width).map(|_| turns.pop().expect("there are enough domains").0));
        turns.extend(chosen.iter().map(Turn::next));
        let store_in = |domain: &Turn| {
            let Reverse(store) = stores[domain.index].pop().expect("a domain has a store");
            stores[domain.index].push(store.next());
            domains[domain.index][store.index].0
        };
        chosen.iter().map(store_in).collect()
    };
    pool.groups().map(choose).collect()
}

/// Places the replicas. Each group is led by the store that leads the fewest so far, for its capacity.
///
/// # Errors
/// 108 `TooFewNodes`: there are fewer nodes with a store, or fewer failure domains, than replicas.
pub fn place_evenly(pool: &Pool, candidates: &[Candidate]) -> Result<Vec<Placement>, PlacementError> {
    if !pool.rooms.is_empty() {
        return rooms::place(pool, candidates, place_evenly);
    }
    let nodes = usable(pool, candidates, FeatureLevel::GROUP_COUNTS);
    check_enough(&nodes, pool.replica_count)?;
    let domains = domains(&nodes);
    let all = domains.iter().flatten();
    let mut led = BTreeMap::from_iter(all.map(|(one, mib)| ((one.node, one.store), (0u64, *mib))));
    let with_primary = |(group, mut replicas): (_, Vec<Replica>)| {
        let load = |index: &usize| {
            let (count, mib) = led[&(replicas[*index].node, replicas[*index].store)];
            (u128::from(2 * count + 1) << 64) / u128::from(mib)
        };
        let first = (0..replicas.len()).min_by_key(load).expect("a group has a replica");
        replicas.swap(0, first);
        led.entry((replicas[0].node, replicas[0].store)).and_modify(|(count, _)| *count += 1);
        Placement { group, replicas }
    };
    Ok(pool.groups().zip(deal_to(pool, &domains, pool.replica_count.into())).map(with_primary).collect())
}

/// The part of all groups that [`deal`] gives to the busiest store, in millionths. `None`: too few domains.
///
/// A domain gets at most one store of each group. The smaller domains then get more than their capacity suggests.
pub fn largest_share_ppm(pool: &Pool, candidates: &[Candidate], width: usize) -> Option<u64> {
    if !pool.rooms.is_empty() {
        let share = |room: &String| {
            largest_share_ppm(&rooms::half(pool), &rooms::candidates_in(room, candidates), rooms::PER_ROOM)
        };
        return pool.rooms.iter().try_fold(0, |largest, room| Some(share(room)?.max(largest)));
    }
    let mut domains = domains(&usable(pool, candidates, FeatureLevel::GROUP_COUNTS));
    domains.sort_by_cached_key(|stores| Reverse(capacity_mib(stores)));
    let mut left_mib: u128 = domains.iter().map(|stores| u128::from(capacity_mib(stores))).sum();
    let (mut left, mut largest) = (width as u128, 0);
    for stores in &domains {
        let mib = u128::from(capacity_mib(stores));
        let store_mib = u128::from(stores.iter().map(|(_, mib)| *mib).max()?);
        if mib * left >= left_mib {
            largest = largest.max(MILLION * store_mib / mib);
            (left, left_mib) = (left - 1, left_mib - mib);
        } else {
            largest = largest.max(MILLION * store_mib * left / left_mib);
        }
    }
    (domains.len() >= width).then_some(largest as u64)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::ids::{NodeId, PoolId};

    /// One node for each list of capacities in TB.
    fn nodes(all: &[&[u64]]) -> Vec<Candidate> {
        let node = |(node, sizes): (u32, &&[u64])| Candidate {
            node: NodeId(node),
            failure_domain: String::new(),
            stores: (0..).zip(*sizes).map(|(n, tb)| (StoreId(u64::from(node) * 100 + n), tb << 40)).collect(),
        };
        (1..).zip(all).map(node).collect()
    }

    fn pool() -> Pool {
        Pool { id: PoolId(1), replica_count: 3, min_replicas: 2, group_count: 1024, ..Pool::default() }
    }

    fn counts<'a>(replicas: impl Iterator<Item = &'a Replica>) -> BTreeMap<u64, u64> {
        let mut counts = BTreeMap::new();
        replicas.for_each(|replica| *counts.entry(replica.store.0).or_default() += 1);
        counts
    }

    #[test]
    fn equal_stores_get_equal_shares_and_many_partners() {
        let candidates = nodes(&[&[4; 8][..]; 16]);
        let placed = place_evenly(&pool(), &candidates).unwrap();
        let held = counts(placed.iter().flat_map(|one| &one.replicas));
        assert!(held.len() == 128 && held.values().all(|count| (23..=25).contains(count)), "{held:?}");
        let led = counts(placed.iter().map(|one| &one.replicas[0]));
        assert!(led.values().all(|count| (6..=10).contains(count)), "{led:?}");
        assert!(placed.iter().all(|one| BTreeSet::from_iter(one.replicas.iter().map(|r| r.node)).len() == 3));
        for store in held.keys() {
            let shared = placed.iter().filter(|one| one.replicas.iter().any(|r| r.store.0 == *store));
            assert!(counts(shared.flat_map(|one| &one.replicas)).len() > 30, "store {store}");
        }
    }

    #[test]
    fn the_largest_share_is_that_of_the_busiest_store() {
        let clusters: [&[&[u64]]; 4] = [
            &[&[4; 8], &[4; 8], &[4; 8], &[4; 8]],
            &[&[1], &[8; 20], &[8; 20]],
            &[&[1, 1], &[1, 1], &[1, 3], &[16; 10], &[2, 2]],
            &[&[1, 16], &[1, 16], &[1, 16], &[1, 16], &[1, 1], &[16, 16]],
        ];
        for candidates in clusters.map(nodes) {
            let dealt = deal(&pool(), &candidates, 3).unwrap();
            let busiest = counts(dealt.iter().flatten()).into_values().max().unwrap();
            let share = largest_share_ppm(&pool(), &candidates, 3).unwrap() * 1024 / 1_000_000;
            assert!(busiest.abs_diff(share) <= 2, "{busiest} groups, and a share of {share}");
        }
        let two = nodes(&[&[1], &[1]]);
        assert_eq!((deal(&pool(), &two, 3), largest_share_ppm(&pool(), &two, 3)), (None, None));
    }
}
