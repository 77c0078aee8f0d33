//! Mailbox: messages between the shards of a process. Each ordered pair has a bounded single-producer ring.
//!
//! A shard stages its messages during a turn and publishes them at the end.
//! A sleeping receiver is woken through its eventfd, and a running one needs no wake.
//! Other threads reach a shard through its [`Inbox`], which has many producers.
//! Used by `shard`. Knows nothing about the content of messages.
//!
//! Invariants
//! - Messages from one shard to another arrive in the order sent, and none is lost.
//!   Messages that do not fit a full ring stay staged until the receiver makes room and wakes the sender.
//! - A sleeping receiver is woken for every message published to it (see `parker`).

use std::collections::VecDeque;
use std::sync::Arc;

use crossbeam_queue::ArrayQueue;
use rtrb::{Consumer, Producer, RingBuffer};
use xsan_formats::ids::ShardIndex;

use super::parker::Parker;
use crate::disk::eventfd::EventFd;

/// Most messages from other threads that wait for a shard.
const INBOX_CAPACITY: usize = 64;

/// Wakes a shard.
#[derive(Debug)]
struct Doorbell {
    parker: Parker,
    eventfd: EventFd,
}

impl Doorbell {
    fn ring(&self) {
        if self.parker.must_wake() {
            self.eventfd.signal();
        }
    }
}

/// Lets threads that are not shards send messages to a shard.
#[derive(Debug)]
pub struct Inbox<T> {
    queue: Arc<ArrayQueue<T>>,
    bell: Arc<Doorbell>,
}

impl<T> Clone for Inbox<T> {
    fn clone(&self) -> Self {
        Self { queue: self.queue.clone(), bell: self.bell.clone() }
    }
}

impl<T> Inbox<T> {
    /// Sends a message. Returns it if too many are waiting.
    pub fn send(&self, message: T) -> Result<(), T> {
        self.queue.push(message)?;
        self.bell.ring();
        Ok(())
    }
}

struct Outgoing<T> {
    ring: Producer<T>,
    staged: VecDeque<T>,
    /// Wakes the receiver.
    bell: Arc<Doorbell>,
    /// Parked while the ring is full and messages are staged.
    room: Arc<Parker>,
}

struct Incoming<T> {
    ring: Consumer<T>,
    /// Wakes the sender.
    bell: Arc<Doorbell>,
    room: Arc<Parker>,
}

/// One shard's end of the mesh of rings.
pub struct MeshEnd<T> {
    outgoing: Vec<Option<Outgoing<T>>>,
    incoming: Vec<Option<Incoming<T>>>,
    inbox: Arc<ArrayQueue<T>>,
    bell: Arc<Doorbell>,
}

/// Creates a mesh of `shards` shards, with rings for `capacity` messages each, and returns its ends.
///
/// # Panics
/// No eventfd can be created, because the process has too many open files at its start.
pub fn mesh<T>(shards: usize, capacity: usize) -> Vec<MeshEnd<T>> {
    let bell = || {
        let eventfd = EventFd::new().expect("a starting process has free file descriptors");
        Arc::new(Doorbell { parker: Parker::new(), eventfd })
    };
    let bells: Vec<_> = (0..shards).map(|_| bell()).collect();
    let mut ends: Vec<_> = bells
        .iter()
        .map(|bell| MeshEnd {
            outgoing: (0..shards).map(|_| None).collect(),
            incoming: (0..shards).map(|_| None).collect(),
            inbox: Arc::new(ArrayQueue::new(INBOX_CAPACITY)),
            bell: bell.clone(),
        })
        .collect();
    for from in 0..shards {
        for to in (0..shards).filter(|to| *to != from) {
            let (producer, consumer) = RingBuffer::new(capacity);
            let room = Arc::new(Parker::new());
            ends[from].outgoing[to] = Some(Outgoing {
                ring: producer,
                staged: VecDeque::new(),
                bell: bells[to].clone(),
                room: room.clone(),
            });
            ends[to].incoming[from] = Some(Incoming { ring: consumer, bell: bells[from].clone(), room });
        }
    }
    ends
}

impl<T> MeshEnd<T> {
    /// An inbox through which other threads reach this shard.
    pub fn inbox(&self) -> Inbox<T> {
        Inbox { queue: self.inbox.clone(), bell: self.bell.clone() }
    }

    /// The eventfd that is signalled when messages arrive while the shard is parked.
    pub fn eventfd(&self) -> &EventFd {
        &self.bell.eventfd
    }

    /// Stages a message, which `flush` publishes.
    ///
    /// # Panics
    /// `to` is the shard itself, which has no ring to itself.
    pub fn send(&mut self, to: ShardIndex, message: T) {
        let outgoing = self.outgoing[usize::from(to.0)].as_mut();
        outgoing.expect("a shard does not send to itself through the mesh").staged.push_back(message);
    }

