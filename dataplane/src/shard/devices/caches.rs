//! The cache devices of a node: their journal slots, and the read caches behind these.
//!
//! The superblock in a slot names its store, so a cache device needs no table.
//! A device that an earlier release formatted has one slot, which begins at offset 0.
//!
//! Invariant: a journal whose store is not listed is kept while a blank slot exists, or while a device is missing.

use std::path::Path;
use std::sync::Arc;

use xsan_common::config::Device as Listed;
use xsan_formats::disk::DiskFormatError;
use xsan_formats::disk::superblock::{Extent, Role, Superblock};
use xsan_formats::ids::StoreId;
use xsan_formats::proto;
use xsan_formats::units::UNIT_SIZE;

use super::look::device_id;
use crate::disk::buffers::BufferPool;
use crate::disk::device::FileDevice;
use crate::disk::region::Region;
use crate::io::Device;
use crate::store::{FormatError, read_superblock};

#[derive(Debug)]
pub(super) struct Cache {
    pub listed: Listed,
    /// The reason if the device is not used.
    pub file: Result<Arc<FileDevice>, String>,
    /// The id in its superblock.
    pub id: Option<StoreId>,
    pub slots: Vec<Slot>,
    /// Formatted by an earlier release.
    pub is_single: bool,
    /// It was formatted with a key, and never gets plain data.
    pub is_encrypted: bool,
    pub read_cache: Extent,
    /// It is open, and could not be read at the last look.
    pub is_disconnected: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Slot {
    pub extent: Extent,
    pub content: SlotContent,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SlotContent {
    Free,
    Journal(StoreId),
    Damaged,
}

impl Cache {
    pub fn unused(listed: Listed, problem: String) -> Self {
        Self {
            listed,
            file: Err(problem),
            id: None,
            slots: Vec::new(),
            is_single: false,
            is_encrypted: false,
            read_cache: Extent::default(),
            is_disconnected: false,
        }
    }

    /// Reads the slots of a device with this superblock. `None`: the device has become smaller.
    pub fn read(
        listed: Listed,
        file: Arc<FileDevice>,
        superblock: &Superblock,
        pool: &'static BufferPool,
    ) -> Result<Option<Self>, FormatError> {
        if file.size_bytes() < superblock.device_bytes {
            return Ok(None);
        }
        let is_single = superblock.role == Role::Cache;
        let mut slots = Vec::new();
        if is_single {
            let extent = Extent { offset: 0, bytes: superblock.device_bytes };
            slots.push(Slot { extent, content: SlotContent::Journal(superblock.store) });
        }
        for extent in superblock.journal_slots() {
            let content = match read_superblock(&Region::new(&file, extent), pool)? {
                Ok(found) => SlotContent::Journal(found.store),
                Err(DiskFormatError::Magic) => SlotContent::Free,
                Err(_) => SlotContent::Damaged,
            };
            slots.push(Slot { extent, content });
        }
        let offset = superblock.journal.end();
        let read_cache = Extent { offset, bytes: file.size_bytes() - offset };
        Ok(Some(Self {
            listed,
            file: Ok(file),
            id: Some(superblock.store),
            slots,
            is_single,
            is_encrypted: !is_single && superblock.wrapped_key.is_some(),
            read_cache,
            is_disconnected: false,
        }))
    }

    pub fn path(&self) -> &Path {
        &self.listed.path
    }

    /// The id by which the node recognises the device.
    pub fn device_id(&self) -> Option<StoreId> {
        self.id.map(|id| device_id(id, if self.is_single { Role::Cache } else { Role::SharedCache }))
    }

    pub fn journals(&self) -> impl Iterator<Item = StoreId> {
        self.slots.iter().filter_map(|slot| match slot.content {
            SlotContent::Journal(store) => Some(store),
            SlotContent::Free | SlotContent::Damaged => None,
        })
    }

    /// The region with the journal of a store.
    pub fn journal_of(&self, store: StoreId) -> Option<Region> {
        let slot = self.slots.iter().find(|slot| slot.content == SlotContent::Journal(store))?;
        Some(Region::new(self.file.as_ref().ok()?, slot.extent))
    }

    pub fn free_journal(&mut self, store: StoreId) {
        let slots = self.slots.iter_mut().filter(|slot| slot.content == SlotContent::Journal(store));
        slots.for_each(|slot| slot.content = SlotContent::Free);
    }

    pub fn status(&self, stores: &[StoreId]) -> proto::CacheStatus {
        let journals = self.journals().filter(|store| stores.contains(store)).count();
        proto::CacheStatus {
            device: self.path().display().to_string(),
            media: self.listed.media.word().to_owned(),
            size_bytes: self.file.as_ref().map_or(0, |file| file.size_bytes()),
            journals: journals as u32,
            free_journals: (self.slots.len() - journals) as u32,
            read_cache_bytes: self.read_cache.bytes,
            encrypted: self.is_encrypted,
            problem: match &self.file {
                Err(problem) => problem.clone(),
                Ok(_) if self.is_disconnected => format!("{} is disconnected or dead", self.path().display()),
                Ok(_) => String::new(),
            },
        }
    }
}

/// Gives a new store a slot on the cache device with the fewest journals.
///
/// `listed` are all stores of the node, or `None` if a device is missing.
pub(super) fn take_slot(
    caches: &mut [Cache],
    store: StoreId,
    is_encrypted: bool,
    listed: Option<&[StoreId]>,
) -> Option<Region> {
    let rank = |slot: &Slot| match slot.content {
        SlotContent::Free => Some(0),
        SlotContent::Journal(other) => listed.filter(|listed| !listed.contains(&other)).map(|_| 1),
        SlotContent::Damaged => listed.map(|_| 2),
    };
    let slots = caches.iter().enumerate().filter(|(_, cache)| is_encrypted || !cache.is_encrypted).flat_map(
        |(index, cache)| {
            cache.slots.iter().enumerate().filter_map(move |(number, slot)| {
                Some((rank(slot)?, cache.journals().count(), index, number))
            })
        },
    );
    let (_, _, index, number) = slots.min()?;
    let cache = &mut caches[index];
    if let SlotContent::Journal(other) = cache.slots[number].content {
        tracing::warn!(device = %cache.path().display(), store = %other, "the journal of a store that the node no longer has is overwritten");
    }
    cache.slots[number].content = SlotContent::Journal(store);
    if cache.is_single {
        // The superblock of the earlier store also covered the read cache.
        cache.slots[number].extent.bytes = cache.read_cache.offset;
    }
    cache.journal_of(store)
}

/// Divides the read caches among this many stores, as evenly as whole devices allow.
pub(super) fn divide(caches: &[Cache], stores: usize) -> Vec<Option<Region>> {
    let usable =
        Vec::from_iter(caches.iter().filter_map(|cache| Some((cache.file.as_ref().ok()?, cache.read_cache))));
    let (mut counts, mut chosen) = (vec![0; usable.len()], Vec::new());
    for _ in 0..stores {
        let best = (0..usable.len()).rev().max_by_key(|index| usable[*index].1.bytes / (counts[*index] + 1));
        chosen.push(best.map(|index| (index, counts[index])));
        best.into_iter().for_each(|index| counts[index] += 1);
    }
    let region = |(index, number): (usize, u64)| {
        let (file, whole) = usable[index];
        let bytes = whole.bytes / counts[index] / UNIT_SIZE as u64 * UNIT_SIZE as u64;
        (bytes > 0).then(|| Region::of_copies(file, Extent { offset: whole.offset + number * bytes, bytes }))
    };
    chosen.into_iter().map(|choice| choice.and_then(region)).collect()
}
