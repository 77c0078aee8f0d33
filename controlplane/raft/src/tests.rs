use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use openraft::entry::RaftEntry;
use openraft::network::RPCOption;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::vote::RaftLeaderId;
use openraft::{
    EntryPayload, Membership, RaftLogReader, RaftNetworkFactory, RaftNetworkV2, RaftSnapshotBuilder,
    StorageError, StorageHelper,
};
use xsan_control_core::leader::CHANGES_MAX;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{GroupChange, NewNode, Reply};
use xsan_control_core::timing::RaftTiming;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{BootId, ClusterId, Epoch, GroupId, Incarnation, NodeId, StoreId};
use xsan_protocol::limits::REPLICAS_MAX;
use xsan_protocol::map::Member;
use xsan_protocol::proto;

use super::channels::Channels;
use super::handle::RaftHandle;
use super::log_store::{LogStore, RaftIdentity};
use super::network::{APPEND_WAIT, BATCH_BYTES_MAX, COMMAND_BYTES_MAX, Network, SnapshotHead};
use super::sample::open;
use super::state_machine::StateMachine;
use super::*;

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, tempfile::TempDir> for Builder {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let (log, machine) = open(directory.path());
        Ok((directory, log, machine))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openrafts_storage_suite_passes() {
    Suite::test_all(Builder).await.expect("every case passes");
}

fn command(index: u64, name: &str) -> Entry {
    let new = NewNode {
        cluster_id: "c1".into(),
        name: name.into(),
        address: "127.0.0.1".parse().expect("an address"),
        control_port: 8080,
        failure_domain: String::new(),
        instance: index,
        founder: index == 1,
        feature_level: FeatureLevel::HIGHEST,
    };
    Entry::new(LogId::new_term_index(1, index), EntryPayload::Normal(Command::AddNode(new.into())))
}

/// Regression: all entries that a follower lacked were sent in one message.
/// A message that was too large or too slow was sent again forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_gets_as_many_entries_as_fit_into_a_message() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (mut log, _machine) = open(directory.path());
    let small = "x".repeat(BATCH_BYTES_MAX / 3);
    let large = "x".repeat(BATCH_BYTES_MAX);
    let names = [&small, &small, &small, &large, &small];
    let entries: Vec<Entry> = (1..).zip(names).map(|(index, name)| command(index, name)).collect();
    log.blocking_append(entries.clone()).await.expect("the entries are written");
    let mut sent = async |start| {
        let entries = log.limited_get_log_entries(start, 6).await.expect("the entries exist");
        entries.iter().map(|entry| entry.log_id.index()).collect::<Vec<_>>()
    };
    assert_eq!(sent(1).await, [1, 2], "three entries with their encoding are too large");
    assert_eq!(sent(3).await, [3]);
    assert_eq!(sent(4).await, [4], "at least one entry is sent");
    assert_eq!(sent(5).await, [5]);
    assert_eq!(log.try_get_log_entries(1..6).await.expect("the entries exist").len(), 5);
}

mod timed {
    use super::*;

    /// Regression: sending entries timed out as early as a heartbeat.
    /// The entries were sent again together with newer ones, and never arrived at a follower on a busy host.
    /// That node then kept using an old map.
    #[tokio::test]
    async fn entries_have_a_longer_deadline_than_heartbeats() {
        // This listener accepts connections and never answers.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = silent.local_addr().expect("the socket is bound").to_string();
        let (_, in_use) = tokio::sync::watch::channel(());
        let mut network = Network {
            campaigns: crate::campaigns::Campaigns::new(xsan_control_core::timing::RaftTiming::new(
                std::time::Duration::ZERO,
            )),
            switches: super::standing::Switches::new(false),
            node: 1,
            channels: Channels::new(&ClusterId::default()),
            in_use,
        };
        let mut peer = network.new_client(2, &BasicNode { addr: address }).await;
        let heartbeat = Duration::from_millis(100);
        let mut wait = async |entries| {
            let vote = encoding::vote(&proto::VoteRecord { term: 1, node: 1, committed: true });
            let request = AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit: None };
            let began = Instant::now();
            peer.append_entries(request, RPCOption::new(heartbeat))
                .await
                .expect_err("the peer never answers");
            began.elapsed()
        };
        assert!(wait(Vec::new()).await < APPEND_WAIT / 2);
        assert!(wait(vec![command(1, "a")]).await >= APPEND_WAIT);
    }
}

