//! Targets for `Store::open` on damaged images, and for the work of the opened store.
//!
//! An input is a list of edits of a small image. This keeps inputs short, and every input is valid.
//! An edit has 16 bytes: image, region, operation, repeat, page, place and value.
//! Bit 7 of the operation also repairs the checksum of the damaged record ("sealed").
//! Only a bug in XSAN's own writer or an attacker can cause a sealed record with wrong content.
//!
//! Checks
//! - Opening returns a store or an error.
//! - Every page that the store returns matches its checksum.
//! - Without sealed edits, every returned page is zero or was once written there.
//! - Flushed pages are still there if the store reports no damage and no edit hit the journal.
//!   Pages that do not match their checksum are exempt.
//! - An opened store opens again.
//! - An opened store accepts a write and returns it after the next opening.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, ensure};
use xsan_dataplane::disk::buffers::BufferPool;
use xsan_dataplane::io::{Device, DiskAction};
use xsan_dataplane::store::{
    Entry, FormatParameters, Options, PageData, ReadError, Record, Recovered, Store, StoreEvent, StoreView,
};
use xsan_dataplane::testing::{Random, SimDevice};
use xsan_protocol::checksum::{crc32c, page_checksums};
use xsan_protocol::disk::journal::BatchHeader;
use xsan_protocol::disk::superblock::Superblock;
use xsan_protocol::disk::{block_record, checkpoint, journal, superblock};
use xsan_protocol::ids::{BlockKey, Epoch, GroupId, NodeId, Seq, StoreId, Version};
use xsan_protocol::units::{PAGE_SIZE, PageRange, UNIT_SIZE};

use super::disk::seal;
use super::wire::key;
use crate::mutate::edge_value;
use crate::target::{Form, KnownPanic, Target, Verdict};

pub const TARGETS: &[Target] = &[
    Target {
        name: "store-damage",
        description: "a store with rotten, lost, stale or unreadable pages",
        check: |edits| check(edits, false),
        ..STORE
    },
    Target {
        name: "store-sealed",
        description: "a store with wrong records whose checksums are valid",
        check: |edits| check(edits, true),
        known_panics: KNOWN_PANICS,
        ..STORE
    },
];

const STORE: Target = Target {
    name: "",
    description: "",
    form: Form::Bytes,
    bytes_max: 16 * EDIT_BYTES,
    test_inputs: 250,
    seeds,
    fix,
    check: |_| Ok(Verdict::Refused),
    known_panics: &[],
};

/// Panics of `store` that are reported but not fixed yet; see docs/testing/findings.md.
const KNOWN_PANICS: &[KnownPanic] = &[];

const EDIT_BYTES: usize = 16;
const GROUPS: [GroupId; 2] = [GroupId(3), GroupId(4)];
const BLOCKS: u32 = 3;
const PAGES: PageRange = PageRange::new(0, 48);
const JOURNAL_BYTES: u64 = 16 << 20;
const DEVICE_BYTES: u64 = 40 << 20;
const PAGE: u64 = PAGE_SIZE as u64;

thread_local! {
    static POOL: &'static BufferPool = BufferPool::anonymous(96 << 20);
    static IMAGES: OnceCell<Vec<Image>> = const { OnceCell::new() };
}

fn pool() -> &'static BufferPool {
    POOL.with(|pool| *pool)
}

/// An open store on a simulated device that completes every operation at once.
struct TestStore {
    device: SimDevice,
    store: Store,
    events: Vec<StoreEvent>,
}

impl TestStore {
    fn open(device: &SimDevice) -> Result<(Self, Recovered), xsan_dataplane::store::OpenError> {
        let (store, recovered) = Store::open(device, None, pool(), Options::default())?;
        Ok((Self { device: device.clone(), store, events: Vec::new() }, recovered))
    }

    /// Runs the store until it has no more device operations.
    fn settle(&mut self) -> anyhow::Result<()> {
        for _ in 0..100_000 {
            let mut actions = Vec::new();
            self.store.end_turn(&mut actions);
            self.store.take_events(&mut self.events);
            if actions.is_empty() {
                return Ok(());
            }
            for action in actions {
                if let Some((offset, length)) = extent(&action) {
                    ensure!(
                        offset + length <= DEVICE_BYTES,
                        "the store accesses {length} bytes at {offset}, beyond the end of the device"
                    );
                }
                let mark = self.device.mark();
                self.store.on_disk(self.device.carry_out(action, mark));
            }
        }
        anyhow::bail!("the store never becomes idle")
    }

