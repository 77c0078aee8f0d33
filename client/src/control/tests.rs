//! Tests of the client with scripted control planes, over real sockets.

use std::sync::atomic::{AtomicUsize, Ordering};

use prost::Message;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response};
use xsan_protocol::proto::cluster_server::{Cluster, ClusterServer};

use super::*;

/// One answer of a scripted node. The last answer of a script repeats.
#[derive(Clone, Debug)]
enum Answer {
    Good,
    GoodAfter(Duration),
    Refuse(Code, &'static str, &'static str),
    RefuseNumber(u32),
    LeaderIs(Address),
    /// The node answers the question before a change, but not the request.
    Hang,
    /// The node answers nothing.
    Frozen,
    Plain(tonic::Code),
}

#[derive(Clone)]
struct Node {
    script: Arc<Vec<Answer>>,
    calls: Arc<AtomicUsize>,
}

fn refusal(code: u32, object: &str, message: &str) -> Status {
    let detail = proto::ErrorDetail { code, object: object.into(), message: message.into() };
    Status::with_details(tonic::Code::FailedPrecondition, message, detail.encode_to_vec().into())
}

impl Node {
    async fn next<T>(&self, good: T) -> Result<Response<T>, Status> {
        let call = self.calls.fetch_add(1, Ordering::SeqCst);
        match self.script.get(call).or(self.script.last()).expect("a script has an answer").clone() {
            Answer::Good => Ok(Response::new(good)),
            Answer::GoodAfter(time) => {
                sleep(time).await;
                Ok(Response::new(good))
            }
            Answer::Refuse(code, object, message) => Err(refusal(code.number().into(), object, message)),
            Answer::RefuseNumber(number) => Err(refusal(number, "thing", "message of a newer release")),
            Answer::LeaderIs(address) => {
                Err(refusal(Code::NotLeader.number().into(), &address.to_string(), "not me"))
            }
            Answer::Hang | Answer::Frozen => std::future::pending().await,
            Answer::Plain(code) => Err(Status::new(code, "plain")),
        }
    }
}

macro_rules! service {
    ($($method:ident($request:ident) -> $reply:ident $({ $field:ident })?;)*) => {
        #[tonic::async_trait]
        impl Cluster for Node {
            async fn get_map(&self, request: Request<proto::GetMapRequest>) -> Result<Response<proto::ClusterMap>, Status> {
                // The question before a change is no step of the script.
                match (request.into_inner().only_nodes, &self.script[..]) {
                    (true, [Answer::Frozen]) => std::future::pending().await,
                    (true, _) => Ok(Response::new(proto::ClusterMap::default())),
                    (false, _) => self.next(proto::ClusterMap::default()).await,
                }
            }

            $(async fn $method(&self, _: Request<proto::$request>) -> Result<Response<proto::$reply>, Status> {
                let good = proto::$reply::default();
                $(let good = proto::$reply { $field: "a".into(), ..good };)?
                self.next(good).await
            })*
        }
    };
}

service! {
    cluster_status(ClusterStatusRequest) -> ClusterStatusReply { cluster_id };
    get_node(GetNodeRequest) -> NodeStatus;
    create_volume(CreateVolumeRequest) -> Volume { name };
    list_volumes(ListVolumesRequest) -> ListVolumesReply;
    get_volume(GetVolumeRequest) -> VolumeStatus;
    resize_volume(ResizeVolumeRequest) -> Volume;
    delete_volume(DeleteVolumeRequest) -> DeleteVolumeReply;
    locate_block(LocateBlockRequest) -> LocateBlockReply;
    perf_stats(PerfStatsRequest) -> PerfStatsReply;
    set_maintenance(SetMaintenanceRequest) -> NodePlan;
    plan_stop(PlanStopRequest) -> NodePlan;
}

async fn node(script: &[Answer]) -> (Address, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = Address::from(listener.local_addr().expect("bound"));
    let calls = Arc::new(AtomicUsize::new(0));
    let node = Node { script: Arc::new(script.to_vec()), calls: calls.clone() };
    let server = Server::builder().add_service(ClusterServer::new(node));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    (address, calls)
}

