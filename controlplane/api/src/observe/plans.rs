//! Removal and joins of nodes: their costs, and the reasons to refuse them.
//!
//! The cluster state refuses commands by its own data alone (`state::maintenance`).
//! This module adds the checks that depend on the health of the nodes and on used space.

use std::collections::{BTreeMap, BTreeSet};

use xsan_control_core::state::command::{Command, DataStarted, LeaveNode, NewNode, Reply};
use xsan_control_core::state::error::Refusal;
use xsan_control_core::state::{ClusterState, Departure};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{BlockIndex, BootId, GroupId, Incarnation, NodeId, PoolId, StoreId};
use xsan_protocol::map::{DataProcess, Member, Node, Store};
use xsan_protocol::objects::volume_label;
use xsan_protocol::placement::{Candidate, Domain, Replica, place, place_what_fits};
use xsan_protocol::policy::Spread;
use xsan_protocol::proto;
use xsan_protocol::units::BLOCK_SIZE;

use super::forecast::{self, Forecast, forecast};
use super::keepers::{Keepers, count_groups};
use super::survey::Survey;

/// The assumed speed of resync in bytes a second, if none is in progress: a nearly full 1 Gb/s network.
const RATE_ASSUMED: u64 = 100 << 20;
/// Below level `SPACE`: how full a removal may make another node, in percent.
const FILL_PERCENT_MAX: u64 = 90;
/// Limit of blocks that are checked to find the groups of a volume. This many blocks use every group.
pub const BLOCKS_CHECKED_MAX: u64 = 65_536;
/// Most volumes that a message names.
const NAMES_MAX: usize = 20;

/// A change of a node, with its effects.
#[derive(Clone, Debug)]
pub struct Planned {
    pub command: Command,
    pub plan: proto::NodePlan,
    /// Why the health or the space of the nodes forbids the change.
    pub refusal: Option<Refusal>,
}

/// Plans the removal of a node, or its cancellation.
pub fn removal(survey: &Survey, node: &Node, request: &proto::RemoveNodeRequest) -> Planned {
    let mut plan = plan(survey, node);
    if request.cancel {
        let command =
            Command::LeaveNode(LeaveNode { node: node.id.0, departure: Departure::Stays.to_message() });
        return Planned { command, plan, refusal: None };
    }
    let full = plan_moves(survey, node, request.force, &mut plan);
    let lost = groups_held_alone(survey, node.id);
    let departure = if request.force { Departure::Lost } else { Departure::Leaving };
    let refusal = if request.force {
        add_losses(&mut plan, survey, node.id, lost);
        refuse_live_node(survey, node).or_else(|| refuse_unagreed_losses(node, &plan, request.agreed))
    } else {
        refuse_too_few_others(survey, node)
            .or_else(|| refuse_too_few_keepers(survey, node))
            .or(full)
            .or_else(|| refuse_dead_only_copy(survey, node, &lost))
    };
    let command = Command::LeaveNode(LeaveNode { node: node.id.0, departure: departure.to_message() });
    Planned { command, plan, refusal }
}

