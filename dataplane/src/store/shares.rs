//! Shares of the priorities while a device is the limit: high, normal and low get 16, 4 and 1 parts.
//!
//! - Reads of the capacity device wait here, so that the kernel's queue stays short and cannot undo the order.
//! - Writes are limited by destage. A priority that is ahead of its share may use only a part of the journal.
//!
//! Both apply only while several priorities use the store. No priority starves, and the device never idles.
//!
//! Source: Jin et al., "Interposed Proportional Sharing for a Storage Service Utility", SIGMETRICS '04.

use std::collections::VecDeque;

use xsan_formats::ids::BlockKey;
use xsan_formats::policy::Priority;
use xsan_formats::units::PAGE_SIZE;

use super::engine::Store;
use super::operations::Operations;
use crate::io::DiskAction;

/// The cost of a page for each priority, in the order of `Priority::ALL`.
const COSTS: [u64; 3] = [16, 4, 1];
/// A priority competes for this long after its last operation.
const ACTIVE_NS: u64 = 1_000_000_000;
/// A priority that used less than its share can claim this much of it later.
const READ_CREDIT_MAX: u64 = 16 * 256;
const WRITE_CREDIT_MAX: u64 = 16 * 4096;
/// Reads in the kernel for a hard disk, and for an SSD.
const DEPTHS: [usize; 2] = [2, 32];
/// The pages that a hard disk and an SSD could read in the time of one more operation.
const OPERATION_PAGES: [u64; 2] = [256, 2];
/// With this many eighths of the journal taken, writes wait for their share.
const WRITE_EIGHTHS: usize = 5;

/// The weighted work of each priority.
#[derive(Debug, Default)]
struct Work {
    done: [u64; 3],
    active_until_ns: [u64; 3],
}

impl Work {
    fn note(&mut self, priority: Priority, now_ns: u64) {
        self.active_until_ns[priority as usize] = now_ns + ACTIVE_NS;
    }

    fn charge(&mut self, priority: Priority, pages: u64, credit_max: u64) {
        self.done[priority as usize] += pages * COSTS[priority as usize];
        let least = self.done[priority as usize].saturating_sub(credit_max);
        self.done = self.done.map(|done| done.max(least));
    }

    /// The work of the other active priorities.
    fn rivals(&self, priority: Priority, now_ns: u64) -> impl Iterator<Item = u64> {
        let is_rival =
            move |other: &usize| *other != priority as usize && self.active_until_ns[*other] > now_ns;
        (0..3).filter(is_rival).map(|other| self.done[other])
    }
}

#[derive(Debug, Default)]
pub struct Shares {
    reads: Work,
    writes: Work,
    waiting: [VecDeque<DiskAction>; 3],
    /// Reads that have left `waiting`.
    in_flight: usize,
}

impl Shares {
    pub fn discard_waiting(&mut self) {
        self.waiting = Default::default();
    }

    pub const fn on_read(&mut self) {
        self.in_flight -= 1;
    }

    /// Queues a read of the capacity device. Its completion must call `on_read`.
    pub fn queue_read(&mut self, priority: Priority, read: DiskAction, now_ns: u64) {
        self.reads.note(priority, now_ns);
        self.waiting[priority as usize].push_back(read);
    }

    /// Submits the queued reads whose turn has come.
    pub(super) fn issue_reads(&mut self, operations: &mut Operations, is_rotational: bool, now_ns: u64) {
        let media = usize::from(!is_rotational);
        loop {
            let waiting =
                Priority::ALL.into_iter().rev().filter(|one| !self.waiting[*one as usize].is_empty());
            let Some(priority) = waiting.min_by_key(|one| self.reads.done[*one as usize]) else { return };
            if self.in_flight >= DEPTHS[media] && self.reads.rivals(priority, now_ns).next().is_some() {
                return;
            }
            let read = self.waiting[priority as usize].pop_front().expect("it was found above");
            let DiskAction::Read { buffer, .. } = &read else { unreachable!("only reads wait") };
            let pages = OPERATION_PAGES[media] + (buffer.len() / PAGE_SIZE) as u64;
            self.reads.note(priority, now_ns);
            self.reads.charge(priority, pages, READ_CREDIT_MAX.max(2 * COSTS[0] * pages));
            self.in_flight += 1;
            operations.submit(read);
        }
    }

    pub fn charge_write(&mut self, priority: Priority, pages: u16, now_ns: u64) {
        self.writes.note(priority, now_ns);
        self.writes.charge(priority, pages.into(), WRITE_CREDIT_MAX);
    }

    /// Whether the priority has written more than its share, while another one competes.
    fn is_ahead(&self, priority: Priority, now_ns: u64) -> bool {
        let own = self.writes.done[priority as usize];
        self.writes.rivals(priority, now_ns).any(|done| done + WRITE_CREDIT_MAX / 2 < own)
    }
}

impl Store {
    /// Whether a write must leave the rest of the journal to priorities that are behind.
    pub(super) fn exceeds_share(&self, key: BlockKey) -> bool {
        self.policies.has_priorities()
            && self.eighths_taken() >= WRITE_EIGHTHS
            && self.shares.is_ahead(self.policies.priority_of_write(key), self.now_ns)
    }
}

#[cfg(any(test, feature = "testing"))]
impl Shares {
    /// The reads that wait here, or are in flight.
    pub fn read_count(&self) -> usize {
        self.in_flight + self.waiting.iter().map(VecDeque::len).sum::<usize>()
    }
}
