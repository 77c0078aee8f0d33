//! Sends Raft's messages to other nodes.
//!
//! Driven by openraft. The receiving end is `service`.
//!
//! Invariants
//! - Every call has a deadline.
//! - Messages with entries or a snapshot have deadlines of their own. All others use openraft's.
//! - Every message names the node that it is for. Another node at that address refuses it.

use std::future::Future;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, Stream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::impls::BasicNode;
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tonic::{Request, Response, Status};
use xsan_protocol::checksum::crc64;
use xsan_protocol::ids::NodeId;
use xsan_protocol::proto;

use super::campaigns::Campaigns;
use super::channels::MESSAGE_BYTES_MAX;
pub use super::channels::{Channels, Client};
use super::pipeline::{self, Progress};
use super::standing::Switches;
use super::{Snapshot, SnapshotMeta, TypeConfig, Vote};

/// Largest command. A change of `leader::CHANGES_MAX` groups fits into it.
pub const COMMAND_BYTES_MAX: usize = 1024 * 1024;
/// Largest batch of entries in one message. A single larger entry is sent alone.
/// In JSON the entries take a little more than twice this size.
/// The batch is small enough to arrive within `APPEND_WAIT` on a busy host.
pub const BATCH_BYTES_MAX: usize = 128 * 1024;
const _: () = assert!(4 * (COMMAND_BYTES_MAX + BATCH_BYTES_MAX) <= MESSAGE_BYTES_MAX);
/// Deadline of a message with entries.
/// The deadline of openraft is that of a heartbeat, which is too short for entries.
/// After a timeout, entries are sent again together with newer ones.
/// The larger message takes even longer and would never arrive in time.
pub const APPEND_WAIT: Duration = Duration::from_secs(2);
const SNAPSHOT_PART_BYTES: usize = 256 * 1024;
/// Deadline of a snapshot.
/// A snapshot has some MiB, so sending and installing it may exceed the default of openraft.
pub const SNAPSHOT_WAIT: Duration = Duration::from_secs(20);

/// Creates openraft's clients, one for each peer.
#[derive(Clone, Debug)]
pub struct Network {
    pub node: u64,
    pub channels: Channels,
    pub switches: Switches,
    pub campaigns: Campaigns,
    /// Every client has a clone. So the sender learns when all tasks that use clients have ended.
    pub in_use: watch::Receiver<()>,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Peer {
        let network = self.clone();
        Peer { network, target, address: node.addr.clone() }
    }
}

/// A client for one peer, used by one task of openraft.
#[derive(Debug)]
pub struct Peer {
    network: Network,
    target: u64,
    address: String,
}

/// The first message of a snapshot's stream.
///
/// A stream that its sender abandoned may look complete.
/// So the receiver compares length and checksum.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub struct SnapshotHead {
    pub vote: Vote,
    pub meta: SnapshotMeta,
    pub bytes: usize,
    pub crc64: u64,
}

impl SnapshotHead {
    pub fn new(vote: Vote, meta: SnapshotMeta, data: &[u8]) -> Self {
        Self { vote, meta, bytes: data.len(), crc64: crc64(data) }
    }

    /// Whether `data` is the complete snapshot, as it was sent.
    pub fn fits(&self, data: &[u8]) -> bool {
        (data.len(), crc64(data)) == (self.bytes, self.crc64)
    }
}

type CallResult<R> = Result<R, RPCError<TypeConfig>>;

impl Peer {
    fn node(&self) -> NodeId {
        NodeId(u32::try_from(self.target).expect("a membership is checked when it is decoded"))
    }

    fn message(&self, body: Vec<u8>) -> proto::RaftMessage {
        proto::RaftMessage { body, to: self.node().0 }
    }

    fn client(&self) -> CallResult<Client> {
        if self.network.switches.is_silent() {
            return Err(Unreachable::new(&Status::unavailable("this leader resigns")).into());
        }
        let channels = &self.network.channels;
        channels
            .client(&channels.addresses.or(self.node(), &self.address))
            .map_err(|status| Unreachable::new(&status).into())
    }

