//! Lineages: which lineages and layers exist, and how the layers of a lineage build on each other.
//!
//! Built from the cluster map. `primary::layers` finds the layer of a unit with it, and `primary::deleted`
//! finds the units that can be freed.
//!
//! Invariants
//! - A lineage is deleted when the map has assigned it and no volume uses it. The same holds for a layer.
//! - A lineage without snapshots has only layer 0, and no [`LayerTree`].
//! - A layer has a higher number than its parent.

mod space;
mod tree;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, Epoch, FencingToken, Layer, Lineage, MapVersion, VolumeHandle};
use xsan_formats::map::{ClusterMap, Frozen, LayerChange, Merges, MoveStage, Room, Volume};
use xsan_formats::mutation::Mutation;

use crate::hash::{DeterministicMap, shrink_if_sparse};
pub(super) use space::Units;
use tree::Part;
pub(super) use tree::{LayerTree, Truncation, View};

/// All lineages of a map.
#[derive(Debug, Default)]
pub(super) struct Lineages {
    map: ClusterMap,
    /// Lineages that a volume uses, or one of their layers.
    states: DeterministicMap<Lineage, LineageState>,
    merges: Merges,
    /// Lineages that move to another pool, or have a volume whose data behind its end is being erased.
    emptying: BTreeSet<Lineage>,
    /// Number of lineages that have a [`LayerTree`].
    tree_count: usize,
}

/// One lineage.
#[derive(Debug, Default, PartialEq)]
struct LineageState {
    /// A volume uses it.
    is_used: bool,
    tree: Option<Arc<LayerTree>>,
    /// The valid tokens, each with the handle of its volume or snapshot.
    tokens: DeterministicMap<FencingToken, VolumeHandle>,
}

/// The difference of one lineage between two maps.
#[derive(Default)]
struct Difference<'a> {
    old: Vec<&'a Volume>,
    new: Vec<&'a Volume>,
    layers: Vec<LayerChange>,
    /// Its move has changed, or the data that moves.
    has_moved: bool,
}

/// The meaning of a newer map for the layers.
#[derive(Debug, Default)]
pub(super) struct LineageChanges {
    pub is_any: bool,
    /// A lineage was deleted, moves or shrinks, so all blocks must be searched.
    pub must_search: bool,
    /// Layers that begin to merge, were removed, or may have units that only a deleted snapshot has read.
    pub layers: BTreeSet<(Lineage, Layer)>,
    /// Lineages whose move was reversed: their blocks no longer leave, and others come back.
    pub turned: Vec<Lineage>,
    /// Freezes that begin, each by its first map.
    pub frozen: Vec<MapVersion>,
    /// Freezes that end.
    pub thawed: Vec<MapVersion>,
}

impl Lineages {
    /// Takes over a newer map. The effort depends on its changes, and on the size of a lineage only if that moves.
    pub fn update(&mut self, map: &ClusterMap) -> LineageChanges {
        let before = std::mem::replace(&mut self.map, map.clone());
        let ends = |map: &ClusterMap| (map.lineage_end, map.layer_end);
        let layers = BTreeSet::from_iter(self.merges.update(map));
        let is_any = ends(&before) != ends(map) || !layers.is_empty();
        let mut changes = LineageChanges { is_any, layers, ..LineageChanges::default() };
        for (lineage, difference) in differences(&before, map, &mut changes) {
            let mut state = self.states.remove(&lineage).unwrap_or_default();
            self.tree_count -= usize::from(state.tree.is_some());
            let has_layers = |map: &ClusterMap| map.layers.contains_key(&(lineage, Layer(0)));
            if !difference.has_moved && has_layers(&before) && has_layers(map) && state.is_used {
                state.change(lineage, (&before, map), &difference, &self.merges, &mut changes);
            } else {
                let new = LineageState::of(map, lineage, &state);
                new.compare(&state, lineage, (&before, map), &mut changes);
                state = new;
            }
            self.tree_count += usize::from(state.tree.is_some());
            if state.is_moving() || !state.truncations().is_empty() {
                self.emptying.insert(lineage);
            } else {
                self.emptying.remove(&lineage);
            }
            if state.is_used || state.tree.is_some() {
                self.states.insert(lineage, state);
            }
        }
        shrink_if_sparse(&mut self.states);
        changes
    }

