//! The invariants of volumes and snapshots, and of their layers and moves.

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{Layer, Lineage, VolumeId};
use xsan_formats::map::{ClusterMap, Limits, Move, MoveStage, Volume};

use super::{Checked, are_distinct, rules_of};
use crate::state::ClusterState;
use crate::state::image::Key;

pub(super) fn check(state: &ClusterState) -> Checked {
    let map = &state.map;
    check_head(state)?;
    map.moves.iter().try_for_each(|(from, one)| check_move(map, *from, one))?;
    map.layers
        .iter()
        .try_for_each(|(&(lineage, layer), &parent)| check_layer(map, lineage, layer, parent))?;
    map.volumes.values().try_for_each(|volume| {
        check_place(state, volume)?;
        check_use(state, volume)?;
        check_values(state, volume)?;
        volume.snapshot_of.map_or(Ok(()), |of| check_snapshot(map, volume, of))
    })
}

fn check_head(state: &ClusterState) -> Checked {
    state.volumes.check(&state.map)?;
    state.freezes.check(&state.map)?;
    let pools = state.pool_parents().map(|parent| &parent.libvirt_pool);
    rules_of(Key::Head)("a libvirt pool has only one parent", are_distinct(pools))
}

fn check_move(map: &ClusterMap, from: Lineage, one: &Move) -> Checked {
    let rule = rules_of(Key::Lineage(from));
    rule("its move names an existing pool", map.pools.contains_key(&one.pool))?;
    rule("its move names no future lineage or map", one.to < map.lineage_end && one.since <= map.version)?;
    rule("its move is found by its new lineage", map.moves.to(one.to) == Some((from, *one)))?;
    let first_of = |lineage| map.volumes.of_lineage(lineage).next();
    let first_moving = map.moving_volumes(from).next();
    if one.stage == MoveStage::Done {
        return rule("no volume is left after its move", first_moving.is_none());
    }
    let has_goal = |volume: &Volume| volume.pool != one.pool || one.marks.is_some();
    rule("its volumes move to another pool, or leave their family", first_moving.is_some_and(has_goal))?;
    let is_final = one.turns == 0 && one.stage != MoveStage::Turning;
    rule("a part of it never turns back", one.marks.is_none_or(|marks| is_final && marks < map.layer_end))?;
    rule("its new lineage has no volume before the move is done", first_of(one.to).is_none())
}

fn check_layer(map: &ClusterMap, lineage: Lineage, layer: Layer, parent: Option<Layer>) -> Checked {
    let rule = rules_of(Key::Lineage(lineage));
    rule("its layers are below the counter", layer < map.layer_end)?;
    let is_in_tree = match parent {
        Some(parent) => parent < layer && map.layers.contains_key(&(lineage, parent)),
        None => layer == Layer(0),
    };
    rule("its layers form one tree on layer 0", is_in_tree)?;
    let is_top = map.volumes.on_layer(lineage, layer).any(|volume| volume.top == layer);
    rule(
        "each of its layers is a top or a parent",
        is_top || map.layers.children(lineage, layer).next().is_some(),
    )
}

/// The indexes that list the volume, and the place of its data.
fn check_place(state: &ClusterState, volume: &Volume) -> Checked {
    let (map, rule) = (&state.map, rules_of(Key::Volume(volume.id)));
    let Volume { id, lineage, top, .. } = *volume;
    rule("its id and lineage are below the counter", id < state.next.volume && lineage < map.lineage_end)?;
    rule("it is found by its name", map.volume_named(&volume.name).is_some_and(|named| named.id == id))?;
    rule("it is found by its lineage", map.volumes.of_lineage(lineage).any(|related| related.id == id))?;
    rule("its pool exists", map.pools.contains_key(&volume.pool))?;
    let others = || map.volumes.of_lineage(lineage).filter(|other| other.id != id);
    rule("its whole lineage is in one pool", others().all(|other| other.pool == volume.pool))?;
    rule("its handle is unique in its lineage", others().all(|other| other.handle != volume.handle))?;
    let is_plain = top == Layer(0) && map.layers.of_lineage(lineage).next().is_none();
    rule("it is found by its top", map.volumes.on_layer(lineage, top).any(|one| one.id == id))?;
    rule("its top layer exists", is_plain || map.layers.contains_key(&(lineage, top)))?;
    let moves_part = map.moves.get(&lineage).is_some_and(|one| one.marks.is_some());
    rule("it leaves its family only by a move", moves_part || !volume.is_leaving)?;
    let origin = volume.snapshot_of.or(volume.cloned_from).and_then(|origin| map.volumes.get(&origin));
    rule(
        "it leaves exactly if its origin does",
        origin.is_none_or(|origin| origin.is_leaving == volume.is_leaving),
    )?;
    if volume.snapshot_of.is_some() {
        return Ok(());
    }
    let is_shared =
        map.layers.children(lineage, top).next().is_some() || others().any(|other| other.top == top);
    rule("nothing else reads the layer that it writes", !is_shared)?;
    let is_origin = |origin| others().any(|other| other.id == origin && other.snapshot_of.is_some());
    rule("it is a clone only of a snapshot of its lineage", volume.cloned_from.is_none_or(is_origin))?;
    let pool = volume.name.split_once('/').filter(|_| state.store_of(id).is_none()).map(|(pool, _)| pool);
    if state.volumes.is_retired(id) {
        return rule("it has no client after its deletion", volume.attached_nodes.is_empty());
    }
    rule("its libvirt pool has a parent", pool.is_none_or(|pool| state.pool_parent(pool).is_some()))
}

