//! Describes and estimates moves of volumes between pools.

use std::collections::BTreeSet;

use xsan_control_core::state::ClusterState;
use xsan_protocol::ids::{Lineage, NodeId, StoreId};
use xsan_protocol::map::{Pool, Volume};
use xsan_protocol::policy::{Media, Spread};
use xsan_protocol::proto;

use super::forecast::usage;
use super::plans::at_rate;
use super::survey::Survey;

/// Describes the replicas and devices of a pool, for example `3 replicas on ssd`.
pub fn describe(pool: &Pool) -> String {
    let devices = match pool.media {
        Media::Any => "any devices",
        media => media.name(),
    };
    let apart = match pool.spread {
        Spread::Domains => "",
        Spread::Nodes => ", whatever the failure domain",
    };
    let replicas = if pool.replica_count == 1 { "replica" } else { "replicas" };
    format!("{} {replicas} on {devices}{apart}", pool.replica_count)
}

/// Where the data of a lineage moves. Empty if it does not move.
pub fn moving_to(state: &ClusterState, lineage: Lineage) -> String {
    let volume =
        state.map().volumes.of_lineage(lineage).next().filter(|_| state.map().moves.contains_key(&lineage));
    volume.map_or_else(String::new, |volume| describe(&state.map().pools[&state.destination(volume)]))
}

/// Estimates the move of some volumes from one pool to another.
pub fn plan(
    survey: &Survey,
    after: &ClusterState,
    (from, to): (&Pool, &Pool),
    volumes: &[&Volume],
) -> proto::MovePlan {
    let usage = usage(survey);
    // The pool may have the data of other volumes too.
    let of_group = |group| usage.replicas.range((group, NodeId(0), StoreId(0))..).next();
    let of_pool = from.groups().filter_map(|group| of_group(group).filter(|((of, ..), _)| *of == group));
    let of_pool: u64 = of_pool.map(|(_, bytes)| *bytes).sum();
    let size = volumes.iter().fold(0u64, |sum, volume| sum.saturating_add(volume.size_bytes));
    let members: BTreeSet<(NodeId, StoreId)> = to
        .groups()
        .filter_map(|group| after.map().groups.get(&group))
        .flat_map(|group| group.members.iter().map(|member| (member.node, member.store)))
        .collect();
    let free = usage.stores.iter().filter(|(store, _)| members.contains(store));
    let rate = at_rate(survey);
    proto::MovePlan {
        from: describe(from),
        to: describe(to),
        bytes_max: of_pool.min(size).saturating_mul(u64::from(to.replica_count)),
        bytes_per_second: rate.bytes_per_second,
        rate_is_measured: rate.rate_is_measured,
        bytes_free: free.map(|(_, space)| space.capacity_bytes.saturating_sub(space.used_bytes)).sum(),
        volumes: volumes.iter().map(|volume| volume.name.clone()).collect(),
        replicas_before: u32::from(from.replica_count),
        replicas_after: u32::from(to.replica_count),
    }
}
