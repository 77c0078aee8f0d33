//! Clones that leave their family.

use std::collections::BTreeSet;

use xsan_formats::error::Code;
use xsan_formats::ids::BlockIndex;
use xsan_formats::proto::PolicyChange;

use super::*;
use crate::sample;
use crate::state::command::{
    AdvanceMove, CancelMove, CloneSnapshot, Command, DeleteVolume, EndSnapshot, NewSnapshots, SetPolicy,
};

fn volume(state: &ClusterState, name: &str) -> Volume {
    state.map.volume_named(name).expect("the volume exists").clone()
}

fn apply(state: &mut ClusterState, command: Command) -> Result<(), Code> {
    let (reply, _) = state.apply(&command);
    assert_eq!(ClusterState::from_image(state.image()).as_ref(), Ok(&*state));
    if let Reply::Refused(refusal) = reply { Err(refusal.code) } else { Ok(()) }
}

/// Takes the snapshot `{of}@s`.
fn snapshot(state: &mut ClusterState, of: &str) {
    let (snapshots, request) = (vec![(volume(state, of).id, "s".into())], state.version().0);
    let new = NewSnapshots { snapshots, created_unix_ms: 1, request, content_id: 0 };
    apply(state, Command::BeginSnapshot(new.into())).unwrap();
    apply(state, Command::EndSnapshot(EndSnapshot { request, taken: true })).unwrap();
}

fn clone(state: &mut ClusterState, snapshot: &str, name: &str) {
    let (snapshot, request) = (volume(state, snapshot).id.0, state.version().0);
    let new = CloneSnapshot { snapshot, name: name.into(), created_unix_ms: 1, request };
    apply(state, Command::CloneSnapshot(new)).unwrap();
}

fn leave(state: &mut ClusterState, name: &str, policy: &str) -> Result<(), Code> {
    let volume = volume(state, name).id.0;
    apply(state, Command::LeaveFamily(LeaveFamily { volume, policy: policy.into() }))
}

fn delete(state: &mut ClusterState, name: &str) {
    let volume = volume(state, name).id.0;
    apply(state, Command::DeleteVolume(DeleteVolume { volume })).unwrap();
}

fn advance(state: &mut ClusterState) {
    let (lineage, one) = *state.map.moves.get_min().expect("there is a move");
    let advance = AdvanceMove { lineage: lineage.0, stage: one.stage as u32, since: 0 };
    apply(state, Command::AdvanceMove(advance)).unwrap();
}

/// `vm` with three replicas, its clones `a` and `b`, and the policy `two`.
fn family() -> ClusterState {
    let mut state = sample::state(3, 3);
    let two = PolicyChange { name: "two".into(), replica_count: Some(2), ..Default::default() };
    apply(&mut state, Command::CreatePolicy(two)).unwrap();
    sample::open(&mut state, "vm", 1);
    snapshot(&mut state, "vm");
    ["a", "b"].into_iter().for_each(|name| clone(&mut state, "vm@s", name));
    state
}

fn names_in(state: &ClusterState, lineage: Lineage) -> Vec<&str> {
    state.map.volumes.of_lineage(lineage).map(|volume| volume.name.as_str()).collect()
}

#[test]
fn a_clone_takes_its_snapshots_and_their_new_clones_along() {
    let mut state = family();
    snapshot(&mut state, "a");
    let from = volume(&state, "a").lineage;
    leave(&mut state, "a", "two").unwrap();
    let replicas =
        |state: &ClusterState, name| state.map.pools[&state.destination(&volume(state, name))].replica_count;
    assert_eq!(["a", "a@s", "b", "vm"].map(|name| replicas(&state, name)), [2, 2, 3, 3]);
    let version = state.version();
    assert_eq!((leave(&mut state, "a", "two"), state.version()), (Ok(()), version));
    advance(&mut state);
    clone(&mut state, "a@s", "late");
    clone(&mut state, "vm@s", "c");
    advance(&mut state);
    let to = volume(&state, "a").lineage;
    assert_eq!(names_in(&state, to), ["a", "a@s", "late"]);
    assert_eq!(names_in(&state, from), ["vm", "vm@s", "b", "c"]);
    delete(&mut state, "c");
    assert!(state.map.moves.contains_key(&from), "old requests are still sent again");
    advance(&mut state);
    assert!(
        state.map.moves.is_empty()
            && xsan_formats::map::Merges::of(&state.map).running().any(|(of, ..)| of == to)
    );
    assert_eq!(["a", "b"].map(|name| volume(&state, name).policy == "two"), [true, false]);
}

#[test]
fn a_family_has_one_move_which_ends_only_with_its_volume() {
    let mut state = family();
    assert_eq!(leave(&mut state, "vm", ""), Err(Code::HasClones));
    assert_eq!(leave(&mut state, "a", "none"), Err(Code::NotFound));
    leave(&mut state, "a", "").unwrap();
    let Volume { id, lineage, .. } = volume(&state, "b");
    assert_eq!(leave(&mut state, "b", ""), Err(Code::VolumeMoving));
    let set = SetPolicy { volume: id.0, policy: "two".into(), related: true, replica_count: 0 };
    assert_eq!(apply(&mut state, Command::SetPolicy(set)), Err(Code::VolumeMoving));
    let cancel = CancelMove { lineage: lineage.0 };
    assert_eq!(apply(&mut state, Command::CancelMove(cancel)), Err(Code::VolumeMoving));
    advance(&mut state);
    delete(&mut state, "a");
    assert!(state.map.moves.is_empty());

    delete(&mut state, "b");
    leave(&mut state, "vm", "two").unwrap();
    assert_eq!(state.map.moves[&lineage].marks, None, "a volume without a family moves as usual");
}

#[test]
fn a_loss_in_the_new_pool_refuses_only_the_blocks_of_the_leaving_clone() {
    let mut state = family();
    leave(&mut state, "a", "two").unwrap();
    advance(&mut state);
    let mut reseeded = state.clone();
    reseeded.doubt_moving_data();
    assert_eq!(["a", "b", "vm"].map(|name| volume(&reseeded, name).has_lost_blocks), [true, false, false]);
    let one = state.map.moves[&volume(&state, "a").lineage];
    let lost = BTreeSet::from([state.map.pools[&one.pool].group_of(one.to, BlockIndex(0))]);
    state.on_emptied(&lost, &mut Touched::default());
    assert_eq!(["a", "b", "vm"].map(|name| volume(&state, name).has_lost_blocks), [true, false, false]);
}
