//! Decides when an empty layer can be dropped from the map.
//!
//! Primaries move the units of some layers into the layers below (`ClusterMap::merges`).
//! No unit ever returns. So the layer is empty once the present primary of each group has searched
//! all of its blocks under a map that names the merge.

use std::collections::BTreeMap;

use xsan_formats::ids::{Lineage, MapVersion, NodeId};
use xsan_formats::map::{Merge, Volume};
use xsan_formats::mutation::Mutation;

use crate::state::ClusterState;
use crate::state::command::{Command, DropLayer};

#[derive(Debug, Default)]
pub struct Merges {
    /// The merges of the map `version`. To find them takes a look at each layer.
    present: BTreeMap<Lineage, Merge>,
    version: MapVersion,
    /// The merges that this leader has seen, and since which map.
    since: BTreeMap<(Lineage, Merge), MapVersion>,
}

impl Merges {
    /// Returns the command that drops an empty layer, if there is one.
    ///
    /// `searched` returns the newest map under which a node has searched a lineage in all groups that it leads.
    pub fn decide(
        &mut self,
        state: &ClusterState,
        searched: impl Fn(NodeId, Lineage) -> Option<MapVersion>,
    ) -> Option<Command> {
        if self.version != state.version() {
            (self.present, self.version) = (state.map().merges(), state.version());
            self.since.retain(|(lineage, merge), _| self.present.get(lineage) == Some(merge));
        }
        self.present.iter().find_map(|(&lineage, &merge)| {
            let since = *self.since.entry((lineage, merge)).or_insert(state.version());
            let volume = state.map().volumes.of_lineage(lineage).next()?;
            let is_empty = is_searched(state, volume, since, &searched);
            (is_empty || Mutation::LayerDroppedEarly.is_on()).then_some(Command::DropLayer(DropLayer {
                lineage: lineage.0,
                from: merge.from.0,
                into: merge.into.0,
            }))
        })
    }
}

/// Whether the present primaries have searched all blocks of a volume's lineage under the map `since` or a newer one.
pub fn is_searched(
    state: &ClusterState,
    volume: &Volume,
    since: MapVersion,
    searched: impl Fn(NodeId, Lineage) -> Option<MapVersion>,
) -> bool {
    let is_searched = |group| {
        let needed = since.max(state.histories().primary_since(group));
        let Some(group) = state.map().groups.get(&group) else { return false };
        let primary = group.primary.and_then(|primary| group.member(primary));
        // The primary may still be named with an earlier run of its data process.
        let primary = primary.filter(|member| state.is_registered(member.node, member.incarnation));
        primary
            .and_then(|member| searched(member.node, volume.lineage))
            .is_some_and(|version| version >= needed)
    };
    state.map().pools.get(&volume.pool).is_some_and(|pool| pool.groups().all(is_searched))
}

#[cfg(test)]
mod tests;