    /// Returns the handle of the volume that a client's request is for.
    ///
    /// # Errors
    /// - 307 `Fenced`: the client's attachment has ended.
    /// - 301 `StaleEpoch`: only a newer map has the volume or the attachment.
    pub fn resolve(&self, lineage: Lineage, token: FencingToken) -> Result<VolumeHandle, Code> {
        match self.states.get(&lineage).and_then(|state| state.tokens.get(&token).copied()) {
            Some(handle) => Ok(handle),
            None if self.map.moves.get(&lineage).is_some_and(|one| one.stage == MoveStage::Done) => {
                Err(Code::Moved)
            }
            // Another primary knows already that data moves here.
            None if self.map.moves.to(lineage).is_some() => Err(Code::StaleEpoch),
            None if !self.is_used(lineage) && lineage < self.map.lineage_end => Err(Code::StaleEpoch),
            // The lineage is new.
            None if token == VolumeHandle::FIRST.as_token() && !self.is_used(lineage) => {
                Ok(VolumeHandle::FIRST)
            }
            None if token < FencingToken::from_counter(self.map.layer_end.max(Layer(1))) => Err(Code::Fenced),
            None => Err(Code::StaleEpoch),
        }
    }

    /// The layer tree of a lineage that had snapshots.
    pub fn get(&self, lineage: Lineage) -> Option<&Arc<LayerTree>> {
        if self.tree_count == 0 { None } else { self.states.get(&lineage)?.tree.as_ref() }
    }

    pub const fn map(&self) -> &ClusterMap {
        &self.map
    }

    pub const fn map_version(&self) -> MapVersion {
        self.map.version
    }

    /// The lineage of the volumes that read the blocks of `lineage`. `None`: they are deleted.
    pub fn lineage_of_volumes(&self, lineage: Lineage) -> Option<Lineage> {
        self.is_used(lineage).then(|| self.map.copied_from(lineage).unwrap_or(lineage))
    }

    /// Whether a volume uses the lineage.
    fn is_used(&self, lineage: Lineage) -> bool {
        self.states.get(&lineage).is_some_and(|state| state.is_used)
    }

    /// Whether nothing uses the block's layer any more.
    pub fn is_deleted(&self, key: BlockKey) -> bool {
        if !self.is_used(key.lineage) {
            return key.lineage < self.map.lineage_end;
        }
        let tree = self.get(key.lineage);
        let is_unused = |tree: &Arc<LayerTree>| !tree.has_layer(key.layer) && key.layer != tree.marks();
        key.layer < self.map.layer_end && tree.is_some_and(is_unused)
    }

    /// Whether the control plane waits until some layer or lineage has no units any more.
    pub fn is_emptying(&self) -> bool {
        !self.emptying.is_empty() || self.merges.running().next().is_some()
    }

    /// Some lineage that loses a layer after the search, or has a volume whose data behind its end is being erased.
    pub fn shrinking_lineage(&self) -> Option<Lineage> {
        let merging = self.merges.running().next().map(|(lineage, ..)| lineage);
        let is_truncated = |lineage: &Lineage| !self.states[lineage].truncations().is_empty();
        merging.or_else(|| self.emptying.iter().copied().find(is_truncated))
    }

    pub const fn merges(&self) -> &Merges {
        &self.merges
    }

    /// Keeps those of some `layers` that are above the layer of `key`. It may keep other later ones, too.
    pub fn keep_above(&self, key: BlockKey, layers: &mut Vec<Layer>) {
        layers.retain(|layer| *layer > key.layer);
        let own = self.get(key.lineage).and_then(|tree| tree.generation(key.layer));
        // Thousands of clones may have the block, and few layers are above that of a deleted snapshot.
        if own.is_some_and(|own| (own.views as usize) < layers.len()) {
            let source = self.map.copied_from(key.lineage).unwrap_or(key.lineage);
            let (mut above, mut next) = (Vec::new(), vec![key.layer]);
            while let Some(layer) = next.pop() {
                next.extend(self.map.layers.children(source, layer));
                above.extend(layers.binary_search(&layer).map(|_| layer));
            }
            above.sort_unstable();
            *layers = above;
        }
    }

