//! Volumes: carry out a gateway's requests on the groups that hold the volume's blocks.
//!
//! A request is split by block, routed by the cluster map, and sent to the primaries.
//! A read goes to this node's own replica first.
//! After a fail-over it is retried until `IO_TIMEOUT`.
//! Gateways use this module through [`request::Volumes`].
//! It sends through [`Transport`], which the shard implements.
//! Knows no store and no socket.
//!
//! Invariants
//! - A fail-over within `IO_TIMEOUT` never fails a request.
//! - A request is sent again only when its last copy was answered or can no longer be carried out.
//! - A request ends only when all parts that were sent have ended, also after an error.

pub mod dirty;
pub mod ledger;
pub mod pending;
mod quotas;
pub mod recorder;
pub mod request;
pub mod routes;
pub mod split;
pub mod wire;
pub mod writers;

mod client;
mod crowding;
mod minimum;
mod moves;
mod waits;

pub use client::{Decision, ShardMap, Target, Transport, VolumeClient};
pub use minimum::Accounts;
pub use moves::{Direction, MovedBlocks, Route};
