//! Clients that remember which changes must survive a power failure, and verify them afterwards.
//!
//! Each changes a fixed set of items, with growing generations.
//! An item must hold the last generation that was promised, or a later one that was sent.

mod others;
mod volumes;

use anyhow::Result;

use self::others::{Commands, Files, Objects};
use self::volumes::{Pages, Promise};
use crate::cluster::{Cluster, SETTLE_DEADLINE};
use crate::support::process::Handle;

pub trait Promiser: Send {
    fn name(&self) -> &'static str;
    /// Connects to a node. Returns the process that it needs on that host, if any.
    fn connect(&mut self, cluster: &Cluster, node: usize) -> Result<Option<Handle>>;
    /// Makes one change.
    fn step(&mut self) -> Result<()>;
    /// Reads all items through a node.
    fn verify(&mut self, cluster: &Cluster, node: usize) -> Result<Verdict>;
}

/// Creates the volumes, the bucket and the file system of all clients.
pub fn all(cluster: &Cluster, seed: u64) -> Result<Vec<Box<dyn Promiser>>> {
    cluster.run("policy create three --replica-count 3")?;
    cluster.run("policy create coded --replica-count 3 --erasure 2+1 --cold-after 1s")?;
    let mut clients: Vec<Box<dyn Promiser>> = Vec::new();
    for promise in [Promise::Flush, Promise::Fua, Promise::EveryWrite, Promise::Cold, Promise::FirstFlush] {
        clients.push(Box::new(Pages::create(cluster, promise, seed)?));
    }
    clients.push(Box::new(Objects::create(cluster, seed)?));
    clients.push(Box::new(Files::create(cluster, seed)?));
    clients.push(Box::new(Commands::create(cluster)?));
    cluster.wait_healthy(SETTLE_DEADLINE)?;
    Ok(clients)
}

#[derive(Debug, Default)]
pub struct Verdict {
    /// The promises since the last verdict.
    pub promised: u64,
    /// Each item with a content that it must not have.
    pub broken: Vec<String>,
}

/// The generations of all items. 0: the item does not exist.
#[derive(Debug)]
struct Generations {
    sent: Vec<u64>,
    promised: Vec<u64>,
    verdict: Verdict,
}

impl Generations {
    fn new(count: usize) -> Self {
        Self { sent: vec![0; count], promised: vec![0; count], verdict: Verdict::default() }
    }

    /// The generation of the next change.
    fn send(&mut self, item: usize) -> u64 {
        self.sent[item] += 1;
        self.sent[item]
    }

    /// The last change must survive.
    fn promise(&mut self, item: usize) {
        self.promised[item] = self.sent[item];
        self.verdict.promised += 1;
    }

    /// `found`: the generation that an item holds, or the description of another content.
    fn check(&mut self, item: usize, found: Result<u64, String>) {
        let allowed = self.promised[item]..=self.sent[item];
        match found {
            Ok(found) if allowed.contains(&found) => {}
            Ok(found) => {
                self.verdict.broken.push(format!("item {item} has generation {found}, not {allowed:?}"))
            }
            Err(content) => self.verdict.broken.push(format!("item {item}: {content}")),
        }
    }

    fn take_verdict(&mut self) -> Verdict {
        std::mem::take(&mut self.verdict)
    }
}
