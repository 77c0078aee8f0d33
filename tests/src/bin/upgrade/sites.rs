//! A mirror between this release and an earlier one. It fails over both ways, and then the earlier site is upgraded.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use xsan_tests::cluster::node::{NodeOptions, binary_directory};
use xsan_tests::cluster::sites::{NAMES, Sites};
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};

const SIZE: usize = 4 << 20;

struct Pair {
    sites: Sites,
    /// The names and the content of the volumes.
    volumes: Vec<(String, Vec<u8>)>,
    /// Its number is the content of the file and of the object.
    round: u64,
}

/// Site 0 creates the mirror. The site `earlier` runs the programs in `from`.
pub fn mirror(from: &Path, earlier: usize) -> Result<()> {
    let options = [0, 1].map(|site| NodeOptions {
        programs: (site == earlier).then(|| from.to_owned()),
        ..NodeOptions::one_shard()
    });
    let sites = Sites::start_with([1, 1], options, Duration::from_millis(2), 30 << 20)?;
    let mut pair = Pair { sites, volumes: Vec::new(), round: 0 };
    let result = pair.run(earlier);
    if result.is_err() {
        pair.sites.clusters.iter_mut().for_each(Cluster::keep_logs);
    }
    result.map(|()| println!("a mirror with the earlier release at {} has kept all data", NAMES[earlier]))
}

impl Pair {
    fn run(&mut self, earlier: usize) -> Result<()> {
        let a = &self.sites.clusters[0];
        for line in ["volume create --name gold --size 4MiB", "fs create home", "bucket create photos"] {
            a.run(line)?;
        }
        self.volumes.push(("gold".to_owned(), a.fill(0, "gold", SIZE, 1)?));
        a.run("mirror create all gold home: --store default --to site-b --every 1h")?;
        if earlier == 1 {
            a.run("mirror add all --prefix clone-")?;
        }
        self.change(0)?;
        self.sites.sync(0, "all")?;
        for site in [1, 0] {
            self.change(1 - site)?;
            self.promote(site, "")?;
        }
        self.sites.cut();
        self.sites.clusters[0].fill(0, "gold", SIZE, 99)?;
        self.promote(1, " --force --yes")?;

        let cluster = &mut self.sites.clusters[earlier];
        cluster.stop_node(0)?;
        cluster.use_programs(0, binary_directory());
        cluster.restart(0)?;
        cluster.wait_healthy(RESYNC_DEADLINE)?;
        self.change(1)?;
        self.promote(0, "")?;
        self.sites.clusters[earlier].run("cluster upgrade finish")?;
        self.change(0)?;
        self.promote(1, "")
    }

    /// Adds a clone, and changes all members.
    fn change(&mut self, primary: usize) -> Result<()> {
        self.round += 1;
        let (cluster, round) = (&self.sites.clusters[primary], self.round);
        cluster.run_in_the_end(&format!("snapshot create gold@{round}"))?;
        cluster.run(&format!("volume clone gold@{round} clone-{round}"))?;
        cluster.run(&format!("mirror add all clone-{round}"))?;
        self.volumes.push((format!("clone-{round}"), self.volumes[0].1.clone()));
        for (seed, (name, content)) in (100 * round..).zip(&mut self.volumes) {
            let length = 4096 * (1 + seed as usize % 7);
            content[..length].copy_from_slice(&cluster.fill(0, name, length, seed)?);
        }
        let local = cluster.directory().join("local");
        fs::write(&local, round.to_string())?;
        cluster.run_in_the_end(&format!("file put {} home:/{round}", local.display()))?;
        cluster.run_in_the_end(&format!("object put photos/{round} {}", local.display())).map(drop)
    }

    /// Promotes a site, compares its content, and waits until the other one follows it.
    fn promote(&self, site: usize, options: &str) -> Result<()> {
        let (cluster, other, round) =
            (&self.sites.clusters[site], &self.sites.clusters[1 - site], self.round);
        cluster.run_in_the_end(&format!("mirror promote all{options}"))?;
        for (name, content) in &self.volumes {
            self.sites.take_over_if_refused(site, name)?;
            ensure!(cluster.content(0, name, SIZE)? == *content, "{name} differs at {}", NAMES[site]);
        }
        for start in ["file get home:", "object get photos"] {
            let fetched = cluster.directory().join("fetched");
            cluster.run_in_the_end(&format!("{start}/{round} {}", fetched.display()))?;
            ensure!(fs::read_to_string(&fetched)? == round.to_string(), "{start}/{round} differs");
            fs::remove_file(fetched)?;
        }
        if !options.is_empty() {
            self.sites.link();
            other.run_in_the_end("mirror rejoin all")?;
        }
        self.sites.sync(site, "all")?;
        other.run_in_the_end("mirror verify all").map(drop)
    }
}
