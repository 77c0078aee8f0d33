//! The turn: takes events, runs the state machines and carries out their actions. `shard` describes it.

use std::io;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::wire::header::Header;

use super::control::Outcome;
use super::peers::{Accepted, Closed, Dialled};
use super::*;
use crate::disk::runtime::spawn;
use crate::io::{DiskError, DiskOk};
use crate::net::frame::Meta;
use crate::stats::{Counter, Stage};
use crate::volume::pending::Destination;

/// A turn ends early when it has checked this many bytes of reads.
/// Rejected: also after 8 or 16 small reads. That made these no faster.
const READ_BYTES_PER_TURN: usize = 256 << 10;

/// How a turn has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TurnEnd {
    Complete,
    /// Further reads may have completed. The clients get their answers first, so that the devices get new work meanwhile.
    Early,
}

impl Shard {
    /// Runs one turn over `events`.
    pub(super) fn turn(&mut self, events: &mut VecDeque<Event>) -> TurnEnd {
        self.stats.borrow_mut().add(Counter::Turns, 1);
        // All events have arrived before this time. So a lease that is valid now was valid during their requests.
        self.now_ns = os::boottime_ns();
        self.driver.replication.on_lease(self.lease_until_ns.load(Ordering::Acquire));
        for event in events.drain(..) {
            self.on_event(event);
        }
        let end = self.run_stores();
        self.end_stores();
        self.send_proposals();
        // Other shards come first, because their work then overlaps with the submission.
        self.peers.flush();
        self.mesh.borrow_mut().flush();
        if self.driver.needs_ticks() {
            self.handle.0.tick_wanted.notify();
        }
        if let Some(ring) = &mut self.ring {
            ring.flush_submissions();
        }
        end
    }

    fn on_event(&mut self, event: Event) {
        // A gateway request can fail while its event is queued, after a lost connection or a new map.
        // The sender retries such a request, so the queued copy must not be sent.
        if request_number_of(&event).is_some_and(|number| !self.pending.is_waiting(number)) {
            return;
        }
        match event {
            Event::Frame { connection, frame } => self.on_frame(connection, frame),
            Event::Accepted { connection, hello, outbox } => self.on_accepted(connection, &hello, outbox),
            Event::Dialled { connection, peer, outbox, wanted } => {
                self.on_dialled(connection, peer, outbox, &wanted);
            }
            Event::Closed(connection) => self.on_closed(connection),
            Event::Request(request) => self.on_request(request.into_inner()),
            Event::Send { number, peer, frame } => {
                if !self.send_to(peer, frame) {
                    self.pending.complete(number, Err(Code::GroupInactive));
                }
            }
            Event::SendMessage(shard, Message::Request(request)) => self.pass_on(shard, request),
            Event::SendMessage(shard, message) => self.send_message(shard, message),
            Event::Message(from, message) => self.on_message(from, message),
            Event::Flushed { origin, number, groups } => self.on_flushed(origin, number, groups),
            Event::Link(event) => {
                let outcome = self.control.as_mut().map(|control| control.on_link(event));
                self.on_outcome(outcome);
            }
            Event::Status => {
                self.share_limits();
                let outcome = self.control.as_mut().map(Control::ask_status);
                self.on_outcome(outcome);
            }
            Event::Placed { group, token, result } => self.replicate(|replication, stores, now, out| {
                replication.on_placed(group, token, result, stores, now, out);
            }),
            Event::CountUsage => self.count_usage(),
            Event::CloseIdle => self.close_idle(),
            Event::Wake => {}
            Event::Tick => self.tick(),
        }
    }

    fn tick(&mut self) {
        let now_ns = self.now_ns;
        self.devices.values_mut().for_each(|devices| devices.writes.on_tick(now_ns));
        self.record_latencies();
        let mut outputs = std::mem::take(&mut self.scratch.outputs);
        self.driver.on_tick(now_ns, &mut outputs);
        self.carry_out(outputs);
    }