    /// The lineage that the data of a moving lineage gets.
    pub fn moves_to(&self, lineage: Lineage) -> Option<Lineage> {
        self.map.moves.get(&lineage).map(|one| one.to)
    }

    /// Whether data moves from or to this lineage.
    pub fn is_in_move(&self, lineage: Lineage) -> bool {
        !self.map.moves.is_empty()
            && (self.moves_to(lineage).is_some() || self.map.moves.to(lineage).is_some())
    }

    /// The fill limit of moves and merges. `None`: no data moves, or the cluster's feature level has no such limit.
    pub fn fill_limit_percent(&self) -> Option<u8> {
        let is_copying = !self.map.moves.is_empty() || self.is_emptying();
        Some(self.map.fill_limit_percent).filter(|percent| *percent != 0 && is_copying)
    }

    /// The least room with which a store takes data that gets the lineage `to`.
    pub fn room_needed(&self, to: Lineage) -> Option<Room> {
        let from = self.map.copied_from(to)?;
        // A part that arrives while the move turns still has the old direction.
        let is_turning = self.map.moves.get(&from)?.stage == MoveStage::Turning;
        self.map
            .room_needed(from)
            .map(|room| if is_turning && room == Room::Crowded { Room::Free } else { room })
    }

    /// Checks whether a part of a moving block still comes from the primary of its old group.
    ///
    /// # Errors
    /// - 307 `Fenced`: another primary moves the block now, or the layer was deleted.
    /// - 301 `StaleEpoch`: only a newer map has that primary, or the layer.
    pub fn check_place(&self, key: BlockKey, epoch: Epoch) -> Result<(), Code> {
        let from = self.map.copied_from(key.lineage).ok_or(Code::StaleEpoch)?;
        let pool =
            self.map.volumes.of_lineage(from).next().and_then(|volume| self.map.pools.get(&volume.pool));
        let group = pool.and_then(|pool| self.map.groups.get(&pool.group_of(from, key.index)));
        let present = group.ok_or(Code::StaleEpoch)?.epoch;
        let is_known = self.get(key.lineage).is_none_or(|tree| tree.has_layer(key.layer));
        match epoch.cmp(&present) {
            Ordering::Greater => Err(Code::StaleEpoch),
            Ordering::Less if !Mutation::MovePlacedLate.is_on() => Err(Code::Fenced),
            _ if key.layer >= self.map.layer_end.max(Layer(1)) => Err(Code::StaleEpoch),
            _ if !is_known => Err(Code::Fenced),
            _ => Ok(()),
        }
    }
}

/// The lineages that differ between two maps. Notes the freezes that begin and end.
fn differences<'a>(
    before: &'a ClusterMap,
    map: &'a ClusterMap,
    changes: &mut LineageChanges,
) -> BTreeMap<Lineage, Difference<'a>> {
    let mut all = BTreeMap::<_, Difference<'_>>::new();
    for (old, new) in map.volumes.changes_since(&before.volumes) {
        old.inspect(|old| all.entry(old.lineage).or_default().old.push(old));
        new.inspect(|new| all.entry(new.lineage).or_default().new.push(new));
        let [old, new] = [old, new].map(|volume| Some(volume?.frozen?.since));
        if old != new {
            changes.thawed.extend(old);
            changes.frozen.extend(new);
        }
    }
    for change in map.layers.changes_since(&before.layers) {
        all.entry(change.lineage).or_default().layers.push(change);
    }
    let mut moved = Vec::new();
    for item in before.moves.diff(&map.moves) {
        let (DiffItem::Add(from, one)
        | DiffItem::Update { new: (from, one), .. }
        | DiffItem::Remove(from, one)) = item;
        moved.extend([*from, one.to]);
    }
    // The data of a moving lineage has the same volumes and layers in both pools.
    for (lineage, difference) in &all {
        let Some(one) = map.moves.get(lineage) else { continue };
        let moves = difference.old.iter().chain(&difference.new).any(|volume| map.move_of(volume).is_some());
        moved.extend([*lineage, one.to].into_iter().filter(|_| moves));
    }
    moved.into_iter().for_each(|lineage| all.entry(lineage).or_default().has_moved = true);
    all
}

