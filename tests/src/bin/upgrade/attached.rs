//! An upgrade while the NVMe driver of Linux has a volume, and mounts of both releases share a file system.

use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use xsan_tests::cluster::node::{NodeOptions, binary_directory};
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::guests::host::Host;
use xsan_tests::load::files::{FileCrowd, Mount};
use xsan_tests::load::nvme::{Controller, Identity, gateway, status, status_of};
use xsan_tests::support::wait::{Look, until};

use crate::{DOWNGRADED, NODES, Release, SEED, Upgrade};

const NQN: &str = "nqn.2014-08.org.nvmexpress:uuid:00000000-0000-4000-8000-000000000007";
const FILE_SYSTEM: &str = "home";
const ROUNDS_PER_STEP: u64 = 5;

/// The fields are dropped in this order, so the mounts end before their nodes.
struct Attached {
    crowds: Vec<FileCrowd>,
    mounts: Vec<Mount>,
    host: Host,
    upgrade: Upgrade,
}

/// Before `finish`, a loss fails the flushes of a host until it has started again.
fn lose_writes(options: NodeOptions) -> Result<()> {
    let mut cluster = Cluster::start_with(NODES, options)?;
    cluster.create_volume("disk", "4MiB", NODES)?;
    let host = Identity::add(&cluster, "web")?;
    let id = host.export(&cluster, "disk")?;
    Controller::active(gateway(&cluster, 0), &host)?.io.write(id, 0, &[1; 4096])?;
    cluster.kill_all()?;
    for index in 0..NODES {
        cluster.use_programs(index, binary_directory());
        cluster.node_mut(index).start_after_boot()?;
    }
    cluster.wait_healthy(RESYNC_DEADLINE)?;
    for (reconnects, expected) in [(true, status::WRITE_FAULT), (false, 0)] {
        until("the end of all paths", RESYNC_DEADLINE, || {
            let shown = cluster.cli_json(&["nvme", "host", "show", "web"])?;
            Ok(if shown["active"].is_string() { Look::NotYet(shown.to_string()) } else { Look::Done(()) })
        })?;
        let mut path = Controller::active(gateway(&cluster, 0), &Identity { reconnects, ..host.clone() })?;
        let found = status_of(path.io.read(id, 0, 4096).and_then(|_| path.io.flush(id)));
        ensure!(found == Some(expected), "a flush has the status {found:?} in place of {expected:?}");
    }
    cluster.stop()
}

pub fn run(old: PathBuf, started: Instant) -> Result<()> {
    let options = NodeOptions { programs: Some(old.clone()), ..NodeOptions::default() };
    lose_writes(options.clone())?;
    let upgrade = Upgrade::start(old, Cluster::start_switched(NODES, options, SEED)?, started)?;
    let mut attached = Attached::start(upgrade)?;
    attached.restart(0, Release::New)?;
    attached.mount(0, Release::New)?;
    attached.restart(DOWNGRADED, Release::New)?;
    attached.restart(DOWNGRADED, Release::Old)?;
    (DOWNGRADED..NODES).try_for_each(|index| attached.restart(index, Release::New))?;
    attached.upgrade.cluster.run("cluster upgrade finish --stay-open")?;
    attached.upgrade.say("the upgrade is finished");
    // These paths of the host are the first that the cluster records.
    (0..NODES).try_for_each(|index| attached.restart(index, Release::New))?;
    attached.verify()
}

impl Attached {
    fn start(upgrade: Upgrade) -> Result<Self> {
        let cluster = &upgrade.cluster;
        cluster.create_volume("disk", "48MiB", NODES)?;
        cluster.run(&format!("fs create {FILE_SYSTEM}"))?;
        let added = cluster.cli_json(&["nvme", "host", "add", "web", "--nqn", NQN])?;
        cluster.run("nvme export disk --host web")?;
        let mut host = Host::start(cluster)?;
        host.run(&format!("{} -I {}", added["command"].as_str().context("no command")?, &NQN[32..]))?;
        host.begin_load()?;
        let mounts = vec![Mount::start_from(&upgrade.old, cluster, 0, FILE_SYSTEM)?];
        let mut attached = Self { crowds: Vec::new(), mounts, host, upgrade };
        attached.mount(DOWNGRADED, Release::Old)?;
        attached.upgrade.say("Linux verifies ext4 through NVMe; two mounts verify each other's files");
        Ok(attached)
    }

    /// Adds a mount. Its clients and those of the previous mount verify each other's changes.
    fn mount(&mut self, index: usize, release: Release) -> Result<()> {
        let mount =
            Mount::start_from(self.upgrade.programs(release), &self.upgrade.cluster, index, FILE_SYSTEM)?;
        let (previous, name) = (self.mounts.last().expect("there is a mount"), self.crowds.len().to_string());
        fs::create_dir(mount.path(&name))?;
        self.crowds.push(FileCrowd::start(&[&mount.path(&name), &previous.path(&name)], 2)?);
        self.mounts.push(mount);
        Ok(())
    }

    /// As an operator should, it lets the host regain all paths before the next node stops.
    fn restart(&mut self, index: usize, release: Release) -> Result<()> {
        self.upgrade.restart(index, release)?;
        self.host.wait("[ \"$(cat /sys/class/nvme/*/state | xargs)\" = 'live live live' ]")?;
        self.host.wait_for_writes()?;
        self.crowds.iter().try_for_each(|crowd| crowd.wait_rounds(ROUNDS_PER_STEP))
    }

    fn verify(mut self) -> Result<()> {
        let longest = self.host.end_load()?;
        self.upgrade.say(format!("fio and e2fsck find no error; the longest request took {longest:.1} s"));
        for crowd in self.crowds.drain(..) {
            let (longest, rounds) = (crowd.take_stall().as_secs_f64(), crowd.finish()?);
            self.upgrade.say(format!(
                "two mounts have verified {rounds} files; the longest call took {longest:.1} s"
            ));
        }
        let Self { mounts, host, upgrade, .. } = self;
        upgrade.cluster.wait_healthy(RESYNC_DEADLINE)?;
        let findings = upgrade.health_codes()?;
        ensure!(
            findings == ["CLUSTER_OPEN", "DEFAULTS_OUTDATED"],
            "health reports findings after the upgrade: {findings:?}"
        );
        upgrade.cluster.debug(&["fs-check", FILE_SYSTEM])?.succeeded()?;
        drop((mounts, host));
        upgrade.verify()
    }
}
