//! Finds out whether a directory is below a mount point whose disk is not mounted. Backups must not go there.
//!
//! `/etc/fstab` and the operator's mount units of systemd declare the mount points. The units of packages do not
//! count: hosts have a `tmp.mount` that they never use. Every call blocks.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use xsan_protocol::error::Code;

const FSTAB: &str = "/etc/fstab";
const UNIT_DIRECTORIES: [&str; 2] = ["/etc/systemd/system", "/run/systemd/system"];
const MOUNTINFO: &str = "/proc/self/mountinfo";

#[derive(Debug, thiserror::Error)]
pub enum MountError {
    #[error("{} is not mounted, although {} declares it; nothing was changed", point.display(), file.display())]
    NotMounted { point: PathBuf, file: PathBuf },
    #[error("{}: {source}", file.display())]
    Unreadable { file: PathBuf, source: io::Error },
}

impl MountError {
    pub const fn code(&self) -> Code {
        match self {
            Self::NotMounted { .. } => Code::DiskNotMounted,
            Self::Unreadable { .. } => Code::FileUnusable,
        }
    }
}

/// Checks that no missing disk would cover `directory`. That need not exist.
pub fn check_mounted(directory: &Path) -> Result<(), MountError> {
    // The look at the directory comes first, because it starts an automount.
    let _ = fs::read_dir(directory);
    let directory = resolved(directory);
    let mounted = mount_points(&read(Path::new(MOUNTINFO))?);
    let nearest = directory.ancestors().position(|above| mounted.iter().any(|point| point == above));
    let bare = Vec::from_iter(directory.ancestors().take(nearest.unwrap_or(usize::MAX)));
    for (point, file) in declared()? {
        // A mounted file system may hang, so its path is not resolved. A chroot does not list its root.
        if !mounted.contains(&point) && point.parent().is_some() && bare.contains(&resolved(&point).as_path())
        {
            return Err(MountError::NotMounted { point, file });
        }
    }
    Ok(())
}

/// The absolute path without symbolic links, as far as it exists.
fn resolved(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let real = |above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
    path.ancestors().find_map(real).unwrap_or_else(|| path.clone())
}

/// A missing file is empty.
fn read(file: &Path) -> Result<String, MountError> {
    match fs::read(file) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(source) => Err(MountError::Unreadable { file: file.to_owned(), source }),
    }
}

/// Each mount point, with the file that declares it.
fn declared() -> Result<Vec<(PathBuf, PathBuf)>, MountError> {
    let fstab = read(Path::new(FSTAB))?;
    let mut all = Vec::from_iter(in_fstab(&fstab).map(|point| (point, FSTAB.into())));
    for entry in UNIT_DIRECTORIES.into_iter().flat_map(fs::read_dir).flatten().flatten() {
        // A masked unit is a link to /dev/null.
        let unit = entry.path();
        all.extend(
            of_unit(&entry.file_name().to_string_lossy())
                .filter(|_| unit.is_file())
                .map(|point| (point, unit)),
        );
    }
    Ok(all)
}

fn in_fstab(text: &str) -> impl Iterator<Item = PathBuf> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let pairs = lines.filter_map(|line| match Vec::from_iter(line.split_whitespace())[..] {
        [source, point, ..] => Some((of_table(source), of_table(point))),
        _ => None,
    });
    // A directory that is bound to itself needs no disk.
    pairs.filter(|(source, point)| point.is_absolute() && source != point).map(|(_, point)| point)
}

/// systemd demands that the name of a mount unit is its mount point. The file itself may have a password, and mode 600.
fn of_unit(name: &str) -> Option<PathBuf> {
    let path = name.strip_suffix(".mount")?.replace('-', "/");
    Some(Path::new("/").join(unescape(&path, "\\x", 2, 16)))
}

fn of_table(field: &str) -> PathBuf {
    unescape(field, "\\", 3, 8)
}

/// Replaces each `mark` and its digits with that byte.
fn unescape(text: &str, mark: &str, digit_count: usize, radix: u32) -> PathBuf {
    let mut parts = text.split(mark);
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let decoded = part
            .split_at_checked(digit_count)
            .and_then(|(digits, rest)| Some((u8::from_str_radix(digits, radix).ok()?, rest)));
        match decoded {
            Some((byte, rest)) => bytes.extend([byte].into_iter().chain(rest.bytes())),
            None => bytes.extend(mark.bytes().chain(part.bytes())),
        }
    }
    OsString::from_vec(bytes).into()
}

/// The mount points that show other files than their bare directories.
///
/// `ReadWritePaths=` of systemd binds a directory to itself, whether its disk is mounted or not.
fn mount_points(mountinfo: &str) -> Vec<PathBuf> {
    struct Mount<'a> {
        id: &'a str,
        parent: &'a str,
        device: &'a str,
        root: PathBuf,
        point: PathBuf,
        /// A subvolume of btrfs may be mounted at the place that it has in its parent.
        is_subvolume: bool,
    }
    let mounts =
        Vec::from_iter(mountinfo.lines().filter_map(|line| match Vec::from_iter(line.split(' '))[..] {
            [id, parent, device, root, point, .., options] => {
                let is_subvolume =
                    options.split(',').any(|option| option.strip_prefix("subvol=") == Some(root));
                Some(Mount { id, parent, device, root: of_table(root), point: of_table(point), is_subvolume })
            }
            _ => None,
        }));
    let is_bound_to_itself = |mount: &Mount<'_>| {
        let mut parents = mounts.iter().filter(|other| other.id == mount.parent && other.id != mount.id);
        parents.any(|parent| {
            parent.device == mount.device
                && mount
                    .point
                    .strip_prefix(&parent.point)
                    .is_ok_and(|rest| parent.root.join(rest) == mount.root)
        })
    };
    mounts
        .iter()
        .filter(|mount| mount.is_subvolume || !is_bound_to_itself(mount))
        .map(|mount| mount.point.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fstab_and_units_name_their_mount_points() {
        let fstab = " # /dev/a /old ext4\nUUID=1\t/mnt/my\\040disk/ ext4 noauto 0 0\n/dev/b none swap sw\n\n\
            /srv /srv/ none bind,nodev\n";
        assert!(in_fstab(fstab).eq([Path::new("/mnt/my disk")]));
        assert_eq!(of_unit("mnt-usb\\x2d1.mount"), Some("/mnt/usb-1".into()));
        assert_eq!(of_unit("mnt.service"), None);
    }

    #[test]
    fn a_directory_that_is_bound_to_itself_has_no_disk() {
        let table = "1 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
            2 1 8:1 /mnt/bare /mnt/bare rw - ext4 /dev/sda1 rw\n\
            3 1 8:1 /srv/other /mnt/bound rw - ext4 /dev/sda1 rw\n\
            4 1 8:17 / /mnt/disk rw - ext4 /dev/sdb1 rw\n\
            5 1 8:1 /srv /srv rw - btrfs /dev/sda1 rw,subvolid=7,subvol=/srv\n";
        assert_eq!(mount_points(table), ["/", "/mnt/bound", "/mnt/disk", "/srv"].map(PathBuf::from));
    }
}
