use std::sync::Arc;

use proptest::prelude::Rng;
use proptest::test_runner::{RngAlgorithm, TestRng};
use xsan_formats::disk::superblock::Extent;

use super::*;
use crate::disk::buffers::Buffer;
use crate::disk::cipher::{self, Cipher};
use crate::disk::device::{DeviceOptions, FileDevice};
use crate::disk::driver::Driver;
use crate::disk::runtime::Runtime;
use crate::io::{Device, DeviceRole};

const DEVICE_PAGES: usize = 512;
/// The ring selects devices by slot number, so the role does not matter here.
const CAPACITY: DeviceRole = DeviceRole::Capacity;

/// Makes two tests of each function, one for each driver.
macro_rules! with_both_drivers {
    ($($name:ident),* $(,)?) => {$(
        mod $name {
            #[test]
            fn io_uring() {
                super::$name(super::Driver::IoUring);
            }

            #[test]
            fn threads() {
                super::$name(super::Driver::Epoll);
            }
        }
    )*};
}

with_both_drivers!(
    devices_match_a_model,
    a_write_with_more_parts_than_one_call_accepts_is_complete,
    a_partial_transfer_continues_with_the_rest,
    a_transfer_that_moves_nothing_or_half_a_page_fails,
    a_read_past_the_end_of_a_shrunk_device_fails,
    a_task_of_the_runtime_is_woken_for_completions,
    a_busy_device_does_not_delay_others,
    a_ring_without_devices_works,
    a_retired_slot_is_free_when_its_operations_have_completed,
);

struct Bench {
    _directory: tempfile::TempDir,
    devices: Vec<Region>,
}

fn bench(count: usize) -> Bench {
    let directory = tempfile::tempdir().unwrap();
    let devices = (0..count)
        .map(|index| {
            let options = DeviceOptions::new(directory.path().join(format!("store-{index}.img")));
            Region::whole(&Arc::new(
                FileDevice::open(&options.create((DEVICE_PAGES * PAGE_SIZE) as u64)).unwrap(),
            ))
        })
        .collect();
    Bench { _directory: directory, devices }
}

fn ring_of(driver: Driver, regions: &[Region], pool: &'static BufferPool, depth: u32) -> DiskRing {
    let reactor =
        Reactor::of_thread().or_else(|| (driver == Driver::IoUring).then(|| Reactor::new().unwrap()));
    let mut ring = DiskRing::new(reactor, &[pool], depth).unwrap();
    for (slot, region) in regions.iter().enumerate() {
        assert_eq!(ring.add(region.clone()).unwrap(), slot);
    }
    ring
}

fn filled(pool: &'static BufferPool, pages: usize, value: u8) -> Buffer {
    let mut buffer = pool.alloc(pages * PAGE_SIZE).unwrap();
    buffer.fill(value);
    buffer.freeze()
}

fn run(ring: &mut DiskRing, device: usize, action: DiskAction) -> DiskCompletion {
    let mut out = Vec::new();
    ring.submit(device, action);
    ring.drain(&mut out).unwrap();
    assert_eq!(out.len(), 1);
    let Completed { slot, completion, .. } = out.pop().unwrap();
    assert_eq!(slot, device);
    completion
}

fn random() -> TestRng {
    // The seed is fixed, so a failure can be repeated.
    TestRng::deterministic_rng(RngAlgorithm::ChaCha)
}

