//! The lease of a node's data process, as the control process on its host keeps it.
//!
//! It builds the node's beats, and takes the leader's grants.
//!
//! Invariants
//! - At most one data process is linked. A second one is refused until the first is dead.
//! - A lease counts only after the data process acts on the map under which it was granted.
//! - No lease is requested for a data process that sends no status.

use std::collections::BTreeSet;

use xsan_formats::ids::{Incarnation, MapVersion, NodeId, StoreId};
use xsan_formats::map::{DamagedStore, DataProcess};
use xsan_formats::mutation::Mutation;
use xsan_formats::proto;

use super::{Beat, Grant};
use crate::time::BootTime;
use crate::timing::STATUS_AGE_MAX;

/// Most grants that wait until the data process acts on a newer map. The oldest is dropped beyond that.
const GRANTS_MAX: usize = 16;

/// The data process of one node, and its lease.
#[derive(Debug, Default)]
pub struct Holder {
    linked: Option<Linked>,
    /// Send time of the newest beat that was answered.
    answered: BootTime,
    /// The incarnation that died last.
    stopped: Option<Incarnation>,
    until: Option<BootTime>,
}

#[derive(Debug)]
struct Linked {
    process: DataProcess,
    damaged_stores: Vec<DamagedStore>,
    heard: BootTime,
    confirmed: MapVersion,
    /// Granted lease ends, each with the map version from which on it counts.
    grants: Vec<(BootTime, MapVersion)>,
    failed_stores: BTreeSet<StoreId>,
}

impl Holder {
    /// The end of the lease.
    pub const fn until(&self) -> Option<BootTime> {
        self.until
    }

    /// The linked data process, and its stores that lost records.
    pub fn process(&self) -> Option<(&DataProcess, &[DamagedStore])> {
        self.linked.as_ref().map(|linked| (&linked.process, &linked.damaged_stores[..]))
    }

    /// Whether a data process is linked, and has sent a status recently.
    pub fn is_answering(&self, now: BootTime) -> bool {
        self.linked.as_ref().is_some_and(|linked| now.since(linked.heard) < STATUS_AGE_MAX)
    }

    /// Builds the present heartbeat of this node.
    pub fn beat(&self, node: NodeId, now: BootTime) -> Beat {
        let answering = self.linked.as_ref().filter(|_| self.is_answering(now));
        Beat {
            node,
            incarnation: answering.map(|linked| linked.process.incarnation),
            stopped: self.stopped,
            sent: now,
            map_version: answering.map_or(MapVersion(0), |linked| linked.confirmed),
            // 0 is reserved for releases that do not report this time.
            heard: self.answered.max(BootTime(1)),
        }
    }

    /// Takes a grant from the leader.
    pub fn on_grant(&mut self, now: BootTime, grant: &Grant) {
        // A send time in the future is not from this boot of the host.
        if grant.sent > now {
            return;
        }
        self.answered = self.answered.max(grant.sent);
        let Some(linked) = &mut self.linked else { return };
        // A grant of length zero only tests whether answers arrive here.
        if linked.process.incarnation != grant.incarnation || grant.length.is_zero() {
            return;
        }
        if linked.grants.len() == GRANTS_MAX {
            linked.grants.remove(0);
        }
        let since = if Mutation::LeaseFromArrival.is_on() { now } else { grant.sent };
        linked.grants.push((since + grant.length, grant.map_version));
        self.extend_lease();
    }

    /// Takes the longest lease that counts for the present map of the data process.
    fn extend_lease(&mut self) {
        let Some(linked) = &mut self.linked else { return };
        let confirmed = linked.confirmed;
        let counts = |version| version <= confirmed || Mutation::LeaseWithoutMap.is_on();
        let counting = linked.grants.iter().filter(|(_, version)| counts(*version));
        self.until = self.until.max(counting.map(|(until, _)| *until).max());
        linked.grants.retain(|(_, version)| *version > confirmed);
    }

    /// Links a data process. Returns `false` if another incarnation is linked and is not known to be dead.
    pub fn on_hello(
        &mut self,
        now: BootTime,
        process: DataProcess,
        damaged_stores: Vec<DamagedStore>,
    ) -> bool {
        match &self.linked {
            Some(linked) if linked.process.incarnation != process.incarnation => return false,
            Some(_) => {}
            None => self.until = None,
        }
        let failed_stores = process.stores.iter().filter(|s| s.failed).map(|s| s.id).collect();
        let (confirmed, grants) = (MapVersion(0), Vec::new());
        self.linked = Some(Linked { process, damaged_stores, heard: now, confirmed, grants, failed_stores });
        true
    }

    /// Takes a further hello of a data process: it has opened or closed stores.
    pub fn on_stores_open(&mut self, process: DataProcess, damaged_stores: Vec<DamagedStore>) {
        let is_same = |linked: &&mut Linked| linked.process.incarnation == process.incarnation;
        let Some(linked) = self.linked.as_mut().filter(is_same) else { return };
        // A store that has opened again can fail again.
        linked.failed_stores.retain(|id| {
            linked.process.stores.iter().any(|store| store.id == *id)
                || process.stores.iter().all(|store| store.id != *id)
        });
        linked.failed_stores.extend(process.stores.iter().filter(|store| store.failed).map(|store| store.id));
        (linked.process, linked.damaged_stores) = (process, damaged_stores);
    }

    /// Takes a status of the data process. Returns the stores that have failed since the last one.
    pub fn on_status(&mut self, now: BootTime, status: &proto::DataStatus) -> Vec<StoreId> {
        let Some(linked) = &mut self.linked else { return Vec::new() };
        linked.heard = now;
        linked.confirmed = linked.confirmed.max(MapVersion(status.map_version));
        let failed = status.stores.iter().filter(|store| store.failed).map(|store| StoreId(store.id));
        let newly_failed = failed.filter(|store| linked.failed_stores.insert(*store)).collect();
        self.extend_lease();
        newly_failed
    }

    /// Requests no more leases for a data process whose connection has ended.
    pub fn on_unlinked(&mut self) {
        self.linked.iter_mut().for_each(|linked| linked.heard = BootTime(0));
    }

    /// Unlinks the data process with this incarnation, which is dead.
    pub fn on_death(&mut self, incarnation: Incarnation) {
        self.linked.take_if(|linked| linked.process.incarnation == incarnation);
        self.stopped = Some(incarnation);
    }
}
