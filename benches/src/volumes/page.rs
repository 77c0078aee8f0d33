//! Measures the time until each view of the page is drawn, in a large cluster.
//!
//! The volumes are real, so the node's own time counts. `page.js` makes up the further nodes in the browser.

use anyhow::{Context, Result};
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::{NodeOptions, Security};
use xsan_tests::support::browser::Browser;

use super::many;

const ROUNDS: usize = 5;
/// The address of each view, and an element that it has only with its data.
const VIEWS: [(&str, &str); 17] = [
    ("nodes", "[aria-label=Nodes]"),
    ("overview", ".verdict"),
    ("node/node-001", "[aria-label=Disks]"),
    ("volumes", "table"),
    ("volume/vm-0", ".tree"),
    ("buckets", "table"),
    ("bucket/photos", "table"),
    ("files", "table"),
    ("fs/home", "section"),
    ("policies", "table"),
    ("nvme", "section"),
    ("backups", "section"),
    ("mirrors", "section"),
    ("access", "[aria-label=Quotas]"),
    ("tasks", "section"),
    ("events", ".timeline"),
    ("audit", "table"),
];

pub fn run(volumes: usize) -> Result<()> {
    let cluster =
        Cluster::start_with(3, NodeOptions { security: Security::Secure, ..NodeOptions::default() })?;
    many::create(&cluster, 0..volumes)?;
    many::take_snapshots(&cluster, 100)?;
    for line in [
        "volume clone vm-0@0 copy",
        "bucket create photos",
        "object put photos/one /etc/os-release",
        "fs create home",
        "quota set other- --used 1TiB",
    ] {
        cluster.run(line)?;
    }
    let browser = Browser::start(cluster.directory())?;
    browser.open(cluster.cli_json(&["page"])?["links"][0].as_str().context("no node serves the page")?)?;
    browser.value(&format!("eval({})", serde_json::json!(include_str!("page.js"))))?;
    browser.wait_text("main", "of 200")?;
    let mut times = VIEWS.map(|_| Vec::new());
    for _ in 0..ROUNDS {
        for ((view, selector), own) in VIEWS.iter().zip(&mut times) {
            let ms = browser.value(&format!("timeView('{view}', '{selector}')")).context(*view)?;
            own.push(ms.as_u64().context("the browser has returned no time")?);
        }
    }
    println!("{:<16}{:>12}{:>12}", "view", "median, ms", "most, ms");
    for ((view, _), mut own) in VIEWS.into_iter().zip(times) {
        own.sort_unstable();
        println!("{view:<16}{:>12}{:>12}", own[ROUNDS / 2], own[ROUNDS - 1]);
    }
    drop(browser);
    cluster.stop()
}
