//! A disk that forgets: a loop device with a volatile cache, on a FUSE file that the harness serves from memory.
//!
//! The kernel passes each flush of the device on as an fsync of the file.
//! A power failure keeps a random part of the pages that were written since, in any of their versions.
//!
//! Invariants
//! - Only the server's threads have `/dev/fuse` open. So no thread of a killed harness waits for them for ever.
//! - These threads stay in the caller's mount namespace, so the device must be mounted in another one.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result};
use fuser::{
    Config, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner,
    OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyWrite, Request, Session,
    WriteFlags,
};

use super::mounts;
use crate::faults::device::LoopDevice;
use crate::load::stamp::PAGE_SIZE;
use crate::support::process::own_descriptors;
use crate::support::random::Random;

const FILE: INodeNo = INodeNo(2);
const ATTRIBUTES_VALID: Duration = Duration::from_secs(3600);
const ZEROES: &[u8] = &[0; PAGE_SIZE];

/// `None`: zeroes.
type Page = Option<Box<[u8]>>;

/// The content of a disk.
#[derive(Debug, Default)]
pub struct Media {
    stable: HashMap<u64, Box<[u8]>>,
    /// The versions of each page since the last flush, oldest first.
    cache: HashMap<u64, Vec<Page>>,
    /// Flushes succeed, but do nothing.
    pub ignores_flushes: bool,
    /// Requests are still answered, so that killed processes and the file system can end. They change nothing.
    is_off: bool,
}

impl Media {
    fn page(&self, number: u64) -> &[u8] {
        match self.cache.get(&number).and_then(|versions| versions.last()) {
            Some(cached) => cached.as_deref().unwrap_or(ZEROES),
            None => self.stable.get(&number).map_or(ZEROES, |page| page),
        }
    }

    fn read(&self, offset: u64, length: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            let (number, start) = locate(offset + bytes.len() as u64);
            bytes.extend_from_slice(&self.page(number)[start..PAGE_SIZE.min(start + length - bytes.len())]);
        }
        bytes
    }

    fn write(&mut self, mut offset: u64, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (number, start) = locate(offset);
            let (part, rest) = bytes.split_at(bytes.len().min(PAGE_SIZE - start));
            let mut page = Box::<[u8]>::from(self.page(number));
            page[start..][..part.len()].copy_from_slice(part);
            self.cache.entry(number).or_default().push((*page != *ZEROES).then_some(page));
            (offset, bytes) = (offset + part.len() as u64, rest);
        }
    }

    fn store(stable: &mut HashMap<u64, Box<[u8]>>, number: u64, page: Page) {
        match page {
            Some(page) => stable.insert(number, page),
            None => stable.remove(&number),
        };
    }

    fn flush(&mut self) {
        if !self.ignores_flushes && !self.is_off {
            for (number, mut versions) in std::mem::take(&mut self.cache) {
                Self::store(&mut self.stable, number, versions.pop().flatten());
            }
        }
    }

    /// Keeps each unflushed write of a page with a chance of `kept_percent`. Returns the number of pages that lose their last one.
    pub fn power_off(&mut self, kept_percent: u64, random: &mut Random) -> u64 {
        self.is_off = true;
        let mut forgotten = 0;
        for (number, versions) in &self.cache {
            let kept = versions.iter().rposition(|_| random.within(0..100) < kept_percent);
            forgotten += u64::from(kept != Some(versions.len() - 1));
            if let Some(index) = kept {
                Self::store(&mut self.stable, *number, versions[index].clone());
            }
        }
        forgotten
    }

    pub fn power_on(&mut self) {
        (self.cache, self.is_off) = (HashMap::new(), false);
    }
}

/// The page of a byte, and its place there.
const fn locate(offset: u64) -> (u64, usize) {
    (offset / PAGE_SIZE as u64, offset as usize % PAGE_SIZE)
}

/// The server ends with the last user of the device.
#[derive(Debug)]
pub struct Disk {
    pub device: LoopDevice,
    media: Arc<Mutex<Media>>,
}

impl Disk {
    /// Makes a disk of zeroes. It uses the new directory `scratch` for a moment. Needs root.
    pub fn create(scratch: &Path, bytes: u64) -> Result<Self> {
        fs::create_dir(scratch)?;
        let (media, directory) = (Arc::<Mutex<Media>>::default(), scratch.to_owned());
        let (server, (mounted, result)) = (Server { media: Arc::clone(&media), bytes }, mpsc::channel());
        thread::Builder::new().name("disk".to_owned()).spawn(move || {
            match own_descriptors().and_then(|()| Session::new(server, directory, &Config::default())) {
                Ok(session) => drop(mounted.send(Ok(())).map(|()| session.run())),
                Err(error) => drop(mounted.send(Err(error))),
            }
        })?;
        result.recv()?.context("mounting the file of a disk")?;
        let file = File::options().read(true).write(true).open(scratch.join("disk"));
        mounts::detach(scratch)?;
        fs::remove_dir(scratch)?;
        Ok(Self { device: LoopDevice::over(&file?, None)?, media })
    }

    /// The device answers no request while the result exists.
    pub fn hold(&self) -> MutexGuard<'_, Media> {
        lock(&self.media)
    }
}

fn lock(media: &Mutex<Media>) -> MutexGuard<'_, Media> {
    media.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A directory in which every name is the disk.
struct Server {
    media: Arc<Mutex<Media>>,
    bytes: u64,
}

impl Server {
    fn attributes(&self, ino: INodeNo) -> FileAttr {
        FileAttr {
            ino,
            size: self.bytes,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: if ino == FILE { FileType::RegularFile } else { FileType::Directory },
            perm: 0o700,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: PAGE_SIZE as u32,
            flags: 0,
        }
    }
}

impl Filesystem for Server {
    fn lookup(&self, _: &Request, _: INodeNo, _: &OsStr, reply: ReplyEntry) {
        reply.entry(&ATTRIBUTES_VALID, &self.attributes(FILE), Generation(0));
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&ATTRIBUTES_VALID, &self.attributes(ino));
    }

    /// The host's page cache must keep nothing.
    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let bytes = lock(&self.media).read(offset, size as usize);
        reply.data(&bytes);
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        lock(&self.media).write(offset, data);
        reply.written(data.len() as u32);
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        lock(&self.media).flush();
        reply.ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_keeps_flushed_writes_and_some_others() {
        let (mut media, mut random) = (Media::default(), Random::new(1));
        media.write(512, &vec![1; 100 * PAGE_SIZE]);
        media.flush();
        media.write(0, &vec![2; 100 * PAGE_SIZE]);
        let forgotten = media.power_off(50, &mut random);
        media.write(0, &vec![3; 100 * PAGE_SIZE]);
        media.flush();
        media.power_on();
        let count =
            |value| (0..100).filter(|page| media.read(page * 4096 + 512, 2) == [value; 2]).count() as u64;
        assert_eq!((count(1), count(2)), (forgotten, 100 - forgotten));
        assert!((1..100).contains(&forgotten));
        assert_eq!(media.read(100 * 4096 + 511, 2), [1, 0]);
    }
}
