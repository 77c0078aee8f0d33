//! Admits new nodes: any to an open cluster, and those with a token or an approval to a secure one.
//!
//! Invariant: a stranger's request causes no command of Raft, and its refusal has no name of the cluster.

use std::time::Duration;

use xsan_control_core::state::command::{Command, Reply};
use xsan_control_core::state::error::{Refusal, StateError};
use xsan_control_raft::clock::unix_ms;
use xsan_control_runtime::membership::join;
use xsan_control_runtime::security::address_of;
use xsan_protocol::error::Code;
use xsan_protocol::health::with_remedy;
use xsan_protocol::limits::NAME_BYTES_MAX;
use xsan_protocol::proto::change_roster::{Change, Invite};
use xsan_protocol::proto::{self, Applicant, Invitation, Role};
use xsan_rpc::Admission;
use xsan_trust::audit::describe;
use xsan_trust::token::{Token, invitation_of};
use xsan_trust::{Proof, is_fingerprint};

use super::Context;
use super::error::ApiError;
use super::security::{change, secure_state, spread};
use crate::dispatch::handlers;
use crate::observe::fan_out;
use crate::observe::plans::shortened;

const APPROVAL_LIFETIME: Duration = Duration::from_secs(3600);
const TOKEN_LIFETIME_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

handlers! {
    CreateToken => |node, r| create_token(node, r.lifetime_ms).await;
    ListApplicants => |node, _| list_applicants(node).await;
    ApproveNode => |node, r| approve(node, r).await;
}

async fn invite(context: &Context, id: String, name: String, lifetime: Duration) -> Result<u64, ApiError> {
    let (unix_ms, lifetime_ms) = (unix_ms(), lifetime.as_millis() as u64);
    let invitation = Some(Invitation { id, name, expires_unix_ms: unix_ms + lifetime_ms });
    change(context, Change::Invite(Invite { invitation, unix_ms })).await?;
    spread(context).await;
    Ok(unix_ms + lifetime_ms)
}

pub async fn create_token(context: &Context, lifetime_ms: u64) -> Result<proto::CreateTokenReply, ApiError> {
    let (state, lifetime) = (secure_state(context).await?, Duration::from_millis(lifetime_ms));
    if lifetime.is_zero() || lifetime > TOKEN_LIFETIME_MAX {
        let message = "its lifetime (--expires) must be more than 0, and at most 30 days".to_owned();
        return Err(ApiError::Refused(Refusal {
            code: Code::InvalidArgument,
            object: "token".to_owned(),
            message,
        }));
    }
    let token = Token::new(state.roster().authority_key());
    Ok(proto::CreateTokenReply {
        expires_unix_ms: invite(context, invitation_of(&token.secret), String::new(), lifetime).await?,
        token: token.to_text(),
        cluster_id: state.map().cluster_id.clone(),
        join_address: state.roster().node(context.handle.node().0).map(address_of).unwrap_or_default(),
    })
}

pub async fn list_applicants(context: &Context) -> Result<proto::ListApplicantsReply, ApiError> {
    let state = secure_state(context).await?;
    let reports = fan_out::rosters(context, &state).await.into_iter().flatten();
    let mut applicants: Vec<_> = reports.flat_map(|report| report.applicants).collect();
    applicants.retain(|applicant| state.roster().node_with(&applicant.key).is_none());
    Ok(proto::ListApplicantsReply { applicants, authority: state.roster().authority_key().to_owned() })
}

/// Adds the nodes that wait for their approval to an error for too few nodes.
pub async fn name_applicants(context: &Context, by: &Admission, error: &mut ApiError) {
    if error.code() != Code::TooFewNodes || by.caller.role() == Role::Tenant {
        return;
    }
    let waiting = Box::pin(list_applicants(context)).await.map(|reply| reply.applicants).unwrap_or_default();
    if !waiting.is_empty() {
        let (text, names) = (error.to_string(), shortened(waiting.into_iter().map(|one| one.name).collect()));
        let problem = format!(
            "{}; these nodes wait for their approval: {names}",
            text.split("; ").next().unwrap_or_default()
        );
        let message = with_remedy(&problem, "run xsan-cli node approve --all");
        *error = ApiError::Refused(Refusal { code: error.code(), object: error.object(), message });
    }
}

