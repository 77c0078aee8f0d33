//! Carries out one request of a connection on its volume, and adds the reply to the outbox.
//!
//! `session` receives the request, admits its pieces and starts each of them here, in a slot of the runtime.
//! The last piece that ends sends the reply. A read with structured replies sends one chunk for each piece.
//!
//! Knows `volume::request` and `wire`, not the socket.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::Ordering;

use xsan_formats::error::Code;
use xsan_formats::units::PAGE_SIZE;

use super::Closed;
use super::rules;
use super::session::{Context, End};
use super::wire::{self, Errno, Failure, Request, command, flag};
use crate::disk::monoio_buffers::Gather;
use crate::gateway::budget::{Permit, Slots};
use crate::gateway::outbox::push_plain;
use crate::gateway::pieces::{self, Piece};
use crate::volume::request::{BlockOperation, BlockReply, BlockRequest, Refusal, Segment, Segments, Volumes};

/// Longest range that one block status request examines. The client asks again for the rest.
const BLOCK_STATUS_BYTES_MAX: u64 = 256 << 20;
/// The same for a snapshot, whose long holes cost nothing. The volume's client ends the answer after as much data.
const SNAPSHOT_STATUS_BYTES_MAX: u64 = 2 << 30;
/// Most extents of one block status reply.
const EXTENTS_MAX: usize = 4096;
/// Memory of one block status request: first a byte for each page, then the reply.
/// The budget counts it like a buffer of this size, although it is not taken from the pool.
pub(super) const BLOCK_STATUS_HELD_BYTES: usize = BLOCK_STATUS_BYTES_MAX as usize / PAGE_SIZE;
const _: () = assert!(EXTENTS_MAX * 8 < BLOCK_STATUS_HELD_BYTES);

/// Counts the unfinished pieces of one request. A request with one piece has nothing to count.
#[derive(Clone)]
pub(super) struct Progress(Option<Rc<Unfinished>>);

struct Unfinished {
    left: Cell<usize>,
    first_failure: Cell<Option<Failure>>,
}

impl Progress {
    pub fn new(pieces: usize) -> Self {
        assert!(pieces > 0);
        Self(
            (pieces > 1)
                .then(|| Rc::new(Unfinished { left: Cell::new(pieces), first_failure: Cell::new(None) })),
        )
    }

    /// Records the end of one piece. After the last one, it returns the first failure of any.
    fn finish_piece(&self, error: Option<Failure>) -> Option<Option<Failure>> {
        let Some(Unfinished { left, first_failure: first }) = self.0.as_deref() else { return Some(error) };
        first.set(first.get().or(error));
        left.set(left.get() - 1);
        (left.get() == 0).then(|| first.get())
    }
}

/// Collects the pieces of a read whose reply is one run of data. Its last owner replies.
pub(super) struct Assembly {
    /// The first failure.
    error: Cell<Option<Failure>>,
    pieces: RefCell<Vec<Segments>>,
    /// Covers the buffers of all pieces.
    permit: Permit,
}

impl Assembly {
    pub fn new(pieces: usize, permit: Permit) -> Rc<Self> {
        Rc::new(Self { error: Cell::new(None), pieces: RefCell::new(vec![Segments::new(); pieces]), permit })
    }
}

/// Size of a buffer that holds the piece and the start of its first page.
pub(super) fn placed_bytes(piece: Piece) -> usize {
    (piece.offset % PAGE_SIZE as u64) as usize + piece.length
}

pub(super) fn slots(piece: Piece) -> Slots {
    Slots::new(1, placed_bytes(piece))
}

impl<V: Volumes> Context<V> {
    /// Replies with an error. Reads and block status use structured replies if the client negotiated them.
    pub fn refuse(&self, request: &Request, error: Failure, permit: Permit) {
        self.counters.failed_requests.fetch_add(1, Ordering::Relaxed);
        let chunk = matches!(request.command, command::READ | command::BLOCK_STATUS);
        self.outbox.push([permit], |out| {
            if chunk && self.agreed.structured {
                out.push_head(&wire::chunk_error(request.cookie, error, None, true));
            } else {
                out.push_head(&wire::simple_reply(request.cookie, Some(error.errno)));
            }
        });
    }

    /// Replies that the client may not write. Only a structured reply has room for the reason, so the log has it too.
    pub fn refuse_writer(&self, cookie: u64, errno: Errno, refusal: &Refusal, permit: Permit) {
        self.counters.failed_requests.fetch_add(1, Ordering::Relaxed);
        let message = format!("error {:?}: {}", refusal.code, refusal.reason());
        if !self.failure_logged.replace(true) {
            xsan_common::warn_limited!(volume = %self.attachment.export.name, "an NBD client may not write: {message}");
        }
        let reply = self.agreed.structured.then(|| wire::chunk_message(cookie, errno, &message, None, true));
        self.outbox.push([permit], |out| match &reply {
            Some(reply) => out.push_head(reply),
            None => out.push_head(&wire::simple_reply(cookie, Some(errno))),
        });
    }

