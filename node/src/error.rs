//! Errors that prevent the start of a node or stop it. Each error has a number.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use xsan_client::ClientError;
use xsan_common::config::{ConfigError, FieldError};
use xsan_common::process::exit;
use xsan_protocol::error::{Code, Retry};

#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// An option is wrong, or does not fit the configuration file.
    #[error("{source}{}", option_of(&source.field))]
    Field { source: FieldError },
    #[error("data directory {}: already contains node {node} of cluster {cluster}", data_dir.display())]
    Exists { data_dir: PathBuf, node: String, cluster: String },
    #[error("data directory {}: its cluster is open; start the node without --secure and --token-file, then run xsan-cli cluster secure", data_dir.display())]
    FoundedOpen { data_dir: PathBuf },
    #[error("data directory {}: {source}", data_dir.display())]
    DataDir { data_dir: PathBuf, source: io::Error },
    #[error("data directory {}: another xsan-node already uses it{}; stop that one, or its service", data_dir.display(), process(*pid))]
    DataDirLocked { data_dir: PathBuf, pid: Option<u32> },
    #[error("data directory {}: {free} of space is free, but the node needs {needed}", data_dir.display())]
    DataDirFull {
        data_dir: PathBuf,
        free: xsan_common::config::size::Amount,
        needed: xsan_common::config::size::Amount,
    },
    #[error("data directory {}: its node has left the cluster, and has erased its devices and keys", data_dir.display())]
    Left { data_dir: PathBuf },
    #[error("{}: {source}", path.display())]
    Socket { path: PathBuf, source: io::Error },
    #[error("{what} {address} is in use")]
    AddressInUse { what: &'static str, address: SocketAddr },
    /// The address is missing at a later start. Its network interface may come up after the node.
    #[error(
        "cluster.bind_ip: \"{ip}\" is not an address of this host; start the network interface with this address, or give the node its new one with --bind-ip"
    )]
    AddressMissing { ip: IpAddr },
    #[error("device {}: {source}", path.display())]
    Device { path: PathBuf, source: io::Error },
    #[error("cluster {cluster} is not found on the network of {ip}: {problem}")]
    Discovery { cluster: String, ip: std::net::IpAddr, problem: String },
    #[error("join address {source}")]
    JoinDead { source: ClientError },
    #[error("node {node} cannot join cluster {cluster}: {source}")]
    Join { node: String, cluster: String, source: ClientError },
    /// The message names no path, because that may be the token itself.
    #[error("the file of --token-file {}", source.as_ref().map_or("has no whole token".to_owned(), |error| format!("cannot be read: {error}")))]
    TokenFile { source: Option<io::Error> },
    #[error("file {}: {problem}", path.display())]
    Backup { path: PathBuf, problem: String },
    #[error("program {name} is neither in the directory of xsan-node nor in PATH")]
    ProgramMissing { name: &'static str },
    /// A process of the node ended with exit code 78, so a restart cannot help.
    #[error("{program} cannot run: {message}")]
    ChildRefused { program: &'static str, message: String },
    #[error(transparent)]
    Logging(#[from] xsan_common::logging::LoggingError),
    #[error("the operating system reports an error: {0}")]
    System(io::Error),
}

impl NodeError {
    pub fn code(&self) -> Code {
        match self {
            Self::Config(error) => error.code(),
            Self::Field { .. } | Self::ChildRefused { .. } => Code::ConfigInvalid,
            Self::Exists { .. } | Self::FoundedOpen { .. } => Code::ClusterExists,
            Self::DataDir { source, .. } if source.kind() == io::ErrorKind::InvalidData => {
                Code::DataDirDamaged
            }
            Self::DataDir { source, .. } | Self::Socket { source, .. } => {
                exit::code_of(source, Code::DataDirUnusable)
            }
            Self::DataDirLocked { .. } | Self::DataDirFull { .. } => Code::DataDirUnusable,
            Self::Left { .. } => Code::NodeRemoved,
            Self::AddressInUse { .. } => Code::AddressInUse,
            Self::AddressMissing { .. } => Code::InvalidArgument,
            Self::Device { .. } => Code::DeviceUnusable,
            Self::Discovery { .. } => Code::ClusterNotFound,
            Self::JoinDead { .. } => Code::JoinAddressDead,
            Self::Join { source, .. } => source.code(),
            Self::TokenFile { source: Some(_) } | Self::Backup { .. } => Code::FileUnusable,
            Self::TokenFile { source: None } => Code::TokenInvalid,
            Self::ProgramMissing { .. } => Code::NotFound,
            Self::Logging(error) => error.code(),
            Self::System(error) => exit::code_of(error, Code::Internal),
        }
    }

    /// Returns the number for the log. For a refused child, it is the number of the child's last error.
    pub fn number(&self) -> Option<u16> {
        match self {
            Self::ChildRefused { message, .. } => {
                message.strip_prefix("error ")?.split(' ').next()?.parse().ok()
            }
            error => Some(error.code().number()),
        }
    }

    /// Whether the cluster may have accepted the node although the join failed.
    ///
    /// It has not if it never received the request, or if it refused the request permanently.
    pub fn may_have_joined(&self) -> bool {
        let Self::Join { source, .. } = self else { return false };
        let for_now = matches!(source, ClientError::Refused(_)) && source.code().retry() != Retry::Never;
        for_now || source.is_uncertain()
    }

    pub fn exit_code(&self) -> u8 {
        match self.code() {
            Code::JoinAddressDead | Code::ClusterNotFound => exit::UNREACHABLE,
            code => exit::of_daemon(code),
        }
    }
}

fn process(pid: Option<u32>) -> String {
    pid.map(|pid| format!(" (process {pid})")).unwrap_or_default()
}

/// Returns the option that sets a field, for users without a configuration file.
fn option_of(field: &str) -> &'static str {
    match field {
        "cluster.cluster_id" => " (option --cluster-id)",
        "cluster.node_id" => " (option --node-id)",
        "cluster.data_dir" => " (option --data-dir)",
        "cluster.bind_ip" => " (option --bind-ip)",
        "cluster.client_ip" => " (option --client-ip)",
        "cluster.bind_port" => " (option --bind-port)",
        "cluster.failure_domain" => " (option --failure-domain)",
        "startup.address" => " (option --join-address)",
        field if field.starts_with("force_format") => " (option --force-format)",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_child_is_logged_with_its_own_number() {
        let refused =
            |message: &str| NodeError::ChildRefused { program: "xsan-data", message: message.into() };
        assert_eq!(refused("error 201 DeviceInUse: /dev/sda: ext4").number(), Some(201));
        assert_eq!(refused("it gave no reason; see its log").number(), None);
        assert_eq!(NodeError::ProgramMissing { name: "xsan-data" }.number(), Some(3));
    }
}
