//! Maintenance and removal of nodes, and settings.

use super::*;

/// Moves all replicas of `node` to the other nodes.
fn evacuate(state: &mut ClusterState, node: u32) {
    let changes = state.map.groups.values().map(|group| {
        let members: Vec<_> = group.members.iter().filter(|m| m.node != NodeId(node)).copied().collect();
        let primary = members.first().map(|member| member.node);
        GroupChange { group: group.id, expected: group.epoch, primary, members, settle: false }
    });
    let changes: Vec<_> = changes.collect();
    let settle = |change: &GroupChange| GroupChange {
        expected: change.expected.next(),
        settle: true,
        ..change.clone()
    };
    let settled = changes.iter().map(settle).collect();
    state.apply(&Command::ReconfigureGroups(changes.into_iter().collect()));
    assert!(state.has_replicas(NodeId(node)), "a former member counts until the epoch is settled");
    state.apply(&Command::ReconfigureGroups(settled));
}

#[test]
fn maintenance_that_would_stop_groups_is_refused_unless_forced() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    assert_eq!(state.apply(&maintenance(1, true)).0, Reply::Done);
    assert!(state.nodes.is_in_maintenance(NodeId(1)) && state.nodes.avoids(NodeId(1)));
    assert!(state.apply(&maintenance(1, true)).1.is_empty(), "maintenance is on already");
    // Two of three replicas are needed, so a second node in maintenance would stop the groups.
    assert_eq!(refused(&mut state, maintenance(2, true)), Code::MaintenanceStopsIo);
    let forced = Command::SetMaintenance(SetMaintenance { node: 2, on: true, force: true });
    assert_eq!(state.apply(&forced).0, Reply::Done);
    assert_eq!(state.apply(&maintenance(1, false)).0, Reply::Done);
    assert!(!state.nodes.avoids(NodeId(1)));
    assert_eq!(refused(&mut state, maintenance(9, true)), Code::NodeNotFound);
}

#[test]
fn a_node_can_leave_if_the_others_can_hold_its_replicas() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    assert_eq!(refused(&mut state, leave(3, Departure::Leaving)), Code::NodeNeeded);
    state.apply(&new_node("node-4", 4));
    assert_eq!(
        refused(&mut state, leave(3, Departure::Leaving)),
        Code::NodeNeeded,
        "node 4 has no store yet"
    );
    state.apply(&started(4, 4000, false));
    assert_eq!(refused(&mut state, Command::RemoveNode(RemoveNode { node: 3 })), Code::InvalidArgument);
    assert_eq!(state.apply(&leave(3, Departure::Leaving)).0, Reply::Done);
    let candidates: Vec<_> = state.candidates(&BTreeSet::new()).iter().map(|c| c.node.0).collect();
    assert_eq!(candidates, [1, 2, 4]);
    assert_eq!(
        refused(&mut state, leave(4, Departure::Leaving)),
        Code::NodeNeeded,
        "another node is leaving"
    );
    assert_eq!(refused(&mut state, Command::RemoveNode(RemoveNode { node: 3 })), Code::NodeBusy);
    assert_eq!(state.apply(&leave(3, Departure::Stays)).0, Reply::Done);
    assert_eq!(state.candidates(&BTreeSet::new()).len(), 4);
}

#[test]
fn a_node_is_removed_once_it_has_no_replica_vote_or_volume() {
    let mut state = cluster();
    state.apply(&new_node("node-4", 4));
    state.apply(&started(4, 4000, false));
    state.apply(&new_volume("vm", 1));
    state.set_voters([NodeId(1), NodeId(3)].into());
    state.apply(&attach("vm", 3, 3000));
    state.apply(&leave(3, Departure::Leaving));
    let remove = Command::RemoveNode(RemoveNode { node: 3 });
    assert_eq!(refused(&mut state, remove.clone()), Code::NodeBusy, "the node has replicas");
    evacuate(&mut state, 3);
    assert_eq!(refused(&mut state, remove.clone()), Code::NodeBusy, "the node votes");
    state.set_voters([NodeId(1)].into());
    assert_eq!(refused(&mut state, remove.clone()), Code::NodeBusy, "a volume is attached there");
    state.apply(&detach(3, 3000));
    assert!(!state.was_removed(NodeId(3)));
    let (reply, touched) = state.apply(&remove);
    assert_eq!((reply, touched.nodes), (Reply::Done, [NodeId(3)].into()));
    assert!(state.was_removed(NodeId(3)));
    assert!(!state.was_removed(NodeId(0)) && !state.was_removed(NodeId(5)));
    assert!(state.apply(&remove).1.is_empty(), "the command may be repeated");
    let (_, record) = state.records(&Touched { nodes: [NodeId(3)].into(), ..Touched::default() }).remove(1);
    assert_eq!(record, None);
    assert_eq!(ClusterState::from_image(state.image()).expect("a good image"), state);
    // The name can be used again. The id cannot.
    assert_eq!(state.apply(&new_node("node-3", 33)).0, Reply::Node(NodeId(5)));
}

