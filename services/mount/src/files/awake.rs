//! Keeps one thread awake between the requests of a path.
//!
//! The kernel asks for each name, and for the next one a moment later. Waking an idle core takes longer than such an answer.
//! The kernel still wakes another thread for each request. If that starts at once, as on the caller's core, it is the faster one.

use std::os::fd::OwnedFd;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// A thread stays awake this long after the last answer.
const SPIN: Duration = Duration::from_micros(50);
/// It leaves a request to the other threads for this time.
const LEAD: Duration = Duration::from_micros(5);

pub struct Awake {
    /// Leads to the kernel. The thread that stays awake has its lock.
    channel: Mutex<OwnedFd>,
    /// Another thread has answered meanwhile.
    has_answered: AtomicBool,
    /// On a single core, it would only delay the caller.
    has_cores: bool,
}

impl Awake {
    pub fn new(channel: OwnedFd) -> Self {
        let has_cores = std::thread::available_parallelism().is_ok_and(|count| count.get() > 1);
        Self { channel: Mutex::new(channel), has_answered: AtomicBool::new(false), has_cores }
    }

    /// Follows an answer. Returns when this thread should take a request, or may sleep.
    ///
    /// It does not yield: the caller would then stay on its core, and all other cores would sleep.
    pub fn stay(&self) {
        let Ok(channel) = self.channel.try_lock() else { return self.has_answered.store(true, Relaxed) };
        let mut wanted = [PollFd::new(&*channel, PollFlags::IN)];
        let (mut answered, mut arrived) = (Instant::now(), None);
        while self.has_cores && answered.elapsed() < SPIN {
            if self.has_answered.swap(false, Relaxed) {
                (answered, arrived) = (Instant::now(), None);
            }
            if poll(&mut wanted, Some(&Timespec::default())) == Ok(0) {
                arrived = None;
            } else if arrived.get_or_insert_with(Instant::now).elapsed() >= LEAD {
                return;
            }
        }
    }
}
