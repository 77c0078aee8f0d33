//! The Raft leader's own work: it grants leases to nodes and changes groups when nodes fail or return.
//!
//! The controller runs on every node, and acts only on the one that leads.
//! `Leader` is shared with `membership::heartbeat`.
//! `Controller` is the loop that runs `placement::planner` and commits its changes, one batch at a time.
//!
//! Invariants
//! - Each term has its own lease table. A new leader starts with an empty one and the grace time.
//! - One lock covers both the decision of a batch and the hold on the leases of nodes it treats as gone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::MissedTickBehavior;
use xsan_protocol::ids::{Incarnation, MapVersion, NodeId};
use xsan_protocol::proto;

use crate::claims::Claims;
use crate::clock::{BootTime, unix_ms};
use crate::events::{EventLog, Observer};
use crate::freeze::{Freezes, Thaws};
use crate::lease::{Beat, Health, LeaseTable};
use crate::locks::LockClaims;
use crate::membership::heartbeat::Grant;
use crate::membership::voters;
use crate::merges::Merges;
use crate::moves;
use crate::placement::Proposal;
use crate::placement::planner::Planner;
use crate::placement::reports::SpaceReports;
use crate::placement::slow::SlowNodes;
use crate::placement::space::Shortage;
use crate::raft::blocking;
use crate::raft::handle::RaftHandle;
use crate::state::command::{Command, GroupChange, Reply};
use crate::timing::{BEAT_AGE_MAX, CONTROLLER_TICK};

/// How often Raft's membership is compared with the nodes of the cluster.
const VOTERS_INTERVAL: Duration = Duration::from_millis(250);
/// How often a new leader checks whether a quorum has acknowledged it and its state is applied.
const ELECTED_POLL: Duration = Duration::from_millis(5);
/// Limit of proposals that wait for the next decision. Further ones are dropped; primaries repeat them.
const PROPOSALS_MAX: usize = 4096;

/// The leader's view of the nodes. On other nodes it has only the latest beats.
pub struct Leader {
    handle: RaftHandle,
    inner: Mutex<Inner>,
    wake: Notify,
    elected: watch::Sender<u64>,
}

#[derive(Default)]
struct Inner {
    /// The term in which this node leads, with its lease table.
    term: Option<(u64, LeaseTable)>,
    /// The latest beat of every node. All nodes keep it, so that a new leader can grant leases at once.
    latest_beats: BTreeMap<NodeId, (Beat, SocketAddr, BootTime)>,
    proposals: Vec<Proposal>,
    slow: SlowNodes,
    /// Reports of this term.
    space: SpaceReports,
    /// Nodes that the last plan marked out.
    out: BTreeSet<NodeId>,
    shortage: Shortage,
    events: EventLog,
    thaws: Thaws,
}

impl Inner {
    /// Returns the lease table of this node's present term as leader.
    ///
    /// The grace time of a new table starts now, after the election, and not when the beat or report arrived.
    fn leases(&mut self, term: u64, grace: Duration) -> &mut LeaseTable {
        if self.term.as_ref().is_none_or(|(present, _)| *present != term) {
            self.term = None;
            self.space = SpaceReports::default();
        }
        &mut self.term.get_or_insert_with(|| (term, LeaseTable::new(BootTime::now(), grace))).1
    }
}

impl Leader {
    /// `events`: the events that this node recorded earlier.
    pub fn new(handle: RaftHandle, events: EventLog) -> Self {
        let (elected, _) = watch::channel(0);
        let inner = Mutex::new(Inner { events, ..Inner::default() });
        Self { handle, inner, wake: Notify::new(), elected }
    }

