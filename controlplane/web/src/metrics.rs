//! `/metrics`: the numbers of this node, and on the leader those of the whole cluster.
//!
//! The numbers are read at each scrape. The data path counts them anyway, so it pays only for the answer.
//!
//! Invariant: the number of series does not depend on the number of volumes, buckets or groups in the cluster.

mod families;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::http::{HeaderMap, header};
use axum::response::IntoResponse;
use tokio::sync::Mutex;
use tokio::time::Instant;
use xsan_client::view::quota::TenantQuotaView;
use xsan_control_api::observe::survey::Survey;
use xsan_control_api::observe::{Context, fan_out, mirrors, quotas, status};
use xsan_control_core::state::ClusterState;
use xsan_control_raft::peer::ANSWER_WAIT;
use xsan_protocol::calls::ListServices;
use xsan_protocol::health::Check;
use xsan_protocol::objects::{is_internal, volume_label};
use xsan_protocol::proto::{
    self, ClusterStatusReply, DataStatus, Latency, MirrorRole, NodePerf, ServiceStats, StoreKind,
};

use super::caller::{Caller, Failure};
use families::Families;

const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const CLASSIC_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
/// The last line of an answer.
const END: &str = "# EOF\n";
/// Volumes of a node that get series, and likewise buckets. Those with the most operations are chosen.
const NAMES_MAX: usize = 200;
/// An answer is used for this long, so that many scrapers cost no more than one.
const ANSWER_LIFETIME: Duration = Duration::from_millis(500);

/// The last answer.
#[derive(Default)]
pub struct Cache(Mutex<Option<(Instant, String)>>);

pub async fn scrape(
    caller: Caller,
    headers: HeaderMap,
    Extension(cache): Extension<Arc<Cache>>,
) -> Result<impl IntoResponse, Failure> {
    caller.admit("Health")?;
    let mut last = cache.0.lock().await;
    let text = match last.as_ref().filter(|(time, _)| time.elapsed() < ANSWER_LIFETIME) {
        Some((_, text)) => text.clone(),
        None => {
            let text = collect(&caller.context).await;
            *last = Some((Instant::now(), text.clone()));
            text
        }
    };
    // Each scraper has its own ticket, so that series is not in the cache.
    let (mut own, help) = (Families::default(), "The end of the ticket of this scrape, in Unix time");
    if let Some(end) = caller.ticket_end_unix_ms {
        own.gauge("ticket_end_timestamp_seconds", help, &[], end / 1000);
    }
    let text = text.strip_suffix(END).unwrap_or(&text).to_owned() + &own.encode(labels(&caller.context));
    let accepted = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    Ok(match accepted.contains("application/openmetrics-text") {
        true => ([(header::CONTENT_TYPE, CONTENT_TYPE)], text),
        false => ([(header::CONTENT_TYPE, CLASSIC_TYPE)], families::classic(&text)),
    })
}

