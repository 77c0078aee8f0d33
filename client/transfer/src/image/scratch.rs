//! Temporary files for images. They have no name, so the kernel frees them however the process ends.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use crate::error::image::ImageError;

/// The default. `/tmp` is often in memory, and too small for disks.
pub const DIRECTORY: &str = "/var/tmp";

/// The directory of the files.
#[derive(Clone, Debug)]
pub struct Scratch(pub PathBuf);

impl Scratch {
    pub fn file(&self) -> Result<File, ImageError> {
        tempfile::tempfile_in(&self.0).map_err(|source| self.error(source))
    }

    /// The error for a failure of one of the files.
    pub fn error(&self, source: io::Error) -> ImageError {
        ImageError::Temporary { directory: self.0.display().to_string(), source }
    }
}