/// Adds the losses of a forced removal. `lost`: the groups whose only replica is on the node.
fn add_losses(plan: &mut proto::NodePlan, survey: &Survey, node: NodeId, mut lost: Vec<GroupId>) {
    let cold = Vec::from_iter(cold_lost(survey, node).into_iter().filter(|group| !lost.contains(group)));
    plan.cold_groups_lost = count(cold.len());
    let has_code = |group: &&GroupId| survey.state.map().pools[&group.pool()].code.is_some();
    plan.coded_groups_lost = count(lost.iter().filter(has_code).count());
    let has_older_copy = |group: &&GroupId| {
        let group = &survey.state.map().groups[*group];
        group
            .learners()
            .chain(group.newcomers())
            .any(|other| other.node != node && survey.serves_member(other))
    };
    plan.groups_with_older_copy = count(lost.iter().filter(has_older_copy).count());
    lost.extend(cold);
    plan.groups_lost = lost.iter().map(|group| group.0).collect();
    plan.volumes_lost = volumes_of(&survey.state, &lost);
    let in_doubt = groups_in_doubt(survey, node);
    let cold = cold_in_doubt(survey, node, |_| true)
        .filter(|group| !lost.contains(group) && !in_doubt.contains(group));
    plan.cold_groups_in_doubt = count(cold.count());
    plan.groups_in_doubt = count(in_doubt.len()) + plan.cold_groups_in_doubt;
    // The node may have left a group before the last holder died. It then has the only other copy, an older one.
    let waiting = Vec::from_iter(survey.state.groups().map(|(_, group)| group).filter(|group| {
        let serves = |holder: &Member| survey.serves_member(holder) && survey.doubt(holder.node).is_none();
        !group.holders().any(|holder| holder.node == node || serves(holder))
    }));
    let awaited =
        BTreeSet::from_iter(waiting.iter().flat_map(|group| group.holders()).map(|holder| holder.node));
    plan.groups_waiting = count(waiting.len());
    plan.nodes_awaited = awaited.into_iter().map(|other| survey.state.node_name(other)).collect();
    let concerned = Vec::from_iter(waiting.iter().map(|group| group.id).chain(in_doubt));
    plan.volumes_in_doubt = volumes_of(&survey.state, &concerned);
    plan.refuses_lost_blocks = survey.state.feature_level() >= FeatureLevel::GUARDS;
}

/// Returns the groups whose cold data needs the fragments of `node`, even if all other nodes come back.
fn cold_lost(survey: &Survey, node: NodeId) -> Vec<GroupId> {
    survey.state.undecodable_without(node, |other| survey.state.nodes().departure(other) != Departure::Lost)
}

/// Returns the groups with fragments on `node` that have too few live, complete keepers on the other nodes that stay.
pub(super) fn cold_in_doubt(
    survey: &Survey,
    node: NodeId,
    stays: impl Fn(NodeId) -> bool,
) -> impl Iterator<Item = GroupId> {
    let kept = survey
        .state
        .groups()
        .filter(move |(_, group)| group.present_keepers().any(|keeper| keeper.node == node));
    kept.filter_map(move |(pool, group)| {
        let others = Keepers::among(survey, pool, group, |keeper| keeper.node != node && stays(keeper.node))?;
        others.spare().is_none().then_some(group.id)
    })
}

/// Plans the join of a node with one store of this size.
///
/// # Errors
/// The cluster has no room for another node.
pub fn plan_join(survey: &Survey, request: proto::PlanJoinRequest) -> Result<proto::NodePlan, Refusal> {
    let proto::PlanJoinRequest { capacity_bytes, failure_domain } = request;
    let mut plan = proto::NodePlan { name: "a new node".to_owned(), ..at_rate(survey) };
    if survey.state.feature_level() < FeatureLevel::SPACE {
        let moves = join_by_hash(survey, capacity_bytes, failure_domain);
        plan.moves = count(moves);
        plan.bytes_to_move = moves.saturating_mul(mean_replica_bytes(survey, survey.answers.keys()));
        return Ok(plan);
    }
    let mut state = (*survey.state).clone();
    let joined = join(&mut state, capacity_bytes, failure_domain)?;
    add_forecast(&mut plan, survey, &forecast(survey, state, Some((joined, capacity_bytes))));
    Ok(plan)
}

/// Counts the replicas that move when a node joins, below level `SPACE`.
fn join_by_hash(survey: &Survey, capacity_bytes: u64, failure_domain: String) -> u64 {
    let newest = survey.state.map().nodes.keys().next_back();
    // The node's id decides which groups move, but hardly how many.
    let node = NodeId(newest.map_or(0, |node| node.0) + 1);
    let stores = vec![(StoreId(u64::MAX), capacity_bytes)];
    let mut candidates = survey.state.candidates(&survey.out());
    candidates.push(Candidate { node, failure_domain, stores });
    let missing = missing(survey, &candidates);
    missing.iter().filter(|(to, _)| **to == node || survey.serves(**to)).map(|(_, count)| count).sum()
}

