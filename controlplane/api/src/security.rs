//! Makes a cluster secure, and replaces its authority.
//!
//! Each step is one command, and waits until the nodes have followed the one before. So a call can be repeated
//! from any node after any failure, and no node is locked out:
//! 1. `Enrolling`: each node registers a key. All must confirm the complete list.
//! 2. `Switching`: nodes connect with TLS. All must have agreed with all others on keys for heartbeats.
//! 3. The authority is offered, fetched by the nodes, and adopted.
//! 4. `Secure`: plain connections are refused.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::error::{Refusal, StateError};
use xsan_control_runtime::security::command;
use xsan_protocol::error::Code;
use xsan_protocol::map::Node;
use xsan_protocol::proto::change_roster::{Change, OfferAuthority};
use xsan_protocol::proto::{
    self, LocalRosterReply, NodeKey, PlainClient, Role, Roster, SecureClusterRequest, Stage,
};
use xsan_trust::{Key, Peer, Proof, certificates, parse_network};

use super::Context;
use super::buckets::newest;
use super::error::ApiError;
use crate::dispatch::handlers;
use crate::observe::fan_out;

/// Longest wait for the nodes in one step. It outlasts the restart of a node.
const STEP_WAIT: Duration = Duration::from_secs(6);
const STEP_INTERVAL: Duration = Duration::from_millis(50);
/// Most users that the refusal of a rotation names.
const USERS_NAMED_MAX: usize = 20;
/// The other processes of a node read a saved roster within this time.
pub const PROCESSES_WAIT: Duration = Duration::from_millis(300);

handlers! {
    SecureCluster => |node, r| secure(node, r).await;
    RotateAuthority => |node, _| rotate(node).await;
}

/// Tells the node's processes when the saved roster is as new as that of the leader.
pub async fn confirm_roster(context: Context) {
    let security = &context.security;
    while !security.trust.is_current() {
        if let Some(state) = fan_out::catch_up(&context).await
            && let version = state.roster().version
            && security.report(version).await.version >= version
        {
            match security.directory().mark_current() {
                Ok(()) => return,
                Err(error) => xsan_common::warn_limited!(
                    "clients on the network wait, because the roster keeps its mark: {error}"
                ),
            }
        }
        tokio::time::sleep(STEP_INTERVAL).await;
    }
}

/// Commits a change of the roster, and returns a state that shows it.
pub async fn change(context: &Context, change: Change) -> Result<Arc<ClusterState>, ApiError> {
    context.handle.propose_and_apply(command(change)).await?;
    Ok(context.handle.state())
}

/// Returns the newest state of a secure cluster.
pub async fn secure_state(context: &Context) -> Result<Arc<ClusterState>, ApiError> {
    let state = newest(context).await;
    if state.roster().is_secure() { Ok(state) } else { Err(ApiError::Refused(StateError::NotSecure.into())) }
}

/// Waits a moment until the nodes have saved this node's roster. Returns the names of those that have not.
pub async fn spread(context: &Context) -> Vec<String> {
    let state = context.handle.state();
    lagging(&state, &fan_out::rosters(context, &state).await, |_, _, _| true)
}

type Test<'a> = &'a (dyn Fn(&Roster, &Node, &LocalRosterReply) -> bool + Sync);

fn lagging(
    state: &ClusterState,
    replies: &[Option<LocalRosterReply>],
    has_followed: impl Fn(&Roster, &Node, &LocalRosterReply) -> bool,
) -> Vec<String> {
    let roster = state.roster();
    let is_done =
        |node, reply: &LocalRosterReply| reply.version >= roster.version && has_followed(roster, node, reply);
    let nodes = state.map().nodes.values().zip(replies);
    nodes
        .filter(|(node, reply)| !reply.as_ref().is_some_and(|reply| is_done(node, reply)))
        .map(|(node, _)| node.name.clone())
        .collect()
}

