//! Start of the data process: it starts a thread for each shard, serves clients, and opens the stores meanwhile.
//!
//! A store may need many seconds to read its index and replay its journal. Its groups have other replicas.
//! So the gateways serve first, and a restart is a short pause for the guests of this host, whatever the stores hold.
//!
//! 1. Each shard runs without stores. Shard 0 sends an early hello to the control process.
//! 2. The main thread opens the devices (`devices`).
//! 3. A second thread on each shard's core opens the shard's stores and hands them over (`opening`).
//! 4. When all shards have their stores, shard 0 sends the hello that lists them. Only then can groups use them.
//!
//! Used by `main`.

mod error;
mod opening;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use xsan_common::config::{ConfigError, NodeConfig};
use xsan_common::rates::tenants::Tenants;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{BootId, Incarnation, ShardIndex};
use xsan_formats::{map, proto};
use xsan_trust::audit::Audit;
use xsan_trust::{Directory, Guard, Trust, certificates};

use super::cores::Cores;
use super::devices::{DeviceCommand, DeviceManager, DeviceSet};
use super::failures::Failures;
use super::link::{self, LinkSender};
use super::mailbox::{Inbox, MeshEnd, mesh};
use super::sockets::{self, ClientSockets, Inherited};
use super::stores::{BrokenStore, StorePlan, wall_clock_ns};
use super::tasks::{self, Connections};
use super::transport::ShardTransport;
use super::{
    Admissions, Control, Event, Handle, Identity, Message, Opens, Peers, ReportedSpace, Scratch, Shard,
    incarnation,
};
use crate::disk::buffers::BufferPool;
use crate::disk::driver::{self, NoIoUring};
use crate::disk::os;
use crate::disk::polling::Poller;
use crate::disk::reactor::Reactor;
use crate::disk::ring::RingError;
use crate::disk::runtime::{Runtime, spawn};
use crate::gateway::budget::Share;
use crate::gateway::limits::Sharing;
use crate::gateway::{nbd, nvme, vhost};
use crate::net::connection::Memory;
use crate::replication::{Driver, Replication};
use crate::stats::Stats;
use crate::volume::ledger::Ledger;
use crate::volume::pending::PendingRequests;
use crate::volume::{Accounts, VolumeClient, recorder};
pub use error::BootError;
pub use opening::Handover;
use opening::Ready;

/// Messages that one shard may have in flight to another.
const MESH_CAPACITY: usize = 1024;
/// Longest wait for clients' requests when the process stops, and the interval of checks meanwhile.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const CLOSE_POLL: Duration = Duration::from_millis(5);
/// Longest wait for the flush of all stores when the process stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies the present boot of the host.
fn boot_id() -> Result<BootId, BootError> {
    let what = "/proc/sys/kernel/random/boot_id";
    let text = std::fs::read(what).map_err(|source| BootError::System { what, source })?;
    Ok(BootId(xsan_formats::checksum::crc64(&text)))
}

/// The parameters of a shard's thread.
struct ShardPlan {
    config: Arc<NodeConfig>,
    shard: ShardIndex,
    shard_count: u16,
    cores: Arc<Cores>,
    no_io_uring: Option<NoIoUring>,
    /// Gets the plans of the shard's stores. `opening` takes it.
    stores: Option<mpsc::Receiver<Vec<Result<StorePlan, BrokenStore>>>>,
    device_commands: mpsc::Sender<DeviceCommand>,
    inherited: Inherited,
    incarnation: Incarnation,
    failures: Failures,
    lease_until_ns: Arc<AtomicU64>,
    ledger: Arc<Ledger>,
    guard: Guard,
    nbd: Arc<nbd::Counters>,
    nvme: Arc<nvme::Target>,
    vhost: vhost::Shards<VolumeClient>,
    accounts: Accounts,
    tenants: Arc<Tenants>,
    mesh: MeshEnd<Message>,
    ready: mpsc::Sender<Result<Ready, BootError>>,
    /// The process without its stores.
    process: map::DataProcess,
    stopped: mpsc::Sender<ShardIndex>,
}

/// The hello for the control process.
pub(super) fn hello(process: &map::DataProcess, damaged_stores: &[map::DamagedStore]) -> proto::DataHello {
    proto::DataHello {
        pid: std::process::id(),
        process: Some(process.into()),
        damaged_stores: damaged_stores.iter().map(proto::DamagedStore::from).collect(),
        feature_level: FeatureLevel::HIGHEST.to_message(),
        flushed_incarnation: 0,
    }
}

/// The running process, as seen by the main thread.
pub struct Process {
    inboxes: Vec<Inbox<Message>>,
    nbd: Arc<nbd::Counters>,
    stopped: mpsc::Receiver<ShardIndex>,
    ledger: Arc<Ledger>,
    failures: Failures,
}

