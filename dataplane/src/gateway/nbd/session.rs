//! Session: the transmission phase of one connection. It receives requests and starts their operations.
//!
//! One task reads the requests and starts a task for each piece of a request.
//! `request` carries out the pieces concurrently and replies when the last piece has ended.
//! A session knows `volume::request`. It knows neither groups nor stores.
//!
//! Invariants
//! - Every operation, also a refused one, holds a permit until its reply is written.
//! - The session reads nothing from the socket while the budget has no room for the next operation.
//! - The volume is closed after its last request has ended, however the connection ended.
//! - Requests received before the client's `DISCONNECT` are finished.
//! - If a connection ends without `DISCONNECT`, no further operation is sent to the volume.
//! - If another client opens the volume, unfinished requests of closed connections are cancelled too.
//!
//! Source: <https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md>, "Transmission phase".

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::os::fd::RawFd;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use monoio::io::{AsyncReadRent, AsyncWriteRent};
use xsan_formats::error::Retry;
use xsan_formats::ids::VolumeId;
use xsan_formats::map::Limits;
use xsan_formats::units::PAGE_SIZE;

use super::handshake::Negotiated;
use super::kernel::Kernel;
use super::request::{Assembly, BLOCK_STATUS_HELD_BYTES, Progress, placed_bytes, slots};
use super::rules::{self, ASSEMBLED_BYTES_MAX, Agreed, Command, SKIPPED_BYTES_MAX};
use super::window::Window;
use super::wire::{self, Errno, Request, command};
use super::{Closed, Gateway};
use crate::disk::os;
use crate::disk::runtime::{spawn, start};
use crate::gateway::budget::{Budget, Slots};
use crate::gateway::limits::Throttle;
use crate::gateway::outbox::Outbox;
use crate::gateway::pieces::{self, Piece};
use crate::gateway::{Attachment, Counters};
use crate::net::receive::Receiver;
use crate::volume::request::{
    BlockOperation, Client, Peer, Present, Refusal, Volumes, ZEROES_BYTES, ZEROES_PARTS_MAX,
};

/// Number of times that a client's progress is checked within the stall timeout.
const STALL_CHECKS: u32 = 4;
/// A connection that starves during this many checks has waited for at least half of the stall timeout.
const STARVING_CHECKS: u32 = STALL_CHECKS / 2 + 1;
/// A client that must send or receive is stalled if it moves fewer bytes than this within the timeout.
const STALL_BYTES_MIN: u64 = 64 * 1024;

/// State that the tasks of one connection share.
pub(super) struct Context<V: Volumes> {
    pub(super) attachment: Attachment<V>,
    pub(super) client: Client,
    /// The connection's socket; `None` once the reader that keeps it open has ended.
    socket: Cell<Option<RawFd>>,
    /// Why the session was ended from outside. `None` also stands for a client that stalled.
    ended: Cell<Option<End>>,
    pub(super) agreed: Agreed,
    window: Option<Window>,
    /// `None` also once the client is gone. Until its channel closes, the kernel keeps the requests of a dead pool waiting.
    pub(super) kernel: RefCell<Option<Kernel>>,
    pub(super) budget: Rc<Budget>,
    pub(super) outbox: Rc<Outbox>,
    /// The client has not yet sent the rest of a payload, and a buffer is held for it.
    payload_awaited: Cell<bool>,
    /// Number of payloads that were received completely.
    payloads: Cell<u64>,
    received_bytes: Rc<Cell<u64>>,
    pub(super) failure_logged: Cell<bool>,
    pub(super) counters: Arc<Counters>,
    throttle: Arc<Throttle>,
}

/// Why a session was ended from outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The client had closed the connection.
    ClientClosed,
    /// Other clients have taken the volume over.
    Fenced,
    /// The volume has a new size.
    Renewed,
}

impl<V: Volumes> Context<V> {
    pub fn volume(&self) -> VolumeId {
        self.attachment.export.volume
    }

    /// Makes the session check whether it must end.
    pub fn wake(&self) {
        self.outbox.wake_reader();
    }

    /// Ends the session if no request is in flight and the client has sent no new one. Returns whether it has ended.
    pub fn end_if_idle(&self) -> bool {
        let is_idle =
            self.budget.is_idle() && self.socket.get().is_some_and(|socket| !os::has_unread_bytes(socket));
        if is_idle {
            self.end_because(End::Renewed);
        }
        is_idle || self.socket.get().is_none()
    }

