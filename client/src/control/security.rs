//! Calls about security: users, tokens, the authority and the audit. All but the audit need feature level 5.

use std::time::Duration;

use xsan_protocol::error::Code;
use xsan_protocol::proto;
use xsan_rpc::Credentials;
use xsan_trust::Key;

use super::{ControlClient, Effect, cluster};
use crate::error::ClientError;

/// Makes one call of the service `Cluster`.
macro_rules! ask {
    ($client:ident, $effect:expr, $call:ident($request:expr)) => {
        $client
            .call($effect, $request, |channel, request| async move { cluster(channel).$call(request).await })
            .await
    };
}

fn credentials(key: Key, reply: proto::UserCertificate, name: &str) -> Result<Credentials, ClientError> {
    let wrong = || {
        ClientError::refused(
            Code::FrameInvalid,
            format!("user {name}"),
            "the certificate does not fit its key",
        )
    };
    Credentials::new(key, reply).ok_or_else(wrong)
}

impl ControlClient {
    /// Returns the certificate of the authority, in DER. Empty: the cluster is not secure. It needs no credentials.
    pub async fn authority(&self) -> Result<Vec<u8>, ClientError> {
        ask!(self, Effect::Read, get_authority(proto::GetAuthorityRequest {})).map(|reply| reply.certificate)
    }

    /// Makes the cluster secure, or changes its options.
    pub async fn secure_cluster(
        &self,
        request: proto::SecureClusterRequest,
    ) -> Result<proto::SecureClusterReply, ClientError> {
        let effect = if request.dry_run { Effect::Read } else { Effect::Repeatable };
        ask!(self, effect, secure_cluster(request))
    }

    /// Replaces the authority. Earlier credentials stay valid, and tokens end.
    pub async fn rotate_authority(&self) -> Result<proto::SecurityStatus, ClientError> {
        ask!(self, Effect::Once, rotate_authority(proto::RotateAuthorityRequest {}))
    }

    /// Makes a token that admits one node.
    pub async fn create_token(&self, lifetime: Duration) -> Result<proto::CreateTokenReply, ClientError> {
        let lifetime_ms = lifetime.as_millis().try_into().unwrap_or(u64::MAX);
        ask!(self, Effect::Once, create_token(proto::CreateTokenRequest { lifetime_ms }))
    }

    /// Lists the nodes that wait for an approval.
    pub async fn list_applicants(&self) -> Result<proto::ListApplicantsReply, ClientError> {
        ask!(self, Effect::Read, list_applicants(proto::ListApplicantsRequest {}))
    }

    /// Admits the node with this name and the key with this fingerprint, within the next hour.
    pub async fn approve_node(&self, name: &str, key: &str) -> Result<(), ClientError> {
        let request = proto::ApproveNodeRequest { name: name.to_owned(), key: key.to_owned() };
        ask!(self, Effect::Repeatable, approve_node(request)).map(|proto::ApproveNodeReply {}| ())
    }

    /// Creates a user. Its private key is made here, and is only in the result.
    pub async fn create_user(&self, name: &str, rights: proto::Rights) -> Result<Credentials, ClientError> {
        let key = Key::generate();
        let request = proto::CreateUserRequest {
            name: name.to_owned(),
            rights: Some(rights),
            public_key: key.public().to_hex(),
        };
        credentials(key, ask!(self, Effect::Once, create_user(request))?, name)
    }

    /// Gives a user further credentials. With `replaces`, all earlier ones end.
    pub async fn export_user(&self, name: &str, replaces: bool) -> Result<Credentials, ClientError> {
        let key = Key::generate();
        let request =
            proto::CertifyUserRequest { name: name.to_owned(), public_key: key.public().to_hex(), replaces };
        credentials(key, ask!(self, Effect::Repeatable, certify_user(request))?, name)
    }

    /// Lists the users, sorted by name. A tenant sees only itself.
    pub async fn list_users(&self) -> Result<proto::ListUsersReply, ClientError> {
        ask!(self, Effect::Read, list_users(proto::ListUsersRequest {}))
    }

    /// Deletes a user with its keys for S3, and closes its connections.
    pub async fn delete_user(&self, name: &str) -> Result<proto::DeleteUserReply, ClientError> {
        ask!(self, Effect::Once, delete_user(proto::DeleteUserRequest { name: name.to_owned() }))
    }

    /// Returns the newest records of the audit, the oldest first.
    pub async fn audit(
        &self,
        request: proto::ListAuditRequest,
    ) -> Result<proto::ListAuditReply, ClientError> {
        ask!(self, Effect::Read, list_audit(request))
    }
}
