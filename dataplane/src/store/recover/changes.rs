//! Applies the change log to the recovered blocks.
//!
//! The log is read from the checkpoint's tail to the first invalid chunk.
//! The last chunks may be torn: they belong to a destage cycle that did not end, and the journal has their data.
//! A chunk that the checkpoint counts must be there. Otherwise the store is damaged.

use std::hint::black_box;

use xsan_formats::disk::block_record::SLOT_SIZE;
use xsan_formats::disk::changes::{self, BlockChange, CHUNK_BYTES_MAX, ChunkHeader};
use xsan_formats::disk::checkpoint::ChangeLogMark;
use xsan_formats::units::PAGE_SIZE;

use super::{OpenError, Recovery, read_again};
use crate::disk::buffers::BufferMut;
use crate::store::index::IN_LOG;

/// Position in the chain of chunks.
struct Chain {
    end: u64,
    session: u64,
    is_first: bool,
    /// The start of the ring's next lap, and the `previous_end` of a chunk there. One read of it serves a whole lap.
    next_lap: Option<(u64, Option<u64>)>,
}

impl Recovery<'_> {
    pub(super) fn load_changes(&mut self) -> Result<(), OpenError> {
        let Some(mark) = self.checkpoint.change_log else { return Ok(()) };
        let mut buffer = self.devices.buffer(CHUNK_BYTES_MAX)?;
        let mut chain = Chain { end: mark.tail, session: 0, is_first: true, next_lap: None };
        while let Some((header, changes)) = self.next_chunk(mark, &mut chain, &mut buffer) {
            self.index.prefetch(&changes);
            changes
                .iter()
                .for_each(|change| _ = black_box(self.slot_cycles.get(change.slot as usize).copied()));
            for change in &changes {
                self.load_change(&header, change);
            }
            let end = header.position + u64::from(header.bytes);
            chain = Chain { end, session: header.session, is_first: false, ..chain };
        }
        self.changes_end = chain.end;
        if chain.end < mark.head {
            let (store, end, expected) = (self.superblock.store, chain.end, mark.head);
            tracing::error!(%store, end, expected, "changes of block records are missing");
            self.damaged = true;
            self.changes_end = mark.head;
        }
        Ok(())
    }

    /// Cycle of the oldest chunk. `u64::MAX` if the log is empty.
    pub(super) fn oldest_cycle_in_log(&self) -> Result<u64, OpenError> {
        let Some(mark) = self.checkpoint.change_log else { return Ok(u64::MAX) };
        let mut buffer = self.devices.buffer(CHUNK_BYTES_MAX)?;
        let mut chain = Chain { end: mark.tail, session: 0, is_first: true, next_lap: None };
        Ok(self.next_chunk(mark, &mut chain, &mut buffer).map_or(u64::MAX, |(header, _)| header.cycle))
    }

    /// Reads the next chunk of the chain. It starts at the end of the last one, or at the ring's next lap.
    fn next_chunk(
        &self,
        mark: ChangeLogMark,
        chain: &mut Chain,
        buffer: &mut BufferMut,
    ) -> Option<(ChunkHeader, Vec<BlockChange>)> {
        let lap = chain.end.next_multiple_of(u64::from(mark.slots) * SLOT_SIZE as u64);
        if chain.next_lap.is_none_or(|(known, _)| known != lap) {
            chain.next_lap =
                Some((lap, self.read_chunk(mark, lap, buffer).map(|(header, _)| header.previous_end)));
        }
        let read = |position: u64, buffer: &mut BufferMut| {
            let (header, changes) = self.read_chunk(mark, position, buffer)?;
            let follows = header.previous_end == chain.end || chain.is_first && position == chain.end;
            let in_order = (chain.session..=self.checkpoint.session).contains(&header.session);
            (follows && in_order).then_some((header, changes))
        };
        let here = read(chain.end, buffer);
        let jumped = if lap == chain.end || chain.next_lap != Some((lap, Some(chain.end))) {
            None
        } else {
            read(lap, buffer)
        };
        // A jump over the ring's end overwrites nothing there, so an old chunk may remain.
        [here, jumped].into_iter().flatten().max_by_key(|(header, _)| header.session)
    }

    fn read_chunk(
        &self,
        mark: ChangeLogMark,
        position: u64,
        buffer: &mut BufferMut,
    ) -> Option<(ChunkHeader, Vec<BlockChange>)> {
        let ring_bytes = u64::from(mark.slots) * SLOT_SIZE as u64;
        let offset = self.layout.change_log_offset(mark.slots, position);
        read_again(self.devices.capacity, offset, &mut buffer[..PAGE_SIZE]).ok()?;
        let header = ChunkHeader::peek(&buffer[..PAGE_SIZE]).ok()?;
        let bytes = header.bytes as usize;
        let fits = position % ring_bytes + bytes as u64 <= ring_bytes
            && position + bytes as u64 - mark.tail <= ring_bytes;
        if header.store != self.superblock.store || header.position != position || !fits {
            return None;
        }
        read_again(self.devices.capacity, offset, &mut buffer[..bytes]).ok()?;
        changes::decode(&buffer[..bytes]).ok()
    }

    fn load_change(&mut self, header: &ChunkHeader, change: &BlockChange) {
        let slot = change.slot as usize;
        if self.slot_cycles.get(slot).is_some_and(|cycle| header.cycle < *cycle) {
            // The slot has a newer record.
            return;
        }
        self.check_cycle(header.cycle);
        self.newest_record = self.newest_record.max(change.entry_position).max(change.push_position);
        let group = self.groups.entry(change.group).or_default();
        if header.cycle > self.checkpoint.number && change.acked.seq > group.applied.seq {
            (group.applied, group.last, group.acknowledged) = (change.acked, change.acked, change.acked.seq);
        }
        if change.slot == IN_LOG {
            return self.load_small(header, change);
        }
        let fits = match self.index.get(change.group, change.key) {
            Some(block) => block.slot == change.slot,
            None => slot < self.slot_cycles.len() && self.take_slot(change.slot),
        };
        if fits {
            self.index.insert_recovered_change(change, header.position);
        } else {
            let store = self.superblock.store;
            tracing::error!(%store, slot, "a change of a block record contradicts another record");
            self.damaged = true;
        }
    }

    /// Takes the complete state of a small block, unless the block has moved to a slot since.
    fn load_small(&mut self, header: &ChunkHeader, change: &BlockChange) {
        let name = (change.group, change.key);
        if self.index.get(change.group, change.key).is_some_and(|block| block.slot != IN_LOG) {
            return self.index.set_stale(change.group, change.key, header.position);
        }
        let mut is_deleted = false;
        for &(slot, _) in
            self.deleted.get(&name).into_iter().flatten().filter(|(_, cycle)| header.cycle < *cycle)
        {
            // The slot shows that the block was deleted. The slot stays reserved while the log has this older state.
            self.held_slots.retain(|(held, _)| *held != slot);
            self.held_slots.push((slot, header.position + 1));
            self.slots.take(slot);
            is_deleted = true;
        }
        if !is_deleted {
            self.index.insert_recovered_small(change, header.position);
        }
    }

    /// Gives a free slot to a block that has no whole record yet.
    ///
    /// `load_small` reserves the slot of every later deletion. The running store has reserved at most the first one,
    /// and may have given the others away.
    fn take_slot(&mut self, slot: u32) -> bool {
        let held = self.held_slots.iter().position(|(held, _)| *held == slot);
        held.map(|index| self.held_slots.swap_remove(index)).is_some() || self.slots.take(slot)
    }
}
