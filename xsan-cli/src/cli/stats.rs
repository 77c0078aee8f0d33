//! `xsan-cli stats`: what clients do with each volume, bucket and file system.

use std::io;
use std::time::Duration;

use clap::Subcommand;
use serde_json::json;
use xsan_client::view::service::{CallView, ServiceView};
use xsan_client::view::stats::{CacheView, ColdView, FlowView, StatsView, UseView, measure, silent};
use xsan_client::view::{json, value};
use xsan_client::{ControlClient, ObjectClient};
use xsan_common::config::size::Amount;

use crate::failure::{Failure, print};
use crate::measure::{KindOptions, Sample, Subject, silent_gateways_note};
use crate::text::{Number, Text, join, latency, table};

#[derive(Clone, Debug, Subcommand)]
pub enum StatsCommand {
    /// Show operations, data and latencies of each volume, bucket and file system, measured for a second
    #[command(after_help = "Examples:\n  xsan-cli stats show\n  xsan-cli stats show vm-1 --watch\n\n\
        Latencies count since the node started or since the last reset, without the wait for the volume's limits.\n\
        LIMITED is the mean wait of an operation because of these limits, after the gateway has read it.\n\
        A client with a deep queue waits longer, because its other requests are not read meanwhile.\n\n\
        For buckets and services, MEAN is the time at the service during the measurement, without the transfer of data.\n\
        BUSY is the share of the time in which the one thread of a service has worked.\n\n\
        The read caches count the reads of all volumes. SINCE START is the share that waited for no capacity device.\n\
        The work for cold data is also that of all volumes. It counts reads, units of 64 KiB, and rebuilt fragments.")]
    Show {
        /// Show only this volume, bucket or file system
        name: Option<String>,
        #[command(flatten)]
        kind: KindOptions,
        /// Measure again and again, until the command is interrupted
        #[arg(long)]
        watch: bool,
    },
    /// Start the latencies of all volumes again
    #[command(after_help = "Example:\n  xsan-cli stats reset")]
    Reset,
}

/// Time between the two answers that a measurement compares.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: StatsCommand, as_json: bool) -> Result<String, Failure> {
    let (name, kind, watch) = match command {
        StatsCommand::Show { name, kind, watch } => (name, kind, watch),
        StatsCommand::Reset => {
            let silent = silent(&client.reset_volume_stats().await?);
            let text = match silent.is_empty() {
                true => "the statistics of all volumes start again".to_owned(),
                false => {
                    format!("the statistics start again, except on {}, which do not answer", join(&silent))
                }
            };
            return Ok(if as_json { format!("{:#}", json!({ "silent_nodes": silent })) } else { text });
        }
    };
    let subject = match &name {
        Some(name) => Some(Subject::find(client, name, kind).await?),
        None => None,
    };
    let is_volume = matches!(subject, Some(Subject::Volume(_)));
    let objects = (!is_volume).then(|| ObjectClient::new(client));
    let mut before = Sample::take(client, objects.as_ref()).await?;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let after = Sample::take(client, objects.as_ref()).await?;
        let (rows, services) = select(subject.as_ref(), &before, &after);
        let (silent, silent_gateways) = (silent(&after.nodes), after.silent_gateways(&before));
        let mut buckets: Vec<_> = services.iter().flat_map(|service| &service.buckets).collect();
        buckets.sort_by_key(|bucket| &bucket.bucket);
        let view = StatsView {
            volumes: &rows,
            silent_nodes: &silent,
            buckets,
            services: &services,
            silent_gateways: &silent_gateways,
            caches: CacheView::measure(&before.nodes, &after.nodes, after.seconds_since(&before)),
            cold: ColdView::measure(&before.nodes, &after.nodes, after.seconds_since(&before)),
        };
        let text = match (as_json, watch) {
            // A reader of a stream takes one line for each document.
            (true, true) => value(view).to_string(),
            (true, false) => json(view),
            (false, _) if is_volume && !rows.is_empty() => format!("{}\n{}", to_text(&view), stages(&rows)),
            (false, _) => to_text(&view),
        };
        if !watch {
            return Ok(text);
        }
        if !print(&mut io::stdout(), &text)? {
            return Ok(String::new());
        }
        before = after;
    }
}

/// Measures the volumes and services of the subject, or all. Those of a bucket are the ones of its store.
fn select(subject: Option<&Subject>, before: &Sample, after: &Sample) -> (Vec<UseView>, Vec<ServiceView>) {
    let mut rows = measure(&before.nodes, &after.nodes, after.seconds_since(before));
    let services = match subject {
        None => after.stores.iter().map(|store| after.service(before, store)).collect(),
        Some(Subject::Volume(volume)) => {
            rows.retain(|row| row.volume == volume.name);
            Vec::new()
        }
        Some(Subject::Store { store, bucket }) => {
            let entry = store.entry.clone().unwrap_or_default();
            rows.retain(|row| [entry.metadata_name(), entry.data_name()].contains(&row.volume));
            let mut service = after.service(before, store);
            service.buckets.retain(|row| Some(&row.bucket) == bucket.as_ref());
            vec![service]
        }
    };
    (rows, services)
}

