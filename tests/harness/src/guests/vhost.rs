//! A guest with a vhost-user-blk disk: the harness plays QEMU and the driver in the guest.
//!
//! The guest's memory is a file in `/dev/shm`. Each queue has its own part of it: the ring, then one place for the
//! header, status and data of each request.
//!
//! Source: vhost-user protocol, and Virtual I/O Device (VIRTIO) 1.2, "Split Virtqueues" and "Block Device".

use std::fs::File;
use std::io::Read;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use vhost::vhost_user::message::{VhostUserConfigFlags, VhostUserInflight, VhostUserVirtioFeatures};
use vhost::vhost_user::{Frontend, VhostUserFrontend, VhostUserProtocolFeatures};
use vhost::{VhostBackend, VhostUserMemoryRegionInfo, VringConfigData};
use vm_memory::{Bytes, FileOffset, GuestAddress, GuestMemoryBackend, GuestMemoryMmap, GuestMemoryRegion};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

pub use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_T_DISCARD, VIRTIO_BLK_T_FLUSH, VIRTIO_BLK_T_GET_ID, VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT,
    VIRTIO_BLK_T_WRITE_ZEROES,
};

/// Requests that one queue can have in flight.
pub const DEPTH: usize = 32;
/// Longest data of a request that is in flight with others.
pub const DATA_BYTES_MAX: usize = 256 * 1024;

const DESCRIPTORS: u16 = 128;
/// The file is sparse. Its end has room for one very long request.
const QUEUE_BYTES: u64 = 64 << 20;
const AVAILABLE: u64 = 0x1000;
const USED: u64 = 0x2000;
const HEADERS: u64 = 0x10000;
const DATA: u64 = 0x10_0000;
const STATUS_AT: u64 = 32;
const WRITABLE: u16 = 2;
const NEXT: u16 = 1;
/// The device does not want to be notified of new requests.
const NO_NOTIFY: u16 = 1;
const NO_STATUS: u8 = 0xff;
const ANSWER_WAIT: Duration = Duration::from_secs(40);

/// One ring of the guest, and the eventfds of both directions.
struct Queue {
    base: u64,
    available: u16,
    seen: u16,
    free: Vec<usize>,
    kick: EventFd,
    call: EventFd,
    /// The index that the device returned when the queue was stopped.
    stopped_at: Option<u16>,
}

pub struct Guest {
    path: PathBuf,
    memory: GuestMemoryMmap,
    pub memory_file: File,
    frontend: Frontend,
    /// The connection of `frontend`.
    socket: UnixStream,
    inflight: (VhostUserInflight, File),
    /// The front end's end of the backend channel.
    channel: UnixStream,
    queues: Vec<Queue>,
}

impl Guest {
    /// Connects a new guest to the socket of a volume, and starts its queues.
    pub fn connect(path: &Path, queue_count: usize) -> Result<Self> {
        let memory_file = tempfile::tempfile_in("/dev/shm")?;
        let bytes = queue_count as u64 * QUEUE_BYTES;
        memory_file.set_len(bytes)?;
        let place = FileOffset::new(memory_file.try_clone()?, 0);
        let memory =
            GuestMemoryMmap::from_ranges_with_files([(GuestAddress(0), bytes as usize, Some(place))])?;
        let queue = |index: usize| -> Result<Queue> {
            Ok(Queue {
                base: index as u64 * QUEUE_BYTES,
                available: 0,
                seen: 0,
                free: (0..DEPTH).collect(),
                kick: EventFd::new(EFD_NONBLOCK)?,
                call: EventFd::new(EFD_NONBLOCK)?,
                stopped_at: None,
            })
        };
        let queues = (0..queue_count).map(queue).collect::<Result<Vec<_>>>()?;
        let (frontend, socket, channel) = negotiate(path, queue_count)?;
        let wanted = VhostUserInflight::new(0, 0, queue_count as u16, DESCRIPTORS);
        let inflight = frontend.clone().get_inflight_fd(&wanted)?;
        let mut guest =
            Self { path: path.to_owned(), memory, memory_file, frontend, socket, inflight, channel, queues };
        guest.size_bytes()?;
        guest.start()?;
        Ok(guest)
    }

    /// Closes the connection and connects again, as QEMU does after a restart of the data process. The guest notices nothing.
    pub fn reconnect(&mut self) -> Result<()> {
        self.connect_again()?;
        self.start()
    }

