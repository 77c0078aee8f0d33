//! Sends this node's probes to the ports of the other nodes. `xsan_control_core::links` chooses and judges them.
//!
//! The control process probes for the whole node, on connections of its own.
//! A probe on a connection of the data plane would wait behind data, so load would look like a broken link.
//! It would also cost one probe for each pair of shards.

mod tcp;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use futures::future::select_ok;
use futures::{StreamExt, stream};
use prost::Message;
use tokio::net::UdpSocket;
use tokio::sync::{Notify, oneshot};
use tokio::time::{MissedTickBehavior, sleep, timeout};
use xsan_control_core::links::prober::{Outcome, Prober, Target};
use xsan_control_core::links::{Plane, Report};
use xsan_control_core::time::BootTime;
use xsan_control_core::timing::{LINK_BAD_AFTER, PROBE_TICK, PROBE_WAIT};
use xsan_control_raft::addresses::Addresses;
use xsan_control_raft::clock::now;
use xsan_control_raft::handle::RaftHandle;
use xsan_protocol::ids::{GroupId, NodeId};
use xsan_protocol::proto::{self, LinkFault, PortKind, PortState};

use crate::controller::Leader;
use crate::data_process::Link;
use crate::meta_process::Meta;

/// A check gives each port this many probes, so that one lost packet does not condemn it.
const CHECK_TRIES: u32 = 3;
const CHECK_PORTS_AT_ONCE: usize = 256;
/// Longest wait of a proposal for its probe. Its primary repeats it after half a second.
const VERDICT_WAIT: Duration = Duration::from_millis(450);
/// A member whose control process answers no datagram in this time cannot probe back. It probably hangs.
const HANGS_AFTER: Duration = Duration::from_millis(150);

/// The result of one probe.
#[derive(Clone, Copy, Debug)]
struct Measured {
    outcome: Outcome,
    round_trip_us: u32,
    packet_bytes: u32,
}

impl Measured {
    const fn failed(fault: LinkFault) -> Self {
        Self { outcome: Outcome::Failed(fault), round_trip_us: 0, packet_bytes: 0 }
    }
}

/// Clones share their knowledge.
#[derive(Clone)]
pub struct Probes(Arc<Shared>);

struct Shared {
    handle: RaftHandle,
    addresses: Addresses,
    /// The socket of the heartbeats. A node that has stopped must not keep its port.
    socket: Weak<UdpSocket>,
    cluster: u64,
    inner: Mutex<Inner>,
    has_outcome: Notify,
    has_verdict: Notify,
}

#[derive(Default)]
struct Inner {
    prober: Prober,
    /// The datagrams that wait for their answer, by their random number.
    unanswered: HashMap<u64, oneshot::Sender<()>>,
    /// When the last probe of each node arrived as a datagram.
    heard: BTreeMap<NodeId, BootTime>,
    /// The start of the last probe for a proposal, by its node and port.
    urgent: BTreeMap<(NodeId, u16), BootTime>,
}

