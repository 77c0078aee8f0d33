//! The invariants of the sessions in memory.

use std::time::Duration;

use super::{Sessions, Stage};
use crate::proto;
use crate::tables::position_of;

impl Sessions {
    /// The records, as the database must have them.
    pub fn records(&self) -> impl Iterator<Item = (u64, &proto::Session)> {
        self.all.iter().map(|(id, session)| (*id, &session.record))
    }

    /// Panics at a violation. `position` is that of the last transaction.
    pub fn check_invariants(&self, position: u64, now: Duration) {
        for (id, session) in &self.all {
            assert!(position_of(*id) <= position, "no transaction has opened session {id}");
            assert!(session.heard <= now, "session {id} was heard in the future");
            // A later confirmation would release the contents of deletions that the gateway does not know.
            assert!(session.confirmed <= position, "session {id} has confirmed a future position");
            let is_live = session.stage == Stage::Live;
            assert_ne!(is_live, session.record.is_ending, "the stage of session {id} contradicts its record");
            assert!(!(is_live && session.is_evicted), "session {id} is evicted and lives");
            if let Stage::Ending(ending) = session.stage {
                assert!(ending <= position, "session {id} waits for a transaction that does not exist");
            }
            for ((_, owner), (lock, _)) in &session.wanted {
                assert_eq!((lock.session, lock.owner), (*id, *owner), "a wanted lock has another owner");
            }
        }
    }
}
