//! `xsan-cli init` and `xsan-cli join`: make this host a node, and start its service.
//!
//! 1. `plan` decides the configuration, and `doctor` examines the host for it.
//! 2. xsan-node runs once as a child, until it serves. So every error of a first start reaches the terminal.
//! 3. `service` hands the node to systemd. The unit has no option that could found a cluster.
//!
//! Invariants
//! - An error of the examination changes nothing.
//! - Both commands can be repeated. They never replace a configuration file of the operator.

mod doctor;
mod links;
mod migration;
mod plan;
mod service;
pub mod tune;

use std::io::{self, IsTerminal};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use xsan_client::view::json;
use xsan_client::{ControlClient, Dialer, Options};
use xsan_common::config::NodeConfig;
use xsan_common::host::findings::{Examination, Finding, Verdict};
use xsan_common::logging::output;
use xsan_protocol::error::Code;
use xsan_trust::Trust;
use xsan_trust::token::Token;

use super::confirm;
use super::token::{Ticket, join_command};
use crate::cli::change::with_changed;
use crate::failure::{Failure, Shown};
use crate::text::time;
use plan::Plan;

/// `init` prints a command for each of the two hosts that three replicas need.
const TOKENS: usize = 2;
const TOKEN_LIFETIME: Duration = Duration::from_secs(3600);

// The options about this host, which `doctor`, `init` and `join` share.
#[derive(Clone, Debug, Default, Args)]
pub struct HostOptions {
    /// Empty disks or partitions for the data, with commas [default: a file of 8 GiB in the data directory]
    #[arg(long, value_name = "PATH", value_delimiter = ',')]
    devices: Vec<PathBuf>,
    /// Use this one of the devices although it has content. The content is LOST. The option may be repeated
    #[arg(long, value_name = "PATH")]
    force_format: Vec<PathBuf>,
    /// With --force-format: the id of an XSAN store that it may erase. A refusal prints the id. The option may be repeated
    #[arg(long, value_name = "ID", requires = "force_format", value_parser = xsan_common::config::store_id)]
    give_up_store: Vec<xsan_protocol::ids::StoreId>,
    /// Address of this host for the other nodes and for clients [default: that of the route to them]
    #[arg(long, value_name = "IP")]
    bind_ip: Option<IpAddr>,
    /// Further addresses of this host, with commas, for NBD, S3, the page and commands. Other nodes never use them
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    client_ip: Vec<IpAddr>,
    /// Name of the node [default: the name of the host]
    #[arg(long, value_name = "NAME")]
    node_id: Option<String>,
    /// Rack, row or room of this host. Copies of the same data are stored in different failure domains
    #[arg(long, value_name = "NAME")]
    failure_domain: Option<String>,
    /// With --force-format: do not ask at a terminal
    #[arg(long, short)]
    yes: bool,
}

#[derive(Clone, Debug, Args)]
pub struct InitOptions {
    #[command(flatten)]
    host: HostOptions,
    /// Name of the cluster [default: xsan]
    #[arg(long, value_name = "NAME")]
    cluster_id: Option<String>,
    /// Do not encrypt the data between nodes. They still authenticate
    #[arg(long)]
    trusted_network: bool,
}

#[derive(Clone, Debug, Args)]
pub struct JoinOptions {
    /// The token that xsan-cli init or xsan-cli token create has printed, or - to read it from standard input
    token: String,
    #[command(flatten)]
    host: HostOptions,
}

