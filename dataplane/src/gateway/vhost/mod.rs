//! The vhost-user-blk gateway: serves volumes to QEMU through shared memory, one [`Gateway`] per shard.
//!
//! Each volume has a Unix socket of its own in `DATA_DIR/vhost/` (see `SocketName`). These files are the only state:
//! a restarted process serves all sockets that it finds, and QEMU connects again.
//! A socket belongs to one shard, and volumes take turns by their ids. `places` chooses the shards of its queues.
//!
//! - `frontend` answers the control messages of one connection, on a thread of its own. `handshake` precedes them.
//! - `device` and `queue` take the requests from the guest's rings on one shard, and `job` carries them out.
//!   `connection` has what the devices of one front end share.
//! - `request` decodes requests, and `config` describes the disk to the guest.
//! - `inflight` lets the next process repeat requests that this one did not answer.
//!   `unanswered` lets the destination of a migration repeat them.
//! - `memory`, `fault`, `dirty` and `notify` handle memory and eventfds that the front end shares.
//!
//! The gateway hands every request to `volume` and knows nothing below it, like the NBD gateway.
//! Requests hold buffers only while they are in progress. So a slow guest cannot keep buffers from others.
//!
//! Invariants
//! - A guest and its front end may send anything. Invalid input affects only their own disk.
//! - The shard never blocks on a file that a front end has passed.
//!
//! Source: <https://qemu-project.gitlab.io/qemu/interop/vhost-user.html>

mod channel;
mod config;
mod connection;
mod device;
mod dirty;
mod fault;
mod frontend;
mod handshake;
mod inflight;
mod job;
mod memory;
mod notify;
mod places;
mod queue;
mod remote;
mod request;
mod socket;
mod stop;
mod unanswered;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use monoio::net::UnixListener;
use xsan_formats::error::Code;
use xsan_formats::guests::{ClusterTag, SocketName};
use xsan_formats::ids::VolumeId;

use crate::disk::driver::for_runtime;
use crate::disk::os;
use crate::disk::runtime::spawn;
use crate::gateway::Counters;
use crate::gateway::budget::{Budget, Share};
use crate::volume::request::{Refusal, Volumes};
use connection::{Connection, Openers};
use device::Device;
use remote::Remote;
pub use remote::Shards;
use stop::Stop;

/// Wait before the next `accept` after a failed one, most likely for lack of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// Most connections of one socket. A guest has one, and one more while it moves between two QEMUs of this host.
const CONNECTIONS_PER_SOCKET_MAX: usize = 4;
/// A process that is refused again within this time causes no further line in the log.
const REFUSAL_REMEMBERED: Duration = Duration::from_secs(60);

/// Limits of the gateway. Each field means the same as in the options of the NBD gateway.
#[derive(Clone, Debug)]
pub struct Options {
    /// The directory of the sockets.
    pub directory: PathBuf,
    pub cluster: ClusterTag,
    pub bytes_in_flight_max: usize,
    pub operations_in_flight_max: usize,
}

/// The vhost-user-blk server of one shard.
pub struct Gateway<V: Volumes>(Rc<Inner<V>>);

/// The flag that closes the sockets of a volume, and their paths.
type Served = (Rc<Stop>, Vec<PathBuf>);

struct Inner<V: Volumes> {
    volumes: V,
    options: Options,
    counters: Arc<Counters>,
    share: Rc<Share>,
    shards: Shards<V>,
    shard: usize,
    sockets: RefCell<BTreeMap<VolumeId, Served>>,
    /// Sockets of an earlier process whose volumes are not in a map yet.
    found: RefCell<Vec<SocketName>>,
    devices: RefCell<Vec<Rc<Device<V>>>>,
    /// The last refusal of each process at each socket.
    refused: RefCell<BTreeMap<(VolumeId, u32), Instant>>,
}

impl<V: Volumes> Clone for Gateway<V> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<V: Volumes> Gateway<V> {
    /// - `counters` and `share`: shared with the other gateways.
    /// - `shard`: the index of this gateway among the `shards`.
    pub fn new(
        volumes: V,
        options: Options,
        counters: Arc<Counters>,
        share: Rc<Share>,
        (shards, shard): (Shards<V>, usize),
    ) -> Self {
        let mut found = socket::find(&options.directory);
        found.retain(|name| {
            name.cluster.is_none_or(|tag| tag == options.cluster)
                && shards.places.of_socket(name.volume) == shard
        });
        let gateway = Self(Rc::new(Inner {
            volumes,
            options,
            counters,
            share,
            shards: shards.clone(),
            shard,
            sockets: RefCell::default(),
            found: RefCell::new(found),
            devices: RefCell::default(),
            refused: RefCell::default(),
        }));
        spawn(shards.serve(shard, gateway.clone()));
        gateway
    }

