//! The simulated world: hosts, network, control plane and clients, driven by one queue of events.
//!
//! `World::run` is the whole course of a run.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::sync::Arc;

use xsan_control_core::lease::Beat;
use xsan_control_core::lease::Grant;
use xsan_control_core::placement::Proposal;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::Command;
use xsan_dataplane::net::frame::Frame;
use xsan_dataplane::store::StoreStatus;
use xsan_dataplane::testing::Random;
use xsan_formats::ids::{BlockIndex, BlockKey, BootId, GroupId, Incarnation, MapVersion, Seq};
use xsan_formats::map::{ClusterMap, Group};

use crate::Summary;
use crate::check::Ledger;
use crate::control::ControlPlane;
use crate::faults::{FAULTS, FAULTS_COLD, FAULTS_RARE};
use crate::gateway::Gateways;
use crate::host::{Host, SLOW_FACTOR};
use crate::memory::Memory;
use crate::moves::Places;
use crate::network::{ConnectionId, Network};
use crate::plan::{BlackoutAt, MS, Plan, SECOND, US};
use crate::process::Input;
use crate::space::SpaceReport;
use crate::workload::Workload;

pub const TICK: u64 = 20 * MS;
/// Number of log lines that a run keeps.
const LOG_MAX: usize = 4000;
/// Longest wait for the planned moment of a blackout.
const BLACKOUT_WAIT_MAX: u64 = SECOND;
/// Longest wait until one member acts alone.
const SOLE_MEMBER_WAIT_MAX: u64 = 3 * SECOND;
/// Time in which a cluster must become healthy and idle after the last fault.
pub const SETTLE_MAX: u64 = 120 * SECOND;
/// A run with more events than this is in an endless loop.
const EVENTS_MAX: u64 = 20_000_000;

/// An event of the simulation.
///
/// `generation` is that of the host's data process, in `Beat` and `StartControl` that of its control process.
/// An event with an outdated `generation` or `term` has no effect.
pub enum Event {
    Turn {
        host: usize,
        generation: u64,
    },
    Tick {
        host: usize,
        generation: u64,
    },
    Disk {
        host: usize,
        generation: u64,
        number: u64,
    },
    Dial {
        host: usize,
        generation: u64,
        peer: usize,
        wait: u64,
    },
    Hello {
        connection: ConnectionId,
    },
    Welcome {
        connection: ConnectionId,
    },
    Deliver {
        connection: ConnectionId,
        side: usize,
    },
    Closed {
        connection: ConnectionId,
        end: usize,
        since: u64,
    },
    Silence {
        from: usize,
        to: usize,
        since: u64,
    },
    /// The data process looks at the disk of its failed store.
    LookAtDisk {
        host: usize,
        generation: u64,
    },
    StoreOpen {
        host: usize,
        generation: u64,
    },
    LinkUp {
        host: usize,
        generation: u64,
    },
    Register {
        host: usize,
        generation: u64,
    },
    Status {
        host: usize,
        generation: u64,
        again: bool,
    },
    StatusArrives {
        host: usize,
        generation: u64,
        version: MapVersion,
        failed: bool,
    },
    Beat {
        host: usize,
        generation: u64,
        again: bool,
    },
    BeatArrives {
        from: usize,
        term: u64,
        beat: Beat,
    },
    Grant {
        host: usize,
        grant: Grant,
    },
    Thaw {
        host: usize,
        since: MapVersion,
    },
    Lease {
        host: usize,
        generation: u64,
        until: u64,
    },
    Map {
        host: usize,
        generation: u64,
        map: Arc<ClusterMap>,
    },
    StateArrives {
        host: usize,
        state: Arc<ClusterState>,
    },
    RaftBeat,
    Links,
    Plan,
    PlanNow,
    Space {
        term: u64,
        report: Box<SpaceReport>,
    },
    Proposal {
        host: usize,
        proposal: Proposal,
    },
    Propose {
        term: u64,
        command: Box<Command>,
    },
    Commit {
        term: u64,
        number: u64,
    },
    Death {
        host: usize,
        incarnation: Incarnation,
    },
    StartData {
        host: usize,
        generation: u64,
    },
    StartControl {
        host: usize,
        generation: u64,
    },
    PowerOn {
        host: usize,
        boot: BootId,
    },
    AwaitTakeover {
        host: usize,
        cut: bool,
        until: u64,
    },
    AwaitNewcomer {
        host: usize,
        until: u64,
    },
    KillNewcomer {
        host: usize,
        generation: u64,
    },
    RemoveLostHost {
        host: usize,
    },
    EndMaintenance,
    Client {
        client: usize,
    },
    Retry {
        operation: u64,
    },
    /// Sends a part of a moving block to its new group.
    Place {
        number: u64,
    },
    /// A client uses data on which a keeper works.
    Race {
        block: BlockIndex,
        unit: Option<u8>,
    },
    /// A request reaches a keeper late or again.
    LateRequest {
        host: usize,
        frame: Box<Frame>,
    },
    /// A keeper sends a reply late.
    LateReply {
        host: usize,
        connection: ConnectionId,
        frame: Box<Frame>,
    },
    Fault,
}

