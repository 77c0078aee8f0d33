//! Lists the blocks of a group in which a volume has data, or may differ from a snapshot.
//!
//! Two views of a lineage read the same, except in layers that only one of them reaches.
//! The store orders blocks by layer, so the effort depends on these layers and not on the size of the volume.
//!
//! Invariant: a list may name too many blocks, but never leaves one out before its last entry.

use std::collections::BTreeSet;

use xsan_formats::error::Code;
use xsan_formats::ids::{BlockIndex, BlockKey, Layer, Lineage, VolumeHandle};

use super::Primary;
use crate::replication::action::LISTED_BLOCKS_MAX;
use crate::replication::context::Context;

impl Primary {
    /// Returns the first blocks from `key` on, in order. `key` and `since` have the handles of views.
    ///
    /// # Errors
    /// - 319 `Moved`: the lineage moves between pools, so the list of one group proves nothing.
    /// - 301 `StaleEpoch`: this map lacks one of the views.
    pub(super) fn list_blocks(
        &self,
        context: &Context<'_>,
        key: BlockKey,
        since: Option<VolumeHandle>,
    ) -> Result<Vec<BlockIndex>, Code> {
        let lineages = &context.shared.lineages;
        if lineages.moves_to(key.lineage).is_some() {
            return Err(Code::Moved);
        }
        let layers = match lineages.get(key.lineage) {
            Some(tree) => tree.layers_apart(key.handle(), since).ok_or(Code::StaleEpoch)?,
            None if key.handle() == VolumeHandle::FIRST && since.is_none() => vec![Layer(0)],
            None => return Err(Code::StaleEpoch),
        };
        let store = context.stores.view(self.replica.store);
        let stored = layers.iter().flat_map(|layer| {
            let after = before(BlockKey { layer: *layer, ..key });
            store.blocks_after(self.id, after, LISTED_BLOCKS_MAX).into_iter().map(|(found, _)| found)
        });
        let unseen = self.replica.unseen(context.shared.turn).map(|entry| entry.key);
        let is_wanted = |found: &BlockKey| {
            found.lineage == key.lineage
                && found.index >= key.index
                && layers.binary_search(&found.layer).is_ok()
        };
        let blocks: BTreeSet<BlockIndex> =
            stored.chain(unseen).filter(is_wanted).map(|found| found.index).collect();
        Ok(blocks.into_iter().take(LISTED_BLOCKS_MAX).collect())
    }
}

/// The greatest key that is less than `key`.
fn before(key: BlockKey) -> Option<BlockKey> {
    let index = BlockIndex(key.index.0.wrapping_sub(1));
    Some(match (key.layer.0, key.index.0) {
        (0, 0) => BlockKey { lineage: Lineage(key.lineage.0.checked_sub(1)?), layer: Layer(u32::MAX), index },
        (layer, 0) => BlockKey { layer: Layer(layer - 1), index, ..key },
        _ => BlockKey { index, ..key },
    })
}
