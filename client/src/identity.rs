//! Chooses the identity of each new connection.

use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tonic::transport::Endpoint;
use xsan_protocol::error::Code;
use xsan_protocol::proto::cluster_client::ClusterClient;
use xsan_protocol::proto::{GetAuthorityRequest, GetPassReply, GetPassRequest};
use xsan_rpc::{Dialer, tls_failure};
use xsan_trust::{Key, pass};

use crate::address::Address;
use crate::error::Refusal;

/// Longest wait for each of the two questions. A node needs no other node for them.
const ANSWER_MAX: Duration = Duration::from_millis(1500);
/// A pass lasts a day, and is replaced long before.
const PASS_AGE_MAX: Duration = Duration::from_secs(3600);

pub enum Identity {
    Fixed(Dialer),
    /// A user on a node's host. It has a pass from that node while the cluster that it talks to is that node's.
    Host {
        socket: PathBuf,
        pass: Mutex<Option<(Dialer, Instant)>>,
    },
}

impl Identity {
    /// Returns the dialer for a connection to a control address, which later connections to its cluster use too.
    pub async fn choose(&self, address: &Address) -> Dialer {
        let Self::Host { socket, pass } = self else { return self.present().await };
        let mut found = fetch_pass(socket).await;
        // The answer to a plain question may be forged, so it never decides about a node of this cluster.
        if let Some((_, own)) = &found
            && !address.is_socket()
            && !own.addresses.contains(&address.to_string())
            // A node that does not answer now says nothing about its cluster.
            && ask_authority(address).await.is_some_and(|theirs| theirs != own.authority)
        {
            found = None;
        }
        let dialer = found.map(|(dialer, _)| dialer);
        let mut pass = pass.lock().unwrap_or_else(PoisonError::into_inner);
        // A pass outlasts a restart of this host's node.
        if let Some(dialer) = dialer {
            *pass = Some((dialer, Instant::now()));
        }
        pass.as_ref().map(|(dialer, _)| dialer.clone()).unwrap_or_default()
    }

    /// Whether a connection that was plain could have a pass now.
    pub fn may_have_pass(&self) -> bool {
        matches!(self, Self::Host { socket, .. } if pass::mark_of(socket).exists())
    }

    /// Returns the dialer for the cluster of the last control connection.
    pub async fn present(&self) -> Dialer {
        let (socket, pass) = match self {
            Self::Fixed(dialer) => return dialer.clone(),
            Self::Host { socket, pass } => (socket, pass),
        };
        let known = pass.lock().unwrap_or_else(PoisonError::into_inner).clone();
        match known {
            Some((old, since)) if since.elapsed() > PASS_AGE_MAX => {
                let Some((new, _)) = fetch_pass(socket).await else { return old };
                *pass.lock().unwrap_or_else(PoisonError::into_inner) = Some((new.clone(), Instant::now()));
                new
            }
            known => known.map(|(dialer, _)| dialer).unwrap_or_default(),
        }
    }
}

async fn plain_client(address: &Address) -> Option<ClusterClient<tonic::transport::Channel>> {
    ClusterClient::connect(Endpoint::from_shared(address.uri()).ok()?).await.ok()
}

/// Returns the dialer and the node's reply. Without a pass, a secure cluster refuses the call and says why.
async fn fetch_pass(socket: &std::path::Path) -> Option<(Dialer, GetPassReply)> {
    if !pass::mark_of(socket).exists() {
        return None;
    }
    let key = Key::generate();
    let request = GetPassRequest { public_key: key.public().to_hex() };
    let ask = async { plain_client(&Address::of_socket(socket)).await?.get_pass(request).await.ok() };
    let reply = timeout(ANSWER_MAX, ask).await.ok()??.into_inner();
    Some((Dialer::with_key(&key, Some(reply.pass.clone()), &reply.authority)?, reply))
}

/// An open cluster has none, and an earlier release does not know the question.
async fn ask_authority(address: &Address) -> Option<Vec<u8>> {
    let ask = async {
        match plain_client(address).await?.get_authority(GetAuthorityRequest {}).await {
            Ok(reply) => Some(reply.into_inner().certificate),
            Err(status) => (status.code() == tonic::Code::Unimplemented).then(Vec::new),
        }
    };
    timeout(ANSWER_MAX, ask).await.ok()?
}

/// Returns the refusal for a failed connection, if its handshake is the cause.
pub fn refusal_of(
    error: &(dyn std::error::Error + 'static),
    address: &dyn std::fmt::Display,
) -> Option<Refusal> {
    let (code, reason) = match tls_failure(error)? {
        xsan_rpc::TlsFailure::NotOffered => {
            (Code::ClusterOpen, "it does not accept TLS, so its cluster is open".to_owned())
        }
        xsan_rpc::TlsFailure::Untrusted(reason) => {
            (Code::NodeUntrusted, format!("the credentials do not accept its certificate ({reason})"))
        }
    };
    let object = format!("node at {address}");
    Some(Refusal { number: code.number(), message: format!("{object}: {reason}"), object, uncertain: false })
}
