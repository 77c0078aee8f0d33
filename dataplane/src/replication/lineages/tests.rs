use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{PoolId, VolumeId};
use xsan_formats::map::{Move, Pool};

use super::*;
use crate::testing::Random;

/// Layers 0 ← 1 ← 2 ← 4, and 1 ← 3. Volumes on 4 and 3, a snapshot on 1.
fn tree() -> LayerTree {
    let parents = [(0, None), (1, Some(0)), (2, Some(1)), (3, Some(1)), (4, Some(2))];
    let parents = parents.into_iter().map(|(layer, parent)| (Layer(layer), parent.map(Layer))).collect();
    let view =
        |handle, top, is_snapshot| View { handle, top, is_snapshot, is_leaving: false, frozen_since: None };
    let views = [
        view(VolumeHandle(9), Layer(1), true),
        view(VolumeHandle(0), Layer(4), false),
        view(VolumeHandle(3), Layer(3), false),
    ];
    LayerTree::new(&parents, views.into_iter())
}

#[test]
fn a_layer_reaches_itself_and_everything_below() {
    let tree = tree();
    let reached = |above| Vec::from_iter((0..=5).filter(|layer| tree.reaches(Layer(above), Layer(*layer))));
    assert_eq!(reached(4), [0, 1, 2, 4]);
    assert_eq!(reached(3), [0, 1, 3]);
    assert_eq!(reached(1), [0, 1]);
}

#[test]
fn layers_are_shared_as_long_as_several_views_read_them() {
    let tree = tree();
    assert_eq!(
        (0..=4).map(|layer| tree.is_shared(Layer(layer))).collect::<Vec<_>>(),
        [true, true, false, false, false]
    );
    assert_eq!(
        (0..=4).map(|layer| tree.is_top(Layer(layer))).collect::<Vec<_>>(),
        [false, true, false, true, true]
    );
    assert_eq!(tree.view(VolumeHandle(0)).map(|view| view.top), Some(Layer(4)));
    assert_eq!(tree.view(VolumeHandle(1)), None);
}

#[test]
fn only_units_that_every_view_finds_in_newer_layers_are_unread() {
    let tree = tree();
    let unread = |layer, held: &[(u32, u64)]| {
        let held = held.iter().filter(|(of, _)| *of >= layer).map(|(layer, units)| (Layer(*layer), *units));
        tree.unread_units(&Vec::from_iter(held))
    };
    // The snapshot on layer 1 reads the units of layer 0 that layer 1 lacks.
    assert_eq!(unread(0, &[(0, 0b1111), (1, 0b0011), (3, 0b0110), (4, 0b1110)]), 0b0011);
    // A unit that both layer 2 and layer 4 have hides layer 0 once, not twice.
    assert_eq!(unread(0, &[(0, 1), (2, 1), (4, 1)]), 0);
    assert_eq!(unread(2, &[(0, 1), (2, 0b11), (4, 0b01)]), 0b01);
    assert_eq!(unread(1, &[(1, 0b11), (3, 0b11), (4, 0b11)]), 0, "the snapshot reads its top");
}

/// Regression test: parts that were still on their way when a move turned counted as data that returns.
/// They filled the new pool's stores beyond the fill limit.
#[test]
fn a_part_that_arrives_while_its_move_turns_obeys_the_fill_limit() {
    let needed = |stage, turns| {
        let mut map = ClusterMap::default();
        for (id, replica_count) in [(PoolId(1), 2), (PoolId(2), 3)] {
            map.pools.insert(id, Pool { id, replica_count, ..Pool::default() });
        }
        let volume = Volume { id: VolumeId(1), lineage: Lineage(1), pool: PoolId(1), ..Volume::default() };
        map.volumes.insert(volume.id, volume);
        map.moves.insert(
            Lineage(1),
            Move { to: Lineage(2), pool: PoolId(2), stage, since: MapVersion(1), turns, marks: None },
        );
        let mut lineages = Lineages::default();
        lineages.update(&map);
        lineages.room_needed(Lineage(2))
    };
    assert_eq!(needed(MoveStage::Turning, 0), Some(Room::Free));
    assert_eq!(needed(MoveStage::Copying, 1), Some(Room::Crowded), "data that returns may exceed the limit");
}

/// An open of one of 1,000 clones made each shard build their whole tree again.
#[test]
fn other_clients_change_the_tokens_of_a_lineage_and_keep_its_tree() {
    let (mut map, lineage) = (ClusterMap { layer_end: Layer(20), ..ClusterMap::default() }, Lineage(1));
    map.layers.insert((lineage, Layer(0)), None);
    for number in [1, 2] {
        let (id, top) = (VolumeId(number), Layer(number));
        map.layers.insert((lineage, top), Some(Layer(0)));
        let handle = VolumeHandle::from_counter(top);
        map.volumes
            .insert(id, Volume { id, name: id.to_string(), lineage, top, handle, ..Volume::default() });
    }
    let mut lineages = Lineages::default();
    lineages.update(&map);
    let tree = lineages.get(lineage).cloned().expect("it has layers");
    for (id, numbers) in [(2, &[10][..]), (1, &[11]), (2, &[10, 12]), (2, &[12]), (1, &[]), (2, &[])] {
        let tokens = numbers.iter().map(|number| FencingToken::from_counter(Layer(*number)));
        map.volumes[&VolumeId(id)].tokens = tokens.collect();
        assert!(lineages.update(&map).is_any);
        assert_eq!(lineages.states[&lineage], LineageState::of(&map, lineage, &lineages.states[&lineage]));
        assert!(lineages.get(lineage).is_some_and(|now| Arc::ptr_eq(now, &tree)));
    }
}

