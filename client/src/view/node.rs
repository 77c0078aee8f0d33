//! Views of nodes, of their stores, and of the effects of their changes.

use serde::Serialize;
use xsan_protocol::proto::{ErrorDetail, NodePlan, NodeStatus, StoreStatus};
use xsan_protocol::proto::{Voting, WriteCache};

use super::{id, unless_empty};

/// A node with its stores.
#[derive(Clone, Debug, Serialize)]
pub struct NodeView<'a> {
    pub name: String,
    pub id: u32,
    pub voter: bool,
    /// Further addresses, on which it serves only clients.
    pub client_addresses: Vec<String>,
    /// It is set aside because of broken links.
    pub isolated: bool,
    pub address: String,
    pub control_port: u32,
    pub failure_domain: String,
    pub nbd_port: Option<u32>,
    pub shard_ports: Option<Vec<u32>>,
    pub incarnation: Option<String>,
    pub boot_id: Option<String>,
    pub state: &'a str,
    pub release: &'a str,
    pub leader: bool,
    pub maintenance: bool,
    pub leaving: bool,
    pub lost: bool,
    /// The cluster was recovered without it.
    pub fenced: bool,
    /// `auto`, `prefer` or `never`.
    pub voting: &'static str,
    /// The URL of its web page.
    pub page: Option<&'a str>,
    pub last_heartbeat_age_ms: Option<u64>,
    pub used_bytes: Option<u64>,
    pub primary_groups: u32,
    pub member_groups: u32,
    pub learner_groups: u32,
    pub keeper_groups: u32,
    pub capacity_bytes: u64,
    pub stores: Vec<StoreView<'a>>,
}

impl<'a> NodeView<'a> {
    /// Creates the view.
    pub fn of(status: &'a NodeStatus) -> Self {
        let node = status.node.clone().unwrap_or_default();
        let data = node.data.as_ref();
        Self {
            name: node.name,
            id: node.id,
            voter: node.voter,
            client_addresses: node.client_addresses,
            isolated: status.isolated,
            address: node.address,
            control_port: node.control_port,
            failure_domain: node.failure_domain,
            nbd_port: data.map(|data| data.nbd_port),
            shard_ports: data.map(|data| data.shard_ports.clone()),
            incarnation: data.map(|data| id(data.incarnation)),
            boot_id: data.map(|data| id(data.boot_id)),
            state: &status.state,
            release: &status.release,
            leader: status.leader,
            maintenance: status.maintenance,
            leaving: status.leaving,
            lost: status.lost,
            fenced: status.fenced,
            voting: voting(status.voting()),
            page: unless_empty(&status.page),
            last_heartbeat_age_ms: status.last_heartbeat_age_ms,
            used_bytes: status.used_bytes,
            primary_groups: status.primary_groups,
            member_groups: status.member_groups,
            learner_groups: status.learner_groups,
            keeper_groups: status.keeper_groups,
            capacity_bytes: status.capacity_bytes,
            stores: status
                .stores
                .iter()
                .map(|store| StoreView::of(store, status.used_bytes.is_some()))
                .collect(),
        }
    }
}

/// A store. Its figures are unknown if its node does not answer.
#[derive(Clone, Debug, Serialize)]
pub struct StoreView<'a> {
    pub id: String,
    /// The other stores of a divided device. All figures are their sums.
    pub further_ids: Vec<String>,
    /// The used share of the fullest of them.
    pub fullest_percent: Option<u64>,
    pub device: &'a str,
    pub media: &'a str,
    pub failed: bool,
    pub capacity_bytes: u64,
    pub write_us_p99: Option<u64>,
    pub cache_device: Option<&'a str>,
    /// `volatile`, `none` as the kernel reports, or `declared-none` by the configuration.
    pub write_cache: Option<&'static str>,
    pub problem: Option<&'a str>,
    pub used_bytes: Option<u64>,
    pub journal_bytes: Option<u64>,
    pub journal_used_bytes: Option<u64>,
    pub checksum_errors: Option<u64>,
    pub repaired_pages: Option<u64>,
    pub encrypted: bool,
    /// Its device is being removed.
    pub leaving: bool,
    /// Capacity that compression saves.
    pub saved_bytes: Option<u64>,
    pub read_cache_device: Option<&'a str>,
    pub read_cache_bytes: Option<u64>,
    pub read_cache_used_bytes: Option<u64>,
}

impl<'a> StoreView<'a> {
    /// Creates the view.
    pub fn of(store: &'a StoreStatus, node_answers: bool) -> Self {
        Self {
            id: id(store.id),
            fullest_percent: store.fullest_percent.filter(|_| node_answers),
            further_ids: store.further_ids.iter().copied().map(id).collect(),
            device: &store.device,
            media: &store.media,
            failed: store.failed,
            capacity_bytes: store.capacity_bytes,
            write_us_p99: store.write_us_p99,
            cache_device: unless_empty(&store.cache_device),
            write_cache: (node_answers && !store.failed).then_some(match store.write_cache() {
                WriteCache::Volatile => "volatile",
                WriteCache::NoneReported => "none",
                WriteCache::NoneDeclared => "declared-none",
            }),
            problem: unless_empty(&store.problem),
            used_bytes: node_answers.then_some(store.used_bytes),
            encrypted: store.encrypted,
            leaving: store.leaving,
            saved_bytes: node_answers.then_some(store.saved_bytes),
            read_cache_device: unless_empty(&store.read_cache_device),
            read_cache_bytes: node_answers.then_some(store.read_cache_bytes),
            read_cache_used_bytes: node_answers.then_some(store.read_cache_used_bytes),
            journal_bytes: node_answers.then_some(store.journal_bytes),
            journal_used_bytes: node_answers.then_some(store.journal_used_bytes),
            checksum_errors: node_answers.then_some(store.checksum_errors),
            repaired_pages: node_answers.then_some(store.repaired_pages),
        }
    }
}