    /// Continues in another QEMU, which has the guest's memory but not the list of requests in flight.
    pub fn migrate(&mut self) -> Result<()> {
        self.connect_again()?;
        let wanted = VhostUserInflight::new(0, 0, self.queues.len() as u16, DESCRIPTORS);
        self.inflight = self.frontend.get_inflight_fd(&wanted)?;
        self.size_bytes()?;
        self.start()
    }

    /// Starts the disk again with a driver that cannot flush.
    pub fn refuse_flush(&mut self) -> Result<()> {
        (0..self.queues.len()).try_for_each(|queue| self.stop(queue).map(drop))?;
        let flush = 1 << virtio_bindings::virtio_blk::VIRTIO_BLK_F_FLUSH;
        accept_features(&self.frontend, self.frontend.get_features()? & !flush)?;
        self.start()
    }

    fn connect_again(&mut self) -> Result<()> {
        let deadline = Instant::now() + ANSWER_WAIT;
        // The data process may have closed it already.
        let _ = self.socket.shutdown(std::net::Shutdown::Both);
        (self.frontend, self.socket, self.channel) = loop {
            match negotiate(&self.path, self.queues.len()) {
                Ok(connected) => break connected,
                Err(error) if Instant::now() > deadline => return Err(error.context("no new connection")),
                Err(_) => std::thread::sleep(Duration::from_millis(50)),
            }
        };
        Ok(())
    }

    /// Connects again without a negotiation, as QEMU 7.2 does if the guest was paused.
    pub fn reconnect_silently(&mut self) -> Result<()> {
        let features = self.frontend.get_features()?;
        self.socket.shutdown(std::net::Shutdown::Both)?;
        self.socket = UnixStream::connect(&self.path)?;
        // SAFETY: both descriptors are open. The front end still owns the second one afterwards.
        let replaced =
            unsafe { libc::dup3(self.socket.as_raw_fd(), self.frontend.as_raw_fd(), libc::O_CLOEXEC) };
        ensure!(replaced >= 0, std::io::Error::last_os_error());
        accept_features(&self.frontend, features)?;
        self.start()
    }

    /// Starts the queues, as QEMU does when the guest continues.
    pub fn start(&mut self) -> Result<()> {
        let mut frontend = self.frontend.clone();
        let (inflight, file) = &self.inflight;
        frontend.set_inflight_fd(inflight, file.as_raw_fd())?;
        let region = self.memory.iter().next().context("the guest has memory")?;
        frontend.set_mem_table(&[VhostUserMemoryRegionInfo::from_guest_region(region)?])?;
        let user = region.as_ptr() as u64 - region.start_addr().0;
        for (index, queue) in self.queues.iter().enumerate() {
            let ring = VringConfigData {
                queue_max_size: DESCRIPTORS,
                queue_size: DESCRIPTORS,
                flags: 0,
                desc_table_addr: user + queue.base,
                avail_ring_addr: user + queue.base + AVAILABLE,
                used_ring_addr: user + queue.base + USED,
                log_addr: None,
            };
            frontend.set_vring_num(index, DESCRIPTORS)?;
            // After a lost connection, QEMU knows only the index of the used ring.
            frontend.set_vring_base(index, queue.stopped_at.unwrap_or(self.used_index(index)?))?;
            frontend.set_vring_addr(index, &ring)?;
            frontend.set_vring_kick(index, &queue.kick)?;
            frontend.set_vring_call(index, &queue.call)?;
            frontend.set_vring_enable(index, true)?;
        }
        self.queues.iter_mut().for_each(|queue| queue.stopped_at = None);
        // The reply shows that the device has handled the messages before.
        frontend.get_features()?;
        Ok(())
    }

    /// Stops a queue as a guest does that shuts down. Returns the index of its next request.
    pub fn stop(&mut self, queue: usize) -> Result<u32> {
        let next = self.frontend.get_vring_base(queue)?;
        self.queues[queue].stopped_at = Some(next.try_into()?);
        Ok(next)
    }

    /// The size of the disk as the guest reads it.
    pub fn size_bytes(&mut self) -> Result<u64> {
        let (_, space) = self.frontend.get_config(0, 8, VhostUserConfigFlags::empty(), &[0; 8])?;
        Ok(u64::from_le_bytes(space[..8].try_into()?) * 512)
    }

