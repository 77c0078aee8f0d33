//! A simple model of a store: for each group, the list of its records in journal order.
//!
//! A crash may cut the list after the durable records, or after the flushed ones if the power failed.
//! Recovery may apply only entries that were acknowledged.

use std::collections::{BTreeMap, HashMap};

use xsan_formats::ids::{BlockKey, GroupId, Layer, Seq, Version};
use xsan_formats::units::PageRange;

use super::rig::{self, Rig, data, has_content};
use crate::store::{Entry, GroupTail, ReadError, StoreView};

pub const GROUPS: u32 = 3;
pub const KEYS: u32 = 3;
/// Number of pages that the tests use in each block.
pub const PAGES: u16 = 256;

/// One of the `KEYS` blocks of each group. They are layers of one index, as in a volume with snapshots.
pub fn key(number: u32) -> BlockKey {
    BlockKey { layer: Layer(number), ..rig::key(0) }
}

#[derive(Clone, Debug)]
pub enum Event {
    Entry {
        version: Version,
        key: BlockKey,
        pages: PageRange,
        /// First content number; 0 writes zeroes.
        content: u64,
        previous: (Version, Version),
    },
    Push {
        token: u64,
        key: BlockKey,
        unit: u8,
        version: Version,
        /// Entries up to this seq were acknowledged.
        as_of: Seq,
        content: u64,
    },
    Reset {
        last: Version,
        applied: Seq,
    },
}

impl Event {
    /// Whether `entry` is exactly the entry that was appended.
    fn is(&self, entry: &Entry) -> bool {
        let Self::Entry { version, key, pages, content, previous } = self else { return false };
        let same_data = entry.data.as_ref().map_or(*content == 0, |found| {
            let appended = data(*content, pages.count);
            *content != 0 && found.bytes[..] == appended.bytes[..] && found.checksums == appended.checksums
        });
        (entry.version, entry.key, entry.pages) == (*version, *key, *pages)
            && (entry.previous_first, entry.previous_last) == *previous
            && same_data
    }
}

/// Content number of each page, and version of each unit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    pub pages: HashMap<(BlockKey, u16), u64>,
    pub versions: HashMap<(BlockKey, u8), Version>,
}

impl State {
    fn set(&mut self, key: BlockKey, pages: PageRange, content: u64) {
        for page in pages.pages() {
            if content == 0 {
                self.pages.remove(&(key, page));
            } else {
                self.pages.insert((key, page), content + u64::from(page - pages.first));
            }
        }
    }

    fn set_version(&mut self, key: BlockKey, unit: u8, version: Version) {
        if version == Version::ZERO {
            self.versions.remove(&(key, unit));
        } else {
            self.versions.insert((key, unit), version);
        }
    }

    pub fn version(&self, key: BlockKey, unit: u8) -> Version {
        self.versions.get(&(key, unit)).copied().unwrap_or(Version::ZERO)
    }

