//! Upgrades a cluster of an earlier release to this one, node by node, under load.
//!
//! Started by `tools/upgrade`, which builds both releases.
//! One node returns to the earlier release for a while.
//! At the end the cluster is secured and its authority is replaced, each with a kill in the middle.
//! A second cluster has 33 stores, so that a pool from before 0.4.0 gets more groups after the upgrade.
//! With `--sites`, it runs a mirror with a site of the earlier release at either end.
//! With `--attached`, an NVMe host and mounts stay attached.
//! Clients write, read and flush through all gateways, and verify every answer.
//! Any error, lost write or unexpected refusal ends the run.

mod attached;
mod sites;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use serde_json::Value;
use xsan_protocol::error::Code;
use xsan_tests::cluster::node::{Node, NodeOptions, binary_directory};
use xsan_tests::cluster::released;
use xsan_tests::cluster::secure::Change;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::load::writer::{Pages, Work, Writer};

const VOLUME: &str = "vm-storage-001";
const SEED: u64 = 1;
const WRITER_PAGES: u64 = 8192;
const FLUSH_INTERVAL: u64 = 200;
const READ_PERCENT: u64 = 30;
/// Number of answers that each client must receive before and after each step.
const OPERATIONS_PER_STEP: u64 = 500;
const NODES: usize = 3;
/// Index of the node that returns to the earlier release before the upgrade is finished.
const DOWNGRADED: usize = 1;

/// Upgrades a cluster of an earlier release to this one, under a verifying load.
#[derive(Parser)]
#[command(name = "xsan-upgrade")]
struct Arguments {
    /// Directory with the programs of the earlier release
    #[arg(long)]
    from: PathBuf,
    /// Only record a data directory of that release into this file, for tests of later releases
    #[arg(long, value_name = "FILE")]
    record: Option<PathBuf>,
    /// Only run the mirrors between both releases (needs root, and 0.4.0 or later)
    #[arg(long, conflicts_with = "record")]
    sites: bool,
    /// Only upgrade a cluster with an NVMe host and mounts (needs root, a guest, and 0.4.0 or later)
    #[arg(long, conflicts_with_all = ["record", "sites"])]
    attached: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let started = Instant::now();
    let result = match arguments.record {
        Some(archive) => released::record(arguments.from, &archive),
        None if arguments.sites => (0..2).try_for_each(|site| sites::mirror(&arguments.from, site)),
        None if arguments.attached => attached::run(arguments.from, started),
        None => {
            let start = |options| {
                let options = NodeOptions { programs: Some(arguments.from.clone()), ..options };
                Upgrade::start(arguments.from.clone(), Cluster::start_with(NODES, options)?, started)
            };
            let large = NodeOptions { stores: 11, ..NodeOptions::small() };
            start(NodeOptions::default()).and_then(Upgrade::run).and_then(|()| start(large)?.grow())
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("\nthe upgrade failed after {:.1} s: {error:#}", started.elapsed().as_secs_f64());
            ExitCode::FAILURE
        }
    }
}

struct Upgrade {
    old: PathBuf,
    new: PathBuf,
    started: Instant,
    cluster: Cluster,
    writers: Vec<Writer>,
    /// Steps of the upgrade, with the longest wait of any client during each.
    stalls: Vec<(String, Duration)>,
}

impl Upgrade {
    /// Starts a client at each gateway of a cluster of the earlier release.
    fn start(old: PathBuf, cluster: Cluster, started: Instant) -> Result<Self> {
        cluster.create_volume(VOLUME, "1GiB", NODES)?;
        let gateways: Vec<_> = cluster.nodes().iter().map(Node::socket).collect();
        let writer = |index: usize| {
            let mut gateways = gateways.clone();
            gateways.rotate_left(index);
            let first = index as u64 * WRITER_PAGES;
            let work = Work::new(gateways, VOLUME, first..first + WRITER_PAGES, SEED);
            let all = Pages { first: 0, step: 1, count: NODES as u64 * WRITER_PAGES };
            let read_pages = vec![work.pages, all];
            Writer::start(Work {
                flush_interval: FLUSH_INTERVAL,
                read_percent: READ_PERCENT,
                read_pages,
                ..work
            })
        };
        let writers = (0..NODES).map(writer).collect::<Result<_>>()?;
        let upgrade = Self { old, new: binary_directory(), started, cluster, writers, stalls: Vec::new() };
        upgrade.say("three nodes of the earlier release serve; a client writes and reads through each");
        Ok(upgrade)
    }