    /// Queues a write; `None` as content writes zeroes. Returns whether the store accepted it.
    fn write(&mut self, group: GroupId, block: BlockKey, pages: PageRange, content: Option<u64>) -> bool {
        let tail = self.store.tail(group);
        let Some(seq) = tail.last.seq.0.checked_add(1) else { return false };
        let entry = Entry {
            group,
            version: Version::new(Epoch(tail.last.epoch.0.max(1)), Seq(seq)),
            acked: tail.acked,
            key: block,
            pages,
            data: content.map(|content| data(content, pages.count)),
            previous_first: Version::ZERO,
            previous_last: Version::ZERO,
        };
        self.store.append(Record::Entry(entry)).is_ok()
    }

    /// Writes to the journal and applies the entry.
    fn write_and_apply(&mut self, group: GroupId, block: u32, pages: PageRange, content: Option<u64>) {
        assert!(self.write(group, key(block), pages, content), "a new store has room");
        self.settle().expect("a new store becomes idle");
        self.store.apply(group, self.store.tail(group).last.seq);
    }

    fn push(&mut self, group: GroupId, block: u32, unit: u8, content: u64) {
        let as_of = self.store.tail(group).last.seq;
        let push = Record::Push {
            token: 1,
            group,
            key: key(block),
            unit,
            version: Version::new(Epoch(2), as_of),
            as_of,
            data: Some(data(content, 16)),
            lost: 0,
            stub_checksum: 0,
        };
        self.store.append(push).expect("a new store has room");
        self.settle().expect("a new store becomes idle");
    }

    fn flush(&mut self) {
        self.store.flush(7);
        self.settle().expect("a new store becomes idle");
    }

    /// Lets so much time pass without a write that the store destages everything.
    fn idle(&mut self, now_ns: u64) -> anyhow::Result<()> {
        self.store.tick(now_ns);
        self.settle()
    }

    /// Reads a range. Returns the undamaged pages with their numbers.
    fn read(
        &mut self,
        group: GroupId,
        block: BlockKey,
        pages: PageRange,
    ) -> anyhow::Result<Vec<(u16, Vec<u8>)>> {
        let buffer = pool().alloc(pages.bytes()).context("the buffer pool is empty")?;
        self.store.read(99, None, group, block, pages, buffer);
        self.settle()?;
        let at = self.events.iter().position(|event| matches!(event, StoreEvent::ReadDone { token: 99, .. }));
        let StoreEvent::ReadDone { result, .. } = self.events.swap_remove(at.context("a read does not end")?)
        else {
            anyhow::bail!("the event is a ReadDone")
        };
        let (buffer, checksums, damaged) = match result {
            Ok(read) => (read.buffer, read.checksums, Vec::new()),
            Err(ReadError::Damaged { buffer, damaged, expected }) => (buffer, expected, damaged),
            Err(ReadError::Failed) => anyhow::bail!("the store has failed although its device works"),
        };
        let mut good = Vec::new();
        for (index, bytes) in buffer.as_chunks::<PAGE_SIZE>().0.iter().enumerate() {
            if damaged.contains(&(index as u16)) {
                continue;
            }
            ensure!(crc32c(bytes) == checksums[index], "page {index} of {block} does not match its checksum");
            good.push((pages.first + index as u16, bytes.to_vec()));
        }
        Ok(good)
    }
}

/// Offset and length of a read or write.
fn extent(action: &DiskAction) -> Option<(u64, u64)> {
    match action {
        DiskAction::Read { offset, buffer, .. } => Some((*offset, buffer.len() as u64)),
        DiskAction::Write { offset, parts, .. } => {
            Some((*offset, parts.iter().map(|part| part.len() as u64).sum()))
        }
        DiskAction::Discard { offset, bytes, .. } => Some((*offset, *bytes)),
        DiskAction::Flush { .. } => None,
    }
}

/// The bytes of a page with content number `content`.
fn page_bytes(content: u64) -> [u8; PAGE_SIZE] {
    let mut page = [0; PAGE_SIZE];
    for (index, word) in page.as_chunks_mut::<8>().0.iter_mut().enumerate() {
        word.copy_from_slice(&(content.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ index as u64).to_le_bytes());
    }
    page
}

