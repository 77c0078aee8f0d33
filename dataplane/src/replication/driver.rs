//! Driver: connects replication with the stores of one shard.
//!
//! The driver carries out replication's actions on stores, and passes the stores' events to replication.
//! All other actions leave the driver as [`Output`].
//! `shard` carries outputs out with real sockets and devices; the simulator uses simulated ones.
//!
//! Invariants
//! - The actions of one call are carried out, in order, before the next call.
//! - After a store refuses a record, it gets no later record of the same group and call.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use imbl::ordmap::DiffItem;
use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{Epoch, GroupId, Lineage, MapVersion, NodeId, PoolId, StoreId};
use xsan_formats::map::ClusterMap;
use xsan_formats::proto::UsageRequest;

use super::action::{Action, Change, GroupOperation, Reply, RequestId, Served};
use super::context::Stores;
use super::group::Group;
use super::usage::{Usage, UsagePart};
use super::{Origin, RecoveredGroup, Replication};
use crate::io::{DiskAction, DiskCompletion};
use crate::net::frame::Frame;
use crate::store::{LineagePolicy, Recovered, Refused, Store, StoreEvent, StoreView, Withdrawn};

/// Token of the flush at a clean stop. Replication's tokens count from 1 and never reach it.
const STOP_TOKEN: u64 = u64::MAX;

/// An action for the shard or the simulator, to be carried out in order. [`Action`] describes most of them.
#[derive(Debug)]
pub enum Output {
    Send {
        to: NodeId,
        frame: Frame,
    },
    AskKeeper {
        node: NodeId,
        store: StoreId,
        frame: Frame,
    },
    KeeperReply {
        to: Origin,
        frame: Frame,
    },
    CancelSends {
        to: NodeId,
        group: GroupId,
    },
    Complete {
        request: RequestId,
        result: Result<Reply, Code>,
        served: Served,
    },
    Place {
        group: GroupId,
        token: u64,
        operation: GroupOperation,
    },
    Propose {
        group: GroupId,
        epoch: Epoch,
        node: NodeId,
        change: Change,
    },
    /// The store has failed and accepts no more records.
    StoreFailed(StoreId),
    /// The store is stopped: all its durable entries are on stable media, or it has failed.
    StoreStopped(StoreId),
}

#[derive(Debug)]
pub struct Driver {
    pub replication: Replication,
    stores: StoreTable,
    usage: Usage,
    /// Stores whose failure was reported.
    failed: BTreeSet<StoreId>,
    /// Stores whose devices are removed or disconnected. They stay in the table, because replication may still name them.
    closed: BTreeSet<StoreId>,
    /// The map whose policies the stores have.
    map: ClusterMap,
    /// The last map that has taken data from all stores. See `note_departure`.
    departure: MapVersion,
    /// Stores that a clean stop still waits for.
    stopping: BTreeSet<StoreId>,
    /// These lists are empty between calls. They only keep their memory.
    actions: Vec<Action>,
    events: Vec<StoreEvent>,
    operations: Vec<DiskAction>,
}

/// The stores of the shard.
#[derive(Debug, Default)]
pub struct StoreTable(BTreeMap<StoreId, Store>);

impl StoreTable {
    /// # Panics
    /// If the shard does not own the store. Replication uses only stores that it was given.
    fn get(&mut self, id: StoreId) -> &mut Store {
        self.0.get_mut(&id).expect("replication names only this shard's stores")
    }
}

impl Stores for StoreTable {
    fn view(&self, id: StoreId) -> &dyn StoreView {
        &self.0[&id]
    }
}

impl Driver {
    pub fn new(replication: Replication) -> Self {
        Self {
            replication,
            stores: StoreTable::default(),
            usage: Usage::default(),
            failed: BTreeSet::new(),
            closed: BTreeSet::new(),
            map: ClusterMap::default(),
            departure: MapVersion(0),
            stopping: BTreeSet::new(),
            actions: Vec::new(),
            events: Vec::new(),
            operations: Vec::new(),
        }
    }

