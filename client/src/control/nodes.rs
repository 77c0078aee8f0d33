//! Calls about the whole cluster and its nodes.

use std::net::SocketAddr;

use xsan_protocol::proto;

use super::{ControlClient, Effect, cluster};
use crate::error::ClientError;

impl ControlClient {
    pub async fn cluster_status(&self) -> Result<proto::ClusterStatusReply, ClientError> {
        let request = proto::ClusterStatusRequest {};
        self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).cluster_status(request).await
        })
        .await
    }

    pub async fn get_map(&self) -> Result<proto::ClusterMap, ClientError> {
        self.map(proto::GetMapRequest::default()).await
    }

    /// Returns a map that may have nothing but the nodes. Its size does not depend on the number of volumes.
    pub async fn get_map_of_nodes(&self) -> Result<proto::ClusterMap, ClientError> {
        self.map(proto::GetMapRequest { only_nodes: true }).await
    }

    async fn map(&self, request: proto::GetMapRequest) -> Result<proto::ClusterMap, ClientError> {
        self.call(
            Effect::Read,
            request,
            |channel, request| async move { cluster(channel).get_map(request).await },
        )
        .await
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

    /// Returns the status of the node with this name or numeric id.
    pub async fn get_node(&self, name: &str) -> Result<proto::NodeStatus, ClientError> {
        let request = proto::GetNodeRequest { name: name.to_owned() };
        self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).get_node(request).await
        })
        .await
    }

    /// Returns the effects of stopping a node. The plan has a refusal unless the cluster surely goes on.
    pub async fn plan_stop(&self, node: &str) -> Result<proto::NodePlan, ClientError> {
        let request = proto::PlanStopRequest { node: node.to_owned() };
        self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).plan_stop(request).await
        })
        .await
    }

    /// Lets the nodes probe each other's ports with full-size packets: all links, or those of one node.
    pub async fn check_network(&self, node: Option<&str>) -> Result<proto::CheckNetworkReply, ClientError> {
        let request = proto::CheckNetworkRequest { node: node.unwrap_or_default().to_owned() };
        self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).check_network(request).await
        })
        .await
    }

    /// Starts or ends the maintenance of a node.
    pub async fn set_maintenance(
        &self,
        request: proto::SetMaintenanceRequest,
    ) -> Result<proto::NodePlan, ClientError> {
        self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).set_maintenance(request).await
        })
        .await
    }

    /// Chooses whether the node with this name or id should vote. The leader moves the votes afterwards.
    pub async fn set_voting(&self, node: &str, voting: proto::Voting) -> Result<(), ClientError> {
        let request = proto::SetVotingRequest { node: node.to_owned(), voting: voting.into() };
        let reply = self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).set_voting(request).await
        });
        reply.await.map(drop)
    }

    /// Returns a file from which `xsan-node --restore` makes new data directories. It has secrets.
    pub async fn back_up_state(&self) -> Result<proto::BackUpStateReply, ClientError> {
        self.back_up_state_with(proto::BackUpStateRequest::default()).await
    }

    /// Like [`Self::back_up_state`]. The request says whether `health` should expect further calls.
    pub async fn back_up_state_with(
        &self,
        request: proto::BackUpStateRequest,
    ) -> Result<proto::BackUpStateReply, ClientError> {
        self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).back_up_state(request).await
        })
        .await
    }

    /// Returns the end of the logs of the node with this name or id, and its settings.
    pub async fn read_logs(&self, node: &str) -> Result<proto::ReadLogsReply, ClientError> {
        let request = proto::ReadLogsRequest { node: node.to_owned() };
        self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).read_logs(request).await
        })
        .await
    }

    /// Returns what the join of a node would move. Changes nothing.
    pub async fn plan_join(&self, request: proto::PlanJoinRequest) -> Result<proto::NodePlan, ClientError> {
        self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).plan_join(request).await
        })
        .await
    }

    /// Starts or cancels the removal of a node.
    pub async fn remove_node(
        &self,
        request: proto::RemoveNodeRequest,
    ) -> Result<proto::NodePlan, ClientError> {
        self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).remove_node(request).await
        })
        .await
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
        self.call(
            if is_addition { Effect::Once } else { Effect::Repeatable },
            request,
            |channel, request| async move { cluster(channel).change_device(request).await },
        )
        .await
    }

    pub async fn change_settings(
        &self,
        request: proto::ChangeSettingsRequest,
    ) -> Result<proto::ClusterSettings, ClientError> {
        self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).change_settings(request).await
        })
        .await
    }

    /// Raises the feature level. Returns the new level.
    pub async fn finish_upgrade(&self) -> Result<u32, ClientError> {
        let request = proto::FinishUpgradeRequest {};
        let reply = self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).finish_upgrade(request).await
        });
        Ok(reply.await?.feature_level)
    }

    /// Requests scrubs of groups.
    pub async fn start_scrub(
        &self,
        request: proto::StartScrubRequest,
    ) -> Result<proto::StartScrubReply, ClientError> {
        self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).start_scrub(request).await
        })
        .await
    }

    /// Cancels all requested scrubs.
    pub async fn stop_scrub(
        &self,
        request: proto::StopScrubRequest,
    ) -> Result<proto::StopScrubReply, ClientError> {
        self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).stop_scrub(request).await
        })
        .await
    }

    pub async fn scrub_status(&self) -> Result<proto::ScrubStatusReply, ClientError> {
        let request = proto::ScrubStatusRequest {};
        self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).scrub_status(request).await
        })
        .await
    }

    /// Returns the findings of the health checks, the worst first.
    pub async fn health(&self) -> Result<Vec<proto::Finding>, ClientError> {
        let request = proto::HealthRequest {};
        let reply = self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).health(request).await
        });
        Ok(reply.await?.findings)
    }

    /// Returns the events of all nodes, oldest first.
    pub async fn events(&self) -> Result<proto::ListEventsReply, ClientError> {
        let request = proto::ListEventsRequest {};
        self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).list_events(request).await
        })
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
        let reply = self.call(effect, request, |channel, request| async move {
            cluster(channel).perf_stats(request).await
        });
        Ok(reply.await?.nodes)
    }
}