    /// Flushes a store again if its device has got a volatile cache (`hdparm -W1`), or its file has got a clone.
    fn check_write_caches(&mut self) {
        for (store, devices) in &mut self.devices {
            if devices.write_caches.iter().any(WriteCache::has_appeared) {
                tracing::warn!(%store, device = devices.path, "a device now has a volatile cache, or a file shares its space; the store is flushed again");
                devices.write_caches.fill(WriteCache::Volatile);
                self.driver.store_mut(*store).use_flushes();
            }
        }
    }

    fn share_limits(&mut self) {
        let mut demands = Vec::new();
        self.sharing.on_tick(&self.map, os::boottime_ns(), |node, demand| demands.push((node, demand)));
        for (node, demand) in demands {
            let frame = Frame::new(Header::new(Opcode::Demand)).with_meta(Meta::Demand(demand));
            self.send_to((node, ShardIndex(0)), frame);
        }
    }

    /// Calls replication and carries out the resulting actions.
    pub(super) fn replicate(
        &mut self,
        call: impl FnOnce(&mut Replication, &StoreTable, u64, &mut Vec<Action>),
    ) {
        let mut outputs = std::mem::take(&mut self.scratch.outputs);
        self.driver.call(self.now_ns, &mut outputs, call);
        self.carry_out(outputs);
    }

    fn carry_out(&mut self, mut outputs: Vec<Output>) {
        for output in outputs.drain(..) {
            match output {
                // The last flush of a stop must cover every write that this process has confirmed.
                Output::Send { .. } | Output::Complete { .. } if self.stopping.is_some() => {}
                Output::Send { to, frame } => self.send(to, frame),
                Output::AskKeeper { node, store, frame } => self.ask_keeper(node, store, frame),
                Output::KeeperReply { to, frame } => self.send_keeper_frame(to, frame),
                Output::CancelSends { to, group } => self.peers.cancel_sends(to, group),
                Output::Complete { request, result, served } => self.complete(request, result, served),
                Output::Place { group, token, operation } => {
                    let (client, handle) = (self.client.clone(), self.handle.clone());
                    spawn(async move {
                        let result = client.place(operation).await;
                        handle.push(Event::Placed { group, token, result });
                    });
                }
                Output::Propose { group, epoch, node, change } => {
                    let change = match change {
                        Change::Promote => proto::group_proposal::Change::Promote,
                        Change::Demote => proto::group_proposal::Change::Demote,
                        Change::Exclude => proto::group_proposal::Change::Exclude,
                        Change::Lead => proto::group_proposal::Change::Lead,
                        Change::Settle => proto::group_proposal::Change::Settle,
                        Change::Renew => proto::group_proposal::Change::Renew,
                        Change::SwitchKeeper => proto::group_proposal::Change::SwitchKeeper,
                    };
                    self.scratch.proposals.push(proto::GroupProposal {
                        group: group.0,
                        epoch: epoch.0,
                        node: node.0,
                        change: change as i32,
                        link_answers: false,
                    });
                }
                Output::StoreFailed(store) => {
                    tracing::error!(%store, code = %Code::StoreFailed, "the device failed; its groups fail over");
                    self.send_message(ShardIndex(0), Message::StatusDue);
                    self.record_failure(store);
                }
                Output::StoreStopped(_) => {
                    self.stopping = self.stopping.map(|left| left - 1);
                    self.maybe_stopped();
                }
            }
        }
        self.scratch.outputs = outputs;
    }

    /// Records in the data directory that a store failed, so that a later incarnation reports it too.
    fn record_failure(&mut self, store: StoreId) {
        let problem = format!("the failure of store {store} cannot be recorded");
        let is_of_cache = self.has_failed_cache(store);
        let thread = self.in_data_directory(problem, move |failures| failures.record(store, is_of_cache));
        self.record_threads.extend(thread);
    }

    /// Runs `work` on a thread of its own, because the data directory may be on a device that hangs.
    fn in_data_directory(
        &self,
        problem: String,
        work: impl FnOnce(&Failures) -> io::Result<()> + Send + 'static,
    ) -> Option<JoinHandle<()>> {
        let failures = self.failures.clone();
        let without_thread = format!("no thread could be started for the data directory: {problem}");
        let work = move || {
            if let Err(error) = work(&failures) {
                tracing::error!(%error, "the data directory: {problem}");
            }
        };
        let thread = std::thread::Builder::new().name("data-dir".to_owned()).spawn(work);
        thread.inspect_err(|error| tracing::error!(%error, "{without_thread}")).ok()
    }

