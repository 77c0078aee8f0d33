//! Packing: compresses the units of a block that were not written for a while, and frees their plain capacity.
//! Partial units of snapshots take the same steps without a codec: see `interleave`.
//!
//! Copied units count as cold at once, and come first: see `arrivals`. One block is packed at a time:
//! 1. Read its cold units one by one, verify them, and compress them into memory. A turn packs at most one unit.
//! 2. Write the packed pages to free capacity units.
//! 3. Between two destage cycles, switch the index to them. A unit that has changed meanwhile is left out.
//! 4. The next cycle flushes the capacity device, writes and flushes the block's record, and frees the old units.
//!
//! Invariants
//! - Compressed pages are never overwritten. A write to a packed unit needs a fresh unit: see `destage::unpack`.
//! - Nothing writes to the old units after step 3. So the old record stays true until the new one is stable.
//! - Versions and checksums stay those of the plain data, so replication does not notice.
//! - Nothing is packed before both superblocks have format 3.
//!
//! A packed unit spans two capacity units only if they are adjacent. So one read fetches it, and its record needs no
//! second unit. In a fragmented store, some pages at the ends of capacity units stay unused.

use xsan_formats::checksum::Checksums;
use xsan_formats::disk::StoreFormat;
use xsan_formats::disk::block_record::Packing;
use xsan_formats::ids::{BlockKey, GroupId};
use xsan_formats::mutation::Mutation;
use xsan_formats::policy::Compression;
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_UNIT, PageRange, UNIT_SIZE};

use super::arrivals::{Arrival, Arrivals};
use super::engine::Store;
use super::index::{PackedUnit, Unit, bits};
use super::interleave::{self, Plan};
use super::operations::DeviceOperation;
use super::read::Reader;
use super::room::Reserve;
use super::{CopyReserve, ReadError, ReadPages, StoreEvent, StoreView, codec};
use crate::disk::buffers::Claim;
use crate::io::DeviceRole;

/// Units note the period of their last destage. `Options::pack_after_ns` has this many periods.
const PERIODS: u8 = 4;
/// A store that is this full sweeps at this interval. Clients would otherwise be refused for the rest of a period.
const CROWDED_PERCENT: u8 = 75;
const CROWDED_SWEEP_NS: u64 = 2_000_000_000;
/// Most blocks that one turn examines.
const VISITS_MAX: usize = 256;
/// Clients count as busy for this long after a request.
const BUSY_NS: u64 = 100_000_000;
/// While clients are busy, each unit takes this long on a hard disk, and on an SSD.
const UNIT_NS: [u64; 2] = [50_000_000, 4_000_000];
/// The pause that may be saved up. It covers the time between two ticks.
const BURST_NS: u64 = 20_000_000;
/// Most capacity units being written at once.
const WRITES_MAX: usize = 8;
/// Most blocks that wait for the end of a destage cycle. With one, long cycles would set the rate of copies.
const WRITTEN_MAX: usize = 64;
/// Packing frees more than it takes, so it goes on in a store that is full for clients. It may borrow half of this.
const RESERVE: Reserve = Reserve::for_resync(CopyReserve::Least);

/// A unit as it was read, and its packed pages. Without pages, it does not shrink.
#[derive(Debug)]
struct Candidate {
    unit: u8,
    state: Unit,
    checksums: Checksums,
    pages: Option<Vec<u8>>,
}

#[derive(Debug)]
struct Job {
    group: GroupId,
    key: BlockKey,
    /// `None`: the units are interleaved.
    codec: Compression,
    /// A bit for each unit that is not read yet.
    unread: u64,
    /// Number of its units that belong to the backlog of `arrivals`.
    copied: u32,
    candidates: Vec<Candidate>,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    Read,
    /// The read of this unit is in flight.
    Reading(u8, Box<Unit>),
    Write(Writing),
}

#[derive(Debug, Default)]
struct Writing {
    /// The new capacity units, and their content.
    space: Vec<u32>,
    bytes: Vec<u8>,
    extents: Vec<PackedUnit>,
    issued: usize,
    in_flight: usize,
}

#[derive(Debug, Default)]
pub struct Packer {
    /// A bit for each block that may have units to pack, by its number in the index.
    marks: Vec<u64>,
    marks_all: bool,
    /// Blocks were marked since the last sweep began.
    has_marks: bool,
    /// The next block of the running sweep.
    sweep: Option<u32>,
    /// The period in which the last sweep began.
    swept: u64,
    swept_ns: u64,
    job: Option<Job>,
    /// Jobs that wait for step 3.
    written: Vec<Job>,
    pub(super) arrivals: Arrivals,
    not_before_ns: u64,
}

