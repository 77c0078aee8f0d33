use xsan_formats::error::Code;

use super::super::command::{
    Attach, Command, Detach, EndOpen, EndSnapshot, Fence, NewSnapshots, Open, SetAccess, TakeOver,
};
use super::super::tests::{cluster, new_volume};
use super::*;

const VM: VolumeId = VolumeId(1);

/// A cluster of three nodes with the volume `vm`.
fn state(access: Access) -> ClusterState {
    let mut state = cluster();
    state.map.feature_level = FeatureLevel::HIGHEST;
    assert!(matches!(state.apply(&new_volume("vm", 1)).0, Reply::Volume(_)));
    state.apply(&Command::SetAccess(SetAccess { volume: VM.0, access: access.to_message() }));
    state
}

fn incarnation(node: u32) -> Incarnation {
    Incarnation(u64::from(node) * 1000)
}

fn open(state: &mut ClusterState, volume: &str, node: u32, owner: &str) -> Reply {
    let (volume, owner) = (volume.to_owned(), owner.to_owned());
    state
        .apply(&Command::Open(Open {
            volume,
            node,
            incarnation: incarnation(node).0,
            owner,
            is_local: false,
        }))
        .0
}

fn end(state: &mut ClusterState, node: u32, owner: &str, granted: bool) -> Reply {
    state.apply(&Command::EndOpen(EndOpen { volume: VM.0, node, owner: owner.to_owned(), granted })).0
}

fn detach(state: &mut ClusterState, node: u32) {
    let token = token(state, node).expect("the volume is attached");
    detach_with(state, node, token);
}

fn detach_with(state: &mut ClusterState, node: u32, token: FencingToken) {
    let (node, incarnation) = (NodeId(node), incarnation(node));
    state.apply(&Command::Detach(Detach {
        volume: VM.0,
        node: node.0,
        incarnation: incarnation.0,
        name: token.0,
        is_forced: false,
    }));
}

/// The token in requests of a node's clients.
fn token(state: &ClusterState, node: u32) -> Option<FencingToken> {
    state.map.volumes[&VM].token_for(NodeId(node))
}

#[test]
fn each_attachment_has_a_token_that_is_never_used_again() {
    let mut state = state(Access::Any);
    assert!(matches!(open(&mut state, "vm", 2, "a"), Reply::Volume(_)));
    let first = token(&state, 2).expect("the volume is attached");
    assert!(matches!(open(&mut state, "vm", 2, "b"), Reply::Volume(_)), "another client on the same node");
    assert_eq!(token(&state, 2), Some(first));
    assert!(state.map.volumes[&VM].accepts(first) && !state.map.volumes[&VM].accepts(FencingToken(0)));
    detach(&mut state, 2);
    assert!(!state.map.volumes[&VM].accepts(first), "a late request is refused");
    open(&mut state, "vm", 2, "a");
    assert!(token(&state, 2) > Some(first));
    detach_with(&mut state, 2, first);
    assert!(token(&state, 2) > Some(first), "a late detach does not end the new attachment");
}

/// The remaining node once counted as the only writer while a primary with an old map still accepted the other one.
#[test]
fn a_volume_stays_claimed_until_a_forced_end_of_an_attachment_is_known() {
    for is_fence in [true, false] {
        let mut state = state(Access::Shared);
        open(&mut state, "vm", 1, "a");
        open(&mut state, "vm", 2, "b");
        end(&mut state, 2, "b", true);
        assert!(!state.map.volumes[&VM].is_claimed);
        let name = token(&state, 2).expect("the volume is attached").0;
        if is_fence {
            open(&mut state, "vm", 3, "c");
            state.apply(&Command::Fence(Fence { volume: VM.0, nodes: vec![2], names: vec![name] }));
            end(&mut state, 3, "c", false);
        } else {
            let incarnation = incarnation(2).0;
            state.apply(&Command::Detach(Detach {
                volume: VM.0,
                node: 2,
                incarnation,
                name,
                is_forced: true,
            }));
        }
        assert_eq!(state.map.volumes[&VM].attached_nodes, [NodeId(1)]);
        assert!(state.map.volumes[&VM].is_claimed);
        end(&mut state, 0, "", true);
        assert!(!state.map.volumes[&VM].is_claimed);
    }
}

