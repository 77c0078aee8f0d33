//! The reports of all nodes, as one voter has received them. The voter decides from them whether it should lead.
//!
//! A leader that misses a node costs that node its lease. So it resigns if another voter reaches more nodes.
//! A leader whose followers answer too late costs all nodes their leases, and its heartbeats prevent an election. It resigns too.
//! It only falls silent, as if its links were cut, so the argument of `timing` holds unchanged.
//!
//! Invariants
//! - A link counts as failing only while both its ends are known to run. A dead node has no broken links.
//! - A voter that abstains stands again if no other one is elected.
//! - A voter that misses a leader which answers beats does not stand. It would succeed that leader, with the same broken link.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{Incarnation, NodeId};
use xsan_formats::mutation::Mutation;

use super::{Link, Plane, Report};
use crate::lease::Beat;
use crate::state::ClusterState;
use crate::time::BootTime;
use crate::timing::{
    ABSTAIN_FOR, BEAT_INTERVAL, CUT_OFF_MAX, HOST_HEARD, LEADERLESS_MAX, LINK_STEADY_AFTER, OUTDONE_MAX,
    RaftTiming, UNANSWERED_MAX,
};

#[derive(Clone, Debug)]
struct Contact {
    heard: BootTime,
    /// Since when the beats have arrived without a gap.
    beats_since: BootTime,
    /// Since when they have also named this data process.
    serves_since: Option<(Incarnation, BootTime)>,
    /// `Beat::heard`. It changes with each answer of a leader.
    answered: BootTime,
    report: Report,
}

/// The place of a voter in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It leads with a quorum. `is_cut_off`: it exchanges beats and grants with no majority of the voters.
    Leads {
        is_cut_off: bool,
    },
    /// It believes that it leads, but no quorum answers.
    LeadsAlone,
    Follows,
    /// No leader reaches it.
    Waits,
}

/// The part that a voter should take in elections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    Stands,
    Abstains,
    /// It sends no message of Raft, so that the others elect a new leader.
    Resigns,
}

#[derive(Clone, Debug)]
pub struct Contacts {
    own: NodeId,
    resign_wait: Duration,
    nodes: BTreeMap<NodeId, Contact>,
    first_beat: Option<BootTime>,
    outdone_since: Option<BootTime>,
    cut_off_since: Option<BootTime>,
    waits_since: Option<BootTime>,
    leaderless_since: Option<BootTime>,
    /// When a beat last showed that some leader answers.
    led: BootTime,
    resigned: Option<BootTime>,
    /// The time that this leader has lately spent without a quorum, and when that was last counted.
    unanswered: (Duration, BootTime),
}

impl Contacts {
    pub fn new(own: NodeId, timing: RaftTiming) -> Self {
        Self {
            own,
            resign_wait: timing.resign_wait(),
            nodes: BTreeMap::new(),
            first_beat: None,
            outdone_since: None,
            cut_off_since: None,
            waits_since: None,
            leaderless_since: None,
            led: BootTime(0),
            resigned: None,
            unanswered: (Duration::ZERO, BootTime(0)),
        }
    }

    pub const fn own(&self) -> NodeId {
        self.own
    }

    /// Takes a beat. Without a report, the last one stays.
    pub fn on_beat(&mut self, now: BootTime, beat: &Beat, report: Option<Report>) {
        let new = || Contact {
            heard: now,
            beats_since: now,
            serves_since: None,
            answered: beat.heard,
            report: Report::default(),
        };
        self.first_beat.get_or_insert(now);
        let contact = self.nodes.entry(beat.node).or_insert_with(new);
        if now.since(contact.heard) >= HOST_HEARD {
            *contact = new();
        }
        contact.heard = now;
        if std::mem::replace(&mut contact.answered, beat.heard) < beat.heard {
            self.led = now;
        }
        let since = |run| contact.serves_since.filter(|(known, _)| *known == run).unwrap_or((run, now));
        contact.serves_since = beat.incarnation.map(since);
        if let Some(report) = report {
            contact.report = report;
        }
    }

    fn heard(&self, now: BootTime, node: NodeId) -> Option<&Contact> {
        self.nodes.get(&node).filter(|contact| now.since(contact.heard) < HOST_HEARD)
    }

    /// Whether this voter has heard a node since its own start, or has waited for it for `wait`.
    pub fn has_known(&self, now: BootTime, node: NodeId, wait: Duration) -> bool {
        self.nodes.contains_key(&node) || self.first_beat.is_some_and(|first| now.since(first) >= wait)
    }

    /// The present report of a node.
    pub fn report(&self, now: BootTime, node: NodeId) -> Option<&Report> {
        self.heard(now, node).map(|contact| &contact.report)
    }

    /// Whether both ends of a link have run for so long that reports about it cannot stem from an outage.
    pub fn is_observed(&self, now: BootTime, link: Link) -> bool {
        [link.from, link.to].into_iter().all(|node| {
            let since = self.heard(now, node).and_then(|contact| match link.plane {
                Plane::Data => contact.serves_since.map(|(_, since)| since),
                Plane::Control | Plane::Meta => Some(contact.beats_since),
            });
            since.is_some_and(|since| now.since(since) >= LINK_STEADY_AFTER)
        })
    }

    /// The links that are broken now.
    pub fn failing(&self, now: BootTime, state: &ClusterState) -> BTreeSet<Link> {
        let mut links = BTreeSet::new();
        for (&from, contact) in &self.nodes {
            for &(plane, to) in &contact.report.broken {
                links.insert(Link { from, to, plane });
                links.extend(contact.report.large.contains(&to).then_some(Link {
                    from: to,
                    to: from,
                    plane,
                }));
            }
        }
        let is_known = |node| state.map().nodes.contains_key(&node);
        links.retain(|link| is_known(link.from) && is_known(link.to) && self.is_observed(now, *link));
        links
    }

