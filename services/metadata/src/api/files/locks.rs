//! Lists the locks of a file system, with the paths of their files.
//!
//! An inode does not know its names. So they are searched in the directory that it hints at, and then in all others.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use xsan_meta_core::files::ROOT;
use xsan_meta_core::limits::PAGE_ITEMS_MAX;
use xsan_meta_core::proto::lock::Kind;
use xsan_meta_core::proto::{DescribeFiles, FileLocks, Inode, ListLocks, ListNames, Lock};
use xsan_meta_gateway::FileSystem;
use xsan_protocol::error::Code;
use xsan_protocol::files::PATH_BYTES_MAX;
use xsan_protocol::proto::{ListFileLocksReply, RangeLock};

use super::Result;

const LOCKS_MAX: usize = 10_000;
/// The paths of a reply together.
const PATHS_BYTES_MAX: usize = 2 << 20;
const BLOCKERS_MAX: usize = 16;
/// The time for the search of names. A client takes a node for hung soon afterwards.
const SEARCH_MAX: Duration = Duration::from_secs(2);

struct Search<'a> {
    files: &'a FileSystem,
    end: Instant,
    /// By inode: a directory, and the name in it.
    names: HashMap<u64, (u64, Bytes)>,
    /// By each directory that was read: the one above it.
    parents: HashMap<u64, u64>,
    unread: VecDeque<u64>,
}

impl Search<'_> {
    async fn read(&mut self, directory: u64) -> Result<()> {
        let mut after = (!self.parents.contains_key(&directory)).then_some(0);
        while let Some(from) = after.filter(|_| Instant::now() < self.end) {
            let page =
                match self.files.list(ListNames { directory, after: from, limit: PAGE_ITEMS_MAX }).await {
                    Err(refusal) if refusal.reason() == Code::FileStale => return Ok(()),
                    page => page?,
                };
            self.parents.insert(directory, page.directory.map_or(0, |directory| directory.parent));
            after = page.items.last().filter(|_| page.is_truncated).map(|item| item.cookie);
            for (name, inode) in page.items.into_iter().filter_map(|item| Some((item.name, item.inode?))) {
                self.unread.extend(inode.is_directory().then_some(inode.id));
                self.names.insert(inode.id, (directory, name));
            }
        }
        Ok(())
    }

    /// Returns an empty path if none is found. Without `is_thorough`, it only follows the hint.
    async fn path(&mut self, inode: &Inode, is_thorough: bool) -> Result<Vec<u8>> {
        let (mut path, mut seen) = (Vec::new(), HashSet::new());
        let (mut id, mut hint) = (inode.id, inode.parent);
        while id != ROOT {
            if !self.names.contains_key(&id) && hint != 0 {
                self.read(hint).await?;
            }
            while is_thorough && inode.links > 0 && !self.names.contains_key(&id) {
                let Some(directory) = self.unread.pop_front() else { break };
                self.read(directory).await?;
            }
            // Renames between two listings can make a loop.
            let found = self.names.get(&id).filter(|_| seen.insert(id) && path.len() < PATH_BYTES_MAX);
            let Some((directory, name)) = found else { return Ok(Vec::new()) };
            path.splice(..0, b"/".iter().chain(name).copied());
            (id, hint) = (*directory, self.parents[directory]);
        }
        Ok(path)
    }
}

async fn paths(files: &FileSystem, inodes: &[Inode]) -> Result<HashMap<u64, Vec<u8>>> {
    let (names, parents, mut paths) = Default::default();
    let mut search =
        Search { files, end: Instant::now() + SEARCH_MAX, names, parents, unread: [ROOT].into() };
    // One search through the whole tree could use up the time of all others.
    for is_thorough in [false, true] {
        for inode in inodes {
            HashMap::insert(&mut paths, inode.id, search.path(inode, is_thorough).await?);
        }
    }
    Ok(paths)
}

pub async fn list(files: &FileSystem, shows_paths: bool) -> Result<ListFileLocksReply> {
    let (mut reply, mut inodes, mut from_inode) = (ListFileLocksReply::default(), Vec::new(), 0);
    while let FileLocks { inode: Some(inode), held, wanted } = files.call(ListLocks { from_inode }).await? {
        if reply.locks.len() + held.len() > LOCKS_MAX {
            reply.is_truncated = true;
            break;
        }
        let describe = |lock: &Lock| RangeLock {
            inode: inode.id,
            session: lock.session,
            pid: lock.pid,
            is_exclusive: lock.kind() == Kind::Exclusive,
            first: lock.first,
            last: lock.last,
            ..RangeLock::default()
        };
        let first = reply.locks.len() as u32;
        reply.locks.extend(held.iter().map(describe));
        for lock in &wanted {
            let blockers =
                (first..).zip(&held).filter(|(_, other)| other.blocks(lock)).map(|(index, _)| index);
            let blockers = Vec::from_iter(blockers.take(BLOCKERS_MAX));
            // A lock that has just become free is granted in a moment.
            reply.locks.extend((!blockers.is_empty()).then(|| RangeLock {
                is_waiting: true,
                blockers,
                ..describe(lock)
            }));
        }
        from_inode = inode.id + 1;
        inodes.extend((shows_paths && !held.is_empty()).then_some(inode));
    }
    let clients = files.call(DescribeFiles {}).await?.clients;
    let clients: HashMap<_, _> = clients.iter().map(|client| (client.session, client)).collect();
    let (paths, mut bytes) = (paths(files, &inodes).await?, 0);
    for lock in &mut reply.locks {
        if let Some(client) = clients.get(&lock.session) {
            (lock.node, lock.mount_point) = (client.node, client.mount_point.clone());
        }
        lock.path = paths.get(&lock.inode).filter(|_| bytes < PATHS_BYTES_MAX).cloned().unwrap_or_default();
        bytes += lock.path.len();
    }
    Ok(reply)
}
