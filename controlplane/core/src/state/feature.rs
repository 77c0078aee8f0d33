//! The command that raises the feature level of the cluster.
//!
//! `api::upgrade` asks all nodes which level they can follow. This file knows only the state.

use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::NodeId;

use super::command::Reply;
use super::error::StateError;
use super::{ClusterState, Touched};

impl ClusterState {
    pub const fn feature_level(&self) -> FeatureLevel {
        self.map.feature_level
    }

    /// Raises the feature level.
    /// Refused if a node has joined or left since `nodes` were asked: a new node may not be able to follow.
    pub(super) fn raise_feature_level(
        &mut self,
        level: FeatureLevel,
        nodes: &[NodeId],
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        if level <= self.feature_level() {
            return Ok(Reply::Done);
        }
        if !self.map.nodes.keys().eq(nodes) {
            return Err(StateError::NodesChanged);
        }
        self.map.feature_level = level;
        touched.settings = true;
        Ok(Reply::Done)
    }
}
