//! Raft's durable store in redb: vote, log, committed position, snapshot, and the identity of the node.
//!
//! Driven by openraft, and by `node` for the identity.
//! `log_writer` runs every transaction. Each durable transaction costs one fdatasync.
//!
//! Invariants
//! - `append` reports its entries as written once they are on stable media. The call itself returns earlier.
//! - `save_vote` and `truncate_after` are on stable media when they return.
//! - `purge` hides entries at once, and deletes them from the database later.
//! - The log has no holes: entries are appended in order, truncated at the end and purged at the start.
//! - The committed position is a hint. After a power failure it may be behind the truth, never ahead.

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::path::Path;
use std::sync::Arc;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use prost::Message as _;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto;

use super::encoding::{self, seal, seal_with_level, unseal, unseal_with_level};
use super::log_writer::{LogWriter, blocking};
use super::network::BATCH_BYTES_MAX;
use super::{Entry, LogId, TypeConfig, Vote};

pub(super) const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
pub(super) const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");

pub(super) const VOTE: &str = "vote";
pub(super) const COMMITTED: &str = "committed";
pub(super) const PURGED: &str = "purged";
pub(super) const FORMER_CLUSTER: &str = "former-cluster";
const SNAPSHOT: &str = "snapshot";
const IDENTITY: &str = "identity";

/// The log is short, with a snapshot every thousand entries. A small cache keeps the idle process small.
const CACHE_BYTES: usize = 8 * 1024 * 1024;

/// A handle of the database. Clones share it.
#[derive(Clone, Debug)]
pub struct LogStore {
    database: Arc<Database>,
    writer: Arc<LogWriter>,
}

/// The identity of this node in its cluster.
/// It is kept beside the log, because neither is of use without the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftIdentity {
    /// Random number, drawn when the data directory was created.
    pub instance: u64,
    /// 0 until the node has joined the cluster.
    pub node: u32,
}

pub(super) fn failed(error: impl Into<redb::Error>) -> io::Error {
    match error.into() {
        redb::Error::Io(error) => error,
        error => io::Error::other(error),
    }
}

impl LogStore {
    pub(super) fn busy(&self) -> super::log_writer::Busy {
        self.writer.busy()
    }

    /// A time that each of the last flushes has taken. `None`: there were too few lately.
    pub fn usual_flush(&self) -> Option<std::time::Duration> {
        self.writer.usual_flush()
    }

    /// Opens the database, or creates it.
    ///
    /// # Errors
    /// The file cannot be opened, is in use, or is damaged.
    pub fn open(path: &Path) -> io::Result<Self> {
        forget_cached(path)?;
        Self::of(Database::builder().set_cache_size(CACHE_BYTES).create(path).map_err(failed)?)
    }

    pub(super) fn of(database: Database) -> io::Result<Self> {
        let write = database.begin_write().map_err(failed)?;
        write.open_table(LOG).map_err(failed)?;
        write.open_table(META).map_err(failed)?;
        write.commit().map_err(failed)?;
        let database = Arc::new(database);
        Ok(Self { writer: Arc::new(LogWriter::start(Arc::clone(&database))?), database })
    }

    pub(super) fn read_meta<M: prost::Message + Default>(&self, key: &str) -> io::Result<Option<M>> {
        blocking(|| read_meta(&self.database, key))
    }

    /// The value is durable when this returns.
    pub(super) fn write_meta(&self, key: &'static str, value: &impl prost::Message) -> io::Result<()> {
        self.write_sealed(key, seal(value))
    }

    fn write_sealed(&self, key: &'static str, sealed: Vec<u8>) -> io::Result<()> {
        self.writer.run(move |database| {
            let write = database.begin_write().map_err(failed)?;
            write.open_table(META).map_err(failed)?.insert(key, sealed.as_slice()).map_err(failed)?;
            write.commit().map_err(failed)
        })
    }

    /// Reads the identity of the node.
    ///
    /// The first byte of the record is the feature level of the cluster.
    /// A release that cannot follow that level refuses the log here, before it reads any entry.
    ///
    /// # Errors
    /// 119 `ReleaseTooOld`; the database cannot be read.
    pub fn read_identity(&self) -> io::Result<Option<RaftIdentity>> {
        Ok(self.identity_record()?.map(|(record, _)| RaftIdentity {
            instance: record.instance,
            node: record.node.map_or(0, |node| node.id),
        }))
    }

