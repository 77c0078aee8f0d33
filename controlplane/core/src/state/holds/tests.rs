use xsan_formats::error::Code;
use xsan_formats::map::Access;
use xsan_formats::proto::HoldOrigin;
use xsan_formats::proto::command::{ClaimHolds, EndHold, TakeHold};

use super::*;
use crate::sample;
use crate::state::command::{
    Command, DeleteVolume, EndLockClaim, EndSnapshot, NewSnapshots, RenameVolume, ResizeVolume, RollBack,
    SetAccess, TakeOver,
};

const VM: VolumeId = VolumeId(1);

fn take(guest: &str, node: u32, run: u64, mode: HoldMode, joins: &[u64]) -> Command {
    let (uuid, guest) = (format!("uuid-{guest}"), guest.to_owned());
    let hold = Hold { uuid, guest, node, run, mode: mode as i32, ..Hold::default() };
    Command::TakeHold(TakeHold {
        volume: VM.0,
        hold: Some(hold),
        joins: joins.to_vec(),
        ..TakeHold::default()
    })
}

/// Applies the command as every node does, and returns the message of a refusal.
fn refusal(state: &mut ClusterState, command: &Command) -> Option<String> {
    assert_eq!(Command::from_bytes(&command.to_bytes()).as_ref(), Ok(command));
    let (reply, _) = state.apply(command);
    assert_eq!(ClusterState::from_image(state.image()).as_ref(), Ok(&*state));
    let Reply::Refused(refusal) = reply else { return None };
    assert!(matches!(refusal.code, Code::VolumeAttached), "{refusal:?}");
    Some(refusal.message)
}

fn held_by_web(mode: HoldMode) -> ClusterState {
    let mut state = sample::state(3, 3);
    assert_eq!(refusal(&mut state, &take("web", 1, 11, mode, &[])), None);
    state
}

/// An idle NBD disk was attached nowhere after a restart, and all these succeeded under the running guest.
#[test]
fn any_hold_refuses_delete_rollback_shrink_and_rename() {
    let mut state = held_by_web(HoldMode::Read);
    let new = NewSnapshots { snapshots: vec![(VM, "a".into())], request: 7, ..NewSnapshots::default() };
    state.apply(&Command::BeginSnapshot(new.into()));
    state.apply(&Command::EndSnapshot(EndSnapshot { request: 7, taken: true }));
    let shrink = |run| {
        let kind = proto::FileResize::Shrink as i32;
        Command::ResizeFile(proto::ResizeFileRequest {
            volume: VM.0,
            size_bytes: 4096,
            kind,
            run,
            ..Default::default()
        })
    };
    let changes = [
        Command::RollBack(RollBack { snapshot: 2 }),
        Command::ResizeVolume(ResizeVolume { name: "vm".into(), size_bytes: 512, allow_shrink: true }),
        Command::RenameVolume(RenameVolume { volume: VM.0, name: "other".into() }),
    ];
    for change in changes.iter().chain(&[Command::DeleteVolume(DeleteVolume { volume: VM.0 }), shrink(0)]) {
        assert!(refusal(&mut state, change).is_some_and(|text| text.contains("web at ")), "{change}");
    }
    assert_eq!(refusal(&mut state, &shrink(11)), None, "QEMU cuts its own images");
    refusal(&mut state, &Command::EndHold(EndHold { volume: VM.0, node: 1, run: 12 }));
    assert_eq!(state.holds().of(VM).len(), 1, "another run has ended");
    refusal(&mut state, &Command::EndHold(EndHold { volume: VM.0, node: 1, run: 11 }));
    changes.iter().for_each(|change| assert_eq!(refusal(&mut state, change), None));
}

