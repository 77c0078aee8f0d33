//! The disks of one guest get one point.

use xsan_formats::error::Code;
use xsan_formats::ids::VolumeId;
use xsan_formats::proto::guest_command::{Report, Step};
use xsan_formats::proto::{GuestImage, GuestSeen};

use super::{MONDAY, take};
use crate::sample::{self, guests};
use crate::schedule::batches;
use crate::state::ClusterState;
use crate::state::command::{Command, EndSnapshot, NewSnapshots, NewVolume, Reply};

/// Volumes with the ids 1 to `count`.
fn with_volumes(count: u64) -> ClusterState {
    let mut state = sample::state(3, 3);
    for request in 2..=count {
        let new = NewVolume { request, ..sample::new_volume(&format!("v{request}"), 3) };
        state.apply(&Command::CreateVolume(new.into()));
    }
    state
}

fn add_guest(state: &mut ClusterState, number: u32, disks: impl IntoIterator<Item = u32>, template: u32) {
    let mut images =
        Vec::from_iter(disks.into_iter().map(|volume| GuestImage { volume, ..Default::default() }));
    images.push(GuestImage { volume: template, is_backing: true, ..Default::default() });
    let seen = Some(GuestSeen { name: format!("g{number}"), images, ..Default::default() });
    let (uuid, step) = (
        format!("00000000-0000-0000-0000-{number:012}"),
        Step::Report(Report { seen, ..Default::default() }),
    );
    assert_eq!(state.apply(&guests::step(state, &uuid, 1, step)).0, Reply::Done);
}

fn begin(state: &mut ClusterState, snapshots: &[(u32, &str)], request: u64) {
    let snapshots = snapshots.iter().map(|(id, name)| (VolumeId(*id), (*name).to_owned())).collect();
    let new = NewSnapshots { snapshots, request, ..Default::default() };
    assert_eq!(state.apply(&Command::BeginSnapshot(new.into())).0, Reply::Done);
}

/// Regression: a pool of 52 files was cut after every 16, so `vm rollback` gave a state that never existed.
#[test]
fn no_batch_cuts_a_guest() {
    let mut state = with_volumes(52);
    add_guest(&mut state, 1, [2, 52], 1);
    add_guest(&mut state, 2, 20..40, 1);
    for volume in [16, 50] {
        state.apply(&guests::hold("", VolumeId(volume), 2, 7));
    }
    let due = Vec::from_iter((1..=52).map(VolumeId));
    let all = batches(&state, &due, 16);
    let batch_of = |id| all.iter().position(|batch| batch.contains(&VolumeId(id))).expect("it is due");
    assert_eq!([2, 16].map(batch_of), [52, 50].map(batch_of));
    assert_eq!(all[batch_of(20)].len(), 20, "a shared template joins no guests");
    assert!((20..40).all(|id| batch_of(id) == batch_of(20)) && all.concat().len() == 52);
    assert_eq!(all.iter().filter(|batch| batch.len() > 16).count(), 1);

    begin(&mut state, &[(52, "by-hand")], 100);
    assert_eq!(batches(&state, &due[1..3], 16), [[VolumeId(3)]], "a frozen disk delays its whole guest");
}

#[test]
fn a_point_is_known_by_its_id_and_not_by_its_name() {
    let mut state = with_volumes(3);
    begin(&mut state, &[(1, "a"), (2, "a.web")], 100);
    state.apply(&Command::EndSnapshot(EndSnapshot { request: 100, taken: true }));
    take(&mut state, VolumeId(2), "a".into(), MONDAY);
    take(&mut state, VolumeId(3), "a".into(), MONDAY + 1);
    let named = |name| state.map().volume_named(name).expect("it was taken");
    let same = |name| state.of_same_point(named("vm@a"), named(name)).map(|one| one.name.as_str());
    assert_eq!(same("v2@a").ok(), Some("v2@a.web"));
    assert_eq!(same("v3@a").map_err(|error| error.code()), Err(Code::PointsDiffer));
}
