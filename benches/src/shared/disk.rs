//! A volume of XSAN or an image of Ceph, as fio uses it.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use xsan_tests::cluster::Cluster;
use xsan_tests::load::fio::{Job, Outcome, Target};

use crate::shared::nodes::fio_report;

/// Pattern, size of a request, and depth.
pub type Load = (&'static str, &'static str, u32);

/// One pass over `size` bytes. Each job has other random offsets.
pub fn job((pattern, block_size, depth): Load, uri: &str, size: u64) -> Job<'_> {
    let seed = u64::from(xsan_common::host::random::number() as u32);
    Job { pattern, block_size, depth, ..Job::plain(uri, size, seed) }
}

/// The target of loads.
pub struct Disk {
    pub name: &'static str,
    pub size: u64,
    /// Options that choose fio's engine and its storage.
    pub engine: Vec<String>,
    pub environment: Vec<(&'static str, PathBuf)>,
    pub report: PathBuf,
}

impl Disk {
    /// Creates a volume with three replicas, and a policy of the same name with further options.
    pub fn create(cluster: &Cluster, name: &'static str, size: u64, options: &str) -> Result<Self> {
        cluster.run(format!("policy create {name} --replica-count 3 {options}").trim_end())?;
        cluster.run(&format!("volume create --name {name} --size {size} --policy {name}"))?;
        cluster.connect(0, name)?;
        let engine = vec!["--ioengine=nbd".to_owned(), format!("--uri={}", cluster.uri(0, name))];
        Ok(Self { name, size, engine, environment: Vec::new(), report: fio_report(cluster) })
    }

    /// Without `seconds`, the load passes over the disk once. `options` override all others.
    pub fn run(&self, load: Load, seconds: Option<u64>, options: &[&str]) -> Result<Outcome> {
        let (target, runtime) = (Target::Engine(&self.engine), seconds.map(Duration::from_secs));
        let job = Job { target, runtime, ..job(load, "", self.size) };
        job.run_in(&self.environment, &[&["--lat_percentiles=1"], options].concat(), &self.report)
    }

    /// Writes data that does not shrink.
    pub fn fill(&self, offset: u64, size: u64) -> Result<()> {
        let options = ["--refill_buffers", &format!("--offset={offset}"), &format!("--size={size}")];
        self.run(("write", "1m", 4), None, &options).map(drop)
    }
}