    /// Publishes the staged messages that fit their rings, and wakes parked receivers.
    ///
    /// When a receiver makes room in a full ring, it signals this shard's eventfd.
    pub fn flush(&mut self) {
        for outgoing in self.outgoing.iter_mut().flatten().filter(|outgoing| !outgoing.staged.is_empty()) {
            let mut published = false;
            while let Some(message) = outgoing.staged.pop_front() {
                match outgoing.ring.push(message) {
                    Ok(()) => published = true,
                    Err(rtrb::PushError::Full(message)) => {
                        outgoing.staged.push_front(message);
                        if outgoing.room.park(|| outgoing.ring.is_full()) {
                            break;
                        }
                    }
                }
            }
            if published {
                outgoing.bell.ring();
            }
        }
    }

    /// Takes all messages to this shard, with their senders. Messages of other threads have `own` as sender.
    pub fn receive(&mut self, own: ShardIndex, out: &mut Vec<(ShardIndex, T)>) {
        for (from, incoming) in self.incoming.iter_mut().enumerate() {
            let Some(incoming) = incoming else { continue };
            let before = out.len();
            while let Ok(message) = incoming.ring.pop() {
                out.push((ShardIndex(from as u16), message));
            }
            if out.len() > before && incoming.room.must_wake() {
                incoming.bell.eventfd.signal();
            }
        }
        while let Some(message) = self.inbox.pop() {
            out.push((own, message));
        }
    }

    /// Prepares the shard for sleep. Returns `false` if messages have arrived, so that it must not sleep.
    pub fn park(&self) -> bool {
        self.bell.parker.park(|| !self.has_messages())
    }

    pub fn has_messages(&self) -> bool {
        !self.inbox.is_empty() || self.incoming.iter().flatten().any(|from| !from.ring.is_empty())
    }

    /// Records that the shard is awake and needs no wake until it parks again.
    pub fn unpark(&self) {
        self.bell.parker.unpark();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::driver::Driver;
    use crate::disk::runtime::Runtime;

    const A: ShardIndex = ShardIndex(0);
    const B: ShardIndex = ShardIndex(1);

    /// Waits in a runtime as a shard does, until the expected number of messages has arrived.
    fn drain(end: &mut MeshEnd<u64>, own: ShardIndex, expected: u64) -> Vec<u64> {
        let mut runtime = Runtime::new(Driver::IoUring).unwrap();
        runtime.block_on(async {
            let mut waiter = end.eventfd().waiter().unwrap();
            let (mut messages, mut taken) = (Vec::new(), Vec::new());
            while (taken.len() as u64) < expected {
                if end.park() {
                    waiter.wait().await.unwrap();
                }
                end.unpark();
                end.receive(own, &mut messages);
                taken.extend(messages.drain(..).map(|(_, message)| message));
            }
            taken
        })
    }

    /// Flushes until no message is staged, and waits while the rings are full.
    fn flush_all(sender: &mut MeshEnd<u64>) {
        let mut runtime = Runtime::new(Driver::IoUring).unwrap();
        runtime.block_on(async {
            let mut waiter = sender.eventfd().waiter().unwrap();
            sender.flush();
            while sender.outgoing.iter().flatten().any(|outgoing| !outgoing.staged.is_empty()) {
                waiter.wait().await.unwrap();
                sender.flush();
            }
        });
    }

    #[test]
    fn no_message_and_no_wake_is_lost_between_threads() {
        const COUNT: u64 = 200_000;
        let mut ends = mesh::<u64>(2, 64);
        let mut receiver = ends.pop().unwrap();
        let mut sender = ends.pop().unwrap();
        let sending = std::thread::spawn(move || {
            for message in 0..COUNT {
                sender.send(B, message);
                // Turns have different sizes, so that the receiver parks often.
                if message % 7 == 0 || message % 100 == 99 {
                    sender.flush();
                }
            }
            flush_all(&mut sender);
        });
        let taken = drain(&mut receiver, B, COUNT);
        sending.join().unwrap();
        assert!(taken.into_iter().eq(0..COUNT));
    }

    #[test]
    fn another_thread_wakes_a_parked_shard() {
        let mut end = mesh::<u64>(1, 4).pop().unwrap();
        let inbox = end.inbox();
        let sending = std::thread::spawn(move || inbox.send(7).unwrap());
        assert_eq!(drain(&mut end, A, 1), [7]);
        sending.join().unwrap();
    }

    /// Messages that did not fit a full ring waited for the sender's next turn, up to a tick.
    #[test]
    fn messages_for_a_full_ring_wait_in_order_and_the_sender_is_woken() {
        let mut ends = mesh::<u64>(2, 2);
        let mut receiver = ends.pop().unwrap();
        let mut sender = ends.pop().unwrap();
        let sending = std::thread::spawn(move || {
            (0..1000).for_each(|message| sender.send(B, message));
            flush_all(&mut sender);
        });
        assert!(drain(&mut receiver, B, 1000).into_iter().eq(0..1000));
        sending.join().unwrap();
    }
}
