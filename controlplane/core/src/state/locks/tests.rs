use xsan_formats::error::Code;
use xsan_formats::limits::FILE_LOCKS_MAX;
use xsan_formats::proto;

use super::table::nodes_of;
use super::*;
use crate::sample;
use crate::state::command::{
    Command, DeleteVolume, EndLockClaim, EndSnapshot, Fence, LockFile, NewSnapshots, Open, RollBack,
    SetPoolServer,
};

const VM: VolumeId = VolumeId(1);
const END: u64 = i64::MAX as u64;

/// A cluster of three nodes with xsan-pool on each host. The number of its run is ten times that of the node.
fn cluster() -> ClusterState {
    let mut state = sample::state(3, 3);
    for node in 1..=3 {
        apply(&mut state, server(node, u64::from(node) * 10, 0)).expect("no other run is registered");
    }
    state
}

fn server(node: u32, server: u64, replaces: u64) -> Command {
    Command::SetPoolServer(SetPoolServer { node, server, replaces })
}

fn apply(state: &mut ClusterState, command: Command) -> Result<Reply, Code> {
    match state.apply(&command).0 {
        Reply::Refused(refusal) => Err(refusal.code),
        reply => Ok(reply),
    }
}

/// Returns the nodes whose locks refuse the request.
fn lock(
    state: &mut ClusterState,
    (node, owner): (u32, u64),
    action: LockAction,
    (start, end): (u64, u64),
) -> Result<Vec<u32>, Code> {
    let (server, action) = (u64::from(node) * 10, action as i32);
    let request = proto::LockFileRequest { server, volume: VM.0, owner, start, end, action };
    match apply(state, Command::LockFile(LockFile { node, request: Some(request) }))? {
        Reply::Locks(locks) => Ok(nodes_of(&locks).into_iter().map(|node| node.0).collect()),
        reply => panic!("{reply:?}"),
    }
}

#[test]
fn a_second_guest_is_refused_on_every_host() {
    use LockAction::{Shared, TestExclusive, Unlock};
    let mut state = cluster();
    // QEMU locks byte 101 because it writes, and byte 201 because no other process may write.
    // Then it tests whether another process has locked the opposite byte.
    assert_eq!(lock(&mut state, (1, 7), Shared, (101, 101)), Ok(vec![]));
    assert_eq!(lock(&mut state, (1, 7), Shared, (201, 201)), Ok(vec![]));
    for (node, owner) in [(1, 8), (2, 8)] {
        assert_eq!(lock(&mut state, (node, owner), Shared, (101, 101)), Ok(vec![]));
        assert_eq!(lock(&mut state, (node, owner), TestExclusive, (201, 201)), Ok(vec![1]));
        assert_eq!(lock(&mut state, (node, owner), Unlock, (0, END)), Ok(vec![]));
    }
    assert_eq!(lock(&mut state, (1, 7), TestExclusive, (201, 201)), Ok(vec![]), "its own lock");
    assert_eq!(state.locks().nodes(VM), [NodeId(1)]);
    assert_eq!(ClusterState::from_image(state.image()).expect("a whole image"), state);
    assert_eq!(lock(&mut state, (1, 7), Unlock, (0, END)), Ok(vec![]));
    assert_eq!(lock(&mut state, (2, 8), TestExclusive, (201, 201)), Ok(vec![]));
    assert_eq!(state.locks().of(VM), []);
}

