//! Placement: chooses the nodes and stores that hold each group, and the preferred primary.
//!
//! The control plane uses it when a pool is created and when nodes join or leave.
//! The functions are pure and use only integers, so every node computes the same result from the same log.
//!
//! Invariants
//! - The replicas of a group are on different nodes, and in different failure domains. Exception: `rooms`.
//! - No node holds more than its share of the replicas plus `LOAD_SLACK_PERCENT`.
//!   Exception: capacities and failure domains leave no other choice.
//! - A node that joins or leaves moves little more than its own share.
//!
//! `even` places large pools, and `sets` those of homes. Only the planner changes them afterwards.
//!
//! Source for the nodes: Mirrokni et al., "Consistent Hashing with Bounded Loads", SODA 2018.
//! Source for the stores of a node: Schindelhauer and Schomaker, weighted rendezvous hashing, 2005.

mod even;
mod rooms;
mod sets;

use std::collections::{BTreeMap, BTreeSet};

use crate::checksum::crc64;
use crate::error::Code;
use crate::feature::FeatureLevel;
use crate::ids::{GroupId, NodeId, StoreId};
use crate::map::Pool;
use crate::policy::Spread;

pub use even::{deal, largest_share_ppm, place_evenly};
pub use rooms::PER_ROOM;
pub use sets::{HeldGroups, place_in_sets};

/// Marks a node without a configured failure domain.
/// The first node of a cluster stores this name. Nodes that join store an empty name.
pub const DEFAULT_FAILURE_DOMAIN: &str = "default";

/// Ring points of a node with mean capacity. With this many points, the load limit affects few groups.
const POINTS_PER_NODE: u64 = 256;
/// Maximum number of ring points of one node.
const POINTS_MAX: u64 = 4 * POINTS_PER_NODE;
/// Maximum load of a node above its share. It is below the promised 10 %, because shares are rounded up.
const LOAD_SLACK_PERCENT: u64 = 8;
/// Maximum number of primaries of a node above its share, before another replica becomes the primary.
const PRIMARY_SLACK_PERCENT: u64 = 4;

/// A node that may hold replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub node: NodeId,
    pub failure_domain: String,
    /// Working stores, with their capacities in bytes.
    pub stores: Vec<(StoreId, u64)>,
}

/// The planned replicas of one group. The first replica is the preferred primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    pub group: GroupId,
    pub replicas: Vec<Replica>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replica {
    pub node: NodeId,
    pub store: StoreId,
}

/// Nodes that may fail together. A group has at most one replica in each domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Domain<'a> {
    /// A node without a configured failure domain fails alone.
    Node(NodeId),
    Named(&'a str),
}

impl<'a> Domain<'a> {
    /// Returns the domain of one node, independent of other nodes. Clusters from level `SPACE` use this rule.
    pub fn of(node: NodeId, name: &'a str) -> Self {
        if is_named(name) { Self::Named(name) } else { Self::Node(node) }
    }
}

fn is_named(domain: &str) -> bool {
    !domain.is_empty() && domain != DEFAULT_FAILURE_DOMAIN
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    #[error("{replicas} replicas need as many nodes with a store, but only {nodes} exist")]
    TooFewNodes { nodes: usize, replicas: u8 },
    #[error("{replicas} replicas need as many failure domains, but only {domains} exist")]
    TooFewDomains { domains: usize, replicas: u8 },
    #[error("room {room} needs {PER_ROOM} nodes with a store, but has only {nodes}")]
    RoomTooSmall { room: String, nodes: usize },
}

impl PlacementError {
    pub const fn code(&self) -> Code {
        Code::TooFewNodes
    }
}

/// Places every group of `pool`, in the order of the groups.
///
/// With [`Spread::Nodes`], each node is a domain of its own.
/// From level `SPACE` on, a node without a configured domain is a domain of its own: [`Domain::of`].
///
/// Below level `SPACE`, this rule applies only if no candidate has a configured domain.
/// Otherwise, all nodes with an empty name form one domain.
/// All nodes with the name [`DEFAULT_FAILURE_DOMAIN`] form another one.
///
/// # Errors
/// 108 `TooFewNodes`: there are fewer nodes with a store, or fewer failure domains, than replicas.
pub fn place(
    pool: &Pool,
    candidates: &[Candidate],
    level: FeatureLevel,
) -> Result<Vec<Placement>, PlacementError> {
    if !pool.rooms.is_empty() {
        return rooms::place(pool, candidates, |half, room| place(half, room, level));
    }
    let nodes = usable(pool, candidates, level);
    check_enough(&nodes, pool.replica_count)?;
    Ok(place_on(pool, &nodes, usize::from(pool.replica_count)))
}

