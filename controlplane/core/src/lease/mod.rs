//! The leases that the Raft leader has granted: which node has one, until when, and which nodes cannot serve.
//!
//! Part of `leader::Term`. The side of the nodes is in `holder`.
//! Each term of leadership has a new table. Knows no socket and reads no clock.
//!
//! Invariants
//! - A node is `Gone` only if no lease of its present incarnation can still be valid on any clock.
//! - A node is also `Gone` if its own host reported the death of that incarnation.
//! - A node gets no lease while a decision that treats it as `Gone` is being committed: see `hold`.
//!
//! Source: see `timing`.

pub mod holder;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{Incarnation, MapVersion, NodeId};
use xsan_formats::mutation::Mutation;

use crate::state::ClusterState;
use crate::time::BootTime;
use crate::timing::{DEAF_AFTER, HOST_HEARD, HOST_SILENT, LEASE, LEASE_SLACK, MAP_LAG_MAX, MAP_WAIT_MAX};

/// The content of a beat: the state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Beat {
    pub node: NodeId,
    /// Incarnation of the data process that is linked and answers.
    /// `None` if there is none: the node requests no lease.
    pub incarnation: Option<Incarnation>,
    /// The last incarnation that the host knows to be dead.
    pub stopped: Option<Incarnation>,
    /// Send time on the sender's clock. The grant returns it.
    pub sent: BootTime,
    /// The map that every shard of the data process acts on.
    pub map_version: MapVersion,
    /// Send time of the newest beat that was answered, on the sender's clock.
    /// 0 if the sender runs a release that does not report it.
    pub heard: BootTime,
}

/// The leader's answer to a beat: a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    pub node: NodeId,
    pub incarnation: Incarnation,
    /// Send time of the beat, on the clock of the node that sent it.
    pub sent: BootTime,
    pub length: Duration,
    /// The lease counts once the data process acts on this map.
    pub map_version: MapVersion,
}

impl Grant {
    /// Builds the answer to `beat`. `map_version` is the version of the applied state of the leader.
    pub const fn answer(
        beat: &Beat,
        incarnation: Incarnation,
        length: Duration,
        map_version: MapVersion,
    ) -> Self {
        Self { node: beat.node, incarnation, sent: beat.sent, length, map_version }
    }
}

/// Whether a node's data process may be serving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// The data process has a lease from this leader.
    Up,
    /// This leader has no beat of it yet. It may have a lease from an earlier leader.
    Assumed,
    /// The data process surely does not serve.
    Gone,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    incarnation: Option<Incarnation>,
    /// End of the newest lease on the clock of the leader, including slack.
    until: BootTime,
    confirmed: MapVersion,
    stopped: Option<Incarnation>,
    /// Arrival of the newest beat.
    heard: BootTime,
    /// `Beat::heard` of the newest beat. A change shows that an answer has reached the node.
    answer_heard: BootTime,
    /// Time of the oldest grant that no beat has confirmed as received.
    unheard_since: Option<BootTime>,
    /// A map that the data process has not confirmed, and since when this leader waits for that.
    awaited: Option<(MapVersion, BootTime)>,
}

impl Entry {
    fn is_deaf(&self, now: BootTime) -> bool {
        self.unheard_since.is_some_and(|since| now.since(since) >= DEAF_AFTER)
    }
}

#[derive(Clone, Debug)]
pub struct LeaseTable {
    /// Leases of an earlier leader may be valid until this time.
    grace_until: BootTime,
    /// When this leader last could not grant any lease.
    lacked_quorum: BootTime,
    nodes: BTreeMap<NodeId, Entry>,
    held: BTreeSet<NodeId>,
    aside: BTreeSet<NodeId>,
}

impl LeaseTable {
    /// Creates the table of a leader that was elected at `since`.
    pub fn new(since: BootTime, grace: Duration) -> Self {
        Self {
            grace_until: since + grace,
            lacked_quorum: since,
            nodes: BTreeMap::new(),
            held: BTreeSet::new(),
            aside: BTreeSet::new(),
        }
    }