    /// Removes the records of earlier failures once the cluster map contains the stores of this incarnation.
    fn forget_failures(&mut self) {
        let own = self.map.nodes.get(&self.identity.node).and_then(|node| node.data.as_ref());
        let own = own.filter(|data| data.incarnation == self.identity.incarnation && !data.opens_stores);
        let Some(own) = own else { return };
        let is_due = |id: &StoreId| self.reports_failures || self.returned_stores.contains(id);
        let known = own
            .stores
            .iter()
            .filter(|store| store.failed_before)
            .map(|store| store.id)
            .filter(is_due)
            .collect();
        self.reports_failures = false;
        self.returned_stores.retain(|id| own.stores.iter().all(|store| store.id != *id));
        let problem = "the records of earlier failures cannot be removed".to_owned();
        self.in_data_directory(problem, move |failures| failures.forget_earlier(&known));
    }

    /// Passes the ring's completions to the stores.
    fn run_stores(&mut self) -> TurnEnd {
        let Some(ring) = &mut self.ring else { return TurnEnd::Complete };
        let mut completions = std::mem::take(&mut self.scratch.completions);
        let mut read_bytes = 0;
        let has_stopped = ring.completions_while(&mut completions, |one| {
            if let Ok(DiskOk::Read(buffer)) = &one.completion.result {
                read_bytes += buffer.len();
            }
            read_bytes < READ_BYTES_PER_TURN
        });
        for Completed { slot, took_ns, completion } in completions.drain(..) {
            let store = self.slot_owners[slot];
            let stage = match &completion.result {
                Ok(DiskOk::Read(_)) => Some(Stage::DeviceRead),
                Ok(DiskOk::Written) => Some(Stage::DeviceWrite),
                Ok(DiskOk::Flushed) => Some(Stage::DeviceFlush),
                Ok(DiskOk::Discarded) | Err(_) => None,
            };
            if let Some(stage) = stage {
                self.stats.borrow_mut().record(stage, took_ns);
            }
            if stage == Some(Stage::DeviceWrite)
                && let Some(devices) =
                    self.devices.get_mut(&store).filter(|devices| devices.journal_slot() == slot)
            {
                devices.writes.record(took_ns);
            }
            if matches!(completion.result, Err(DiskError::DISCONNECTED))
                && self.devices.get(&store).is_some_and(|devices| devices.needs(slot))
            {
                self.driver.store_mut(store).on_disconnected();
            }
            self.driver.on_disk(store, completion);
        }
        self.scratch.completions = completions;
        if has_stopped { TurnEnd::Early } else { TurnEnd::Complete }
    }

    /// Ends the turn of the state machines, and queues the stores' operations of this turn.
    fn end_stores(&mut self) {
        let Some(ring) = &mut self.ring else { return };
        let mut operations = std::mem::take(&mut self.scratch.operations);
        let mut outputs = std::mem::take(&mut self.scratch.outputs);
        self.driver.end_turn(os::boottime_ns(), &mut operations, &mut outputs);
        for (store, operation) in operations.drain(..) {
            let slot = self.devices[&store].slot(operation.device());
            ring.submit(slot.expect("a store uses only the regions that it has"), operation);
        }
        self.scratch.operations = operations;
        self.carry_out(outputs);
    }

    /// Begins a clean stop: flushes the stores, after which the main thread ends the process.
    fn shut_down(&mut self) {
        tracing::info!(shard = %self.identity.shard, pending = self.pending.count(), "the shard stops");
        self.stopping = Some(self.devices.len());
        let mut outputs = std::mem::take(&mut self.scratch.outputs);
        self.driver.stop(&mut outputs);
        self.carry_out(outputs);
        self.maybe_stopped();
    }