impl Process {
    /// Starts every shard, and returns when all of them have their stores.
    ///
    /// It binds the NBD sockets itself if they are not among the `inherited` ones.
    ///
    /// # Errors
    /// A device, port, core or memory is not available. Some shards may then run until the process exits.
    pub fn start(config: NodeConfig, mut inherited: Inherited) -> Result<Self, BootError> {
        let config = Arc::new(config);
        let cores = Arc::new(Cores::configured(&config)?);
        let count = cores.shards().len();
        config.validate_shards(count)?;
        if let Some((_, warning)) = config.dataplane.memory_raised(count) {
            tracing::warn!("{warning}");
        }
        let no_io_uring = NoIoUring::find().map_err(|source| RingError::Unavailable { source })?;
        if let Some(NoIoUring { cause, remedy }) = &no_io_uring {
            tracing::warn!("the node uses epoll and threads instead of io_uring: {cause}; {remedy}");
        }
        let shard_count = count as u16;
        let lease_until_ns = Arc::new(AtomicU64::new(0));
        let counters = Arc::new(nbd::Counters::default());
        let vhost = vhost::Shards::new(cores.shards().iter().map(|thread| thread.numa_node).collect());
        let vhost = vhost.map_err(|source| BootError::System { what: "creating an eventfd", source })?;
        let (accounts, tenants) = (Accounts::default(), Arc::<Tenants>::default());
        let (ready, from_shards) = mpsc::channel();
        let (stopped, all_stopped) = mpsc::channel();
        let directory = config.cluster.data_dir.join("data");
        let path_error = |source| BootError::Path { path: directory.clone(), source };
        std::fs::create_dir_all(&directory).map_err(path_error)?;
        incarnation::lock(&directory).map_err(path_error)?;
        let incarnation = incarnation::next(&directory, wall_clock_ns())
            .map_err(|source| BootError::Path { path: directory.join(incarnation::FILE), source })?;
        let failures = Failures::new(directory.clone(), incarnation);
        let ledger = recorder::start(&directory).map_err(path_error)?;
        let guard = open_trust(&config)?;
        let scratch = opening::scratch()?;
        let mut set = DeviceSet::new(config.clone(), cores.clone(), failures.clone(), scratch)?;
        let (device_commands, commands) = mpsc::channel();
        let process = map::DataProcess {
            incarnation,
            boot_id: boot_id()?,
            shard_ports: (0..shard_count).map(|shard| config.dataplane.port + shard).collect(),
            nbd_port: config.dataplane.nbd_port,
            stores: Vec::new(),
            opens_stores: true,
        };
        let nvme = Arc::new(nvme::Target::new(config.numeric_id, incarnation, shard_count));
        let (mut inboxes, mut openers) = (Vec::new(), Vec::new());
        for (index, mesh) in mesh(count, MESH_CAPACITY).into_iter().enumerate() {
            inboxes.push(mesh.inbox());
            let (opener, plans) = mpsc::channel();
            openers.push(opener);
            let shard_plan = ShardPlan {
                config: config.clone(),
                shard: ShardIndex(index as u16),
                shard_count,
                cores: cores.clone(),
                no_io_uring: no_io_uring.clone(),
                stores: Some(plans),
                device_commands: device_commands.clone(),
                // The first shard takes all sockets.
                inherited: std::mem::take(&mut inherited),
                incarnation,
                failures: failures.clone(),
                lease_until_ns: lease_until_ns.clone(),
                ledger: ledger.clone(),
                guard: guard.clone(),
                nbd: counters.clone(),
                nvme: nvme.clone(),
                vhost: vhost.clone(),
                accounts: accounts.clone(),
                tenants: tenants.clone(),
                mesh,
                ready: ready.clone(),
                process: process.clone(),
                stopped: stopped.clone(),
            };
            let spawned =
                std::thread::Builder::new().name(format!("shard-{index}")).spawn(|| run(shard_plan));
            spawned.map_err(|source| BootError::System { what: "starting a thread", source })?;
        }
        let Ready { stores, damaged_stores, .. } = opening::open_all(&mut set, &openers, &from_shards)?;
        clear_force_format(&config)?;
        let process = map::DataProcess { stores, opens_stores: false, ..process };
        let mut manager = DeviceManager { set, inboxes: inboxes.clone(), process, damaged_stores };
        manager.publish();
        let spawned =
            std::thread::Builder::new().name("devices".to_owned()).spawn(move || manager.run(&commands));
        spawned.map_err(|source| BootError::System { what: "starting a thread", source })?;
        let spawned = std::thread::Builder::new().name("cores".to_owned()).spawn(move || cores.watch());
        spawned.map_err(|source| BootError::System { what: "starting a thread", source })?;
        Ok(Self { inboxes, nbd: counters, stopped: all_stopped, ledger, failures })
    }

