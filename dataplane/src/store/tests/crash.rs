//! Crashes after every device operation of these recorded workloads.
//!
//! - The first workload destages, trims, resets and raises the mark of the block records.
//! - The second writes as much as the journal accepts while it is destaged.
//! - In the third, the journal is reused while entries of other groups wait for their acknowledgement.
//! - In the fourth, layers of snapshots are created, grow and are deleted, for more than a lap of the change log.
//! - The fifth packs units, overwrites and trims them, and packs them again.
//! - In the sixth, destage copies single pages of large blocks between the writes, and records only their units.
//! - In the seventh, partial units begin, grow, are packed, completed and merged.
//! - In the eighth, partial units are interleaved, and writes and trims take them apart again.
//!
//! Some of them also run with little memory for checksums, and open the store from its summary.
//!
//! Flushed records must survive a power loss, and durable records must survive a kill.
//! Each crash tries every subset of the pages that it may lose, and as many random states with torn pages.
//! If there are too many subsets, it tries some random states of both kinds (`tools/crash`).
//!
//! These tests showed why destage needs a checkpoint before it copies pages (`destage`).
//! Without it, a page was overwritten in place, and its newer entry returned from the journal as pending.

mod cold;

use xsan_formats::ids::{GroupId, Seq, Version};
use xsan_formats::policy::Compression;
use xsan_formats::units::{PAGES_PER_UNIT, PageRange};

use super::model::{Event, KEYS, Model, PAGES, key};
use super::rig::{self, Features, Rig, data, version};
use crate::store::change_log::SMALL_UNITS_MAX;
use crate::store::flushes::{Flushes, WriteThrough};
use crate::store::{Entry, Record, StoreEvent, StoreView};
use crate::testing::{NOTHING, Random, WHOLE};

const GROUP: GroupId = GroupId(0);
/// A group that fills the journal.
const BUSY: GroupId = GroupId(1);
/// A group whose entries are never acknowledged.
const STUCK: GroupId = GroupId(2);

/// Number of writes of `NEARLY_WHOLE`, which is more than the journal holds.
const WRITES: u64 = 20;

/// All pages of a block but one. Whole units would not go through the journal.
const NEARLY_WHOLE: PageRange = PageRange::new(1, PAGES - 1);

/// Too many units for a small block.
const LARGE: PageRange = PageRange::new(0, (SMALL_UNITS_MAX as u16 + 1) * PAGES_PER_UNIT as u16);

enum Step {
    /// Starts the change log, which otherwise only some crash points have.
    UseChangeLog,
    Use(Features),
    /// Only as the first step.
    Encrypt,
    /// Only as the first step: the store opens from its summary, and has this much memory for checksums.
    Page(u64),
    /// The devices of the capacity and of the journal lose their volatile caches, or keep them.
    RemoveCaches(WriteThrough),
    Write(u32, PageRange, u64),
    /// Each unit that the layer lacks becomes partial, if `Features::has_partial_units`.
    WriteTo(GroupId, u32, PageRange, u64),
    /// Acknowledges all entries of `GROUP`.
    Acknowledge,
    Flush,
    Reset,
    Idle,
    Turn,
    /// Like `Idle`, with a `Write` as soon as the index uses newly packed units.
    PackAndWrite(u32, PageRange, u64),
    /// Writes this many blocks, each as soon as the journal has room.
    /// Entries are acknowledged as soon as they are durable, and one flush follows another.
    WriteContinuously(GroupId, u64),
}

/// Writes more than one lap of the journal, and keeps it full whenever its tail moves.
fn full_journal(writes: u64) -> Vec<Step> {
    let fill = (0..6).map(|number| Step::Write(number % KEYS, NEARLY_WHOLE, 1000 * (u64::from(number) + 1)));
    fill.chain([Step::Acknowledge, Step::Flush, Step::WriteContinuously(GROUP, writes), Step::Idle]).collect()
}

