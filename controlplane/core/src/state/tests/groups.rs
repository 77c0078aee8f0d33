//! Changes of groups, and damage of their members.

use super::*;

#[test]
fn a_group_changes_by_compare_and_set_on_its_epoch() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    let group = any_group(&state);
    let since = state.histories.primary_since(group.id);
    let other = group.acting().find(|m| Some(m.node) != group.primary).expect("three members").node;
    let change = GroupChange {
        group: group.id,
        expected: group.epoch,
        primary: Some(other),
        members: group.members.clone(),
        settle: false,
    };
    let batch = Command::ReconfigureGroups([change.clone(), change].into_iter().collect());
    assert_eq!(state.apply(&batch).0, Reply::Groups { changed: 1, refused: 1 });
    let changed = any_group(&state);
    assert_eq!((changed.epoch, changed.primary), (group.epoch.next(), Some(other)));
    assert!(state.histories.primary_since(group.id) > since);
    assert_eq!(state.histories.primary_since(group.id), state.version());
    let version = state.version();
    assert_eq!(state.apply(&batch).0, Reply::Groups { changed: 0, refused: 2 });
    assert_eq!(state.version(), version, "without an effect, the version stays");
}

#[test]
fn invalid_group_changes_are_refused() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    let group = any_group(&state);
    let valid = GroupChange {
        group: group.id,
        expected: group.epoch,
        primary: group.primary,
        members: group.members.clone(),
        settle: false,
    };
    let broken: [fn(&mut GroupChange); 5] = [
        |c| c.primary = None,
        |c| c.members.clear(),
        |c| c.members[1].node = c.members[0].node,
        |c| c.members[0].node = NodeId(99),
        |c| c.group = GroupId::new(PoolId(9), 0),
    ];
    for break_it in broken {
        let mut change = valid.clone();
        break_it(&mut change);
        let reply = state.apply(&Command::ReconfigureGroups([change].into_iter().collect())).0;
        assert_eq!(reply, Reply::Groups { changed: 0, refused: 1 });
    }
}

#[test]
fn a_group_stays_damaged_until_its_learner_is_promoted() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    let group = any_group(&state);
    state.apply(&started(2, 2001, true));
    assert!(state.nodes.is_damaged(NodeId(2), group.id));
    assert!(
        !state.nodes.is_damaged(NodeId(2), GroupId::new(PoolId(1), 6)),
        "this group is intact in the store"
    );
    let mut change = GroupChange {
        group: group.id,
        expected: group.epoch,
        primary: Some(NodeId(1)),
        members: group.members.clone(),
        settle: false,
    };
    for member in change.members.iter_mut().filter(|m| m.node == NodeId(2)) {
        (member.learner, member.damaged, member.incarnation) = (true, true, Incarnation(2001));
    }
    state.apply(&Command::ReconfigureGroups([change.clone()].into_iter().collect()));
    assert!(state.nodes.is_damaged(NodeId(2), group.id));
    // The store may have recovered the groups that it still listed, and now report no damage.
    state.apply(&started(2, 2002, false));
    assert!(state.nodes.is_damaged(NodeId(2), group.id), "the node has not been a learner since");
    change.expected = group.epoch.next();
    for member in change.members.iter_mut().filter(|m| m.node == NodeId(2)) {
        (member.learner, member.damaged, member.incarnation) = (false, false, Incarnation(2002));
    }
    state.apply(&Command::ReconfigureGroups([change].into_iter().collect()));
    assert!(!state.nodes.is_damaged(NodeId(2), group.id));
}

/// Regression: a promotion cleared new damage.
/// The learner's process had died and restarted with damage between the plan and its commit.
#[test]
fn a_promotion_clears_the_damage_of_the_promoted_incarnation_only() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    let group = any_group(&state);
    let mut change = GroupChange {
        group: group.id,
        expected: group.epoch,
        primary: Some(NodeId(1)),
        members: group.members.clone(),
        settle: false,
    };
    change.members.iter_mut().filter(|m| m.node == NodeId(2)).for_each(|member| member.learner = true);
    state.apply(&Command::ReconfigureGroups([change.clone()].into_iter().collect()));
    state.apply(&started(2, 2001, true));
    assert!(state.nodes.is_damaged(NodeId(2), group.id));
    change.expected = group.epoch.next();
    change.members.iter_mut().for_each(|member| member.learner = false);
    state.apply(&Command::ReconfigureGroups([change].into_iter().collect()));
    assert!(state.nodes.is_damaged(NodeId(2), group.id));
}

#[test]
fn a_failed_store_of_an_earlier_incarnation_is_ignored() {
    let mut state = cluster();
    let failed = |incarnation| Command::StoreFailed(StoreFailed { node: 2, incarnation, store: 200 });
    assert!(state.apply(&failed(1)).1.is_empty());
    assert_eq!(state.candidates(&BTreeSet::new()).len(), 3);
    assert!(!state.apply(&failed(2000)).1.is_empty());
    assert_eq!(state.candidates(&BTreeSet::new()).len(), 2);
}

#[test]
fn a_store_that_failed_before_a_restart_may_lack_writes() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    let members = |state: &ClusterState, node: u32| -> Vec<BootId> {
        let members = state.map().groups.values().flat_map(|group| &group.members);
        members.filter(|member| member.node == NodeId(node)).map(|member| member.boot_id).collect()
    };
    assert!(members(&state, 2).contains(&BootId(7)));
    let group = any_group(&state);
    let mut again = started(2, 2001, false);
    let Command::DataStarted(start) = &mut again else { unreachable!("the command starts a process") };
    start.process.as_mut().expect("it has a process").stores[0].failed_before = true;
    state.apply(&again);
    assert!(members(&state, 2).iter().all(|boot| *boot == BootId(0)));
    assert!(members(&state, 3).iter().all(|boot| *boot == BootId(7)));
    // A change planned before the failure was known must not clear the mark.
    let change = GroupChange {
        group: group.id,
        expected: group.epoch,
        primary: group.primary,
        members: group.members,
        settle: false,
    };
    assert_eq!(
        state.apply(&Command::ReconfigureGroups([change].into_iter().collect())).0,
        Reply::Groups { changed: 1, refused: 0 }
    );
    assert!(members(&state, 2).iter().all(|boot| *boot == BootId(0)));
}

/// Regression: a requested light scrub silently replaced a pending deep one.
#[test]
fn a_requested_light_scrub_keeps_a_pending_deep_one() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    let groups = [any_group(&state).id];
    let [deep, light, later] =
        [(true, 6), (false, 7), (true, 8)].map(|(deep, unix_ms)| proto::ScrubWish { deep, unix_ms });
    let ask = |state: &mut ClusterState, request| {
        state
            .apply(&Command::WishScrubs(WishScrubs {
                groups: groups.iter().map(|group| group.0).collect(),
                wish: request,
            }))
            .0
    };
    let changed = Reply::Groups { changed: 1, refused: 0 };
    for (asked, kept) in [
        (Some(light), Some(light)),
        (Some(deep), Some(deep)),
        (Some(light), Some(deep)),
        (Some(later), Some(later)),
        (None, None),
    ] {
        assert_eq!(ask(&mut state, asked), changed);
        assert_eq!(state.histories.scrubs(groups[0]).request, kept);
    }
}