    /// Sends entries or a heartbeat. With `is_ahead`, the answer also waits for the write of earlier entries.
    async fn append(
        &self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
        is_ahead: bool,
    ) -> pipeline::Answer {
        let send = |mut client: Client, request| async move { client.append_entries(request).await };
        let deadline = if rpc.entries.is_empty() && !is_ahead { option.soft_ttl() } else { APPEND_WAIT };
        self.call(RPCTypes::AppendEntries, &rpc, deadline, send).await
    }

    /// Makes one call with a deadline. Its messages are JSON.
    async fn call<Q, R, F>(
        &self,
        action: RPCTypes,
        request: &Q,
        deadline: Duration,
        send: impl FnOnce(Client, Request<proto::RaftMessage>) -> F,
    ) -> CallResult<R>
    where
        Q: Serialize,
        R: DeserializeOwned,
        F: Future<Output = Result<Response<proto::RaftMessage>, Status>>,
    {
        let body = serde_json::to_vec(request).map_err(|error| NetworkError::new(&error))?;
        let answer = send(self.client()?, Request::new(self.message(body)));
        match tokio::time::timeout(deadline, answer).await {
            Err(_) => {
                Err(Timeout { action, id: self.network.node, target: self.target, timeout: deadline }.into())
            }
            Ok(Err(status)) => Err(Unreachable::new(&status).into()),
            Ok(Ok(answer)) => {
                let answer = serde_json::from_slice(&answer.into_inner().body);
                answer.map_err(|error| NetworkError::new(&error).into())
            }
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Vec<u8>;

    async fn append_entries(&mut self, rpc: AppendEntriesRequest<TypeConfig>, option: RPCOption) -> Progress {
        pipeline::progress(&rpc, self.append(rpc.clone(), option, false).await)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, CallResult<BoxStream<'s, Progress>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let peer: &'s Self = self;
        let send = move |rpc, is_ahead| peer.append(rpc, option.clone(), is_ahead).boxed();
        std::future::ready(Ok(pipeline::run(input, send))).boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> CallResult<VoteResponse<TypeConfig>> {
        // The voter writes its vote to disk before it answers, so this call gets the longer deadline.
        let send = |mut client: Client, request| async move { client.vote(request).await };
        self.call(RPCTypes::Vote, &rpc, option.hard_ttl(), send).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> CallResult<VoteResponse<TypeConfig>> {
        if !self.network.campaigns.try_ask(&rpc, std::time::Instant::now()) {
            return Err(NetworkError::new(&std::io::Error::other("another node begins an election")).into());
        }
        let send = |mut client: Client, request| async move { client.pre_vote(request).await };
        self.call(RPCTypes::Vote, &rpc, option.soft_ttl(), send).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let head = SnapshotHead::new(vote, snapshot.meta, &snapshot.snapshot);
        let head = serde_json::to_vec(&head).map_err(|error| NetworkError::new(&error))?;
        let mut messages = vec![self.message(head)];
        messages
            .extend(snapshot.snapshot.chunks(SNAPSHOT_PART_BYTES).map(|part| self.message(part.to_vec())));
        let mut client = self.client()?;
        let call = client.install_snapshot(tokio_stream::iter(messages));
        let answer = tokio::select! {
            closed = cancel => return Err(closed.into()),
            answer = tokio::time::timeout(SNAPSHOT_WAIT, call) => answer,
        };
        match answer {
            Err(_) => Err(StreamingError::Timeout(Timeout {
                action: RPCTypes::InstallSnapshot,
                id: self.network.node,
                target: self.target,
                timeout: SNAPSHOT_WAIT,
            })),
            Ok(Err(status)) => Err(Unreachable::new(&status).into()),
            Ok(Ok(answer)) => serde_json::from_slice(&answer.into_inner().body)
                .map_err(|error| NetworkError::new(&error).into()),
        }
    }
}
