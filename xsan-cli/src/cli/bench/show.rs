//! The text of `xsan-cli bench`.

use std::collections::BTreeSet;

use xsan_client::view::bench::{BenchView, CaseView};
use xsan_common::config::size::Amount;

use crate::text::Column::{Number, Text};
use crate::text::{count, join, latency, table};

fn rate(bytes_per_second: f64) -> String {
    format!("{:.0}", bytes_per_second / 1e6)
}

fn speeds(cases: &[CaseView]) -> String {
    let titles = ["OPS/S", "MB/S", "P50", "P99", "P99.9", "HARDWARE", "CPU/OP"];
    let row = |case: &CaseView| {
        let client = &case.client;
        let mut row = vec![
            case.case.to_owned(),
            format!("{:.0}", client.operations_per_second),
            rate(client.bytes_per_second),
        ];
        row.extend([client.us_p50, client.us_p99, client.us_p999].map(latency));
        row.extend([case.hardware_us.map_or_else(|| "-".to_owned(), latency), latency(case.cpu_us)]);
        row
    };
    table(&Vec::from_iter([Text("CASE")].into_iter().chain(titles.map(Number))), cases.iter().map(row))
}

fn limits(cases: &[CaseView]) -> String {
    let row = |case: &CaseView| {
        let limit = case.limit.as_ref().map_or_else(
            || "unknown".to_owned(),
            |limit| join(limit.node.as_deref().into_iter().chain([limit.description])),
        );
        vec![
            case.case.to_owned(),
            rate(case.device_bytes_per_second),
            rate(case.network_bytes_per_second),
            limit,
        ]
    };
    table(
        &[Text("CASE"), Number("DEVICES MB/S"), Number("NETWORK MB/S"), Text("LIMITED BY")],
        cases.iter().map(row),
    )
}

pub fn text(view: &BenchView) -> String {
    let mut text =
        format!("A volume of {} with {}", Amount(view.size_bytes), count(view.replica_count, "replica"));
    text.extend(view.gateway.iter().map(|gateway| format!(", through {gateway}")));
    text.extend(
        view.round_trip_us
            .map(|us| format!(". The longest round trip between nodes is {}", latency(us.into()))),
    );
    text += &format!(".\n\n{}\n{}\n", speeds(&view.cases), limits(&view.cases));
    text += "HARDWARE is the mean time of the devices and the network alone. The second table shows the busiest node.\n";
    let silent = BTreeSet::from_iter(view.cases.iter().flat_map(|case| &case.silent_nodes));
    if !silent.is_empty() {
        text += &format!("The figures lack {}, which did not answer.\n", join(silent));
    }
    text
}