/// Random reads, writes and flushes on two devices must match arrays in memory.
///
/// Each round has several turns of operations in flight. They never overlap, as in the store.
/// The second device is encrypted behind its first pages.
fn devices_match_a_model(driver: Driver) {
    let mut bench = bench(2);
    bench.devices[1] =
        bench.devices[1].clone().encrypted(Cipher::new(cipher::random()), 5 * PAGE_SIZE as u64);
    let pool = BufferPool::anonymous(32 << 20);
    let other_pool = BufferPool::anonymous(16 << 20);
    let mut ring = ring_of(driver, &bench.devices, pool, 8);
    let mut model = [vec![0_u8; DEVICE_PAGES], vec![0_u8; DEVICE_PAGES]];
    let mut random = random();
    let mut below = |bound: usize| random.next_u32() as usize % bound;
    let mut expected = std::collections::HashMap::new();
    let mut id = 0;
    for round in 0..200 {
        // Each round has 16 actions, twice the ring's depth. Each uses its own stripe of 32 pages.
        for stripe in 0..16 {
            let (device, start) = (below(2), stripe * 32 + below(8));
            id += 1;
            let offset = (start * PAGE_SIZE) as u64;
            match below(8) {
                0 => {
                    expected.insert(id, (device, Vec::new()));
                    ring.submit(device, DiskAction::Flush { id, device: CAPACITY });
                }
                1..4 => {
                    let pages = 1 + below(20);
                    let buffer = pool.alloc(pages * PAGE_SIZE).unwrap();
                    expected.insert(id, (device, model[device][start..start + pages].to_vec()));
                    ring.submit(device, DiskAction::Read { id, device: CAPACITY, offset, buffer });
                }
                _ => {
                    let mut parts = Vec::new();
                    let mut at = start;
                    for _ in 0..1 + below(6) {
                        let (pages, value) = (1 + below(4), below(256) as u8);
                        let from = if below(4) == 0 { other_pool } else { pool };
                        parts.push(filled(from, pages, value));
                        model[device][at..at + pages].fill(value);
                        at += pages;
                    }
                    expected.insert(id, (device, Vec::new()));
                    ring.submit(
                        device,
                        DiskAction::Write { id, device: CAPACITY, offset, parts: parts.into() },
                    );
                }
            }
        }
        let mut out = Vec::new();
        ring.flush_submissions();
        ring.drain(&mut out).unwrap();
        assert_eq!(out.len(), 16, "round {round}");
        for Completed { slot: device, completion, .. } in out {
            let (expected_device, pages) =
                expected.remove(&completion.id).expect("each operation completes once");
            assert_eq!(device, expected_device);
            if let DiskOk::Read(buffer) = completion.result.unwrap() {
                let read: Vec<u8> = buffer.chunks(PAGE_SIZE).map(|page| page[PAGE_SIZE / 2]).collect();
                assert_eq!(read, pages, "round {round}");
            }
        }
    }
    assert!(expected.is_empty());
    assert_eq!(ring.in_flight(), 0);
    for pool in [pool, other_pool] {
        assert_eq!(pool.used_bytes(), 0, "a buffer was kept");
    }
    for (device, model) in bench.devices.iter().zip(&model) {
        let mut all = vec![0; DEVICE_PAGES * PAGE_SIZE];
        device.read_at(0, &mut all).unwrap();
        let pages: Vec<u8> = all.chunks(PAGE_SIZE).map(|page| page[0]).collect();
        assert!(pages == *model);
        device.file().read_at(0, &mut all).unwrap();
        let is_plain = |page: &&[u8]| page[0] != 0 && page.iter().all(|byte| *byte == page[0]);
        assert_eq!(all.chunks(PAGE_SIZE).skip(5).any(|page| is_plain(&page)), device.cipher().is_none());
    }
}

fn a_write_with_more_parts_than_one_call_accepts_is_complete(driver: Driver) {
    let directory = tempfile::tempdir().unwrap();
    let pages = IOV_MAX + 100;
    let options = DeviceOptions::new(directory.path().join("store.img")).create((pages * PAGE_SIZE) as u64);
    let device = Region::whole(&Arc::new(FileDevice::open(&options).unwrap()));
    let pool = BufferPool::anonymous(64 << 20);
    let mut ring = ring_of(driver, std::slice::from_ref(&device), pool, 8);
    let mut parts: Vec<Buffer> = (0..pages).map(|index| filled(pool, 1, index as u8)).collect();
    // The parts go from the end of the arena to its start, so no two of them are joined.
    parts.reverse();
    run(&mut ring, 0, DiskAction::Write { id: 1, device: CAPACITY, offset: 0, parts: parts.into() })
        .result
        .unwrap();
    assert_eq!((ring.counters().writes, ring.counters().written_bytes), (1, (pages * PAGE_SIZE) as u64));
    let mut all = vec![0; pages * PAGE_SIZE];
    device.read_at(0, &mut all).unwrap();
    for (index, page) in all.chunks(PAGE_SIZE).rev().enumerate() {
        assert!(page.iter().all(|byte| *byte == index as u8), "page {index}");
    }
}

