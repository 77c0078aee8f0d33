//! Configuration of a node: the merged and validated values of the file and the command line.
//!
//! xsan-node reads the configuration file and applies its options.
//! It saves the complete result as `DATA_DIR/node.json`.
//! xsan-control and xsan-data read only `node.json`.
//! The configuration file has the same fields, and all of them are optional.
//! Files of policies, which xsan-cli reads, have the same syntax.
//!
//! Invariants
//! - A `NodeConfig` from `load` is valid: it passed `validate` and has the identity that the cluster gave it.
//! - `node.json` is replaced completely or not at all: see `replace`.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use xsan_formats::ids::{ClusterId, NodeId, StoreId};
use xsan_formats::limits::{ELECTION_TIMEOUT_MS_MIN, HEARTBEAT_INTERVAL_MS_MAX};
use xsan_formats::proto::PolicyChange;
use xsan_formats::units::BLOCK_SIZE;

use crate::config::size::Size;
use crate::process::privacy::PRIVATE_MODE;

mod decode;
mod device_changes;
mod document;
mod encode;
mod error;
mod fields;
mod identities;
mod policy;
pub mod size;
mod validate;

pub use decode::store_id;
pub use device_changes::{DeviceChanges, is_same};
pub use error::{ConfigError, FieldError};
pub use identities::{Identities, KnownDevice};

use document::Document;
use fields::Reading;

/// The configuration file that is read if no file is named.
pub const DEFAULT_FILE: &str = "/etc/xsan/node.conf";
/// The file in the data directory with the node's identity and effective configuration.
const NODE_FILE: &str = "node.json";
/// The file that marks the data directory of a node that has left its cluster in good order.
pub const LEFT_FILE: &str = "left";
/// Smallest `dataplane.memory` for each shard, in bytes.
pub const MEMORY_PER_SHARD_MIN: u64 = 32 << 20;
const MEMORY_PER_SHARD_DEFAULT: u64 = 64 << 20;
/// Largest file that people write. A larger one is something else, for example a device.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Where the libvirt pools of a host are, unless the operator chooses another directory.
pub const POOL_DIRECTORY: &str = "/run/xsan/pools";

