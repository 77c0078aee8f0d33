//! The command that raises the feature level of the cluster.
//!
//! `api::upgrade` asks all nodes which level they can follow. This file knows only the state.

use xsan_formats::feature::FeatureLevel;

use super::command::{RaiseFeatureLevel, Reply};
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
        command: &RaiseFeatureLevel,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let level = FeatureLevel::from_message(command.level);
        if level <= self.feature_level() {
            return Ok(Reply::Done);
        }
        if !self.map.nodes.keys().map(|node| &node.0).eq(&command.nodes) {
            return Err(StateError::NodesChanged);
        }
        if self.feature_level() < FeatureLevel::GUARDS && level >= FeatureLevel::GUARDS {
            self.record_earlier_losses(touched);
        }
        let had_layer_records = self.has_layer_records();
        let had_header_records = self.feature_level() >= FeatureLevel::SAFE_DEFAULTS;
        self.map.feature_level = level;
        if !had_header_records {
            Vec::from_iter(self.map.volumes.keys().copied())
                .into_iter()
                .for_each(|id| self.mark_unread(id, touched));
        }
        if self.has_layer_records() && !had_layer_records {
            touched.layers.extend(self.map.layers.keys());
            touched.lineages.extend(self.map.layers.keys().map(|(lineage, _)| *lineage));
        }
        touched.settings = true;
        Ok(Reply::Done)
    }
}
