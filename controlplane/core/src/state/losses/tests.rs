//! Tests of the records of lost data.

use xsan_formats::ids::{BlockIndex, Incarnation};
use xsan_formats::map::DAMAGED_BLOCKS_MAX;
use xsan_formats::proto::{GroupDamage, LostPages};

use super::*;
use crate::sample::{at_level, close, new_volume, open, state};
use crate::state::command::{Command, LeaveNode, RaiseFeatureLevel};

/// Three nodes, a volume with one replica that a client has used, and one that none has.
fn used() -> ClusterState {
    let mut state = state(3, 1);
    open(&mut state, "vm", 1);
    close(&mut state, "vm", 1);
    state.apply(&Command::CreateVolume(new_volume("unused", 1).into()));
    state
}

fn vm(state: &ClusterState) -> &Volume {
    state.map.volume_named("vm").unwrap()
}

fn group_of(state: &ClusterState, block: u32) -> GroupId {
    state.map.pools[&vm(state).pool].group_of(vm(state).lineage, BlockIndex(block))
}

fn replace_members(state: &mut ClusterState, group: GroupId, member: Member) {
    let (expected, primary) = (state.map.groups[&group].epoch, Some(member.node));
    let change = GroupChange { group, expected, primary, members: vec![member], settle: false };
    let settle = GroupChange { expected: expected.next(), settle: true, ..change.clone() };
    state.apply(&Command::ReconfigureGroups([change, settle].into_iter().collect()));
}

/// Gives up the node of a block, and lets its group continue on another one.
fn lose(state: &mut ClusterState, block: u32) -> GroupId {
    let group = group_of(state, block);
    let node = state.map.groups[&group].members[0].node;
    state.apply(&Command::LeaveNode(LeaveNode { node: node.0, departure: Departure::Lost.to_message() }));
    let mut members = state.map.groups.values().map(|other| other.members[0]);
    let heir = members.find(|member| state.nodes.departure(member.node) == Departure::Stays).unwrap();
    replace_members(state, group, heir);
    group
}

fn refuses(state: &ClusterState, block: u32) -> bool {
    state.map.refuses_block(vm(state), BlockIndex(block), false)
}

fn accept(state: &mut ClusterState, group: GroupId) {
    state.apply(&Command::AcceptLoss(AcceptLoss { volumes: vec![vm(state).id.0], groups: vec![group.0] }));
}

/// Lost blocks read as zeroes, and the volume was shown as healthy.
#[test]
fn lost_blocks_are_refused_until_the_loss_is_accepted() {
    let mut state = used();
    let first = lose(&mut state, 0);
    assert_eq!([0, 1].map(|block| refuses(&state, block)), [true, false]);
    assert!(!state.map.volume_named("unused").unwrap().has_lost_blocks);
    assert_eq!(ClusterState::from_image(state.image()).unwrap(), state);
    accept(&mut state, first);
    assert!(!refuses(&state, 0) && !state.refuses_lost_blocks(vm(&state).lineage));

    // The first block may have new data by now. A repeated acceptance must not cover the next loss.
    lose(&mut state, 1);
    accept(&mut state, first);
    assert_eq!([0, 1].map(|block| refuses(&state, block)), [false, true]);
}

#[test]
fn a_group_with_only_damaged_replicas_is_refused_after_each_new_damage() {
    let mut state = used();
    let group = group_of(&state, 0);
    for (run, damaged, is_new) in [(10, false, true), (11, true, true), (12, true, false), (13, true, true)] {
        let holder = &mut state.map.groups[&group].members[0];
        holder.boot_id = BootId(u64::from(!is_new));
        let member = Member { incarnation: Incarnation(run), boot_id: BootId(1), damaged, ..*holder };
        replace_members(&mut state, group, member);
        assert_eq!(refuses(&state, 0), damaged && is_new, "run {run}");
        accept(&mut state, group);
    }
}

#[test]
fn a_loss_from_before_the_upgrade_is_recorded_and_stops_no_guest() {
    let mut state = at_level(&used(), FeatureLevel::LOSS_MARKS);
    let group = lose(&mut state, 0);
    assert!(vm(&state).lost_groups.is_empty() && !refuses(&state, 0));
    assert_eq!(state.map.lost_groups(vm(&state)), [group].into());
    let level = FeatureLevel::GUARDS.to_message();
    state.apply(&Command::RaiseFeatureLevel(RaiseFeatureLevel { level, nodes: vec![1, 2, 3] }));
    assert!(vm(&state).lost_groups == [group] && !refuses(&state, 0));
    accept(&mut state, group);
    assert!(state.map.lost_groups(vm(&state)).is_empty());
}

#[test]
fn the_record_of_damage_is_stored_and_bounded() {
    let mut state = used();
    let group = group_of(&state, 0);
    let pages = |block, page| LostPages { lineage: 1, block, first: page, last: page };
    let mut record = |blocks| {
        state.apply(&Command::RecordDamage(RecordDamage {
            groups: vec![GroupDamage { group: group.0, blocks }],
        }));
        ClusterState::from_image(state.image()).unwrap().histories.damage(group).to_vec()
    };
    assert_eq!(record(vec![pages(7, 9), pages(7, 3)]), [LostPages { last: 9, ..pages(7, 3) }]);
    assert_eq!(record((0..99).map(|block| pages(block, 0)).collect()).len(), DAMAGED_BLOCKS_MAX);
    assert_eq!(record(Vec::new()), []);
}

/// After a reseed, the emptied old replica served zeroes, and replaced the data of the new one.
#[test]
fn a_saved_state_refuses_the_blocks_whose_only_replica_is_moving() {
    let mut state = used();
    let (group, before) = (group_of(&state, 0), state.clone());
    state.doubt_moving_data();
    assert_eq!(state, before);
    let (old, expected) = (state.map.groups[&group].members[0], state.map.groups[&group].epoch);
    let mut others = state.map.groups.values().map(|other| other.members[0]);
    let new = Member { learner: true, ..others.find(|member| member.node != old.node).unwrap() };
    let change =
        GroupChange { group, expected, primary: Some(old.node), members: vec![old, new], settle: false };
    state.apply(&Command::ReconfigureGroups([change].into_iter().collect()));
    state.doubt_moving_data();
    let mut reseeded = ClusterState::from_image(state.image()).unwrap();
    assert_eq!([0, 1].map(|block| refuses(&reseeded, block)), [true, false]);
    accept(&mut reseeded, group);
    assert!(!refuses(&reseeded, 0));
}