/// The view of a volume or snapshot. A snapshot that is being taken has one too: writes continue before the map lists it.
fn views_of(map: &ClusterMap, volume: &Volume) -> impl Iterator<Item = View> + use<> {
    let (is_snapshot, is_leaving) = (volume.snapshot_of.is_some(), volume.is_leaving);
    let frozen_since = volume.frozen.map(|frozen| frozen.since);
    let own = View { handle: volume.handle, top: volume.top, is_snapshot, is_leaving, frozen_since };
    let frozen =
        volume.frozen.zip(map.frozen_layer(volume)).filter(|_| !Mutation::FrozenLayerUnshared.is_on());
    let taking = |(frozen, top): (Frozen, _)| View {
        handle: frozen.snapshot,
        top,
        is_snapshot: true,
        frozen_since: None,
        ..own
    };
    [own].into_iter().chain(frozen.map(taking))
}

/// The valid tokens of a volume or snapshot, and of a snapshot that is being taken of it. Each comes with its handle.
fn tokens_of(volume: &Volume, has_tree: bool) -> impl Iterator<Item = (FencingToken, VolumeHandle)> {
    // Without snapshots, all data is in layer 0.
    let handle = if has_tree { volume.handle } else { VolumeHandle::FIRST };
    let unlisted = volume.tokens.is_empty().then(|| volume.handle.as_token());
    let tokens = unlisted.into_iter().chain(volume.tokens.iter().copied()).chain(volume.path_tokens());
    let taking = volume.frozen.map(|frozen| (frozen.snapshot.as_token(), frozen.snapshot));
    tokens.map(move |token| (token, handle)).chain(taking)
}

fn truncation_of(volume: &Volume) -> Option<Truncation> {
    Some(Truncation { handle: volume.handle, size_bytes: volume.size_bytes, since: volume.erasing_since? })
}

impl LineageState {
    /// Builds a lineage of a map. `old` is its state before.
    fn of(map: &ClusterMap, lineage: Lineage, old: &Self) -> Self {
        // While data moves here, its volumes still have the old lineage.
        let source = map.copied_from(lineage).unwrap_or(lineage);
        let is_moving = map.is_copying(lineage);
        let family = Vec::from_iter(map.readers(lineage));
        let volumes = || family.iter().copied();
        let mut parents = BTreeMap::from_iter(map.layers.of_lineage(source));
        let part = map.moves.get(&source).filter(|one| one.stage.is_split()).and_then(|one| {
            Some(Part { marks: one.marks?, layers: map.leaving_layers(source).into_keys().collect() })
        });
        if let Some(part) = part.as_ref().filter(|_| source != lineage) {
            parents.retain(|layer, _| part.layers.contains(layer));
        }
        let truncations: Vec<Truncation> = volumes().filter_map(truncation_of).collect();
        if (is_moving || !truncations.is_empty()) && parents.is_empty() {
            parents.insert(Layer(0), None);
        }
        let tree = (!parents.is_empty()).then(|| {
            let mut tree = LayerTree::new(&parents, volumes().flat_map(|volume| views_of(map, volume)));
            tree.is_turning = map.moves.get(&lineage).is_some_and(|one| one.stage == MoveStage::Turning);
            (tree.is_moving, tree.part, tree.truncations) =
                (is_moving, part.filter(|_| is_moving), truncations);
            tree.version = old.tree.as_ref().map_or(map.version, |old| old.version);
            if old.tree.as_deref() != Some(&tree) {
                tree.version = map.version;
            }
            Arc::new(tree)
        });
        let mut tokens: DeterministicMap<_, _> =
            volumes().flat_map(|volume| tokens_of(volume, tree.is_some())).collect();
        if Mutation::FencedWriterKept.is_on() {
            let handles = BTreeSet::from_iter(tokens.values().copied());
            tokens.extend(old.tokens.iter().filter(|(_, handle)| handles.contains(handle)));
        }
        Self { is_used: !family.is_empty(), tree, tokens }
    }