    fn maybe_stopped(&mut self) {
        if self.stopping == Some(0) {
            let marks: Vec<_> = self.driver.stores().map(|store| (store.id(), store.mark())).collect();
            let problem = "the progress of the stores cannot be recorded".to_owned();
            let note = self.in_data_directory(problem, move |failures| {
                marks.into_iter().try_for_each(|(store, mark)| failures.record_mark(store, mark))
            });
            self.record_threads.extend(note);
            // The next incarnation needs the recorded failures. The main thread limits the time of this wait.
            self.record_threads.drain(..).for_each(|note| drop(note.join()));
            // The main thread may have stopped waiting; the process then exits anyway.
            let _ = self.stopped.send(self.identity.shard);
        }
    }

    /// Sends a replication frame to the shard of `to` that holds its replica of the frame's group.
    fn send(&mut self, to: NodeId, frame: Frame) {
        let routes = self.routes.of(&self.map, self.identity.node, frame.header.group);
        let shard = routes.and_then(|routes| routes.shard_on(to));
        // Without a member or a connection the frame is dropped, and replication sends it again.
        if let Some(shard) = shard {
            self.send_to((to, shard), frame);
        }
    }

    fn on_frame(&mut self, connection: ConnectionId, frame: Frame) {
        // Frames of a fenced or closed connection are dropped.
        let Some(peer) = self.peers.on_received(connection) else { return };
        let opcode = frame.header.opcode;
        match opcode {
            Opcode::Ping => {
                let mut header = frame.header;
                header.opcode = Opcode::Pong;
                self.peers.send_on(connection, Frame::new(header));
            }
            Opcode::Hello | Opcode::Pong | Opcode::Link => {}
            Opcode::ReadReply | Opcode::WriteReply | Opcode::FlushReply | Opcode::BlockStatusReply => {
                let number = frame.header.request_id;
                self.pending.complete(number, wire::frame_answer(frame));
            }
            Opcode::Flush => self.start_flush(
                FlushOrigin::Connection(connection),
                frame.header.request_id,
                frame.header.group.pool(),
            ),
            Opcode::Place | Opcode::PlacePartial if peer.0 == NodeId(0) => {
                tracing::warn!(connection, "a client sent a part of a move; it is ignored");
            }
            Opcode::Read
            | Opcode::Write
            | Opcode::WriteZeroes
            | Opcode::Trim
            | Opcode::BlockStatus
            | Opcode::Place
            | Opcode::PlacePartial => {
                let number = frame.header.request_id;
                if let Some(code) = frame.header.status {
                    // The receiver found no buffer for the data.
                    self.peers
                        .send_on(connection, wire::failure_frame(wire::answer_opcode(opcode), number, code));
                    return;
                }
                match wire::frame_request(RequestId { origin: Origin::Connection(connection), number }, frame)
                {
                    Ok(request) => self.on_request(request),
                    Err(code) => {
                        let frame = wire::failure_frame(wire::answer_opcode(opcode), number, code);
                        self.peers.send_on(connection, frame);
                    }
                }
            }
            _ if peer.0 == NodeId(0) => {
                tracing::warn!(
                    connection,
                    ?opcode,
                    "a client sent a frame that only nodes may send; it is ignored"
                );
            }
            Opcode::PutFragment
            | Opcode::GetFragments
            | Opcode::DropFragments
            | Opcode::FragmentsReply
            | Opcode::CompareFragments
            | Opcode::CompareFragmentsReply => self.on_keeper_frame(Origin::Connection(connection), frame),
            Opcode::Demand => {
                if let Meta::Demand(demand) = frame.meta {
                    self.sharing.on_demand(peer.0, demand, os::boottime_ns());
                }
            }
            _ => self.replicate(|replication, stores, now, out| {
                replication.on_frame(peer.0, frame, stores, now, out)
            }),
        }
    }

    fn on_request(&mut self, request: Request) {
        self.replicate(|replication, stores, now, out| replication.on_request(request, stores, now, out));
    }

    /// Sends a request of this shard's gateways to another shard.
    ///
    /// A read takes its buffer from this shard's pool, which counts it while a slow client holds it.
    fn pass_on(&mut self, shard: ShardIndex, mut request: Box<Request>) {
        if let GroupOperation::Read { pages, .. } = request.operation {
            request.buffer = self.buffers.alloc_for(Claim::Request, pages.bytes());
            if request.buffer.is_none() {
                return self.pending.complete(request.id.number, Err(Code::Busy));
            }
        }
        self.far_requests += u64::from(self.cores.are_far(self.identity.shard, shard));
        self.send_message(shard, Message::Request(request));
    }

