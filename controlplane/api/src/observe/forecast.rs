//! Forecasts which replicas move, and how full the stores will be, when nodes join, leave or are marked out.
//!
//! Used for dry runs and for the progress of resync, in clusters of level `SPACE` or above.
//! A forecast runs the leader's own planner on a copy of the cluster state until nothing moves any more.
//! Every planned replica counts as complete at once. A forecast reads nothing but the survey.

use std::collections::{BTreeMap, BTreeSet};

use xsan_control_core::lease::Health;
use xsan_control_core::placement::space::{PlanInput, Shortage, SpacePlanner};
use xsan_control_core::placement::usage::{StoreSpace, Usage};
use xsan_control_core::placement::{NodeView, reports};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, GroupChange};
use xsan_control_core::time::BootTime;
use xsan_protocol::ids::{Epoch, GroupId, NodeId, StoreId};
use xsan_protocol::map::{Group, Member, Pool};
use xsan_protocol::placement::Replica;
use xsan_protocol::policy::Media;

use super::survey::Survey;

/// Limit of planning rounds, each of which moves some groups. Moves of later rounds are not counted.
const ROUNDS_MAX: usize = 1000;

/// The changes until every replica is on its target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forecast {
    /// The number of replicas that each node receives.
    pub moves: BTreeMap<NodeId, u64>,
    pub keeper_moves: u64,
    /// Further replicas and keepers on other media than their pool wants.
    pub misplaced: usize,
    /// Of replicas and fragments.
    pub bytes: u64,
    /// Replicas that move to another store of their node. Their groups lack them meanwhile.
    pub moves_within_nodes: u64,
    /// Replicas and keepers that stay on leaving stores, by store.
    pub stranded: BTreeMap<StoreId, u64>,
    pub shortage: Shortage,
    /// The node with the fullest store, and the fill of that store in percent.
    pub fullest: Option<(NodeId, u64)>,
}

/// Forecasts the moves that follow from `state`, a copy of the survey's state that may contain changes.
///
/// `joined`: a new store, also of a node that joins, and its capacity. The survey does not contain it.
pub fn forecast(survey: &Survey, mut state: ClusterState, joined: Option<(Replica, u64)>) -> Forecast {
    let mut usage = usage(survey);
    let view = |health| NodeView { health, confirmed: state.version(), slow: false };
    let health = |node| if survey.serves(node) { Health::Up } else { Health::Gone };
    let mut nodes: BTreeMap<NodeId, NodeView> =
        state.map().nodes.keys().map(|node| (*node, view(health(*node)))).collect();
    if let Some((Replica { node, store }, capacity_bytes)) = joined {
        nodes.insert(node, view(Health::Up));
        usage.stores.insert((node, store), StoreSpace { capacity_bytes, used_bytes: 0 });
    }
    let (out, shares) = (survey.out(), shares(&state, &usage));
    let mut planner = SpacePlanner::default();
    let mut forecast = Forecast::default();
    for _ in 0..ROUNDS_MAX {
        planner.update(&PlanInput {
            now: BootTime(0),
            state: &state,
            nodes: &nodes,
            out: &out,
            usage: &usage,
        });
        forecast.shortage = planner.shortage();
        let groups = state.groups().map(|(pool, group)| (usize::from(pool.replica_count), group));
        let next = |(count, group): (usize, &Group)| {
            let able = |replica: &&Replica| nodes[&replica.node].health == Health::Up;
            let targets: Vec<Replica> = planner.targets()[&group.id].iter().filter(able).copied().collect();
            move_to_targets(&state, group, &targets, count)
        };
        let changes: Vec<GroupChange> = groups.filter_map(next).collect();
        let moves_replicas = !changes.is_empty();
        for change in &changes {
            let share = shares.get(&change.group).copied().unwrap_or(u64::MAX);
            forecast.count(&state.map().groups[&change.group], change, share, &mut usage);
        }
        apply_settled(&mut state, changes);
        let keepers = planner.complete_keepers(&mut state, &mut usage);
        if !moves_replicas && keepers.is_empty() {
            break;
        }
        forecast.keeper_moves += keepers.len() as u64;
        forecast.bytes += keepers.iter().map(|keeper| keeper.bytes).sum::<u64>();
    }
    let stores = state.map().nodes.values().flat_map(|node| &node.data).flat_map(|data| &data.stores);
    for store in stores.filter(|store| store.leaving) {
        let groups =
            state.groups().filter(|(_, group)| group.members.iter().any(|member| member.store == store.id));
        let keepers =
            state.groups().flat_map(|(_, group)| &group.keepers).filter(|keeper| keeper.store == store.id);
        forecast.stranded.insert(store.id, (groups.count() + keepers.count()) as u64);
    }
    forecast.misplaced =
        count_misplaced(survey, &state).saturating_sub(count_misplaced(survey, &survey.state));
    let percent = |space: &StoreSpace| space.used_bytes.saturating_mul(100) / space.capacity_bytes.max(1);
    let stays = |node: &NodeId| state.candidates(&out).iter().any(|candidate| candidate.node == *node);
    let stores = usage.stores.iter().filter(|((node, _), _)| stays(node));
    forecast.fullest =
        stores.map(|((node, _), space)| (*node, percent(space))).max_by_key(|(_, percent)| *percent);
    forecast
}