/// Small writes to blocks with slots, without a pause. Some of them overwrite pages that a cycle is copying.
fn steady_writes() -> Vec<Step> {
    let mut steps = vec![Step::UseChangeLog];
    steps.extend((0..KEYS).map(|index| Step::Write(index, NEARLY_WHOLE, 1000 * (u64::from(index) + 1))));
    steps.extend([Step::Acknowledge, Step::Idle]);
    steps.push(Step::Use(Features { destages_early: true, ..Features::default() }));
    for number in 0..24 {
        let pages = PageRange::new(number % 7 * 30, 5);
        steps.extend([
            Step::Write(u32::from(number) % KEYS, pages, 10_000 + 10 * u64::from(number)),
            Step::Acknowledge,
        ]);
        // This unit changes, but has no page in the journal.
        steps.extend((number % 4 == 3).then(|| Step::Write(0, PageRange::new(230 + number, 1), 0)));
        steps.extend((number % 5 == 4).then_some(Step::Flush));
    }
    steps
}

/// Entries wait for their acknowledgement until they are relogged twice.
/// Other entries are written after the first copies.
fn relogged_entries() -> Vec<Step> {
    let mut steps = vec![
        Step::Write(0, PageRange::new(0, PAGES), 1000),
        Step::Acknowledge,
        Step::Flush,
        // Each copy of these entries is too large to share a batch.
        Step::Write(0, PageRange::new(0, PAGES), 2000),
        Step::Write(0, PageRange::new(40, 200), 3000),
        Step::Write(1, PageRange::new(3, 2), 4000),
        Step::Turn,
        Step::Flush,
    ];
    steps.extend([Step::WriteContinuously(BUSY, 6), Step::WriteTo(STUCK, 0, PageRange::new(7, 3), 5000)]);
    steps.extend([
        Step::WriteContinuously(BUSY, 4),
        Step::Write(0, PageRange::of_unit(4), 0),
        Step::WriteContinuously(BUSY, 9),
    ]);
    steps.extend([
        Step::Acknowledge,
        Step::Write(1, PageRange::new(4, 1), 6000),
        Step::WriteContinuously(BUSY, 6),
    ]);
    steps.extend([Step::Idle, Step::Write(2, PageRange::new(0, 1), 7000), Step::Acknowledge, Step::Idle]);
    steps
}

fn every_kind() -> Vec<Step> {
    let mut steps = Vec::new();
    for round in 0..3u64 {
        let content = 1000 * (round + 1);
        steps.push(Step::Write(0, PageRange::new(0, 20), content));
        steps.push(Step::Write(1, PageRange::new(10 + round as u16, 3), content + 100));
        steps.push(Step::Acknowledge);
        steps.push(Step::Flush);
        steps.push(Step::Write(2, PageRange::new(0, 64), content + 200));
        steps.push(Step::Turn);
        steps.push(Step::Write(0, PageRange::of_unit(1), 0));
        steps.push(Step::Acknowledge);
        steps.push(Step::Idle);
        steps.push(Step::Write(1, PageRange::new(0, 256), if round % 2 == 0 { 0 } else { content + 300 }));
        steps.push(Step::Write(0, PageRange::new(5, 1), content + 600));
        if round == 1 {
            steps.push(Step::Reset);
            steps.push(Step::Turn);
            steps.push(Step::Flush);
        }
        steps.push(Step::Acknowledge);
        steps.push(Step::Write(2, PageRange::new(3, 1), content + 700));
        steps.push(Step::Idle);
    }
    steps
}

/// Layer 0 belongs to a snapshot: it stays small, and the change log has to repeat it.
/// Layer 1 grows into a slot and is deleted, while the log still has its state as a small block.
/// Layer 2 then needs a slot too.
fn layers() -> Vec<Step> {
    let mut writes = vec![
        (0, PageRange::of_unit(0), 1000),
        (1, PageRange::of_unit(0), 2000),
        // A trim above data of a snapshot leaves a unit with a version and no page.
        (1, PageRange::new(0, 8), 0),
        (1, PageRange::new(8, 8), 0),
        (2, PageRange::of_unit(1), 3000),
        (1, LARGE, 4000),
        (1, PageRange::new(0, PAGES), 0),
        (2, LARGE, 5000),
        (2, PageRange::new(0, PAGES), 0),
    ];
    // Each of these takes a page of the log.
    writes.extend((0..50).map(|number| (2, PageRange::new(number, 1), 6000 + u64::from(number))));
    writes.extend([(1, LARGE, 7000), (0, PageRange::of_unit(0), 0)]);
    let destaged =
        |(layer, pages, content)| [Step::Write(layer, pages, content), Step::Acknowledge, Step::Idle];
    [Step::UseChangeLog].into_iter().chain(writes.into_iter().flat_map(destaged)).collect()
}

