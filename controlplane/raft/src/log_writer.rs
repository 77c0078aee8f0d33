//! The thread that writes Raft's log, so that Raft does not wait for its disk.
//!
//! Driven by `log_store` alone.
//! Jobs are written in the order in which they were queued. Queued appends share one fdatasync.
//! Reason: a Raft task that waits for its disk neither sends nor answers heartbeats.
//! A leader whose disk blocks for longer than the election timeout would lose its leadership.
//!
//! Invariants
//! - An entry can be read as soon as it is queued: from `Tail` first, then from the database.
//! - An entry counts as acknowledged by this node only once it is on stable media.
//! - A purged entry can no longer be read, even if the database still holds it.
//! - Votes, truncations and snapshots block their caller until they are written. Nothing overtakes a vote.
//! - After a failed write, nothing more is written. So the log has no holes.
//! - The queue is bounded. Beyond `WAITING_BYTES_MAX`, Raft waits for its disk as if the disk had failed.
//!
//! Consequences
//! - Slow disks of a minority of the voters hardly delay the cluster.
//! - A follower answers heartbeats only after earlier entries are on stable media.
//! - Leases therefore still end while most disks hang.
//! - A leader may apply an entry that a quorum has and its own disk lacks.
//! - A process killed at that moment leaves the state in sled ahead of the log.
//! - The next start detects such a state with `LogStore::holds` and rebuilds it from snapshot and log.
//! - A restarted leader must not continue its term: `enable_leader_restore` in `handle` is off.
//!
//! Limits
//! - A vote is written before it is answered.
//! - A candidate waits for votes for a quarter of the election timeout: 250 ms by default.
//! - If the disks of a majority take longer to write a vote, no leader is elected until they recover.
//! - Slow disks need a longer `network.election_timeout`, or a faster disk for `data_dir`. `health` reports them.
//!
//! Rejected
//! - Longer leases: every fail-over would take longer.
//! - Non-durable redb transactions made durable by a later one: redb's only writer would wait for that flush.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use openraft::storage::IOFlushed;
use redb::{Database, Durability};

use super::log_store::{COMMITTED, LOG, META, PURGED, failed};
use super::{Entry, LogId, TypeConfig};

/// Enough for thousands of group changes.
/// The rest of the process uses less memory than this.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// A disk counts as slow only if this many flushes in a row were, all within `FLUSH_AGE_MAX`.
const FLUSHES_TIMED: usize = 5;
const FLUSH_AGE_MAX: Duration = Duration::from_secs(600);

/// A job with a transaction of its own.
/// It receives the database, or the error of the earlier write that stopped the log.
type Transaction = Box<dyn FnOnce(io::Result<&Database>) + Send>;

/// Index and encoded record of an entry.
pub type Record = (u64, Vec<u8>);

enum Job {
    Append {
        records: Vec<Record>,
        flushed: IOFlushed<TypeConfig>,
    },
    /// The encoded committed position. It becomes durable with the next durable transaction.
    Committed(Vec<u8>),
    /// Deletes all entries up to an index. Holds that index and the encoded position.
    Purge(Record),
    Run(Transaction),
}

/// The end of the log: entries that are queued, and that the database may lack.
#[derive(Debug, Default)]
pub struct Tail {
    /// In the order of the log.
    pub entries: VecDeque<Entry>,
    /// The last purged entry. Readers see no entry up to here.
    pub purged: Option<LogId>,
}

impl Tail {
    pub fn is_purged(&self, index: u64) -> bool {
        self.purged.is_some_and(|purged| index <= purged.index())
    }
}

#[derive(Debug, Default)]
struct Shared {
    tail: Mutex<Tail>,
    /// Total size of the queued records.
    waiting_bytes: AtomicUsize,
    /// The start and the duration of the last flushes.
    flushes: Mutex<VecDeque<(Instant, Duration)>>,
    busy: Busy,
}

/// Since when the thread works on its present jobs. Clones share the time, and do not keep the log open.
#[derive(Clone, Debug, Default)]
pub struct Busy(Arc<Mutex<Option<Instant>>>);

