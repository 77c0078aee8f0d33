//! The handles of open files, and the requests that use one.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use fuser::{FileHandle, FopenFlags, Whence, WriteFlags};
use xsan_meta_core::limits::FILE_BYTES_MAX;
use xsan_meta_core::proto::lock::Kind;
use xsan_meta_core::proto::{GetInode, Lock, SetAttribute, SetInode};
use xsan_meta_gateway::File;

use super::convert::{Error, Result, with_limit};
use super::inodes::ALL_PAGES;
use super::mappings::{self, Mappings};
use super::mounted::Mounted;
use super::snapshots;
use crate::signals::{self, Signals};

/// `fallocate` keeps the delegation for so many bytes at a time.
const ALLOCATION_BYTES: u64 = 64 << 20;
/// The lead of a read with the end of a file, before the reads behind it.
const END_LEAD: Duration = Duration::from_millis(20);
const CAPABILITY: &[u8] = b"security.capability";

#[derive(Clone)]
pub struct Handle {
    pub file: File,
    /// It bypasses the kernel's pages, for `O_APPEND`, or because another host or a fenced program may map its file.
    is_direct: bool,
    /// It lies in `.snap`, so the kernel knows it by another number, and it never changes.
    is_frozen: bool,
    /// The thread, the end and the error of its last write, if that was a direct one and has failed.
    failed: Option<(u32, u64, Error)>,
}

#[derive(Default)]
pub struct Opened {
    /// By their number, and the last number.
    handles: Mutex<(HashMap<u64, Handle>, u64)>,
    pub mappings: Mappings,
}

impl Opened {
    fn lock(&self) -> MutexGuard<'_, (HashMap<u64, Handle>, u64)> {
        self.handles.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add(&self, number: u64, file: File, flags: i32, may_map: bool) -> (FileHandle, FopenFlags) {
        let (is_frozen, (handles, last)) = (snapshots::owns(number), &mut *self.lock());
        let is_direct = flags & libc::O_APPEND != 0
            || !may_map
            || self.mappings.is_fenced(number)
            || file.check_session().is_err();
        *last += 1;
        if mappings::may_write(flags) && !is_direct && !is_frozen {
            self.mappings.add(FileHandle(*last), &file);
        }
        handles.insert(*last, Handle { file, is_direct, is_frozen, failed: None });
        // `Inodes::refresh` drops stale pages.
        let direct = if is_direct { FopenFlags::FOPEN_DIRECT_IO } else { FopenFlags::empty() };
        (FileHandle(*last), FopenFlags::FOPEN_KEEP_CACHE | direct)
    }

    pub fn get(&self, handle: FileHandle) -> Result<Handle> {
        self.lock().0.get(&handle.0).cloned().ok_or(Error(libc::EBADF))
    }

    pub fn file(&self, handle: FileHandle) -> Result<File> {
        Ok(self.get(handle)?.file)
    }

    /// Returns the file for a change of its size, unless that only cleans up after a failed write.
    ///
    /// The kernel then truncates to the size that it knows. That would cut off the data of other hosts.
    pub fn to_resize(&self, handle: FileHandle, size_bytes: u64) -> Result<File> {
        let is_clean_up =
            |(thread, end, _): &mut (u32, u64, Error)| *thread == signals::caller() && size_bytes < *end;
        let failed = self.lock().0.get_mut(&handle.0).and_then(|handle| handle.failed.take_if(is_clean_up));
        failed.map_or_else(|| self.file(handle), |(_, _, error)| Err(error))
    }

    /// The kernel does not release the handles of a mount that ends.
    pub fn close_all(&self) {
        self.lock().0.clear();
        self.mappings.clear();
    }
}

impl Mounted {
    pub async fn read(&self, handle: FileHandle, offset: u64, size: u32, flags: i32) -> Result<Bytes> {
        let Handle { file, is_direct, .. } = self.opened.get(handle)?;
        let data = file.read(offset, size).await?;
        // The kernel reads ahead in a file that has become shorter. It takes the first short answer for the end.
        if offset > file.size_bytes() && !is_direct && flags & libc::O_DIRECT == 0 {
            tokio::time::sleep(END_LEAD).await;
        }
        Ok(data)
    }

    /// `flags` are those of the program's descriptor.
    pub async fn write(
        &self,
        handle: FileHandle,
        offset: u64,
        data: Bytes,
        flags: i32,
        kind: WriteFlags,
    ) -> Result<()> {
        if kind.contains(WriteFlags::FUSE_WRITE_CACHE) {
            return self.write_back(&self.opened.file(handle)?, offset, data).await;
        }
        let end = offset + data.len() as u64;
        let result = self.write_to(self.opened.get(handle)?, offset, data, flags, kind).await;
        if flags & libc::O_DIRECT != 0
            && let Some(handle) = self.opened.lock().0.get_mut(&handle.0)
        {
            handle.failed = result.err().map(|error| (signals::caller(), end, error));
        }
        result
    }

