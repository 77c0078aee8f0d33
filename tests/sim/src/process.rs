//! A simulated data process: one shard with one store.
//!
//! `World::turn` mirrors `shard::turn` of the data plane and uses the same `Driver`.
//! Each turn ends with a check of the invariants of its replicas and its store.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use xsan_control_core::placement::{Proposal, ProposedChange};
use xsan_dataplane::io::{DiskCompletion, DiskOk};
use xsan_dataplane::net::frame::Frame;
use xsan_dataplane::replication::{
    Change, Driver, GroupOperation, Origin, Output, Reply, Request, RequestId, ScrubOrder, Urgency,
    unreachable_reply,
};
use xsan_dataplane::store::StoreSpace;
use xsan_dataplane::testing::InvariantChecks;
use xsan_dataplane::volume::dirty::DirtyGroups;
use xsan_dataplane::volume::pending::Answer;
use xsan_dataplane::volume::{MovedBlocks, wire};
use xsan_formats::error::Code;
use xsan_formats::ids::{GroupId, Incarnation, MapVersion, NodeId, PoolId, ShardIndex};
use xsan_formats::map::{ClusterMap, Durability, Pool};
use xsan_formats::wire::header::Opcode;

use crate::check::frames::SentFrames;
use crate::links::host_of;
use crate::network::{ConnectionId, DIAL_WAIT_FIRST};
use crate::world::{Event, World};

const SHARD: ShardIndex = ShardIndex(0);
/// Scrub rate in bytes per second.
const SCRUB_RATE: u64 = 1 << 30;

pub struct Process {
    pub incarnation: Incarnation,
    pub driver: Driver,
    checks: InvariantChecks,
    sent: SentFrames,
    /// The store counts as not open yet, so only the gateway serves.
    pub opens_store: bool,
    pub map: Arc<ClusterMap>,
    pub lease_until: u64,
    pub inbox: VecDeque<Input>,
    pub turn_due: bool,
    /// The incarnation of each peer's data process according to the map.
    pub wanted: BTreeMap<usize, Incarnation>,
    /// Peers to which this process has a connection or tries to open one.
    pub dialling: BTreeSet<usize>,
    /// Open connections that this process dialled, by peer.
    pub dialled: BTreeMap<usize, ConnectionId>,
    accepted: BTreeMap<usize, ConnectionId>,
    /// The newest connection from each peer. It fences older ones.
    sessions: BTreeMap<usize, ConnectionId>,
    peers: BTreeMap<ConnectionId, usize>,
    pub calls: BTreeMap<u64, Call>,
    next_call: u64,
    flushes: BTreeMap<u64, PoolFlush>,
    /// The last two reports of the store's space. The leader may know only the older one.
    pub reported_space: VecDeque<StoreSpace>,
    /// Blocks that have moved, as this process's gateway knows.
    pub moved: MovedBlocks,
    /// The groups in which this process's gateway has unflushed writes.
    pub dirty: DirtyGroups,
}

/// A request in progress, for a client on this host or for a pool flush.
pub struct Call {
    pub purpose: Purpose,
    node: NodeId,
    incarnation: Incarnation,
    /// For the flush of a pool: one of the groups that it needs.
    group: GroupId,
}

#[derive(Clone, Copy, Debug)]
pub enum Purpose {
    /// Client operation `.0`.
    Client(u64),
    /// Client operation `.0`, as a read of this host's own replica.
    LocalRead(u64),
    /// Pool flush `.0`, which flushes each group separately.
    Flush(u64),
    /// Part `.0` of a block that moves to another pool.
    Place(u64),
}

/// A flush of the groups that this process leads.
struct PoolFlush {
    requester: Requester,
    /// Groups that have not answered yet.
    left: usize,
    /// Groups that flushed successfully.
    covered: Vec<GroupId>,
}

/// The sender of a pool flush, which gets the answer.
enum Requester {
    /// Call `.0` of this process.
    Own(u64),
    /// Request `.1` that arrived on connection `.0`.
    Connection(ConnectionId, u64),
}

