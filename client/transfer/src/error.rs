//! The errors of transfers, each with its number of the error table.

pub mod backup;
pub mod image;

use std::{fmt, io};

use xsan_client::{ChangesError, ClientError, DiskError, ObjectError, VolumeError};
use xsan_protocol::error::Code;

use backup::{BackupError, RepositoryError};
use image::ImageError;

/// The reason why a transfer failed.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The cluster refused a request, or did not answer. `object` is empty for the whole cluster.
    #[error("{}{source}", prefix(object, source))]
    Cluster { object: String, source: ClientError },
    /// A volume could not be opened, read or written.
    #[error("volume {volume}: {source}")]
    Disk { volume: String, source: DiskError },
    /// An open volume has failed for another reason than those of `Cluster` and `Disk`.
    #[error(transparent)]
    Volume(VolumeError),
    /// The data of a file could not be read or written.
    #[error(transparent)]
    Object(ObjectError),
    /// The operating system has refused a thread, a socket or a temporary file.
    #[error(transparent)]
    System(io::Error),
    /// The cluster's feature level is too low.
    #[error("{what} works once the upgrade of the cluster is finished")]
    NotUpgraded { what: &'static str },
    #[error("volume {volume}: {}", Code::BlocksLost.what())]
    BlocksLost { volume: String },
    #[error("volume {volume}: the quota {prefix} is used up")]
    QuotaFull { volume: String, prefix: String },
    /// `file` is a point or a snapshot of an overlay.
    #[error("{file}: {problem}")]
    DiskIncomplete { file: String, problem: String },
    /// The caller has cancelled the transfer.
    #[error("interrupted")]
    Interrupted,
    /// An import or restore has failed after it had changed its volume.
    #[error("{cause}; {}", Outcome(*left, volume))]
    Unfinished { volume: String, left: Left, cause: Box<Self> },
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// `repository` is a text such as `repository /mnt/backups`.
    #[error("{repository}: {source}")]
    Repository { repository: String, source: RepositoryError },
    /// `bucket` is a text such as `bucket s3://old`.
    #[error("{bucket}: {source}")]
    Source { bucket: String, source: io::Error },
    #[error(transparent)]
    Image(#[from] ImageError),
    /// The other cluster has broken the protocol.
    #[error("the peer has sent an invalid piece: {what}")]
    PieceInvalid { what: &'static str },
    /// A file with changes of a volume has a problem.
    #[error("{path}: {source}")]
    Changes { path: String, source: ChangesError },
    /// The volume does not have the content that the changes in a file build on.
    #[error("volume {volume} {difference}; nothing was changed")]
    ContentDiffers { volume: String, difference: Difference },
    /// The snapshot has the name of the one that the changes build on, but is not known as a copy of it.
    #[error(
        "snapshot {snapshot} was not imported from the {origin} that the changes build on; nothing was changed"
    )]
    OtherBase { snapshot: String, origin: String },
    /// A file has the changes of several snapshots, and only the first were applied.
    #[error("imported up to {snapshot}, but not the rest: {cause}")]
    ChainBroken { snapshot: String, cause: Box<Self> },
}

/// A refusal names its object itself.
fn prefix(object: &str, source: &ClientError) -> String {
    if !object.is_empty() && source.is_silence() { format!("{object}: ") } else { String::new() }
}

/// The state in which a failed import or restore has left its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Left {
    Deleted,
    RolledBack,
    /// It refuses clients.
    Incomplete,
    /// It has a part of the content, and a cluster without tasks does not know that.
    Unprotected,
    /// The cluster has not confirmed the end of the task.
    Unknown,
}

struct Outcome<'a>(Left, &'a str);

impl fmt::Display for Outcome<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(left, volume) = self;
        match left {
            Left::Deleted => write!(f, "the new volume {volume} was deleted again"),
            Left::RolledBack => write!(f, "volume {volume} was rolled back to its last complete content"),
            Left::Incomplete => write!(f, "volume {volume} is incomplete, and refuses clients"),
            Left::Unprotected => write!(f, "volume {volume} has only a part of its new content"),
            Left::Unknown => write!(f, "volume {volume} may be incomplete"),
        }
    }
}

