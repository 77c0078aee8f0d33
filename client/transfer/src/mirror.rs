//! Both ends of the transfer of one volume of a point. xsan-meta carries the pieces between them.
//!
//! Both use the Unix socket of their own node, and never connect again. After a failure, the cluster appoints another
//! worker, which fences this one and goes on from the last flush.
//!
//! Invariant: a piece from the peer is checked before any of it is written.

use std::ops::Range;
use std::path::Path;

use ring::digest::{Context, SHA256};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use xsan_client::overlay::{Need, find_in_pools, need_of};
use xsan_client::{Change, ChangedExtents, Disk, DiskError, Extent, Readable, VolumeError};
use xsan_protocol::mirrors::MIRROR_OWNER;
use xsan_protocol::proto::point_piece::Run;
use xsan_protocol::proto::{Backing, PointPiece};
use xsan_protocol::units::{PAGE_SIZE, SECTOR_SIZE};
use zstd::bulk::{Compressor, decompress};

use crate::error::TransferError;
use crate::job::unblocked;
use crate::pages::{BATCH_BYTES_MAX, Batch, Differences};

/// The fastest level that still codes entropy.
const ZSTD_LEVEL: i32 = 1;
/// Writes in flight.
const WRITES_MAX: usize = 32;
/// A longer range is zeroed only where it has data.
const ZERO_BYTES_MAX: u64 = 64 << 20;

/// The bytes that all background reads of this process may ask for. They hold buffers of the gateway while they wait.
static BACKGROUND_BYTES: Semaphore = Semaphore::const_new(4 * BATCH_BYTES_MAX as usize);

/// A volume or snapshot at this host's node.
#[derive(Clone, Debug)]
pub struct LocalVolume {
    name: String,
    disk: Disk,
    is_background: bool,
}

impl LocalVolume {
    /// `export` ends with its owner. With `since`, a snapshot, its extents show the changes since then.
    pub async fn open(socket: &Path, export: &str, since: Option<&str>) -> Result<Self, TransferError> {
        let name = export.split('~').next().unwrap_or_default().to_owned();
        match Disk::open_here_since(socket, export, since).await {
            Ok(disk) => Ok(Self { name, disk, is_background: export.ends_with(MIRROR_OWNER) }),
            Err(source) => Err(TransferError::Disk { volume: name, source }),
        }
    }

    fn named<T>(&self, result: Result<T, DiskError>) -> Result<T, VolumeError> {
        result.map_err(|source| VolumeError::Disk { volume: self.name.clone(), source })
    }

    /// Also closes its clones. Only that ends the error of a failed flush for this process.
    pub async fn close(self) {
        self.disk.disconnect().await;
    }
}

impl Readable for LocalVolume {
    fn size_bytes(&self) -> u64 {
        self.disk.size_bytes
    }

    async fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>, VolumeError> {
        let counted = if self.is_background { length.min(BATCH_BYTES_MAX as usize) } else { 0 };
        let _permit = BACKGROUND_BYTES.acquire_many(counted as u32).await;
        self.named(self.disk.read(offset, length as u32).await)
    }

    async fn extents(&self, offset: u64, length: u32) -> Result<Vec<Extent>, VolumeError> {
        self.named(self.disk.extents(offset, length).await)
    }

    async fn outline(&self, offset: u64) -> Result<Vec<Extent>, VolumeError> {
        self.named(self.disk.outline(offset).await)
    }
}

/// Reads the pieces of a snapshot. The last one ends with the snapshot.
pub struct Sender<'a> {
    differences: Differences<'a, LocalVolume>,
    size_bytes: u64,
    /// Present if the pieces have no changes, and the last one has a digest of all pages with data.
    digest: Option<Context>,
}

