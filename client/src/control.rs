//! Client of the control plane. It asks one node of a list, and tries the others if that one does not answer.
//!
//! Used by the command line tools and by xsan-node. Knows no data path.
//!
//! Invariants
//! - A change that must not run twice is sent again only if it certainly did not run.
//!   A later error of a change that may have run is marked as `uncertain`.
//! - No call takes longer than `Options::deadline`.

mod hosts;
mod nodes;
mod volumes;

use std::collections::HashMap;
use std::future::Future;
use std::path::Path;
use std::str::FromStr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{fmt, net::SocketAddr};

use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};
use xsan_protocol::error::{Code, Retry};
use xsan_protocol::limits::API_MESSAGE_MAX;
use xsan_protocol::proto;
use xsan_protocol::proto::cluster_client::ClusterClient;
use xsan_protocol::proto::raft_client::RaftClient;

use crate::error::{ClientError, Refusal};

/// The control plane's port if an address names none.
const PORT_DEFAULT: u16 = 8080;
const BACKOFF_FIRST: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The time that a normal answer may take. A node waits up to 3 s for the answers of other nodes.
const ANSWER_MAX: Duration = Duration::from_secs(4);

/// The host and port of a node's control plane, or its Unix socket.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Address(String);

/// The text is not an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not an address; write HOST or HOST:PORT, as 192.168.1.10:8080 or [fd00::1]:8080")]
pub struct AddressError(String);

impl Address {
    /// Returns the address of a Unix socket on this host.
    pub fn of_socket(path: &Path) -> Self {
        // Only the first character distinguishes a path from a host.
        Self(std::path::absolute(path).as_deref().unwrap_or(path).display().to_string())
    }

    fn uri(&self) -> String {
        format!("{}://{self}", if self.0.starts_with('/') { "unix" } else { "http" })
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let error = || AddressError(text.to_owned());
        if let Ok(ip) = text.parse() {
            return Ok(Self(SocketAddr::new(ip, PORT_DEFAULT).to_string()));
        }
        if let Ok(address) = text.parse::<SocketAddr>() {
            return if address.port() == 0 { Err(error()) } else { Ok(Self(address.to_string())) };
        }
        let (host, port) = match text.split_once(':') {
            Some((host, port)) => (host, port.parse().ok().filter(|port| *port != 0).ok_or_else(error)?),
            None => (text, PORT_DEFAULT),
        };
        let is_host =
            !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
        if is_host { Ok(Self(format!("{host}:{port}"))) } else { Err(error()) }
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self(address.to_string())
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Time limits of a client's calls.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Limit for a connection to one node.
    pub connect_timeout: Duration,
    /// Limit for one answer, after which another node is tried.
    /// The limit is shorter if the deadline must leave time for other nodes.
    pub attempt_timeout: Duration,
    /// Limit for the whole call, with all its attempts.
    pub deadline: Duration,
    /// Limit for the whole call while no address answers. It is short because an address may be mistyped.
    pub unreachable_deadline: Duration,
}

impl Default for Options {
    /// A node may hold a change for 10 s during an election. The default deadline is longer than that.
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(2),
            attempt_timeout: Duration::from_secs(12),
            deadline: Duration::from_secs(15),
            unreachable_deadline: Duration::from_secs(3),
        }
    }
}

/// The effect of running a call twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    /// The call changes nothing.
    Read,
    /// A second run leads to the same result, so the call may always be repeated.
    Repeatable,
    /// A second run is refused or makes another change.
    Once,
}

/// A client of one cluster. Clones share its connections.
#[derive(Clone)]
pub struct ControlClient {
    options: Options,
    state: Arc<Mutex<State>>,
}

struct State {
    /// The addresses in the order of attempts. The address that answered last is first.
    addresses: Vec<Address>,
    channels: HashMap<Address, Channel>,
}

/// The result of a round over all addresses without an answer.
enum RoundError {
    /// Another attempt would fail too, or must not be made.
    Final(ClientError),
    /// Another round may succeed. `at_once`: a node named the leader, so the round starts without a delay.
    Retry { error: ClientError, at_once: bool },
}

/// The result of one attempt at one address without an answer.
enum AttemptError {
    /// The request was not sent.
    NoConnection(String),
    Refused(Refusal),
    /// The request was sent and may have been carried out.
    Broken,
    TimedOut(Duration),
    NotXsan(String),
}

fn cluster(channel: Channel) -> ClusterClient<Channel> {
    ClusterClient::new(channel).max_decoding_message_size(API_MESSAGE_MAX)
}

