//! Moves: blocks of this group are copied to another pool, one at a time, while clients use their volumes.
//!
//! `xsan_formats::map::Move` explains the stages. The search of `deleted` finds the blocks.
//! `block_move` keeps the state of an attempt.
//!
//! 1. The new group removes everything that an earlier attempt left there.
//! 2. All layers are copied. Each part is answered once it is on stable media, because this group frees its data.
//! 3. Writes to the block wait, and the units that have changed since are copied again.
//! 4. An entry of this group marks the block as moved. From then on, its requests are answered with `Moved`.
//! 5. The space of the block is freed, that of the mark last.
//!
//! A block without data counts as moved, so no client ever adds one here.
//! If the block is in one layer only, a single entry both frees it and marks it. That works in a full store too.
//!
//! If only a clone leaves its family, just the layers that it reads count. Its blocks always get a mark, and are not freed.
//! Its layers and marks are deleted at the end of the move.
//!
//! An attempt that fails removes its parts again. So attempts that wait for room hold none.
//!
//! Invariants
//! - Only one of the two groups carries out requests for a block.
//! - The new group accepts copies only from the present primary of this group.
//! - The new group accepts a part only if all its members have recently reported enough room.
//!   It accepts a new block only if they have packed enough of the earlier ones.
//! - While a lineage moves, clients' zeroes leave the versions of units, so a block with data stays one.

use xsan_formats::checksum;
use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, Layer, Lineage, Seq, Version};
use xsan_formats::map::{Durability, MOVED, Room};
use xsan_formats::mutation::Mutation;
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_BLOCK, PageRange, UNITS_PER_BLOCK};

use super::Primary;
use super::block_move::{BlockMove, Parts, Pass, Versions};
use super::flush_queue::FlushWait;
use super::requests::Waiting;
use crate::disk::buffers::Claim;
use crate::replication::action::{Action, GroupOperation, Request};
use crate::replication::context::{Context, ReadPurpose};
use crate::replication::lineages::LayerTree;
use crate::replication::pace::Work;
use crate::store::{CopyReserve, PageData, ReadPages, StoreError};

/// Blocks that one shard moves at the same time.
const BLOCKS_MAX: usize = 4;
/// Units of one part.
const PART_UNITS: u16 = 4;
/// Wait after a failed attempt.
const RETRY_NS: u64 = 1_000_000_000;
/// Wait after an attempt has met lost cold data. Only a write or trim of a client changes that.
const RETRY_LOST_NS: u64 = 60_000_000_000;
/// After a store had no room, the shard moves one block at a time for this long.
const CAREFUL_NS: u64 = 10_000_000_000;

/// All pages of a block.
const BLOCK: PageRange = PageRange { first: 0, count: PAGES_PER_BLOCK as u16 };

/// The same block in all layers.
fn block_of(key: BlockKey) -> BlockKey {
    BlockKey { layer: Layer(0), ..key }
}

impl Primary {
    /// Whether writes to the block have to wait, because the last changes of it are being copied.
    pub(super) fn is_moving(&self, key: BlockKey) -> bool {
        self.moves.locks(block_of(key)) && !Mutation::MoveUnlocked.is_on()
    }

    /// The layers that may have the block, without the mark.
    pub(super) fn layers_of(&self, context: &Context<'_>, key: BlockKey) -> Vec<Layer> {
        let mut layers = context.stores.view(self.replica.store).layers(self.id, key.lineage, key.index);
        let unseen = self.replica.unseen(context.shared.turn);
        layers
            .extend(unseen.filter(|entry| block_of(entry.key) == block_of(key)).map(|entry| entry.key.layer));
        layers.push(Layer(0));
        layers.retain(|layer| *layer != MOVED);
        layers.sort_unstable();
        layers.dedup();
        layers
    }

