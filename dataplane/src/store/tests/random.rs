//! Random operations and crashes, checked against a model.

use std::ops::Range;

use xsan_formats::ids::{BlockKey, Epoch, GroupId, Layer, Seq, Version};
use xsan_formats::policy::Compression;
use xsan_formats::units::PageRange;

use super::model::{Event, GROUPS, KEYS, Model, PAGES, key};
use super::rig::{CLIENT, Features, Rig, data, pool};
use crate::store::{Entry, Record, StoreError, StoreEvent};

struct Run {
    rig: Rig,
    model: Model,
    content: u64,
    /// Flushes in progress, with the number of durable records of each group when they started.
    flushes: Vec<(u64, Vec<usize>)>,
    refused: u64,
    /// A group with few writes, whose entries wait long for their acknowledgement.
    slow_group: Option<GroupId>,
    /// Whether the run withdraws queued records, and lets resets lower the seqs of a group.
    withdraws_entries: bool,
    totals: Totals,
}

/// Shows that runs have reached the work that they are to test.
#[derive(Default)]
struct Totals {
    relogs: u32,
    packed_units: u64,
    cache_hits: u64,
    memory_hits: u64,
    discarded_bytes: u64,
    checksum_loads: u64,
}

impl Run {
    fn new(seed: u64, rig: Rig, totals: Totals) -> Self {
        let slow_group = seed.is_multiple_of(2).then_some(GroupId(1));
        let withdraws_entries = seed.is_multiple_of(4);
        let model = Model::new();
        Self {
            rig,
            model,
            content: 1,
            flushes: Vec::new(),
            refused: 0,
            slow_group,
            withdraws_entries,
            totals,
        }
    }

    fn group(&mut self) -> GroupId {
        GroupId(self.rig.random.below(u64::from(GROUPS)) as u32)
    }

    fn range(&mut self) -> PageRange {
        let random = &mut self.rig.random;
        let most = match random.below(10) {
            0 => u64::from(PAGES),
            1..=3 => 40,
            _ => 3,
        };
        let count = 1 + random.below(most) as u16;
        let first = random.below(u64::from(PAGES - count) + 1) as u16;
        // Many ranges are whole units.
        if random.chance(30) {
            let unit = PageRange::of_unit((first / 16) as u8);
            return PageRange::new(unit.first, count.next_multiple_of(16).min(PAGES - unit.first));
        }
        PageRange::new(first, count)
    }

    fn contents(&mut self, count: u16, zero_percent: u64) -> u64 {
        if self.rig.random.chance(zero_percent) {
            return 0;
        }
        let first = self.content;
        self.content += u64::from(count);
        first
    }

    fn append(&mut self, group: GroupId, record: Record, event: Event) {
        match self.rig.store.append(record) {
            Ok(()) => self.model.groups.get_mut(&group).unwrap().log.push(event),
            Err(refused) if refused.error == StoreError::JournalFull => {
                self.refused += 1;
                self.settle();
                for group in 0..GROUPS {
                    self.acknowledge(GroupId(group), 100);
                }
                self.rig.idle();
                self.update_model();
            }
            Err(refused) => panic!("{}", refused.error),
        }
    }

    fn write(&mut self) {
        let mut group = self.group();
        if self.slow_group == Some(group) && self.rig.random.chance(90) {
            group = GroupId(0);
        }
        let (block, pages) = (key(self.rig.random.below(u64::from(KEYS)) as u32), self.range());
        let content = self.contents(pages.count, 20);
        let model = &self.model.groups[&group];
        let head = model.head();
        let mut previous = (head.version(block, pages.first_unit()), head.version(block, pages.last_unit()));
        if self.rig.random.chance(10) {
            previous.0 = Version::new(Epoch(77), Seq(1));
        } else if self.rig.features.has_partial_units
            && block.layer != Layer(0)
            && previous.0 == Version::ZERO
            && content.is_multiple_of(2)
        {
            previous.0 = Version::ABSENT;
        }
        let last = model.last();
        let version = Version::new(Epoch(last.epoch.0.max(1)), last.seq.next());
        let entry = Entry {
            group,
            version,
            acked: model.acked,
            key: block,
            pages,
            data: (content != 0).then(|| data(content, pages.count)),
            previous_first: previous.0,
            previous_last: previous.1,
        };
        let event = Event::Entry { version, key: block, pages, content, previous };
        self.append(group, Record::Entry(entry), event);
    }

