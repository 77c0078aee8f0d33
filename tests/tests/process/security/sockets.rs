//! Lists the sockets of a node, and tries those that do not speak gRPC with all the secrets of one caller.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use prost::Message;
use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use rustls::{ClientConnection, StreamOwned};
use serde_json::Value;
use tonic::transport::Endpoint;
use xsan_protocol::ids::NodeId;
use xsan_protocol::nvme::{self, DISCOVERY_NQN};
use xsan_protocol::proto::raft_client::RaftClient;
use xsan_protocol::proto::{Heartbeat, Removed, heartbeat};
use xsan_protocol::wire::header::{HEADER_SIZE, Header};
use xsan_rpc::Dialer;
use xsan_tests::cluster::Cluster;
use xsan_tests::faults::garbage::hello;
use xsan_tests::load::nvme::{Identity, Queue, status, status_of};
use xsan_tests::load::{nbd, objects};
use xsan_tests::support::tools::run;
use xsan_trust::seal::Seals;
use xsan_trust::{Directory, tls};

use super::outsiders::{DATA, NAME, NQN};
use super::{S3_PORT, ask_as, wait_listens};

const ANSWER_WAIT: Duration = Duration::from_secs(20);
const NBD_ABORT: u32 = 2;
const NBD_LIST: u32 = 3;
const NBD_STARTTLS: u32 = 5;
const NOBODY: u32 = 65534;

/// The lines of `ss` for the listening sockets of the first node.
fn listening(cluster: &Cluster, kinds: &[&str]) -> Vec<Vec<String>> {
    let pids = ["xsan-control", "xsan-data", "xsan-meta"]
        .map(|name| format!("pid={},", cluster.node(0).child(name).unwrap().pid));
    let network = format!("--net=/proc/{}/ns/net", cluster.node(0).child("xsan-control").unwrap().pid);
    let list = [&network, "ss", "--listening", "--numeric", "--processes", "--no-header"];
    let sockets = run("nsenter", list.iter().chain(kinds));
    let sockets = sockets.unwrap().stdout;
    let own = sockets.lines().filter(|line| pids.iter().any(|pid| line.contains(pid)));
    own.map(|line| line.split_whitespace().map(str::to_owned).collect()).collect()
}

/// A node behind a switch has an address that this namespace cannot bind.
fn own_address(node: SocketAddr) -> std::net::IpAddr {
    if node.ip().is_loopback() { node.ip() } else { std::net::Ipv4Addr::UNSPECIFIED.into() }
}

/// The Unix sockets of the first node, as paths below the cluster's directory.
pub fn listening_locally(cluster: &Cluster) -> Vec<PathBuf> {
    let path = |words: Vec<String>| {
        let below = Path::new(&words[4]).strip_prefix(cluster.directory());
        below.unwrap_or_else(|_| panic!("{words:?} is not in the cluster's directory")).to_owned()
    };
    listening(cluster, &["--unix"]).into_iter().map(path).collect()
}

/// Runs `work` on a thread without rights. It gets a path to `directory` that needs no rights for the directories above.
pub fn as_nobody<T: Send>(directory: &Path, work: impl FnOnce(&Path) -> T + Send) -> T {
    let directory = File::open(directory).unwrap();
    let run = || {
        let (user, group) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
        set_thread_groups(&[]).unwrap();
        set_thread_res_gid(group, group, group).unwrap();
        set_thread_res_uid(user, user, user).unwrap();
        work(Path::new(&format!("/proc/self/fd/{}", directory.as_raw_fd())))
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap())
}

/// An access key and its secret, as curl takes them.
pub struct S3Key(String);

impl S3Key {
    pub fn of(cluster: &Cluster, user: &str, buckets: &str) -> Self {
        let key = ask_as(
            cluster,
            user,
            &format!("--json key create {user}-key --buckets {buckets} --with-tenants"),
        );
        let key: Value = serde_json::from_str(&key).unwrap();
        let field = |name: &str| key[name].as_str().unwrap();
        Self(format!("{}:{}", field("access_key"), field("secret_key")))
    }
}

