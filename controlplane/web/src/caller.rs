//! The caller of one request, its calls of the API, and its errors as JSON.

use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use axum::Json;
use axum::body::Bytes;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::{sleep, timeout};
use xsan_client::{Bucket, ControlClient, ObjectClient, ObjectError, Options, Refusal};
use xsan_control_api::dispatch;
use xsan_control_api::observe::Context;
use xsan_protocol::calls::{ClusterCall, Rule};
use xsan_protocol::error::Code;
use xsan_protocol::health::split_advice;
use xsan_protocol::proto::Role;
use xsan_rpc::{Admission, Dialer, Roles};
use xsan_trust::{Exemption, Peer, Proof, ticket};

use super::transfers::Grants;

/// Longest wait for the roster, at a node that has just started.
const CURRENT_WAIT: Duration = Duration::from_secs(5);

/// The facts about the connection of a request.
#[derive(Clone)]
pub struct Connection {
    pub peer: Peer,
    pub is_tls: bool,
    pub keep: Exemption,
    /// The data of objects that the connection has moved lately.
    pub moved_bytes: Arc<AtomicU64>,
}

/// The node's own client of buckets and file systems, with the address that it asks. All requests share it.
#[derive(Clone, Default)]
pub struct NodeClient(Arc<Mutex<Option<(SocketAddr, ObjectClient)>>>);

/// Returns the line of a call in the table of roles.
pub fn rule(service: &str, call: &str) -> &'static Rule {
    Rule::named(service, call).expect("the web port names only calls of the table")
}

/// The query of a request. Unlike axum's, its error has a number.
pub struct Query<T>(pub T);

impl<T: DeserializeOwned> FromRequestParts<Context> for Query<T> {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &Context) -> Result<Self, Failure> {
        match axum::extract::Query::<T>::try_from_uri(&parts.uri) {
            Ok(query) => Ok(Self(query.0)),
            Err(rejection) => Err(Failure::new(Code::InvalidArgument, rejection.body_text())),
        }
    }
}

/// A refused request. Its JSON is that of `xsan-cli --json`.
pub struct Failure {
    code: Code,
    object: String,
    message: String,
}

impl Failure {
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, object: String::new(), message: message.into() }
    }

    pub const fn code(&self) -> Code {
        self.code
    }
}

impl From<tonic::Status> for Failure {
    fn from(status: tonic::Status) -> Self {
        match Refusal::from_status(&status) {
            Some(refusal) => Self {
                code: refusal.code().unwrap_or(Code::Unsupported),
                object: refusal.object,
                message: refusal.message,
            },
            None => Self::new(Code::Internal, status.message()),
        }
    }
}

impl From<ObjectError> for Failure {
    fn from(error: ObjectError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let Self { code, object, message } = self;
        let (status, remedy) = match code {
            Code::CredentialsNeeded => {
                (StatusCode::UNAUTHORIZED, "xsan-cli page prints a link, and writes a ticket for scrapers")
            }
            Code::ConfigInvalid => (
                StatusCode::MISDIRECTED_REQUEST,
                "use the node's IP address, or add the domain to web.domains in its configuration",
            ),
            Code::Denied | Code::ClusterOpen => (StatusCode::FORBIDDEN, code.remedy()),
            Code::NoQuorum | Code::Busy | Code::Timeout => (StatusCode::SERVICE_UNAVAILABLE, code.remedy()),
            _ => (StatusCode::BAD_REQUEST, code.remedy()),
        };
        let (message, advice) = split_advice(&message);
        // The page shows the number first.
        let message = message.strip_suffix(&format!(" (error {})", code.number())).unwrap_or(message);
        let remedy = advice.unwrap_or(remedy);
        let error = json!({
            "number": code.number(), "name": code.name(), "object": object, "message": message, "remedy": remedy,
        });
        (status, Json(json!({ "error": error }))).into_response()
    }
}

/// The sender of a request.
pub struct Caller {
    pub context: Context,
    pub peer: Peer,
    pub ticket_end_unix_ms: Option<u64>,
    pub grants: Grants,
    pub client: NodeClient,
}

impl FromRequestParts<Context> for Caller {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, context: &Context) -> Result<Self, Failure> {
        let connection = parts.extensions.get::<Connection>().expect("`serve_one` adds it");
        let (mut peer, trust) = (connection.peer.clone(), &context.security.trust);
        let given = parts.headers.get(header::AUTHORIZATION).filter(|_| trust.view().roster.is_secure());
        let mut ticket_end_unix_ms = None;
        if let Some(given) = given {
            let refused = |why| Failure::new(Code::CredentialsNeeded, why);
            if !connection.is_tls {
                return Err(refused("a ticket needs HTTPS"));
            }
            let text = given.as_bytes().strip_prefix(b"Bearer ").unwrap_or_default();
            let (proof, end) = ticket::check(text.trim_ascii(), SystemTime::now())
                .ok_or_else(|| refused("the ticket has expired, or is damaged"))?;
            (peer.proof, ticket_end_unix_ms) = (proof, Some(end));
            // Each request is checked against the roster again.
            if peer.is_known(&trust.view().roster) {
                (connection.keep)();
            }
        }
        let grants = parts.extensions.get::<Grants>().expect("`router` adds it").clone();
        let client = parts.extensions.get::<NodeClient>().expect("`router` adds it").clone();
        Ok(Self { context: context.clone(), peer, ticket_end_unix_ms, grants, client })
    }
}

