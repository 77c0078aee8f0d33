//! The metadata volume of an object store: its superblock, the ring of its log, and the file of its database.
//!
//! ```text
//! 0            superblock, one page
//! 4 MiB        ring, 16 MiB
//! 20 MiB       file of the database, then the reserve
//! ```
//!
//! The volume is thin. Zeroes are written ahead of the file (`reserve`), so that a full cluster can still delete.
//! A snapshot takes over this space. The ring is then written again, and checkpoints wait while the cluster is full.
//!
//! Invariants
//! - The volume is opened once, and a lost connection ends the service. A successor may have changed the volume since,
//!   so only a new service, which reads the log again, may continue.
//! - Every write is on stable media before it counts as done.
//! - The database has never written at or behind `provisioned_bytes`.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use xsan_client::{Disk, DiskError};
use xsan_meta_core::limits::PAGE;
use xsan_meta_core::log::{Piece, Ring};
use xsan_protocol::checksum::crc64;
use xsan_protocol::error::Code;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

use crate::reserve;
use crate::runner::Failure;

const MAGIC: [u8; 8] = *b"XSANMETA";
const FORMAT: u32 = 1;
const RING_START: u64 = 4 << 20;
const RING_BYTES: u64 = 16 << 20;
const FILE_START: u64 = RING_START + RING_BYTES;
/// The reserve grows in steps of this size.
const RESERVE_STEP_BYTES: u64 = 8 << 20;
/// The most by which it grows while a checkpoint waits.
const RESERVE_TURN_BYTES: u64 = 256 << 20;
/// Longest request.
pub const CHUNK_BYTES: u64 = 1 << 20;
/// Requests of one transfer in flight.
const DEPTH: usize = 32;
/// Pause of a checkpoint that waits for space.
const SPACE_RETRY: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, PartialEq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Superblock {
    /// 0: CRC-64 of the further fields.
    checksum: U64,
    /// 8
    magic: [u8; 8],
    /// 16
    format: U32,
    /// 20: 1 once the database has its first commit. Until then, each service creates it again.
    has_database: U32,
    /// 24: see `Ring`.
    salt: U64,
    /// 32: the exact length of the file.
    file_bytes: U64,
    /// 40: the end of the last page that the database has written.
    used_bytes: U64,
    /// 48: so much of the file's place has space in the stores.
    provisioned_bytes: U64,
}

const _: () = assert!(size_of::<Superblock>() == 56);

impl Superblock {
    fn sum(&self) -> u64 {
        crc64(&self.as_bytes()[size_of::<u64>()..])
    }
}

pub struct Volume {
    /// `None`: the service has ended.
    disk: Mutex<Option<Disk>>,
    salt: u64,
    /// As it is on the volume. The lock also orders the changes of the file.
    superblock: tokio::sync::Mutex<Superblock>,
    /// The length of the file at the last extension of the reserve.
    reserved_for: AtomicU64,
    /// The cluster is too full to complete the reserve.
    is_short: AtomicBool,
    /// A checkpoint waits for space.
    is_stuck: AtomicBool,
    /// From this offset on, superblock and ring may share their space with a snapshot.
    shared_from: AtomicU64,
    /// Held by each write to the ring.
    ring_writes: tokio::sync::Mutex<()>,
    snapshots: tokio::sync::Notify,
}

fn chunks(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    range.clone().step_by(CHUNK_BYTES as usize).map(move |start| start..range.end.min(start + CHUNK_BYTES))
}

/// The writes that fill a range with a chunk's bytes.
fn filled(range: Range<u64>, bytes: &[u8]) -> Vec<(u64, &[u8])> {
    chunks(range).map(|chunk| (chunk.start, &bytes[..(chunk.end - chunk.start) as usize])).collect()
}

impl Volume {
    /// Opens the volume, and formats it if it is new.
    pub async fn open(socket: &Path, export: &str) -> Result<Self, Failure> {
        let disk = Disk::open_here(socket, export).await?;
        let page = disk.read(0, PAGE as u32).await?;
        let (mut found, _) = Superblock::read_from_prefix(&page).map_err(|_| Failure::Superblock)?;
        let is_new = found == Superblock::new_zeroed();
        if is_new {
            found = Superblock {
                magic: MAGIC,
                format: FORMAT.into(),
                salt: xsan_common::host::random::number().into(),
                ..found
            };
        } else if found.magic == MAGIC && found.format.get() > FORMAT {
            return Err(Failure::Format(found.format.get()));
        } else if found.magic != MAGIC || found.checksum.get() != found.sum() {
            return Err(Failure::Superblock);
        }
        let (salt, superblock) = (found.salt.get(), tokio::sync::Mutex::new(found));
        let volume = Self {
            disk: Mutex::new(Some(disk)),
            salt,
            superblock,
            reserved_for: AtomicU64::new(found.file_bytes.get()),
            is_short: AtomicBool::new(false),
            is_stuck: AtomicBool::new(false),
            shared_from: AtomicU64::new(FILE_START),
            ring_writes: Default::default(),
            snapshots: Default::default(),
        };
        if found.has_database == 0 {
            (found.file_bytes, found.used_bytes, found.provisioned_bytes) =
                (0.into(), 0.into(), reserve::BYTES_MIN.into());
            volume.write_zeroes(RING_START..FILE_START + reserve::BYTES_MIN).await?;
        }
        // The last write of the predecessor may not have reached stable media.
        volume.save(&mut *volume.superblock.lock().await, found).await?;
        Ok(volume)
    }

