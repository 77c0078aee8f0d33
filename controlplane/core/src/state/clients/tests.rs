//! After a restart of its node, the volume of an idle NBD client could be rolled back or deleted under it.

use xsan_formats::error::Code;
use xsan_formats::map::Access;
use xsan_formats::proto::command::{BeginTask, ReportTask};
use xsan_formats::proto::{ReportTaskRequest, Task, TaskKind};

use super::*;
use crate::sample;
use crate::state::command::{
    Command, DeleteVolume, Detach, EndOpen, EndSnapshot, Fence, NewSnapshots, Open, RenameVolume,
    ResizeVolume, RollBack, SetAccess, TakeOver,
};

const VM: VolumeId = VolumeId(1);

fn code(state: &mut ClusterState, command: &Command) -> Option<Code> {
    let reply = state.apply(command).0;
    assert_eq!(ClusterState::from_image(state.image()).as_ref(), Ok(&*state));
    if let Reply::Refused(refusal) = reply { Some(refusal.code) } else { None }
}

fn client(node: u32, owner: &str, run: u64) -> VolumeClient {
    VolumeClient { node, owner: owner.into(), pid: run as u32, run, ..Default::default() }
}

fn token(state: &ClusterState, node: u32) -> u32 {
    state.map().volumes[&VM].token_for(NodeId(node)).expect("it is attached").0
}

fn connect(state: &mut ClusterState, client: &VolumeClient) -> Option<Code> {
    let (node, owner) = (client.node, client.owner.clone());
    state.apply(&Command::Open(Open {
        volume: "vm".into(),
        node,
        incarnation: node.into(),
        owner: owner.clone(),
        is_local: false,
    }));
    state.apply(&Command::EndOpen(EndOpen { volume: VM.0, node, owner, granted: true }));
    let client = Some(VolumeClient { token: token(state, node), ..client.clone() });
    code(state, &Command::AddClient(ClientOfVolume { volume: VM.0, client }))
}

fn stop_node(state: &mut ClusterState, node: u32) {
    let names = vec![token(state, node)];
    state.apply(&Command::Fence(Fence { volume: VM.0, nodes: vec![node], names }));
}

fn take_over(state: &mut ClusterState) {
    state.apply(&Command::TakeOver(TakeOver { volume: VM.0, owner: String::new() }));
    state.apply(&Command::EndOpen(EndOpen { volume: VM.0, node: 0, owner: String::new(), granted: true }));
}

fn exclusive() -> Command {
    Command::SetAccess(SetAccess { volume: VM.0, access: Access::Exclusive.to_message() })
}

fn with_snapshot() -> ClusterState {
    let mut state = sample::state(3, 3);
    let new =
        NewSnapshots { snapshots: vec![(VM, "a".into())], created_unix_ms: 1, request: 7, content_id: 0 };
    state.apply(&Command::BeginSnapshot(new.into()));
    state.apply(&Command::EndSnapshot(EndSnapshot { request: 7, taken: true }));
    state
}

const ROLL_BACK: Command = Command::RollBack(RollBack { snapshot: 2 });

#[test]
fn an_absent_client_refuses_each_change_and_is_outdated_by_it_after_a_takeover() {
    let import = Task { kind: TaskKind::Import.into(), volume: VM.0, request: 9, ..Default::default() };
    for change in [
        ROLL_BACK,
        Command::DeleteVolume(DeleteVolume { volume: VM.0 }),
        Command::ResizeVolume(ResizeVolume { name: "vm".into(), size_bytes: 4096, allow_shrink: true }),
        Command::RenameVolume(RenameVolume { volume: VM.0, name: "old".into() }),
        Command::BeginTask(BeginTask { task: Some(import), ..Default::default() }),
    ] {
        let mut state = if change == ROLL_BACK { with_snapshot() } else { sample::state(3, 3) };
        let web = client(1, "10.0.0.7", 0);
        connect(&mut state, &web);
        stop_node(&mut state, 1);
        // Another host reads the volume meanwhile.
        connect(&mut state, &client(1, "10.0.0.8", 0));
        sample::close(&mut state, "vm", 1);
        assert_eq!(code(&mut state, &change), Some(Code::VolumeAttached), "{change}");
        assert_eq!(code(&mut state, &exclusive()), Some(Code::VolumeAttached));
        take_over(&mut state);
        assert_eq!(state.check_not_outdated("vm", &web), Ok(()), "the content is the same so far");
        assert_eq!(code(&mut state, &change), None, "{change}");
        if let Some(task) = state.tasks().all().first().map(|task| task.number) {
            let report = Some(ReportTaskRequest { task, writes: true, ..Default::default() });
            state.apply(&Command::ReportTask(ReportTask { report, unix_ms: 1 }));
        }
        assert!(state.check_not_outdated("vm", &web).is_err(), "{change}");
        for other in [client(2, "10.0.0.7", 0), client(1, "10.0.0.8", 0)] {
            assert_eq!(state.check_not_outdated("vm", &other), Ok(()));
        }
    }
}

