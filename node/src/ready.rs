//! Detects when a node serves.
//!
//! The control process must report the data process as up, with its stores. The NBD gateway must greet clients.
//! A connection alone proves nothing, because xsan-node itself keeps the port open.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use xsan_client::{Address, ControlClient, Options};
use xsan_common::config::NodeConfig;
use xsan_protocol::proto::{ClusterStatusReply, NodeStatus};
use xsan_rpc::Dialer;
use xsan_trust::Trust;

/// Length of the whole greeting. A client that leaves a part unread resets the connection, which the gateway logs.
const GREETING_BYTES: usize = 18;
/// Longest wait for the NBD gateway in one attempt.
const GREETING_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the only node of a cluster may take to elect itself.
const ELECTION_WAIT: Duration = Duration::from_secs(5);
/// Time between two log lines that explain why the node does not serve yet.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Returns a client of the node itself, which gives up soon.
pub fn client(config: &NodeConfig, trust: Trust) -> ControlClient {
    let options = Options {
        connect_timeout: Duration::from_millis(500),
        attempt_timeout: Duration::from_secs(2),
        deadline: Duration::from_secs(2),
        unreachable_deadline: Duration::ZERO,
    };
    ControlClient::new(vec![Address::from(config.cluster.control_address())], options)
        .with_dialer(Dialer::Node(trust))
}

/// Returns when the node of `config` serves.
pub async fn wait(config: &NodeConfig, client: &ControlClient) {
    let nbd = SocketAddr::new(config.cluster.bind_ip, config.dataplane.nbd_port);
    let mut report_at = Instant::now() + REPORT_INTERVAL;
    let mut election_end = None;
    loop {
        let missing = match client.cluster_status().await {
            Err(error) => format!("the control process: {error}"),
            Ok(status) if serving(&status, config.numeric_id.0).is_none() => {
                String::from("the data process has not registered its stores yet")
            }
            // It counts as up without a leader, but not in the first moment under one.
            Ok(status)
                if matches!(&status.nodes[..], [only] if !only.leader)
                    && Instant::now() < *election_end.get_or_insert(Instant::now() + ELECTION_WAIT) =>
            {
                String::from("it does not lead yet")
            }
            Ok(status) if !has_address(&status, config) => {
                String::from("the cluster does not know its address yet")
            }
            // This check comes last, because each attempt opens a useless connection to the gateway.
            Ok(_) => match greeting(nbd).await {
                Ok(()) => return,
                Err(error) => format!("the NBD gateway at {nbd}: {error}"),
            },
        };
        if Instant::now() >= report_at {
            tracing::info!("the node does not serve yet: {missing}");
            report_at += REPORT_INTERVAL;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits for the first bytes of the NBD gateway at `address`.
async fn greeting(address: SocketAddr) -> io::Result<()> {
    let greeted = async { TcpStream::connect(address).await?.read_exact(&mut [0; GREETING_BYTES]).await };
    timeout(GREETING_WAIT, greeted).await??;
    Ok(())
}

fn has_address(status: &ClusterStatusReply, config: &NodeConfig) -> bool {
    let own = (config.numeric_id.0, Ok(config.cluster.bind_ip), u32::from(config.cluster.bind_port));
    status
        .nodes
        .iter()
        .flat_map(|status| &status.node)
        .any(|node| (node.id, node.address.parse(), node.control_port) == own)
}

/// Returns the status of the node with this id, if its data process serves.
pub fn serving(status: &ClusterStatusReply, id: u32) -> Option<&NodeStatus> {
    let mine = status.nodes.iter().find(|status| status.node.as_ref().is_some_and(|node| node.id == id));
    // A leader that was just elected knows no node yet, and a node whose stores are open then counts as up.
    let has_leader = status.nodes.iter().any(|status| status.leader);
    mine.filter(|status| {
        status.state == "up"
            && status.used_bytes.is_some()
            && (status.last_heartbeat_age_ms.is_some() || !has_leader)
    })
}

/// Returns the line that reports a serving node to users and scripts.
pub fn line(config: &NodeConfig) -> String {
    let cluster = &config.cluster;
    let nbd = SocketAddr::new(cluster.bind_ip, config.dataplane.nbd_port);
    format!("node {} serves: control {}, nbd {nbd}", cluster.node_id, cluster.control_address())
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_protocol::proto::Node;

    fn data_is_up(status: &ClusterStatusReply, id: u32) -> bool {
        serving(status, id).is_some()
    }

    #[test]
    fn only_the_data_process_of_this_node_counts() {
        let node = |id, state: &str, used_bytes| NodeStatus {
            node: Some(Node { id, ..Node::default() }),
            state: state.into(),
            used_bytes,
            ..NodeStatus::default()
        };
        let status = ClusterStatusReply {
            nodes: vec![node(1, "up", Some(0)), node(2, "data-down", Some(0)), node(4, "up", None)],
            ..ClusterStatusReply::default()
        };
        assert!(data_is_up(&status, 1));
        assert!(!data_is_up(&status, 2));
        assert!(!data_is_up(&status, 3));
        assert!(!data_is_up(&status, 4), "the leader's word is older than the node's own");
        let elected = |last_heartbeat_age_ms| ClusterStatusReply {
            nodes: vec![NodeStatus { leader: true, last_heartbeat_age_ms, ..node(1, "up", Some(0)) }],
            ..ClusterStatusReply::default()
        };
        assert!(!data_is_up(&elected(None), 1) && data_is_up(&elected(Some(5)), 1));
    }

    #[test]
    fn the_line_names_node_and_addresses() {
        let mut config = NodeConfig::default();
        config.cluster.node_id = "node-001".into();
        assert_eq!(line(&config), "node node-001 serves: control 127.0.0.1:8080, nbd 127.0.0.1:10809");
    }
}
