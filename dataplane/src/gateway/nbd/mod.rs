//! The NBD gateway: serves the fixed newstyle protocol over TCP and Unix sockets, one [`Gateway`] per shard.
//!
//! - `accept` accepts connections, and spreads them over the gateways of all shards.
//! - `handshake` agrees on an export with the client, as `access` allows. Then `session` receives its requests.
//! - `request` carries out each request and replies, and `gateway::outbox` sends the replies.
//! - `window` and `kernel` shorten the way of a pool's writes and reads.
//! - `wire` encodes and decodes the protocol, and `rules` holds the decisions that need no I/O.
//!
//! The gateway hands every request to `volume` and knows nothing below it.
//! It runs on a monoio runtime with timers enabled.
//!
//! Invariants
//! - Invalid input from a client affects only its own connection.
//! - A connection holds at most `bytes_in_flight_max` bytes of buffers, or a single larger piece.
//! - All connections of a gateway together hold at most half of each size class of buffers (see `gateway::budget`).
//! - A client that holds buffers and moves no data is disconnected before requests of other clients time out.
//! - While other clients wait for its buffers, a client that moves data too slowly is disconnected too.
//! - A client that holds no buffers may be silent for ever, if its kernel accepts the replies sent to it.
//! - A stopping process fails no request: it finishes the requests it has read, then closes the connection.
//!   The client reconnects and sends its other requests again.

mod accept;
mod access;
mod handshake;
mod kernel;
mod request;
pub mod rules;
mod session;
mod window;
pub mod wire;

use std::cell::RefCell;
use std::fmt;
use std::io;
use std::net::IpAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use xsan_formats::error::Code;
use xsan_formats::ids::VolumeId;
use xsan_formats::limits::IO_TIMEOUT;
use xsan_formats::proto::ClientRefusal;
use xsan_trust::Guard;

use crate::disk::buffers::BufferPool;
pub use crate::gateway::Counters;
use crate::gateway::accept::Listening;
pub use crate::gateway::accept::{Client, Spread};
use crate::gateway::budget::{Budget, Share};
use crate::gateway::outbox;
use crate::net::receive::{ReceiveError, Receiver};
use crate::net::stream::{self, Socket};
use crate::volume::request::{Opener, Peer, Refusal, Volumes};
use access::Access;
use wire::{Errno, Malformed};

/// How long a renewal waits for a moment in which the session's client has no request in flight.
const RENEW_WAIT: Duration = Duration::from_millis(500);
const RENEW_CHECKED: Duration = Duration::from_millis(1);

/// Bounds of the gateway.
#[derive(Clone, Debug)]
pub struct Options {
    /// Most connections on TCP of all gateways that share one [`Counters`].
    pub connections_max: usize,
    /// Most bytes of buffers that one connection holds; they count until the replies are written.
    pub bytes_in_flight_max: usize,
    /// Most operations in flight on one connection. A long request takes about one for each MiB.
    pub operations_in_flight_max: usize,
    /// Memory for the requests of clients whose buffers are held by others that make no progress.
    pub spare_bytes: usize,
    /// Size of a connection's receive buffer: the most that one system call receives.
    pub receive_bytes: usize,
    /// Longest wait for each step of the handshake.
    pub handshake_timeout: Duration,
    /// Time limit for clients that hold buffers. A client may exceed it by up to a quarter.
    ///
    /// A client that takes none of its replies, or sends none of a payload, for this long is disconnected.
    /// While others wait for its buffers, each batch of replies and each payload has the same limit.
    /// It must be shorter than `IO_TIMEOUT`, so that requests of waiting clients do not time out.
    pub stall_timeout: Duration,
    /// Decides about clients on TCP.
    pub guard: Guard,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            connections_max: 1024,
            bytes_in_flight_max: 32 << 20,
            operations_in_flight_max: 256,
            spare_bytes: 256 << 20,
            receive_bytes: 256 * 1024,
            handshake_timeout: Duration::from_secs(10),
            stall_timeout: IO_TIMEOUT / 2,
            guard: Guard::default(),
        }
    }
}