struct Scheduled {
    at: u64,
    number: u64,
    event: Event,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.number) == (other.at, other.number)
    }
}

impl Eq for Scheduled {}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

pub struct World {
    pub plan: Plan,
    pub random: Random,
    /// Virtual time in nanoseconds.
    pub now: u64,
    queue: BinaryHeap<Reverse<Scheduled>>,
    scheduled: u64,
    pub memory: Memory,
    pub hosts: Vec<Host>,
    pub net: Network,
    pub control: ControlPlane,
    pub workload: Workload,
    pub gateways: Gateways,
    pub ledger: Ledger,
    pub places: Places,
    /// The last fragment that each host was sent for a block and unit.
    pub last_fragments: BTreeMap<(usize, BlockKey, u8), Box<Frame>>,
    /// Highest acknowledged seq of each group when a client last got an answer.
    /// A power loss of all hosts clears this map.
    pub acknowledged: BTreeMap<GroupId, Seq>,
    /// The simulator injects no faults before this time.
    pub no_faults_until: u64,
    /// When the faults of this part ended; `u64::MAX` while faults are still injected.
    pub faults_end: u64,
    /// Faults that took effect, by kind.
    faults: BTreeMap<&'static str, u64>,
    pub cold_work: BTreeMap<&'static str, u64>,
    pub events: u64,
    pub next_store: u64,
    pub next_incarnation: u64,
    pub next_operation: u64,
    log: VecDeque<String>,
}

impl World {
    pub fn new(plan: Plan) -> Self {
        let mut random = Random::new(plan.seed ^ 0x5851_f42d_4c95_7f2d);
        let memory = Memory::of_thread();
        let host = |index| Host::new(index, &plan, &memory, &mut random);
        let hosts = (0..plan.nodes).map(host).collect();
        Self {
            random,
            now: 0,
            queue: BinaryHeap::new(),
            scheduled: 0,
            memory,
            hosts,
            net: Network::default(),
            control: ControlPlane::new(),
            workload: Workload::new(&plan),
            gateways: Gateways::default(),
            ledger: Ledger::default(),
            places: Places::default(),
            last_fragments: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            no_faults_until: u64::MAX,
            faults_end: 0,
            faults: BTreeMap::new(),
            cold_work: BTreeMap::new(),
            events: 0,
            next_store: 1000,
            next_incarnation: 0,
            next_operation: 0,
            log: VecDeque::new(),
            plan,
        }
    }

    pub fn add_host(&mut self) -> usize {
        let index = self.hosts.len();
        let host = Host::new(index, &self.plan, &self.memory, &mut self.random);
        self.hosts.push(host);
        index
    }

    /// The hosts that are members of the cluster.
    pub fn present(&self) -> impl Iterator<Item = usize> {
        let state = &self.control.state;
        (0..self.hosts.len())
            .filter(|host| !self.hosts[*host].retired && !state.was_removed(self.hosts[*host].node))
    }

