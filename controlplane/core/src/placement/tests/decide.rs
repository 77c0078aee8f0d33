//! The cases of `decide`, one per test, and balance.

use xsan_formats::feature::FeatureLevel;

use super::*;

#[test]
fn a_healthy_cluster_does_not_change() {
    let mut cluster = Cluster::new(3, 3);
    cluster.expect_no_change();
    cluster.set_health(NodeId(2), Health::Assumed);
    cluster.expect_no_change();
}

#[test]
fn a_dead_secondary_leaves_and_comes_back_as_learner() {
    let mut cluster = Cluster::new(3, 3);
    let (primary, dead) = (cluster.primary(), cluster.secondary());
    cluster.set_health(dead, Health::Gone);
    assert!(cluster.step());
    assert_eq!(cluster.primary(), primary);
    assert_eq!(cluster.acting(), cluster.others(&[dead]));
    assert!(cluster.learners().is_empty());
    cluster.expect_no_change();

    cluster.start(dead.0, 2, 7, false);
    assert!(cluster.step());
    assert_eq!(cluster.learners(), [dead]);
    cluster.expect_no_change();

    cluster.propose(dead, ProposedChange::Promote);
    assert!(cluster.step());
    assert_eq!(cluster.acting().len(), 3);
    cluster.expect_no_change();
}

#[test]
fn the_groups_of_a_dead_primary_are_spread_over_the_others() {
    let mut cluster = Cluster::new(3, 3);
    let dead = cluster.primary();
    cluster.set_health(dead, Health::Gone);
    assert!(cluster.step());
    let [left, right] = cluster.others(&[dead])[..] else { panic!() };
    let count = |node| cluster.state.map().groups.values().filter(|g| g.primary == Some(node)).count();
    assert_eq!(count(left) + count(right), 256);
    assert!(count(left).abs_diff(count(right)) <= 2, "{} and {}", count(left), count(right));
}

#[test]
fn a_restarted_primary_is_a_learner_at_once() {
    let mut cluster = Cluster::new(3, 3);
    let restarted = cluster.primary();
    cluster.start(restarted.0, 2, 7, false);
    assert!(cluster.step());
    assert_ne!(cluster.primary(), restarted);
    assert_eq!(cluster.learners(), [restarted]);
    cluster.expect_no_change();
}

#[test]
fn a_live_primary_with_a_failed_store_hands_over_before_it_leaves() {
    let mut cluster = Cluster::new(3, 3);
    let failed = cluster.primary();
    cluster.fail_store(failed);
    assert!(cluster.step());
    assert_ne!(cluster.primary(), failed);
    assert!(cluster.acting().contains(&failed), "the old primary may still answer reads");
    cluster.expect_no_change();
    cluster.confirm_all();
    assert!(cluster.step());
    assert_eq!(cluster.group().members.len(), 2);
    cluster.expect_no_change();
}

#[test]
fn a_former_primary_stays_until_it_confirms_the_new_map() {
    let mut cluster = Cluster::new(3, 3);
    let old = cluster.primary();
    let to = cluster.secondary();
    let moved = GroupChange {
        group: GROUP,
        expected: cluster.group().epoch,
        primary: Some(to),
        members: cluster.group().members.clone(),
        settle: false,
    };
    cluster.apply(vec![moved]);
    cluster.propose(old, ProposedChange::Demote);
    cluster.expect_no_change();
    cluster.confirm_all();
    cluster.propose(old, ProposedChange::Demote);
    assert!(cluster.step());
    assert_eq!(cluster.learners(), [old]);
}

#[test]
fn a_primary_hands_over_when_it_hangs_or_its_journal_is_shorter() {
    let mut cluster = Cluster::new(3, 3);
    let first = cluster.primary();
    cluster.propose(first, ProposedChange::Demote);
    assert!(cluster.step());
    let second = cluster.primary();
    assert_ne!(first, second);
    let third = cluster.others(&[first, second])[0];
    cluster.propose(third, ProposedChange::Lead);
    assert!(cluster.step());
    assert_eq!(cluster.primary(), third);
    assert_eq!(cluster.learners(), []);
}