/// Why a connection was closed without the client asking for it.
#[derive(Debug, thiserror::Error)]
enum Closed {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Receive(#[from] ReceiveError),
    #[error("malformed: {0}")]
    Malformed(#[from] Malformed),
    #[error("a step of the handshake took too long")]
    HandshakeTimeout,
    #[error("unknown client flags {0:#x}")]
    ClientFlags(u32),
    #[error("option {0} from a client without fixed newstyle")]
    NotFixedNewstyle(u32),
    #[error("option {option} claims {length} bytes")]
    OptionTooLong { option: u32, length: u32 },
    #[error("{0}")]
    Denied(String),
    #[error("the client sent bytes between STARTTLS and its answer")]
    BytesBeforeTls,
    #[error("the handshake does not end")]
    TooManyOptions,
    #[error("the export cannot be opened: {0}")]
    Open(Code),
    #[error("the export cannot be opened: {}: {}", .0.code, .0.reason())]
    Refused(Refusal),
    #[error(
        "the client holds buffers, but takes no replies or sends no payload, or is too slow while others wait"
    )]
    Stalled,
    #[error("{}", Code::Fenced.what())]
    Fenced,
    #[error("a write claims {0} bytes")]
    WriteTooLong(u32),
    #[error("a read failed ({0:?}) after its reply had begun")]
    ReadFailed(Errno),
}

/// The NBD server of one shard.
pub struct Gateway<V: Volumes> {
    volumes: V,
    options: Options,
    counters: Arc<Counters>,
    share: Rc<Share>,
    listening: Listening,
    sessions: Rc<RefCell<Vec<Weak<session::Context<V>>>>>,
}

impl<V: Volumes> Clone for Gateway<V> {
    fn clone(&self) -> Self {
        Self {
            volumes: self.volumes.clone(),
            options: self.options.clone(),
            counters: Arc::clone(&self.counters),
            share: Rc::clone(&self.share),
            listening: self.listening.clone(),
            sessions: Rc::clone(&self.sessions),
        }
    }
}

impl<V: Volumes> Gateway<V> {
    /// - `counters`: shared by the gateways of all shards.
    ///
    /// # Panics
    /// A bound is 0.
    pub fn new(volumes: V, pool: &'static BufferPool, options: Options, counters: Arc<Counters>) -> Self {
        let share = Share::start(pool, options.spare_bytes, Arc::clone(&counters));
        Self::with_share(volumes, options, counters, share)
    }

    /// Like [`Self::new`], for a gateway that shares its buffers with other gateways of the shard.
    pub fn with_share(volumes: V, options: Options, counters: Arc<Counters>, share: Rc<Share>) -> Self {
        assert!(options.connections_max > 0);
        assert!(options.bytes_in_flight_max > 0);
        assert!(options.operations_in_flight_max > 0);
        Self { volumes, options, counters, share, listening: Listening::default(), sessions: Rc::default() }
    }

    /// See [`Counters::recent_refusal`].
    pub fn recent_refusal(&self) -> Option<ClientRefusal> {
        self.counters.recent_refusal()
    }

    /// Stops accepting connections, and ends every session once its received requests are answered.
    pub fn stop(&self) {
        self.counters.stop();
        self.listening.stop();
        self.sessions.borrow().iter().filter_map(Weak::upgrade).for_each(|session| session.wake());
    }

    /// Whether the gateways of this process stop. It is true before any of them ends a session for that reason.
    pub fn is_stopping(&self) -> bool {
        self.counters.is_stopping()
    }

    /// Ends the sessions of `volume` whose clients have closed their connections, also with unread requests.
    ///
    /// Returns once none of their operations is in flight.
    /// Otherwise an old write could land after newer writes of a client that has reconnected.
    pub async fn sweep(&self, volume: VolumeId) {
        for budget in self.end_closed(volume) {
            budget.idle().await;
        }
    }

