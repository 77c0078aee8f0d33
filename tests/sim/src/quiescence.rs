//! Checks after the faults have ended.
//!
//! The cluster must become healthy and idle, free its buffers and journals, and hold identical replicas.

use std::collections::{BTreeMap, BTreeSet};

use xsan_dataplane::replication::{ScrubFindings, ScrubOrder};
use xsan_formats::ids::{GroupId, NodeId};
use xsan_formats::map::ClusterMap;

use crate::check::{StoreContent, stripes};
use crate::plan::SECOND;
use crate::process::{Input, Process};
use crate::workload::key;
use crate::world::{SETTLE_MAX, World};

/// Idle time after which stores destage.
const IDLE_BEFORE_DESTAGE: u64 = 3 * SECOND;
/// Pages that rot on a damaged host after the last read of all data. Only a scrub can find them.
const ROT_BEFORE_SCRUB: u32 = 4;
/// Number of scrubs that must suffice to repair a damaged host.
const SCRUBS_MAX: u32 = 3;

impl World {
    pub fn all_registered(&self) -> bool {
        let map = self.control.state.map();
        self.present().map(|host| &self.hosts[host]).all(|host| {
            let data = map.nodes.get(&host.node).and_then(|node| node.data.as_ref());
            let process = host.process.as_ref();
            data.zip(process)
                .is_some_and(|(data, process)| data.incarnation == process.incarnation && !data.opens_stores)
        })
    }

    /// Whether every group has all its replicas up to date and no work is in progress.
    pub fn is_quiet(&self) -> bool {
        self.why_not_quiet().is_empty()
    }

    /// The first reason why the cluster is not healthy and idle; empty if it is.
    pub fn why_not_quiet(&self) -> String {
        let state = &self.control.state;
        let map = state.map();
        if !self.all_registered() {
            return "a data process is not registered yet".to_owned();
        }
        if let Some(operation) = self.gateways.oldest() {
            return operation;
        }
        if !state.distrust().is_empty() {
            return format!("links are distrusted: {:?}", state.distrust());
        }
        if !state.claims().is_empty() {
            return "a host waits until it can open the volume".to_owned();
        }
        if let Some((lineage, one)) = map.moves.iter().next() {
            return format!("lineage {lineage} is still moving: {one:?}");
        }
        let host = |node: &NodeId| node.0 as usize - 1;
        let is_leaving = |node: &&NodeId| self.is_leaving(host(node)) || self.hosts[host(node)].retired;
        if let Some(node) = map.nodes.keys().find(is_leaving) {
            return format!("node {node} is not removed yet");
        }
        if let Some(other) = self.hosts.iter().find(|host| !host.retired && state.was_removed(host.node)) {
            return format!("node {} does not know yet that it was removed", other.node);
        }
        if let Some(node) = map.nodes.keys().find(|node| state.nodes().is_in_maintenance(**node)) {
            return format!("node {node} is in maintenance");
        }
        let alive = self.present().count();
        for group in map.groups.values() {
            let pool = &map.pools[&group.id.pool()];
            let wanted = usize::from(pool.replica_count).min(alive);
            let current = group.members.iter().all(|member| {
                let process = self.hosts[member.node.0 as usize - 1].process.as_ref();
                process.is_some_and(|process| process.incarnation == member.incarnation)
            });
            if group.acting().count() != wanted || group.learners().count() > 0 || !current {
                let members: Vec<_> =
                    group.members.iter().map(|m| (m.node.0, m.incarnation.0, m.learner)).collect();
                let states = group.members.iter().filter_map(|member| {
                    let process = self.hosts[member.node.0 as usize - 1].process.as_ref()?;
                    let store = process.driver.stores().next()?.status();
                    let group = process.driver.replication.describe(group.id);
                    Some(format!("\n node {}: {store:?} {group}", member.node))
                });
                let states: String = states.collect();
                return format!("group {} {} {:?} {members:?}{states}", group.id, group.epoch, group.primary);
            }
        }
        if let Some(group) = map.groups.values().find(|group| !self.has_all_keepers(group)) {
            let primary = group.primary.and_then(|node| self.hosts[host(&node)].process.as_ref());
            let state =
                primary.map(|process| process.driver.replication.describe(group.id)).unwrap_or_default();
            return format!("group {} has the keepers {:?}: {state}", group.id, group.keepers);
        }
        let mut active = 0;
        for host in self.present().map(|host| &self.hosts[host]) {
            let process = host.process.as_ref().expect("all data processes are registered");
            if process.map.version != state.version() {
                return format!("node {} does not have the newest map", host.node);
            }
            let status = process.driver.replication.status();
            active += status.groups_active;
            if status.writes_in_flight + status.requests_waiting > 0 || status.resync_bytes_left > 0 {
                return format!("node {}: {status:?}", host.node);
            }
            if let Some(group) = process.driver.replication.busy_group() {
                let state = process.driver.replication.describe(group);
                return format!("node {} still has work for group {group}: {state}", host.node);
            }
        }
        if active != map.groups.len() {
            return format!("only {active} of {} groups are active", map.groups.len());
        }
        String::new()
    }

