//! A node knows its disks by their superblocks: they change their names, die, and are replaced.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use xsan_protocol::error::Code;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Answer, Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::support::wait::{Look, until};

const BYTES: usize = 16 << 20;
const DEVICE_BYTES: u64 = 256 << 20;

fn make_empty(path: &Path) -> std::io::Result<()> {
    File::create(path)?.set_len(DEVICE_BYTES)
}

fn ssd_and_hdd(config: &mut Value, data_dir: &Path) {
    let device = |(name, kind)| {
        let path = data_dir.with_extension(name);
        make_empty(&path).expect("the directory has room");
        json!({ "path": path, "type": kind })
    };
    config["storage"]["devices"] = json!([("a", "ssd"), ("b", "hdd")].map(device));
}

fn disk(cluster: &Cluster, index: usize, name: &str) -> PathBuf {
    cluster.node(index).data_dir.with_extension(name)
}

/// The path, the kind and the id of each working store of the first node.
fn stores(cluster: &Cluster) -> Result<Vec<(PathBuf, String, u64)>> {
    let node = cluster
        .status()?
        .nodes
        .swap_remove(0)
        .node
        .and_then(|node| node.data)
        .context("it has no process")?;
    Ok(node.stores.into_iter().map(|store| (store.device.into(), store.media, store.id)).collect())
}

fn start(cluster: &mut Cluster, options: &[&str]) -> Result<()> {
    let node = cluster.node_mut(0);
    let starts = node.ready_count()? + 1;
    node.start(node.later_command(options))?;
    node.wait_ready(starts)
}

/// The two disks swapped their types, a foreign disk stopped the node, and an empty one was formatted.
#[test]
fn disks_that_change_their_names_keep_their_stores_and_others_are_left_alone() -> Result<()> {
    let mut cluster = Cluster::start_with(1, NodeOptions { configure: ssd_and_hdd, ..NodeOptions::small() })?;
    let [a, b, away] = ["a", "b", "away"].map(|name| disk(&cluster, 0, name));
    let [ssd, hdd] = [stores(&cluster)?[0].2, stores(&cluster)?[1].2];
    cluster.create_volume("vm", "64MiB", 1)?;
    let content = cluster.fill(0, "vm", BYTES, 1)?;

    // The node comes from an earlier release, and learns the identities at this start.
    cluster.stop_node(0)?;
    let _ = fs::remove_file(cluster.node(0).data_dir.join("identities.json"));
    start(&mut cluster, &[])?;
    cluster.stop_node(0)?;
    [(&a, &away), (&b, &a), (&away, &b)].into_iter().try_for_each(|(from, to)| fs::rename(from, to))?;
    start(&mut cluster, &[])?;
    let swapped = [(a.clone(), "hdd".to_owned(), hdd), (b.clone(), "ssd".to_owned(), ssd)];
    ensure!(stores(&cluster)? == swapped, "{:?}", stores(&cluster)?);

    cluster.stop_node(0)?;
    fs::rename(&b, &away)?;
    for (byte, problem) in
        [(7, "holds data of an unknown kind"), (0, "is empty or has lost its first blocks")]
    {
        fs::write(&b, vec![byte; 1 << 20])?;
        File::options().write(true).open(&b)?.set_len(DEVICE_BYTES)?;
        start(&mut cluster, &[])?;
        let message = format!("{} {problem}, and store {ssd:016x} is missing", b.display());
        cluster.wait_finding("STORE_FAILED", &message, true)?;
        let health = cluster.cli(&["health"])?;
        ensure!(
            health.exit_code == Some(2) && (byte == 0 || !health.stdout.contains("format")),
            "{health:?}"
        );
        ensure!(
            stores(&cluster)? == swapped[..1] && fs::read(&b)?[..1 << 20].iter().all(|found| *found == byte)
        );
        let [b, away] = [&b, &away].map(|path| path.display().to_string());
        cluster
            .cli(&["device", "remove", "node-001", &b, "--yes"])?
            .refused_with(&[Code::DeviceNeeded], &[&b])?;
        let add = cluster.cli(&["device", "add", "node-001", &away, "--force-format"])?;
        add.refused_with(&[Code::DeviceNeeded], &["misses", &b])?;
        cluster.stop_node(0)?;
    }
    start(&mut cluster, &[])?;
    cluster.wait_finding("STORE_FAILED", "is missing", true)?;
    let processes = cluster.processes()?;
    fs::rename(&away, &b)?;
    ensure!(cluster.content(0, "vm", BYTES)? == content && cluster.processes()? == processes);
    cluster.stop()
}