/// Returns an address at which nothing listens.
async fn unused_address() -> Address {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    listener.local_addr().expect("bound").into()
}

/// Returns an address that accepts no connections, because the queue of its listener is full.
/// The queue stays full as long as the returned sockets are kept.
async fn full_listener() -> (Address, (TcpListener, Vec<TcpStream>)) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).expect("a port");
    let listener = socket.listen(1).expect("the socket listens");
    let address = listener.local_addr().expect("bound");
    let mut queued = Vec::new();
    while let Ok(stream) = timeout(Duration::from_millis(50), TcpStream::connect(address)).await {
        queued.push(stream.expect("the socket listens"));
    }
    (address.into(), (listener, queued))
}

fn client(addresses: &[&Address]) -> ControlClient {
    let options = Options {
        connect_timeout: Duration::from_millis(500),
        attempt_timeout: Duration::from_millis(300),
        deadline: Duration::from_millis(1500),
        unreachable_deadline: Duration::from_millis(300),
    };
    ControlClient::new(addresses.iter().map(|address| (*address).clone()).collect(), options)
}

/// A client with only a deadline, as the command line tools create for a short `--timeout`.
fn client_with_deadline(addresses: &[&Address]) -> ControlClient {
    let limit = Duration::from_secs(2);
    let options = Options {
        connect_timeout: limit,
        attempt_timeout: limit,
        deadline: limit,
        unreachable_deadline: limit,
    };
    ControlClient::new(addresses.iter().map(|address| (*address).clone()).collect(), options)
}

fn create() -> proto::CreateVolumeRequest {
    proto::CreateVolumeRequest { name: "vm-1".into(), size_bytes: 1 << 30, ..Default::default() }
}

#[tokio::test]
async fn every_call_reaches_the_node() {
    let (address, calls) = node(&[Answer::Good]).await;
    let client = client(&[&address]);
    client.cluster_status().await.expect("an answer");
    client.get_map().await.expect("an answer");
    client.get_node("node-001").await.expect("an answer");
    client.create_volume(create()).await.expect("an answer");
    client.list_volumes().await.expect("an answer");
    client.get_volume("vm-1").await.expect("an answer");
    client.resize_volume(proto::ResizeVolumeRequest::default()).await.expect("an answer");
    client.delete_volume("vm-1").await.expect("an answer");
    client.locate_block("vm-1", 7).await.expect("an answer");
    client.perf_stats(None).await.expect("an answer");
    assert_eq!(calls.load(Ordering::SeqCst), 10);
}

