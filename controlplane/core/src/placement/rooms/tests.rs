//! Two rooms and a witness under the real leader. Its primaries settle their epochs, and resync, at once.

use std::time::Duration;

use xsan_formats::ids::{Incarnation, StoreId};
use xsan_formats::map::{Group, Member, Store};
use xsan_formats::proto;

use super::*;
use crate::leader::Term;
use crate::lease::{Beat, Health};
use crate::links::Report;
use crate::placement::{Proposal, ProposedChange};
use crate::sample;
use crate::sample::guests::{UUID, add_guest};
use crate::state::Departure;
use crate::state::command::{Command, DataStarted, GroupChange, LeaveNode, SettingsChange, StoreFailed};
use crate::timing::{BEAT_INTERVAL, RaftTiming};

/// The witness has a store, and leads.
const SITES: [&str; 7] = ["a", "a", "a", "b", "b", "b", "witness"];
const A: [u32; 3] = [1, 2, 3];
const B: [u32; 3] = [4, 5, 6];

struct Rig {
    state: ClusterState,
    term: Term,
    contacts: Contacts,
    now: BootTime,
    down: Vec<u32>,
    slow: Vec<u32>,
    /// The nodes of the first list and those of the second miss each other.
    cut: [Vec<u32>; 2],
}

impl Rig {
    fn new() -> Self {
        let mut state = sample::rooms(&SITES);
        let down_out_interval = Some(Duration::from_secs(60));
        let settings =
            SettingsChange { down_out_interval, demote_slow_nodes: Some(true), ..Default::default() };
        state.apply(&Command::ChangeSettings(settings.into()));
        let (now, timing) = (BootTime(1 << 40), RaftTiming::new(Duration::from_secs(1)));
        let (term, contacts) = (Term::new(now, timing.leader_grace()), Contacts::new(NodeId(7), timing));
        let mut rig =
            Self { state, term, contacts, now, down: vec![], slow: vec![], cut: Default::default() };
        rig.run(20);
        rig
    }

    fn elect(&mut self) {
        self.term = Term::new(self.now, Duration::from_secs(2));
    }

    fn run(&mut self, seconds: u32) {
        for _ in 0..4 * seconds {
            self.now = self.now + BEAT_INTERVAL;
            for node in 1..=7 {
                if !self.down.contains(&node) {
                    self.beat(node);
                }
            }
            let proposals = Vec::from_iter(self.groups().flat_map(|group| self.proposals(group)));
            self.term.on_proposals(proposals);
            let slow = self.slow.iter().copied().map(NodeId).collect();
            for command in self.term.decide(self.now, &self.state, &slow, &self.contacts) {
                self.state.apply(&command);
            }
            self.term.on_committed();
        }
    }

    fn missed_by(&self, node: u32) -> &[u32] {
        self.cut.iter().position(|side| side.contains(&node)).map_or(&[], |side| &self.cut[1 - side])
    }

    fn beat(&mut self, node: u32) {
        let (id, now, map_version) = (NodeId(node), self.now, self.state.version());
        let incarnation = self.state.registered(id);
        let beat = Beat { node: id, incarnation, stopped: None, sent: now, map_version, heard: now };
        let broken = self.missed_by(node).iter().map(|other| (Plane::Data, NodeId(*other))).collect();
        self.contacts.on_beat(now, &beat, Some(Report { broken, ..Report::default() }));
        self.term.on_beat(now, &self.state, &beat, true);
        let space = |store: &Store| {
            let held = self.groups().filter(|group| group.acting().any(|member| member.store == store.id));
            let replicas =
                Vec::from_iter(held.map(|group| proto::ReplicaSpace { group: group.id.0, bytes: 10 }));
            let (store, capacity_bytes, used_bytes) =
                (store.id.0, sample::CAPACITY, 10 * replicas.len() as u64);
            proto::StoreSpace { store, capacity_bytes, used_bytes, replicas, ..Default::default() }
        };
        let stores = self.state.map().nodes[&id].data.iter().flat_map(|data| &data.stores);
        let report = proto::SpaceReport::new(stores.map(space).collect(), &Default::default());
        self.term.on_space(id, incarnation.expect("it has started"), report);
    }

    fn proposals(&self, group: &Group) -> Vec<Proposal> {
        let primary = group.primary.expect("it has one");
        let is_reached = |one: &Member| {
            !self.down.contains(&one.node.0) && !self.missed_by(primary.0).contains(&one.node.0)
        };
        let settle = (!group.is_settled()).then_some((primary, ProposedChange::Settle));
        let promote =
            group.learners().filter(|one| is_reached(one)).map(|one| (one.node, ProposedChange::Promote));
        let all = settle.into_iter().chain(promote).filter(|_| group.acting().all(is_reached));
        all.map(|(node, change)| Proposal { group: group.id, epoch: group.epoch, node, change }).collect()
    }

    fn groups(&self) -> impl Iterator<Item = &Group> {
        self.state.map().groups.values()
    }

