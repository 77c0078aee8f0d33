//! New nodes that start together: with `--peers`, each finds out whether its cluster exists already.
//!
//! While a node is in no cluster, it greets every connection to its control port with one line.
//! A member speaks gRPC there instead.
//!
//! Invariant: a founder founds only after every peer has said that it is in no cluster.
//! Silence is no such answer. So a founder that has lost its data directory never founds a second cluster.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use xsan_client::{Address, AddressError, ClientError, ControlClient, Options};
use xsan_common::config::{Cluster, FieldError};

use crate::error::NodeError;

const GREETING: &str = "XSAN-NEW-NODE";
const GREETING_BYTES_MAX: u64 = 512;
const CONNECT_WAIT: Duration = Duration::from_secs(2);
const GREETING_WAIT: Duration = Duration::from_millis(300);
const ASK_INTERVAL: Duration = Duration::from_millis(200);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// One address of `--peers`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    address: Address,
    has_port: bool,
}

impl FromStr for Peer {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let text = text.trim();
        let address: Address = text.parse()?;
        Ok(Self { has_port: text.contains(':') && text.parse::<std::net::IpAddr>().is_err(), address })
    }
}

impl Peer {
    /// The peer as `HOST:PORT`. Without a port of its own, it has that of this node.
    pub fn with_port(&self, own_port: u16) -> String {
        let text = self.address.to_string();
        match text.rsplit_once(':') {
            Some((host, _)) if !self.has_port => format!("{host}:{own_port}"),
            _ => text,
        }
    }
}

/// The line of a node that is in no cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Greeting {
    /// A random number, by which a node recognises itself.
    process: u64,
    founds: bool,
    cluster: String,
}

impl fmt::Display for Greeting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{GREETING} {} {} {}",
            self.process,
            if self.founds { "founds" } else { "joins" },
            self.cluster
        )
    }
}

impl Greeting {
    fn parse(line: &str) -> Option<Self> {
        let words: Vec<&str> = line.strip_suffix('\n')?.split(' ').collect();
        let [GREETING, process, role @ ("founds" | "joins"), cluster] = words[..] else { return None };
        Some(Self { process: process.parse().ok()?, founds: role == "founds", cluster: cluster.to_owned() })
    }
}

enum Answer {
    New(Greeting),
    Member(SocketAddr),
    /// The reason.
    Silent(String),
}

async fn ask(peer: &str) -> Answer {
    let connected =
        timeout(CONNECT_WAIT, TcpStream::connect(peer)).await.unwrap_or_else(|late| Err(late.into()));
    let (address, stream) = match connected.and_then(|stream| Ok((stream.peer_addr()?, stream))) {
        Ok(connected) => connected,
        Err(error) => return Answer::Silent(error.to_string()),
    };
    let mut line = String::new();
    // Whatever goes wrong here, the line is then no greeting.
    let _ =
        timeout(GREETING_WAIT, BufReader::new(stream.take(GREETING_BYTES_MAX)).read_line(&mut line)).await;
    if let Some(greeting) = Greeting::parse(&line) {
        return Answer::New(greeting);
    }
    let options =
        Options { deadline: CONNECT_WAIT, unreachable_deadline: Duration::ZERO, ..Options::default() };
    let client = ControlClient::new(vec![address.into()], options);
    let answer = match client.authority().await {
        // Earlier releases lack that call.
        Err(ClientError::NotXsan { .. }) => client.cluster_status().await.map(drop),
        answer => answer.map(drop),
    };
    match answer {
        Ok(()) | Err(ClientError::Refused(_)) => Answer::Member(address),
        Err(error) => Answer::Silent(error.to_string()),
    }
}

/// Waits until this node knows what to do. Returns a member to join, or `None` if the node may found the cluster.
pub async fn meet(
    cluster: &Cluster,
    peers: &[String],
    founds: bool,
) -> Result<Option<SocketAddr>, NodeError> {
    let address = cluster.control_address();
    let listener = TcpListener::bind(address).await.map_err(NodeError::System)?;
    let own = Greeting {
        process: xsan_common::host::random::number(),
        founds,
        cluster: cluster.cluster_id.clone(),
    };
    let greet = async {
        loop {
            match listener.accept().await {
                // A peer that misses the line asks again.
                Ok((mut stream, _)) => drop(stream.write_all(own.to_string().as_bytes()).await),
                Err(_) => sleep(ASK_INTERVAL).await,
            }
        }
    };
    tokio::select! {
        never = greet => never,
        decided = decide(&own, peers) => decided,
    }
}

