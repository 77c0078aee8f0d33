//! Calls about peers, mirrors and schedules of backups. Changes need feature level 6.

use std::time::Duration;

use xsan_protocol::calls;
use xsan_protocol::proto::{self, MirrorStatus, PeerStatus};

use super::ControlClient;
use crate::error::ClientError;

/// A node waits for the peer, which waits for its own leader.
const PEER_CALL_WAIT: Duration = Duration::from_secs(50);

impl ControlClient {
    /// Makes this cluster and the one of the token peers of each other.
    pub async fn add_peer(&self, request: proto::AddPeerRequest) -> Result<PeerStatus, ClientError> {
        self.with_timeout_at_least(PEER_CALL_WAIT).call::<calls::AddPeer>(request).await
    }

    /// Lists the peers by name, and asks each.
    pub async fn list_peers(&self) -> Result<Vec<PeerStatus>, ClientError> {
        Ok(self
            .with_timeout_at_least(PEER_CALL_WAIT)
            .call::<calls::ListPeers>(proto::ListPeersRequest {})
            .await?
            .peers)
    }

    /// Deletes a peer that has no mirrors. Its connections end.
    pub async fn delete_peer(&self, name: &str) -> Result<(), ClientError> {
        let request = proto::DeletePeerRequest { name: name.to_owned(), only_rights: false };
        self.call::<calls::DeletePeer>(request).await.map(drop)
    }

    /// Takes all rights from a peer, until it is added again. Its mirrors keep their points.
    pub async fn revoke_peer(&self, name: &str) -> Result<(), ClientError> {
        let request = proto::DeletePeerRequest { name: name.to_owned(), only_rights: true };
        self.call::<calls::DeletePeer>(request).await.map(drop)
    }

    /// Lists the mirrors by name.
    pub async fn list_mirrors(&self) -> Result<Vec<MirrorStatus>, ClientError> {
        Ok(self.call::<calls::ListMirrors>(proto::ListMirrorsRequest::default()).await?.mirrors)
    }

    /// Returns one mirror. The name must not be empty.
    pub async fn get_mirror(&self, name: &str) -> Result<MirrorStatus, ClientError> {
        let reply =
            self.call::<calls::ListMirrors>(proto::ListMirrorsRequest { name: name.to_owned() }).await?;
        let missing =
            || ClientError::refused(xsan_protocol::error::Code::NotFound, format!("mirror {name}"), "");
        reply.mirrors.into_iter().find(|mirror| mirror.name == name).ok_or_else(missing)
    }

    /// Makes this cluster the primary. A planned failover goes on after the reply.
    pub async fn promote_mirror(
        &self,
        request: proto::PromoteMirrorRequest,
    ) -> Result<proto::PromoteMirrorReply, ClientError> {
        self.with_timeout_at_least(PEER_CALL_WAIT).call::<calls::PromoteMirror>(request).await
    }

    /// Makes a diverged site the standby. Its content stays in snapshots.
    pub async fn rejoin_mirror(
        &self,
        name: &str,
        dry_run: bool,
    ) -> Result<proto::RejoinMirrorReply, ClientError> {
        let request = proto::RejoinMirrorRequest { name: name.to_owned(), dry_run };
        self.with_timeout_at_least(PEER_CALL_WAIT).call::<calls::RejoinMirror>(request).await
    }
}
