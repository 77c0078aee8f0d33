//! Views of NVMe hosts and their exports.

use serde::Serialize;
use xsan_protocol::nvme::DISCOVERY_PORT;
use xsan_protocol::proto::{NvmeExportStatus, NvmeHostStatus, NvmePortal};

use super::unless_empty;

/// A host, without its secrets.
#[derive(Clone, Debug, Serialize)]
pub struct HostView<'a> {
    pub name: &'a str,
    pub nqn: &'a str,
    pub has_secret: bool,
    /// It may connect only from these. Empty: from anywhere.
    pub networks: &'a [String],
    /// The node that serves it. `None`: it is not connected.
    pub active: Option<&'a str>,
    /// The nodes with its other paths.
    pub standby: &'a [String],
    pub volumes: Vec<&'a str>,
}

/// A host with the values that it needs to connect.
#[derive(Clone, Debug, Serialize)]
pub struct ConnectView<'a> {
    #[serde(flatten)]
    pub host: HostView<'a>,
    pub secret: Option<&'a str>,
    pub controller_secret: Option<&'a str>,
    /// The NQN of the cluster.
    pub subsystem: &'a str,
    pub portals: Vec<PortalView<'a>>,
    /// The command that connects the host. `None`: no node serves NVMe.
    pub command: Option<String>,
}

/// A gateway that a host connects to.
#[derive(Clone, Debug, Serialize)]
pub struct PortalView<'a> {
    pub node: &'a str,
    pub address: &'a str,
    pub port: u32,
}

/// The export of a volume to a host.
#[derive(Clone, Debug, Serialize)]
pub struct ExportView<'a> {
    pub volume: &'a str,
    pub host: &'a str,
    pub namespace: u32,
    pub uuid: &'a str,
    /// The path of the block device on the host.
    pub device: String,
    pub size_bytes: u64,
    pub read_only: bool,
    /// The node that serves it. `None`: the host is not connected.
    pub active: Option<&'a str>,
    /// The type of the volume's reservation.
    pub reservation: Option<&'a str>,
    pub holds_reservation: bool,
    pub is_registered: bool,
    pub subsystem: &'a str,
    pub portals: Vec<PortalView<'a>>,
}

impl<'a> HostView<'a> {
    /// The view of a reply.
    pub fn of(status: &'a NvmeHostStatus) -> Self {
        let host = status.host.as_ref();
        Self {
            name: host.map_or("", |host| &host.name),
            nqn: host.map_or("", |host| &host.nqn),
            has_secret: status.has_secret,
            networks: host.map_or(&[], |host| &host.networks),
            active: unless_empty(&status.active),
            standby: &status.standby,
            volumes: status.exports.iter().map(|export| export.volume.as_str()).collect(),
        }
    }
}

fn portals(status: &NvmeHostStatus) -> Vec<PortalView<'_>> {
    status
        .portals
        .iter()
        .map(|one| PortalView { node: &one.node, address: &one.address, port: one.port })
        .collect()
}

/// Quotes a word for a shell, unless it is plain.
fn quoted(word: &str) -> String {
    let is_plain = word.chars().all(|c| c.is_ascii_alphanumeric() || ".:_-+/=".contains(c));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', "'\\''")) }
}

impl<'a> ConnectView<'a> {
    /// The view of a reply with secrets.
    pub fn of(status: &'a NvmeHostStatus) -> Self {
        let (host, record) = (HostView::of(status), status.host.as_ref());
        let secret = record.and_then(|host| unless_empty(&host.secret));
        let controller_secret = record.and_then(|host| unless_empty(&host.controller_secret));
        // nvme-cli 1.16 cannot authenticate, and would take -S for --quiet.
        let secrets = [("--dhchap-secret", secret), ("--dhchap-ctrl-secret", controller_secret)]
            .map(|(flag, secret)| secret.map(|secret| format!(" {flag} {secret}")));
        let secrets = String::from_iter(secrets.into_iter().flatten());
        let options = format!("-q {} -l -1 -c 1 -k 3 -g -G{secrets}", quoted(host.nqn));
        let discover = |portal: &NvmePortal| {
            let port = match portal.discovery_port {
                0 => format!(" -s {}", portal.port),
                port if port == u32::from(DISCOVERY_PORT) => String::new(),
                port => format!(" -s {port}"),
            };
            format!("nvme connect-all -t tcp -a {}{port} {options}", portal.address)
        };
        let connect = |portal: &NvmePortal| {
            format!(
                "nvme connect -t tcp -a {} -s {} -n {} {options}",
                portal.address, portal.port, status.subsystem
            )
        };
        // In nvme-cli 2.3, connect-all takes no secret of the controller.
        let command = status.portals.first().map(|first| match controller_secret {
            None => discover(first),
            Some(_) => Vec::from_iter(status.portals.iter().map(connect)).join("; "),
        });
        Self {
            host,
            secret,
            controller_secret,
            subsystem: &status.subsystem,
            portals: portals(status),
            command,
        }
    }
}

impl<'a> ExportView<'a> {
    /// The views of all exports of a host.
    pub fn all(status: &'a NvmeHostStatus) -> impl Iterator<Item = Self> {
        status.exports.iter().map(move |export: &'a NvmeExportStatus| Self {
            volume: &export.volume,
            host: status.host.as_ref().map_or("", |host| &host.name),
            namespace: export.namespace,
            uuid: &export.uuid,
            device: format!("/dev/disk/by-id/nvme-uuid.{}", export.uuid),
            size_bytes: export.size_bytes,
            read_only: export.read_only,
            active: unless_empty(&status.active),
            reservation: unless_empty(&export.reservation),
            holds_reservation: export.holds_reservation,
            is_registered: export.is_registered,
            subsystem: &status.subsystem,
            portals: portals(status),
        })
    }
}
