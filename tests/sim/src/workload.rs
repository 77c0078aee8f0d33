//! Simulated clients. Each one keeps some operations in flight through the gateway of one host.
//!
//! The gateway follows the rules of `volume::client` in the data plane:
//! - It retries an operation with back-off as long as the error code allows.
//! - When the gateway's process dies, the result of its operations is unknown.
//! - The clients of a dead gateway move to another host.

mod cold;

use std::collections::{BTreeMap, BTreeSet};

use xsan_dataplane::disk::buffers::{Buffer, CLASS_BYTES, Claim};
use xsan_dataplane::replication::GroupOperation;
use xsan_dataplane::store::PageData;
use xsan_dataplane::volume::Route;
use xsan_dataplane::volume::dirty::{Cover, DirtyGroups, is_sole_writer, knows_pools};
use xsan_dataplane::volume::pending::Answer;
use xsan_protocol::checksum::page_checksums;
use xsan_protocol::error::{Code, Retry};
use xsan_protocol::ids::{
    BlockIndex, BlockKey, FencingToken, GroupId, Layer, Lineage, MapVersion, VolumeHandle, VolumeId,
};
use xsan_protocol::map::min_replicas;
use xsan_protocol::map::{Pool, Volume};
use xsan_protocol::units::{PAGE_SIZE, PAGES_PER_UNIT, PageRange, SECTOR_SIZE};

use crate::check::{Access, CLONE, SectorRange, fill};
use crate::moves;
use crate::plan::{MS, Plan, SECOND, US};
use crate::process::{Purpose, data_of};
use crate::world::{Event, TICK, World};

const IO_TIMEOUT: u64 = 30 * SECOND;
/// An operation may still time out for this long after the last fault. Later timeouts are violations.
const LATE_AFTER_FAULTS_MAX: u64 = 15 * SECOND;
/// Longest time without free buffers, unless requests in flight or a hanging device hold them.
const STARVED_TICKS_MAX: u64 = SECOND / TICK;
const BACKOFF_FIRST: u64 = 2 * MS;
const BACKOFF_MAX: u64 = 50 * MS;
/// Pages that read-only clients use.
/// They are few, so that writes stuck at a cut-off primary rarely block these reads.
const READ_PAGES: [u16; 4] = [1, 14, 30, 2];
const SECTORS_PER_PAGE: u16 = (PAGE_SIZE / SECTOR_SIZE as usize) as u16;
/// Number of blocks that the final check writes if the devices are too small for all blocks.
const BLOCKS_WRITTEN_FULL: u32 = 4;

pub struct Workload {
    /// Whether clients start new operations.
    pub running: bool,
    clients: Vec<Client>,
    operations: BTreeMap<u64, PendingOperation>,
    next: u64,
    /// Failed operations by error.
    pub errors: BTreeMap<String, u64>,
    /// The clone that clients use, and its handle.
    pub clone: Option<(VolumeId, VolumeHandle)>,
    /// Snapshots that an operator has asked to delete. Clients no longer read them.
    pub doomed: BTreeSet<VolumeHandle>,
    /// When each host last asked to open the volume.
    pub opened_at: BTreeMap<usize, u64>,
    /// Ticks for which a host has had no free buffer for its clients, by host and buffer size.
    starved_ticks: BTreeMap<(usize, usize), u64>,
    /// The longest time that an operation has taken since `take_stalls`, by host.
    stalls: BTreeMap<usize, u64>,
}

struct Client {
    host: usize,
    in_flight: usize,
    /// The page that a read-only client reads; `None` for other clients.
    reads: Option<u16>,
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
    },
}