impl Packer {
    /// Lets the next sweep examine all blocks.
    pub const fn visit_all(&mut self) {
        (self.marks_all, self.has_marks) = (true, true);
    }

    pub const fn has_work(&self) -> bool {
        self.has_marks || self.needs_ticks()
    }

    pub fn mark(&mut self, id: u32) {
        self.has_marks = true;
        self.marks.resize(self.marks.len().max(id as usize / 64 + 1), 0);
        self.marks[id as usize / 64] |= 1 << (id % 64);
    }

    pub const fn needs_ticks(&self) -> bool {
        self.sweep.is_some()
            || self.job.is_some()
            || !self.written.is_empty()
            || self.arrivals.unit_count() > 0
    }

    /// Number of copied units that are not packed yet.
    pub fn backlog(&self) -> u32 {
        self.arrivals.unit_count() + self.job.iter().chain(&self.written).map(|job| job.copied).sum::<u32>()
    }

    /// Whether the block has packed units that the index does not use yet.
    pub fn has_written(&self, group: GroupId, key: BlockKey) -> bool {
        self.written.iter().any(|job| (job.group, job.key) == (group, key))
    }

    pub fn has_job(&self, group: GroupId, key: BlockKey) -> bool {
        self.job.as_ref().is_some_and(|job| (job.group, job.key) == (group, key))
            || self.has_written(group, key)
    }

    /// Takes the mark of the next block of the sweep, or ends the sweep.
    fn next_marked(&mut self) -> Option<u32> {
        let first = self.sweep.take()? as usize;
        let words = self.marks.iter_mut().enumerate().skip(first / 64);
        words
            .into_iter()
            .find_map(|(word, marks)| {
                let later = *marks & if word == first / 64 { u64::MAX << (first % 64) } else { u64::MAX };
                (later != 0).then(|| {
                    *marks &= !(1 << later.trailing_zeros());
                    word as u32 * 64 + later.trailing_zeros()
                })
            })
            .inspect(|id| self.sweep = Some(id + 1))
    }
}

impl Store {
    /// The number of whole periods since the store was opened.
    pub(super) fn period(&self) -> u64 {
        (self.now_ns - self.options.now_ns) / (self.options.pack_after_ns / u64::from(PERIODS)).max(1)
    }

    pub(super) fn step_packing(&mut self) {
        if !self.packer.written.is_empty() && self.destage.is_idle() && self.repairs.are_done() {
            std::mem::take(&mut self.packer.written).into_iter().for_each(|job| self.switch(job));
        }
        if self.packer.job.is_none() {
            self.packer.job = self.examine_arrivals();
        }
        if self.packer.job.is_none() && self.packer.written.is_empty() {
            self.sweep();
        }
        let Some(mut job) = self.packer.job.take() else { return };
        if matches!(job.phase, Phase::Read) {
            if job.unread != 0 {
                return self.read_next_unit(job);
            }
            let writing =
                if job.codec == Compression::None { self.interleave(&job) } else { self.lay_out(&job) };
            job.phase = Phase::Write(writing);
        }
        if let Phase::Write(writing) = &mut job.phase {
            self.write_packed(writing);
            if writing.issued == writing.space.len() && writing.in_flight == 0 {
                writing.bytes = Vec::new();
                job.candidates
                    .iter_mut()
                    .flat_map(|one| &mut one.pages)
                    .for_each(|pages| *pages = Vec::new());
                self.packer.written.push(job);
                return self.step_packing();
            }
        }
        self.packer.job = Some(job);
    }

    /// Examines the blocks with copied units that are ready, until one has work.
    fn examine_arrivals(&mut self) -> Option<Job> {
        if !self.is_extended() {
            self.packer.arrivals.forget_old(self.now_ns);
            return None;
        }
        if self.packer.written.len() >= WRITTEN_MAX {
            return None;
        }
        for _ in 0..VISITS_MAX {
            let mut arrival = self.take_arrival()?;
            let Arrival { group, key, units, .. } = arrival;
            let (Some(id), period) = (self.index.id_of(group, key), self.period() as u8) else { continue };
            self.index.block_mut(id).set_age(units, period, PERIODS + 1);
            let Some(job) = self.examine(id, true) else { continue };
            // A job takes the first units if it lacks the room for all. The rest returns only if it has shrunk.
            arrival.units &= u64::MAX.unbounded_shl(u64::BITS - job.unread.leading_zeros());
            if job.unread & units != 0 {
                self.packer.arrivals.put_back(arrival);
            }
            return Some(Job { copied: (job.unread & units).count_ones(), ..job });
        }
        None
    }

