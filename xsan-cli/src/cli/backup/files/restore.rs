//! Makes a new file system from a point.
//!
//! Invariant: its root has a mark until it is complete. After a failure it is deleted again, unless the command is killed.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use ring::digest::{SHA256, digest};
use tokio::sync::Mutex;
use xsan_client::{
    ControlClient, Exact, FileChange, FileSystem, ObjectClient, ObjectError, Piece, Pieces, PutFileOptions,
};
use xsan_nodekit::output::note;
use xsan_protocol::error::Code;
use xsan_protocol::files::FileKind;
use xsan_protocol::proto::NewFile;

use super::{Chunk, Entry, FILES_IN_FLIGHT, MARK, check_complete, read_tree};
use crate::cli::backup::point::{Point, damaged};
use crate::cli::backup::repository::Repository;
use crate::cli::file::{Meter, is_upgraded, kept_attributes};
use crate::cli::job::unblocked;
use crate::cli::partial::Signals;
use crate::failure::{About, Failure};

const MARK_TEXT: &str =
    "xsan-cli backup restore has not completed this file system. If it has ended, delete the file system.\n";
/// The attributes of each inode until it gets its own.
const PRIVATE: NewFile =
    NewFile { permissions: 0o700, umask: 0, uid: 0, gid: 0, accessed: None, modified: None };

/// The parts of a chain.
struct Parts {
    repository: Repository,
    chain: Vec<Arc<Point>>,
    /// By point and part. The one that was used last is first.
    cached: Mutex<VecDeque<((u32, u32), Bytes)>>,
}

