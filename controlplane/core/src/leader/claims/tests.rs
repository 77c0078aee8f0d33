use std::time::Duration;

use xsan_formats::ids::{Incarnation, MapVersion};
use xsan_formats::map::Access;

use super::*;
use crate::lease::Beat;
use crate::sample;
use crate::state::command::{DataStarted, Open, SetAccess, TakeOver};

const VM: VolumeId = VolumeId(1);
const OWNER: &str = "web";

fn at(ms: u64) -> BootTime {
    BootTime(ms * 1_000_000)
}

/// A leader of three nodes that all have a lease. Volume `vm` is attached to node 1.
struct Rig {
    state: ClusterState,
    leases: LeaseTable,
    claims: Claims,
}

impl Rig {
    fn new(access: Access) -> Self {
        let mut state = sample::state(3, 3);
        state.apply(&Command::SetAccess(SetAccess { volume: VM.0, access: access.to_message() }));
        let mut rig =
            Self { state, leases: LeaseTable::new(at(0), Duration::ZERO), claims: Claims::default() };
        rig.open(1, OWNER);
        rig
    }

    fn open(&mut self, node: u32, owner: &str) {
        let (node, incarnation) = (NodeId(node), self.state.registered(NodeId(node)).expect("it runs"));
        self.state.apply(&Command::Open(Open {
            volume: "vm".into(),
            node: node.0,
            incarnation: incarnation.0,
            owner: owner.to_owned(),
            is_local: false,
        }));
    }

    /// The node uses the newest map now.
    fn beat(&mut self, ms: u64, node: u32) {
        let incarnation = self.state.registered(NodeId(node));
        let beat = Beat {
            node: NodeId(node),
            incarnation,
            stopped: None,
            sent: at(ms),
            map_version: self.state.version(),
            heard: at(ms),
        };
        assert!(self.leases.on_beat(at(ms), &beat, incarnation, true).is_some());
    }

    /// Carries out the decisions of this moment. Returns whether there were any.
    fn decide(&mut self, ms: u64) -> bool {
        let mut has_decided = false;
        while let Some(command) = self.claims.decide(at(ms), &self.state, &self.leases) {
            assert!(!self.state.apply(&command).1.is_empty(), "{command} changes nothing");
            has_decided = true;
        }
        has_decided
    }

    fn attached(&self) -> Vec<u32> {
        self.state.map().volumes[&VM].attached_nodes.iter().map(|node| node.0).collect()
    }
}

#[test]
fn a_volume_is_opened_once_all_processes_know() {
    let mut rig = Rig::new(Access::Any);
    (1..=3).for_each(|node| rig.beat(100, node));
    rig.open(2, "db");
    assert!(!rig.decide(101), "no process has the map with the claim");
    (1..=2).for_each(|node| rig.beat(110, node));
    assert!(!rig.decide(111));
    rig.beat(112, 3);
    assert!(rig.decide(113));
    assert_eq!(rig.attached(), [1, 2], "both clients live, and any client may open the volume");
}

#[test]
fn a_silent_gateway_is_fenced_when_its_lease_has_ended() {
    let mut rig = Rig::new(Access::Any);
    (1..=3).for_each(|node| rig.beat(100, node));
    rig.open(2, "db");
    (2..=3).for_each(|node| rig.beat(1500, node));
    assert!(!rig.decide(1649), "node 1 may still serve");
    assert!(rig.decide(1650));
    assert_eq!(rig.attached(), [0; 0], "node 1 is fenced, and the others do not know it yet");
    (2..=3).for_each(|node| rig.beat(1660, node));
    assert!(rig.decide(1661));
    assert_eq!(rig.attached(), [2]);
}

#[test]
fn another_owner_is_refused_while_the_first_one_lives() {
    let mut rig = Rig::new(Access::Exclusive);
    for (ms, decides) in [(100, false), (1500, false), (3099, false), (3100, true)] {
        (1..=3).for_each(|node| rig.beat(ms, node));
        if ms == 100 {
            rig.open(2, "db");
        }
        assert_eq!(rig.decide(ms), decides, "at {ms}");
    }
    assert_eq!((rig.attached(), rig.state.claims().len()), (vec![1], 0));
}

#[test]
fn a_dead_owner_can_come_back_for_a_while() {
    let mut rig = Rig::new(Access::Exclusive);
    (2..=3).for_each(|node| rig.beat(100, node));
    rig.open(2, "db");
    assert!(rig.decide(101), "node 1 never had a lease");
    (2..=3).for_each(|node| rig.beat(1500, node));
    assert!(rig.decide(1500), "all nodes know of the fence");
    assert!(!rig.decide(1501));
    rig.open(3, OWNER);
    (2..=3).for_each(|node| rig.beat(1510, node));
    assert!(rig.decide(1511));
    assert_eq!(rig.attached(), [3]);
    (2..=3).for_each(|node| rig.beat(3000, node));
    assert!(rig.decide(3101));
    assert_eq!((rig.attached(), rig.state.claims().len()), (vec![3], 0), "`db` is refused");
}

#[test]
fn an_owner_that_does_not_come_back_loses_the_volume() {
    let mut rig = Rig::new(Access::Exclusive);
    (2..=3).for_each(|node| rig.beat(100, node));
    rig.open(2, "db");
    assert!(rig.decide(101));
    (2..=3).for_each(|node| rig.beat(3000, node));
    assert!(rig.decide(3101));
    assert_eq!((rig.attached(), rig.state.map().volumes[&VM].owner.as_str()), (vec![2], "db"));
}

/// Regression: the earlier owner connected again by itself, and had the volume back after three seconds.
#[test]
fn a_volume_stays_reserved_after_a_takeover() {
    let mut rig = Rig::new(Access::Exclusive);
    rig.state.apply(&Command::TakeOver(TakeOver { volume: VM.0, owner: "db".to_owned() }));
    (1..=3).for_each(|node| rig.beat(100, node));
    rig.open(1, OWNER);
    assert!(rig.decide(101), "the takeover is known everywhere");
    (1..=3).for_each(|node| rig.beat(1500, node));
    (1..=3).for_each(|node| rig.beat(3000, node));
    assert!(rig.decide(3101));
    assert_eq!((rig.attached(), rig.state.claims().len()), (vec![], 0), "the earlier owner is refused");
    rig.open(2, "db");
    assert_eq!(rig.attached(), [2]);
    assert!(!rig.state.properties().is_reserved(VM));
}

#[test]
fn an_open_of_a_dead_process_ends() {
    let mut rig = Rig::new(Access::Any);
    (1..=3).for_each(|node| rig.beat(100, node));
    rig.open(2, "db");
    let (process, replaces) =
        (sample::process(xsan_formats::ids::StoreId(7), Incarnation(77)), rig.state.registered(NodeId(2)));
    let started = Command::DataStarted(DataStarted {
        node: 2,
        process: Some((&process).into()),
        damaged_stores: Vec::new(),
        replaces: replaces.map_or(0, |run| run.0),
    });
    assert_ne!(rig.state.apply(&started).1, Default::default());
    assert!(rig.decide(101));
    assert_eq!((rig.attached(), rig.state.claims().len()), (vec![1], 0));
    assert_ne!(rig.state.version(), MapVersion(0));
}
