//! `network check`: lets every node probe the others, and collects the results.

use std::time::Duration;

use futures::future::{join_all, select_ok};
use tokio::time::sleep;
use xsan_protocol::calls::LocalCheckNetwork;
use xsan_protocol::ids::NodeId;
use xsan_protocol::map::Node;
use xsan_protocol::proto::{CheckNetworkReply, LocalCheckNetworkRequest, NodeLinks};

use super::error::ApiError;
use super::find_node;
use crate::dispatch::handlers;
use crate::observe::Context;

/// The probes of a broken port take 2.5 s.
const CHECK_WAIT: Duration = Duration::from_secs(4);
/// A node that has not answered after this time is also asked through other nodes, since the link to it may be broken.
const DETOUR_AFTER: Duration = Duration::from_millis(500);
const DETOURS_MAX: usize = 2;

handlers! {
    CheckNetwork => |node, r| check(node, &r.node).await;
}

/// # Errors
/// 106 `NodeNotFound`.
pub async fn check(context: &Context, only: &str) -> Result<CheckNetworkReply, ApiError> {
    let (state, own) = (context.handle.state(), context.handle.node());
    let only = if only.is_empty() { NodeId(0) } else { find_node(&state, only)?.id };
    let nodes = || state.map().nodes.values();
    let broken = context.probes.broken_ports();
    let is_reached = |node: &&Node| node.id != own && broken.iter().all(|port| port.node != node.id.0);
    let ask = async |node: &Node| {
        let request =
            LocalCheckNetworkRequest { only: if node.id == only { 0 } else { only.0 }, prober: node.id.0 };
        let detours = nodes().filter(|other| other.id != node.id).filter(is_reached).take(DETOURS_MAX);
        let attempt = async |through: &Node| {
            if through.id != node.id {
                sleep(DETOUR_AFTER).await;
            }
            ask_node(context, through, request).await.filter(|links| links.has_answered).ok_or(())
        };
        let answer =
            select_ok([node].into_iter().chain(detours).map(|through| Box::pin(attempt(through)))).await;
        NodeLinks {
            node: node.id.0,
            name: node.name.clone(),
            ..answer.map(|(links, _)| links).unwrap_or_default()
        }
    };
    Ok(CheckNetworkReply { nodes: join_all(nodes().map(ask)).await })
}

async fn ask_node(context: &Context, node: &Node, request: LocalCheckNetworkRequest) -> Option<NodeLinks> {
    if node.id == context.handle.node() {
        let ports = context.probes.check(Some(NodeId(request.only)).filter(|only| only.0 != 0)).await;
        return Some(NodeLinks { has_answered: true, ports, ..NodeLinks::default() });
    }
    context.nodes.ask_within::<LocalCheckNetwork>(node, request, CHECK_WAIT).await
}

/// Answers the request of another node, or passes it on to its prober.
pub async fn local(context: &Context, request: LocalCheckNetworkRequest) -> NodeLinks {
    let prober = if request.prober == 0 { context.handle.node() } else { NodeId(request.prober) };
    match context.handle.state().map().nodes.get(&prober) {
        Some(node) => ask_node(context, node, LocalCheckNetworkRequest { prober: 0, ..request })
            .await
            .unwrap_or_default(),
        None => NodeLinks::default(),
    }
}
