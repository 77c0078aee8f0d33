//! The name and the kind under which a node lists a new device.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::config::Media;
use crate::host;

/// Returns a name of the device that stays the same after a boot, and its kind as the kernel reports it.
///
/// # Errors
/// The path does not exist.
pub fn describe(path: &Path) -> io::Result<(PathBuf, Media)> {
    let found = fs::metadata(path)?;
    let (path, number) = match found.file_type().is_block_device() {
        true => (stable_name(&fs::canonicalize(path)?, Path::new("/dev/disk")), found.rdev()),
        false => (std::path::absolute(path)?, found.dev()),
    };
    let rotational = fs::read_to_string(host::disk_directory(number).join("queue/rotational"));
    Ok((path, if rotational.is_ok_and(|text| text.trim() == "1") { Media::Hdd } else { Media::Ssd }))
}

/// The size of a device or a file. It opens neither.
pub fn size_bytes(path: &Path) -> Option<u64> {
    let found = fs::metadata(path).ok()?;
    if !found.file_type().is_block_device() {
        return Some(found.len());
    }
    let (major, minor) = (libc::major(found.rdev()), libc::minor(found.rdev()));
    let sectors = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/size")).ok()?;
    sectors.trim().parse::<u64>().ok()?.checked_mul(512)
}

/// The whole disk below a device or a file. `None`: it lies on several disks, or on none.
pub fn disk_below(path: &Path) -> Option<PathBuf> {
    let found = fs::metadata(path).ok()?;
    let number = if found.file_type().is_block_device() { found.rdev() } else { found.dev() };
    let directory = fs::canonicalize(host::disk_directory(number)).ok()?;
    let is_multipath =
        fs::read_to_string(directory.join("dm/uuid")).is_ok_and(|uuid| uuid.starts_with("mpath-"));
    match &Vec::from_iter(fs::read_dir(directory.join("slaves")).into_iter().flatten().flatten())[..] {
        [] => Some(Path::new("/dev").join(directory.file_name()?)),
        [first, others @ ..] if others.is_empty() || is_multipath => {
            disk_below(&Path::new("/dev").join(first.file_name()))
        }
        _ => None,
    }
}

/// The best name that udev has in `links` for the block device at `path`, or else `path`.
///
/// A name such as `/dev/sdb` depends on the order in which the kernel finds the disks.
/// `nvme-MODEL_SERIAL` moves between the namespaces of a drive, and `lvm-pv-uuid` ends with a format.
fn stable_name(path: &Path, links: &Path) -> PathBuf {
    const BEST_FIRST: [&str; 11] = [
        "by-id/nvme-eui.",
        "by-id/nvme-uuid.",
        "by-id/nvme-nvme.",
        "by-id/wwn-",
        "by-id/dm-uuid-",
        "by-id/md-uuid-",
        "by-partuuid/",
        "by-id/scsi-3",
        "by-id/ata-",
        "by-id/scsi-",
        "by-id/virtio-",
    ];
    let all = ["by-id", "by-partuuid"]
        .into_iter()
        .flat_map(|kind| fs::read_dir(links.join(kind)))
        .flatten()
        .flatten();
    let own =
        all.map(|link| link.path()).filter(|link| fs::canonicalize(link).is_ok_and(|target| target == path));
    let ranked = own.filter_map(|link| {
        let name = link.strip_prefix(links).ok()?.to_str()?;
        Some((BEST_FIRST.iter().position(|start| name.starts_with(start))?, link))
    });
    ranked.min().map_or_else(|| path.to_owned(), |(_, link)| link)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The name that sorts first was one that udev moves to other namespaces, whose content could then be erased.
    #[test]
    fn a_disk_gets_only_a_name_that_always_means_it() {
        let directory = tempfile::tempdir().expect("a directory");
        let links = directory.path().canonicalize().expect("it exists");
        let disk = links.join("nvme0n2");
        fs::write(&disk, "").and_then(|()| fs::create_dir(links.join("by-id"))).expect("it is writable");
        let add = |name: &str| std::os::unix::fs::symlink(&disk, links.join(name)).expect("it is writable");
        add("by-id/nvme-ACME_123");
        add("by-id/lvm-pv-uuid-abc");
        assert_eq!(stable_name(&disk, &links), disk);
        add("by-id/nvme-eui.0025");
        assert_eq!(stable_name(&disk, &links), links.join("by-id/nvme-eui.0025"));
    }
}
