//! The difference between two cluster maps, as a message.
//!
//! A process that has a map needs only this to get a newer one. Its size depends on what changed.
//!
//! Invariants
//! - Groups are removed only with their pool.

use std::mem;

use imbl::ordmap::DiffItem;
use prost::Message;

use super::{ClusterMap, LayerChange, MapError, layer_message, narrow};
use crate::ids::{Layer, Lineage, MapVersion, NodeId, PoolId, VolumeId};
use crate::limits::MAP_PART_BYTES;
use crate::proto;

impl ClusterMap {
    /// Returns the changes that lead from `before` to this map, in parts that fit into a frame.
    pub fn changes_since(&self, before: &Self) -> Vec<proto::MapChange> {
        let mut parts = Parts { head: self.head(), done: Vec::new(), next: self.part(before), bytes: 0 };
        for item in before.nodes.diff(&self.nodes) {
            match item {
                DiffItem::Add(_, node) | DiffItem::Update { new: (_, node), .. } => {
                    let node = proto::Node::from(node);
                    parts.part(node.encoded_len()).nodes.push(node);
                }
                DiffItem::Remove(id, _) => parts.next.removed_nodes.push(id.0),
            }
        }
        for item in before.pools.diff(&self.pools) {
            match item {
                DiffItem::Add(_, pool) | DiffItem::Update { new: (_, pool), .. } => {
                    let pool = proto::Pool::from(pool);
                    parts.part(pool.encoded_len()).pools.push(pool);
                }
                DiffItem::Remove(id, _) => parts.next.removed_pools.push(id.0.into()),
            }
        }
        for item in before.groups.diff(&self.groups) {
            if let DiffItem::Add(_, group) | DiffItem::Update { new: (_, group), .. } = item {
                let group = proto::Group::from(group);
                parts.part(group.encoded_len()).groups.push(group);
            }
        }
        for LayerChange { lineage, layer, old, new } in self.layers.changes_since(&before.layers) {
            let layer = layer_message((&(lineage, layer), &new.or(old).flatten()));
            let part = parts.part(layer.encoded_len());
            if new.is_some() { part.layers.push(layer) } else { parts.next.removed_layers.push(layer) }
        }
        for item in before.volumes.diff(&self.volumes) {
            match item {
                DiffItem::Add(_, volume) | DiffItem::Update { new: (_, volume), .. } => {
                    let volume = proto::Volume::from(volume);
                    parts.part(volume.encoded_len()).volumes.push(volume);
                }
                DiffItem::Remove(id, _) => parts.next.removed_volumes.push(id.0),
            }
        }
        for item in before.moves.diff(&self.moves) {
            match item {
                DiffItem::Add(from, one) | DiffItem::Update { new: (from, one), .. } => {
                    let one = one.to_message(*from);
                    parts.part(one.encoded_len()).moves.push(one);
                }
                DiffItem::Remove(from, _) => parts.next.removed_moves.push(from.0),
            }
        }
        parts.next.is_last = true;
        parts.done.push(parts.next);
        parts.done
    }

    fn part(&self, before: &Self) -> proto::MapChange {
        proto::MapChange { base: before.version.0, changed: Some(self.head()), ..proto::MapChange::default() }
    }

    /// Everything of the map but its entries.
    fn head(&self) -> proto::ClusterMap {
        proto::ClusterMap {
            version: self.version.0,
            cluster_id: self.cluster_id.clone(),
            lineage_end: self.lineage_end.0,
            feature_level: self.feature_level.to_message(),
            layer_end: self.layer_end.0,
            pool_end: self.pool_end.0.into(),
            fill_limit_percent: self.fill_limit_percent.into(),
            nvme_known: self.nvme_known.0,
            last_drop: self.last_drop.0,
            ..proto::ClusterMap::default()
        }
    }

    /// Returns this map with all parts of a change.
    ///
    /// # Errors
    /// The change is for another map, or leads to one that is not consistent.
    pub fn changed_by(&self, change: proto::MapChange) -> Result<Self, MapError> {
        // A change from nothing replaces the map.
        let mut map = if change.base == 0 { Self::default() } else { self.clone() };
        if map.version != MapVersion(change.base) {
            return Err(MapError { field: "base", entry: change.base });
        }
        for node in &change.removed_nodes {
            map.nodes.remove(&NodeId(*node));
        }
        for volume in &change.removed_volumes {
            map.volumes.remove(&VolumeId(*volume));
        }
        for layer in &change.removed_layers {
            map.layers.remove(&(Lineage(layer.lineage), Layer(layer.layer)));
        }
        for lineage in &change.removed_moves {
            map.moves.remove(&Lineage(*lineage));
        }
        for pool in &change.removed_pools {
            map.remove_pool(PoolId(narrow(*pool, "removed_pools", 0)?));
        }
        // Unchanged entries may refer to what was removed.
        let check_all = !change.removed_nodes.is_empty() || !change.removed_pools.is_empty();
        map.take(change.changed.unwrap_or_default(), check_all)?;
        for removed in &change.removed_layers {
            let (lineage, layer) = (Lineage(removed.lineage), Layer(removed.layer));
            if map.layers.children(lineage, layer).next().is_some() {
                return Err(MapError { field: "layers", entry: layer.0.into() });
            }
            if let Some(volume) = map.volumes.on_layer(lineage, layer).find(|volume| !map.has_top_of(volume))
            {
                return Err(MapError { field: "volumes.top_layer", entry: volume.id.0.into() });
            }
        }
        Ok(map)
    }
}

/// The parts of a change, while it is written.
struct Parts {
    head: proto::ClusterMap,
    done: Vec<proto::MapChange>,
    next: proto::MapChange,
    /// Size of the entries in `next`.
    bytes: usize,
}

impl Parts {
    /// Returns a part that has space for an entry.
    fn part(&mut self, entry_bytes: usize) -> &mut proto::ClusterMap {
        if self.bytes + entry_bytes > MAP_PART_BYTES {
            let (base, changed) = (self.next.base, Some(self.head.clone()));
            let next = proto::MapChange { base, changed, ..proto::MapChange::default() };
            self.done.push(mem::replace(&mut self.next, next));
            self.bytes = 0;
        }
        self.bytes += entry_bytes;
        self.next.changed.get_or_insert_default()
    }
}

impl proto::MapChange {
    /// Adds the next part of the same change.
    pub fn append(&mut self, next: Self) {
        let Some(changed) = &mut self.changed else {
            *self = next;
            return;
        };
        let more = next.changed.unwrap_or_default();
        changed.nodes.extend(more.nodes);
        changed.pools.extend(more.pools);
        changed.groups.extend(more.groups);
        changed.layers.extend(more.layers);
        changed.volumes.extend(more.volumes);
        changed.moves.extend(more.moves);
        self.removed_nodes.extend(next.removed_nodes);
        self.removed_layers.extend(next.removed_layers);
        self.removed_volumes.extend(next.removed_volumes);
        self.removed_moves.extend(next.removed_moves);
        self.removed_pools.extend(next.removed_pools);
        self.is_last = next.is_last;
    }
}

#[cfg(test)]
mod tests;
