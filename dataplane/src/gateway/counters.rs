//! Counters: the state and statistics that all gateways of a process share.

use std::os::fd::RawFd;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use xsan_common::process::open_files;
use xsan_formats::proto::ClientRefusal;

use super::limits::Throttles;

/// Clients leave one of this many parts of the descriptors to peers, devices and refusals, and at most `RESERVE_MAX`.
/// Clients of other hosts leave as much again to those of this host.
const RESERVE_PARTS: u64 = 8;
const RESERVE_MAX: u64 = 4096;
/// How long the status shows a refusal.
const REFUSAL_SHOWN: Duration = Duration::from_secs(60);

/// State and statistics of the gateways of one process, readable from any thread.
#[derive(Debug, Default)]
pub struct Counters {
    /// Connections that are open now.
    connections: AtomicUsize,
    /// Those of them that use TCP.
    remote_connections: AtomicUsize,
    last_refusal: Mutex<Option<(ClientRefusal, Instant)>>,
    /// The process is stopping: gateways read no further requests and close new connections.
    stopping: AtomicBool,
    pub accepted_connections: AtomicU64,
    pub refused_connections: AtomicU64,
    /// Connections closed because of an error or because the client broke the protocol.
    pub broken_connections: AtomicU64,
    pub requests: AtomicU64,
    pub failed_requests: AtomicU64,
    pub read_bytes: AtomicU64,
    pub written_bytes: AtomicU64,
    /// Payload bytes copied in user space on their way from the socket.
    pub copied_bytes: AtomicU64,
    /// Number of times that an operation waited for buffers.
    pub pool_waits: AtomicU64,
    pub(super) throttles: Throttles,
}

impl Counters {
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// Stops accepting connections. Each gateway then ends its own sessions.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// The reason of the last refusal, if that was a short time ago.
    pub fn recent_refusal(&self) -> Option<ClientRefusal> {
        let last = *self.last_refusal.lock().unwrap_or_else(PoisonError::into_inner);
        last.filter(|(_, at)| at.elapsed() < REFUSAL_SHOWN).map(|(refusal, _)| refusal)
    }

    /// Counts a new connection. `remote_max` is the limit for a client on TCP. Clients of this host have none.
    ///
    /// # Errors
    /// `None`: the process stops.
    pub(super) fn enter(
        self: &Arc<Self>,
        socket: RawFd,
        remote_max: Option<usize>,
    ) -> Result<Connection, Option<ClientRefusal>> {
        if self.is_stopping() {
            return Err(None);
        }
        let limit = open_files::limit();
        let reserve = (limit / RESERVE_PARTS).min(RESERVE_MAX) * (1 + u64::from(remote_max.is_some()));
        let is_full = |max| {
            let enter = |count| (count < max).then_some(count + 1);
            self.remote_connections.try_update(Ordering::Relaxed, Ordering::Relaxed, enter).is_err()
        };
        // The kernel gives out the lowest free descriptor, so all lower ones were in use.
        let refusal = if socket as u64 >= limit - reserve {
            ClientRefusal::NoDescriptors
        } else if remote_max.is_some_and(is_full) {
            ClientRefusal::TooMany
        } else {
            self.connections.fetch_add(1, Ordering::Relaxed);
            self.accepted_connections.fetch_add(1, Ordering::Relaxed);
            return Ok(Connection { counters: Arc::clone(self), is_remote: remote_max.is_some() });
        };
        self.refused_connections.fetch_add(1, Ordering::Relaxed);
        *self.last_refusal.lock().unwrap_or_else(PoisonError::into_inner) = Some((refusal, Instant::now()));
        xsan_common::warn_limited!(?refusal, limit, ?remote_max, "a client's connection was refused");
        Err(Some(refusal))
    }
}

/// Counts one open connection until it is dropped.
pub struct Connection {
    counters: Arc<Counters>,
    is_remote: bool,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.counters.connections.fetch_sub(1, Ordering::Relaxed);
        self.counters.remote_connections.fetch_sub(usize::from(self.is_remote), Ordering::Relaxed);
    }
}
