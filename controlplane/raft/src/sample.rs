//! Logs for the tests of this crate and of those above it.

use std::collections::BTreeSet;
use std::path::Path;

use openraft::entry::RaftEntry;
use openraft::impls::BasicNode;
use openraft::storage::RaftLogStorageExt;
use openraft::{EntryPayload, Membership};

use crate::log_store::LogStore;
use crate::state_machine::StateMachine;
use crate::{Entry, LogId};

/// Opens a log and its state in a directory.
pub fn open(directory: &Path) -> (LogStore, StateMachine) {
    let log = LogStore::open(&directory.join("raft.redb")).expect("a fresh directory");
    let machine = StateMachine::open(&directory.join("state.sled"), log.clone()).expect("a fresh directory");
    (log, machine)
}

/// Writes a log whose only entry is the first half of a change of the voters.
/// The old and the new voters are the same single node, so it is a quorum of both.
pub async fn joint_membership(log: &mut LogStore) {
    let peer = BasicNode { addr: "127.0.0.1:1".into() };
    let halves = vec![BTreeSet::from([1]), BTreeSet::from([1])];
    let peers: std::collections::BTreeMap<_, _> = [(1, peer)].into();
    let membership = Membership::new(halves, peers).expect("voters that are peers");
    let entry = Entry::new(LogId::new_term_index(0, 0), EntryPayload::Membership(membership));
    log.blocking_append([entry]).await.expect("the disk works");
}
