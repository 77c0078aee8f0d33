//! The tasks of a shard's thread: they wait for sockets, timers and other threads, and queue events.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use monoio::net::TcpListener;
use xsan_nodekit::open_files;
use xsan_protocol::backoff::Backoff;
use xsan_protocol::error::Code;
use xsan_protocol::ids::{Incarnation, ShardIndex};
use xsan_protocol::map::ClusterMap;
use xsan_protocol::wire::session::Hello;
use xsan_trust::{Guard, Proof};

use super::mailbox::MeshEnd;
use super::peers::PeerShard;
use super::{Event, Handle, Identity, Message, Shard};
use crate::disk::eventfd::EventFd;
use crate::disk::polling::Poller;
use crate::disk::reactor::Reactor;
use crate::disk::runtime::spawn;
use crate::net::connection::{Connection, ConnectionError, Counters, Memory, Outbox};
use crate::net::listener;
use crate::net::race::race;

/// Interval of ticks, which drive commits of idle groups, retries and destage.
/// A shard without such work ticks only when it reports its status, so that it rarely wakes.
const TICK: Duration = Duration::from_millis(20);
/// Waits between attempts to connect to a peer that is down.
const DIAL_WAIT_FIRST: Duration = Duration::from_millis(20);
const DIAL_WAIT_MAX: Duration = Duration::from_millis(500);
/// Interval between two warnings that no file descriptor is free to dial a peer.
const EXHAUSTED_WARN_INTERVAL: Duration = Duration::from_secs(10);
/// A peer that is unreachable for this long causes a warning. A shorter time may be a restart.
const UNREACHABLE_WARN_AFTER: Duration = Duration::from_secs(10);
/// Shortest interval between two warnings about one peer.
const UNREACHABLE_WARN_INTERVAL: Duration = Duration::from_secs(60);
/// Files that a shard has open besides its connections: devices, rings, eventfds and listening sockets.
const FILES_PER_SHARD: u64 = 32;

/// Most consecutive turns of a busy shard, before the runtime submits their operations and checks its sockets.
const TURNS_AT_ONCE: u32 = 2;
/// The same with epoll, where each turn submits, and a pause takes three system calls.
const TURNS_AT_ONCE_EPOLL: u32 = 8;

impl Shard {
    /// Runs turns for ever.
    pub(super) async fn run(mut self) {
        let (handle, mesh, own) = (self.handle.clone(), self.mesh.clone(), self.identity.shard);
        run_turns(&handle, &mesh, own, |events| self.turn(events)).await;
    }
}

async fn run_turns(
    handle: &Handle,
    mesh: &RefCell<MeshEnd<Message>>,
    own: ShardIndex,
    mut turn: impl FnMut(&mut VecDeque<Event>),
) {
    let reactor = Reactor::of_thread();
    let pause = EventFd::new().expect("a starting process has free file descriptors");
    let mut paused = pause.waiter().expect("an eventfd can be duplicated");
    let (mut events, mut turns_at_once) = (VecDeque::new(), 0);
    let poller = Poller::of_thread();
    loop {
        if let Some(poller) =
            poller.as_ref().filter(|_| !handle.0.wake.is_set() && !mesh.borrow().has_messages())
        {
            poller.spin(|| handle.0.wake.is_set() || mesh.borrow().has_messages()).await;
            turns_at_once = 0;
        }
        let parked = mesh.borrow().park();
        if !parked {
            // Messages have arrived since the last turn, so they are taken without a wait.
            receive(handle, mesh, own);
        }
        turns_at_once = if parked && !handle.0.wake.is_set() { 0 } else { turns_at_once + 1 };
        if let Some(reactor) = reactor.as_ref().filter(|_| turns_at_once == TURNS_AT_ONCE) {
            turns_at_once = 0;
            reactor.round().await;
        } else if turns_at_once == TURNS_AT_ONCE_EPOLL {
            turns_at_once = 0;
            // The runtime checks sockets and timers only when a task waits for the kernel.
            // The signal comes after the wait has begun, because epoll's driver would not wait otherwise.
            let signal = async {
                pause.signal();
                std::future::pending().await
            };
            race(paused.wait(), signal).await.expect("the runtime reads an eventfd");
        }
        handle.0.wake.notified().await;
        mesh.borrow().unpark();
        receive(handle, mesh, own);
        std::mem::swap(&mut events, &mut *handle.0.events.borrow_mut());
        turn(&mut events);
    }
}

/// Queues the messages that other shards have sent.
fn receive(handle: &Handle, mesh: &RefCell<MeshEnd<Message>>, own: ShardIndex) {
    let mut messages = Vec::new();
    mesh.borrow_mut().receive(own, &mut messages);
    for (from, message) in messages {
        handle.push(Event::Message(from, message));
    }
}