    /// Number of capacity units that one job may borrow.
    fn room_for_packing(&self) -> usize {
        let spare = if self.is_out_of_records() { 0 } else { self.spare_units() };
        (spare - RESERVE.units(self.units.count()).min(spare / 2)) as usize
    }

    /// Examines the marked blocks once in each period, until one has work.
    fn sweep(&mut self) {
        if !self.is_extended() {
            self.packer.sweep = None;
            return;
        }
        let is_urgent =
            || self.now_ns >= self.packer.swept_ns + CROWDED_SWEEP_NS && !self.is_below(CROWDED_PERCENT);
        if self.packer.sweep.is_none()
            && self.packer.has_marks
            && (self.period() > self.packer.swept || is_urgent())
        {
            (self.packer.has_marks, self.packer.swept_ns) = (false, self.now_ns);
            if std::mem::take(&mut self.packer.marks_all) {
                self.packer.marks = vec![u64::MAX; self.index.id_end().div_ceil(64)];
            }
            (self.packer.sweep, self.packer.swept) = (Some(0), self.period());
        }
        for _ in 0..VISITS_MAX {
            let Some(id) = self.packer.next_marked() else { return };
            self.packer.job = self.examine(id, false);
            if self.packer.job.is_some() {
                return;
            }
        }
    }

    /// Returns the work for a block. Marks the block again if some of its units are not cold yet.
    fn examine(&mut self, id: u32, has_arrived: bool) -> Option<Job> {
        let key = self.index.try_block(id)?.key;
        if self.policies.interleaves(key) {
            // Without a snapshot, clients may write to the layer.
            return (has_arrived || self.policies.closed.has_snapshot(key))
                .then(|| self.examine_sparse(id))?;
        }
        let period = self.period() as u8;
        self.index.block_mut(id).keep_cold(period, PERIODS + 1);
        let block = self.index.block(id);
        let codec =
            Some(self.policies.compression(block.key.lineage)).filter(|codec| *codec != Compression::None)?;
        let (mut plain, mut packed, mut is_early) = (0u64, 0u64, false);
        for (number, unit) in block.units() {
            let is_cold = period.wrapping_sub(unit.written) > PERIODS && block.is_at_rest(number);
            let is_wanted = unit.packed != 0 || unit.present != 0 && unit.tried != codec;
            match unit.packed {
                _ if !is_wanted => {}
                0 if is_cold => plain |= 1 << number,
                1.. if block.is_at_rest(number) => packed |= 1 << number,
                _ => is_early = true,
            }
        }
        let repacked = block.worth_repacking(codec).filter(|_| packed != 0);
        let (wanted, room) = (plain.count_ones() as usize + repacked.unwrap_or(0), self.room_for_packing());
        let repacked = repacked.filter(|_| wanted <= room);
        while plain.count_ones() as usize > room {
            plain ^= 1 << plain.ilog2();
        }
        let unread = plain | if repacked.is_some() { packed } else { 0 };
        let freed = plain.count_ones() as usize + repacked.unwrap_or(0);
        let (group, key) = (block.group, block.key);
        // Two capacity units are the fewest that packing can shrink.
        if is_early || wanted > room.max(1) {
            self.packer.mark(id);
        }
        (freed > 1).then(|| Job {
            group,
            key,
            codec,
            unread,
            copied: 0,
            candidates: Vec::new(),
            phase: Phase::Read,
        })
    }

    fn examine_sparse(&mut self, id: u32) -> Option<Job> {
        let room = if self.format >= StoreFormat::Fifth { self.room_for_packing() } else { 0 };
        let block = Some(self.index.block(id)).filter(|block| !block.is_of_keeper())?;
        let ((unread, is_early), group, key) = (interleave::choose(block, room), block.group, block.key);
        if is_early {
            self.packer.mark(id);
        }
        let (codec, candidates) = (Compression::None, Vec::new());
        (unread != 0).then_some(Job { group, key, codec, unread, copied: 0, candidates, phase: Phase::Read })
    }