/// An input for the next turn of a data process.
pub enum Input {
    Frame {
        connection: ConnectionId,
        frame: Frame,
    },
    Accepted {
        connection: ConnectionId,
        peer: usize,
    },
    Dialled {
        connection: ConnectionId,
        peer: usize,
    },
    Closed {
        connection: ConnectionId,
    },
    Request(Request),
    KeeperRequest {
        from: Origin,
        frame: Frame,
    },
    KeeperReply(Frame),
    Send {
        number: u64,
        peer: usize,
        frame: Frame,
    },
    Flush {
        number: u64,
        pool: PoolId,
    },
    Disk(DiskCompletion),
    Map(Arc<ClusterMap>),
    Thaw(MapVersion),
    Scrub(Vec<ScrubOrder>),
    /// Another group has carried out a part of a move, or it never will.
    Placed {
        group: GroupId,
        token: u64,
        result: Result<(), Code>,
    },
    Tick,
}

impl Process {
    pub fn new(incarnation: Incarnation, driver: Driver) -> Self {
        Self {
            incarnation,
            driver,
            checks: InvariantChecks::default(),
            sent: SentFrames::default(),
            opens_store: false,
            map: Arc::default(),
            lease_until: 0,
            inbox: VecDeque::new(),
            turn_due: false,
            wanted: BTreeMap::new(),
            dialling: BTreeSet::new(),
            dialled: BTreeMap::new(),
            accepted: BTreeMap::new(),
            sessions: BTreeMap::new(),
            peers: BTreeMap::new(),
            calls: BTreeMap::new(),
            next_call: 1,
            flushes: BTreeMap::new(),
            reported_space: VecDeque::new(),
            moved: MovedBlocks::default(),
            dirty: DirtyGroups::default(),
        }
    }

    /// Damaged pages that the store has found since this process started.
    pub fn checksum_errors(&self) -> u64 {
        self.driver.stores().map(|store| store.status().counters.checksum_errors).sum()
    }

    fn call(&mut self, purpose: Purpose, node: NodeId, group: GroupId) -> Option<u64> {
        let incarnation = self.map.nodes.get(&node)?.data.as_ref()?.incarnation;
        let number = self.next_call;
        self.next_call += 1;
        self.calls.insert(number, Call { purpose, node, incarnation, group });
        Some(number)
    }
}

impl World {
    /// The data process of a host, if it is still of this generation.
    pub fn process_of(&self, host: usize, generation: u64) -> Option<&Process> {
        let host = &self.hosts[host];
        host.process.as_ref().filter(|_| host.generation == generation)
    }

    /// Queues an input for the next turn of a host's data process.
    pub fn input(&mut self, host: usize, input: Input) {
        let soon = self.random.below(5_000);
        let generation = self.hosts[host].generation;
        let Some(process) = &mut self.hosts[host].process else { return };
        process.inbox.push_back(input);
        if !std::mem::replace(&mut process.turn_due, true) {
            self.after(soon, Event::Turn { host, generation });
        }
    }

    pub fn turn(&mut self, host: usize, generation: u64) {
        let paused_until = self.hosts[host].data_paused_until;
        if self.process_of(host, generation).is_none() {
            return;
        }
        if paused_until > self.now {
            return self.at(paused_until, Event::Turn { host, generation });
        }
        let mut process = self.hosts[host].process.take().expect("process_of found it above");
        process.turn_due = false;
        process.driver.replication.on_lease(process.lease_until);
        let mut out = Vec::new();
        let is_write =
            |input: &Input| matches!(input, Input::Disk(DiskCompletion { result: Ok(DiskOk::Written), .. }));
        let has_written = process.inbox.iter().any(is_write);
        for input in std::mem::take(&mut process.inbox) {
            self.on_input(host, &mut process, input, &mut out);
            self.carry_out(host, &mut process, &mut out);
        }
        let mut operations = Vec::new();
        let now = self.hosts[host].clock(self.now).0;
        process.driver.end_turn(now, &mut operations, &mut out);
        self.carry_out(host, &mut process, &mut out);
        // Only this turn itself can have put new inputs into the inbox.
        let again = !process.inbox.is_empty();
        process.turn_due = again;
        let process = self.hosts[host].process.insert(process);
        process.checks.after_turn(&process.driver);
        self.watch_store(host, has_written);
        self.watch_flushes(host);
        self.watch_fill(host);
        if again {
            self.after(1, Event::Turn { host, generation });
        }
        for (_, operation) in operations {
            self.submit(host, operation);
        }
    }