/// Adds a node with one store to a copy of the state.
fn join(state: &mut ClusterState, capacity_bytes: u64, failure_domain: String) -> Result<Replica, Refusal> {
    if state.roster().stage() != proto::Stage::Open {
        // The imagined node has no invitation.
        let mut image = state.image();
        image.roster = None;
        *state = ClusterState::from_image(image).expect("a state can be read from its image");
    }
    let map = state.map();
    let names = (0..).map(|number| format!("new-node-{number}"));
    let new = NewNode {
        cluster_id: map.cluster_id.clone(),
        name: names.into_iter().find(|name| map.node_named(name).is_none()).expect("there are few nodes"),
        address: std::net::IpAddr::from([127, 0, 0, 1]),
        control_port: 1,
        failure_domain,
        instance: 0,
        founder: false,
        feature_level: state.feature_level(),
    };
    let node = match state.apply(&Command::AddNode(new.into())).0 {
        Reply::Node(node) => node,
        Reply::Refused(refusal) => return Err(refusal),
        reply => unreachable!("a join succeeds or is refused: {reply:?}"),
    };
    let store = Store {
        id: StoreId(u64::MAX),
        capacity_bytes,
        encrypted: state.map().pools.values().any(|pool| pool.encrypted),
        ..Store::default()
    };
    let replica = Replica { node, store: store.id };
    let process = DataProcess {
        incarnation: Incarnation(u64::MAX),
        boot_id: BootId(u64::MAX),
        shard_ports: vec![1],
        nbd_port: 1,
        opens_stores: false,
        stores: vec![store],
    };
    state.apply(&Command::DataStarted(DataStarted {
        node: node.0,
        process: Some((&process).into()),
        damaged_stores: Vec::new(),
        replaces: 0,
    }));
    Ok(replica)
}

/// Copies the results of a forecast into a plan.
pub(super) fn add_forecast(plan: &mut proto::NodePlan, survey: &Survey, forecast: &Forecast) {
    plan.moves = count(forecast.replicas());
    plan.keeper_moves = count(forecast.keeper_moves);
    plan.misplaced = count(forecast.misplaced);
    plan.bytes_to_move = forecast.bytes;
    plan.replicas_without_room = forecast.shortage.replicas;
    plan.bytes_without_room = forecast.shortage.bytes;
    if let Some((node, percent)) = forecast.fullest {
        let known = survey.state.map().nodes.get(&node);
        plan.fullest_node =
            known.map_or_else(|| "the new node".to_owned(), |node| format!("node {}", node.name));
        plan.fullest_percent = count(percent);
    }
}

/// Plans the moves when `node` leaves or is declared lost.
/// Returns a refusal if the other nodes have no space for them.
fn plan_moves(survey: &Survey, node: &Node, is_lost: bool, plan: &mut proto::NodePlan) -> Option<Refusal> {
    if survey.state.feature_level() < FeatureLevel::SPACE {
        let moves = moves(survey, node.id);
        plan.moves = count(moves.values().sum::<u64>());
        let replica_bytes = replica_bytes(survey, node.id);
        plan.bytes_to_move = u64::from(plan.moves).saturating_mul(replica_bytes);
        return refuse_without_room(survey, node, &moves, replica_bytes);
    }
    let departure = if is_lost { Departure::Lost } else { Departure::Leaving };
    let mut state = (*survey.state).clone();
    let before = forecast(survey, state.clone(), None).shortage;
    // If the state refuses the command, nothing moves, and the API returns the reason.
    state.apply(&Command::LeaveNode(LeaveNode { node: node.id.0, departure: departure.to_message() }));
    let after = forecast(survey, state, None);
    add_forecast(plan, survey, &after);
    let Forecast { shortage, .. } = after;
    (shortage.replicas > before.replicas).then(|| {
        let (name, limit) = (&node.name, survey.state.settings().fill_limit_percent);
        let message = format!(
            "node {name} cannot leave: the other nodes have no room for {} of the replicas, {} bytes; \
             their stores are filled to {limit} % at most (fill-limit)",
            shortage.replicas, shortage.bytes
        );
        needed(node, message)
    })
}

pub(super) fn count(number: impl TryInto<u32>) -> u32 {
    number.try_into().unwrap_or(u32::MAX)
}

