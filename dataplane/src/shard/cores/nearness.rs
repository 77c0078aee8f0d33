//! Finds the NUMA nodes of a node's devices and of its network card, in sysfs.
//!
//! Invariant: a device whose parts lie on several NUMA nodes, or on an unknown one, has none.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use xsan_common::host;

/// Of a block device, or of the disk below a file.
pub fn of_device(path: &Path) -> Option<usize> {
    let file = fs::metadata(path).ok()?;
    numa_node(&host::disk_directory(if file.file_type().is_block_device() {
        file.rdev()
    } else {
        file.dev()
    }))
}

pub fn of_card(address: IpAddr) -> Option<usize> {
    let (name, _) = host::addresses().ok()?.into_iter().find(|(_, own)| *own == address)?;
    numa_node(&Path::new("/sys/class/net").join(name))
}

/// The NUMA node of a device in sysfs. The nearest bus device above it reports that.
fn numa_node(directory: &Path) -> Option<usize> {
    let mut directory = fs::canonicalize(directory).ok()?;
    if directory.join("partition").exists() {
        directory.pop();
    }
    if let Some(text) =
        directory.ancestors().find_map(|above| fs::read_to_string(above.join("numa_node")).ok())
    {
        // The kernel writes -1 if it does not know the node.
        return text.trim().parse().ok();
    }
    let mut nodes = parts(&directory).into_iter().map(|part| numa_node(&part));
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
