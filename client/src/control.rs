//! Client of the control plane. It asks one node of a list, and tries the others if that one does not answer.
//!
//! Used by the command line tools and by xsan-node. Knows no data path.
//!
//! Invariants
//! - A change that must not run twice is sent again only if it certainly did not run.
//!   A later error of a change that may have run is marked as `uncertain`.
//! - A client with several addresses sends a change only to a node that has just answered.
//! - No call takes longer than `Options::deadline`.

mod buckets;
mod hosts;
mod mirrors;
mod nodes;
mod plain;
mod security;
mod stores;
mod tasks;
mod volumes;

use std::collections::HashMap;
use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use xsan_protocol::backoff::Backoff;
use xsan_protocol::calls::{self, ClusterCall, Effect};
use xsan_protocol::error::{Code, Retry};
use xsan_protocol::grpc::{AnyReply, AnyRequest, Boxed, Call};
use xsan_protocol::proto;
use xsan_rpc::{Credentials, Dialer};

use crate::address::Address;
use crate::error::{ClientError, Refusal};
use crate::identity::{Identity, refusal_of};

/// Waits between two rounds over the nodes.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// The time that a normal answer may take. A node waits up to 3 s for the answers of other nodes.
const ANSWER_MAX: Duration = Duration::from_secs(4);
/// The time for the question whether a node answers. The node needs no other node for it.
const PROBE_MAX: Duration = Duration::from_millis(1500);
/// A node holds a change for 10 s before it reports that there is no quorum.
const HOLD_MAX: Duration = Duration::from_millis(10_500);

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

/// A client of one cluster. Clones share its connections.
#[derive(Clone)]
pub struct ControlClient {
    options: Options,
    identity: Arc<Identity>,
    state: Arc<Mutex<State>>,
}

struct State {
    /// The addresses in the order of attempts. The address that answered last is first.
    addresses: Vec<Address>,
    /// Each connection, and whether it was made without a key.
    channels: HashMap<Address, (Channel, bool)>,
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
    /// The request was not sent, because the node did not answer the question before it.
    Silent(Duration),
    Refused(Refusal),
    /// The request was not sent, because the handshake has failed. Another node may be the right one.
    Untrusted(Refusal),
    /// The request was sent and may have been carried out.
    Broken,
    TimedOut(Duration),
    NotXsan(String),
}

/// The results of a call's earlier attempts.
#[derive(Default)]
struct Earlier {
    /// The first node that may have carried out the request without a clear answer.
    in_doubt: Option<Address>,
    /// The last refusal whose cause may end by itself, such as a missing quorum.
    refusal: Option<Refusal>,
}

impl ControlClient {
    /// Creates a client of the nodes at `addresses`, which are tried in this order.
    /// The client connects with its first call.
    ///
    /// # Panics
    /// `addresses` is empty.
    pub fn new(addresses: Vec<Address>, options: Options) -> Self {
        assert!(!addresses.is_empty());
        let state = Arc::new(Mutex::new(State { addresses, channels: HashMap::new() }));
        Self { options, identity: Arc::new(Identity::Fixed(Dialer::Plain)), state }
    }

    /// Acts as a user of a secure cluster, also for volumes, objects and files.
    pub fn with_credentials(self, credentials: &Credentials) -> Self {
        self.with_dialer(credentials.dialer())
    }

    /// Makes all connections with `dialer`.
    pub fn with_dialer(self, dialer: Dialer) -> Self {
        self.with_identity(Identity::Fixed(dialer))
    }

    /// Acts as an operator in the secure cluster of this host's node, if that node's Unix `socket` admits the user.
    ///
    /// Towards other clusters, the client stays without credentials.
    pub fn with_local_node(self, socket: PathBuf) -> Self {
        self.with_identity(Identity::Host { socket, pass: Mutex::default() })
    }

    /// Returns a client that waits at least this long for an answer.
    #[must_use]
    pub fn with_timeout_at_least(&self, wait: Duration) -> Self {
        let (attempt_timeout, deadline) =
            (self.options.attempt_timeout.max(wait), self.options.deadline.max(wait));
        Self { options: Options { attempt_timeout, deadline, ..self.options }, ..self.clone() }
    }

    fn with_identity(self, identity: Identity) -> Self {
        Self { identity: Arc::new(identity), ..Self::new(self.addresses(), self.options) }
    }

    /// Returns the dialer for the other ports of the nodes, for example for [`crate::Disk::open_with`].
    pub async fn dialer(&self) -> Dialer {
        self.identity.present().await
    }

    /// Whether a refusal for lack of credentials may end with the next call of this client.
    pub(crate) fn may_have_pass(&self) -> bool {
        self.identity.may_have_pass()
    }

    /// From now on tries the nodes at `addresses` first, and earlier known ones after them.
    pub fn ask_first(&self, mut addresses: Vec<Address>) {
        let mut state = self.state();
        state.addresses.retain(|known| !addresses.contains(known));
        addresses.append(&mut state.addresses);
        state.addresses = addresses;
    }

