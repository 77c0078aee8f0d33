//! xsan-cli: the operator's commands for a cluster.
//!
//! Each noun has one module, with the arguments of its commands and their execution.
//! Text comes from pure functions there, and JSON from `xsan_client::view`.

use std::io::{self, BufRead, IsTerminal};
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use xsan_client::ControlClient;
use xsan_common::logging::output;

mod audit;
mod backup;
mod bench;
mod bucket;
mod change;
mod cluster;
mod cold;
mod conventions;
mod device;
mod discover;
mod dry_run;
mod file;
mod fs;
mod health;
mod key;
mod libvirt;
mod loss;
mod mirror;
mod missing;
mod network;
mod node;
mod nvme;
mod object;
mod page;
mod peer;
mod policy;
mod policy_name;
mod progress;
mod properties;
mod quota;
mod schedule;
mod scrub;
mod secret;
mod setup;
mod shell;
mod signals;
mod snapshot;
mod stats;
mod stdout;
mod store;
mod task;
mod token;
mod top;
mod transfer;
mod user;
mod values;
mod vm;
mod volume;
mod wait;
mod webhook;

use crate::connection::{Connection, completion, parse};
use crate::failure::{Failure, Shown, block_on, finish};

const EXAMPLES: &str = "\
Examples:
  xsan-cli init --devices /dev/nvme1n1
  xsan-cli cluster status
  xsan-cli volume create --name vm-1 --size 100GB --replica-count 3
  xsan-cli --address 192.168.1.12 volume list
  xsan-cli object put photos/a.jpg ./a.jpg
  xsan-cli file put -r ./project home:/src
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
  For xsan-cli health, doctor and network check, 0 means healthy, 1 warnings and 2 errors.

Words:
  replica         a copy of data on one node
  group           a part of the cluster's data, with replicas on different nodes
  store           a device (or two devices) of a node that holds replicas
  object store    two hidden volumes and one service, which hold the objects of some buckets
  sibling         one of several values of a key, whose writers have not seen each other
  scrub           a background check that compares the replicas of a group
  failure domain  nodes that may fail together, for example a rack";

