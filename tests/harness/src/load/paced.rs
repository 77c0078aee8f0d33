//! Gentle clients that stay with one node through its faults, and record their errors and waits.
//!
//! The clients of `crowd` end at the first error. These go on, because some nodes are allowed to fail their clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};

use super::nbd::{Client, Gateway};
use super::objects::Bucket;
use crate::cluster::Cluster;
use crate::support::random::Random;

/// Each value needs several full packets.
const VALUE_BYTES: usize = 20 << 10;
/// The values of one client. On a volume, each has a block of its own.
const SLOTS: u64 = 12;
const BLOCK_BYTES: u64 = 4 << 20;
const PAUSE: Duration = Duration::from_millis(40);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);

/// A volume or a bucket, through one node.
enum Target {
    Volume { gateway: Gateway, name: String, client: Option<Client> },
    Bucket(Box<Bucket>),
}

impl Target {
    fn new(cluster: &Cluster, node: usize, name: &str, is_bucket: bool) -> Result<Self> {
        Ok(match is_bucket {
            true => Self::Bucket(Box::new(Bucket::at(cluster, node, name)?)),
            false => Self::Volume { gateway: cluster.gateway(node), name: name.to_owned(), client: None },
        })
    }

    /// Writes a value and flushes it, or reads one.
    fn access(&mut self, slot: u64, value: Option<Vec<u8>>) -> Result<Vec<u8>> {
        let mut bytes = vec![0; VALUE_BYTES];
        match (self, value) {
            (Self::Bucket(bucket), Some(value)) => bucket.put(slot, value)?,
            (Self::Bucket(bucket), None) => bytes = bucket.get(slot)?.unwrap_or(bytes),
            (Self::Volume { gateway, name, client }, value) => {
                let connect = || Client::connect(gateway.clone(), name, REQUEST_TIMEOUT);
                let mut open = client.take().map_or_else(connect, Ok)?;
                match value {
                    Some(value) => open.write(slot * BLOCK_BYTES, &value).and_then(|()| open.flush())?,
                    None => open.read(slot * BLOCK_BYTES, &mut bytes)?,
                }
                *client = Some(open);
            }
        }
        Ok(bytes)
    }
}

fn value(slot: u64, generation: u64) -> Vec<u8> {
    let mut bytes = vec![0; VALUE_BYTES];
    if generation > 0 {
        Random::new(slot << 32 | generation).fill(&mut bytes);
    }
    bytes
}

/// The experience of one client.
#[derive(Clone, Debug, Default)]
pub struct Experience {
    pub errors: Vec<String>,
    /// The longest time of one operation.
    pub stall: Duration,
    /// For each slot: the last generation that was acknowledged, and the last that was sent.
    generations: Vec<(u64, u64)>,
}

impl Experience {
    fn check(&self, first: u64, slot: u64, bytes: &[u8]) -> Result<()> {
        let (acknowledged, sent) = self.generations[slot as usize];
        let is_right = (acknowledged..=sent).any(|generation| value(first + slot, generation) == bytes);
        ensure!(is_right, "slot {} has none of the generations {acknowledged} to {sent}", first + slot);
        Ok(())
    }
}

pub struct PacedClient {
    pub node: usize,
    pub is_bucket: bool,
    name: String,
    stop: Arc<AtomicBool>,
    rounds: Arc<AtomicU64>,
    thread: Option<JoinHandle<Result<Experience>>>,
}

impl PacedClient {
    /// The size of a volume for the clients of this many nodes.
    pub fn volume_size(nodes: usize) -> String {
        format!("{}MiB", (nodes as u64 * SLOTS * BLOCK_BYTES) >> 20)
    }

    pub fn start(cluster: &Cluster, node: usize, name: &str, is_bucket: bool) -> Result<Self> {
        let (stop, rounds) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (target, shared) =
            (Target::new(cluster, node, name, is_bucket)?, (Arc::clone(&stop), Arc::clone(&rounds)));
        let thread = thread::spawn(move || run(target, node as u64 * SLOTS, &shared.0, &shared.1));
        Ok(Self { node, is_bucket, name: name.to_owned(), stop, rounds, thread: Some(thread) })
    }

    /// Whether the client has used all its values since it had done `rounds` rounds, or has ended.
    pub fn has_lapped(&self, rounds: u64) -> bool {
        self.rounds() > rounds + SLOTS || self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// The number of writes that have succeeded, each with a read.
    pub fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }

    /// Stops the client, and reads all its values through the next node.
    ///
    /// # Errors
    /// A read has returned wrong bytes, now or earlier.
    pub fn finish(mut self, cluster: &Cluster) -> Result<Experience> {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().context("the client was stopped already")?;
        let experience = thread.join().map_err(|_| anyhow!("a client panicked"))??;
        let (other, first) = ((self.node + 1) % cluster.nodes().len(), self.node as u64 * SLOTS);
        let mut target = Target::new(cluster, other, &self.name, self.is_bucket)?;
        (0..SLOTS).try_for_each(|slot| experience.check(first, slot, &target.access(first + slot, None)?))?;
        Ok(experience)
    }
}

impl Drop for PacedClient {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn run(mut target: Target, first: u64, stop: &AtomicBool, rounds: &AtomicU64) -> Result<Experience> {
    let mut seen = Experience { generations: vec![(0, 0); SLOTS as usize], ..Experience::default() };
    let mut timed = |seen: &mut Experience, slot, value| {
        let began = Instant::now();
        let result = target.access(first + slot, value);
        seen.stall = seen.stall.max(began.elapsed());
        result.map_err(|error| seen.errors.push(format!("{error:#}"))).ok()
    };
    for slot in (0..SLOTS).cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
        thread::sleep(PAUSE);
        seen.generations[slot as usize].1 += 1;
        let (sent, other) = (seen.generations[slot as usize].1, (slot + SLOTS / 2) % SLOTS);
        if timed(&mut seen, slot, Some(value(first + slot, sent))).is_none() {
            continue;
        }
        seen.generations[slot as usize].0 = sent;
        if let Some(bytes) = timed(&mut seen, other, None) {
            seen.check(first, other, &bytes)?;
            rounds.fetch_add(1, Ordering::Relaxed);
        }
    }
    Ok(seen)
}