fn unfinished(nodes: &[String], what: &str) -> ApiError {
    let message = format!("{what}, because these nodes do not answer or follow: {}", nodes.join(", "));
    ApiError::Refused(Refusal { code: Code::SecuringUnfinished, object: "cluster".to_owned(), message })
}

/// Waits until all nodes have followed. With `spares_silent`, a minority of the nodes need not answer.
async fn wait_for(context: &Context, spares_silent: bool, has_followed: Test<'_>) -> Result<(), ApiError> {
    let deadline = Instant::now() + STEP_WAIT;
    loop {
        let state = context.handle.state();
        let replies = fan_out::rosters(context, &state).await;
        let (late, silent) =
            (lagging(&state, &replies, has_followed), replies.iter().filter(|one| one.is_none()).count());
        if late.is_empty() || spares_silent && late.len() == silent && 2 * silent <= replies.len() {
            return Ok(());
        } else if Instant::now() >= deadline {
            let what =
                if spares_silent { "the cluster keeps its authority" } else { "the cluster is still open" };
            return Err(unfinished(&late, what));
        }
        tokio::time::sleep(STEP_INTERVAL).await;
    }
}

pub async fn secure(
    context: &Context,
    mut request: SecureClusterRequest,
) -> Result<proto::SecureClusterReply, ApiError> {
    for allowed in &mut request.networks {
        let invalid =
            || ApiError::Invalid { field: "network", object: format!("network {}", allowed.network) };
        allowed.network = parse_network(&allowed.network).ok_or_else(invalid)?.to_string();
    }
    let state = newest(context).await;
    let wanted = Roster {
        users: state.roster().users.clone(),
        networks: request.networks.clone(),
        ..Roster::default()
    };
    for new in
        wanted.tenant_prefixes().filter(|prefix| !state.roster().tenant_prefixes().any(|old| old == *prefix))
    {
        super::users::check_overlap(new, wanted.tenant_prefixes().filter(|other| *other != new))?;
    }
    if request.nodes.is_empty() {
        request.nodes = state.map().nodes.keys().map(|node| node.0).collect();
    }
    let mut reply = plan(context, &state, &request).await?;
    if !context.handle.is_trial() {
        if state.roster().stage() == Stage::Open && !reply.silent_nodes.is_empty() {
            return Err(unfinished(&reply.silent_nodes, "the cluster is unchanged"));
        }
        carry_out(context, request).await?;
    }
    reply.security = Some(context.handle.state().roster().status());
    Ok(reply)
}

/// Lists the nodes that will be trusted, and the clients that will be refused.
async fn plan(
    context: &Context,
    state: &ClusterState,
    request: &SecureClusterRequest,
) -> Result<proto::SecureClusterReply, ApiError> {
    let (after, _) = state.tried(&command(Change::Begin(request.clone()))).map_err(ApiError::Refused)?;
    let roster = Roster { stage: Stage::Secure.into(), ..after.roster().clone() };
    let is_cut_off = |client: &PlainClient| {
        let Ok(address) = client.address.parse::<IpAddr>() else { return false };
        // Nodes and the tools on their hosts change to TLS by themselves.
        let is_node = address.is_loopback() || state.map().nodes.values().any(|node| node.address == address);
        let role = Peer::at(address, Proof::None).caller(&roster).role();
        // The roles of viewers and tenants may not cover the client's work. S3 has its own keys.
        let goes_on = role == Role::Operator || client.service == "s3" && role != Role::Stranger;
        !(is_node && client.service == "api" || goes_on)
    };
    let mut reply = proto::SecureClusterReply::default();
    for (node, report) in state.map().nodes.values().zip(fan_out::rosters(context, state).await) {
        let (name, address) = (node.name.clone(), node.address.to_string());
        reply.nodes.push(NodeKey {
            node: node.id.0,
            name,
            address,
            control_port: node.control_port.into(),
            key: String::new(),
        });
        match report {
            Some(report) => reply.cut_off.extend(report.plain_clients.into_iter().filter(is_cut_off)),
            None => reply.silent_nodes.push(node.name.clone()),
        }
    }
    reply.cut_off.sort_by(|one, other| (&one.address, &one.service).cmp(&(&other.address, &other.service)));
    reply.cut_off.dedup();
    Ok(reply)
}

