//! Reads and extends the log of a stopped node, for a recovery, and makes a new one for a reseed.
//!
//! Every entry counts, also one that the node does not know to be committed: the lost majority may have acted on it.
//!
//! Source: etcd's option `--force-new-cluster`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use openraft::entry::RaftEntry;
use openraft::impls::BasicNode;
use openraft::{EntryPayload, Membership};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::Command;
use xsan_protocol::ids::{ClusterId, NodeId};
use xsan_protocol::proto;

use super::encoding::{self, RecordError};
use super::log_store::{COMMITTED, FORMER_CLUSTER, LogStore, PURGED, RaftIdentity, VOTE};
use super::rollback::ANNOUNCED;
use super::{Entry, LogId};

/// A copy of `FORMER_CLUSTER` that stays when the recovery is complete.
const LEFT_CLUSTER: &str = "left-cluster";

/// The result of a node's whole log.
pub struct Replayed {
    pub state: ClusterState,
    pub end: proto::LogPosition,
    /// Each set needs a majority. There are two during a change of the voters.
    pub voters: Vec<BTreeSet<u64>>,
}

/// Applies the snapshot and all later entries, in memory.
pub fn replay(store: &LogStore) -> io::Result<Replayed> {
    replay_each(store, |_| ())
}

/// Like `replay`, and shows each state on the way.
pub fn replay_each(store: &LogStore, mut on_state: impl FnMut(&ClusterState)) -> io::Result<Replayed> {
    let snapshot = store.read_snapshot()?.unwrap_or_default();
    let state = snapshot.image.map(ClusterState::from_image).transpose().map_err(|_| RecordError::State)?;
    let mut replayed = Replayed {
        state: state.unwrap_or_default(),
        end: snapshot.last.unwrap_or_default(),
        voters: encoding::membership(snapshot.membership.unwrap_or_default())?.get_joint_config().clone(),
    };
    for entry in store.entries(snapshot.last.map_or(0, |last| last.index + 1)..)? {
        on_state(&replayed.state);
        replayed.end = encoding::position(&entry.log_id);
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(command) => drop(replayed.state.apply(command)),
            EntryPayload::Membership(membership) => {
                replayed.voters.clone_from(membership.get_joint_config());
                let voters = membership.voter_ids().filter_map(|id| u32::try_from(id).ok());
                replayed.state.set_voters(voters.map(NodeId).collect());
            }
        }
    }
    on_state(&replayed.state);
    Ok(replayed)
}

/// Records the cluster's number before the node gets another one, and the addresses of its nodes.
pub fn leave(store: &LogStore, cluster: &ClusterId, state: &ClusterState) -> io::Result<()> {
    let present = state.map().nodes.values().map(|node| node.control_address().to_string());
    let addresses = Vec::from_iter(BTreeSet::from_iter(present.chain(former_addresses(store)?)));
    let record = proto::FormerClusterRecord { founding: cluster.founding, addresses };
    store.write_meta(LEFT_CLUSTER, &record)?;
    store.write_meta(FORMER_CLUSTER, &record)
}

/// Returns the addresses that `leave` has recorded.
pub fn former_addresses(store: &LogStore) -> io::Result<Vec<String>> {
    let record: Option<proto::FormerClusterRecord> = store.read_meta(LEFT_CLUSTER)?;
    Ok(record.unwrap_or_default().addresses)
}

/// Returns the id that the node had before it got the id `present`, if it had another.
///
/// Until its state knows that id as a former one, its log names the voters of the former cluster.
pub fn former_cluster(store: &LogStore, present: &ClusterId) -> io::Result<Option<ClusterId>> {
    let record: Option<proto::FormerClusterRecord> = store.read_meta(FORMER_CLUSTER)?;
    let former = record.map(|record| ClusterId { founding: record.founding, ..present.clone() });
    Ok(former.filter(|former| former != present))
}

/// Makes `node` the only member, and appends `commands` behind that. It commits all entries at its next start.
pub fn take_over(
    store: &LogStore,
    end: proto::LogPosition,
    (node, address): (NodeId, String),
    commands: Vec<Command>,
) -> io::Result<()> {
    let vote: proto::VoteRecord = store.read_meta(VOTE)?.unwrap_or_default();
    let (term, node) = (vote.term.max(end.term) + 1, u64::from(node.0));
    let alone = Membership::new(vec![[node].into()], BTreeMap::from([(node, BasicNode { addr: address })]));
    let alone = EntryPayload::Membership(alone.map_err(|_| RecordError::Membership)?);
    let payloads = std::iter::once(alone).chain(commands.into_iter().map(EntryPayload::Normal));
    let entry = |(index, payload)| Entry::new(LogId::new_term_index(term, index), payload);
    let entries: Vec<Entry> = (end.index + 1..).zip(payloads).map(entry).collect();
    store.append_offline(&entries, &proto::VoteRecord { term, node, committed: true })
}

/// Whether these sets of voters are those of `seed`, for at least two nodes.
pub fn is_seeded(sets: &[BTreeSet<u64>], node_count: usize) -> bool {
    node_count > 1 && sets.iter().filter(|set| set.len() == 1).count() == node_count
}

/// Gives an empty log a saved state. All `nodes` get the same log.
///
/// Each of them alone is a set of voters, so nothing is committed before all have started.
/// The first leader then completes the change to the last set, as after any joint membership.
pub fn seed(
    store: &LogStore,
    identity: RaftIdentity,
    mut state: ClusterState,
    nodes: &BTreeSet<NodeId>,
) -> io::Result<()> {
    let members = || state.map().nodes.values().filter(|node| nodes.contains(&node.id));
    let mut sets = Vec::from_iter(members().map(|node| BTreeSet::from([u64::from(node.id.0)])));
    let voters = BTreeSet::from_iter(members().filter(|node| node.voter).map(|node| u64::from(node.id.0)));
    sets.extend(Some(voters).filter(|voters| voters.len() > 1));
    let addresses =
        members().map(|node| (u64::from(node.id.0), BasicNode { addr: node.control_address().to_string() }));
    let membership =
        Membership::new(sets, BTreeMap::from_iter(addresses)).map_err(|_| RecordError::Membership)?;
    state.set_voters(nodes.clone());
    let first = proto::LogPosition { term: 1, index: 1 };
    store.save_identity(identity)?;
    store.raise_level(state.feature_level())?;
    store.save_snapshot(&proto::SnapshotRecord {
        format: encoding::FORMAT.into(),
        last: Some(first),
        membership_position: Some(first),
        membership: Some(encoding::membership_record(&membership)),
        image: Some(state.image()),
    })?;
    store.write_meta(PURGED, &first)?;
    store.write_meta(COMMITTED, &first)?;
    store.write_meta(VOTE, &proto::VoteRecord { term: first.term, node: 0, committed: false })?;
    let incarnations =
        Vec::from_iter(state.registered(NodeId(identity.node)).map(|incarnation| incarnation.0));
    store.write_meta(ANNOUNCED, &proto::AnnouncedRecord { incarnations })
}
