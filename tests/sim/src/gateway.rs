//! The simulated gateways: they route the operations of clients, retry them, and record their results in the ledger.
//!
//! `workload` submits the operations. A gateway follows the rules of `volume::client` in the data plane:
//! - It retries an operation with back-off as long as the error code allows.
//! - When the gateway's process dies, the result of its operations is unknown.

use std::collections::{BTreeMap, BTreeSet};

use xsan_dataplane::replication::GroupOperation;
use xsan_dataplane::volume::Route;
use xsan_dataplane::volume::dirty::{Cover, DirtyGroups, knows_pools, sole_writer_since};
use xsan_dataplane::volume::pending::Answer;
use xsan_formats::error::{Code, Retry};
use xsan_formats::ids::{BlockKey, FencingToken, GroupId, MapVersion, VolumeHandle};
use xsan_formats::map::{Pool, Volume, min_replicas};

use crate::moves;
use crate::plan::{MS, SECOND};
use crate::process::{Purpose, data_of};
use crate::world::{Event, World};

const IO_TIMEOUT: u64 = 30 * SECOND;
/// An operation may still time out for this long after the last fault. Later timeouts are violations.
const LATE_AFTER_FAULTS_MAX: u64 = 15 * SECOND;
const BACKOFF_FIRST: u64 = 2 * MS;
const BACKOFF_MAX: u64 = 50 * MS;

/// The operations in flight through the gateways of all hosts.
#[derive(Default)]
pub struct Gateways {
    operations: BTreeMap<u64, PendingOperation>,
    /// The number of the last operation.
    last: u64,
    /// Failed operations by error.
    pub errors: BTreeMap<String, u64>,
    /// The longest time that an operation has taken since `take_stalls`, by host.
    stalls: BTreeMap<usize, u64>,
    /// For each host, the number of its newest write that still needed a flush when it was answered.
    unflushed: BTreeMap<usize, u64>,
    /// The number of the newest flush of all groups that has succeeded.
    whole_flush: u64,
}

/// A client operation that has no answer yet.
struct PendingOperation {
    client: Option<usize>,
    host: usize,
    kind: Kind,
    started: u64,
    deadline: u64,
    backoff: u64,
    /// Number of attempts so far.
    attempts: u32,
    /// The token in its requests. `None`: it is for a snapshot or clone, or a flush.
    token: Option<FencingToken>,
    /// The first map in which this token has ended.
    ended_in: Option<MapVersion>,
    /// The last answer was that this block has moved.
    moved: Option<BlockKey>,
    /// The route of the last attempt.
    route: Option<Route>,
}

enum Kind {
    /// An operation on one block, and so on one group.
    One { group: GroupId, operation: GroupOperation },
    /// A flush of all groups of the pool.
    Flush {
        /// Groups that no answer has covered yet.
        missing: BTreeSet<GroupId>,
        /// Calls of the current attempt without an answer.
        calls: usize,
        /// The last error.
        refusal: Code,
        /// `None`: the gateway does not know the volume, or has no process.
        cover: Option<Cover>,
        is_whole: bool,
    },
}

impl Gateways {
    /// The number that the next operation gets.
    pub const fn next_number(&self) -> u64 {
        self.last + 1
    }

    /// The number of operations in flight.
    pub fn in_flight(&self) -> usize {
        self.operations.len()
    }

    /// The operations in flight that are no flushes, each with its host and its group.
    pub fn on_blocks(&self) -> impl Iterator<Item = (usize, GroupId, &GroupOperation)> {
        self.operations.values().filter_map(|pending| match &pending.kind {
            Kind::One { group, operation } => Some((pending.host, *group, operation)),
            Kind::Flush { .. } => None,
        })
    }

    /// Records that a client has lost its volume, which is worse than any wait.
    pub fn stall_for_good(&mut self, host: usize) {
        self.stalls.insert(host, u64::MAX);
    }

    /// The times of the operations that have ended since the last call, and of those in flight, each with its host.
    pub fn take_stalls(&mut self, now: u64) -> Vec<(usize, u64)> {
        let waiting = self.operations.values().map(|pending| (pending.host, now - pending.started));
        std::mem::take(&mut self.stalls).into_iter().chain(waiting).collect()
    }

    /// Whether another host has written since the last flush of all groups began.
    pub fn has_writes_of_others(&self, host: usize) -> bool {
        self.unflushed.iter().any(|(other, write)| *other != host && *write > self.whole_flush)
    }

    /// Whether a client has an operation in flight through this host.
    pub fn uses(&self, host: usize) -> bool {
        self.operations.values().any(|pending| pending.host == host)
    }