#[test]
fn the_next_takeover_admits_an_outdated_client() {
    let (mut state, web) = (with_snapshot(), client(1, "10.0.0.7", 0));
    connect(&mut state, &web);
    // The node is marked out, which needs no operator.
    let name = token(&state, 1);
    state.apply(&Command::Detach(Detach { volume: VM.0, node: 1, incarnation: 1, name, is_forced: true }));
    assert_eq!(code(&mut state, &ROLL_BACK), None);
    assert_eq!(connect(&mut state, &web), Some(Code::ClientOutdated));
    take_over(&mut state);
    assert_eq!(connect(&mut state, &web), None);
}

#[test]
fn a_client_that_has_returned_and_closed_or_has_ended_protects_nothing() {
    let mut state = with_snapshot();
    state.apply(&exclusive());
    let qemu = client(1, "n1", 77);
    connect(&mut state, &qemu);
    stop_node(&mut state, 1);
    // Another process of the same host is not its return.
    connect(&mut state, &client(1, "n1", 78));
    connect(&mut state, &client(1, "n1", 0));
    sample::close(&mut state, "vm", 1);
    assert_eq!(code(&mut state, &ROLL_BACK), Some(Code::VolumeAttached));
    assert_eq!(state.map().volumes[&VM].owner, "n1");

    let mut returned = state.clone();
    connect(&mut returned, &qemu);
    sample::close(&mut returned, "vm", 1);
    assert_eq!(code(&mut returned, &ROLL_BACK), None);

    assert_eq!(state.clients().lingering(state.map(), NodeId(2)).count(), 0);
    let ended = state.clients().lingering(state.map(), NodeId(1)).next().expect("the absent process");
    state.apply(&Command::ForgetClient(ended));
    assert_eq!(code(&mut state, &ROLL_BACK), None);
    assert_eq!([&state, &returned].map(|state| state.check_not_outdated("vm", &qemu)), [Ok(()), Ok(())]);
}

#[test]
fn another_owner_outdates_the_earlier_one() {
    let (old, new) = (FeatureLevel::WHOLE_COPIES, FeatureLevel::SAFE_DEFAULTS);
    // At the old level, an owner that was fenced on another host may return.
    for (level, is_absent, run, is_outdated) in
        [(old, true, 0, true), (old, false, 77, true), (old, false, 0, false), (new, false, 0, true)]
    {
        let (mut state, web) = (sample::at_level(&sample::state(3, 3), level), client(1, "web", run));
        state.apply(&exclusive());
        connect(&mut state, &web);
        if is_absent {
            stop_node(&mut state, 1);
        }
        state.apply(&Command::TakeOver(TakeOver { volume: VM.0, owner: "db".into() }));
        assert_eq!(connect(&mut state, &client(2, "db", 0)), None);
        assert_eq!(state.check_not_outdated("vm", &web).is_err(), is_outdated);
    }
}

#[test]
fn no_client_is_recorded_before_the_upgrade_is_finished() {
    let mut state = sample::at_level(&with_snapshot(), FeatureLevel::FIFTH);
    connect(&mut state, &client(1, "web", 0));
    assert_eq!(state.clients().of(VM), []);
}
