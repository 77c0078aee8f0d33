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

use crate::hash::DeterministicMap;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, Epoch, FencingToken, Layer, Lineage, MapVersion, VolumeHandle};
use xsan_formats::map::{ClusterMap, MOVED, Merge, MoveStage, Room, Volume};
use xsan_formats::mutation::Mutation;

pub(super) use space::Units;

/// All lineages of a map.
#[derive(Debug, Default)]
pub(super) struct Lineages {
    map: ClusterMap,
    /// Lineages that a volume uses, or one of their layers.
    states: DeterministicMap<Lineage, LineageState>,
    /// Lineages with a layer that is to be merged into the one below, and those that move to another pool.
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
    /// The valid tokens in order, each with the handle of its volume or snapshot.
    tokens: Vec<(FencingToken, VolumeHandle)>,
}

/// The meaning of a newer map for the layers.
#[derive(Debug, Default)]
pub(super) struct LineageChanges {
    pub is_any: bool,
    /// Something was deleted or is to be merged, so blocks must be searched.
    pub must_search: bool,
    /// Lineages whose move was reversed: their blocks no longer leave, and others come back.
    pub turned: Vec<Lineage>,
    /// Freezes that begin, each by its first map.
    pub frozen: Vec<MapVersion>,
    /// Freezes that end.
    pub thawed: Vec<MapVersion>,
}

/// The layers of a lineage that had snapshots, and its volumes and snapshots.
#[derive(Debug, Default, PartialEq)]
pub(super) struct LayerTree {
    /// In the order of their numbers.
    layers: Vec<Generation>,
    /// In the order of their handles.
    views: Vec<View>,
    merge: Option<Merge>,
    /// The blocks of the lineage move to another pool.
    is_moving: bool,
    /// The move is being reversed.
    is_turning: bool,
    /// Present if only some of the volumes move.
    part: Option<Part>,
    /// The volumes whose data behind their end is to be erased.
    truncations: Vec<Truncation>,
}

/// The part of a lineage that leaves it.
#[derive(Debug, PartialEq)]
struct Part {
    /// The layer that marks its blocks as moved.
    marks: Layer,
    /// The layers that its volumes and snapshots read.
    layers: BTreeSet<Layer>,
}

/// A volume that must have no data behind its end.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Truncation {
    pub handle: VolumeHandle,
    pub size_bytes: u64,
    since: MapVersion,
}

/// One layer of a lineage.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Generation {
    layer: Layer,
    /// The layers above this one have their `first` in `first..end`.
    first: u32,
    end: u32,
    /// Volumes and snapshots whose top is this layer.
    tops: u32,
    /// Volumes and snapshots that may read this layer.
    views: u32,
    /// The XOR of the top layers of these views. With one view, it is the top of that view.
    views_xor: u32,
    /// The index of the parent in `LayerTree::layers`.
    parent: Option<u32>,
}

/// A volume or snapshot.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct View {
    pub handle: VolumeHandle,
    pub top: Layer,
    pub is_snapshot: bool,
    pub is_leaving: bool,
    /// The first map of the snapshot that is being taken.
    pub frozen_since: Option<MapVersion>,
}