    /// Returns a client with the same addresses, whose list can change without effect on this one.
    pub(crate) fn separate(&self) -> Self {
        let state = self.state();
        let state = State { addresses: state.addresses.clone(), channels: state.channels.clone() };
        Self {
            options: self.options,
            identity: Arc::clone(&self.identity),
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Returns a client that asks only the node at this address. `None`: the one that this client asks first.
    #[must_use]
    pub fn only_at(&self, address: Option<Address>) -> Self {
        let client = self.separate();
        let address = address.unwrap_or_else(|| client.addresses().swap_remove(0));
        client.state().addresses = vec![address];
        client
    }

    pub(crate) const fn options(&self) -> Options {
        self.options
    }

    /// Joins the cluster. The call may be repeated: a node that has never served gets the same id again.
    pub async fn join(&self, request: proto::JoinRequest) -> Result<proto::JoinReply, ClientError> {
        self.call_as::<calls::Join>(Effect::Repeatable, request).await
    }

    fn call<C: ClusterCall>(
        &self,
        request: C::Request,
    ) -> impl Future<Output = Result<C::Reply, ClientError>> {
        self.call_as::<C>(C::EFFECT, request)
    }

    /// For a call whose effect depends on its request.
    async fn call_as<C: Call>(&self, effect: Effect, request: C::Request) -> Result<C::Reply, ClientError> {
        // Scripts take these answers for "healthy", "safe to stop", "created" and "copied".
        let has_content = [
            calls::ClusterStatus::PATH,
            calls::PlanStop::PATH,
            calls::CreateVolume::PATH,
            calls::CreateSnapshots::PATH,
            calls::CloneSnapshot::PATH,
            calls::RollBackVolume::PATH,
            calls::CheckNetwork::PATH,
            calls::ChangeMirror::PATH,
        ]
        .contains(&C::PATH);
        let request =
            if has_content { AnyRequest::with_content::<C>(&request) } else { AnyRequest::of::<C>(&request) };
        Ok(self.send(effect, request).await?.of::<C>())
    }

    /// Tries one node after the other until one answers, a refusal is final, or the deadline has passed.
    fn send(&self, effect: Effect, request: AnyRequest) -> Boxed<'_, Result<AnyReply, ClientError>> {
        Box::pin(async move {
            let begin = Instant::now();
            let deadline = begin + self.options.deadline;
            let mut backoff = BACKOFF;
            let mut earlier = Earlier::default();
            loop {
                match self.round(effect, &request, deadline, &mut earlier).await {
                    Ok(answer) => return Ok(answer),
                    Err(RoundError::Final(error)) => return Err(self.final_error(error, earlier)),
                    Err(RoundError::Retry { error, at_once }) => {
                        let last = match error {
                            ClientError::Unreachable { .. } => {
                                deadline.min(begin + self.options.unreachable_deadline)
                            }
                            _ => deadline,
                        };
                        let delay = backoff.next_delay();
                        if Instant::now() + delay >= last {
                            return Err(self.final_error(error, earlier));
                        }
                        if !at_once {
                            sleep(delay).await;
                        }
                        // The sleep may have taken longer than planned.
                        if Instant::now() >= deadline {
                            return Err(self.final_error(error, earlier));
                        }
                    }
                }
            }
        })
    }

    /// Returns the error of a whole call.
    ///
    /// The deadline may have cut the last attempt short. The reason of an earlier refusal then says more.
    fn final_error(&self, error: ClientError, Earlier { in_doubt, refusal }: Earlier) -> ClientError {
        match (error, refusal) {
            (ClientError::Timeout { after, .. }, Some(refusal)) if after < self.options.attempt_timeout => {
                ClientError::Refused(Refusal { uncertain: in_doubt.is_some(), ..refusal })
            }
            (error, _) => error.after_attempt(in_doubt),
        }
    }

    /// Tries each node once, while there is time.
    /// The error of a node that answers takes precedence over a failed connection.
    async fn round(
        &self,
        effect: Effect,
        request: &AnyRequest,
        deadline: Instant,
        earlier: &mut Earlier,
    ) -> Result<AnyReply, RoundError> {
        let addresses = self.addresses();
        let in_doubt = &mut earlier.in_doubt;
        let mut unreachable = None;
        let mut error = None;
        for (address, others) in addresses.iter().zip((0..addresses.len() as u32).rev()) {
            if Instant::now() >= deadline && (error.is_some() || unreachable.is_some()) {
                break;
            }
            let failure = match self.attempt(address, effect, deadline, others, request).await {
                Ok(answer) => {
                    self.prefer(address);
                    return Ok(answer);
                }
                Err(error) => error,
            };
            let address = address.clone();
            match failure {
                AttemptError::NoConnection(reason) => unreachable = Some(reason),
                AttemptError::Untrusted(refusal) => drop(error.get_or_insert(ClientError::Refused(refusal))),
                AttemptError::Silent(after) => {
                    error.get_or_insert(ClientError::Timeout { address, after, uncertain: false });
                }
                AttemptError::Refused(mut refusal) => {
                    refusal.uncertain = in_doubt.is_some();
                    let retry = refusal.retry();
                    let leader = refusal.object.parse::<SocketAddr>().ok().map(Address::from);
                    // The request may already be in the leader's log.
                    // The leader may have lost its quorum, failed to write its log, or be stopping.
                    let in_log = matches!(refusal.code(), Some(Code::NoQuorum | Code::Busy));
                    mark_in_doubt(in_log && effect != Effect::Read, in_doubt, &address);
                    if retry == Retry::Backoff {
                        earlier.refusal = Some(refusal.clone());
                    }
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
            ClientError::Refused(ref refusal) if refusal.retry() == Retry::Never => {
                Err(RoundError::Final(error))
            }
            error => Err(RoundError::Retry { error, at_once: false }),
        }
    }

    /// Sends the request to the node at `address`, and leaves time for `others` further nodes.
    async fn attempt(
        &self,
        address: &Address,
        effect: Effect,
        deadline: Instant,
        others: u32,
        request: &AnyRequest,
    ) -> Result<AnyReply, AttemptError> {
        let left = || deadline.saturating_duration_since(Instant::now());
        let too_late = || AttemptError::NoConnection("no connection in time".to_owned());
        let connecting = timeout(time_share(left(), others), self.channel(address));
        let (channel, is_plain) = connecting.await.map_err(|_| too_late())??;
        if effect != Effect::Read && self.state().addresses.len() > 1 {
            let wait = PROBE_MAX.min(self.options.attempt_timeout).min(time_share(left(), others));
            self.probe(address, channel.clone(), wait).await?;
        }
        let wait = self.options.attempt_timeout.min(answer_time(effect, left(), others));
        if wait.is_zero() {
            return Err(too_late());
        }
        let status = match timeout(wait, request.send(channel)).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(status)) => status,
            Err(_) => {
                self.forget(address);
                return Err(AttemptError::TimedOut(wait));
            }
        };
        if let Some(refusal) = Refusal::from_status(&status) {
            // The cluster may have become secure since this connection was made.
            if refusal.code() == Some(Code::CredentialsNeeded)
                && is_plain
                && self.identity.choose(address).await.uses_tls()
            {
                self.state().channels.retain(|_, (_, is_plain)| !*is_plain);
                return Err(AttemptError::NoConnection(refusal.message));
            }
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

    /// Checks that a node answers. The kernel accepts connections for a process that hangs.
    async fn probe(&self, address: &Address, channel: Channel, wait: Duration) -> Result<(), AttemptError> {
        let request =
            AnyRequest::of::<calls::GetMap>(&proto::GetMapRequest { only_nodes: true, ..Default::default() });
        let failure = match timeout(wait, request.send(channel)).await {
            Ok(Err(status)) if is_transport(&status) => AttemptError::NoConnection(root_cause(&status)),
            Ok(_) => return Ok(()),
            Err(_) => AttemptError::Silent(wait),
        };
        self.forget(address);
        Err(failure)
    }

    /// Returns the connection to `address`, and connects first if there is none.
    async fn channel(&self, address: &Address) -> Result<(Channel, bool), AttemptError> {
        if let Some(channel) = self.state().channels.get(address) {
            return Ok(channel.clone());
        }
        let endpoint = Endpoint::from_shared(address.uri())
            .map_err(|error| AttemptError::NoConnection(error.to_string()))?
            .connect_timeout(self.options.connect_timeout)
            .tcp_nodelay(true)
            .keep_alive_while_idle(true)
            .http2_keep_alive_interval(Duration::from_secs(10));
        let dialer = self.identity.choose(address).await;
        let connected =
            if address.is_socket() { endpoint.connect().await } else { dialer.channel(&endpoint).await };
        let channel = connected.map_err(|error| {
            refusal_of(&error, address)
                .map_or_else(|| AttemptError::NoConnection(root_cause(&error)), AttemptError::Untrusted)
        })?;
        let channel = (channel, !dialer.uses_tls());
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

/// Returns the time that a node gets for its answer, if `others` further nodes may be tried.
fn answer_time(effect: Effect, left: Duration, others: u32) -> Duration {
    match effect {
        // The change is sent to no other node, so it may use all the time that is left.
        Effect::Once => left,
        // With equal shares, no node would get the time to name a missing quorum.
        Effect::Repeatable if left > HOLD_MAX => time_share(left, others).max(HOLD_MAX),
        Effect::Repeatable | Effect::Read => time_share(left, others),
    }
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
pub(crate) fn root_cause(error: &dyn std::error::Error) -> String {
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
