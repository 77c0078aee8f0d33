//! The handles that may have a shared mapping for writing. FUSE does not tell which ones do.
//!
//! All mappings of a file on one host share its pages, and the kernel writes these back through any of their handles.
//! It refuses a shared mapping of a handle with direct I/O.
//!
//! Invariants
//! - While another session has such a handle, or a fenced session of this mount, new handles of its file get direct I/O.
//! - After a page was lost, `close` fails for each such handle until an `fsync`. The kernel fails only the first one.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use fuser::FileHandle;
use xsan_meta_gateway::File;

use super::convert::{Error, Result};
use super::mounted::Mounted;

/// Whether an open with these flags needs the right to map its file. One for appending gets direct I/O in any case.
pub const fn may_write(flags: i32) -> bool {
    flags & (libc::O_ACCMODE | libc::O_APPEND) == libc::O_RDWR
}

/// Returns whether other hosts let a new handle use the kernel's pages.
pub async fn claim(file: &File, flags: i32) -> Result<bool> {
    let cannot_map = flags & libc::O_APPEND != 0 || flags & libc::O_ACCMODE == libc::O_WRONLY;
    Ok(cannot_map || file.claim_mapping(may_write(flags)).await?)
}

struct Mappable {
    file: File,
    /// The reason for a lost page.
    lost: Option<Error>,
}

/// By inode and handle.
#[derive(Default)]
pub struct Mappings(Mutex<BTreeMap<(u64, u64), Mappable>>);

impl Mappings {
    fn all(&self) -> MutexGuard<'_, BTreeMap<(u64, u64), Mappable>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add(&self, handle: FileHandle, file: &File) {
        self.all().insert((file.inode(), handle.0), Mappable { file: file.clone(), lost: None });
    }

    pub fn remove(&self, handle: FileHandle, file: &File) {
        self.all().remove(&(file.inode(), handle.0));
    }

    pub fn clear(&self) {
        self.all().clear();
    }

    /// Whether a fenced program may change the pages of a file.
    pub fn is_fenced(&self, inode: u64) -> bool {
        self.all().range((inode, 0)..=(inode, u64::MAX)).any(|(_, one)| one.file.check_session().is_err())
    }

    /// Fails if a page was lost since the last `on_synced`.
    pub fn check_pages(&self, handle: FileHandle, file: &File) -> Result<()> {
        self.all().get(&(file.inode(), handle.0)).and_then(|mappable| mappable.lost).map_or(Ok(()), Err)
    }

    /// The kernel asks for a sync only after it has reported the lost pages to that descriptor.
    pub fn on_synced(&self, handle: FileHandle, file: &File) {
        if let Some(mappable) = self.all().get_mut(&(file.inode(), handle.0)) {
            mappable.lost = None;
        }
    }
}

impl Mounted {
    /// Writes pages that a mapping has changed.
    pub async fn write_back(&self, file: &File, offset: u64, data: Bytes) -> Result<()> {
        let (inode, mappings) = (file.inode(), &self.opened.mappings);
        let Err(refusal) = file.write(Some(offset), data).await else { return Ok(()) };
        file.on_write_lost(&refusal);
        let error = Error::from(refusal);
        for (_, mappable) in mappings.all().range_mut((inode, 0)..=(inode, u64::MAX)) {
            mappable.lost = Some(error);
        }
        // The kernel would keep the pages, as if they were stored.
        self.inodes.on_changed(inode);
        // It turns any error but ENOSPC into EIO.
        Err(if error == Error(libc::EDQUOT) { Error(libc::ENOSPC) } else { error })
    }
}
