//! Device: the queues of one connection that one shard serves.
//!
//! It starts and stops them, and has the volume open while one runs.
//! So the destination of a live migration opens the volume when the guest continues there, and the source has
//! closed it by then.
//!
//! Invariants
//! - The volume is closed after its last request has ended.
//! - If the connection ends, no further request is sent to the volume. Unanswered ones stay in the list of
//!   requests in flight, and the next connection repeats them.
//! - A queue stops without closing the connection, also while storage is away.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use monoio::task::JoinHandle;
use monoio::time::timeout_at;
use xsan_formats::ids::VolumeId;

use super::connection::{self, Connection};
use super::memory::Memory;
use super::queue::{Queue, QueueError, QueueSetup};
use super::stop::Stop;
use crate::disk::runtime::spawn;
use crate::gateway::budget::Budget;
use crate::gateway::limits::Throttle;
use crate::gateway::{Attachment, Counters};
use crate::volume::request::{Client, Export, Opener, Peer, Refusal, Volumes};

/// Wait before the next attempt to open the volume. Another host may still have the guest.
const OPEN_RETRY: Duration = Duration::from_millis(200);

/// The volume while it is open.
pub struct Opened<V: Volumes> {
    pub attachment: Attachment<V>,
    _entry: connection::Opener,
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
    pub connection: Arc<Connection>,
    pub client: Client,
    opening: RefCell<Opening<V>>,
    queues: RefCell<BTreeMap<u32, Running<V>>>,
    /// Set once this shard has noticed the end of the connection.
    ended: Stop,
    /// The client of each queue, also while it stops.
    clients: RefCell<BTreeMap<u32, Client>>,
}

impl<V: Volumes> Device<V> {
    pub fn new(
        volumes: V,
        connection: Arc<Connection>,
        counters: Arc<Counters>,
        budget: Rc<Budget>,
    ) -> Rc<Self> {
        Rc::new(Self {
            volumes,
            volume: connection.volume,
            throttle: counters.throttles.of(connection.volume),
            counters,
            budget,
            client: Client::part_of(
                connection.client.clone(),
                Peer { pid: connection.pid, ..Peer::default() },
            ),
            connection,
            opening: RefCell::new(Opening::Closed),
            queues: RefCell::default(),
            ended: Stop::default(),
            clients: RefCell::default(),
        })
    }

    /// The disk's properties for the front end. `None` if the volume is deleted.
    pub fn export(&self) -> Option<Export> {
        self.volumes.export_of(self.volume)
    }

    /// The size for a front end that reads the configuration. `None` if the volume is deleted.
    pub fn read_size_bytes(&self) -> Option<u64> {
        let size_bytes = self.volumes.present(self.volume)?.size_bytes;
        self.connection.on_size_read(size_bytes);
        Some(size_bytes)
    }

    pub fn start_queue(self: &Rc<Self>, index: u32, setup: QueueSetup) -> Result<(), QueueError> {
        let (queue, kick) = Queue::new(Rc::clone(self), setup)?;
        self.connection.on_queue_started(queue.next() != 0);
        self.clients.borrow_mut().insert(index, queue.client.clone());
        let task = spawn(Rc::clone(&queue).serve(kick));
        let earlier = self.queues.borrow_mut().insert(index, Running { queue, task });
        assert!(earlier.is_none(), "the front end's thread stops a queue before it starts it again");
        if self.counters.is_stopping() {
            spawn(Rc::clone(self).finish());
        }
        Ok(())
    }

    /// Ends the requests of a queue, and returns the index of the first unanswered one.
    /// Returns `None` if the queue does not run.
    pub async fn stop_queue(&self, index: u32) -> Option<u16> {
        let Running { queue, task } = self.queues.borrow_mut().remove(&index)?;
        queue.stop.set();
        let deadline = self.connection.on_queue_stopping();
        let mut task = pin!(task);
        if timeout_at(deadline.into(), &mut task).await.is_err() {
            // Parts that were sent must still end. Otherwise they could overwrite later writes of the guest.
            queue.client.cancel();
            task.await;
        }
        if self.queues.borrow().is_empty() && matches!(*self.opening.borrow(), Opening::Open(_)) {
            // This closes the volume.
            drop(self.opening.replace(Opening::Closed));
        }
        self.connection.on_queue_stopped();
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
                    spawn(Rc::clone(&self).open());
                }
            }
            Poll::Pending
        });
        self.ended.unless_set(open).await
    }

    /// Asks whether the front end may use the volume. Returns `None` if the connection ends first.
    pub async fn admission(&self) -> Option<Result<(), Refusal>> {
        self.ended.unless_set(self.volumes.admit_guest(self.volume, self.opener())).await
    }

    fn opener(&self) -> Opener {
        let Connection { pid, is_unprivileged, .. } = *self.connection;
        Opener { pid, is_unprivileged, ..Opener::default() }
    }

    /// Makes one attempt to open the volume. Fails without a refusal if another front end of the socket has it.
    async fn try_open(&self, export: &Export) -> Result<Opened<V>, Option<Refusal>> {
        // The control plane takes all clients of this host for one owner.
        let entry = self.connection.enter(export.is_exclusive).ok_or(None)?;
        let attachment = Attachment::open(&self.volumes, &export.name, self.opener()).await.map_err(Some)?;
        // Its queues run on several shards, so the disk counts as a writer from its start.
        if self.volumes.present(self.volume).is_some_and(|present| present.has_one_writer) {
            attachment.begin_writing().await.map_err(Some)?;
        }
        Ok(Opened { attachment, _entry: entry })
    }

    /// Opens the volume, however long that takes, while a queue needs it.
    async fn open(self: Rc<Self>) {
        let mut is_retry = false;
        let opened = loop {
            if self.has_ended() || self.queues.borrow().is_empty() {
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
            if is_retry || refusal.is_some() {
                self.connection.log_wait(&export.name, refusal.as_ref());
            }
            is_retry = true;
            self.ended.unless_set(monoio::time::sleep(OPEN_RETRY)).await;
        };
        let is_needed = !self.end_if_closed() && !self.queues.borrow().is_empty();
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
        self.connection.hang_up();
    }

    /// Sends no further request to the volume.
    fn cancel(&self) {
        self.connection.end();
        self.clients.borrow().values().for_each(Client::cancel);
        self.ended.set();
    }

    /// Ends the device after its connection. Returns when all requests have ended.
    pub async fn end(&self) {
        self.cancel();
        self.stop_queues().await;
        self.budget.idle().await;
    }

    async fn stop_queues(&self) {
        loop {
            let first = self.queues.borrow().keys().next().copied();
            let Some(index) = first else { return };
            self.stop_queue(index).await;
        }
    }

    /// Stops the queues, because the process stops. The guest's other requests wait.
    pub async fn finish(self: Rc<Self>) {
        self.queues.borrow().values().for_each(|running| running.queue.stop.set());
        self.connection.finish();
        self.stop_queues().await;
    }

    pub fn has_ended(&self) -> bool {
        self.connection.has_ended()
    }

    /// Ends the device if its front end has closed the connection. Returns whether it did.
    pub fn end_if_closed(&self) -> bool {
        let is_closed = self.connection.is_closed();
        if is_closed {
            self.cancel();
        }
        is_closed
    }

    /// Reacts to a new map: the volume may be deleted, or taken over by other clients.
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
            self.hang_up();
        }
    }

    /// See [`Connection::announce_size`]. Only the device at the socket does this, because the front end reads its map.
    pub fn announce_size(&self) {
        if let Some(present) = self.volumes.present(self.volume) {
            self.connection.announce_size(present.size_bytes);
        }
    }
}
