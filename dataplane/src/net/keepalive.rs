//! TCP keepalives of a connection between shards: frequent while it is in use, rare while it is idle.
//!
//! They end a connection whose peer has dropped it while an answer was due. An idle connection awaits no answer.
//! Two nodes have a connection for each pair of their shards. So the idle interval grows with the number of shards,
//! and the idle traffic of a node grows only with that number, not with its square.

use std::cell::Cell;
use std::io;
use std::os::fd::RawFd;
use std::time::Duration;

use crate::disk::os;

const IN_USE_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL_PER_SHARD: Duration = Duration::from_secs(10);
/// The kernel refuses longer intervals.
const IDLE_INTERVAL_MAX: Duration = Duration::from_secs(32_767);
/// A connection is idle after a whole period of this length without a sent frame. A primary answers within it.
pub const LOOK_INTERVAL: Duration = Duration::from_secs(15);

/// The socket must stay open while this is used.
pub struct Keepalive {
    socket: RawFd,
    idle_interval: Duration,
    has_sent: Cell<bool>,
    is_idle: Cell<bool>,
}

impl Keepalive {
    /// For a socket with keepalives, in a process with this many shards.
    pub fn new(socket: RawFd, shard_count: u16) -> io::Result<Self> {
        let idle_interval = IDLE_INTERVAL_MAX.min(IDLE_INTERVAL_PER_SHARD * shard_count.max(1).into());
        os::set_keepalive_idle(socket, idle_interval)?;
        Ok(Self { socket, idle_interval, has_sent: Cell::new(false), is_idle: Cell::new(true) })
    }

    /// Returns whether the connection was idle, so that its regular looks must begin again.
    pub fn on_send(&self) -> bool {
        self.has_sent.set(true);
        let was_idle = self.is_idle.replace(false);
        if was_idle {
            self.set(IN_USE_INTERVAL);
        }
        was_idle
    }

    pub const fn is_idle(&self) -> bool {
        self.is_idle.get()
    }

    /// The caller calls this every `LOOK_INTERVAL` while the connection is in use.
    pub fn look(&self) {
        if !self.has_sent.replace(false) && !self.is_idle.replace(true) {
            self.set(self.idle_interval);
        }
    }

    fn set(&self, interval: Duration) {
        if let Err(error) = os::set_keepalive_idle(self.socket, interval) {
            tracing::debug!(%error, "the keepalive of a connection was not changed");
        }
    }
}
