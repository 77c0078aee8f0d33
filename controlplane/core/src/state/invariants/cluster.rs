//! The invariants of nodes, pools and groups, and of the values that the map copies from the state.

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{NodeId, PoolId};
use xsan_formats::map::{Group, Node, Pool};

use super::{Checked, are_distinct, rules_of};
use crate::state::image::Key;
use crate::state::policy::places_alike;
use crate::state::{ClusterState, lineage_of};

pub(super) fn check(state: &ClusterState) -> Checked {
    check_head(state)?;
    state.nodes.check(&state.map)?;
    state.map.nodes.values().try_for_each(|node| check_node(state, node))?;
    state.map.pools.values().try_for_each(|pool| check_pool(state, pool))?;
    state.groups().try_for_each(|(pool, group)| check_group(state, pool, group))
}

fn check_head(state: &ClusterState) -> Checked {
    let (map, rule) = (&state.map, rules_of(Key::Head));
    rule("the map has the first unused lineage", map.lineage_end == lineage_of(state.next.volume))?;
    let pool_end = if map.feature_level >= FeatureLevel::POOL_REMOVAL { state.next.pool } else { PoolId(0) };
    rule("the map has the first unused pool", map.pool_end == pool_end)?;
    let has_limit = map.feature_level >= FeatureLevel::MOVE_CONTROL;
    let fill_limit_percent = if has_limit { state.settings.fill_limit_percent } else { 0 };
    rule("the map has the fill limit of the settings", map.fill_limit_percent == fill_limit_percent)?;

    rule("nodes have distinct names", are_distinct(map.nodes.values().map(|node| &node.name)))?;
    let linked = state.distrust.links.iter().flat_map(|link| [&link.from, &link.to]);
    let mut distrusted = linked.chain(&state.distrust.isolated);
    rule("only nodes of the map are distrusted", distrusted.all(|node| map.nodes.contains_key(node)))?;

    let groups = map.pools.values().flat_map(Pool::groups);
    rule("the map has exactly the groups of its pools", groups.eq(map.groups.keys().copied()))?;
    state.histories.check(map)
}

fn check_node(state: &ClusterState, node: &Node) -> Checked {
    rules_of(Key::Node(node.id))(
        "its id is below the counter",
        (NodeId(1)..state.next.node).contains(&node.id),
    )
}

fn check_pool(state: &ClusterState, pool: &Pool) -> Checked {
    let rule = rules_of(Key::Pool(pool.id));
    rule("its id is below the counter", (PoolId(1)..state.next.pool).contains(&pool.id))?;
    let counts = [1, pool.min_replicas, pool.wanted_min_replicas(), pool.replica_count];
    rule("its minimum is between one and its replica count", counts.is_sorted())?;
    rule(
        "it has more replicas than parity fragments",
        pool.code.is_none_or(|code| pool.replica_count > code.parity),
    )?;
    let mut older = state.map.pools.range(..pool.id);
    let may_succeed = pool.home.is_none() && state.feature_level() >= FeatureLevel::GROUP_COUNTS;
    rule(
        "only a successor has the rules of another pool",
        may_succeed || !older.any(|(_, other)| places_alike(pool, other)),
    )
}

fn check_group(state: &ClusterState, pool: &Pool, group: &Group) -> Checked {
    let (map, rule) = (&state.map, rules_of(Key::Group(group.id)));
    let mut nodes = group.replicas().map(|one| one.node).chain(group.keepers.iter().map(|one| one.node));
    rule(
        "its replicas and keepers are on nodes of the map",
        nodes.all(|node| map.nodes.contains_key(&node)),
    )?;
    rule("its members are on distinct nodes", are_distinct(group.members.iter().map(|one| one.node)))?;
    rule("its primary is an acting member", group.acting().any(|one| Some(one.node) == group.primary))?;
    let mut earlier = group.former.iter().chain(&group.dropped);
    rule("its former and dropped members have acted", earlier.all(|one| !one.learner))?;
    rule("it has dropped members only until it is settled", !group.is_settled() || group.dropped.is_empty())?;
    rule(
        "it names no future map",
        state.histories.primary_since(group.id).max(group.lost_in) <= map.version,
    )?;
    rule("it has lost no future lineage", group.emptied_below <= map.lineage_end)?;

    let (keepers, width) = (&group.keepers, pool.code.map_or(0, |code| code.width()));
    rule("its keepers have positions of its code", keepers.iter().all(|one| one.position < width))?;
    let is_sorted = keepers.is_sorted_by(|a, b| (a.position, a.is_incoming) < (b.position, b.is_incoming));
    rule("each position has at most one present and one incoming keeper, in order", is_sorted)?;
    let mut domains =
        Vec::from_iter(keepers.iter().map(|one| (state.domain_in(pool, one.node), one.position)));
    domains.dedup();
    rule(
        "keepers of different positions never fail together",
        are_distinct(domains.iter().map(|(domain, _)| domain)),
    )
}
