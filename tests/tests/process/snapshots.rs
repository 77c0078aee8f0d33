//! Snapshots and clones, as operators and clients use them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use xsan_protocol::error::Code;
use xsan_tests::cluster::control::Control;
use xsan_tests::cluster::node::{NodeOptions, Part};
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::faults::switch::Link;
use xsan_tests::guests::hypervisor::Hypervisor;
use xsan_tests::load::nbd::Client;
use xsan_tests::support::wait::{Look, until};

const PAGE: usize = 4096;
const UNIT: u64 = 64 * 1024;
const SIZE: u64 = 16 << 20;

fn page(fill: u8) -> Vec<u8> {
    vec![fill; PAGE]
}

/// Reads the first byte of the pages at these offsets through node `index`.
fn read(cluster: &Cluster, index: usize, volume: &str, offsets: &[u64]) -> Vec<u8> {
    let mut client = cluster.connect(index, volume).unwrap();
    let first = |offset: &u64| {
        let mut page = page(255);
        client.read(*offset, &mut page).unwrap();
        assert!(page.iter().all(|byte| *byte == page[0]), "{volume} at {offset}");
        page[0]
    };
    offsets.iter().map(first).collect()
}

/// Waits until the map has this many layers, and the stores of all nodes together use this many units.
fn wait_for_space(cluster: &Cluster, layers: usize, units: u64) {
    until(&format!("{layers} layers and {units} units"), Duration::from_secs(60), || {
        let map = cluster.control().map()?;
        let found = (map.layers.len(), cluster.status()?.used_bytes.div_ceil(UNIT));
        let is_done = found == (layers, units) && map.moves.is_empty();
        Ok(if is_done { Look::Done(()) } else { Look::NotYet(format!("{found:?}")) })
    })
    .unwrap();
}

