//! Events: a record for operators of changes in the cluster, such as a node that went down.
//!
//! `controller` compares the cluster's state before each plan and records the changes while this node leads.
//! `event_file` saves the events. `xsan-cli events` asks all nodes and merges their events, sorted by time.
//! Decisions never depend on events.
//!
//! Each node keeps the events that it recorded, in a file of its own.
//! New events are saved within two seconds, and also at a clean stop.
//! A summary that only grew is saved within a minute.
//!
//! Invariants
//! - At most `EVENTS_MAX` events are kept. The oldest are dropped first.
//!
//! Limits
//! - Two leaders may both record one incident, for example a node that died during an election.
//! - Times come from the clocks of different nodes. `health` reports `CLOCK_SKEW`.
//! - A node that is killed loses the events of its last seconds.
//! - The events of a removed node are gone. The log files of the nodes still have them.
//!
//! Rejected
//! - The leader's memory alone: every fail-over and upgrade would lose the events.
//! - Events in Raft: each event would add a commit while groups are reconfigured, and need a quorum.
//! - An immediate save of each event: its flush would delay those of Raft's log.

mod guests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use xsan_control_core::lease::Health;
use xsan_control_core::state::distrust::Distrust;
use xsan_control_core::state::guests::Guests;
use xsan_control_core::state::{ClusterState, Departure};
use xsan_protocol::ids::{GroupId, MapVersion, NodeId, StoreId, VolumeId};
use xsan_protocol::map::Group;
use xsan_protocol::objects::describe_volume;
use xsan_protocol::proto;
use xsan_protocol::proto::{ScrubFindings, StoreKind};

/// The number of events that are kept and listed: weeks of a quiet cluster, and a few hundred KiB.
pub const EVENTS_MAX: usize = 1000;
/// Changes of groups within this time become one event, unless another event comes between them.
/// Without summaries, a long resync would push its own cause out of the list.
const SUMMARY_MS: u64 = 600_000;
const LINKS_NAMED_MAX: usize = 8;
const RECONFIGURED: &str = "groups-reconfigured";

#[derive(Debug, Default)]
pub struct EventLog {
    events: VecDeque<proto::Event>,
    /// The open summary: when it began, and how many groups it counts.
    summary: Option<(u64, u64)>,
    unsaved: Unsaved,
}

/// Changes since the events were last saved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Unsaved {
    #[default]
    Nothing,
    /// Only the count of a summary has grown, which is not worth a flush each time.
    Summary,
    Events,
}

impl EventLog {
    /// Returns a log that continues after `events`, which an earlier process saved.
    pub fn after(events: Vec<proto::Event>) -> Self {
        let surplus = events.len().saturating_sub(EVENTS_MAX);
        Self { events: events.into_iter().skip(surplus).collect(), ..Self::default() }
    }

    /// Returns all events if there are unsaved ones. The caller must save them.
    ///
    /// A summary that has only grown counts as unsaved if `summaries` is set.
    pub fn take_unsaved(&mut self, summaries: bool) -> Option<Vec<proto::Event>> {
        let least = if summaries { Unsaved::Summary } else { Unsaved::Events };
        if self.unsaved < least {
            return None;
        }
        self.unsaved = Unsaved::Nothing;
        Some(self.list())
    }

    /// Marks the events as unsaved again, after the caller failed to save them.
    pub fn save_failed(&mut self) {
        self.unsaved = Unsaved::Events;
    }

    pub fn add(&mut self, unix_ms: u64, kind: &str, object: String, message: String) {
        tracing::info!(kind, object, "{message}");
        if self.events.len() == EVENTS_MAX {
            self.events.pop_front();
        }
        let kind = kind.to_owned();
        self.events.push_back(proto::Event { unix_ms, kind, object, message, ..Default::default() });
        self.summary = None;
        self.unsaved = Unsaved::Events;
    }

