//! Builds the API's description of the cluster, its nodes and its volumes.

use std::collections::{BTreeMap, BTreeSet};

use xsan_control_core::state::command::milliseconds;
use xsan_control_core::state::uses::Intent;
use xsan_control_core::state::{ClusterState, Departure};
use xsan_control_core::timing::LEASE;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::health::{Check, fill_check};
use xsan_protocol::ids::{GroupId, PoolId, StoreId, VolumeId};
use xsan_protocol::map::{Group, Node, Pool, Volume};
use xsan_protocol::objects::is_internal;
use xsan_protocol::proto;

use super::footprint::Footprints;
use super::keepers::{self, Keepers};
use super::losses::Losses;
use super::plans::waiting_bytes;
use super::survey::{Survey, is_at_risk};
use super::usage::Usage;
use super::{Context, fit, health, levels, moves};

/// Whether a group serves I/O, and with how many replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Service {
    Healthy,
    Degraded,
    Inactive,
}

fn service(pool: &Pool, acting: usize, keepers: Option<Keepers>) -> Service {
    if acting < usize::from(pool.min_replicas) {
        Service::Inactive
    } else if acting < usize::from(pool.replica_count) || keepers.is_some_and(Keepers::lack_fragments) {
        Service::Degraded
    } else {
        Service::Healthy
    }
}

/// The state of a volume, from best to worst.
/// `health` reports a warning or an error for each state except `Healthy`, `Standby`, and `Incomplete` while its task runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum VolumeState {
    #[default]
    Healthy,
    /// It is healthy, but its mirror is not the primary, so clients are refused.
    Standby,
    /// The volume serves I/O with fewer replicas or fragments than wanted.
    Degraded,
    /// The store of a replica is full, or a quota of its name. Writes fail now or soon.
    Full,
    /// Data is lost, or scrubs found replicas that differ.
    Damaged,
    /// There is no leader, so the serving nodes are unknown.
    Unknown,
    /// Too few replicas are live to serve I/O, or too few keepers to read cold data.
    Inactive,
    /// An import or restore has not finished, so clients are refused.
    Incomplete,
}

impl VolumeState {
    const fn word(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Full => "full",
            Self::Damaged => "damaged",
            Self::Unknown => "unknown",
            Self::Inactive => "inactive",
            Self::Incomplete => "incomplete",
            Self::Standby => "standby",
        }
    }
}

/// A selection of volumes.
#[derive(Clone, Copy, Debug)]
pub enum Wanted<'a> {
    One(VolumeId),
    /// All volumes whose name begins with this text.
    Prefix(&'a str),
}

/// Asks the nodes for the states and the used space of the wanted volumes.
pub async fn of_volumes(context: &Context, wanted: Wanted<'_>) -> Vec<proto::VolumeStatus> {
    let only = if let Wanted::One(id) = wanted { Some([id; 2]) } else { None };
    let (survey, usage) = tokio::join!(Survey::of_serving(context), Usage::count_only(context, only, true));
    let mut statuses = volumes(&survey, wanted);
    let map = survey.state.map();
    let (losses, footprints) = (Losses::new(&survey), Footprints::new(&survey, &usage));
    for status in &mut statuses {
        let known = status.volume.as_ref().and_then(|volume| map.volumes.get(&VolumeId(volume.id)));
        status.has_lost_data = known.is_some_and(|known| !losses.of(known).lost_groups.is_empty());
        status.footprint = known.map(|known| footprints.of(known, None));
        status.used_bytes = known.and_then(|known| usage.used_bytes(known));
        status.saved_bytes = known.and_then(|known| usage.saved_bytes(known.lineage));
    }
    statuses
}

/// Asks the nodes for the status of the cluster. Findings about full stores name the volumes that use the space.
pub async fn of_cluster(context: &Context) -> proto::ClusterStatusReply {
    with_largest(context, &Survey::take(context).await).await
}

