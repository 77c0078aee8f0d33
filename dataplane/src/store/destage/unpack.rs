//! Copies the pages that a written unit still has in its packed form to its new plain capacity.
//!
//! Damaged pages are handled like those in the journal: see `destage`.

use xsan_formats::mutation::Mutation;
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_UNIT, PageRange, UNIT_SIZE};

use super::Store;
use crate::disk::buffers::BufferMut;
use crate::io::{DeviceRole, DiskError, DiskOk};
use crate::store::codec;
use crate::store::engine::{mismatches, read_buffer};
use crate::store::index::{PackedUnit, bits};
use crate::store::operations::DeviceOperation;

/// Most device operations for unpacking in flight.
const OPERATIONS_MAX: usize = 32;

#[derive(Debug)]
pub struct Unpack {
    /// Index of the block in the cycle.
    pub(super) block: usize,
    pub(super) extent: PackedUnit,
    /// A bit for each page to copy.
    pub(super) pages: u16,
}

impl Unpack {
    /// The work for some pages of a unit. Interleaved pages are read one by one: a bad sector of a neighbour must not matter.
    pub(super) fn of(block: usize, extent: PackedUnit, pages: u16) -> Vec<Self> {
        match extent.packing.is_interleaved() {
            true => bits(pages.into()).map(|page| Self { block, extent, pages: 1 << page }).collect(),
            false => vec![Self { block, extent, pages }],
        }
    }

    /// The first page to read, among the pages of all capacity units, and their number.
    fn source(&self) -> (u64, usize) {
        let (packing, page) = (self.extent.packing, self.pages.trailing_zeros() as usize);
        if !packing.is_interleaved() {
            return (self.extent.page(), packing.pages.into());
        }
        let place = if Mutation::InterleavedUnrotated.is_on() { page } else { packing.place_of(page) };
        (self.extent.page() + place as u64, 1)
    }
}

impl Store {
    pub(super) fn step_unpack(&mut self) {
        while self.destage.unpacking < OPERATIONS_MAX
            && let Some(next) = self.destage.unpacks.front()
            && let Some(buffer) = self.pool.alloc(next.source().1 * PAGE_SIZE)
            && let Some(unit) = self.pool.alloc(UNIT_SIZE)
        {
            let unpack = self.destage.unpacks.pop_front().expect("it was found above");
            let offset = self.layout.units.offset + unpack.source().0 * PAGE_SIZE as u64;
            let purpose = DeviceOperation::UnpackRead(Box::new((unpack, unit)));
            self.destage.unpacking += 1;
            self.operations.read(purpose, DeviceRole::Capacity, offset, buffer);
        }
    }

    pub(in crate::store) fn on_unpack_read(
        &mut self,
        (unpack, mut unit): (Unpack, BufferMut),
        result: Result<DiskOk, DiskError>,
    ) {
        if self.failed {
            return;
        }
        self.destage.unpacking -= 1;
        let Unpack { block, extent, pages } = unpack;
        // The checksums show which pages are damaged.
        match result {
            Ok(done) if extent.packing.is_interleaved() => {
                unit[pages.trailing_zeros() as usize * PAGE_SIZE..][..PAGE_SIZE]
                    .copy_from_slice(&read_buffer(done));
            }
            Ok(done) => {
                _ = codec::unpack(extent.packing.codec, &read_buffer(done), &mut unit, 0..PAGES_PER_UNIT)
            }
            Err(_) => unit.fill(0),
        }
        let snapshot = &mut self.destage.blocks[block];
        let record = *snapshot.record.units.get(extent.unit);
        let is_copied = |page: &u16| pages >> page & 1 == 1;
        let bad = mismatches(&unit, &record.checksums).into_iter().filter(is_copied);
        let bad = Vec::from_iter(bad.map(|page| PageRange::of_unit(extent.unit).first + page));
        let stays = !bad.is_empty() && !snapshot.copy_damaged;
        snapshot.failed |= stays;
        self.report_damage(block, &bad, stays);
        let (unit, copied) = (unit.freeze(), Vec::from_iter((0..PAGES_PER_UNIT as u16).filter(is_copied)));
        for run in copied.chunk_by(|a, b| a + 1 == *b).filter(|_| !stays) {
            let (start, bytes) = (usize::from(run[0]) * PAGE_SIZE, run.len() * PAGE_SIZE);
            let offset = self.layout.unit_offset(record.capacity) + start as u64;
            self.destage.unpacking += 1;
            self.counters.written_capacity_bytes += bytes as u64;
            let parts = vec![unit.slice(start..start + bytes)];
            self.operations.write(DeviceOperation::UnpackWrite, DeviceRole::Capacity, offset, parts);
        }
    }

    pub(in crate::store) const fn on_unpack_written(&mut self) {
        self.destage.unpacking -= 1;
    }
}
