use xsan_formats::ids::{Layer, VolumeId};
use xsan_formats::map::Volume;

use super::*;
use crate::sample;
use crate::state::command::{DeleteVolume, EndSnapshot, NewSnapshots, RollBack};

/// A cluster with volume `vm`, which had snapshots `a`, `b` and `c`. All but these are deleted.
fn state(level: FeatureLevel, kept: &[&str]) -> ClusterState {
    let mut state = sample::at_level(&sample::state(3, 3), level);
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

fn merging(state: &ClusterState) -> Vec<Layer> {
    map::Merges::of(state.map()).running().map(|(_, layer, _)| layer).collect()
}

#[test]
fn below_level_7_a_layer_is_dropped_once_all_primaries_have_searched_its_lineage() {
    let mut state = state(FeatureLevel::GUARDS, &["c"]);
    assert_eq!((chain(&state), merging(&state).len()), (4, 1));
    let mut merges = Merges::default();
    let (now, old) = (state.version(), MapVersion(state.version().0 - 1));
    assert_eq!(merges.decide(&state, |_, _, _| None), None);
    let early = merges.decide(&state, |_, _, _| Some(old));
    assert_eq!(early, None, "the nodes searched before they knew the merge");
    assert_eq!(merges.decide(&state, |node, _, _| (node != NodeId(2)).then_some(now)), None);
    assert_eq!(
        merges.decide(&state, |_, _, layer| layer.map(|_| now)),
        None,
        "earlier releases report no layers"
    );
    let first = merges.decide(&state, |_, _, _| Some(now)).expect("all nodes have searched");
    state.apply(&first);
    assert_eq!(chain(&state), 3);
    assert!(state.apply(&first).1.is_empty(), "a repeated command");
    assert_eq!(merges.decide(&state, |_, _, _| Some(now)), None, "the next merge needs a new search");
    let now = state.version();
    let second = merges.decide(&state, |_, _, _| Some(now)).expect("all nodes have searched");
    state.apply(&second);
    // The snapshot reads the lowest layer now, and the volume builds on it.
    assert_eq!((chain(&state), top(&state, "c").top, merging(&state).len()), (2, Layer(0), 0));
    assert_eq!(ClusterState::from_image(state.image()).expect("the image is complete"), state);
}

#[test]
fn one_command_drops_a_whole_run_and_a_stuck_layer_delays_no_other() {
    let (mut state, mut merges) = (state(FeatureLevel::HIGHEST, &["c"]), Merges::default());
    let ([lower, upper], now) = (merging(&state)[..].try_into().expect("both layers merge"), state.version());
    let lineage = top(&state, "c").lineage;
    assert_eq!(
        [lower, upper].map(|layer| map::Merges::of(state.map()).target(lineage, layer)),
        [Some(Layer(0)); 2]
    );
    let both = merges.decide(&state, |_, _, _| Some(now)).expect("all nodes have searched");
    let (all_dropped, _) = state.tried(&both).expect("it is never refused");
    assert_eq!((chain(&all_dropped), top(&all_dropped, "c").top), (2, Layer(0)));
    let one = merges
        .decide(&state, |_, _, layer| (layer == Some(upper)).then_some(now))
        .expect("one layer is empty");
    state.apply(&one);
    assert_eq!((merging(&state), top(&state, "c").top), (vec![lower], lower));
    // The search of the other layer still counts.
    state.apply(&merges.decide(&state, |_, _, _| Some(now)).expect("all nodes have searched"));
    assert_eq!(state.map().layers, all_dropped.map().layers);
    assert!(state.apply(&both).1.is_empty(), "a repeated command");
}

/// Such a report names only the layer that merges at its time. So a paused one was dropped with its data.
#[test]
fn searches_from_before_level_7_drop_no_layer_after_it() {
    let (before, mut merges) = (state(FeatureLevel::GUARDS, &["c"]), Merges::default());
    assert_eq!(merges.decide(&before, |_, _, _| None), None);
    let mut after = sample::at_level(&before, FeatureLevel::HIGHEST);
    sample::add_home_volume(&mut after, "other", 3);
    assert_eq!(merges.decide(&after, |_, _, _| Some(before.version())), None);
    assert!(merges.decide(&after, |_, _, _| Some(after.version())).is_some());
}

#[test]
fn layers_that_something_starts_at_stay() {
    let state = |kept| state(FeatureLevel::HIGHEST, kept);
    assert!(merging(&state(&["a", "b", "c"])).is_empty());
    // The volume still writes to its top.
    assert_eq!(merging(&state(&[])).len(), 2);
    let mut kept = state(&["a", "c"]);
    assert_eq!(merging(&kept), [top(&kept, "c").top]);
    kept.apply(&Command::RollBack(RollBack { snapshot: top(&kept, "a").id.0 }));
    assert_eq!(merging(&kept), [top(&kept, "c").top]);
}