    /// Waits until the device reports a change of its configuration.
    pub fn wait_config_change(&mut self, deadline: Duration) -> Result<()> {
        self.channel.set_read_timeout(Some(deadline))?;
        let mut header = [0; 12];
        self.channel.read_exact(&mut header).context("no report of a changed configuration")?;
        ensure!(header[0] == 2, "an unexpected message: {header:?}");
        Ok(())
    }

    fn load(&self, address: u64) -> Result<u16> {
        Ok(self.memory.load(GuestAddress(address), Ordering::Acquire)?)
    }

    /// The number of answers that the device has put into a queue.
    pub fn used_index(&self, queue: usize) -> Result<u16> {
        self.load(self.queues[queue].base + USED + 2)
    }

    /// Writes a descriptor, however wrong it is.
    pub fn describe(&self, queue: usize, index: u16, place: (u64, u32), flags: u16, next: u16) -> Result<()> {
        let at = GuestAddress(self.queues[queue].base + u64::from(index) * 16);
        self.memory.write_obj(place.0, at)?;
        self.memory.write_obj(place.1, GuestAddress(at.0 + 8))?;
        self.memory.write_obj([flags, next], GuestAddress(at.0 + 12))?;
        Ok(())
    }

    /// Makes the chain that begins with a descriptor available, and the ring's index `step` higher.
    pub fn offer(&mut self, queue: usize, head: u16, step: u16) -> Result<()> {
        let Queue { base, available, .. } = &mut self.queues[queue];
        let entry = *base + AVAILABLE + 4 + 2 * u64::from(*available % DESCRIPTORS);
        self.memory.write_obj(head, GuestAddress(entry))?;
        *available = available.wrapping_add(step);
        self.memory.store(*available, GuestAddress(*base + AVAILABLE + 2), Ordering::Release)?;
        fence(Ordering::SeqCst);
        if self.load(self.queues[queue].base + USED)? & NO_NOTIFY == 0 {
            self.queues[queue].kick.write(1)?;
        }
        Ok(())
    }

    /// Returns the eventfd that notifies the device of new requests.
    pub fn kick(&self, queue: usize) -> Result<EventFd> {
        Ok(self.queues[queue].kick.try_clone()?)
    }

    /// Starts a request. `data` is written, or gives the length of a read. Returns its slot.
    pub fn submit(&mut self, queue: usize, kind: u32, sector: u64, data: Data) -> Result<usize> {
        let slot = self.queues[queue].free.pop().context("the queue is full")?;
        let base = self.queues[queue].base;
        let (header, place) =
            (base + HEADERS + slot as u64 * 64, base + DATA + (slot * DATA_BYTES_MAX) as u64);
        self.memory.write_obj([kind, 0], GuestAddress(header))?;
        self.memory.write_obj(sector, GuestAddress(header + 8))?;
        self.memory.write_obj(NO_STATUS, GuestAddress(header + STATUS_AT))?;
        let (bytes, flags) = match data {
            Data::Write(bytes) => {
                self.memory.write_slice(bytes, GuestAddress(place))?;
                (bytes.len(), 0)
            }
            Data::Read(bytes) => (bytes, WRITABLE),
        };
        let head = slot as u16 * 3;
        self.describe(queue, head, (header, 16), NEXT, head + if bytes == 0 { 2 } else { 1 })?;
        self.describe(queue, head + 1, (place, bytes as u32), flags | NEXT, head + 2)?;
        self.describe(queue, head + 2, (header + STATUS_AT, 1), WRITABLE, 0)?;
        self.offer(queue, head, 1)?;
        Ok(slot)
    }

    /// Whether the device has signalled a queue since the last look.
    pub fn take_signal(&self, queue: usize) -> bool {
        self.queues[queue].call.read().is_ok()
    }