pub fn snapshots_and_clones_keep_their_data(cluster: &Cluster) {
    cluster.create_volume("vm", "16MiB", 3).unwrap();
    let run = |arguments: &[&str]| cluster.cli(arguments).unwrap();
    // The pages: one that changes later, one that stays, one that is trimmed, and one that is written later.
    let offsets = [0, PAGE as u64, UNIT, 5 * UNIT];
    let mut client = cluster.connect(0, "vm").unwrap();
    client.write(offsets[0], &page(1)).unwrap();
    client.write(offsets[1], &page(2)).unwrap();
    client.write(offsets[2], &page(3)).unwrap();
    let taken = cluster.cli_json(&["snapshot", "create", "vm@a"]).unwrap();
    assert_eq!((&taken[0]["name"], &taken[0]["size_bytes"]), (&json!("vm@a"), &json!(SIZE)));
    client.write(offsets[0], &page(4)).unwrap();
    client.trim(offsets[2], UNIT as u32).unwrap();
    client.write(offsets[3], &page(5)).unwrap();
    run(&["snapshot", "create", "vm@b"]).succeeded().unwrap();
    client.write(offsets[1], &page(6)).unwrap();

    assert_eq!(read(cluster, 1, "vm@a", &offsets), [1, 2, 3, 0]);
    assert_eq!(read(cluster, 2, "vm@b", &offsets), [4, 2, 0, 5]);
    assert_eq!(read(cluster, 2, "vm", &offsets), [4, 6, 0, 5]);
    let mut snapshot = cluster.connect(0, "vm@a").unwrap();
    assert!(snapshot.write(0, &page(9)).is_err(), "a snapshot is read-only");
    drop(snapshot);

    run(&["volume", "clone", "vm@a", "web"]).succeeded().unwrap();
    let mut clone = cluster.connect(1, "web").unwrap();
    clone.write(offsets[3], &page(7)).unwrap();
    clone.write(offsets[2] + PAGE as u64, &page(8)).unwrap();
    drop(clone);
    assert_eq!(read(cluster, 0, "web", &offsets), [1, 2, 3, 7]);
    assert_eq!(read(cluster, 0, "vm@a", &offsets), [1, 2, 3, 0]);

    let delete = || run(&["snapshot", "delete", "--yes", "vm@a"]);
    delete().refused_with(&[Code::HasClones], &["vm@a", "web", "flatten"]).unwrap();
    let rollback = || run(&["snapshot", "rollback", "--yes", "vm@a"]);
    rollback().refused_with(&[Code::VolumeAttached], &["vm"]).unwrap();
    run(&["snapshot", "create", "vm@a"]).refused_with(&[Code::AlreadyExists], &["vm@a"]).unwrap();
    run(&["snapshot", "create", "vm"]).refused_with(&[Code::InvalidArgument], &["VOLUME@SNAPSHOT"]).unwrap();
    run(&["volume", "clone", "vm", "db"]).refused_with(&[Code::NotFound], &["vm is a volume"]).unwrap();
    run(&["volume", "info", "vm@a"]).refused_with(&[Code::VolumeNotFound], &["vm@a is a snapshot"]).unwrap();
    run(&["volume", "delete", "--yes", "vm"]).refused_with(&[Code::VolumeAttached], &["vm"]).unwrap();
    drop(client);
    run(&["volume", "delete", "--yes", "vm"]).refused_with(&[Code::HasSnapshots], &["vm@a"]).unwrap();
    rollback().succeeded().unwrap();
    assert_eq!(read(cluster, 1, "vm", &offsets), [1, 2, 3, 0]);
    assert_eq!(read(cluster, 1, "vm@b", &offsets), [4, 2, 0, 5]);

    run(&["volume", "flatten", "web"]).succeeded().unwrap();
    delete().succeeded().unwrap();
    assert_eq!(read(cluster, 0, "web", &offsets), [1, 2, 3, 7]);
    assert_eq!(read(cluster, 0, "vm", &offsets), [1, 2, 3, 0]);
    let names = |value: &Value| -> Vec<String> {
        value.as_array().unwrap().iter().map(|one| one["name"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(names(&cluster.cli_json(&["snapshot", "list"]).unwrap()), ["vm@b"]);
    assert_eq!(names(&cluster.cli_json(&["volume", "list"]).unwrap()), ["vm", "web"]);
    for (prefix, wanted) in [("v", &["vm"][..]), ("web", &["web"]), ("vm@", &[]), ("x", &[])] {
        assert_eq!(names(&cluster.cli_json(&["volume", "list", "--prefix", prefix]).unwrap()), wanted);
    }
}

/// The first attempts fail, because the node may still serve. After its lease has ended, it no longer counts.
#[test]
fn a_snapshot_is_taken_without_a_node_that_hangs() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("vm", "16MiB", 3).unwrap();
    let mut client = cluster.connect(0, "vm").unwrap();
    client.write(0, &page(1)).unwrap();
    let paused = cluster.pause(2, Part::Data).unwrap();
    cluster.cli(&["snapshot", "create", "vm@a"]).unwrap().succeeded().unwrap();
    client.write(0, &page(2)).unwrap();
    drop(paused);
    assert_eq!((read(&cluster, 2, "vm@a", &[0]), read(&cluster, 2, "vm", &[0])), (vec![1], vec![2]));
}

/// Regression: a backup listed the snapshots at its own node, which lacked those that its guest's host had just taken.
#[test]
fn a_node_that_lags_lists_the_snapshots_of_all_answered_changes() {
    let mut cluster = Cluster::start_switched(3, NodeOptions::one_shard(), 1).unwrap();
    cluster.create_volume("vm", "16MiB", 1).unwrap();
    cluster.run("snapshot create vm@a").unwrap();
    let leader = cluster.leader().unwrap();
    let far = (leader + 1) % 3;
    cluster.set_links(far, Link { delay: Duration::from_millis(250), ..Link::default() });
    cluster.cli_at(leader, &["snapshot", "delete", "vm@a", "--yes"]).unwrap();
    let at_far = Control::new(vec![cluster.node(far).control]).with_dialer(cluster.dialer());
    assert_eq!(at_far.snapshots("vm").unwrap(), []);
}

/// Regression: a deleted snapshot left a layer until its volume was deleted, and the number of layers is limited.
#[test]
fn the_layers_of_deleted_snapshots_disappear() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("vm", "16MiB", 3).unwrap();
    let mut client = cluster.connect(0, "vm").unwrap();
    let names: Vec<String> = (0..6).map(|number| format!("vm@{number}")).collect();
    for (number, name) in (1..).zip(&names) {
        client.write(u64::from(number) * UNIT, &page(number)).unwrap();
        client.write(0, &page(number)).unwrap();
        cluster.cli(&["snapshot", "create", name]).unwrap().succeeded().unwrap();
    }
    wait_for_space(&cluster, 7, 3 * 12);
    for name in &names[..5] {
        cluster.cli(&["snapshot", "delete", "--yes", name]).unwrap().succeeded().unwrap();
    }
    // One for the snapshot that is left, and one for the volume.
    wait_for_space(&cluster, 2, 3 * 7);
    let offsets: Vec<u64> = (0..=6).map(|unit| unit * UNIT).collect();
    client.write(0, &page(9)).unwrap();
    assert_eq!(read(&cluster, 1, "vm@5", &offsets), [6, 1, 2, 3, 4, 5, 6]);
    assert_eq!(read(&cluster, 2, "vm", &offsets), [9, 1, 2, 3, 4, 5, 6]);
}

/// Resync, copies, merges and moves wrote trimmed units as zeroes.
/// With fstrim and daily snapshots, no space came back.
#[test]
fn trimmed_units_take_no_space_wherever_they_are_copied() {
    let mut cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("vm", "16MiB", 3).unwrap();
    let mut client = cluster.connect(0, "vm").unwrap();
    client.write(0, &vec![1; 8 * UNIT as usize]).unwrap();
    cluster.control().take_snapshot("vm@a").unwrap();
    client.write(UNIT, &page(2)).unwrap();
    cluster.control().take_snapshot("vm@b").unwrap();
    cluster.stop_node(2).unwrap();
    client.trim(UNIT, 6 * UNIT as u32).unwrap();
    cluster.restart(2).unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    let run = |arguments: &[&str]| cluster.cli_json(arguments).unwrap();
    run(&["snapshot", "create", "vm@c"]);
    client.trim(2 * UNIT, PAGE as u32).unwrap();
    let offsets = [0, UNIT, 2 * UNIT + PAGE as u64, 7 * UNIT - PAGE as u64, 7 * UNIT];
    let check = |layers, units| {
        wait_for_space(&cluster, layers, units);
        for name in ["vm", "vm@c"] {
            assert_eq!(read(&cluster, 1, name, &offsets), [1, 0, 0, 0, 1], "{name}");
        }
    };
    check(4, 3 * 9);
    run(&["snapshot", "delete", "--yes", "vm@b"]);
    check(3, 3 * 8);
    run(&["policy", "create", "two", "--replica-count", "2"]);
    run(&["volume", "set", "vm", "--policy", "two", "--lower-protection"]);
    check(3, 2 * 8);
    assert_eq!(read(&cluster, 2, "vm@a", &offsets), [1; 5]);
    run(&["snapshot", "delete", "--yes", "vm@a"]);
    check(2, 2 * 2);
}

/// Writes its numbers in turn to these pages, one write at a time.
const PAGES: u64 = 512;
const SNAPSHOTS: usize = 10;

/// The number in a page of `write_numbers`.
fn number_in(page: &[u8]) -> u64 {
    u64::from_le_bytes(page[..8].try_into().unwrap())
}

/// Writes 1, 2, 3 and so on until `stop`. Returns when each write began and ended.
fn write_numbers(client: &mut Client, stop: &AtomicBool) -> Vec<(Instant, Instant)> {
    let mut times = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let number = times.len() as u64 + 1;
        let mut page = page(0);
        page[..8].copy_from_slice(&number.to_le_bytes());
        // Neighbours are in different units, and every unit is written in part.
        let offset = number % PAGES * 7 % PAGES * PAGE as u64;
        let begin = Instant::now();
        client.write(offset, &page).unwrap();
        times.push((begin, Instant::now()));
    }
    times
}

