//! Applies the table of roles to each request of a gRPC server, before its message is read.

use std::task::{Context, Poll};

use http::{Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tower::{Layer, Service};
use xsan_protocol::calls::{Need, Rule};
use xsan_protocol::error::Code;
use xsan_protocol::proto::Role;
use xsan_protocol::status::status;
use xsan_trust::{Caller, Guard, Peer, Proof};

/// Longest request of a stranger.
const STRANGER_BYTES_MAX: usize = 4096;
/// The unfinished calls of all strangers.
static STRANGERS_CALLS: Semaphore = Semaphore::const_new(1024);

/// A request that has passed the table.
#[derive(Clone, Debug)]
pub struct Admission {
    pub rule: &'static Rule,
    pub peer: Peer,
    pub caller: Caller,
}

impl Admission {
    /// Returns the admission of a request. A server without a guard thus refuses everything.
    pub fn of<T>(request: &tonic::Request<T>) -> Result<Self, Status> {
        let missing = || status(Code::Internal, "cluster".to_owned(), "the request has passed no guard");
        request.extensions().get::<Self>().cloned().ok_or_else(missing)
    }
}

/// The layer for a gRPC server whose connections are each a [`crate::Stream`].
#[derive(Clone, Debug)]
pub struct Roles(pub Guard);

impl Roles {
    fn admit(&self, request: &Request<Body>) -> Result<Admission, Status> {
        let rule = Rule::of(request.uri().path()).ok_or_else(|| Status::unimplemented(""))?;
        let peer =
            request.extensions().get::<Peer>().ok_or_else(|| Status::internal("the peer is unknown"))?;
        let admission = self.admit_to(rule, peer)?;
        if let (Some(address), Proof::None) = (peer.address, &peer.proof)
            && !matches!(rule.need, Need::Node | Need::Anyone)
        {
            self.0.trust.note_plain(address, "api");
        }
        Ok(admission)
    }

    /// Applies one rule. The audit records a refusal.
    pub fn admit_to(&self, rule: &'static Rule, peer: &Peer) -> Result<Admission, Status> {
        let caller = self.0.trust.identify(peer);
        if peer.via.is_some() && rule.is_between_nodes() {
            self.0.audit.refusal(&caller, rule.call, "", Code::Denied);
            let message =
                format!("this address is for clients; nodes call {} at the bind_ip of a node", rule.call);
            return Err(status(Code::Denied, String::new(), &message));
        }
        if !allows(rule, &caller) {
            let (code, message) = peer.refusal(&self.0.trust.view().roster, &format!("call {}", rule.call));
            self.0.audit.refusal(&caller, rule.call, "", code);
            return Err(status(code, String::new(), &message));
        }
        Ok(Admission { rule, peer: peer.clone(), caller })
    }
}

/// Whether the caller may make the call.
pub fn allows(rule: &Rule, caller: &Caller) -> bool {
    match (rule.need, caller.role()) {
        (Need::NodeKey, _) => caller.node.is_some(),
        (Need::Peer, _) => caller.peer.is_some(),
        (Need::Anyone, _) | (_, Role::Node) => true,
        (Need::Node, _) | (_, Role::Stranger | Role::Peer) => false,
        (_, Role::Operator) | (Need::User, _) => true,
        (need, role) => {
            matches!((need, role), (Need::Viewer, Role::Viewer) | (Need::Tenant, Role::Tenant))
        }
    }
}

impl<S> Layer<S> for Roles {
    type Service = Guarded<S>;

    fn layer(&self, inner: S) -> Guarded<S> {
        Guarded { roles: self.clone(), inner }
    }
}

/// The services behind a guard.
#[derive(Clone)]
pub struct Guarded<S> {
    roles: Roles,
    inner: S,
}

impl<S> Service<Request<Body>> for Guarded<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send + 'static> + Clone + Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<Response<Body>, S::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        match self.roles.admit(&request) {
            Err(refusal) => Box::pin(async move { Ok(refusal.into_http()) }),
            Ok(admission) => {
                let is_stranger = admission.caller.role() == Role::Stranger;
                request.extensions_mut().insert(admission);
                if !is_stranger {
                    return Box::pin(self.inner.call(request));
                }
                let fresh = self.inner.clone();
                let mut ready = std::mem::replace(&mut self.inner, fresh);
                Box::pin(async move {
                    let Ok(_permit) = STRANGERS_CALLS.try_acquire() else {
                        return Ok(status(Code::Busy, String::new(), "too many strangers call this node")
                            .into_http());
                    };
                    let (head, body) = request.into_parts();
                    match read_short(body).await {
                        Some(body) => ready.call(Request::from_parts(head, body)).await,
                        None => {
                            Ok(Status::invalid_argument("the request is too long, or incomplete").into_http())
                        }
                    }
                })
            }
        }
    }
}

/// Reads the one message of a stranger. tonic would reserve any length that its prefix announces.
pub async fn read_short(body: Body) -> Option<Body> {
    let bytes = Limited::new(body, STRANGER_BYTES_MAX).collect().await.ok()?.to_bytes();
    let ([_, length @ ..], message) = bytes.split_first_chunk::<5>()?;
    (u32::from_be_bytes(*length) as usize == message.len()).then(|| Body::new(Full::new(bytes)))
}

#[cfg(test)]
mod tests {
    use tonic::codegen::Bytes;

    use super::*;

    #[tokio::test]
    async fn a_stranger_cannot_announce_a_long_message() {
        let read = async |bytes: &[u8]| {
            read_short(Body::new(Full::new(Bytes::copy_from_slice(bytes)))).await.is_some()
        };
        assert!(read(b"\0\0\0\0\x02ab").await);
        assert!(!read(b"\0\x07\0\0\x02ab").await);
        assert!(!read(&[&b"\0\0\0\x20\0"[..], &[0; 8192]].concat()).await);
    }
}
