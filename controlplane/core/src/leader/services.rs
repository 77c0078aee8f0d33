//! Appoints the service of each object store and file system, and removes object stores without buckets.
//!
//! A wrong guess that a service has failed costs only a takeover: the next appointment fences it.
//! After a link has broken, a service moves to a node that its sessions reach. With rooms, it avoids the witness.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::proto::{MetaProcess, ObjectStore};

use crate::lease::{Health, LeaseTable};
use crate::links::Plane;
use crate::placement::reach::Reach;
use crate::state::command::{Appoint, Command, RemoveObjectStore};
use crate::state::{ClusterState, Departure};
use crate::time::BootTime;
use crate::timing::{OBJECT_STORE_UNUSED_MAX, SERVICE_BALANCE_AFTER};

/// The times since which this leader has seen the catalog unchanged.
#[derive(Debug, Default)]
pub struct Services {
    /// The runs of xsan-meta that can be appointed, and when they or an appointment last changed.
    steady: (Vec<u64>, BootTime),
    /// Since when each store without buckets has none.
    unused: BTreeMap<u64, BootTime>,
}

impl Services {
    /// Returns an appointment or a removal that is due.
    pub fn decide(
        &mut self,
        now: BootTime,
        state: &ClusterState,
        leases: &LeaseTable,
        reach: &Reach,
    ) -> Option<Command> {
        let stores = &state.catalog().stores;
        let health = |process: &MetaProcess| {
            let node = NodeId(process.node);
            leases.health(now, node, state.registered(node))
        };
        let is_wanted = |process: &MetaProcess| {
            let node = NodeId(process.node);
            !state.nodes().is_in_maintenance(node) && state.nodes().departure(node) == Departure::Stays
        };
        let load = |process: &MetaProcess| stores.iter().filter(|store| store.node == process.node).count();
        let up = || state.catalog().processes.iter().filter(|process| health(process) == Health::Up);
        let runs: Vec<u64> = up().map(|process| process.run).collect();
        if runs != self.steady.0 {
            self.steady = (runs, now);
        }
        let is_steady = now.since(self.steady.1) >= SERVICE_BALANCE_AFTER;
        // The drawbacks of a node for a store, the gravest first.
        let cost = |store: &ObjectStore, process: &MetaProcess| {
            let node = NodeId(process.node);
            let users = state.map().volumes.get(&VolumeId(store.data_volume));
            let mut missing = [0; 3];
            for from in
                up().map(|other| NodeId(other.node)).filter(|from| !reach.trusts(Plane::Meta, *from, node))
            {
                let is_user = users.is_some_and(|volume| volume.attached_nodes.contains(&from));
                missing[if reach.is_isolated(from) { 2 } else { usize::from(!is_user) }] += 1;
            }
            let domain = &state.map().nodes[&node].failure_domain;
            let is_outside =
                users.is_some_and(|volume| !state.map().pools[&volume.pool].may_use_domain(domain));
            (reach.is_isolated(node) || reach.misses_leader(node), is_outside, missing, !is_wanted(process))
        };
        let least_loaded = up().min_by_key(|process| (!is_wanted(process), load(process), process.node));
        let are_alike = state.distrust().is_empty() && state.room_pairs().is_empty();
        let best = |store: &ObjectStore| match are_alike {
            true => least_loaded,
            false => up().min_by_key(|process| (cost(store, process), load(process), process.node)),
        };
        let needs_other = |store: &&ObjectStore| {
            let present = state.catalog().process(store.node);
            match (
                present.filter(|process| process.run == store.run && health(process) != Health::Gone),
                best(store),
            ) {
                (None, best) => best.is_some() || store.node != 0,
                (Some(present), Some(best)) => match cost(store, best).cmp(&cost(store, present)) {
                    Ordering::Less => true,
                    Ordering::Equal => is_wanted(best) && is_steady && load(present) > load(best) + 1,
                    Ordering::Greater => false,
                },
                (Some(_), None) => false,
            }
        };
        let Some(store) = stores.iter().filter(|store| !store.is_standby).find(needs_other) else {
            return self.remove_unused(now, state);
        };
        self.steady.1 = now;
        let node = best(store).map_or(0, |best| best.node);
        Some(Command::Appoint(Appoint { store: store.id, replaces: store.appointment, node }))
    }

    fn remove_unused(&mut self, now: BootTime, state: &ClusterState) -> Option<Command> {
        let catalog = state.catalog();
        let unused = catalog.stores.iter().filter(|store| catalog.is_unused(store));
        self.unused =
            unused.map(|store| (store.id, self.unused.get(&store.id).copied().unwrap_or(now))).collect();
        let (store, _) =
            self.unused.iter().find(|(_, since)| now.since(**since) >= OBJECT_STORE_UNUSED_MAX)?;
        Some(Command::RemoveObjectStore(RemoveObjectStore { store: *store }))
    }
}

#[cfg(test)]
mod tests;
