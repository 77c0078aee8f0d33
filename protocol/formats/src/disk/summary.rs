//! Summary: the block records without their page checksums, close together. It takes a tenth of their space.
//!
//! A *sheet* has the entries of five slots. The *head* says whether the sheets are current.
//! In place of its checksums, each unit has one digest of them.

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::block_record::{BlockRecord, RawUnit, UnitRecord};
use super::{
    DiskFormatError, FORMAT_VERSION, RawKey, check, check_counters, check_seal, check_version, seal,
};
use crate::checksum::crc32c;
use crate::ids::{GroupId, StoreId, Version};
use crate::units::{PAGE_SIZE, PAGES_PER_UNIT, UNITS_PER_BLOCK};

pub const SHEET_MAGIC: [u8; 8] = *b"XSANSHET";
pub const HEAD_MAGIC: [u8; 8] = *b"XSANSUMH";
pub const SHEET_SIZE: usize = 2 * PAGE_SIZE;
pub const SLOTS_PER_SHEET: u32 = 5;
/// Space for one of the two heads, which are written in turn.
pub const HEAD_SIZE_MAX: usize = 8 * PAGE_SIZE;
pub const PENDING_SLOTS_MAX: usize = (HEAD_SIZE_MAX - size_of::<RawHead>()) / 4;

