//! A writer with one request at a time that measures stalls and remembers all acknowledged writes.
//!
//! It writes stamped pages of its own range.
//! The longest gap between two answers is the stall that a guest sees.
//! It reconnects when its gateway's process dies, like a client with several addresses, and counts this.
//! A live gateway that does not answer is an error.
//! Afterwards a test can verify all pages against the acknowledged and the flushed generations.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};

use crate::load::history::{History, PageOperation};
use crate::load::nbd::{Client, Gateway, NbdError};
use crate::load::stamp::{PAGE_SIZE, Stamp};
use crate::support::random::Random;
use crate::support::wait::{Look, until};

/// Longer than every allowed stall, so that a slow answer is measured instead of cut off.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);
const RECONNECT_PAUSE: Duration = Duration::from_millis(10);

/// `count` pages of a volume, from `first` on, each `step` after the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pages {
    pub first: u64,
    pub step: u64,
    pub count: u64,
}

impl Pages {
    fn choose(self, random: &mut Random) -> u64 {
        self.first + random.within(0..self.count) * self.step
    }
}

impl From<Range<u64>> for Pages {
    fn from(range: Range<u64>) -> Self {
        Self { first: range.start, step: 1, count: range.end - range.start }
    }
}

/// Parameters of a writer.
#[derive(Clone, Debug)]
pub struct Work {
    /// Gateways, tried in order. The writer stays with one until its connection breaks.
    pub gateways: Vec<Gateway>,
    pub export: String,
    /// Pages that only this writer writes.
    pub pages: Pages,
    /// Pages that this writer reads. Their writers must use the same seed.
    pub read_pages: Vec<Pages>,
    /// Number of writes between two flushes; 0 disables flushes.
    pub flush_interval: u64,
    /// Percentage of operations that read a page instead of writing one.
    pub read_percent: u64,
    pub seed: u64,
}

impl Work {
    /// Parameters of a writer that writes `pages` and reads nothing.
    pub fn new(gateways: Vec<impl Into<Gateway>>, export: &str, pages: impl Into<Pages>, seed: u64) -> Self {
        let (pages, gateways) = (pages.into(), gateways.into_iter().map(Into::into).collect());
        let (export, read_pages) = (export.to_owned(), vec![pages]);
        Self { gateways, export, pages, read_pages, flush_interval: 0, read_percent: 0, seed }
    }
}

/// Newest generations of one page: flushed, acknowledged and sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PageState {
    pub flushed: u64,
    pub acknowledged: u64,
    /// Newest generation that was sent. It may be on the volume even without an answer.
    pub sent: u64,
}

/// States by page number of the volume.
pub type PageStates = BTreeMap<u64, PageState>;

#[derive(Clone, Debug, Default)]
pub struct Report {
    pub operations: u64,
    /// Number of writes among the operations.
    pub writes: u64,
    pub flushes: u64,
    /// Number of broken connections. Only the death of a gateway's process may break one.
    pub disconnects: u64,
    /// Number of attempts to connect again, with or without success.
    pub reconnects: u64,
    pub stall: Duration,
    pub pages: PageStates,
    pub history: History,
}

pub struct Writer {
    stop: Arc<AtomicBool>,
    operations: Arc<AtomicU64>,
    reset_stall: Arc<AtomicBool>,
    /// Longest gap between two answers, in microseconds.
    stall_us: Arc<AtomicU64>,
    /// Error that ended the writer's thread.
    failure: Arc<Mutex<Option<String>>>,
    thread: Option<JoinHandle<Result<Report>>>,
    seed: u64,
}

impl Writer {
    /// Starts a writer and waits for its first answers, so that connecting does not count as a stall.
    pub fn start(work: Work) -> Result<Self> {
        Self::start_at(work, Instant::now())
    }

