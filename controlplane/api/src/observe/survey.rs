//! A survey of the cluster: this node's applied state, and the answers of all nodes within a deadline.
//!
//! `status`, `health`, `plans`, `forecast` and `levels` compute their results from it.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use futures::future::join_all;
use xsan_control_core::state::ClusterState;
use xsan_control_raft::clock::unix_ms;
use xsan_protocol::ids::{GroupId, MapVersion, NodeId, StoreId};
use xsan_protocol::map::{DataProcess, Group, Member, Node, Pool, Store};
use xsan_protocol::proto::{self, PortKind};

use super::{Context, fan_out};

/// Clock differences below this are not reported.
const SKEW_MS_MAX: u64 = 1000;

/// A node's answer, and the least by which its wall clock differs from this node's.
#[derive(Clone, Debug)]
pub struct Answer {
    pub status: proto::LocalStatusReply,
    pub skew_ms: u64,
}

#[derive(Clone, Debug)]
pub struct Survey {
    pub state: Arc<ClusterState>,
    pub answers: HashMap<NodeId, Answer>,
    /// The health of each node according to the leader.
    /// The map is empty without a leader, or if no quorum acknowledges the leader.
    pub health: HashMap<NodeId, proto::NodeHealth>,
    /// The leader's id; 0 if there is none.
    pub leader: NodeId,
    pub term: u64,
    /// The time of the survey, by this node's wall clock.
    pub unix_ms: u64,
    /// Reports of data processes with an older map than this one are outdated. 0: the survey takes any.
    pub awaited: MapVersion,
}

impl Survey {
    pub async fn take(context: &Context) -> Self {
        Self::ask(context, |_| true).await
    }

    /// Like `take`, but does not wait for nodes that are down.
    /// The leader is asked first, then the nodes that serve according to the leader.
    pub async fn of_serving(context: &Context) -> Self {
        let leader = context.handle.leader().map(|(leader, _)| leader);
        let mut survey = Self::ask(context, |node| Some(node) == leader).await;
        if survey.health.is_empty() {
            return Self::take(context).await;
        }
        let others = Self::ask(context, |node| Some(node) != leader && survey.serves(node)).await;
        survey.answers.extend(others.answers);
        survey
    }

    /// Asks only the leader. That shows which nodes serve.
    pub async fn of_leader(context: &Context) -> Self {
        let leader = context.handle.leader().map(|(leader, _)| leader);
        Self::ask(context, |node| Some(node) == leader).await
    }

    async fn ask(context: &Context, whom: impl Fn(NodeId) -> bool) -> Self {
        let state = context.handle.state();
        let ask = async |node: &Node| {
            let asked = unix_ms();
            let status = fan_out::status(context, node).await?;
            let skew_ms = skew_ms(asked, status.unix_ms, unix_ms());
            Some((node.id, Answer { status, skew_ms }))
        };
        let asked = state.map().nodes.values().filter(|node| whom(node.id));
        let answers = join_all(asked.map(ask)).await;
        let leader = context.handle.leader().map_or(NodeId(0), |(leader, _)| leader);
        Self::new(
            state,
            answers.into_iter().flatten().collect(),
            leader,
            context.handle.metrics().current_term,
            unix_ms(),
        )
    }

    pub fn new(
        state: Arc<ClusterState>,
        answers: HashMap<NodeId, Answer>,
        leader: NodeId,
        term: u64,
        unix_ms: u64,
    ) -> Self {
        let health = answers.values().flat_map(|answer| &answer.status.health);
        let health: HashMap<_, _> = health.map(|health| (NodeId(health.node), *health)).collect();
        let leader = if health.is_empty() { NodeId(0) } else { leader };
        Self { state, answers, health, leader, term, unix_ms, awaited: MapVersion(0) }
    }

    /// Whether `node` serves according to the leader. Without a leader: whether its stores are open.
    pub fn serves(&self, node: NodeId) -> bool {
        let runs = || self.answers.get(&node).is_some_and(|answer| answer.status.data.is_some());
        self.health.get(&node).map_or_else(runs, |health| health.up)
    }

    /// Nodes that are marked out, according to the leader.
    pub fn out(&self) -> BTreeSet<NodeId> {
        self.health.iter().filter(|(_, health)| health.out).map(|(node, _)| *node).collect()
    }

    /// Counts the acting members that serve with the incarnation that the map names.
    /// Those that even the best primary cannot reach do not count.
    pub fn acting(&self, group: &Group) -> usize {
        let is_current = |member: &&Member| {
            let data = self.state.map().nodes.get(&member.node).and_then(|node| node.data.as_ref());
            data.is_some_and(|data| data.incarnation == member.incarnation)
        };
        let live =
            Vec::from_iter(group.acting().filter(|member| self.serves_member(member)).filter(is_current));
        let reached = |primary: &&Member| {
            let broken =
                self.answers.get(&primary.node).map_or(&[][..], |answer| &answer.status.broken_ports);
            let is_missed =
                |node: NodeId| broken.iter().any(|port| port.node == node.0 && port.kind() == PortKind::Data);
            live.iter().filter(|member| !is_missed(member.node)).count()
        };
        live.iter().map(reached).max().unwrap_or(0)
    }

