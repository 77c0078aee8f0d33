use std::time::Duration;

use xsan_formats::proto::RemoveBucketRequest;

use super::*;
use crate::lease::Beat;
use crate::sample;
use crate::state::command::SetMaintenance;

/// A leader of three nodes that all run xsan-meta, with three object stores.
struct Rig {
    state: ClusterState,
    leases: LeaseTable,
    services: Services,
    now: BootTime,
}

impl Rig {
    fn new() -> Self {
        let (mut state, now) = (sample::state(3, 3), BootTime(0));
        for name in ["aaa", "bbb", "ccc"] {
            state.apply(&sample::add_bucket(name, "", name));
        }
        let mut rig =
            Self { state, leases: LeaseTable::new(now, Duration::ZERO), services: Services::default(), now };
        (1..=3).for_each(|node| rig.start(node, node.into()));
        rig
    }

    /// Run 0 is none.
    fn start(&mut self, node: u32, run: u64) {
        let address = if run == 0 { String::new() } else { format!("10.0.0.{node}:9001") };
        self.state.apply(&Command::SetMetaProcess(MetaProcess {
            node,
            run,
            address,
            ..MetaProcess::default()
        }));
    }

    /// Lets time pass and these nodes beat. Returns the node of each store after all decisions.
    fn after(&mut self, time: Duration, beating: &[u32]) -> Vec<u32> {
        self.now = self.now + time;
        for node in beating.iter().copied().map(NodeId) {
            let (incarnation, map_version) = (self.state.registered(node), self.state.version());
            let beat =
                Beat { node, incarnation, stopped: None, sent: self.now, map_version, heard: self.now };
            self.leases.on_beat(self.now, &beat, incarnation, true);
        }
        while let Some(command) = self.services.decide(self.now, &self.state, &self.leases, &Reach::default())
        {
            self.state.apply(&command);
        }
        self.state.catalog().stores.iter().map(|store| store.node).collect()
    }
}

const MOMENT: Duration = Duration::from_secs(2);
const ALL: &[u32] = &[1, 2, 3];

#[test]
fn services_leave_failed_nodes_at_once_and_spread_again_later() {
    let mut rig = Rig::new();
    assert_eq!(rig.after(MOMENT, ALL), [1, 2, 3]);
    assert_eq!(rig.after(MOMENT, &[1, 2]), [1, 2, 1], "node 3 has no lease");
    rig.start(1, 0);
    assert_eq!(rig.after(MOMENT, &[1, 2]), [2, 2, 2]);
    assert_eq!(rig.after(MOMENT, &[1]), [0, 0, 0]);
    assert_eq!(rig.after(MOMENT, &[2]), [2, 2, 2]);
    rig.start(1, 11);
    assert_eq!(rig.after(MOMENT, ALL), [2, 2, 2]);
    assert_eq!(rig.after(SERVICE_BALANCE_AFTER, ALL), [1, 2, 2]);
    assert_eq!(rig.after(SERVICE_BALANCE_AFTER, ALL), [1, 3, 2]);
}

#[test]
fn a_restart_or_maintenance_ends_an_appointment() {
    let mut rig = Rig::new();
    rig.after(MOMENT, ALL);
    rig.start(1, 11);
    rig.after(MOMENT, ALL);
    assert_eq!(rig.state.catalog().stores[0].run, 11);
    rig.state.apply(&Command::SetMaintenance(SetMaintenance { node: 2, on: true, force: true }));
    assert_eq!(rig.after(MOMENT, ALL), [1, 1, 3]);
}

#[test]
fn a_store_outlives_its_last_bucket_for_a_while() {
    let mut rig = Rig::new();
    let bucket = rig.state.catalog().buckets[0].id;
    rig.state.apply(&Command::RemoveBucket(RemoveBucketRequest { bucket, store: 0 }));
    assert_eq!(rig.after(MOMENT, ALL).len(), 3);
    assert_eq!(rig.after(OBJECT_STORE_UNUSED_MAX, ALL).len(), 2);
}

#[test]
fn a_file_system_gets_a_service_and_stays() {
    let mut rig = Rig::new();
    rig.state.apply(&sample::add_file_system("home", ""));
    assert_eq!(rig.after(MOMENT, ALL), [1, 2, 3, 1]);
    assert_eq!(rig.after(OBJECT_STORE_UNUSED_MAX, ALL).len(), 4);
}

#[test]
fn the_witness_gets_no_service_of_a_store_with_rooms() {
    let mut rig = Rig { state: sample::rooms(&["witness", "a", "a", "b", "b"]), ..Rig::new() };
    rig.state.apply(&sample::add_bucket("aaa", "metro", "aaa"));
    (1..=5).for_each(|node| rig.start(node, node.into()));
    assert_eq!(rig.after(MOMENT, &[1, 2, 3, 4, 5]), [2]);
}
