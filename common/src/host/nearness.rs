//! Finds the hardware below a node's devices and its address, and its NUMA nodes, in sysfs.
//!
//! Invariant: a device whose parts lie on several NUMA nodes, or on an unknown one, has none.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The directory in sysfs of a block device, or of the disk below a file.
fn directory_of(path: &Path) -> Option<PathBuf> {
    let file = fs::metadata(path).ok()?;
    Some(super::disk_directory(if file.file_type().is_block_device() { file.rdev() } else { file.dev() }))
}

/// The directory in sysfs of a block device, or of the disk of a partition. A file has none.
fn block_device(path: &Path) -> Option<PathBuf> {
    fs::metadata(path).ok().filter(|file| file.file_type().is_block_device())?;
    fs::canonicalize(directory_of(path)?).ok()
}

/// The directories in sysfs that have the queues of a block device: its own, or the paths of a multipath NVMe.
pub fn queues(path: &Path) -> Vec<PathBuf> {
    let Some(directory) = block_device(path) else { return Vec::new() };
    let name = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
    // The paths of nvme0n2 are nvme0c1n2 and the like.
    let paths = name.rsplit_once('n').into_iter().flat_map(|(subsystem, namespace)| {
        let entries = hardware(&directory).into_iter().flat_map(fs::read_dir).flatten().flatten();
        let (start, end) = (format!("{subsystem}c"), format!("n{namespace}"));
        entries.filter(move |entry| {
            entry.file_name().to_str().is_some_and(|one| one.starts_with(&start) && one.ends_with(&end))
        })
    });
    let paths = Vec::from_iter(paths.map(|entry| entry.path()));
    if paths.is_empty() { vec![directory] } else { paths }
}

/// The directory in sysfs of the interface with this address.
pub fn interface(address: IpAddr) -> Option<PathBuf> {
    let (name, _) = super::addresses().ok()?.into_iter().find(|(_, own)| *own == address)?;
    Some(Path::new("/sys/class/net").join(name))
}

/// Of a block device, or of the disk below a file.
pub fn of_device(path: &Path) -> Option<usize> {
    numa_node(&directory_of(path)?)
}

pub fn of_card(address: IpAddr) -> Option<usize> {
    numa_node(&interface(address)?)
}

/// Whether this is a block device that consists only of NVMe.
pub fn is_nvme(path: &Path) -> bool {
    let disks = block_device(path).map(|directory| hardware(&directory)).unwrap_or_default();
    let is_nvme =
        |disk: &PathBuf| disk.file_name().is_some_and(|name| name.to_string_lossy().starts_with("nvme"));
    !disks.is_empty() && disks.iter().all(is_nvme)
}

/// The directories of the devices that a device in sysfs finally consists of.
pub fn hardware(directory: &Path) -> Vec<PathBuf> {
    let Ok(mut directory) = fs::canonicalize(directory) else { return Vec::new() };
    if directory.join("partition").exists() {
        directory.pop();
    }
    let parts = parts(&directory);
    if parts.is_empty() { vec![directory] } else { parts.iter().flat_map(|part| hardware(part)).collect() }
}

fn numa_node(directory: &Path) -> Option<usize> {
    // The nearest bus device above a device reports its node. The kernel writes -1 if it does not know that.
    let of_bus = |part: PathBuf| {
        part.ancestors()
            .find_map(|above| fs::read_to_string(above.join("numa_node")).ok())?
            .trim()
            .parse()
            .ok()
    };
    let mut nodes = hardware(directory).into_iter().map(of_bus);
    let first = nodes.next()?;
    first.filter(|_| nodes.all(|other| other == first))
}

/// The devices that a virtual one consists of.
fn parts(directory: &Path) -> Vec<PathBuf> {
    let links = |directory: PathBuf, start: &'static str| {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        let named = entries.filter(move |entry| entry.file_name().to_string_lossy().starts_with(start));
        named.map(|entry| entry.path()).filter(|path| path.is_symlink())
    };
    // Device-mapper and RAID; bridges, bonds and VLANs; the controllers of a multipath NVMe, in its subsystem.
    let (disks, cards) = (links(directory.join("slaves"), ""), links(directory.to_owned(), "lower_"));
    // The taps of guests are ports of a bridge too.
    let is_card =
        |path: &PathBuf| path.join("device").exists() || links(path.clone(), "lower_").next().is_some();
    disks.chain(cards.filter(is_card)).chain(links(directory.join("device"), "nvme")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For a multipath NVMe on node 0, `doctor` proposed cores of node 1, "near the devices".
    #[test]
    fn virtual_devices_are_where_all_their_parts_are() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            path
        };
        let write = |name: &str, text: &str| fs::write(path(name), text).unwrap();
        let link = |name: &str, target: &str| {
            fs::create_dir_all(path(target)).unwrap();
            std::os::unix::fs::symlink(path(target), path(name)).unwrap();
        };
        let node = |name: &str| numa_node(&path(name));
        [("pci0", "0\n"), ("pci1", "1\n"), ("pci2", "-1\n")]
            .into_iter()
            .for_each(|(bus, text)| write(&format!("{bus}/numa_node"), text));
        link("subsystem/nvme0", "pci0/nvme/nvme0");
        link("subsystem/nvme0n1/device", "subsystem");
        write("subsystem/nvme0n1/nvme0n1p1/partition", "1\n");
        link("dm-0/slaves/nvme0n1p1", "subsystem/nvme0n1/nvme0n1p1");
        link("dm-1/slaves/dm-0", "dm-0");
        link("md0/slaves/sda", "pci1/block/sda");
        assert_eq!(["subsystem/nvme0n1", "dm-1", "md0"].map(node), [Some(0), Some(0), Some(1)]);
        link("md0/slaves/sdb", "pci2/block/sdb");
        link("subsystem/nvme1", "pci1/nvme/nvme1");
        assert_eq!(["subsystem/nvme0n1", "dm-1", "md0"].map(node), [None; 3]);

        link("pci1/net/eth0/device", "pci1");
        link("bond0/lower_eth0", "pci1/net/eth0");
        link("br0/lower_bond0", "bond0");
        link("br0/lower_vnet0", "vnet0");
        assert_eq!(node("br0"), Some(1));
    }
}
