//! A node knows its disks by their superblocks: they change their names, die, and are replaced.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use xsan_protocol::error::Code;
use xsan_tests::cluster::node::{FirstStart, NodeOptions, Security};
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
    cluster.stop_node(0)?;
    Answer::of(&mut cluster.node(0).later_command(&["--force-format", &path]))?
        .refused_with(&[Code::StoreNotNamed], &[&path, &format!("add --give-up-store {last:016x}")])?;
    let mut give_up = String::new();
    for (round, formats) in [true, false, true].into_iter().enumerate() {
        if formats {
            give_up = format!("--give-up-store={last:016x}");
        }
        if round > 0 {
            cluster.stop_node(0)?;
        }
        start(&mut cluster, &["--force-format", &path, &give_up])?;
        let store = healthy_store(&cluster)?;
        ensure!((store != last) == formats, "in round {round}: {}", cluster.node(0).log_text()?);
        last = store;
    }
    ensure!(cluster.content(0, "vm", BYTES)? == content);

    // The option formatted the only copy of a third of this volume.
    cluster.create_volume("single", "1GiB", 1)?;
    let single = cluster.fill(1, "single", BYTES, 2)?;
    let give_up = format!("--give-up-store={:016x}", cluster.status()?.nodes[1].stores[0].id);
    cluster.stop_node(1)?;
    let path = cluster.node(1).device_file().display().to_string();
    let refused = Answer::of(&mut cluster.node(1).later_command(&["--force-format", &path, &give_up]))?;
    let words = [Code::DeviceNeeded.name(), "parts of single;", "--lose-only-copy"];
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

fn is_zero(path: &Path) -> Result<bool> {
    let zeroes = vec![0; 1 << 20];
    Ok(fs::read(path)?.chunks(zeroes.len()).all(|piece| *piece == zeroes))
}

fn mode(path: &Path) -> Result<u32> {
    Ok(fs::metadata(path)?.mode() & 0o777)
}

/// The first entry of `storage.devices` gave up the store in the data directory, and all I/O stopped.
/// `device remove` left most data readable. A repeated first command erased the store. Added files had mode 644.
#[test]
fn no_edit_or_repeated_command_drops_a_store_and_a_removal_leaves_no_data() -> Result<()> {
    let mut cluster = Cluster::start_with(1, NodeOptions::small())?;
    cluster.create_volume("vm", "64MiB", 1)?;
    let content = cluster.fill(0, "vm", BYTES, 1)?;
    let [a, conf, absent] = ["a", "conf", "absent"].map(|name| disk(&cluster, 0, name));
    let (data_dir, file) = (cluster.node(0).data_dir.clone(), cluster.node(0).device_file());
    let [path, own] = [&a, &file].map(|path| path.display().to_string());
    let first = fs::read(&conf)?;
    let list = |devices: &[&String]| {
        let mut config: Value = serde_json::from_slice(&first)?;
        config["storage"]["devices"] =
            devices.iter().map(|path| json!({ "path": path, "type": "ssd" })).collect();
        anyhow::Ok(fs::write(&conf, config.to_string())?)
    };
    make_empty(&a)?;
    fs::set_permissions(&a, fs::Permissions::from_mode(0o644))?;
    cluster.stop_node(0)?;
    list(&[&path])?;
    let refused = Answer::of(&mut cluster.node(0).later_command(&[]))?;
    refused.refused_with(&[Code::StoreDropped], &[&own, "replicas of vm"])?;
    ensure!(refused.exit_code == Some(78) && is_zero(&a)?);
    list(&[&own, &path])?;
    start(&mut cluster, &[])?;
    ensure!(cluster.content(0, "vm", BYTES)? == content);
    for private in [&a, &file, &data_dir.join("node.json")] {
        ensure!(mode(private)? == 0o600, "others can read {}", private.display());
    }
    for pid in cluster.processes()? {
        ensure!(fs::read_to_string(format!("/proc/{pid}/coredump_filter"))?.trim() == "00000000");
    }

    let id = stores(&cluster)?.into_iter().find(|store| store.0 == file).context("it has no store")?.2;
    cluster.stop_node(0)?;
    fs::copy(&file, &absent)?;
    let copy = absent.display().to_string();
    let aside = disk(&cluster, 0, "aside");
    fs::rename(&data_dir, &aside)?;
    list(&[&copy])?;
    let mut repeated = cluster.node(0).first_command("xsan-test", FirstStart::Init);
    Answer::of(repeated.args(["--force-format", &copy]))?
        .refused_with(&[Code::StoreNotNamed], &[&format!("add --give-up-store {id:016x}")])?;
    ensure!(fs::read(&absent)? == fs::read(aside.join("data/store-0.img"))?, "the store has changed");
    fs::remove_dir_all(&data_dir).and_then(|()| fs::rename(&aside, &data_dir))?;
    list(&[&own, &path])?;
    start(&mut cluster, &[])?;

    // Replicas that have no other copy move only to another node.
    cluster.add_node()?;
    let removed = cluster.run(&format!("device remove node-001 {own} --yes --wait"))?;
    ensure!(removed.contains("removed and erased") && is_zero(&file)?, "{removed}");
    let add = ["device", "add", "node-001", &copy, "--force-format", &format!("--give-up-store={id:016x}")];
    cluster.cli(&add[..5])?.refused_with(&[Code::StoreNotNamed], &[&format!("--give-up-store {id:016x}")])?;
    cluster.cli(&add)?.succeeded()?;
    ensure!(cluster.content(0, "vm", BYTES)? == content);
    cluster.stop()
}

