//! Jobs: carry out one request of a guest on its volume.
//!
//! Data is copied once between the guest's memory and the shard's buffers. A guest may change its memory at any time,
//! and the checksums of a write must belong to the bytes that all replicas store. So they cover this copy.
//!
//! The queue's task waits for the volume's limits and for buffers, so it takes no further requests meanwhile.
//! That also bounds the buffers of a request of any length.
//! Each piece then runs in a slot of the runtime. The last one that ends answers the guest.
//!
//! QEMU cannot pause a guest for an error of this disk. So a piece waits while storage is away or full.

use std::borrow::Borrow;
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use xsan_formats::error::Code;
use xsan_formats::map::Limits;
use xsan_formats::units::PAGE_SIZE;

use super::device::Opened;
use super::memory::{self, Memory};
use super::queue::Queue;
use super::request::{ID_BYTES, Operation, Range, Request, Status};
use crate::disk::runtime::start;
use crate::gateway::budget::{Permit, Slots};
use crate::gateway::pieces::{self, Piece};
use crate::volume::request::{
    BlockOperation, BlockReply, BlockRequest, Segment, Volumes, ZEROES_BYTES, ZEROES_PARTS_MAX,
};

/// Source of the zeroes that are written to the guest.
static ZEROES: [u8; 64 * 1024] = [0; 64 * 1024];

/// The pause between the attempts of a piece that has found no space.
const FULL_PAUSE: Duration = Duration::from_millis(500);

/// Why a piece failed.
enum Failure {
    /// The guest gets this status.
    Status(Status),
    /// The queue stops or the connection ends. The request is repeated afterwards.
    Repeated,
}

/// A piece that has its permit, and the data of a write.
struct Admitted {
    range: (u64, u64),
    operation: BlockOperation,
    permit: Permit,
}

const fn begin_in_page(offset: u64) -> usize {
    (offset % PAGE_SIZE as u64) as usize
}

/// The buffers of an operation without data. Stored zeroes count, because they take buffers on the nodes that store them.
fn slots_of(operation: &BlockOperation) -> Slots {
    match operation {
        BlockOperation::WriteZeroes { no_hole: true, .. } => Slots::new(ZEROES_PARTS_MAX, ZEROES_BYTES),
        _ => Slots::NONE,
    }
}

pub struct Job<V: Volumes> {
    queue: Rc<Queue<V>>,
    opened: Rc<Opened<V>>,
    memory: Arc<Memory>,
    head: u16,
    request: Request,
    /// Number of pieces that have not ended, plus one until all pieces have started.
    left: Cell<usize>,
    status: Cell<Status>,
    is_repeated: Cell<bool>,
}

impl<V: Volumes> Job<V> {
    /// Starts a request. Returns whether it does any I/O.
    pub async fn start(
        queue: Rc<Queue<V>>,
        opened: Rc<Opened<V>>,
        memory: Arc<Memory>,
        head: u16,
        request: Request,
    ) -> bool {
        let counters = &queue.device.counters;
        counters.requests.fetch_add(1, Ordering::Relaxed);
        let job = Self {
            queue,
            opened,
            memory,
            head,
            request,
            left: Cell::new(1),
            status: Cell::new(Status::Ok),
            is_repeated: Cell::new(false),
        };
        let only = match job.check().await.map(|()| job.only_piece()) {
            Ok(Some(piece)) => job.admit(piece).await,
            Err(failure) => Err(failure),
            Ok(None) => {
                let job = Rc::new(job);
                let result = job.start_pieces().await;
                let does_io = job.left.get() > 1;
                job.finish_piece(result);
                return does_io;
            }
        };
        match only {
            // The common request shares its job with no other piece.
            Ok(piece) => start(|| Self::run(job, piece)),
            Err(failure) => {
                job.finish_piece(Err(failure));
                return false;
            }
        }
        true
    }

