//! Remote: lets the thread of a front end run work on the shard that has its device.

use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};

use super::device::Device;
use crate::disk::eventfd::{EventFd, EventWaiter};
use crate::volume::request::Volumes;

type Work<V> = Box<dyn FnOnce(&Rc<Device<V>>) + Send>;

/// The end of the front end's thread.
pub struct Remote<V: Volumes> {
    queue: Arc<Mutex<VecDeque<Work<V>>>>,
    wake: EventFd,
}

/// The shard's end.
pub struct Worker<V: Volumes> {
    queue: Arc<Mutex<VecDeque<Work<V>>>>,
    waiter: EventWaiter,
}

/// Creates both ends. The shard's end belongs to the present thread.
pub fn pair<V: Volumes>() -> io::Result<(Remote<V>, Worker<V>)> {
    let (queue, wake) = (Arc::default(), EventFd::new()?);
    let waiter = wake.waiter()?;
    Ok((Remote { queue: Arc::clone(&queue), wake }, Worker { queue, waiter }))
}

impl<V: Volumes> Remote<V> {
    /// Runs `work` on the shard, and waits for the value that it sends.
    pub fn run<T: Send + 'static>(&self, work: impl FnOnce(&Rc<Device<V>>, Sender<T>) + Send + 'static) -> T {
        let (sender, reply) = channel();
        let work: Work<V> = Box::new(move |device| work(device, sender));
        self.queue.lock().unwrap_or_else(PoisonError::into_inner).push_back(work);
        self.wake.signal();
        reply.recv().expect("the shard answers until the connection has ended")
    }

    /// Like [`Self::run`], for work that needs no wait on the shard.
    pub fn get<T: Send + 'static>(&self, work: impl FnOnce(&Rc<Device<V>>) -> T + Send + 'static) -> T {
        self.run(move |device, reply| send(&reply, work(device)))
    }
}

/// Passes a value to the waiting thread.
pub fn send<T>(reply: &Sender<T>, value: T) {
    reply.send(value).unwrap_or_else(|_| panic!("the thread waits for this value"));
}

impl<V: Volumes> Worker<V> {
    /// Runs the work for `device` until the front end's thread has ended.
    pub async fn serve(mut self, device: Rc<Device<V>>) {
        while Arc::strong_count(&self.queue) > 1 {
            self.waiter.wait().await.expect("the runtime's ring reads an eventfd");
            let work = std::mem::take(&mut *self.queue.lock().unwrap_or_else(PoisonError::into_inner));
            work.into_iter().for_each(|work| work(&device));
        }
    }
}

impl<V: Volumes> Drop for Remote<V> {
    fn drop(&mut self) {
        // The shard ends its loop when it holds the last reference to the queue. So drop this one before the wake.
        self.queue = Arc::default();
        self.wake.signal();
    }
}
