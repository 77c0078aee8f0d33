//! Context of one call of the state machine: state that all groups share, and the list of actions.
//!
//! Used by every other file of `replication`.

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::checksum::Checksums;
use xsan_formats::error::Code;
use xsan_formats::ids::{
    BlockKey, FencingToken, GroupId, Incarnation, Layer, MapVersion, NodeId, PoolId, Seq, StoreId, Version,
    VolumeHandle,
};
use xsan_formats::map::Durability;
use xsan_formats::map::Room;
use xsan_formats::mutation::Mutation;
use xsan_formats::units::PageRange;

use super::action::{Action, Change, Origin, Reply, RequestId, Served};
use super::background::BackgroundReads;
use super::flush::{FlushWaiter, Flushes};
use super::lineages::Lineages;
use super::pace::{Pace, Work};
use super::push_window::PushWindow;
use super::room::Waits;
use super::scrubber::Scrubber;
use super::status::{Counters, Latencies, Stage};
use crate::disk::buffers::{Buffer, BufferMut, BufferPool, Claim};
use crate::group_map::GroupSet;
use crate::hash::DeterministicMap;
use crate::net::frame::Frame;
use crate::store::{CopyReserve, StoreView};

/// Read-only access to the stores of the shard.
pub trait Stores {
    /// A store that was passed to `Replication::add_store`.
    fn view(&self, store: StoreId) -> &dyn StoreView;
}

/// An operation of a store or a peer that is in progress. Its answer carries the token's number.
#[derive(Debug)]
pub(super) enum Token {
    Read(ReadJob),
    Repair(Box<RepairJob>),
    Flush(StoreId),
    /// A unit that was pushed to this learner. The answer needs the header of the Push.
    Pushed {
        group: GroupId,
        to: NodeId,
        header: xsan_formats::wire::header::Header,
    },
}

/// A read of the store that is in progress.
#[derive(Debug)]
pub(super) struct ReadJob {
    pub group: GroupId,
    /// The tenure of the primary that started the read. 0: a follower started it.
    pub tenure: u64,
    pub key: BlockKey,
    pub pages: PageRange,
    pub purpose: ReadPurpose,
    /// Number of reads so far. A read is repeated if a client changes the page during a repair.
    pub attempt: u8,
}

#[derive(Debug)]
pub(super) enum ReadPurpose {
    Client {
        request: RequestId,
        /// The volume or snapshot that is read. The key of the job has the layer of the unit.
        handle: VolumeHandle,
        started_ns: u64,
    },
    /// A follower reads for a client of its own node, under this map.
    Local {
        request: RequestId,
        handle: VolumeHandle,
        map: MapVersion,
        started_ns: u64,
    },
    /// A part of a read from several layers. `client`: the volume or snapshot that is read.
    Part {
        gather: u64,
        client: Option<VolumeHandle>,
    },
    PartialWrite(PartialWrite),
    /// A unit that is copied to the top layer of the volume whose handle is in `key`.
    Copy {
        key: BlockKey,
    },
    /// A stub that is written hot, for a write to the volume whose handle is in `key`.
    Warm {
        key: BlockKey,
        version: Version,
    },
    /// A batch of `cold::sweep`.
    Sweep {
        task: u64,
        warms: bool,
    },
    /// A unit that moves to the layer `into`, unless it has another version then.
    /// If that is its own layer, it is a partial unit that is completed.
    Merge {
        into: Layer,
        version: Version,
    },
    /// A part of a block that moves to another pool.
    Move {
        token: u64,
    },
    Push {
        learner: NodeId,
        attempt: u32,
        unit: u8,
        version: Version,
        as_of: Seq,
    },
    Serve {
        to: NodeId,
        header: xsan_formats::wire::header::Header,
    },
    /// The primary's part of a scrub's check, with the pages that were found damaged.
    Scrub {
        check: u64,
        damaged: Vec<u16>,
    },
    /// A member's part of a scrub's check, with the versions of the units before the read.
    Check {
        to: NodeId,
        header: xsan_formats::wire::header::Header,
        versions: Vec<Version>,
    },
    /// Destage found damaged pages on node `at`.
    Repair {
        at: NodeId,
    },
    /// The client's session was fenced, so the result is not used.
    Dropped,
}

impl ReadPurpose {
    /// The volume or snapshot whose client reads.
    pub const fn client(&self) -> Option<VolumeHandle> {
        match self {
            Self::Client { handle, .. } | Self::Local { handle, .. } => Some(*handle),
            Self::Part { client, .. } => *client,
            _ => None,
        }
    }