fn check_enough(nodes: &[Usable<'_>], replicas: u8) -> Result<(), PlacementError> {
    if nodes.len() < usize::from(replicas) {
        return Err(PlacementError::TooFewNodes { nodes: nodes.len(), replicas });
    }
    let domains = nodes.iter().map(|node| node.domain).collect::<BTreeSet<_>>().len();
    if domains < usize::from(replicas) {
        return Err(PlacementError::TooFewDomains { domains, replicas });
    }
    Ok(())
}

/// The candidates that do not fail together with `home`.
fn apart_from(pool: &Pool, home: &Candidate, candidates: &[Candidate]) -> Vec<Candidate> {
    let is_apart = |other: &&Candidate| match pool.spread {
        _ if !pool.rooms.is_empty() => other.node != home.node && pool.may_use_domain(&other.failure_domain),
        Spread::Domains => {
            Domain::of(other.node, &other.failure_domain) != Domain::of(home.node, &home.failure_domain)
        }
        Spread::Nodes => other.node != home.node,
    };
    candidates.iter().filter(is_apart).cloned().collect()
}

/// Below level `HOME_SETS`, places every group of `pool` with its first replica on `home`, and the others like [`place`].
///
/// Returns `None` if `home` has no store, or the other failure domains are too few.
pub fn place_at_home(pool: &Pool, home: &Candidate, candidates: &[Candidate]) -> Option<Vec<Placement>> {
    let others = apart_from(pool, home, candidates);
    let rest = Pool { replica_count: pool.replica_count.checked_sub(1)?, ..pool.clone() };
    let mut placed = place(&rest, &others, FeatureLevel::HOMES).ok()?;
    for Placement { group, replicas } in &mut placed {
        replicas.insert(0, Replica { node: home.node, store: store_of(*group, &home.stores)? });
    }
    Some(placed)
}

/// Places the groups like [`place`], but plans fewer replicas if nodes are missing.
pub fn place_what_fits(pool: &Pool, candidates: &[Candidate], level: FeatureLevel) -> Vec<Placement> {
    let nodes = usable(pool, candidates, level);
    let domains = nodes.iter().map(|node| node.domain).collect::<BTreeSet<_>>().len();
    place_on(pool, &nodes, domains.min(usize::from(pool.replica_count)))
}

/// A candidate that has a store. `domain` numbers the failure domains.
struct Usable<'a> {
    node: NodeId,
    domain: usize,
    capacity: u64,
    stores: &'a [(StoreId, u64)],
}

fn usable<'a>(pool: &Pool, candidates: &'a [Candidate], level: FeatureLevel) -> Vec<Usable<'a>> {
    let none_configured = pool.spread == Spread::Nodes
        || !pool.rooms.is_empty()
        || !candidates.iter().any(|candidate| is_named(&candidate.failure_domain));
    let mut numbers = BTreeMap::new();
    let mut nodes: Vec<_> = candidates.iter().filter(|c| !c.stores.is_empty()).collect();
    nodes.sort_by_key(|candidate| candidate.node);
    nodes
        .into_iter()
        .enumerate()
        .map(|(index, candidate)| {
            let next = numbers.len();
            let name = candidate.failure_domain.as_str();
            let domain = if none_configured {
                index
            } else if level >= FeatureLevel::SPACE {
                *numbers.entry(Domain::of(candidate.node, name)).or_insert(next)
            } else {
                *numbers.entry(Domain::Named(name)).or_insert(next)
            };
            // The capacity is in MiB, so that sums of products stay far below 2^64. It is never zero.
            let capacity = candidate.stores.iter().map(|(_, bytes)| bytes >> 20).sum::<u64>().max(1);
            Usable { node: candidate.node, domain, capacity, stores: &candidate.stores }
        })
        .collect()
}

