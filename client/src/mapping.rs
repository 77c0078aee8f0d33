//! Gives this host a volume as a block device, through the NVMe driver of its kernel. It needs root.
//!
//! Used by `xsan-cli volume map` and by the driver for Kubernetes. Every step can be repeated.
//! The device needs no process of XSAN on this host afterwards.

mod device;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use xsan_protocol::checksum::crc64;
use xsan_protocol::error::Code;
use xsan_protocol::nvme::{UUID_BYTES, nqn_of, uuid_from, uuid_text};
use xsan_protocol::proto::{AddNvmeHostRequest, NvmeExportStatus, NvmeHost, NvmeHostStatus, NvmePortal};

pub use self::device::device_with;
use self::device::release;
use crate::{ClientError, ControlClient};

const FABRICS: &str = "/dev/nvme-fabrics";
const CONTROLLERS: &str = "/sys/class/nvme";
const MULTIPATH: &str = "/sys/module/nvme_core/parameters/multipath";
/// Longest wait for a device to appear or to go, and the interval of the looks.
const DEVICE_WAIT: Duration = Duration::from_secs(30);
const DEVICE_CHECKED: Duration = Duration::from_millis(20);
const EALREADY: i32 = 114;

/// Why a volume was not mapped or unmapped.
#[derive(Debug, thiserror::Error)]
pub enum MapError {
    /// The cluster has refused a step, or has not answered.
    #[error(transparent)]
    Cluster(#[from] ClientError),
    /// The cause lies on this host.
    #[error("{problem}")]
    Host {
        /// The number of the error.
        code: Code,
        /// The cause.
        problem: String,
        /// The action that removes it.
        remedy: &'static str,
    },
}

fn unusable(problem: impl Into<String>, remedy: &'static str) -> MapError {
    MapError::Host { code: Code::MapFailed, problem: problem.into(), remedy }
}

/// A volume that this host has as a block device.
#[derive(Clone, Debug)]
pub struct Mapped {
    /// For example `/dev/nvme0n1`. It may differ after a boot.
    pub device: PathBuf,
    /// This host in the cluster, with the one export.
    pub host: NvmeHostStatus,
    /// Gateways that could not be connected, each with the reason. The next call tries them again.
    pub missing_paths: Vec<String>,
}

fn line(path: impl AsRef<Path>) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
}

