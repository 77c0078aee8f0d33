//! Records the clients that open volumes through this node, and forgets those whose processes have ended.
//!
//! Part of `server`, once per connection. `xsan_control_core::state::clients` has the rules.

use std::time::Duration;

use tokio::time::sleep;
use xsan_common::host::process;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::clients::is_connected;
use xsan_control_core::state::command::{ClientOfVolume, Command, MarkHeaderUnread};
use xsan_control_guests::Opener;
use xsan_control_raft::handle::ProposeError;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::guests::may_be_image;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::Volume;
use xsan_protocol::mirrors::MIRROR_OWNER;
use xsan_protocol::objects::is_internal;
use xsan_protocol::proto::{Task, VolumeClient};

use super::attachments::Attachments;
use super::peers;
use super::server::LinkServer;
use super::sessions::WaitingOpen;

/// Interval of the search for ended processes. A refused command repeats its request for longer.
const INTERVAL: Duration = Duration::from_millis(500);

fn has_ended(client: &VolumeClient) -> bool {
    client.run != 0 && process::run_of(client.pid).is_ok_and(|run| run != Some(client.run))
}

/// Whether an owner is a task or a mirror.
pub(super) fn is_of_work(owner: &str) -> bool {
    Task::number_of_owner(owner).is_some() || owner.starts_with(MIRROR_OWNER)
}

/// Whether a client still needs a record.
fn is_present(state: &ClusterState, one: &ClientOfVolume) -> bool {
    let found = state.map().volumes.get(&VolumeId(one.volume)).zip(one.client.as_ref());
    found.is_some_and(|(volume, client)| is_connected(volume, client) && !has_ended(client))
}

impl LinkServer {
    /// Describes the client of an open, without its token.
    ///
    /// `None`: a snapshot never changes, or a hold, lock, task, mirror or service protects the volume.
    pub(super) async fn client_of(
        &self,
        open: &WaitingOpen,
        opener: &Opener,
        owner: String,
    ) -> Option<VolumeClient> {
        let is_of_pool = open.name.contains('/') && open.tcp_ends.is_empty() && open.writer == 0;
        let is_plain = !open.name.contains('@') && !is_internal(&open.name) && !is_of_pool;
        if !is_plain || !opener.is_other_program() || is_of_work(&owner) {
            return None;
        }
        let pid = if open.pid == 0 { peers::process_of(&open.tcp_ends).await } else { Some(open.pid) };
        let (pid, run) = pid.and_then(|pid| Some((pid, process::run_of(pid).ok()??))).unwrap_or_default();
        Some(VolumeClient { node: self.handle.node().0, owner, pid, run, ..VolumeClient::default() })
    }

    /// Records a client of a volume that is attached to this node.
    pub(super) async fn record_client(
        &self,
        volume: &Volume,
        client: VolumeClient,
        attachments: &Attachments,
    ) -> Result<(), ProposeError> {
        let Some(token) = volume.token_for(self.handle.node()) else { return Ok(()) };
        let (client, state) = (VolumeClient { token: token.0, ..client }, self.handle.state());
        if state.clients().of(volume.id).contains(&client) {
            return Ok(());
        }
        let new = ClientOfVolume { volume: volume.id.0, client: Some(client) };
        if state.feature_level() >= FeatureLevel::GUARDS {
            return self.handle.propose_and_apply(Command::AddClient(new)).await.map(drop);
        }
        attachments.with_unrecorded(|all| {
            if !all.contains(&new) {
                all.push(new);
            }
        });
        Ok(())
    }

    /// Marks a pool's file whose client may change its header without a report. The file is attached to this node.
    ///
    /// The open of a mirror's worker has made its mark already.
    pub(super) async fn mark_header_unread(
        &self,
        open: &WaitingOpen,
        opener: &Opener,
        volume: &Volume,
    ) -> Result<(), ProposeError> {
        if !opener.is_pool_or_node()
            && !open.owner.starts_with(MIRROR_OWNER)
            && volume.snapshot_of.is_none()
            && may_be_image(&volume.name)
            && self.handle.state().feature_level() >= FeatureLevel::SAFE_DEFAULTS
        {
            let mark = MarkHeaderUnread { volume: volume.id.0 };
            self.handle.propose_and_apply(Command::MarkHeaderUnread(mark)).await?;
        }
        Ok(())
    }

    /// Forgets ended processes, and records the clients from before the end of an upgrade. Never returns.
    pub(super) async fn keep_clients(&self, attachments: &Attachments) -> ! {
        loop {
            sleep(INTERVAL).await;
            let state = self.handle.state();
            let unrecorded = attachments.with_unrecorded(|all| {
                let is_recorded = |one: &ClientOfVolume| {
                    one.client
                        .as_ref()
                        .is_some_and(|client| state.clients().of(VolumeId(one.volume)).contains(client))
                };
                all.retain(|one| is_present(&state, one) && !is_recorded(one));
                if state.feature_level() >= FeatureLevel::GUARDS { all.clone() } else { Vec::new() }
            });
            let lingering = state.clients().lingering(state.map(), self.handle.node());
            let ended = Vec::from_iter(lingering.filter(|one| one.client.as_ref().is_some_and(has_ended)));
            let ended = ended.into_iter().map(Command::ForgetClient);
            for command in Vec::from_iter(ended.chain(unrecorded.into_iter().map(Command::AddClient))) {
                if let Err(error) = self.handle.propose_and_apply(command).await {
                    tracing::debug!("the records of clients are not up to date yet: {error}");
                    break;
                }
            }
        }
    }
}
