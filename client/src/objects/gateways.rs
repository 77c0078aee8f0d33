//! Chooses the node for each attempt of a call, and decides whether another attempt follows.
//!
//! A call tries each known node once. Then it waits, asks the cluster for the nodes again, and starts over.
//! Pings of HTTP/2 reveal a node that hangs. A node that answers pings but not the call gets `stall_max`.

use std::collections::HashMap;
use std::fmt;
use std::future::pending;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use xsan_protocol::backoff::Backoff;
use xsan_protocol::error::{Code, Retry};
use xsan_protocol::grpc::{AnyReply, AnyRequest, Boxed, Call};
use xsan_protocol::limits::API_MESSAGE_MAX;
use xsan_protocol::objects::file_system_of;
use xsan_protocol::proto::objects_client::ObjectsClient;

use crate::address::Address;
use crate::control::{ControlClient, root_cause};
use crate::error::{ClientError, Refusal};

/// Waits between two rounds over the nodes.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(25), Duration::from_millis(500));
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// A connection ends if a ping has no answer for this long.
const PING_WAIT: Duration = Duration::from_secs(2);
/// The same for an upload that cannot be repeated, or whose pings may wait behind its data on a slow link.
const PING_WAIT_LONG: Duration = Duration::from_secs(20);
/// Limit for a new list of nodes while an old one is known.
const REFRESH_WAIT: Duration = Duration::from_secs(5);
/// After this time without a list of nodes, the client checks that the target of the call exists.
const LIST_WAIT: Duration = Duration::from_millis(300);
/// Data of one download that may wait in this process.
const STREAM_WINDOW: u32 = 4 << 20;
/// So large that downloads which the program does not read block no other call.
const CONNECTION_WINDOW: u32 = 1 << 30;

pub type Service = ObjectsClient<Channel>;

fn service(channel: Channel) -> Service {
    ObjectsClient::new(channel).max_decoding_message_size(API_MESSAGE_MAX)
}

/// The bucket or file system of a call.
#[derive(Clone, Copy, Debug)]
pub enum Target<'a> {
    Bucket(&'a str),
    FileSystem(&'a str),
}

impl Target<'_> {
    const fn missing(self) -> Code {
        match self {
            Self::Bucket(_) => Code::BucketNotFound,
            Self::FileSystem(_) => Code::FileSystemNotFound,
        }
    }
}

impl fmt::Display for Target<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bucket(name) => write!(f, "bucket {name}"),
            Self::FileSystem(name) => write!(f, "file system {name}"),
        }
    }
}

/// The known nodes, and the connections to them.
pub struct Gateways {
    pub control: ControlClient,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// In the order of attempts. The node that failed last is at the end.
    addresses: Vec<Address>,
    channels: HashMap<Address, Channel>,
}

/// The end of an attempt without a reply.
pub enum Failure {
    Status(Status),
    /// The node made no progress for this long.
    Stalled(Duration),
}

impl Gateways {
    pub fn new(control: ControlClient) -> Self {
        Self { control, state: Mutex::default() }
    }

    /// The time without progress after which another node is tried. It leaves a part of the deadline for that.
    pub fn stall_max(&self) -> Duration {
        let options = self.control.options();
        options.attempt_timeout.min(options.deadline * 2 / 3)
    }

    /// Waits for one step of an attempt.
    pub async fn step<T>(&self, step: impl Future<Output = Result<T, Status>>) -> Result<T, Failure> {
        let wait = self.stall_max();
        timeout(wait, step).await.map_err(|_| Failure::Stalled(wait))?.map_err(Failure::Status)
    }

    /// Makes a call with one request and one reply. It must be safe to repeat.
    pub async fn call<C: Call>(
        &self,
        target: Target<'_>,
        is_change: bool,
        request: C::Request,
    ) -> Result<C::Reply, ClientError> {
        Ok(self.send(target, is_change, AnyRequest::of::<C>(&request)).await?.of::<C>())
    }

