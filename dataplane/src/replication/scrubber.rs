//! Scrubber: which groups a shard scrubs, how fast, and the outcomes that the control plane has not taken yet.
//!
//! The control plane orders scrubs; the shard carries out one at a time (`primary::scrub`).
//! A scrub reads at the ordered rate, less beside busy clients (`pace`), and not at all beside a resync.

use xsan_formats::ids::{GroupId, Lineage};

/// Unused rate is kept for this long.
const BURST_NS: u64 = 40_000_000;
/// Most outcomes that wait for the control plane. At this limit, no further scrub starts.
const OUTCOMES_MAX: usize = 64;

/// A group that is to be scrubbed, if this shard leads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubOrder {
    pub group: GroupId,
    /// Read and verify all data, instead of comparing versions only.
    pub deep: bool,
    /// Distinguishes this order from earlier orders for the group.
    pub number: u64,
}

/// Findings of a scrub so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubFindings {
    pub blocks: u64,
    /// Bytes read and verified at the primary.
    pub bytes: u64,
    /// Pages, of any replica, that did not match their checksum.
    pub damaged_pages: u64,
    pub repaired_pages: u64,
    /// Damaged pages without a good copy on any replica.
    pub lost_pages: u64,
    /// The lowest and the highest lineage with lost pages, if all these are cold.
    pub lost_lineages: Option<(Lineage, Lineage)>,
    /// Units whose version or content differs between replicas, although their state must be the same.
    pub differences: u64,
    /// Replicas that are proposed to be rebuilt.
    pub rebuilt_replicas: u64,
    /// Units that clients wrote during every check: their checksums were verified, but not compared.
    pub skipped_units: u64,
    /// Some fragments were not checked, because their keepers did not answer.
    pub is_partial: bool,
}

/// A scrub that has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubOutcome {
    pub order: ScrubOrder,
    pub findings: ScrubFindings,
}

/// A shard's report of its scrubs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrubStatus {
    pub running: Option<ScrubOutcome>,
    pub outcomes: Vec<ScrubOutcome>,
}

#[derive(Debug, Default)]
pub(super) struct Scrubber {
    bytes_per_second: u64,
    /// Bytes that may be read now; negative after a range that was larger than the rest.
    budget: i64,
    refilled_ns: u64,
    orders: Vec<ScrubOrder>,
    pub running: Option<ScrubOrder>,
    outcomes: Vec<ScrubOutcome>,
}

impl Scrubber {
    /// Replaces all orders. The outcome of an order that is not repeated is forgotten.
    pub fn set_orders(&mut self, bytes_per_second: u64, orders: Vec<ScrubOrder>) {
        self.bytes_per_second = bytes_per_second;
        self.outcomes.retain(|outcome| orders.contains(&outcome.order));
        self.orders = orders;
    }

    /// The orders without an outcome.
    pub fn open(&self) -> Vec<ScrubOrder> {
        if self.outcomes.len() >= OUTCOMES_MAX {
            return Vec::new();
        }
        let open = |order: &&ScrubOrder| self.outcomes.iter().all(|outcome| outcome.order != **order);
        self.orders.iter().filter(open).copied().collect()
    }

    pub fn is_wanted(&self, order: &ScrubOrder) -> bool {
        self.orders.contains(order)
    }

    pub fn is_idle(&self) -> bool {
        self.orders.is_empty()
    }

    pub fn outcomes(&self) -> &[ScrubOutcome] {
        &self.outcomes
    }

    /// The running scrub has ended.
    pub fn finish(&mut self, outcome: ScrubOutcome) {
        self.running = None;
        self.outcomes.push(outcome);
    }

    /// Time has passed. The budget does not grow while learners are brought up to date.
    pub fn refill(&mut self, now_ns: u64, resyncing: bool) {
        let passed_ns = now_ns.saturating_sub(self.refilled_ns).min(BURST_NS);
        self.refilled_ns = now_ns;
        let rate = if resyncing { 0 } else { self.bytes_per_second };
        let bytes =
            |ns: u64| i64::try_from(u128::from(rate) * u128::from(ns) / 1_000_000_000).unwrap_or(i64::MAX);
        self.budget = self.budget.saturating_add(bytes(passed_ns)).min(bytes(BURST_NS));
    }

    /// Takes bytes from the budget; `false` when it is used up.
    pub fn take(&mut self, bytes: u64) -> bool {
        let allowed = self.budget > 0;
        if allowed {
            self.budget -= i64::try_from(bytes).unwrap_or(i64::MAX);
        }
        allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    fn order(group: u32, number: u64) -> ScrubOrder {
        ScrubOrder { group: GroupId(group), deep: true, number }
    }

    /// Bytes read in so many ticks, in pieces of 128 KiB, when every tick reads as much as it may.
    fn read_in(scrubber: &mut Scrubber, ticks: u64, resyncing: bool) -> u64 {
        let mut read = 0;
        for _ in 0..ticks {
            let now_ns = scrubber.refilled_ns + 20 * MS;
            scrubber.refill(now_ns, resyncing);
            while scrubber.take(128 << 10) {
                read += 128 << 10;
            }
        }
        read
    }

    #[test]
    fn scrubs_keep_their_rate_and_stop_beside_a_resync() {
        let mut scrubber = Scrubber::default();
        scrubber.set_orders(50 << 20, vec![order(1, 1)]);
        scrubber.refill(1_000 * MS, false);
        // Half a second.
        let (quiet, allowed) = (read_in(&mut scrubber, 25, false), 25 << 20);
        assert!(quiet.abs_diff(allowed) <= 3 << 20, "{quiet}");
        assert_eq!(read_in(&mut scrubber, 25, true) / (1 << 20), 0, "nothing beside a resync");
        // An idle hour earns no burst.
        scrubber.refill(scrubber.refilled_ns + 3_600_000 * MS, false);
        assert!(read_in(&mut scrubber, 1, false) <= 4 << 20);
    }

    #[test]
    fn an_outcome_is_kept_while_its_order_stands() {
        let mut scrubber = Scrubber::default();
        scrubber.set_orders(1, vec![order(1, 1), order(2, 1)]);
        assert_eq!(scrubber.open(), [order(1, 1), order(2, 1)]);
        scrubber.finish(ScrubOutcome { order: order(1, 1), findings: ScrubFindings::default() });
        assert_eq!(scrubber.open(), [order(2, 1)]);
        scrubber.set_orders(1, vec![order(1, 1), order(2, 2)]);
        assert_eq!(scrubber.outcomes().len(), 1);
        assert!(!scrubber.is_wanted(&order(2, 1)));
        scrubber.set_orders(1, vec![order(1, 2)]);
        assert!(scrubber.outcomes().is_empty());
        assert_eq!(scrubber.open(), [order(1, 2)]);
        for number in 0..OUTCOMES_MAX as u64 {
            scrubber.finish(ScrubOutcome { order: order(9, number), findings: ScrubFindings::default() });
        }
        assert_eq!(scrubber.open(), [], "the control plane has taken no outcome");
    }
}