/// New data follows each packing at once. Without a cache device it is placed, so it takes any unit that is free early.
fn packing() -> Vec<Step> {
    let codec = |compression| Step::Use(Features { compression, discards: true, ..Features::default() });
    let destaged =
        |layer, pages, content| [Step::Write(layer, pages, content), Step::Acknowledge, Step::Idle];
    let mut steps = vec![Step::UseChangeLog, codec(Compression::Lz4)];
    steps.extend(destaged(0, PageRange::new(0, 100), 1000));
    steps.extend([Step::PackAndWrite(1, PageRange::new(0, 96), 2000), Step::Acknowledge, Step::Idle]);
    steps.extend(destaged(0, PageRange::new(30, 4), 3000));
    steps.extend(destaged(0, PageRange::new(50, 40), 0));
    steps.extend(destaged(0, PageRange::of_unit(0), 4000));
    steps.extend([
        codec(Compression::Zstd),
        Step::PackAndWrite(2, PageRange::new(0, 96), 5000),
        Step::Acknowledge,
    ]);
    steps.extend(destaged(1, PageRange::new(0, PAGES), 0));
    steps.extend([Step::Idle, Step::Idle]);
    steps
}

/// Layer 1 has partial units above layer 0, with data and with zeroes.
fn partial_units() -> Vec<Step> {
    let features = Features { has_partial_units: true, destages_early: true, ..Features::default() };
    let destaged =
        |(layer, pages, content)| [Step::Write(layer, pages, content), Step::Acknowledge, Step::Idle];
    let begun = [
        (0, PageRange::new(0, 96), 1000),
        (1, PageRange::new(3, 1), 2000),
        (1, PageRange::new(30, 4), 3000),
        (1, PageRange::new(50, 3), 0),
        (1, PageRange::new(66, 12), 4000),
        (1, PageRange::new(5, 2), 0),
    ];
    // A client completes unit 4, and the primary unit 1. Unit 0 moves down.
    let ended = [
        (1, PageRange::new(64, 2), 5000),
        (1, PageRange::new(78, 2), 6000),
        (1, PageRange::of_unit(1), 7000),
        (0, PageRange::new(3, 1), 2000),
        (0, PageRange::new(5, 2), 0),
        (1, PageRange::of_unit(0), 0),
    ];
    let mut steps = vec![Step::UseChangeLog, Step::Use(features)];
    steps.extend(begun.into_iter().flat_map(destaged));
    steps.push(Step::Use(Features { compression: Compression::Lz4, ..features }));
    steps.extend([Step::PackAndWrite(1, PageRange::new(35, 1), 8000), Step::Acknowledge, Step::Idle]);
    steps.extend(ended.into_iter().flat_map(destaged));
    steps
}

/// New data follows each interleaving at once, as in `packing`.
fn interleaving() -> Vec<Step> {
    let features =
        Features { has_partial_units: true, has_snapshots: true, discards: true, ..Features::default() };
    let mut steps = vec![Step::UseChangeLog, Step::Use(Features { has_snapshots: false, ..features })];
    let sparse = [(3, 1), (19, 2), (35, 9), (60, 4), (67, 12), (83, 1)];
    steps.extend(
        sparse.map(|(first, count)| Step::Write(1, PageRange::new(first, count), 100 * u64::from(first))),
    );
    steps.extend([
        Step::Acknowledge,
        Step::Idle,
        Step::Use(features),
        Step::PackAndWrite(0, PageRange::new(0, 96), 10_000),
    ]);
    // A merge brings pages and zeroes, and then removes units.
    steps.extend(
        [(21, 1, 11_000), (36, 2, 0), (90, 2, 12_000), (5, 1, 13_000)]
            .map(|(first, count, content)| Step::Write(1, PageRange::new(first, count), content)),
    );
    steps.extend([Step::Acknowledge, Step::PackAndWrite(2, PageRange::new(0, 96), 14_000)]);
    steps.extend([Step::Write(1, PageRange::new(0, 48), 0), Step::Acknowledge, Step::Idle, Step::Idle]);
    steps.extend([Step::Write(1, PageRange::new(48, 48), 0), Step::Acknowledge, Step::Idle]);
    steps
}