fn to_text(view: &StatsView) -> String {
    let rows = view.volumes;
    let mut text = if rows.is_empty() {
        "no client has used a volume since the nodes started\n".to_owned()
    } else {
        let columns = [
            Text("VOLUME"),
            Text("NODE"),
            Number("READ/S"),
            Number("DATA/S"),
            Number("P50"),
            Number("P99"),
            Number("WRITE/S"),
            Number("DATA/S"),
            Number("P50"),
            Number("P99"),
            Number("LIMITED"),
        ];
        let shown = |flow: &FlowView| {
            [
                format!("{:.0}", flow.per_second),
                Amount(flow.bytes_per_second as u64).to_string(),
                latency(flow.us_p50 as f64),
                latency(flow.us_p99 as f64),
            ]
        };
        table(
            &columns,
            rows.iter().map(|row| {
                let names = [row.label.clone(), row.node.clone()];
                let limited =
                    if row.limited_us_mean == 0.0 { "-".to_owned() } else { latency(row.limited_us_mean) };
                names
                    .into_iter()
                    .chain(shown(&row.reads))
                    .chain(shown(&row.writes))
                    .chain([limited])
                    .collect()
            }),
        )
    };
    text += &stores(view);
    text += &caches(&view.caches);
    text += &cold(&view.cold);
    if !view.silent_nodes.is_empty() {
        text += &format!("\nno answer from {}\n", join(view.silent_nodes));
    }
    text + &silent_gateways_note(view.silent_gateways)
}

/// Returns the tables of buckets and of services, each behind an empty line, unless it has no rows.
fn stores(view: &StatsView) -> String {
    let calls = [Number("LOOKUPS/S"), Number("MEAN"), Number("CHANGES/S"), Number("MEAN")];
    let cells = |flows: [Option<CallView>; 2]| {
        let shown = |flow: Option<CallView>| match flow {
            None => ["?".to_owned(), "?".to_owned()],
            Some(flow) if flow.per_second == 0.0 => ["0".to_owned(), String::new()],
            Some(flow) => [format!("{:.0}", flow.per_second), latency(flow.us_mean)],
        };
        flows.map(shown).concat()
    };
    let mut text = String::new();
    if !view.buckets.is_empty() {
        let rows = view.buckets.iter().map(|row| {
            [vec![row.bucket.clone(), row.store.clone()], cells([row.lookups, row.changes].map(Some))]
                .concat()
        });
        text += &format!("\n{}", table(&[&[Text("BUCKET"), Text("STORE")][..], &calls].concat(), rows));
    }
    if !view.services.is_empty() {
        let rows = view.services.iter().map(|row| {
            let busy =
                row.busy_share.map_or_else(|| "?".to_owned(), |share| format!("{:.0} %", share * 100.0));
            let names = vec![row.label.clone(), row.node.clone().unwrap_or_default(), busy];
            [names, cells([row.lookups, row.changes])].concat()
        });
        let columns = [&[Text("SERVICE"), Text("NODE"), Number("BUSY")][..], &calls].concat();
        text += &format!("\n{}", table(&columns, rows));
    }
    text
}

fn caches(caches: &[CacheView]) -> String {
    let row = |row: &CacheView| {
        let rates = [row.hits_per_second, row.memory_hits_per_second, row.misses_per_second]
            .map(|rate| format!("{rate:.0}"));
        [&[row.node.clone()][..], &rates, &[format!("{:.0} %", row.hit_share_since_start * 100.0)]].concat()
    };
    let columns = [
        Text("READ CACHE OF"),
        Number("HITS/S"),
        Number("READAHEAD/S"),
        Number("MISSES/S"),
        Number("SINCE START"),
    ];
    if caches.is_empty() { String::new() } else { format!("\n{}", table(&columns, caches.iter().map(row))) }
}

fn cold(nodes: &[ColdView]) -> String {
    let row = |row: &ColdView| {
        let rates = [
            row.reads_per_second,
            row.decoded_units_per_second,
            row.cooled_units_per_second,
            row.warmed_units_per_second,
            row.rebuilt_fragments_per_second,
        ];
        [row.node.clone()].into_iter().chain(rates.map(|rate| format!("{rate:.0}"))).collect()
    };
    let columns = [
        Text("COLD DATA AT"),
        Number("READS/S"),
        Number("DECODED/S"),
        Number("COOLED/S"),
        Number("WARMED/S"),
        Number("REBUILT/S"),
    ];
    if nodes.is_empty() { String::new() } else { format!("\n{}", table(&columns, nodes.iter().map(row))) }
}

