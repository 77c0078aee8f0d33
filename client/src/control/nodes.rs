//! Calls about the whole cluster and its nodes.

use std::net::SocketAddr;

use xsan_protocol::{calls, proto};

use super::{ControlClient, Effect};
use crate::error::ClientError;

impl ControlClient {
    pub async fn get_map(&self) -> Result<proto::ClusterMap, ClientError> {
        self.map(proto::GetMapRequest::default()).await
    }

    /// Returns a map that may have nothing but the nodes. Its size does not depend on the number of volumes.
    pub async fn get_map_of_nodes(&self) -> Result<proto::ClusterMap, ClientError> {
        self.map(proto::GetMapRequest { only_nodes: true, ..Default::default() }).await
    }

    /// Returns a map that may have nothing but the nodes and the volumes, without their snapshots.
    pub async fn get_map_of_volumes(&self) -> Result<proto::ClusterMap, ClientError> {
        self.map(proto::GetMapRequest { skips_snapshots: true, ..Default::default() }).await
    }

    /// Like `get_map_of_nodes`, once the node that answers has all changes so far. It needs a leader.
    pub async fn get_current_nodes(&self) -> Result<proto::ClusterMap, ClientError> {
        self.map(proto::GetMapRequest { only_nodes: true, is_current: true, skips_snapshots: false }).await
    }

    /// Returns a node whose host may have booted since the nodes were as `before`. It needs a leader.
    pub async fn booted_since(&self, before: &[proto::Node]) -> Result<Option<String>, ClientError> {
        // A node that has just booted itself still has the map from before the power failure.
        Ok(crate::booted_node(before, &self.get_current_nodes().await?.nodes))
    }

    async fn map(&self, request: proto::GetMapRequest) -> Result<proto::ClusterMap, ClientError> {
        self.call::<calls::GetMap>(request).await
    }

    /// Returns the NBD addresses of all nodes, for `Disk::open`. Nodes that are up and answer come first.
    pub async fn gateways(&self) -> Result<Vec<SocketAddr>, ClientError> {
        let mut nodes = self.cluster_status().await?.nodes;
        // Only a node that answers reports its used space.
        nodes.sort_by_key(|status| (status.state != "up", status.used_bytes.is_none()));
        let gateway = |node: proto::Node| {
            Some(SocketAddr::new(node.address.parse().ok()?, u16::try_from(node.data?.nbd_port).ok()?))
        };
        Ok(nodes.into_iter().filter_map(|status| gateway(status.node?)).collect())
    }

    /// From now on also tries the other nodes of the cluster, so that long work outlasts the nodes that were named.
    pub async fn learn_addresses(&self) -> Result<(), ClientError> {
        let control = |node: &proto::Node| {
            Some(SocketAddr::new(node.address.parse().ok()?, u16::try_from(node.control_port).ok()?).into())
        };
        let learned = Vec::from_iter(self.get_map_of_nodes().await?.nodes.iter().filter_map(control));
        let known = &mut self.state().addresses;
        for address in learned {
            if !known.contains(&address) {
                known.push(address);
            }
        }
        Ok(())
    }

    /// Lets the nodes probe each other's ports with full-size packets: all links, or those of one node.
    pub async fn check_network(&self, node: Option<&str>) -> Result<proto::CheckNetworkReply, ClientError> {
        let request = proto::CheckNetworkRequest { node: node.unwrap_or_default().to_owned() };
        self.call::<calls::CheckNetwork>(request).await
    }

    /// Returns a file from which `xsan-node --restore` makes new data directories. It has secrets.
    pub async fn back_up_state(&self) -> Result<proto::BackUpStateReply, ClientError> {
        self.back_up_state_with(proto::BackUpStateRequest::default()).await
    }

    /// Adds a device to a node, starts its removal, or wraps the keys of the node's devices again.
    ///
    /// A format can take longer than the default time limit of a call.
    pub async fn change_device(
        &self,
        node: &str,
        change: proto::change_device_request::Change,
    ) -> Result<proto::ChangeDeviceReply, ClientError> {
        let is_addition = matches!(change, proto::change_device_request::Change::Add(_));
        let request = proto::ChangeDeviceRequest { node: node.to_owned(), change: Some(change) };
        self.call_as::<calls::ChangeDevice>(
            if is_addition { Effect::Once } else { Effect::Repeatable },
            request,
        )
        .await
    }

    /// Returns the statistics of the node with this name or id, or of every node if `node` is `None`.
    pub async fn perf_stats(&self, node: Option<&str>) -> Result<Vec<proto::NodePerf>, ClientError> {
        let request = proto::PerfStatsRequest { node: node.map(str::to_owned), ..Default::default() };
        self.ask_perf(Effect::Read, request).await
    }

    /// Sets the numbers of all volumes to 0, and returns the statistics from before.
    pub async fn reset_volume_stats(&self) -> Result<Vec<proto::NodePerf>, ClientError> {
        let request = proto::PerfStatsRequest { reset_volumes: true, ..Default::default() };
        self.ask_perf(Effect::Repeatable, request).await
    }

    async fn ask_perf(
        &self,
        effect: Effect,
        request: proto::PerfStatsRequest,
    ) -> Result<Vec<proto::NodePerf>, ClientError> {
        Ok(self.call_as::<calls::PerfStats>(effect, request).await?.nodes)
    }
}