/// Returns an empty plan with the speed of resync.
pub fn at_rate(survey: &Survey) -> proto::NodePlan {
    let rate = survey.resync_rate();
    let bytes_per_second = if rate > 0 { rate } else { RATE_ASSUMED };
    proto::NodePlan { bytes_per_second, rate_is_measured: rate > 0, ..proto::NodePlan::default() }
}

/// Returns a plan with the node's replicas and the speed of resync.
pub(super) fn plan(survey: &Survey, node: &Node) -> proto::NodePlan {
    let groups = || survey.state.groups().map(|(_, group)| group);
    proto::NodePlan {
        name: node.name.clone(),
        node: node.id.0,
        groups: count(groups().filter(|group| group.member(node.id).is_some()).count()),
        primary_groups: count(groups().filter(|group| group.primary == Some(node.id)).count()),
        keeper_groups: count_groups(&survey.state, |keeper| keeper.node == node.id),
        ..at_rate(survey)
    }
}

/// Returns the nodes that can take over replicas of `node`.
/// Nodes in maintenance are included, because they will return.
fn others(survey: &Survey, node: NodeId) -> Vec<Candidate> {
    let state = &*survey.state;
    let is_down = |other: &NodeId| !survey.serves(*other) && !state.nodes().is_in_maintenance(*other);
    let down = state.map().nodes.keys().copied().filter(is_down);
    state.candidates(&down.chain([node]).collect::<BTreeSet<_>>())
}

/// Counts the replicas that each live node receives when `node` leaves.
fn moves(survey: &Survey, node: NodeId) -> BTreeMap<NodeId, u64> {
    missing(survey, &others(survey, node))
}

/// Counts the planned replicas that each of these nodes does not have yet.
fn missing(survey: &Survey, candidates: &[Candidate]) -> BTreeMap<NodeId, u64> {
    let map = survey.state.map();
    let mut missing = BTreeMap::new();
    for placement in
        map.pools.values().flat_map(|pool| place_what_fits(pool, candidates, survey.state.feature_level()))
    {
        let group = &map.groups[&placement.group];
        for replica in placement.replicas.iter().filter(|replica| group.member(replica.node).is_none()) {
            *missing.entry(replica.node).or_default() += 1;
        }
    }
    missing
}

/// Estimates the bytes of planned replicas whose copies have not started.
/// Only some groups move a replica at the same time.
pub fn waiting_bytes(survey: &Survey) -> u64 {
    if survey.state.feature_level() >= FeatureLevel::SPACE {
        return forecast::waiting_bytes(survey);
    }
    let missing = missing(survey, &survey.state.candidates(&survey.out()));
    // A replica on a node that is down waits for the node's return.
    let replicas: u64 =
        missing.iter().filter(|(node, _)| survey.serves(**node)).map(|(_, count)| count).sum();
    replicas.saturating_mul(mean_replica_bytes(survey, survey.answers.keys()))
}

/// Returns the used and total bytes of a node's stores, as the node reports them.
fn space(survey: &Survey, node: NodeId) -> Option<(u64, u64)> {
    let data = survey.answers.get(&node)?.status.data.as_ref()?;
    let used = data.stores.iter().map(|store| store.used_bytes).sum();
    Some((used, data.stores.iter().map(|store| store.capacity_bytes).sum()))
}

/// Estimates the bytes of one replica on `node`, or on the other nodes if it does not answer.
fn replica_bytes(survey: &Survey, node: NodeId) -> u64 {
    let answers = survey.answers.get(&node).is_some_and(|answer| answer.status.data.is_some());
    if answers {
        mean_replica_bytes(survey, [&node])
    } else {
        mean_replica_bytes(survey, survey.answers.keys())
    }
}

