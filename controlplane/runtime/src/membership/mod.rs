//! The members of the cluster: how nodes join, and which of them vote in Raft.

pub mod address;
pub mod join;
pub mod split;
pub mod voters;
