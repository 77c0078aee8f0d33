//! Raft: the only crate that knows openraft.
//!
//! - `log_store` keeps the vote, the log and snapshots in redb. They must survive a power failure.
//! - `log_writer` is the thread that writes the log.
//! - `state_machine` keeps the applied state in sled. It can be rebuilt from the log and the newest snapshot.
//! - `channels` holds the gRPC connections to other control processes, and `addresses` says where these are.
//! - `network` sends Raft's messages, `service` receives them.
//! - `handle` is the interface for the rest of the control plane.
//! - `rollback` detects a data directory that was replaced by an older copy.
//! - `offline` reads and extends the log for a recovery.
//! - `heartbeats` sends the leader's heartbeats, and notes a follower's last contact.
//!
//! Invariants
//! - Vote and log entries are on stable media before they are acknowledged.
//! - A storage error stops Raft and ends the process. Its supervisor restarts it.
//! - Leadership is never transferred on purpose: the argument for safe leases in `timing` does not cover it.
//!
//! Source: Ongaro, "Consensus: Bridging Theory and Practice", 2014.

pub mod addresses;
mod campaigns;
pub mod channels;
pub mod clock;
pub mod encoding;
pub mod handle;
mod heartbeats;
pub mod log_store;
mod log_writer;
pub mod network;
pub mod offline;
pub mod peer;
mod pipeline;
pub mod rollback;
pub mod sample;
pub mod service;
mod standing;
pub mod state_machine;
pub mod trial;

use openraft::impls::{BasicNode, leader_id_std};

use xsan_control_core::state::command::{Command, Reply};

pub use log_writer::blocking;

openraft::declare_raft_types!(
    /// At most one leader per term. Entries carry commands of the cluster state.
    pub TypeConfig:
        D = Command,
        R = Reply,
        NodeId = u64,
        Node = BasicNode,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
);

pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub type Vote = openraft::alias::VoteOf<TypeConfig>;
pub type Entry = openraft::alias::EntryOf<TypeConfig>;
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
pub type Snapshot = openraft::alias::SnapshotOf<TypeConfig, Vec<u8>>;
pub type Raft = openraft::Raft<TypeConfig, state_machine::StateMachine>;

#[cfg(test)]
mod tests;
