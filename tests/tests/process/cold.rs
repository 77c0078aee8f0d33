//! Erasure codes and tiers: the commands, space, damaged fragments, and the loss of nodes.
//!
//! Regression: a block stayed hot for good if a sweep ran while the store had not yet applied any of its writes.
//! Regression: `health` reported no lost data while the positions of the lost keepers were vacant.
//! Regression: cold data read as zeroes once all replicas of its group were given up.
//! Regression: exports and backups reported lost data as a timeout.
//! Regression: a full cold tier had no room to repair packed fragments, and their damage was forgotten.

use std::collections::HashSet;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::thread;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use xsan_protocol::error::Code;
use xsan_protocol::units::{PAGE_SIZE, UNIT_SIZE};
use xsan_tests::cluster::cold::{bytes_with_records, tier_bytes, two_tiers};
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE, control};
use xsan_tests::faults::rot;
use xsan_tests::load::churn::{Churn, Expected};
use xsan_tests::load::nbd::{Client, NbdError};
use xsan_tests::support::random::Random;
use xsan_tests::support::wait::{Look, until};

const MIB: usize = 1 << 20;
const BLOCK: usize = 4 * MIB;

fn small() -> NodeOptions {
    NodeOptions::small()
}

fn shown(cluster: &Cluster, line: &str) -> Result<Value> {
    cluster.cli_json(&Vec::from_iter(line.split(' ')))
}

fn filled(cluster: &Cluster, name: &str, policy: &str, length: usize) -> Result<Expected> {
    cluster.run(&format!("volume create --name {name} --size 1GiB --policy {policy}"))?;
    Ok(Expected { name: name.into(), bytes: cluster.fill(0, name, length, 1)? })
}

/// Writes through node 0, and extends the expected content if needed.
fn write(cluster: &Cluster, volume: &mut Expected, offset: usize, bytes: &[u8]) -> Result<()> {
    let mut client = cluster.connect(0, &volume.name)?;
    (offset as u64..)
        .step_by(MIB)
        .zip(bytes.chunks(MIB))
        .try_for_each(|(at, part)| client.write(at, part))?;
    volume.bytes.resize(volume.bytes.len().max(offset + bytes.len()), 0);
    volume.bytes[offset..][..bytes.len()].copy_from_slice(bytes);
    Ok(())
}

/// Waits until the stores use between 1.5 and 1.6 times the size of all data.
fn wait_coded_space(cluster: &Cluster, data_bytes: usize) -> Result<()> {
    until(&format!("the space of {data_bytes} cold bytes"), SETTLE_DEADLINE, || {
        let used = bytes_with_records(&cluster.status()?) as usize;
        let is_right = (data_bytes * 15..=data_bytes * 16).contains(&(used * 10));
        Ok(if is_right { Look::Done(()) } else { Look::NotYet(format!("{used} bytes")) })
    })
}

/// Waits until the client's data has cooled, was read from keepers, and was rewritten hot.
fn wait_turnover(cluster: &Cluster, churn: &Churn) -> Result<()> {
    let names = ["cooled_units", "cold_reads", "warmed_units"];
    for (name, before) in names.map(|name| (name, cluster.control().counter(name))) {
        let goal = before? + 10;
        until(name, RESYNC_DEADLINE, || {
            churn.wait_operations(20)?;
            let count = cluster.control().counter(name)?;
            Ok(if count >= goal { Look::Done(()) } else { Look::NotYet(format!("{count} of {goal}")) })
        })?;
    }
    Ok(())
}