impl Lineages {
    /// Takes over a newer map. The effort depends on the lineages that have changed in more than their clients.
    pub fn update(&mut self, map: &ClusterMap) -> LineageChanges {
        let before = std::mem::replace(&mut self.map, map.clone());
        let (mut concerned, mut changes) = (BTreeSet::new(), LineageChanges::default());
        let mut reopened = Vec::new();
        for (old, new) in map.volumes.changes_since(&before.volumes) {
            if let Some((old, new)) = old.zip(new)
                && new.has_only_other_clients(old)
                && !map.moves.contains_key(&new.lineage)
            {
                reopened.push((old, new));
                continue;
            }
            concerned.extend(old.into_iter().chain(new).map(|volume| volume.lineage));
            let [old, new] = [old, new].map(|volume| Some(volume?.frozen?.since));
            if old != new {
                changes.thawed.extend(old);
                changes.frozen.extend(new);
            }
        }
        for item in before.layers.diff(&map.layers) {
            let (DiffItem::Add((lineage, _), _)
            | DiffItem::Update { new: ((lineage, _), _), .. }
            | DiffItem::Remove((lineage, _), _)) = item;
            concerned.insert(*lineage);
        }
        let ends = |map: &ClusterMap| (map.lineage_end, map.layer_end);
        for item in before.moves.diff(&map.moves) {
            let (DiffItem::Add(from, one)
            | DiffItem::Update { new: (from, one), .. }
            | DiffItem::Remove(from, one)) = item;
            concerned.extend([*from, one.to]);
        }
        // The data of a moving lineage has the same volumes and layers in both pools.
        let copies: Vec<Lineage> =
            concerned.iter().filter_map(|lineage| Some(map.moves.get(lineage)?.to)).collect();
        concerned.extend(copies);
        changes.is_any = ends(&before) != ends(map);
        for (old, new) in reopened.into_iter().filter(|(_, new)| !concerned.contains(&new.lineage)) {
            let state = self.states.get_mut(&new.lineage);
            changes.is_any |= state.is_some_and(|state| state.replace_tokens(old, new));
        }
        for lineage in concerned {
            let old = self.states.remove(&lineage).unwrap_or_default();
            let new = LineageState::of(map, lineage, &old);
            changes.is_any |= new != old;
            // A lineage without volumes is deleted. The map may also have deleted only a view of it.
            changes.must_search |= !new.is_used && lineage < map.lineage_end || new.lost_view_of(&old);
            self.tree_count += usize::from(new.tree.is_some());
            self.tree_count -= usize::from(old.tree.is_some());
            let merge_of = |state: &LineageState| state.tree.as_ref().and_then(|tree| tree.merge);
            let is_moving = |state: &LineageState| state.tree.as_ref().is_some_and(|tree| tree.is_moving);
            changes.must_search |= merge_of(&new).is_some() && merge_of(&old) != merge_of(&new);
            changes.must_search |= is_moving(&new) && !is_moving(&old);
            // The copy of a clone has units that only its family has read.
            let was_part = before.moves.to(lineage).is_some_and(|(_, one)| one.marks.is_some());
            changes.must_search |= was_part && map.copied_from(lineage).is_none();
            let is_turning = |line: &LineageState| line.tree.as_ref().is_some_and(|tree| tree.is_turning);
            changes.must_search |= is_turning(&new) != is_turning(&old);
            changes.must_search |= new.truncations().iter().any(|one| !old.truncations().contains(one));
            if is_moving(&old) && map.copied_from(lineage).is_some() {
                changes.turned.push(lineage);
            }
            if merge_of(&new).is_some() || is_moving(&new) || !new.truncations().is_empty() {
                self.emptying.insert(lineage);
            } else {
                self.emptying.remove(&lineage);
            }
            if new.is_used || new.tree.is_some() {
                self.states.insert(lineage, new);
            }
        }
        changes
    }

