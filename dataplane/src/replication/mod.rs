//! Replication: every group of one shard, as one deterministic state machine.
//!
//! Takes requests, frames, store events, maps and ticks. Appends [`Action`]s, which the shard carries out in order.
//! Reads no clock, socket or file. Knows no volume and no gateway.
//! `group` says which part this node has in a group: see `primary` and `follower`.
//! `cold` and `keeper` are the two sides of cold data.
//!
//! Contract with the shard
//! - The shard carries out all actions of one call, in order, before the next call.
//! - When a store refuses a record, the shard skips the later records of the same group in the same `out`.
//!   All of them, in order, go to [`Replication::on_append_refused`].
//! - Frames of one group to one node travel in order, on one connection.
//!   Frames are lost only when it breaks (see [`Replication::on_peer_lost`] and [`Replication::on_peer_up`]),
//!   and where [`Action::CancelSends`] drops content.
//!
//! Source: Lin et al., "PacificA", 2008, for leaving the configuration to a separate consensus.

use std::collections::BTreeMap;

use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{Epoch, GroupId, Incarnation, MapVersion, NodeId, PoolId, Seq, ShardIndex, StoreId};
use xsan_formats::searched::Searched;
use xsan_formats::wire::header::Opcode;

mod absence;
mod action;
mod background;
mod cold;
mod context;
mod driver;
mod flush;
mod follower;
mod frames;
mod group;
mod hanging;
#[cfg(any(test, feature = "testing"))]
mod invariants;
mod keeper;
mod lag;
mod learner;
mod lineages;
mod local_reads;
mod map;
mod memory;
mod pace;
mod peer_reads;
mod primary;
mod push_window;
mod quorum;
mod reclaim;
mod replica;
mod room;
mod scrubber;
mod stack;
mod status;
mod store_events;
mod usage;

pub use action::{
    Action, Change, GroupOperation, LISTED_BLOCKS_MAX, Origin, Reply, Request, RequestId, Served, Urgency,
};
pub use context::Stores;
pub use driver::{Driver, Output, StoreTable};
pub use frames::is_content;
pub use keeper::unreachable_reply;
pub use pace::{Weights, Workload};
pub use scrubber::{ScrubFindings, ScrubOrder, ScrubOutcome, ScrubStatus};
pub use status::{Counters, MissingFragments, ReplicationStatus, SlowMember, Stage};
pub use usage::{LayerUsage, StoredUsage, UsagePart};

use crate::disk::buffers::BufferPool;
use crate::group_map::GroupMap;
use crate::net::frame::Frame;
use crate::store::{Entry, GroupTail};
use context::{Context, Shared};
use group::Group;
use primary::Primary;
use reclaim::{BLOCKS_EMPTIED, Leftover};
use replica::Replica;

/// One group as a store recovered it.
#[derive(Clone, Debug)]
pub struct RecoveredGroup {
    pub group: GroupId,
    pub tail: GroupTail,
    /// The entries after `tail.acked`, in order, with their payload.
    pub pending: Vec<Entry>,
}

impl RecoveredGroup {
    fn into_replica(self, store: StoreId) -> Replica {
        Replica::new(self.group, store, self.tail, self.pending)
    }
}

/// All groups of one shard.
#[derive(Debug)]
pub struct Replication {
    shared: Shared,
    groups: GroupMap<Group>,
    cold: cold::Cold,
    keepers: keeper::Keepers,
    /// Recovered groups that no map has mentioned yet.
    recovered: BTreeMap<(StoreId, GroupId), RecoveredGroup>,
    /// Replicas in stores where the map no longer places their group.
    leftovers: BTreeMap<(StoreId, GroupId), Leftover>,
    map_version: Option<MapVersion>,
    /// Number of groups that the map makes this shard lead, including groups that still name an earlier incarnation.
    groups_to_lead: usize,
}

impl Replication {
    pub fn new(node: NodeId, incarnation: Incarnation, shard: ShardIndex, pool: &'static BufferPool) -> Self {
        tracing::debug!(%node, %incarnation, %shard, "replication starts");
        let shared = Shared::new(node, incarnation, pool);
        let (groups, recovered, leftovers) = (GroupMap::default(), BTreeMap::new(), BTreeMap::new());
        let (cold, keepers) = Default::default();
        Self { shared, groups, cold, keepers, recovered, leftovers, map_version: None, groups_to_lead: 0 }
    }

