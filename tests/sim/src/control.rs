//! The simulated control plane: links, heartbeats, leases and plans.
//!
//! It runs the real cluster state, the leader's `Term` and the nodes' lease holders. Only Raft is simulated, in `raft`.

mod raft;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use xsan_control_core::leader::Term;
use xsan_control_core::lease::Grant;
use xsan_control_core::lease::{Beat, Health};
use xsan_control_core::placement::{Proposal, ProposedChange};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{
    Command, DataStarted, GroupChange, NewNode, NewVolume, SettingsChange, StoreFailed,
};
use xsan_control_core::time::BootTime;
use xsan_control_core::timing::{BEAT_INTERVAL, CONTROLLER_TICK, RaftTiming};
use xsan_formats::ids::{GroupId, Incarnation, MapVersion, NodeId, StoreId};
use xsan_formats::map::{Durability, Member};
use xsan_formats::proto::{self, PortKind};

use crate::links::{Links, host_of};
use crate::plan::{MS, SECOND, US};
use crate::process::Input;
use crate::world::{Event, World};

const RAFT_BEAT: u64 = 100 * MS;
const RETRY: u64 = 200 * MS;

pub fn timing() -> RaftTiming {
    RaftTiming::new(Duration::from_secs(1))
}

pub struct ControlPlane {
    /// The state after all committed commands.
    pub state: Arc<ClusterState>,
    pub leader: Option<Leader>,
    /// Deposed leaders that may still believe that they lead.
    deposed: Vec<Leader>,
    term: u64,
    /// Commands in the current leader's log that are not committed yet, in order.
    uncommitted: Vec<(u64, Command)>,
    next_proposal: u64,
    /// Whether the last plan had to postpone replicas for lack of space.
    is_short: bool,
}

pub struct Leader {
    pub host: usize,
    /// Generation of the control process that won the election.
    generation: u64,
    pub term: u64,
    pub decisions: Term,
    /// When a quorum last confirmed this leader.
    quorum_at: u64,
    /// The proposal with the last command of its last decision, until that commits.
    committing: Option<u64>,
    /// The primaries that this decision replaces because their leases have ended.
    replaced: BTreeSet<NodeId>,
    /// The newest state that this leader has applied.
    known: Arc<ClusterState>,
}

impl ControlPlane {
    pub fn new() -> Self {
        Self {
            state: Arc::default(),
            leader: None,
            deposed: Vec::new(),
            term: 0,
            uncommitted: Vec::new(),
            next_proposal: 0,
            is_short: false,
        }
    }

    /// Whether no command waits for its commit.
    pub fn is_idle(&self) -> bool {
        self.uncommitted.is_empty()
    }

    pub fn apply(&mut self, command: &Command) {
        let mut state = (*self.state).clone();
        if let Err(violation) = state.apply_checked(command) {
            panic!("after {command}: {violation}");
        }
        self.state = Arc::new(state);
        if let Some(leader) = &mut self.leader {
            leader.known = self.state.clone();
        }
    }
}

/// The incarnation of a node's data process according to `state`.
fn registered(state: &ClusterState, node: NodeId) -> Option<Incarnation> {
    state.map().nodes.get(&node)?.data.as_ref().map(|data| data.incarnation)
}

/// A group change in short: group@epoch [node:incarnation ...].
/// Marks: `*` primary, `~` learner, `!` damaged store.
fn describe_change(change: &GroupChange) -> String {
    let member = |member: &Member| {
        let mark = match (change.primary == Some(member.node), member.learner) {
            (true, _) => "*",
            (_, true) => "~",
            _ => "",
        };
        format!("{mark}{}:{}{}", member.node, member.incarnation, if member.damaged { "!" } else { "" })
    };
    let members: Vec<String> = change.members.iter().map(member).collect();
    format!("{}@{} [{}]", change.group, change.expected, members.join(" "))
}

