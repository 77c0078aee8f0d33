//! Runs the leader's decisions (`xsan_control_core::leader`) and commits them, while this node leads.
//!
//! `Leader` is shared with `heartbeat`, `link` and the API. `Controller` is the loop.
//!
//! Invariants
//! - A decision runs on a thread of its own, and without the lock. So neither beats nor the link wait for it.
//! - A command is committed only in the term that decided it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::Duration;

use tokio::sync::{Notify, mpsc, watch};
use tokio::time::MissedTickBehavior;
use xsan_control_core::leader::Term;
use xsan_control_core::lease::{Beat, Grant, Health};
use xsan_control_core::links::Report;
use xsan_control_core::links::contacts::{Contacts, Role, Standing};
use xsan_control_core::placement::Proposal;
use xsan_control_core::placement::slow::SlowNodes;
use xsan_control_core::placement::space::Shortage;
use xsan_control_core::state::command::{Command, MoveHome, Reply};
use xsan_control_core::time::BootTime;
use xsan_control_core::timing::{BEAT_AGE_MAX, CONTROLLER_TICK, LEASE};
use xsan_control_raft::blocking;
use xsan_control_raft::clock::unix_ms;
use xsan_control_raft::handle::RaftHandle;
use xsan_protocol::ids::{Incarnation, MapVersion, NodeId};
use xsan_protocol::proto;

use crate::events::{EventLog, Observer};
use crate::membership::voters;

/// How often Raft's membership is compared with the nodes of the cluster.
const VOTERS_INTERVAL: Duration = Duration::from_millis(250);
/// How often a node checks whether it should lead.
const STANDING_INTERVAL: Duration = Duration::from_millis(250);
/// How often a new leader checks whether a quorum has acknowledged it and its state is applied.
const ELECTED_POLL: Duration = Duration::from_millis(5);
/// Moves of homes that may wait for the count of their data. A further one is due again after `home-delay`.
const HOME_MOVES_MAX: usize = 4;

/// The leader's view of the nodes. On other nodes it has only the latest beats.
pub struct Leader {
    handle: RaftHandle,
    inner: Mutex<Inner>,
    wake: Notify,
    elected: watch::Sender<u64>,
    /// The moves of homes that are due. The API counts their data first.
    home_moves: (mpsc::Sender<MoveHome>, tokio::sync::Mutex<mpsc::Receiver<MoveHome>>),
}

struct Inner {
    /// The last term in which this node led, with its number.
    term: Option<(u64, Term)>,
    /// The latest beat of every node. All nodes keep it, so that a new leader can grant leases at once.
    latest_beats: BTreeMap<NodeId, (Beat, SocketAddr, BootTime)>,
    contacts: Contacts,
    slow: SlowNodes,
    events: EventLog,
}

impl Inner {
    /// Returns this node's present term as leader.
    ///
    /// The grace time of a new one starts now, after the election, and not when the beat or report arrived.
    fn term(&mut self, number: u64, handle: &RaftHandle) -> &mut Term {
        self.term.take_if(|(present, _)| *present != number);
        let begin = || (number, Term::new(xsan_control_raft::clock::now(), handle.timing().leader_grace()));
        &mut self.term.get_or_insert_with(begin).1
    }
}

impl Leader {
    /// `events`: the events that this node recorded earlier.
    pub fn new(handle: RaftHandle, events: EventLog) -> Self {
        let (elected, _) = watch::channel(0);
        let ((term, latest_beats, slow), contacts) =
            (Default::default(), Contacts::new(handle.node(), handle.timing()));
        let inner = Mutex::new(Inner { term, latest_beats, contacts, slow, events });
        let (sender, receiver) = mpsc::channel(HOME_MOVES_MAX);
        Self { handle, inner, wake: Notify::new(), elected, home_moves: (sender, receiver.into()) }
    }

    /// Waits for the next move of a home. The caller proposes it if its data fits.
    pub async fn next_home_move(&self) -> MoveHome {
        self.home_moves.1.lock().await.recv().await.expect("the sender lives as long as the receiver")
    }

