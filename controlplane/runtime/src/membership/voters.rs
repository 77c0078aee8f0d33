//! Adapts Raft's membership to the nodes of the cluster, on the leader. Driven by `controller`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use xsan_control_core::state::command::{Command, RemoveNode, Reply};
use xsan_control_core::timing::VOTER_SILENT_MAX;
use xsan_control_core::voters::{Members, choose, retiring};
use xsan_control_raft::handle::{ProposeError, RaftHandle};
use xsan_protocol::ids::NodeId;

/// Since when each voter has lagged or been silent, as far as this leader knows.
#[derive(Debug, Default)]
pub struct Silence(BTreeMap<u64, Instant>);

impl Silence {
    /// Returns the voters that have been silent for `limit`.
    fn update(&mut self, members: &Members, own: u64, limit: Duration) -> BTreeSet<u64> {
        let silent = members.voters.difference(&members.caught_up).filter(|voter| **voter != own);
        self.0 =
            silent.map(|voter| (*voter, self.0.get(voter).copied().unwrap_or_else(Instant::now))).collect();
        self.0.iter().filter(|(_, since)| since.elapsed() >= limit).map(|(voter, _)| *voter).collect()
    }
}

/// Makes one step towards the wanted voters.
///
/// # Errors
/// This node does not lead, or another change is in progress. The next step retries.
pub async fn reconcile(handle: &RaftHandle, silence: &mut Silence) -> Result<(), ProposeError> {
    let members = handle.members();
    if members.is_joint {
        // A leader died in the middle of a change of the voters, and Raft does not complete it by itself.
        // Until it is completed, the loss of either quorum stops the cluster.
        tracing::info!(voters = ?members.voters, "completing a change of the voters");
        return handle.change_voters(members.voters).await;
    }
    let state = handle.state();
    for node in state.map().nodes.values().filter(|node| !state.nodes().is_fenced(node.id)) {
        let id = u64::from(node.id.0);
        if !members.addresses.contains_key(&id) {
            let address = node.control_address().to_string();
            tracing::info!(node = id, address, "starting to replicate to a new node");
            return handle.add_learner(id, &address).await;
        }
    }
    let own = u64::from(handle.node().0);
    let silent = silence.update(&members, own, VOTER_SILENT_MAX.min(state.settings().down_out_interval));
    let voters = choose(&members, own, &state, &silent);
    if voters != members.voters {
        tracing::info!(?voters, "changing the voters");
        return handle.change_voters(voters).await;
    }
    for node in retiring(&state).iter().filter(|node| !members.voters.contains(&u64::from(node.0))) {
        remove(handle, *node).await?;
    }
    let was_removed = |id: &u64| u32::try_from(*id).is_ok_and(|id| state.was_removed(NodeId(id)));
    let removed =
        members.addresses.keys().copied().filter(|id| was_removed(id) && !members.voters.contains(id));
    for id in removed {
        tracing::info!(node = id, "stopping to replicate to a removed node");
        handle.remove_learner(id).await?;
    }
    Ok(())
}

/// Removes a node from the map.
/// The node learns of its removal from its own log, or from the answer to its next beat.
async fn remove(handle: &RaftHandle, node: NodeId) -> Result<(), ProposeError> {
    match handle.propose_here(Command::RemoveNode(RemoveNode { node: node.0 })).await? {
        Reply::Refused(refusal) => {
            tracing::debug!(
                code = refusal.code.number(),
                "a node cannot be removed yet: {}",
                refusal.message
            );
        }
        _ => tracing::info!(%node, "a node was removed"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use xsan_protocol::ids::ClusterId;

    use super::*;
    use xsan_control_core::timing::RaftTiming;
    use xsan_control_raft::channels::Channels;
    use xsan_control_raft::sample::{joint_membership, open};

    /// Regression: a leader died between the two steps of a change of the voters.
    /// No later leader completed it, because each took the union of old and new voters for the wanted ones.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_change_that_a_dead_leader_started_is_completed() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let (mut log, machine) = open(directory.path());
        joint_membership(&mut log).await;
        let timing = RaftTiming::new(Duration::from_millis(400));
        let cluster = ClusterId::default();
        let started = RaftHandle::start(
            NodeId(1),
            &cluster,
            log,
            machine,
            timing,
            Channels::new(&ClusterId::default()),
        );
        let handle = started.await.expect("Raft starts");
        let end = tokio::time::Instant::now() + Duration::from_secs(20);
        while handle.members().voters.is_empty() {
            assert!(tokio::time::Instant::now() < end, "Raft does not report its members");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(handle.members().is_joint);
        while handle.members().is_joint {
            assert!(tokio::time::Instant::now() < end, "the membership stays joint");
            if let Err(error) = reconcile(&handle, &mut Silence::default()).await {
                assert_eq!(error, ProposeError::NotLeader, "this node is not elected yet");
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert_eq!(handle.members().voters, [1].into());
        handle.shutdown().await;
    }
}