    /// The units of a block in one layer that have data or hide some, after the entries up to `through`.
    fn units_after(&self, context: &Context<'_>, key: BlockKey, through: Seq) -> u64 {
        let versions = self.replica.unit_versions_after(context, key, through);
        let held = versions.iter().enumerate().filter(|(_, version)| **version != Version::ZERO);
        held.fold(0, |all, (unit, _)| all | 1 << unit)
    }

    /// Whether the new group carries out the requests for a block. `None`: that is not known yet.
    pub(super) fn has_moved(
        &mut self,
        context: &mut Context<'_>,
        tree: &LayerTree,
        key: BlockKey,
    ) -> Option<bool> {
        let acked = self.replica.acked;
        let mark = BlockKey { layer: tree.marks(), ..key };
        let is_marked = |through| self.replica.unit_version_after(context, mark, 0, through) != Version::ZERO;
        match (is_marked(acked), is_marked(self.replica.last.seq)) {
            (true, _) => return Some(true),
            (false, true) => return None,
            (false, false) => {}
        }
        let mut layers = self.layers_of(context, key);
        layers.retain(|layer| tree.moves_layer(*layer));
        let has_data = |through| {
            layers
                .iter()
                .any(|layer| self.units_after(context, BlockKey { layer: *layer, ..key }, through) != 0)
        };
        match (has_data(acked), has_data(self.replica.last.seq)) {
            (true, true) => return Some(false),
            (false, false) => {}
            // Entries from before the move are about to fill or empty the block.
            _ => return None,
        }
        // A rollback has deleted the only layer with data. The attempt may still remove the block from the new group.
        if tree.moves_part() && self.moves.block().is_some_and(|moving| moving.key() == block_of(key)) {
            return None;
        }
        // A power loss of all members could bring back data that was trimmed before the move.
        let to = context.shared.lineages.moves_to(key.lineage).expect("the lineage moves");
        let Some(barrier) = self.moves.barrier(to) else {
            if self.write_barrier(context, key.lineage) {
                self.moves.on_barrier(to, self.replica.last.seq);
            }
            return None;
        };
        (acked >= barrier).then_some(true)
    }

    /// Moves a block of a lineage that moves, or frees it if it has moved. Returns whether the search can go on.
    ///
    /// While the move is turning, the block stays, and only its remains in the new pool are removed.
    pub(super) fn move_block(
        &mut self,
        context: &mut Context<'_>,
        tree: &LayerTree,
        key: BlockKey,
        left: &mut usize,
    ) -> bool {
        if !self.is_settled(context, key) {
            return false;
        }
        let (through, is_turning) = (self.replica.applied, tree.is_turning());
        let held: Vec<(Layer, u64)> = self
            .layers_of(context, key)
            .into_iter()
            .map(|layer| (layer, self.units_after(context, BlockKey { layer, ..key }, through)))
            .filter(|(layer, units)| *units != 0 && tree.moves_layer(*layer))
            .collect();
        let mark = BlockKey { layer: tree.marks(), ..key };
        if self.replica.unit_version(context, mark, 0) != Version::ZERO {
            if tree.moves_part() {
                return true;
            }
            let layers = held.iter().map(|(layer, _)| *layer).chain([MOVED]);
            return layers
                .into_iter()
                .all(|layer| self.zero_unread(context, BlockKey { layer, ..key }, BLOCK, left));
        }
        let is_cleared = self.searches.has_cleared(block_of(key)) || Mutation::MoveTurnedUncleared.is_on();
        // The new group may be one whose blocks are refused. The move goes on once the loss is accepted.
        let is_stopped = context
            .shared
            .lineages
            .map()
            .volumes
            .of_lineage(key.lineage)
            .any(|volume| volume.has_lost_blocks);
        if held.is_empty() || is_turning && is_cleared && self.moves.block().is_none() {
            return true;
        }
        if is_stopped || self.moves.is_delayed(key.lineage, context.now_ns) {
            self.searches.postpone(key.lineage, context.now_ns);
            return true;
        }
        if self.moves.block().is_none() {
            self.start_move(context, key, if is_turning { Pass::Removal } else { Pass::First });
        }
        false
    }

