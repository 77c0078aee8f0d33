//! Incremental backups of volumes, file systems and buckets in a directory or an S3 bucket.
//!
//! - `repository` stores files, by `directory` or in a bucket by `s3`. They block, so they run on other threads.
//! - `point` is the format: one state of a volume, as the changes since an earlier point. `packing` compresses and encrypts it.
//! - `selection` finds the sources, also for `snapshots`. `identity` decides whether a place has the right repository.
//! - `prune` chooses the points that expire, by the time of `clock`.
//! - `create` and `restore` move the data. `source` shows them a file system or bucket like a volume.
//! - `files` and `buckets` have the formats of those, on top of `chunks`.
//! - `overlays` restores the backing files of a pool's file with it. `compare` recognises a restored volume.
//! - `guests` saves the definition of a guest beside its volumes, and restores them together.
//!
//! `NAME:` means a file system wherever a volume can be named, and `NAME/` a bucket.

mod buckets;
mod chunks;
mod clock;
mod compare;
mod create;
mod delete;
mod directory;
mod files;
mod guests;
mod identity;
mod list;
mod overlays;
mod packing;
mod point;
mod prune;
mod repository;
mod restore;
pub(crate) mod s3;
mod selection;
mod snapshots;
mod source;
mod stored;

use std::time::SystemTime;

pub use crate::error::backup::{BackupError, Damage, Loss, RepositoryError};
pub use crate::saved::{PointInfo, SourceKind};
pub use create::{
    Batch, CreateOptions, Deletions, Outcome, Plan, Planned, Saved, create, create_batch, plan, plan_batch,
};
pub use delete::{DeleteOptions, delete};
pub use guests::definition::mirrored::mirrored_definition;
pub use guests::{RestoredGuest, RestoredImage, libvirt_uri, restore_guest};
pub use list::{Listing, PointState, list, list_sources, verify};
pub use packing::Passphrase;
pub use repository::Place;
pub use restore::{RestoreOptions, RestorePlan, Restored, plan_restore, restore};
pub use s3::{S3Keys, S3Settings};
pub use selection::{Selection, Unsaved};
pub use snapshots::take_snapshots;
pub use source::find_source;
pub use xsan_protocol::retention::Calendar;

fn now_unix_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
}
