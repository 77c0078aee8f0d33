//! The content of one open file: reads and writes of any offset and length.
//!
//! The volume is opened for the first request, so that looking at many files costs nothing.
//! When the connection breaks, requests wait and are sent again. A request that was not answered may be repeated:
//! the gateway ends the old session before it opens a new one.
//! The SDK's `OpenVolume` does not fit: it moves to another node, but locks and holds belong to this one.
//!
//! Rare steps of reads and writes are boxed, because a future is as large as its largest step.
//!
//! Invariant: no change reaches the volume before the cluster has admitted its process, on that connection.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, RwLock};
use xsan_client::overlay::HEAD_BYTES;
use xsan_client::{DISK_REQUEST_MAX, Disk, DiskError};
use xsan_common::net::reconnect::Reconnecting;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{FileLock, FileUse, LockAction};
use xsan_protocol::units::{PAGE_SIZE, SECTOR_SIZE};

use super::calls::{Errno, WAIT_MAX};
use super::channel;
use super::holds::Holds;
use super::locks::{Holder, LockRequest, Locks, OwnerRecord};
use super::names::{Names, whole_sectors};
use crate::signals::{self, Signals};

mod header;
mod holes;
mod seek;
mod size;
mod zeroes;

const SECTOR: u64 = SECTOR_SIZE as u64;
const PAGE: u64 = PAGE_SIZE as u64;
/// libvirt's `VIR_STORAGE_MAX_HEADER`.
const PROBE_BYTES: u32 = 0x8200;
/// Longest range that is zeroed at once.
const RANGE_MAX: u64 = 1 << 31;
/// How long a request waits while another owner has the volume.
const OWNER_WAIT: Duration = Duration::from_secs(20);
/// Longest wait of a close for earlier requests. The locks of its file end only afterwards.
const LAST_REPLY_WAIT: Duration = Duration::from_millis(50);
/// Wait before the next attempt.
const RETRY: Duration = Duration::from_millis(50);

pub struct File {
    volume: Arc<SharedVolume>,
    holder: Arc<Holder>,
    /// The process that opened the file. `None`: the caller of each request counts.
    opener: Option<u32>,
    /// A guest has opened it.
    is_guest: bool,
    admitted: Mutex<Option<Admission>>,
}

/// The state in which the cluster has admitted writes.
#[derive(Clone, Copy)]
struct Admission {
    /// The number of the connection. 0: before the first one.
    connection: u64,
    /// See [`Holds::locks`].
    locks: [bool; 2],
}

/// Shared by all open files of a volume.
struct SharedVolume {
    ino: u64,
    socket: PathBuf,
    names: Names,
    disk: Reconnecting<Disk>,
    /// The known size: see `size`.
    size_bytes: AtomicU64,
    /// Shared by all requests. A shrink takes it alone, because it needs the volume closed. Taken before `change`.
    requests: RwLock<()>,
    /// Held while the size changes, or a part of a sector.
    change: Mutex<size::Growth>,
    locks: Locks,
    holds: Holds,
    holes: std::sync::Mutex<holes::Holes>,
    /// Held by the search that adds to `holes`.
    searching: Mutex<()>,
    /// The paths in the header that was last reported. Held during a report, so that reports keep their order.
    reported_paths: Mutex<Option<BTreeSet<String>>>,
}

/// The effect of a request to the node, besides its reply.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    None,
    Change,
    /// The node answers the kernel's request with this number. The file may be closed by the time that the reply is missed.
    Answer(u64),
}

/// The reason why a volume is not open.
enum OpenError {
    /// Another attempt may succeed.
    Gateway(DiskError),
    Final(Errno),
}

impl File {
    /// Returns a file without a handle.
    pub fn new(ino: u64, socket: PathBuf, names: Names, locks: Locks, holds: Holds) -> Self {
        let (disk, size_bytes, change) = (Reconnecting::default(), AtomicU64::new(0), Mutex::default());
        let (requests, holes, searching, reported_paths) = Default::default();
        let volume = SharedVolume {
            ino,
            socket,
            names,
            disk,
            size_bytes,
            requests,
            change,
            locks,
            holds,
            holes,
            searching,
            reported_paths,
        };
        Self::of(Arc::new(volume), Arc::default())
    }