    /// Adds a store of this shard, with the groups that it recovered.
    /// A damaged store may lack acknowledged entries: the control plane turns its replicas into learners,
    /// as long as another source exists.
    pub fn add_store(&mut self, store: StoreId, recovered: Vec<RecoveredGroup>, damaged: bool) {
        self.shared.stores.insert(store, false);
        self.shared.flushes.forget(store);
        if damaged {
            tracing::error!(%store, "the store lost records: its groups are rebuilt from their peers");
        }
        for group in recovered {
            self.recovered.insert((store, group.group), group);
        }
    }

    /// The control plane renewed the lease: this node may serve until then.
    pub fn on_lease(&mut self, until_ns: u64) {
        self.shared.lease_until_ns = until_ns;
    }

    pub fn on_request(&mut self, request: Request, stores: &dyn Stores, now_ns: u64, out: &mut Vec<Action>) {
        self.begin(stores, now_ns, out);
        let id = request.id;
        if background::paced_bytes(&request).is_none() {
            self.pass_to_group(request, stores, now_ns, out);
        } else if self.shared.background.push(request) {
            self.start_background_reads(stores, now_ns, out);
        } else {
            Context { shared: &mut self.shared, stores, now_ns, out }.complete(id, Err(Code::Busy));
        }
    }

    fn start_background_reads(&mut self, stores: &dyn Stores, now_ns: u64, out: &mut Vec<Action>) {
        while let Some(read) = self.shared.background.next(&mut self.shared.pace, now_ns) {
            self.pass_to_group(read, stores, now_ns, out);
        }
    }

    fn pass_to_group(&mut self, request: Request, stores: &dyn Stores, now_ns: u64, out: &mut Vec<Action>) {
        if self.groups.contains_key(&request.group) {
            self.with(request.group, stores, now_ns, out, |group, context| {
                group.on_request(context, request)
            });
        } else {
            Context { shared: &mut self.shared, stores, now_ns, out }
                .complete(request.id, Err(Code::NotPrimary));
        }
    }

    /// A replication frame from another node.
    pub fn on_frame(
        &mut self,
        from: NodeId,
        frame: Frame,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
    ) {
        self.begin(stores, now_ns, out);
        self.take_frame(from, frame, stores, now_ns, out);
    }

    /// A member's request to a keeper on this shard.
    pub fn on_keeper_request(
        &mut self,
        from: Origin,
        frame: Frame,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
    ) {
        self.begin(stores, now_ns, out);
        self.keepers.on_request(&mut Context { shared: &mut self.shared, stores, now_ns, out }, from, frame);
    }

    /// A keeper's reply to a request of this shard.
    pub fn on_keeper_reply(&mut self, frame: Frame, stores: &dyn Stores, now_ns: u64, out: &mut Vec<Action>) {
        self.begin(stores, now_ns, out);
        self.cold.on_reply(
            &mut self.groups,
            &mut Context { shared: &mut self.shared, stores, now_ns, out },
            frame,
        );
    }

    fn take_frame(
        &mut self,
        from: NodeId,
        frame: Frame,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
    ) {
        let id = frame.header.group;
        if frame.header.opcode == Opcode::Heat {
            self.cold.on_heat(&frame.header);
        } else if self.groups.contains_key(&id) {
            self.with(id, stores, now_ns, out, |group, context| group.on_frame(context, from, frame));
        } else {
            // Soon after a start, peers may know the map before this node does.
            let mut context = Context { shared: &mut self.shared, stores, now_ns, out };
            group::hold_early(&mut context, from, frame);
        }
    }

    /// A connection to `node` is open, for the first time or again.
    pub fn on_peer_up(&mut self, node: NodeId, stores: &dyn Stores, now_ns: u64, out: &mut Vec<Action>) {
        self.begin(stores, now_ns, out);
        let mut context = Context { shared: &mut self.shared, stores, now_ns, out };
        for primary in primaries(&mut self.groups) {
            primary.on_peer_up(&mut context, node);
        }
        self.cold.on_peer_up(node);
    }

