//! Requests of clients at the primary, in order.
//!
//! Each write gets the next seq of the group.
//! It goes to this node's replica and to every member, and is answered once `quorum` counts it as acknowledged.
//!
//! Invariants
//! - Requests for the same pages take effect in the order in which they arrived.
//! - A read returns only acknowledged content. A client reads the same content again after a failover.

use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{BlockKey, FencingToken, NodeId, Seq, Version, VolumeHandle};
use xsan_formats::limits::{GROUP_WRITES_MAX, PAGES_PER_WRITE_MAX};
use xsan_formats::map::Durability;
use xsan_formats::mutation::Mutation;
use xsan_formats::units::{BLOCK_SIZE, PAGE_SIZE, PageRange};
use xsan_formats::wire::header::Opcode;

use super::flush_queue::FlushWait;
use super::reads::answer_read;
use super::{Done, Primary};
use crate::replication::action::{GroupOperation, Origin, Reply, Request, RequestId, Urgency};
use crate::replication::context::{Context, PartialWrite};
use crate::replication::frames;
use crate::replication::pace::ClientOperation;
use crate::replication::status::Stage;
use crate::store::{Entry, PageData};

/// Requests of one group that may wait for earlier ones, or for the group to become active.
const GROUP_WAITING_MAX: usize = 512;

/// A write that has its seq and is not acknowledged yet.
#[derive(Debug)]
pub(super) struct InFlight {
    pub seq: Seq,
    /// `None`: no client waits for it, or its session is fenced.
    pub request: Option<RequestId>,
    /// Members confirm it only from stable media.
    pub is_stable: bool,
    pub is_crowded: bool,
    pub page_count: u16,
    pub started_ns: u64,
}

/// A request that could not start yet.
#[derive(Debug)]
pub(super) struct Waiting {
    /// Its key has the handle that `Lineages::resolve` returned.
    pub request: Request,
    /// The token of the request, which is checked again before it starts. `None`: a read that had started already.
    /// A part of a move has no client, so its check ignores the value.
    pub token: Option<FencingToken>,
    /// Entries up to this one must be acknowledged first.
    pub after: Seq,
}

impl Waiting {
    /// Whether a later request for these pages must stay behind this one.
    fn blocks(&self, key: BlockKey, pages: PageRange) -> bool {
        target_of(&self.request.operation)
            .is_some_and(|target| target.writes && target.key == key && target.pages.overlaps(pages))
    }
}

/// A write of part of a page, while the rest is read: no other request starts on the page.
#[derive(Debug)]
pub(super) struct PartialWriteLock {
    pub request: RequestId,
    pub key: BlockKey,
    pub pages: PageRange,
}

pub(super) struct Target {
    key: BlockKey,
    pub pages: PageRange,
    writes: bool,
}

impl Target {
    /// Whether the request changes one of these pages, in any layer of the block.
    pub fn writes_to(&self, key: BlockKey, pages: PageRange) -> bool {
        self.writes
            && (self.key.lineage, self.key.index) == (key.lineage, key.index)
            && self.pages.overlaps(pages)
    }
}

/// The pages concerned; `None` for a flush.
pub(super) fn target_of(operation: &GroupOperation) -> Option<Target> {
    match *operation {
        GroupOperation::Read { key, pages }
        | GroupOperation::BlockStatus { key, pages }
        | GroupOperation::Holders { key, pages } => Some(Target { key, pages, writes: false }),
        GroupOperation::Write { key, pages, .. } | GroupOperation::Zero { key, pages, .. } => {
            Some(Target { key, pages, writes: true })
        }
        GroupOperation::WriteSectors { key, offset, ref bytes, .. } => {
            Some(Target { key, pages: PageRange::around(offset, bytes.len() as u32), writes: true })
        }
        GroupOperation::Place { key, pages, .. } => Some(Target { key, pages, writes: true }),
        // The list also covers entries that are not acknowledged yet, so any page will do.
        GroupOperation::Blocks { key, .. } => {
            Some(Target { key, pages: PageRange::new(0, 1), writes: false })
        }
        GroupOperation::Flush => None,
    }
}

/// Checks that the sender of a request is not fenced, and returns the handle of its volume.
/// `None`: a part that moves here, whose key has its layer already.
fn resolve(
    context: &Context<'_>,
    operation: &GroupOperation,
    token: FencingToken,
) -> Result<Option<VolumeHandle>, Code> {
    let lineages = &context.shared.lineages;
    match operation {
        GroupOperation::Place { key, source_epoch, .. } => {
            lineages.check_place(*key, *source_epoch).map(|()| None)
        }
        operation => {
            let lineage = operation.key().expect("a flush has no block").lineage;
            lineages.resolve(lineage, token).map(Some)
        }
    }
}