    /// Takes a beat. Returns the length of the lease to answer with, or `None` for no answer.
    ///
    /// A node whose beats arrive but that receives no answers is deaf, and gets no lease.
    /// Otherwise its groups would stand still for as long as it is deaf.
    /// It gets answers of length zero, which show when it can receive again.
    /// The same holds for a node that receives no maps: see `await_map`. It also holds for the nodes of `set_aside`.
    ///
    /// - `registered`: the incarnation of the node's data process in the cluster state.
    /// - `may_grant`: whether this leader may grant leases, see `Leadership::may_grant`.
    pub fn on_beat(
        &mut self,
        now: BootTime,
        beat: &Beat,
        registered: Option<Incarnation>,
        may_grant: bool,
    ) -> Option<Duration> {
        let fresh = Entry {
            incarnation: None,
            until: BootTime(0),
            confirmed: MapVersion(0),
            stopped: None,
            heard: now,
            answer_heard: beat.heard,
            unheard_since: None,
            awaited: None,
        };
        if !may_grant {
            self.lacked_quorum = now;
        }
        let entry = self.nodes.entry(beat.node).or_insert(fresh);
        // Any change counts, not only a later time: the clock of a host starts again at its boot.
        // A node that was silent for a while need not be deaf.
        let hears = beat.heard != entry.answer_heard || now.since(entry.heard) >= DEAF_AFTER;
        if hears || beat.heard == BootTime(0) || beat.incarnation.is_none() {
            (entry.answer_heard, entry.unheard_since) = (beat.heard, None);
        }
        entry.heard = now;
        entry.stopped = beat.stopped.or(entry.stopped);
        let incarnation = beat.incarnation.filter(|incarnation| Some(*incarnation) == registered)?;
        if entry.incarnation != Some(incarnation) {
            // The earlier incarnation has ended: a data process locks its directory until it ends.
            entry.incarnation = Some(incarnation);
            (entry.confirmed, entry.awaited) = (MapVersion(0), None);
        }
        // The network may reorder beats.
        entry.confirmed = entry.confirmed.max(beat.map_version);
        entry.awaited.take_if(|(version, _)| *version <= entry.confirmed);
        let held = self.held.contains(&beat.node) && !Mutation::LeaseGrantedMeanwhile.is_on();
        if !may_grant || entry.stopped == Some(incarnation) || held {
            return None;
        }
        entry.unheard_since.get_or_insert(now);
        let lacks_map = entry.awaited.is_some_and(|(_, since)| now.since(since) >= MAP_WAIT_MAX);
        if entry.is_deaf(now)
            || self.aside.contains(&beat.node)
            || lacks_map && !Mutation::LeaseWithoutMaps.is_on()
        {
            return Some(Duration::ZERO);
        }
        let length = if Mutation::DeadBeforeLeaseEnds.is_on() { LEASE / 2 } else { LEASE + LEASE_SLACK };
        entry.until = entry.until.max(now + length);
        Some(LEASE)
    }

    /// Notes that a node's leases count only from this map on. Without it, the node gets none after `MAP_WAIT_MAX`.
    pub fn await_map(&mut self, now: BootTime, node: NodeId, version: MapVersion) {
        if let Some(entry) = self.nodes.get_mut(&node).filter(|entry| entry.confirmed < version) {
            entry.awaited.get_or_insert((version, now));
        }
    }

    /// Whether a node with a lease has not confirmed a map for `MAP_LAG_MAX`.
    pub fn has_lagging_node(&self, now: BootTime) -> bool {
        let lags = |entry: &Entry| entry.awaited.is_some_and(|(_, since)| now.since(since) >= MAP_LAG_MAX);
        self.nodes
            .values()
            .any(|entry| now < entry.until && entry.stopped != entry.incarnation && lags(entry))
    }