/// The effective configuration of one node.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeConfig {
    pub cluster: Cluster,
    pub storage: Storage,
    pub network: Network,
    pub dataplane: DataPlane,
    pub metadata: Metadata,
    pub web: Web,
    pub logging: Logging,
    /// The way the node became a member of the cluster. Later starts use the same value.
    pub startup: Startup,
    /// The number that the cluster gave the node. The first node has number 1.
    /// It is 0 until the node has a number. xsan-node does not start the two processes before.
    pub numeric_id: NodeId,
    /// Random number of the data directory, drawn before the node asks for its number.
    /// The cluster recognises a repeated request by it, so a lost answer does no harm.
    pub instance: u64,
    /// Random number of the cluster, see `ClusterId::founding`. Each node receives it when it joins.
    pub founding: u64,
    /// The number that the node's stores have, if a recovery has replaced `founding` since.
    pub founding_of_stores: Option<u64>,
    /// Devices that are formatted at the next start, even if they contain data.
    /// The data process clears the list after formatting, before it serves.
    /// A second start therefore keeps all new data.
    pub force_format: Vec<PathBuf>,
    /// The stores that `force_format` may erase. It refuses a device with another one.
    pub given_up: Vec<StoreId>,
    /// The configuration file that later starts read again.
    pub config_file: Option<PathBuf>,
    /// Fields in which command-line options replaced the value of `config_file`.
    /// The file may contradict the node in these fields.
    pub overridden: Vec<String>,
    /// Whether the node has ever served. From then on, its Raft log must exist.
    pub established: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Startup {
    /// The node creates the cluster.
    Init,
    /// The node joins a cluster through the node at `address`.
    Join { address: SocketAddr },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    pub cluster_id: String,
    /// The operator's name of the node. Its number is `NodeConfig::numeric_id`.
    pub node_id: String,
    pub bind_ip: IpAddr,
    /// Further addresses, on which the node serves only clients.
    pub client_ips: Vec<IpAddr>,
    /// TCP port of the API and of Raft, and UDP port of the heartbeats.
    pub bind_port: u16,
    pub data_dir: PathBuf,
    /// The replicas of a group are in different failure domains. Empty: the node is a domain of its own.
    pub failure_domain: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Storage {
    /// If the list is empty, the node uses files in `DATA_DIR/data`.
    /// `dataplane.stores` and `dataplane.file_size` define their number and size.
    pub devices: Vec<Device>,
    /// For the files, and for devices without a value of their own.
    pub write_cache: WriteCache,
    pub block_size: u64,
    /// 0: no operator has written one.
    pub default_replica_count: u8,
    /// A shell command that prints the node's keys. With it, new stores are encrypted.
    pub key_command: Option<String>,
    /// The SHA-256 of the first key, in lower case. It confirms a key that does not look like one.
    pub key_fingerprint: Option<String>,
    /// Whether free capacity is discarded on SSDs.
    pub discard: bool,
    /// The shell command that takes the arguments of smartctl. `None`: disks are not asked.
    pub smart_command: Option<String>,
    /// Data is compressed when it was not written for this long.
    pub compress_after: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    pub path: PathBuf,
    pub media: Media,
    pub role: Role,
    pub write_cache: Option<WriteCache>,
    /// The core whose shard serves the store. `None`: the node chooses it.
    pub core: Option<u16>,
    /// The number of stores that a format makes. `None`: the node chooses it.
    pub stores: Option<u8>,
}

impl Device {
    /// A capacity device without settings of its own.
    pub const fn new(path: PathBuf, media: Media) -> Self {
        Self { path, media, role: Role::Capacity, write_cache: None, core: None, stores: None }
    }

    /// Why the device cannot have that many `stores`.
    pub fn stores_problem(&self) -> Option<&'static str> {
        match self.stores? {
            ..=1 => None,
            _ if self.role == Role::Cache => Some("a cache device has no stores"),
            _ if self.media == Media::Hdd => {
                Some("a hard disk has one store, because several would make it seek")
            }
            _ => self.core.map(|_| "a device with a core of its own has one store"),
        }
    }
}

/// Fields `storage.write_cache` and `storage.devices[].write_cache`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteCache {
    /// The device is flushed, unless the kernel reports that it has no volatile cache.
    #[default]
    Auto,
    /// The operator declares that completed writes survive a power failure.
    None,
}

/// Field `storage.devices[].type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Media {
    Ssd,
    Hdd,
}

/// Field `storage.devices[].role`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Holds the journals and the read caches of the capacity devices.
    Cache,
    Capacity,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Network {
    pub heartbeat_interval: Duration,
    pub election_timeout: Duration,
    pub max_connections: u32,
    /// Whether the node sends beacons.
    pub discovery: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataPlane {
    /// `auto`, or a list such as `0-3,6`. Only the form is checked here.
    /// The data plane checks whether the host has these cores.
    pub cores: String,
    /// Only tests run more than one.
    pub shards_per_core: u8,
    pub numa: Numa,
    /// Memory of all shards together. `None`: a fixed amount for each shard, see `memory_bytes`.
    pub memory: Option<u64>,
    /// Memory for the page checksums of all stores. `None`: a part of the host's memory.
    pub checksum_cache: Option<u64>,
    /// A shard without work spins this long before it sleeps. Zero: it sleeps at once.
    pub poll: Duration,
    /// Wire protocol port of shard 0. Shard n uses `port + n`.
    pub port: u16,
    pub nbd_port: u16,
    /// The ports for NVMe over TCP. 0: the node does not listen on it.
    pub nvme_port: u16,
    pub nvme_discovery_port: u16,
    /// Number of file-backed stores of a node without `storage.devices`.
    pub stores: u16,
    /// Bytes of each file-backed store.
    pub file_size: u64,
}

/// The settings of xsan-meta.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Metadata {
    /// TCP port for the SDK's calls about objects, and for the other nodes.
    pub port: u16,
    /// TCP port of S3. 0: the node does not serve S3.
    pub s3_port: u16,
    /// Domains under which S3 takes the bucket from the host's name, as in `BUCKET.DOMAIN`.
    pub s3_domains: Vec<String>,
    /// The files with the operator's own certificates for S3, and with their key.
    pub s3_tls: Option<(PathBuf, PathBuf)>,
}

