//! Sockets: the files in `DATA_DIR/vhost/`, one for each volume that virtual machines may use.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use xsan_common::net::sockets::listen_for_guests;
use xsan_formats::ids::VolumeId;

const SUFFIX: &str = ".sock";

/// The path does not depend on the volume's name, which may change and contain `/`.
pub fn path(directory: &Path, volume: VolumeId) -> PathBuf {
    directory.join(format!("{}{SUFFIX}", volume.0))
}

/// Returns the volumes whose sockets an earlier process has left.
pub fn find(directory: &Path) -> Vec<VolumeId> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Vec::new(),
        Err(error) => {
            tracing::error!(path = %directory.display(), %error, "the sockets of virtual machines cannot be found");
            return Vec::new();
        }
    };
    let names = entries.flatten().map(|entry| entry.file_name());
    names.filter_map(|name| name.to_str()?.strip_suffix(SUFFIX)?.parse().ok().map(VolumeId)).collect()
}

/// Binds the socket. Replaces the file of an earlier process, which the device locks keep from running.
pub fn bind(path: &Path) -> io::Result<UnixListener> {
    fs::create_dir_all(path.parent().expect("the path has a directory"))?;
    listen_for_guests(path)
}

pub fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "the socket of a virtual machine cannot be removed");
    }
}
