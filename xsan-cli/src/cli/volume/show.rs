//! Text output of `xsan-cli volume`: pure functions of the cluster's replies.

use xsan_client::view::policy;
use xsan_client::view::volume::{access_name, durability, nbd_addresses};
use xsan_common::config::size::Size;
use xsan_protocol::proto::{ClusterMap, Limits, Node, Volume, VolumeStatus};

use crate::cli::cold;
use crate::cli::vm::hold_text;
use crate::text::{Number, Text, facts, join, size_if_known, table, time};

pub fn volumes(volumes: &[VolumeStatus]) -> String {
    if volumes.is_empty() {
        return String::from(
            "no volumes; create one with: xsan-cli volume create --name vm-1 --size 100GB\n",
        );
    }
    let rows = volumes.iter().map(|status| {
        let volume = with_marked_label(status);
        let holds =
            status.holds.iter().filter_map(|status| status.hold.as_ref().filter(|hold| !hold.is_lost));
        let guests =
            std::collections::BTreeSet::from_iter(holds.map(|hold| &hold.guest).chain(&status.guests));
        vec![
            volume.name,
            Size(volume.size_bytes).to_string(),
            status.replica_count.to_string(),
            status.state.clone(),
            match status.absent_clients.len() {
                0 => join(&status.attached),
                absent => join(status.attached.iter().cloned().chain([format!("absent({absent})")])),
            },
            volume.policy,
            size_if_known(status.used_bytes),
            join(guests),
        ]
    });
    let columns = [
        Text("VOLUME"),
        Number("SIZE"),
        Number("REPLICAS"),
        Text("STATE"),
        Text("ATTACHED"),
        Text("POLICY"),
        Number("USED"),
        Text("GUESTS"),
    ];
    table(&columns, rows)
}

/// Returns the volume, with a mark on the name of a policy that it does not follow. The name stays one word.
pub fn with_marked_label(status: &VolumeStatus) -> Volume {
    let volume = status.volume.clone().unwrap_or_default();
    if status.policy_is_label {
        Volume { policy: format!("{}(label)", volume.policy), ..volume }
    } else {
        volume
    }
}

pub fn volume_facts(volume: &Volume) -> Vec<(&'static str, String)> {
    let bytes = volume.size_bytes;
    vec![
        ("Volume", format!("{} (number {})", volume.name, volume.id)),
        ("Size", format!("{} ({bytes} bytes)", Size(bytes))),
        ("Durability", durability(volume.durability).into()),
        ("Policy", if volume.policy.is_empty() { "none".into() } else { volume.policy.clone() }),
        ("Limits", limits(&volume.limits.unwrap_or_default())),
        ("Access", access(volume)),
        ("Created", time(volume.created_unix_ms)),
    ]
}

/// Describes which clients may open a volume.
fn access(volume: &Volume) -> String {
    match (access_name(volume), volume.owner.as_str()) {
        ("any", _) => "any client".into(),
        (name, "") => name.into(),
        (name, owner) => format!("{name}, owned by {owner}"),
    }
}

/// Describes limits, for example `5000 operations/s (10000 after a pause), 200 MB/s`.
pub fn limits(limits: &Limits) -> String {
    let burst = |burst: u64, shown: String| match burst {
        0 => String::new(),
        _ => format!(" ({shown} after a pause)"),
    };
    let iops = (limits.iops_max != 0).then(|| {
        format!("{} operations/s{}", limits.iops_max, burst(limits.iops_burst, limits.iops_burst.to_string()))
    });
    let rate = (limits.rate_max != 0).then(|| {
        format!(
            "{}/s{}",
            Size(limits.rate_max),
            burst(limits.rate_burst, Size(limits.rate_burst).to_string())
        )
    });
    let min = (limits.iops_min != 0).then(|| format!("at least {} operations/s", limits.iops_min));
    match join(iops.into_iter().chain(rate).chain(min)) {
        none if none.is_empty() => "none".into(),
        limits => limits,
    }
}

