//! Errors of backups and of their repositories.

use std::io;

use xsan_client::ChangesError;
use xsan_protocol::error::Code;

use crate::mounts::MountError;
use crate::saved::{SourceKind, describe};

/// The cluster or the options do not allow a backup or a restore.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("--repository: it is neither a directory nor s3://BUCKET/PREFIX")]
    PlaceInvalid,
    #[error("snapshot {snapshot}: another command has deleted it")]
    SnapshotDeleted { snapshot: String },
    /// A further point could replace the last good one. Only a full backup is allowed.
    #[error("{}: {loss}", describe(volume))]
    LostData { volume: String, loss: Loss },
    #[error("{}: it is encrypted, and its point would not be", describe(volume))]
    Unencrypted { volume: String },
    #[error("volume {volume}: it exists, and a restore never replaces a volume")]
    VolumeExists { volume: String },
    #[error("file system {name}: it exists, and a restore never replaces a file system")]
    FileSystemExists { name: String },
    /// `mark` is the file in its root that says so.
    #[error("file system {name}: its restore is running, or was killed")]
    FileSystemIncomplete { name: String, mark: String },
    #[error("{noun} {name}: only --policy decides about the properties of a {noun}", noun = kind.noun())]
    OnlyPolicy { kind: SourceKind, name: String },
    #[error("{}: --with-rules and --store are only for buckets", describe(volume))]
    OnlyForBuckets { volume: String },
    #[error("bucket {name}: it exists, and a restore never replaces a bucket")]
    BucketExists { name: String },
    /// `mark` is the key that says so.
    #[error("bucket {name}: a restore of it is running, or has failed")]
    BucketIncomplete { name: String, mark: String },
    #[error("bucket {name}: it is restored, except for {count} keys that clients have written meanwhile")]
    KeysWritten { name: String, count: u64 },
    #[error("bucket {name}: the saved access policy names the saved bucket")]
    PolicyNamesBucket { name: String },
    #[error("bucket {name}: it holds the repository, so its backup would copy itself")]
    RepositoryInside { name: String },
    #[error("bucket {name}: clients replace object {key:?} faster than the backup can open it")]
    KeyRestless { name: String, key: String },
    #[error("libvirt pool {pool}: it does not exist; xsan-cli libvirt list-pools shows the pools")]
    PoolMissing { pool: String },
    #[error("guest {guest}: {problem}")]
    Guest { code: Code, guest: String, problem: String },
    /// `what` is a guest or a volume that has a name or the UUID that the restore needs.
    #[error("guest {guest}: {what} exists, and a restore replaces nothing")]
    InTheWay { guest: String, what: String },
    #[error("volume {volume}: it has got no point, and the disks on top of it need one")]
    TemplateUnsaved { volume: String },
    #[error("selection: it has no volume, file system, bucket or guest")]
    NothingSelected,
    #[error("policy {policy}: it does not exist")]
    PolicyMissing { policy: String },
    #[error("policy {policy}: {} had it, and this cluster lacks it", describe(volume))]
    SavedPolicyMissing { policy: String, volume: String },
    #[error("{}", xsan_protocol::health::with_remedy(
        &format!("policy {policy}: it does not encrypt, and {} was encrypted", describe(volume)),
        "name the policy of the restore with --policy",
    ))]
    PolicyPlain { policy: String, volume: String },
}

impl BackupError {
    pub const fn code(&self) -> Code {
        match self {
            Self::PlaceInvalid
            | Self::OnlyPolicy { .. }
            | Self::OnlyForBuckets { .. }
            | Self::PolicyNamesBucket { .. }
            | Self::RepositoryInside { .. } => Code::InvalidArgument,
            Self::Guest { code, .. } => *code,
            Self::InTheWay { .. } => Code::AlreadyExists,
            Self::TemplateUnsaved { .. } => Code::PointPartial,
            Self::KeyRestless { .. } => Code::Busy,
            Self::KeysWritten { .. } => Code::ConditionFailed,
            Self::PoolMissing { .. }
            | Self::NothingSelected
            | Self::SnapshotDeleted { .. }
            | Self::PolicyMissing { .. }
            | Self::SavedPolicyMissing { .. } => Code::NotFound,
            Self::Unencrypted { .. } => Code::BackupUnencrypted,
            Self::PolicyPlain { .. } => Code::ProtectionLowered,
            Self::LostData { .. } => Code::ContentDiffers,
            Self::VolumeExists { .. } => Code::VolumeExists,
            Self::FileSystemExists { .. } | Self::BucketExists { .. } => Code::AlreadyExists,
            Self::FileSystemIncomplete { .. } | Self::BucketIncomplete { .. } => Code::VolumeIncomplete,
        }
    }

    pub(crate) fn object(&self) -> String {
        match self {
            Self::PlaceInvalid => "--repository".to_owned(),
            Self::PoolMissing { pool } => format!("libvirt pool {pool}"),
            Self::NothingSelected => "selection".to_owned(),
            Self::SnapshotDeleted { snapshot } => format!("snapshot {snapshot}"),
            Self::LostData { volume, .. }
            | Self::Unencrypted { volume }
            | Self::OnlyForBuckets { volume } => describe(volume),
            Self::VolumeExists { volume } | Self::TemplateUnsaved { volume } => format!("volume {volume}"),
            Self::Guest { guest, .. } | Self::InTheWay { guest, .. } => format!("guest {guest}"),
            Self::FileSystemExists { name } | Self::FileSystemIncomplete { name, .. } => {
                format!("file system {name}")
            }
            Self::OnlyPolicy { kind, name } => format!("{} {name}", kind.noun()),
            Self::BucketExists { name }
            | Self::BucketIncomplete { name, .. }
            | Self::PolicyNamesBucket { name }
            | Self::RepositoryInside { name }
            | Self::KeysWritten { name, .. }
            | Self::KeyRestless { name, .. } => format!("bucket {name}"),
            Self::PolicyMissing { policy }
            | Self::SavedPolicyMissing { policy, .. }
            | Self::PolicyPlain { policy, .. } => {
                format!("policy {policy}")
            }
        }
    }
}

