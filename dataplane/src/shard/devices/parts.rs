//! Divided devices: several stores, each in a part of its own and on a shard of its own.
//!
//! The first part begins at offset 0, so its superblock identifies the device. The ids of the other stores follow its id.
//!
//! Invariants
//! - The first part is formatted last. So a device whose format was interrupted is blank.
//! - All parts share one open file. Its lock then lasts until the last write of any store has ended.

use std::sync::Arc;

use xsan_common::config::Device as Listed;
use xsan_common::config::size::Amount;
use xsan_formats::disk::superblock::{Part, Superblock};
use xsan_formats::error::Code;
use xsan_formats::ids::StoreId;
use xsan_formats::units::UNIT_SIZE;

use super::DeviceSet;
use super::changes::refused;
use super::keys::WrappingKey;
use crate::disk::cipher::{self, Cipher};
use crate::disk::device::FileDevice;
use crate::disk::region::Region;
use crate::io::Device;
use crate::shard::boot::BootError;
use crate::shard::stores::STORE_BYTES_MIN;
use crate::store::{FormatParameters, PLAIN_BYTES, Store, read_superblock};

type Regions = Vec<(StoreId, Region)>;

impl DeviceSet {
    /// The number of stores that a new device gets beside `others`.
    ///
    /// # Errors
    /// The device is too small for the number that the operator has named.
    pub(super) fn stores_of_new(
        &self,
        new: &Listed,
        file: &FileDevice,
        others: &[Listed],
    ) -> Result<u8, BootError> {
        let count = self.cores.stores_of_new(new, others);
        if file.size_bytes() / u64::from(count) < STORE_BYTES_MIN {
            let content = format!(
                "is too small for {count} stores of at least {}; give it fewer",
                Amount(STORE_BYTES_MIN)
            );
            return refused(file.path(), Code::DeviceTooSmall, content);
        }
        Ok(count)
    }

    /// Formats a blank device with `count` stores.
    pub(super) fn format_parts(
        &self,
        file: &Arc<FileDevice>,
        count: u8,
        key: Option<WrappingKey<'_>>,
    ) -> Result<Regions, BootError> {
        let bytes = file.size_bytes() / u64::from(count) / UNIT_SIZE as u64 * UNIT_SIZE as u64;
        let (first, mut regions) = (self.parameters(), Vec::new());
        // No id becomes 0.
        let ids = StoreId((first.store.0 | 0x100) & !0xff).of_device(count.into());
        let extents = Part { index: 0, count, bytes }.extents(file.size_bytes()).expect("the parts fit");
        tracing::info!(device = %file.path().display(), stores = count, is_encrypted = key.is_some(), "formatting a device");
        for (index, (store, extent)) in Vec::from_iter(ids.zip(extents).enumerate()).into_iter().rev() {
            let part = Some(Part { index: index as u8, count, bytes });
            let (mut format, mut region) =
                (FormatParameters { store, part, ..first.clone() }, Region::part(file, extent));
            if let Some(wrapping) = key {
                let own = cipher::random();
                format.wrapped_keys[0] = Some(wrapping.wrap(store, &own));
                region = region.encrypted(Cipher::new(own), PLAIN_BYTES);
            }
            Store::format(&region, None, &format, self.pool)
                .map_err(|source| BootError::Format { path: file.path().to_owned(), source })?;
            regions.insert(0, (store, region));
        }
        Ok(regions)
    }

    /// The stores of a formatted device with their capacities, and those among them that have lost their superblocks.
    ///
    /// # Errors
    /// 222 `StoreMissing`: a part is cut off.
    pub(super) fn read_parts(
        &self,
        file: &Arc<FileDevice>,
        first: &Superblock,
    ) -> Result<(Regions, Vec<StoreId>), BootError> {
        let Some(part) = first.part else {
            return Ok((vec![(first.store, Region::whole(file))], Vec::new()));
        };
        let smaller = || refused(file.path(), Code::StoreMissing, "is smaller than it was at its format");
        let Some(extents) = part.extents(file.size_bytes()) else { return smaller() };
        let (ids, mut lost) = (first.store.of_device(extents.len()), Vec::new());
        let regions = Vec::from_iter(ids.zip(extents.into_iter().map(|extent| Region::part(file, extent))));
        for (store, region) in &regions {
            let found = read_superblock(region, self.pool);
            match found.map_err(|source| BootError::Format { path: file.path().to_owned(), source })? {
                Ok(found) if found.device_bytes > region.size_bytes() => return smaller(),
                Ok(found) if found.store == *store => {}
                _ => lost.push(*store),
            }
        }
        Ok((regions, lost))
    }
}
