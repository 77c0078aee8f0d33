//! A slow client that knows every byte of its volume. Units have time to cool between its writes.
//!
//! It writes sectors, pages and whole units, zeroes ranges, and compares each read with its copy in memory.
//! It goes from gateway to gateway. If a connection breaks, it repeats the request at the next one.
//! Any other error ends it.

use std::io::ErrorKind;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use xsan_protocol::units::{PAGE_SIZE, UNIT_SIZE};

use crate::cluster::{Cluster, RESYNC_DEADLINE};
use crate::load::nbd::{Client, Gateway, NbdError};
use crate::support::random::Random;
use crate::support::wait::{Look, until};

/// With this size and pause, a unit is written about every five seconds.
const BYTES: usize = 32 << 20;
const PAUSE: Duration = Duration::from_millis(5);
const OPERATIONS_PER_GATEWAY: u64 = 100;
const TIMEOUT: Duration = Duration::from_secs(40);

/// The expected content of a volume or snapshot.
pub struct Expected {
    pub name: String,
    pub bytes: Vec<u8>,
}

impl Expected {
    /// Reads all of it through a node's gateway.
    pub fn verify(&self, cluster: &Cluster, index: usize) -> Result<()> {
        let found = cluster.content(index, &self.name, self.bytes.len());
        self.compare(0, &found.with_context(|| format!("reading {}", self.name))?)
    }

    /// Compares the result of a read.
    pub fn compare(&self, offset: usize, found: &[u8]) -> Result<()> {
        let expected = &self.bytes[offset..][..found.len()];
        if found != expected {
            let at = found.iter().zip(expected).take_while(|(found, expected)| found == expected).count();
            bail!("byte {} of {} is {}, not {}", offset + at, self.name, found[at], expected[at]);
        }
        Ok(())
    }
}

/// The client runs until this is dropped.
pub struct Churn(Arc<Mutex<Task>>);

impl Churn {
    /// Fills the first 32 MiB of a volume, and starts the client.
    pub fn start(cluster: &Cluster, volume: &str, seed: u64) -> Result<Self> {
        let task = Arc::new(Mutex::new(Task {
            expected: Expected { name: volume.to_owned(), bytes: cluster.fill(0, volume, BYTES, !seed)? },
            gateways: (0..cluster.nodes().len()).map(|index| cluster.gateway(index)).collect(),
            client: None,
            random: Random::new(seed),
            operations: 0,
            is_stopped: false,
            failure: None,
        }));
        let shared = Arc::downgrade(&task);
        thread::Builder::new().name("churn".to_owned()).spawn(move || {
            while shared.upgrade().is_some_and(|task| lock(&task).advance()) {
                thread::sleep(PAUSE);
            }
        })?;
        Ok(Self(task))
    }

    /// Holds the client between two requests. Fails if it has failed.
    fn hold(&self) -> Result<MutexGuard<'_, Task>> {
        let task = lock(&self.0);
        if let Some(failure) = &task.failure {
            bail!("the client of {} has failed: {failure:#}", task.expected.name);
        }
        Ok(task)
    }

    /// Number of answers so far.
    pub fn operations(&self) -> Result<u64> {
        Ok(self.hold()?.operations)
    }

    pub fn wait_operations(&self, more: u64) -> Result<()> {
        let goal = self.operations()? + more;
        until("answers to the slow client", RESYNC_DEADLINE, || {
            let count = self.operations()?;
            Ok(if count >= goal { Look::Done(()) } else { Look::NotYet(format!("{count} of {goal}")) })
        })
    }

    /// Takes a snapshot between two requests.
    pub fn snapshot(&self, cluster: &Cluster, name: &str) -> Result<Expected> {
        let task = self.hold()?;
        let name = format!("{}@{name}", task.expected.name);
        cluster.run(&format!("snapshot create {name}"))?;
        Ok(Expected { name, bytes: task.expected.bytes.clone() })
    }

    pub fn stop(self) -> Result<Expected> {
        let mut task = self.hold()?;
        (task.is_stopped, task.client) = (true, None);
        Ok(Expected { name: task.expected.name.clone(), bytes: std::mem::take(&mut task.expected.bytes) })
    }
}

fn lock(task: &Mutex<Task>) -> MutexGuard<'_, Task> {
    task.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Task {
    expected: Expected,
    /// The first one is in use.
    gateways: Vec<Gateway>,
    client: Option<Client>,
    random: Random,
    operations: u64,
    is_stopped: bool,
    failure: Option<anyhow::Error>,
}

impl Task {
    /// Returns whether the client continues.
    fn advance(&mut self) -> bool {
        if self.is_stopped {
            return false;
        }
        let grain = [512, PAGE_SIZE, UNIT_SIZE][self.random.index(3)];
        let start = self.random.index(BYTES / grain) * grain;
        let range = start..BYTES.min(start + grain * (1 + self.random.index(4)));
        let result = self.operate(range.clone());
        self.failure = result.with_context(|| format!("bytes {range:?} through {}", self.gateways[0])).err();
        self.operations += 1;
        if self.operations.is_multiple_of(OPERATIONS_PER_GATEWAY) {
            self.client = None;
        }
        self.failure.is_none()
    }

    fn operate(&mut self, range: Range<usize>) -> Result<()> {
        let (offset, mut bytes) = (range.start as u64, vec![0; range.len()]);
        match self.random.index(20) {
            0 => return self.request(Client::flush).context("flush"),
            1 => self.request(|client| client.write_zeroes(offset, bytes.len() as u32)).context("zeroing")?,
            2..8 => {
                self.random.fill(&mut bytes);
                self.request(|client| client.write(offset, &bytes)).context("write")?;
            }
            _ => {
                self.request(|client| client.read(offset, &mut bytes)).context("read")?;
                return self.expected.compare(range.start, &bytes);
            }
        }
        self.expected.bytes[range].copy_from_slice(&bytes);
        Ok(())
    }

    fn request(&mut self, mut send: impl FnMut(&mut Client) -> Result<(), NbdError>) -> Result<()> {
        let started = Instant::now();
        loop {
            let connected = self.client.take().map(Ok).unwrap_or_else(|| {
                self.gateways.rotate_left(1);
                Client::connect(self.gateways[0].clone(), &self.expected.name, TIMEOUT)
            });
            let error = match connected.and_then(|mut client| send(&mut client).map(|()| client)) {
                Ok(client) => {
                    self.client = Some(client);
                    return Ok(());
                }
                Err(error) => error,
            };
            let is_gateway_away = match &error {
                NbdError::Connection(error) => error.kind() != ErrorKind::WouldBlock,
                NbdError::Refused(_) => true,
                NbdError::Request(_) | NbdError::Protocol(_) => false,
            };
            ensure!(is_gateway_away && started.elapsed() < TIMEOUT, "after {:?}: {error}", started.elapsed());
            thread::sleep(PAUSE);
        }
    }
}
