//! The keys of heartbeats. Two nodes agree on them over TLS when a datagram cannot be sealed or opened.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use prost::Message;
use tokio::sync::Notify;
use xsan_control_core::timing::GATHER_WAIT;
use xsan_control_raft::channels::Channels;
use xsan_control_raft::peer::addressed_to;
use xsan_protocol::error::Code;
use xsan_protocol::ids::NodeId;
use xsan_protocol::proto::{BeatKey, ErrorDetail};
use xsan_trust::Trust;
use xsan_trust::seal::{Broken, Seals};

use super::client_of;

/// Pause after each agreement with a node. Forged datagrams cannot cause more of them.
const AGREEMENT_PAUSE: Duration = Duration::from_millis(100);

/// The sender of an accepted datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// The cluster is not secure.
    Anyone,
    Node(NodeId),
}

/// Clones share the keys.
#[derive(Clone)]
pub struct BeatKeys(Arc<Inner>);

struct Inner {
    node: NodeId,
    trust: Trust,
    channels: Channels,
    seals: Mutex<Seals>,
    /// The nodes with an agreement in progress.
    asked: Mutex<HashSet<u32>>,
    is_granted: AtomicBool,
    agreed: Notify,
    removed: Notify,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl BeatKeys {
    pub fn new(node: NodeId, trust: Trust, channels: Channels) -> Self {
        Self(Arc::new(Inner {
            node,
            trust,
            channels,
            seals: Mutex::new(Seals::new(node.0)),
            asked: Mutex::default(),
            is_granted: AtomicBool::new(false),
            agreed: Notify::new(),
            removed: Notify::new(),
        }))
    }

    /// Returns the datagram for a message. `None`: it cannot be sent yet.
    pub fn seal(&self, message: &[u8], to: NodeId) -> Option<Vec<u8>> {
        let view = self.0.trust.view();
        if !view.roster.dials_tls() {
            return Some(message.to_vec());
        }
        let sealed = lock(&self.0.seals).seal(message, to.0);
        sealed.or_else(|| {
            self.agree_with(to.0);
            (!view.roster.is_secure()).then(|| message.to_vec())
        })
    }

    /// Returns the sender of a datagram. `None`: it must be dropped.
    pub fn open(&self, datagram: &[u8]) -> Option<Sender> {
        let (view, opened) = (self.0.trust.view(), lock(&self.0.seals).open(datagram));
        if let Err(Broken::From(node)) = opened {
            self.agree_with(node);
        }
        match opened {
            _ if !view.roster.is_secure() => Some(Sender::Anyone),
            Ok(node) if view.roster.node(node).is_some() => Some(Sender::Node(NodeId(node))),
            _ => None,
        }
    }

    /// Begins an agreement with another node of the roster, unless one is in progress.
    pub fn agree_with(&self, node: u32) {
        let view = self.0.trust.view();
        let Some(entry) = view.roster.node(node).filter(|_| view.roster.dials_tls() && node != self.0.node.0)
        else {
            return;
        };
        if !lock(&self.0.asked).insert(node) {
            return;
        }
        let (this, entry) = (self.clone(), entry.clone());
        tokio::spawn(async move {
            if let Some(mut client) = client_of(&this.0.channels, &entry) {
                let own = addressed_to(NodeId(node), lock(&this.0.seals).key_for(node));
                match tokio::time::timeout(GATHER_WAIT, client.get_beat_key(own)).await {
                    Ok(Ok(theirs)) => drop(this.on_key(node, theirs.get_ref())),
                    Ok(Err(status)) if is_removal(&status) => this.on_removed(),
                    _ => {}
                }
            }
            tokio::time::sleep(AGREEMENT_PAUSE).await;
            lock(&this.0.asked).remove(&node);
        });
    }

    /// Takes a node's side of an agreement, and returns this node's.
    pub fn on_key(&self, node: u32, theirs: &BeatKey) -> BeatKey {
        let mut seals = lock(&self.0.seals);
        seals.on_key(node, theirs);
        self.0.agreed.notify_one();
        seals.key_for(node)
    }

    /// Waits for an agreement. A beat may have been lost before it.
    pub async fn agreed(&self) {
        self.0.agreed.notified().await;
    }

    /// The nodes with an agreement.
    pub fn nodes(&self) -> Vec<u32> {
        lock(&self.0.seals).nodes()
    }

    /// Notes that a lease has arrived.
    pub fn on_granted(&self) {
        self.0.is_granted.store(true, Ordering::Relaxed);
    }

    /// Whether a lease has arrived since the last call.
    pub(super) fn take_granted(&self) -> bool {
        self.0.is_granted.swap(false, Ordering::Relaxed)
    }

    /// Notes that another node has reported the removal of this one.
    pub fn on_removed(&self) {
        self.0.removed.notify_one();
    }

    /// Waits for that report.
    pub async fn removed(&self) {
        self.0.removed.notified().await;
    }
}

fn is_removal(status: &tonic::Status) -> bool {
    ErrorDetail::decode(status.details())
        .is_ok_and(|detail| Code::from_message(detail.code) == Some(Code::NodeRemoved))
}