    /// The connection to a shard of `node` broke: frames in flight are lost, for the groups that the shard `holds`.
    pub fn on_peer_lost(
        &mut self,
        node: NodeId,
        holds: &dyn Fn(GroupId) -> bool,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
    ) {
        self.begin(stores, now_ns, out);
        self.shared.early.retain(|(from, frame)| *from != node || !holds(frame.header.group));
        let mut context = Context { shared: &mut self.shared, stores, now_ns, out };
        for primary in primaries(&mut self.groups).filter(|primary| holds(primary.id)) {
            primary.on_peer_lost(&mut context, node);
        }
        self.cold.on_peer_lost(&mut self.groups, &mut context, node);
        for repair in self.shared.take_repairs(|repair| repair.asked == node && holds(repair.read.group)) {
            self.with(repair.read.group, stores, now_ns, out, |group, context| {
                group.on_unanswered_repair(context, repair);
            });
        }
    }

    /// A session is fenced: drops its requests that have no seq yet, and answers none of the others.
    pub fn on_session_fenced(&mut self, origin: Origin) {
        for primary in primaries(&mut self.groups) {
            if primary.on_session_fenced(origin) {
                self.shared.deferred.insert(primary.id);
            }
        }
        self.shared.read_jobs().chain(self.cold.read_jobs()).for_each(|job| job.on_session_fenced(origin));
    }

    /// Time has passed: groups with pending work continue it. Idle groups cost nothing.
    pub fn on_tick(&mut self, now_ns: u64, stores: &dyn Stores, out: &mut Vec<Action>) {
        self.begin(stores, now_ns, out);
        self.shared.latencies.on_tick(now_ns);
        self.bound_all_retained(stores, now_ns, out);
        self.scrub(stores, now_ns, out);
        self.grant_late_reads(stores, now_ns, out);
        let context = &mut Context { shared: &mut self.shared, stores, now_ns, out };
        self.cold.on_tick(&mut self.groups, context);
        self.keepers.on_tick(context);
        context.check_waits();
        self.tick_groups(stores, now_ns, out);
        let mut left = BLOCKS_EMPTIED;
        self.leftovers.retain(|_, leftover| {
            !leftover.on_tick(&mut Context { shared: &mut self.shared, stores, now_ns, out }, &mut left)
        });
        let (_, arena) = self.shared.pool.arena();
        self.bound_learned(arena / memory::LATE_PART, now_ns, out);
    }

    fn tick_groups(&mut self, stores: &dyn Stores, now_ns: u64, out: &mut Vec<Action>) {
        let ticking: Vec<GroupId> = self.shared.ticking.iter().copied().collect();
        for id in ticking {
            if self.groups.contains_key(&id) {
                self.with(id, stores, now_ns, out, |group, context| group.on_tick(context));
            } else {
                self.shared.ticking.remove(&id);
            }
        }
    }

    /// Sets the shares of rebuilds and scrubs beside busy clients.
    pub const fn set_weights(&mut self, weights: Weights) {
        self.shared.pace.weights = weights;
    }

    /// Adapts the lowest rates of rebuilds and scrubs to their deadlines.
    pub fn set_workload(&mut self, workload: Workload) {
        self.shared.pace.floors = self.shared.pace.floors.next(workload);
    }

    /// Replaces the orders to scrub groups. A running scrub whose order is not repeated ends.
    pub fn set_scrubs(
        &mut self,
        bytes_per_second: u64,
        orders: Vec<ScrubOrder>,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
    ) {
        self.begin(stores, now_ns, out);
        self.shared.scrubber.set_orders(bytes_per_second, orders);
        if let Some(running) = self.shared.scrubber.running
            && !self.shared.scrubber.is_wanted(&running)
        {
            self.with_primary(running.group, stores, now_ns, out, |primary, context| {
                primary.stop_scrub(context)
            });
        }
    }

    /// Takes the final result of a part of a moving block, which was sent to another group.
    pub fn on_placed(
        &mut self,
        group: GroupId,
        token: u64,
        result: Result<(), Code>,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
    ) {
        self.begin(stores, now_ns, out);
        self.with_primary(group, stores, now_ns, out, |primary, context| {
            primary.on_placed(context, token, result);
        });
    }

