//! Room for copies: how far each kind of copy may fill a store, and which copies wait for room.
//!
//! | copy | fills a store up to | reason |
//! | --- | --- | --- |
//! | new replica, incoming keeper | the fill limit | the rest is for clients; another store can take the copy |
//! | unit or fragment that replaces a plain one | no limit | it takes no room |
//! | returning replica that its group lacks | 97.5 % | otherwise each restart in a full cluster would cost a replica |
//! | fragment that a present keeper has lost | 97.5 %; in a pure tier its reserve | the space was its own |
//! | replica of a group with too few members for I/O | the reserve | clients cannot even trim without it |
//! | repair or merge that is packed again | the reserve; 97.5 % | it borrows little, and only for a moment |
//! | completion that frees a packed unit below | the reserve, slowly | a deleted snapshot frees nothing without it |
//! | merge of two partial units that are interleaved | the reserve, slowly | the same |
//! | repair or merge that stays plain or hot | the fill limit; repairs in a pure tier its reserve | it grows |
//!
//! `ClusterMap::room_needed` decides for moves between pools.
//! The leader learns of copies that wait, and gives them another store if one has room. `health` reports them.
//! Below feature level 6 the leader may not do that, so replicas and keepers have no fill limit here.

use std::collections::BTreeMap;

use xsan_formats::cold::FragmentGroup;
use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{BlockKey, GroupId, Lineage, StoreId};
use xsan_formats::map::ClusterMap;

use super::Replication;
use super::context::{Context, Shared};
use crate::store::{CopyReserve, StoreError};

/// A copy counts as waiting for this long after its last refusal. Audits that fail repeat more often.
const COPY_WAITS_NS: u64 = 60_000_000_000;
/// The same for a merge, which tries again each second.
const MERGE_WAITS_NS: u64 = 5_000_000_000;
/// A shard takes one unit of the reserve in this time. So members report their room before it is gone.
const BORROW_NS: u64 = 15_000_000;
/// The interval at which waiting copies are checked.
const CHECK_NS: u64 = 200_000_000;

/// The copies that wait for room, each with the time at which it is forgotten.
#[derive(Debug, Default)]
pub(super) struct Waits {
    copies: BTreeMap<(StoreId, GroupId), (CopyReserve, u64)>,
    merges: BTreeMap<Lineage, u64>,
    cooling: BTreeMap<StoreId, u64>,
    next_check_ns: u64,
    next_borrow_ns: u64,
}

impl Shared {
    /// The reserve of copies that obey the fill limit. `None`: the cluster's feature level has no such limit.
    pub fn fill_limit(&self) -> Option<CopyReserve> {
        let map = self.lineages.map();
        let has_limit = map.feature_level >= FeatureLevel::GUARDS && map.fill_limit_percent != 0;
        has_limit.then_some(CopyReserve::Limit(map.fill_limit_percent))
    }
}

/// Whether the map lists the store as a learner of the group, or as a keeper of the fragments.
fn is_copied_to(map: &ClusterMap, store: StoreId, id: GroupId) -> bool {
    let fragments = FragmentGroup::of(id);
    map.groups.get(&fragments.map_or(id, |fragments| fragments.group)).is_some_and(|group| match fragments {
        Some(fragments) => {
            group.keepers.iter().any(|one| (one.store, one.position) == (store, fragments.position))
        }
        None => group.learners().any(|learner| learner.store == store),
    })
}

impl Context<'_> {
    /// Checks whether a store takes a copied unit or fragment now. `Busy`: it must pack earlier ones first.
    pub fn admit_copy(
        &mut self,
        (store, group): (StoreId, GroupId),
        (key, unit): (BlockKey, u8),
        reserve: CopyReserve,
    ) -> Result<(), Code> {
        match self.stores.view(store).admit_copy(group, key, unit, reserve) {
            Ok(()) => Ok(()),
            Err(StoreError::JournalFull) => Err(Code::Busy),
            Err(error) => {
                self.note_waiting_copy(store, group, reserve);
                Err(error.code())
            }
        }
    }

    /// Whether copies of the lineage wait until the store has packed earlier ones.
    pub fn waits_for_packing(&self, store: StoreId, lineage: Lineage) -> bool {
        let view = self.stores.view(store);
        view.packs(lineage) && view.is_packing_behind()
    }

    /// Notes that a copy waits, if its store lacks the room for longer than a moment.
    pub fn note_waiting_copy(&mut self, store: StoreId, group: GroupId, reserve: CopyReserve) {
        let has_limit = self.shared.fill_limit().is_some();
        if has_limit && self.stores.view(store).admit_copies(reserve) == Err(StoreError::Full) {
            self.shared.waits.copies.insert((store, group), (reserve, self.now_ns + COPY_WAITS_NS));
        }
    }

    /// The copy may have another reserve now. Its next refusal notes it again.
    pub fn forget_waiting_copy(&mut self, store: StoreId, group: GroupId) {
        self.shared.waits.copies.remove(&(store, group));
    }

    /// Whether a completion may take a unit of the reserve now.
    pub fn may_borrow_now(&mut self) -> bool {
        let is_due = self.now_ns >= self.shared.waits.next_borrow_ns;
        if is_due {
            self.shared.waits.next_borrow_ns = self.now_ns + BORROW_NS;
        }
        is_due
    }

    pub fn note_waiting_merge(&mut self, lineage: Lineage) {
        self.shared.waits.merges.insert(lineage, self.now_ns + MERGE_WAITS_NS);
    }

    /// A keeper lacks the room for a fragment of data that cools.
    pub fn note_stopped_cooling(&mut self, store: StoreId) {
        self.shared.waits.cooling.insert(store, self.now_ns + COPY_WAITS_NS);
    }

    /// Forgets the copies that have ended, or have room again.
    pub fn check_waits(&mut self) {
        let (now_ns, stores) = (self.now_ns, self.stores);
        if now_ns < self.shared.waits.next_check_ns {
            return;
        }
        let limit = self.shared.fill_limit();
        let (waits, map) = (&mut self.shared.waits, self.shared.lineages.map());
        waits.next_check_ns = now_ns + CHECK_NS;
        waits.merges.retain(|_, until_ns| now_ns < *until_ns);
        waits.cooling.retain(|store, until_ns| {
            now_ns < *until_ns && !stores.view(*store).is_below(map.fill_limit_percent)
        });
        waits.copies.retain(|&(store, group), &mut (reserve, until_ns)| {
            let reserve = limit.filter(|_| matches!(reserve, CopyReserve::Limit(_))).unwrap_or(reserve);
            now_ns < until_ns
                && is_copied_to(map, store, group)
                && stores.view(store).is_full_for_copies(reserve)
        });
    }
}

impl Replication {
    /// The groups, and groups of fragments, whose copy waits for room in the store. In order.
    pub fn waiting_copies(&self, store: StoreId) -> Vec<GroupId> {
        self.shared.waits.copies.keys().filter(|(of, _)| *of == store).map(|(_, group)| *group).collect()
    }

    /// Whether data stays in its replicas, because the store lacks the room for its fragments.
    pub fn stops_cooling(&self, store: StoreId) -> bool {
        self.shared.waits.cooling.contains_key(&store)
    }

    /// The lineages whose merge waits for room, in a group that this shard leads.
    pub fn waiting_merges(&self) -> impl Iterator<Item = Lineage> {
        self.shared.waits.merges.keys().copied()
    }
}
