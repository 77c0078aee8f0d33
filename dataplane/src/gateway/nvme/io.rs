//! Carries out the I/O commands of a queue on their volumes.
//!
//! A command gets its data, then the token of its path, and then goes to the volume.
//! If a primary refuses the token, the command looks at the next map: a reservation may have replaced the token.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::task::Poll;
use std::time::Duration;

use xsan_formats::error::{Code, Retry};
use xsan_formats::ids::{FencingToken, VolumeId};
use xsan_formats::map::Limits;
use xsan_formats::nvme::Use;
use xsan_formats::units::PAGE_SIZE;

use super::controller::{Controller, End, Namespace};
use super::queue::{Data, Queue};
use super::wire::{Command, SECTOR_SHIFT, Status, TRANSFER_MAX, number};
use crate::disk::buffers::{Buffer, BufferMut};
use crate::gateway::budget::{Budget, Permit, Slots};
use crate::gateway::limits::Throttle;
use crate::volume::request::{
    BlockOperation, BlockReply, BlockRequest, Client, Peer, PeerKind, Segments, Volumes,
};

const FLUSH: u8 = 0x00;
const WRITE: u8 = 0x01;
const READ: u8 = 0x02;
const WRITE_ZEROES: u8 = 0x08;
const DATASET_MANAGEMENT: u8 = 0x09;
const RANGE_BYTES: usize = 16;

/// Interval of the looks at the map while a command waits for its path.
pub(super) const MAP_CHECKED: Duration = Duration::from_millis(2);

/// A command goes back to its host after it has waited this long for a limit. After 30 s, Linux would reset the path.
const LIMIT_WAIT: Duration = Duration::from_secs(10);

/// The data of a command.
pub(super) enum Payload {
    /// It came with the command, and is in a buffer already.
    Placed(Permit, Buffer),
    /// It came with the command when no buffer was free.
    Copied(Vec<u8>),
    /// The host sends these bytes when it is asked.
    AtHost(usize),
    /// The host has room for these bytes.
    Room(usize),
}

impl Payload {
    /// The bytes from the host, and the room for bytes to it.
    fn lengths(&self) -> (usize, usize) {
        match self {
            Self::Placed(_, data) => (data.len(), 0),
            Self::Copied(data) => (data.len(), 0),
            Self::AtHost(length) => (*length, 0),
            Self::Room(length) => (0, *length),
        }
    }
}

/// Why a command does not succeed.
pub(super) enum Stop {
    Failed(Status),
    /// Its controller has ended. It gets no completion, so the host repeats it on another path.
    Ended,
}

impl From<Status> for Stop {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

/// The use of one volume through a queue.
pub(super) struct Used {
    pub volume: VolumeId,
    number: u32,
    pub namespace: Arc<Namespace>,
    client: Client,
    /// Each volume has its own, so that one without storage does not stall the others.
    pub budget: Rc<Budget>,
    throttle: Arc<Throttle>,
    /// As of the last command.
    has_limits: Cell<bool>,
    has_changed: Cell<bool>,
    has_logged: Cell<bool>,
}

impl Used {
    pub fn cancel(&self) {
        self.client.cancel();
    }
}

/// The right to use a volume now.
#[derive(Clone, Copy)]
pub(super) struct Path {
    token: FencingToken,
    size_bytes: u64,
    has_limits: bool,
    lost_in: u64,
    pub is_read_only: bool,
    /// The source of a migration may still write.
    is_migrating: bool,
}

/// Data is placed in its buffer as it lies in its pages, so that whole pages reach the devices without a copy.
fn begin_of(command: &Command) -> usize {
    let offset = command.range().ok().filter(|_| command.opcode() == WRITE).map_or(0, |(offset, _)| offset);
    (offset % PAGE_SIZE as u64) as usize
}

/// Cuts a read or write whose pages do not fit one request.
fn parts(offset: u64, length: usize) -> impl Iterator<Item = (usize, usize)> {
    let first = length.min(TRANSFER_MAX - (offset % PAGE_SIZE as u64) as usize);
    [(0, first), (first, length - first)].into_iter().filter(|(_, length)| *length > 0)
}

/// Returns the result of a future that has no need to wait.
async fn at_once<T>(future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(result) => Poll::Ready(Some(result)),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}

impl Queue {
    pub(super) fn of_io(&self) -> &Controller {
        self.controller.get().expect("only a queue with a controller gets I/O")
    }

    /// A buffer for the data behind a command, and the place of the data in it. `None`: the command would have to wait.
    pub(super) async fn buffer_at_once(
        &self,
        command: &Command,
        length: usize,
    ) -> Option<(Permit, BufferMut, usize)> {
        // A limited volume must not hold the buffers of others while it waits.
        let used =
            self.used.borrow().get(&command.namespace()).filter(|used| !used.has_limits.get())?.clone();
        let begin = begin_of(command);
        let permit = at_once(used.budget.admit(Slots::new(1, begin + length))).await?;
        let buffer = at_once(permit.buffer(begin + length)).await?;
        Some((permit, buffer, begin))
    }