    /// Gives the running scrub its share of the rate, or starts the next one.
    fn scrub(&mut self, stores: &dyn Stores, now_ns: u64, out: &mut Vec<Action>) {
        if self.shared.scrubber.is_idle() {
            return;
        }
        self.shared.scrubber.refill(now_ns, !self.shared.push_window.is_idle());
        if self.shared.scrubber.running.is_some() {
            return;
        }
        for order in self.shared.scrubber.open() {
            self.with_primary(order.group, stores, now_ns, out, |primary, context| {
                if primary.can_scrub(context) {
                    primary.start_scrub(context, order);
                }
            });
            if self.shared.scrubber.running.is_some() {
                return;
            }
        }
    }

    /// The groups of a pool that this node leads and that need no flush.
    pub fn flushed_groups(&mut self, pool: PoolId, stores: &dyn Stores, now_ns: u64) -> Vec<GroupId> {
        let context = Context { shared: &mut self.shared, stores, now_ns, out: &mut Vec::new() };
        let groups = self.groups.iter().filter(|(id, _)| id.pool() == pool);
        let flushed = groups.filter_map(|(id, group)| match group {
            Group::Primary(primary) if primary.is_flushed(&context) => Some(*id),
            _ => None,
        });
        flushed.collect()
    }

    /// How far this shard has searched the groups that it leads. Empty unless data is merged, moved or erased.
    pub fn searched(&self) -> Searched {
        let (lineages, mut all, mut searched) = (&self.shared.lineages, Searched::default(), 0);
        for group in self.groups.values().take_while(|_| lineages.is_emptying()) {
            if let Group::Primary(primary) = group
                && let Some(unfinished) = primary.unfinished()
            {
                searched += 1;
                all.lineages.extend(unfinished);
                all.layers.extend(
                    primary.searched_layers().filter(|(of, layer)| lineages.merges().has(*of, *layer)),
                );
            }
        }
        if lineages.map().feature_level < FeatureLevel::JOINT_MERGES {
            all.lineages.extend(all.layers.iter().map(|(lineage, _)| *lineage));
        } else {
            // The leader may not see the pause, and would take them for empty.
            all.layers.extend(lineages.merges().paused());
        }
        match self.map_version.filter(|_| lineages.is_emptying() && searched == self.groups_to_lead) {
            Some(version) => Searched { version, ..all },
            None => Searched::default(),
        }
    }

    /// The layers of the whole cluster that wait for their merge.
    pub fn merge_backlog(&self) -> usize {
        self.shared.lineages.merges().backlog()
    }

    /// The running scrub, and the outcomes of finished scrubs.
    pub fn scrub_status(&self) -> ScrubStatus {
        let findings = |order: &ScrubOrder| match self.groups.get(&order.group)? {
            Group::Primary(primary) => primary.scrub_findings(),
            Group::Follower(_) => None,
        };
        let running = self.shared.scrubber.running;
        let running =
            running.map(|order| ScrubOutcome { order, findings: findings(&order).unwrap_or_default() });
        ScrubStatus { running, outcomes: self.shared.scrubber.outcomes().to_vec() }
    }

    /// Whether some work waits only for the next call, whatever that is.
    pub fn has_deferred(&self) -> bool {
        !self.shared.deferred.is_empty()
    }

    /// The full state of a group as text, for debugging.
    pub fn describe(&self, group: GroupId) -> String {
        self.groups.get(&group).map_or_else(String::new, |group| format!("{group:?}"))
    }

    /// The newest entry of a group that this node knows to be acknowledged, and the newest durable entry here.
    pub fn journal(&self, group: GroupId) -> Option<(Seq, Seq)> {
        self.groups.get(&group).map(|group| (group.replica().acked, group.replica().durable))
    }

    /// The epoch in which this node leads a group, and the newest entry that all its members have flushed.
    pub fn flushed(&self, group: GroupId) -> Option<(Epoch, Seq)> {
        match self.groups.get(&group)? {
            Group::Primary(primary) => primary.flushed(),
            Group::Follower(_) => None,
        }
    }

    /// A group that has work for the next tick or call.
    pub fn busy_group(&self) -> Option<GroupId> {
        let emptied = self.leftovers.values().filter(|leftover| leftover.is_going());
        let emptied = emptied.map(|leftover| leftover.replica.group);
        self.shared
            .ticking
            .iter()
            .chain(&self.shared.deferred)
            .copied()
            .chain(emptied)
            .next()
            .or_else(|| self.cold.busy_group())
            .or_else(|| self.keepers.busy_group())
    }