    fn say(&self, line: impl AsRef<str>) {
        println!("{:6.1} s  {}", self.started.elapsed().as_secs_f64(), line.as_ref());
    }

    fn programs(&self, release: Release) -> &Path {
        if release == Release::Old { &self.old } else { &self.new }
    }

    fn run(mut self) -> Result<()> {
        self.restart(0, Release::New)?;
        self.restart(DOWNGRADED, Release::New)?;
        self.restart(DOWNGRADED, Release::Old)?;
        let refused = self.cluster.cli(&["cluster", "upgrade", "finish"])?;
        refused.refused_with(&[Code::UpgradeUnfinished], &["node-002", "node-003"])?;
        self.say("the upgrade cannot be finished yet: two nodes run the earlier release");
        self.restart(DOWNGRADED, Release::New)?;
        self.restart(2, Release::New)?;
        ensure!(
            self.health_codes()?.iter().any(|code| code == "UPGRADE_UNFINISHED"),
            "health does not report the unfinished upgrade"
        );
        self.cluster.cli(&["cluster", "upgrade", "finish", "--stay-open"])?.succeeded()?;
        let status = self.cluster.cli_json(&["cluster", "upgrade", "status"])?;
        let (level, next) = (&status["feature_level"], &status["feature_level_next"]);
        ensure!(level == next && *level != 1, "the upgrade is not finished: {status}");
        // The volume keeps the access `any` until the next step makes it shared.
        self.cluster.wait_finding("DEFAULTS_OUTDATED", VOLUME, true)?;
        self.use_new_features()?;
        let findings = self.health_codes()?;
        ensure!(findings == ["CLUSTER_OPEN"], "health reports findings after the upgrade: {findings:?}");
        self.say(format!("the upgrade is finished: feature level {level}"));
        self.earlier_release_is_refused(2)?;
        self.restart(0, Release::New)?;
        self.interrupt(Change::Secure, 1)?;
        self.interrupt(Change::Rotate, 2)?;
        self.verify()
    }

    /// Upgrades all nodes, and kills one while the volume moves to more groups.
    fn grow(mut self) -> Result<()> {
        (0..NODES).try_for_each(|index| self.restart(index, Release::New))?;
        let before = self.cluster.control().map()?;
        self.cluster.run("cluster upgrade finish --stay-open")?;
        // Since 0.5.0, the volume may have a home, whose pool does not grow.
        if let Some(pool) = before.pools.iter().find(|pool| pool.group_count == 1024 || pool.home != 0) {
            self.wait_operations()?;
            self.say(format!(
                "the earlier release has given the pool its {} groups already",
                pool.group_count
            ));
            return self.verify();
        }
        self.cluster.wait_finding("GROUP_COUNT_CHANGE", "needs 1024 groups in place of 256", true)?;
        self.writers.iter().for_each(Writer::reset_stall);
        self.cluster.run("cluster set group-count-delay 1s")?;
        self.cluster.wait_first_move()?;
        self.cluster.kill_data(1)?;
        self.cluster.wait_group_count(1024, RESYNC_DEADLINE)?;
        self.cluster.wait_healthy(RESYNC_DEADLINE)?;
        self.wait_operations()?;
        self.say("the volume has moved from 256 groups to 1024, while a data process was killed");
        let stall = self.writers.iter().map(Writer::stall).max().unwrap_or_default();
        self.stalls.push(("the pool grows, and a data process is killed".to_owned(), stall));
        self.verify()
    }

    fn interrupt(&mut self, change: Change, victim: usize) -> Result<()> {
        self.writers.iter().for_each(Writer::reset_stall);
        let first = if self.cluster.interrupt(change, victim)? { "fails" } else { "succeeds" };
        self.wait_operations()?;
        let stall = self.writers.iter().map(Writer::stall).max().unwrap_or_default();
        let what = format!("a node is killed during {}", change.arguments()[..2].join(" "));
        self.say(format!("{what}; the command {first}, and its repetition succeeds"));
        self.stalls.push((what, stall));
        Ok(())
    }

