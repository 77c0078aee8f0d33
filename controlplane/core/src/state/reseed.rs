//! Compares a saved state with the devices of one node, before a reseed continues the cluster from that state.
//!
//! A state that is older than the devices would serve outdated replicas, or free data that it does not know.
//! Changes without a trace on the devices pass: a volume that was deleted since then returns without its data.

use std::collections::BTreeSet;

use xsan_formats::cold::FragmentGroup;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{GroupId, Layer, Lineage, NodeId, StoreId};
use xsan_formats::map::{Group, MOVED, Store};
use xsan_formats::proto::{Inventory, LayerEnd};

use super::{ClusterState, Touched};

impl ClusterState {
    /// Buckets take their ids from the map's version. One that was created after the backup must not pass its id on.
    pub const VERSIONS_SKIPPED: u64 = 1 << 24;

    /// Refuses the blocks that may leave all their places before the saved state is used. Their old places keep no trace.
    ///
    /// These are the blocks of moving volumes, and of groups with enough new replicas to replace all old ones.
    pub fn doubt_moving_data(&mut self) {
        if self.feature_level() < FeatureLevel::GUARDS {
            return;
        }
        let touched = &mut Touched::default();
        let leaving =
            self.groups().filter(|(pool, group)| group.learners().count() >= pool.replica_count.into());
        let leaving = leaving.map(|(_, group)| group.id).collect();
        self.on_incomplete(&leaving, touched);
        let all = self.map.groups.keys().copied().collect();
        for lineage in BTreeSet::from_iter(self.map.volumes.values().map(|volume| volume.lineage)) {
            if let Some(one) = self.map.moves.get(&lineage) {
                // The family of a leaving clone keeps its blocks.
                self.refuse_blocks_of_part((lineage, one.marks.is_some()), &all, touched);
            }
        }
    }

    /// The groups that have no other complete copy than on these stores of one node, or need their fragments.
    pub fn groups_only_on(&self, stores: &BTreeSet<StoreId>) -> Vec<GroupId> {
        let is_lost = |group: &&Group| {
            let mut keepers = group.present_keepers().filter(|keeper| stores.contains(&keeper.store));
            group.holders().count() > 0 && group.holders().all(|holder| stores.contains(&holder.store))
                || keepers.any(|keeper| !self.can_decode(group, |other| other != keeper.node))
        };
        self.map.groups.values().filter(is_lost).map(|group| group.id).collect()
    }

    /// The groups that have a replica or fragments on these stores.
    pub fn groups_on(&self, stores: &BTreeSet<StoreId>) -> Vec<GroupId> {
        let is_there = |group: &&Group| {
            group.replicas().any(|replica| stores.contains(&replica.store))
                || group.keepers.iter().any(|keeper| stores.contains(&keeper.store))
        };
        self.map.groups.values().filter(is_there).map(|group| group.id).collect()
    }

    /// The devices of the missing stores, unless dead devices explain them. Then the configuration is incomplete.
    ///
    /// Paths may have changed, so the dead devices are counted. Without any store, only the saved paths count:
    /// all paths may be wrong.
    pub fn unlisted_devices(&self, node: NodeId, inventory: &Inventory) -> Vec<String> {
        let missing =
            BTreeSet::from_iter(self.missing_stores(node, inventory).into_iter().map(|store| &store.device));
        let dead = &inventory.dead_devices;
        if !inventory.stores.is_empty() && missing.len() <= dead.len() {
            return Vec::new();
        }
        missing.into_iter().filter(|path| !dead.contains_key(*path)).cloned().collect()
    }

    /// The groups that have no other complete copy than on the missing stores of `node`.
    pub fn groups_only_on_missing(&self, node: NodeId, inventory: &Inventory) -> Vec<GroupId> {
        self.groups_only_on(&self.missing_stores(node, inventory).iter().map(|store| store.id).collect())
    }

    /// The stores of `node` that have replicas or fragments, and are not in the inventory.
    fn missing_stores(&self, node: NodeId, inventory: &Inventory) -> Vec<&Store> {
        let groups = || self.map.groups.values();
        let holders = groups().flat_map(Group::holders).map(|one| (one.node, one.store));
        let keepers = groups().flat_map(Group::present_keepers).map(|one| (one.node, one.store));
        let used: BTreeSet<StoreId> =
            holders.chain(keepers).filter(|(at, _)| *at == node).map(|(_, store)| store).collect();
        let stores = self.stores_at(node).iter();
        let is_found = |id: StoreId| inventory.stores.iter().any(|found| found.store == id.0);
        stores.filter(|store| !store.failed && used.contains(&store.id) && !is_found(store.id)).collect()
    }

