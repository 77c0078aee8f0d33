//! This node's part in a secure cluster. `api::security` has the operator's commands, which wait for it.
//!
//! - `roster_files` makes the node's key, saves the roster for the other processes, and fetches the authority's key.
//! - `beats` has the keys of heartbeats, and `applicants` the nodes that wait for an approval.

pub mod applicants;
pub mod beats;
mod roster_files;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use xsan_control_core::state::command::Command;
use xsan_control_raft::channels::{Channels, Client};
use xsan_control_raft::handle::RaftHandle;
use xsan_protocol::ids::NodeId;
use xsan_protocol::proto::change_roster::Change;
use xsan_protocol::proto::{self, ChangeRoster, NodeKey};
use xsan_trust::audit::Audit;
use xsan_trust::{Directory, Guard, Trust};

use applicants::Applicants;
use beats::BeatKeys;

/// Longest wait for a roster that another node already has.
const ROSTER_WAIT: Duration = Duration::from_secs(1);

/// The keys and the audit of the control process. Clones share them.
#[derive(Clone)]
pub struct Security {
    pub trust: Trust,
    pub audit: Audit,
    pub data_dir: PathBuf,
    pub beats: BeatKeys,
    pub applicants: Applicants,
    handle: RaftHandle,
    channels: Channels,
    /// The version of the roster in the file, and the lock for writing that.
    saved: watch::Sender<u64>,
    saving: Arc<Mutex<()>>,
}

impl Security {
    pub fn new(guard: Guard, data_dir: PathBuf, handle: RaftHandle, channels: Channels) -> Self {
        let Guard { trust, audit } = guard;
        Self {
            beats: BeatKeys::new(handle.node(), trust.clone(), channels.clone()),
            saved: watch::Sender::new(trust.view().roster.version),
            applicants: Applicants::default(),
            saving: Arc::default(),
            trust,
            audit,
            data_dir,
            handle,
            channels,
        }
    }

    /// The layer that every gRPC server of the process needs.
    pub fn guard(&self) -> Guard {
        Guard { trust: self.trust.clone(), audit: self.audit.clone() }
    }

    pub fn directory(&self) -> Directory {
        Directory::of(&self.data_dir)
    }

    /// Describes this node, once it has saved the roster `version` or has waited too long for that.
    pub async fn report(&self, version: u64) -> proto::LocalRosterReply {
        // The reply shows the version that the node has.
        let _ = tokio::time::timeout(ROSTER_WAIT, self.saved.subscribe().wait_for(|saved| *saved >= version))
            .await;
        let view = self.trust.view();
        let present = view.authority().map(|key| key.fingerprint());
        let next = view.roster.next_authority.as_ref().and_then(|next| self.directory().authority(&next.key));
        proto::LocalRosterReply {
            version: *self.saved.borrow(),
            key: view.key().map(|key| key.fingerprint()).unwrap_or_default(),
            authorities: present.into_iter().chain(next.map(|key| key.fingerprint())).collect(),
            sealed_nodes: self.beats.nodes(),
            plain_clients: self.trust.plain_clients(),
            applicants: self.applicants.list(),
        }
    }
}

/// The command for a change of the roster.
pub const fn command(change: Change) -> Command {
    Command::ChangeRoster(ChangeRoster { change: Some(change) })
}

/// The control address of a node in the roster.
pub fn address_of(node: &NodeKey) -> String {
    let (address, port) = (&node.address, node.control_port);
    if address.contains(':') { format!("[{address}]:{port}") } else { format!("{address}:{port}") }
}

fn client_of(channels: &Channels, node: &NodeKey) -> Option<Client> {
    channels.client(&channels.addresses.or(NodeId(node.node), &address_of(node))).ok()
}