impl Workload {
    pub fn new(plan: &Plan) -> Self {
        let client = |client: usize| {
            let reads = client.checked_sub(plan.clients).map(|reader| READ_PAGES[reader % READ_PAGES.len()]);
            Client { host: client % plan.nodes, in_flight: 0, reads }
        };
        let clients = (0..plan.clients + plan.readers).map(client);
        Self {
            running: false,
            clients: clients.collect(),
            operations: BTreeMap::new(),
            next: 0,
            errors: BTreeMap::new(),
            clone: None,
            doomed: BTreeSet::new(),
            opened_at: BTreeMap::new(),
            starved_ticks: BTreeMap::new(),
            stalls: BTreeMap::new(),
        }
    }

    /// The times of the operations that have ended since the last call, and of those in flight, each with its host.
    pub fn take_stalls(&mut self, now: u64) -> Vec<(usize, u64)> {
        let waiting = self.operations.values().map(|pending| (pending.host, now - pending.started));
        std::mem::take(&mut self.stalls).into_iter().chain(waiting).collect()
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

pub fn key(block: u32) -> BlockKey {
    BlockKey { lineage: Lineage(1), layer: Layer(0), index: BlockIndex(block) }
}

/// Whether this is a block of the volume, and not of a snapshot or clone.
fn is_volume(key: BlockKey) -> bool {
    key.handle() == VolumeHandle::FIRST
}

impl Workload {
    /// The key of a block of the volume or the clone.
    fn key(&self, block: u32) -> BlockKey {
        match self.clone {
            Some((_, handle)) if block >= CLONE => key(block - CLONE).with_handle(handle),
            _ => key(block),
        }
    }

    /// The number of a block of the volume or the clone; `None` for one of a snapshot.
    fn block(&self, key: BlockKey) -> Option<u32> {
        match self.clone {
            _ if key.handle() == VolumeHandle::FIRST => Some(key.index.0),
            Some((_, handle)) if key.handle() == handle => Some(key.index.0 + CLONE),
            _ => None,
        }
    }
}

impl World {
    pub fn start_clients(&mut self) {
        for client in 0..self.workload.clients.len() {
            self.after(1 + client as u64, Event::Client { client });
        }
    }

    /// A client wakes up and starts an operation if its queue depth allows.
    pub fn client(&mut self, client: usize) {
        let least = if self.workload.running { 50 * US } else { 5 * MS };
        let wait = self.plan.think_ns / 2 + self.random.below(self.plan.think_ns + least);
        self.after(wait, Event::Client { client });
        let idle = self.workload.clients[client].in_flight < self.plan.depth;
        if !self.workload.running || !idle {
            return;
        }
        let Client { host, reads, .. } = self.workload.clients[client];
        let stays = self.present().any(|present| present == host) && !self.is_leaving(host);
        if self.plan.lasting.is_some() && (self.hosts[host].process.is_none() || self.token(host).is_none()) {
            // The client stays with its host. It has lost its volume, which is worse than any wait.
            self.workload.stalls.insert(host, u64::MAX);
            return;
        }
        if self.plan.one_gateway && stays && self.stays_together(client) {
            return;
        }
        if self.hosts[host].process.is_none()
            || !stays
            || (reads.is_none() && self.plan.lasting.is_none() && self.random.one_in(500))
        {
            self.workload.clients[client].host = self.random_host();
            return;
        }
        if self.token(host).is_none() {
            return self.open_volume(host);
        }
        let operation = match reads {
            Some(page) => {
                let key = key(self.block_served_by(host, client));
                Some(GroupOperation::Read { key, pages: PageRange::new(page, 1) })
            }
            None => self.random_operation(host),
        };
        if let Some(operation) = operation {
            self.workload.clients[client].in_flight += 1;
            self.submit_operation(Some(client), host, operation);
        }
    }

    /// Lets all clients follow the first one to its host, and closes the volume behind them.
    /// They mostly wait for a gateway that restarts. Returns whether the client does nothing else now.
    fn stays_together(&mut self, client: usize) -> bool {
        let (host, first) = (self.workload.clients[client].host, self.workload.clients[0].host);
        if self.plan.hops_often() && client > 0 && host == first && self.random.one_in(20) {
            self.workload.clients[client].host = self.random_host();
            return true;
        }
        if host != first && self.random.one_in(10) {
            self.workload.clients[client].host = first;
            return true;
        }
        let other = self.random_host();
        let is_used = self.workload.uses(other) || self.workload.clients.iter().any(|one| one.host == other);
        if !is_used && self.random.one_in(4) {
            self.close_volume(other);
        }
        self.hosts[host].process.is_none() && !self.plan.seed.is_multiple_of(4)
    }

    /// The first block, counted from block number `client`, that the host serves itself according to its map:
    /// as primary for every other client, else as another member. Returns block number `client` if there is none.
    fn block_served_by(&self, host: usize, client: usize) -> u32 {
        let count = self.plan.blocks;
        let mut blocks = (0..count).map(|block| (block + client as u32) % count);
        let (Some(process), own) = (&self.hosts[host].process, self.hosts[host].node) else { return 0 };
        let serves = |block: &u32| {
            self.locate(host, key(*block)).is_some_and(|Route { group, .. }| match client % 2 {
                0 => process.map.route(group).is_some_and(|(node, ..)| node == own),
                _ => process.map.local_route(group, own).is_some(),
            })
        };
        blocks.find(serves).unwrap_or(client as u32 % count)
    }

    fn random_pages(&mut self) -> PageRange {
        if self.plan.cold.is_some() {
            return self.random_cold_pages(None);
        }
        let starts = [0, 1, 2, 13, 14, 15, 16, 30];
        let first = starts[self.random.index(starts.len())];
        match self.random.below(10) {
            0 => PageRange::new(0, 16),
            1 => PageRange::new(first, 4),
            2 => PageRange::new(0, self.plan.pages_used),
            _ => PageRange::new(first, 1 + self.random.below(2) as u16),
        }
    }

    /// A buffer with the data of a write.
    /// Returns `None` if the pool is empty: a real gateway then stops reading from its clients.
    fn buffer(&mut self, host: usize, sectors: SectorRange, value: u64) -> Option<Buffer> {
        let pool = self.hosts[host].pool;
        let bytes = usize::from(sectors.count) * SECTOR_SIZE as usize;
        let Some(mut buffer) = pool.alloc_for(Claim::Client, bytes) else {
            self.workload.starved_ticks.entry((host, bytes)).or_insert(0);
            return None;
        };
        fill(&mut buffer, sectors, value);
        Some(buffer.freeze())
    }

    /// Reports a violation if clients of a host wait too long for buffers.
    pub fn watch_starved(&mut self, host: usize) {
        let waiting = self.workload.starved_ticks.range((host, 0)..(host + 1, 0));
        let waiting: Vec<usize> = waiting.map(|((_, bytes), _)| *bytes).collect();
        // Buffers of a hanging device operation cannot be freed, and later requests wait behind it.
        let hangs = self.hosts[host].device_hangs(self.now);
        for bytes in waiting {
            let lacks = self.lacks_buffers(host, bytes);
            let entry = self.workload.starved_ticks.entry((host, bytes));
            let ticks = *entry.and_modify(|ticks| *ticks += u64::from(!hangs)).or_default();
            if !lacks {
                self.workload.starved_ticks.remove(&(host, bytes));
            } else if ticks > STARVED_TICKS_MAX {
                let free = self.hosts[host].pool.occupancy();
                let what = format!(
                    "clients of host {host} wait for buffers of {bytes} bytes; free and total: {free:?}"
                );
                self.ledger.violation = Some(what);
            }
        }
    }

    /// Whether clients lack a buffer for a reason other than the requests in flight.
    /// Buffers that these requests hold on this host count as free.
    fn lacks_buffers(&self, host: usize, bytes: usize) -> bool {
        let Some(process) = &self.hosts[host].process else { return false };
        let leads = |group| process.map.route(group).is_some_and(|(node, ..)| node == self.hosts[host].node);
        let mut requests = [0; CLASS_BYTES.len()];
        for pending in self.workload.operations.values() {
            let Kind::One { group, operation } = &pending.kind else { continue };
            let held = match operation {
                GroupOperation::Write { data, .. } => data.bytes.len(),
                GroupOperation::WriteSectors { bytes, .. } => bytes.len(),
                GroupOperation::Read { pages, .. } => pages.bytes(),
                _ => continue,
            };
            if pending.host == host || leads(*group) {
                requests[CLASS_BYTES.partition_point(|class| *class < held)] += 1;
            }
        }
        let free = self.hosts[host].pool.occupancy();
        // Clients never get more than half of each size class.
        let fits = |class: usize| 2 * (free[class].0 + requests[class]) > free[class].1;
        !(0..CLASS_BYTES.len()).any(|class| CLASS_BYTES[class] >= bytes && fits(class))
    }

    fn random_operation(&mut self, host: usize) -> Option<GroupOperation> {
        let mut block = self.random.below(u64::from(self.plan.blocks)) as u32;
        if self.workload.clone.is_some() && self.random.one_in(2) {
            block += CLONE;
        }
        let pages = self.random_pages();
        self.random_operation_on(host, block, pages)
    }

    fn random_operation_on(&mut self, host: usize, block: u32, pages: PageRange) -> Option<GroupOperation> {
        let key = self.workload.key(block);
        let fua = self.random.one_in(8) && self.plan.fua;
        let operation = match self.random.below(12) {
            0..4 => GroupOperation::Read { key, pages },
            4 => GroupOperation::Zero { key, pages, fua },
            5 if self.plan.cold.is_some_and(|cold| !cold.flushes) => GroupOperation::Zero { key, pages, fua },
            5 => self.may_flush(host).then_some(GroupOperation::Flush)?,
            6..8 => {
                let count = 1 + self.random.below(3) as u16;
                let first = pages.first * SECTORS_PER_PAGE + self.random.below(6) as u16;
                self.sector_write(host, SectorRange { block, first, count }, fua)?
            }
            _ => self.page_write(host, block, pages, fua)?,
        };
        Some(operation)
    }

    pub fn page_write(
        &mut self,
        host: usize,
        block: u32,
        pages: PageRange,
        fua: bool,
    ) -> Option<GroupOperation> {
        let bytes = self.buffer(host, sectors_of(block, pages), self.workload.next + 1)?;
        let checksums = page_checksums(&bytes);
        let key = self.workload.key(block);
        Some(GroupOperation::Write { key, pages, data: PageData { bytes, checksums }, fua })
    }

    fn sector_write(&mut self, host: usize, sectors: SectorRange, fua: bool) -> Option<GroupOperation> {
        let bytes = self.buffer(host, sectors, self.workload.next + 1)?;
        let offset = u32::from(sectors.first) * SECTOR_SIZE;
        let key = self.workload.key(sectors.block);
        Some(GroupOperation::WriteSectors { key, offset, bytes, fua })
    }

    /// Starts an operation and records it in the ledger.
    pub fn submit_operation(&mut self, client: Option<usize>, host: usize, operation: GroupOperation) {
        self.workload.next += 1;
        let number = self.workload.next;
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
                let moves_to = volume.and_then(|volume| map.moves.get(&volume.lineage));
                let ids = volume.map(|volume| volume.pool).into_iter().chain(moves_to.map(|one| one.pool));
                let pools = ids.filter_map(|pool| map.pools.get(&pool));
                let cover = self.begin_flush(host);
                let is_needed = |group: &GroupId| cover.as_ref().is_none_or(|cover| cover.needs(*group));
                let all = Vec::from_iter(pools.flat_map(Pool::groups));
                let missing: BTreeSet<GroupId> = all.iter().copied().filter(is_needed).collect();
                if missing.len() < all.len() {
                    self.on_partial_flush(host);
                }
                Kind::Flush { missing, calls: 0, refusal: Code::GroupInactive, cover }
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
        self.workload.operations.insert(number, pending);
        self.try_operation(number);
    }

    /// Whether the gateway would begin a flush now. A real one waits until then.
    fn may_flush(&self, host: usize) -> bool {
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
        let is_sole = is_sole_writer(&process.map, moves::volume(&process.map)?, this.node);
        Some(
            process
                .dirty
                .begin_flush(process.map.version, is_sole && has_lease && self.plan.weights.snapshot == 0),
        )
    }

    pub fn try_operation(&mut self, number: u64) {
        let Some(pending) = self.workload.operations.get_mut(&number) else { return };
        let host = pending.host;
        if let Some((key, route)) = pending.moved.take().zip(pending.route) {
            self.on_moved(host, key, route);
        }
        let Some(pending) = self.workload.operations.get(&number) else { return };
        let key = match &pending.kind {
            Kind::One { operation, .. } => operation.key(),
            Kind::Flush { .. } => None,
        };
        let place = key.and_then(|key| self.locate(pending.host, key));
        let pending = self.workload.operations.get_mut(&number).expect("found above");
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
                    self.workload.operations.get_mut(&number).expect("the operation was found above");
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
        let Some(pending) = self.workload.operations.get_mut(&number) else { return };
        match (&mut pending.kind, result) {
            (Kind::One { group, operation }, Ok(Answer::Reply(reply, served))) => {
                if operation.needs_flush(self.plan.durability()) && !served.is_stable {
                    dirty.on_written(*group, self.control.state.version());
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
            (Kind::Flush { missing, calls, refusal, cover }, result) => {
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
            self.workload.operations.get(&operation).map(|one| &one.kind)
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
        let Some(pending) = self.workload.operations.get_mut(&number) else { return };
        let (late, ended_in) = (self.now >= pending.deadline, pending.ended_in);
        if code.retry() == Retry::Never || late {
            self.log(|| format!("operation {number} ends with {code}"));
            *self.workload.errors.entry(code.to_string()).or_default() += 1;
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
        let Some(pending) = self.workload.operations.remove(&number) else { return };
        note(&mut self.ledger, pending.attempts > 1);
        let took = self.now - pending.started;
        self.ledger.longest_ns = self.ledger.longest_ns.max(took);
        let stall = self.workload.stalls.entry(pending.host).or_default();
        *stall = took.max(*stall);
        if let Some(client) = pending.client {
            self.workload.clients[client].in_flight -= 1;
        }
    }

    /// Ends all operations through a host whose gateway died.
    pub fn fail_operations(&mut self, host: usize) {
        self.places.end_of(host);
        self.workload.starved_ticks.retain(|(starved, _), _| *starved != host);
        let lost: Vec<u64> = self
            .workload
            .operations
            .iter()
            .filter(|(_, pending)| pending.host == host)
            .map(|(number, _)| *number)
            .collect();
        for number in lost {
            self.end(number, |ledger, repeated| ledger.failed(number, repeated));
        }
    }

    /// Pages of each block to zero when space is needed. Only zeroing whole units frees space.
    const fn pages_zeroed(&self) -> u16 {
        self.plan.pages_used.next_multiple_of(PAGES_PER_UNIT as u16)
    }

    /// Zeroes every `nth` block to free space.
    pub fn zero_blocks(&mut self, nth: usize) {
        for block in (0..self.plan.blocks).step_by(nth) {
            let host = self.random_host();
            let pages = PageRange::new(0, self.pages_zeroed());
            self.submit_operation(None, host, GroupOperation::Zero { key: key(block), pages, fua: false });
        }
    }

    /// Writes to every block on an idle cluster, with each kind of write and a flush.
    /// If the devices are too small for all blocks, zeroes all blocks first and writes only some.
    pub fn write_everything(&mut self) -> Result<(), String> {
        self.open_everywhere()?;
        self.ledger.settle();
        let mut blocks = 0..self.plan.blocks;
        if self.plan.is_full() {
            self.zero_blocks(1);
            self.run_until(60 * SECOND, Self::is_quiet)?;
            self.check_destage()?;
            blocks.end = blocks.end.min(BLOCKS_WRITTEN_FULL);
        }
        let (answered, mut writes) = (self.ledger.answered, 0);
        for block in blocks {
            let host = self.random_host();
            let sectors = SectorRange { block, first: 5 * SECTORS_PER_PAGE + 3, count: 2 };
            // A write's value is its operation number.
            // So each write is built only after the previous one was submitted.
            for step in 0..4 {
                let operation = match step {
                    0 => self.page_write(host, block, PageRange::new(1, 3), false),
                    1 => self.sector_write(host, sectors, true),
                    2 => Some(GroupOperation::Zero {
                        key: key(block),
                        pages: PageRange::new(8, 2),
                        fua: false,
                    }),
                    _ => Some(GroupOperation::Flush),
                };
                let operation = operation.ok_or("a client gets no buffer on an idle cluster")?;
                self.submit_operation(None, host, operation);
                writes += 1;
            }
            self.run_until(60 * SECOND, Self::is_quiet)?;
        }
        let written = self.ledger.answered - answered;
        if written < writes {
            return Err(format!("only {written} of {writes} writes and flushes succeeded without faults"));
        }
        Ok(())
    }

    /// Starts to read every page that clients use. Returns the number of reads.
    pub fn submit_reads(&mut self) -> u64 {
        let mut reads = 0;
        for block in 0..self.plan.blocks {
            let host = self.random_host();
            for first in (0..self.pages_zeroed()).step_by(12) {
                reads += 1;
                let pages = PageRange::new(first, 12);
                self.submit_operation(None, host, GroupOperation::Read { key: key(block), pages });
            }
        }
        reads
    }

    /// Reads every page that clients use, on an idle cluster.
    pub fn read_everything(&mut self) -> Result<(), String> {
        self.open_everywhere()?;
        self.ledger.settle();
        let answered = self.ledger.answered;
        let reads = self.submit_reads();
        self.run_until(60 * SECOND, World::is_quiet)?;
        let read = self.ledger.answered - answered;
        if read < reads {
            return Err(format!("only {read} of {reads} reads succeeded without faults"));
        }
        self.ledger.check_all_read()
    }
}

const fn sectors_of(block: u32, pages: PageRange) -> SectorRange {
    SectorRange { block, first: pages.first * SECTORS_PER_PAGE, count: pages.count * SECTORS_PER_PAGE }
}

impl World {
    /// Describes an operation for the ledger.
    fn access_of(&self, operation: &GroupOperation, value: u64) -> Access {
        let every_write = self.plan.every_write;
        let block = operation.key().and_then(|key| self.workload.block(key));
        let write = |sectors, value, fua| Access::Write { sectors, value, durable: fua || every_write };
        match (operation, block) {
            (GroupOperation::Read { key, pages }, None) => {
                Access::ReadSnapshot(key.handle(), sectors_of(key.index.0, *pages))
            }
            (GroupOperation::Read { pages, .. }, Some(block)) => Access::Read(sectors_of(block, *pages)),
            (GroupOperation::Write { pages, fua, .. }, Some(block)) => {
                write(sectors_of(block, *pages), value, *fua)
            }
            (GroupOperation::Zero { pages, fua, .. }, Some(block)) => {
                write(sectors_of(block, *pages), 0, *fua)
            }
            (GroupOperation::WriteSectors { offset, bytes, fua, .. }, Some(block)) => {
                let first = (*offset / SECTOR_SIZE) as u16;
                let count = (bytes.len() / SECTOR_SIZE as usize) as u16;
                write(SectorRange { block, first, count }, value, *fua)
            }
            (GroupOperation::Flush, _) => Access::Flush,
            _ => unreachable!("clients write to no snapshot, and send no block status requests"),
        }
    }
}
