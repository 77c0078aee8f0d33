//! Faults of keepers: they are replaced, wiped or silent, and their requests arrive late or again.
//!
//! Invariant: faults destroy the fragments of at most m positions of a group at a time.

use std::collections::BTreeSet;

use xsan_control_core::state::command::{Command, KeeperChange};
use xsan_dataplane::net::frame::{Frame, Meta};
use xsan_dataplane::replication::{Origin, ScrubOrder};
use xsan_formats::cold::Keeper;
use xsan_formats::ids::BlockIndex;
use xsan_formats::map::{Group, Node};
use xsan_formats::wire::header::Opcode;

use crate::links::host_of;
use crate::plan::{MS, SECOND};
use crate::process::Input;
use crate::world::{Event, World};

/// No connection has this number, so replies to it are lost.
const BROKEN: Origin = Origin::Connection(0);
/// Most fragments that are kept to be sent again.
const LAST_FRAGMENTS_MAX: usize = 128;

impl World {
    /// Injects no fault for so long that data cools.
    pub fn fault_lull(&mut self, _: usize, _: usize) {
        self.heal_network();
        self.no_faults_until = self.now + SECOND + self.random.below(2 * SECOND);
    }

    /// Makes two hosts unreachable as keepers. That is more than some codes tolerate, so reads have to wait.
    pub fn fault_mute_keepers(&mut self, host: usize, other: usize) {
        self.count("keepers unreachable");
        for host in [host, other] {
            let time = self.random.below(1500 * MS);
            self.log(|| format!("host {host} is unreachable as a keeper for {} ms", time / MS));
            self.hosts[host].keeper_muted_until = self.now + time;
        }
    }

    /// Scrubs the groups that a host leads, while their data cools and warms.
    pub fn fault_scrub(&mut self, host: usize, _: usize) {
        let (deep, number) = (self.random.one_in(2), self.now);
        let groups = self.control.state.map().groups.keys();
        let orders = groups.map(|group| ScrubOrder { group: *group, deep, number }).collect();
        self.count("scrub under load");
        self.input(host, Input::Scrub(orders));
    }

    /// Begins to replace a keeper, as the leader does for balance, but far more often.
    pub fn fault_replace_keeper(&mut self, host: usize, _: usize) {
        let state = self.control.state.clone();
        let groups = Vec::from_iter(state.map().groups.values().filter(|group| !group.keepers.is_empty()));
        let Some(&group) = self.random.pick(&groups) else { return };
        let is_free = |host: &usize| group.keepers.iter().all(|keeper| host_of(keeper.node) != *host);
        let free = Vec::from_iter(self.present().filter(is_free).filter(|host| !self.is_leaving(*host)));
        let Some(new) = self.random.pick(&free).map(|host| &self.hosts[*host]) else { return };
        let position = group.keepers[self.random.index(group.keepers.len())].position;
        let is_taken = group.keepers.iter().any(|keeper| keeper.position == position && keeper.is_incoming);
        if is_taken || self.plan.is_full() {
            return;
        }
        let mut keepers = group.keepers.clone();
        keepers.push(Keeper { position, is_incoming: true, node: new.node, store: new.store });
        keepers.sort_unstable();
        let change = KeeperChange { group: group.id, expected: group.epoch, keepers };
        self.propose(host, Command::ChangeKeepers([change].into_iter().collect()));
    }

    /// Replaces the devices of one or two hosts with empty ones.
    pub fn fault_wipe(&mut self, host: usize, other: usize) {
        let both = [host, other];
        let hosts = if self.can_destroy(&both) { &both[..] } else { &both[..1] };
        let is_in_use = |host: &usize| self.hosts[*host].process.is_some() && !self.is_leaving(*host);
        if !self.can_destroy(hosts) || !hosts.iter().all(is_in_use) {
            return;
        }
        self.count(if hosts.len() == 1 { "store wiped" } else { "two stores wiped at once" });
        for &host in hosts {
            self.log(|| format!("host {host}: the store is wiped"));
            self.kill_data(host);
            self.replace_devices(host);
            let wait = self.down_time();
            self.restart(host, wait);
        }
    }