#[test]
fn a_volume_with_a_snapshot_and_a_clone_gets_a_code_and_loses_it_while_a_client_works() -> Result<()> {
    let cluster = Cluster::start_small(3)?;
    cluster
        .cli(&["policy", "create", "wide", "--erasure", "4+2"])?
        .refused_with(&[Code::TooFewNodes], &["4+2", " 6 "])?;
    cluster.run("policy create plain --replica-count 3")?;
    cluster.run("policy create bulk --replica-count 3 --erasure 2+1 --cold-after 1s")?;
    filled(&cluster, "vm-1", "plain", 8 * MIB)?;
    let plan = &shown(&cluster, "volume set vm-1 --policy bulk --dry-run")?["moves"];
    ensure!(plan["raw_bytes_before"] == 24 * MIB && plan["raw_bytes_after"] == 12 * MIB, "{plan}");
    ensure!(plan["failures_survived_before"] == 2 && plan["failures_survived_after"] == 1, "{plan}");
    let info = shown(&cluster, "volume info vm-1")?;
    ensure!(info["policy"] == "plain" && info["footprint"]["hot_bytes"] == 8 * MIB, "{info}");

    let churn = Churn::start(&cluster, "vm-1", 1)?;
    cluster.run("volume set vm-1 --policy bulk")?;
    cluster.wait_footprint("vm-1", |footprint| footprint.cold_bytes > footprint.hot_bytes)?;
    wait_turnover(&cluster, &churn)?;
    let snapshot = churn.snapshot(&cluster, "cold")?;
    cluster.run("volume clone vm-1@cold copy")?;
    let mut clone = Expected { name: "copy".into(), bytes: snapshot.bytes.clone() };
    (0..8).try_for_each(|block| write(&cluster, &mut clone, block * BLOCK + 512, &[7; PAGE_SIZE]))?;
    [&snapshot, &clone].iter().try_for_each(|expected| expected.verify(&cluster, 1))?;

    cluster.run("volume set vm-1 --policy plain --related")?;
    cluster
        .wait_footprint("vm-1", |footprint| footprint.code.is_none() && footprint.cold_bytes == Some(0))?;
    [snapshot, clone, churn.stop()?].iter().try_for_each(|expected| expected.verify(&cluster, 2))?;
    cluster.wait_status("the end of all fragments", SETTLE_DEADLINE, |status| status.fragment_bytes == 0)?;
    cluster.stop()
}

#[test]
fn fragments_hold_more_than_replicas_could_are_repaired_and_free_their_space() -> Result<()> {
    const STEP: usize = 48 * MIB;
    let cluster = Cluster::start_small(3)?;
    cluster.run("policy create bulk --replica-count 3 --erasure 2+1 --cold-after 1s")?;
    let (mut volume, mut random) = (filled(&cluster, "v", "bulk", 2 * STEP)?, Random::new(2));
    for offset in [2 * STEP, 3 * STEP] {
        cluster.wait_cold("v")?;
        let mut bytes = vec![0; STEP];
        random.fill(&mut bytes);
        write(&cluster, &mut volume, offset, &bytes)?;
    }
    let size = volume.bytes.len();
    ensure!(3 * size as u64 > cluster.status()?.capacity_bytes, "three replicas would fit");
    cluster.wait_cold("v")?;
    wait_coded_space(&cluster, size)?;
    let footprint = &shown(&cluster, "volume info v")?["footprint"];
    let fields = ["erasure", "cold_bytes", "raw_bytes", "failures_survived"].map(|name| &footprint[name]);
    ensure!(json!(fields) == json!(["2+1", size, size * 3 / 2, 1]), "{footprint}");
    let location = cluster.debug(&["--json", "block-location", "v:17"])?.succeeded()?.stdout;
    let location: Value = serde_json::from_str(&location)?;
    let roles = [0, 1, 2].map(|position| &location["keepers"][position]["role"]);
    ensure!(roles == ["data", "data", "parity"] && location["replicas"][0]["units"][0]["cold"] == true);

    damage_and_repair(&cluster, &volume, 1, || read(&mut cluster.connect(0, "v")?, &volume, BLOCK))?;
    damage_and_repair(&cluster, &volume, 9, || cluster.scrub_deeply().map(drop))?;
    let found = &shown(&cluster, "scrub status")?["found"];
    ensure!(
        found["damaged_pages"].as_u64() > Some(0) && found["mended_pages"] == found["damaged_pages"],
        "{found}"
    );
    volume.verify(&cluster, 1)?;

    cluster.connect(0, "v")?.trim(0, 32 << 20)?;
    wait_coded_space(&cluster, size - 32 * MIB)?;
    cluster.run("volume delete v --yes")?;
    wait_coded_space(&cluster, 0)?;
    cluster.stop()
}

