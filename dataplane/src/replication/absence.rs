//! Decides when a running process may close the store of a disconnected disk, and open it again.
//!
//! A member stands for one opening of a store, and the map tells openings apart only by the process's incarnation.
//! A store that opens again may lack writes. So these steps come first:
//! 1. The store fails, and its groups settle without it.
//! 2. The process closes it, and registers without it. With that map, it drops the rest of its replicas.
//! 3. It opens the store, and registers it with its damage. Its replicas return as learners.
//!
//! A store that was missing at the start needs only step 3: its members have an earlier incarnation.
//!
//! Invariant: no member of the map stands for two openings.

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::StoreId;
use xsan_formats::map::{ClusterMap, Member, Store};
use xsan_formats::mutation::Mutation;

use super::Replication;

impl Replication {
    /// Whether step 1 is complete. A store that is being removed stays on that way.
    pub fn may_release(&self, map: &ClusterMap, store: StoreId) -> bool {
        let has_failed = |own: &Store| own.id == store && own.failed && !own.leaving;
        self.registered_stores(map).is_some_and(|stores| stores.iter().any(has_failed))
            && self.shared.has_failed(store)
            && !self.has_member_on(map, store)
    }

    /// Whether step 2 is complete.
    pub fn may_open(&self, map: &ClusterMap, store: StoreId) -> bool {
        self.registered_stores(map).is_some_and(|stores| stores.iter().all(|own| own.id != store))
            && self.groups.values().all(|group| group.replica().store != store)
            && !self.has_member_on(map, store)
    }

    fn registered_stores<'a>(&self, map: &'a ClusterMap) -> Option<&'a [Store]> {
        let own = map.nodes.get(&self.shared.node)?.data.as_ref()?;
        let is_current = own.incarnation == self.shared.incarnation && !own.opens_stores;
        (is_current && map.feature_level >= FeatureLevel::RETURNING_DISKS).then_some(&own.stores[..])
    }

    fn has_member_on(&self, map: &ClusterMap, store: StoreId) -> bool {
        let is_own = |member: &Member| member.store == store && member.incarnation == self.shared.incarnation;
        map.groups.values().any(|group| group.replicas().any(is_own))
            && !Mutation::StoreReturnsUnnoticed.is_on()
    }
}
