//! The handles of open files, and the requests that use one.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use fuser::{FileHandle, FopenFlags};
use tokio::time::timeout;
use xsan_meta_core::proto::Lock;
use xsan_meta_core::proto::lock::Kind;
use xsan_meta_gateway::File;

use super::convert::{Error, Result, with_limit};
use super::mounted::Mounted;
use crate::signals::{self, Signals};

/// Longest wait for the locks of released handles. With many of them, their number may never be 0.
const UNLOCK_WAIT: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct Handle {
    pub file: File,
    /// It was opened with `O_APPEND`, and so bypasses the kernel's pages.
    appends: bool,
}

/// The handles by their number, and the last number.
#[derive(Default)]
pub struct Opened(Mutex<(HashMap<u64, Handle>, u64)>);

impl Opened {
    fn lock(&self) -> MutexGuard<'_, (HashMap<u64, Handle>, u64)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add(&self, file: File, flags: i32) -> (FileHandle, FopenFlags) {
        let (appends, (handles, last)) = (flags & libc::O_APPEND != 0, &mut *self.lock());
        *last += 1;
        handles.insert(*last, Handle { file, appends });
        // `Inodes::refresh` drops stale pages.
        let direct = if appends { FopenFlags::FOPEN_DIRECT_IO } else { FopenFlags::empty() };
        (FileHandle(*last), FopenFlags::FOPEN_KEEP_CACHE | direct)
    }

    pub fn get(&self, handle: FileHandle) -> Result<Handle> {
        self.lock().0.get(&handle.0).cloned().ok_or(Error(libc::EBADF))
    }

    pub fn file(&self, handle: FileHandle) -> Result<File> {
        Ok(self.get(handle)?.file)
    }

    /// The kernel does not release the handles of a mount that ends.
    pub fn close_all(&self) {
        self.lock().0.clear();
    }
}

impl Mounted {
    /// `flags` are those of the program's descriptor; 0 for pages that the kernel writes back.
    pub async fn write(&self, handle: FileHandle, offset: u64, data: Bytes, flags: i32) -> Result<()> {
        let Handle { file, appends } = self.opened.get(handle)?;
        let at_end = appends && flags & libc::O_APPEND != 0;
        if file.write((!at_end).then_some(offset), data).await? != offset {
            // The kernel may hold one of these pages until it has this answer.
            drop(self.inodes.invalidate(file.inode(), true));
        }
        if flags & libc::O_DSYNC != 0 {
            file.sync().await?;
        } else if flags & libc::O_DIRECT != 0 {
            file.write_through().await?;
        }
        Ok(())
    }

    /// A program closes a descriptor. Its locks end, even if its writes have failed.
    pub async fn close(&self, handle: FileHandle, owner: u64) -> Result<()> {
        let file = self.opened.file(handle)?;
        let finished = file.finish().await;
        Ok(finished.and(file.unlock_all(owner).await)?)
    }

    /// The last descriptor or mapping of a handle has ended. So do the locks of `flock`.
    ///
    /// The kernel does not wait for this. The returned future must be polled to its end.
    pub fn release(self: &Arc<Self>, number: FileHandle) -> impl Future<Output = ()> + use<> {
        let (this, handle) = (Arc::clone(self), self.opened.lock().0.remove(&number.0));
        let owners = handle.as_ref().map(|handle| handle.file.lock_owners()).unwrap_or_default();
        let count = usize::from(!owners.is_empty());
        this.unlocking.send_modify(|unlocking| *unlocking += count);
        async move {
            let Some(Handle { file, .. }) = handle else { return };
            // A mapping may have written after the last close. No program can get an error now; the client logs it.
            let _ = file.finish().await;
            for owner in owners {
                let _ = file.unlock_all(owner).await;
            }
            this.unlocking.send_modify(|unlocking| *unlocking -= count);
            this.inodes.on_released(&file);
        }
    }

    pub async fn set_lock(&self, handle: FileHandle, lock: Lock, waits: bool) -> Result<()> {
        let (file, mut signals) = (self.opened.file(handle)?, Signals::new(signals::caller()));
        let mut may_retry = !waits && lock.first == 0 && lock.last >= i64::MAX as u64;
        loop {
            match file.lock(lock, waits).await.map_err(with_limit(libc::ENOLCK)) {
                Err(Error(libc::EAGAIN)) if waits && signals.has_signal() => return Err(Error(libc::EINTR)),
                Err(Error(libc::EAGAIN)) if waits => {}
                // A program may have closed its `flock` a moment ago. A local file system would have released it.
                Err(Error(libc::EAGAIN)) if std::mem::take(&mut may_retry) => {
                    let _ =
                        timeout(UNLOCK_WAIT, self.unlocking.subscribe().wait_for(|count| *count == 0)).await;
                }
                result => break result?,
            }
        }
        if lock.kind() != Kind::None {
            self.inodes.refresh(&file, false).await;
        }
        Ok(())
    }

    pub async fn allocate(&self, handle: FileHandle, offset: u64, length: u64, mode: i32) -> Result<()> {
        const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        let file = self.opened.file(handle)?;
        match mode {
            0 => file.allocate(offset, length).await?,
            PUNCH => file.punch(offset, length).await?,
            libc::FALLOC_FL_ZERO_RANGE => {
                file.punch(offset, length).await?;
                file.allocate(offset, length).await?;
            }
            // A file has no space behind its end.
            _ => return Err(Error(libc::EOPNOTSUPP)),
        }
        Ok(())
    }

    pub async fn seek(&self, handle: FileHandle, offset: i64, whence: i32) -> Result<i64> {
        let offset = u64::try_from(offset).map_err(|_| Error(libc::ENXIO))?;
        if ![libc::SEEK_DATA, libc::SEEK_HOLE].contains(&whence) {
            return Err(Error(libc::EINVAL));
        }
        let found = self.opened.file(handle)?.seek(offset, whence == libc::SEEK_DATA).await?;
        Ok(found.ok_or(Error(libc::ENXIO))?.cast_signed())
    }
}
