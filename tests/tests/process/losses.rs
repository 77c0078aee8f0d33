//! Lost data fails to read and is named, and a cluster that may lose data does not look healthy.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use xsan_protocol::error::Code;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::faults::rot;
use xsan_tests::load::nbd::NbdError;
use xsan_tests::support::random::Random;
use xsan_tests::support::wait::{Look, until};

const BLOCK: usize = 4 << 20;
const PAGE: usize = 4096;

fn start(node_count: usize) -> Result<Cluster> {
    Cluster::start_with(node_count, NodeOptions::small())
}

fn missing(cluster: &Cluster, volume: &str) -> Result<Vec<std::ops::Range<usize>>> {
    let range = |range: &Value| {
        let [offset, length] = ["offset", "length"].map(|field| range[field].as_u64().unwrap() as usize);
        offset..offset + length
    };
    Ok(cluster
        .cli_json(&["volume", "missing", volume])?
        .as_array()
        .into_iter()
        .flatten()
        .map(range)
        .collect())
}

fn state(cluster: &Cluster, volume: &str) -> Result<Value> {
    Ok(cluster.cli_json(&["volume", "info", volume])?["state"].clone())
}

/// After `node remove --force`, the volume was healthy, and its export had zeroes in place of the lost blocks.
/// With two nodes down, the removal of the first one promised a live copy of every group.
#[test]
fn blocks_of_nodes_that_were_given_up_fail_until_the_loss_is_accepted() -> Result<()> {
    let mut cluster = start(5)?;
    cluster.wait_status("five voters", SETTLE_DEADLINE, xsan_tests::cluster::control::has_all_voters)?;
    cluster.create_volume("vm", "32MiB", 2)?;
    let mut content = cluster.fill(0, "vm", 8 * BLOCK, 1)?;
    cluster.run("snapshot create vm@old")?;
    cluster.run("volume clone vm@old copy")?;
    let holders = cluster.control().locate("vm", 0)?.replicas;
    let index = |name: &str| cluster.nodes().iter().position(|node| node.name == name).unwrap();
    let victims = [0, 1].map(|number| index(&holders[number].node_name));
    let (first, gateway) = (&holders[0].node_name, (0..5).find(|index| !victims.contains(index)).unwrap());

    cluster.kill_node(victims[0])?;
    cluster.wait_status("the first node to leave its groups", SETTLE_DEADLINE, |status| {
        status.nodes.iter().any(|node| node.state == "down" && node.member_groups == 0)
    })?;
    // This write waits until the second node alone has the group.
    cluster.connect(gateway, "vm")?.write(0, &content[..PAGE])?;
    // During an election, the refusal has that reason instead.
    let answer = until("a leader", SETTLE_DEADLINE, || {
        let answer = cluster.cli(&["node", "safe-to-stop", &holders[1].node_name])?;
        let is_early = answer.exit_code == Some(1) && answer.stdout.contains("has no leader");
        Ok(if is_early { Look::NotYet(answer.stdout) } else { Look::Done(answer) })
    })?;
    ensure!(
        answer.exit_code == Some(1) && answer.stdout.contains("too few complete copies"),
        "{}",
        answer.stdout
    );
    cluster.kill_node(victims[1])?;
    cluster.wait_finding("GROUPS_UNAVAILABLE", "", true)?;
    cluster.wait_finding("NO_LEADER", "", false)?;
    let plan = cluster.cli(&["node", "remove", first, "--force", "--dry-run"])?.stdout;
    ensure!(
        plan.contains(&format!("unless one of {}", holders[1].node_name)) && plan.contains("vm"),
        "{plan}"
    );

    cluster.give_up(&victims)?;
    cluster.wait_finding("GROUPS_UNAVAILABLE", "", false)?;
    cluster.wait_finding("DATA_LOST", "volume vm", true)?;
    until("the event", SETTLE_DEADLINE, || {
        let events = cluster.run("events")?;
        Ok(if events.contains("volume vm has lost its data") { Look::Done(()) } else { Look::NotYet(events) })
    })?;
    let lost = missing(&cluster, "vm")?;
    ensure!(state(&cluster, "vm")? == "damaged" && lost[0].start == 0, "{lost:?}");
    let file = cluster.directory().join("vm.raw").display().to_string();
    for name in ["vm", "vm@old", "copy"] {
        cluster
            .cli(&["volume", "export", name, &file])?
            .refused_with(&[Code::BlocksLost], &["accept-loss"])?;
    }
    let (mut client, mut bytes) = (cluster.connect(gateway, "vm")?, vec![0; BLOCK]);
    for offset in (0..content.len()).step_by(BLOCK) {
        match (client.read(offset as u64, &mut bytes), lost.iter().any(|range| range.contains(&offset))) {
            (Err(NbdError::Request(errno)), true) if errno == libc::EIO as u32 => {}
            (Ok(()), false) => ensure!(bytes == content[offset..][..BLOCK], "the block at {offset} differs"),
            other => anyhow::bail!("the block at {offset}: {other:?}"),
        }
    }
    drop(client);

    let dry_run = cluster.cli_json(&["volume", "accept-loss", "vm", "--dry-run"])?;
    let lost_bytes: usize = lost.iter().map(|range| range.len()).sum();
    ensure!(dry_run["lost_bytes"] == lost_bytes && dry_run["snapshots"] == json!(["vm@old"]), "{dry_run}");
    ensure!(cluster.cli(&["volume", "accept-loss", "vm"])?.exit_code != Some(0), "it must ask");
    ensure!(missing(&cluster, "vm")? == lost);
    cluster.run("volume accept-loss vm --yes")?;
    cluster.wait_finding("DATA_LOST", "volume vm", false)?;
    cluster.wait_finding("DATA_LOST", "volume copy", true)?;
    lost.into_iter().for_each(|range| content[range].fill(0));
    ensure!(cluster.content(gateway, "vm", content.len())? == content);
    Ok(())
}

