//! A store on simulated devices. The rig completes operations one by one in random order, and can crash.
//!
//! It checks the invariants of the store after each turn and each completion.

use xsan_formats::checksum::page_checksums;
use xsan_formats::disk::superblock::Extent;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{
    BlockIndex, BlockKey, Epoch, GroupId, Layer, Lineage, NodeId, Seq, StoreId, Version, VolumeHandle,
    VolumeId,
};
use xsan_formats::map::{ClusterMap, Volume};
use xsan_formats::policy::Compression;
use xsan_formats::units::{PAGE_SIZE, PageRange};

use crate::disk::buffers::BufferPool;
use crate::io::{Device, DeviceRole, DiskAction};
use crate::store::{
    Entry, FormatParameters, LineagePolicy, OpenError, Options, PageData, ReadError, ReadPages, Record,
    Recovered, Refused, Store, StoreEvent, StoreMemory, change_superblock,
};
use crate::testing::{InvariantChecks, Random, Sectors, SimDevice, WHOLE};

pub const JOURNAL_BYTES: u64 = 16 << 20;
pub const DEVICE_BYTES: u64 = 64 << 20;
pub const SNAPSHOTS: u32 = 30;
pub const CLIENT: VolumeHandle = VolumeHandle(1);

thread_local! {
    static POOL: &'static BufferPool = BufferPool::anonymous(96 << 20);
    static PAYLOADS: &'static BufferPool = BufferPool::of_pages(2 << 20).expect("memory is free");
    static LOADS: &'static BufferPool = BufferPool::anonymous(32 << 20);
}

pub fn pool() -> &'static BufferPool {
    POOL.with(|pool| *pool)
}

pub fn key(index: u32) -> BlockKey {
    BlockKey { lineage: Lineage(7), layer: Layer(1), index: BlockIndex(index) }
}

pub fn version(epoch: u32, seq: u64) -> Version {
    Version::new(Epoch(epoch), Seq(seq))
}

/// The bytes of a page with this content number. Number 0 is a page of zeroes.
pub fn page_bytes(content: u64) -> [u8; PAGE_SIZE] {
    let mut page = [0; PAGE_SIZE];
    if content != 0 {
        let first = content.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        for (index, word) in (0u64..).zip(page.as_chunks_mut().0) {
            *word = (first ^ index).to_le_bytes();
        }
    }
    page
}

/// Whether a page has the bytes of `page_bytes`. The crash tests check millions of pages, most of them zeroes.
pub fn has_content(page: &[u8], content: u64) -> bool {
    static ZEROES: [u8; PAGE_SIZE] = [0; PAGE_SIZE];
    if content == 0 { page == ZEROES.as_slice() } else { page == page_bytes(content) }
}

/// Pages with the content numbers `first`, `first + 1` and so on.
pub fn data(first: u64, count: u16) -> PageData {
    let mut buffer = pool().alloc(usize::from(count) * PAGE_SIZE).expect("the test pool has free buffers");
    for (content, page) in (first..).zip(buffer.as_chunks_mut::<PAGE_SIZE>().0) {
        page.copy_from_slice(&page_bytes(content));
    }
    let checksums = page_checksums(&buffer);
    PageData { bytes: buffer.freeze(), checksums }
}

/// An operation in flight. `mark` says which writes a flush covers.
struct InFlight {
    action: DiskAction,
    mark: u64,
}

/// Optional work of a store. A rig keeps it across crashes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Features {
    pub compression: Compression,
    pub read_cache_bytes: u64,
    pub is_rotational: bool,
    pub discards: bool,
    pub has_codes: bool,
    pub has_partial_units: bool,
    /// A snapshot begins at each of the first layers, so their partial units are interleaved.
    pub has_snapshots: bool,
    /// A few pages start a cycle. Otherwise destage waits for a pause or a half-full journal, as on a hard disk.
    pub destages_early: bool,
}

pub struct Rig {
    pub features: Features,
    checksum_bytes: Option<u64>,
    pub read_cache: SimDevice,
    pub capacity: SimDevice,
    pub cache: Option<SimDevice>,
    pub store: Store,
    pub recovered: Recovered,
    checks: InvariantChecks,
    in_flight: Vec<InFlight>,
    pub events: Vec<StoreEvent>,
    pub random: Random,
    pub now_ns: u64,
    pub operations: u64,
    /// Offset and length of each read of the capacity device.
    pub capacity_reads: Vec<(u64, usize)>,
    pub fail_next_flush: bool,
    /// The next write stays in flight and never reaches the device.
    pub hold_next_write: bool,
    next_token: u64,
}