#[test]
fn a_volume_in_use_is_opened_in_steps() {
    let mut state = state(Access::Any);
    open(&mut state, "vm", 1, "a");
    let first = token(&state, 1).expect("the volume is attached");
    assert_eq!(open(&mut state, "vm", 2, "b"), Reply::Done);
    assert_eq!(open(&mut state, "vm", 2, "b"), Reply::Done, "a repeated request");
    assert_eq!((state.claims().len(), token(&state, 2)), (1, None));
    assert!(state.awaits(state.version()));
    // The fence names another attachment of the node: that one has ended already.
    let fence =
        |token: FencingToken| Command::Fence(Fence { volume: VM.0, nodes: vec![1], names: vec![token.0] });
    assert!(state.apply(&fence(FencingToken(first.0 + 1))).1.is_empty());
    state.apply(&fence(first));
    assert_eq!(token(&state, 1), None);
    assert_eq!(state.claims()[0].since, state.version(), "all nodes must know of the fence");
    assert!(matches!(end(&mut state, 2, "b", true), Reply::Volume(_)));
    end(&mut state, 0, "", true);
    assert!(state.claims().is_empty() && token(&state, 2) > Some(first));
    let image = ClusterState::from_image(state.image()).expect("the image is complete");
    assert_eq!(image, state);
}

#[test]
fn an_exclusive_volume_belongs_to_one_owner() {
    let mut state = state(Access::Exclusive);
    open(&mut state, "vm", 1, "web");
    assert_eq!(open(&mut state, "vm", 2, "web"), Reply::Done);
    assert!(matches!(end(&mut state, 2, "web", true), Reply::Volume(_)), "the same owner, elsewhere");
    assert_eq!(open(&mut state, "vm", 2, "db"), Reply::Done);
    assert_eq!(end(&mut state, 2, "db", true), Reply::Done, "the leader decided before `web` came back");
    assert_eq!(state.map.volumes[&VM].owner, "web");
    let refusal = state.owned(&state.map.volumes[&VM]).to_string();
    assert!(refusal.contains("web has it open at node-1, node-2"), "{refusal}");
    detach(&mut state, 1);
    assert_eq!(state.map.volumes[&VM].owner, "web");
    detach(&mut state, 2);
    assert_eq!(state.map.volumes[&VM].owner, "", "the last client closed the volume");
    assert!(matches!(open(&mut state, "vm", 2, "db"), Reply::Volume(_)));
}

#[test]
fn the_owner_of_a_dead_process_can_come_back() {
    let mut state = state(Access::Exclusive);
    open(&mut state, "vm", 1, "web");
    let first = token(&state, 1).expect("the volume is attached");
    state.apply(&Command::Fence(Fence { volume: VM.0, nodes: vec![1], names: vec![first.0] }));
    assert_eq!(state.map.volumes[&VM].owner, "web");
    assert_eq!(open(&mut state, "vm", 2, "db"), Reply::Done, "`db` has to wait");
    assert_eq!(open(&mut state, "vm", 3, "web"), Reply::Done);
    assert!(matches!(end(&mut state, 3, "web", true), Reply::Volume(_)));
    assert_eq!(end(&mut state, 2, "db", false), Reply::Done);
    assert_eq!((token(&state, 2), state.claims().len()), (None, 0));
}

#[test]
fn a_takeover_ends_all_other_attachments() {
    let mut state = state(Access::Any);
    open(&mut state, "vm", 1, "web");
    let take = |owner: &str| Command::TakeOver(TakeOver { volume: VM.0, owner: owner.to_owned() });
    let Reply::Refused(refusal) = state.apply(&take("db")).0 else { panic!("any client may open it") };
    assert_eq!(refusal.code, Code::InvalidArgument);
    let exclusive = Command::SetAccess(SetAccess { volume: VM.0, access: Access::Exclusive.to_message() });
    let Reply::Refused(refusal) = state.apply(&exclusive).0 else { panic!("a client has it open") };
    assert_eq!(refusal.code, Code::VolumeAttached);
    detach(&mut state, 1);
    state.apply(&exclusive);
    open(&mut state, "vm", 1, "web");
    state.apply(&take("db"));
    assert_eq!((token(&state, 1), state.claims().len()), (None, 1));
    assert_eq!(open(&mut state, "vm", 1, "web"), Reply::Done, "`web` has to wait");
    assert_eq!(end(&mut state, 0, "db", true), Reply::Done);
    assert!(matches!(open(&mut state, "vm", 2, "db"), Reply::Done), "`web` still waits");
}