    /// The rooms of the acting members, in order, as they occur in any group.
    fn layouts(&self) -> Vec<String> {
        let layout = |group: &Group| {
            let nodes = BTreeSet::from_iter(group.acting().map(|member| member.node.0));
            String::from_iter(nodes.into_iter().map(|node| &SITES[node as usize - 1][..1]))
        };
        BTreeSet::from_iter(self.groups().map(layout)).into_iter().collect()
    }

    fn acts(&self, node: u32) -> bool {
        self.groups().any(|group| group.acting().any(|member| member.node.0 == node))
    }

    fn leading_rooms(&self) -> BTreeSet<&str> {
        self.groups().filter_map(|group| Some(SITES[group.primary?.0 as usize - 1])).collect()
    }

    fn without_lease(&self) -> Vec<u32> {
        let health = |node| self.term.leases().health(self.now, node, self.state.registered(node));
        (1..=7).filter(|node| health(NodeId(*node)) == Health::Gone).collect()
    }

    fn isolated(&self) -> Vec<u32> {
        self.state.distrust().isolated.iter().map(|node| node.0).collect()
    }

    fn host(&self) -> u32 {
        self.state.guests().get(UUID).expect("it was added").node
    }
}

#[test]
fn the_remaining_room_restores_its_own_two_copies_and_takes_no_more() {
    for is_new_leader in [false, true] {
        let mut rig = Rig::new();
        rig.down = B.into();
        rig.run(5);
        assert_eq!(rig.layouts(), ["aa"]);
        if is_new_leader {
            rig.elect();
        }
        rig.state.apply(&Command::StoreFailed(StoreFailed { node: 1, incarnation: 1, store: 1 }));
        for seconds in [5, 120] {
            rig.run(seconds);
            assert_eq!((rig.layouts(), rig.acts(1)), (vec!["aa".to_owned()], false), "after {seconds} s");
        }
        rig.down.clear();
        rig.run(10);
        assert_eq!(rig.layouts(), ["aabb"]);
    }
}

#[test]
fn the_replicas_of_a_node_that_dies_or_leaves_stay_in_its_room() {
    let mut rig = Rig::new();
    rig.down = vec![4];
    rig.state.apply(&Command::LeaveNode(LeaveNode { node: 1, departure: Departure::Leaving.to_message() }));
    rig.run(90);
    assert_eq!((rig.layouts(), rig.acts(1), rig.acts(4)), (vec!["aabb".to_owned()], false, false));
    rig.down.push(5);
    rig.run(90);
    assert_eq!(rig.layouts(), ["aab"]);
}

/// Regression: a move within a node drops its replica first, also if that was the last one of its room.
#[test]
fn the_last_replica_of_a_room_stays_on_a_device_that_is_being_removed() {
    let mut rig = Rig::new();
    rig.down = vec![2, 3];
    rig.run(90);
    let mut process = sample::process(StoreId(1), Incarnation(2));
    process.stores.push(Store { id: StoreId(11), ..process.stores[0].clone() });
    process.stores[0].leaving = true;
    let process = Some((&process).into());
    rig.state.apply(&Command::DataStarted(DataStarted {
        node: 1,
        process,
        damaged_stores: vec![],
        replaces: 1,
    }));
    let on_old = |rig: &Rig| rig.groups().filter(|group| group.acting().any(|one| one.store.0 == 1)).count();
    rig.run(60);
    assert_eq!((rig.layouts(), on_old(&rig)), (vec!["abb".to_owned()], 16));
    rig.down.clear();
    rig.run(120);
    assert_eq!((rig.layouts(), on_old(&rig)), (vec!["aabb".to_owned()], 0));
}

/// A leader dies during a move in one room, and a node of the other room with it.
#[test]
fn a_third_member_in_one_room_does_not_count_for_the_other() {
    let mut rig = Rig::new();
    let member = |node: u32| {
        let mut all = rig.groups().flat_map(|group| &group.members);
        *all.find(|member| member.node.0 == node).expect("each node has replicas")
    };
    let change = |group: &Group| GroupChange {
        group: group.id,
        expected: group.epoch,
        primary: Some(NodeId(1)),
        members: [1, 2, 3, 4].map(member).into(),
        settle: false,
    };
    let changes = rig.groups().map(change).collect();
    rig.state.apply(&Command::ReconfigureGroups(changes));
    assert_eq!(rig.layouts(), ["aaab"]);
    rig.elect();
    rig.run(1);
    assert!(rig.groups().all(|group| group.learners().any(|learner| B.contains(&learner.node.0))));
    rig.run(10);
    assert_eq!(rig.layouts(), ["aabb"]);
}

#[test]
fn slowness_leaves_each_room_an_acting_member() {
    let mut rig = Rig::new();
    rig.slow = B.into();
    rig.run(10);
    assert_eq!(rig.layouts(), ["aab"]);
    rig.down = vec![4];
    rig.run(5);
    assert_eq!(rig.layouts(), ["aab"], "a slow learner replaces the member that has died");
}