    fn push(&mut self) {
        let group = self.group();
        if self.slow_group == Some(group) && self.rig.random.chance(95) {
            return;
        }
        // A push waits for the acknowledgement of entries of its own unit only.
        if self.rig.random.one_in(2) {
            self.acknowledge(group, 100);
        }
        let (block, unit) =
            (key(self.rig.random.below(u64::from(KEYS)) as u32), self.rig.random.below(16) as u8);
        let model = &self.model.groups[&group];
        let as_of = model.acked;
        if model.has_pending_write(block, unit) {
            return;
        }
        let content = self.contents(16, 30);
        // Zeroes with a version are a whiteout.
        let is_absent = content == 0 && unit % 2 == 0;
        let version = if is_absent { Version::ZERO } else { Version::new(Epoch(9), Seq(self.content)) };
        let token = self.rig.token();
        let data = (content != 0).then(|| data(content, 16));
        let record =
            Record::Push { token, group, key: block, unit, version, as_of, data, lost: 0, stub_checksum: 0 };
        self.append(group, record, Event::Push { token, key: block, unit, version, as_of, content });
    }

    fn reset(&mut self) {
        let group = self.group();
        // A reset drops the entries that the store has not applied, so the store must name the applied ones.
        let tail = self.rig.store.tail(group);
        let last_seq = self.model.groups[&group].last().seq.0;
        // A reset may or may not drop an acknowledged entry that is not durable yet.
        // The test avoids this case.
        if tail.acked.0 != self.model.groups[&group].acked.0.min(last_seq) {
            return;
        }
        let mut seq = tail.acked.0 + self.rig.random.below(last_seq - tail.acked.0 + 3);
        if self.withdraws_entries && self.rig.random.chance(30) {
            seq = seq.saturating_sub(self.rig.random.below(8));
        }
        let last = Version::new(Epoch(tail.last.epoch.0 + 1), Seq(seq));
        self.append(group, Record::Reset { group, last }, Event::Reset { last, applied: tail.acked });
        let model = self.model.groups.get_mut(&group).unwrap();
        if matches!(model.log.last(), Some(Event::Reset { .. })) {
            model.acked = last.seq;
        }
    }

    /// Acknowledges `percent` percent of the unacknowledged entries.
    fn acknowledge(&mut self, group: GroupId, percent: u64) {
        let model = self.model.groups.get_mut(&group).unwrap();
        let open = model.last().seq.0 - model.acked.0.min(model.last().seq.0);
        let through = Seq(model.acked.0 + open * percent / 100);
        model.acked = model.acked.max(through);
        self.rig.store.apply(group, through);
    }

    fn withdraw(&mut self) {
        let group = self.group();
        let model = self.model.groups.get_mut(&group).unwrap();
        let Some(state) = self.rig.store.groups.get(&group) else { return };
        let queued = state.pending.iter().find(|entry| entry.position == 0);
        if queued.is_some_and(|entry| entry.version.seq <= model.acked) {
            return;
        }
        let left = self.rig.store.withdraw(group);
        let is_reset = |event: &Event| matches!(event, Event::Reset { .. });
        let after_reset = model.log.iter().rposition(is_reset).map_or(0, |reset| reset + 1);
        let mut index = 0;
        model.log.retain(|event| {
            index += 1;
            match event {
                Event::Entry { version, .. } => index <= after_reset || version.seq <= left.last.seq,
                Event::Push { token, .. } => !left.pushes.contains(token),
                Event::Reset { .. } => true,
            }
        });
    }

