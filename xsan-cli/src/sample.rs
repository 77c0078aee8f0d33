//! Sample replies of a cluster with three nodes, for tests. Node node-003 is down.

use xsan_protocol::health::Check;
use xsan_protocol::proto::*;

const GIB: u64 = 1 << 30;

pub fn data_process(incarnation: u64) -> DataProcess {
    DataProcess {
        incarnation,
        boot_id: 0xb007,
        shard_ports: vec![9100, 9101],
        nbd_port: 10809,
        opens_stores: false,
        stores: vec![Store {
            id: 0x0123_4567_89ab_cdef,
            capacity_bytes: 8 * GIB,
            shard: 0,
            device: "/var/lib/xsan/data/store-0.img".into(),
            media: "ssd".into(),
            ..Store::default()
        }],
    }
}

pub fn node(id: u32) -> Node {
    Node {
        id,
        name: format!("node-{id:03}"),
        address: format!("127.0.0.{id}"),
        control_port: 8080,
        failure_domain: if id == 3 { "rack-2".into() } else { "rack-1".into() },
        voter: true,
        client_addresses: Vec::new(),
        data: Some(data_process(u64::from(id) + 10)),
    }
}

pub fn node_status(id: u32) -> NodeStatus {
    NodeStatus {
        node: Some(node(id)),
        state: if id == 3 { "down".into() } else { "up".into() },
        leader: id == 1,
        last_heartbeat_age_ms: Some(if id == 3 { 42_000 } else { 120 }),
        primary_groups: if id == 3 { 0 } else { 128 },
        member_groups: if id == 3 { 0 } else { 256 },
        learner_groups: if id == 3 { 256 } else { 0 },
        used_bytes: Some(1_500_000_000),
        capacity_bytes: 8 * GIB,
        release: "0.1.0".into(),
        stores: vec![StoreStatus {
            id: 0x0123_4567_89ab_cdef,
            device: "/var/lib/xsan/data/store-0.img".into(),
            media: "ssd".into(),
            capacity_bytes: 8 * GIB,
            used_bytes: 1_500_000_000,
            journal_bytes: GIB,
            journal_used_bytes: 300 << 20,
            failed: false,
            checksum_errors: u64::from(id == 2),
            repaired_pages: u64::from(id == 2),
            write_us_p99: Some(180),
            cache_device: if id == 2 { "/dev/nvme0n1".into() } else { String::new() },
            ..StoreStatus::default()
        }],
        ..NodeStatus::default()
    }
}

pub fn cluster_status() -> ClusterStatusReply {
    ClusterStatusReply {
        security: None,
        saved_bytes: 0,
        fragment_bytes: 0,
        usable: Vec::new(),
        merge_backlog: 0,
        agreed_unix_ms: None,
        cluster_id: "xsan-cluster-001".into(),
        map_version: 42,
        leader: 1,
        raft_term: 3,
        nodes: (1..=3).map(node_status).collect(),
        groups: Some(GroupCounts {
            total: 256,
            healthy: 0,
            degraded: 256,
            inactive: 0,
            resyncing: 12,
            at_risk: 256,
            resync_bytes_moved: 12 << 20,
            resync_bytes_left: 100 << 20,
            resync_bytes_per_second: 10 << 20,
            ..GroupCounts::default()
        }),
        volume_count: 1,
        object_stores: Vec::new(),
        file_systems: Vec::new(),
        capacity_bytes: 24 * GIB,
        used_bytes: 4_500_000_000,
        settings: Some(ClusterSettings {
            down_out_interval_ms: 600_000,
            scrub_bytes_per_second: 50 << 20,
            scrub_interval_ms: 86_400_000,
            deep_scrub_interval_ms: 7 * 86_400_000,
            demote_slow_nodes: false,
            fill_limit_percent: 90,
            rebuild_weight: 1,
            scrub_weight: 1,
            home_delay_ms: 3_600_000,
            link_trust_delay_ms: 30_000,
            guest_restart_delay_ms: 0,
            group_count_delay_ms: Some(3_600_000),
            blocks_public_access: false,
            unblocks_new_buckets: false,
        }),
        findings: vec![
            finding(Check::NodeDown, "node node-003", "no beat for 42 s"),
            finding(
                Check::GroupsDegraded,
                "groups",
                "256 of 256 groups have fewer live replicas than configured",
            ),
            finding(Check::Resync, "groups", "12 of 256 groups bring a replica up to date"),
        ],
        feature_level: 2,
        feature_level_next: 2,
    }
}

pub fn finding(check: Check, object: &str, message: &str) -> Finding {
    Finding {
        code: check.code().into(),
        severity: check.severity().name().into(),
        object: object.into(),
        message: message.into(),
        remedy: check.remedy().into(),
    }
}