    /// Carries out a long read whose reply is one run of data, sent piece by piece.
    ///
    /// It first waits until the connection is idle, because no other reply may come between its pieces.
    ///
    /// # Errors
    /// `ReadFailed` after the reply has begun: only closing the connection can report the failure then.
    pub async fn stream_read(&self, request: &Request) -> Result<(), Closed> {
        self.budget.idle().await;
        for (index, piece) in pieces::pieces(request.offset, request.length).enumerate() {
            let permit = self.budget.admit(slots(piece)).await;
            match self.read(piece, &permit).await {
                Ok(segments) => self.outbox.push([permit], |out| {
                    if index == 0 {
                        out.push_head(&wire::simple_reply(request.cookie, None));
                    }
                    push_plain(out, segments);
                }),
                Err(error) if index == 0 => {
                    self.refuse(request, error, permit);
                    break;
                }
                Err(error) => return Err(Closed::ReadFailed(error.errno)),
            }
        }
        Ok(())
    }

    async fn submit(
        &self,
        (offset, length): (u64, u64),
        operation: BlockOperation,
        writes: bool,
    ) -> Result<BlockReply, Failure> {
        let volume = self.attachment.export.volume;
        let request = BlockRequest { volume, offset, length, operation, client: self.client.clone() };
        self.attachment.volumes.submit(request).await.map_err(|code| {
            if code == Code::Fenced {
                // A primary may know this before the present map does.
                self.end_because(End::Fenced);
            }
            // A full pool fails thousands of writes a second: only a connection's first failure is logged.
            if code != Code::ClientGone && !self.failure_logged.replace(true) {
                let export = &self.attachment.export.name;
                tracing::warn!(%export, offset, length, %code, "first failed request of an NBD connection");
            }
            Failure { errno: rules::errno(code, writes), loss: code.is_loss().then_some(code) }
        })
    }

    /// Carries out one piece of a request that changes the volume. The last piece sends the reply.
    pub async fn change(
        self: Rc<Self>,
        cookie: u64,
        range: (u64, u64),
        operation: BlockOperation,
        mut permit: Permit,
        progress: Progress,
    ) {
        let error = match self.submit(range, operation, true).await {
            Ok(BlockReply::Done) => None,
            Ok(reply) => panic!("a change is answered with Done, not {reply:?}"),
            Err(error) => Some(error),
        };
        permit.release_slots();
        if let Some(first) = progress.finish_piece(error) {
            let error = first.map(|failure| failure.errno);
            self.counters.failed_requests.fetch_add(u64::from(error.is_some()), Ordering::Relaxed);
            self.outbox.push([permit], |out| out.push_head(&wire::simple_reply(cookie, error)));
        }
    }

    async fn read(&self, piece: Piece, permit: &Permit) -> Result<Segments, Failure> {
        let range = (piece.offset, piece.length as u64);
        match self.submit(range, BlockOperation::Read, false).await? {
            BlockReply::Data(mut segments) => {
                segments.retain(|segment| segment_bytes(segment) > 0);
                let bytes: usize = segments.iter().map(segment_bytes).sum();
                assert!(bytes == piece.length, "a read of {} bytes returned {bytes}", piece.length);
                permit.hold(&mut segments).await;
                Ok(segments)
            }
            reply => panic!("a read is answered with Data, not {reply:?}"),
        }
    }

    /// Reads one piece and replies with chunks of its own.
    pub async fn read_chunk(self: Rc<Self>, cookie: u64, piece: Piece, permit: Permit, progress: Progress) {
        let result = self.read(piece, &permit).await;
        let end = progress.finish_piece(result.as_ref().err().copied());
        let done = end.is_some();
        if end.flatten().is_some() {
            self.counters.failed_requests.fetch_add(1, Ordering::Relaxed);
        }
        self.outbox.push([permit], |out| match result {
            Ok(segments) => push_chunks(out, cookie, piece.offset, segments, done),
            Err(error) => out.push_head(&wire::chunk_error(cookie, error, Some(piece.offset), done)),
        });
    }

    /// Reads one piece of a reply that is one run of data. The last piece sends the reply.
    pub async fn read_part(
        self: Rc<Self>,
        request: Request,
        piece: Piece,
        index: usize,
        assembly: Rc<Assembly>,
    ) {
        let result = self.read(piece, &assembly.permit).await;
        let error = result.as_ref().err().copied();
        assembly.pieces.borrow_mut()[index] = result.unwrap_or_default();
        assembly.error.set(assembly.error.get().or(error));
        let Some(Assembly { error, pieces, permit }) = Rc::into_inner(assembly) else { return };
        self.reply_with_run(&request, error.get().map_or(Ok(pieces.into_inner()), Err), permit);
    }

    /// Like `read_part`, for a read that has only one piece.
    pub async fn read_whole(self: Rc<Self>, request: Request, piece: Piece, permit: Permit) {
        let result = self.read(piece, &permit).await;
        self.reply_with_run(&request, result.map(|segments| [segments]), permit);
    }