    /// Whether this shard serves the socket on which virtual machines reach a volume.
    pub fn has_socket(&self, volume: VolumeId) -> bool {
        self.0.shards.places.of_socket(volume) == self.0.shard
    }

    fn path(&self, volume: VolumeId, names_cluster: bool) -> PathBuf {
        let Options { directory, cluster, .. } = &self.0.options;
        directory.join(SocketName { volume, cluster: names_cluster.then_some(*cluster) }.to_string())
    }

    /// Serves the volume's socket under one of its two names, and returns that path.
    ///
    /// # Errors
    /// 304 `VolumeNotFound`, 330 `VhostSocketFailed`.
    pub fn open(&self, volume: VolumeId, names_cluster: bool) -> Result<String, Code> {
        let path = self.path(volume, names_cluster);
        let failed = |error: io::Error| {
            tracing::warn!(path = %path.display(), %error, "a socket for virtual machines cannot be opened");
            Code::VhostSocketFailed
        };
        let mut sockets = self.0.sockets.borrow_mut();
        match sockets.get_mut(&volume) {
            Some((_, paths)) if paths.contains(&path) => {}
            Some((_, paths)) => {
                socket::link(&paths[0], &path).map_err(failed)?;
                paths.push(path.clone());
            }
            None => {
                self.0.volumes.present(volume).ok_or(Code::VolumeNotFound)?;
                let bound = socket::bind(&path).and_then(for_runtime).and_then(UnixListener::from_std);
                let (listener, closed) = (bound.map_err(failed)?, Rc::new(Stop::default()));
                sockets.insert(volume, (Rc::clone(&closed), vec![path.clone()]));
                spawn(self.clone().accept(volume, listener, closed));
            }
        }
        Ok(path.display().to_string())
    }

    /// Removes the volume's socket under both names, and returns one of its paths.
    ///
    /// # Errors
    /// 331 `VhostSocketInUse`: a virtual machine is connected.
    pub fn close(&self, volume: VolumeId, names_cluster: bool) -> Result<String, Code> {
        if self.devices().any(|device| device.volume == volume && !device.end_if_closed()) {
            return Err(Code::VhostSocketInUse);
        }
        self.remove(volume);
        Ok(self.path(volume, names_cluster).display().to_string())
    }

    fn remove(&self, volume: VolumeId) {
        if let Some((closed, _)) = self.0.sockets.borrow_mut().remove(&volume) {
            closed.set();
        }
        self.0.found.borrow_mut().retain(|found| found.volume != volume);
        for names_cluster in [false, true] {
            socket::remove(&self.path(volume, names_cluster));
        }
    }

    /// Opens sockets of an earlier process, and reacts to volumes that were resized, deleted or taken over.
    ///
    /// - `has_lease`: the map has every volume that existed when this process started.
    pub fn on_map(&self, has_lease: bool) {
        let exists = |volume: &VolumeId| self.0.volumes.present(*volume).is_some();
        let (known, unknown) = self.0.found.take().into_iter().partition(|name| exists(&name.volume));
        let known: Vec<SocketName> = known;
        for name in known {
            // The error is logged. The socket can be opened again by a command.
            let _ = self.open(name.volume, name.cluster.is_some());
        }
        self.0.found.replace(unknown);
        let served: Vec<VolumeId> = self.0.sockets.borrow().keys().copied().collect();
        let found = if has_lease { self.0.found.borrow().clone() } else { Vec::new() };
        served
            .into_iter()
            .filter(|volume| !exists(volume))
            .chain(found.iter().map(|name| name.volume))
            .for_each(|volume| self.remove(volume));
        self.devices().for_each(|device| device.on_map());
        self.devices()
            .filter(|device| self.has_socket(device.volume))
            .for_each(|device| device.announce_size());
    }

    /// Ends the connections once their queues have stopped. `Counters::stop` refuses new ones.
    pub fn stop(&self) {
        self.devices().for_each(|device| drop(spawn(device.finish())));
    }

