//! Controller: the state that the queues of one path of a host share. They may be on different shards.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use xsan_formats::ids::VolumeId;
use xsan_formats::proto::{NvmePath, NvmeReservationRequest};

use crate::disk::os;
use crate::volume::request::SharedClient;

/// Why a controller has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum End {
    #[error("its host has closed or disabled it")]
    Host,
    #[error("one of its connections has broken")]
    Broken,
    #[error("its host sends no keep-alive")]
    Silent,
    #[error("the cluster has ended it")]
    Cluster,
    #[error("this node has no lease")]
    NoLease,
    #[error("a command has waited too long for storage or for its host")]
    Stalled,
    #[error("the node stops")]
    Stopping,
}

#[derive(Default)]
pub struct Controller {
    pub id: u16,
    pub host: u32,
    pub host_name: String,
    /// The revision of the host with which it was admitted.
    pub revision: u64,
    /// That of its admin queue.
    pub path: NvmePath,
    pub is_discovery: bool,
    /// Its admin queue is authenticated, and the host has enabled it. I/O queues may connect.
    pub is_enabled: AtomicBool,
    /// Its host has not had it before. From 5.9 on, Linux reads the log of effects at no reconnect.
    pub is_new: AtomicBool,
    /// No earlier controller of its host has survived.
    pub is_first: AtomicBool,
    /// It has listed its namespaces before its first I/O queue, as SPDK does and Linux never.
    pub lists_early: AtomicBool,
    /// Its host has asked for the state of the path, or is not Linux. Other hosts would send I/O to an inaccessible one.
    pub has_multipath: AtomicBool,
    /// Its host waits for the answer to its first I/O queue. Linux 6.1 sends no keep-alive meanwhile.
    pub is_held: AtomicBool,
    /// A bit for each connected I/O queue.
    pub queues: AtomicU32,
    /// When its first I/O queue was connected.
    pub ready_ns: OnceLock<u64>,
    /// Its number in the cluster state. It gets one when it is ready.
    pub serial: OnceLock<u64>,
    /// It tells its host that its path is optimized.
    pub is_active: AtomicBool,
    pub active_ns: OnceLock<u64>,
    /// The newest map whose namespaces the host may know. Other shards may get that map later.
    pub announced_in: AtomicU64,
    pub(super) ended: OnceLock<(End, u64)>,
    /// The namespaces that the host may know, by their numbers.
    pub(super) namespaces: Mutex<BTreeMap<u32, Arc<Namespace>>>,
    pub last_request: AtomicU64,
}

/// The use of one volume through a controller.
pub struct Namespace {
    pub volume: VolumeId,
    pub client: SharedClient,
    state: Mutex<NamespaceState>,
}

#[derive(Default)]
pub struct NamespaceState {
    pub has_changed: bool,
    /// One flush has covered all groups, and so the writes of earlier paths.
    pub is_flushed: bool,
    /// The ledger of this process knows all unflushed writes of the host.
    is_settled: bool,
    /// The host has no write that was lost up to this map.
    safe_in: u64,
    /// Its last flush has failed because of a loss.
    pub is_failing: bool,
    /// The request that waits for the cluster.
    pub reservation: Option<NvmeReservationRequest>,
}

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Controller {
    /// Returns whether it had not ended before.
    pub fn end(&self, reason: End) -> bool {
        let is_first = self.ended.set((reason, os::boottime_ns())).is_ok();
        let is_unusual = !matches!(reason, End::Host | End::Stopping);
        if is_first && self.is_active.load(SeqCst) && is_unusual {
            tracing::warn!(host = self.host_name, "the active path of an NVMe host has ended: {reason}");
        }
        is_first
    }

    /// The reason and the time of its end.
    pub fn ended(&self) -> Option<(End, u64)> {
        self.ended.get().copied()
    }

    pub fn namespace(&self, number: u32) -> Option<Arc<Namespace>> {
        lock(&self.namespaces).get(&number).cloned()
    }

    pub fn namespaces(&self) -> Vec<Arc<Namespace>> {
        lock(&self.namespaces).values().cloned().collect()
    }
}

impl Namespace {
    pub fn new(volume: VolumeId) -> Arc<Self> {
        Arc::new(Self { volume, client: SharedClient::default(), state: Mutex::default() })
    }

    pub fn state(&self) -> MutexGuard<'_, NamespaceState> {
        lock(&self.state)
    }
}

/// An export is marked when a group of its volume has lost unflushed writes (`NvmeExport::lost_in`).
/// Flushes fail until a controller knows that the mark does not concern its host.
impl NamespaceState {
    /// The host has shown that its device is new. That counts only before its first write or flush.
    pub const fn on_new_device(&mut self) {
        self.is_settled |= !self.has_changed;
    }

    /// All groups are flushed, and the ledger knows of no loss. Returns whether the flush succeeds.
    pub const fn on_flushed(&mut self, lost_in: u64) -> bool {
        self.is_settled |= lost_in == 0;
        if self.is_settled {
            self.safe_in = lost_in;
        }
        self.is_settled
    }

    /// Whether the host has no write that was lost up to the map `lost_in`.
    pub const fn is_safe(&self, lost_in: u64) -> bool {
        self.is_settled && !self.has_changed || lost_in <= self.safe_in
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_fails_the_flushes_of_a_host_that_goes_on_but_not_of_a_new_device() {
        let mut continued = NamespaceState { has_changed: true, ..NamespaceState::default() };
        continued.on_new_device();
        assert!(!continued.on_flushed(7) && !continued.on_flushed(7) && !continued.is_safe(7));

        let mut new = NamespaceState::default();
        new.on_new_device();
        assert!(new.is_safe(7));
        new.has_changed = true;
        assert!(!new.is_safe(8), "the loss may have hit this write");
        assert!(new.on_flushed(8) && new.is_safe(8));

        let mut flushed_before = NamespaceState { has_changed: true, ..NamespaceState::default() };
        assert!(flushed_before.on_flushed(0) && flushed_before.on_flushed(7) && flushed_before.is_safe(7));
    }
}