impl World {
    /// Founds the cluster: adds every node and elects the first leader.
    pub fn found_cluster(&mut self) {
        for host in 0..self.hosts.len() {
            self.add_to_cluster(host);
        }
        self.set_voters([self.hosts[0].node].into());
        for host in 0..self.hosts.len() {
            self.start_control(host);
        }
        self.elect(0);
        self.reconcile_voters(0);
        self.after(RAFT_BEAT, Event::RaftBeat);
        self.after(1, Event::Plan);
        self.after(1, Event::Links);
    }

    pub fn add_to_cluster(&mut self, host: usize) {
        let node = self.hosts[host].node;
        self.control.apply(&Command::AddNode(
            NewNode {
                cluster_id: "sim".to_owned(),
                name: format!("node-{node}"),
                address: "127.0.0.1".parse().expect("an address"),
                control_port: 8080,
                failure_domain: String::new(),
                instance: u64::from(node.0),
                founder: true,
                feature_level: self.plan.level,
            }
            .into(),
        ));
        assert!(self.control.state.map().nodes.contains_key(&node));
    }

    pub fn create_volume(&mut self) {
        let policy = self.create_cold_policies();
        self.control.apply(&Command::CreateVolume(
            NewVolume {
                name: "v".to_owned(),
                size_bytes: 64 << 30,
                replica_count: if policy.is_some() { 0 } else { self.plan.replica_count },
                policy: policy.unwrap_or_default().to_owned(),
                durability: if self.plan.every_write { Durability::EveryWrite } else { Durability::OnFlush },
                durability_is_given: policy.is_some(),
                access: Default::default(),
                default_replica_count: 0,
                created_unix_ms: 0,
                request: 1,
                group_count: self.plan.group_count,
            }
            .into(),
        ));
        assert_eq!(self.control.state.map().volumes.len(), 1);
        let codes = Vec::from_iter(self.control.state.map().pools.values().map(|pool| pool.code));
        assert_eq!(codes, [self.plan.cold.and_then(|cold| cold.codes[0])]);
        if policy.is_none() {
            self.create_policies();
        }
        let change = SettingsChange {
            demote_slow_nodes: Some(self.plan.demotes),
            down_out_interval: Some(Duration::from_nanos(self.plan.down_out_ns)),
            fill_limit_percent: self.plan.crowded,
            group_count_delay: (self.plan.weights.change_group_count > 0).then_some(Duration::from_secs(1)),
            // Other runs break the same links so often that the usual delay would reach its limit.
            link_trust_delay: Some(Duration::from_nanos(
                self.plan.lasting.map_or(2 * SECOND, |one| one.trust_delay_ns),
            )),
            ..Default::default()
        };
        self.control.apply(&Command::ChangeSettings(change.into()));
        assert_eq!(
            self.control.state.settings().down_out_interval.as_nanos(),
            u128::from(self.plan.down_out_ns)
        );
        self.spread_state();
    }

    /// Starts the control process of a host. It still knows the state that it had received before.
    pub fn start_control(&mut self, host: usize) {
        let (state, node) = (self.control.state.clone(), self.hosts[host].node);
        let control = &mut self.hosts[host].control;
        control.links = Links::new(node);
        control.alive = true;
        control.generation += 1;
        control.link = Default::default();
        if control.known.version() == MapVersion(0) {
            control.known = state;
        }
        let generation = control.generation;
        self.after(1, Event::Beat { host, generation, again: true });
        self.link_up(host);
    }

    /// The data process connects to the control process of its host.
    pub fn link_up(&mut self, host: usize) {
        let now = self.hosts[host].clock(self.now);
        let this = &mut self.hosts[host];
        if !this.control.alive {
            return;
        }
        let Some((data, damaged)) = this.hello() else { return };
        if !this.control.link.on_hello(now, data, damaged) {
            let generation = this.generation;
            return self.after(RETRY, Event::LinkUp { host, generation });
        }
        let generation = this.generation;
        self.after(1, Event::Register { host, generation });
        self.after(1, Event::Status { host, generation, again: true });
        self.send_map(host);
    }