    /// Stops cleanly: finishes the clients' requests, then flushes the stores.
    ///
    /// Both steps have a time limit, because a crash would lose no data either.
    pub fn stop(self) {
        self.ledger.stop();
        self.nbd.stop();
        self.send_to_all(|| Message::CloseGateways);
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while self.nbd.connections() > 0 && Instant::now() < deadline {
            std::thread::sleep(CLOSE_POLL);
        }
        if self.nbd.connections() > 0 {
            let connections = self.nbd.connections();
            tracing::warn!(connections, "connections are closed before their requests have ended");
        }
        self.send_to_all(|| Message::Shutdown);
        let deadline = Instant::now() + STOP_TIMEOUT;
        let mut late: BTreeSet<u16> = (0..self.inboxes.len() as u16).collect();
        while !late.is_empty() {
            match self.stopped.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(shard) => late.remove(&shard.0),
                Err(_) => {
                    tracing::warn!(shards = ?late, "shards did not flush their stores in time");
                    return;
                }
            };
        }
        if let Err(error) = self.failures.record_flushed() {
            tracing::warn!(%error, "the clean stop cannot be recorded, so a boot counts as a power failure");
        }
    }

    fn send_to_all(&self, message: impl Fn() -> Message) {
        for inbox in &self.inboxes {
            if inbox.send(message()).is_err() {
                tracing::warn!("a shard accepts no messages: it is stuck");
            }
        }
    }
}

fn open_trust(config: &NodeConfig) -> Result<Guard, BootError> {
    let data_dir = &config.cluster.data_dir;
    let trust = Trust::load(data_dir, certificates::hosts(&config.cluster.all_ips()))
        .map(|trust| trust.at(config.cluster.bind_ip));
    let trust = trust
        .map_err(|source| BootError::Path { path: Directory::of(data_dir).path().to_owned(), source })?;
    let audit = Audit::start(data_dir, "data")
        .map_err(|source| BootError::System { what: "starting a thread", source })?;
    Ok(Guard { trust, audit })
}

/// Removes the devices named with `--force-format` from the configuration once they are formatted.
///
/// Otherwise the next start would format them again and destroy their new data.
fn clear_force_format(config: &NodeConfig) -> Result<(), ConfigError> {
    if config.force_format.is_empty() {
        return Ok(());
    }
    NodeConfig { force_format: Vec::new(), ..config.clone() }.save()
}

fn run(plan: ShardPlan) {
    let ready = plan.ready.clone();
    if let Err(error) = serve(plan) {
        // The main thread exits on this error. It may be exiting already because of another shard.
        let _ = ready.send(Err(error));
    }
}

fn serve(mut plan: ShardPlan) -> Result<(), BootError> {
    let config = plan.config.clone();
    let memory = config.dataplane.memory_bytes(usize::from(plan.shard_count)) / u64::from(plan.shard_count);
    let pool = plan.cores.enter(plan.shard, memory as usize)?;
    let driver = if plan.no_io_uring.is_some() { driver::Driver::Epoll } else { driver::Driver::IoUring };
    let mut runtime = Runtime::new(driver).map_err(|source| RingError::Unavailable { source })?;
    runtime.block_on(async {
        if let Some(reactor) = Reactor::of_thread() {
            plan.cores.confine_workers(plan.shard, &reactor);
        }
        // `doctor` reports that a host without io_uring does not poll.
        if let Some(reactor) = Reactor::of_thread().filter(|_| !config.dataplane.poll.is_zero()) {
            Poller::install(reactor, config.dataplane.poll);
        } else if !config.dataplane.poll.is_zero() && plan.shard == ShardIndex(0) {
            tracing::warn!("dataplane.poll has no effect, because it needs io_uring");
        }
        let sockets = match plan.shard {
            ShardIndex(0) => {
                Some(sockets::open_for_clients(&config, std::mem::take(&mut plan.inherited)).await?)
            }
            _ => None,
        };
        spawn(assemble(plan, pool, sockets).run()).await;
        Ok(())
    })
}