    /// Adds a store with the groups that it recovered. It may replace a closed one: see `absence`.
    pub fn add_store(&mut self, mut store: Store, recovered: Recovered) {
        for (lineage, policy) in changed_policies(&ClusterMap::default(), &self.map) {
            store.set_policy(lineage, policy);
        }
        if self.map.feature_level >= FeatureLevel::CHANGE_LOG {
            store.use_change_log();
        }
        store.use_layers(&self.map);
        store.expect_cold_data(has_codes(&self.map));
        store.expect_partial_units(self.map.feature_level >= FeatureLevel::PARTIAL_UNITS);
        let groups = recovered.groups.into_iter().map(|group| RecoveredGroup {
            group: group.group,
            tail: group.tail,
            pending: group.pending,
        });
        store.record_growth();
        self.failed.remove(&store.id());
        self.closed.remove(&store.id());
        self.replication.add_store(store.id(), groups.collect(), recovered.damaged);
        self.stores.0.insert(store.id(), store);
    }

    /// Stops a store that holds no replica.
    pub fn close_store(&mut self, store: StoreId) {
        self.replication.stop_using(store);
        self.stores.get(store).close();
        self.failed.insert(store);
        self.closed.insert(store);
    }

    /// Lets the stores use the formats of the cluster's feature level, and the policies of its volumes.
    pub fn use_map(&mut self, map: &ClusterMap) {
        if map.feature_level >= FeatureLevel::CHANGE_LOG {
            self.stores.0.values_mut().for_each(Store::use_change_log);
        }
        for (lineage, policy) in changed_policies(&self.map, map) {
            self.stores.0.values_mut().for_each(|store| store.set_policy(lineage, policy.clone()));
        }
        for store in self.stores.0.values_mut() {
            store.use_layers(map);
            store.expect_cold_data(has_codes(map));
            store.expect_partial_units(map.feature_level >= FeatureLevel::PARTIAL_UNITS);
        }
        if map.feature_level >= FeatureLevel::SAFE_DEFAULTS {
            self.departure = map
                .moves
                .values()
                .map(|one| one.since)
                .fold(map.last_drop.max(self.departure), MapVersion::max);
        }
        self.map = map.clone();
        self.note_departure();
    }

    /// A move, a deletion and a shrink take data away. With an older map, a deleted snapshot would even read that of the next one.
    fn note_departure(&mut self) {
        if self.departure > MapVersion(0) {
            self.stores.0.values_mut().for_each(|store| store.maybe_note_departure(self.departure));
        }
    }

    /// For changes of a store that do not concern replication.
    pub fn store_mut(&mut self, store: StoreId) -> &mut Store {
        self.stores.get(store)
    }

    /// The groups of a pool that this node leads and that need no flush.
    pub fn flushed_groups(&mut self, pool: PoolId, now_ns: u64) -> Vec<GroupId> {
        self.replication.flushed_groups(pool, &self.stores, now_ns)
    }

    /// The groups of a pool that this shard leads.
    pub fn led_groups(&self, pool: PoolId) -> Vec<GroupId> {
        let led = self.replication.groups.iter().filter(|(_, group)| matches!(group, Group::Primary(_)));
        led.map(|(id, _)| *id).filter(|id| id.pool() == pool).collect()
    }

    /// Asks for the space of volumes and snapshots. `count_usage` returns the answer.
    pub fn request_usage(&mut self, request: (u64, UsageRequest), now_ns: u64) {
        let led = self.replication.groups.iter().filter(|(_, group)| matches!(group, Group::Primary(_)));
        self.usage.on_request(request, led.map(|(id, _)| *id), now_ns);
    }

    /// Does one slice of counting. Returns a part of an answer, and the time until the next slice if work is left.
    pub fn count_usage(&mut self, now_ns: u64) -> (Option<UsagePart>, Option<u64>) {
        self.take_growth();
        let led = |id| match self.replication.groups.get(&id)? {
            group @ Group::Primary(_) => self.stores.0.get(&group.replica().store),
            Group::Follower(_) => None,
        };
        let part = self.usage.work(&self.replication.shared.lineages, &led, now_ns);
        (part, self.usage.wait_ns(now_ns))
    }

    pub fn stores(&self) -> impl Iterator<Item = &Store> {
        self.stores.0.values().filter(|store| !self.closed.contains(&store.id()))
    }

    pub fn store(&self, id: StoreId) -> Option<&Store> {
        self.stores.0.get(&id)
    }