fn read(client: &mut Client, volume: &Expected, offset: usize) -> Result<()> {
    let mut page = [0; PAGE_SIZE];
    client.read(offset as u64, &mut page)?;
    volume.compare(offset, &page)
}

/// Destroys the first page of a cold block on the device of its keeper. After `notice`, it must return there.
fn damage_and_repair(
    cluster: &Cluster,
    volume: &Expected,
    block: usize,
    notice: impl Fn() -> Result<()>,
) -> Result<()> {
    let keeper = cluster.control().locate(&volume.name, block as u64)?.keepers.remove(0);
    let is_page = |page: &[u8]| page == &volume.bytes[block * BLOCK..][..PAGE_SIZE];
    let count = rot::overwrite(Path::new(&keeper.device), is_page, &mut Random::new(3))?;
    ensure!(count > 0, "block {block} is not on {}", keeper.device);
    notice()?;
    until(&format!("the repair of block {block}"), SETTLE_DEADLINE, || {
        let places = rot::find_pages(&File::open(&keeper.device)?, is_page)?;
        Ok(if places.is_empty() { Look::NotYet("its page is missing".into()) } else { Look::Done(()) })
    })
}

#[test]
fn objects_and_files_are_coded_compressed_and_encrypted_and_survive_a_node() -> Result<()> {
    const SECRET: &str = "the salary of employee";
    let configure = |config: &mut Value, _: &Path| {
        config["storage"] = json!({ "key_command": "printf %032d 1", "compress_after": "1s" });
    };
    let mut cluster = Cluster::start_with(3, NodeOptions { configure, ..small() })?;
    cluster.run(
        "policy create bulk --replica-count 3 --erasure 2+1 --cold-after 1s --compression zstd --encrypted",
    )?;
    let text = String::from_iter((0..8 * MIB / 32).map(|number| format!("{SECRET} {number:8}\n")));
    let file = cluster.directory().join("text").display().to_string();
    fs::write(&file, &text)?;
    cluster.run("bucket create photos --policy bulk")?;
    cluster.run("fs create home --policy bulk")?;
    cluster.cli(&["object", "put", "photos/text", &file])?.succeeded()?;
    cluster.cli(&["file", "put", &file, "home:/text"])?.succeeded()?;
    for line in ["bucket info photos", "fs info home"] {
        until(line, RESYNC_DEADLINE, || {
            let footprint = &shown(&cluster, line)?["footprint"];
            // A last block with a single unit stays hot.
            let is_cold = footprint["cold_bytes"].as_u64() >= Some((text.len() - UNIT_SIZE) as u64);
            Ok(if is_cold { Look::Done(()) } else { Look::NotYet(footprint.to_string()) })
        })?;
    }
    // Without compression, the fragments of both copies take three times the size of the text. Now the whole cluster has less.
    // `fragment_bytes` cannot show that: it counts each block with the capacity that its slot stands for.
    cluster.wait_status("packed fragments", RESYNC_DEADLINE, |status| {
        let size = text.len() as u64;
        status.fragment_bytes > 0 && status.used_bytes < 3 * size && status.saved_bytes > 2 * size
    })?;

    let victim = (cluster.leader()? + 1) % 3;
    cluster.kill_node(victim)?;
    for line in ["object get photos/text -", "file get home:/text -"] {
        ensure!(cluster.run(line)? == text, "{line} differs");
    }
    let has_secret = |page: &[u8]| page[..64].windows(SECRET.len()).any(|part| part == SECRET.as_bytes());
    ensure!(rot::find_pages(&File::open(cluster.node(victim).device_file())?, has_secret)?.is_empty());
    cluster.stop()
}