impl Caller {
    /// Applies the role that a call of the API needs.
    pub fn admit(&self, call: &str) -> Result<Admission, Failure> {
        self.admit_to(rule("Cluster", call))
    }

    pub fn admit_to(&self, rule: &'static Rule) -> Result<Admission, Failure> {
        Ok(Roles(self.context.security.guard()).admit_to(rule, &self.peer)?)
    }

    pub fn identify(&self) -> xsan_trust::Caller {
        self.context.security.trust.identify(&self.peer)
    }

    /// Applies a role, and refuses a name of another tenant, whether it exists or not.
    pub fn admit_name(&self, rule: &'static Rule, noun: &str, name: &str) -> Result<(), Failure> {
        let (who, object) = (self.admit_to(rule)?.caller, format!("{noun} {name}"));
        if who.rights.covers(name) {
            return Ok(());
        }
        self.context.security.audit.refusal(&who, rule.call, &object, Code::Denied);
        let message = who.denial(&format!("use {object}; begin the name with {}", who.rights.prefix));
        Err(Failure { code: Code::Denied, message, object })
    }

    /// Returns a client with the rights of the node. Use it only for names that the API has listed for the caller.
    pub fn node_client(&self) -> Result<ObjectClient, Failure> {
        let (handle, trust) = (&self.context.handle, &self.context.security.trust);
        let address = handle.state().map().nodes.get(&handle.node()).map(|node| node.control_address());
        let address =
            address.ok_or_else(|| Failure::new(Code::NodeNotFound, "this node has left the cluster"))?;
        let mut shared = self.client.0.lock().unwrap_or_else(PoisonError::into_inner);
        shared.take_if(|(known, _)| *known != address);
        let connect = || {
            let control = ControlClient::new(vec![address.into()], Options::default());
            (address, ObjectClient::new(&control.with_dialer(Dialer::Node(trust.clone()))))
        };
        Ok(shared.get_or_insert_with(connect).1.clone())
    }

    /// Returns a bucket for one call of the service `Objects`. That sees only this node, so its checks are made here.
    pub async fn bucket(&self, call: &str, name: &str) -> Result<Bucket, Failure> {
        self.check_ticket().await?;
        self.admit_name(rule("Objects", call), "bucket", name)?;
        Ok(self.node_client()?.bucket(name))
    }

    /// Makes the request for a handler of the API.
    fn request<C: ClusterCall>(&self, message: &C::Request) -> Result<tonic::Request<Bytes>, Failure> {
        let mut request = tonic::Request::new(C::encode_request(message));
        request.extensions_mut().insert(self.admit_to(C::RULE)?);
        Ok(request)
    }

    /// Makes a call of the API as the caller.
    pub async fn call<C: ClusterCall>(&self, message: C::Request) -> Result<C::Reply, Failure> {
        let reply = dispatch::answer(&self.context, self.request::<C>(&message)?).await?;
        Ok(C::decode_reply(reply.into_inner())?)
    }

    /// Whether the caller has a ticket with which it may make some changes.
    pub fn may_change(&self) -> bool {
        let role = self.identify().role();
        self.peer.proof != Proof::None && matches!(role, Role::Operator | Role::Tenant)
    }

    /// Refuses a change without a ticket. The rights of a network would let any site in a browser there make it.
    pub async fn check_ticket(&self) -> Result<(), Failure> {
        let trust = &self.context.security.trust;
        if !trust.view().roster.is_secure() {
            return Err(Failure::new(Code::ClusterOpen, "the page of an open cluster only reads its state"));
        } else if self.peer.proof == Proof::None {
            return Err(Failure::new(Code::CredentialsNeeded, "changes and objects need a ticket"));
        }
        // The node that has signed a pass may have been removed while this one was down.
        let current = timeout(CURRENT_WAIT, trust.until_current(sleep)).await;
        current.map_err(|_| Failure::new(Code::NoQuorum, Code::NoQuorum.what()))
    }
}

/// Makes a call of the API as the caller, and returns from the present function if that fails.
macro_rules! call {
    ($caller:expr, $call:ident, $message:expr) => {
        $caller.call::<xsan_protocol::calls::$call>($message).await?
    };
}
pub(super) use call;
