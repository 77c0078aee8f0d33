//! The gateways' client: carries out each request on the groups that hold its blocks.
//!
//! Retried writes
//! - A write that is sent again may take effect more than once, but only until it is answered.
//!   Example: the first copy lands, another client overwrites it, then the second copy lands.
//!   Readers then see the old data, the new data, and the old data again.
//! - After a write is answered, no copy can land any more:
//!   1. A new session of a gateway fences the requests of its older sessions.
//!   2. A request is sent again only if its last copy was answered or can no longer be carried out.
//!   3. A request of several parts ends only after every sent part has ended, also after an error.
//! - Rejected: exactly-once writes. Every journal entry would have to carry a request id.
//!   Every member would have to keep the ids for as long as a client may retry.
//!   Clients that write the same sectors concurrently ask for no order, and file systems never do that.
//! - The simulator checks these rules with `testing::history`.

mod extents;
mod flush;
mod listing;
mod members;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use xsan_common::rates::tenants::{Tenant, Tenants};
use xsan_formats::backoff::Backoff;
use xsan_formats::checksum::page_checksums;
use xsan_formats::error::{Code, Retry};
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{Epoch, FencingToken, GroupId, NodeId, PoolId, ShardIndex, VolumeHandle, VolumeId};
use xsan_formats::limits::{FRAME_DATA_MAX, IO_TIMEOUT};
use xsan_formats::map::{Access, ClusterMap, Durability, Node, Volume};
use xsan_formats::objects::is_internal;
use xsan_formats::proto::WaitingRequest;
use xsan_formats::units::{BLOCK_SIZE, PAGE_SIZE, UNIT_SIZE};

use super::crowding::Crowding;
use super::ledger::{Connection, DirtyVolumes, Ledger};
use super::minimum::{Accounts, Minimums};
use super::moves::MovedBlocks;
use super::pending::{Answer, Destination, PendingRequest, PendingRequests};
use super::quotas::Quotas;
use super::request::{
    BlockOperation, BlockReply, BlockRequest, Client, Export, Opener, PeerKind, Present, Refusal, Segments,
    Volumes, ZEROES_BYTES, ZEROES_PARTS_MAX,
};
use super::routes::Routes;
use super::split::{self, Address, ReadPart, ZeroPart};
use super::waits::{Wait, Waits};
use super::writers::Writer;
use crate::disk::buffers::{Buffer, BufferPool};
use crate::disk::runtime::spawn;
use crate::replication::{GroupOperation, Reply, Urgency};
use crate::stats::Stage;
use crate::stats::volumes::PartTimes;
use crate::store::PageData;

/// Waits between retries. The first are short, because most fail-overs take milliseconds.
const BACKOFF_FIRST: Duration = Duration::from_millis(2);
const BACKOFF_MAX: Duration = Duration::from_millis(50);
pub(super) const BACKOFF: Backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);

/// Most parts of one request in flight at once. A write-zeroes of a whole volume has thousands of parts.
const PARTS_MAX: usize = 32;

const _: () = assert!(ZEROES_BYTES <= FRAME_DATA_MAX);

/// The future answer of the control plane to a client that wants a volume.
pub type Decision<T> = Pin<Box<dyn Future<Output = Result<T, Refusal>>>>;

/// Each request clones the map several times. Without the `Rc`, all shards would contend for one count.
pub type ShardMap = Rc<Arc<ClusterMap>>;