#[test]
fn the_map_records_only_a_restart_in_which_every_member_may_have_lost_writes() {
    for (boot_ids, has_lost) in [([7, 7, 7], false), ([8, 7, 8], false), ([8, 8, 8], true)] {
        let mut cluster = Cluster::new(3, 3);
        cluster.state = crate::sample::at_level(&cluster.state, FeatureLevel::LOSS_MARKS);
        (1..=3).zip(boot_ids).for_each(|(node, boot_id)| cluster.start(node, 2, boot_id, false));
        assert!(cluster.step());
        assert_eq!(cluster.group().lost_in.0 > 0, has_lost, "{boot_ids:?}");
    }
}

#[test]
fn a_boot_after_a_clean_stop_of_one_member_is_no_loss() {
    use crate::state::command::DataFlushed;
    let cases = [
        (FeatureLevel::GUARDS, false, false),
        (FeatureLevel::GUARDS, true, true),
        (FeatureLevel::LOSS_MARKS, false, true),
    ];
    for (level, is_damaged, has_lost) in cases {
        let mut cluster = Cluster::new(3, 3);
        cluster.state = crate::sample::at_level(&cluster.state, level);
        cluster.state.apply(&Command::DataFlushed(DataFlushed { node: 2, incarnation: 2001 }));
        (1..=3).for_each(|node| cluster.start(node, 2, 8, node == 2 && is_damaged));
        assert!(cluster.step());
        assert_eq!(cluster.group().lost_in.0 > 0, has_lost, "{level:?}, {is_damaged}");
    }
}

/// All hosts lose their power while a replica is moving.
/// Three members act, and the surplus one has the longest journal.
fn led_by_surplus_member() -> (Cluster, NodeId) {
    let mut cluster = Cluster::new(4, 2);
    let surplus = cluster.others(&cluster.acting())[0];
    let incarnation = cluster.state.map().nodes[&surplus].data.as_ref().expect("a data process").incarnation;
    let mut members = cluster.group().members.clone();
    members.push(Member { node: surplus, store: StoreId(u64::from(surplus.0)), incarnation, ..members[0] });
    let (expected, primary) = (cluster.group().epoch, cluster.group().primary);
    cluster.apply(vec![GroupChange { group: GROUP, expected, primary, members, settle: false }]);
    cluster.settle();
    cluster.settles = false;
    (1..=4).for_each(|node| cluster.start(node, 2, 8, false));
    assert!(cluster.step());
    cluster.propose(surplus, ProposedChange::Lead);
    assert!(cluster.step());
    assert_eq!((cluster.acting().len(), cluster.primary()), (3, surplus));
    cluster.confirm_all();
    (cluster, surplus)
}

#[test]
fn a_surplus_member_with_the_longest_journal_leads_until_the_epoch_is_settled() {
    let (mut cluster, surplus) = led_by_surplus_member();
    cluster.expect_no_change();
    cluster.settle();
    assert!(cluster.step());
    assert_ne!(cluster.primary(), surplus);
}

#[test]
fn a_member_in_maintenance_with_the_longest_journal_leads_until_the_epoch_is_settled() {
    let (mut cluster, node) = led_by_surplus_member();
    cluster.set_maintenance(node, true);
    assert_eq!(cluster.apply_requests_to_group(), None);
    cluster.settle();
    cluster.apply_requests();
    assert_ne!(cluster.primary(), node);
}

#[test]
fn members_with_diverged_journals_leave_however_few_remain() {
    let mut cluster = Cluster::new(3, 3);
    let members = cluster.others(&[cluster.primary()]);
    for member in &members {
        cluster.propose(*member, ProposedChange::Exclude);
        assert!(cluster.step());
    }
    assert_eq!(cluster.learners(), members);
    assert_eq!(cluster.group().acting().count(), 1);
}