/// Why a volume may lack data that its newest point has.
#[derive(Debug, thiserror::Error)]
pub enum Loss {
    #[error("it has lost data since point {point}, and the loss was accepted")]
    Accepted { point: String },
    #[error("it has lost data since point {point}, because a node was given up")]
    NodeGivenUp { point: String },
    #[error(
        "the recovered cluster lacks the snapshot of point {point}, so the volume may be older than that point"
    )]
    Recovered { point: String },
}

/// A problem of one repository. A `point` is named as `VOLUME@POINT`.
#[derive(Debug, thiserror::Error)]
pub enum RepositoryError {
    #[error(transparent)]
    Open(io::Error),
    #[error("its list: {0}")]
    List(io::Error),
    #[error("{file}: {source}")]
    File { file: String, source: io::Error },
    #[error("it has not stored {file}")]
    NotStored { file: String },
    #[error("it keeps versions of the deleted files in {folder}: {source}")]
    VersionsKept { folder: String, source: io::Error },
    #[error("{file} needs a newer xsan-cli")]
    FormatNewer { file: String },
    #[error(transparent)]
    Damaged(#[from] Damage),
    /// The place has a repository, and `point` went to another one.
    #[error("this cluster does not know it, but {point} went to {}; nothing was changed", went(*is_same_place))]
    Unknown { point: String, is_same_place: bool },
    #[error("it has no backups, and only --new-repository begins a repository; nothing was changed")]
    Absent,
    #[error(transparent)]
    Mount(MountError),
    /// The place has no repository, although `point` went to one.
    #[error("it has no backups, but {point} went to {}; nothing was changed", went(*is_same_place))]
    Missing { point: String, is_same_place: bool },
    #[error("it was removed or replaced during the backup")]
    Changed { is_replaced: bool },
    /// `wanted` is a volume or a point.
    #[error("it has no point of {wanted}")]
    NoPoint { wanted: String },
    #[error("{point} is encrypted{}", if *is_wrong { " with another passphrase" } else { "" })]
    PassphraseNeeded { point: String, is_wrong: bool },
    #[error("{later} builds on {point}")]
    BuiltOn { point: String, later: String },
    #[error("several volumes had the name {volume}, perhaps in other clusters")]
    Namesakes { volume: String },
    #[error("a restore reads {point}, or was killed within the last week")]
    BeingRead { point: String },
    #[error("it has no point to verify")]
    NothingToVerify,
    #[error("its points were deleted meanwhile; verify again")]
    DeletedMeanwhile,
    /// Several volumes had the name `volume`, so a restore must name its point.
    #[error("{newest} and {other} are points of different volumes")]
    Ambiguous { volume: String, newest: String, other: String },
    /// The backup that made the point has not saved all its volumes.
    #[error("the newest point {point} lacks {}", lacks.join(", "))]
    PointPartial { point: String, lacks: Vec<String> },
}

const fn went(is_same_place: bool) -> &'static str {
    if is_same_place { "a repository at this address" } else { "a repository at another address" }
}

impl RepositoryError {
    pub const fn code(&self) -> Code {
        match self {
            Self::Open(_) | Self::List(_) | Self::File { .. } | Self::NotStored { .. } => {
                Code::RepositoryUnusable
            }
            Self::VersionsKept { .. } => Code::VersionsKept,
            Self::FormatNewer { .. } => Code::Unsupported,
            Self::Damaged(_) => Code::BackupDamaged,
            Self::Unknown { .. } | Self::Changed { is_replaced: true } => Code::RepositoryUnknown,
            Self::Mount(error) => error.code(),
            Self::Absent | Self::Missing { .. } | Self::Changed { is_replaced: false } => {
                Code::RepositoryMissing
            }
            Self::NoPoint { .. } | Self::NothingToVerify | Self::DeletedMeanwhile => Code::NotFound,
            Self::Ambiguous { .. } => Code::InvalidArgument,
            Self::PassphraseNeeded { .. } => Code::PassphraseNeeded,
            Self::BuiltOn { .. } | Self::Namesakes { .. } | Self::BeingRead { .. } => Code::PointNeeded,
            Self::PointPartial { .. } => Code::PointPartial,
        }
    }
}

/// Why a point cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum Damage {
    #[error("{file} is damaged")]
    File { file: String },
    #[error("{file} is missing")]
    FileMissing { file: String },
    #[error("the changes of {file}: {source}")]
    Changes { file: String, source: ChangesError },
    #[error("the tree of {point} is invalid")]
    Tree { point: String },
    #[error("a tree names a chunk that its points lack")]
    Chunk,
    #[error("the file of point {point} is damaged")]
    Point { point: String },
    #[error("{file} is damaged, and may be the newest point; name one as {volume}@POINT")]
    MaybeNewest { file: String, volume: String },
    #[error("{point} needs {file}, which is missing or damaged")]
    Chain { point: String, file: String },
    #[error("{file} was not stored, or was deleted during the backup")]
    DeletedDuringBackup { file: String },
    #[error("a file of {point} or of its base is cut or damaged")]
    CutDuringBackup { point: String },
}