fn a_partial_transfer_continues_with_the_rest(driver: Driver) {
    let bench = bench(1);
    let pool = BufferPool::anonymous(16 << 20);
    let mut ring = ring_of(driver, &bench.devices, pool, 8);
    let parts = vec![filled(pool, 2, 7), filled(pool, 1, 8), filled(pool, 3, 9)];
    ring.submit(0, DiskAction::Write { id: 5, device: CAPACITY, offset: 0, parts: parts.into() });
    // The test plays the kernel: it takes the entry and moves three of the six pages.
    let index = ring.slots[0].backlog.pop_front().unwrap();
    assert!(ring.on_result(index, 3 * PAGE_SIZE as i32, 0).is_none());
    assert!(ring.on_result(index, -libc::EAGAIN, 0).is_none());
    ring.slots[0].backlog.pop_back();
    let mut out = Vec::new();
    ring.drain(&mut out).unwrap();
    let [Completed { slot: 0, completion, .. }] = &out[..] else { panic!("{out:?}") };
    assert!(matches!(completion, DiskCompletion { id: 5, result: Ok(DiskOk::Written) }));
    let mut all = vec![1; 7 * PAGE_SIZE];
    bench.devices[0].read_at(0, &mut all).unwrap();
    let pages: Vec<u8> = all.chunks(PAGE_SIZE).map(|page| page[0]).collect();
    assert_eq!(pages, [0, 0, 0, 9, 9, 9, 0], "the rest was not written at its offset");
}

fn a_transfer_that_moves_nothing_or_half_a_page_fails(driver: Driver) {
    let bench = bench(1);
    let pool = BufferPool::anonymous(16 << 20);
    let mut ring = ring_of(driver, &bench.devices, pool, 8);
    for result in [0, 512, -libc::ENOSPC] {
        ring.submit(
            0,
            DiskAction::Write { id: 1, device: CAPACITY, offset: 0, parts: [filled(pool, 1, 1)].into() },
        );
        let index = ring.slots[0].backlog.pop_front().unwrap();
        let completion = ring.on_result(index, result, 0).unwrap().completion;
        let errno = if result < 0 { -result } else { libc::EIO };
        assert_eq!(completion.result.unwrap_err(), DiskError { errno });
    }
    assert_eq!(ring.counters().failures, 3);
}

fn a_read_past_the_end_of_a_shrunk_device_fails(driver: Driver) {
    let bench = bench(1);
    let pool = BufferPool::anonymous(16 << 20);
    let mut ring = ring_of(driver, &bench.devices, pool, 8);
    std::fs::OpenOptions::new()
        .write(true)
        .open(bench.devices[0].file().path())
        .unwrap()
        .set_len(8192)
        .unwrap();
    let buffer = pool.alloc(4 * PAGE_SIZE).unwrap();
    let completion = run(&mut ring, 0, DiskAction::Read { id: 9, device: CAPACITY, offset: 0, buffer });
    assert_eq!(completion.result.unwrap_err(), DiskError { errno: libc::EIO });

    std::fs::File::create(bench.devices[0].file().path()).unwrap();
    let buffer = pool.alloc(4 * PAGE_SIZE).unwrap();
    let completion = run(&mut ring, 0, DiskAction::Read { id: 10, device: CAPACITY, offset: 8192, buffer });
    assert_eq!(completion.result.unwrap_err(), DiskError::DISCONNECTED);
}

