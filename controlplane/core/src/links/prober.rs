//! Chooses the ports that a node probes, and judges them by the outcomes.
//!
//! The control process and the simulator send the probes. Reads no clock.
//!
//! Invariants
//! - Only lost packets make a port broken. A slow process, a full queue or a slow disk never does.
//! - Time counts in probes, so a prober that did not run accuses no port.
//! - A new run of a process starts trusted.
//! - The idle traffic of a node is bounded, whatever the number of nodes and shards.
//! - Only a node that exchanges no data with others, and knows of no broken link, probes rarely.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{GroupId, NodeId};
use xsan_formats::map::Node;
use xsan_formats::proto::{LinkFault, PortKind};

use super::{Plane, Report};
use crate::state::ClusterState;
use crate::time::BootTime;
use crate::timing::{LINK_BAD_AFTER, PROBE_CALM_AFTER, PROBE_CALM_INTERVAL, PROBE_IDLE_INTERVAL, PROBE_TICK};

/// Idle peers that one tick probes: eight a second.
const IDLE_PEERS_PER_TICK: usize = 2;
/// The shards of one peer that a tick probes. The peer's other shards follow in later rounds.
const SHARDS_PER_PEER: usize = 5;
/// A port is broken after this many probes in a row without an answer. Some of them still wait.
const UNANSWERED_MAX: u32 = (LINK_BAD_AFTER.as_millis() / PROBE_TICK.as_millis()) as u32 + 1;
const FAILURES_MIN: u32 = 4;
/// A port is lossy from when half of these last probes have lost packets, until a sixth have.
/// A probe has five packets, so that takes a loss of about 12 %. Congestion loses far less.
const HISTORY: u32 = 24;
/// After a loss, this many probes follow at the fast rate.
const WATCHED: u32 = 6;

/// One port of one run of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    pub node: NodeId,
    pub kind: PortKind,
    pub port: u16,
    run: u64,
}

impl Target {
    /// All ports of a node that other nodes use.
    pub fn all_of(state: &ClusterState, node: &Node) -> Vec<Self> {
        let target = |kind, port, run| Self { node: node.id, kind, port, run };
        let mut targets =
            Vec::from([PortKind::Control, PortKind::Beats].map(|kind| target(kind, node.control_port, 0)));
        for data in node.data.iter() {
            targets.extend(
                data.shard_ports.iter().map(|port| target(PortKind::Data, *port, data.incarnation.0)),
            );
        }
        targets.extend(state.catalog().process(node.id.0).and_then(|process| {
            Some(target(PortKind::Meta, process.address.rsplit_once(':')?.1.parse().ok()?, process.run))
        }));
        targets
    }

    /// The port of the shard that has the node's replica of a group.
    pub fn of_member(state: &ClusterState, group: GroupId, node: NodeId) -> Option<Self> {
        let (store, host) =
            (state.map().groups.get(&group)?.member(node)?.store, state.map().nodes.get(&node)?);
        let data = host.data.as_ref()?;
        let port = *data.shard_ports.get(usize::from(host.shard_of(store)?.0))?;
        Some(Self { node, kind: PortKind::Data, port, run: data.incarnation.0 })
    }

    pub const fn plane(&self) -> Plane {
        match self.kind {
            PortKind::Control | PortKind::Beats => Plane::Control,
            PortKind::Data => Plane::Data,
            PortKind::Meta => Plane::Meta,
        }
    }
}

/// The result of one probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    /// It passed, but the kernel had to send a packet again.
    Retransmitted,
    Failed(LinkFault),
}

#[derive(Debug, Default)]
struct Port {
    /// The start of the newest probe, and of the newest one that passed.
    probed: Option<BootTime>,
    passed: Option<BootTime>,
    /// Probes that began after the one that passed, and how many of them have failed.
    unanswered: u32,
    failures: u32,
    fault: LinkFault,
    /// One bit for each of the last probes, set if it lost packets. The newest is the lowest.
    losses: u32,
    /// Earlier probes belong to an outage that has ended.
    losses_from: BootTime,
    is_lossy: bool,
    /// Another part of the node has asked for a probe.
    is_suspect: bool,
}

