//! Cold data at the members of groups: units without recent writes leave the replicas, and become fragments at keepers.
//!
//! Clients always write to replicas. Each unit is its own stripe, and no stripe is ever updated. So there is no write
//! hole, and the order of a group knows only one more kind of entry: the stub (`primary::stubs`).
//!
//! - `sweep` cools and warms units, by `ages` and `heat`. `audit` and `rebuild` keep the keepers complete.
//! - `cooling` schedules both for one group, and this file gives the groups of a shard their turns.
//! - `reads` and `fetch` read cold pages. `calls` talks to the keepers, whose side is `replication::keeper`.
//!
//! *Stable* means flushed on every acting member, in a settled epoch.
//!
//! Invariant: every stub that a power loss could bring back has its fragments on stable media at all present keepers,
//! except those that a fault has destroyed.
//!
//! Rejected: updating stripes, which needs a rollback log or a second phase for each write.

mod ages;
mod audit;
mod calls;
mod code;
mod cooling;
mod fetch;
mod heat;
mod layout;
mod reads;
mod rebuild;
mod sweep;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use xsan_formats::ids::{BlockKey, GroupId, NodeId, Version};
use xsan_formats::limits::PAGES_PER_WRITE_MAX;
use xsan_formats::map::{ClusterMap, Pool};
use xsan_formats::units::{PAGES_PER_UNIT, UNITS_PER_BLOCK};
use xsan_formats::wire::header::Header;

use super::context::{Context, ReadJob};
use super::group::Group;
use super::primary::Primary;
use super::status::MissingFragments;
use crate::group_map::GroupMap;
use crate::hash::DeterministicMap;
use crate::net::frame::Frame;
use crate::store::StoreView;
use ages::Delays;
use calls::{Address, Answer, Caller, Calls};
use cooling::Cooling;
use heat::Heat;
use layout::Layout;
use reads::ColdRead;

/// Most units that are cooled, warmed or rebuilt together.
const BATCH_UNITS: usize = PAGES_PER_WRITE_MAX / PAGES_PER_UNIT;
/// Most groups of a shard with a batch in flight. Each takes two of the largest buffers.
const RUNNING_MAX: usize = 4;
const POOL_BYTES_PER_RUNNING: usize = 20 << 20;
/// Most steps in one call. A step that examines one block takes about a microsecond.
const STEPS_MAX: usize = 512;
/// Most blocks of a group that are known to have damaged fragments. A deep scrub finds the others.
const SUSPECTS_MAX: usize = 256;
/// The interval at which groups note their versions, and look for due tasks.
const PERIOD_NS: u64 = 100_000_000;

type Groups = GroupMap<Group>;

/// The result of one step of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Continues,
    /// The next tick tries again.
    Waits,
    Ends,
}

/// Everything that a task may use during one step.
struct Work<'a, 'b> {
    primary: &'a mut Primary,
    context: &'a mut Context<'b>,
    calls: &'a mut Calls,
    layout: &'a Arc<Layout>,
    delays: &'a Delays,
    heat: &'a Heat,
    task: u64,
}

impl<'a, 'b> Work<'a, 'b> {
    fn view(&self) -> &'b dyn StoreView {
        self.context.stores.view(self.primary.replica.store)
    }

    /// The versions of a block's units once all present entries are applied.
    fn versions(&self, key: BlockKey) -> [Version; UNITS_PER_BLOCK] {
        self.primary.replica.unit_versions_after(self.context, key, self.primary.replica.last.seq)
    }

    fn caller(&self) -> Caller {
        Caller::Task(self.layout.group, self.task)
    }

    fn address(&self, keeper: usize, key: BlockKey) -> Address<'a> {
        Address { caller: self.caller(), layout: self.layout, keeper, key }
    }
}

