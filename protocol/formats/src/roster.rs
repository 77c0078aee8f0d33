//! Questions to the roster, and the words for roles. `security.proto` declares the messages.

use crate::objects::is_internal;
use crate::proto::{NodeKey, Rights, Role, Roster, SecurityStatus, Site, Stage, User};

/// The owner of files for tenants without a `uid`: `nobody`.
pub const UID_DEFAULT: u32 = 65534;

impl Role {
    /// The word for the role in commands and output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Stranger => "stranger",
            Self::Viewer => "viewer",
            Self::Tenant => "tenant",
            Self::Operator => "operator",
            Self::Node => "node",
            Self::Peer => "peer",
        }
    }
}

impl Stage {
    /// The word for the stage in output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Enrolling | Self::Switching => "unfinished",
            Self::Secure => "secure",
        }
    }
}

impl Rights {
    /// The rights of a role without a prefix, as user 0.
    pub fn of(role: Role) -> Self {
        Self { role: role.into(), ..Self::default() }
    }

    /// Whether the volume, snapshot, bucket or file system is visible. The table of calls decides the rest.
    pub fn covers(&self, name: &str) -> bool {
        match self.role() {
            Role::Stranger | Role::Peer => false,
            Role::Tenant => name.starts_with(&self.prefix) && !is_internal(name),
            Role::Viewer | Role::Operator | Role::Node => true,
        }
    }

    /// `operator`, or `tenant:web-`.
    pub fn describe(&self) -> String {
        match self.role() {
            Role::Tenant => format!("tenant:{}", self.prefix),
            role => role.name().to_owned(),
        }
    }
}

/// Whether two different prefixes of tenants cover some of the same names, as `red` and `red-` do.
pub fn prefixes_overlap(one: &str, other: &str) -> bool {
    one != other && !one.is_empty() && !other.is_empty() && (one.starts_with(other) || other.starts_with(one))
}

/// The code that a waiting node prints, and an operator compares: 64 bits of the fingerprint of each key.
///
/// One hash of both keys would be weaker. Someone between the two hosts chooses a key on each side, and needs only a collision.
pub fn approval_code(node_key: &str, authority_key: &str) -> String {
    let groups = [node_key, authority_key]
        .into_iter()
        .flat_map(|key| (0..4).filter_map(|at| key.get(4 * at..4 * at + 4)));
    Vec::from_iter(groups).join("-")
}

impl Roster {
    /// The rights of a user, if it is the only one of its tenant.
    pub fn last_of_tenant(&self, user: &str) -> Option<&Rights> {
        let own = self.user(user)?.rights.as_ref().filter(|rights| rights.role() == Role::Tenant)?;
        (self.tenant_prefixes().filter(|prefix| *prefix == own.prefix).count() == 1).then_some(own)
    }

    /// The prefix of each user and each allowed network that is a tenant.
    pub fn tenant_prefixes(&self) -> impl Iterator<Item = &str> {
        let all = self
            .users
            .iter()
            .flat_map(|user| &user.rights)
            .chain(self.networks.iter().flat_map(|network| &network.rights));
        all.filter(|rights| rights.role() == Role::Tenant).map(|rights| rights.prefix.as_str())
    }

    /// Whether callers must authenticate.
    pub fn is_secure(&self) -> bool {
        self.stage >= Stage::Secure.into()
    }

    /// Whether nodes connect to each other with TLS.
    pub fn dials_tls(&self) -> bool {
        self.stage >= Stage::Switching.into()
    }

    /// The entry of a node, once it has enrolled.
    pub fn node(&self, node: u32) -> Option<&NodeKey> {
        self.nodes.iter().find(|entry| entry.node == node)
    }

    /// The node that has this key.
    pub fn node_with(&self, key: &str) -> Option<&NodeKey> {
        self.nodes.iter().find(|entry| entry.key == key)
    }

    /// The user with this name.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.iter().find(|user| user.name == name)
    }

    /// The user who has this key.
    pub fn user_with(&self, key: &str) -> Option<&User> {
        self.users.iter().find(|user| user.keys.iter().any(|known| known.key == key))
    }

    /// The peer with this name.
    pub fn peer(&self, name: &str) -> Option<&Site> {
        self.peers.iter().find(|peer| peer.name == name)
    }

    /// The peer that has a node with this key.
    pub fn peer_with(&self, key: &str) -> Option<&Site> {
        self.peers.iter().find(|peer| peer.nodes.iter().any(|node| node.key == key))
    }

    /// The key of the authority. Empty: there is none yet.
    pub fn authority_key(&self) -> &str {
        self.authority.as_ref().map_or("", |authority| &authority.key)
    }

    /// The summary for the API.
    pub fn status(&self) -> SecurityStatus {
        SecurityStatus {
            stage: self.stage,
            trusts_network: self.trusts_network,
            networks: self.networks.clone(),
            authority: self.authority_key().to_owned(),
            authority_expires_unix_ms: self.authority.as_ref().map_or(0, |one| one.expires_unix_ms),
        }
    }
}
