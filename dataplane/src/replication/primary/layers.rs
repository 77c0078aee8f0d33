//! Blocks of volumes that have snapshots or clones: the layer in which each page is read and written.
//!
//! A layer has a unit, a part of it, or nothing of it. Pages that it lacks are read from the layers below.
//! A unit of zeroes keeps its version if it hides data of a layer below.
//!
//! Where a write goes
//! - To the newest layer that has some of the unit, if only this volume reads that layer.
//! - Else to the volume's top layer. A write of part of a unit starts a partial unit there: see `partial`.
//!   Below the feature level of partial units, it first copies the unit there.
//!
//! Resync, scrubs and stores treat layers like volumes.
//! After the last snapshot is deleted, writes cost the same as before the first one.
//!
//! Invariants
//! - No write changes what a snapshot reads.
//! - While a unit is copied, no write to it gets a seq.

use std::sync::Arc;

use xsan_formats::checksum;
use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{BlockKey, Layer, Seq, Version};
use xsan_formats::map::Durability;
use xsan_formats::mutation::Mutation;
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_UNIT, PageRange, UNITS_PER_BLOCK};

use super::Primary;
use super::partial::starting_partial;
use super::reads::answer_read;
use super::requests::{Waiting, is_stable, target_of};
use super::truncation::is_behind_end;
use crate::disk::buffers::Claim;
use crate::replication::action::{GroupOperation, Reply, Request, RequestId, Urgency};
use crate::replication::context::{Context, PartialWrite, ReadPurpose};
use crate::replication::lineages::{LayerTree, View};
use crate::replication::stack::{Run, Stack, extend, within};
use crate::store::{PageData, ReadPages};

/// A unit that is being copied to the top layer of a volume, for a write to part of it.
#[derive(Debug)]
pub(super) struct Copy {
    pub cause: CopyCause,
    /// The block, with the handle of the volume.
    pub key: BlockKey,
    pub unit: u8,
}

/// Why a unit is read and written again.
#[derive(Clone, Copy, Debug)]
pub(super) enum CopyCause {
    /// This request writes to a part of it.
    Request(RequestId),
    /// Its volume ends after this many bytes of it, and the rest is erased.
    End(usize),
}

/// One entry of a request.
pub(super) struct Part {
    pub layer: Layer,
    pub pages: PageRange,
    pub data: Option<PageData>,
}

/// Whether writes to a volume wait for its snapshot.
pub(super) fn is_held(context: &Context<'_>, view: View) -> bool {
    view.frozen_since.is_some_and(|since| context.shared.holds.contains_key(&since))
}