#[test]
fn only_locks_of_other_hosts_add_a_claim() {
    let mut state = cluster();
    assert_eq!(lock(&mut state, (1, 7), LockAction::Exclusive, (0, 9)), Ok(vec![]));
    assert_eq!(lock(&mut state, (1, 8), LockAction::Shared, (0, 9)), Ok(vec![1]));
    assert_eq!(state.locks().claims(), []);
    for _ in 0..2 {
        assert_eq!(lock(&mut state, (2, 8), LockAction::Shared, (0, 9)), Ok(vec![1]));
    }
    assert_eq!(state.locks().claims().len(), 1);
    assert!(state.awaits(state.version()));
    assert_eq!(ClusterState::from_image(state.image()).expect("a whole image"), state);
    let end = |granted| Command::EndLockClaim(EndLockClaim { volume: VM.0, nodes: vec![1], granted });
    state.apply(&end(false));
    assert_eq!((state.locks().nodes(VM), state.locks().claims().len()), (vec![NodeId(1)], 0));

    // The node was cut off, and has just attached the volume again.
    assert_eq!(lock(&mut state, (2, 8), LockAction::Shared, (0, 9)), Ok(vec![1]));
    let open = |node| {
        Command::Open(Open {
            volume: "vm".into(),
            node,
            incarnation: u64::from(node),
            owner: String::new(),
            is_local: false,
        })
    };
    state.apply(&open(1));
    state.apply(&end(true));
    assert_eq!(state.locks().nodes(VM), [NodeId(1)]);

    // Its attachment has ended.
    assert_eq!(lock(&mut state, (2, 8), LockAction::Shared, (0, 9)), Ok(vec![1]));
    let token = state.map().volumes[&VM].token_for(NodeId(1)).expect("it is attached");
    let before = state.locks().claims()[0].since;
    state.apply(&Command::Fence(Fence { volume: VM.0, nodes: vec![1], names: vec![token.0] }));
    assert!(state.locks().claims()[0].since > before, "every process must know that it has ended");
    state.apply(&end(true));
    assert_eq!((state.locks().of(VM), state.locks().claims().len()), (&[][..], 0));
}

#[test]
fn locks_end_with_the_server_the_node_and_the_volume() {
    let mut state = cluster();
    let share = |state: &mut ClusterState, node| lock(state, (node, 7), LockAction::Shared, (0, END));
    for node in 1..=3 {
        assert_eq!(share(&mut state, node), Ok(vec![]));
    }
    apply(&mut state, server(1, 10, 0)).expect("the same command again");
    assert_eq!(state.locks().nodes(VM).len(), 3);
    apply(&mut state, server(1, 11, 10)).expect("the next run");
    assert_eq!(state.locks().nodes(VM), [NodeId(2), NodeId(3)]);
    assert_eq!(share(&mut state, 1), Err(Code::PoolServerReplaced), "a late request of the earlier run");
    assert_eq!(apply(&mut state, server(1, 10, 0)), Err(Code::PoolServerReplaced));
    apply(&mut state, server(2, 0, 20)).expect("it has stopped");
    assert_eq!(share(&mut state, 2), Err(Code::PoolServerReplaced));
    assert_eq!(state.locks().nodes(VM), [NodeId(3)]);
    apply(&mut state, Command::DeleteVolume(DeleteVolume { volume: VM.0 })).expect("nobody has it open");
    assert_eq!(state.locks().count(), 0);
    assert_eq!(share(&mut state, 3), Err(Code::VolumeNotFound));
}

/// A guest whose host was cut off found its locks again, and wrote to the disk that had been rolled back.
#[test]
fn a_rollback_ends_the_locks() {
    let mut state = cluster();
    let snapshots = vec![(VM, "a".to_owned())];
    let new = NewSnapshots { snapshots, created_unix_ms: 0, request: 9, content_id: 0 };
    state.apply(&Command::BeginSnapshot(new.into()));
    state.apply(&Command::EndSnapshot(EndSnapshot { request: 9, taken: true }));
    assert_eq!(lock(&mut state, (1, 7), LockAction::Shared, (0, END)), Ok(vec![]));
    let snapshot = state.snapshots_of(VM).next().expect("it was taken").id;
    apply(&mut state, Command::RollBack(RollBack { snapshot: snapshot.0 }))
        .expect("no client has the volume open");
    assert_eq!(state.locks().count(), 0);
}

#[test]
fn locks_are_bounded_and_checked() {
    let mut state = cluster();
    assert_eq!(lock(&mut state, (1, 7), LockAction::Shared, (2, 1)), Err(Code::InvalidArgument));
    let byte = |at| proto::FileLock { node: 1, owner: 7, start: at * 2, end: at * 2, is_exclusive: false };
    state.locks.load(VM, (1..FILE_LOCKS_MAX as u64).map(byte).collect());
    assert_eq!(lock(&mut state, (1, 7), LockAction::Shared, (0, 0)), Ok(vec![]));
    assert_eq!(lock(&mut state, (2, 7), LockAction::Shared, (9, 9)), Err(Code::TooManyLocks));
    assert_eq!(lock(&mut state, (1, 7), LockAction::Shared, (1, 1)), Ok(vec![]), "it joins two locks");
    assert_eq!(lock(&mut state, (2, 7), LockAction::Shared, (9, 9)), Ok(vec![]));
}