    /// Refuses an invalid request, and waits for the limits of the volume.
    async fn check(&self) -> Result<(), Failure> {
        let operation = self.request.operation.as_ref().map_err(|status| Failure::Status(*status))?;
        let device = &self.queue.device;
        let export = &self.opened.attachment.export;
        let present = device.volumes.present(export.volume).ok_or(Failure::Status(Status::IoError))?;
        if !self.request.is_within(present.size_bytes) || self.request.writes() && export.is_read_only {
            return Err(Failure::Status(Status::IoError));
        }
        if present.limits != Limits::default()
            || self.queue.device.volumes.tenant(self.queue.device.volume).is_some()
        {
            self.wait_for_limits(operation).await;
        }
        Ok(())
    }

    /// The piece of a read or write that has only one.
    fn only_piece(&self) -> Option<Piece> {
        let Ok(Operation::Read { offset } | Operation::Write { offset }) = self.request.operation else {
            return None;
        };
        self.pieces(offset).next().filter(|piece| piece.length as u64 == self.request.data.bytes)
    }

    async fn start_pieces(self: &Rc<Self>) -> Result<(), Failure> {
        let export = &self.opened.attachment.export;
        match self.request.operation.as_ref().expect("`check` refuses an invalid request") {
            Operation::Read { offset } | Operation::Write { offset } => {
                for piece in self.pieces(*offset) {
                    self.start_piece(self.admit(piece).await?);
                }
            }
            Operation::Flush => self.change((0, 0), BlockOperation::Flush).await?,
            Operation::Identify => {
                let mut id = [0; ID_BYTES];
                id.iter_mut().zip(&export.serial).for_each(|(to, byte)| *to = *byte);
                let room = ID_BYTES.min(self.request.data.bytes as usize);
                self.request
                    .data
                    .write(self.memory.map(), 0, &id[..room])
                    .map_err(|_| Failure::Status(Status::IoError))?;
            }
            Operation::Discard(ranges) => {
                for Range { offset, length, .. } in ranges {
                    let range = (*offset, u64::from(*length));
                    self.change(range, BlockOperation::Trim { fua: self.queue.is_write_through }).await?;
                }
            }
            Operation::WriteZeroes(ranges) => {
                for range in ranges {
                    self.write_zeroes(*range).await?;
                }
            }
        }
        Ok(())
    }

    /// Waits until the volume's limits allow the request. Flushes and the name of the disk are free.
    async fn wait_for_limits(&self, operation: &Operation) {
        let bytes = match operation {
            Operation::Read { .. } | Operation::Write { .. } => self.request.data.bytes,
            Operation::WriteZeroes(ranges) => {
                let allocated = ranges.iter().filter(|range| !range.may_unmap);
                allocated.map(|range| u64::from(range.length)).sum()
            }
            Operation::Discard(_) => 0,
            Operation::Flush | Operation::Identify => return,
        };
        let device = &self.queue.device;
        let is_stopping = || device.counters.is_stopping() || self.queue.client.is_cancelled();
        device.throttle.wait(&device.volumes, device.volume, bytes, self.request.writes(), is_stopping).await;
    }

    fn pieces(&self, offset: u64) -> impl Iterator<Item = Piece> + use<V> {
        let length = u32::try_from(self.request.data.bytes).expect("`Request::read` refuses longer requests");
        pieces::pieces(offset, length)
    }

    /// The offset in the request's data of the piece at `offset` of the volume.
    fn place_in_data(&self, offset: u64) -> u64 {
        match self.request.operation {
            Ok(Operation::Read { offset: first } | Operation::Write { offset: first }) => offset - first,
            _ => unreachable!("only reads and writes have data"),
        }
    }

    /// A queue that stops must not wait for the budget, because the waiting pieces of another queue may have all of it.
    async fn permit(&self, slots: Slots) -> Result<Permit, Failure> {
        self.queue.stop.unless_set(self.queue.device.budget.admit(slots)).await.ok_or(Failure::Repeated)
    }