/// The effect of a change of a node. With `dry_run`, it is the expected effect.
#[derive(Clone, Debug, Serialize)]
pub struct PlanView<'a> {
    pub node: &'a str,
    pub id: Option<u32>,
    pub dry_run: bool,
    pub move_ms: u64,
    pub groups_lost: &'a [u32],
    pub groups: u32,
    pub primary_groups: u32,
    pub moves: u32,
    pub groups_stopped: u32,
    pub groups_at_risk: u32,
    pub groups_in_doubt: u32,
    pub keeper_groups: u32,
    pub keeper_moves: u32,
    /// Further replicas and keepers on other media than their policy names.
    pub misplaced: u32,
    pub cold_groups_lost: u32,
    /// Those of `groups_lost` that have a code, and keep no replica.
    pub coded_groups_lost: u32,
    pub cold_groups_in_doubt: u32,
    pub replicas_without_room: u32,
    pub fullest_percent: u32,
    pub bytes_to_move: u64,
    pub bytes_per_second: u64,
    pub bytes_without_room: u64,
    pub rate_is_measured: bool,
    pub volumes_lost: &'a [String],
    /// Those of `groups_lost` that go on with an older or incomplete copy.
    pub groups_with_older_copy: u32,
    /// Groups that no live node can serve, and that wait for `nodes_awaited`.
    pub groups_waiting: u32,
    pub nodes_awaited: &'a [String],
    pub volumes_in_doubt: &'a [String],
    pub volumes_open: &'a [String],
    /// While the node is down, the writes to these have one replica.
    pub volumes_on_one_disk: &'a [String],
    pub guests: &'a [String],
    pub fullest_node: &'a str,
    pub refusal: Option<RefusalView<'a>>,
}

impl<'a> PlanView<'a> {
    /// Creates the view.
    pub fn of(plan: &'a NodePlan, dry_run: bool) -> Self {
        Self {
            node: &plan.name,
            id: (plan.node != 0).then_some(plan.node),
            dry_run,
            move_ms: move_ms(plan),
            groups_lost: &plan.groups_lost,
            groups: plan.groups,
            primary_groups: plan.primary_groups,
            moves: plan.moves,
            groups_stopped: plan.groups_stopped,
            groups_at_risk: plan.groups_at_risk,
            groups_in_doubt: plan.groups_in_doubt,
            keeper_groups: plan.keeper_groups,
            keeper_moves: plan.keeper_moves,
            misplaced: plan.misplaced,
            cold_groups_lost: plan.cold_groups_lost,
            coded_groups_lost: plan.coded_groups_lost,
            cold_groups_in_doubt: plan.cold_groups_in_doubt,
            replicas_without_room: plan.replicas_without_room,
            fullest_percent: plan.fullest_percent,
            bytes_to_move: plan.bytes_to_move,
            bytes_per_second: plan.bytes_per_second,
            bytes_without_room: plan.bytes_without_room,
            rate_is_measured: plan.rate_is_measured,
            volumes_lost: &plan.volumes_lost,
            groups_with_older_copy: plan.groups_with_older_copy,
            groups_waiting: plan.groups_waiting,
            nodes_awaited: &plan.nodes_awaited,
            volumes_in_doubt: &plan.volumes_in_doubt,
            volumes_open: &plan.volumes_open,
            volumes_on_one_disk: &plan.volumes_on_one_disk,
            guests: &plan.guests,
            fullest_node: &plan.fullest_node,
            refusal: plan.refusal.as_ref().map(RefusalView::of),
        }
    }
}

/// The reason why a change would be refused.
#[derive(Clone, Debug, Serialize)]
pub struct RefusalView<'a> {
    pub number: u32,
    pub object: &'a str,
    pub message: &'a str,
}

impl<'a> RefusalView<'a> {
    /// Creates the view.
    pub fn of(detail: &'a ErrorDetail) -> Self {
        Self { number: detail.code, object: &detail.object, message: &detail.message }
    }
}

/// Returns the word for the operator's choice about the vote of a node.
pub const fn voting(voting: Voting) -> &'static str {
    match voting {
        Voting::Auto => "auto",
        Voting::Prefer => "prefer",
        Voting::Never => "never",
    }
}

/// Returns the name of the node with this number.
pub fn node_name(nodes: &[NodeStatus], id: u32) -> String {
    let named = nodes.iter().filter_map(|status| status.node.as_ref()).find(|node| node.id == id);
    match (named, id) {
        (Some(node), _) => node.name.clone(),
        (None, 0) => String::from("none"),
        (None, id) => format!("node {id}"),
    }
}

/// Returns the expected duration of all moves, in milliseconds.
pub fn move_ms(plan: &NodePlan) -> u64 {
    plan.bytes_to_move.saturating_mul(1000).checked_div(plan.bytes_per_second).unwrap_or(0)
}

/// Returns a text such as `10.0.0.1:8080` or `[fd00::1]:8080`.
pub fn endpoint(address: &str, port: u32) -> String {
    if address.contains(':') { format!("[{address}]:{port}") } else { format!("{address}:{port}") }
}
