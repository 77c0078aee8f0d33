//! Queue: one connection. It reads the PDUs of a host, starts their commands, and sends the completions.
//!
//! The reader never waits for buffers. The data that other commands wait for may lie behind the next command.
//!
//! Invariants
//! - Each reply holds a permit until it is written, and the host's commands are counted. So memory is bounded.
//! - Data goes on only after its digest is checked.
//! - When the reader ends, no further request is sent to a volume.

use std::cell::{Cell, OnceCell, RefCell};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use monoio::net::TcpStream;
use xsan_formats::checksum::{crc32c, crc32c_of_parts};
use xsan_formats::units::PAGE_SIZE;

use super::Shared;
use super::admin::Admin;
use super::controller::{Controller, End};
use super::fabrics::{ACTIVE_WAIT, Joining};
use super::io::{Payload, Used};
use super::wire::{self, Body, Command, Fatal, Format, Pdu, Status, Transfer};
use crate::disk::buffers::BufferMut;
use crate::disk::os;
use crate::disk::runtime::{spawn, start};
use crate::gateway::accept;
use crate::gateway::budget::{Budget, Permit, Slots};
use crate::gateway::outbox::{Outbox, push_plain};
use crate::hash::DeterministicMap;
use crate::net::notify::Notify;
use crate::net::receive::{ReceiveError, Receiver};
use crate::net::stream::{self, Reader};
use crate::volume::request::{NVME_TIMEOUT, Segment, Segments};

/// Commands are counted by the period in which they began. One that outlasts `STALL_PERIODS` ends its controller.
const STALL_PERIOD: Duration = Duration::from_secs(5);
const STALL_PERIODS: usize = 5;
const _: () = assert!(NVME_TIMEOUT.as_secs() < STALL_PERIOD.as_secs() * (STALL_PERIODS as u64 - 1));
/// After an I/O queue, a host closes the admin queue itself. Before that, it shuts the controller down.
const ADMIN_GRACE: Duration = Duration::from_secs(5);
/// Longest wait until the last replies of a connection are written.
const LAST_WRITE_WAIT: Duration = Duration::from_secs(1);

/// Why a connection was closed without the host asking for it.
#[derive(Debug, thiserror::Error)]
pub(super) enum Closed {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Receive(#[from] ReceiveError),
    #[error(transparent)]
    Fatal(#[from] Fatal),
    #[error("the host has reported a break of the protocol")]
    Terminated,
    #[error("{0}")]
    Denied(String),
}

/// The state that the tasks of one connection share.
pub(super) struct Queue {
    pub shared: Rc<Shared>,
    /// The address of the host, and the one that it has reached.
    pub ends: [IpAddr; 2],
    pub format: Cell<Format>,
    pub id: Cell<u16>,
    pub depth: Cell<u16>,
    /// Set once the host is authenticated.
    pub controller: OnceCell<Arc<Controller>>,
    pub admin: OnceCell<Admin>,
    /// For replies without data of a volume.
    budget: Rc<Budget>,
    pub used: RefCell<DeterministicMap<u32, Rc<Used>>>,
    outbox: Outbox,
    is_closed: Cell<bool>,
    fetched: Cell<u16>,
    in_flight: Cell<u16>,
    /// The commands whose data was asked for. The index is the tag.
    awaited: RefCell<Vec<Option<Rc<Awaited>>>>,
    opened_ns: u64,
    period: Cell<u64>,
    begun: [Cell<u16>; STALL_PERIODS],
    /// The bytes that were sent when the socket last took some, and that period.
    sent: Cell<(Option<u64>, u64)>,
}

struct Awaited {
    command: u16,
    /// The reader has it while it receives.
    buffer: Cell<Option<BufferMut>>,
    /// The place of the data in the buffer.
    begin: usize,
    length: usize,
    received: Cell<usize>,
    is_damaged: Cell<bool>,
    ended: Notify,
}

/// Counts a command as begun, until it is dropped.
pub(super) struct Begun<'a>(&'a Cell<u16>);

impl Drop for Begun<'_> {
    fn drop(&mut self) {
        self.0.update(|count| count - 1);
    }
}

/// The reading side of a connection.
pub(super) struct Session {
    pub receiver: Receiver<Reader<TcpStream>>,
    pub queue: Rc<Queue>,
    /// The host has connected, and must authenticate now or may do so again.
    pub joining: Option<Joining>,
}

