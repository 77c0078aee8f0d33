//! Slow members: which are demoted, which stay learners, and which act nevertheless.

use super::*;

/// A cluster in which one slow node was demoted to a learner of the group.
fn with_demoted(node_count: u32, replica_count: u8) -> (Cluster, NodeId) {
    let mut cluster = Cluster::new(node_count, replica_count);
    let slow = cluster.secondary();
    cluster.set_slow(slow, true);
    assert!(cluster.step());
    assert_eq!(cluster.learners(), [slow]);
    (cluster, slow)
}

#[test]
fn a_slow_member_is_a_learner_for_as_long_as_it_is_slow() {
    let (mut cluster, slow) = with_demoted(3, 3);
    cluster.propose(slow, ProposedChange::Promote);
    cluster.expect_no_change();
    let other = cluster.secondary();
    cluster.set_slow(other, true);
    cluster.expect_no_change();
    cluster.set_slow(other, false);
    cluster.set_slow(slow, false);
    cluster.propose(slow, ProposedChange::Promote);
    assert!(cluster.step());
    assert_eq!(cluster.learners(), []);
    cluster.expect_no_change();
}

#[test]
fn a_slow_primary_hands_over_before_it_becomes_a_learner() {
    let mut cluster = Cluster::new(3, 3);
    let slow = cluster.primary();
    cluster.set_slow(slow, true);
    cluster.step();
    assert_eq!(cluster.primary(), slow, "only `apply_operator_requests` makes it hand over");
    assert!(cluster.apply_requests() > 0);
    cluster.settle();
    cluster.confirm_all();
    assert_ne!(cluster.primary(), slow);
    assert!(cluster.step());
    assert_eq!(cluster.learners(), [slow]);
    cluster.balance();
    cluster.pass(BALANCE_AFTER);
    cluster.balance();
    assert_ne!(cluster.primary(), slow, "balance does not make it primary again");
}

#[test]
fn an_up_to_date_slow_learner_acts_at_once_when_a_member_dies() {
    let (mut cluster, slow) = with_demoted(3, 3);
    let (primary, dead) = (cluster.primary(), cluster.secondary());
    cluster.set_health(dead, Health::Gone);
    cluster.expect_no_change();
    cluster.propose(slow, ProposedChange::Promote);
    assert!(cluster.step());
    assert!(cluster.acting().contains(&slow));
    assert!(cluster.acting().contains(&primary));
    assert_eq!(cluster.acting().len(), 2);
}

#[test]
fn a_slow_learner_acts_when_another_member_makes_no_progress() {
    let (mut cluster, slow) = with_demoted(3, 3);
    let silent = cluster.secondary();
    cluster.propose(silent, ProposedChange::Demote);
    cluster.expect_no_change();
    cluster.propose(slow, ProposedChange::Promote);
    assert!(cluster.step());
    assert_eq!(cluster.acting().len(), 3);
    cluster.expect_no_change();
    cluster.propose(silent, ProposedChange::Demote);
    assert!(cluster.step());
    assert_eq!(cluster.learners(), [silent]);
    cluster.propose(silent, ProposedChange::Promote);
    assert!(cluster.step());
    assert_eq!(cluster.learners(), []);
    cluster.pass(SHORT_FOR);
    assert!(cluster.step());
    assert_eq!(cluster.learners(), [slow]);
}

#[test]
fn a_slow_learner_acts_when_the_primary_makes_no_progress() {
    for replica_count in [2, 3] {
        let (mut cluster, slow) = with_demoted(u32::from(replica_count), replica_count);
        let hung = cluster.primary();
        cluster.propose(hung, ProposedChange::Demote);
        cluster.expect_no_change();
        cluster.propose(slow, ProposedChange::Promote);
        assert!(cluster.step());
        assert!(cluster.acting().contains(&slow));
        assert_eq!(cluster.primary(), hung);
        cluster.propose(hung, ProposedChange::Demote);
        assert!(cluster.step());
        assert_ne!(cluster.primary(), hung);
    }
}

#[test]
fn a_hung_primary_hands_over_even_if_no_slow_learner_is_up_to_date() {
    let (mut cluster, _) = with_demoted(3, 3);
    let hung = cluster.primary();
    cluster.propose(hung, ProposedChange::Demote);
    cluster.expect_no_change();
    cluster.propose(hung, ProposedChange::Demote);
    assert!(cluster.step());
    assert_ne!(cluster.primary(), hung);
}

#[test]
fn a_slow_node_can_be_removed() {
    let (mut cluster, slow) = with_demoted(4, 3);
    cluster.leave(slow, Departure::Leaving);
    let new = *cluster.others(&[&cluster.acting()[..], &[slow]].concat()).first().expect("a fourth node");
    assert!(cluster.step());
    assert_eq!(cluster.learners().len(), 2);
    cluster.propose(new, ProposedChange::Promote);
    assert!(cluster.step());
    cluster.step();
    assert!(cluster.acting().contains(&new));
    assert_eq!(cluster.group().member(slow), None);
}

#[test]
fn a_slow_member_keeps_acting_while_another_is_in_maintenance() {
    let mut cluster = Cluster::new(3, 3);
    let slow = cluster.secondary();
    let resting = cluster.others(&[slow, cluster.primary()])[0];
    cluster.set_maintenance(resting, true);
    cluster.set_slow(slow, true);
    cluster.expect_no_change();
}

#[test]
fn a_learner_that_lacks_dropped_entries_gets_a_new_epoch() {
    let (mut cluster, slow) = with_demoted(3, 3);
    cluster.propose(slow, ProposedChange::Renew);
    cluster.expect_no_change();
    cluster.set_slow(slow, false);
    cluster.propose(slow, ProposedChange::Renew);
    assert!(cluster.step());
    assert_eq!(cluster.learners(), [slow]);
    cluster.expect_no_change();
}
