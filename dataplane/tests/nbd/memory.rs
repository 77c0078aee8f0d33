//! Sparse volumes in memory, for tests and measurements of the NBD gateway alone.
//!
//! The prefix of a volume's name selects its behaviour:
//! - `slow-` delays each request by 0 to 3 ms, so that requests end out of order.
//! - `faulty-` fails requests that touch the second half of the volume.
//! - `stuck-` holds each request until the test releases it or its client is cancelled.
//! - `sent-` holds each request until the test releases it, like a request already sent to a primary.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use xsan_dataplane::disk::buffers::BufferPool;
use xsan_dataplane::volume::request::{
    BlockOperation, BlockReply, BlockRequest, Export, Opener, Present, Refusal, Segment, Volumes,
};
use xsan_formats::error::Code;
use xsan_formats::ids::VolumeId;
use xsan_formats::map::Limits;

/// Size of one allocation.
const UNIT: u64 = 64 * 1024;

/// The state of a volume that other threads can read and change.
#[derive(Debug, Default)]
pub struct Shared {
    /// The present size; 0 once the volume is deleted.
    pub size_bytes: AtomicU64,
    /// Number of opens without a matching close.
    pub opens: AtomicUsize,
    /// Lets the requests of a stuck or sent volume continue.
    pub released: AtomicBool,
    /// Number of requests of a stuck or sent volume that were carried out.
    pub carried_out: AtomicUsize,
    /// Bytes of changes that had to reach stable media before their reply.
    pub fua_bytes: AtomicU64,
    pub flushes: AtomicUsize,
    /// Limit of operations per second; 0 for none.
    pub iops_max: AtomicU64,
    /// Time that requests waited because of the limit.
    pub limited_ns: AtomicU64,
}

struct Volume {
    export: Export,
    shared: Arc<Shared>,
    units: RefCell<HashMap<u64, Box<[u8]>>>,
    slow: bool,
    faulty: bool,
    stuck: bool,
    sent: bool,
}

impl Volume {
    fn new((index, &(name, size_bytes)): (usize, &(&str, u64))) -> Self {
        Self {
            export: Export {
                volume: VolumeId(index as u32 + 1),
                name: name.to_owned(),
                size_bytes,
                is_read_only: false,
                token: Default::default(),
                is_exclusive: false,
                serial: Vec::new(),
            },
            shared: Arc::new(Shared { size_bytes: size_bytes.into(), ..Shared::default() }),
            units: RefCell::default(),
            slow: name.starts_with("slow-"),
            faulty: name.starts_with("faulty-"),
            stuck: name.starts_with("stuck-"),
            sent: name.starts_with("sent-"),
        }
    }
}

#[derive(Clone)]
pub struct MemoryVolumes {
    volumes: Rc<Vec<Volume>>,
    pool: &'static BufferPool,
    requests: Rc<Cell<u64>>,
}

impl MemoryVolumes {
    /// Creates volumes with these names and sizes. Returns them with the shared state of each.
    pub fn new(pool: &'static BufferPool, volumes: &[(&str, u64)]) -> (Self, Vec<Arc<Shared>>) {
        let volumes: Vec<Volume> = volumes.iter().enumerate().map(Volume::new).collect();
        let shared = volumes.iter().map(|volume| Arc::clone(&volume.shared)).collect();
        (Self { volumes: Rc::new(volumes), pool, requests: Rc::default() }, shared)
    }

    fn volume(&self, id: VolumeId) -> &Volume {
        &self.volumes[id.0 as usize - 1]
    }

    async fn read(&self, volume: &Volume, offset: u64, length: u64) -> Vec<Segment> {
        let is_data = |(unit, _, _): (u64, usize, usize)| volume.units.borrow().contains_key(&unit);
        if !parts(offset, length).any(is_data) {
            return vec![Segment::Zero(length as u32)];
        }
        // One buffer serves the whole request.
        // Two requests that each held some buffers while waiting for more could block each other.
        let mut buffer = loop {
            match self.pool.alloc(length as usize) {
                Some(buffer) => break buffer,
                None => monoio::time::sleep(Duration::from_millis(1)).await,
            }
        };
        let units = volume.units.borrow();
        for (unit, begin, length, at) in places(offset, length) {
            match units.get(&unit) {
                Some(data) => buffer[at..at + length].copy_from_slice(&data[begin..begin + length]),
                None => buffer[at..at + length].fill(0),
            }
        }
        let buffer = buffer.freeze();
        let segment = |(unit, _, length, at): (u64, usize, usize, usize)| match units.contains_key(&unit) {
            true => Segment::Data(buffer.slice(at..at + length)),
            false => Segment::Zero(length as u32),
        };
        places(offset, length).map(segment).collect()
    }

    fn write(volume: &Volume, offset: u64, data: &[u8]) {
        let mut units = volume.units.borrow_mut();
        let mut rest = data;
        for (unit, begin, length) in parts(offset, data.len() as u64) {
            let target = units.entry(unit).or_insert_with(|| vec![0; UNIT as usize].into());
            let (part, behind) = rest.split_at(length);
            target[begin..begin + length].copy_from_slice(part);
            rest = behind;
        }
    }

    fn zero(volume: &Volume, offset: u64, length: u64) {
        let mut units = volume.units.borrow_mut();
        for (unit, begin, length) in parts(offset, length) {
            if length == UNIT as usize {
                units.remove(&unit);
            } else if let Some(data) = units.get_mut(&unit) {
                data[begin..begin + length].fill(0);
            }
        }
    }

