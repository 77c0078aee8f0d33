//! Decides when empty layers can be dropped from the map.
//!
//! Primaries move the units of some layers into the layers below (`map::Merges`).
//! No unit ever returns. So a layer is empty once the present primary of each group has searched
//! all of its blocks under a map that names the merge.

use std::collections::BTreeMap;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{Layer, Lineage, MapVersion, NodeId, PoolId};
use xsan_formats::map::{self, Volume, layer_message};
use xsan_formats::mutation::Mutation;

use crate::state::ClusterState;
use crate::state::command::{Command, DropLayer, DropLayers};

/// Most layers that one command drops. Raft's heartbeats wait behind it.
const DROPS_MAX: usize = 256;

#[derive(Debug, Default)]
pub struct Merges {
    known: map::Merges,
    level: FeatureLevel,
}

impl Merges {
    /// Notes the merges that a move has paused. Below level `JOINT_MERGES`, no report names them.
    pub fn follow(&mut self, state: &ClusterState) {
        // A search under a map of an earlier level says nothing about single layers.
        if std::mem::replace(&mut self.level, state.feature_level()) != self.level {
            self.known = map::Merges::default();
        }
        self.known.update(state.map());
    }

    /// Returns the command that drops empty layers, if there are any.
    ///
    /// `searched` returns the newest map under which a node has searched a lineage or layer in all groups that it leads.
    pub fn decide(
        &mut self,
        state: &ClusterState,
        searched: impl Fn(NodeId, Lineage, Option<Layer>) -> Option<MapVersion>,
    ) -> Option<Command> {
        self.follow(state);
        let (is_joint, mut pools) = (state.feature_level() >= FeatureLevel::JOINT_MERGES, BTreeMap::new());
        let mut empty = self.known.running().filter(|&(lineage, layer, since)| {
            let Some(volume) = state.map().volumes.of_lineage(lineage).next() else { return false };
            let primaries = pools.entry(volume.pool).or_insert_with(|| Primaries::of(state, volume.pool));
            let searched = |node| searched(node, lineage, is_joint.then_some(layer));
            primaries.as_ref().is_some_and(|primaries| primaries.have_searched(since, searched))
                || Mutation::LayerDroppedEarly.is_on()
        });
        if !is_joint {
            let (lineage, from, _) = empty.next()?;
            let into = state.map().layers.parent(lineage, from)?;
            return Some(Command::DropLayer(DropLayer { lineage: lineage.0, from: from.0, into: into.0 }));
        }
        let layers =
            empty.take(DROPS_MAX).map(|(lineage, layer, _)| layer_message((&(lineage, layer), &None)));
        let layers = Vec::from_iter(layers);
        (!layers.is_empty()).then_some(Command::DropLayers(DropLayers { layers }))
    }
}

/// The nodes that lead groups of a pool, each with the newest map in which it has got one.
struct Primaries(BTreeMap<NodeId, MapVersion>);

impl Primaries {
    /// `None`: a group has no primary that runs.
    fn of(state: &ClusterState, pool: PoolId) -> Option<Self> {
        let mut nodes = BTreeMap::<_, MapVersion>::new();
        for id in state.map().pools.get(&pool)?.groups() {
            let group = state.map().groups.get(&id)?;
            // The primary may still be named with an earlier run of its data process.
            let primary =
                group.member(group.primary?).filter(|one| state.is_registered(one.node, one.incarnation))?;
            let since = nodes.entry(primary.node).or_default();
            *since = state.histories().primary_since(id).max(*since);
        }
        Some(Self(nodes))
    }

    fn have_searched(&self, since: MapVersion, searched: impl Fn(NodeId) -> Option<MapVersion>) -> bool {
        self.0.iter().all(|(node, leads_since)| searched(*node) >= Some(since.max(*leads_since)))
    }
}

/// Whether the present primaries have searched all blocks of a volume's lineage under the map `since` or a newer one.
pub fn is_searched(
    state: &ClusterState,
    volume: &Volume,
    since: MapVersion,
    searched: impl Fn(NodeId, Lineage) -> Option<MapVersion>,
) -> bool {
    let primaries = Primaries::of(state, volume.pool);
    primaries.is_some_and(|primaries| primaries.have_searched(since, |node| searched(node, volume.lineage)))
}

#[cfg(test)]
mod tests;
