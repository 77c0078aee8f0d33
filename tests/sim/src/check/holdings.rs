//! The stubs and fragments of one store, with the changes that a power loss could take back.
//!
//! The simulator looks at the store's index after each turn, and notes each change with the *mark* of the journal's
//! device: the number of its writes so far. A change is stable once the device has flushed that many writes.
//! So stability is a fact of the simulated device here, and no belief of the code under test.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use xsan_formats::ids::{BlockKey, Epoch, GroupId, Seq, Version};

/// The name of a stub and of its fragments: block, unit, and the version of the write.
pub type Name = (BlockKey, u8, Version);

#[derive(Default)]
pub struct Holdings {
    pub replicas: BTreeMap<GroupId, Replica>,
    /// By group and position. Each fragment has the mark at which it appeared.
    pub fragments: BTreeMap<(GroupId, u8), BTreeMap<Name, u64>>,
}

#[derive(Default)]
pub struct Replica {
    stubs: BTreeSet<Name>,
    /// Stubs that were replaced, each with the mark of that change.
    replaced: Vec<(Name, u64)>,
    pub applied: Seq,
    /// The newest entry that this replica, as the primary of an epoch, counts as flushed by all members.
    pub claim: Option<(Epoch, Seq)>,
    /// The newest entry that the device has written.
    written: Seq,
    /// The newest entry that the device has flushed.
    stable: Seq,
    /// The values that `written` had since, each with its mark.
    marks: VecDeque<(Seq, u64)>,
}

impl Replica {
    /// Notes that the device had the entries up to `written` at `mark`, and has flushed up to the mark `flushed`.
    pub fn on_journal(&mut self, written: Seq, mark: u64, flushed: u64) {
        if written != self.written {
            // A reset takes entries back.
            self.marks.retain(|(seq, _)| *seq < written);
            self.marks.push_back((written, mark));
            (self.written, self.stable) = (written, self.stable.min(written));
        }
        while let Some((seq, _)) = self.marks.pop_front_if(|(_, mark)| *mark <= flushed) {
            self.stable = seq;
        }
        self.replaced.retain(|(_, mark)| *mark > flushed);
    }

    /// The mark that makes an entry stable. `None`: the device does not have the entry.
    pub fn mark_of(&self, seq: Seq) -> Option<u64> {
        let marks = [(self.stable, 0)].into_iter().chain(self.marks.iter().copied());
        marks.into_iter().find(|(written, _)| *written >= seq).map(|(_, mark)| mark)
    }

    /// Notes the stubs in the index at `mark`, when the entries up to `applied` are in it.
    pub fn on_index(&mut self, stubs: BTreeSet<Name>, applied: Seq, mark: u64) {
        // Any of the new entries may have replaced a stub, so the first one counts. Without one, it was a push.
        let mark = self.mark_of(self.applied.next()).filter(|_| applied > self.applied).unwrap_or(mark);
        self.replaced.extend(self.stubs.difference(&stubs).map(|name| (*name, mark)));
        (self.stubs, self.applied) = (stubs, applied);
    }

    /// The stubs that the replica could have after a power loss.
    pub fn possible_stubs(&self, flushed: u64) -> impl Iterator<Item = &Name> {
        // A stable entry that is not applied yet may have replaced any stub in the index.
        let is_known = self.mark_of(self.applied.next()).is_none_or(|mark| mark > flushed);
        let replaced = self.replaced.iter().filter(move |(_, mark)| *mark > flushed).map(|(name, _)| name);
        self.stubs.iter().filter(move |_| is_known).chain(replaced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_stub_can_return_until_the_device_has_flushed_the_entry() {
        let name = (BlockKey::default(), 0, Version::new(Epoch(1), Seq(1)));
        let counts = |replica: &Replica| [19, 20].map(|flushed| replica.possible_stubs(flushed).count());
        let mut replica = Replica::default();
        replica.on_journal(Seq(2), 10, 10);
        replica.on_index([name].into(), Seq(2), 10);
        assert_eq!(counts(&replica), [1, 1]);
        replica.on_journal(Seq(3), 20, 10);
        assert_eq!(counts(&replica), [1, 0]);
        replica.on_index([].into(), Seq(3), 30);
        assert_eq!(counts(&replica), [1, 0]);
    }
}