    /// Locks the state. The holder may have lost its core, and Raft's tasks must not wait for it.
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
    pub fn on_beat(
        &self,
        now: BootTime,
        beat: Beat,
        links: Option<&proto::LinkReport>,
        from: SocketAddr,
    ) -> Option<Grant> {
        let state = self.handle.state();
        let mut inner = self.lock();
        if state.map().nodes.contains_key(&beat.node) {
            inner.contacts.on_beat(now, &beat, links.and_then(|links| Report::from_message(links, &state)));
            inner.latest_beats.insert(beat.node, (beat, from, now));
        }
        self.grant_for(&mut inner, now, &beat)
    }

    /// The node that leads, as far as this one knows.
    pub fn present(&self) -> Option<NodeId> {
        self.handle.leader().map(|(node, _)| node)
    }

    /// Whether the beats of a node arrive here. Nodes send them to all voters.
    pub fn hears(&self, now: BootTime, node: NodeId) -> bool {
        self.lock().latest_beats.get(&node).is_some_and(|(_, _, at)| *at + LEASE > now)
    }

    /// See `Contacts::reach`.
    pub fn reach(&self, now: BootTime) -> u32 {
        self.lock().contacts.reach(now, &self.handle.state())
    }

    /// See `Contacts::accused`.
    pub fn accused(&self, now: BootTime) -> BTreeSet<NodeId> {
        self.lock().contacts.accused(now)
    }

    /// Lets this node resign or abstain while another voter reaches more nodes. Never returns.
    pub async fn keep_standing(&self) {
        let mut standing = Standing::Stands;
        loop {
            tokio::time::sleep(STANDING_INTERVAL).await;
            let (state, mut inner) = (self.handle.state(), self.lock());
            let now = xsan_control_raft::clock::now();
            let role = match self.handle.leadership() {
                Some(leadership) if leadership.may_grant => Role::Leads {
                    is_cut_off: inner.term(leadership.term, &self.handle).leases().is_cut_off(now, &state),
                },
                Some(_) => Role::LeadsAlone,
                None if self.handle.is_in_touch() => Role::Follows,
                None => Role::Waits,
            };
            let before = std::mem::replace(&mut standing, inner.contacts.standing(now, &state, role));
            if standing == Standing::Resigns && before != standing {
                let object = format!("node {}", state.node_name(self.handle.node()));
                let message = format!(
                    "{object} resigns, because broken or slow links keep it from nodes that others may reach"
                );
                inner.events.add(unix_ms(), "leader-resigned", object, message);
            }
            self.handle.set_standing(standing);
        }
    }

    /// Updates the node's lease from its beat, and returns the lease to answer with.
    fn grant_for(&self, inner: &mut Inner, now: BootTime, beat: &Beat) -> Option<Grant> {
        let leadership = self.handle.leadership()?;
        // The state must be read after the leadership.
        // A state read later includes every command that was committed before this term.
        let state = self.handle.state();
        let answer =
            inner.term(leadership.term, &self.handle).on_beat(now, &state, beat, leadership.may_grant);
        if answer.is_news {
            self.wake.notify_one();
        }
        answer.grant
    }