#[test]
fn snapshots_under_load_show_one_point_in_time() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("vm", "16MiB", 3).unwrap();
    let stop = AtomicBool::new(false);
    let mut client = cluster.connect(0, "vm").unwrap();
    let mut taken = Vec::new();
    let writes = std::thread::scope(|scope| {
        let writes = scope.spawn(|| write_numbers(&mut client, &stop));
        for number in 0..SNAPSHOTS {
            let begin = Instant::now();
            let name = format!("vm@{number}");
            cluster.cli(&["snapshot", "create", &name]).unwrap().succeeded().unwrap();
            taken.push((name, begin, Instant::now()));
        }
        stop.store(true, Ordering::Relaxed);
        writes.join().unwrap()
    });
    let mut longest: Vec<Duration> = Vec::new();
    for (name, begin, end) in &taken {
        let mut snapshot = cluster.connect(1, name).unwrap();
        let mut content = vec![0; PAGES as usize * PAGE];
        snapshot.read(0, &mut content).unwrap();
        let newest = content.as_chunks::<PAGE>().0.iter().map(|page| number_in(page)).max().unwrap();
        let before = writes.iter().filter(|(_, done)| done < begin).count() as u64;
        let after = writes.iter().filter(|(started, _)| started < end).count() as u64;
        assert!((before..=after).contains(&newest), "{name}: {newest} is not in {before}..={after}");
        for number in newest.saturating_sub(PAGES - 1).max(1)..=newest {
            let offset = (number % PAGES * 7 % PAGES) as usize * PAGE;
            assert_eq!(number_in(&content[offset..]), number, "{name} has {newest}, but not {number}");
        }
        let during = writes.iter().filter(|(started, done)| done > begin && started < end);
        longest.push(during.map(|(started, done)| *done - *started).max().unwrap_or_default());
    }
    longest.sort_unstable();
    println!("longest write during each snapshot: {longest:?}");
}