#[tokio::test]
async fn the_next_node_answers_for_a_dead_one_and_is_tried_first_afterwards() {
    let dead = unused_address().await;
    let (address, calls) = node(&[Answer::Good]).await;
    let client = client(&[&dead, &address]);
    client.create_volume(create()).await.expect("the second node answers");
    assert_eq!(client.addresses(), [address, dead]);
    assert_eq!(calls.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn an_unreachable_cluster_is_reported_with_the_addresses() {
    let dead = unused_address().await;
    let error = client(&[&dead]).cluster_status().await.expect_err("nothing listens");
    assert_eq!(error.code(), Code::Unreachable);
    assert!(!error.is_uncertain());
    assert_eq!(error.to_string(), format!("{dead}: nothing answers (connection refused)"));
}

#[tokio::test]
async fn a_refusal_is_final_and_keeps_its_number_and_message() {
    let (address, calls) =
        node(&[Answer::Refuse(Code::VolumeExists, "volume vm-1", "volume vm-1 exists already")]).await;
    let error = client(&[&address]).create_volume(create()).await.expect_err("refused");
    assert_eq!(error.code(), Code::VolumeExists);
    assert_eq!(error.to_string(), "volume vm-1 exists already");
    assert!(!error.is_uncertain());
    assert_eq!(calls.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_number_of_a_newer_release_is_kept() {
    let (address, _) = node(&[Answer::RefuseNumber(999)]).await;
    let error = client(&[&address]).get_map().await.expect_err("refused");
    assert!(matches!(&error, ClientError::Refused(refusal) if refusal.number == 999), "{error:?}");
    assert_eq!(error.to_string(), "thing: message of a newer release");
}

#[tokio::test]
async fn a_call_without_a_quorum_is_retried() {
    let no = Answer::Refuse(Code::NoQuorum, "", "");
    let (address, calls) = node(&[no.clone(), no, Answer::Good]).await;
    client(&[&address]).cluster_status().await.expect("the third attempt is answered");
    assert_eq!(calls.load(Ordering::SeqCst), 3);
}

mod timed {
    use super::*;

    /// `snapshot create` failed after 12 s while the first node of its list hung.
    #[tokio::test]
    async fn a_change_is_sent_only_to_a_node_that_answers() {
        let (frozen, lost) = node(&[Answer::Frozen]).await;
        let (good, calls) = node(&[Answer::Good]).await;
        client(&[&frozen, &good]).create_volume(create()).await.expect("the second node answers");
        let error = client(&[&frozen, &frozen]).create_volume(create()).await.expect_err("no answer");
        assert!(matches!(error, ClientError::Timeout { uncertain: false, .. }), "{error:?}");
        assert_eq!([lost, calls].map(|calls| calls.load(Ordering::SeqCst)), [0, 1]);
    }

    /// The second attempt had less time than a node needs to report the missing quorum again.
    #[tokio::test]
    async fn a_shortened_last_attempt_does_not_hide_the_refusal() {
        let script = [Answer::Refuse(Code::NoQuorum, "", "no leader"), Answer::Hang];
        let ((alone, _), (first, _), (hanging, _)) =
            (node(&script).await, node(&script).await, node(&[Answer::Hang]).await);
        for addresses in [&[&alone][..], &[&first, &hanging]] {
            let error = client_with_deadline(addresses).create_volume(create()).await.expect_err("no quorum");
            assert_eq!((error.code(), error.is_uncertain()), (Code::NoQuorum, true), "{error}");
        }
    }

    #[tokio::test]
    async fn a_permanent_loss_of_quorum_ends_the_call_at_the_deadline() {
        let (address, calls) = node(&[Answer::Refuse(Code::NoQuorum, "", "no leader")]).await;
        let begin = Instant::now();
        let error = client(&[&address]).cluster_status().await.expect_err("there is no quorum");
        assert_eq!(error.code(), Code::NoQuorum);
        assert!(begin.elapsed() < Duration::from_secs(2));
        assert!(calls.load(Ordering::SeqCst) > 2);
    }

    /// With `--timeout 10 --address A,B`, node A once used all the time.
    /// The client then reported for B: "no answer within 0 s".
    #[tokio::test]
    async fn a_short_deadline_leaves_time_for_the_next_node() {
        let (hanging, _) = node(&[Answer::Hang]).await;
        let (good, _) = node(&[Answer::Good]).await;
        client_with_deadline(&[&hanging, &good]).get_map().await.expect("the second node answers");
        client_with_deadline(&[&hanging, &hanging, &good]).get_map().await.expect("the last node answers");
    }

    #[tokio::test]
    async fn a_failed_connection_leaves_time_for_the_next_node() {
        let (unconnected, _queue) = full_listener().await;
        let (good, calls) = node(&[Answer::Good]).await;
        client_with_deadline(&[&unconnected, &good])
            .create_volume(create())
            .await
            .expect("the second node answers");
        assert_eq!(calls.load(Ordering::SeqCst), 1);
        let begin = Instant::now();
        let error =
            client_with_deadline(&[&unconnected, &unconnected]).get_map().await.expect_err("no connection");
        assert_eq!(error.code(), Code::Unreachable);
        assert!(begin.elapsed() < Duration::from_secs(3), "{:?}", begin.elapsed());
    }

    #[tokio::test]
    async fn when_all_nodes_hang_each_gets_time_and_the_call_ends_at_the_deadline() {
        let (first, first_calls) = node(&[Answer::Hang]).await;
        let (last, last_calls) = node(&[Answer::Hang]).await;
        let begin = Instant::now();
        let error = client_with_deadline(&[&first, &last]).get_map().await.expect_err("no answer");
        assert!(begin.elapsed() < Duration::from_secs(3), "{:?}", begin.elapsed());
        let ClientError::Timeout { address, after, uncertain: false } = &error else { panic!("{error:?}") };
        assert_eq!(*address, last);
        assert!(*after >= Duration::from_millis(800), "{error}");
        assert_eq!([first_calls, last_calls].map(|calls| calls.load(Ordering::SeqCst)), [1, 1]);
    }

    /// A node may hold a change during an election, and no other node may get the request meanwhile.
    #[tokio::test]
    async fn a_change_that_must_not_run_twice_may_use_all_the_time() {
        let (slow, _) = node(&[Answer::GoodAfter(Duration::from_millis(1400))]).await;
        let (good, calls) = node(&[Answer::Good]).await;
        client_with_deadline(&[&slow, &good]).create_volume(create()).await.expect("the first node answers");
        assert_eq!(calls.load(Ordering::SeqCst), 0);
    }
}

/// The next leader may commit the first attempt, so the second one finds the volume that the first created.
/// A leader whose log failed, or that is stopping, answers `Busy`: its log may also have the first attempt.
#[tokio::test]
async fn a_refusal_after_an_uncertain_attempt_says_so() {
    for first in [Code::NoQuorum, Code::Busy] {
        let exists = Answer::Refuse(Code::VolumeExists, "volume vm-1", "volume vm-1 exists already");
        let (address, _) = node(&[Answer::Refuse(first, "", ""), exists]).await;
        let error = client(&[&address]).create_volume(create()).await.expect_err("refused");
        assert_eq!(error.code(), Code::VolumeExists);
        assert!(error.is_uncertain());
        assert!(error.to_string().contains("an earlier attempt"), "{error}");
    }
}

#[tokio::test]
async fn the_client_follows_a_follower_to_the_leader() {
    let (leader, _) = node(&[Answer::Good]).await;
    let (follower, calls) = node(&[Answer::LeaderIs(leader.clone())]).await;
    let client = client(&[&follower]);
    client.create_volume(create()).await.expect("the leader answers");
    assert_eq!(client.addresses(), [leader, follower]);
    assert_eq!(calls.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_read_goes_to_the_next_node_when_one_hangs() {
    let (hanging, _) = node(&[Answer::Hang]).await;
    let (good, _) = node(&[Answer::Good]).await;
    client(&[&hanging, &good]).get_map().await.expect("the second node answers");
}

#[tokio::test]
async fn a_change_is_not_repeated_after_a_timeout() {
    let (hanging, _) = node(&[Answer::Hang]).await;
    let (good, calls) = node(&[Answer::Good]).await;
    let error = client(&[&hanging, &good]).create_volume(create()).await.expect_err("no answer");
    assert_eq!(error.code(), Code::Timeout);
    assert!(error.is_uncertain());
    assert!(error.to_string().contains("may or may not"), "{error}");
    assert_eq!(calls.load(Ordering::SeqCst), 0);
}

#[test]
fn each_node_gets_its_share_of_the_time() {
    let seconds = Duration::from_secs;
    assert_eq!(time_share(seconds(15), 0), seconds(15));
    assert_eq!(time_share(seconds(10), 1), seconds(5));
    assert_eq!(time_share(seconds(15), 2), seconds(5));
    // With many nodes, the first ones still get the time that a normal answer may take.
    assert_eq!(time_share(seconds(15), 7), seconds(4));
    assert_eq!(time_share(seconds(3), 7), Duration::from_millis(1500));
    assert_eq!(time_share(Duration::ZERO, 1), Duration::ZERO);
    assert_eq!(answer_time(Effect::Repeatable, seconds(15), 2), HOLD_MAX);
    assert_eq!(answer_time(Effect::Repeatable, seconds(10), 1), seconds(5));
}

#[tokio::test]
async fn added_nodes_are_tried_before_the_known_ones() {
    let (first, second, third) = (unused_address().await, unused_address().await, unused_address().await);
    let client = client(&[&first, &second]);
    client.ask_first(vec![third.clone(), second.clone()]);
    assert_eq!(client.addresses(), [third, second, first]);
}

#[tokio::test]
async fn a_resize_is_repeated_after_a_timeout() {
    let (hanging, _) = node(&[Answer::Hang]).await;
    let (good, _) = node(&[Answer::Good]).await;
    let request = proto::ResizeVolumeRequest::default();
    client(&[&hanging, &good]).resize_volume(request).await.expect("the second node answers");
}

/// A node died after it had forwarded a join, and the next nodes were down.
/// The caller was then told that the request had not been sent.
#[tokio::test]
async fn a_repeatable_change_that_was_sent_stays_uncertain() {
    let (broken, calls) = node(&[Answer::Plain(tonic::Code::Unavailable)]).await;
    let error = client(&[&broken])
        .set_maintenance(proto::SetMaintenanceRequest::default())
        .await
        .expect_err("no answer");
    assert!(calls.load(Ordering::SeqCst) > 0);
    assert!(error.is_uncertain(), "{error}");
    let read = client(&[&broken]).list_volumes().await.expect_err("no answer");
    assert!(!read.is_uncertain(), "{read}");
    let unreachable =
        || ClientError::Unreachable { addresses: vec![broken.clone()], reason: "refused".into() };
    assert!(unreachable().after_attempt(Some(broken.clone())).is_uncertain());
    assert!(!unreachable().after_attempt(None).is_uncertain());
}

#[tokio::test]
async fn another_service_is_not_mistaken_for_a_control_plane() {
    let (address, _) = node(&[Answer::Plain(tonic::Code::Unimplemented)]).await;
    let error = client(&[&address]).get_map().await.expect_err("no such method");
    assert_eq!(error.code(), Code::Unsupported);
    let (address, _) = node(&[Answer::Good]).await;
    let error = client(&[&address]).plan_stop("node-001").await.expect_err("an empty plan has no refusal");
    assert_eq!(error.code(), Code::Unsupported);
}

#[tokio::test]
async fn the_client_reconnects_to_a_restarted_node() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let socket = listener.local_addr().expect("bound");
    let serve = |listener| {
        let node = Node { script: Arc::new(vec![Answer::Good]), calls: Arc::default() };
        let server = Server::builder().add_service(ClusterServer::new(node));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)))
    };
    let first = serve(listener);
    let client = client(&[&socket.into()]);
    client.get_map().await.expect("an answer");
    first.abort();
    let _ = first.await;
    let again = TcpListener::bind(socket).await.expect("the port is free again");
    serve(again);
    client.get_map().await.expect("an answer of the restarted node");
}

/// The detail's message may start with the error number, like the message of the status.
#[tokio::test]
async fn the_error_number_is_not_shown_twice() {
    let words = "error 305 VolumeExists: volume vm-1 exists already";
    let (address, _) = node(&[Answer::Refuse(Code::VolumeExists, "volume vm-1", words)]).await;
    let error = client(&[&address]).create_volume(create()).await.expect_err("refused");
    assert_eq!(error.to_string(), "volume vm-1 exists already");
}

#[test]
fn addresses_have_a_default_port() {
    let show = |text: &str| text.parse::<Address>().map(|address| address.to_string());
    assert_eq!(show("10.0.0.1"), Ok("10.0.0.1:8080".into()));
    assert_eq!(show("10.0.0.1:81"), Ok("10.0.0.1:81".into()));
    assert_eq!(show("fd00::1"), Ok("[fd00::1]:8080".into()));
    assert_eq!(show("[fd00::1]"), show("fd00::1"));
    assert_eq!(show("[fd00::1]:9"), Ok("[fd00::1]:9".into()));
    assert_eq!(show("node-1.example.com"), Ok("node-1.example.com:8080".into()));
    for bad in ["", ":8080", "host:", "host:0", "host:99999", "1.2.3.4:0", "a b", "http://x", "[1.2.3.4]"] {
        assert!(show(bad).is_err(), "{bad}");
    }
}