    /// Like `start`. Writers whose histories are merged must share one `origin` of time.
    pub fn start_at(work: Work, origin: Instant) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let operations = Arc::new(AtomicU64::new(0));
        let failure = Arc::new(Mutex::new(None));
        let seed = work.seed;
        let reset_stall = Arc::new(AtomicBool::new(false));
        let stall_us = Arc::new(AtomicU64::new(0));
        let mut task = Task::connect(work, origin, Arc::clone(&reset_stall))?;
        let thread = {
            let (stop, operations, failure) =
                (Arc::clone(&stop), Arc::clone(&operations), Arc::clone(&failure));
            let stall_us = Arc::clone(&stall_us);
            thread::Builder::new().name("writer".to_owned()).spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    if let Err(error) = task.step() {
                        let gateway = &task.work.gateways[task.gateway];
                        let message = format!("{error:#}, through {gateway}");
                        *failure.lock().unwrap_or_else(PoisonError::into_inner) = Some(message);
                        return Err(error);
                    }
                    let stall = task.report.stall.as_micros();
                    stall_us.store(u64::try_from(stall).unwrap_or(u64::MAX), Ordering::Relaxed);
                    operations.store(task.report.operations, Ordering::Relaxed);
                }
                Ok(task.report)
            })?
        };
        let writer = Self { stop, operations, reset_stall, stall_us, failure, thread: Some(thread), seed };
        writer.wait_operations(10, REQUEST_TIMEOUT)?;
        Ok(writer)
    }

    /// Waits until `more` further operations are answered.
    pub fn wait_operations(&self, more: u64, deadline: Duration) -> Result<()> {
        let goal = self.operations() + more;
        until("answers to the writer", deadline, || {
            let answered = self.operations();
            if answered >= goal {
                return Ok(Look::Done(()));
            }
            if self.thread.as_ref().is_none_or(JoinHandle::is_finished) {
                let failure = self.failure.lock().unwrap_or_else(PoisonError::into_inner).take();
                bail!("the writer of seed {} has failed: {}", self.seed, failure.unwrap_or_default());
            }
            Ok(Look::NotYet(format!("{answered} of {goal}")))
        })
    }

    /// Restarts the measurement of stalls. A gap that is already in progress still counts in full.
    pub fn reset_stall(&self) {
        self.reset_stall.store(true, Ordering::Relaxed);
    }

    /// Longest gap between two answers since the last `reset_stall`.
    pub fn stall(&self) -> Duration {
        Duration::from_micros(self.stall_us.load(Ordering::Relaxed))
    }

    /// Number of answers so far.
    pub fn operations(&self) -> u64 {
        self.operations.load(Ordering::Relaxed)
    }

    pub fn stop(mut self) -> Result<Report> {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().context("the writer was stopped already")?;
        thread.join().map_err(|_| anyhow!("the writer panicked"))?
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// State of the writer's thread.
struct Task {
    work: Work,
    client: Option<Client>,
    gateway: usize,
    random: Random,
    origin: Instant,
    last_answer: Instant,
    reset_stall: Arc<AtomicBool>,
    buffer: Vec<u8>,
    report: Report,
}

impl Task {
    fn connect(work: Work, origin: Instant, reset_stall: Arc<AtomicBool>) -> Result<Self> {
        ensure!(!work.gateways.is_empty(), "a writer needs a gateway");
        let client = Client::connect(work.gateways[0].clone(), &work.export, REQUEST_TIMEOUT)?;
        // Writers with the same seed get different random numbers.
        let random = Random::new(work.seed ^ work.pages.first.rotate_left(32));
        let (last_answer, buffer) = (Instant::now(), vec![0; PAGE_SIZE]);
        let (client, report) = (Some(client), Report::default());
        Ok(Self { work, client, gateway: 0, random, origin, last_answer, reset_stall, buffer, report })
    }

    fn step(&mut self) -> Result<()> {
        let Some(mut client) = self.client.take() else { return self.reconnect() };
        let reads = self.random.within(0..100) < self.work.read_percent;
        let pages = if reads {
            self.work.read_pages[self.random.index(self.work.read_pages.len())]
        } else {
            self.work.pages
        };
        let page = pages.choose(&mut self.random);
        let result = if reads { self.read(&mut client, page) } else { self.write(&mut client, page) };
        match result {
            Ok(()) => {
                self.measure();
                self.report.operations += 1;
                self.client = Some(client);
                Ok(())
            }
            // A timeout is an error: the gateway's process lives but does not answer.
            Err(Failure::Nbd(NbdError::Connection(error))) if is_timeout(&error) => {
                bail!("no answer for {:?} at page {page}", self.last_answer.elapsed())
            }
            Err(Failure::Nbd(NbdError::Connection(_))) => {
                self.report.disconnects += 1;
                Ok(())
            }
            Err(Failure::Nbd(error)) => Err(error).with_context(|| format!("at page {page}")),
            Err(Failure::Content(message)) => bail!(message),
        }
    }

    fn write(&mut self, client: &mut Client, page: u64) -> Result<(), Failure> {
        let state = self.report.pages.entry(page).or_default();
        state.sent += 1;
        let generation = state.sent;
        Stamp { page, generation, seed: self.work.seed }.fill(&mut self.buffer);
        let began = self.origin.elapsed();
        let result = client.write(page * PAGE_SIZE as u64, &self.buffer);
        let ended = result.is_ok().then(|| self.origin.elapsed());
        self.report.history.record(page, PageOperation::Write { generation, began, ended });
        result?;
        state.acknowledged = generation;
        self.measure();
        self.report.writes += 1;
        let interval = self.work.flush_interval;
        if interval > 0 && self.report.writes.is_multiple_of(interval) {
            client.flush()?;
            self.report.flushes += 1;
            for state in self.report.pages.values_mut() {
                state.flushed = state.acknowledged;
            }
        }
        Ok(())
    }

    fn read(&mut self, client: &mut Client, page: u64) -> Result<(), Failure> {
        let began = self.origin.elapsed();
        client.read(page * PAGE_SIZE as u64, &mut self.buffer)?;
        let ended = self.origin.elapsed();
        let generation =
            Stamp::generation_of(&self.buffer, page, self.work.seed).map_err(Failure::Content)?;
        self.report.history.record(page, PageOperation::Read { generation, began, ended });
        Ok(())
    }

    /// Updates the stall. Called for each answer.
    fn measure(&mut self) {
        if self.reset_stall.swap(false, Ordering::Relaxed) {
            self.report.stall = Duration::ZERO;
        }
        self.report.stall = self.report.stall.max(self.last_answer.elapsed());
        self.last_answer = Instant::now();
    }

    fn reconnect(&mut self) -> Result<()> {
        self.report.reconnects += 1;
        let address = &self.work.gateways[self.gateway];
        match Client::connect(address.clone(), &self.work.export, REQUEST_TIMEOUT) {
            Ok(client) => self.client = Some(client),
            Err(error) => {
                let waited = self.last_answer.elapsed();
                ensure!(waited < REQUEST_TIMEOUT, "no gateway for {waited:?}; {address} last said: {error}");
                self.gateway = (self.gateway + 1) % self.work.gateways.len();
                thread::sleep(RECONNECT_PAUSE);
            }
        }
        Ok(())
    }
}

/// Whether the socket's time limit passed. The kernel reports this as either of two errors.
fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}

