//! Views of the whole cluster: its status, its settings and its upgrade.

use serde::Serialize;
use xsan_protocol::health::Severity;
use xsan_protocol::proto::{ClusterSettings, ClusterStatusReply, GroupCounts, NodeStatus};

use super::bucket::ObjectStoreView;
use super::file_system::FileSystemView;
use super::health::{FindingView, severity};
use super::node::{NodeView, node_name};
use super::security::SecurityView;

/// The state of the cluster and its nodes.
#[derive(Clone, Debug, Serialize)]
pub struct StatusView<'a> {
    pub cluster_id: &'a str,
    pub raft_term: u64,
    pub map_version: u64,
    pub capacity_bytes: u64,
    pub used_bytes: u64,
    /// Capacity that compression saves, of all replicas.
    pub saved_bytes: u64,
    /// The part of `used_bytes` that holds fragments.
    pub fragment_bytes: u64,
    pub usable: Vec<UsableView<'a>>,
    pub volume_count: u32,
    pub health: &'static str,
    pub severity: &'static str,
    pub leader: Option<String>,
    pub groups: GroupsView,
    pub resync: ResyncView,
    pub settings: Option<SettingsView>,
    pub findings: Vec<FindingView<'a>>,
    pub nodes: Vec<NodeView<'a>>,
    pub object_stores: Vec<ObjectStoreView<'a>>,
    pub file_systems: Vec<FileSystemView<'a>>,
    pub security: SecurityView,
}

impl<'a> StatusView<'a> {
    /// Creates the view.
    pub fn of(status: &'a ClusterStatusReply) -> Self {
        let groups = status.groups.unwrap_or_default();
        Self {
            cluster_id: &status.cluster_id,
            raft_term: status.raft_term,
            map_version: status.map_version,
            capacity_bytes: status.capacity_bytes,
            used_bytes: status.used_bytes,
            saved_bytes: status.saved_bytes,
            fragment_bytes: status.fragment_bytes,
            usable: status
                .usable
                .iter()
                .map(|one| UsableView { layout: &one.layout, free_bytes: one.free_bytes })
                .collect(),
            volume_count: status.volume_count,
            health: health(status),
            severity: severity(&status.findings).name(),
            leader: (status.leader != 0).then(|| node_name(&status.nodes, status.leader)),
            groups: GroupsView::of(&groups),
            resync: ResyncView::of(&groups),
            settings: status.settings.as_ref().map(SettingsView::of),
            findings: status.findings.iter().map(FindingView::of).collect(),
            nodes: status.nodes.iter().map(NodeView::of).collect(),
            object_stores: status.object_stores.iter().map(ObjectStoreView::of).collect(),
            file_systems: status.file_systems.iter().map(FileSystemView::of).collect(),
            security: SecurityView::of(status.security.as_ref()),
        }
    }
}

/// The new data that fits below the fill limit, if all of it is stored in one way.
#[derive(Clone, Debug, Serialize)]
pub struct UsableView<'a> {
    pub layout: &'a str,
    pub free_bytes: u64,
}

/// The number of groups in each state.
#[derive(Clone, Debug, Serialize)]
pub struct GroupsView {
    pub total: u32,
    pub healthy: u32,
    pub degraded: u32,
    pub inactive: u32,
    pub resyncing: u32,
    pub at_risk: u32,
    pub lacking_fragments: u32,
    pub cold_unavailable: u32,
}

impl GroupsView {
    /// Creates the view.
    pub fn of(groups: &GroupCounts) -> Self {
        Self {
            total: groups.total,
            healthy: groups.healthy,
            degraded: groups.degraded,
            inactive: groups.inactive,
            resyncing: groups.resyncing,
            at_risk: groups.at_risk,
            lacking_fragments: groups.lacking_fragments,
            cold_unavailable: groups.cold_unavailable,
        }
    }
}

/// The progress of all resyncs.
#[derive(Clone, Debug, Serialize)]
pub struct ResyncView {
    pub moved_bytes: u64,
    pub left_bytes: u64,
    pub bytes_per_second: u64,
    pub left_ms: Option<u64>,
}

impl ResyncView {
    /// Creates the view.
    pub fn of(groups: &GroupCounts) -> Self {
        Self {
            moved_bytes: groups.resync_bytes_moved,
            left_bytes: groups.resync_bytes_left,
            bytes_per_second: groups.resync_bytes_per_second,
            left_ms: resync_ms_left(groups),
        }
    }
}

