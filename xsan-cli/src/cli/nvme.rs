//! `xsan-cli nvme`: the hosts that use volumes by NVMe over TCP, and their exports.

use std::path::PathBuf;

use clap::Subcommand;
use xsan_client::view::json;
use xsan_client::view::nvme::{ConnectView, ExportView, HostView};
use xsan_client::{ControlClient, once_closed};
use xsan_common::config::size::Size;
use xsan_common::logging::output::note;
use xsan_protocol::proto::{AddNvmeHostRequest, ExportVolumeRequest, NvmeHostStatus};
use xsan_trust::parse_network;

use super::change::compare;
use super::{has_user, require, secret};
use crate::failure::{About, Failure};
use crate::text::{Text, facts, table};

const HOST: &str = "NVMe host";

#[derive(Clone, Debug, Subcommand)]
pub enum NvmeCommand {
    /// Add, show and delete the hosts that may connect
    Host {
        #[command(subcommand)]
        command: HostCommand,
    },
    /// Let a host use a volume or snapshot. A connected host gets the device at once
    #[command(after_help = "Examples:\n  xsan-cli nvme export vm-1 --host web-7\n  \
        xsan-cli nvme export vm-1@monday --host backup-1\n\n\
        An exported volume cannot be deleted, renamed, shrunk or rolled back.")]
    Export {
        /// Name of the volume, or VOLUME@SNAPSHOT
        volume: String,
        /// Name of the host
        #[arg(long)]
        host: String,
        /// Let it only read. A snapshot is always read-only
        #[arg(long)]
        read_only: bool,
        /// Make a read-only export writable
        #[arg(long, conflicts_with = "read_only")]
        writable: bool,
        /// The host is the target of a live migration. Its first write makes the export of the source read-only
        #[arg(long, conflicts_with = "read_only")]
        migrate: bool,
        /// Do not ask for confirmation on a terminal, before the export of a connected host changes
        #[arg(long, short)]
        yes: bool,
    },
    /// Take a volume from a host. No write of that host lands after the command has returned
    #[command(after_help = "Example:\n  xsan-cli nvme unexport vm-1 --host web-7\n\n\
        Unmount the device on the host first: it disappears at once. A later export has another UUID.")]
    Unexport {
        /// Name of the volume, or VOLUME@SNAPSHOT
        volume: String,
        /// Name of the host
        #[arg(long)]
        host: String,
        /// Do not ask for confirmation on a terminal
        #[arg(long, short)]
        yes: bool,
    },
    /// List the exports
    #[command(after_help = "Examples:\n  xsan-cli nvme list\n  xsan-cli nvme list --host web-7")]
    List {
        /// List only the exports to this host
        #[arg(long)]
        host: Option<String>,
    },
}

#[derive(Clone, Debug, Subcommand)]
pub enum HostCommand {
    /// Add a host, and print its secret and the command that connects it
    #[command(
        after_help = "Examples:\n  xsan-cli nvme host add web-7 --nqn \"$(ssh web-7 cat /etc/nvme/hostnqn)\"\n  \
        xsan-cli nvme host add old-1 --nqn nqn.2026-01.com.example:old-1 --no-secret --network 10.0.0.31"
    )]
    Add {
        /// Name of the host
        name: String,
        /// Its NVMe qualified name, from /etc/nvme/hostnqn on the host
        #[arg(long)]
        nqn: String,
        /// Let it connect only from this address or network. Can be repeated
        #[arg(long = "network", value_name = "NETWORK", value_delimiter = ',')]
        networks: Vec<String>,
        /// Know it by its NQN and --network alone, because it cannot authenticate
        #[arg(long, requires = "networks", conflicts_with_all = ["mutual", "secret_file"])]
        no_secret: bool,
        /// Also make a secret by which the host recognises the cluster
        #[arg(long)]
        mutual: bool,
        /// File with its secret, as nvme gen-dhchap-key makes it; - is standard input [default: a new secret]
        #[arg(long, value_name = "FILE")]
        secret_file: Option<PathBuf>,
        /// Give an existing host these values. It keeps its exports, and must not be connected to them
        #[arg(long)]
        replace: bool,
    },
    /// Show a host with its secret, its paths, and the command that connects it
    #[command(after_help = "Example:\n  xsan-cli nvme host show web-7")]
    Show {
        /// Name of the host
        name: String,
    },
    /// List the hosts and their paths, without their secrets
    #[command(after_help = "Example:\n  xsan-cli nvme host list")]
    List,
    /// Record that a host has ended its paths to removed nodes. This ends the finding NVME_PATH_LEFT
    #[command(after_help = "Example:\n  xsan-cli nvme host forget-paths web-7\n\n\
        First end these paths on the host, with nvme disconnect -d. xsan-cli volume map does both steps.")]
    ForgetPaths {
        /// Name of the host
        name: String,
    },
    /// Delete a host that has no exports
    #[command(after_help = "Example:\n  xsan-cli nvme host delete web-7")]
    Delete {
        /// Name of the host
        name: String,
    },
}