/// Whether members confirm a write only from stable media.
pub(super) fn is_stable(fua: bool, durability: Durability) -> bool {
    durability == Durability::EveryWrite || fua && !Mutation::FuaForgotten.is_on()
}

/// Checks that the request is well formed: it may come from a peer's frame.
fn check_operation(operation: &GroupOperation) -> Result<(), Code> {
    let fits = match operation {
        GroupOperation::Read { pages, .. } => usize::from(pages.count) <= PAGES_PER_WRITE_MAX,
        GroupOperation::Write { pages, data, .. } => {
            usize::from(pages.count) <= PAGES_PER_WRITE_MAX
                && data.bytes.len() == pages.bytes()
                && data.checksums.len() == usize::from(pages.count)
        }
        GroupOperation::WriteSectors { offset, bytes, .. } => {
            let (start, length) = (*offset as usize, bytes.len());
            length > 0 && start + length <= BLOCK_SIZE && start % PAGE_SIZE + length <= PAGE_SIZE
        }
        GroupOperation::Place { pages, data: Some(data), absent, .. } => {
            (pages.count == 1 || pages.is_whole_units())
                && (*absent == 0 || *absent != u16::MAX && *pages == PageRange::of_unit(pages.first_unit()))
                && usize::from(pages.count) <= PAGES_PER_WRITE_MAX
                && data.bytes.len() == pages.bytes()
        }
        GroupOperation::Zero { .. }
        | GroupOperation::Place { .. }
        | GroupOperation::BlockStatus { .. }
        | GroupOperation::Holders { .. }
        | GroupOperation::Blocks { .. }
        | GroupOperation::Flush => true,
    };
    fits.then_some(()).ok_or(Code::InvalidArgument)
}

impl Primary {
    pub fn on_request(&mut self, context: &mut Context<'_>, mut request: Request) {
        let token = request.operation.key().map(BlockKey::token);
        let resolved = self.admit(context, &request).and_then(|()| match token {
            Some(token) => resolve(context, &request.operation, token),
            None => Ok(None),
        });
        match resolved {
            Ok(Some(handle)) => request.operation.set_handle(handle),
            Ok(None) => {}
            Err(code) => return context.complete(request.id, Err(code)),
        }
        if matches!(request.operation, GroupOperation::Flush) {
            if self.flushes.len() >= GROUP_WAITING_MAX {
                return context.complete(request.id, Err(Code::Busy));
            }
            let through = self.is_active().then_some(self.replica.last.seq);
            let started_ns = context.now_ns;
            self.flushes.push(FlushWait { request: request.id, through, started_ns });
            context.shared.ticking.insert(self.id);
            return self.continue_flushes(context);
        }
        if let (Origin::Connection(_), GroupOperation::Read { .. }) = (request.id.origin, &request.operation)
        {
            self.grant_reads(context);
        }
        if request.urgency == Urgency::Urgent {
            context.shared.pace.on_urgent(context.now_ns);
        }
        let waiting = Waiting { request, token, after: Seq(0) };
        if let Some(waiting) = self.try_start(context, waiting) {
            if self.waiting.len() >= GROUP_WAITING_MAX {
                return context.complete(waiting.request.id, Err(Code::Busy));
            }
            self.waiting.push_back(waiting);
            context.shared.ticking.insert(self.id);
        }
    }

    /// Checks whether this node may take the request at all.
    fn admit(&self, context: &Context<'_>, request: &Request) -> Result<(), Code> {
        if request.epoch != self.epoch {
            return Err(Code::StaleEpoch);
        }
        if context.shared.has_failed(self.replica.store) {
            return Err(Code::StoreFailed);
        }
        if !context.has_lease() {
            return Err(Code::LeaseEnded);
        }
        if !self.serves() {
            return Err(Code::GroupInactive);
        }
        check_operation(&request.operation)
    }

    /// Starts the waiting requests that can start now, in the order in which they arrived.
    pub(super) fn run_waiting(&mut self, context: &mut Context<'_>) {
        if self.waiting.is_empty() || !self.is_active() {
            return;
        }
        for waiting in std::mem::take(&mut self.waiting) {
            // The client may have been fenced since.
            let refusal = |token| resolve(context, &waiting.request.operation, token).err();
            if let Some(code) = waiting.token.and_then(refusal) {
                context.complete(waiting.request.id, Err(code));
                continue;
            }
            let still_waiting = self.try_start(context, waiting);
            self.waiting.extend(still_waiting);
        }
    }