/// The services that `volume` needs from its shard.
pub trait Transport {
    fn map(&self) -> ShardMap;
    /// Sends one operation to a member of a group. The reply completes pending request `number`.
    fn send(&self, number: u64, to: Target, durability: Durability, operation: GroupOperation);
    /// Asks a shard to flush all groups of the pool of which it is primary.
    /// The reply completes pending request `number`.
    fn send_flush(&self, number: u64, node: NodeId, shard: ShardIndex, pool: PoolId);
    /// The node of this shard.
    fn node(&self) -> NodeId;
    /// Attaches a volume by name, through the control plane.
    fn open(&self, name: &str, opener: Opener) -> Decision<Volume>;
    /// Counts a writing session of the opener's owner, and asks the control plane for its right.
    fn begin_writing(&self, volume: VolumeId, opener: Opener) -> Decision<()>;
    fn end_writing(&self, volume: VolumeId, owner: &str);
    /// Asks the control plane whether a process may connect to the volume's socket for virtual machines.
    fn admit_guest(&self, volume: VolumeId, opener: Opener) -> Decision<()>;
    fn close(&self, volume: VolumeId);
    fn now_ns(&self) -> u64;
    /// Whether the node's lease is valid.
    fn has_lease(&self) -> bool;
    /// Records a finished request: its stage, its bytes and its duration.
    fn observe(&self, volume: VolumeId, stage: Stage, bytes: u64, ns: u64);
    /// Records the time that a request waited because of the volume's limits.
    fn observe_limited(&self, volume: VolumeId, ns: u64);
    /// Records where a part of a request spent its time.
    fn observe_part(&self, volume: VolumeId, part: &PartTimes);

    /// Records that a client's request has failed.
    fn observe_failure(&self, volume: VolumeId, code: Code);
}

/// A member of a group in the present map: its primary, except for a local read.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    pub group: GroupId,
    pub epoch: Epoch,
    pub node: NodeId,
    pub shard: ShardIndex,
    pub urgency: Urgency,
}

/// The client of one shard, shared by all gateway sessions of the shard.
#[derive(Clone)]
pub struct VolumeClient {
    pub(super) transport: Rc<dyn Transport>,
    pending: PendingRequests,
    /// Shared zeroes for every write-zeroes, so that such a request never waits for a buffer.
    zeroes: PageData,
    pub(super) moved: MovedBlocks,
    crowding: Crowding,
    minimums: Minimums,
    quotas: Rc<Quotas>,
    dirty: Rc<DirtyVolumes>,
    routes: Rc<RefCell<Routes>>,
    /// No read is tried on a replica of this node before the first time, or elsewhere in its room before the second.
    local_from_ns: Rc<[Cell<u64>; 2]>,
    waits: Waits,
    outlines: Rc<RefCell<extents::Outlines>>,
}

/// Kinds of zeroing a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Zeroing {
    /// Frees the space. Partial pages at both ends may keep their data.
    Trim,
    /// The whole range reads as zeroes, and its space is freed.
    Hole,
    /// The whole range reads as zeroes and has allocated space, so later writes to it need no new space.
    Provisioned,
}

/// Properties that all parts of one request share.
#[derive(Clone)]
pub(super) struct Context {
    pub volume: VolumeId,
    address: Address,
    pub pool: PoolId,
    durability: Durability,
    urgency: Urgency,
    iops_min: u64,
    deadline_ns: u64,
    client: Client,
}

impl VolumeClient {
    /// # Panics
    /// The pool has no free buffer, although the shard is only starting.
    pub fn new(
        transport: Rc<dyn Transport>,
        pending: PendingRequests,
        pool: &'static BufferPool,
        ledger: Arc<Ledger>,
        accounts: Accounts,
        tenants: Arc<Tenants>,
    ) -> Self {
        let mut zeroes = pool.alloc(ZEROES_BYTES).expect("the pool of a starting shard has free buffers");
        zeroes.fill(0);
        let checksums = page_checksums(&zeroes);
        let zeroes = PageData { bytes: zeroes.freeze(), checksums };
        let dirty = Rc::new(DirtyVolumes::new(ledger));
        Self {
            transport,
            pending,
            zeroes,
            moved: MovedBlocks::default(),
            crowding: Crowding::default(),
            minimums: Minimums::new(accounts),
            quotas: Rc::new(Quotas::new(tenants)),
            dirty,
            routes: Rc::default(),
            local_from_ns: Rc::default(),
            waits: Waits::default(),
            outlines: Rc::default(),
        }
    }

    pub fn map(&self) -> ShardMap {
        self.transport.map()
    }

