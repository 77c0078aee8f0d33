//! xsan-cli: the operator's commands for a cluster.
//!
//! `args` parses a command, the client asks the cluster, and `show` or `json` formats the reply.

use std::io::{self, BufRead, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use xsan_client::ControlClient;
use xsan_protocol::proto::{
    ChangeSettingsRequest, CreateVolumeRequest, LimitsChange, PlanJoinRequest, ResizeVolumeRequest,
    SetVolumePolicyRequest, Volume,
};

mod args;
mod diff;
mod dry_run;
pub(crate) mod image;
pub mod json;
mod libvirt;
mod maintenance;
mod open;
mod partial;
mod policy;
mod scrub;
mod show;
mod snapshot;
mod stats;
mod upgrade;
mod vm;

pub use args::Args;
use args::{
    Access, ClusterCommand, Command, Durability, LimitOptions, NodeCommand, PropertyOptions, Setting,
    SlowNodes, VolumeCommand,
};
pub(crate) use show::durability;

use crate::closing::once_closed;
use crate::connection::completion;
use crate::failure::{About, Failure, Shown, block_on, finish};

/// Runs one command.
pub fn main(args: Args) -> ExitCode {
    let as_json = args.connection.json;
    if let Command::Completion { shell } = args.command {
        return finish(Ok(completion::<Args>(shell, "xsan-cli").into()), as_json);
    }
    finish(block_on(run(args)), as_json)
}

async fn run(args: Args) -> Result<Shown, Failure> {
    let client = args.connection.client();
    let as_json = args.connection.json;
    let text = match args.command {
        Command::Cluster { command: ClusterCommand::Status } => {
            let status = client.cluster_status().await?;
            if as_json {
                format!("{:#}", json::cluster_status(&status))
            } else {
                show::cluster_status(&status)
            }
        }
        Command::Cluster { command: ClusterCommand::Set { setting } } => {
            let settings = client.change_settings(change(&setting)).await?;
            if as_json { format!("{:#}", json::settings(&settings)) } else { show::settings(&settings) }
        }
        Command::Cluster { command: ClusterCommand::Upgrade { command } } => {
            upgrade::run(&client, command, as_json).await?
        }
        Command::Events => {
            let events = client.events().await?;
            if as_json { format!("{:#}", json::events(&events)) } else { show::events(&events) }
        }
        Command::Health => {
            let findings = client.health().await?;
            let text = format!("{:#}", json::health(&findings));
            let text = if as_json { text } else { show::findings(&findings) };
            return Ok(Shown { text, exit_code: show::severity(&findings) as u8 });
        }
        Command::Scrub { command } => scrub::run(&client, command, as_json).await?,
        Command::Snapshot { command } => snapshot::run(&client, command, as_json).await?,
        Command::Libvirt { command } => libvirt::run(&client, command, as_json).await?,
        Command::Vm { command } => vm::run(&client, command, as_json).await?,
        Command::Policy { command } => policy::run(&client, command, as_json).await?,
        Command::Stats { command } => stats::run(&client, command, as_json).await?,
        Command::Node { command } => return node(&client, command, as_json).await,
        Command::Volume { command } => volume(&client, command, as_json).await?,
        Command::Completion { .. } => unreachable!("`main` handles completion"),
    };
    Ok(text.into())
}

fn change(setting: &Setting) -> ChangeSettingsRequest {
    let ms = |value: &Duration| u64::try_from(value.as_millis()).expect("the argument is in bounds");
    let mut change = ChangeSettingsRequest::default();
    match setting {
        Setting::DownOutInterval { value } => change.down_out_interval_ms = ms(value),
        Setting::SlowNodes { value } => change.demote_slow_nodes = Some(*value == SlowNodes::Demote),
        Setting::FillLimit { value } => change.fill_limit_percent = *value,
        Setting::RebuildWeight { value } => change.rebuild_weight = Some(*value),
        Setting::ScrubWeight { value } => change.scrub_weight = Some(*value),
        Setting::ScrubInterval { value } => change.scrub_interval_ms = Some(ms(value)),
        Setting::DeepScrubInterval { value } => change.deep_scrub_interval_ms = Some(ms(value)),
        Setting::ScrubRate { value } => change.scrub_bytes_per_second = Some(*value),
    }
    change
}

async fn node(client: &ControlClient, command: NodeCommand, as_json: bool) -> Result<Shown, Failure> {
    let text = match command {
        NodeCommand::List => {
            let status = client.cluster_status().await?;
            if as_json { format!("{:#}", json::nodes(&status.nodes)) } else { show::nodes(&status.nodes) }
        }
        NodeCommand::Info { id } => {
            let node = client.get_node(&id).await.about("node", &id)?;
            if as_json { format!("{:#}", json::node(&node)) } else { show::node(&node) }
        }
        NodeCommand::Maintenance { id, state, force, dry_run } => {
            return maintenance::maintenance(client, id, state, force, dry_run, as_json).await;
        }
        NodeCommand::Join { capacity: capacity_bytes, failure_domain, dry_run: _ } => {
            let plan = client.plan_join(PlanJoinRequest { capacity_bytes, failure_domain }).await?;
            return Ok(maintenance::dry_run(&plan, as_json));
        }
        NodeCommand::Remove(options) => return maintenance::remove(client, options, as_json).await,
    };
    Ok(text.into())
}

async fn volume(client: &ControlClient, command: VolumeCommand, as_json: bool) -> Result<String, Failure> {
    match command {
        VolumeCommand::Create(options) => {
            let volume = create(client, options.name.get(), options.size.0, options.properties).await?;
            Ok(describe_changed(client, &volume, as_json, "created").await)
        }
        VolumeCommand::List { prefix } => {
            let prefix = prefix.unwrap_or_default();
            let volumes = client.list_volumes_with_prefix(&prefix).await?;
            Ok(if as_json {
                json::volumes(&volumes)
            } else if volumes.is_empty() && !prefix.is_empty() {
                format!("no name of a volume begins with {prefix:?}")
            } else {
                show::volumes(&volumes)
            })
        }
        VolumeCommand::Info { name } => describe(client, name.get(), as_json).await,
        VolumeCommand::Resize { name, size, allow_shrink } => {
            let request =
                ResizeVolumeRequest { name: name.get().to_owned(), size_bytes: size.0, allow_shrink };
            let volume =
                once_closed(|| client.resize_volume(request.clone())).await.about("volume", name.get())?;
            let shown = describe_changed(client, &volume, as_json, "resized").await;
            if as_json || volume.attached_nodes.is_empty() {
                return Ok(shown);
            }
            // The resize has succeeded, even if the names of the nodes are unknown.
            let nodes = client.get_map_of_nodes().await.map(|map| map.nodes).unwrap_or_default();
            Ok(format!("{shown}\n{}", show::new_size_note(&volume, &nodes)))
        }
        VolumeCommand::Rename { name, new_name } => {
            let volume =
                once_closed(|| client.rename_volume(&name, &new_name)).await.about("volume", &name)?;
            Ok(describe_changed(client, &volume, as_json, "renamed").await)
        }
        VolumeCommand::Set { name, policy: None, access, .. } => {
            let access = access.map_or(0, Access::number);
            let volume = once_closed(|| client.set_volume_access(name.get(), access))
                .await
                .about("volume", name.get())?;
            Ok(describe_changed(client, &volume, as_json, "changed").await)
        }
        VolumeCommand::Takeover { name, owner } => {
            let name = name.get();
            let volume = once_closed(|| client.take_over_volume(name, &owner)).await.about("volume", name)?;
            if volume.snapshot_of != 0 {
                let closed = serde_json::json!({ "closed": name });
                return Ok(if as_json {
                    format!("{closed:#}")
                } else {
                    format!("snapshot {name} is closed")
                });
            }
            Ok(describe_changed(client, &volume, as_json, "taken over").await)
        }
        VolumeCommand::Set { name, policy: Some(policy), access, related, dry_run } => {
            if let Some(access) = access {
                let access = access.number();
                once_closed(|| client.set_volume_access(name.get(), access))
                    .await
                    .about("volume", name.get())?;
            }
            let before = client.get_volume(name.get()).await.about("volume", name.get())?;
            let request = SetVolumePolicyRequest { name: name.get().to_owned(), policy, dry_run, related };
            let reply = client.set_volume_policy(request).await.about("volume", name.get())?;
            let volume = reply.volume.unwrap_or_default();
            if !dry_run {
                return Ok(describe_changed(client, &volume, as_json, "changed").await);
            }
            if as_json {
                let mut value = json::changed_volume(&volume);
                value["moves"] = reply.moves.as_ref().map_or(serde_json::Value::Null, dry_run::move_fields);
                return Ok(format!("{value:#}"));
            }
            let facts = [&before.volume.unwrap_or_default(), &volume].map(show::volume_facts);
            Ok(dry_run::describe(&format!("volume {}", volume.name), facts, reply.moves.as_slice()))
        }
        VolumeCommand::Qos { name, limits } => {
            let volume =
                client.limit_volume(name.get(), limits_change(limits)).await.about("volume", name.get())?;
            Ok(describe_changed(client, &volume, as_json, "changed").await)
        }
        VolumeCommand::Clone { snapshot, name } => {
            let volume = client.clone_snapshot(&snapshot, &name).await.about("snapshot", &snapshot)?;
            Ok(describe_changed(client, &volume, as_json, "created").await)
        }
        VolumeCommand::Flatten { name } => {
            let volume = client.flatten_volume(name.get()).await.about("volume", name.get())?;
            Ok(describe_changed(client, &volume, as_json, "detached from its snapshot").await)
        }
        VolumeCommand::Diff { name, from, to } => {
            diff::show(client, name.get(), &from, to.as_deref(), as_json).await
        }
        VolumeCommand::ExportDiff { name, from, to, file } => {
            diff::export(client, &name, from.as_deref(), &to, &file, as_json).await
        }
        VolumeCommand::ImportDiff { name, file, trust_base } => {
            diff::import(client, &name, &file, trust_base, as_json).await
        }
        VolumeCommand::Import(options) => image::import(client, options, as_json).await,
        VolumeCommand::Export(options) => image::export(client, options, as_json).await,
        VolumeCommand::Delete { name, yes } => {
            let name = name.get();
            if !yes && !confirm(&format!("Delete volume {name} and all its data?"))? {
                return Err(Failure::NotConfirmed);
            }
            once_closed(|| client.delete_volume(name)).await.about("volume", name)?;
            let deleted = serde_json::json!({ "deleted": name });
            Ok(if as_json { format!("{deleted:#}") } else { format!("volume {name} deleted") })
        }
    }
}

async fn create(
    client: &ControlClient,
    name: &str,
    size_bytes: u64,
    properties: PropertyOptions,
) -> Result<Volume, Failure> {
    let names_policy = properties.policy.is_some();
    let request = CreateVolumeRequest {
        name: name.to_owned(),
        size_bytes,
        replica_count: properties.replica_count.map_or(0, u32::from),
        policy: properties.policy.unwrap_or_default(),
        durability: properties.durability.map_or(0, Durability::number),
        durability_is_given: properties.durability.is_some(),
        access: properties.access.map_or(0, Access::number),
    };
    let volume = client.create_volume(request).await.about("volume", name)?;
    if names_policy {
        note_unknown_policy(client, &volume).await;
    }
    Ok(volume)
}

fn limits_change(options: LimitOptions) -> LimitsChange {
    let LimitOptions { iops_max, iops_burst, iops_min, rate_max, rate_burst } = options;
    LimitsChange { iops_max, iops_burst, rate_max, rate_burst, iops_min }
}

/// Tells the user that a new volume has a policy that does not exist.
async fn note_unknown_policy(client: &ControlClient, volume: &Volume) {
    // Before the upgrade of the cluster is finished, there are no policies, and this call fails.
    let Ok(policies) = client.list_policies().await else { return };
    let (name, policy) = (&volume.name, &volume.policy);
    if !policies.iter().any(|status| status.policy.as_ref().is_some_and(|known| known.name == *policy)) {
        eprintln!("note: policy {policy} does not exist; volume {name} has the values of policy default");
    }
}

/// Describes the current state of a volume.
async fn describe(client: &ControlClient, name: &str, as_json: bool) -> Result<String, Failure> {
    let volume = client.get_volume(name).await.about("volume", name)?;
    let map = client.get_map_of_nodes().await?;
    Ok(if as_json { format!("{:#}", json::volume(&volume, &map)) } else { show::volume(&volume, &map) })
}

/// Describes a volume after a change. `done` names the change.
///
/// It succeeds even if the cluster does not answer any more.
/// After an error, the user would repeat a change that has succeeded.
async fn describe_changed(client: &ControlClient, volume: &Volume, as_json: bool, done: &str) -> String {
    let name = &volume.name;
    let shown = describe(client, name, as_json).await.unwrap_or_else(|failure| {
        eprintln!("note: volume {name} is {done}, but its state cannot be shown: {failure}");
        if as_json { format!("{:#}", json::changed_volume(volume)) } else { show::changed_volume(volume) }
    });
    if as_json { shown } else { format!("volume {name} {done}\n\n{shown}") }
}

/// Asks the user for confirmation. Without a terminal, the user must give --yes instead.
fn confirm(question: &str) -> Result<bool, Failure> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        return Err(Failure::NoTerminal);
    }
    eprint!("{question} [y/N] ");
    io::stderr().flush().map_err(Failure::System)?;
    let mut answer = String::new();
    stdin.lock().read_line(&mut answer).map_err(Failure::System)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

#[cfg(test)]
mod tests;
