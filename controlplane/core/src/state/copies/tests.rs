//! A volume on three nodes had two replicas. One disk died during a planned restart, and flushed writes were lost.

use super::*;
use crate::sample;
use crate::state::command::{Command, NewVolume};

fn create(state: &mut ClusterState, name: &str) -> Volume {
    let new = NewVolume {
        default_replica_count: state.written_replica_count(),
        request: 9,
        ..sample::new_volume(name, 0)
    };
    state.apply(&Command::CreateVolume(new.into()));
    state.map().volume_named(name).expect("it is created").clone()
}

fn count(state: &ClusterState, volume: &Volume) -> u8 {
    state.map().pools[&state.destination(&state.map().volumes[&volume.id])].replica_count
}

#[test]
fn a_volume_has_three_replicas_where_three_failure_domains_have_stores() {
    for (domains, expected) in
        [(&["a", "b", "c"][..], 3), (&["a", "a", "b"], 2), (&["default"; 3], 3), (&["a", "b"], 2)]
    {
        let mut state = sample::racks(domains, 1);
        let volume = create(&mut state, "db");
        assert_eq!(
            (count(&state, &volume), state.awaits_third_replica(volume.id)),
            (expected, expected == 2),
            "{domains:?}"
        );
    }
}

#[test]
fn only_a_volume_of_this_rule_grows_and_only_once() {
    let mut state = sample::racks(&["default"; 2], 2);
    let (typed, new) = (state.map().volumes[&VolumeId(1)].clone(), create(&mut state, "db"));
    let grow = |state: &mut ClusterState| {
        for volume in [&typed, &new] {
            state.apply(&Command::GrowVolume(GrowVolume { volume: volume.id.0 }));
        }
        [&typed, &new].map(|volume| count(state, volume))
    };
    assert_eq!(grow(&mut state), [2, 2]);
    sample::add_node(&mut state, 3);
    assert_eq!(grow(&mut state), [2, 3]);
    assert!(!state.awaits_third_replica(new.id));
    assert_eq!(ClusterState::from_image(state.image()), Ok(state));
}

#[test]
fn a_count_in_the_configuration_of_one_node_holds_for_the_cluster() {
    let mut state = sample::state(3, 3);
    state.apply(&Command::SetWrittenCount(SetWrittenCount { node: 2, replica_count: 2 }));
    let volume = create(&mut state, "db");
    assert_eq!((count(&state, &volume), state.short_of_replicas().count()), (2, 0));
    state.apply(&Command::SetWrittenCount(SetWrittenCount { node: 2, replica_count: 0 }));
    assert_eq!((state.short_of_replicas().count(), state.awaits_third_replica(volume.id)), (1, false));
}