pub async fn approve(
    context: &Context,
    request: proto::ApproveNodeRequest,
) -> Result<proto::ApproveNodeReply, ApiError> {
    let proto::ApproveNodeRequest { name, key } = request;
    if !is_fingerprint(&key) || !(1..=NAME_BYTES_MAX).contains(&name.len()) {
        return Err(ApiError::Invalid {
            field: "the name or the fingerprint",
            object: format!("node {name}"),
        });
    }
    if context.handle.state().map().node_named(&name).is_some() {
        return Err(ApiError::Refused(StateError::NodeIdTaken { name }.into()));
    }
    invite(context, key, name, APPROVAL_LIFETIME).await.map(|_| proto::ApproveNodeReply {})
}

/// Returns the key of the node and the id of its invitation. Both are empty in an open cluster.
fn check(
    context: &Context,
    admission: &Admission,
    request: &proto::JoinRequest,
) -> Result<(String, String), ApiError> {
    let (view, Admission { peer, caller, rule }) = (context.security.trust.view(), admission);
    let (code, message) = match &peer.proof {
        _ if !view.roster.is_secure() => return Ok(Default::default()),
        // The node has joined, and has lost the answer.
        Proof::Key(key) if view.roster.node_with(key).is_some_and(|node| node.name == request.name) => {
            return Ok((key.clone(), String::new()));
        }
        Proof::Key(key) => {
            let has_token = !request.secret.is_empty();
            let (id, name) =
                if has_token { (invitation_of(&request.secret), "") } else { (key.clone(), &*request.name) };
            let is_valid =
                |one: &Invitation| one.id == id && one.name == name && unix_ms() < one.expires_unix_ms;
            if view.roster.invitations.iter().any(is_valid) {
                return Ok((key.clone(), id));
            }
            let code = if has_token { Code::TokenInvalid } else { Code::ApprovalNeeded };
            (code, code.what())
        }
        _ => (Code::CredentialsNeeded, "the cluster is secure, and a node needs release 0.3.0 to join it"),
    };
    let name = request.name[..request.name.floor_char_boundary(NAME_BYTES_MAX)].to_owned();
    let is_news = match (&peer.proof, code) {
        (Proof::Key(key), Code::ApprovalNeeded) => context.security.applicants.on_request(Applicant {
            name,
            address: caller.from.clone(),
            key: key.clone(),
        }),
        _ => true,
    };
    if is_news {
        context.security.audit.refusal(caller, rule.call, &describe(request), code);
    }
    Err(ApiError::Refused(Refusal { code, object: "cluster".to_owned(), message: message.to_owned() }))
}

pub async fn join(
    context: &Context,
    admission: &Admission,
    request: proto::JoinRequest,
    founding: u64,
) -> Result<proto::JoinReply, ApiError> {
    let (key, invitation) = check(context, admission, &request)?;
    let founding_of_stores = Some(context.founding_of_stores).filter(|of_stores| *of_stores != founding);
    let audited =
        context.security.audit.begin(&admission.caller, admission.rule.call, &describe(&request)).await;
    let result = async {
        let name = request.name.clone();
        let add = proto::command::AddNode {
            key: key.clone(),
            invitation,
            ..join::add_node(request).map_err(ApiError::Refused)?
        };
        let Reply::Node(node) = context.propose(Command::AddNode(add)).await? else {
            return Err(ApiError::Unexpected);
        };
        if key.is_empty() {
            return Ok(proto::JoinReply { node_id: node.0, founding, founding_of_stores, roster: None });
        }
        spread(context).await;
        let roster = context.handle.state().roster().clone();
        match roster.node(node.0) {
            Some(entry) if entry.key == key => {
                Ok(proto::JoinReply { node_id: node.0, founding, founding_of_stores, roster: Some(roster) })
            }
            Some(_) => Err(ApiError::Refused(StateError::NodeIdTaken { name }.into())),
            None => Err(ApiError::Raft(xsan_control_raft::handle::ProposeError::NoQuorum)),
        }
    };
    let result = result.await;
    audited.end(result.as_ref().err().map(ApiError::code));
    result
}