    /// Locks the state. A plan may hold the lock for a while, and Raft's tasks must not wait for it.
    fn lock(&self) -> MutexGuard<'_, Inner> {
        match self.inner.try_lock() {
            Ok(inner) => inner,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => {
                blocking(|| self.inner.lock().unwrap_or_else(PoisonError::into_inner))
            }
        }
    }

    /// Whether this node leads, and `node` was removed from the cluster.
    pub fn has_removed(&self, node: NodeId) -> bool {
        let leads = self.handle.leadership().is_some_and(|leadership| leadership.may_grant);
        leads && self.handle.state().was_removed(node)
    }

    /// Handles a beat. Returns the lease to answer with, if this node leads and may grant one.
    pub fn on_beat(&self, now: BootTime, beat: Beat, from: SocketAddr) -> Option<Grant> {
        let known = self.handle.state().map().nodes.contains_key(&beat.node);
        let mut inner = self.lock();
        if known {
            inner.latest_beats.insert(beat.node, (beat, from, now));
        }
        self.grant_for(&mut inner, now, &beat)
    }

    /// Updates the node's lease from its beat, and returns the lease to answer with.
    fn grant_for(&self, inner: &mut Inner, now: BootTime, beat: &Beat) -> Option<Grant> {
        let leadership = self.handle.leadership()?;
        // The state must be read after the leadership.
        // A state read later includes every command that was committed before this term.
        let state = self.handle.state();
        let registered = state.registered(beat.node);
        let grace = self.handle.timing().leader_grace();
        let leases = inner.leases(leadership.term, grace);
        let before = leases.health(now, beat.node, registered);
        let length = leases.on_beat(now, beat, registered, leadership.may_grant);
        if before != leases.health(now, beat.node, registered) || state.awaits(beat.map_version) {
            self.wake.notify_one();
        }
        Some(Grant::answer(beat, beat.incarnation?, length?, state.version()))
    }

    /// Returns the freezes to thaw now. The controller's loop would be late: it waits for commits.
    pub fn thaws(&self, now: BootTime) -> Vec<MapVersion> {
        // Read before the leadership, this state has no freeze of a later leader, whose leases are unknown here.
        let state = self.handle.state();
        let leadership = self.handle.leadership().filter(|leadership| leadership.may_grant);
        let inner = &mut *self.lock();
        match (&inner.term, leadership) {
            (Some((term, leases)), Some(leadership)) if *term == leadership.term => {
                inner.thaws.due(now, &state, leases)
            }
            _ => Vec::new(),
        }
    }

    /// Returns grants for the latest beats, as if they had just arrived.
    pub fn grant_latest(&self, now: BootTime) -> Vec<(Grant, SocketAddr)> {
        let mut inner = self.lock();
        let fresh = |(_, _, heard): &&(Beat, SocketAddr, BootTime)| now.since(*heard) < BEAT_AGE_MAX;
        let latest: Vec<_> = inner.latest_beats.values().filter(fresh).copied().collect();
        let grant = |(beat, from, _): (Beat, SocketAddr, BootTime)| {
            self.grant_for(&mut inner, now, &beat).map(|grant| (grant, from))
        };
        latest.into_iter().filter_map(grant).collect()
    }

    /// Changes each time this node has been elected and may grant leases.
    pub fn watch_elected(&self) -> watch::Receiver<u64> {
        self.elected.subscribe()
    }

    /// Queues proposals of primaries on any node.
    pub fn on_proposals(&self, proposals: impl IntoIterator<Item = Proposal>) {
        let mut inner = self.lock();
        let room = PROPOSALS_MAX.saturating_sub(inner.proposals.len());
        inner.proposals.extend(proposals.into_iter().take(room));
        self.wake.notify_one();
    }

    /// Records which nodes the data process of `witness` finds far slower than their peers.
    pub fn on_slow_report(&self, now: BootTime, witness: NodeId, nodes: impl IntoIterator<Item = NodeId>) {
        let state = self.handle.state();
        let known = |node: &NodeId| state.map().nodes.contains_key(node);
        if known(&witness) {
            self.lock().slow.on_report(now, witness, nodes.into_iter().filter(known));
        }
    }

    /// Records a node's report of its stores' space. Nodes repeat the report to each new leader.
    pub fn on_space(&self, node: NodeId, incarnation: Incarnation, report: proto::SpaceReport) {
        let Some(leadership) = self.handle.leadership() else { return };
        if self.handle.state().map().nodes.contains_key(&node) {
            let mut inner = self.lock();
            inner.leases(leadership.term, self.handle.timing().leader_grace());
            inner.space.on_report(node, incarnation, report);
        }
    }

    /// Returns the health of the nodes as this leader sees it, for the API.
    ///
    /// The list is empty if this node does not lead, or if no quorum acknowledges it.
    /// Raft alone does not notice the latter.
    pub fn health(&self, now: BootTime) -> Vec<proto::NodeHealth> {
        let state = self.handle.state();
        let inner = self.lock();
        let leads = self.handle.leadership().is_some_and(|leadership| leadership.may_grant);
        let Some((_, leases)) = inner.term.as_ref().filter(|_| leads) else {
            return Vec::new();
        };
        let health = |node: &NodeId| {
            let latest = inner.latest_beats.get(node);
            let age = latest.map(|(_, _, heard)| now.since(*heard));
            let heard = age.is_some_and(|age| age < BEAT_AGE_MAX);
            let registered = state.registered(*node);
            proto::NodeHealth {
                node: node.0,
                up: match leases.replica_health(now, *node, &state) {
                    Health::Up => true,
                    // This leader is new. The node has a lease of the previous leader, or will soon get one.
                    Health::Assumed => {
                        heard
                            && registered.is_some()
                            && latest.is_some_and(|(beat, ..)| beat.incarnation == registered)
                    }
                    Health::Gone => false,
                },
                heard,
                heartbeat_age_ms: age.map(|age| age.as_millis() as u64),
                out: inner.out.contains(node),
            }
        };
        state.map().nodes.keys().map(health).collect()
    }

    /// Replicas that no store has room for, according to this leader's last plan.
    pub fn shortage(&self) -> Shortage {
        self.lock().shortage
    }

    /// Events that this node recorded while it led, oldest first.
    pub fn events(&self) -> Vec<proto::Event> {
        self.lock().events.list()
    }

    /// See `EventLog::take_unsaved`.
    pub fn unsaved_events(&self, summaries: bool) -> Option<Vec<proto::Event>> {
        self.lock().events.take_unsaved(summaries)
    }

    /// See `EventLog::save_failed`.
    pub fn events_save_failed(&self) {
        self.lock().events.save_failed();
    }

    /// Announces elections to `watch_elected`. Never returns.
    pub async fn watch_elections(&self) {
        let mut role = self.handle.watch_role();
        let mut announced = 0;
        loop {
            match self.handle.leadership() {
                Some(leadership) if leadership.term == announced => self.handle.role_changed(&mut role).await,
                Some(leadership) if leadership.may_grant => {
                    announced = leadership.term;
                    tracing::info!(term = announced, "this node leads");
                    self.elected.send_replace(announced);
                    self.wake.notify_one();
                }
                Some(leadership) => {
                    // `leases` starts the grace time, which must not wait for the first beat.
                    self.lock().leases(leadership.term, self.handle.timing().leader_grace());
                    tokio::time::sleep(ELECTED_POLL).await;
                }
                None => self.handle.role_changed(&mut role).await,
            }
        }
    }
}