/// The missing file was created again, and `--force-format` in a unit formatted the store at every start.
#[test]
fn the_only_store_of_a_node_returns_or_is_replaced_and_is_formatted_once() -> Result<()> {
    let mut cluster = Cluster::start_with(3, NodeOptions::small())?;
    cluster.create_volume("vm", "64MiB", 3)?;
    let content = cluster.fill(1, "vm", BYTES, 1)?;
    let (file, away) = (cluster.node(0).device_file(), disk(&cluster, 0, "away"));
    let (path, first) = (file.display().to_string(), stores(&cluster)?[0].2);
    let healthy_store = |cluster: &Cluster| {
        cluster.wait_finding("STORE_FAILED", "", false)?;
        cluster.wait_healthy(RESYNC_DEADLINE)?;
        stores(cluster)?.first().map(|store| store.2).context("the node has no store")
    };
    for returns in [true, false] {
        cluster.stop_node(0)?;
        fs::rename(&file, &away)?;
        start(&mut cluster, &[])?;
        ensure!(!file.exists(), "the file was created again");
        cluster.wait_finding("STORE_FAILED", &format!("store {first:016x} is missing"), true)?;
        if returns {
            fs::rename(&away, &file)?;
        } else {
            cluster.run(&format!("device remove node-001 {path} --yes"))?;
            cluster.run(&format!("device add node-001 {path}"))?;
        }
        ensure!((healthy_store(&cluster)? == first) == returns);
    }

    let mut last = healthy_store(&cluster)?;
    for (gives_up, formats) in [(false, true), (false, false), (true, true)] {
        let give_up = format!("--give-up-store={last:016x}");
        cluster.stop_node(0)?;
        start(&mut cluster, &["--force-format", &path, &give_up][..2 + usize::from(gives_up)])?;
        let store = healthy_store(&cluster)?;
        ensure!((store != last) == formats, "with {gives_up}: {}", cluster.node(0).log_text()?);
        last = store;
    }
    ensure!(cluster.content(0, "vm", BYTES)? == content);

    // The option formatted the only copy of a third of this volume.
    cluster.create_volume("single", "1GiB", 1)?;
    let single = cluster.fill(1, "single", BYTES, 2)?;
    cluster.stop_node(1)?;
    let path = cluster.node(1).device_file().display().to_string();
    let refused = Answer::of(&mut cluster.node(1).later_command(&["--force-format", &path]))?;
    let words = [Code::DeviceNeeded.name(), "parts of single;", "--give-up-store"];
    ensure!(
        refused.exit_code == Some(78) && words.iter().all(|word| refused.stderr.contains(word)),
        "{refused:?}"
    );
    cluster.restart(1)?;
    ensure!(cluster.content(0, "single", BYTES)? == single);
    cluster.stop()
}

/// The node was refused (124), and the other reported that enough voters were up.
#[test]
fn a_node_with_a_dead_disk_is_restored_with_its_other_disks() -> Result<()> {
    let mut cluster = Cluster::start_with(3, NodeOptions { configure: ssd_and_hdd, ..NodeOptions::small() })?;
    let added = disk(&cluster, 1, "added");
    make_empty(&added)?;
    cluster.run(&format!("device add node-002 {}", added.display()))?;
    cluster.create_volume("vm", "64MiB", 3)?;
    let content = cluster.fill(0, "vm", BYTES, 1)?;
    let backup = cluster.directory().join("cluster.backup");
    until("a backup of the settled cluster", RESYNC_DEADLINE, || {
        cluster.wait_healthy(RESYNC_DEADLINE)?;
        let made = cluster.run(&format!("cluster backup {}", backup.display()));
        Ok(made.map_or_else(|error| Look::NotYet(error.to_string()), Look::Done))
    })?;
    (0..3).try_for_each(|index| cluster.node_mut(index).kill())?;
    cluster.nodes()[1..].iter().try_for_each(|node| node.wipe())?;
    let dead = disk(&cluster, 0, "a");
    make_empty(&dead)?;

    // The first node has lost only a part of its directory. A restore that is not confirmed leaves the rest.
    let node = cluster.node(0);
    fs::remove_dir_all(node.data_dir.join("control"))?;
    let identity = fs::read(node.data_dir.join("node.json"))?;
    let mut unasked = node.later_command(&["--node-id", &node.name, "--restore"]);
    let unasked = Answer::of(unasked.arg(&backup).arg("--config").arg(node.data_dir.with_extension("conf")))?;
    unasked
        .refused_with(&[Code::RecoveryRefused], &[&format!("Device {} is empty", dead.display()), "--yes"])?;
    ensure!(fs::read(node.data_dir.join("node.json"))? == identity);
    node.wipe()?;

    for index in [2, 1, 0] {
        if index == 0 {
            until("the others to name the last node", SETTLE_DEADLINE, || {
                let health =
                    cluster.cli_at(1, &["health"]).map_or_else(|error| error.to_string(), |_| String::new());
                Ok(if health.contains("waits for node-001;") { Look::Done(()) } else { Look::NotYet(health) })
            })?;
        }
        let node = cluster.node_mut(index);
        node.start(node.restore_command(&backup))?;
    }
    (0..3).try_for_each(|index| cluster.node_mut(index).wait_ready(1))?;
    ensure!(cluster.content(0, "vm", BYTES)? == content);
    cluster.wait_finding("STORE_FAILED", &format!("{} is empty", dead.display()), true)?;
    ensure!(stores(&cluster)?.len() == 1 && cluster.status()?.nodes[1].stores.len() == 3);
    cluster.stop()
}