    /// Whether the read is about the content. The others are about this replica, where cold pages count as zeroes.
    pub const fn needs_cold_pages(&self) -> bool {
        !matches!(
            self,
            Self::Serve { .. }
                | Self::Scrub { .. }
                | Self::Check { .. }
                | Self::Repair { .. }
                | Self::Sweep { warms: false, .. }
                | Self::Dropped
        )
    }
}

impl ReadJob {
    /// Drops the result if the read is for a request of this fenced session.
    pub fn on_session_fenced(&mut self, origin: Origin) {
        let (ReadPurpose::Client { request, .. } | ReadPurpose::PartialWrite(PartialWrite { request, .. })) =
            &self.purpose
        else {
            return;
        };
        if request.origin == origin {
            self.purpose = ReadPurpose::Dropped;
        }
    }
}

/// A write of some sectors of a page. It waits until the rest of the page is read.
#[derive(Debug)]
pub(super) struct PartialWrite {
    pub request: RequestId,
    /// The volume that is written. The key of the read has the layer of the page.
    pub handle: VolumeHandle,
    /// The token of the client's request. It is checked again after the read.
    pub token: FencingToken,
    pub offset: u32,
    pub bytes: Buffer,
    pub fua: bool,
    pub durability: Durability,
}

/// A read that found damaged pages and fetches them from other replicas.
#[derive(Debug)]
pub(super) struct RepairJob {
    pub read: ReadJob,
    pub buffer: BufferMut,
    /// The pages that are still damaged, numbered from the start of the block.
    pub damaged: Vec<u16>,
    pub expected: Checksums,
    pub asked: NodeId,
    pub tried: Vec<NodeId>,
    /// Whether a replica may have the pages although it did not send them: it refused, or is behind.
    pub is_unsure: bool,
}

#[derive(Debug)]
pub(super) struct Shared {
    pub node: NodeId,
    pub incarnation: Incarnation,
    pub pool: &'static BufferPool,
    pub lease_until_ns: u64,
    /// Number of this call. The stores show the effects of a call only from the next call on.
    pub turn: u64,
    next_token: u64,
    tokens: DeterministicMap<u64, Token>,
    pub flushes: Flushes,
    /// All stores of the shard, and whether each has failed.
    pub stores: BTreeMap<StoreId, bool>,
    /// The stores of the shard whose devices answer nothing. See `hanging`.
    pub hanging: BTreeSet<StoreId>,
    /// Stores of other members that were full at their last answer, with its time and the error for writes.
    /// All groups share this, because one more write of each would exceed the reserve of a store.
    pub full_stores: BTreeMap<(NodeId, StoreId), (u64, Code)>,
    /// Groups with work for the next tick.
    pub ticking: GroupSet,
    /// Groups that continue in the next call, when the stores show the effects of the present call.
    pub deferred: BTreeSet<GroupId>,
    /// Frames of a newer epoch than this node's map has.
    pub early: Vec<(NodeId, Frame)>,
    pub push_window: PushWindow,
    pub pace: Pace,
    pub background: BackgroundReads,
    /// Groups whose next push waits for the pace.
    pub paced: BTreeSet<GroupId>,
    /// The lineages and layers of the newest map.
    pub lineages: Lineages,
    /// Snapshots that let writes wait, each by its first map, with the time at which that map arrived.
    pub holds: BTreeMap<MapVersion, u64>,
    /// Whether the control plane places replicas by the free space of the stores.
    pub plans_by_space: bool,
    /// Whether the leader takes into account that members serve reads.
    pub has_local_reads: bool,
    /// Whether all nodes know the flag `STABLE`.
    pub reports_stable: bool,
    /// The fill limit, if the cluster has homes whose writers slow down near it.
    pub home_fill_percent: Option<u8>,
    /// Groups that move a block to another pool.
    pub moving: BTreeSet<GroupId>,
    /// When a store last had no room for a moving block of this shard.
    pub move_refused_ns: Option<u64>,
    /// The pools with a code, in order.
    pub coded_pools: Vec<PoolId>,
    /// Groups whose stubs were replaced since `cold` last looked.
    pub replaced_stubs: BTreeSet<GroupId>,
    /// Until this time, the stubs that were made last may still free space.
    pub frees_until_ns: u64,
    /// Groups whose writes wait for that space, with the times of the first and the last attempt.
    pub without_room: BTreeMap<GroupId, (u64, u64)>,
    pub waits: Waits,
    pub scrubber: Scrubber,
    pub counters: Counters,
    pub latencies: Latencies,
}