/// Serves one connection, and returns when all of its commands have ended.
pub(super) async fn serve(shared: &Rc<Shared>, socket: OwnedFd, peer: SocketAddr) -> Result<(), Closed> {
    let (stream, options) = (accept::tcp_stream(socket, peer)?, &shared.options);
    let ends = [peer, stream.local_addr()?].map(|end| end.ip().to_canonical());
    let (reader, writer) = stream::split(stream, Some((&options.guard.trust, peer.ip())));
    let queue = Rc::new(Queue {
        shared: shared.clone(),
        ends,
        format: Cell::default(),
        id: Cell::new(0),
        depth: Cell::new(2),
        controller: OnceCell::new(),
        admin: OnceCell::new(),
        budget: shared.new_budget(),
        used: RefCell::default(),
        outbox: Outbox::new(),
        is_closed: Cell::new(false),
        fetched: Cell::new(0),
        in_flight: Cell::new(0),
        awaited: RefCell::default(),
        opened_ns: os::boottime_ns(),
        period: Cell::new(0),
        begun: Default::default(),
        sent: Cell::new((None, 0)),
    });
    shared.queues.borrow_mut().push(Rc::downgrade(&queue));
    let sender = queue.clone();
    let writer = spawn(async move { sender.outbox.write_to(writer).await });
    let mut session = Session { receiver: Receiver::new(reader), queue: queue.clone(), joining: None };
    let end = queue.outbox.read_unless_aborted(session.receive()).await;
    if let Some(Err(Closed::Fatal(fatal))) = end {
        queue.outbox.push([], |out| out.push_head(&fatal.encode()));
    }
    queue.close();
    queue.end_controller(if matches!(end, Some(Ok(()))) { End::Host } else { End::Broken });
    let unproved = session.unproved().filter(|_| !matches!(end, Some(Err(Closed::Denied(_)))));
    let end = unproved.map(|reason| Err(session.deny(reason))).or(end);
    drop(session);
    let written = monoio::time::timeout(LAST_WRITE_WAIT, writer).await;
    queue.outbox.abort();
    let budgets = Vec::from_iter(queue.used.borrow().values().map(|used| used.budget.clone()));
    for budget in budgets.iter().chain([&queue.budget]) {
        budget.idle().await;
    }
    end.unwrap_or(Ok(()))?;
    Ok(written.unwrap_or(Ok(()))?)
}

impl Session {
    async fn receive(&mut self) -> Result<(), Closed> {
        let Some(greeting) = self.receiver.array().await? else { return Ok(()) };
        let format = Format::of_greeting(&greeting)?;
        self.receiver.skip((wire::GREETING_BYTES - wire::HEAD_BYTES) as u32).await?;
        self.queue.format.set(format);
        self.queue.outbox.push([], |out| out.push_head(&format.welcome()));
        while let Some(head) = self.receiver.array().await? {
            match format.decode(&head)? {
                Pdu::Command(body) => {
                    let mut bytes = [0; wire::COMMAND_HEAD_BYTES];
                    bytes[..wire::HEAD_BYTES].copy_from_slice(&head);
                    let rest = self.exact::<{ wire::COMMAND_HEAD_BYTES - wire::HEAD_BYTES }>().await?;
                    bytes[wire::HEAD_BYTES..].copy_from_slice(&rest);
                    self.end_head(&bytes, body).await?;
                    let command = Command(*bytes.last_chunk().expect("the head ends with the command"));
                    self.on_command(command, body.data_bytes).await?;
                }
                Pdu::Data { command, tag, offset, body } => {
                    self.end_head(&head, body).await?;
                    self.on_data([command, tag], offset, body.data_bytes).await?;
                }
                Pdu::Termination => return Err(Closed::Terminated),
            }
        }
        Ok(())
    }

    async fn exact<const N: usize>(&mut self) -> Result<[u8; N], ReceiveError> {
        self.receiver.array().await?.ok_or(ReceiveError::Truncated)
    }

    /// Takes the bytes between a head and its data.
    async fn end_head(&mut self, head: &[u8], body: Body) -> Result<(), Closed> {
        if self.queue.format.get().has_head_digest && u32::from_le_bytes(self.exact().await?) != crc32c(head)
        {
            return Err(Fatal::HeadDigest.into());
        }
        Ok(self.receiver.skip(body.padding as u32).await?)
    }

    /// Takes the digest behind some data. Returns whether the data is intact.
    async fn end_data(&mut self, data: &[u8]) -> Result<bool, Closed> {
        let has_digest = self.queue.format.get().has_data_digest && !data.is_empty();
        Ok(!has_digest || u32::from_le_bytes(self.exact().await?) == crc32c(data))
    }