    /// Whether the member's node serves and the member's store works.
    pub fn serves_member(&self, member: &Member) -> bool {
        self.serves_store(member.node, member.store)
    }

    /// Whether the node serves and its store works.
    pub fn serves_store(&self, node: NodeId, store: StoreId) -> bool {
        self.serves(node) && self.store(node, store).is_some_and(|store| !store.failed)
    }

    /// Returns a store as the map lists it.
    pub fn store(&self, node: NodeId, id: StoreId) -> Option<&Store> {
        self.state.map().nodes.get(&node)?.data.as_ref()?.stores.iter().find(|store| store.id == id)
    }

    /// Whether a holder of `group` certainly has every acknowledged write.
    ///
    /// A holder is complete if its incarnation still runs, or if it restarted and lost nothing.
    /// `placement::View::has_everything` applies the same rule.
    pub fn has_everything(&self, group: GroupId, holder: &Member) -> bool {
        let data = self.state.map().nodes.get(&holder.node).and_then(|node| node.data.as_ref());
        let is_whole = !holder.damaged && !self.state.nodes().is_damaged(holder.node, group);
        let kept = |data: &DataProcess| {
            data.incarnation == holder.incarnation || data.boot_id == holder.boot_id && is_whole
        };
        self.serves_member(holder) && self.doubt(holder.node).is_none() && data.is_some_and(kept)
    }

    /// Bytes a second that resync moves on all nodes together.
    pub fn resync_rate(&self) -> u64 {
        self.answers.values().map(|answer| answer.status.resync_bytes_per_second).sum()
    }
}

/// Whether one more failure stops a group with this number of acting members.
pub fn is_at_risk(pool: &Pool, acting: usize) -> bool {
    pool.replica_count > 1 && acting == usize::from(pool.min_replicas)
}

/// Returns the least by which another clock differs from this node's, or 0 if that is little.
///
/// The other clock read `remote` at some time between `asked` and `answered` of this node's clock.
fn skew_ms(asked: u64, remote: u64, answered: u64) -> u64 {
    let off = remote.saturating_sub(answered).max(asked.saturating_sub(remote));
    // Older releases send no time.
    if remote == 0 || off < SKEW_MS_MAX { 0 } else { off }
}

#[cfg(test)]
mod tests {
    use super::super::sample::{answers, process, state, survey};
    use super::*;
    use xsan_control_core::state::command::{Command, DataStarted, StoreFailed};
    use xsan_protocol::ids::Incarnation;

    /// The map keeps its acting members when no member is left that could replace them.
    /// Volumes were shown as healthy although their nodes were dead or their stores had failed.
    #[test]
    fn acting_members_that_do_not_serve_do_not_count() {
        let mut state = state(3, 3);
        let acting = |state: &ClusterState, down: &[u32]| {
            let survey = survey(state, answers(3, down));
            survey.acting(survey.state.groups().next().expect("a group").1)
        };
        assert_eq!((acting(&state, &[]), acting(&state, &[2]), acting(&state, &[1, 2, 3])), (3, 2, 0));
        let (node, incarnation, store) = (NodeId(2), Incarnation(2), StoreId(2));
        state.apply(&Command::StoreFailed(StoreFailed {
            node: node.0,
            incarnation: incarnation.0,
            store: store.0,
        }));
        assert_eq!(acting(&state, &[]), 2);
        state.apply(&Command::DataStarted(DataStarted {
            node: 3,
            process: Some((&process(StoreId(3), Incarnation(9))).into()),
            damaged_stores: vec![],
            replaces: 3,
        }));
        assert_eq!(acting(&state, &[]), 1, "node 3 has restarted with a new incarnation");
    }

    /// All I/O had stopped, but `health` said that one more failure would stop it.
    #[test]
    fn members_that_miss_each_other_count_only_with_a_third_one() {
        let acting = |down: &[u32]| {
            let mut answers = answers(3, down);
            for (from, node) in [(1, 2), (2, 1)] {
                let port = proto::PortState { node, kind: PortKind::Data.into(), ..Default::default() };
                answers.get_mut(&NodeId(from)).expect("it is up").status.broken_ports = vec![port];
            }
            let survey = survey(&state(3, 3), answers);
            survey.acting(survey.state.groups().next().expect("a group").1)
        };
        assert_eq!((acting(&[]), acting(&[3])), (3, 1));
    }

    #[test]
    fn a_clock_is_off_only_if_the_delay_of_the_answer_cannot_explain_it() {
        assert_eq!(skew_ms(10_000, 10_500, 11_000), 0);
        assert_eq!(skew_ms(10_000, 8_500, 10_001), 1_500);
        assert_eq!(skew_ms(10_000, 13_000, 11_000), 2_000);
        assert_eq!(skew_ms(10_000, 11_900, 11_000), 0);
        assert_eq!(skew_ms(10_000, 0, 11_000), 0);
    }
}
