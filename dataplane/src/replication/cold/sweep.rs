//! Sweep: one walk over the blocks of a group, which cools the old units and warms the busy blocks.
//!
//! A batch of up to 16 units of one block cools in three steps:
//! 1. Its versions become stable, and it is read.
//! 2. Each keeper gets its fragments, and answers after a flush. Keepers that were full come first, because the
//!    others would keep useless fragments.
//! 3. Each unit that all keepers have, and that has not changed, becomes a stub.
//!
//! No client waits for any of this. A new epoch ends the sweep, and its batch is forgotten.

use xsan_formats::cold::Keeper;
use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, Seq, Version};
use xsan_formats::map::MOVED;
use xsan_formats::mutation::Mutation;
use xsan_formats::units::{PAGES_PER_UNIT, PageRange};

use super::ages::{Notes, shortened};
use super::calls::Answer;
use super::code::Encoded;
use super::heat::Verdict;
use super::{BATCH_UNITS, Progress, Work};
use crate::disk::buffers::Claim;
use crate::replication::context::ReadPurpose;
use crate::replication::{frames, pace};
use crate::store::{PageData, ReadError, ReadPages};

/// Above this fill level, cooling ignores the pace and interrupts audits: a full store would harm clients more.
pub(super) const URGENT_PERCENT: u32 = 85;
/// The pause after a keeper had another map, or no room in its journal for seconds.
const PAUSE_NS: u64 = 100_000_000;
/// After this many such pauses in a row, the sweep fails.
const PAUSES_MAX: u32 = 50;

#[derive(Clone, Copy, Debug)]
struct Candidate {
    unit: u8,
    version: Version,
    checksum: u32,
    /// Number of keepers that have its fragment.
    stored: usize,
}

#[derive(Debug, Default)]
enum Step {
    #[default]
    Search,
    Reading {
        warms: bool,
    },
    /// This many fragments have no answer yet.
    Storing(usize),
    /// The batch was written hot, up to this entry.
    Warming(Seq),
}

#[derive(Debug, Default)]
pub(super) struct Sweep {
    step: Step,
    /// The block of the batch, and its first unit that no batch has had.
    key: BlockKey,
    next_unit: u8,
    batch: Vec<Candidate>,
    /// Number of keepers that got the fragments of the batch.
    pub asked: usize,
    /// The fragments of the batch from this unit on, and the keepers that get them when the first ones have answered.
    later: Option<(Encoded, u8, Vec<usize>)>,
    is_repeated: bool,
    pauses: u32,
    resume_ns: u64,
    pub blocks: u64,
    /// Some units may cool later, even without a further write.
    pub has_more: bool,
    /// Keepers may have fragments for which no stub was made.
    pub has_spares: bool,
    pub has_failed: bool,
}

impl Sweep {
    /// Whether the sweep waits for a device or a keeper.
    pub const fn is_running(&self) -> bool {
        matches!(self.step, Step::Reading { .. } | Step::Storing(1..))
    }

    /// Whether the sweep can be interrupted without any loss.
    pub const fn is_between_batches(&self) -> bool {
        matches!(self.step, Step::Search)
    }

    pub fn advance(&mut self, work: &mut Work<'_, '_>, notes: &Notes) -> Progress {
        match self.step {
            Step::Warming(last) if work.primary.replica.applied < last => return Progress::Waits,
            Step::Storing(_) => self.make_stubs(work),
            Step::Search => return self.search(work, notes),
            Step::Warming(_) | Step::Reading { .. } => {}
        }
        self.step = Step::Search;
        Progress::Continues
    }