    async fn on_command(&mut self, command: Command, capsule_bytes: usize) -> Result<(), Closed> {
        let queue = self.queue.clone();
        queue.in_flight.update(|count| count + 1);
        queue.fetched.update(|place| (place + 1) % queue.depth.get());
        if queue.in_flight.get() > queue.depth.get() {
            return Err(Fatal::Sequence.into());
        }
        let is_io =
            queue.id.get() != 0 && queue.controller.get().is_some() && command.opcode() != Command::FABRICS;
        let transfer = command.transfer(capsule_bytes);
        if is_io
            && let Ok(Transfer::InCapsule(length)) = transfer
            && let Some((permit, buffer, begin)) = queue.buffer_at_once(&command, length).await
        {
            let begun = queue.begin();
            let data = self.receiver.payload(buffer, begin).await?.freeze_from(begin);
            let payload = self.end_data(&data).await?.then_some(Payload::Placed(permit, data));
            drop(begun);
            start(|| queue.carry_out(command, payload.ok_or(Status::DATA_DAMAGED)));
            return Ok(());
        }
        let data = self.receiver.bytes(capsule_bytes).await?;
        let transfer = if self.end_data(&data).await? { transfer } else { Err(Status::DATA_DAMAGED) };
        if !is_io {
            return self.on_control(command, transfer, &data).await;
        }
        let payload = transfer.map(|transfer| match transfer {
            Transfer::InCapsule(_) => Payload::Copied(data),
            Transfer::FromHost(length) => Payload::AtHost(length),
            Transfer::ToHost(length) => Payload::Room(length),
            Transfer::None => Payload::Room(0),
        });
        start(|| queue.carry_out(command, payload));
        Ok(())
    }

    /// Receives data that was asked for. Its PDUs must come in order.
    async fn on_data(
        &mut self,
        [command, tag]: [u16; 2],
        offset: usize,
        length: usize,
    ) -> Result<(), Closed> {
        let awaited = self.queue.awaited.borrow().get(usize::from(tag)).cloned().flatten();
        let awaited = awaited.filter(|awaited| awaited.command == command).ok_or(Fatal::Field(10))?;
        if offset != awaited.received.get() || offset + length > awaited.length {
            return Err(Fatal::OutOfRange.into());
        }
        let (mut buffer, begin) = (awaited.buffer.take().ok_or(Fatal::Sequence)?, awaited.begin + offset);
        buffer.set_length(begin + length);
        let buffer = self.receiver.payload(buffer, begin).await?;
        if !self.end_data(&buffer[begin..]).await? {
            awaited.is_damaged.set(true);
        }
        awaited.buffer.set(Some(buffer));
        awaited.received.set(offset + length);
        if offset + length == awaited.length {
            self.queue.awaited.borrow_mut()[usize::from(tag)] = None;
            awaited.ended.notify();
        }
        Ok(())
    }
}

impl Queue {
    /// Whether it carries out nothing more.
    pub fn has_ended(&self) -> bool {
        self.is_closed.get() || self.controller.get().is_some_and(|controller| controller.ended().is_some())
    }

    pub fn end_controller(&self, reason: End) {
        if let Some(controller) = self.controller.get().filter(|controller| controller.end(reason)) {
            self.shared.target.on_ended(controller, reason);
            (self.shared.report_now)();
        }
    }

    /// Cancels all commands. Replies that are gathered are still sent.
    fn close(&self) {
        self.is_closed.set(true);
        self.used.borrow().values().for_each(|used| used.cancel());
        self.awaited.take().into_iter().flatten().for_each(|awaited| awaited.ended.notify());
        self.outbox.close();
    }