/// Runs `doctor`. The exit code is the worst verdict.
pub async fn run_doctor(options: HostOptions, as_json: bool) -> Result<Shown, Failure> {
    let found = match Plan::new(&options, None, None) {
        Ok(plan) => match doctor::examine(&plan).await {
            Ok(mut found) if plan.is_running => {
                found.findings.extend(doctor::shards(&plan.config).await);
                found.findings.push(links::finding(&plan.config).await);
                found.findings.extend(migration::findings(&plan.config).await);
                Ok(found)
            }
            found => found,
        },
        Err(failure) => Err(failure),
    };
    // The exit code of a failure would pass for that of a warning.
    let found = found.unwrap_or_else(|failure| {
        let finding = Finding::error(failure.code(), "setup", failure.to_string(), failure.remedy());
        Examination { findings: vec![finding], cores: None }
    });
    let codes = found.findings.iter().map(|finding| match finding.verdict {
        Verdict::Ok => 0,
        Verdict::Warning => 1,
        Verdict::Error(_) => 2,
    });
    let exit_code = codes.max().unwrap_or(0);
    Ok(Shown { text: if as_json { json(found.to_json()) } else { doctor::text(&found) }, exit_code })
}

/// Runs `init`.
pub async fn run_init(options: InitOptions, as_json: bool) -> Result<String, Failure> {
    let plan = Plan::new(&options.host, options.cluster_id.as_deref(), None)?;
    let mut arguments = vec!["--init-cluster".to_owned()];
    arguments.extend(options.trusted_network.then(|| "--trusted-network".to_owned()));
    let (config, node) = start(plan, arguments, "", options.host.yes, as_json).await?;
    let (tokens, is_changed) = (create_tokens(&config).await, node.is_some());
    let service = service::take_over(&config, node).await?;
    let (commands, expires_unix_ms) = tokens?;
    if as_json {
        let mut value = with_changed(facts(&config, service), is_changed);
        (value["join_commands"], value["expires_unix_ms"]) = (commands.into(), expires_unix_ms.into());
        return Ok(json(value));
    }
    Ok(format!(
        "{}\n\nEach of these commands adds one host, until {}. Replace DEVICE. xsan-cli token create prints more:\n{}",
        summary(&config, service),
        time(expires_unix_ms),
        commands.join("\n")
    ))
}

/// Runs `join`.
pub async fn run_join(options: JoinOptions, as_json: bool) -> Result<String, Failure> {
    let Ticket { token, cluster_id, address } = Ticket::read(&options.token)?;
    let plan = Plan::new(&options.host, Some(&cluster_id), Some(address))?;
    check_same_cluster(&plan.config, &token)?;
    let arguments = ["--join-cluster", "--join-address", &address.to_string(), "--token-file", "-"];
    let (data_dir, token) = (plan.config.cluster.data_dir.clone(), token.to_text());
    let (config, node) = tokio::select! {
        started = start(plan, arguments.map(str::to_owned).into(), &token, options.host.yes, as_json) => started?,
        failure = links::watch(&data_dir, address) => return Err(failure),
    };
    if let Err(failure) = links::check(&config).await {
        if let Some(node) = node {
            node.stop().await?;
        }
        return Err(failure);
    }
    let is_changed = node.is_some();
    let service = service::take_over(&config, node).await?;
    Ok(if as_json {
        json(with_changed(facts(&config, service), is_changed))
    } else {
        summary(&config, service)
    })
}

/// Refuses a member of another cluster than that of the token. Their names are often the same.
fn check_same_cluster(config: &NodeConfig, token: &Token) -> Result<(), Failure> {
    let (data_dir, name) = (&config.cluster.data_dir, &config.cluster.cluster_id);
    if config.numeric_id.0 == 0 {
        return Ok(());
    }
    let trust = Trust::load(data_dir, Vec::new()).map_err(|error| unusable(data_dir, &error))?;
    if trust.view().roster.authority_key() == token.authority {
        return Ok(());
    }
    let message = format!(
        "it has a node of a cluster {name} already, and the token is of another cluster, or older than the last rotation"
    );
    let remedy = "to give up that node and its data, run systemctl stop xsan-node, delete all files in the data directory, and repeat the command with --force-format and each device";
    Err(host_failure(Code::ClusterExists, &format!("data directory {}", data_dir.display()), message, remedy))
}