    fn identity_record(&self) -> io::Result<Option<(proto::NodeRecord, FeatureLevel)>> {
        blocking(|| {
            let read = self.database.begin_read().map_err(failed)?;
            let meta = read.open_table(META).map_err(failed)?;
            let value = meta.get(IDENTITY).map_err(failed)?;
            value.map(|value| Ok(unseal_with_level(value.value())?)).transpose()
        })
    }

    #[cfg(test)]
    pub(super) fn format_of_identity(&self) -> io::Result<Option<u8>> {
        let read = self.database.begin_read().map_err(failed)?;
        let meta = read.open_table(META).map_err(failed)?;
        Ok(meta.get(IDENTITY).map_err(failed)?.and_then(|value| value.value().first().copied()))
    }

    /// Makes releases that cannot follow `level` refuse this log.
    /// The level is durable when this returns.
    pub fn raise_level(&self, level: FeatureLevel) -> io::Result<()> {
        match self.identity_record()? {
            Some((record, present)) if present < level => {
                self.write_sealed(IDENTITY, seal_with_level(&record, level))
            }
            _ => Ok(()),
        }
    }

    /// The identity is durable when this returns.
    pub fn save_identity(&self, identity: RaftIdentity) -> io::Result<()> {
        let node = proto::Node { id: identity.node, ..proto::Node::default() };
        let record = proto::NodeRecord {
            node: Some(node),
            instance: identity.instance,
            ..proto::NodeRecord::default()
        };
        self.write_meta(IDENTITY, &record)
    }

    pub fn read_snapshot(&self) -> io::Result<Option<proto::SnapshotRecord>> {
        self.read_meta(SNAPSHOT)
    }

    /// Saves a snapshot. It is durable when this returns.
    ///
    /// A snapshot older than the saved one is ignored, because of this race:
    /// 1. A snapshot is being built.
    /// 2. A newer snapshot is installed, and the log behind it is purged.
    /// 3. The older snapshot is finished and saved. It must not replace the newer one.
    pub fn save_snapshot(&self, snapshot: &proto::SnapshotRecord) -> io::Result<()> {
        let index = |snapshot: &proto::SnapshotRecord| snapshot.last.as_ref().map(|last| last.index);
        let (new, sealed) = (index(snapshot), seal(snapshot));
        self.writer.run(move |database| {
            let present: Option<proto::SnapshotRecord> = read_meta(database, SNAPSHOT)?;
            if present.is_some_and(|present| index(&present) > new) {
                return Ok(());
            }
            let write = database.begin_write().map_err(failed)?;
            write.open_table(META).map_err(failed)?.insert(SNAPSHOT, sealed.as_slice()).map_err(failed)?;
            write.commit().map_err(failed)
        })
    }

    /// Whether this log led to the applied position `applied`.
    /// `false` if the position is beyond the end of the log, or if the log has another term there.
    pub fn holds(&self, applied: &LogId) -> io::Result<bool> {
        let state = self.log_state()?;
        let snapshot = self.read_snapshot()?.and_then(|snapshot| snapshot.last);
        if snapshot.is_some_and(|last| applied.index() <= last.index) {
            return Ok(true);
        }
        if state.last_purged_log_id.is_some_and(|purged| applied.index() <= purged.index()) {
            return Ok(true);
        }
        let index = applied.index();
        Ok(self.entries(index..=index)?.first().is_some_and(|entry| entry.log_id == *applied))
    }

    /// Appends entries of a new term while Raft does not run. They and the vote are durable together.
    ///
    /// The log then is that of the recovered cluster, so the record of the former one goes.
    pub(super) fn append_offline(&self, entries: &[Entry], vote: &proto::VoteRecord) -> io::Result<()> {
        let sealed = |entry: &Entry| (entry.log_id.index(), seal(&encoding::entry_record(entry)));
        let (records, vote) = (Vec::from_iter(entries.iter().map(sealed)), seal(vote));
        self.writer.run(move |database| {
            let write = database.begin_write().map_err(failed)?;
            for (index, record) in records {
                write.open_table(LOG).map_err(failed)?.insert(index, record.as_slice()).map_err(failed)?;
            }
            write.open_table(META).map_err(failed)?.insert(VOTE, vote.as_slice()).map_err(failed)?;
            write.open_table(META).map_err(failed)?.remove(FORMER_CLUSTER).map_err(failed)?;
            write.commit().map_err(failed)
        })
    }

