//! A device with several stores is one device in every command, in a failure, and in its return.

use std::fs::File;
use std::os::unix::fs::FileExt;

use anyhow::{Result, ensure};
use serde_json::Value;
use xsan_protocol::error::Code;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::faults::device::LoopDevice;
use xsan_tests::load::crowd::{Crowd, Region};
use xsan_tests::support::wait::{Look, until};

const VICTIM: usize = 1;

fn devices(cluster: &Cluster) -> Result<Vec<Value>> {
    Ok(cluster.cli_json(&["device", "list", "node-002"])?.as_array().cloned().unwrap_or_default())
}

/// Waits until the map has this many failed stores on the victim.
fn wait_failed(cluster: &Cluster, count: usize) -> Result<()> {
    let failed = |status: &xsan_protocol::proto::ClusterStatusReply| {
        let data = status.nodes[VICTIM].node.iter().flat_map(|node| &node.data);
        data.flat_map(|data| &data.stores).filter(|store| store.failed).count() == count
    };
    cluster.wait_status("the failed stores", SETTLE_DEADLINE, failed).map(drop)
}

#[test]
fn all_stores_of_a_device_fail_together_and_return_together() -> Result<()> {
    let mut cluster = Cluster::prepare(NodeOptions::divided::<4, 600>())?;
    let disk = LoopDevice::over_file(&cluster.directory().join("disk.img"), 600 << 20)?;
    cluster.use_device(VICTIM, disk);
    cluster.add_nodes(3)?;
    cluster.create_volume("vm", "64MiB", 3)?;
    let mut client = cluster.connect(0, "vm")?;

    // One write reaches one store. The others are idle.
    cluster.device(VICTIM).set_read_only(true)?;
    client.write(0, &[7; 4096])?;
    wait_failed(&cluster, 4)?;
    let health = cluster.cli(&["health"])?.stdout;
    ensure!(health.matches("STORE_FAILED").count() == 1 && devices(&cluster)?.len() == 1, "{health}");
    ensure!(health.contains("because it is read-only"), "{health}");
    cluster.device(VICTIM).set_read_only(false)?;
    cluster.kill_data(VICTIM)?;
    wait_failed(&cluster, 0)?;
    cluster.wait_healthy(RESYNC_DEADLINE)?;
    drop(client);

    let processes = cluster.processes()?;
    let crowd = Crowd::start(&cluster, "vm", Region { first: 1, pages: 16_000, round: 0 }, 96)?;
    crowd.wait_operations(200, SETTLE_DEADLINE, &[])?;
    cluster.device(VICTIM).set_connected(false)?;
    cluster.wait_finding("STORE_FAILED", "is disconnected", true)?;
    ensure!(devices(&cluster)?.len() == 1);
    cluster.device(VICTIM).set_connected(true)?;
    cluster.wait_finding("STORE_FAILED", "", false)?;
    cluster.wait_healthy(RESYNC_DEADLINE)?;
    ensure!(crowd.finish(&cluster, &[VICTIM])?.disconnects == 0 && cluster.processes()? == processes);
    ensure!(devices(&cluster)?[0]["further_ids"].as_array().is_some_and(|ids| ids.len() == 3));

    let events = cluster.run("events")?;
    ensure!(
        ["store-closed", "store-opened"].iter().all(|kind| events.matches(kind).count() == 1),
        "{events}"
    );

    // A dead one leaves with all its stores.
    cluster.device(VICTIM).set_connected(false)?;
    cluster.fill(0, "vm", 4096, 1)?;
    cluster.wait_finding("STORE_FAILED", "is disconnected", true)?;
    let (old, new) = (cluster.device(VICTIM).path().display(), cluster.directory().join("new.img"));
    File::create(&new)?.set_len(256 << 20)?;
    cluster.run(&format!("device replace node-002 {old} {} --type ssd --yes --wait", new.display()))?;
    cluster.wait_finding("STORE_FAILED", "", false)?;
    cluster.wait_healthy(RESYNC_DEADLINE)?;
    cluster.scrub_deeply().map(drop)
}

#[test]
fn a_divided_device_is_added_drained_and_erased_as_one() -> Result<()> {
    let mut cluster = Cluster::start_with(3, NodeOptions::divided::<2, 300>())?;
    cluster.create_volume("vm", "64MiB", 3)?;
    let content = cluster.fill(0, "vm", 64 << 20, 1)?;
    let [old, new] =
        ["disk", "new"].map(|name| cluster.node(VICTIM).data_dir.with_extension(name).display().to_string());
    File::create(&new)?.set_len(400 << 20)?;
    let add = |options: &[&str]| cluster.cli(&[&["device", "add", "node-002", &new], options].concat());
    cluster
        .cli(&["device", "remove", "node-002", &old, "--yes"])?
        .refused_with(&[Code::DeviceNeeded], &[&old])?;
    add(&["--type", "ssd", "--stores", "4"])?.refused_with(&[Code::DeviceTooSmall], &["4 stores"])?;
    add(&["--type", "hdd", "--stores", "2"])?.refused_with(&[Code::InvalidArgument], &["hard disk"])?;

    // Each location is the one on the whole device.
    cluster.wait_destaged()?;
    for block in 0..16 {
        for replica in cluster.control().locate("vm", block)?.replicas {
            let mut page = [0; 4096];
            File::open(&replica.device)?.read_exact_at(&mut page, replica.units[0].device_offset)?;
            ensure!(
                page == content[block as usize * (4 << 20)..][..4096],
                "block {block} on {}",
                replica.device
            );
        }
    }

    ensure!(add(&["--type", "ssd", "--stores", "3"])?.succeeded()?.stdout.contains("with 3 stores"));
    cluster.run(&format!("device replace node-002 {old} {new} --yes"))?;
    let tasks = cluster.run("task list")?;
    ensure!(tasks.matches(&old).count() == 1, "{tasks}");
    cluster.kill_node(VICTIM)?;
    cluster.start_again(&[VICTIM])?;
    until("the removal", RESYNC_DEADLINE, || {
        let listed = devices(&cluster)?;
        Ok(if listed.len() == 1 && listed[0]["device"] == new {
            Look::Done(())
        } else {
            Look::NotYet(format!("{listed:?}"))
        })
    })?;
    ensure!(
        !std::fs::read(&old)?.chunks(64 << 10).any(|unit| unit.starts_with(b"XSANSUPR")),
        "a part keeps its key"
    );
    cluster.wait_healthy(RESYNC_DEADLINE)?;
    cluster.scrub_deeply()?;
    ensure!(cluster.content(VICTIM, "vm", content.len())? == content);
    cluster.stop()
}
