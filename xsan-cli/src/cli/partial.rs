//! Unfinished work of imports and exports: a failed or interrupted command leaves no partial file.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::image::ImageError;
use crate::failure::Failure;

/// An unfinished file, in a directory of its own beside its place. It is deleted unless it is finished.
///
/// It has its final name there, because a VMDK contains its own name.
pub struct Partial {
    directory: PathBuf,
    pub file: PathBuf,
}

impl Partial {
    pub fn new(file: &Path) -> io::Result<Self> {
        let name = file.file_name().ok_or(io::ErrorKind::InvalidFilename)?;
        let mut hidden = OsString::from(".");
        hidden.push(name);
        hidden.push(format!(".partial-{}", std::process::id()));
        let directory = file.with_file_name(hidden);
        fs::create_dir(&directory)?;
        Ok(Self { file: directory.join(name), directory })
    }

    /// Moves the file to its place. Returns the space that it uses.
    pub fn finish(self, place: &Path) -> io::Result<u64> {
        let file = File::open(&self.file)?;
        file.sync_all()?;
        fs::rename(&self.file, place)?;
        let parent = place.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(parent.unwrap_or(Path::new(".")))?.sync_all()?;
        Ok(file.metadata()?.blocks() * 512)
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.directory) {
            eprintln!("note: {} cannot be deleted: {error}", self.directory.display());
        }
    }
}

/// The signals that end a command. While this exists, they do not end the process.
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl Signals {
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Drops `work` at the first signal.
    pub async fn unless_interrupted<T>(
        &mut self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            // A terminal also interrupts qemu-img, whose end is then no error of its own.
            biased;
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = self.hangup.recv() => {}
            result = work => return result,
        }
        Err(ImageError::Interrupted.into())
    }
}
