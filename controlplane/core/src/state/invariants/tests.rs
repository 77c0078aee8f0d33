//! Damaged states and wrong steps, each of which must break its invariant.

use std::sync::Arc;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{Epoch, GroupId, Layer, Lineage, MapVersion, NodeId, PoolId, VolumeId};
use xsan_formats::proto::{self, FileLock, Hold, Task, TaskKind, VolumeClient};

use super::*;
use crate::sample;
use crate::state::command::{EndSnapshot, NewSnapshots};
use crate::state::roster::Identities;
use crate::state::tasks::Tasks;

const VM: VolumeId = VolumeId(1);
const SNAPSHOT: VolumeId = VolumeId(2);
const LINEAGE: Lineage = Lineage(1);
const GROUP: GroupId = GroupId::new(PoolId(1), 5);

/// The rule that a change must break, and the change.
type Case = (&'static str, fn(&mut ClusterState));

/// Four nodes, a volume with a code and a snapshot that is attached to node 1, and a bucket.
fn state() -> ClusterState {
    let mut state = sample::coded(4, 2, 1);
    let new = NewSnapshots { snapshots: vec![(VM, "a".into())], request: 7, ..Default::default() };
    state.apply(&Command::BeginSnapshot(new.into()));
    state.apply(&Command::EndSnapshot(EndSnapshot { request: 7, taken: true }));
    sample::open(&mut state, "vm", 1);
    state.apply(&sample::add_bucket("photos", "", ""));
    (1..=4).for_each(|node| state.nodes.set_pool_server(NodeId(node), 1, &mut Touched::default()));
    assert_eq!(state.check_invariants(), Ok(()));
    state
}

fn assert_broken(cases: &[Case], check: impl Fn(&ClusterState, ClusterState) -> Checked) {
    let before = state();
    for (rule, change) in cases {
        let mut after = before.clone();
        change(&mut after);
        assert_eq!(check(&before, after).map_err(|violation| violation.rule), Err(*rule));
    }
}

fn assert_invalid(cases: &[Case]) {
    assert_broken(cases, |_, state| state.check_invariants());
}

fn hold(guest: &str, node: u32) -> Hold {
    let mode = proto::HoldMode::Exclusive.into();
    Hold { uuid: guest.into(), node, run: node.into(), mode, ..Hold::default() }
}

fn import(number: u64, volume: VolumeId) -> Task {
    Task { number, volume: volume.0, kind: TaskKind::Import.into(), ..Task::default() }
}

#[test]
fn damaged_nodes_and_groups_are_found() {
    assert_invalid(&[
        ("the map has the fill limit of the settings", |state| state.settings.fill_limit_percent = 50),
        ("its id is below the counter", |state| state.next.node = NodeId(4)),
        ("the map shows whether it votes", |state| state.nodes.set_voters([].into())),
        ("the map has exactly the groups of its pools", |state| drop(state.map.groups.remove(&GROUP))),
        ("its replicas and keepers are on nodes of the map", |state| {
            state.map.groups[&GROUP].members[1].node = NodeId(9)
        }),
        ("its members are on distinct nodes", |state| {
            state.map.groups[&GROUP].members.extend_from_within(..1)
        }),
        ("its primary is an acting member", |state| state.map.groups[&GROUP].members[0].learner = true),
        ("keepers of different positions never fail together", |state| {
            let keepers = &mut state.map.groups[&GROUP].keepers;
            keepers[2].node = keepers[0].node;
        }),
    ]);
}

#[test]
fn damaged_volumes_and_layers_are_found() {
    assert_invalid(&[
        ("it is found by its name", |state| state.map.volumes[&VM].name = "other".into()),
        ("its layers form one tree on layer 0", |state| {
            state.map.layers.extend([((LINEAGE, Layer(1)), None)])
        }),
        ("each of its layers is a top or a parent", |state| {
            state.map.layers.extend([((LINEAGE, Layer(1)), Some(Layer(0)))])
        }),
        ("nothing else reads the layer that it writes", |state| {
            state.map.volumes[&SNAPSHOT].top = state.map.volumes[&VM].top
        }),
        ("it is a snapshot of a volume of its lineage", |state| {
            state.map.volumes[&SNAPSHOT].snapshot_of = Some(VolumeId(3))
        }),
        ("each attachment has a token, or none has", |state| {
            state.map.volumes[&VM].attached_nodes.push(NodeId(2))
        }),
        ("the map shows that it has a claim", |state| state.claims.add_fence(VM, "", MapVersion(1))),
        ("its data cools exactly in a pool with a code", |state| state.map.volumes[&VM].cold_after_ms = 0),
        ("only moving volumes have earlier values", |state| {
            state.volumes.set_earlier(VM, Some(proto::EarlierPolicy::default()));
        }),
    ]);
}

#[test]
fn damaged_parts_are_found() {
    assert_invalid(&[
        ("only a volume of the map has holds", |state| state.holds.load(VolumeId(9), vec![hold("a", 1)])),
        ("its locks obey the rules of POSIX", |state| {
            let lock = |node| FileLock { node, owner: 1, start: 0, end: 9, is_exclusive: true };
            state.locks.load(VM, vec![lock(1), lock(2)]);
        }),
        ("its clients are at nodes of the map", |state| {
            state.clients.load(VM, vec![VolumeClient { node: 9, ..Default::default() }])
        }),
        ("at most one task writes to a volume", |state| {
            state.tasks = Tasks::load(vec![import(1, VM), import(2, VM)], Vec::new())
        }),
        ("each bucket is in an object store", |state| Arc::make_mut(&mut state.catalog).buckets[0].store = 0),
        ("only a secure cluster has users and invitations", |state| {
            state.identities =
                Identities::load(proto::Roster { users: vec![Default::default()], ..Default::default() });
        }),
    ]);
}

#[test]
fn wrong_steps_are_found() {
    let cases: &[Case] = &[
        ("the map version grows by one with each change", |state| state.map.version.0 += 1),
        ("the feature level never goes back", |state| state.map.feature_level = FeatureLevel::FIFTH),
        ("its epoch never goes back", |state| state.map.groups[&GROUP].epoch = Epoch(0)),
        ("other members, keepers or primaries have a new epoch", |state| {
            state.map.groups[&GROUP].members.truncate(2)
        }),
        ("an ended token never becomes valid again", |state| state.map.volumes[&VM].tokens[0].0 -= 1),
        ("an exclusive hold excludes other guests", |state| {
            state.holds.load(VM, vec![hold("a", 1), hold("b", 2)])
        }),
        ("a restart loads the same state from the touched records", |state| {
            state.volumes.edit(SNAPSHOT).content_id = 5
        }),
    ];
    assert_broken(cases, |before, mut after| {
        after.map.version = after.next_version();
        let touched = Touched { groups: [GROUP].into(), volumes: [VM].into(), ..Touched::default() };
        after.check_change_from(before, &touched)
    });
}
