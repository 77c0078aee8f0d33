//! `xsan-cli cluster upgrade`: shows which nodes support the new release, and finishes an upgrade.

use clap::Subcommand;
use serde_json::json;
use xsan_client::ControlClient;
use xsan_client::view::cluster::{UpgradeView, levels, supports};
use xsan_client::view::json;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::policy::Locality;
use xsan_protocol::proto::{ClusterStatusReply, NodeStatus};

use crate::failure::Failure;
use crate::text::{Number, Text, table};

#[derive(Clone, Copy, Debug, Subcommand)]
pub enum UpgradeCommand {
    /// Show which nodes support the new release
    #[command(after_help = "Example:\n  xsan-cli cluster upgrade status")]
    Status,
    /// Start to use the features of the new release. After that, no node can go back to the previous release
    #[command(after_help = "Example:\n  xsan-cli cluster upgrade finish")]
    Finish {
        /// Keep a cluster open that is not secure. Anyone who reaches a node can then read and delete everything
        #[arg(long)]
        stay_open: bool,
    },
}

pub async fn run(client: &ControlClient, command: UpgradeCommand, as_json: bool) -> Result<String, Failure> {
    match command {
        UpgradeCommand::Status => {
            let status = client.cluster_status().await?;
            Ok(if as_json { json(UpgradeView::of(&status)) } else { show(&status) })
        }
        UpgradeCommand::Finish { stay_open } => {
            let level = client.finish_upgrade_with(stay_open).await?;
            let done = json!({ "feature_level": level });
            Ok(if as_json {
                format!("{done:#}")
            } else {
                let hint = homes_hint(client, level).await.unwrap_or_default();
                format!("the upgrade is finished: the cluster now uses feature level {level}{hint}")
            })
        }
    }
}

/// Only new clusters have homes by default.
async fn homes_hint(client: &ControlClient, level: u32) -> Option<&'static str> {
    let policies = client.list_policies().await.ok()?;
    let mut localities = policies.iter().flat_map(|status| &status.policy).map(|policy| policy.locality);
    let lacks_homes = FeatureLevel::from_message(level) >= FeatureLevel::AUTO_HOMES
        && localities.all(|locality| locality == Locality::Any.to_message());
    lacks_homes.then_some(
        "\nGuests are faster with a replica on their own host: xsan-cli policy set default --locality auto",
    )
}

fn show(status: &ClusterStatusReply) -> String {
    let (level, next) = levels(status);
    let waiting = status.nodes.iter().filter(|node| !supports(node, next)).count();
    let summary = if level == next {
        format!("The cluster uses feature level {level}; no upgrade is in progress.")
    } else if waiting == 0 {
        format!(
            "The cluster uses feature level {level}, and every node supports level {next}.\n\
             When no node has to go back to the previous release: xsan-cli cluster upgrade finish"
        )
    } else {
        format!(
            "The cluster uses feature level {level}; {waiting} of {} nodes do not support level {next} yet.\n\
             Upgrade and start these nodes one at a time, then check again.",
            status.nodes.len()
        )
    };
    let row = |node: &NodeStatus| {
        let name = node.node.as_ref().map_or("", |node| node.name.as_str());
        let highest = node.feature_level.map_or_else(String::new, |level| level.to_string());
        vec![name.to_owned(), node.state.clone(), node.release.clone(), highest]
    };
    let columns = [Text("NODE"), Text("STATE"), Text("RELEASE"), Number("SUPPORTED LEVEL")];
    format!("{summary}\n\n{}", table(&columns, status.nodes.iter().map(row)))
}

#[cfg(test)]
mod tests;
