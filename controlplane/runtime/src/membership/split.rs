//! Detects that two clusters have come from one, because a recovery was made while other nodes were only cut off.
//!
//! A recovered cluster keeps asking at the addresses of the nodes that it has left behind, also after their removal.
//! If both sides have a leader, both report `CLUSTER_SPLIT`. A recovery asks in the same way before it begins.
//!
//! The leader also asks at the addresses of its members that are down. One that has founded a cluster of the same name
//! answers while it is alone in it, and both report `FOUNDED_TWICE`.
//!
//! The call uses no TLS, because each side may have removed the keys of the other.
//! It changes nothing but the finding, and only a caller that knows a number of this cluster can cause `CLUSTER_SPLIT`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::future::join_all;
use xsan_control_core::state::ClusterState;
use xsan_control_raft::channels::Channels;
use xsan_control_raft::handle::RaftHandle;
use xsan_protocol::health::Check;
use xsan_protocol::ids::{ClusterId, NodeId};
use xsan_protocol::limits::NAME_BYTES_MAX;
use xsan_protocol::map::Node;
use xsan_protocol::proto::raft_client::RaftClient;
use xsan_protocol::proto::{Ancestry, NodeHealth};

use crate::problems::Problems;

const INTERVAL: Duration = Duration::from_secs(3);
const ASK_WAIT: Duration = Duration::from_secs(2);
/// The finding ends when the other side has been silent for this long.
const SILENCE: Duration = Duration::from_secs(15);

const fn object(check: Check) -> &'static str {
    if matches!(check, Check::ClusterSplit) { "recovery" } else { "founder" }
}

/// Describes the node `name` of `cluster`, without a leader.
pub fn ancestry(cluster: &ClusterId, state: &ClusterState, name: &str, address: SocketAddr) -> Ancestry {
    Ancestry {
        cluster: cluster.digest(),
        former: state.nodes().former_clusters().to_vec(),
        node: name.to_owned(),
        address: address.to_string(),
        ..Ancestry::default()
    }
}

/// Whether the two are different clusters that were once the same.
fn are_split(own: &Ancestry, other: &Ancestry) -> bool {
    let is_own = |digest: &u64| *digest == own.cluster || own.former.contains(digest);
    own.cluster != other.cluster && other.former.iter().chain([&other.cluster]).any(is_own)
}

/// Whether the texts of a stranger are fit for a message.
fn is_plausible(other: &Ancestry) -> bool {
    let is_name =
        other.node.len() <= NAME_BYTES_MAX && other.node.bytes().all(|byte| byte.is_ascii_graphic());
    is_name && other.address.parse::<SocketAddr>().is_ok()
}

/// Returns the nodes at `addresses` whose cluster has split from that of `own`.
pub async fn find(own: &Ancestry, addresses: impl IntoIterator<Item = String>) -> Vec<Ancestry> {
    let answers = join_all(addresses.into_iter().map(|address| ask(own.clone(), address))).await;
    answers.into_iter().flatten().filter(|other| are_split(own, other)).collect()
}

async fn ask(own: Ancestry, address: String) -> Option<Ancestry> {
    // The connection ends with this call. It carries no cluster, so the other side does not refuse it.
    let mut client = RaftClient::new(Channels::new(&ClusterId::default()).to(&address).ok()?);
    let answer = tokio::time::timeout(ASK_WAIT, client.compare_ancestry(own)).await.ok()?.ok()?;
    Some(answer.into_inner()).filter(is_plausible)
}

/// This node's side of the comparison. Clones share their knowledge.
#[derive(Clone)]
pub struct Split {
    pub cluster: ClusterId,
    pub name: String,
    pub address: SocketAddr,
    pub handle: RaftHandle,
    pub problems: Problems,
    /// The health of all nodes, if this one leads.
    pub health: Arc<dyn Fn() -> Vec<NodeHealth> + Send + Sync>,
    /// For each finding, the last contact with the other side.
    pub met_at: Arc<Mutex<BTreeMap<Check, Instant>>>,
}

impl Split {
    fn own(&self) -> Ancestry {
        let own = ancestry(&self.cluster, &self.handle.state(), &self.name, self.address);
        Ancestry { has_leader: self.handle.is_in_touch(), ..own }
    }

