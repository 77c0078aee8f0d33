//! Describes and estimates moves of volumes between pools.

use std::collections::BTreeSet;

use xsan_control_core::state::ClusterState;
use xsan_protocol::ids::{Lineage, NodeId, StoreId};
use xsan_protocol::map::{Pool, Volume};
use xsan_protocol::objects::{is_internal, volume_label};
use xsan_protocol::policy::{Media, Spread};
use xsan_protocol::proto;

use super::forecast::usage;
use super::plans::at_rate;
use super::survey::Survey;

/// Describes the replicas, devices and home of a pool, for example `3 replicas on ssd`.
pub fn describe(state: &ClusterState, pool: &Pool) -> String {
    let devices = match pool.media {
        Media::Any => "any devices",
        media => media.name(),
    };
    let apart = match pool.spread {
        Spread::Domains => "",
        Spread::Nodes => ", whatever the failure domain",
    };
    let replicas = if pool.replica_count == 1 { "replica" } else { "replicas" };
    let home = pool.home.map_or_else(String::new, |node| format!(", with home {}", state.node_name(node)));
    let encrypted = if pool.encrypted { "encrypted " } else { "" };
    format!("{} {encrypted}{replicas} on {devices}{apart}{home}", pool.replica_count)
}

/// Where the data of a lineage moves. Empty if it does not move.
pub fn moving_to(state: &ClusterState, lineage: Lineage) -> String {
    let volume =
        state.map().volumes.of_lineage(lineage).next().filter(|_| state.map().moves.contains_key(&lineage));
    volume.map_or_else(String::new, |volume| describe(state, &state.map().pools[&state.destination(volume)]))
}

/// Estimates the move of some volumes from one pool to another.
///
/// `stored` returns the counted bytes of one replica of a lineage. The size of a hidden volume says nothing.
pub fn plan(
    survey: &Survey,
    after: &ClusterState,
    (from, to): (&Pool, &Pool),
    volumes: &[&Volume],
    stored: impl Fn(Lineage) -> Option<u64>,
) -> proto::MovePlan {
    let usage = usage(survey);
    // The pool may have the data of other volumes too.
    let of_group = |group| usage.replicas.range((group, NodeId(0), StoreId(0))..).next();
    let of_pool = from.groups().filter_map(|group| of_group(group).filter(|((of, ..), _)| *of == group));
    let of_pool: u64 = of_pool.map(|(_, bytes)| *bytes).sum();
    let size_of = |volume: &Volume| {
        stored(volume.lineage).filter(|_| is_internal(&volume.name)).unwrap_or(volume.size_bytes)
    };
    let size = volumes.iter().fold(0u64, |sum, volume| sum.saturating_add(size_of(volume)));
    let members: BTreeSet<(NodeId, StoreId)> = to
        .groups()
        .filter_map(|group| after.map().groups.get(&group))
        .flat_map(|group| group.members.iter().map(|member| (member.node, member.store)))
        .collect();
    let free = usage.stores.iter().filter(|(store, _)| members.contains(store));
    let rate = at_rate(survey);
    proto::MovePlan {
        from: describe(after, from),
        to: describe(after, to),
        bytes_max: of_pool.min(size).saturating_mul(u64::from(to.replica_count)),
        bytes_per_second: rate.bytes_per_second,
        rate_is_measured: rate.rate_is_measured,
        bytes_free: free.map(|(_, space)| space.capacity_bytes.saturating_sub(space.used_bytes)).sum(),
        volumes: volumes.iter().map(|volume| volume_label(&volume.name)).collect(),
        replicas_before: u32::from(from.replica_count),
        replicas_after: u32::from(to.replica_count),
    }
}

#[cfg(test)]
mod tests {
    use xsan_protocol::ids::VolumeId;

    use super::super::sample;
    use super::*;

    /// Regression: with their size of 1 PiB, the volumes of a store counted as all data of their pool.
    #[test]
    fn a_store_moves_only_its_own_data() {
        let mut state = sample::state(3, 2);
        state.apply(&sample::add_bucket("photos", "", ""));
        let mut answers = sample::answers(3, &[]);
        for data in answers.values_mut().filter_map(|answer| answer.status.data.as_mut()) {
            data.stores[0].used_bytes = 1 << 30;
        }
        let data = &state.map().volumes[&VolumeId(state.catalog().stores[0].data_volume)];
        let pool = &state.map().pools[&data.pool];
        let plan = plan(&sample::survey(&state, answers), &state, (pool, pool), &[data], |_| Some(4096));
        assert_eq!(
            (plan.bytes_max, plan.volumes),
            (2 * 4096, vec!["object store default (data)".to_owned()])
        );
    }
}
