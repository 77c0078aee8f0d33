//! Reads of the primary's store: for clients, for partial writes of pages, for learners and for scrubs.
//!
//! `repair` takes over when a page does not match its checksum.
//!
//! Invariants
//! - A client gets data under a lease that holds at that moment, read in this tenure of the primary.
//! - No client and no partial write ever gets a page that does not match its checksum.

use xsan_formats::checksum::page_checksums;
use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, NodeId, Seq, Version, VolumeHandle};
use xsan_formats::units::{PAGE_SIZE, PageRange};
use xsan_formats::wire::header::Opcode;
use xsan_formats::wire::replication::PushMeta;

use super::Primary;
use super::requests::{PartialWriteLock, Waiting};
use crate::disk::buffers::BufferMut;
use crate::replication::action::{GroupOperation, Reply, Request, RequestId, Urgency};
use crate::replication::context::{Context, PartialWrite, ReadJob, ReadPurpose};
use crate::replication::frames;
use crate::replication::pace::ClientOperation;
use crate::replication::status::Stage;
use crate::store::{PageData, ReadError, ReadPages};

impl Primary {
    /// A read of this group's store, for the first time.
    pub fn read_job(&self, key: BlockKey, pages: PageRange, purpose: ReadPurpose) -> ReadJob {
        ReadJob { group: self.id, tenure: self.tenure, key, pages, purpose, attempt: 1 }
    }

    pub(super) fn start_read(
        &mut self,
        context: &mut Context<'_>,
        request: RequestId,
        (key, pages): (BlockKey, PageRange),
        handle: VolumeHandle,
        buffer: Option<BufferMut>,
    ) {
        context.shared.counters.reads += 1;
        if self.replica.is_empty(context, key, pages) {
            return answer_read(context, request, Reply::Data(None), context.now_ns);
        }
        let purpose = ReadPurpose::Client { request, handle, started_ns: context.now_ns };
        let job = self.read_job(key, pages, purpose);
        if let Some(buffer) = buffer {
            context.read_into(self.replica.store, job, buffer);
        } else if !context.read(self.replica.store, job) {
            context.complete(request, Err(Code::Busy));
        }
    }

    /// Answers which pages hold data.
    pub(super) fn answer_status(
        &mut self,
        context: &mut Context<'_>,
        request: RequestId,
        key: BlockKey,
        pages: PageRange,
    ) {
        let flags = self.held(context, key, pages);
        answer_read(context, request, Reply::Status(flags), context.now_ns);
    }

    /// Answers with the layer of each unit, in a lineage that has only one.
    pub(super) fn answer_holders(
        &mut self,
        context: &mut Context<'_>,
        request: RequestId,
        key: BlockKey,
        pages: PageRange,
    ) {
        let version = |unit| self.replica.unit_version_after(context, key, unit, self.replica.applied);
        let holders = pages.units().map(|unit| (version(unit) != Version::ZERO).then_some(key.layer));
        let holders = holders.collect();
        answer_read(context, request, Reply::Holders(holders), context.now_ns);
    }

    /// Whether each of these pages holds data.
    pub(super) fn held(&self, context: &Context<'_>, key: BlockKey, pages: PageRange) -> Vec<bool> {
        let mut flags = context.stores.view(self.replica.store).allocated(self.id, key, pages);
        let unseen = self.replica.unseen(context.shared.turn);
        let applied = unseen.take_while(|entry| entry.version.seq <= self.replica.applied);
        for entry in
            applied.filter(|entry| entry.key == key && entry.pages.overlaps(pages) && entry.stub().is_none())
        {
            for page in pages.pages().filter(|page| entry.pages.contains(*page)) {
                flags[usize::from(page - pages.first)] = entry.data.is_some();
            }
        }
        flags
    }

