//! Answers requests about peers, and the questions of peers. `link` calls them.
//!
//! 1. One cluster makes a token, which names some of its nodes with their keys.
//! 2. The other one calls such a node with the token's secret, and each records the keys of the other's nodes.
//! 3. Every later answer has the present nodes. So a peer outlasts the replacement of its nodes and authorities.

pub mod link;

use std::time::Instant;

use futures::future::join_all;
use prost::Message;
use tokio::time::{sleep, timeout_at};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::error::{Refusal, StateError};
use xsan_control_raft::clock::unix_ms;
use xsan_control_raft::handle::ProposeError;
use xsan_protocol::checksum::crc64;
use xsan_protocol::error::Code;
use xsan_protocol::map::Node;
use xsan_protocol::proto::change_roster::{AddPeer, AdmitPeer, Change, Invite};
use xsan_protocol::proto::peer_token::Entrance;
use xsan_protocol::proto::{self, Invitation, PeerStatus, ReadMirrorsReply, Site, SiteNode};
use xsan_rpc::Admission;
use xsan_trust::{Caller, Proof, sha256, token, unhex};

use super::Context;
use super::buckets::newest;
use super::error::ApiError;
use super::security::{self, secure_state, spread};
use crate::dispatch::handlers;
use crate::observe::fan_out;
use link::PeerLink;

const TOKEN_LIFETIME_MS: u64 = 24 * 3600 * 1000;
/// The nodes in a token, and in the first call to a peer. A stranger's request must be short.
const FIRST_NODES_MAX: usize = 3;

handlers! {
    CreatePeerToken => |node, r| create_token(node, r.name).await;
    AddPeer => |node, r| add(node, r).await;
    ListPeers => |node, _| Ok(list(node).await);
    ChangePeer => |node, r| change(node, r).await;
    DeletePeer => |node, r| delete(node, r).await;
    Pair => |node, r, by| pair(node, by, r).await;
    ReadMirrors => |node, r, by| read_mirrors(node, &by.caller, r.known).await;
}

/// The nodes as a peer needs them. Addresses for clients come first, since the others may be on a closed network.
fn own_nodes(state: &ClusterState) -> Vec<SiteNode> {
    let describe = |node: &Node| {
        let meta = state
            .catalog()
            .process(node.id.0)
            .and_then(|one| one.address.parse::<std::net::SocketAddr>().ok());
        Some(SiteNode {
            key: state.roster().node(node.id.0)?.key.clone(),
            addresses: node.client_addresses.iter().chain([&node.address]).map(ToString::to_string).collect(),
            control_port: node.control_port.into(),
            data_port: meta.map_or(0, |address| address.port().into()),
        })
    };
    state.map().nodes.values().filter_map(describe).collect()
}

/// This node, and some others.
fn first_nodes(context: &Context, state: &ClusterState) -> Vec<SiteNode> {
    let (mut nodes, own) = (own_nodes(state), state.roster().node(context.handle.node().0));
    nodes.sort_by_key(|node| own.is_none_or(|own| own.key != node.key));
    nodes.truncate(FIRST_NODES_MAX);
    nodes
}

pub async fn create_token(context: &Context, name: String) -> Result<proto::CreatePeerTokenReply, ApiError> {
    let state = secure_state(context).await?;
    let entrance = |node: SiteNode| Entrance {
        key: unhex(&node.key).unwrap_or_default(),
        addresses: node.endpoints(node.control_port).map(|address| address.to_string()).collect(),
    };
    let (token, id) = token::new_for_peer(first_nodes(context, &state).into_iter().map(entrance).collect());
    let (unix_ms, expires_unix_ms) = (unix_ms(), unix_ms() + TOKEN_LIFETIME_MS);
    let invitation = Some(Invitation { id, name, expires_unix_ms });
    security::change(context, Change::InvitePeer(Invite { invitation, unix_ms })).await?;
    Ok(proto::CreatePeerTokenReply { token, expires_unix_ms })
}

pub async fn add(context: &Context, request: proto::AddPeerRequest) -> Result<PeerStatus, ApiError> {
    let proto::AddPeerRequest { name, token, own_name, policy, replaces } = request;
    let state = secure_state(context).await?;
    let invalid = || ApiError::Catalog { code: Code::PeerTokenInvalid, object: format!("peer {name}") };
    let token = token::find_for_peer(&token).ok_or_else(invalid)?;
    let nodes = Vec::from_iter(token.entrances.iter().filter_map(link::node_of));
    check_policy(&state, &policy)?;
    let add = |nodes| {
        Change::AddPeer(AddPeer {
            site: Some(Site { name: name.clone(), nodes, policy: policy.clone() }),
            replaces,
        })
    };
    // A refusal here must not use up the token.
    state.tried(&xsan_control_runtime::security::command(add(nodes.clone()))).map_err(ApiError::Refused)?;
    let real = context.handle.for_real().await;
    let own_name = if own_name.is_empty() { state.map().cluster_id.clone() } else { own_name };
    let pair =
        proto::PairRequest { secret: token.secret, name: own_name, nodes: first_nodes(context, &state) };
    let site = Site { name: name.clone(), nodes, ..Site::default() };
    let reply = PeerLink::new(context).pair(real, &site, pair).await?;
    let state = security::change(context, add(reply.nodes)).await?;
    spread(context).await;
    Ok(PeerStatus { own_name: reply.caller, ..status(&state, state.peer(&name)?) })
}

