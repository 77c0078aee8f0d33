//! The database of an object store: redb, with its file on the metadata volume.
//!
//! Only checkpoints write to it, each in one durable commit. Their pages wait in memory until redb syncs, and then go
//! to the volume side by side. A commit also saves redb's allocator, so that a takeover need not walk the tree.
//!
//! Invariant: an open rewrites and syncs redb's header. So the checkpoint that a new service sees is on stable media.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, Weak};
use std::time::{Duration, Instant};
use std::{fmt, io};

use bytes::Bytes;
use redb::{
    CompactionError, ReadOnlyTable, ReadableDatabase, ReadableTableMetadata, StorageBackend, TableDefinition,
};
use tokio::runtime::Handle;
use xsan_meta_core::limits::PAGE;
use xsan_meta_core::{Base, Changes};

use crate::reserve;
use crate::runner::Failure;
use crate::volume::{CHUNK_BYTES, Volume};

const RECORDS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("records");
/// The bytes by which the records are smaller than they have ever been. So much fits without a longer file.
const SPARE: TableDefinition<(), u64> = TableDefinition::new("spare");
/// Memory for the pages of one store.
const CACHE_BYTES: usize = 256 << 20;
/// A compaction is tried when deletions have freed this much, and this part of the file. So it costs less than they did.
const GAIN_BYTES_MIN: u64 = 2 << 20;
const GAIN_PART: u64 = 8;
/// That much must have been free for this long. A file that grows again soon is slower to fill than one that has stayed.
const GAIN_WAIT: Duration = Duration::from_secs(30);
/// Largest copy of the records during a compaction, and the memory that each takes besides its key and value.
const COPY_BYTES_MAX: usize = 256 << 20;
const COPY_OVERHEAD_BYTES: usize = 96;
const PAGE_BYTES: usize = PAGE as usize;

pub struct Database {
    /// Locked for writing while it is compacted.
    redb: RwLock<redb::Database>,
    volume: Arc<Volume>,
    runtime: Handle,
    spare_bytes: AtomicU64,
    /// The part of `spare_bytes` that the last compaction has not freed.
    settled_bytes: AtomicU64,
    /// The keys that the last commit has changed.
    last_keys: AtomicU64,
    /// The time since which a compaction would gain enough.
    gainful_since: Mutex<Option<Instant>>,
    /// The snapshot that the service reads.
    base: Mutex<Weak<RwLock<Records>>>,
}

/// The database as of one checkpoint.
pub struct Snapshot(Arc<RwLock<Records>>);

enum Records {
    Stored(Box<ReadOnlyTable<&'static [u8], &'static [u8]>>),
    Copied(BTreeMap<Vec<u8>, Bytes>),
}

fn failed(error: impl Into<redb::Error>) -> Failure {
    Failure::Database(error.into())
}

/// The size of the pages of a table. This reads them all.
pub fn live_bytes(table: &impl ReadableTableMetadata) -> Result<u64, Failure> {
    let stats = table.stats().map_err(failed)?;
    Ok(stats.stored_bytes() + stats.metadata_bytes() + stats.fragmented_bytes())
}

impl Database {
    /// Blocks, like all other calls.
    pub fn open(volume: Arc<Volume>, runtime: Handle) -> Result<Self, Failure> {
        let length = runtime.block_on(volume.file_bytes());
        let unsynced = Mutex::new(Unsynced { length, pages: BTreeMap::new() });
        let file = File { volume: Arc::clone(&volume), runtime: runtime.clone(), unsynced };
        let redb =
            redb::Builder::new().set_cache_size(CACHE_BYTES).create_with_backend(file).map_err(failed)?;
        let (spare_bytes, settled_bytes, last_keys, gainful_since, base) = Default::default();
        let database = Self {
            redb: RwLock::new(redb),
            volume,
            runtime,
            spare_bytes,
            settled_bytes,
            last_keys,
            gainful_since,
            base,
        };
        if length == 0 {
            database.write(&Changes::default())?;
            database.runtime.block_on(database.volume.on_database_created())?;
        }
        let spare = database.redb().begin_read().map_err(failed)?.open_table(SPARE).map_err(failed)?;
        let spare = spare.get(()).map_err(failed)?.map_or(0, |bytes| bytes.value());
        database.spare_bytes.store(spare, Ordering::Relaxed);
        Ok(database)
    }

    fn redb(&self) -> RwLockReadGuard<'_, redb::Database> {
        self.redb.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// See `SPARE`.
    pub fn spare_bytes(&self) -> u64 {
        self.spare_bytes.load(Ordering::Relaxed)
    }

