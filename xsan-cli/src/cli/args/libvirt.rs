//! The command line of `xsan-cli libvirt`.

use std::path::PathBuf;

use clap::Subcommand;

use crate::pool::DEFAULT_DIRECTORY;

#[derive(Clone, Debug, Subcommand)]
pub enum LibvirtCommand {
    /// Create a storage pool, and tell libvirt on this host of it. Each file in the pool is a volume
    #[command(after_help = "Examples:\n  \
        xsan-cli volume create --name vm-storage-001 --size 10TB\n  \
        xsan-cli libvirt create-pool --pool-name xsan-pool --volume-name vm-storage-001\n  \
        virsh vol-create-as xsan-pool vm1-disk.img 50G\n\n\
        Repeat the command on each host that runs guests. A node must run there; it starts xsan-pool.\n\
        The files have the policy of the volume, and together at most its size. Nothing is stored in the volume.")]
    CreatePool {
        /// Name of the pool, for libvirt and for the names of its volumes: POOL/FILE
        #[arg(long, value_name = "NAME")]
        pool_name: String,
        /// The volume that gives the pool its size limit and its policy
        #[arg(long, value_name = "NAME")]
        volume_name: String,
        /// Where xsan-pool serves the pools on this host
        #[arg(long, value_name = "DIR", default_value = DEFAULT_DIRECTORY)]
        directory: PathBuf,
        /// Let the files together be FACTOR times as large as the volume, or any size without FACTOR.
        /// Also changes an existing pool; 1 ends it
        #[arg(long, value_name = "FACTOR", num_args = 0..=1, default_missing_value = "unlimited", value_parser = percent)]
        overcommit: Option<u32>,
    },
    /// List the storage pools of the cluster
    #[command(after_help = "Example:\n  xsan-cli libvirt list-pools")]
    ListPools,
    /// Delete a storage pool without files. libvirt on this host forgets it, and its volume stays
    #[command(after_help = "Example:\n  xsan-cli libvirt delete-pool xsan-pool\n\n\
        Repeat the command on the other hosts.")]
    DeletePool {
        /// Name of the pool
        pool_name: String,
    },
}

/// Parses a factor such as `1.5` into percent. 0: no limit.
fn percent(text: &str) -> Result<u32, String> {
    if text.eq_ignore_ascii_case("unlimited") {
        return Ok(0);
    }
    match text.trim_end_matches(['x', 'X']).parse::<f64>() {
        Ok(factor) if (1.0..=10_000.0).contains(&factor) => Ok((factor * 100.0).round() as u32),
        _ => Err("write a factor from 1 to 10000, such as 1.5, or unlimited".to_owned()),
    }
}
