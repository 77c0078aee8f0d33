//! Lag: how long a replica has been missing entries that it should have.
//!
//! - `replica` measures its journal against the entries that it received.
//! - `primary` measures a learner against the acknowledged entries.

use xsan_formats::ids::Seq;

/// The newest entry that was wanted when the lag began, and that time. `None`: no entry is missing.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lag(Option<(Seq, u64)>);

impl Lag {
    /// A replica is late when it misses an entry for this long.
    const LATE_NS: u64 = 500_000_000;

    /// Compares the newest entry that the replica has with the newest one that it should have.
    /// `wanted` may be smaller than before, because entries can be withdrawn.
    pub fn watch(&mut self, has: Seq, wanted: Seq, now_ns: u64) {
        if self.0.is_none_or(|(seq, _)| has >= seq.min(wanted)) {
            self.0 = (has < wanted).then_some((wanted, now_ns));
        }
    }

    pub fn is_late(&self, now_ns: u64) -> bool {
        self.0.is_some_and(|(_, since_ns)| now_ns >= since_ns + Self::LATE_NS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_is_late_until_the_missing_entry_arrives_or_is_withdrawn() {
        let mut lag = Lag::default();
        let mut watch = |has: u64, wanted: u64, now_ms: u64| {
            lag.watch(Seq(has), Seq(wanted), now_ms * 1_000_000);
            lag.is_late(now_ms * 1_000_000)
        };
        assert!(!watch(5, 9, 0));
        // Only the entry that was wanted first counts, so steady progress is never late.
        assert!(!watch(8, 20, 499));
        assert!(watch(8, 20, 500));
        assert!(!watch(9, 30, 501));
        assert!(!watch(29, 40, 1000));
        assert!(watch(29, 40, 1001));
        // The missing entries were withdrawn.
        assert!(!watch(29, 29, 1002));
        assert!(!watch(29, 40, 1003));
        assert!(watch(29, 41, 1503));
    }
}
