mod guests;
mod retired;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::objects::volume_label;
use xsan_formats::proto::{PolicyChange, SnapshotRules};

use super::*;
use crate::sample;
use crate::state::command::{Command, DeleteVolume, EndSnapshot, NewSnapshots, Reply, Reschedule};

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
        // A deleted volume follows its last snapshot.
        for _ in 0..2 {
            for snapshot in due(state, now).expired {
                state.apply(&Command::DeleteVolume(DeleteVolume { volume: snapshot.0 }));
            }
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
    run(&mut state, MONDAY + 4 * HOUR..MONDAY + 5 * HOUR);
    assert_eq!(names(&state, volume), ["auto-20270104-030000", "auto-20270104-040000"]);
}

/// Regression: when the time of a wrong stamp came, its old content stood for that period, which got no snapshot.
#[test]
fn a_wrong_stamp_neither_displaces_nor_replaces_a_snapshot() {
    for wrong in [MONDAY + 40 * DAY, MONDAY + 3 * DAY, MONDAY - 40 * DAY] {
        let (mut state, volume) = scheduled(&[(DAY, 5)]);
        run(&mut state, MONDAY..MONDAY + DAY + HOUR);
        take(&mut state, volume, name(wrong + 1000), wrong + 1000);
        run(&mut state, MONDAY + DAY + HOUR..MONDAY + 4 * DAY + HOUR);
        let all = names(&state, volume);
        assert!((0..5).all(|day| all.contains(&name(MONDAY + day * DAY).as_str())), "{all:?}");
        run(&mut state, MONDAY + 4 * DAY + HOUR..MONDAY + 9 * DAY);
        assert_eq!(names(&state, volume), Vec::from_iter((4..9).map(|day| name(MONDAY + day * DAY))));
    }
}

/// Gives the volume's policy other rules. Returns the snapshots that these shorten.
fn reschedule(state: &mut ClusterState, rules: &[(u64, u32)], unix_ms: u64, agrees: bool) -> Vec<Shortened> {
    let rules = rules.iter().map(|&(every_ms, keep)| SnapshotRule { every_ms, keep }).collect();
    let snapshots = Some(SnapshotRules { rules });
    let change =
        Command::ChangePolicy(PolicyChange { name: "default".into(), snapshots, ..Default::default() });
    let mut after = state.clone();
    after.apply(&change);
    let listed = shortened(state, &after, unix_ms);
    let delete_snapshots = listed.iter().filter(|_| agrees).map(|one| one.snapshot.0).collect();
    let command = Some(Box::new(change.into()));
    state.apply(&Command::Reschedule(Box::new(Reschedule { command, unix_ms, delete_snapshots })));
    assert_eq!(ClusterState::from_image(state.image()).as_ref(), Ok(&*state));
    listed
}

/// Regression: a policy with another schedule deleted most snapshots within seconds, and its dry run named none.
#[test]
fn each_snapshot_ends_when_the_change_of_its_schedule_has_said() {
    const NOW: u64 = MONDAY + 5 * HOUR;
    let new_rules: [(&[(u64, u32)], usize); 4] =
        [(&[(DAY, 1)], 3), (&[(10 * MINUTE, 8)], 4), (&[(HOUR, 3)], 4), (&[(HOUR, 4), (DAY, 2)], 0)];
    for ((rules, count), agrees) in new_rules.into_iter().flat_map(|rules| [(rules, false), (rules, true)]) {
        let (mut state, _) = scheduled(&[(HOUR, 4)]);
        run(&mut state, MONDAY..NOW + 1);
        let listed = reschedule(&mut state, rules, NOW, agrees);
        assert_eq!(listed.len(), count, "{rules:?}");
        for now in (NOW..NOW + 5 * HOUR).step_by(10 * MINUTE as usize) {
            run(&mut state, now..now + 1);
            for one in &listed {
                let end = if agrees { one.new_end_unix_ms } else { one.old_end_unix_ms };
                assert_eq!(
                    state.map().volumes.get(&one.snapshot).is_some(),
                    now < end,
                    "{rules:?}: {one:?} at {now}"
                );
            }
        }
    }
}

#[test]
fn a_new_schedule_spares_the_snapshots_of_an_ended_one_for_good() {
    let (mut state, volume) = scheduled(&[(HOUR, 4)]);
    run(&mut state, MONDAY..MONDAY + 2 * HOUR);
    assert_eq!(reschedule(&mut state, &[], MONDAY + 2 * HOUR, false), []);
    let listed = reschedule(&mut state, &[(DAY, 1)], MONDAY + 3 * HOUR, false);
    assert_eq!(Vec::from_iter(listed.iter().map(|one| one.old_end_unix_ms)), [NEVER, NEVER]);
    run(&mut state, MONDAY + 9 * DAY..MONDAY + 9 * DAY + 1);
    assert_eq!(
        names(&state, volume),
        ["auto-20270104-000000", "auto-20270104-010000", "auto-20270113-000000"]
    );
}

#[test]
fn no_schedule_concerns_a_label_or_a_file_system_before_the_upgrade() {
    let mut state = sample::at_level(&scheduled(&[(HOUR, 1)]).0, FeatureLevel::WHOLE_COPIES);
    state.apply(&sample::add_file_system("home", "default"));
    let new = crate::state::command::NewVolume { policy: "later".into(), ..sample::new_volume("db", 3) };
    state.apply(&Command::CreateVolume(new.into()));
    let snapshots = Some(SnapshotRules { rules: vec![SnapshotRule { every_ms: HOUR, keep: 1 }] });
    state.apply(&Command::CreatePolicy(PolicyChange {
        name: "later".into(),
        snapshots,
        ..Default::default()
    }));
    let names = |state: &ClusterState| {
        Vec::from_iter(super::scheduled(state).map(|(volume, _)| volume_label(&volume.name)))
    };
    assert_eq!(names(&state), ["vm", "file system home (data)"]);
    assert_eq!(names(&sample::at_level(&state, FeatureLevel::FIFTH)), ["vm"]);
    let db = state.map().volume_named("db").expect("it was created").id;
    take(&mut state, db, name(MONDAY), MONDAY);
    assert!(matches!(
        state.apply(&Command::DeleteVolume(DeleteVolume { volume: db.0 })).0,
        Reply::Refused(_)
    ));
}