/// Starts a turn whenever `eventfd` is signalled by another thread.
pub(super) async fn watch(eventfd: EventFd, handle: Handle) {
    let mut waiter = eventfd.waiter().expect("an eventfd can be duplicated");
    loop {
        waiter.wait().await.expect("the runtime's ring reads an eventfd");
        handle.push(Event::Wake);
    }
}

/// Starts ticks while the shard has work that needs them.
pub(super) async fn tick(handle: Handle) {
    loop {
        monoio::time::sleep(TICK).await;
        handle.push(Event::Tick);
        handle.0.tick_wanted.notified().await;
    }
}

/// Requests the regular status report. Only shard 0 runs it.
pub(super) async fn status(handle: Handle, interval: Duration) {
    loop {
        monoio::time::sleep(interval).await;
        handle.push(Event::Status);
    }
}

/// Limits the warnings about missing file descriptors.
#[derive(Default)]
pub(super) struct FileWarnings {
    /// The highest number of needed files that a warning has reported so far.
    needed: Cell<u64>,
    exhausted: Cell<Option<Instant>>,
}

impl FileWarnings {
    /// Whether `needed` exceeds the limit and every number in earlier warnings.
    fn needs_limit_warning(&self, needed: u64, limit: u64) -> bool {
        let short = needed > limit && needed > self.needed.get();
        if short {
            self.needed.set(needed);
        }
        short
    }

    fn warning_is_due(&self, now: Instant) -> bool {
        let due = self.exhausted.get().is_none_or(|last| now - last >= EXHAUSTED_WARN_INTERVAL);
        if due {
            self.exhausted.set(Some(now));
        }
        due
    }
}

/// Most files that the process may have open at once.
///
/// Each shard dials every peer shard and accepts a connection from it. Clients have up to `clients_max`.
const fn files_needed(shards: u64, peer_shards: u64, clients_max: u64) -> u64 {
    2 * shards * peer_shards + clients_max + shards * FILES_PER_SHARD
}

/// State that all connections of a shard share.
#[derive(Clone)]
pub(super) struct Connections {
    pub identity: Rc<Identity>,
    pub handle: Handle,
    pub memory: Memory,
    pub counters: Rc<Counters>,
    pub open: Rc<Cell<u32>>,
    pub open_max: u32,
    pub file_warnings: Rc<FileWarnings>,
    pub sessions: Rc<Cell<u64>>,
    pub guard: Guard,
}

impl Connections {
    fn hello(&self) -> Hello {
        let identity = &self.identity;
        let session = self.sessions.get() + 1;
        self.sessions.set(session);
        Hello {
            node: identity.node,
            incarnation: identity.incarnation,
            client_id: u64::from(identity.node.0) << 16 | u64::from(identity.shard.0),
            session,
            shard: identity.shard,
            shard_count: identity.shard_count,
            cluster: identity.cluster.clone(),
        }
    }

    /// Accepts connections of peers and clients for ever.
    pub async fn serve(self, listener: TcpListener) {
        loop {
            let (stream, from) = listener::accept(&listener).await;
            if self.open.get() >= self.open_max {
                xsan_nodekit::warn_limited!(
                    max = self.open_max,
                    %from,
                    "a connection was refused: network.max_connections are open"
                );
                continue;
            }
            let this = self.clone();
            spawn(async move {
                this.open.set(this.open.get() + 1);
                match Connection::accept((stream, from), &this.hello(), &this.guard.trust).await {
                    Ok(connection) => {
                        let (hello, outbox) = (connection.hello.clone(), Outbox::default());
                        let accepted =
                            |connection, outbox| Event::Accepted { connection, hello: hello.clone(), outbox };
                        this.run_connection(connection, accepted, outbox).await;
                    }
                    Err(ConnectionError::Probe) => {}
                    Err(error) => this.on_refused(from, &error),
                }
                this.open.set(this.open.get() - 1);
            });
        }
    }

    fn on_refused(&self, from: SocketAddr, error: &ConnectionError) {
        if matches!(error, ConnectionError::Refused(Code::NodeIdTaken)) {
            return xsan_nodekit::warn_limited!(
                %from,
                "a caller has the id of this node: it is a copy, or this node has taken the old address of another"
            );
        }
        xsan_nodekit::warn_limited!(%from, %error, "a connection was not accepted");
        let Guard { trust, audit } = &self.guard;
        match error {
            ConnectionError::NoNode(caller) => audit.refusal(caller, "Shard", "", Code::Denied),
            ConnectionError::Refused(code @ (Code::CredentialsNeeded | Code::Denied)) => {
                audit.refusal(
                    &trust.identify(&xsan_trust::Peer::at(from.ip(), Proof::None)),
                    "Shard",
                    "",
                    *code,
                );
            }
            _ => {}
        }
    }