    /// A random host for clients. Clients avoid hosts that are being removed.
    pub fn random_host(&mut self) -> usize {
        let usable: Vec<usize> = self.present().filter(|host| !self.is_leaving(*host)).collect();
        *self.random.pick(&usable).expect("the last node is never removed")
    }

    pub fn at(&mut self, at: u64, event: Event) {
        self.scheduled += 1;
        self.queue.push(Reverse(Scheduled { at: at.max(self.now), number: self.scheduled, event }));
    }

    pub fn after(&mut self, wait: u64, event: Event) {
        self.at(self.now + wait, event);
    }

    /// Adds a line to the event log, which is printed with a violation.
    pub fn log(&mut self, line: impl FnOnce() -> String) {
        if self.log.len() == LOG_MAX {
            self.log.pop_front();
        }
        let line = line();
        self.log.push_back(format!("{:>14.6} ms  {line}", self.now as f64 / MS as f64));
    }

    /// Counts a fault that takes effect. `fault` must be listed in `FAULTS`, `FAULTS_COLD` or `FAULTS_RARE`.
    pub fn count(&mut self, fault: &'static str) {
        assert!(
            [&FAULTS[..], &FAULTS_COLD, &FAULTS_RARE].iter().any(|list| list.contains(&fault)),
            "{fault} is not listed"
        );
        *self.faults.entry(fault).or_default() += 1;
    }

    /// Counts the runs in which something frequent happens.
    pub fn count_once(&mut self, fault: &'static str) {
        if !self.faults.contains_key(fault) {
            self.count(fault);
        }
    }

    /// Ends the log of a failed run with its plan, and with the space and work of each host.
    pub fn log_state(&mut self) {
        for (host, this) in self.hosts.iter().enumerate() {
            let Some(process) = &this.process else { continue };
            let replication = &process.driver.replication;
            for store in process.driver.stores() {
                let (space, status) = (store.space(), store.status());
                self.log.push_back(format!(
                    "host {host}: {} % full, with {} KiB in {} blocks; busy: {:?}",
                    space.used_bytes * 100 / space.capacity_bytes,
                    status.used_bytes >> 10,
                    status.blocks,
                    replication.busy_group().map(|group| replication.describe(group))
                ));
            }
        }
        self.log.push_back(format!("{:?}", self.plan));
    }

    pub fn take_log(&mut self) -> Vec<String> {
        std::mem::take(&mut self.log).into()
    }

    pub fn summary(&self) -> Summary {
        Summary {
            answered: self.ledger.answered,
            failed: self.ledger.failed,
            faults: self.faults.clone(),
            errors: self.gateways.errors.clone(),
            cold_work: self.cold_work.clone(),
            events: self.events,
            virtual_ns: self.now,
            longest_ns: self.ledger.longest_ns,
        }
    }

    /// Runs all parts with faults, a blackout between two parts, and all checks at the end.
    pub fn run(&mut self) -> Result<(), String> {
        self.found_cluster();
        for host in 0..self.hosts.len() {
            self.format(host);
            self.start_data(host);
        }
        self.run_until(SETTLE_MAX, |world| world.all_registered())?;
        self.create_volume();
        self.run_until(SETTLE_MAX, Self::is_quiet)?;
        if self.plan.cold.is_some() {
            self.count_cold_plan();
            self.fill_volume()?;
        } else if self.plan.crowded.is_some() {
            self.write_everything()?;
        }
        if let Some(lasting) = self.plan.lasting {
            self.run_lasting(lasting)?;
            self.settle()?;
            self.read_everything()?;
            self.read_snapshots()?;
            self.ledger.check()?;
            self.delete_snapshots()?;
            self.check_buffers()?;
            return self.check_replicas();
        }
        self.start_clients();
        self.after(1, Event::Fault);
        for part in 1..=self.plan.parts {
            (self.no_faults_until, self.faults_end) = (0, u64::MAX);
            self.workload.running = true;
            let end = self.now + self.plan.part_ns;
            self.run_for(end)?;
            if part < self.plan.parts {
                self.wait_for_blackout_moment()?;
                self.blackout();
            }
            self.settle()?;
            self.read_everything()?;
            self.read_snapshots()?;
            self.check_checksums()?;
        }
        self.keep_home()?;
        self.finish_group_counts()?;
        // The checks below need a constant set of groups.
        self.run_until(SETTLE_MAX, |world| {
            world.control.state.unused_pools().is_empty() && world.is_quiet()
        })?;
        self.check_destage()?;
        self.check_writes_accepted()?;
        self.write_everything()?;
        self.rot_journalled_page();
        self.check_destage()?;
        self.check_scrubs()?;
        self.read_everything()?;
        self.read_snapshots()?;
        if self.plan.cold.is_some() {
            self.read_without_keepers()?;
        }
        self.ledger.check()?;
        self.delete_snapshots()?;
        if self.plan.cold.is_some() {
            self.check_cooling()?;
        }
        self.check_buffers()?;
        self.check_replicas()
    }