    async fn carry_out(&self, request: &BlockRequest) -> Result<BlockReply, Code> {
        let volume = self.volume(request.volume);
        let (offset, length) = (request.offset, request.length);
        assert!(volume.shared.opens.load(Ordering::Relaxed) > 0, "the volume is not open");
        assert!(offset.is_multiple_of(512) && length.is_multiple_of(512));
        if volume.faulty && offset + length > volume.export.size_bytes / 2 {
            let writes = matches!(request.operation, BlockOperation::Write { .. });
            return Err(if writes { Code::StorageFull } else { Code::Timeout });
        }
        if let BlockOperation::Write { fua, .. }
        | BlockOperation::WriteZeroes { fua, .. }
        | BlockOperation::Trim { fua } = request.operation
        {
            volume.shared.fua_bytes.fetch_add(if fua { length } else { 0 }, Ordering::Relaxed);
        }
        match &request.operation {
            BlockOperation::Read => {
                return Ok(BlockReply::Data(self.read(volume, offset, length).await.into()));
            }
            BlockOperation::Write { data, .. } => {
                assert_eq!(data.len() as u64, length);
                assert_eq!(data.as_ptr() as u64 % 4096, offset % 4096, "whole pages are aligned");
                Self::write(volume, offset, data);
            }
            BlockOperation::WriteZeroes { no_hole: true, .. } => {
                Self::write(volume, offset, &vec![0; length as usize]);
            }
            BlockOperation::WriteZeroes { .. } | BlockOperation::Trim { .. } => {
                Self::zero(volume, offset, length)
            }
            BlockOperation::Flush => {
                assert_eq!((offset, length), (0, 0));
                volume.shared.flushes.fetch_add(1, Ordering::Relaxed);
            }
            BlockOperation::ListBlocks { .. } => return Err(Code::InvalidArgument),
            BlockOperation::BlockStatus { extents_max, .. } => {
                let units = volume.units.borrow();
                let mut extents: Vec<(u64, bool)> = Vec::new();
                for (unit, _, length) in parts(offset, length) {
                    match (extents.last_mut(), units.contains_key(&unit)) {
                        (Some((bytes, last)), held) if *last == held => *bytes += length as u64,
                        (_, held) => extents.push((length as u64, held)),
                    }
                }
                extents.truncate(*extents_max);
                return Ok(BlockReply::Extents(extents));
            }
        }
        Ok(BlockReply::Done)
    }
}

/// Splits a range by unit. Each part is the unit, the first byte in it, and the length.
fn parts(offset: u64, length: u64) -> impl Iterator<Item = (u64, usize, usize)> {
    let end = offset + length;
    let units = offset / UNIT..end.div_ceil(UNIT);
    units.map(move |unit| {
        let (from, to) = (offset.max(unit * UNIT), end.min((unit + 1) * UNIT));
        (unit, (from - unit * UNIT) as usize, (to - from) as usize)
    })
}

/// Like `parts`, with the position of each part in the range as a fourth value.
fn places(offset: u64, length: u64) -> impl Iterator<Item = (u64, usize, usize, usize)> {
    parts(offset, length).scan(0, |at, (unit, begin, length)| {
        *at += length;
        Some((unit, begin, length, *at - length))
    })
}

impl Volumes for MemoryVolumes {
    fn exports(&self) -> Vec<Export> {
        let present = |volume: &Volume| Export {
            size_bytes: volume.shared.size_bytes.load(Ordering::Relaxed),
            ..volume.export.clone()
        };
        self.volumes.iter().map(present).collect()
    }

    fn export(&self, name: &str) -> Option<Export> {
        self.exports().into_iter().find(|export| export.name == name)
    }

    async fn open(&self, name: &str, _: Opener) -> Result<Export, Refusal> {
        let export = self.exports().into_iter().find(|export| export.name == name);
        let export = export.ok_or(Code::VolumeNotFound)?;
        self.volume(export.volume).shared.opens.fetch_add(1, Ordering::Relaxed);
        Ok(export)
    }

    fn close(&self, volume: VolumeId) {
        let before = self.volume(volume).shared.opens.fetch_sub(1, Ordering::Relaxed);
        assert!(before > 0, "a close without an open");
    }

    fn present(&self, volume: VolumeId) -> Option<Present> {
        let shared = &self.volume(volume).shared;
        let size_bytes = shared.size_bytes.load(Ordering::Relaxed);
        let limits = Limits { iops_max: shared.iops_max.load(Ordering::Relaxed), ..Limits::default() };
        (size_bytes > 0).then_some(Present { size_bytes, limits, has_one_writer: false })
    }

    fn observe_limited(&self, volume: VolumeId, ns: u64) {
        self.volume(volume).shared.limited_ns.fetch_add(ns, Ordering::Relaxed);
    }

    async fn submit(&self, request: BlockRequest) -> Result<BlockReply, Code> {
        self.requests.set(self.requests.get() + 1);
        let volume = self.volume(request.volume);
        if volume.slow {
            monoio::time::sleep(Duration::from_millis(self.requests.get() * 7 % 4)).await;
        }
        if volume.stuck || volume.sent {
            while !volume.shared.released.load(Ordering::Relaxed) {
                if volume.stuck && request.client.is_cancelled() {
                    return Err(Code::ClientGone);
                }
                monoio::time::sleep(Duration::from_millis(1)).await;
            }
            volume.shared.carried_out.fetch_add(1, Ordering::Relaxed);
        }
        self.carry_out(&request).await
    }
}
