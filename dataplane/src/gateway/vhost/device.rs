//! Device: the disk of one connected front end, as its shard sees it.
//!
//! It starts and stops the queues, and has the volume open while a queue runs.
//! So the destination of a live migration opens the volume when the guest continues there, and the source has
//! closed it by then.
//!
//! Invariants
//! - The volume is closed after its last request has ended.
//! - Only one device of a socket has an exclusive volume open.
//! - If the connection ends, no further request is sent to the volume. Unanswered ones stay in the list of
//!   requests in flight, and the next connection repeats them.
//! - A queue stops without closing the connection, also while storage is away.
//! - A stopping process stops the queues, then closes the connection.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use monoio::task::JoinHandle;
use monoio::time::{Instant, timeout_at};
use xsan_protocol::error::Code;
use xsan_protocol::ids::{FencingToken, VolumeId};

use super::channel;
use super::memory::Memory;
use super::queue::{Queue, QueueError, QueueSetup};
use super::stop::Stop;
use crate::disk::os;
use crate::gateway::budget::Budget;
use crate::gateway::limits::Throttle;
use crate::gateway::{Attachment, Counters};
use crate::volume::request::{Client, Export, Opener, Peer, Refusal, Volumes};

/// Wait before the next attempt to open the volume. Another host may still have the guest.
const OPEN_RETRY: Duration = Duration::from_millis(200);
/// Stopping queues get this time together to answer their requests. QEMU answers no command meanwhile.
const STOP_WAIT: Duration = Duration::from_secs(1);

/// The volume while it is open.
pub struct Opened<V: Volumes> {
    pub attachment: Attachment<V>,
    _entry: Rc<()>,
}

/// The devices of one socket that have the volume open, or are opening it.
#[derive(Clone, Default)]
pub struct Openers(Rc<RefCell<Weak<()>>>);

impl Openers {
    fn is_any(&self) -> bool {
        self.0.borrow().strong_count() > 0
    }

    /// Counts a device until the result is dropped.
    fn enter(&self) -> Rc<()> {
        let entry = self.0.borrow().upgrade().unwrap_or_default();
        self.0.replace(Rc::downgrade(&entry));
        entry
    }
}

enum Opening<V: Volumes> {
    Closed,
    /// Tasks that wait until the volume is open.
    InProgress(Vec<Waker>),
    Open(Rc<Opened<V>>),
}

struct Running<V: Volumes> {
    queue: Rc<Queue<V>>,
    task: JoinHandle<()>,
}

pub struct Device<V: Volumes> {
    pub volumes: V,
    pub volume: VolumeId,
    pub counters: Arc<Counters>,
    pub budget: Rc<Budget>,
    pub throttle: Arc<Throttle>,
    /// The process of the front end.
    pub pid: u32,
    /// All queues are one client, also across their restarts. So a loss fails the flushes of each.
    pub client: Client,
    socket: UnixStream,
    openers: Openers,
    opening: RefCell<Opening<V>>,
    queues: RefCell<BTreeMap<u32, Running<V>>>,
    /// The connection has ended, or must end.
    ended: Stop,
    channel: RefCell<Option<UnixStream>>,
    /// The size that the front end has read on this connection.
    known_size_bytes: Cell<Option<u64>>,
    /// The size that was announced since the queues started.
    announced_size_bytes: Cell<Option<u64>>,
    /// A queue has started with a ring that was in use before.
    has_continued: Cell<bool>,
    /// The client of each queue, also while it stops.
    clients: RefCell<BTreeMap<u32, Client>>,
    stop_deadline: Cell<Option<Instant>>,
    failure_logged: Cell<bool>,
}

impl<V: Volumes> Device<V> {
    /// - `socket`: the connection to the front end.
    pub fn new(
        volumes: V,
        volume: VolumeId,
        counters: Arc<Counters>,
        budget: Rc<Budget>,
        socket: UnixStream,
        openers: Openers,
    ) -> Rc<Self> {
        let throttle = counters.throttles.of(volume);
        let pid = os::peer_pid(&socket);
        Rc::new(Self {
            volumes,
            volume,
            counters,
            budget,
            throttle,
            pid,
            client: Client::new(FencingToken::default(), Peer { address: None, pid }),
            socket,
            openers,
            opening: RefCell::new(Opening::Closed),
            queues: RefCell::default(),
            ended: Stop::default(),
            channel: RefCell::default(),
            known_size_bytes: Cell::new(None),
            announced_size_bytes: Cell::new(None),
            has_continued: Cell::new(false),
            clients: RefCell::default(),
            stop_deadline: Cell::new(None),
            failure_logged: Cell::new(false),
        })
    }

