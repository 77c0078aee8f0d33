//! Nodes in one process, each with a simulated data process.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::BufReader;
use tokio::net::UnixStream;
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use xsan_common::config::Startup;
use xsan_control_core::time::BootTime;
use xsan_control_raft::log_store::RaftIdentity;
use xsan_control_runtime::frame;
use xsan_controlplane::node::{ControlNode, Settings};
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::ClusterId;
use xsan_protocol::map::ClusterMap;
use xsan_protocol::proto;
use xsan_protocol::proto::cluster_client::ClusterClient;
use xsan_protocol::proto::link_message::Body;
use xsan_protocol::proto::raft_client::RaftClient;

pub const DEADLINE: Duration = Duration::from_secs(30);

pub fn settings(directory: &Path, number: u8, startup: Startup) -> Settings {
    let ip = IpAddr::V4(Ipv4Addr::new(127, 0, 1, number));
    let free = TcpListener::bind(SocketAddr::new(ip, 0)).expect("loopback has all of 127/8");
    Settings {
        cluster: ClusterId { name: "test".into(), founding: 1 },
        name: format!("node-{number}"),
        client_ips: Vec::new(),
        bind_ip: ip,
        bind_port: free.local_addr().expect("the socket is bound").port(),
        failure_domain: String::new(),
        data_dir: directory.join(format!("node-{number}")),
        log_file: None,
        smart_command: None,
        local_api: None,
        web: xsan_common::config::Web { port: 0, ..Default::default() },
        founding_of_stores: 0,
        identity: RaftIdentity { instance: 1, node: if startup == Startup::Init { 1 } else { 0 } },
        startup,
        peers: Vec::new(),
        heartbeat_interval: Duration::from_millis(100),
        election_timeout: Duration::from_millis(1000),
        default_replica_count: 3,
        s3_domain: None,
        established: false,
    }
}

pub fn address(settings: &Settings) -> SocketAddr {
    SocketAddr::new(settings.bind_ip, settings.bind_port)
}

pub async fn start(settings: &Settings) -> ControlNode {
    // Logs appear if RUST_LOG is set. Another test of this process may have installed the subscriber.
    let filter = tracing_subscriber::EnvFilter::from_default_env();
    let shown = tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().try_init();
    drop(shown);
    std::fs::create_dir_all(&settings.data_dir).expect("a temporary directory");
    ControlNode::start(settings.clone()).await.expect("the node starts")
}

