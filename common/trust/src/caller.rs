//! Derives the rights of a connection from its proof and the present roster.

use std::net::IpAddr;

use ipnet::IpNet;
use xsan_formats::error::Code;
use xsan_formats::proto::{Rights, Role, Roster};

/// Characters of a fingerprint that name an unknown key in the audit.
const FINGERPRINT_SHOWN: usize = 16;

/// The facts that a connection has proved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proof {
    /// The connection is plain, or has no certificate.
    None,
    /// The peer has the key with this fingerprint.
    Key(String),
    /// The key `signer` says that the peer is this user on its host.
    Pass { signer: String, name: String },
    /// The kernel has named the user of a Unix socket.
    Local { name: String, role: Role },
    /// The connection is plain, and the kernel says that it comes from root or the node's user on this host.
    OwnUser,
}

/// The other side of a connection.
#[derive(Clone, Debug)]
pub struct Peer {
    /// `None`: a Unix socket.
    pub address: Option<IpAddr>,
    pub proof: Proof,
    /// The client address of this node that it has connected to. `None`: any other way.
    pub via: Option<IpAddr>,
    /// It has reached an open cluster from this host, as root or as the node's user.
    pub is_own_user: bool,
}

/// A peer with its present rights.
#[derive(Clone, Debug, PartialEq)]
pub struct Caller {
    /// For the audit, for example `user alice`.
    pub who: String,
    /// Its address, or `socket`.
    pub from: String,
    pub rights: Rights,
    /// Its name in the roster, if it is a user.
    pub user: Option<String>,
    /// Its number, if it has proved the key of a node.
    pub node: Option<u32>,
    /// The name of its cluster, if it has proved the key of a peer's node.
    pub peer: Option<String>,
}

impl Peer {
    /// A peer on the network.
    pub fn at(address: IpAddr, proof: Proof) -> Self {
        Self { address: Some(address.to_canonical()), proof, via: None, is_own_user: false }
    }

    /// Looks the peer up. Until the cluster is secure, unknown peers have all rights.
    pub fn caller(&self, roster: &Roster) -> Caller {
        let from = self.address.map_or_else(|| "socket".to_owned(), |address| address.to_string());
        let known =
            |who, rights| Caller { who, from: from.clone(), rights, user: None, node: None, peer: None };
        let unknown =
            |who| known(who, Rights::of(if roster.is_secure() { Role::Stranger } else { Role::Node }));
        let unknown_key = |key: &str| match roster.former_users.iter().find(|former| former.key == key) {
            Some(former) => unknown(format!("deleted user {}", former.name)),
            None => unknown(format!("key {key:.FINGERPRINT_SHOWN$}")),
        };
        match &self.proof {
            Proof::Key(key) => match (roster.node_with(key), roster.user_with(key)) {
                (Some(node), _) => Caller {
                    node: Some(node.node),
                    ..known(format!("node {}", node.name), Rights::of(Role::Node))
                },
                (None, Some(user)) => Caller {
                    user: Some(user.name.clone()),
                    ..known(format!("user {}", user.name), user.rights.clone().unwrap_or_default())
                },
                (None, None) => match roster.peer_with(key) {
                    Some(peer) => Caller {
                        peer: Some(peer.name.clone()),
                        ..known(format!("peer {}", peer.name), Rights::of(Role::Peer))
                    },
                    None => unknown_key(key),
                },
            },
            Proof::Pass { signer, name } => match roster.node_with(signer) {
                Some(node) => known(format!("{name}@{}", node.name), Rights::of(Role::Operator)),
                None => unknown_key(signer),
            },
            Proof::Local { name, role: Role::Stranger } => unknown(name.clone()),
            Proof::Local { name, role } => known(name.clone(), Rights::of(*role)),
            Proof::None | Proof::OwnUser => {
                let containing = roster.networks.iter().filter_map(|allowed| {
                    let network = parse_network(&allowed.network)?;
                    network.contains(&self.address?).then_some((network.prefix_len(), allowed))
                });
                match containing.max_by_key(|(length, _)| *length).filter(|_| roster.is_secure()) {
                    Some((_, one)) => {
                        known(format!("network {}", one.network), one.rights.clone().unwrap_or_default())
                    }
                    None if self.proof == Proof::OwnUser && roster.is_secure() => {
                        known("a user of this node".to_owned(), Rights::of(Role::Operator))
                    }
                    None => unknown("anonymous".to_owned()),
                }
            }
        }
    }

    /// Whether the kernel of this host has shown the peer to be an operator. An open cluster has no other proof.
    pub const fn is_local_operator(&self) -> bool {
        self.is_own_user || matches!(self.proof, Proof::Local { role: Role::Operator | Role::Node, .. })
    }

    /// Whether the cluster knows the peer, or is not secure.
    pub fn is_known(&self, roster: &Roster) -> bool {
        self.caller(roster).role() != Role::Stranger
    }

    /// The error for a peer whose rights do not suffice, and its text.
    pub fn refusal(&self, roster: &Roster, what: &str) -> (Code, String) {
        let caller = self.caller(roster);
        let stranger =
            |reason: &str| (Code::CredentialsNeeded, format!("the cluster is secure, and {reason}"));
        match (&self.proof, caller.role()) {
            (Proof::Key(key), _) if roster.removed_keys.contains(key) => {
                (Code::NodeRemoved, Code::NodeRemoved.what().to_owned())
            }
            (Proof::None, Role::Stranger) => stranger("the request has no credentials"),
            (Proof::Local { name, .. }, Role::Stranger) => {
                stranger(&format!("{name} is neither root nor the node's user, nor in the group xsan"))
            }
            (_, Role::Stranger) => {
                stranger("these credentials were deleted or replaced, or belong to another cluster")
            }
            _ => (Code::Denied, caller.denial(what)),
        }
    }
}

impl Caller {
    /// Its role.
    pub fn role(&self) -> Role {
        self.rights.role()
    }

    /// The sentence that refuses `what`, for example `call DeleteVolume`.
    pub fn denial(&self, what: &str) -> String {
        match self.role() {
            Role::Tenant => {
                format!("{} is a tenant of the prefix {}, and may not {what}", self.who, self.rights.prefix)
            }
            role => format!("{} has the role {}, and may not {what}", self.who, role.name()),
        }
    }
}

/// Reads `10.0.0.0/24`, or a single address.
pub fn parse_network(text: &str) -> Option<IpNet> {
    text.parse::<IpNet>()
        .ok()
        .or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
        .map(|network| network.trunc())
}