    /// Records that groups have changed.
    ///
    /// The groups are added to the last event if that is a summary less than `SUMMARY_MS` old.
    pub fn reconfigured(&mut self, unix_ms: u64, groups: u64) {
        if let Some((since, so_far)) = self.summary
            && let ms = unix_ms.saturating_sub(since)
            && ms < SUMMARY_MS
            && let Some(last) = self.events.back_mut()
        {
            self.summary = Some((since, so_far + groups));
            last.message = changes(so_far + groups, ms);
            self.unsaved = self.unsaved.max(Unsaved::Summary);
            return;
        }
        self.add(unix_ms, RECONFIGURED, "groups".to_owned(), changes(groups, 0));
        self.summary = Some((unix_ms, groups));
    }

    /// Returns all events, oldest first.
    pub fn list(&self) -> Vec<proto::Event> {
        self.events.iter().cloned().collect()
    }
}

fn changes(count: u64, ms: u64) -> String {
    let what = if count == 1 { "change of a group" } else { "changes of groups" };
    match ms.div_ceil(1000) {
        0 => format!("{count} {what}"),
        s => format!("{count} {what} within {s} s"),
    }
}

/// The state of a node when it was last compared.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ObservedNode {
    name: String,
    up: Option<bool>,
    maintenance: bool,
    slow: bool,
    departure: Departure,
    failed: BTreeSet<StoreId>,
    /// The device of each store. `None`: the node has not opened them yet.
    devices: Option<BTreeMap<StoreId, String>>,
    is_damaged: bool,
}

/// Finds changes of the cluster between two calls, within one term of leadership.
#[derive(Debug, Default)]
pub struct Observer {
    distrust: Option<Distrust>,
    guests: Guests,
    nodes: Option<BTreeMap<NodeId, ObservedNode>>,
    /// The state whose groups were last compared.
    version: Option<MapVersion>,
    learners: usize,
    /// The number of lost groups of each volume that has some.
    losses: Option<BTreeMap<VolumeId, usize>>,
    scrubs: Option<ObservedScrubs>,
    /// The name and id of each file system, by its data volume. A rollback changes only the id.
    file_systems: Option<BTreeMap<u32, (String, u64)>>,
    /// The prefixes of the quotas that are used up.
    full_quotas: Option<BTreeSet<String>>,
}

/// The state of all scrubs when they were last compared.
#[derive(Debug, Default)]
struct ObservedScrubs {
    /// When the last scrub of each group ended.
    ended: BTreeMap<GroupId, u64>,
    /// The number of groups with a requested scrub that has not ended.
    requested: usize,
    /// The sum of the findings since scrubs were last requested.
    sum: ScrubFindings,
    groups: usize,
}

/// Records the sources of backups that were renamed or deleted after the map `earlier`.
fn look_at_schedules(unix_ms: u64, state: &ClusterState, earlier: MapVersion, log: &mut EventLog) {
    for schedule in &state.catalog().backups {
        let object = format!("backup schedule {}", schedule.name());
        for former in schedule.former.iter().filter(|former| former.version > earlier.0) {
            let (kind, what) = match former.new_name.as_str() {
                "" => {
                    ("backup-source-deleted", format!("no longer saves {}, which was deleted", former.name))
                }
                name if !schedule.plan.as_ref().is_some_and(|plan| plan.covers(name)) => (
                    "backup-source-left",
                    format!("no longer saves {}, which is now named {name}", former.name),
                ),
                name => ("backup-source-renamed", format!("saves {} under its new name {name}", former.name)),
            };
            log.add(unix_ms, kind, object.clone(), format!("{object} {what}"));
        }
    }
}