/// Regression: a node name of some megabytes was written to the log unchecked.
/// No message to the other nodes could hold that entry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_too_large_for_a_message_is_refused_before_it_is_logged() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (log, machine) = open(directory.path());
    let timing = RaftTiming::new(Duration::from_millis(400));
    let handle = RaftHandle::start(
        NodeId(1),
        &ClusterId::default(),
        log,
        machine,
        timing,
        Channels::new(&ClusterId::default()),
    )
    .await
    .expect("Raft starts");
    handle.found_cluster("127.0.0.1:1").await.expect("an empty log");
    let propose = async |name: String| {
        let EntryPayload::Normal(command) = command(1, &name).payload else {
            unreachable!("the entry is a command")
        };
        handle.propose(command).await
    };
    let refused = propose("x".repeat(COMMAND_BYTES_MAX)).await.expect_err("the command is too large");
    assert_eq!(refused.code(), Code::InvalidArgument);
    let last = handle.metrics().last_log_index;
    assert!(propose("y".repeat(COMMAND_BYTES_MAX)).await.is_err());
    assert_eq!(handle.metrics().last_log_index, last, "the command is not in the log");
    assert_eq!(propose("node-1".to_owned()).await, Ok(Reply::Node(NodeId(1))));
    handle.shutdown().await;
}

/// Tasks wait for these events. They do not ask for them again and again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_learn_of_the_election_and_of_the_end_of_raft() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (log, machine) = open(directory.path());
    let (cluster, timing) = (ClusterId::default(), RaftTiming::new(Duration::from_millis(400)));
    let started = RaftHandle::start(NodeId(1), &cluster, log, machine, timing, Channels::new(&cluster));
    let handle = started.await.expect("Raft starts");
    let mut role = handle.watch_role();
    assert!(!role.leads(), "the cluster is not founded yet");
    handle.found_cluster("127.0.0.1:1").await.expect("an empty log");
    let elected = tokio::time::timeout(Duration::from_secs(20), handle.wait_until_leader(&mut role));
    elected.await.expect("the only voter is elected");
    assert!(role.leads());
    let stopped = tokio::time::timeout(Duration::from_secs(20), handle.stopped());
    let (ended, ()) = tokio::join!(stopped, handle.shutdown());
    ended.expect("the end of Raft is noticed");
}

fn membership(index: u64) -> Entry {
    let peer = BasicNode { addr: "127.0.0.1:1".into() };
    let membership = Membership::new(
        vec![BTreeSet::from([1])],
        [(1, peer)].into_iter().collect::<std::collections::BTreeMap<_, _>>(),
    );
    let payload = EntryPayload::Membership(membership.expect("one voter, one peer"));
    Entry::new(LogId::new_term_index(1, index), payload)
}

/// Appends entries to the log, commits and applies them.
async fn run(log: &mut LogStore, machine: &mut StateMachine, entries: Vec<Entry>) {
    let last = entries.last().map(|entry| entry.log_id);
    log.blocking_append(entries.clone()).await.expect("the disk works");
    log.save_committed(last).await.expect("the disk works");
    let items = entries.into_iter().map(|entry| Ok((entry, None)));
    machine.apply(futures::stream::iter(items)).await.expect("the disk works");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_and_state_survive_a_restart() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let vote = Vote { leader_id: openraft::alias::LeaderIdOf::<TypeConfig>::new(3, 2), committed: true };
    let identity = RaftIdentity { instance: 77, node: 2 };
    let state = {
        let (mut log, mut machine) = open(directory.path());
        log.save_vote(&vote).await.expect("saved");
        log.save_identity(identity).expect("saved");
        run(&mut log, &mut machine, vec![membership(0), command(1, "a"), command(2, "b")]).await;
        machine.watch().borrow().clone()
    };
    let (mut log, mut machine) = open(directory.path());
    assert_eq!(log.read_vote().await.expect("readable"), Some(vote));
    assert_eq!(log.read_identity().expect("readable"), Some(identity));
    assert_eq!(log.try_get_log_entries(..).await.expect("readable").len(), 3);
    let (applied, stored) = machine.applied_state().await.expect("readable");
    assert_eq!(applied, Some(LogId::new_term_index(1, 2)));
    assert_eq!(stored.voter_ids().collect::<Vec<_>>(), [1]);
    assert_eq!(*machine.watch().borrow(), state);
}