pub fn format(capacity: &SimDevice, cache: Option<&SimDevice>) {
    format_with(capacity, cache, JOURNAL_BYTES);
}

fn formatted(cached: bool, bytes: u64) -> (SimDevice, Option<SimDevice>) {
    let capacity = SimDevice::new(bytes);
    let cache = cached.then(|| SimDevice::new(JOURNAL_BYTES + (1 << 20)));
    format(&capacity, cache.as_ref());
    (capacity, cache)
}

fn format_with(capacity: &SimDevice, cache: Option<&SimDevice>, journal_bytes: u64) {
    let parameters = FormatParameters {
        node: NodeId(1),
        store: StoreId(0xabcd),
        created_ns: 1,
        journal_bytes: Some(journal_bytes),
        ..FormatParameters::default()
    };
    let cache = cache.map(|device| device as &dyn Device);
    Store::format(capacity, cache, &parameters, pool()).unwrap();
}

pub fn open(capacity: &SimDevice, cache: Option<&SimDevice>) -> Result<(Store, Recovered), OpenError> {
    open_with(capacity, cache, Options::default())
}

fn open_with(
    capacity: &SimDevice,
    cache: Option<&SimDevice>,
    options: Options,
) -> Result<(Store, Recovered), OpenError> {
    let cache = cache.map(|device| device as &dyn Device);
    Store::open(capacity, cache, pool(), options)
}

impl Rig {
    pub fn new(seed: u64, cached: bool) -> Self {
        Self::with_bytes(seed, cached, DEVICE_BYTES)
    }

    pub fn with_bytes(seed: u64, cached: bool, bytes: u64) -> Self {
        let (capacity, cache) = formatted(cached, bytes);
        Self::on(capacity, cache, seed)
    }

    pub fn encrypted(seed: u64, cached: bool) -> Self {
        let device = |bytes| SimDevice::new(bytes).encrypted_if(true);
        let (capacity, cache) = (device(DEVICE_BYTES), cached.then(|| device(JOURNAL_BYTES + (1 << 20))));
        format(&capacity, cache.as_ref());
        Self::on(capacity, cache, seed)
    }

    /// Creates a rig with a larger journal, as real devices have it.
    pub fn with_journal(seed: u64, journal_bytes: u64) -> Self {
        let capacity = SimDevice::new(4 * journal_bytes);
        format_with(&capacity, None, journal_bytes);
        Self::on(capacity, None, seed)
    }

    pub fn on(capacity: SimDevice, cache: Option<SimDevice>, seed: u64) -> Self {
        Self::paged_on(capacity, cache, seed, None)
    }

    /// Like `new`, but the store opens from its summary, and has this much memory for checksums.
    pub fn paged(seed: u64, cached: bool, checksum_bytes: u64) -> Self {
        let (capacity, cache) = formatted(cached, DEVICE_BYTES);
        Self::paged_on(capacity, cache, seed, Some(checksum_bytes))
    }

    pub fn paged_on(
        capacity: SimDevice,
        cache: Option<SimDevice>,
        seed: u64,
        checksum_bytes: Option<u64>,
    ) -> Self {
        // The change log and the payloads in memory are each used by some seeds.
        let payloads = (seed % 3 == 2).then(|| PAYLOADS.with(|pool| *pool));
        let mut options = Options { payloads, cycle_pages: u64::from(u32::MAX), ..Options::default() };
        if let Some(bytes) = checksum_bytes {
            (options.memory, options.scanned_slots_max) = (Some(StoreMemory::new(bytes, u64::MAX)), 0);
        }
        let (mut store, recovered) = open_with(&capacity, cache.as_ref(), options).expect("the store opens");
        let mut checks = InvariantChecks::default();
        checks.after_step(&store);
        if seed.is_multiple_of(2) {
            store.use_change_log();
        }
        Self {
            features: Features::default(),
            checksum_bytes,
            read_cache: SimDevice::new(0),
            capacity_reads: Vec::new(),
            capacity,
            cache,
            store,
            recovered,
            checks,
            in_flight: Vec::new(),
            events: Vec::new(),
            random: Random::new(seed),
            now_ns: 0,
            operations: 0,
            fail_next_flush: false,
            hold_next_write: false,
            next_token: 1,
        }
    }

    #[must_use]
    pub fn with(mut self, features: Features) -> Self {
        self.take_up(features);
        self
    }