    fn disk(&self) -> Result<Disk, DiskError> {
        let disk = self.disk.lock().unwrap_or_else(PoisonError::into_inner).clone();
        disk.ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected).into())
    }

    /// Refuses all further requests.
    pub fn close(&self) {
        *self.disk.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    async fn save(&self, known: &mut Superblock, mut new: Superblock) -> Result<(), DiskError> {
        new.checksum = new.sum().into();
        let mut page = new.as_bytes().to_vec();
        page.resize(PAGE as usize, 0);
        self.disk()?.write_stable(0, &page).await?;
        *known = new;
        Ok(())
    }

    async fn write_all(&self, writes: Vec<(u64, &[u8])>) -> Result<(), DiskError> {
        let disk = self.disk()?;
        let writes: Vec<_> =
            writes.into_iter().map(|(offset, bytes)| disk.write_stable(offset, bytes)).collect();
        // Even after an error, each write ends here. A late one could overwrite a later one.
        let results: Vec<_> = stream::iter(writes).buffer_unordered(DEPTH).collect().await;
        // A refusal for lack of space is a clear answer. Another error must not hide behind it.
        let errors = results.into_iter().filter_map(Result::err);
        errors.min_by_key(|error| error.code() == Code::StorageFull).map_or(Ok(()), Err)
    }

    /// Writes data, unlike `Disk::zero`, so that the stores give it space.
    async fn write_zeroes(&self, range: Range<u64>) -> Result<(), DiskError> {
        let zeroes = vec![0; CHUNK_BYTES as usize];
        self.write_all(filled(range, &zeroes)).await
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<u8>, DiskError> {
        let disk = self.disk()?;
        let reads: Vec<_> =
            chunks(range).map(|chunk| disk.read(chunk.start, (chunk.end - chunk.start) as u32)).collect();
        stream::iter(reads).buffered(DEPTH).try_concat().await
    }

    /// Succeeds only if this service was not fenced when it was sent.
    pub async fn probe(&self) -> Result<(), DiskError> {
        self.read(0..PAGE).await.map(drop)
    }

    pub const fn ring(&self) -> Ring {
        Ring { bytes: RING_BYTES, salt: self.salt }
    }

    pub async fn read_ring(&self) -> Result<Vec<u8>, DiskError> {
        self.read(RING_START..FILE_START).await
    }

    pub async fn write_ring(&self, pieces: &[Piece]) -> Result<(), DiskError> {
        let _writing = self.ring_writes.lock().await;
        self.write_all(pieces.iter().map(|(place, bytes)| (RING_START + place, &bytes[..])).collect()).await
    }

    pub async fn file_bytes(&self) -> u64 {
        self.superblock.lock().await.file_bytes.get()
    }

    /// The end of the last page of the file that was written.
    pub async fn used_bytes(&self) -> u64 {
        self.superblock.lock().await.used_bytes.get()
    }

    /// Reads whole pages of the file.
    pub async fn read_file(&self, range: Range<u64>) -> Result<Vec<u8>, DiskError> {
        self.read(FILE_START + range.start..FILE_START + range.end).await
    }

    /// Sets the length of the file, and writes whole pages of it. Waits while the cluster has no space for them.
    pub async fn write_file(&self, file_bytes: u64, runs: &[(u64, Vec<u8>)]) -> Result<(), DiskError> {
        let mut known = self.superblock.lock().await;
        let end = runs
            .iter()
            .map(|(offset, bytes)| offset + bytes.len() as u64)
            .fold(known.used_bytes.get(), u64::max);
        self.provision(&mut known, file_bytes, end).await?;
        while known.provisioned_bytes.get() < end {
            self.is_stuck.store(true, Ordering::Relaxed);
            tokio::time::sleep(SPACE_RETRY).await;
            self.provision(&mut known, file_bytes, end).await?;
        }
        let new = Superblock { file_bytes: file_bytes.into(), used_bytes: end.into(), ..*known };
        if new != *known {
            self.save(&mut known, new).await?;
        }
        self.write_pages(runs.iter().map(|(offset, bytes)| (FILE_START + offset, &bytes[..])).collect()).await
    }

    /// Writes to the file. Waits while the cluster has no space for the pages that a snapshot shares.
    async fn write_pages(&self, writes: Vec<(u64, &[u8])>) -> Result<(), DiskError> {
        loop {
            let result = self.write_all(writes.clone()).await;
            let is_full = result.as_ref().is_err_and(|error| error.code() == Code::StorageFull);
            self.is_stuck.store(is_full, Ordering::Relaxed);
            if !is_full {
                return result;
            }
            tokio::time::sleep(SPACE_RETRY).await;
        }
    }

    /// A snapshot was taken, now or before this service began.
    pub fn on_snapshot(&self) {
        self.shared_from.store(0, Ordering::Relaxed);
        self.snapshots.notify_one();
    }

    /// Writes superblock and ring again as they are, so that they have space of their own.
    async fn unshare(&self) -> Result<(), DiskError> {
        loop {
            let start = self.shared_from.load(Ordering::Relaxed);
            let end = match start {
                0 => {
                    let mut known = self.superblock.lock().await;
                    let same = *known;
                    self.save(&mut known, same).await?;
                    RING_START
                }
                FILE_START.. => return Ok(()),
                _ => {
                    let _writing = self.ring_writes.lock().await;
                    self.write_all(vec![(start, &self.read(start..start + CHUNK_BYTES).await?)]).await?;
                    start + CHUNK_BYTES
                }
            };
            // After another snapshot, it begins again.
            let _ = self.shared_from.compare_exchange(start, end, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// Cuts the file. The part behind it reads as zeroes, and keeps only the space of the reserve.
    pub async fn shrink_file(&self, file_bytes: u64) -> Result<(), DiskError> {
        let mut known = self.superblock.lock().await;
        let (used, provisioned) = (known.used_bytes.get(), known.provisioned_bytes.get());
        let kept = provisioned.min(reserve::end_of(file_bytes));
        let shorter = Superblock { file_bytes: file_bytes.into(), ..*known };
        self.save(&mut known, shorter).await?;
        let zeroes = vec![0; CHUNK_BYTES as usize];
        self.write_pages(filled(FILE_START + file_bytes..FILE_START + used.min(kept), &zeroes)).await?;
        let new =
            Superblock { used_bytes: used.min(file_bytes).into(), provisioned_bytes: kept.into(), ..*known };
        self.save(&mut known, new).await?;
        for chunk in chunks(FILE_START + kept..FILE_START + provisioned) {
            self.disk()?.zero_stable(chunk.start, (chunk.end - chunk.start) as u32).await?;
        }
        Ok(())
    }

    /// Records that the database has its first commit.
    pub async fn on_database_created(&self) -> Result<(), DiskError> {
        let mut known = self.superblock.lock().await;
        let new = Superblock { has_database: 1.into(), ..*known };
        if new == *known { Ok(()) } else { self.save(&mut known, new).await }
    }

    /// Extends the reserve of a file of this length, as far as the cluster has space.
    async fn provision(
        &self,
        known: &mut Superblock,
        file_bytes: u64,
        used_bytes: u64,
    ) -> Result<(), DiskError> {
        let start = known.provisioned_bytes.get();
        let wanted = reserve::end_of(file_bytes).min(start.max(used_bytes) + RESERVE_TURN_BYTES);
        let mut end = start;
        while end < wanted {
            let next = wanted.min(end + RESERVE_STEP_BYTES);
            match self.write_zeroes(FILE_START + end..FILE_START + next).await {
                Ok(()) => end = next,
                Err(error) if error.code() == Code::StorageFull => break,
                Err(error) => return Err(error),
            }
        }
        self.reserved_for.store(file_bytes, Ordering::Relaxed);
        self.is_short.store(end < wanted, Ordering::Relaxed);
        if end > start {
            self.save(known, Superblock { provisioned_bytes: end.into(), ..*known }).await
        } else {
            Ok(())
        }
    }

    /// The arguments of `Service::set_budget` and `set_keys_max`. Deletions have freed `spare_bytes` within the file.
    pub fn budget(&self, spare_bytes: u64) -> (u64, usize) {
        let file_bytes = self.reserved_for.load(Ordering::Relaxed);
        if self.is_stuck.load(Ordering::Relaxed) {
            // Only deletions can give the cluster space, so the log takes as many as it can.
            (0, usize::MAX)
        } else if self.is_short.load(Ordering::Relaxed) {
            (reserve::short_budget_bytes(spare_bytes), reserve::short_keys_max(file_bytes))
        } else {
            (reserve::budget_bytes(file_bytes), usize::MAX)
        }
    }

    /// Completes the reserve, and gives the ring its own space, once the cluster has enough. Ends when the volume is closed or fails.
    pub async fn keep_provisioned(self: Arc<Self>, interval: Duration) {
        while self.disk().is_ok() {
            let unshared = self
                .unshare()
                .await
                .or_else(|error| if error.code() == Code::StorageFull { Ok(()) } else { Err(error) });
            let provisioned = async {
                let mut known = self.superblock.lock().await;
                let Superblock { file_bytes, used_bytes, .. } = *known;
                self.provision(&mut known, file_bytes.get(), used_bytes.get()).await
            };
            if unshared.is_err() || provisioned.await.is_err() {
                // A write without a clear answer must not be followed by others.
                return self.close();
            }
            let _ = tokio::time::timeout(interval, self.snapshots.notified()).await;
        }
    }
}