    /// Waits for room for a piece of a read or write, and copies the data of a write.
    async fn admit(&self, piece: Piece) -> Result<Admitted, Failure> {
        self.check_going()?;
        let (device, range) = (&self.queue.device, (piece.offset, piece.length as u64));
        if self.request.writes() {
            device.counters.written_bytes.fetch_add(range.1, Ordering::Relaxed);
            return self.copy_from_guest(range).await;
        }
        let permit = self.permit(Slots::new(1, begin_in_page(piece.offset) + piece.length)).await?;
        device.counters.read_bytes.fetch_add(range.1, Ordering::Relaxed);
        Ok(Admitted { range, operation: BlockOperation::Read, permit })
    }

    async fn copy_from_guest(&self, range @ (offset, length): (u64, u64)) -> Result<Admitted, Failure> {
        let (device, begin) = (&self.queue.device, begin_in_page(offset));
        let permit = self.permit(Slots::new(1, begin + length as usize)).await?;
        device.counters.copied_bytes.fetch_add(length, Ordering::Relaxed);
        let mut buffer = permit.buffer(begin + length as usize).await;
        let copied =
            self.request.data.read(self.memory.map(), self.place_in_data(offset), &mut buffer[begin..]);
        copied.map_err(|_| Failure::Status(Status::IoError))?;
        if self.memory.is_lost() {
            // The copy may contain zeroes instead of the guest's data.
            device.hang_up();
            return Err(Failure::Repeated);
        }
        let operation =
            BlockOperation::Write { data: buffer.freeze_from(begin), fua: self.queue.is_write_through };
        Ok(Admitted { range, operation, permit })
    }

    fn start_piece(self: &Rc<Self>, piece: Admitted) {
        self.left.set(self.left.get() + 1);
        start(|| Self::run(Rc::clone(self), piece));
    }

    async fn run(job: impl Borrow<Self>, piece: Admitted) {
        let job: &Self = job.borrow();
        let Admitted { range, operation, permit } = piece;
        let result = match job.submit(range, &operation).await {
            Err(code @ (Code::StorageFull | Code::TenantFull)) => {
                let piece = Admitted { range, operation, permit };
                return job.finish_piece(Box::pin(job.await_space(piece, code)).await);
            }
            Ok(BlockReply::Data(segments)) => job.copy_to_guest(&segments, job.place_in_data(range.0)),
            other => other.map(drop).map_err(|code| job.failure(range, code)),
        };
        drop((operation, permit));
        job.finish_piece(result);
    }

    /// Repeats a change until it finds space.
    ///
    /// It gives its buffers back meanwhile, because a full tenant must not take the buffers of other guests.
    async fn await_space(&self, mut piece: Admitted, code: Code) -> Result<(), Failure> {
        let (range @ (offset, length), device) = (piece.range, &self.queue.device);
        device.connection.log_failure(offset, length, code);
        loop {
            drop(piece.permit);
            let kept = Some(piece.operation).filter(|one| !matches!(one, BlockOperation::Write { .. }));
            // The budget still bounds the number of pieces.
            let place = self.permit(Slots::NONE).await?;
            self.queue.stop.unless_set(monoio::time::sleep(FULL_PAUSE)).await;
            drop(place);
            if device.end_if_closed() || self.queue.is_over() {
                return Err(Failure::Repeated);
            }
            piece = match kept {
                Some(operation) => {
                    Admitted { range, permit: self.permit(slots_of(&operation)).await?, operation }
                }
                None => self.copy_from_guest(range).await?,
            };
            match self.submit(range, &piece.operation).await {
                Err(Code::StorageFull | Code::TenantFull) => {}
                result => return result.map(drop).map_err(|code| self.failure(range, code)),
            }
        }
    }

    /// Ends a long request early, if it has failed or is cancelled.
    fn check_going(&self) -> Result<(), Failure> {
        match self.status.get() {
            _ if self.queue.client.is_cancelled() => Err(Failure::Repeated),
            Status::Ok => Ok(()),
            status => Err(Failure::Status(status)),
        }
    }