impl Busy {
    fn set(&self, since: Option<Instant>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = since;
    }

    /// The age of the write that has not ended.
    pub fn age(&self) -> Duration {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl Shared {
    fn timed<T>(&self, flush: impl FnOnce() -> T) -> T {
        let (started, result) = (Instant::now(), flush());
        let mut flushes = self.flushes.lock().unwrap_or_else(PoisonError::into_inner);
        flushes.push_front((started, started.elapsed()));
        flushes.truncate(FLUSHES_TIMED);
        result
    }

    fn tail(&self) -> MutexGuard<'_, Tail> {
        self.tail.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn drop_until(&self, last: u64) {
        let entries = &mut self.tail().entries;
        while entries.front().is_some_and(|entry| entry.log_id.index() <= last) {
            entries.pop_front();
        }
    }
}

fn bytes_of(records: &[Record]) -> usize {
    records.iter().map(|(_, record)| record.len()).sum()
}

/// The handle of the thread. Dropping it blocks until all queued jobs are written.
#[derive(Debug)]
pub struct LogWriter {
    /// `None` only while the handle is being dropped.
    jobs: Option<Sender<Job>>,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for LogWriter {
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the thread that writes Raft's log has panicked");
        }
    }
}

impl LogWriter {
    pub fn start(database: Arc<Database>) -> io::Result<Self> {
        let (jobs, queued) = mpsc::channel();
        let shared = Arc::new(Shared::default());
        let for_thread = Arc::clone(&shared);
        let thread = thread::Builder::new().name("raft-log".to_owned()).spawn(move || {
            WriterThread { database: &database, shared: &for_thread, failure: None }.run(&queued)
        })?;
        Ok(Self { jobs: Some(jobs), shared, thread: Some(thread) })
    }

    fn queue(&self, job: Job) -> io::Result<()> {
        let ended = || io::Error::other("the thread that writes Raft's log has ended");
        self.jobs.as_ref().ok_or_else(ended)?.send(job).map_err(|_| ended())
    }

    /// Queues entries and returns at once.
    /// `flushed` is called when the entries are on stable media.
    pub fn append(
        &self,
        entries: Vec<Entry>,
        records: Vec<Record>,
        flushed: IOFlushed<TypeConfig>,
    ) -> io::Result<()> {
        let bytes = bytes_of(&records);
        self.shared.tail().entries.extend(entries);
        let waiting = self.shared.waiting_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.queue(Job::Append { records, flushed })?;
        if waiting > WAITING_BYTES_MAX { self.run(|_| Ok(())) } else { Ok(()) }
    }

    /// Queues the deletion of all entries up to `last` and returns at once.
    /// Readers no longer see these entries.
    pub fn purge(&self, last: LogId, sealed: Vec<u8>) -> io::Result<()> {
        self.shared.tail().purged = Some(last);
        self.queue(Job::Purge((last.index(), sealed)))
    }

    pub fn committed(&self, sealed: Vec<u8>) -> io::Result<()> {
        self.queue(Job::Committed(sealed))
    }

    /// Runs `work` after all jobs that were queued earlier, and blocks until it has finished.
    ///
    /// # Errors
    /// The errors of `work`, or an earlier write to the log failed.
    pub fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Database) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (answer, answered) = mpsc::sync_channel(1);
        let transaction: Transaction = Box::new(move |database| {
            // The caller blocks until it has this reply, so the send succeeds.
            let _ = answer.send(database.and_then(work));
        });
        blocking(|| {
            self.queue(Job::Run(transaction))?;
            answered.recv().map_err(io::Error::other)?
        })
    }

    pub fn busy(&self) -> Busy {
        self.shared.busy.clone()
    }

    /// The shortest of the last flushes. `None`: there were too few lately.
    pub fn usual_flush(&self) -> Option<Duration> {
        let flushes = self.shared.flushes.lock().unwrap_or_else(PoisonError::into_inner);
        flushes.get(FLUSHES_TIMED - 1).filter(|(started, _)| started.elapsed() < FLUSH_AGE_MAX)?;
        flushes.iter().map(|(_, time)| *time).min()
    }

    /// The end of the log that the database may lack.
    /// Readers look here first: an entry that is missing here is in the database.
    pub fn tail(&self) -> MutexGuard<'_, Tail> {
        self.shared.tail()
    }
}