/// For `--if-absent`: how a host or export differs from these options. No difference shows a secret.
pub fn differences(command: &NvmeCommand, present: &serde_json::Value) -> Result<Vec<String>, Failure> {
    Ok(match command {
        NvmeCommand::Export { volume, read_only, .. } => {
            compare(present, &serde_json::json!({ "read_only": *read_only || volume.contains('@') }))
        }
        NvmeCommand::Host {
            command: HostCommand::Add { nqn, networks, no_secret, mutual, secret_file, .. },
        } => {
            let normal =
                |text: &String| parse_network(text).map_or_else(|| text.clone(), |one| one.to_string());
            let networks = Vec::from_iter(networks.iter().map(normal));
            let asked =
                serde_json::json!({ "nqn": nqn.trim(), "networks": networks, "has_secret": !no_secret });
            let secret = secret_file.as_deref().map(secret::read).transpose()?;
            let mut found = compare(present, &asked);
            found.extend(
                secret.filter(|secret| present["secret"] != *secret).map(|_| "its secret differs".into()),
            );
            found.extend(
                (present["controller_secret"].is_null() == *mutual).then(|| "--mutual differs".into()),
            );
            found
        }
        _ => Vec::new(),
    })
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: NvmeCommand, as_json: bool) -> Result<String, Failure> {
    match command {
        NvmeCommand::Host { command } => run_host(client, command, as_json).await,
        NvmeCommand::Export { volume, host, read_only, writable, migrate, yes } => {
            let changes = |export: &ExportView| {
                (if export.read_only { writable || migrate } else { read_only }) && !volume.contains('@')
            };
            let question = format!(
                "Host {host} is connected, and must not have {volume} in use now. Change its export?"
            );
            ask_if_connected(client, (&volume, &host), yes, changes, &question).await?;
            let request = ExportVolumeRequest {
                volume: volume.clone(),
                host,
                read_only,
                is_writable: writable,
                migrates: migrate,
            };
            let status =
                once_closed(|| client.export_volume_with(request.clone())).await.about("volume", &volume)?;
            let shown =
                ExportView::all(&status).map(|view| if as_json { json(view) } else { exported(&view) });
            Ok(shown.collect())
        }
        NvmeCommand::Unexport { volume, host, yes } => {
            let question =
                format!("Host {host} is connected, and loses its unwritten data of {volume}. Unexport it?");
            ask_if_connected(client, (&volume, &host), yes, |_| true, &question).await?;
            let was_exported = client.unexport_volume(&volume, &host).await.about("volume", &volume)?;
            let former = client.get_nvme_host(&host, false).await.ok().filter(|now| !now.active.is_empty());
            if let Some(portal) = former.as_ref().and_then(|now| now.former_portals.first()) {
                note(format_args!(
                    "note: the device stays on {host}, and its readers hang, until you end the path to {portal} there with nvme disconnect -d"
                ));
            }
            Ok(match (as_json, was_exported) {
                (true, _) => {
                    json(serde_json::json!({ "volume": volume, "host": host, "was_exported": was_exported }))
                }
                (false, true) => format!("{volume} is no longer exported to {host}"),
                (false, false) => format!("{volume} was not exported to {host}"),
            })
        }
        NvmeCommand::List { host } => {
            let mut hosts = client.list_nvme_hosts().await?;
            if let Some(name) = host {
                hosts.retain(|status| HostView::of(status).name == name);
                if hosts.is_empty() {
                    hosts.push(client.get_nvme_host(&name, false).await.about(HOST, &name)?);
                }
            }
            let mut views = Vec::from_iter(hosts.iter().flat_map(ExportView::all));
            views.sort_by_key(|view| (view.volume, view.host));
            Ok(if as_json { json(views) } else { exports(&views) })
        }
    }
}

async fn ask_if_connected(
    client: &ControlClient,
    (volume, host): (&str, &str),
    yes: bool,
    changes: impl Fn(&ExportView) -> bool,
    question: &str,
) -> Result<(), Failure> {
    if has_user(yes) {
        let status = client.get_nvme_host(host, false).await.about(HOST, host)?;
        if ExportView::all(&status).any(|one| one.volume == volume && one.active.is_some() && changes(&one)) {
            require(question)?;
        }
    }
    Ok(())
}

