//! The invariants of object stores, file systems, buckets and access keys.

use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::objects::is_internal;
use xsan_formats::proto::{ObjectStore, StoreKind};

use super::{Checked, are_distinct, rules_of};
use crate::state::ClusterState;
use crate::state::image::Key;
use crate::state::policy::places_alike;

pub(super) fn check(state: &ClusterState) -> Checked {
    let (map, catalog, rule) = (&state.map, state.catalog(), rules_of(Key::Catalog));
    rule("it names no future map", catalog.version <= map.version.0)?;
    let stores = || catalog.stores.iter();
    rule("stores have distinct ids", are_distinct(stores().map(|store| store.id)))?;
    rule(
        "stores of one kind have distinct names",
        are_distinct(stores().map(|store| (store.kind, &store.name))),
    )?;
    stores().try_for_each(|store| check_store(state, store))?;
    let mut hidden = map.volumes.values().filter(|one| one.snapshot_of.is_none() && is_internal(&one.name));
    rule("each hidden volume belongs to a store", hidden.all(|volume| state.store_of(volume.id).is_some()))?;

    rule("buckets are in the order of their names", catalog.buckets.is_sorted_by(|a, b| a.name < b.name))?;
    let is_for_objects = |id| catalog.store(id).is_some_and(|store| store.kind() == StoreKind::Objects);
    rule(
        "each bucket is in an object store",
        catalog.buckets.iter().all(|bucket| is_for_objects(bucket.store)),
    )?;

    let keys = || catalog.keys.iter();
    let is_unique =
        are_distinct(keys().map(|key| &key.name)) && are_distinct(keys().map(|key| &key.access_key));
    rule("access keys are distinct", is_unique)?;
    let has_user = |name: &str| name.is_empty() || state.roster().user(name).is_some();
    rule("the user of an access key exists", keys().all(|key| has_user(&key.user)))?;

    let nodes = || catalog.processes.iter().map(|process| NodeId(process.node));
    let is_known = nodes().all(|node| map.nodes.contains_key(&node));
    rule("metadata processes run on distinct nodes of the map", is_known && are_distinct(nodes()))
}

fn check_store(state: &ClusterState, store: &ObjectStore) -> Checked {
    let rule = rules_of(Key::Catalog);
    let find = |id, name: String| state.map.volumes.get(&VolumeId(id)).filter(|volume| volume.name == name);
    let volumes =
        find(store.metadata_volume, store.metadata_name()).zip(find(store.data_volume, store.data_name()));
    let Some((metadata, data)) = volumes else { return rule("each store has its two volumes", false) };
    rule("both volumes of a store have the same policy", metadata.policy == data.policy)?;
    rule(
        "both volumes of a store are placed by the same rules, or move to such pools",
        places_alike(
            &state.map.pools[&state.destination(metadata)],
            &state.map.pools[&state.destination(data)],
        ),
    )?;
    let snapshots = |id| state.snapshots_of(id).map(|one| one.name.split_once('@').map(|(_, own)| own));
    rule("both volumes of a store have the same snapshots", snapshots(metadata.id).eq(snapshots(data.id)))?;
    let origin = store.is_snapshot().then_some(VolumeId(store.snapshot));
    rule("exactly an open snapshot is served from clones", data.cloned_from == origin)
}
