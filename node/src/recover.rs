//! `--recover`, `--restore` and the check of the devices: xsan-control does them, because only it knows Raft's log.

use std::ffi::OsString;
use std::fs;
use std::path::Path;

use tokio::process::Command;
use xsan_common::config::{DeviceChanges, Identities, NodeConfig, Startup};
use xsan_common::logging::output;
use xsan_protocol::ids::NodeId;
use xsan_protocol::proto::StateBackup;

use crate::args::Args;
use crate::error::NodeError;

/// Returns the configuration after the recovery. xsan-control uses the terminal of this process.
pub async fn run(
    control: &Path,
    config: &NodeConfig,
    args: &Args,
    peers: &[OsString],
) -> Result<NodeConfig, NodeError> {
    let join = args.join_address.map(|address| format!("--join-address={address}"));
    let options =
        ["--recover".to_owned()].into_iter().chain(args.yes.then(|| "--yes".to_owned())).chain(join);
    step(control, config, "the recovery", options.map(OsString::from).chain(peers.to_vec())).await?;
    Ok(NodeConfig::load(&config.cluster.data_dir)?)
}

/// Refuses a configuration that drops a store with replicas, and a format of the only copy of some data.
///
/// After a refusal the data directory has the settings of `before` again, because the operator may delete the file.
pub async fn check_devices(
    control: &Path,
    config: &NodeConfig,
    before: Option<&NodeConfig>,
    args: &Args,
) -> Result<(), NodeError> {
    let (listed, identities) =
        (DeviceChanges::load(config)?.0.devices(config), Identities::load(&config.cluster.data_dir)?);
    let mut known = identities.iter().flat_map(|identities| &identities.known);
    let keeps_all = known.all(|known| listed.iter().any(|device| device.path == known.device.path));
    if !config.established || keeps_all && config.force_format.is_empty() {
        return Ok(());
    }
    let options = ["--check-devices"].into_iter().chain(args.lose_only_copy.then_some("--lose-only-copy"));
    let checked = step(control, config, "this start", options.map(OsString::from)).await;
    if let Some(before) = before.filter(|_| checked.is_err()) {
        NodeConfig {
            storage: before.storage.clone(),
            dataplane: before.dataplane.clone(),
            force_format: Vec::new(),
            ..config.clone()
        }
        .save()?;
    }
    checked
}

/// Whether the directory has a log. A restore is then complete, or would replace newer state.
pub fn has_log(data_dir: &Path) -> bool {
    data_dir.join("control/raft.redb").try_exists().unwrap_or(true)
}

/// Restores a node that has its identity from `identify`.
pub async fn restore(
    programs: [&Path; 2],
    config: &NodeConfig,
    file: &Path,
    args: &Args,
) -> Result<(), NodeError> {
    let [control, data] = programs;
    step(data, config, "the restore", ["--inventory".into(), file.into()]).await.inspect_err(|_| {
        output::note(
            "note: check that --node-id names the node that had these devices, and format none of them",
        );
    })?;
    let flags = [args.yes.then_some("--yes"), args.accept_missing_data.then_some("--accept-missing-data")];
    let options =
        ["--restore".into(), file.into()].into_iter().chain(flags.into_iter().flatten().map(Into::into));
    step(control, config, "the restore", options).await
}

/// After a restore that has made no log, gives the directory the node back that it had `before`.
pub fn undo_restore(config: &NodeConfig, before: Option<&NodeConfig>) {
    if !has_log(&config.cluster.data_dir)
        && let Err(error) = before.map_or_else(|| config.remove(), NodeConfig::save)
    {
        tracing::warn!(code = error.code().number(), "{error}");
    }
}

pub fn read_backup(file: &Path) -> Result<StateBackup, NodeError> {
    let unusable = |problem: String| NodeError::Backup { path: file.into(), problem };
    let content = fs::read(file).map_err(|error| unusable(error.to_string()))?;
    StateBackup::from_file(&content).map_err(|error| unusable(error.to_string()))
}

/// Makes `config` that of the node with its name in the backup. Options may give it a new address.
pub fn identify(config: &mut NodeConfig, file: &Path, args: &Args) -> Result<(), NodeError> {
    let (backup, cluster) = (read_backup(file)?, &mut config.cluster);
    let unusable = |problem: String| NodeError::Backup { path: file.into(), problem };
    let nodes =
        Vec::from_iter(backup.nodes().filter_map(|record| Some((record.node.as_ref()?, record.instance))));
    let (node, instance) = nodes.iter().find(|(node, _)| node.name == cluster.node_id).ok_or_else(|| {
        let names = Vec::from_iter(nodes.iter().map(|(node, _)| &*node.name)).join(", ");
        unusable(format!("has no node {}; give --node-id one of {names}", cluster.node_id))
    })?;
    let address = node.address.parse().ok().zip(u16::try_from(node.control_port).ok());
    let (ip, port) = address.ok_or_else(|| unusable("is damaged".to_owned()))?;
    let head = backup.image.as_ref().and_then(|image| image.head.as_ref());
    cluster.cluster_id = head.map(|head| head.cluster_id.clone()).unwrap_or_default();
    (cluster.bind_ip, cluster.bind_port) = (args.bind_ip.unwrap_or(ip), args.bind_port.unwrap_or(port));
    cluster.failure_domain.clone_from(&node.failure_domain);
    config.startup = Startup::Join { address: (ip, port).into() };
    (config.numeric_id, config.instance, config.established) = (NodeId(node.id), *instance, true);
    (config.founding, config.founding_of_stores) = (backup.founding, Some(backup.founding_of_stores));
    Ok(())
}

/// Lets `program` do one job on the data directory, and waits for it.
pub async fn step(
    program: &Path,
    config: &NodeConfig,
    what: &'static str,
    options: impl IntoIterator<Item = OsString>,
) -> Result<(), NodeError> {
    let mut command = Command::new(program);
    command.arg("--data-dir").arg(&config.cluster.data_dir).args(options);
    // It must not outlive the lock on the data directory.
    xsan_common::process::child::kill_with_parent(&mut command);
    let status = command.kill_on_drop(true).status().await.map_err(NodeError::System)?;
    if status.success() {
        Ok(())
    } else {
        Err(NodeError::ChildRefused { program: what, message: status.to_string() })
    }
}
