//! Finds the next data or hole of a file. The effort depends on its data, and not on its size.
//!
//! Guests stand still during a search. So theirs may end early, at a place where they will ask again, and uses `holes`.
//! Other programs get the exact and present answer.

use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use xsan_client::Extent;
use xsan_protocol::units::BLOCK_SIZE;

use super::holes::{Hole, Holes, NO_DATA};
use super::{File, SECTOR};
use crate::pool::calls::Errno;

const BLOCK: u64 = BLOCK_SIZE as u64;
/// The range of one question begins with a block, and doubles up to this.
const WINDOW_MAX: u64 = 256 << 20;
/// The questions up to this range cost as much as a list of all blocks.
const LISTING_WINDOW: u64 = 32 * BLOCK;
/// A guest's search takes no further step after this time.
const GUEST_WAIT: Duration = Duration::from_millis(50);

fn answer(found: u64) -> Result<u64, Errno> {
    if found == NO_DATA { Err(libc::ENXIO) } else { Ok(found) }
}

impl File {
    pub(super) fn holes(&self) -> MutexGuard<'_, Holes> {
        self.volume.holes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the answer of `seek_data` if that needs no request.
    pub fn known_data(&self, offset: u64) -> Option<Result<u64, Errno>> {
        self.holes().at(offset).filter(|hole| self.is_guest && hole.is_exact).map(|hole| answer(hole.end))
    }

    /// Returns the next position from `offset` on that has data.
    pub async fn seek_data(&self, offset: u64) -> Result<u64, Errno> {
        let _request = self.volume.requests.read().await;
        if !self.is_guest {
            return answer(self.search(offset, true, &mut Vec::new()).await?);
        }
        let (_alone, mut listed) = (self.volume.searching.lock().await, Vec::new());
        self.holes().begin();
        let found = self.search(offset, true, &mut listed).await;
        let exact = found.iter().map(|end| (offset, Hole { end: *end, is_exact: true }));
        self.holes().end(listed.into_iter().chain(exact));
        answer(found?)
    }

    /// Returns the next position from `offset` on that has none. The end of the file counts.
    pub async fn seek_hole(&self, offset: u64) -> Result<u64, Errno> {
        let _request = self.volume.requests.read().await;
        self.search(offset, false, &mut Vec::new()).await
    }

    /// `listed` gets the holes between the blocks that may have data.
    async fn search(
        &self,
        offset: u64,
        wants_data: bool,
        listed: &mut Vec<(u64, Hole)>,
    ) -> Result<u64, Errno> {
        let (began, mut size) = (Instant::now(), self.size_for(offset + 1).await?);
        if offset >= size {
            return Err(libc::ENXIO);
        }
        let (mut at, mut window, mut listed_end) = (offset - offset % SECTOR, BLOCK, 0);
        loop {
            let known = self.holes().at(at).filter(|_| wants_data && self.is_guest);
            let own =
                listed[..listed.partition_point(|(start, _)| *start <= at)].last().map(|(_, hole)| *hole);
            if let Some(hole) = known.or(own.filter(|hole| at < hole.end)) {
                if hole.is_exact {
                    return Ok(hole.end.max(offset));
                }
                (at, window) = (hole.end, BLOCK);
            } else if at >= size {
                // Another host may have enlarged the file.
                size = self.size_for(at + 1).await?;
                if at >= size {
                    return Ok(if wants_data { NO_DATA } else { size });
                }
            } else if self.is_guest && at > offset && began.elapsed() >= GUEST_WAIT {
                return Ok(at);
            } else if wants_data && window > LISTING_WINDOW && at >= listed_end {
                listed_end = self.list_holes(at, size, listed).await?;
            } else {
                let length = (size - at).min(window - at % BLOCK) as u32;
                let extents = self.repeat(|disk| async move { disk.extents(at, length).await }).await?;
                if let Some(found) = extents.iter().find(|extent| extent.is_data == wants_data) {
                    return Ok(found.offset.max(offset));
                }
                (at, window) = (extents.last().map_or(size, end_of), WINDOW_MAX.min(2 * window));
            }
        }
    }

    /// Asks which blocks from `at` on have no data. Returns the end of the answer.
    async fn list_holes(&self, at: u64, size: u64, listed: &mut Vec<(u64, Hole)>) -> Result<u64, Errno> {
        let outline = self
            .repeat(|mut disk| async move {
                disk.size_bytes = size;
                disk.outline(at).await
            })
            .await?;
        let holes = outline.iter().filter(|extent| !extent.is_data);
        listed.extend(holes.map(|extent| (extent.offset, Hole { end: end_of(extent), is_exact: false })));
        Ok(outline.last().map_or(size, end_of))
    }
}

const fn end_of(extent: &Extent) -> u64 {
    extent.offset + extent.length
}