    fn read_next_unit(&mut self, mut job: Job) {
        // Copies have a pace of their own, and wait for this work.
        let is_busy = self.now_ns < self.last_append_ns.max(self.reads.last_client_ns) + BUSY_NS
            && job.copied == 0
            && !self.is_packing_behind();
        let (group, key, unit) = (job.group, job.key, job.unread.trailing_zeros() as u8);
        let may_read = !is_busy || self.now_ns >= self.packer.not_before_ns;
        let Some(buffer) = may_read.then(|| self.pool.alloc_for(Claim::Client, UNIT_SIZE)).flatten() else {
            self.packer.job = Some(job);
            return;
        };
        job.unread &= !(1 << unit);
        let state = self.index.get(group, key).and_then(|block| block.unit(unit)).cloned();
        let Some(state) = state.filter(|state| state.journalled == 0 && state.present | state.packed != 0)
        else {
            self.packer.job = Some(job);
            return self.step_packing();
        };
        let pause_ns = if is_busy { UNIT_NS[usize::from(!self.options.is_rotational)] } else { 0 };
        self.packer.not_before_ns =
            self.packer.not_before_ns.max(self.now_ns.saturating_sub(BURST_NS)) + pause_ns;
        self.packer.job = Some(Job { phase: Phase::Reading(unit, Box::new(state)), ..job });
        self.begin_read(Reader::Packer, group, key, PageRange::of_unit(unit), buffer);
    }

    pub(super) fn on_read_for_packing(&mut self, result: Result<ReadPages, ReadError>) {
        let job = self.packer.job.as_mut().expect("the job waits for its read");
        let Phase::Reading(unit, state) = std::mem::replace(&mut job.phase, Phase::Read) else {
            unreachable!("the job has one read at a time")
        };
        match result {
            Ok(read) => job.candidates.push(Candidate {
                unit,
                state: *state,
                pages: match job.codec {
                    Compression::None => Some(read.buffer.to_vec()),
                    codec => codec::pack(codec, &read.buffer),
                },
                checksums: read.checksums,
            }),
            Err(ReadError::Damaged { damaged, .. }) => {
                for run in damaged.chunk_by(|a, b| a + 1 == *b) {
                    let pages = PageRange::new(PageRange::of_unit(unit).first + run[0], run.len() as u16);
                    self.events.push(StoreEvent::Damaged { group: job.group, key: job.key, pages });
                }
            }
            Err(ReadError::Failed) => {}
        }
    }

    /// The capacity units that are free after a job, if no unit changes.
    fn freed_by(&self, job: &Job) -> usize {
        let packed = || job.candidates.iter().filter(|one| one.pages.is_some());
        let stays = |extent: &PackedUnit| packed().all(|one| one.unit != extent.unit);
        packed().filter(|one| one.state.packed == 0).count()
            + self.index.get(job.group, job.key).map_or(0, |block| block.space_without(stays).len())
    }

    /// Like `lay_out`, for units that are interleaved.
    fn interleave(&mut self, job: &Job) -> Writing {
        let plan = Plan::of(job.candidates.iter().map(|one| (one.unit, &one.state)), self.room_for_packing());
        let mut writing = Writing::default();
        if plan.places.is_empty()
            || plan.places.len() < job.candidates.len()
            || plan.capacity_units() >= self.freed_by(job)
        {
            return writing;
        }
        writing.space = self.units.allocate_run(plan.capacity_units() as u32);
        writing.bytes = vec![0; plan.capacity_units() * UNIT_SIZE];
        for (one, (unit, index, packing)) in job.candidates.iter().zip(plan.places) {
            let plain = one.pages.as_ref().expect("a job without a codec keeps all pages");
            for page in bits(one.state.interleaved_pages().into()).map(usize::from) {
                writing.bytes[index * UNIT_SIZE + packing.place_of(page) * PAGE_SIZE..][..PAGE_SIZE]
                    .copy_from_slice(&plain[page * PAGE_SIZE..][..PAGE_SIZE]);
            }
            writing.extents.push(PackedUnit { unit, capacity: writing.space[index], packing });
        }
        writing
    }

    /// Allocates capacity for the packed units. Allocates nothing if the block would not shrink, or finds no room.
    fn lay_out(&mut self, job: &Job) -> Writing {
        let packed = || job.candidates.iter().filter_map(|one| Some((one.unit, one.pages.as_ref()?)));
        let most = self.freed_by(job);
        let needed = packed().map(|(_, pages)| pages.len()).sum::<usize>().div_ceil(UNIT_SIZE);
        let mut writing = Writing::default();
        if needed == 0 || needed >= most || most > self.room_for_packing() {
            return writing;
        }
        writing.space = self.units.allocate_run(needed as u32);
        for (unit, pages) in packed() {
            let last = (writing.bytes.len() + pages.len() - 1) / UNIT_SIZE;
            if last >= most - 1 {
                break;
            }
            if last == writing.space.len() {
                writing.space.push(self.units.allocate().expect("there is room for `most` units"));
            }
            if writing.bytes.len() / UNIT_SIZE < last && writing.space[last - 1] + 1 != writing.space[last] {
                writing.bytes.resize(last * UNIT_SIZE, 0);
            }
            let first = writing.bytes.len() / PAGE_SIZE;
            let packing = Packing {
                codec: job.codec,
                first: (first % PAGES_PER_UNIT) as u8,
                pages: (pages.len() / PAGE_SIZE) as u8,
            };
            writing.extents.push(PackedUnit {
                unit,
                capacity: writing.space[first / PAGES_PER_UNIT],
                packing,
            });
            writing.bytes.extend(pages);
        }
        if writing.extents.len() < packed().count() {
            std::mem::take(&mut writing).space.into_iter().for_each(|unit| self.units.release(unit));
        }
        writing
    }