    /// The disk's properties for the front end. `None` if the volume is deleted.
    pub fn export(&self) -> Option<Export> {
        self.volumes.export_of(self.volume)
    }

    /// The size for a front end that reads the configuration. `None` if the volume is deleted.
    pub fn read_size_bytes(&self) -> Option<u64> {
        self.known_size_bytes.set(Some(self.volumes.present(self.volume)?.size_bytes));
        self.known_size_bytes.get()
    }

    pub fn set_channel(&self, channel: UnixStream) {
        self.channel.replace(Some(channel));
    }

    pub fn start_queue(self: &Rc<Self>, index: u32, setup: QueueSetup) -> Result<(), QueueError> {
        let (queue, kick) = Queue::new(Rc::clone(self), setup)?;
        if queue.next() != 0 && !self.has_continued.replace(true) {
            // After a migration or a restore, QEMU may know a size that its guest has not seen.
            self.known_size_bytes.set(None);
        }
        self.stop_deadline.set(None);
        self.clients.borrow_mut().insert(index, queue.client.clone());
        let task = monoio::spawn(Rc::clone(&queue).serve(kick));
        let earlier = self.queues.borrow_mut().insert(index, Running { queue, task });
        assert!(earlier.is_none(), "the front end's thread stops a queue before it starts it again");
        self.maybe_announce_size();
        Ok(())
    }

    /// Ends the requests of a queue, and returns the index of the first unanswered one.
    /// Returns `None` if the queue does not run.
    pub async fn stop_queue(&self, index: u32) -> Option<u16> {
        let Running { queue, task } = self.queues.borrow_mut().remove(&index)?;
        queue.stop.set();
        // QEMU ignores an announcement that it finds after the stop.
        self.announced_size_bytes.set(None);
        let deadline = self.stop_deadline.get().unwrap_or_else(|| Instant::now() + STOP_WAIT);
        self.stop_deadline.set(Some(deadline));
        let mut task = pin!(task);
        if timeout_at(deadline, &mut task).await.is_err() {
            // Parts that were sent must still end. Otherwise they could overwrite later writes of the guest.
            queue.client.cancel();
            task.await;
        }
        if self.queues.borrow().is_empty() && matches!(*self.opening.borrow(), Opening::Open(_)) {
            // This closes the volume.
            drop(self.opening.replace(Opening::Closed));
        }
        Some(queue.next())
    }

    pub fn with_queue<T>(&self, index: u32, change: impl FnOnce(&Queue<V>) -> T) -> Option<T> {
        self.queues.borrow().get(&index).map(|running| change(&running.queue))
    }

    pub fn set_memory(&self, memory: &Arc<Memory>) {
        self.queues.borrow().values().for_each(|running| running.queue.set_memory(Arc::clone(memory)));
    }

    /// Waits until the volume is open. Returns `None` if the connection ends first.
    pub async fn opened(self: Rc<Self>) -> Option<Rc<Opened<V>>> {
        let open = poll_fn(|context| {
            let mut opening = self.opening.borrow_mut();
            match &mut *opening {
                Opening::Open(opened) => return Poll::Ready(Rc::clone(opened)),
                Opening::InProgress(waiting) => waiting.push(context.waker().clone()),
                Opening::Closed => {
                    *opening = Opening::InProgress(vec![context.waker().clone()]);
                    monoio::spawn(Rc::clone(&self).open());
                }
            }
            Poll::Pending
        });
        self.ended.unless_set(open).await
    }

    /// Asks whether the front end may use the volume. Returns `None` if the connection ends first.
    pub async fn admission(&self) -> Option<Result<(), Refusal>> {
        self.ended.unless_set(self.volumes.admit_guest(self.volume, self.pid)).await
    }

    /// Makes one attempt to open the volume. Fails without a refusal if another front end of the socket has it.
    async fn try_open(&self, export: &Export) -> Result<Opened<V>, Option<Refusal>> {
        // The control plane takes all clients of this host for one owner.
        if export.is_exclusive && self.openers.is_any() {
            return Err(None);
        }
        let entry = self.openers.enter();
        let opener = Opener { pid: self.pid, ..Opener::default() };
        let export = self.volumes.open(&export.name, opener).await.map_err(Some)?;
        Ok(Opened { attachment: Attachment { volumes: self.volumes.clone(), export }, _entry: entry })
    }

