//! The leader's real decisions for a large cluster. Its data processes are a model that copies a group in one step.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use xsan_control_core::leader::Term;
use xsan_control_core::lease::Beat;
use xsan_control_core::links::contacts::Contacts;
use xsan_control_core::placement::{Proposal, ProposedChange};
use xsan_control_core::sample;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{
    AdvanceMove, Command, DataStarted, NewNode, NewVolume, SettingsChange, StoreFailed,
};
use xsan_control_core::time::BootTime;
use xsan_control_core::timing::{BALANCE_AFTER, RaftTiming};
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{GroupId, Incarnation, NodeId, StoreId};
use xsan_protocol::map::{DataProcess, Group, Member, MoveStage, Store};
use xsan_protocol::proto;
use xsan_protocol::proto::command::MoveToSuccessors;

const NODES: u32 = 200;
const RACKS: u32 = 10;
const DISKS: u64 = 8;
const DISK_BYTES: u64 = 15_000_000_000_000;
const VOLUMES: u64 = 30_000;
const REPLICAS: u8 = 3;
/// The data takes 70 % of the capacity.
const DATA_BYTES: u64 = NODES as u64 * DISKS * DISK_BYTES / 10 * 7 / REPLICAS as u64;
const VOLUME_BYTES: u64 = 256 << 30;
const STEP: Duration = Duration::from_millis(500);
const DOWN_OUT: Duration = Duration::from_secs(10);
const STEPS_MAX: u32 = 20_000;

struct Fleet {
    state: ClusterState,
    term: Term,
    contacts: Contacts,
    now: BootTime,
    dead: BTreeSet<NodeId>,
    /// The bytes of one replica.
    group_bytes: u64,
    /// Whether nodes also report when they have the same groups.
    are_reports_due: bool,
    /// The groups of each store, in the last report of its node.
    reported: BTreeMap<NodeId, BTreeMap<StoreId, Vec<GroupId>>>,
    /// The time of the leader's decisions and of their application.
    cpu: Duration,
    /// Source and target of each copy.
    copies: Vec<[StoreId; 2]>,
}

fn thread_cpu() -> Result<Duration> {
    let text = fs::read_to_string("/proc/thread-self/schedstat")?;
    Ok(Duration::from_nanos(text.split(' ').next().context("no CPU time")?.parse()?))
}

fn disks(node: NodeId) -> impl Iterator<Item = StoreId> {
    (0..DISKS).map(move |disk| StoreId(u64::from(node.0) * DISKS + disk))
}

impl Fleet {
    fn new() -> Result<Self> {
        let now = BootTime(1);
        let mut fleet = Self {
            state: ClusterState::default(),
            term: Term::new(now, Duration::ZERO),
            contacts: Contacts::new(NodeId(1), RaftTiming::new(RaftTiming::ELECTION_TIMEOUT_MIN)),
            now,
            dead: BTreeSet::new(),
            group_bytes: 0,
            are_reports_due: false,
            reported: BTreeMap::new(),
            cpu: Duration::ZERO,
            copies: Vec::new(),
        };
        (1..=NODES).for_each(|node| fleet.join(NodeId(node)));
        let change = SettingsChange {
            down_out_interval: Some(DOWN_OUT),
            group_count_delay: Some(DOWN_OUT),
            ..Default::default()
        };
        fleet.state.apply(&Command::ChangeSettings(change.into()));
        for request in 1..=VOLUMES {
            let new = NewVolume {
                request,
                size_bytes: VOLUME_BYTES,
                ..sample::new_volume(&format!("vm-{request}"), REPLICAS)
            };
            fleet.state.apply(&Command::CreateVolume(new.into()));
        }
        ensure!(fleet.state.map().volumes.len() as u64 == VOLUMES, "volumes were refused");
        Ok(fleet)
    }

    fn join(&mut self, node: NodeId) {
        let new = NewNode {
            cluster_id: "c1".into(),
            name: format!("node-{}", node.0),
            address: [127, 0, 0, 1].into(),
            control_port: 8080,
            failure_domain: format!("rack-{}", node.0 % RACKS),
            instance: node.0.into(),
            founder: node.0 == 1,
            feature_level: FeatureLevel::HIGHEST,
        };
        self.state.apply(&Command::AddNode(new.into()));
        let first = sample::process(StoreId(0), Incarnation(1));
        let store = |id: StoreId| Store {
            id,
            device: format!("/dev/nvme{}n1", id.0 % DISKS),
            capacity_bytes: DISK_BYTES,
            ..first.stores[0].clone()
        };
        let process = DataProcess { stores: disks(node).map(store).collect(), ..first.clone() };
        let started = DataStarted {
            node: node.0,
            process: Some((&process).into()),
            damaged_stores: vec![],
            replaces: 0,
        };
        self.state.apply(&Command::DataStarted(started));
    }

