//! Client for the control API: blocking and typed, with deadlines.
//!
//! Waits and checks use it, because they ask many times a second.
//! Tests of user-visible output run `xsan-cli` instead.

use std::future::Future;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};
use xsan_protocol::limits::VOTERS_MAX;
use xsan_protocol::proto::cluster_client::ClusterClient;
use xsan_protocol::proto::{
    CloneSnapshotRequest, ClusterMap, ClusterStatusReply, ClusterStatusRequest, CreateSnapshotsRequest,
    CreateVolumeRequest, GetMapRequest, GetVolumeRequest, Latency, ListSnapshotsRequest, LocateBlockReply,
    LocateBlockRequest, PerfStatsReply, PerfStatsRequest, ResizeVolumeRequest, ScrubStatusReply,
    ScrubStatusRequest, SnapshotStatus, VolumeStatus,
};
use xsan_rpc::Dialer;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends each request to the first node that answers.
#[derive(Clone, Debug)]
pub struct Control {
    addresses: Vec<SocketAddr>,
    dialer: Dialer,
}

impl Control {
    pub const fn new(addresses: Vec<SocketAddr>) -> Self {
        Self { addresses, dialer: Dialer::Plain }
    }

    #[must_use]
    pub fn with_dialer(self, dialer: Dialer) -> Self {
        Self { dialer, ..self }
    }

    pub fn status(&self) -> Result<ClusterStatusReply> {
        self.call(async |mut client| client.cluster_status(ClusterStatusRequest {}).await)
    }

    pub fn map(&self) -> Result<ClusterMap> {
        self.call(async |mut client| client.get_map(GetMapRequest::default()).await)
    }

    pub fn volume(&self, name: &str) -> Result<VolumeStatus> {
        self.call(async |mut client| client.get_volume(GetVolumeRequest { name: name.to_owned() }).await)
    }

    /// Lists the snapshots of a volume without their sizes, for which the node would ask all others.
    pub fn snapshots(&self, volume: &str) -> Result<Vec<SnapshotStatus>> {
        let request =
            ListSnapshotsRequest { volume: volume.to_owned(), skips_sizes: true, ..Default::default() };
        Ok(self.call(async |mut client| client.list_snapshots(request.clone()).await)?.snapshots)
    }

    pub fn locate(&self, volume: &str, block_index: u64) -> Result<LocateBlockReply> {
        let request = LocateBlockRequest { volume: volume.to_owned(), block_index };
        self.call(async |mut client| client.locate_block(request.clone()).await)
    }

    pub fn perf_stats(&self) -> Result<PerfStatsReply> {
        self.call(async |mut client| client.perf_stats(PerfStatsRequest::default()).await)
    }

    /// One stage of `perf-stats`, from each node that has timed it.
    pub fn latencies(&self, stage: &str) -> Result<Vec<Latency>> {
        let all = self.perf_stats()?.nodes.into_iter().flat_map(|node| node.latencies);
        Ok(all.filter(|latency| latency.name == stage).collect())
    }

    /// The sum of one counter of `perf-stats` over all nodes.
    pub fn counter(&self, name: &str) -> Result<u64> {
        let counters = self.perf_stats()?.nodes.into_iter().flat_map(|node| node.counters);
        Ok(counters.filter(|counter| counter.name == name).map(|counter| counter.value).sum())
    }

    pub fn scrub_status(&self) -> Result<ScrubStatusReply> {
        self.call(async |mut client| client.scrub_status(ScrubStatusRequest {}).await)
    }

    /// Creates volumes, `parallel` at a time.
    pub fn create_volumes(
        &self,
        requests: impl IntoIterator<Item = CreateVolumeRequest>,
        parallel: usize,
    ) -> Result<()> {
        self.create(requests, parallel, async |mut client, request| client.create_volume(request).await)
    }

    /// Creates clones with these names, `parallel` at a time.
    pub fn clone_snapshot(&self, snapshot: &str, names: &[String], parallel: usize) -> Result<()> {
        let requests = names.iter().cloned().map(|name| CloneSnapshotRequest {
            snapshot: snapshot.to_owned(),
            name,
            alone: false,
        });
        self.create(requests, parallel, async |mut client, request| client.clone_snapshot(request).await)
    }

    fn create<R, T: Send + 'static, F>(
        &self,
        requests: impl IntoIterator<Item = R>,
        parallel: usize,
        call: impl Fn(ClusterClient<Channel>, R) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<T, tonic::Status>> + Send + 'static,
    {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let endpoint = Endpoint::from_shared(format!("http://{}", self.addresses[0]))?;
            let client = ClusterClient::new(self.dialer.channel(&endpoint).await?);
            let mut running: JoinSet<Result<_, tonic::Status>> = JoinSet::new();
            for request in requests {
                if running.len() == parallel
                    && let Some(created) = running.join_next().await
                {
                    created?.context("creating a volume")?;
                }
                running.spawn(call(client.clone(), request));
            }
            while let Some(created) = running.join_next().await {
                created?.context("creating a volume")?;
            }
            Ok(())
        })
    }

    pub fn resize(&self, name: &str, size_bytes: u64) -> Result<()> {
        let request = ResizeVolumeRequest { name: name.to_owned(), size_bytes, allow_shrink: false };
        self.call(async |mut client| client.resize_volume(request.clone()).await).map(drop)
    }

    pub fn take_snapshot(&self, name: &str) -> Result<()> {
        self.take_snapshots(vec![name.to_owned()])
    }

    pub fn take_snapshots(&self, names: Vec<String>) -> Result<()> {
        let request = CreateSnapshotsRequest { names, content_id: 0 };
        self.call(async |mut client| client.create_snapshots(request.clone()).await).map(drop)
    }

    fn call<T, F>(&self, request: impl Fn(ClusterClient<Channel>) -> F) -> Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut last = anyhow!("no node is running");
        for address in &self.addresses {
            match runtime.block_on(ask(&self.dialer, *address, &request)) {
                Ok(reply) => return Ok(reply),
                Err(error) => last = error.context(format!("request to {address}")),
            }
        }
        Err(last)
    }
}