#[test]
fn proposals_of_another_epoch_or_below_the_minimum_are_not_granted() {
    let mut cluster = Cluster::new(3, 3);
    let secondary = cluster.secondary();
    cluster.propose(secondary, ProposedChange::Demote);
    cluster.proposals[0].epoch = Epoch(99);
    cluster.expect_no_change();
    let primary = cluster.primary();
    let other = cluster.others(&[primary, secondary])[0];
    cluster.set_health(other, Health::Gone);
    assert!(cluster.step());
    cluster.propose(secondary, ProposedChange::Demote);
    cluster.expect_no_change();
}

#[test]
fn with_one_live_member_the_others_rejoin_when_they_are_back() {
    let mut cluster = Cluster::new(3, 3);
    let [a, b, c] = cluster.others(&[])[..] else { panic!() };
    cluster.set_health(b, Health::Gone);
    cluster.set_health(c, Health::Gone);
    cluster.expect_no_change();
    // B may have lost power, because the live member has every acknowledged write.
    cluster.start(b.0, 2, 8, false);
    assert!(cluster.step());
    assert_eq!(cluster.acting(), [a, b]);
}

#[test]
fn below_the_minimum_the_live_member_acts_alone_after_a_while() {
    let mut cluster = Cluster::new(3, 3);
    let [a, b, c] = cluster.others(&[])[..] else { panic!() };
    cluster.set_health(b, Health::Gone);
    cluster.set_health(c, Health::Gone);
    cluster.expect_no_change();
    cluster.pass(Duration::from_secs(9));
    cluster.expect_no_change();
    cluster.pass(Duration::from_secs(2));
    assert!(cluster.step());
    assert_eq!(cluster.acting(), [a]);
    cluster.start(b.0, 2, 8, false);
    assert!(cluster.step());
    assert_eq!((cluster.acting(), cluster.learners()), (vec![a], vec![b]));
}

#[test]
fn when_all_processes_restart_two_that_lost_nothing_are_enough() {
    let mut cluster = Cluster::new(3, 3);
    let [a, b, c] = cluster.others(&[])[..] else { panic!() };
    for node in [a, b, c] {
        cluster.set_health(node, Health::Gone);
    }
    cluster.expect_no_change();
    cluster.start(a.0, 2, 7, false);
    cluster.expect_no_change();
    cluster.start(b.0, 2, 7, false);
    assert!(cluster.step());
    assert_eq!(cluster.acting(), [a, b]);
    cluster.start(c.0, 2, 7, false);
    assert!(cluster.step());
    assert_eq!(cluster.learners(), [c]);
}

#[test]
fn after_power_loss_of_all_every_member_must_be_back() {
    let mut cluster = Cluster::new(3, 3);
    let [a, b, c] = cluster.others(&[])[..] else { panic!() };
    cluster.set_health(c, Health::Gone);
    cluster.start(a.0, 2, 8, false);
    cluster.start(b.0, 2, 8, false);
    cluster.expect_no_change();
    cluster.pass(Duration::from_secs(60));
    cluster.expect_no_change();
    cluster.start(c.0, 2, 8, false);
    assert!(cluster.step());
    assert_eq!(cluster.acting(), [a, b, c]);
}

#[test]
fn a_store_that_failed_does_not_count_as_complete_after_a_restart() {
    let mut cluster = Cluster::new(3, 3);
    let [a, b, c] = cluster.others(&[])[..] else { panic!() };
    // B loses its power and its unflushed writes, a flush fails on A, and C is cut off.
    cluster.set_health(b, Health::Gone);
    cluster.fail_store(a);
    cluster.set_health(c, Health::Gone);
    cluster.start(b.0, 2, 8, false);
    cluster.start(a.0, 2, 7, false);
    cluster.pass(Duration::from_secs(60));
    cluster.expect_no_change();
    assert!(cluster.group().holders().any(|holder| holder.node == c), "the group waits for C");
    cluster.start(c.0, 2, 7, false);
    assert!(cluster.step());
    assert!(cluster.acting().contains(&c), "only C has every acknowledged write");
}

