//! JSON output of xsan-cli: the cluster's replies, with stable field names.
//!
//! Sizes are in bytes.
//! 64-bit ids are hexadecimal text, because some JSON parsers lose digits of large numbers.

use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use xsan_protocol::proto::{
    ClusterMap, ClusterSettings, ClusterStatusReply, Finding, Limits, ListEventsReply, NodePlan, NodeStatus,
    StoreStatus, Volume, VolumeStatus,
};

use super::show;

/// Returns the text of a 64-bit id.
pub fn id(id: u64) -> String {
    format!("{id:016x}")
}

pub fn cluster_status(status: &ClusterStatusReply) -> Value {
    let groups = status.groups.unwrap_or_default();
    json!({
        "cluster_id": status.cluster_id,
        "health": show::health(status),
        "severity": show::severity(&status.findings).name(),
        "leader": (status.leader != 0).then(|| show::node_name(&status.nodes, status.leader)),
        "raft_term": status.raft_term,
        "map_version": status.map_version,
        "volume_count": status.volume_count,
        "capacity_bytes": status.capacity_bytes,
        "used_bytes": status.used_bytes,
        "groups": {
            "total": groups.total,
            "healthy": groups.healthy,
            "degraded": groups.degraded,
            "inactive": groups.inactive,
            "resyncing": groups.resyncing,
            "at_risk": groups.at_risk,
        },
        "resync": {
            "moved_bytes": groups.resync_bytes_moved,
            "left_bytes": groups.resync_bytes_left,
            "bytes_per_second": groups.resync_bytes_per_second,
            "left_ms": show::resync_ms_left(&groups),
        },
        "settings": status.settings.as_ref().map(settings),
        "findings": health(&status.findings),
        "nodes": nodes(&status.nodes),
    })
}

pub fn settings(settings: &ClusterSettings) -> Value {
    json!({
        "down_out_interval_ms": settings.down_out_interval_ms,
        "scrub_bytes_per_second": settings.scrub_bytes_per_second,
        "scrub_interval_ms": settings.scrub_interval_ms,
        "deep_scrub_interval_ms": settings.deep_scrub_interval_ms,
        "demote_slow_nodes": settings.demote_slow_nodes,
        "fill_limit_percent": settings.fill_limit_percent,
        "rebuild_weight": settings.rebuild_weight,
        "scrub_weight": settings.scrub_weight,
    })
}

/// Describes the effect of a change of a node. With `dry_run`, it is the expected effect.
pub fn plan(plan: &NodePlan, dry_run: bool) -> Value {
    json!({
        "node": plan.name,
        "id": (plan.node != 0).then_some(plan.node),
        "dry_run": dry_run,
        "groups": plan.groups,
        "primary_groups": plan.primary_groups,
        "moves": plan.moves,
        "bytes_to_move": plan.bytes_to_move,
        "bytes_per_second": plan.bytes_per_second,
        "rate_is_measured": plan.rate_is_measured,
        "move_ms": show::move_ms(plan),
        "groups_stopped": plan.groups_stopped,
        "groups_at_risk": plan.groups_at_risk,
        "groups_in_doubt": plan.groups_in_doubt,
        "groups_lost": plan.groups_lost,
        "volumes_lost": plan.volumes_lost,
        "replicas_without_room": plan.replicas_without_room,
        "bytes_without_room": plan.bytes_without_room,
        "fullest_node": plan.fullest_node,
        "fullest_percent": plan.fullest_percent,
        "refusal": plan.refusal.as_ref().map(|detail| json!({
            "number": detail.code,
            "object": detail.object,
            "message": detail.message,
        })),
    })
}

pub fn health(findings: &[Finding]) -> Value {
    let finding = |finding: &Finding| {
        json!({
            "code": finding.code,
            "severity": finding.severity,
            "object": finding.object,
            "message": finding.message,
            "remedy": finding.remedy,
        })
    };
    findings.iter().map(finding).collect()
}

pub fn events(reply: &ListEventsReply) -> Value {
    let events = reply.events.iter().map(|event| {
        json!({
            "unix_ms": event.unix_ms,
            "event": event.kind,
            "object": event.object,
            "message": event.message,
            "seen_by": event.seen_by,
        })
    });
    json!({
        "events": events.collect::<Value>(),
        "silent_nodes": reply.silent_nodes,
        "left_out": reply.left_out,
    })
}

pub fn nodes(nodes: &[NodeStatus]) -> Value {
    nodes.iter().map(node).collect()
}