/// The things that a caller has got.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Reach {
    pub volume: bool,
    pub object: bool,
    pub names: bool,
    pub shard: bool,
    pub heartbeat: bool,
}

pub struct Caller {
    pub name: &'static str,
    pub dialer: Dialer,
    pub s3_key: Option<S3Key>,
    /// The agreement of a node with the first one.
    pub seals: Option<Seals>,
}

trait Duplex: Read + Write {}
impl<T: Read + Write> Duplex for T {}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(ANSWER_WAIT)).unwrap();
    stream
}

/// Returns the bytes that arrive until the server closes the connection. A silent server fails the test.
fn exchange(stream: &mut dyn Duplex, request: &[u8], bytes_max: u64) -> Vec<u8> {
    let mut answer = Vec::new();
    let sent = stream.write_all(request).and_then(|()| stream.flush());
    let result = sent.and_then(|()| stream.take(bytes_max).read_to_end(&mut answer));
    assert!(!result.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock), "no end after {answer:?}");
    answer
}

fn nbd_option(option: u32) -> Vec<u8> {
    [&b"IHAVEOPT"[..], &option.to_be_bytes(), &[0; 4]].concat()
}

/// NVMe has no TLS, so a network that is not allowed gets nothing, even under the name of a host without a secret.
fn try_nvme(address: SocketAddr) {
    let host = Identity { nqn: NQN.to_owned(), subsystem: DISCOVERY_NQN.to_owned(), ..Identity::default() };
    assert_eq!(status_of(Queue::connect(address, &host, 0, u16::MAX)), Some(status::INVALID_HOST));
}

fn contains(bytes: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(bytes).contains(text)
}

impl Caller {
    pub const fn new(name: &'static str, dialer: Dialer) -> Self {
        Self { name, dialer, s3_key: None, seals: None }
    }

    /// Stops a node, and takes its place: its key, and an agreement with the first node on the seals of heartbeats.
    pub fn node(cluster: &mut Cluster, index: usize) -> Self {
        cluster.stop_node(index).unwrap();
        let (directory, id) = (Directory::of(&cluster.node(index).data_dir), index as u32 + 1);
        let authority = directory.roster().unwrap().authority.unwrap().certificate;
        let dialer = Dialer::with_key(&directory.node_key().unwrap(), None, &authority).unwrap();
        let endpoint = Endpoint::from_shared(format!("http://{}", cluster.node(0).control)).unwrap();
        let mut seals = Seals::new(id);
        let agree =
            async { RaftClient::new(dialer.lazy_channel(&endpoint)).get_beat_key(seals.key_for(1)).await };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let theirs = runtime.block_on(agree).unwrap();
        seals.on_key(1, theirs.get_ref());
        Self { seals: Some(seals), ..Self::new("a node", dialer) }
    }

    /// Goes on with TLS, if the caller has a key.
    fn secure(&self, stream: TcpStream, protocols: &[&[u8]]) -> Box<dyn Duplex> {
        let Dialer::Tls(config) = &self.dialer else { return Box::new(stream) };
        let mut config = (**config).clone();
        config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        Box::new(StreamOwned::new(ClientConnection::new(config.into(), tls::node_name()).unwrap(), stream))
    }

    /// Sends options and requests to the NBD server, and returns its answers.
    fn ask_nbd(&self, cluster: &Cluster, requests: &[Vec<u8>]) -> Vec<u8> {
        // Root on the node's own host needs no credentials.
        let nbd = cluster.node(0).nbd;
        let mut stream = as_nobody(cluster.directory(), |_| connect(nbd));
        stream.read_exact(&mut [0; 18]).unwrap();
        stream.write_all(&1_u32.to_be_bytes()).unwrap();
        if self.dialer.uses_tls() {
            let answer = exchange(&mut stream, &nbd_option(NBD_STARTTLS), 20);
            assert_eq!(answer[12..16], 1_u32.to_be_bytes(), "STARTTLS is refused");
        }
        exchange(&mut *self.secure(stream, &[]), &requests.concat(), 1 << 20)
    }

