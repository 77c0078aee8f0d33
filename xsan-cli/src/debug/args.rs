//! The command line of xsan-debug.

use std::str::FromStr;

use clap::{Parser, Subcommand};
use xsan_protocol::units::BLOCK_SIZE;

use crate::connection::Connection;
use crate::measure::KindOptions;

const EXAMPLES: &str = "\
Examples:
  xsan-debug cluster-status
  xsan-debug volume-layout vm-1
  xsan-debug block-location vm-1:17         the block with index 17
  xsan-debug block-location vm-1@68000000   the block that holds that byte
  xsan-debug perf-stats --node node-002
  xsan-debug why vm-1                       the reason for slow operations
  xsan-debug --json cluster-topology

The exit codes are those of xsan-cli.
Code 4 also means that the named node, or every replica of the block, does not answer.";

/// Shows internal details of an XSAN storage cluster: placement, replicas, versions and latencies.
#[derive(Clone, Debug, Parser)]
#[command(name = "xsan-debug", version, after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    pub connection: Connection,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Show Raft, heartbeats, process runs, and groups that are not healthy. With --json, show all groups
    #[command(
        after_help = "Examples:\n  xsan-debug cluster-status\n  xsan-debug --json cluster-status | jq '.group_list[] | select(.state != \"healthy\")'"
    )]
    ClusterStatus,
    /// Show the nodes of each failure domain, with their shards and stores
    #[command(after_help = "Example:\n  xsan-debug --json cluster-topology")]
    ClusterTopology,
    /// Draw the NUMA nodes of each host, with their shards, disks, network card and pinned guests
    #[command(after_help = "Examples:\n  xsan-debug cores\n  xsan-debug cores --node node-002\n\n\
        It measures the load of the shards for one second.")]
    Cores {
        /// Show only this node
        #[arg(long)]
        node: Option<String>,
    },
    /// Show the internal ids of a volume, and the state of its groups
    #[command(after_help = "Example:\n  xsan-debug volume-info vm-1")]
    VolumeInfo {
        /// Name of the volume
        #[arg(value_name = "VOLUME")]
        name: String,
    },
    /// Show which nodes hold a volume, group by group
    #[command(after_help = "Example:\n  xsan-debug volume-layout vm-1")]
    VolumeLayout {
        /// Name of the volume
        #[arg(value_name = "VOLUME")]
        name: String,
    },
    /// Show where one block is stored on every replica, with versions and device offsets
    #[command(
        after_help = "Examples:\n  xsan-debug block-location vm-1:17         the block with index 17\n  xsan-debug block-location vm-1@68000000   the block that holds that byte"
    )]
    BlockLocation {
        /// Block to find: VOLUME:INDEX with the number of the block, or VOLUME@BYTE with an offset
        block: Block,
    },
    /// Show latencies and counters of the data processes since their start
    #[command(after_help = "Examples:\n  xsan-debug perf-stats\n  xsan-debug perf-stats --node node-002")]
    PerfStats {
        /// Show only this node
        #[arg(long)]
        node: Option<String>,
    },
    /// Show where the operations of a volume, bucket or file system spend their time, and what to do about it
    #[command(
        after_help = "Examples:\n  xsan-debug why vm-1\n  xsan-debug why photos --bucket --seconds 10\n\n\
        It measures for some seconds, while clients use it."
    )]
    Why {
        /// Name of the volume, bucket or file system
        name: String,
        #[command(flatten)]
        kind: KindOptions,
        /// Duration of the measurement
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=3600))]
        seconds: u64,
    },
    /// Verify the names, counts and space of a file system, while clients use it. Exits with 1 if it has a problem
    #[command(after_help = "Example:\n  xsan-debug fs-check home\n\n\
        It reads the last checkpoint, which is about a second old. That may take minutes; --timeout does not limit it.")]
    FsCheck {
        /// Name of the file system
        name: String,
    },
    /// Collect the state of the cluster and the logs of all nodes in one archive, for a bug report
    #[command(after_help = "Examples:\n  xsan-debug bundle\n  xsan-debug bundle report.tar.gz\n\n\
        The archive has names and addresses, but no keys, no tokens, and no data of clients.")]
    Bundle {
        /// The new file [default: xsan-bundle-TIME.tar.gz]
        file: Option<std::path::PathBuf>,
    },
    /// Print a completion script for a shell
    #[command(after_help = "Example:\n  xsan-debug completion bash > /etc/bash_completion.d/xsan-debug")]
    Completion {
        /// Shell that reads the script
        shell: clap_complete::Shell,
    },
}

/// A block, as the user names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    pub volume: String,
    pub index: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    #[error("write VOLUME:INDEX or VOLUME@BYTE, for example vm-1:17 or vm-1@68MiB")]
    Malformed,
    #[error("{0}")]
    Offset(xsan_common::config::size::SizeError),
}

impl FromStr for Block {
    type Err = BlockError;

    fn from_str(text: &str) -> Result<Self, BlockError> {
        // The name of a snapshot contains an @ too, and no name contains a colon.
        let (volume, index) = if let Some((volume, index)) = text.rsplit_once(':') {
            (volume, index.parse().map_err(|_| BlockError::Malformed)?)
        } else if let Some((volume, offset)) = text.rsplit_once('@') {
            let byte = xsan_common::config::size::parse(offset).map_err(BlockError::Offset)?;
            (volume, byte / BLOCK_SIZE as u64)
        } else {
            return Err(BlockError::Malformed);
        };
        if volume.is_empty() {
            return Err(BlockError::Malformed);
        }
        Ok(Self { volume: volume.to_owned(), index })
    }
}