    /// Waits for the next answer of a queue. Returns the request's slot and status.
    pub fn next_answer(&mut self, queue: usize) -> Result<(usize, u8)> {
        let deadline = Instant::now() + ANSWER_WAIT;
        while self.used_index(queue)? == self.queues[queue].seen {
            let mut poll =
                libc::pollfd { fd: self.queues[queue].call.as_raw_fd(), events: libc::POLLIN, revents: 0 };
            // SAFETY: this passes one valid pollfd.
            unsafe { libc::poll(&raw mut poll, 1, 100) };
            // The eventfd is non-blocking, and may have no signal yet.
            let _ = self.queues[queue].call.read();
            ensure!(Instant::now() < deadline, "a request of the guest was not answered in {ANSWER_WAIT:?}");
        }
        let Queue { base, seen, .. } = &mut self.queues[queue];
        let head: u32 =
            self.memory.read_obj(GuestAddress(*base + USED + 4 + 8 * u64::from(*seen % DESCRIPTORS)))?;
        *seen = seen.wrapping_add(1);
        let slot = head as usize / 3;
        let status = self.memory.read_obj(GuestAddress(*base + HEADERS + slot as u64 * 64 + STATUS_AT))?;
        self.queues[queue].free.push(slot);
        Ok((slot, status))
    }

    /// Carries out one request alone. Returns its status and the data that was read.
    pub fn request(&mut self, kind: u32, sector: u64, data: Data) -> Result<(u8, Vec<u8>)> {
        let mut read = vec![0; if let Data::Read(bytes) = data { bytes } else { 0 }];
        let slot = self.submit(0, kind, sector, data)?;
        let (answered, status) = self.next_answer(0)?;
        ensure!(answered == slot, "request {answered} was answered, not {slot}");
        let place = self.queues[0].base + DATA + (slot * DATA_BYTES_MAX) as u64;
        self.memory.read_slice(&mut read, GuestAddress(place))?;
        Ok((status, read))
    }

    pub fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<()> {
        self.succeed(VIRTIO_BLK_T_OUT, offset / 512, Data::Write(bytes)).map(drop)
    }

    pub fn read(&mut self, offset: u64, bytes: usize) -> Result<Vec<u8>> {
        self.succeed(VIRTIO_BLK_T_IN, offset / 512, Data::Read(bytes))
    }

    pub fn flush(&mut self) -> Result<()> {
        self.succeed(VIRTIO_BLK_T_FLUSH, 0, Data::Read(0)).map(drop)
    }

    /// Sends a discard or write-zeroes of one range.
    pub fn zero(&mut self, kind: u32, offset: u64, bytes: u64, flags: u32) -> Result<()> {
        let mut range = (offset / 512).to_le_bytes().to_vec();
        range.extend(((bytes / 512) as u32).to_le_bytes());
        range.extend(flags.to_le_bytes());
        self.succeed(kind, 0, Data::Write(&range)).map(drop)
    }

    fn succeed(&mut self, kind: u32, sector: u64, data: Data) -> Result<Vec<u8>> {
        match self.request(kind, sector, data)? {
            (0, read) => Ok(read),
            (status, _) => bail!("request {kind} at sector {sector} failed with status {status}"),
        }
    }
}

/// The data of a request.
#[derive(Clone, Copy, Debug)]
pub enum Data<'a> {
    Write(&'a [u8]),
    /// Room for this many bytes.
    Read(usize),
}

/// Connects to a socket and agrees on all features but `EVENT_IDX`.
fn negotiate(path: &Path, queue_count: usize) -> Result<(Frontend, UnixStream, UnixStream)> {
    let socket = UnixStream::connect(path)?;
    let mut frontend = Frontend::from_stream(socket.try_clone()?, queue_count as u64);
    frontend.set_owner()?;
    let features = frontend.get_features()?;
    ensure!(features & VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits() != 0, "no protocol features");
    let offered = frontend.get_protocol_features()?;
    let wanted = VhostUserProtocolFeatures::MQ
        | VhostUserProtocolFeatures::CONFIG
        | VhostUserProtocolFeatures::BACKEND_REQ
        | VhostUserProtocolFeatures::INFLIGHT_SHMFD;
    ensure!(offered.contains(wanted), "the device offers only {offered:?}");
    frontend.set_protocol_features(wanted)?;
    ensure!(frontend.get_queue_num()? >= queue_count as u64, "the device has too few queues");
    let (own, other) = UnixStream::pair()?;
    frontend.set_backend_request_fd(&other)?;
    accept_features(&frontend, features)?;
    Ok((frontend, socket, own))
}

fn accept_features(frontend: &Frontend, features: u64) -> Result<()> {
    let left_out =
        1 << virtio_bindings::virtio_ring::VIRTIO_RING_F_EVENT_IDX | VhostUserVirtioFeatures::LOG_ALL.bits();
    frontend.set_features(features & !left_out)?;
    Ok(())
}