    /// Ends the devices of `volume` whose front ends have closed their connections.
    /// Returns once none of their operations is in flight.
    pub async fn sweep(&self, volume: VolumeId) {
        for device in self.devices().filter(|device| device.volume == volume) {
            if device.end_if_closed() {
                device.budget.idle().await;
            }
        }
    }

    /// The volumes whose sockets have a connection.
    pub fn connected(&self) -> BTreeSet<VolumeId> {
        let connected = self.devices().filter(|device| !device.has_ended()).map(|device| device.volume);
        connected.filter(|volume| self.has_socket(*volume)).collect()
    }

    fn devices(&self) -> impl Iterator<Item = Rc<Device<V>>> + use<V> {
        self.0.devices.borrow().clone().into_iter()
    }

    /// This shard's device of a connection. It exists from the first call until `forget`.
    fn device_of(&self, connection: &Arc<Connection>) -> Rc<Device<V>> {
        let Inner { volumes, options, counters, share, devices, .. } = &*self.0;
        let mut devices = devices.borrow_mut();
        if let Some(device) = devices.iter().find(|device| Arc::ptr_eq(&device.connection, connection)) {
            return Rc::clone(device);
        }
        let budget =
            Budget::new(options.bytes_in_flight_max, options.operations_in_flight_max, Rc::clone(share));
        let device = Device::new(volumes.clone(), Arc::clone(connection), Arc::clone(counters), budget);
        devices.push(Rc::clone(&device));
        device
    }

    fn forget(&self, device: &Rc<Device<V>>) {
        self.0.devices.borrow_mut().retain(|other| !Rc::ptr_eq(other, device));
    }

    async fn accept(self, volume: VolumeId, listener: UnixListener, closed: Rc<Stop>) {
        let openers = Openers::default();
        while let Some(accepted) = closed.unless_set(listener.accept()).await {
            let served = accepted.and_then(|(stream, _)| {
                let socket = UnixStream::from(os::release(stream));
                // A thread reads it.
                socket.set_nonblocking(false)?;
                self.serve(volume, socket, &openers)
            });
            if let Err(error) = served {
                xsan_common::warn_limited!(%volume, %error, "a virtual machine was not connected");
                monoio::time::sleep(ACCEPT_RETRY).await;
            }
        }
    }

    /// Creates the device of a new connection, and serves it if the control plane admits its process.
    fn serve(&self, volume: VolumeId, socket: UnixStream, openers: &Openers) -> io::Result<()> {
        let counters = &self.0.counters;
        // A front end that connects again has closed its old connection, whose device must not touch the ring now.
        let of_volume = self.devices().filter(|device| device.volume == volume);
        let of_volume = of_volume.filter(|device| !device.end_if_closed()).count();
        if of_volume >= CONNECTIONS_PER_SOCKET_MAX {
            counters.refused_connections.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        }
        let Ok(counted) = counters.enter(socket.as_raw_fd(), None) else { return Ok(()) };
        let connection = Connection::new(volume, socket.try_clone()?, openers.clone(), counted);
        let (gateway, device) = (self.clone(), self.device_of(&Arc::new(connection)));
        spawn(async move {
            if !gateway.admit(&device, socket).await {
                gateway.forget(&device);
            }
        });
        Ok(())
    }

    /// Starts the thread of a front end if it is admitted. Returns whether it did.
    async fn admit(&self, device: &Device<V>, socket: UnixStream) -> bool {
        match device.admission().await {
            Some(Ok(())) => {}
            Some(Err(refusal)) => {
                self.log_refusal(&device.connection, &refusal);
                return false;
            }
            None => return false,
        }
        let (volume, remote) =
            (device.volume, Remote::new(self.0.shards.clone(), Arc::clone(&device.connection)));
        let thread = std::thread::Builder::new().name(format!("vhost-{volume}"));
        let started = thread.spawn(move || frontend::serve(remote, socket));
        if let Err(error) = &started {
            xsan_common::warn_limited!(%volume, %error, "a virtual machine was not connected");
        }
        started.is_ok()
    }

    /// Logs only the first refusal of a process that keeps connecting.
    fn log_refusal(&self, connection: &Connection, refusal: &Refusal) {
        let mut refused = self.0.refused.borrow_mut();
        refused.retain(|_, last| last.elapsed() < REFUSAL_REMEMBERED);
        if refused.insert((connection.volume, connection.pid), Instant::now()).is_none() {
            xsan_common::warn_limited!(volume = %connection.volume, pid = connection.pid, code = %refusal.code, reason = refusal.reason(), "a virtual machine is refused");
        }
    }
}
