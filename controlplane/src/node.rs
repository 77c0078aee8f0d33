//! The control plane of one node: it starts and connects stores, Raft, heartbeats, controller, link and API.
//!
//! Used by `main`, and by tests that run several in one process.
//!
//! Invariants
//! - The id of the node is durable before Raft starts. Raft starts before the node serves anything.
//! - A node that has served never starts with a new log, because its votes are in the old one.
//! - A node that has served asks the other members, before it votes, whether its log is an older copy.
//! - Raft and the network have a runtime of their own. All other tasks run on the runtime of the caller.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::net::UdpSocket;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use xsan_common::config::{NodeConfig, Startup, Web};
use xsan_common::net::sockets::{META_SOCKET, WAKE_SOCKET, listen_on_all};
use xsan_common::process::exit::code_of;
use xsan_control_api::internal::Internal;
use xsan_control_api::observe::Context;
use xsan_control_api::observe::history::History;
use xsan_control_api::observe::tasks::Progress;
use xsan_control_api::security::confirm_roster;
use xsan_control_api::{dispatch, local, meta, mirrors, schedule};
use xsan_control_core::state::command::{AddNode, Command, NewNode};
use xsan_control_core::timing::RaftTiming;
use xsan_control_guests::Guests;
use xsan_control_raft::addresses::Addresses;
use xsan_control_raft::channels::{Channels, ClusterCheck, MESSAGE_BYTES_MAX};
use xsan_control_raft::encoding::RecordError;
use xsan_control_raft::handle::{ProposeError, RaftHandle, StartError};
use xsan_control_raft::log_store::{LogStore, RaftIdentity};
use xsan_control_raft::offline;
use xsan_control_raft::peer::Nodes;
use xsan_control_raft::rollback::{Evidence, OwnRecord};
use xsan_control_raft::service::Receiver;
use xsan_control_raft::state_machine::StateMachine;
use xsan_control_runtime::controller::{Controller, Leader};
use xsan_control_runtime::data_process::Link;
use xsan_control_runtime::directories::Directories;
use xsan_control_runtime::event_file::{EventFile, EventSaver};
use xsan_control_runtime::events::EventLog;
use xsan_control_runtime::heartbeat::Heartbeats;
use xsan_control_runtime::host;
use xsan_control_runtime::last_backup::LastBackup;
use xsan_control_runtime::membership::address::{AddressError, OwnAddress, keep_client_addresses};
use xsan_control_runtime::membership::split::Split;
use xsan_control_runtime::probes::Probes;
use xsan_control_runtime::scrub::Scrubs;
use xsan_control_runtime::security::Security;
use xsan_control_runtime::socket::bind;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::guests::ClusterTag;
use xsan_protocol::ids::{ClusterId, NodeId};
use xsan_protocol::placement::DEFAULT_FAILURE_DOMAIN;
use xsan_protocol::proto::raft_server::RaftServer;
use xsan_rpc::Roles;
use xsan_rpc::listen::{self, Listeners};
use xsan_trust::audit::Audit;
use xsan_trust::{Directory, Guard, Key, Trust, View, certificates};

use crate::link::server::LinkServer;

/// Threads of Raft's runtime.
/// Before its thread waits for the disk or a lock, another one takes over: see `raft::blocking`.
/// With two threads, most messages of Raft would wake both.
const RAFT_THREADS: usize = 1;
/// How long a stopping node waits for open requests, and until its last events are saved.
const STOP_WAIT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The settings with which a node starts.
#[derive(Clone, Debug)]
pub struct Settings {
    pub cluster: ClusterId,
    pub name: String,
    pub bind_ip: IpAddr,
    pub client_ips: Vec<IpAddr>,
    pub bind_port: u16,
    pub failure_domain: String,
    pub data_dir: PathBuf,
    pub log_file: Option<PathBuf>,
    pub smart_command: Option<String>,
    /// Where tools of this host find the API without an address.
    pub local_api: Option<PathBuf>,
    pub web: Web,
    pub founding_of_stores: u64,
    pub startup: Startup,
    /// Where the other nodes may be, as `HOST:PORT`, if not at their addresses in the map.
    pub peers: Vec<String>,
    pub heartbeat_interval: Duration,
    pub election_timeout: Duration,
    pub default_replica_count: u8,
    pub s3_domain: Option<String>,
    /// The node's id, and the instance that the id belongs to. xsan-node got both from the cluster.
    pub identity: RaftIdentity,
    /// Whether the node has served before. It may have voted, so its log must exist.
    pub established: bool,
}