    /// The kernel leaves this to the file system for writes that bypass its pages.
    async fn drop_privileges(&self, inode: u64, kind: WriteFlags) -> Result<()> {
        if !self.inodes.lacks(inode, CAPABILITY) {
            let remove = SetAttribute { inode, name: CAPABILITY.into(), ..SetAttribute::default() };
            match self.files.set_attribute(remove).await.map_err(Error::from) {
                Err(Error(libc::ENODATA)) => {}
                removed => drop(removed?),
            }
        }
        if kind.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID)
            && self.inodes.may_have(inode, libc::S_ISUID | libc::S_ISGID)
        {
            let mode = self.files.inode(GetInode { inode }).await?.mode;
            let dropped = libc::S_ISUID | if mode & libc::S_IXGRP == 0 { 0 } else { libc::S_ISGID };
            if mode & dropped != 0 {
                self.files
                    .set_inode(SetInode { inode, permissions: Some(mode & !dropped), ..SetInode::default() })
                    .await?;
                self.inodes.invalidate(inode, None).await;
            }
        }
        Ok(())
    }

    async fn write_to(
        &self,
        handle: Handle,
        offset: u64,
        data: Bytes,
        flags: i32,
        kind: WriteFlags,
    ) -> Result<()> {
        let (Handle { file, is_direct, .. }, length) = (handle, data.len() as u64);
        if is_direct {
            self.drop_privileges(file.inode(), kind).await?;
        }
        let start = file.write((flags & libc::O_APPEND == 0).then_some(offset), data).await?;
        if start != offset {
            // Not at once: the kernel may hold one of the pages until it has this answer.
            self.inodes.on_changed(file.inode());
        }
        if is_direct {
            self.inodes.on_appended(file.inode(), start..start + length).await;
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
        let unlocked = file.unlock_all(owner).await;
        file.on_closing();
        finished.and(unlocked)?;
        self.opened.mappings.check_pages(handle, &file)
    }

    pub async fn sync(&self, handle: FileHandle) -> Result<()> {
        let file = self.opened.file(handle)?;
        self.opened.mappings.on_synced(handle, &file);
        Ok(file.sync().await?)
    }

    /// The last descriptor or mapping of a handle has ended. So do the locks of `flock`.
    ///
    /// The kernel does not wait for this. The returned future must be polled to its end.
    pub fn release(self: &Arc<Self>, number: FileHandle) -> impl Future<Output = ()> + use<> {
        let (this, handle) = (Arc::clone(self), self.opened.lock().0.remove(&number.0));
        handle.iter().for_each(|handle| handle.file.on_closing());
        let owners = handle.as_ref().map(|handle| handle.file.lock_owners()).unwrap_or_default();
        let entry =
            handle.as_ref().filter(|_| !owners.is_empty()).map(|handle| (handle.file.inode(), number.0));
        this.unlocking.send_modify(|unlocking| unlocking.extend(entry));
        async move {
            let Some(Handle { file, is_frozen, .. }) = handle else { return };
            // A mapping may have written after the last close. No program can get an error now; the client logs it.
            let _ = file.finish().await;
            for owner in owners {
                let _ = file.unlock_all(owner).await;
            }
            this.unlocking.send_modify(|unlocking| unlocking.retain(|other| Some(*other) != entry));
            if !is_frozen {
                if file.check_session().is_err() {
                    this.inodes.invalidate(file.inode(), Some(ALL_PAGES)).await;
                }
                this.opened.mappings.remove(number, &file);
                this.inodes.on_released(&file);
            }
        }
    }

    pub async fn set_lock(&self, handle: FileHandle, lock: Lock, waits: bool) -> Result<()> {
        let (Handle { file, is_frozen, .. }, mut signals) =
            (self.opened.get(handle)?, Signals::new(signals::caller()));
        // A program may have closed its `flock` a moment ago, and its next one often has the same owner.
        let earlier: BTreeSet<_> =
            self.unlocking.borrow().range((file.inode(), 0)..=(file.inode(), u64::MAX)).copied().collect();
        let _ = self.unlocking.subscribe().wait_for(|unlocking| unlocking.is_disjoint(&earlier)).await;
        loop {
            match file.lock(lock, waits).await.map_err(Error::from).map_err(with_limit(libc::ENOLCK)) {
                Err(Error(libc::EAGAIN)) if waits && signals.has_signal() => return Err(Error(libc::EINTR)),
                Err(Error(libc::EAGAIN)) if waits => {}
                result => break result?,
            }
        }
        if lock.kind() != Kind::None && !is_frozen {
            self.inodes.refresh(&file, None).await;
        }
        Ok(())
    }

    pub async fn allocate(&self, handle: FileHandle, offset: u64, length: u64, mode: i32) -> Result<()> {
        const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        let file = self.opened.file(handle)?;
        // A file has no space behind its end, so it cannot keep its size.
        if ![0, PUNCH, libc::FALLOC_FL_ZERO_RANGE].contains(&mode) {
            return Err(Error(libc::EOPNOTSUPP));
        } else if mode != 0 {
            file.punch(offset, length).await?;
        }
        let end = offset
            .checked_add(length)
            .filter(|end| *end <= FILE_BYTES_MAX || mode == PUNCH)
            .ok_or(Error(libc::EFBIG))?;
        for start in (offset..end).step_by(ALLOCATION_BYTES as usize).take_while(|_| mode != PUNCH) {
            file.allocate(start, ALLOCATION_BYTES.min(end - start)).await?;
        }
        Ok(())
    }

    pub async fn seek(&self, handle: FileHandle, offset: u64, whence: Whence) -> Result<u64> {
        self.opened.file(handle)?.seek(offset, whence == Whence::Data).await?.ok_or(Error(libc::ENXIO))
    }
}
