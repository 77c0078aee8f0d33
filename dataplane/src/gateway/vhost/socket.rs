//! Sockets: the files in `DATA_DIR/vhost/`, one for each volume that virtual machines may use.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::net::UnixListener;
use std::path::Path;

use xsan_common::net::sockets::listen_for_guests;
use xsan_formats::guests::SocketName;

/// Returns the names that an earlier process has left.
pub fn find(directory: &Path) -> Vec<SocketName> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Vec::new(),
        Err(error) => {
            tracing::error!(path = %directory.display(), %error, "the sockets of virtual machines cannot be found");
            return Vec::new();
        }
    };
    entries.flatten().filter_map(|entry| SocketName::of(&entry.path())).collect()
}

/// Binds the socket. Replaces the file of an earlier process, which the device locks keep from running.
pub fn bind(path: &Path) -> io::Result<UnixListener> {
    fs::create_dir_all(path.parent().expect("the path has a directory"))?;
    listen_for_guests(path)
}

/// Gives a bound socket a second name. One listener then counts and admits the clients of both.
pub fn link(bound: &Path, path: &Path) -> io::Result<()> {
    remove(path);
    fs::hard_link(bound, path)
}

pub fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "the socket of a virtual machine cannot be removed");
    }
}
