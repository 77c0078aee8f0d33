use std::io;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use openraft::alias::LeaderIdOf;
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, RaftLogReader};
use redb::backends::InMemoryBackend;
use redb::{Database, StorageBackend};
use tokio::sync::oneshot;
use xsan_control_core::state::command::{Command, NewNode};
use xsan_protocol::feature::FeatureLevel;

use super::WAITING_BYTES_MAX;
use crate::log_store::LogStore;
use crate::{Entry, LogId, TypeConfig, Vote};

const HANG_MAX: Duration = Duration::from_secs(10);
/// Time for a task to finish if it wrongly does not block.
const BLOCK_CHECK: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum FlushMode {
    #[default]
    Works,
    /// Every flush blocks.
    Hangs,
    Fails,
}

#[derive(Debug, Default)]
struct State {
    mode: FlushMode,
    flushes: u64,
    waiting: u64,
}

/// A disk in memory. The test sets whether its flushes work, hang or fail.
#[derive(Clone, Debug, Default)]
struct Disk {
    media: Arc<InMemoryBackend>,
    state: Arc<(Mutex<State>, Condvar)>,
}

impl Disk {
    fn log(&self) -> LogStore {
        LogStore::of(Database::builder().create_with_backend(self.clone()).expect("an empty disk"))
            .expect("the disk works")
    }

    fn set_mode(&self, mode: FlushMode) {
        self.state.0.lock().expect("no panic").mode = mode;
        self.state.1.notify_all();
    }

    /// Returns once a flush hangs.
    fn wait_hanging(&self) {
        let (state, changed) = &*self.state;
        let waits =
            changed.wait_timeout_while(state.lock().expect("no panic"), HANG_MAX, |state| state.waiting == 0);
        assert!(!waits.expect("no panic").1.timed_out(), "no flush started");
    }

    fn flushes(&self) -> u64 {
        self.state.0.lock().expect("no panic").flushes
    }
}

impl StorageBackend for Disk {
    fn len(&self) -> io::Result<u64> {
        self.media.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.media.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.media.set_len(len)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.media.write(offset, data)
    }

    fn sync_data(&self) -> io::Result<()> {
        let (state, changed) = &*self.state;
        let mut state = state.lock().expect("no panic");
        state.waiting += 1;
        changed.notify_all();
        // A failing test must not block forever on its own disk.
        state = changed
            .wait_timeout_while(state, HANG_MAX, |state| state.mode == FlushMode::Hangs)
            .expect("no panic")
            .0;
        state.waiting -= 1;
        state.flushes += 1;
        if state.mode != FlushMode::Works { Err(io::Error::other("the disk is broken")) } else { Ok(()) }
    }
}

fn vote() -> Vote {
    Vote { leader_id: LeaderIdOf::<TypeConfig>::new(3, 2), committed: false }
}

fn id(index: u64) -> LogId {
    LogId::new_term_index(1, index)
}

async fn append(log: &mut LogStore, index: u64) -> oneshot::Receiver<Result<(), io::Error>> {
    append_entry(log, Entry::new(id(index), EntryPayload::Blank)).await
}

async fn append_entry(log: &mut LogStore, entry: Entry) -> oneshot::Receiver<Result<(), io::Error>> {
    let (done, flushed) = TypeConfig::oneshot();
    log.append([entry], IOFlushed::<TypeConfig>::signal(done)).await.expect("queued");
    flushed
}

async fn indexes(log: &mut LogStore) -> Vec<u64> {
    let entries = log.try_get_log_entries(..).await.expect("readable");
    entries.iter().map(|entry| entry.log_id.index()).collect()
}

