//! The volumes of a map, found by id, name, lineage, top layer or origin.

use std::ops::{Deref, Index, IndexMut};

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};

use super::{Volume, change_where};
use crate::ids::{Layer, Lineage, VolumeId};

/// The volumes and snapshots of a cluster.
///
/// Invariants
/// - A volume keeps its name, lineage, top and origin while it is borrowed. Only `insert` gives it others.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Volumes {
    by_id: OrdMap<VolumeId, Volume>,
    by_name: OrdMap<String, VolumeId>,
    by_lineage: OrdSet<(Lineage, VolumeId)>,
    by_top: OrdSet<(Lineage, Layer, VolumeId)>,
    by_origin: OrdSet<(VolumeId, VolumeId)>,
    /// These two leave out the snapshots, which outnumber the volumes by far.
    writable: OrdSet<VolumeId>,
    writable_by_lineage: OrdSet<(Lineage, VolumeId)>,
}

/// The volume of a snapshot, or the snapshot of a clone.
fn origin(volume: &Volume) -> Option<VolumeId> {
    volume.snapshot_of.or(volume.cloned_from)
}

impl Deref for Volumes {
    type Target = OrdMap<VolumeId, Volume>;

    fn deref(&self) -> &Self::Target {
        &self.by_id
    }
}

impl Volumes {
    /// Adds a volume, or replaces the one with this id.
    pub fn insert(&mut self, id: VolumeId, volume: Volume) {
        if let Some(before) = self.by_id.get(&id) {
            let place = |one: &Volume| (one.lineage, one.top, one.snapshot_of, one.cloned_from);
            if before.name == volume.name && place(before) == place(&volume) {
                self.by_id.insert(id, volume);
                return;
            }
            self.remove(&id);
        }
        self.by_name.insert(volume.name.clone(), id);
        self.by_lineage.insert((volume.lineage, id));
        self.by_top.insert((volume.lineage, volume.top, id));
        if volume.snapshot_of.is_none() {
            self.writable.insert(id);
            self.writable_by_lineage.insert((volume.lineage, id));
        }
        self.by_origin.extend(origin(&volume).map(|origin| (origin, id)));
        self.by_id.insert(id, volume);
    }

    pub fn remove(&mut self, id: &VolumeId) -> Option<Volume> {
        let removed = self.by_id.remove(id)?;
        self.by_lineage.remove(&(removed.lineage, *id));
        self.by_top.remove(&(removed.lineage, removed.top, *id));
        self.writable.remove(id);
        self.writable_by_lineage.remove(&(removed.lineage, *id));
        if let Some(origin) = origin(&removed) {
            self.by_origin.remove(&(origin, *id));
        }
        // Another volume may have taken over the name.
        if self.by_name.get(&removed.name) == Some(id) {
            self.by_name.remove(&removed.name);
        }
        Some(removed)
    }

    pub fn get_mut(&mut self, id: &VolumeId) -> Option<&mut Volume> {
        self.by_id.get_mut(id)
    }

    pub fn named(&self, name: &str) -> Option<&Volume> {
        self.by_id.get(self.by_name.get(name)?)
    }

    /// The volumes and snapshots of a lineage.
    pub fn of_lineage(&self, lineage: Lineage) -> impl Iterator<Item = &Volume> {
        let ids = self.by_lineage.range((lineage, VolumeId(0))..=(lineage, VolumeId(u32::MAX)));
        ids.map(|(_, id)| &self.by_id[id])
    }

    /// All volumes without the snapshots, by id.
    pub fn writable(&self) -> impl Iterator<Item = &Volume> {
        self.writable.iter().map(|id| &self.by_id[id])
    }

    /// The volumes of a lineage, without the snapshots.
    pub fn writable_of(&self, lineage: Lineage) -> impl Iterator<Item = &Volume> {
        let ids = self.writable_by_lineage.range((lineage, VolumeId(0))..=(lineage, VolumeId(u32::MAX)));
        ids.map(|(_, id)| &self.by_id[id])
    }

    /// The volumes and snapshots whose top is this layer.
    pub fn on_layer(&self, lineage: Lineage, layer: Layer) -> impl Iterator<Item = &Volume> {
        let ids = self.by_top.range((lineage, layer, VolumeId(0))..=(lineage, layer, VolumeId(u32::MAX)));
        ids.map(|(_, _, id)| &self.by_id[id])
    }

    /// The snapshots of a volume, or the clones of a snapshot. The oldest comes first.
    pub fn made_from(&self, origin: VolumeId) -> impl Iterator<Item = &Volume> {
        let ids = self.by_origin.range((origin, VolumeId(0))..=(origin, VolumeId(u32::MAX)));
        ids.map(|(_, id)| &self.by_id[id])
    }