    /// Notes the operations in flight whose attachment has ended in this version of the map.
    pub fn note_ended(&mut self, volume: &Volume, version: MapVersion) {
        let is_ended =
            |pending: &&mut PendingOperation| pending.token.is_some_and(|token| !volume.accepts(token));
        let ended = self.operations.values_mut().filter(is_ended);
        ended.for_each(|pending| {
            pending.ended_in.get_or_insert(version);
        });
    }

    /// The operations in flight whose attachment had ended before this version of the map.
    pub fn ended_before(&self, version: MapVersion) -> Vec<u64> {
        let is_ended = |pending: &PendingOperation| pending.ended_in.is_some_and(|ended| ended <= version);
        self.operations.iter().filter(|(_, pending)| is_ended(pending)).map(|(number, _)| *number).collect()
    }

    /// Whether an operation in flight is for the snapshot or clone with this handle.
    pub fn uses_handle(&self, handle: VolumeHandle) -> bool {
        let uses = |pending: &PendingOperation| match &pending.kind {
            Kind::One { operation, .. } => operation.key().is_some_and(|key| key.handle() == handle),
            Kind::Flush { .. } => false,
        };
        self.operations.values().any(uses)
    }

    /// Describes the oldest operation in flight; `None` if there is none.
    pub fn oldest(&self) -> Option<String> {
        let (number, oldest) = self.operations.iter().next()?;
        let what = match &oldest.kind {
            Kind::One { group, operation } => format!("{} in group {group}", name(operation)),
            Kind::Flush { missing, .. } => format!("flush, {} groups have not answered", missing.len()),
        };
        Some(format!("operation {number} through host {} is in flight: {what}", oldest.host))
    }
}

const fn name(operation: &GroupOperation) -> &'static str {
    match operation {
        GroupOperation::Read { .. } => "read",
        GroupOperation::Write { .. } => "write",
        GroupOperation::WriteSectors { .. } => "sub-page write",
        GroupOperation::Zero { .. } => "write-zeroes",
        GroupOperation::BlockStatus { .. } => "block status",
        GroupOperation::Holders { .. } => "question about layers",
        GroupOperation::Blocks { .. } => "list of blocks",
        GroupOperation::Place { .. } => "part of a move",
        GroupOperation::Flush => "flush",
    }
}

/// Whether this is a block of the volume, and not of a snapshot or clone.
fn is_volume(key: BlockKey) -> bool {
    key.handle() == VolumeHandle::FIRST
}

impl World {
    /// Starts an operation and records it in the ledger.
    pub fn submit_operation(&mut self, client: Option<usize>, host: usize, operation: GroupOperation) {
        self.gateways.last += 1;
        let number = self.gateways.last;
        let access = self.access_of(&operation, number);
        self.ledger.begin(number, access);
        let kind = match operation {
            GroupOperation::Flush => {
                // The pools that may have writes of the volume, as its gateway knows them.
                let known = self.hosts[host].process.as_ref().map(|process| process.map.clone());
                // Without the volume, the gateway waits for a newer map.
                let known = known.filter(|map| moves::volume(map).is_some());
                let map = known.as_deref().unwrap_or_else(|| self.control.state.map());
                let volume = moves::volume(map);
                let moves_to = volume.and_then(|volume| map.move_of(volume));
                let ids = volume.map(|volume| volume.pool).into_iter().chain(moves_to.map(|one| one.pool));
                let ids = BTreeSet::from_iter(ids);
                let pools = ids.iter().filter_map(|pool| map.pools.get(pool));
                let cover = self.begin_flush(host);
                let needed = |pool: &Pool| {
                    cover.as_ref().map_or_else(|| pool.groups().collect(), |cover| cover.groups(pool))
                };
                let missing: BTreeSet<GroupId> = pools.clone().flat_map(needed).collect();
                let is_whole = missing.len() == pools.flat_map(Pool::groups).count();
                if !is_whole {
                    self.on_partial_flush(host);
                }
                Kind::Flush { missing, calls: 0, refusal: Code::GroupInactive, cover, is_whole }
            }
            operation => {
                let key = operation.key().expect("only a flush has none");
                let group = self.place_of(key).0;
                Kind::One { group, operation }
            }
        };
        // The host's map may be old, so the attachment may have ended already.
        // Snapshots and clones are not opened, so their handles are their tokens.
        let is_opened =
            matches!(&kind, Kind::One { operation, .. } if operation.key().is_some_and(is_volume));
        let token = is_opened.then(|| self.token(host).unwrap_or(VolumeHandle::FIRST.as_token()));
        let ended_in = token.and_then(|token| self.ended_in(token));
        let pending = PendingOperation {
            client,
            host,
            kind,
            started: self.now,
            deadline: self.now + IO_TIMEOUT,
            backoff: BACKOFF_FIRST,
            attempts: 0,
            token,
            ended_in,
            moved: None,
            route: None,
        };
        self.gateways.operations.insert(number, pending);
        self.try_operation(number);
    }

