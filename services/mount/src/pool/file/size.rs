//! The length of an open file, and the size of its volume.
//!
//! Each new size is a Raft commit. So the volume of a file that keeps growing is made larger than the file.
//! This host then has the exact length, and gives the rest back at a close, or when the growth pauses: the volume becomes *exact*.
//! Until then, other hosts and snapshots see a file that ends with zeroes. See `proto::Ahead`.
//!
//! Invariants
//! - The known size is one that the gateway has, too, and that no end of a growth takes back. So no request within it is refused.
//! - A length is recorded for the next worker before its write is answered.
//! - A file does not grow under a token that may have been sent to end the growth. That request may still take effect.
//! - A writer on another host ends the growth ahead before it writes behind the known size. The volume then keeps its size.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use xsan_client::DiskError;
use xsan_common::host::random;
use xsan_protocol::proto::{FileResize, FileUse, ResizeFileRequest};
use xsan_protocol::units::{SECTOR_SIZE, UNIT_SIZE};

use super::{File, SECTOR, SharedVolume, holes};
use crate::pool::calls::Errno;
use crate::pool::names::{Length, whole_sectors};

/// After this time, every gateway knows a new size.
const SIZE_WAIT: Duration = Duration::from_secs(2);
const SIZE_RETRY: Duration = Duration::from_millis(1);
/// Longest wait of a close or an unlock.
const EXACT_WAIT: Duration = Duration::from_secs(3);
/// A file that grows again within this time grows ahead. After a pause of this length, its volume becomes exact.
const GROWTH_PAUSE: Duration = Duration::from_secs(1);
/// Between these bounds, a volume is ahead by as much as its file has grown without a pause.
const AHEAD_MIN: u64 = 1 << 20;
const AHEAD_MAX: u64 = 64 << 20;

#[derive(Default)]
pub(super) struct Growth {
    /// When this host last made the file longer, unless its volume has become exact since.
    grown_at: Option<Instant>,
    ahead: Option<Ahead>,
}

/// A growth ahead that this host has asked for.
#[derive(Clone, Copy)]
struct Ahead {
    length: Length,
    /// The length at which it began.
    first_bytes: u64,
    /// The size of the volume, once the gateway has it. Otherwise 0.
    volume_bytes: u64,
    /// The cluster may have been asked to end it.
    is_ending: bool,
}

impl File {
    pub(super) fn known_size(&self) -> u64 {
        self.volume.size_bytes.load(Ordering::Relaxed)
    }

    /// Returns the size. Another host may have changed it, if `end` seems to be behind it.
    pub(super) async fn size_for(&self, end: u64) -> Result<u64, Errno> {
        let known = self.known_size();
        if end <= known {
            return Ok(known);
        }
        let mut growth = self.volume.change.lock().await;
        Box::pin(self.present_size(&mut growth)).await
    }

    /// Returns the size, after the gateway has refused a read up to `end`.
    pub(super) async fn size_below(&self, end: u64) -> Result<u64, Errno> {
        let size_bytes = self.present_size(&mut *self.volume.change.lock().await).await?;
        let is_explained = size_bytes < end || end > self.known_size();
        if is_explained { Ok(size_bytes.min(end)) } else { Err(libc::EINVAL) }
    }

    /// Returns the present size, once the gateway has it, too. It exceeds the known size while another host is ahead.
    async fn present_size(&self, growth: &mut Growth) -> Result<u64, Errno> {
        let started = Instant::now();
        loop {
            let (volume_bytes, record) = self.volume.names.size_of(self.volume.ino).await?;
            growth.ahead.take_if(|own| record.is_none_or(|record| record.token != own.length.token));
            let confirmed = growth.ahead.map_or_else(|| self.known_size(), |own| own.volume_bytes);
            if volume_bytes <= confirmed || self.has_gateway_size(volume_bytes).await? {
                let mut sure = record.map_or(volume_bytes, |record| record.least_bytes);
                if let Some(own) = &mut growth.ahead {
                    sure = sure.max(own.length.bytes);
                    (own.length.bytes, own.volume_bytes) = (sure, volume_bytes);
                }
                self.volume.size_bytes.store(sure, Ordering::Relaxed);
                return Ok(if growth.ahead.is_some() { sure } else { volume_bytes });
            } else if started.elapsed() > SIZE_WAIT {
                return Err(libc::EIO);
            }
            tokio::time::sleep(SIZE_RETRY).await;
        }
    }