impl Settings {
    pub fn new(config: NodeConfig) -> Self {
        let (cluster_id, founding_of_stores) = (config.cluster_id(), config.cluster_id_of_stores().founding);
        let cluster = config.cluster;
        Self {
            cluster: cluster_id,
            name: cluster.node_id,
            bind_ip: cluster.bind_ip,
            client_ips: cluster.client_ips,
            bind_port: cluster.bind_port,
            failure_domain: cluster.failure_domain,
            data_dir: cluster.data_dir,
            log_file: config.logging.file,
            smart_command: config.storage.smart_command,
            local_api: Some(xsan_common::net::sockets::local_api()),
            web: config.web,
            founding_of_stores,
            startup: config.startup,
            peers: Vec::new(),
            heartbeat_interval: config.network.heartbeat_interval,
            election_timeout: config.network.election_timeout,
            default_replica_count: config.storage.default_replica_count,
            s3_domain: config.metadata.s3_domains.first().cloned(),
            identity: RaftIdentity { instance: config.instance, node: config.numeric_id.0 },
            established: config.established,
        }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        SocketAddr::new(self.bind_ip, self.bind_port)
    }

    fn all_ips(&self) -> Vec<IpAddr> {
        [&[self.bind_ip][..], &self.client_ips].concat()
    }

    fn own_address(&self, channels: &Channels) -> OwnAddress {
        OwnAddress { node: NodeId(self.identity.node), address: self.address(), channels: channels.clone() }
    }

    fn split(&self, context: &Context) -> Split {
        let leader = Arc::clone(&context.leader);
        Split {
            cluster: self.cluster.clone(),
            name: self.name.clone(),
            address: self.address(),
            handle: context.handle.clone(),
            problems: context.problems.clone(),
            health: Arc::new(move || leader.health(xsan_control_raft::clock::now())),
            met_at: Arc::default(),
        }
    }

    /// The directory with the state of the control process.
    fn control_dir(&self) -> PathBuf {
        self.data_dir.join("control")
    }

