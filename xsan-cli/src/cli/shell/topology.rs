//! The text of the shell's `topology`: a tree of failure domains, nodes and devices.

use std::collections::BTreeMap;

use xsan_common::logging::output::escape;
use xsan_protocol::proto::ClusterStatusReply;

use crate::cli::{bucket, fs};
use crate::text::space;

pub fn show(status: &ClusterStatusReply) -> String {
    let mut domains: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (node, status) in status.nodes.iter().filter_map(|status| Some((status.node.as_ref()?, status))) {
        let lines = domains.entry(&node.failure_domain).or_default();
        let role = match (status.leader, node.voter) {
            (true, _) => ", leader",
            (false, true) => ", voter",
            (false, false) => "",
        };
        lines.push(format!("    node {} at {}: {}{role}", node.name, node.address, status.state));
        for store in &status.stores {
            let state = if store.failed {
                "failed".to_owned()
            } else {
                space(store.used_bytes, store.capacity_bytes)
            };
            lines.push(format!("      {} {}: {state}", store.media, store.device));
        }
    }
    let mut lines = vec![format!("cluster {}", status.cluster_id)];
    for (domain, nodes) in domains {
        lines.push(format!("  failure domain {}", if domain.is_empty() { "-" } else { domain }));
        lines.extend(nodes);
    }
    let tree: String = lines.iter().map(|line| format!("{}\n", escape(line))).collect();
    tree + &bucket::stores(&status.object_stores) + &fs::file_systems(&status.file_systems)
}
