//! Changes of a file's content. Each of them holds the delegation, and the file's lock for writing.
//!
//! Invariants
//! - Before a file grows across a gap, the rest of its last page is zeroed.
//! - Nothing is recorded after a loss of writes that its handle has not reported. It would leave a hole in their place.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use tokio::sync::MutexGuard;
use xsan_meta_core::limits::{FILE_BYTES_MAX, LARGE_BYTES, PAGE};
use xsan_meta_core::proto::{Cut, Refusal, TakeToken};
use xsan_protocol::error::Code;
use xsan_protocol::mutation::Mutation;

use super::open::{Open, decide};
use super::state::State;
use crate::Result;

/// A file with this much dirty data begins a flush.
const FLUSH_BYTES: usize = 4 << 20;
/// A write waits for a flush while its file, or all files together, have this much.
const FILE_DIRTY_BYTES_MAX: usize = 64 << 20;
const DIRTY_BYTES_MAX: usize = 256 << 20;

/// The right to change a file.
pub struct Change<'a> {
    file: &'a Arc<Open>,
    /// The failures of the file that the handle has reported.
    reported: u64,
    _writing: MutexGuard<'a, ()>,
}

fn zeroes(range: &Range<u64>) -> Bytes {
    vec![0; (range.end - range.start) as usize].into()
}

impl<'a> Change<'a> {
    /// Waits until the session has the delegation.
    pub async fn begin(file: &'a Arc<Open>, reported: u64) -> Result<Self> {
        let change = Self { file, reported, _writing: file.writing.lock().await };
        file.session.check_alive()?;
        if !file.state().has_delegation {
            file.session.files.on_delegation_wanted(file.inode);
            file.on_delegation(decide(&file.session, TakeToken { inode: file.inode }).await?);
        }
        if file.state().inode.is_cutting {
            change.cut(change.size_bytes(), None).await?;
        }
        Ok(change)
    }

    fn size_bytes(&self) -> u64 {
        self.file.state().size_bytes
    }

    fn end_of(&self, offset: u64, length: u64) -> Result<u64> {
        let end = offset.checked_add(length).filter(|end| *end <= FILE_BYTES_MAX);
        end.ok_or_else(|| Refusal::new(Code::FileTooLarge, format!("inode {}", self.file.inode)))
    }

    fn check(&self, state: &State) -> Result<()> {
        if state.failure.0 > self.reported { Err(state.failure.1.clone()) } else { Ok(()) }
    }

    /// Records data and a least size.
    fn record(&self, offset: u64, data: Bytes, size_bytes: u64) -> Result<()> {
        let mut state = self.file.state();
        self.check(&state)?;
        // A gap would stay in the place of the part that was refused.
        state.trial.clone().transpose()?;
        if !data.is_empty() {
            state.dirty.insert(offset, data);
        }
        state.size_bytes = state.size_bytes.max(size_bytes);
        state.on_write(crate::now());
        Ok(())
    }

    async fn clean_tail(&self) -> Result<()> {
        let tail = self.size_bytes()..self.size_bytes().next_multiple_of(PAGE);
        if !tail.is_empty() && !self.file.state().is_tail_clean && !Mutation::TailUnzeroed.is_on() {
            let first =
                self.file.with_extents(|state| state.map.first(tail.clone()).ok_or(tail.start)).await?;
            if first.1.is_some() {
                self.record(tail.start, zeroes(&tail), 0)?;
            }
        }
        self.file.state().is_tail_clean = true;
        Ok(())
    }

    async fn record_write(&self, offset: u64, data: Bytes) -> Result<()> {
        if offset > self.size_bytes() {
            self.clean_tail().await?;
        }
        let end = offset + data.len() as u64;
        self.record(offset, data, end)
    }

    /// Publishes a write alone, so that its caller gets its refusal, and no other write is lost with it.
    async fn try_write(&self, offset: u64, data: Bytes) -> Result<()> {
        self.file.publish().await;
        self.check(&self.file.state())?;
        self.file.state().trial = Some(Ok(()));
        let recorded = self.record_write(offset, data).await;
        self.file.publish().await;
        let outcome = self.file.state().trial.take().expect("the lock for writing keeps it");
        recorded.and(outcome)
    }

