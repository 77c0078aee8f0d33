//! Scrubs find and repair damaged pages that no client reads, and `health`, events and counters report them.

use std::fs::File;
use std::time::{Duration, Instant};

use serde_json::Value;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::faults::rot::{find_pages, overwrite, wait_destaged};
use xsan_tests::load::nbd::Client;
use xsan_tests::load::stamp::{PAGE_SIZE, Stamp};
use xsan_tests::support::random::Random;
use xsan_tests::support::wait::{Look, until};

/// Number of pages. Each lies in its own block, so their groups have different primaries.
const PAGE_COUNT: u64 = 48;
const PAGES_APART: u64 = 1024;
const SEED: u64 = 33;
/// Duration of each measurement of write latency.
const WRITES_DURATION: Duration = Duration::from_secs(3);
/// Size of the written part of the volume in MiB.
const MEBIBYTES: u64 = 128;
/// Scrub rate. At this rate a shard needs 31 ms for one read of a scrub and 1 s for a whole block.
const RATE: &str = "4MiB";
/// Allowed delay of a write beyond twice its usual latency.
/// A write may wait for one read of the scrub, but not for the scrub of a whole group.
/// On a busy host with two cores p99 was 280 ms before the scrub and 310 ms during it.
const SLACK: Duration = Duration::from_millis(250);
/// Bytes that the scrub must read despite the load: a sixth of the set rate on three nodes.
/// Measured: 30 MiB of 36 MiB, and 15 MiB on a busy host.
const SCRUBBED_BYTES_MIN: u64 = 6 << 20;

fn offset(page: u64) -> u64 {
    page * PAGES_APART * PAGE_SIZE as u64
}

fn content(page: u64) -> Vec<u8> {
    Stamp { page, generation: 1, seed: SEED }.to_page()
}

fn status(cluster: &Cluster) -> Value {
    cluster.cli_json(&["scrub", "status"]).unwrap()
}

fn was_scrubbed(group: &Value) -> bool {
    !group["last_light"].is_null() || !group["last_deep"].is_null()
}

/// Scrubs all groups and returns the final status.
fn scrub(cluster: &Cluster, deep: bool) -> Value {
    let mut command = vec!["scrub", "start"];
    command.extend(deep.then_some("--deep"));
    let before = status(cluster);
    assert_eq!(cluster.cli_json(&command).unwrap()["groups"], 256);
    // A deep scrub also counts as a light one.
    let last = |status: &Value, group: usize| status["groups"][group]["light_unix_ms"].as_u64();
    until("the scrub to end", RESYNC_DEADLINE, || {
        let now = status(cluster);
        let left = (0..256).filter(|group| last(&now, *group) == last(&before, *group)).count();
        let done = left == 0 && now["wished"] == 0;
        Ok(if done { Look::Done(now) } else { Look::NotYet(format!("{left} groups are left")) })
    })
    .unwrap()
}

fn codes(cluster: &Cluster) -> Vec<String> {
    let answer = cluster.cli(&["--json", "health"]).unwrap();
    let findings: Value = serde_json::from_str(&answer.stdout).unwrap();
    findings.as_array().unwrap().iter().map(|finding| finding["code"].as_str().unwrap().to_owned()).collect()
}

fn events(cluster: &Cluster) -> Vec<String> {
    let events = cluster.cli_json(&["events"]).unwrap();
    let events = events["events"].as_array().unwrap();
    events.iter().map(|event| event["event"].as_str().unwrap().to_owned()).collect()
}

fn counter(cluster: &Cluster, name: &str) -> u64 {
    cluster.control().counter(name).unwrap()
}

