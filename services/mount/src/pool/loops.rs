//! Takes the kernel's requests in batches, and carries out those about the content of files. The others go to `fs`.
//!
//! A loop is one task, and its requests are futures within it. So a batch costs one send to the node, and wakes no thread.
//! The first loop waits for the kernel. The others take requests only while it finds full batches.
//!
//! Invariant: no request blocks its thread, so a stuck volume delays no other.

use std::collections::HashMap;
use std::io::{self, IoSlice};
use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use fuser::FileHandle;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::Notify;
use tokio::task::{JoinSet, coop};
use zerocopy::{FromBytes, IntoBytes};

use super::calls::Errno;
use super::channel::{self, Allocation, AnswerHeader, Channel, Header, Request, Seek, Transfer};
use super::handles::Handles;
use super::messages::Message;
use super::tpm;
use crate::signals;

/// A batch is full with this many bytes. A request counts with at least `REQUEST_BYTES_MIN`, so 64 small ones fill it.
const BATCH_BYTES: u32 = 4 << 20;
const REQUEST_BYTES_MIN: u32 = BATCH_BYTES / 64;
/// A backup of QEMU seeks a million times for each TiB, and waking a thread takes longer than such an answer.
/// So a loop stays awake this long after one.
const SPIN: Duration = Duration::from_micros(50);

pub struct Loops {
    pub channel: Channel,
    /// Leads to `fuser`, which never keeps a sender waiting for long.
    pub others: UnixDatagram,
    /// The requests that `fuser` has not answered yet, by their numbers.
    pub passed_on: Mutex<HashMap<u64, Arc<Message>>>,
    pub handles: Handles,
    /// More requests may wait in the kernel.
    pub backlog: Notify,
}

impl Loops {
    /// Runs `count` loops until the directory is unmounted. `left`: the unanswered requests of earlier workers.
    pub async fn run(self: Arc<Self>, count: usize, mut left: Vec<Message>) -> io::Result<()> {
        let start = |index| Arc::clone(&self).run_one(index == 0, std::mem::take(&mut left));
        let mut loops = JoinSet::from_iter((0..count).map(start));
        let Err(error) = loops.join_next().await.expect("there is a loop")?;
        if channel::is_unmounted(&error) { Ok(()) } else { Err(error) }
    }

    async fn run_one(self: Arc<Self>, is_first: bool, mut left: Vec<Message>) -> io::Result<!> {
        let (mut running, mut awake_until) = (FuturesUnordered::new(), None);
        loop {
            let mut bytes = 0;
            while bytes < BATCH_BYTES
                && let Some(message) =
                    left.pop().map_or_else(|| self.channel.receive(), |one| Ok(Some(one)))?
            {
                let request = channel::decode(&message);
                bytes += request.as_ref().map_or(0, |(_, request)| request.bytes()).max(REQUEST_BYTES_MIN);
                match request {
                    None => self.pass_on(message)?,
                    Some((header, Request::Seek(seek)))
                        if let Some(known) = self.known_data(header, seek) =>
                    {
                        self.answer_seek(header, known);
                        self.channel.release(message);
                        awake_until = Some(Instant::now() + SPIN);
                    }
                    // The runtime's budget would end a turn after a few requests.
                    Some((header, request)) => running.push(coop::unconstrained(signals::for_caller(
                        header.pid,
                        self.carry_out(header, request, message),
                    ))),
                }
            }
            // The set wakes its own task after it has polled all of its futures, and the runtime then wakes another thread.
            // So their first poll has no waker of this task.
            while running.next().now_or_never().flatten().is_some() {}
            if bytes >= BATCH_BYTES {
                self.backlog.notify_one();
                tokio::task::yield_now().await;
                continue;
            }
            awake_until = awake_until.filter(|end| Instant::now() < *end);
            if awake_until.is_some() {
                std::thread::yield_now();
                tokio::task::yield_now().await;
                continue;
            }
            let answers = async {
                while running.next().await.is_some() {}
                std::future::pending::<!>().await
            };
            tokio::select! {
                biased;
                never = answers => match never {},
                arrived = self.channel.arrival(), if is_first => arrived?,
                () = self.backlog.notified(), if !is_first => {}
            }
        }
    }

    fn passed_on(&self) -> MutexGuard<'_, HashMap<u64, Arc<Message>>> {
        self.passed_on.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn pass_on(&self, message: Message) -> io::Result<()> {
        let (header, _) = Header::read_from_prefix(&message).map_err(|_| io::ErrorKind::InvalidData)?;
        let message = Arc::new(message);
        if header.awaits_answer() {
            self.passed_on().insert(header.unique, Arc::clone(&message));
        }
        match self.others.send(&message) {
            // Only an ioctl is that long, or a list of forgotten inodes. The kernel ignores an answer to the list.
            Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => {
                self.channel.answer(header.unique, Err(libc::ENOTTY));
                self.passed_on().remove(&header.unique);
            }
            result => drop(result?),
        }
        self.release_if_last(message);
        Ok(())
    }