    fn of(volume: Arc<SharedVolume>, holder: Arc<Holder>) -> Self {
        Self { volume, holder, opener: None, is_guest: false, admitted: Mutex::default() }
    }

    /// Opens the same volume again.
    pub fn open_again(&self, handle: Option<u64>, opener: Option<u32>, is_guest: bool) -> Self {
        *self.holes() = holes::Holes::default();
        let holder = Arc::new(Holder { handle, ..Holder::default() });
        Self { opener, is_guest, ..Self::of(Arc::clone(&self.volume), holder) }
    }

    /// See [`Locks::restore`].
    pub fn restore_locks(&self, number: u64, record: &OwnerRecord) {
        self.volume.locks.restore(number, record, Some(Arc::clone(&self.holder)));
    }

    pub fn ino(&self) -> u64 {
        self.volume.ino
    }

    /// Whether another host has taken over the file, because this one was cut off.
    pub fn is_lost(&self) -> bool {
        self.holder.is_lost.load(Ordering::Relaxed)
    }

    /// See [`Locks::change`].
    pub async fn lock(
        &self,
        request: LockRequest,
        waiting: Option<Signals>,
    ) -> Result<Option<FileLock>, Errno> {
        if request.action == LockAction::Unlock && self.opener.is_some() {
            // The next owner may append on another host.
            self.make_exact_soon().await;
        }
        let refusing = self.volume.locks.change(&self.holder, request, waiting).await?;
        if let Some(handle) = self.holder.handle.filter(|_| refusing.is_none()) {
            self.volume.holds.on_locked(handle, request);
            // The last owner of the lock may have written.
            *self.holes() = holes::Holes::default();
        }
        Ok(refusing)
    }

    /// A process closes the file. The next owner of its locks must find the exact length.
    pub async fn end_process(&self, owner: u64) {
        // A child closes the files of its parent before it runs a program, and must not wait for the cluster then.
        if self.opener.is_some_and(|opener| !signals::is_of_another_process(opener)) {
            self.make_exact_soon().await;
        }
        self.volume.locks.end_process(owner).await;
    }

    /// Notes that the kernel has closed this file.
    pub fn note_closed(&self) {
        self.volume.locks.close_file(&self.holder);
    }

    /// Ends the locks that were taken through this open file.
    pub async fn end_locks(&self) {
        self.volume.locks.end_file(&self.holder).await;
    }

    /// Returns the open volume with the number of its connection, or opens it.
    async fn disk(&self) -> Result<(u64, Disk), OpenError> {
        let SharedVolume { ino, socket, names, disk, locks, .. } = &*self.volume;
        let open = || async move {
            // The file may have a new name, and another volume the old one.
            names.of_open_file(*ino).await.map_err(OpenError::Final)?;
            let name = names.name_of(*ino).map_err(OpenError::Final)?;
            let opened = Disk::open_for_kernel(socket, &name, channel::descriptor())
                .await
                .map_err(OpenError::Gateway)?;
            locks.confirm().await.map_err(OpenError::Final)?;
            Ok(opened)
        };
        disk.get_or_open(|| Box::pin(open())).await
    }

    /// Opens the volume before its first request. That request reports any error.
    pub async fn open_early(&self) {
        let _request = self.volume.requests.read().await;
        if self.disk().await.is_ok() {
            let _ = self.size_for(1).await;
        }
    }

    /// Reads as much as libvirt does to find the format. Unlike `read`, it does not wait for the end of an import.
    pub async fn try_header(&self) -> Result<(), Errno> {
        let SharedVolume { ino, names, requests, .. } = &*self.volume;
        let request = requests.read().await;
        if names.of_open_file(*ino).await?.size_bytes > 0
            && let Err(OpenError::Gateway(error @ DiskError::Refused(_))) = self.disk().await
            && names.is_imported(*ino).await?
        {
            self.log(&error);
            return Err(libc::EBUSY);
        }
        drop(request);
        self.read(0, PROBE_BYTES).await.map(drop)
    }