/// Returns the mean bytes of the replicas on those `nodes` that answer.
/// The mean is rather too high, because pages in the journals count even if they replace others.
fn mean_replica_bytes<'a>(survey: &Survey, nodes: impl IntoIterator<Item = &'a NodeId>) -> u64 {
    let held = |node: &NodeId| {
        let data = survey.answers.get(node)?.status.data.as_ref()?;
        let bytes: u64 = data.stores.iter().map(|store| store.used_bytes + store.journal_used_bytes).sum();
        let replicas = survey.state.groups().filter(|(_, group)| group.member(*node).is_some()).count();
        Some((bytes, replicas as u64))
    };
    let known = nodes.into_iter().filter_map(held);
    let (bytes, replicas) = known.fold((0, 0), |(bytes, replicas), more| (bytes + more.0, replicas + more.1));
    bytes.checked_div(replicas).unwrap_or(0)
}

/// Returns the groups that only `node` certainly has completely, apart from lost nodes.
/// A member that has only just joined may lack the latest writes.
fn groups_held_alone(survey: &Survey, node: NodeId) -> Vec<GroupId> {
    let goes = |other: NodeId| other == node || survey.state.nodes().departure(other) == Departure::Lost;
    let alone = survey.state.groups().filter(|(_, group)| {
        group.holders().any(|member| member.node == node) && group.holders().all(|member| goes(member.node))
    });
    alone.map(|(_, group)| group.id).collect()
}

/// Returns the groups that have other copies, none of which is both complete and on a serving node.
/// The other copies are on nodes that are down, or have lost writes.
fn groups_in_doubt(survey: &Survey, node: NodeId) -> BTreeSet<GroupId> {
    let stays = |other: NodeId| other != node && survey.state.nodes().departure(other) != Departure::Lost;
    let groups = survey.state.groups().filter(|(_, group)| {
        let mut others = group.holders().filter(|member| stays(member.node)).peekable();
        let holds = group.holders().any(|member| member.node == node);
        holds && others.peek().is_some() && others.all(|member| !survey.has_everything(group.id, member))
    });
    groups.map(|(_, group)| group.id).collect()
}

/// Returns the names of the volumes that have a block in one of `groups`.
pub fn volumes_of(state: &xsan_control_core::state::ClusterState, groups: &[GroupId]) -> Vec<String> {
    let map = state.map();
    let groups: BTreeSet<&GroupId> = groups.iter().collect();
    let pools: BTreeSet<PoolId> = groups.iter().map(|group| group.pool()).collect();
    // Checking a volume without such a block is slow, so volumes of other pools are excluded first.
    let concerned = map.volumes.values().filter(|volume| {
        let blocks = volume.size_bytes.div_ceil(BLOCK_SIZE as u64).min(BLOCKS_CHECKED_MAX);
        let index = |block: u64| BlockIndex(u32::try_from(block).expect("the limit is below 2^32"));
        let mut own = map.pools_with_data(volume).filter(|(pool, _)| pools.contains(&pool.id));
        own.any(|(pool, lineage)| {
            (0..blocks).any(|block| groups.contains(&pool.group_of(lineage, index(block))))
        })
    });
    concerned.map(|volume| volume_label(&volume.name)).collect()
}

/// Lists the first names, and counts the others.
pub fn shortened(mut names: Vec<String>) -> String {
    let more = names.len().saturating_sub(NAMES_MAX);
    names.truncate(NAMES_MAX);
    names.extend((more > 0).then(|| format!("and {more} more")));
    names.join(", ")
}

/// Refuses to declare a node lost while it serves.
fn refuse_live_node(survey: &Survey, node: &Node) -> Option<Refusal> {
    survey.serves(node.id).then(|| Refusal {
        code: Code::NodeIsUp,
        object: format!("node {}", node.name),
        message: format!(
            "node {} is not down; --force is only for a node that does not come back",
            node.name
        ),
    })
}

fn needed(node: &Node, message: String) -> Refusal {
    Refusal { code: Code::NodeNeeded, object: format!("node {}", node.name), message }
}

