//! Places the keepers of a new pool. It uses only the state and integers, so all nodes compute the same.
//!
//! - Stores get keepers in proportion to their capacity, as far as the failure domains allow.
//! - Devices of another kind get only the keepers for which the wanted kind has no failure domain left.
//! - Each node gets all positions about equally often, because only data fragments serve reads.

use std::collections::BTreeMap;

use xsan_formats::cold::Keeper;
use xsan_formats::ids::NodeId;
use xsan_formats::limits::GROUPS_PER_POOL;
use xsan_formats::map::Pool;
use xsan_formats::placement::{Candidate, Domain, Replica, deal, hash};

use crate::state::ClusterState;

/// A store that may become a keeper.
struct Choice<'a> {
    place: Replica,
    domain: Domain<'a>,
    suits: bool,
    capacity_bytes: u64,
    keeper_count: u64,
}

impl ClusterState {
    /// Returns the keepers of each group, or `None` if the candidates have too few failure domains.
    pub(in crate::state) fn first_keepers(
        &self,
        pool: &Pool,
        candidates: &[Candidate],
    ) -> Option<Vec<Vec<Keeper>>> {
        let Some(code) = pool.code else { return Some(vec![Vec::new(); pool.group_count.into()]) };
        let (width, mut positions) = (usize::from(code.width()), BTreeMap::new());
        if pool.group_count > GROUPS_PER_POOL {
            let suited = self.on_media(candidates, pool.keeper_media());
            let dealt = deal(pool, &suited, width).or_else(|| deal(pool, candidates, width))?;
            return Some(dealt.into_iter().map(|stores| with_positions(stores, &mut positions)).collect());
        }
        let mut choices = Vec::new();
        for (all, suited) in candidates.iter().zip(self.on_media(candidates, pool.keeper_media())) {
            choices.extend(all.stores.iter().map(|entry @ &(store, capacity_bytes)| Choice {
                place: Replica { node: all.node, store },
                domain: self.domain_in(pool, all.node),
                suits: suited.stores.contains(entry),
                capacity_bytes: capacity_bytes.max(1),
                keeper_count: 0,
            }));
        }
        let keepers = pool.groups().map(|group| {
            // The hash varies the partners of a store, so that its rebuild reads from many others.
            choices.sort_by_cached_key(|one| {
                let load = (u128::from(2 * one.keeper_count + 1) << 64) / u128::from(one.capacity_bytes);
                (!one.suits, load, hash(&[group.0.into(), one.place.store.0]))
            });
            let mut chosen = BTreeMap::new();
            for one in &mut choices {
                if chosen.len() < width && !chosen.contains_key(&one.domain) {
                    chosen.insert(one.domain, one.place);
                    one.keeper_count += 1;
                }
            }
            (chosen.len() == width).then(|| with_positions(chosen.into_values().collect(), &mut positions))
        });
        keepers.collect()
    }
}

/// Rotates the stores to the positions that their nodes have least often, and counts these.
fn with_positions(mut stores: Vec<Replica>, counts: &mut BTreeMap<(NodeId, u8), u32>) -> Vec<Keeper> {
    let repeats = |steps: &usize| -> u32 {
        let rotated = stores.iter().cycle().skip(*steps).take(stores.len());
        rotated.zip(0..).filter_map(|(store, position)| counts.get(&(store.node, position))).sum()
    };
    let steps = (0..stores.len()).min_by_key(repeats).expect("a code has a fragment");
    stores.rotate_left(steps);
    let keeper = |(Replica { node, store }, position)| {
        *counts.entry((node, position)).or_default() += 1;
        Keeper { position, is_incoming: false, node, store }
    };
    stores.into_iter().zip(0..).map(keeper).collect()
}
