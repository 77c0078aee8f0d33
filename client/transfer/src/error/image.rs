//! Errors of the import and export of disk images.

use std::io;

use xsan_common::config::size::Size;
use xsan_protocol::error::Code;

/// The encryption of a zip archive, in [`ImageError::Encrypted`].
pub const ZIP_PASSWORD: &str = "a zip password";

/// A disk image cannot be imported or exported.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error(
        "qemu-img is missing on this host; it is in the package qemu-utils, or on Fedora and RHEL in qemu-img"
    )]
    ProgramMissing,
    /// `message` comes from qemu-img.
    #[error("{image}: {message}")]
    Tool { image: String, message: String },
    /// `message` comes from qemu-img.
    #[error("{image}: the image is damaged or incomplete: {message}")]
    Damaged { image: String, message: String },
    #[error("{image}: the image takes data from another file, {other}")]
    External { image: String, other: String },
    #[error("{image}: the image is incomplete: {why}")]
    CutOff { image: String, why: String },
    #[error("{image}: the raw disk is incomplete: {why}")]
    RawCutOff { image: String, why: String },
    #[error("{image} looks like {looks}, but may be a raw disk with such content")]
    Ambiguous { image: String, looks: String },
    /// A decoder has refused a compressed file or an archive.
    #[error("{image}: the file is damaged or incomplete: {source}")]
    Corrupt { image: String, source: io::Error },
    #[error("{image} is no disk image: {why}")]
    NotADisk { image: String, why: String },
    /// The source is a URL, or has too many layers.
    #[error("{image} is compressed or an archive, and cannot be unpacked here")]
    Packed { image: String },
    #[error("{image}: the archive cannot be unpacked here: {what}")]
    ArchiveUnsupported { image: String, what: String },
    #[error("{image} is encrypted with {with}")]
    Encrypted { image: String, with: &'static str },
    /// `message` comes from qemu-img.
    #[error("{image}: a file that the image needs cannot be opened: {message}")]
    BackingMissing { image: String, message: String },
    #[error("{image}: the VHD has only the changes since its parent")]
    VhdParent { image: String },
    #[error(
        "{image}: the image takes data from another file, {other}, but comes from a pipe or a packed file"
    )]
    ExternalInStream { image: String, other: String },
    #[error("{image} contains several disks: {disks}")]
    SeveralDisks { image: String, disks: String },
    #[error("{image} contains no {}; it has {members}", wanted.as_deref().unwrap_or("disk image"))]
    NoMember { image: String, wanted: Option<String>, members: String },
    #[error("{image} is no archive, so it has no members")]
    NoArchive { image: String },
    /// The stream of an export does not take the image.
    #[error("the output: {0}")]
    Output(io::Error),
    #[error("temporary file in {directory}: {source}")]
    Temporary { directory: String, source: io::Error },
    #[error("{file}: other bytes follow the changes that lead to {snapshot}")]
    BytesBehindChanges { file: String, snapshot: String },
    #[error("{image}: the image has no content")]
    Empty { image: String },
    #[error("{file}: the ending of the name stands for no format")]
    FormatUnknown { file: String },
    #[error("{file} exists already")]
    FileExists { file: String },
    #[error("{file} is no regular file")]
    NotRegular { file: String },
    #[error("{file}: {source}")]
    File { file: String, source: io::Error },
    #[error("volume {volume} exists already, and the options for a new volume do not change it")]
    VolumeExists { volume: String },
    #[error(
        "volume {volume}: no space is left for the data of the image, in the cluster or in a quota of xsan-cli quota list"
    )]
    ClusterFull { volume: String },
    #[error("volume {volume} has data")]
    VolumeHasData { volume: String },
    #[error("volume {volume} has {}, and the image {}", Size(*volume_bytes), Size(*image_bytes))]
    VolumeTooSmall { volume: String, volume_bytes: u64, image_bytes: u64 },
    #[error("volume {volume} is open at {nodes}")]
    VolumeOpen { volume: String, nodes: String, is_export: bool },
    #[error("volume {volume} is a disk of the running guest {guests}")]
    VolumeHeld { volume: String, guests: String, is_export: bool },
    #[error(
        "volume {volume} begins like an image in the format {format}; a copy of its bytes is not the guest's disk"
    )]
    ContentIsImage { volume: String, format: &'static str },
    #[error("volume {volume} is a file in the format {format}, but an import writes a raw disk")]
    TargetIsImage { volume: String, format: &'static str },
    #[error("{volume} takes data from the file {backing}, which may have changed since")]
    BackingIsLive { volume: String, backing: String },

    #[error("the backing files of {volume} form a loop at {backing}")]
    BackingLoop { volume: String, backing: String },
}

impl ImageError {
    /// The error for a failed read. Errors that do not come from the kernel come from a decoder.
    pub(crate) fn unreadable(image: &str, source: io::Error) -> Self {
        match source.raw_os_error() {
            Some(_) => Self::File { file: image.to_owned(), source },
            None => Self::Corrupt { image: image.to_owned(), source },
        }
    }

    pub fn code(&self) -> Code {
        match self {
            Self::ProgramMissing => Code::ProgramMissing,
            Self::Tool { .. } => Code::ImageFailed,
            Self::External { .. } | Self::ExternalInStream { .. } => Code::ImageExternal,
            Self::Empty { .. }
            | Self::Damaged { .. }
            | Self::CutOff { .. }
            | Self::RawCutOff { .. }
            | Self::Corrupt { .. }
            | Self::BackingLoop { .. }
            | Self::BytesBehindChanges { .. } => Code::FileInvalid,
            Self::NotADisk { .. } | Self::Packed { .. } | Self::NoMember { wanted: None, .. } => {
                Code::NotADisk
            }
            Self::Ambiguous { .. } => Code::ImageAmbiguous,
            Self::NoMember { .. } => Code::NotFound,
            Self::ArchiveUnsupported { .. } => Code::Unsupported,
            Self::Encrypted { .. } => Code::ImageEncrypted,
            Self::BackingMissing { .. } | Self::VhdParent { .. } => Code::BackingMissing,
            Self::SeveralDisks { .. } => Code::SeveralDisks,
            Self::FormatUnknown { .. }
            | Self::NotRegular { .. }
            | Self::NoArchive { .. }
            | Self::ContentIsImage { .. }
            | Self::BackingIsLive { .. }
            | Self::TargetIsImage { .. } => Code::InvalidArgument,
            Self::FileExists { .. } => Code::AlreadyExists,
            Self::File { .. } | Self::Output(_) | Self::Temporary { .. } => Code::FileUnusable,
            Self::VolumeExists { .. } => Code::VolumeExists,
            Self::ClusterFull { .. } => Code::StorageFull,
            Self::VolumeHasData { .. } => Code::VolumeHasData,
            Self::VolumeTooSmall { .. } => Code::VolumeTooSmall,
            Self::VolumeOpen { .. } | Self::VolumeHeld { .. } => Code::VolumeAttached,
        }
    }

    pub(crate) fn object(&self) -> String {
        match self {
            Self::ProgramMissing => "program qemu-img".to_owned(),
            Self::Output(_) => String::new(),
            Self::Temporary { directory, .. } => format!("directory {directory}"),
            Self::Tool { image: file, .. }
            | Self::External { image: file, .. }
            | Self::Damaged { image: file, .. }
            | Self::Empty { image: file }
            | Self::CutOff { image: file, .. }
            | Self::RawCutOff { image: file, .. }
            | Self::Ambiguous { image: file, .. }
            | Self::Corrupt { image: file, .. }
            | Self::NotADisk { image: file, .. }
            | Self::ArchiveUnsupported { image: file, .. }
            | Self::Encrypted { image: file, .. }
            | Self::BackingMissing { image: file, .. }
            | Self::ExternalInStream { image: file, .. }
            | Self::SeveralDisks { image: file, .. }
            | Self::NoMember { image: file, .. }
            | Self::Packed { image: file }
            | Self::VhdParent { image: file }
            | Self::NoArchive { image: file }
            | Self::BytesBehindChanges { file, .. }
            | Self::FormatUnknown { file }
            | Self::FileExists { file }
            | Self::NotRegular { file }
            | Self::File { file, .. } => format!("file {file}"),
            Self::VolumeExists { volume }
            | Self::ClusterFull { volume }
            | Self::VolumeHasData { volume }
            | Self::VolumeTooSmall { volume, .. }
            | Self::VolumeOpen { volume, .. }
            | Self::VolumeHeld { volume, .. }
            | Self::ContentIsImage { volume, .. }
            | Self::TargetIsImage { volume, .. }
            | Self::BackingIsLive { volume, .. }
            | Self::BackingLoop { volume, .. } => format!("volume {volume}"),
        }
    }
}
