use xsan_protocol::proto::{PolicyChange, SnapshotRules};

use super::*;
use crate::sample;
use crate::state::command::{Command, DeleteVolume, EndSnapshot, NewSnapshots, Reply};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
/// 2027-01-04 00:00 UTC.
const MONDAY: u64 = 1_799_020_800_000;

/// One volume that a client has used, whose policy has these rules.
fn scheduled(rules: &[(u64, u32)]) -> (ClusterState, VolumeId) {
    let mut state = sample::state(3, 3);
    let volume = state.map().volumes.values().next().expect("a volume").clone();
    let rules = rules.iter().map(|&(every_ms, keep)| SnapshotRule { every_ms, keep }).collect();
    let change =
        PolicyChange { name: volume.policy, snapshots: Some(SnapshotRules { rules }), ..Default::default() };
    state.apply(&Command::ChangePolicy(change));
    assert_eq!(due(&state, MONDAY), Due::default(), "it has no data yet");
    sample::open(&mut state, &volume.name, 1);
    sample::close(&mut state, &volume.name, 1);
    (state, volume.id)
}

fn take(state: &mut ClusterState, volume: VolumeId, name: String, unix_ms: u64) {
    let new = NewSnapshots {
        snapshots: vec![(volume, name)],
        created_unix_ms: unix_ms,
        request: unix_ms,
        content_id: 0,
    };
    assert_eq!(state.apply(&Command::BeginSnapshot(new.into())).0, Reply::Done);
    state.apply(&Command::EndSnapshot(EndSnapshot { request: unix_ms, taken: true }));
}

/// Runs the schedule every ten minutes.
fn run(state: &mut ClusterState, times: std::ops::Range<u64>) {
    for now in times.step_by(10 * MINUTE as usize) {
        due(state, now).volumes.into_iter().for_each(|volume| take(state, volume, name(now), now));
        for snapshot in due(state, now).expired {
            state.apply(&Command::DeleteVolume(DeleteVolume { volume: snapshot.0 }));
        }
        assert_eq!(due(state, now), Due::default());
    }
}

fn names(state: &ClusterState, volume: VolumeId) -> Vec<&str> {
    state.snapshots_of(volume).filter_map(|snapshot| Some(snapshot.name.split_once('@')?.1)).collect()
}

#[test]
fn a_week_keeps_the_last_hours_and_days() {
    let (mut state, volume) = scheduled(&[(DAY, 5), (HOUR, 3)]);
    take(&mut state, volume, "auto-by-hand".into(), MONDAY - 1);
    // The cluster is down from Thursday 22:00 to Saturday 07:30.
    run(&mut state, MONDAY..MONDAY + 3 * DAY + 22 * HOUR);
    run(&mut state, MONDAY + 5 * DAY + 7 * HOUR + 30 * MINUTE..MONDAY + 7 * DAY);
    let expected = [
        "auto-by-hand",
        "auto-20270105-000000",
        "auto-20270106-000000",
        "auto-20270107-000000",
        "auto-20270109-073000",
        "auto-20270110-000000",
        "auto-20270110-210000",
        "auto-20270110-220000",
        "auto-20270110-230000",
    ];
    assert_eq!(names(&state, volume), expected);

    let delete = Command::DeleteVolume(DeleteVolume { volume: volume.0 });
    assert!(matches!(state.apply(&delete).0, Reply::Refused(_)));
    assert_eq!(names(&state, volume), expected);
    let by_hand = state.snapshots_of(volume).next().expect("a snapshot").id;
    state.apply(&Command::DeleteVolume(DeleteVolume { volume: by_hand.0 }));
    assert_eq!(state.apply(&delete).0, Reply::Done);
    assert!(state.map().volumes.is_empty());
}

#[test]
fn a_clock_that_jumps_neither_deletes_all_nor_stops_the_schedule() {
    let (mut state, volume) = scheduled(&[(HOUR, 2)]);
    run(&mut state, MONDAY..MONDAY + 2 * HOUR);
    run(&mut state, MONDAY + 400 * DAY..MONDAY + 400 * DAY + MINUTE);
    assert_eq!(names(&state, volume), ["auto-20270104-010000", "auto-20280208-000000"]);
    run(&mut state, MONDAY + 2 * HOUR..MONDAY + 4 * HOUR);
    assert_eq!(
        names(&state, volume),
        ["auto-20280208-000000", "auto-20270104-020000", "auto-20270104-030000"]
    );
}