    /// Announces a connection to the turn, transfers its frames, and reports its end.
    async fn run_connection(
        &self,
        connection: Connection,
        announce: impl Fn(u64, Outbox) -> Event,
        outbox: Outbox,
    ) {
        let id = self.handle.connection_id();
        let node = connection.hello.node;
        self.handle.push(announce(id, outbox.clone()));
        let error = connection
            .run(outbox, self.memory.clone(), self.counters.clone(), |frames| {
                self.handle.push(Event::Frames { connection: id, frames });
            })
            .await;
        tracing::info!(connection = id, %node, %error, "a connection ended");
        self.handle.push(Event::Closed(id));
    }

    /// Keeps a connection to one shard of another node while `wanted` is set.
    async fn dial(self, peer: PeerShard, to: Peer, wanted: Rc<Cell<bool>>) {
        let mut backoff = Backoff::new(DIAL_WAIT_FIRST, DIAL_WAIT_MAX);
        let mut warnings = UnreachableWarnings::default();
        while wanted.get() {
            match Connection::dial(to.address, &self.hello(), &self.guard.trust).await {
                Ok(connection) if connection.hello.incarnation == to.incarnation => {
                    backoff.reset();
                    warnings = UnreachableWarnings::default();
                    let outbox = Outbox::default();
                    let dialled = |connection, outbox| Event::Dialled {
                        connection,
                        peer,
                        outbox,
                        wanted: wanted.clone(),
                    };
                    self.run_connection(connection, dialled, outbox).await;
                }
                Ok(connection) => {
                    tracing::debug!(node = %peer.0, found = %connection.hello.incarnation, "the peer has restarted; waiting for a map with its new incarnation");
                }
                Err(ConnectionError::Io(error)) if listener::is_exhausted(&error) => {
                    if self.file_warnings.warning_is_due(Instant::now()) {
                        let limit = open_files::limit();
                        tracing::warn!(node = %peer.0, address = %to.address, limit, %error, "no file descriptor is free to dial a peer: raise LimitNOFILE of the service, or fs.file-max of the host");
                    }
                }
                Err(error) => {
                    let error = error.to_string();
                    if warnings.is_due(&error, Instant::now()) {
                        tracing::warn!(node = %peer.0, shard = %peer.1, address = %to.address, error, "a peer cannot be reached");
                    } else {
                        tracing::debug!(node = %peer.0, shard = %peer.1, address = %to.address, error, "a peer cannot be reached");
                    }
                }
            }
            monoio::time::sleep(backoff.next_delay()).await;
        }
    }
}

/// Limits the warnings about one unreachable peer.
///
/// The first warning is logged when the problem lasts longer than a restart. Another follows if the error changes.
#[derive(Default)]
struct UnreachableWarnings {
    since: Option<Instant>,
    last: Option<(Instant, String)>,
}

impl UnreachableWarnings {
    fn is_due(&mut self, error: &str, now: Instant) -> bool {
        let lasts = now - *self.since.get_or_insert(now) >= UNREACHABLE_WARN_AFTER;
        let is_new =
            |(when, warned): &(Instant, String)| *warned != error && now - *when >= UNREACHABLE_WARN_INTERVAL;
        let is_due = lasts && self.last.as_ref().is_none_or(is_new);
        if is_due {
            self.last = Some((now, error.to_owned()));
        }
        is_due
    }
}

/// One incarnation of a peer shard, and its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Peer {
    address: SocketAddr,
    incarnation: Incarnation,
}

/// A task that keeps a connection to a peer.
pub(super) struct Dialling {
    to: Peer,
    wanted: Rc<Cell<bool>>,
}

impl Shard {
    /// Warns if the connections of this map may exceed the limit on open files.
    ///
    /// The limit applies to the whole process, so only shard 0 checks it.
    fn warn_of_short_files(&self, peer_shards: u64) {
        let (shards, clients_max) =
            (u64::from(self.identity.shard_count), u64::from(self.connections.open_max));
        let (needed, limit) = (files_needed(shards, peer_shards, clients_max), open_files::limit());
        if self.connections.file_warnings.needs_limit_warning(needed, limit) {
            tracing::warn!(
                limit,
                needed,
                shards,
                peer_shards,
                max_connections = clients_max,
                "the limit on open files is too low for all connections: raise LimitNOFILE of the service"
            );
        }
    }

