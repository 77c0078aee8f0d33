//! gRPC connections to other control processes, one per address, kept open.
//!
//! Shared by Raft, the API and the link. Knows no message of Raft.
//!
//! Invariants
//! - Every call carries the cluster of its sender. A process of another cluster refuses it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tonic::metadata::MetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use xsan_control_core::state::ClusterState;
use xsan_protocol::error::Code;
use xsan_protocol::grpc::{AnyReply, AnyRequest, Boxed};
use xsan_protocol::ids::ClusterId;
use xsan_protocol::limits::API_MESSAGE_MAX;
use xsan_protocol::proto::raft_client::RaftClient;
use xsan_protocol::status::status;
use xsan_rpc::Dialer;
use xsan_trust::Trust;

use super::addresses::Addresses;

/// Largest message between control processes.
pub const MESSAGE_BYTES_MAX: usize = API_MESSAGE_MAX;
const CONNECT_WAIT: Duration = Duration::from_millis(500);
/// A peer that does not answer a ping in time is dead. Its connection is closed and later reopened.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEP_ALIVE_WAIT: Duration = Duration::from_secs(2);

/// Metadata key of every call: the sender's cluster, as `ClusterId::digest`.
const CLUSTER_KEY: &str = "xsan-cluster";

const OTHER_CLUSTER: &str = "the call is from another cluster";

/// Whether the answer is the refusal of a node of another cluster.
pub fn is_from_other_cluster(status: &Status) -> bool {
    status.message() == OTHER_CLUSTER
}

/// Adds the cluster to every call.
#[derive(Clone, Copy, Debug)]
pub struct ClusterTag(u64);

impl Interceptor for ClusterTag {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.metadata_mut().insert(CLUSTER_KEY, MetadataValue::from(self.0));
        Ok(request)
    }
}

/// Refuses calls from another cluster, which may have used this address before.
/// A call without a cluster passes: a node that joins does not know the cluster yet.
#[derive(Clone, Debug)]
pub struct ClusterCheck {
    pub digest: u64,
    pub state: watch::Receiver<Arc<ClusterState>>,
}

impl Interceptor for ClusterCheck {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let Some(cluster) = request.metadata().get(CLUSTER_KEY) else { return Ok(request) };
        match cluster.to_str().ok().and_then(|digest| digest.parse().ok()) {
            Some(digest) if digest == self.digest => Ok(request),
            Some(digest) if self.state.borrow().nodes().was_cluster(digest) => {
                Err(status(Code::NodeFenced, String::new(), Code::NodeFenced.what()))
            }
            _ => Err(Status::permission_denied(OTHER_CLUSTER)),
        }
    }
}

pub type Client = RaftClient<InterceptedService<Channel, ClusterTag>>;

/// Open connections to other control processes, by address.
#[derive(Clone, Debug)]
pub struct Channels {
    open: Arc<Mutex<HashMap<String, Channel>>>,
    tag: ClusterTag,
    dialer: Dialer,
    pub addresses: Addresses,
}

impl Channels {
    pub fn new(cluster: &ClusterId) -> Self {
        Self {
            open: Arc::default(),
            tag: ClusterTag(cluster.digest()),
            dialer: Dialer::Plain,
            addresses: Addresses::default(),
        }
    }

    /// Connects as this node, with TLS once its cluster does.
    pub fn with_trust(self, trust: &Trust) -> Self {
        Self { dialer: Dialer::Node(trust.clone()), ..self }
    }

    /// Looks for nodes at their present addresses.
    pub fn with_addresses(self, addresses: Addresses) -> Self {
        Self { addresses, ..self }
    }

    /// Returns the channel to `address`. It connects on first use and reconnects after a failure.
    ///
    /// # Errors
    /// The address is not `host:port`.
    pub fn to(&self, address: &str) -> Result<Channel, Status> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = open.get(address) {
            return Ok(channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|_| Status::invalid_argument("the address is not host:port"))?
            .connect_timeout(CONNECT_WAIT)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_WAIT)
            .keep_alive_while_idle(true);
        let channel = self.dialer.lazy_channel(&endpoint);
        open.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    /// Makes one attempt of any call.
    pub(super) fn send<'a>(
        &'a self,
        address: &'a str,
        request: Request<AnyRequest>,
    ) -> Boxed<'a, Result<AnyReply, Status>> {
        Box::pin(async move {
            let (metadata, extensions, message) = request.into_parts();
            let tagged = { self.tag }.call(Request::from_parts(metadata, extensions, ()))?;
            message.send_with(self.to(address)?, tagged).await
        })
    }

    /// Returns a client of the internal service at `address`.
    ///
    /// # Errors
    /// The address is not `host:port`.
    pub fn client(&self, address: &str) -> Result<Client, Status> {
        Ok(RaftClient::with_interceptor(self.to(address)?, self.tag)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }
}
