//! The invariants between the states before and after one change.
//!
//! Nothing goes back, no id is used again, and the disk and the data processes learn of every change.

use std::collections::BTreeMap;

use xsan_formats::map::{ClusterMap, Group, Member, Volume};
use xsan_formats::proto::MapChange;

use super::{Checked, rules_of};
use crate::state::image::Key;
use crate::state::{ClusterState, Touched};

pub(super) fn check(before: &ClusterState, after: &ClusterState, touched: &Touched) -> Checked {
    check_head(before, after, touched)?;
    for id in &touched.groups {
        if let Some((old, new)) = before.map.groups.get(id).zip(after.map.groups.get(id)) {
            check_group(after, old, new)?;
        }
    }
    for (old, new) in after.map.volumes.changes_since(&before.map.volumes) {
        if let Some(old) = old {
            check_volume(before, old, new)?;
        }
    }
    after.holds.check_change_from(&before.holds, &after.map)?;
    after.identities.check_change_from(&before.identities)?;
    let rule = rules_of(Key::Head);
    rule("a data process gets the same map from its changes", is_published(&before.map, &after.map))?;
    rule("a restart loads the same state from the touched records", is_saved(before, after, touched))
}

fn check_head(before: &ClusterState, after: &ClusterState, touched: &Touched) -> Checked {
    let (old, new, rule) = (&before.map, &after.map, rules_of(Key::Head));
    let version = old.version.0 + u64::from(!touched.is_empty());
    rule("the map version grows by one with each change", new.version.0 == version)?;
    rule("the feature level never goes back", new.feature_level >= old.feature_level)?;
    rule("the cluster keeps its name", old.cluster_id.is_empty() || new.cluster_id == old.cluster_id)?;
    let (from, to) = (&before.next, &after.next);
    let have_grown = to.node >= from.node && to.volume >= from.volume && to.pool >= from.pool;
    rule("counters never go back", have_grown && new.layer_end >= old.layer_end)?;
    let are_new = new.nodes.range(..from.node).all(|(id, _)| old.nodes.contains_key(id))
        && new.pools.range(..from.pool).all(|(id, _)| old.pools.contains_key(id))
        && new.volumes.range(..from.volume).all(|(id, _)| old.volumes.contains_key(id));
    rule("ids are never used again", are_new)?;
    after.nodes.check_change_from(&before.nodes)
}

fn check_group(after: &ClusterState, old: &Group, new: &Group) -> Checked {
    let rule = rules_of(Key::Group(new.id));
    rule("its epoch never goes back", new.epoch >= old.epoch)?;
    let role = |member: &Member| (member.node, member.store, member.incarnation, member.learner);
    let is_same = old.members.iter().map(role).eq(new.members.iter().map(role))
        && (old.primary, &old.keepers) == (new.primary, &new.keepers);
    rule("other members, keepers or primaries have a new epoch", is_same || new.epoch > old.epoch)?;
    let is_recorded =
        old.primary == new.primary || after.histories.primary_since(new.id) == after.map.version;
    rule("a new primary has the map of its takeover", is_recorded)?;
    rule(
        "its losses are never forgotten",
        new.lost_in >= old.lost_in && new.emptied_below >= old.emptied_below,
    )
}

/// `new`: `None` if the volume was deleted.
fn check_volume(before: &ClusterState, old: &Volume, new: Option<&Volume>) -> Checked {
    let rule = rules_of(Key::Volume(old.id));
    // Only a rollback gives a volume both another handle and another top.
    let stays =
        new.is_some_and(|new| new.name == old.name && (new.handle == old.handle || new.top == old.top));
    let is_held = before.holds.valid(old.id).next().is_some();
    rule("it is not deleted, renamed or rolled back while a guest holds it", stays || !is_held)?;
    rule(
        "it is not deleted, renamed or rolled back while it is exported",
        stays || old.exports().is_empty(),
    )?;
    let Some(new) = new else { return Ok(()) };
    if old.snapshot_of.is_some() {
        return rule(
            "a snapshot keeps its volume and size",
            (new.snapshot_of, new.size_bytes) == (old.snapshot_of, old.size_bytes),
        );
    }
    rule(
        "it does not grow while it is truncated",
        new.erasing_since.is_none() || new.size_bytes <= old.size_bytes,
    )?;
    let is_valid = |token| old.accepts(token) || token.0 >= before.map.layer_end.0;
    rule(
        "an ended token never becomes valid again",
        new.tokens.iter().copied().chain(new.path_tokens()).all(is_valid),
    )
}

fn is_published(before: &ClusterMap, after: &ClusterMap) -> bool {
    let mut change = MapChange::default();
    after.changes_since(before).into_iter().for_each(|part| change.append(part));
    before.changed_by(change).is_ok_and(|map| map == *after)
}

/// Loading builds all indexes from the records, so this also compares them.
fn is_saved(before: &ClusterState, after: &ClusterState, touched: &Touched) -> bool {
    // The installation of a Raft snapshot expects a record for each object.
    if after.records(&after.all()).iter().any(|(_, record)| record.is_none()) {
        return false;
    }
    let written = before.records(&before.all()).into_iter().chain(after.records(touched));
    let mut disk = BTreeMap::new();
    disk.extend(written.map(|(key, record)| (key.encode(), record)));
    let records = disk.iter().filter_map(|(key, record)| Some((key.as_slice(), record.as_deref()?)));
    ClusterState::load(records).is_ok_and(|loaded| loaded == *after)
}