    /// Whether the node's lease is valid.
    pub fn has_lease(&self) -> bool {
        self.transport.has_lease()
    }

    /// Takes a newer map.
    pub fn on_map(&self, map: &ClusterMap) {
        self.pending.on_map(map);
        self.minimums.on_map(map);
        self.moved.on_map(map);
        self.crowding.on_map(map, self.transport.now_ns());
        self.dirty.on_map(map, self.transport.node());
    }

    /// The requests of clients that have waited for a while.
    pub fn waiting_requests(&self) -> Vec<WaitingRequest> {
        self.waits.report(self.transport.now_ns())
    }

    /// Enters a part of a request into that list. The node's own work has no client, and is left out.
    fn begin_wait(&self, context: &Context) -> Option<Wait<'_>> {
        let client = context.client.connection().get().filter(|_| context.urgency != Urgency::Background);
        client.map(|_| self.waits.begin(context.volume, context.started_ns()))
    }

    /// Describes from the map why a volume could not be opened.
    fn explain(&self, name: &str, code: Code) -> String {
        let map = self.transport.map();
        match map.volume_named(name).filter(|volume| code == Code::VolumeAttached && !volume.owner.is_empty())
        {
            Some(volume) if volume.attached_nodes.is_empty() => {
                format!("the volume is reserved for {}; xsan-cli volume takeover ends that", volume.owner)
            }
            Some(volume) => {
                let node = |id: &NodeId| map.nodes.get(id).map_or("", |node| node.name.as_str());
                let users = match &volume.attached_nodes[..] {
                    // The last attachment may be that of the refused client itself.
                    [earlier @ .., last] if *last == self.transport.node() && !earlier.is_empty() => earlier,
                    all => all,
                };
                let nodes: Vec<&str> = users.iter().map(node).collect();
                format!("{} has the volume open at {}", volume.owner, nodes.join(", "))
            }
            None => code.what().to_owned(),
        }
    }

    /// Checks the request against the volume's size in the present map.
    fn admit(&self, request: &BlockRequest) -> Result<Context, Code> {
        let map = self.transport.map();
        let volume = map.volumes.get(&request.volume).ok_or(Code::VolumeNotFound)?;
        if !volume.accepts(request.client.token) {
            return Err(Code::Fenced);
        }
        let end = request.offset.checked_add(request.length).ok_or(Code::OutOfRange)?;
        if end > volume.size_bytes {
            return Err(Code::OutOfRange);
        }
        // The gateway for NVMe knows which of its hosts may write.
        if volume.nvme.as_ref().is_some_and(|namespace| namespace.reservation != 0)
            && request.client.peer.kind != PeerKind::Nvme
            && matches!(
                request.operation,
                BlockOperation::Write { .. }
                    | BlockOperation::WriteZeroes { .. }
                    | BlockOperation::Trim { .. }
            )
        {
            return Err(Code::VolumeReserved);
        }
        self.quotas.admit(volume, request, &*self.transport)?;
        let connection = request.client.connection().get_or_init(|| {
            let client = || Writer::of(request.client.peer, &map, self.transport.node());
            let inherits_nothing = is_internal(&volume.name) || request.client.peer.kind == PeerKind::Nvme;
            self.dirty.connect(volume.id, if inherits_nothing { Writer::Service } else { client() })
        });
        match request.operation {
            BlockOperation::Read if request.offset < PAGE_SIZE as u64 => connection.on_start_read(),
            BlockOperation::Read | BlockOperation::BlockStatus { .. } | BlockOperation::ListBlocks { .. } => {
            }
            _ => connection.on_change(),
        }
        Ok(self.context(volume, request.client.clone()))
    }

    fn context(&self, volume: &Volume, client: Client) -> Context {
        Context {
            volume: volume.id,
            address: Address { lineage: volume.lineage, token: client.token },
            pool: volume.pool,
            durability: volume.durability,
            urgency: match (client.peer.kind, self.minimums.is_behind(volume.id)) {
                (PeerKind::Background, _) => Urgency::Background,
                (_, false) => Urgency::Normal,
                (_, true) => Urgency::Urgent,
            },
            iops_min: volume.limits.iops_min,
            deadline_ns: self.deadline_ns(&client),
            client,
        }
    }

    pub(super) fn deadline_ns(&self, client: &Client) -> u64 {
        self.transport.now_ns() + client.timeout().as_nanos() as u64
    }

    /// Sends `operation` to the group's present primary, and returns its node.
    /// Returns `None` if the group has no primary. For `read_ns`, see [`Destination::Primary`].
    pub(super) fn start(
        &self,
        group: GroupId,
        (durability, urgency): (Durability, Urgency),
        operation: GroupOperation,
        read_ns: Option<u64>,
    ) -> Option<(NodeId, PendingRequest)> {
        let (map, own) = (self.transport.map(), self.transport.node());
        let (node, shard, epoch, incarnation) = self.routes.borrow_mut().of(&map, own, group)?.primary?;
        let (number, call) = self.pending.start(Destination::Primary { node, incarnation, group, read_ns });
        self.transport.send(number, Target { group, epoch, node, shard, urgency }, durability, operation);
        Some((node, call))
    }

    /// Carries out one operation of one group, with retries.
    ///
    /// It ends with a final answer, or without a further retry once `failed` is set by another part.
    async fn carry_out(
        &self,
        context: &Context,
        mut operation: GroupOperation,
        failed: Option<&Cell<Option<Code>>>,
    ) -> Result<Reply, Code> {
        let key = operation.key().expect("flushes, which have no key, are not carried out here");
        context.check_client()?;
        context.flush_unless_recorded(&mut operation);
        let (mut backoff, wait) = (BACKOFF, self.begin_wait(context));
        // The start of the first attempt that failed, and the error of the last one.
        let mut retried: Option<(u64, Code)> = None;
        // A wait for the pace would look like a device that hangs.
        let suits_members =
            matches!(operation, GroupOperation::Read { .. }) && context.urgency != Urgency::Background;
        let mut is_local = suits_members;
        loop {
            if let Some(code) = failed.and_then(Cell::get) {
                return Err(code);
            }
            let route = self.locate(context, &mut operation)?;
            let (sent_ns, sent_in) = (self.transport.now_ns(), self.dirty.version());
            let (node, outcome) = if std::mem::take(&mut is_local) {
                let Some((node, answer)) = self.read_locally(context, route.group, &operation, sent_ns).await
                else {
                    continue;
                };
                (node, Ok(answer))
            } else {
                let (manner, read_ns) =
                    ((context.durability, context.urgency), suits_members.then_some(sent_ns));
                let started = self.start(route.group, manner, operation.clone(), read_ns);
                let node = started.as_ref().map_or(NodeId(0), |(node, _)| *node);
                wait.iter().for_each(|wait| wait.on_sent(node, route.group));
                match started {
                    Some((node, mut call)) => match call.unless_late().await {
                        Some(outcome) => (node, outcome),
                        None => {
                            Box::pin(self.read_late(context, route.group, &operation, (node, call))).await
                        }
                    },
                    None => (NodeId(0), Err(Code::GroupInactive)),
                }
            };
            match outcome {
                Ok(Answer::Reply(reply, served)) => {
                    if operation.needs_flush(context.durability) && !served.is_stable {
                        self.dirty.with(context.volume, |dirty| dirty.on_written(route.group, sent_in));
                        // The writer may have left the record while this write waited.
                        if context.flush_unless_recorded(&mut operation) {
                            continue;
                        }
                    }
                    let ns = self.transport.now_ns().saturating_sub(sent_ns);
                    let retried = retried.map(|(first_ns, code)| (sent_ns - first_ns, code));
                    self.transport
                        .observe_part(context.volume, &PartTimes { primary: node, retried, ns, served });
                    if served.is_crowded {
                        Box::pin(self.delay_crowded(context, route.group, &operation, wait.as_ref())).await;
                    }
                    return Ok(reply);
                }
                Ok(Answer::Flushed(_)) => return Err(Code::FrameInvalid),
                Err(Code::Moved) if self.on_moved(context, key, route) => {}
                Err(code) => {
                    retried = Some((retried.map_or(sent_ns, |(first_ns, _)| first_ns), code));
                    if code == Code::StorageFull {
                        Box::pin(self.await_room(context, route.group, wait.as_ref())).await?;
                    } else {
                        Box::pin(self.pause_waiting(&mut backoff, context, code, wait.as_ref())).await?;
                    }
                }
            }
        }
    }

    /// Delays the answer to a write that has taken new room in a crowded store.
    async fn delay_crowded(
        &self,
        context: &Context,
        group: GroupId,
        operation: &GroupOperation,
        wait: Option<&Wait<'_>>,
    ) {
        let units = match operation {
            GroupOperation::Write { pages, .. } => pages.units().count(),
            _ => 1,
        };
        let (write, bytes) = ((context.volume, group), (units * UNIT_SIZE) as u64);
        let ns = self.crowding.delay_ns(&self.transport.map(), write, bytes, self.transport.now_ns());
        // Timers are coarser. The account keeps the debt.
        if ns >= BACKOFF_FIRST.as_nanos() as u64 {
            self.transport.observe_limited(context.volume, ns);
            wait.iter().for_each(|wait| wait.on_slowed(self.transport.now_ns() + ns));
            monoio::time::sleep(Duration::from_nanos(ns)).await;
        }
    }

    /// Waits before a write that has found no room is sent again, or returns the error that ends it.
    async fn await_room(
        &self,
        context: &Context,
        group: GroupId,
        wait: Option<&Wait<'_>>,
    ) -> Result<(), Code> {
        let (write, now_ns) = ((context.volume, group), self.transport.now_ns());
        let has_time = now_ns + 2 * (BACKOFF_MAX.as_nanos() as u64) < context.deadline_ns;
        if !self.crowding.expects_room(&self.transport.map(), write, now_ns) || !has_time {
            return Err(Code::StorageFull);
        }
        if let Some(wait) = wait {
            wait.on_refused(Code::StorageFull);
            wait.on_slowed(now_ns);
        }
        monoio::time::sleep(BACKOFF_MAX).await;
        context.check_client()
    }

    /// Waits before the next retry, or returns the error that ends the request.
    async fn pause(&self, backoff: &mut Backoff, context: &Context, code: Code) -> Result<(), Code> {
        if code.retry() == Retry::Never {
            return Err(code);
        }
        if self.transport.now_ns() < context.deadline_ns {
            monoio::time::sleep(backoff.next_delay()).await;
            if self.transport.now_ns() < context.deadline_ns {
                return context.check_client();
            }
        }
        tracing::warn!(cause = %code, seconds = context.client.timeout().as_secs(), "a request timed out");
        let is_lost = code == Code::ChecksumMismatch && self.has_all_replicas(context);
        Err(if is_lost { Code::PagesLost } else { Code::Timeout })
    }

    /// Like `pause`, for a request in the list of `waiting_requests`.
    async fn pause_waiting(
        &self,
        backoff: &mut Backoff,
        context: &Context,
        code: Code,
        wait: Option<&Wait<'_>>,
    ) -> Result<(), Code> {
        wait.iter().for_each(|wait| wait.on_refused(code));
        let result = self.pause(backoff, context, code).await;
        if let (Err(Code::Timeout), Some(wait)) = (result, wait) {
            wait.on_timeout(self.transport.now_ns());
        }
        result
    }

    /// Whether no replica of the volume is away. Otherwise that one may have intact pages, and guests should wait for it.
    fn has_all_replicas(&self, context: &Context) -> bool {
        let map = self.transport.map();
        let has_stores = |node: &&Node| node.data.as_ref().is_some_and(|data| !data.stores.is_empty());
        let nodes = map.nodes.values().filter(has_stores).count();
        self.pools(context).iter().filter_map(|pool| map.pools.get(pool)).all(|pool| {
            pool.groups().all(|id| map.groups[&id].acting().count() >= nodes.min(pool.replica_count.into()))
        })
    }

    /// Carries out all `operations`, at most `parts_max` at once.
    ///
    /// Returns their replies in order, or the first error.
    ///
    /// It ends only after every sent part has ended, also after an error.
    /// Otherwise a part of this request could overwrite the client's next write (see the module's header).
    /// Each part has the time limit of a whole request.
    async fn carry_out_all(
        &self,
        context: &Context,
        operations: impl IntoIterator<Item = GroupOperation>,
        parts_max: usize,
    ) -> Result<Vec<Reply>, Code> {
        let failed = Rc::new(Cell::new(None));
        let mut replies = Vec::new();
        let mut in_flight = VecDeque::with_capacity(2);
        let mut operations = operations.into_iter();
        loop {
            while in_flight.len() < parts_max
                && failed.get().is_none()
                && let Some(operation) = operations.next()
            {
                let (this, failed) = (self.clone(), failed.clone());
                let context = Context { deadline_ns: self.deadline_ns(&context.client), ..context.clone() };
                in_flight.push_back(spawn(async move {
                    let result = this.carry_out(&context, operation, Some(&failed)).await;
                    failed.set(failed.get().or(result.as_ref().err().copied()));
                    result
                }));
            }
            match in_flight.pop_front() {
                Some(part) => replies.extend(part.await.ok()),
                None => return failed.get().map_or(Ok(replies), Err),
            }
        }
    }

    async fn read(&self, context: &Context, offset: u64, length: u64) -> Result<BlockReply, Code> {
        let parts = split::read(context.address, offset, length);
        if let [part] = &parts[..] {
            let segment = part.segment(self.carry_out(context, part.operation(), None).await?)?;
            return Ok(BlockReply::Data(Segments::from([segment])));
        }
        let replies =
            Box::pin(self.carry_out_all(context, parts.iter().map(ReadPart::operation), PARTS_MAX)).await?;
        let segments = parts.iter().zip(replies).map(|(part, reply)| part.segment(reply));
        segments.collect::<Result<_, _>>().map(BlockReply::Data)
    }

    async fn write(
        &self,
        context: &Context,
        offset: u64,
        data: Buffer,
        fua: bool,
    ) -> Result<BlockReply, Code> {
        let fua = self.dirty.with(context.volume, |dirty| dirty.begin_write()) || fua;
        let mut parts = split::write(context.address, offset, &data, fua);
        if parts.len() == 1 {
            self.carry_out(context, parts.remove(0), None).await?;
        } else {
            Box::pin(self.carry_out_all(context, parts, PARTS_MAX)).await?;
        }
        Ok(BlockReply::Done)
    }

    /// Carries out a request that is neither a read nor a write.
    async fn carry_out_rare(
        &self,
        context: &Context,
        range: (u64, u64),
        operation: BlockOperation,
    ) -> (Stage, Result<BlockReply, Code>) {
        match operation {
            BlockOperation::WriteZeroes { fua, no_hole } => {
                let zeroing = if no_hole { Zeroing::Provisioned } else { Zeroing::Hole };
                (Stage::Zero, self.zero(context, range, zeroing, fua).await)
            }
            BlockOperation::Trim { fua } => {
                (Stage::Zero, self.zero(context, range, Zeroing::Trim, fua).await)
            }
            BlockOperation::Flush => (Stage::Flush, self.flush(context).await),
            BlockOperation::BlockStatus { extents_max, since } => {
                (Stage::BlockStatus, self.extents(context, range, extents_max, since).await)
            }
            BlockOperation::ListBlocks { since } => {
                (Stage::BlockStatus, self.list_blocks(context, range.0, since).await)
            }
            BlockOperation::Read | BlockOperation::Write { .. } => unreachable!("`submit` carries these out"),
        }
    }

    async fn zero(
        &self,
        context: &Context,
        (offset, length): (u64, u64),
        zeroing: Zeroing,
        fua: bool,
    ) -> Result<BlockReply, Code> {
        let (span_max, parts_max) = match zeroing {
            Zeroing::Provisioned => (ZEROES_BYTES, ZEROES_PARTS_MAX),
            Zeroing::Hole | Zeroing::Trim => (BLOCK_SIZE, PARTS_MAX),
        };
        let listed_in = self.dirty.version();
        let block_of = |at: u64| (at / BLOCK_SIZE as u64) as u32;
        let listed = match zeroing {
            Zeroing::Provisioned => None,
            _ => self.list(context, block_of(offset)..block_of(offset + length), None).await?,
        };
        let parts = split::zero(context.address, offset, length, span_max as u64);
        let operations = parts.filter_map(|part| match part {
            ZeroPart::Pages { key, .. }
                if listed.as_ref().is_some_and(|listed| listed.is_hole(key.index)) =>
            {
                None
            }
            ZeroPart::Pages { key, pages } if zeroing == Zeroing::Provisioned => {
                let checksums = self.zeroes.checksums[..usize::from(pages.count)].into();
                let data = PageData { bytes: self.zeroes.bytes.slice(0..pages.bytes()), checksums };
                Some(GroupOperation::Write { key, pages, data, fua })
            }
            ZeroPart::Pages { key, pages } => Some(GroupOperation::Zero { key, pages, fua }),
            ZeroPart::Sectors { .. } if zeroing == Zeroing::Trim => None,
            ZeroPart::Sectors { key, offset, length } => {
                let bytes = self.zeroes.bytes.slice(0..length as usize);
                Some(GroupOperation::WriteSectors { key, offset, bytes, fua })
            }
        });
        self.carry_out_all(context, operations, parts_max).await?;
        if listed.is_some() && context.durability != Durability::EveryWrite {
            self.on_holes_skipped(context, listed_in, fua).await?;
        }
        Ok(BlockReply::Done)
    }
}