    fn table(&self) -> Result<ReadOnlyTable<&'static [u8], &'static [u8]>, Failure> {
        self.redb().begin_read().map_err(failed)?.open_table(RECORDS).map_err(failed)
    }

    /// The database is not compacted while this snapshot exists.
    pub fn snapshot(&self) -> Result<Snapshot, Failure> {
        Ok(Snapshot(Arc::new(RwLock::new(Records::Stored(Box::new(self.table()?))))))
    }

    /// The snapshot for the service. It may show the changes of a commit before that returns.
    pub fn base(&self) -> Result<Snapshot, Failure> {
        let snapshot = self.snapshot()?;
        *self.base.lock().unwrap_or_else(PoisonError::into_inner) = Arc::downgrade(&snapshot.0);
        Ok(snapshot)
    }

    /// Returns the next base, once the changes are on stable media.
    pub fn commit(&self, changes: &Changes) -> Result<Snapshot, Failure> {
        let last_keys = self.last_keys.swap(changes.iter().count() as u64, Ordering::Relaxed);
        if reserve::must_free_first(self.runtime.block_on(self.volume.file_bytes()), last_keys) {
            self.write(&Changes::default())?;
        }
        self.write(changes)?;
        let spare = self.spare_bytes();
        let gained = spare.saturating_sub(self.settled_bytes.fetch_min(spare, Ordering::Relaxed));
        let is_gainful =
            gained >= GAIN_BYTES_MIN && gained >= self.runtime.block_on(self.volume.used_bytes()) / GAIN_PART;
        let is_due = is_gainful && self.is_compaction_due();
        let since = self.gainful_since().filter(|_| !is_due).unwrap_or_else(Instant::now);
        *self.gainful_since() = is_gainful.then_some(since);
        if is_due {
            self.compact()?;
        }
        self.base()
    }

    fn gainful_since(&self) -> MutexGuard<'_, Option<Instant>> {
        self.gainful_since.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the next commit may compact the file.
    pub fn is_compaction_due(&self) -> bool {
        self.gainful_since().is_some_and(|since| since.elapsed() >= GAIN_WAIT)
    }

    fn write(&self, changes: &Changes) -> Result<(), Failure> {
        let mut transaction = self.redb().begin_write().map_err(failed)?;
        transaction.set_quick_repair(true);
        let mut table = transaction.open_table(RECORDS).map_err(failed)?;
        let (mut removed, mut added) = (0, 0);
        for (key, value) in changes.iter() {
            let earlier = match value {
                Some(value) => table.insert(key, &value[..]).map_err(failed)?,
                None => table.remove(key).map_err(failed)?,
            };
            removed += earlier.map_or(0, |earlier| key.len() + earlier.value().len()) as u64;
            added += value.map_or(0, |value| key.len() + value.len()) as u64;
        }
        drop(table);
        let spare = (self.spare_bytes() + removed).saturating_sub(added);
        transaction.open_table(SPARE).map_err(failed)?.insert((), spare).map_err(failed)?;
        transaction.commit().map_err(failed)?;
        self.spare_bytes.store(spare, Ordering::Relaxed);
        Ok(())
    }

    /// Moves all pages to the start of the file, and cuts it. That gives the space of deleted records back to the cluster.
    ///
    /// redb does so only without readers. So the service reads a copy in memory meanwhile, which must fit.
    fn compact(&self) -> Result<(), Failure> {
        let give_up = || self.settled_bytes.store(self.spare_bytes(), Ordering::Relaxed);
        let (mut copy, mut bytes) = (BTreeMap::new(), 0);
        for record in self.table()?.range::<&[u8]>(..).map_err(failed)? {
            let (key, value) = record.map_err(failed)?;
            bytes += key.value().len() + value.value().len() + COPY_OVERHEAD_BYTES;
            if bytes > COPY_BYTES_MAX {
                give_up();
                return Ok(());
            }
            copy.insert(key.value().to_vec(), Bytes::copy_from_slice(value.value()));
        }
        let live_bytes = live_bytes(&self.table()?)?;
        if !reserve::is_worth_compacting(self.runtime.block_on(self.volume.file_bytes()), live_bytes) {
            give_up();
            return Ok(());
        }
        let Some(base) = self.base.lock().unwrap_or_else(PoisonError::into_inner).upgrade() else {
            return Ok(());
        };
        *base.write().unwrap_or_else(PoisonError::into_inner) = Records::Copied(copy);
        let before = self.runtime.block_on(self.volume.used_bytes());
        match self.redb.write().unwrap_or_else(PoisonError::into_inner).compact() {
            // A check reads the database. A later commit tries again.
            Err(CompactionError::TransactionInProgress) => return Ok(()),
            result => drop(result.map_err(failed)?),
        }
        let freed = before.saturating_sub(self.runtime.block_on(self.volume.used_bytes()));
        tracing::info!(freed, "the database is compacted");
        let spare = self.spare_bytes().saturating_sub(freed);
        self.spare_bytes.store(spare, Ordering::Relaxed);
        self.settled_bytes.store(spare, Ordering::Relaxed);
        // A compaction does not save the allocator.
        self.write(&Changes::default())
    }
}