    /// Returns the handle of the volume that a client's request is for.
    ///
    /// # Errors
    /// - 307 `Fenced`: the client's attachment has ended.
    /// - 301 `StaleEpoch`: only a newer map has the volume or the attachment.
    pub fn resolve(&self, lineage: Lineage, token: FencingToken) -> Result<VolumeHandle, Code> {
        let state = self.states.get(&lineage);
        let found = state.and_then(|state| {
            let index = state.tokens.binary_search_by_key(&token, |(token, _)| *token).ok()?;
            Some(state.tokens[index].1)
        });
        match found {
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
        !self.emptying.is_empty()
    }

    /// Some lineage that loses a layer after the search, or has a volume whose data behind its end is being erased.
    pub fn shrinking_lineage(&self) -> Option<Lineage> {
        let merges = |state: &LineageState| state.tree.as_ref().is_some_and(|tree| tree.merge.is_some());
        let shrinks = |state: &LineageState| merges(state) || !state.truncations().is_empty();
        self.emptying.iter().copied().find(|lineage| shrinks(&self.states[lineage]))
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
        let is_known = self.get(key.lineage).is_none_or(|tree| tree.generation(key.layer).is_some());
        match epoch.cmp(&present) {
            Ordering::Greater => Err(Code::StaleEpoch),
            Ordering::Less if !Mutation::MovePlacedLate.is_on() => Err(Code::Fenced),
            _ if key.layer >= self.map.layer_end.max(Layer(1)) => Err(Code::StaleEpoch),
            _ if !is_known => Err(Code::Fenced),
            _ => Ok(()),
        }
    }
}

/// The valid tokens of a volume or snapshot, each with its handle.
fn tokens_of(volume: &Volume, has_tree: bool) -> impl Iterator<Item = (FencingToken, VolumeHandle)> {
    // Without snapshots, all data is in layer 0.
    let handle = if has_tree { volume.handle } else { VolumeHandle::FIRST };
    let unlisted = volume.tokens.is_empty().then(|| volume.handle.as_token());
    let tokens = unlisted.into_iter().chain(volume.tokens.iter().copied()).chain(volume.path_tokens());
    tokens.map(move |token| (token, handle))
}

impl LineageState {
    /// Builds a lineage of a map. `old` is its state before.
    fn of(map: &ClusterMap, lineage: Lineage, old: &Self) -> Self {
        // While data moves here, its volumes still have the old lineage.
        let source = map.copied_from(lineage).unwrap_or(lineage);
        let is_moving = map.is_copying(lineage);
        let family = Vec::from_iter(map.readers(lineage));
        let volumes = || family.iter().copied();
        let layers = map.layers.range((source, Layer(0))..=(source, Layer(u32::MAX)));
        let mut parents: BTreeMap<Layer, Option<Layer>> =
            layers.map(|((_, layer), parent)| (*layer, *parent)).collect();
        let part = map.moves.get(&source).filter(|one| one.stage.is_split()).and_then(|one| {
            Some(Part { marks: one.marks?, layers: map.leaving_layers(source).into_keys().collect() })
        });
        if let Some(part) = part.as_ref().filter(|_| source != lineage) {
            parents.retain(|layer, _| part.layers.contains(layer));
        }
        // A snapshot that is being taken already keeps its layer: writes continue before the map lists it.
        let taking = volumes().filter(|_| !Mutation::FrozenLayerUnshared.is_on()).filter_map(|volume| {
            let (handle, top) = (volume.frozen?.snapshot, map.frozen_layer(volume)?);
            Some(View { handle, top, is_snapshot: true, is_leaving: volume.is_leaving, frozen_since: None })
        });
        let taking: Vec<View> = taking.collect();
        let mut tokens: Vec<(FencingToken, VolumeHandle)> =
            taking.iter().map(|view| (view.handle.as_token(), view.handle)).collect();
        let view = |volume: &Volume| View {
            handle: volume.handle,
            top: volume.top,
            is_snapshot: volume.snapshot_of.is_some(),
            is_leaving: volume.is_leaving,
            frozen_since: volume.frozen.map(|frozen| frozen.since),
        };
        let truncation = |volume: &Volume| {
            Some(Truncation {
                handle: volume.handle,
                size_bytes: volume.size_bytes,
                since: volume.erasing_since?,
            })
        };
        let truncations: Vec<Truncation> = volumes().filter_map(truncation).collect();
        if (is_moving || !truncations.is_empty()) && parents.is_empty() {
            parents.insert(Layer(0), None);
        }
        let tree = (!parents.is_empty()).then(|| {
            let merge = map.merge_of(lineage);
            Arc::new(LayerTree {
                merge,
                is_moving,
                is_turning: map.moves.get(&lineage).is_some_and(|one| one.stage == MoveStage::Turning),
                part: part.filter(|_| is_moving),
                truncations,
                ..LayerTree::new(&parents, volumes().map(view).chain(taking).collect())
            })
        });
        tokens.extend(volumes().flat_map(|volume| tokens_of(volume, tree.is_some())));
        if Mutation::FencedWriterKept.is_on() {
            let is_there = |handle| tokens.iter().any(|(_, there)| *there == handle);
            let kept: Vec<_> = old.tokens.iter().copied().filter(|(_, handle)| is_there(*handle)).collect();
            tokens.extend(kept);
        }
        tokens.sort_unstable();
        tokens.dedup_by_key(|(token, _)| *token);
        Self { is_used: volumes().next().is_some(), tree, tokens }
    }

