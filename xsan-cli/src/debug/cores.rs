//! `xsan-debug cores`: where the shards of each node run, and how busy they are.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use xsan_client::ControlClient;
use xsan_client::view::cores::{self, ShardLoad};
use xsan_protocol::proto::{CoreReport, DevicePlace, NodePerf, NumaNode, ShardPlace};

use crate::failure::Failure;
use crate::text::grid;

const MEASUREMENT: Duration = Duration::from_secs(1);

pub struct Host {
    name: String,
    /// `None`: the node does not answer, or runs an earlier release.
    pub report: Option<CoreReport>,
    loads: Vec<Option<ShardLoad>>,
}

pub async fn measure(client: &ControlClient, node: Option<&str>) -> Result<Vec<Host>, Failure> {
    let statuses = client.cluster_status().await?.nodes;
    let (began, before) = (Instant::now(), client.perf_stats(node).await?);
    tokio::time::sleep(MEASUREMENT).await;
    let (elapsed_us, after) = (began.elapsed().as_micros() as u64, client.perf_stats(node).await?);
    let host = |now: &NodePerf| {
        let status = statuses.iter().find(|one| one.node.as_ref().is_some_and(|node| node.id == now.node))?;
        let earlier = before.iter().find(|one| one.node == now.node);
        let load = |shard| ShardLoad::between(earlier?, now, shard, elapsed_us);
        let count = status.cores.as_ref().map_or(0, |report| report.shards.len());
        let name = status.node.as_ref()?.name.clone();
        Some(Host { name, report: status.cores.clone(), loads: (0..count).map(load).collect() })
    };
    Ok(after.iter().filter_map(host).collect())
}

pub fn text(hosts: &[Host]) -> String {
    let one = |Host { name, report, loads }: &Host| match report {
        Some(report) => format!("{name}\n{}", draw(report, loads)),
        None => format!("{name}: it does not report its cores\n"),
    };
    hosts.iter().map(one).collect::<Vec<_>>().join("\n")
}

/// A plan has no `loads`.
pub fn draw(report: &CoreReport, loads: &[Option<ShardLoad>]) -> String {
    let mut text = String::new();
    for node in cores::numa_nodes(report) {
        text += &format!("+- {}\n", node.title);
        let rows = Vec::from_iter(node.shards.into_iter().map(|mut one| {
            let mut row = vec![format!("shard {}", one.shard), format!("core {}", one.core)];
            if let Some(load) = loads.get(one.shard) {
                row.push(load.map_or("? % busy".to_owned(), |load| format!("{} % busy", load.busy_percent)));
                let far = load.map(|load| load.far_requests_per_second).filter(|rate| *rate > 0);
                one.notes.extend(far.map(|rate| format!("{rate} requests/s to another socket")));
            }
            row.push(one.notes.join("; "));
            row
        }));
        text.extend(grid(&rows).lines().map(|line| format!("|    {line}\n")));
    }
    text
}

pub fn json(hosts: &[Host]) -> Value {
    let host = |host: &Host| {
        let mut value = report_json(&host.report.clone().unwrap_or_default(), &host.loads);
        (value["node"], value["is_reported"]) = (host.name.clone().into(), host.report.is_some().into());
        value
    };
    hosts.iter().map(host).collect()
}

pub fn report_json(report: &CoreReport, loads: &[Option<ShardLoad>]) -> Value {
    let numa_node =
        |one: &NumaNode| json!({ "number": one.number, "socket": one.socket, "cores": one.cores });
    let device =
        |one: &DevicePlace| json!({ "path": one.path, "numa_node": one.numa_node, "is_far": one.is_far });
    let shard = |(index, one): (usize, &ShardPlace)| {
        let load = loads.get(index).copied().flatten();
        json!({
            "core": one.core,
            "numa_node": one.numa_node,
            "busy_percent": load.map(|load| load.busy_percent),
            "far_requests_per_second": load.map(|load| load.far_requests_per_second),
            "runs_on": one.runs_on,
            "far_memory_percent": one.far_memory_percent,
            "guests": one.guests,
            "devices": Vec::from_iter(one.devices.iter().map(device)),
        })
    };
    json!({
        "card_numa_node": report.card_numa_node,
        "numa_nodes": Vec::from_iter(report.numa_nodes.iter().map(numa_node)),
        "shards": Vec::from_iter(report.shards.iter().enumerate().map(shard)),
    })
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
        let loads = vec![Some(ShardLoad { busy_percent: 9, far_requests_per_second: 70 }), None];
        let host = Host { name: "n1".into(), report: Some(report), loads };
        let wanted = [
            "n1",
            "+- NUMA node 0, socket 0: no usable cores",
            "+- NUMA node 1, socket 1: cores 4-7, network card",
            "|    shard 0  core 7  9 % busy  /dev/a; /dev/b (on NUMA node 0); /dev/c (place unknown); 70 requests/s to another socket",
            "|    shard 1  core 6  ? % busy  only clients; guest web is pinned here",
        ];
        assert_eq!(Vec::from_iter(text(&[host]).lines()), wanted);
    }
}
