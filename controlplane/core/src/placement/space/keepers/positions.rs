//! The keepers of one group during a plan, and the space of their fragments.
//!
//! Invariant: each position counts at one store of the layout: its incoming keeper, or else its present one.

use xsan_formats::cold::{ErasureCode, FragmentGroup, Keeper};
use xsan_formats::ids::{GroupId, NodeId};
use xsan_formats::map::{Group, Pool};
use xsan_formats::placement::Replica;
use xsan_formats::policy::Media;

use crate::placement::space::PlanInput;
use crate::placement::space::layout::Layout;
use crate::placement::usage::Usage;
use crate::state::{ClusterState, Departure};

#[derive(Clone, Copy, Debug)]
pub struct Position {
    /// The number under which stores report its fragments.
    id: GroupId,
    pub bytes: u64,
    pub present: Option<Keeper>,
    /// The store of `present`. `None`: the layout lacks it, so it cannot stay.
    pub store: Option<usize>,
    /// Whether `present` has a working store on a node that is not gone.
    pub answers: bool,
    pub incoming: Option<usize>,
    /// The fill of `incoming` is stuck, and stays for the sake of its fragments.
    pub is_parked: bool,
    /// The map has an incoming keeper here, and this plan has not looked for another one.
    pub was_filling: bool,
}

impl Position {
    /// Whether the position lacks a present keeper that can stay.
    pub fn needs_store(&self, layout: &Layout<'_>) -> bool {
        self.store.is_none_or(|store| layout.stores[store].is_leaving)
    }

    /// Whether a keeper that could stay is being replaced.
    pub fn is_moving(&self, layout: &Layout<'_>) -> bool {
        self.incoming.is_some() && !self.needs_store(layout)
    }

    /// Bytes that the position adds to `Layout::keeper_load`.
    pub const fn weight(&self, layout: &Layout<'_>) -> u64 {
        self.bytes + layout.keeper_base_bytes
    }
}

pub struct Positions<'a> {
    state: &'a ClusterState,
    pool: &'a Pool,
    pub map: &'a Group,
    pub all: Vec<Position>,
    /// Keepers that may still fail before cold data is out of reach. Below zero if it is.
    pub spare: isize,
    /// Whether the node of the primary is up, so that it can fill a keeper.
    pub is_led: bool,
}

impl<'a> Positions<'a> {
    /// Counts the keepers of a group in the layout, without the lost ones and unusable incoming ones.
    /// Returns `None` if the pool has no code.
    pub fn new(
        layout: &mut Layout<'_>,
        input: &PlanInput<'a>,
        pool: &'a Pool,
        map: &'a Group,
    ) -> Option<Self> {
        let (code, state) = (pool.code?, input.state);
        let is_gone = |node: NodeId| input.is_gone(node);
        let is_lost = |node: NodeId| is_gone(node) && state.nodes().departure(node) == Departure::Lost;
        let store_of = |keeper: Keeper| layout.store_of(Replica { node: keeper.node, store: keeper.store });
        let position = |(bytes, position)| {
            let [present, incoming] = [false, true].map(|is_incoming| {
                map.keepers
                    .iter()
                    .copied()
                    .find(|one| (one.position, one.is_incoming) == (position, is_incoming))
            });
            Position {
                id: FragmentGroup::new(map.id, code, position).id(),
                bytes,
                present: present.filter(|keeper| !is_lost(keeper.node)),
                store: present.and_then(store_of),
                answers: present
                    .is_some_and(|keeper| !is_gone(keeper.node) && state.has_working_store(&keeper)),
                incoming: incoming.and_then(store_of).filter(|store| !layout.stores[*store].is_leaving),
                is_parked: false,
                was_filling: incoming.is_some(),
            }
        };
        let all: Vec<Position> =
            bytes_by_position(input.usage, map, code).into_iter().zip(0..).map(position).collect();
        let answering = all.iter().filter(|one| one.answers).count();
        let spare = answering as isize - isize::from(code.data);
        let group =
            Self { state, pool, map, all, spare, is_led: map.primary.is_some_and(|node| !is_gone(node)) };
        (0..group.all.len()).for_each(|position| group.count(layout, position, true));
        Some(group)
    }

