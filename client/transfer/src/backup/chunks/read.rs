//! Reads the tree and the chunks of a point, for a restore.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use futures::stream::FuturesUnordered;
use ring::digest::{SHA256, digest};
use tokio::sync::Mutex;
use xsan_client::{ObjectError, Piece, Pieces};
use xsan_protocol::error::Code;

use super::{Chunk, TreeEntry, read_tree};
use crate::backup::point::{Point, marking};
use crate::backup::repository::Repository;
use crate::error::TransferError;
use crate::error::backup::Damage;
use crate::job::unblocked;
use crate::monitor::Monitor;

/// The parts of a chain.
pub struct Parts {
    monitor: Monitor,
    repository: Repository,
    chain: Vec<Arc<Point>>,
    /// By point and part. The one that was used last is first.
    cached: Mutex<VecDeque<((u32, u32), Bytes)>>,
    /// The parts that are known to be damaged. They are not fetched again.
    damaged: Mutex<BTreeSet<(u32, u32)>>,
}

impl Parts {
    /// Also returns the entries of the last point.
    pub async fn open<E: TreeEntry>(
        monitor: &Monitor,
        repository: &Repository,
        chain: &[Point],
    ) -> Result<(Self, Vec<E>), TransferError> {
        let chain = Vec::from_iter(chain.iter().cloned().map(Arc::new));
        let parts = Self {
            monitor: monitor.clone(),
            repository: repository.clone(),
            chain,
            cached: Mutex::default(),
            damaged: Mutex::default(),
        };
        unblocked(move || {
            let (point, mut entries) = (parts.chain.last().expect("a chain has its point"), Vec::new());
            let read = read_tree(&parts.repository, point, |entry| entries.push(entry));
            marking(&parts.monitor, &parts.repository, point, read).map(|()| (parts, entries))
        })
        .await
    }

    async fn read(&self, chunk: &Chunk) -> Result<Bytes, TransferError> {
        let invalid = || self.repository.damaged(Damage::Chunk);
        let point = self.chain.get(chunk.point as usize).ok_or_else(invalid)?;
        let (key, mut cached) = ((chunk.point, chunk.part), self.cached.lock().await);
        let part =
            match cached.iter().position(|(other, _)| *other == key).and_then(|index| cached.remove(index)) {
                Some((_, part)) => part,
                None if self.damaged.lock().await.contains(&key) => return Err(invalid()),
                None => {
                    let (monitor, repository, point) =
                        (self.monitor.clone(), self.repository.clone(), Arc::clone(point));
                    let fetched = unblocked(move || {
                        marking(&monitor, &repository, &point, point.part(&repository, key.1 as usize))
                    });
                    let fetched = fetched.await;
                    if fetched.as_ref().is_err_and(|error| error.code() == Code::BackupDamaged) {
                        self.damaged.lock().await.insert(key);
                    }
                    Bytes::from(fetched?)
                }
            };
        cached.push_front((key, part.clone()));
        cached.truncate(self.chain.len() + 1);
        let range = chunk.start as usize..chunk.start as usize + chunk.length as usize;
        let is_valid =
            part.get(range.clone()).is_some_and(|data| digest(&SHA256, data).as_ref() == chunk.sha256);
        if is_valid { Ok(part.slice(range)) } else { Err(invalid()) }
    }
}

/// The data of one entry.
pub struct Content<'a> {
    parts: &'a Parts,
    chunks: &'a [Chunk],
    size_bytes: u64,
    /// The index of the next chunk, and the bytes so far.
    position: (usize, u64),
    /// The cause of the last error.
    problem: Option<TransferError>,
}

impl<'a> Content<'a> {
    pub fn new(parts: &'a Parts, entry: &'a impl TreeEntry) -> Self {
        Self {
            parts,
            chunks: entry.chunks(),
            size_bytes: entry.size_bytes(),
            position: (0, 0),
            problem: None,
        }
    }

    /// Returns the result of the call that has read the content, with the repository's error as its cause.
    pub fn outcome<T>(self, stored: Result<T, ObjectError>) -> Result<(), TransferError> {
        match (stored, self.problem) {
            (Err(ObjectError::Io { .. }), Some(cause)) => Err(cause),
            (stored, _) => Ok(stored.map(drop)?),
        }
    }
}

impl Pieces for &mut Content<'_> {
    async fn next(&mut self) -> io::Result<Option<Piece>> {
        let (index, offset) = self.position;
        let chunk = self.chunks.get(index);
        let start = chunk.map_or(self.size_bytes, |chunk| chunk.offset);
        if offset < start {
            self.position.1 = start;
            return Ok(Some(Piece::Hole(start - offset)));
        }
        let Some(chunk) = chunk else { return Ok(None) };
        self.position = (index + 1, chunk.end());
        let data = self.parts.read(chunk).await.map_err(|cause| self.problem = Some(cause));
        Ok(Some(Piece::Data(data.map_err(|()| io::ErrorKind::InvalidData)?)))
    }

    fn rewind(&mut self) {
        self.position = (0, 0);
    }
}

/// Stops at the first error. With the combinators of `futures`, the compiler cannot prove that a restore is `Send`.
pub async fn for_each<'a, T: ?Sized, F: Future<Output = Result<(), TransferError>>>(
    entries: &[&'a T],
    at_a_time: usize,
    work: impl Fn(&'a T) -> F,
) -> Result<(), TransferError> {
    let mut running = FuturesUnordered::new();
    for entry in entries {
        if running.len() == at_a_time {
            running.try_next().await?;
        }
        running.push(work(entry));
    }
    while running.try_next().await?.is_some() {}
    Ok(())
}
