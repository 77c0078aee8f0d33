//! The scheduled snapshots of deleted volumes. Regression: `volume delete` took them along, and they were the way back.

use xsan_formats::error::Code;
use xsan_formats::ids::VolumeId;
use xsan_formats::proto::{PolicyChange, SetTenantQuotaRequest, SnapshotRule, SnapshotRules};

use super::{DAY, HOUR, MINUTE, MONDAY, names, run, scheduled, take};
use crate::sample;
use crate::state::ClusterState;
use crate::state::command::{
    CloneSnapshot, Command, DeletePolicy, DeleteVolume, NewVolume, Reply, RetireVolume, RollBack, ServePool,
};

fn refusal(state: &mut ClusterState, command: &Command) -> Option<Code> {
    match state.apply(command).0 {
        Reply::Refused(refusal) => Some(refusal.code),
        _ => None,
    }
}

fn id(state: &ClusterState, name: &str) -> u32 {
    state.map().volume_named(name).expect("the test has made it").id.0
}

fn retire(state: &mut ClusterState, name: &str, unix_ms: u64) {
    let command = Command::RetireVolume(RetireVolume { volume: id(state, name), unix_ms });
    assert_eq!([refusal(state, &command), refusal(state, &command)], [None, None]);
}

/// Creates a volume that has data.
fn create(state: &mut ClusterState, name: &str, policy: &str) -> Option<Code> {
    let new = NewVolume { policy: policy.into(), request: state.version().0, ..sample::new_volume(name, 3) };
    let refused = refusal(state, &Command::CreateVolume(new.into()));
    if refused.is_none() {
        sample::open(state, name, 1);
        sample::close(state, name, 1);
    }
    refused
}

#[test]
fn each_snapshot_stays_for_its_period_and_can_be_cloned() {
    let (mut state, volume) = scheduled(&[(HOUR, 3), (DAY, 1)]);
    let now = MONDAY + 5 * HOUR + 50 * MINUTE;
    run(&mut state, MONDAY..now);
    retire(&mut state, "vm", now);
    assert_eq!(Vec::from_iter(state.retired_as("vm").map(|one| one.name.as_str())), ["vm+deleted-1"]);
    let ends = Vec::from_iter(state.snapshots_of(volume).filter_map(|one| state.kept_until_unix_ms(one)));
    assert_eq!(ends, [now + DAY, now + HOUR, MONDAY + 7 * HOUR, MONDAY + 8 * HOUR]);

    let snapshot = id(&state, "vm+deleted-1@auto-20270104-050000");
    assert_eq!(refusal(&mut state, &Command::RollBack(RollBack { snapshot })), Some(Code::VolumeDeleted));
    assert!(state.check_may_open(&state.map().volumes[&volume], "").is_err());
    let mut restored = state.clone();
    let clone = CloneSnapshot { snapshot, name: "vm".into(), request: 9, created_unix_ms: now };
    assert_eq!(refusal(&mut restored, &Command::CloneSnapshot(clone)), None);
    assert_eq!(restored.schedule_of(&restored.map().volumes[&VolumeId(id(&restored, "vm"))]).len(), 2);

    let mut freed = state.clone();
    assert_eq!(refusal(&mut freed, &Command::DeleteVolume(DeleteVolume { volume: volume.0 })), None);
    assert!(freed.map().volumes.is_empty());

    run(&mut state, now..MONDAY + 7 * HOUR + 1);
    assert_eq!(names(&state, volume), ["auto-20270104-000000", "auto-20270104-050000"]);
    run(&mut state, now + DAY..now + DAY + 1);
    assert!(state.map().volumes.is_empty());
}

#[test]
fn a_deleted_file_holds_neither_its_pool_nor_its_policy() {
    let mut state = sample::state(3, 3);
    let snapshots = Some(SnapshotRules { rules: vec![SnapshotRule { every_ms: DAY, keep: 2 }] });
    state.apply(&Command::CreatePolicy(PolicyChange {
        name: "gold".into(),
        snapshots,
        ..Default::default()
    }));
    state.apply(&Command::ServePool(ServePool { volume: 1, pool: "pool".into() }));
    let longest = format!("pool/{}", "ä".repeat(61));
    for day in 0..2 {
        assert_eq!(create(&mut state, &longest, "gold"), None, "the first one has filled the pool");
        run(&mut state, MONDAY + day * DAY..MONDAY + day * DAY + 1);
        retire(&mut state, &longest, MONDAY + day * DAY);
    }
    assert_eq!(refusal(&mut state, &Command::DeleteVolume(DeleteVolume { volume: 1 })), None);
    assert_eq!(refusal(&mut state, &Command::DeletePolicy(DeletePolicy { name: "gold".into() })), None);
    for (day, count) in [(1, 2), (2, 1), (3, 0)] {
        run(&mut state, MONDAY + day * DAY..MONDAY + day * DAY + 1);
        assert_eq!(state.retired_as(&longest).count(), count);
    }
}

#[test]
fn a_tenant_has_room_for_the_way_back_but_not_for_any_number_of_deleted_volumes() {
    let (mut state, _) = scheduled(&[(DAY, 7)]);
    let (prefix, provisioned_bytes_max) = ("web-".into(), Some(1 << 30));
    let quota =
        SetTenantQuotaRequest { prefix, provisioned_bytes_max, names_max: Some(1), ..Default::default() };
    state.apply(&Command::SetQuota(quota));
    for hour in 0..2 {
        assert_eq!(create(&mut state, "web-1", ""), None);
        let (volume, now) = (VolumeId(id(&state, "web-1")), MONDAY + hour * HOUR);
        take(&mut state, volume, crate::schedule::name(now), now);
        retire(&mut state, "web-1", MONDAY);
    }
    assert_eq!(create(&mut state, "web-1", ""), Some(Code::TenantFull));
}