    /// Notes the searches that a rebuilt state needs.
    fn compare(
        &self,
        old: &Self,
        lineage: Lineage,
        (before, map): (&ClusterMap, &ClusterMap),
        changes: &mut LineageChanges,
    ) {
        changes.is_any |= self != old;
        // A lineage without volumes is deleted. The map may also have deleted only a view of it.
        changes.must_search |= !self.is_used && lineage < map.lineage_end || self.lost_view_of(old);
        changes.must_search |= self.is_moving() && !old.is_moving();
        // The copy of a clone has units that only its family has read.
        let was_part = before.moves.to(lineage).is_some_and(|(_, one)| one.marks.is_some());
        changes.must_search |= was_part && map.copied_from(lineage).is_none();
        let is_turning = |state: &Self| state.tree.as_ref().is_some_and(|tree| tree.is_turning);
        changes.must_search |= is_turning(self) != is_turning(old);
        changes.must_search |= self.truncations().iter().any(|one| !old.truncations().contains(one));
        if old.is_moving() && map.copied_from(lineage).is_some() {
            changes.turned.push(lineage);
        }
    }

    /// Takes over the changes of a lineage that has layers in both maps.
    fn change(
        &mut self,
        lineage: Lineage,
        (before, map): (&ClusterMap, &ClusterMap),
        difference: &Difference<'_>,
        merges: &Merges,
        changes: &mut LineageChanges,
    ) {
        let Difference { old, new, layers, .. } = difference;
        let [ended, begun] = [old, new]
            .map(|volumes| BTreeSet::from_iter(volumes.iter().flat_map(|one| tokens_of(one, true))));
        for (token, _) in ended.difference(&begun).filter(|_| !Mutation::FencedWriterKept.is_on()) {
            self.tokens.remove(token);
        }
        changes.is_any |= ended != begun;
        self.tokens.extend(begun);
        shrink_if_sparse(&mut self.tokens);
        let [old_views, new_views] = [(before, old), (map, new)]
            .map(|(map, volumes)| Vec::from_iter(volumes.iter().flat_map(|one| views_of(map, one))));
        let [ended, begun] =
            [old, new].map(|volumes| Vec::from_iter(volumes.iter().copied().filter_map(truncation_of)));
        if old_views == new_views && ended == begun && layers.is_empty() {
            return;
        }
        let tree = Arc::make_mut(self.tree.as_mut().expect("a lineage with layers has a tree"));
        tree.change((&old_views, &new_views), layers);
        tree.truncations.retain(|one| !ended.contains(one));
        tree.truncations.extend(&begun);
        (tree.version, changes.is_any) = (map.version, true);
        let removed = layers.iter().filter(|change| change.new.is_none()).map(|change| change.layer);
        let mut searched = BTreeSet::from_iter(removed);
        for lost in old_views.iter().filter(|view| tree.view(view.handle).is_none()) {
            // The next top below reads everything that the lost view has read there.
            let chain = std::iter::successors(Some(lost.top), |layer| before.layers.parent(lineage, *layer));
            // A merge empties its layer anyway. To start it again with each deletion would let it never end.
            searched.extend(
                chain.take_while(|layer| !tree.is_top(*layer)).filter(|layer| !merges.has(lineage, *layer)),
            );
        }
        // The search of a move has rules for deleted layers, which `deleted` applies to whole lineages.
        changes.must_search |= tree.is_moving && !searched.is_empty();
        changes.must_search |= begun.iter().any(|one| !ended.contains(one));
        changes.layers.extend(searched.into_iter().map(|layer| (lineage, layer)));
    }

    fn is_moving(&self) -> bool {
        self.tree.as_ref().is_some_and(|tree| tree.is_moving)
    }

    fn truncations(&self) -> &[Truncation] {
        self.tree.as_ref().map_or(&[], |tree| &tree.truncations)
    }

    /// Whether `old` had a volume or snapshot, and layers, that do not exist any more.
    fn lost_view_of(&self, old: &Self) -> bool {
        old.tree.as_ref().is_some_and(|old| {
            let is_lost = |now: &Arc<LayerTree>| old.views().any(|view| now.view(view.handle).is_none());
            self.tree.as_ref().is_none_or(is_lost)
        })
    }
}

#[cfg(test)]
mod tests;