    pub fn set_incoming(&mut self, layout: &mut Layout<'_>, position: usize, store: Option<usize>) {
        self.count(layout, position, false);
        self.all[position].incoming = store;
        self.count(layout, position, true);
    }

    /// Adds a position to the sums of its store, or subtracts it.
    fn count(&self, layout: &mut Layout<'_>, position: usize, adds: bool) {
        let one = self.all[position];
        let Some(store) = one.incoming.or(one.store) else { return };
        let missing = if layout.stores[store].is_known { self.missing(layout, position, store) } else { 0 };
        let sums = &mut layout.stores[store].fragments;
        for (sum, amount) in [
            (&mut sums.planned, one.bytes),
            (&mut sums.arriving, missing),
            (&mut sums.keepers, 1),
            (&mut sums.home_keepers, u64::from(self.pool.home.is_some())),
        ] {
            *sum = if adds { *sum + amount } else { *sum - amount };
        }
    }

    /// Bytes of the position that `store` has.
    pub fn held(&self, layout: &Layout<'_>, position: usize, store: usize) -> u64 {
        layout.reported(self.all[position].id, store)
    }

    /// Bytes of the position that `store` lacks.
    pub fn missing(&self, layout: &Layout<'_>, position: usize, store: usize) -> u64 {
        self.all[position].bytes.saturating_sub(self.held(layout, position, store))
    }

    /// Whether `store` has stopped the fill of the position, for lack of room.
    pub fn is_stopped(&self, layout: &Layout<'_>, position: usize, store: usize) -> bool {
        layout.has_stopped(self.all[position].id, store)
    }

    /// Bytes that the incoming keepers lack.
    pub fn waiting_bytes(&self, layout: &Layout<'_>) -> u64 {
        let missing = |position: usize| Some(self.missing(layout, position, self.all[position].incoming?));
        (0..self.all.len()).filter_map(missing).sum()
    }

    /// Whether `store` has more than half of the position.
    pub fn has_most(&self, layout: &Layout<'_>, position: usize, store: usize) -> bool {
        2 * self.held(layout, position, store) > self.all[position].bytes
    }

    /// Whether `store` is on a device that the fragments should use.
    pub fn suits(&self, layout: &Layout<'_>, store: usize) -> bool {
        [Media::Any, layout.stores[store].media].contains(&self.pool.keeper_media())
    }

    /// Whether `store` may become the incoming keeper of a position, if it has room.
    pub fn may_keep(&self, layout: &Layout<'_>, position: usize, store: usize) -> bool {
        let (new, domain) = (&layout.stores[store], |node| self.state.domain_in(self.pool, node));
        let others = self.all.iter().enumerate().filter(|(other, _)| *other != position);
        let nodes = others.flat_map(|(_, one)| {
            [
                one.present.map(|keeper| keeper.node),
                one.incoming.map(|store| layout.stores[store].replica.node),
            ]
        });
        let own = domain(new.replica.node);
        !new.is_leaving
            && self.all[position].store != Some(store)
            && (new.is_encrypted || !self.pool.encrypted)
            && new.has_row(self.pool.home.is_some())
            && nodes.flatten().all(|node| domain(node) != own)
    }
}

/// Estimates the space of each position of a group, from the reports of its present keepers.
///
/// A keeper without a report counts like the largest one. A report may also be older than the end of a fill.
/// So each position counts at least like the largest one apart from parity, which compresses worse than data.
pub fn bytes_by_position(usage: &Usage, group: &Group, code: ErasureCode) -> Vec<u64> {
    let reported = |position| {
        let Keeper { node, store, .. } =
            *group.present_keepers().find(|keeper| keeper.position == position)?;
        let bytes = usage.replicas.get(&(FragmentGroup::new(group.id, code, position).id(), node, store));
        usage.stores.contains_key(&(node, store)).then(|| bytes.copied().unwrap_or(0))
    };
    let reported: Vec<Option<u64>> = (0..code.width()).map(reported).collect();
    let mut sizes: Vec<u64> = reported.iter().flatten().copied().collect();
    sizes.sort_unstable();
    let largest = |skipped: u8| sizes.iter().nth_back(skipped.into()).copied().unwrap_or(0);
    let least = largest(if code.data == 1 { 0 } else { code.parity });
    reported.into_iter().map(|bytes| bytes.map_or(largest(0), |bytes| bytes.max(least))).collect()
}
