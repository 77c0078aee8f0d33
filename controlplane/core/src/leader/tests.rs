//! Decisions beside beats, and decisions that change thousands of groups.
//!
//! Regression: a leader planned under the lock that beats need, and changed 6,000 groups in one decision.
//! On a busy host the nodes then missed their leases, which caused further changes, without an end.

use super::*;
use crate::placement::planner::PLAN_CHANGES_MAX;
use crate::sample;
use crate::state::command::NewVolume;
use crate::timing::{BEAT_INTERVAL, MAP_LAG_MAX, RaftTiming};

const NODES: u32 = 5;
const LOST: NodeId = NodeId(5);

struct Leading {
    state: ClusterState,
    term: Term,
    contacts: Contacts,
    now: BootTime,
}

impl Leading {
    /// A leader that has never heard `LOST`. Each node has this many stores.
    fn new(store_count: u64) -> Self {
        let mut state = ClusterState::default();
        (1..=NODES).for_each(|node| sample::add_large_node(&mut state, node, store_count));
        let volume = NewVolume { size_bytes: 1 << 40, ..sample::new_volume("vm", 3) };
        state.apply(&Command::CreateVolume(volume.into()));
        let (now, timing) = (BootTime(1 << 40), RaftTiming::new(Duration::from_secs(1)));
        let contacts = Contacts::new(NodeId(1), timing);
        let mut leading = Self { state, term: Term::new(now, Duration::ZERO), contacts, now };
        leading.all_beat(leading.state.version());
        leading
    }

    /// Returns whether the node gets a lease.
    fn beat(&mut self, node: NodeId, map_version: MapVersion) -> bool {
        let (incarnation, now) = (self.state.registered(node), self.now);
        let beat = Beat { node, incarnation, stopped: None, sent: now, map_version, heard: now };
        self.contacts.on_beat(now, &beat, None);
        self.term.on_beat(now, &self.state, &beat, true).grant.is_some()
    }

    fn all_beat(&mut self, map_version: MapVersion) {
        self.now = self.now + BEAT_INTERVAL;
        (1..NODES).for_each(|node| assert!(self.beat(NodeId(node), map_version)));
    }

    /// Decides and commits. Returns the number of changed groups in each command.
    fn decide(&mut self, meanwhile: impl FnOnce(&mut Self)) -> Vec<usize> {
        let mut decision = self.term.begin_decision(self.now, &self.state);
        decision.make(&self.state, &BTreeSet::new(), &self.contacts);
        meanwhile(self);
        let mut sizes = Vec::new();
        for command in self.term.end_decision(self.now, &self.state, decision) {
            self.state.apply(&command);
            if let Command::ReconfigureGroups(batch) = command {
                sizes.push(batch.changes.len());
            }
        }
        self.term.on_committed();
        sizes
    }

    fn groups_of_lost(&self) -> usize {
        self.state.map().groups.values().filter(|group| group.acting().any(|m| m.node == LOST)).count()
    }
}

#[test]
fn a_lease_during_a_plan_voids_it_but_not_the_next_one() {
    let mut leading = Leading::new(1);
    let (version, groups) = (leading.state.version(), leading.groups_of_lost());
    assert!(leading.decide(|leading| assert!(leading.beat(LOST, version))).is_empty());
    (0..8).for_each(|_| leading.all_beat(version));
    assert_eq!(leading.decide(|leading| assert!(!leading.beat(LOST, version))), [groups]);
    assert!(leading.beat(LOST, leading.state.version()), "the hold has ended");
}

#[test]
fn thousands_of_groups_fail_over_in_steps_that_wait_for_the_nodes() {
    let mut leading = Leading::new(64);
    let (old, groups) = (leading.state.version(), leading.groups_of_lost());
    assert!(groups > PLAN_CHANGES_MAX, "{groups}");
    assert_eq!(leading.decide(|_| ()), [CHANGES_MAX; PLAN_CHANGES_MAX / CHANGES_MAX]);
    assert_eq!(leading.groups_of_lost(), groups - PLAN_CHANGES_MAX);
    (0..=MAP_LAG_MAX.as_millis() / BEAT_INTERVAL.as_millis()).for_each(|_| leading.all_beat(old));
    assert!(leading.decide(|_| ()).is_empty(), "the nodes still work on the first step");
    for _ in 0..groups / PLAN_CHANGES_MAX {
        leading.all_beat(leading.state.version());
        leading.decide(|_| ());
    }
    assert_eq!(leading.groups_of_lost(), 0);
}
