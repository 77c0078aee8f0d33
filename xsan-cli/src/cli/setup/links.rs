//! The test of this node's links, for `join` and `doctor`. It asks as the node, so it needs no credentials.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use xsan_client::{ControlClient, Dialer, Options};
use xsan_common::config::NodeConfig;
use xsan_common::host::findings::Finding;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::{LinkFault, PortKind};
use xsan_trust::Trust;

use super::{host_failure, unusable};
use crate::cli::network::problems;
use crate::failure::Failure;

/// Time between two tests of a node that has joined, but does not serve yet.
const WATCH_INTERVAL: Duration = Duration::from_secs(4);

pub fn client(config: &NodeConfig, asked: SocketAddr) -> Result<ControlClient, Failure> {
    let data_dir = &config.cluster.data_dir;
    let trust = Trust::load(data_dir, Vec::new()).map_err(|error| unusable(data_dir, &error))?;
    let dialer = Dialer::Node(trust.at(config.cluster.bind_ip));
    Ok(ControlClient::new(vec![asked.into()], Options::default()).with_dialer(dialer))
}

/// Lets the node at `asked` test the links between this node and the nodes that are up. Returns their faults.
///
/// `None`: the cluster's upgrade is not finished, so it cannot test links.
async fn faults(
    config: &NodeConfig,
    asked: SocketAddr,
    is_starting: bool,
) -> Result<Option<Vec<String>>, Failure> {
    let (client, own) = (client(config, asked)?, config.numeric_id.0);
    let status = client.cluster_status().await?;
    if FeatureLevel::from_message(status.feature_level) < FeatureLevel::GUARDS {
        return Ok(None);
    }
    let mut reply = client.check_network(Some(&own.to_string())).await?;
    for port in reply.nodes.iter_mut().flat_map(|node| &mut node.ports) {
        if is_starting && port.node == own && port.kind() == PortKind::Data {
            port.set_fault(LinkFault::None);
        }
    }
    let is_up = |id| {
        status.nodes.iter().any(|one| one.state == "up" && one.node.as_ref().is_some_and(|n| n.id == id))
    };
    Ok(Some(problems(&reply, |node| node.node == own || is_up(node.node))))
}

fn refusal(config: &NodeConfig, faults: &[String]) -> Failure {
    let message = format!("it has joined, but must not serve with these links: {}", faults.join("; "));
    let remedy = "open the ports in the firewalls, and give all hosts and switches the same MTU; then repeat the command";
    host_failure(Code::LinkBroken, &format!("node {}", config.cluster.node_id), message, remedy)
}

/// Refuses a node that serves, but has a broken link.
pub async fn check(config: &NodeConfig) -> Result<(), Failure> {
    match faults(config, config.cluster.control_address(), false).await? {
        Some(faults) if !faults.is_empty() => Err(refusal(config, &faults)),
        Some(_) => Ok(()),
        None => {
            xsan_common::logging::output::notes(
                "The links were not tested: that needs xsan-cli cluster upgrade finish.\n",
            );
            Ok(())
        }
    }
}

/// Returns once a broken link keeps a joining node from ever serving. Such a node has no map, so `member` is asked.
pub async fn watch(data_dir: &Path, member: SocketAddr) -> Failure {
    let mut earlier = Vec::new();
    loop {
        tokio::time::sleep(WATCH_INTERVAL).await;
        let Some(config) = NodeConfig::load(data_dir).ok().filter(|config| config.numeric_id.0 != 0) else {
            continue;
        };
        if tokio::net::TcpStream::connect(config.cluster.control_address()).await.is_err() {
            continue;
        }
        // The start goes on, and reports a failure of this question too.
        let present = faults(&config, member, true).await.ok().flatten().unwrap_or_default();
        if !present.is_empty() && present == earlier {
            return refusal(&config, &present);
        }
        earlier = present;
    }
}

/// The finding of `doctor` for a node that runs.
pub async fn finding(config: &NodeConfig) -> Finding {
    match faults(config, config.cluster.control_address(), false).await {
        Ok(Some(faults)) if faults.is_empty() => {
            Finding::ok("links", "it and the other nodes that are up reach each other's ports")
        }
        Ok(Some(faults)) => {
            Finding::error(Code::LinkBroken, "links", faults.join("; "), Code::LinkBroken.remedy())
        }
        Ok(None) => Finding::ok("links", "they are not tested before xsan-cli cluster upgrade finish"),
        Err(failure) => {
            Finding::warning("links", format!("they were not tested: {failure}"), failure.remedy())
        }
    }
}
