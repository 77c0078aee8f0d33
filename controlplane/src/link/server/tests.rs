//! Tests one connection with a real Raft: without a leader, and as a cluster of one node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use tokio::time::Instant;
use xsan_control_core::sample;
use xsan_control_core::state::command::{DataStarted, NewNode, NewVolume};
use xsan_control_core::timing::{LEADER_WAIT, RaftTiming};
use xsan_control_raft::sample::open;
use xsan_control_runtime::events::EventLog;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::ClusterId;
use xsan_protocol::map::Durability;

use super::*;

const INCARNATION: Incarnation = Incarnation(5);
const VM: VolumeId = VolumeId(1);

async fn server(directory: &Path) -> LinkServer {
    let (log, machine) = open(directory);
    let (timing, channels) =
        (RaftTiming::new(Duration::from_millis(400)), Channels::new(&ClusterId::default()));
    let cluster = ClusterId::default();
    let record = OwnRecord::new(log.clone(), NodeId(1));
    let started = RaftHandle::start(NodeId(1), &cluster, log, machine, timing, channels.clone());
    let handle = started.await.expect("Raft starts");
    let leader = Arc::new(Leader::new(handle.clone(), EventLog::default()));
    let link = Arc::default();
    let guests = Guests::new(
        handle.clone(),
        Arc::clone(&link),
        xsan_control_raft::peer::Nodes::new(channels.clone()),
        directory.to_owned(),
        xsan_protocol::guests::ClusterTag::default(),
    );
    let probes = Probes::new(handle.clone(), channels.addresses.clone(), Default::default(), 0);
    LinkServer {
        link,
        handle,
        leader,
        channels,
        cluster_id: "c1".into(),
        record,
        guests,
        probes,
        asked_peers: Default::default(),
        is_empty: Arc::new(|_| Box::pin(async { false })),
    }
}

/// Founds the cluster, and registers the node, its data process and a volume.
async fn found_cluster(server: &LinkServer) {
    server.handle.found_cluster("127.0.0.1:1").await.expect("the node has no log yet");
    let node = Command::AddNode(
        NewNode {
            cluster_id: "c1".into(),
            name: "n1".into(),
            address: "127.0.0.1".parse().expect("an address"),
            control_port: 1,
            failure_domain: String::new(),
            instance: 1,
            founder: true,
            feature_level: FeatureLevel::HIGHEST,
        }
        .into(),
    );
    let process = sample::process(StoreId(1), INCARNATION);
    let node_id = NodeId(1);
    let started = Command::DataStarted(DataStarted {
        node: node_id.0,
        process: Some((&process).into()),
        damaged_stores: vec![],
        replaces: 0,
    });
    let volume = Command::CreateVolume(
        NewVolume {
            name: "vm".into(),
            size_bytes: 1 << 30,
            replica_count: 1,
            policy: String::new(),
            durability: Durability::OnFlush,
            durability_is_given: false,
            access: Default::default(),
            default_replica_count: 0,
            created_unix_ms: 1,
            request: 1,
            group_count: 4,
        }
        .into(),
    );
    for command in [node, started, volume] {
        server.handle.propose(command).await.expect("the command is committed");
    }
}

fn message(request_id: u64, body: Body) -> LinkMessage {
    LinkMessage { request_id, body: Some(body) }
}

fn opens(name: &str) -> Body {
    Body::OpenVolume(proto::OpenVolume { name: name.into(), ..Default::default() })
}

fn status(open_volumes: &[u32]) -> Body {
    Body::Status(proto::DataStatus { open_volumes: open_volumes.to_vec(), ..proto::DataStatus::default() })
}

async fn wait_until_attached(server: &LinkServer, wanted: bool) {
    let mut state = server.handle.watch_state();
    let is = |state: &Arc<xsan_control_core::state::ClusterState>| {
        state.map().volumes[&VM].attached_nodes.is_empty() != wanted
    };
    let reached = tokio::time::timeout(Duration::from_secs(20), state.wait_for(is)).await;
    assert!(reached.is_ok(), "attached should be {wanted}");
}