fn encrypted(workload: Vec<Step>) -> Vec<Step> {
    [Step::Encrypt].into_iter().chain(workload).collect()
}

fn paged(bytes: u64, workload: Vec<Step>) -> Vec<Step> {
    [Step::Page(bytes)].into_iter().chain(workload).collect()
}

struct Replay {
    rig: Rig,
    model: Model,
    /// The flush in progress, and the number of durable records of each group when it started.
    flush_covers: Option<(u64, Vec<usize>)>,
    left: u64,
}

impl Replay {
    /// The replay stops after `operations` device operations.
    fn new(rig: Rig, operations: u64) -> Self {
        Self { rig, model: Model::new(), flush_covers: None, left: operations }
    }

    fn update_model(&mut self) {
        let groups = &mut self.model.groups;
        for event in self.rig.events.drain(..) {
            match event {
                StoreEvent::Durable { group, seq } => {
                    let model = groups.get_mut(&group).unwrap();
                    let newest = model.log.iter().rposition(
                        |event| matches!(event, Event::Entry { version, .. } if version.seq == seq),
                    );
                    model.durable = model.durable.max(newest.expect("the entry was appended") + 1);
                }
                StoreEvent::Flushed { token } => {
                    let (_, counts) =
                        self.flush_covers.take_if(|(own, _)| *own == token).expect("the flush was requested");
                    for (model, count) in groups.values_mut().zip(counts) {
                        model.flushed = model.flushed.max(count);
                    }
                }
                StoreEvent::Reset { group } => groups.get_mut(&group).unwrap().reset_is_durable(),
                _ => panic!("unexpected: {event:?}"),
            }
        }
    }

    /// Runs all operations in flight. Returns false when it reaches the operation to crash at.
    fn settle(&mut self) -> bool {
        loop {
            self.rig.end_turn();
            self.update_model();
            if self.rig.operations == self.left {
                return false;
            }
            if !self.rig.complete_one() {
                return true;
            }
            self.update_model();
        }
    }

    fn step(&mut self, step: &Step) -> bool {
        match step {
            Step::RemoveCaches(write_through) => {
                let journal = self.rig.cache.as_ref().unwrap_or(&self.rig.capacity);
                let devices =
                    [(write_through.capacity, &self.rig.capacity), (write_through.journal, journal)];
                devices
                    .into_iter()
                    .filter(|(is_removed, _)| *is_removed)
                    .for_each(|(_, one)| one.remove_cache());
                self.rig.store.flushes = Flushes::new(*write_through);
                true
            }
            Step::Encrypt | Step::Page(_) => true,
            Step::Use(features) => {
                self.rig.take_up(*features);
                true
            }
            Step::UseChangeLog => {
                self.rig.store.use_change_log();
                true
            }
            Step::Write(index, pages, content) => self.step(&Step::WriteTo(GROUP, *index, *pages, *content)),
            Step::WriteTo(group, index, pages, content) => {
                let model = &self.model.groups[group];
                let (last, head) = (model.last(), model.head());
                let version = version(last.epoch.0.max(1), last.seq.0 + 1);
                let at = key(*index);
                let starts_partial = self.rig.features.has_partial_units && *index > 0;
                let previous = |unit| match head.version(at, unit) {
                    Version::ZERO if starts_partial && !pages.covers_unit(unit) => Version::ABSENT,
                    version => version,
                };
                let previous = (previous(pages.first_unit()), previous(pages.last_unit()));
                let entry = Entry {
                    group: *group,
                    version,
                    acked: model.acked,
                    key: at,
                    pages: *pages,
                    data: (*content != 0).then(|| data(*content, pages.count)),
                    previous_first: previous.0,
                    previous_last: previous.1,
                };
                self.rig.store.append(Record::Entry(entry)).unwrap();
                let event = Event::Entry { version, key: at, pages: *pages, content: *content, previous };
                self.model.groups.get_mut(group).unwrap().log.push(event);
                true
            }
            Step::Acknowledge => {
                if !self.settle() {
                    return false;
                }
                let model = self.model.groups.get_mut(&GROUP).unwrap();
                model.acked = model.last().seq;
                self.rig.store.apply(GROUP, model.acked);
                true
            }
            Step::Flush => {
                self.begin_flush();
                self.settle()
            }
            Step::Reset => {
                let applied = self.rig.store.tail(GROUP).acked;
                let last = version(5, applied.0);
                self.rig.store.append(Record::Reset { group: GROUP, last }).unwrap();
                let model = self.model.groups.get_mut(&GROUP).unwrap();
                model.log.push(Event::Reset { last, applied });
                model.acked = last.seq;
                true
            }
            Step::Idle => {
                self.rig.now_ns += 20_000_000_000;
                self.rig.store.tick(self.rig.now_ns);
                self.settle()
            }
            Step::PackAndWrite(index, pages, content) => {
                let before = self.rig.store.counters.packed_units;
                // The first tick may only start the destage that the packer waits for.
                let mut ticks = 0..3;
                loop {
                    self.rig.end_turn();
                    if self.rig.store.counters.packed_units > before {
                        return self.step(&Step::Write(*index, *pages, *content)) && self.settle();
                    }
                    if self.rig.operations == self.left {
                        return false;
                    }
                    if !self.rig.complete_one() {
                        assert!(
                            ticks.next().is_some(),
                            "nothing was packed before the write to block {index}"
                        );
                        self.rig.now_ns += 20_000_000_000;
                        self.rig.store.tick(self.rig.now_ns);
                    }
                }
            }
            Step::Turn => self.settle(),
            Step::WriteContinuously(group, count) => self.write_continuously(*group, *count),
        }
    }

