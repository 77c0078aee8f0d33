//! A cluster with the real planner, leases and state. Its data processes only copy and count bytes.

mod fragments;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{GroupId, Incarnation, NodeId, StoreId};
use xsan_formats::map::{DataProcess, Durability, Group, Member, Store};

use crate::lease::{Beat, LeaseTable};
use crate::placement::planner::Planner;
use crate::placement::usage::{StoreSpace, Usage};
use crate::placement::{Proposal, ProposedChange};
use crate::sample;
use crate::state::command::{
    Command, DataStarted, GroupChange, LeaveNode, NewNode, NewVolume, Reply, SetMaintenance, SettingsChange,
};
use crate::state::{ClusterState, Departure};
use crate::time::BootTime;

pub const MIB: u64 = 1 << 20;
pub const CAPACITY: u64 = 256 * MIB;
const GROUP_COUNT: u16 = 64;
const STEP: Duration = Duration::from_millis(500);
const GRACE: Duration = Duration::from_millis(1800);
const DOWN_OUT: Duration = Duration::from_secs(10);
/// Fill at which a store stops taking copies, in thousandths.
const COPY_PERMILLE: u64 = 975;

type Place = (GroupId, NodeId, StoreId);

pub struct Fleet {
    pub planner: Planner,
    pub state: ClusterState,
    pub fragments: fragments::Fragments,
    leases: LeaseTable,
    now: BootTime,
    stopped: BTreeSet<NodeId>,
    /// Nodes whose stores are on hard disks.
    hard_disks: BTreeSet<NodeId>,
    stores: BTreeMap<(NodeId, StoreId), u64>,
    /// Bytes of a complete replica of each group.
    bytes: BTreeMap<GroupId, u64>,
    held: BTreeMap<Place, u64>,
    /// Replicas that have only been learners. They are freed when they leave their group.
    unfinished: BTreeSet<Place>,
    /// How often each replica's copy started.
    copied: BTreeMap<Place, usize>,
    copied_bytes: u64,
    /// Bytes that each copy advances in a step.
    pub copy_bytes: u64,
    /// Stores that stop copies at this many bytes, as if these were larger than their source.
    pub copies_stop_at: BTreeMap<NodeId, u64>,
    /// The copies that were stopped in the last step.
    waiting: BTreeSet<Place>,
    /// Nodes that send no reports of their space.
    pub silent: BTreeSet<NodeId>,
    /// Nodes that are far slower than their peers.
    pub slow: BTreeSet<NodeId>,
    /// Stores that leave from the next start of their nodes on.
    pub leaving: BTreeSet<StoreId>,
    /// The lowest number of acting members that any group has had.
    pub acting_min: usize,
    next_incarnation: u64,
}

impl Fleet {
    pub fn new(level: FeatureLevel, nodes: u32, replica_count: u8) -> Self {
        Self::with_policy(level, nodes, replica_count, "")
    }

    pub fn with_policy(level: FeatureLevel, nodes: u32, replica_count: u8, policy: &str) -> Self {
        Self::without_volume(level, nodes).with_volume(replica_count, policy)
    }

    fn without_volume(level: FeatureLevel, nodes: u32) -> Self {
        let now = BootTime(1);
        let mut fleet = Self {
            fragments: fragments::Fragments::default(),
            planner: Planner::default(),
            state: ClusterState::default(),
            leases: LeaseTable::new(now, GRACE),
            now,
            stopped: BTreeSet::new(),
            hard_disks: BTreeSet::new(),
            stores: BTreeMap::new(),
            bytes: BTreeMap::new(),
            held: BTreeMap::new(),
            unfinished: BTreeSet::new(),
            copied: BTreeMap::new(),
            copied_bytes: 0,
            copy_bytes: MIB,
            copies_stop_at: BTreeMap::new(),
            waiting: BTreeSet::new(),
            silent: BTreeSet::new(),
            slow: BTreeSet::new(),
            leaving: BTreeSet::new(),
            acting_min: usize::MAX,
            next_incarnation: 0,
        };
        (0..nodes).for_each(|_| fleet.add_node(level, CAPACITY, ""));
        fleet
    }

    fn with_volume(mut self, replica_count: u8, policy: &str) -> Self {
        self.state.apply(&Command::CreateVolume(
            NewVolume {
                name: "vm".into(),
                size_bytes: 1 << 30,
                replica_count,
                policy: policy.to_owned(),
                durability: Durability::OnFlush,
                durability_is_given: false,
                access: Default::default(),
                default_replica_count: 0,
                created_unix_ms: 1,
                request: 1,
                group_count: GROUP_COUNT,
            }
            .into(),
        ));
        assert_eq!(self.groups(), usize::from(GROUP_COUNT));
        let change = SettingsChange { down_out_interval: Some(DOWN_OUT), ..Default::default() };
        self.state.apply(&Command::ChangeSettings(change.into()));
        self
    }