async fn carry_out(context: &Context, request: SecureClusterRequest) -> Result<(), ApiError> {
    let mut state = change(context, Change::Begin(request)).await?;
    if state.roster().stage() == Stage::Enrolling {
        let has_key = |roster: &Roster, node: &Node, reply: &LocalRosterReply| {
            roster.node(node.id.0).is_some_and(|entry| entry.key == reply.key)
        };
        wait_for(context, false, &has_key).await?;
        state = change(context, Change::Advance(Stage::Switching.into())).await?;
    }
    if state.roster().stage() == Stage::Switching {
        let reaches_all = |roster: &Roster, _: &Node, reply: &LocalRosterReply| {
            roster.nodes.iter().all(|other| reply.sealed_nodes.contains(&other.node))
        };
        wait_for(context, false, &reaches_all).await?;
        if state.roster().authority.is_none() {
            replace_authority(context, &state).await?;
        }
        tokio::time::sleep(PROCESSES_WAIT).await;
        change(context, Change::Advance(Stage::Secure.into())).await?;
        tracing::info!("the cluster is secure");
    }
    // A node that is down now learns the last step from its log, before it gets a lease.
    spread(context).await;
    tokio::time::sleep(PROCESSES_WAIT).await;
    Ok(())
}

pub async fn rotate(context: &Context) -> Result<proto::SecurityStatus, ApiError> {
    let state = secure_state(context).await?;
    let authority = state.roster().authority.clone().unwrap_or_default();
    let would_end = |key: &proto::UserKey| !certificates::outlasts_rotation(&authority, &key.authority);
    let users = state.roster().users.iter().filter(|user| user.keys.iter().any(would_end));
    let users = Vec::from_iter(users.map(|user| user.name.as_str()).take(USERS_NAMED_MAX));
    if !users.is_empty() {
        return Err(ApiError::CredentialsTooOld { users: users.join(", ") });
    }
    replace_authority(context, &state).await?;
    spread(context).await;
    tokio::time::sleep(PROCESSES_WAIT).await;
    Ok(context.handle.state().roster().status())
}

/// Returns the key of the present authority. A node that has just started may still be fetching it.
pub fn authority_key(context: &Context, roster: &Roster) -> Result<Key, ApiError> {
    context.security.directory().authority(roster.authority_key()).ok_or(ApiError::NoAuthority)
}

async fn replace_authority(context: &Context, state: &ClusterState) -> Result<(), ApiError> {
    let (roster, key) = (state.roster(), Key::generate());
    let earlier_key = roster.authority.as_ref().map(|_| authority_key(context, roster)).transpose()?;
    let authority =
        certificates::authority(&key, roster.authority.as_ref().zip(earlier_key.as_ref()), SystemTime::now());
    let fingerprint = authority.key.clone();
    context
        .security
        .save_authority(key)
        .await
        .map_err(|error| ApiError::DataDir { problem: error.to_string() })?;
    let offer = OfferAuthority { authority: Some(authority), replaces: roster.authority_key().to_owned() };
    change(context, Change::OfferAuthority(offer)).await?;
    let has_key = |roster: &Roster, _: &Node, reply: &LocalRosterReply| {
        // Another command may have replaced the offer. The next step reports that.
        reply.authorities.contains(&fingerprint)
            || roster.next_authority.as_ref().is_none_or(|next| next.key != fingerprint)
    };
    wait_for(context, roster.is_secure(), &has_key).await?;
    change(context, Change::AdoptAuthority(fingerprint.clone())).await.map(drop)
}