    /// Takes over the clients of one volume. Returns whether its tokens have changed.
    fn replace_tokens(&mut self, old: &Volume, new: &Volume) -> bool {
        let [old, new] = [old, new].map(|volume| BTreeSet::from_iter(tokens_of(volume, self.tree.is_some())));
        for ended in old.difference(&new).filter(|_| !Mutation::FencedWriterKept.is_on()) {
            if let Ok(index) = self.tokens.binary_search(ended) {
                self.tokens.remove(index);
            }
        }
        for begun in new.difference(&old) {
            if let Err(index) = self.tokens.binary_search(begun) {
                self.tokens.insert(index, *begun);
            }
        }
        old != new
    }

    fn truncations(&self) -> &[Truncation] {
        self.tree.as_ref().map_or(&[], |tree| &tree.truncations)
    }

    /// Whether `old` had a volume or snapshot, and layers, that do not exist any more.
    fn lost_view_of(&self, old: &Self) -> bool {
        old.tree.as_ref().is_some_and(|old| {
            let is_lost = |now: &Arc<LayerTree>| old.views.iter().any(|view| now.view(view.handle).is_none());
            self.tree.as_ref().is_none_or(is_lost)
        })
    }
}

impl LayerTree {
    fn new(parents: &BTreeMap<Layer, Option<Layer>>, mut views: Vec<View>) -> Self {
        views.sort_unstable_by_key(|view| view.handle);
        let numbers: Vec<Layer> = parents.keys().copied().collect();
        let index = |layer: Layer| numbers.binary_search(&layer).expect("the map lists every parent and top");
        let parent: Vec<Option<usize>> = parents.values().map(|parent| parent.map(index)).collect();
        let mut tops = vec![0; numbers.len()];
        views.iter().for_each(|view| tops[index(view.top)] += 1);
        let mut xors = vec![0; numbers.len()];
        views.iter().for_each(|view| xors[index(view.top)] ^= view.top.0);
        // Parents come first, so one pass from the end adds up everything above a layer.
        let (mut sizes, mut seen_by) = (vec![1; numbers.len()], tops.clone());
        for child in (0..numbers.len()).rev() {
            if let Some(parent) = parent[child] {
                sizes[parent] += sizes[child];
                seen_by[parent] += seen_by[child];
                xors[parent] ^= xors[child];
            }
        }
        let (mut firsts, mut next_root) = (vec![0; numbers.len()], 0);
        let mut next = vec![0; numbers.len()];
        for layer in 0..numbers.len() {
            let free = parent[layer].map_or(&mut next_root, |parent| &mut next[parent]);
            firsts[layer] = *free;
            *free += sizes[layer];
            next[layer] = firsts[layer] + 1;
        }
        let generation = |index: usize| Generation {
            layer: numbers[index],
            first: firsts[index],
            end: firsts[index] + sizes[index],
            tops: tops[index],
            views: seen_by[index],
            views_xor: xors[index],
            parent: parent[index].map(|parent| parent as u32),
        };
        Self { layers: (0..numbers.len()).map(generation).collect(), views, ..Self::default() }
    }

    fn generation(&self, layer: Layer) -> Option<&Generation> {
        let index = self.layers.binary_search_by_key(&layer, |generation| generation.layer).ok()?;
        Some(&self.layers[index])
    }

    /// The volume or snapshot with this handle.
    pub fn view(&self, handle: VolumeHandle) -> Option<View> {
        let index = self.views.binary_search_by_key(&handle, |view| view.handle).ok()?;
        Some(self.views[index])
    }

    /// The top layer of a volume or snapshot.
    pub fn top_of(&self, view: View) -> Generation {
        *self.generation(view.top).expect("the map lists every top")
    }

    /// Whether `layer` is `above`, or one of the layers below it.
    pub fn reaches(&self, above: &Generation, layer: Layer) -> bool {
        self.generation(layer).is_some_and(|layer| (layer.first..layer.end).contains(&above.first))
    }

    /// The layers that only one of two views may read, in order. Without `other`, all layers of the first.
    /// `None`: a view is unknown.
    pub fn layers_apart(&self, handle: VolumeHandle, other: Option<VolumeHandle>) -> Option<Vec<Layer>> {
        let top = self.top_of(self.view(handle)?);
        let other = match other {
            Some(other) => Some(self.top_of(self.view(other)?)),
            None => None,
        };
        let is_apart = |layer: &Layer| {
            self.reaches(&top, *layer) != other.is_some_and(|other| self.reaches(&other, *layer))
        };
        Some(self.layers.iter().map(|one| one.layer).filter(is_apart).collect())
    }

