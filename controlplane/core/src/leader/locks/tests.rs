use xsan_formats::proto::{LockAction, LockFileRequest};

use super::*;
use crate::lease::Beat;
use crate::sample;
use crate::state::command::{LockFile, Open, SetPoolServer};

const VM: VolumeId = VolumeId(1);

fn at(ms: u64) -> BootTime {
    BootTime(ms * 1_000_000)
}

/// A leader of three nodes. Node 1 has volume `vm` attached and locked, and node 2 wants to lock it.
struct Rig {
    state: ClusterState,
    leases: LeaseTable,
    claims: LockClaims,
}

impl Rig {
    fn new() -> Self {
        let mut state = sample::state(3, 3);
        for node in [NodeId(1), NodeId(2)] {
            state.apply(&Command::SetPoolServer(SetPoolServer { node: node.0, server: 5, replaces: 0 }));
        }
        let (volume, owner) = ("vm".to_owned(), String::new());
        state.apply(&Command::Open(Open { volume, node: 1, incarnation: 1, owner, is_local: false }));
        let leases = LeaseTable::new(at(0), std::time::Duration::ZERO);
        let mut rig = Self { state, leases, claims: LockClaims::default() };
        rig.lock(1);
        rig
    }

    fn lock(&mut self, node: u32) {
        let action = LockAction::Exclusive as i32;
        let request = LockFileRequest { server: 5, volume: VM.0, owner: 1, start: 0, end: 9, action };
        self.state.apply(&Command::LockFile(LockFile { node, request: Some(request) }));
    }

    /// A beat of the node. `is_serving`: its data process runs, and uses the newest map.
    fn beat(&mut self, ms: u64, node: u32, is_serving: bool) {
        let registered = self.state.registered(NodeId(node));
        let beat = Beat {
            node: NodeId(node),
            incarnation: registered.filter(|_| is_serving),
            stopped: registered.filter(|_| !is_serving),
            sent: at(ms),
            map_version: self.state.version(),
            heard: at(ms),
        };
        self.leases.on_beat(at(ms), &beat, registered, true);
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

    fn locking(&self) -> Vec<u32> {
        self.state.locks().nodes(VM).iter().map(|node| node.0).collect()
    }
}

#[test]
fn a_live_host_keeps_its_locks_even_without_its_data_process() {
    for is_serving in [true, false] {
        let mut rig = Rig::new();
        rig.beat(100, 1, is_serving);
        rig.lock(2);
        assert!(rig.decide(101));
        assert_eq!((rig.locking(), rig.state.locks().claims().len()), (vec![1], 0));
    }
}

#[test]
fn the_locks_of_a_dead_host_end_once_all_processes_know() {
    let mut rig = Rig::new();
    (1..=3).for_each(|node| rig.beat(100, node, true));
    rig.lock(2);
    (2..=3).for_each(|node| rig.beat(5000, node, true));
    assert!(!rig.decide(5099), "its control process may restart");
    assert!(rig.decide(5100));
    assert!(rig.state.map().volumes[&VM].attached_nodes.is_empty());
    assert_eq!(rig.locking(), [1], "the others may still carry out its requests");
    (2..=3).for_each(|node| rig.beat(5110, node, true));
    assert!(rig.decide(5111));
    assert_eq!((rig.locking(), rig.state.locks().claims().len()), (vec![], 0));
}

#[test]
fn a_new_leader_waits_for_hosts_that_it_has_not_heard() {
    let mut rig = Rig::new();
    rig.lock(2);
    (2..=3).for_each(|node| rig.beat(100, node, true));
    assert!(!rig.decide(1000));
    assert!(!rig.decide(5999));
    let mut later =
        Rig { state: rig.state.clone(), leases: LeaseTable::new(at(0), std::time::Duration::ZERO), ..rig };
    (2..=3).for_each(|node| later.beat(6000, node, true));
    assert!(later.decide(6000));
    later.beat(6001, 1, true);
    assert!(later.decide(6002), "it is back before the others know");
    assert_eq!((later.locking(), later.state.locks().claims().len()), (vec![1], 0));
}

/// Its beats passed, so no other host could start its guests.
#[test]
fn the_locks_of_a_host_without_a_lease_end_although_it_beats() {
    let mut rig = Rig::new();
    (1..=3).for_each(|node| rig.beat(100, node, true));
    for (ms, attached) in [(6600, 1), (6700, 0)] {
        (1..=3).for_each(|node| rig.beat(ms, node, node != 1));
        rig.lock(2);
        assert!(rig.decide(ms));
        assert_eq!(rig.state.map().volumes[&VM].attached_nodes.len(), attached, "at {ms}");
    }
}

#[test]
fn a_host_keeps_its_locks_through_a_time_without_a_quorum() {
    let mut rig = Rig::new();
    (1..=3).for_each(|node| rig.beat(100, node, true));
    let (node, map_version) = (NodeId(1), rig.state.version());
    let incarnation = rig.state.registered(node);
    let beat = Beat { node, incarnation, stopped: None, sent: at(9000), map_version, heard: at(100) };
    rig.leases.on_beat(at(9000), &beat, incarnation, false);
    (2..=3).for_each(|node| rig.beat(9100, node, true));
    rig.lock(2);
    assert!(rig.decide(9100));
    assert_eq!(rig.state.map().volumes[&VM].attached_nodes.len(), 1);
}

/// After 10 s of planned maintenance, another host got the lock of a writer that still ran.
#[test]
fn a_node_that_is_away_by_plan_keeps_its_locks_until_a_takeover() {
    use xsan_formats::proto::{HostPhase, SetHostPhase};

    use crate::state::command::{SetMaintenance, TakeOver};

    let stop = Command::SetHostPhase(SetHostPhase { nodes: vec![1], phase: HostPhase::Stopped.into() });
    for plan in [Command::SetMaintenance(SetMaintenance { node: 1, on: true, force: true }), stop] {
        let mut rig = Rig::new();
        rig.state.apply(&plan);
        rig.beat(100, 1, true);
        let pass = |rig: &mut Rig, from: u64| {
            for ms in (from..from + 20_000).step_by(500) {
                [2, 3].into_iter().for_each(|node| rig.beat(ms, node, true));
                rig.decide(ms);
            }
        };
        pass(&mut rig, 200);
        rig.lock(2);
        pass(&mut rig, 20_200);
        assert_eq!(rig.locking(), [1]);
        rig.state.apply(&Command::TakeOver(TakeOver { volume: VM.0, owner: String::new() }));
        pass(&mut rig, 40_200);
        rig.lock(2);
        assert_eq!(rig.locking(), [2]);
    }
}