impl Base for Snapshot {
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        match &*self.0.read().unwrap_or_else(PoisonError::into_inner) {
            Records::Copied(copy) => Base::get(copy, key),
            Records::Stored(table) => Ok(table
                .get(key)
                .map_err(io::Error::other)?
                .map(|value| Bytes::copy_from_slice(value.value()))),
        }
    }

    fn first(&self, from: &[u8]) -> io::Result<Option<(Vec<u8>, Bytes)>> {
        match &*self.0.read().unwrap_or_else(PoisonError::into_inner) {
            Records::Copied(copy) => copy.first(from),
            Records::Stored(table) => {
                let found = table
                    .range(from..)
                    .map_err(io::Error::other)?
                    .next()
                    .transpose()
                    .map_err(io::Error::other)?;
                Ok(found.map(|(key, value)| (key.value().to_vec(), Bytes::copy_from_slice(value.value()))))
            }
        }
    }
}

/// redb's file.
struct File {
    volume: Arc<Volume>,
    runtime: Handle,
    unsynced: Mutex<Unsynced>,
}

struct Unsynced {
    length: u64,
    /// By their offset. They stay until the volume has them.
    pages: BTreeMap<u64, Bytes>,
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the file on a metadata volume")
    }
}

impl File {
    fn unsynced(&self) -> MutexGuard<'_, Unsynced> {
        self.unsynced.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the offset and the content of the pages that a range touches.
    fn pages_around(&self, offset: u64, length: usize) -> io::Result<(u64, Vec<u8>)> {
        let range = offset / PAGE * PAGE..(offset + length as u64).next_multiple_of(PAGE);
        // Taken before the read: a page that is not here any more is on the volume.
        let newer: Vec<_> =
            self.unsynced().pages.range(range.clone()).map(|(at, page)| (*at, page.clone())).collect();
        let mut bytes = vec![0; (range.end - range.start) as usize];
        if newer.len() * PAGE_BYTES < bytes.len() {
            bytes = self.runtime.block_on(self.volume.read_file(range.clone())).map_err(io::Error::other)?;
        }
        for (at, page) in newer {
            bytes[(at - range.start) as usize..][..PAGE_BYTES].copy_from_slice(&page);
        }
        Ok((range.start, bytes))
    }
}

impl StorageBackend for File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.unsynced().length)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if offset + out.len() as u64 > self.unsynced().length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let (start, bytes) = self.pages_around(offset, out.len())?;
        out.copy_from_slice(&bytes[(offset - start) as usize..][..out.len()]);
        Ok(())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        if std::mem::replace(&mut self.unsynced().length, length) <= length {
            return Ok(());
        }
        self.unsynced().pages.retain(|at, _| *at < length);
        self.runtime.block_on(self.volume.shrink_file(length)).map_err(io::Error::other)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let is_whole = (offset | data.len() as u64).is_multiple_of(PAGE);
        let (start, mut bytes) =
            if is_whole { (offset, vec![0; data.len()]) } else { self.pages_around(offset, data.len())? };
        bytes[(offset - start) as usize..][..data.len()].copy_from_slice(data);
        let bytes = Bytes::from(bytes);
        let pages = (0..bytes.len())
            .step_by(PAGE_BYTES)
            .map(|at| (start + at as u64, bytes.slice(at..at + PAGE_BYTES)));
        self.unsynced().pages.extend(pages);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let (length, pages) = {
            let unsynced = self.unsynced();
            (unsynced.length, unsynced.pages.clone())
        };
        let mut runs: Vec<(u64, Vec<u8>)> = Vec::new();
        for (at, page) in &pages {
            match runs
                .last_mut()
                .filter(|(start, run)| start + run.len() as u64 == *at && !at.is_multiple_of(CHUNK_BYTES))
            {
                Some((_, run)) => run.extend_from_slice(page),
                None => runs.push((*at, page.to_vec())),
            }
        }
        self.runtime.block_on(self.volume.write_file(length, &runs)).map_err(io::Error::other)?;
        // A reader that evicts a page from redb's cache may have written it meanwhile.
        self.unsynced()
            .pages
            .retain(|at, page| pages.get(at).is_none_or(|written| written.as_ptr() != page.as_ptr()));
        Ok(())
    }
}
