//! The choices of an import.

use std::path::PathBuf;

use super::{ImageFormat, scratch};
use crate::http::HttpSettings;
use crate::properties::VolumeProperties;

#[derive(Clone)]
pub struct ImportOptions {
    /// That of the volume.
    pub name: String,
    /// The name of the disk in an archive that has several.
    pub member: Option<String>,
    /// `None`: the content decides, if the name of the file confirms it.
    pub format: Option<ImageFormat>,
    /// Let the content decide alone. A raw disk that begins like an image or an archive then gives other bytes.
    pub detect: bool,
    /// Accept images that take data from other files. An image from others could name any file of this host.
    pub allow_external_files: bool,
    /// Replace the data of a volume.
    pub overwrite: bool,
    /// With `overwrite`: keep no snapshot of the old data. A failure then leaves neither the old data nor the new.
    pub erase_first: bool,
    /// An existing volume is refused if any is given.
    pub properties: VolumeProperties,
    /// Holds an image that arrives as a stream, unless it is a raw disk for a new volume.
    pub temporary_directory: PathBuf,
    /// For the check of an image's server. qemu-img fetches the data with its own settings.
    pub http: HttpSettings,
}

impl ImportOptions {
    /// Imports into a new or an empty volume.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            member: None,
            format: None,
            detect: false,
            allow_external_files: false,
            overwrite: false,
            erase_first: false,
            properties: VolumeProperties::default(),
            temporary_directory: scratch::DIRECTORY.into(),
            http: HttpSettings::default(),
        }
    }

    /// Whether the user has left open that the input may be a raw disk, or something else.
    pub(super) const fn is_undecided(&self) -> bool {
        self.format.is_none() && !self.detect
    }
}