#[test]
fn a_member_with_only_a_lease_does_not_outweigh_one_that_lost_nothing() {
    let mut cluster = Cluster::new(2, 2);
    cluster.settles = false;
    let [a, b] = cluster.others(&[])[..] else { panic!() };
    // B has lost its power, but its lease still runs. A's process is killed and restarts with all its data.
    cluster.start(a.0, 2, 7, false);
    assert!(cluster.step());
    assert_eq!(cluster.group().acting().map(|member| member.node).collect::<Vec<_>>(), [b]);
    assert_eq!(cluster.group().former.len(), 2);
    // B is back without its unflushed writes.
    cluster.start(b.0, 2, 8, false);
    assert!(cluster.step());
    let acting: Vec<_> = cluster.group().acting().map(|member| member.node).collect();
    assert!(acting.contains(&a), "{acting:?}");
    assert_eq!(cluster.primary(), a, "the member that certainly has every write leads");
}

#[test]
fn a_damaged_member_comes_back_as_learner_when_others_are_whole() {
    let mut cluster = Cluster::new(3, 3);
    let [a, b, c] = cluster.others(&[])[..] else { panic!() };
    cluster.start(a.0, 2, 7, true);
    cluster.start(b.0, 2, 7, false);
    cluster.start(c.0, 2, 7, false);
    assert!(cluster.step());
    assert_eq!((cluster.acting(), cluster.learners()), (vec![b, c], vec![a]));
    assert!(cluster.group().member(a).expect("a learner").damaged);
    cluster.propose(a, ProposedChange::Promote);
    assert!(cluster.step());
    assert!(!cluster.group().member(a).expect("it acts").damaged);
    assert!(!cluster.state.nodes().is_damaged(a, GROUP));
}

/// A primary proposed to promote a learner whose data process had restarted since.
/// The new incarnation had lost records and was taken for undamaged. Found by reading.
#[test]
fn a_promotion_holds_only_for_the_incarnation_that_the_primary_knew() {
    let mut cluster = Cluster::new(3, 3);
    let learner = cluster.secondary();
    cluster.start(learner.0, 2, 7, false);
    assert!(cluster.step());
    assert_eq!(cluster.learners(), [learner]);
    cluster.propose(learner, ProposedChange::Promote);
    cluster.start(learner.0, 3, 7, true);
    assert!(cluster.step());
    assert_eq!(cluster.learners(), [learner]);
    assert!(cluster.group().member(learner).expect("a learner").damaged);
    assert!(cluster.state.nodes().is_damaged(learner, GROUP));
}

#[test]
fn the_undamaged_one_of_two_members_acts_alone_after_a_while() {
    let mut cluster = Cluster::new(3, 3);
    let [a, b, c] = cluster.others(&[])[..] else { panic!() };
    cluster.set_health(c, Health::Gone);
    assert!(cluster.step());
    cluster.start(a.0, 2, 8, true);
    cluster.start(b.0, 2, 8, false);
    cluster.expect_no_change();
    cluster.pass(Duration::from_secs(1));
    assert!(cluster.step());
    assert_eq!((cluster.acting(), cluster.learners()), (vec![b], vec![a]));
}

#[test]
fn the_last_member_waits_for_the_others_only_while_no_node_can_stand_in() {
    for returns in [false, true] {
        let mut cluster = Cluster::new(3, 3);
        let [a, b, c] = cluster.others(&[])[..] else { panic!() };
        cluster.set_health(c, Health::Gone);
        assert!(cluster.step());
        cluster.set_health(b, Health::Gone);
        cluster.expect_no_change();
        cluster.pass(Duration::from_secs(1));
        cluster.expect_no_change();
        match returns {
            true => cluster.start(c.0, 2, 7, false),
            false => cluster.pass(Duration::from_secs(11)),
        }
        assert!(cluster.step());
        assert_eq!(cluster.acting(), [a]);
    }
}