/// Explains when clients see the new size of a volume. Empty if no client has the volume open.
pub fn new_size_note(volume: &Volume, nodes: &[Node]) -> String {
    let name = |id: &u32| {
        nodes
            .iter()
            .find(|node| node.id == *id)
            .map_or_else(|| format!("node {id}"), |node| node.name.clone())
    };
    match join(volume.attached_nodes.iter().map(name)) {
        names if names.is_empty() => names,
        names if volume.nvme.is_some() => {
            format!("NVMe hosts get the new size now. Other clients on {names} must connect again.\n")
        }
        names => {
            format!(
                "Clients on {names} see the new size only after they connect again.\n\
                 Guests of libvirt get it now if their disk is raw. Enlarge other formats with virsh blockresize.\n"
            )
        }
    }
}

/// Describes a volume with only the fields that the reply to a change contains.
pub fn changed_volume(volume: &Volume) -> String {
    facts(&volume_facts(volume))
}

pub fn volume(status: &VolumeStatus, map: &ClusterMap, addresses_max: usize) -> String {
    let volume = with_marked_label(status);
    let mut lines = volume_facts(&volume);
    lines.insert(1, ("State", status.state.clone()));
    lines.insert(3, ("Replicas", format!("{}, I/O needs {}", status.replica_count, status.min_replicas)));
    if !status.moving_to.is_empty() {
        lines.insert(4, ("Moving to", status.moving_to.clone()));
    }
    if !status.home.is_empty() {
        lines.insert(4, ("Home", status.home.clone()));
    }
    if status.has_lost_data {
        lines.push((
            "Lost data",
            "all replicas of some parts were given up or damaged; restore a backup, or run volume accept-loss".into(),
        ));
    }
    lines.push((
        "Attached",
        if status.attached.is_empty() { "nowhere".into() } else { join(&status.attached) },
    ));
    let cold = cold::facts(status.footprint.as_ref(), "with snapshots and clones");
    if let Some(used) = status.used_bytes {
        lines.push((
            "Used",
            format!("{}{}", Size(used), if cold.is_empty() { " in each replica" } else { "" }),
        ));
    }
    let scope = if cold.is_empty() { "" } else { " of the hot data" };
    lines.extend(cold);
    let saved = status.saved_bytes.unwrap_or_default();
    if volume.compression == 0 && !volume.was_compressed && saved > 0 {
        lines.push((
            "Snapshots",
            format!("packing saves {} in each replica, with those of its clones", Size(saved)),
        ));
    } else if volume.compression != 0 || saved > 0 {
        let saves = status.saved_bytes.map_or_else(String::new, |_| {
            format!(", saves {} in each replica{scope}, with snapshots and clones", Size(saved))
        });
        lines.push(("Compression", format!("{}{saves}", policy::compression(volume.compression))));
    }
    if volume.priority != 0 {
        lines.push(("Priority", policy::priority(volume.priority).into()));
    }
    for (index, hold) in status.holds.iter().enumerate() {
        lines.push((if index == 0 { "Held by" } else { "" }, hold_text(hold)));
    }
    if !status.absent_clients.is_empty() {
        lines.push(("Absent", join(&status.absent_clients)));
    }
    if !status.nvme_hosts.is_empty() {
        lines.push(("Exported to", join(&status.nvme_hosts)));
    }
    if !status.locked_by.is_empty() {
        lines.push(("Locked by", join(&status.locked_by)));
    }
    if !status.uses.is_empty() {
        lines.push(("Used by", status.uses.join("; ")));
    }
    // The parent of a pool stores nothing, so no client needs its addresses.
    let mut addresses = nbd_addresses(map, &volume.name);
    addresses.retain(|_| volume.libvirt_pool.is_empty());
    if addresses.len() > addresses_max {
        addresses.truncate(addresses_max);
        addresses[addresses_max - 1] += " (or at any other node)";
    }
    for (index, address) in addresses.into_iter().enumerate() {
        lines.push((if index == 0 { "Open at" } else { "" }, address));
    }
    facts(&lines)
}
