//! Replays the journal, from the checkpoint's tail to the first invalid batch.
//!
//! # Torn or damaged
//!
//! Usually the first invalid batch is the torn end of the journal, which was never flushed.
//! The journal is damaged if there is evidence that this batch was flushed:
//! - A later batch or the checkpoint has a flushed mark above the end.
//! - A block record names a journal position after the end.
//! - A batch belongs to a session whose checkpoints are lost.
//!
//! A batch may also be missing that was written but never flushed.
//! Replay knows this from a later batch, or because the end cannot be read.
//! Only a power loss explains it, so the store reports `lost_end`.
//!
//! A damaged page in the middle of the journal also ends the replay.
//! So `destage` never leaves damaged pages there for long.
//!
//! # Invariants
//!
//! - Batches of this session start at or above `session_start`, which is stable before the first of them.
//!   So replay refuses remainders of older sessions above it.
//! - No pass over the batches goes past the end of the previous pass.
//!   A read that failed in one pass may succeed in the next.
//!
//! Source: Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST '18.

use std::cell::RefCell;

use xsan_formats::checksum::Checksums;
use xsan_formats::disk::journal::{self, BatchHead, BatchHeader, Descriptor, HEAD_BYTES_MAX, Kind};
use xsan_formats::ids::{GroupId, Seq};
use xsan_formats::mutation::Mutation;
use xsan_formats::units::{PAGE_SIZE, UNIT_SIZE};

use super::{OpenError, READ_BYTES, Recovery, read_again, read_around};
use crate::disk::buffers::{Buffer, BufferMut, BufferPool};
use crate::store::engine::mismatches;
use crate::store::group::Pending;
use crate::store::index::Change;
use crate::store::relog::pages_to_relog;
use crate::store::reserve::{Reservation, SpaceNeeded};

/// Bytes after the end of the journal that are searched for later valid batches.
const LOOK_AHEAD_BYTES: u64 = 64 << 20;

/// State of a pass over the chain of batches.
struct Chain {
    end: u64,
    limit: u64,
    session: u64,
    first: bool,
    /// Start of the ring's next lap, and the `previous_end` of the batch there.
    next_lap: (u64, Option<u64>),
}

/// A finished relog of a group. Its copies lie between `start` and `end` and cover the entries above `after`.
pub(super) struct FinishedRelog {
    after: Seq,
    start: u64,
    end: u64,
}

/// Highest marks in the batches after the end of the replay.
#[derive(Default)]
struct MarksAhead {
    flushed: u64,
    durable: u64,
}

thread_local! {
    /// Memory for the data of replayed entries. Pending entries would otherwise hold the shard's buffers.
    ///
    /// The arenas are never unmapped. Only used pages take memory, and later openings reuse them.
    static REPLAY_ARENAS: RefCell<Vec<&'static BufferPool>> = const { RefCell::new(Vec::new()) };
}

pub(super) fn replay_buffer(bytes: usize) -> BufferMut {
    const ARENA_BYTES: usize = 64 << 20;
    REPLAY_ARENAS.with_borrow_mut(|arenas| {
        if let Some(buffer) = arenas.iter().find_map(|arena| arena.alloc(bytes)) {
            return buffer;
        }
        let arena = BufferPool::anonymous(ARENA_BYTES);
        arenas.push(arena);
        arena.alloc(bytes).expect("a fresh arena has slots of every class")
    })
}