    /// Without an offset, it writes at the end. Returns the offset.
    pub async fn write(&self, offset: Option<u64>, data: Bytes) -> Result<u64> {
        let offset = offset.unwrap_or_else(|| self.size_bytes());
        let end = self.end_of(offset, data.len() as u64)?;
        self.file.session.account(None).map_or(Ok(()), |account| account.check_room(0))?;
        let (room, (need, bytes)) = (&self.file.session.files.room, self.file.state().need(offset..end));
        let has_quota = room.take_quota(self.file, bytes).await?;
        if !has_quota {
            self.file.session.files.publish_promised().await;
        }
        if !has_quota || !room.has_space(need) {
            self.try_write(offset, data).await?;
            room.on_met(need);
            return Ok(offset);
        }
        self.record_write(offset, data).await?;
        self.file.state().promised_bytes += bytes;
        let dirty_bytes = self.file.state().dirty.cost_bytes();
        let total_bytes = self.file.session.files.dirty_bytes.load(Ordering::Relaxed);
        if dirty_bytes >= FILE_DIRTY_BYTES_MAX || total_bytes >= DIRTY_BYTES_MAX {
            self.file.flush().await;
        } else if dirty_bytes >= FLUSH_BYTES {
            self.file.flush_soon();
        }
        Ok(offset)
    }

    /// The caller has published all writes.
    async fn cut(&self, offset: u64, length: Option<u64>) -> Result<()> {
        let _flushing = self.file.flushing.lock().await;
        loop {
            let done = decide(&self.file.session, Cut { inode: self.file.inode, offset, length }).await?;
            self.file.state().replace(done.inode.unwrap_or_default());
            if !done.has_more {
                return Ok(());
            }
        }
    }

    /// The caller publishes afterwards.
    pub async fn set_size(&self, size_bytes: u64) -> Result<()> {
        if self.end_of(size_bytes, 0)? >= self.size_bytes() {
            if size_bytes > self.size_bytes() {
                self.clean_tail().await?;
            }
            return self.record(0, Bytes::new(), size_bytes);
        }
        self.file.publish().await;
        // A failure of that publication has made the file shorter.
        self.cut(size_bytes.min(self.size_bytes()), None).await?;
        self.file.state().is_tail_clean = false;
        self.clean_tail().await
    }

    /// Makes a range read as zeroes, and frees its whole pages. The caller publishes afterwards.
    pub async fn punch(&self, offset: u64, length: u64) -> Result<()> {
        self.file.publish().await;
        let (size, end) = (self.size_bytes(), offset.saturating_add(length));
        let end = if end >= size { size.next_multiple_of(PAGE) } else { end };
        if offset >= end.min(size) {
            return Ok(());
        }
        let start = offset.next_multiple_of(PAGE).min(end);
        let pages = start..(end / PAGE * PAGE).max(start);
        if !pages.is_empty() {
            self.cut(pages.start, Some(pages.end - pages.start)).await?;
        }
        for part in [offset..pages.start.min(size), pages.end..end.min(size)] {
            if !part.is_empty() && self.file.first_piece(part.clone()).await?.1 {
                self.record(part.start, zeroes(&part), 0)?;
            }
        }
        Ok(())
    }

    /// Writes zeroes to the holes of a range, so that they have their space. The caller publishes afterwards.
    pub async fn fill(&self, offset: u64, length: u64) -> Result<()> {
        self.file.publish().await;
        let mut range = offset..self.end_of(offset, length)?;
        while !range.is_empty() {
            // Each page is looked at once, before the zeroes of this call reach it.
            let limit = range.end.min((range.start + 1).next_multiple_of(LARGE_BYTES));
            let (piece, is_data) = self.file.first_piece(range.start..limit).await?;
            if !is_data {
                self.write(Some(piece.start), zeroes(&piece)).await?;
            }
            range.start = piece.end;
        }
        if range.end > self.size_bytes() { self.set_size(range.end).await } else { Ok(()) }
    }
}