/// The cold data of all groups that have a replica on this shard.
#[derive(Debug, Default)]
pub(super) struct Cold {
    groups: BTreeMap<GroupId, Cooling>,
    has_tiers: bool,
    calls: Calls,
    reads: DeterministicMap<u64, Box<ColdRead>>,
    delays: Delays,
    heat: Heat,
    /// Each group with a task is in one of these: it waits for its turn, for the next tick, or for an answer.
    ready: VecDeque<GroupId>,
    waiting: Vec<GroupId>,
    running: BTreeSet<GroupId>,
    next_period_ns: u64,
}

impl Cold {
    pub fn on_map(&mut self, map: &ClusterMap, groups: &Groups) {
        let coded = map.pools.values().filter(|pool| pool.code.is_some());
        let here = coded.flat_map(Pool::groups).filter(|id| groups.contains_key(id));
        let (mut before, has_new_delays) = (std::mem::take(&mut self.groups), self.delays.update(map));
        for layout in here.filter_map(|id| Layout::of(map, id)) {
            let mut cooling = match before.remove(&layout.group) {
                Some(mut cooling) if *cooling.layout != layout => {
                    cooling.restart(layout);
                    cooling
                }
                known => known.unwrap_or_else(|| Cooling::new(layout)),
            };
            if has_new_delays {
                cooling.on_delays_changed();
            }
            self.groups.insert(cooling.layout.group, cooling);
        }
        self.has_tiers = map.pools.values().any(Pool::is_tiered);
        let has_task = |id: &GroupId| self.groups.get(id).is_some_and(Cooling::has_task);
        self.ready.retain(has_task);
        self.waiting.retain(has_task);
        self.running.retain(has_task);
        self.calls.forget_puts(|caller| matches!(caller, Caller::Task(id, task) if self.groups.get(&id).is_some_and(|one| one.task == task)));
    }

    pub fn on_tick(&mut self, groups: &mut Groups, context: &mut Context<'_>) {
        self.calls.resend(context.now_ns, context.out);
        for answer in self.calls.on_tick(context.now_ns) {
            self.on_answer(groups, context, answer);
        }
        // Groups that waited for the pace keep their places, so that each gets its turn.
        self.waiting.drain(..).rev().for_each(|id| self.ready.push_front(id));
        if context.now_ns >= self.next_period_ns {
            self.next_period_ns = context.now_ns + PERIOD_NS;
            self.heat.on_tick(context.now_ns, self.delays.shortest_ns.unwrap_or(0));
            for id in Vec::from_iter(self.groups.keys().copied()) {
                self.visit(groups, context, id);
            }
        } else if let Some(order) = context.shared.scrubber.running {
            self.visit(groups, context, order.group);
        }
        self.run(groups, context);
    }

    /// Notes the newest version of a group, and starts its due tasks.
    fn visit(&mut self, groups: &mut Groups, context: &mut Context<'_>, id: GroupId) {
        let (Some(cooling), Some(group)) = (self.groups.get_mut(&id), groups.get(&id)) else { return };
        cooling.notes.note(context.now_ns, group.replica().last);
        if context.shared.replaced_stubs.remove(&id) {
            cooling.on_stub_replaced();
        }
        self.with(groups, context, id, |cooling, work| {
            if work.primary.may_cool(work.context) {
                cooling.on_tick(work);
            }
        });
        if self.groups[&id].has_task() && !self.running.contains(&id) && !self.ready.contains(&id) {
            self.ready.push_back(id);
        }
    }

    /// Lets the ready groups take steps in turn.
    fn run(&mut self, groups: &mut Groups, context: &mut Context<'_>) {
        let running_max = (context.shared.pool.arena().1 / POOL_BYTES_PER_RUNNING).clamp(1, RUNNING_MAX);
        for _ in 0..STEPS_MAX {
            let Some(id) = self.take_ready(running_max) else { return };
            // A group that cannot work now is queued again by a later visit.
            let progress = self.with(groups, context, id, |cooling, work| {
                work.primary.may_cool(work.context).then(|| cooling.advance(work))
            });
            match progress.flatten() {
                Some(_) if self.groups[&id].is_running() => _ = self.running.insert(id),
                Some(Progress::Continues) => self.ready.push_back(id),
                Some(Progress::Waits) => self.waiting.push(id),
                Some(Progress::Ends) | None => {}
            }
        }
    }