/// The decision loop, and its state for one term of leadership.
pub struct Controller {
    handle: RaftHandle,
    leader: Arc<Leader>,
    term: u64,
    planner: Planner,
    observer: Observer,
    freezes: Freezes,
    claims: Claims,
    lock_claims: LockClaims,
    merges: Merges,
}

impl Controller {
    pub fn new(handle: RaftHandle, leader: Arc<Leader>) -> Self {
        Self {
            handle,
            leader,
            term: 0,
            planner: Planner::default(),
            observer: Observer::default(),
            freezes: Freezes::default(),
            claims: Claims::default(),
            lock_claims: LockClaims::default(),
            merges: Merges::default(),
        }
    }

    /// Decides after every change and at every tick. Returns only when the node stops.
    pub async fn run(mut self) {
        let mut ticks = tokio::time::interval(CONTROLLER_TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut state, mut role) = (self.handle.watch_state(), self.handle.watch_role());
        loop {
            // Only a leader has deadlines to check.
            let leads = role.leads();
            tokio::select! {
                _ = ticks.tick(), if leads => {}
                () = self.handle.wait_until_leader(&mut role), if !leads => {}
                () = self.leader.wake.notified() => {}
                changed = state.changed() => if changed.is_err() { return },
            }
            let Some(leadership) = self.handle.leadership().filter(|leadership| leadership.may_grant) else {
                continue;
            };
            if leadership.term != self.term {
                self.term = leadership.term;
                self.planner = Planner::default();
                self.observer = Observer::default();
                self.freezes = Freezes::new(&self.handle.state());
                self.claims = Claims::default();
                self.lock_claims = LockClaims::default();
                self.merges = Merges::default();
                self.record_election();
            }
            self.end_waits().await;
            let changes = self.plan(BootTime::now());
            if !changes.is_empty() {
                self.commit(changes).await;
            }
            self.detach_from_nodes_marked_out().await;
            self.continue_moves().await;
        }
    }

    /// Ends requests for snapshots, opens of volumes and claims of locks.
    /// They end when all nodes know the map, or when they take too long.
    async fn end_waits(&mut self) {
        loop {
            let state = self.handle.state();
            if state.freezes().is_empty() && state.claims().is_empty() && state.lock_claims().is_empty() {
                return;
            }
            let command = {
                let mut inner = self.leader.lock();
                let leases = inner.leases(self.term, self.handle.timing().leader_grace());
                let now = BootTime::now();
                let freeze = self.freezes.decide(now, &state, leases);
                let next = freeze.or_else(|| self.claims.decide(now, &state, leases));
                next.or_else(|| self.lock_claims.decide(now, &state, leases))
            };
            let Some(command) = command else { return };
            if let Err(error) = self.handle.propose_until(self.term, command).await {
                return tracing::warn!(
                    code = error.code().number(),
                    "cannot end a snapshot, an open or a claim: {error}"
                );
            }
        }
    }

