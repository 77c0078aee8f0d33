//! The time of an object store: that of most voters, so that no single wrong clock deletes anything early.
//!
//! A new service does not know that time yet, and writes do not wait for it. They get the time of its node,
//! and a record names their positions. Their ages count from the first answer of the voters, at the earliest.
//!
//! Invariants
//! - An age begins no earlier than `CLOCK_SLACK_MS` before a time that most voters had not passed at the write.
//! - An age ends only at a time that most voters have reached.

use std::time::Duration;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::proto::Clocks;

use super::Cluster;
use crate::error::Fault;
use crate::keys::{self, Key, UNCONFIRMED};
use crate::limits::CLOCK_SLACK_MS;
use crate::proto::Unconfirmed;
use crate::tables::{Transaction, position_of};

/// An answer of the voters.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    pub clocks: Clocks,
    /// By the clock that never jumps.
    pub arrived: Duration,
}

impl Reading {
    /// The clocks of the voters at a later time.
    pub const fn at(self, now: Duration) -> Clocks {
        let ms = now.saturating_sub(self.arrived).as_millis() as u64;
        Clocks {
            reached_unix_ms: self.clocks.reached_unix_ms + ms,
            unpassed_unix_ms: self.clocks.unpassed_unix_ms + ms,
        }
    }

    /// Whether a later answer is vague, and does not contradict this one. So it is while one voter is down and another is wrong.
    pub fn outweighs(self, later: Self) -> bool {
        let (own, Clocks { reached_unix_ms, unpassed_unix_ms }) = (self.at(later.arrived), later.clocks);
        let is_precise = |one: Clocks| one.unpassed_unix_ms <= one.reached_unix_ms + CLOCK_SLACK_MS;
        let bounds = reached_unix_ms.saturating_sub(CLOCK_SLACK_MS)..=unpassed_unix_ms + CLOCK_SLACK_MS;
        is_precise(own) && !is_precise(later.clocks) && bounds.contains(&own.reached_unix_ms)
    }
}

fn open_key() -> Key {
    keys::with(UNCONFIRMED, u64::MAX)
}

impl Cluster {
    /// The time for a change. The node's own one is preferred, because an answer of the voters is a little old.
    pub fn stamp_unix_ms(self, own_unix_ms: u64) -> u64 {
        let agreed = self.clocks.map(|clocks| clocks.unpassed_unix_ms);
        agreed.filter(|agreed| agreed.abs_diff(own_unix_ms) > CLOCK_SLACK_MS).unwrap_or(own_unix_ms)
    }

    /// Whether most voters are known to have reached a time.
    pub fn has_reached(self, unix_ms: u64) -> bool {
        self.clocks.is_some_and(|clocks| unix_ms <= clocks.reached_unix_ms)
    }

    /// Whether the time of a change needs a record.
    pub(super) fn is_unconfirmed(self) -> bool {
        self.clocks.is_none() && self.level >= FeatureLevel::SAFE_DEFAULTS
    }

    /// The transaction makes a value or an upload, with the present time.
    pub(super) fn on_stamped(self, txn: &mut Transaction) -> Result<(), Fault> {
        if self.is_unconfirmed() && txn.get::<Unconfirmed>(&open_key())?.is_none() {
            txn.put(open_key(), &Unconfirmed { first_position: txn.position(), ended_unix_ms: None });
        }
        Ok(())
    }

    /// Ends the open record, also that of a predecessor, once the voters have answered.
    pub fn confirm(self, txn: &mut Transaction) -> Result<(), Fault> {
        if let Some(clocks) = self.clocks
            && let Some(open) = txn.get::<Unconfirmed>(&open_key())?
        {
            let ended = Unconfirmed { ended_unix_ms: Some(clocks.unpassed_unix_ms), ..open };
            txn.delete(open_key());
            txn.put(keys::with(UNCONFIRMED, txn.position()), &ended);
        }
        Ok(())
    }
}

/// The earliest time from which the value or upload with this id ages. 0: its own time holds. `None`: it does not age yet.
pub(super) fn earliest_unix_ms(txn: &Transaction, id: u64) -> Result<Option<u64>, Fault> {
    let position = position_of(id);
    let next = txn.first::<Unconfirmed>(UNCONFIRMED, &keys::with(UNCONFIRMED, position))?;
    Ok(next.filter(|(_, one)| one.first_position <= position).map_or(Some(0), |(_, one)| one.ended_unix_ms))
}