    /// The move of a lineage was reversed. Requests that wait were routed for the earlier direction.
    pub fn on_move_turned(&mut self, context: &mut Context<'_>, lineage: Lineage) {
        self.waiting.retain(|waiting| {
            let is_concerned = waiting.request.operation.key().is_some_and(|key| key.lineage == lineage);
            if is_concerned {
                context.complete(waiting.request.id, Err(Code::StaleEpoch));
            }
            !is_concerned
        });
    }

    /// Whether a client's write to the block has begun and has no entry yet.
    pub(super) fn is_changing(&self, key: BlockKey) -> bool {
        let block = block_of(key);
        self.copies.iter().any(|copy| block_of(copy.key) == block)
            || self.partial_writes.iter().any(|lock| block_of(lock.key) == block)
    }

    /// Whether the store shows all entries of the block.
    pub(super) fn is_settled(&self, context: &Context<'_>, key: BlockKey) -> bool {
        self.replica.is_view_fresh(context.shared.turn)
            && self.replica.newest_unacked_of_block(key, BLOCK).is_none()
            && self.replica.applied >= self.replica.acked
    }

    /// The parts of a block that differ from `copied`, and the present versions of its units.
    fn parts_to_copy(&self, context: &Context<'_>, key: BlockKey, copied: &Versions) -> (Parts, Versions) {
        let Some(tree) = context.shared.lineages.get(key.lineage) else { return Default::default() };
        let (mut parts, mut versions, mut below) = (Parts::new(), Versions::new(), 0u64);
        let is_left =
            |layer| Mutation::SharedLayersLeft.is_on() && tree.moves_part() && tree.is_shared(layer);
        let is_copied =
            |layer: &Layer| tree.has_layer(*layer) && tree.moves_layer(*layer) && !is_left(*layer);
        // A clone leaves behind what only its family reads. So a write also frees its copy from a lost page there.
        let to = context.shared.lineages.moves_to(key.lineage).filter(|_| tree.moves_part());
        let readers = to.and_then(|to| context.shared.lineages.get(to));
        for layer in self.layers_of(context, key).into_iter().filter(is_copied) {
            let key = BlockKey { layer, ..key };
            // The partial units of a clone are copied whole, so they hide the units below them.
            let (unread, shadowed) =
                readers.map_or((0, 0), |readers| self.unread_units(context, readers, key));
            let present = self.replica.unit_versions_after(context, key, self.replica.applied);
            let before = copied.get(&layer).copied().unwrap_or([Version::ZERO; UNITS_PER_BLOCK]);
            for unit in (0..UNITS_PER_BLOCK).filter(|unit| present[*unit] != before[*unit]) {
                let pages = PageRange::of_unit(unit as u8);
                let is_whiteout = self.reads_no_data(context, key, unit as u8);
                // A whiteout is needed only where it replaces or hides another one.
                let is_needed = !is_whiteout || before[unit] != Version::ZERO || below & 1 << unit != 0;
                match parts.last_mut() {
                    _ if !is_needed || (unread | shadowed) & 1 << unit != 0 => {}
                    _ if is_whiteout => parts.push((layer, PageRange::new(pages.first, 1))),
                    Some((last, run))
                        if *last == layer
                            && run.end() == pages.first
                            && run.count < PART_UNITS * pages.count
                            && [run.first_unit(), unit as u8]
                                .iter()
                                .all(|unit| self.absent_in_move(context, key, *unit) == 0) =>
                    {
                        run.count += pages.count;
                    }
                    _ => parts.push((layer, pages)),
                }
            }
            below |= present.iter().enumerate().fold(0, |all, (unit, version)| {
                if *version == Version::ZERO { all } else { all | 1 << unit }
            });
            versions.insert(layer, present);
        }
        (parts, versions)
    }