    fn log_state(&self) -> io::Result<LogState<TypeConfig>> {
        let (purged_here, last_here) = {
            let tail = self.writer.tail();
            (tail.purged, tail.entries.back().map(|entry| entry.log_id))
        };
        let purged: Option<proto::LogPosition> = self.read_meta(PURGED)?;
        let purged = purged_here.or_else(|| purged.as_ref().map(encoding::log_id));
        let last = match last_here {
            Some(last) => Some(last),
            None => self.last_written()?,
        };
        let is_left = |last: &LogId| purged.is_none_or(|purged| last.index() > purged.index());
        Ok(LogState { last_purged_log_id: purged, last_log_id: last.filter(is_left).or(purged) })
    }

    fn last_written(&self) -> io::Result<Option<LogId>> {
        let read = self.database.begin_read().map_err(failed)?;
        let log = read.open_table(LOG).map_err(failed)?;
        let last = log.last().map_err(failed)?;
        last.map(|(_, value)| Ok(encoding::entry(unseal(value.value())?)?.log_id)).transpose()
    }

    pub(super) fn entries(&self, range: impl RangeBounds<u64>) -> io::Result<Vec<Entry>> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before + 1,
            Bound::Unbounded => 0,
        };
        let (first, start, mut newest) = {
            let tail = self.writer.tail();
            let first = tail.entries.front().map_or(u64::MAX, |entry| entry.log_id.index());
            let wanted = |index| range.contains(&index) && !tail.is_purged(index);
            let newest = tail.entries.iter().filter(|entry| wanted(entry.log_id.index()));
            let purged = tail.purged.map_or(0, |purged| purged.index() + 1);
            (first, start.max(purged), newest.cloned().collect())
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        let mut entries =
            if start < end.min(first) { self.written(start..end.min(first))? } else { Vec::new() };
        entries.append(&mut newest);
        Ok(entries)
    }

    fn written(&self, range: Range<u64>) -> io::Result<Vec<Entry>> {
        blocking(|| {
            let read = self.database.begin_read().map_err(failed)?;
            let log = read.open_table(LOG).map_err(failed)?;
            let mut entries = Vec::new();
            for pair in log.range::<u64>(range).map_err(failed)? {
                let (_, value) = pair.map_err(failed)?;
                entries.push(encoding::entry(unseal(value.value())?)?);
            }
            Ok(entries)
        })
    }
}

/// Drops the file from the kernel's page cache, so that the next read comes from the device.
///
/// After a failed flush, the page cache holds data that the device may lack.
/// A restarted process would read a vote or entries there that the next power failure removes.
///
/// Source: Rebello et al., "Can Applications Recover from fsync Failures?", ATC '20.
fn forget_cached(path: &Path) -> io::Result<()> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        result => result?,
    };
    Ok(rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?)
}

fn read_meta<M: prost::Message + Default>(database: &Database, key: &str) -> io::Result<Option<M>> {
    let read = database.begin_read().map_err(failed)?;
    let meta = read.open_table(META).map_err(failed)?;
    let value = meta.get(key).map_err(failed)?;
    value.map(|value| Ok(unseal(value.value())?)).transpose()
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        self.entries(range)
    }

    /// Returns as many entries as fit into `BATCH_BYTES_MAX`, and at least one.
    /// A batch of that size passes a slow link before its deadline.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let mut entries = self.entries(start..end)?;
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            bytes += encoding::entry_record(entry).encoded_len();
            bytes <= BATCH_BYTES_MAX
        };
        let count = entries.iter().take_while(fits).count();
        entries.truncate(count.max(1));
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        let record: Option<proto::VoteRecord> = self.read_meta(VOTE)?;
        Ok(record.as_ref().map(encoding::vote))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        self.log_state()
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.write_meta(VOTE, &encoding::vote_record(vote))
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        match committed {
            Some(log_id) => self.writer.committed(seal(&encoding::position(&log_id))),
            None => Ok(()),
        }
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        let record: Option<proto::LogPosition> =
            self.writer.run(|database| read_meta(database, COMMITTED))?;
        Ok(record.as_ref().map(encoding::log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let sealed = |entry: &Entry| (entry.log_id.index(), seal(&encoding::entry_record(entry)));
        let records = entries.iter().map(sealed).collect();
        self.writer.append(entries, records, callback)
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let first = last_log_id.map_or(0, |last| last.index() + 1);
        self.writer.run(move |database| {
            let write = database.begin_write().map_err(failed)?;
            let mut log = write.open_table(LOG).map_err(failed)?;
            log.retain_in::<u64, _>(first.., |_, _| false).map_err(failed)?;
            drop(log);
            write.commit().map_err(failed)
        })
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.writer.purge(log_id, seal(&encoding::position(&log_id)))
    }
}