    /// Examines the next block, and starts a batch if it has one.
    fn search(&mut self, work: &mut Work<'_, '_>, notes: &Notes) -> Progress {
        let now_ns = work.context.now_ns;
        if now_ns < self.resume_ns {
            return Progress::Waits;
        }
        let found = work.view().blocks_after(work.layout.group, frames::predecessor(self.key), 1);
        let Some(&(key, _)) = found.first().filter(|_| !self.has_failed) else { return Progress::Ends };
        if std::mem::replace(&mut self.key, key) != key {
            self.next_unit = 0;
        }
        let fill = work.view().fill_percent();
        let verdict = if work.layout.is_tiered { work.heat.verdict(key, fill) } else { Verdict::MayCool };
        self.batch = self.candidates(work, notes, verdict, fill);
        // A partial unit cools once it is complete, and has aged again.
        for one in self.batch.extract_if(.., |one| one.version.is_partial()) {
            work.primary.note_completion(key, one.unit);
            work.context.shared.ticking.insert(work.layout.group);
            self.has_more = true;
        }
        self.batch.retain(|one| one.unit >= self.next_unit);
        let Some(first) = self.batch.first().map(|one| one.unit) else {
            let Some(next) = frames::successor(key) else { return Progress::Ends };
            (self.key, self.next_unit, self.blocks) = (next, 0, self.blocks + 1);
            return Progress::Continues;
        };
        self.batch.retain(|one| usize::from(one.unit - first) < BATCH_UNITS);
        let (warms, pages) = (verdict == Verdict::Warms, self.pages());
        let newest = self.batch.iter().map(|one| one.version.untagged()).max().unwrap_or_default();
        let is_ready = if warms {
            work.primary.replica.newest_unacked(key, pages).is_none()
        } else {
            !work.layout.keepers.iter().any(|keeper| work.calls.is_jammed(keeper.store, now_ns))
        };
        if !is_ready
            || !warms && !Mutation::CooledUnstable.is_on() && !work.primary.make_stable(work.context, newest)
        {
            return Progress::Waits;
        }
        let shared = &mut *work.context.shared;
        let Some(buffer) = shared.pool.alloc_for(Claim::Client, pages.bytes()) else {
            return Progress::Waits;
        };
        if fill < URGENT_PERCENT && !shared.pace.grant(now_ns, pace::Work::Tier, pages.bytes()) {
            return Progress::Waits;
        }
        let job = work.primary.read_job(key, pages, ReadPurpose::Sweep { task: work.task, warms });
        work.context.read_into(work.primary.replica.store, job, buffer);
        (self.step, self.next_unit) = (Step::Reading { warms }, pages.last_unit() + 1);
        Progress::Continues
    }

    /// The pages from the first to the last unit of the batch.
    fn pages(&self) -> PageRange {
        let [first, last] = [0, self.batch.len() - 1].map(|index| PageRange::of_unit(self.batch[index].unit));
        PageRange::new(first.first, last.end() - first.first)
    }

    /// The units of the block that should warm or cool now.
    fn candidates(
        &mut self,
        work: &Work<'_, '_>,
        notes: &Notes,
        verdict: Verdict,
        fill: u32,
    ) -> Vec<Candidate> {
        let (key, context, layout) = (self.key, &*work.context, work.layout);
        let lineages = &context.shared.lineages;
        let is_leaving = key.layer == MOVED
            || lineages.is_deleted(key)
            || lineages
                .get(key.lineage)
                .is_some_and(|tree| tree.is_moving() || lineages.merges().has(key.lineage, key.layer));
        self.has_more |= is_leaving || verdict != Verdict::MayCool;
        let Some(after_ns) = work.delays.after_ns(key.lineage).filter(|_| !is_leaving) else {
            return Vec::new();
        };
        let units = (0..).zip(work.versions(key)).map(|(unit, version)| Candidate {
            unit,
            version,
            checksum: 0,
            stored: 0,
        });
        let (cold, mut hot): (Vec<_>, Vec<_>) =
            units.filter(|one| one.version != Version::ZERO).partition(|one| one.version.is_cold());
        if verdict != Verdict::MayCool {
            return if verdict == Verdict::Warms { cold } else { Vec::new() };
        }
        let old = notes.older_than(shortened(after_ns, fill), context.now_ns);
        self.has_more |= hot.iter().any(|one| one.version.untagged() > old);
        hot.retain(|one| one.version.untagged() <= old && !work.primary.is_whiteout(context, key, one.unit));
        let count = (cold.len() + hot.len()) as u32;
        if !layout.is_tiered && layout.code.units_for(count) > u32::from(layout.replica_count) * count {
            return Vec::new();
        }
        let takes = |keeper: &Keeper| {
            let lacks_slot = cold.is_empty() && work.calls.is_crowded(keeper.store, context.now_ns);
            !work.calls.is_silent(keeper.store)
                && !work.calls.is_full(layout, keeper, context.now_ns)
                && !lacks_slot
        };
        if !layout.is_complete() || !layout.keepers.iter().all(takes) {
            self.has_more |= !hot.is_empty();
            return Vec::new();
        }
        hot
    }