#[test]
fn a_primary_cannot_demote_both_members_of_a_room() {
    let mut rig = Rig::new();
    let group = rig.groups().find(|group| A.contains(&group.primary.expect("it has one").0));
    let id = group.expect("room a leads some").id;
    for _ in 0..4 {
        let group = &rig.state.map().groups[&id];
        let far = group.acting().filter(|member| B.contains(&member.node.0));
        let change = ProposedChange::Demote;
        rig.term.on_proposals(far.map(|one| Proposal {
            group: id,
            epoch: group.epoch,
            node: one.node,
            change,
        }));
        for command in rig.term.decide(rig.now, &rig.state, &BTreeSet::new(), &rig.contacts) {
            rig.state.apply(&command);
        }
    }
    assert_eq!(rig.layouts(), ["aab", "aabb"]);
}

#[test]
fn a_broken_link_sets_the_room_with_fewer_guests_aside() {
    for (host, aside, layout) in [(1, B, "aa"), (4, A, "bb")] {
        let mut rig = Rig::new();
        add_guest(&mut rig.state, UUID, "vm", host);
        rig.cut = [A.into(), B.into()];
        for seconds in [5, 100] {
            rig.run(seconds);
            assert_eq!((rig.isolated(), rig.without_lease()), (aside.into(), aside.into()));
            assert_eq!((rig.layouts(), rig.host()), (vec![layout.to_owned()], host));
        }
        rig.cut = Default::default();
        rig.run(5);
        assert_eq!((rig.isolated(), rig.without_lease()), (aside.into(), vec![]));
        assert_eq!(rig.layouts(), [layout]);
        rig.run(35);
        assert_eq!((rig.isolated(), rig.layouts()), (vec![], vec!["aabb".to_owned()]));
    }
}

/// A leader in room a has moved the groups there, before the witness has replaced it.
#[test]
fn the_room_with_the_current_data_stays_and_restarts_the_guests_of_the_other() {
    let mut rig = Rig::new();
    add_guest(&mut rig.state, UUID, "vm", 4);
    let witness = proto::SetGuestHost { node: 7, memory_bytes: 64 << 30, lacks: Vec::new() };
    rig.state.apply(&Command::SetGuestHost(witness));
    (rig.down, rig.cut) = (B.into(), [A.into(), B.into()]);
    rig.run(3);
    rig.down.clear();
    rig.elect();
    rig.run(30);
    assert_eq!((rig.without_lease(), rig.host()), (B.into(), 4));
    rig.run(10);
    assert!(A.contains(&rig.host()));
}

#[test]
fn a_short_outage_of_the_link_restarts_no_guest() {
    let mut rig = Rig::new();
    add_guest(&mut rig.state, UUID, "vm", 4);
    (rig.down, rig.cut) = (B.into(), [A.into(), B.into()]);
    rig.run(3);
    rig.down.clear();
    rig.run(8);
    assert_eq!(rig.without_lease(), B);
    rig.cut = Default::default();
    rig.run(60);
    assert_eq!((rig.host(), rig.layouts()), (4, vec!["aabb".to_owned()]));
}

#[test]
fn one_node_without_the_link_costs_no_room_and_no_lease() {
    let mut rig = Rig::new();
    A.into_iter().chain(B).for_each(|node| sample::open(&mut rig.state, "vm", node));
    rig.cut = [A.into(), vec![4]];
    rig.run(10);
    assert_eq!((rig.isolated(), rig.without_lease()), (vec![], vec![]));
    assert!(rig.groups().all(|group| [5, 6].map(|node| Some(NodeId(node))).contains(&group.primary)));
}

/// Regression: each stage isolated the cheaper ends, and both rooms then had the only current copies of some groups.
#[test]
fn a_link_that_breaks_in_stages_leaves_all_groups_in_one_room() {
    let mut rig = Rig::new();
    A.into_iter().chain(B).for_each(|node| sample::open(&mut rig.state, "vm", node));
    rig.run(3);
    for cut in [[vec![1, 2], vec![4, 6]], [vec![1, 2], B.into()], [A.into(), B.into()]] {
        rig.cut = cut;
        rig.run(5);
    }
    assert_eq!((rig.layouts().len(), rig.without_lease().len()), (1, 3));
}

#[test]
fn a_room_that_is_set_aside_gets_leases_when_the_other_one_dies() {
    let mut rig = Rig::new();
    rig.cut = [A.into(), B.into()];
    rig.run(5);
    assert_eq!(rig.without_lease(), B);
    rig.down = A.into();
    rig.run(30);
    assert_eq!((rig.without_lease(), rig.layouts()), (A.into(), vec!["aa".to_owned()]), "its data is old");
}

#[test]
fn the_primaries_go_to_the_room_of_the_clients() {
    let mut rig = Rig::new();
    assert_eq!(rig.leading_rooms(), ["a", "b"].into());
    sample::open(&mut rig.state, "vm", 5);
    rig.run(10);
    assert_eq!(rig.leading_rooms(), ["b"].into());
    sample::open(&mut rig.state, "vm", 1);
    rig.run(10);
    assert_eq!(rig.leading_rooms(), ["a", "b"].into());
}