fn entries(directory: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// This host, as the kernel presents it to targets.
pub struct Initiator {
    /// Its name in the cluster.
    name: String,
    nqn: String,
    id: String,
}

impl Initiator {
    /// Takes the identity of nvme-cli if the host has one. Otherwise it follows from `name`, or from the host's name.
    pub fn of_this_host(name: Option<&str>) -> Self {
        let name = name.map(str::to_owned).or_else(|| line("/proc/sys/kernel/hostname")).unwrap_or_default();
        let uuid_of = |text: &str| {
            let halves = ["xsan-1", "xsan-2"]
                .map(|salt| crc64(format!("{text}{salt}{text}").as_bytes()).to_le_bytes());
            uuid_from(<[u8; UUID_BYTES]>::try_from(halves.as_flattened()).expect("two halves make a UUID"))
        };
        let own = line("/etc/nvme/hostnqn");
        let nqn = own.clone().unwrap_or_else(|| nqn_of(&uuid_of(&name)));
        // The kernel allows one id for each NQN.
        let in_use = entries(CONTROLLERS).find(|one| line(one.join("hostnqn")).as_ref() == Some(&nqn));
        let id = in_use
            .and_then(|controller| line(controller.join("hostid")))
            .or_else(|| own.and(line("/etc/nvme/hostid")));
        let id = id
            .or_else(|| Some(nqn.split_once(":uuid:")?.1.to_owned()))
            .unwrap_or_else(|| uuid_text(&uuid_of(&nqn)));
        Self { name, nqn, id }
    }

    /// Exports a volume or snapshot to this host, connects the host, and waits for the device.
    pub async fn map(
        &self,
        client: &ControlClient,
        volume: &str,
        read_only: bool,
    ) -> Result<Mapped, MapError> {
        let can_authenticate = load_driver()?;
        let _no_disconnect = lock(File::lock_shared).await;
        let name = match self.find(client).await? {
            Some(known) => known.host.unwrap_or_default().name,
            None => self.add(client, can_authenticate).await?,
        };
        if name != self.name {
            // A tenant can add a host with any NQN, and knows the secret of that host.
            return Err(unusable(
                format!("the cluster has the NQN of this host, {}, under the name {name}", self.name),
                "if you trust those who manage that NVMe host, confirm its name with --host; else delete it with xsan-cli nvme host delete",
            ));
        }
        let status = client.get_nvme_host(&name, true).await?;
        let host = status.host.clone().unwrap_or_default();
        if !host.secret.is_empty() && !can_authenticate {
            let problem = format!("NVMe host {name} has a secret, and this kernel cannot authenticate");
            return Err(unusable(
                problem,
                "use a kernel with CONFIG_NVME_HOST_AUTH, or run xsan-cli nvme host add with --replace --no-secret",
            ));
        }
        let earlier = status.exports.iter().find(|export| export.volume == volume);
        let changes = |export: &&NvmeExportStatus| export.read_only != read_only && !volume.contains('@');
        if let Some(device) = earlier.filter(changes).and_then(|export| device_with(&export.uuid)) {
            blocking(move || release(&device, false)).await?;
        }
        let exported = client.export_volume(volume, &name, read_only).await?;
        let uuid = exported.exports.first().map(|export| export.uuid.clone()).unwrap_or_default();
        match self.connect(&status, &host, &uuid).await {
            Ok((device, missing_paths)) => Ok(Mapped { device, host: exported, missing_paths }),
            Err(error) if earlier.is_some() => Err(error),
            Err(error) => match client.unexport_volume(volume, &name).await {
                Ok(_) => Err(error),
                Err(_) => Err(error_keeps(&error)),
            },
        }
    }

    /// Flushes the device of a volume and ends its export. After the last one, the host disconnects.
    ///
    /// Returns whether the volume was exported to this host. With `is_forced`, only a mount or another exclusive use is an error.
    pub async fn unmap(
        &self,
        client: &ControlClient,
        volume: &str,
        is_forced: bool,
    ) -> Result<bool, MapError> {
        let Some(status) = self.find(client).await? else { return Ok(false) };
        let name = status.host.as_ref().map_or("", |host| &host.name);
        let export = status.exports.iter().find(|export| export.volume == volume);
        if let Some(device) = export.and_then(|export| device_with(&export.uuid)) {
            blocking(move || release(&device, is_forced)).await?;
        }
        if let Some(export) = export {
            client.unexport_volume(volume, name).await?;
            wait_for(|| device_with(&export.uuid).is_none().then_some(())).await;
        }
        let is_unused =
            async || self.find(client).await.map(|now| now.is_some_and(|now| now.exports.is_empty()));
        if is_unused().await?
            && let Some(_no_map) = lock(File::lock).await
            && is_unused().await?
        {
            // A tenant does not see the exports of others.
            let controllers = self.controllers(&status.subsystem);
            let is_other = |uuid: String| export.is_none_or(|ended| ended.uuid != uuid);
            let uuid_of = |namespace: PathBuf| line(namespace.join("uuid"));
            let has_others = controllers.iter().cloned().flat_map(entries).filter_map(uuid_of).any(is_other);
            if !has_others {
                disconnect(controllers).await;
            }
        }
        Ok(export.is_some())
    }

    /// This host in the cluster, with its exports.
    pub async fn find(&self, client: &ControlClient) -> Result<Option<NvmeHostStatus>, ClientError> {
        let is_this = |status: &NvmeHostStatus| status.host.as_ref().is_some_and(|host| host.nqn == self.nqn);
        Ok(client.list_nvme_hosts().await?.into_iter().find(is_this))
    }

    /// A kernel without authentication gets a host that is bound to its addresses instead.
    async fn add(&self, client: &ControlClient, can_authenticate: bool) -> Result<String, MapError> {
        let mut request =
            AddNvmeHostRequest { name: self.name.clone(), nqn: self.nqn.clone(), ..Default::default() };
        if !can_authenticate {
            let nodes = client.get_map_of_nodes().await?.nodes;
            request.networks = nodes
                .iter()
                .filter_map(|node| source_towards(node.address.parse().ok()?))
                .map(|own| own.to_string())
                .collect();
            request.networks.sort_unstable();
            request.networks.dedup();
            request.has_no_secret = true;
        }
        match client.add_nvme_host(request).await {
            Err(error) if error.code() == Code::AlreadyExists => {
                // Another program on this host may have been faster.
                if let Some(known) = self.find(client).await? {
                    return Ok(known.host.unwrap_or_default().name);
                }
                let problem = format!(
                    "the cluster has an NVMe host {} with another NQN than this host's, {}",
                    self.name, self.nqn
                );
                return Err(unusable(
                    problem,
                    "choose another name with --host, or delete that host with xsan-cli nvme host delete",
                ));
            }
            Err(error) if error.code() == Code::Denied => {
                return Err(MapError::Host {
                    code: Code::Denied,
                    problem: format!("these credentials may not add the NVMe host {}", self.name),
                    remedy: "as a tenant, give a name with your prefix in --host; else use the credentials of an operator",
                });
            }
            added => drop(added?),
        }
        Ok(self.name.clone())
    }

    fn controllers(&self, subsystem: &str) -> Vec<PathBuf> {
        let has = |controller: &Path, file, value: &str| {
            line(controller.join(file)).is_some_and(|found| found == value)
        };
        entries(CONTROLLERS)
            .filter(|one| has(one, "subsysnqn", subsystem) && has(one, "hostnqn", &self.nqn))
            .collect()
    }

    async fn connect(
        &self,
        status: &NvmeHostStatus,
        host: &NvmeHost,
        uuid: &str,
    ) -> Result<(PathBuf, Vec<String>), MapError> {
        // These are from before the host was added again. The kernel would count them as paths, until they are refused.
        let is_refused = |controller: &PathBuf| {
            !host.secret.is_empty()
                && line(controller.join("dhchap_secret")).is_some_and(|old| old != host.secret)
        };
        disconnect(self.controllers(&status.subsystem).into_iter().filter(is_refused).collect()).await;
        let mut missing = Vec::new();
        for portal in &status.portals {
            let options = self.options(portal, &status.subsystem, host);
            let connected = blocking(move || {
                OpenOptions::new().read(true).write(true).open(FABRICS)?.write_all(options.as_bytes())
            });
            if let Err(error) = connected
                .await
                .or_else(|error| if error.raw_os_error() == Some(EALREADY) { Ok(()) } else { Err(error) })
            {
                missing.push(format!("{} at {} port {}: {error}", portal.node, portal.address, portal.port));
            }
        }
        if self.controllers(&status.subsystem).is_empty() {
            let problem = if missing.is_empty() {
                "no node serves NVMe".to_owned()
            } else {
                format!("no gateway is connected: {}", missing.join("; "))
            };
            return Err(unusable(
                problem,
                "see xsan-cli health, dmesg here, and the logs of these nodes; a secure cluster must allow this host's network",
            ));
        }
        self.end_former_paths(status).await;
        let late = || {
            unusable("its device has not appeared", "see xsan-cli health and dmesg, and repeat the command")
        };
        Ok((wait_for(|| device_with(uuid).filter(|device| device.exists())).await.ok_or_else(late)?, missing))
    }

    /// Ends the lost paths to nodes that the host should not use any more, such as removed ones.
    async fn end_former_paths(&self, status: &NvmeHostStatus) {
        let is_live =
            |controller: &PathBuf| line(controller.join("state")).is_some_and(|state| state == "live");
        let is_offered = |controller: &PathBuf| {
            let address = line(controller.join("address")).unwrap_or_default();
            let has = |part: String| address.split(',').any(|found| found == part);
            status
                .portals
                .iter()
                .any(|one| has(format!("traddr={}", one.address)) && has(format!("trsvcid={}", one.port)))
        };
        let (live, mut lost): (Vec<_>, Vec<_>) =
            self.controllers(&status.subsystem).into_iter().partition(is_live);
        // The devices would go with their last path.
        lost.retain(|controller| !live.is_empty() && !is_offered(controller));
        disconnect(lost).await;
    }

    /// The kernel tries a lost path each second, for ever. Digests guard the data on its way.
    fn options(&self, portal: &NvmePortal, subsystem: &str, host: &NvmeHost) -> String {
        let secrets = [("dhchap_secret", &host.secret), ("dhchap_ctrl_secret", &host.controller_secret)];
        let secrets = secrets
            .into_iter()
            .filter(|(_, secret)| !secret.is_empty())
            .map(|(option, secret)| format!(",{option}={secret}"));
        format!(
            "transport=tcp,traddr={},trsvcid={},nqn={subsystem},hostnqn={},hostid={},ctrl_loss_tmo=-1,reconnect_delay=1,keep_alive_tmo=3,hdr_digest,data_digest{}",
            portal.address,
            portal.port,
            self.nqn,
            self.id,
            String::from_iter(secrets)
        )
    }
}

async fn disconnect(controllers: Vec<PathBuf>) {
    for controller in controllers {
        // The next call removes a controller that stays.
        _ = blocking(move || fs::write(controller.join("delete_controller"), "1")).await;
    }
}

/// The error of a failed map whose export could not be ended again.
fn error_keeps(error: &MapError) -> MapError {
    unusable(
        format!("{error}; the volume is still exported to this host"),
        "repeat the command, or run xsan-cli volume unmap",
    )
}

/// Returns whether the kernel can authenticate.
fn load_driver() -> Result<bool, MapError> {
    if !Path::new("/sys/module/nvme_tcp").exists() {
        // The open below reports a module that is missing. A kernel may also have it built in.
        _ = std::process::Command::new("modprobe").arg("nvme-tcp").output();
    }
    // A read lists the options that the kernel knows.
    let options = fs::read_to_string(FABRICS).or_else(|error| match error.kind() {
        io::ErrorKind::NotFound => Err(unusable(
            "the kernel has no driver for NVMe over TCP",
            "install the module nvme-tcp, and run the command as root",
        )),
        io::ErrorKind::PermissionDenied => {
            Err(unusable(format!("{FABRICS}: {error}"), "run the command as root"))
        }
        _ => Ok(String::new()),
    })?;
    if line(MULTIPATH).as_deref() != Some("Y") {
        return Err(unusable(
            "the kernel's multipath for NVMe is off, so a device would not outlast a node",
            "boot with nvme_core.multipath=Y",
        ));
    }
    // Some kernels list the option without having the code for it.
    Ok(options.contains("dhchap_secret") && has_authentication())
}

fn has_authentication() -> bool {
    let config = line("/proc/sys/kernel/osrelease")
        .and_then(|release| fs::read_to_string(format!("/boot/config-{release}")).ok());
    let has_code =
        || fs::read_to_string("/proc/kallsyms").is_ok_and(|symbols| symbols.contains(" nvme_auth_negotiate"));
    config.is_some_and(|config| {
        ["CONFIG_NVME_AUTH=", "CONFIG_NVME_HOST_AUTH="].iter().any(|option| config.contains(option))
    }) || has_code()
}

/// The address from which this host reaches another one. It sends nothing.
fn source_towards(address: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if address.is_ipv4() { [0; 4].into() } else { [0u8; 16].into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((address, 1)).and_then(|()| socket.local_addr()).ok().map(|own| own.ip())
}

/// Locks the kernel's device for connects, which all containers of a host share. `None`: the host has none.
async fn lock(take: fn(&File) -> io::Result<()>) -> Option<File> {
    blocking(move || File::open(FABRICS).ok().filter(|file| take(file).is_ok())).await
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("calls to the kernel do not panic")
}

async fn wait_for<T>(find: impl Fn() -> Option<T>) -> Option<T> {
    let started = Instant::now();
    loop {
        match find() {
            None if started.elapsed() < DEVICE_WAIT => tokio::time::sleep(DEVICE_CHECKED).await,
            found => return found,
        }
    }
}