#[test]
fn cold_data_goes_to_hard_disks_and_the_busy_part_returns_to_the_ssds() -> Result<()> {
    const SIZE: usize = 10 * BLOCK;
    const READS: u64 = 1000;
    let cluster = Cluster::start_with(3, NodeOptions { configure: two_tiers::<128, 256>, ..small() })?;
    cluster.run("policy create tiered --replica-count 3 --media ssd --cold-media hdd --cold-after 1s")?;
    let (volume, mut random) = (filled(&cluster, "v", "tiered", SIZE)?, Random::new(1));
    cluster.wait_status("all data on hard disks", RESYNC_DEADLINE, |status| {
        tier_bytes(status, "ssd").0 == 0 && tier_bytes(status, "hdd").0 == 3 * SIZE as u64
    })?;
    let (node, keepers) = (&cluster.node(0).name, cluster.control().locate("v", 0)?.keepers);
    let disk = &keepers.iter().find(|keeper| keeper.node_name == *node).context("no keeper")?.device;
    let plan = cluster.cli(&["device", "remove", node, disk, "--dry-run"])?.stdout;
    ensure!(plan.contains("move to other media"), "{plan}");
    let is_cold = |block| -> Result<bool> {
        let replicas = cluster.control().locate("v", block)?.replicas;
        Ok(replicas.iter().flat_map(|replica| &replica.units).filter(|unit| unit.cold).count() == 3 * 64)
    };
    let mut client = cluster.connect(0, "v")?;
    for (busy, idle) in [(2, 7), (7, 2)] {
        ensure!(is_cold(busy as u64)?, "block {busy} is hot without reads");
        // Blocks 2 and 7 get none of the other reads, so that they can cool.
        until(&format!("block {busy} to be read from SSDs"), RESYNC_DEADLINE, || {
            let before = cluster.control().counter("cold_reads")?;
            for count in 0..READS {
                let block = if count % 10 == 0 { [0, 1, 3, 4, 5, 6, 8, 9][random.index(8)] } else { busy };
                read(&mut client, &volume, block * BLOCK + random.index(BLOCK / PAGE_SIZE) * PAGE_SIZE)?;
            }
            let cold = cluster.control().counter("cold_reads")? - before;
            let is_done = cold * 100 <= READS * 15 && !is_cold(busy as u64)? && is_cold(idle)?;
            Ok(if is_done {
                Look::Done(())
            } else {
                Look::NotYet(format!("{cold} of {READS} reads are cold"))
            })
        })?;
    }
    volume.verify(&cluster, 1)?;
    cluster.stop()
}

#[test]
fn a_full_cold_tier_repairs_its_packed_fragments() -> Result<()> {
    let configure = |config: &mut Value, directory: &Path| {
        two_tiers::<256, 128>(config, directory);
        config["storage"]["compress_after"] = json!("1s");
    };
    let cluster = Cluster::start_with(2, NodeOptions { configure, ..small() })?;
    cluster.run("policy create tiered --replica-count 2 --media ssd --cold-media hdd --cold-after 1s --compression lz4")?;
    let (mut text, mut random) = (filled(&cluster, "text", "tiered", 0)?, Random::new(4));
    let mut bytes = vec![0; 4 * BLOCK];
    for page in bytes.chunks_mut(PAGE_SIZE) {
        page.fill(b' ');
        random.fill(&mut page[..PAGE_SIZE / 4]);
    }
    write(&cluster, &mut text, 0, &bytes)?;
    cluster.wait_cold("text")?;
    let status = cluster.status()?;
    let victim = cluster.control().locate("text", 0)?.keepers.remove(0).device;
    let packed = until("packed fragments", RESYNC_DEADLINE, || {
        let pages = packed_pages(&victim, &bytes)?;
        Ok(if pages.len() > 200 {
            Look::Done(pages)
        } else {
            Look::NotYet(format!("{} of 256", pages.len()))
        })
    })?;
    filled(&cluster, "filler", "tiered", (tier_bytes(&status, "hdd").1 as usize / 2).next_multiple_of(MIB))?;
    cluster.wait_finding("STORE_FULL", "", true)?;
    let mut damage = |pages: &HashSet<Vec<u8>>| -> Result<()> {
        let count = rot::overwrite(Path::new(&victim), |page| pages.contains(page), &mut random)?;
        ensure!(count > pages.len() / 2, "{count} of {} pages are damaged", pages.len());
        cluster.scrub_deeply().map(drop)
    };
    let wait_repaired = || {
        cluster.wait_status("the repair of all pages", RESYNC_DEADLINE, |status| {
            let errors: u64 =
                status.nodes.iter().flat_map(|node| &node.stores).map(|store| store.checksum_errors).sum();
            errors > 0 && control::repaired_pages(status) == errors
        })
    };
    // The plain repairs are larger than the free space, so they fit only because they are packed as they arrive.
    damage(&packed_pages(&victim, &bytes[..BLOCK])?)?;
    wait_repaired()?;
    cluster.wait_finding("SPACE_MISSING", "cold data stays", true)?;

    // Without a codec, the repairs need more room than there is. They must go on without another scrub.
    cluster.run("policy set tiered --compression none")?;
    damage(&packed)?;
    cluster.wait_finding("SCRUB_UNREPAIRED", "", true)?;
    cluster.run("volume delete filler --yes")?;
    wait_repaired()?;
    // The groups count as degraded until a scrub confirms the repairs.
    cluster.run("scrub start --deep")?;
    cluster.wait_healthy(RESYNC_DEADLINE)?;
    let found = &shown(&cluster, "scrub status")?["found"];
    ensure!(found["damaged_pages"] == 0, "{found}");
    text.verify(&cluster, 1)?;
    cluster.stop()
}