#[test]
fn a_snapshot_is_open_to_all() {
    let mut state = state(Access::Exclusive);
    let snapshots = vec![(VM, "a".to_owned())];
    state.apply(&Command::BeginSnapshot(
        NewSnapshots { snapshots, created_unix_ms: 1, request: 9, content_id: 0 }.into(),
    ));
    state.apply(&Command::EndSnapshot(EndSnapshot { request: 9, taken: true }));
    for node in 1..=2 {
        let Reply::Volume(snapshot) = open(&mut state, "vm@a", node, "a") else { panic!("it is refused") };
        assert_eq!(snapshot.token_for(NodeId(node)), Some(snapshot.handle.as_token()));
        assert!(snapshot.accepts(snapshot.handle.as_token()));
    }
}

/// A volume that was opened before the upgrade was finished has no token of its own.
#[test]
fn clients_stay_when_the_feature_level_rises() {
    let mut state = state(Access::Any);
    state.map.feature_level = FeatureLevel::SPACE;
    let attach =
        |node| Command::Attach(Attach { volume: "vm".into(), node, incarnation: incarnation(node).0 });
    state.apply(&attach(1));
    state.apply(&attach(2));
    assert!(state.map.volumes[&VM].tokens.is_empty());
    state.map.feature_level = FeatureLevel::POLICIES;
    open(&mut state, "vm", 3, "c");
    end(&mut state, 3, "c", true);
    let volume = &state.map.volumes[&VM];
    assert_eq!((volume.token_for(NodeId(1)), volume.tokens.len()), (Some(FencingToken(0)), 3));
    assert!(volume.accepts(FencingToken(0)));
    (1..=3).for_each(|node| detach(&mut state, node));
    let volume = &state.map.volumes[&VM];
    assert!(!volume.accepts(FencingToken(0)), "late requests from before the upgrade are refused");
}

#[test]
fn a_takeover_fences_a_dead_node_that_opened_the_volume_before_an_upgrade() {
    let mut state = state(Access::Any);
    state.map.feature_level = FeatureLevel::SPACE;
    state.apply(&Command::Attach(Attach { volume: "vm".into(), node: 1, incarnation: incarnation(1).0 }));
    state.map.feature_level = FeatureLevel::POLICIES;
    state.apply(&Command::TakeOver(TakeOver { volume: VM.0, owner: String::new() }));
    assert!(state.map.volumes[&VM].accepts(FencingToken(0)), "the node may be live");
    state.apply(&Command::Fence(Fence { volume: VM.0, nodes: vec![1], names: vec![0] }));
    assert!(!state.map.volumes[&VM].accepts(FencingToken(0)));
}

#[test]
fn a_node_is_replaced_by_a_migration_but_not_by_a_refused_start() {
    let mut state = state(Access::Exclusive);
    let successors = |state: &ClusterState| {
        let loaded = ClusterState::from_image(state.image()).unwrap();
        [1, 2].map(|node| loaded.map.volumes[&VM].successor_of(NodeId(node)).map(|node| node.0))
    };
    assert_eq!(successors(&state), [None, None]);
    // Node 2 closes first if its start was refused, or if its data process died during the migration.
    for (closing, expected) in [([2, 1], [None, None]), ([1, 2], [Some(2), None])] {
        open(&mut state, "vm", 1, "web-7");
        assert_eq!(successors(&state), [None, Some(1)]);
        open(&mut state, "vm", 2, "web-7");
        end(&mut state, 2, "web-7", true);
        for node in closing {
            detach(&mut state, node);
            assert_eq!(successors(&state), expected);
        }
    }
    state.take_over(&TakeOver { volume: VM.0, owner: String::new() }, &mut Touched::default()).unwrap();
    assert_eq!(successors(&state), [None, None]);
}

/// A gateway may skip the maps in which another node has written, and must still flush all groups.
#[test]
fn the_map_shows_that_another_writer_has_come_and_gone() {
    use crate::sample;

    let mut state = sample::state(3, 3);
    let since = |state: &ClusterState| state.map().volume_named("vm").unwrap().writers_since;
    sample::open(&mut state, "vm", 1);
    let alone = since(&state).expect("the volume is attached");
    state.apply(&Command::CreateVolume(sample::new_volume("other", 3).into()));
    sample::open(&mut state, "other", 2);
    assert_eq!(since(&state), Some(alone));
    sample::open(&mut state, "vm", 2);
    sample::close(&mut state, "vm", 2);
    assert_eq!(state.map().volume_named("vm").unwrap().attached_nodes, [NodeId(1)]);
    assert_eq!(since(&state), Some(state.version()));
}