async fn run_host(client: &ControlClient, command: HostCommand, as_json: bool) -> Result<String, Failure> {
    let show = |status: &NvmeHostStatus| {
        if as_json { json(ConnectView::of(status)) } else { host(&ConnectView::of(status)) }
    };
    match command {
        HostCommand::Add { name, nqn, networks, no_secret, mutual, secret_file, replace } => {
            let request = AddNvmeHostRequest {
                name: name.clone(),
                nqn: nqn.trim().to_owned(),
                secret: secret_file.as_deref().map(secret::read).transpose()?.unwrap_or_default(),
                has_no_secret: no_secret,
                is_mutual: mutual,
                networks,
                replaces: replace,
            };
            Ok(show(&client.add_nvme_host(request).await.about(HOST, &name)?))
        }
        HostCommand::Show { name } => Ok(show(&client.get_nvme_host(&name, false).await.about(HOST, &name)?)),
        HostCommand::List => {
            let all = client.list_nvme_hosts().await?;
            let views = Vec::from_iter(all.iter().map(HostView::of));
            Ok(if as_json { json(views) } else { hosts(&views) })
        }
        HostCommand::ForgetPaths { name } => {
            let portals = client.forget_nvme_paths(&name).await.about(HOST, &name)?;
            Ok(match (as_json, portals.is_empty()) {
                (true, _) => json(serde_json::json!({ "name": name, "forgotten": portals })),
                (false, true) => format!("{HOST} {name} has no path to a removed node"),
                (false, false) => {
                    format!("{HOST} {name} no longer counts as connected to {}", portals.join(", "))
                }
            })
        }
        HostCommand::Delete { name } => {
            client.delete_nvme_host(&name).await.about(HOST, &name)?;
            Ok(if as_json {
                json(serde_json::json!({ "deleted": name }))
            } else {
                format!("{HOST} {name} deleted")
            })
        }
    }
}

fn paths(host: &HostView) -> String {
    match (host.active, host.standby) {
        (None, _) => "not connected".to_owned(),
        (Some(active), []) => format!("{active} (active)"),
        (Some(active), standby) => format!("{active} (active), {}", standby.join(", ")),
    }
}

fn host(view: &ConnectView) -> String {
    let mut lines = vec![("Host", view.host.name.to_owned()), ("NQN", view.host.nqn.to_owned())];
    lines.push(("Secret", view.secret.unwrap_or("none").to_owned()));
    lines.extend(view.controller_secret.map(|secret| ("Cluster's secret", secret.to_owned())));
    lines.extend((!view.host.networks.is_empty()).then(|| ("Networks", view.host.networks.join(", "))));
    lines.push(("Subsystem", view.subsystem.to_owned()));
    lines.push(("Paths", paths(&view.host)));
    lines.extend((!view.host.volumes.is_empty()).then(|| ("Volumes", view.host.volumes.join(", "))));
    match &view.command {
        Some(command) => {
            format!("{}\nConnect it as root, after modprobe nvme-tcp:\n  {command}", facts(&lines))
        }
        None => format!("{}\nNo node serves NVMe yet. xsan-cli health shows why.", facts(&lines)),
    }
}

fn hosts(views: &[HostView]) -> String {
    if views.is_empty() {
        return "no NVMe hosts".to_owned();
    }
    let row = |host: &HostView| {
        let secret = if host.has_secret { "yes" } else { "no" };
        vec![
            host.name.to_owned(),
            host.volumes.len().to_string(),
            secret.to_owned(),
            paths(host),
            host.nqn.to_owned(),
        ]
    };
    table(&["HOST", "EXPORTS", "SECRET", "PATHS", "NQN"].map(Text), views.iter().map(row))
}

fn exported(view: &ExportView) -> String {
    let access = if view.read_only { ", read-only" } else { "" };
    format!(
        "{} is exported to {} as namespace {}{access}\nIts device there: {}",
        view.volume, view.host, view.namespace, view.device
    )
}

fn exports(views: &[ExportView]) -> String {
    if views.is_empty() {
        return "no exports".to_owned();
    }
    let row = |view: &ExportView| {
        let reservation = match view.reservation {
            Some(kind) if view.holds_reservation => format!("holds {kind}"),
            Some(kind) => format!("another host holds {kind}"),
            None if view.is_registered => "registered".to_owned(),
            None => "-".to_owned(),
        };
        let access = if view.read_only { "read-only" } else { "read-write" };
        let (namespace, size) = (view.namespace.to_string(), Size(view.size_bytes).to_string());
        [
            view.volume,
            view.host,
            &namespace,
            &size,
            access,
            view.active.unwrap_or("-"),
            &reservation,
            view.uuid,
        ]
        .map(str::to_owned)
        .to_vec()
    };
    table(
        &["VOLUME", "HOST", "NSID", "SIZE", "ACCESS", "NODE", "RESERVATION", "UUID"].map(Text),
        views.iter().map(row),
    )
}