    /// Calls replication and carries out its actions on stores.
    /// Refused and withdrawn records cause further calls, until no store action remains.
    pub fn call(
        &mut self,
        now_ns: u64,
        out: &mut Vec<Output>,
        call: impl FnOnce(&mut Replication, &StoreTable, u64, &mut Vec<Action>),
    ) {
        let mut actions = std::mem::take(&mut self.actions);
        let (mut refused, mut withdrawn) = (VecDeque::new(), Vec::new());
        call(&mut self.replication, &self.stores, now_ns, &mut actions);
        loop {
            for action in actions.drain(..) {
                self.carry_out(action, &mut refused, &mut withdrawn, out);
            }
            if !withdrawn.is_empty() {
                let withdrawn = std::mem::take(&mut withdrawn);
                self.replication.on_withdrawn(withdrawn, &self.stores, now_ns, &mut actions);
                continue;
            }
            let Some((store, Refused { record, error })) = refused.pop_front() else { break };
            self.replication.on_append_refused(store, *record, error, &self.stores, now_ns, &mut actions);
        }
        self.actions = actions;
    }

    fn carry_out(
        &mut self,
        action: Action,
        refused: &mut VecDeque<(StoreId, Refused)>,
        withdrawn: &mut Vec<(GroupId, Withdrawn)>,
        out: &mut Vec<Output>,
    ) {
        match action {
            Action::Append { store, record } => {
                let record = record.into_inner();
                let group = record.group();
                let is_same_group =
                    |(of, earlier): &&(StoreId, Refused)| *of == store && earlier.record.group() == group;
                let result = match refused.iter().find(is_same_group) {
                    Some((_, earlier)) => Err(Refused { record: Box::new(record), error: earlier.error }),
                    None => self.stores.get(store).append(record),
                };
                refused.extend(result.err().map(|refusal| (store, refusal)));
            }
            Action::Withdraw { store, group } => {
                withdrawn.push((group, self.stores.get(store).withdraw(group)));
            }
            Action::NoteDeparture { store, map } => self.stores.get(store).maybe_note_departure(map),
            Action::Apply { store, group, through } => self.stores.get(store).apply(group, through),
            Action::Read { store, token, client, group, key, pages, buffer, is_part } => {
                self.stores.get(store).read_part(token, client, (group, key, pages), buffer, is_part);
            }
            Action::Flush { store, token } => self.stores.get(store).flush(token),
            Action::Repair { store, token, group, key, pages, data } => {
                self.stores.get(store).repair(token, group, key, pages, data);
            }
            Action::Send { to, frame } => out.push(Output::Send { to, frame }),
            Action::AskKeeper { node, store, frame } => out.push(Output::AskKeeper { node, store, frame }),
            Action::KeeperReply { to, frame } => out.push(Output::KeeperReply { to, frame }),
            Action::CancelSends { to, group } => out.push(Output::CancelSends { to, group }),
            Action::Complete { request, result, served } => {
                out.push(Output::Complete { request, result, served });
            }
            Action::Place { group, token, operation } => out.push(Output::Place { group, token, operation }),
            Action::Propose { group, epoch, node, change } => {
                out.push(Output::Propose { group, epoch, node, change });
            }
        }
    }

    pub fn on_tick(&mut self, now_ns: u64, out: &mut Vec<Output>) {
        self.stores.0.values_mut().for_each(|store| store.tick(now_ns));
        // A full journal may have refused the note.
        self.note_departure();
        self.call(now_ns, out, |replication, stores, now, out| replication.on_tick(now, stores, out));
    }

    /// Whether replication or a store has work that needs regular ticks. Valid after `end_turn`.
    pub fn needs_ticks(&self) -> bool {
        self.replication.needs_ticks() || self.stores().any(Store::needs_ticks)
    }

    /// A device operation of `store` ended. `end_turn` continues the work that waited for it.
    pub fn on_disk(&mut self, store: StoreId, completion: DiskCompletion) {
        self.stores.get(store).on_disk(completion);
    }