    fn flush(&mut self) {
        let token = self.rig.token();
        self.flushes.push((token, self.model.groups.values().map(|group| group.durable).collect()));
        self.rig.store.flush(token);
        self.update_model();
    }

    fn start_read(&mut self) {
        let (group, pages) = (self.group(), self.range());
        let block = key(self.rig.random.below(u64::from(KEYS)) as u32);
        self.read(group, block, pages);
    }

    /// The second read fills the cache, and the third one can use it.
    fn read_again_and_again(&mut self) {
        let (group, pages) = (self.group(), self.range());
        for _ in 0..2 {
            self.read(group, key(0), pages);
            self.settle();
        }
        self.rig.store.ahead = Default::default();
        self.read(group, key(0), pages);
    }

    fn read_in_sequence(&mut self) {
        let (group, block) = (self.group(), key(self.rig.random.below(u64::from(KEYS)) as u32));
        (0..4).for_each(|number| self.read(group, block, PageRange::new(5 * number, 5)));
    }

    fn read(&mut self, group: GroupId, block: BlockKey, pages: PageRange) {
        if let Some(buffer) = pool().alloc(pages.bytes()) {
            let token = self.rig.token();
            self.rig.store.read(token, Some(CLIENT), group, block, pages, buffer);
        }
    }

    fn settle(&mut self) {
        self.rig.settle();
        self.update_model();
    }

    /// Updates the model with the store's events.
    fn update_model(&mut self) {
        let mut events = std::mem::take(&mut self.rig.events);
        self.rig.store.take_events(&mut events);
        for event in events {
            match event {
                StoreEvent::Durable { group, seq } => {
                    let model = self.model.groups.get_mut(&group).unwrap();
                    let newest = model.log.iter().rposition(
                        |event| matches!(event, Event::Entry { version, .. } if version.seq == seq),
                    );
                    model.durable = model.durable.max(newest.expect("the entry was appended") + 1);
                }
                StoreEvent::Pushed { token } => {
                    for model in self.model.groups.values_mut() {
                        let at = model.log.iter().position(
                            |event| matches!(event, Event::Push { token: own, .. } if *own == token),
                        );
                        model.durable = model.durable.max(at.map_or(0, |at| at + 1));
                    }
                }
                StoreEvent::Flushed { token } => {
                    let at = self
                        .flushes
                        .iter()
                        .position(|(own, _)| *own == token)
                        .expect("the flush was requested");
                    let (_, counts) = self.flushes.swap_remove(at);
                    for (model, count) in self.model.groups.values_mut().zip(counts) {
                        model.flushed = model.flushed.max(count);
                    }
                }
                StoreEvent::Reset { group } => self.model.groups.get_mut(&group).unwrap().reset_is_durable(),
                StoreEvent::ReadCold { .. } => unreachable!("no unit cools here"),
                StoreEvent::ReadDone { result, .. } => {
                    assert!(result.is_ok(), "nothing is damaged: {result:?}")
                }
                StoreEvent::Repaired { .. } | StoreEvent::Damaged { .. } | StoreEvent::Failed => {
                    panic!("nothing is damaged: {event:?}")
                }
            }
        }
    }

    fn crash(mut self) -> Self {
        let power = self.rig.random.chance(50);
        self.update_model();
        self.count();
        self.rig = self.rig.crash(power);
        self.flushes.clear();
        self.model.recover(&mut self.rig, power);
        // The model's list must not grow forever, so half of the crashes are followed by a complete destage.
        if self.rig.random.chance(50) {
            for group in 0..GROUPS {
                self.acknowledge(GroupId(group), 100);
            }
            self.settle();
            self.rig.idle();
            self.update_model();
            self.rig.flush();
            self.rig.events.clear();
            // Without a destage there is no checkpoint, so recovery may not know the acknowledgements.
            if self.rig.store.status().journal_used_bytes == 0 {
                self.model.groups.values_mut().for_each(super::model::Group::rebase);
            }
        }
        self
    }

