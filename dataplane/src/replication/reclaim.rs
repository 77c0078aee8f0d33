//! Reclaim: the space of deleted volumes and of replicas that have moved away.
//!
//! `primary::deleted` zeroes the blocks of deleted volumes.
//! A replica that the map no longer places here is a leftover: this node empties it on its own.
//!
//! Invariants
//! - A leftover that has acted is emptied once its group has enough replicas without it.
//!   Until then a returning node needs only the differences. A full store may empty it earlier,
//!   if other nodes were chosen in its place.
//! - A leftover that never acted is emptied soon: its store may have had no room for the rest.
//! - A leftover that is being emptied has no journal, so it never counts as a complete replica.
//! - The store notes the departure before it drops anything. So no restore takes the empty replica for a complete one.
//!
//! Used by `Replication`.

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{BlockKey, GroupId, MapVersion, NodeId, Seq, StoreId, Version};
use xsan_formats::map::{self, ClusterMap};
use xsan_formats::units::UNITS_PER_BLOCK;

use super::action::Action;
use super::context::Context;
use super::replica::Replica;
use crate::store::Record;

/// Blocks of deleted volumes that a group zeroes in one tick: clients' writes wait behind them.
pub(super) const BLOCKS_ZEROED: usize = 16;
/// Blocks of all leftovers that are emptied in one tick.
pub(super) const BLOCKS_EMPTIED: usize = 32;
/// A member that was silent for a moment returns within this time and continues with its data.
const KEPT_NS: u64 = 1_000_000_000;
/// Records that the store refused are offered again after this time.
const OFFER_AGAIN_NS: u64 = 200_000_000;

/// Value of a store's copy of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Worth {
    /// A member uses the copy, or is likely to use it again.
    Needed,
    /// The map has chosen other nodes to replace the copy, and their replicas are not complete yet.
    Spare,
    /// The copy was never complete, and the map no longer lists it.
    Unfinished,
    /// The group has enough replicas without the copy, or was removed.
    Surplus,
}

impl Worth {
    /// The value by this map of the copy in `store` of `node`.
    pub fn of(map: &ClusterMap, group: GroupId, node: NodeId, store: StoreId, is_unfinished: bool) -> Self {
        if map.has_removed(group.pool()) {
            return Self::Surplus;
        }
        let (Some(group), Some(pool)) = (map.groups.get(&group), map.pools.get(&group.pool())) else {
            return Self::Needed;
        };
        let here = |member: &map::Member| member.node == node && member.store == store;
        let wanted = usize::from(pool.replica_count);
        if !group.is_settled() || group.members.iter().any(here) {
            Self::Needed
        } else if group.acting().count() >= wanted {
            Self::Surplus
        } else if is_unfinished {
            Self::Unfinished
        } else if group.members.len() >= wanted {
            Self::Spare
        } else {
            Self::Needed
        }
    }
}

/// A replica in a store where the map does not place the group.
#[derive(Debug)]
pub(super) struct Leftover {
    pub replica: Replica,
    /// The replica's value according to the newest map.
    worth: Worth,
    /// The time since which no group needs the replica.
    since_ns: u64,
    /// The map since which no group needs the replica, if the store must note that.
    departure: Option<MapVersion>,
    /// An earlier process has noted the departure, and has dropped the journal.
    was_reset: bool,
    /// The last block that the store must empty, and when.
    offered: Option<(BlockKey, u64)>,
}

impl Leftover {
    pub const fn new(replica: Replica) -> Self {
        Self { replica, worth: Worth::Needed, since_ns: 0, departure: None, was_reset: false, offered: None }
    }

    /// A replica that its store has recovered, and that this process has never used.
    pub fn recovered(replica: Replica) -> Self {
        Self { was_reset: replica.last == Version::ZERO, ..Self::new(replica) }
    }

    /// Determines the replica's value again from a newer map.
    pub fn judge(&mut self, map: &ClusterMap, node: NodeId, now_ns: u64) {
        let Replica { group, store, is_unfinished, .. } = self.replica;
        let before = std::mem::replace(&mut self.worth, Worth::of(map, group, node, store, is_unfinished));
        if before == Worth::Needed {
            self.since_ns = now_ns;
            // The volumes of a removed pool were deleted, or their move was noted.
            let is_noted = map.feature_level >= FeatureLevel::SAFE_DEFAULTS && !map.has_removed(group.pool());
            self.departure = (is_noted && !self.was_reset).then_some(map.version);
        }
    }

    /// Whether the replica will be emptied soon.
    pub const fn is_going(&self) -> bool {
        matches!(self.worth, Worth::Unfinished | Worth::Surplus)
    }

    fn is_due(&self, context: &Context<'_>) -> bool {
        let was_kept = context.now_ns >= self.since_ns.saturating_add(KEPT_NS);
        match self.worth {
            Worth::Needed => false,
            Worth::Surplus => true,
            Worth::Unfinished => was_kept,
            Worth::Spare => {
                let view = context.stores.view(self.replica.store);
                was_kept && view.is_full_for_copies(context.shared.copy_reserve())
            }
        }
    }

    /// Empties the next few blocks, at most `left`. Returns `true` when the replica is empty.
    pub fn on_tick(&mut self, context: &mut Context<'_>, left: &mut usize) -> bool {
        let is_due = *left > 0 && self.is_due(context);
        let replica = &mut self.replica;
        if !is_due || !replica.is_journal_idle() || !replica.is_view_fresh(context.shared.turn) {
            replica.retry_refused(context);
            replica.trim(context.shared.turn, Seq(u64::MAX));
            return false;
        }
        let view = context.stores.view(replica.store);
        if let Some(map) = self.departure.filter(|map| !view.knows_departure(*map)) {
            context.out.push(Action::NoteDeparture { store: replica.store, map });
            return false;
        }
        if replica.last != Version::ZERO {
            // The replica's pending entries would occupy the journal for ever, and are useless without the blocks.
            replica.reset(context, Version::ZERO);
            return false;
        }
        let blocks = view.blocks_after(replica.group, None, BLOCKS_ZEROED.min(*left));
        let is_in_progress = |(last, at_ns): (BlockKey, u64)| {
            blocks.first().is_some_and(|(first, _)| *first <= last) && context.now_ns < at_ns + OFFER_AGAIN_NS
        };
        if self.offered.is_some_and(is_in_progress) {
            return false;
        }
        *left -= blocks.len();
        self.offered = blocks.last().map(|(key, _)| (*key, context.now_ns));
        let mut empty = Vec::new();
        for (key, _) in &blocks {
            let versions = view.unit_versions(replica.group, *key);
            let held = (0..UNITS_PER_BLOCK).filter(|unit| versions[*unit] != Version::ZERO);
            empty.extend(held.map(|unit| (*key, unit as u8)));
        }
        replica.mark_view_stale(context.shared.turn);
        for (key, unit) in empty {
            let record = Record::Push {
                token: context.shared.fresh_token(),
                group: replica.group,
                key,
                unit,
                version: Version::ZERO,
                as_of: replica.applied,
                data: None,
                lost: 0,
                stub_checksum: 0,
            };
            context.out.push(Action::Append { store: replica.store, record: record.into() });
        }
        blocks.is_empty()
    }
}
