//! The tables of `xsan-cli device list`.

use std::collections::{BTreeMap, BTreeSet};

use xsan_common::config::size::Amount;
use xsan_common::logging::output::note;
use xsan_protocol::proto::NodeStatus;

use super::name;
use crate::cli::node::show::store_state;
use crate::text::Column::{Number, Text};
use crate::text::{join, percent, table, yes_or_no};

pub fn list(nodes: &[NodeStatus]) -> String {
    let (mut rows, mut problems) = (Vec::new(), String::new());
    for status in nodes {
        let if_known = |text: String| if status.used_bytes.is_some() { text } else { "?".into() };
        for store in &status.stores {
            let read_cache = format!(
                "{} of {}",
                percent(store.read_cache_used_bytes, store.read_cache_bytes),
                Amount(store.read_cache_bytes)
            );
            rows.push(vec![
                name(status).into(),
                store.device.clone(),
                store.media.clone(),
                "capacity".into(),
                if store.failed { "failed".into() } else { if_known(store_state(store).into()) },
                Amount(store.capacity_bytes).to_string(),
                if_known(Amount(store.used_bytes).to_string()),
                if_known(Amount(store.saved_bytes).to_string()),
                if store.id == 0 { "?" } else { yes_or_no(store.encrypted) }.into(),
                if_known(if store.id == 0 {
                    "?".into()
                } else if store.cache_device.is_empty() {
                    "own".into()
                } else {
                    store.cache_device.clone()
                }),
                if_known(if store.read_cache_bytes == 0 { "-".into() } else { read_cache }),
            ]);
        }
        for cache in &status.caches {
            let state = if cache.problem.is_empty() { "ok" } else { "failed" };
            let row = [
                name(status),
                &cache.device,
                &cache.media,
                "cache",
                state,
                &Amount(cache.size_bytes).to_string(),
                "-",
                "-",
                yes_or_no(cache.encrypted),
            ]
            .map(String::from);
            let journals = format!("{} used, {} free", cache.journals, cache.free_journals);
            rows.push(
                row.into_iter().chain([journals, Amount(cache.read_cache_bytes).to_string()]).collect(),
            );
        }
        for erasure in &status.erasures {
            let state = if erasure.problem.is_empty() {
                format!("erasing, {} %", erasure.percent)
            } else {
                "not erased".into()
            };
            rows.push(
                [name(status), &erasure.device, "-", "removed", &state, "-", "-", "-", "-", "-", "-"]
                    .map(String::from)
                    .into(),
            );
        }
        let stores = status.stores.iter().map(|store| (&store.device, &store.problem));
        let stores = stores.chain(status.erasures.iter().map(|erasure| (&erasure.device, &erasure.problem)));
        let all = stores.chain(status.caches.iter().map(|cache| (&cache.device, &cache.problem)));
        for (device, problem) in all.filter(|(_, problem)| !problem.is_empty()) {
            problems += &format!("\n{} {device}: {problem}", name(status));
        }
    }
    let columns = [
        Text("NODE"),
        Text("DEVICE"),
        Text("TYPE"),
        Text("ROLE"),
        Text("STATE"),
        Number("SIZE"),
        Number("RAW USED"),
        Number("SAVED"),
        Text("ENCRYPTED"),
        Text("JOURNAL"),
        Text("READ CACHE"),
    ];
    table(&columns, rows) + if problems.is_empty() { "" } else { "\n" } + &problems + &disks(nodes)
}

/// The reports of the disks, behind an empty line. Notes name the nodes with disks that give none.
fn disks(nodes: &[NodeStatus]) -> String {
    let (mut rows, mut problems) = (Vec::new(), BTreeMap::<&str, BTreeSet<&str>>::new());
    for (node, disk) in
        nodes.iter().flat_map(|status| status.disks.iter().map(move |disk| (name(status), disk)))
    {
        let verdict = match (disk.warnings.is_empty(), disk.is_too_hot, disk.problem.is_empty()) {
            (false, ..) => format!("failing: {}", disk.warnings.join("; ")),
            (_, true, _) => "too hot".to_owned(),
            (.., true) => "ok".to_owned(),
            _ if !disk.model.is_empty() => format!("unknown: {}", disk.problem),
            _ => {
                problems.entry(&disk.problem).or_default().insert(node);
                continue;
            }
        };
        let numbers = [
            (disk.wear_percent.map(u64::from), " %"),
            (disk.celsius.map(u64::from), " °C"),
            (disk.media_errors, ""),
        ];
        let numbers = numbers
            .map(|(number, unit)| number.map_or_else(|| "-".to_owned(), |number| format!("{number}{unit}")));
        rows.push(
            [&[node, &disk.device, &disk.model, &disk.serial].map(str::to_owned)[..], &numbers, &[verdict]]
                .concat(),
        );
    }
    for (problem, nodes) in problems {
        note(format_args!("note: the health of disks of {} is unknown: {problem}", join(nodes)));
    }
    let columns = [
        Text("NODE"),
        Text("DEVICE"),
        Text("MODEL"),
        Text("SERIAL"),
        Number("WEAR"),
        Number("TEMPERATURE"),
        Number("MEDIA ERRORS"),
        Text("HEALTH"),
    ];
    if rows.is_empty() { String::new() } else { format!("\n\n{}", table(&columns, rows)) }
}