impl Context {
    fn started_ns(&self) -> u64 {
        self.deadline_ns - self.client.timeout().as_nanos() as u64
    }

    /// Gives a write FUA if the next data process would not know of it. Returns whether it did.
    fn flush_unless_recorded(&self, operation: &mut GroupOperation) -> bool {
        use GroupOperation::{Write, WriteSectors, Zero};
        let is_due = operation.needs_flush(self.durability)
            && !self.client.connection().get().is_none_or(Connection::may_leave_unflushed);
        if let Write { fua, .. } | WriteSectors { fua, .. } | Zero { fua, .. } = operation {
            *fua |= is_due;
        }
        is_due
    }

    /// # Errors
    /// 312 `ClientGone`: the client is cancelled, so nothing more may be sent.
    fn check_client(&self) -> Result<(), Code> {
        if self.client.is_cancelled() { Err(Code::ClientGone) } else { Ok(()) }
    }
}

impl Volumes for VolumeClient {
    async fn wait_known(&self) -> Result<(), Code> {
        let known = async {
            while self.transport.map().nodes.is_empty() {
                monoio::time::sleep(BACKOFF_FIRST).await;
            }
        };
        monoio::time::timeout(IO_TIMEOUT, known).await.map_err(|_| Code::Timeout)
    }