/// Restarts through the start-up code of openraft, as a process does. Returns the state.
async fn restart(directory: &Path) -> std::sync::Arc<ClusterState> {
    let (mut log, mut machine) = open(directory);
    StorageHelper::new(&mut log, &mut machine).with_id(1).get_initial_state().await.expect("Raft starts");
    machine.watch().borrow().clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_or_damaged_sled_is_rebuilt_from_snapshot_and_log() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let sled_path = directory.path().join("state.sled");
    let state = {
        let (mut log, mut machine) = open(directory.path());
        run(&mut log, &mut machine, vec![membership(0), command(1, "a"), command(2, "b")]).await;
        let snapshot = machine.get_snapshot_builder().await.build_snapshot().await.expect("built");
        log.purge(snapshot.meta.last_log_id.expect("two were applied")).await.expect("purged");
        run(&mut log, &mut machine, vec![command(3, "c")]).await;
        machine.watch().borrow().clone()
    };
    assert_eq!(state.map().nodes.len(), 3);

    std::fs::remove_dir_all(&sled_path).expect("the directory exists");
    assert_eq!(restart(directory.path()).await, state, "from snapshot and log");

    {
        let database = sled::open(&sled_path).expect("sled opens the directory");
        database
            .remove(xsan_control_core::state::image::Key::Node(xsan_protocol::ids::NodeId(2)).encode())
            .expect("removed");
    }
    assert_eq!(restart(directory.path()).await, state, "a missing record is detected");

    std::fs::remove_dir_all(&sled_path).expect("the directory exists");
    std::fs::write(&sled_path, b"not a directory").expect("writable");
    std::fs::remove_file(&sled_path).expect("writable");
    std::fs::create_dir(&sled_path).expect("writable");
    std::fs::write(sled_path.join("conf"), b"garbage").expect("writable");
    assert_eq!(restart(directory.path()).await, state, "a state that does not open is replaced");
}

/// Reads the files of sled, so that the test can write them back after each damage.
fn read_files(path: &Path) -> Vec<(std::path::PathBuf, Vec<u8>)> {
    let entries =
        std::fs::read_dir(path).expect("the directory exists").map(|entry| entry.expect("readable").path());
    entries
        .filter(|path| path.is_file())
        .map(|path| (path.clone(), std::fs::read(path).expect("readable")))
        .collect()
}

/// For every damaged place, the node recovers its state.
/// It loads the state from sled, or rebuilds it from snapshot and log at the next start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_state_survives_damage_at_any_place_of_its_files() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let sled_path = directory.path().join("state.sled");
    let state = {
        let (mut log, mut machine) = open(directory.path());
        run(&mut log, &mut machine, vec![membership(0), command(1, "a"), command(2, "b")]).await;
        machine.watch().borrow().clone()
    };
    let whole = read_files(&sled_path);
    for (file, content) in whole.iter().filter(|(_, content)| !content.is_empty()) {
        for place in 0..16 {
            let at = content.len() * place / 16;
            let mut damaged = content.clone();
            if place % 3 == 2 {
                damaged.truncate(at);
            } else {
                damaged[at..].iter_mut().take(9).for_each(|byte| *byte ^= 0xff);
            }
            std::fs::remove_dir_all(&sled_path).expect("the directory exists");
            std::fs::create_dir(&sled_path).expect("writable");
            whole.iter().for_each(|(file, content)| std::fs::write(file, content).expect("writable"));
            std::fs::write(file, &damaged).expect("writable");
            // sled may panic, which ends a real process. The next process must not fail in the same way.
            let log = LogStore::open(&directory.path().join("raft.redb")).expect("the log is intact");
            let opened = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                StateMachine::open(&sled_path, log).expect("a state that does not open is replaced")
            }));
            drop(opened);
            assert_eq!(restart(directory.path()).await, state, "place {place} of {}", file.display());
        }
    }
}

/// Regression: release builds abort when sled panics, so that process could not replace the damaged files.
/// Each restart failed in the same way.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_whose_process_panicked_is_not_opened_again() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let sled_path = directory.path().join("state.sled");
    let state = {
        let (mut log, mut machine) = open(directory.path());
        run(&mut log, &mut machine, vec![membership(0), command(1, "a"), command(2, "b")]).await;
        machine.watch().borrow().clone()
    };
    let witness = sled_path.join("witness");
    std::fs::write(&witness, "").expect("writable");
    assert_eq!(restart(directory.path()).await, state);
    assert!(witness.exists(), "a state that was closed cleanly is kept");
    state_machine::suspect(&sled_path).expect("writable");
    assert_eq!(restart(directory.path()).await, state);
    assert!(!witness.exists(), "the state was replaced");
}

