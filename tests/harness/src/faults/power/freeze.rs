//! A data directory on a file system that `fsfreeze` stops, as a hanging system disk does. The node's store is elsewhere.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};

use super::mounts;
use crate::cluster::Cluster;
use crate::cluster::node::node_name;
use crate::faults::device::LoopDevice;
use crate::support::tools::run;

const BYTES: u64 = 256 << 20;

#[derive(Debug)]
pub struct Freezable {
    data_dir: PathBuf,
    _device: LoopDevice,
}

/// Thaws the file system when it is dropped.
#[derive(Debug)]
pub struct Frozen<'a>(&'a Freezable);

impl Freezable {
    /// Call it before the node is added. Only the calling thread and its later children see its files.
    pub fn mount(cluster: &mut Cluster, index: usize) -> Result<Self> {
        let directory = cluster.directory().canonicalize()?;
        mounts::enter_namespace(directory.parent().context("the work directory has no parent")?)?;
        let (device, data_dir) = (LoopDevice::over_memory(BYTES, BYTES)?, directory.join(node_name(index)));
        run("mkfs.ext4", ["-q", "-m", "0", &device.path().to_string_lossy()])?;
        fs::create_dir(&data_dir)?;
        mounts::mount_ext4(device.path(), &data_dir)?;
        fs::remove_dir(data_dir.join("lost+found"))?;
        cluster.use_device(index, LoopDevice::over_memory(BYTES, BYTES)?);
        Ok(Self { data_dir, _device: device })
    }

    pub fn freeze(&self) -> Result<Frozen<'_>> {
        run("fsfreeze", ["--freeze".as_ref(), self.data_dir.as_os_str()]).map(|_| Frozen(self))
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        if let Err(error) = run("fsfreeze", ["--unfreeze".as_ref(), self.0.data_dir.as_os_str()]) {
            eprintln!("{error:#}");
        }
    }
}

impl Drop for Freezable {
    fn drop(&mut self) {
        if let Err(error) = mounts::detach(&self.data_dir) {
            eprintln!("{error:#}");
        }
    }
}