enum Failure {
    Nbd(NbdError),
    Content(String),
}

impl From<NbdError> for Failure {
    fn from(error: NbdError) -> Self {
        Self::Nbd(error)
    }
}

impl Report {
    /// Verifies every written page: it must hold the acknowledged generation, or a newer one that was sent.
    /// Returns the number of bytes verified.
    pub fn verify(&self, client: &mut Client, seed: u64) -> Result<u64> {
        verify(&self.pages, client, seed, |state| state.acknowledged)
    }

    /// Like `verify`, for faults that may lose unflushed data.
    pub fn verify_flushed(&self, client: &mut Client, seed: u64) -> Result<u64> {
        verify(&self.pages, client, seed, |state| state.flushed)
    }
}

/// Verifies every page: it must hold at least generation `floor`, and at most the newest one that was sent.
/// Returns the number of bytes verified.
pub fn verify(
    pages: &PageStates,
    client: &mut Client,
    seed: u64,
    floor: impl Fn(&PageState) -> u64,
) -> Result<u64> {
    let mut bytes = vec![0; PAGE_SIZE];
    for (page, state) in pages {
        client.read(page * PAGE_SIZE as u64, &mut bytes).with_context(|| format!("reading page {page}"))?;
        let generation = Stamp::generation_of(&bytes, *page, seed).map_err(|message| anyhow!(message))?;
        let expected = floor(state)..=state.sent;
        ensure!(
            expected.contains(&generation),
            "page {page} holds generation {generation}, expected {expected:?}"
        );
    }
    Ok(pages.len() as u64 * PAGE_SIZE as u64)
}
