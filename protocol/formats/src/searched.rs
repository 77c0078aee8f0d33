//! How far a data process has searched its groups for blocks to merge, move or erase.

use crate::ids::{Lineage, MapVersion};
use crate::proto::{SpaceReport, StoreSpace};

impl SpaceReport {
    /// A report of a process that has searched under the map `searched`, apart from the `unfinished` lineages.
    pub fn new(stores: Vec<StoreSpace>, searched: u64, unfinished: Vec<u64>) -> Self {
        Self {
            stores,
            searched: if unfinished.is_empty() { searched } else { 0 },
            searched_others: searched,
            unfinished,
        }
    }

    /// The map under which the process has searched all blocks of a lineage. 0: it has not.
    pub fn searched_for(&self, lineage: Lineage) -> MapVersion {
        MapVersion(if self.unfinished.contains(&lineage.0) {
            0
        } else {
            self.searched.max(self.searched_others)
        })
    }
}
