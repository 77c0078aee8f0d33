//! Finds NVMe hosts that lack paths, and nodes that cannot serve them. Part of `health`.

use std::collections::BTreeSet;

use xsan_protocol::health::Check;
use xsan_protocol::ids::NodeId;

use super::survey::Survey;

/// Returns the check, the object and the message of each finding.
pub fn findings(survey: &Survey) -> Vec<(Check, String, String)> {
    let (state, mut found, mut stranded) = (&survey.state, Vec::new(), BTreeSet::new());
    let table = state.nvme();
    for (node, answer) in survey.answers.iter().filter(|_| !table.hosts.is_empty()) {
        let Some(data) = &answer.status.data else { continue };
        stranded.extend(data.nvme_stranded.iter().copied());
        if !data.nvme_problem.is_empty() {
            found.push((
                Check::NvmePortClosed,
                format!("node {}", state.node_name(*node)),
                data.nvme_problem.clone(),
            ));
        }
    }
    let has_choice = table.gateways.iter().filter(|gateway| gateway.port != 0).count() > 1;
    for host in table.hosts.iter().filter(|host| !host.volumes.is_empty()) {
        let object = format!("NVMe host {}", host.name);
        let nodes = BTreeSet::from_iter(host.controllers.iter().map(|controller| controller.node));
        // A node without a lease cannot know that another one serves the host.
        let is_served = survey.leader != NodeId(0) && host.is_served(state.map());
        if stranded.contains(&host.id) && !is_served {
            found.push((Check::NvmeNoPath, object, "it is connected, and has no active path".to_owned()));
        } else if survey.leader == NodeId(0) && host.active.is_some() {
            found.push((Check::NvmeNoPath, object, "no path can serve it without a leader".to_owned()));
        } else if let Some(active) = host.active.filter(|_| has_choice && nodes.len() == 1) {
            let node = state.node_name(NodeId(active.node));
            found.push((Check::NvmeOnePath, object, format!("it is connected to {node} only")));
        }
    }
    found
}