impl ControlClient {
    /// Creates a client of the nodes at `addresses`, which are tried in this order.
    /// The client connects with its first call.
    ///
    /// # Panics
    /// `addresses` is empty.
    pub fn new(addresses: Vec<Address>, options: Options) -> Self {
        assert!(!addresses.is_empty());
        Self { options, state: Arc::new(Mutex::new(State { addresses, channels: HashMap::new() })) }
    }

    /// From now on tries the nodes at `addresses` first, and earlier known ones after them.
    pub fn ask_first(&self, mut addresses: Vec<Address>) {
        let mut state = self.state();
        state.addresses.retain(|known| !addresses.contains(known));
        addresses.append(&mut state.addresses);
        state.addresses = addresses;
    }

    /// Joins the cluster. The call may be repeated: a node that has never served gets the same id again.
    pub async fn join(&self, request: proto::JoinRequest) -> Result<proto::JoinReply, ClientError> {
        self.call(Effect::Repeatable, request, |channel, request| async move {
            RaftClient::new(channel).join(request).await
        })
        .await
    }

    /// Tries one node after the other until one answers, a refusal is final, or the deadline has passed.
    async fn call<Q, T, F, Fut>(&self, effect: Effect, request: Q, ask: F) -> Result<T, ClientError>
    where
        Q: Clone,
        F: Fn(Channel, Q) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let begin = Instant::now();
        let deadline = begin + self.options.deadline;
        let mut backoff = BACKOFF_FIRST;
        // The first node that may have carried out the request without a clear answer.
        let mut in_doubt = None;
        loop {
            match self.round(effect, &request, &ask, deadline, &mut in_doubt).await {
                Ok(answer) => return Ok(answer),
                Err(RoundError::Final(error)) => return Err(error.after_attempt(in_doubt)),
                Err(RoundError::Retry { error, at_once }) => {
                    let last = match error {
                        ClientError::Unreachable { .. } => {
                            deadline.min(begin + self.options.unreachable_deadline)
                        }
                        _ => deadline,
                    };
                    if Instant::now() + backoff >= last {
                        return Err(error.after_attempt(in_doubt));
                    }
                    if !at_once {
                        sleep(backoff).await;
                    }
                    // The sleep may have taken longer than planned.
                    if Instant::now() >= deadline {
                        return Err(error.after_attempt(in_doubt));
                    }
                    backoff = (backoff * 2).min(BACKOFF_MAX);
                }
            }
        }
    }

    /// Tries each node once, while there is time.
    /// The error of a node that answers takes precedence over a failed connection.
    async fn round<Q, T, F, Fut>(
        &self,
        effect: Effect,
        request: &Q,
        ask: &F,
        deadline: Instant,
        in_doubt: &mut Option<Address>,
    ) -> Result<T, RoundError>
    where
        Q: Clone,
        F: Fn(Channel, Q) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let addresses = self.addresses();
        let mut unreachable = None;
        let mut error = None;
        for (address, others) in addresses.iter().zip((0..addresses.len() as u32).rev()) {
            if Instant::now() >= deadline && (error.is_some() || unreachable.is_some()) {
                break;
            }
            let ask = |channel| ask(channel, request.clone());
            let failure = match self.attempt(address, effect, deadline, others, ask).await {
                Ok(answer) => {
                    self.prefer(address);
                    return Ok(answer);
                }
                Err(error) => error,
            };
            let address = address.clone();
            match failure {
                AttemptError::NoConnection(reason) => unreachable = Some(reason),
                AttemptError::Refused(mut refusal) => {
                    refusal.uncertain = in_doubt.is_some();
                    let retry = refusal.retry();
                    let leader = refusal.object.parse::<SocketAddr>().ok().map(Address::from);
                    // The request may already be in the leader's log.
                    // The leader may have lost its quorum, failed to write its log, or be stopping.
                    let in_log = matches!(refusal.code(), Some(Code::NoQuorum | Code::Busy));
                    mark_in_doubt(in_log && effect != Effect::Read, in_doubt, &address);
                    let refused = ClientError::Refused(refusal);
                    match (retry, leader) {
                        (Retry::Never, _) => return Err(RoundError::Final(refused)),
                        (Retry::Refresh, Some(leader)) if self.prefer(&leader) => {
                            return Err(RoundError::Retry { error: refused, at_once: true });
                        }
                        _ => error = Some(refused),
                    }
                }
                AttemptError::Broken | AttemptError::TimedOut(_) => {
                    let uncertain = effect != Effect::Read;
                    mark_in_doubt(uncertain, in_doubt, &address);
                    let silence = match failure {
                        AttemptError::TimedOut(after) => ClientError::Timeout { address, after, uncertain },
                        _ => ClientError::Broken { address, uncertain },
                    };
                    if effect == Effect::Once {
                        return Err(RoundError::Final(silence));
                    }
                    error = Some(silence);
                }
                AttemptError::NotXsan(reason) => error = Some(ClientError::NotXsan { address, reason }),
            }
        }
        let error = error.unwrap_or_else(|| {
            let reason = unreachable.expect("without an answer or an error, no connection was made");
            ClientError::Unreachable { addresses, reason }
        });
        match error {
            ClientError::NotXsan { .. } => Err(RoundError::Final(error)),
            error => Err(RoundError::Retry { error, at_once: false }),
        }
    }

    /// Sends the request to the node at `address`, and leaves time for `others` further nodes.
    async fn attempt<T, Fut>(
        &self,
        address: &Address,
        effect: Effect,
        deadline: Instant,
        others: u32,
        ask: impl FnOnce(Channel) -> Fut,
    ) -> Result<T, AttemptError>
    where
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let left = || deadline.saturating_duration_since(Instant::now());
        let too_late = || AttemptError::NoConnection("no connection in time".to_owned());
        let connecting = timeout(time_share(left(), others), self.channel(address));
        let channel = connecting.await.map_err(|_| too_late())?.map_err(AttemptError::NoConnection)?;
        // A change that must not run twice is sent to no other node, so it may use all the time that is left.
        let others = if effect == Effect::Once { 0 } else { others };
        let wait = self.options.attempt_timeout.min(time_share(left(), others));
        if wait.is_zero() {
            return Err(too_late());
        }
        let status = match timeout(wait, ask(channel)).await {
            Ok(Ok(answer)) => return Ok(answer.into_inner()),
            Ok(Err(status)) => status,
            Err(_) => {
                self.forget(address);
                return Err(AttemptError::TimedOut(wait));
            }
        };
        if let Some(refusal) = Refusal::from_status(&status) {
            return Err(AttemptError::Refused(refusal));
        }
        self.forget(address);
        Err(match status.code() {
            tonic::Code::Unavailable | tonic::Code::Cancelled => AttemptError::Broken,
            tonic::Code::DeadlineExceeded => AttemptError::TimedOut(wait),
            _ if is_transport(&status) => AttemptError::Broken,
            _ => AttemptError::NotXsan(status.message().to_owned()),
        })
    }

    /// Returns the connection to `address`, and connects first if there is none.
    async fn channel(&self, address: &Address) -> Result<Channel, String> {
        if let Some(channel) = self.state().channels.get(address) {
            return Ok(channel.clone());
        }
        let endpoint = Endpoint::from_shared(address.uri())
            .map_err(|error| error.to_string())?
            .connect_timeout(self.options.connect_timeout)
            .tcp_nodelay(true)
            .keep_alive_while_idle(true)
            .http2_keep_alive_interval(Duration::from_secs(10));
        let channel = endpoint.connect().await.map_err(|error| root_cause(&error))?;
        self.state().channels.insert(address.clone(), channel.clone());
        Ok(channel)
    }

    fn forget(&self, address: &Address) {
        self.state().channels.remove(address);
    }

    fn addresses(&self) -> Vec<Address> {
        self.state().addresses.clone()
    }

    /// Moves `address` to the front of the list. Returns false if it is there already.
    fn prefer(&self, address: &Address) -> bool {
        let addresses = &mut self.state().addresses;
        if addresses.first() == Some(address) {
            return false;
        }
        addresses.retain(|other| other != address);
        addresses.insert(0, address.clone());
        true
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        // No code panics while it holds the lock, and the state is valid at every moment.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the time that one node may take of the time `left`, if `others` further nodes may be tried.
///
/// Each node gets an equal share, or `ANSWER_MAX` if that is longer.
/// At least half of the time always remains for the others.
fn time_share(left: Duration, others: u32) -> Duration {
    (left / (others + 1)).max(ANSWER_MAX.min(left / 2))
}

fn mark_in_doubt(uncertain: bool, in_doubt: &mut Option<Address>, address: &Address) {
    if uncertain {
        in_doubt.get_or_insert_with(|| address.clone());
    }
}

/// Whether the status comes from a failed connection, and not from the node.
/// A status that came over the network has no source.
fn is_transport(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
}

/// Returns the root cause of `error`, for example `connection refused`.
/// The errors above it only say "transport error".
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    // The operating system's error number is removed, because XSAN shows an error number of its own.
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or_default().to_lowercase()
}

#[cfg(test)]
mod tests;
