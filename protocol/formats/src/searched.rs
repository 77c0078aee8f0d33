//! How far a data process has searched its groups for blocks to merge, move or erase.

use std::collections::BTreeSet;

use crate::ids::{Layer, Lineage, MapVersion};
use crate::map::layer_message;
use crate::proto::{DataStatus, SpaceReport, StoreSpace};

/// The searches of a shard, or of a whole process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Searched {
    /// The map under which it has searched all groups that it leads. 0: it has not, or nothing waits for that.
    pub version: MapVersion,
    /// The lineages and the merging layers that still have work.
    pub lineages: BTreeSet<Lineage>,
    pub layers: BTreeSet<(Lineage, Layer)>,
}

impl Searched {
    /// The searches of all these shards together.
    pub fn of_shards<'a>(statuses: impl Iterator<Item = &'a DataStatus>) -> Self {
        let mut all = Self { version: MapVersion(u64::MAX), ..Self::default() };
        for status in statuses {
            all.version = all.version.min(MapVersion(status.searched));
            all.lineages.extend(status.unfinished.iter().copied().map(Lineage));
            all.layers.extend(status.unmerged.iter().map(|one| (Lineage(one.lineage), Layer(one.layer))));
        }
        all
    }

    /// A status that has only these fields.
    pub fn to_status(&self) -> DataStatus {
        DataStatus {
            searched: self.version.0,
            unfinished: self.lineages.iter().map(|lineage| lineage.0).collect(),
            unmerged: self.layers.iter().map(|key| layer_message((key, &None))).collect(),
            ..DataStatus::default()
        }
    }
}

impl SpaceReport {
    pub fn new(stores: Vec<StoreSpace>, searched: &Searched) -> Self {
        let DataStatus { searched, unfinished, unmerged, .. } = searched.to_status();
        Self {
            stores,
            searched: if unfinished.is_empty() { searched } else { 0 },
            searched_others: searched,
            unfinished,
            unmerged,
        }
    }

    /// The map under which the process has searched all blocks of a lineage, or those of one merging layer.
    /// 0: it has not. Only processes of level `JOINT_MERGES` report layers.
    pub fn searched_for(&self, lineage: Lineage, layer: Option<Layer>) -> MapVersion {
        let is_unfinished = match layer {
            Some(layer) => self
                .unmerged
                .binary_search_by_key(&(lineage.0, layer.0), |one| (one.lineage, one.layer))
                .is_ok(),
            None => self.unfinished.contains(&lineage.0),
        };
        MapVersion(if is_unfinished { 0 } else { self.searched.max(self.searched_others) })
    }
}