fn place_on(pool: &Pool, nodes: &[Usable<'_>], replica_count: usize) -> Vec<Placement> {
    if replica_count == 0 {
        return pool.groups().map(|group| Placement { group, replicas: Vec::new() }).collect();
    }
    let ring = Ring::new(nodes);
    let total = u64::from(pool.group_count) * replica_count as u64;
    let bounds = shares(nodes, total, LOAD_SLACK_PERCENT);
    let mut loads = vec![0; nodes.len()];
    let walks: Vec<Vec<usize>> = pool
        .groups()
        .map(|group| {
            let chosen = ring.walk(nodes, group, replica_count, &mut loads, &bounds);
            chosen.iter().for_each(|&index| loads[index] += 1);
            chosen
        })
        .collect();
    let primary_bounds = shares(nodes, u64::from(pool.group_count), PRIMARY_SLACK_PERCENT);
    let mut primaries = vec![0; nodes.len()];
    pool.groups()
        .zip(walks)
        .map(|(group, mut chosen)| {
            let first = pick_primary(&chosen, &mut primaries, &primary_bounds);
            chosen[..=first].rotate_right(1);
            let replica = |&index: &usize| Replica {
                node: nodes[index].node,
                store: store_of(group, nodes[index].stores).expect("usable nodes have a store"),
            };
            Placement { group, replicas: chosen.iter().map(replica).collect() }
        })
        .collect()
}

/// Returns each node's share of `total`, in proportion to its capacity, plus `slack` percent, rounded up.
fn shares(nodes: &[Usable<'_>], total: u64, slack: u64) -> Vec<u64> {
    let capacity: u64 = nodes.iter().map(|node| node.capacity).sum();
    let share = |node: &Usable<'_>| {
        let scaled = u128::from(total) * u128::from(node.capacity) * u128::from(100 + slack);
        u64::try_from(scaled.div_ceil(u128::from(capacity) * 100)).expect("a share is at most the total")
    };
    nodes.iter().map(share).collect()
}

/// Chooses and counts a primary: the first node below its limit, else the node with the fewest primaries.
fn pick_primary(chosen: &[usize], primaries: &mut [u64], bounds: &[u64]) -> usize {
    let with_room = chosen.iter().position(|&index| primaries[index] < bounds[index]);
    let first = with_room.unwrap_or_else(|| {
        let least = chosen.iter().enumerate().min_by_key(|&(_, &index)| primaries[index]);
        least.expect("a group has at least one replica").0
    });
    primaries[chosen[first]] += 1;
    first
}

/// The hash ring: points on a circle of 64-bit hashes. Each point belongs to one node.
struct Ring {
    points: Vec<(u64, usize)>,
}

impl Ring {
    fn new(nodes: &[Usable<'_>]) -> Self {
        let total: u64 = nodes.iter().map(|node| node.capacity).sum();
        let mean = (total / nodes.len() as u64).max(1);
        let mut points = Vec::new();
        for (index, node) in nodes.iter().enumerate() {
            let count = (POINTS_PER_NODE * node.capacity).div_ceil(mean).clamp(1, POINTS_MAX);
            points.extend((0..count).map(|point| (hash(&[u64::from(node.node.0), point]), index)));
        }
        points.sort_unstable();
        Self { points }
    }

    /// Chooses the nodes for `group`, clockwise from the hash of the group.
    ///
    /// It takes one node per failure domain, and no node at its load limit.
    /// If too few nodes remain, it ignores the limits for the rest of this group.
    fn walk(
        &self,
        nodes: &[Usable<'_>],
        group: GroupId,
        count: usize,
        loads: &mut [u64],
        bounds: &[u64],
    ) -> Vec<usize> {
        let position = hash(&[u64::from(group.0)]);
        let start = self.points.partition_point(|&(point, _)| point < position);
        let mut chosen: Vec<usize> = Vec::with_capacity(count);
        let mut domains: Vec<usize> = Vec::with_capacity(count);
        for bounded in [true, false] {
            for step in 0..self.points.len() {
                if chosen.len() == count {
                    return chosen;
                }
                let index = self.points[(start + step) % self.points.len()].1;
                let full = bounded && loads[index] >= bounds[index];
                if full || domains.contains(&nodes[index].domain) {
                    continue;
                }
                chosen.push(index);
                domains.push(nodes[index].domain);
            }
        }
        assert_eq!(chosen.len(), count, "the caller asks for at most one replica per domain");
        chosen
    }
}

/// Chooses the store of a node that holds `group`, or returns `None` if the node has no store.
///
/// It uses rendezvous hashing, weighted by capacity.
pub fn store_of(group: GroupId, stores: &[(StoreId, u64)]) -> Option<StoreId> {
    // The store with the lowest −log(hash) / weight wins. Cross-multiplication avoids the division.
    let score = |&(store, bytes): &(StoreId, u64)| {
        (negative_log2(hash(&[u64::from(group.0), store.0])), (bytes >> 20).max(1), store)
    };
    stores
        .iter()
        .map(score)
        .min_by(|a, b| {
            let (left, right) = (u128::from(a.0) * u128::from(b.1), u128::from(b.0) * u128::from(a.1));
            left.cmp(&right).then(a.2.cmp(&b.2))
        })
        .map(|(_, _, store)| store)
}

/// Returns −log2(hash / 2^64) in units of 1/2^32.
///
/// It uses integers, because floating-point logarithms differ between machines.
fn negative_log2(hash: u64) -> u64 {
    const FRACTION_BITS: u32 = 32;
    let value = hash.max(1);
    let exponent = u64::from(value.ilog2());
    // The mantissa is in [1, 2), as a 1.63 fixed-point number. Each squaring yields one bit of the logarithm.
    let mut mantissa = u128::from(value << value.leading_zeros());
    let mut fraction = 0u64;
    for _ in 0..FRACTION_BITS {
        mantissa = (mantissa * mantissa) >> 63;
        fraction <<= 1;
        if mantissa >> 64 != 0 {
            fraction |= 1;
            mantissa >>= 1;
        }
    }
    (64 << FRACTION_BITS) - ((exponent << FRACTION_BITS) | fraction)
}

/// Returns a well-mixed hash. The finisher of SplitMix64 removes the linearity of the CRC-64.
pub fn hash(words: &[u64]) -> u64 {
    let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
    let mut mixed = crc64(&bytes).wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests;