/// Takes a snapshot, makes a clone, deletes something or drops a merged layer, as the cluster state does.
fn change_family(map: &mut ClusterMap, random: &mut Random) {
    let lineage = Lineage(1);
    let pick = random.below(map.volumes.len() as u64) as usize;
    let one = map.volumes.values().nth(pick).expect("the first volume stays").clone();
    let (top, id) = (map.layer_end, VolumeId(map.layer_end.0));
    let made = Volume { id, name: id.to_string(), handle: VolumeHandle::from_counter(top), ..one.clone() };
    map.layer_end.0 += 1;
    match (random.below(5), one.snapshot_of) {
        (0..2, None) => {
            map.layers.insert((lineage, top), Some(one.top));
            map.volumes.insert(id, Volume { snapshot_of: Some(one.id), ..made });
            map.volumes.insert(one.id, Volume { top, ..one });
        }
        (0, Some(_)) => {
            map.layers.insert((lineage, top), Some(one.top));
            map.volumes.insert(id, Volume { top, snapshot_of: None, ..made });
        }
        (2, _) if one.id != VolumeId(1) => {
            map.volumes.remove(&one.id);
            let mut next = Some(one.top);
            while let Some(layer) = next
                && map.volumes.on_layer(lineage, layer).count() + map.layers.children(lineage, layer).count()
                    == 0
            {
                next = map.layers.remove(&(lineage, layer)).flatten();
            }
        }
        _ => {
            let Some((_, layer, _)) = Merges::of(map).running().nth(random.below(4) as usize) else { return };
            let parent = map.layers.remove(&(lineage, layer)).flatten();
            for child in Vec::from_iter(map.layers.children(lineage, layer)) {
                map.layers.insert((lineage, child), parent);
            }
            for one in Vec::from_iter(map.volumes.on_layer(lineage, layer).cloned()) {
                map.volumes.insert(one.id, Volume { top: parent.expect("it has merged into one"), ..one });
            }
        }
    }
}

/// Each snapshot of one of 1,000 clones made each shard build their whole tree again, and search all its blocks.
#[test]
fn a_family_that_follows_its_changes_equals_one_that_is_built_again() {
    for seed in 0..20 {
        let feature_level = [FeatureLevel::GUARDS, FeatureLevel::HIGHEST][seed as usize % 2];
        let (mut random, lineage, id) = (Random::new(seed), Lineage(1), VolumeId(1));
        let mut map = ClusterMap { layer_end: Layer(2), feature_level, ..ClusterMap::default() };
        map.layers.extend([((lineage, Layer(0)), None), ((lineage, Layer(1)), Some(Layer(0)))]);
        map.volumes.insert(id, Volume { id, lineage, top: Layer(1), ..Volume::default() });
        let mut lineages = Lineages::default();
        lineages.update(&map);
        for _ in 0..100 {
            // A shard may skip maps.
            (0..=random.below(4)).for_each(|_| change_family(&mut map, &mut random));
            map.version.0 += 1;
            let was_merging = BTreeSet::from_iter(lineages.merges.running().map(|(_, layer, _)| layer));
            let changes = lineages.update(&map);
            assert!(!changes.must_search, "no search passes all blocks");
            assert_eq!(
                lineages.states[&lineage],
                LineageState::of(&map, lineage, &lineages.states[&lineage])
            );
            for (layer, _) in map.layers.of_lineage(lineage) {
                let merges = map.is_merging(lineage, layer);
                assert_eq!(lineages.merges.has(lineage, layer), merges, "seed {seed}, {layer:?}");
                // A merge that each deletion started again would never end.
                let is_searched = changes.layers.contains(&(lineage, layer));
                assert!(!merges || was_merging.contains(&layer) != is_searched, "seed {seed}, {layer:?}");
            }
        }
    }
}

/// A leader that had missed the pause took such a layer for empty.
#[test]
fn a_merge_that_waits_for_a_move_is_listed_as_paused() {
    let (lineage, id) = (Lineage(1), VolumeId(1));
    let mut map =
        ClusterMap { layer_end: Layer(3), feature_level: FeatureLevel::HIGHEST, ..ClusterMap::default() };
    map.layers.extend(
        [(0, None), (1, Some(0)), (2, Some(1))]
            .map(|(layer, parent)| ((lineage, Layer(layer)), parent.map(Layer))),
    );
    map.volumes.insert(id, Volume { id, lineage, top: Layer(2), ..Volume::default() });
    let mut merges = Merges::of(&map);
    assert!(merges.has(lineage, Layer(1)) && merges.paused().next().is_none());
    let (stage, since) = (MoveStage::Copying, MapVersion(1));
    map.moves.insert(lineage, Move { to: Lineage(2), pool: PoolId(2), stage, since, turns: 0, marks: None });
    merges.update(&map);
    assert_eq!(
        (merges.has(lineage, Layer(1)), Vec::from_iter(merges.paused())),
        (false, vec![(lineage, Layer(1))])
    );
}
