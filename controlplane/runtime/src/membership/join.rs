//! Turns the join request of a new node into the command that the leader commits.
//!
//! Used by the internal service. xsan-node sends the request before it starts Raft.
//! It repeats the request with the same `instance` until it gets an answer, so a lost answer costs no id.

use xsan_control_core::state::command::{AddNode, CommandError, NewNode};
use xsan_control_core::state::error::Refusal;
use xsan_protocol::error::Code;
use xsan_protocol::proto;
use xsan_protocol::wire::header::{VERSION, VERSION_MIN};

/// Returns the command for a join request.
///
/// # Errors
/// 102 `VersionMismatch`, 2 `InvalidArgument`.
pub fn add_node(request: proto::JoinRequest) -> Result<AddNode, Refusal> {
    let object = format!("node {}", request.name);
    let (ours_min, ours_max) = (u32::from(VERSION_MIN), u32::from(VERSION));
    if request.version_max < ours_min || request.version_min > ours_max {
        let message = format!(
            "the node speaks protocol versions {} to {}, the cluster {ours_min} to {ours_max}",
            request.version_min, request.version_max
        );
        return Err(Refusal { code: Code::VersionMismatch, object, message });
    }
    // Commands accept a name or a number, so a name of digits would be ambiguous.
    // `node remove 2` first means the node with the name 2, and after its removal the node with the id 2.
    if request.name.bytes().all(|byte| byte.is_ascii_digit()) {
        let message = format!(
            "node id {:?} has only digits and could be confused with the number of a node",
            request.name
        );
        return Err(Refusal { code: Code::InvalidArgument, object, message });
    }
    let message = AddNode {
        cluster_id: request.cluster_id,
        name: request.name,
        address: request.address,
        control_port: request.control_port,
        failure_domain: request.failure_domain,
        instance: request.instance,
        founder: false,
        feature_level: request.feature_level,
        ..AddNode::default()
    };
    let new = NewNode::try_from(&message).map_err(|error: CommandError| Refusal {
        code: Code::InvalidArgument,
        object,
        message: error.to_string(),
    })?;
    Ok(new.into())
}
