//! Gives a volume to the `fsGroup` of a pod. kubelet would change each file, also of a file system that others share.
//!
//! Other pods may use the volume meanwhile. So each file is changed through a descriptor, which follows no link.

use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

fn open(path: &Path) -> io::Result<(File, Metadata)> {
    let file = File::options().read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW).open(path)?;
    file.metadata().map(|found| (file, found))
}

fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Its group may then read and write it. A directory passes that group on.
fn mode_for(found: &Metadata) -> u32 {
    found.mode() | if found.is_dir() { libc::S_ISGID | 0o770 } else { 0o660 }
}

fn give(file: &File, found: &Metadata, group: u32) -> io::Result<()> {
    chown(path_of(file), None, Some(group))?;
    fs::set_permissions(path_of(file), Permissions::from_mode(mode_for(found)))
}

/// Like kubelet, this leaves out a file that is immutable.
fn give_if_possible(file: &File, found: &Metadata, group: u32) -> io::Result<()> {
    match give(file, found, group) {
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => {
            let path = fs::read_link(path_of(file))?;
            tracing::warn!("{} keeps its group: {error}", path.display());
            Ok(())
        }
        result => result,
    }
}

/// Gives the group the root of a shared file system, unless that has content or another group than root's.
pub fn give_if_new(root: &Path, group: u32) -> io::Result<()> {
    let (root, found) = open(root)?;
    // An earlier attempt may have ended after its first step.
    let is_new = [0, group].contains(&found.gid()) && fs::read_dir(path_of(&root))?.next().is_none();
    if is_new { give(&root, &found, group) } else { Ok(()) }
}

/// Gives the group all files of a volume, unless it has the root already. That comes last.
pub fn give_all(root: &Path, group: u32) -> io::Result<()> {
    let (root, first) = open(root)?;
    if (first.gid(), first.mode()) == (group, mode_for(&first)) {
        return Ok(());
    }
    let mut entered = vec![(fs::read_dir(path_of(&root))?, root, first.clone())];
    while let Some((names, directory, found)) = entered.last_mut() {
        let Some(name) = names.next() else {
            give_if_possible(directory, found, group)?;
            entered.pop();
            continue;
        };
        match open(&name?.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
            Ok((_, found)) if found.is_symlink() || found.dev() != first.dev() => {}
            Ok((file, found)) if found.is_dir() => entered.push((fs::read_dir(path_of(&file))?, file, found)),
            Ok((file, found)) => give_if_possible(&file, &found, group)?,
        }
    }
    Ok(())
}
