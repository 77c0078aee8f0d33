//! Ages: when units were written, and after which time the policies let them cool.
//!
//! A member notes its newest version at intervals. So the version of a unit gives its age, and a write does nothing
//! for it. The notes are in memory only: after a restart, all data of this member counts as new.

use std::collections::BTreeMap;

use xsan_formats::ids::{Lineage, Version};
use xsan_formats::map::ClusterMap;

/// With more notes, the old ones are thinned out.
const NOTES_MAX: usize = 160;
/// Above this fill level, each further percent halves the time after which data cools.
const EARLY_PERCENT: u32 = 70;
const AFTER_NS_MIN: u64 = 1_000_000_000;

/// Times, each with the newest version that the group had then. Both ascend.
#[derive(Debug, Default)]
pub(super) struct Notes(Vec<(u64, Version)>);

impl Notes {
    pub fn note(&mut self, now_ns: u64, last: Version) {
        if self.0.last().is_some_and(|(_, noted)| last <= *noted) {
            return;
        }
        if self.0.len() >= NOTES_MAX {
            // Without a note, its versions get the time of the next one. That may cost a quarter of their age.
            let mut kept: Vec<(u64, Version)> = Vec::with_capacity(NOTES_MAX);
            for note in self.0.drain(..) {
                if matches!(kept[..], [.., (before_ns, _), _] if note.0 - before_ns <= (now_ns - note.0) / 4)
                {
                    kept.pop();
                }
                kept.push(note);
            }
            self.0 = kept;
        }
        self.0.push((now_ns, last));
    }

    /// The newest version that surely has this age.
    pub fn older_than(&self, age_ns: u64, now_ns: u64) -> Version {
        let old = self.0.partition_point(|(at_ns, _)| at_ns.saturating_add(age_ns) <= now_ns);
        self.0[..old].last().map_or(Version::ZERO, |(_, version)| *version)
    }
}

/// The time after which data cools in a store with this fill level.
pub(super) fn shortened(after_ns: u64, fill_percent: u32) -> u64 {
    (after_ns >> fill_percent.clamp(EARLY_PERCENT, 100).saturating_sub(EARLY_PERCENT))
        .max(AFTER_NS_MIN.min(after_ns))
}

/// The time after which the data of each lineage cools.
#[derive(Debug, Default)]
pub(super) struct Delays {
    map: ClusterMap,
    after_ns: BTreeMap<Lineage, u64>,
    /// The shortest of all. `None`: nothing cools.
    pub shortest_ns: Option<u64>,
}

impl Delays {
    /// Takes over a newer map. Returns whether a time has changed.
    pub fn update(&mut self, map: &ClusterMap) -> bool {
        let before = std::mem::replace(&mut self.map, map.clone());
        let changed =
            map.volumes.changes_since(&before.volumes).flat_map(|(old, new)| old.into_iter().chain(new));
        let mut lineages =
            Vec::from_iter(changed.filter(|volume| volume.cold_after_ms != 0).map(|volume| volume.lineage));
        lineages.sort_unstable();
        lineages.dedup();
        let mut has_changed = false;
        for lineage in lineages {
            // Clones share data, so the longest time counts.
            let after_ms = map.volumes.writable_of(lineage).map(|volume| volume.cold_after_ms).max();
            let after_ns = after_ms.filter(|ms| *ms != 0).map(|ms| ms.saturating_mul(1_000_000));
            has_changed |= self.after_ns.remove(&lineage) != after_ns;
            self.after_ns.extend(after_ns.map(|ns| (lineage, ns)));
        }
        if has_changed {
            self.shortest_ns = self.after_ns.values().copied().min();
        }
        has_changed
    }

    /// `None`: the blocks with this lineage never cool.
    pub fn after_ns(&self, lineage: Lineage) -> Option<u64> {
        self.after_ns.get(&self.map.copied_from(lineage).unwrap_or(lineage)).copied()
    }
}

#[cfg(test)]
mod tests {
    use xsan_formats::ids::{Epoch, Seq};

    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn few_notes_give_every_age_and_never_too_high_a_one() {
        let (mut notes, end) = (Notes::default(), 200_000);
        (1..=end).for_each(|second| notes.note(second * SECOND, Version::new(Epoch(1), Seq(second))));
        assert!(notes.0.len() <= NOTES_MAX);
        for age in [1, 60, 3600, 86_400] {
            let found = end - notes.older_than(age * SECOND, end * SECOND).seq.0;
            assert!((age..=age + age / 4).contains(&found), "{found} for {age}");
        }
    }

    #[test]
    fn data_cools_sooner_in_a_filling_store() {
        let seconds = [0, 70, 72, 85, 140].map(|percent| shortened(3600 * SECOND, percent) / SECOND);
        assert_eq!(seconds, [3600, 3600, 900, 1, 1]);
    }
}