/// Runs work that waits for the disk or for a lock, or that takes long.
/// The runtime moves the other tasks of this thread to another thread first.
pub fn blocking<T>(work: impl FnOnce() -> T) -> T {
    use tokio::runtime::{Handle, RuntimeFlavor};
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// The jobs of one transaction.
#[derive(Default)]
struct Batch {
    records: Vec<Record>,
    flushed: Vec<IOFlushed<TypeConfig>>,
    committed: Option<Vec<u8>>,
    purged: Option<Record>,
}

impl Batch {
    /// Adds a job to the batch. A job that needs a transaction of its own is returned.
    fn add(&mut self, job: Job) -> Option<Transaction> {
        match job {
            Job::Append { records, flushed } => {
                self.records.extend(records);
                self.flushed.push(flushed);
            }
            Job::Committed(sealed) => self.committed = Some(sealed),
            Job::Purge(last) => self.purged = Some(last),
            Job::Run(transaction) => return Some(transaction),
        }
        None
    }

    fn commit(&self, database: &Database) -> io::Result<()> {
        let mut write = database.begin_write().map_err(failed)?;
        if self.records.is_empty() && self.purged.is_none() {
            // No flush: the next durable transaction writes it. Raft can find the committed position again.
            write.set_durability(Durability::None).map_err(failed)?;
        }
        {
            let mut log = write.open_table(LOG).map_err(failed)?;
            for (index, record) in &self.records {
                log.insert(index, record.as_slice()).map_err(failed)?;
            }
            let mut meta = write.open_table(META).map_err(failed)?;
            if let Some((last, sealed)) = &self.purged {
                log.retain_in::<u64, _>(..=*last, |_, _| false).map_err(failed)?;
                meta.insert(PURGED, sealed.as_slice()).map_err(failed)?;
            }
            if let Some(sealed) = &self.committed {
                meta.insert(COMMITTED, sealed.as_slice()).map_err(failed)?;
            }
        }
        write.commit().map_err(failed)
    }
}

/// The state of the writer thread.
struct WriterThread<'a> {
    database: &'a Database,
    shared: &'a Shared,
    /// The error of the first failed write. After it, nothing more is written.
    failure: Option<(io::ErrorKind, String)>,
}

impl WriterThread<'_> {
    fn run(mut self, jobs: &Receiver<Job>) {
        while let Ok(first) = jobs.recv() {
            self.shared.busy.set(Some(Instant::now()));
            let mut batch = Batch::default();
            let mut transaction = batch.add(first);
            while transaction.is_none()
                && let Ok(job) = jobs.try_recv()
            {
                transaction = batch.add(job);
            }
            self.write(batch);
            if let Some(transaction) = transaction {
                self.shared.timed(|| transaction(self.usable().map(|()| self.database)));
            }
            self.shared.busy.set(None);
        }
    }

    fn usable(&self) -> io::Result<()> {
        match &self.failure {
            None => Ok(()),
            Some((kind, message)) => Err(io::Error::new(*kind, message.clone())),
        }
    }

    fn write(&mut self, batch: Batch) {
        if batch.flushed.is_empty() && batch.committed.is_none() && batch.purged.is_none() {
            return;
        }
        let commit = || self.usable().and_then(|()| batch.commit(self.database));
        if let Err(error) = if batch.records.is_empty() { commit() } else { self.shared.timed(commit) } {
            self.failure = Some((error.kind(), error.to_string()));
        } else if let Some((last, _)) = batch.records.last() {
            self.shared.drop_until(*last);
        }
        self.shared.waiting_bytes.fetch_sub(bytes_of(&batch.records), Ordering::Relaxed);
        for flushed in batch.flushed {
            flushed.io_completed(self.usable());
        }
    }
}

#[cfg(test)]
mod tests;