    fn add_node(&mut self, level: FeatureLevel, capacity: u64, failure_domain: &str) {
        let number = self.state.map().nodes.len() + 1;
        let reply = self.state.apply(&Command::AddNode(
            NewNode {
                cluster_id: "c1".into(),
                name: format!("node-{number}"),
                address: "127.0.0.1".parse().expect("an address"),
                control_port: 8080,
                failure_domain: failure_domain.into(),
                instance: number as u64,
                founder: number == 1,
                feature_level: level,
            }
            .into(),
        ));
        let Reply::Node(node) = reply.0 else { panic!("{reply:?}") };
        self.stores.insert((node, StoreId(u64::from(node.0) * 10)), capacity);
        self.start(node);
    }

    pub fn join(&mut self, capacity: u64, failure_domain: &str) {
        self.add_node(self.state.feature_level(), capacity, failure_domain);
    }

    /// Adds a node whose store is on a hard disk.
    pub fn join_hard_disk(&mut self, capacity: u64) {
        let next = self.state.map().nodes.len() as u32 + 1;
        self.hard_disks.insert(NodeId(next));
        self.join(capacity, "");
    }

    /// Starts the data process of a node.
    pub fn start(&mut self, node: NodeId) {
        self.next_incarnation += 1;
        let incarnation = Incarnation(self.next_incarnation);
        let own = self.stores.iter().filter(|((other, _), _)| *other == node);
        let process = sample::process(StoreId(0), incarnation);
        let store = |((_, id), capacity): (&(NodeId, StoreId), &u64)| Store {
            id: *id,
            device: format!("/dev/{}", id.0 % 10),
            capacity_bytes: *capacity,
            leaving: self.leaving.contains(id),
            media: if self.hard_disks.contains(&node) { "hdd" } else { "ssd" }.to_owned(),
            ..process.stores[0].clone()
        };
        let process = DataProcess { stores: own.map(store).collect(), ..process.clone() };
        let replaces = self.state.map().nodes[&node].data.as_ref().map(|data| data.incarnation);
        self.state.apply(&Command::DataStarted(DataStarted {
            node: node.0,
            process: Some((&process).into()),
            damaged_stores: vec![],
            replaces: replaces.map_or(0, |run| run.0),
        }));
        self.stopped.remove(&node);
    }

    pub fn stop(&mut self, node: NodeId) {
        self.stopped.insert(node);
    }

    /// Adds a store to a node and restarts its data process.
    pub fn add_store(&mut self, node: NodeId, capacity: u64) {
        self.stores.insert((node, StoreId(u64::from(node.0) * 10 + 1)), capacity);
        self.start(node);
    }

    pub fn leave(&mut self, node: NodeId, departure: Departure) {
        let reply = self
            .state
            .apply(&Command::LeaveNode(LeaveNode { node: node.0, departure: departure.to_message() }))
            .0;
        assert_eq!(reply, Reply::Done);
    }

    pub fn set_maintenance(&mut self, node: NodeId, on: bool) {
        let command = Command::SetMaintenance(SetMaintenance { node: node.0, on, force: false });
        assert_eq!(self.state.apply(&command).0, Reply::Done);
    }

    pub fn demote_slow_nodes(&mut self) {
        let change = SettingsChange { demote_slow_nodes: Some(true), ..Default::default() };
        self.state.apply(&Command::ChangeSettings(change.into()));
    }

    /// Creates a volume with three replicas that is at home on this node.
    pub fn add_home(&mut self, node: NodeId) {
        let name = format!("home-{}", node.0);
        sample::add_home_volume(&mut self.state, &name, 3);
        sample::open(&mut self.state, &name, node.0);
    }

    /// Clients write until one replica of the volume at this home takes these bytes.
    pub fn fill_home(&mut self, node: NodeId, bytes: u64) {
        for (pool, group) in self.state.groups().filter(|(pool, _)| pool.home == Some(node)) {
            self.bytes.insert(group.id, bytes / u64::from(pool.group_count));
        }
        self.write();
    }

    /// The number of groups with this home that it leads.
    pub fn led_at_home(&self, node: NodeId) -> usize {
        self.state
            .groups()
            .filter(|(pool, group)| pool.home == Some(node) && group.primary == Some(node))
            .count()
    }

