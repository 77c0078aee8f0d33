//! `xsan-debug cores`: where the shards of each node run, and how busy they are.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use xsan_client::ControlClient;
use xsan_protocol::proto::{CoreReport, DevicePlace, NodePerf, NumaNode, ShardPlace};

use crate::failure::Failure;
use crate::text::grid;

const MEASUREMENT: Duration = Duration::from_secs(1);

pub struct Host {
    name: String,
    /// `None`: the node does not answer, or runs an earlier release.
    pub report: Option<CoreReport>,
    /// The share of the time in which each shard has worked.
    busy_percents: Vec<Option<u64>>,
}

pub async fn measure(client: &ControlClient, node: Option<&str>) -> Result<Vec<Host>, Failure> {
    let statuses = client.cluster_status().await?.nodes;
    let (began, before) = (Instant::now(), client.perf_stats(node).await?);
    tokio::time::sleep(MEASUREMENT).await;
    let (elapsed_us, after) = (began.elapsed().as_micros() as u64, client.perf_stats(node).await?);
    let host = |now: &NodePerf| {
        let status = statuses.iter().find(|one| one.node.as_ref().is_some_and(|node| node.id == now.node))?;
        let busy = |shard: usize| {
            let used_us =
                |perf: &NodePerf| Some(perf.shards.iter().find(|one| one.shard as usize == shard)?.cpu_us);
            let earlier = used_us(before.iter().find(|one| one.node == now.node)?)?;
            Some((used_us(now)?.checked_sub(earlier)? * 100 / elapsed_us).min(100))
        };
        let count = status.cores.as_ref().map_or(0, |report| report.shards.len());
        let name = status.node.as_ref()?.name.clone();
        Some(Host { name, report: status.cores.clone(), busy_percents: (0..count).map(busy).collect() })
    };
    Ok(after.iter().filter_map(host).collect())
}

pub fn text(hosts: &[Host]) -> String {
    hosts.iter().map(draw).collect::<Vec<_>>().join("\n")
}

fn draw(Host { name, report, busy_percents }: &Host) -> String {
    let Some(report) = report else { return format!("{name}: it does not report its cores\n") };
    let mut text = format!("{name}\n");
    for NumaNode { number, socket, cores } in &report.numa_nodes {
        let cores = if cores.is_empty() { "no usable cores".to_owned() } else { format!("cores {cores}") };
        let card = if report.card_numa_node == Some(*number) { ", network card" } else { "" };
        text += &format!("+- NUMA node {number}, socket {socket}: {cores}{card}\n");
        let own = report
            .shards
            .iter()
            .zip(busy_percents)
            .enumerate()
            .filter(|(_, (one, _))| one.numa_node == *number);
        let rows = Vec::from_iter(own.map(|(index, (shard, busy))| {
            let busy = busy.map_or("?".to_owned(), |percent| percent.to_string());
            let notes = notes(shard, report.numa_nodes.len() > 1).join("; ");
            vec![format!("shard {index}"), format!("core {}", shard.core), format!("{busy} % busy"), notes]
        }));
        text.extend(grid(&rows).lines().map(|line| format!("|    {line}\n")));
    }
    text
}

/// The disks of a shard, and everything about it that is not as planned.
fn notes(shard: &ShardPlace, has_several_nodes: bool) -> Vec<String> {
    let device = |DevicePlace { path, numa_node, .. }: &DevicePlace| match numa_node {
        Some(node) if *node != shard.numa_node => format!("{path} (on NUMA node {node})"),
        None if has_several_nodes => format!("{path} (place unknown)"),
        _ => path.clone(),
    };
    let mut notes = Vec::from_iter(shard.devices.iter().map(device));
    notes.extend(shard.devices.is_empty().then(|| "only clients".to_owned()));
    notes.extend(shard.runs_on.iter().map(|cores| format!("not pinned, runs on {cores}")));
    notes.extend(shard.guests.iter().map(|guest| format!("guest {guest} is pinned here")));
    let far = shard.far_memory_percent.filter(|percent| *percent > 0);
    notes.extend(far.map(|percent| format!("{percent} % of its buffers on other NUMA nodes")));
    notes
}

pub fn json(hosts: &[Host]) -> Value {
    let numa_node =
        |one: &NumaNode| json!({ "number": one.number, "socket": one.socket, "cores": one.cores });
    let device =
        |one: &DevicePlace| json!({ "path": one.path, "numa_node": one.numa_node, "is_far": one.is_far });
    let shard = |(one, busy): (&ShardPlace, &Option<u64>)| {
        json!({
            "core": one.core,
            "numa_node": one.numa_node,
            "busy_percent": busy,
            "runs_on": one.runs_on,
            "far_memory_percent": one.far_memory_percent,
            "guests": one.guests,
            "devices": Vec::from_iter(one.devices.iter().map(device)),
        })
    };
    let host = |host: &Host| {
        let report = host.report.clone().unwrap_or_default();
        json!({
            "node": host.name,
            "is_reported": host.report.is_some(),
            "card_numa_node": report.card_numa_node,
            "numa_nodes": Vec::from_iter(report.numa_nodes.iter().map(numa_node)),
            "shards": Vec::from_iter(report.shards.iter().zip(&host.busy_percents).map(shard)),
        })
    };
    hosts.iter().map(host).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shard_stands_below_its_numa_node() {
        let numa_node = |number, cores: &str| NumaNode { number, socket: number, cores: cores.into() };
        let device = |path: &str, numa_node| DevicePlace { path: path.into(), numa_node, is_far: false };
        let devices = vec![device("/dev/a", Some(1)), device("/dev/b", Some(0)), device("/dev/c", None)];
        let shards = vec![
            ShardPlace { core: 7, numa_node: 1, devices, ..ShardPlace::default() },
            ShardPlace { core: 6, numa_node: 1, guests: vec!["web".into()], ..ShardPlace::default() },
        ];
        let report = CoreReport {
            numa_nodes: vec![numa_node(0, ""), numa_node(1, "4-7")],
            shards,
            card_numa_node: Some(1),
        };
        let host = Host { name: "n1".into(), report: Some(report), busy_percents: vec![Some(9), None] };
        let wanted = [
            "n1",
            "+- NUMA node 0, socket 0: no usable cores",
            "+- NUMA node 1, socket 1: cores 4-7, network card",
            "|    shard 0  core 7  9 % busy  /dev/a; /dev/b (on NUMA node 0); /dev/c (place unknown)",
            "|    shard 1  core 6  ? % busy  only clients; guest web is pinned here",
        ];
        assert_eq!(Vec::from_iter(text(&[host]).lines()), wanted);
    }
}