async fn ask<T, F>(
    dialer: &Dialer,
    address: SocketAddr,
    request: impl Fn(ClusterClient<Channel>) -> F,
) -> Result<T>
where
    F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?.connect_timeout(CALL_TIMEOUT);
    let channel = dialer.channel(&endpoint.timeout(CALL_TIMEOUT)).await.context("connecting")?;
    match tokio::time::timeout(CALL_TIMEOUT, request(ClusterClient::new(channel))).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) => bail!("{}: {}", status.code(), status.message()),
        Err(_) => bail!("no answer within {CALL_TIMEOUT:?}"),
    }
}

/// Whether there is a leader, every node is up and every replica of every group acts.
/// A cluster with volumes must also have groups.
pub fn is_healthy(status: &ClusterStatusReply, node_count: usize) -> bool {
    let groups = status.groups.unwrap_or_default();
    status.nodes.len() == node_count
        && status.nodes.iter().any(|node| node.leader)
        && status.nodes.iter().all(|node| node.state == "up")
        && (groups.total > 0 || status.volume_count == 0)
        && groups.healthy == groups.total
        && groups.resyncing == 0
}

/// Whether all journals are nearly empty.
pub fn is_destaged(status: &ClusterStatusReply) -> bool {
    status.nodes.iter().flat_map(|node| &node.stores).all(|store| store.journal_used_bytes < 1 << 20)
}

/// Whether as many nodes vote as can: an odd number, and `VOTERS_MAX` at most.
pub fn has_all_voters(status: &ClusterStatusReply) -> bool {
    let voters = status.nodes.iter().filter_map(|status| status.node.as_ref()).filter(|node| node.voter);
    let most = status.nodes.len().min(VOTERS_MAX);
    voters.count() + usize::from(most.is_multiple_of(2)) >= most
}

/// Incarnation of a node's data process; `None` if no data process was ever reported.
pub fn incarnation(status: &ClusterStatusReply, node: &str) -> Option<u64> {
    let nodes = status.nodes.iter().filter_map(|status| status.node.as_ref());
    nodes.into_iter().find(|found| found.name == node)?.data.as_ref().map(|data| data.incarnation)
}

/// One line about a status, for error messages.
pub fn summary(status: &ClusterStatusReply) -> String {
    let groups = status.groups.unwrap_or_default();
    let states: Vec<&str> = status.nodes.iter().map(|node| node.state.as_str()).collect();
    format!(
        "{}nodes {}; groups {} of {} healthy, {} degraded, {} resyncing, {} inactive; {} bytes to resync",
        if status.nodes.iter().any(|node| node.leader) { "" } else { "no leader; " },
        states.join("/"),
        groups.healthy,
        groups.total,
        groups.degraded,
        groups.resyncing,
        groups.inactive,
        groups.resync_bytes_left
    )
}

/// Number of damaged pages that were repaired from other replicas, in the whole cluster.
pub fn repaired_pages(status: &ClusterStatusReply) -> u64 {
    status.nodes.iter().flat_map(|node| &node.stores).map(|store| store.repaired_pages).sum()
}

#[cfg(test)]
mod tests {
    use xsan_protocol::proto::{DataProcess, GroupCounts, Node, NodeStatus};

    use super::*;

    fn healthy() -> ClusterStatusReply {
        let node = |id: u32| NodeStatus {
            node: Some(Node {
                name: format!("node-{id}"),
                data: Some(DataProcess { incarnation: u64::from(id) * 100, ..Default::default() }),
                ..Default::default()
            }),
            state: "up".to_owned(),
            leader: id == 2,
            ..Default::default()
        };
        ClusterStatusReply {
            nodes: (1..=3).map(node).collect(),
            volume_count: 1,
            groups: Some(GroupCounts { total: 256, healthy: 256, ..Default::default() }),
            ..Default::default()
        }
    }

    /// Regression: a cluster whose leader had just died counted as healthy.
    /// So did a cluster that reported no groups.
    #[test]
    fn a_cluster_without_leader_groups_or_all_nodes_is_not_healthy() {
        let is = |change: &dyn Fn(&mut ClusterStatusReply)| {
            let mut status = healthy();
            change(&mut status);
            is_healthy(&status, 3)
        };
        assert!(is(&|_| {}));
        assert!(!is(&|status| status.nodes[1].leader = false), "no leader");
        assert!(!is(&|status| status.groups = None), "a volume without groups");
        assert!(!is(&|status| status.nodes[0].state = "down".to_owned()));
        assert!(!is(&|status| status.groups.as_mut().unwrap().healthy = 255));
        assert!(!is(&|status| drop(status.nodes.pop())));
        assert!(is(&|status| (status.volume_count, status.groups) = (0, None)), "an empty cluster");
    }

    #[test]
    fn the_incarnation_of_a_data_process_is_found_by_node_name() {
        assert_eq!(incarnation(&healthy(), "node-3"), Some(300));
        assert_eq!(incarnation(&healthy(), "node-4"), None);
    }
}