    pub fn new_leader(&mut self) {
        self.planner = Planner::default();
        self.leases = LeaseTable::new(self.now, GRACE);
    }

    /// Clients write until all replicas together take this percentage of the present capacity.
    /// Some groups get up to twice as many bytes as others.
    pub fn fill(&mut self, percent: u64) {
        let capacity: u64 = self.up_stores().map(|(_, capacity)| capacity).sum();
        let replicas: u64 =
            self.state.groups().map(|(_, group)| group.acting().count() as u64 * weight(group.id)).sum();
        let each = capacity * percent / 100 / replicas;
        self.bytes = self.state.groups().map(|(_, group)| (group.id, each * weight(group.id))).collect();
        self.write();
    }

    fn up_stores(&self) -> impl Iterator<Item = ((NodeId, StoreId), u64)> {
        let up = self.stores.iter().filter(|((node, _), _)| !self.stopped.contains(node));
        up.map(|(store, capacity)| (*store, *capacity))
    }

    /// Gives all written bytes to the acting members.
    fn write(&mut self) {
        for (_, group) in self.state.groups() {
            let bytes = self.bytes.get(&group.id).copied().unwrap_or(0);
            for member in group.acting().filter(|member| !self.stopped.contains(&member.node)) {
                self.held.insert((group.id, member.node, member.store), bytes);
                self.unfinished.remove(&(group.id, member.node, member.store));
            }
        }
    }

    fn used(&self, store: (NodeId, StoreId)) -> u64 {
        let here = self.state.groups().filter_map(|(_, group)| self.held.get(&(group.id, store.0, store.1)));
        here.sum::<u64>() + self.fragments.used(store)
    }