    /// Begins a write of part of a page. No other request starts on the page until this one has its seq.
    pub(super) fn start_partial_write(
        &mut self,
        context: &mut Context<'_>,
        key: BlockKey,
        pages: PageRange,
        partial: PartialWrite,
    ) {
        let request = partial.request;
        let requested = key.with_handle(partial.handle);
        if self.replica.is_empty(context, key, pages) {
            return self.write_in_zeroes(context, key, pages, partial);
        }
        let job = self.read_job(key, pages, ReadPurpose::PartialWrite(partial));
        if !context.read(self.replica.store, job) {
            return context.complete(request, Err(Code::Busy));
        }
        self.partial_writes.push(PartialWriteLock { request, key: requested, pages });
    }

    /// Writes part of a page that has no data.
    pub(super) fn write_in_zeroes(
        &mut self,
        context: &mut Context<'_>,
        key: BlockKey,
        pages: PageRange,
        partial: PartialWrite,
    ) {
        let Some(mut buffer) = context.shared.pool.alloc(PAGE_SIZE) else {
            return context.complete(partial.request, Err(Code::Busy));
        };
        buffer.fill(0);
        self.finish_partial_write(context, key, pages, partial, buffer);
    }

    /// Copies the sectors into the page that was read, and continues with a write of the whole page.
    fn finish_partial_write(
        &mut self,
        context: &mut Context<'_>,
        key: BlockKey,
        pages: PageRange,
        partial: PartialWrite,
        mut buffer: BufferMut,
    ) {
        let start = partial.offset as usize % PAGE_SIZE;
        buffer[start..start + partial.bytes.len()].copy_from_slice(&partial.bytes);
        let checksums = page_checksums(&buffer);
        let data = PageData { bytes: buffer.freeze(), checksums };
        let PartialWrite { request, handle, token, fua, durability, .. } = partial;
        let key = key.with_handle(handle);
        if let Err(code) = context.shared.lineages.resolve(key.lineage, token) {
            return context.complete(request, Err(code));
        }
        if self.is_active() && context.shared.lineages.get(key.lineage).is_none() {
            return self.on_write(context, request, key, pages, Some(data), fua, durability);
        }
        // Since the read, an epoch may have begun, or a snapshot was taken.
        // Requests that waited for this write must stay behind it.
        let operation = GroupOperation::Write { key, pages, data, fua };
        let (group, epoch) = (self.id, self.epoch);
        let request = Request {
            id: request,
            group,
            epoch,
            durability,
            operation,
            urgency: Urgency::Normal,
            buffer: None,
        };
        self.waiting.push_front(Waiting { request, token: Some(token), after: Seq(0) });
        context.shared.deferred.insert(self.id);
    }

    /// A read that began in this tenure has ended.
    pub fn on_read_done(
        &mut self,
        context: &mut Context<'_>,
        job: ReadJob,
        result: Result<ReadPages, ReadError>,
    ) {
        match result {
            Ok(read) => self.finish_read(context, job, read),
            Err(ReadError::Failed) => self.fail_read(context, job, Code::StoreFailed),
            Err(ReadError::Damaged { buffer, damaged, expected }) => {
                self.start_repair(context, job, buffer, damaged, expected);
            }
        }
    }

