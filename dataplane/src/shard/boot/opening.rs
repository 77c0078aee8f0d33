//! Opens the stores of a shard on a thread of their own, and hands them to the running shard.
//!
//! The thread inherits the shard's core, so the index is in memory of the same NUMA node.
//!
//! Invariants
//! - Opening uses no buffer of the shard: its clients may hold all of them.
//! - Replication gets its first map after the stores. Before, it would report work as done that it cannot see.

use std::fmt;
use std::net::SocketAddr;
use std::sync::mpsc;

use xsan_formats::ids::ShardIndex;
use xsan_formats::map;

use super::{BootError, ShardPlan};
use crate::disk::buffers::BufferPool;
use crate::disk::reactor::Reactor;
use crate::disk::ring::DiskRing;
use crate::disk::runtime::spawn;
use crate::gateway::accept::{Client, Spread};
use crate::shard::devices::DeviceSet;
use crate::shard::stores::{self, BrokenStore, OpenStore, Opened, StorePlan};
use crate::shard::tasks::Connections;
use crate::shard::{Event, Message, Shard, sockets};

/// Most operations of one device in flight in the kernel.
const RING_DEPTH: u32 = 256;
/// Buffers for opening: as many as the smallest shard has, because a damaged store destages its whole journal.
const SCRATCH_BYTES: usize = 32 << 20;

/// The stores of a shard, or of all shards, as the control process must know them.
#[derive(Default)]
pub(super) struct Ready {
    pub stores: Vec<map::Store>,
    pub damaged_stores: Vec<map::DamagedStore>,
    /// The error of the first lost device, if any.
    lost_device: Option<BootError>,
}

/// Open stores on their way to their shard.
pub struct Handover {
    opened: Opened,
    /// The shard sends this to the main thread when it uses the stores.
    ready: Ready,
    main: mpsc::Sender<Result<Ready, BootError>>,
}

impl fmt::Debug for Handover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Handover").field(&self.ready.stores).finish()
    }
}

/// Starts a task that binds the shard's port for other nodes, and then starts the thread that opens its stores.
///
/// Only replicas need this port. So the gateways do not wait until the kernel has freed it.
pub(super) fn start(plan: &mut ShardPlan, connections: Connections) {
    let address = SocketAddr::new(plan.config.cluster.bind_ip, plan.config.dataplane.port + plan.shard.0);
    let thread = std::thread::Builder::new().name(format!("open-{}", plan.shard));
    let (open, main) = (opener(plan, connections.memory.pool), plan.ready.clone());
    let begin = async move {
        spawn(connections.serve(sockets::bind(address).await?));
        let scratch = scratch()?;
        thread
            .spawn(move || open(scratch))
            .map_err(|source| BootError::System { what: "starting a thread", source })
    };
    spawn(async move {
        if let Err(error) = begin.await {
            let _ = main.send(Err(error));
        }
    });
}

/// Returns buffers for blocking calls.
pub(super) fn scratch() -> Result<&'static BufferPool, BootError> {
    BufferPool::mapped(SCRATCH_BYTES)
        .map_err(|source| BootError::System { what: "memory for opening the stores", source })
}

/// Returns the work of the thread. Its argument has the buffers for opening.
fn opener(plan: &mut ShardPlan, shard_pool: &'static BufferPool) -> impl FnOnce(&'static BufferPool) + use<> {
    let (plans, failures) = (plan.stores.take().expect("a shard has one opener"), plan.failures.clone());
    let open = move |plans, scratch| {
        let failed_before = failures.failed_before();
        let failed_before = failed_before
            .map_err(|source| BootError::System { what: "reading the records of failures", source })?;
        Ok((stores::open(plans, &failures, scratch)?, failed_before))
    };
    let (shard, inbox, main) = (plan.shard, plan.mesh.inbox(), plan.ready.clone());
    move |scratch| match plans.recv().map(|plans| open(plans, scratch)) {
        // The main thread exits, because a device cannot be used.
        Err(_) => {}
        Ok(Ok((mut opened, failed_before))) => {
            // Otherwise the shard would wait for the allocation of the pages when it registers its buffers.
            shard_pool.populate();
            let ready = Ready {
                stores: opened.for_map(shard, &failed_before),
                damaged_stores: opened.damaged(),
                lost_device: opened.lost_device.take(),
            };
            let handover = Box::new(Handover { opened, ready, main });
            inbox.send(Message::StoresOpen(handover)).expect("the inbox of a starting shard has room");
            scratch.release_free_memory();
        }
        // The main thread may be exiting already because of another shard.
        Ok(Err(error)) => drop(main.send(Err(error))),
    }
}

