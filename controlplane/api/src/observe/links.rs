//! The findings about broken links, isolated nodes and waiting requests, from a survey.

use std::collections::{BTreeMap, BTreeSet};

use xsan_client::view::network::{describe_ports, describe_wait, explain_fault};
use xsan_control_core::links::Plane;
use xsan_protocol::health::Check;
use xsan_protocol::ids::{NodeId, VolumeId};
use xsan_protocol::objects::describe_volume;
use xsan_protocol::proto::{LinkFault, PortKind, PortState, WaitingRequest};

use super::survey::Survey;

/// A request that has waited this long is an error.
const WAITED_MS_MAX: u64 = 10_000;

/// A check, its object and its message.
pub type Found = (Check, String, String);

/// The broken ports between nodes that run, each with its prober. A node that is down has its own finding.
pub fn broken_ports(survey: &Survey) -> Vec<(NodeId, &PortState)> {
    let reported =
        |node| survey.answers.get(&node).into_iter().flat_map(|answer| &answer.status.broken_ports);
    let counts = |from: NodeId, port: &PortState| {
        let to = NodeId(port.node);
        let (answer, health) = (survey.answers.get(&to), survey.health.get(&to));
        let runs = answer.is_some() || health.is_some_and(|health| health.heard) || port.is_heard;
        match port.kind() {
            PortKind::Control | PortKind::Meta => runs,
            PortKind::Data => {
                answer.map_or(survey.serves(to), |answer| answer.status.incarnation != 0)
                    || runs && port.fault() != LinkFault::Refused
            }
            // If only the answers are lost, the other node reports the direction.
            PortKind::Beats => {
                let hears =
                    |back: &PortState| back.node == from.0 && back.kind() == PortKind::Beats && back.is_heard;
                runs && (port.is_heard || !reported(to).any(hears))
            }
        }
    };
    let all = survey.state.map().nodes.keys().flat_map(|node| reported(*node).map(|port| (*node, port)));
    all.filter(|(from, port)| counts(*from, port)).collect()
}

pub fn findings(survey: &Survey) -> Vec<Found> {
    let (state, broken) = (&survey.state, broken_ports(survey));
    let names =
        |nodes: &BTreeSet<NodeId>| Vec::from_iter(nodes.iter().map(|node| state.node_name(*node))).join(", ");
    let mut pairs = BTreeMap::<_, Vec<_>>::new();
    for (from, port) in &broken {
        pairs.entry((NodeId(port.node), explain_fault(port), *from)).or_default().push(*port);
    }
    let mut alike = BTreeMap::<_, BTreeSet<_>>::new();
    for ((to, cause, from), ports) in pairs {
        alike.entry((to, describe_ports(&ports), cause)).or_default().insert(from);
    }
    let mut found = Vec::new();
    for ((to, ports, cause), from) in alike {
        let Some(node) = state.map().nodes.get(&to) else { continue };
        let message =
            format!("{} cannot reach {} at {} on {ports}: {cause}", names(&from), node.name, node.address);
        found.push((Check::LinkBroken, format!("node {}", node.name), message));
    }
    let is_named =
        |one: NodeId, other: NodeId| broken.iter().any(|(from, port)| (*from, port.node) == (one, other.0));
    let mut recovering = BTreeMap::<_, BTreeSet<_>>::new();
    for link in &state.distrust().links {
        let is_known = survey.answers.contains_key(&link.from) && survey.answers.contains_key(&link.to);
        if is_known && !is_named(link.from, link.to) && !is_named(link.to, link.from) {
            recovering.entry(link.to).or_default().insert(link.from);
        }
    }
    for (to, from) in recovering {
        let message = format!("it answers {} again", names(&from));
        found.push((Check::LinkDistrusted, format!("node {}", state.node_name(to)), message));
    }
    add_earlier_links(survey, &mut found);
    for node in &state.distrust().isolated {
        let links = state.distrust().links.iter().filter(|link| link.plane == Plane::Data);
        let others =
            links.filter(|link| [link.from, link.to].contains(node)).flat_map(|link| [link.from, link.to]);
        let message = format!(
            "it is set aside because of its links with {}",
            names(&others.filter(|one| one != node).collect())
        );
        found.push((Check::NodeIsolated, format!("node {}", state.node_name(*node)), message));
    }
    state.map().nodes.keys().for_each(|node| add_waits(survey, *node, &mut found));
    found
}