    fn send<'a>(
        &'a self,
        target: Target<'a>,
        is_change: bool,
        request: AnyRequest,
    ) -> Boxed<'a, Result<AnyReply, ClientError>> {
        Box::pin(async move {
            let mut attempts = Attempts::new(self, target);
            loop {
                let (address, channel) = attempts.next_channel(false).await?;
                match self.step(request.send(channel)).await {
                    Ok(reply) => return Ok(reply),
                    Err(failure) => attempts.on_failure(address, failure, is_change)?,
                }
            }
        })
    }

    /// Asks the cluster for the nodes. Those that are known keep their order.
    async fn refresh(&self, target: Target<'_>) -> Result<(), ClientError> {
        // While no xsan-meta runs, a wrong name should not cost the whole deadline.
        let missing = async {
            sleep(LIST_WAIT).await;
            let error = match target {
                Target::Bucket(name) => self.control.get_bucket(name).await.err(),
                Target::FileSystem(name) => self.control.get_file_system(file_system_of(name)).await.err(),
            };
            match error {
                Some(error) if error.code() == target.missing() => error,
                _ => pending().await,
            }
        };
        let listed = tokio::select! {
            listed = self.control.list_gateways() => listed.map_err(|error| match error.code() {
                // The cluster has no store at all, and does not know the target.
                Code::BucketNotFound => ClientError::refused(target.missing(), target.to_string(), ""),
                _ => error,
            })?,
            error = missing => return Err(error),
        };
        let mut listed: Vec<Address> = listed.iter().filter_map(|one| one.address.parse().ok()).collect();
        let State { addresses, channels } = &mut *self.state();
        listed.sort_by_key(|address| addresses.iter().position(|known| known == address));
        channels.retain(|address, _| listed.contains(address));
        *addresses = listed;
        Ok(())
    }

    /// Returns the service `Objects` of a node.
    pub async fn connect(&self, address: &Address) -> Result<Service, String> {
        self.channel(address, false).await.map(service)
    }

    /// Returns the shared connection to a node, or with `is_patient` a new one that outlasts a longer silence.
    async fn channel(&self, address: &Address, is_patient: bool) -> Result<Channel, String> {
        let shared = self.state().channels.get(address).filter(|_| !is_patient).cloned();
        let channel = match shared {
            Some(channel) => channel,
            None => {
                let endpoint = Endpoint::from_shared(address.uri())
                    .map_err(|error| error.to_string())?
                    .connect_timeout(self.control.options().connect_timeout)
                    .tcp_nodelay(true)
                    .initial_stream_window_size(STREAM_WINDOW)
                    .initial_connection_window_size(CONNECTION_WINDOW)
                    .http2_keep_alive_interval(PING_INTERVAL)
                    .keep_alive_timeout(if is_patient { PING_WAIT_LONG } else { PING_WAIT });
                self.control.dialer().await.channel(&endpoint).await.map_err(|error| root_cause(&error))?
            }
        };
        if !is_patient {
            self.state().channels.entry(address.clone()).or_insert_with(|| channel.clone());
        }
        Ok(channel)
    }

    /// Makes later calls try the other nodes first.
    fn demote(&self, address: &Address) {
        self.state().addresses.sort_by_key(|known| known == address);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // The state is valid at every moment.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The attempts of one call.
pub struct Attempts<'a> {
    gateways: &'a Gateways,
    target: Target<'a>,
    deadline: Instant,
    backoff: Backoff,
    /// The nodes of the present round.
    tried: Vec<Address>,
    /// The first node that may have made the change without a clear answer, and the time of that failure.
    in_doubt: Option<(Address, Instant)>,
    error: Option<ClientError>,
}

impl<'a> Attempts<'a> {
    pub fn new(gateways: &'a Gateways, target: Target<'a>) -> Self {
        let deadline = Instant::now() + gateways.control.options().deadline;
        Self { gateways, target, deadline, backoff: BACKOFF, tried: Vec::new(), in_doubt: None, error: None }
    }

    /// Returns the node for the next attempt, or the error of the call once its time has ended.
    pub async fn next(&mut self, is_patient: bool) -> Result<(Address, Service), ClientError> {
        self.next_channel(is_patient).await.map(|(address, channel)| (address, service(channel)))
    }