/// Opens the devices, passes their plans to the shards, and waits until all shards have their stores.
pub(super) fn open_all(
    set: &mut DeviceSet,
    openers: &[mpsc::Sender<Vec<Result<StorePlan, BrokenStore>>>],
    shards: &mpsc::Receiver<Result<Ready, BootError>>,
) -> Result<Ready, BootError> {
    let survey = set.survey(true)?;
    for (index, opener) in openers.iter().enumerate() {
        let own = survey.plans.iter().filter(|(shard, _)| usize::from(shard.0) == index);
        // A shard that has failed reports that below.
        let _ = opener.send(own.map(|(_, plan)| plan.clone()).collect());
    }
    let mut all = Ready { lost_device: survey.lost_device, ..Ready::default() };
    for _ in openers {
        let shard = shards.recv().expect("every shard answers before it ends")?;
        all.stores.extend(shard.stores);
        all.damaged_stores.extend(shard.damaged_stores);
        all.lost_device = all.lost_device.or(shard.lost_device);
    }
    set.record_new(&Vec::from_iter(all.stores.iter().map(|store| store.id)))?;
    // The supervisor restarts the process. A device or a key may have returned by then.
    match all.lost_device.take() {
        Some(error) if all.stores.is_empty() => Err(error),
        _ => Ok(all),
    }
}

impl Shard {
    /// Starts to accept clients, once. Until the process can register, they wait in the kernel's queue.
    pub(in crate::shard) fn maybe_accept_clients(&mut self) {
        let Some(sockets) = self.client_sockets.take() else { return };
        let spread_as = |message: fn(Client) -> Message| {
            let events = self.handle.clone();
            Spread::new(usize::from(self.identity.shard_count), move |shard, client| {
                events.push(Event::SendMessage(ShardIndex(shard as u16), message(client)));
            })
        };
        self.nvme.listen(sockets.nvme, &spread_as(Message::NvmeClient));
        let spread = spread_as(Message::Client);
        spawn(self.gateway.clone().accept_unix(sockets.unix, spread.clone()));
        for tcp in sockets.tcp {
            spawn(self.gateway.clone().accept_tcp(tcp, spread.clone()));
        }
    }

    /// Takes over the stores, and reports that to the main thread.
    pub(in crate::shard) fn on_stores_open(&mut self, handover: Handover) {
        let Handover { opened, ready, main } = handover;
        self.broken_stores = opened.broken;
        let taken = self.take_stores(opened.stores);
        // The main thread may be exiting already because of another shard.
        let _ = main.send(taken.map(|()| ready));
    }

    /// Creates the ring, and adds the stores.
    fn take_stores(&mut self, opened: Vec<OpenStore>) -> Result<(), BootError> {
        let ring = DiskRing::new(Reactor::of_thread(), &[self.buffers], RING_DEPTH)?;
        if let Some(why) = ring.unlocked() {
            tracing::warn!("the buffers of a shard are not locked: {why}");
        }
        let handle = self.handle.clone();
        ring.watch(move || handle.push(Event::Wake))?;
        self.ring = Some(ring);
        opened.into_iter().try_for_each(|open| self.add_store(open))
    }
}