/// Manages an XSAN storage cluster: its nodes, volumes, objects and file systems. Any node of the cluster answers.
#[derive(Clone, Debug, Parser)]
#[command(name = "xsan-cli", version, after_help = EXAMPLES, help_template = conventions::HELP)]
#[command(mut_subcommands = conventions::apply)]
pub struct Args {
    #[command(flatten)]
    pub connection: Connection,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Found a secure cluster on this host, start its service, and print the commands for the other hosts
    #[command(
        after_help = "Examples:\n  xsan-cli init --devices /dev/nvme1n1\n  xsan-cli init --devices /dev/sdb,/dev/sdc --bind-ip 10.0.0.1 --cluster-id lab\n\nIt needs root, runs doctor first, and writes /etc/xsan/node.conf unless that exists."
    )]
    Init(setup::InitOptions),
    /// Add this host to a cluster, and start its service
    #[command(
        after_help = "Examples:\n  echo TOKEN | xsan-cli join - --devices /dev/nvme1n1\n  xsan-cli join - --devices /dev/sdb --failure-domain rack-2 < token\n\nIt needs root, runs doctor first, and writes /etc/xsan/node.conf unless that exists."
    )]
    Join(setup::JoinOptions),
    /// Examine whether this host can run a node well: kernel, limits, ports, clock, cores and devices
    #[command(
        after_help = "Examples:\n  xsan-cli doctor\n  xsan-cli doctor --devices /dev/nvme1n1\n\nIt changes no data. Exit codes: 0 all is well, 1 warnings, 2 errors."
    )]
    Doctor(setup::HostOptions),
    /// Show the best cores for this host's node, and the settings of the host that differ from that plan
    #[command(
        after_help = "Examples:\n  xsan-cli tune\n  xsan-cli tune --apply\n  xsan-cli tune --undo\n  xsan-cli tune --topology server.xml --devices nvme0n1,nvme@1\n\nOnly --apply, --reapply and --undo change the host. They need root."
    )]
    Tune(setup::tune::TuneOptions),
    /// List the nodes that announce themselves on the networks of this host
    #[command(
        after_help = "Example:\n  xsan-cli discover\n\nAnyone on the network can announce a node, so the list proves nothing."
    )]
    Discover(discover::DiscoverOptions),
    /// Show and configure the whole cluster
    Cluster {
        #[command(subcommand)]
        command: cluster::ClusterCommand,
    },
    /// Show, maintain and remove nodes, which are the hosts of the cluster
    Node {
        #[command(subcommand)]
        command: node::NodeCommand,
    },
    /// Create, show and delete the users of a secure cluster
    User {
        #[command(subcommand)]
        command: user::UserCommand,
    },
    /// Create tokens, with which nodes join a secure cluster
    Token {
        #[command(subcommand)]
        command: token::TokenCommand,
    },
    /// Create, show, resize and delete volumes, which are the virtual disks of the cluster
    Volume {
        #[command(subcommand)]
        command: volume::VolumeCommand,
    },
    /// Take, show and delete snapshots, which keep the content of volumes
    Snapshot {
        #[command(subcommand)]
        command: snapshot::SnapshotCommand,
    },
    /// Keep incremental backups of guests, volumes, file systems and buckets in a directory or in S3, and restore them
    Backup {
        #[command(subcommand)]
        command: backup::BackupCommand,
    },
    /// Limit the space, the names and the speed of tenants
    Quota {
        #[command(subcommand)]
        command: quota::QuotaCommand,
    },
    /// Add, show and delete peers, which are other clusters that keep mirrors
    Peer {
        #[command(subcommand)]
        command: peer::PeerCommand,
    },
    /// Keep copies of volumes, guests, file systems and buckets at a second site, and fail over to it
    Mirror {
        #[command(subcommand)]
        command: mirror::MirrorCommand,
    },
    /// Create, show, change and delete buckets, which hold objects
    Bucket {
        #[command(subcommand)]
        command: bucket::BucketCommand,
    },
    /// Store, fetch, show and delete objects
    Object {
        #[command(subcommand)]
        command: object::ObjectCommand,
    },
    /// Export volumes to hosts by NVMe over TCP
    Nvme {
        #[command(subcommand)]
        command: nvme::NvmeCommand,
    },
    /// Create, show and delete the access keys of S3 clients
    Key {
        #[command(subcommand)]
        command: key::KeyCommand,
    },
    /// Set, show and delete the webhooks that get the notifications of buckets
    Webhook {
        #[command(subcommand)]
        command: webhook::WebhookCommand,
    },
    /// Create, show and delete file systems, which many hosts can mount
    Fs {
        #[command(subcommand)]
        command: fs::FsCommand,
    },
    /// Copy, list, move and remove the files of a file system, from any host and without a mount
    File {
        #[command(subcommand)]
        command: file::FileCommand,
    },
    /// Read and write objects and volumes with short commands, at a terminal or through a pipe
    #[command(after_help = shell::help())]
    Shell(shell::ShellOptions),
    /// Create, show and change policies, which are named properties of volumes
    Policy {
        #[command(subcommand)]
        command: policy::PolicyCommand,
    },
    /// Show and cancel long work, such as imports, exports and moves of data
    Task {
        #[command(subcommand)]
        command: task::TaskCommand,
    },
    /// List, add, remove and rekey the devices of running nodes
    Device {
        #[command(subcommand)]
        command: device::DeviceCommand,
    },
    /// Compare all replicas in the background, to find damaged data
    Scrub {
        #[command(subcommand)]
        command: scrub::ScrubCommand,
    },
    /// Test the links between the nodes
    Network {
        #[command(subcommand)]
        command: network::NetworkCommand,
    },
    /// Create, show and delete storage pools of libvirt, whose files are volumes
    Libvirt {
        #[command(subcommand)]
        command: libvirt::LibvirtCommand,
    },
    /// Attach volumes to virtual machines of libvirt, list these, and take snapshots of them
    Vm {
        #[command(subcommand)]
        command: vm::VmCommand,
    },
    /// Show what clients do with each volume, bucket and file system
    Stats {
        #[command(subcommand)]
        command: stats::StatsCommand,
    },
    /// Watch the busiest volumes and nodes, and the load of each shard's core
    #[command(after_help = top::HELP)]
    Top(top::TopOptions),
    /// Measure latencies and rates on a scratch volume, and name the stage that limits them
    #[command(after_help = bench::HELP)]
    Bench(bench::BenchOptions),
    /// Print the links to the web page, or write the files with which Prometheus reads the metrics
    #[command(after_help = page::HELP)]
    Page(page::PageOptions),
    /// List problems and notices, the highest severity first. The exit code is the highest severity
    #[command(
        after_help = "Examples:\n  xsan-cli health\n  xsan-cli --json health\n  xsan-cli health --wait=30min\n\nExit codes: 0 no finding or info, 1 warning, 2 error.\nAll findings: docs/health.md"
    )]
    Health(wait::WaitOption),
    /// List recent events, for example nodes that went down
    #[command(after_help = "Example:\n  xsan-cli events")]
    Events,
    /// List who has changed what, and who was refused
    #[command(after_help = "Examples:\n  xsan-cli audit\n  xsan-cli audit --changes --limit 1000")]
    Audit(audit::AuditOptions),
    /// Print a completion script for a shell
    #[command(after_help = "Example:\n  xsan-cli completion bash > /etc/bash_completion.d/xsan-cli")]
    Completion {
        /// Shell that reads the script
        shell: clap_complete::Shell,
    },
}