    fn log(&self, error: &DiskError) {
        let name = self.volume.names.name_of(self.volume.ino).unwrap_or_default();
        tracing::warn!(code = error.code().number(), "{name}: {error}");
    }

    async fn ask_to(&self, kind: FileUse) -> Result<u64, Errno> {
        let (SharedVolume { ino, names, holds, .. }, mut process) = (&*self.volume, self.opener);
        if let Some(handle) = self.holder.handle {
            // This reads the caller's memory, which can block until one of its own reads is answered.
            let (holds, ino, caller) = (holds.clone(), *ino, signals::caller());
            let guest = async move { holds.before_change(handle, ino, caller).await };
            let guest = tokio::spawn(signals::for_caller(caller, guest)).await;
            process = guest.map_err(|_| libc::EIO)??.or(process);
        }
        names.use_file(*ino, process.unwrap_or_else(signals::caller), kind).await
    }

    /// Asks whether this process may write, once for each connection. A guest can lose its hold between two of them.
    ///
    /// A guest also asks when its locks have changed its hold. `None`: the answer for any connection is enough.
    async fn admit(&self, connection: Option<u64>) -> Result<(), Errno> {
        let mut admitted = self.admitted.lock().await;
        let locks = self.holder.handle.map(|handle| self.volume.holds.locks(handle)).unwrap_or_default();
        let is_present = |known: Admission| {
            known.locks == locks && connection.is_none_or(|number| number == known.connection)
        };
        if !admitted.is_some_and(is_present) {
            Box::pin(self.ask_to(FileUse::Write)).await?;
            *admitted = Some(Admission { connection: connection.unwrap_or(0), locks });
        }
        Ok(())
    }

    /// Waits until the caller may write.
    pub async fn ask_to_write(&self) -> Result<(), Errno> {
        self.carry_out(Effect::Change, |_| async { Ok(()) }).await
    }

    /// Carries out a request that changes nothing.
    async fn repeat<T, F: Future<Output = Result<T, DiskError>>>(
        &self,
        request: impl Fn(Disk) -> F,
    ) -> Result<T, Errno> {
        self.carry_out(Effect::None, request).await
    }

