//! Truncations: a volume that has shrunk loses the data behind its end, so that it reads zeroes there when it grows.
//!
//! The search of `deleted` finds the blocks. The truncation is a trim of the volume: its snapshots keep their data.
//! The volume may end inside a unit. That unit is read and written again, like a copy for a write.
//!
//! Invariants
//! - The volume does not grow before all primaries have searched their blocks, and the entries are on stable media.
//! - A primary that still knows the truncation takes no write behind the end.

use std::sync::Arc;

use xsan_formats::checksum::page_checksums;
use xsan_formats::ids::BlockKey;
use xsan_formats::map::Durability;
use xsan_formats::units::{BLOCK_SIZE, PAGE_SIZE, PAGES_PER_BLOCK, PAGES_PER_UNIT, PageRange, UNIT_SIZE};

use super::Primary;
use super::layers::{Copy, CopyCause, is_held};
use crate::replication::action::GroupOperation;
use crate::replication::context::{Context, ReadPurpose};
use crate::replication::lineages::{LayerTree, Truncation};
use crate::replication::stack::Stack;
use crate::store::{PageData, ReadPages};

/// Whether an operation writes behind the end of the volume that is being erased.
pub(super) fn is_behind_end(truncation: &Truncation, operation: &GroupOperation) -> bool {
    let (key, end) = match operation {
        GroupOperation::Write { key, pages, .. } => (key, usize::from(pages.end()) * PAGE_SIZE),
        GroupOperation::WriteSectors { key, offset, bytes, .. } => (key, *offset as usize + bytes.len()),
        _ => return false,
    };
    key.handle() == truncation.handle
        && u64::from(key.index.0) * BLOCK_SIZE as u64 + end as u64 > truncation.size_bytes
}

impl Primary {
    /// Erases the parts of a block that are behind the end of their volumes. Returns `false` if that has to wait.
    pub(super) fn erase_block(
        &mut self,
        context: &mut Context<'_>,
        tree: &Arc<LayerTree>,
        key: BlockKey,
        left: &mut usize,
    ) -> bool {
        for truncation in tree.truncations() {
            let kept = truncation.size_bytes.saturating_sub(u64::from(key.index.0) * BLOCK_SIZE as u64);
            let Some(view) = tree.view(truncation.handle).filter(|_| kept < BLOCK_SIZE as u64) else {
                continue;
            };
            let (kept, key) = (kept as usize, key.with_handle(truncation.handle));
            if *left == 0 || !self.is_settled(context, key) || is_held(context, view) {
                return false;
            }
            let stack = self.replica.stack(
                context,
                Arc::clone(tree),
                view,
                key,
                PageRange::new(0, PAGES_PER_BLOCK as u16),
            );
            // Whole pages of a unit that no snapshot shares need no read, so damage there does not matter.
            let last = self.holders(context, &stack, key, (kept / UNIT_SIZE) as u8).next();
            let is_direct = kept.is_multiple_of(PAGE_SIZE) && last.is_none_or(|layer| !tree.is_shared(layer));
            if !is_direct && !self.erase_last_unit(context, &stack, key, kept) {
                return false;
            }
            let first = if is_direct { kept / PAGE_SIZE } else { kept.div_ceil(UNIT_SIZE) * PAGES_PER_UNIT };
            if first < PAGES_PER_BLOCK {
                let pages = PageRange::new(first as u16, (PAGES_PER_BLOCK - first) as u16);
                if !self.erase_units(context, &stack, (key, pages), left) {
                    return false;
                }
            }
        }
        true
    }

    /// Trims pages, of which only whole units may be shared. Returns `false` if that has to wait.
    fn erase_units(
        &mut self,
        context: &mut Context<'_>,
        stack: &Stack,
        (key, pages): (BlockKey, PageRange),
        left: &mut usize,
    ) -> bool {
        if !self.has_data(context, stack, key, pages) {
            return true;
        }
        let mut replaced = Vec::new();
        let Some(parts) = self.parts_of_zeroing(context, stack, (key, pages), &mut replaced) else {
            return false;
        };
        for part in &parts {
            let to = BlockKey { layer: part.layer, ..key };
            if !self.takes_writes_of(to, part.pages) {
                return false;
            }
            if self.admit_write(context, to, part.pages, part.data.is_some()).is_err() {
                self.searches.postpone(key.lineage, context.now_ns);
                return true;
            }
        }
        *left -= 1;
        let last = parts.len() - 1;
        for (index, part) in parts.into_iter().enumerate() {
            let durability = if index == last { Durability::EveryWrite } else { Durability::OnFlush };
            self.sequence(
                context,
                None,
                BlockKey { layer: part.layer, ..key },
                part.pages,
                part.data,
                false,
                durability,
            );
        }
        for layer in replaced {
            self.check_for_unread(context, stack, BlockKey { layer, ..key });
        }
        true
    }

    /// Erases the rest of the unit in which the volume ends. Returns `false` until that is done.
    fn erase_last_unit(
        &mut self,
        context: &mut Context<'_>,
        stack: &Stack,
        key: BlockKey,
        kept: usize,
    ) -> bool {
        let (unit, bytes) = ((kept / UNIT_SIZE) as u8, kept % UNIT_SIZE);
        if self.searches.take_failed_truncation(key) {
            self.searches.postpone(key.lineage, context.now_ns);
            return true;
        }
        if bytes == 0 || self.searches.has_erased(key) {
            return true;
        }
        let Some(layer) = self.holders(context, stack, key, unit).next() else { return true };
        let job =
            self.read_job(BlockKey { layer, ..key }, PageRange::of_unit(unit), ReadPurpose::Copy { key });
        if !self.is_changing(key) && self.read_complete(context, job) {
            self.copies.push(Copy { cause: CopyCause::End(bytes), key, unit });
        }
        false
    }

    /// The last unit of a volume was read from the layer of `from`. `None`: it is in another layer now.
    pub(super) fn finish_truncation(
        &mut self,
        context: &mut Context<'_>,
        stack: &Stack,
        (key, from): (BlockKey, BlockKey),
        (unit, bytes): (u8, usize),
        read: Option<ReadPages>,
    ) {
        let end = u64::from(key.index.0) * BLOCK_SIZE as u64 + (usize::from(unit) * UNIT_SIZE + bytes) as u64;
        let is_wanted =
            stack.tree.truncations().iter().any(|one| (one.handle, one.size_bytes) == (key.handle(), end));
        let Some(mut read) = read.filter(|_| is_wanted && !is_held(context, stack.view)) else { return };
        if read.buffer[bytes..].iter().all(|byte| *byte == 0) {
            self.searches.on_erased(key);
            return;
        }
        let layer = if stack.tree.is_shared(from.layer) { stack.view.top } else { from.layer };
        let (to, pages) = (BlockKey { layer, ..key }, PageRange::of_unit(unit));
        if self.is_pushing(to, pages) || self.admit_write(context, to, pages, true).is_err() {
            self.searches.on_truncation_failed(key);
            return;
        }
        read.buffer[bytes..].fill(0);
        let data = PageData { checksums: page_checksums(&read.buffer), bytes: read.buffer.freeze() };
        // The search reads the unit again, and then finds the zeroes.
        self.sequence(context, None, to, pages, Some(data), false, Durability::EveryWrite);
        self.check_for_unread(context, stack, from);
    }
}