    /// Units are packed by the second `idle` after their write.
    pub fn take_up(&mut self, features: Features) {
        let options = &mut self.store.options;
        (options.is_rotational, options.discards) = (features.is_rotational, features.discards);
        if features.destages_early {
            options.cycle_pages = 24;
        }
        options.pack_after_ns = 8_000_000_000;
        if features.is_rotational || features.read_cache_bytes > 0 {
            options.loads = Some(LOADS.with(|pool| *pool));
        }
        self.read_cache = SimDevice::new(features.read_cache_bytes);
        self.store.set_read_cache(Extent { offset: 0, bytes: features.read_cache_bytes });
        let policy = LineagePolicy { compression: features.compression, ..LineagePolicy::default() };
        self.store.set_policy(key(0).lineage, policy);
        self.store.expect_cold_data(features.has_codes);
        self.store.expect_partial_units(features.has_partial_units);
        if features.has_snapshots {
            let snapshot = |number| {
                let (id, lineage, top) = (VolumeId(number), key(0).lineage, Layer(number));
                (
                    id,
                    Volume {
                        id,
                        name: id.to_string(),
                        lineage,
                        top,
                        snapshot_of: Some(VolumeId(0)),
                        ..Volume::default()
                    },
                )
            };
            let volumes = (1..=SNAPSHOTS).map(snapshot).collect();
            self.store.use_layers(&ClusterMap {
                volumes,
                feature_level: FeatureLevel::HIGHEST,
                ..ClusterMap::default()
            });
        }
        if let Some(format) = self.store.wanted_format() {
            change_superblock(&self.capacity, pool(), |superblock| superblock.format = format).unwrap();
            self.store.on_format(format);
        }
        self.features = features;
    }

    fn device(&self, role: DeviceRole) -> &SimDevice {
        match role {
            DeviceRole::Capacity => &self.capacity,
            DeviceRole::Cache => self.cache.as_ref().expect("a store with a cache uses a cache device"),
            DeviceRole::ReadCache => &self.read_cache,
        }
    }

    /// Passes the store's actions to the devices.
    pub fn end_turn(&mut self) {
        let mut actions = Vec::new();
        self.store.end_turn(&mut actions);
        for action in actions {
            if matches!(action, DiskAction::Write { .. }) && std::mem::take(&mut self.hold_next_write) {
                continue;
            }
            let mark = match &action {
                DiskAction::Flush { device, .. } => self.device(*device).mark(),
                DiskAction::Read { device: DeviceRole::Capacity, offset, buffer, .. } => {
                    self.capacity_reads.push((*offset, buffer.len()));
                    0
                }
                _ => 0,
            };
            self.in_flight.push(InFlight { action, mark });
        }
        self.store.take_events(&mut self.events);
        self.checks.after_step(&self.store);
    }

    /// Completes one random operation in flight. Returns false if there is none.
    pub fn complete_one(&mut self) -> bool {
        if self.in_flight.is_empty() {
            return false;
        }
        let index = self.random.below(self.in_flight.len() as u64) as usize;
        let InFlight { action, mark } = self.in_flight.swap_remove(index);
        self.operations += 1;
        let fails = matches!(action, DiskAction::Flush { .. }) && std::mem::take(&mut self.fail_next_flush);
        let device = self.device(action.device());
        if fails {
            device.fail_next_flush();
        }
        let completion = device.carry_out(action, mark);
        self.store.on_disk(completion);
        self.store.take_events(&mut self.events);
        self.checks.after_step(&self.store);
        true
    }

    /// Runs until no operation is in flight.
    pub fn settle(&mut self) {
        loop {
            self.end_turn();
            if !self.complete_one() {
                return self.store.check_invariants();
            }
        }
    }

    /// Advances the time until the store counts as idle and destages everything.
    pub fn idle(&mut self) {
        self.now_ns += 20_000_000_000;
        self.store.tick(self.now_ns);
        self.settle();
    }

    /// Kills the process, or cuts the power. Writes in flight reach the device in part. Reopens the store.
    pub fn crash(mut self, power: bool) -> Self {
        let random = std::mem::replace(&mut self.random, Random::new(0));
        self.crash_on(self.devices(), power, random)
    }

    /// Like `crash`, on copies of the devices. So one moment can be crashed in many ways.
    pub fn crashed(&self, power: bool, random: Random) -> Self {
        self.crash_on(self.devices().iter().map(SimDevice::fork).collect(), power, random)
    }

    fn crash_on(&self, devices: Vec<SimDevice>, power: bool, mut random: Random) -> Self {
        self.writes(&devices).for_each(|(device, action)| device.tear(action, &mut random));
        devices.iter().filter(|_| power).for_each(|device| device.lose_power(&mut random));
        self.reopen(devices, random.next())
    }

