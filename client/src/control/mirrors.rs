//! Calls about peers, mirrors and schedules of backups. Changes need feature level 6.

use std::time::Duration;

use xsan_protocol::proto::change_mirror_request::Change;
use xsan_protocol::proto::{self, ListBackupSchedulesReply, MirrorStatus, PeerStatus};

use super::{ControlClient, Effect, cluster};
use crate::error::ClientError;

/// A node waits for the peer, which waits for its own leader.
const PEER_CALL_WAIT: Duration = Duration::from_secs(50);

impl ControlClient {
    /// Makes a token with which one other cluster becomes a peer. `name` is its name here; empty: it chooses one.
    pub async fn create_peer_token(&self, name: &str) -> Result<proto::CreatePeerTokenReply, ClientError> {
        call!(self, Repeatable, create_peer_token, proto::CreatePeerTokenRequest { name: name.to_owned() })
            .await
    }

    /// Makes this cluster and the one of the token peers of each other.
    pub async fn add_peer(&self, request: proto::AddPeerRequest) -> Result<PeerStatus, ClientError> {
        call!(self.with_timeout_at_least(PEER_CALL_WAIT), Once, add_peer, request).await
    }

    /// Lists the peers by name, and asks each.
    pub async fn list_peers(&self) -> Result<Vec<PeerStatus>, ClientError> {
        Ok(call!(self.with_timeout_at_least(PEER_CALL_WAIT), Read, list_peers, proto::ListPeersRequest {})
            .await?
            .peers)
    }

    /// Chooses the policy of new volumes from a peer.
    pub async fn change_peer(&self, request: proto::ChangePeerRequest) -> Result<PeerStatus, ClientError> {
        call!(self, Repeatable, change_peer, request).await
    }

    /// Deletes a peer that has no mirrors. Its connections end.
    pub async fn delete_peer(&self, name: &str) -> Result<(), ClientError> {
        let request = proto::DeletePeerRequest { name: name.to_owned(), only_rights: false };
        call!(self, Once, delete_peer, request).await.map(drop)
    }

    /// Takes all rights from a peer, until it is added again. Its mirrors keep their points.
    pub async fn revoke_peer(&self, name: &str) -> Result<(), ClientError> {
        let request = proto::DeletePeerRequest { name: name.to_owned(), only_rights: true };
        call!(self, Once, delete_peer, request).await.map(drop)
    }

    /// Creates a mirror whose primary is this cluster.
    pub async fn create_mirror(
        &self,
        request: proto::CreateMirrorRequest,
    ) -> Result<MirrorStatus, ClientError> {
        call!(self, Once, create_mirror, request).await
    }

    /// Lists the mirrors by name.
    pub async fn list_mirrors(&self) -> Result<Vec<MirrorStatus>, ClientError> {
        Ok(call!(self, Read, list_mirrors, proto::ListMirrorsRequest::default()).await?.mirrors)
    }

    /// Returns one mirror. The name must not be empty.
    pub async fn get_mirror(&self, name: &str) -> Result<MirrorStatus, ClientError> {
        let reply =
            call!(self, Read, list_mirrors, proto::ListMirrorsRequest { name: name.to_owned() }).await?;
        let missing =
            || ClientError::refused(xsan_protocol::error::Code::NotFound, format!("mirror {name}"), "");
        reply.mirrors.into_iter().find(|mirror| mirror.name == name).ok_or_else(missing)
    }

    /// Changes a mirror. A point or a verification goes on after the reply.
    pub async fn change_mirror(&self, name: &str, change: Change) -> Result<MirrorStatus, ClientError> {
        let request = proto::ChangeMirrorRequest { name: name.to_owned(), change: Some(change) };
        call!(self, Once, change_mirror, request).await
    }

    /// Makes this cluster the primary. A planned failover goes on after the reply.
    pub async fn promote_mirror(
        &self,
        request: proto::PromoteMirrorRequest,
    ) -> Result<proto::PromoteMirrorReply, ClientError> {
        call!(self.with_timeout_at_least(PEER_CALL_WAIT), Once, promote_mirror, request).await
    }

    /// Makes a diverged site the standby. Its content stays in snapshots.
    pub async fn rejoin_mirror(
        &self,
        name: &str,
        dry_run: bool,
    ) -> Result<proto::RejoinMirrorReply, ClientError> {
        let request = proto::RejoinMirrorRequest { name: name.to_owned(), dry_run };
        call!(self.with_timeout_at_least(PEER_CALL_WAIT), Once, rejoin_mirror, request).await
    }

    /// Deletes this site's side of a mirror, with its points. Only the primary needs no `force`.
    pub async fn delete_mirror(&self, name: &str, force: bool) -> Result<(), ClientError> {
        call!(self, Once, delete_mirror, proto::DeleteMirrorRequest { name: name.to_owned(), force })
            .await
            .map(drop)
    }

    /// Returns the XML of a guest for libvirt.
    pub async fn get_mirror_guest(
        &self,
        request: proto::GetMirrorGuestRequest,
    ) -> Result<String, ClientError> {
        Ok(call!(self, Read, get_mirror_guest, request).await?.xml)
    }

    /// Creates a schedule of backups, or with `replaces` changes it. Its first backup begins at once.
    pub async fn set_backup_schedule(
        &self,
        plan: proto::BackupPlan,
        replaces: bool,
    ) -> Result<ListBackupSchedulesReply, ClientError> {
        call!(
            self,
            Repeatable,
            set_backup_schedule,
            proto::SetBackupScheduleRequest { plan: Some(plan), replaces }
        )
        .await
    }

    /// Lists the schedules by name, without their secrets.
    pub async fn list_backup_schedules(&self) -> Result<ListBackupSchedulesReply, ClientError> {
        call!(self, Read, list_backup_schedules, proto::ListBackupSchedulesRequest {}).await
    }

    /// Begins the next backup of a schedule now, unless one runs.
    pub async fn run_backup_schedule(&self, name: &str) -> Result<ListBackupSchedulesReply, ClientError> {
        call!(self, Repeatable, run_backup_schedule, proto::BackupScheduleName { name: name.to_owned() })
            .await
    }

    /// Deletes a schedule. Its points stay in their repository.
    pub async fn delete_backup_schedule(&self, name: &str) -> Result<(), ClientError> {
        call!(self, Once, delete_backup_schedule, proto::BackupScheduleName { name: name.to_owned() })
            .await
            .map(drop)
    }
}