#[test]
fn a_lost_node_is_detached_and_the_last_node_stays() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    state.apply(&attach("vm", 3, 3000));
    assert_eq!(state.apply(&leave(3, Departure::Lost)).0, Reply::Done);
    evacuate(&mut state, 3);
    assert_eq!(state.apply(&Command::RemoveNode(RemoveNode { node: 3 })).0, Reply::Done);
    assert!(state.map.volumes[&VolumeId(1)].attached_nodes.is_empty());
    state.apply(&leave(2, Departure::Lost));
    assert_eq!(refused(&mut state, leave(1, Departure::Lost)), Code::LastNode);
    assert_eq!(refused(&mut state, leave(1, Departure::Leaving)), Code::LastNode);
}

#[test]
fn settings_are_kept_within_bounds() {
    let mut state = cluster();
    let set = |seconds| {
        Command::ChangeSettings(
            SettingsChange { down_out_interval: Some(Duration::from_secs(seconds)), ..Default::default() }
                .into(),
        )
    };
    let version = state.version();
    assert_eq!(state.apply(&set(60)).0, Reply::Done);
    assert!(state.version() > version, "every node gets the new settings");
    assert!(state.apply(&set(60)).1.is_empty());
    assert_eq!(refused(&mut state, set(4)), Code::InvalidArgument);
    assert_eq!(refused(&mut state, set(31 * 24 * 3600)), Code::InvalidArgument);
    assert_eq!(state.settings().down_out_interval, Duration::from_secs(60));
}

/// The first release silently ignores this setting.
/// A cluster that still runs it must reach the same state on all nodes.
#[test]
fn the_fill_limit_is_ignored_below_its_feature_level() {
    let mut state = cluster();
    let set = |percent| {
        Command::ChangeSettings(
            SettingsChange { fill_limit_percent: Some(percent), ..Default::default() }.into(),
        )
    };
    assert_eq!(state.settings().fill_limit_percent, FILL_LIMIT_PERCENT);
    assert_eq!(refused(&mut state, set(96)), Code::InvalidArgument);
    assert_eq!(state.apply(&set(75)).0, Reply::Done);
    assert_eq!(state.settings().fill_limit_percent, 75);
    let mut first = cluster();
    first.map.feature_level = FeatureLevel::FIRST;
    for percent in [75, 96] {
        let (reply, touched) = first.apply(&set(percent));
        assert_eq!((reply, touched.is_empty()), (Reply::Done, true));
    }
    assert_eq!(first.settings().fill_limit_percent, FILL_LIMIT_PERCENT);
}

#[test]
fn weights_have_bounds_and_a_feature_level() {
    let mut state = cluster();
    let set = |rebuild_weight, scrub_weight| {
        Command::ChangeSettings(SettingsChange { rebuild_weight, scrub_weight, ..Default::default() }.into())
    };
    assert_eq!(state.apply(&set(Some(8), None)).0, Reply::Done);
    assert_eq!(refused(&mut state, set(Some(0), None)), Code::InvalidArgument);
    assert_eq!(refused(&mut state, set(Some(2), Some(101))), Code::InvalidArgument);
    assert_eq!((state.settings().rebuild_weight, state.settings().scrub_weight), (8, 1));
    let mut state = sample::at_level(&cluster(), FeatureLevel::FIRST);
    assert!(state.apply(&set(Some(2), Some(2))).1.is_empty());
}