/// Builds the shard and starts its tasks.
fn assemble(mut plan: ShardPlan, pool: &'static BufferPool, client_sockets: Option<ClientSockets>) -> Shard {
    let config = plan.config.clone();
    let identity = Rc::new(Identity {
        node: config.numeric_id,
        incarnation: plan.incarnation,
        shard: plan.shard,
        shard_count: plan.shard_count,
        cluster: config.cluster_id(),
    });
    let handle = Handle::new();
    let stats = Rc::new(RefCell::new(Stats::new()));
    let (pending, opens, admissions) = (PendingRequests::default(), Opens::default(), Admissions::default());
    let transport = ShardTransport {
        identity: identity.clone(),
        handle: handle.clone(),
        opens: opens.clone(),
        admissions: admissions.clone(),
        stats: stats.clone(),
        slow: Default::default(),
        lease_until_ns: plan.lease_until_ns.clone(),
    };
    let client = VolumeClient::new(
        Rc::new(transport),
        pending.clone(),
        pool,
        plan.ledger.clone(),
        plan.accounts.clone(),
        plan.tenants.clone(),
    );
    let connections = Connections {
        identity: identity.clone(),
        handle: handle.clone(),
        memory: Memory { pool, overflow: Rc::default() },
        counters: Rc::default(),
        open: Rc::default(),
        open_max: config.network.max_connections,
        peer_shards: Rc::default(),
        file_warnings: Rc::default(),
        sessions: Rc::new(Cell::new(plan.incarnation.0)),
        guard: plan.guard.clone(),
    };
    let replication = Replication::new(identity.node, identity.incarnation, identity.shard, pool);
    spawn(tasks::watch(plan.mesh.eventfd().clone(), handle.clone()));
    spawn(tasks::tick(handle.clone()));
    spawn(super::dialling::look_for_idle(handle.clone()));
    opening::start(&mut plan, connections.clone());
    let options = nbd::Options {
        connections_max: config.network.max_connections as usize,
        guard: plan.guard.clone(),
        ..nbd::Options::default()
    };
    let share = Share::start(pool, options.spare_bytes, plan.nbd.clone());
    let vhost = {
        let options = vhost::Options {
            directory: config.cluster.vhost_directory(),
            cluster: xsan_formats::guests::ClusterTag::of(&config.cluster_id_of_stores()),
            bytes_in_flight_max: options.bytes_in_flight_max,
            operations_in_flight_max: options.operations_in_flight_max,
        };
        let shard = (plan.vhost.clone(), usize::from(plan.shard.0));
        vhost::Gateway::new(client.clone(), options, plan.nbd.clone(), share.clone(), shard)
    };
    let nvme = {
        let events = handle.clone();
        let report_now = move || events.push(Event::SendMessage(ShardIndex(0), Message::StatusDue));
        nvme::Gateway::new(
            client.clone(),
            options.clone(),
            plan.nbd.clone(),
            share.clone(),
            plan.nvme.clone(),
            report_now,
        )
    };
    let gateway = nbd::Gateway::with_share(client.clone(), options, plan.nbd.clone(), share);
    let control = (plan.shard == ShardIndex(0)).then(|| start_link(&plan, &handle));
    Shard {
        identity,
        handle,
        client,
        gateway,
        client_sockets,
        nvme,
        vhost,
        sharing: Sharing::new(config.numeric_id, plan.nbd, os::boottime_ns()),
        driver: Driver::new(replication),
        devices: Default::default(),
        slot_owners: Vec::new(),
        device_commands: plan.device_commands,
        broken_stores: Vec::new(),
        failures: plan.failures,
        record_threads: Vec::new(),
        reports_failures: plan.shard == ShardIndex(0),
        returned_stores: Vec::new(),
        ring: None,
        no_io_uring: plan.no_io_uring,
        cores: plan.cores,
        peers: Peers::default(),
        connections,
        dialled: Default::default(),
        map: Arc::default(),
        routes: Default::default(),
        now_ns: os::boottime_ns(),
        pending,
        opens,
        admissions,
        buffers: pool,
        lease_until_ns: plan.lease_until_ns,
        stats,
        mesh: Rc::new(RefCell::new(plan.mesh)),
        control,
        stopping: None,
        stopped: plan.stopped,
        reported_space: ReportedSpace::default(),
        store_pools: Default::default(),
        reported_work_ns: Cell::new(0),
        scrub_seconds: 0,
        far_requests: 0,
        is_counting: false,
        scratch: Scratch::default(),
    }
}

/// Starts the link to the control process. Only shard 0 has one.
fn start_link(plan: &ShardPlan, handle: &Handle) -> Control {
    let config = &plan.config;
    let flushed_incarnation = plan.failures.last_flushed().map_or(0, |earlier| earlier.0);
    let sender = LinkSender::new(proto::DataHello { flushed_incarnation, ..hello(&plan.process, &[]) });
    let events = handle.clone();
    let on_event = move |event| events.push(Event::Link(event));
    spawn(link::run(config.cluster.link_socket(), sender.clone(), on_event));
    spawn(tasks::status(handle.clone(), config.network.heartbeat_interval));
    let cluster_id = config.cluster.cluster_id.as_str().into();
    Control::new(
        sender,
        usize::from(plan.shard_count),
        cluster_id,
        plan.lease_until_ns.clone(),
        plan.tenants.clone(),
    )
}