    fn count(&mut self) {
        let (totals, counters) = (&mut self.totals, &self.rig.store.counters);
        assert_eq!(counters.checksum_errors, 0, "no page and no record was damaged");
        totals.relogs += self.rig.store.groups.values().map(|group| group.relogs).sum::<u32>();
        totals.packed_units += counters.packed_units;
        totals.cache_hits += counters.cache_hits;
        totals.memory_hits += counters.memory_hits;
        totals.discarded_bytes += counters.discarded_bytes;
        totals.checksum_loads += counters.checksum_loads;
    }

    fn step(mut self, crashes: bool) -> Self {
        match self.rig.random.below(1000) {
            0..=399 => self.write(),
            400..=449 => self.push(),
            450..=459 => self.reset(),
            460..=659 => {
                let (group, percent) = (self.group(), self.rig.random.below(101));
                if self.slow_group != Some(group) || self.rig.random.chance(3) {
                    self.acknowledge(group, percent);
                }
            }
            660..=719 => self.flush(),
            720..=789 => self.start_read(),
            790..=799 => {
                self.rig.now_ns += 20_000_000_000;
                self.rig.store.tick(self.rig.now_ns);
            }
            800..=806 if crashes => return self.crash(),
            807..=809 => {
                self.settle();
                self.model.check_all(&mut self.rig);
            }
            810..=819 if self.withdraws_entries => self.withdraw(),
            // Packing waits until clients are quiet, or until its pause has ended.
            820..=899 if self.rig.features.compression != Compression::None => {
                self.rig.now_ns += [50_000_000, 4_000_000_000][self.rig.random.below(2) as usize];
                self.rig.store.tick(self.rig.now_ns);
            }
            900..=909 if self.rig.features.read_cache_bytes > 0 => {
                if let Some(offset) = self.rig.read_cache.some_page(&mut self.rig.random) {
                    self.rig.read_cache.flip_bit(offset, self.rig.random.next());
                }
            }
            930..=949 if self.rig.features.read_cache_bytes > 0 => self.read_again_and_again(),
            910..=929 if self.rig.features.is_rotational => self.read_in_sequence(),
            _ => {}
        }
        self.rig.end_turn();
        for _ in 0..self.rig.random.below(6) {
            self.rig.complete_one();
        }
        self.update_model();
        self
    }
}

/// Runs one seed, and adds to `totals`.
fn run(totals: Totals, seed: u64, cached: bool, features: Features) -> Totals {
    struct SeedPrinter(u64);
    impl Drop for SeedPrinter {
        fn drop(&mut self) {
            if std::thread::panicking() {
                eprintln!("replay with: STORE_SEED={} cargo test -p xsan-dataplane --lib store", self.0);
            }
        }
    }
    let _printer = SeedPrinter(seed);
    let _ = tracing_subscriber::fmt().with_test_writer().with_max_level(tracing::Level::ERROR).try_init();
    let checksum_bytes = [None, Some(0), Some(1024), Some(4096)][(seed + seed / 4) as usize % 4];
    let rig = checksum_bytes.map_or_else(|| Rig::new(seed, cached), |bytes| Rig::paged(seed, cached, bytes));
    let mut run = Run::new(seed, rig.with(features), totals);
    for _ in 0..1500 {
        run = run.step(true);
    }
    run.settle();
    run.model.check_all(&mut run.rig);
    run.count();
    run.totals
}

/// The seeds that `STORE_SEED` names.
fn named_seeds() -> Option<Range<u64>> {
    let named = std::env::var("STORE_SEED").ok()?;
    let number = |text: &str| text.parse().expect("STORE_SEED is a number, or two with .. between them");
    Some(match named.split_once("..") {
        Some((first, end)) => number(first)..number(end),
        None => number(&named)..number(&named) + 1,
    })
}