    fn groups(&self) -> impl Iterator<Item = &Group> {
        self.state.map().groups.values()
    }

    /// Each live node beats, and reports its space if that has changed.
    fn report(&mut self) {
        let bytes = self.group_bytes;
        let mut held: BTreeMap<StoreId, Vec<GroupId>> = BTreeMap::new();
        for group in self.groups() {
            group.members.iter().for_each(|member| held.entry(member.store).or_default().push(group.id));
        }
        for node in self.state.map().nodes.keys().copied().filter(|node| !self.dead.contains(node)) {
            let (incarnation, now) = (self.state.registered(node), self.now);
            let map_version = self.state.version();
            let beat = Beat { node, incarnation, stopped: None, sent: now, map_version, heard: now };
            self.contacts.on_beat(now, &beat, None);
            self.term.on_beat(now, &self.state, &beat, true);
            let stores =
                BTreeMap::from_iter(disks(node).map(|id| (id, held.remove(&id).unwrap_or_default())));
            let space = |(id, groups): (&StoreId, &Vec<GroupId>)| proto::StoreSpace {
                store: id.0,
                capacity_bytes: DISK_BYTES,
                used_bytes: groups.len() as u64 * bytes,
                replicas: groups.iter().map(|id| proto::ReplicaSpace { group: id.0, bytes }).collect(),
                ..Default::default()
            };
            let is_new = self.are_reports_due || self.reported.get(&node) != Some(&stores);
            if let Some(incarnation) = incarnation.filter(|_| is_new) {
                let report = proto::SpaceReport::new(stores.iter().map(space).collect(), &Default::default());
                self.term.on_space(node, incarnation, report);
                self.reported.insert(node, stores);
            }
        }
    }

    /// The primaries settle their epochs, and then promote their learners.
    fn propose(&mut self) {
        for group in self.state.map().groups.values() {
            let Some(primary) = group.primary.and_then(|node| group.member(node)) else { continue };
            let propose = |node, change| Proposal { group: group.id, epoch: group.epoch, node, change };
            if !group.is_settled() {
                self.term.on_proposals([propose(primary.node, ProposedChange::Settle)]);
                continue;
            }
            for learner in group.learners() {
                self.copies.push([primary.store, learner.store]);
                self.term.on_proposals([propose(learner.node, ProposedChange::Promote)]);
            }
        }
    }

    /// Returns whether the leader has changed something.
    fn step(&mut self) -> Result<bool> {
        self.now = self.now + STEP;
        self.report();
        self.propose();
        let before = thread_cpu()?;
        let commands = self.term.decide(self.now, &self.state, &BTreeSet::new(), &self.contacts);
        commands.iter().for_each(|command| _ = self.state.apply(command));
        self.term.on_committed();
        self.cpu += thread_cpu()? - before;
        Ok(!commands.is_empty())
    }

    /// Steps until the condition holds. Returns the leader's CPU time.
    fn until(&mut self, mut is_done: impl FnMut(&Self, bool) -> bool) -> Result<Duration> {
        (self.cpu, self.copies) = Default::default();
        for _ in 0..STEPS_MAX {
            let has_changed = self.step()?;
            if is_done(self, has_changed) {
                return Ok(self.cpu);
            }
        }
        anyhow::bail!("the cluster still changes after {STEPS_MAX} steps")
    }