    /// Ends a turn: handles the stores' events, and returns all device operations of the turn.
    pub fn end_turn(
        &mut self,
        now_ns: u64,
        operations: &mut Vec<(StoreId, DiskAction)>,
        out: &mut Vec<Output>,
    ) {
        self.take_events(now_ns, out);
        while self.replication.has_deferred() {
            self.call(now_ns, out, |replication, stores, now, out| replication.on_tick(now, stores, out));
        }
        for (id, store) in &mut self.stores.0 {
            store.tick(now_ns);
            store.end_turn(&mut self.operations);
            operations.extend(self.operations.drain(..).map(|operation| (*id, operation)));
        }
        let has_changed =
            |store: &&Store| store.hanging_device().is_some() != self.replication.hangs(store.id());
        if let Some(store) = self.stores.0.values().find(has_changed).map(Store::id) {
            self.call(now_ns, out, |replication, stores, now, out| {
                replication.on_hanging_changed(store, stores, now, out);
            });
        }
        // `Store::end_turn` completes reads of pages that are in memory.
        self.take_events(now_ns, out);
        self.take_growth();
    }

    fn take_growth(&mut self) {
        for (id, store) in &mut self.stores.0 {
            let in_use = store.take_growth().filter(|(group, ..)| self.replication.is_in(*group, *id));
            in_use.for_each(|(group, key, units)| self.usage.on_growth(group, key, units));
        }
        self.usage.forget_deleted(&self.replication.shared.lineages);
    }

    /// Passes the stores' events to replication until no store has another one.
    fn take_events(&mut self, now_ns: u64, out: &mut Vec<Output>) {
        if !self.stores.0.values().any(Store::has_events) {
            return;
        }
        let mut events = std::mem::take(&mut self.events);
        let mut next = self.stores.0.keys().next().copied();
        while let Some(id) = next {
            next = self.stores.0.range((Bound::Excluded(id), Bound::Unbounded)).next().map(|(id, _)| *id);
            loop {
                self.stores.get(id).take_events(&mut events);
                if events.is_empty() {
                    break;
                }
                for event in events.drain(..) {
                    self.on_store_event(id, event, now_ns, out);
                }
            }
        }
        self.events = events;
    }

    fn on_store_event(&mut self, store: StoreId, event: StoreEvent, now_ns: u64, out: &mut Vec<Output>) {
        match event {
            StoreEvent::Flushed { token: STOP_TOKEN } => return self.on_stopped(store, out),
            StoreEvent::Failed => {
                self.failed.insert(store);
                out.push(Output::StoreFailed(store));
                self.on_stopped(store, out);
            }
            _ => {}
        }
        self.call(now_ns, out, |replication, stores, now, out| {
            replication.on_store_event(store, event, stores, now, out);
        });
    }

    /// Begins a clean stop. Every store ends with `StoreStopped`, even if it has failed or fails now.
    pub fn stop(&mut self, out: &mut Vec<Output>) {
        for (id, store) in self.stores.0.iter_mut().filter(|(id, _)| !self.closed.contains(id)) {
            self.stopping.insert(*id);
            store.flush_last(STOP_TOKEN);
        }
        // A store whose failure is not reported yet stops only after that report.
        for id in self.failed.clone() {
            self.on_stopped(id, out);
        }
    }

    fn on_stopped(&mut self, store: StoreId, out: &mut Vec<Output>) {
        if self.stopping.remove(&store) {
            out.push(Output::StoreStopped(store));
        }
    }
}

fn has_codes(map: &ClusterMap) -> bool {
    map.pools.values().any(|pool| pool.code.is_some())
}

/// The policies of the lineages whose volumes or moves differ between two maps.
fn changed_policies(before: &ClusterMap, map: &ClusterMap) -> impl Iterator<Item = (Lineage, LineagePolicy)> {
    let changes = map.volumes.changes_since(&before.volumes);
    let changes = changes.filter(|(old, new)| LineagePolicy::may_change(map, *old, *new));
    let volumes = changes.flat_map(|(old, new)| old.into_iter().chain(new));
    let mut lineages: BTreeSet<Lineage> = volumes.map(|volume| volume.lineage).collect();
    for item in before.moves.diff(&map.moves) {
        let (DiffItem::Add(from, one)
        | DiffItem::Update { new: (from, one), .. }
        | DiffItem::Remove(from, one)) = item;
        lineages.extend([*from, one.to]);
    }
    let copies = Vec::from_iter(lineages.iter().filter_map(|lineage| Some(map.moves.get(lineage)?.to)));
    lineages.into_iter().chain(copies).map(|lineage| (lineage, LineagePolicy::of(map, lineage)))
}
