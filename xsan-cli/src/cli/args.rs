//! The command line of xsan-cli.

use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use xsan_nodekit::size;
use xsan_protocol::placement::DEFAULT_FAILURE_DOMAIN;

use crate::connection::Connection;

mod libvirt;
mod policy;
mod snapshot;
mod vm;
mod volume;

pub use libvirt::LibvirtCommand;
pub use policy::{PolicyCommand, PolicyOptions};
pub use snapshot::SnapshotCommand;
pub use vm::VmCommand;
pub use volume::{
    Access, Durability, ExportOptions, ImageFormat, ImportOptions, LimitOptions, PropertyOptions,
    VolumeCommand,
};

const EXAMPLES: &str = "\
Examples:
  xsan-cli cluster status
  xsan-cli volume create --name vm-1 --size 100GB --replica-count 3
  xsan-cli --address 192.168.1.12 volume list
  xsan-cli --json node info node-001
  XSAN_ADDRESS=192.168.1.10,192.168.1.11 xsan-cli cluster status
  source <(xsan-cli completion bash)

Exit codes:
  0  success
  1  the cluster refused the command; stderr shows the error number and what to do
  2  wrong usage
  3  no node answers at any address
  4  no answer in time, or no quorum: the change may or may not have been made
  5  the command succeeded, but its output could not be written
  With --dry-run, exit code 1 means that the change would be refused.
  For xsan-cli health, 0 means healthy, 1 warnings and 2 errors.

Words:
  replica         a copy of data on one node
  group           a part of the cluster's data, with replicas on different nodes
  store           a device (or two devices) of a node that holds replicas
  scrub           a background check that compares the replicas of a group
  failure domain  nodes that may fail together, for example a rack";

/// Manages an XSAN storage cluster: its nodes and its volumes. Any node of the cluster answers.
#[derive(Clone, Debug, Parser)]
#[command(name = "xsan-cli", version, after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    pub connection: Connection,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Show and configure the whole cluster
    Cluster {
        #[command(subcommand)]
        command: ClusterCommand,
    },
    /// Show, maintain and remove nodes, which are the hosts of the cluster
    Node {
        #[command(subcommand)]
        command: NodeCommand,
    },
    /// Create, show, resize and delete volumes, which are the virtual disks of the cluster
    Volume {
        #[command(subcommand)]
        command: VolumeCommand,
    },
    /// Take, show and delete snapshots, which keep the content of volumes
    Snapshot {
        #[command(subcommand)]
        command: SnapshotCommand,
    },
    /// Create, show and change policies, which are named properties of volumes
    Policy {
        #[command(subcommand)]
        command: PolicyCommand,
    },
    /// Compare all replicas in the background, to find damaged data
    Scrub {
        #[command(subcommand)]
        command: ScrubCommand,
    },
    /// Create, show and delete storage pools of libvirt, whose files are volumes
    Libvirt {
        #[command(subcommand)]
        command: LibvirtCommand,
    },
    /// Attach volumes to virtual machines of libvirt, list these, and take snapshots of them
    Vm {
        #[command(subcommand)]
        command: VmCommand,
    },
    /// Show what clients do with each volume
    Stats {
        #[command(subcommand)]
        command: StatsCommand,
    },
    /// List problems and notices, the highest severity first. The exit code is the highest severity
    #[command(
        after_help = "Examples:\n  xsan-cli health\n  xsan-cli --json health\n\nExit codes: 0 no finding or info, 1 warning, 2 error.\nAll findings: docs/health.md"
    )]
    Health,
    /// List recent events, for example nodes that went down
    #[command(after_help = "Example:\n  xsan-cli events")]
    Events,
    /// Print a completion script for a shell
    #[command(after_help = "Example:\n  xsan-cli completion bash > /etc/bash_completion.d/xsan-cli")]
    Completion {
        /// Shell that reads the script
        shell: clap_complete::Shell,
    },
}

#[derive(Clone, Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show health, nodes, free space and running repairs
    #[command(after_help = "Example:\n  xsan-cli cluster status")]
    Status,
    /// Change a setting of the whole cluster
    #[command(after_help = "Examples:\n  xsan-cli cluster set down-out-interval 600s\n  \
        xsan-cli cluster set scrub-rate 50MiB\n  xsan-cli cluster set deep-scrub-interval 7d\n  \
        xsan-cli cluster set slow-nodes demote\n  xsan-cli cluster set fill-limit 90%")]
    Set {
        #[command(subcommand)]
        setting: Setting,
    },
    /// Show or finish an upgrade of all nodes to a new release
    Upgrade {
        #[command(subcommand)]
        command: UpgradeCommand,
    },
}

