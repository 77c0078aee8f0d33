//! Receives Raft's messages. `api::internal` adds the other calls of the internal service.
//!
//! Invariants
//! - A message for another node is refused before its body is decoded.
//! - A message is refused if this node could write it to its log but not read it again.
//!   Otherwise the node could never restart.

use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use serde::Serialize;
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tonic::{Request, Response, Status, Streaming};
use xsan_protocol::ids::NodeId;
use xsan_protocol::proto::RaftMessage;

use super::channels::MESSAGE_BYTES_MAX;
use super::encoding::{self, RecordError};
use super::handle::RaftHandle;
use super::network::SnapshotHead;
use super::{Snapshot, TypeConfig, state_machine};

type Answer = Result<Response<RaftMessage>, Status>;
pub type Vote = VoteRequest<TypeConfig>;
pub type VoteAnswer = VoteResponse<TypeConfig>;
pub type Append = AppendEntriesRequest<TypeConfig>;
pub type SnapshotAnswer = SnapshotResponse<TypeConfig>;

/// A follower's answer to an `Append`, in the form that all releases send.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, serde::Deserialize)]
pub enum AppendAnswer {
    Success,
    /// The follower has the entries up to this one.
    PartialSuccess(Option<super::LogId>),
    Conflict,
    HigherVote(super::Vote),
}

impl From<AppendResult<TypeConfig>> for AppendAnswer {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

/// # Errors
/// 206 `StoreCorrupt`: the body is not a vote request.
pub fn decode_vote(body: &[u8]) -> Result<Vote, RecordError> {
    serde_json::from_slice(body).map_err(|_| RecordError::Encoding)
}

/// # Errors
/// 206 `StoreCorrupt`: the body is not an append request, or the log could not read its membership back.
pub fn decode_append(body: &[u8]) -> Result<Append, RecordError> {
    let append: Append = serde_json::from_slice(body).map_err(|_| RecordError::Encoding)?;
    for entry in &append.entries {
        if let EntryPayload::Membership(membership) = &entry.payload {
            encoding::membership(encoding::membership_record(membership))?;
        }
    }
    Ok(append)
}

/// # Errors
/// 206 `StoreCorrupt`: the body is not the head of a snapshot, or its membership is invalid.
pub fn decode_snapshot_head(body: &[u8]) -> Result<SnapshotHead, RecordError> {
    let head: SnapshotHead = serde_json::from_slice(body).map_err(|_| RecordError::Encoding)?;
    encoding::membership(encoding::membership_record(head.meta.last_membership.membership()))?;
    Ok(head)
}

/// Checks the data of a received snapshot.
///
/// # Errors
/// 206 `StoreCorrupt`: the data is incomplete, or does not hold a valid state.
pub fn snapshot(head: SnapshotHead, data: Vec<u8>) -> Result<Snapshot, RecordError> {
    if !head.fits(&data) {
        return Err(RecordError::Incomplete);
    }
    state_machine::state_of(&data)?;
    Ok(Snapshot { meta: head.meta, snapshot: data })
}

fn malformed(error: RecordError) -> Status {
    Status::invalid_argument(format!("invalid Raft message: {error}"))
}

/// Checks Raft's messages and passes them to openraft.
#[derive(Clone)]
pub struct Receiver {
    pub handle: RaftHandle,
}

impl Receiver {
    fn check(&self, message: &RaftMessage) -> Result<(), Status> {
        if NodeId(message.to) != self.handle.node() {
            return Err(Status::permission_denied("the message is for another node"));
        }
        Ok(())
    }

    fn decode<Q>(
        &self,
        request: Request<RaftMessage>,
        decode: fn(&[u8]) -> Result<Q, RecordError>,
    ) -> Result<Q, Status> {
        let message = request.into_inner();
        self.check(&message)?;
        decode(&message.body).map_err(malformed)
    }

    fn answer<R: Serialize, E: std::error::Error>(&self, result: Result<R, E>) -> Answer {
        let answer = result.map_err(|error| Status::internal(error.to_string()))?;
        let body =
            serde_json::to_vec(&answer).map_err(|_| Status::internal("the answer cannot be encoded"))?;
        Ok(Response::new(RaftMessage { body, ..RaftMessage::default() }))
    }

    pub async fn vote(&self, request: Request<RaftMessage>) -> Answer {
        let request = self.decode(request, decode_vote)?;
        self.answer(self.handle.raft().vote(request).await)
    }

    pub async fn pre_vote(&self, request: Request<RaftMessage>) -> Answer {
        let request = self.decode(request, decode_vote)?;
        let mut result = self.handle.raft().pre_vote(request.clone()).await;
        if let Ok(answer) = &mut result {
            answer.vote_granted =
                answer.vote_granted && self.handle.campaigns.try_grant(&request, std::time::Instant::now());
        }
        self.answer(result)
    }

    pub async fn append_entries(&self, request: Request<RaftMessage>) -> Answer {
        let request = self.decode(request, decode_append)?;
        let passed = Instant::now();
        let result = self.handle.raft().append_entries(request).await.map(AppendAnswer::from);
        if matches!(result, Ok(AppendAnswer::Success)) {
            self.handle.contact().accepted(passed);
        }
        self.answer(result)
    }

    pub async fn install_snapshot(&self, request: Request<Streaming<RaftMessage>>) -> Answer {
        let mut stream = request.into_inner();
        let head = stream.next().await.ok_or_else(|| Status::invalid_argument("the stream is empty"))??;
        self.check(&head)?;
        let head = decode_snapshot_head(&head.body).map_err(malformed)?;
        let mut data = Vec::new();
        while let Some(part) = stream.next().await {
            data.extend_from_slice(&part?.body);
            if data.len() > MESSAGE_BYTES_MAX {
                return Err(Status::resource_exhausted("the snapshot is too large"));
            }
        }
        let vote = head.vote;
        let snapshot = snapshot(head, data).map_err(malformed)?;
        self.answer(self.handle.raft().install_full_snapshot(vote, snapshot).await)
    }
}