/// The labels of all series.
fn labels(context: &Context) -> [(&'static str, String); 2] {
    let state = context.handle.state();
    [("cluster", state.map().cluster_id.clone()), ("node", state.node_name(context.handle.node()))]
}

async fn collect(context: &Context) -> String {
    let (state, own) = (context.handle.state(), context.handle.node());
    let leads = context.handle.leadership().is_some_and(|leadership| leadership.may_grant);
    let cluster =
        async { if leads { Some(status::cluster(&Survey::of_serving(context).await)) } else { None } };
    let (nodes, request) = (Vec::from_iter(state.map().nodes.get(&own)), proto::PerfStatsRequest::default());
    let tenants = async { if leads { quotas::list(context, &state).await } else { Vec::new() } };
    let (perf, services, cluster, tenants) =
        tokio::join!(fan_out::perf(context, &state, &nodes, &request), services(context), cluster, tenants);
    let (mut all, raft) = (Families::default(), context.handle.metrics());
    all.gauge("release", "The release of the node, as a label", &[("release", fan_out::RELEASE)], true);
    all.gauge("raft_leads", "Whether this node leads with a majority", &[], leads);
    all.gauge(
        "raft_has_leader",
        "Whether this node leads, or a leader reaches it",
        &[],
        context.handle.is_in_touch(),
    );
    all.gauge("raft_term", "The term of Raft", &[], raft.current_term);
    all.gauge("raft_log_index", "The last entry of Raft's log", &[], raft.last_log_index.unwrap_or_default());
    all.gauge("map_version", "The version of the cluster map", &[], state.version().0);
    let perf = perf.nodes.into_iter().find(|perf| perf.reachable);
    all.gauge("data_up", "Whether the data process answers", &[], perf.is_some());
    stores(&mut all, &context.link.status().unwrap_or_default());
    disks(&mut all, &context.smart.reports());
    tenant_quotas(&mut all, &tenants);
    links(&mut all, context);
    if let Some(mut perf) = perf {
        data_process(&mut all, &perf);
        perf.volumes.retain(|volume| has_own_label(&state, &volume.name));
        volumes(&mut all, &mut perf.volumes);
    }
    calls(&mut all, &services);
    if let Some(cluster) = &cluster {
        whole_cluster(&mut all, cluster);
        copies(&mut all, &state);
        all.gauge(
            "merge_backlog",
            "Layers of deleted snapshots that wait for their merge",
            &[],
            cluster.merge_backlog,
        );
        for count in state.counts() {
            let labels = &[("limit", count.name)];
            all.gauge(
                "limit_used",
                "The use of something that the cluster limits",
                labels,
                count.used as u64,
            );
            all.gauge("limit_max", "The limit for it", labels, count.max as u64);
        }
    }
    all.encode(labels(context))
}

/// Asks this node's xsan-meta, if it runs.
async fn services(context: &Context) -> Vec<ServiceStats> {
    let ask = async {
        let address = context.handle.state().catalog().process(context.handle.node().0)?.address.clone();
        let services = context.nodes.ask_at::<ListServices>(&address, proto::ListServicesRequest {});
        tokio::time::timeout(ANSWER_WAIT, services).await.ok()?.ok()
    };
    ask.await.unwrap_or_default().services
}

fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

fn sum_us(latency: &Latency) -> u64 {
    (latency.us_mean * latency.count as f64) as u64
}

/// Each node reports its own waits and links, so that they show without a leader too.
fn links(all: &mut Families, context: &Context) {
    let waits = [context.link.waits(), context.meta.waits()].concat();
    let count = waits.iter().map(|wait| wait.count).sum::<u32>();
    all.gauge("requests_waiting", "Requests of clients, or their parts, that are late", &[], count);
    let oldest_ms = waits.iter().map(|wait| wait.waited_ms).max().unwrap_or(0);
    all.gauge_seconds(
        "request_wait_seconds",
        "The age of the oldest of them",
        &[],
        seconds(oldest_ms * 1000),
    );
    let unreached =
        BTreeSet::from_iter(context.probes.broken_ports().into_iter().map(|port| port.node)).len();
    all.gauge(
        "peers_unreached",
        "Nodes that are down, or have a port that this node misses",
        &[],
        unreached as u64,
    );
}

fn stores(all: &mut Families, status: &DataStatus) {
    for store in xsan_protocol::devices::of_stores(&status.stores) {
        let device = &[("device", &*store.device)];
        all.gauge("store_failed", "Whether the store has failed", device, store.failed);
        all.gauge("store_capacity_bytes", "The capacity of the store", device, store.capacity_bytes);
        all.gauge("store_used_bytes", "The used space of the store", device, store.used_bytes);
        let reports = status.space.iter().flat_map(|report| &report.stores);
        let own = reports.filter(|space| space.store == store.id || store.further_ids.contains(&space.store));
        let slots = own.map(|space| u64::from(space.slots_percent)).max().unwrap_or(0);
        all.gauge("store_slots_percent", "The used share of the slots for blocks", device, slots);
        all.gauge("store_journal_bytes", "The size of the journal", device, store.journal_bytes);
        all.gauge(
            "store_journal_used_bytes",
            "The used part of the journal",
            device,
            store.journal_used_bytes,
        );
        all.counter(
            "store_checksum_errors",
            "Pages that did not match their checksums",
            device,
            store.checksum_errors as f64,
        );
        all.counter(
            "store_repaired_pages",
            "Pages that were repaired from other replicas",
            device,
            store.repaired_pages as f64,
        );
        if let Some(us) = store.write_us_p99 {
            all.gauge_seconds(
                "store_write_p99_seconds",
                "The latency of journal writes in the last 5 to 10 s",
                device,
                seconds(us),
            );
        }
    }
}

fn disks(all: &mut Families, reports: &[proto::DiskReport]) {
    for disk in reports {
        let labels = &[("device", &*disk.device), ("model", &disk.model), ("serial", &disk.serial)];
        all.gauge(
            "disk_answers",
            "Whether smartctl has read the disk at its last attempt",
            labels,
            disk.problem.is_empty(),
        );
        let is_failing = !disk.warnings.is_empty();
        let failing = (is_failing || disk.problem.is_empty()).then_some(u64::from(is_failing));
        for (name, help, value) in [
            ("disk_failing", "Whether the disk announces its failure", failing),
            ("disk_wear_percent", "The used part of its rated endurance", disk.wear_percent.map(u64::from)),
            ("disk_temperature_celsius", "The temperature of the disk", disk.celsius.map(u64::from)),
            ("disk_media_errors", "Its uncorrected reads and replaced sectors", disk.media_errors),
        ] {
            value.into_iter().for_each(|value| all.gauge(name, help, labels, value));
        }
    }
}

/// An unknown use has no series, and neither has a limit that is off.
fn tenant_quotas(all: &mut Families, quotas: &[proto::TenantQuotaStatus]) {
    for quota in quotas.iter().map(TenantQuotaView::of) {
        for (name, help, value) in [
            ("quota_used_bytes", "The data under a prefix, of one replica", quota.used_bytes),
            ("quota_used_max_bytes", "The limit of the used bytes", quota.used_bytes_max),
            ("quota_full", "Whether its writes are refused", Some(u64::from(quota.is_full))),
            ("quota_provisioned_bytes", "The sizes of its volumes", Some(quota.provisioned_bytes)),
            ("quota_provisioned_max_bytes", "The limit of these sizes", quota.provisioned_bytes_max),
            ("quota_names", "Its volumes, snapshots, buckets and file systems", Some(quota.names)),
            ("quota_names_max", "The limit of these names", quota.names_max),
        ] {
            value.into_iter().for_each(|value| all.gauge(name, help, &[("prefix", &quota.prefix)], value));
        }
    }
}

fn data_process(all: &mut Families, perf: &NodePerf) {
    for shard in &perf.shards {
        let (index, core) = (shard.shard.to_string(), shard.core.to_string());
        let labels = &[("shard", &*index), ("core", &*core)];
        all.counter("shard_cpu_seconds", "Time that the shard has run", labels, seconds(shard.cpu_us));
        all.counter(
            "shard_cpu_wait_seconds",
            "Time that the shard has waited for its core",
            labels,
            seconds(shard.cpu_wait_us),
        );
    }
    for stage in &perf.latencies {
        let help = "The latency of a stage of requests, as in xsan-debug perf-stats";
        all.histogram("stage_seconds", help, &[("stage", &stage.name)], &stage.histogram, sum_us(stage));
    }
    for counter in perf.counters.iter().filter(|counter| !counter.name.starts_with("cpu_")) {
        let (name, value) = match counter.name.strip_suffix("_us") {
            Some(name) => (format!("data_{name}_seconds"), seconds(counter.value)),
            None => (format!("data_{}", counter.name), counter.value as f64),
        };
        all.counter(&name, "A counter of xsan-debug perf-stats", &[], value);
    }
}

/// Hidden volumes of open snapshots, or from before a rollback, would repeat a series.
fn has_own_label(state: &ClusterState, name: &str) -> bool {
    let store = || state.store_of(state.map().volume_named(name)?.id);
    !is_internal(name) || store().is_some_and(|store| !store.is_snapshot())
}

fn volumes(all: &mut Families, volumes: &mut [proto::VolumePerf]) {
    let left_out = volumes.len().saturating_sub(NAMES_MAX) as u64;
    all.gauge("volumes_left_out", "Used volumes of this node without series", &[], left_out);
    volumes.sort_by_key(|volume| Reverse(volume.latencies.iter().map(|latency| latency.count).sum::<u64>()));
    for volume in volumes.iter().take(NAMES_MAX) {
        let name = volume_label(&volume.name);
        for latency in &volume.latencies {
            let labels = &[("volume", &*name), ("operation", &latency.name)];
            all.histogram(
                "volume_seconds",
                "The latency of clients' operations",
                labels,
                &latency.histogram,
                sum_us(latency),
            );
        }
        for counter in &volume.counters {
            let (family, help, value) = match counter.name.as_str() {
                "read_bytes" => ("volume_read_bytes", "Bytes that clients have read", counter.value as f64),
                "written_bytes" => {
                    ("volume_written_bytes", "Bytes that clients have written", counter.value as f64)
                }
                "failed_requests" => {
                    ("volume_failed_requests", "Requests that have ended with an error", counter.value as f64)
                }
                "limited_us" => {
                    ("volume_limited_seconds", "The wait for the volume's limits", seconds(counter.value))
                }
                _ => continue,
            };
            all.counter(family, help, &[("volume", &name)], value);
        }
    }
}

/// The calls of the buckets and file systems whose services run here.
fn calls(all: &mut Families, services: &[ServiceStats]) {
    let mut add = |family, label: (&str, &str), calls: &proto::CallStats| {
        let help = "The latency of calls, from their arrival at the service to their answer";
        all.histogram(
            family,
            help,
            &[label, ("operation", "lookup")],
            &calls.lookup_histogram,
            calls.lookup_us,
        );
        all.histogram(
            family,
            help,
            &[label, ("operation", "change")],
            &calls.change_histogram,
            calls.change_us,
        );
    };
    let stores = || services.iter().filter_map(|service| Some((service.store.as_ref()?, service)));
    let mut buckets = Vec::new();
    for (store, service) in stores().filter(|(store, _)| !store.is_snapshot()) {
        match store.kind() {
            StoreKind::Objects => {
                buckets.extend(service.buckets.iter().filter(|calls| !calls.name.is_empty()))
            }
            StoreKind::Files => service
                .buckets
                .iter()
                .for_each(|calls| add("file_system_seconds", ("file_system", &store.name), calls)),
        }
    }
    buckets.sort_by_key(|calls| Reverse(calls.lookups + calls.changes));
    buckets.iter().take(NAMES_MAX).for_each(|calls| add("bucket_seconds", ("bucket", &calls.name), calls));
    all.gauge(
        "buckets_left_out",
        "Used buckets of this node without series",
        &[],
        buckets.len().saturating_sub(NAMES_MAX) as u64,
    );
    for (store, service) in stores().filter(|(store, _)| !store.is_snapshot()) {
        let labels = &[("kind", store.kind().name()), ("store", &store.name)];
        all.counter(
            "service_busy_seconds",
            "Time that the one thread of a service has worked",
            labels,
            seconds(service.busy_us),
        );
    }
}

/// The mirrors and the schedules of backups. Their numbers have low limits.
fn copies(all: &mut Families, state: &ClusterState) {
    let unix_ms = xsan_control_raft::clock::unix_ms();
    for mirror in state.mirrors().iter() {
        let status = mirrors::status(state, mirror, unix_ms);
        let labels = &[("mirror", mirror.name.as_str()), ("peer", &mirror.peer)];
        let help = "The age of the standby's newest complete point, or else of the mirror";
        all.gauge_seconds("mirror_point_age_seconds", help, labels, status.age_ms as f64 / 1e3);
        let late_after = mirror.settings().late_after_ms as f64 / 1e3;
        all.gauge_seconds(
            "mirror_late_after_seconds",
            "The age at which a mirror is late",
            labels,
            late_after,
        );
        all.gauge(
            "mirror_is_primary",
            "Whether this site serves the volumes of a mirror",
            labels,
            mirror.role() == MirrorRole::Primary,
        );
    }
    for schedule in &state.catalog().backups {
        let help = "The age of the last good backup of a schedule, or else of the schedule";
        all.gauge_seconds(
            "backup_age_seconds",
            help,
            &[("schedule", schedule.name())],
            schedule.age_ms(unix_ms) as f64 / 1e3,
        );
    }
}

fn whole_cluster(all: &mut Families, status: &ClusterStatusReply) {
    for check in Check::ALL {
        let count = status.findings.iter().filter(|finding| finding.code == check.code()).count() as u64;
        let labels = &[("code", check.code()), ("severity", check.severity().name())];
        all.gauge("health_findings", "The findings of xsan-cli health", labels, count);
    }
    let groups = status.groups.unwrap_or_default();
    for (state, count) in
        [("healthy", groups.healthy), ("degraded", groups.degraded), ("inactive", groups.inactive)]
    {
        all.gauge(
            "groups",
            "Groups with all replicas and fragments, with fewer, or without I/O",
            &[("state", state)],
            count,
        );
    }
    all.gauge("groups_at_risk", "Groups whose I/O stops after one more failure", &[], groups.at_risk);
    all.gauge("groups_resyncing", "Groups that bring a replica or keeper up to date", &[], groups.resyncing);
    all.gauge(
        "groups_lacking_fragments",
        "Groups with a keeper that is down, lost or incomplete",
        &[],
        groups.lacking_fragments,
    );
    all.gauge(
        "groups_cold_unavailable",
        "Groups with too few live keepers to read all cold data",
        &[],
        groups.cold_unavailable,
    );
    all.gauge("resync_left_bytes", "Data that resyncs still have to copy", &[], groups.resync_bytes_left);
    all.gauge("cluster_capacity_bytes", "The capacity of all nodes that answer", &[], status.capacity_bytes);
    all.gauge("cluster_used_bytes", "The used space of those nodes", &[], status.used_bytes);
    all.gauge("cluster_fragment_bytes", "The part of it that holds fragments", &[], status.fragment_bytes);
    all.gauge("cluster_volumes", "The number of volumes", &[], status.volume_count);
    for member in &status.nodes {
        let (name, is_voter) = member.node.as_ref().map_or(("", false), |node| (&node.name, node.voter));
        let labels = &[("member", name)];
        all.gauge(
            "member_up",
            "Whether a node serves I/O, according to the leader",
            labels,
            member.state == "up",
        );
        all.gauge(
            "member_isolated",
            "Whether a node is set aside because of broken links",
            labels,
            member.isolated,
        );
        all.gauge("member_votes", "Whether a node is a voter", labels, is_voter);
        all.gauge("member_in_maintenance", "Whether a node is in maintenance", labels, member.maintenance);
    }
}