#[test]
fn a_deep_scrub_repairs_and_reports_damage_on_two_nodes() {
    let cluster = Cluster::start(3).unwrap();
    cluster.create_volume("rot", "256MiB", 3).unwrap();
    let mut client = cluster.connect(0, "rot").unwrap();
    for page in 0..PAGE_COUNT {
        client.write(offset(page), &content(page)).unwrap();
    }
    client.flush().unwrap();
    wait_destaged(&cluster, "rot", PAGE_COUNT).unwrap();
    let clean = scrub(&cluster, true);
    for field in ["damaged_pages", "lost_pages", "differences", "rebuilt_replicas"] {
        assert_eq!(clean["found"][field], 0, "{clean}");
    }
    assert!(codes(&cluster).iter().all(|code| !code.starts_with("SCRUB")));

    // Twelve pages are damaged on each of two nodes, on primaries and on other members.
    // No page is damaged on both nodes.
    let mut random = Random::new(SEED);
    let damaged: Vec<(usize, u64)> = (0..24).map(|page| (1 + (page % 2) as usize, page)).collect();
    for (node, page) in &damaged {
        let (device, wanted) = (cluster.node(*node).device_file(), content(*page));
        let hits = overwrite(&device, |found| found == wanted, &mut random).unwrap();
        assert!(hits > 0, "page {page} is not on node {node}");
    }
    // A light scrub reads no data, so it finds no damage.
    assert_eq!(scrub(&cluster, false)["found"]["damaged_pages"], 0);
    let found = scrub(&cluster, true);
    assert_eq!(found["found"]["damaged_pages"], 24, "{found}");
    assert_eq!((&found["found"]["mended_pages"], &found["found"]["lost_pages"]), (&24.into(), &0.into()));
    assert_eq!(found["found"]["differences"], 0);
    for (node, page) in &damaged {
        let wanted = content(*page);
        until("the page to be repaired on the device", SETTLE_DEADLINE, || {
            let file = File::open(cluster.node(*node).device_file())?;
            let back = !find_pages(&file, |found| found == wanted).unwrap().is_empty();
            Ok(if back { Look::Done(()) } else { Look::NotYet(format!("page {page} of node {node}")) })
        })
        .unwrap();
    }
    assert_eq!(counter(&cluster, "scrub_damaged_pages"), 24);
    let found = codes(&cluster);
    for code in ["SCRUB_REPAIRED", "CHECKSUM_ERRORS"] {
        assert!(found.iter().any(|other| other == code), "{code} is not in {found:?}");
    }
    assert!(!found.iter().any(|code| code == "SCRUB_ERRORS"));
    let kinds = events(&cluster);
    for kind in ["scrub-started", "scrub-repaired", "scrub-ended"] {
        assert!(kinds.iter().any(|found| found == kind), "{kind} is not in {kinds:?}");
    }
    let again = scrub(&cluster, true);
    assert_eq!(again["found"]["damaged_pages"], 0, "{again}");
    for gateway in 0..3 {
        let mut client = cluster.connect(gateway, "rot").unwrap();
        for page in 0..PAGE_COUNT {
            let mut bytes = vec![0; PAGE_SIZE];
            client.read(offset(page), &mut bytes).unwrap();
            assert_eq!(
                Stamp::generation_of(&bytes, page, SEED),
                Ok(1),
                "page {page} through gateway {gateway}"
            );
        }
    }
}

/// Median and 99th percentile of the latency of small writes to random written pages.
fn latencies(client: &mut Client, random: &mut Random) -> (Duration, Duration) {
    let page = vec![7; PAGE_SIZE];
    let page_count = (MEBIBYTES << 20) / PAGE_SIZE as u64;
    let (started, mut taken) = (Instant::now(), Vec::new());
    while started.elapsed() < WRITES_DURATION {
        let begun = Instant::now();
        client.write(random.within(0..page_count) * PAGE_SIZE as u64, &page).unwrap();
        taken.push(begun.elapsed());
    }
    taken.sort_unstable();
    (taken[taken.len() / 2], taken[taken.len() * 99 / 100])
}

mod timed {
    use super::*;

