//! Benchmarks of a store on a simulated device: journal appends, and changes and queries of the index.
//!
//! Only the store's own work is measured, not the device.
//! The index is private, so the benchmarks reach it through `Store`.

use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use xsan_dataplane::disk::buffers::BufferPool;
use xsan_dataplane::io::{DiskAction, DiskCompletion};
use xsan_dataplane::store::{Entry, FormatParameters, Options, PageData, Record, Store, StoreView};
use xsan_dataplane::testing::{Random, SimDevice};
use xsan_formats::checksum::page_checksums;
use xsan_formats::ids::{
    BlockIndex, BlockKey, Epoch, GroupId, Layer, Lineage, PoolId, Seq, StoreId, Version,
};
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_UNIT, PageRange, UNITS_PER_BLOCK};

/// Entries that each turn appends.
const ENTRIES: usize = 32;
/// Written blocks. Each is in a group of its own.
const BLOCKS: usize = 256;
/// Turns before the measurements. They write to nearly every unit of every block.
const TURNS_BEFORE: usize = 4 * BLOCKS * UNITS_PER_BLOCK / ENTRIES;
const JOURNAL_BYTES: u64 = 64 << 20;
/// The simulated device takes memory only for written pages.
const DEVICE_BYTES: u64 = 4 << 30;
const POOL_BYTES: usize = 64 << 20;
/// More than the time after which a store without appends empties its journal.
const IDLE_NS: u64 = 10_000_000_000;

fn block(index: usize) -> (GroupId, BlockKey) {
    let key = BlockKey { lineage: Lineage(7), layer: Layer(1), index: BlockIndex(index as u32) };
    (GroupId::new(PoolId(1), index as u16), key)
}

/// Time that the store took for the entries of one turn.
struct TurnTime {
    /// From the first append until all entries are durable, without the device.
    append: Duration,
    /// The change of the index, after all entries are acknowledged.
    apply: Duration,
}

struct Rig {
    pool: &'static BufferPool,
    device: SimDevice,
    store: Store,
    random: Random,
    now_ns: u64,
    /// Newest seq of each block's group.
    seqs: [Seq; BLOCKS],
}

impl Rig {
    fn new() -> Self {
        let pool = BufferPool::anonymous(POOL_BYTES);
        let device = SimDevice::new(DEVICE_BYTES);
        let parameters = FormatParameters {
            store: StoreId(1),
            journal_bytes: Some(JOURNAL_BYTES),
            ..FormatParameters::default()
        };
        Store::format(&device, None, &parameters, pool).expect("the simulated device is large enough");
        let opened = Store::open(&device, None, pool, Options::default());
        let (store, _) = opened.expect("the store was just formatted");
        let mut rig = Self { pool, device, store, random: Random::new(1), now_ns: 0, seqs: [Seq(0); BLOCKS] };
        for _ in 0..TURNS_BEFORE {
            rig.turn();
        }
        rig
    }

    fn random_unit(&mut self) -> (usize, u8) {
        (self.random.index(BLOCKS), self.random.index(UNITS_PER_BLOCK) as u8)
    }

    /// Returns a write to the first page of a random unit, as the next entry of its group.
    fn entry(&mut self) -> Entry {
        let (index, unit) = self.random_unit();
        let (group, key) = block(index);
        self.seqs[index] = self.seqs[index].next();
        let mut bytes = self.pool.alloc(PAGE_SIZE).expect("the store returns the buffers of each turn");
        bytes.fill(unit);
        let checksums = page_checksums(&bytes);
        Entry {
            group,
            version: Version::new(Epoch(1), self.seqs[index]),
            acked: Seq(0),
            key,
            pages: PageRange::new(u16::from(unit) * PAGES_PER_UNIT as u16, 1),
            data: Some(PageData { bytes: bytes.freeze(), checksums }),
            previous_first: Version::ZERO,
            previous_last: Version::ZERO,
        }
    }

    /// Appends random writes in one turn, completes them on the device, and acknowledges them.
    fn turn(&mut self) -> TurnTime {
        self.maybe_empty_journal();
        let entries: Vec<Entry> = (0..ENTRIES).map(|_| self.entry()).collect();
        let acknowledged: Vec<(GroupId, Seq)> =
            entries.iter().map(|entry| (entry.group, entry.version.seq)).collect();
        let (mut actions, mut events) = (Vec::new(), Vec::new());
        let start = Instant::now();
        for entry in entries {
            self.store.append(Record::Entry(entry)).expect("the journal has room");
        }
        self.store.end_turn(&mut actions);
        let queued = start.elapsed();
        assert!(actions.len() == 1, "a turn without destage makes one device write");
        let written: Vec<DiskCompletion> = actions.into_iter().map(|action| self.carry_out(action)).collect();
        let start = Instant::now();
        for completion in written {
            self.store.on_disk(completion);
        }
        self.store.take_events(&mut events);
        let append = queued + start.elapsed();
        let start = Instant::now();
        for (group, seq) in acknowledged {
            self.store.apply(group, seq);
        }
        TurnTime { append, apply: start.elapsed() }
    }

    fn carry_out(&self, action: DiskAction) -> DiskCompletion {
        self.device.carry_out(action, self.device.mark())
    }

    /// Destages everything when a quarter of the journal is taken.
    ///
    /// Otherwise the store would destage in the measured turns, as soon as half of the journal is taken.
    fn maybe_empty_journal(&mut self) {
        if self.store.status().journal_used_bytes < JOURNAL_BYTES / 4 {
            return;
        }
        self.now_ns += IDLE_NS;
        self.store.tick(self.now_ns);
        let (mut actions, mut events) = (Vec::new(), Vec::new());
        loop {
            self.store.end_turn(&mut actions);
            if actions.is_empty() {
                break;
            }
            for action in actions.drain(..) {
                let completion = self.carry_out(action);
                self.store.on_disk(completion);
            }
        }
        self.store.take_events(&mut events);
    }
}

fn store(criterion: &mut Criterion) {
    let mut rig = Rig::new();
    let mut group = criterion.benchmark_group("store");
    group.bench_function("versions of a block", |bencher| {
        bencher.iter(|| {
            let (group, key) = block(rig.random_unit().0);
            rig.store.unit_versions(group, key)
        });
    });
    group.bench_function("places of a unit", |bencher| {
        bencher.iter(|| {
            let (index, unit) = rig.random_unit();
            let (group, key) = block(index);
            rig.store.allocated(group, key, PageRange::of_unit(unit))
        });
    });
    group.throughput(Throughput::Elements(ENTRIES as u64));
    group.bench_function(format!("append {ENTRIES} entries"), |bencher| {
        bencher.iter_custom(|turns| (0..turns).map(|_| rig.turn().append).sum::<Duration>());
    });
    group.bench_function(format!("apply {ENTRIES} entries"), |bencher| {
        bencher.iter_custom(|turns| (0..turns).map(|_| rig.turn().apply).sum::<Duration>());
    });
    group.finish();
}

criterion_group!(benches, store);
criterion_main!(benches);