    /// One audit may run above the limit, so that sweeps that wait for slow keepers delay no rebuild.
    fn take_ready(&mut self, running_max: usize) -> Option<GroupId> {
        let has_audit = |id: &GroupId| self.groups[id].has_audit();
        if self.running.len() < running_max {
            return self.ready.pop_front();
        }
        if self.running.len() > running_max || self.running.iter().any(has_audit) {
            return None;
        }
        let index = self.ready.iter().position(has_audit)?;
        self.ready.remove(index)
    }

    /// Calls `act` if this shard leads the group.
    fn with<T>(
        &mut self,
        groups: &mut Groups,
        context: &mut Context<'_>,
        id: GroupId,
        act: impl FnOnce(&mut Cooling, &mut Work<'_, '_>) -> T,
    ) -> Option<T> {
        let Group::Primary(primary) = groups.get_mut(&id)? else { return None };
        let cooling = self.groups.get_mut(&id)?;
        let (layout, task) = (&Arc::clone(&cooling.layout), cooling.task);
        let (calls, delays, heat) = (&mut self.calls, &self.delays, &self.heat);
        Some(act(cooling, &mut Work { primary, context, calls, layout, delays, heat, task }))
    }

    /// Passes an event to a task that still waits for it.
    fn resume(
        &mut self,
        groups: &mut Groups,
        context: &mut Context<'_>,
        (id, task): (GroupId, u64),
        act: impl FnOnce(&mut Cooling, &mut Work<'_, '_>),
    ) {
        if !self.running.contains(&id) || self.groups[&id].task != task {
            return;
        }
        self.with(groups, context, id, act);
        if !self.groups[&id].is_running() {
            self.running.remove(&id);
            // Stubs must follow their fragments soon, because only they free space.
            if self.groups[&id].has_stored() {
                self.ready.push_front(id)
            } else {
                self.ready.push_back(id)
            }
            self.run(groups, context);
        }
    }

    fn on_answer(&mut self, groups: &mut Groups, context: &mut Context<'_>, answer: Answer) {
        match answer.caller {
            Caller::Read(number) => self.on_read_answer(groups, context, number, answer),
            Caller::Task(id, task) => {
                self.resume(groups, context, (id, task), |cooling, work| cooling.on_answer(work, answer))
            }
        }
    }

    pub fn on_reply(&mut self, groups: &mut Groups, context: &mut Context<'_>, frame: Frame) {
        if let Some(answer) = self.calls.on_reply(frame, context.now_ns) {
            self.on_answer(groups, context, answer);
        }
    }

    pub fn on_peer_lost(&mut self, groups: &mut Groups, context: &mut Context<'_>, node: NodeId) {
        for answer in self.calls.on_peer_lost(node, context.now_ns) {
            self.on_answer(groups, context, answer);
        }
    }

    pub fn on_peer_up(&mut self, node: NodeId) {
        self.groups.values_mut().for_each(|cooling| cooling.on_peer_up(node));
    }

    /// A member reports random reads of a block.
    pub fn on_heat(&mut self, header: &Header) {
        if self.groups.get(&header.group).is_some_and(|cooling| cooling.layout.is_tiered) {
            self.heat.on_report(header.key, header.request_id);
        }
    }

    /// The reads that wait for keepers.
    pub fn read_jobs(&mut self) -> impl Iterator<Item = &mut ReadJob> {
        self.reads.values_mut().map(|read| &mut read.job)
    }

    /// A group with an audit or a sweep in progress.
    pub fn busy_group(&self) -> Option<GroupId> {
        self.ready.front().or(self.waiting.first()).or(self.running.first()).copied()
    }

    pub fn needs_ticks(&self) -> bool {
        !self.calls.is_idle()
    }

    pub fn missing_fragments(&self) -> Vec<MissingFragments> {
        self.groups.values().filter_map(Cooling::missing).collect()
    }
}
