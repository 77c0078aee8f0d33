//! `xsan-cli network`: tests the links between the nodes.

use std::collections::BTreeMap;

use clap::Subcommand;
use xsan_client::ControlClient;
use xsan_client::view::json;
use xsan_client::view::network::{NetworkView, describe_ports, explain_fault, fault_name};
use xsan_protocol::error::Code;
use xsan_protocol::proto::{CheckNetworkReply, LinkFault, NodeLinks, PortKind};

use crate::failure::{Failure, Shown};
use crate::text::Column::{Number, Text};
use crate::text::{latency, table};

#[derive(Clone, Debug, Subcommand)]
pub enum NetworkCommand {
    /// Probe all ports between all nodes with full-size packets, and show the round trips
    #[command(
        after_help = "Examples:\n  xsan-cli network check\n  xsan-cli network check node-3\n\nExit code: 0 if all links work, 2 if one is broken or a node does not answer."
    )]
    Check {
        /// Test only the links from and to this node
        node: Option<String>,
    },
}

pub async fn run(client: &ControlClient, command: NetworkCommand, as_json: bool) -> Result<Shown, Failure> {
    let NetworkCommand::Check { node } = command;
    let reply = client.check_network(node.as_deref()).await?;
    let exit_code = if problems(&reply, |_| true).is_empty() { 0 } else { 2 };
    Ok(Shown { text: if as_json { json(NetworkView::from(&reply)) } else { text(&reply) }, exit_code })
}

/// One sentence for each fault between nodes that `counts` accepts.
pub fn problems(reply: &CheckNetworkReply, counts: impl Fn(&NodeLinks) -> bool) -> Vec<String> {
    let mut lines = Vec::new();
    for from in reply.nodes.iter().filter(|node| counts(node)) {
        let mut alike = BTreeMap::<_, Vec<_>>::new();
        for port in from.ports.iter().filter(|port| port.fault() != LinkFault::None) {
            let to = reply.nodes.iter().find(|node| node.node == port.node).filter(|node| counts(node));
            to.into_iter()
                .for_each(|to| alike.entry((&to.name, explain_fault(port))).or_default().push(port));
        }
        let line = |((to, cause), ports): (_, Vec<_>)| {
            format!("{} cannot reach {to} on {}: {cause}", from.name, describe_ports(&ports))
        };
        lines.extend(alike.into_iter().map(line));
        if !from.has_answered {
            lines.push(format!(
                "{} is down or cannot be asked, so its own connections were not tested",
                from.name
            ));
        }
    }
    lines
}

/// The slowest round trip from one node to another, or the first fault.
fn cell(from: &NodeLinks, to: u32) -> String {
    let ports = || from.ports.iter().filter(|port| port.node == to);
    // A process answers the datagram, so its time says less about the network.
    let slowest = ports().filter(|port| port.kind() != PortKind::Beats).map(|port| port.round_trip_us).max();
    match (ports().find_map(|port| fault_name(port.fault())), slowest) {
        (Some(fault), _) => fault.to_uppercase(),
        (None, Some(us)) => latency(us.into()),
        (None, None) if from.has_answered || from.node == to => "-".to_owned(),
        (None, None) => "?".to_owned(),
    }
}

fn text(reply: &CheckNetworkReply) -> String {
    let nodes = || reply.nodes.iter();
    let columns =
        Vec::from_iter([Text("FROM \\ TO")].into_iter().chain(nodes().map(|node| Number(&node.name))));
    let row = |from: &NodeLinks| {
        [from.name.clone()].into_iter().chain(nodes().map(|to| cell(from, to.node))).collect()
    };
    let ports = || nodes().flat_map(|node| &node.ports);
    let sizes = || ports().map(|port| port.packet_bytes).filter(|bytes| *bytes != 0);
    let problems = problems(reply, |_| true);
    let end = match (sizes().min(), sizes().max()) {
        _ if !problems.is_empty() => {
            format!("{}\nwhat to do: {}", problems.join("\n"), Code::LinkBroken.remedy())
        }
        (Some(least), Some(most)) => {
            let size = if least == most { least.to_string() } else { format!("{least} to {most}") };
            format!("All {} probes passed, with {size} bytes of data in a packet.", ports().count())
        }
        _ => "The cluster has one node, and so no links.".to_owned(),
    };
    format!("{}\n{end}\n", table(&columns, nodes().map(row)))
}