    #[test]
    fn scrubs_run_beside_writes_stop_on_request_and_start_regularly() {
        let mut cluster = Cluster::start(3).unwrap();
        cluster.create_volume("vm", "256MiB", 3).unwrap();
        let mut client = cluster.connect(0, "vm").unwrap();
        let chunk = vec![1; 1 << 20];
        for index in 0..MEBIBYTES {
            client.write(index << 20, &chunk).unwrap();
        }
        client.flush().unwrap();
        let mut random = Random::new(SEED);
        let quiet = latencies(&mut client, &mut random);

        cluster.cli(&["cluster", "set", "scrub-rate", RATE]).unwrap().succeeded().unwrap();
        cluster.cli(&["scrub", "start", "--deep"]).unwrap().succeeded().unwrap();
        until("the scrub to read", SETTLE_DEADLINE, || {
            let now = status(&cluster);
            let reads = now["bytes_per_second"].as_u64().unwrap() > 0;
            Ok(if reads { Look::Done(()) } else { Look::NotYet(now["wished"].to_string()) })
        })
        .unwrap();
        let before = counter(&cluster, "scrub_bytes");
        let busy = latencies(&mut client, &mut random);
        let scrubbed = counter(&cluster, "scrub_bytes") - before;
        println!(
            "4 KiB writes, p50 and p99: {quiet:?} before, {busy:?} beside a deep scrub of {scrubbed} bytes"
        );
        assert!(busy.1 < quiet.1 * 2 + SLACK, "writes wait for the scrub");
        assert!(scrubbed > SCRUBBED_BYTES_MIN, "the scrub waits for writes: it read {scrubbed} bytes");

        // Stop a slow scrub. Unfinished groups must not count as scrubbed.
        cluster.cli(&["cluster", "set", "scrub-rate", "64KiB"]).unwrap().succeeded().unwrap();
        cluster.cli(&["scrub", "start", "--deep"]).unwrap().succeeded().unwrap();
        assert!(status(&cluster)["wished"].as_u64().unwrap() > 0);
        cluster.cli(&["scrub", "stop"]).unwrap().succeeded().unwrap();
        until("all scrubs to stop", SETTLE_DEADLINE, || {
            let now = status(&cluster);
            let runs =
                now["groups"].as_array().unwrap().iter().filter(|group| !group["running"].is_null()).count();
            Ok(if runs == 0 && now["wished"] == 0 {
                Look::Done(())
            } else {
                Look::NotYet(format!("{runs} run"))
            })
        })
        .unwrap();

        // Regular scrubs must start by themselves. Their results must survive the death of every process.
        cluster.cli(&["cluster", "set", "scrub-rate", "50MiB"]).unwrap().succeeded().unwrap();
        cluster.cli(&["cluster", "set", "scrub-interval", "10s"]).unwrap().succeeded().unwrap();
        until("every group to be scrubbed by itself", RESYNC_DEADLINE, || {
            let now = status(&cluster);
            let left = now["groups"].as_array().unwrap().iter().filter(|group| !was_scrubbed(group)).count();
            Ok(if left == 0 { Look::Done(()) } else { Look::NotYet(format!("{left} groups are left")) })
        })
        .unwrap();
        cluster.cli(&["cluster", "set", "scrub-interval", "off"]).unwrap().succeeded().unwrap();
        let known = status(&cluster);
        assert_eq!(known["found"]["differences"], 0, "{known}");
        cluster.kill_all().unwrap();
        cluster.start_again(&[0, 1, 2]).unwrap();
        cluster.wait_healthy(SETTLE_DEADLINE).unwrap();
        // The asked node may not have applied the end of its Raft log yet.
        until("results and settings to be restored", SETTLE_DEADLINE, || {
            let now = status(&cluster);
            let known = now["groups"].as_array().unwrap().iter().all(was_scrubbed);
            let done = known && now["settings"]["scrub_interval_ms"] == 0;
            Ok(if done { Look::Done(()) } else { Look::NotYet(now["settings"].to_string()) })
        })
        .unwrap();
        let unknown = ["scrub", "start", "--volume", "vm-9"];
        cluster
            .cli(&unknown)
            .unwrap()
            .refused_with(&[xsan_protocol::error::Code::VolumeNotFound], &["vm-9"])
            .unwrap();
    }
}
