//! The configuration of this host's node: from its data directory, `/etc/xsan/node.conf`, options and defaults.

use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use serde_json::json;
use xsan_common::config::{self, DEFAULT_FILE, Device, Media, NodeConfig};
use xsan_common::host::{self, disks};
use xsan_protocol::error::Code;

use super::{HostOptions, host_failure, unusable};
use crate::failure::Failure;

const CLUSTER_ID_DEFAULT: &str = "xsan";
/// An address for documentation, which only the default route leads to. No packet is sent there.
const FAR_AWAY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)), 9);

pub struct Plan {
    /// Its `config_file` is `None` if the host has no such file.
    pub config: NodeConfig,
    /// Whether the data directory has the node already.
    pub exists: bool,
    pub is_running: bool,
}

impl Plan {
    /// `member` is the node through which this one joins.
    pub fn new(
        options: &HostOptions,
        cluster_id: Option<&str>,
        member: Option<SocketAddr>,
    ) -> Result<Self, Failure> {
        let file = Path::new(DEFAULT_FILE);
        let read = |file: &Path, cluster| {
            file.exists()
                .then(|| NodeConfig::read_file_over(file, cluster))
                .transpose()
                .map_err(Failure::File)
        };
        let mut unset = NodeConfig::default();
        unset.cluster.bind_ip = Ipv4Addr::UNSPECIFIED.into();
        let mut config = read(file, unset.cluster.clone())?.unwrap_or(unset);
        let data_dir = config.cluster.data_dir.clone();
        let exists = NodeConfig::exists(&data_dir).map_err(|error| unusable(&data_dir, &error))?;
        if exists {
            let node = NodeConfig::load(&data_dir).map_err(Failure::File)?;
            let NodeConfig { numeric_id, founding, founding_of_stores, established, .. } = node;
            // The node reads the file of its last start again.
            let own = read(node.config_file.as_deref().unwrap_or(file), node.cluster.clone())?;
            config = NodeConfig {
                numeric_id,
                founding,
                founding_of_stores,
                established,
                cluster: node.cluster.clone(),
                ..own.unwrap_or(node)
            };
        }
        let is_running =
            File::open(data_dir.join("node.lock")).is_ok_and(|lock| lock.try_lock_shared().is_err());
        let mut plan = Self { config, exists, is_running };
        plan.choose_identity(options, cluster_id, member)?;
        plan.choose_devices(options)?;
        let invalid = |error: config::FieldError| {
            host_failure(
                Code::ConfigInvalid,
                &error.field,
                error.problem,
                "correct the option, or the field in /etc/xsan/node.conf",
            )
        };
        plan.config.validate().map_err(invalid)?;
        Ok(plan)
    }

    fn choose_identity(
        &mut self,
        options: &HostOptions,
        cluster_id: Option<&str>,
        member: Option<SocketAddr>,
    ) -> Result<(), Failure> {
        let cluster = &mut self.config.cluster;
        let known = cluster.clone();
        let or = |given: Option<&str>, known: &str, default: &str| {
            given.unwrap_or(if known.is_empty() { default } else { known }).to_owned()
        };
        let host_name = fs::read_to_string("/proc/sys/kernel/hostname").map_err(Failure::System)?;
        cluster.cluster_id = or(cluster_id, &known.cluster_id, CLUSTER_ID_DEFAULT);
        cluster.node_id = or(
            options.node_id.as_deref(),
            &known.node_id,
            host_name.trim().split('.').next().unwrap_or_default(),
        );
        cluster.failure_domain = or(options.failure_domain.as_deref(), &known.failure_domain, "");
        cluster.bind_ip = match options.bind_ip {
            Some(address) => address,
            None if known.bind_ip.is_unspecified() => own_address(member)?,
            None => known.bind_ip,
        };
        if !options.client_ip.is_empty() {
            cluster.client_ips.clone_from(&options.client_ip);
        }
        if self.exists && *cluster != known {
            let message = format!(
                "it already has node {} of cluster {}, at {}",
                known.node_id, known.cluster_id, known.bind_ip
            );
            let remedy = "to start that node, leave out the options that differ; xsan-node --bind-ip and --client-ip change its addresses";
            return Err(host_failure(
                Code::ClusterExists,
                &format!("data directory {}", known.data_dir.display()),
                message,
                remedy,
            ));
        }
        Ok(())
    }