    /// Starts a task that flushes every group of the pool of which this shard is primary.
    /// Groups without unflushed entries need no request of their own.
    fn start_flush(&mut self, origin: FlushOrigin, number: u64, pool: PoolId) {
        let flushed = self.driver.flushed_groups(pool, self.now_ns);
        let led = self.driver.led_groups(pool);
        let (client, handle) = (self.client.clone(), self.handle.clone());
        let own = (self.identity.node, self.identity.shard);
        spawn(async move {
            let groups = client.flush_own(led, own, flushed).await;
            handle.push(Event::Flushed { origin, number, groups });
        });
    }

    fn on_flushed(&mut self, origin: FlushOrigin, number: u64, groups: Vec<GroupId>) {
        match origin {
            FlushOrigin::Shard(shard) => self.send_message(shard, Message::Flushed { number, groups }),
            FlushOrigin::Connection(connection) => {
                let frame = wire::flushed_frame(self.buffers, number, &groups)
                    .unwrap_or_else(|code| wire::failure_frame(Opcode::FlushReply, number, code));
                self.peers.send_on(connection, frame);
            }
        }
    }

    /// Sends the reply to the origin of the request. It is dropped if the origin no longer exists.
    fn complete(&mut self, request: RequestId, result: Result<Reply, Code>, served: Served) {
        let number = request.number;
        match request.origin {
            // The reply skips the event queue, because the gateway waits only for it.
            Origin::Shard(shard) if shard == self.identity.shard => {
                self.pending.complete(number, result.map(|reply| Answer::Reply(reply, served)));
            }
            Origin::Shard(shard) => self.send_message(shard, Message::Reply { number, result, served }),
            Origin::Connection(connection) => {
                let knows_times = self.map.feature_level >= FeatureLevel::POLICIES;
                let served = if knows_times { served } else { Served::default() };
                let frame = result
                    .and_then(|reply| wire::reply_frame(self.buffers, number, reply, served))
                    .unwrap_or_else(|code| wire::failure_frame(Opcode::WriteReply, number, code));
                self.peers.send_on(connection, frame);
            }
        }
    }

    fn on_dialled(&mut self, connection: ConnectionId, peer: PeerShard, outbox: Outbox, wanted: &Cell<bool>) {
        match self.peers.add_dialled(connection, peer, outbox, wanted) {
            Dialled::Unwanted => return,
            Dialled::Replaces(older) => self.on_lost(older),
            Dialled::Kept => {}
        }
        self.replicate(|replication, stores, now, out| replication.on_peer_up(peer.0, stores, now, out));
    }

    fn on_accepted(&mut self, connection: ConnectionId, hello: &Hello, outbox: Outbox) {
        match self.peers.add_accepted(connection, hello, outbox) {
            Accepted::Kept => {}
            Accepted::Replaces(older) => older.into_iter().for_each(|older| self.on_closed(older)),
            Accepted::Outdated(outbox) => {
                outbox.close();
                tracing::warn!(
                    connection,
                    client = hello.client_id,
                    session = hello.session,
                    incarnation = %hello.incarnation,
                    "an outdated session is refused"
                );
            }
        }
    }

    fn on_closed(&mut self, connection: ConnectionId) {
        if let Some(closed) = self.peers.remove(connection) {
            self.on_lost(closed);
        }
    }

    /// Handles the loss of a connection that was in use.
    fn on_lost(&mut self, closed: Closed) {
        self.driver.replication.on_session_fenced(Origin::Connection(closed.id));
        if closed.dialled {
            let (node, shard) = closed.peer;
            let map = self.map.clone();
            self.pending.fail_where(Code::GroupInactive, |destination| match *destination {
                Destination::Primary { node: to, group, .. } => {
                    to == node && map.route(group).is_some_and(|(_, owner, _)| owner == shard)
                }
                Destination::Pool { node: to, .. } | Destination::Local { node: to, .. } => to == node,
            });
            // A replica whose shard is not in the map may be on any shard of the node.
            let holds = |group| {
                let store =
                    map.groups.get(&group).and_then(|group| group.member(node)).map(|member| member.store);
                let owner = store.and_then(|store| map.nodes.get(&node)?.shard_of(store));
                owner.is_none_or(|owner| owner == shard)
            };
            self.replicate(|replication, stores, now, out| {
                replication.on_peer_lost(node, &holds, stores, now, out);
            });
        }
    }

