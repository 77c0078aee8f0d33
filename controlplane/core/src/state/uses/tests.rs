//! The list of uses, and the answers that depend on the feature level. The tests of each command check its other answers.

use xsan_formats::error::Code;
use xsan_formats::proto::{BackupCommand, BackupPlan, SetBackupScheduleRequest, backup_command};

use super::*;
use crate::sample;
use crate::state::command::{Command, EndSnapshot, NewSnapshots};

#[test]
fn a_volume_lists_its_uses_and_the_first_one_refuses() {
    let mut state = sample::state(3, 3);
    let uses = |state: &ClusterState| state.uses(&state.map().volumes[&VolumeId(1)]);
    assert_eq!(uses(&state), [""; 0]);
    let snapshots = vec![(VolumeId(1), "a".to_owned())];
    state.apply(&Command::BeginSnapshot(
        NewSnapshots { snapshots, created_unix_ms: 1, request: 7, content_id: 0 }.into(),
    ));
    state.apply(&Command::EndSnapshot(EndSnapshot { request: 7, taken: true }));
    sample::open(&mut state, "vm", 2);
    let plan = BackupPlan {
        name: "nightly".into(),
        prefixes: vec!["v".into()],
        repository: "s3://backups".into(),
        every_ms: 1000,
        late_after_ms: 2000,
        chain_max: 1,
        ..BackupPlan::default()
    };
    let step =
        Some(backup_command::Step::Set(SetBackupScheduleRequest { plan: Some(plan), replaces: false }));
    state.apply(&Command::ChangeBackup(BackupCommand { name: "nightly".into(), unix_ms: 1, step }.into()));
    assert_eq!(uses(&state), ["clients at n2", "1 snapshot", "backup schedule nightly"]);

    let code = |state: &ClusterState, intent| {
        state.admit(&state.map().volumes[&VolumeId(1)], intent).map_err(|error| error.code())
    };
    assert_eq!(
        [Intent::Delete, Intent::Grow].map(|intent| code(&state, intent)),
        [Err(Code::VolumeAttached), Ok(())]
    );
    sample::close(&mut state, "vm", 2);
    assert_eq!(
        [Intent::Delete, Intent::Rename].map(|intent| code(&state, intent)),
        [Err(Code::HasSnapshots), Ok(())]
    );
}

#[test]
fn a_new_refusal_begins_at_its_level() {
    let answer = Intent::MakeExclusive.answer(Use::Standby);
    assert_eq!(
        [FeatureLevel::GUARDS, FeatureLevel::WHOLE_COPIES].map(|level| answer.refuses(level)),
        [false, true]
    );
}
