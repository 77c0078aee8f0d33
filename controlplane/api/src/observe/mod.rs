//! Observes the cluster: asks the nodes, and derives status, health, forecasts and plans from their answers.
//!
//! The API, the web port and the recovery use it. Nothing here changes the cluster state.
//! A node that does not answer within a deadline is marked in the result.

pub mod availability;
mod clocks;
mod counts;
pub mod current;
mod defaults;
pub mod devices;
pub mod fan_out;
pub mod fit;
pub mod footprint;
pub mod forecast;
mod group_count;
pub mod guests;
mod health;
pub mod history;
pub mod keepers;
mod labels;
pub mod levels;
mod links;
pub mod logs;
pub mod losses;
mod margin;
pub mod mirrors;
pub mod missing;
pub mod moves;
mod nvme;
pub mod plans;
pub mod quotas;
pub mod returns;
mod room;
mod rooms;
#[cfg(test)]
pub mod sample;
pub mod status;
pub mod stops;
pub mod survey;
pub mod tasks;
pub mod usage;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use tokio::runtime::Handle;
use xsan_control_guests::Guests;
use xsan_control_raft::handle::RaftHandle;
use xsan_control_raft::peer::Nodes;
use xsan_control_runtime::asked_peers::AskedPeers;
use xsan_control_runtime::controller::Leader;
use xsan_control_runtime::data_process::Link;
use xsan_control_runtime::directories::Directories;
use xsan_control_runtime::last_backup::LastBackup;
use xsan_control_runtime::meta_process::Meta;
use xsan_control_runtime::probes::Probes;
use xsan_control_runtime::problems::Problems;
use xsan_control_runtime::security::Security;
use xsan_control_runtime::smart::Smart;

/// The parts of a node that observations and the API use.
#[derive(Clone)]
pub struct Context {
    pub handle: RaftHandle,
    pub leader: Arc<Leader>,
    pub link: Arc<Link>,
    pub nodes: Nodes,
    /// `storage.default_replica_count` of this node. 0: none.
    pub written_replica_count: u8,
    pub directories: Directories,
    pub guests: Guests,
    pub meta: Meta,
    pub security: Security,
    pub usage: usage::Recent,
    pub quotas: quotas::Exchange,
    pub progress: tasks::Progress,
    pub history: history::History,
    pub probes: Probes,
    pub smart: Smart,
    pub problems: Problems,
    pub asked_peers: AskedPeers,
    pub last_backup: LastBackup,
    /// The address of the web page once it is served, and whether that has the operator's certificate.
    pub page: Arc<OnceLock<(std::net::SocketAddr, bool)>>,
    /// The first of this node's `metadata.s3_domains`.
    pub s3_domain: Option<String>,
    pub log_file: Option<PathBuf>,
    /// The number of the cluster before all recoveries. The devices have it.
    pub founding_of_stores: u64,
    /// The runtime that computes answers. Raft has its own runtime, so that its heartbeats are never delayed.
    pub runtime: Handle,
}