    /// Returns the freezes to thaw now. The controller's loop would be late: it waits for commits.
    pub fn thaws(&self, now: BootTime) -> Vec<MapVersion> {
        // Read before the leadership, this state has no freeze of a later leader, whose leases are unknown here.
        let state = self.handle.state();
        let leadership = self.handle.leadership().filter(|leadership| leadership.may_grant);
        match (&mut self.lock().term, leadership) {
            (Some((number, term)), Some(leadership)) if *number == leadership.term => term.thaws(now, &state),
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
        let Some(leadership) = self.handle.leadership() else { return };
        self.lock().term(leadership.term, &self.handle).on_proposals(proposals);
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
            self.lock().term(leadership.term, &self.handle).on_space(node, incarnation, report);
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
        let Some((_, term)) = inner.term.as_ref().filter(|_| leads) else {
            return Vec::new();
        };
        let health = |node: &NodeId| {
            let latest = inner.latest_beats.get(node);
            let age = latest.map(|(_, _, heard)| now.since(*heard));
            let heard = age.is_some_and(|age| age < BEAT_AGE_MAX);
            let registered = state.registered(*node);
            proto::NodeHealth {
                node: node.0,
                up: match term.leases().replica_health(now, *node, &state) {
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
                waited_ms: inner.contacts.report(now, *node).map_or(0, |report| report.waited_ms),
                out: term.out().contains(node),
            }
        };
        state.map().nodes.keys().map(health).collect()
    }

    /// Replicas that no store has room for, according to this leader's last plan.
    pub fn shortage(&self) -> Shortage {
        self.lock().term.as_ref().map(|(_, term)| term.shortage()).unwrap_or_default()
    }

    /// Events that this node recorded, oldest first.
    pub fn events(&self) -> Vec<proto::Event> {
        self.lock().events.list()
    }

    /// Records an event that only this node sees.
    pub fn add_event(&self, kind: &str, object: String, message: String) {
        self.lock().events.add(unix_ms(), kind, object, message);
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
                    // This starts the grace time, which must not wait for the first beat.
                    self.lock().term(leadership.term, &self.handle);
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
    observer: Observer,
}

impl Controller {
    pub fn new(handle: RaftHandle, leader: Arc<Leader>) -> Self {
        Self { handle, leader, term: 0, observer: Observer::default() }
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
                self.observer = Observer::default();
                self.record_election();
            }
            // A commit changes the state, which runs the loop again for the next step.
            for command in self.decide().await {
                if let Command::MoveHome(due) = command {
                    let _ = self.leader.home_moves.0.try_send(due);
                } else if !self.commit(command).await {
                    break;
                }
            }
            // The leases were held until the outcome is known: the commands are applied, or this term has ended.
            if let Some((_, term)) = self.leader.lock().term.as_mut().filter(|(term, _)| *term == self.term) {
                term.on_committed();
            }
        }
    }

    fn record_election(&self) {
        let state = self.handle.state();
        let own = self.handle.node();
        let name = state.map().nodes.get(&own).map_or_else(|| own.to_string(), |node| node.name.clone());
        let message = format!("node {name} leads in term {}", self.term);
        self.leader.lock().events.add(unix_ms(), "leader-elected", format!("node {name}"), message);
    }

    async fn decide(&mut self) -> Vec<Command> {
        let state = self.handle.state();
        let (mut decision, slow, contacts) = {
            let mut inner = self.leader.lock();
            let now = xsan_control_raft::clock::now();
            let (mut events, slow) = (std::mem::take(&mut inner.events), inner.slow.at(now));
            let term = inner.term(self.term, &self.handle);
            let health = |node| term.leases().replica_health(now, node, &state);
            self.observer.look(unix_ms(), &state, health, &slow, &mut events);
            let decision = term.begin_decision(now, &state);
            inner.events = events;
            (decision, slow, inner.contacts.clone())
        };
        let input = Arc::clone(&state);
        let made = tokio::task::spawn_blocking(move || {
            decision.make(&input, &slow, &contacts);
            decision
        });
        // The task is cancelled only when the runtime ends.
        let Ok(decision) = made.await else { return Vec::new() };
        match self.leader.lock().term.as_mut().filter(|(number, _)| *number == self.term) {
            Some((_, term)) => term.end_decision(xsan_control_raft::clock::now(), &state, decision),
            None => Vec::new(),
        }
    }

    /// Returns `false` if this term has ended.
    async fn commit(&self, command: Command) -> bool {
        let what = command.to_string();
        match self.handle.propose_until(self.term, command).await {
            Ok(reply) => {
                tracing::debug!(?reply, "committed: {what}");
                if let Reply::Groups { changed, .. } = reply {
                    self.leader.lock().events.reconfigured(unix_ms(), u64::from(changed));
                }
                true
            }
            Err(error) => {
                tracing::warn!(code = error.code().number(), "cannot commit ({what}): {error}");
                false
            }
        }
    }

    /// Keeps Raft's membership in line with the nodes, while this node leads. Never returns.
    pub async fn watch_voters(handle: RaftHandle) {
        let (mut role, mut silence) = (handle.watch_role(), voters::Silence::default());
        loop {
            handle.wait_until_leader(&mut role).await;
            tokio::time::sleep(VOTERS_INTERVAL).await;
            if !handle.leadership().is_some_and(|leadership| leadership.may_grant) {
                silence = voters::Silence::default();
            } else if let Err(error) = voters::reconcile(&handle, &mut silence).await {
                tracing::debug!(code = error.code().number(), "cannot update Raft's voters: {error}");
            }
        }
    }
}