/// Returns the findings, after a wait for current reports.
pub async fn findings(context: &Context) -> Vec<proto::Finding> {
    with_largest(context, &Survey::current(context).await).await.findings
}

async fn with_largest(context: &Context, survey: &Survey) -> proto::ClusterStatusReply {
    let mut status = cluster(survey);
    let is_full = |finding: &proto::Finding| finding.code == Check::StoreFull.code();
    if status.findings.iter().any(is_full) {
        let largest = Usage::count(context).await.largest(&survey.state);
        for finding in status.findings.iter_mut().filter(|finding| is_full(finding) && !largest.is_empty()) {
            finding.message += &format!("; deleting these frees the most: {largest}");
        }
    }
    status
}

/// Returns the states of the wanted volumes, by id.
pub fn volumes(survey: &Survey, wanted: Wanted<'_>) -> Vec<proto::VolumeStatus> {
    let mut worst: BTreeMap<PoolId, VolumeState> = BTreeMap::new();
    let (full, mut damaged, mut inactive) = (full_stores(survey), Vec::new(), BTreeSet::new());
    for (pool, group) in survey.state.groups() {
        let is_full = group.acting().any(|member| full.contains(&member.store));
        let keepers = Keepers::of(survey, pool, group);
        if keepers.is_some_and(Keepers::are_too_few) {
            inactive.insert(group.id);
        }
        let state = match service(pool, survey.acting(group), keepers) {
            Service::Inactive => {
                inactive.insert(group.id);
                continue;
            }
            _ if survey.health.is_empty() => VolumeState::Unknown,
            _ if is_full => VolumeState::Full,
            Service::Degraded => VolumeState::Degraded,
            Service::Healthy => VolumeState::Healthy,
        };
        let worst = worst.entry(pool.id).or_default();
        *worst = state.max(*worst);
        let scrubs = survey.state.histories().scrubs(group.id);
        if scrubs.found().lost_pages > 0 || scrubs.found().differences > 0 {
            damaged.push((group.id, scrubs));
        }
    }
    let losses = Losses::new(survey);
    let is_damaged = |known: &Volume| {
        let concerned = damaged.iter().filter(|(group, scrubs)| {
            group.pool() == known.pool
                && (scrubs.found().differences > 0 || losses.may_have_lost(*group, known.lineage))
        });
        let groups = BTreeSet::from_iter(concerned.map(|(group, _)| *group));
        !groups.is_empty()
            && survey.state.map().groups_with_blocks(known).is_none_or(|own| !own.is_disjoint(&groups))
    };
    let known = &survey.state.map().volumes;
    let mut volumes: Vec<&Volume> = match wanted {
        Wanted::One(id) => known.get(&id).into_iter().collect(),
        Wanted::Prefix("") => known.writable().collect(),
        Wanted::Prefix(prefix) => known.with_prefix(prefix.to_owned()).collect(),
    };
    volumes.retain(|known| is_listed(&survey.state, known));
    volumes.sort_by_key(|known| known.id);
    let full_quotas = Vec::from_iter(survey.state.catalog().quotas.iter().filter(|quota| quota.is_full));
    let state = |known: &Volume| {
        if survey.state.tasks().writing(known.id).is_some_and(|task| task.is_incomplete) {
            return VolumeState::Incomplete;
        }
        if inactive
            .range(GroupId::new(known.pool, 0)..)
            .next()
            .is_some_and(|group| group.pool() == known.pool)
        {
            let own = survey.state.map().groups_with_blocks(known);
            if own.is_none_or(|own| !own.is_disjoint(&inactive)) {
                return VolumeState::Inactive;
            }
        }
        let mut of_pool = worst.get(&known.pool).copied().unwrap_or_default();
        if full_quotas.iter().any(|quota| known.name.starts_with(&quota.prefix)) {
            of_pool = of_pool.max(VolumeState::Full);
        }
        if is_damaged(known) || !losses.of(known).is_empty() {
            of_pool.max(VolumeState::Damaged)
        } else if survey.state.admit(known, Intent::Open).is_err() {
            of_pool.max(VolumeState::Standby)
        } else {
            of_pool
        }
    };
    volumes.into_iter().map(|known| volume(&survey.state, known, state(known))).collect()
}

