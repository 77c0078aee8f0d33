//! The command line of xsan-node.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::{ArgGroup, Parser};

use crate::peers::Peer;

const EXAMPLES: &str = "\
Examples:
  Create a cluster with its first node:
    xsan-node --init-cluster --cluster-id xsan-cluster-001 --node-id node-001 \\
              --bind-ip 192.168.1.10 --data-dir /var/lib/xsan
  Join the cluster from another host, and wait for an approval on the first one:
    xsan-node --join-cluster --cluster-id xsan-cluster-001 --node-id node-002 \\
              --bind-ip 192.168.1.11 --join-address 192.168.1.10:8080
  Start an existing node again:
    xsan-node --data-dir /var/lib/xsan
  Start it after all hosts have got new addresses:
    xsan-node --data-dir /var/lib/xsan --bind-ip 10.0.0.10 --peers 10.0.0.11,10.0.0.12
  Continue with this node after most voters are lost for good:
    xsan-node --data-dir /var/lib/xsan --recover
  Bring a node back from its devices, after all hosts have lost their data directories:
    xsan-node --restore cluster.backup --node-id node-001 --config /etc/xsan/node.conf

Exit codes:
  0   the node has stopped cleanly after SIGTERM or SIGINT
  1   an error; stderr shows its number and what to do
  2   wrong usage
  3   no node answers at the join address, or none announces itself
  78  a restart cannot help until the configuration or a device is changed";

/// Runs this host as a node of an XSAN storage cluster.
///
/// Starts the programs xsan-control and xsan-data, and restarts them when they end.
/// Prints one line when the node is ready to serve.
/// SIGTERM or SIGINT stops the node cleanly. SIGHUP opens the log files again.
///
/// Options override the configuration file.
/// The data directory keeps all settings, so later starts need only --data-dir.
/// They may also repeat the options of the first start.
#[derive(Clone, Debug, Default, Parser)]
#[command(name = "xsan-node", version, after_help = EXAMPLES)]
#[command(group = ArgGroup::new("may_join").args(["join_cluster", "peers"]).multiple(true))]
#[command(group = ArgGroup::new("asks").args(["recover", "restore"]))]
#[command(group = ArgGroup::new("joins").args(["join_cluster", "recover"]))]
pub struct Args {
    /// Create a new cluster with this host as its first node
    #[arg(long, conflicts_with = "join_cluster")]
    pub init_cluster: bool,
    /// Join the cluster of the node at --join-address, or wait for one among --peers.
    /// Without these options, listen for a node of the cluster on the network of --bind-ip
    #[arg(long)]
    pub join_cluster: bool,
    /// Continue the cluster with this node as its only voter, because most voters are lost for good.
    ///
    /// It says which data may be missing, and asks. The other nodes are refused from then on.
    /// With --join-address, this node instead returns to a cluster that another node has recovered.
    /// Give this option once, and never in a service.
    #[arg(long, conflicts_with_all = ["init_cluster", "force_format"])]
    pub recover: bool,
    /// Make a new data directory from a file of xsan-cli cluster backup, because all nodes have lost theirs.
    ///
    /// It needs --node-id, and the node's devices in the configuration file, also failed ones. It asks first.
    /// The cluster serves when all its nodes are restored from the same file.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["init_cluster", "join_cluster", "force_format"])]
    pub restore: Option<PathBuf>,
    /// With --restore: take the file although data was deleted or has moved since. Such data then reads as zeroes, or as a later state
    #[arg(long, requires = "restore")]
    pub accept_missing_data: bool,
    /// With --recover or --restore: do not ask
    #[arg(long, short, requires = "asks")]
    pub yes: bool,
    /// Found or join a cluster without credentials and TLS. Anyone who reaches it can read and delete everything
    #[arg(long, conflicts_with_all = ["secure", "trusted_network", "token_file"])]
    pub open: bool,
    /// With --init-cluster: refuse a data directory whose cluster is open. A new cluster is secure without this option
    #[arg(long, requires = "init_cluster")]
    pub secure: bool,
    /// With --init-cluster: do not encrypt the data between nodes. They still authenticate
    #[arg(long, requires = "init_cluster")]
    pub trusted_network: bool,
    /// File with a token from xsan-cli token create, or - for standard input.
    /// Without it, the node takes one from a node on its own host, or waits for its approval
    #[arg(long, value_name = "FILE", requires = "may_join")]
    pub token_file: Option<PathBuf>,
    /// Name of the cluster, equal on all its nodes [config file: cluster.cluster_id]
    #[arg(long, value_name = "NAME")]
    pub cluster_id: Option<String>,
    /// Name of this node, unique in the cluster [config file: cluster.node_id]
    #[arg(long, value_name = "NAME")]
    pub node_id: Option<String>,
    /// IP address of this host where other nodes and clients reach the node. A later start may change it
    /// [config file: cluster.bind_ip] [default: 127.0.0.1]
    #[arg(long, value_name = "IP")]
    pub bind_ip: Option<IpAddr>,
    /// Further IP addresses of this host, with commas, for NBD, S3, the page and commands. Other nodes never use them.
    /// Without a value, a later start removes them [config file: cluster.client_ip]
    #[arg(long, value_name = "IP", value_delimiter = ',', num_args = 0..=1)]
    pub client_ip: Option<Vec<IpAddr>>,
    /// Port for the management tools and for the other nodes, TCP and UDP
    /// [config file: cluster.bind_port] [default: 8080]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub bind_port: Option<u16>,
    /// Address of any running node of the cluster to join
    #[arg(long, value_name = "IP:PORT", requires = "joins")]
    pub join_address: Option<SocketAddr>,
    /// Addresses of the nodes of the cluster, with commas. This node may be among them.
    ///
    /// With --init-cluster, the node founds the cluster only when all of them wait to join it.
    /// If one is a member already, the node joins instead.
    /// With --join-cluster, the node waits until one is a member, and until --token-file has a token.
    /// A member looks for the other nodes there, if their addresses have changed.
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',')]
    pub peers: Vec<Peer>,
    /// Answer /healthz and /readyz over HTTP at this address, for the probes of a container
    #[arg(long, value_name = "IP:PORT")]
    pub probe_address: Option<SocketAddr>,
    /// Rack, row or room of this host. Copies of the same data are stored in different failure domains
    /// [config file: cluster.failure_domain]
    #[arg(long, value_name = "NAME")]
    pub failure_domain: Option<String>,
    /// Directory for the settings and the state of the node
    /// [config file: cluster.data_dir] [default: /var/lib/xsan]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Configuration file in JSON
    /// [default: the file of the last start; without one, /etc/xsan/node.conf if it exists]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Format this device at this start. All data on it is LOST. An XSAN store also needs --give-up-store.
    ///
    /// Without this option, the node formats only empty devices that are new in its configuration.
    /// It acts once: later starts that repeat it format nothing.
    /// For a store with a cache device, name both devices, except one that is empty.
    /// The option may be repeated.
    #[arg(long, value_name = "PATH")]
    pub force_format: Vec<PathBuf>,
    /// With --force-format: the id of a store that it may erase. A refusal prints the id. The option may be repeated
    #[arg(long, value_name = "ID", requires = "force_format", value_parser = xsan_common::config::store_id)]
    pub give_up_store: Vec<xsan_protocol::ids::StoreId>,
    /// With --give-up-store: also if such a store has the only copy of some data
    #[arg(long, requires = "give_up_store")]
    pub lose_only_copy: bool,
}
