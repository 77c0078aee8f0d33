//! Finds the NUMA nodes of a node's devices and of its network card, in sysfs.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use xsan_common::config::{Device, NodeConfig, Role};
use xsan_common::host;

/// The NUMA node of each capacity device, and that of the network card, as far as they are known.
pub fn of(config: &NodeConfig, devices: &[Device]) -> (Vec<Option<usize>>, Option<usize>) {
    let of_store = |device: &Device| {
        let file = fs::metadata(&device.path).ok()?;
        numa_node(&host::disk_directory(if file.file_type().is_block_device() {
            file.rdev()
        } else {
            file.dev()
        }))
    };
    let interface =
        host::addresses().into_iter().flatten().find(|(_, address)| *address == config.cluster.bind_ip);
    let card = interface.and_then(|(name, _)| numa_node_of_card(&Path::new("/sys/class/net").join(name)));
    (devices.iter().filter(|device| device.role == Role::Capacity).map(of_store).collect(), card)
}

/// The NUMA node of a device in sysfs, which the nearest bus device above it reports.
fn numa_node(directory: &Path) -> Option<usize> {
    let directory = fs::canonicalize(directory).ok()?;
    // The kernel writes -1 if it does not know the node.
    directory
        .ancestors()
        .find_map(|above| fs::read_to_string(above.join("numa_node")).ok())?
        .trim()
        .parse()
        .ok()
}

/// Like `numa_node`, through bridges, bonds and VLANs.
fn numa_node_of_card(interface: &Path) -> Option<usize> {
    numa_node(interface).or_else(|| {
        let entries = fs::read_dir(interface).ok()?.flatten();
        let mut lower = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("lower_"));
        lower.find_map(|entry| numa_node_of_card(&entry.path()))
    })
}