/// Requests the node's id from the cluster, like xsan-node. Retries until the cluster is founded.
pub async fn join(settings: &mut Settings) -> Result<(), tonic::Status> {
    let Startup::Join { address } = settings.startup else { return Ok(()) };
    settings.identity.instance = u64::from(settings.bind_port);
    let mut client = RaftClient::connect(format!("http://{address}")).await.expect("a member answers");
    let end = tokio::time::Instant::now() + DEADLINE;
    loop {
        let request = proto::JoinRequest {
            feature_level: FeatureLevel::HIGHEST.to_message(),
            cluster_id: settings.cluster.name.clone(),
            name: settings.name.clone(),
            address: settings.bind_ip.to_string(),
            control_port: u32::from(settings.bind_port),
            version_min: 1,
            version_max: 1,
            instance: settings.identity.instance,
            ..proto::JoinRequest::default()
        };
        match client.join(request).await {
            Ok(reply) => {
                let reply = reply.into_inner();
                settings.identity.node = reply.node_id;
                settings.cluster.founding = reply.founding;
                return Ok(());
            }
            Err(status) if status.code() == tonic::Code::Unavailable => {
                assert!(tokio::time::Instant::now() < end, "the cluster is not founded");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            Err(status) => return Err(status),
        }
    }
}

pub async fn client(settings: &Settings) -> ClusterClient<Channel> {
    ClusterClient::connect(format!("http://{}", address(settings))).await.expect("the API answers")
}

/// Waits for a condition. Fails with its name after `DEADLINE`.
pub async fn wait_for(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let end = tokio::time::Instant::now() + DEADLINE;
    while !condition().await {
        assert!(tokio::time::Instant::now() < end, "timed out while waiting for {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// The messages that a simulated data process has received.
#[derive(Clone, Debug, Default)]
pub struct Received {
    pub map: proto::ClusterMap,
    pub lease: u64,
    /// Shortest remaining time of a lease since the first one.
    pub margin_min: Option<Duration>,
    /// Whether a lease has ended before it was renewed.
    pub lapsed: bool,
}

/// A simulated data process: it sends a hello and statuses, and acts on maps at once.
pub struct FakeData {
    pub received: Arc<Mutex<Received>>,
    task: JoinHandle<()>,
    _shard: TcpListener,
}

impl FakeData {
    pub fn start(settings: &Settings, incarnation: u64) -> Self {
        let received = Arc::new(Mutex::new(Received::default()));
        let path = settings.data_dir.join("link.sock");
        let store = proto::Store {
            id: u64::from(settings.bind_port),
            capacity_bytes: 1 << 40,
            device: "/dev/x".into(),
            media: "ssd".into(),
            ..proto::Store::default()
        };
        // The kernel acknowledges the probes of other nodes.
        let shard = TcpListener::bind(SocketAddr::new(settings.bind_ip, 0)).expect("a port is free");
        let process = proto::DataProcess {
            incarnation,
            boot_id: 7,
            shard_ports: vec![shard.local_addr().expect("it is bound").port().into()],
            nbd_port: 10809,
            opens_stores: false,
            stores: vec![store],
        };
        let hello = proto::DataHello {
            pid: std::process::id(),
            process: Some(process),
            damaged_stores: vec![],
            feature_level: FeatureLevel::HIGHEST.to_message(),
            flushed_incarnation: 0,
        };
        let task = tokio::spawn(run(path, hello, Arc::clone(&received)));
        Self { received, task, _shard: shard }
    }

    pub fn received(&self) -> Received {
        self.received.lock().expect("no task panicked").clone()
    }

    pub fn has_lease(&self) -> bool {
        self.received().lease > xsan_control_raft::clock::now().0
    }
}

impl Drop for FakeData {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn run(path: std::path::PathBuf, hello: proto::DataHello, received: Arc<Mutex<Received>>) {
    let stream = UnixStream::connect(path).await.expect("the link is served");
    let (reader, mut writer) = stream.into_split();
    let message = |body| proto::LinkMessage { request_id: 0, body: Some(body) };
    let hello_process = hello.process.clone().expect("the hello names the process");
    frame::write(&mut writer, &message(Body::Hello(hello))).await.expect("linked");
    let incarnation = hello_process.incarnation;
    let map = {
        let received = Arc::clone(&received);
        move || received.lock().expect("no task panicked").map.clone()
    };
    let statuses = tokio::spawn(async move {
        loop {
            let map = map();
            let proposals = settled_by(&map, incarnation);
            let status = proto::DataStatus { map_version: map.version, ..proto::DataStatus::default() };
            for body in [Body::Status(status), Body::Proposals(proposals)] {
                if frame::write(&mut writer, &message(body)).await.is_err() {
                    return;
                }
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    let watched = Arc::clone(&received);
    let margins = tokio::spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_millis(5)).await;
            let mut received = watched.lock().expect("no task panicked");
            if received.lease != 0 {
                let left = BootTime(received.lease).since(xsan_control_raft::clock::now());
                received.lapsed |= left.is_zero();
                received.margin_min = Some(received.margin_min.map_or(left, |least| least.min(left)));
            }
        }
    });
    let mut reader = BufReader::new(reader);
    let mut change = proto::MapChange::default();
    while let Ok(Some(message)) = frame::read(&mut reader).await {
        let mut received = received.lock().expect("no task panicked");
        match message.body {
            Some(Body::MapChange(part)) => {
                change.append(part);
                if change.is_last {
                    let known = ClusterMap::try_from(received.map.clone()).expect("it was valid");
                    let map = known.changed_by(std::mem::take(&mut change)).expect("a change of this map");
                    received.map = (&map).into();
                }
            }
            Some(Body::Lease(lease)) => {
                // A granted lease is never withdrawn or shortened. It only expires.
                received.lapsed |= lease.until_boottime_ns < received.lease.max(1);
                received.lease = lease.until_boottime_ns;
            }
            _ => {}
        }
    }
    statuses.abort();
    margins.abort();
}

/// Proposes to settle every epoch that this data process leads. It has no peers to ask first.
fn settled_by(map: &proto::ClusterMap, incarnation: u64) -> proto::GroupProposals {
    let own = map.nodes.iter().find(|node| node.data.as_ref().is_some_and(|d| d.incarnation == incarnation));
    let own = own.map_or(0, |node| node.id);
    let open = map.groups.iter().filter(|group| group.primary == own && !group.former.is_empty());
    let settle = |group: &proto::Group| proto::GroupProposal {
        link_answers: false,
        group: group.id,
        epoch: group.epoch,
        node: own,
        change: proto::group_proposal::Change::Settle as i32,
    };
    proto::GroupProposals { proposals: open.map(settle).collect() }
}
