//! The service of one object store, under one appointment: takes events, and returns actions.
//!
//! A request is carried out at once, in memory. Only its answer waits.
//! A request for a delegation, a lock or a recall may be parked instead. So may the removal of a leased name.
//! Parked requests are tried again in the order of arrival.
//!
//! Invariants
//! - An answer leaves when the log has every change that the request made or saw.
//! - An answer leaves only if the request arrived within `LEASE` of a request to the volume that succeeded.
//!   The volume refuses a fenced service, and a successor waits that long. So no answer is stale.
//! - After a failed action the service is dropped. It never opens its volume again.

mod caching;
mod invariants;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::mutation::Mutation;
use xsan_formats::proto::{Clocks, ObjectStore, StoreKind};

use crate::error::{Fault, Stop};
use crate::keys::Key;
use crate::limits::{CHECKPOINT_INTERVAL, LEASE, PARKED_MAX, SNAPSHOT_UNUSED_MAX, TAKEOVER_WAIT, TICK};
use crate::log::{Log, Piece, Ring};
use crate::objects::expiry::Sweep;
use crate::objects::times::Reading;
use crate::objects::{Cluster, Origin, notices, tally};
use crate::proto::reply::Body as Answer;
use crate::proto::request::Body as Asked;
use crate::proto::{self, Caching, Reply, Request};
use crate::requests::{Room, Terms, execute};
use crate::sessions::{self, Ending, Sessions};
use crate::tables::{Base, Changes, Tables, Transaction};
use crate::{contents, files, space};

/// Interval of the search for expired objects.
const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);
/// Interval of the search for garbage, and for results that can be forgotten.
const RECLAIM_INTERVAL: Duration = Duration::from_millis(500);
/// Pause between two steps of long background work.
const STEP_PAUSE: Duration = Duration::from_millis(5);
/// A longer time between two ticks, or before an answer, means that the process or its volume has stalled.
const PAUSE_MIN: Duration = Duration::from_secs(2);

/// The time of an event.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// From a clock that never stops or jumps.
    pub boot: Duration,
    /// From the wall clock of this node, which may be wrong.
    pub unix_ms: u64,
}

/// Work for the driver of a service. `C` identifies a caller.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "most actions are answers, and a box would cost each an allocation"
)]
pub enum Action<C> {
    /// Send this reply.
    Answer(C, Reply),
    /// Write these pieces of the log's ring to stable media, then call `on_logged`.
    Log(Vec<Piece>),
    /// Read from the volume, then call `on_probed`.
    Probe,
    /// Commit these changes to the database, on stable media. Then call `on_checkpoint`.
    Checkpoint(Arc<Changes>),
    /// End the node's attachment of the data volume, then call `on_fenced`.
    Fence(Ending),
    /// Let a gateway ask for extents to zero.
    Zero,
    /// Deliver the notices that wait.
    Notify,
}

struct Waiting<C> {
    caller: C,
    answer: Answer,
    caching: Option<Caching>,
    position: u64,
    arrived: Duration,
}

struct Parked<C> {
    caller: C,
    request: Request,
    arrived: Duration,
}

/// The state of a running service.
pub struct Service<C> {
    tables: Tables,
    log: Log,
    sessions: Sessions,
    actions: Vec<Action<C>>,
    serves_from: Duration,
    /// Requests that have arrived before `serves_from`.
    early: VecDeque<(C, Request)>,
    parked: Vec<Parked<C>>,
    waiting: Vec<Waiting<C>>,
    lease_end: Duration,
    /// The times at which the write and the probe in flight were sent.
    log_sent: Duration,
    probe_sent: Option<Duration>,
    /// The time of the last checkpoint, and its place in the log.
    checkpoint: (Duration, u64),
    is_checkpoint_wanted: bool,
    budget_bytes: u64,
    keys_max: usize,
    runs: BTreeMap<u32, u64>,
    level: FeatureLevel,
    clocks: Option<Reading>,
    has_buckets: bool,
    last_tick: Duration,
    /// The end of the last time that has not counted as silence.
    paused_until: Duration,
    /// The time of the next step, and its places among contents and files. `None`: that pass is complete.
    reclaim: (Duration, Option<contents::Cursor>, Option<Key>),
    sweep: (Duration, Sweep),
    /// The rules have changed since the sweep began, or the voters have first answered.
    sweeps_again: bool,
    /// The last time at which it had a session. `None`: it serves no snapshot.
    snapshot_used: Option<Duration>,
}

