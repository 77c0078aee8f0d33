use xsan_formats::error::Code;
use xsan_formats::proto::ReportTaskRequest;
use xsan_formats::proto::TaskKind;

use super::*;
use crate::sample;
use crate::state::command::{DeleteVolume, EndSnapshot, InTask, NewSnapshots, Open, ResizeVolume};

const VM: VolumeId = VolumeId(1);

fn refusal(state: &mut ClusterState, command: Command) -> Option<Code> {
    let reply = state.apply(&command).0;
    assert_eq!(ClusterState::from_image(state.image()).as_ref(), Ok(&*state));
    if let Reply::Refused(refusal) = reply { Some(refusal.code) } else { None }
}

fn beginning(state: &ClusterState, kind: TaskKind, snapshots: Vec<u32>) -> BeginTask {
    let task =
        Task { kind: kind.into(), volume: VM.0, snapshots, request: state.version().0, ..Task::default() };
    BeginTask { task: Some(task), ..BeginTask::default() }
}

fn begin(state: &mut ClusterState, kind: TaskKind, snapshots: Vec<u32>) -> Task {
    assert_eq!(refusal(state, Command::BeginTask(beginning(state, kind, snapshots))), None);
    state.tasks().all().last().expect("it has begun").clone()
}

fn open(owner: &str) -> Command {
    Command::Open(Open { volume: "vm".into(), node: 1, incarnation: 1, owner: owner.into(), is_local: false })
}

fn writes(task: &Task) -> Command {
    let report = ReportTaskRequest { task: task.number, percent: 5, writes: true };
    Command::ReportTask(ReportTask { report: Some(report), unix_ms: 1 })
}

fn end(task: &Task, ending: TaskEnding, reports: u64) -> Command {
    Command::EndTask(EndTask { task: task.number, ending: ending.into(), reports })
}

fn snapshot(name: &str, request: u64) -> Command {
    Command::BeginSnapshot(
        NewSnapshots { snapshots: vec![(VM, name.into())], request, ..NewSnapshots::default() }.into(),
    )
}

fn take(state: &mut ClusterState, begin: Command, request: u64) -> u32 {
    assert_eq!(refusal(state, begin), None);
    state.apply(&Command::EndSnapshot(EndSnapshot { request, taken: true }));
    state.snapshots_of(VM).last().expect("it was taken").id.0
}

#[test]
fn an_import_holds_its_volume_and_leaves_it_incomplete_when_it_falls_silent() {
    let state = &mut sample::state(3, 3);
    let task = begin(state, TaskKind::Import, vec![]);
    let resize =
        Command::ResizeVolume(ResizeVolume { name: "vm".into(), size_bytes: 2 << 30, allow_shrink: false });
    let second = Command::BeginTask(beginning(state, TaskKind::Restore, vec![]));
    let export = Command::BeginTask(beginning(state, TaskKind::Export, vec![]));
    for other in [
        open("n1"),
        snapshot("a", 7),
        resize,
        second,
        export,
        Command::DeleteVolume(DeleteVolume { volume: VM.0 }),
    ] {
        assert_eq!(refusal(state, other), Some(Code::TaskRunning));
    }
    assert_eq!([open(&task.owner()), writes(&task)].map(|own| refusal(state, own)), [None, None]);
    state.apply(&end(&task, TaskEnding::Silent, 0));
    assert!(!state.tasks().all()[0].is_interrupted, "it has reported since");
    state.apply(&end(&task, TaskEnding::Silent, 1));
    assert!(state.map().volumes[&VM].attached_nodes.is_empty());
    for other in [open("n1"), open(&task.owner()), snapshot("a", 7)] {
        assert_eq!(refusal(state, other), Some(Code::VolumeIncomplete));
    }
    assert_eq!(refusal(state, end(&task, TaskEnding::Succeeded, 0)), Some(Code::TaskEnded));

    let again = begin(state, TaskKind::Import, vec![]);
    assert!(again.is_incomplete);
    assert_eq!([0, 1].map(|_| refusal(state, end(&again, TaskEnding::Succeeded, 0))), [None, None]);
    assert_eq!(refusal(state, open(&task.owner())), Some(Code::TaskEnded));
    assert_eq!(refusal(state, open("n1")), None);
}

#[test]
fn a_volume_that_a_client_has_open_gets_no_import() {
    let state = &mut sample::state(3, 3);
    state.apply(&open("n1"));
    assert_eq!(
        refusal(state, Command::BeginTask(beginning(state, TaskKind::Import, vec![]))),
        Some(Code::VolumeAttached)
    );
}

#[test]
fn a_failure_deletes_a_new_volume_and_rolls_a_restore_back() {
    let state = &mut sample::state(3, 3);
    let create = Some(NewVolume { request: 2, ..sample::new_volume("new", 3) }.into());
    state.apply(&Command::BeginTask(BeginTask { create, ..beginning(state, TaskKind::Import, vec![]) }));
    let import = state.tasks().all()[0].clone();
    assert_eq!(state.apply(&end(&import, TaskEnding::Failed, 0)).0, Reply::TaskEnded(TaskOutcome::Deleted));
    assert!(state.map().volume_named("new").is_none());

    let base = take(state, snapshot("a", 7), 7);
    let restore = begin(state, TaskKind::Restore, vec![base]);
    assert_eq!(refusal(state, Command::DeleteVolume(DeleteVolume { volume: base })), Some(Code::TaskRunning));
    state.apply(&writes(&restore));
    assert_eq!(
        state.apply(&end(&restore, TaskEnding::Failed, 0)).0,
        Reply::TaskEnded(TaskOutcome::RolledBack)
    );
    assert_eq!(state.tasks().all(), []);
}

