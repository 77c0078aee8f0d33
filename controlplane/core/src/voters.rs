//! Decides which nodes vote in Raft.
//!
//! The number of voters is odd and at most `VOTERS_MAX`.
//! An even number tolerates no more failures and needs more acknowledgements.
//! The other nodes are learners with the same state.
//! From feature level 5 on, the voters are spread over the failure domains, and silent ones are replaced.
//! From level 6 on, nodes with disks come first, except for a witness between two domains.

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::NodeId;
use xsan_formats::limits::VOTERS_MAX;
use xsan_formats::placement::DEFAULT_FAILURE_DOMAIN;
use xsan_formats::proto::Voting;

use crate::state::{ClusterState, Departure};

/// Raft's members: every node it replicates to, and which of them vote.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    pub addresses: BTreeMap<u64, String>,
    /// In a joint membership: the new voters.
    pub voters: BTreeSet<u64>,
    /// Whether a change of the voters is in progress. It needs quorums of the old and of the new voters.
    pub is_joint: bool,
    /// Nodes that answer and whose log is nearly as long as the leader's. Empty on other nodes.
    pub caught_up: BTreeSet<u64>,
}

/// The fewest voters that tolerate a failure.
const VOTERS_MIN: usize = 3;

/// Returns the voters that Raft should have. `own` leads, and the nodes in `silent` have long stopped answering.
pub fn choose(members: &Members, own: u64, state: &ClusterState, silent: &BTreeSet<u64>) -> BTreeSet<u64> {
    let retiring: BTreeSet<u64> = retiring(state).iter().map(|node| u64::from(node.0)).collect();
    let is_willing = |id: &u64| state.nodes().voting(node_of(*id)) != Voting::Never;
    let is_spare =
        |id: &&u64| state.map().nodes.contains_key(&node_of(**id)) && !state.nodes().avoids(node_of(**id));
    let mut fit: BTreeSet<u64> =
        members.voters.iter().chain(members.caught_up.iter().filter(is_spare)).copied().collect();
    fit.retain(|id| is_willing(id) && !silent.contains(id) && !retiring.contains(id));
    drop_diskless(&mut fit, members, own, state);
    // A change to voters of which most are down would never be committed, and nothing after it.
    let can_commit = |voters: &BTreeSet<u64>| {
        let answering = voters.iter().filter(|id| **id == own || members.caught_up.contains(id));
        *voters == members.voters || 2 * answering.count() > voters.len()
    };
    let is_spread = state.feature_level() >= FeatureLevel::VOTER_CHOICE && fit.len() >= VOTERS_MIN;
    let voters =
        is_spread.then(|| spread(fit, members, own, state)).filter(can_commit).unwrap_or_else(|| {
            let mut members = members.clone();
            let is_asked = |id: &u64| is_willing(id) || members.voters.contains(id);
            let able = Vec::from_iter(
                members.voters.union(&members.caught_up).filter(|id| !retiring.contains(id)).copied(),
            );
            // A single voter is worse than an unwilling one.
            let lacking = VOTERS_MIN.saturating_sub(able.iter().filter(|id| is_asked(id)).count());
            let needed = Vec::from_iter(able.iter().copied().filter(|id| !is_asked(id)).take(lacking));
            let helps = needed.len() == lacking;
            members.caught_up.retain(|id| is_asked(id) || helps && needed.contains(id));
            wanted(&members, own, &retiring)
        });
    hand_over(voters, members, state)
}

/// Keeps nodes without disks only while fewer than three others can vote, as a witness, or on request.
///
/// Such nodes come and go, as workers of Kubernetes do. A majority of them would take all I/O along.
fn drop_diskless(fit: &mut BTreeSet<u64>, members: &Members, own: u64, state: &ClusterState) {
    let is_wanted = |id: &u64| has_disks(state, *id) || state.nodes().voting(node_of(*id)) == Voting::Prefer;
    let mut diskless = Vec::from_iter(fit.iter().copied().filter(|id| !is_wanted(id)));
    diskless.sort_by_key(|id| (*id != own, !members.voters.contains(id), *id));
    let domains = BTreeSet::from_iter(fit.iter().filter(|id| is_wanted(id)).map(|id| domain(state, *id)));
    if domains.len() == 2 {
        // A node with a configured domain is probably meant as the witness.
        let outside = diskless.iter().copied().filter(|id| !domains.contains(&domain(state, *id)));
        let witness = outside.min_by_key(|id| domain(state, *id).is_err());
        diskless.retain(|id| Some(*id) != witness);
    }
    while fit.len() > VOTERS_MIN
        && state.feature_level() >= FeatureLevel::GUARDS
        && let Some(id) = diskless.pop()
    {
        fit.remove(&id);
    }
}