    /// Ends all faults and waits until the cluster is healthy and idle.
    fn settle(&mut self) -> Result<(), String> {
        self.log(|| "all faults end".to_owned());
        (self.no_faults_until, self.faults_end) = (u64::MAX, self.now);
        self.workload.running = false;
        self.end_faults();
        if self.plan.crowded.is_some() {
            self.return_to_two_replicas()?;
        }
        if self.plan.is_full() {
            // A learner may lack space, so clients free some.
            self.zero_blocks(2);
        }
        self.run_until(SETTLE_MAX, Self::is_quiet)
    }

    pub fn run_for(&mut self, end: u64) -> Result<(), String> {
        while self.now < end {
            self.step()?;
        }
        Ok(())
    }

    /// Runs until the planned moment of the blackout, at most `BLACKOUT_WAIT_MAX`.
    fn wait_for_blackout_moment(&mut self) -> Result<(), String> {
        let blackout_at = self.plan.blackout_at;
        if blackout_at == BlackoutAt::SoleMember {
            return self.wait_for_sole_member();
        }
        let fullest = (0..self.hosts.len())
            .max_by_key(|host| self.store_status(*host, |status| status.journal_used_bytes));
        let fullest = fullest.expect("there are hosts");
        let count = |world: &Self| match blackout_at {
            BlackoutAt::AnyTime | BlackoutAt::SoleMember => 0,
            BlackoutAt::BlockMoved => world.places.moved,
            BlackoutAt::DurableAnswer => world.ledger.stable,
            BlackoutAt::Destage => {
                let copied = |host| world.store_status(host, |status| status.counters.written_capacity_bytes);
                (0..world.hosts.len()).map(copied).sum()
            }
            BlackoutAt::Checkpoint => {
                world.store_status(fullest, |status| status.counters.written_checkpoint_bytes)
            }
        };
        // A store destages when it is idle, so half of these runs stop the clients.
        self.workload.running = blackout_at != BlackoutAt::Destage || self.random.one_in(2);
        if blackout_at == BlackoutAt::BlockMoved {
            self.fault_move(0, 0);
        }
        let (before, limit) = (count(self), self.now + BLACKOUT_WAIT_MAX);
        while blackout_at != BlackoutAt::AnyTime && count(self) == before && self.now < limit {
            self.step()?;
        }
        if count(self) != before {
            self.count(blackout_at.name());
        }
        let capacity_ns = self.plan.device_ns * self.plan.capacity_factor;
        let most = match blackout_at {
            BlackoutAt::AnyTime
            | BlackoutAt::DurableAnswer
            | BlackoutAt::SoleMember
            | BlackoutAt::BlockMoved => 50 * US,
            BlackoutAt::Destage => 20 * capacity_ns,
            BlackoutAt::Checkpoint => 3 * capacity_ns,
        };
        let slow = blackout_at == BlackoutAt::Checkpoint && self.hosts[fullest].slow_until > self.now;
        let moment = self.now + self.random.below(most) * if slow { SLOW_FACTOR } else { 1 };
        self.run_for(moment)
    }