/// The attachments of the volume, and the work on it.
fn check_use(state: &ClusterState, volume: &Volume) -> Checked {
    let (map, rule) = (&state.map, rules_of(Key::Volume(volume.id)));
    let (nodes, tokens, private) = (&volume.attached_nodes, &volume.tokens, state.volumes.get(volume.id));
    let is_registered = nodes.iter().all(|node| state.registered(*node).is_some());
    rule("it is attached to distinct nodes with a data process", is_registered && are_distinct(nodes))?;
    rule("each attachment has a token, or none has", tokens.is_empty() || tokens.len() == nodes.len())?;
    rule("its tokens are below the counter", tokens.iter().all(|token| token.0 < map.layer_end.0))?;
    let is_unopened = map.feature_level >= FeatureLevel::HOMES && private.is_unopened;
    rule("it counts as unopened only without attachments", !is_unopened || nodes.is_empty())?;
    let has_claim =
        map.feature_level >= FeatureLevel::DIRTY_FLUSHES && state.claims.of(volume.id).next().is_some();
    rule("the map shows that it has a claim", volume.is_claimed || !has_claim)?;
    if let Some(since) = volume.erasing_since {
        rule("it does not end clean while it is truncated", !private.ends_clean && since <= map.version)?;
        rule("it does not move while it is truncated", !map.moves.contains_key(&volume.lineage))?;
    }
    if let Some(task) = state.tasks.writing(volume.id) {
        rule("no guest holds it while a task writes to it", state.holds.valid(volume.id).next().is_none())?;
        rule("it has no client after an interrupted task", !task.is_interrupted || nodes.is_empty())?;
    }
    Ok(())
}

/// The values that follow from its policy and its pool.
fn check_values(state: &ClusterState, volume: &Volume) -> Checked {
    let rule = rules_of(Key::Volume(volume.id));
    let follows = state.volumes.get(volume.id).follows_policy;
    rule("the policy that it follows exists", !follows || state.policies.get(&volume.policy).is_some())?;
    let is_metadata =
        |related: &Volume| state.catalog.stores.iter().any(|one| one.metadata_volume == related.id.0);
    let cools = state.map.pools[&state.destination(volume)].code.is_some()
        && !state.volumes_of(volume.lineage).any(is_metadata);
    rule("its data cools exactly in a pool with a code", cools == (volume.cold_after_ms != 0))?;
    rule("its lost groups are in order", volume.lost_groups.is_sorted_by(|a, b| a < b))
}

fn check_snapshot(map: &ClusterMap, snapshot: &Volume, of: VolumeId) -> Checked {
    let rule = rules_of(Key::Volume(snapshot.id));
    let volume =
        map.volumes.of_lineage(snapshot.lineage).find(|one| one.id == of && one.snapshot_of.is_none());
    let Some(volume) = volume else { return rule("it is a snapshot of a volume of its lineage", false) };
    let prefix = snapshot.name.split_once('@').map(|(prefix, _)| prefix);
    rule("its name begins with that of its volume", prefix == Some(&volume.name))?;
    rule(
        "it is neither frozen nor truncated",
        snapshot.frozen.is_none() && snapshot.erasing_since.is_none(),
    )?;
    rule("it has the lost groups of its volume", snapshot.lost_groups == volume.lost_groups)?;
    rule("it cools with its volume", snapshot.cold_after_ms == volume.cold_after_ms)?;
    let has_limits = snapshot.limits == Limits { iops_min: 0, ..volume.limits };
    rule("it has the limits of its volume", has_limits || map.feature_level < FeatureLevel::INHERITED_LIMITS)
}
