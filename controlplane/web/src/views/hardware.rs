//! The devices and the cores of a node, the unused disks of this host, and the broken links between nodes.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use axum::Json;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::timeout;
use xsan_client::view::device::DeviceView;
use xsan_client::view::value;
use xsan_protocol::error::Code;
use xsan_protocol::proto;

use super::{Answer, Named};
use crate::caller::{Caller, Failure, Query, call};

const LSBLK_WAIT: Duration = Duration::from_secs(10);
const LSBLK_COLUMNS: &str = "--output=NAME,TYPE,SIZE,RO,ROTA,FSTYPE,PTTYPE,MOUNTPOINT,MODEL,SERIAL";
/// `lsblk` calls these disks too. They are in memory, or volumes of a storage system that a guest may own.
const VIRTUAL: [&str; 6] = ["/dev/zram", "/dev/nbd", "/dev/ublk", "/dev/zd", "/dev/rbd", "/dev/drbd"];

pub async fn devices(caller: Caller, Query(Named { name }): Query<Named>) -> Answer {
    let status = call!(caller, GetNode, proto::GetNodeRequest { name });
    Ok(Json(DeviceView::of(&status).map(value).collect()))
}

pub async fn cores(caller: Caller, Query(Named { name }): Query<Named>) -> Answer {
    let report = call!(caller, GetNode, proto::GetNodeRequest { name }).cores.unwrap_or_default();
    Ok(Json(xsan_client::view::cores::numa_nodes(&report).into_iter().map(value).collect()))
}

/// The links that the cluster distrusts. Unlike `network check`, this sends no probes.
pub async fn links(caller: Caller) -> Answer {
    caller.admit("Health")?;
    let state = caller.context.handle.state();
    let pairs = BTreeSet::from_iter(state.distrust().links.iter().map(|link| (link.from, link.to)));
    let view = |(from, to)| json!({ "from": state.node_name(from), "to": state.node_name(to) });
    Ok(Json(pairs.into_iter().map(view).collect()))
}

async fn lsblk() -> io::Result<Value> {
    let mut command = Command::new("lsblk");
    command.args(["--json", "--bytes", "--paths", LSBLK_COLUMNS]).stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(LSBLK_WAIT, command.output()).await??;
    serde_json::from_slice(&output.stdout)
        .map_err(|_| io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}

/// Reads a number or a flag. Before util-linux 2.33, both are texts.
fn number(field: &Value) -> Option<u64> {
    field.as_u64().or(field.as_bool().map(u64::from)).or_else(|| field.as_str()?.parse().ok())
}

/// Selects the writable disks without partitions, holders or known content. `device add` checks the content itself.
fn unused(listed: &Value, used: &[PathBuf]) -> Value {
    let is_unused = |disk: &&Value| {
        let path = disk["name"].as_str().unwrap_or_default();
        disk["type"] == "disk"
            && number(&disk["ro"]) == Some(0)
            && number(&disk["size"]) > Some(0)
            && ["children", "fstype", "pttype", "mountpoint"].iter().all(|field| disk[field].is_null())
            && !VIRTUAL.iter().any(|start| path.starts_with(start))
            && !disk["model"].as_str().is_some_and(|model| model.starts_with("XSAN"))
            && !used.contains(&PathBuf::from(path))
    };
    let view = |disk: &Value| {
        let media = if number(&disk["rota"]) == Some(1) { "hdd" } else { "ssd" };
        json!({
            "path": disk["name"], "size_bytes": number(&disk["size"]), "media": media,
            "model": disk["model"], "serial": disk["serial"],
        })
    };
    listed["blockdevices"].as_array().into_iter().flatten().filter(is_unused).map(view).collect()
}

pub async fn unused_disks(caller: Caller) -> Answer {
    caller.admit("ChangeDevice")?;
    let name = caller.context.handle.node().0.to_string();
    let status = call!(caller, GetNode, proto::GetNodeRequest { name });
    let listed = lsblk().await.map_err(|error| {
        Failure::new(Code::DeviceNotFound, format!("lsblk cannot list the disks of this host: {error}"))
    })?;
    let stores = status.stores.iter().map(|store| &store.device);
    let used = stores.chain(status.caches.iter().map(|cache| &cache.device)).flat_map(fs::canonicalize);
    Ok(Json(unused(&listed, &Vec::from_iter(used))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_empty_disk_outside_of_the_node_is_offered() {
        let disk = |name: &str, field: &str, value: Value| {
            let mut disk = json!({ "name": name, "type": "disk", "ro": false, "size": 1 << 30 });
            disk[field] = value;
            disk
        };
        let listed = json!({ "blockdevices": [
            disk("/dev/sda", "children", json!([{}])),
            disk("/dev/sdb", "fstype", json!("ext4")),
            disk("/dev/sdc", "ro", json!(true)),
            disk("/dev/sdd", "rota", json!(true)),
            disk("/dev/nbd0", "rota", json!(false)),
            disk("/dev/zd16", "rota", json!(false)),
            disk("/dev/sde", "rota", json!(true)),
        ]});
        let offered = json!({ "path": "/dev/sde", "size_bytes": 1 << 30, "media": "hdd", "model": null, "serial": null });
        assert_eq!(unused(&listed, &["/dev/sdd".into()]), json!([offered]));
        let old = json!({ "name": "/dev/sde", "type": "disk", "ro": "0", "rota": "1", "size": "1073741824" });
        assert_eq!(unused(&json!({ "blockdevices": [old] }), &[]), json!([offered]));
    }
}
