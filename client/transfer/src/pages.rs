//! Finds the pages in which a snapshot differs from its base. Used by mirrors, backups and files with changes.
//!
//! The stores know changes by units of 16 pages. So each changed unit is read from both snapshots, and compared.
//!
//! Invariant: from the page with the end of the base on, everything counts as changed. A copy may have old data there.

use std::collections::VecDeque;
use std::ops::Range;

use futures::future::try_join_all;
use tokio::task::JoinHandle;
use xsan_client::{Change, ChangedExtents, Extent, Readable, VolumeError};
use xsan_protocol::units::PAGE_SIZE;

use crate::error::TransferError;

/// The data that is read for one batch. Its changes have at most as much.
pub const BATCH_BYTES_MAX: u64 = 1 << 20;
/// The extents of one batch.
const EXTENTS_MAX: usize = 256;
/// Batches that are read at a time.
const BATCHES: usize = 4;
const PAGE: u64 = PAGE_SIZE as u64;

/// All changes from the end of the batch before to `end`, in order.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Batch {
    pub end: u64,
    pub changes: Vec<Change>,
}

/// The differences of a range. The last batch ends with the range.
pub struct Differences<'a, V> {
    new: &'a V,
    /// `None`: an empty volume.
    base: Option<&'a V>,
    extents: ChangedExtents<'a, V>,
    /// The part of an extent that no batch has yet.
    rest: Option<Extent>,
    /// `None` once the last batch has begun.
    end: Option<u64>,
    reads: VecDeque<JoinHandle<Result<Batch, VolumeError>>>,
}

impl<'a, V: Readable> Differences<'a, V> {
    /// `new` must have been opened with `base` as the snapshot to compare with. The range begins with a page.
    pub const fn new(new: &'a V, base: Option<&'a V>, range: Range<u64>) -> Self {
        let end = Some(range.end);
        Self { new, base, extents: ChangedExtents::new(new, range), rest: None, end, reads: VecDeque::new() }
    }

    pub async fn next(&mut self) -> Result<Option<Batch>, TransferError> {
        while self.reads.len() < BATCHES
            && let Some(end) = self.end
        {
            let (extents, is_last) = self.next_extents().await?;
            let end = extents.last().filter(|_| !is_last).map_or(end, |last| last.offset + last.length);
            self.end.take_if(|_| is_last);
            let (new, base) = (self.new.clone(), self.base.cloned());
            self.reads.push_back(tokio::spawn(async move {
                let mut compared = Vec::new();
                for extent in extents {
                    compared.push(compare(&new, base.as_ref(), extent));
                }
                Ok(Batch { end, changes: try_join_all(compared).await?.into_iter().flatten().collect() })
            }));
        }
        let Some(read) = self.reads.pop_front() else { return Ok(None) };
        Ok(Some(read.await.map_err(|error| TransferError::System(error.into()))??))
    }

    /// Returns the extents of one batch, and whether no further one follows.
    async fn next_extents(&mut self) -> Result<(Vec<Extent>, bool), VolumeError> {
        let (mut extents, mut room) = (Vec::new(), BATCH_BYTES_MAX);
        while room >= PAGE && extents.len() < EXTENTS_MAX {
            let next = if self.rest.is_some() { self.rest.take() } else { self.extents.next().await? };
            let Some(mut extent) = next else { return Ok((extents, true)) };
            if extent.is_data {
                let length = extent.length.min(room / PAGE * PAGE);
                let rest =
                    Extent { offset: extent.offset + length, length: extent.length - length, ..extent };
                (self.rest, extent.length, room) =
                    (Some(rest).filter(|rest| rest.length > 0), length, room - length);
            }
            extents.extend(Some(extent).filter(|extent| extent.is_data || self.base.is_some()));
        }
        Ok((extents, false))
    }
}

