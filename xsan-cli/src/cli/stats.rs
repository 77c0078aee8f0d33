//! `xsan-cli stats`: what clients do with each volume.

use std::io;
use std::time::Duration;

use clap::Subcommand;
use serde_json::json;
use tokio::time::Instant;
use xsan_client::ControlClient;
use xsan_client::view::stats::{FlowView, StatsView, UseView, measure, silent};
use xsan_client::view::{json, value};
use xsan_nodekit::size::Amount;

use crate::failure::{About, Failure, print};
use crate::text::{Number, Text, join, latency, table};

#[derive(Clone, Debug, Subcommand)]
pub enum StatsCommand {
    /// Show operations, data and latencies of each volume and node, measured for a second
    #[command(after_help = "Examples:\n  xsan-cli stats show\n  xsan-cli stats show vm-1 --watch\n\n\
        Latencies count since the node started or since the last reset, without the wait for the volume's limits.\n\
        LIMITED is the mean wait of an operation because of these limits, after the gateway has read it.\n\
        A client with a deep queue waits longer, because its other requests are not read meanwhile.")]
    Show {
        /// Show only this volume
        volume: Option<String>,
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
        let view = StatsView { volumes: &rows, silent_nodes: &silent };
        let text = match (as_json, watch) {
            // A reader of a stream takes one line for each document.
            (true, true) => value(view).to_string(),
            (true, false) => json(view),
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

fn to_text(rows: &[UseView], silent: &[String]) -> String {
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
                let names = [row.volume.clone(), row.node.clone()];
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
    if !silent.is_empty() {
        text += &format!("\nno answer from {}\n", join(silent));
    }
    text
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
        NodePerf { node: 1, name: name.into(), reachable: true, volumes, ..NodePerf::default() }
    }

    #[test]
    fn rates_are_the_growth_between_two_answers() {
        let silent_node = NodePerf { node: 2, name: "node-002".into(), ..NodePerf::default() };
        let after = [node("node-001", 3000, 1500, 5_000_000), silent_node];
        let rows = measure(&[node("node-001", 1000, 1000, 0)], &after, 2.0);
        assert_eq!(rows.len(), 1);
        assert_eq!((rows[0].reads.per_second, rows[0].writes.per_second), (1000.0, 250.0));
        assert_eq!((rows[0].writes.bytes_per_second, rows[0].limited_us_mean), (2_048_000.0, 2000.0));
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
        let value = value(StatsView { volumes: &rows, silent_nodes: &silent(&after) });
        assert_eq!(value["volumes"][0]["reads"]["per_second"], 1000.0);
        assert_eq!(value["silent_nodes"][0], "node-002");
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
