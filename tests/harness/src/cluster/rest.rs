//! Waits until a cluster changes nothing by itself any more.
//!
//! A healthy cluster is not at rest: it moves primaries and replicas for balance some seconds later, its stores
//! destage, and their reports of space lag. A test that records a state and compares it later waits here first.

use std::time::{Duration, Instant};

use anyhow::Result;
use xsan_protocol::proto::ClusterStatusReply;

use crate::cluster::{Cluster, RESYNC_DEADLINE, control};
use crate::support::wait::{Look, until};

/// Balancing begins after five healthy seconds, and makes one step each second. The rest is for a busy host.
const QUIET: Duration = Duration::from_secs(7);

/// The parts of a status that change while a cluster works for itself.
#[derive(Debug, PartialEq, Eq)]
struct Activity {
    map_version: u64,
    raft_term: u64,
    used_bytes: Vec<u64>,
}

impl Activity {
    fn of(status: &ClusterStatusReply) -> Self {
        let stores = status.nodes.iter().flat_map(|node| &node.stores);
        let used_bytes = stores.map(|store| store.used_bytes).collect();
        Self { map_version: status.map_version, raft_term: status.raft_term, used_bytes }
    }
}

impl Cluster {
    /// Waits until the cluster is healthy and has destaged, and its map and its used space have stopped changing.
    /// No client may write meanwhile. It takes at least seven seconds, so tests that need less use `wait_healthy`.
    pub fn wait_at_rest(&self) -> Result<ClusterStatusReply> {
        let mut last: Option<(Activity, Instant)> = None;
        until("the cluster to be at rest", RESYNC_DEADLINE, || {
            let status = self.wait_healthy(RESYNC_DEADLINE)?;
            let activity = Activity::of(&status);
            let seen = format!("{activity:?}");
            last.take_if(|(before, _)| *before != activity);
            let (_, since) = last.get_or_insert_with(|| (activity, Instant::now()));
            let is_at_rest = since.elapsed() >= QUIET && control::is_destaged(&status);
            Ok(if is_at_rest { Look::Done(status) } else { Look::NotYet(seen) })
        })
    }
}
