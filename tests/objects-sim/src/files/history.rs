//! Everything that the clients have seen and done, and its check. It shares no code with the client.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::names::Floors;

/// The work of one owner of a file's lock.
#[derive(Default)]
pub struct Turn {
    pub inode: u64,
    /// The content that it has found, and then that after each change that it has begun. Empty: it has done nothing.
    pub contents: Vec<Vec<u8>>,
    /// The index of the last content that a sync has confirmed.
    pub synced: usize,
}

#[derive(Default)]
pub struct History {
    /// By the owner of the lock.
    pub turns: BTreeMap<u64, Turn>,
    /// The owners, in the order in which the service has granted their locks.
    grants: Vec<u64>,
    /// The records that clients have appended, each with whether a sync has confirmed it.
    pub appended: BTreeMap<u64, bool>,
    /// The file with these records, at the end.
    pub journal: Vec<u8>,
    pub floors: Rc<Floors>,
}

impl History {
    pub fn on_granted(&mut self, owner: u64) {
        if !self.grants.contains(&owner) {
            self.grants.push(owner);
        }
    }

    /// Panics at a violation.
    pub fn check(&self) {
        // After a failure, a file may have any mix of the contents since the last sync.
        let (empty, mut possible) = ([Vec::new()], BTreeMap::<u64, &[Vec<u8>]>::new());
        for (owner, turn) in self.grants.iter().map(|owner| (owner, &self.turns[owner])) {
            let Some(found) = turn.contents.first() else { continue };
            let earlier = possible.insert(turn.inode, &turn.contents[turn.synced..]).unwrap_or(&empty);
            let lengths: Vec<usize> = earlier.iter().map(Vec::len).collect();
            let is_between = lengths.iter().any(|one| *one <= found.len())
                && lengths.iter().any(|one| *one >= found.len());
            assert!(
                is_between,
                "owner {owner} finds {} bytes in inode {}, and not one of {lengths:?}",
                found.len(),
                turn.inode
            );
            let wrong = (0..found.len())
                .find(|at| earlier.iter().all(|content| content.get(*at) != Some(&found[*at])));
            assert_eq!(
                wrong, None,
                "owner {owner} finds a byte in inode {} that is lost, late or foreign",
                turn.inode
            );
        }
        let (records, rest) = self.journal.as_chunks();
        let mut found = BTreeSet::new();
        for record in records.iter().map(|bytes| u64::from_le_bytes(*bytes)) {
            assert!(
                self.appended.contains_key(&record) && found.insert(record),
                "record {record} is unknown or doubled"
            );
        }
        let lost = self.appended.iter().find(|(record, is_synced)| **is_synced && !found.contains(record));
        assert_eq!((lost, rest.len()), (None, 0), "an appended record is lost");
    }
}