    /// Starts the request, or returns it when it has to wait.
    fn try_start(&mut self, context: &mut Context<'_>, mut waiting: Waiting) -> Option<Waiting> {
        let target = target_of(&waiting.request.operation).expect("a flush does not wait here");
        let full = target.writes && self.in_flight.len() >= GROUP_WRITES_MAX;
        if !self.is_active() || full || self.is_blocked(target.key, target.pages, target.writes) {
            return Some(waiting);
        }
        let reads =
            !target.writes || matches!(waiting.request.operation, GroupOperation::WriteSectors { .. });
        if reads && !Mutation::UnackedRead.is_on() {
            if waiting.after == Seq(0) {
                let newest = self.replica.newest_unacked_of_block(target.key, target.pages);
                waiting.after = newest.unwrap_or(Seq(0));
            }
            if waiting.after > self.replica.applied {
                return Some(waiting);
            }
        }
        if matches!(waiting.request.operation, GroupOperation::Place { .. }) {
            self.start_place(context, waiting);
            return None;
        }
        if let GroupOperation::Blocks { key, since } = waiting.request.operation {
            match self.list_blocks(context, key, since) {
                Ok(list) => answer_read(context, waiting.request.id, Reply::Blocks(list), context.now_ns),
                Err(code) => context.complete(waiting.request.id, Err(code)),
            }
            return None;
        }
        if let Some(tree) = context.shared.lineages.get(target.key.lineage).cloned() {
            return self.start_in_layers(context, tree, waiting);
        }
        if target.key.handle() != VolumeHandle::FIRST {
            // Only a newer map has this handle.
            context.complete(waiting.request.id, Err(Code::StaleEpoch));
            return None;
        }
        if let Some(stub) = self.stub_to_warm(context, &waiting.request.operation, |_| Some(target.key)) {
            return self.warm_for(context, stub, waiting);
        }
        let (token, Request { id, durability, operation, buffer, .. }) = (waiting.token, waiting.request);
        match operation {
            GroupOperation::Read { key, pages } => {
                self.start_read(context, id, (key, pages), key.handle(), buffer);
            }
            GroupOperation::BlockStatus { key, pages } => self.answer_status(context, id, key, pages),
            GroupOperation::Holders { key, pages } => self.answer_holders(context, id, key, pages),
            GroupOperation::Write { key, pages, data, fua } => {
                self.on_write(context, id, key, pages, Some(data), fua, durability);
            }
            GroupOperation::Zero { key, pages, fua } => {
                self.on_write(context, id, key, pages, None, fua, durability);
            }
            GroupOperation::WriteSectors { key, offset, bytes, fua } => {
                let handle = key.handle();
                let token = token.unwrap_or(handle.as_token());
                let partial = PartialWrite { request: id, handle, token, offset, bytes, fua, durability };
                self.start_partial_write(context, key, target.pages, partial);
            }
            GroupOperation::Place { .. } | GroupOperation::Blocks { .. } => {
                unreachable!("it was started above")
            }
            GroupOperation::Flush => unreachable!("a flush has no target"),
        }
        None
    }

    /// Whether a write of these pages could get its seq now.
    pub(super) fn takes_writes_of(&self, key: BlockKey, pages: PageRange) -> bool {
        self.is_active() && self.in_flight.len() < GROUP_WRITES_MAX && !self.is_blocked(key, pages, true)
    }

    /// Whether a request for these pages has to wait behind an earlier one.
    fn is_blocked(&self, key: BlockKey, pages: PageRange, writes: bool) -> bool {
        let is_partly_written = !Mutation::PartialWriteUnlocked.is_on()
            && self.partial_writes.iter().any(|lock| lock.key == key && lock.pages.overlaps(pages));
        let locked =
            writes && (self.is_pushing(key, pages) || self.is_copying(key, pages) || self.is_moving(key));
        is_partly_written || locked || self.waiting.iter().any(|waiting| waiting.blocks(key, pages))
    }

    /// Whether one of these pages is being pushed to a learner.
    pub(super) fn is_pushing(&self, key: BlockKey, pages: PageRange) -> bool {
        !Mutation::PushUnlocked.is_on() && self.pushes.covers(key, pages)
    }