/// Regression: a disk that hung for longer than the election timeout cost the leader its leadership.
/// Raft sent and answered no heartbeat while it waited for its log.
/// Each new leader then wrote an entry and waited as well.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_goes_on_while_the_disk_hangs() {
    let disk = Disk::default();
    let mut log = disk.log();
    disk.set_mode(FlushMode::Hangs);
    let mut first = append(&mut log, 0).await;
    disk.wait_hanging();
    let before = disk.flushes();
    let mut others = Vec::new();
    for index in 1..=9 {
        others.push(append(&mut log, index).await);
        log.save_committed(Some(id(index - 1))).await.expect("queued");
    }
    assert_eq!(indexes(&mut log).await, (0..=9).collect::<Vec<_>>());
    assert_eq!(log.try_get_log_entries(3..5).await.expect("readable").len(), 2);
    let last = log.get_log_state().await.expect("readable").last_log_id;
    assert_eq!(last, Some(id(9)));
    for flushed in others.iter_mut().chain([&mut first]) {
        assert!(flushed.try_recv().is_err(), "no entry is on stable media");
    }

    disk.set_mode(FlushMode::Works);
    for flushed in others.into_iter().chain([first]) {
        flushed.await.expect("reported").expect("the disk works");
    }
    assert_eq!(disk.flushes() - before, 2, "the queued entries shared one flush");
    assert_eq!(indexes(&mut log).await, (0..=9).collect::<Vec<_>>());
    drop(log);
    let mut log = disk.log();
    assert_eq!(indexes(&mut log).await, (0..=9).collect::<Vec<_>>());
    assert_eq!(log.read_committed().await.expect("readable"), Some(id(8)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn votes_and_truncations_are_written_after_earlier_appends() {
    let disk = Disk::default();
    let mut log = disk.log();
    disk.set_mode(FlushMode::Hangs);
    let mut flushed = Vec::new();
    for index in 0..4 {
        flushed.push(append(&mut log, index).await);
    }
    disk.wait_hanging();
    let mut voter = log.clone();
    let ends = tokio::spawn(async move {
        voter.save_vote(&vote()).await?;
        voter.truncate_after(Some(id(1))).await
    });
    tokio::time::sleep(BLOCK_CHECK).await;
    assert!(!ends.is_finished(), "an acknowledged vote must be on stable media");
    assert_eq!(indexes(&mut log).await, [0, 1, 2, 3]);
    disk.set_mode(FlushMode::Works);
    ends.await.expect("no panic").expect("the disk works");
    for flushed in &mut flushed {
        flushed.try_recv().expect("reported before").expect("the disk works");
    }
    assert_eq!(indexes(&mut log).await, [0, 1]);
    append(&mut log, 2).await.await.expect("reported").expect("the disk works");
    drop(log);
    let mut log = disk.log();
    assert_eq!(indexes(&mut log).await, [0, 1, 2]);
    assert_eq!(log.read_vote().await.expect("readable"), Some(vote()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn purged_entries_disappear_at_once_and_do_not_return() {
    let disk = Disk::default();
    let mut log = disk.log();
    for index in 0..4 {
        append(&mut log, index).await.await.expect("reported").expect("the disk works");
    }
    disk.set_mode(FlushMode::Hangs);
    let mut flushed = append(&mut log, 4).await;
    disk.wait_hanging();
    let behind = append(&mut log, 5).await;
    log.purge(id(2)).await.expect("queued");
    assert_eq!(indexes(&mut log).await, [3, 4, 5]);
    assert_eq!(log.try_get_log_entries(1..4).await.expect("readable").len(), 1);
    let state = log.get_log_state().await.expect("readable");
    assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(id(2)), Some(id(5))));
    // A leader may purge an entry that its own disk still lacks: its followers have it.
    log.purge(id(5)).await.expect("queued");
    assert!(indexes(&mut log).await.is_empty());
    assert!(flushed.try_recv().is_err(), "no entry is on stable media");
    disk.set_mode(FlushMode::Works);
    behind.await.expect("reported").expect("the disk works");
    append(&mut log, 6).await.await.expect("reported").expect("the disk works");
    drop(log);
    let mut log = disk.log();
    assert_eq!(indexes(&mut log).await, [6]);
    let state = log.get_log_state().await.expect("readable");
    assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(id(5)), Some(id(6))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_queue_is_bounded() {
    let disk = Disk::default();
    let mut log = disk.log();
    disk.set_mode(FlushMode::Hangs);
    let large = |index| {
        let new = NewNode {
            cluster_id: "c1".into(),
            name: "x".repeat(WAITING_BYTES_MAX / 4),
            address: "127.0.0.1".parse().expect("an address"),
            control_port: 1,
            failure_domain: String::new(),
            instance: 1,
            founder: false,
            feature_level: FeatureLevel::HIGHEST,
        };
        Entry::new(id(index), EntryPayload::Normal(Command::AddNode(new.into())))
    };
    for index in 0..3 {
        drop(append_entry(&mut log, large(index)).await);
    }
    let mut another = log.clone();
    let last = tokio::spawn(async move { drop(append_entry(&mut another, large(3)).await) });
    disk.wait_hanging();
    tokio::time::sleep(BLOCK_CHECK).await;
    assert!(!last.is_finished(), "Raft waits for its disk");
    disk.set_mode(FlushMode::Works);
    last.await.expect("no panic");
    drop(log);
    assert_eq!(indexes(&mut disk.log()).await, [0, 1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_failure_nothing_more_is_written() {
    let disk = Disk::default();
    let mut log = disk.log();
    append(&mut log, 0).await.await.expect("reported").expect("the disk works");
    disk.set_mode(FlushMode::Hangs);
    let failed = append(&mut log, 1).await;
    disk.wait_hanging();
    let behind = append(&mut log, 2).await;
    disk.set_mode(FlushMode::Fails);
    failed.await.expect("reported").expect_err("the disk is broken");
    behind.await.expect("reported").expect_err("the log would have a hole");
    disk.set_mode(FlushMode::Works);
    append(&mut log, 3).await.await.expect("reported").expect_err("the log would have a hole");
    log.save_vote(&vote()).await.expect_err("nothing is written after a failure");
    drop(log);
    let found = indexes(&mut disk.log()).await;
    assert!(found == [0] || found == [0, 1], "{found:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_several_slow_flushes_in_a_row_make_a_disk_slow() {
    const SLOW: Duration = Duration::from_millis(20);
    let disk = Disk::default();
    let mut log = disk.log();
    for index in 0..5 {
        assert_eq!(log.usual_flush(), None);
        disk.set_mode(FlushMode::Hangs);
        let flushed = append(&mut log, index).await;
        disk.wait_hanging();
        tokio::time::sleep(SLOW).await;
        disk.set_mode(FlushMode::Works);
        flushed.await.expect("it is answered").expect("the disk works");
    }
    assert!(log.usual_flush() >= Some(SLOW));
}