    /// Registers the data process with the cluster. Retries until the registration is committed.
    pub fn register(&mut self, host: usize, generation: u64) {
        let runs = self.hosts[host].control_runs(self.now);
        let this = &self.hosts[host];
        let Some((process, _)) = this.hello().filter(|_| this.generation == generation) else { return };
        if !this.control.known.must_register(this.node, &process) {
            let control_generation = this.control.generation;
            return self.after(1, Event::Beat { host, generation: control_generation, again: false });
        }
        if let Some((process, damaged_stores)) = this.control.link.process().filter(|_| runs) {
            let (node, process, damaged_stores) = (this.node, process.clone(), damaged_stores.to_vec());
            let replaces = registered(&this.control.known, node);
            self.propose(
                host,
                Command::DataStarted(DataStarted {
                    node: node.0,
                    process: Some((&process).into()),
                    damaged_stores: damaged_stores.iter().map(Into::into).collect(),
                    replaces: replaces.map_or(0, |run| run.0),
                }),
            );
        }
        self.after(RETRY, Event::Register { host, generation });
    }

    /// The data process sends its status to the control process.
    pub fn status(&mut self, host: usize, generation: u64, again: bool) {
        let Some(process) = self.process_of(host, generation) else { return };
        let paused = self.hosts[host].data_paused_until > self.now;
        let version = process.map.version;
        let failed = process.driver.stores().any(|store| store.status().failed);
        if again {
            self.after(BEAT_INTERVAL.as_nanos() as u64, Event::Status { host, generation, again });
        }
        if !paused {
            let wait = 20 * US + self.random.below(100 * US);
            self.after(wait, Event::StatusArrives { host, generation, version, failed });
        }
    }

    /// The control process receives a status, and reports newly failed stores to the leader.
    pub fn on_status(&mut self, host: usize, generation: u64, version: MapVersion, failed: bool) {
        if self.process_of(host, generation).is_none() || !self.hosts[host].control_runs(self.now) {
            return;
        }
        let this = &self.hosts[host];
        // The real control process keeps the report of a failure until the store is registered.
        let is_registered = this.hello().is_some_and(|(process, _)| {
            !process.opens_stores && !this.control.known.must_register(this.node, &process)
        });
        let failed = failed && is_registered;
        let store = proto::StoreStatus { id: this.store.0, failed, ..Default::default() };
        let status = proto::DataStatus { map_version: version.0, stores: vec![store], ..Default::default() };
        let clock = this.clock(self.now);
        let this = &mut self.hosts[host];
        let failed_stores = this.control.link.on_status(clock, &status);
        let (node, control_generation) = (this.node, this.control.generation);
        let incarnation = this.process.as_ref().expect("checked above").incarnation;
        for store in failed_stores {
            self.propose(
                host,
                Command::StoreFailed(StoreFailed {
                    node: node.0,
                    incarnation: incarnation.0,
                    store: store.0,
                }),
            );
        }
        self.after(1, Event::Beat { host, generation: control_generation, again: false });
        self.forward_lease(host);
        self.report_space(host);
    }

    /// Sends a heartbeat to the leader, and to deposed leaders that may still believe that they lead.
    pub fn beat(&mut self, host: usize, generation: u64, again: bool) {
        let this = &self.hosts[host];
        if this.control.generation != generation || !this.powered || !this.control.alive {
            return;
        }
        let beat = this.control.link.beat(this.node, this.clock(self.now));
        if again {
            self.after(BEAT_INTERVAL.as_nanos() as u64, Event::Beat { host, generation, again });
        }
        self.report_links(host, &beat);
        let leaders = self.control.leader.iter().chain(&self.control.deposed);
        let leaders: Vec<(usize, u64)> = leaders.map(|leader| (leader.host, leader.term)).collect();
        for (to, term) in leaders {
            let latency = self.datagram_latency();
            if self.net.sends(host, to) && !self.random.one_in(100) {
                self.after(latency, Event::BeatArrives { from: host, term, beat });
            }
        }
    }