/// Whether `volume list` shows this entry of the map.
fn is_listed(state: &ClusterState, volume: &Volume) -> bool {
    volume.snapshot_of.is_none() && !is_internal(&volume.name) && !state.properties().is_retired(volume.id)
}

fn full_stores(survey: &Survey) -> BTreeSet<StoreId> {
    let data = survey.answers.values().filter_map(|answer| answer.status.data.as_ref());
    let is_full = |store: &&proto::StoreStatus| {
        fill_check(store.used_bytes, store.capacity_bytes) == Some(Check::StoreFull)
    };
    data.flat_map(|data| &data.stores).filter(is_full).map(|store| StoreId(store.id)).collect()
}

fn volume(state: &ClusterState, volume: &Volume, of_volume: VolumeState) -> proto::VolumeStatus {
    let pool = &state.map().pools[&volume.pool];
    proto::VolumeStatus {
        volume: Some(volume.into()),
        replica_count: u32::from(pool.replica_count),
        min_replicas: u32::from(pool.min_replicas),
        state: of_volume.word().to_owned(),
        attached: state.attached(volume),
        locked_by: state.locks().nodes(volume.id).into_iter().map(|node| state.node_name(node)).collect(),
        moving_to: moves::moving_to(state, volume),
        holds: state.hold_statuses(volume.id),
        guests: state.guests().of(volume.id).map(|guest| guest.name().to_owned()).collect(),
        absent_clients: state.clients().absent(volume).map(|client| state.describe_client(client)).collect(),
        policy_is_label: state.has_label(volume),
        own_values: state.own_values(volume.id),
        is_encrypted: pool.encrypted,
        home: pool.home.and_then(|node| Some(state.map().nodes.get(&node)?.name.clone())).unwrap_or_default(),
        used_bytes: None,
        saved_bytes: None,
        has_lost_data: false,
        footprint: None,
        accepted_losses: state.properties().accepted_losses(volume.id),
        nvme_hosts: state.exported_to(volume),
        uses: Vec::new(),
        was_recovered: state.nodes().is_recovered(),
    }
}

/// Describes an object store or file system.
pub fn object_store(state: &ClusterState, store: &proto::ObjectStore) -> proto::ObjectStoreStatus {
    let moving_to = |id| moves::moving_to(state, &state.map().volumes[&VolumeId(id)]);
    let mut moves = [store.data_volume, store.metadata_volume].into_iter().map(moving_to);
    let moving_to = moves.find(|to| !to.is_empty()).unwrap_or_default();
    proto::ObjectStoreStatus { moving_to, ..state.object_store_status(store) }
}

pub fn settings(state: &ClusterState) -> proto::ClusterSettings {
    let settings = state.settings();
    proto::ClusterSettings {
        down_out_interval_ms: milliseconds(settings.down_out_interval),
        scrub_bytes_per_second: settings.scrub_bytes_per_second,
        scrub_interval_ms: milliseconds(settings.scrub_interval),
        deep_scrub_interval_ms: milliseconds(settings.deep_scrub_interval),
        demote_slow_nodes: settings.demote_slow_nodes,
        rebuild_weight: settings.rebuild_weight,
        scrub_weight: settings.scrub_weight,
        home_delay_ms: milliseconds(settings.home_delay),
        guest_restart_delay_ms: milliseconds(settings.guest_restart_delay),
        link_trust_delay_ms: milliseconds(settings.link_trust_delay),
        group_count_delay_ms: Some(milliseconds(settings.group_count_delay)),
        blocks_public_access: state.catalog().blocks_public_access,
        unblocks_new_buckets: state.catalog().unblocks_new_buckets,
        fill_limit_percent: u32::from(settings.fill_limit_percent),
    }
}