    /// Restarts the data process of one member. Once its groups accept it again, kills all other members.
    fn wait_for_sole_member(&mut self) -> Result<(), String> {
        let host = self.random_host();
        let (node, limit) = (self.hosts[host].node, self.now + SOLE_MEMBER_WAIT_MAX);
        self.no_faults_until = u64::MAX;
        self.kill_data(host);
        let wait = 5 * MS + self.random.below(50 * MS);
        self.restart(host, wait);
        // Clients mostly stop once the member acts: their flushes would hide a missing flush of the member.
        let clients_continue = self.random.one_in(3);
        let mut groups = Vec::new();
        while groups.is_empty() && self.now < limit {
            self.step()?;
            let incarnation = self.hosts[host].process.as_ref().map(|process| process.incarnation);
            let acts = |group: &&Group| {
                group.acting().any(|member| member.node == node && Some(member.incarnation) == incarnation)
            };
            let all = self.control.state.map().groups.values();
            let acting: Vec<&Group> = all.filter(acts).collect();
            self.workload.running &= clients_continue || acting.is_empty();
            groups = acting.iter().filter(|group| group.is_settled()).map(|group| group.id).collect();
        }
        let most = if self.random.one_in(2) { 200 * US } else { 5 * MS };
        let wait = self.random.below(most);
        self.run_for(self.now + wait)?;
        for other in (0..self.hosts.len()).filter(|other| *other != host) {
            self.kill_data(other);
        }
        let is_alone = |world: &Self| {
            groups
                .iter()
                .filter_map(|group| world.control.state.map().groups.get(group))
                .any(|group| group.is_settled() && group.acting().map(|member| member.node).eq([node]))
        };
        while !is_alone(self) && self.now < limit {
            self.step()?;
        }
        if is_alone(self) {
            self.count(BlackoutAt::SoleMember.name());
        }
        let moment = self.now + self.random.below(200 * US);
        self.run_for(moment)
    }

    /// A number from the status of a host's store; 0 while its data process is down.
    fn store_status(&self, host: usize, of: fn(&StoreStatus) -> u64) -> u64 {
        let stores = self.hosts[host].process.iter().flat_map(|process| process.driver.stores());
        stores.map(|store| of(&store.status())).sum()
    }

    /// Runs until `done` has been true for 300 ms.
    ///
    /// # Errors
    /// `done` was not true within `limit`, or the run violated a guarantee.
    pub fn run_until(&mut self, limit: u64, done: impl Fn(&Self) -> bool) -> Result<(), String> {
        let deadline = self.now + limit;
        let mut since = None;
        while self.now < deadline {
            let before = self.now;
            self.step()?;
            // `done` is expensive, so it runs only at intervals.
            let interval = if self.plan.cold.is_some() { TICK } else { MS };
            if self.now / interval == before / interval {
                continue;
            }
            if !done(self) {
                since = None;
            } else if self.now - *since.get_or_insert(self.now) > 300 * MS {
                return Ok(());
            }
        }
        Err(format!("still busy after {} s without faults: {}", limit / SECOND, self.why_not_quiet()))
    }

    fn step(&mut self) -> Result<(), String> {
        let Reverse(Scheduled { at, event, .. }) = self.queue.pop().expect("periodic events never end");
        self.now = at;
        self.events += 1;
        self.on_event(event);
        if self.events > EVENTS_MAX {
            return Err(format!("the run did not end within {EVENTS_MAX} events"));
        }
        match self.ledger.violation.take() {
            Some(violation) => Err(violation),
            None => Ok(()),
        }
    }

    /// The host whose control process handles this event. The event waits while that process is paused.
    fn control_of(&self, event: &Event) -> Option<usize> {
        match event {
            Event::StatusArrives { host, .. }
            | Event::Beat { host, .. }
            | Event::Grant { host, .. }
            | Event::Thaw { host, .. }
            | Event::StateArrives { host, .. }
            | Event::Proposal { host, .. }
            | Event::Death { host, .. }
            | Event::LinkUp { host, .. }
            | Event::Register { host, .. } => Some(*host),
            _ => None,
        }
    }

