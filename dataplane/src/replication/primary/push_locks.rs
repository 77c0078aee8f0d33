//! Push locks: the units that are being read and sent to learners. Writes to them wait.
//!
//! `resync` takes and ends the locks, and says why they are needed.

use xsan_formats::ids::{BlockKey, NodeId};
use xsan_formats::units::PageRange;

/// A unit on its way to a learner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Push {
    pub learner: NodeId,
    pub key: BlockKey,
    pub unit: u8,
}

#[derive(Debug)]
struct Lock {
    push: Push,
    /// The store is being read.
    is_reading: bool,
}

#[derive(Debug, Default)]
pub(super) struct PushLocks(Vec<Lock>);

impl PushLocks {
    pub fn lock(&mut self, push: Push) {
        self.0.push(Lock { push, is_reading: false });
    }

    /// Whether one of these pages is locked.
    pub fn covers(&self, key: BlockKey, pages: PageRange) -> bool {
        self.0.iter().any(|lock| lock.push.key == key && pages.units().contains(&lock.push.unit))
    }

    /// The locked units whose read has not started.
    pub fn unread(&self) -> Vec<Push> {
        self.0.iter().filter(|lock| !lock.is_reading).map(|lock| lock.push).collect()
    }

    pub fn set_reading(&mut self, push: Push, is_reading: bool) {
        if let Some(lock) = self.0.iter_mut().find(|lock| lock.push == push) {
            lock.is_reading = is_reading;
        }
    }

    /// Returns whether the unit was locked.
    pub fn unlock(&mut self, push: Push) -> bool {
        let before = self.0.len();
        self.0.retain(|lock| lock.push != push);
        self.0.len() < before
    }

    pub fn unlock_learner(&mut self, learner: NodeId) {
        self.0.retain(|lock| lock.push.learner != learner);
    }

    pub fn unlock_all(&mut self) {
        self.0.clear();
    }
}

#[cfg(any(test, feature = "testing"))]
impl PushLocks {
    /// The learner of each lock.
    pub fn learners(&self) -> impl Iterator<Item = NodeId> {
        self.0.iter().map(|lock| lock.push.learner)
    }
}