    /// Lets a later export of the same volume begin afresh.
    pub(super) fn forget_unexported(&self) {
        let is_listed = |id: &u32, used: &Rc<Used>| {
            super::controller::lock(&self.of_io().namespaces)
                .get(id)
                .is_some_and(|one| Arc::ptr_eq(one, &used.namespace))
        };
        self.used
            .borrow_mut()
            .retain(|id, used| Rc::strong_count(used) > 1 || !used.budget.is_idle() || is_listed(id, used));
    }

    fn used(&self, number: u32) -> Result<Rc<Used>, Status> {
        if !self.of_io().is_active.load(SeqCst) {
            return Err(Status::INACCESSIBLE);
        } else if let Some(used) = self.used.borrow().get(&number) {
            return Ok(used.clone());
        }
        let namespace = self.of_io().namespace(number).ok_or(Status::INVALID_NAMESPACE)?;
        let peer = Peer { address: Some(self.ends[0]), pid: 0, kind: PeerKind::Nvme };
        let (volume, client) = (namespace.volume, Client::part_of(namespace.client.clone(), peer));
        let (has_limits, has_changed, has_logged) = Default::default();
        let throttle = self.shared.counters.throttles.of(volume);
        let budget = self.shared.new_budget();
        let used =
            Used { volume, number, namespace, client, budget, throttle, has_limits, has_changed, has_logged };
        Ok(self.used.borrow_mut().entry(number).or_insert(Rc::new(used)).clone())
    }

    /// `None`: a later map decides.
    fn path_now(&self, used: &Used, needs: Use) -> Result<Option<Path>, Stop> {
        let (controller, map) = (self.of_io(), self.shared.volumes.map());
        if self.has_ended() {
            return Err(Stop::Ended);
        } else if map.version.0 < controller.announced_in.load(SeqCst) {
            return Ok(None);
        }
        let found = map.volumes.get(&used.volume).and_then(|volume| {
            let namespace = volume.nvme.as_ref()?;
            let export = namespace.export(controller.host).filter(|export| export.number == used.number)?;
            Some((volume, namespace, export))
        });
        let (volume, namespace, export) = found.ok_or(Status::INVALID_NAMESPACE)?;
        let is_own =
            export.node == self.shared.target.node.0 && Some(&export.serial) == controller.serial.get();
        let Some(token) = export.usable_token(&map).filter(|_| is_own) else { return Ok(None) };
        if namespace.allows(controller.host) < needs {
            return Err(Status::RESERVATION_CONFLICT.into());
        }
        let has_limits =
            volume.limits != Limits::default() || self.shared.volumes.tenant(volume.id).is_some();
        Ok(Some(Path {
            token,
            size_bytes: volume.size_bytes,
            has_limits,
            lost_in: export.lost_in,
            is_read_only: export.read_only,
            is_migrating: export.is_migrating,
        }))
    }

    pub(super) async fn path(&self, used: &Used, needs: Use) -> Result<Path, Stop> {
        loop {
            if let Some(path) = self.path_now(used, needs)? {
                return Ok(path);
            }
            let _begun = self.begin();
            while self.path_now(used, needs)?.is_none() {
                monoio::time::sleep(MAP_CHECKED).await;
            }
        }
    }

    /// Carries out one command, and completes it.
    pub(super) async fn carry_out(self: Rc<Self>, command: Command, payload: Result<Payload, Status>) {
        let (counters, mut permit) = (&self.shared.counters, None);
        counters.requests.fetch_add(1, Relaxed);
        let result = match payload {
            Ok(payload) => self.execute(&command, payload, &mut permit).await,
            Err(status) => Err(status.into()),
        };
        let (outcome, data) = match result {
            Ok(data) => (Ok(0), data),
            Err(Stop::Failed(status)) => (Err(status), Data::None),
            Err(Stop::Ended) => return,
        };
        if outcome.is_err_and(|status| status != Status::REPEAT) {
            counters.failed_requests.fetch_add(1, Relaxed);
        }
        if !matches!(data, Data::Segments(_)) {
            permit.iter_mut().for_each(Permit::release_slots);
        }
        match permit {
            Some(permit) => self.complete(Some(permit), command.id(), outcome, data),
            None => self.answer(command.id(), outcome, data).await,
        }
    }

