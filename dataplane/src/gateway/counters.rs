//! Counters: the state and statistics that all gateways of a process share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use super::limits::Throttles;

/// State and statistics of the gateways of one process, readable from any thread.
#[derive(Debug, Default)]
pub struct Counters {
    /// Connections that are open now.
    connections: AtomicUsize,
    /// The process is stopping: gateways read no further requests and close new connections.
    stopping: AtomicBool,
    pub accepted_connections: AtomicU64,
    /// Connections refused because `connections_max` was reached.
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

    /// Counts a new connection. Returns `None` if `max` connections are open, or if the process stops.
    pub(super) fn enter(self: &Arc<Self>, max: usize) -> Option<Connection> {
        if self.is_stopping() {
            return None;
        }
        let enter = |count| (count < max).then_some(count + 1);
        self.connections.try_update(Ordering::Relaxed, Ordering::Relaxed, enter).ok()?;
        Some(Connection(Arc::clone(self)))
    }
}

/// Counts one open connection until it is dropped.
pub struct Connection(Arc<Counters>);

impl Drop for Connection {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}