    /// Ends the session if its client has closed the connection.
    ///
    /// Returns the budget of an ended session, whose operations may still be in flight. `None`: it continues.
    pub fn end_if_client_closed(&self) -> Option<Rc<Budget>> {
        let present = self.socket.get();
        if present.is_some_and(os::is_hung_up) {
            self.end_because(End::ClientClosed);
        } else if present.is_some() {
            return None;
        }
        Some(Rc::clone(&self.budget))
    }

    /// Ends the session if other clients have taken its volume over.
    /// The client gets no error, which a guest would see. It can connect again.
    pub fn end_if_fenced(&self) {
        if self.attachment.volumes.is_fenced(self.volume(), self.client.token) {
            self.end_because(End::Fenced);
        }
    }

    pub fn end_because(&self, reason: End) {
        self.ended.set(self.ended.get().or(Some(reason)));
        self.end();
    }

    /// Cancels the client's requests and drops its replies.
    fn end(&self) {
        self.cancel();
        self.outbox.abort();
    }

    fn cancel(&self) {
        self.client.cancel();
        self.kernel.take();
    }
}

struct Session<R, V: Volumes> {
    receiver: Receiver<R>,
    context: Rc<Context<V>>,
    /// The client has sent `DISCONNECT`.
    has_closed: bool,
}

/// Serves one connection, and returns when all of its requests have ended.
///
/// The connection ends when the client ends it, breaks the protocol or stalls, or when the process stops.
pub(super) async fn run<R, W, V>(
    mut receiver: Receiver<R>,
    writer: W,
    (socket, peer): (RawFd, Peer),
    negotiated: Negotiated<V>,
    gateway: &Gateway<V>,
) -> Result<(), Closed>
where
    R: AsyncReadRent,
    W: AsyncWriteRent + 'static,
    V: Volumes,
{
    let options = &gateway.options;
    receiver.grow(options.receive_bytes);
    let (window, kernel) = negotiated.pool.unzip();
    let context = Rc::new(Context {
        throttle: gateway.counters.throttles.of(negotiated.attachment.export.volume),
        client: Client::new(negotiated.attachment.export.token, peer),
        attachment: negotiated.attachment,
        socket: Cell::new(Some(socket)),
        ended: Cell::new(None),
        agreed: negotiated.agreed,
        window,
        kernel: RefCell::new(kernel),
        budget: Budget::new(
            options.bytes_in_flight_max,
            options.operations_in_flight_max,
            Rc::clone(&gateway.share),
        ),
        outbox: Rc::new(Outbox::new()),
        payload_awaited: Cell::new(false),
        payloads: Cell::new(0),
        received_bytes: receiver.received_bytes(),
        failure_logged: Cell::new(false),
        counters: Arc::clone(&gateway.counters),
    });
    gateway.enter(&context);
    spawn(end_when_stalled(Rc::downgrade(&context), options.stall_timeout));
    let sender = Rc::clone(&context);
    let writer = spawn(async move { sender.outbox.write_to(writer).await });
    let mut session = Session { receiver, context: Rc::clone(&context), has_closed: false };
    let end = context.outbox.read_unless_aborted(session.receive()).await;
    if !matches!(end, Some(Ok(()))) {
        context.end();
    }
    context.socket.set(None);
    let has_closed = session.has_closed;
    drop(session);
    context.budget.idle().await;
    if has_closed {
        context.client.on_close();
    }
    context.outbox.close();
    writer.await?;
    end.unwrap_or(match context.ended.get() {
        Some(End::ClientClosed | End::Renewed) => Ok(()),
        Some(End::Fenced) => Err(Closed::Fenced),
        None => Err(Closed::Stalled),
    })
}

