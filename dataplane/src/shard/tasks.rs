//! The tasks of a shard's thread: they wait for sockets, timers and other threads, and queue events.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use monoio::net::TcpListener;
use xsan_formats::error::Code;
use xsan_formats::ids::ShardIndex;
use xsan_formats::wire::session::Hello;
use xsan_trust::{Guard, Proof};

use super::dialling::FileWarnings;
use super::mailbox::MeshEnd;
use super::turn::TurnEnd;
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
    mut turn: impl FnMut(&mut VecDeque<Event>) -> TurnEnd,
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
        if turn(&mut events) == TurnEnd::Early {
            handle.0.wake.notify();
            if let Some(reactor) = &reactor {
                turns_at_once = 0;
                reactor.round().await;
            }
        }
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

/// State that all connections of a shard share.
#[derive(Clone)]
pub(super) struct Connections {
    pub identity: Rc<Identity>,
    pub handle: Handle,
    pub memory: Memory,
    pub counters: Rc<Counters>,
    pub open: Rc<Cell<u32>>,
    pub open_max: u32,
    /// The shards of all other nodes. Each may connect twice, because its last connection may not have ended here.
    pub peer_shards: Rc<Cell<u32>>,
    pub file_warnings: Rc<FileWarnings>,
    pub sessions: Rc<Cell<u64>>,
    pub guard: Guard,
}

impl Connections {
    pub fn hello(&self) -> Hello {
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
            let max = self.open_max.max(2 * self.peer_shards.get());
            if self.open.get() >= max {
                xsan_common::warn_limited!(
                    max,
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
            return xsan_common::warn_limited!(
                %from,
                "a caller has the id of this node: it is a copy, or this node has taken the old address of another"
            );
        }
        xsan_common::warn_limited!(%from, %error, "a connection was not accepted");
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
    pub async fn run_connection(
        &self,
        connection: Connection,
        announce: impl Fn(u64, Outbox) -> Event,
        outbox: Outbox,
    ) {
        let id = self.handle.connection_id();
        self.handle.push(announce(id, outbox.clone()));
        self.transfer(connection, id, outbox).await;
    }

    /// Transfers the frames of a connection that the turn knows, and reports its end.
    pub async fn transfer(&self, connection: Connection, id: u64, outbox: Outbox) {
        let node = connection.hello.node;
        let error = connection
            .run(outbox, self.memory.clone(), self.counters.clone(), |frame| {
                self.handle.push(Event::Frame { connection: id, frame });
            })
            .await;
        if matches!(error, ConnectionError::Ended | ConnectionError::Closed) {
            tracing::debug!(connection = id, %node, %error, "a connection ended");
        } else {
            tracing::info!(connection = id, %node, %error, "a connection ended");
        }
        self.handle.push(Event::Closed(id));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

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
                        TurnEnd::Complete
                    }));
                poll_fn(|context| match fired.get() {
                    true => Poll::Ready(()),
                    false => turns.as_mut().poll(context),
                })
                .await;
            });
        }
    }
}