    /// Checks whether the stores of all members have room for a write.
    pub(super) fn admit_write(
        &mut self,
        context: &mut Context<'_>,
        key: BlockKey,
        pages: PageRange,
        has_data: bool,
    ) -> Result<(), Code> {
        let view = context.stores.view(self.replica.store);
        let admitted = if has_data { view.admit_write(self.id, key, pages) } else { view.admit(0) };
        let admitted = admitted.map_err(|error| error.code()).and_then(|()| {
            let may_lack_room = !context.shared.full_stores.is_empty();
            if has_data && may_lack_room && view.wants_room(self.id, key, pages) {
                self.admit_at_members(context)
            } else {
                Ok(())
            }
        });
        if has_data && self.is_crowded(context) {
            context.shared.pace.on_crowded(context.now_ns);
            self.takes_crowded_room |= admitted.is_ok() && view.wants_room(self.id, key, pages);
        }
        match admitted {
            Err(Code::StorageFull) if self.waits_for_cooling(context) => Err(Code::Busy),
            admitted => admitted,
        }
    }

    /// Gives a client's write its seq, if the stores of all members have room for it.
    #[expect(
        clippy::too_many_arguments,
        reason = "the parts of a write; a struct would be built once and taken apart here"
    )]
    pub(super) fn on_write(
        &mut self,
        context: &mut Context<'_>,
        request: RequestId,
        key: BlockKey,
        pages: PageRange,
        data: Option<PageData>,
        fua: bool,
        durability: Durability,
    ) {
        if let Err(code) = self.admit_write(context, key, pages, data.is_some()) {
            return context.complete(request, Err(code));
        }
        self.sequence(context, Some(request), key, pages, data, fua, durability);
    }

    /// Creates the next entry of the group. `request`: the client that waits for it, if any.
    #[expect(
        clippy::too_many_arguments,
        reason = "the parts of a write; a struct would be built once and taken apart here"
    )]
    pub(super) fn sequence(
        &mut self,
        context: &mut Context<'_>,
        request: Option<RequestId>,
        key: BlockKey,
        pages: PageRange,
        data: Option<PageData>,
        fua: bool,
        durability: Durability,
    ) {
        let entry = self.next_entry(context, key, pages, data);
        self.submit_write(context, request, entry, is_stable(fua, durability));
    }

    /// Like `sequence`, for whole units that a move or a merge brings. Stores pack them at once.
    pub(super) fn sequence_moved(
        &mut self,
        context: &mut Context<'_>,
        request: Option<RequestId>,
        (key, pages): (BlockKey, PageRange),
        data: PageData,
        durability: Durability,
    ) {
        let is_packed = context.shared.lineages.map().feature_level >= FeatureLevel::GUARDS
            && context.stores.view(self.replica.store).packs(key.lineage)
            && pages.is_whole_units();
        let entry = self.next_entry(context, key, pages, Some(data));
        let entry = if is_packed { entry.into_copy() } else { entry };
        self.submit_write(context, request, entry, durability == Durability::EveryWrite);
    }

    pub(super) fn submit_write(
        &mut self,
        context: &mut Context<'_>,
        request: Option<RequestId>,
        entry: Entry,
        is_stable: bool,
    ) {
        if context.shared.has_code(self.id) {
            self.note_replaced_stubs(context, &entry);
        }
        context.shared.counters.writes += 1;
        self.submit(context, request, entry, is_stable);
    }

    pub(super) fn next_entry(
        &self,
        context: &Context<'_>,
        key: BlockKey,
        pages: PageRange,
        data: Option<PageData>,
    ) -> Entry {
        assert!(self.is_active() && self.serves());
        assert!(self.replica.last.seq.next() < Seq::END, "versions need the upper bits of a seq");
        let (first, last) = (pages.first_unit(), pages.last_unit());
        let previous = |unit: u8| {
            if pages.covers_unit(unit) {
                Version::ZERO
            } else {
                self.replica.unit_version(context, key, unit)
            }
        };
        Entry {
            group: self.id,
            version: Version::new(self.epoch, self.replica.last.seq.next()),
            acked: self.replica.acked,
            key,
            pages,
            data,
            previous_first: previous(first),
            previous_last: if last == first { Version::ZERO } else { previous(last) },
        }
    }

    /// Replicates the next entry. `is_stable`: members confirm it only from stable media.
    pub(super) fn submit(
        &mut self,
        context: &mut Context<'_>,
        request: Option<RequestId>,
        entry: Entry,
        is_stable: bool,
    ) {
        let (seq, pages, started_ns) = (entry.version.seq, entry.pages, context.now_ns);
        let is_crowded = request.is_some() && std::mem::take(&mut self.takes_crowded_room);
        let page_count = pages.count;
        self.in_flight.push_back(InFlight { seq, request, is_stable, is_crowded, page_count, started_ns });
        self.replicate(context, entry, is_stable);
    }

    /// Sends the next entry to every member and learner, and to this node's replica.
    fn replicate(&mut self, context: &mut Context<'_>, entry: Entry, sync: bool) {
        let (own, seq, before) = (context.node(), entry.version.seq, self.replica.last.seq);
        let (acked, grant) = (self.replica.acked, self.read_grant(context));
        for member in &mut self.members {
            let durable = self.quorum.as_ref().and_then(|quorum| quorum.durable(member.node));
            if durable == Some(before) {
                member.progress_ns = context.now_ns;
            }
            if member.synced {
                (member.sent, member.read_grant) = (seq, grant);
                if member.node != own {
                    let frame = frames::of_entry(Opcode::Append, &entry, self.epoch, acked, sync);
                    context.send(member.node, frames::grant_in_append(frame, grant));
                }
            }
        }
        for learner in self.learners.iter_mut().filter(|learner| learner.is_running()) {
            learner.on_sent(seq, context.now_ns);
            let frame = frames::of_entry(Opcode::Append, &entry, self.epoch, acked, sync);
            context.send(learner.node, frame);
        }
        self.announced = acked;
        self.trim(context);
        self.replica.on_append(context, entry, sync);
    }

    /// This node's own journal holds more entries than before.
    pub fn on_own_durable(&mut self, context: &mut Context<'_>) {
        let confirmed = self.replica.confirmed();
        if let Some(started_ns) = self.newest_started(confirmed) {
            context.sample(Stage::JournalLocal, started_ns);
        }
        self.on_append_ok(context, context.node(), confirmed);
        self.maybe_activate(context);
    }

    /// When the newest write up to `seq` that is in flight got its seq.
    fn newest_started(&self, seq: Seq) -> Option<u64> {
        let index = self.in_flight.partition_point(|flight| flight.seq <= seq).checked_sub(1)?;
        self.in_flight.get(index).map(|flight| flight.started_ns)
    }

    /// A member of the acting set has every entry up to `durable` in its journal.
    pub(super) fn on_append_ok(&mut self, context: &mut Context<'_>, node: NodeId, durable: Seq) {
        let started_ns = self.newest_started(durable);
        let Some(quorum) = &mut self.quorum else { return };
        if quorum.durable(node).is_none_or(|known| durable <= known) {
            return;
        }
        if let Some(member) = self.members.iter_mut().find(|member| member.node == node) {
            member.progress_ns = context.now_ns;
        }
        if let Some(started_ns) = started_ns {
            context.shared.latencies.record_member(node, context.now_ns.saturating_sub(started_ns));
        }
        let acked = quorum.record(node, durable);
        if !self.settling.is_settled() {
            let waits = self.settling.holds_back_writes();
            self.settle(context);
            if waits {
                return;
            }
        }
        if let Some(acked) = acked {
            self.on_acknowledged(context, acked, node);
        }
    }

    /// Every acting member has the entries up to `acked` in its journal: applies them and answers their clients.
    ///
    /// `last` is the member that had them last; 0 if it is unknown.
    pub(super) fn on_acknowledged(&mut self, context: &mut Context<'_>, acked: Seq, last: NodeId) {
        let quorum = self.quorum.as_ref().expect("nothing is acknowledged before all members have answered");
        assert!(acked <= quorum.acked(), "only the quorum acknowledges entries");
        self.replica.on_acked(context, acked);
        let (mut sampled, are_stable) = (false, self.are_members_stable(context));
        while let Some(flight) = self.in_flight.pop_front_if(|flight| flight.seq <= acked) {
            assert!(flight.seq <= self.replica.acked, "the replica has each write that is answered");
            if !std::mem::replace(&mut sampled, true) {
                context.sample(Stage::Acknowledge, flight.started_ns);
                if flight.request.is_some() {
                    let took_ns = context.now_ns.saturating_sub(flight.started_ns);
                    let operation = ClientOperation::Write { pages: flight.page_count };
                    context.shared.pace.on_operation(context.now_ns, operation, took_ns);
                }
            }
            let is_stable = are_stable && flight.seq > self.settling.inherited();
            if flight.is_stable || is_stable {
                self.on_stable_entry(flight.seq);
            }
            if let Some(request) = flight.request {
                let InFlight { started_ns, is_crowded, .. } = flight;
                self.complete_under_lease(context, Done { request, started_ns, last, is_stable, is_crowded });
            }
        }
        self.on_progress(context);
    }
}
