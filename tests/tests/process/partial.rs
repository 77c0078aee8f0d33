//! Partial units: small writes after a snapshot, and the ways in which their units become complete.

use std::collections::BTreeMap;
use std::time::Duration;

use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::support::random::Random;
use xsan_tests::support::wait::{Look, until};

const PAGE: usize = 4096;
const UNIT: usize = 64 * 1024;
const SIZE: usize = 8 << 20;

fn wait_for_units(cluster: &Cluster, units: usize) {
    until(&format!("{units} units"), Duration::from_secs(60), || {
        let found = (cluster.status()?.used_bytes as usize).div_ceil(UNIT);
        Ok(if found == units { Look::Done(()) } else { Look::NotYet(found.to_string()) })
    })
    .unwrap();
}

/// The first write to a unit after a snapshot copied all its 64 KiB, and so did the merge after its deletion.
#[test]
fn a_small_write_after_a_snapshot_costs_its_page() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("vm", "8MiB", 3).unwrap();
    let mut content = cluster.fill(0, "vm", SIZE, 1).unwrap();
    let taken = content.clone();
    cluster.control().take_snapshot("vm@a").unwrap();
    let pages_written = || cluster.control().counter("entry_bytes").unwrap() as usize / PAGE / 3;
    let (before, units) = (pages_written(), SIZE / UNIT);
    let mut client = cluster.connect(0, "vm").unwrap();
    for unit in 0..units {
        let at = unit * UNIT + unit % 16 * PAGE;
        content[at..at + PAGE].fill(7);
        client.write(at as u64, &[7; PAGE]).unwrap();
    }
    wait_for_units(&cluster, 3 * 2 * units);
    assert_eq!(pages_written() - before, units);
    assert!(cluster.content(1, "vm", SIZE).unwrap() == content);
    assert!(cluster.content(2, "vm@a", SIZE).unwrap() == taken);

    cluster.run("snapshot delete --yes vm@a").unwrap();
    wait_for_units(&cluster, 3 * units);
    assert_eq!(pages_written() - before, 2 * units);
    assert!(cluster.content(2, "vm", SIZE).unwrap() == content);
    small_changes_survive_snapshots_clones_failures_and_a_move(cluster, content);
}

/// The packed units below partial ones are freed only by completions, and those found no room.
#[test]
fn a_deleted_snapshot_frees_space_in_a_full_store_with_compression() {
    const UNITS: usize = 256;
    let configure = |config: &mut serde_json::Value, _: &_| config["storage"]["compress_after"] = "1s".into();
    let cluster = Cluster::start_with(1, NodeOptions { configure, ..NodeOptions::small() }).unwrap();
    cluster.run("policy create packed --replica-count 1 --compression lz4").unwrap();
    cluster.run("volume create --name vm --size 16MiB --policy packed").unwrap();
    let used_units = || cluster.status().unwrap().used_bytes as usize / UNIT;
    let wait_below = |units: usize| {
        until(&format!("less than {units} units"), Duration::from_secs(60), || {
            let found = used_units();
            Ok(if found < units { Look::Done(()) } else { Look::NotYet(found.to_string()) })
        })
        .unwrap();
    };
    let (mut random, mut content) = (Random::new(1), vec![0; UNITS * UNIT]);
    let mut client = cluster.connect(0, "vm").unwrap();
    for snapshot in ["vm@empty", "vm@a"] {
        cluster.control().take_snapshot(snapshot).unwrap();
        for (at, unit) in (0..).step_by(UNIT).zip(content.chunks_mut(UNIT)) {
            random.fill(&mut unit[..7 * PAGE]);
            client.write(at, &unit[..7 * PAGE]).unwrap();
        }
    }
    cluster.wait_destaged().unwrap();
    wait_below(UNITS * 9 / 8);

    cluster.create_volume("other", "1GiB", 1).unwrap();
    let mut other = cluster.connect(0, "other").unwrap();
    let is_taken = |unit: &usize| other.write((unit * UNIT) as u64, &content[..UNIT]).is_ok();
    assert!((0..16_384).take_while(is_taken).count() < 16_384);
    cluster.wait_destaged().unwrap();
    let full = used_units();
    cluster.run("snapshot delete --yes vm@a").unwrap();
    wait_below(full - UNITS / 3);
    assert!(cluster.content(0, "vm", content.len()).unwrap() == content);
}

/// Writes and zeroes sectors and pages in the first units of a volume, and in its model.
fn change(cluster: &Cluster, random: &mut Random, volume: &str, content: &mut [u8]) {
    let mut client = cluster.connect(0, volume).unwrap();
    for _ in 0..30 {
        let grain = if random.within(0..4) == 0 { 512 } else { PAGE };
        let at = random.within(0..(12 * UNIT / grain) as u64) as usize * grain;
        let part = &mut content[at..at + random.within(1..7) as usize * grain];
        if random.within(0..4) == 0 {
            part.fill(0);
            client.write_zeroes(at as u64, part.len() as u32).unwrap();
        } else {
            random.fill(part);
            client.write(at as u64, part).unwrap();
        }
    }
}

fn small_changes_survive_snapshots_clones_failures_and_a_move(mut cluster: Cluster, content: Vec<u8>) {
    let (mut random, mut all) = (Random::new(5), BTreeMap::from([("vm".to_owned(), content)]));
    let check = |cluster: &Cluster, all: &BTreeMap<String, Vec<u8>>, node| {
        for (name, content) in all {
            assert!(cluster.content(node, name, 1 << 20).unwrap() == content[..1 << 20], "{name}");
        }
    };
    for round in 0..4 {
        let name = format!("vm@{round}");
        cluster.control().take_snapshot(&name).unwrap();
        all.insert(name, all["vm"].clone());
        match round {
            1 => {
                cluster.run("volume clone vm@1 web").unwrap();
                all.insert("web".to_owned(), all["vm"].clone());
            }
            // The node gets the partial units of this round by a resync.
            2 => cluster.kill_node(2).unwrap(),
            _ => {}
        }
        for (name, content) in all.iter_mut().filter(|(name, _)| !name.contains('@')) {
            change(&cluster, &mut random, name, content);
        }
        if round == 2 {
            cluster.restart(2).unwrap();
            cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
        }
        check(&cluster, &all, 2);
    }
    cluster.run("volume flatten web").unwrap();
    for name in ["vm@2", "vm@1"] {
        cluster.run(&format!("snapshot delete --yes {name}")).unwrap();
        all.remove(name);
        check(&cluster, &all, 1);
    }
    all.remove("web");
    cluster.run("volume delete --yes web").unwrap();
    cluster.run("policy create two --replica-count 2").unwrap();
    cluster.run("volume set vm --policy two --lower-protection").unwrap();
    until("the end of the move", RESYNC_DEADLINE, || {
        let moves = cluster.control().map()?.moves.len();
        Ok(if moves == 0 { Look::Done(()) } else { Look::NotYet(moves.to_string()) })
    })
    .unwrap();
    check(&cluster, &all, 0);
    for name in ["vm@0", "vm@3"] {
        cluster.run(&format!("snapshot delete --yes {name}")).unwrap();
        all.remove(name);
    }
    wait_for_units(&cluster, 2 * SIZE / UNIT);
    check(&cluster, &all, 1);
}
