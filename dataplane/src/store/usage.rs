//! Usage: the units that the layers of a block have, for counting the space of volumes.
//!
//! `replication::usage` asks. These queries see only applied entries and pushes.

use xsan_formats::ids::{BlockKey, GroupId, Layer, StoreId};

use super::Store;

/// The units of one layer of a block, with a bit for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LayerUnits {
    pub layer: Layer,
    /// Units that hide the layers below.
    pub held: u64,
    /// The subset of the units that have data.
    pub data: u64,
    /// The subset of `data` that the keepers hold.
    pub cold: u64,
    /// Capacity units that packing saves.
    pub saved: i32,
}

/// Changes with every entry and push that a store applies to a group, and when it packs units of the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContentStamp(StoreId, [u64; 3]);

impl Store {
    /// From now on, the caller must call `take_growth` regularly.
    pub fn record_growth(&mut self) {
        self.index.growth = Some(Vec::new());
    }

    /// The units with data that blocks have gained or lost since the last call.
    pub fn take_growth(&mut self) -> impl Iterator<Item = (GroupId, BlockKey, i32)> {
        self.index.growth.iter_mut().flat_map(|growth| growth.drain(..))
    }

    pub fn content_stamp(&self, group: GroupId) -> ContentStamp {
        ContentStamp(self.id(), self.index.stamp(group))
    }

    /// The first block of the group after `after`.
    pub fn key_after(&self, group: GroupId, after: Option<BlockKey>) -> Option<BlockKey> {
        self.index.keys_after(group, after).next()
    }

    /// The units of all layers of a block, in order. Empty unless `key` is its lowest layer.
    /// So a walk over all keys gets each block once.
    pub fn units_from(&self, group: GroupId, key: BlockKey) -> impl Iterator<Item = LayerUnits> {
        let above = self.index.layers(group, key.lineage, key.index).map(|(layer, _)| layer);
        let block = move |layer| self.index.get(group, BlockKey { layer, ..key });
        let mut blocks = std::iter::once(Layer(0)).chain(above).filter_map(block).peekable();
        let is_lowest = blocks.peek().is_some_and(|block| block.key == key);
        is_lowest.then_some(blocks).into_iter().flatten().map(|block| {
            let (held, data) = block.held_and_data();
            LayerUnits {
                layer: block.key.layer,
                held,
                data,
                cold: block.labelled(),
                saved: block.saved_units(),
            }
        })
    }
}