    fn on_input(&mut self, host: usize, process: &mut Process, input: Input, out: &mut Vec<Output>) {
        let now = self.hosts[host].clock(self.now).0;
        match input {
            Input::Frame { connection, frame } => self.on_frame(host, process, connection, frame, now, out),
            Input::Accepted { connection, peer } => {
                let newest = process.sessions.get(&peer).copied().unwrap_or(0);
                if connection < newest {
                    return self.break_connection(connection);
                }
                process.sessions.insert(peer, connection);
                if process.peers.contains_key(&newest) {
                    self.close_connection(host, process, newest, now, out);
                }
                process.peers.insert(connection, peer);
                process.accepted.insert(peer, connection);
            }
            Input::Dialled { connection, peer } => {
                process.peers.insert(connection, peer);
                process.dialled.insert(peer, connection);
                let node = self.hosts[peer].node;
                process.driver.call(now, out, |replication, stores, now, out| {
                    replication.on_peer_up(node, stores, now, out);
                });
            }
            Input::Closed { connection } => self.close_connection(host, process, connection, now, out),
            Input::Request(request) => process.driver.call(now, out, |replication, stores, now, out| {
                replication.on_request(request, stores, now, out);
            }),
            Input::KeeperRequest { from, frame } => {
                process.driver.call(now, out, |replication, stores, now, out| {
                    replication.on_keeper_request(from, frame, stores, now, out);
                })
            }
            Input::KeeperReply(frame) => process.driver.call(now, out, |replication, stores, now, out| {
                replication.on_keeper_reply(frame, stores, now, out);
            }),
            Input::Send { number, peer, frame } => match process.dialled.get(&peer) {
                Some(&connection) => self.send_on(connection, host, frame),
                None => self.complete(host, process, number, Err(Code::GroupInactive)),
            },
            Input::Flush { number, pool } => {
                self.start_flush(host, process, Requester::Own(number), pool, out)
            }
            Input::Disk(completion) => process.driver.on_disk(self.hosts[host].store, completion),
            Input::Map(map) => self.on_map(host, process, map, now, out),
            Input::Thaw(since) => process.driver.call(now, out, |replication, stores, now, out| {
                replication.on_thaw(since, stores, now, out);
            }),
            Input::Scrub(orders) => process.driver.call(now, out, |replication, stores, now, out| {
                replication.set_scrubs(SCRUB_RATE, orders, stores, now, out);
            }),
            Input::Placed { group, token, result } => {
                process.driver.call(now, out, |replication, stores, now, out| {
                    replication.on_placed(group, token, result, stores, now, out);
                });
            }
            Input::Tick => {
                self.hosts[host].maybe_extend(process.driver.store_mut(self.hosts[host].store));
                process.driver.on_tick(now, out);
            }
        }
    }

    /// Handles a connection that broke or was fenced by a newer session.
    fn close_connection(
        &mut self,
        host: usize,
        process: &mut Process,
        connection: ConnectionId,
        now: u64,
        out: &mut Vec<Output>,
    ) {
        let Some(peer) = process.peers.remove(&connection) else { return };
        process.accepted.retain(|_, id| *id != connection);
        process.driver.replication.on_session_fenced(Origin::Connection(connection));
        let dialled = process.dialled.get(&peer) == Some(&connection);
        self.break_connection(connection);
        if !dialled {
            return;
        }
        process.dialled.remove(&peer);
        let node = self.hosts[peer].node;
        let lost: Vec<u64> =
            process.calls.iter().filter(|(_, call)| call.node == node).map(|(number, _)| *number).collect();
        for number in lost {
            self.complete(host, process, number, Err(Code::GroupInactive));
        }
        process.driver.call(now, out, |replication, stores, now, out| {
            replication.on_peer_lost(node, &|_| true, stores, now, out);
        });
    }

    fn on_frame(
        &mut self,
        host: usize,
        process: &mut Process,
        connection: ConnectionId,
        frame: Frame,
        now: u64,
        out: &mut Vec<Output>,
    ) {
        let Some(&peer) = process.peers.get(&connection) else { return };
        let frame = self.memory.receive(host, frame);
        let number = frame.header.request_id;
        match frame.header.opcode {
            Opcode::ReadReply | Opcode::WriteReply | Opcode::FlushReply | Opcode::BlockStatusReply => {
                self.complete(host, process, number, wire::frame_answer(frame));
            }
            Opcode::PutFragment | Opcode::GetFragments | Opcode::DropFragments | Opcode::CompareFragments => {
                let from = Origin::Connection(connection);
                self.on_input(host, process, Input::KeeperRequest { from, frame }, out);
            }
            Opcode::FragmentsReply | Opcode::CompareFragmentsReply => {
                self.on_input(host, process, Input::KeeperReply(frame), out)
            }
            Opcode::Flush => {
                let pool = frame.header.group.pool();
                self.start_flush(host, process, Requester::Connection(connection, number), pool, out);
            }
            Opcode::Read
            | Opcode::Write
            | Opcode::WriteZeroes
            | Opcode::Trim
            | Opcode::BlockStatus
            | Opcode::Place
            | Opcode::PlacePartial => {
                if let Some(code) = frame.header.status {
                    let answer = wire::answer_opcode(frame.header.opcode);
                    return self.send_on(connection, host, wire::failure_frame(answer, number, code));
                }
                let id = RequestId { origin: Origin::Connection(connection), number };
                let request = wire::frame_request(id, frame).expect("simulated clients send valid requests");
                process.driver.call(now, out, |replication, stores, now, out| {
                    replication.on_request(request, stores, now, out);
                });
            }
            _ => {
                let node = self.hosts[peer].node;
                process.driver.call(now, out, |replication, stores, now, out| {
                    replication.on_frame(node, frame, stores, now, out);
                });
            }
        }
    }