#[test]
fn only_readers_and_sharers_hold_together() {
    const MODES: [HoldMode; 3] = [HoldMode::Read, HoldMode::Shared, HoldMode::Exclusive];
    for (first, second) in MODES.into_iter().flat_map(|first| MODES.map(|second| (first, second))) {
        let mut state = held_by_web(first);
        let is_refused = refusal(&mut state, &take("db", 1, 12, second, &[11])).is_some();
        assert_eq!(is_refused, [first, second].contains(&HoldMode::Exclusive), "{first:?} {second:?}");
        state.apply(&Command::SetAccess(SetAccess { volume: VM.0, access: Access::Shared.to_message() }));
        assert_eq!(refusal(&mut state, &take("db", 1, 12, second, &[])), None);
    }
}

#[test]
fn a_guest_holds_on_two_hosts_only_while_it_migrates() {
    let mut state = held_by_web(HoldMode::Exclusive);
    assert!(refusal(&mut state, &take("web", 2, 21, HoldMode::Exclusive, &[])).is_some());
    assert_eq!(refusal(&mut state, &take("web", 2, 21, HoldMode::Shared, &[11])), None);
    assert_eq!(refusal(&mut state, &take("web", 2, 21, HoldMode::Exclusive, &[])), None);
    assert_eq!(state.holds().valid(VM).count(), 2);
}

#[test]
fn a_run_never_regains_a_lost_hold() {
    let fenced = [
        Command::ClaimHolds(ClaimHolds { volume: VM.0, nodes: vec![1] }),
        Command::EndLockClaim(EndLockClaim { volume: VM.0, nodes: vec![1], granted: true }),
    ];
    let taken_over = [
        Command::SetAccess(SetAccess { volume: VM.0, access: Access::Exclusive.to_message() }),
        Command::TakeOver(TakeOver { volume: VM.0, owner: String::new() }),
    ];
    for commands in [fenced, taken_over] {
        let mut state = held_by_web(HoldMode::Exclusive);
        commands.iter().for_each(|command| assert_eq!(refusal(&mut state, command), None));
        assert_eq!(refusal(&mut state, &take("web", 2, 21, HoldMode::Exclusive, &[])), None);
        refusal(&mut state, &Command::EndHold(EndHold { volume: VM.0, node: 2, run: 21 }));
        let again = refusal(&mut state, &take("web", 1, 11, HoldMode::Exclusive, &[]));
        assert!(again.is_some_and(|text| text.contains("virsh destroy")));
        assert_eq!(refusal(&mut state, &take("web", 1, 12, HoldMode::Exclusive, &[])), None, "a new start");
        assert_eq!(state.holds().of(VM).len(), 1);
    }
}

#[test]
fn outside_libvirt_only_a_later_incoming_run_joins_and_its_arrival_ends_the_earlier_one() {
    let take = |id: &str, (node, run), origin: HoldOrigin, has_arrived| {
        let (uuid, mode) = (id.to_owned(), HoldMode::Exclusive.into());
        let hold = Hold { uuid, node, run, mode, origin: origin.into(), ..Hold::default() };
        Command::TakeHold(TakeHold { volume: VM.0, hold: Some(hold), has_arrived, ..TakeHold::default() })
    };
    let (mut state, source, target) = (sample::state(3, 3), (1, 11), (2, 21));
    let mut is_taken = |command| refusal(&mut state, &command).is_none();
    assert!(is_taken(take("100", source, HoldOrigin::Incoming, false)));
    for second in [(1, 12), target] {
        assert!(!is_taken(take("100", second, HoldOrigin::Started, false)));
        assert!(!is_taken(take("100", second, HoldOrigin::Libvirt, false)));
        assert!(!is_taken(take("101", second, HoldOrigin::Incoming, false)));
    }
    assert!(is_taken(take("100", target, HoldOrigin::Incoming, false)));
    // The source has once arrived itself, and connects again.
    assert!(is_taken(take("100", source, HoldOrigin::Incoming, true)));
    assert!(is_taken(take("100", target, HoldOrigin::Incoming, true)));
    assert!(!is_taken(take("100", source, HoldOrigin::Incoming, true)));
    assert_eq!(Vec::from_iter(state.holds().of(VM).iter().map(|hold| hold.has_left)), [true, false]);
}