    fn exports(&self) -> Vec<Export> {
        let map = self.transport.map();
        let shown = map.volumes.values().filter(|volume| !is_internal(&volume.name));
        shown.map(|volume| export(volume, volume.handle.as_token())).collect()
    }

    fn export(&self, name: &str) -> Option<Export> {
        self.transport.map().volume_named(name).map(|volume| export(volume, volume.handle.as_token()))
    }

    fn export_of(&self, volume: VolumeId) -> Option<Export> {
        self.transport.map().volumes.get(&volume).map(|volume| export(volume, volume.handle.as_token()))
    }

    async fn open(&self, name: &str, opener: Opener) -> Result<Export, Refusal> {
        let volume = self.transport.open(name, opener).await.map_err(|Refusal { code, message }| {
            Refusal { code, message: message.or_else(|| Some(self.explain(name, code))) }
        })?;
        // Without an attachment, the volume was taken over since.
        let token = volume.token_for(self.transport.node()).unwrap_or(volume.handle.as_token());
        Ok(export(&volume, token))
    }

    async fn begin_writing(&self, volume: VolumeId, opener: &Opener) -> Result<(), Refusal> {
        self.transport.begin_writing(volume, opener.clone()).await
    }

    fn end_writing(&self, volume: VolumeId, owner: &str) {
        self.transport.end_writing(volume, owner);
    }

