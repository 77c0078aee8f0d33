//! `xsan-cli volume map` and `unmap`: a volume as a block device of this host.

use std::path::Path;
use std::process::Command;

use xsan_client::ControlClient;
use xsan_client::mapping::{Initiator, MapError};
use xsan_client::view::json;
use xsan_client::view::nvme::ExportView;
use xsan_common::logging::output::note;

use crate::failure::Failure;

#[derive(Clone, Debug, clap::Args)]
pub struct Mapping {
    /// Name of the volume, or VOLUME@SNAPSHOT
    name: String,
    /// Name of this host among the NVMe hosts [default: its host name]
    #[arg(long)]
    host: Option<String>,
}

#[derive(Clone, Debug, clap::Args)]
pub struct MapOptions {
    #[command(flatten)]
    mapping: Mapping,
    /// Let this host only read. A snapshot is always read-only
    #[arg(long)]
    read_only: bool,
    /// Let this host write, although its export is read-only
    #[arg(long, conflicts_with = "read_only")]
    writable: bool,
}

#[derive(Clone, Debug, clap::Args)]
pub struct UnmapOptions {
    #[command(flatten)]
    mapping: Mapping,
    /// Go on if a program has the device open, or if it cannot be flushed. Its unwritten data is LOST
    #[arg(long)]
    force: bool,
}

fn failure(name: &str, error: MapError) -> Failure {
    let object = format!("volume {name}");
    match error {
        MapError::Cluster(source) => Failure::Cluster { object, source },
        MapError::Host { code, problem, remedy } => {
            Failure::Host { code, object, message: problem, remedy: remedy.into() }
        }
    }
}

/// Starts the unit that ends the devices before a shutdown stops the network.
fn order_shutdown() {
    const UNIT: &str = "xsan-nvme.service";
    // At boot, the unit itself may run this command.
    let start = || Command::new("systemctl").args(["start", "--no-block", UNIT]).output();
    if Path::new("/run/systemd/system").exists() && !start().is_ok_and(|output| output.status.success()) {
        note(format_args!(
            "note: {UNIT} cannot be started, so a shutdown can hang; install it, or unmap the volume before each shutdown"
        ));
    }
}

pub async fn map(client: &ControlClient, options: MapOptions, as_json: bool) -> Result<String, Failure> {
    let Mapping { name, host } = options.mapping;
    let initiator = Initiator::of_this_host(host.as_deref());
    let hosts = client.list_nvme_hosts().await?;
    let is_own = |export: &ExportView| export.host == initiator.name() && export.volume == name;
    let was_read_only = hosts.iter().flat_map(ExportView::all).filter(is_own).any(|export| export.read_only);
    let read_only = options.read_only || was_read_only && !options.writable;
    let mapped = initiator.map(client, &name, read_only).await.map_err(|error| failure(&name, error))?;
    for path in &mapped.missing_paths {
        note(format_args!("note: the path to {path}; repeat the command to add it"));
    }
    order_shutdown();
    let (device, export) = (mapped.device.display().to_string(), ExportView::all(&mapped.host).next());
    // Scripts read the text as a path.
    let view = serde_json::json!({ "device": device, "export": export, "changed": !mapped.is_unchanged });
    Ok(if as_json { json(view) } else { device })
}

pub async fn unmap(
    client: &ControlClient,
    UnmapOptions { mapping: Mapping { name, host }, force }: UnmapOptions,
    as_json: bool,
) -> Result<String, Failure> {
    let unmapped = Initiator::of_this_host(host.as_deref()).unmap(client, &name, force).await;
    Ok(match (as_json, unmapped.map_err(|error| failure(&name, error))?) {
        (true, was_mapped) => {
            json(serde_json::json!({ "volume": name, "was_mapped": was_mapped, "changed": was_mapped }))
        }
        (false, true) => format!("volume {name} unmapped"),
        (false, false) => format!("volume {name} was not mapped on this host"),
    })
}