impl Recovery<'_> {
    /// Reads batches from the checkpoint's tail on, and applies the acknowledged entries.
    pub(super) fn replay(&mut self) -> Result<(), OpenError> {
        let mut head = self.devices.buffer(HEAD_BYTES_MAX)?;
        let mut chain = self.chain(u64::MAX);
        self.index.begin_replay();
        // The first pass finds resets and relogs, because they decide which earlier records are valid.
        while let Some(batch) = self.next_head(&mut chain, &mut head) {
            self.flushed = self.flushed.max(batch.header.flushed);
            for (number, descriptor) in batch.descriptors.iter().enumerate() {
                let (group, position) = (descriptor.group, batch.header.position + number as u64);
                match descriptor.kind {
                    Kind::Reset => self.resets.entry(group).or_default().push((position, descriptor.acked)),
                    Kind::Relogged => {
                        let relog =
                            FinishedRelog { after: descriptor.acked, start: descriptor.start, end: position };
                        self.relogs.entry(group).or_default().push(relog);
                    }
                    _ => {}
                }
            }
        }
        // A batch that the first pass could not read may be readable now.
        // Replay stops there, because the resets and relogs in that batch are unknown.
        let mut limit = chain.end;
        let is_known_whole = !self.relogs.is_empty();
        if is_known_whole {
            limit = self.whole_end(limit, &mut head);
            self.relogs.values_mut().for_each(|relogs| relogs.retain(|relog| relog.end < limit));
        }
        let mut chain = self.chain(limit);
        while let Some(batch) = self.next_head(&mut chain, &mut head) {
            let Some(data) = self.read_data(&batch) else { break };
            self.replay_batch(&batch, &data);
            self.end = chain.end;
        }
        if is_known_whole && self.end < limit {
            tracing::error!(store = %self.superblock.store, end = self.end, "a part of the journal became unreadable during replay");
            self.damaged = true;
        }
        self.seen_end = self.seen_end.max(chain.end);
        Ok(())
    }

    /// Starts a pass over the batches up to `limit`.
    fn chain(&self, limit: u64) -> Chain {
        Chain { end: self.checkpoint.tail, limit, session: 0, first: true, next_lap: (u64::MAX, None) }
    }

    /// Returns the end of the replay: the first batch with invalid data, or the end of the last batch.
    fn whole_end(&self, limit: u64, head: &mut BufferMut) -> u64 {
        let mut chain = self.chain(limit);
        let mut end = chain.end;
        while let Some(batch) = self.next_head(&mut chain, head)
            && self.read_data(&batch).is_some()
        {
            end = chain.end;
        }
        end
    }

    /// Reads the head of the next batch in the chain.
    fn next_head(&self, chain: &mut Chain, buffer: &mut BufferMut) -> Option<BatchHead> {
        if chain.end >= chain.limit {
            return None;
        }
        let lap = chain.end.next_multiple_of(self.layout.journal.bytes);
        if chain.next_lap.0 != lap {
            chain.next_lap = (lap, self.read_head(lap, buffer).map(|batch| batch.header.previous_end));
        }
        let here = self.read_head(chain.end, buffer);
        let jumped = (chain.next_lap.1 == Some(chain.end)).then(|| self.read_head(lap, buffer)).flatten();
        // A jump over the ring's end overwrites nothing there, so an old batch may remain at that position.
        let follow = [here, jumped].into_iter().flatten().filter(|batch| self.follows(&batch.header, chain));
        let batch = follow.max_by_key(|batch| batch.header.session)?;
        let BatchHeader { position, session, .. } = batch.header;
        (chain.end, chain.session) = (position + batch.header.batch_bytes() as u64, session);
        chain.first = false;
        Some(batch)
    }

    /// Whether the batch may be the next one in the chain.
    fn follows(&self, batch: &BatchHeader, chain: &Chain) -> bool {
        let BatchHeader { position, previous_end, session, .. } = *batch;
        // The oldest batch may itself follow a jump.
        let follows = previous_end == chain.end || chain.first && position == chain.end;
        let newest = self.checkpoint.session;
        let in_order = session >= chain.session && session <= newest;
        let of_session = position < self.checkpoint.session_start || session == newest;
        follows && in_order && of_session || Mutation::StaleBatchReplayed.is_on()
    }

    /// Reads and verifies the head of the batch at `position`; `None` if it is invalid or leaves the ring.
    fn read_head(&self, position: u64, buffer: &mut BufferMut) -> Option<BatchHead> {
        let device = self.devices.of(self.layout.journal_device);
        let offset = self.layout.journal_offset(position);
        let lap_end = self.layout.journal.end();
        read_again(device, offset, &mut buffer[..PAGE_SIZE]).ok()?;
        let header = BatchHeader::peek(&buffer[..PAGE_SIZE]).ok()?;
        let ours = header.store == self.superblock.store && header.position == position;
        if !ours || offset + header.batch_bytes() as u64 > lap_end {
            return None;
        }
        let bytes = header.head_bytes();
        read_again(device, offset, &mut buffer[..bytes]).ok()?;
        journal::decode(&buffer[..bytes]).ok().filter(|batch| self.has_units(batch))
    }

    /// Reads the data of a batch, one buffer a record; `None` if any page is invalid.
    ///
    /// Placed data that was flushed is not read: its units may have been reused since.
    fn read_data(&self, batch: &BatchHead) -> Option<Vec<Option<Buffer>>> {
        let device = self.devices.of(self.layout.journal_device);
        let data = batch.header.position + batch.header.head_bytes() as u64;
        let mut records = Vec::with_capacity(batch.descriptors.len());
        for descriptor in &batch.descriptors {
            if !descriptor.kind.has_data() {
                records.push(None);
                continue;
            }
            if descriptor.is_placed {
                // A copied entry names the units of its original, which was verified or flushed.
                let is_stable = batch.header.position < self.flushed || descriptor.kind == Kind::Relog;
                let read = || self.read_units(batch.units(descriptor), batch.checksums(descriptor));
                records.push(if is_stable { None } else { Some(read()?) });
                continue;
            }
            let mut buffer = replay_buffer(descriptor.pages.bytes());
            let offset =
                self.layout.journal_offset(data) + u64::from(descriptor.data_page) * PAGE_SIZE as u64;
            read_again(device, offset, &mut buffer).ok()?;
            let bad = mismatches(&buffer, batch.checksums(descriptor));
            let torn = bad.iter().any(|page| descriptor.lost.unbounded_shr(u32::from(*page)) & 1 == 0);
            if torn && !Mutation::TornBatchReplayed.is_on() {
                return None;
            }
            records.push(Some(buffer.freeze()));
        }
        Some(records)
    }

    fn replay_batch(&mut self, batch: &BatchHead, data: &[Option<Buffer>]) {
        let data_position = batch.header.position + batch.header.head_bytes() as u64;
        for (number, descriptor) in batch.descriptors.iter().enumerate() {
            let position = batch.header.position + number as u64;
            let at = data_position + u64::from(descriptor.data_page) * PAGE_SIZE as u64;
            let table: Checksums = batch.checksums(descriptor).into();
            let units = batch.units(descriptor);
            match descriptor.kind {
                Kind::Write | Kind::Zero | Kind::Relog | Kind::RelogZero => {
                    if self.is_current_record(descriptor, position) {
                        self.replay_entry(descriptor, position, at, table, data[number].clone(), units);
                    }
                }
                Kind::Relogged => {
                    let relogs = self.relogs.get(&descriptor.group);
                    if relogs.is_some_and(|relogs| relogs.iter().any(|relog| relog.end == position)) {
                        self.acknowledge_at(descriptor, position);
                    }
                }
                Kind::Push | Kind::PushZero => self.replay_push(descriptor, position, at, &table, units),
                Kind::Reset => self.replay_reset(descriptor, position),
            }
        }
    }

    fn replay_reset(&mut self, descriptor: &Descriptor, position: u64) {
        let known = self.groups.get(&descriptor.group).map_or(0, |group| group.reset_position);
        if position > known {
            // A reset drops only unapplied entries, so the acknowledged entries before it are applied first.
            self.acknowledge(descriptor.group, descriptor.acked);
            let group = self.groups.entry(descriptor.group).or_default();
            group.reset(descriptor.group, descriptor.version, &mut self.reservations);
            // The units of the dropped entries are not taken yet.
            group.on_reset_durable(position, descriptor.version, group.reset_count);
        }
    }

    /// Whether replay uses this record of an entry, and not another copy of the same entry.
    fn is_current_record(&self, descriptor: &Descriptor, position: u64) -> bool {
        let copy = matches!(descriptor.kind, Kind::Relog | Kind::RelogZero);
        let (group, seq) = (descriptor.group, descriptor.version.seq);
        let relogs = self.relogs.get(&group).map_or(&[][..], Vec::as_slice);
        let mut of_it = relogs.iter().filter(|relog| seq > relog.after);
        if copy
            && !of_it.clone().any(|relog| (relog.start..relog.end).contains(&position))
            && !Mutation::RelogUnfinished.is_on()
        {
            return false;
        }
        // An entry before a reset is not the relogged one, even if it has the same seq.
        let resets = self.resets.get(&group).map_or(&[][..], Vec::as_slice);
        let reset_before = |end: u64| resets.iter().any(|(reset, _)| (position..end).contains(reset));
        !of_it.any(|relog| position < relog.start && !reset_before(relog.start))
    }

    /// Newest entry that was applied before the next reset after `position`.
    /// `None` if there is no reset or if the checkpoint does not include it.
    fn applied_before_reset(&self, group: GroupId, position: u64) -> Option<Seq> {
        let (next, applied) = self.resets.get(&group)?.iter().find(|(reset, _)| *reset > position)?;
        (*next <= self.groups.get(&group)?.reset_position).then_some(*applied)
    }

    fn replay_entry(
        &mut self,
        descriptor: &Descriptor,
        position: u64,
        at: u64,
        table: Checksums,
        bytes: Option<Buffer>,
        units: &[u32],
    ) {
        let before_reset = self.applied_before_reset(descriptor.group, position);
        let group = self.groups.entry(descriptor.group).or_default();
        let has_data = descriptor.kind.has_data();
        let data_pages =
            if has_data && !descriptor.is_placed { usize::from(descriptor.pages.count) } else { 0 };
        let mut space = match has_data {
            true => self.index.space_needed(descriptor.group, descriptor.key, descriptor.pages),
            false => SpaceNeeded::default(),
        };
        space.units = if descriptor.is_placed { 0 } else { space.units };
        let pending = Pending {
            position,
            data_position: at,
            durable: true,
            version: descriptor.version,
            key: descriptor.key,
            pages: descriptor.pages,
            previous_first: descriptor.previous_first,
            previous_last: descriptor.previous_last,
            checksums: has_data.then_some(table),
            bytes,
            units: units.to_vec(),
            reservation: Reservation { space, journal_pages: pages_to_relog(data_pages) },
        };
        // Entries that the checkpoint or the reset names as applied may be missing in their block's record.
        // Entries that the reset dropped are skipped. Their seqs may have been used again.
        if descriptor.version.seq <= before_reset.unwrap_or(group.applied.seq) {
            self.index.apply(&pending.change(descriptor.group));
            return;
        }
        if before_reset.is_some() {
            return;
        }
        if descriptor.version.seq != group.last.seq.next() {
            let (group, version) = (descriptor.group, descriptor.version);
            tracing::error!(store = %self.superblock.store, %group, %version, "entries are missing in the journal");
            self.damaged = true;
            return;
        }
        group.last = descriptor.version;
        self.reservations.add(descriptor.group, pending.key, pending.reservation);
        group.pending.push_back(pending);
        self.acknowledge(descriptor.group, descriptor.acked);
    }

    fn acknowledge(&mut self, group: GroupId, through: Seq) {
        let state = self.groups.entry(group).or_default();
        state.acknowledged = state.acknowledged.max(through);
        state.apply_ready(group, &mut self.index, &mut self.reservations, |_, _, _| {});
    }

    /// Applies the entries that a record names as acknowledged.
    /// Ignores records before the checkpoint's last reset, because seqs may repeat after a reset.
    fn acknowledge_at(&mut self, descriptor: &Descriptor, position: u64) {
        let reset = self.groups.get(&descriptor.group).map_or(0, |group| group.reset_position);
        if position > reset {
            self.acknowledge(descriptor.group, descriptor.acked);
        }
    }

    fn replay_push(&mut self, descriptor: &Descriptor, position: u64, at: u64, table: &[u32], units: &[u32]) {
        self.acknowledge_at(descriptor, position);
        self.index.apply(&Change {
            position,
            push: true,
            group: descriptor.group,
            key: descriptor.key,
            pages: descriptor.pages,
            version: descriptor.version,
            previous_first: descriptor.previous_first,
            previous_last: descriptor.previous_last,
            data: descriptor.kind.has_data().then_some((at, table)),
            units,
        });
    }

    /// Decides whether the replay ended at the torn end of the journal, or whether flushed data is missing.
    pub(super) fn check_journal_end(&mut self) -> Result<(), OpenError> {
        let store = self.superblock.store;
        let MarksAhead { flushed: flushed_above, durable } = self.look_ahead()?;
        self.has_bad_end = self.is_end_unreadable()?;
        self.lost_end = durable > self.end || self.has_bad_end;
        if self.lost_end {
            tracing::warn!(%store, end = self.end, durable, "the unflushed end of the journal is missing");
        }
        let (session, known) = (self.seen_session, self.checkpoint.session);
        let is_torn = flushed_above.max(self.checkpoint.flushed) <= self.end && self.newest_record < self.end;
        if !is_torn || session > known {
            tracing::error!(
                %store, end = self.end, flushed = flushed_above, session, known, "flushed data is missing in the journal"
            );
            self.damaged = true;
        }
        Ok(())
    }

    /// Searches for valid batches after the end of the replay.
    fn look_ahead(&mut self) -> Result<MarksAhead, OpenError> {
        let ring = self.layout.journal.bytes;
        let limit = (self.checkpoint.tail + ring).min(self.end + LOOK_AHEAD_BYTES.min(ring));
        let device = self.devices.of(self.layout.journal_device);
        let mut buffer = self.devices.buffer(READ_BYTES)?;
        let mut head = self.devices.buffer(HEAD_BYTES_MAX)?;
        let (mut position, mut ahead) = (self.end, MarksAhead::default());
        while position < limit {
            let lap_left = ring - position % ring;
            let bytes = (limit - position).min(lap_left).min(READ_BYTES as u64) as usize;
            // An unreadable page must not hide later batches. Zeroes are never a valid batch.
            let _ = read_around(device, self.layout.journal_offset(position), &mut buffer[..bytes]);
            for (page, at) in
                buffer[..bytes].as_chunks::<PAGE_SIZE>().0.iter().zip((position..).step_by(PAGE_SIZE))
            {
                let candidate = BatchHeader::peek(page).is_ok_and(|header| header.position == at);
                if candidate && let Some(batch) = self.read_head(at, &mut head) {
                    ahead.flushed = ahead.flushed.max(batch.header.flushed);
                    // Batches of earlier sessions name durable marks that are outdated.
                    if batch.header.session == self.checkpoint.session {
                        ahead.durable = ahead.durable.max(batch.header.durable);
                    }
                    self.seen_session = self.seen_session.max(batch.header.session);
                    self.seen_end = self.seen_end.max(at + batch.header.batch_bytes() as u64);
                }
            }
            position += bytes as u64;
        }
        Ok(ahead)
    }

    /// Whether the device cannot read the batch at the end of the replay.
    fn is_end_unreadable(&self) -> Result<bool, OpenError> {
        let device = self.devices.of(self.layout.journal_device);
        let mut page = self.devices.buffer(PAGE_SIZE)?;
        let offset = self.layout.journal_offset(self.end);
        if read_again(device, offset, &mut page).is_err() {
            return Ok(true);
        }
        let of_session = |header: &BatchHeader| {
            header.store == self.superblock.store
                && header.position == self.end
                && header.session == self.checkpoint.session
                && offset + header.batch_bytes() as u64 <= self.layout.journal.end()
        };
        let Some(header) = BatchHeader::peek(&page).ok().filter(of_session) else { return Ok(false) };
        let mut rest = (PAGE_SIZE..header.batch_bytes()).step_by(PAGE_SIZE);
        if rest.any(|at| read_again(device, offset + at as u64, &mut page).is_err()) {
            return Ok(true);
        }
        let mut head = self.devices.buffer(HEAD_BYTES_MAX)?;
        let Some(batch) = self.read_head(self.end, &mut head) else { return Ok(false) };
        let placed = batch.descriptors.iter().flat_map(|descriptor| batch.units(descriptor));
        let mut unit_data = self.devices.buffer(UNIT_SIZE)?;
        let mut offsets = placed.map(|unit| self.layout.unit_offset(*unit));
        Ok(offsets.any(|at| read_again(self.devices.capacity, at, &mut unit_data).is_err()))
    }
}