    fn choose_devices(&mut self, options: &HostOptions) -> Result<(), Failure> {
        let devices = &mut self.config.storage.devices;
        let resolved = |path: &PathBuf| fs::canonicalize(path).unwrap_or_else(|_| path.clone());
        let find = |devices: &[Device], path| {
            devices
                .iter()
                .find(|device| resolved(&device.path) == resolved(path))
                .map(|device| device.path.clone())
        };
        if self.config.config_file.is_none() && !self.exists {
            for path in &options.devices {
                if find(devices, path).is_none() {
                    devices.push(describe(path)?);
                }
            }
        }
        if let Some(path) = options.devices.iter().find(|path| find(devices, path).is_none()) {
            let remedy = "add the device to storage.devices in /etc/xsan/node.conf, and leave out --devices";
            return Err(host_failure(
                Code::ConfigInvalid,
                &path.display().to_string(),
                "the host has a configuration already, which --devices does not change, and it lacks this device",
                remedy,
            ));
        }
        let forced = options.force_format.iter().map(|path| {
            let object = format!("--force-format {}", path.display());
            find(devices, path).ok_or_else(|| {
                host_failure(
                    Code::InvalidArgument,
                    &object,
                    "is not a device of the node",
                    "name it with --devices too",
                )
            })
        });
        let forced = forced.collect::<Result<_, _>>()?;
        // A repeated command must not erase the stores that its first run has made.
        self.config.force_format = if self.config.established { Vec::new() } else { forced };
        self.config.given_up =
            if self.config.established { Vec::new() } else { options.give_up_store.clone() };
        Ok(())
    }

    /// Writes the configuration file of a new node that has none. Returns its path if it did.
    pub fn write_file(&self, cores: Option<&str>) -> Result<Option<&'static Path>, Failure> {
        if self.exists || self.config.config_file.is_some() {
            return Ok(None);
        }
        let device = |device: &Device| json!({ "path": device.path, "type": if device.media == Media::Hdd { "hdd" } else { "ssd" } });
        let devices: Vec<_> = self.config.storage.devices.iter().map(device).collect();
        let content =
            json!({ "storage": { "devices": devices }, "dataplane": { "cores": cores.unwrap_or("auto") } });
        let file = Path::new(DEFAULT_FILE);
        fs::create_dir_all(file.parent().expect("the file is in /etc/xsan"))
            .and_then(|()| config::replace(file, format!("{content:#}\n").as_bytes()))
            .map_err(|error| unusable(file, &error))?;
        Ok(Some(file))
    }

    /// The options of xsan-node for this node.
    pub fn arguments(&self) -> Vec<String> {
        let cluster = &self.config.cluster;
        let mut arguments = vec![
            format!("--cluster-id={}", cluster.cluster_id),
            format!("--node-id={}", cluster.node_id),
            format!("--bind-ip={}", cluster.bind_ip),
            format!("--failure-domain={}", cluster.failure_domain),
        ];
        arguments.extend(cluster.client_ips.iter().map(|ip| format!("--client-ip={ip}")));
        arguments
            .extend(self.config.force_format.iter().map(|path| format!("--force-format={}", path.display())));
        arguments.extend(self.config.given_up.iter().map(|id| format!("--give-up-store={id}")));
        arguments
    }
}

/// The address from which this host reaches `member`, or else the rest of the world, or else its only one.
fn own_address(member: Option<SocketAddr>) -> Result<IpAddr, Failure> {
    let target = member.unwrap_or(FAR_AWAY);
    let socket = UdpSocket::bind(if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" });
    let routed = socket.and_then(|socket| socket.connect(target).and_then(|()| socket.local_addr()));
    match (routed, member) {
        (Ok(own), _) => return Ok(own.ip()),
        (Err(error), Some(member)) => {
            return Err(host_failure(
                Code::JoinAddressDead,
                &format!("join address {member}"),
                error.to_string(),
                "connect this host to the network of the cluster",
            ));
        }
        (Err(_), None) => {}
    }
    let is_global = |address: &IpAddr| {
        !address.is_loopback() && !matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local())
    };
    let addresses = host::addresses().map_err(Failure::System)?.into_iter().map(|(_, address)| address);
    match addresses.filter(is_global).collect::<Vec<_>>()[..] {
        [only] => Ok(only),
        ref all => {
            let message = format!("it has no default route, and {} addresses apart from loopback", all.len());
            Err(host_failure(
                Code::InvalidArgument,
                "this host",
                message,
                "name the address of the node with --bind-ip",
            ))
        }
    }
}

/// The entry of a device in the configuration. A disk gets a name that stays the same after a boot.
fn describe(path: &Path) -> Result<Device, Failure> {
    let missing = |error: std::io::Error| {
        host_failure(
            Code::DeviceUnusable,
            &format!("device {}", path.display()),
            error.to_string(),
            "correct the path; lsblk lists the devices",
        )
    };
    let (path, media) = disks::describe(path).map_err(missing)?;
    Ok(Device::new(path, media))
}