    fn on_event(&mut self, event: Event) {
        if let Some(host) = self.control_of(&event)
            && self.hosts[host].control_paused_until > self.now
        {
            return self.at(self.hosts[host].control_paused_until, event);
        }
        if let Event::StateArrives { host, .. } = event
            && self.hosts[host].maps_late_until > self.now
        {
            return self.at(self.hosts[host].maps_late_until, event);
        }
        match event {
            Event::Turn { host, generation } => self.turn(host, generation),
            Event::Tick { host, generation } => {
                if self.process_of(host, generation).is_some() {
                    self.input(host, Input::Tick);
                    self.watch_starved(host);
                    let at = self.hosts[host].data_paused_until.max(self.now) + TICK;
                    self.at(at, Event::Tick { host, generation });
                }
            }
            Event::Disk { host, generation, number } => self.on_disk(host, generation, number),
            Event::Dial { host, generation, peer, wait } => self.dial(host, generation, peer, wait),
            Event::Hello { connection } => self.on_hello(connection),
            Event::Welcome { connection } => self.on_welcome(connection),
            Event::Deliver { connection, side } => self.deliver(connection, side),
            Event::Closed { connection, end, since } => self.on_closed(connection, end, since),
            Event::Silence { from, to, since } => self.on_silence(from, to, since),
            Event::LookAtDisk { host, generation } => self.look_at_disk(host, generation),
            Event::StoreOpen { host, generation } => self.on_store_open(host, generation),
            Event::LinkUp { host, generation } => {
                if self.process_of(host, generation).is_some() {
                    self.link_up(host);
                }
            }
            Event::Register { host, generation } => self.register(host, generation),
            Event::Status { host, generation, again } => self.status(host, generation, again),
            Event::StatusArrives { host, generation, version, failed } => {
                self.on_status(host, generation, version, failed);
            }
            Event::Beat { host, generation, again } => self.beat(host, generation, again),
            Event::BeatArrives { from, term, beat } => self.on_beat(from, term, beat),
            Event::Grant { host, grant } => self.on_grant(host, &grant),
            Event::Thaw { host, since } => self.on_thaw(host, since),
            Event::Lease { host, generation, until } => {
                if self.process_of(host, generation).is_some() {
                    let process = self.hosts[host].process.as_mut().expect("checked");
                    process.lease_until = process.lease_until.max(until);
                }
            }
            Event::Map { host, generation, map } => self.on_map_sent(host, generation, map),
            Event::StateArrives { host, state } => self.on_state(host, state),
            Event::Links => self.tick_links(),
            Event::RaftBeat => self.raft_beat(),
            Event::Plan => self.plan_groups(true),
            Event::PlanNow => self.plan_groups(false),
            Event::Space { term, report } => self.on_space(term, *report),
            Event::Proposal { host, proposal } => self.on_proposal(host, proposal),
            Event::Propose { term, command } => self.on_propose(term, *command),
            Event::Commit { term, number } => self.on_commit(term, number),
            Event::Death { host, incarnation } => self.on_death(host, incarnation),
            Event::StartData { host, generation } => {
                let this = &self.hosts[host];
                if this.generation == generation && this.powered && !this.retired {
                    self.start_data(host);
                }
            }
            Event::StartControl { host, generation } => {
                let this = &self.hosts[host];
                if this.control.generation == generation
                    && this.powered
                    && !this.control.alive
                    && !this.retired
                {
                    self.start_control(host);
                }
            }
            Event::PowerOn { host, boot } => {
                if self.hosts[host].boot == boot {
                    self.power_on(host);
                }
            }
            Event::AwaitTakeover { host, cut, until } => self.await_takeover(host, cut, until),
            Event::AwaitNewcomer { host, until } => self.await_newcomer(host, until),
            Event::KillNewcomer { host, generation } => self.kill_newcomer(host, generation),
            Event::RemoveLostHost { host } => self.remove_lost_host(host),
            Event::EndMaintenance => self.end_maintenance(),
            Event::Client { client } => self.client(client),
            Event::Retry { operation } => self.try_operation(operation),
            Event::Place { number } => self.try_place(number),
            Event::Race { block, unit } => self.race(block, unit),
            Event::LateRequest { host, frame } => self.on_late_request(host, *frame),
            Event::LateReply { host, connection, frame } => self.send_on(connection, host, *frame),
            Event::Fault => self.next_fault(),
        }
    }
}
