//! Watches cold data during a run. `check::stripes` checks its bytes at the end.
//!
//! Checked after each turn of a data process and each commit
//! - Each stub that a power loss could bring back has a flushed fragment at each present keeper.
//!   Only stores that a fault has destroyed or damaged may lack theirs.
//! - A version goes to a keeper only when each acting member has flushed it.
//! - A position is vacant only if its store is lost. No node is the present keeper of two positions.
//!
//! Checked on an idle cluster: data cools, and all of it can be read without any m keepers.

use std::collections::{BTreeMap, BTreeSet};

use xsan_dataplane::net::frame::{Frame, Meta};
use xsan_dataplane::store::{Store, StoreView};
use xsan_formats::cold::{FragmentGroup, Keeper};
use xsan_formats::ids::{GroupId, Version};
use xsan_formats::map::{ClusterMap, Group};
use xsan_formats::units::PageRange;

use crate::check::holdings::Name;
use crate::links::host_of;
use crate::process::Process;
use crate::world::{SETTLE_MAX, World};

/// All units or fragments that a store has under a group number.
pub fn units_of(store: &Store, group: GroupId) -> impl Iterator<Item = Name> {
    store.blocks_after(group, None, usize::MAX).into_iter().flat_map(move |(key, _)| {
        let units = (0..).zip(store.unit_versions(group, key));
        units
            .filter(|(_, version)| *version != Version::ZERO)
            .map(move |(unit, version)| (key, unit, version))
    })
}

impl World {
    /// Notes the changes of a host's store, and checks the groups that they concern.
    /// Without a completed write of a device, only entries that are applied change the index.
    pub fn watch_store(&mut self, host: usize, has_written: bool) {
        let this = &mut self.hosts[host];
        let (mark, flushed) = (this.journal_device().mark(), this.flushed_mark());
        let Some(process) = this.process.as_ref().filter(|_| self.plan.cold.is_some()) else { return };
        let Some(store) = process.driver.stores().next() else { return };
        let mut changed = BTreeSet::new();
        for group in self.control.state.map().groups.values().filter(|group| !group.keepers.is_empty()) {
            let (replica, tail) = (this.holdings.replicas.entry(group.id).or_default(), store.tail(group.id));
            let journal = process.driver.replication.journal(group.id);
            replica.on_journal(journal.map_or(tail.last.seq, |(_, durable)| durable), mark, flushed);
            let learns = process.map.groups.get(&group.id).and_then(|known| known.member(this.node));
            if tail.acked != replica.applied || has_written && learns.is_none_or(|member| member.learner) {
                let stubs = units_of(store, group.id).filter(|(.., version)| version.is_cold());
                let stubs = stubs.map(|(key, unit, version)| (key, unit, version.untagged()));
                changed.extend((tail.acked != replica.applied).then_some(group.id));
                replica.on_index(stubs.collect(), tail.acked, mark);
            }
        }
        if has_written {
            let mut before = std::mem::take(&mut this.holdings.fragments);
            for of in store.fragment_groups().into_iter().filter_map(FragmentGroup::of) {
                let mut held = before.remove(&(of.group, of.position)).unwrap_or_default();
                let names = Vec::from_iter(units_of(store, of.id()));
                if !held.keys().eq(&names) {
                    held =
                        names.iter().map(|name| (*name, held.get(name).copied().unwrap_or(mark))).collect();
                    changed.insert(of.group);
                }
                this.holdings.fragments.insert((of.group, of.position), held);
            }
            changed.extend(before.keys().map(|(group, _)| group));
        }
        let groups = &self.control.state.map().groups;
        let violation = changed.iter().find_map(|group| self.check_fragments(groups.get(group)?).err());
        self.ledger.violation = self.ledger.violation.take().or(violation);
    }

    /// Whether the store of a keeper was wiped, or lost with its host.
    pub fn is_destroyed(&self, keeper: &Keeper) -> bool {
        let host = &self.hosts[host_of(keeper.node)];
        host.store != keeper.store || host.is_lost
    }

