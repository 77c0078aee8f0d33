//! Calls to the processes of one other node. All but `ask_at` name that node, and have a deadline.
//!
//! Invariant: without a `Real`, `Nodes` sends nothing that makes a change.

use std::time::Duration;

use tonic::metadata::MetadataValue;
use tonic::{Request, Status};
use xsan_control_core::timing::GATHER_WAIT;
use xsan_protocol::calls;
use xsan_protocol::error::Code;
use xsan_protocol::grpc::{AnyReply, AnyRequest, Boxed, Call};
use xsan_protocol::ids::NodeId;
use xsan_protocol::map::Node;
use xsan_protocol::proto::change_device_request::Change;
use xsan_protocol::proto::{
    ChangeDeviceReply, ChangeDeviceRequest, LocalQuotasRequest, QuotaGrants, QuotaReports,
};

use super::channels::Channels;
use super::trial::Real;

pub const ANSWER_WAIT: Duration = GATHER_WAIT.saturating_mul(2);
/// The metadata key that names the node that a request is for.
const NODE_KEY: &str = "xsan-node";

/// A call between nodes that a dry run may make, because it changes nothing.
pub trait Question: Call {}

macro_rules! questions {
    ($($call:ident)+) => { $( impl Question for calls::$call {} )+ };
}
questions! {
    GetMap LocalStatus LocalPerf LocalBlock LocalEvents LocalGuests LocalGuestStays LocalFlush LocalUsage LocalAudit
    LocalRoster LocalHistory LocalLogs LocalCheckNetwork LocalPeer DescribeFileSystem ListServices
}

/// The other processes of the cluster, as the handlers of the API reach them.
#[derive(Clone)]
pub struct Nodes(Channels);

impl Nodes {
    pub const fn new(channels: Channels) -> Self {
        Self(channels)
    }

    /// Returns the answer of a node, or `None` if it fails or comes too late.
    pub async fn ask<C: Question>(&self, node: &Node, request: C::Request) -> Option<C::Reply> {
        self.ask_within::<C>(node, request, ANSWER_WAIT).await
    }

    pub async fn ask_within<C: Question>(
        &self,
        node: &Node,
        request: C::Request,
        wait: Duration,
    ) -> Option<C::Reply> {
        self.send(node, AnyRequest::of::<C>(&request), wait).await.ok().map(AnyReply::of::<C>)
    }

    /// Asks the process at an address, without a deadline.
    pub async fn ask_at<C: Question>(&self, address: &str, request: C::Request) -> Result<C::Reply, Status> {
        self.0.send(address, Request::new(AnyRequest::of::<C>(&request))).await.map(AnyReply::of::<C>)
    }

    /// Lets a node check a change of its devices, or make it.
    pub async fn change_device(
        &self,
        node: &Node,
        order: DeviceOrder,
        wait: Duration,
    ) -> Result<ChangeDeviceReply, Status> {
        let request = AnyRequest::of::<calls::LocalChangeDevice>(&order.into());
        self.send(node, request, wait).await.map(AnyReply::of::<calls::LocalChangeDevice>)
    }

    /// Asks a node for its use of quotas. Grants change its limits.
    pub async fn exchange_quotas(
        &self,
        node: &Node,
        grants: Option<(Real, QuotaGrants)>,
        wait: Duration,
    ) -> Option<QuotaReports> {
        let request = LocalQuotasRequest { grants: grants.map(|(_, grants)| grants) };
        let reply = self.send(node, AnyRequest::of::<calls::LocalQuotas>(&request), wait).await;
        reply.ok().map(AnyReply::of::<calls::LocalQuotas>)
    }

    fn send<'a>(
        &'a self,
        node: &'a Node,
        request: AnyRequest,
        wait: Duration,
    ) -> Boxed<'a, Result<AnyReply, Status>> {
        Box::pin(async move {
            let address = self.0.addresses.of_node(node).to_string();
            let answer = tokio::time::timeout(wait, self.0.send(&address, addressed_to(node.id, request)));
            answer.await.unwrap_or_else(|_| Err(Status::deadline_exceeded("")))
        })
    }
}

/// A request to the data process of a node about its devices.
#[derive(Clone)]
pub struct DeviceOrder(Change);

impl DeviceOrder {
    /// `None`: the request would change something.
    pub fn to_check(change: &Change) -> Option<Self> {
        change.is_dry_run().then(|| Self(change.clone()))
    }

    pub const fn to_make(_: Real, change: Change) -> Self {
        Self(change)
    }

    pub const fn change(&self) -> &Change {
        &self.0
    }

    /// The device that the request would format.
    pub const fn added(&mut self) -> Option<&mut xsan_protocol::proto::AddDevice> {
        match &mut self.0 {
            Change::Add(add) | Change::TryAdd(add) => Some(add),
            Change::Replace(replace) => replace.new.as_mut(),
            _ => None,
        }
    }
}

impl From<DeviceOrder> for ChangeDeviceRequest {
    fn from(order: DeviceOrder) -> Self {
        Self { node: String::new(), change: Some(order.0) }
    }
}

/// Builds a request that names its node. Another node may have that node's address by now.
pub fn addressed_to<T>(node: NodeId, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(NODE_KEY, MetadataValue::from(node.0));
    request
}

/// Whether a request names another node than this one. Older releases name none.
pub fn is_for_other<T>(own: NodeId, request: &Request<T>) -> bool {
    let own = MetadataValue::from(own.0);
    request.metadata().get(NODE_KEY).is_some_and(|node| *node != own)
}

/// Returns the answer of another node, or `None` if it fails or comes too late.
pub async fn answer_in_time<T>(
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Option<T> {
    Some(tokio::time::timeout(ANSWER_WAIT, call).await.ok()?.ok()?.into_inner())
}

/// Whether an answer says that the cluster was recovered without the caller.
pub fn is_fenced(status: &tonic::Status) -> bool {
    xsan_client::Refusal::from_status(status).is_some_and(|refusal| refusal.code() == Some(Code::NodeFenced))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Another node at a dead node's address answered for it, and health counted the dead node as alive.
    /// The defect was found by reading the code.
    #[test]
    fn a_request_for_another_node_is_refused() {
        let request = addressed_to(NodeId(2), ());
        assert!(!is_for_other(NodeId(2), &request));
        assert!(is_for_other(NodeId(1), &request));
        assert!(!is_for_other(NodeId(1), &Request::new(())), "a request without a name is accepted");
    }
}