    fn on_map(&mut self, map: Arc<ClusterMap>) {
        if map.version <= self.map.version {
            return;
        }
        self.map = map.clone();
        *self.handle.0.map.borrow_mut() = Rc::new(map.clone());
        self.follow_peers(&map);
        if map.feature_level >= FeatureLevel::POLICIES {
            self.maybe_accept_clients();
        }
        // The registration of the stores creates a newer map, so replication needs no earlier map.
        if self.ring.is_some() {
            self.driver.use_map(&map);
            self.replicate(|replication, stores, now, out| replication.on_map(&map, stores, now, out));
        }
        self.client.on_map(&map);
        self.stats.borrow_mut().volumes.retain(|volume| map.volumes.contains_key(&volume));
        self.gateway.end_fenced();
        self.vhost.on_map(os::boottime_ns() < self.lease_until_ns.load(Ordering::Acquire));
        if self.reports_failures || !self.returned_stores.is_empty() {
            self.forget_failures();
        }
        // The control plane relies on an immediate report that the new map is in use.
        self.send_message(ShardIndex(0), Message::StatusDue);
    }

    fn on_message(&mut self, from: ShardIndex, message: Message) {
        match message {
            Message::Request(request) => self.on_request(*request),
            Message::Reply { number, result, served } => {
                self.pending.complete(number, result.map(|reply| Answer::Reply(reply, served)));
            }
            Message::Flush { number, pool } => self.start_flush(FlushOrigin::Shard(from), number, pool),
            Message::Flushed { number, groups } => self.pending.complete(number, Ok(Answer::Flushed(groups))),
            Message::Keeper(frame) => self.on_keeper_frame(Origin::Shard(from), frame),
            Message::Map(map) => self.on_map(map),
            Message::Thaw(since) => {
                self.replicate(|replication, stores, now, out| replication.on_thaw(since, stores, now, out));
            }
            Message::Ask { number, question } => {
                if matches!(question, Question::Status) {
                    // An idle shard has no other ticks.
                    self.tick();
                    self.check_write_caches();
                    self.follow_failed_siblings();
                    self.ask_for_device_changes();
                    self.client.redirect_late_reads();
                    self.client.flush_idle();
                    self.nvme.review();
                }
                let report = Box::new(self.answer(question));
                self.send_message(from, Message::Report { number, report });
            }
            Message::Opened { number, result } => {
                transport::on_opened(&self.handle, &self.opens, number, result);
            }
            Message::Admitted { number, result } => self.admissions.complete(number, Ok(result)),
            Message::Scrub { bytes_per_second, deep_seconds, orders, weights } => {
                self.scrub_seconds = deep_seconds;
                self.replicate(|replication, stores, now, out| {
                    replication.set_weights(weights);
                    replication.set_scrubs(bytes_per_second, orders.to_vec(), stores, now, out)
                });
            }
            Message::Sweep { number, volume } => {
                let (gateway, vhost, handle) =
                    (self.gateway.clone(), self.vhost.clone(), self.handle.clone());
                spawn(async move {
                    gateway.sweep(volume).await;
                    vhost.sweep(volume).await;
                    handle.push(Event::SendMessage(ShardIndex(0), Message::Swept(number)));
                });
            }
            Message::Renew(volume) => {
                let gateway = self.gateway.clone();
                spawn(async move { gateway.renew(volume).await });
            }
            Message::CountUsage(number, wanted) => self.request_usage(number, wanted),
            Message::Client(client) => self.gateway.serve_client(client),
            Message::NvmeClient(client) => self.nvme.serve_client(client),
            Message::NvmeTable(table) => self.nvme.on_table(table),
            Message::CloseGateways => {
                self.gateway.stop();
                self.nvme.stop();
                self.vhost.stop();
            }
            Message::Shutdown => self.shut_down(),
            Message::StoresOpen(handover) => self.on_stores_open(*handover),
            // Without a receiver of these answers, the process is exiting.
            Message::AddStore(open, answer) => drop(answer.send(self.add_store(*open))),
            Message::IsDrained(store, answer) => _ = answer.send(self.is_drained(store)),
            Message::CloseDevice(device, answer) => _ = answer.send(self.close_device(&device)),
            Message::ReleaseStore(store, missing, answer) => {
                _ = answer.send(self.release_store(store, *missing))
            }
            Message::MayOpenStore(store, answer) => _ = answer.send(self.may_open_store(store)),
            Message::RestoreStore(open, device, answer) => {
                drop(answer.send(self.restore_store(*open, &device)))
            }
            Message::DescribeMissing(device, missing) => self.describe_missing(&device, *missing),
            Message::Echo(answer) => _ = answer.send(()),
            Message::ReadCache(store, region) => self.set_read_cache(store, region),
            Message::Upgraded(store, format) => self.driver.store_mut(store).on_format(format),
            Message::StatusDue
            | Message::Devices(_)
            | Message::Keys(_)
            | Message::DeviceChanged { .. }
            | Message::VolumeFlushed { .. }
            | Message::Open { .. }
            | Message::Admit { .. }
            | Message::CountWriter { .. }
            | Message::AdmitWriter { .. }
            | Message::Close(_)
            | Message::Swept(_)
            | Message::Usage(_)
            | Message::Propose(_)
            | Message::Report { .. } => {
                if matches!(message, Message::Devices(_)) {
                    self.maybe_accept_clients();
                }
                let control = self.control.as_mut().expect("these messages are sent only to shard 0");
                control.is_stopping = self.gateway.is_stopping();
                let outcome = control.on_message(from, message);
                self.on_outcome(Some(outcome));
            }
        }
    }