    /// Ends each session of `volume` at a moment when its client has no request in flight.
    ///
    /// The client connects again for its next request, and then learns the volume's new size.
    /// Sessions that are never idle for `RENEW_WAIT` continue.
    pub async fn renew(&self, volume: VolumeId) {
        let sessions = self.sessions.borrow().clone();
        let is_of_volume = |session: &Weak<session::Context<V>>| {
            session.upgrade().is_some_and(|session| session.volume() == volume)
        };
        let mut waiting: Vec<_> = sessions.into_iter().filter(is_of_volume).collect();
        let started = Instant::now();
        while !waiting.is_empty() && started.elapsed() < RENEW_WAIT {
            waiting.retain(|session| session.upgrade().is_some_and(|session| !session.end_if_idle()));
            monoio::time::sleep(RENEW_CHECKED).await;
        }
    }

    /// Ends the sessions whose volumes were taken over by other clients.
    pub fn end_fenced(&self) {
        let sessions = self.sessions.borrow();
        sessions.iter().filter_map(Weak::upgrade).for_each(|session| session.end_if_fenced());
    }

    /// Ends the sessions of `volume` whose clients have closed their connections.
    ///
    /// Returns the budgets of all ended sessions, whose operations may still be in flight.
    fn end_closed(&self, volume: VolumeId) -> Vec<Rc<Budget>> {
        let sessions = self.sessions.borrow();
        let of_volume =
            sessions.iter().filter_map(Weak::upgrade).filter(|session| session.volume() == volume);
        of_volume.filter_map(|session| session.end_if_client_closed()).collect()
    }

    fn enter(&self, session: &Rc<session::Context<V>>) {
        let mut sessions = self.sessions.borrow_mut();
        sessions.retain(|session| session.strong_count() > 0);
        sessions.push(Rc::downgrade(session));
    }

    /// Serves one connection from its greeting to its end.
    ///
    /// - `peer` names the client in the log.
    /// - `opener` opens the volumes. The client may name another owner.
    /// - `address` is that of a client on TCP.
    pub async fn serve(
        self,
        stream: impl Socket,
        peer: impl fmt::Display,
        opener: Opener,
        address: Option<IpAddr>,
    ) {
        let connection =
            self.counters.enter(stream.as_raw_fd(), address.map(|_| self.options.connections_max));
        // A pool must tell a refusal from a restart, so the handshake gives the reason.
        if connection.as_ref().is_err_and(|refusal| refusal.is_none() || address.is_some()) {
            return;
        }
        let access = Access::new(&self.options.guard, address, &opener, connection.is_ok());
        match self.converse(stream, (&opener, access), address).await {
            Ok(()) => tracing::debug!(%peer, "NBD connection ended"),
            Err(reason) => {
                self.counters.broken_connections.fetch_add(1, Ordering::Relaxed);
                xsan_common::warn_limited!(%peer, %reason, "NBD connection closed");
            }
        }
        drop(connection);
    }

    async fn converse(
        &self,
        stream: impl Socket,
        (opener, access): (&Opener, Access<'_>),
        address: Option<IpAddr>,
    ) -> Result<(), Closed> {
        let (socket, guard) = (stream.as_raw_fd(), &self.options.guard);
        let (reader, mut writer) = stream::split(stream, address.map(|address| (&guard.trust, address)));
        let mut receiver = Receiver::new(reader);
        let (timeout, local) = (self.options.handshake_timeout, address.is_none().then_some(socket));
        match handshake::negotiate(
            (&mut receiver, &mut writer, local),
            &self.volumes,
            (opener, access),
            timeout,
        )
        .await?
        {
            Some(negotiated) => {
                let peer = Peer { address, pid: opener.pid, kind: negotiated.kind };
                session::run(receiver, writer, (socket, peer), negotiated, self).await
            }
            None => {
                outbox::say_goodbye(&mut writer).await;
                Ok(())
            }
        }
    }
}
