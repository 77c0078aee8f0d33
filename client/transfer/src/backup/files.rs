//! The point of a file system. `chunks` has its form.
//!
//! Its tree has one `Entry` for each name. The root is first, and a directory is before its content.

mod restore;
mod save;

use prost::Message;
use xsan_client::FileSystem;
use xsan_protocol::files::{RESTORE_MARK, escape};
use xsan_protocol::proto::{DirectoryQuota, FileAttribute, FileInfo};

pub use restore::{check_free, restore};
pub use save::save;

use super::chunks::{Chunk, TreeEntry};
use crate::error::TransferError;
use crate::error::backup::BackupError;

/// The oldest name of the root. Only that one can be the mark of a restore.
async fn oldest_name(files: &FileSystem) -> Result<Option<Vec<u8>>, TransferError> {
    let first = files.list("/").next().await?.unwrap_or_default().into_iter().next();
    Ok(first.map(|first| first.name))
}

fn is_mark(name: &[u8]) -> bool {
    name.starts_with(RESTORE_MARK.as_bytes())
}

/// Refuses a file system whose restore has not ended.
async fn check_complete(files: &FileSystem, name: &str) -> Result<(), TransferError> {
    let Some(mark) = oldest_name(files).await?.filter(|first| is_mark(first)) else { return Ok(()) };
    Err(BackupError::FileSystemIncomplete { name: name.to_owned(), mark: escape(&mark) }.into())
}

/// One name.
#[derive(Clone, PartialEq, Message)]
pub struct Entry {
    /// Empty for the root. Otherwise each name has a slash before it.
    #[prost(bytes = "vec", tag = "1")]
    path: Vec<u8>,
    #[prost(message, required, tag = "2")]
    info: FileInfo,
    #[prost(message, repeated, tag = "3")]
    attributes: Vec<FileAttribute>,
    #[prost(message, optional, boxed, tag = "4")]
    quota: Option<Box<DirectoryQuota>>,
    /// In the order of their offsets. Only the first name of a file has them, and the attributes.
    #[prost(message, repeated, tag = "5")]
    chunks: Vec<Chunk>,
}

impl TreeEntry for Entry {
    fn chunks(&self) -> &[Chunk] {
        &self.chunks
    }

    fn size_bytes(&self) -> u64 {
        self.info.size_bytes
    }
}