    /// Whether some work continues with the next tick.
    pub fn needs_ticks(&self) -> bool {
        !self.shared.ticking.is_empty()
            || self.busy_group().is_some()
            || self.cold.needs_ticks()
            || !self.shared.paced.is_empty()
            || self.shared.background.is_waiting()
            || !self.shared.scrubber.is_idle()
    }

    /// Whether another node may still owe an answer.
    pub fn awaits_answers(&self) -> bool {
        self.needs_ticks() || self.shared.awaits_pages()
    }

    pub fn status(&self) -> ReplicationStatus {
        let mut status = ReplicationStatus {
            counters: self.shared.counters,
            slow_members: self.shared.latencies.slow_members(),
            missing_fragments: self.cold.missing_fragments(),
            repaired_fragment_pages: self.keepers.repaired_pages.clone(),
            ..ReplicationStatus::default()
        };
        self.groups.values().for_each(|group| group.add_to(&mut status));
        status
    }

    /// Takes the latencies measured since the last call.
    pub fn drain_latencies(&mut self) -> impl Iterator<Item = (Stage, u64)> {
        self.shared.latencies.drain()
    }

    /// The newest entry of a group here, and the newest one known to be acknowledged.
    pub fn tail(&self, group: GroupId) -> Option<GroupTail> {
        let replica = self.groups.get(&group)?.replica();
        Some(GroupTail { last: replica.last, acked: replica.acked })
    }

    /// Begins a call. The stores now show the effects of the last one, so work that waited for them continues.
    fn begin(&mut self, stores: &dyn Stores, now_ns: u64, out: &mut Vec<Action>) {
        assert!(out.is_empty(), "the actions of one call are carried out before the next");
        self.shared.turn += 1;
        if self.has_deferred() {
            for id in std::mem::take(&mut self.shared.deferred) {
                self.with(id, stores, now_ns, out, |group, context| group.on_deferred(context));
            }
        }
        while !self.shared.paced.is_empty()
            && self.shared.pace.has_room(now_ns)
            && let Some(id) = self.shared.paced.pop_first()
        {
            self.with_primary(id, stores, now_ns, out, |primary, context| primary.continue_resync(context));
        }
        self.start_background_reads(stores, now_ns, out);
    }

    /// Calls `act` with the replica of a group in `store`, if there is one.
    fn with_replica(
        &mut self,
        store: StoreId,
        id: GroupId,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
        act: impl FnOnce(&mut Replica, &mut Context<'_>),
    ) {
        let here = self.groups.get_mut(&id).map(Group::replica_mut);
        let replica = match here.filter(|replica| replica.store == store) {
            Some(replica) => replica,
            None => match self.leftovers.get_mut(&(store, id)) {
                Some(leftover) => &mut leftover.replica,
                None => return,
            },
        };
        act(replica, &mut Context { shared: &mut self.shared, stores, now_ns, out });
    }

    /// Calls `act` with the group, if this shard has it.
    fn with(
        &mut self,
        id: GroupId,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
        act: impl FnOnce(&mut Group, &mut Context<'_>),
    ) {
        if let Some(group) = self.groups.get_mut(&id) {
            act(group, &mut Context { shared: &mut self.shared, stores, now_ns, out });
        }
    }

    /// Calls `act` with the group's primary, if that is this node.
    fn with_primary(
        &mut self,
        id: GroupId,
        stores: &dyn Stores,
        now_ns: u64,
        out: &mut Vec<Action>,
        act: impl FnOnce(&mut Primary, &mut Context<'_>),
    ) {
        self.with(id, stores, now_ns, out, |group, context| {
            if let Group::Primary(primary) = group {
                act(primary, context);
            }
        });
    }
}

/// The groups that this node leads.
fn primaries(groups: &mut GroupMap<Group>) -> impl Iterator<Item = &mut Primary> {
    groups.values_mut().filter_map(|group| match group {
        Group::Primary(primary) => Some(&mut **primary),
        Group::Follower(_) => None,
    })
}

#[cfg(test)]
mod tests;