/// The pages of a device that contain the start of a unit of `bytes`, but not at their own start.
fn packed_pages(device: &str, bytes: &[u8]) -> Result<HashSet<Vec<u8>>> {
    let starts = HashSet::<&[u8]>::from_iter(bytes.chunks(UNIT_SIZE).map(|unit| &unit[..16]));
    let has_start = |page: &&[u8]| page[1..128].windows(16).any(|part| starts.contains(part));
    Ok(fs::read(device)?.chunks(PAGE_SIZE).filter(has_start).map(Vec::from).collect())
}

#[test]
fn six_nodes_keep_every_byte_without_two_and_fail_reads_without_three() -> Result<()> {
    let seed = std::env::var("XSAN_SEED").map_or(Ok(std::process::id().into()), |seed| seed.parse())?;
    let (mut cluster, mut random) = (Cluster::start_small(6)?, Random::new(seed));
    let first = random.index(6);
    let victims = [first, (first + 1 + random.index(5)) % 6];
    println!("XSAN_SEED={seed} kills the nodes with the indexes {victims:?}");
    cluster.run("policy create bulk --replica-count 3 --erasure 4+2 --cold-after 1s")?;
    let still = filled(&cluster, "still", "bulk", 6 * BLOCK)?;
    cluster.wait_cold("still")?;
    wait_coded_space(&cluster, still.bytes.len())?;
    cluster.run("volume create --name busy --size 1GiB --policy bulk")?;
    let churn = Churn::start(&cluster, "busy", seed)?;
    wait_turnover(&cluster, &churn)?;
    let before = churn.snapshot(&cluster, "before")?;
    churn.wait_operations(100)?;

    cluster.kill_nodes(&victims)?;
    cluster.give_up(&victims)?;
    let survivor = (0..6).find(|index| !victims.contains(index)).context("no node is left")?;
    [&still, &before].iter().try_for_each(|expected| expected.verify(&cluster, survivor))?;
    cluster.wait_footprint("still", |footprint| footprint.failures_survived == Some(0))?;
    let during = churn.snapshot(&cluster, "during")?;
    victims.iter().try_for_each(|index| cluster.wipe_and_join(*index))?;
    cluster.wait_healthy(RESYNC_DEADLINE)?;
    cluster.wait_footprint("still", |footprint| footprint.failures_survived == Some(2))?;
    wait_turnover(&cluster, &churn)?;
    let all = [still, before, during, churn.stop()?];
    all.iter().try_for_each(|expected| expected.verify(&cluster, victims[0]))?;
    // The scrub reads every fragment, so it would find one that was not rebuilt.
    cluster.scrub_deeply()?;
    let found = &shown(&cluster, "scrub status")?["found"];
    ensure!(found["damaged_pages"] == 0, "{found}");
    lose_three(&mut cluster, &all[0])?;
    cluster.stop()
}

