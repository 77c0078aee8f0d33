use std::sync::Arc;

use xsan_formats::ids::{PoolId, VolumeId};

use super::*;
use crate::volume::ledger::{DirtyVolumes, Ledger};

const MAP: MapVersion = MapVersion(7);

fn group(index: u16) -> GroupId {
    GroupId::new(PoolId(1), index)
}

fn needed(cover: &Cover) -> Vec<u16> {
    needed_of(cover, 4)
}

fn needed_of(cover: &Cover, group_count: u16) -> Vec<u16> {
    let pool = Pool { id: PoolId(1), group_count, ..Pool::default() };
    cover.groups(&pool).into_iter().map(GroupId::index).collect()
}

#[test]
fn a_flush_needs_only_the_groups_that_were_written_since_a_whole_one() {
    let dirty = DirtyGroups::default();
    let first = dirty.begin_flush(MAP, Some(MAP));
    assert_eq!(needed(&dirty.begin_flush(MAP, Some(MAP))), [0, 1, 2, 3], "the first one has not ended");
    dirty.on_written(group(2), MAP);
    dirty.on_flushed(&first);
    let second = dirty.begin_flush(MAP, Some(MAP));
    dirty.on_written(group(1), MAP);
    assert_eq!((needed(&second), needed(&dirty.begin_flush(MAP, Some(MAP)))), (vec![2], vec![1, 2]));
    dirty.on_flushed(&second);
    assert_eq!(needed(&dirty.begin_flush(MAP, Some(MAP))), [1]);
    assert_eq!(needed(&dirty.begin_flush(MAP, None)).len(), 4);
    let later = MapVersion(8);
    assert_eq!(needed(&dirty.begin_flush(later, Some(MAP))), [1], "the writers are the same");
    assert_eq!(needed(&dirty.begin_flush(later, Some(later))).len(), 4);
}

#[test]
fn the_groups_of_the_largest_pool_are_told_apart() {
    let dirty = DirtyGroups::default();
    dirty.on_flushed(&dirty.begin_flush(MAP, Some(MAP)));
    let written = [1, 257, 8192, GROUPS_PER_POOL_MAX - 1];
    written.into_iter().for_each(|index| dirty.on_written(group(index), MAP));
    let first = dirty.begin_flush(MAP, Some(MAP));
    assert_eq!((needed_of(&first, GROUPS_PER_POOL_MAX), needed_of(&first, 256)), (written.to_vec(), vec![1]));
    dirty.on_written(group(257), MAP);
    dirty.on_flushed(&first);
    assert_eq!(needed_of(&dirty.begin_flush(MAP, Some(MAP)), GROUPS_PER_POOL_MAX), [257]);
}

#[test]
fn a_write_includes_its_flush_only_for_a_client_that_flushes_each() {
    let dirty = DirtyGroups::default();
    let round = |writes: usize| {
        let included = Vec::from_iter((0..writes).map(|_| dirty.begin_write()));
        dirty.begin_flush(MAP, Some(MAP));
        included
    };
    assert_eq!([1, 1, 1, 3, 1].map(round).concat(), [false, false, true, true, false, false, false]);
}

#[test]
fn the_shards_of_a_process_share_the_groups_of_a_volume() {
    let (shared, volume) = (Arc::<Ledger>::default(), VolumeId(1));
    let [one, other] = [(), ()].map(|()| DirtyVolumes::new(shared.clone()));
    one.with(volume, |dirty| dirty.on_flushed(&dirty.begin_flush(MAP, Some(MAP))));
    other.with(volume, |dirty| dirty.on_written(group(3), MAP));
    other.on_map(&ClusterMap::default(), NodeId(1));
    assert_eq!(needed(&one.with(volume, |dirty| dirty.begin_flush(MAP, Some(MAP)))), [3]);
}

#[test]
fn a_flush_waits_for_the_lease_only_beside_other_writers() {
    let volume = |nodes: &[u32], is_claimed| Volume {
        attached_nodes: nodes.iter().copied().map(NodeId).collect(),
        is_claimed,
        ..Volume::default()
    };
    assert!(knows_pools(&volume(&[1], false), NodeId(1), false));
    for shared in [volume(&[1], true), volume(&[1, 2], false)] {
        assert!(!knows_pools(&shared, NodeId(1), false) && knows_pools(&shared, NodeId(1), true));
    }
}