    /// Gives the kernel an answer of `fuser`.
    pub fn pass_back(&self, answer: &[u8]) {
        self.channel.send(&[IoSlice::new(answer)]);
        let header = AnswerHeader::read_from_prefix(answer).ok();
        if let Some(message) = header.and_then(|(header, _)| self.passed_on().remove(&header.unique)) {
            self.release_if_last(message);
        }
    }

    /// The answer of `fuser` can come before the send to it has returned.
    fn release_if_last(&self, message: Arc<Message>) {
        Arc::into_inner(message).into_iter().for_each(|message| self.channel.release(message));
    }

    async fn carry_out(&self, header: Header, request: Request, message: Message) {
        let answer = |result: Result<&[u8], Errno>| self.channel.answer(header.unique, result);
        match request {
            Request::Read(read) if tpm::is_inside(header.ino) => {
                let tpms = self.handles.tpms();
                let data = Box::pin(tpms.read(header.ino, read.offset, read.length)).await;
                answer(data.as_deref().map_err(|errno| *errno));
            }
            Request::Read(read) => match self.read(header, read).await {
                Ok(None) => {}
                Ok(Some(data)) => answer(Ok(&data)),
                Err(errno) => answer(Err(errno)),
            },
            Request::Write(write) => {
                // `fuse_write_out`.
                let written = [write.length, 0];
                answer(
                    self.write(header, write, channel::data_of(&message)).await.map(|()| written.as_bytes()),
                );
            }
            // These are boxed, because a future is as large as its largest step.
            Request::Sync(handle) => answer(Box::pin(self.sync(handle)).await.map(|()| &[][..])),
            Request::Seek(seek) => self.answer_seek(header, Box::pin(self.seek(seek)).await),
            Request::Allocate(range) => {
                answer(Box::pin(self.allocate(header, range)).await.map(|()| &[][..]))
            }
        }
        self.channel.release(message);
    }

    /// `None`: the node has answered the request.
    async fn read(&self, header: Header, read: Transfer) -> Result<Option<Vec<u8>>, Errno> {
        // QEMU probes the alignment for O_DIRECT with this read (`raw_probe_alignment`). If it succeeds,
        // QEMU assumes 4096 bytes and refuses files of other sizes. Its next probe has 512 bytes.
        if read.flags & libc::O_DIRECT != 0 && (read.offset, read.length) == (0, 1) {
            return Err(libc::EINVAL);
        }
        if read.offset == 0 {
            self.handles.on_first_read(header.ino);
        }
        self.handles
            .get(FileHandle(read.handle))?
            .read_for(Some(header.unique), read.offset, read.length)
            .await
    }

    async fn write(&self, header: Header, write: Transfer, data: &[u8]) -> Result<(), Errno> {
        if tpm::is_inside(header.ino) {
            return Box::pin(async { self.handles.tpms().write(header.ino, write.offset, data).await }).await;
        }
        let file = self.handles.get(FileHandle(write.handle))?;
        file.write(write.offset, data).await?;
        if write.flags & (libc::O_DSYNC | libc::O_SYNC) != 0 { Box::pin(file.flush()).await } else { Ok(()) }
    }

    async fn sync(&self, handle: u64) -> Result<(), Errno> {
        self.handles.get(FileHandle(handle))?.flush().await
    }

    async fn allocate(&self, header: Header, range: Allocation) -> Result<(), Errno> {
        let Allocation { handle, offset, length, mode, .. } = range;
        let (file, keeps_size) =
            (self.handles.get(FileHandle(handle))?, mode & libc::FALLOC_FL_KEEP_SIZE != 0);
        let zeroes = match mode & !libc::FALLOC_FL_KEEP_SIZE {
            _ if tpm::is_inside(header.ino) => return Err(libc::EOPNOTSUPP),
            // Volumes are thin: a write never fails for lack of this allocation alone.
            0 => false,
            libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE => true,
            _ => return Err(libc::EOPNOTSUPP),
        };
        if !keeps_size {
            file.allocate(offset + length).await?;
        }
        if zeroes { file.zero(offset, length).await } else { Ok(()) }
    }

    async fn seek(&self, seek: Seek) -> Result<u64, Errno> {
        let file = self.handles.get(FileHandle(seek.handle))?;
        let offset = u64::try_from(seek.offset).map_err(|_| libc::ENXIO)?;
        match seek.whence {
            libc::SEEK_DATA => file.seek_data(offset).await,
            libc::SEEK_HOLE => file.seek_hole(offset).await,
            _ => Err(libc::EINVAL),
        }
    }

    /// The answer to a seek, if that needs no request to the node.
    fn known_data(&self, header: Header, seek: Seek) -> Option<Result<u64, Errno>> {
        if tpm::is_inside(header.ino) {
            return Some(Err(libc::EINVAL));
        }
        let offset = u64::try_from(seek.offset).ok().filter(|_| seek.whence == libc::SEEK_DATA)?;
        self.handles.get(FileHandle(seek.handle)).ok()?.known_data(offset)
    }

    fn answer_seek(&self, header: Header, found: Result<u64, Errno>) {
        self.channel.answer(header.unique, found.as_ref().map(u64::as_bytes).map_err(|errno| *errno));
    }
}