/// Ends a connection whose client holds buffers of the shared pool and does not free them.
///
/// - A client that moves almost no data for `timeout`, or slightly longer, is disconnected.
/// - While another connection starves, each batch of replies and each payload must finish within `timeout`.
/// - A client that holds no buffers, for example a paused one, may be silent for any time.
///   The kernel's keepalive still requires that its host acknowledges sent data.
async fn end_when_stalled<V: Volumes>(context: Weak<Context<V>>, timeout: Duration) {
    let (mut sending, mut receiving) =
        (ProgressWatch::new(STALL_BYTES_MIN), ProgressWatch::new(STALL_BYTES_MIN));
    let (mut batch, mut payload) = (ProgressWatch::new(1), ProgressWatch::new(1));
    let (mut starving, mut starving_checks) = (None, 0);
    loop {
        monoio::time::sleep(timeout / STALL_CHECKS).await;
        let Some(context) = context.upgrade() else { return };
        let holds = context.budget.holds_buffers();
        let owes = context.payload_awaited.get();
        let sent = context.outbox.sent_bytes().filter(|_| holds);
        let received = owes.then(|| context.received_bytes.get());
        let stalled = [sending.is_stalled(sent), receiving.is_stalled(received)];
        let sent = context.outbox.sent_batches().filter(|_| holds);
        let received = owes.then(|| context.payloads.get());
        let slow = [batch.is_stalled(sent), payload.is_stalled(received)];
        let before = std::mem::replace(&mut starving, context.budget.first_starving());
        starving_checks = match starving {
            None => 0,
            same if same == before => starving_checks + 1,
            _ => 1,
        };
        if stalled.contains(&true) || slow.contains(&true) && starving_checks >= STARVING_CHECKS {
            return context.outbox.abort();
        }
    }
}

/// Checks whether a count grows fast enough.
struct ProgressWatch {
    /// Growth that is required within `STALL_CHECKS` checks.
    growth_min: u64,
    /// The count when it had last grown enough.
    since: Option<u64>,
    /// Checks since then.
    checks: u32,
}

impl ProgressWatch {
    const fn new(growth_min: u64) -> Self {
        Self { growth_min, since: None, checks: 0 }
    }

    /// Whether the count has grown too little for `STALL_CHECKS` checks.
    ///
    /// `now` is the present count, or `None` while no growth is required.
    fn is_stalled(&mut self, now: Option<u64>) -> bool {
        match (self.since, now) {
            (Some(since), Some(now)) if now - since < self.growth_min => self.checks += 1,
            _ => (self.since, self.checks) = (now, 0),
        }
        self.checks >= STALL_CHECKS
    }
}

