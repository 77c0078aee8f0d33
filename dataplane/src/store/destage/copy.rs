//! Copies the pages of a destage cycle from memory or the journal to their capacity units.

use std::ops::Range;

use smallvec::SmallVec;
use xsan_formats::limits::PAGES_PER_WRITE_MAX;
use xsan_formats::mutation::Mutation;
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_UNIT, PageRange};

use super::{Phase, SKIP_NS, Store};
use crate::disk::buffers::{Buffer, BufferMut};
use crate::io::{DeviceRole, DiskError, DiskOk, Parts};
use crate::store::StoreEvent;
use crate::store::engine::{mismatches, read_buffer};
use crate::store::index::{JournalPage, Snapshot};
use crate::store::operations::DeviceOperation;

/// Pages of one block that are adjacent in capacity.
#[derive(Debug)]
pub(super) struct Run {
    /// Index of the block in the cycle.
    pub(super) block: usize,
    pub(super) offset: u64,
    pub(super) pages: SmallVec<JournalPage, 1>,
}

/// Most runs of random writes have one page.
type Pieces<T> = SmallVec<T, 2>;

/// A run that is being copied. Each piece is contiguous in the journal, and `parts` has its data.
#[derive(Debug)]
pub(super) struct Copying {
    run: Run,
    pieces: Pieces<Range<usize>>,
    parts: Pieces<Option<Buffer>>,
    left: usize,
    /// Pages that are unreadable or do not match their checksums.
    bad: Vec<u16>,
    /// The run stays in the journal and is not copied.
    stays: bool,
}

crate::disk::pooled::poolable!(Copying);

impl Store {
    pub(super) fn runs_of(&self, block: usize, snapshot: &Snapshot, runs: &mut Vec<Run>) {
        let first = runs.len();
        for page in &snapshot.pages {
            let (unit, within) = (page.page as usize / PAGES_PER_UNIT, page.page as usize % PAGES_PER_UNIT);
            let unit_offset = self.layout.unit_offset(snapshot.record.units.get(unit as u8).capacity);
            let offset = unit_offset + (within * PAGE_SIZE) as u64;
            if let Some(last) = runs[first..].last_mut()
                && last.offset + (last.pages.len() * PAGE_SIZE) as u64 == offset
                && last.pages.len() < PAGES_PER_WRITE_MAX
            {
                last.pages.push(*page);
            } else {
                runs.push(Run { block, offset, pages: [*page].into() });
            }
        }
    }

    pub(super) fn step_copy(&mut self) {
        // A damaged record can be rebuilt only while the pages in capacity are unchanged.
        if !self.destage.unloaded.is_empty() || self.destage.loading > 0 {
            return;
        }
        let most = self.copies_allowed();
        self.step_unpack();
        while self.destage.pages_in_flight < most {
            let Some(run) = self.destage.runs.pop_front() else { break };
            if let Err(mut run) = self.start_copy(run) {
                // The pieces of a long run may need more chunks than the pool keeps for destage.
                if self.destage.copying.is_empty() && run.pages.len() > 1 {
                    let pages = run.pages.drain(run.pages.len() / 2..).collect();
                    let offset = run.offset + (run.pages.len() * PAGE_SIZE) as u64;
                    self.destage.runs.push_front(Run { block: run.block, offset, pages });
                }
                // Client requests hold the buffers and will return them.
                self.destage.runs.push_front(run);
                break;
            }
        }
        let is_unpacked = self.destage.unpacks.is_empty() && self.destage.unpacking == 0;
        if self.destage.runs.is_empty() && self.destage.copying.is_empty() && is_unpacked {
            self.enter_flush(Phase::FlushCapacity);
        }
    }

    fn start_copy(&mut self, run: Run) -> Result<(), Run> {
        let page = PAGE_SIZE as u64;
        let mut pieces = Pieces::<Range<usize>>::new();
        // If one sector is unreadable, the pages next to it can still be read one by one.
        let page_by_page = self.index.block(self.destage.blocks[run.block].id).damaged_cycles > 0;
        let payload = |page: &JournalPage| self.payloads.get(page.position);
        for (index, at) in run.pages.iter().enumerate() {
            let is_read = payload(at).is_none() && index > 0 && payload(&run.pages[index - 1]).is_none();
            let follows = is_read && !page_by_page && {
                let before = run.pages[index - 1].position;
                before + page == at.position && !at.position.is_multiple_of(self.layout.journal.bytes)
            };
            match pieces.last_mut() {
                Some(last) if follows => last.end = index + 1,
                _ => pieces.push(index..index + 1),
            }
        }
        let parts: Pieces<Option<Buffer>> =
            pieces.iter().map(|piece| payload(&run.pages[piece.start]).cloned()).collect();
        let missing = (0..pieces.len()).filter(|index| parts[*index].is_none());
        let buffers = missing.map(|index| Some((index, self.pool.alloc(pieces[index].len() * PAGE_SIZE)?)));
        let buffers: Option<Vec<(usize, BufferMut)>> = buffers.collect();
        let Some(buffers) = buffers else { return Err(run) };
        let read_pages: usize = buffers.iter().map(|(index, _)| pieces[*index].len()).sum();
        self.counters.destaged_from_journal += read_pages as u64;
        self.counters.destaged_from_memory += (run.pages.len() - read_pages) as u64;
        let number = self.destage.next_run;
        self.destage.next_run += 1;
        self.destage.pages_in_flight += run.pages.len();
        self.destage.pace.on_copy(run.pages.len());
        let left = buffers.len();
        for (index, buffer) in buffers {
            let offset = self.layout.journal_offset(run.pages[pieces[index].start].position);
            let purpose = DeviceOperation::DestageRead { run: number, piece: index };
            self.operations.read(purpose, self.layout.journal_device, offset, buffer);
        }
        let copying = Copying { left, parts, pieces, run, bad: Vec::new(), stays: false };
        self.destage.copying.insert(number, copying.into());
        if left == 0 {
            self.write_run(number);
        }
        Ok(())
    }

