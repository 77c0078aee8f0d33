//! Whiteouts: units that have a version but no page, so they hide the layers below and take no space.
//!
//! A trim leaves them above data of a snapshot (see `layers`). Copies, merges, moves and resync keep them.
//! Zeroes that a client wrote as data stay data, because it may rely on their space.

use xsan_formats::ids::{BlockKey, Version};
use xsan_formats::map::Durability;
use xsan_formats::units::{PAGE_SIZE, PageRange};

use super::Primary;
use crate::replication::action::RequestId;
use crate::replication::context::Context;
use crate::replication::stack::{Run, Stack};
use crate::store::{PageData, ReadPages};

impl Primary {
    /// Whether no page of the unit holds data, after the applied entries.
    /// Also true if the layer lacks the unit.
    pub fn is_whiteout(&self, context: &Context<'_>, key: BlockKey, unit: u8) -> bool {
        !self.held(context, key, PageRange::of_unit(unit)).contains(&true)
    }

    /// Whether the stack reads data in one of these pages, after the applied entries.
    pub(super) fn has_data(
        &self,
        context: &Context<'_>,
        stack: &Stack,
        key: BlockKey,
        pages: PageRange,
    ) -> bool {
        let has_data = |(layer, pages): Run| {
            layer.is_some_and(|layer| self.held(context, BlockKey { layer, ..key }, pages).contains(&true))
        };
        self.replica.runs(context, stack, key, pages).into_iter().any(has_data)
    }

    /// Writes a unit that was read in one layer to another layer. A copy upwards is for a client's write, and stays plain.
    pub(super) fn sequence_copy(
        &mut self,
        context: &mut Context<'_>,
        (from, to): (BlockKey, BlockKey),
        unit: u8,
        read: ReadPages,
    ) {
        let (bytes, checksums) = (read.buffer.freeze(), read.checksums);
        if self.is_whiteout(context, from, unit) && bytes.iter().all(|byte| *byte == 0) {
            let page = PageData { bytes: bytes.slice(0..PAGE_SIZE), checksums: checksums[..1].into() };
            return self.sequence_whiteout(context, None, (to, unit), page, Durability::OnFlush);
        }
        let (pages, data) = (PageRange::of_unit(unit), PageData { bytes, checksums });
        if to.layer < from.layer {
            self.sequence_moved(context, None, (to, pages), data, Durability::OnFlush);
        } else {
            self.sequence(context, None, to, pages, Some(data), false, Durability::OnFlush);
        }
    }

    /// Makes a unit a whiteout. Only data gives a unit a version, so `page` is written and zeroed again.
    ///
    /// A failover may keep only the first entries. So clients must not be able to read an earlier content there.
    pub(super) fn sequence_whiteout(
        &mut self,
        context: &mut Context<'_>,
        request: Option<RequestId>,
        (key, unit): (BlockKey, u8),
        page: PageData,
        durability: Durability,
    ) {
        let all = PageRange::of_unit(unit);
        let first = PageRange::new(all.first, 1);
        if self.replica.unit_version(context, key, unit) != Version::ZERO {
            self.sequence(context, None, key, all, None, false, Durability::OnFlush);
        }
        self.sequence(context, None, key, first, Some(page), false, Durability::OnFlush);
        self.sequence(context, request, key, first, None, false, durability);
    }
}