    /// - `at`: offset in the request's data.
    fn copy_to_guest(&self, segments: &[Segment], mut at: u64) -> Result<(), Failure> {
        if self.queue.device.has_ended() {
            // The guest may have reset the disk and reused this memory.
            return Err(Failure::Repeated);
        }
        let mut write = |bytes: &[u8]| {
            let written = self.request.data.write(self.memory.map(), at, bytes);
            at += bytes.len() as u64;
            written.map_err(|_| Failure::Status(Status::IoError))
        };
        for segment in segments {
            match segment {
                Segment::Data(buffer) => write(buffer)?,
                Segment::Zero(bytes) => {
                    let mut left = *bytes as usize;
                    while left > 0 {
                        let count = left.min(ZEROES.len());
                        write(&ZEROES[..count])?;
                        left -= count;
                    }
                }
            }
        }
        Ok(())
    }

    async fn write_zeroes(self: &Rc<Self>, range: Range) -> Result<(), Failure> {
        if range.may_unmap {
            let operation = BlockOperation::WriteZeroes { fua: self.queue.is_write_through, no_hole: false };
            return self.change((range.offset, range.length.into()), operation).await;
        }
        for part in pieces::zero_pieces(range.offset, range.length) {
            let operation = BlockOperation::WriteZeroes { fua: self.queue.is_write_through, no_hole: true };
            self.change(part, operation).await?;
        }
        Ok(())
    }

    /// Waits for room, and starts a piece whose reply carries no data.
    async fn change(self: &Rc<Self>, range: (u64, u64), operation: BlockOperation) -> Result<(), Failure> {
        let permit = self.permit(slots_of(&operation)).await?;
        self.start_piece(Admitted { range, operation, permit });
        Ok(())
    }

    async fn submit(
        &self,
        (offset, length): (u64, u64),
        operation: &BlockOperation,
    ) -> Result<BlockReply, Code> {
        let (attachment, client) = (&self.opened.attachment, &self.queue.client);
        let request = || BlockRequest {
            volume: attachment.export.volume,
            offset,
            length,
            operation: operation.clone(),
            client: client.with_token(attachment.export.token),
        };
        loop {
            match attachment.volumes.submit(request()).await {
                Err(Code::Timeout) if self.queue.device.end_if_closed() || client.is_cancelled() => {
                    break Err(Code::ClientGone);
                }
                Err(Code::Timeout) => {}
                result => break result,
            }
        }
    }

    fn failure(&self, (offset, length): (u64, u64), code: Code) -> Failure {
        match code {
            Code::ClientGone => Failure::Repeated,
            Code::Fenced => {
                // The guest gets no error. The next connection opens the volume again if it may.
                self.queue.device.hang_up();
                Failure::Repeated
            }
            code => {
                self.queue.device.connection.log_failure(offset, length, code);
                Failure::Status(Status::IoError)
            }
        }
    }

    fn finish_piece(&self, result: Result<(), Failure>) {
        match result {
            Ok(()) => {}
            Err(Failure::Status(status)) => self.status.set(status),
            Err(Failure::Repeated) => self.is_repeated.set(true),
        }
        self.left.set(self.left.get() - 1);
        if self.left.get() > 0 {
            return;
        }
        if self.is_repeated.get() || self.queue.device.has_ended() {
            return self.queue.abandon();
        }
        let status = self.status.get();
        if status != Status::Ok {
            self.queue.device.counters.failed_requests.fetch_add(1, Ordering::Relaxed);
        }
        let map = self.memory.map();
        let written = match self.request.operation {
            Ok(Operation::Read { .. } | Operation::Identify) if status == Status::Ok => {
                self.request.data.bytes as u32
            }
            _ => 0,
        };
        // Without its status, the request counts as failed.
        let stored = memory::write(map, self.request.status_at, &[status.byte()]);
        self.queue.answer(map, self.head, stored.map_or(0, |()| written + 1));
    }
}