/// Refuses to lose more groups than the operator agreed to.
/// Other nodes may have died or been declared lost while the operator was deciding.
fn refuse_unagreed_losses(
    node: &Node,
    plan: &proto::NodePlan,
    agreed: Option<proto::AgreedLosses>,
) -> Option<Refusal> {
    let agreed = agreed?;
    let (lost, in_doubt) = (plan.groups_lost.len() as u32, plan.groups_in_doubt);
    let all_agreed = agreed.groups_lost.saturating_add(agreed.groups_in_doubt);
    let name = &node.name;
    (lost > agreed.groups_lost || lost + in_doubt > all_agreed).then(|| {
        let message = format!(
            "node {name}: {lost} groups would now be lost and {in_doubt} at risk, more than agreed to; \
             check the plan again"
        );
        needed(node, message)
    })
}

/// Refuses if the remaining nodes cannot hold as many replicas as every pool wants.
fn refuse_too_few_others(survey: &Survey, node: &Node) -> Option<Refusal> {
    let candidates = others(survey, node.id);
    let error = survey
        .state
        .map()
        .pools
        .values()
        .find_map(|pool| place(pool, &candidates, survey.state.feature_level()).err())?;
    Some(needed(
        node,
        format!("node {} cannot leave: without it and the nodes that are down, {error}", node.name),
    ))
}

/// Refuses if the remaining nodes cannot keep all fragments of a code, or cannot rebuild those of a dead node.
fn refuse_too_few_keepers(survey: &Survey, node: &Node) -> Option<Refusal> {
    let (name, candidates) = (&node.name, others(survey, node.id));
    let too_wide = survey.state.map().pools.values().find_map(|pool| {
        let (code, is_by_domain) = (pool.code?, pool.spread == Spread::Domains);
        let domains = candidates.iter().filter(|other| !other.stores.is_empty());
        let domains = domains.map(|other| Domain::of(other.node, if is_by_domain { &other.failure_domain } else { "" }));
        let (left, width) = (BTreeSet::from_iter(domains).len(), code.width());
        (left < width.into()).then(|| format!(
            "node {name} cannot leave: without it and the nodes that are down, {left} failure domains are left, \
             and the code {code} needs {width}"
        ))
    });
    let lost = if survey.serves(node.id) { 0 } else { cold_lost(survey, node.id).len() };
    let dead = (lost > 0).then(|| {
        format!(
            "node {name} is down, and the cold data of {lost} groups needs its fragments; \
             bring it back, or declare them lost with --force"
        )
    });
    too_wide.or(dead).map(|message| needed(node, message))
}

/// Refuses if a node that receives replicas has too little space.
fn refuse_without_room(
    survey: &Survey,
    node: &Node,
    moves: &BTreeMap<NodeId, u64>,
    replica_bytes: u64,
) -> Option<Refusal> {
    let full = moves.iter().find_map(|(to, replicas)| {
        let (used, capacity) = space(survey, *to)?;
        let gets = replicas.saturating_mul(replica_bytes);
        (used.saturating_add(gets) > capacity / 100 * FILL_PERCENT_MAX).then_some((to, used, capacity, gets))
    });
    let (to, used, capacity, gets) = full?;
    let name = survey.state.map().nodes.get(to).map_or_else(|| to.to_string(), |node| node.name.clone());
    Some(needed(
        node,
        format!(
            "node {} cannot leave: node {name} would get {gets} bytes, has {used} of {capacity} in use, \
             and may be filled to {FILL_PERCENT_MAX} %",
            node.name
        ),
    ))
}

/// Refuses if the node, or one of its stores, is down and holds the only copy of some groups.
fn refuse_dead_only_copy(survey: &Survey, node: &Node, alone: &[GroupId]) -> Option<Refusal> {
    let alone = BTreeSet::from_iter(alone);
    let groups = survey.state.groups().filter(|(_, group)| alone.contains(&group.id));
    let dead =
        groups.filter(|(_, group)| !group.holders().any(|holder| survey.serves_member(holder))).count();
    let name = &node.name;
    let message = if survey.serves(node.id) {
        format!(
            "a missing or failed device of node {name} holds the only copy of {dead} groups; \
             bring it back, or stop the node and declare them lost with --force"
        )
    } else {
        format!(
            "node {name} is down and holds the only copy of {dead} groups; \
             bring it back, or declare them lost with --force"
        )
    };
    (dead > 0).then(|| needed(node, message))
}

#[cfg(test)]
mod tests;