    fn on_map(
        &mut self,
        host: usize,
        process: &mut Process,
        map: Arc<ClusterMap>,
        now: u64,
        out: &mut Vec<Output>,
    ) {
        if map.version <= process.map.version {
            return;
        }
        process.map = map.clone();
        let own = self.hosts[host].node;
        let data = map.nodes.get(&own).and_then(|node| node.data.as_ref());
        if data.is_some_and(|data| {
            data.incarnation == process.incarnation && !data.opens_stores && !data.stores.is_empty()
        }) {
            self.hosts[host].failed_before = false;
        }
        let mut wanted = BTreeMap::new();
        for node in map.nodes.values().filter(|node| node.id != own) {
            wanted.extend(node.data.as_ref().map(|data| (host_of(node.id), data.incarnation)));
        }
        let generation = self.hosts[host].generation;
        for (&peer, &incarnation) in &wanted {
            if process.wanted.get(&peer) == Some(&incarnation) {
                continue;
            }
            // The peer restarted: close the old connection and dial a new one.
            if let Some(&old) = process.dialled.get(&peer) {
                self.break_connection(old);
            }
            if process.dialling.insert(peer) {
                self.after(1, Event::Dial { host, generation, peer, wait: DIAL_WAIT_FIRST });
            }
        }
        process.wanted = wanted;
        if !process.opens_store {
            let mut map = ClusterMap::clone(&map);
            map.feature_level = self.plan.level_of_data_plane(map.version);
            process.driver.use_map(&map);
            process.driver.call(now, out, |replication, stores, now, out| {
                replication.on_map(&Arc::new(map), stores, now, out);
            });
        }
        let is_obsolete = |call: &Call| {
            let incarnation = |node: NodeId| map.nodes.get(&node)?.data.as_ref().map(|data| data.incarnation);
            let same = incarnation(call.node) == Some(call.incarnation);
            let leads = |group| map.route(group).is_some_and(|(node, ..)| node == call.node);
            matches!(call.purpose, Purpose::LocalRead(_)) || !same || !leads(call.group)
        };
        let obsolete: Vec<u64> =
            process.calls.iter().filter(|(_, call)| is_obsolete(call)).map(|(number, _)| *number).collect();
        for number in obsolete {
            self.complete(host, process, number, Err(Code::StaleEpoch));
        }
        self.after(1, Event::Status { host, generation, again: false });
    }