/// The files below `directory` that contain `secret`.
fn files_with(directory: &Path, secret: &str) -> Result<String> {
    let mut search = std::process::Command::new("grep");
    Ok(Answer::of(search.args(["-rlaF", "--devices=skip", "-e", secret]).arg(directory))?.stdout)
}

/// A node that had left kept its data, the authority's key and the secrets of S3. A bundle had a token of its commands.
#[test]
fn a_node_that_has_left_keeps_no_data_and_no_key() -> Result<()> {
    let configure = |config: &mut Value, data_dir: &Path| {
        ssd_and_hdd(config, data_dir);
        config["storage"]["smart_command"] = "TOKEN=opensesame false".into();
    };
    let options = NodeOptions { security: Security::Secure, configure, ..NodeOptions::small() };
    let mut cluster = Cluster::start_with(2, options)?;
    cluster.create_volume("vm", "64MiB", 1)?;
    let content = cluster.fill(0, "vm", 4 * BYTES, 1)?;
    let key = cluster.cli_json(&["key", "create", "backup", "--buckets", "*"])?;
    let (data_dir, disks) =
        (cluster.node(1).data_dir.clone(), ["a", "b"].map(|name| disk(&cluster, 1, name)));
    let secrets = [key["secret_key"].as_str().context("it has no secret")?, "PRIVATE KEY"];
    until("the secrets to reach the node", SETTLE_DEADLINE, || {
        let found = secrets.iter().map(|secret| files_with(&data_dir, secret)).collect::<Result<Vec<_>>>()?;
        Ok(if found.contains(&String::new()) { Look::NotYet(format!("{found:?}")) } else { Look::Done(()) })
    })?;
    let bundle = cluster.directory().join("bundle.tar.gz").display().to_string();
    cluster.debug(&["bundle", &bundle])?.succeeded()?;
    let all = Answer::of(std::process::Command::new("tar").args(["-xzOf", &bundle]))?.succeeded()?.stdout;
    ensure!(all.contains("smart_command") && !all.contains("opensesame"), "the bundle has the token");

    // One disk is missing when the node erases them.
    let away = disk(&cluster, 1, "away");
    fs::rename(&disks[1], &away)?;
    cluster.run("node remove node-002 --yes --wait")?;
    until("the node to end", RESYNC_DEADLINE, || {
        let log = cluster.node(1).log_text()?;
        Ok(if log.contains("the erasure cannot run") { Look::Done(()) } else { Look::NotYet(log) })
    })?;
    ensure!(cluster.node(1).log_text()?.contains(Code::ErasureUnfinished.name()) && !is_zero(&away)?);
    cluster.kill_node(1)?;
    fs::rename(&away, &disks[1])?;
    Answer::of(&mut cluster.node(1).later_command(&[]))?
        .refused_with(&[Code::NodeRemoved], &["has erased"])?;
    ensure!(is_zero(&disks[0])? && is_zero(&disks[1])?, "a disk keeps data");
    for secret in secrets {
        ensure!(files_with(&data_dir, secret)?.is_empty(), "{}", files_with(&data_dir, secret)?);
    }
    cluster.forget_last_node();
    ensure!(cluster.content(0, "vm", content.len())? == content);
    cluster.stop()
}