    /// Whether the gateway would begin a flush now. A real one waits until then.
    pub fn may_flush(&self, host: usize) -> bool {
        let this = &self.hosts[host];
        this.process.as_ref().is_none_or(|process| {
            let has_lease = this.clock(self.now).0 < process.lease_until;
            moves::volume(&process.map).is_none_or(|volume| knows_pools(volume, this.node, has_lease))
        })
    }

    /// Clones have no attachments here, so their writers are unknown.
    fn begin_flush(&self, host: usize) -> Option<Cover> {
        let this = &self.hosts[host];
        let process = this.process.as_ref()?;
        let has_lease = this.clock(self.now).0 < process.lease_until;
        let since = sole_writer_since(&process.map, moves::volume(&process.map)?, this.node);
        Some(
            process.dirty.begin_flush(
                process.map.version,
                since.filter(|_| has_lease && self.plan.weights.snapshot == 0),
            ),
        )
    }

    pub fn try_operation(&mut self, number: u64) {
        let Some(pending) = self.gateways.operations.get_mut(&number) else { return };
        let host = pending.host;
        if let Some((key, route)) = pending.moved.take().zip(pending.route) {
            self.on_moved(host, key, route);
        }
        let Some(pending) = self.gateways.operations.get(&number) else { return };
        let key = match &pending.kind {
            Kind::One { operation, .. } => operation.key(),
            Kind::Flush { .. } => None,
        };
        let place = key.and_then(|key| self.locate(pending.host, key));
        let pending = self.gateways.operations.get_mut(&number).expect("found above");
        let (host, token, is_first) = (pending.host, pending.token, pending.attempts == 0);
        (pending.attempts, pending.route) = (pending.attempts + 1, place);
        match &mut pending.kind {
            Kind::One { group, operation } => {
                let mut operation = operation.clone();
                let Some(Route { group: located, lineage, .. }) = place else {
                    return self.retry_or_fail(number, Code::GroupInactive);
                };
                *group = located;
                operation.set_lineage(lineage);
                let group = located;
                if let Some(token) = token {
                    operation.set_token(token);
                    if !self.accepts(host, token) {
                        return self.retry_or_fail(number, Code::Fenced);
                    }
                }
                let durability = self.plan.durability();
                if is_first
                    && matches!(operation, GroupOperation::Read { .. })
                    && self
                        .start_call(host, Purpose::LocalRead(number), group, durability, operation.clone())
                        .is_some()
                {
                    return;
                }
                if self.start_call(host, Purpose::Client(number), group, durability, operation).is_none() {
                    self.retry_or_fail(number, Code::GroupInactive);
                }
            }
            Kind::Flush { missing, .. } => {
                let process = self.hosts[host].process.as_ref();
                missing.retain(|group| process.is_none_or(|process| !process.map.has_removed(group.pool())));
                if missing.is_empty() {
                    return self.end(number, |ledger, repeated| ledger.answered(number, None, repeated));
                }
                let missing = missing.clone();
                let asked = self.start_flushes(host, number, &missing);
                let pending =
                    self.gateways.operations.get_mut(&number).expect("the operation was found above");
                if let Kind::Flush { calls, .. } = &mut pending.kind {
                    *calls = asked;
                }
                if asked == 0 {
                    self.retry_or_fail(number, Code::GroupInactive);
                }
            }
        }
    }

    /// A write needs no flush only if each of its replicas is on a host without a volatile cache.
    fn check_stable_answer(&mut self) {
        self.count("write stable without a flush");
        let hosts = (0..self.hosts.len()).filter(|host| self.plan.write_through >> host & 1 == 1).count();
        // Only moves change the number of replicas.
        let needed = if self.plan.weights.move_data == 0 { min_replicas(self.plan.replica_count) } else { 1 };
        if hosts < usize::from(needed) {
            self.ledger.violation =
                Some(format!("a write is called stable, but only {hosts} hosts have no cache"));
        }
    }

