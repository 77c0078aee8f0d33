//! Finds the changed extents of a volume. The effort depends on the changes, and not on its size.

use std::collections::VecDeque;
use std::ops::Range;

use super::{OpenVolume, RANGE_MAX, VolumeError};
use crate::disk::Extent;

/// A volume or snapshot that is open for reads. Clones share its connection.
pub trait Readable: Clone + Send + Sync + 'static {
    /// The size when it was opened.
    fn size_bytes(&self) -> u64;

    /// See [`crate::Disk::read`].
    fn read(&self, offset: u64, length: usize) -> impl Future<Output = Result<Vec<u8>, VolumeError>> + Send;

    /// See [`crate::Disk::extents`].
    fn extents(
        &self,
        offset: u64,
        length: u32,
    ) -> impl Future<Output = Result<Vec<Extent>, VolumeError>> + Send;

    /// See [`crate::Disk::outline`].
    fn outline(&self, offset: u64) -> impl Future<Output = Result<Vec<Extent>, VolumeError>> + Send;
}

impl Readable for OpenVolume {
    fn size_bytes(&self) -> u64 {
        self.size_bytes()
    }

    async fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>, VolumeError> {
        self.read(offset, length).await
    }

    async fn extents(&self, offset: u64, length: u32) -> Result<Vec<Extent>, VolumeError> {
        self.extents(offset, length).await
    }

    async fn outline(&self, offset: u64) -> Result<Vec<Extent>, VolumeError> {
        self.outline(offset).await
    }
}

/// The extents that may differ from the snapshot that a volume was opened with. Without one, they include all data.
#[derive(Debug)]
pub struct ChangedExtents<'a, V = OpenVolume> {
    volume: &'a V,
    /// It begins behind `exact`.
    rest: Range<u64>,
    outline: VecDeque<Extent>,
    exact: VecDeque<Extent>,
}

impl OpenVolume {
    /// Returns the changed extents of a range, whose ends are multiples of 512.
    pub const fn changed_extents(&self, range: Range<u64>) -> ChangedExtents<'_> {
        ChangedExtents::new(self, range)
    }
}

impl<'a, V: Readable> ChangedExtents<'a, V> {
    /// See [`OpenVolume::changed_extents`].
    pub const fn new(volume: &'a V, range: Range<u64>) -> Self {
        Self { volume, rest: range, outline: VecDeque::new(), exact: VecDeque::new() }
    }

    /// Returns the next one, in the order of their offsets.
    pub async fn next(&mut self) -> Result<Option<Extent>, VolumeError> {
        loop {
            let at = self.rest.start;
            if let Some(extent) = self.exact.pop_front() {
                if extent.is_changed {
                    return Ok(Some(extent));
                }
                continue;
            } else if self.rest.is_empty() {
                return Ok(None);
            }
            let Some(rough) = self.outline.front().copied() else {
                self.outline = self.volume.outline(at).await?.into();
                continue;
            };
            let end = self.rest.end.min(rough.offset + rough.length);
            if at >= end {
                self.outline.pop_front();
            } else if rough.is_changed && rough.is_data {
                self.exact = self.volume.extents(at, (end - at).min(RANGE_MAX) as u32).await?.into();
            } else {
                self.exact.push_back(Extent { offset: at, length: end - at, ..rough });
            }
            self.rest.start = self.exact.back().map_or(at, |last| last.offset + last.length);
        }
    }
}
