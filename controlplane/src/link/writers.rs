//! Gives clients the right to write to a volume with one writing host. `xsan_control_core::state::writers` has the rules.
//!
//! Part of `sessions`. `attachments` finds the writers whose sessions have ended.

use std::net::IpAddr;

use tokio::time::timeout;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::Reply;
use xsan_control_core::state::error::StateError;
use xsan_control_core::timing::CLAIM_MAX;
use xsan_control_guests::Opener;
use xsan_control_raft::handle::ProposeError;
use xsan_protocol::error::Code;
use xsan_protocol::ids::Incarnation;
use xsan_protocol::map::Volume;
use xsan_protocol::proto::VolumeClient;

use super::attachments::Attachments;
use super::server::LinkServer;
use super::sessions::WaitingOpen;

impl LinkServer {
    /// Records the owner of a client as the writer of a volume that the client has open.
    pub(super) async fn admit_writer(
        &self,
        open: &WaitingOpen,
        incarnation: Incarnation,
        attachments: &Attachments,
    ) -> Result<(), ProposeError> {
        let (state, opener) = (self.handle.state(), Opener::new(open.pid, self.owner(&open.owner)));
        // On a host with several nodes, a client of all of them is still one writer.
        let is_on_loopback =
            state.map().nodes.get(&self.handle.node()).is_some_and(|node| node.address.is_loopback());
        let owner = match open.owner.parse::<IpAddr>() {
            Ok(address) if is_on_loopback => state.host_at(address),
            _ => self.owner(&open.owner),
        };
        let Some(client) = self.client_of(open, &opener, owner).await else { return Ok(()) };
        let missing = || ProposeError::Refused(StateError::VolumeNotFound { name: open.name.clone() }.into());
        let volume = state.map().volume_named(&open.name).ok_or_else(missing)?;
        // A guest may have started since the client has opened the volume.
        self.guests.admit(self.handle.for_real().await, volume.id, &opener).await?;
        let client = VolumeClient { writer: open.writer, ..client };
        // The claim of a further open fences writers on dead nodes, and ends once all primaries know every fence.
        let open_again =
            async || match self.handle.propose_and_apply(self.open_command(open, incarnation)).await? {
                Reply::Done => self.wait_for_claim(&open.name, &self.owner(&open.owner)).await.map(drop),
                _ => Ok(()),
            };
        match self.record_client(volume, client.clone(), attachments).await {
            Err(ProposeError::Refused(refusal)) if refusal.code == Code::VolumeAttached => {
                open_again().await?;
                self.outlast_rivals(volume, &client).await?;
                self.record_client(volume, client, attachments).await?;
            }
            recorded => recorded?,
        }
        let is_fencing = self
            .handle
            .state()
            .claims()
            .iter()
            .any(|claim| claim.volume == volume.id && claim.node.is_none());
        if is_fencing { open_again().await } else { Ok(()) }
    }

    /// Refuses a guest that holds a volume for itself while another host writes to that volume.
    pub(super) async fn refuse_guest_beside_writer(&self, volume: &Volume) -> Result<(), ProposeError> {
        if self.handle.state().holds().exclusive(volume).next().is_none() {
            return Ok(());
        }
        self.outlast_rivals(volume, &VolumeClient { owner: self.owner(""), ..VolumeClient::default() }).await
    }

    /// Waits a moment for the end of other writers. The source of a migration closes just after the target has begun.
    async fn outlast_rivals(&self, volume: &Volume, client: &VolumeClient) -> Result<(), ProposeError> {
        let check = |state: &ClusterState| {
            state
                .map()
                .volumes
                .get(&volume.id)
                .map_or(Ok(()), |volume| state.check_sole_writer(volume, client))
        };
        let _ = timeout(CLAIM_MAX, self.handle.watch_state().wait_for(|state| check(state).is_ok())).await;
        check(&self.handle.state()).map_err(|error| ProposeError::Refused(error.into()))
    }
}