pub fn node(status: &NodeStatus) -> Value {
    let node = status.node.clone().unwrap_or_default();
    let data = node.data.as_ref();
    json!({
        "name": node.name,
        "id": node.id,
        "state": status.state,
        "leader": status.leader,
        "maintenance": status.maintenance,
        "leaving": status.leaving,
        "lost": status.lost,
        "voter": node.voter,
        "address": node.address,
        "control_port": node.control_port,
        "failure_domain": node.failure_domain,
        "nbd_port": data.map(|data| data.nbd_port),
        "shard_ports": data.map(|data| data.shard_ports.clone()),
        "incarnation": data.map(|data| id(data.incarnation)),
        "boot_id": data.map(|data| id(data.boot_id)),
        "last_heartbeat_age_ms": status.last_heartbeat_age_ms,
        "primary_groups": status.primary_groups,
        "member_groups": status.member_groups,
        "learner_groups": status.learner_groups,
        "used_bytes": status.used_bytes,
        "capacity_bytes": status.capacity_bytes,
        "release": status.release,
        "stores": status.stores.iter().map(|known| store(known, status.used_bytes.is_some())).collect::<Value>(),
    })
}

/// Describes a store. If the node did not answer, `is_known` is false and unknown values are null.
fn store(store: &StoreStatus, is_known: bool) -> Value {
    let if_known = |figure: u64| is_known.then_some(figure);
    json!({
        "id": id(store.id),
        "device": store.device,
        "cache_device": (!store.cache_device.is_empty()).then_some(&store.cache_device),
        "media": store.media,
        "failed": store.failed,
        "problem": (!store.problem.is_empty()).then_some(&store.problem),
        "capacity_bytes": store.capacity_bytes,
        "used_bytes": if_known(store.used_bytes),
        "journal_bytes": if_known(store.journal_bytes),
        "journal_used_bytes": if_known(store.journal_used_bytes),
        "checksum_errors": if_known(store.checksum_errors),
        "repaired_pages": if_known(store.repaired_pages),
        "write_us_p99": store.write_us_p99,
    })
}

/// Returns text, because a tree of values for thousands of volumes is slow to build and to free.
pub fn volumes(volumes: &[VolumeStatus]) -> String {
    let mut text = serde_json::Serializer::pretty(Vec::new());
    text.collect_seq(volumes.iter().map(volume_fields)).expect("values can be written to memory");
    String::from_utf8(text.into_inner()).expect("JSON is UTF-8")
}

/// Describes one volume, with the addresses where it can be opened.
pub fn volume(status: &VolumeStatus, map: &ClusterMap) -> Value {
    let mut value = json!(volume_fields(status));
    let name = status.volume.as_ref().map(|volume| volume.name.as_str()).unwrap_or_default();
    value["nbd"] = json!(show::nbd_addresses(map, name));
    value
}

/// Describes a volume after a change. Fields that the reply does not contain are null.
pub fn changed_volume(volume: &Volume) -> Value {
    let status = VolumeStatus { volume: Some(volume.clone()), ..VolumeStatus::default() };
    let mut value = json!(volume_fields(&status));
    for unknown in ["replica_count", "min_replicas", "state", "attached", "holds", "locked_by", "nbd"] {
        value[unknown] = Value::Null;
    }
    value
}

/// Describes the limits of a volume or policy. Absent limits are null.
pub fn limits(limits: &Limits) -> Value {
    let if_set = |limit: u64| (limit != 0).then_some(limit);
    json!({
        "iops_max": if_set(limits.iops_max),
        "iops_burst": if_set(limits.iops_burst),
        "iops_min": if_set(limits.iops_min),
        "bytes_per_second_max": if_set(limits.rate_max),
        "burst_bytes": if_set(limits.rate_burst),
    })
}

/// Not a `Value`, because building one for each volume took most of the time of a long list.
/// The fields are sorted like those of a `Value`.
#[derive(Serialize)]
struct VolumeFields<'a> {
    access: &'static str,
    attached: &'a [String],
    created_unix_ms: u64,
    durability: &'static str,
    holds: Vec<Value>,
    id: u32,
    layer: u32,
    limits: Option<Value>,
    lineage: String,
    locked_by: &'a [String],
    min_replicas: u32,
    moving_to: Option<&'a str>,
    name: String,
    owner: Option<String>,
    policy: String,
    pool: u32,
    replica_count: u32,
    size_bytes: u64,
    state: &'a str,
    used_bytes: Option<u64>,
}

fn volume_fields(status: &VolumeStatus) -> VolumeFields<'_> {
    let volume = status.volume.clone().unwrap_or_default();
    VolumeFields {
        access: show::access_name(&volume),
        attached: &status.attached,
        created_unix_ms: volume.created_unix_ms,
        durability: show::durability(volume.durability),
        holds: status.holds.iter().map(super::vm::hold_fields).collect(),
        id: volume.id,
        layer: volume.layer,
        limits: volume.limits.as_ref().map(limits),
        lineage: id(volume.lineage),
        locked_by: &status.locked_by,
        min_replicas: status.min_replicas,
        moving_to: (!status.moving_to.is_empty()).then_some(&status.moving_to),
        name: volume.name,
        owner: (!volume.owner.is_empty()).then_some(volume.owner),
        policy: volume.policy,
        pool: volume.pool,
        replica_count: status.replica_count,
        size_bytes: volume.size_bytes,
        state: &status.state,
        used_bytes: status.used_bytes,
    }
}