    /// Whether a shard answers a hello, under the caller's own number or that of any other node.
    pub fn reaches_shard(&self, cluster: &Cluster) -> bool {
        let (node, cluster_id) = (cluster.node(0), cluster.node(0).cluster_id().unwrap());
        (0..4).any(|id| {
            let mut stream = self.secure(connect(node.data), &[tls::FRAMES]);
            let answer = exchange(&mut *stream, &hello(NodeId(id), cluster_id.clone()), HEADER_SIZE as u64);
            answer.first_chunk().is_some_and(|bytes| Header::decode(bytes).unwrap().status.is_none())
        })
    }

    fn ask_s3(&self, address: SocketAddr, path: &str) -> String {
        let signature = self.s3_key.iter().flat_map(|S3Key(key)| {
            [
                "--aws-sigv4",
                "aws:amz:us-east-1:s3",
                "-H",
                "x-amz-content-sha256: UNSIGNED-PAYLOAD",
                "--user",
                key,
            ]
        });
        let uris = ["http", "https"].map(|scheme| format!("{scheme}://{address}/{path}"));
        let arguments = ["--silent", "--insecure"].into_iter().chain(signature);
        run("curl", arguments.chain(uris.iter().map(String::as_str))).unwrap().stdout
    }

    /// Tells the first node that it was removed. Returns whether it answers.
    pub fn report_removal(&mut self, cluster: &Cluster) -> bool {
        let (node, body) = (cluster.node(0), Some(heartbeat::Body::Removed(Removed { node: 1 })));
        let beat = Heartbeat { cluster: node.cluster_id().unwrap().digest(), body }.encode_to_vec();
        let sealed = self.seals.as_mut().map(|seals| seals.seal(&beat, 1).unwrap());
        let socket = UdpSocket::bind((own_address(node.control), 0)).unwrap();
        socket.send_to(&sealed.unwrap_or(beat), node.control).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
        socket.recv(&mut [0; 2000]).is_ok()
    }

    /// Tries the sockets of the first node. A socket that neither this function nor `call_all` tries fails the test.
    pub fn reach(&mut self, cluster: &Cluster) -> Reach {
        let node = cluster.node(0);
        let s3 = SocketAddr::new(node.control.ip(), S3_PORT);
        wait_listens(s3);
        wait_listens(node.web());
        let nvme = [nvme::PORT, nvme::DISCOVERY_PORT].map(|port| SocketAddr::new(node.nbd.ip(), port));
        nvme.into_iter().for_each(try_nvme);
        let tried = [node.control, objects::address(cluster, 0), node.nbd, node.data, s3, node.web()];
        let tried = tried.into_iter().chain(nvme).map(|at| ("tcp", at));
        let found = listening(cluster, &["--tcp", "--udp"]);
        assert_eq!(
            BTreeSet::from_iter(
                found.iter().map(|words| (&words[0][..], words[4].parse::<SocketAddr>().unwrap().port()))
            ),
            tried.chain([("udp", node.control)]).map(|(kind, at)| (kind, at.port())).collect()
        );

        let read = |volume| {
            let [read, end] = [(nbd::COMMAND_READ, 4096), (nbd::COMMAND_DISCONNECT, 0)]
                .map(|(command, length)| nbd::request_header(command, 0, 1, 0, length).to_vec());
            self.ask_nbd(cluster, &[nbd::go_option(volume), read, end])
        };
        let (present, absent) = (read(NAME), read("absent"));
        let shows_volume =
            String::from_utf8_lossy(&present).replace(NAME, "absent") != String::from_utf8_lossy(&absent);
        let exports = self.ask_nbd(cluster, &[nbd_option(NBD_LIST), nbd_option(NBD_ABORT)]);
        // The tests of the page try its tickets.
        let page = ["api/volumes", "metrics"].map(|path| self.ask_s3(node.web(), path)).concat();
        Reach {
            volume: contains(&present, DATA),
            object: self.ask_s3(s3, "secret/item").contains(DATA),
            names: shows_volume
                || contains(&exports, NAME)
                || self.ask_s3(s3, "").contains(NAME)
                || page.contains(NAME),
            shard: self.reaches_shard(cluster),
            heartbeat: self.report_removal(cluster),
        }
    }
}