    /// Whether the volume is at least this large for the gateway.
    async fn has_gateway_size(&self, size_bytes: u64) -> Result<bool, Errno> {
        // The size from the handshake is outdated once the volume has become exact.
        let is_first = self.known_size() == 0;
        self.repeat(|disk| async move {
            if is_first && disk.size_bytes >= size_bytes {
                return Ok(true);
            }
            match disk.extents(size_bytes - SECTOR, SECTOR_SIZE).await {
                Err(DiskError::Request(_)) => Ok(false),
                Err(error) if error.code().is_loss() => Ok(true),
                answer => answer.map(|_| true),
            }
        })
        .await
    }

    async fn resize(&self, size_bytes: u64, kind: FileResize, rest: ResizeFileRequest) -> Result<(), Errno> {
        let request = ResizeFileRequest { size_bytes, kind: kind.into(), ..rest };
        self.volume.names.resize(self.volume.ino, request).await
    }

    /// Makes the file at least this large, for data that will follow.
    pub async fn allocate(&self, size_bytes: u64) -> Result<(), Errno> {
        let _request = self.volume.requests.read().await;
        self.admit(None).await?;
        self.extend(size_bytes).await.map(drop)
    }

    /// Makes the file at least this large. Returns its earlier length if it has grown. The caller has been admitted.
    pub(super) async fn extend(&self, end: u64) -> Result<Option<u64>, Errno> {
        let (wanted, mut growth) = (whole_sectors(end), self.volume.change.lock().await);
        if growth.ahead.is_some_and(|own| own.is_ending) {
            self.make_exact_now(&mut growth).await?;
        }
        let is_short =
            |growth: &Growth| wanted > growth.ahead.map_or(self.known_size(), |own| own.volume_bytes);
        let before =
            if is_short(&growth) { self.present_size(&mut growth).await? } else { self.known_size() };
        if is_short(&growth) {
            self.grow(wanted, &mut growth).await?;
        } else if wanted <= self.known_size() {
            return Ok(None);
        }
        growth.grown_at = Some(Instant::now());
        if let Some(own) = &mut growth.ahead {
            own.length.bytes = wanted;
            self.volume.names.record_length(self.volume.ino, own.length);
            self.volume.size_bytes.store(wanted, Ordering::Relaxed);
        }
        Ok(Some(before).filter(|before| *before < wanted))
    }

    /// Enlarges the volume. The cluster decides whether it gets ahead of the file.
    async fn grow(&self, wanted: u64, growth: &mut Growth) -> Result<(), Errno> {
        let (known, is_new) = (self.known_size(), growth.ahead.is_none());
        // A file without a handle gets no close, at which its volume would become exact.
        if is_new
            && self.holder.handle.is_some()
            && growth.grown_at.is_some_and(|at| at.elapsed() < GROWTH_PAUSE)
        {
            let length = Length { token: random::number(), bytes: known };
            self.volume.names.record_length(self.volume.ino, length);
            self.begin_ahead(length, false, growth);
        }
        let (token, ahead_bytes) = growth.ahead.map_or((0, 0), |own| {
            (own.length.token, known.saturating_sub(own.first_bytes).clamp(AHEAD_MIN, AHEAD_MAX))
        });
        self.resize(wanted, FileResize::Grow, ResizeFileRequest { token, ahead_bytes, ..Default::default() })
            .await?;
        self.present_size(growth).await.map(drop)
    }

    fn begin_ahead(&self, length: Length, is_ending: bool, growth: &mut Growth) {
        growth.ahead = Some(Ahead { length, first_bytes: length.bytes, volume_bytes: 0, is_ending });
        tokio::spawn(make_exact_after_pause(Arc::downgrade(&self.volume), length.token));
    }

    /// Takes over the growth that the previous worker has recorded, to end it. No request may have begun.
    pub fn resume_growth(&self) {
        let mut growth = self.volume.change.try_lock();
        if let (Ok(growth), Some(length)) = (&mut growth, self.volume.names.recorded_length(self.volume.ino))
            && growth.ahead.is_none()
        {
            self.begin_ahead(length, true, growth);
        }
    }

    /// Makes the volume exact for a close or an unlock. Without the cluster that goes on later, because a killed program must end.
    pub async fn make_exact_soon(&self) {
        let file = Self::of(Arc::clone(&self.volume), Arc::default());
        // The log has the reason of a failure.
        let _ = tokio::time::timeout(EXACT_WAIT, tokio::spawn(async move { file.make_exact().await })).await;
    }