impl Observer {
    /// Compares the cluster with the last call and records the changes. The first call only stores the state.
    pub fn look(
        &mut self,
        unix_ms: u64,
        state: &ClusterState,
        health: impl Fn(NodeId) -> Health,
        slow: &BTreeSet<NodeId>,
        log: &mut EventLog,
    ) {
        let earlier = self.nodes.take();
        let mut nodes = BTreeMap::new();
        for node in state.map().nodes.values() {
            let before = earlier.as_ref().and_then(|earlier| earlier.get(&node.id));
            let stores = node.data.iter().flat_map(|data| &data.stores);
            let seen = ObservedNode {
                name: node.name.clone(),
                up: match health(node.id) {
                    Health::Up => Some(true),
                    Health::Gone => Some(false),
                    Health::Assumed => before.and_then(|before| before.up),
                },
                maintenance: state.nodes().is_in_maintenance(node.id),
                slow: slow.contains(&node.id),
                departure: state.nodes().departure(node.id),
                is_damaged: state.nodes().has_damage(node.id),
                devices: match node.data.as_ref().is_some_and(|data| !data.opens_stores) {
                    true => Some(stores.clone().map(|store| (store.id, store.device.clone())).collect()),
                    false => before.and_then(|before| before.devices.clone()),
                },
                failed: stores.filter(|store| store.failed).map(|store| store.id).collect(),
            };
            match (before, &earlier) {
                (Some(before), _) => compare(unix_ms, before, &seen, log),
                (None, Some(_)) => record(unix_ms, &seen, "node-joined", "joined the cluster", log),
                (None, None) => {}
            }
            // A leader that has stopped cleanly is down already at the first look of its successor.
            if before.is_none_or(|before| before.up != Some(false)) && seen.up == Some(false) {
                guests::on_node_down(unix_ms, state, node.id, log);
            }
            nodes.insert(node.id, seen);
        }
        for (id, seen) in earlier.iter().flatten() {
            if !nodes.contains_key(id) {
                record(unix_ms, seen, "node-removed", "left the cluster", log);
            }
        }
        self.nodes = Some(nodes);
        // Groups change only with the version of the state.
        let earlier = self.version.replace(state.version());
        if earlier != Some(state.version()) {
            look_at_schedules(unix_ms, state, earlier.unwrap_or(state.version()), log);
            guests::compare(
                unix_ms,
                &std::mem::replace(&mut self.guests, state.guests().clone()),
                state,
                log,
            );
            self.look_at_links(unix_ms, state, log);
            self.look_at_losses(unix_ms, state, log);
            self.look_at_learners(unix_ms, state, health, log);
            self.look_at_scrubs(unix_ms, state, log);
            self.look_at_file_systems(unix_ms, state, log);
            self.look_at_quotas(unix_ms, state, log);
        }
    }

    fn look_at_quotas(&mut self, unix_ms: u64, state: &ClusterState, log: &mut EventLog) {
        let full = state.catalog().quotas.iter().filter(|quota| quota.is_full);
        let present = BTreeSet::from_iter(full.map(|quota| quota.prefix.clone()));
        let Some(earlier) = self.full_quotas.replace(present.clone()) else { return };
        for prefix in earlier.symmetric_difference(&present) {
            let (kind, what) = match present.contains(prefix) {
                true => ("quota-full", "is used up, so its writes fail"),
                false => ("quota-free", "allows writes again"),
            };
            log.add(unix_ms, kind, format!("quota {prefix}"), format!("quota {prefix} {what}"));
        }
    }

    fn look_at_links(&mut self, unix_ms: u64, state: &ClusterState, log: &mut EventLog) {
        let present = state.distrust();
        let Some(earlier) = self.distrust.replace(present.clone()) else { return };
        let pairs = |distrust: &Distrust| {
            BTreeSet::from_iter(
                distrust.links.iter().map(|link| (link.from.min(link.to), link.from.max(link.to))),
            )
        };
        let (before, now) = (pairs(&earlier), pairs(present));
        for (kind, changed, what) in [
            ("links-broken", &now - &before, "are avoided"),
            ("links-trusted", &before - &now, "are used again"),
        ] {
            let name = |(one, other): &(NodeId, NodeId)| {
                format!("{} and {}", state.node_name(*one), state.node_name(*other))
            };
            let named = Vec::from_iter(changed.iter().take(LINKS_NAMED_MAX).map(name)).join(", ");
            let more = if changed.len() > LINKS_NAMED_MAX { ", and more," } else { "" };
            if !changed.is_empty() {
                log.add(
                    unix_ms,
                    kind,
                    "network".to_owned(),
                    format!("the links between {named}{more} {what}"),
                );
            }
        }
        for node in earlier.isolated.symmetric_difference(&present.isolated) {
            let object = format!("node {}", state.node_name(*node));
            let (kind, what) = match present.isolated.contains(node) {
                true => ("node-isolated", "is set aside because of broken links"),
                false => ("node-readmitted", "is no longer set aside"),
            };
            log.add(unix_ms, kind, object.clone(), format!("{object} {what}"));
        }
    }

