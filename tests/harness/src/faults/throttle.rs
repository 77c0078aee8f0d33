//! Slow writes: a control group limits how many writes per second a process sends to a block device.
//!
//! Works with control groups of version 1 and 2. Needs root. Removing the group ends the limit.
//!
//! Source: the kernel's `Documentation/admin-guide/cgroup-v1/blkio-controller.rst`.
//! Source for version 2: `cgroup-v2.rst`, "IO Interface Files".

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

const VERSION_1: &str = "/sys/fs/cgroup/blkio";
const VERSION_2: &str = "/sys/fs/cgroup";

/// Limits the writes of a process until it is dropped.
#[derive(Debug)]
pub struct SlowWrites {
    pid: u32,
    group: PathBuf,
}

impl SlowWrites {
    /// - `device`: a whole disk or a loop device.
    pub fn of(pid: u32, device: &Path, per_second: u32) -> Result<Self> {
        let name = device.file_name().context("a device has a name")?;
        let number = fs::read_to_string(Path::new("/sys/block").join(name).join("dev"))?;
        let number = number.trim();
        let (root, file, limit) = if Path::new(VERSION_1).is_dir() {
            (VERSION_1, "blkio.throttle.write_iops_device", format!("{number} {per_second}"))
        } else {
            fs::write(Path::new(VERSION_2).join("cgroup.subtree_control"), "+io")
                .context("the io controller: control groups need root")?;
            (VERSION_2, "io.max", format!("{number} wiops={per_second}"))
        };
        let group = Path::new(root).join(format!("xsan-test-{pid}"));
        fs::create_dir(&group).with_context(|| format!("{}: control groups need root", group.display()))?;
        // The group is owned from here on, so that it is removed if one of the next steps fails.
        let slow = Self { pid, group };
        fs::write(slow.group.join(file), limit).with_context(|| format!("{file} of {}", device.display()))?;
        fs::write(slow.group.join("cgroup.procs"), pid.to_string())?;
        Ok(slow)
    }
}

impl Drop for SlowWrites {
    fn drop(&mut self) {
        let root = self.group.parent().expect("it was made below the root");
        // Only a group without processes can be removed. The process may also have ended.
        let _ = fs::write(root.join("cgroup.procs"), self.pid.to_string());
        if let Err(error) = fs::remove_dir(&self.group) {
            eprintln!("{} cannot be removed: {error}", self.group.display());
        }
    }
}
