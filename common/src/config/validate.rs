//! Checks of a configuration beyond the type of each field: names, sizes, and dependencies between fields.

use std::collections::BTreeSet;
use std::path::Path;

use xsan_formats::limits::{NAME_BYTES_MAX, SHARDS_MAX};
use xsan_formats::units::BLOCK_SIZE;

use super::{FieldError, NodeConfig, Role, Startup};
use crate::config::size::Size;

const CLIENT_IPS_MAX: usize = 8;

/// Smallest file-backed store: it has room for a journal and some blocks.
pub(super) const FILE_SIZE_MIN: u64 = 256 << 20;
pub(super) const FILE_SIZE_MAX: u64 = 64 << 40;
/// Longest path of a Unix socket. The kernel has 108 bytes, including the final NUL.
const SOCKET_PATH_BYTES_MAX: usize = 107;
/// Smallest limit of a log file. A smaller file would rotate after a few lines.
pub(super) const LOG_SIZE_MIN: u64 = 64 << 10;

pub(super) fn config(config: &NodeConfig) -> Result<(), FieldError> {
    cluster(config)?;
    storage(config)?;
    network(config)?;
    data_plane(config)?;
    shards(config, config.dataplane.shard_count().unwrap_or(1))?;
    logging(config)
}

/// Checks a name: letters, digits, `.`, `_` and `-`, with a letter or digit at the start.
///
/// Such names are safe in paths, URLs and tables.
fn name(field: &str, text: &str) -> Result<(), FieldError> {
    let problem = if text.is_empty() {
        "is missing".to_owned()
    } else if text.len() > NAME_BYTES_MAX {
        format!("has {} characters, more than {NAME_BYTES_MAX}", text.len())
    } else if !text.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        format!("{text:?} does not begin with a letter or digit")
    } else if let Some(bad) = text.chars().find(|c| !c.is_ascii_alphanumeric() && !"._-".contains(*c)) {
        format!("{text:?} contains {bad:?}; letters, digits, '.', '_' and '-' are allowed")
    } else {
        return Ok(());
    };
    Err(FieldError::new(field, problem))
}

fn absolute(field: &str, path: &Path) -> Result<(), FieldError> {
    if path.is_absolute() {
        return Ok(());
    }
    Err(FieldError::new(
        field,
        format!("{:?} is not an absolute path; begin it with /", path.display().to_string()),
    ))
}

fn cluster(config: &NodeConfig) -> Result<(), FieldError> {
    let cluster = &config.cluster;
    name("cluster.cluster_id", &cluster.cluster_id)?;
    name("cluster.node_id", &cluster.node_id)?;
    if !config.established && cluster.node_id.bytes().all(|byte| byte.is_ascii_digit()) {
        let problem =
            format!("{:?} has only digits, so commands would take it for a node number", cluster.node_id);
        return Err(FieldError::new("cluster.node_id", problem));
    }
    if !cluster.failure_domain.is_empty() {
        name("cluster.failure_domain", &cluster.failure_domain)?;
    }
    absolute("cluster.data_dir", &cluster.data_dir)?;
    for socket in [cluster.link_socket(), cluster.nbd_socket()] {
        let (bytes, data_dir_bytes) = (socket.as_os_str().len(), cluster.data_dir.as_os_str().len());
        if bytes > SOCKET_PATH_BYTES_MAX {
            let most = SOCKET_PATH_BYTES_MAX - (bytes - data_dir_bytes);
            let problem = format!(
                "has {data_dir_bytes} bytes, more than {most}: the paths of its sockets would be too long"
            );
            return Err(FieldError::new("cluster.data_dir", problem));
        }
    }
    let ip = cluster.bind_ip;
    if ip.is_unspecified() || ip.is_multicast() {
        let problem =
            format!("\"{ip}\" is not an address that other nodes can reach; use an IP address of this host");
        return Err(FieldError::new("cluster.bind_ip", problem));
    }
    for (index, client_ip) in cluster.client_ips.iter().enumerate() {
        let problem = if client_ip.is_unspecified() || client_ip.is_multicast() {
            format!(
                "\"{client_ip}\" is not an address that clients can reach; use an IP address of this host"
            )
        } else if *client_ip == ip {
            format!("\"{client_ip}\" is cluster.bind_ip, which serves clients anyway; leave it out")
        } else if cluster.client_ips[..index].contains(client_ip) {
            format!("\"{client_ip}\" is named twice")
        } else if index >= CLIENT_IPS_MAX {
            format!("a node has at most {CLIENT_IPS_MAX} client addresses")
        } else {
            continue;
        };
        return Err(FieldError::new("cluster.client_ip", problem));
    }
    // A member no longer uses its join address, and may have moved there.
    let is_new = config.numeric_id.0 == 0;
    if let Startup::Join { address } = &config.startup
        && is_new
        && *address == cluster.control_address()
    {
        return Err(FieldError::new(
            "startup.address",
            format!("{address} is this node itself; name another node of the cluster"),
        ));
    }
    if let Startup::Join { address } = &config.startup
        && is_new
        && ip.is_loopback()
        && !address.ip().is_loopback()
    {
        let problem = format!(
            "{ip} can only be reached from this host, and not from {address}; use another address of this host"
        );
        return Err(FieldError::new("cluster.bind_ip", problem));
    }
    Ok(())
}