    pub fn on_read(&mut self, work: &mut Work<'_, '_>, result: Result<ReadPages, ReadError>) {
        let Step::Reading { warms } = std::mem::take(&mut self.step) else { return };
        let (key, pages, count) = (self.key, self.pages(), self.batch.len());
        let index_of = |one: &Candidate| usize::from(one.unit - pages.first_unit());
        let (buffer, checksums) = match result {
            Ok(ReadPages { buffer, checksums }) => (buffer, checksums),
            Err(ReadError::Damaged { buffer, damaged, expected }) => {
                self.batch.retain(|one| {
                    damaged.iter().all(|page| usize::from(*page) / PAGES_PER_UNIT != index_of(one))
                });
                work.primary.repair_at(work.context, work.context.node(), key, pages);
                (buffer, expected)
            }
            Err(ReadError::Failed) => return self.has_more = true,
        };
        // A store that repeats a read may return a newer write, which must not get the name of this version.
        let versions = work.versions(key);
        self.batch.retain(|one| versions[usize::from(one.unit)] == one.version);
        self.has_more |= self.batch.len() < count;
        let data = PageData { bytes: buffer.freeze(), checksums };
        if warms {
            for one in &self.batch {
                let unit = data.slice(index_of(one) * PAGES_PER_UNIT, PAGES_PER_UNIT);
                // A unit that finds no room stays cold.
                _ = work.primary.make_hot(work.context, (key, one.unit), one.version, unit);
            }
            return self.step = Step::Warming(work.primary.replica.last.seq);
        }
        let Some(encoded) = Encoded::new(work.layout.code, data, work.context.shared.pool) else {
            return self.has_more = true;
        };
        self.batch.iter_mut().for_each(|one| one.checksum = encoded.checksum(index_of(one)));
        self.asked = work.layout.keepers.len();
        let (first, later): (Vec<_>, Vec<_>) =
            (0..self.asked).partition(|index| work.calls.was_full(work.layout, &work.layout.keepers[*index]));
        self.put(work, (&encoded, pages.first_unit()), &first, 0);
        self.later = Some((encoded, pages.first_unit(), later));
        self.maybe_put_later(work);
    }

    /// Sends these keepers the fragments of the units that `stored` keepers have so far.
    fn put(
        &mut self,
        work: &mut Work<'_, '_>,
        (encoded, first_unit): (&Encoded, u8),
        keepers: &[usize],
        stored: usize,
    ) {
        let mut count = 0;
        for one in self.batch.iter().filter(|one| one.stored == stored) {
            for (index, keeper) in
                work.layout.keepers.iter().enumerate().filter(|(index, _)| keepers.contains(index))
            {
                let fragment = encoded.fragment(usize::from(one.unit - first_unit), keeper.position);
                let to = work.address(index, self.key);
                work.calls.put(work.context, to, (one.unit, one.version), fragment, 0);
                count += 1;
            }
        }
        self.step = Step::Storing(count);
    }

    fn maybe_put_later(&mut self, work: &mut Work<'_, '_>) {
        if !self.is_running()
            && let Some((encoded, first_unit, keepers)) = self.later.take()
        {
            self.put(work, (&encoded, first_unit), &keepers, self.asked - keepers.len());
        }
    }

    pub fn on_answer(&mut self, work: &mut Work<'_, '_>, answer: &Answer) {
        let (Step::Storing(left), Some(result)) = (&mut self.step, &answer.result) else { return };
        *left -= 1;
        match result {
            Ok(_) => self
                .batch
                .iter_mut()
                .filter(|one| answer.units >> one.unit & 1 == 1)
                .for_each(|one| one.stored += 1),
            Err(Code::JournalFull | Code::Busy | Code::StaleEpoch) => self.is_repeated = true,
            Err(Code::StorageFull) => {}
            Err(_) => self.has_failed = true,
        }
        self.maybe_put_later(work);
    }

    fn make_stubs(&mut self, work: &mut Work<'_, '_>) {
        let needed = self.asked - usize::from(Mutation::StubUnanswered.is_on());
        let is_repeated = std::mem::take(&mut self.is_repeated);
        for one in self.batch.drain(..) {
            if one.stored >= needed
                && work.primary.make_stub(work.context, (self.key, one.unit), one.version, one.checksum)
            {
                self.pauses = 0;
                continue;
            }
            (self.has_more, self.has_spares) = (true, true);
            if is_repeated {
                self.next_unit = self.next_unit.min(one.unit);
            }
        }
        if is_repeated {
            (self.resume_ns, self.pauses) = (work.context.now_ns + PAUSE_NS, self.pauses + 1);
            self.has_failed |= self.pauses > PAUSES_MAX;
        }
    }
}
