//! Several clients of one volume, each through its own gateway, with one merged history.
//!
//! Each client writes its own pages and reads the pages of all clients. The pages spread over all groups.
//! The history check finds a stale read from any gateway, primary or replica.
//! Process tests and the soak use it.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};

use crate::cluster::Cluster;
use crate::load::history::History;
use crate::load::writer::{PageStates, Pages, Work, Writer};

/// Pages written by one client. They lie far apart, so they belong to different groups.
const PAGES_PER_CLIENT: u64 = 16;
/// Percentage of reads. A client that reads as much as it writes detects a stale value quickly.
const READ_PERCENT: u64 = 60;
/// Number of writes between two flushes.
const FLUSH_INTERVAL: u64 = 25;
/// Number of consecutive rounds that use different groups. Later rounds reuse their blocks to save space.
const SPREAD: u64 = 8;

/// Part of a volume that several rounds share. Every round writes different pages.
#[derive(Clone, Copy, Debug)]
pub struct Region {
    /// First page of the region, counted from the start of the volume.
    pub first: u64,
    pub pages: u64,
    pub round: u64,
}

impl Region {
    /// Number of rounds that fit into the region.
    pub const fn rounds(&self, clients: u64) -> u64 {
        self.step(clients) / SPREAD * SPREAD
    }

    /// Distance between two pages of one client.
    const fn step(&self, clients: u64) -> u64 {
        self.pages / (clients * PAGES_PER_CLIENT)
    }

    const fn pages_of(&self, client: u64, clients: u64) -> Pages {
        let step = self.step(clients);
        let own = self.round % SPREAD * (step / SPREAD) + self.round / SPREAD;
        let first = self.first + client * PAGES_PER_CLIENT * step + own;
        Pages { first, step, count: PAGES_PER_CLIENT }
    }
}

pub struct Crowd {
    writers: Vec<Writer>,
    volume: String,
    seed: u64,
}

/// Results of a run without violations.
#[derive(Clone, Copy, Debug, Default)]
pub struct Summary {
    pub operations: usize,
    pub reads: usize,
    /// Number of broken connections of all clients. Only the death of a gateway's process may break one.
    pub disconnects: u64,
    /// Longest time that any client waited for an answer.
    pub stall: Duration,
    /// Longest time that a client of an untouched gateway waited for an answer.
    pub stall_elsewhere: Duration,
}

impl Crowd {
    /// Starts one client for each node.
    /// Client n begins at gateway n and tries the next one when it is disconnected.
    pub fn start(cluster: &Cluster, volume: &str, region: Region, seed: u64) -> Result<Self> {
        let count = cluster.nodes().len();
        assert!(
            region.round < region.rounds(count as u64),
            "the region has no room for round {}",
            region.round
        );
        let origin = Instant::now();
        let pages: Vec<Pages> =
            (0..count as u64).map(|client| region.pages_of(client, count as u64)).collect();
        let writers: Result<Vec<Writer>> = (0..count)
            .map(|index| {
                let gateways = (0..count).map(|step| cluster.node((index + step) % count).nbd).collect();
                let work = Work {
                    read_percent: READ_PERCENT,
                    read_pages: pages.clone(),
                    flush_interval: FLUSH_INTERVAL,
                    ..Work::new(gateways, volume, pages[index], seed)
                };
                Writer::start_at(work, origin)
            })
            .collect();
        Ok(Self { writers: writers?, volume: volume.to_owned(), seed })
    }

    /// Waits until every client has `more` further answers, except the clients in `but`.
    pub fn wait_operations(&self, more: u64, deadline: Duration, but: &[usize]) -> Result<()> {
        let waited = self.writers.iter().enumerate().filter(|(index, _)| !but.contains(index));
        waited.into_iter().try_for_each(|(_, writer)| writer.wait_operations(more, deadline))
    }

    /// Number of answers that one client has received.
    pub fn operations(&self, client: usize) -> u64 {
        self.writers[client].operations()
    }

    /// Stops the clients, reads all pages back through other gateways and checks the history.
    /// `touched` lists nodes with a fault: `stall_elsewhere` ignores their clients.
    ///
    /// # Errors
    /// A client saw an error or lost data, or the history is not linearizable.
    pub fn finish(self, cluster: &Cluster, touched: &[usize]) -> Result<Summary> {
        self.finish_keeping(cluster, touched, &mut PageStates::new())
    }

    /// Like `finish`, and adds the expected page contents to `kept` for a later check.
    pub fn finish_keeping(
        self,
        cluster: &Cluster,
        touched: &[usize],
        kept: &mut PageStates,
    ) -> Result<Summary> {
        let (mut history, mut summary) = (History::default(), Summary::default());
        let count = self.writers.len();
        for (index, writer) in self.writers.into_iter().enumerate() {
            let report = writer.stop()?;
            ensure!(report.flushes > 0, "client {index} flushed nothing; let it run for longer");
            report.verify(&mut cluster.connect((index + 1) % count, &self.volume)?, self.seed)?;
            summary.disconnects += report.disconnects;
            summary.stall = summary.stall.max(report.stall);
            if !touched.contains(&index) {
                summary.stall_elsewhere = summary.stall_elsewhere.max(report.stall);
            }
            kept.extend(report.pages);
            history.merge(report.history);
        }
        summary.operations = history.operation_count();
        summary.reads = history.read_count();
        if let Err(violation) = history.check() {
            bail!("seed {}: {violation}", self.seed);
        }
        Ok(summary)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_two_clients_and_no_two_rounds_share_a_page() {
        let region = Region { first: 100, pages: 3 * PAGES_PER_CLIENT * 45, round: 0 };
        assert_eq!(region.rounds(3), 40);
        let mut seen = BTreeSet::new();
        for round in 0..region.rounds(3) {
            for client in 0..3 {
                let Pages { first, step, count } = Region { round, ..region }.pages_of(client, 3);
                for page in (0..count).map(|index| first + index * step) {
                    assert!((100..100 + region.pages).contains(&page) && seen.insert(page), "page {page}");
                }
            }
        }
        assert_eq!(seen.len() as u64, 40 * 3 * PAGES_PER_CLIENT);
    }
}