#[derive(Clone, Copy, Debug, Subcommand)]
pub enum UpgradeCommand {
    /// Show which nodes support the new release
    #[command(after_help = "Example:\n  xsan-cli cluster upgrade status")]
    Status,
    /// Start to use the features of the new release. After that, no node can go back to the previous release
    #[command(after_help = "Example:\n  xsan-cli cluster upgrade finish")]
    Finish,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Setting {
    /// Set how long a node may be down before its replicas are rebuilt on other nodes
    #[command(after_help = "Example:\n  xsan-cli cluster set down-out-interval 30min")]
    DownOutInterval {
        /// Time, for example 600s, 10min, 2h or 1d
        #[arg(value_parser = interval)]
        value: Duration,
    },
    /// Choose how to treat nodes that are much slower than the others
    #[command(after_help = "Example:\n  xsan-cli cluster set slow-nodes demote")]
    SlowNodes {
        #[arg(ignore_case = true)]
        value: SlowNodes,
    },
    /// Set how far new replicas may fill a store. The rest stays free for writes of clients
    #[command(after_help = "Example:\n  xsan-cli cluster set fill-limit 90%")]
    FillLimit {
        /// Percentage, for example 90%
        #[arg(value_parser = percent)]
        value: u32,
    },
    /// Let rebuilds and moves of data end sooner, at the cost of busy clients
    #[command(after_help = "Example:\n  xsan-cli cluster set rebuild-weight 8")]
    RebuildWeight {
        /// From 1, which spares clients most, to 100
        value: u32,
    },
    /// Let scrubs end sooner, at the cost of busy clients. They stay below scrub-rate
    #[command(after_help = "Example:\n  xsan-cli cluster set scrub-weight 4")]
    ScrubWeight {
        /// From 1, which spares clients most, to 100
        value: u32,
    },
    /// Set the time between two scrubs of each group, which compare its replicas
    #[command(
        after_help = "Examples:\n  xsan-cli cluster set scrub-interval 12h\n  xsan-cli cluster set scrub-interval off"
    )]
    ScrubInterval {
        /// Time, for example 12h or 1d, or the word off
        #[arg(value_parser = interval_or_off)]
        value: Duration,
    },
    /// Set the time between two deep scrubs of each group, which read every page of every replica
    #[command(after_help = "Example:\n  xsan-cli cluster set deep-scrub-interval 7d")]
    DeepScrubInterval {
        /// Time, for example 7d, or the word off
        #[arg(value_parser = interval_or_off)]
        value: Duration,
    },
    /// Limit how much data per second scrubs read in each shard, which is one thread per CPU core.
    /// The other replicas of a group read the same amount
    #[command(after_help = "Example:\n  xsan-cli cluster set scrub-rate 50MiB")]
    ScrubRate {
        /// Data per second, for example 50MiB
        #[arg(value_parser = rate)]
        value: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SlowNodes {
    /// Only report slow nodes. Clients wait for them
    Report,
    /// Clients do not wait for slow nodes, unless too few replicas would remain.
    /// Slow nodes still receive every write
    Demote,
}

#[derive(Clone, Debug, Subcommand)]
pub enum StatsCommand {
    /// Show operations, data and latencies of each volume and node, measured for a second
    #[command(after_help = "Examples:\n  xsan-cli stats show\n  xsan-cli stats show vm-1 --watch\n\n\
        Latencies count since the node started or since the last reset, without the wait for the volume's limits.\n\
        LIMITED is the mean wait of an operation because of these limits, after the gateway has read it.\n\
        A client with a deep queue waits longer, because its other requests are not read meanwhile.")]
    Show {
        /// Show only this volume
        volume: Option<String>,
        /// Measure again and again, until the command is interrupted
        #[arg(long)]
        watch: bool,
    },
    /// Start the latencies of all volumes again
    #[command(after_help = "Example:\n  xsan-cli stats reset")]
    Reset,
}

#[derive(Clone, Debug, Subcommand)]
pub enum ScrubCommand {
    /// Start a scrub now, in the background
    #[command(
        after_help = "Examples:\n  xsan-cli scrub start --deep\n  xsan-cli scrub start --deep --volume vm-1\n  \
        xsan-cli scrub start --group 1.17"
    )]
    Start {
        /// Also read every page of every replica
        #[arg(long)]
        deep: bool,
        /// Scrub only this group, for example 1.17, which is group 17 of pool 1
        #[arg(long, value_parser = group)]
        group: Option<u32>,
        /// Scrub only the groups that can contain data of this volume
        #[arg(long, conflicts_with = "group")]
        volume: Option<String>,
        /// Scrub every group [default]
        #[arg(long, conflicts_with_all = ["group", "volume"])]
        all: bool,
    },
    /// Show running and requested scrubs, and the results of the last ones
    #[command(after_help = "Example:\n  xsan-cli scrub status")]
    Status,
    /// Cancel requested scrubs. Regular scrubs continue
    #[command(after_help = "Example:\n  xsan-cli scrub stop")]
    Stop,
}

