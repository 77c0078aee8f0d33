//! Compares the volumes that the data process has open with those that the cluster shows as attached here.
//!
//! `sessions` corrects the cluster's state accordingly.
//! Only the data process counts its sessions, because it outlives links and control processes.
//! The next status makes up for any lost message.
//! Knows no socket and nothing of Raft.
//!
//! Invariants
//! - A volume that is open, is being opened, or has the path of an NVMe host here, is not detached.
//! - An open waits while its volume is being detached.
//! - Nothing is attached or detached before the first status of a connection.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::{Notify, watch};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::attach::{Claim, is_owned_by_other};
use xsan_control_core::state::clients::is_connected;
use xsan_control_core::state::command::ClientOfVolume;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{FencingToken, NodeId, VolumeId};
use xsan_protocol::map::{Volume, Volumes};
use xsan_protocol::proto;

/// Most detaches in progress. Opens run in parallel too, and single detaches would fall behind them.
const DETACHES_MAX: usize = 64;

/// The open volumes of one connection.
pub struct Attachments {
    inner: Mutex<Inner>,
    /// Signals that an attach or detach may be due.
    changed: Notify,
    /// Number of detaches that have ended.
    detached: watch::Sender<u64>,
}

#[derive(Default)]
struct Inner {
    /// The volumes of `seen` that are attached to this node.
    attached: BTreeSet<VolumeId>,
    seen: Volumes,
    has_status: bool,
    open: BTreeSet<VolumeId>,
    /// Names of volumes that are being opened. Each status replaces this list.
    opening: BTreeSet<String>,
    /// The numbers of the writers that have sessions. Each status replaces this list too.
    writers: BTreeSet<u64>,
    detaching: Vec<VolumeId>,
    /// Volumes whose sessions the data process has ended because it stops.
    cut_off: BTreeSet<VolumeId>,
    /// Clients that have connected before the cluster could record them.
    unrecorded: Vec<ClientOfVolume>,
}

/// A change that the cluster state needs.
#[derive(Clone, Debug, PartialEq)]
pub enum Due {
    Attach {
        name: String,
    },
    /// Volumes, each with the token of this node's attachment. Their opens wait until `end_detach`.
    Detach(Vec<(VolumeId, FencingToken)>),
    /// The last writing session of an owner has ended, while other clients keep the volume open.
    EndWriter(ClientOfVolume),
}

impl Default for Attachments {
    fn default() -> Self {
        let (detached, _) = watch::channel(0);
        Self { inner: Mutex::default(), changed: Notify::new(), detached }
    }
}

impl Inner {
    /// Updates `attached`. This runs after each change of the cluster, so it must not visit all volumes.
    fn follow(&mut self, volumes: &Volumes, node: NodeId) {
        for (old, new) in volumes.changes_since(&self.seen) {
            if let Some(old) = old {
                self.attached.remove(&old.id);
            }
            self.attached.extend(new.filter(|new| new.attached_nodes.contains(&node)).map(|new| new.id));
        }
        self.seen = volumes.clone();
    }
}

impl Attachments {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn on_status(&self, status: &proto::DataStatus) {
        let mut inner = self.lock();
        inner.has_status = true;
        let open: BTreeSet<VolumeId> = status.open_volumes.iter().copied().map(VolumeId).collect();
        if status.is_stopping {
            let closed = &inner.open - &open;
            inner.cut_off.extend(closed);
        }
        inner.open = open;
        inner.opening = status.opening_volumes.iter().cloned().collect();
        inner.writers = status.writers.iter().copied().collect();
        self.changed.notify_one();
    }

    pub fn on_open(&self, name: &str) {
        self.lock().opening.insert(name.to_owned());
    }

    pub fn on_writer(&self, writer: u64) {
        self.lock().writers.insert(writer);
    }

    /// `is_stopping`: the data process has ended the sessions itself.
    pub fn on_closed(&self, volume: VolumeId, is_stopping: bool) {
        let mut inner = self.lock();
        inner.open.remove(&volume);
        inner.cut_off.extend(is_stopping.then_some(volume));
        self.changed.notify_one();
    }

    /// Whether the clients of a volume have lost it without closing it.
    pub fn is_cut_off(&self, volume: VolumeId) -> bool {
        self.lock().cut_off.contains(&volume)
    }