impl<R: AsyncReadRent, V: Volumes> Session<R, V> {
    /// Receives requests until the client disconnects, its connection ends, or the process stops.
    async fn receive(&mut self) -> Result<(), Closed> {
        while let Some(request) = self.next().await? {
            if request.command == command::DISCONNECT {
                self.has_closed = true;
                return Ok(());
            }
            self.on_request(request).await?;
        }
        if !self.context.counters.is_stopping() {
            self.context.cancel();
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<Option<Request>, Closed> {
        let counters = &self.context.counters;
        let mut header = pin!(self.receiver.array::<{ Request::SIZE }>());
        let bytes = poll_fn(|context| match counters.is_stopping() {
            true => Poll::Ready(Ok(None)),
            false => header.as_mut().poll(context),
        })
        .await?;
        Ok(bytes.map(|bytes| Request::decode(&bytes)).transpose()?)
    }

    async fn on_request(&mut self, request: Request) -> Result<(), Closed> {
        let context = Rc::clone(&self.context);
        context.counters.requests.fetch_add(1, Ordering::Relaxed);
        let checked = context.check(&request);
        let mut refusal = None;
        if let Ok((command, present)) = checked {
            if present.has_one_writer && command.changes() && !context.attachment.may_write() {
                // The future of each request is as large as its largest step.
                refusal = Box::pin(context.attachment.begin_writing()).await.err();
            }
            if present.limits != Limits::default()
                || context.attachment.volumes.tenant(context.volume()).is_some()
            {
                context.wait_for_limits(command, request.length).await;
            }
        }
        let refused = |refusal: &Refusal| {
            Err(if refusal.code.retry() == Retry::Never { Errno::Perm } else { Errno::Io })
        };
        match refusal.as_ref().map_or(checked.map(|(command, _)| command), refused) {
            Err(error) => {
                if request.command == command::WRITE
                    && rules::place_in_window(&request, context.agreed).is_none()
                {
                    if request.length > SKIPPED_BYTES_MAX {
                        return Err(Closed::WriteTooLong(request.length));
                    }
                    self.receiver.skip(request.length).await?;
                }
                let permit = context.budget.admit(Slots::NONE).await;
                match refusal {
                    Some(refusal) => context.refuse_writer(request.cookie, error, &refusal, permit),
                    None => context.refuse(&request, error.into(), permit),
                }
                Ok(())
            }
            Ok(Command::Write { fua }) => self.on_write(&request, fua).await,
            Ok(Command::Read { dont_fragment }) => self.on_read(&request, dont_fragment).await,
            Ok(Command::BlockStatus { one }) => {
                let permit = context.budget.admit(Slots::new(1, BLOCK_STATUS_HELD_BYTES)).await;
                spawn(context.block_status(request, one, permit));
                Ok(())
            }
            Ok(Command::ListBlocks) => {
                let permit = context.budget.admit(Slots::new(1, BLOCK_STATUS_HELD_BYTES)).await;
                spawn(context.list_blocks(request, permit));
                Ok(())
            }
            Ok(Command::Cache) => {
                // No cache above the stores could be filled in advance, so the hint is accepted and ignored.
                let permit = context.budget.admit(Slots::NONE).await;
                context.outbox.push([permit], |out| out.push_head(&wire::simple_reply(request.cookie, None)));
                Ok(())
            }
            Ok(Command::Flush) => self.start(&request, BlockOperation::Flush).await,
            Ok(Command::Trim { fua }) => self.start(&request, BlockOperation::Trim { fua }).await,
            Ok(Command::WriteZeroes { fua, no_hole: true }) => self.on_write_zeroes(&request, fua).await,
            Ok(Command::WriteZeroes { fua, no_hole: false }) => {
                self.start(&request, BlockOperation::WriteZeroes { fua, no_hole: false }).await
            }
        }
    }

    /// Starts a request that has no payload and whose reply carries no data.
    async fn start(&mut self, request: &Request, operation: BlockOperation) -> Result<(), Closed> {
        let permit = self.context.budget.admit(Slots::NONE).await;
        let (offset, length) = (request.offset, u64::from(request.length));
        let progress = Progress::new(1);
        start(|| {
            Rc::clone(&self.context).change(request.cookie, (offset, length), operation, permit, progress)
        });
        Ok(())
    }

    /// Carries out a write-zeroes that must allocate space, by writing zeroes.
    ///
    /// Its pieces count as if they took buffers here, because they take buffers on the nodes that store them.
    async fn on_write_zeroes(&mut self, request: &Request, fua: bool) -> Result<(), Closed> {
        let pieces = pieces::zero_pieces(request.offset, request.length);
        let progress = Progress::new(pieces.clone().count());
        for range in pieces {
            let permit = self.context.budget.admit(Slots::new(ZEROES_PARTS_MAX, ZEROES_BYTES)).await;
            let operation = BlockOperation::WriteZeroes { fua, no_hole: true };
            start(|| {
                Rc::clone(&self.context).change(request.cookie, range, operation, permit, progress.clone())
            });
        }
        Ok(())
    }

    /// Receives the payload piece by piece. Each piece is sent on while the next one is received.
    async fn on_write(&mut self, request: &Request, fua: bool) -> Result<(), Closed> {
        let pieces = pieces::pieces(request.offset, request.length);
        let progress = Progress::new(pieces.clone().count());
        let place = rules::place_in_window(request, self.context.agreed);
        for Piece { offset, length } in pieces {
            let begin = (offset % PAGE_SIZE as u64) as usize;
            let permit = self.context.budget.admit(Slots::new(1, begin + length)).await;
            let mut buffer = permit.buffer(begin + length).await;
            if let Some((window, at)) = self.context.window.as_ref().zip(place) {
                window.take(at + (offset - request.offset) as usize, &mut buffer[begin..]);
                self.context.counters.copied_bytes.fetch_add(length as u64, Ordering::Relaxed);
            } else {
                self.context.payload_awaited.set(true);
                buffer = self.receiver.payload(buffer, begin).await?;
                self.context.payload_awaited.set(false);
            }
            self.context.payloads.set(self.context.payloads.get() + 1);
            let operation = BlockOperation::Write { data: buffer.freeze_from(begin), fua };
            start(|| {
                Rc::clone(&self.context).change(
                    request.cookie,
                    (offset, length as u64),
                    operation,
                    permit,
                    progress.clone(),
                )
            });
        }
        let counters = &self.context.counters;
        counters.written_bytes.fetch_add(u64::from(request.length), Ordering::Relaxed);
        counters.copied_bytes.fetch_add(self.receiver.take_copied_bytes(), Ordering::Relaxed);
        Ok(())
    }

    async fn on_read(&mut self, request: &Request, dont_fragment: bool) -> Result<(), Closed> {
        let context = &self.context;
        context.counters.read_bytes.fetch_add(u64::from(request.length), Ordering::Relaxed);
        let chunks = context.agreed.structured && !dont_fragment;
        if !chunks && request.length > ASSEMBLED_BYTES_MAX {
            return context.stream_read(request).await;
        }
        let pieces = pieces::pieces(request.offset, request.length);
        let count = pieces.clone().count();
        if chunks {
            let progress = Progress::new(count);
            for piece in pieces {
                let permit = context.budget.admit(slots(piece)).await;
                start(|| Rc::clone(context).read_chunk(request.cookie, piece, permit, progress.clone()));
            }
            return Ok(());
        }
        // The permit covers all pieces at once.
        // Two reads that each held some buffers while waiting for more could block each other.
        let largest = pieces.clone().map(placed_bytes).max().expect("a read has pieces");
        let permit = context.budget.admit(Slots::new(count, largest)).await;
        if let Some(piece) = pieces.clone().next().filter(|_| count == 1) {
            start(|| Rc::clone(context).read_whole(*request, piece, permit));
            return Ok(());
        }
        let owners = std::iter::repeat_n(Assembly::new(count, permit), count);
        for ((index, piece), assembly) in pieces.enumerate().zip(owners) {
            start(|| Rc::clone(context).read_part(*request, piece, index, assembly));
        }
        Ok(())
    }
}

impl<V: Volumes> Context<V> {
    /// Returns the request's command if the volume's present size allows it, and the volume's limits.
    fn check(&self, request: &Request) -> Result<(Command, Present), Errno> {
        let present = self.attachment.volumes.present(self.volume()).ok_or(Errno::Shutdown)?;
        Ok((rules::check(request, self.agreed, present.size_bytes)?, present))
    }

    /// Waits until the volume's limits allow a request. It holds no buffers meanwhile.
    ///
    /// Each request counts as one operation. Flushes are free, because other clients gain nothing if they wait.
    /// A stopping process finishes its requests without a wait.
    async fn wait_for_limits(&self, command: Command, length: u32) {
        let bytes = match command {
            _ if !self.client.is_limited() => return,
            Command::Write { .. } | Command::Read { .. } | Command::WriteZeroes { no_hole: true, .. } => {
                length
            }
            Command::Trim { .. } | Command::WriteZeroes { .. } => 0,
            Command::Flush | Command::Cache | Command::BlockStatus { .. } | Command::ListBlocks => return,
        };
        let is_stopping = || self.counters.is_stopping();
        let writes = !matches!(command, Command::Read { .. });
        self.throttle.wait(&self.attachment.volumes, self.volume(), bytes.into(), writes, is_stopping).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Number of checks after which the counts are found stalled.
    fn checks_until_stalled(counts: impl IntoIterator<Item = Option<u64>>) -> Option<usize> {
        let mut watch = ProgressWatch::new(STALL_BYTES_MIN);
        counts.into_iter().position(|count| watch.is_stalled(count))
    }

    /// A client could send one byte now and then, and hold its buffer for ever.
    #[test]
    fn a_trickle_counts_as_stalled() {
        const STALLED: Option<usize> = Some(STALL_CHECKS as usize);
        assert_eq!(checks_until_stalled((0..100).map(|_| Some(7))), STALLED);
        assert_eq!(checks_until_stalled((0..100).map(Some)), STALLED);
        let step = STALL_BYTES_MIN / u64::from(STALL_CHECKS);
        assert_eq!(checks_until_stalled((0..100).map(|check| Some(check * (step - 1)))), STALLED);
        assert_eq!(checks_until_stalled((0..100).map(|check| Some(check * step))), None);
        assert_eq!(
            checks_until_stalled((0..100).map(|check| (check % 4 != 0).then_some(7))),
            None,
            "a count that sometimes need not grow is not stalled"
        );
    }
}
