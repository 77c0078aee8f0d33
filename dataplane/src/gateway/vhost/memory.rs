//! Memory: maps the memory of a guest, and other files that its front end shares.
//!
//! Accesses are byte copies through `vm-memory`, because the guest may change its memory at any time.
//!
//! A front end may pass any file, so two checks protect the shard:
//! - The file must be in memory (memfd, `/dev/shm`, huge pages). Otherwise a page fault could block the shard for
//!   ever, for example on a FUSE file system.
//! - The file must contain the whole range. `fault` handles a file that is cut later.

use std::fs::File;
use std::io;
use std::sync::Arc;

use vhost::vhost_user::message::VhostUserMemoryRegion;
use vm_memory::bitmap::Bitmap;
use vm_memory::mmap::MmapRegionBuilder;
use vm_memory::{
    Bytes, FileOffset, GuestAddress, GuestMemoryBackend, GuestMemoryError, GuestMemoryMmap,
    GuestMemoryRegion, GuestRegionMmap, MmapRegion,
};

use super::dirty::{DirtyLog, DirtyPages};
use super::fault::Guard;

/// The guest's memory, addressed as the guest does.
pub type GuestMap = GuestMemoryMmap<DirtyPages>;

#[derive(Debug, thiserror::Error)]
pub enum MemoryError {
    #[error("the file is not in memory; use a memory backend with share=on")]
    NotInMemory,
    #[error("the file has {file_bytes} bytes, and {end} are to be mapped")]
    PastEnd { file_bytes: u64, end: u64 },
    #[error("the range is not aligned to pages of {page_bytes} bytes")]
    Unaligned { page_bytes: u64 },
    #[error("regions of guest memory overlap")]
    Overlap,
    #[error("too much shared memory is mapped")]
    TooManyMappings,
    #[error("the file cannot be mapped: {0}")]
    Map(#[from] vm_memory::mmap::MmapRegionError),
    #[error("the file cannot be examined: {0}")]
    Io(#[from] io::Error),
}

/// Returns the size of the file's pages if the file is in memory.
fn page_bytes(file: &File) -> Result<u64, MemoryError> {
    let status = rustix::fs::fstatfs(file).map_err(io::Error::from)?;
    match status.f_type {
        libc::TMPFS_MAGIC | libc::HUGETLBFS_MAGIC => {
            Ok(u64::try_from(status.f_bsize).unwrap_or_default().max(1))
        }
        _ => Err(MemoryError::NotInMemory),
    }
}

/// Maps `bytes` bytes of `file` from `offset` on. The guard must be dropped before the mapping.
pub fn map<B: Bitmap>(
    file: File,
    offset: u64,
    bytes: u64,
    bitmap: B,
) -> Result<(Guard, MmapRegion<B>), MemoryError> {
    let page_bytes = page_bytes(&file)?;
    let file_bytes = file.metadata()?.len();
    let end = offset.saturating_add(bytes);
    if end > file_bytes {
        return Err(MemoryError::PastEnd { file_bytes, end });
    }
    // The kernel unmaps huge pages only as a whole.
    if page_bytes > 4096 && !(offset.is_multiple_of(page_bytes) && bytes.is_multiple_of(page_bytes)) {
        return Err(MemoryError::Unaligned { page_bytes });
    }
    let size = usize::try_from(bytes).map_err(|_| MemoryError::PastEnd { file_bytes, end })?;
    let region = MmapRegionBuilder::new_with_bitmap(size, bitmap)
        .with_file_offset(FileOffset::new(file, offset))
        .with_mmap_prot(libc::PROT_READ | libc::PROT_WRITE)
        .with_mmap_flags(libc::MAP_NORESERVE | libc::MAP_SHARED)
        .build()?;
    // A core dump of this process must not contain the memory of guests: it is private, and very large.
    // SAFETY: the range is the new mapping, and the advice does not change its content.
    if unsafe { libc::madvise(region.as_ptr().cast(), size, libc::MADV_DONTDUMP) } != 0 {
        return Err(io::Error::last_os_error().into());
    }
    let guard = Guard::new(region.as_ptr() as usize, size).ok_or(MemoryError::TooManyMappings)?;
    Ok((guard, region))
}

/// Copies bytes from the guest. They nearly always lie in one region, which is much faster than the general way.
#[inline]
pub fn read<M: GuestMemoryBackend>(
    memory: &M,
    from: GuestAddress,
    into: &mut [u8],
) -> Result<(), GuestMemoryError> {
    match memory.get_slice(from, into.len()) {
        Ok(slice) => _ = slice.copy_to(into),
        Err(_) => memory.read_slice(into, from)?,
    }
    Ok(())
}

/// Like `read`, to the guest.
#[inline]
pub fn write<M: GuestMemoryBackend>(
    memory: &M,
    to: GuestAddress,
    from: &[u8],
) -> Result<(), GuestMemoryError> {
    match memory.get_slice(to, from.len()) {
        Ok(slice) => slice.copy_from(from),
        Err(_) => memory.write_slice(from, to)?,
    }
    Ok(())
}

/// All memory of one guest.
pub struct Memory {
    // Declared first, because the guards must be dropped before the mappings.
    guards: Vec<Guard>,
    map: GuestMap,
    /// In the order of `map`.
    regions: Vec<VhostUserMemoryRegion>,
}

impl Memory {
    /// - `log` records the pages that are written.
    pub fn new(
        regions: &[VhostUserMemoryRegion],
        files: Vec<File>,
        log: &Arc<DirtyLog>,
    ) -> Result<Self, MemoryError> {
        let mut sorted: Vec<_> = regions.iter().copied().zip(files).collect();
        sorted.sort_by_key(|(region, _)| region.guest_phys_addr);
        let regions = sorted.iter().map(|(region, _)| *region).collect();
        let (mut guards, mut mapped) = (Vec::new(), Vec::new());
        for (region, file) in sorted {
            let pages = DirtyPages::new(region.guest_phys_addr, Arc::clone(log));
            let (guard, mapping) = map(file, region.mmap_offset, region.memory_size, pages)?;
            guards.push(guard);
            let start = GuestAddress(region.guest_phys_addr);
            mapped.push(GuestRegionMmap::new(mapping, start).ok_or(MemoryError::Overlap)?);
        }
        let map = match mapped.is_empty() {
            true => GuestMap::new(),
            false => GuestMap::from_regions(mapped).map_err(|_| MemoryError::Overlap)?,
        };
        Ok(Self { guards, map, regions })
    }

    /// The regions with their files.
    pub fn regions(&self) -> impl Iterator<Item = (&VhostUserMemoryRegion, &File)> {
        let files = self.map.iter().map(|region| region.file_offset().expect("`map` maps a file").file());
        self.regions.iter().zip(files)
    }

    pub fn map(&self) -> &GuestMap {
        &self.map
    }

    /// Converts an address of the front end's process into one of the guest.
    pub fn guest_address(&self, user_address: u64) -> Option<GuestAddress> {
        self.regions.iter().find_map(|region| {
            let offset = user_address.checked_sub(region.user_addr)?;
            (offset < region.memory_size).then(|| GuestAddress(region.guest_phys_addr + offset))
        })
    }

    /// Whether a part of the memory was replaced by zeroes, because its file was cut.
    pub fn is_lost(&self) -> bool {
        self.guards.iter().any(Guard::is_lost)
    }
}