    fn check_fragments(&self, group: &Group) -> Result<(), String> {
        let mut stubs = BTreeMap::new();
        for member in group.holders() {
            let host = &self.hosts[host_of(member.node)];
            // A damaged store may have gone back to any earlier state. Its replicas are learned again.
            let counts = host.store == member.store && !host.is_lost && host.damaged_stores.is_empty();
            if let Some(replica) = host.holdings.replicas.get(&group.id).filter(|_| counts) {
                stubs.extend(replica.possible_stubs(host.flushed_mark()).map(|name| (name, member.node)));
            }
        }
        for keeper in group.keepers.iter().filter(|keeper| !keeper.is_incoming && !self.is_destroyed(keeper))
        {
            let host = &self.hosts[host_of(keeper.node)];
            let (held, flushed) =
                (host.holdings.fragments.get(&(group.id, keeper.position)), host.flushed_mark());
            for (name @ (key, unit, version), member) in stubs.iter().filter(|_| !host.damage_allowed) {
                let state = match held.and_then(|held| held.get(name)) {
                    Some(mark) if *mark <= flushed => continue,
                    Some(_) => "unflushed",
                    None => "missing",
                };
                return Err(format!(
                    "fragment {} is {state} at node {}, but node {member} may have its stub after a power loss: \
                     block {key}, unit {unit}, version {version}\n{group:?}",
                    keeper.position, keeper.node
                ));
            }
        }
        Ok(())
    }

    /// Checks that a request to a keeper carries no version that a member of the sender's epoch could lose.
    pub fn check_stable(&mut self, sender: &Process, frame: &Frame) {
        let group = FragmentGroup::of(frame.header.group).and_then(|of| sender.map.groups.get(&of.group));
        let (Meta::Fragment(part), Some(group)) = (frame.meta, group) else { return };
        // The members of an earlier epoch may have been reset since.
        if self.control.state.map().groups.get(&group.id).is_none_or(|newest| newest.epoch != group.epoch) {
            return;
        }
        for host in group.acting().map(|member| &self.hosts[host_of(member.node)]) {
            let (key, version) = (frame.header.key, part.version());
            let mark = host.holdings.replicas.get(&group.id).and_then(|replica| replica.mark_of(version.seq));
            if mark.is_some_and(|mark| mark > host.flushed_mark()) {
                self.ledger.violation = Some(format!(
                    "version {version} of block {key} is encoded before node {} has flushed it",
                    host.node
                ));
            }
        }
    }

    /// Checks and counts the changes of groups by a committed command.
    pub fn note_keepers(&mut self, before: &ClusterMap) {
        let state = self.control.state.clone();
        for old in before.groups.values().filter(|group| !group.keepers.is_empty()) {
            let Some(group) = state.map().groups.get(&old.id).filter(|group| *group != old) else { continue };
            if group.keepers != old.keepers {
                let short = |one: &Keeper| {
                    format!("{}{}{}", one.position, if one.is_incoming { '~' } else { ':' }, one.node)
                };
                let keepers = Vec::from_iter(group.keepers.iter().map(short)).join(" ");
                self.log(|| format!("keepers of {}@{}: {keepers}", group.id, group.epoch));
            }
            let present = || group.keepers.iter().filter(|keeper| !keeper.is_incoming);
            present()
                .filter(|keeper| !old.keepers.contains(keeper))
                .for_each(|_| self.count("keeper replaced"));
            let is_vacant = |keeper: &&Keeper| present().all(|other| other.position != keeper.position);
            let mut vacated = old.keepers.iter().filter(|keeper| !keeper.is_incoming).filter(is_vacant);
            let violation = if let Some(keeper) = vacated.find(|keeper| !self.is_destroyed(keeper)) {
                Some(format!("group {} gives up {keeper:?}, whose store still exists", group.id))
            } else if BTreeSet::from_iter(present().map(|keeper| keeper.node)).len() < present().count() {
                Some(format!("a node keeps two positions: {group:?}"))
            } else {
                self.check_fragments(group).err()
            };
            self.ledger.violation = self.ledger.violation.take().or(violation);
        }
    }

    /// Whether each position of the group has one keeper, whose store exists.
    pub fn has_all_keepers(&self, group: &Group) -> bool {
        let code = self.control.state.map().pools[&group.id.pool()].code;
        group.keepers.len() == code.map_or(0, |code| code.width().into())
            && group.keepers.iter().all(|keeper| !keeper.is_incoming && !self.is_destroyed(keeper))
    }

