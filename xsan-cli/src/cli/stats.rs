//! `stats show` and `stats reset`: what clients do with each volume.
//!
//! The nodes only count. So the rates are the difference of two answers, divided by the time between them.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;
use xsan_client::ControlClient;
use xsan_nodekit::size::Amount;
use xsan_protocol::proto::{Latency, NodePerf, VolumePerf};

use super::args::StatsCommand;
use crate::failure::{About, Failure, print};
use crate::text::{Number, Text, join, latency, table};

/// Time between the two answers that a measurement compares.
const INTERVAL: Duration = Duration::from_secs(1);

pub async fn run(client: &ControlClient, command: StatsCommand, as_json: bool) -> Result<String, Failure> {
    let (volume, watch) = match command {
        StatsCommand::Show { volume, watch } => (volume, watch),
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
    if let Some(name) = &volume {
        client.get_volume(name).await.about("volume", name)?;
    }
    let mut before = (client.perf_stats(None).await?, Instant::now());
    loop {
        tokio::time::sleep(INTERVAL).await;
        let after = (client.perf_stats(None).await?, Instant::now());
        let seconds = (after.1 - before.1).as_secs_f64();
        let mut rows = measure(&before.0, &after.0, seconds);
        rows.retain(|row| volume.as_ref().is_none_or(|name| row.volume == *name));
        let silent = silent(&after.0);
        let text = match (as_json, watch) {
            // A reader of a stream takes one line for each document.
            (true, true) => to_json(&rows, &silent).to_string(),
            (true, false) => format!("{:#}", to_json(&rows, &silent)),
            (false, _) if volume.is_some() && !rows.is_empty() => {
                format!("{}\n{}", to_text(&rows, &silent), stages(&rows))
            }
            (false, _) => to_text(&rows, &silent),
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

/// Names of the nodes that do not answer.
fn silent(nodes: &[NodePerf]) -> Vec<String> {
    nodes.iter().filter(|node| !node.reachable).map(|node| node.name.clone()).collect()
}

/// The use of one volume through one node.
#[derive(Clone, Debug, PartialEq)]
struct Row {
    volume: String,
    node: String,
    reads: Flow,
    writes: Flow,
    /// Mean wait of an operation because of the volume's limits.
    limited_us: f64,
    /// Latencies of the stages of its operations.
    stages: Vec<Latency>,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Flow {
    per_second: f64,
    bytes_per_second: f64,
    us_p50: u64,
    us_p99: u64,
}

fn measure(before: &[NodePerf], after: &[NodePerf], seconds: f64) -> Vec<Row> {
    let earlier: BTreeMap<(u32, u32), &VolumePerf> = before
        .iter()
        .flat_map(|node| node.volumes.iter().map(|volume| ((node.node, volume.volume), volume)))
        .collect();
    let row = |node: &NodePerf, volume: &VolumePerf| {
        let earlier = earlier.get(&(node.node, volume.volume));
        // After a reset or a restart the numbers are lower than before.
        let grown = |now: u64, before: Option<u64>| match before {
            Some(before) if before <= now => now - before,
            _ => now,
        };
        let operations =
            |name| grown(timed(volume, name).count, earlier.map(|volume| timed(volume, name).count));
        let counted = |name| grown(counter(volume, name), earlier.map(|volume| counter(volume, name)));
        let flow = |name, bytes| {
            let Latency { us_p50, us_p99, .. } = timed(volume, name);
            let (per_second, bytes_per_second) =
                (operations(name) as f64 / seconds, counted(bytes) as f64 / seconds);
            Flow { per_second, bytes_per_second, us_p50, us_p99 }
        };
        let all = (operations("read") + operations("write")).max(1);
        Row {
            volume: volume.name.clone(),
            node: node.name.clone(),
            reads: flow("read", "read_bytes"),
            writes: flow("write", "written_bytes"),
            limited_us: counted("limited_us") as f64 / all as f64,
            stages: volume.stages.clone(),
        }
    };
    let mut rows: Vec<Row> =
        after.iter().flat_map(|node| node.volumes.iter().map(move |volume| row(node, volume))).collect();
    rows.sort_by(|a, b| (&a.volume, &a.node).cmp(&(&b.volume, &b.node)));
    rows
}

fn timed(volume: &VolumePerf, name: &str) -> Latency {
    volume.latencies.iter().find(|latency| latency.name == name).cloned().unwrap_or_default()
}

fn counter(volume: &VolumePerf, name: &str) -> u64 {
    volume.counters.iter().find(|counter| counter.name == name).map_or(0, |counter| counter.value)
}

fn to_text(rows: &[Row], silent: &[String]) -> String {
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
        let shown = |flow: &Flow| {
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
                let names = [row.volume.clone(), row.node.clone()];
                let limited = if row.limited_us == 0.0 { "-".to_owned() } else { latency(row.limited_us) };
                names
                    .into_iter()
                    .chain(shown(&row.reads))
                    .chain(shown(&row.writes))
                    .chain([limited])
                    .collect()
            }),
        )
    };
    if !silent.is_empty() {
        text += &format!("\nno answer from {}\n", join(silent));
    }
    text
}

/// Returns a table of the stages of one volume's operations.
fn stages(rows: &[Row]) -> String {
    let lines = rows.iter().flat_map(|row| {
        row.stages.iter().map(|stage| {
            let times = [stage.us_p50, stage.us_p99, stage.us_max].map(|us| latency(us as f64));
            [[row.node.clone(), stage.name.clone(), stage.count.to_string()], times].concat()
        })
    });
    table(&[Text("NODE"), Text("STAGE"), Number("COUNT"), Number("P50"), Number("P99"), Number("MAX")], lines)
}

fn stage_fields(stage: &Latency) -> (String, Value) {
    let Latency { count, us_p50, us_p99, us_max, .. } = stage;
    (stage.name.clone(), json!({ "count": count, "us_p50": us_p50, "us_p99": us_p99, "us_max": us_max }))
}

fn to_json(rows: &[Row], silent: &[String]) -> Value {
    let flow = |flow: &Flow| {
        json!({
            "per_second": flow.per_second,
            "bytes_per_second": flow.bytes_per_second,
            "us_p50": flow.us_p50,
            "us_p99": flow.us_p99,
        })
    };
    let row = |row: &Row| {
        json!({
            "volume": row.volume,
            "node": row.node,
            "stages": row.stages.iter().map(stage_fields).collect::<Value>(),
            "reads": flow(&row.reads),
            "writes": flow(&row.writes),
            "limited_us_mean": row.limited_us,
        })
    };
    json!({ "volumes": rows.iter().map(row).collect::<Value>(), "silent_nodes": silent })
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_protocol::proto::Counter;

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
        NodePerf { node: 1, name: name.into(), reachable: true, volumes, ..NodePerf::default() }
    }

    #[test]
    fn rates_are_the_growth_between_two_answers() {
        let silent_node = NodePerf { node: 2, name: "node-002".into(), ..NodePerf::default() };
        let after = [node("node-001", 3000, 1500, 5_000_000), silent_node];
        let rows = measure(&[node("node-001", 1000, 1000, 0)], &after, 2.0);
        assert_eq!(rows.len(), 1);
        assert_eq!((rows[0].reads.per_second, rows[0].writes.per_second), (1000.0, 250.0));
        assert_eq!((rows[0].writes.bytes_per_second, rows[0].limited_us), (2_048_000.0, 2000.0));
        let text = to_text(&rows, &silent(&after));
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            lines,
            [
                "VOLUME  NODE      READ/S    DATA/S    P50      P99  WRITE/S    DATA/S    P50      P99  LIMITED",
                "vm-1    node-001    1000  3.91 MiB  90 µs  1.20 ms      250  1.95 MiB  90 µs  1.20 ms  2.00 ms",
                "",
                "no answer from node-002",
            ]
        );
        let value = to_json(&rows, &silent(&after));
        assert_eq!(value["volumes"][0]["reads"]["per_second"], 1000.0);
        assert_eq!(value["silent_nodes"][0], "node-002");
    }

    #[test]
    fn numbers_that_start_again_count_from_zero() {
        let rows = measure(&[node("node-001", 1000, 1000, 50)], &[node("node-001", 10, 0, 0)], 1.0);
        assert_eq!(
            (rows[0].reads.per_second, rows[0].writes.per_second, rows[0].limited_us),
            (10.0, 0.0, 0.0)
        );
    }
}
