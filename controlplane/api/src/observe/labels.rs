//! Finds volumes and stores that show the name of a policy, but do not get its values. Part of `health`.

use std::collections::BTreeMap;

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::labels::Mismatch;
use xsan_protocol::health::Check;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::objects::describe_volume;

/// Volumes that one finding names.
const NAMED_MAX: usize = 5;

/// Calls `add` with the check, the object and the message of each finding.
pub fn check(state: &ClusterState, mut add: impl FnMut(Check, String, String)) {
    let policies =
        BTreeMap::from_iter(state.policies().all().into_iter().map(|policy| (policy.name.clone(), policy)));
    let mut found = BTreeMap::<_, Vec<&str>>::new();
    for volume in state.map().volumes.writable().filter(|volume| state.has_label(volume)) {
        if let Some(mismatch) = policies.get(&volume.policy).and_then(|policy| state.mismatch(volume, policy))
        {
            found.entry((&volume.policy, mismatch)).or_default().push(&volume.name);
        }
    }
    for ((policy, mismatch), names) in found {
        let (check, what) = match mismatch {
            Mismatch::Unencrypted => (Check::PolicyNotMet, "no encryption"),
            Mismatch::FewerReplicas => (Check::PolicyNotMet, "fewer replicas"),
            Mismatch::NoSnapshots => (Check::PolicyNotMet, "no scheduled snapshots"),
            Mismatch::OtherValues => (Check::PolicyNotFollowed, "other values"),
        };
        let (named, others) = names.split_at(names.len().min(NAMED_MAX));
        let named = Vec::from_iter(named.iter().copied().map(describe_volume)).join(", ");
        let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        add(check, format!("policy {policy}"), format!("only a label, with {what}, on {named}{more}"));
    }
    for store in state.catalog().stores.iter().filter(|store| !store.is_snapshot()) {
        let data = &state.map().volumes[&VolumeId(store.data_volume)];
        let name = &data.policy;
        if policies.get(name).is_some_and(|policy| !policy.snapshots.is_empty())
            && state.schedule_of(data).is_empty()
        {
            add(Check::ScheduleUnused, store.describe(), format!("policy {name} takes no snapshots of it"));
        }
    }
}

#[cfg(test)]
mod tests {
    use xsan_control_core::state::command::{Command, NewVolume, SetPolicy};
    use xsan_protocol::feature::FeatureLevel;
    use xsan_protocol::policy::Media;
    use xsan_protocol::proto::{PolicyChange, SnapshotRule, SnapshotRules};

    use super::super::sample;
    use super::*;

    fn findings(state: &ClusterState) -> Vec<(Check, String)> {
        let mut all = Vec::new();
        check(state, |check, _, message| all.push((check, message)));
        all
    }

    fn labelled(mut state: ClusterState, label: &str) -> ClusterState {
        let new = NewVolume { policy: label.into(), default_replica_count: 2, ..sample::new_volume("db", 0) };
        state.apply(&Command::CreateVolume(new.into()));
        state
    }

    fn hourly() -> Option<SnapshotRules> {
        Some(SnapshotRules { rules: vec![SnapshotRule { every_ms: 3_600_000, keep: 2 }] })
    }

    #[test]
    fn a_label_is_reported_once_a_policy_with_other_values_has_its_name() {
        let state = labelled(sample::at_level(&sample::state(3, 3), FeatureLevel::WHOLE_COPIES), "secrt");
        assert_eq!(findings(&state), []);
        let base = || PolicyChange { name: "secrt".into(), ..Default::default() };
        for (change, check, what) in [
            (PolicyChange { encrypted: Some(true), ..base() }, Check::PolicyNotMet, "no encryption"),
            (PolicyChange { replica_count: Some(3), ..base() }, Check::PolicyNotMet, "fewer replicas"),
            (PolicyChange { snapshots: hourly(), ..base() }, Check::PolicyNotMet, "no scheduled snapshots"),
            (
                PolicyChange { media: Some(Media::Ssd.to_message()), ..base() },
                Check::PolicyNotFollowed,
                "other values",
            ),
        ] {
            let mut state = state.clone();
            state.apply(&Command::CreatePolicy(change));
            assert_eq!(findings(&state), [(check, format!("only a label, with {what}, on volume db"))]);
        }
        let mut state = state;
        state.apply(&Command::CreatePolicy(base()));
        assert_eq!(findings(&state), [], "it has the values of the policy");
        state.apply(&Command::ChangePolicy(PolicyChange { snapshots: hourly(), ..base() }));
        state.apply(&Command::SetPolicy(SetPolicy {
            volume: 2,
            policy: "secrt".into(),
            related: false,
            replica_count: 0,
        }));
        assert_eq!(findings(&state), []);
        state.apply(&sample::add_file_system("home", "secrt"));
        assert_eq!(findings(&state), []);
        assert_eq!(
            findings(&sample::at_level(&state, FeatureLevel::FIFTH)),
            [(Check::ScheduleUnused, "policy secrt takes no snapshots of it".into())]
        );
    }

    #[test]
    fn a_label_of_the_first_release_is_no_warning() {
        let old = sample::at_level(&sample::state(3, 3), FeatureLevel::FIRST);
        let new = NewVolume { policy: "high-performance".into(), ..sample::new_volume("db", 2) };
        let mut old = old;
        old.apply(&Command::CreateVolume(new.into()));
        assert_eq!(findings(&old), []);
        let mut state = sample::at_level(&old, FeatureLevel::HIGHEST);
        let name = "high-performance".into();
        state.apply(&Command::ChangePolicy(PolicyChange {
            name,
            replica_count: Some(3),
            ..Default::default()
        }));
        assert!(matches!(findings(&state)[..], [(Check::PolicyNotFollowed, _)]));
    }
}