    /// Opens the volume, however long that takes, while a queue needs it.
    async fn open(self: Rc<Self>) {
        let (mut is_logged, mut is_retry) = (false, false);
        let opened = loop {
            if self.ended.is_set() || self.queues.borrow().is_empty() {
                break None;
            }
            let Some(export) = self.volumes.export_of(self.volume) else {
                self.hang_up();
                break None;
            };
            let refusal = match self.try_open(&export).await {
                Ok(opened) => break Some(opened),
                Err(refusal) => refusal,
            };
            // The old connection of a front end may keep the volume for a moment.
            if (is_retry || refusal.is_some()) && !std::mem::replace(&mut is_logged, true) {
                let code = refusal.as_ref().map_or(Code::VolumeAttached, |refusal| refusal.code);
                let reason = refusal
                    .as_ref()
                    .map_or("another virtual machine on this socket has it open", Refusal::reason);
                tracing::warn!(volume = export.name, pid = self.pid, %code, reason, "a virtual machine waits until its volume can be opened");
            }
            is_retry = true;
            self.ended.unless_set(monoio::time::sleep(OPEN_RETRY)).await;
        };
        let is_needed = !self.ended.is_set() && !self.queues.borrow().is_empty();
        let next = match opened.filter(|_| is_needed) {
            Some(opened) => Opening::Open(Rc::new(opened)),
            None => Opening::Closed,
        };
        if let Opening::InProgress(waiting) = self.opening.replace(next) {
            waiting.into_iter().for_each(Waker::wake);
        }
    }

    /// Closes the connection. The front end's thread notices it and calls `end`.
    pub fn hang_up(&self) {
        self.cancel();
        // The front end may have closed it already.
        let _ = self.socket.shutdown(Shutdown::Both);
    }

    /// Sends no further request to the volume.
    fn cancel(&self) {
        self.clients.borrow().values().for_each(Client::cancel);
        self.ended.set();
    }

    /// Ends the device after its connection. Returns when all requests have ended.
    pub async fn end(&self) {
        self.cancel();
        self.stop_queues().await;
    }

    async fn stop_queues(&self) {
        loop {
            let first = self.queues.borrow().keys().next().copied();
            let Some(index) = first else { return };
            self.stop_queue(index).await;
        }
    }

    /// Stops the queues, then closes the connection. The guest's other requests wait.
    pub async fn finish(self: Rc<Self>) {
        self.queues.borrow().values().for_each(|running| running.queue.stop.set());
        self.stop_queues().await;
        self.hang_up();
    }

    pub fn has_ended(&self) -> bool {
        self.ended.is_set()
    }

    /// Ends the device if its front end has closed the connection. Returns whether it did.
    pub fn end_if_closed(&self) -> bool {
        let is_closed = self.ended.is_set() || os::is_hung_up(self.socket.as_raw_fd());
        if is_closed {
            self.cancel();
        }
        is_closed
    }

    /// Reacts to a new map: the volume may be deleted, resized, or taken over by other clients.
    pub fn on_map(&self) {
        if self.volumes.present(self.volume).is_none() {
            return self.hang_up();
        }
        let is_fenced = match &*self.opening.borrow() {
            Opening::Open(opened) => self.volumes.is_fenced(self.volume, opened.attachment.export.token),
            _ => false,
        };
        if is_fenced {
            tracing::warn!(volume = %self.volume, "another client has taken over the volume of a virtual machine");
            return self.hang_up();
        }
        self.maybe_announce_size();
    }

    /// Makes the front end read the size again, unless it has the present one.
    ///
    /// QEMU listens only while the disk runs, and does not read the size when it connects again.
    fn maybe_announce_size(&self) {
        let Some(present) = self.volumes.present(self.volume) else { return };
        let (size_bytes, known) = (Some(present.size_bytes), self.known_size_bytes.get());
        if self.queues.borrow().is_empty()
            || known == size_bytes
            || self.announced_size_bytes.replace(size_bytes) == size_bytes
        {
            return;
        }
        let sent = self.channel.borrow().as_ref().map(channel::send_config_change);
        if let Err(error) = sent.unwrap_or_else(|| Err(std::io::ErrorKind::NotConnected.into()))
            && known.is_some()
        {
            tracing::warn!(volume = %self.volume, %error, "a virtual machine did not get the new size of its disk");
        }
    }

    /// Logs the first failed request of the connection. A full pool can fail thousands of writes a second.
    pub fn log_failure(&self, offset: u64, length: u64, code: Code) {
        if !self.failure_logged.replace(true) {
            tracing::warn!(volume = %self.volume, offset, length, %code, "first failed request of a virtual machine");
        }
    }
}
