//! An operator moves the volume to another pool and back, while clients use it. Some moves are reversed.
//! In some runs the volume also has a home, which follows its writers. In others, its pool gets another number of groups,
//! or it or its clone leaves their family.
//!
//! Checked invariant: a store that is clearly above the fill limit takes no part of a move that must obey it.
//!
//! Also carries out the parts of a move that primaries send to other groups, as `volume::moves` does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, Flatten, LeaveFamily, SetPolicy, SettingsChange};
use xsan_control_core::timing::{HOME_DELAY_MAX, HOME_DELAY_MIN};
use xsan_dataplane::replication::GroupOperation;
use xsan_dataplane::store::StoreSpace;
use xsan_dataplane::volume::Route;
use xsan_dataplane::volume::pending::Answer;
use xsan_formats::cold::COLD_AFTER_MS;
use xsan_formats::error::{Code, Retry};
use xsan_formats::ids::{BlockKey, GroupId, Lineage, VolumeHandle, VolumeId};
use xsan_formats::map::{ClusterMap, Durability, Group, Move, MoveStage, Pool, Room, Volume};
use xsan_formats::policy::{Locality, Media, Priority, Spread};
use xsan_formats::proto::PolicyChange;
use xsan_formats::proto::command::{CancelMove, ChangeGroupCount};

use crate::plan::{MS, SECOND};
use crate::process::{Input, Process, Purpose};
use crate::world::{Event, SETTLE_MAX, World};

const VOLUME: VolumeId = VolumeId(1);
/// Policies that ask for different pools. Their failure domains are the same here.
const POLICIES: [(&str, Spread); 2] = [("here", Spread::Domains), ("there", Spread::Nodes)];
const PLACE_TIMEOUT: u64 = 30 * SECOND;
/// Reports sample the fill of a store. It does not change by this many percent between two, and back.
const SAMPLING_PERCENT: u64 = 8;
/// The highest fill limit that an operator may set, in percent.
const FILL_LIMIT_MAX: u8 = 95;
const BACKOFF: u64 = 10 * MS;

/// Parts of moving blocks that have no result yet.
#[derive(Default)]
pub struct Places {
    /// The volumes and snapshots that have ever taken part in a move.
    movers: BTreeSet<VolumeId>,
    all: BTreeMap<u64, Place>,
    next: u64,
    /// Blocks of which clients have learned that they moved.
    pub moved: u64,
    /// Since when the store of each host is clearly above the fill limit.
    above_since: BTreeMap<usize, u64>,
}

impl Places {
    /// Drops the parts that a dead process has sent.
    pub fn end_of(&mut self, host: usize) {
        self.all.retain(|_, place| place.host != host);
    }
}

struct Place {
    host: usize,
    generation: u64,
    group: GroupId,
    token: u64,
    operation: GroupOperation,
    deadline: u64,
    /// When it was last sent, and to which host, if its move must obey the fill limit.
    limited: Option<(u64, usize)>,
}

/// The volume that clients use. Its snapshots and clones are in the same pool.
pub fn volume(map: &ClusterMap) -> Option<&Volume> {
    map.volumes.get(&VOLUME)
}

impl World {
    pub fn create_policies(&mut self) {
        for (name, spread) in POLICIES {
            let replica_count = Some(
                u32::from(self.plan.replica_count)
                    + u32::from(self.plan.crowded.is_some() && spread == Spread::Nodes),
            );
            let spread = Some(spread.to_message());
            let change = PolicyChange { name: name.into(), replica_count, spread, ..PolicyChange::default() };
            self.control.apply(&Command::CreatePolicy(change));
        }
        for name in ["default", POLICIES[0].0].into_iter().filter(|_| self.plan.packs()) {
            let compression = Some(self.plan.compression().to_message());
            let priority = Some(Priority::Low.to_message());
            let change = PolicyChange { name: name.into(), compression, priority, ..PolicyChange::default() };
            self.control.apply(&Command::ChangePolicy(change));
        }
        if self.plan.has_home {
            for name in ["default", POLICIES[0].0] {
                let locality = Some(Locality::Home.to_message());
                let change = PolicyChange { name: name.into(), locality, ..PolicyChange::default() };
                self.control.apply(&Command::ChangePolicy(change));
            }
            let change = SettingsChange { home_delay: Some(HOME_DELAY_MIN), ..Default::default() };
            self.control.apply(&Command::ChangeSettings(change.into()));
        }
    }