impl<C> Service<C> {
    /// Takes over an object store.
    ///
    /// The caller has read `base` and the `content` of the ring after the predecessor was fenced.
    pub fn recover(base: Box<dyn Base>, ring: Ring, content: &[u8], now: Now) -> Result<Self, Fault> {
        let (mut tables, checkpoint) = Tables::open(base)?;
        let (log, rewrite) = Log::replay(ring, content, checkpoint, |transaction| tables.apply(transaction))?;
        let now = now.boot;
        let serves_from = if Mutation::PredecessorIgnored.is_on() { now } else { now + TAKEOVER_WAIT };
        Ok(Self {
            sessions: Sessions::load(&tables.begin(), now)?,
            tables,
            log,
            actions: rewrite.into_iter().map(Action::Log).collect(),
            serves_from,
            early: VecDeque::new(),
            parked: Vec::new(),
            waiting: Vec::new(),
            lease_end: Duration::ZERO,
            log_sent: now,
            probe_sent: None,
            checkpoint: (now, checkpoint.log_offset),
            is_checkpoint_wanted: false,
            budget_bytes: u64::MAX,
            keys_max: usize::MAX,
            runs: BTreeMap::new(),
            level: FeatureLevel::FIRST,
            clocks: None,
            has_buckets: true,
            last_tick: now,
            paused_until: now,
            reclaim: (serves_from, None, None),
            sweep: (serves_from, Sweep::default()),
            sweeps_again: false,
            snapshot_used: None,
        })
    }

    /// Tells the service its object store, before the first request. That of a snapshot refuses all changes.
    pub fn begin(&mut self, object_store: &ObjectStore) -> Result<(), Fault> {
        self.snapshot_used = object_store.is_snapshot().then_some(self.serves_from);
        self.tables.branch = object_store.branch;
        self.has_buckets = object_store.kind() == StoreKind::Objects;
        if object_store.kind() == StoreKind::Files {
            self.change(|txn, sessions| files::create_root(txn, sessions, object_store))?;
        }
        // One change for each, because all together may exceed the log.
        for session in self.sessions.foreign(object_store.id) {
            self.change(|txn, sessions| sessions.remove(txn, session))?;
        }
        Ok(())
    }

    /// The oldest name in the root of a file system. It may not be in the log yet.
    pub fn oldest_name(&self) -> Result<Option<bytes::Bytes>, Fault> {
        files::oldest_name(&self.tables.begin())
    }

    /// Whether it serves a snapshot that has had no client for a while. The driver then ends it.
    pub fn is_unused(&self) -> bool {
        self.sessions.is_empty()
            && self.snapshot_used.is_some_and(|used| self.last_tick >= used + SNAPSHOT_UNUSED_MAX)
    }

    /// Limits the changes that wait for a checkpoint, so that the database surely has space for them.
    ///
    /// Beyond the limit, requests that need further space are delayed. With 0, they are refused.
    pub const fn set_budget(&mut self, bytes: u64) {
        self.budget_bytes = bytes;
    }

    /// Limits the keys of a checkpoint, each of which may copy a page of the database. Beyond it, all changes are delayed.
    pub const fn set_keys_max(&mut self, count: usize) {
        self.keys_max = count;
    }

    fn has_keys_max(&self) -> bool {
        self.tables.recent_keys() >= self.keys_max
    }

    /// Names the run of each node's xsan-meta. The sessions of other runs end sooner.
    pub fn set_runs(&mut self, runs: BTreeMap<u32, u64>) {
        self.runs = runs;
    }