    fn begin_flush(&mut self) {
        let token = self.rig.token();
        let durable = self.model.groups.values().map(|group| group.durable);
        self.flush_covers = Some((token, durable.collect()));
        self.rig.store.flush(token);
    }

    fn write_continuously(&mut self, group: GroupId, count: u64) -> bool {
        let mut written = 0;
        loop {
            while written < count && self.rig.store.admit(usize::from(PAGES)).is_ok() {
                written += 1;
                let (index, content) = ((written % u64::from(KEYS)) as u32, 10_000 + 1000 * written);
                self.step(&Step::WriteTo(group, index, NEARLY_WHOLE, content));
            }
            if written < count && self.flush_covers.is_none() {
                self.begin_flush();
            }
            self.rig.end_turn();
            if self.rig.operations == self.left {
                return false;
            }
            if !self.rig.complete_one() {
                assert!(written == count);
                return true;
            }
            self.update_model();
            let model = self.model.groups.get_mut(&group).unwrap();
            model.acked = model.last_durable();
            self.rig.store.apply(group, model.acked);
        }
    }
}

/// Most states to check for each crash point.
fn states_max() -> u64 {
    std::env::var("XSAN_CRASH_STATES")
        .map_or(1, |states| states.parse().expect("XSAN_CRASH_STATES is a number"))
}

/// Runs the workload up to `operation`. Also returns whether it has an operation with this number.
fn replay_to(workload: &[Step], operation: u64, cached: bool) -> (Replay, bool) {
    // Each crash point has its own seed, so the operations complete in different orders.
    let rig = match workload[0] {
        Step::Encrypt => Rig::encrypted(operation + 1, cached),
        Step::Page(bytes) => Rig::paged(operation + 1, cached, bytes),
        _ => Rig::new(operation + 1, cached),
    };
    let mut replay = Replay::new(rig, operation);
    let reached = workload.iter().any(|step| !replay.step(step));
    replay.update_model();
    (replay, reached)
}

/// Checks a store that was reopened after a crash.
fn check(workload: &[Step], mut rig: Rig, mut model: Model, power: bool) {
    let is_paged = matches!(workload[0], Step::Page(_));
    assert!(!is_paged || rig.recovered.has_used_summary, "no crash makes the next start slow");
    model.recover(&mut rig, power);
    // A second crash right after recovery must give the same state.
    rig = rig.crash(true);
    model.recover(&mut rig, true);
    for group in [GROUP, BUSY] {
        let state = model.groups.get_mut(&group).unwrap();
        state.acked = state.last().seq;
        rig.store.apply(group, state.acked);
    }
    rig.idle();
    rig = rig.crash(true);
    model.recover(&mut rig, true);
    rig.write_through(GROUP, key(2), PageRange::new(9, 1), 4242);
    rig.expect(GROUP, key(2), PageRange::new(9, 1), |_| 4242);
    if is_paged {
        assert_eq!(rig.store.counters.checksum_errors, 0, "the summary names only records that exist");
        let (_, recovered) = rig::open(&rig.capacity, rig.cache.as_ref()).unwrap();
        assert!(!recovered.damaged, "the slots have no record that the summary lacks");
    }
}

