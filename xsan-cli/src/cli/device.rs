//! `xsan-cli device`: lists, adds, removes, replaces and rekeys the devices of running nodes.

mod show;

use std::io::{self, IsTerminal};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;
use xsan_client::view::device::DeviceView;
use xsan_client::view::json;
use xsan_client::view::node::PlanView;
use xsan_client::{ClientError, ControlClient, Refusal};
use xsan_common::config::size::Amount;
use xsan_common::logging::output::note;
use xsan_common::process::exit;
use xsan_protocol::error::Code;
use xsan_protocol::ids::StoreId;
use xsan_protocol::limits::DEVICE_STORES_MAX;
use xsan_protocol::proto::change_device_request::Change;
use xsan_protocol::proto::{
    self, AddDevice, ChangeDeviceReply, NodePlan, NodeStatus, RekeyDevices, RemoveDevice, ReplaceDevice,
};

use super::confirm;
use super::node::show::{moves, roles, space_risk};
use crate::failure::{About, Failure, Shown};
use crate::text::{count, facts, join};

/// Time between two checks of a removal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// A format may write a whole journal.
const CHANGE_WAIT: Duration = Duration::from_secs(130);

#[derive(Clone, Debug, Subcommand)]
pub enum DeviceCommand {
    /// List the devices of all nodes, or of one
    #[command(after_help = "Examples:\n  xsan-cli device list\n  xsan-cli device list node-002")]
    List {
        /// Name or number of a node
        node: Option<String>,
    },
    /// Format an empty device and use it, or cancel its removal
    #[command(
        after_help = "Examples:\n  xsan-cli device add node-002 /dev/sdc\n  xsan-cli device add node-002 /dev/nvme0n1 --role cache\n\n\
        The node keeps the change in its data directory, so its configuration file may stay as it is."
    )]
    Add(AddOptions),
    /// Move all replicas and fragments off a device, and then erase and release it
    #[command(
        after_help = "Examples:\n  xsan-cli device remove node-002 /dev/sdb --dry-run\n  xsan-cli device remove node-002 /dev/sdb --wait"
    )]
    Remove(RemoveOptions),
    /// Add a new device, move the replicas off an old one, and then erase and release that
    #[command(
        after_help = "Examples:\n  xsan-cli device replace node-002 /dev/sdb /dev/sdc --dry-run\n  xsan-cli device replace node-002 /dev/sdb /dev/sdc --wait"
    )]
    Replace {
        #[command(flatten)]
        old: RemoveOptions,
        /// Path of the new device. It must be empty, or have been added already
        new: String,
        /// Kind of the new device [default: as the kernel reports it]
        #[arg(long = "type", value_enum, ignore_case = true)]
        kind: Option<Kind>,
        /// Number of its stores [default: as for device add]
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=i64::from(DEVICE_STORES_MAX)))]
        stores: Option<u8>,
    },
    /// Protect the encrypted devices with the first key that storage.key_command prints now
    #[command(
        after_help = "Examples:\n  xsan-cli device rekey\n  xsan-cli device rekey node-002\n\nIt rewrites no data."
    )]
    Rekey {
        /// Name or number of a node [default: all nodes]
        node: Option<String>,
    },
}

#[derive(Clone, Debug, Args)]
pub struct Place {
    /// Name or number of the node
    node: String,
    /// Path of the device on that node
    path: String,
}