    /// Whether the blocks of the lineage move to another pool.
    pub const fn is_moving(&self) -> bool {
        self.is_moving
    }

    /// Whether the blocks of this volume or snapshot move.
    pub fn moves_view(&self, view: View) -> bool {
        self.is_moving && (self.part.is_none() || view.is_leaving || Mutation::FamilyFollowsMarks.is_on())
    }

    /// Whether a block moves if it has data in this layer.
    pub fn moves_layer(&self, layer: Layer) -> bool {
        self.part.as_ref().is_none_or(|part| part.layers.contains(&layer))
    }

    /// Whether only some volumes move, so that the lineage keeps their blocks.
    pub const fn moves_part(&self) -> bool {
        self.part.is_some()
    }

    /// The layer that marks a block as moved.
    pub fn marks(&self) -> Layer {
        self.part.as_ref().map_or(MOVED, |part| part.marks)
    }

    /// Whether the move is being reversed, so that no further block moves.
    pub const fn is_turning(&self) -> bool {
        self.is_turning
    }

    /// The volumes whose data behind their end is to be erased.
    pub fn truncations(&self) -> &[Truncation] {
        &self.truncations
    }

    /// Whether a volume or snapshot may read the layer.
    pub fn has_layer(&self, layer: Layer) -> bool {
        self.generation(layer).is_some()
    }

    /// Whether more than one volume or snapshot reads the layer.
    pub fn is_shared(&self, layer: Layer) -> bool {
        let views = self.generation(layer).map_or(0, |generation| generation.views);
        views > 1 && !Mutation::SharedUnitWritten.is_on()
    }

    /// Whether `upper` builds on `lower`, and every volume and snapshot that reads `lower` also reads `upper`.
    pub fn has_same_views(&self, upper: Layer, lower: Layer) -> bool {
        let both = self.generation(upper).zip(self.generation(lower));
        both.is_some_and(|(above, below)| self.reaches(above, lower) && above.views == below.views)
    }

    /// The layer that gets the units of `layer`.
    pub fn merges_into(&self, layer: Layer) -> Option<Layer> {
        self.merge.filter(|merge| merge.from == layer).map(|merge| merge.into)
    }

    /// Whether a volume or snapshot reads the layer before any other, and so needs all its units.
    pub fn is_top(&self, layer: Layer) -> bool {
        self.generation(layer).is_some_and(|generation| generation.tops > 0)
    }

    /// The units of `layer` that no volume and no snapshot reads.
    ///
    /// `held` lists the layers that have the block, in order, with a bit for each of their units.
    pub fn unread_units(&self, layer: Layer, held: &[(Layer, u64)]) -> u64 {
        let Some(own) = self.generation(layer) else { return 0 };
        let units = held.iter().find(|(of, _)| *of == layer).map_or(0, |(_, units)| *units);
        // The layers above that hide some of these units, without those that are hidden themselves.
        let mut hiding: Vec<(&Generation, u64)> = Vec::new();
        for (above, held) in held.iter().filter(|(above, _)| *above != layer) {
            let Some(above) =
                self.generation(*above).filter(|above| (own.first..own.end).contains(&above.first))
            else {
                continue;
            };
            let below = hiding.iter().filter(|(below, _)| (below.first..below.end).contains(&above.first));
            let hidden = below.fold(0, |hidden, (_, units)| hidden | units);
            hiding.push((above, held & units & !hidden));
        }
        let is_unread = |unit: &u32| {
            let hides = |(_, units): &&(&Generation, u64)| units & (1 << unit) != 0;
            let reads: u32 = hiding.iter().filter(hides).map(|(above, _)| above.views).sum();
            reads >= own.views || Mutation::NeededUnitFreed.is_on() && reads > 0
        };
        (0..u64::BITS)
            .filter(|unit| units & (1 << unit) != 0)
            .filter(is_unread)
            .fold(0, |all, unit| all | 1 << unit)
    }
}

#[cfg(test)]
mod tests;