/// Runs the command of this process's command line.
pub fn main() -> ExitCode {
    let (args, matches, checked) = parse::<Args>();
    let as_json = args.connection.json;
    if let Command::Completion { shell } = args.command {
        return finish(Ok(completion::<Args>(shell, "xsan-cli").into()), as_json);
    }
    let work = async {
        let (client, command) = (args.connection.client()?, args.command.clone());
        change::run(&client, (&command, &matches), as_json, Box::pin(run(&client, args))).await
    };
    finish(checked.and_then(|()| block_on(work)), as_json)
}

async fn run(client: &ControlClient, args: Args) -> Result<Shown, Failure> {
    let as_json = args.connection.json;
    let text = match args.command {
        Command::Init(options) => setup::run_init(options, as_json).await?,
        Command::Join(options) => setup::run_join(options, as_json).await?,
        Command::Doctor(options) => return setup::run_doctor(options, as_json).await,
        Command::Tune(_)
            if !args.connection.address.is_empty() && std::env::var_os("XSAN_ADDRESS").is_none() =>
        {
            let remedy = "run the command on the host of that node, without the option";
            return Err(setup::host_failure(
                xsan_protocol::error::Code::InvalidArgument,
                "--address",
                "tune works only on its own host",
                remedy,
            ));
        }
        Command::Tune(options) => return setup::tune::run(options, as_json).await,
        Command::Cluster { command } => return cluster::run(client, command, as_json).await,
        Command::Node { command } => return node::run(client, command, as_json).await,
        Command::User { command } => user::run(client, command, as_json).await?,
        Command::Token { command } => token::run(client, command, as_json).await?,
        Command::Audit(options) => audit::run(client, options, as_json).await?,
        Command::Volume { command } => volume::run(client, command, as_json).await?,
        Command::Snapshot { command } => return snapshot::run(client, command, as_json).await,
        Command::Bucket { command } => bucket::run(client, command, as_json).await?,
        Command::Object { command } => object::run(client, command, as_json).await?,
        Command::Webhook { command } => webhook::run(client, command, as_json).await?,
        Command::Nvme { command } => nvme::run(client, command, as_json).await?,
        Command::Key { command } => key::run(client, command, as_json).await?,
        Command::Fs { command } => fs::run(client, command, as_json).await?,
        Command::File { command } => file::run(client, command, as_json).await?,
        Command::Shell(options) => return shell::run(client, options, as_json).await,
        Command::Policy { command } => policy::run(client, command, as_json).await?,
        Command::Task { command } => task::run(client, command, as_json).await?,
        Command::Discover(options) => discover::run(options, as_json).await?,
        Command::Device { command } => return device::run(client, command, as_json).await,
        Command::Network { command } => return network::run(client, command, as_json).await,
        Command::Scrub { command } => scrub::run(client, command, as_json).await?,
        Command::Libvirt { command } => libvirt::run(client, command, as_json).await?,
        Command::Vm { command } => return vm::run(client, command, as_json).await,
        Command::Stats { command } => stats::run(client, command, as_json).await?,
        Command::Backup { command } => return backup::run(client, command, as_json).await,
        Command::Quota { command } => quota::run(client, command, as_json).await?,
        Command::Peer { command } => peer::run(client, command, as_json).await?,
        Command::Mirror { command } => return mirror::run(client, command, as_json).await,
        Command::Top(options) => top::run(client, options, as_json).await?,
        Command::Bench(options) => return bench::run(client, options, as_json).await,
        Command::Page(options) => page::run(client, options, as_json).await?,
        Command::Health(wait) => return health::run_health(client, &wait, as_json).await,
        Command::Events => health::run_events(client, as_json).await?,
        Command::Completion { .. } => unreachable!("`main` handles completion"),
    };
    Ok(text.into())
}

/// Whether to ask before a change that scripts of earlier releases make without --yes.
fn has_user(yes: bool) -> bool {
    !yes && io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Fails unless the user confirms the question.
fn require(question: &str) -> Result<(), Failure> {
    if confirm(question)? { Ok(()) } else { Err(Failure::NotConfirmed) }
}

/// Asks the user for confirmation. Without a terminal, the user must give --yes instead.
fn confirm(question: &str) -> Result<bool, Failure> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        return Err(Failure::NoTerminal);
    }
    output::ask(format_args!("{question} [y/N] ")).map_err(Failure::System)?;
    let mut answer = String::new();
    stdin.lock().read_line(&mut answer).map_err(Failure::System)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

#[cfg(test)]
mod tests;
