//! Announces a node that serves, and finds a member for a node that joins without an address.

use std::net::SocketAddr;

use xsan_common::config::{Cluster, NodeConfig};
use xsan_common::net::beacon::{self, Listener, Network};
use xsan_protocol::checksum::crc32c;
use xsan_protocol::proto::Beacon;
use xsan_trust::Trust;

use super::error::NodeError;

/// A node that joins listens for this many rounds: 10 s.
const ROUNDS: u32 = 4;

pub async fn announce(config: &NodeConfig, trust: &Trust) -> ! {
    if !config.network.discovery {
        std::future::pending::<!>().await;
    }
    let (cluster, mut has_failed) = (&config.cluster, false);
    loop {
        let beacon = |ip| Beacon {
            cluster_id: cluster.cluster_id.clone(),
            node: cluster.node_id.clone(),
            address: SocketAddr::new(ip, cluster.bind_port).to_string(),
            is_secure: trust.view().roster.is_secure(),
            founding: crc32c(&config.founding.to_le_bytes()),
        };
        for ip in &cluster.client_ips {
            if let Err(error) = beacon::send(*ip, Network::Clients, &beacon(*ip)) {
                tracing::debug!("the node cannot announce itself at {ip}: {error}");
            }
        }
        if let Err(error) = beacon::send(cluster.bind_ip, Network::Nodes, &beacon(cluster.bind_ip))
            && !std::mem::replace(&mut has_failed, true)
        {
            tracing::info!("the node cannot multicast, so new nodes need --join-address: {error}");
        }
        tokio::time::sleep(beacon::INTERVAL).await;
    }
}

/// Returns the address of a node of the cluster on the network of `bind_ip`.
///
/// # Errors
/// None is heard, or the nodes of several clusters with this name are.
pub async fn find_member(cluster: &Cluster) -> Result<SocketAddr, NodeError> {
    let missing =
        |problem| NodeError::Discovery { cluster: cluster.cluster_id.clone(), ip: cluster.bind_ip, problem };
    let listener =
        Listener::on(Some(cluster.bind_ip)).map_err(|error| missing(format!("cannot listen: {error}")))?;
    let mut others = Vec::new();
    for _ in 0..ROUNDS {
        let own: Vec<Beacon>;
        (own, others) = listener
            .collect(beacon::ROUND, &[Network::Nodes])
            .await
            .into_iter()
            .partition(|one| one.cluster_id == cluster.cluster_id);
        let Some(first) = own.first() else { continue };
        if let Some(other) = own.iter().find(|other| other.founding != first.founding) {
            return Err(missing(format!(
                "{} and {} belong to different clusters with this name",
                first.address, other.address
            )));
        }
        tracing::info!(member = first.address, "discovery has found a node of the cluster");
        return Ok(first.address.parse().expect("a beacon has a valid address"));
    }
    let mut names = Vec::from_iter(others.into_iter().map(|other| other.cluster_id));
    names.dedup();
    names.truncate(5);
    Err(missing(match names.is_empty() {
        true => "no node is heard".to_owned(),
        false => format!("only nodes of {} are heard", names.join(", ")),
    }))
}
