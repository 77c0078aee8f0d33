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

use xsan_protocol::ids::ShardIndex;
use xsan_protocol::map;

use super::{BootError, ShardPlan};
use crate::disk::buffers::BufferPool;
use crate::disk::device::FileDevice;
use crate::disk::driver::Driver;
use crate::disk::ring::DiskRing;
use crate::shard::stores::{self, OpenStore, Opened, Owner, media_name};
use crate::shard::tasks::{self, Connections};
use crate::shard::{Devices, Event, Message, Shard, sockets};
use crate::stats::Recent;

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
    /// The locked memory of all shards together.
    memory_bytes: u64,
}

impl fmt::Debug for Handover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Handover").field(&self.ready.stores).finish()
    }
}

/// Starts a task that binds the shard's port for other nodes, and then starts the thread that opens its stores.
///
/// Only replicas need this port. So the gateways do not wait until the kernel has freed it.
pub(super) fn start(plan: &ShardPlan, connections: Connections) {
    let address = SocketAddr::new(plan.config.cluster.bind_ip, plan.config.dataplane.port + plan.shard.0);
    let thread = std::thread::Builder::new().name(format!("open-{}", plan.shard));
    let (open, main) = (opener(plan, connections.memory.pool), plan.ready.clone());
    let begin = async move {
        monoio::spawn(connections.serve(sockets::bind(address).await?));
        let scratch = BufferPool::mapped(SCRATCH_BYTES)
            .map_err(|source| BootError::System { what: "memory for opening the stores", source })?;
        thread
            .spawn(move || open(scratch))
            .map_err(|source| BootError::System { what: "starting a thread", source })
    };
    monoio::spawn(async move {
        if let Err(error) = begin.await {
            let _ = main.send(Err(error));
        }
    });
}

/// Returns the work of the thread. Its argument has the buffers for opening.
fn opener(plan: &ShardPlan, shard_pool: &'static BufferPool) -> impl FnOnce(&'static BufferPool) + use<> {
    let owner = Owner { cluster: plan.config.cluster_id_of_stores(), node: plan.config.numeric_id };
    let memory_bytes = plan.config.dataplane.memory_bytes(usize::from(plan.shard_count));
    let (plans, failures, failed_before) =
        (plan.stores.clone(), plan.failures.clone(), plan.failed_before.clone());
    let (shard, inbox, main) = (plan.shard, plan.mesh.inbox(), plan.ready.clone());
    move |scratch| match stores::open(&plans, &owner, &failures, scratch) {
        Ok(mut opened) => {
            // Otherwise the shard would wait for the allocation of the pages when it registers its buffers.
            shard_pool.populate();
            let ready = Ready {
                stores: opened.for_map(shard, &failed_before),
                damaged_stores: opened.damaged(),
                lost_device: opened.lost_device.take(),
            };
            let handover = Box::new(Handover { opened, ready, main, memory_bytes });
            inbox.send(Message::StoresOpen(handover)).expect("the inbox of a starting shard has room");
            scratch.release_free_memory();
        }
        // The main thread may be exiting already because of another shard.
        Err(error) => drop(main.send(Err(error))),
    }
}

/// Waits until all shards have their stores.
pub(super) fn wait(
    shards: &mpsc::Receiver<Result<Ready, BootError>>,
    count: u16,
) -> Result<Ready, BootError> {
    let mut all = Ready::default();
    for _ in 0..count {
        let shard = shards.recv().expect("every shard answers before it ends")?;
        all.stores.extend(shard.stores);
        all.damaged_stores.extend(shard.damaged_stores);
        all.lost_device = all.lost_device.or(shard.lost_device);
    }
    // If all devices are missing, the supervisor restarts the process. A device may have returned by then.
    match all.lost_device.take() {
        Some(error) if all.stores.is_empty() => Err(error),
        _ => Ok(all),
    }
}

impl Shard {
    /// Starts to accept NBD clients, once. Until the process can register, they wait in the kernel's queue.
    pub(in crate::shard) fn maybe_accept_clients(&mut self) {
        let Some(sockets) = self.nbd_sockets.take() else { return };
        let events = self.handle.clone();
        let pass_on = move |shard, client| {
            events.push(Event::SendMessage(ShardIndex(shard as u16), Message::Client(client)));
        };
        monoio::spawn(self.gateway.clone().serve_unix(sockets.unix));
        monoio::spawn(self.gateway.clone().accept_tcp(
            sockets.tcp,
            usize::from(self.identity.shard_count),
            pass_on,
        ));
    }

    /// Takes over the stores, and reports that to the main thread.
    pub(in crate::shard) fn on_stores_open(&mut self, handover: Handover) {
        let Handover { opened, ready, main, memory_bytes } = handover;
        self.broken_stores = opened.broken;
        let taken = self.take_stores(opened.stores, memory_bytes);
        // The main thread may be exiting already because of another shard.
        let _ = main.send(taken.map(|()| ready));
    }

    /// Registers the stores' devices with a ring and passes the stores to the driver.
    fn take_stores(&mut self, opened: Vec<OpenStore>, memory_bytes: u64) -> Result<(), BootError> {
        let files: Vec<&FileDevice> =
            opened.iter().flat_map(|open| std::iter::once(&open.capacity).chain(&open.cache)).collect();
        let ring = DiskRing::new(Driver::of_runtime(), &files, &[self.buffers], RING_DEPTH);
        let ring = ring.map_err(|error| BootError::of_ring(error, memory_bytes))?;
        monoio::spawn(tasks::watch(ring.eventfd().clone(), self.handle.clone()));
        self.ring = Some(ring);
        let mut slot = 0;
        for OpenStore { mut store, recovered, capacity, cache, media } in opened {
            let devices = Devices {
                path: capacity.path().display().to_string(),
                cache_path: cache.as_ref().map(|cache| cache.path().display().to_string()),
                media: media_name(media).to_owned(),
                write_caches: std::iter::once(&capacity)
                    .chain(&cache)
                    .map(|one| one.write_cache().clone())
                    .collect(),
                capacity_slot: slot,
                cache_slot: cache.as_ref().map(|_| slot + 1),
                writes: Recent::default(),
            };
            self.devices.insert(store.id(), devices);
            slot += 1 + usize::from(cache.is_some());
            store.use_buffers(self.buffers);
            self.driver.add_store(store, recovered);
            // The devices stay open and locked until the process exits.
            std::mem::forget((capacity, cache));
        }
        Ok(())
    }
}