/// Data of `count` pages with the content numbers from `first` on.
fn data(first: u64, count: u16) -> PageData {
    let mut buffer = pool().alloc(usize::from(count) * PAGE_SIZE).expect("the pool is large");
    for (content, page) in (first..).zip(buffer.as_chunks_mut::<PAGE_SIZE>().0) {
        page.copy_from_slice(&page_bytes(content));
    }
    let checksums = page_checksums(&buffer);
    PageData { bytes: buffer.freeze(), checksums }
}

/// Every page content that was ever written, as group, block, page and checksum.
type Written = BTreeSet<(GroupId, u32, u16, u32)>;

/// Checksums of each page's contents since the last flush, oldest first.
/// The first checksum is that of the flushed content.
type Flushed = BTreeMap<(GroupId, u32, u16), Vec<u32>>;

/// Record of all writes and flushes of a store.
#[derive(Default)]
struct WriteLog {
    written: Written,
    flushed: Flushed,
}

impl WriteLog {
    fn on_write(&mut self, group: GroupId, block: u32, pages: PageRange, content: Option<u64>) {
        for (index, page) in pages.pages().enumerate() {
            let bytes = content.map_or([0; PAGE_SIZE], |content| page_bytes(content + index as u64));
            self.written.insert((group, block, page, crc32c(&bytes)));
            let never_written = || vec![crc32c(&[0; PAGE_SIZE])];
            self.flushed.entry((group, block, page)).or_insert_with(never_written).push(crc32c(&bytes));
        }
    }

    /// Keeps only the current content of each page, because older contents are now invalid.
    fn on_flush(&mut self) {
        self.flushed.values_mut().for_each(|contents| drop(contents.drain(..contents.len() - 1)));
    }
}

/// A store image to damage.
struct Image {
    device: SimDevice,
    superblock: Superblock,
    writes: WriteLog,
    /// Offsets of the journal pages that start with the head of a batch.
    heads: Vec<u64>,
    /// Offsets of all other used journal pages.
    data: Vec<u64>,
}

impl Image {
    /// Makes an image with writes of all kinds.
    ///
    /// - Stage 0: all data is in the journal.
    /// - Stage 1: all data is destaged.
    /// - Stage 2: some data is destaged and some in the journal. The store was reopened without a clean stop.
    fn make(stage: u32) -> Self {
        let device = SimDevice::new(DEVICE_BYTES);
        let parameters = FormatParameters {
            node: NodeId(1),
            store: StoreId(0xabcd),
            created_ns: 1,
            journal_bytes: Some(JOURNAL_BYTES),
            ..FormatParameters::default()
        };
        Store::format(&device, None, &parameters, pool()).expect("the device is large enough");
        let (mut opened, _) = TestStore::open(&device).expect("a new store opens");
        let mut writes = WriteLog::default();
        let mut content = 1000;
        let mut round = |opened: &mut TestStore, writes: &mut WriteLog| {
            for group in GROUPS {
                for (block, pages) in
                    [(0, PageRange::new(0, 20)), (1, PageRange::new(14, 6)), (0, PageRange::new(3, 1))]
                {
                    content += 100;
                    writes.on_write(group, block, pages, Some(content));
                    opened.write_and_apply(group, block, pages, Some(content));
                }
                writes.on_write(group, 1, PageRange::new(16, 16), None);
                opened.write_and_apply(group, 1, PageRange::new(16, 16), None);
                content += 100;
                writes.on_write(group, 2, PageRange::of_unit(1), Some(content));
                opened.push(group, 2, 1, content);
            }
        };
        round(&mut opened, &mut writes);
        opened.flush();
        writes.on_flush();
        if stage > 0 {
            opened.idle(20_000_000_000).expect("a new store becomes idle");
        }
        if stage > 1 {
            round(&mut opened, &mut writes);
            opened.flush();
            writes.on_flush();
            let last = opened.store.tail(GROUPS[1]).last;
            let last = Version::new(Epoch(2), Seq(last.seq.0 + 5));
            opened.store.append(Record::Reset { group: GROUPS[1], last }).expect("a new store has room");
            opened.settle().expect("a new store becomes idle");
            (opened, _) = TestStore::open(&device).expect("an undamaged store opens");
            round(&mut opened, &mut writes);
        }
        // These entries are in the journal, but not acknowledged.
        for block in 0..2 {
            assert!(
                opened.write(GROUPS[0], key(block), PageRange::new(5, 2), Some(9000)),
                "a new store has room"
            );
            writes.on_write(GROUPS[0], block, PageRange::new(5, 2), Some(9000));
        }
        opened.settle().expect("a new store becomes idle");
        let mut page = vec![0; PAGE_SIZE];
        device.read_at(0, &mut page).expect("a simulated device reads");
        let superblock = Superblock::decode(&page).expect("a new store has a superblock");
        let (mut heads, mut data) = (Vec::new(), Vec::new());
        for offset in (superblock.journal.offset..superblock.journal.end()).step_by(PAGE_SIZE) {
            device.read_at(offset, &mut page).expect("a simulated device reads");
            if page.starts_with(&journal::MAGIC) {
                heads.push(offset);
            } else if page.iter().any(|byte| *byte != 0) {
                data.push(offset);
            }
        }
        Self { device, superblock, writes, heads, data }
    }