    /// A founder that xsan-node has given an authority founds a secure cluster.
    fn add_node(&self, instance: u64, trust: &View) -> AddNode {
        let named = !self.failure_domain.is_empty();
        let failure_domain = if named { &self.failure_domain } else { DEFAULT_FAILURE_DOMAIN };
        let new = NewNode {
            cluster_id: self.cluster.name.clone(),
            name: self.name.clone(),
            address: self.bind_ip,
            control_port: self.bind_port,
            failure_domain: failure_domain.to_owned(),
            instance,
            founder: self.startup == Startup::Init,
            feature_level: FeatureLevel::HIGHEST,
        };
        AddNode {
            key: trust.key().map(Key::fingerprint).unwrap_or_default(),
            authority: trust.roster.authority.clone(),
            trusts_network: trust.roster.trusts_network,
            has_auto_homes: new.founder,
            ..new.into()
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error("{path}: {source}")]
    Storage { path: PathBuf, source: io::Error },
    #[error("{path}: is missing or empty, and node {name} cannot vote again without its contents")]
    LogLost { path: PathBuf, name: String },
    #[error("{path}: {evidence}")]
    Outdated { path: PathBuf, evidence: Evidence },
    #[error("address {address}: {source}")]
    Address { address: SocketAddr, source: io::Error },
    #[error("{0}")]
    NewAddress(#[from] AddressError),
    #[error("{0}")]
    Raft(#[from] StartError),
    #[error("threads could not be started: {0}")]
    Threads(io::Error),
}

impl NodeError {
    pub fn code(&self) -> Code {
        match self {
            Self::Storage { source, .. } => storage_code(source),
            Self::LogLost { .. } => Code::RaftLogLost,
            Self::Outdated { evidence, .. } => evidence.code(),
            Self::Address { source, .. } => code_of(source, Code::AddressInUse),
            Self::NewAddress(error) => error.code(),
            Self::Raft(error) => error.code(),
            Self::Threads(error) => code_of(error, Code::HostShort),
        }
    }
}

/// Separates damage, which is permanent, from errors that a retry may pass.
fn storage_code(error: &io::Error) -> Code {
    let inner = error.get_ref();
    if let Some(error @ (RecordError::Format { .. } | RecordError::ReleaseTooOld { .. })) =
        inner.and_then(|inner| inner.downcast_ref())
    {
        return error.code();
    }
    let corrupted = matches!(inner.and_then(|inner| inner.downcast_ref()), Some(redb::Error::Corrupted(_)));
    if corrupted || error.kind() == io::ErrorKind::InvalidData {
        return Code::DataDirDamaged;
    }
    code_of(error, Code::DataDirUnusable)
}

/// A running node. Dropping it stops its tasks at once, like the death of the process.
pub struct ControlNode {
    handle: RaftHandle,
    tasks: JoinSet<()>,
    stop: Option<oneshot::Sender<()>>,
    raft_runtime: RaftRuntime,
    context: Context,
    heartbeats: Heartbeats,
    record: OwnRecord,
    events: EventSaver,
}

/// Raft's runtime. Its drop must not wait for its tasks, because it may run on a thread of another runtime.
struct RaftRuntime(Option<Runtime>);

impl Drop for RaftRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// The sockets of a node. They are bound before the node contacts others.
struct Sockets {
    tcp: Listeners,
    udp: UdpSocket,
}

impl ControlNode {
    /// Starts a node. The first start founds or joins the cluster, later ones continue from the saved state.
    ///
    /// # Errors
    /// - The data directory or the addresses cannot be used.
    /// - 100 to 103, 110: the cluster refuses the node.
    /// - 117, 122, 121: the log of a node that has served is missing, damaged or an older copy.
    pub async fn start(settings: Settings) -> Result<Self, NodeError> {
        let (store, machine) = open_stores(&settings)?;
        let guard = open_trust(&settings, &machine)?;
        let raft_runtime = Builder::new_multi_thread()
            .worker_threads(RAFT_THREADS)
            .thread_name("raft")
            .enable_all()
            .build()
            .map_err(NodeError::Threads)?;
        let on = raft_runtime.handle().clone();
        let raft_runtime = RaftRuntime(Some(raft_runtime));
        let file = EventFile::new(&settings.control_dir());
        let events = EventLog::after(file.load());
        let record = OwnRecord::new(store.clone(), NodeId(settings.identity.node));
        let (handle, tasks, stop, context, heartbeats) =
            Self::start_on(&settings, &on, store, machine, guard, events, &record).await?;
        let events = EventSaver::start(file, Arc::clone(&context.leader)).map_err(NodeError::Threads)?;
        Ok(Self { handle, tasks, stop: Some(stop), raft_runtime, context, heartbeats, record, events })
    }

    async fn start_on(
        settings: &Settings,
        raft_runtime: &Handle,
        store: LogStore,
        machine: StateMachine,
        guard: Guard,
        events: EventLog,
        record: &OwnRecord,
    ) -> Result<(RaftHandle, JoinSet<()>, oneshot::Sender<()>, Context, Heartbeats), NodeError> {
        let addresses = Addresses::new(NodeId(settings.identity.node), settings.address(), machine.watch());
        let channels = Channels::new(&settings.cluster).with_trust(&guard.trust).with_addresses(addresses);
        let sockets = bind_sockets(settings, raft_runtime).await?;
        let identity = identify(settings, &store)?;
        let node = NodeId(identity.node);
        let left_behind = offline::former_addresses(&store).map_err(|source| NodeError::Storage {
            path: settings.control_dir().join("raft.redb"),
            source,
        })?;
        if settings.established {
            check_directory(settings, record, &machine, &guard.trust).await?;
        }
        let log = store.clone();
        let handle = {
            let timing = RaftTiming::new(settings.election_timeout);
            let (cluster, channels) = (settings.cluster.clone(), channels.clone());
            let start =
                async move { RaftHandle::start(node, &cluster, store, machine, timing, channels).await };
            raft_runtime.spawn(start).await.expect("starting Raft does not panic")?
        };
        if settings.startup == Startup::Init {
            handle.found_cluster(&settings.address().to_string()).await?;
        }
        let leader = Arc::new(Leader::new(handle.clone(), events));
        let link = Arc::new(Link::default());
        let guests = Guests::new(
            handle.clone(),
            Arc::clone(&link),
            Nodes::new(channels.clone()),
            settings.data_dir.clone(),
            ClusterTag::of(&ClusterId { founding: settings.founding_of_stores, ..settings.cluster.clone() }),
        );
        let socket = Arc::new(sockets.udp);
        let addresses = channels.addresses.clone();
        let context = Context {
            guests,
            probes: Probes::new(
                handle.clone(),
                addresses,
                Arc::downgrade(&socket),
                settings.cluster.digest(),
            ),
            security: Security::new(guard, settings.data_dir.clone(), handle.clone(), channels.clone()),
            meta: Default::default(),
            usage: Default::default(),
            quotas: Default::default(),
            progress: Default::default(),
            history: Default::default(),
            problems: Default::default(),
            smart: Default::default(),
            asked_peers: Default::default(),
            last_backup: LastBackup::load(&settings.control_dir()),
            page: Default::default(),
            s3_domain: settings.s3_domain.clone(),
            log_file: settings.log_file.clone(),
            founding_of_stores: settings.founding_of_stores,
            handle: handle.clone(),
            leader,
            link,
            nodes: Nodes::new(channels.clone()),
            written_replica_count: settings.default_replica_count,
            directories: Directories::new(settings.data_dir.clone(), settings.log_file.as_deref()),
            runtime: Handle::current(),
        };
        let (stop, stopped) = oneshot::channel();
        let split = settings.split(&context);
        serve(settings, raft_runtime, sockets.tcp, (&context, &channels), split.clone(), stopped);
        let mut tasks = JoinSet::new();
        tasks.spawn(split.watch([left_behind, settings.peers.clone()].concat()).boxed());
        tasks.spawn(host::watch(log, settings.election_timeout, context.problems.clone()).boxed());
        let heartbeats = Heartbeats {
            socket,
            probes: context.probes.clone(),
            meta: context.meta.clone(),
            cluster: settings.cluster.digest(),
            node,
            interval: settings.heartbeat_interval,
            state: handle.watch_state(),
            link: Arc::clone(&context.link),
            leader: Arc::clone(&context.leader),
            keys: context.security.beats.clone(),
            addresses: channels.addresses.clone(),
        };
        spawn_tasks(settings, raft_runtime, &mut tasks, &heartbeats, (&context, &channels), record)?;
        let registered = settings.add_node(identity.instance, &context.security.trust.view());
        tasks.spawn(keep_registered(handle.clone(), registered).boxed());
        context.guests.spawn(&mut tasks);
        let socket = settings.data_dir.join(META_SOCKET);
        let listener = bind(&socket).map_err(|source| NodeError::Storage { path: socket, source })?;
        tasks.spawn(meta::serve(listener, context.clone()).boxed());
        tasks.spawn(
            context.meta.clone().keep_registered(handle.clone(), settings.data_dir.join(WAKE_SOCKET)).boxed(),
        );
        if let Some(path) = &settings.local_api {
            tasks.spawn(local::serve(path.clone(), context.clone()).boxed());
        }
        Ok((handle, tasks, stop, context, heartbeats))
    }

    pub const fn handle(&self) -> &RaftHandle {
        &self.handle
    }

    pub const fn context(&self) -> &Context {
        &self.context
    }

    /// Waits until Raft has stopped with an error. The process must end then.
    pub async fn failed(&self) {
        self.handle.stopped().await;
    }

    /// Waits until the cluster has removed this node. The node must stop serving then.
    /// A node learns of its removal from its own log or from the leader.
    pub async fn removed(&self) {
        let node = self.handle.node();
        let mut state = self.handle.watch_state();
        tokio::select! {
            () = self.heartbeats.keys.removed() => {}
            Ok(_) = state.wait_for(|state| state.was_removed(node)) => {}
        }
    }

    /// Waits until the data directory proves to be an older copy. The node must stop serving then.
    pub async fn outdated(&self) -> Evidence {
        self.record.outdated().await
    }

    /// Stops the node cleanly: it ends the API, sends a last beat, stops Raft and closes the stores.
    pub async fn stop(mut self) {
        if let Some(stop) = self.stop.take()
            && stop.send(()).is_err()
        {
            tracing::warn!("the API had ended already");
        }
        self.heartbeats.beat().await;
        self.tasks.shutdown().await;
        self.record.close();
        self.handle.shutdown().await;
        self.events.stop(STOP_WAIT).await;
        if let Some(runtime) = self.raft_runtime.0.take() {
            let ended = tokio::task::spawn_blocking(move || runtime.shutdown_timeout(STOP_WAIT)).await;
            ended.expect("ending a runtime does not panic");
        }
    }
}

pub(crate) fn open_stores(settings: &Settings) -> Result<(LogStore, StateMachine), NodeError> {
    let directory = settings.control_dir();
    let failed = |path: &PathBuf| {
        let path = path.clone();
        move |source| NodeError::Storage { path, source }
    };
    std::fs::create_dir_all(&directory).map_err(failed(&directory))?;
    let (log, state) = (directory.join("raft.redb"), directory.join("state.sled"));
    let lost = || NodeError::LogLost { path: log.clone(), name: settings.name.clone() };
    // A new log would let the node vote twice in one term.
    // A founder with a new log would found a second cluster.
    if settings.established && !log.exists() {
        return Err(lost());
    }
    let store = LogStore::open(&log).map_err(failed(&log))?;
    if settings.established && store.read_identity().map_err(failed(&log))?.is_none() {
        return Err(lost());
    }
    let machine = StateMachine::open(&state, store.clone()).map_err(failed(&state))?;
    Ok((store, machine))
}

/// Refuses to start a node of a secure cluster without its keys. It would be open.
pub(crate) fn open_trust(settings: &Settings, machine: &StateMachine) -> Result<Guard, NodeError> {
    let failed =
        |source| NodeError::Storage { path: Directory::of(&settings.data_dir).path().to_owned(), source };
    let trust = Trust::load(&settings.data_dir, certificates::hosts(&settings.all_ips()))
        .map_err(failed)?
        .at(settings.bind_ip);
    if trust.view().key().is_none()
        && machine.watch().borrow().roster().node(settings.identity.node).is_some()
    {
        return Err(failed(io::Error::new(
            io::ErrorKind::InvalidData,
            "is missing, with the key of the node",
        )));
    }
    Ok(Guard { trust, audit: Audit::start(&settings.data_dir, "control").map_err(NodeError::Threads)? })
}

/// Refuses to start if the data directory is a copy: an older one, or one of a node that still runs.
async fn check_directory(
    settings: &Settings,
    record: &OwnRecord,
    machine: &StateMachine,
    trust: &Trust,
) -> Result<(), NodeError> {
    let path = settings.control_dir();
    let state = machine.watch().borrow().clone();
    // Use separate connections: these belong to this runtime, and those of Raft must not.
    let channels = Channels::new(&settings.cluster).with_trust(trust);
    settings.own_address(&channels).check(&state).await?;
    let found = record.look_up(&state, &channels).await;
    match found.map_err(|source| NodeError::Storage { path: path.clone(), source })? {
        Some(evidence) => Err(NodeError::Outdated { path: settings.data_dir.clone(), evidence }),
        None => Ok(()),
    }
}

async fn bind_sockets(settings: &Settings, raft_runtime: &Handle) -> Result<Sockets, NodeError> {
    let (address, ips) = (settings.address(), settings.all_ips());
    let failed = move |source| NodeError::Address { address, source };
    // Bind the sockets on the runtime that polls them.
    let bind = async move {
        Ok(Sockets {
            tcp: Listeners::from_std(listen_on_all(&ips, address.port())?)?,
            udp: UdpSocket::bind(address).await?,
        })
    };
    raft_runtime.spawn(bind).await.expect("binding does not panic").map_err(failed)
}

/// Returns the identity of this node. Refuses a log that belongs to another node.
pub(crate) fn identify(settings: &Settings, store: &LogStore) -> Result<RaftIdentity, NodeError> {
    let path = settings.control_dir().join("raft.redb");
    let failed = |source| NodeError::Storage { path: path.clone(), source };
    match store.read_identity().map_err(failed)? {
        Some(found) if found != settings.identity => {
            let other = format!("the log is of node {}, this is node {}", found.node, settings.identity.node);
            Err(failed(io::Error::new(io::ErrorKind::InvalidData, other)))
        }
        Some(found) => Ok(found),
        None => {
            store.save_identity(settings.identity).map_err(failed)?;
            Ok(settings.identity)
        }
    }
}

/// Serves the API and the internal service, on Raft's runtime.
fn serve(
    settings: &Settings,
    raft_runtime: &Handle,
    listener: Listeners,
    (context, channels): (&Context, &Channels),
    split: Split,
    stopped: oneshot::Receiver<()>,
) {
    let receiver = Receiver { handle: context.handle.clone() };
    let (address, founding) = (settings.own_address(channels), settings.cluster.founding);
    let internal = RaftServer::new(Internal { context: context.clone(), receiver, address, split, founding })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let server = Server::builder()
        .max_concurrent_streams(listen::STREAMS_MAX)
        .http2_keepalive_interval(Some(KEEP_ALIVE_INTERVAL))
        .layer(Roles(context.security.guard()))
        .add_service(InterceptedService::new(
            internal,
            ClusterCheck { digest: settings.cluster.digest(), state: context.handle.watch_state() },
        ))
        .add_service(dispatch::service(context));
    let (trust, main_runtime) = (context.security.trust.clone(), context.runtime.clone());
    raft_runtime.spawn(async move {
        let end = async { drop(stopped.await) };
        if let Err(error) =
            server.serve_with_incoming_shutdown(listen::for_grpc(listener, trust, main_runtime), end).await
        {
            tracing::error!("the API has ended: {error}");
        }
    });
}

/// Starts the tasks of the node: heartbeats on the runtime of Raft, the others on this one.
fn spawn_tasks(
    settings: &Settings,
    raft_runtime: &Handle,
    tasks: &mut JoinSet<()>,
    heartbeats: &Heartbeats,
    (context, channels): (&Context, &Channels),
    record: &OwnRecord,
) -> Result<(), NodeError> {
    tasks.spawn_on(heartbeats.clone().send(), raft_runtime);
    tasks.spawn_on(heartbeats.clone().receive(), raft_runtime);
    tasks.spawn_on(heartbeats.clone().grant_after_election(), raft_runtime);
    let leader = Arc::clone(&context.leader);
    tasks.spawn_on(async move { leader.watch_elections().await }, raft_runtime);
    let leader = Arc::clone(&context.leader);
    tasks.spawn(async move { leader.keep_standing().await }.boxed());
    tasks.spawn(
        context
            .probes
            .clone()
            .run(Arc::clone(&context.leader), Arc::clone(&context.link), context.meta.clone())
            .boxed(),
    );
    tasks.spawn(keep_client_addresses(context.handle.clone(), settings.client_ips.clone()).boxed());
    tasks.spawn(Controller::new(context.handle.clone(), Arc::clone(&context.leader)).run().boxed());
    let address = settings.own_address(channels);
    let mut peers = settings.peers.clone();
    if let Startup::Join { address } = settings.startup
        && !settings.established
    {
        peers.push(address.to_string());
    }
    tasks.spawn_on(address.keep(context.handle.clone(), peers), raft_runtime);
    tasks.spawn(context.security.clone().keep().boxed());
    tasks.spawn(context.security.clone().end_isolation().boxed());
    tasks.spawn(confirm_roster(context.clone()).boxed());
    if let Some(command) = settings.smart_command.clone() {
        let own = context.clone();
        let on_failing = move |disk: &_| xsan_control_api::observe::devices::record_failing(&own, disk);
        tasks.spawn(context.smart.clone().watch(command, Arc::clone(&context.link), on_failing).boxed());
    }
    tasks.spawn(Progress::watch(context.clone()).boxed());
    tasks.spawn(xsan_control_api::observe::returns::record(context.clone()).boxed());
    tasks.spawn(History::keep(context.clone()).boxed());
    tasks.spawn(schedule::run(context.clone()).boxed());
    tasks.spawn(xsan_control_api::growth::run(context.clone()).boxed());
    tasks.spawn(mirrors::run(context.clone()).boxed());
    tasks.spawn(xsan_control_api::quotas::run(context.clone()).boxed());
    tasks.spawn(xsan_control_web::serve(settings.all_ips(), settings.web.clone(), context.clone()).boxed());
    tasks.spawn(Controller::watch_voters(context.handle.clone()).boxed());
    tasks.spawn(Scrubs::new(context.handle.clone(), Arc::clone(&context.link)).run().boxed());
    let path = settings.data_dir.join("link.sock");
    let listener = bind(&path).map_err(|source| NodeError::Storage { path, source })?;
    let counting = context.clone();
    let server = LinkServer {
        link: Arc::clone(&context.link),
        handle: context.handle.clone(),
        leader: Arc::clone(&context.leader),
        channels: channels.clone(),
        cluster_id: settings.cluster.name.clone(),
        record: record.clone(),
        guests: context.guests.clone(),
        probes: context.probes.clone(),
        asked_peers: context.asked_peers.clone(),
        is_empty: Arc::new(move |lineage| {
            Box::pin(xsan_control_api::observe::usage::is_empty(counting.clone(), lineage))
        }),
    };
    if settings.established {
        tasks.spawn(record.clone().confirm(context.handle.clone(), channels.clone()).boxed());
    }
    tasks.spawn(server.clone().report_slow().boxed());
    tasks.spawn(server.clone().report_space().boxed());
    tasks.spawn(server.run(listener).boxed());
    Ok(())
}

/// Registers the founder in the cluster state that it has founded.
/// Repeats this after a restart, if the founder died before.
async fn keep_registered(handle: RaftHandle, new: AddNode) {
    let node = handle.node();
    let known = |handle: &RaftHandle| handle.state().map().nodes.contains_key(&node);
    while !known(&handle) {
        tokio::time::sleep(RETRY_INTERVAL).await;
        let leads = handle.leadership().is_some_and(|leadership| leadership.may_grant);
        if leads && !known(&handle) {
            match handle.propose_here(Command::AddNode(new.clone())).await {
                Ok(reply) => tracing::info!(?reply, "the cluster is founded"),
                Err(error @ (ProposeError::NotLeader | ProposeError::NoQuorum)) => {
                    tracing::debug!("the cluster is not founded yet: {error}");
                }
                Err(error) => {
                    tracing::error!(code = error.code().number(), "the cluster is not founded: {error}");
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_of_another_format_has_its_own_error() {
        let code = |record: RecordError| {
            let source = io::Error::from(record);
            NodeError::Storage { path: "raft.redb".into(), source }.code()
        };
        assert_eq!(code(RecordError::Format { found: 9 }), Code::FormatUnsupported);
        assert_eq!(code(RecordError::Empty), Code::DataDirDamaged);
    }

    #[test]
    fn damage_has_another_code_than_errors_that_may_pass() {
        assert_eq!(
            storage_code(&io::Error::other(redb::Error::Corrupted("a page".into()))),
            Code::DataDirDamaged
        );
        assert_eq!(storage_code(&io::Error::from_raw_os_error(libc::EMFILE)), Code::HostShort);
        assert_eq!(storage_code(&io::Error::from_raw_os_error(libc::EROFS)), Code::DataDirUnusable);
    }
}