fn crash_everywhere(workload: &[Step], power: bool, cached: bool) {
    let (mut points, mut checked, mut complete) = (0, 0, 0);
    loop {
        let (Replay { rig, model, .. }, reached) = replay_to(workload, points, cached);
        let subsets = 1u64.checked_shl(rig.undecided(power) as u32).unwrap_or(u64::MAX);
        let is_complete = subsets <= states_max();
        // All states with whole pages come first, and then as many random states with torn pages.
        let states = if is_complete { 2 * subsets } else { states_max() };
        for state in 0..if reached { states } else { 1 } {
            let (mut pages, mut random) = (0..u64::BITS, Random::new((points + 1) << 32 | state));
            let keep =
                || if pages.next().is_some_and(|page| state >> page & 1 == 1) { WHOLE } else { NOTHING };
            let crashed = match is_complete && state < subsets {
                true => rig.crashed_into(power, random.next(), keep),
                false => rig.crashed(power, random),
            };
            check(workload, crashed, model.clone(), power);
        }
        if !reached {
            break;
        }
        points += 1;
        checked += states;
        complete += u64::from(is_complete);
    }
    println!("{points} crash points, {checked} states checked, all states of {complete} points; no errors");
    assert!(points > 60, "the workload has only {points} operations");
}

#[test]
fn power_loss_after_every_operation() {
    crash_everywhere(&every_kind(), true, false);
}

#[test]
fn power_loss_after_every_operation_with_a_cache_device() {
    crash_everywhere(&every_kind(), true, true);
}

#[test]
fn a_kill_after_every_operation() {
    crash_everywhere(&every_kind(), false, false);
}

#[test]
fn power_loss_while_destage_runs_between_the_writes() {
    crash_everywhere(&steady_writes(), true, false);
}

#[test]
fn power_loss_while_the_journal_is_full() {
    crash_everywhere(&full_journal(WRITES), true, false);
}

#[test]
fn power_loss_while_the_journal_of_a_cache_device_is_full() {
    crash_everywhere(&full_journal(WRITES), true, true);
}

#[test]
fn a_kill_while_the_journal_is_full() {
    crash_everywhere(&full_journal(WRITES), false, false);
}

#[test]
fn power_loss_while_entries_are_relogged() {
    crash_everywhere(&relogged_entries(), true, false);
}

#[test]
fn power_loss_while_entries_are_relogged_in_a_cache_device() {
    crash_everywhere(&relogged_entries(), true, true);
}

#[test]
fn power_loss_on_devices_without_a_volatile_cache() {
    for (capacity, journal) in [(true, true), (false, true), (true, false)] {
        let first = Step::RemoveCaches(WriteThrough { capacity, journal });
        let workload = Vec::from_iter([first].into_iter().chain(every_kind()).chain(every_kind()));
        crash_everywhere(&workload, true, capacity != journal);
    }
}

#[test]
fn a_kill_while_entries_are_relogged() {
    crash_everywhere(&relogged_entries(), false, false);
}

#[test]
fn power_loss_while_layers_come_and_go() {
    crash_everywhere(&layers(), true, false);
}

#[test]
fn a_kill_while_layers_come_and_go() {
    crash_everywhere(&layers(), false, false);
}

#[test]
fn a_crash_while_partial_units_begin_and_end() {
    crash_everywhere(&partial_units(), true, false);
    crash_everywhere(&partial_units(), false, true);
}

#[test]
fn a_crash_while_partial_units_are_interleaved() {
    crash_everywhere(&interleaving(), true, false);
    crash_everywhere(&paged(0, interleaving()), false, true);
}