impl Shared {
    pub fn new(node: NodeId, incarnation: Incarnation, pool: &'static BufferPool) -> Self {
        Self {
            node,
            incarnation,
            pool,
            lease_until_ns: 0,
            turn: 0,
            next_token: 1,
            tokens: DeterministicMap::default(),
            flushes: Flushes::default(),
            stores: BTreeMap::new(),
            hanging: BTreeSet::new(),
            full_stores: BTreeMap::new(),
            ticking: GroupSet::default(),
            deferred: BTreeSet::new(),
            early: Vec::new(),
            push_window: PushWindow::default(),
            pace: Pace::default(),
            background: BackgroundReads::default(),
            paced: BTreeSet::new(),
            lineages: Lineages::default(),
            holds: BTreeMap::new(),
            plans_by_space: false,
            has_local_reads: false,
            reports_stable: false,
            home_fill_percent: None,
            moving: BTreeSet::new(),
            move_refused_ns: None,
            coded_pools: Vec::new(),
            replaced_stubs: BTreeSet::new(),
            frees_until_ns: 0,
            without_room: BTreeMap::new(),
            waits: Waits::default(),
            scrubber: Scrubber::default(),
            counters: Counters::default(),
            latencies: Latencies::default(),
        }
    }

    pub fn fresh_token(&mut self) -> u64 {
        let token = self.next_token;
        self.next_token += 1;
        token
    }

    /// Registers an operation and returns its number.
    pub fn add_token(&mut self, token: Token) -> u64 {
        let number = self.fresh_token();
        self.tokens.insert(number, token);
        number
    }

    pub fn take_token(&mut self, number: u64) -> Option<Token> {
        self.tokens.remove(&number)
    }

    /// Puts back a token that an unrelated answer named.
    pub fn put_back_token(&mut self, number: u64, token: Token) {
        self.tokens.insert(number, token);
    }

    /// The reads that wait for a store or for another replica.
    pub fn read_jobs(&mut self) -> impl Iterator<Item = &mut ReadJob> {
        self.tokens.values_mut().filter_map(|token| match token {
            Token::Read(job) => Some(job),
            Token::Repair(repair) => Some(&mut repair.read),
            _ => None,
        })
    }

    /// Whether the group may have stubs.
    pub fn has_code(&self, group: GroupId) -> bool {
        self.coded_pools.binary_search(&group.pool()).is_ok()
    }

    /// Removes and returns the selected repairs that wait for a replica, oldest request first.
    pub fn take_repairs(&mut self, is_selected: impl Fn(&RepairJob) -> bool) -> Vec<RepairJob> {
        let matching =
            |_: &u64, token: &mut Token| matches!(token, Token::Repair(repair) if is_selected(repair));
        let mut taken: Vec<(u64, Token)> = self.tokens.extract_if(matching).collect();
        taken.sort_unstable_by_key(|(number, _)| *number);
        let repair = |(_, token)| match token {
            Token::Repair(repair) => Some(*repair),
            _ => None,
        };
        taken.into_iter().filter_map(repair).collect()
    }

    /// Whether another replica was asked for pages. No tick watches over that.
    pub fn awaits_pages(&self) -> bool {
        self.tokens.values().any(|token| matches!(token, Token::Repair(_)))
    }

    /// Number of repairs in progress for damage that destage found.
    pub fn repairs(&self) -> usize {
        let is_repair = |token: &&Token| match token {
            Token::Read(job) => matches!(job.purpose, ReadPurpose::Repair { .. }),
            Token::Repair(repair) => matches!(repair.read.purpose, ReadPurpose::Repair { .. }),
            _ => false,
        };
        self.tokens.values().filter(is_repair).count()
    }

    /// Whether a scrub may read `bytes` now, by its own rate and by the pace that clients allow.
    pub fn grant_scrub(&mut self, now_ns: u64, bytes: usize) -> bool {
        self.pace.has_room(now_ns)
            && self.scrubber.take(bytes as u64)
            && self.pace.grant(now_ns, Work::Scrub, bytes)
    }

    /// Capacity that copies of groups with enough members leave free, if the fill limit does not apply.
    pub const fn copy_reserve(&self) -> CopyReserve {
        if self.plans_by_space { CopyReserve::Small } else { CopyReserve::Large }
    }

    pub fn has_failed(&self, store: StoreId) -> bool {
        self.stores.get(&store).copied().unwrap_or(true)
    }
}

/// Everything that a group may use during one call.
pub(super) struct Context<'a> {
    pub shared: &'a mut Shared,
    pub stores: &'a dyn Stores,
    pub now_ns: u64,
    pub out: &'a mut Vec<Action>,
}

