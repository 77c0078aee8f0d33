//! Connection: the state of one front end that its thread and its devices on all shards share.
//!
//! Invariants
//! - Only one connection of a socket has an exclusive volume open.
//! - A stopping process closes the connection after its last queue has stopped.

use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use xsan_formats::error::Code;
use xsan_formats::ids::VolumeId;

use super::channel;
use crate::disk::os;
use crate::gateway::counters;
use crate::volume::request::{Refusal, SharedClient};

/// Stopping queues get this time together to answer their requests. QEMU answers no command meanwhile.
const STOP_WAIT: Duration = Duration::from_secs(1);

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The connections of one socket that have the volume open, or are opening it.
#[derive(Clone, Default)]
pub struct Openers(Arc<Mutex<Vec<Weak<()>>>>);

/// Counts a connection among the [`Openers`] until all its clones are dropped.
pub type Opener = Arc<()>;

pub struct Connection {
    pub volume: VolumeId,
    /// The process of the front end.
    pub pid: u32,
    /// That process is no operator of this host.
    pub is_unprivileged: bool,
    /// All queues are one client, also across their restarts. So a loss fails the flushes of each.
    pub client: SharedClient,
    socket: UnixStream,
    openers: Openers,
    /// The connection has ended, or must end.
    has_ended: AtomicBool,
    failure_logged: AtomicBool,
    state: Mutex<State>,
    _counted: counters::Connection,
}

#[derive(Default)]
struct State {
    opener: Weak<()>,
    wait_logged: bool,
    /// Queues that have started, and have not finished their stop.
    queues: usize,
    stop_deadline: Option<Instant>,
    /// The process stops.
    is_finishing: bool,
    channel: Option<UnixStream>,
    /// The size that the front end has read on this connection.
    known_size_bytes: Option<u64>,
    /// The size that was announced since the queues started.
    announced_size_bytes: Option<u64>,
    /// A queue has started with a ring that was in use before.
    has_continued: bool,
}

impl Connection {
    pub fn new(
        volume: VolumeId,
        socket: UnixStream,
        openers: Openers,
        counted: counters::Connection,
    ) -> Self {
        Self {
            volume,
            pid: os::peer_pid(&socket),
            is_unprivileged: !xsan_common::host::accounts::is_operator(&socket),
            client: SharedClient::default(),
            socket,
            openers,
            has_ended: AtomicBool::new(false),
            failure_logged: AtomicBool::new(false),
            state: Mutex::default(),
            _counted: counted,
        }
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::SeqCst)
    }

    /// No queue touches the guest's memory or takes a request from now on.
    pub fn end(&self) {
        self.has_ended.store(true, Ordering::SeqCst);
    }

    pub fn is_closed(&self) -> bool {
        self.has_ended() || os::is_hung_up(self.socket.as_raw_fd())
    }

    /// Closes the connection. The front end's thread notices it, and ends the devices.
    pub fn hang_up(&self) {
        self.end();
        // The front end may have closed it already.
        let _ = self.socket.shutdown(Shutdown::Both);
    }

    /// Lets a device open the volume. Returns `None` if it `is_exclusive`, and another connection has it.
    pub fn enter(&self, is_exclusive: bool) -> Option<Opener> {
        let (mut openers, mut state) = (lock(&self.openers.0), lock(&self.state));
        if let Some(opener) = state.opener.upgrade() {
            return Some(opener);
        }
        openers.retain(|opener| opener.strong_count() > 0);
        if is_exclusive && !openers.is_empty() {
            return None;
        }
        let opener = Opener::default();
        state.opener = Arc::downgrade(&opener);
        openers.push(Arc::downgrade(&opener));
        Some(opener)
    }

    /// - `continues`: the ring was in use before.
    pub fn on_queue_started(&self, continues: bool) {
        let mut state = lock(&self.state);
        if continues && !std::mem::replace(&mut state.has_continued, true) {
            // After a migration or a restore, QEMU may know a size that its guest has not seen.
            state.known_size_bytes = None;
        }
        (state.queues, state.stop_deadline, state.wait_logged) = (state.queues + 1, None, false);
    }

    /// A queue begins to stop. Returns the time until which it may answer its requests.
    pub fn on_queue_stopping(&self) -> Instant {
        let mut state = lock(&self.state);
        // QEMU ignores an announcement that it finds after the stop.
        state.announced_size_bytes = None;
        *state.stop_deadline.get_or_insert_with(|| Instant::now() + STOP_WAIT)
    }

    pub fn on_queue_stopped(&self) {
        let mut state = lock(&self.state);
        state.queues -= 1;
        if state.is_finishing && state.queues == 0 {
            self.hang_up();
        }
    }

    /// Closes the connection as soon as no queue runs.
    pub fn finish(&self) {
        let mut state = lock(&self.state);
        state.is_finishing = true;
        if state.queues == 0 {
            self.hang_up();
        }
    }

    pub fn set_channel(&self, channel: UnixStream) {
        lock(&self.state).channel = Some(channel);
    }

    pub fn on_size_read(&self, size_bytes: u64) {
        lock(&self.state).known_size_bytes = Some(size_bytes);
    }

    /// Makes the front end read the size again, unless it has this one.
    ///
    /// QEMU listens only while the disk runs, and does not read the size when it connects again.
    pub fn announce_size(&self, size_bytes: u64) {
        let mut state = lock(&self.state);
        let (size_bytes, known) = (Some(size_bytes), state.known_size_bytes);
        if state.queues == 0 || known == size_bytes || state.announced_size_bytes == size_bytes {
            return;
        }
        state.announced_size_bytes = size_bytes;
        let sent = state.channel.as_ref().map(channel::send_config_change);
        if let Err(error) = sent.unwrap_or_else(|| Err(std::io::ErrorKind::NotConnected.into()))
            && known.is_some()
        {
            tracing::warn!(volume = %self.volume, %error, "a virtual machine did not get the new size of its disk");
        }
    }

    /// Logs why the volume cannot be opened, once for all queues. `None`: another connection has it.
    pub fn log_wait(&self, name: &str, refusal: Option<&Refusal>) {
        if !std::mem::replace(&mut lock(&self.state).wait_logged, true) {
            let code = refusal.map_or(Code::VolumeAttached, |refusal| refusal.code);
            let reason =
                refusal.map_or("another virtual machine on this socket has it open", Refusal::reason);
            tracing::warn!(volume = name, pid = self.pid, %code, reason, "a virtual machine waits until its volume can be opened");
        }
    }

    /// Logs the first failed request of the connection. A full pool can fail thousands of writes a second.
    pub fn log_failure(&self, offset: u64, length: u64, code: Code) {
        if !self.failure_logged.swap(true, Ordering::Relaxed) {
            tracing::warn!(volume = %self.volume, offset, length, %code, "first failed request of a virtual machine");
        }
    }
}
