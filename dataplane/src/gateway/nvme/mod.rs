//! The NVMe gateway: a target for NVMe over TCP, with one [`Gateway`] per shard.
//!
//! A host has a *controller* on each of several nodes. A controller has an admin queue and some I/O queues.
//! Each queue is one connection, on any shard.
//! - `wire` decodes and encodes the protocol, `pages` the data of admin commands, and `auth` the authentication.
//! - `queue` reads one connection. `fabrics` connects it to its controller, and `admin` and `io` carry out its commands.
//! - `controller` is the state that the queues of a controller share. `target` lists the controllers of the process.
//!
//! The cluster decides which controller of a host is active (`xsan_control_core::state::nvme`).
//!
//! Invariants
//! - Only the active controller carries out I/O, with a fencing token of its own for each volume.
//! - A controller that has ended never serves again.
//! - While storage is away, the controller ends instead of failing a command. The host then repeats it on another path.
//! - Invalid input from a host affects only its own controller.
//!
//! Source: NVM Express Base Specification 2.0, NVM Command Set Specification 1.0, and TCP Transport Specification 1.0.

mod admin;
pub mod auth;
mod controller;
mod fabrics;
mod io;
mod pages;
mod queue;
mod reservations;
mod target;
pub mod wire;

use std::cell::RefCell;
use std::os::fd::AsRawFd;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use monoio::net::TcpListener;
use xsan_formats::proto::{DataStatus, NvmeTable};

use self::queue::Queue;
pub use self::target::Target;
use super::Counters;
use super::accept::{self, Client, Listening, Spread};
use super::budget::{Budget, Share};
use super::nbd::Options;
use crate::disk::os;
use crate::disk::runtime::spawn;
use crate::volume::VolumeClient;

/// The listening sockets of a process.
pub struct Ports {
    pub listeners: Vec<TcpListener>,
    /// 0: it is closed.
    pub port: u16,
    pub discovery_port: u16,
    /// Why a port that should be open is closed.
    pub problem: String,
}

/// The NVMe server of one shard.
#[derive(Clone)]
pub struct Gateway(Rc<Shared>);

/// The state that all queues of a shard share.
struct Shared {
    volumes: VolumeClient,
    /// The bounds of NBD hold here too.
    options: Options,
    counters: Arc<Counters>,
    share: Rc<Share>,
    target: Arc<Target>,
    table: RefCell<Arc<NvmeTable>>,
    queues: RefCell<Vec<Weak<Queue>>>,
    listening: Listening,
    /// Lets all shards review their queues, and the process report its status.
    report_now: Box<dyn Fn()>,
}

impl Shared {
    fn new_budget(&self) -> Rc<Budget> {
        Budget::new(
            self.options.bytes_in_flight_max,
            self.options.operations_in_flight_max,
            self.share.clone(),
        )
    }

    fn table(&self) -> Arc<NvmeTable> {
        self.table.borrow().clone()
    }
}

impl Gateway {
    pub fn new(
        volumes: VolumeClient,
        options: Options,
        counters: Arc<Counters>,
        share: Rc<Share>,
        target: Arc<Target>,
        report_now: impl Fn() + 'static,
    ) -> Self {
        let (table, queues, listening) = Default::default();
        let report_now = Box::new(report_now);
        Self(Rc::new(Shared {
            volumes,
            options,
            counters,
            share,
            target,
            table,
            queues,
            listening,
            report_now,
        }))
    }

    /// Accepts connections for all shards, until this gateway stops.
    pub fn listen(&self, ports: Ports, spread: &Spread) {
        self.0.target.set_ports(ports.port, ports.discovery_port, ports.problem);
        for listener in ports.listeners {
            spawn(accept::accept_tcp(listener, spread.clone(), self.0.listening.clone()));
        }
    }

    /// Serves a connection that any shard has accepted, in a task of its own.
    pub fn serve_client(&self, client: Client) {
        let (Client { socket, peer, place }, shared) = (client, self.0.clone());
        let peer = peer.expect("NVMe has only TCP");
        spawn(async move {
            let (counters, max) = (&shared.counters, shared.options.connections_max);
            let Ok(connection) = counters.enter(socket.as_raw_fd(), Some(max)) else { return };
            if let Err(reason) = queue::serve(&shared, socket, peer).await {
                counters.broken_connections.fetch_add(1, Ordering::Relaxed);
                xsan_common::warn_limited!(%peer, %reason, "NVMe connection closed");
            }
            drop((connection, place));
        });
    }

    pub fn on_table(&self, table: Arc<NvmeTable>) {
        self.0.table.replace(table);
        (self.0.report_now)();
    }

    /// Lets each queue follow the map, the hosts and the time. The shard calls this before each status.
    pub fn review(&self) {
        self.0.queues.borrow_mut().retain(|queue| queue.strong_count() > 0);
        let queues = Vec::from_iter(self.0.queues.borrow().iter().filter_map(Weak::upgrade));
        queues.iter().for_each(|queue| queue.review(os::boottime_ns()));
    }

    /// Adds the state of the whole process to a status.
    pub fn report(&self, status: &mut DataStatus) {
        let Shared { target, volumes, .. } = &*self.0;
        target.report(&self.0.table(), &volumes.map(), volumes.has_lease(), status);
    }

    /// Stops accepting connections, and ends all controllers. Their hosts go on with other nodes.
    pub fn stop(&self) {
        self.0.listening.stop();
        self.review();
    }
}