    async fn execute(
        &self,
        command: &Command,
        payload: Payload,
        permit: &mut Option<Permit>,
    ) -> Result<Data, Stop> {
        let (opcode, id, (from_host, room)) = (command.opcode(), command.namespace(), payload.lengths());
        let (needs, bytes) = match opcode {
            READ => (Use::Read, Some(room)),
            WRITE => (Use::Write, Some(from_host)),
            WRITE_ZEROES | DATASET_MANAGEMENT => (Use::Write, Some(0)),
            FLUSH => (Use::Write, None),
            _ if super::reservations::OPCODES.contains(&opcode) => (Use::Nothing, None),
            _ => return Err(Status::INVALID_OPCODE.into()),
        };
        let used = self.used(id)?;
        let mut path = self.path(&used, needs).await?;
        while path.is_migrating && needs == Use::Write && opcode != FLUSH {
            Box::pin(self.end_migration(&used)).await?;
            path = self.path(&used, needs).await?;
        }
        used.has_limits.set(path.has_limits);
        if needs == Use::Write && path.is_read_only {
            return if opcode == FLUSH { Ok(Data::None) } else { Err(Status::WRITE_PROTECTED.into()) };
        } else if needs == Use::Write && !used.has_changed.replace(true) {
            used.namespace.state().has_changed = true;
        }
        if let Some(bytes) = bytes.filter(|_| path.has_limits) {
            let limit = used.throttle.wait(
                &self.shared.volumes,
                used.volume,
                bytes as u64,
                needs == Use::Write,
                || self.has_ended(),
            );
            monoio::time::timeout(LIMIT_WAIT, limit).await.map_err(|_| Status::REPEAT)?;
            path = self.path(&used, needs).await?;
        }
        let _begun = self.begin();
        let (fua, check) = (command.has_fua(), |range, bytes| check_range(range, bytes, path));
        match opcode {
            READ => return self.read(&used, path, check(command.range(), Some(room))?.0, room, permit).await,
            WRITE => {
                let (offset, _) = check(command.range(), Some(from_host))?;
                let data = self.receive(&used, command, payload, permit).await?;
                for (at, length) in parts(offset, from_host) {
                    let write = BlockOperation::Write { data: data.slice(at..at + length), fua };
                    self.submit(&used, path, (offset + at as u64, length as u64), write).await?;
                }
                self.shared.counters.written_bytes.fetch_add(from_host as u64, Relaxed);
            }
            WRITE_ZEROES => {
                let range = check(command.range(), None)?;
                self.submit(&used, path, range, BlockOperation::WriteZeroes { fua, no_hole: false }).await?;
            }
            DATASET_MANAGEMENT => {
                self.deallocate(&used, path, command, &self.receive(&used, command, payload, permit).await?)
                    .await?
            }
            FLUSH => self.flush(&used, path).await?,
            _ if from_host == 0 => return self.report_reservation(&used, command, room),
            _ => {
                self.change_reservation(
                    &used,
                    path,
                    command,
                    &self.receive(&used, command, payload, permit).await?,
                )
                .await?
            }
        }
        Ok(Data::None)
    }

    /// Returns the data of a command in a buffer.
    async fn receive(
        &self,
        used: &Used,
        command: &Command,
        payload: Payload,
        permit: &mut Option<Permit>,
    ) -> Result<Buffer, Stop> {
        let (begin, (length, _)) = (begin_of(command), payload.lengths());
        let copied = match payload {
            Payload::Placed(held, data) => {
                *permit = Some(held);
                return Ok(data);
            }
            Payload::Room(_) => return Err(Status::INVALID_DATA_LENGTH.into()),
            Payload::Copied(data) => Some(data),
            Payload::AtHost(_) => None,
        };
        let permit = permit.insert(used.budget.admit(Slots::new(1, begin + length)).await);
        let mut buffer = permit.buffer(begin + length).await;
        match copied {
            Some(data) => buffer[begin..].copy_from_slice(&data),
            None => buffer = self.fetch(command.id(), buffer, begin).await.ok_or(Stop::Ended)??,
        }
        Ok(buffer.freeze_from(begin))
    }

    async fn read(
        &self,
        used: &Used,
        path: Path,
        offset: u64,
        length: usize,
        permit: &mut Option<Permit>,
    ) -> Result<Data, Stop> {
        // Linux looks for partitions on a new device. Before 5.9, it begins each reconnect like a first connect.
        if offset < PAGE_SIZE as u64 && self.of_io().is_first.load(Relaxed) {
            used.namespace.state().on_new_device();
            if path.lost_in != 0 {
                (self.shared.report_now)();
            }
        }
        let permit = permit
            .insert(used.budget.admit(Slots::new(1, (offset % PAGE_SIZE as u64) as usize + length)).await);
        let mut all = Segments::new();
        for (at, length) in parts(offset, length) {
            match self.submit(used, path, (offset + at as u64, length as u64), BlockOperation::Read).await? {
                BlockReply::Data(segments) if all.is_empty() => all = segments,
                BlockReply::Data(segments) => all.extend(segments),
                reply => panic!("a read is answered with Data, not {reply:?}"),
            }
        }
        permit.hold(&mut all).await;
        self.shared.counters.read_bytes.fetch_add(length as u64, Relaxed);
        Ok(Data::Segments(all))
    }

