use xsan_formats::ids::{Layer, VolumeId};
use xsan_formats::map::Volume;

use super::*;
use crate::sample;
use crate::state::command::{DeleteVolume, EndSnapshot, NewSnapshots, RollBack};

/// A cluster with volume `vm`, which had snapshots `a`, `b` and `c`. All but these are deleted.
fn state(kept: &[&str]) -> ClusterState {
    let mut state = sample::state(3, 3);
    for (request, name) in (101..).zip(["a", "b", "c"]) {
        let snapshots = vec![(VolumeId(1), name.to_owned())];
        state.apply(&Command::BeginSnapshot(
            NewSnapshots { snapshots, created_unix_ms: 1, request, content_id: 0 }.into(),
        ));
        state.apply(&Command::EndSnapshot(EndSnapshot { request, taken: true }));
    }
    for name in ["a", "b", "c"].into_iter().filter(|name| !kept.contains(name)) {
        let volume = top(&state, name).id;
        state.apply(&Command::DeleteVolume(DeleteVolume { volume: volume.0 }));
    }
    state
}

fn top(state: &ClusterState, snapshot: &str) -> Volume {
    state.map().volume_named(&format!("vm@{snapshot}")).expect("the snapshot exists").clone()
}

/// The layers below the volume, from its top.
fn chain(state: &ClusterState) -> usize {
    let volume = &state.map().volumes[&VolumeId(1)];
    let parent = |layer: &Layer| state.map().layers.get(&(volume.lineage, *layer)).copied().flatten();
    std::iter::successors(Some(volume.top), parent).count()
}

#[test]
fn a_layer_is_dropped_once_all_primaries_have_searched() {
    let mut state = state(&["c"]);
    assert_eq!((chain(&state), state.map().merges().len()), (4, 1));
    let mut merges = Merges::default();
    let (now, old) = (state.version(), MapVersion(state.version().0 - 1));
    assert_eq!(merges.decide(&state, |_, _| None), None);
    assert_eq!(
        merges.decide(&state, |_, _| Some(old)),
        None,
        "the nodes searched before they knew the merge"
    );
    assert_eq!(merges.decide(&state, |node, _| (node != NodeId(2)).then_some(now)), None);
    let first = merges.decide(&state, |_, _| Some(now)).expect("all nodes have searched");
    state.apply(&first);
    assert_eq!(chain(&state), 3);
    assert!(state.apply(&first).1.is_empty(), "a repeated command");
    assert_eq!(merges.decide(&state, |_, _| Some(now)), None, "the next merge needs a new search");
    let now = state.version();
    let second = merges.decide(&state, |_, _| Some(now)).expect("all nodes have searched");
    state.apply(&second);
    // The snapshot reads the lowest layer now, and the volume builds on it.
    assert_eq!((chain(&state), top(&state, "c").top, state.map().merges().len()), (2, Layer(0), 0));
    assert_eq!(ClusterState::from_image(state.image()).expect("the image is complete"), state);
}

#[test]
fn layers_that_something_starts_at_stay() {
    assert!(state(&["a", "b", "c"]).map().merges().is_empty());
    // Only the volume itself reads both layers.
    let all_deleted = state(&[]);
    assert_eq!(all_deleted.map().merges().len(), 1);
    let mut kept = state(&["a", "c"]);
    let Some((_, merge)) = kept.map().merges().pop_first() else {
        panic!("the layer of `b` is to be dropped")
    };
    assert_eq!(top(&kept, "c").top, merge.from);
    // A volume that restarts with other data has no merges that it knew before.
    kept.apply(&Command::RollBack(RollBack { snapshot: top(&kept, "a").id.0 }));
    assert!(kept.map().merges().contains_key(&top(&kept, "a").lineage));
}