/// The settings of the cluster.
#[derive(Clone, Debug, Serialize)]
pub struct SettingsView {
    pub down_out_interval_ms: u64,
    pub scrub_bytes_per_second: u64,
    pub scrub_interval_ms: u64,
    pub deep_scrub_interval_ms: u64,
    pub demote_slow_nodes: bool,
    pub fill_limit_percent: u32,
    pub rebuild_weight: u32,
    pub scrub_weight: u32,
    pub home_delay_ms: u64,
    /// A link that was broken must work for this long before it is used again. 0: unknown.
    pub link_trust_delay_ms: u64,
    /// A pool must need another number of groups for this long before it gets them. 0: never. `None`: unknown.
    pub group_count_delay_ms: Option<u64>,
    /// Protected guests restart after their node has had no lease for this long. 0: unknown.
    pub guest_restart_delay_ms: u64,
    /// No bucket is public, whatever its policy and ACLs say.
    pub blocks_public_access: bool,
    /// New buckets begin without a block of public access.
    pub unblocks_new_buckets: bool,
}

impl SettingsView {
    /// Creates the view.
    pub fn of(settings: &ClusterSettings) -> Self {
        Self {
            down_out_interval_ms: settings.down_out_interval_ms,
            scrub_bytes_per_second: settings.scrub_bytes_per_second,
            scrub_interval_ms: settings.scrub_interval_ms,
            deep_scrub_interval_ms: settings.deep_scrub_interval_ms,
            demote_slow_nodes: settings.demote_slow_nodes,
            fill_limit_percent: settings.fill_limit_percent,
            rebuild_weight: settings.rebuild_weight,
            scrub_weight: settings.scrub_weight,
            home_delay_ms: settings.home_delay_ms,
            link_trust_delay_ms: settings.link_trust_delay_ms,
            group_count_delay_ms: settings.group_count_delay_ms,
            guest_restart_delay_ms: settings.guest_restart_delay_ms,
            blocks_public_access: settings.blocks_public_access,
            unblocks_new_buckets: settings.unblocks_new_buckets,
        }
    }
}

/// The state of an upgrade.
#[derive(Clone, Debug, Serialize)]
pub struct UpgradeView<'a> {
    pub feature_level: u32,
    pub feature_level_next: u32,
    pub ready: bool,
    pub nodes: Vec<NodeUpgradeView<'a>>,
}

impl<'a> UpgradeView<'a> {
    /// Creates the view.
    pub fn of(status: &'a ClusterStatusReply) -> Self {
        let (level, next) = levels(status);
        Self {
            feature_level: level,
            feature_level_next: next,
            ready: level < next && status.nodes.iter().all(|node| supports(node, next)),
            nodes: status.nodes.iter().map(|node| NodeUpgradeView::of(node, next)).collect(),
        }
    }
}

/// Whether a node supports the next feature level.
#[derive(Clone, Debug, Serialize)]
pub struct NodeUpgradeView<'a> {
    pub name: Option<&'a str>,
    pub state: &'a str,
    pub release: &'a str,
    pub feature_level: Option<u32>,
    pub ready: bool,
}

impl<'a> NodeUpgradeView<'a> {
    /// Creates the view.
    pub fn of(status: &'a NodeStatus, next: u32) -> Self {
        Self {
            name: status.node.as_ref().map(|node| node.name.as_str()),
            state: &status.state,
            release: &status.release,
            feature_level: status.feature_level,
            ready: supports(status, next),
        }
    }
}

/// Returns one word for the health of the cluster. It is `healthy` only without warnings and errors.
pub fn health(status: &ClusterStatusReply) -> &'static str {
    let groups = status.groups.unwrap_or_default();
    match severity(&status.findings) {
        _ if groups.inactive > 0 => "inactive",
        _ if groups.degraded > 0 => "degraded",
        Severity::Error => "error",
        Severity::Warning => "warning",
        Severity::Info if groups.resyncing > 0 => "resyncing",
        Severity::Info => "healthy",
    }
}

/// Returns the milliseconds until the resync is complete at its current rate, or `None` if it has stopped.
pub fn resync_ms_left(groups: &GroupCounts) -> Option<u64> {
    groups.resync_bytes_left.saturating_mul(1000).checked_div(groups.resync_bytes_per_second)
}

/// Whether a node supports the feature level `next`.
pub fn supports(node: &NodeStatus, next: u32) -> bool {
    node.feature_level.is_some_and(|level| level >= next)
}

/// Returns the current and the next feature level. Replies of the first release contain no levels.
pub fn levels(status: &ClusterStatusReply) -> (u32, u32) {
    let level = status.feature_level.max(1);
    (level, status.feature_level_next.max(level))
}
