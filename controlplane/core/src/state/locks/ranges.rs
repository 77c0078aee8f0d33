//! Locks of byte ranges of one file, with the rules of POSIX.
//!
//! Used by `state::locks`. Knows no node and no volume.
//!
//! Invariants
//! - Locks of one holder never overlap. Neighbours of the same kind are one lock.
//! - Locks of different holders overlap only if both are shared.

use xsan_formats::ids::NodeId;

/// The open file, or the program, that has a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holder {
    pub node: NodeId,
    pub owner: u64,
}

/// Locked bytes, from `start` to `end`, with both of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lock {
    pub holder: Holder,
    pub start: u64,
    pub end: u64,
    pub is_exclusive: bool,
}

impl Lock {
    const fn overlaps(&self, other: &Self) -> bool {
        self.start <= other.end && other.start <= self.end
    }

    /// Whether both together are one range without a hole.
    const fn touches(&self, other: &Self) -> bool {
        self.start <= other.end.saturating_add(1) && other.start <= self.end.saturating_add(1)
    }

    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.holder != other.holder && self.overlaps(other) && (self.is_exclusive || other.is_exclusive)
    }

    /// Adds the parts of this lock that are outside of `range`.
    fn cut(&self, range: &Self, parts: &mut Vec<Self>) {
        if self.start < range.start {
            parts.push(Self { end: self.end.min(range.start - 1), ..*self });
        }
        if self.end > range.end {
            parts.push(Self { start: self.start.max(range.end + 1), ..*self });
        }
    }
}

/// Adds a lock. Earlier locks of its holder end in this range.
pub fn with(locks: &[Lock], new: Lock) -> Vec<Lock> {
    let (mut changed, mut whole) = (Vec::with_capacity(locks.len() + 2), new);
    for lock in locks {
        if lock.holder != new.holder {
            changed.push(*lock);
        } else if lock.is_exclusive == new.is_exclusive && lock.touches(&new) {
            (whole.start, whole.end) = (whole.start.min(lock.start), whole.end.max(lock.end));
        } else {
            lock.cut(&new, &mut changed);
        }
    }
    changed.push(whole);
    changed
}

/// Returns the locks after their holder has unlocked the bytes of `range`.
pub fn without(locks: &[Lock], range: &Lock) -> Vec<Lock> {
    let mut changed = Vec::with_capacity(locks.len() + 1);
    for lock in locks {
        if lock.holder == range.holder { lock.cut(range, &mut changed) } else { changed.push(*lock) }
    }
    changed
}

/// Whether the locks of one file keep the invariants above.
pub fn are_valid(locks: &[Lock]) -> bool {
    let collide = |a: &Lock, b: &Lock| match a.holder == b.holder {
        true => a.overlaps(b) || a.is_exclusive == b.is_exclusive && a.touches(b),
        false => a.conflicts_with(b),
    };
    let is_valid = |(index, lock): (usize, &Lock)| {
        lock.start <= lock.end && !locks[..index].iter().any(|other| collide(lock, other))
    };
    locks.iter().enumerate().all(is_valid)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(owner: u64, start: u64, end: u64, is_exclusive: bool) -> Lock {
        Lock { holder: Holder { node: NodeId(1), owner }, start, end, is_exclusive }
    }

    /// The ranges of an owner, in order.
    fn of(locks: &[Lock], owner: u64) -> Vec<(u64, u64, bool)> {
        let own = locks.iter().filter(|lock| lock.holder.owner == owner);
        let mut ranges: Vec<_> = own.map(|lock| (lock.start, lock.end, lock.is_exclusive)).collect();
        ranges.sort_unstable();
        ranges
    }

    #[test]
    fn neighbours_of_one_kind_are_one_lock() {
        let mut locks = vec![lock(2, 0, 99, false)];
        for at in [100, 102, 104] {
            locks = with(&locks, lock(1, at, at, false));
        }
        assert_eq!(of(&locks, 1), [(100, 100, false), (102, 102, false), (104, 104, false)]);
        locks = with(&locks, lock(1, 101, 103, false));
        assert_eq!(of(&locks, 1), [(100, 104, false)]);
        locks = with(&locks, lock(1, 105, u64::MAX, true));
        assert_eq!(of(&locks, 1), [(100, 104, false), (105, u64::MAX, true)], "the kinds differ");
        assert_eq!(of(&locks, 2), [(0, 99, false)]);
    }

    #[test]
    fn a_lock_replaces_the_middle_of_another() {
        let locks = with(&[lock(1, 0, 9, true)], lock(1, 3, 5, false));
        assert_eq!(of(&locks, 1), [(0, 2, true), (3, 5, false), (6, 9, true)]);
        let locks = with(&locks, lock(1, 0, u64::MAX, true));
        assert_eq!(of(&locks, 1), [(0, u64::MAX, true)]);
    }

    #[test]
    fn an_unlock_leaves_the_ends() {
        let locks = [lock(1, 0, u64::MAX, false), lock(2, 0, u64::MAX, false)];
        let locks = without(&locks, &lock(1, 7, 7, false));
        assert_eq!(of(&locks, 1), [(0, 6, false), (8, u64::MAX, false)]);
        assert_eq!(of(&locks, 2), [(0, u64::MAX, false)]);
        assert_eq!(of(&without(&locks, &lock(1, 0, u64::MAX, false)), 1), []);
    }

    #[test]
    fn only_shared_locks_of_others_may_overlap() {
        let (shared, exclusive) = (lock(1, 5, 9, false), lock(1, 5, 9, true));
        assert!(!shared.conflicts_with(&lock(2, 0, 5, false)));
        assert!(
            shared.conflicts_with(&lock(2, 9, 9, true)) && exclusive.conflicts_with(&lock(2, 0, 5, false))
        );
        assert!(
            !exclusive.conflicts_with(&lock(2, 0, 4, true))
                && !exclusive.conflicts_with(&lock(2, 10, 10, true))
        );
        assert!(!exclusive.conflicts_with(&lock(1, 0, 100, true)), "a holder never refuses itself");
    }

    /// Compares random changes with a table that has the kind of lock of each byte.
    #[test]
    fn every_byte_has_the_lock_that_was_taken_last() {
        let (mut locks, mut bytes, mut seed) = (Vec::new(), [None; 24], 1u64);
        for _ in 0..4000 {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let (from, to) = ((seed >> 33) % 24, (seed >> 40) % 24);
            let range = lock(1, from.min(to), from.max(to), seed >> 63 == 1);
            let is_unlock = (seed >> 50).is_multiple_of(3);
            locks = if is_unlock { without(&locks, &range) } else { with(&locks, range) };
            bytes[range.start as usize..=range.end as usize].fill((!is_unlock).then_some(range.is_exclusive));
            let mut expected: Vec<(u64, u64, bool)> = Vec::new();
            for (at, kind) in (0..).zip(bytes) {
                match (expected.last_mut(), kind) {
                    (Some((_, end, last)), Some(kind)) if *end + 1 == at && *last == kind => *end = at,
                    (_, Some(kind)) => expected.push((at, at, kind)),
                    (_, None) => {}
                }
            }
            assert_eq!(of(&locks, 1), expected);
        }
    }
}