    fn write_packed(&mut self, writing: &mut Writing) {
        while writing.in_flight < WRITES_MAX
            && let Some(bytes) = writing.bytes.chunks(UNIT_SIZE).nth(writing.issued)
            && let Some(mut buffer) = self.pool.alloc_for(Claim::Client, bytes.len())
        {
            buffer.copy_from_slice(bytes);
            let offset = self.layout.unit_offset(writing.space[writing.issued]);
            self.counters.written_capacity_bytes += bytes.len() as u64;
            self.operations.write(
                DeviceOperation::PackWrite,
                DeviceRole::Capacity,
                offset,
                vec![buffer.freeze()],
            );
            (writing.issued, writing.in_flight) = (writing.issued + 1, writing.in_flight + 1);
        }
    }

    pub(super) fn on_packed_written(&mut self) {
        let Some(Job { phase: Phase::Write(writing), .. }) = &mut self.packer.job else {
            unreachable!("the job waits for its writes")
        };
        writing.in_flight -= 1;
    }

    /// Lets the index use the packed units whose content is still the same.
    fn switch(&mut self, job: Job) {
        let Job { group, key, codec, candidates, phase: Phase::Write(writing), .. } = job else {
            unreachable!("only a written job is switched")
        };
        // A pending entry has reserved no capacity, because its unit had some.
        let pending = self.groups.get(&group).into_iter().flat_map(|state| &state.pending);
        let touched = pending.filter(|entry| entry.key == key).flat_map(|entry| entry.pages.units());
        let touched = touched.fold(0u64, |units, unit| units | 1 << unit);
        let block = self.index.get(group, key);
        let is_same = |one: &&Candidate| {
            let now = block.filter(|block| block.is_at_rest(one.unit)).and_then(|block| block.unit(one.unit));
            // Units of a learner can change without a new version.
            let mut pages = bits((one.state.present | one.state.packed).into()).map(usize::from);
            let checksums = block.and_then(|block| block.checksums(one.unit));
            touched >> one.unit & 1 == 0
                && now.is_some_and(|now| now.has_pages_of(&one.state))
                && checksums.is_some_and(|now| pages.all(|page| now[page] == one.checksums[page]))
        };
        let (mut extents, mut plain) = (Vec::<PackedUnit>::new(), Vec::new());
        for one in candidates.iter().filter(is_same) {
            extents.extend(writing.extents.iter().find(|extent| extent.unit == one.unit));
            plain.extend((one.pages.is_none() && one.state.packed == 0).then_some(one.unit));
        }
        let mut space = writing.space;
        if extents.is_empty() {
            space.drain(..).for_each(|unit| self.units.release(unit));
        }
        self.counters.packed_units += extents.len() as u64;
        self.counters.interleaved_units +=
            extents.iter().filter(|one| one.packing.is_interleaved()).count() as u64;
        if !extents.is_empty() || !plain.is_empty() {
            let id = self.index.id_of(group, key).expect("the block has these units");
            self.index.pack(id, &extents, space, (codec, &plain), self.journal.durable);
            if Mutation::PackedFreedEarly.is_on() {
                self.index.take_replaced(id).into_iter().for_each(|unit| self.units.release(unit));
            }
        }
    }
}

#[cfg(any(test, feature = "testing"))]
impl Packer {
    fn writings(&self) -> impl Iterator<Item = &Writing> {
        self.job.iter().chain(&self.written).filter_map(|job| match &job.phase {
            Phase::Write(writing) => Some(writing),
            _ => None,
        })
    }

    /// The capacity units with packed pages that the index does not use yet.
    pub fn taken_units(&self) -> impl Iterator<Item = &u32> {
        self.writings().flat_map(|writing| &writing.space)
    }

    pub fn writes_in_flight(&self) -> usize {
        self.writings().map(|writing| writing.in_flight).sum()
    }
}