    pub(super) fn finish_read(&mut self, context: &mut Context<'_>, job: ReadJob, read: ReadPages) {
        let ReadJob { key, pages, .. } = job;
        match job.purpose {
            ReadPurpose::Client { request, handle, .. } if self.replica.is_freed(context, key, pages) => {
                self.read_again(context, request, key.with_handle(handle), pages);
            }
            ReadPurpose::Client { request, started_ns, .. } => {
                context.sample(Stage::Read, started_ns);
                let took_ns = context.now_ns.saturating_sub(started_ns);
                let operation = ClientOperation::Read { pages: pages.count };
                if !context.shared.background.has(request) {
                    context.shared.pace.on_operation(context.now_ns, operation, took_ns);
                }
                let data = PageData { bytes: read.buffer.freeze(), checksums: read.checksums };
                answer_read(context, request, Reply::Data(Some(data)), started_ns);
            }
            ReadPurpose::Part { gather, .. } => self.finish_part(context, gather, (key, pages), &read),
            ReadPurpose::Copy { key: requested } => {
                self.finish_copy(context, requested, key, pages, read);
                self.on_progress(context);
            }
            ReadPurpose::Warm { key: requested, version } => {
                self.finish_warming(context, (requested, key), pages, version, read);
                self.on_progress(context);
            }
            ReadPurpose::Merge { into, version } => {
                self.finish_merge(context, key, pages, (into, version), read);
                self.on_progress(context);
            }
            ReadPurpose::Move { token } => {
                self.finish_move_read(context, (key.layer, pages), token, read);
            }
            ReadPurpose::PartialWrite(partial) => {
                // Without its lock, the request was answered or fenced during the read.
                if self.release_partial_write(partial.request) {
                    if self.replica.is_freed(context, key, pages) {
                        self.partial_write_again(context, key, partial);
                    } else {
                        self.finish_partial_write(context, key, pages, partial, read.buffer);
                    }
                    self.on_progress(context);
                }
            }
            ReadPurpose::Push { learner, attempt, unit, version, as_of } => {
                let data = PageData { bytes: read.buffer.freeze(), checksums: read.checksums };
                let meta = PushMeta { version, as_of, lost: 0 };
                self.send_push(context, (learner, attempt), (key, unit), meta, Some(data));
                self.on_progress(context);
            }
            ReadPurpose::Scrub { check, damaged } => {
                let data = PageData { bytes: read.buffer.freeze(), checksums: read.checksums };
                self.on_check_read(context, check, data, damaged, Vec::new());
            }
            ReadPurpose::Repair { at } if at != context.node() => {
                let mut frame = frames::about(Opcode::Repair, self.id, self.epoch, key, pages);
                (frame.data, frame.checksums) = (Some(read.buffer.freeze()), Some(read.checksums));
                context.send(at, frame);
            }
            // The read itself repaired this node's pages.
            ReadPurpose::Repair { .. } => {}
            ReadPurpose::Serve { .. }
            | ReadPurpose::Check { .. }
            | ReadPurpose::Local { .. }
            | ReadPurpose::Sweep { .. }
            | ReadPurpose::Dropped => {}
        }
    }

    fn release_partial_write(&mut self, request: RequestId) -> bool {
        let before = self.partial_writes.len();
        self.partial_writes.retain(|lock| lock.request != request);
        self.partial_writes.len() < before
    }

    pub fn fail_read(&mut self, context: &mut Context<'_>, job: ReadJob, code: Code) {
        match job.purpose {
            ReadPurpose::Client { request, .. } => context.complete(request, Err(code)),
            ReadPurpose::Part { gather, .. } => self.fail_gather(context, gather, code),
            ReadPurpose::Copy { key } | ReadPurpose::Warm { key, .. } => {
                self.fail_copy_of(context, key, job.pages, code)
            }
            ReadPurpose::Merge { .. } => self.fail_merge(job.key, job.pages, code),
            ReadPurpose::Move { token, .. } => self.on_placed(context, token, Err(code)),
            ReadPurpose::PartialWrite(partial) => {
                // Without its lock, the request was answered or fenced during the read.
                if self.release_partial_write(partial.request) {
                    context.complete(partial.request, Err(code));
                }
            }
            ReadPurpose::Push { learner, attempt, unit, .. } => {
                self.drop_push(context, (learner, attempt), (job.key, unit));
            }
            ReadPurpose::Scrub { .. } => self.check_again(context),
            ReadPurpose::Repair { .. } | ReadPurpose::Sweep { .. } | ReadPurpose::Dropped => {}
            ReadPurpose::Serve { .. } | ReadPurpose::Check { .. } | ReadPurpose::Local { .. } => {
                unreachable!("`Group::on_read_done` answers these")
            }
        }
        self.on_progress(context);
    }
}

/// Answers a read only under the lease: without it, the data may already be outdated.
pub(super) fn answer_read(context: &mut Context<'_>, request: RequestId, reply: Reply, started_ns: u64) {
    if context.has_lease() {
        context.answer(request, reply, started_ns, NodeId(0));
    } else {
        context.complete(request, Err(Code::LeaseEnded));
    }
}