impl Default for Metadata {
    fn default() -> Self {
        Self { port: 9001, s3_port: 9000, s3_domains: Vec::new(), s3_tls: None }
    }
}

/// The settings of the web page and the metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Web {
    /// TCP port. 0: the node serves neither.
    pub port: u16,
    /// Domain names under which the node is asked without TLS.
    pub domains: Vec<String>,
    /// The files with the operator's own certificates, and with their key.
    pub tls: Option<(PathBuf, PathBuf)>,
}

impl Default for Web {
    fn default() -> Self {
        Self { port: 9080, domains: Vec::new(), tls: None }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Numa {
    /// Each shard's memory comes from the NUMA node of its core.
    Auto,
    Off,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Logging {
    pub level: Level,
    /// `None`: stderr. Each process writes its own file: `node.log`, `node-control.log` and `node-data.log`.
    pub file: Option<PathBuf>,
    /// Maximum size of a log file. Before a file exceeds it, the file is renamed to `….1`.
    pub max_size: u64,
    /// Number of log files per process, including the current one.
    pub max_files: u32,
    pub json: bool,
}

/// Field `logging.level`. The word `fatal` means `error`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

impl Default for NodeConfig {
    fn default() -> Self {
        Self {
            cluster: Cluster {
                cluster_id: String::new(),
                node_id: String::new(),
                bind_ip: IpAddr::V4(Ipv4Addr::LOCALHOST),
                client_ips: Vec::new(),
                bind_port: 8080,
                data_dir: PathBuf::from("/var/lib/xsan"),
                failure_domain: String::new(),
            },
            storage: Storage {
                devices: Vec::new(),
                write_cache: WriteCache::Auto,
                block_size: BLOCK_SIZE as u64,
                default_replica_count: 0,
                key_command: None,
                key_fingerprint: None,
                discard: true,
                smart_command: Some("smartctl".to_owned()),
                compress_after: Duration::from_secs(600),
            },
            network: Network {
                heartbeat_interval: Duration::from_millis(250),
                election_timeout: Duration::from_millis(1000),
                max_connections: 1000,
                discovery: true,
            },
            dataplane: DataPlane {
                cores: String::from("auto"),
                shards_per_core: 1,
                numa: Numa::Auto,
                memory: None,
                checksum_cache: None,
                poll: Duration::ZERO,
                port: 9100,
                nbd_port: 10809,
                nvme_port: xsan_formats::nvme::PORT,
                nvme_discovery_port: xsan_formats::nvme::DISCOVERY_PORT,
                stores: 1,
                file_size: 8 << 30,
            },
            metadata: Metadata::default(),
            web: Web::default(),
            logging: Logging {
                level: Level::Info,
                file: None,
                max_size: 100_000_000,
                max_files: 10,
                json: false,
            },
            startup: Startup::Init,
            numeric_id: NodeId(0),
            instance: 0,
            founding: 0,
            founding_of_stores: None,
            force_format: Vec::new(),
            given_up: Vec::new(),
            config_file: None,
            overridden: Vec::new(),
            established: false,
        }
    }
}

impl Cluster {
    /// Returns the address of the API, of Raft and of the heartbeats (UDP).
    pub fn control_address(&self) -> SocketAddr {
        SocketAddr::new(self.bind_ip, self.bind_port)
    }

    /// All addresses on which the node serves clients. `bind_ip` is the first.
    pub fn all_ips(&self) -> Vec<IpAddr> {
        [&[self.bind_ip][..], &self.client_ips].concat()
    }

    /// Returns the path of the Unix socket between the two processes of the node. xsan-control listens on it.
    pub fn link_socket(&self) -> PathBuf {
        self.data_dir.join("link.sock")
    }

    /// Returns the path of the NBD gateway's Unix socket.
    pub fn nbd_socket(&self) -> PathBuf {
        self.data_dir.join("nbd.sock")
    }

    /// Returns the directory of the Unix sockets on which virtual machines reach volumes.
    pub fn vhost_directory(&self) -> PathBuf {
        self.data_dir.join("vhost")
    }
}

impl DataPlane {
    /// Returns the bytes of buffers for `shards` shards together.
    pub fn memory_bytes(&self, shards: usize) -> u64 {
        let raised = self.memory_raised(shards).map(|(bytes, _)| bytes);
        raised.or(self.memory).unwrap_or(MEMORY_PER_SHARD_DEFAULT * shards as u64)
    }

    /// If `memory` is too small for `shards` shards, returns the required minimum and a warning.
    pub fn memory_raised(&self, shards: usize) -> Option<(u64, FieldError)> {
        let least = MEMORY_PER_SHARD_MIN * shards as u64;
        let memory = self.memory.filter(|memory| *memory < least)?;
        let (given, raised) = (Size(memory), Size(least));
        let problem = format!("{given} is too little for {shards} shard(s); the node uses {raised}");
        Some((least, FieldError::new("dataplane.memory", problem)))
    }

    /// Returns the list `cores`, or `None` for `auto`.
    pub fn named_cores(&self) -> Option<Vec<usize>> {
        validate::core_list(&self.cores)
            .ok()
            .flatten()
            .map(|cores| cores.into_iter().map(usize::from).collect())
    }

    /// Returns the number of shards, or `None` if `cores` is `auto`.
    pub fn shard_count(&self) -> Option<usize> {
        self.named_cores().map(|cores| cores.len() * usize::from(self.shards_per_core))
    }
}

/// Returns the part of a configuration file to replace, and its replacement, so that `dataplane.cores` has this value.
///
/// Comments and layout stay. `None`: the text is no valid configuration.
pub fn edit_cores(content: &str, cores: &str) -> Option<(std::ops::Range<usize>, String)> {
    let text = document::text(content.as_bytes());
    // A byte-order mark is missing from the text.
    let shift = content.len().checked_sub(text.len())?;
    let (range, new) = Document::parse(&text).ok()?.edit("dataplane", "cores", &cores.into())?;
    Some((range.start + shift..range.end + shift, new))
}

impl NodeConfig {
    /// Reads a configuration file. Missing fields keep their defaults.
    ///
    /// The caller applies its options afterwards and calls `validate`.
    ///
    /// # Errors
    /// The file cannot be read, is not JSON, or has an unknown or malformed field.
    pub fn read_file(file: &Path) -> Result<Self, ConfigError> {
        Self::read_file_over(file, Self::default().cluster)
    }

    /// Reads a file like [`NodeConfig::read_file`]. Missing fields of `cluster` keep the given values.
    ///
    /// # Errors
    /// The same as for [`NodeConfig::read_file`].
    pub fn read_file_over(file: &Path, cluster: Cluster) -> Result<Self, ConfigError> {
        decode_over(file, &read(file)?, cluster).map(|(config, _)| config)
    }

    /// Returns warnings about a valid file: values outside their limits, and repeated keys.
    ///
    /// # Errors
    /// The same as for [`NodeConfig::read_file`].
    pub fn file_warnings(file: &Path) -> Result<Vec<String>, ConfigError> {
        decode_over(file, &read(file)?, Self::default().cluster).map(|(_, warnings)| warnings)
    }

    /// Returns the line of the configuration file that sets `field`, if the value comes from the file.
    pub fn line_of(&self, field: &str) -> Option<usize> {
        let file =
            self.config_file.as_ref().filter(|_| !self.overridden.iter().any(|other| other == field))?;
        Document::parse(&document::text(&fs::read(file).ok()?)).ok()?.line_of(field)
    }

    /// Decodes a configuration file like [`NodeConfig::read_file`], from its content.
    ///
    /// # Errors
    /// `content` is not JSON, or has an unknown or malformed field.
    pub fn decode_file(file: &Path, content: &[u8]) -> Result<Self, ConfigError> {
        decode_over(file, content, Self::default().cluster).map(|(config, _)| config)
    }

    /// Reads the node of `data_dir`.
    ///
    /// # Errors
    /// The directory contains no node, or `node.json` is not readable and valid.
    pub fn load(data_dir: &Path) -> Result<Self, ConfigError> {
        let file = data_dir.join(NODE_FILE);
        let text = match fs::read(&file) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(ConfigError::NoNode { data_dir: data_dir.into() });
            }
            Err(source) => return Err(ConfigError::Read { file, source }),
        };
        Self::decode_node(data_dir, &text)
    }

    /// Decodes a node like [`NodeConfig::load`], from the content of `node.json`.
    ///
    /// # Errors
    /// `text` is not valid.
    pub fn decode_node(data_dir: &Path, text: &[u8]) -> Result<Self, ConfigError> {
        let file = data_dir.join(NODE_FILE);
        let value = match serde_json::from_slice(text) {
            Ok(value) => value,
            Err(source) => return Err(ConfigError::Damaged { file, source }),
        };
        let decoded = decode::node_file(value).and_then(|mut config| {
            // The directory may have been moved or mounted elsewhere. It still contains the same node.
            config.cluster.data_dir = data_dir.into();
            config.validate().map(|()| config)
        });
        decoded.map_err(|source| ConfigError::Field { file, line: None, source })
    }

    /// Replaces `DATA_DIR/node.json` durably. Only its owner can read it, because its commands may have tokens.
    ///
    /// # Errors
    /// The data directory is not writable.
    pub fn save(&self) -> Result<(), ConfigError> {
        let file = self.cluster.data_dir.join(NODE_FILE);
        replace_with_mode(&file, self.encode_node().as_bytes(), PRIVATE_MODE)
            .map_err(|source| ConfigError::Write { file, source })
    }

    /// Returns the content of `node.json`.
    pub fn encode_node(&self) -> String {
        let text = serde_json::to_string_pretty(&encode::node_file(self));
        text.expect("a JSON value with string keys can always be written") + "\n"
    }

    /// Returns the content of `node.json` without the shell commands, which may have tokens.
    pub fn encode_without_secrets(mut self) -> String {
        let usual = Self::default().storage.smart_command;
        let smart_command = self.storage.smart_command.as_mut().filter(|own| Some(&**own) != usual.as_ref());
        for command in self.storage.key_command.iter_mut().chain(smart_command) {
            "(hidden)".clone_into(command);
        }
        self.encode_node()
    }

    /// Removes the node from its data directory. The caller ensures that no cluster has accepted the node.
    ///
    /// # Errors
    /// The data directory is not writable.
    pub fn remove(&self) -> Result<(), ConfigError> {
        let file = self.cluster.data_dir.join(NODE_FILE);
        fs::remove_file(&file).map_err(|source| ConfigError::Write { file, source })
    }

    /// Whether `data_dir` contains a node.
    ///
    /// # Errors
    /// The directory cannot be searched, for example because of its permissions.
    pub fn exists(data_dir: &Path) -> io::Result<bool> {
        data_dir.join(NODE_FILE).try_exists()
    }

    /// Returns the id of the cluster, which distinguishes it from other clusters with the same name.
    pub fn cluster_id(&self) -> ClusterId {
        ClusterId { name: self.cluster.cluster_id.clone(), founding: self.founding }
    }

    /// Returns the cluster that the node's stores name. A recovery does not change it.
    pub fn cluster_id_of_stores(&self) -> ClusterId {
        ClusterId { founding: self.founding_of_stores.unwrap_or(self.founding), ..self.cluster_id() }
    }

    /// Returns the files of the file-backed stores. Only a node without `storage.devices` uses them.
    pub fn store_files(&self) -> Vec<PathBuf> {
        let directory = self.cluster.data_dir.join("data");
        (0..self.dataplane.stores).map(|index| directory.join(format!("store-{index}.img"))).collect()
    }

    /// Checks names, ranges and dependencies between fields. The error names the first wrong field.
    ///
    /// # Errors
    /// A field is not valid.
    pub fn validate(&self) -> Result<(), FieldError> {
        validate::config(self)
    }

    /// Checks the ports again for the real number of shards. For `auto`, only the data plane knows it.
    ///
    /// # Errors
    /// There are too few ports for `shards` shards, or two ports are equal.
    pub fn validate_shards(&self, shards: usize) -> Result<(), FieldError> {
        validate::shards(self, shards)
    }
}

/// Reads the file of a policy, for example to create one. Returns the values in it, and warnings.
///
/// The file has the fields that `xsan-cli --json policy info` prints. All of them are optional.
///
/// # Errors
/// The file cannot be read, is not JSON, or has an unknown or malformed field.
pub fn read_policy(file: &Path, name: &str) -> Result<(PolicyChange, Vec<String>), ConfigError> {
    decode_with(file, &read(file)?, |value, reading| policy::policy_file(value, name, reading))
}

fn read(file: &Path) -> Result<Vec<u8>, ConfigError> {
    let mut content = Vec::new();
    let read = File::open(file).and_then(|open| open.take(FILE_BYTES_MAX + 1).read_to_end(&mut content));
    let checked = read.and_then(|bytes| match bytes as u64 {
        0..=FILE_BYTES_MAX => Ok(()),
        _ => Err(io::Error::new(io::ErrorKind::FileTooLarge, "the file is larger than 1 MiB")),
    });
    checked.map(|()| content).map_err(|source| ConfigError::Read { file: file.into(), source })
}

/// Returns the configuration in `content`, and warnings for the operator.
fn decode_over(
    file: &Path,
    content: &[u8],
    cluster: Cluster,
) -> Result<(NodeConfig, Vec<String>), ConfigError> {
    let decode = |value, reading: &Reading| decode::config_file(value, cluster, reading);
    let (mut config, warnings) = decode_with(file, content, decode)?;
    config.config_file = Some(file.into());
    Ok((config, warnings))
}

/// Decodes a file that people write. Errors and warnings name the line.
fn decode_with<T>(
    file: &Path,
    content: &[u8],
    decode: impl FnOnce(serde_json::Value, &Reading) -> Result<T, FieldError>,
) -> Result<(T, Vec<String>), ConfigError> {
    let text = document::text(content);
    let document =
        Document::parse(&text).map_err(|source| ConfigError::Syntax { file: file.into(), source })?;
    let reading = Reading::tolerant();
    let located = |source: FieldError| {
        let line = document.line_near(&source.field);
        ConfigError::Field { file: file.into(), line, source }
    };
    let decoded = decode(document.value(), &reading).map_err(located)?;
    let repeated = document.repeated().map_err(located)?;
    let warnings = repeated.into_iter().chain(reading.into_warnings());
    Ok((decoded, warnings.map(|warning| located(warning).to_string()).collect()))
}

/// Replaces the content of `file`. After a crash, the file has either the old or the new content.
///
/// It writes a new file, syncs it, renames it and syncs the directory.
///
/// # Errors
/// The file system reports an error. A power loss may then restore the old content.
///
/// # Panics
/// `file` has no parent directory.
pub fn replace(file: &Path, content: &[u8]) -> io::Result<()> {
    // A file that was closed to other users stays so, also while it is written.
    replace_with_mode(file, content, fs::metadata(file).map_or(0o666, |old| old.mode() & 0o777))
}

fn replace_with_mode(file: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let mut aside = file.as_os_str().to_owned();
    aside.push(".new");
    // A file that a crash has left may have another mode.
    fs::remove_file(&aside)
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })?;
    let mut new = File::options().write(true).create(true).truncate(true).mode(mode).open(&aside)?;
    new.write_all(content)?;
    new.sync_all()?;
    fs::rename(&aside, file)?;
    let directory = file.parent().expect("the caller passes a file in a directory");
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests;