    /// Sets the feature level of the cluster. It must not be lower than the one that an earlier service had.
    pub const fn set_level(&mut self, level: FeatureLevel) {
        self.level = level;
    }

    /// Takes the wall clocks of the voters, by which objects get their times, and ages and retentions end.
    pub fn on_clocks(&mut self, now: Now, clocks: Clocks) {
        let new = Reading { clocks, arrived: now.boot };
        if self.clocks.is_none() {
            self.sweep_soon(now.boot);
        }
        self.clocks = self.clocks.filter(|old| old.outweighs(new)).or(Some(new));
    }

    fn sweep_soon(&mut self, now: Duration) {
        (self.sweep.0, self.sweeps_again) = (self.sweep.0.min(now + TICK), true);
    }

    fn cluster(&self, now: Now) -> Cluster {
        Cluster { level: self.level, clocks: self.clocks.map(|reading| reading.at(now.boot)) }
    }

    fn room(&self) -> Room {
        match self.budget_bytes {
            _ if self.log.is_overloaded() || self.has_keys_max() => Room::Overloaded,
            0 => Room::Full,
            budget if self.log.pending_bytes() >= budget => Room::Tight,
            _ => Room::Free,
        }
    }

    /// Carries out a request. `now` must have been read after its arrival.
    pub fn on_request(&mut self, now: Now, caller: C, request: Request) -> Result<(), Fault> {
        if now.boot < self.serves_from {
            self.early.push_back((caller, request));
            return Ok(());
        }
        self.attempt(now, Parked { caller, request, arrived: now.boot })
    }

    fn attempt(&mut self, now: Now, Parked { caller, request, arrived }: Parked<C>) -> Result<(), Fault> {
        let (mut txn, bytes_max) = (self.tables.begin(), self.log.change_bytes_max());
        self.sessions.leases.advance(now.boot);
        let may_wait = now.boot < arrived + PARKED_MAX;
        let (cluster, is_read_only) = (self.cluster(now), self.snapshot_used.is_some());
        let terms = Terms {
            arrived,
            unix_ms: cluster.stamp_unix_ms(now.unix_ms),
            cluster,
            room: self.room(),
            bytes_max,
            may_wait,
            is_read_only,
        };
        let Some(answer) = execute(&mut txn, &mut self.sessions, terms, &request)? else {
            self.parked.push(Parked { caller, request, arrived });
            return Ok(());
        };
        let has_cache = request.lease_ms != 0 && self.level >= FeatureLevel::NAME_LEASES;
        let is_leased = match caching::searched(&request, &answer).filter(|_| has_cache) {
            Some(directory) => self.sessions.lease(&mut txn, &request, directory)?,
            None => false,
        };
        let (changes, mut position) = txn.finish();
        let caching = match has_cache {
            true => {
                caching::describe(&request, changes.as_ref(), position.max(self.log.position()), is_leased)?
            }
            false => None,
        };
        match changes {
            Some(changes) => self.commit(changes),
            // The end of the session may not be in the log yet.
            None if answer.is_refusal(Code::SessionEnded) => position = self.tables.position(),
            None => {}
        }
        if matches!(request.body, Some(Asked::Configure(_) | Asked::CloseBucket(_))) {
            self.sweep_soon(now.boot);
        }
        if matches!(&answer, Answer::Quota(quota) if quota.is_counting) {
            self.reclaim.0 = self.reclaim.0.min(now.boot + STEP_PAUSE);
        }
        self.waiting.push(Waiting { caller, answer, caching, position, arrived: now.boot });
        Ok(())
    }

    fn commit(&mut self, changes: proto::Transaction) {
        self.tables.apply(&changes);
        self.log.append(changes);
    }

    fn change<T>(
        &mut self,
        work: impl FnOnce(&mut Transaction, &mut Sessions) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let mut txn = self.tables.begin();
        let result = work(&mut txn, &mut self.sessions)?;
        if let (Some(changes), _) = txn.finish() {
            self.commit(changes);
        }
        Ok(result)
    }

