use std::net::{IpAddr, Ipv4Addr};

use super::*;
use crate::ids::PoolId;
use crate::map::{Group, Move, MoveStage, Node, Pool, Volume};

/// A map with a node, a pool with one group, and volumes.
fn map(version: u64, volumes: u32) -> ClusterMap {
    let node = Node {
        id: NodeId(1),
        name: "node-1".into(),
        address: IpAddr::V4(Ipv4Addr::LOCALHOST),
        control_port: 8080,
        failure_domain: String::new(),
        voter: true,
        client_addresses: Vec::new(),
        data: None,
    };
    let pool = Pool { id: PoolId(1), replica_count: 1, min_replicas: 1, group_count: 1, ..Pool::default() };
    let group = pool.groups().next().expect("the pool has a group");
    let groups = [Group {
        id: group,
        epoch: crate::ids::Epoch(1),
        primary: None,
        members: Vec::new(),
        former: Vec::new(),
        dropped: Vec::new(),
        lost_in: MapVersion(0),
        emptied_below: Lineage(0),
        keepers: Vec::new(),
    }];
    let volume = |id| Volume {
        id: VolumeId(id),
        name: format!("{id}-{}", "n".repeat(100)),
        lineage: Lineage(u64::from(id)),
        pool: pool.id,
        ..Volume::default()
    };
    ClusterMap {
        version: MapVersion(version),
        nodes: [(node.id, node)].into_iter().collect(),
        groups: groups.into_iter().map(|group| (group.id, group)).collect(),
        volumes: (1..=volumes).map(volume).map(|volume| (volume.id, volume)).collect(),
        pools: [(pool.id, pool)].into_iter().collect(),
        layer_end: Layer(9),
        ..ClusterMap::default()
    }
}

/// Sends the parts as messages, and puts them together again.
fn transfer(parts: Vec<proto::MapChange>) -> proto::MapChange {
    let count = parts.len();
    let mut change = proto::MapChange::default();
    for (index, part) in parts.into_iter().enumerate() {
        let part = proto::MapChange::decode(&part.encode_to_vec()[..]).expect("a valid message");
        assert_eq!(part.is_last, index + 1 == count);
        change.append(part);
    }
    change
}

#[test]
fn a_change_leads_from_any_map_to_any_later_one() {
    let before = map(1, 3);
    let mut after = before.clone();
    after.version = MapVersion(2);
    after.volumes.remove(&VolumeId(1));
    after.volumes.insert(VolumeId(2), Volume { top: Layer(8), ..after.volumes[&VolumeId(2)].clone() });
    after.layers.insert((Lineage(2), Layer(0)), None);
    after.layers.insert((Lineage(2), Layer(8)), Some(Layer(0)));
    after.volumes.insert(VolumeId(4), Volume { id: VolumeId(4), ..after.volumes[&VolumeId(3)].clone() });
    let (to, since) = (Lineage(9), MapVersion(2));
    after.moves.insert(
        Lineage(3),
        Move { to, pool: PoolId(1), stage: MoveStage::Copying, since, turns: 0, marks: None },
    );
    let change = transfer(after.changes_since(&before));
    let changed = change.changed.as_ref().expect("every change has a head");
    assert_eq!((changed.volumes.len(), changed.groups.len(), changed.nodes.len()), (2, 0, 0));
    assert_eq!(before.changed_by(change.clone()), Ok(after.clone()));
    assert!(after.changed_by(change).is_err(), "the change is for the map before");

    let mut last = after.clone();
    last.version = MapVersion(3);
    last.layers = Default::default();
    last.moves.remove(&Lineage(3));
    assert_eq!((after.copied_from(to), last.copied_from(to)), (Some(Lineage(3)), None));
    last.volumes.insert(VolumeId(2), Volume { top: Layer(0), ..last.volumes[&VolumeId(2)].clone() });
    assert_eq!(after.changed_by(transfer(last.changes_since(&after))), Ok(last.clone()));
    assert_eq!(after.changed_by(transfer(last.changes_since(&ClusterMap::default()))), Ok(last));
}

#[test]
fn what_unchanged_entries_need_cannot_be_removed() {
    let mut before = map(1, 1);
    before.layers.insert((Lineage(1), Layer(0)), None);
    let removed = proto::Layer { lineage: 1, layer: 0, parent: None };
    let head = proto::ClusterMap { version: 2, layer_end: 9, ..proto::ClusterMap::default() };
    let change = |removed_layers| proto::MapChange {
        base: 1,
        changed: Some(head.clone()),
        removed_layers,
        is_last: true,
        ..proto::MapChange::default()
    };
    assert!(before.changed_by(change(vec![removed])).is_ok(), "the volume starts at layer 0 anyway");
    before.layers.insert((Lineage(1), Layer(3)), Some(Layer(0)));
    assert!(before.changed_by(change(vec![removed])).is_err());
}

#[test]
fn a_large_map_comes_in_parts_that_fit_into_a_frame() {
    let map = map(7, 40_000);
    let parts = map.changes_since(&ClusterMap::default());
    assert!(parts.len() > 1);
    assert!(parts.iter().all(|part| part.encoded_len() < MAP_PART_BYTES * 5 / 4));
    assert_eq!(ClusterMap::default().changed_by(transfer(parts)), Ok(map));
}