    /// Whether a group still counts on the replica in a wiped store.
    /// If its other members lost power now, it would wait until an operator removes that node by force.
    pub fn awaits_wiped_member(&self) -> bool {
        let mut members = self.control.state.map().groups.values().flat_map(Group::replicas);
        self.plan.weights.wipe > 0
            && members.any(|member| self.hosts[host_of(member.node)].store != member.store)
    }

    /// The number of wiped stores that the map still lists as working.
    pub fn listed_wiped_stores(&self) -> usize {
        let is_wiped = |node: &&Node| {
            let mut stores = node.data.iter().flat_map(|data| &data.stores);
            stores.any(|store| !store.failed && store.id != self.hosts[host_of(node.id)].store)
        };
        self.control.state.map().nodes.values().filter(is_wiped).count()
    }

    /// Whether all data survives if these hosts lose their stores.
    pub(super) fn can_destroy(&self, hosts: &[usize]) -> bool {
        let map = self.control.state.map();
        let survives = |group: &Group| {
            let pool = &map.pools[&group.id.pool()];
            let Some(code) = pool.code else { return true };
            let is_lost =
                |keeper: &&Keeper| hosts.contains(&host_of(keeper.node)) || self.is_destroyed(keeper);
            // An incoming keeper may become the present one before the leader knows of its loss.
            let lost =
                BTreeSet::from_iter(group.keepers.iter().filter(is_lost).map(|keeper| keeper.position));
            let left = group.keepers.iter().filter(|one| !one.is_incoming && !lost.contains(&one.position));
            left.count() >= usize::from(code.data)
        };
        map.groups.values().all(|group| group.is_settled() && survives(group))
            && self.control.is_idle()
            && self.can_lose_all(hosts)
    }

    /// Lets a client race with a request to a keeper, and sends a late copy of it. Returns whether it is also in time.
    pub fn disturb_keeper_request(&mut self, host: usize, frame: &Frame) -> bool {
        let Some(cold) = self.plan.cold.filter(|_| self.now < self.faults_end) else { return true };
        if self.random.chance(cold.race_percent) {
            let block = match frame.header.opcode {
                Opcode::CompareFragments => BlockIndex(self.random.next() as u32),
                _ => frame.header.key.index,
            };
            let unit = if let Meta::Fragment(part) = frame.meta { Some(part.unit()) } else { None };
            let wait = self.random.below(2 * (self.plan.network_ns + self.plan.device_ns));
            self.after(wait, Event::Race { block, unit });
        }
        if let (Meta::Fragment(part), 1..) = (frame.meta, cold.late_percent) {
            // The worst moment for a late fragment is right after its successor.
            let (place, copy) =
                ((host, frame.header.key, part.unit()), Box::new(self.memory.copy(frame.clone())));
            if let Some(frame) =
                self.last_fragments.insert(place, copy).filter(|_| self.random.chance(cold.late_percent))
            {
                let wait = self.random.below(20 * MS);
                self.after(wait, Event::LateRequest { host, frame });
            }
            if self.last_fragments.len() > LAST_FRAGMENTS_MAX {
                self.last_fragments.pop_first();
            }
        }
        // Drops are rare, and the most dangerous.
        let factor = if frame.header.opcode == Opcode::DropFragments { 4 } else { 1 };
        if !self.random.chance(cold.late_percent * factor) {
            return true;
        }
        let longest = [5 * MS, 2 * SECOND, 8 * SECOND][self.random.index(3)];
        let (wait, frame) = (self.random.below(longest), Box::new(self.memory.copy(frame.clone())));
        self.after(wait, Event::LateRequest { host, frame });
        !self.random.one_in(30)
    }

    /// A keeper gets a request from a connection that broke long ago.
    pub fn on_late_request(&mut self, host: usize, frame: Frame) {
        if self.now < self.faults_end {
            self.count_once("requests to keepers late or repeated");
            self.input(host, Input::KeeperRequest { from: BROKEN, frame });
        }
    }

    /// The time by which a keeper's reply is late, as if its device were slow.
    pub fn delay_of_reply(&mut self) -> Option<u64> {
        let cold = self.plan.cold.filter(|_| self.now < self.faults_end)?;
        let longest = [20 * MS, 300 * MS, 2 * SECOND][self.random.index(3)];
        self.random.chance(cold.late_percent / 3).then(|| self.random.below(longest))
    }
}