impl Port {
    const fn is_cut(&self) -> bool {
        self.unanswered >= UNANSWERED_MAX && self.failures >= FAILURES_MIN
    }

    /// A probe that the caller has added counts only when it fails.
    const fn is_unanswered(&self) -> bool {
        self.unanswered > 0 || self.failures > 0
    }

    fn verdict(&self) -> Option<LinkFault> {
        if self.is_cut() { Some(self.fault) } else { self.is_lossy.then_some(LinkFault::Lossy) }
    }

    fn is_urgent(&self, now: BootTime) -> bool {
        let age = now.since(self.probed.unwrap_or_default());
        if self.is_cut() {
            return age >= PROBE_IDLE_INTERVAL;
        }
        self.is_suspect || self.is_unanswered() || self.losses.trailing_zeros() < WATCHED || self.is_lossy
    }

    fn on_outcome(&mut self, begun: BootTime, outcome: Outcome, counts_losses: bool) {
        let is_newest = self.passed.is_none_or(|passed| begun > passed);
        match outcome {
            Outcome::Passed | Outcome::Retransmitted if is_newest => {
                if self.is_cut() {
                    (self.losses, self.losses_from) = (0, begun);
                }
                (self.passed, self.unanswered, self.failures) = (Some(begun), 0, 0);
            }
            Outcome::Failed(fault) if is_newest => {
                // One small packet that is lost too rules the MTU out.
                if self.failures == 0 || fault != LinkFault::Large || self.is_cut() {
                    self.fault = fault;
                }
                self.failures += 1;
            }
            _ => {}
        }
        if counts_losses && begun >= self.losses_from {
            let has_lost = matches!(
                outcome,
                Outcome::Retransmitted | Outcome::Failed(LinkFault::Silent | LinkFault::Large)
            );
            self.losses = (self.losses << 1 | u32::from(has_lost)) & ((1 << HISTORY) - 1);
        }
        let lost = self.losses.count_ones();
        self.is_lossy = if self.is_lossy { lost > HISTORY / 6 } else { lost >= HISTORY / 2 };
    }
}

/// The view of one node on the ports of all others.
#[derive(Debug, Default)]
pub struct Prober {
    ports: BTreeMap<Target, Port>,
    /// When each peer last had its idle round.
    rounds: BTreeMap<NodeId, BootTime>,
    is_unused: bool,
    /// When a port was last new or in doubt, or a link was distrusted.
    doubted: BootTime,
}

impl Prober {
    /// Sets whether the data process has no connection to another node.
    pub const fn set_unused(&mut self, is_unused: bool) {
        self.is_unused = is_unused;
    }

    /// The interval of the probes to a peer that is not in doubt.
    fn idle_interval(&mut self, now: BootTime, state: &ClusterState) -> Duration {
        let is_in_doubt =
            |port: &Port| port.passed.is_none() || port.failures > 0 || port.is_lossy || port.is_suspect;
        if self.ports.is_empty() || self.ports.values().any(is_in_doubt) || !state.distrust().is_empty() {
            self.doubted = now;
        }
        if self.is_unused && now.since(self.doubted) >= PROBE_CALM_AFTER {
            PROBE_CALM_INTERVAL
        } else {
            PROBE_IDLE_INTERVAL
        }
    }

