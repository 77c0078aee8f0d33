//! Remote: lets the thread of a front end run work on the shards that have its queues.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::rc::Rc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};

use xsan_common::host::process;

use super::Gateway;
use super::connection::{Connection, lock};
use super::device::Device;
use super::places::Places;
use crate::disk::eventfd::EventFd;
use crate::volume::request::Volumes;

type Work<V> = Box<dyn FnOnce(&Gateway<V>) + Send>;

struct Inbox<V: Volumes> {
    queue: Mutex<VecDeque<Work<V>>>,
    wake: EventFd,
}

/// The gateways of all shards of the process, as any thread reaches them.
pub struct Shards<V: Volumes> {
    inboxes: Arc<[Inbox<V>]>,
    pub(super) places: Arc<Places>,
}

impl<V: Volumes> Clone for Shards<V> {
    fn clone(&self) -> Self {
        Self { inboxes: Arc::clone(&self.inboxes), places: Arc::clone(&self.places) }
    }
}

impl<V: Volumes> Shards<V> {
    /// - `numa_nodes`: that of each shard.
    pub fn new(numa_nodes: Vec<usize>) -> io::Result<Self> {
        let inbox = |_| Ok(Inbox { queue: Mutex::default(), wake: EventFd::new()? });
        let inboxes = numa_nodes.iter().map(inbox).collect::<io::Result<_>>()?;
        Ok(Self { inboxes, places: Arc::new(Places::new(numa_nodes)) })
    }

    /// Runs the work for one shard, for ever.
    pub(super) async fn serve(self, shard: usize, gateway: Gateway<V>) {
        let Inbox { queue, wake } = &self.inboxes[shard];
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
        shards.places.on_connected(connection.volume);
        Self { used: [shards.places.of_socket(connection.volume)].into(), shards, connection }
    }

    fn begin<T: Send + 'static>(
        &self,
        shard: usize,
        work: impl FnOnce(&Gateway<V>, Rc<Device<V>>, Sender<T>) + Send + 'static,
    ) -> Receiver<T> {
        let ((sender, reply), connection) = (channel(), Arc::clone(&self.connection));
        let Inbox { queue, wake } = &self.shards.inboxes[shard];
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
        let Connection { volume, pid, .. } = *self.connection;
        let shard = self.shards.places.of_queue(volume, queue, || process::numa_node(pid));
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

    /// Like [`Self::get`], on the shard that has the socket.
    pub fn at_socket<T: Send + 'static>(&self, work: impl FnOnce(&Rc<Device<V>>) -> T + Send + 'static) -> T {
        let shard = self.shards.places.of_socket(self.connection.volume);
        receive(self.begin(shard, |_, device, reply| send(&reply, work(&device))))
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

impl<V: Volumes> Drop for Remote<V> {
    fn drop(&mut self) {
        self.shards.places.on_ended(self.connection.volume);
    }
}

fn receive<T>(reply: Receiver<T>) -> T {
    reply.recv().expect("a shard answers as long as the process runs")
}

/// Passes a value to the waiting thread.
pub fn send<T>(reply: &Sender<T>, value: T) {
    reply.send(value).unwrap_or_else(|_| panic!("the thread waits for this value"));
}
