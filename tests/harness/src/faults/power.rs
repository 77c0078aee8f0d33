//! Real power failures: each node has its data directory and its store in ext4, on a disk that forgets.
//!
//! A kill alone loses nothing, because the host's cache survives it. A failure has these steps:
//! 1. The disks stop answering, and the processes are killed.
//! 2. The disks drop a part of their unflushed writes, and ext4 drops its cache.
//! 3. ext4 is mounted again, and the node starts with a new boot id.
//!
//! Needs root. `rounds` repeats this under a load.

mod disk;
mod freeze;
mod mounts;
pub mod rounds;

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use anyhow::{Context, Result};

pub use self::disk::Disk;
use crate::cluster::node::{NodeOptions, node_name};
use crate::cluster::{Cluster, SETTLE_DEADLINE};
use crate::support::process::Handle;
use crate::support::random::Random;
use crate::support::tools::run;
use crate::support::wait::{Look, until};
pub use freeze::Freezable;

/// Only written pages take memory.
const DISK_BYTES: u64 = 4 << 30;

/// The power supply of a cluster. Drop it before the cluster.
#[derive(Debug)]
pub struct Power {
    /// Each with the data directory of its node.
    disks: Vec<(Disk, PathBuf)>,
    random: Random,
    /// The pages of all disks that have lost a write.
    pub forgotten_pages: u64,
}

impl Power {
    /// The options of nodes whose disks are in memory.
    pub fn options() -> NodeOptions {
        NodeOptions { file_size: "512MiB".to_owned(), ..NodeOptions::default() }
    }

    /// Adds the nodes to a prepared cluster. Only the calling thread and its later children see their files.
    pub fn start(cluster: &mut Cluster, node_count: usize, seed: u64) -> Result<Self> {
        let directory = cluster.directory().canonicalize()?;
        let others = directory.parent().context("the work directory has no parent")?;
        mounts::enter_namespace(others)?;
        let disks = (0..node_count).map(|_| Disk::create(&directory.join("disk"), DISK_BYTES));
        let disks = disks.collect::<Result<Vec<_>>>()?;
        // The last thread of a namespace unmounts its file systems. A killed server would then wait for itself.
        mounts::enter_namespace(others)?;
        let mut power = Self { disks: Vec::new(), random: Random::new(seed), forgotten_pages: 0 };
        for (index, disk) in disks.into_iter().enumerate() {
            let device = disk.device.path().to_string_lossy();
            let extended = "nodiscard,lazy_itable_init=0,lazy_journal_init=1";
            run("mkfs.ext4", ["-q", "-b", "4096", "-N", "1024", "-J", "size=16", "-E", extended, &device])?;
            let data_dir = directory.join(node_name(index));
            fs::create_dir(&data_dir)?;
            mounts::mount_ext4(disk.device.path(), &data_dir)?;
            power.disks.push((disk, data_dir.clone()));
            fs::remove_dir(data_dir.join("lost+found"))?;
        }
        cluster.add_nodes(node_count)?;
        Ok(power)
    }

    /// From now on, all disks answer flushes without carrying them out.
    pub fn ignore_flushes(&self) {
        let held = Vec::from_iter(self.disks.iter().map(|(disk, _)| disk.hold()));
        held.into_iter().for_each(|mut media| media.ignores_flushes = true);
    }

    /// These nodes lose power at the same moment, together with `others`, which stand for processes on their hosts.
    ///
    /// Each unflushed write of a page survives with a chance of `kept_percent`.
    pub fn cut(
        &mut self,
        cluster: &mut Cluster,
        nodes: &[usize],
        others: &[Handle],
        kept_percent: u64,
    ) -> Result<()> {
        let mut processes = Vec::new();
        for index in nodes {
            processes.extend(cluster.node(*index).processes()?);
        }
        let held = Vec::from_iter(nodes.iter().map(|index| self.disks[*index].0.hold()));
        processes.iter().chain(others).try_for_each(|process| process.signal(libc::SIGKILL))?;
        for mut media in held {
            self.forgotten_pages += media.power_off(kept_percent, &mut self.random);
        }
        nodes.iter().try_for_each(|index| cluster.node_mut(*index).kill())?;
        processes.iter().chain(others).try_for_each(|process| process.wait_ended(SETTLE_DEADLINE))
    }

    /// These nodes stop cleanly. Then their hosts lose power, and all unflushed writes.
    pub fn shut_down(&mut self, cluster: &mut Cluster, nodes: &[usize]) -> Result<()> {
        for index in nodes {
            cluster.stop_node(*index)?;
            self.forgotten_pages += self.disks[*index].0.hold().power_off(0, &mut self.random);
        }
        Ok(())
    }

    /// Boots these nodes, and waits until they serve.
    pub fn restore(&self, cluster: &mut Cluster, nodes: &[usize]) -> Result<()> {
        let mut starts = Vec::new();
        for &index in nodes {
            let (disk, data_dir) = &self.disks[index];
            mounts::detach(data_dir)?;
            // The kernel closes the files of a killed process late. Until then, a mount would get the old cache.
            let unused = until("the old file system to end", SETTLE_DEADLINE, || {
                let opened = File::options().read(true).custom_flags(libc::O_EXCL).open(disk.device.path());
                Ok(opened.map_or_else(|error| Look::NotYet(error.to_string()), Look::Done))
            })?;
            drop(unused);
            disk.device.drop_cache()?;
            disk.hold().power_on();
            mounts::mount_ext4(disk.device.path(), data_dir)
                .context("mounting ext4 after a power failure")?;
            starts.push(cluster.node(index).ready_count()? + 1);
            cluster.node_mut(index).start_after_boot()?;
        }
        nodes.iter().zip(starts).try_for_each(|(index, starts)| cluster.node_mut(*index).wait_ready(starts))
    }
}

impl Drop for Power {
    fn drop(&mut self) {
        for (_, data_dir) in &self.disks {
            // It is not mounted after a failed `restore`.
            let _ = mounts::detach(data_dir);
        }
    }
}