    /// Like `crashed`. `keep` decides for each `undecided` page which sectors reach the device.
    pub fn crashed_into(&self, power: bool, seed: u64, mut keep: impl FnMut() -> Sectors) -> Self {
        let devices = Vec::from_iter(self.devices().iter().map(SimDevice::fork));
        for (device, action) in self.writes(&devices) {
            device.tear_but(action, || if power { WHOLE } else { keep() });
        }
        devices.iter().filter(|_| power).for_each(|device| device.lose_power_but(&mut keep));
        self.reopen(devices, seed)
    }

    /// The operations in flight, each with its device among `devices`. The read cache does not outlive a crash.
    fn writes<'a>(
        &'a self,
        devices: &'a [SimDevice],
    ) -> impl Iterator<Item = (&'a SimDevice, &'a DiskAction)> {
        self.in_flight.iter().filter_map(|InFlight { action, .. }| match action.device() {
            DeviceRole::Capacity => Some((&devices[0], action)),
            DeviceRole::Cache => Some((&devices[1], action)),
            DeviceRole::ReadCache => None,
        })
    }

    /// Number of pages that a crash may lose: pages in flight and, after a power loss, unflushed pages.
    pub fn undecided(&self, power: bool) -> usize {
        let under_way = self.in_flight.iter().map(|in_flight| SimDevice::pages_written(&in_flight.action));
        let unflushed: usize = self.devices().iter().map(SimDevice::unflushed).sum();
        under_way.sum::<usize>() + if power { unflushed } else { 0 }
    }

    fn devices(&self) -> Vec<SimDevice> {
        [Some(&self.capacity), self.cache.as_ref()].into_iter().flatten().cloned().collect()
    }

    fn reopen(&self, devices: Vec<SimDevice>, seed: u64) -> Self {
        let opened = Self::paged_on(devices[0].clone(), devices.get(1).cloned(), seed, self.checksum_bytes);
        Self { operations: self.operations, ..opened }.with(self.features)
    }

    pub fn token(&mut self) -> u64 {
        self.next_token += 1;
        self.next_token
    }

    /// Appends a write as the next entry of its group. The first version is 1.1.
    pub fn write(&mut self, group: GroupId, block: BlockKey, pages: PageRange, content: u64) -> Version {
        self.try_write(group, block, pages, content).expect("there is room")
    }

    pub fn try_write(
        &mut self,
        group: GroupId,
        block: BlockKey,
        pages: PageRange,
        content: u64,
    ) -> Result<Version, Refused> {
        let bytes = (content != 0).then(|| data(content, pages.count));
        let last = self.store.tail(group).last;
        let version = Version::new(Epoch(last.epoch.0.max(1)), last.seq.next());
        let acked = self.store.tail(group).acked;
        let (previous_first, previous_last) = (Version::ZERO, Version::ZERO);
        let entry =
            Entry { group, version, acked, key: block, pages, data: bytes, previous_first, previous_last };
        self.store.append(Record::Entry(entry))?;
        Ok(version)
    }

    /// Writes, waits until the entry is durable, and acknowledges it.
    pub fn write_through(
        &mut self,
        group: GroupId,
        block: BlockKey,
        pages: PageRange,
        content: u64,
    ) -> Version {
        let version = self.write(group, block, pages, content);
        self.settle();
        self.store.apply(group, version.seq);
        version
    }

    pub fn flush(&mut self) {
        let token = self.token();
        self.store.flush(token);
        self.settle();
        assert!(
            self.events
                .iter()
                .any(|event| matches!(event, StoreEvent::Flushed { token: done } if *done == token))
        );
    }

    pub fn read(
        &mut self,
        group: GroupId,
        block: BlockKey,
        pages: PageRange,
    ) -> Result<ReadPages, ReadError> {
        let token = self.token();
        let buffer = pool().alloc(pages.bytes()).expect("the test pool has free buffers");
        self.store.read(token, Some(CLIENT), group, block, pages, buffer);
        self.settle();
        let position = self
            .events
            .iter()
            .position(|event| matches!(event, StoreEvent::ReadDone { token: done, .. } if *done == token));
        let event = self.events.swap_remove(position.expect("every read completes"));
        let StoreEvent::ReadDone { result, .. } = event else {
            unreachable!("the event was found as `ReadDone`")
        };
        result
    }

    /// Reads pages that must be intact, and compares them with content numbers.
    pub fn expect(
        &mut self,
        group: GroupId,
        block: BlockKey,
        pages: PageRange,
        content: impl Fn(u16) -> u64,
    ) {
        let read = self.read(group, block, pages).expect("the pages are undamaged");
        for (page, bytes) in pages.pages().zip(read.buffer.as_chunks::<PAGE_SIZE>().0) {
            assert!(*bytes == page_bytes(content(page)), "{block} page {page} is not {}", content(page));
        }
        assert!(read.checksums == page_checksums(&read.buffer));
    }
}