    /// Changes or reads the list of clients that wait for the feature level of their records.
    pub fn with_unrecorded<T>(&self, with: impl FnOnce(&mut Vec<ClientOfVolume>) -> T) -> T {
        with(&mut self.lock().unrecorded)
    }

    /// Waits until an attach or detach may be due.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Returns the next change that makes the cluster show the volumes that `node` has open.
    pub fn due(&self, state: &ClusterState, node: NodeId) -> Option<Due> {
        let mut inner = self.lock();
        if !inner.has_status {
            return None;
        }
        let volumes = &state.map().volumes;
        inner.follow(volumes, node);
        // While another owner waits here, the earlier one may have closed the volume.
        let has_waiting = |volume: &Volume| {
            let is_here = |claim: &&Claim| (claim.volume, claim.node) == (volume.id, Some(node));
            state.claims().iter().filter(is_here).any(|claim| is_owned_by_other(volume, &claim.owner))
        };
        let is_wanted = |volume: &Volume| {
            inner.open.contains(&volume.id)
                || volume.has_path_at(node)
                || inner.opening.contains(&volume.name) && !has_waiting(volume)
        };
        let stale = inner.attached.iter().map(|id| &volumes[id]).filter(|volume| !is_wanted(volume));
        let tokens = stale.filter_map(|volume| Some((volume.id, volume.token_for(node)?)));
        let ended = Vec::from_iter(tokens.take(DETACHES_MAX));
        if !ended.is_empty() {
            inner.detaching = Vec::from_iter(ended.iter().map(|(volume, _)| *volume));
            return Some(Due::Detach(ended));
        }
        for volume in inner.attached.iter().map(|id| &volumes[id]) {
            let has_ended = |client: &&proto::VolumeClient| {
                client.writer != 0
                    && client.node == node.0
                    && is_connected(volume, client)
                    && !inner.writers.contains(&client.writer)
            };
            if let Some(ended) = state.clients().of(volume.id).iter().find(has_ended) {
                return Some(Due::EndWriter(ClientOfVolume {
                    volume: volume.id.0,
                    client: Some(ended.clone()),
                }));
            }
        }
        if state.feature_level() >= FeatureLevel::POLICIES {
            // The data process ends the sessions of volumes that are not attached to its node.
            return None;
        }
        let missing = inner.open.difference(&inner.attached).find_map(|id| volumes.get(id));
        missing.map(|volume| Due::Attach { name: volume.name.clone() })
    }

    pub fn end_detach(&self) {
        self.lock().detaching.clear();
        self.detached.send_modify(|count| *count += 1);
    }

    /// Waits until `volume` is not being detached.
    pub async fn wait_for_detach(&self, volume: VolumeId) {
        let mut detached = self.detached.subscribe();
        while self.lock().detaching.contains(&volume) {
            if detached.changed().await.is_err() {
                return;
            }
        }
    }

    /// Whether the data process has a session of the volume.
    pub fn is_open(&self, volume: VolumeId) -> bool {
        self.lock().open.contains(&volume)
    }
}

#[cfg(test)]
mod tests {
    use xsan_protocol::ids::Incarnation;

    use super::*;
    use xsan_control_core::sample::state;
    use xsan_control_core::state::command::{Attach, Command};

    const NODE: NodeId = NodeId(2);
    const VM: VolumeId = VolumeId(1);
    const TOKEN: FencingToken = FencingToken(1);

    fn status(open: &[u32], opening: &[&str]) -> proto::DataStatus {
        proto::DataStatus {
            open_volumes: open.to_vec(),
            opening_volumes: opening.iter().map(|name| (*name).to_owned()).collect(),
            ..proto::DataStatus::default()
        }
    }

    /// A cluster with the volume `vm`, attached to the node or not.
    fn cluster(attached: bool) -> ClusterState {
        let mut state = state(3, 3);
        if attached {
            let (volume, incarnation) = ("vm".to_owned(), Incarnation(2));
            assert!(
                !state
                    .apply(&Command::Attach(Attach { volume, node: NODE.0, incarnation: incarnation.0 }))
                    .1
                    .is_empty()
            );
        }
        state
    }