impl Primary {
    /// The layers that have the unit when the next entry is applied, newest first.
    pub(super) fn holders<'a>(
        &'a self,
        context: &'a Context<'_>,
        stack: &'a Stack,
        key: BlockKey,
        unit: u8,
    ) -> impl Iterator<Item = Layer> + 'a {
        self.replica.holders_after(context, stack, (key, unit), self.replica.last.seq)
    }

    /// Carries out a request for a block with layers, or returns it when it has to wait.
    pub(super) fn start_in_layers(
        &mut self,
        context: &mut Context<'_>,
        tree: Arc<LayerTree>,
        waiting: Waiting,
    ) -> Option<Waiting> {
        let key = waiting.request.operation.key().expect("a flush has no block");
        let Some(view) = tree.view(key.handle()) else {
            // The gateway's map or this one is outdated, or the volume was rolled back.
            context.complete(waiting.request.id, Err(Code::StaleEpoch));
            return None;
        };
        if tree.moves_view(view) {
            match self.has_moved(context, &tree, key) {
                Some(false) => {}
                Some(true) => {
                    context.complete(waiting.request.id, Err(Code::Moved));
                    return None;
                }
                None => return Some(waiting),
            }
        }
        let (token, Request { id, durability, .. }) = (waiting.token, &waiting.request);
        let (id, durability) = (*id, *durability);
        match waiting.request.operation {
            GroupOperation::Read { pages, .. } => {
                let stack = self.replica.stack(context, tree, view, key, pages);
                self.read_layers(context, &stack, id, (key, pages), waiting.request.buffer);
                return None;
            }
            GroupOperation::Holders { pages, .. } => {
                let stack = self.replica.stack(context, tree, view, key, pages);
                let holder = |unit| {
                    self.replica.holders_after(context, &stack, (key, unit), self.replica.applied).next()
                };
                let holders = pages.units().map(holder).collect();
                answer_read(context, id, Reply::Holders(holders), context.now_ns);
                return None;
            }
            GroupOperation::BlockStatus { pages, .. } => {
                let stack = self.replica.stack(context, tree, view, key, pages);
                let mut flags = Vec::with_capacity(usize::from(pages.count));
                for (layer, pages) in self.replica.runs(context, &stack, key, pages) {
                    match layer {
                        Some(layer) => flags.extend(self.held(context, BlockKey { layer, ..key }, pages)),
                        None => flags.resize(flags.len() + usize::from(pages.count), false),
                    }
                }
                answer_read(context, id, Reply::Status(flags), context.now_ns);
                return None;
            }
            _ => {}
        }
        if view.is_snapshot {
            context.complete(id, Err(Code::SnapshotReadOnly));
            return None;
        }
        if tree.truncations().iter().any(|truncation| is_behind_end(truncation, &waiting.request.operation)) {
            // Only a newer map has the larger size. With this one, the search would erase the data.
            context.complete(id, Err(Code::StaleEpoch));
            return None;
        }
        if is_held(context, view) && !Mutation::FrozenWritten.is_on() {
            return Some(waiting);
        }
        let pages = target_of(&waiting.request.operation).expect("a write has pages").pages;
        let stack = self.replica.stack(context, tree, view, key, pages);
        let own_block = |unit| {
            let holder = self.holders(context, &stack, key, unit).next();
            holder.filter(|layer| !stack.tree.is_shared(*layer)).map(|layer| BlockKey { layer, ..key })
        };
        if let Some(stub) = self.stub_to_warm(context, &waiting.request.operation, own_block) {
            return self.warm_for(context, stub, waiting);
        }
        match &waiting.request.operation {
            GroupOperation::WriteSectors { offset, bytes, fua, .. } => {
                if let Some(unit) = self.unit_to_copy(context, &stack, key, pages) {
                    return self.copy_for(context, &stack, key, unit, waiting);
                }
                if self.replica.newest_unacked_of_block(key, pages).is_some() {
                    // The unit was copied for another request, and the store does not show the copy yet.
                    return Some(waiting);
                }
                let (offset, bytes, fua) = (*offset, bytes.clone(), *fua);
                let handle = key.handle();
                let token = token.unwrap_or(handle.as_token());
                let partial = PartialWrite { request: id, handle, token, offset, bytes, fua, durability };
                match self.replica.runs_after(context, &stack, (key, pages), self.replica.last.seq)[0].0 {
                    Some(layer) => {
                        self.start_partial_write(context, BlockKey { layer, ..key }, pages, partial)
                    }
                    None => self.write_in_zeroes(context, key, pages, partial),
                }
                None
            }
            GroupOperation::Write { .. } | GroupOperation::Zero { .. } => {
                if let Some(unit) = self.unit_to_copy(context, &stack, key, pages) {
                    return self.copy_for(context, &stack, key, unit, waiting);
                }
                self.write_layers(context, &stack, key, pages, waiting)
            }
            _ => unreachable!("reads were carried out above"),
        }
    }

    /// A bit for each unit that a write covers only in part, and that the volume shares with others.
    fn shared_edges(&self, context: &Context<'_>, stack: &Stack, key: BlockKey, pages: PageRange) -> u64 {
        let is_shared = |unit: &u8| {
            let holder = self.holders(context, stack, key, *unit).next();
            holder.is_some_and(|layer| stack.tree.is_shared(layer))
        };
        let (first, last) = (pages.first_unit(), pages.last_unit());
        let edges = std::iter::once(first).chain((last != first).then_some(last));
        edges.filter(|unit| !pages.covers_unit(*unit)).filter(is_shared).fold(0, |all, unit| all | 1 << unit)
    }

    /// A unit that must be copied to the top layer before a write, because the cluster has no partial units yet.
    fn unit_to_copy(
        &self,
        context: &Context<'_>,
        stack: &Stack,
        key: BlockKey,
        pages: PageRange,
    ) -> Option<u8> {
        if context.shared.lineages.map().feature_level >= FeatureLevel::PARTIAL_UNITS {
            return None;
        }
        let edges = self.shared_edges(context, stack, key, pages);
        (edges != 0).then(|| edges.trailing_zeros() as u8)
    }

    /// Starts to copy a unit to the top layer. The write waits for it.
    fn copy_for(
        &mut self,
        context: &mut Context<'_>,
        stack: &Stack,
        key: BlockKey,
        unit: u8,
        waiting: Waiting,
    ) -> Option<Waiting> {
        let request = waiting.request.id;
        let pages = PageRange::of_unit(unit);
        let unacked = self.replica.newest_unacked_of_block(key, pages).unwrap_or(Seq(0));
        let is_copying = self.copies.iter().any(|copy| copy.key == key && copy.unit == unit);
        if is_copying || unacked > self.replica.applied {
            return Some(waiting);
        }
        let layer = self.holders(context, stack, key, unit).next().expect("the unit is in some layer");
        let from = BlockKey { layer, ..key };
        let job = self.read_job(from, pages, ReadPurpose::Copy { key });
        if !context.read(self.replica.store, job) {
            context.complete(request, Err(Code::Busy));
            return None;
        }
        self.copies.push(Copy { cause: CopyCause::Request(request), key, unit });
        Some(waiting)
    }

    /// A unit was read, to be copied to the top layer.
    pub(super) fn finish_copy(
        &mut self,
        context: &mut Context<'_>,
        key: BlockKey,
        from: BlockKey,
        pages: PageRange,
        read: ReadPages,
    ) {
        let unit = pages.first_unit();
        let Some(index) = self.copies.iter().position(|copy| copy.key == key && copy.unit == unit) else {
            return;
        };
        let copy = self.copies.swap_remove(index);
        // If something has changed meanwhile, the write that waits starts another copy, or needs none.
        let Some(tree) = context.shared.lineages.get(key.lineage).cloned() else { return };
        let Some(view) = tree.view(key.handle()).filter(|_| self.is_active() && self.serves()) else {
            return;
        };
        let stack = self.replica.stack(context, tree, view, key, PageRange::of_unit(unit));
        let holder = self.holders(context, &stack, key, unit).next();
        if let CopyCause::End(bytes) = copy.cause {
            let is_current = holder == Some(from.layer);
            return self.finish_truncation(
                context,
                &stack,
                (key, from),
                (unit, bytes),
                is_current.then_some(read),
            );
        }
        let to = BlockKey { layer: view.top, ..key };
        let is_current =
            holder == Some(from.layer) && from.layer != view.top || Mutation::CopyUnlocked.is_on();
        if !is_current || self.is_pushing(to, pages) {
            return;
        }
        if let Err(code) = self.admit_write(context, to, pages, true) {
            return self.fail_copy(context, copy, code);
        }
        self.sequence_copy(context, (from, to), unit, read);
        self.check_for_unread(context, &stack, from);
    }

    /// The copy of a unit is not possible: its write fails.
    pub(super) fn fail_copy_of(
        &mut self,
        context: &mut Context<'_>,
        key: BlockKey,
        pages: PageRange,
        code: Code,
    ) {
        let unit = pages.first_unit();
        if let Some(index) = self.copies.iter().position(|copy| copy.key == key && copy.unit == unit) {
            let copy = self.copies.swap_remove(index);
            self.fail_copy(context, copy, code);
        }
    }

    fn fail_copy(&mut self, context: &mut Context<'_>, copy: Copy, code: Code) {
        let CopyCause::Request(request) = copy.cause else {
            self.searches.on_truncation_failed(copy.key);
            return;
        };
        let before = self.waiting.len();
        self.waiting.retain(|waiting| waiting.request.id != request);
        if self.waiting.len() < before {
            context.complete(request, Err(code));
        }
    }

    /// Whether one of these pages is being copied.
    pub(super) fn is_copying(&self, key: BlockKey, pages: PageRange) -> bool {
        !Mutation::CopyUnlocked.is_on()
            && self.copies.iter().any(|copy| copy.key == key && pages.units().contains(&copy.unit))
    }

    /// Gives a write or zeroing its seqs: one for each layer that it changes.
    fn write_layers(
        &mut self,
        context: &mut Context<'_>,
        stack: &Stack,
        key: BlockKey,
        pages: PageRange,
        waiting: Waiting,
    ) -> Option<Waiting> {
        let (data, fua) = match &waiting.request.operation {
            GroupOperation::Write { data, fua, .. } => (Some(data.clone()), *fua),
            GroupOperation::Zero { fua, .. } => (None, *fua),
            _ => unreachable!("the caller passes only these"),
        };
        let Request { id, durability, .. } = waiting.request;
        let mut replaced = Vec::new();
        let parts = match &data {
            Some(data) => self.parts_of_write(context, stack, (key, pages), data, &mut replaced),
            None => match self.parts_of_zeroing(context, stack, (key, pages), &mut replaced) {
                Some(parts) => parts,
                None => {
                    context.complete(id, Err(Code::Busy));
                    return None;
                }
            },
        };
        if parts.iter().any(|part| self.is_pushing(BlockKey { layer: part.layer, ..key }, part.pages)) {
            return Some(waiting);
        }
        let started = self.shared_edges(context, stack, key, pages);
        for part in &parts {
            let to = BlockKey { layer: part.layer, ..key };
            // A partial unit of zeroes may need a new block.
            let takes_room = part.data.is_some() || part.pages.units().any(|unit| started >> unit & 1 == 1);
            if let Err(code) = self.admit_write(context, to, part.pages, takes_room) {
                context.complete(id, Err(code));
                return None;
            }
        }
        let last = parts.len() - 1;
        for (index, part) in parts.into_iter().enumerate() {
            let request = (index == last).then_some(id);
            let to = BlockKey { layer: part.layer, ..key };
            let entry = starting_partial(self.next_entry(context, to, part.pages, part.data), started);
            self.note_nearly_complete(&entry);
            self.submit_write(context, request, entry, is_stable(fua && index == last, durability));
        }
        for layer in replaced {
            self.check_for_unread(context, stack, BlockKey { layer, ..key });
        }
        None
    }

    fn parts_of_write(
        &self,
        context: &Context<'_>,
        stack: &Stack,
        (key, pages): (BlockKey, PageRange),
        data: &PageData,
        replaced: &mut Vec<Layer>,
    ) -> Vec<Part> {
        let mut runs = Vec::with_capacity(1);
        for unit in pages.units() {
            let holder = self.holders(context, stack, key, unit).next();
            let (shared, own) = match holder {
                Some(layer) if stack.tree.is_shared(layer) => (holder, None),
                _ => (None, holder),
            };
            replaced.extend(shared);
            extend(&mut runs, Some(own.unwrap_or(stack.view.top)), within(pages, unit));
        }
        let part = |(layer, part): Run| {
            let layer = layer.expect("each run of a write has a layer");
            Part {
                layer,
                pages: part,
                data: Some(data.slice((part.first - pages.first).into(), part.count.into())),
            }
        };
        runs.into_iter().map(part).collect()
    }

    /// The entries that make pages zero: at least one. `None`: no buffer is free.
    pub(super) fn parts_of_zeroing(
        &self,
        context: &Context<'_>,
        stack: &Stack,
        (key, pages): (BlockKey, PageRange),
        replaced: &mut Vec<Layer>,
    ) -> Option<Vec<Part>> {
        let mut parts: Vec<Part> = Vec::new();
        let mut zeroes: Option<PageData> = None;
        for unit in pages.units() {
            let mut holders = self.holders(context, stack, key, unit);
            let Some(holder) = holders.next() else { continue };
            let is_shared = stack.tree.is_shared(holder);
            // A block that moves must not become empty, because it would count as moved.
            let hides = is_shared || stack.tree.is_moving() || holders.next().is_some();
            let hides = hides && !Mutation::ParentRevealed.is_on();
            drop(holders);
            replaced.extend(is_shared.then_some(holder));
            let layer = if is_shared { stack.view.top } else { holder };
            let covered = within(pages, unit);
            if !pages.covers_unit(unit) || !hides {
                match parts.last_mut() {
                    Some(last)
                        if last.layer == layer
                            && last.data.is_none()
                            && last.pages.end() == covered.first =>
                    {
                        last.pages.count += covered.count;
                    }
                    _ => parts.push(Part { layer, pages: covered, data: None }),
                }
                continue;
            }
            // A unit that is zeroed as a whole loses its version, and the unit below would show.
            // One that is zeroed in two steps keeps a version.
            let first = PageRange::new(covered.first, 1);
            let rest = PageRange::new(covered.first + 1, PAGES_PER_UNIT as u16 - 1);
            if is_shared {
                if zeroes.is_none() {
                    let mut page = context.shared.pool.alloc_for(Claim::Request, PAGE_SIZE)?;
                    page.fill(0);
                    zeroes = Some(PageData { bytes: page.freeze(), checksums: [checksum::ZERO_PAGE].into() });
                }
                parts.push(Part { layer, pages: first, data: zeroes.clone() });
            } else {
                parts.push(Part { layer, pages: rest, data: None });
            }
            parts.push(Part { layer, pages: first, data: None });
        }
        if parts.is_empty() {
            // The range is empty already, but maybe by an entry that is not acknowledged or not flushed.
            // An entry of its own makes the answer wait for that one.
            parts.push(Part { layer: stack.view.top, pages, data: None });
        }
        Some(parts)
    }

    /// Repeats a read whose unit is in another layer now.
    pub(super) fn read_again(
        &mut self,
        context: &mut Context<'_>,
        id: RequestId,
        key: BlockKey,
        pages: PageRange,
    ) {
        let operation = GroupOperation::Read { key, pages };
        let (group, epoch, durability) = (self.id, self.epoch, Durability::OnFlush);
        let request =
            Request { id, group, epoch, durability, operation, urgency: Urgency::Normal, buffer: None };
        self.waiting.push_front(Waiting { request, token: None, after: Seq(0) });
        context.shared.deferred.insert(self.id);
    }

    /// Repeats a write of part of a page whose unit is in another layer now.
    pub(super) fn partial_write_again(
        &mut self,
        context: &mut Context<'_>,
        key: BlockKey,
        partial: PartialWrite,
    ) {
        let PartialWrite { request: id, handle, token, offset, bytes, fua, durability } = partial;
        let operation = GroupOperation::WriteSectors { key: key.with_handle(handle), offset, bytes, fua };
        let request = Request {
            id,
            group: self.id,
            epoch: self.epoch,
            durability,
            operation,
            urgency: Urgency::Normal,
            buffer: None,
        };
        self.waiting.push_front(Waiting { request, token: Some(token), after: Seq(0) });
        context.shared.deferred.insert(self.id);
    }

    /// Notes a block that may have units that nothing reads any more.
    pub(super) fn check_for_unread(&mut self, context: &mut Context<'_>, stack: &Stack, key: BlockKey) {
        if !stack.tree.is_top(key.layer) {
            self.searches.note_unread(key);
            context.shared.ticking.insert(self.id);
        }
    }

    /// The units of a block that no volume and no snapshot reads.
    /// Also returns the units that are read only through partial units above them.
    pub(super) fn unread_units(&self, context: &Context<'_>, tree: &LayerTree, key: BlockKey) -> (u64, u64) {
        let view = context.stores.view(self.replica.store);
        let (mut held, mut hiding) = (Vec::new(), Vec::new());
        let mut above = view.layers(self.id, key.lineage, key.index);
        context.shared.lineages.keep_above(key, &mut above);
        for layer in std::iter::once(key.layer).chain(above) {
            let versions = view.unit_versions(self.id, BlockKey { layer, ..key });
            let mask = |has: fn(Version) -> bool| {
                (0..UNITS_PER_BLOCK).fold(0, |all, unit| all | u64::from(has(versions[unit])) << unit)
            };
            let (all, partial) = (mask(|version| version != Version::ZERO), mask(Version::is_partial));
            let hides_all = layer == key.layer || Mutation::PartialUnitHides.is_on();
            held.push((layer, all));
            hiding.push((layer, if hides_all { all } else { all & !partial }));
        }
        let unread = tree.unread_units(&hiding);
        (unread, if held == hiding { 0 } else { tree.unread_units(&held) & !unread })
    }
}
