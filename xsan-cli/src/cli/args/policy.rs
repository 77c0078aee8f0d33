//! The command line of `xsan-cli policy`.

use std::path::PathBuf;

use clap::{Subcommand, ValueEnum};
use xsan_protocol::limits::REPLICAS_MAX;
use xsan_protocol::policy;

use super::{Durability, LimitOptions};

#[derive(Clone, Debug, Subcommand)]
pub enum PolicyCommand {
    /// List all policies
    #[command(after_help = "Example:\n  xsan-cli policy list")]
    List,
    /// Show one policy
    #[command(after_help = "Example:\n  xsan-cli policy info gold")]
    Info {
        #[command(flatten)]
        name: PolicyName,
    },
    /// Create a policy
    #[command(
        after_help = "Examples:\n  xsan-cli policy create gold --replica-count 3 --media ssd --iops-max 5000\n  \
        xsan-cli policy create --name gold --config gold.json\n  \
        xsan-cli --json policy info gold > gold.json\n\n\
        The file has the fields that --json policy info prints. Options replace its values."
    )]
    Create(PolicyOptions),
    /// Change a policy, and the volumes that follow it
    #[command(
        after_help = "Example:\n  xsan-cli policy set gold --iops-max 10000 --durability every-write\n\n\
        Values that a volume was given by itself stay, for example with volume qos.\n\
        If the policy then asks for other replicas or devices, the data of its volumes moves there."
    )]
    Set {
        #[command(flatten)]
        options: PolicyOptions,
        /// Change nothing. Only show the changes, and the data that would move
        #[arg(long)]
        dry_run: bool,
    },
    /// Delete a policy that no volume follows
    #[command(after_help = "Example:\n  xsan-cli policy delete gold")]
    Delete {
        #[command(flatten)]
        name: PolicyName,
    },
}

/// The name of a policy, given as an argument or with --name.
#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct PolicyName {
    /// Name of the policy
    #[arg(value_name = "NAME")]
    argument: Option<String>,
    /// Name of the policy
    #[arg(long = "name", value_name = "NAME")]
    option: Option<String>,
}

impl PolicyName {
    pub fn get(&self) -> &str {
        self.argument.as_deref().or(self.option.as_deref()).expect("clap requires one of them")
    }
}

#[derive(Clone, Debug, clap::Args)]
pub struct PolicyOptions {
    #[command(flatten)]
    pub name: PolicyName,
    /// JSON file with values of the policy
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Number of copies of all data, each on another node
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=REPLICAS_MAX as i64))]
    pub replica_count: Option<u8>,
    /// Number of copies that must be up for I/O [default: 2 of 3 or 4 copies, 3 of 5, 1 of 1 or 2]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=REPLICAS_MAX as i64))]
    pub min_replicas: Option<u8>,
    /// Point at which a write counts as complete
    #[arg(long, value_enum, ignore_case = true)]
    pub durability: Option<Durability>,
    /// Devices for the data. Others are used while the cluster has too few of these
    #[arg(long, value_enum, ignore_case = true)]
    pub media: Option<Media>,
    /// Places that keep the copies apart
    #[arg(long, value_enum, ignore_case = true)]
    pub failure_domain: Option<FailureDomain>,
    #[command(flatten)]
    pub limits: LimitOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Media {
    Any,
    #[value(alias = "nvme")]
    Ssd,
    Hdd,
}

impl Media {
    pub const fn number(self) -> i32 {
        match self {
            Self::Any => policy::Media::Any,
            Self::Ssd => policy::Media::Ssd,
            Self::Hdd => policy::Media::Hdd,
        }
        .to_message()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FailureDomain {
    /// The failure domains that the nodes were configured with, for example racks
    Configured,
    /// Only the nodes
    Node,
}

impl FailureDomain {
    pub const fn number(self) -> i32 {
        match self {
            Self::Configured => policy::Spread::Domains,
            Self::Node => policy::Spread::Nodes,
        }
        .to_message()
    }
}