fn storage(config: &NodeConfig) -> Result<(), FieldError> {
    let storage = &config.storage;
    if storage.block_size != BLOCK_SIZE as u64 {
        let problem = format!(
            "{} is not supported; write {BLOCK_SIZE} (4 MiB), or leave the field out",
            storage.block_size
        );
        return Err(FieldError::new("storage.block_size", problem));
    }
    let mut paths = BTreeSet::new();
    for (index, device) in storage.devices.iter().enumerate() {
        let field = format!("storage.devices[{index}].path");
        absolute(&field, &device.path)?;
        if !paths.insert(&device.path) {
            return Err(FieldError::new(field, format!("{} is listed twice", device.path.display())));
        }
        if let Some(problem) = device.stores_problem() {
            return Err(FieldError::new(
                format!("storage.devices[{index}].stores"),
                format!("{problem}; remove the field"),
            ));
        }
        let problem = match (device.core, config.dataplane.named_cores()) {
            (Some(_), _) if device.role == Role::Cache => {
                "a cache device serves all shards; remove the field".to_owned()
            }
            (Some(core), Some(cores)) if !cores.contains(&core.into()) => {
                format!("{core} is not one of dataplane.cores, {}", config.dataplane.cores)
            }
            _ => continue,
        };
        return Err(FieldError::new(format!("storage.devices[{index}].core"), problem));
    }
    let capacity = storage.devices.iter().any(|device| device.role == Role::Capacity);
    if !storage.devices.is_empty() && !capacity {
        return Err(FieldError::new("storage.devices", "has no device of role capacity"));
    }
    let files = if storage.devices.is_empty() { config.store_files() } else { Vec::new() };
    for (index, path) in config.force_format.iter().enumerate() {
        absolute(&format!("force_format[{index}]"), path)?;
        let is_added = || {
            super::DeviceChanges::load(config)
                .is_ok_and(|(changes, _)| changes.added.iter().any(|added| added.path == *path))
        };
        if !paths.contains(path) && !files.contains(path) && !is_added() {
            let own = if files.is_empty() { "storage.devices" } else { "the files in data_dir/data" };
            let problem = format!("{} is not one of {own}", path.display());
            return Err(FieldError::new(format!("force_format[{index}]"), problem));
        }
    }
    Ok(())
}

fn network(config: &NodeConfig) -> Result<(), FieldError> {
    let network = &config.network;
    if network.election_timeout < network.heartbeat_interval * 3 {
        let problem = format!(
            "{} ms is less than three times network.heartbeat_interval ({} ms)",
            network.election_timeout.as_millis(),
            network.heartbeat_interval.as_millis()
        );
        return Err(FieldError::new("network.election_timeout", problem));
    }
    Ok(())
}

fn data_plane(config: &NodeConfig) -> Result<(), FieldError> {
    let dataplane = &config.dataplane;
    core_list(&dataplane.cores).map_err(|problem| FieldError::new("dataplane.cores", problem))?;
    if !(FILE_SIZE_MIN..=FILE_SIZE_MAX).contains(&dataplane.file_size) {
        let problem = format!(
            "{} is not from {} to {}",
            Size(dataplane.file_size),
            Size(FILE_SIZE_MIN),
            Size(FILE_SIZE_MAX)
        );
        return Err(FieldError::new("dataplane.file_size", problem));
    }
    Ok(())
}

/// Returns the cores of a list such as `0-3,6`, or `None` for `auto`.
pub(super) fn core_list(text: &str) -> Result<Option<Vec<u16>>, String> {
    if text == "auto" {
        return Ok(None);
    }
    let mut cores = Vec::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (Ok(first), Ok(last)) = (first.trim().parse::<u16>(), last.trim().parse::<u16>()) else {
            return Err(format!("{text:?} is neither \"auto\" nor a list of cores, for example \"0-3,6\""));
        };
        if first > last {
            return Err(format!("{text:?}: the range {first}-{last} starts with the higher core"));
        }
        if usize::from(last - first) >= SHARDS_MAX {
            return Err(format!("{text:?} has more than {SHARDS_MAX} cores"));
        }
        for core in first..=last {
            if cores.contains(&core) {
                return Err(format!("{text:?} names core {core} twice"));
            }
            cores.push(core);
        }
    }
    if cores.len() > SHARDS_MAX {
        return Err(format!("{text:?} has more than {SHARDS_MAX} cores"));
    }
    Ok(Some(cores))
}

/// Checks that all ports are different, because they use the same address. Each shard has one port.
pub(super) fn shards(config: &NodeConfig, shards: usize) -> Result<(), FieldError> {
    let dataplane = &config.dataplane;
    let control = u32::from(config.cluster.bind_port);
    let nbd = u32::from(dataplane.nbd_port);
    let first = u32::from(dataplane.port);
    let last = first + shards as u32 - 1;
    if last > u32::from(u16::MAX) {
        let problem = format!("{first} leaves too few ports: each shard needs one, counted from {first}");
        return Err(FieldError::new("dataplane.port", problem));
    }
    if (first..=last).contains(&control) {
        let problem = format!("the shards' ports {first} to {last} contain cluster.bind_port {control}");
        return Err(FieldError::new("dataplane.port", problem));
    }
    if (first..=last).contains(&nbd) {
        let problem = format!("{nbd} is one of the shards' ports {first} to {last}");
        return Err(FieldError::new("dataplane.nbd_port", problem));
    }
    if nbd == control {
        return Err(FieldError::new("dataplane.nbd_port", format!("{nbd} is cluster.bind_port")));
    }
    Ok(())
}

fn logging(config: &NodeConfig) -> Result<(), FieldError> {
    let logging = &config.logging;
    if logging.max_size < LOG_SIZE_MIN {
        let problem = format!("{} is less than {}", Size(logging.max_size), Size(LOG_SIZE_MIN));
        return Err(FieldError::new("logging.max_size", problem));
    }
    if let Some(file) = &logging.file {
        absolute("logging.file", file)?;
        if file.file_name().is_none() {
            return Err(FieldError::new(
                "logging.file",
                format!("{} is not the path of a file", file.display()),
            ));
        }
    }
    Ok(())
}