/// The import has shrunk a file, and another file has taken the room.
#[test]
fn the_size_limit_of_a_libvirt_pool_does_not_keep_an_import_incomplete() {
    use xsan_formats::proto::command::{RollBack, ServePool};
    let state = &mut sample::state(3, 3);
    let size_bytes = state.map().volumes[&VM].size_bytes;
    let create = |state: &mut ClusterState, name, request, size_bytes| {
        let volume = NewVolume { request, size_bytes, ..sample::new_volume(name, 3) };
        let Reply::Volume(volume) = state.apply(&Command::CreateVolume(volume.into())).0 else { panic!() };
        volume.id
    };
    state.apply(&Command::ServePool(ServePool { volume: VM.0, pool: "pool".into() }));
    let file = create(state, "pool/a", 2, size_bytes);
    let snapshots = NewSnapshots { snapshots: vec![(file, "s".into())], request: 3, ..Default::default() };
    state.apply(&Command::BeginSnapshot(snapshots.into()));
    state.apply(&Command::EndSnapshot(EndSnapshot { request: 3, taken: true }));
    let snapshot = state.snapshots_of(file).last().unwrap().id.0;
    let mut import = beginning(state, TaskKind::Import, vec![snapshot]);
    import.task.as_mut().unwrap().volume = file.0;
    assert_eq!(refusal(state, Command::BeginTask(import)), None);
    let import = state.tasks().all()[0].clone();
    let own = |command: Command| {
        Command::InTask(Box::new(InTask { task: import.number, command: Some(Box::new(command.into())) }))
    };
    let shrink = ResizeVolume { name: "pool/a".into(), size_bytes: size_bytes / 2, allow_shrink: true };
    assert_eq!([writes(&import), own(Command::ResizeVolume(shrink))].map(|it| refusal(state, it)), [None; 2]);
    create(state, "pool/b", 4, size_bytes / 2);

    assert_eq!(refusal(&mut state.clone(), own(Command::RollBack(RollBack { snapshot }))), None);
    assert_eq!(
        state.apply(&end(&import, TaskEnding::Failed, 0)).0,
        Reply::TaskEnded(TaskOutcome::RolledBack)
    );
}

#[test]
fn the_snapshot_of_an_export_ends_with_it() {
    let state = &mut sample::state(3, 3);
    let task = begin(state, TaskKind::Export, vec![]);
    let own = take(
        state,
        Command::InTask(Box::new(InTask {
            task: task.number,
            command: Some(Box::new(snapshot("a", 7).into())),
        })),
        7,
    );
    assert_eq!(refusal(state, open("n1")), None, "clients go on");
    assert_eq!(refusal(state, Command::DeleteVolume(DeleteVolume { volume: own })), Some(Code::TaskRunning));
    state.apply(&end(&task, TaskEnding::Silent, 0));
    assert_eq!((state.tasks().all().len(), state.snapshots_of(VM).count()), (0, 0));
}

/// Makes the volume exclusive. Its owner `web` loses the connection without closing it. Returns a snapshot.
fn with_idle_owner(state: &mut ClusterState) -> u32 {
    use xsan_formats::ids::NodeId;
    use xsan_formats::proto::command::{Fence, SetAccess};
    let snapshot = take(state, snapshot("a", 7), 7);
    let access = xsan_formats::proto::Access::Exclusive.into();
    state.apply(&Command::SetAccess(SetAccess { volume: VM.0, access }));
    state.apply(&open("web"));
    let token = state.map().volumes[&VM].token_for(NodeId(1)).expect("it is attached");
    state.apply(&Command::Fence(Fence { volume: VM.0, nodes: vec![1], names: vec![token.0] }));
    snapshot
}

/// Regression: after a restart of its node, an idle client came back to a volume that was rolled back meanwhile.
#[test]
fn the_owner_of_an_exclusive_volume_keeps_its_content_until_a_takeover() {
    use xsan_formats::proto::command::{RollBack, TakeOver};
    let state = &mut sample::state(3, 3);
    let snapshot = with_idle_owner(state);
    let import = Command::BeginTask(beginning(state, TaskKind::Import, vec![]));
    for change in [import, Command::RollBack(RollBack { snapshot })] {
        assert_eq!(refusal(state, change), Some(Code::VolumeAttached));
    }
    state.apply(&Command::TakeOver(TakeOver { volume: VM.0, owner: String::new() }));
    assert_eq!(refusal(state, Command::RollBack(RollBack { snapshot })), None);
}

#[test]
fn an_idle_guest_that_has_ended_owns_nothing() {
    use xsan_formats::proto::command::{EndHold, RollBack, TakeHold};
    use xsan_formats::proto::{Hold, HoldMode};
    for (mode, refused) in [(HoldMode::Exclusive, None), (HoldMode::Read, Some(Code::VolumeAttached))] {
        let state = &mut sample::state(3, 3);
        let snapshot = with_idle_owner(state);
        let hold = Hold { guest: "web".into(), node: 1, run: 11, mode: mode.into(), ..Hold::default() };
        state.apply(&Command::TakeHold(TakeHold { volume: VM.0, hold: Some(hold), ..TakeHold::default() }));
        state.apply(&Command::EndHold(EndHold { volume: VM.0, node: 1, run: 11 }));
        assert_eq!(refusal(state, Command::RollBack(RollBack { snapshot })), refused, "{mode:?}");
    }
}
