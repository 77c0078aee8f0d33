//! xsan-debug: commands that show internal details of a cluster to engineers.
//!
//! `args` parses a command, the client asks the cluster, and `show` or `json` formats the reply.

use std::process::ExitCode;
use std::time::Duration;

use serde_json::Value;
use xsan_client::{ObjectClient, view};
use xsan_common::process::exit;
use xsan_protocol::feature::FeatureLevel;

mod args;
mod bundle;
mod check;
pub(crate) mod cores;
mod json;
mod layout;
mod show;
mod why;

pub use args::Args;
use args::Command;

use crate::connection::{completion, parse};
use crate::failure::{About, Failure, Shown, block_on, finish};
use crate::measure::{Sample, Subject};

/// Runs the command of this process's command line.
pub fn main() -> ExitCode {
    let (args, _, checked) = parse::<Args>();
    let as_json = args.connection.json;
    if let Command::Completion { shell } = args.command {
        return finish(Ok(completion::<Args>(shell, "xsan-debug").into()), as_json);
    }
    finish(checked.and_then(|()| block_on(run(args))), as_json)
}

async fn run(args: Args) -> Result<Shown, Failure> {
    let client = args.connection.client()?;
    let pick = |json: &dyn Fn() -> Value, text: &dyn Fn() -> String| {
        if args.connection.json { format!("{:#}", json()) } else { text() }
    };
    let text = match args.command {
        Command::ClusterStatus => {
            let (status, map) = (client.cluster_status().await?, client.get_map().await?);
            pick(&|| json::cluster_status(&status, &map), &|| show::cluster_status(&status, &map))
        }
        Command::ClusterTopology => {
            let (status, map) = (client.cluster_status().await?, client.get_map().await?);
            pick(&|| json::topology(&status, &map), &|| show::topology(&status, &map))
        }
        Command::Cores { node } => {
            let hosts = cores::measure(&client, node.as_deref()).await?;
            let text = pick(&|| cores::json(&hosts), &|| cores::text(&hosts));
            return Ok(answered(text, node.is_none() || hosts.iter().any(|host| host.report.is_some())));
        }
        Command::VolumeInfo { name } => {
            let (volume, map) =
                (client.get_volume(&name).await.about("volume", &name)?, client.get_map().await?);
            let nodes = client.cluster_status().await?.nodes;
            pick(&|| json::volume_info(&volume, &map, &nodes), &|| show::volume_info(&volume, &map, &nodes))
        }
        Command::VolumeLayout { name } => {
            let (volume, map) =
                (client.get_volume(&name).await.about("volume", &name)?, client.get_map().await?);
            let nodes = client.cluster_status().await?.nodes;
            let layout = layout::of(&volume.volume.unwrap_or_default(), &map, &nodes);
            pick(&|| json::layout(&layout, &map), &|| show::layout(&layout, &map))
        }
        Command::BlockLocation { block } => {
            let reply =
                client.locate_block(&block.volume, block.index).await.about("volume", &block.volume)?;
            let text = pick(&|| json::location(&block, &reply), &|| show::location(&block, &reply));
            return Ok(answered(text, reply.replicas.iter().any(|replica| replica.reachable)));
        }
        Command::PerfStats { node } => {
            let nodes = client.perf_stats(node.as_deref()).await?;
            let text = pick(&|| json::perf(&nodes), &|| show::perf(&nodes));
            return Ok(answered(text, node.is_none() || nodes.iter().any(|node| node.reachable)));
        }
        Command::Why { name, kind, seconds } => {
            let level = FeatureLevel::from_message(client.get_map().await?.feature_level);
            if level < FeatureLevel::POLICIES {
                return Err(Failure::NotUpgraded { what: "xsan-debug why" });
            }
            let subject = Subject::find(&client, &name, kind).await?;
            let objects = matches!(subject, Subject::Store { .. }).then(|| ObjectClient::new(&client));
            let before = Sample::take(&client, objects.as_ref()).await?;
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            let after = Sample::take(&client, objects.as_ref()).await?;
            match subject {
                Subject::Volume(volume) => {
                    let answer = view::why::explain(&volume, &before.nodes, &after.nodes, seconds as f64);
                    pick(&|| view::value(&answer), &|| why::text(&answer))
                }
                Subject::Store { store, bucket } => {
                    let answer = why::store::explain(&store, bucket, &before, &after);
                    pick(&|| answer.json(), &|| answer.text())
                }
            }
        }
        Command::Bundle { file } => bundle::run(&client, file, args.connection.json).await?,
        Command::FsCheck { name } => return check::run(&client, &name, args.connection.json).await,
        Command::Completion { .. } => unreachable!("`main` handles completion"),
    };
    Ok(text.into())
}

/// Returns the output. If no node has answered, the exit code reports a failure to scripts.
fn answered(text: String, any: bool) -> Shown {
    Shown { text, exit_code: if any { exit::DONE } else { exit::NO_ANSWER } }
}

#[cfg(test)]
mod tests;