    /// Gives the volume the exact length of the file.
    async fn make_exact(&self) -> Result<(), Errno> {
        let _request = self.volume.requests.read().await;
        self.make_exact_now(&mut *self.volume.change.lock().await).await
    }

    async fn make_exact_now(&self, growth: &mut Growth) -> Result<(), Errno> {
        growth.grown_at = None;
        if growth.ahead.is_some() {
            self.present_size(growth).await?;
        }
        let Some(Ahead { length: Length { token, bytes }, volume_bytes, .. }) = growth.ahead else {
            return Ok(());
        };
        growth.ahead.iter_mut().for_each(|own| own.is_ending = true);
        // A client of NBD knows only the size of the volume, and may have written behind the end of the file.
        let is_unused = self.reads_zeroes(bytes, volume_bytes).await?;
        let exact = if is_unused { bytes } else { volume_bytes };
        self.resize(exact, FileResize::Exact, ResizeFileRequest { token, ..Default::default() }).await?;
        // A gateway that still had the old size would confirm the next growth too early.
        let started = Instant::now();
        while self.present_size(growth).await? == bytes
            && self.has_gateway_size(bytes + SECTOR).await?
            && started.elapsed() < SIZE_WAIT
        {
            tokio::time::sleep(SIZE_RETRY).await;
        }
        Ok(())
    }

    /// Reads what is no hole, because a unit stays allocated while it has any page.
    async fn reads_zeroes(&self, mut at: u64, end: u64) -> Result<bool, Errno> {
        while at < end {
            let length = (end - at).min(AHEAD_MAX) as u32;
            let extents = self.repeat(|disk| async move { disk.extents(at, length).await }).await?;
            let first = extents.first().ok_or(libc::EIO)?;
            let length =
                first.length.min(if first.is_data { UNIT_SIZE as u64 } else { AHEAD_MAX }).min(end - at);
            if first.is_data {
                let data = self.repeat(|disk| async move { disk.read(at, length as u32).await }).await?;
                if data.iter().any(|byte| *byte != 0) {
                    return Ok(false);
                }
            }
            at += length;
        }
        Ok(true)
    }

    /// Gives the file a new size. Its old end reads as zeroes if it grows again.
    pub async fn truncate(&self, size_bytes: u64) -> Result<(), Errno> {
        self.make_exact().await?;
        if size_bytes < self.volume.names.of_open_file(self.volume.ino).await?.size_bytes {
            return self.shrink(size_bytes).await;
        }
        let _request = self.volume.requests.read().await;
        let (wanted, mut growth) = (whole_sectors(size_bytes), self.volume.change.lock().await);
        self.present_size(&mut growth).await?;
        if wanted > self.known_size() {
            self.resize(wanted, FileResize::Enlarge, ResizeFileRequest::default()).await?;
            self.present_size(&mut growth).await?;
        }
        Ok(())
    }

    pub(super) async fn shrink(&self, size_bytes: u64) -> Result<(), Errno> {
        // A guest or another host may use the file. Its content must not be erased before the new size is refused.
        let run = self.ask_to(FileUse::Shrink).await?;
        let _no_requests = self.volume.requests.write().await;
        let mut growth = self.volume.change.lock().await;
        self.make_exact_now(&mut growth).await?;
        self.close().await;
        self.volume.names.wait_closed(self.volume.ino).await?;
        let present = self.present_size(&mut growth).await?;
        if size_bytes < present {
            self.erase(size_bytes, present).await?;
        }
        self.close().await;
        // The next request asks for the size, even if the answer to the resize is lost.
        self.volume.size_bytes.store(0, Ordering::Relaxed);
        *self.holes() = holes::Holes::default();
        let wanted = whole_sectors(size_bytes);
        if wanted < present {
            self.resize(wanted, FileResize::Shrink, ResizeFileRequest { run, ..Default::default() }).await?;
        }
        Ok(())
    }
}

/// Ends with the growth of `token`, or with the last file of the volume.
async fn make_exact_after_pause(volume: Weak<SharedVolume>, token: u64) {
    loop {
        tokio::time::sleep(GROWTH_PAUSE / 2).await;
        let Some(file) = volume.upgrade().map(|volume| File::of(volume, Arc::default())) else { return };
        let _request = file.volume.requests.read().await;
        let mut growth = file.volume.change.lock().await;
        if growth.ahead.is_none_or(|own| own.length.token != token) {
            return;
        } else if growth.grown_at.is_none_or(|at| at.elapsed() >= GROWTH_PAUSE) {
            // The log has the error, and the next round tries again.
            let _ = file.make_exact_now(&mut growth).await;
        }
    }
}
