//! Gathers: reads whose pages lie in several layers. Each run of pages is one read of the store.
//!
//! Clients read through all layers of their volume. Moves, truncations and completions read a partial unit together
//! with the pages below it.
//!
//! Invariant: a gather returns no page that was freed while it was read.

use xsan_formats::checksum;
use xsan_formats::error::Code;
use xsan_formats::ids::BlockKey;
use xsan_formats::units::{PAGE_SIZE, PageRange};

use super::Primary;
use super::reads::answer_read;
use crate::disk::buffers::{BufferMut, Claim};
use crate::replication::action::{Reply, RequestId};
use crate::replication::context::{Context, ReadJob, ReadPurpose};
use crate::replication::stack::{Run, Stack};
use crate::store::{PageData, ReadPages};

#[derive(Debug)]
pub(super) struct Gather {
    number: u64,
    /// The read as a whole. That of a client has the handle of its volume in its key.
    job: ReadJob,
    buffer: BufferMut,
    checksums: Vec<u32>,
    /// Reads that have not ended.
    left: usize,
    /// A page was freed while it was read.
    is_stale: bool,
}

impl Gather {
    /// The request of the client that reads.
    pub const fn request(&self) -> Option<RequestId> {
        match self.job.purpose {
            ReadPurpose::Client { request, .. } => Some(request),
            _ => None,
        }
    }
}

impl Primary {
    /// Starts a client's read of a volume with layers.
    pub(super) fn read_layers(
        &mut self,
        context: &mut Context<'_>,
        stack: &Stack,
        request: RequestId,
        (key, pages): (BlockKey, PageRange),
        buffer: Option<BufferMut>,
    ) {
        let (runs, handle) = (self.replica.runs(context, stack, key, pages), key.handle());
        if let [(Some(layer), _)] = runs[..] {
            return self.start_read(context, request, (BlockKey { layer, ..key }, pages), handle, buffer);
        }
        context.shared.counters.reads += 1;
        if runs.len() == 1 {
            return answer_read(context, request, Reply::Data(None), context.now_ns);
        }
        let job =
            self.read_job(key, pages, ReadPurpose::Client { request, handle, started_ns: context.now_ns });
        if !self.gather(context, job, &runs, buffer) {
            context.complete(request, Err(Code::Busy));
        }
    }

    /// Reads whole units of a layer, with the pages that partial units lack. Returns `false` if no buffer is free.
    pub(super) fn read_complete(&mut self, context: &mut Context<'_>, job: ReadJob) -> bool {
        let (key, pages) = (job.key, job.pages);
        let is_partial =
            |unit| self.replica.unit_version_after(context, key, unit, self.replica.applied).is_partial();
        let stack = pages.units().any(is_partial).then(|| self.replica.stack_from(context, key, pages));
        let Some(stack) = stack.flatten() else { return context.read(self.replica.store, job) };
        let runs = self.replica.runs(context, &stack, key, pages);
        self.gather(context, job, &runs, None)
    }

    /// Starts the reads of the runs, of which at least one has a layer. Returns `false` if no buffer is free.
    fn gather(
        &mut self,
        context: &mut Context<'_>,
        job: ReadJob,
        runs: &[Run],
        buffer: Option<BufferMut>,
    ) -> bool {
        let pool = context.shared.pool;
        let Some(mut buffer) = buffer.or_else(|| pool.alloc_for(Claim::Request, job.pages.bytes())) else {
            return false;
        };
        let reads =
            runs.iter().filter_map(|(layer, pages)| Some((BlockKey { layer: (*layer)?, ..job.key }, *pages)));
        let with_buffer = |(key, pages): (BlockKey, PageRange)| {
            Some((key, pages, pool.alloc_for(Claim::Request, pages.bytes())?))
        };
        let Some(reads) = reads.map(with_buffer).collect::<Option<Vec<_>>>() else { return false };
        for (_, pages) in runs.iter().filter(|(layer, _)| layer.is_none()) {
            buffer[usize::from(pages.first - job.pages.first) * PAGE_SIZE..][..pages.bytes()].fill(0);
        }
        let (number, client, left) = (context.shared.fresh_token(), job.purpose.client(), reads.len());
        assert!(left > 0, "a gather ends with its last read");
        for (key, pages, buffer) in reads {
            let part = self.read_job(key, pages, ReadPurpose::Part { gather: number, client });
            context.read_into(self.replica.store, part, buffer);
        }
        let checksums = vec![checksum::ZERO_PAGE; usize::from(job.pages.count)];
        self.gathers.push(Gather { number, job, buffer, checksums, left, is_stale: false });
        true
    }

    /// One of the runs of a gather was read.
    pub(super) fn finish_part(
        &mut self,
        context: &mut Context<'_>,
        number: u64,
        (key, pages): (BlockKey, PageRange),
        read: &ReadPages,
    ) {
        let is_freed = self.replica.is_freed(context, key, pages);
        let Some(index) = self.gathers.iter().position(|gather| gather.number == number) else { return };
        let gather = &mut self.gathers[index];
        let first = usize::from(pages.first - gather.job.pages.first);
        let end = first + usize::from(pages.count);
        gather.buffer[first * PAGE_SIZE..end * PAGE_SIZE].copy_from_slice(&read.buffer);
        gather.checksums[first..end].copy_from_slice(&read.checksums);
        gather.is_stale |= is_freed;
        gather.left -= 1;
        if gather.left > 0 {
            return;
        }
        let Gather { job, buffer, checksums, is_stale, .. } = self.gathers.swap_remove(index);
        match job.purpose {
            ReadPurpose::Client { request, .. } if is_stale => {
                self.read_again(context, request, job.key, job.pages)
            }
            ReadPurpose::Client { request, started_ns, .. } => {
                let data = PageData { bytes: buffer.freeze(), checksums: checksums.into() };
                answer_read(context, request, Reply::Data(Some(data)), started_ns);
            }
            _ if is_stale => self.fail_read(context, job, Code::Busy),
            _ => self.finish_read(context, job, ReadPages { buffer, checksums: checksums.into() }),
        }
    }

    pub(super) fn fail_gather(&mut self, context: &mut Context<'_>, number: u64, code: Code) {
        if let Some(index) = self.gathers.iter().position(|gather| gather.number == number) {
            let gather = self.gathers.swap_remove(index);
            self.fail_read(context, gather.job, code);
        }
    }
}
