//! The promises of volumes. Each page is an item.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};

use super::{Generations, Promiser, Verdict};
use crate::cluster::Cluster;
use crate::load::nbd::Client;
use crate::load::stamp::{PAGE_SIZE, Stamp};
use crate::support::process::Handle;
use crate::support::random::Random;

/// The client uses the first pages of each block, so that little data is in many groups.
const BLOCKS: usize = 32;
const BLOCK_BYTES: usize = 4 << 20;
const PAGES_PER_BLOCK: usize = 64;
const PAGES_PER_UNIT: usize = 16;

/// The reason why a write must survive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promise {
    Flush,
    Fua,
    EveryWrite,
    /// A flush, on a volume with an erasure code. The client is slow, so that its data cools and warms.
    Cold,
    /// One flush for each connection. Its later writes give the disks much to forget.
    FirstFlush,
}

pub struct Pages {
    promise: Promise,
    client: Option<Client>,
    generations: Generations,
    /// The pages of answered writes since the last flush of this connection.
    unflushed: Vec<usize>,
    has_flushed: bool,
    random: Random,
    seed: u64,
}

const fn offset(page: usize) -> u64 {
    (page / PAGES_PER_BLOCK * BLOCK_BYTES + page % PAGES_PER_BLOCK * PAGE_SIZE) as u64
}

impl Pages {
    pub fn create(cluster: &Cluster, promise: Promise, seed: u64) -> Result<Self> {
        let (generations, seed) =
            (Generations::new(BLOCKS * PAGES_PER_BLOCK), seed.wrapping_add(promise as u64));
        let mut pages = Self {
            promise,
            client: None,
            generations,
            unflushed: Vec::new(),
            has_flushed: false,
            random: Random::new(seed),
            seed,
        };
        let options = match promise {
            Promise::Flush | Promise::Fua | Promise::FirstFlush => "--policy three",
            Promise::EveryWrite => "--replica-count 3 --durability every-write",
            Promise::Cold => "--policy coded",
        };
        cluster.run(&format!(
            "volume create --name {} --size {} {options}",
            pages.name(),
            BLOCKS * BLOCK_BYTES
        ))?;
        if promise == Promise::Cold {
            pages.connect(cluster, 0)?;
            (0..BLOCKS).try_for_each(|block| pages.write(block * PAGES_PER_BLOCK, PAGES_PER_BLOCK))?;
            pages.flush()?;
        }
        Ok(pages)
    }

    fn write(&mut self, first: usize, count: usize) -> Result<()> {
        let mut bytes = vec![0; count * PAGE_SIZE];
        for (page, bytes) in (first..).zip(bytes.chunks_mut(PAGE_SIZE)) {
            Stamp { page: page as u64, generation: self.generations.send(page), seed: self.seed }.fill(bytes);
        }
        let client = self.client.as_mut().context("it has no connection")?;
        match self.promise {
            Promise::Fua => client.write_fua(offset(first), &bytes)?,
            _ => client.write(offset(first), &bytes)?,
        }
        match self.promise {
            Promise::Fua | Promise::EveryWrite => {
                (first..first + count).for_each(|page| self.generations.promise(page))
            }
            Promise::Flush | Promise::Cold | Promise::FirstFlush => {
                self.unflushed.extend(first..first + count)
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        self.client.as_mut().context("it has no connection")?.flush()?;
        self.unflushed.drain(..).for_each(|page| self.generations.promise(page));
        Ok(())
    }
}

impl Promiser for Pages {
    fn name(&self) -> &'static str {
        match self.promise {
            Promise::Flush => "flushed",
            Promise::Fua => "fua",
            Promise::EveryWrite => "every-write",
            Promise::Cold => "cold",
            Promise::FirstFlush => "flushed-once",
        }
    }

    fn connect(&mut self, cluster: &Cluster, node: usize) -> Result<Option<Handle>> {
        self.unflushed.clear();
        (self.client, self.has_flushed) = (None, false);
        self.client = Some(cluster.connect(node, self.name())?);
        Ok(None)
    }

    fn step(&mut self) -> Result<()> {
        for _ in 0..=self.random.index(4) {
            // Whole units bypass the journal.
            let grain = [1, 1, PAGES_PER_UNIT][self.random.index(3)];
            let first = self.random.index(BLOCKS * PAGES_PER_BLOCK / grain) * grain;
            let count = (grain * (1 + self.random.index(2))).min(PAGES_PER_BLOCK - first % PAGES_PER_BLOCK);
            self.write(first, count)?;
            thread::sleep(Duration::from_millis(if self.promise == Promise::Cold { 30 } else { 2 }));
        }
        let skips = self.promise == Promise::FirstFlush && std::mem::replace(&mut self.has_flushed, true);
        if skips || self.unflushed.is_empty() { Ok(()) } else { self.flush() }
    }

    fn verify(&mut self, cluster: &Cluster, node: usize) -> Result<Verdict> {
        self.client = None;
        let (mut client, mut bytes) =
            (cluster.connect(node, self.name())?, vec![0; PAGES_PER_BLOCK * PAGE_SIZE]);
        for first in (0..BLOCKS).map(|block| block * PAGES_PER_BLOCK) {
            client.read(offset(first), &mut bytes)?;
            for (page, bytes) in (first..).zip(bytes.chunks(PAGE_SIZE)) {
                self.generations.check(page, Stamp::generation_of(bytes, page as u64, self.seed));
            }
        }
        Ok(self.generations.take_verdict())
    }
}