    pub fn begin(&self) -> Begun<'_> {
        let count = &self.begun[self.period.get() as usize % STALL_PERIODS];
        count.update(|count| count + 1);
        Begun(count)
    }

    /// Whether a command has lasted too long, or the host has taken no reply for as long.
    fn is_stalled(&self, now_ns: u64) -> bool {
        if now_ns - self.opened_ns < (self.period.get() + 1) * STALL_PERIOD.as_nanos() as u64 {
            return false;
        }
        let (period, sent) = (self.period.get() + 1, self.outbox.sent_bytes());
        self.period.set(period);
        if sent.is_none() || sent != self.sent.get().0 {
            self.sent.set((sent, period));
        }
        self.begun[period as usize % STALL_PERIODS].get() > 0
            || period - self.sent.get().1 >= STALL_PERIODS as u64 - 1
    }

    /// Ends the connection if its time is over, or its controller has ended.
    pub fn review(&self, now_ns: u64) {
        let (is_stopping, age) = (self.shared.counters.is_stopping(), |since_ns| {
            Duration::from_nanos(now_ns.saturating_sub(since_ns))
        });
        let is_over = match self.controller.get() {
            _ if self.is_closed.get() => false,
            None => {
                let held = if self.id.get() == 0 { Duration::ZERO } else { ACTIVE_WAIT };
                is_stopping || age(self.opened_ns) >= self.shared.options.handshake_timeout + held
            }
            Some(controller) => {
                if is_stopping || self.is_stalled(now_ns) {
                    self.end_controller(if is_stopping { End::Stopping } else { End::Stalled });
                }
                self.admin.get().inspect(|admin| self.review_admin(admin, now_ns));
                self.forget_unexported();
                let has_grace = |(reason, since_ns)| {
                    reason == End::Host && self.id.get() == 0 && age(since_ns) < ADMIN_GRACE
                };
                // Linux notices no close of a queue that still connects.
                let is_held = controller.is_held.load(SeqCst);
                controller.ended().is_some_and(|ended| is_stopping || !has_grace(ended) && !is_held)
            }
        };
        if is_over {
            self.close();
            self.outbox.abort();
        }
    }

    /// Asks the host for the data of a command, which fills `buffer` from `begin` on. `None`: the queue has closed.
    pub async fn fetch(
        &self,
        command: u16,
        buffer: BufferMut,
        begin: usize,
    ) -> Option<Result<BufferMut, Status>> {
        if self.is_closed.get() {
            return None;
        }
        let length = buffer.len() - begin;
        let (received, is_damaged, ended) = Default::default();
        let awaited = Rc::new(Awaited {
            command,
            buffer: Cell::new(Some(buffer)),
            begin,
            length,
            received,
            is_damaged,
            ended,
        });
        let tag = {
            let mut all = self.awaited.borrow_mut();
            let tag = all.iter().position(Option::is_none).unwrap_or(all.len());
            let count = all.len().max(tag + 1);
            all.resize(count, None);
            all[tag] = Some(awaited.clone());
            tag as u16
        };
        self.outbox.push([], |out| out.push_head(&self.format.get().ready(command, tag, length)));
        awaited.ended.notified().await;
        let buffer = awaited.buffer.take().filter(|_| awaited.received.get() == length)?;
        Some(if awaited.is_damaged.get() { Err(Status::DATA_DAMAGED) } else { Ok(buffer) })
    }

    /// Sends the data and the completion of a command.
    pub fn complete(
        &self,
        permit: Option<Permit>,
        command: u16,
        outcome: Result<u64, Status>,
        mut data: Data,
    ) {
        self.in_flight.update(|count| count - 1);
        if self.is_closed.get() {
            return;
        }
        if let Data::Page(bytes, room) = &mut data {
            bytes.resize(*room, 0);
        }
        let format = self.format.get();
        self.outbox.push(permit, |out| {
            if let Some((length, digest)) = data.describe(format.has_data_digest).filter(|_| outcome.is_ok())
            {
                out.push_head(&format.data(command, length));
                match data {
                    Data::Segments(segments) => push_plain(out, segments),
                    Data::Page(bytes, _) => out.push_head(&bytes),
                    Data::None => {}
                }
                digest.inspect(|digest| out.push_head(&digest.to_le_bytes()));
            }
            out.push_head(&format.completion([self.id.get(), self.fetched.get(), command], outcome));
        });
    }

    /// Like `complete`, for a command that holds no permit yet.
    pub async fn answer(&self, command: u16, outcome: Result<u64, Status>, data: Data) {
        let bytes = if let Data::Page(_, room) = data { room } else { 0 };
        let slots = if bytes > 2 * PAGE_SIZE { Slots::new(1, bytes) } else { Slots::NONE };
        let permit = self.budget.admit(slots).await;
        self.complete(Some(permit), command, outcome, data);
    }
}

/// Data for the host.
pub(super) enum Data {
    None,
    /// A page of an admin command or report. It is cut or filled up to the host's room only once it has a permit.
    Page(Vec<u8>, usize),
    Segments(Segments),
}

impl Data {
    /// The length, and the digest if it is wanted. `None`: it is empty.
    fn describe(&self, has_digest: bool) -> Option<(usize, Option<u32>)> {
        static ZEROES: [u8; PAGE_SIZE] = [0; PAGE_SIZE];
        fn parts(segment: &Segment) -> impl Iterator<Item = &[u8]> {
            let (data, zeroes) = match segment {
                Segment::Data(data) => (Some(&data[..]), 0),
                Segment::Zero(bytes) => (None, *bytes as usize),
            };
            data.into_iter()
                .chain((0..zeroes).step_by(PAGE_SIZE).map(move |at| &ZEROES[..PAGE_SIZE.min(zeroes - at)]))
        }
        let described = match self {
            Self::None => return None,
            Self::Page(bytes, _) => (bytes.len(), has_digest.then(|| crc32c(bytes))),
            Self::Segments(segments) => {
                let all = || segments.iter().flat_map(parts);
                (all().map(<[u8]>::len).sum(), has_digest.then(|| crc32c_of_parts(all())))
            }
        };
        Some(described).filter(|(length, _)| *length > 0)
    }
}