async fn decide(own: &Greeting, peers: &[String]) -> Result<Option<SocketAddr>, NodeError> {
    let mut report_at = Instant::now();
    loop {
        let asked = peers.iter().cloned().map(|peer| async move { (ask(&peer).await, peer) });
        let (mut asked, mut silent, mut rival) = (JoinSet::from_iter(asked), Vec::new(), None);
        while let Some(answer) = asked.join_next().await {
            match answer.expect("asking does not panic") {
                (Answer::Member(address), _) => return Ok(Some(address)),
                (Answer::Silent(why), peer) => silent.push(format!("{peer}: {why}")),
                (Answer::New(other), peer) if other.cluster != own.cluster => {
                    silent.push(format!("{peer}: it waits for cluster {}", other.cluster));
                }
                (Answer::New(other), peer) if other.founds && other.process != own.process => {
                    rival = Some(peer)
                }
                (Answer::New(_), _) => {}
            }
        }
        match rival {
            Some(peer) if own.founds => {
                let problem = format!(
                    "{peer} has --init-cluster too; give it to one node, and --join-cluster to the others"
                );
                return Err(NodeError::Field { source: FieldError { field: "--peers".into(), problem } });
            }
            None if own.founds && silent.is_empty() => return Ok(None),
            _ => {}
        }
        if Instant::now() >= report_at {
            let goal = if own.founds {
                "until all peers have answered, before it founds the cluster"
            } else {
                "until a peer has founded the cluster"
            };
            tracing::info!(silent = silent.join("; "), "the node waits {goal}");
            report_at += REPORT_INTERVAL;
        }
        sleep(ASK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use xsan_common::config::NodeConfig;

    use super::*;

    fn node(last: u8, cluster_id: &str) -> Cluster {
        let (cluster_id, bind_ip) = (cluster_id.to_owned(), [127, 0, 76, last].into());
        Cluster { cluster_id, bind_ip, ..NodeConfig::default().cluster }
    }

    fn peers(lasts: &[u8]) -> Vec<String> {
        lasts.iter().map(|last| format!("127.0.76.{last}:8080")).collect()
    }

    #[test]
    fn a_peer_without_a_port_has_that_of_this_node() {
        let peer = |text: &str| text.parse::<Peer>().expect("an address").with_port(81);
        assert_eq!(
            ["a", " a:8080", "fd00::1", "[fd00::1]:9"].map(peer),
            ["a:81", "a:8080", "[fd00::1]:81", "[fd00::1]:9"]
        );
    }

    #[tokio::test]
    async fn a_founder_waits_for_every_peer_of_its_cluster() {
        let (all, nodes) = (peers(&[1, 2, 3]), [node(1, "c"), node(2, "c"), node(3, "other"), node(3, "c")]);
        let mut founder = Box::pin(meet(&nodes[0], &all, true));
        let mut second = Box::pin(meet(&nodes[1], &all, false));
        let early = async {
            tokio::select! {
                _ = &mut founder => "the founder",
                _ = &mut second => "the second node",
                _ = async { sleep(3 * ASK_INTERVAL).await; meet(&nodes[2], &all, false).await } => "the stranger",
            }
        };
        assert_eq!(timeout(6 * ASK_INTERVAL, early).await.ok(), None, "it has not waited");
        tokio::select! {
            decided = founder => assert_eq!(decided.expect("no rival"), None),
            _ = second => panic!("there is no member"),
            _ = meet(&nodes[3], &all, false) => panic!("there is no member"),
        }
    }

    #[tokio::test]
    async fn of_two_founders_none_founds() {
        let (all, nodes) = (peers(&[4, 5]), [node(4, "c"), node(5, "c")]);
        let first = tokio::select! {
            one = meet(&nodes[0], &all, true) => one,
            other = meet(&nodes[1], &all, true) => other,
        };
        assert!(first.expect_err("they are rivals").to_string().contains("has --init-cluster too"));
    }
}