    /// A current or deposed leader receives a heartbeat and may answer with a lease.
    pub fn on_beat(&mut self, from: usize, term: u64, beat: Beat) {
        let now = self.now;
        let mut leaders = self.control.leader.iter_mut().chain(&mut self.control.deposed);
        let Some(leader) = leaders.find(|leader| leader.term == term) else { return };
        let host = &self.hosts[leader.host];
        if host.control.generation != leader.generation || !host.control_runs(now) {
            return;
        }
        let to = leader.host;
        let clock = host.clock(now);
        let may_grant = now - leader.quorum_at < timing().quorum_ack_age_max().as_nanos() as u64;
        let answer = leader.decisions.on_beat(clock, &leader.known, &beat, may_grant);
        // A new primary also waits for the local reads of the old one. So clients almost never see this bug.
        if leader.replaced.contains(&beat.node) && answer.grant.is_some_and(|grant| !grant.length.is_zero()) {
            let violation =
                format!("node {} gets a lease while its replacement is being committed", beat.node);
            self.ledger.violation.get_or_insert(violation);
        }
        let thaws = if may_grant { leader.decisions.thaws(clock, &leader.known) } else { Vec::new() };
        if answer.is_news {
            self.after(1, Event::PlanNow);
        }
        for since in thaws {
            self.send_thaw(to, since);
        }
        if let Some(grant) = answer.grant
            && self.net.sends(to, from)
            && !self.random.one_in(100)
        {
            let latency = self.datagram_latency() + self.plan.grant_delay_ns;
            self.after(latency, Event::Grant { host: from, grant });
        }
    }

    fn send_thaw(&mut self, from: usize, since: MapVersion) {
        self.count("snapshot thawed before its commit");
        for host in 0..self.hosts.len() {
            if self.net.sends(from, host) && !self.random.one_in(10) {
                let latency = self.datagram_latency();
                self.after(latency, Event::Thaw { host, since });
            }
        }
    }

    pub fn on_thaw(&mut self, host: usize, since: MapVersion) {
        if self.hosts[host].control_runs(self.now) {
            self.input(host, Input::Thaw(since));
        }
    }

    pub fn on_grant(&mut self, host: usize, grant: &Grant) {
        if !self.hosts[host].control_runs(self.now) {
            return;
        }
        let clock = self.hosts[host].clock(self.now);
        self.hosts[host].control.link.on_grant(clock, grant);
        self.forward_lease(host);
    }

    /// Sends the current end of the lease to the host's data process.
    fn forward_lease(&mut self, host: usize) {
        let until = self.hosts[host].control.link.until();
        if let Some(BootTime(until)) = until {
            let generation = self.hosts[host].generation;
            let wait = 10 * US + self.random.below(100 * US);
            self.after(wait, Event::Lease { host, generation, until });
        }
    }

    /// Whether the leader is sure that this node's lease has ended.
    pub fn lease_has_ended(&mut self, node: NodeId) -> bool {
        let Some(leader) = &mut self.control.leader else { return false };
        let clock = self.hosts[leader.host].clock(self.now);
        leader.decisions.leases().health(clock, node, registered(&leader.known, node)) == Health::Gone
    }

    pub fn on_state(&mut self, host: usize, state: Arc<ClusterState>) {
        if !self.hosts[host].control_runs(self.now) {
            return;
        }
        let known = &mut self.hosts[host].control.known;
        if known.version() < state.version() {
            *known = state;
        }
        self.send_map(host);
    }

    /// Sends the newest map that the host knows to its data process.
    fn send_map(&mut self, host: usize) {
        let state = &self.hosts[host].control.known;
        let Some(process) = &self.hosts[host].process else { return };
        if process.map.version < state.version() && self.hosts[host].control.alive {
            let map = Arc::new(state.map().clone());
            let generation = self.hosts[host].generation;
            let wait = 20 * US + self.random.below(200 * US);
            self.after(wait, Event::Map { host, generation, map });
        }
    }

    pub fn on_map_sent(&mut self, host: usize, generation: u64, map: Arc<xsan_formats::map::ClusterMap>) {
        if self.process_of(host, generation).is_some() {
            self.input(host, Input::Map(map));
        }
    }