/// Three nodes whose loss leaves a majority of the voters, and a block of the volume that has no other replica.
fn three_victims(cluster: &Cluster, volume: &Expected) -> Result<(Vec<usize>, usize)> {
    let status = cluster.wait_status("five voters", SETTLE_DEADLINE, control::has_all_voters)?;
    let spare =
        status.nodes.iter().flat_map(|node| &node.node).find(|node| !node.voter).context("all vote")?;
    for block in 0..256 {
        let replicas = cluster.control().locate(&volume.name, block as u64)?.replicas;
        let has = |name: &str| replicas.iter().any(|one| one.node_name == name);
        if replicas.len() == 3 && has(&spare.name) {
            return Ok(((0..6).filter(|index| has(&cluster.node(*index).name)).collect(), block));
        }
    }
    bail!("node {} has no replica", spare.name)
}

fn lose_three(cluster: &mut Cluster, volume: &Expected) -> Result<()> {
    let (victims, block) = three_victims(cluster, volume)?;
    let survivor = (0..6).find(|index| !victims.contains(index)).context("no node is left")?;
    let offsets = (0..volume.bytes.len()).step_by(BLOCK);
    let clients = offsets.map(|offset| Ok((offset, cluster.connect(survivor, &volume.name)?)));
    let clients = clients.collect::<Result<Vec<_>>>()?;
    cluster.kill_nodes(&victims)?;
    // The first reads wait while the nodes might return. The removal ends that wait.
    thread::scope(|scope| {
        let start = |(offset, client)| scope.spawn(move || read_lost_unit(client, volume, offset));
        let readers = Vec::from_iter(clients.into_iter().map(start));
        cluster.wait_finding("COLD_UNAVAILABLE", "", true)?;
        cluster.give_up(&victims)?;
        readers.into_iter().try_for_each(|reader| reader.join().unwrap())
    })?;
    cluster.wait_finding("COLD_DATA_LOST", &volume.name, true)?;
    let info = shown(cluster, &format!("volume info {}", volume.name))?;
    ensure!(info["footprint"].get("failures_survived") == Some(&Value::Null), "{info}");
    let offset = block * BLOCK;
    let result = cluster.connect(survivor, &volume.name)?.read(offset as u64, &mut vec![0; UNIT_SIZE]);
    ensure!(
        matches!(result, Err(NbdError::Request(errno)) if errno == libc::EIO as u32),
        "block {block}: {result:?}"
    );
    cluster
        .cli(&["volume", "set", &volume.name, "--policy", "default"])?
        .refused_with(&[Code::BlocksLost], &[&volume.name])?;
    let file = cluster.directory().join("lost.raw").display().to_string();
    cluster
        .cli(&["volume", "export", &volume.name, &file])?
        .refused_with(&[Code::FragmentsLost, Code::BlocksLost], &["backup"])?;
    // QEMU has to understand the message in the error.
    let read = format!("read {offset} 64k");
    let output = Command::new("qemu-io")
        .args(["-r", "-f", "raw", "-c", &read, "-c", &read, &cluster.uri(survivor, &volume.name)])
        .output()?;
    ensure!(output.stdout == "read failed: Input/output error\n".repeat(2).as_bytes(), "{output:?}");
    Ok(())
}

/// The whole unit must fail. Single pages may be right, if their keeper lives.
fn read_lost_unit(mut client: Client, volume: &Expected, offset: usize) -> Result<()> {
    let pages = (offset..offset + UNIT_SIZE).step_by(PAGE_SIZE).map(|at| (at, PAGE_SIZE));
    for (at, length) in [(offset, UNIT_SIZE); 2].into_iter().chain(pages) {
        let mut bytes = vec![0; length];
        match client.read(at as u64, &mut bytes) {
            Err(NbdError::Request(errno)) if errno == libc::EIO as u32 => {}
            Ok(()) if length == PAGE_SIZE => volume.compare(at, &bytes)?,
            other => bail!("the read of {length} bytes at {at} ended with {other:?}"),
        }
    }
    Ok(())
}
