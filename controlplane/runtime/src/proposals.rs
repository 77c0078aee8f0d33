//! The changes of groups that primaries propose. They arrive from the data process, or from another node.

use xsan_control_core::placement::{Proposal, ProposedChange};
use xsan_protocol::ids::{Epoch, GroupId, NodeId};
use xsan_protocol::proto;
use xsan_protocol::proto::group_proposal::Change;

/// Decodes proposals. Those that this release does not know are dropped.
pub fn decode_proposals(message: &proto::GroupProposals) -> Vec<Proposal> {
    let decode = |proposal: &proto::GroupProposal| {
        let change = match Change::try_from(proposal.change) {
            Ok(Change::Promote) => ProposedChange::Promote,
            Ok(Change::Demote) if proposal.link_answers => ProposedChange::Demote,
            Ok(Change::Demote) => ProposedChange::DemoteUnreached,
            Ok(Change::Exclude) => ProposedChange::Exclude,
            Ok(Change::Lead) => ProposedChange::Lead,
            Ok(Change::Settle) => ProposedChange::Settle,
            Ok(Change::Renew) => ProposedChange::Renew,
            Ok(Change::SwitchKeeper) => ProposedChange::SwitchKeeper,
            Ok(Change::Unspecified) | Err(_) => return None,
        };
        Some(Proposal {
            group: GroupId(proposal.group),
            epoch: Epoch(proposal.epoch),
            node: NodeId(proposal.node),
            change,
        })
    };
    message.proposals.iter().filter_map(decode).collect()
}
