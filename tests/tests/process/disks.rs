//! Shared cache devices, encryption, compression, devices that come and go, and discovery.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use xsan_protocol::error::Code;
use xsan_tests::cluster::node::{FirstStart, NodeOptions, program};
use xsan_tests::cluster::{Answer, Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::faults::rot;
use xsan_tests::load::writer::{Work, Writer};
use xsan_tests::support::random::Random;
use xsan_tests::support::wait::{Look, until};
use xsan_tests::support::{http, prometheus};

const BYTES: usize = 16 << 20;
const DEVICES: [&str; 3] = ["ssd", "a", "b"];
const SECRET: &[u8] = b"the salary of employee ";

fn empty_device(path: PathBuf) -> PathBuf {
    File::create(&path).and_then(|file| file.set_len(256 << 20)).expect("the directory has room");
    path
}

fn write_keys(data_dir: &Path, digits: &str) {
    let lines = String::from_iter(digits.chars().map(|digit| format!("{digit:0>32}\n")));
    fs::write(data_dir.with_extension("key"), lines).expect("the directory has room");
}

/// One SSD and two hard disks, all encrypted.
fn usual_host(config: &mut Value, data_dir: &Path) {
    let device = |name| {
        let (kind, role) = if name == "ssd" { ("ssd", "cache") } else { ("hdd", "capacity") };
        json!({ "path": empty_device(data_dir.with_extension(name)), "type": kind, "role": role })
    };
    write_keys(data_dir, "1");
    let key_command = format!("cat {}", data_dir.with_extension("key").display());
    config["storage"] =
        json!({ "devices": DEVICES.map(device), "key_command": key_command, "compress_after": "1s" });
}

fn text() -> Vec<u8> {
    (0_u64..)
        .flat_map(|number| [SECRET, format!("{number} is {}\n", number % 97).as_bytes()].concat())
        .take(BYTES)
        .collect()
}

fn write(cluster: &Cluster, volume: &str, bytes: &[u8]) -> Result<()> {
    let mut client = cluster.connect(0, volume)?;
    (0..).step_by(1 << 20).zip(bytes.chunks(1 << 20)).try_for_each(|(at, part)| client.write(at, part))?;
    Ok(client.flush()?)
}

fn wait_saved(cluster: &Cluster, bytes: usize) -> Result<()> {
    cluster.wait_status("the packing", RESYNC_DEADLINE, |status| status.saved_bytes >= bytes as u64).map(drop)
}

fn plain_pages(device: &Path) -> Result<usize> {
    let has_secret = |page: &[u8]| page[..200].windows(SECRET.len()).any(|window| window == SECRET);
    Ok(rot::find_pages(&File::open(device)?, has_secret)?.len())
}

#[test]
fn hard_disks_behind_one_ssd_compress_cache_and_show_no_plain_text() -> Result<()> {
    let mut cluster =
        Cluster::start_with(3, NodeOptions { configure: usual_host, ..NodeOptions::default() })?;
    cluster.run("policy create archive --replica-count 3 --compression zstd --encrypted --priority low")?;
    cluster.run("volume create --name packed --size 1GiB --policy archive")?;
    cluster.create_volume("plain", "1GiB", 3)?;
    let (mut text, mut random) = (text(), Random::new(1));
    ["packed", "plain"].iter().try_for_each(|volume| write(&cluster, volume, &text))?;
    wait_saved(&cluster, 3 * BYTES * 2 / 3)?;
    let location = cluster.debug(&["block-location", "packed:0"])?.succeeded()?.stdout;
    ensure!(location.contains("zstd") && location.contains("encrypted"), "{location}");
    ensure!(cluster.run("volume info packed")?.contains("saves"));

    // Small writes go through the journals, and repeated reads fill the read caches.
    let mut client = cluster.connect(1, "packed")?;
    for at in (0..BYTES).step_by(1 << 20) {
        text.copy_within(at..at + 4096, at + 8192);
        client.write(at as u64 + 8192, &text[at..at + 4096])?;
    }
    until("hits of the read caches", SETTLE_DEADLINE, || {
        for at in (0..500).map(|_| random.index(BYTES / 4096) * 4096) {
            let mut page = [0; 4096];
            client.read(at as u64, &mut page)?;
            ensure!(page == text[at..at + 4096], "the page at {at} differs");
        }
        let hits = cluster.control().counter("cache_hits")?;
        Ok(if hits > 300 { Look::Done(()) } else { Look::NotYet(format!("{hits} hits")) })
    })?;
    ensure!(cluster.run("stats show")?.contains("READ CACHE OF"));
    let devices = cluster.cli_json(&["device", "list", "node-001"])?;
    ensure!(devices[0]["encrypted"] == true && devices[2]["journals"] == 2, "{devices}");

    // A key command that printed an error page once made all stores unreadable.
    let (data_dir, page) =
        (cluster.node(0).data_dir.clone(), "<h1>503 Service Temporarily Unavailable</h1>\n");
    let spare = empty_device(data_dir.with_extension("spare")).display().to_string();
    for (answer, code) in
        [(page.to_owned(), Code::KeyWrong), (format!("{page}{:032}\n", 1), Code::KeyUnavailable)]
    {
        fs::write(data_dir.with_extension("key"), answer)?;
        cluster.cli(&["device", "rekey", "node-001"])?.refused_with(&[code], &["storage.key_command"])?;
        cluster
            .cli(&["device", "add", "node-001", &spare])?
            .refused_with(&[Code::KeyUnavailable], &[&spare])?;
    }
    write_keys(&data_dir, "2");
    cluster.cli(&["device", "rekey", "node-001"])?.refused_with(&[Code::KeyWrong], &["node-001"])?;
    cluster.wait_finding("KEY_UNUSABLE", "node-001", true)?;
    ensure!(cluster.cli(&["node", "safe-to-stop", "node-001"])?.exit_code == Some(1));

    // The old key is no longer needed after a rotation.
    cluster.nodes().iter().for_each(|node| write_keys(&node.data_dir, "21"));
    cluster.run("device rekey")?;
    cluster.wait_finding("KEY_UNUSABLE", "", false)?;
    cluster.nodes().iter().for_each(|node| write_keys(&node.data_dir, "2"));
    cluster.kill_all()?;
    for (node, name) in cluster.nodes().iter().flat_map(|node| DEVICES.map(|name| (node, name))) {
        ensure!(
            plain_pages(&node.data_dir.with_extension(name))? == 0,
            "{name} of {} has plain text",
            node.name
        );
    }
    cluster.start_again(&[0, 1, 2])?;
    ensure!(cluster.content(2, "packed", BYTES)? == text);
    cluster.scrub_deeply()?;

    cluster.stop_node(2)?;
    cluster.cli(&["device", "rekey", "node-003"])?.refused_with(&[Code::DevicesOutOfReach], &["node-003"])?;
    let node = cluster.node(2);
    let content = || {
        DEVICES.map(|name| {
            xsan_protocol::checksum::crc32c(&fs::read(node.data_dir.with_extension(name)).unwrap())
        })
    };
    let before = content();
    write_keys(&node.data_dir, "1");
    Answer::of(&mut node.later_command(&[]))?.refused_with(&[Code::KeyWrong], &["storage.key_command"])?;
    ensure!(content() == before, "a start with a wrong key has changed a device");
    write_keys(&node.data_dir, "2");
    cluster.start_again(&[2])?;
    cluster.wait_healthy(RESYNC_DEADLINE)?;
    cluster.stop()
}

#[test]
fn an_existing_store_begins_to_compress_and_is_never_used_for_an_encrypted_volume() -> Result<()> {
    let configure = |config: &mut Value, _: &Path| config["storage"]["compress_after"] = "1s".into();
    let options = NodeOptions { file_size: "256MiB".into(), configure, ..NodeOptions::default() };
    let mut cluster = Cluster::start_with(1, options)?;
    cluster.create_volume("v", "1GiB", 1)?;
    write(&cluster, "v", &text())?;
    ensure!(plain_pages(&cluster.node(0).device_file())? >= BYTES / 4096, "the search misses plain text");
    cluster.run("policy create small --replica-count 1 --compression lz4")?;
    cluster.run("volume set v --policy small")?;
    wait_saved(&cluster, BYTES / 2)?;
    cluster.kill_node(0)?;
    cluster.start_again(&[0])?;
    ensure!(cluster.content(0, "v", BYTES)? == text());
    let file = cluster.node(0).device_file().display().to_string();
    cluster
        .cli(&["device", "remove", "node-001", &file, "--yes"])?
        .refused_with(&[Code::DeviceNeeded], &[&file])?;
    cluster.run("policy create secret --replica-count 1 --encrypted")?;
    for line in ["volume create --name s --size 1GiB --policy secret", "volume set v --policy secret"] {
        cluster
            .cli(&Vec::from_iter(line.split(' ')))?
            .refused_with(&[Code::EncryptionMissing], &["key_command"])?;
    }
    cluster.stop()
}

#[test]
fn a_device_is_replaced_while_a_client_writes_and_its_node_is_killed() -> Result<()> {
    let mut cluster =
        Cluster::start_with(3, NodeOptions { configure: usual_host, ..NodeOptions::default() })?;
    cluster.create_volume("cold", "1GiB", 3)?;
    cluster.create_volume("hot", "1GiB", 3)?;
    let cold = cluster.fill(0, "cold", 2 * BYTES, 1)?;
    let writer = Writer::start(Work::new(vec![cluster.node(2).nbd], "hot", 0..4096, 1))?;
    let data_dir = cluster.node(0).data_dir.clone();
    let [ssd, a, c] = ["ssd", "a", "c"].map(|name| data_dir.with_extension(name).display().to_string());
    let copy = data_dir.with_extension("copy").display().to_string();
    let device = |cluster: &Cluster, words: &[&str]| {
        cluster.cli(&[&["device", words[0], "node-001"], &words[1..]].concat())
    };

    device(&cluster, &["add", &c])?.refused_with(&[Code::DeviceUnusable], &[&c])?;
    fs::write(empty_device(c.clone().into()), vec![7; 256 << 20])?;
    device(&cluster, &["add", &c])?.refused_with(&[Code::DeviceInUse], &[&c, "--force-format"])?;
    device(&cluster, &["add", &a, "--force-format"])?.refused_with(&[Code::InvalidArgument], &["already"])?;
    fs::copy(&a, &copy)?;
    device(&cluster, &["add", &copy, "--force-format"])?.refused_with(&[Code::InvalidArgument], &[&a])?;
    fs::remove_file(copy)?;
    device(&cluster, &["remove", &ssd, "--yes"])?.refused_with(&[Code::DeviceNeeded], &[&a])?;
    device(&cluster, &["remove", "/dev/none", "--yes"])?
        .refused_with(&[Code::DeviceNotFound], &["/dev/none"])?;
    device(&cluster, &["add", &empty_device(c.clone().into()).display().to_string(), "--type", "hdd"])?
        .succeeded()?;
    ensure!(
        device(&cluster, &["remove", &a, "--dry-run"])?.succeeded()?.stdout.contains("would be accepted")
    );
    device(&cluster, &["remove", &a, "--yes"])?.succeeded()?;
    cluster.kill_node(0)?;
    cluster.start_again(&[0])?;
    let paths = |cluster: &Cluster| -> Result<Vec<Value>> {
        let listed = cluster.cli_json(&["device", "list", "node-001"])?;
        Ok(listed.as_array().into_iter().flatten().map(|one| one["device"].clone()).collect())
    };
    until("the removal", RESYNC_DEADLINE, || {
        let paths = paths(&cluster)?;
        Ok(if paths.len() == 3 && !paths.contains(&a.clone().into()) {
            Look::Done(())
        } else {
            Look::NotYet(format!("{paths:?}"))
        })
    })?;
    ensure!(fs::read(&a)?[..1 << 20].iter().all(|byte| *byte == 0), "the device keeps its key");
    let report = writer.stop()?;

    // The configuration still has the removed device, and lacks the added one.
    cluster.stop_node(0)?;
    cluster.start_again(&[0])?;
    cluster.scrub_deeply()?;
    let paths = paths(&cluster)?;
    ensure!(paths.len() == 3 && paths.contains(&c.into()), "{paths:?}");
    ensure!(cluster.content(0, "cold", 2 * BYTES)? == cold);
    report.verify(&mut cluster.connect(0, "hot")?, 1)?;
    cluster.stop()
}

#[test]
fn a_node_finds_its_cluster_without_an_address() -> Result<()> {
    let mut cluster = Cluster::prepare(NodeOptions { file_size: "128MiB".into(), ..NodeOptions::default() })?;
    // The clusters of all other tests announce themselves too.
    let name = format!("found-{}", std::process::id());
    for how in [FirstStart::Init, FirstStart::Discover] {
        let mut node = cluster.spare_node()?;
        node.start(node.first_command(&name, how))?;
        cluster.adopt(node)?;
    }
    ensure!(cluster.status()?.nodes.len() == 2);
    let mut discover = Command::new(program("xsan-cli"));
    let heard =
        Answer::of(discover.args(["--json", "discover", "--bind-ip", "127.0.0.1"]))?.succeeded()?.stdout;
    let heard: Vec<Value> = serde_json::from_str(&heard)?;
    let own =
        heard.iter().filter(|beacon| beacon["cluster_id"] == name).map(|beacon| beacon["address"].clone());
    ensure!(Vec::from_iter(own) == [0, 1].map(|index| cluster.node(index).control.to_string()), "{heard:?}");
    cluster.stop()
}

/// One disk, and a stand-in for smartctl that prints the file beside each device.
fn watched_host(config: &mut Value, data_dir: &Path) {
    let is_failing = data_dir.to_string_lossy().ends_with('2');
    let log = json!({ "critical_warning": u8::from(is_failing), "percentage_used": 41, "media_errors": 3 });
    let answer = json!({
        "model_name": "Example 2TB", "serial_number": "S-17", "temperature": { "current": 38 },
        "smart_status": { "passed": !is_failing }, "nvme_smart_health_information_log": log,
    });
    fs::write(data_dir.with_extension("old.json"), answer.to_string()).expect("the directory has room");
    let device =
        json!({ "path": empty_device(data_dir.with_extension("old")), "type": "ssd", "role": "capacity" });
    config["storage"] = json!({ "devices": [device], "smart_command": "cat \"$XSAN_DEVICE.json\"; :" });
}

#[test]
fn a_disk_that_announces_its_failure_is_reported_and_replaced() -> Result<()> {
    let mut cluster =
        Cluster::start_with(3, NodeOptions { configure: watched_host, ..NodeOptions::default() })?;
    cluster.create_volume("vm", "16MiB", 3)?;
    let content = cluster.fill(0, "vm", BYTES, 1)?;
    cluster.wait_finding("DISK_FAILING", "S-17", true)?;
    ensure!(cluster.cli(&["health"])?.stdout.contains("device replace node-002 /"));
    ensure!(cluster.run("events")?.contains("disk-failing"));
    let listed = cluster.run("device list node-002")?;
    ensure!(
        ["Example 2TB", "41 %", "38 °C", "spare capacity"].iter().all(|text| listed.contains(text)),
        "{listed}"
    );

    // Regression: promtool refused the help of each counter.
    let metrics = cluster.directory().join("metrics");
    cluster.run("quota set vm --used 1GiB")?;
    for node in cluster
        .wait_status("the pages", SETTLE_DEADLINE, |all| {
            all.nodes.iter().all(|one| !one.page.is_empty() && !one.disks.is_empty())
        })?
        .nodes
    {
        let text = http::get(&format!("{}metrics", node.page))?;
        ensure!(text.contains("xsan_disk_wear_percent{"), "{text}");
        fs::write(&metrics, text)?;
        let checked = Command::new(prometheus::program("promtool"))
            .args(["check", "metrics"])
            .stdin(File::open(&metrics)?)
            .output()?;
        ensure!(checked.status.success(), "{checked:?}");
    }

    let data_dir = &cluster.node(1).data_dir;
    let [old, new] = [data_dir.with_extension("old"), empty_device(data_dir.with_extension("new"))]
        .map(|path| path.display().to_string());
    let devices = || cluster.cli_json(&["device", "list", "node-002"]);
    let replace = |new: &str, option| {
        cluster.cli(&["device", "replace", "node-002", &old, new, "--type", "ssd", "--yes", option])
    };
    cluster
        .cli(&["device", "remove", "node-002", &old, "--yes"])?
        .refused_with(&[Code::DeviceNeeded], &[])?;
    replace(&old, "--wait")?.refused_with(&[Code::InvalidArgument], &["old device"])?;
    ensure!(replace(&new, "--dry-run")?.succeeded()?.stdout.contains("accepted") && devices()?[1].is_null());
    replace(&new, "--json")?.succeeded()?;
    let task = cluster.cli_json(&["task", "list"])?[0]["id"].take();
    cluster.cli(&["task", "cancel", task.as_str().unwrap_or_default(), "--yes"])?.succeeded()?;
    cluster.wait_status("the cancellation", SETTLE_DEADLINE, |all| {
        all.nodes[1].stores.iter().filter(|store| !store.leaving).count() == 2
    })?;
    replace(&new, "--json")?.succeeded()?;

    // Regression: the task of a dead node showed 99 %, and its return erased the old disk at once.
    cluster.kill_node(1)?;
    cluster.wait_status("the failover", SETTLE_DEADLINE, |all| {
        all.nodes.iter().any(|one| one.leader)
            && all.nodes[1].state == "down"
            && all.nodes[1].member_groups == 0
    })?;
    let task = cluster.cli_json(&["task", "list"])?[0].take();
    ensure!(task["state"] == "waiting" && task["percent"].as_u64() < Some(99), "{task}");
    cluster.start_again(&[1])?;
    cluster.wait_status("the drain", 2 * RESYNC_DEADLINE, |all| all.nodes[1].stores.len() == 1)?;
    let events = cluster.run("events")?;
    let (_, later) = events.rsplit_once("node-002 is down").unwrap_or_default();
    ensure!(
        later.split("no longer has store").next().is_some_and(|early| early.contains("every replica")),
        "{events}"
    );
    cluster.wait_finding("DISK_FAILING", "S-17", false)?;
    cluster.wait_healthy(RESYNC_DEADLINE)?;
    ensure!(
        cluster.cli_json(&["device", "list", "node-002"])?[0]["device"] == new
            && cluster.content(1, "vm", BYTES)? == content
    );
    Ok(())
}

#[test]
fn stores_open_when_their_cache_device_is_back() -> Result<()> {
    let mut cluster = Cluster::start_with(1, NodeOptions { configure: usual_host, ..NodeOptions::small() })?;
    cluster.create_volume("vm", "64MiB", 1)?;
    let content = cluster.fill(0, "vm", 16 << 20, 1)?;
    let [cache, away] = ["ssd", "away"].map(|name| cluster.node(0).data_dir.with_extension(name));
    cluster.stop_node(0)?;
    fs::rename(&cache, &away)?;
    let node = cluster.node_mut(0);
    let starts = node.ready_count()? + 1;
    node.start(node.later_command(&[]))?;
    node.wait_ready(starts)?;
    cluster.wait_finding("STORE_FAILED", "", true)?;
    let processes = cluster.processes()?;
    fs::rename(&away, &cache)?;
    ["STORE_FAILED", "CACHE_UNUSED"]
        .into_iter()
        .try_for_each(|code| cluster.wait_finding(code, "", false))?;
    ensure!(cluster.content(0, "vm", content.len())? == content && cluster.processes()? == processes);
    Ok(())
}

#[test]
fn disks_open_when_they_return_with_exchanged_names_or_before_their_key() -> Result<()> {
    let mut cluster = Cluster::start_with(1, NodeOptions { configure: usual_host, ..NodeOptions::small() })?;
    cluster.create_volume("vm", "64MiB", 1)?;
    let (content, base) = (cluster.fill(0, "vm", 32 << 20, 1)?, cluster.node(0).data_dir.clone());
    let rename = |from, to| fs::rename(base.with_extension(from), base.with_extension(to));
    let start_without = |cluster: &mut Cluster, disks: &[(&'static str, &'static str)]| {
        cluster.stop_node(0)?;
        disks.iter().try_for_each(|(from, to)| rename(*from, *to))?;
        let node = cluster.node_mut(0);
        let starts = node.ready_count()? + 1;
        node.start(node.later_command(&[]))?;
        node.wait_ready(starts)?;
        cluster.wait_finding("STORE_FAILED", "", true)
    };
    start_without(&mut cluster, &[("a", "first")])?;
    rename("key", "safe").and_then(|()| rename("first", "a"))?;
    cluster.wait_finding("STORE_FAILED", "key_command", true)?;
    rename("safe", "key")?;
    cluster.wait_healthy(RESYNC_DEADLINE)?;
    ensure!(cluster.content(0, "vm", content.len())? == content);

    start_without(&mut cluster, &[("a", "first"), ("b", "second")])?;
    rename("first", "b").and_then(|()| rename("second", "a"))?;
    cluster.wait_healthy(RESYNC_DEADLINE)?;
    ensure!(cluster.content(0, "vm", content.len())? == content);
    Ok(())
}
