//! Errors of the import and export of disk images.

use std::io;

use xsan_nodekit::size::Size;
use xsan_protocol::error::Code;

use crate::failure::Failure;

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
    #[error("interrupted")]
    Interrupted,
    /// An import ended early, and the command has deleted the volume that it had created.
    #[error("{cause}; the new volume {volume} was deleted again")]
    Deleted { volume: String, cause: Box<Failure> },
    /// An import ended early, and the volume is still there.
    #[error("{cause}; volume {volume} has only a part of the image")]
    Incomplete { volume: String, cause: Box<Failure> },
}

impl ImageError {
    pub fn code(&self) -> Code {
        match self {
            Self::ProgramMissing => Code::ProgramMissing,
            Self::Tool { .. } => Code::ImageFailed,
            Self::External { .. } => Code::ImageExternal,
            Self::Empty { .. } | Self::Damaged { .. } => Code::FileInvalid,
            Self::FormatUnknown { .. }
            | Self::NotRegular { .. }
            | Self::ContentIsImage { .. }
            | Self::BackingIsLive { .. }
            | Self::TargetIsImage { .. } => Code::InvalidArgument,
            Self::FileExists { .. } => Code::AlreadyExists,
            Self::File { .. } => Code::FileUnusable,
            Self::VolumeExists { .. } => Code::VolumeExists,
            Self::VolumeHasData { .. } => Code::VolumeHasData,
            Self::VolumeTooSmall { .. } => Code::VolumeTooSmall,
            Self::VolumeOpen { .. } | Self::VolumeHeld { .. } => Code::VolumeAttached,
            Self::Interrupted => Code::Interrupted,
            Self::Deleted { cause, .. } | Self::Incomplete { cause, .. } => cause.code(),
        }
    }

    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Damaged { .. } => {
                "copy the image again from its origin, or repair it with qemu-img check -r all"
            }
            Self::FormatUnknown { .. } => "name the format with --format",
            Self::FileExists { .. } => "choose another name, or replace the file with --overwrite",
            Self::NotRegular { .. } => "name a new file",
            Self::VolumeExists { .. } => "choose another name, or leave these options out",
            Self::ContentIsImage { .. } => {
                "give --content-format with the format that the guest's definition names for this disk; raw copies the bytes"
            }
            Self::TargetIsImage { .. } => {
                "give --format raw to copy an image of that format as it is; else import into a new file that ends with .img, or write the file in the pool's directory with qemu-img convert"
            }
            Self::BackingIsLive { .. } => {
                "clone the snapshots of both files into the pool, join the clones with qemu-img rebase -u, and export the upper one"
            }
            Self::VolumeHeld { is_export: false, .. } => "stop the guest, or import into a new volume",
            Self::VolumeOpen { is_export: true, .. } | Self::VolumeHeld { is_export: true, .. } => {
                "export a snapshot, because a copy of a volume in use mixes old and new data"
            }
            Self::Deleted { cause, .. } => cause.remedy(),
            Self::Incomplete { .. } => "remove the cause, then import again with --overwrite",
            _ => self.code().remedy(),
        }
    }

    /// Returns the affected object, for programs.
    pub fn object(&self) -> String {
        match self {
            Self::ProgramMissing => "program qemu-img".to_owned(),
            Self::Interrupted => String::new(),
            Self::Tool { image: file, .. }
            | Self::External { image: file, .. }
            | Self::Damaged { image: file, .. }
            | Self::Empty { image: file }
            | Self::FormatUnknown { file }
            | Self::FileExists { file }
            | Self::NotRegular { file }
            | Self::File { file, .. } => format!("file {file}"),
            Self::VolumeExists { volume }
            | Self::VolumeHasData { volume }
            | Self::VolumeTooSmall { volume, .. }
            | Self::VolumeOpen { volume, .. }
            | Self::VolumeHeld { volume, .. }
            | Self::ContentIsImage { volume, .. }
            | Self::TargetIsImage { volume, .. }
            | Self::BackingIsLive { volume, .. }
            | Self::Deleted { volume, .. }
            | Self::Incomplete { volume, .. } => format!("volume {volume}"),
        }
    }
}