    fn carry_out(&mut self, host: usize, process: &mut Process, out: &mut Vec<Output>) {
        for output in std::mem::take(out) {
            match output {
                Output::Send { to, frame } => {
                    let group = process.map.groups.get(&frame.header.group);
                    if group.and_then(|group| group.member(to)).is_none() {
                        continue;
                    }
                    if let Err(violation) = process.sent.on_sent(to, &frame) {
                        self.ledger.violation = Some(format!("host {host}: {violation}"));
                    }
                    let answers = xsan_dataplane::shard::is_answer(frame.header.opcode);
                    let table = if answers { &process.accepted } else { &process.dialled };
                    if let Some(&connection) = table.get(&host_of(to)) {
                        self.send_on(connection, host, frame);
                    }
                }
                Output::AskKeeper { node, frame, .. } => self.ask_keeper(host, process, host_of(node), frame),
                Output::KeeperReply { to: Origin::Shard(_), frame } => {
                    process.inbox.push_back(Input::KeeperReply(frame))
                }
                Output::KeeperReply { to: Origin::Connection(connection), frame } => {
                    match self.delay_of_reply() {
                        Some(wait) => {
                            let frame = Box::new(self.memory.copy(frame));
                            self.after(wait, Event::LateReply { host, connection, frame });
                        }
                        None => self.send_on(connection, host, frame),
                    }
                }
                Output::CancelSends { to, group } => {
                    if let Some(&connection) = process.dialled.get(&host_of(to)) {
                        self.cancel_sends(connection, host, group);
                    }
                }
                Output::Complete { request, result, served } => match request.origin {
                    Origin::Shard(_) => {
                        self.complete(
                            host,
                            process,
                            request.number,
                            result.map(|reply| Answer::Reply(reply, served)),
                        );
                    }
                    Origin::Connection(connection) => {
                        let number = request.number;
                        let frame = result.and_then(|reply| {
                            wire::reply_frame(self.hosts[host].pool, number, reply, served)
                        });
                        let frame = frame
                            .unwrap_or_else(|code| wire::failure_frame(Opcode::WriteReply, number, code));
                        self.send_on(connection, host, frame);
                    }
                },
                Output::Place { group, token, operation } => self.begin_place(host, group, token, operation),
                Output::Propose { group, epoch, node, change } => {
                    let change = match change {
                        Change::Promote => ProposedChange::Promote,
                        Change::Demote => ProposedChange::Demote,
                        Change::Exclude => ProposedChange::Exclude,
                        Change::Lead => ProposedChange::Lead,
                        Change::Settle => ProposedChange::Settle,
                        Change::Renew => ProposedChange::Renew,
                        Change::SwitchKeeper => ProposedChange::SwitchKeeper,
                    };
                    let proposal = Proposal { group, epoch, node, change };
                    let latency = self.latency();
                    self.after(latency, Event::Proposal { host, proposal });
                }
                Output::StoreFailed(_) => {
                    self.count("store failed");
                    if !self.hosts[host].failure_allowed {
                        self.ledger.violation =
                            Some(format!("the store of host {host} failed without a device failure"));
                    }
                    self.hosts[host].failed = true;
                    self.maybe_watch_disk(host);
                    let generation = self.hosts[host].generation;
                    self.after(1, Event::Status { host, generation, again: false });
                }
                Output::StoreStopped(_) => unreachable!("simulated processes never stop cleanly"),
            }
        }
    }

    fn ask_keeper(&mut self, host: usize, process: &mut Process, keeper: usize, frame: Frame) {
        self.check_stable(process, &frame);
        let connection = process.dialled.get(&keeper).copied();
        if self.hosts[keeper].keeper_muted_until > self.now || connection.is_none() && keeper != host {
            process.inbox.push_back(Input::KeeperReply(unreachable_reply(&frame.header)));
        } else if self.disturb_keeper_request(keeper, &frame) {
            match connection {
                Some(connection) => self.send_on(connection, host, frame),
                None => process.inbox.push_back(Input::KeeperRequest { from: Origin::Shard(SHARD), frame }),
            }
        }
    }

    /// Handles the answer to a call of this process.
    fn complete(&mut self, host: usize, process: &mut Process, number: u64, result: Result<Answer, Code>) {
        let Some(call) = process.calls.remove(&number) else { return };
        match call.purpose {
            Purpose::Client(operation) => self.on_answer(&process.dirty, operation, result),
            Purpose::LocalRead(operation) if result.is_ok() => {
                self.count_once("read served by a local replica");
                self.on_answer(&process.dirty, operation, result);
            }
            Purpose::LocalRead(operation) => self.after(1, Event::Retry { operation }),
            Purpose::Place(number) => self.on_place_answer(process, number, result),
            Purpose::Flush(flush) => {
                let Some(pending) = process.flushes.get_mut(&flush) else { return };
                if result.is_ok() {
                    pending.covered.push(call.group);
                }
                pending.left -= 1;
                if pending.left == 0 {
                    self.end_flush(host, process, flush);
                }
            }
        }
    }