#[derive(Clone, Debug, Args)]
pub struct AddOptions {
    #[command(flatten)]
    place: Place,
    /// Kind of the device [default: as the kernel reports it]
    #[arg(long = "type", value_enum, ignore_case = true)]
    pub kind: Option<Kind>,
    /// Use of the device
    #[arg(long, value_enum, ignore_case = true, default_value = "capacity")]
    pub role: Role,
    /// Number of stores, each of which one core serves [default: several for an NVMe, if the node has the cores]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=i64::from(DEVICE_STORES_MAX)))]
    pub stores: Option<u8>,
    /// Also if the device is not empty. All data on it is LOST. A terminal shows the content, and asks
    #[arg(long)]
    force_format: bool,
    /// With --force-format: the id of the XSAN store that it may erase. A refusal prints the id
    #[arg(long, value_name = "ID", requires = "force_format", value_parser = xsan_common::config::store_id)]
    give_up_store: Option<StoreId>,
    /// Let the node examine the device, and change nothing
    #[arg(long, conflicts_with = "force_format")]
    dry_run: bool,
    /// Do not ask
    #[arg(long, short)]
    yes: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Kind {
    #[value(alias = "nvme")]
    Ssd,
    Hdd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Role {
    /// It holds a store
    Capacity,
    /// It holds read caches, and the journals of stores that are added later
    Cache,
}

#[derive(Clone, Debug, Args)]
pub struct RemoveOptions {
    #[command(flatten)]
    place: Place,
    /// Show the moves and the risk, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Return when the node has erased and released the device
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    /// Do not ask
    #[arg(long, short)]
    yes: bool,
}

pub async fn run(client: &ControlClient, command: DeviceCommand, as_json: bool) -> Result<Shown, Failure> {
    Ok(match command {
        DeviceCommand::List { node } => {
            let nodes = nodes(client, node).await?;
            if as_json {
                json(Vec::from_iter(
                    nodes.iter().flat_map(|node| DeviceView::of(node).chain(DeviceView::erasing(node))),
                ))
            } else {
                show::list(&nodes)
            }
        }
        DeviceCommand::Add(options) => add(client, options, as_json).await?,
        DeviceCommand::Remove(options) => return remove(client, options, None, as_json).await,
        DeviceCommand::Replace { old, new, kind, stores } => {
            let stores = stores.map_or(0, u32::from);
            let new = AddDevice { path: new, media: media(kind).into(), stores, ..AddDevice::default() };
            return remove(client, old, Some(new), as_json).await;
        }
        DeviceCommand::Rekey { node } => return rekey(client, node, as_json).await,
    }
    .into())
}

async fn nodes(client: &ControlClient, node: Option<String>) -> Result<Vec<NodeStatus>, Failure> {
    match node {
        Some(node) => Ok(vec![client.get_node(&node).await.about("node", &node)?]),
        None => Ok(client.cluster_status().await?.nodes),
    }
}

fn name(status: &NodeStatus) -> &str {
    status.node.as_ref().map_or("", |node| &node.name)
}

async fn change(client: &ControlClient, node: &str, change: Change) -> Result<ChangeDeviceReply, Failure> {
    client.with_timeout_at_least(CHANGE_WAIT).change_device(node, change).await.about("node", node)
}

const fn media(kind: Option<Kind>) -> proto::Media {
    match kind {
        None => proto::Media::Any,
        Some(Kind::Ssd) => proto::Media::Ssd,
        Some(Kind::Hdd) => proto::Media::Hdd,
    }
}

async fn add(client: &ControlClient, options: AddOptions, as_json: bool) -> Result<String, Failure> {
    let AddOptions {
        place: Place { node, path },
        kind,
        role,
        stores,
        force_format,
        give_up_store,
        dry_run,
        yes,
    } = options;
    let wanted = stores.map_or(0, u32::from);
    let add = AddDevice {
        path,
        media: media(kind).into(),
        is_cache: role == Role::Cache,
        force_format,
        give_up_stores: give_up_store.iter().map(|id| id.0).collect(),
        stores: wanted,
    };
    if dry_run {
        let ChangeDeviceReply { path, was_leaving, .. } = change(client, &node, Change::TryAdd(add)).await?;
        return Ok(match was_leaving {
            _ if as_json => {
                json(json!({ "node": node, "device": path, "was_leaving": was_leaving, "dry_run": true }))
            }
            true => format!("dry run: device {path} would stay on node {node}"),
            false => format!("dry run: device {path} would be formatted, and added to node {node}"),
        });
    }
    // Without force, the node names the content of a device that is not empty, and leaves it alone.
    let asks = force_format && !yes && io::stdin().is_terminal();
    let first = AddDevice { force_format: force_format && !asks, ..add.clone() };
    let reply = match change(client, &node, Change::Add(first)).await {
        Err(content) if asks && matches!(content.code(), Code::DeviceInUse | Code::FormatUnsupported) => {
            if !confirm(&format!("{content}\nErase it?"))? {
                return Err(Failure::NotConfirmed);
            }
            change(client, &node, Change::Add(add)).await?
        }
        reply => reply?,
    };
    let ChangeDeviceReply { path, was_leaving, memory, stores, .. } = reply;
    if wanted > stores.max(1) && !was_leaving {
        note(format_args!("warning: --stores had no effect, because a node runs an earlier release"));
    }
    let parts = if stores > 1 { format!(", with {stores} stores") } else { String::new() };
    Ok(match was_leaving {
        _ if as_json => json(json!({ "node": node, "device": path, "was_leaving": was_leaving })),
        true => format!("device {path} stays on node {node}"),
        false => format!(
            "device {path} is added to node {node}{parts}; xsan-cli device list shows its use\n{memory}"
        )
        .trim_end()
        .to_owned(),
    })
}

fn risk(plan: &NodePlan) -> String {
    let within = (plan.groups_at_risk > 0).then(|| {
        let times = count(plan.groups_at_risk, "time");
        format!("{times}, a group lacks one replica while it is copied within the node, a few at a time")
    });
    let risks = Vec::from_iter(within.into_iter().chain(space_risk(plan)));
    if risks.is_empty() {
        "none: each replica is copied before it is deleted".into()
    } else {
        risks.join("; ")
    }
}

/// With `new`, it is a replacement.
async fn remove(
    client: &ControlClient,
    options: RemoveOptions,
    new: Option<AddDevice>,
    as_json: bool,
) -> Result<Shown, Failure> {
    let RemoveOptions { place: Place { node, path }, dry_run, wait, yes } = options;
    let request = |path, dry_run| match new.clone() {
        None => Change::Remove(RemoveDevice { path, dry_run }),
        new => Change::Replace(ReplaceDevice { old: path, new, dry_run }),
    };
    let trial = change(client, &node, request(path, true)).await?;
    let instead =
        trial.successor.map(|new| format!(", for {} ({})", new.device, new.media)).unwrap_or_default();
    let (path, plan) = (trial.path, trial.plan.unwrap_or_default());
    let risk = risk(&plan);
    let shown = |text: String, is_dry_run| {
        if as_json {
            json(PlanView::of(&NodePlan { name: node.clone(), ..plan.clone() }, is_dry_run))
        } else {
            text
        }
    };
    if dry_run {
        let verdict = plan.refusal.as_ref().map_or("would be accepted".into(), |refusal| {
            format!("would be refused, error {}: {}", refusal.code, refusal.message)
        });
        let lines = [
            ("Device", format!("{path} of node {node}{instead}")),
            ("Groups", roles(&plan)),
            ("Moves", moves(&plan)),
            ("Risk", risk),
            ("Result", verdict),
            ("Changed", "nothing: dry run".into()),
        ];
        return Ok(Shown {
            text: shown(facts(&lines), true),
            exit_code: if plan.refusal.is_some() { exit::REFUSED } else { 0 },
        });
    }
    if let Some(refusal) = plan.refusal.clone().and_then(Refusal::from_detail) {
        return Err(ClientError::Refused(refusal).into());
    }
    let is_kept = keeps_data(&client.get_node(&node).await.about("node", &node)?, &path);
    let verb = if is_kept { "Remove, but NOT erase," } else { "Remove and erase" };
    if !yes && !confirm(&format!("Risk: {risk}\n{verb} {path} of node {node}{instead} ({})?", moves(&plan)))?
    {
        return Err(Failure::NotConfirmed);
    }
    let has_store = change(client, &node, request(path.clone(), false)).await?.plan.is_some();
    let is_kept = has_store && wait && wait_for_removal(client, &node, &path).await? || is_kept;
    let outcome = if has_store && !wait {
        format!("is leaving: {}; xsan-cli task list shows the progress", moves(&plan))
    } else if is_kept {
        "is removed; it has failed or is missing, so it may keep its data".to_owned()
    } else if wait {
        wait_for_erasure(client, &node, &path).await.map(|()| "is removed and erased".to_owned())?
    } else {
        "is removed; xsan-cli device list shows it until it is erased".to_owned()
    };
    Ok(shown(format!("device {path} of node {node} {outcome}"), false).into())
}

/// Whether the node does not erase this device at its removal, or cannot.
fn keeps_data(status: &NodeStatus, path: &str) -> bool {
    status.stores.iter().any(|store| store.device == path && store.failed)
        || status.caches.iter().any(|cache| cache.device == path && !cache.problem.is_empty())
        || status.erasures.iter().any(|erasure| erasure.device == path && !erasure.problem.is_empty())
}

/// Waits until the node has erased the device. The disk may get another name if its host boots meanwhile.
async fn wait_for_erasure(client: &ControlClient, node: &str, path: &str) -> Result<(), Failure> {
    let (client, mut shown, mut others) = (client.with_timeout_at_least(CHANGE_WAIT), None, None);
    loop {
        let status = client.get_node(node).await.about("node", node)?;
        if status.used_bytes.is_some() {
            let devices = status.erasures.iter().map(|erasure| erasure.device.clone());
            let others = others.get_or_insert_with(|| Vec::from_iter(devices.filter(|other| other != path)));
            let Some(erasure) = status.erasures.iter().find(|erasure| !others.contains(&erasure.device))
            else {
                return Ok(());
            };
            if !erasure.problem.is_empty() {
                let message = format!("it is removed, but not erased: {}", erasure.problem);
                return Err(ClientError::refused(
                    Code::ErasureUnfinished,
                    format!("device {path}"),
                    &message,
                )
                .into());
            } else if shown.replace(erasure.percent) != Some(erasure.percent) {
                note(format_args!("{} % of {path} are erased", erasure.percent));
            }
        }
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
}

/// Waits until the map no longer has the store. Returns whether it had failed at the end.
async fn wait_for_removal(client: &ControlClient, node: &str, path: &str) -> Result<bool, Failure> {
    let (mut shown, mut id, mut has_failed) = (None, None, false);
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let (client, object) = (client.with_timeout_at_least(CHANGE_WAIT), format!("device {path}"));
        let status = client.get_node(node).await.about("node", node)?;
        let mut stores = status.node.iter().flat_map(|node| &node.data).flat_map(|data| &data.stores);
        // The disk may get another name if its host boots meanwhile.
        let store = stores.find(|store| id.map_or(store.device == path, |id| store.id == id));
        id = store.map(|store| store.id);
        has_failed = store.map_or(has_failed, |store| store.failed);
        match store {
            None if status.stores.iter().any(|store| store.device == path && store.id == 0) => {
                let message = "it is missing, so it was not erased; repeat the command to give it up";
                return Err(ClientError::refused(Code::StoreMissing, object, message).into());
            }
            None => return Ok(has_failed),
            Some(store) if store.leaving || shown.is_none() => {}
            Some(_) => {
                return Err(
                    ClientError::refused(Code::DeviceNeeded, object, "its removal was cancelled").into()
                );
            }
        }
        let left = status
            .stores
            .iter()
            .find(|one| {
                store.is_some_and(|store| store.device == one.device)
                    && one.leaving
                    && status.used_bytes.is_some()
            })
            .map(|store| Amount(store.used_bytes).to_string());
        if let Some(left) = left.filter(|left| shown.as_ref() != Some(left)) {
            note(format_args!("{left} left on {path}"));
            shown = Some(left);
        }
    }
}

/// Asks each node in turn. An error of one node does not stop the others.
async fn rekey(client: &ControlClient, node: Option<String>, as_json: bool) -> Result<Shown, Failure> {
    let (mut done, mut first_failure) = (Vec::new(), None);
    for status in nodes(client, node).await? {
        match change(client, name(&status), Change::Rekey(RekeyDevices {})).await {
            Ok(reply) => done.push((name(&status).to_owned(), reply.rekeyed)),
            Err(failure) if first_failure.is_some() => note(format_args!("also: {failure}")),
            Err(failure) => first_failure = Some(failure),
        }
    }
    let line = |(node, devices): &(String, Vec<String>)| match &devices[..] {
        [] => format!("node {node} has no encrypted device"),
        devices => format!("node {node}: {} now need(s) the first key", join(devices)),
    };
    if let Some(failure) = first_failure {
        done.iter().for_each(|one| note(line(one)));
        return Err(failure);
    }
    let views = done.iter().map(|(node, devices)| json!({ "node": node, "rekeyed": devices }));
    Ok(if as_json { json(Vec::from_iter(views)) } else { Vec::from_iter(done.iter().map(line)).join("\n") }
        .into())
}
