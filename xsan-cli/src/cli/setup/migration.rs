//! The test of `doctor` for live migrations: whether this host's guests could leave it now.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use clap::ValueEnum;
use tokio::process::Command;
use xsan_common::config::NodeConfig;
use xsan_common::host::findings::Finding;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::move_guests_request::Guests;
use xsan_protocol::proto::{GuestTransport, MoveGuestsRequest};

use super::links;
use crate::cli::vm::orders::{TRANSPORT_VARIABLE, Transport};
use crate::failure::Failure;
use crate::text::{join, some_of};

const SUBJECT: &str = "migration";
const CONNECT_WAIT: Duration = Duration::from_secs(10);

/// Connects as libvirtd would. Returns the reason of a failure.
async fn connect(uri: &str) -> Result<(), String> {
    let mut virsh = Command::new("virsh");
    let answer = virsh.args(["--connect", uri, "uri"]).stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(CONNECT_WAIT, answer).await.map_err(|_| "no answer".to_owned())?;
    let output = output.map_err(|error| format!("virsh: {error}"))?;
    let reason = || {
        String::from_utf8_lossy(&output.stderr)
            .trim()
            .lines()
            .last()
            .unwrap_or_default()
            .replace("error: ", "")
    };
    if output.status.success() { Ok(()) } else { Err(reason()) }
}

async fn examine(config: &NodeConfig) -> Result<Vec<Finding>, Failure> {
    let client = links::client(config, config.cluster.control_address())?;
    let status = client.cluster_status().await?;
    if FeatureLevel::from_message(status.feature_level) < FeatureLevel::GUESTS || status.nodes.len() < 2 {
        return Ok(Vec::new());
    }
    let guests = Some(Guests::FromNode(config.cluster.node_id.clone()));
    let moves = client.move_guests(MoveGuestsRequest { guests, dry_run: true, ..Default::default() }).await?;
    let (movable, stuck): (Vec<_>, Vec<_>) = moves.iter().partition(|one| one.problem.is_empty());
    let chosen =
        std::env::var(TRANSPORT_VARIABLE).ok().and_then(|name| Transport::from_str(&name, true).ok());
    let (targets, mut findings) = (BTreeSet::from_iter(movable.iter().map(|one| &one.to)), Vec::new());
    for node in status.nodes.iter().flat_map(|one| &one.node).filter(|node| targets.contains(&node.name)) {
        let uri = GuestTransport::from(chosen.unwrap_or(Transport::Ssh)).uri(&node.address);
        if let Err(reason) = connect(&uri).await {
            let remedy =
                format!("let root connect there without a password, or set {TRANSPORT_VARIABLE} to tls");
            findings.push(Finding::warning(SUBJECT, format!("{} at {uri}: {reason}", node.name), remedy));
        }
    }
    if !stuck.is_empty() {
        let names = some_of(&Vec::from_iter(stuck.iter().map(|one| one.guest.clone())));
        let remedy = format!("xsan-cli node evacuate {} --dry-run has the reasons", config.cluster.node_id);
        findings.push(Finding::warning(SUBJECT, format!("these guests cannot move: {names}"), remedy));
    } else if findings.is_empty() && !targets.is_empty() {
        findings.push(Finding::ok(SUBJECT, format!("its guests can move to {}", join(targets))));
    }
    Ok(findings)
}

/// A host without running guests has no finding.
pub async fn findings(config: &NodeConfig) -> Vec<Finding> {
    let untested = |failure: Failure| {
        Finding::warning(SUBJECT, format!("it was not tested: {failure}"), failure.remedy())
    };
    examine(config).await.unwrap_or_else(|failure| vec![untested(failure)])
}