impl TransferError {
    /// The number of the error table.
    pub fn code(&self) -> Code {
        match self {
            Self::Cluster { source, .. } => source.code(),
            Self::Disk { source, .. } => source.code(),
            Self::Volume(error) => error.code(),
            Self::Object(error) => error.code(),
            Self::System(_) => Code::Internal,
            Self::NotUpgraded { .. } => Code::UpgradeUnfinished,
            Self::BlocksLost { .. } => Code::BlocksLost,
            Self::QuotaFull { .. } => Code::TenantFull,
            Self::DiskIncomplete { .. } => Code::DiskIncomplete,
            Self::Interrupted => Code::Interrupted,
            Self::Unfinished { cause, .. } | Self::ChainBroken { cause, .. } => cause.code(),
            Self::Backup(error) => error.code(),
            Self::Repository { source, .. } => source.code(),
            Self::Source { .. } => Code::SourceUnreadable,
            Self::Image(error) => error.code(),
            Self::PieceInvalid { .. } => Code::FrameInvalid,
            Self::Changes { source: ChangesError::Io(error), .. } => match error.kind() {
                io::ErrorKind::AlreadyExists => Code::AlreadyExists,
                _ => Code::FileUnusable,
            },
            Self::Changes { .. } => Code::FileInvalid,
            Self::ContentDiffers { .. } | Self::OtherBase { .. } => Code::ContentDiffers,
        }
    }

    /// The affected object, for example `volume vm-1`. It is empty if there is none.
    pub fn object(&self) -> String {
        match self {
            Self::Cluster { source: ClientError::Refused(refusal), .. } => refusal.object.clone(),
            Self::Cluster { object, .. } | Self::Object(ObjectError::Io { object, .. }) => object.clone(),
            Self::Volume(error) => format!("volume {}", error.volume()),
            Self::Disk { volume, .. }
            | Self::BlocksLost { volume }
            | Self::QuotaFull { volume, .. }
            | Self::Unfinished { volume, .. }
            | Self::ContentDiffers { volume, .. } => format!("volume {volume}"),
            Self::Backup(error) => error.object(),
            Self::Repository { repository: object, .. } | Self::Source { bucket: object, .. } => {
                object.clone()
            }
            Self::Image(error) => error.object(),
            Self::DiskIncomplete { file, .. } => {
                format!("volume {}", file.split('@').next().unwrap_or_default())
            }
            Self::Changes { path, .. } => format!("file {path}"),
            Self::OtherBase { snapshot, .. } | Self::ChainBroken { snapshot, .. } => {
                format!("snapshot {snapshot}")
            }
            Self::Object(_)
            | Self::System(_)
            | Self::NotUpgraded { .. }
            | Self::PieceInvalid { .. }
            | Self::Interrupted => String::new(),
        }
    }

    /// Whether the failed request may have been carried out. `Unfinished` describes its result itself.
    pub fn is_uncertain(&self) -> bool {
        match self {
            Self::Cluster { source, .. } => source.is_uncertain(),
            Self::Object(error) => error.is_uncertain(),
            _ => false,
        }
    }
}

impl From<ClientError> for TransferError {
    fn from(source: ClientError) -> Self {
        Self::Cluster { object: String::new(), source }
    }
}

impl From<ObjectError> for TransferError {
    fn from(error: ObjectError) -> Self {
        match error {
            ObjectError::Cluster { object, source } => Self::Cluster { object, source },
            error => Self::Object(error),
        }
    }
}

impl From<VolumeError> for TransferError {
    fn from(error: VolumeError) -> Self {
        match error {
            VolumeError::Cluster { volume, source } => {
                Self::Cluster { object: format!("volume {volume}"), source }
            }
            VolumeError::Disk { volume, source } => Self::Disk { volume, source },
            error => Self::Volume(error),
        }
    }
}

/// Adds the affected object to the error of a call. A timeout does not name the object itself.
pub trait About<T> {
    fn about(self, kind: &str, name: &str) -> Result<T, TransferError>;
}

impl<T> About<T> for Result<T, ClientError> {
    fn about(self, kind: &str, name: &str) -> Result<T, TransferError> {
        self.map_err(|source| TransferError::Cluster { object: format!("{kind} {name}"), source })
    }
}

/// Why a volume cannot take the changes of a file. The text completes "the volume".
#[derive(Debug, thiserror::Error)]
pub enum Difference {
    #[error("has a snapshot {name} already, with the content of {origin}: this file was imported already")]
    Imported { name: String, origin: String },
    #[error("has a snapshot {name} already")]
    SnapshotExists { name: String },
    #[error("is open at {}", nodes.join(", "))]
    Open { nodes: Vec<String> },
    #[error("lacks the snapshot {base}, which the changes build on")]
    BaseMissing { base: String },
    #[error("was shrunk since its snapshot {base}, and lacks data that the changes build on")]
    Shrunk { base: String },
    #[error("has changed since its snapshot {base}")]
    Changed { base: String },
    #[error("has data; a complete backup needs an empty volume")]
    NotEmpty,
}