    /// The last `Action::Log` has succeeded.
    pub fn on_logged(&mut self) {
        self.log.on_written();
        self.lease_end = self.lease_end.max(self.log_sent + LEASE);
    }

    /// The last `Action::Probe` has succeeded.
    pub fn on_probed(&mut self) {
        self.lease_end = self.lease_end.max(self.probe_sent.take().expect("a probe is in flight") + LEASE);
    }

    /// Asks for a checkpoint even without changes, unless one is being written. The database has work of its own.
    pub const fn want_checkpoint(&mut self) {
        self.is_checkpoint_wanted = true;
    }

    /// The last `Action::Checkpoint` has succeeded, and `base` shows it.
    pub fn on_checkpoint(&mut self, base: Box<dyn Base>) {
        self.tables.on_checkpoint(base);
        self.log.free(self.checkpoint.1);
    }

    /// An `Action::Fence` has succeeded.
    pub fn on_fenced(&mut self, session: u64) -> Result<(), Fault> {
        self.change(|txn, sessions| sessions.on_fenced(txn, session))
    }

    /// The latest time for the next call of `turn`.
    pub fn next_turn(&self) -> Duration {
        self.next_tick().min(self.parked_until())
    }

    fn next_tick(&self) -> Duration {
        (self.last_tick + RECLAIM_INTERVAL).min(self.reclaim.0).min(self.sweep.0)
    }

    fn parked_until(&self) -> Duration {
        self.parked.first().map_or(Duration::MAX, |first| first.arrived + PARKED_MAX)
    }

    /// Does the work that is due, and returns all actions. The driver calls it after each batch of events.
    pub fn turn(&mut self, now: Now) -> Result<Vec<Action<C>>, Fault> {
        if now.boot >= self.next_tick() {
            self.tick(now)?;
        }
        while let Some((caller, request)) = self.early.pop_front_if(|_| now.boot >= self.serves_from) {
            self.on_request(now, caller, request)?;
        }
        self.sessions.leases.advance(now.boot);
        for ending in self.sessions.fences(self.log.position()) {
            if Mutation::SessionUnfenced.is_on() {
                self.on_fenced(ending.session)?;
            } else {
                self.actions.push(Action::Fence(ending));
            }
        }
        while self.sessions.take_stirred() || now.boot >= self.parked_until() {
            std::mem::take(&mut self.parked).into_iter().try_for_each(|parked| self.attempt(now, parked))?;
        }
        self.maybe_checkpoint(now.boot);
        if let Some(pieces) = self.log.next_write() {
            self.log_sent = now.boot;
            self.actions.push(Action::Log(pieces));
        }
        self.answer(now.boot);
        Ok(std::mem::take(&mut self.actions))
    }

    fn maybe_checkpoint(&mut self, now: Duration) {
        let is_tight = self.budget_bytes != 0 && self.log.pending_bytes() >= self.budget_bytes / 2;
        let is_old = now >= self.checkpoint.0 + CHECKPOINT_INTERVAL;
        let is_due =
            self.log.is_crowded() || self.has_keys_max() || self.log.is_needed() && (is_tight || is_old);
        if (std::mem::take(&mut self.is_checkpoint_wanted) || is_due) && !self.tables.is_frozen() {
            self.checkpoint = (now, self.log.end());
            self.actions.push(Action::Checkpoint(self.tables.freeze(self.log.end())));
            if Mutation::LogFreedEarly.is_on() {
                self.log.free(self.log.end());
            }
        }
    }

    fn answer(&mut self, now: Duration) {
        let (logged, lease_end) = (self.log.position(), self.lease_end);
        let is_logged = |one: &Waiting<C>| one.position <= logged || Mutation::AnsweredUnlogged.is_on();
        let is_leased = |one: &Waiting<C>| one.arrived < lease_end || Mutation::ServiceLeaseIgnored.is_on();
        for one in self.waiting.extract_if(.., |one| is_logged(one) && is_leased(one)) {
            let reply = Reply { position: logged, caching: one.caching, body: Some(one.answer) };
            self.actions.push(Action::Answer(one.caller, reply));
        }
        if self.probe_sent.is_none() && !self.log.is_writing() && self.waiting.iter().any(is_logged) {
            self.probe_sent = Some(now);
            self.actions.push(Action::Probe);
        }
    }