    /// Handles the answer to one call of operation `number`.
    pub fn on_answer(&mut self, dirty: &DirtyGroups, number: u64, result: Result<Answer, Code>) {
        if matches!(&result, Ok(Answer::Reply(_, served)) if served.is_stable) {
            self.check_stable_answer();
        }
        let Some(pending) = self.gateways.operations.get_mut(&number) else { return };
        match (&mut pending.kind, result) {
            (Kind::One { group, operation }, Ok(Answer::Reply(reply, served))) => {
                if operation.needs_flush(self.plan.durability()) && !served.is_stable {
                    dirty.on_written(*group, self.control.state.version());
                    if pending.ended_in.is_none() {
                        let newest = self.gateways.unflushed.entry(pending.host).or_default();
                        *newest = number.max(*newest);
                    }
                }
                let (group, data) = (*group, data_of(reply));
                // The pool of a late answer may be removed.
                if let Some(acknowledged) =
                    self.control.state.map().groups.get(&group).map(|group| self.acknowledged(group))
                {
                    let known = self.acknowledged.entry(group).or_default();
                    *known = acknowledged.max(*known);
                }
                self.end(number, |ledger, repeated| {
                    ledger.answered(number, data.as_ref().map(|data| &data.bytes[..]), repeated);
                });
            }
            (Kind::One { operation, .. }, Err(Code::Moved)) => {
                pending.moved = operation.key();
                self.retry_or_fail(number, Code::Moved);
            }
            (Kind::One { .. }, Err(code)) => self.retry_or_fail(number, code),
            (Kind::Flush { missing, calls, refusal, cover, is_whole }, result) => {
                match result {
                    Ok(Answer::Flushed(covered)) => covered.iter().for_each(|group| {
                        missing.remove(group);
                    }),
                    Ok(Answer::Reply(..)) => {}
                    Err(code) => *refusal = code,
                }
                *calls -= 1;
                if *calls > 0 {
                    return;
                }
                let (done, refusal) = (missing.is_empty(), *refusal);
                if done {
                    cover.iter().for_each(|cover| dirty.on_flushed(cover));
                    if *is_whole {
                        self.gateways.whole_flush = number.max(self.gateways.whole_flush);
                    }
                    self.end(number, |ledger, repeated| ledger.answered(number, None, repeated));
                } else {
                    self.retry_or_fail(number, refusal);
                }
            }
            (Kind::One { .. }, Ok(Answer::Flushed(_))) => unreachable!("only a flush gets this answer"),
        }
    }

    /// The state of an operation's group at its primary, for the report of a violation.
    fn describe_group_of(&self, operation: u64) -> String {
        let Some(Kind::One { group, operation }) =
            self.gateways.operations.get(&operation).map(|one| &one.kind)
        else {
            return String::new();
        };
        let primary = self.control.state.map().groups.get(group).and_then(|group| group.primary);
        let process = primary.and_then(|node| self.hosts[node.0 as usize - 1].process.as_ref());
        let state = process.map(|process| process.driver.replication.describe(*group)).unwrap_or_default();
        format!("{} of block {:?}, group {group}: {state}", name(operation), operation.key())
    }

    /// Handles a failed attempt: schedules a retry, or ends the operation with `code`.
    fn retry_or_fail(&mut self, number: u64, code: Code) {
        let Some(pending) = self.gateways.operations.get_mut(&number) else { return };
        let (late, ended_in) = (self.now >= pending.deadline, pending.ended_in);
        if code.retry() == Retry::Never || late {
            self.log(|| format!("operation {number} ends with {code}"));
            *self.gateways.errors.entry(code.to_string()).or_default() += 1;
            let excused = match code {
                Code::StorageFull => self.plan.is_short_of_space(),
                Code::Fenced => ended_in.is_some(),
                _ => late && self.now < self.faults_end.saturating_add(LATE_AFTER_FAULTS_MAX),
            };
            if !excused {
                let state = self.describe_group_of(number);
                self.ledger.violation = Some(format!("operation {number} ends with {code}\n{state}"));
            }
            return self.end(number, |ledger, repeated| ledger.failed(number, repeated));
        }
        let wait = pending.backoff;
        pending.backoff = (wait * 2).min(BACKOFF_MAX);
        self.after(wait, Event::Retry { operation: number });
    }

    fn end(&mut self, number: u64, note: impl FnOnce(&mut crate::check::Ledger, bool)) {
        let Some(pending) = self.gateways.operations.remove(&number) else { return };
        note(&mut self.ledger, pending.attempts > 1);
        let took = self.now - pending.started;
        self.ledger.longest_ns = self.ledger.longest_ns.max(took);
        let stall = self.gateways.stalls.entry(pending.host).or_default();
        *stall = took.max(*stall);
        if let Some(client) = pending.client {
            self.workload.on_ended(client);
        }
    }

    /// Ends all operations through a host whose gateway died.
    pub fn fail_operations(&mut self, host: usize) {
        self.places.end_of(host);
        self.workload.on_gateway_lost(host);
        let lost: Vec<u64> = self
            .gateways
            .operations
            .iter()
            .filter(|(_, pending)| pending.host == host)
            .map(|(number, _)| *number)
            .collect();
        for number in lost {
            self.end(number, |ledger, repeated| ledger.failed(number, repeated));
        }
    }
}