/// Returns the status of the whole cluster, with the findings of `health`.
pub fn cluster(survey: &Survey) -> proto::ClusterStatusReply {
    let state = &*survey.state;
    let statuses: Vec<_> = state.map().nodes.values().map(|known| node(survey, known)).collect();
    let data = || survey.answers.values().filter_map(|answer| answer.status.data.as_ref());
    let groups = proto::GroupCounts {
        resync_bytes_moved: data().map(|data| data.resync_bytes_moved).sum(),
        resync_bytes_left: data().map(|data| data.resync_bytes_left).sum::<u64>() + waiting_bytes(survey),
        resync_bytes_per_second: survey.resync_rate(),
        ..counts(survey)
    };
    // A node that reports no used space is left out. Its capacity would make the cluster look emptier.
    let known = || statuses.iter().filter_map(|node| Some((node.capacity_bytes, node.used_bytes?)));
    let stores = state.catalog().stores.iter().filter(|store| !store.is_snapshot());
    let stores = stores.map(|store| object_store(state, store));
    let (file_systems, object_stores) = stores.partition(|store| store.kind() == proto::StoreKind::Files);
    let mut status = proto::ClusterStatusReply {
        cluster_id: state.map().cluster_id.clone(),
        map_version: state.version().0,
        leader: survey.leader.0,
        raft_term: survey.term,
        groups: Some(groups),
        volume_count: u32::try_from(
            state.map().volumes.writable().filter(|known| is_listed(state, known)).count(),
        )
        .expect("volume ids are 32 bits"),
        capacity_bytes: known().map(|(capacity, _)| capacity).sum(),
        used_bytes: known().map(|(_, used)| used).sum(),
        saved_bytes: statuses.iter().flat_map(|node| &node.stores).map(|store| store.saved_bytes).sum(),
        fragment_bytes: keepers::fragment_bytes(survey),
        usable: fit::usable_space(survey),
        agreed_unix_ms: agreed_unix_ms(survey),
        merge_backlog: survey
            .answers
            .values()
            .filter(|answer| {
                FeatureLevel::from_message(answer.status.feature_level) >= FeatureLevel::JOINT_MERGES
            })
            .filter_map(|answer| Some(answer.status.data.as_ref()?.merge_backlog))
            .min()
            .unwrap_or(0),
        nodes: statuses,
        settings: Some(settings(state)),
        findings: Vec::new(),
        feature_level: state.feature_level().number(),
        feature_level_next: levels::next_level(survey).number(),
        object_stores,
        file_systems,
        security: Some(survey.state.roster()).filter(|roster| roster.version != 0).map(proto::Roster::status),
    };
    status.findings = health::findings(survey, &status);
    status
}

fn agreed_unix_ms(survey: &Survey) -> Option<u64> {
    let voters = Vec::from_iter(survey.state.map().nodes.values().filter(|node| node.voter));
    let times = voters.iter().filter_map(|node| Some(survey.answers.get(&node.id)?.status.unix_ms));
    Some(crate::meta::agreed(times.collect(), voters.len())?.reached_unix_ms)
}

fn counts(survey: &Survey) -> proto::GroupCounts {
    let mut counts = proto::GroupCounts::default();
    for (pool, group) in survey.state.groups() {
        let (acting, keepers) = (survey.acting(group), Keepers::of(survey, pool, group));
        counts.total += 1;
        match service(pool, acting, keepers) {
            Service::Healthy => counts.healthy += 1,
            Service::Degraded => counts.degraded += 1,
            Service::Inactive => counts.inactive += 1,
        }
        counts.resyncing += u32::from(group.learners().count() > 0 || keepers::are_filling(survey, group));
        counts.at_risk += u32::from(is_at_risk(pool, acting) || keepers.is_some_and(Keepers::are_at_risk));
        counts.lacking_fragments += u32::from(keepers.is_some_and(Keepers::lack_fragments));
        counts.cold_unavailable += u32::from(keepers.is_some_and(Keepers::may_fail_reads));
    }
    counts
}

