//! Decides when the paths of NVMe hosts end, and when their successors may serve (see `state::nvme`).

use xsan_formats::ids::NodeId;

use crate::lease::{Health, LeaseTable};
use crate::state::ClusterState;
use crate::state::command::{Command, ConfirmNvme, EndNvmePaths};
use crate::time::BootTime;

pub fn decide(now: BootTime, state: &ClusterState, leases: &LeaseTable) -> Option<Command> {
    let is_gone = |node: NodeId| leases.health(now, node, state.registered(node)) == Health::Gone;
    let table = state.nvme();
    let nodes = table.gateways.iter().map(|gateway| gateway.node);
    let nodes = Vec::from_iter(nodes.filter(|node| is_gone(NodeId(*node))));
    if table.hosts.iter().flat_map(|host| &host.controllers).any(|one| nodes.contains(&one.node)) {
        return Some(Command::EndNvmePaths(EndNvmePaths { nodes }));
    }
    let awaited = state.nvme_awaited()?;
    let serving = state.map().nodes.keys().filter(|node| !is_gone(**node));
    let confirmed = serving.filter_map(|node| Some(leases.confirmed(*node, state.registered(*node)?)));
    let version = confirmed.fold(awaited, Ord::min);
    (version > state.map().nvme_known).then_some(Command::ConfirmNvme(ConfirmNvme { version: version.0 }))
}