pub fn volume() -> Volume {
    Volume {
        id: 1,
        name: "vm-1".into(),
        lineage: 0xfeed_beef,
        layer: 1,
        size_bytes: 100_000_000_000,
        pool: 0,
        durability: Durability::OnFlush as i32,
        policy: String::new(),
        created_unix_ms: 1_795_235_400_000,
        attached_nodes: vec![2],
        limits: Some(Limits {
            iops_max: 5000,
            iops_burst: 10_000,
            rate_max: 200_000_000,
            rate_burst: 0,
            iops_min: 0,
        }),
        ..Volume::default()
    }
}

pub fn volume_status() -> VolumeStatus {
    VolumeStatus {
        guests: Vec::new(),
        own_values: Vec::new(),
        is_encrypted: false,
        volume: Some(volume()),
        replica_count: 3,
        min_replicas: 2,
        state: "degraded".into(),
        attached: vec!["node-002".into()],
        moving_to: String::new(),
        home: String::new(),
        locked_by: vec!["node-002".into()],
        holds: vec![HoldStatus {
            hold: Some(Hold { guest: "web-7".into(), mode: HoldMode::Exclusive.into(), ..Hold::default() }),
            node: "node-002".into(),
        }],
        used_bytes: Some(3 << 30),
        saved_bytes: Some(0),
        has_lost_data: false,
        policy_is_label: false,
        absent_clients: Vec::new(),
        was_recovered: false,
        accepted_losses: 0,
        nvme_hosts: Vec::new(),
        uses: Vec::new(),
        footprint: None,
    }
}

fn member(node: u32, learner: bool) -> Member {
    Member {
        node,
        store: 0x0123_4567_89ab_cdef,
        incarnation: u64::from(node) + 10,
        boot_id: 0xb007,
        learner,
        damaged: false,
    }
}

/// Returns a map with four groups. Node 3 is a learner in all groups, and group 3 has no primary.
pub fn map() -> ClusterMap {
    let group = |id: u32| Group {
        id,
        epoch: 5 + id,
        primary: [1, 2, 1, 0][id as usize],
        members: vec![member(1, false), member(2, id == 3), member(3, true)],
        former: Vec::new(),
        dropped: Vec::new(),
        lost_in: 0,
        emptied_below: 0,
        keepers: Vec::new(),
    };
    ClusterMap {
        version: 42,
        cluster_id: "xsan-cluster-001".into(),
        nodes: (1..=3).map(node).collect(),
        pools: vec![Pool { id: 0, replica_count: 3, min_replicas: 2, group_count: 4, ..Pool::default() }],
        groups: (0..4).map(group).collect(),
        lineage_end: 8,
        feature_level: 2,
        volumes: vec![volume()],
        ..ClusterMap::default()
    }
}

/// Two samples, a second apart. Node 1 serves two buckets and waits for a limit. The gateway of node 2 is silent.
pub fn measurement(busy_us: u64) -> (crate::measure::Sample, crate::measure::Sample) {
    use xsan_protocol::proto;
    let entry = proto::ObjectStore { id: 5, name: "default".into(), data_volume: 9, ..Default::default() };
    let start = std::time::Instant::now();
    let sample = |seconds: u64| {
        let (time, count) = (start + std::time::Duration::from_secs(seconds), 100 * seconds);
        let data = proto::VolumePerf {
            volume: entry.data_volume,
            name: entry.data_name(),
            latencies: vec![proto::Latency { name: "read".into(), count, ..Default::default() }],
            counters: vec![proto::Counter { name: "limited_us".into(), value: 900 * count }],
            ..Default::default()
        };
        let node = |node, volumes| proto::NodePerf {
            node,
            name: format!("node-00{node}"),
            reachable: true,
            volumes,
            ..Default::default()
        };
        let calls = |name: &str| proto::CallStats {
            name: name.into(),
            lookups: count,
            lookup_us: 50 * count,
            ..Default::default()
        };
        let buckets = vec![calls("logs"), calls("photos")];
        let service = proto::ServiceStats { store: Some(entry.clone()), busy_us: busy_us * seconds, buckets };
        let report = |node, services| xsan_client::GatewayReport { node, services, time };
        let (name, host, entry) = (entry.name.clone(), "node-001".to_owned(), Some(entry.clone()));
        crate::measure::Sample {
            nodes: vec![node(1, vec![data]), node(2, Vec::new())],
            time,
            stores: vec![proto::ObjectStoreStatus {
                name,
                node: host,
                bucket_count: 2,
                entry,
                ..Default::default()
            }],
            gateways: vec![report(1, Some(vec![service])), report(2, None)],
        }
    };
    (sample(1), sample(2))
}