fn has_disks(state: &ClusterState, id: u64) -> bool {
    let data = state.map().nodes.get(&node_of(id)).and_then(|node| node.data.as_ref());
    data.is_some_and(|data| !data.stores.is_empty())
}

/// A node without a configured domain is a domain of its own.
fn domain(state: &ClusterState, id: u64) -> Result<&str, u64> {
    let name = state.map().nodes.get(&node_of(id)).map(|node| node.failure_domain.as_str());
    name.filter(|name| !["", DEFAULT_FAILURE_DOMAIN].contains(name)).ok_or(id)
}

fn node_of(id: u64) -> NodeId {
    NodeId(u32::try_from(id).unwrap_or_default())
}

/// Chooses three or five of the `fit` nodes. Present voters stay where that is as good as a change.
fn spread(mut fit: BTreeSet<u64>, members: &Members, own: u64, state: &ClusterState) -> BTreeSet<u64> {
    let domain = |id: u64| domain(state, id);
    let beside =
        |chosen: &[u64], id: u64| chosen.iter().filter(|other| domain(**other) == domain(id)).count();
    let (count, mut chosen) = (voter_count(fit.len()), Vec::new());
    while chosen.len() < count {
        let rank = |id: &u64| {
            let is_preferred = state.nodes().voting(node_of(*id)) == Voting::Prefer;
            (*id != own, !is_preferred, beside(&chosen, *id), !members.voters.contains(id), *id)
        };
        let best = fit.iter().copied().min_by_key(rank).expect("there are enough nodes");
        fit.remove(&best);
        chosen.push(best);
    }
    // Three voters may survive the loss of any domain although five do not.
    let needs_one_domain = |voters: &[u64]| voters.iter().any(|id| 2 * beside(voters, *id) > voters.len());
    if needs_one_domain(&chosen) && !needs_one_domain(&chosen[..VOTERS_MIN]) {
        chosen.truncate(VOTERS_MIN);
    }
    chosen.into_iter().collect()
}

/// Chooses the voters of a cluster with few nodes, or below feature level 5.
///
/// Present voters come first, then nodes whose logs are nearly complete, with the lowest ids first.
/// If a present voter is `retiring`, lagging nodes come last, because the others may have to do without them.
fn wanted(members: &Members, own: u64, retiring: &BTreeSet<u64>) -> BTreeSet<u64> {
    if members.voters.iter().any(|voter| retiring.contains(voter)) {
        let stays = |node: &u64| !retiring.contains(node);
        let rank = |node: &u64| {
            let votes = members.voters.contains(node);
            (*node != own, !members.caught_up.contains(node), !votes, *node)
        };
        let mut able: Vec<u64> = members.voters.union(&members.caught_up).copied().filter(stays).collect();
        able.sort_by_key(rank);
        able.truncate(voter_count(able.len()));
        return if able.is_empty() { members.voters.clone() } else { able.into_iter().collect() };
    }
    let mut able: Vec<u64> = members.voters.iter().copied().collect();
    able.extend(members.caught_up.difference(&members.voters).filter(|node| !retiring.contains(node)));
    let count = voter_count(able.len());
    if count <= members.voters.len() {
        return members.voters.clone();
    }
    able.into_iter().take(count).collect()
}

/// Gives the votes of nodes in maintenance to other nodes, if the remaining voters are no majority.
///
/// A node in maintenance may stop at any time. It keeps its vote if no other node is up to date.
fn hand_over(mut voters: BTreeSet<u64>, members: &Members, state: &ClusterState) -> BTreeSet<u64> {
    let node = |id: &u64| node_of(*id);
    let mut resting: Vec<u64> =
        voters.iter().filter(|id| state.nodes().is_in_maintenance(node(id))).copied().collect();
    let is_spare = |id: &&u64| {
        !voters.contains(id) && state.map().nodes.contains_key(&node(id)) && !state.nodes().avoids(node(id))
    };
    let mut spare: Vec<u64> = members.caught_up.iter().filter(is_spare).copied().collect();
    spare.sort_by_key(|id| !has_disks(state, *id));
    for other in spare {
        let working =
            members.caught_up.iter().filter(|id| voters.contains(id) && !resting.contains(id)).count();
        let Some(voter) = resting.pop_if(|_| 2 * working <= voters.len()) else { break };
        voters.remove(&voter);
        voters.insert(other);
    }
    voters
}