mod large {
    use xsan_tests::cluster::Cluster;
    use xsan_tests::support::http;

    /// The list blocked the control process for minutes, and its table had 250 MB of blanks.
    #[test]
    fn thousands_of_clones_with_their_snapshots_are_listed_and_near_the_limit() {
        let cluster = Cluster::start(3).unwrap();
        cluster.create_volume("template", "64MiB", 3).unwrap();
        cluster.control().take_snapshot("template@base").unwrap();
        let names = Vec::from_iter((0..3300).map(|number| format!("vm-{number}")));
        cluster.control().clone_snapshot("template@base", &names, 32).unwrap();
        for round in 0..31 {
            for batch in names.chunks(250) {
                let snapshots = batch.iter().map(|name| format!("{name}@{round}"));
                cluster.control().take_snapshots(snapshots.collect()).unwrap();
            }
        }
        let table = cluster.run("snapshot list").unwrap();
        assert_eq!(table.lines().count(), 1 + 1 + 31 * 3300);
        assert!(table.contains(" and 3290 more") && table.len() < 26 << 20, "{} bytes", table.len());
        let of_template = cluster.cli_json(&["snapshot", "list", "template"]).unwrap();
        assert_eq!(of_template[0]["clones"].as_array().unwrap().len(), 3300);
        assert_eq!(cluster.run("snapshot list vm-7").unwrap().lines().count(), 1 + 31);

        cluster.wait_finding("LIMIT_NEAR", "105602 of its 131072 volumes and snapshots", true).unwrap();
        let web = cluster.node(cluster.leader().unwrap()).web();
        let metrics = http::get(&format!("http://{web}/metrics")).unwrap();
        let is_count = |line: &str| line.starts_with("xsan_limit_used{") && line.ends_with(" 105602.0");
        assert!(metrics.lines().any(is_count), "{metrics}");
    }
}