    /// Takes the description of another node. Returns that of this one if their clusters have split.
    pub fn answer(&self, other: &Ancestry) -> Option<Ancestry> {
        let own = self.own();
        if !is_plausible(other) || other.cluster == own.cluster {
            return None;
        }
        if are_split(&own, other) {
            self.on_meeting(&own, other);
            return Some(own);
        }
        let is_alone = self.handle.state().map().nodes.len() == 1;
        (is_alone && other.missed == self.member(&self.name)).then(|| {
            let Ancestry { node, address, .. } = other;
            self.report(
                Check::FoundedTwice,
                format!("the cluster of node {node} at {address} misses this node"),
            );
            // The caller has shown no right to the numbers of this cluster.
            Ancestry { cluster: 0, former: Vec::new(), missed: other.missed.clone(), ..own }
        })
    }

    fn member(&self, name: &str) -> String {
        format!("{}/{name}", self.cluster.name)
    }

    fn report(&self, check: Check, message: String) {
        let mut met_at = self.met_at.lock().unwrap_or_else(PoisonError::into_inner);
        met_at.insert(check, Instant::now());
        self.problems.set(check, object(check), Some(message));
    }

    /// On the leader, asks the members that it does not hear whether they have founded another cluster.
    async fn find_founders(&self, state: &ClusterState) {
        let health = (self.health)();
        let silent =
            health.iter().filter(|one| !one.heard).filter_map(|one| state.map().nodes.get(&NodeId(one.node)));
        let look = async |node: &Node| {
            let (name, address, missed) = (&node.name, node.control_address(), self.member(&node.name));
            // Another host may have the address now, so it gets no number of this cluster.
            let own = Ancestry { cluster: 0, former: Vec::new(), missed: missed.clone(), ..self.own() };
            if ask(own, address.to_string()).await.is_some_and(|other| other.missed == missed) {
                self.report(
                    Check::FoundedTwice,
                    format!("node {name} at {address} has founded another cluster"),
                );
            }
        };
        join_all(silent.map(look)).await;
    }

    /// A side without a leader serves no client. It is a fenced survivor, and may rejoin.
    fn on_meeting(&self, own: &Ancestry, other: &Ancestry) {
        if own.has_leader && other.has_leader {
            let Ancestry { node, address, .. } = other;
            let message = format!(
                "node {node} at {address} serves the same volumes in a separate cluster, so their data differs more with each write"
            );
            self.report(Check::ClusterSplit, message);
        }
    }

    /// Asks at the `known` addresses, and at those of fenced nodes. Never returns.
    pub async fn watch(self, known: Vec<String>) {
        loop {
            let state = self.handle.state();
            if state.nodes().is_recovered() {
                let mut addresses = BTreeSet::from_iter(known.iter().cloned());
                let nodes = || state.map().nodes.values();
                addresses.extend(nodes().map(|node| node.control_address().to_string()));
                for member in nodes().filter(|node| !state.nodes().is_fenced(node.id)) {
                    addresses.remove(&member.control_address().to_string());
                }
                let own = self.own();
                find(&own, addresses).await.iter().for_each(|other| self.on_meeting(&own, other));
            }
            self.find_founders(&state).await;
            self.end_old_findings();
            tokio::time::sleep(INTERVAL).await;
        }
    }

    fn end_old_findings(&self) {
        let mut met_at = self.met_at.lock().unwrap_or_else(PoisonError::into_inner);
        for (check, _) in met_at.extract_if(.., |_, at| at.elapsed() > SILENCE) {
            self.problems.set(check, object(check), None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_different_clusters_with_a_common_number_have_split() {
        let of =
            |cluster, former: &[u64]| Ancestry { cluster, former: former.to_vec(), ..Ancestry::default() };
        let (original, recovered, rival) = (of(1, &[]), of(2, &[1, 2]), of(3, &[1, 3]));
        for (one, other) in [(&original, &recovered), (&recovered, &rival)] {
            assert!(are_split(one, other) && are_split(other, one));
        }
        for other in [recovered.clone(), of(4, &[5, 4]), Ancestry::default()] {
            assert!(!are_split(&recovered, &other), "{other:?}");
        }
    }
}