impl<'a> Sender<'a> {
    /// `new` was opened with `base`. `offset` is 0, or the end of an earlier piece.
    pub fn changes(new: &'a LocalVolume, base: Option<&'a LocalVolume>, offset: u64) -> Self {
        let size_bytes = new.size_bytes();
        let start = offset.min(size_bytes) / PAGE_SIZE as u64 * PAGE_SIZE as u64;
        Self { differences: Differences::new(new, base, start..size_bytes), size_bytes, digest: None }
    }

    /// Equal contents have equal digests, however their data is stored.
    pub fn digest(snapshot: &'a LocalVolume) -> Self {
        Self { digest: Some(Context::new(&SHA256)), ..Self::changes(snapshot, None, 0) }
    }

    pub async fn next(&mut self) -> Result<Option<PointPiece>, TransferError> {
        let Some(mut batch) = self.differences.next().await? else { return Ok(None) };
        if batch.end == self.size_bytes {
            // A receiver stops at the first piece that ends here.
            while let Some(rest) = self.differences.next().await? {
                batch.changes.extend(rest.changes);
            }
        }
        let Some(digest) = &mut self.digest else {
            return unblocked(move || encode(batch)).await.map(Some).map_err(TransferError::System);
        };
        for change in &batch.changes {
            let Change::Data { offset, data } = change else { continue };
            for (index, page) in data.chunks(PAGE_SIZE).enumerate() {
                digest.update(&(offset + (index * PAGE_SIZE) as u64).to_le_bytes());
                digest.update(page);
            }
        }
        let digest =
            if batch.end == self.size_bytes { digest.clone().finish().as_ref().to_vec() } else { Vec::new() };
        Ok(Some(PointPiece { end: batch.end, digest, ..PointPiece::default() }))
    }
}

fn encode(batch: Batch) -> std::io::Result<PointPiece> {
    let (mut piece, mut plain) = (PointPiece { end: batch.end, ..PointPiece::default() }, Vec::new());
    for change in batch.changes {
        piece.runs.push(match change {
            Change::Zero { offset, length } => Run { offset, length, is_zero: true },
            Change::Data { offset, data } => {
                plain.extend_from_slice(&data);
                Run { offset, length: data.len() as u64, is_zero: false }
            }
        });
    }
    if !plain.is_empty() {
        let mut compressor = Compressor::new(ZSTD_LEVEL)?;
        compressor.include_checksum(true)?;
        piece.data = compressor.compress(&plain)?;
    }
    Ok(piece)
}

/// Returns the changes of a piece. `left` is the part of the volume that earlier pieces have not covered.
pub fn decode(piece: &PointPiece, left: Range<u64>) -> Result<Vec<Change>, TransferError> {
    let invalid = |what| TransferError::PieceInvalid { what };
    let is_aligned = |number: u64| number.is_multiple_of(SECTOR_SIZE.into());
    let has_end =
        piece.end == left.end || left.contains(&piece.end) && piece.end.is_multiple_of(PAGE_SIZE as u64);
    if !has_end {
        return Err(invalid("its end"));
    }
    let plain = match piece.data.is_empty() {
        true => Vec::new(),
        false => decompress(&piece.data, BATCH_BYTES_MAX as usize).map_err(|_| invalid("its data"))?,
    };
    let (mut plain, mut at, mut changes) = (&plain[..], left.start, Vec::new());
    for &Run { offset, length, is_zero } in &piece.runs {
        let end = offset.checked_add(length).filter(|end| offset >= at && length > 0 && *end <= piece.end);
        at = end.filter(|end| is_aligned(offset) && is_aligned(*end)).ok_or(invalid("a run"))?;
        changes.push(match is_zero {
            true => Change::Zero { offset, length },
            false => {
                let data = usize::try_from(length).ok().and_then(|length| plain.split_off(..length));
                Change::Data { offset, data: data.ok_or(invalid("its length"))?.to_vec() }
            }
        });
    }
    if plain.is_empty() { Ok(changes) } else { Err(invalid("its length")) }
}

/// Writes changes to the volume of a standby, with several requests in flight.
pub struct Receiver {
    volume: LocalVolume,
    writes: JoinSet<Result<(), VolumeError>>,
}