    /// Creates the policies of a run with cold data. Returns the one with which the volume begins.
    pub fn create_cold_policies(&mut self) -> Option<&'static str> {
        let cold = self.plan.cold?;
        self.create_policies();
        for ((name, _), code) in POLICIES.into_iter().zip(cold.codes) {
            let Some(code) = code else { continue };
            self.control.apply(&Command::ChangePolicy(PolicyChange {
                name: name.into(),
                erasure: (code.data > 1).then(|| code.to_message()),
                media: cold.is_tiered.then(|| Media::Ssd.to_message()),
                cold_media: cold.is_tiered.then(|| Media::Hdd.to_message()),
                cold_after_ms: Some(*COLD_AFTER_MS.start()),
                compression: self.plan.packs().then(|| self.plan.compression().to_message()),
                ..PolicyChange::default()
            }));
            assert!(self.control.state.policies().get(name).is_some_and(|policy| policy.cold_after_ms > 0));
        }
        Some(POLICIES[0].0)
    }

    /// Keeps the volume in its pool from now on, wherever its writers are.
    pub fn keep_home(&mut self) -> Result<(), String> {
        if !self.plan.has_home {
            return Ok(());
        }
        let change = SettingsChange { home_delay: Some(HOME_DELAY_MAX), ..Default::default() };
        self.control.apply(&Command::ChangeSettings(change.into()));
        self.spread_state();
        // A move that was proposed before may still commit.
        self.run_for(self.now + 2 * SECOND)
    }

    pub fn fault_move(&mut self, host: usize, _: usize) {
        if self.plan.has_leaving_clones() && !self.random.one_in(20) {
            return self.fault_leave_family(host);
        }
        let map = self.control.state.map();
        let Some(volume) = volume(map) else { return };
        let present = map.moves.get(&volume.lineage).map(|_| volume.lineage.0);
        let there = volume.policy == POLICIES[1].0;
        let policy = POLICIES[usize::from(!there)].0.to_owned();
        match present {
            Some(_) if self.random.one_in(2) => {}
            Some(lineage) if self.random.one_in(3) => {
                self.propose(host, Command::CancelMove(CancelMove { lineage }))
            }
            // A new group might get only wiped stores, and wait for a forced removal. The API refuses such a move.
            None if self.listed_wiped_stores() >= usize::from(self.plan.replica_count) => {}
            _ => self.propose(
                host,
                Command::SetPolicy(SetPolicy { volume: VOLUME.0, policy, related: true, replica_count: 0 }),
            ),
        }
    }

    fn fault_leave_family(&mut self, host: usize) {
        let Some(&(clone, _)) = self.clones().first() else { return };
        // As in `fault_move`.
        if self.listed_wiped_stores() >= usize::from(self.plan.replica_count) {
            return;
        }
        let policy = ["", "", POLICIES[0].0, POLICIES[1].0][self.random.index(4)].to_owned();
        let volume = if self.random.one_in(2) { clone } else { VOLUME };
        self.propose(host, Command::Flatten(Flatten { volume: clone.0 }));
        self.propose(host, Command::LeaveFamily(LeaveFamily { volume: volume.0, policy }));
    }

    /// The volume or snapshot whose handle is in a key. Without leaving clones, all have the routes of the volume.
    fn reader<'a>(&self, map: &'a ClusterMap, key: BlockKey) -> Option<&'a Volume> {
        if !self.plan.has_leaving_clones() || key.handle() == VolumeHandle::FIRST {
            return volume(map);
        }
        map.volumes.values().find(|volume| volume.handle == key.handle())
    }

    /// Gives the common pool of the volume a successor, or reverses the move there. The leader does the rest.
    ///
    /// The leader's own choice of the number needs dozens of stores.
    pub fn fault_change_group_count(&mut self, host: usize, _: usize) {
        let state = &self.control.state;
        let Some(volume) = volume(state.map()) else { return };
        let (lineage, own) = (volume.lineage, &state.map().pools[&volume.pool]);
        if state.changes_group_count(lineage) && self.random.one_in(4) {
            return self.propose(host, Command::CancelMove(CancelMove { lineage: lineage.0 }));
        }
        let is_behind = state.successor(own).is_some() && !self.random.one_in(10);
        let Some(pool) = state.newest_pool_like(&Pool { home: None, ..own.clone() }) else { return };
        if is_behind
            || state.map().pools.len() > 4
            || self.listed_wiped_stores() >= usize::from(self.plan.replica_count)
        {
            return;
        }
        let is_large = self.plan.seed % 100 == 21 && pool.id.0 == 1;
        let group_count = if is_large { 512 } else { 1 << self.random.below(5) };
        self.propose(
            host,
            Command::ChangeGroupCount(ChangeGroupCount { pool: pool.id.0.into(), group_count }),
        );
    }

    /// Checks that the leader brings the volume to the newest pool, and then lets it begin no more moves.
    pub fn finish_group_counts(&mut self) -> Result<(), String> {
        if self.plan.weights.change_group_count == 0 {
            return Ok(());
        }
        // A command that was proposed before may still commit.
        self.run_for(self.now + 2 * SECOND)?;
        self.run_until(SETTLE_MAX, |world| {
            let state = &world.control.state;
            let is_short =
                |(pool, group): (&Pool, &Group)| group.acting().count() < usize::from(pool.replica_count);
            let is_left = |volume: &Volume| {
                state.successor(&state.map().pools[&volume.pool]).is_some() && state.may_move(volume.lineage)
            };
            world.is_quiet() && (state.groups().any(is_short) || !volume(state.map()).is_some_and(is_left))
        })?;
        let change = SettingsChange { group_count_delay: Some(Duration::ZERO), ..Default::default() };
        self.control.apply(&Command::ChangeSettings(change.into()));
        self.spread_state();
        self.run_for(self.now + 2 * SECOND)
    }

    /// The operator gives up three replicas, which may not fit.
    pub fn return_to_two_replicas(&mut self) -> Result<(), String> {
        let is_back = |world: &Self| {
            let state = &world.control.state;
            volume(state.map())
                .is_some_and(|volume| state.map().pools[&state.destination(volume)].replica_count == 2)
        };
        // Commands that were proposed before may still commit.
        self.run_for(self.now + 5 * SECOND)?;
        for _ in 0..SETTLE_MAX / SECOND {
            if is_back(self) {
                return if self.plan.cold.is_some() { self.make_room_for_move() } else { Ok(()) };
            }
            self.propose(
                0,
                Command::SetPolicy(SetPolicy {
                    volume: VOLUME.0,
                    policy: POLICIES[0].0.to_owned(),
                    related: true,
                    replica_count: 0,
                }),
            );
            self.run_for(self.now + SECOND)?;
        }
        Err("the move to three replicas cannot be reversed".to_owned())
    }

    /// Cold data arrives hot, so its move obeys the fill limit even for fewer replicas. The operator raises that meanwhile.
    fn make_room_for_move(&mut self) -> Result<(), String> {
        for fill_limit_percent in [Some(FILL_LIMIT_MAX), self.plan.crowded] {
            let change = SettingsChange { fill_limit_percent, ..Default::default() };
            self.control.apply(&Command::ChangeSettings(change.into()));
            self.places.above_since.clear();
            self.run_until(SETTLE_MAX, Self::is_quiet)?;
        }
        Ok(())
    }

    /// Notes the stages of moves that were committed.
    pub fn note_moves(&mut self, before: &ClusterState, command: &Command) {
        let map = self.control.state.map();
        self.places
            .movers
            .extend(map.moves.keys().flat_map(|from| map.moving_volumes(*from)).map(|one| one.id));
        let has_left = |one: &&Volume| {
            let now = self.control.state.map().volumes.get(&one.id);
            one.is_leaving && one.snapshot_of.is_none() && now.is_some_and(|now| !now.is_leaving)
        };
        if let Some(id) = before.map().volumes.values().find(has_left).map(|one| one.id) {
            self.count(if id == VOLUME { "volume left its family" } else { "clone left its family" });
        }
        if let Command::AdvanceMove(advance) = command {
            self.check_stage_is_known(before.map(), Lineage(advance.lineage));
        }
        match command {
            Command::AdvanceMove(advance) if advance.stage == MoveStage::Copying as u32 => {
                self.count("volume moved to another pool")
            }
            Command::AdvanceMove(advance) if advance.stage == MoveStage::Turning as u32 => {
                self.count("move reversed")
            }
            Command::MoveHome(_) => self.count("home moved"),
            Command::ChangeGroupCount(change) if change.group_count > 256 => {
                self.count("pool got more than 256 groups")
            }
            Command::ChangeGroupCount(_) => self.count("pool got a successor"),
            Command::MoveToSuccessors(_) => self.count("move to a successor began"),
            Command::RemovePool(_) => self.count("pool removed"),
            _ => {}
        }
    }

    /// A stage that only informs may end once no data process with a lease acts on an older map.
    fn check_stage_is_known(&mut self, before: &ClusterMap, lineage: Lineage) {
        let has_ended = |one: &&Move| self.control.state.map().moves.get(&lineage) != Some(*one);
        let informs = |one: &&Move| matches!(one.stage, MoveStage::Announced | MoveStage::Done);
        let Some(ended) = before.moves.get(&lineage).filter(has_ended).filter(informs) else { return };
        for host in &self.hosts {
            let Some(process) = &host.process else { continue };
            let has_lease = host.clock(self.now).0 < process.lease_until;
            if has_lease && !process.map.groups.is_empty() && process.map.version < ended.since {
                let (stage, node) = (ended.stage, host.node);
                self.ledger
                    .violation
                    .get_or_insert(format!("the stage {stage:?} ends before node {node} knows it"));
            }
        }
    }

    /// Notes whether the store of a host is clearly above the fill limit.
    pub fn note_fill(&mut self, host: usize, space: &StoreSpace) {
        let limit = u64::from(self.control.state.settings().fill_limit_percent);
        if space.used_bytes * 100 > space.capacity_bytes * (limit + SAMPLING_PERCENT) {
            self.places.above_since.entry(host).or_insert(self.now);
        } else {
            self.places.above_since.remove(&host);
        }
    }

    /// A store can fall below the limit between two reports, when several blocks leave it at once.
    pub fn watch_fill(&mut self, host: usize) {
        if self.places.above_since.contains_key(&host)
            && let Some(space) = self.space_of(self.hosts[host].node)
        {
            self.note_fill(host, &space);
        }
    }

    /// The route to a block, as a host knows it. `key` names the block by its first lineage.
    pub fn locate(&self, host: usize, key: BlockKey) -> Option<Route> {
        let process = self.hosts[host].process.as_ref()?;
        Some(process.moved.locate(&process.map, self.reader(&process.map, key)?, key.index))
    }

    /// The group and lineage of a block, after all moves.
    pub fn place_of(&self, key: BlockKey) -> (GroupId, BlockKey) {
        let map = self.control.state.map();
        let volume = volume(map).expect("the volume is never deleted");
        let key = BlockKey { lineage: volume.lineage, ..key };
        (map.pools[&volume.pool].group_of(key.lineage, key.index), key)
    }

    /// Takes the answer that a block has moved.
    pub fn on_moved(&mut self, host: usize, key: BlockKey, route: Route) {
        if let Some(process) = &self.hosts[host].process
            && let Some(volume) = self.reader(&process.map, key)
        {
            // Its clients would wait until the copy of another volume has ended.
            let is_sent_away = self.plan.has_leaving_clones() && !self.places.movers.contains(&volume.id);
            assert!(
                !is_sent_away,
                "a block of {} counts as moved, although it stays in its family",
                volume.name
            );
            self.places.moved += u64::from(process.moved.add(&process.map, volume, key.index, route));
        }
    }

    /// A primary sends a part of a block to the block's new group.
    pub fn begin_place(&mut self, host: usize, group: GroupId, token: u64, operation: GroupOperation) {
        self.places.next += 1;
        let number = self.places.next;
        let (generation, deadline) = (self.hosts[host].generation, self.now + PLACE_TIMEOUT);
        self.places
            .all
            .insert(number, Place { host, generation, group, token, operation, deadline, limited: None });
        self.after(1, Event::Place { number });
    }

    pub fn try_place(&mut self, number: u64) {
        let Some(place) = self.places.all.get(&number) else { return };
        let (host, operation) = (place.host, place.operation.clone());
        let Some(process) = self.process_of(host, place.generation) else {
            self.places.all.remove(&number);
            return;
        };
        let key = operation.key().expect("a part belongs to a block");
        let map = process.map.clone();
        let one = map.moves.to(key.lineage).map(|(_, one)| one);
        let Some(pool) = one.and_then(|one| map.pools.get(&one.pool)) else {
            return self.end_place(number, Err(Code::Fenced));
        };
        let group = pool.group_of(key.lineage, key.index);
        let has_data = matches!(operation, GroupOperation::Place { data: Some(_), .. });
        let is_limited =
            map.copied_from(key.lineage).and_then(|from| map.room_needed(from)) == Some(Room::Free);
        let primary =
            map.route(group).filter(|_| has_data && is_limited).map(|(node, ..)| node.0 as usize - 1);
        self.places.all.get_mut(&number).expect("found above").limited = primary.map(|host| (self.now, host));
        let purpose = Purpose::Place(number);
        if self.start_call(host, purpose, group, Durability::EveryWrite, operation).is_none() {
            self.after(BACKOFF, Event::Place { number });
        }
    }

    fn end_place(&mut self, number: u64, result: Result<(), Code>) {
        if let Some(Place { host, group, token, .. }) = self.places.all.remove(&number) {
            self.input(host, Input::Placed { group, token, result });
        }
    }

    /// Handles the answer to a part. The process is in a turn, so the result goes to its inbox directly.
    pub fn on_place_answer(&mut self, process: &mut Process, number: u64, result: Result<Answer, Code>) {
        let Some(place) = self.places.all.get(&number) else { return };
        match result {
            Err(code) if code.retry() != Retry::Never && self.now < place.deadline => {
                self.after(BACKOFF, Event::Place { number });
            }
            result => {
                let Place { group, token, limited, .. } =
                    self.places.all.remove(&number).expect("found above");
                let was_above = |(sent, host): &(u64, usize)| {
                    self.places.above_since.get(host).is_some_and(|since| since < sent)
                };
                if let Some((_, host)) = limited.filter(|limited| result.is_ok() && was_above(limited)) {
                    self.ledger.violation =
                        Some(format!("host {host} takes a part of a move above the fill limit"));
                }
                if limited.is_some() && matches!(result, Err(Code::StorageFull)) {
                    self.count("move stopped at the fill limit");
                }
                process.inbox.push_back(Input::Placed { group, token, result: result.map(drop) });
            }
        }
    }
}
