//! The SDK: programs use it to talk to an XSAN cluster.
//!
//! Used by the command line tools, xsan-node and xsan-pool. `docs/api.md` is its introduction.
//! Must not depend on the crates of the control plane and the data plane.

mod address;
mod changes;
mod closing;
mod control;
mod disk;
mod error;
mod files;
mod identity;
pub mod mapping;
mod objects;
pub mod overlay;
pub mod view;
mod volume;

pub use address::{Address, AddressError};
pub use changes::{Change, ChangesError, ChangesHead, ChangesReader, ChangesWriter};
pub use closing::{CLOSE_WAIT, once_closed};
pub use control::{ControlClient, Options};
pub use disk::{DISK_REQUEST_MAX, Disk, DiskError, Extent, relay};
pub use error::{ClientError, Refusal};
pub use files::{Exact, FileChange, FileDownload, Listing, Piece, Pieces, PutFileOptions};
pub use objects::{
    Bucket, Download, FileSystem, GatewayReport, GetOptions, Object, ObjectClient, ObjectError, PutOptions,
};
pub use volume::{ChangedExtents, OpenVolume, Readable, VolumeError, booted_node};
pub use xsan_rpc::{Credentials, CredentialsError, Dialer};