    fn start_move(&mut self, context: &mut Context<'_>, key: BlockKey, pass: Pass) {
        let block = block_of(key);
        let Some(to) = context.shared.lineages.moves_to(key.lineage) else { return };
        // Several half copies could take the room that one whole copy needs.
        let is_careful = context.room(self.replica.store) != Room::Free
            || context.shared.move_refused_ns.is_some_and(|at_ns| context.now_ns < at_ns + CAREFUL_NS);
        let blocks_max = if is_careful && pass == Pass::First { 1 } else { BLOCKS_MAX };
        if context.shared.moving.len() >= blocks_max || !self.is_active() || !self.serves() {
            return;
        }
        let (left, copied) = match pass {
            Pass::Removal => Default::default(),
            _ => self.parts_to_copy(context, block, &Versions::new()),
        };
        // Later parts do not wait for the pace, because clients may wait for them.
        let bytes = left.iter().map(|(_, pages)| pages.bytes()).sum();
        if pass == Pass::First && !context.shared.pace.grant(context.now_ns, Work::Rebuild, bytes) {
            return;
        }
        let token = context.shared.fresh_token();
        context.shared.moving.insert(self.id);
        self.moves.begin(BlockMove::new(block, to, token, pass, (left, copied), context.now_ns));
        self.place(context, (Layer(0), BLOCK), None);
    }

    /// Sends a part of the block to the new group. Without data, the group removes the whole block.
    fn place(&self, context: &mut Context<'_>, (layer, pages): (Layer, PageRange), data: Option<PageData>) {
        let moving = self.moves.block().expect("the caller has checked that");
        let (key, unit) = (moving.target(layer), pages.first_unit());
        let is_unit = data.is_some() && pages == PageRange::of_unit(unit);
        let absent =
            if is_unit { self.absent_in_move(context, BlockKey { layer, ..moving.key() }, unit) } else { 0 };
        let operation = GroupOperation::Place { key, pages, data, source_epoch: self.epoch, absent };
        context.out.push(Action::Place { group: self.id, token: moving.token(), operation });
    }

    /// Continues the copy of a block as far as buffers allow.
    pub(super) fn continue_move(&mut self, context: &mut Context<'_>) {
        let Some(moving) = self.moves.block() else { return };
        if let Some(marked) = moving.marked() {
            if self.replica.applied >= marked && self.replica.is_view_fresh(context.shared.turn) {
                self.end_move(context);
            }
            return;
        }
        let token = moving.token();
        while let Some((key, pages)) = self.moves.block().and_then(BlockMove::next_part) {
            let job = self.read_job(key, pages, ReadPurpose::Move { token });
            // The single page of a whiteout is only a mark.
            let is_alone = pages.count == 1 || Mutation::PartialMovedAlone.is_on();
            let reads = if is_alone {
                context.read(self.replica.store, job)
            } else {
                self.read_complete(context, job)
            };
            if !reads {
                break;
            }
            self.moves.block_mut().expect("it has the part").on_part_started();
        }
        match self.moves.block().and_then(BlockMove::outcome) {
            Some(Ok(())) => self.next_pass(context),
            Some(Err(code)) => self.fail_move(context, code),
            None => {}
        }
    }

    /// Everything that was to be copied is in the new group.
    fn next_pass(&mut self, context: &mut Context<'_>) {
        let Some(moving) = self.moves.block() else { return };
        let key = moving.key();
        match moving.pass() {
            Pass::First => {
                self.moves.block_mut().expect("it was found above").lock();
                context.shared.deferred.insert(self.id);
            }
            Pass::Locked if self.is_changing(key) || !self.is_settled(context, key) => {}
            Pass::Locked => {
                let (changed, _) = self.parts_to_copy(context, key, moving.copied());
                let is_done = changed.is_empty();
                self.moves.block_mut().expect("it was found above").begin_last_pass(changed);
                if is_done { self.mark_moved(context) } else { self.continue_move(context) }
            }
            Pass::Last => self.mark_moved(context),
            Pass::Removal => {
                self.searches.on_cleared(key);
                self.end_move(context);
            }
        }
    }