/// `health` named only a group, and only after a scrub. A store from an older copy served old data as healthy.
#[test]
fn damage_on_all_replicas_names_its_volume_and_outlasts_a_restart() -> Result<()> {
    let mut cluster = start(1)?;
    ["vm", "other"].iter().try_for_each(|name| cluster.create_volume(name, "4MiB", 1))?;
    let mut content = cluster.fill(0, "vm", BLOCK, 1)?;
    let repository = tempfile::tempdir_in(cluster.directory())?.keep();
    crate::repositories::begin(&repository);
    let backup = ["backup", "create", "vm", "--keep", "1", "--repository", repository.to_str().unwrap()];
    cluster.cli(&backup)?.succeeded()?;
    rot::wait_destaged(&cluster, "vm", 1)?;
    let (device, page) = (cluster.node(0).device_file(), 21 * PAGE..22 * PAGE);
    ensure!(rot::overwrite(&device, |found| *found == content[page.clone()], &mut Random::new(1))? > 0);
    cluster.run("scrub start --deep --volume vm")?;
    cluster.wait_finding("SCRUB_ERRORS", "", true)?;
    cluster.stop_node(0)?;
    let old = cluster.directory().join("old.img");
    fs::copy(&device, &old)?;
    cluster.start_again(&[0])?;
    cluster.wait_healthy(RESYNC_DEADLINE)?;
    cluster.wait_finding("DATA_LOST", "volume vm", true)?;
    ensure!(missing(&cluster, "vm")? == [page.clone()] && state(&cluster, "vm")? == "damaged");
    ensure!(missing(&cluster, "other")?.is_empty() && state(&cluster, "other")? == "healthy");

    ensure!(cluster.cli_json(&["volume", "accept-loss", "vm", "--yes"])?["zeroed_bytes"] == PAGE);
    content[page].fill(0);
    ensure!(cluster.content(0, "vm", BLOCK)? == content);
    // The snapshot of the backup made the acceptance time out. Without it, the next backup replaced the good one.
    let snapshots = cluster.cli_json(&["snapshot", "list"])?;
    cluster.run(&format!("snapshot delete --yes {}", snapshots[0]["name"].as_str().unwrap()))?;
    cluster.cli(&backup)?.refused_with(&[Code::ContentDiffers], &["--full"])?;
    cluster.run("scrub start --deep --volume vm")?;
    cluster.wait_finding("DATA_LOST", "", false)?;

    for is_restored in [true, false, true] {
        cluster.stop_node(0)?;
        if is_restored {
            fs::copy(&old, &device)?;
        }
        cluster.start_again(&[0])?;
        cluster.wait_healthy(RESYNC_DEADLINE)?;
        if is_restored {
            cluster.wait_finding("DATA_LOST", "given up or damaged", true)?;
            let result = cluster.connect(0, "vm")?.read(0, &mut [0; PAGE]);
            ensure!(
                matches!(result, Err(NbdError::Request(errno)) if errno == libc::EIO as u32),
                "{result:?}"
            );
            cluster.run("volume accept-loss vm --yes")?;
        }
        ensure!(cluster.content(0, "vm", PAGE)? == content[..PAGE]);
    }
    cluster.stop()
}

/// `health` exited with 0 after a killed leader had restarted. A script then wiped the next disk, and lost a volume.
#[test]
fn health_is_not_clean_before_a_restarted_node_serves_again() -> Result<()> {
    let mut cluster = start(3)?;
    cluster.create_volume("vm", "16MiB", 3)?;
    cluster.fill(0, "vm", BLOCK, 1)?;
    cluster.run("health --wait 60s")?;
    for _ in 0..2 {
        let leader = cluster.leader()?;
        let (name, next) = (cluster.node(leader).name.clone(), cluster.node((leader + 1) % 3).name.clone());
        cluster.run(&format!("node safe-to-stop {name} --wait 60s"))?;
        let before = xsan_tests::cluster::control::incarnation(&cluster.status()?, &name);
        cluster.kill_node(leader)?;
        let asked = cluster.cli(&["node", "safe-to-stop", &next])?;
        ensure!(asked.exit_code != Some(0), "{}", asked.stdout);
        cluster.restart(leader)?;
        cluster.cli_at(leader, &["health", "--wait", "60s"])?.succeeded()?;
        let status =
            xsan_tests::cluster::control::Control::new(vec![cluster.node(leader).control]).status()?;
        let is_new = xsan_tests::cluster::control::incarnation(&status, &name) != before;
        let groups = status.groups.unwrap_or_default();
        ensure!(
            is_new && groups.healthy == groups.total,
            "{}",
            xsan_tests::cluster::control::summary(&status)
        );
    }
    cluster.stop()
}