async fn compare<V: Readable>(new: &V, base: Option<&V>, extent: Extent) -> Result<Vec<Change>, VolumeError> {
    let Extent { offset, length, .. } = extent;
    if !extent.is_data {
        return Ok(vec![Change::Zero { offset, length }]);
    }
    let old = async {
        let base = base?;
        match (base.size_bytes() / PAGE * PAGE).saturating_sub(offset).min(length) {
            0 => Some(Vec::new()),
            // The base keeps damaged pages that the volume has overwritten since. Then all pages count as changed.
            shared => Some(base.read(offset, shared as usize).await.unwrap_or_default()),
        }
    };
    let (data, old) = tokio::join!(new.read(offset, length as usize), old);
    Ok(changes(offset, &data?, old.as_deref()))
}

/// `old` may be shorter than `data`. `None`: it is all zeroes.
fn changes(offset: u64, data: &[u8], old: Option<&[u8]>) -> Vec<Change> {
    const ZEROES: [u8; PAGE_SIZE] = [0; PAGE_SIZE];
    let mut changes = Vec::new();
    for (index, page) in data.chunks(PAGE_SIZE).enumerate() {
        let (start, is_zero) = (index * PAGE_SIZE, page == &ZEROES[..page.len()]);
        if old.map_or(is_zero, |old| old.get(start..start + page.len()) == Some(page)) {
            continue;
        }
        let (at, page_bytes) = (offset + start as u64, page.len() as u64);
        match changes.last_mut() {
            Some(Change::Zero { offset, length }) if is_zero && *offset + *length == at => {
                *length += page_bytes
            }
            Some(Change::Data { offset, data }) if !is_zero && *offset + data.len() as u64 == at => {
                data.extend_from_slice(page)
            }
            _ if is_zero => changes.push(Change::Zero { offset: at, length: page_bytes }),
            _ => changes.push(Change::Data { offset: at, data: page.to_vec() }),
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pages(bytes: &[u8]) -> Vec<u8> {
        bytes.iter().flat_map(|byte| [*byte; PAGE_SIZE]).collect()
    }

    #[test]
    fn only_pages_that_differ_are_changes_and_all_behind_the_base_do() {
        let (new, old) = (pages(&[1, 2, 3, 0, 5, 0, 0, 8]), pages(&[1, 9, 9, 9, 5]));
        let data = |page: u64, bytes: &[u8]| Change::Data { offset: page * PAGE, data: pages(bytes) };
        let zero = |page: u64, count: u64| Change::Zero { offset: page * PAGE, length: count * PAGE };
        assert_eq!(changes(0, &new, Some(&old)), [data(1, &[2, 3]), zero(3, 1), zero(5, 2), data(7, &[8])]);
        assert_eq!(changes(0, &new, None), [data(0, &[1, 2, 3]), data(4, &[5]), data(7, &[8])]);
    }

    /// Two pages of this byte. `None`: they are damaged.
    #[derive(Clone)]
    struct Snapshot(Option<u8>);

    impl Readable for Snapshot {
        fn size_bytes(&self) -> u64 {
            2 * PAGE
        }

        async fn read(&self, _: u64, length: usize) -> Result<Vec<u8>, VolumeError> {
            let source = std::io::Error::other("damaged").into();
            self.0.map(|byte| vec![byte; length]).ok_or(VolumeError::Disk { volume: "vm".into(), source })
        }

        async fn extents(&self, offset: u64, _: u32) -> Result<Vec<Extent>, VolumeError> {
            self.outline(offset).await
        }

        async fn outline(&self, offset: u64) -> Result<Vec<Extent>, VolumeError> {
            Ok(vec![Extent { offset, length: 2 * PAGE - offset, is_data: true, is_changed: true }])
        }
    }

    /// Regression: one damaged page of the base stopped mirrors and backups for good.
    #[tokio::test]
    async fn a_damaged_base_makes_all_pages_changes_and_a_damaged_snapshot_fails() {
        let first = async |new, base| {
            Differences::new(&Snapshot(new), Some(&Snapshot(base)), 0..2 * PAGE).next().await
        };
        let changes = async |new, base| first(new, base).await.expect("readable").expect("a batch").changes;
        assert_eq!(changes(Some(1), Some(1)).await, []);
        assert_eq!(changes(Some(1), None).await, [Change::Data { offset: 0, data: pages(&[1, 1]) }]);
        assert_eq!(changes(Some(0), None).await, [Change::Zero { offset: 0, length: 2 * PAGE }]);
        assert!(first(None, Some(1)).await.is_err());
    }
}