    /// Starts and stops dialling tasks, so that each peer shard of the map has one.
    pub(super) fn dial_peers(&mut self, map: &ClusterMap) {
        let own = self.identity.node;
        let mut peers = Vec::new();
        for node in map.nodes.values().filter(|node| node.id != own) {
            let Some(data) = &node.data else { continue };
            for (index, port) in data.shard_ports.iter().enumerate() {
                let address = SocketAddr::new(node.address, *port);
                let peer = (node.id, ShardIndex(index as u16));
                peers.push((peer, Peer { address, incarnation: data.incarnation }));
            }
        }
        if self.identity.shard == ShardIndex(0) {
            self.warn_of_short_files(peers.len() as u64);
        }
        self.dialled.retain(|peer, dialling| {
            let kept = peers.contains(&(*peer, dialling.to));
            dialling.wanted.set(kept);
            kept
        });
        for (peer, to) in peers {
            self.dialled.entry(peer).or_insert_with(|| {
                self.peers.close_dialled(peer);
                let wanted = Rc::new(Cell::new(true));
                spawn(self.connections.clone().dial(peer, to, wanted.clone()));
                Dialling { to, wanted }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::task::Poll;

    use super::super::mailbox::mesh;
    use super::*;

    mod timed {
        use super::*;
        use crate::disk::driver::Driver;
        use crate::disk::runtime::Runtime;

        /// A shard that always got messages did not check its sockets, its timers and the link with its lease.
        #[test]
        fn a_busy_shard_still_checks_its_timers() {
            [Driver::IoUring, Driver::Epoll].into_iter().for_each(check_timers);
        }

        fn check_timers(driver: Driver) {
            Runtime::new(driver).unwrap().block_on(async {
                let mut ends = mesh(2, 64);
                let mut other = ends.pop().unwrap();
                let own = RefCell::new(ends.pop().unwrap());
                let (handle, fired, begin) = (Handle::new(), Rc::new(Cell::new(false)), Instant::now());
                let timer = fired.clone();
                spawn(async move {
                    monoio::time::sleep(TICK).await;
                    timer.set(true);
                });
                handle.push(Event::Wake);
                let mut turns =
                    pin!(run_turns(&handle, &own, ShardIndex(0), |events: &mut VecDeque<Event>| {
                        events.clear();
                        other.send(ShardIndex(0), Message::StatusDue);
                        other.flush();
                        assert!(begin.elapsed() < 50 * TICK, "the timer is late");
                    }));
                poll_fn(|context| match fired.get() {
                    true => Poll::Ready(()),
                    false => turns.as_mut().poll(context),
                })
                .await;
            });
        }
    }

    /// Every shard dials all shards of other nodes, so three 16-core hosts could not connect with 1024 files.
    #[test]
    fn three_hosts_of_16_cores_need_more_than_1024_files() {
        let needed = files_needed(16, 2 * 16, 1000);
        assert_eq!(needed, 2 * 512 + 1000 + 512);
        let files = FileWarnings::default();
        assert!(files.needs_limit_warning(needed, 1024));
        assert!(!files.needs_limit_warning(needed, 1024), "the same number causes no second warning");
        assert!(files.needs_limit_warning(needed + 1, 1024), "a higher number causes another warning");
        assert!(!FileWarnings::default().needs_limit_warning(needed, needed));
    }

    /// A firewall that left only the control port open was not visible in any log.
    #[test]
    fn an_unreachable_peer_causes_a_warning_when_it_lasts_and_when_the_error_changes() {
        let (mut warnings, start) = (UnreachableWarnings::default(), Instant::now());
        assert!(!warnings.is_due("refused", start));
        assert!(!warnings.is_due("refused", start + UNREACHABLE_WARN_AFTER / 2), "it may be a restart");
        assert!(warnings.is_due("refused", start + UNREACHABLE_WARN_AFTER));
        assert!(!warnings.is_due("refused", start + UNREACHABLE_WARN_AFTER * 2));
        assert!(
            !warnings.is_due("no route to host", start + UNREACHABLE_WARN_AFTER * 2),
            "errors may alternate"
        );
        assert!(
            warnings.is_due("no route to host", start + UNREACHABLE_WARN_AFTER + UNREACHABLE_WARN_INTERVAL)
        );
    }

    #[test]
    fn missing_file_descriptors_cause_a_warning_once_an_interval() {
        let (files, start) = (FileWarnings::default(), Instant::now());
        assert!(files.warning_is_due(start));
        assert!(!files.warning_is_due(start + EXHAUSTED_WARN_INTERVAL / 2));
        assert!(files.warning_is_due(start + EXHAUSTED_WARN_INTERVAL));
    }
}
