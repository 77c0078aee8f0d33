//! The members of the cluster: how nodes join, which of them vote in Raft, and their heartbeats.

pub mod join;
pub mod voters;