#[test]
fn random_operations_with_crashes_match_the_model() {
    let named = named_seeds();
    let one = |totals, seed| run(totals, seed, false, Features::default());
    let Totals { relogs, .. } = named.clone().unwrap_or(1..13).fold(Totals::default(), one);
    // The seeds from `STORE_SEED` may all lack a group whose entries wait.
    assert!(relogs > 0 || named.is_some(), "no entry was relogged");
}

#[test]
fn random_operations_with_a_cache_device_match_the_model() {
    for seed in named_seeds().unwrap_or(101..107) {
        run(Totals::default(), seed, true, Features::default());
    }
}

#[test]
fn random_operations_with_early_destage_match_the_model() {
    for seed in named_seeds().unwrap_or(301..307) {
        run(
            Totals::default(),
            seed,
            seed % 5 == 0,
            Features { destages_early: true, has_partial_units: true, ..Features::default() },
        );
    }
}

#[test]
fn random_operations_with_interleaved_units_match_the_model() {
    let one = |totals, seed: u64| {
        let features = Features { has_partial_units: true, has_snapshots: true, ..Features::default() };
        run(
            totals,
            seed,
            seed.is_multiple_of(3),
            Features { destages_early: seed % 2 == 1, discards: seed % 4 < 2, ..features },
        )
    };
    let totals = named_seeds().unwrap_or(401..407).fold(Totals::default(), one);
    assert!(totals.packed_units > 0 || named_seeds().is_some());
}

#[test]
fn random_operations_with_packing_and_copies_match_the_model() {
    let one = |totals, seed: u64| {
        let features = Features {
            compression: [Compression::Lz4, Compression::Zstd][seed as usize / 2 % 2],
            read_cache_bytes: [0, 1 << 20, 8 << 20][seed as usize / 3 % 3],
            is_rotational: seed % 5 < 2,
            discards: seed % 5 >= 2,
            has_codes: false,
            has_partial_units: true,
            has_snapshots: false,
            destages_early: seed % 2 == 1,
        };
        run(totals, seed, seed % 7 < 3, features)
    };
    let totals = named_seeds().unwrap_or(201..209).fold(Totals::default(), one);
    let reached = [
        totals.packed_units,
        totals.cache_hits,
        totals.memory_hits,
        totals.discarded_bytes,
        totals.checksum_loads,
    ];
    assert!(!reached.contains(&0) || named_seeds().is_some(), "{reached:?}");
}

#[test]
fn the_ring_wraps_many_times() {
    let mut rig = Rig::new(5, false);
    let group = GroupId(1);
    let mut written = Vec::new();
    for round in 0..600u64 {
        let pages = PageRange::new((round % 3) as u16 * 64, 60 + (round % 5) as u16);
        written.push((pages, 1 + round * 100));
        rig.write_through(group, key((round % 7) as u32), pages, 1 + round * 100);
        if round % 97 == 0 {
            rig.flush();
            rig = rig.crash(true);
            rig.store.apply(group, Seq(u64::MAX));
        }
    }
    let status = rig.store.status();
    assert!(status.counters.written_journal_bytes > 0);
    for (round, (pages, content)) in written.iter().enumerate().rev().take(7) {
        rig.expect(group, key((round % 7) as u32), *pages, |page| content + u64::from(page - pages.first));
    }
}

/// Seeds that once found a bug.
///
/// - 4067 and 3003: a reset was not durable yet, but the dropped entries no longer held the journal's tail.
///   After a crash, only the later dropped entries remained, without their predecessors.
/// - 353: the index ignored zeroes for a block that did not exist. A push then created the block.
///   After a crash, replay wrote the zeroes over the pushed data.
/// - 10310: a session jumped over the ring's end and left an old batch there.
///   The next recovery took that old batch for the next one of the chain.
#[test]
fn seeds_that_found_bugs() {
    for (seed, cached) in [(4067, false), (3003, true), (353, false), (10310, false)] {
        run(Totals::default(), seed, cached, Features::default());
    }
}
