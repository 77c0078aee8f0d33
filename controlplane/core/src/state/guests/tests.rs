use xsan_formats::error::Code;
use xsan_formats::proto::guest_command::Nothing;
use xsan_formats::proto::{SetGuestHost, SetHostPhase};

use super::*;
use crate::sample;
use crate::sample::guests::{UUID, add_guest, hold, report, step};
use crate::state::command::{Command, DeleteVolume, EndHold, ServePool, TakeHold, TakeOver};

const VM: VolumeId = VolumeId(1);

/// Three hosts. The protected guest `web` runs on the first, with the volume `vm`.
fn state() -> ClusterState {
    let mut state = sample::state(3, 3);
    add_guest(&mut state, UUID, "vm", 1);
    state
}

fn guest(state: &ClusterState) -> &GuestRecord {
    state.guests().get(UUID).expect("it has a record")
}

fn refusal(state: &mut ClusterState, command: &Command) -> Option<String> {
    if let Reply::Refused(refusal) = state.apply(command).0 { Some(refusal.message) } else { None }
}

fn end_run(state: &mut ClusterState, node: u32) {
    state.apply(&Command::EndHold(EndHold { volume: VM.0, node, run: node.into() }));
}

fn stop(state: &mut ClusterState, was_stopped: bool) {
    let node = guest(state).node;
    end_run(state, node);
    let seen = Some(GuestSeen { state: GuestState::Off.into(), ..guest(state).seen().clone() });
    state.apply(&step(state, UUID, node, Step::Report(Report { seen, was_stopped, ..Report::default() })));
}

#[test]
fn only_a_stop_on_purpose_ends_the_wanted_state() {
    for (phase, was_stopped, is_wanted) in
        [(HostPhase::Up, true, false), (HostPhase::Up, false, true), (HostPhase::Closing, true, true)]
    {
        let mut state = state();
        state.apply(&Command::SetHostPhase(SetHostPhase { nodes: vec![1], phase: phase.into() }));
        // The guest still runs for a while after the announcement.
        state.apply(&report(&state, UUID, "vm", 1));
        stop(&mut state, was_stopped);
        assert_eq!(guest(&state).is_wanted, is_wanted, "{phase:?}");
    }
}

#[test]
fn a_restart_fences_the_old_run_and_ignores_its_host() {
    let mut state = state();
    sample::open(&mut state, "vm", 1);
    let late = report(&state, UUID, "vm", 1);
    assert_eq!(
        refusal(&mut state.clone(), &step(&state, UUID, 2, Step::Start(Nothing {}))).as_deref(),
        Some("guest web: it runs at n1")
    );
    state.apply(&step(&state, UUID, 2, Step::Restart(Nothing {})));
    assert!(state.map().volumes[&VM].attached_nodes.is_empty());
    assert!(state.claims().iter().any(|claim| claim.volume == VM), "opens wait until all primaries know it");
    let again = [late, report(&state, UUID, "vm", 1), hold(UUID, VM, 1, 1)];
    assert!(again.iter().all(|command| refusal(&mut state, command).is_some()));
    state.apply(&step(&state, UUID, 1, Step::Forget(Nothing {})));
    let guest = guest(&state);
    assert_eq!(
        (guest.node, guest.is_ordered, guest.is_defined, &guest.former_nodes[..]),
        (2, true, false, &[1][..])
    );
}

#[test]
fn a_restart_fences_a_file_that_the_record_lacks_and_then_starts_nothing() {
    for is_side_file in [false, true] {
        let mut state = state();
        state.apply(&Command::ServePool(ServePool { volume: VM.0, pool: "pool".into() }));
        state.apply(&Command::CreateVolume(sample::new_volume("pool/top", 3).into()));
        let id = state.map().volume_named("pool/top").expect("it was made").id;
        state.apply(&hold(UUID, id, 1, 1));
        let side_files = Vec::from_iter(is_side_file.then_some(id.0));
        let seen = Some(GuestSeen { side_files, ..guest(&state).seen().clone() });
        state.apply(&step(&state, UUID, 1, Step::Report(Report { seen, ..Report::default() })));
        let facts = |guest: &GuestRecord| (guest.node, guest.is_ordered, guest.doubt().is_none());
        let mut removed = state.clone();
        removed.forget_host(NodeId(1), &mut Touched::default());
        assert_eq!(guest(&removed).doubt().is_none(), is_side_file, "the doubt outlives the node");
        state.apply(&step(&state, UUID, 2, Step::Restart(Nothing {})));
        assert_eq!(
            (facts(guest(&state)), state.holds().valid(id).count()),
            ((2, is_side_file, is_side_file), 0)
        );
        state.apply(&step(&state, UUID, 2, Step::Start(Nothing {})));
        assert_eq!(facts(guest(&state)), (2, true, true));
    }
}

