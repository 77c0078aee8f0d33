//! Questions to the control process of one other node. Each names that node, and has a deadline.

use tonic::Request;
use tonic::metadata::MetadataValue;
use xsan_control_core::timing::GATHER_WAIT;
use xsan_protocol::error::Code;
use xsan_protocol::ids::NodeId;
use xsan_protocol::map::Node;

use super::channels::Channels;
use super::network::Client;

/// The metadata key that names the node that a request is for.
const NODE_KEY: &str = "xsan-node";

/// Returns a client for the node. `None`: its address is invalid.
pub fn client(channels: &Channels, node: &Node) -> Option<Client> {
    channels.client(&channels.addresses.of_node(node).to_string()).ok()
}

/// Builds a request that names its node. Another node may have that node's address by now.
pub fn addressed_to<T>(node: &Node, message: T) -> Request<T> {
    addressed_to_id(node.id, message)
}

/// The same, for a node that the map may lack.
pub fn addressed_to_id<T>(node: NodeId, message: T) -> Request<T> {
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
    Some(tokio::time::timeout(GATHER_WAIT * 2, call).await.ok()?.ok()?.into_inner())
}

/// Whether an answer says that the cluster was recovered without the caller.
pub fn is_fenced(status: &tonic::Status) -> bool {
    xsan_client::Refusal::from_status(status).is_some_and(|refusal| refusal.code() == Some(Code::NodeFenced))
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_control_core::sample;

    /// Another node at a dead node's address answered for it, and health counted the dead node as alive.
    /// The defect was found by reading the code.
    #[test]
    fn a_request_for_another_node_is_refused() {
        let state = sample::state(2, 1);
        let request = addressed_to(&state.map().nodes[&NodeId(2)], ());
        assert!(!is_for_other(NodeId(2), &request));
        assert!(is_for_other(NodeId(1), &request));
        assert!(!is_for_other(NodeId(1), &Request::new(())), "a request without a name is accepted");
    }
}