    /// Makes a clone independent of its snapshot. Returns whether it was a clone.
    pub fn detach(&mut self, id: VolumeId) -> bool {
        let origin = self[&id].cloned_from.take();
        origin.is_some_and(|origin| self.by_origin.remove(&(origin, id)).is_some())
    }

    /// The volumes and snapshots whose name begins with `prefix`, by name.
    pub fn with_prefix(&self, prefix: String) -> impl Iterator<Item = &Volume> {
        let from = self.by_name.range(prefix.clone()..);
        from.take_while(move |(name, _)| name.starts_with(&prefix)).map(|(_, id)| &self.by_id[id])
    }

    /// Each volume that differs from `before`, as it was and as it is. The effort depends on their number.
    pub fn changes_since<'a>(
        &'a self,
        before: &'a Self,
    ) -> impl Iterator<Item = (Option<&'a Volume>, Option<&'a Volume>)> {
        before.by_id.diff(&self.by_id).map(|item| match item {
            DiffItem::Add(_, new) => (None, Some(new)),
            DiffItem::Update { old: (_, old), new: (_, new) } => (Some(old), Some(new)),
            DiffItem::Remove(_, old) => (Some(old), None),
        })
    }

    /// See [`change_where`].
    pub fn change_where(&mut self, is_concerned: impl Fn(&Volume) -> bool, change: impl FnMut(&mut Volume)) {
        change_where(&mut self.by_id, is_concerned, change);
    }
}

impl Index<&VolumeId> for Volumes {
    type Output = Volume;

    fn index(&self, id: &VolumeId) -> &Volume {
        &self.by_id[id]
    }
}

impl IndexMut<&VolumeId> for Volumes {
    fn index_mut(&mut self, id: &VolumeId) -> &mut Volume {
        &mut self.by_id[id]
    }
}

impl FromIterator<(VolumeId, Volume)> for Volumes {
    fn from_iter<T: IntoIterator<Item = (VolumeId, Volume)>>(volumes: T) -> Self {
        let mut all = Self::default();
        volumes.into_iter().for_each(|(id, volume)| all.insert(id, volume));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_found_by_their_present_names() {
        let volume = |id, name: &str| {
            (VolumeId(id), Volume { id: VolumeId(id), name: name.into(), ..Volume::default() })
        };
        let mut volumes: Volumes = [volume(1, "a"), volume(2, "b")].into_iter().collect();
        let id = |volumes: &Volumes, name| volumes.named(name).map(|volume| volume.id.0);
        let renamed = volume(1, "c");
        volumes.insert(renamed.0, renamed.1);
        assert_eq!([id(&volumes, "a"), id(&volumes, "b"), id(&volumes, "c")], [None, Some(2), Some(1)]);
        // Both exchange their names, in the order in which a message has them.
        for (id, volume) in [volume(1, "b"), volume(2, "c")] {
            volumes.insert(id, volume);
        }
        assert_eq!([id(&volumes, "b"), id(&volumes, "c")], [Some(1), Some(2)]);
        volumes.remove(&VolumeId(1));
        assert_eq!([id(&volumes, "b"), id(&volumes, "c")], [None, Some(2)]);
    }

    #[test]
    fn snapshots_and_clones_are_found_by_their_present_origins() {
        let volume = |id, snapshot_of: Option<u32>, cloned_from: Option<u32>| {
            let [snapshot_of, cloned_from] = [snapshot_of, cloned_from].map(|origin| origin.map(VolumeId));
            let (id, name) = (VolumeId(id), format!("v{id}"));
            (id, Volume { id, name, snapshot_of, cloned_from, ..Volume::default() })
        };
        let first = [volume(1, None, None), volume(2, Some(1), None)];
        let clones = (3..=5).map(|id| volume(id, None, Some(2)));
        let mut volumes = Volumes::from_iter(first.clone().into_iter().chain(clones));
        let made =
            |volumes: &Volumes, id| Vec::from_iter(volumes.made_from(VolumeId(id)).map(|one| one.id.0));
        assert_eq!([1, 2, 3].map(|id| made(&volumes, id)), [vec![2], vec![3, 4, 5], vec![]]);
        assert!(volumes.detach(VolumeId(3)) && !volumes.detach(VolumeId(3)));
        // A message flattens a clone in this way.
        volumes.insert(VolumeId(4), volume(4, None, None).1);
        assert_eq!(made(&volumes, 2), [5]);
        volumes.remove(&VolumeId(5));
        assert_eq!(volumes, first.into_iter().chain([3, 4].map(|id| volume(id, None, None))).collect());
    }
}
