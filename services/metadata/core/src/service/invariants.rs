//! The checks of a service's invariants. The simulators and the tests call them; xsan-meta does not.

#[cfg(test)]
mod tests;

use super::{Answer, Now, Service};
use crate::check::{Report, check_service};
use crate::error::Fault;
use crate::limits::LEASE;
use crate::tables::position_of;

impl<C> Service<C> {
    /// Checks the state in memory. It is cheap enough for a call after every step.
    ///
    /// # Panics
    /// An invariant is broken.
    pub fn check_invariants(&self, now: Now) -> Result<(), Fault> {
        let (now, position) = (now.boot, self.tables.position());
        self.log.check_invariants();
        assert_eq!(self.log.last_position(), position, "the log and the tables have different transactions");
        self.sessions.check_invariants(position, now);

        let (begin, checkpoint) = (self.log.begin(), self.checkpoint.1);
        assert!((begin..=self.log.end()).contains(&checkpoint), "the checkpoint lies outside of the log");
        assert!(
            self.tables.is_frozen() || begin == checkpoint,
            "the log keeps records that the database has"
        );

        assert!(self.lease_end <= now + LEASE, "the lease is too long");
        let is_idle = self.waiting.is_empty() && self.parked.is_empty();
        assert!(
            is_idle || now >= self.serves_from,
            "a request was carried out during the predecessor's lease"
        );
        assert!(
            self.parked.is_sorted_by_key(|parked| parked.arrived),
            "the parked requests are out of order"
        );
        assert!(self.waiting.is_sorted_by_key(|one| one.arrived), "the answers are out of order");
        for one in &self.waiting {
            assert!(one.position <= position, "an answer waits for a transaction that does not exist");
            let shown = shown_position(&one.answer);
            // A checkpoint may be ahead of the log.
            let is_covered =
                shown <= one.position.max(self.log.position()) || shown <= self.tables.stored_position()?;
            assert!(is_covered, "an answer shows transaction {shown}, and does not wait for it");
        }
        Ok(())
    }

    /// Checks all records, with the changes since the last checkpoint. Its time grows with their number.
    pub fn check_records(&self) -> Result<Report, Fault> {
        check_service(&self.tables.begin(), &self.sessions)
    }
}

/// The newest transaction that an answer reveals through an id or a version.
fn shown_position(answer: &Answer) -> u64 {
    let position = match answer {
        Answer::Opened(opened) => Some(position_of(opened.session)),
        Answer::Upload(upload) => Some(position_of(upload.id)),
        Answer::Stored(stored) => stored.value.as_ref().map(|value| position_of(value.id)),
        Answer::Found(found) => found.value.as_ref().map(|value| position_of(value.id)),
        Answer::Inode(inode) => Some(inode.version),
        Answer::Content(content) => content.inode.as_ref().map(|inode| inode.version),
        _ => None,
    };
    position.unwrap_or(0)
}