    /// Returns the ports to probe now. The caller calls this every `PROBE_TICK`, and reports each outcome.
    pub fn due(&mut self, now: BootTime, state: &ClusterState, own: NodeId) -> Vec<Target> {
        if state.feature_level() < FeatureLevel::GUARDS {
            return Vec::new();
        }
        let interval = self.idle_interval(now, state);
        let peers =
            || state.map().nodes.values().filter(|node| node.id != own && !state.nodes().is_fenced(node.id));
        let last = |node: &Node| self.rounds.get(&node.id).copied();
        let mut idle = Vec::from_iter(peers().map(|node| (last(node), node.id)));
        idle.retain(|(last, _)| last.is_none_or(|last| now.since(last) + PROBE_TICK / 2 >= interval));
        idle.sort_unstable();
        idle.truncate(IDLE_PEERS_PER_TICK);
        self.rounds.retain(|node, _| state.map().nodes.contains_key(node));
        self.rounds.extend(idle.iter().map(|(_, node)| (*node, now)));
        let (mut before, mut due) = (std::mem::take(&mut self.ports), Vec::new());
        for node in peers() {
            let known = |target| (target, before.remove(&target).unwrap_or_default());
            let mut ports = Vec::from_iter(Target::all_of(state, node).into_iter().map(known));
            // The same ports in doubt come first at each tick, so that their verdict takes no longer.
            let rank = |port: &Port| match port.is_urgent(now) {
                true if port.is_unanswered() => (0, None),
                is_urgent => (1 + u8::from(!is_urgent), port.probed),
            };
            ports.sort_by_key(|(_, port)| rank(port));
            let has_round = idle.iter().any(|(_, idle)| *idle == node.id);
            // Further shards of a node that is down would only cost sockets.
            let is_lost =
                ports.iter().any(|(target, port)| target.kind == PortKind::Data && port.failures > 0);
            let mut shards = 0..SHARDS_PER_PEER;
            let counts = |(target, port): &&mut (Target, Port)| {
                let is_needed = !is_lost || port.is_unanswered() || port.losses != 0;
                target.kind != PortKind::Data || is_needed && shards.next().is_some()
            };
            for (target, port) in ports.iter_mut().filter(counts) {
                if port.is_urgent(now) || has_round && !port.is_cut() {
                    (port.probed, port.is_suspect) = (Some(now), false);
                    port.unanswered = port.unanswered.saturating_add(1);
                    due.push(*target);
                }
            }
            self.ports.extend(ports);
        }
        due
    }

    /// Takes the outcome of the probe that `due` returned at `begun`, or that the caller added.
    pub fn on_outcome(&mut self, target: Target, begun: BootTime, outcome: Outcome) {
        if let Some(port) = self.ports.get_mut(&target) {
            // A process answers datagrams, not the kernel. So a late answer proves no loss.
            port.on_outcome(begun, outcome, target.kind != PortKind::Beats);
        }
    }

    /// Lets the next tick probe some ports of a node.
    pub fn suspect(&mut self, node: NodeId, is_meant: impl Fn(&Target) -> bool) {
        let first = Target { node, kind: PortKind::Control, port: 0, run: 0 };
        let ports = self.ports.range_mut(first..).take_while(|(target, _)| target.node == node);
        ports.filter(|(target, _)| is_meant(target)).for_each(|(_, port)| port.is_suspect = true);
    }

    /// Whether a probe that began at `since` or later has passed, and the port is not lossy.
    pub fn has_passed(&self, target: Target, since: BootTime) -> bool {
        self.ports.get(&target).is_some_and(|port| port.passed >= Some(since) && !port.is_lossy)
    }

    /// The broken ports.
    pub fn broken(&self) -> impl Iterator<Item = (Target, LinkFault)> {
        self.ports.iter().filter_map(|(target, port)| Some((*target, port.verdict()?)))
    }

    /// The report for beats, with only the links.
    pub fn report(&self) -> Report {
        let large = self.broken().filter(|(_, fault)| *fault == LinkFault::Large);
        Report {
            broken: self.broken().map(|(target, _)| (target.plane(), target.node)).collect(),
            large: BTreeSet::from_iter(large.map(|(target, _)| target.node)),
            ..Report::default()
        }
    }
}