    /// The leader receives a proposal from a primary.
    pub fn on_proposal(&mut self, host: usize, mut proposal: Proposal) {
        let member = host_of(proposal.node);
        // A probe may pass although the data does not, for example on another link of a bond.
        // Most runs assume that. Otherwise their short partitions would change no group.
        let probes_fail = self.plan.lasting.is_some() || self.plan.seed.is_multiple_of(4);
        let is_unreached = probes_fail && !self.link_answers(host, member);
        if proposal.change == ProposedChange::Demote && is_unreached {
            proposal.change = ProposedChange::DemoteUnreached;
        }
        let Some(leader) = &mut self.control.leader else { return };
        if self.net.connects(host, leader.host, PortKind::Control) && self.hosts[host].control_runs(self.now)
        {
            leader.decisions.on_proposals([proposal]);
            self.after(1, Event::PlanNow);
        }
    }

    /// The leader makes the decisions that are due, and proposes them.
    pub fn plan_groups(&mut self, again: bool) {
        if again {
            self.after(CONTROLLER_TICK.as_nanos() as u64, Event::Plan);
        }
        let now = self.now;
        let Some(leader) = &mut self.control.leader else { return };
        let host = &self.hosts[leader.host];
        let may_decide = now - leader.quorum_at < timing().quorum_ack_age_max().as_nanos() as u64;
        if !host.control_runs(now)
            || host.control.generation != leader.generation
            || leader.committing.is_some()
            || !may_decide
        {
            return;
        }
        let slow =
            self.hosts.iter().filter(|host| host.reported_slow_until > now).map(|host| host.node).collect();
        let (clock, known) = (host.clock(now), &leader.known);
        let reported: BTreeSet<NodeId> =
            leader.decisions.usage(clock, known).stores.keys().map(|(node, _)| *node).collect();
        let commands = leader.decisions.decide(clock, known, &slow, &host.control.links.contacts);
        for command in &commands {
            let Command::ReconfigureGroups(batch) = command else { continue };
            for change in batch.changes.iter().filter(|change| !change.settle && change.primary != 0) {
                let old = known
                    .map()
                    .groups
                    .get(&GroupId(change.group))
                    .and_then(|group| group.member(group.primary?));
                // A later run of its data process cannot serve as that member.
                let old =
                    old.filter(|old| known.is_registered(old.node, old.incarnation)).map(|old| old.node);
                let is_gone = |node: &NodeId| {
                    node.0 != change.primary
                        && leader.decisions.leases().health(clock, *node, registered(known, *node))
                            == Health::Gone
                };
                leader.replaced.extend(old.filter(is_gone));
            }
        }
        let (term, out) = (leader.term, leader.decisions.out().clone());
        let is_short = leader.decisions.shortage().replicas > 0;
        if is_short && !std::mem::replace(&mut self.control.is_short, is_short) {
            self.log(|| "the planner postpones replicas for lack of space".to_owned());
            self.count("no space for replicas");
        }
        self.control.is_short = is_short;
        for host in 0..self.hosts.len() {
            let is_out = out.contains(&self.hosts[host].node);
            if is_out && !self.hosts[host].out {
                self.log(|| format!("host {host} is excluded from placement"));
                self.count("host excluded from placement");
            }
            self.hosts[host].out = is_out;
        }
        for command in commands {
            if let Command::ReconfigureGroups(batch) = &command {
                let changes: Vec<_> = batch.changes.iter().map(GroupChange::from).collect();
                self.check_room(&changes, &reported);
                self.log(|| {
                    format!("plan: {}", changes.iter().map(describe_change).collect::<Vec<_>>().join(", "))
                });
            }
            self.control.next_proposal += 1;
            let number = self.control.next_proposal;
            self.control.leader.as_mut().expect("the leader was checked above").committing = Some(number);
            self.control.uncommitted.push((number, command));
            self.commit_later(term, number);
        }
    }

    /// The control process notices that the host's data process has died.
    pub fn on_death(&mut self, host: usize, incarnation: Incarnation) {
        let this = &mut self.hosts[host];
        if this.control_runs(self.now) {
            this.control.link.on_death(incarnation);
            let generation = this.control.generation;
            self.after(1, Event::Beat { host, generation, again: false });
        }
    }

    /// A new id for a store. An empty replacement of a store also gets a new id.
    pub fn new_store_id(&mut self) -> StoreId {
        self.next_store += 1;
        StoreId(self.next_store)
    }
}
