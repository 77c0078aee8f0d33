//! Two real sites with a mirror and backups, under a random subset of commands and faults.
//!
//! A model has the bytes that users have written. Each good copy is restored or promoted, and compared with it.
//! A command may be refused, and then the model stays. `xsan_fuzz::swarm` draws all commands, but has no data.
//!
//! - `users` has the commands at the primary, and `copies` those of backups and of the mirror.
//!
//! Source: Groce et al., "Swarm Testing", ISSTA '12.

mod copies;
mod users;

use std::collections::BTreeMap;
use std::fs;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use xsan_protocol::error::Code;
use xsan_protocol::proto::ServePoolRequest;

use crate::cluster::Cluster;
use crate::cluster::node::NodeOptions;
use crate::cluster::sites::Sites;
use crate::guests::pool::call;
use crate::support::random::Random;

/// The mirror selects these by patterns.
const PREFIXES: [&str; 2] = ["app-", "vms/"];
const PAGE: usize = 4096;
/// Refusals that end by themselves.
const PASSING: [Code; 2] = [Code::VolumeAttached, Code::Busy];

type Action = (&'static str, fn(&mut Swarm) -> Result<bool>);

#[derive(Clone, Default)]
struct Volume {
    bytes: Vec<u8>,
    /// Those that users have taken at each site, by their names behind the `@`.
    snapshots: [BTreeMap<String, Vec<u8>>; 2],
}

/// The content of the mirror's members.
#[derive(Clone, Default)]
struct Content {
    volumes: BTreeMap<String, Volume>,
    /// Files of `home` and objects of `photos`, by `home:/NAME` and `photos/NAME`.
    others: BTreeMap<String, Vec<u8>>,
}

/// How often each action was carried out, and how often it was refused or had no object.
pub type Tally = BTreeMap<&'static str, [u64; 2]>;

pub struct Swarm {
    sites: Sites,
    primary: usize,
    random: Random,
    content: Content,
    /// The content of the standby's newest point.
    sent: Content,
    /// The content of the volumes at each backup of each site, by the point's id.
    saved: [BTreeMap<String, Content>; 2],
    has_rotted: [bool; 2],
    names: u64,
}

/// Runs one seed on new sites.
pub fn run(seed: u64, action_count: usize, tally: &mut Tally) -> Result<()> {
    let mut swarm = Swarm::start(seed)?;
    let result = swarm.act(action_count, tally);
    if result.is_err() {
        swarm.sites.clusters.iter_mut().for_each(Cluster::keep_logs);
    }
    result.with_context(|| format!("seed {seed}"))
}

impl Swarm {
    fn start(seed: u64) -> Result<Self> {
        let sites = Sites::start([1, 1], NodeOptions::one_shard(), Duration::from_millis(2), 30 << 20)?;
        let a = &sites.clusters[0];
        a.run("volume create --name datastore --size 1GiB")?;
        let serve = ServePoolRequest { volume: "datastore".into(), pool: "vms".into() };
        call(a, async |mut client| client.serve_pool(serve).await)?;
        for line in ["fs create home", "bucket create photos", "volume create --name vms/first --size 1MiB"] {
            a.run(line)?;
        }
        a.run("mirror create all home: --store default --pool vms --prefix app- --to site-b --every 1h")?;
        for cluster in &sites.clusters {
            fs::create_dir(cluster.directory().join("backups"))?;
            cluster.run("policy create packed --replica-count 1 --compression lz4")?;
        }
        let volumes =
            [("vms/first".to_owned(), Volume { bytes: vec![0; 1 << 20], ..Volume::default() })].into();
        let content = Content { volumes, ..Content::default() };
        let (sent, saved, random) = (content.clone(), Default::default(), Random::new(seed));
        let mut swarm =
            Self { sites, primary: 0, random, content, sent, saved, has_rotted: [false; 2], names: 0 };
        swarm.sync()?;
        Ok(swarm)
    }

    fn act(&mut self, count: usize, tally: &mut Tally) -> Result<()> {
        let optional = users::OPTIONAL.iter().chain(copies::OPTIONAL);
        let mut actions = Vec::from_iter(optional.filter(|_| self.random.index(3) > 0));
        actions.extend(users::ALWAYS);
        let drawn = Vec::from_iter((0..count).map(|_| actions[self.random.index(actions.len())]));
        for (number, (name, action)) in drawn.into_iter().chain(copies::LAST).enumerate() {
            let is_done = action(self)
                .with_context(|| format!("action {number}, {name}, with primary {}", self.primary))?;
            tally.entry(name).or_default()[usize::from(!is_done)] += 1;
        }
        Ok(())
    }

    const fn here(&self) -> &Cluster {
        &self.sites.clusters[self.primary]
    }

    const fn standby(&self) -> &Cluster {
        &self.sites.clusters[1 - self.primary]
    }

    fn new_name(&mut self, start: &str) -> String {
        self.names += 1;
        format!("{start}{}", self.names)
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> Option<T> {
        all.get(self.random.index(all.len().max(1))).cloned()
    }

    fn pick_volume(&mut self) -> Option<String> {
        self.pick(&Vec::from_iter(self.content.volumes.keys().cloned()))
    }

    /// Compares the content of the primary with the model. It must have no other volume that the mirror selects.
    fn check_primary(&self) -> Result<()> {
        let listed = self.here().cli_json(&["volume", "list"])?;
        let names = listed.as_array().context("it is a list")?.iter().filter_map(|one| one["name"].as_str());
        let mut names =
            Vec::from_iter(names.filter(|name| PREFIXES.iter().any(|prefix| name.starts_with(prefix))));
        names.sort_unstable();
        ensure!(
            names.iter().eq(self.content.volumes.keys()),
            "it has {names:?}, not {:?}",
            self.content.volumes.keys()
        );
        for (name, volume) in &self.content.volumes {
            self.sites.take_over_if_refused(self.primary, name)?;
            compare(self.here(), name, &volume.bytes)?;
        }
        self.content.others.iter().try_for_each(|(name, bytes)| compare_other(self.here(), name, bytes))
    }
}

/// Runs a command. Returns whether it was accepted. A refusal must have a number.
fn attempt(cluster: &Cluster, line: &str) -> Result<bool> {
    for _ in 0..50 {
        let answer = cluster.cli(&Vec::from_iter(line.split(' ')))?;
        if answer.exit_code == Some(0) {
            return Ok(true);
        } else if answer.refused_with(&PASSING, &[]).is_err() {
            ensure!(
                answer.exit_code == Some(1)
                    && format!("{}{}", answer.stdout, answer.stderr).contains("error "),
                "{answer:?}"
            );
            break;
        }
        sleep(Duration::from_millis(200));
    }
    Ok(false)
}

fn compare(cluster: &Cluster, volume: &str, wanted: &[u8]) -> Result<()> {
    let size_bytes = cluster.connect(0, volume)?.size_bytes();
    ensure!(size_bytes == wanted.len() as u64, "{volume} has {size_bytes} bytes, not {}", wanted.len());
    let found = cluster.content(0, volume, wanted.len()).with_context(|| format!("reading {volume}"))?;
    let first = found.chunks(PAGE).zip(wanted.chunks(PAGE)).position(|(found, wanted)| found != wanted);
    ensure!(first.is_none(), "{volume} differs in page {first:?}");
    Ok(())
}

fn compare_other(cluster: &Cluster, name: &str, wanted: &[u8]) -> Result<()> {
    let path = cluster.directory().join("fetched");
    let noun = if name.contains(':') { "file" } else { "object" };
    cluster.run_in_the_end(&format!("{noun} get {name} {}", path.display()))?;
    ensure!(fs::read(&path)? == wanted, "{noun} {name} differs");
    Ok(fs::remove_file(path)?)
}