    /// Device offset of page number `page` in a region. All pages of a region are in use.
    fn offset(&self, region: u8, page: u64) -> u64 {
        let nth = |list: &[u64]| list[(page % list.len() as u64) as usize];
        let within = |start: u64, pages: u64| start + page % pages * PAGE;
        match region % 8 {
            0 => superblock::OFFSETS[0],
            1 => superblock::OFFSETS[1],
            2 => self.superblock.checkpoints.offset,
            3 => self.superblock.checkpoints.offset + checkpoint::SLOT_SIZE as u64,
            4 => nth(&self.heads),
            5 => nth(&self.data),
            6 => within(self.superblock.records.offset, 8 * 4),
            _ => within(self.superblock.units.offset, 8 * (UNIT_SIZE / PAGE_SIZE) as u64),
        }
    }
}

/// One change of an image.
struct Edit<'a> {
    image: u8,
    region: u8,
    operation: u8,
    /// Bits 0 and 1: how many following pages also get the edit.
    /// Bits 2 and 3: size of the value in bytes, as a power of 2.
    repeat: u8,
    page: u16,
    place: u16,
    value: &'a [u8; 8],
}

/// Bit of `Edit::operation`: the edit also repairs the checksum of the damaged record.
const SEALED: u8 = 0x80;

impl<'a> Edit<'a> {
    fn of(bytes: &'a [u8]) -> Option<Self> {
        let (head, value) = bytes.split_first_chunk::<8>()?;
        let [image, region, operation, repeat, page_low, page_high, place_low, place_high] = *head;
        Some(Self {
            image,
            region,
            operation,
            repeat,
            page: u16::from_le_bytes([page_low, page_high]),
            place: u16::from_le_bytes([place_low, place_high]),
            value: value.first_chunk()?,
        })
    }

    fn hits_journal(&self, image: &Image) -> bool {
        let journal = image.superblock.journal;
        let steps = 0..=u64::from(self.repeat % 4);
        let mut places = steps.map(|step| image.offset(self.region, u64::from(self.page) + step));
        places.any(|offset| (journal.offset..journal.end()).contains(&offset))
    }

    /// Applies the edit to `device`. With `may_seal`, a sealed edit also repairs the record's checksum.
    fn apply(&self, image: &Image, device: &SimDevice, may_seal: bool) {
        for step in 0..=u64::from(self.repeat % 4) {
            let offset = image.offset(self.region, u64::from(self.page) + step);
            let mut page = vec![0; PAGE_SIZE];
            if device.read_at(offset, &mut page).is_err() {
                continue;
            }
            let width: usize = 1 << (self.repeat >> 2 & 3);
            // Fields of 8 bytes are only aligned to 4 bytes.
            let at = usize::from(self.place) % (PAGE_SIZE - 4) / width.min(4) * width.min(4);
            match self.operation % 8 {
                0 => page[at] ^= 1 << (self.value[0] % 8),
                1 | 2 => page[at..at + width].copy_from_slice(&self.value[..width]),
                3 => page.fill(self.value[0]),
                4 => {
                    // Copy a page from another place of the device, as a misdirected write does.
                    let from = image.offset(self.value[0], u64::from(self.place));
                    if device.read_at(from, &mut page).is_err() {
                        continue;
                    }
                }
                5 => page[at..].fill(0),
                6 => {
                    device.make_unreadable(offset);
                    continue;
                }
                // Change a field by a small amount.
                _ => {
                    let mut number = [0; 8];
                    number[..width].copy_from_slice(&page[at..at + width]);
                    let step = i64::from(self.value[0].cast_signed()) << (self.value[1] % 16);
                    let number = u64::from_le_bytes(number).wrapping_add_signed(step);
                    page[at..at + width].copy_from_slice(&number.to_le_bytes()[..width]);
                }
            }
            device.write_page(offset / PAGE, &page);
            if may_seal && self.operation & SEALED != 0 {
                reseal(image, device, offset);
            }
        }
    }
}