fn a_task_of_the_runtime_is_woken_for_completions(driver: Driver) {
    let bench = bench(1);
    let pool = BufferPool::anonymous(16 << 20);
    let mut runtime = Runtime::new(driver).unwrap();
    runtime.block_on(async {
        let mut ring = ring_of(driver, &bench.devices, pool, 8);
        let completed = EventFd::new().unwrap();
        let mut waiter = completed.waiter().unwrap();
        ring.watch(move || completed.signal()).unwrap();
        let mut out = Vec::new();
        for id in 0..500 {
            let offset = (id % DEVICE_PAGES as u64) * PAGE_SIZE as u64;
            ring.submit(
                0,
                DiskAction::Write { id, device: CAPACITY, offset, parts: [filled(pool, 1, id as u8)].into() },
            );
            ring.flush_submissions();
            while out.is_empty() {
                let woken = monoio::time::timeout(std::time::Duration::from_secs(5), waiter.wait()).await;
                woken.expect("the ring never signalled").unwrap();
                ring.completions(&mut out);
            }
            let done = out.pop().unwrap();
            assert!(matches!((done.slot, done.completion.result), (0, Ok(DiskOk::Written))));
        }
    });
}

/// Operations of one device must not delay the other devices.
///
/// All devices once shared one limit of operations in the kernel.
/// So a hundred reads of a slow disk delayed the journal on a fast one.
fn a_busy_device_does_not_delay_others(driver: Driver) {
    let bench = bench(2);
    let pool = BufferPool::anonymous(16 << 20);
    let mut ring = ring_of(driver, &bench.devices, pool, 2);
    for (id, device) in [0, 0, 0, 1].into_iter().enumerate() {
        let buffer = pool.alloc(PAGE_SIZE).unwrap();
        ring.submit(device, DiskAction::Read { id: id as u64, device: CAPACITY, offset: 0, buffer });
    }
    ring.flush_submissions();
    let waiting: Vec<usize> = ring.slots.iter().map(|slot| slot.backlog.len()).collect();
    assert_eq!(waiting, [1, 0]);
    let mut out = Vec::new();
    ring.drain(&mut out).unwrap();
    assert_eq!(out.len(), 4);
    assert!(ring.slots.iter().all(|slot| slot.in_kernel == 0));
}

/// A shard without a store must start.
///
/// By default all cores share one store, so other shards have none. They once failed to start.
fn a_ring_without_devices_works(driver: Driver) {
    let mut ring = ring_of(driver, &[], BufferPool::anonymous(16 << 20), 8);
    ring.drain(&mut Vec::new()).unwrap();
    assert_eq!(ring.in_flight(), 0);
}

fn a_retired_slot_is_free_when_its_operations_have_completed(driver: Driver) {
    let (bench, pool) = (bench(1), BufferPool::anonymous(16 << 20));
    let page = |number| Extent { offset: number * PAGE_SIZE as u64, bytes: PAGE_SIZE as u64 };
    let region = |number| Region::new(bench.devices[0].file(), page(number));
    let write = |value| DiskAction::Write {
        id: 1,
        device: CAPACITY,
        offset: 0,
        parts: [filled(pool, 1, value)].into(),
    };
    let mut ring = ring_of(driver, &[region(1)], pool, 8);
    ring.submit(0, write(7));
    ring.retire(0);
    assert_eq!(ring.add(region(2)).unwrap(), 1);
    ring.drain(&mut Vec::new()).unwrap();
    assert_eq!(ring.add(region(3)).unwrap(), 0);
    run(&mut ring, 0, write(9)).result.unwrap();
    let mut all = vec![1; 4 * PAGE_SIZE];
    bench.devices[0].read_at(0, &mut all).unwrap();
    assert_eq!(Vec::from_iter(all.chunks(PAGE_SIZE).map(|page| page[0])), [0, 7, 0, 9]);
}