    pub fn apply(&mut self, event: &Event) {
        match event {
            Event::Entry { version, key, pages, content, previous } => {
                self.set(*key, *pages, *content);
                for unit in pages.units() {
                    let before = self.version(*key, unit);
                    let expected = if unit == pages.first_unit() { previous.0 } else { previous.1 };
                    let after = match (pages.covers_unit(unit), *content) {
                        (true, 0) => Version::ZERO,
                        (true, _) => *version,
                        (false, _)
                            if expected.is_partial()
                                && before
                                    == if expected == Version::ABSENT { Version::ZERO } else { expected } =>
                        {
                            let first = PageRange::of_unit(unit).first;
                            let stays = |page: &u16| {
                                expected.absent() >> page & 1 == 1 && !pages.contains(first + page)
                            };
                            version.with_absent((0..16).filter(stays).map(|page| 1 << page).sum())
                        }
                        // Zeroing part of an empty unit leaves it empty.
                        (false, 0) if before == expected && before == Version::ZERO => Version::ZERO,
                        (false, _) if before == expected && before != Version::UNKNOWN => *version,
                        (false, _) => Version::UNKNOWN,
                    };
                    self.set_version(*key, unit, after);
                }
            }
            Event::Push { key, unit, version, content, .. } => {
                self.set(*key, PageRange::of_unit(*unit), *content);
                self.set_version(*key, *unit, *version);
            }
            Event::Reset { .. } => {}
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Group {
    base: State,
    base_last: Version,
    pub log: Vec<Event>,
    /// Number of durable records, and number of records on stable media. Both are prefixes of `log`.
    pub durable: usize,
    pub flushed: usize,
    /// Newest acknowledged seq that the store knows.
    pub acked: Seq,
}

impl Group {
    fn last_of(&self, count: usize) -> Version {
        let ends = self.log[..count].iter().rev().find_map(|event| match event {
            Event::Entry { version, .. } => Some(*version),
            Event::Reset { last, .. } => Some(*last),
            Event::Push { .. } => None,
        });
        ends.unwrap_or(self.base_last)
    }

    pub fn last(&self) -> Version {
        self.last_of(self.log.len())
    }

    /// Newest seq that the first `count` records, or the destaged state, name as acknowledged.
    fn acked_min(&self, count: usize) -> Seq {
        let said = self.log[..count].iter().rev().find_map(|event| match event {
            Event::Push { as_of, .. } => Some(*as_of),
            Event::Reset { last, .. } => Some(last.seq),
            Event::Entry { .. } => None,
        });
        said.unwrap_or(self.base_last.seq)
    }

    /// Newest seq that could be known as acknowledged with the first `count` records.
    /// Only the time before the next reset counts, because a reset may take seqs back.
    fn acked_max(&self, count: usize) -> Seq {
        let at_reset = self.log[count..].iter().find_map(|event| match event {
            Event::Reset { applied, .. } => Some(*applied),
            Event::Entry { .. } | Event::Push { .. } => None,
        });
        at_reset.unwrap_or(self.acked)
    }

    /// Marks the oldest pending reset as durable, with everything before it.
    pub fn reset_is_durable(&mut self) {
        let mut later = self.log[self.durable..].iter();
        let reset = later.position(|event| matches!(event, Event::Reset { .. }));
        self.durable += reset.expect("the reset was appended") + 1;
    }

    pub fn last_durable(&self) -> Seq {
        self.last_of(self.durable).seq
    }

    /// Entries of the first `count` records that no later reset dropped.
    fn kept(&self, count: usize) -> Vec<Event> {
        let mut kept: Vec<Event> = Vec::new();
        // Entries since the last reset. The next reset drops only these, whatever seqs older entries have.
        let mut later: Vec<Event> = Vec::new();
        for event in &self.log[..count] {
            if let Event::Reset { applied, .. } = event {
                later
                    .retain(|event| !matches!(event, Event::Entry { version, .. } if version.seq > *applied));
                kept.append(&mut later);
                kept.push(event.clone());
            } else {
                later.push(event.clone());
            }
        }
        kept.append(&mut later);
        kept
    }

    /// State after the first `count` records, if entries up to `acked` are known as acknowledged.
    pub fn state(&self, count: usize, acked: Seq) -> State {
        let mut state = self.base.clone();
        self.split(count, acked).0.iter().for_each(|event| state.apply(event));
        state
    }

    /// Splits the first `count` records into applied records and pending entries.
    ///
    /// Records that survived the last reset are applied, whatever their seq is.
    fn split(&self, count: usize, acked: Seq) -> (Vec<Event>, Vec<Event>) {
        let kept = self.kept(count);
        let reset = kept.iter().rposition(|event| matches!(event, Event::Reset { .. }));
        let waits = |index: usize, event: &Event| {
            matches!(event, Event::Entry { version, .. } if version.seq > acked)
                && reset.is_none_or(|reset| index > reset)
        };
        let (mut applied, mut pending) = (Vec::new(), Vec::new());
        for (index, event) in kept.into_iter().enumerate() {
            if waits(index, &event) { pending.push(event) } else { applied.push(event) }
        }
        (applied, pending)
    }

    /// State with all records applied.
    pub fn head(&self) -> State {
        self.state(self.log.len(), Seq(u64::MAX))
    }

    /// Starts a new list after everything was destaged.
    pub fn rebase(&mut self) {
        self.base = self.head();
        self.base_last = self.last();
        self.log.clear();
        (self.durable, self.flushed) = (0, 0);
    }

    /// Whether an unacknowledged entry writes to this unit.
    pub fn has_pending_write(&self, block: BlockKey, unit: u8) -> bool {
        self.pending(self.log.len(), self.acked).iter().any(|event| {
            matches!(event, Event::Entry { key, pages, .. } if *key == block && pages.units().contains(&unit))
        })
    }

    fn pending(&self, count: usize, acked: Seq) -> Vec<Event> {
        self.split(count, acked).1
    }
}

/// Reads the state of one group from the store.
fn read_state(rig: &mut Rig, group: GroupId) -> State {
    let mut state = State::default();
    for index in 0..KEYS {
        let versions = rig.store.unit_versions(group, key(index));
        for (unit, version) in (0u8..).zip(versions) {
            state.set_version(key(index), unit, version);
            if index > 0 && version != Version::ZERO {
                let layers = rig.store.layers_with(
                    group,
                    key(0),
                    PageRange::of_unit(unit),
                    &mut (0..KEYS).rev().map(|index| key(index).layer),
                );
                assert!(layers.contains(&key(index).layer), "reads would skip unit {unit} of {}", key(index));
            }
        }
        let pages = PageRange::new(0, PAGES);
        let read = rig
            .read(group, key(index), pages)
            .unwrap_or_else(|error| panic!("the pages are intact, but reading failed: {}", brief(&error)));
        for (page, bytes) in pages.pages().zip(read.buffer.as_chunks::<4096>().0) {
            // The first word of a page encodes its content number. The other words must match it.
            let first = u64::from_le_bytes(bytes[..8].try_into().expect("8 bytes"));
            let content = first.wrapping_mul(0xf1de_83e1_9937_733d);
            assert!(has_content(bytes, content), "a page mixes two contents");
            state.set(key(index), PageRange::new(page, 1), content);
        }
    }
    state
}

fn brief(error: &ReadError) -> String {
    match error {
        ReadError::Damaged { damaged, .. } => format!("pages {damaged:?}"),
        ReadError::Failed => "the store has failed".to_owned(),
    }
}

#[derive(Clone, Default)]
pub struct Model {
    pub groups: BTreeMap<GroupId, Group>,
}

impl Model {
    pub fn new() -> Self {
        Self { groups: (0..GROUPS).map(|group| (GroupId(group), Group::default())).collect() }
    }

    pub fn check_all(&self, rig: &mut Rig) {
        for (group, model) in &self.groups {
            let expected = model.state(model.log.len(), model.acked);
            assert!(read_state(rig, *group) == expected, "group {group} differs from the model");
            let tail = GroupTail { last: model.last(), acked: model.acked };
            assert_eq!(rig.store.tail(*group), tail);
        }
    }

    /// Checks the recovered state and makes it the state of the model.
    pub fn recover(&mut self, rig: &mut Rig, power: bool) {
        assert!(!rig.recovered.damaged, "the store is intact");
        assert!(power || !rig.recovered.lost_end, "a kill loses no written record");
        for (group, model) in &mut self.groups {
            let found = rig.recovered.groups.iter().find(|found| found.group == *group);
            let tail = found.map(|found| found.tail).unwrap_or_default();
            let pending = found.map_or(Vec::new(), |found| found.pending.clone());
            for entry in &pending {
                assert_eq!(entry.group, *group);
                assert!(entry.acked <= tail.acked, "{} acknowledges up to {}", entry.version, entry.acked);
            }
            let least = if power { model.flushed } else { model.durable };
            let observed = read_state(rig, *group);
            let same_pending = |count: usize| {
                let expected = model.pending(count, tail.acked);
                expected.len() == pending.len()
                    && expected.iter().zip(&pending).all(|(event, entry)| event.is(entry))
            };
            let fits = |count: &usize| {
                model.last_of(*count) == tail.last
                    && (model.acked_min(*count)..=model.acked_max(*count)).contains(&tail.acked)
                    && tail.acked <= tail.last.seq
                    && same_pending(*count)
                    && model.state(*count, tail.acked) == observed
            };
            let count = (least..=model.log.len()).rev().find(fits);
            let Some(count) = count else {
                let (all, last) = (model.log.len(), model.last());
                for count in least..=all {
                    let state = model.state(count, tail.acked);
                    eprintln!(
                        "with {count} of {all}: last {}, acknowledged {} to {}, {} pending, {} as found",
                        model.last_of(count),
                        model.acked_min(count),
                        model.acked_max(count),
                        model.pending(count, tail.acked).len(),
                        if same_pending(count) { "all" } else { "not all" },
                    );
                    let differs = |name: String, found: bool| {
                        if found {
                            eprintln!("  {name}")
                        }
                    };
                    for (page, content) in &state.pages {
                        let other = observed.pages.get(page);
                        differs(
                            format!("{page:?} should be {content}, is {other:?}"),
                            other != Some(content),
                        );
                    }
                    for (page, content) in &observed.pages {
                        differs(format!("{page:?} is {content}"), !state.pages.contains_key(page));
                    }
                    for unit in state.versions.keys().chain(observed.versions.keys()) {
                        let (should, is) = (state.version(unit.0, unit.1), observed.version(unit.0, unit.1));
                        differs(format!("{unit:?} should be {should}, is {is}"), should != is);
                    }
                }
                for event in &model.log {
                    eprintln!("{event:?}");
                }
                panic!(
                    "group {group}: {tail:?} with {} pending matches no prefix {least}..={all} of the records up to {last}",
                    pending.len()
                );
            };
            model.log.truncate(count);
            (model.durable, model.flushed, model.acked) = (count, count, tail.acked);
        }
    }
}