impl Context<'_> {
    /// The room of a store of this shard for data that moves between pools or layers.
    pub fn room(&self, store: StoreId) -> Room {
        let view = self.stores.view(store);
        // Without homes, moves and merges, only a completion in a full store asks.
        let when_full = || (self.shared.fill_limit().is_some() && view.is_full()).then_some(0);
        let limit = self.shared.home_fill_percent.or_else(|| self.shared.lineages.fill_limit_percent());
        let Some(percent) = limit.or_else(when_full) else { return Room::Free };
        // Only moves bring new blocks. A merge that borrows room has its block already.
        let has_moves = !self.shared.lineages.map().moves.is_empty();
        if view.is_full_for_copies(CopyReserve::Least)
            && (has_moves || !view.has_spare_unit(CopyReserve::Least))
        {
            Room::None
        } else if view.is_full_for_copies(CopyReserve::Small) {
            Room::Scarce
        } else if view.is_below(percent) {
            Room::Free
        } else {
            Room::Crowded
        }
    }

    /// Whether this node may report that the durable entries of a store need no flush.
    pub fn is_stable(&self, store: StoreId) -> bool {
        self.shared.reports_stable && self.stores.view(store).is_write_through()
    }

    pub fn node(&self) -> NodeId {
        self.shared.node
    }

    pub fn send(&mut self, to: NodeId, frame: Frame) {
        assert!(to != self.shared.node, "a node does not send to itself");
        self.out.push(Action::Send { to, frame });
    }

    /// Drops unsent content of the group for `to`, which no longer needs it. This frees buffers.
    pub fn cancel_sends(&mut self, to: NodeId, group: GroupId) {
        self.out.push(Action::CancelSends { to, group });
    }

    pub fn complete(&mut self, request: RequestId, result: Result<Reply, Code>) {
        self.shared.background.on_answer(request);
        self.out.push(Action::Complete { request, result, served: Served::default() });
    }

    /// Answers a request that took some work, which began at `started_ns`.
    pub fn answer(&mut self, request: RequestId, reply: Reply, started_ns: u64, last: NodeId) {
        let served = Served::since(started_ns, self.now_ns, last);
        self.shared.background.on_answer(request);
        self.out.push(Action::Complete { request, result: Ok(reply), served });
    }

    pub fn propose(&mut self, group: GroupId, epoch: xsan_formats::ids::Epoch, node: NodeId, change: Change) {
        self.out.push(Action::Propose { group, epoch, node, change });
    }

    pub fn has_lease(&self) -> bool {
        self.now_ns < self.shared.lease_until_ns || Mutation::LeaseIgnored.is_on()
    }

    /// Flushes a store for `waiter`, or lets it share the next flush.
    pub fn flush(&mut self, store: StoreId, waiter: FlushWaiter) {
        let token = self.shared.add_token(Token::Flush(store));
        let before = self.out.len();
        self.shared.flushes.request(store, waiter, token, self.out);
        if self.out.len() == before {
            self.shared.take_token(token);
        }
    }

    /// Returns the waiters that the flush `token` has served.
    pub fn flushed(&mut self, store: StoreId, token: u64) -> Vec<FlushWaiter> {
        let next = self.shared.add_token(Token::Flush(store));
        let before = self.out.len();
        let released = self.shared.flushes.on_flushed(store, token, next, self.out);
        if self.out.len() == before {
            self.shared.take_token(next);
        }
        released
    }

    /// Copies a list into a buffer. `None`: no buffer is free.
    pub fn buffer_with(&self, claim: Claim, bytes: &[u8]) -> Option<Buffer> {
        let mut buffer = self.shared.pool.alloc_for(claim, bytes.len())?;
        buffer.copy_from_slice(bytes);
        Some(buffer.freeze())
    }

    /// Starts a read of the store. Returns `false` when no buffer is free.
    pub fn read(&mut self, store: StoreId, job: ReadJob) -> bool {
        let Some(buffer) = self.shared.pool.alloc_for(Claim::Request, job.pages.bytes()) else {
            return false;
        };
        self.read_into(store, job, buffer);
        true
    }

    pub fn read_into(&mut self, store: StoreId, job: ReadJob, buffer: BufferMut) {
        let (group, key, pages) = (job.group, job.key, job.pages);
        let (client, is_part) = (job.purpose.client(), matches!(job.purpose, ReadPurpose::Part { .. }));
        let token = self.shared.add_token(Token::Read(job));
        self.out.push(Action::Read { store, token, client, group, key, pages, buffer, is_part });
    }

    /// Records how long a stage took that began at `since_ns`.
    pub fn sample(&mut self, stage: Stage, since_ns: u64) {
        self.shared.latencies.add(stage, self.now_ns.saturating_sub(since_ns));
    }
}
