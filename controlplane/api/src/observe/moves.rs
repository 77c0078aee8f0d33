//! Describes and estimates moves of volumes between pools.

use std::collections::{BTreeMap, BTreeSet};

use xsan_control_core::state::ClusterState;
use xsan_protocol::ids::{Lineage, NodeId, StoreId};
use xsan_protocol::map::{Pool, Volume};
use xsan_protocol::objects::{is_internal, volume_label};
use xsan_protocol::policy::{Media, Spread};
use xsan_protocol::proto;

use super::forecast::{misplaced, usage};
use super::plans::at_rate;
use super::survey::Survey;
use super::usage::Stored;

/// Describes the replicas, devices, code and home of a pool, for example `3 replicas on ssd`.
pub fn describe(state: &ClusterState, pool: &Pool) -> String {
    let cold = describe_fragments(pool, pool.keeper_media())
        .map_or_else(String::new, |cold| format!(", cold data as {cold}"));
    let apart = match pool.spread {
        Spread::Domains => "",
        Spread::Nodes => ", whatever the failure domain",
    };
    let home = pool.home.map_or_else(String::new, |node| format!(", with home {}", state.node_name(node)));
    format!("{}{cold}{apart}{home}", describe_replicas(pool))
}

pub fn describe_replicas(pool: &Pool) -> String {
    let noun = if pool.replica_count == 1 { "replica" } else { "replicas" };
    let rooms =
        if pool.rooms.is_empty() { String::new() } else { format!(" in rooms {}", pool.rooms.join(" and ")) };
    format!("{} {}{rooms}", pool.replica_count, on_devices(pool, noun, pool.media))
}

/// Returns a text such as `4+2 fragments on hdd`.
pub fn describe_fragments(pool: &Pool, media: Media) -> Option<String> {
    let (code, on) = (pool.code?, |noun| on_devices(pool, noun, media));
    Some(match (code.data, code.width()) {
        (1, 1) => format!("1 {}", on("copy")),
        (1, copies) => format!("{copies} {}", on("copies")),
        _ => format!("{code} {}", on("fragments")),
    })
}

fn on_devices(pool: &Pool, noun: &str, media: Media) -> String {
    let devices = if media == Media::Any { "any devices" } else { media.name() };
    format!("{}{noun} on {devices}", if pool.encrypted { "encrypted " } else { "" })
}

/// Where the data of a volume moves. Empty if it does not move.
pub fn moving_to(state: &ClusterState, volume: &Volume) -> String {
    let pool = &state.map().pools[&state.destination(volume)];
    match state.map().move_of(volume) {
        None => String::new(),
        Some(_) if volume.is_leaving => format!("a copy of its own, with {}", describe(state, pool)),
        Some(_) if state.changes_group_count(volume.lineage) => {
            format!("{} groups with {}", pool.group_count, describe(state, pool))
        }
        Some(_) => describe(state, pool),
    }
}

/// The oldest volume that moves away from a lineage. Messages about the move name it.
pub fn first_moving(state: &ClusterState, from: Lineage) -> Option<&Volume> {
    state.map().moving_volumes(from).find(|volume| volume.snapshot_of.is_none())
}

/// Estimates the move of some volumes from one pool to another.
///
/// `stored` returns the counted data of a lineage. The size of a hidden volume says nothing.
pub fn plan(
    survey: &Survey,
    after: &ClusterState,
    (from, to): (&Pool, &Pool),
    volumes: &[&Volume],
    stored: impl Fn(Lineage) -> Option<Stored>,
) -> proto::MovePlan {
    let usage = usage(survey);
    // The pool may have the data of other volumes too.
    let of_group = |group| usage.replicas.range((group, NodeId(0), StoreId(0))..).next();
    let of_pool = from.groups().filter_map(|group| of_group(group).filter(|((of, ..), _)| *of == group));
    let of_pool: u64 = of_pool.map(|(_, bytes)| *bytes).sum();
    let size_of = |volume: &Volume| {
        stored(volume.lineage).filter(|_| is_internal(&volume.name)).map_or(volume.size_bytes, Stored::bytes)
    };
    let size = volumes.iter().fold(0u64, |sum, volume| sum.saturating_add(size_of(volume)));
    let cold_after_ms = |volume: &Volume| after.map().volumes[&volume.id].cold_after_ms;
    let lineages =
        BTreeMap::from_iter(volumes.iter().map(|volume| (volume.lineage, cold_after_ms(volume) != 0)));
    let sum = |bytes: &dyn Fn(Stored, bool) -> u64| -> Option<u64> {
        lineages.iter().map(|(lineage, cools)| Some(bytes(stored(*lineage)?, *cools))).sum()
    };
    let raw_bytes_peak = sum(&|data, _| Stored::hot(data.bytes()).raw_bytes(to));
    let replicated = |bytes: u64| bytes.saturating_mul(u64::from(to.replica_count));
    let members: BTreeSet<(NodeId, StoreId)> = to
        .groups()
        .filter_map(|group| after.map().groups.get(&group))
        .flat_map(|group| group.members.iter().map(|member| (member.node, member.store)))
        .collect();
    let keepers =
        to.groups().filter_map(|group| after.map().groups.get(&group)).flat_map(|group| &group.keepers);
    let keepers = BTreeSet::from_iter(keepers.map(|keeper| (keeper.node, keeper.store)));
    let free = |stores: &BTreeSet<_>| {
        let spaces = stores.iter().filter_map(|store| usage.stores.get(store));
        spaces.map(|space| space.capacity_bytes.saturating_sub(space.used_bytes)).sum()
    };
    let rate = at_rate(survey);
    // The family of a leaving clone keeps most of the data, and its pool has more than the clone reads.
    let is_copy = volumes.iter().any(|volume| after.map().volumes[&volume.id].is_leaving);
    proto::MovePlan {
        from: describe(after, from),
        to: match misplaced(survey, after, to) {
            [0, 0] => describe(after, to),
            _ => format!("{}; other devices stand in, because too few nodes have these", describe(after, to)),
        },
        // The reports of replicas leave out cold data.
        bytes_max: match is_copy || from.code.or(to.code).is_some() {
            true => raw_bytes_peak.unwrap_or(replicated(size)),
            false => replicated(of_pool.min(size)),
        },
        bytes_per_second: rate.bytes_per_second,
        rate_is_measured: rate.rate_is_measured,
        bytes_free: free(&members),
        cold_bytes_free: to.is_tiered().then(|| free(&keepers)),
        volumes: volumes.iter().map(|volume| volume_label(&volume.name)).collect(),
        replicas_before: u32::from(from.replica_count),
        replicas_after: u32::from(to.replica_count),
        raw_bytes_before: sum(&|data, _| data.raw_bytes(from)).filter(|_| !is_copy),
        raw_bytes_after: sum(&|data, cools| {
            let data = if cools { Stored::cold(data.bytes()) } else { Stored::hot(data.bytes()) };
            data.raw_bytes(to)
        }),
        raw_bytes_peak,
        code_before: from.code.map(|code| code.to_message()),
        code_after: to.code.map(|code| code.to_message()),
        cold_after_ms: volumes.iter().copied().map(cold_after_ms).max().unwrap_or(0),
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
        let plan = plan(&sample::survey(&state, answers), &state, (pool, pool), &[data], |_| {
            Some(Stored::hot(4096))
        });
        assert_eq!(
            (plan.bytes_max, plan.volumes),
            (2 * 4096, vec!["object store default (data)".to_owned()])
        );
    }
}