    /// Checks that undamaged stores have found no bad page. A power loss must not cause any.
    pub fn check_checksums(&self) -> Result<(), String> {
        for host in self.hosts.iter().filter(|host| !host.damage_allowed) {
            let errors = host.checksum_errors + host.process.as_ref().map_or(0, Process::checksum_errors);
            if errors > 0 {
                return Err(format!(
                    "node {} found {errors} damaged pages without injected damage",
                    host.node
                ));
            }
        }
        Ok(())
    }

    /// Checks that restarts and scrubs repair all injected damage.
    ///
    /// A restarted store detects lost records when it opens. Scrubs of all groups find damaged pages.
    /// The last scrub must find nothing. Without injected damage the first scrub must find nothing.
    pub fn check_scrubs(&mut self) -> Result<(), String> {
        let damaged: Vec<usize> = self.present().filter(|host| self.hosts[*host].damage_allowed).collect();
        for &host in &damaged {
            for _ in 0..ROT_BEFORE_SCRUB {
                self.rot_client_page(host);
            }
            self.kill_data(host);
            self.restart(host, SECOND);
        }
        self.run_until(SETTLE_MAX, Self::is_quiet)?;
        let mut rounds = if damaged.is_empty() { 1 } else { SCRUBS_MAX };
        for number in 1.. {
            let found = self.scrub(number)?;
            rounds -= 1;
            if found.lost_pages > 0 {
                return Err(format!("a scrub finds pages that no replica can repair: {found:?}"));
            }
            if found.damaged_pages + found.differences + found.skipped_units == 0 {
                break;
            }
            if rounds == 0 {
                return Err(format!("scrub {number} still finds damage: {found:?}"));
            }
            self.count("scrub found damage");
        }
        Ok(())
    }

    /// Runs a deep scrub of every group. Returns the sum of their findings.
    fn scrub(&mut self, number: u64) -> Result<ScrubFindings, String> {
        let groups: BTreeSet<GroupId> = self.control.state.map().groups.keys().copied().collect();
        let order = |group| ScrubOrder { group, deep: true, number };
        let orders: Vec<ScrubOrder> = groups.into_iter().map(order).collect();
        for host in self.present().collect::<Vec<_>>() {
            self.input(host, Input::Scrub(orders.clone()));
        }
        self.run_until(SETTLE_MAX, |world| {
            orders.iter().all(|order| world.outcome(order).is_some()) && world.is_quiet()
        })?;
        let mut all = ScrubFindings::default();
        for found in orders.iter().filter_map(|order| self.outcome(order)) {
            all.damaged_pages += found.damaged_pages;
            all.lost_pages += found.lost_pages;
            all.differences += found.differences;
            all.skipped_units += found.skipped_units;
        }
        Ok(all)
    }