impl Probes {
    pub fn new(handle: RaftHandle, addresses: Addresses, socket: Weak<UdpSocket>, cluster: u64) -> Self {
        let (inner, has_outcome, has_verdict) = Default::default();
        Self(Arc::new(Shared { handle, addresses, socket, cluster, inner, has_outcome, has_verdict }))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Probes the ports that are due, and those for which requests wait or that other nodes miss. Never returns.
    pub async fn run(self, leader: Arc<Leader>, link: Arc<Link>, meta: Meta) {
        let mut ticks = tokio::time::interval(PROBE_TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut broken_count = 0;
        loop {
            ticks.tick().await;
            let (state, accused) = (self.0.handle.state(), leader.accused(now()));
            let waits = [link.waits(), meta.waits()].concat();
            let is_unused = link.is_without_peers();
            let (begun, mut inner) = (now(), self.lock());
            inner.prober.set_unused(is_unused);
            accused
                .into_iter()
                .for_each(|node| inner.prober.suspect(node, |port| port.plane() == Plane::Control));
            for wait in waits {
                let node = NodeId(wait.node);
                let shard = Target::of_member(&state, GroupId(wait.group), node);
                let is_service = |port: &Target| wait.store != 0 && port.kind == PortKind::Meta;
                inner.prober.suspect(node, |port| Some(*port) == shard || is_service(port));
            }
            for target in inner.prober.due(begun, &state, self.0.handle.node()) {
                self.start(target, begun);
            }
            let before = std::mem::replace(&mut broken_count, inner.prober.broken().count());
            if broken_count > before {
                self.0.has_verdict.notify_one();
            }
        }
    }

    /// Waits until a further port counts as broken. Clients stall until the leader hears of it.
    pub async fn found_broken(&self) {
        self.0.has_verdict.notified().await;
    }

    fn start(&self, target: Target, begun: BootTime) {
        let this = self.clone();
        tokio::spawn(async move {
            if let Some(measured) = this.probe(target).await {
                this.lock().prober.on_outcome(target, begun, measured.outcome);
                this.0.has_outcome.notify_waiters();
            }
        });
    }

    /// Returns `None` if this host is short of sockets or memory, which says nothing about the link.
    async fn probe(&self, target: Target) -> Option<Measured> {
        let (own, node) = (self.0.addresses.of(self.0.handle.node())?, self.0.addresses.of(target.node)?);
        match target.kind {
            PortKind::Beats => Some(self.probe_datagram(target.node, node, false).await),
            PortKind::Control => tcp::probe(own.ip(), node).await,
            PortKind::Data | PortKind::Meta => {
                tcp::probe(own.ip(), SocketAddr::new(node.ip(), target.port)).await
            }
        }
    }

    async fn probe_datagram(&self, node: NodeId, address: SocketAddr, asks_back: bool) -> Measured {
        let (number, (answer, answered)) = (xsan_common::host::random::number(), oneshot::channel());
        self.lock().unanswered.insert(number, answer);
        let probe =
            proto::Probe { from: self.0.handle.node().0, to: node.0, number, is_answer: false, asks_back };
        let sent = Instant::now();
        self.send(probe, address).await;
        let has_answer = timeout(PROBE_WAIT, answered).await.is_ok();
        // Also the senders of probes whose callers no longer wait.
        self.lock().unanswered.retain(|_, answer| !answer.is_closed());
        let round_trip_us = sent.elapsed().as_micros().try_into().unwrap_or(u32::MAX);
        match has_answer {
            true => Measured { outcome: Outcome::Passed, round_trip_us, packet_bytes: 0 },
            false => Measured::failed(LinkFault::Silent),
        }
    }

    async fn send(&self, probe: proto::Probe, address: SocketAddr) {
        let body = Some(proto::heartbeat::Body::Probe(probe));
        let bytes = proto::Heartbeat { cluster: self.0.cluster, body }.encode_to_vec();
        if let Some(socket) = self.0.socket.upgrade()
            && let Err(error) = socket.send_to(&bytes, address).await
        {
            tracing::debug!("the probe to {address} was not sent: {error}");
        }
    }

    /// Takes a probe or its answer from the socket of the heartbeats.
    pub async fn on_datagram(&self, probe: proto::Probe, from: SocketAddr) {
        let (own, sender) = (self.0.handle.node(), NodeId(probe.from));
        if probe.to != own.0 || self.0.addresses.of(sender).is_none() {
            return;
        }
        let answer = proto::Probe { from: own.0, to: sender.0, is_answer: true, ..probe };
        if probe.is_answer {
            if let Some(waiter) = self.lock().unanswered.remove(&probe.number) {
                // The probe may have run out of time.
                let _ = waiter.send(());
            }
        } else if probe.asks_back {
            let (this, state) = (self.clone(), self.0.handle.state());
            let ports = state.map().nodes.get(&sender).map(|node| Target::all_of(&state, node));
            let Some(shard) = ports.into_iter().flatten().find(|port| port.kind == PortKind::Data) else {
                return;
            };
            tokio::spawn(async move {
                if this.passes(shard).await {
                    this.send(answer, from).await;
                }
            });
        } else {
            self.lock().heard.insert(sender, now());
            self.send(answer, from).await;
        }
    }

    /// Whether the links to these members work now, in both directions. The demotion of a member waits for this.
    ///
    /// Each port is probed once. A datagram for each of thousands of groups would displace the beats.
    pub async fn answers(&self, members: &[(GroupId, NodeId)]) -> Vec<bool> {
        let state = self.0.handle.state();
        let targets =
            Vec::from_iter(members.iter().map(|&(group, member)| Target::of_member(&state, group, member)));
        let probe = async |target: Target| {
            let (passes, passes_back) = tokio::join!(self.passes(target), self.passes_back(target.node));
            (passes && passes_back).then_some(target)
        };
        let ports = BTreeSet::from_iter(targets.iter().flatten().copied());
        let passed = futures::future::join_all(ports.into_iter().map(probe)).await;
        targets.iter().map(|target| target.is_some() && passed.contains(target)).collect()
    }

    /// A probe carries large packets only one way. If those of the member are lost, its answers wait behind them.
    async fn passes_back(&self, member: NodeId) -> bool {
        let Some(address) = self.0.addresses.of(member) else { return false };
        let is_answered = async |asks_back, wait| {
            let answer = timeout(wait, self.probe_datagram(member, address, asks_back)).await;
            answer.is_ok_and(|measured| measured.outcome == Outcome::Passed)
        };
        tokio::select! {
            has_passed = is_answered(true, VERDICT_WAIT) => has_passed,
            false = is_answered(false, HANGS_AFTER) => true,
        }
    }

    /// Whether a probe of this port passes now. Callers at the same time share one probe.
    async fn passes(&self, target: Target) -> bool {
        let asked = now();
        // A primary proposes a demotion after a longer silence than this.
        let since = BootTime(asked.0.saturating_sub(PROBE_TICK.as_nanos() as u64));
        let has_passed = || self.lock().prober.has_passed(target, since);
        let key = (target.node, target.port);
        if !has_passed() && self.lock().urgent.get(&key).is_none_or(|last| *last < since) {
            self.lock().urgent.insert(key, asked);
            self.start(target, asked);
        }
        let passes = async {
            loop {
                let outcome = self.0.has_outcome.notified();
                if has_passed() {
                    return;
                }
                outcome.await;
            }
        };
        timeout(VERDICT_WAIT, passes).await.is_ok()
    }

    /// The report for beats, with only the links.
    pub fn report(&self) -> Report {
        self.lock().prober.report()
    }

    /// The ports of other nodes that this one misses.
    pub fn broken_ports(&self) -> Vec<PortState> {
        let broken = Vec::from_iter(self.lock().prober.broken());
        broken.into_iter().map(|(target, fault)| self.describe(target, Measured::failed(fault))).collect()
    }

    fn describe(
        &self,
        target: Target,
        Measured { outcome, round_trip_us, packet_bytes }: Measured,
    ) -> PortState {
        let fault = if let Outcome::Failed(fault) = outcome { fault } else { LinkFault::None };
        let heard = self.lock().heard.get(&target.node).copied();
        PortState {
            node: target.node.0,
            kind: target.kind.into(),
            port: target.port.into(),
            fault: fault.into(),
            is_heard: heard.is_some_and(|heard| now().since(heard) < LINK_BAD_AFTER),
            round_trip_us,
            packet_bytes,
        }
    }

    /// Probes all ports of the other nodes now, or only those of one node.
    pub async fn check(&self, only: Option<NodeId>) -> Vec<PortState> {
        let (state, own) = (self.0.handle.state(), self.0.handle.node());
        let nodes =
            state.map().nodes.values().filter(|node| node.id != own && only.is_none_or(|id| id == node.id));
        let targets = Vec::from_iter(nodes.flat_map(|node| Target::all_of(&state, node)));
        let checks = stream::iter(targets).map(|target| self.check_port(target));
        checks.buffered(CHECK_PORTS_AT_ONCE).filter_map(std::future::ready).collect().await
    }

    async fn check_port(&self, target: Target) -> Option<PortState> {
        let attempt = async |index: u32| {
            sleep(PROBE_TICK * index).await;
            match self.probe(target).await {
                Some(measured) if !matches!(measured.outcome, Outcome::Failed(_)) => Ok(measured),
                failed => Err(failed),
            }
        };
        let mut measured = match select_ok((0..CHECK_TRIES).map(|index| Box::pin(attempt(index)))).await {
            Ok((measured, _)) => measured,
            Err(failed) => failed?,
        };
        // A few probes cannot show a rate of loss, but the regular ones do.
        if self.lock().prober.broken().any(|broken| broken == (target, LinkFault::Lossy)) {
            measured.outcome = Outcome::Failed(LinkFault::Lossy);
        }
        Some(self.describe(target, measured))
    }
}