    /// Uses what the new feature level adds, while the clients go on.
    fn use_new_features(&self) -> Result<()> {
        let snapshot = format!("{VOLUME}@upgraded");
        let commands: [&[&str]; 6] = [
            // Three clients write to the volume.
            &["volume", "set", VOLUME, "--access", "shared"],
            &["snapshot", "create", &snapshot],
            &["policy", "create", "gold", "--replica-count", "3", "--iops-max", "1000000"],
            &["volume", "set", VOLUME, "--policy", "gold"],
            &["volume", "clone", &snapshot, "copy"],
            &["volume", "diff", VOLUME, "--from", "upgraded"],
        ];
        for command in commands {
            self.cluster.cli(command)?.succeeded()?;
        }
        self.wait_operations()?;
        self.say("the clients go on with a snapshot, a clone and another policy");
        Ok(())
    }

    /// Codes of all findings of `xsan-cli health`.
    fn health_codes(&self) -> Result<Vec<String>> {
        let found = self.cluster.cli(&["--json", "health"])?;
        let found: Value = serde_json::from_str(&found.stdout).context("the output of health is not JSON")?;
        let findings = found.as_array().context("the output of health is not a list")?;
        Ok(findings.iter().filter_map(|finding| finding["code"].as_str().map(str::to_owned)).collect())
    }

    /// Restarts a node with the programs of `release`, as the operations manual describes it.
    fn restart(&mut self, index: usize, release: Release) -> Result<()> {
        let name = self.cluster.node(index).name.clone();
        self.wait_operations()?;
        self.cluster.wait_healthy(RESYNC_DEADLINE)?;
        self.writers.iter().for_each(Writer::reset_stall);
        self.cluster.cli(&["node", "maintenance", &name, "on"])?.succeeded()?;
        self.cluster.wait_status("the node to lead nothing", SETTLE_DEADLINE, |status| {
            let named = |node: &&xsan_protocol::proto::NodeStatus| {
                node.node.as_ref().is_some_and(|node| node.name == name)
            };
            status.nodes.iter().find(named).is_some_and(|node| node.primary_groups == 0)
        })?;
        self.cluster.stop_node(index)?;
        self.cluster.use_programs(index, self.programs(release).to_owned());
        self.cluster.restart(index)?;
        self.cluster.cli(&["node", "maintenance", &name, "off"])?.succeeded()?;
        self.cluster.wait_healthy(RESYNC_DEADLINE)?;
        self.wait_operations()?;
        let stall = self.writers.iter().map(Writer::stall).max().unwrap_or_default();
        let what = format!("{name} restarts with the {} release", release.name());
        self.say(format!("{what}; the longest wait of a client was {} ms", stall.as_millis()));
        self.stalls.push((what, stall));
        Ok(())
    }

    fn wait_operations(&self) -> Result<()> {
        self.writers
            .iter()
            .try_for_each(|writer| writer.wait_operations(OPERATIONS_PER_STEP, SETTLE_DEADLINE))
    }

    /// After the upgrade the earlier release must refuse the node's data and leave it unchanged.
    fn earlier_release_is_refused(&mut self, index: usize) -> Result<()> {
        self.cluster.stop_node(index)?;
        self.cluster.use_programs(index, self.old.clone());
        let error = self.cluster.restart(index).err().context("the earlier release started on newer data")?;
        let message = format!("{error:#}");
        // 0.1.0 cannot read the stores. Later releases can, but do not know the feature level.
        let codes = [Code::FormatUnsupported, Code::ReleaseTooOld];
        ensure!(
            codes.iter().any(|code| message.contains(&format!("error {} ", code.number()))),
            "it failed for another reason: {message}"
        );
        self.cluster.use_programs(index, self.new.clone());
        self.cluster.stop_node(index).ok();
        self.cluster.restart(index)?;
        self.cluster.wait_healthy(RESYNC_DEADLINE)?;
        self.say("the earlier release refuses the node's data now; the new one opens it");
        Ok(())
    }

    fn verify(self) -> Result<()> {
        let Self { cluster, writers, stalls, .. } = self;
        let (mut operations, mut bytes) = (0, 0);
        for writer in writers {
            let report = writer.stop()?;
            operations += report.operations;
            bytes += report.verify(&mut cluster.connect(0, VOLUME)?, SEED)?;
        }
        cluster.stop()?;
        println!("\nnothing was lost");
        println!("  operations answered and verified   {operations}");
        println!("  bytes read back at the end         {} MiB", bytes >> 20);
        println!("  longest wait of a client while");
        for (what, stall) in stalls {
            println!("    {what:44} {:5} ms", stall.as_millis());
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Release {
    Old,
    New,
}

impl Release {
    const fn name(self) -> &'static str {
        match self {
            Self::Old => "earlier",
            Self::New => "new",
        }
    }
}