    /// Names a change that the devices of `node` have seen, and that this state lacks.
    pub fn first_later_change(&self, node: NodeId, inventory: &Inventory) -> Option<String> {
        let layers = inventory.stores.iter().flat_map(|store| &store.layers);
        // A node that was down keeps replicas that the cluster has replaced.
        let was_up = self.map.groups.values().any(|group| group.acting().any(|member| member.node == node));
        let of_groups = || {
            inventory.stores.iter().find_map(|store| {
                store.epochs.iter().find_map(|(id, epoch)| {
                    let fragments = FragmentGroup::of(GroupId(*id));
                    let group = self.map.groups.get(&fragments.map_or(GroupId(*id), |of| of.group))?;
                    let is_whole =
                        group.acting().count() >= self.map.pools[&group.id.pool()].replica_count.into();
                    let is_listed =
                        group.replicas().any(|member| member.node == node && member.store.0 == store.store);
                    if *epoch > group.epoch.0 {
                        Some(format!(
                            "group {} was written after a later failure or restart of a node, or a change of its replicas",
                            group.id
                        ))
                    } else if let Some(FragmentGroup { position, .. }) = fragments {
                        let keepers = || group.keepers.iter().filter(|keeper| keeper.position == position);
                        let is_elsewhere = keepers().any(|keeper| !keeper.is_incoming)
                            && keepers().all(|keeper| keeper.store.0 != store.store);
                        (was_up && is_elsewhere)
                            .then(|| format!("fragments of group {} have moved here", group.id))
                    } else {
                        (was_up && is_whole && !is_listed)
                            .then(|| format!("a replica of group {} has moved here", group.id))
                    }
                })
            })
        };
        layers.into_iter().find_map(|layer| self.later_change_of(layer)).or_else(of_groups)
    }

    /// Whether a later move, deletion or shrink has taken data from these devices.
    pub fn has_data_left(&self, inventory: &Inventory) -> bool {
        let saved_at = self.map.version.0.saturating_sub(Self::VERSIONS_SKIPPED);
        inventory.stores.iter().any(|store| store.last_departure > saved_at)
    }

    fn later_change_of(&self, found: &LayerEnd) -> Option<String> {
        let (lineage, layer) = (Lineage(found.lineage), Layer(found.layer));
        if lineage >= self.map.lineage_end {
            return Some("a volume, bucket or file system was created, or moved to another pool".to_owned());
        }
        let mut volumes = self.map.volumes.of_lineage(lineage).filter(|volume| volume.snapshot_of.is_none());
        if layer != MOVED && layer != Layer(0) && layer >= self.map.layer_end {
            let name = volumes.next().map_or("a volume", |volume| &volume.name);
            return Some(format!("{name} was written after a later snapshot, clone or rollback"));
        }
        let volume = volumes.find(|volume| volume.top == layer)?;
        let has_grown = self.volumes.ends_clean(volume.id)
            && volume.erasing_since.is_none()
            && found.last_page > 0
            && found.last_page >= volume.size_bytes;
        has_grown.then(|| format!("{} has grown", volume.name))
    }
}

#[cfg(test)]
mod tests {
    use xsan_formats::proto::StoreInventory;

    use super::*;
    use crate::sample;

    #[test]
    fn a_missing_store_needs_a_dead_device_in_its_place() {
        let (state, node) = (sample::state(3, 1), NodeId(1));
        let saved = state.stores_at(node)[0].device.clone();
        let inventory = |stores: usize, dead: &[&str]| Inventory {
            stores: vec![StoreInventory::default(); stores],
            dead_devices: dead.iter().map(|path| ((*path).to_owned(), String::new())).collect(),
        };
        for accepted in [inventory(1, &["/dev/other"]), inventory(0, &[&saved])] {
            assert!(state.unlisted_devices(node, &accepted).is_empty());
            assert!(!state.groups_only_on_missing(node, &accepted).is_empty());
        }
        for refused in [inventory(1, &[]), inventory(0, &["/dev/other"])] {
            assert_eq!(state.unlisted_devices(node, &refused), [saved.as_str()]);
        }
        assert!(sample::state(3, 3).groups_only_on_missing(node, &inventory(0, &[&saved])).is_empty());
    }

    #[test]
    fn devices_that_are_newer_than_the_state_are_found() {
        let (mut state, node) = (sample::state(4, 3), NodeId(1));
        let last_departure = state.map.version.0;
        state.map.version.0 += ClusterState::VERSIONS_SKIPPED;
        let volume = state.map().volumes.values().next().expect("the sample has one");
        let has_node = |group: &&Group| group.member(node).is_some();
        let group = state.map().groups.values().find(has_node).expect("the node has replicas");
        let foreign = state.map().groups.values().find(|group| !has_node(group)).expect("it lacks others");
        let last = LayerEnd { lineage: volume.lineage.0, layer: 0, last_page: volume.size_bytes - 4096 };
        let inventory = |layer: LayerEnd, group: &Group, later: u32| {
            let store =
                state.map().groups.values().find_map(|group| group.member(node)).expect("a replica").store.0;
            let epochs = [(group.id.0, group.epoch.0 + later)].into();
            Inventory {
                stores: vec![StoreInventory { store, epochs, layers: vec![layer], last_departure }],
                ..Inventory::default()
            }
        };
        let same = inventory(last, group, 0);
        assert_eq!(
            (state.first_later_change(node, &same), state.unlisted_devices(node, &same)),
            (None, vec![])
        );
        assert_eq!(state.unlisted_devices(node, &Inventory::default()).len(), 1);
        let mut emptied = same.clone();
        emptied.stores[0].last_departure += 1;
        assert_eq!([&same, &emptied].map(|inventory| state.has_data_left(inventory)), [false, true]);
        for (newer, expected) in [
            (inventory(last, group, 1), "later failure"),
            (inventory(last, foreign, 0), "moved here"),
            (inventory(LayerEnd { lineage: state.map().lineage_end.0, ..last }, group, 0), "was created"),
            (inventory(LayerEnd { layer: state.map().layer_end.0 + 1, ..last }, group, 0), "later snapshot"),
            (inventory(LayerEnd { last_page: volume.size_bytes, ..last }, group, 0), "has grown"),
        ] {
            let found = state.first_later_change(node, &newer).unwrap_or_default();
            assert!(found.contains(expected), "{found:?} lacks {expected}");
        }
    }
}