#[derive(Clone, Debug, Subcommand)]
pub enum NodeCommand {
    /// List all nodes
    #[command(after_help = "Example:\n  xsan-cli node list")]
    List,
    /// Show one node and its stores
    #[command(after_help = "Example:\n  xsan-cli node info node-001")]
    Info {
        /// Name of the node, or its number
        id: String,
    },
    /// Start or end the maintenance of a node.
    /// A node in maintenance leads no group, and its replicas are not rebuilt elsewhere while it is down
    #[command(after_help = "Example:\n  xsan-cli node maintenance node-003 on --dry-run")]
    Maintenance {
        /// Name of the node, or its number
        id: String,
        /// on starts the maintenance, off ends it
        #[arg(value_enum, ignore_case = true)]
        state: Switch,
        /// Start the maintenance even if the I/O of some groups stops without the node
        #[arg(long)]
        force: bool,
        /// Change nothing. Only show the expected effect
        #[arg(long)]
        dry_run: bool,
    },
    /// Estimate how much data would move to a new node. To join a node, use xsan-node --join-cluster
    #[command(
        after_help = "Example:\n  xsan-cli node join --dry-run --capacity 4TiB --failure-domain rack-2"
    )]
    Join {
        /// Total size of all devices of the new node, for example 4TiB
        #[arg(long, value_parser = size::parse)]
        capacity: u64,
        /// Failure domain of the new node, as in its configuration
        #[arg(long, default_value = DEFAULT_FAILURE_DOMAIN)]
        failure_domain: String,
        /// Change nothing. Only show the expected effect
        #[arg(long, required = true)]
        dry_run: bool,
    },
    /// Move the replicas of a node to other nodes, then remove the node from the cluster
    #[command(
        after_help = "Examples:\n  xsan-cli node remove node-004 --dry-run\n  xsan-cli node remove node-004 --wait\n  \
        xsan-cli node remove --cancel node-004\n  xsan-cli node remove node-004 --force    # the node is dead"
    )]
    Remove(RemoveOptions),
}

#[derive(Clone, Debug, clap::Args)]
pub struct RemoveOptions {
    /// Name of the node, or its number
    pub id: String,
    /// Remove a dead node without moving its data. Data that only this node holds is LOST
    #[arg(long, conflicts_with = "cancel")]
    pub force: bool,
    /// Cancel an earlier removal
    #[arg(long, conflicts_with = "wait")]
    pub cancel: bool,
    /// Change nothing. Only show the expected effect
    #[arg(long, conflicts_with_all = ["cancel", "wait"])]
    pub dry_run: bool,
    /// Show the progress, and return when the node has left the cluster
    #[arg(long)]
    pub wait: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    On,
    Off,
}

/// Explains why a text is not a valid interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IntervalError {
    #[error("is not a whole number of s, min, h or d, for example 600s")]
    Form,
    #[error("is not more than 0")]
    Zero,
    #[error("is too long")]
    TooLong,
}

fn interval(text: &str) -> Result<Duration, IntervalError> {
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let (number, unit) = text.split_at(digits);
    let seconds = match unit.trim() {
        "s" => 1,
        "min" | "m" => 60,
        "h" => 3600,
        "d" => 86_400,
        _ => return Err(IntervalError::Form),
    };
    if number.is_empty() {
        return Err(IntervalError::Form);
    }
    // The text contains only digits here, so parsing fails only if the number is too large.
    let total = number.parse().ok().and_then(|number: u64| number.checked_mul(seconds));
    match total.filter(|total| *total <= u64::MAX / 1000).ok_or(IntervalError::TooLong)? {
        // The cluster would read 0 as "unchanged". The cluster itself refuses intervals that are too short.
        0 => Err(IntervalError::Zero),
        total => Ok(Duration::from_secs(total)),
    }
}

/// Reports a text that is not a valid percentage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("is not a percentage, for example 90%")]
pub struct PercentError;

fn percent(text: &str) -> Result<u32, PercentError> {
    let number = text.strip_suffix('%').unwrap_or(text).parse().map_err(|_| PercentError)?;
    if (1..=100).contains(&number) { Ok(number) } else { Err(PercentError) }
}

/// Parses an interval, or the word `off`, which means zero.
fn interval_or_off(text: &str) -> Result<Duration, IntervalError> {
    if text == "off" { Ok(Duration::ZERO) } else { interval(text) }
}

/// Reports a text that is not a valid group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("is not a group; write for example 1.17 for group 17 of pool 1")]
pub struct GroupError;

fn group(text: &str) -> Result<u32, GroupError> {
    let Some((pool, index)) = text.split_once('.') else { return text.parse().map_err(|_| GroupError) };
    let (pool, index): (u16, u16) =
        (pool.parse().map_err(|_| GroupError)?, index.parse().map_err(|_| GroupError)?);
    Ok(u32::from(pool) << 16 | u32::from(index))
}

/// Parses a rate in bytes per second.
fn rate(text: &str) -> Result<u64, size::SizeError> {
    size::parse(text.trim_end().strip_suffix("/s").unwrap_or(text))
}
