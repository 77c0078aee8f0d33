//! The peers that this node has heard since its start. Until then, the volumes of their mirrors stay closed.
//!
//! A site that was down may have been replaced by its peer. Its guests would start beside those at the other site.
//! `api::mirrors::start` ends the wait. `link` lets opens and NVMe paths wait for it.

use std::collections::BTreeSet;

use tokio::sync::watch;
use xsan_control_core::state::ClusterState;
use xsan_protocol::map::Volume;
use xsan_protocol::proto::{Mirror, MirrorRole};

/// Clones share the list. `None`: no volume waits any more.
#[derive(Clone, Debug)]
pub struct AskedPeers(watch::Sender<Option<BTreeSet<String>>>);

impl Default for AskedPeers {
    fn default() -> Self {
        Self(watch::Sender::new(Some(BTreeSet::new())))
    }
}

impl AskedPeers {
    /// Records that the state has the peer's answer.
    pub fn add(&self, peer: &str) {
        self.0.send_if_modified(|asked| asked.as_mut().is_some_and(|asked| asked.insert(peer.to_owned())));
    }

    pub fn end(&self) {
        self.0.send_replace(None);
    }

    pub fn has_ended(&self) -> bool {
        self.0.borrow().is_none()
    }

    /// Whether the volumes of a mirror wait. A peer that never had the mirror cannot have taken it over.
    pub fn holds_back(&self, mirror: &Mirror) -> bool {
        let is_unasked = self.0.borrow().as_ref().is_some_and(|asked| !asked.contains(&mirror.peer));
        is_unasked && mirror.role() == MirrorRole::Primary && mirror.seen.is_some()
    }

    /// The mirror for which a volume waits.
    pub fn awaited<'a>(&self, state: &'a ClusterState, volume: &Volume) -> Option<&'a Mirror> {
        state.mirrors().of(volume.id).filter(|mirror| volume.snapshot_of.is_none() && self.holds_back(mirror))
    }

    /// Returns once `waits` is false. It is called again after each change here.
    pub async fn wait_while(&self, waits: impl Fn() -> bool) {
        let mut changes = self.0.subscribe();
        while waits() {
            changes.changed().await.expect("this has the sender");
        }
    }
}