    pub(in crate::store) fn on_destage_read(
        &mut self,
        number: u64,
        piece: usize,
        result: Result<DiskOk, DiskError>,
    ) {
        if self.failed {
            return;
        }
        let copying =
            &mut **self.destage.copying.get_mut(&number).expect("a run is kept until it is written");
        let pages = &copying.run.pages[copying.pieces[piece].clone()];
        let snapshot = &mut self.destage.blocks[copying.run.block];
        let part = &mut copying.parts[piece];
        let bad = match result {
            Ok(done) => {
                let buffer = read_buffer(done);
                let checksums: Vec<u32> = pages.iter().map(|page| page.checksum).collect();
                let bad = mismatches(&buffer, &checksums);
                *part = Some(buffer.freeze());
                bad
            }
            // The next cycle reads page by page and finds the unreadable pages.
            Err(_) if pages.len() > 1 => Vec::new(),
            Err(_) => vec![0],
        };
        copying.left -= 1;
        if part.is_none() && snapshot.copy_damaged {
            *part = self.pool.alloc(pages.len() * PAGE_SIZE).map(zeroed);
        }
        let stays = part.is_none() || !snapshot.copy_damaged && !bad.is_empty();
        copying.bad.extend(bad.iter().map(|index| pages[usize::from(*index)].page));
        copying.stays |= stays;
        snapshot.failed |= stays;
        if copying.left == 0 {
            let (block, stays, mut bad) =
                (copying.run.block, copying.stays, std::mem::take(&mut copying.bad));
            bad.sort_unstable();
            self.report_damage(block, &bad, stays);
            self.write_run(number);
        }
    }

    /// Reports damaged pages of a block of the cycle, without the intact pages between them.
    pub(super) fn report_damage(&mut self, block: usize, bad: &[u16], stays: bool) {
        if bad.is_empty() {
            return;
        }
        self.counters.checksum_errors += bad.len() as u64;
        let snapshot = &self.destage.blocks[block];
        self.index.block_mut(snapshot.id).skip_until_ns = self.now_ns.saturating_add(SKIP_NS);
        let (group, key) = (snapshot.record.group, snapshot.record.key);
        tracing::warn!(store = %self.id, %group, %key, pages = ?bad, stays, "destage found damaged pages");
        for run in bad.chunk_by(|a, b| a + 1 == *b).filter(|_| !Mutation::DamageLeft.is_on()) {
            let pages = PageRange::new(run[0], run.len() as u16);
            self.events.push(StoreEvent::Damaged { group, key, pages });
        }
    }

    fn write_run(&mut self, number: u64) {
        let copying = self.destage.copying.get_mut(&number).expect("the run's last piece has just been read");
        if copying.stays {
            return self.end_run(number);
        }
        let parts: Parts = copying.parts.iter_mut().filter_map(Option::take).collect();
        assert!(parts.len() == copying.pieces.len());
        copying.run.pages.iter().for_each(|page| self.payloads.remove(page.position));
        let (offset, bytes) = (copying.run.offset, copying.run.pages.len() * PAGE_SIZE);
        self.counters.written_capacity_bytes += bytes as u64;
        self.operations.write(
            DeviceOperation::DestageWrite { run: number },
            DeviceRole::Capacity,
            offset,
            parts,
        );
    }

    pub(in crate::store) fn on_destage_written(&mut self, number: u64) {
        self.end_run(number);
    }

    fn end_run(&mut self, number: u64) {
        let copying = self.destage.copying.remove(&number).expect("a run ends once");
        self.destage.pages_in_flight -= copying.run.pages.len();
    }
}

/// Fills a buffer with zeroes in place of an unreadable page. Reads will report the page as damaged.
fn zeroed(mut buffer: BufferMut) -> Buffer {
    buffer.fill(0);
    buffer.freeze()
}
