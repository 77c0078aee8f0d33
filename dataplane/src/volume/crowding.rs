//! Slows writers down while replicas leave a crowded store.
//!
//! A home keeps its data on few stores, and a guest can fill these faster than the leader moves groups away.
//! Homes also push the groups of common pools to the other stores, so those can fill in the same way.
//! - The primary says when a write has taken new room in a store near the fill limit. The answer then waits here.
//! - A volume's rate of such writes falls with 1/t. So it takes 1 % of the store in 8 hours, unless it is at `DELAY_NS_MAX`.
//! - A write that finds no room is sent again. It fails when its time is over.
//!
//! Both happen only while the map shows moving replicas, or has had little time to show them for a pool that is spread unevenly.
//! So a pool that is even, and full everywhere, gives its last room at full speed, and then refuses writes at once.
//!
//! Rejected: a primary that refuses writes beyond a rate. Retries have no order, so some would time out beside free room.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{GroupId, PoolId, VolumeId};
use xsan_formats::map::{ClusterMap, Group, Pool};

const SECOND_NS: u64 = 1_000_000_000;
/// The time in which the leader learns of a crowded store and begins a move. It rests for 5 s between two rounds.
const PLAN_NS: u64 = 12 * SECOND_NS;
/// After this time without such a write, a volume begins again at the highest rate.
const FORGET_NS: u64 = 15 * SECOND_NS;
/// The first rate is the capacity of the store divided by this number, in each second.
const FIRST_PART: u128 = 1024;
/// Far below the timeouts of guests and NVMe hosts.
const DELAY_NS_MAX: u64 = 2 * SECOND_NS;

/// Clones share the accounts.
#[derive(Clone, Default)]
pub(super) struct Crowding(Rc<RefCell<Accounts>>);

#[derive(Default)]
struct Accounts {
    volumes: HashMap<VolumeId, Account>,
    /// Whether replicas move in the present map. `None`: no volume had an account when it came.
    moves: Option<bool>,
    /// Whether pools are spread unevenly in the present map.
    uneven: HashMap<PoolId, bool>,
    /// When replicas last moved.
    moved_ns: Option<u64>,
}

#[derive(Clone, Copy)]
struct Account {
    since_ns: u64,
    last_ns: u64,
    /// When its writes so far are paid.
    paid_ns: u64,
}

impl Crowding {
    /// A small group moves within milliseconds, so no map may go unseen.
    pub fn on_map(&self, map: &ClusterMap, now_ns: u64) {
        let mut accounts = self.0.borrow_mut();
        accounts.volumes.retain(|_, account| now_ns < account.last_ns + FORGET_NS);
        if accounts.moves == Some(true) {
            accounts.moved_ns = Some(now_ns);
        }
        accounts.uneven.clear();
        accounts.moves = (!accounts.volumes.is_empty()).then(|| has_moves(map));
    }

    /// Returns the time for which the answer to a write waits, after it has taken `bytes` of a crowded store.
    pub fn delay_ns(&self, map: &ClusterMap, write: (VolumeId, GroupId), bytes: u64, now_ns: u64) -> u64 {
        let mut accounts = self.0.borrow_mut();
        let Some(account) = accounts.expecting_room(map, write, now_ns) else { return 0 };
        let age_ns = now_ns - account.since_ns + SECOND_NS;
        let cost = u128::from(bytes) * FIRST_PART * u128::from(age_ns) / u128::from(capacity(map, write.1));
        let cost_ns = u64::try_from(cost).unwrap_or(u64::MAX);
        account.paid_ns = account.paid_ns.max(now_ns).saturating_add(cost_ns).min(now_ns + DELAY_NS_MAX);
        account.paid_ns - now_ns
    }

    /// Whether a write that has found no room should be sent again.
    pub fn expects_room(&self, map: &ClusterMap, write: (VolumeId, GroupId), now_ns: u64) -> bool {
        self.0.borrow_mut().expecting_room(map, write, now_ns).is_some()
    }
}

impl Accounts {
    /// Returns the account of the volume, if replicas leave the stores of the group or may soon do so.
    fn expecting_room(
        &mut self,
        map: &ClusterMap,
        (volume, group): (VolumeId, GroupId),
        now_ns: u64,
    ) -> Option<&mut Account> {
        let pool = map.pools.get(&group.pool())?;
        let stores = map.nodes.values().flat_map(|node| &node.data).flat_map(|data| &data.stores);
        let has_other_store = stores.filter(|store| !store.failed).nth(pool.replica_count.into()).is_some();
        if map.feature_level < FeatureLevel::AUTO_HOMES || !has_other_store {
            return None;
        }
        if *self.moves.get_or_insert_with(|| has_moves(map)) {
            self.moved_ns = Some(now_ns);
        }
        let first = Account { since_ns: now_ns, last_ns: now_ns, paid_ns: now_ns };
        let account = self.volumes.entry(volume).or_insert(first);
        *account = if now_ns < account.last_ns + FORGET_NS {
            Account { last_ns: now_ns, ..*account }
        } else {
            first
        };
        let is_uneven =
            pool.home.is_some() || *self.uneven.entry(pool.id).or_insert_with(|| is_uneven(map, pool));
        let since_ns = is_uneven.then_some(account.since_ns).max(self.moved_ns)?;
        (now_ns < since_ns + PLAN_NS).then_some(account)
    }
}

/// Whether some group has all its replicas, and a learner that replaces one of them.
fn has_moves(map: &ClusterMap) -> bool {
    map.groups_with_pools().any(|(pool, group)| {
        group.learners().next().is_some() && group.acting().count() >= usize::from(pool.replica_count)
    })
}

/// Whether a pool has all its replicas, and some store has an eighth more of them than its share of the capacity.
fn is_uneven(map: &ClusterMap, pool: &Pool) -> bool {
    let mut counts = HashMap::<_, u128>::new();
    for member in pool.groups().filter_map(|id| map.groups.get(&id)).flat_map(Group::acting) {
        *counts.entry((member.node, member.store)).or_default() += 1;
    }
    if counts.values().sum::<u128>() < u128::from(pool.group_count) * u128::from(pool.replica_count) {
        return false;
    }
    let stores = map.nodes.values().flat_map(|node| {
        let all = node.data.iter().flat_map(|data| &data.stores);
        let suited = all.filter(|store| pool.may_use(store) && pool.media.includes(&store.media));
        suited.map(|store| {
            (counts.get(&(node.id, store.id)).copied().unwrap_or(0), u128::from(store.capacity_bytes))
        })
    });
    let stores = Vec::from_iter(stores);
    let (replicas, capacity) = stores.iter().fold((0, 0), |sums, one| (sums.0 + one.0, sums.1 + one.1));
    // One replica may be due to rounding.
    stores.iter().any(|(count, bytes)| 8 * count.saturating_sub(1) * capacity > 9 * replicas * bytes)
}

/// The capacity of the smallest store of a group.
fn capacity(map: &ClusterMap, group: GroupId) -> u64 {
    let members = map.groups.get(&group).into_iter().flat_map(Group::acting);
    let stores = members.filter_map(|member| {
        map.nodes.get(&member.node)?.data.as_ref()?.stores.iter().find(|store| store.id == member.store)
    });
    stores.map(|store| store.capacity_bytes).min().unwrap_or(u64::MAX).max(1)
}