    /// Frees ranges. They read as zeroes afterwards, as the namespace promises.
    async fn deallocate(&self, used: &Used, path: Path, command: &Command, data: &[u8]) -> Result<(), Stop> {
        let ranges =
            data.get(..RANGE_BYTES * (usize::from(command.0[40]) + 1)).ok_or(Status::INVALID_DATA_LENGTH)?;
        let ranges = ranges.chunks(RANGE_BYTES).map(|range| {
            let offset = number::<8>(range, 8).checked_mul(1 << SECTOR_SHIFT).ok_or(Status::OUT_OF_RANGE);
            check_range(offset.map(|offset| (offset, number::<4>(range, 4) << SECTOR_SHIFT)), None, path)
        });
        // Without this bit, the command only gives hints.
        let is_meant = command.word(11) & 4 != 0;
        for range in
            ranges.collect::<Result<Vec<_>, _>>()?.into_iter().filter(|(_, length)| is_meant && *length > 0)
        {
            self.submit(used, path, range, BlockOperation::WriteZeroes { fua: false, no_hole: false })
                .await?;
        }
        Ok(())
    }

    async fn flush(&self, used: &Used, path: Path) -> Result<(), Stop> {
        // Only the node of an earlier path knew the groups that it has written.
        if !used.namespace.state().is_flushed {
            self.shared
                .volumes
                .flush_volume(used.volume)
                .await
                .map_err(|code| self.failure(used, code, true))?;
            used.namespace.state().is_flushed = true;
        }
        self.submit(used, path, (0, 0), BlockOperation::Flush).await?;
        let lost_in = self.path(used, Use::Nothing).await?.lost_in;
        let is_safe = used.namespace.state().on_flushed(lost_in);
        if is_safe { Ok(()) } else { Err(self.failure(used, Code::WritesUnflushed, true)) }
    }

    async fn submit(
        &self,
        used: &Used,
        mut path: Path,
        (offset, length): (u64, u64),
        operation: BlockOperation,
    ) -> Result<BlockReply, Stop> {
        let writes = !matches!(operation, BlockOperation::Read);
        loop {
            if self.has_ended() {
                return Err(Stop::Ended);
            }
            let client = used.client.with_token(path.token);
            let request =
                BlockRequest { volume: used.volume, offset, length, operation: operation.clone(), client };
            match self.shared.volumes.submit(request).await {
                Err(Code::Fenced) => monoio::time::sleep(MAP_CHECKED).await,
                result => return result.map_err(|code| self.failure(used, code, writes)),
            }
            path = self.path(used, if writes { Use::Write } else { Use::Read }).await?;
            if writes && path.is_read_only {
                return Err(Status::WRITE_PROTECTED.into());
            }
        }
    }

    fn failure(&self, used: &Used, code: Code, writes: bool) -> Stop {
        if code == Code::ClientGone
            || code == Code::Timeout
            || code.retry() != Retry::Never && !code.is_loss() && code != Code::StorageFull
        {
            self.end_controller(End::Stalled);
            return Stop::Ended;
        }
        used.namespace.state().is_failing |= code == Code::WritesUnflushed;
        // A full pool fails thousands of writes a second.
        if !used.has_logged.replace(true) {
            let volume =
                self.shared.volumes.map().volumes.get(&used.volume).map(|volume| volume.name.clone());
            tracing::warn!(volume, host = self.of_io().host_name, %code, "first failed command of an NVMe queue");
        }
        Stop::Failed(match code {
            Code::StorageFull | Code::TenantFull => Status::CAPACITY_EXCEEDED,
            Code::OutOfRange => Status::OUT_OF_RANGE,
            Code::VolumeNotFound => Status::INVALID_NAMESPACE,
            _ if writes => Status::WRITE_FAULT,
            _ => Status::UNRECOVERED_READ,
        })
    }
}

/// `bytes`: the data that the command moves, if it moves any.
fn check_range(
    range: Result<(u64, u64), Status>,
    bytes: Option<usize>,
    path: Path,
) -> Result<(u64, u64), Status> {
    match range? {
        (_, length) if bytes.is_some_and(|bytes| bytes as u64 != length) => Err(Status::INVALID_DATA_LENGTH),
        (offset, length) if offset.checked_add(length).is_none_or(|end| end > path.size_bytes) => {
            Err(Status::OUT_OF_RANGE)
        }
        range => Ok(range),
    }
}
