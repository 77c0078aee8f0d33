//! Compares a volume with a point, byte by byte.
//!
//! A restore so recognises a template, and the work of an earlier attempt, without a mark in the cluster.

use std::collections::BTreeMap;
use std::ops::Range;

use tokio::sync::mpsc;
use xsan_client::{Change, OpenVolume};

use crate::backup::point::Point;
use crate::backup::repository::Repository;
use crate::backup::restore::CHANGES_QUEUED;
use crate::error::TransferError;
use crate::job::unblocked;

const READ_BYTES: u64 = 4 << 20;

/// The ranges that no newer change has covered: their ends, by their starts.
struct Uncovered(BTreeMap<u64, u64>);

impl Uncovered {
    /// Removes a range, and returns those of its parts that were uncovered.
    fn take(&mut self, range: Range<u64>) -> Vec<Range<u64>> {
        let touched = self.0.range(..range.end).rev().take_while(|(_, end)| **end > range.start);
        let touched = Vec::from_iter(touched.map(|(start, end)| *start..*end));
        for old in &touched {
            self.0.remove(&old.start);
            self.0.extend(
                [(old.start, range.start), (range.end, old.end)]
                    .into_iter()
                    .filter(|(start, end)| start < end),
            );
        }
        touched.iter().map(|old| old.start.max(range.start)..old.end.min(range.end)).collect()
    }
}

async fn is_zero(disk: &OpenVolume, range: Range<u64>) -> Result<bool, TransferError> {
    let mut extents = disk.changed_extents(range.clone());
    while let Some(extent) = extents.next().await? {
        let (start, end) = (extent.offset.max(range.start), (extent.offset + extent.length).min(range.end));
        for offset in (start..end).step_by(READ_BYTES as usize).filter(|_| extent.is_data) {
            if disk.read(offset, READ_BYTES.min(end - offset) as usize).await?.iter().any(|byte| *byte != 0) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

async fn agrees(disk: &OpenVolume, uncovered: &mut Uncovered, change: Change) -> Result<bool, TransferError> {
    let (offset, length, data) = match change {
        Change::Data { offset, data } => (offset, data.len() as u64, Some(data)),
        Change::Zero { offset, length } => (offset, length, None),
    };
    for part in uncovered.take(offset..offset.saturating_add(length)) {
        let (start, length) = ((part.start - offset) as usize, (part.end - part.start) as usize);
        let is_equal = match &data {
            Some(data) => disk.read(part.start, length).await? == data[start..][..length],
            None => is_zero(disk, part).await?,
        };
        if !is_equal {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a restore of this chain, with `head` as its first bytes, would give the content of a volume.
pub async fn has_content(
    disk: &OpenVolume,
    repository: &Repository,
    chain: &[Point],
    head: Option<Vec<u8>>,
) -> Result<bool, TransferError> {
    if chain.last().map(|point| point.size_bytes) != Some(disk.size_bytes()) {
        return Ok(false);
    }
    let ((sender, mut changes), repository, chain) =
        (mpsc::channel(CHANGES_QUEUED), repository.clone(), chain.to_vec());
    let read = unblocked(move || {
        let head = head.map(|data| Ok(Change::Data { offset: 0, data }));
        let saved = chain.iter().rev().flat_map(|point| point.changes(&repository));
        head.into_iter().chain(saved).all(|change| sender.blocking_send(change).is_ok())
    });
    let compare = async move {
        let mut uncovered = Uncovered(BTreeMap::from([(0, disk.size_bytes())]));
        while let Some(change) = changes.recv().await {
            if !agrees(disk, &mut uncovered, change?).await? {
                return Ok(false);
            }
        }
        agrees(disk, &mut uncovered, Change::Zero { offset: 0, length: disk.size_bytes() }).await
    };
    tokio::join!(read, compare).1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_byte_is_taken_once() {
        let mut uncovered = Uncovered(BTreeMap::from([(0, 10)]));
        let mut take = |range| Vec::from_iter(uncovered.take(range).into_iter().rev().flatten());
        assert_eq!(
            [take(2..4), take(3..6), take(9..20), take(0..10)],
            [&[2, 3][..], &[4, 5], &[9], &[0, 1, 6, 7, 8]]
        );
    }
}
