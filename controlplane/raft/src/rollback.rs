//! Detects a data directory that was replaced by an older copy.
//!
//! Such a node has lost votes and entries that it acknowledged.
//! It could vote twice in a term, or elect a leader that lacks committed entries.
//! Its stores may lack writes that no other node has.
//!
//! Two records reveal the rollback:
//! - Raft's log file lists the data processes that the node announced.
//!   If the cluster has registered one that the list lacks, it was announced after the copy was made.
//! - A leader knows the last entry that each member acknowledged.
//!   If a member's log ends earlier, the member has lost entries.
//!
//! The same question reveals that the cluster was recovered without this node.
//!
//! Used by `node` before it votes, and until a leader has answered.
//! Used by `link::server` before it registers a data process.
//!
//! Invariants
//! - A data process is on the list, on stable media, before it is proposed to the cluster.
//! - The list counts only from feature level 2 on. The first release keeps no list.

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use openraft::storage::RaftLogStorage;
use openraft::{RaftLogReader, ServerState};
use tokio::sync::watch;
use xsan_control_core::state::ClusterState;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{Incarnation, NodeId};
use xsan_protocol::proto;

use super::channels::Channels;
use super::encoding;
use super::handle::RaftHandle;
use super::log_store::LogStore;
use super::peer::is_fenced;

pub(super) const ANNOUNCED: &str = "announced";
/// Longest list. A node hardly starts as many data processes while the cluster registers none.
/// A list beyond this length keeps its oldest entry and its newest ones.
const ANNOUNCED_MAX: usize = 1000;
/// How long a starting node waits for the answers of other members.
const ASK_WAIT: Duration = Duration::from_millis(700);
/// Interval between two queries while no leader has answered.
const ASK_AGAIN: Duration = Duration::from_secs(2);

/// Proof that this node's log file is an older copy, or belongs to the cluster before its recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// The cluster has registered a data process that the log file does not list.
    Registered(Incarnation),
    /// The node acknowledged entry `last`, but its log ends at entry `has`.
    Acknowledged { last: u64, has: u64 },
    /// Another node answers that it was recovered.
    Fenced,
}

impl Evidence {
    pub const fn code(self) -> Code {
        if matches!(self, Self::Fenced) { Code::NodeFenced } else { Code::DataDirOutdated }
    }
}

impl fmt::Display for Evidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fenced => f.write_str(Code::NodeFenced.what()),
            Self::Registered(incarnation) => {
                write!(
                    f,
                    "is an older copy: the cluster knows data process {incarnation} of this node, the directory does not"
                )
            }
            Self::Acknowledged { last, has } => {
                write!(
                    f,
                    "is an older copy: the node has acknowledged entry {last} of Raft's log, and the directory ends at {has}"
                )
            }
        }
    }
}

/// The result of a query to the other members about this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answer {
    Outdated(Evidence),
    /// A leader answered, and this node lacks nothing.
    Confirmed,
    /// No leader answered.
    Unsure,
}

/// The records in the log file that are compared with the answers of other members.
#[derive(Clone, Debug)]
pub struct OwnRecord {
    /// `None` once the node has stopped.
    /// A connection that is still open must not keep the log file open.
    store: Arc<Mutex<Option<LogStore>>>,
    node: NodeId,
    outdated: watch::Sender<Option<Evidence>>,
}

/// The end of the log of this node.
#[derive(Clone, Copy, Debug)]
struct LogEnd {
    /// The newest term that this node knows.
    term: u64,
    index: u64,
}

impl OwnRecord {
    pub fn new(store: LogStore, node: NodeId) -> Self {
        Self { store: Arc::new(Mutex::new(Some(store))), node, outdated: watch::Sender::default() }
    }

    /// Closes the log file for all clones of this record.
    pub fn close(&self) {
        self.store.lock().unwrap_or_else(PoisonError::into_inner).take();
    }

    fn store(&self) -> io::Result<LogStore> {
        let store = self.store.lock().unwrap_or_else(PoisonError::into_inner).clone();
        store.ok_or_else(|| io::Error::other("the node is stopping"))
    }

    /// Waits until this log file proves to be an older copy.
    pub async fn outdated(&self) -> Evidence {
        let found = self.outdated.subscribe().wait_for(Option::is_some).await.ok().and_then(|found| *found);
        found.expect("this record keeps the sender")
    }

    /// Lists a data process before it is registered in place of the one in `state`.
    /// The list is durable when this returns.
    ///
    /// Returns `false` if the cluster has registered a data process that is not listed.
    /// The caller must then register nothing, and the node must stop.
    ///
    /// # Errors
    /// The log file cannot be read or written.
    pub fn announce(&self, incarnation: Incarnation, state: &ClusterState) -> io::Result<bool> {
        let (listed, registered) = (self.announced()?, state.registered(self.node));
        if let Some(evidence) = registered.and_then(|known| unlisted(known, &listed, state.feature_level())) {
            self.outdated.send_replace(Some(evidence));
            return Ok(false);
        }
        let list = extended(&listed, registered, incarnation);
        if list != listed {
            self.store()?.write_meta(ANNOUNCED, &proto::AnnouncedRecord { incarnations: list })?;
        }
        Ok(true)
    }