/// Repairs the magic and the checksum of the record that contains the page at `offset`.
fn reseal(image: &Image, device: &SimDevice, offset: u64) {
    let superblock = &image.superblock;
    let within = |extent: superblock::Extent| (extent.offset..extent.end()).contains(&offset);
    let (start, bytes, magic) = if superblock::OFFSETS.contains(&offset) {
        (offset, PAGE_SIZE, superblock::MAGIC)
    } else if within(superblock.checkpoints) {
        (offset, PAGE_SIZE, checkpoint::MAGIC)
    } else if within(superblock.records) {
        let start = offset - (offset - superblock.records.offset) % block_record::RECORD_SIZE as u64;
        (start, block_record::RECORD_SIZE, block_record::MAGIC)
    } else if within(superblock.journal) {
        let mut page = vec![0; PAGE_SIZE];
        let read = device.read_at(offset, &mut page);
        let Some(header) = read.ok().and_then(|()| BatchHeader::peek(&page).ok()) else { return };
        (offset, header.head_bytes(), journal::MAGIC)
    } else {
        return;
    };
    let mut record = vec![0; bytes];
    if device.read_at(start, &mut record).is_ok() {
        seal(&mut record, magic);
        device.write_at(start, &record).expect("a simulated device writes");
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = vec![Vec::new()];
    for image in 0..3_u8 {
        for region in 0..8_u8 {
            // The seeds have one edit of each kind. Mutations combine and change them.
            for operation in [0, 1, 3, 4, 6, 7, SEALED | 1, SEALED | 7] {
                let place = 24 + u16::from(region) * 8;
                let mut edit = vec![image, region, operation, 12, operation, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0];
                edit[6..8].copy_from_slice(&place.to_le_bytes());
                seeds.push(edit);
            }
        }
    }
    seeds
}

/// Changes some edits so that the store processes the damaged record further.
/// Such an edit writes a plausible number to the head of a record and mostly seals it.
fn fix(bytes: &mut Vec<u8>, random: &mut Random) {
    bytes.resize(bytes.len().next_multiple_of(EDIT_BYTES).max(EDIT_BYTES), 0);
    // Several edits hit the same page, because a wrong record is accepted only if its fields agree.
    let (mut region, mut page) = (random.next() as u8, random.next() as u8);
    for edit in bytes.as_chunks_mut::<EDIT_BYTES>().0 {
        if random.one_in(3) {
            continue;
        }
        if random.one_in(3) {
            (region, page) = (random.next() as u8, random.next() as u8);
        }
        // The place is in the header, the descriptors or the units, and sometimes in a checksum.
        let head_bytes = [128, 320, 1408, PAGE_SIZE as u64][random.index(4)];
        let place = random.below(head_bytes) as u16;
        let value = match random.below(4) {
            0 => random.below(64 << 10) * PAGE,
            1 if random.one_in(2) => 0_u64.wrapping_sub(PAGE << random.below(40)),
            1 => random.below(64),
            _ => edge_value(random, 64),
        };
        (edit[1], edit[4]) = (region, page);
        edit[2] =
            [1, 2, 7, 7, random.below(8) as u8][random.index(5)] | if random.one_in(6) { 0 } else { SEALED };
        edit[3] = (random.below(4) as u8) << 2;
        edit[6..8].copy_from_slice(&place.to_le_bytes());
        edit[8..].copy_from_slice(&value.to_le_bytes());
    }
}

fn with_image<T>(number: u8, work: impl FnOnce(&Image) -> T) -> T {
    IMAGES.with(|images| {
        let images = images.get_or_init(|| (0..3).map(Image::make).collect());
        work(&images[usize::from(number) % images.len()])
    })
}

fn check(input: &[u8], may_seal: bool) -> anyhow::Result<Verdict> {
    let edits: Vec<Edit<'_>> =
        input.as_chunks::<EDIT_BYTES>().0.iter().filter_map(|bytes| Edit::of(bytes)).collect();
    with_image(edits.first().map_or(2, |edit| edit.image), |image| {
        let device = image.device.fork();
        for edit in &edits {
            edit.apply(image, &device, may_seal);
        }
        let sealed = may_seal && edits.iter().any(|edit| edit.operation & SEALED != 0);
        let journal_hit = edits.iter().any(|edit| edit.hits_journal(image));
        check_store(image, &device, sealed, journal_hit)
    })
}

/// Opens a damaged store and runs all checks of this module.
fn check_store(
    image: &Image,
    device: &SimDevice,
    sealed: bool,
    journal_hit: bool,
) -> anyhow::Result<Verdict> {
    let (mut opened, recovered) = match TestStore::open(device) {
        Ok(opened) => opened,
        Err(error) => {
            ensure!(error.code().number() > 0, "the error has no number");
            return Ok(Verdict::Refused);
        }
    };
    for group in &recovered.groups {
        for entry in &group.pending {
            let Some(data) = &entry.data else { continue };
            ensure!(
                page_checksums(&data.bytes) == data.checksums,
                "pending data does not match its checksums"
            );
        }
    }
    check_all_pages(&mut opened, image, sealed)?;
    if !sealed && !journal_hit && !recovered.damaged {
        check_flushed_pages(&mut opened, image, &recovered)?;
    }
    // The store must still work: it accepts a write, destages it, and returns it after the next opening.
    let pages = PageRange::new(30, 3);
    let accepted = opened.write(GROUPS[0], key(0), pages, Some(77_000));
    opened.settle()?;
    let tail = opened.store.tail(GROUPS[0]).last.seq;
    opened.store.apply(GROUPS[0], tail);
    opened.idle(40_000_000_000)?;
    let (mut opened, again) = TestStore::open(device).context("a store that opened does not open again")?;
    ensure!(
        again.damaged || !recovered.damaged || sealed,
        "the store no longer reports its damage after the next opening"
    );
    if accepted {
        opened.store.apply(GROUPS[0], tail);
        let read = opened.read(GROUPS[0], key(0), pages)?;
        ensure!(read.len() == 3 || again.damaged, "a write after the damage cannot be read");
        for (page, bytes) in read {
            let right = bytes == page_bytes(77_000 + u64::from(page - pages.first));
            ensure!(right || again.damaged, "page {page} does not hold the write that followed the damage");
        }
    }
    Ok(Verdict::Accepted)
}

/// Checks that a store without reported damage still has all flushed pages.
/// A pending entry also counts, although it is not applied yet.
fn check_flushed_pages(opened: &mut TestStore, image: &Image, recovered: &Recovered) -> anyhow::Result<()> {
    let mut pending: BTreeSet<(GroupId, BlockKey, u16, u32)> = BTreeSet::new();
    for entry in recovered.groups.iter().flat_map(|group| &group.pending) {
        for (index, page) in entry.pages.pages().enumerate() {
            let zeroes = || crc32c(&[0; PAGE_SIZE]);
            let checksum = entry.data.as_ref().map_or_else(zeroes, |data| data.checksums[index]);
            pending.insert((entry.group, entry.key, page, checksum));
        }
    }
    for group in GROUPS {
        for block in 0..BLOCKS {
            for (page, bytes) in opened.read(group, key(block), PAGES)? {
                let Some(contents) = image.writes.flushed.get(&(group, block, page)) else { continue };
                let there = contents.contains(&crc32c(&bytes));
                let waits = || {
                    contents.iter().any(|checksum| pending.contains(&(group, key(block), page, *checksum)))
                };
                ensure!(
                    there || waits(),
                    "page {page} of block {block} of group {group} was flushed and is missing, \
                     but the store reports no damage"
                );
            }
        }
    }
    Ok(())
}

/// Reads all pages and checks that each holds zeroes or data that was once written there.
fn check_all_pages(opened: &mut TestStore, image: &Image, sealed: bool) -> anyhow::Result<()> {
    for group in GROUPS {
        for (block, _) in opened.store.blocks_after(group, None, 1000) {
            opened.store.unit_versions(group, block);
            opened.store.locate(group, block);
        }
        for block in 0..BLOCKS {
            for (page, bytes) in opened.read(group, key(block), PAGES)? {
                let is_zero = bytes.iter().all(|byte| *byte == 0);
                let known = is_zero || image.writes.written.contains(&(group, block, page, crc32c(&bytes)));
                ensure!(
                    known || sealed,
                    "page {page} of block {block} of group {group} holds data that was never written there"
                );
            }
        }
    }
    opened.store.status();
    Ok(())
}