/// Number of voters among `able` nodes: odd, at most `VOTERS_MAX`.
fn voter_count(able: usize) -> usize {
    let most = able.min(VOTERS_MAX);
    if most.is_multiple_of(2) { most.saturating_sub(1) } else { most }
}

/// Nodes that are being removed and no longer hold replicas. Until then they keep their vote.
pub fn retiring(state: &ClusterState) -> BTreeSet<NodeId> {
    let nodes = state.map().nodes.keys().copied();
    nodes
        .filter(|node| state.nodes().departure(*node) != Departure::Stays && !state.has_replicas(*node))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::{Command, SetMaintenance, SetVoting};

    fn members(voters: &[u64], caught_up: &[u64]) -> Members {
        Members {
            voters: voters.iter().copied().collect(),
            caught_up: caught_up.iter().copied().collect(),
            ..Members::default()
        }
    }

    fn check(voters: &[u64], caught_up: &[u64], expected: &[u64]) {
        let found = wanted(&members(voters, caught_up), 1, &BTreeSet::new());
        assert_eq!(found, expected.iter().copied().collect());
    }

    fn check_without(retiring: u64, voters: &[u64], caught_up: &[u64], expected: &[u64]) {
        let found = wanted(&members(voters, caught_up), 1, &[retiring].into());
        assert_eq!(found, expected.iter().copied().collect());
    }

    #[test]
    fn voters_are_odd_in_number_and_at_most_five() {
        check(&[1], &[1], &[1]);
        check(&[1], &[1, 2], &[1]);
        check(&[1], &[1, 2, 3], &[1, 2, 3]);
        check(&[1, 2, 3], &[1, 2, 3, 4], &[1, 2, 3]);
        check(&[1, 2, 3], &[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5]);
        check(&[1, 2, 3], &[4, 5, 6, 7], &[1, 2, 3, 4, 5]);
        check(&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5, 6, 7], &[1, 2, 3, 4, 5]);
    }

    #[test]
    fn a_retiring_voter_is_replaced() {
        check_without(3, &[1, 2, 3], &[1, 2, 3, 4], &[1, 2, 4]);
        check_without(1, &[1, 2, 3], &[1, 2, 3, 4], &[2, 3, 4]);
        check_without(3, &[1, 2, 3], &[1, 2, 3], &[1]);
        check_without(4, &[1, 2, 3], &[1, 2, 3, 4, 5], &[1, 2, 3]);
        // A lagging voter is better than none, and worse than a current one.
        check_without(3, &[1, 2, 3], &[1, 4], &[1, 2, 4]);
        check_without(3, &[1, 2, 3], &[1, 4, 5], &[1, 4, 5]);
        check_without(1, &[1], &[1], &[1]);
    }

    /// Regression: with two nodes, the only voter went into maintenance, and all I/O stopped with it.
    #[test]
    fn a_voter_in_maintenance_hands_over_a_vote_that_the_majority_needs() {
        let mut state = crate::sample::state(4, 2);
        state.apply(&Command::SetMaintenance(SetMaintenance { node: 1, on: true, force: true }));
        let after = |voters: &[u64], caught_up: &[u64]| {
            let members = members(voters, caught_up);
            Vec::from_iter(hand_over(members.voters.clone(), &members, &state))
        };
        assert_eq!(after(&[1], &[1, 2]), [2]);
        assert_eq!(after(&[1], &[1]), [1]);
        assert_eq!(after(&[1, 2, 3], &[1, 2, 3, 4]), [1, 2, 3]);
        assert_eq!(after(&[1, 2, 3], &[1, 2, 4]), [2, 3, 4]);
    }

    /// Node 1 leads. The result must stay as it is once it has taken effect.
    fn chosen(state: &ClusterState, voters: &[u64], silent: &[u64]) -> Vec<u64> {
        let nodes = state.map().nodes.keys().map(|node| u64::from(node.0));
        let caught_up = Vec::from_iter(nodes.filter(|node| !silent.contains(node)));
        let step = |voters: &[u64]| {
            Vec::from_iter(choose(&members(voters, &caught_up), 1, state, &silent.iter().copied().collect()))
        };
        let after = step(voters);
        assert_eq!(step(&after), after);
        after
    }

    #[test]
    fn voters_are_spread_over_the_domains() {
        let sites = crate::sample::racks(&["a", "a", "a", "b", "b", "b", "witness"], 2);
        assert_eq!(chosen(&sites, &[1, 2, 3, 4, 5], &[]), [1, 2, 4, 5, 7]);
        let uneven = crate::sample::racks(&["a", "a", "a", "b", "witness"], 2);
        assert_eq!(chosen(&uneven, &[1, 2, 3], &[]), [1, 4, 5]);
        let old = crate::sample::at_level(&sites, FeatureLevel::POLICIES);
        assert_eq!(chosen(&old, &[1, 2, 3, 4, 5], &[]), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn a_silent_voter_is_replaced_while_three_nodes_are_left() {
        let state = |nodes| crate::sample::state(nodes, 2);
        assert_eq!(chosen(&state(4), &[1, 2, 3], &[2]), [1, 3, 4]);
        assert_eq!(chosen(&state(4), &[1, 3, 4], &[]), [1, 3, 4]);
        assert_eq!(chosen(&state(5), &[1, 2, 3, 4, 5], &[2]), [1, 3, 4]);
        assert_eq!(chosen(&state(3), &[1, 2, 3], &[2]), [1, 2, 3]);
    }

    fn in_domains(domains: &[&str], diskless: &[u32]) -> ClusterState {
        let mut image = crate::sample::racks(domains, 1).image();
        (image.pools, image.groups, image.volumes) = Default::default();
        let nodes = image.nodes.iter_mut().flat_map(|record| &mut record.node);
        nodes
            .filter(|node| diskless.contains(&node.id))
            .flat_map(|node| &mut node.data)
            .for_each(|data| data.stores.clear());
        ClusterState::from_image(image).expect("the image is complete")
    }

    /// Two rooms and a witness had 2, 1 and 0 votes, so the loss of the first room stopped all I/O.
    #[test]
    fn a_witness_without_disks_votes_between_two_domains() {
        let rooms = in_domains(&["a", "a", "b", "b", "witness"], &[5]);
        assert_eq!(chosen(&rooms, &[1, 2, 3], &[]), [1, 2, 3, 4, 5]);
        assert_eq!(chosen(&rooms, &[1, 2, 3, 4, 5], &[4]), [1, 3, 5]);
        let with_workers = in_domains(&["a", "a", "b", "b", "a", "default", "witness"], &[5, 6, 7]);
        assert_eq!(chosen(&with_workers, &[1, 2, 3], &[]), [1, 2, 3, 4, 7]);
        let one_room = in_domains(&["a", "a", "a", "b", "c"], &[4, 5]);
        assert_eq!(chosen(&one_room, &[1, 2, 3], &[]), [1, 2, 3], "its loss takes all data along anyway");
    }

    /// Three workers of Kubernetes had joined first. All I/O stopped when they left.
    #[test]
    fn nodes_without_disks_vote_only_while_fewer_than_three_others_can() {
        let with_diskless = |nodes, diskless: &[u32]| in_domains(&vec!["default"; nodes], diskless);
        let mut state = with_diskless(5, &[1, 2, 3]);
        assert_eq!(chosen(&state, &[1, 2, 3, 4, 5], &[]), [1, 4, 5]);
        assert_eq!(chosen(&with_diskless(5, &[1, 2]), &[1, 2, 3], &[]), [3, 4, 5]);
        assert_eq!(chosen(&with_diskless(5, &[4, 5]), &[1, 2, 3], &[3]), [1, 2, 4]);
        for node in 1..=3 {
            state.apply(&Command::SetVoting(SetVoting { node, voting: Voting::Prefer.into() }));
        }
        assert_eq!(chosen(&state, &[1, 4, 5], &[]), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn the_operator_chooses_voters() {
        let with = |nodes, node, voting: Voting| {
            let mut state = crate::sample::state(nodes, 2);
            state.apply(&Command::SetVoting(SetVoting { node, voting: voting.into() }));
            state
        };
        assert_eq!(chosen(&with(4, 4, Voting::Prefer), &[1, 2, 3], &[]), [1, 2, 4]);
        assert_eq!(chosen(&with(4, 2, Voting::Never), &[1, 2, 3], &[]), [1, 3, 4]);
        assert_eq!(chosen(&with(3, 2, Voting::Never), &[1, 2, 3], &[]), [1, 2, 3]);
        assert_eq!(chosen(&with(3, 2, Voting::Never), &[1], &[]), [1, 2, 3]);
        assert_eq!(chosen(&with(2, 2, Voting::Never), &[1], &[]), [1]);
        let two_are_down = members(&[1, 2, 3, 4, 5], &[1, 4, 5]);
        assert_eq!(choose(&two_are_down, 1, &with(5, 5, Voting::Never), &[].into()), two_are_down.voters);
    }

    #[test]
    fn a_lagging_voter_keeps_its_vote() {
        check(&[1, 2, 3], &[1, 3], &[1, 2, 3]);
    }
}