    fn reply_with_run(
        &self,
        request: &Request,
        pieces: Result<impl IntoIterator<Item = Segments>, Failure>,
        permit: Permit,
    ) {
        let pieces = match pieces {
            Ok(pieces) => pieces,
            Err(error) => return self.refuse(request, error, permit),
        };
        if request.flags & flag::FOR_KERNEL != 0 {
            return self.answer_kernel(request, pieces, permit);
        }
        self.outbox.push([permit], |out| {
            if self.agreed.structured {
                let length = request.length as usize;
                out.push_head(&wire::chunk_data(request.cookie, request.offset, length, true));
            } else {
                out.push_head(&wire::simple_reply(request.cookie, None));
            }
            pieces.into_iter().for_each(|segments| push_plain(out, segments));
        });
    }

    fn answer_kernel(
        &self,
        request: &Request,
        pieces: impl IntoIterator<Item = Segments>,
        mut permit: Permit,
    ) {
        let mut kernel = self.kernel.borrow_mut();
        let Some(kernel) = kernel.as_mut() else { return };
        match kernel.answer(request.cookie, request.length, pieces) {
            Ok(()) => {
                permit.release_slots();
                self.outbox.push_late(permit, &wire::simple_reply(request.cookie, None));
            }
            Err(error) => {
                xsan_common::warn_limited!(%error, "the kernel has refused the data of a pool's read");
                self.refuse(request, Errno::Io.into(), permit);
            }
        }
    }

    /// Answers for each of the selected contexts, with a chunk of its own.
    pub async fn block_status(self: Rc<Self>, request: Request, one: bool, permit: Permit) {
        // Two contexts must answer for the same range.
        let is_long = self.agreed.read_only && self.agreed.since.is_none();
        let most = if is_long { SNAPSHOT_STATUS_BYTES_MAX } else { BLOCK_STATUS_BYTES_MAX };
        let length = u64::from(request.length).min(most);
        let allocation = self.agreed.allocation.then_some((wire::CONTEXT_ALLOCATION_ID, None));
        let changed = self.agreed.since.map(|since| (wire::CONTEXT_CHANGED_ID, Some(since)));
        let mut contexts = allocation.into_iter().chain(changed).peekable();
        let mut chunks = Vec::new();
        while let Some((context, since)) = contexts.next() {
            let extents_max = if one { 1 } else { EXTENTS_MAX };
            let operation = BlockOperation::BlockStatus { extents_max, since };
            match self.submit((request.offset, length), operation, false).await {
                Ok(BlockReply::Extents(extents)) => {
                    let bytes = |bytes| u32::try_from(bytes).expect("the range is at most 2 GiB");
                    let extents: Vec<_> =
                        extents.into_iter().map(|(length, answer)| (bytes(length), answer)).collect();
                    let done = contexts.peek().is_none();
                    wire::chunk_block_status(&mut chunks, request.cookie, context, &extents, done);
                }
                Ok(reply) => panic!("block status is answered with Extents, not {reply:?}"),
                Err(error) => return self.refuse(&request, error, permit),
            }
        }
        self.outbox.push([permit], |out| out.push_head(&chunks));
    }

    /// Answers which blocks need block status.
    pub async fn list_blocks(self: Rc<Self>, request: Request, permit: Permit) {
        let operation = BlockOperation::ListBlocks { since: self.agreed.since };
        match self.submit((request.offset, request.length.into()), operation, false).await {
            Ok(BlockReply::Blocks(runs)) => {
                let mut chunk = Vec::new();
                wire::chunk_blocks(&mut chunk, request.cookie, &runs);
                self.outbox.push([permit], |out| out.push_head(&chunk));
            }
            Ok(reply) => panic!("a list of blocks is answered with Blocks, not {reply:?}"),
            Err(error) => self.refuse(&request, error, permit),
        }
    }
}

fn segment_bytes(segment: &Segment) -> usize {
    match segment {
        Segment::Data(buffer) => buffer.len(),
        Segment::Zero(bytes) => *bytes as usize,
    }
}

/// Adds data as chunks and zeroes as holes, starting at `offset`. With `done`, the last chunk ends the reply.
fn push_chunks(gather: &mut Gather, cookie: u64, mut offset: u64, segments: Segments, done: bool) {
    let mut segments = segments.into_iter().peekable();
    while let Some(segment) = segments.next() {
        match segment {
            Segment::Zero(mut bytes) => {
                while let Some(Segment::Zero(more)) =
                    segments.next_if(|next| matches!(next, Segment::Zero(_)))
                {
                    bytes += more;
                }
                let last = done && segments.peek().is_none();
                gather.push_head(&wire::chunk_hole(cookie, offset, bytes, last));
                offset += u64::from(bytes);
            }
            Segment::Data(first) => {
                let mut bytes = first.len();
                let mut run = vec![];
                while let Some(Segment::Data(more)) =
                    segments.next_if(|next| matches!(next, Segment::Data(_)))
                {
                    bytes += more.len();
                    run.push(more);
                }
                let last = done && segments.peek().is_none();
                gather.push_head(&wire::chunk_data(cookie, offset, bytes, last));
                gather.push_data(first);
                run.into_iter().for_each(|buffer| gather.push_data(buffer));
                offset += bytes as u64;
            }
        }
    }
}