#[test]
fn a_single_replica_follows_its_restarts() {
    let mut cluster = Cluster::new(1, 1);
    cluster.start(1, 2, 7, false);
    assert!(cluster.step());
    assert_eq!(cluster.group().members[0].incarnation, Incarnation(1002));
    cluster.start(1, 3, 8, false);
    assert!(cluster.step(), "after power loss too: there is no other replica");
    cluster.expect_no_change();
}

#[test]
fn a_new_node_takes_its_share_step_by_step() {
    let mut cluster = Cluster::new(3, 3);
    cluster.add_node(4);
    cluster.place();
    cluster.confirm_all();
    cluster.expect_no_change();
    assert_eq!(cluster.balance(), 0, "the groups have only just become healthy");
    let mut steps = 0;
    loop {
        cluster.pass(Duration::from_secs(6));
        let moved = cluster.balance();
        assert!(moved <= 16 + 8);
        promote_all(&mut cluster);
        for _ in 0..4 {
            cluster.confirm_all();
            cluster.step();
        }
        steps += 1;
        if moved == 0 {
            break;
        }
        assert!(steps < 100, "balance ends");
    }
    for group in cluster.state.map().groups.values() {
        let mut members: Vec<_> = group.acting().map(|m| m.node).collect();
        let mut wanted: Vec<_> = cluster.targets[&group.id].iter().map(|r| r.node).collect();
        assert_eq!(group.primary, Some(wanted[0]));
        members.sort_unstable();
        wanted.sort_unstable();
        assert_eq!(members, wanted);
    }
}

/// The holder's host loses its power and the newcomer's process is killed, before the epoch is settled.
fn newcomer_dies_with_the_holder() -> (Cluster, NodeId, NodeId) {
    let (mut cluster, holder, newcomer) = newcomer_joined_but_not_settled();
    cluster.set_health(holder, Health::Gone);
    cluster.set_health(newcomer, Health::Gone);
    cluster.expect_no_change();
    (cluster, holder, newcomer)
}

/// Two replicas: the holder alone had all data, and the newcomer has just joined the acting set.
fn newcomer_joined_but_not_settled() -> (Cluster, NodeId, NodeId) {
    let mut cluster = Cluster::new(2, 2);
    let [holder, newcomer] = cluster.others(&[])[..] else { panic!() };
    cluster.set_health(newcomer, Health::Gone);
    assert!(cluster.step());
    cluster.start(newcomer.0, 2, 7, false);
    assert!(cluster.step());
    cluster.confirm_all();
    cluster.settles = false;
    cluster.propose(newcomer, ProposedChange::Promote);
    assert!(cluster.step());
    assert_eq!((cluster.acting(), cluster.group().former.len()), (vec![holder, newcomer], 1));
    (cluster, holder, newcomer)
}

/// The newcomer had the only copy of writes that the holder had not flushed.
/// The group continued with the holder alone, and the newcomer became a learner. Found by seed 5788.
#[test]
fn an_intact_newcomer_acts_beside_holders_that_lost_their_power() {
    let (mut cluster, holder, newcomer) = newcomer_dies_with_the_holder();
    cluster.start(holder.0, 2, 8, false);
    cluster.expect_no_change();
    cluster.pass(Duration::from_secs(60));
    cluster.expect_no_change();
    cluster.start(newcomer.0, 3, 7, false);
    assert!(cluster.step());
    assert_eq!(cluster.acting(), [holder, newcomer]);
    // The epoch is still not settled.
    cluster.start(holder.0, 3, 9, false);
    cluster.set_health(newcomer, Health::Gone);
    cluster.expect_no_change();
}