impl Parts {
    async fn read(&self, chunk: &Chunk) -> Result<Bytes, Failure> {
        let invalid = || damaged(&self.repository, "a tree names a chunk that its points lack");
        let point = self.chain.get(chunk.point as usize).ok_or_else(invalid)?;
        let (key, mut cached) = ((chunk.point, chunk.part), self.cached.lock().await);
        let part =
            match cached.iter().position(|(other, _)| *other == key).and_then(|index| cached.remove(index)) {
                Some((_, part)) => part,
                None => {
                    let (repository, point) = (self.repository.clone(), Arc::clone(point));
                    Bytes::from(
                        unblocked(move || {
                            marking(&repository, &point, point.part(&repository, key.1 as usize))
                        })
                        .await?,
                    )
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

/// Keeps later backups from building on a point whose read has found damage.
fn marking<T>(repository: &Repository, point: &Point, read: Result<T, Failure>) -> Result<T, Failure> {
    if read.as_ref().is_err_and(|cause| cause.code() == Code::BackupDamaged)
        && let Err(cause) = point.mark_broken(repository)
    {
        note(format_args!("warning: the next backup may build on the damaged point: {cause}"));
    }
    read
}

struct Content<'a> {
    parts: &'a Parts,
    entry: &'a Entry,
    /// The index of the next chunk, and the bytes so far.
    position: (usize, u64),
    /// The cause of the last error.
    problem: &'a mut Option<Failure>,
}

impl Pieces for Content<'_> {
    async fn next(&mut self) -> io::Result<Option<Piece>> {
        let (index, offset) = self.position;
        let chunk = self.entry.chunks.get(index);
        let start = chunk.map_or(self.entry.info.size_bytes, |chunk| chunk.offset);
        if offset < start {
            self.position.1 = start;
            return Ok(Some(Piece::Hole(start - offset)));
        }
        let Some(chunk) = chunk else { return Ok(None) };
        self.position = (index + 1, chunk.end());
        let data = self.parts.read(chunk).await.map_err(|cause| *self.problem = Some(cause));
        Ok(Some(Piece::Data(data.map_err(|()| io::ErrorKind::InvalidData)?)))
    }

    fn rewind(&mut self) {
        self.position = (0, 0);
    }
}

fn exact(Entry { info, attributes, .. }: &Entry) -> Exact {
    let change = FileChange {
        permissions: (info.kind() != FileKind::Symlink).then(|| info.permissions()),
        uid: Some(info.uid),
        gid: Some(info.gid),
        accessed: info.accessed,
        modified: info.modified,
    };
    Exact { change, attributes: kept_attributes(info.mode, attributes.clone()) }
}

pub async fn restore(
    client: &ControlClient,
    repository: &Repository,
    chain: &[Point],
    name: &str,
    policy: &str,
) -> Result<(), Failure> {
    if !is_upgraded(client).await? {
        return Err(Failure::NotUpgraded { what: "the restore of a file system" });
    }
    let chain = Vec::from_iter(chain.iter().cloned().map(Arc::new));
    let point = Arc::clone(chain.last().expect("a chain has its point"));
    let (reader, own) = (repository.clone(), Arc::clone(&point));
    let entries = unblocked(move || {
        let mut entries = Vec::new();
        marking(&reader, &own, read_tree(&reader, &own, |entry| entries.push(entry))).map(|()| entries)
    });
    let (entries, mut signals) = (entries.await?, Signals::new().map_err(Failure::System)?);
    match client.create_file_system(name, policy).await {
        Err(error) if error.code() == Code::AlreadyExists => {
            match check_complete(&ObjectClient::new(client).file_system(name), name).await {
                Err(cause) if cause.code() == Code::VolumeIncomplete => return Err(cause),
                _ => {}
            }
            return Err(Failure::Host {
                code: Code::AlreadyExists,
                object: format!("file system {name}"),
                message: "it exists, and a restore never replaces a file system".to_owned(),
                remedy: "give the new one another name with --name".to_owned(),
            });
        }
        created => drop(created.about("file system", name)?),
    }
    let parts = Parts { repository: repository.clone(), chain, cached: Mutex::default() };
    let filler =
        Filler { files: ObjectClient::new(client).file_system(name), parts, meter: Meter::default() };
    let mark = format!("/{MARK}-{}", point.id);
    let work = filler.meter.during("restored", Some(point.size_bytes), filler.fill(&entries, &mark));
    let filled = signals.unless_interrupted(work).await;
    if filled.is_err() {
        match filler.files.delete(false).await {
            Ok(()) => note(format_args!("note: the new file system {name} was deleted again")),
            Err(cause) => note(format_args!("warning: file system {name} is incomplete; delete it: {cause}")),
        }
    }
    filled
}

struct Filler {
    files: FileSystem,
    parts: Parts,
    meter: Meter,
}

async fn for_each<T, F: Future<Output = Result<(), Failure>>>(
    items: impl IntoIterator<Item = T>,
    at_a_time: usize,
    work: impl FnMut(T) -> F,
) -> Result<(), Failure> {
    stream::iter(items).map(Ok).try_for_each_concurrent(at_a_time, work).await
}

impl Filler {
    async fn fill(&self, entries: &[Entry], mark: &str) -> Result<(), Failure> {
        let files = &self.files;
        files.put(mark, MARK_TEXT, &PutFileOptions::default()).await?;
        let depth = |entry: &&Entry| entry.path.iter().filter(|byte| **byte == b'/').count();
        let (mut directories, others): (Vec<_>, Vec<_>) =
            entries.iter().partition(|entry| entry.info.is_directory());
        directories.sort_by_cached_key(depth);
        let levels = Vec::from_iter(directories.chunk_by(|a, b| depth(a) == depth(b)));
        for level in levels.iter().skip(1) {
            let make = async |entry: &&Entry| {
                Ok(files.make_directory(&entry.path, PRIVATE, true).await.map(drop)?)
            };
            for_each(*level, FILES_IN_FLIGHT, make).await?;
        }
        let mut first_names = HashMap::new();
        let (mut firsts, links): (Vec<_>, Vec<_>) = others.into_iter().partition(|entry| {
            entry.info.link_count == 1
                || *first_names.entry(entry.info.inode).or_insert(&entry.path) == &entry.path
        });
        // In this order, each part is fetched once for the small files, and once for the large ones.
        firsts.sort_by_key(|entry| entry.chunks.first().map(|chunk| (chunk.point, chunk.part, chunk.start)));
        let (small, large): (Vec<_>, Vec<_>) = firsts.into_iter().partition(|entry| entry.chunks.len() <= 1);
        for_each(small, FILES_IN_FLIGHT, |entry| self.make(entry)).await?;
        for_each(large, 1, |entry| self.make(entry)).await?;
        let link = async |entry: &Entry| {
            Ok(files.make_hard_link(first_names[&entry.info.inode], &entry.path).await.map(drop)?)
        };
        for_each(links, FILES_IN_FLIGHT, link).await?;
        // A directory may have more than its quota allows, and a file may have names below two quotas.
        for (entry, quota) in directories.iter().filter_map(|entry| Some((entry, entry.quota.as_ref()?))) {
            if !entry.path.is_empty() && (quota.bytes_max, quota.files_max) == (0, 0) {
                // Without a limit, the call would make no quota.
                files.set_counted_quota(&entry.path, Some(u64::MAX), None).await?;
            }
            files.set_counted_quota(&entry.path, Some(quota.bytes_max), Some(quota.files_max)).await?;
        }
        for level in levels.iter().rev() {
            if level[0].path.is_empty() {
                files.remove(mark).await?;
            }
            let set =
                async |entry: &&Entry| Ok(files.set_exact(&entry.path, &exact(entry)).await.map(drop)?);
            for_each(*level, FILES_IN_FLIGHT, set).await?;
        }
        Ok(())
    }

    /// Makes anything but a directory.
    async fn make(&self, entry: &Entry) -> Result<(), Failure> {
        let (Entry { path, info, .. }, exact, mut problem) = (entry, exact(entry), None);
        match info.kind() {
            FileKind::Regular => {
                let content = Content { parts: &self.parts, entry, position: (0, 0), problem: &mut problem };
                let progress = Some(Arc::clone(&self.meter.done_bytes));
                let options = PutFileOptions { new: PRIVATE, inherits: false, progress };
                let stored = self.files.put_exact(path, content, &options, Some(&exact)).await;
                return match (stored, problem) {
                    (Err(ObjectError::Io { .. }), Some(cause)) => Err(cause),
                    (stored, _) => Ok(stored.map(drop)?),
                };
            }
            FileKind::Symlink => self.files.make_symlink(path, &info.target, PRIVATE, true).await?,
            _ => self.files.make_special(path, info.mode, info.device, PRIVATE).await?,
        };
        self.meter.done_bytes.fetch_add(info.size_bytes, Ordering::Relaxed);
        Ok(self.files.set_exact(path, &exact).await.map(drop)?)
    }
}