/// The source undefines the guest before the target has reported it.
#[test]
fn a_migrated_guest_follows_its_holds() {
    let mut state = state();
    let Command::TakeHold(take) = hold(UUID, VM, 3, 3) else { unreachable!() };
    state.apply(&Command::TakeHold(TakeHold { joins: vec![1], ..take }));
    state.apply(&step(&state, UUID, 1, Step::Forget(Nothing {})));
    assert_eq!(guest(&state).node, 1);
    end_run(&mut state, 1);
    assert_eq!((guest(&state).node, guest(&state).is_wanted), (3, true));
}

/// The old memory resumed on a disk that another host had written, and the synced files were gone.
#[test]
fn a_save_refuses_other_writers_and_does_not_resume_after_them() {
    let mut state = state();
    let take = |node: u32, run, is_saved, has_memory| {
        let Command::TakeHold(mut take) = hold(UUID, VM, node, run) else { unreachable!() };
        take.hold.iter_mut().for_each(|hold| hold.is_saved = is_saved);
        Command::TakeHold(TakeHold { has_memory, ..take })
    };
    state.apply(&take(1, 1, true, false));
    assert!(
        refusal(&mut state, &take(2, 2, false, false))
            .is_some_and(|text| text.contains("web at n1, whose saved memory"))
    );
    assert_eq!(refusal(&mut state.clone(), &take(1, 5, false, true)), None);
    state.apply(&Command::TakeOver(TakeOver { volume: VM.0, owner: String::new() }));
    assert_eq!(refusal(&mut state, &take(2, 2, false, false)), None);
    end_run(&mut state, 2);
    state.apply(&take(1, 1, true, false));
    assert!(
        refusal(&mut state, &take(1, 5, false, true)).is_some_and(|text| text.contains("managedsave-remove"))
    );
    assert_eq!(refusal(&mut state, &take(1, 5, false, false)), None, "a boot needs no memory");
}

#[test]
fn a_guest_that_is_shut_off_is_a_use_and_refuses_a_deletion_if_protected() {
    let mut state = state();
    stop(&mut state, true);
    assert_eq!(state.uses(&state.map().volumes[&VM]), ["guest web at n1, which is shut off"]);
    let delete = Command::DeleteVolume(DeleteVolume { volume: VM.0 });
    assert_eq!(state.tried(&delete).err().map(|refusal| refusal.code), Some(Code::VolumeAttached));
    state.apply(&step(&state, UUID, 2, Step::Unprotect(Nothing {})));
    assert_eq!(refusal(&mut state, &delete), None);
    assert_eq!(guest(&state).volumes().count(), 0);
}

#[test]
fn a_host_needs_the_memory_and_the_networks_and_partners_stay_apart() {
    const OTHER: &str = "00000000-0000-0000-0000-000000000002";
    let mut state = state();
    sample::add_home_volume(&mut state, "second", 3);
    add_guest(&mut state, OTHER, "second", 2);
    let choose = |state: &ClusterState| Choice::new(state, |_| true).choose(guest(state)).map(|node| node.0);
    let set = |state: &mut ClusterState, node, gib: u64, lacks: &[&str]| {
        let lacks = lacks.iter().map(|need| (*need).to_owned()).collect();
        state.apply(&Command::SetGuestHost(SetGuestHost { node, memory_bytes: gib << 30, lacks }));
    };
    set(&mut state, 2, 64, &[]);
    assert_eq!(choose(&state), Ok(2));
    let apart = GuestProtection { apart_from: vec![UUID.to_owned()], ..GuestProtection::default() };
    state.apply(&step(&state, OTHER, 1, Step::Protect(apart)));
    assert_eq!(choose(&state), Ok(3));
    set(&mut state, 3, 64, &["network lan"]);
    assert_eq!(choose(&state), Ok(2), "a restart matters more than the distance");
    set(&mut state, 2, 1, &[]);
    assert_eq!(choose(&state), Err("n2 has too little free memory, n3 lacks network lan".to_owned()));
}