    fn announced(&self) -> io::Result<Vec<u64>> {
        let record: Option<proto::AnnouncedRecord> = self.store()?.read_meta(ANNOUNCED)?;
        Ok(record.unwrap_or_default().incarnations)
    }

    async fn log_end(&self) -> io::Result<LogEnd> {
        let mut store = self.store()?;
        let term = store.read_vote().await?.map_or(0, |vote| encoding::vote_record(&vote).term);
        let last = store.get_log_state().await?.last_log_id.map_or(0, |last| last.index());
        // An installed snapshot counts, even if the entries before it are not purged yet.
        let snapshot = store.read_snapshot()?.and_then(|snapshot| snapshot.last).map_or(0, |last| last.index);
        Ok(LogEnd { term, index: last.max(snapshot) })
    }

    /// Queries all other members of `state` in parallel. Members that do not answer in time are ignored.
    async fn ask(&self, state: &ClusterState, channels: &Channels) -> io::Result<Answer> {
        let answers = ask_members(self.node, state, channels, ASK_WAIT).await;
        if answers.iter().any(|(_, answer)| answer.as_ref().is_err_and(is_fenced)) {
            return Ok(Answer::Outdated(Evidence::Fenced));
        }
        // Read the log only after the answers have arrived.
        // The log may have grown since the query, and it never shrinks under one leader.
        let (end, listed) = (self.log_end().await?, self.announced()?);
        let mut confirmed = false;
        for answer in answers.into_iter().filter_map(|(_, answer)| answer.ok()) {
            if let Some(evidence) = contradiction(end, &listed, &answer) {
                return Ok(Answer::Outdated(evidence));
            }
            confirmed |= answer.leader_term != 0;
        }
        Ok(if confirmed { Answer::Confirmed } else { Answer::Unsure })
    }

    /// Queries the members once, before this node votes.
    ///
    /// # Errors
    /// The log file cannot be read.
    pub async fn look_up(&self, state: &ClusterState, channels: &Channels) -> io::Result<Option<Evidence>> {
        match self.ask(state, channels).await? {
            Answer::Outdated(evidence) => Ok(Some(evidence)),
            Answer::Confirmed | Answer::Unsure => Ok(None),
        }
    }

    /// Repeats the query until a leader has answered, or until this node leads.
    /// The other members may have been down when this node started.
    pub async fn confirm(self, handle: RaftHandle, channels: Channels) {
        while handle.leadership().is_none() {
            match self.ask(&handle.state(), &channels).await {
                Ok(Answer::Outdated(evidence)) => {
                    self.outdated.send_replace(Some(evidence));
                    return;
                }
                Ok(Answer::Confirmed) => return,
                Ok(Answer::Unsure) => {}
                Err(error) => tracing::warn!(
                    "the list of announced data processes or the end of Raft's log cannot be read: {error}"
                ),
            }
            tokio::time::sleep(ASK_AGAIN).await;
        }
    }
}

/// Asks all other members of `state` about the node `own`, in parallel. Returns the answers that arrive in time.
pub async fn ask_members(
    own: NodeId,
    state: &ClusterState,
    channels: &Channels,
    wait: Duration,
) -> Vec<(NodeId, Result<proto::LookUpMemberReply, tonic::Status>)> {
    let ask = async |node: &xsan_protocol::map::Node| {
        let mut client = channels.client(&channels.addresses.of_node(node).to_string()).ok()?;
        let call = client.look_up_member(proto::LookUpMemberRequest { node: own.0 });
        Some((node.id, tokio::time::timeout(wait, call).await.ok()?.map(tonic::Response::into_inner)))
    };
    let others = state.map().nodes.values().filter(|node| node.id != own);
    join_all(others.map(ask)).await.into_iter().flatten().collect()
}

/// Whether the cluster has registered a data process that is not `listed`.
fn unlisted(registered: Incarnation, listed: &[u64], level: FeatureLevel) -> Option<Evidence> {
    let counts = level >= FeatureLevel::SPACE;
    // Incarnations grow from one data process to the next.
    // A member that lags may name an incarnation that this node has already dropped from its list.
    let is_earlier = listed.first().is_some_and(|first| registered.0 < *first);
    (counts && !is_earlier && !listed.contains(&registered.0)).then_some(Evidence::Registered(registered))
}