/// Without a leader, a node behind a broken link looks dead. A recovery without it would split the cluster.
fn add_earlier_links(survey: &Survey, found: &mut Vec<Found>) {
    let (state, answers) = (&survey.state, |node| survey.answers.contains_key(&node));
    let links = state.distrust().links.iter().filter(|_| survey.health.is_empty());
    let ends = links.flat_map(|link| [(link.to, link.from), (link.from, link.to)]);
    for (silent, near) in BTreeMap::from_iter(ends.filter(|(far, near)| !answers(*far) && answers(*near))) {
        let (silent, near) = (state.node_name(silent), state.node_name(near));
        let message = format!(
            "its link with {near} was broken when the cluster last had a leader, so it may still run"
        );
        let object = format!("node {silent}");
        if found.iter().all(|(check, known, _)| (*check, known) != (Check::LinkBroken, &object)) {
            found.push((Check::LinkBroken, object, message));
        }
    }
}

fn add_waits(survey: &Survey, node: NodeId, found: &mut Vec<Found>) {
    let (state, host) = (&survey.state, survey.state.node_name(node));
    let Some(answer) = survey.answers.get(&node) else {
        let waited_ms = survey.health.get(&node).map_or(0, |health| u64::from(health.waited_ms));
        let message = format!("a request of one of its clients has waited for {} s", waited_ms / 1000);
        return found.extend(
            (waited_ms >= WAITED_MS_MAX).then(|| (Check::RequestsWaiting, format!("node {host}"), message)),
        );
    };
    let waits = answer.status.data.iter().flat_map(|data| &data.waits).chain(&answer.status.service_waits);
    let slowed =
        BTreeSet::from_iter(waits.clone().filter(|wait| wait.is_slowed).map(|wait| VolumeId(wait.volume)));
    for volume in slowed.iter().filter_map(|id| state.map().volumes.get(id)) {
        let message = format!("at {host}, its writes to new places wait");
        found.push((Check::WritesSlowed, describe_volume(&volume.name), message));
    }
    let mut oldest = BTreeMap::<String, &WaitingRequest>::new();
    for wait in waits.filter(|wait| wait.waited_ms >= WAITED_MS_MAX) {
        let object = match state.map().volumes.get(&VolumeId(wait.volume)) {
            Some(volume) => Some(describe_volume(&volume.name)),
            None => state.catalog().store(wait.store).map(|store| store.describe()),
        };
        if let Some(object) =
            object.filter(|one| oldest.get(one).is_none_or(|old| old.waited_ms < wait.waited_ms))
        {
            oldest.insert(object, wait);
        }
    }
    for (object, wait) in oldest {
        let message = format!("at {host}: {}", describe_wait(wait, &state.node_name(NodeId(wait.node))));
        found.push((Check::RequestsWaiting, object, message));
    }
}

/// Names two other nodes that miss each other. They may depend on `stopping` as the primary between them.
pub fn needs_bridge(survey: &Survey, stopping: NodeId) -> Option<String> {
    let state = &survey.state;
    let failing = broken_ports(survey).into_iter().map(|(from, port)| (from, NodeId(port.node)));
    let mut links = failing.chain(state.distrust().links.iter().map(|link| (link.from, link.to)));
    let counts = |node| node != stopping && survey.serves(node) && !state.distrust().isolated.contains(&node);
    let (from, to) = links.find(|(from, to)| counts(*from) && counts(*to))?;
    Some(format!(
        "{} has no contact with {}, or had none a moment ago",
        state.node_name(from),
        state.node_name(to)
    ))
}

#[cfg(test)]
mod tests;