/// A holder counts as live while its lease runs, even if its host has lost its power.
/// A newcomer that dies in that time must not be forgotten.
#[test]
fn a_newcomer_that_died_first_acts_beside_holders_that_lost_their_power() {
    for restarts_at_once in [false, true] {
        let (mut cluster, holder, newcomer) = newcomer_joined_but_not_settled();
        cluster.set_health(newcomer, Health::Gone);
        assert!(cluster.step());
        assert_eq!((cluster.acting(), cluster.group().dropped.len()), (vec![holder], 1));
        if restarts_at_once {
            cluster.start(newcomer.0, 3, 7, false);
            cluster.expect_no_change();
        }
        cluster.set_health(holder, Health::Gone);
        cluster.start(holder.0, 2, 8, false);
        if !restarts_at_once {
            cluster.expect_no_change();
            cluster.start(newcomer.0, 3, 7, false);
        }
        assert!(cluster.step());
        assert_eq!((cluster.acting(), cluster.group().dropped.len()), (vec![holder, newcomer], 0));
    }
}

#[test]
fn a_newcomer_that_was_demoted_acts_beside_holders_that_lost_their_power() {
    let (mut cluster, holder, newcomer) = newcomer_joined_but_not_settled();
    cluster.propose(newcomer, ProposedChange::Demote);
    assert!(cluster.step());
    assert_eq!((cluster.acting(), cluster.learners()), (vec![holder], vec![newcomer]));
    cluster.set_health(holder, Health::Gone);
    cluster.expect_no_change();
    cluster.start(holder.0, 2, 8, false);
    assert!(cluster.step());
    assert_eq!(cluster.acting(), [holder, newcomer]);
}

#[test]
fn an_epoch_is_settled_once_its_removed_member_serves_no_reads() {
    let ends: [fn(&mut Cluster, NodeId); 2] =
        [|cluster, _| cluster.confirm_all(), |cluster, removed| cluster.set_health(removed, Health::Gone)];
    for end in ends {
        let mut cluster = Cluster::new(3, 3);
        let removed = cluster.secondary();
        cluster.settles = false;
        cluster.confirm_all();
        cluster.propose(removed, ProposedChange::Demote);
        assert!(cluster.step());
        cluster.propose(cluster.primary(), ProposedChange::Settle);
        cluster.expect_no_change();
        assert!(!cluster.group().is_settled());
        end(&mut cluster, removed);
        cluster.expect_no_change();
        assert!(cluster.group().is_settled());
    }
}

#[test]
fn a_newcomer_that_left_is_forgotten_once_the_epoch_is_settled() {
    let (mut cluster, holder, newcomer) = newcomer_joined_but_not_settled();
    cluster.set_health(newcomer, Health::Gone);
    assert!(cluster.step());
    cluster.settle();
    assert!(cluster.group().is_settled() && cluster.group().dropped.is_empty());
    cluster.start(holder.0, 2, 8, false);
    assert!(cluster.step());
    assert_eq!(cluster.acting(), [holder]);
}

#[test]
fn a_newcomer_that_lost_its_power_too_is_not_waited_for() {
    let (mut cluster, holder, newcomer) = newcomer_dies_with_the_holder();
    cluster.start(newcomer.0, 3, 8, false);
    cluster.expect_no_change();
    cluster.set_health(newcomer, Health::Gone);
    cluster.start(holder.0, 2, 8, false);
    assert!(cluster.step());
    assert_eq!(cluster.acting(), [holder]);
}

#[test]
fn a_newcomer_that_is_declared_lost_is_not_waited_for() {
    let (mut cluster, holder, newcomer) = newcomer_dies_with_the_holder();
    cluster.start(holder.0, 2, 8, false);
    cluster.expect_no_change();
    cluster.leave(newcomer, Departure::Lost);
    assert!(cluster.step());
    assert_eq!(cluster.acting(), [holder]);
}
