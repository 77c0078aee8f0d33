//! The views of links between nodes, and of requests that wait.

use serde::Serialize;
use xsan_protocol::error::Code;
use xsan_protocol::ids::GroupId;
use xsan_protocol::proto::{CheckNetworkReply, LinkFault, PortKind, PortState, WaitingRequest};

/// One port of a node, as another node sees it.
#[derive(Clone, Debug, Serialize)]
pub struct LinkView {
    pub from: String,
    pub to: String,
    /// `control`, `heartbeats`, `data` or `objects`.
    pub purpose: &'static str,
    pub protocol: &'static str,
    pub port: u32,
    /// `None` if the port works. Otherwise `silent`, `refused`, `mtu`, `loss` or `foreign`.
    pub fault: Option<&'static str>,
    /// The fault in words.
    pub description: Option<&'static str>,
    pub round_trip_us: Option<u32>,
    /// The payload of the largest packet that was sent.
    pub packet_bytes: Option<u32>,
}

/// The result of `network check`.
#[derive(Clone, Debug, Serialize)]
pub struct NetworkView {
    pub links: Vec<LinkView>,
    /// Nodes that could not be asked to probe.
    pub silent_nodes: Vec<String>,
}

impl From<&CheckNetworkReply> for NetworkView {
    fn from(reply: &CheckNetworkReply) -> Self {
        let name = |id| reply.nodes.iter().find(|node| node.node == id).map(|node| node.name.clone());
        let ports = reply.nodes.iter().flat_map(|node| node.ports.iter().map(move |port| (node, port)));
        let links = ports.map(|(node, port)| LinkView {
            from: node.name.clone(),
            to: name(port.node).unwrap_or_else(|| port.node.to_string()),
            purpose: match port.kind() {
                PortKind::Control => "control",
                PortKind::Beats => "heartbeats",
                PortKind::Data => "data",
                PortKind::Meta => "objects",
            },
            protocol: protocol(port),
            port: port.port,
            fault: fault_name(port.fault()),
            description: fault_name(port.fault()).map(|_| explain_fault(port)),
            round_trip_us: Some(port.round_trip_us).filter(|us| *us != 0),
            packet_bytes: Some(port.packet_bytes).filter(|bytes| *bytes != 0),
        });
        let silent = reply.nodes.iter().filter(|node| !node.has_answered);
        Self { links: links.collect(), silent_nodes: silent.map(|node| node.name.clone()).collect() }
    }
}

/// The fault as one word.
pub const fn fault_name(fault: LinkFault) -> Option<&'static str> {
    match fault {
        LinkFault::None => None,
        LinkFault::Silent => Some("silent"),
        LinkFault::Refused => Some("refused"),
        LinkFault::Large => Some("mtu"),
        LinkFault::Lossy => Some("loss"),
        LinkFault::Foreign => Some("foreign"),
    }
}

fn protocol(port: &PortState) -> &'static str {
    if port.kind() == PortKind::Beats { "UDP" } else { "TCP" }
}

/// The fault of a port in words.
pub fn explain_fault(port: &PortState) -> &'static str {
    match port.fault() {
        LinkFault::None => "it works",
        LinkFault::Silent if port.kind() == PortKind::Beats && port.is_heard => {
            "packets in this direction are lost, and those in the other one arrive"
        }
        LinkFault::Silent => "no answer comes back",
        LinkFault::Refused => "the connection is refused",
        LinkFault::Large => "small packets pass, large ones do not; the MTU differs on the way",
        LinkFault::Lossy => "many packets are lost",
        LinkFault::Foreign => "another program answers",
    }
}

/// Lists ports, for example `TCP 8080, 9100 and UDP 8080`.
pub fn describe_ports(ports: &[&PortState]) -> String {
    let of = |name| {
        let mut numbers =
            Vec::from_iter(ports.iter().filter(|port| protocol(port) == name).map(|port| port.port));
        numbers.sort_unstable();
        let numbers = Vec::from_iter(numbers.iter().map(u32::to_string)).join(", ");
        (!numbers.is_empty()).then(|| format!("{name} {numbers}"))
    };
    Vec::from_iter(["TCP", "UDP"].into_iter().filter_map(of)).join(" and ")
}

/// Says what a request waits for. `node` is the name of the node that should answer.
pub fn describe_wait(wait: &WaitingRequest, node: &str) -> String {
    let (seconds, group) = (wait.waited_ms / 1000, GroupId(wait.group));
    let what = match (wait.store, wait.node, wait.group) {
        _ if wait.is_slowed => format!("replicas to leave the nearly full stores of group {group}"),
        (0, 0, 0) => "a lease of this node".to_owned(),
        (0, 0, _) => format!("a primary of group {group}"),
        (0, ..) => format!("{node}, the primary of group {group}"),
        (_, 0, _) => "a node to take the service".to_owned(),
        _ => format!("the service on {node}"),
    };
    let start = match wait.has_failed {
        true => format!("a request has failed after {seconds} s of waiting for {what}"),
        false => format!("a request has waited {seconds} s for {what}"),
    };
    match Code::from_message(wait.code) {
        Some(code) => {
            format!("{start}; its last attempt ended with error {}: {}", code.number(), code.what())
        }
        None => start,
    }
}