    fn outcome(&self, order: &ScrubOrder) -> Option<ScrubFindings> {
        let processes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        let outcomes = processes.flat_map(|process| process.driver.replication.scrub_status().outcomes);
        outcomes.into_iter().find(|outcome| outcome.order == *order).map(|outcome| outcome.findings)
    }

    /// Checks that idle stores destage their whole journals, even if some journal pages are damaged.
    pub fn check_destage(&mut self) -> Result<(), String> {
        self.run_for(self.now + IDLE_BEFORE_DESTAGE)?;
        self.run_until(SETTLE_MAX, |world| world.journalled_pages() == 0 && world.is_quiet()).map_err(
            |violation| format!("{violation}; the journals still hold {} pages", self.journalled_pages()),
        )
    }

    fn journalled_pages(&self) -> u64 {
        let processes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        processes
            .flat_map(|process| process.driver.stores())
            .map(|store| store.status())
            // A failed store never destages again.
            .filter(|status| !status.failed)
            .map(|status| status.journalled_pages)
            .sum()
    }

    /// Checks that an idle cluster has no buffer in use.
    pub fn check_buffers(&mut self) -> Result<(), String> {
        self.check_destage()?;
        let all_free = |world: &Self| world.memory.used_bytes() == 0 && world.is_quiet();
        self.run_until(SETTLE_MAX, all_free).map_err(|violation| {
            format!("{violation}; {} bytes of buffers are in use", self.memory.used_bytes())
        })
    }

    /// Stops all data processes, reads every store from its devices, and compares the replicas.
    /// Also checks the space that each store reported as used.
    pub fn check_replicas(&mut self) -> Result<(), String> {
        let map = self.control.state.map().clone();
        let (mut contents, mut fragments) = (BTreeMap::new(), BTreeMap::new());
        for host in self.present().collect::<Vec<_>>() {
            let stores = self.hosts[host].process.iter().flat_map(|process| process.driver.stores());
            let reported_bytes: u64 = stores.map(|store| store.status().used_bytes).sum();
            self.kill_data(host);
            let node = self.hosts[host].node;
            let (replicas, kept) = crate::check::read_store(&self.hosts[host])?;
            fragments.insert(node, kept);
            let Some((content, used_bytes)) = replicas else {
                self.count("store found damaged at the end");
                continue;
            };
            if used_bytes != reported_bytes {
                return Err(format!(
                    "node {node} reports {reported_bytes} used bytes, but its blocks hold {used_bytes}"
                ));
            }
            contents.insert(node, content);
        }
        crate::check::compare_replicas(&map, &contents)?;
        stripes::check_orphans(&map, &contents, &fragments)?;
        stripes::read_stubs(&map, &mut contents, &fragments)?;
        let lineage = crate::moves::volume(&map).map(|volume| volume.lineage);
        let blocks = contents.values().flat_map(|content| content.values().flat_map(|blocks| blocks.keys()));
        if let Some(left) = blocks.into_iter().find(|key| Some(key.lineage) != lineage) {
            return Err(format!("block {left} was left behind when its volume moved"));
        }
        self.check_content(&map, &contents)
    }

    /// Checks that the devices hold the data that clients read last.
    fn check_content(
        &self,
        map: &ClusterMap,
        contents: &BTreeMap<NodeId, StoreContent>,
    ) -> Result<(), String> {
        for block in 0..self.plan.blocks {
            let (group, key) = self.place_of(key(block));
            let mut holders = map.groups[&group].acting().filter_map(|member| contents.get(&member.node));
            let Some(held) = holders.next() else { continue };
            let content = match held.get(&group) {
                Some(blocks) => crate::check::join_layers(blocks, key)?,
                None => None,
            };
            self.ledger.check_block(block, self.plan.pages_used, content.as_ref())?;
        }
        Ok(())
    }
}