fn check_policy(state: &ClusterState, policy: &str) -> Result<(), StateError> {
    let is_known = policy.is_empty() || state.policies().get(policy).is_some();
    if is_known { Ok(()) } else { Err(StateError::PolicyNotFound { name: policy.to_owned() }) }
}

/// Admits the cluster of a node that has a token.
pub async fn pair(
    context: &Context,
    by: &Admission,
    request: proto::PairRequest,
) -> Result<ReadMirrorsReply, ApiError> {
    let proto::PairRequest { secret, name, nodes } = request;
    let (state, invitation) = (secure_state(context).await?, sha256(&secret));
    let key = match &by.peer.proof {
        Proof::Key(key) if nodes.first().is_some_and(|node| node.key == *key) => key,
        _ => return Err(StateError::PeerTokenInvalid.into()),
    };
    // A stranger must not fill Raft's log.
    if state.roster().peer_invitations.iter().any(|one| one.id == invitation) {
        let site = Some(Site { name, nodes, ..Site::default() });
        let admitted =
            security::change(context, Change::AdmitPeer(AdmitPeer { site, invitation, unix_ms: unix_ms() }))
                .await;
        admitted.map_err(|error| match error {
            ApiError::Refused(refusal) if refusal.code == Code::AlreadyExists => {
                let message = format!("it has another {}; name this cluster with --as", refusal.object);
                ApiError::Refused(Refusal { message, ..refusal })
            }
            error => error,
        })?;
        spread(context).await;
    }
    let state = context.handle.state();
    let peer = state.roster().peer_with(key).ok_or(StateError::PeerTokenInvalid)?;
    Ok(ReadMirrorsReply { caller: peer.name.clone(), nodes: own_nodes(&state), ..Default::default() })
}

/// A node without a leader refuses, so that the peer asks one with a present state.
async fn read_mirrors(context: &Context, caller: &Caller, known: u64) -> Result<ReadMirrorsReply, ApiError> {
    let (deadline, mut states) = (Instant::now() + link::NEWS_WAIT, context.handle.watch_state());
    let mut state = fan_out::catch_up(context).await.ok_or(ApiError::Raft(ProposeError::NoQuorum))?;
    let caller = caller.peer.clone().unwrap_or_default();
    loop {
        let of_caller = state.mirrors().iter().filter(|mirror| mirror.peer == caller);
        let mirrors = Vec::from_iter(of_caller.map(|mirror| state.summary(mirror)));
        let digest = crc64(&Vec::from_iter(mirrors.iter().flat_map(Message::encode_to_vec))).max(1);
        if digest != known
            || Instant::now() >= deadline
            || !matches!(timeout_at(deadline.into(), states.changed()).await, Ok(Ok(())))
        {
            return Ok(ReadMirrorsReply { caller, nodes: own_nodes(&state), mirrors, digest });
        }
        sleep(link::NEWS_PAUSE).await;
        state = states.borrow_and_update().clone();
    }
}

fn status(state: &ClusterState, site: &Site) -> PeerStatus {
    let mirror_count = state.mirrors().iter().filter(|mirror| mirror.peer == site.name).count() as u32;
    PeerStatus { site: Some(site.clone()), mirror_count, ..PeerStatus::default() }
}

/// Asks each peer.
pub async fn list(context: &Context) -> proto::ListPeersReply {
    let state = &newest(context).await;
    let ask = |site| async move {
        let (mut link, known) = (PeerLink::new(context), status(state, site));
        if let Err(error) = link.read(site).await {
            return PeerStatus { problem: error.to_string(), ..known };
        }
        // The first answer has waited for the handshakes too.
        let begin = Instant::now();
        match link.read(site).await {
            Ok(reply) => {
                let answer_us = begin.elapsed().as_micros() as u64;
                let problem =
                    link.check_data_ports(site, &reply.nodes).await.err().map(|error| error.to_string());
                PeerStatus {
                    own_name: reply.caller,
                    answer_us,
                    problem: problem.unwrap_or_default(),
                    ..known
                }
            }
            Err(error) => PeerStatus { problem: error.to_string(), ..known },
        }
    };
    proto::ListPeersReply { peers: join_all(Vec::from_iter(state.roster().peers.iter().map(ask))).await }
}

pub async fn change(context: &Context, request: proto::ChangePeerRequest) -> Result<PeerStatus, ApiError> {
    let proto::ChangePeerRequest { name, policy } = request;
    check_policy(&*secure_state(context).await?, &policy)?;
    let site = Site { name: name.clone(), policy, ..Site::default() };
    let state = security::change(context, Change::SetPeerPolicy(site)).await?;
    Ok(status(&state, state.peer(&name)?))
}

pub async fn delete(
    context: &Context,
    request: proto::DeletePeerRequest,
) -> Result<proto::DeletePeerReply, ApiError> {
    secure_state(context).await?.peer(&request.name)?;
    let change = if request.only_rights { Change::RevokePeer } else { Change::RemovePeer };
    security::change(context, change(request.name)).await?;
    spread(context).await;
    Ok(proto::DeletePeerReply {})
}