    /// Regression: the control process counted the open sessions itself.
    /// After its restart, it took the first of two closes for the last one.
    /// It also missed every close while it was down.
    #[test]
    fn only_the_status_decides_which_volumes_are_open() {
        let attachments = Attachments::default();
        let attached = cluster(true);
        assert_eq!(attachments.due(&attached, NODE), None, "no status has arrived yet");
        attachments.on_closed(VolumeId(9), false);
        attachments.on_status(&status(&[1], &[]));
        assert_eq!(attachments.due(&attached, NODE), None);
        attachments.on_status(&status(&[], &[]));
        assert_eq!(attachments.due(&attached, NODE), Some(Due::Detach(vec![(VM, TOKEN)])));
        assert_eq!(attachments.due(&cluster(false), NODE), None);
    }

    #[test]
    fn only_volumes_that_close_during_a_stop_are_cut_off() {
        let attachments = Attachments::default();
        attachments.on_status(&status(&[1, 2, 3, 4], &[]));
        attachments.on_closed(VolumeId(1), false);
        attachments.on_closed(VolumeId(2), true);
        attachments.on_status(&proto::DataStatus { is_stopping: true, ..status(&[4], &[]) });
        assert_eq!([1, 2, 3, 4].map(|id| attachments.is_cut_off(VolumeId(id))), [false, true, true, false]);
    }

    #[test]
    fn an_open_volume_that_is_not_attached_gets_attached() {
        let attachments = Attachments::default();
        attachments.on_status(&status(&[1], &[]));
        let old = xsan_control_core::sample::at_level(&cluster(false), FeatureLevel::SPACE);
        assert_eq!(attachments.due(&old, NODE), Some(Due::Attach { name: "vm".into() }));
        assert_eq!(attachments.due(&cluster(false), NODE), None, "its sessions were fenced, and end");
        attachments.on_closed(VM, false);
        assert_eq!(attachments.due(&cluster(false), NODE), None);
        assert_eq!(attachments.due(&cluster(true), NODE), Some(Due::Detach(vec![(VM, TOKEN)])));
    }

    #[test]
    fn a_volume_being_opened_is_not_detached_before_the_next_status() {
        let attachments = Attachments::default();
        let attached = cluster(true);
        attachments.on_status(&status(&[], &[]));
        attachments.on_open("vm");
        assert_eq!(attachments.due(&attached, NODE), None);
        attachments.on_status(&status(&[], &["vm"]));
        assert_eq!(attachments.due(&attached, NODE), None);
        attachments.on_status(&status(&[], &[]));
        assert_eq!(attachments.due(&attached, NODE), Some(Due::Detach(vec![(VM, TOKEN)])));
    }

    #[test]
    fn closed_volumes_are_detached_together_up_to_the_limit() {
        use xsan_control_core::state::command::NewVolume;
        let mut state = cluster(false);
        for index in 0..=DETACHES_MAX {
            let volume = format!("disk-{index}");
            let new = NewVolume {
                request: 100 + index as u64,
                ..xsan_control_core::sample::new_volume(&volume, 3)
            };
            state.apply(&Command::CreateVolume(new.into()));
            state.apply(&Command::Attach(Attach { volume, node: NODE.0, incarnation: 2 }));
        }
        let attachments = Attachments::default();
        let detached = |open: &[u32]| {
            attachments.on_status(&status(open, &[]));
            let Some(Due::Detach(ended)) = attachments.due(&state, NODE) else { panic!("no detach is due") };
            Vec::from_iter(ended.into_iter().map(|(volume, _)| volume))
        };
        assert_eq!(detached(&[]).len(), DETACHES_MAX);
        let open = state.map().volume_named("disk-0").unwrap().id;
        let ended = detached(&[open.0]);
        assert!(ended.len() == DETACHES_MAX && !ended.contains(&open));
    }

    #[tokio::test]
    async fn an_open_waits_for_a_detach_and_attaches_again() {
        let attachments = Attachments::default();
        attachments.on_status(&status(&[], &[]));
        assert_eq!(attachments.due(&cluster(true), NODE), Some(Due::Detach(vec![(VM, TOKEN)])));
        attachments.on_open("vm");
        let waits = attachments.wait_for_detach(VM);
        tokio::pin!(waits);
        assert!(futures::poll!(&mut waits).is_pending());
        attachments.end_detach();
        waits.await;
        assert!(
            !attachments.is_open(VM),
            "the open attaches it again, even if the local state still shows it as attached"
        );
        attachments.on_status(&status(&[1], &[]));
        assert!(attachments.is_open(VM));
    }
}