    fn look_at_losses(&mut self, unix_ms: u64, state: &ClusterState, log: &mut EventLog) {
        let hit = state.map().volumes.writable().filter(|volume| !volume.lost_groups.is_empty());
        let present =
            BTreeMap::from_iter(hit.map(|volume| (volume.id, state.map().lost_groups(volume).len())));
        let Some(earlier) = self.losses.replace(present.clone()) else { return };
        for (id, groups) in present.into_iter().filter(|(id, groups)| earlier.get(id) < Some(groups)) {
            let object = describe_volume(&state.map().volumes[&id].name);
            log.add(
                unix_ms,
                "data-lost",
                object.clone(),
                format!("{object} has lost its data in {groups} groups"),
            );
        }
    }

    fn look_at_file_systems(&mut self, unix_ms: u64, state: &ClusterState, log: &mut EventLog) {
        let stores = state.catalog().stores.iter();
        let stores = stores.filter(|store| store.kind() == StoreKind::Files && !store.is_snapshot());
        let present =
            BTreeMap::from_iter(stores.map(|store| (store.data_volume, (store.describe(), store.id))));
        let Some(mut earlier) = self.file_systems.replace(present.clone()) else { return };
        let mut add =
            |kind, object: String, what| log.add(unix_ms, kind, object.clone(), format!("{object} {what}"));
        for (volume, (object, id)) in present {
            match earlier.remove(&volume) {
                None => add("fs-created", object, "was created"),
                Some((_, before)) if before != id => {
                    add("fs-rolled-back", object, "was rolled back to a snapshot")
                }
                Some(_) => {}
            }
        }
        earlier.into_values().for_each(|(object, _)| add("fs-deleted", object, "was deleted"));
    }

    fn look_at_learners(
        &mut self,
        unix_ms: u64,
        state: &ClusterState,
        health: impl Fn(NodeId) -> Health,
        log: &mut EventLog,
    ) {
        let is_copying = |group: &&Group| {
            group.learners().count() > 0 || group.keepers.iter().any(|keeper| keeper.is_incoming)
        };
        let learners = state.map().groups.values().filter(is_copying).count();
        if learners == 0 && self.learners > 0 {
            let map = state.map();
            let is_short = |group: &&Group| {
                map.pools
                    .get(&group.id.pool())
                    .is_some_and(|pool| group.acting().count() < pool.replica_count.into())
            };
            let mut message = match map.groups.values().filter(is_short).count() {
                0 => "every replica is up to date".to_owned(),
                short => format!(
                    "no replica is being copied now, but replicas are missing in {short} of {} groups",
                    map.groups.len()
                ),
            };
            let lacking = state.groups().filter(|(pool, group)| {
                let live = state.working_keepers(group).filter(|keeper| health(keeper.node) != Health::Gone);
                pool.code.is_some_and(|code| live.count() < code.width().into())
            });
            if let lacking @ 1.. = lacking.count() {
                message += &format!("; keepers are missing in {lacking} groups");
            }
            if let hit @ 1.. = self.losses.as_ref().map_or(0, BTreeMap::len) {
                message += &format!("; {hit} volumes have lost data");
            }
            log.add(unix_ms, "resync-finished", "groups".to_owned(), message);
        }
        self.learners = learners;
    }