    async fn admit_guest(&self, volume: VolumeId, opener: Opener) -> Result<(), Refusal> {
        if self.transport.map().feature_level < FeatureLevel::HOLDS {
            return Ok(());
        }
        match self.transport.admit_guest(volume, opener).await {
            Err(refusal) if refusal.code == Code::VolumeAttached => Err(refusal),
            _ => Ok(()),
        }
    }

    fn snapshots(&self, name: &str) -> Vec<(String, VolumeHandle)> {
        let map = self.transport.map();
        let Some(volume) = map.volume_named(name) else { return Vec::new() };
        let snapshots = comparable(&map, volume).filter(|other| other.snapshot_of.is_some());
        snapshots.map(|snapshot| (snapshot.name.clone(), snapshot.handle)).collect()
    }

    fn is_fenced(&self, volume: VolumeId, token: FencingToken) -> bool {
        self.transport.map().volumes.get(&volume).is_none_or(|volume| !volume.accepts(token))
    }

    fn close(&self, volume: VolumeId) {
        self.transport.close(volume);
    }

    fn present(&self, volume: VolumeId) -> Option<Present> {
        let map = self.transport.map();
        let volume = map.volumes.get(&volume)?;
        let has_one_writer = volume.access == Access::OneWriter;
        Some(Present { size_bytes: volume.size_bytes, limits: volume.limits, has_one_writer })
    }

