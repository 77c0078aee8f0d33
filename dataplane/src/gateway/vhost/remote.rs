//! Remote: lets the thread of a front end run work on the shards that have its queues.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::rc::Rc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};

use xsan_formats::ids::VolumeId;

use super::Gateway;
use super::connection::{Connection, lock};
use super::device::Device;
use crate::disk::eventfd::EventFd;
use crate::volume::request::Volumes;

type Work<V> = Box<dyn FnOnce(&Gateway<V>) + Send>;

struct Inbox<V: Volumes> {
    queue: Mutex<VecDeque<Work<V>>>,
    wake: EventFd,
}

/// The gateways of all shards of the process, as any thread reaches them.
pub struct Shards<V: Volumes>(Arc<[Inbox<V>]>);

impl<V: Volumes> Clone for Shards<V> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<V: Volumes> Shards<V> {
    pub fn new(count: usize) -> io::Result<Self> {
        let inbox = |_| Ok(Inbox { queue: Mutex::default(), wake: EventFd::new()? });
        (0..count).map(inbox).collect::<io::Result<_>>().map(Self)
    }

    /// The shard of a queue. That of queue 0 also has the volume's socket.
    ///
    /// Every connection of a volume gets the same answer. So one thread sees the end of a connection before it lets
    /// the next one use the same ring.
    pub(super) fn of(&self, volume: VolumeId, queue: u32) -> usize {
        (volume.0 as usize + queue as usize) % self.0.len()
    }

    /// Runs the work for one shard, for ever.
    pub(super) async fn serve(self, shard: usize, gateway: Gateway<V>) {
        let Inbox { queue, wake } = &self.0[shard];
        let mut waiter = wake.waiter().expect("a starting process has free file descriptors");
        loop {
            waiter.wait().await.expect("the runtime's ring reads an eventfd");
            let work = std::mem::take(&mut *lock(queue));
            work.into_iter().for_each(|work| work(&gateway));
        }
    }
}

/// The devices of one connection. A shard creates its device for the first work.
pub struct Remote<V: Volumes> {
    shards: Shards<V>,
    pub connection: Arc<Connection>,
    used: BTreeSet<usize>,
}

impl<V: Volumes> Remote<V> {
    pub fn new(shards: Shards<V>, connection: Arc<Connection>) -> Self {
        Self { used: [shards.of(connection.volume, 0)].into(), shards, connection }
    }

    fn begin<T: Send + 'static>(
        &self,
        shard: usize,
        work: impl FnOnce(&Gateway<V>, Rc<Device<V>>, Sender<T>) + Send + 'static,
    ) -> Receiver<T> {
        let ((sender, reply), connection) = (channel(), Arc::clone(&self.connection));
        let Inbox { queue, wake } = &self.shards.0[shard];
        lock(queue).push_back(Box::new(move |gateway| work(gateway, gateway.device_of(&connection), sender)));
        wake.signal();
        reply
    }

    /// Runs `work` on the shard of a queue, and waits for the value that it sends.
    pub fn run<T: Send + 'static>(
        &mut self,
        queue: u32,
        work: impl FnOnce(Rc<Device<V>>, Sender<T>) + Send + 'static,
    ) -> T {
        let shard = self.shards.of(self.connection.volume, queue);
        self.used.insert(shard);
        receive(self.begin(shard, |_, device, reply| work(device, reply)))
    }

    /// Like [`Self::run`], for work that needs no wait on the shard.
    pub fn get<T: Send + 'static>(
        &mut self,
        queue: u32,
        work: impl FnOnce(&Rc<Device<V>>) -> T + Send + 'static,
    ) -> T {
        self.run(queue, move |device, reply| send(&reply, work(&device)))
    }

    /// Runs `work` on all devices at the same time, and waits for their replies.
    pub fn run_all(
        &self,
        work: impl FnOnce(&Gateway<V>, Rc<Device<V>>, Sender<()>) + Clone + Send + 'static,
    ) {
        let replies = Vec::from_iter(self.used.iter().map(|shard| self.begin(*shard, work.clone())));
        replies.into_iter().for_each(receive);
    }
}

fn receive<T>(reply: Receiver<T>) -> T {
    reply.recv().expect("a shard answers as long as the process runs")
}

/// Passes a value to the waiting thread.
pub fn send<T>(reply: &Sender<T>, value: T) {
    reply.send(value).unwrap_or_else(|_| panic!("the thread waits for this value"));
}