/// Regression: the schedule cut a pool across the disks of a guest, and a rollback compared only names.
/// `rm` in the pool then took the scheduled snapshots along.
#[test]
fn a_schedule_gives_a_guest_one_point_that_outlives_its_files() {
    let cluster = Cluster::start_small(1).unwrap();
    let host = Hypervisor::start(&cluster).unwrap();
    let mut contents = Vec::new();
    for number in 0..18 {
        let file = format!("xsan-pool/{number}");
        cluster.create_volume(&file, "1MiB", 1).unwrap();
        contents.push(cluster.fill(0, &file, PAGE, number).unwrap());
    }
    host.libvirt.virsh(&["pool-refresh", "xsan-pool"]).unwrap();
    host.libvirt.define("web", "vol=xsan-pool/0").unwrap();
    host.attach_file("web", "17", "raw", "vdb").unwrap();
    for file in [0, 17] {
        cluster.run(&format!("snapshot create xsan-pool/{file}@mine")).unwrap();
    }
    let refused = cluster.cli(&["vm", "rollback", "web", "mine", "--yes"]).unwrap();
    refused.refused_with(&[Code::PointsDiffer], &["xsan-pool/17@mine"]).unwrap();

    cluster.run("policy set default --snapshots 7d:2").unwrap();
    let scheduled = |volume: &str| {
        let found = until("a scheduled snapshot", RESYNC_DEADLINE, || {
            let all = cluster.cli_json(&["snapshot", "list", volume])?;
            let found = all.as_array().unwrap().iter().find(|one| one["is_scheduled"] == true);
            Ok(found.cloned().map_or_else(|| Look::NotYet(all.to_string()), Look::Done))
        });
        found.unwrap()
    };
    let points =
        ["xsan-pool/0", "xsan-pool/17", "xsan-pool/16"].map(|file| scheduled(file)["point_id"].clone());
    assert!(points[0] == points[1] && points[0] != points[2], "{points:?}");
    let name = |snapshot: &Value| snapshot["name"].as_str().unwrap().to_owned();
    let first = name(&scheduled("xsan-pool/0"));
    cluster.run_in_the_end(&format!("vm rollback web {} --yes", first.split_once('@').unwrap().1)).unwrap();

    host.libvirt.virsh(&["vol-delete", "5", "--pool", "xsan-pool"]).unwrap();
    host.libvirt.virsh(&["pool-refresh", "xsan-pool"]).unwrap();
    let listed =
        cluster.run("volume list").unwrap() + &host.libvirt.virsh(&["vol-list", "xsan-pool"]).unwrap();
    assert!(!listed.contains("xsan-pool/5"), "{listed}");
    let kept = scheduled("xsan-pool/5");
    assert!(kept["kept_until_unix_ms"].is_u64(), "{kept}");
    cluster.run(&format!("volume clone {} xsan-pool/5", name(&kept))).unwrap();
    assert!(cluster.content(0, "xsan-pool/5", PAGE).unwrap() == contents[5]);

    let said = cluster.run_in_the_end("volume delete xsan-pool/6 --yes").unwrap();
    let retired = scheduled("xsan-pool/6")["volume"].as_str().unwrap().to_owned();
    assert!(said.contains(&format!("volume delete {retired} --now")), "{said}");
    cluster
        .cli(&["volume", "delete", &retired, "--yes"])
        .unwrap()
        .refused_with(&[Code::VolumeDeleted], &["--now"])
        .unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    cluster.run(&format!("volume delete {retired} --now --yes")).unwrap();
    assert!(!cluster.run("snapshot list").unwrap().contains(&retired));
}