#[test]
fn power_loss_while_checksums_are_loaded_and_evicted() {
    crash_everywhere(&paged(0, every_kind()), true, false);
    crash_everywhere(&paged(2048, steady_writes()), true, false);
}

#[test]
fn a_kill_while_units_without_checksums_in_memory_are_packed() {
    crash_everywhere(&paged(0, packing()), false, true);
}

#[test]
fn a_partial_unit_waits_for_its_format() {
    let mut rig = Rig::new(1, false);
    let entry = Entry {
        group: GROUP,
        version: version(1, 1),
        acked: Seq(0),
        key: key(1),
        pages: PageRange::new(3, 1),
        data: Some(data(1, 1)),
        previous_first: Version::ABSENT,
        previous_last: Version::ZERO,
    };
    assert!(rig.store.append(Record::Entry(entry.clone())).is_err());
    rig.take_up(Features { has_partial_units: true, ..Features::default() });
    rig.store.append(Record::Entry(entry)).unwrap();
}

#[test]
fn power_loss_while_units_are_packed_and_unpacked() {
    crash_everywhere(&packing(), true, false);
}

#[test]
fn power_loss_while_units_are_packed_on_encrypted_devices() {
    crash_everywhere(&encrypted(packing()), true, true);
}

/// The unwritten sectors of a torn page do not read as zeroes there.
#[test]
fn a_crash_after_every_operation_of_an_encrypted_device() {
    crash_everywhere(&encrypted(every_kind()), true, false);
    crash_everywhere(&encrypted(every_kind()), false, false);
}

#[test]
fn a_kill_while_units_are_packed_and_unpacked() {
    crash_everywhere(&packing(), false, false);
}

#[test]
fn the_layers_fill_more_than_a_lap_of_the_change_log() {
    let mut replay = Replay::new(Rig::new(1, false), u64::MAX);
    assert!(layers().iter().all(|step| replay.step(step)));
    let log = replay.rig.store.change_log.as_ref().expect("the first step has started it");
    assert!(log.head > log.ring_bytes(), "{log:?}");
}

#[cfg(feature = "mutations")]
#[test]
fn injected_bugs_are_found() {
    use xsan_formats::mutation::Mutation;
    let bugs: Vec<_> = Mutation::ALL.iter().filter(|mutation| mutation.needs_every_crash()).collect();
    assert!(!bugs.is_empty());
    // The run must pass without the injected bugs.
    let run = || {
        // A whole cycle of destage rarely fits between the copies of a relog and its end. This crash lets one run there.
        super::relog::an_unfinished_relog_hides_no_entry();
        crash_everywhere(&paged(2048, steady_writes()), true, false);
        crash_everywhere(&paged(0, every_kind()), true, false);
        crash_everywhere(&partial_units(), true, false);
        crash_everywhere(&interleaving(), true, false);
        crash_everywhere(&steady_writes(), true, false);
        crash_everywhere(&relogged_entries(), false, false);
        crash_everywhere(&relogged_entries(), true, false);
        crash_everywhere(&layers(), true, false);
        crash_everywhere(&packing(), true, false);
        crash_everywhere(&full_journal(4 * WRITES), true, true);
    };
    run();
    for &mutation in bugs {
        Mutation::inject(Some(mutation));
        let found = std::panic::catch_unwind(run);
        Mutation::inject(None);
        assert!(found.is_err(), "{mutation:?} (\"{}\") is not found", mutation.what());
        println!("found: {mutation:?}, {}", mutation.what());
    }
}

#[test]
fn new_record_slots_are_zeroed_and_survive_a_crash() {
    let mut rig = Rig::new(1, false);
    // Format zeroes fewer slots than this number of blocks.
    for index in 0..70 {
        rig.write_through(GROUP, rig::key(index), PageRange::new(7, 1), 1 + u64::from(index));
    }
    rig.flush();
    rig.idle();
    rig = rig.crash(true);
    assert!(!rig.recovered.damaged);
    assert_eq!(rig.store.tail(GROUP).acked, Seq(70));
    for index in 0..70 {
        assert_eq!(rig.store.locate(GROUP, rig::key(index))[0].journalled_pages, 0);
        rig.expect(GROUP, rig::key(index), PageRange::new(7, 1), |_| 1 + u64::from(index));
    }
}