    pub fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now = self.now + STEP;
            self.step();
        }
    }

    fn step(&mut self) {
        let map = self.state.map();
        for node in map.nodes.values().filter(|node| !self.stopped.contains(&node.id)) {
            let incarnation = node.data.as_ref().map(|data| data.incarnation);
            let beat = Beat {
                node: node.id,
                incarnation,
                stopped: None,
                sent: self.now,
                map_version: map.version,
                heard: self.now,
            };
            self.leases.on_beat(self.now, &beat, incarnation, true);
        }
        let proposals = [self.copy(), self.fill_keepers()].concat();
        let usage = self.usage();
        let changes =
            self.planner.plan(self.now, &self.state, &mut self.leases, &proposals, &self.slow, &usage);
        let place = |change: &GroupChange, member: &Member| (change.group, member.node, member.store);
        let is_new = |change: &GroupChange, member: &Member| {
            let before = &self.state.map().groups[&change.group].members;
            member.learner && before.iter().all(|other| place(change, other) != place(change, member))
        };
        let begun = changes.iter().flat_map(|change| {
            change.members.iter().filter(|member| is_new(change, member)).map(|member| place(change, member))
        });
        begun.collect::<Vec<Place>>().into_iter().for_each(|place| self.start_copy(place));
        self.state.apply(&Command::ReconfigureGroups(changes.into_iter().collect()));
        self.change_keepers();
        self.leases.release();
        self.write();
        self.free();
        let acting = self.state.groups().map(|(_, group)| group.acting().count()).min();
        self.acting_min = self.acting_min.min(acting.unwrap_or(0));
    }

    fn start_copy(&mut self, place: Place) {
        let bytes = self.bytes.get(&place.0).copied().unwrap_or(0);
        self.held.entry(place).or_insert_with(|| {
            self.unfinished.insert(place);
            0
        });
        if self.held[&place] < bytes || bytes == 0 {
            *self.copied.entry(place).or_default() += 1;
        }
    }

    /// Advances copies to learners while their stores have room. Returns the proposals of the primaries.
    fn copy(&mut self) -> Vec<Proposal> {
        let mut proposals = Vec::new();
        self.waiting.clear();
        let groups: Vec<Group> = self.state.groups().map(|(_, group)| group.clone()).collect();
        for group in groups {
            let propose = |node, change| Proposal { group: group.id, epoch: group.epoch, node, change };
            if !group.is_settled() {
                proposals.push(propose(group.primary.expect("it has one"), ProposedChange::Settle));
                continue;
            }
            let bytes = self.bytes.get(&group.id).copied().unwrap_or(0);
            for learner in group.learners().filter(|learner| !self.stopped.contains(&learner.node)) {
                let store = (learner.node, learner.store);
                let stop = self.copies_stop_at.get(&learner.node).copied();
                let room = stop
                    .unwrap_or(self.stores[&store] / 1000 * COPY_PERMILLE)
                    .saturating_sub(self.used(store));
                let held = self
                    .held
                    .get_mut(&(group.id, learner.node, learner.store))
                    .expect("the copy has started");
                let more = bytes.saturating_sub(*held).min(room).min(self.copy_bytes);
                *held += more;
                self.copied_bytes += more;
                if *held >= bytes {
                    proposals.push(propose(learner.node, ProposedChange::Promote));
                } else if stop.is_some() && room == 0 {
                    self.waiting.insert((group.id, learner.node, learner.store));
                }
            }
        }
        proposals
    }

    /// Frees replicas that their group no longer needs, as `replication::reclaim` does.
    fn free(&mut self) {
        let (state, stopped, unfinished) = (&self.state, &self.stopped, &mut self.unfinished);
        self.held.retain(|place, _| {
            let (id, node, store) = *place;
            let group = &state.map().groups[&id];
            let is_member = group.members.iter().any(|member| (member.node, member.store) == (node, store));
            let pool = &state.map().pools[&id.pool()];
            let is_whole = group.is_settled() && group.acting().count() >= usize::from(pool.replica_count);
            let stays = is_member || stopped.contains(&node) || !(is_whole || unfinished.contains(place));
            if !stays {
                unfinished.remove(place);
            }
            stays
        });
    }

    pub fn usage(&self) -> Usage {
        let space =
            |(store, capacity_bytes)| (store, StoreSpace { capacity_bytes, used_bytes: self.used(store) });
        let reports = |node: &NodeId| !self.stopped.contains(node) && !self.silent.contains(node);
        let stores = self.up_stores().filter(|((node, _), _)| reports(node)).map(space).collect();
        let up = self.held.iter().chain(&self.fragments.held).filter(|((_, node, _), _)| reports(node));
        Usage {
            stores,
            replicas: up.map(|(place, bytes)| (*place, *bytes)).collect(),
            waiting: self.waiting.union(&self.fragments.waiting).copied().collect(),
        }
    }

    /// The fill of each store whose node is up, in percent, rounded up.
    pub fn fills(&self) -> BTreeMap<(NodeId, StoreId), u64> {
        let stays = |node: NodeId| self.state.nodes().departure(node) == Departure::Stays;
        let stores = self.up_stores().filter(|((node, _), _)| stays(*node));
        stores.map(|(store, capacity)| (store, (self.used(store) * 100).div_ceil(capacity))).collect()
    }

    pub fn fullest(&self) -> u64 {
        self.fills().values().copied().max().expect("a store")
    }

    /// Whether the fullest store is within a tenth of the mean.
    pub fn is_even(&self) -> bool {
        let used: u64 = self.up_stores().map(|(store, _)| self.used(store)).sum();
        let capacity: u64 = self.up_stores().map(|(_, capacity)| capacity).sum();
        self.fullest() * capacity <= used * 110 + capacity
    }

    pub fn groups(&self) -> usize {
        self.state.groups().count()
    }

    /// The number of groups with fewer acting members than replicas wanted.
    pub fn degraded(&self) -> usize {
        let lacks = |group: &Group| {
            group.acting().count() < usize::from(self.state.map().pools[&group.id.pool()].replica_count)
        };
        self.state.groups().filter(|(_, group)| lacks(group)).count()
    }

    /// Bytes of the replicas that the degraded groups lack.
    pub fn missing_bytes(&self) -> u64 {
        let missing = |group: &Group| {
            let wanted = usize::from(self.state.map().pools[&group.id.pool()].replica_count);
            wanted.saturating_sub(group.acting().count()) as u64 * self.bytes[&group.id]
        };
        self.state.groups().map(|(_, group)| missing(group)).sum()
    }

    pub fn learners(&self) -> usize {
        self.state.groups().map(|(_, group)| group.learners().count()).sum()
    }

    pub fn replicas_on(&self, node: NodeId) -> usize {
        self.state.groups().filter(|(_, group)| group.member(node).is_some()).count()
    }

    pub fn primaries(&self) -> BTreeMap<NodeId, usize> {
        let mut primaries = BTreeMap::new();
        self.state.groups().filter_map(|(_, group)| group.primary).for_each(|node| {
            *primaries.entry(node).or_default() += 1;
        });
        primaries
    }

    pub fn copies(&self) -> usize {
        self.copied.values().sum()
    }

    pub const fn copied_bytes(&self) -> u64 {
        self.copied_bytes
    }

    /// The largest number of copies started for a single replica.
    pub fn copies_of_one_max(&self) -> usize {
        self.copied.values().copied().max().unwrap_or(0)
    }
}

fn weight(group: GroupId) -> u64 {
    2 + u64::from(group.0 % 3)
}