/// Returns a table of the stages of one volume's operations.
fn stages(rows: &[UseView]) -> String {
    let lines = rows.iter().flat_map(|row| {
        row.stages.iter().map(|stage| {
            let times = [stage.us_p50, stage.us_p99, stage.us_max].map(|us| latency(us as f64));
            [[row.node.clone(), stage.name.clone(), stage.count.to_string()], times].concat()
        })
    });
    table(&[Text("NODE"), Text("STAGE"), Number("COUNT"), Number("P50"), Number("P99"), Number("MAX")], lines)
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_protocol::proto::{Counter, Latency, NodePerf, VolumePerf};

    fn node(name: &str, reads: u64, writes: u64, limited_us: u64) -> NodePerf {
        let latency = |name: &str, count| Latency {
            name: name.into(),
            count,
            us_p50: 90,
            us_p99: 1200,
            ..Default::default()
        };
        let counter = |name: &str, value| Counter { name: name.into(), value };
        let volume = VolumePerf {
            stages: Vec::new(),
            volume: 1,
            name: "vm-1".into(),
            latencies: vec![latency("read", reads), latency("write", writes), latency("flush", 9)],
            counters: vec![
                counter("read_bytes", reads * 4096),
                counter("written_bytes", writes * 8192),
                counter("limited_us", limited_us),
            ],
            times: Vec::new(),
        };
        let volumes = vec![volume];
        let counters = vec![counter("cache_hits", reads), counter("cache_misses", reads / 4)];
        NodePerf { node: 1, name: name.into(), reachable: true, volumes, counters, ..NodePerf::default() }
    }

    #[test]
    fn rates_are_the_growth_between_two_answers() {
        let silent_node = NodePerf { node: 2, name: "node-002".into(), ..NodePerf::default() };
        let after = [node("node-001", 3000, 1500, 5_000_000), silent_node];
        let rows = measure(&[node("node-001", 1000, 1000, 0)], &after, 2.0);
        assert_eq!(rows.len(), 1);
        assert_eq!((rows[0].reads.per_second, rows[0].writes.per_second), (1000.0, 250.0));
        assert_eq!((rows[0].writes.bytes_per_second, rows[0].limited_us_mean), (2_048_000.0, 2000.0));
        let silent_nodes = &silent(&after);
        let caches = CacheView::measure(&[node("node-001", 1000, 1000, 0)], &after, 2.0);
        let view = StatsView {
            volumes: &rows,
            silent_nodes,
            buckets: vec![],
            services: &[],
            silent_gateways: &[],
            caches,
            cold: vec![],
        };
        let text = to_text(&view);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            lines,
            [
                "VOLUME  NODE      READ/S    DATA/S    P50      P99  WRITE/S    DATA/S    P50      P99  LIMITED",
                "vm-1    node-001    1000  3.91 MiB  90 µs  1.20 ms      250  1.95 MiB  90 µs  1.20 ms  2.00 ms",
                "",
                "READ CACHE OF  HITS/S  READAHEAD/S  MISSES/S  SINCE START",
                "node-001         1000            0       250         80 %",
                "",
                "no answer from node-002",
            ]
        );
        let value = value(view);
        assert_eq!(value["volumes"][0]["reads"]["per_second"], 1000.0);
        assert_eq!(value["silent_nodes"][0], "node-002");
    }

    #[test]
    fn a_bucket_is_shown_with_the_volumes_and_the_service_of_its_store() {
        let (before, mut after) = crate::sample::measurement(500_000);
        after.nodes[0].volumes.extend(node("", 1, 1, 0).volumes);
        let subject = Subject::Store { store: after.stores[0].clone().into(), bucket: Some("photos".into()) };
        let (rows, services) = select(Some(&subject), &before, &after);
        let (buckets, silent_gateways) =
            (services[0].buckets.iter().collect(), &after.silent_gateways(&before));
        let view = StatsView {
            volumes: &rows,
            silent_nodes: &[],
            buckets,
            services: &services,
            silent_gateways,
            caches: vec![],
            cold: vec![],
        };
        let text = to_text(&view);
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].starts_with("object store default (data)  node-001"), "{text}");
        assert_eq!(
            lines[2..],
            [
                "",
                "BUCKET  STORE    LOOKUPS/S   MEAN  CHANGES/S  MEAN",
                "photos  default        100  50 µs          0     -",
                "",
                "SERVICE               NODE      BUSY  LOOKUPS/S   MEAN  CHANGES/S  MEAN",
                "object store default  node-001  50 %        200  50 µs          0     -",
                "",
                "no answer from xsan-meta on node-002",
            ]
        );
        assert_eq!(select(None, &before, &after).0.len(), 2);
    }

    #[test]
    fn cold_work_is_shown_once_a_node_has_done_some() {
        let cooled = |value| {
            [NodePerf {
                counters: vec![Counter { name: "cooled_units".into(), value }],
                ..node("n1", 0, 0, 0)
            }]
        };
        assert_eq!(cold(&ColdView::measure(&cooled(0), &cooled(0), 2.0)), "");
        let text = cold(&ColdView::measure(&cooled(10), &cooled(50), 2.0));
        assert!(
            Vec::from_iter(text.split_whitespace()).ends_with(&["n1", "0", "0", "20", "0", "0"]),
            "{text}"
        );
    }

    #[test]
    fn numbers_that_start_again_count_from_zero() {
        let rows = measure(&[node("node-001", 1000, 1000, 50)], &[node("node-001", 10, 0, 0)], 1.0);
        assert_eq!(
            (rows[0].reads.per_second, rows[0].writes.per_second, rows[0].limited_us_mean),
            (10.0, 0.0, 0.0)
        );
    }
}