/// Returns the list with `announced` at its end.
/// Data processes before the registered one are dropped: they can no longer be registered.
fn extended(listed: &[u64], registered: Option<Incarnation>, announced: Incarnation) -> Vec<u64> {
    let first = registered.and_then(|known| listed.iter().position(|listed| *listed == known.0));
    let mut list = match (first, registered) {
        (Some(first), _) => listed[first..].to_vec(),
        (None, Some(known)) => vec![known.0],
        (None, None) => listed.to_vec(),
    };
    if !list.contains(&announced.0) {
        list.push(announced.0);
    }
    if list.len() > ANNOUNCED_MAX {
        list.remove(1);
    }
    list
}

/// Compares the answer of one member with the end of the log and with the list of data processes.
fn contradiction(end: LogEnd, listed: &[u64], answer: &proto::LookUpMemberReply) -> Option<Evidence> {
    let registered = Some(Incarnation(answer.incarnation)).filter(|known| known.0 != 0);
    let level = FeatureLevel::from_message(answer.feature_level);
    if let Some(evidence) = registered.and_then(|known| unlisted(known, listed, level)) {
        return Some(evidence);
    }
    // A leader of an older term may remember entries that were replaced later.
    let last = answer.acknowledged.filter(|_| answer.leader_term >= end.term)?.index;
    (last > end.index).then_some(Evidence::Acknowledged { last, has: end.index })
}

impl RaftHandle {
    /// Answers the query of another member about `node`.
    pub fn look_up_member(&self, node: NodeId) -> proto::LookUpMemberReply {
        let (state, metrics) = (self.state(), self.metrics());
        let leads = metrics.state == ServerState::Leader;
        let replicated = metrics.replication.as_ref().filter(|_| leads);
        let acknowledged = replicated.and_then(|all| all.get(&u64::from(node.0))?.as_ref());
        proto::LookUpMemberReply {
            incarnation: state.registered(node).map_or(0, |incarnation| incarnation.0),
            feature_level: state.feature_level().to_message(),
            leader_term: if leads { metrics.current_term } else { 0 },
            acknowledged: acknowledged.map(encoding::position),
            log_end: self.log_end(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const END: LogEnd = LogEnd { term: 3, index: 20 };

    fn answer(incarnation: u64, leader_term: u64, index: u64) -> proto::LookUpMemberReply {
        proto::LookUpMemberReply {
            incarnation,
            feature_level: FeatureLevel::SPACE.to_message(),
            log_end: None,
            leader_term,
            acknowledged: Some(proto::LogPosition { term: 1, index }),
        }
    }

    #[test]
    fn a_log_that_lacks_acknowledged_entries_is_an_older_copy() {
        assert_eq!(contradiction(END, &[7], &answer(7, 3, 20)), None);
        let shorter = Some(Evidence::Acknowledged { last: 21, has: 20 });
        assert_eq!(contradiction(END, &[7], &answer(7, 3, 21)), shorter);
        assert_eq!(contradiction(END, &[7], &answer(7, 4, 21)), shorter);
        assert_eq!(
            contradiction(END, &[7], &answer(7, 2, 21)),
            None,
            "entries of that term may have been replaced"
        );
    }

    #[test]
    fn an_unlisted_data_process_is_evidence_from_feature_level_2_on() {
        assert_eq!(contradiction(END, &[7], &answer(8, 3, 20)), Some(Evidence::Registered(Incarnation(8))));
        assert_eq!(contradiction(END, &[], &answer(0, 3, 20)), None, "none was registered yet");
        // Regression: three nodes started at once after two of them had been killed.
        // One refused to start, because another member still knew its earlier data process.
        assert_eq!(contradiction(END, &[7], &answer(6, 0, 20)), None, "the member that answers lags behind");
        let first = proto::LookUpMemberReply { feature_level: 0, ..answer(8, 3, 20) };
        assert_eq!(contradiction(END, &[7], &first), None, "the first release may have registered it");
    }

    #[test]
    fn the_list_keeps_the_registered_data_process_and_later_ones() {
        let list = |listed: &[u64], registered: u64, announced| {
            extended(
                listed,
                Some(Incarnation(registered)).filter(|known| known.0 != 0),
                Incarnation(announced),
            )
        };
        assert_eq!(list(&[], 0, 5), [5]);
        assert_eq!(list(&[5], 0, 6), [5, 6], "the first may still be registered");
        assert_eq!(list(&[5, 6, 7], 6, 8), [6, 7, 8]);
        assert_eq!(list(&[5, 6], 6, 6), [6]);
        assert_eq!(list(&[], 4, 5), [4, 5], "an earlier release registered it");
        let many: Vec<u64> = (1..=ANNOUNCED_MAX as u64).collect();
        let list = list(&many, 1, 5000);
        assert_eq!((list.len(), list[0], list.last()), (ANNOUNCED_MAX, 1, Some(&5000)));
    }
}