/// Examines the host, and runs the node until it serves. Without a child, the node was running already.
async fn start(
    plan: Plan,
    mut arguments: Vec<String>,
    token: &str,
    yes: bool,
    as_json: bool,
) -> Result<(NodeConfig, Option<service::FirstRun>), Failure> {
    let found = doctor::examine(&plan).await?;
    if !as_json {
        output::notes(doctor::text(&found));
    }
    for finding in &found.findings {
        if let Verdict::Error(code) = finding.verdict {
            let message = format!("{}; nothing was changed", finding.message);
            return Err(host_failure(code, &finding.subject, message, &finding.remedy));
        }
    }
    if plan.is_running {
        return Ok((plan.config, None));
    }
    let is_erased =
        |finding: &&Finding| plan.config.force_format.iter().any(|path| *path == Path::new(&finding.subject));
    let erased = found.findings.iter().filter(is_erased);
    let erased = String::from_iter(erased.map(|one| format!("{}: {}\n", one.subject, one.message)));
    if !erased.is_empty() && !yes && io::stdin().is_terminal() && !confirm(&format!("{erased}Erase?"))? {
        return Err(Failure::NotConfirmed);
    }
    let written = plan.write_file(found.cores.as_deref())?;
    arguments.extend(plan.arguments());
    let (node, data_dir) =
        (service::FirstRun::until_serving(&arguments, token).await, &plan.config.cluster.data_dir);
    // The next attempt may name other devices.
    if let Some(file) =
        written.filter(|_| node.is_err() && NodeConfig::exists(data_dir).is_ok_and(|exists| !exists))
    {
        std::fs::remove_file(file).map_err(Failure::System)?;
    }
    let node = node?;
    Ok((NodeConfig::load(data_dir).map_err(Failure::File)?, Some(node)))
}

/// Returns the commands for the next hosts, and their end. It asks as the node, so no other cluster can answer.
async fn create_tokens(config: &NodeConfig) -> Result<(Vec<String>, u64), Failure> {
    let data_dir = &config.cluster.data_dir;
    let trust = Trust::load(data_dir, Vec::new()).map_err(|error| unusable(data_dir, &error))?;
    let address: SocketAddr = config.cluster.control_address();
    let client =
        ControlClient::new(vec![address.into()], Options::default()).with_dialer(Dialer::Node(trust));
    let (mut commands, mut expires_unix_ms) = (Vec::new(), u64::MAX);
    for _ in 0..TOKENS {
        let reply = client.create_token(TOKEN_LIFETIME).await?;
        expires_unix_ms = expires_unix_ms.min(reply.expires_unix_ms);
        commands.push(join_command(&reply));
    }
    Ok((commands, expires_unix_ms))
}

fn summary(config: &NodeConfig, is_running: bool) -> String {
    let cluster = &config.cluster;
    let state = match is_running {
        true => "It runs.".to_owned(),
        false => format!(
            "It does NOT run, because systemd has no unit xsan-node here. Start it with:\nxsan-node --data-dir {}",
            cluster.data_dir.display()
        ),
    };
    format!(
        "This host is node {} of cluster {}, at {}. {state}",
        cluster.node_id,
        cluster.cluster_id,
        cluster.control_address()
    )
}

fn facts(config: &NodeConfig, is_running: bool) -> serde_json::Value {
    let cluster = &config.cluster;
    serde_json::json!({
        "cluster": cluster.cluster_id,
        "node": cluster.node_id,
        "address": cluster.control_address().to_string(),
        "running": is_running,
    })
}

pub(super) fn host_failure(code: Code, object: &str, message: impl Into<String>, remedy: &str) -> Failure {
    Failure::Host { code, object: object.to_owned(), message: message.into(), remedy: remedy.to_owned() }
}

/// The failure for a file of the node that this user cannot read or write.
fn unusable(path: &Path, error: &io::Error) -> Failure {
    let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
    let remedy = if is_denied { "run the command as root" } else { Code::FileUnusable.remedy() };
    host_failure(Code::FileUnusable, &path.display().to_string(), error.to_string(), remedy)
}
