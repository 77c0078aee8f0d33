//! Gives this host a volume as a block device, through the NVMe driver of its kernel. It needs root.
//!
//! Used by `xsan-cli volume map` and by the driver for Kubernetes. Every step can be repeated.
//! The device needs no process of XSAN on this host afterwards.

mod device;
mod identity;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use xsan_protocol::error::Code;
use xsan_protocol::proto::{AddNvmeHostRequest, NvmeExportStatus, NvmeHost, NvmeHostStatus, NvmePortal};

pub use self::device::device_with;
use self::device::release;
use self::identity::{check_no_twin, controllers, is_live, record};
use crate::{ClientError, ControlClient};

const FABRICS: &str = "/dev/nvme-fabrics";
const CONTROLLERS: &str = "/sys/class/nvme";
const PARAMETERS: &str = "/sys/module/nvme_core/parameters";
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
    /// Whether the host had this device already, with the same paths and rights.
    pub is_unchanged: bool,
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
    /// The caller has chosen that name.
    is_named: bool,
    /// That of nvme-cli.
    own_nqn: Option<String>,
}

impl Initiator {
    /// The name of this host in the cluster.
    pub fn name(&self) -> &str {
        &self.name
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
        match self.find_for(client, volume).await? {
            Some(known) => self.check_name(&known)?,
            None => self.add(client, can_authenticate).await?,
        }
        let name = &self.name;
        let status = check_no_twin(client, client.get_nvme_host(name, true).await?).await?;
        let host = record(&status);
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
        let had_device =
            earlier.is_some_and(|export| !changes(&export) && device_with(&export.uuid).is_some());
        let paths = controllers(&status);
        let exported = crate::once_closed(|| client.export_volume(volume, name, read_only)).await?;
        let uuid = exported.exports.first().map(|export| export.uuid.clone()).unwrap_or_default();
        match self.connect(client, &status, &uuid).await {
            Ok((device, missing_paths)) => {
                let is_unchanged = had_device && paths == controllers(&status);
                Ok(Mapped { device, host: exported, missing_paths, is_unchanged })
            }
            Err(error) if earlier.is_some() => Err(error),
            Err(error) => match client.unexport_volume(volume, name).await {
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
        let Some(status) = self.find_with(client, volume).await? else { return Ok(false) };
        let name = &record(&status).name;
        let export = status.exports.iter().find(|export| export.volume == volume);
        if let Some(device) = export.and_then(|export| device_with(&export.uuid)) {
            blocking(move || release(&device, is_forced)).await?;
        }
        if let Some(export) = export {
            // The device would stay for such a path.
            end_lost_paths(client, &status, |controller| leads_to_former(&status, controller)).await?;
            client.unexport_volume(volume, name).await?;
            wait_for(|| device_with(&export.uuid).is_none().then_some(())).await;
        }
        let is_unused = async || {
            let hosts = client.list_nvme_hosts().await?;
            Ok::<_, ClientError>(hosts.iter().any(|now| record(now).name == *name && now.exports.is_empty()))
        };
        if is_unused().await?
            && let Some(_no_map) = lock(File::lock).await
            && is_unused().await?
        {
            // A tenant does not see the exports of others.
            let controllers = controllers(&status);
            if uuids_at(&controllers).iter().all(|uuid| export.is_some_and(|ended| ended.uuid == *uuid)) {
                disconnect(controllers).await;
            }
        }
        // A repeated call no longer finds the export.
        let uuid = export.map(|export| export.uuid.clone()).or_else(|| kept_by_lost_path(&status));
        match uuid.filter(|_| !is_forced).and_then(|uuid| device_with(&uuid)) {
            Some(device) => Err(unusable(
                format!(
                    "the export of {} has ended, but it stays, and its requests wait for a path that is down",
                    device.display()
                ),
                "start the node of that path, or end the path with nvme disconnect -d; nvme list-subsys shows it",
            )),
            None => Ok(export.is_some()),
        }
    }

    /// A kernel without authentication gets a host that is bound to its addresses instead.
    async fn add(&self, client: &ControlClient, can_authenticate: bool) -> Result<(), MapError> {
        let mut request = AddNvmeHostRequest {
            name: self.name.clone(),
            nqn: self.nqn_for_new_host(),
            ..Default::default()
        };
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
                    return self.check_name(&known);
                }
                let problem = format!(
                    "the cluster has an NVMe host {} with another NQN than this host's, {}",
                    self.name,
                    self.nqn_for_new_host()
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
        Ok(())
    }

    async fn connect(
        &self,
        client: &ControlClient,
        status: &NvmeHostStatus,
        uuid: &str,
    ) -> Result<(PathBuf, Vec<String>), MapError> {
        let host = record(status);
        // These are from before the host was added again. The kernel would count them as paths, until they are refused.
        let is_refused = |controller: &PathBuf| {
            !host.secret.is_empty()
                && line(controller.join("dhchap_secret")).is_some_and(|old| old != host.secret)
        };
        disconnect(controllers(status).into_iter().filter(is_refused).collect()).await;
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
        if controllers(status).is_empty() {
            let problem = if missing.is_empty() {
                "no node serves NVMe".to_owned()
            } else {
                format!("no gateway is connected: {}", missing.join("; "))
            };
            // Behind NAT, the nodes see another address than the one that `add` has found.
            if !host.networks.is_empty() {
                return Err(unusable(
                    format!(
                        "{problem}; NVMe host {} may connect only from {}",
                        host.name,
                        host.networks.join(", ")
                    ),
                    "if the nodes see another address, give it to xsan-cli nvme host add --replace --no-secret --network; else see xsan-cli health and dmesg; a secure cluster must allow this host's network",
                ));
            }
            return Err(unusable(
                problem,
                "see xsan-cli health, dmesg here, and the logs of these nodes; a secure cluster must allow this host's network",
            ));
        }
        let is_offered = |controller: &Path| {
            let has = |key, value: &str| has_address_part(controller, key, value);
            status
                .portals
                .iter()
                .any(|one| has("traddr", &one.address) && has("trsvcid", &one.port.to_string()))
        };
        end_lost_paths(client, status, |controller| !is_offered(controller)).await?;
        let late = || {
            unusable("its device has not appeared", "see xsan-cli health and dmesg, and repeat the command")
        };
        Ok((wait_for(|| device_with(uuid).filter(|device| device.exists())).await.ok_or_else(late)?, missing))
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
            host.nqn,
            self.id_for(&host.nqn),
            String::from_iter(secrets)
        )
    }
}

fn has_address_part(controller: &Path, key: &str, value: &str) -> bool {
    let address = line(controller.join("address")).unwrap_or_default();
    address.split(',').any(|part| part.split_once('=') == Some((key, value)))
}

/// The UUIDs of the namespaces that these paths have.
fn uuids_at(controllers: &[PathBuf]) -> Vec<String> {
    controllers.iter().flat_map(entries).filter_map(|namespace| line(namespace.join("uuid"))).collect()
}

/// Returns the UUID of a namespace that the live paths have dropped. A lost path cannot learn that.
fn kept_by_lost_path(status: &NvmeHostStatus) -> Option<String> {
    let (live, lost): (Vec<_>, Vec<_>) = controllers(status).into_iter().partition(|one| is_live(one));
    let mut present = uuids_at(&live);
    present.extend(status.exports.iter().map(|export| export.uuid.clone()));
    uuids_at(&lost).into_iter().find(|uuid| !live.is_empty() && !present.contains(uuid))
}

fn leads_to_former(status: &NvmeHostStatus, controller: &Path) -> bool {
    status.former_portals.iter().any(|portal| has_address_part(controller, "traddr", portal))
}

/// Ends those of the lost paths that the host should not use any more, and tells the cluster.
async fn end_lost_paths(
    client: &ControlClient,
    status: &NvmeHostStatus,
    is_unwanted: impl Fn(&Path) -> bool,
) -> Result<(), ClientError> {
    let (live, mut lost): (Vec<_>, Vec<_>) = controllers(status).into_iter().partition(|one| is_live(one));
    // The devices would go with their last path.
    lost.retain(|controller| !live.is_empty() && is_unwanted(controller));
    disconnect(lost).await;
    if !status.former_portals.is_empty()
        && !controllers(status).iter().any(|one| leads_to_former(status, one))
    {
        client.forget_nvme_paths(&record(status).name).await?;
    }
    Ok(())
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
    // Some kernels, as that of RHEL 10, have multipath without its switch.
    let parameter = |name| line(Path::new(PARAMETERS).join(name));
    if parameter("multipath").map_or_else(|| parameter("iopolicy").is_none(), |switch| switch != "Y") {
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