impl Receiver {
    pub fn new(volume: LocalVolume) -> Self {
        Self { volume, writes: JoinSet::new() }
    }

    pub fn size_bytes(&self) -> u64 {
        self.volume.size_bytes()
    }

    /// Starts a change. It must not overlap one since the last flush.
    pub async fn add(&mut self, change: Change) -> Result<(), TransferError> {
        match change {
            Change::Zero { offset, length } if length > ZERO_BYTES_MAX => {
                self.erase(offset..offset + length).await
            }
            change => self.start(change).await,
        }
    }

    /// Zeroes the parts of a range that have data.
    pub async fn erase(&mut self, range: Range<u64>) -> Result<(), TransferError> {
        let volume = self.volume.clone();
        let mut extents = ChangedExtents::new(&volume, range);
        while let Some(Extent { offset, length, is_data, .. }) = extents.next().await? {
            let end = if is_data { offset + length } else { offset };
            for at in (offset..end).step_by(ZERO_BYTES_MAX as usize) {
                self.start(Change::Zero { offset: at, length: (end - at).min(ZERO_BYTES_MAX) }).await?;
            }
        }
        Ok(())
    }

    async fn start(&mut self, change: Change) -> Result<(), TransferError> {
        self.wait(WRITES_MAX - 1).await?;
        let volume = self.volume.clone();
        self.writes.spawn(async move {
            volume.named(match change {
                Change::Data { offset, data } => volume.disk.write(offset, &data).await,
                Change::Zero { offset, length } => volume.disk.zero(offset, length as u32).await,
            })
        });
        Ok(())
    }

    async fn wait(&mut self, left: usize) -> Result<(), TransferError> {
        while self.writes.len() > left
            && let Some(write) = self.writes.join_next().await
        {
            write.map_err(|error| TransferError::System(error.into()))??;
        }
        Ok(())
    }

    /// Puts all changes on stable media. It fails if a power failure has taken any of them.
    pub async fn flush(&mut self) -> Result<(), TransferError> {
        self.wait(0).await?;
        Ok(self.volume.named(self.volume.disk.flush().await)?)
    }

    /// Reads the header that has arrived.
    pub async fn backing(&self) -> Result<Backing, TransferError> {
        let Some(Need::Backing(path)) = need_of(&self.volume).await? else { return Ok(Backing::default()) };
        Ok(Backing { file: find_in_pools(&self.volume.name, &path).await.unwrap_or_default(), path })
    }

    pub async fn close(self) {
        self.volume.close().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch() -> Batch {
        let data = |offset, byte| Change::Data { offset, data: vec![byte; PAGE_SIZE] };
        Batch {
            end: 1 << 20,
            changes: vec![data(8192, 1), Change::Zero { offset: 16_384, length: 8192 }, data(65_536, 2)],
        }
    }

    #[test]
    fn a_piece_has_its_changes_and_a_wrong_one_is_refused() {
        let piece = encode(batch()).expect("it compresses");
        assert_eq!(decode(&piece, 4096..2 << 20).expect("it is valid"), batch().changes);
        let wrong: [fn(&mut PointPiece); 9] = [
            |piece| piece.end = 3 << 20,
            |piece| piece.end += 512,
            |piece| piece.runs[0].offset = 0,
            |piece| piece.runs[1].offset = 8192,
            |piece| piece.runs[1].length = u64::MAX,
            |piece| piece.runs[1].length += 1,
            |piece| piece.runs[1].is_zero = false,
            |piece| piece.runs[2].is_zero = true,
            |piece| piece.data = zstd::bulk::compress(&[0; 2 << 20], 1).expect("it compresses"),
        ];
        for (index, change) in wrong.iter().enumerate() {
            let mut changed = piece.clone();
            change(&mut changed);
            assert!(decode(&changed, 4096..2 << 20).is_err(), "change {index}");
        }
    }
}