    /// Drops a layer that was merged into the one below, or brings a move between pools forward.
    /// The commit runs the loop again for the next one.
    async fn continue_moves(&mut self) {
        let state = self.handle.state();
        let command = {
            let mut inner = self.leader.lock();
            inner.leases(self.term, self.handle.timing().leader_grace());
            let inner = &*inner;
            let searched = |node| inner.space.searched(node, state.registered(node));
            let leases = inner.term.as_ref().map(|(_, leases)| leases);
            let next = leases.and_then(|leases| moves::decide(BootTime::now(), &state, leases, searched));
            next.or_else(|| self.merges.decide(&state, searched))
        };
        if let Some(command) = command
            && let Err(error) = self.handle.propose_until(self.term, command).await
        {
            tracing::debug!(code = error.code().number(), "cannot bring a move of data forward: {error}");
        }
    }

    fn record_election(&self) {
        let state = self.handle.state();
        let own = self.handle.node();
        let name = state.map().nodes.get(&own).map_or_else(|| own.to_string(), |node| node.name.clone());
        let message = format!("node {name} leads in term {}", self.term);
        self.leader.lock().events.add(unix_ms(), "leader-elected", format!("node {name}"), message);
    }

    fn plan(&mut self, now: BootTime) -> Vec<GroupChange> {
        let state = self.handle.state();
        let mut inner = self.leader.lock();
        // `leases` drops the reports of an earlier term.
        inner.leases(self.term, self.handle.timing().leader_grace());
        let mut space = std::mem::take(&mut inner.space);
        let proposals = std::mem::take(&mut inner.proposals);
        let mut events = std::mem::take(&mut inner.events);
        let slow = inner.slow.at(now);
        let leases = inner.leases(self.term, self.handle.timing().leader_grace());
        let health = |node| leases.replica_health(now, node, &state);
        self.observer.look(unix_ms(), &state, health, &slow, &mut events);
        let present = |node| state.registered(node).filter(|_| health(node) != Health::Gone);
        let usage = space.usage(present);
        let changes = self.planner.plan(now, &state, leases, &proposals, &slow, usage);
        (inner.events, inner.out) = (events, self.planner.out().clone());
        (inner.shortage, inner.space) = (self.planner.shortage(), space);
        changes
    }

    async fn commit(&self, changes: Vec<GroupChange>) {
        let count = changes.len();
        let reply = self.handle.propose_until(self.term, Command::ReconfigureGroups(changes)).await;
        match reply {
            Ok(reply) => {
                tracing::debug!(count, ?reply, "groups reconfigured");
                if let Reply::Groups { changed, .. } = reply {
                    self.leader.lock().events.reconfigured(unix_ms(), u64::from(changed));
                }
            }
            Err(error) => {
                tracing::warn!(count, code = error.code().number(), "cannot commit group changes: {error}")
            }
        }
        // The leases are held until the outcome is known: the changes are applied, or this term has ended.
        let mut inner = self.leader.lock();
        if let Some((term, leases)) = &mut inner.term
            && *term == self.term
        {
            leases.release();
        }
    }

    /// Detaches volumes from nodes that are marked out.
    /// An attached volume cannot be deleted, and a node with attached volumes cannot be removed.
    ///
    /// Clients that are still connected to such a node have to connect again when it returns.
    /// Each call detaches only one volume.
    /// The commit changes the state, which runs the loop again after more urgent changes.
    async fn detach_from_nodes_marked_out(&self) {
        if self.planner.out().is_empty() {
            return;
        }
        let state = self.handle.state();
        let mut gone = self.planner.out().clone();
        {
            // A node that opens its stores is still marked out, but its gateways serve.
            let mut inner = self.leader.lock();
            let leases = inner.leases(self.term, self.handle.timing().leader_grace());
            gone.retain(|node| {
                leases.health(BootTime::now(), *node, state.registered(*node)) == Health::Gone
            });
        }
        for volume in state.map().volumes.values() {
            for &node in volume.attached_nodes.iter().filter(|node| gone.contains(node)) {
                let Some(incarnation) = state.registered(node) else { continue };
                let name = volume.name_for(node).expect("the volume is attached to the node");
                let command = Command::Detach { volume: volume.id, node, incarnation, name };
                return match self.handle.propose_until(self.term, command).await {
                    Ok(_) => {
                        tracing::info!(%node, volume = %volume.name, "volume detached from a gone node");
                    }
                    Err(error) => {
                        let code = error.code().number();
                        tracing::warn!(code, %node, volume = %volume.name, "cannot detach a volume: {error}");
                    }
                };
            }
        }
    }

    /// Keeps Raft's membership in line with the nodes, while this node leads. Never returns.
    pub async fn watch_voters(handle: RaftHandle) {
        let mut role = handle.watch_role();
        loop {
            handle.wait_until_leader(&mut role).await;
            tokio::time::sleep(VOTERS_INTERVAL).await;
            if handle.leadership().is_some_and(|leadership| leadership.may_grant)
                && let Err(error) = voters::reconcile(&handle).await
            {
                tracing::debug!(code = error.code().number(), "cannot update Raft's voters: {error}");
            }
        }
    }
}