    /// Writes the entry from which on the new group carries out the requests for the block.
    fn mark_moved(&mut self, context: &mut Context<'_>) {
        let moving = self.moves.block().expect("the caller has checked that");
        let key = moving.key();
        // The volume may have been deleted, and another one of its family may move by now.
        let is_meant = context.shared.lineages.moves_to(key.lineage) == Some(moving.target(Layer(0)).lineage);
        let tree = context.shared.lineages.get(key.lineage).filter(|tree| is_meant && !tree.is_turning());
        let Some((marks, moves_part)) = tree.map(|tree| (tree.marks(), tree.moves_part())) else {
            return self.fail_move(context, Code::Fenced);
        };
        let through = self.replica.last.seq;
        let has_block =
            |layer: &Layer| self.units_after(context, BlockKey { layer: *layer, ..key }, through) != 0;
        let layers: Vec<Layer> = self.layers_of(context, key).into_iter().filter(has_block).collect();
        let (key, pages, has_data) = match layers[..] {
            [layer] if !moves_part => (BlockKey { layer, ..key }, BLOCK, false),
            _ => (BlockKey { layer: marks, ..key }, PageRange::new(0, 1), true),
        };
        // A full store needs the mark to get free space. So it may use the reserve: a group has few marks at once.
        // The marks of a clone stay until its move ends, so they leave the last room to clients.
        let reserve = if moves_part { CopyReserve::Small } else { CopyReserve::Least };
        let view = context.stores.view(self.replica.store);
        if has_data && view.admit_copy(self.id, key, 0, reserve).is_err() {
            return self.fail_move(context, Code::StorageFull);
        }
        if !self.is_active() || !self.serves() || view.admit(0).is_err() || self.is_pushing(key, pages) {
            return;
        }
        let mut data = None;
        if has_data {
            let Some(mut page) = context.shared.pool.alloc_for(Claim::Request, PAGE_SIZE) else { return };
            page.fill(0);
            data = Some(PageData { bytes: page.freeze(), checksums: [checksum::ZERO_PAGE].into() });
        }
        self.sequence(context, None, key, pages, data, false, Durability::EveryWrite);
        self.moves.block_mut().expect("it was found above").on_marked(self.replica.last.seq);
    }

    /// Removes the parts of an attempt, and then ends it. The search begins another one later.
    fn fail_move(&mut self, context: &mut Context<'_>, code: Code) {
        let Some(moving) = self.moves.block_mut() else { return };
        if moving.pass() != Pass::Removal && !Mutation::MoveTurnedUncleared.is_on() {
            moving.begin_removal(code);
            context.shared.deferred.insert(self.id);
            return self.place(context, (Layer(0), BLOCK), None);
        }
        let mut wait_ns = if code == Code::FragmentsLost { RETRY_LOST_NS } else { RETRY_NS };
        if code == Code::StorageFull {
            // Attempts that took each other's room must not begin together again.
            wait_ns += moving.token() % 16 * RETRY_NS / 4;
            context.shared.move_refused_ns = Some(context.now_ns);
        }
        let lineage = moving.key().lineage;
        self.moves.delay(lineage, context.now_ns + wait_ns);
        self.end_move(context);
    }

    /// Ends an attempt, whatever its result. Requests that waited for it continue.
    pub(super) fn end_move(&mut self, context: &mut Context<'_>) {
        if self.moves.end() {
            context.shared.moving.remove(&self.id);
            context.shared.deferred.insert(self.id);
        }
    }

    /// A part of the block was read.
    pub(super) fn finish_move_read(
        &mut self,
        context: &mut Context<'_>,
        (layer, pages): (Layer, PageRange),
        token: u64,
        read: ReadPages,
    ) {
        if self.moves.block().is_some_and(|moving| moving.token() == token) {
            let data = PageData { bytes: read.buffer.freeze(), checksums: read.checksums };
            self.place(context, (layer, pages), Some(data));
        }
    }