    fn tick(&mut self, now: Now) -> Result<(), Fault> {
        // A gateway sends its next beat only after the answer to the last one.
        let oldest = self.waiting.first().map_or(self.last_tick, |one| one.arrived.min(self.last_tick));
        self.last_tick = now.boot;
        if now.boot.saturating_sub(oldest) >= PAUSE_MIN {
            self.sessions.on_pause(oldest.max(std::mem::replace(&mut self.paused_until, now.boot))..now.boot);
        }
        let runs = self.runs.clone();
        self.change(|txn, sessions| {
            sessions.end_silent(txn, now.boot, &runs);
            Ok(())
        })?;
        if !self.sessions.is_empty() {
            self.snapshot_used = self.snapshot_used.and(Some(now.boot));
        }
        // The space of a snapshot is never used again, so it needs no reclaiming.
        if self.room() == Room::Overloaded || self.snapshot_used.is_some() {
            (self.reclaim.0, self.sweep.0) =
                (self.reclaim.0.max(now.boot + TICK), self.sweep.0.max(now.boot + TICK));
        }
        if now.boot >= self.reclaim.0 {
            self.reclaim(now)?;
        }
        if now.boot >= self.sweep.0 {
            let (sweep, cluster) = (std::mem::take(&mut self.sweep.1), self.cluster(now));
            let origin = Origin { unix_ms: cluster.stamp_unix_ms(now.unix_ms), cluster, ..Origin::default() };
            self.change(|txn, _| cluster.confirm(txn))?;
            let next = self.change(|txn, _| match sweep.step(txn, origin) {
                Ok(next) => Ok(next),
                Err(Stop::Failed(fault)) => Err(fault),
                Err(Stop::Refused(_)) => Err(Fault::Record { kind: 'o' }),
            })?;
            let goes_on = next.is_some() || std::mem::take(&mut self.sweeps_again);
            self.sweep =
                (now.boot + if goes_on { STEP_PAUSE } else { SWEEP_INTERVAL }, next.unwrap_or_default());
        }
        Ok(())
    }

    fn reclaim(&mut self, now: Now) -> Result<(), Fault> {
        let (content, file) = match (self.reclaim.1.take(), self.reclaim.2.take()) {
            (None, None) => (Some(contents::Cursor::default()), Some(Key::new())),
            places => places,
        };
        let clocks = self.cluster(now).clocks;
        let (content, file, is_counting, has_dirty) = self.change(|txn, sessions| {
            clocks.map_or(Ok(()), |clocks| sessions::forget_repeats(txn, clocks.reached_unix_ms))?;
            let is_unread = |content, position| sessions.is_unread(content, position);
            let content = content.map(|at| contents::reclaim(txn, at, is_unread)).transpose()?.flatten();
            let file = file.map(|from| files::reclaim::step(txn, sessions, from)).transpose()?.flatten();
            Ok((content, file, files::counting::step(txn)?, space::has_dirty(txn)?))
        })?;
        let has_room = self.room() == Room::Free;
        let may_tally = has_room && self.has_buckets && self.level >= FeatureLevel::BUCKET_RULES;
        let (tallies, has_notices) =
            self.change(|txn, _| Ok((may_tally && tally::step(txn)?, notices::are_waiting(txn)?)))?;
        self.actions.extend(has_notices.then_some(Action::Notify));
        let goes_on = content.is_some() || file.is_some() || is_counting && has_room || tallies;
        let pause = if goes_on { STEP_PAUSE } else { RECLAIM_INTERVAL };
        self.reclaim = (now.boot + pause, content, file);
        self.actions.extend(has_dirty.then_some(Action::Zero));
        Ok(())
    }
}