    /// Lets the leader choose the number of groups. The volumes are empty, so each move ends at once.
    fn grow(&mut self) -> Result<()> {
        self.until(|fleet, _| !fleet.state.map().moves.is_empty())?;
        let pools = Vec::from_iter(self.state.map().pools.values().map(|pool| pool.group_count));
        println!("the pool gets {} groups in place of {}", pools[1], pools[0]);
        let before = thread_cpu()?;
        let old = self.state.map().volumes.values().map(|volume| volume.lineage.0);
        for lineages in Vec::from_iter(old).chunks(32) {
            self.state.apply(&Command::MoveToSuccessors(MoveToSuccessors { lineages: lineages.to_vec() }));
            for stage in [MoveStage::Announced, MoveStage::Copying, MoveStage::Done].map(|stage| stage as u32)
            {
                let advance = |&lineage| Command::AdvanceMove(AdvanceMove { lineage, stage, since: 0 });
                lineages.iter().map(advance).for_each(|command| _ = self.state.apply(&command));
            }
        }
        println!("the commands that move all volumes take {:.2?} of CPU", thread_cpu()? - before);
        self.until(|fleet, _| fleet.state.map().pools.len() == 1)?;
        self.reported.clear();
        self.group_bytes = DATA_BYTES / self.groups().count() as u64;
        Ok(())
    }

    /// The leader's share of a core while clients write, so that each report differs.
    fn busy_percent(&mut self) -> Result<f64> {
        let (began, mut cpu) = (self.now, Duration::ZERO);
        self.are_reports_due = true;
        while self.now.since(began) < Duration::from_secs(20) {
            self.group_bytes += 4096;
            cpu += self.until(|_, _| true)?;
        }
        self.are_reports_due = false;
        Ok(100.0 * cpu.as_secs_f64() / self.now.since(began).as_secs_f64())
    }

    fn rest(&mut self) -> Result<Duration> {
        let mut changed = self.now;
        self.until(|fleet, has_changed| {
            changed = if has_changed { fleet.now } else { changed };
            fleet.now.since(changed) > 2 * BALANCE_AFTER
        })
    }

    /// Steps until every group has all replicas without the lost ones.
    fn rebuild(&mut self, is_lost: impl Fn(&Member) -> bool) -> Result<Duration> {
        let is_whole =
            |group: &Group| group.acting().filter(|member| !is_lost(member)).count() >= REPLICAS.into();
        self.until(|fleet, _| fleet.groups().all(is_whole))
    }

    fn kill(&mut self, name: &str, nodes: &[NodeId]) -> Result<()> {
        self.dead.extend(nodes);
        let is_lost = |member: &Member| nodes.contains(&member.node);
        let serves = |group: &Group| group.is_settled() && !group.members.iter().any(is_lost);
        let failover = self.until(|fleet, _| fleet.groups().all(serves))?;
        println!(
            "{name} takes {failover:.2?} of CPU to fail over, and {:.2?} to rebuild",
            self.rebuild(is_lost)?
        );
        Ok(())
    }

    /// The store with the most replicas, and its ratio to the mean.
    fn fullest(&self) -> Result<(NodeId, StoreId, f64)> {
        let stores = || self.reported.iter().flat_map(|(node, all)| all.iter().map(|one| (*node, one)));
        let (node, (store, groups)) = stores().max_by_key(|(_, one)| one.1.len()).context("no store")?;
        let mean = (self.groups().count() * usize::from(REPLICAS)) as f64 / stores().count() as f64;
        Ok((node, *store, groups.len() as f64 / mean))
    }
}

pub fn run() -> Result<()> {
    println!("\n{NODES} nodes in {RACKS} racks, {DISKS} disks each, {VOLUMES} volumes");
    let mut fleet = Fleet::new()?;
    fleet.grow()?;
    let replicas = (fleet.groups().count() * usize::from(REPLICAS)) as f64;
    let cpu = fleet.rest()?;
    let (node, store, ratio) = fleet.fullest()?;
    let moved = 100.0 * fleet.copies.len() as f64 / replicas;
    println!("the fullest disk has {ratio:.2} × the mean, after {moved:.0} % have moved in {cpu:.2?} of CPU");
    println!("while clients write, the decisions take {:.1} % of a core", fleet.busy_percent()?);
    fleet.join(NodeId(NODES + 1));
    fleet.rest()?;
    println!(
        "a new node moves {:.2} × its share",
        fleet.copies.len() as f64 * f64::from(NODES + 1) / replicas
    );
    let incarnation = fleet.state.registered(node).context("no data process")?.0;
    fleet.state.apply(&Command::StoreFailed(StoreFailed { node: node.0, incarnation, store: store.0 }));
    fleet.rebuild(|member| member.store == store)?;
    println!("a dead disk is rebuilt by {} others", BTreeSet::from_iter(fleet.copies.concat()).len());
    fleet.kill("a dead node", &[NodeId(3)])?;
    fleet.kill("a dead rack", &Vec::from_iter((2..=NODES).step_by(RACKS as usize).map(NodeId)))
}