/// Regression: opens ran one after the other, each for up to 10 s.
/// Opens and closes that did not fit into the queue were dropped without an answer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_open_is_answered_in_time_without_a_leader() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let server = server(directory.path()).await;
    let (mut data, control) = UnixStream::pair().expect("sockets");
    let (reader, _writer) = control.into_split();
    let (outbound, mut answers) = mpsc::channel::<LinkMessage>(OUTBOUND_MAX);
    let (attachments, reports) = (Attachments::default(), Reports::default());
    let count = 2 * OPENS_MAX as u64 + 10;
    let begin = Instant::now();
    let ask = async {
        for request in 1..=count {
            frame::write(&mut data, &message(request, opens("vm"))).await.expect("the server reads it");
        }
        std::future::pending::<()>().await;
    };
    let hear = async {
        let (mut answered, mut codes) = (BTreeSet::new(), BTreeMap::new());
        while (answered.len() as u64) < count {
            let answer = answers.recv().await.expect("the connection is open");
            let Some(Body::Error(error)) = answer.body else { panic!("{answer:?}") };
            assert!(answered.insert(answer.request_id), "answered twice");
            *codes.entry(error.code).or_insert(0) += 1;
        }
        codes
    };
    let codes = tokio::select! {
        _ = server.read(BufReader::new(reader), outbound, INCARNATION, &attachments, &reports) => panic!("the connection ends"),
        () = ask => unreachable!("it never ends"),
        codes = hear => codes,
    };
    let [busy, timeout] = [Code::Busy, Code::Timeout].map(|code| u32::from(code.number()));
    assert!(codes[&busy] >= 10, "{codes:?}");
    assert_eq!(codes[&busy] + codes[&timeout], count);
    assert!(begin.elapsed() < 2 * LEADER_WAIT, "{:?}", begin.elapsed());
    server.handle.shutdown().await;
}

/// Regression: a lost close left the volume attached.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attachments_follow_the_open_volumes_of_each_status() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let server = server(directory.path()).await;
    found_cluster(&server).await;
    let (mut data, control) = UnixStream::pair().expect("sockets");
    let (reader, _writer) = control.into_split();
    let (outbound, mut answers) = mpsc::channel::<LinkMessage>(OUTBOUND_MAX);
    let (attachments, reports) = (Attachments::default(), Reports::default());
    let play = async {
        let mut say = async |request, body| {
            frame::write(&mut data, &message(request, body)).await.expect("the server reads it");
        };
        say(0, status(&[])).await;
        say(1, opens("vm")).await;
        let answer = answers.recv().await.expect("an answer");
        assert!(matches!(answer.body, Some(Body::OpenVolumeReply(_))), "{answer:?}");
        wait_until_attached(&server, true).await;
        say(0, status(&[VM.0])).await;
        // The death of an earlier incarnation is noticed late.
        server.detach_all(Incarnation(4)).await;
        say(2, opens("none")).await;
        let answer = answers.recv().await.expect("an answer");
        assert!(matches!(answer.body, Some(Body::Error(_))), "{answer:?}");
        wait_until_attached(&server, true).await;
        say(0, status(&[])).await;
        wait_until_attached(&server, false).await;
        say(3, opens("vm")).await;
        let answer = answers.recv().await.expect("an answer");
        assert!(matches!(answer.body, Some(Body::OpenVolumeReply(_))), "{answer:?}");
        say(0, status(&[VM.0])).await;
        wait_until_attached(&server, true).await;
        say(0, Body::CloseVolume(proto::CloseVolume { volume: VM.0, is_stopping: false })).await;
        wait_until_attached(&server, false).await;
    };
    tokio::select! {
        _ = server.read(BufReader::new(reader), outbound, INCARNATION, &attachments, &reports) => panic!("the connection ends"),
        never = server.keep_attached(INCARNATION, &attachments) => match never {},
        () = play => {}
    }
    server.handle.shutdown().await;
}