/// Regression: a sender that gave up in the middle of a snapshot looked as if it had sent all of it.
/// The receiver saved the incomplete snapshot and loaded it at every start, or no longer started.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incomplete_snapshot_is_neither_installed_nor_saved() {
    let (ahead, behind) =
        (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let entries = || vec![membership(0), command(1, "a"), command(2, "b")];
    let (mut log, mut machine) = open(ahead.path());
    run(&mut log, &mut machine, entries()).await;
    let snapshot = machine.get_snapshot_builder().await.build_snapshot().await.expect("built");
    let vote = encoding::vote(&proto::VoteRecord { term: 1, node: 1, committed: true });
    let head = || SnapshotHead::new(vote, snapshot.meta.clone(), &snapshot.snapshot);
    for length in 0..snapshot.snapshot.len() {
        let cut = snapshot.snapshot[..length].to_vec();
        service::snapshot(head(), cut).expect_err("the snapshot is incomplete");
    }
    assert!(service::snapshot(head(), snapshot.snapshot.clone()).is_ok());
    let empty = SnapshotHead::new(vote, snapshot.meta.clone(), &[]);
    service::snapshot(empty, Vec::new()).expect_err("the data is complete, but holds no state");

    let (mut log, mut machine) = open(behind.path());
    run(&mut log, &mut machine, entries().drain(..2).collect()).await;
    machine.install_snapshot(&snapshot.meta, Vec::new()).await.expect_err("no state");
    assert!(machine.get_current_snapshot().await.expect("readable").is_none());
}

/// Regression: an older snapshot replaced a newer one.
/// 1. A snapshot was being built.
/// 2. A newer snapshot was installed, and the log was purged up to it.
/// 3. The older snapshot was saved last and replaced the newer one.
///
/// The entries between the two snapshots were lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_is_finished_late_does_not_replace_a_newer_one() {
    let (ahead, behind) =
        (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let entries = || vec![membership(0), command(1, "a"), command(2, "b"), command(3, "c")];
    let (mut log, mut machine) = open(ahead.path());
    run(&mut log, &mut machine, entries()).await;
    let newer = machine.get_snapshot_builder().await.build_snapshot().await.expect("built");

    let (mut log, mut machine) = open(behind.path());
    run(&mut log, &mut machine, entries().drain(..2).collect()).await;
    let mut late = machine.get_snapshot_builder().await;
    machine.install_snapshot(&newer.meta, newer.snapshot).await.expect("installed");
    late.build_snapshot().await.expect("built");
    let kept = machine.get_current_snapshot().await.expect("readable").expect("there is one");
    assert_eq!(kept.meta, newer.meta);
    // A snapshot with the same index is written again. That repairs a damaged one.
    machine.get_snapshot_builder().await.build_snapshot().await.expect("built");
    assert_eq!(log.read_snapshot().expect("readable").and_then(|s| s.last).map(|last| last.index), Some(3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_ahead_of_its_log_is_rebuilt() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    {
        let (mut log, mut machine) = open(directory.path());
        run(&mut log, &mut machine, vec![membership(0), command(1, "a"), command(2, "b")]).await;
        log.truncate_after(Some(LogId::new_term_index(1, 1))).await.expect("truncated");
        log.save_committed(Some(LogId::new_term_index(1, 1))).await.expect("saved");
    }
    assert_eq!(restart(directory.path()).await.map().nodes.len(), 1);
}

/// The first release knows no feature level.
/// It would drop unknown fields and continue without them, so it must refuse the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_the_second_feature_level_on_the_first_release_refuses_the_log() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (mut log, mut machine) = open(directory.path());
    log.save_identity(RaftIdentity { instance: 77, node: 1 }).expect("saved");
    let format =
        |log: &LogStore| log.format_of_identity().expect("readable").expect("the identity was saved");
    assert_eq!(format(&log), encoding::FORMAT);
    run(&mut log, &mut machine, vec![membership(0), command(1, "a")]).await;
    assert_eq!(
        machine.watch().borrow().feature_level(),
        FeatureLevel::HIGHEST,
        "the founder runs this release"
    );
    assert_ne!(format(&log), encoding::FORMAT);
    assert!(log.read_identity().expect("this release reads it").is_some());
}

#[test]
fn a_log_of_an_unknown_feature_level_is_refused() {
    let sealed = encoding::seal_with_level(&proto::NodeRecord::default(), FeatureLevel::from_message(200));
    let refused = encoding::unseal_with_level::<proto::NodeRecord>(&sealed).map(drop);
    assert_eq!(refused.map_err(|error| error.code()), Err(Code::ReleaseTooOld));
}

#[test]
fn the_largest_change_of_groups_fits_into_a_command() {
    let member = Member {
        node: NodeId(1000),
        store: StoreId(u64::MAX),
        incarnation: Incarnation(u64::MAX),
        boot_id: BootId(u64::MAX),
        learner: true,
        damaged: true,
    };
    let members = vec![member; REPLICAS_MAX + 2];
    let change = GroupChange {
        group: GroupId(u32::MAX),
        expected: Epoch(u32::MAX),
        primary: Some(member.node),
        members,
        settle: true,
    };
    let command = Command::ReconfigureGroups(std::iter::repeat_n(change, CHANGES_MAX).collect());
    assert!(command.encoded_len() <= COMMAND_BYTES_MAX, "{}", command.encoded_len());
}