    /// The new group has carried out a part, or it never will.
    pub fn on_placed(&mut self, context: &mut Context<'_>, token: u64, result: Result<(), Code>) {
        let Some(moving) = self.moves.block_mut().filter(|moving| moving.token() == token) else { return };
        moving.on_part_ended(result);
        self.continue_move(context);
        self.on_progress(context);
    }

    /// Checks whether the stores of all members have room for a part of a moving block.
    fn admit_place(
        &mut self,
        context: &mut Context<'_>,
        key: BlockKey,
        pages: PageRange,
        has_data: bool,
    ) -> Result<(), Code> {
        let lineages = &context.shared.lineages;
        let needed = lineages.fill_limit_percent().and_then(|_| lineages.room_needed(key.lineage));
        let Some(needed) = needed.filter(|_| !Mutation::MoveFillIgnored.is_on()) else {
            return self.admit_write(context, key, pages, has_data);
        };
        // The removal comes first, so the members have answered when the data arrives.
        let least = self.least_room(context);
        let view = context.stores.view(self.replica.store);
        if !has_data {
            return view.admit(0).map_err(|error| error.code());
        }
        if least.ok_or(Code::Busy)? > needed {
            return Err(Code::StorageFull);
        }
        // Only the first part waits. So a block arrives whole, and clients do not wait behind its last changes.
        if self.waits_for_packing(context, key.lineage)
            && self.units_after(context, key, self.replica.last.seq) == 0
        {
            return Err(Code::Busy);
        }
        match view.admit_write(self.id, key, pages) {
            // A full store gets free space only by such a move, so the move may use a part of the reserve.
            Err(StoreError::Full) if needed == Room::Scarce => Ok(()),
            admitted => admitted.map_err(|error| error.code()),
        }
    }

    /// Carries out a part of a block that moves to this group.
    pub(super) fn start_place(&mut self, context: &mut Context<'_>, waiting: Waiting) {
        let Request { id, durability, operation, .. } = waiting.request;
        let GroupOperation::Place { key, pages, data, absent, .. } = operation else {
            unreachable!("the caller passes only these")
        };
        let durability = if Mutation::MoveUnflushed.is_on() { Durability::OnFlush } else { durability };
        if let Err(code) = self.admit_place(context, key, pages, data.is_some()) {
            return context.complete(id, Err(code));
        }
        let stays_partial = absent != 0
            && context.stores.view(self.replica.store).interleaves(key)
            && self.replica.unit_version(context, key, pages.first_unit()) == Version::ZERO;
        match data {
            // Until the stores have interleaved it, the unit takes the room of a whole one.
            Some(_) if stays_partial && self.is_packing_behind(context) => {
                return context.complete(id, Err(Code::Busy));
            }
            Some(data) if stays_partial => {
                return self.sequence_partial(context, id, (key, pages), (data, absent), durability);
            }
            Some(page) if pages.count == 1 => {
                return self.sequence_whiteout(
                    context,
                    Some(id),
                    (key, pages.first_unit()),
                    page,
                    durability,
                );
            }
            Some(data) => return self.sequence_moved(context, Some(id), (key, pages), data, durability),
            None => {}
        }
        let layers = self.layers_of(context, key);
        if layers.iter().any(|layer| self.is_pushing(BlockKey { layer: *layer, ..key }, BLOCK)) {
            return context.complete(id, Err(Code::Busy));
        }
        for layer in layers {
            let key = BlockKey { layer, ..key };
            if self.units_after(context, key, self.replica.last.seq) != 0 {
                self.sequence(context, None, key, BLOCK, None, false, durability);
            }
        }
        // Removals by an earlier attempt must be on stable media, too.
        let through = Some(self.replica.last.seq);
        self.flushes.push(FlushWait { request: id, through, started_ns: context.now_ns });
        context.shared.ticking.insert(self.id);
        self.continue_flushes(context);
    }
}