    /// Carries out a request, and repeats it while the node or the replicas do not answer.
    async fn carry_out<T, F: Future<Output = Result<T, DiskError>>>(
        &self,
        effect: Effect,
        request: impl Fn(Disk) -> F,
    ) -> Result<T, Errno> {
        let started = Instant::now();
        let mut refused = None;
        loop {
            let attempt = Instant::now();
            let (number, result) = match self.disk().await {
                Ok(_) if self.is_lost() => return Err(libc::EIO),
                Ok((number, disk)) => {
                    if effect == Effect::Change {
                        self.admit(Some(number)).await?;
                    }
                    (number, request(disk).await)
                }
                Err(OpenError::Gateway(error)) => (0, Err(error)),
                Err(OpenError::Final(errno)) => return Err(errno),
            };
            let error = match result {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            // Without descriptors a new file fails, and a file that has worked waits for one.
            let patience = if self.volume.disk.has_opened().await { WAIT_MAX } else { Duration::ZERO };
            let (errno, since, wait) = match &error {
                DiskError::Refused(_) if error.code() == Code::HostShort => (libc::ENFILE, started, patience),
                DiskError::Connection(cause) if cause.raw_os_error() == Some(libc::EMFILE) => {
                    (libc::ENFILE, started, patience)
                }
                // The volume exists, so a gateway that does not know it has just started, or has no quorum.
                DiskError::Connection(_) | DiskError::NotFound(_) => (libc::EIO, started, WAIT_MAX),
                DiskError::Refused(_) if error.code().is_loss() => (libc::EIO, started, Duration::ZERO),
                DiskError::Refused(_) => (libc::EBUSY, *refused.get_or_insert_with(Instant::now), OWNER_WAIT),
                _ if error.may_lack_replicas(attempt.elapsed()) => (libc::EIO, started, WAIT_MAX),
                DiskError::Request(errno) => (*errno as Errno, started, Duration::ZERO),
                DiskError::Protocol(_) => (libc::EIO, started, Duration::ZERO),
            };
            if since.elapsed() >= wait {
                self.log(&error);
                return Err(errno);
            }
            // A connection that works stays. With it, the gateway would forget the writes that need a flush.
            if !error.is_answer() {
                self.volume.disk.discard(number).await;
            }
            let is_answered = matches!(effect, Effect::Answer(unique) if !channel::is_unanswered(unique));
            if is_answered || signals::is_caller_killed() {
                return Err(libc::EINTR);
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    pub async fn read(&self, offset: u64, length: u32) -> Result<Vec<u8>, Errno> {
        self.read_for(None, offset, length).await.map(Option::unwrap_or_default)
    }

    /// Reads for the kernel's request `unique`, if there is one. `None`: the node has answered that request.
    pub async fn read_for(
        &self,
        unique: Option<u64>,
        offset: u64,
        length: u32,
    ) -> Result<Option<Vec<u8>>, Errno> {
        let _request = self.volume.requests.read().await;
        let (from, mut end) = (offset - offset % SECTOR, offset + u64::from(length));
        end = end.min(self.size_for(end).await?);
        let mut data = loop {
            if offset >= end {
                return Ok(Some(Vec::new()));
            }
            let whole = (whole_sectors(end) - from) as u32;
            let unique = unique.filter(|_| u64::from(whole) == end - offset);
            let read = |disk: Disk| async move {
                match unique {
                    Some(unique) => disk.read_for_kernel(unique, from, whole).await,
                    None => Box::pin(disk.read(from, whole)).await.map(Some),
                }
            };
            match self.carry_out(unique.map_or(Effect::None, Effect::Answer), read).await {
                // Another host may have ended its growth ahead.
                Err(libc::EINVAL) => end = Box::pin(self.size_below(end)).await?,
                data => break data?,
            }
        };
        if let Some(data) = &mut data {
            data.truncate((end - from) as usize);
            data.drain(..(offset - from) as usize);
        }
        Ok(data)
    }

    pub async fn write(&self, offset: u64, data: &[u8]) -> Result<(), Errno> {
        let mut before = None;
        let written = self.extend_and_write(offset, data, &mut before).await;
        // A program that resumes at the end of the file would leave zeroes in it. A guest repeats its write.
        if let (Err(libc::ENOSPC), Some(before), false) = (written, before, self.is_guest) {
            // Earlier pieces of the same call end at `offset`. The log has the reason if the file stays longer.
            let _ = Box::pin(self.shrink(before.max(offset))).await;
        }
        written
    }

    /// `before` gets the earlier length if the file has grown.
    async fn extend_and_write(
        &self,
        offset: u64,
        data: &[u8],
        before: &mut Option<u64>,
    ) -> Result<(), Errno> {
        let _request = self.volume.requests.read().await;
        let end = offset + data.len() as u64;
        if data.is_empty() {
            return Ok(());
        }
        self.admit(None).await?;
        if end > self.known_size() {
            *before = Box::pin(self.extend(end)).await?;
        }
        if offset.is_multiple_of(SECTOR) && end.is_multiple_of(SECTOR) {
            self.write_sectors(offset, data).await?;
        } else {
            let _alone = self.volume.change.lock().await;
            Box::pin(self.patch(offset, data)).await?;
        }
        if offset < HEAD_BYTES {
            Box::pin(self.on_header_changed()).await?;
        }
        Ok(())
    }

    /// Writes parts of sectors. The caller holds `change`.
    async fn patch(&self, offset: u64, data: &[u8]) -> Result<(), Errno> {
        if data.is_empty() {
            return Ok(());
        }
        let (from, end) = (offset - offset % SECTOR, offset + data.len() as u64);
        let whole = (whole_sectors(end) - from) as u32;
        let mut sectors = self.repeat(|disk| async move { disk.read(from, whole).await }).await?;
        let begin = (offset - from) as usize;
        sectors[begin..begin + data.len()].copy_from_slice(data);
        self.write_sectors(from, &sectors).await
    }

    /// Writes whole sectors. Zeroes free their space instead of taking it.
    async fn write_sectors(&self, offset: u64, data: &[u8]) -> Result<(), Errno> {
        let mut at = offset;
        for part in data.chunks(DISK_REQUEST_MAX) {
            for run in zeroes::runs(at, part) {
                let bytes = &part[run.start..][..run.length];
                if run.is_zero {
                    Box::pin(self.zero_sectors(at, at + bytes.len() as u64)).await?;
                } else {
                    let written = self
                        .carry_out(Effect::Change, |disk| async move { disk.write(at, bytes).await })
                        .await;
                    self.holes().on_written(at..at + bytes.len() as u64);
                    written?;
                }
                at += bytes.len() as u64;
            }
        }
        Ok(())
    }

    /// Makes a range read as zeroes, and frees its space. The file keeps its size.
    pub async fn zero(&self, offset: u64, length: u64) -> Result<(), Errno> {
        let _request = self.volume.requests.read().await;
        self.admit(None).await?;
        let end = offset.saturating_add(length);
        let end = end.min(self.size_for(end).await?);
        if offset >= end {
            return Ok(());
        }
        let _alone = self.volume.change.lock().await;
        self.erase(offset, end).await
    }

    /// The caller holds `change`.
    async fn erase(&self, offset: u64, end: u64) -> Result<(), Errno> {
        let (first, last) = (whole_sectors(offset), end - end % SECTOR);
        if first > last {
            self.patch(offset, &vec![0; (end - offset) as usize]).await?;
        } else {
            self.patch(offset, &vec![0; (first - offset) as usize]).await?;
            self.patch(last, &vec![0; (end - last) as usize]).await?;
            self.zero_sectors(first, last).await?;
        }
        if offset < HEAD_BYTES { self.on_header_changed().await } else { Ok(()) }
    }

    async fn zero_sectors(&self, mut at: u64, end: u64) -> Result<(), Errno> {
        while at < end {
            let in_page = at % PAGE;
            let whole_pages = if in_page == 0 { (end - at - (end - at) % PAGE).min(RANGE_MAX) } else { 0 };
            let length = if whole_pages > 0 { whole_pages } else { (PAGE - in_page).min(end - at) } as u32;
            // The gateway writes a page that is zeroed in part. That would allocate a unit for a hole.
            if whole_pages > 0 || !self.is_hole(at, length).await? {
                self.carry_out(Effect::Change, |disk| async move { disk.zero(at, length).await }).await?;
            }
            at += u64::from(length);
        }
        Ok(())
    }

    async fn is_hole(&self, offset: u64, length: u32) -> Result<bool, Errno> {
        let extents = self.repeat(|disk| async move { disk.extents(offset, length).await }).await?;
        Ok(extents.first().is_some_and(|extent| !extent.is_data && extent.length >= u64::from(length)))
    }

    pub async fn flush(&self) -> Result<(), Errno> {
        let _request = self.volume.requests.read().await;
        // A file without a size has no data. Others may have data of earlier sessions.
        if self.size_for(1).await? == 0 {
            return Ok(());
        }
        self.repeat(|disk| async move { disk.flush().await }).await
    }

    /// Ends the session after its last request. The reply to a read can come later than the close of its program.
    pub async fn close_after_requests(&self) {
        let _no_requests = tokio::time::timeout(LAST_REPLY_WAIT, self.volume.requests.write()).await;
        self.close().await;
    }

    /// Ends the session. The next request opens the volume again.
    pub async fn close(&self) {
        if let Some(disk) = self.volume.disk.take().await {
            disk.close().await;
        }
    }
}
