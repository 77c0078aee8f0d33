//! Transfers move the data of volumes and file systems into a cluster, or out of it.
//!
//! - [`backup`] keeps incremental backups in a directory or an S3 bucket, and restores them.
//! - [`image`] imports and exports disk images.
//! - [`diff`] finds the changes between two snapshots, writes them to a file, and applies them to a copy.
//! - [`disk`] takes snapshots of overlays, and clones them, with their backing files.
//! - [`mirror`] has both ends of the transfer of a point between two clusters, for xsan-meta.
//! - [`sync`] copies a bucket from another S3 server.
//!
//! Each call takes a client of the SDK, a [`Monitor`] and its options. It returns a report or a [`TransferError`].
//! The monitor passes progress and notices to an [`Observer`], which can also cancel the work.
//!
//! ```text
//! struct Log(Canceller);
//!
//! impl Observer for Log {
//!     fn on_progress(&self, stage: Stage, progress: Progress) {
//!         tracing::info!(?stage, percent = progress.percent());
//!     }
//!
//!     fn cancellations(&self) -> io::Result<Cancellations> {
//!         Ok(self.0.cancellations())
//!     }
//! }
//!
//! let monitor = Monitor::new(Arc::new(Log(canceller.clone())));
//! let place = Place::directory("/mnt/backups");
//! let options = CreateOptions::new(["vm-1"], place.clone());
//! let first = backup::create(&client, &monitor, CreateOptions { new_repository: true, ..options.clone() }).await?;
//! let later = backup::create(&client, &monitor, CreateOptions { keep: NonZero::new(30), ..options }).await?;
//! let options = RestoreOptions { name: Some("vm-1-copy".into()), ..RestoreOptions::new("vm-1", place) };
//! let restored = backup::restore(&client, &monitor, options).await?;
//! ```
//!
//! `tests/tests/process/library.rs` has a whole program. Used by xsan-cli and xsan-meta. Needs a runtime of tokio.
//!
//! Invariants
//! - The crate uses no standard stream, signal or environment variable. They belong to the program.
//! - A cancelled call cleans up before it returns. A call that is dropped leaves the same state as a killed process.
//! - The future of each call is `Send`, so a server can spawn it.

pub mod backup;
mod compressed;
pub mod diff;
pub mod disk;
mod error;
pub mod exact;
mod http;
pub mod image;
mod job;
mod location;
pub mod mirror;
mod monitor;
pub mod mounts;
mod pages;
pub mod partial;
mod properties;
mod saved;
pub mod sync;
mod writer;

pub use error::{Left, TransferError};
pub use http::HttpSettings;
pub use location::Location;
pub use monitor::{Cancellations, Canceller, Monitor, Notice, Observer, Progress, Stage};
pub use properties::VolumeProperties;

#[cfg(test)]
mod tests;