    fn tenant(&self, volume: VolumeId) -> Option<Rc<Tenant>> {
        self.quotas.of(volume, &*self.transport)
    }

    fn observe_limited(&self, volume: VolumeId, ns: u64) {
        self.transport.observe_limited(volume, ns);
    }

    async fn submit(&self, request: BlockRequest) -> Result<BlockReply, Code> {
        let context = self.admit(&request)?;
        let (offset, length) = (request.offset, request.length);
        let started_ns = context.started_ns();
        let (stage, result) = match request.operation {
            BlockOperation::Read => (Stage::Read, self.read(&context, offset, length).await),
            BlockOperation::Write { data, fua } => {
                (Stage::Write, self.write(&context, offset, data, fua).await)
            }
            // The future of each request is as large as its largest step, and is copied. So rare steps are boxed.
            other => Box::pin(self.carry_out_rare(&context, (offset, length), other)).await,
        };
        let now_ns = self.transport.now_ns();
        self.minimums.on_done(request.volume, context.iops_min, started_ns, now_ns);
        self.transport.observe(request.volume, stage, length, now_ns - started_ns);
        if let Some(code) = result.as_ref().err().filter(|code| **code != Code::ClientGone) {
            self.transport.observe_failure(request.volume, *code);
        }
        result
    }
}

/// The volumes and snapshots whose blocks are in the same groups as those of `volume`.
fn comparable<'a>(map: &'a ClusterMap, volume: &'a Volume) -> impl Iterator<Item = &'a Volume> {
    map.volumes.of_lineage(volume.lineage).filter(|other| other.is_leaving == volume.is_leaving)
}

fn export(volume: &Volume, token: FencingToken) -> Export {
    Export {
        volume: volume.id,
        name: volume.name.clone(),
        size_bytes: volume.size_bytes,
        is_read_only: volume.snapshot_of.is_some(),
        token,
        is_exclusive: volume.access == Access::Exclusive && volume.snapshot_of.is_none(),
        serial: volume.serial(),
    }
}

#[cfg(test)]
mod tests;