fn count_misplaced(survey: &Survey, state: &ClusterState) -> usize {
    state.map().pools.values().flat_map(|pool| misplaced(survey, state, pool)).sum()
}

/// Counts the replicas and the keepers of a pool that `state` has on other media than the pool wants.
pub fn misplaced(survey: &Survey, state: &ClusterState, pool: &Pool) -> [usize; 2] {
    let is_misplaced = |node, store, media: Media| {
        survey.store(node, store).is_some_and(|store| !media.includes(&store.media))
    };
    let groups = || pool.groups().map(|group| &state.map().groups[&group]);
    let (members, keepers) =
        (groups().flat_map(|group| &group.members), groups().flat_map(|group| &group.keepers));
    [
        members.filter(|member| is_misplaced(member.node, member.store, pool.media)).count(),
        keepers.filter(|keeper| is_misplaced(keeper.node, keeper.store, pool.keeper_media())).count(),
    ]
}

/// For each group with keepers, the most that one of its replicas adds to the used space of a store.
///
/// Stubs take slots and fragments take units. A store counts only the scarcer of the two, so its groups report more
/// than it uses. The leader sees that in the reports after each move, but a forecast gets none.
fn shares(state: &ClusterState, usage: &Usage) -> BTreeMap<GroupId, u64> {
    let coded = BTreeSet::from_iter(state.groups().filter_map(|(pool, group)| pool.code.and(Some(group.id))));
    let mut sums = BTreeMap::<_, (u64, u64)>::new();
    for ((group, node, store), bytes) in &usage.replicas {
        let (with_stubs, others) = sums.entry((*node, *store)).or_default();
        let sum = if coded.contains(group) { with_stubs } else { others };
        *sum += bytes;
    }
    let mut shares = BTreeMap::new();
    for ((group, node, store), bytes) in usage.replicas.iter().filter(|(key, _)| coded.contains(&key.0)) {
        let Some(space) = usage.stores.get(&(*node, *store)) else { continue };
        let (with_stubs, others) = sums[&(*node, *store)];
        let counted = space.used_bytes.saturating_sub(others).min(with_stubs);
        let share = u128::from(*bytes) * u128::from(counted) / u128::from(with_stubs.max(1));
        let most: &mut u64 = shares.entry(*group).or_default();
        *most = u64::try_from(share).expect("a part of the bytes").max(*most);
    }
    shares
}

/// Applies changes, and settles their epochs.
pub fn apply_settled(state: &mut ClusterState, changes: Vec<GroupChange>) {
    let settled = |change: &GroupChange| {
        let expected = Epoch(change.expected.0 + 1);
        GroupChange { expected, settle: true, ..change.clone() }
    };
    let settled = changes.iter().map(settled).collect();
    state.apply(&Command::ReconfigureGroups(changes.into_iter().collect()));
    state.apply(&Command::ReconfigureGroups(settled));
}

/// Estimates the bytes of replicas that are planned but not started yet, and those that new keepers lack.
///
/// The sum has the bytes that groups lack and, if replicas will move, those of `bytes_below_mean`.
/// The estimate comes from a single plan, because every cluster status requests it.
pub fn waiting_bytes(survey: &Survey) -> u64 {
    let (state, usage, out) = (&*survey.state, usage(survey), survey.out());
    let view = |health| NodeView { health, confirmed: state.version(), slow: false };
    let health = |node| if survey.serves(node) { Health::Up } else { Health::Gone };
    let nodes = state.map().nodes.keys().map(|node| (*node, view(health(*node)))).collect();
    let mut planner = SpacePlanner::default();
    planner.update(&PlanInput { now: BootTime(0), state, nodes: &nodes, out: &out, usage: &usage });
    let (mut lacking, mut moves) = (planner.waiting_keeper_bytes(), false);
    for (pool, group) in state.groups() {
        let is_new = |target: &&Replica| survey.serves(target.node) && group.member(target.node).is_none();
        let new = planner.targets()[&group.id].iter().filter(is_new).count();
        let present = group.members.iter().filter(|member| !out.contains(&member.node)).count();
        if present < usize::from(pool.replica_count) || planner.urgent_moves().contains(&group.id) {
            lacking += new as u64 * bytes_of(&usage, group);
        } else {
            moves |= new > 0;
        }
    }
    if moves { lacking + bytes_below_mean(survey, &usage) } else { lacking }
}