    /// Like `next`, for any service of the node.
    pub fn next_channel(&mut self, is_patient: bool) -> Boxed<'_, Result<(Address, Channel), ClientError>> {
        Box::pin(async move {
            loop {
                if Instant::now() >= self.deadline {
                    return Err(self.give_up());
                }
                let untried =
                    self.gateways.state().addresses.iter().find(|one| !self.tried.contains(one)).cloned();
                let Some(address) = untried else {
                    self.begin_round().await?;
                    continue;
                };
                self.tried.push(address.clone());
                match self.gateways.channel(&address, is_patient).await {
                    Ok(channel) => return Ok((address, channel)),
                    Err(reason) => {
                        self.gateways.demote(&address);
                        // The error of a node that answers says more.
                        if matches!(self.error, None | Some(ClientError::Unreachable { .. })) {
                            self.error =
                                Some(ClientError::Unreachable { addresses: self.tried.clone(), reason });
                        }
                    }
                }
            }
        })
    }

    async fn begin_round(&mut self) -> Result<(), ClientError> {
        let refresh = self.gateways.refresh(self.target);
        if self.tried.is_empty() {
            refresh.await.map_err(|error| self.marked(error))?;
            if !self.gateways.state().addresses.is_empty() {
                return Ok(());
            }
        } else {
            // The known nodes may serve objects while the control plane does not answer.
            let left = self.deadline.saturating_duration_since(Instant::now());
            if let Ok(Err(error)) = timeout(REFRESH_WAIT.min(left), refresh).await
                && error.code() == self.target.missing()
            {
                return Err(self.marked(error));
            }
        }
        self.tried.clear();
        sleep(self.backoff.next_delay()).await;
        Ok(())
    }

    /// Records a failed attempt. `is_change`: the node has received a complete request for a change.
    ///
    /// # Errors
    /// Another attempt would fail too.
    pub fn on_failure(
        &mut self,
        address: Address,
        failure: Failure,
        is_change: bool,
    ) -> Result<(), ClientError> {
        let error = match failure {
            Failure::Stalled(after) => {
                ClientError::Timeout { address: address.clone(), after, uncertain: false }
            }
            Failure::Status(status) => match Refusal::from_status(&status) {
                // The cluster has become secure. The next refresh gets a pass.
                Some(refusal)
                    if refusal.code() == Some(Code::CredentialsNeeded)
                        && self.gateways.control.may_have_pass() =>
                {
                    self.gateways.state().channels.remove(&address);
                    ClientError::Refused(refusal)
                }
                Some(refusal) if refusal.retry() == Retry::Never => {
                    return Err(self.marked(ClientError::Refused(refusal)));
                }
                Some(refusal) => ClientError::Refused(refusal),
                None if status.code() == tonic::Code::Unimplemented => {
                    let message = "the service there does not know the call";
                    return Err(self.marked(ClientError::refused(
                        Code::Unsupported,
                        address.to_string(),
                        message,
                    )));
                }
                None => ClientError::Broken { address: address.clone(), uncertain: false },
            },
        };
        if error.is_silence() {
            self.gateways.state().channels.remove(&address);
        }
        self.gateways.demote(&address);
        if is_change && matches!(error.code(), Code::Timeout | Code::Unreachable | Code::NoQuorum) {
            self.in_doubt.get_or_insert_with(|| (address, Instant::now()));
        }
        self.error = Some(error);
        Ok(())
    }

    /// Records that no attempt so far has made the change, or can still make it.
    pub fn on_settled(&mut self) {
        self.in_doubt = None;
    }

    /// Moves the deadline by a time in which data has moved.
    pub fn extend(&mut self, time: Duration) {
        self.deadline += time;
    }

    /// The time since the first attempt that may have made the change.
    pub fn time_in_doubt(&self) -> Option<Duration> {
        self.in_doubt.as_ref().map(|(_, since)| since.elapsed())
    }

    /// Returns the error of the whole call.
    pub fn give_up(&mut self) -> ClientError {
        let absent = || ClientError::refused(Code::ServiceAbsent, self.target.to_string(), "");
        let error = self.error.take().unwrap_or_else(absent);
        self.marked(error)
    }

    /// Marks an error as uncertain if an attempt may have made the change.
    fn marked(&self, error: ClientError) -> ClientError {
        match (error, &self.in_doubt) {
            (error, None) => error,
            (ClientError::Refused(refusal), _) => {
                ClientError::Refused(Refusal { uncertain: true, ..refusal })
            }
            (ClientError::Broken { address, .. }, _) => ClientError::Broken { address, uncertain: true },
            (error, Some((address, _))) => error.after_attempt(Some(address.clone())),
        }
    }
}