/// The generation of an entry that says nothing about its slot. That of a blank slot is 0.
const UNKNOWN: u64 = u64::MAX;

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawUnitSummary {
    unit: RawUnit, // 0
    digest: U32,   // 20
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawEntry {
    key: RawKey,                              // 0
    generation: U64,                          // 16
    cycle: U64,                               // 24
    entry_position: U64,                      // 32
    push_position: U64,                       // 40
    group: U32,                               // 48
    units: [RawUnitSummary; UNITS_PER_BLOCK], // 52
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawSheet {
    magic: [u8; 8],                                // 0
    checksum: U32,                                 // 8
    version: U16,                                  // 12
    reserved: U16,                                 // 14
    store: U64,                                    // 16
    first_slot: U32,                               // 24
    entries: [RawEntry; SLOTS_PER_SHEET as usize], // 28
    padding: [u8; 224],                            // 7968
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawHead {
    magic: [u8; 8],     // 0
    checksum: U32,      // 8
    version: U16,       // 12
    pending_count: U16, // 14
    store: U64,         // 16
    session: U64,       // 24
    cycle: U64,         // 32, the pending slots follow
}

const _: () = assert!(size_of::<RawEntry>() == 1588);
const _: () = assert!(size_of::<RawSheet>() == SHEET_SIZE);
const _: () = assert!(size_of::<RawHead>() == 40);

/// The digest of the checksums of the `present` pages.
pub fn digest(checksums: &[u32; PAGES_PER_UNIT], present: u16) -> u32 {
    let of_page = |page: usize| U32::new(if present >> page & 1 == 1 { checksums[page] } else { 0 });
    crc32c(std::array::from_fn::<_, PAGES_PER_UNIT, _>(of_page).as_bytes())
}

/// A sheet in a buffer. Its entries are numbered by their slots.
pub struct Sheet<'a>(&'a mut RawSheet);

impl<'a> Sheet<'a> {
    /// Starts the sheet that has this slot. All its entries are blank.
    ///
    /// # Panics
    /// The length of `out` is not [`SHEET_SIZE`].
    pub fn blank(out: &'a mut [u8], store: StoreId, slot: u32) -> Self {
        out.fill(0);
        let raw = RawSheet::mut_from_bytes(out).expect("`out` has the length of one sheet");
        (raw.version, raw.store) = (FORMAT_VERSION.into(), store.0.into());
        raw.first_slot = (slot - slot % SLOTS_PER_SHEET).into();
        Self(raw)
    }

    /// Checks that `bytes` are the sheet that has this slot.
    ///
    /// # Errors
    /// 200 `StoreNotFormatted` (never written), 206 `StoreCorrupt`, 208 `FormatUnsupported`.
    pub fn decode(bytes: &'a mut [u8], store: StoreId, slot: u32) -> Result<Self, DiskFormatError> {
        let length = DiskFormatError::Length { found: bytes.len(), expected: SHEET_SIZE };
        let raw = RawSheet::mut_from_bytes(bytes).map_err(|_| length)?;
        check_seal(SHEET_MAGIC, raw.as_bytes())?;
        check_version(raw.version.get())?;
        check(raw.reserved.get() == 0 && raw.padding == [0; 224], "reserved")?;
        check(raw.store.get() == store.0, "store")?;
        check(raw.first_slot.get() == slot - slot % SLOTS_PER_SHEET, "first_slot")?;
        Ok(Self(raw))
    }

    fn entry(&self, slot: u32) -> &RawEntry {
        &self.0.entries[(slot - self.0.first_slot.get()) as usize]
    }

    fn cleared(&mut self, slot: u32) -> &mut RawEntry {
        let entry = &mut self.0.entries[(slot - self.0.first_slot.get()) as usize];
        entry.as_mut_bytes().fill(0);
        entry
    }

    /// The generation of the slot's record: 0 if it is blank, and `None` if the sheet does not know it.
    pub fn generation(&self, slot: u32) -> Option<u64> {
        Some(self.entry(slot).generation.get()).filter(|generation| *generation != UNKNOWN)
    }

    /// Gives `record` the entry of a slot that has a record.
    ///
    /// Only the first checksum of each unit is set: to its digest, or to the checksum of its stub.
    ///
    /// # Errors
    /// 206 `StoreCorrupt`.
    pub fn read(&self, slot: u32, record: &mut BlockRecord) -> Result<(), DiskFormatError> {
        let entry = self.entry(slot);
        let RawEntry { generation, cycle, entry_position, push_position, .. } = *entry;
        check_counters(&[generation, cycle, entry_position, push_position], "counters")?;
        (record.slot, record.group, record.key) = (slot, GroupId(entry.group.get()), entry.key.into());
        (record.generation, record.cycle, record.acked) = (generation.get(), cycle.get(), Version::ZERO);
        (record.entry_position, record.push_position) = (entry_position.get(), push_position.get());
        for (unit, raw) in record.units.iter_mut().zip(&entry.units) {
            let UnitRecord { version, capacity, present, packing, .. } = raw.unit.decode()?;
            (unit.version, unit.capacity, unit.present, unit.packing) = (version, capacity, present, packing);
            unit.checksums[0] = raw.digest.get();
        }
        Ok(())
    }

    pub fn set(&mut self, record: &BlockRecord) {
        let entry = self.cleared(record.slot);
        (entry.key, entry.group) = (record.key.into(), record.group.0.into());
        (entry.generation, entry.cycle) = (record.generation.into(), record.cycle.into());
        (entry.entry_position, entry.push_position) =
            (record.entry_position.into(), record.push_position.into());
        for (raw, unit) in entry.units.iter_mut().zip(record.units.iter()) {
            let digest =
                if unit.present == 0 { unit.checksums[0] } else { digest(&unit.checksums, unit.present) };
            *raw = RawUnitSummary { unit: (*unit).into(), digest: digest.into() };
        }
    }

    /// Drops an entry that is not that of the record with this generation.
    pub fn confirm(&mut self, slot: u32, generation: u64) {
        if self.generation(slot) != Some(generation) {
            self.cleared(slot).generation = (if generation == 0 { 0 } else { UNKNOWN }).into();
        }
    }

    /// Completes the sheet with its checksum.
    pub fn finish(self) {
        seal(SHEET_MAGIC, self.0.as_mut_bytes());
    }
}

/// The head of a summary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Head {
    pub store: StoreId,
    /// The session that keeps the sheets current. A release that knows no summary begins another one.
    pub session: u64,
    /// While this is the newest checkpoint, the records of the `pending` slots may differ from their entries.
    pub cycle: u64,
    pub pending: Vec<u32>,
}

impl Head {
    pub const fn size(pending_count: usize) -> usize {
        (size_of::<RawHead>() + 4 * pending_count).next_multiple_of(PAGE_SIZE)
    }

    /// # Panics
    /// The length of `out` is not `size`, or too many slots are pending.
    pub fn encode(&self, out: &mut [u8]) {
        assert!(self.pending.len() <= PENDING_SLOTS_MAX && out.len() == Self::size(self.pending.len()));
        out.fill(0);
        let (raw, rest) = RawHead::mut_from_prefix(out).expect("`out` has at least a page");
        (raw.version, raw.pending_count) = (FORMAT_VERSION.into(), (self.pending.len() as u16).into());
        (raw.store, raw.session, raw.cycle) = (self.store.0.into(), self.session.into(), self.cycle.into());
        rest.as_chunks_mut().0.iter_mut().zip(&self.pending).for_each(|(to, slot)| *to = slot.to_le_bytes());
        seal(HEAD_MAGIC, out);
    }

    /// Decodes the head at the start of `bytes`.
    ///
    /// # Errors
    /// 200 `StoreNotFormatted` (never written), 206 `StoreCorrupt`, 208 `FormatUnsupported`.
    pub fn decode(bytes: &[u8]) -> Result<Self, DiskFormatError> {
        let short = |expected| DiskFormatError::Length { found: bytes.len(), expected };
        let (raw, rest) = RawHead::ref_from_prefix(bytes).map_err(|_| short(PAGE_SIZE))?;
        let count = usize::from(raw.pending_count.get());
        check_seal(HEAD_MAGIC, bytes.get(..Self::size(count)).ok_or(short(Self::size(count)))?)?;
        check_version(raw.version.get())?;
        check_counters(&[raw.session, raw.cycle], "counters")?;
        let pending = rest.as_chunks().0[..count].iter().map(|slot| u32::from_le_bytes(*slot)).collect();
        Ok(Self {
            store: StoreId(raw.store.get()),
            session: raw.session.get(),
            cycle: raw.cycle.get(),
            pending,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Epoch, Seq};

    const STORE: StoreId = StoreId(7);

    #[test]
    fn a_sheet_returns_its_records_with_digests_and_refuses_any_flipped_bit() {
        let mut record = BlockRecord { slot: 11, generation: 3, cycle: 9, ..BlockRecord::blank(STORE) };
        let version = Version::new(Epoch(2), Seq(5));
        record.units[1] =
            UnitRecord { version, capacity: 4, present: 0b101, checksums: [8; 16], ..UnitRecord::EMPTY };
        let mut bytes = vec![0xff; SHEET_SIZE];
        let mut sheet = Sheet::blank(&mut bytes, STORE, 14);
        sheet.set(&record);
        [(11, 3), (12, 1), (13, 0)]
            .into_iter()
            .for_each(|(slot, generation)| sheet.confirm(slot, generation));
        sheet.finish();
        let (sheet, mut found) = (Sheet::decode(&mut bytes, STORE, 10).unwrap(), BlockRecord::blank(STORE));
        assert_eq!([11, 12, 13].map(|slot| sheet.generation(slot)), [Some(3), None, Some(0)]);
        sheet.read(11, &mut found).unwrap();
        record.units[1].checksums = [0; 16];
        record.units[1].checksums[0] =
            digest(&std::array::from_fn(|page| if page == 1 { 99 } else { 8 }), 0b101);
        assert_eq!(found, record);
        assert!(
            Sheet::decode(&mut bytes, STORE, 15).is_err()
                && Sheet::decode(&mut bytes, StoreId(8), 10).is_err()
        );
        for byte in 0..SHEET_SIZE {
            bytes[byte] ^= 1 << (byte % 8);
            assert!(Sheet::decode(&mut bytes, STORE, 10).is_err());
            bytes[byte] ^= 1 << (byte % 8);
        }
    }

    #[test]
    fn a_head_has_as_many_pages_as_its_list_needs() {
        for count in [0, 1014, 1015, PENDING_SLOTS_MAX as u32] {
            let head = Head { store: STORE, session: 2, cycle: 3, pending: (0..count).collect() };
            let (mut bytes, size) = (vec![0xff; HEAD_SIZE_MAX], Head::size(count as usize));
            head.encode(&mut bytes[..size]);
            assert_eq!(Head::decode(&bytes), Ok(head));
            assert!(Head::decode(&bytes[..size - 1]).is_err());
            bytes[size - 1] ^= 1;
            assert!(Head::decode(&bytes).is_err());
        }
    }
}