fn node(survey: &Survey, node: &Node) -> proto::NodeStatus {
    let state = &*survey.state;
    let answer = survey.answers.get(&node.id).map(|answer| &answer.status);
    let health = survey.health.get(&node.id);
    let count =
        |holds: &dyn Fn(&Group) -> bool| state.groups().filter(|(_, group)| holds(group)).count() as u32;
    let member =
        |learner: bool| count(&|group| group.member(node.id).is_some_and(|member| member.learner == learner));
    let departure = state.nodes().departure(node.id);
    // A dead host loses its lease before its last beat is too old. Its data process is not to blame then.
    let is_recent = |age_ms| u128::from(age_ms) < LEASE.as_millis();
    let beats = health.is_some_and(|health| health.heard && health.heartbeat_age_ms.is_none_or(is_recent));
    let heard = beats || answer.is_some();
    let word = match (heard, survey.serves(node.id)) {
        (_, true) => "up",
        (true, false) => "data-down",
        (false, false) => "down",
    };
    let data = answer.and_then(|answer| answer.data.as_ref());
    let mut stores = data.map_or_else(|| known_stores(node), |data| data.stores.clone());
    for store in &mut stores {
        let mut known = node.data.iter().flat_map(|data| &data.stores);
        store.leaving = known.any(|known| known.id.0 == store.id && known.leaving);
    }
    proto::NodeStatus {
        node: Some(node.into()),
        state: word.to_owned(),
        leader: node.id == survey.leader,
        last_heartbeat_age_ms: health.and_then(|health| health.heartbeat_age_ms),
        primary_groups: count(&|group| group.primary == Some(node.id)),
        member_groups: member(false),
        learner_groups: member(true),
        isolated: state.distrust().isolated.contains(&node.id),
        keeper_groups: keepers::count_groups(state, |keeper| keeper.node == node.id),
        used_bytes: data.map(|data| data.stores.iter().map(|store| store.used_bytes).sum()),
        capacity_bytes: stores.iter().map(|store| store.capacity_bytes).sum(),
        release: answer.map(|answer| answer.release.clone()).unwrap_or_default(),
        stores: xsan_protocol::devices::of_stores(&stores),
        disks: answer.map(|answer| answer.disks.clone()).unwrap_or_default(),
        caches: data.map(|data| data.caches.clone()).unwrap_or_default(),
        erasures: data.map(|data| data.erasures.clone()).unwrap_or_default(),
        cores: data.and_then(|data| data.cores.clone()),
        maintenance: state.nodes().is_in_maintenance(node.id),
        leaving: departure != Departure::Stays,
        lost: departure == Departure::Lost,
        page: answer.map(|answer| answer.page.clone()).unwrap_or_default(),
        voting: state.nodes().voting(node.id).into(),
        fenced: state.nodes().is_fenced(node.id),
        feature_level: levels::level_of(survey, node.id).map(FeatureLevel::number),
    }
}

/// Returns the stores of a node that does not report them, as recorded in the map.
fn known_stores(node: &Node) -> Vec<proto::StoreStatus> {
    let stores = node.data.as_ref().map_or(&[][..], |data| &data.stores);
    stores
        .iter()
        .map(|store| proto::StoreStatus {
            id: store.id.0,
            device: store.device.clone(),
            media: store.media.clone(),
            capacity_bytes: store.capacity_bytes,
            failed: store.failed,
            encrypted: store.encrypted,
            ..proto::StoreStatus::default()
        })
        .collect()
}

#[cfg(test)]
mod tests;