    /// Whether beats and grants pass between this leader and at most half of the voters.
    /// Raft has a quorum all the same, so the fault is probably on the leader's side.
    pub fn is_cut_off(&self, now: BootTime, state: &ClusterState) -> bool {
        let voters = || state.map().nodes.values().filter(|node| node.voter);
        let is_in_touch = |entry: &&Entry| now.since(entry.heard) < HOST_HEARD && !entry.is_deaf(now);
        let in_touch = voters().filter_map(|node| self.nodes.get(&node.id)).filter(is_in_touch).count();
        state.feature_level() >= FeatureLevel::GUARDS
            && voters().count() > 1
            && 2 * in_touch <= voters().count()
    }

    /// The earliest time since which a node has had no lease, although this leader could grant them.
    pub fn unleased_since(&self, node: NodeId) -> BootTime {
        let until = self.nodes.get(&node).map_or(BootTime(0), |entry| entry.until);
        until.max(self.grace_until).max(self.lacked_quorum)
    }

    /// Whether a node that was heard has had no lease for `HOST_SILENT`, although this leader could grant them.
    pub fn has_lapsed(&self, now: BootTime, node: NodeId) -> bool {
        self.nodes.contains_key(&node) && now.since(self.unleased_since(node)) >= HOST_SILENT
    }

    pub fn health(&self, now: BootTime, node: NodeId, registered: Option<Incarnation>) -> Health {
        let Some(registered) = registered else { return Health::Gone };
        let entry = self.nodes.get(&node);
        if entry.is_some_and(|entry| entry.stopped == Some(registered)) {
            return Health::Gone;
        }
        if entry.is_some_and(|entry| entry.incarnation == Some(registered) && now < entry.until) {
            return Health::Up;
        }
        if now < self.grace_until && !Mutation::LeasesOfOldLeaderIgnored.is_on() {
            Health::Assumed
        } else {
            Health::Gone
        }
    }

    /// Whether the replicas on `node` may be serving. A process that opens its stores has a lease, but no replicas.
    pub fn replica_health(&self, now: BootTime, node: NodeId, state: &ClusterState) -> Health {
        if state.opens_stores(node) { Health::Gone } else { self.health(now, node, state.registered(node)) }
    }

    /// Arrival of the newest beat of the control process of `node`, if this leader has one.
    pub fn heard(&self, node: NodeId) -> Option<BootTime> {
        self.nodes.get(&node).map(|entry| entry.heard)
    }

    /// The newest map that the data process `incarnation` of `node` has confirmed to act on.
    pub fn confirmed(&self, node: NodeId, incarnation: Incarnation) -> MapVersion {
        let entry = self.nodes.get(&node).filter(|entry| entry.incarnation == Some(incarnation));
        entry.map_or(MapVersion(0), |entry| entry.confirmed)
    }

    /// Grants no lease to `nodes` until `release`.
    ///
    /// This race is the reason:
    /// 1. The lease of node A ends.
    /// 2. The leader proposes to move the groups of A to other nodes.
    /// 3. A beat of A arrives, and A gets a new lease.
    /// 4. The proposal commits, and node B serves the groups.
    /// 5. A still answers reads, with a valid lease and the old map.
    pub fn hold(&mut self, nodes: BTreeSet<NodeId>) {
        self.held = nodes;
    }

    /// The nodes of the last `hold`.
    pub const fn held(&self) -> &BTreeSet<NodeId> {
        &self.held
    }

    /// Lets the leases of these nodes run out, until the next call. `placement::rooms` has the reason.
    pub fn set_aside(&mut self, nodes: BTreeSet<NodeId>) {
        self.aside = nodes;
    }

    pub const fn aside(&self) -> &BTreeSet<NodeId> {
        &self.aside
    }

    /// Ends `hold`, once the proposal is applied.
    /// Later grants carry a map version that includes it.
    pub fn release(&mut self) {
        self.held.clear();
    }
}

#[cfg(test)]
mod tests;
