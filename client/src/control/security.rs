//! Calls about security: users, tokens, the authority and the audit. All but the audit need feature level 5.

use std::time::Duration;

use xsan_protocol::error::Code;
use xsan_protocol::{calls, proto};
use xsan_rpc::Credentials;
use xsan_trust::Key;

use super::{ControlClient, Effect};
use crate::error::ClientError;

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
        self.call::<calls::GetAuthority>(proto::GetAuthorityRequest {}).await.map(|reply| reply.certificate)
    }

    /// Makes the cluster secure, or changes its options.
    pub async fn secure_cluster(
        &self,
        request: proto::SecureClusterRequest,
    ) -> Result<proto::SecureClusterReply, ClientError> {
        let effect = if request.dry_run { Effect::Read } else { Effect::Repeatable };
        self.call_as::<calls::SecureCluster>(effect, request).await
    }

    /// Raises the feature level of a secure cluster. Returns the new level.
    pub async fn finish_upgrade(&self) -> Result<u32, ClientError> {
        self.finish_upgrade_with(false).await
    }

    /// Makes a token that admits one node.
    pub async fn create_token(&self, lifetime: Duration) -> Result<proto::CreateTokenReply, ClientError> {
        let lifetime_ms = lifetime.as_millis().try_into().unwrap_or(u64::MAX);
        self.call::<calls::CreateToken>(proto::CreateTokenRequest { lifetime_ms }).await
    }

    /// Creates a user. Its private key is made here, and is only in the result.
    pub async fn create_user(&self, name: &str, rights: proto::Rights) -> Result<Credentials, ClientError> {
        self.create_user_with(name, rights, false).await
    }

    /// Like `create_user`. `hands_over`: a new tenant gets the existing names that begin with its prefix.
    pub async fn create_user_with(
        &self,
        name: &str,
        rights: proto::Rights,
        hands_over: bool,
    ) -> Result<Credentials, ClientError> {
        let key = Key::generate();
        let request = proto::CreateUserRequest {
            name: name.to_owned(),
            rights: Some(rights),
            public_key: key.public().to_hex(),
            hands_over,
        };
        credentials(key, self.call::<calls::CreateUser>(request).await?, name)
    }

    /// Gives a user further credentials. With `replaces`, all earlier ones end.
    pub async fn export_user(&self, name: &str, replaces: bool) -> Result<Credentials, ClientError> {
        let key = Key::generate();
        let request =
            proto::CertifyUserRequest { name: name.to_owned(), public_key: key.public().to_hex(), replaces };
        credentials(key, self.call::<calls::CertifyUser>(request).await?, name)
    }
}