    /// A hot unit that should be cold. Without tiers, a block stays hot if its fragments would need more space.
    fn uncooled_unit(&self) -> Option<Name> {
        let map = self.control.state.map();
        map.groups.values().find_map(|group| {
            let pool = &map.pools[&group.id.pool()];
            let (data, parity) = pool.code.map(|code| (usize::from(code.data), usize::from(code.parity)))?;
            let store = self.hosts[host_of(group.primary?)].process.as_ref()?.driver.stores().next()?;
            let has_data = |(key, unit, _): &Name| {
                store.allocated(group.id, *key, PageRange::of_unit(*unit)).contains(&true)
            };
            let units = Vec::from_iter(units_of(store, group.id).filter(has_data));
            let saves = |count: usize| {
                count.div_ceil(data) * (data + parity) <= count * usize::from(pool.replica_count)
            };
            let blocks =
                units.chunk_by(|a, b| a.0 == b.0).filter(|block| pool.is_tiered() || saves(block.len()));
            blocks.flatten().find(|(.., version)| !version.is_cold()).copied()
        })
    }

    /// Checks that the data of an idle cluster cools, unless keepers may lack the space.
    pub fn check_cooling(&mut self) -> Result<(), String> {
        let is_cold = |world: &Self| world.plan.is_short_of_space() || world.uncooled_unit().is_none();
        self.run_until(SETTLE_MAX, |world| world.is_quiet() && is_cold(world))
            .map_err(|violation| format!("{violation}; still hot: {:?}", self.uncooled_unit()))
    }

    /// Reads all data while m random keepers of one group are unreachable. Scrubs must have repaired all damage.
    pub fn read_without_keepers(&mut self) -> Result<(), String> {
        self.check_cooling()?;
        let state = self.control.state.clone();
        let group = &state.map().groups[&self.place_of(crate::workload::key(0)).0];
        let Some(code) = state.map().pools[&group.id.pool()].code else { return Ok(()) };
        let mut keepers = group.keepers.clone();
        for _ in 0..code.parity {
            let host = host_of(keepers.swap_remove(self.random.index(keepers.len())).node);
            self.log(|| format!("host {host} is unreachable as a keeper"));
            self.hosts[host].keeper_muted_until = u64::MAX;
        }
        self.submit_reads();
        self.submit_snapshot_reads();
        self.run_until(SETTLE_MAX, |world| world.gateways.oldest().is_none())?;
        self.hosts.iter_mut().for_each(|host| host.keeper_muted_until = 0);
        self.count("all data read without m keepers");
        Ok(())
    }

    /// Adds the counters of a data process that ends to the summary.
    pub fn count_cold_work(&mut self, process: &Process) {
        let counters = process.driver.replication.status().counters;
        let all = [
            ("units cooled", counters.cooled_units),
            (
                "units interleaved",
                process.driver.stores().map(|store| store.status().counters.interleaved_units).sum(),
            ),
            ("units warmed", counters.warmed_units),
            ("units decoded", counters.decoded_units),
            ("reads from keepers", counters.cold_reads),
            ("fragments rebuilt", counters.rebuilt_fragments),
            ("fragments dropped", counters.dropped_fragments),
        ];
        for (work, count) in all.into_iter().filter(|(_, count)| *count > 0) {
            *self.cold_work.entry(work).or_default() += count;
        }
    }

    /// Counts the kind of this run, for the summary.
    pub fn count_cold_plan(&mut self) {
        let Some(cold) = self.plan.cold else { return };
        self.count("run with cold data");
        for code in cold.codes.into_iter().flatten() {
            self.count_once(match (code.data, code.parity) {
                (2, 1) => "run with 2+1",
                (2, _) => "run with 2+2",
                (4, 1) => "run with 4+1",
                (4, _) => "run with 4+2",
                _ => "run with plain copies in a tier",
            });
        }
        if self.plan.packs() {
            self.count("run with cold data that packs, encrypts and caches");
        }
        if self.plan.is_short_of_space() {
            self.count("run with cold data in nearly full stores");
        }
    }
}
