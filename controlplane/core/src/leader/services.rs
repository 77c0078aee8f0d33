//! Appoints the service of each object store and file system, and removes object stores without buckets.
//!
//! A wrong guess that a service has failed costs only a takeover: the next appointment fences it.

use std::collections::BTreeMap;

use xsan_protocol::ids::NodeId;
use xsan_protocol::proto::{MetaProcess, ObjectStore};

use crate::lease::{Health, LeaseTable};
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
    pub fn decide(&mut self, now: BootTime, state: &ClusterState, leases: &LeaseTable) -> Option<Command> {
        let stores = &state.catalog().stores;
        let health = |process: &MetaProcess| {
            let node = NodeId(process.node);
            leases.health(now, node, state.registered(node))
        };
        let is_wanted = |process: &MetaProcess| {
            let node = NodeId(process.node);
            !state.is_in_maintenance(node) && state.departure(node) == Departure::Stays
        };
        let load = |process: &MetaProcess| stores.iter().filter(|store| store.node == process.node).count();
        let up = || state.catalog().processes.iter().filter(|process| health(process) == Health::Up);
        let runs: Vec<u64> = up().map(|process| process.run).collect();
        if runs != self.steady.0 {
            self.steady = (runs, now);
        }
        let is_steady = now.since(self.steady.1) >= SERVICE_BALANCE_AFTER;
        let best = up().min_by_key(|process| (!is_wanted(process), load(process), process.node));
        let needs_other = |store: &&ObjectStore| {
            let present = state.catalog().process(store.node);
            match (
                present.filter(|process| process.run == store.run && health(process) != Health::Gone),
                best,
            ) {
                (None, _) => best.is_some() || store.node != 0,
                (Some(present), Some(best)) if is_wanted(best) => {
                    !is_wanted(present) || is_steady && load(present) > load(best) + 1
                }
                (Some(_), _) => false,
            }
        };
        let Some(store) = stores.iter().find(needs_other) else { return self.remove_unused(now, state) };
        self.steady.1 = now;
        let node = best.map_or(0, |best| best.node);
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