    /// Starts to flush every group of the pool that this process leads.
    fn start_flush(
        &mut self,
        host: usize,
        process: &mut Process,
        requester: Requester,
        pool: PoolId,
        out: &mut Vec<Output>,
    ) {
        let own = self.hosts[host].node;
        let map = process.map.clone();
        let groups: Vec<GroupId> = map.pools.get(&pool).map(Pool::groups).into_iter().flatten().collect();
        let number = process.next_call;
        process.next_call += 1;
        let now = self.hosts[host].clock(self.now).0;
        let flushed = process.driver.flushed_groups(pool, now);
        let mine: Vec<_> = groups
            .into_iter()
            .filter(|group| flushed.binary_search(group).is_err())
            .filter_map(|group| Some((group, map.route(group)?)))
            .filter(|(_, (node, ..))| *node == own)
            .collect();
        let mut requests = Vec::new();
        for (group, (node, _, epoch)) in mine {
            let Some(call) = process.call(Purpose::Flush(number), node, group) else { continue };
            let id = RequestId { origin: Origin::Shard(SHARD), number: call };
            let durability = Durability::OnFlush;
            requests.push(Request {
                id,
                group,
                epoch,
                durability,
                operation: GroupOperation::Flush,
                urgency: Urgency::Normal,
                buffer: None,
            });
        }
        process.flushes.insert(number, PoolFlush { requester, left: requests.len(), covered: flushed });
        if requests.is_empty() {
            return self.end_flush(host, process, number);
        }
        for request in requests {
            process.driver.call(now, out, |replication, stores, now, out| {
                replication.on_request(request, stores, now, out);
            });
        }
    }

    fn end_flush(&mut self, host: usize, process: &mut Process, number: u64) {
        let flush = process.flushes.remove(&number).expect("a flush ends once");
        match flush.requester {
            Requester::Own(call) => self.complete(host, process, call, Ok(Answer::Flushed(flush.covered))),
            Requester::Connection(connection, number) => {
                let frame = wire::flushed_frame(self.hosts[host].pool, number, &flush.covered);
                let frame =
                    frame.unwrap_or_else(|code| wire::failure_frame(Opcode::FlushReply, number, code));
                self.send_on(connection, host, frame);
            }
        }
    }

    /// Sends an operation to its group's primary, according to the map of the client's host.
    /// Returns `None` if the map names no primary, or no replica for a local read.
    pub fn start_call(
        &mut self,
        host: usize,
        purpose: Purpose,
        group: GroupId,
        durability: Durability,
        what: GroupOperation,
    ) -> Option<()> {
        let own = self.hosts[host].node;
        let asks_any =
            matches!(purpose, Purpose::LocalRead(_)) && crate::HANGING_SEEDS.contains(&self.plan.seed);
        let member = self.hosts[if asks_any { self.random.index(self.hosts.len()) } else { host }].node;
        let process = self.hosts[host].process.as_mut()?;
        let (node, epoch) = match purpose {
            Purpose::LocalRead(_) => (member, process.map.local_route(group, member)?.1),
            _ => process.map.route(group).map(|(node, _, epoch)| (node, epoch))?,
        };
        let number = process.call(purpose, node, group)?;
        let id = RequestId { origin: Origin::Shard(SHARD), number };
        let request =
            Request { id, group, epoch, durability, operation: what, urgency: Urgency::Normal, buffer: None };
        let input = if node == own {
            Input::Request(request)
        } else {
            Input::Send { number, peer: host_of(node), frame: wire::request_frame(&request) }
        };
        self.input(host, input);
        Some(())
    }

    /// Sends a flush to every primary of the `missing` groups. Returns the number of flushes sent.
    pub fn start_flushes(&mut self, host: usize, operation: u64, missing: &BTreeSet<GroupId>) -> usize {
        let own = self.hosts[host].node;
        let Some(process) = self.hosts[host].process.as_mut() else { return 0 };
        let routes =
            missing.iter().filter_map(|group| Some(((process.map.route(*group)?.0, group.pool()), *group)));
        let nodes: BTreeMap<(NodeId, PoolId), GroupId> = routes.collect();
        let mut inputs = Vec::new();
        for ((node, pool), group) in nodes {
            let Some(number) = process.call(Purpose::Client(operation), node, group) else { continue };
            inputs.push(if node == own {
                Input::Flush { number, pool }
            } else {
                let frame = wire::flush_frame(number, GroupId::new(pool, 0));
                Input::Send { number, peer: host_of(node), frame }
            });
        }
        let count = inputs.len();
        inputs.into_iter().for_each(|input| self.input(host, input));
        count
    }
}

/// The data in a reply, if the reply carries any.
pub fn data_of(reply: Reply) -> Option<xsan_dataplane::store::PageData> {
    match reply {
        Reply::Data(data) => data,
        Reply::Done | Reply::Status(_) | Reply::Holders(_) | Reply::Blocks(_) => None,
    }
}