    /// The nodes whose control port some node misses. All voters probe them at once, and so compare like with like.
    pub fn accused(&self, now: BootTime) -> BTreeSet<NodeId> {
        let broken = self.nodes.keys().filter_map(|node| self.report(now, *node)).flat_map(|one| &one.broken);
        broken.filter(|(plane, _)| *plane == Plane::Control).map(|(_, node)| *node).collect()
    }

    /// The number of nodes that this voter could lead over trusted links. 0: they include no majority of the voters.
    pub fn reach(&self, now: BootTime, state: &ClusterState) -> u32 {
        let reaches = |from, to| {
            self.report(now, from).is_some_and(|report| !report.broken.contains(&(Plane::Control, to)))
                && state.distrust().trusts(Plane::Control, from, to)
        };
        let (mut nodes, mut voters, mut reached_voters) = (0, 0, 0);
        for node in state.map().nodes.values() {
            let is_reached = reaches(self.own, node.id) && reaches(node.id, self.own);
            nodes += u32::from(is_reached);
            voters += u32::from(node.voter);
            reached_voters += u32::from(node.voter && is_reached);
        }
        if 2 * reached_voters > voters { nodes } else { 0 }
    }

    fn best_other_reach(&self, now: BootTime, state: &ClusterState) -> u32 {
        let others = state.map().nodes.values().filter(|node| node.voter && node.id != self.own);
        let best = others.filter_map(|node| self.report(now, node.id)).map(|report| report.reach).max();
        best.filter(|_| !Mutation::LeaderStays.is_on()).unwrap_or(0)
    }

    fn is_outdone(&self, now: BootTime, state: &ClusterState) -> bool {
        self.best_other_reach(now, state) > self.reach(now, state)
    }

    /// Whether another voter reaches more nodes than this one even hears. That needs no probes, so it is known sooner.
    fn misses_beats(&self, now: BootTime, state: &ClusterState) -> bool {
        let heard = state.map().nodes.keys().filter(|node| self.heard(now, **node).is_some());
        self.best_other_reach(now, state) as usize > heard.count()
    }

    /// Whether this leader often lacks a quorum, although the other voters that it hears could form one.
    ///
    /// Occasional answers keep no lease alive. So time with a quorum takes back only a quarter of its length.
    fn is_unanswered(&mut self, now: BootTime, state: &ClusterState, role: Role) -> bool {
        let voters = || state.map().nodes.values().filter(|node| node.voter);
        let others = voters().filter(|node| node.id != self.own && self.heard(now, node.id).is_some());
        let has_successors = 2 * others.count() > voters().count();
        let (time, counted) = self.unanswered;
        // A pause of this process says nothing about its links.
        let step = now.since(counted).min(BEAT_INTERVAL);
        let time = match role {
            Role::LeadsAlone if has_successors => UNANSWERED_MAX.min(time + step),
            Role::Leads { .. } | Role::LeadsAlone => time.saturating_sub(step / 4),
            Role::Follows | Role::Waits => Duration::ZERO,
        };
        self.unanswered = (time, now);
        time == UNANSWERED_MAX
    }

    fn may_resign(&self, now: BootTime) -> bool {
        self.resigned.is_none_or(|resigned| now.since(resigned) >= ABSTAIN_FOR)
    }

    /// Whether this leader is about to resign. The broken links are probably its own.
    pub fn expects_successor(&self, now: BootTime, state: &ClusterState) -> bool {
        self.may_resign(now) && self.is_outdone(now, state)
    }

    /// Decides the standing of this node. The caller calls this several times a second.
    pub fn standing(&mut self, now: BootTime, state: &ClusterState, role: Role) -> Standing {
        if state.feature_level() < FeatureLevel::GUARDS {
            return Standing::Stands;
        }
        let is_outdone = self.is_outdone(now, state);
        let is_cut_off = match role {
            Role::Leads { is_cut_off } => {
                is_cut_off || self.misses_beats(now, state) || is_outdone && self.reach(now, state) == 0
            }
            _ => false,
        };
        let lasts = |since: &mut Option<BootTime>, holds: bool, limit| {
            *since = holds.then(|| since.unwrap_or(now));
            since.is_some_and(|since| now.since(since) >= limit)
        };
        let is_worse = lasts(&mut self.outdone_since, is_outdone, OUTDONE_MAX)
            | lasts(&mut self.cut_off_since, is_cut_off, CUT_OFF_MAX);
        // A voter that has only resigned for an earlier fault comes first.
        let wait_max = if is_worse { 2 * LEADERLESS_MAX } else { LEADERLESS_MAX };
        // Beats report the last answers of a dead leader late. Those must not delay the election.
        let is_left_out = lasts(&mut self.waits_since, role == Role::Waits, Duration::ZERO)
            && self.waits_since.is_some_and(|since| self.led.since(since) >= 2 * BEAT_INTERVAL)
            && now.since(self.led) < LEADERLESS_MAX;
        let is_needed = lasts(&mut self.leaderless_since, role == Role::Waits && !is_left_out, wait_max);
        let is_unfit = self.is_unanswered(now, state, role) || matches!(role, Role::Leads { .. }) && is_worse;
        if is_unfit && self.may_resign(now) {
            self.resigned = Some(now);
        }
        let is_resigning = self.resigned.is_some_and(|resigned| now.since(resigned) < self.resign_wait);
        match role {
            Role::Leads { .. } | Role::LeadsAlone if is_resigning => Standing::Resigns,
            _ if !is_needed && (is_worse || is_left_out || !self.may_resign(now)) => Standing::Abstains,
            _ => Standing::Stands,
        }
    }
}
