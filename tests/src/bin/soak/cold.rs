//! The soak's volume with an erasure code. Its data cools and warms during the faults, and its snapshot changes.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use xsan_tests::cluster::Cluster;
use xsan_tests::load::churn::{Churn, Expected};

use crate::NODES;

const VOLUME: &str = "coded";
const COUNTERS: [&str; 5] =
    ["cooled_units", "warmed_units", "cold_reads", "decoded_units", "rebuilt_fragments"];
const FAULTS_PER_SNAPSHOT: usize = 4;

pub struct ColdLoad {
    churn: Churn,
    snapshot: Expected,
    faults: usize,
    /// The last values of `COUNTERS`, by node and index.
    seen: BTreeMap<(String, usize), u64>,
    /// Their growth. It lacks the counts of a killed process since the last sample.
    counts: [u64; COUNTERS.len()],
}

impl ColdLoad {
    pub fn start(cluster: &Cluster, seed: u64) -> Result<Self> {
        cluster.run("policy create coded --replica-count 3 --erasure 2+1 --cold-after 1s")?;
        cluster.run(&format!("volume create --name {VOLUME} --size 1GiB --policy coded"))?;
        let churn = Churn::start(cluster, VOLUME, seed)?;
        let snapshot = churn.snapshot(cluster, "after-0")?;
        cluster.wait_footprint(VOLUME, |footprint| footprint.cold_bytes > footprint.hot_bytes)?;
        let mut load = Self { churn, snapshot, faults: 0, seen: BTreeMap::new(), counts: Default::default() };
        load.sample(cluster)?;
        load.counts.fill(0);
        Ok(load)
    }

    pub fn sample(&mut self, cluster: &Cluster) -> Result<()> {
        for node in cluster.control().perf_stats()?.nodes {
            for counter in node.counters {
                let Some(index) = COUNTERS.iter().position(|name| *name == counter.name) else { continue };
                let before = self.seen.insert((node.name.clone(), index), counter.value).unwrap_or(0);
                // A new process counts from 0.
                self.counts[index] += counter.value.checked_sub(before).unwrap_or(counter.value);
            }
        }
        Ok(())
    }

    /// The cluster is healthy again. The merge of a deleted snapshot may run into the next fault.
    pub fn on_fault_ended(&mut self, cluster: &Cluster) -> Result<()> {
        self.churn.wait_operations(1)?;
        self.faults += 1;
        if self.faults.is_multiple_of(FAULTS_PER_SNAPSHOT) {
            self.snapshot.verify(cluster, self.faults % NODES)?;
            let next = self.churn.snapshot(cluster, &format!("after-{}", self.faults))?;
            let old = std::mem::replace(&mut self.snapshot, next);
            cluster.run(&format!("snapshot delete --yes {}", old.name))?;
        }
        self.sample(cluster)
    }

    /// Verifies the volume and its snapshot through all gateways, and prints the counts.
    pub fn finish(mut self, cluster: &Cluster) -> Result<()> {
        self.sample(cluster)?;
        let operations = self.churn.operations()?;
        for expected in [self.churn.stop()?, self.snapshot] {
            (0..NODES).try_for_each(|gateway| expected.verify(cluster, gateway))?;
        }
        let [cooled, warmed, reads, decoded, rebuilt] = self.counts;
        println!(
            "the volume with 2+1 and its snapshots are right after {operations} operations: at least {cooled} units \
             cooled, {warmed} warmed and {decoded} decoded, {reads} cold reads, {rebuilt} fragments rebuilt"
        );
        ensure!(cooled > 0 && warmed > 0 && reads > 0, "the load did not exercise cold data");
        Ok(())
    }
}
