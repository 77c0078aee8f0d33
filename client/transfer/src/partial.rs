//! Files that appear only once they are complete: a failed or cancelled export leaves no partial file.
//!
//! Invariant: no other user can read the data at any time, whatever the umask or the mode of a replaced file is.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use crate::monitor::Monitor;

/// Separates the name of the file from the process id, in the name of the directory.
const MARK: &str = ".partial-";
/// Most symbolic links that are followed, as in Linux.
const LINKS_MAX: usize = 40;

/// An unfinished file, in a directory of its own beside its place. It is deleted unless it is finished.
///
/// It has its final name there, because a VMDK contains its own name.
/// The directory also has a lock file of its own name. After SIGKILL, the next export beside it deletes it.
pub struct Partial {
    directory: PathBuf,
    /// The final path, behind all symbolic links.
    place: PathBuf,
    file: PathBuf,
    lock: Option<File>,
    monitor: Monitor,
}

impl Partial {
    /// Prepares to write `file`. The monitor gets a note about each directory that cannot be deleted.
    pub fn new(monitor: &Monitor, file: &Path) -> io::Result<Self> {
        let place = follow_links(file)?;
        let name = place.file_name().ok_or(io::ErrorKind::InvalidFilename)?;
        delete_abandoned(monitor, parent(&place));
        let mut hidden = OsString::from(".");
        hidden.push(name);
        hidden.push(format!("{MARK}{}", std::process::id()));
        let directory = place.with_file_name(&hidden);
        DirBuilder::new().mode(0o700).create(&directory)?;
        let mut partial =
            Self { file: directory.join(name), directory, place, lock: None, monitor: monitor.clone() };
        let lock = create_private(&partial.directory.join(hidden))?;
        // On a file system without locks, other exports cannot lock it either, and so they keep the directory.
        let _ = lock.try_lock();
        partial.lock = Some(lock);
        create_private(&partial.file)?;
        Ok(partial)
    }

    /// The path of the empty file. The caller, or its qemu-img, opens it there, and so keeps its mode.
    pub fn path(&self) -> &Path {
        &self.file
    }

    /// Moves the file to its place. Returns the space that it uses.
    pub fn finish(self) -> io::Result<u64> {
        let file = File::open(&self.file)?;
        file.sync_all()?;
        fs::rename(&self.file, &self.place)?;
        File::open(parent(&self.place))?.sync_all()?;
        Ok(file.metadata()?.blocks() * 512)
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        // NFS cannot delete a directory with an open file.
        self.lock = None;
        delete(&self.monitor, &self.directory);
    }
}

/// Creates a file that only its owner can read.
pub(crate) fn create_private(file: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(file)
}

fn delete(monitor: &Monitor, directory: &Path) {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            monitor.note(format_args!("{} cannot be deleted: {error}", directory.display()));
        }
        _ => {}
    }
}

/// The directory of a file, also if its path has only one name.
pub fn parent(file: &Path) -> &Path {
    file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Returns the path that a write to `file` would reach. That file need not exist.
pub fn follow_links(file: &Path) -> io::Result<PathBuf> {
    let mut place = file.to_owned();
    for _ in 0..LINKS_MAX {
        if !place.is_symlink() {
            return Ok(place);
        }
        place = parent(&place).join(fs::read_link(&place)?);
    }
    Err(Errno::LOOP.into())
}

/// Deletes the directories of exports that were killed.
///
/// The process id protects an export that has no lock yet. The lock protects one of another host or container.
fn delete_abandoned(monitor: &Monitor, parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let text = name.to_string_lossy();
        let pid = text.strip_prefix('.').and_then(|rest| rest.rsplit_once(MARK)?.1.parse::<u32>().ok());
        let Some(pid) = pid.filter(|_| entry.file_type().is_ok_and(|kind| kind.is_dir())) else { continue };
        let is_running = pid != std::process::id() && Path::new(&format!("/proc/{pid}")).exists();
        // Without a lock file, nothing shows that the directory is one of ours, or that its export has ended.
        let lock = File::options().write(true).open(entry.path().join(&name));
        if !is_running && lock.is_ok_and(|lock| lock.try_lock().is_ok()) {
            delete(monitor, &entry.path());
        }
    }
}