    fn look_at_scrubs(&mut self, unix_ms: u64, state: &ClusterState, log: &mut EventLog) {
        let requested =
            state.groups().filter(|(_, group)| state.histories().scrubs(group.id).request.is_some()).count();
        let first = self.scrubs.is_none();
        let seen = self.scrubs.get_or_insert_default();
        if !first && seen.requested == 0 && requested > 0 {
            let message = format!("a scrub of {requested} groups was requested");
            log.add(unix_ms, "scrub-started", "groups".to_owned(), message);
            (seen.sum, seen.groups) = (ScrubFindings::default(), 0);
        }
        for (_, group) in state.groups() {
            let Some(last) = state.histories().scrubs(group.id).last() else { continue };
            let news = seen.ended.insert(group.id, last.unix_ms) != Some(last.unix_ms);
            let found = last.findings.unwrap_or_default();
            if first || !news {
                continue;
            }
            seen.groups += 1;
            seen.sum.damaged_pages += found.damaged_pages;
            seen.sum.mended_pages += found.mended_pages;
            seen.sum.lost_pages += found.lost_pages;
            seen.sum.differences += found.differences;
            let is_unrepaired = found.lost_pages > 0 || found.mended_pages < found.damaged_pages;
            let kind = match found {
                found if is_unrepaired || found.differences > 0 => "scrub-errors",
                found if found.damaged_pages > 0 => "scrub-repaired",
                _ => continue,
            };
            log.add(unix_ms, kind, format!("group {}", group.id), scrub_findings(&found));
        }
        if !first && seen.requested > 0 && requested == 0 {
            let message = format!("{} groups were scrubbed: {}", seen.groups, scrub_findings(&seen.sum));
            log.add(unix_ms, "scrub-ended", "groups".to_owned(), message);
        }
        seen.requested = requested;
        seen.ended.retain(|group, _| state.map().pools.contains_key(&group.pool()));
    }
}

/// `2 pages damaged, 2 repaired, 0 lost, 0 units differ`.
fn scrub_findings(found: &ScrubFindings) -> String {
    let ScrubFindings { damaged_pages, mended_pages, lost_pages, differences, .. } = found;
    format!(
        "{damaged_pages} pages damaged, {mended_pages} repaired, {lost_pages} lost, {differences} units differ"
    )
}

fn record(unix_ms: u64, node: &ObservedNode, kind: &str, what: &str, log: &mut EventLog) {
    log.add(unix_ms, kind, format!("node {}", node.name), format!("node {} {what}", node.name));
}

fn compare(unix_ms: u64, before: &ObservedNode, now: &ObservedNode, log: &mut EventLog) {
    match (before.up, now.up) {
        (Some(true) | None, Some(false)) => {
            record(unix_ms, now, "node-down", "is down: it has no lease", log)
        }
        (Some(false), Some(true)) => record(unix_ms, now, "node-up", "is up", log),
        _ => {}
    }
    match (before.maintenance, now.maintenance) {
        (false, true) => record(unix_ms, now, "maintenance-on", "is in maintenance", log),
        (true, false) => record(unix_ms, now, "maintenance-off", "is no longer in maintenance", log),
        _ => {}
    }
    match (before.slow, now.slow) {
        (false, true) => record(unix_ms, now, "node-slow", "is far slower than its peers", log),
        (true, false) => record(unix_ms, now, "node-slow-ended", "keeps up with its peers again", log),
        _ => {}
    }
    if before.departure != now.departure {
        let (kind, what) = match now.departure {
            Departure::Stays => ("node-stays", "stays: its removal was cancelled"),
            Departure::Leaving => ("node-leaving", "is being removed"),
            Departure::Lost => ("node-given-up", "was declared lost and is being removed"),
        };
        record(unix_ms, now, kind, what, log);
    }
    if now.is_damaged && !before.is_damaged {
        let what = "has a store that lost data or is an older copy; the other replicas replace its data";
        record(unix_ms, now, "store-damaged", what, log);
    }
    // A device with several stores gets one event for all of them.
    let device_of = |store: &StoreId| now.devices.as_ref()?.get(store);
    let mut reported = BTreeSet::from_iter(before.failed.iter().filter_map(device_of));
    for store in now.failed.difference(&before.failed) {
        if device_of(store).is_none_or(|device| reported.insert(device)) {
            let place = device_of(store).map(|device| format!(", on {device}")).unwrap_or_default();
            record(unix_ms, now, "store-failed", &format!("has a failed store, {store}{place}"), log);
        }
    }
    let Some((old, new)) = before.devices.as_ref().zip(now.devices.as_ref()) else { return };
    for (kind, verb, these, others) in
        [("store-closed", "no longer has", old, new), ("store-opened", "now has", new, old)]
    {
        let staying = these.iter().filter(|(store, _)| others.contains_key(store));
        let mut reported = BTreeSet::from_iter(staying.map(|(_, device)| device));
        for (store, device) in these.iter().filter(|(_, device)| reported.insert(device)) {
            record(unix_ms, now, kind, &format!("{verb} store {store} on {device}"), log);
        }
    }
}

#[cfg(test)]
mod tests;
