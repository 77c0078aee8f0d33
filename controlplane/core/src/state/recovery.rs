//! Commands that continue a cluster whose majority is lost.
//!
//! 1. `Recover` fences all nodes but one, and lets every pool serve with one replica.
//! 2. `placement::maintenance` continues each group that has a whole copy on a node that is not fenced.
//!    The other groups wait, so their blocks never read as zeroes.
//!    Fenced keepers stay in their groups until they are replaced, so a rejoin brings their fragments back.
//! 3. `Rejoin` admits another survivor with its stores.
//! 4. `RestoreMinimum` ends the lower minimum of a pool, once its groups have their replicas again.
//!
//! Invariant: a node rejoins only if its log has no entry that the recovered log lacks.
//! So its stores have seen no other map than the cluster's, and Raft treats it as a follower that lags.

use xsan_formats::ids::{GroupId, NodeId, PoolId};
use xsan_formats::map::{Group, Pool, change_where};
use xsan_formats::proto::RejoinRequest;

use super::command::{CommandError, Recover, Reply, RestoreMinimum};
use super::error::StateError;
use super::{ClusterState, Touched};

impl ClusterState {
    /// The groups that cannot continue with `node` alone.
    pub fn groups_lacking_at(&self, node: NodeId) -> Vec<GroupId> {
        let has_copy = |group: &Group| {
            let mut copies = group.holders().chain(group.newcomers());
            copies.any(|member| member.node == node && !member.damaged)
                && !self.nodes.is_damaged(node, group.id)
        };
        self.groups().filter(|(_, group)| !has_copy(group)).map(|(_, group)| group.id).collect()
    }

    /// The groups whose cold data cannot be read from these nodes alone.
    pub fn groups_undecodable_at(&self, nodes: &[NodeId]) -> Vec<GroupId> {
        let lacks = |group: &&Group| !self.can_decode(group, |node| nodes.contains(&node));
        self.map.groups.values().filter(lacks).map(|group| group.id).collect()
    }

    /// Whether a recovery has lowered the pool's minimum, and no group needs that any more.
    pub fn may_raise_minimum(&self, pool: &Pool) -> bool {
        let Some(usual) = pool.usual_min_replicas else { return false };
        pool.groups().map(|id| &self.map.groups[&id]).all(|group| {
            let acting = group.acting().filter(|member| !self.nodes.is_fenced(member.node)).count();
            group.is_settled() && acting >= usize::from(usual)
        })
    }

    pub(super) fn recover(&mut self, command: &Recover, touched: &mut Touched) -> Result<Reply, StateError> {
        let survivor = NodeId(command.node);
        let log_end = command.log_end.ok_or(CommandError::Field { field: "log_end" })?;
        self.nodes.recover(self.node(survivor)?.id, log_end, &command.clusters, touched);
        let lower = |pool: &mut Pool| {
            pool.usual_min_replicas = Some(pool.wanted_min_replicas());
            pool.min_replicas = 1;
            touched.pools.insert(pool.id);
        };
        change_where(&mut self.map.pools, |pool| pool.min_replicas > 1, lower);
        Ok(Reply::Done)
    }

    /// Ends the fence of a node. A repeated command succeeds.
    pub(super) fn rejoin(
        &mut self,
        command: &RejoinRequest,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = NodeId(command.node);
        let log_end = command.log_end.ok_or(CommandError::Field { field: "log_end" })?;
        let node = self.map.nodes.get(&id).filter(|_| self.nodes.instance(id) == command.instance);
        self.nodes.rejoin(node.ok_or(StateError::NodeNotFound { node: id })?, log_end, touched)?;
        Ok(Reply::Done)
    }

    pub(super) fn restore_minimum(
        &mut self,
        command: &RestoreMinimum,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = PoolId(u16::try_from(command.pool).map_err(|_| CommandError::Field { field: "pool" })?);
        if let Some(pool) = self.map.pools.get(&id).filter(|pool| self.may_raise_minimum(pool)) {
            let raised =
                Pool { min_replicas: pool.wanted_min_replicas(), usual_min_replicas: None, ..pool.clone() };
            self.map.pools.insert(id, raised);
            touched.pools.insert(id);
        }
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use xsan_formats::error::Code;
    use xsan_formats::proto::LogPosition;

    use super::*;
    use crate::sample;
    use crate::state::command::Command;

    const END: LogPosition = LogPosition { term: 3, index: 50 };

    fn rejoin(state: &mut ClusterState, node: u32, term: u64, index: u64) -> Option<Code> {
        let instance = state.nodes.instance(NodeId(node));
        let request =
            RejoinRequest { node, instance, log_end: Some(LogPosition { term, index }), founding: 7 };
        match state.apply(&Command::Rejoin(request)).0 {
            Reply::Refused(refusal) => Some(refusal.code),
            _ => None,
        }
    }

    #[test]
    fn only_a_node_whose_log_is_not_newer_rejoins() {
        let mut state = sample::state(3, 3);
        state.apply(&Command::Recover(Recover { node: 1, log_end: Some(END), clusters: vec![7] }));
        assert_eq!([1, 2, 3].map(|node| state.nodes.is_fenced(NodeId(node))), [false, true, true]);
        assert_eq!(ClusterState::from_image(state.image()).expect("a good image"), state);
        assert!(state.nodes.was_cluster(7) && state.candidates(&[].into()).len() == 1);

        let raise = Command::RestoreMinimum(RestoreMinimum { pool: 1 });
        state.apply(&raise);
        assert_eq!(state.map().pools[&PoolId(1)].min_replicas, 1);
        for (term, index) in [(3, 51), (4, 10)] {
            assert_eq!(rejoin(&mut state, 2, term, index), Some(Code::RecoveryRefused));
            assert!(state.nodes.is_fenced(NodeId(2)));
        }
        assert_eq!((rejoin(&mut state, 2, 3, 50), rejoin(&mut state, 3, 2, 60)), (None, None));
        let repeated = [50, 51].map(|index| rejoin(&mut state, 2, 3, index));
        assert_eq!(repeated, [None, Some(Code::RecoveryRefused)], "its log may have grown meanwhile");
        assert_eq!(ClusterState::from_image(state.image()).expect("a good image"), state);
        state.apply(&raise);
        assert_eq!(state.map().pools, sample::state(3, 3).map().pools);
    }
}
