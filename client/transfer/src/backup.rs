//! Incremental backups of volumes, file systems and buckets in a directory or an S3 bucket.
//!
//! - `repository` stores files, and `s3` does that in a bucket. Both block, so they run on other threads.
//! - `point` is the format: one state of a volume, as the changes since an earlier point. `packing` compresses and encrypts it.
//! - `identity` decides whether a place has the right repository, and `prune` which points expire.
//! - `create` and `restore` move the data. `source` shows them a file system or bucket like a volume.
//! - `files` and `buckets` have the formats of those, on top of `chunks`.
//!
//! `NAME:` means a file system wherever a volume can be named, and `NAME/` a bucket.

mod buckets;
mod chunks;
mod create;
mod delete;
mod error;
mod files;
mod identity;
mod list;
mod packing;
mod point;
mod prune;
mod repository;
mod restore;
pub(crate) mod s3;
mod source;

use std::time::SystemTime;

pub use create::{CreateOptions, Deletions, Plan, Planned, Saved, create, plan};
pub use delete::{DeleteOptions, delete};
pub use error::{BackupError, Damage, Loss, RepositoryError};
pub use list::{Listing, PointState, list, verify};
pub use packing::Passphrase;
use point::Point;
pub use repository::Place;
pub use restore::{RestoreOptions, Restored, restore};
pub use s3::{S3Keys, S3Settings};
pub use source::{SourceKind, find_source};

/// One saved state of a volume, file system or bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PointInfo {
    /// That of a file system ends with a colon, and that of a bucket with a slash.
    pub volume: String,
    pub kind: SourceKind,
    /// All points of one backup have the same.
    pub id: String,
    /// The point that the changes build on. `None`: it has all data.
    pub base: Option<String>,
    pub created_unix_ms: u64,
    pub size_bytes: u64,
    /// Its space in the repository, without that of its base.
    pub stored_bytes: u64,
    pub is_encrypted: bool,
    /// The id of the volume's cluster. Release 0.3.0 did not record it.
    pub cluster: Option<String>,
    /// Tells apart volumes of the same name.
    pub volume_created_unix_ms: u64,
    /// The last point from before each time that the volume has lost data.
    pub before_losses: Vec<String>,
}

impl PointInfo {
    fn of(point: &Point) -> Self {
        Self {
            volume: point.volume.clone(),
            kind: SourceKind::of(&point.volume),
            id: point.id.clone(),
            base: point.base.clone(),
            created_unix_ms: point.created_unix_ms,
            size_bytes: point.size_bytes,
            stored_bytes: point.stored_bytes(),
            is_encrypted: point.seal.is_some(),
            cluster: point.cluster.clone(),
            volume_created_unix_ms: point.volume_created_unix_ms,
            before_losses: point.before_losses.clone(),
        }
    }
}

fn now_unix_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
}