    fn on_outcome(&mut self, outcome: Option<Outcome>) {
        let shards = || (0..self.identity.shard_count).map(ShardIndex);
        match outcome {
            None | Some(Outcome::Nothing) => {}
            Some(Outcome::Ask { number, question }) => {
                shards().for_each(|shard| self.send_message(shard, Message::Ask { number, question }));
            }
            Some(Outcome::Map(map)) => {
                shards().for_each(|shard| self.send_message(shard, Message::Map(map.clone())));
            }
            Some(Outcome::Scrub { bytes_per_second, deep_seconds, orders, weights }) => {
                shards().for_each(|shard| {
                    self.send_message(
                        shard,
                        Message::Scrub { bytes_per_second, deep_seconds, orders: orders.clone(), weights },
                    );
                })
            }
            Some(Outcome::Flush { request_id, volume }) => {
                let (client, handle) = (self.client.clone(), self.handle.clone());
                spawn(async move {
                    let result = client.flush_volume(volume).await;
                    handle.push(Event::SendMessage(
                        ShardIndex(0),
                        Message::VolumeFlushed { request_id, result },
                    ));
                });
            }
            Some(Outcome::Device(command)) => drop(self.device_commands.send(command)),
            Some(Outcome::Messages(messages)) => {
                messages.into_iter().for_each(|(shard, message)| self.send_message(shard, message));
            }
        }
    }

    /// Sends a message to another shard through the mesh, or to this shard through its event queue.
    pub(super) fn send_message(&self, shard: ShardIndex, message: Message) {
        if shard == self.identity.shard {
            self.handle.push(Event::Message(shard, message));
        } else {
            self.mesh.borrow_mut().send(shard, message);
        }
    }

    fn send_proposals(&mut self) {
        if !self.scratch.proposals.is_empty() {
            let proposals = std::mem::take(&mut self.scratch.proposals);
            self.send_message(ShardIndex(0), Message::Propose(proposals));
        }
    }
}

/// The number of the pending gateway request that the event would send.
fn request_number_of(event: &Event) -> Option<u64> {
    match event {
        Event::Request(request) => Some(request.id.number),
        Event::Send { number, .. } | Event::SendMessage(_, Message::Flush { number, .. }) => Some(*number),
        Event::SendMessage(_, Message::Request(request)) => Some(request.id.number),
        _ => None,
    }
}