/// Sums the bytes by which the stores of serving nodes are below the mean fill.
fn bytes_below_mean(survey: &Survey, usage: &Usage) -> u64 {
    let serving =
        || usage.stores.iter().filter(|((node, _), _)| survey.serves(*node)).map(|(_, space)| space);
    let used: u128 = serving().map(|space| u128::from(space.used_bytes)).sum();
    let capacity: u128 = serving().map(|space| u128::from(space.capacity_bytes)).sum();
    let mean = |space: &StoreSpace| used * u128::from(space.capacity_bytes) / capacity.max(1);
    let below = |space: &StoreSpace| mean(space).saturating_sub(u128::from(space.used_bytes));
    u64::try_from(serving().map(below).sum::<u128>()).unwrap_or(u64::MAX)
}

/// Returns the change that gives the group its `targets`, or `None` if nothing changes.
fn move_to_targets(
    state: &ClusterState,
    group: &Group,
    targets: &[Replica],
    replica_count: usize,
) -> Option<GroupChange> {
    let is_target = |member: &&Member| targets.contains(&Replica { node: member.node, store: member.store });
    let mut members: Vec<Member> = group.members.iter().filter(is_target).copied().collect();
    let known = members.len();
    for target in targets {
        if members.iter().any(|member| member.node == target.node) {
            continue;
        }
        let data = state.map().nodes.get(&target.node)?.data.as_ref()?;
        let (incarnation, boot_id) = (data.incarnation, data.boot_id);
        let Replica { node, store } = *target;
        members.push(Member { node, store, incarnation, boot_id, learner: false, damaged: false });
    }
    if members.len() == known {
        return None;
    }
    // Leaving members stay until other replicas have replaced them.
    let others = group.acting().filter(|member| !is_target(member));
    let others = others.filter(|member| targets.iter().all(|target| target.node != member.node));
    let missing = replica_count.saturating_sub(members.len());
    members.extend(others.take(missing).copied().collect::<Vec<_>>());
    members.iter_mut().for_each(|member| member.learner = false);
    let primary = members.first().map(|member| member.node);
    Some(GroupChange { group: group.id, expected: group.epoch, primary, members, settle: false })
}

impl Forecast {
    /// Counts the moves of a change, and updates the space that its replicas take: at most `share` each.
    fn count(&mut self, group: &Group, change: &GroupChange, share: u64, usage: &mut Usage) {
        let place = |member: &Member| (member.node, member.store);
        let bytes = bytes_of(usage, group);
        let before: BTreeSet<_> = group.members.iter().map(place).collect();
        let after: BTreeSet<_> = change.members.iter().map(place).collect();
        for (node, store) in after.difference(&before) {
            let held = usage.replicas.insert((group.id, *node, *store), bytes).unwrap_or(0);
            let missing = bytes.saturating_sub(held).min(share);
            *self.moves.entry(*node).or_default() += 1;
            self.bytes += missing;
            self.moves_within_nodes += u64::from(group.member(*node).is_some());
            if let Some(space) = usage.stores.get_mut(&(*node, *store)) {
                space.used_bytes += missing;
            }
        }
        for (node, store) in before.difference(&after) {
            let freed = usage.replicas.remove(&(group.id, *node, *store)).unwrap_or(0);
            if let Some(space) = usage.stores.get_mut(&(*node, *store)) {
                space.used_bytes = space.used_bytes.saturating_sub(freed.min(share));
            }
        }
    }

    pub fn replicas(&self) -> u64 {
        self.moves.values().sum()
    }
}

fn bytes_of(usage: &Usage, group: &Group) -> u64 {
    let held = |member: &Member| usage.replicas.get(&(group.id, member.node, member.store));
    group.members.iter().filter_map(held).max().copied().unwrap_or(0)
}

/// Returns the space that stores and replicas take, from the nodes' answers.
///
/// If a node does not report the size of each replica, its replicas count as equally large.
pub fn usage(survey: &Survey) -> Usage {
    let mut usage = Usage::default();
    let mut held: BTreeMap<(NodeId, StoreId), Vec<GroupId>> = BTreeMap::new();
    for (_, group) in survey.state.groups() {
        for member in &group.members {
            held.entry((member.node, member.store)).or_default().push(group.id);
        }
    }
    for (node, answer) in &survey.answers {
        let Some(data) = &answer.status.data else { continue };
        if let Some(report) = &data.space {
            reports::add(&mut usage, *node, report);
            // The report may be older than an added device.
            let listed = survey.state.map().nodes.get(node).into_iter().flat_map(|node| &node.data);
            for store in listed.flat_map(|data| &data.stores).filter(|store| !store.failed) {
                let empty = StoreSpace { capacity_bytes: store.capacity_bytes, used_bytes: 0 };
                usage.stores.entry((*node, store.id)).or_insert(empty);
            }
            continue;
        }
        for store in &data.stores {
            let key = (*node, StoreId(store.id));
            let (capacity_bytes, used_bytes) = (store.capacity_bytes, store.used_bytes);
            usage.stores.insert(key, StoreSpace { capacity_bytes, used_bytes });
            let groups = held.get(&key).map_or(&[][..], Vec::as_slice);
            let each = used_bytes.checked_div(groups.len() as u64).unwrap_or(0);
            usage.replicas.extend(groups.iter().map(|group| ((*group, key.0, key.1), each)));
        }
    }
    usage
}
