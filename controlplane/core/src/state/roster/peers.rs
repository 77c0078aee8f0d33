//! The peers of the cluster: other clusters, which are known by the keys of their nodes.
//!
//! Invariant: a key belongs to at most one peer, and to none if a node of this cluster had it first.

use std::net::IpAddr;

use xsan_formats::limits::{INVITATIONS_MAX, NODES_MAX, PEERS_MAX};
use xsan_formats::proto::change_roster::{AdmitPeer, Invite};
use xsan_formats::proto::{Roster, Site, SiteNode};

use crate::state::check_name;
use crate::state::command::CommandError;
use crate::state::error::StateError;

type Result = std::result::Result<(), StateError>;

const KEY_DIGITS: usize = 64;
const ADDRESSES_MAX: usize = 16;

fn is_valid(node: &SiteNode) -> bool {
    node.key.len() == KEY_DIGITS
        && (1..=ADDRESSES_MAX).contains(&node.addresses.len())
        && node.addresses.iter().all(|address| address.parse::<IpAddr>().is_ok())
}

fn check_nodes(roster: &Roster, site: &Site) -> Result {
    let other = site
        .nodes
        .iter()
        .filter_map(|node| roster.peer_with(&node.key))
        .find(|other| other.name != site.name);
    let problem = match other {
        _ if !(1..=NODES_MAX).contains(&site.nodes.len()) || !site.nodes.iter().all(is_valid) => {
            "its list of nodes is invalid".to_owned()
        }
        _ if site.nodes.iter().any(|node| roster.node_with(&node.key).is_some()) => {
            "it is this cluster; run xsan-cli peer token on the other one".to_owned()
        }
        Some(other) => format!("that cluster is a peer already, with the name {}", other.name),
        None => return Ok(()),
    };
    Err(StateError::CatalogInvalid { what: "peer", name: site.name.clone(), problem })
}

pub(super) fn invite(roster: &mut Roster, invite: &Invite) -> Result {
    let new = invite.invitation.as_ref().ok_or(CommandError::Field { field: "invitation" })?;
    if !new.name.is_empty() {
        check_name("peer", &new.name)?;
    }
    roster.peer_invitations.retain(|other| other.id != new.id && other.expires_unix_ms > invite.unix_ms);
    if roster.peer_invitations.len() >= INVITATIONS_MAX {
        return Err(StateError::CatalogFull { what: "unused tokens", max: INVITATIONS_MAX });
    }
    roster.peer_invitations.push(new.clone());
    Ok(())
}

/// Uses up a token. Only one that names a peer lets another cluster take that peer's place.
pub(super) fn admit(roster: &mut Roster, admit: &AdmitPeer) -> Result {
    let mut site = admit.site.clone().unwrap_or_default();
    let known =
        site.nodes.first().and_then(|caller| roster.peer_with(&caller.key)).map(|peer| peer.name.clone());
    let is_meant = |id: &str, end: u64| id == admit.invitation && end > admit.unix_ms;
    let Some(index) = roster.peer_invitations.iter().position(|one| is_meant(&one.id, one.expires_unix_ms))
    else {
        // The answer to the first call was lost.
        return known.map(drop).ok_or(StateError::PeerTokenInvalid);
    };
    let invited = roster.peer_invitations.remove(index).name;
    let replaces = known.is_some() || !invited.is_empty();
    site.name = Some(invited).filter(|name| !name.is_empty()).or(known).unwrap_or(site.name);
    add(roster, site, replaces)
}

/// The peer keeps its policy unless `site` names one. The same cluster may always be added again.
pub(super) fn add(roster: &mut Roster, site: Site, replaces: bool) -> Result {
    check_name("peer", &site.name)?;
    check_nodes(roster, &site)?;
    let is_same = site.nodes.iter().any(|node| roster.peer_with(&node.key).is_some());
    match roster.peers.binary_search_by(|peer| peer.name.cmp(&site.name)) {
        Ok(index) if replaces || is_same => {
            let policy =
                if site.policy.is_empty() { roster.peers[index].policy.clone() } else { site.policy.clone() };
            roster.peers[index] = Site { policy, ..site };
        }
        Ok(_) => return Err(StateError::CatalogExists { what: "peer", name: site.name }),
        Err(_) if roster.peers.len() >= PEERS_MAX => {
            return Err(StateError::CatalogFull { what: "peers", max: PEERS_MAX });
        }
        Err(index) => roster.peers.insert(index, site),
    }
    Ok(())
}

/// Follows the nodes of a peer. An answer from before a replacement has none of the present keys, and is ignored.
pub(super) fn set_nodes(roster: &mut Roster, site: &Site) -> Result {
    if site.nodes.iter().any(|node| roster.peer_with(&node.key).is_some_and(|peer| peer.name == site.name)) {
        add(roster, Site { policy: String::new(), ..site.clone() }, true)?;
    }
    Ok(())
}

pub(super) fn set_policy(roster: &mut Roster, site: &Site) -> Result {
    let peer = roster.peers.iter_mut().find(|peer| peer.name == site.name);
    peer.ok_or_else(|| StateError::PeerNotFound { name: site.name.clone() })?.policy.clone_from(&site.policy);
    Ok(())
}

/// Forgets the keys of a peer, and the tokens with which it could return.
pub(super) fn revoke(roster: &mut Roster, name: &str) {
    roster.peers.iter_mut().filter(|peer| peer.name == name).for_each(|peer| peer.nodes.clear());
    roster.peer_invitations.retain(|invitation| invitation.name != name);
}
