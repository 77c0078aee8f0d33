//! Finds NVMe hosts that lack paths or have wrong ones, and nodes that cannot serve them. Part of `health`.

use std::collections::BTreeSet;

use xsan_protocol::health::Check;
use xsan_protocol::ids::{NodeId, VolumeId};

use super::survey::Survey;

/// Returns the check, the object and the message of each finding.
pub fn findings(survey: &Survey) -> Vec<(Check, String, String)> {
    let (state, mut found, mut stranded) = (&survey.state, Vec::new(), BTreeSet::new());
    let (table, mut twins) = (state.nvme(), BTreeSet::new());
    for (node, answer) in survey.answers.iter().filter(|_| !table.hosts.is_empty()) {
        let Some(data) = &answer.status.data else { continue };
        stranded.extend(data.nvme_stranded.iter().copied());
        twins.extend(data.nvme_twins.iter().map(|twin| (twin.host, twin.address.as_str())));
        if !data.nvme_problem.is_empty() {
            found.push((
                Check::NvmePortClosed,
                format!("node {}", state.node_name(*node)),
                data.nvme_problem.clone(),
            ));
        }
    }
    for host in &table.hosts {
        let object = || format!("NVMe host {}", host.name);
        let own = BTreeSet::from_iter(host.paths.iter().map(|path| path.address.as_str()));
        // A machine whose address has changed is refused until its old controllers have ended.
        let others = twins.iter().filter(|(id, _)| *id == host.id).map(|(_, address)| *address);
        let others = Vec::from_iter(others.filter(|address| !own.contains(address)));
        if !others.is_empty() && !own.is_empty() {
            let (own, others) = (Vec::from_iter(own).join(", "), others.join(", "));
            found.push((
                Check::NvmeTwins,
                object(),
                format!("it is the machine at {own}, and {others} has its NQN too"),
            ));
        }
        // Both were connected before the cluster recorded paths.
        let rivals =
            BTreeSet::from_iter(host.paths.iter().flat_map(|path| host.rivals_of(path, state.map())));
        if !rivals.is_empty() && host.active.is_some() {
            let message =
                format!("it has connected from {}, and each can write", Vec::from_iter(rivals).join(", "));
            found.push((Check::NvmeTwins, object(), message));
        }
        // The next boot of a host that is off ends its marks.
        let volumes = host.volumes.iter().filter_map(|id| state.map().volumes.get(&VolumeId(*id)));
        for volume in volumes.filter(|_| host.active.is_some()) {
            if volume.exports().iter().any(|export| export.host == host.id && export.lost_in != 0) {
                let message = format!("{} may have lost unflushed writes, and its flushes fail", object());
                found.push((Check::WritesLost, format!("volume {}", volume.name), message));
            }
        }
        let former = host.former_portals(state.map());
        if !former.is_empty() && host.active.is_some() {
            found.push((
                Check::NvmePathLeft,
                object(),
                format!("it has had a path to {}", former.join(", ")),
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
