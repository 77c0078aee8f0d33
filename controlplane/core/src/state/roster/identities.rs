//! The keys of nodes and users, the authority, the invitations, and the stage of securing.
//!
//! Changed by the commands in `state::roster`, and when nodes join, move or leave. Knows no access key.
//!
//! Invariants
//! - The stage never goes back. From `Switching` on, every node has a key. From `Secure` on, there is an authority.
//! - A key belongs to one node or one user. A node's key never changes.
//! - Users and invitations exist only in a secure cluster, so no stranger can plant one while it is open.

use std::sync::Arc;

use xsan_formats::ids::{MapVersion, NodeId};
use xsan_formats::limits::{
    ALLOWED_NETWORKS_MAX, INVITATIONS_MAX, NODES_MAX, USER_GROUPS_MAX, USER_KEYS_MAX, USERS_MAX,
};
use xsan_formats::map::{ClusterMap, Node};
use xsan_formats::proto::change_roster::{AddUserKey, Change, Invite};
use xsan_formats::proto::{NodeKey, Rights, Role, Roster, SecureClusterRequest, Stage, User};

use super::peers;
use crate::state::command::{AddNode, CommandError};
use crate::state::error::StateError;
use crate::state::image::Key;
use crate::state::invariants::{Checked, are_distinct, rules_of};
use crate::state::{Touched, check_name};

type Result<T = ()> = std::result::Result<T, StateError>;

#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::state) struct Identities(Arc<Roster>);

/// The command that is being applied. A roster that it changes gets its map version.
pub(in crate::state) struct Edit<'a> {
    version: MapVersion,
    touched: &'a mut Touched,
}

impl<'a> Edit<'a> {
    pub const fn new(version: MapVersion, touched: &'a mut Touched) -> Self {
        Self { version, touched }
    }
}

impl Identities {
    pub fn load(roster: Roster) -> Self {
        Self(Arc::new(roster))
    }

    pub fn roster(&self) -> &Roster {
        &self.0
    }

    pub fn former_users(&mut self, edit: &mut Edit<'_>) -> &mut Vec<xsan_formats::proto::FormerKey> {
        &mut self.edit(edit).former_users
    }

    fn edit(&mut self, edit: &mut Edit<'_>) -> &mut Roster {
        edit.touched.roster = true;
        let roster = Arc::make_mut(&mut self.0);
        roster.version = edit.version.0;
        roster
    }

    pub fn change(&mut self, change: &Change, map: &ClusterMap, edit: &mut Edit<'_>) -> Result {
        match change {
            Change::Begin(options) => self.begin_securing(options, map, edit)?,
            Change::Enrol(own) if self.0.stage() == Stage::Enrolling && self.0.node(own.node).is_none() => {
                let node = NodeId(own.node);
                self.enrol(map.nodes.get(&node).ok_or(StateError::NodeNotFound { node })?, &own.key, edit)?;
            }
            Change::Enrol(_) => {}
            Change::Advance(stage) => self.advance(*stage, map, edit)?,
            Change::OfferAuthority(offer) => {
                if self.0.dials_tls() && self.0.authority_key() == offer.replaces {
                    self.edit(edit).next_authority = offer.authority.clone();
                }
            }
            Change::AdoptAuthority(key) => self.adopt_authority(key, edit)?,
            _ if !self.0.is_secure() => return Err(StateError::NotSecure),
            Change::AddUser(user) => self.add_user(user, edit)?,
            Change::AddUserKey(add) => self.add_user_key(add, edit)?,
            Change::RemoveUser(user) => self.remove_user(user, edit),
            Change::Invite(invite) => self.invite(invite, edit)?,
            Change::InvitePeer(invite) => peers::invite(self.edit(edit), invite)?,
            Change::AdmitPeer(admit) => peers::admit(self.edit(edit), admit)?,
            Change::AddPeer(add) => {
                peers::add(self.edit(edit), add.site.clone().unwrap_or_default(), add.replaces)?
            }
            Change::SetPeerNodes(site) => peers::set_nodes(self.edit(edit), site)?,
            Change::SetPeerPolicy(site) => peers::set_policy(self.edit(edit), site)?,
            Change::RevokePeer(name) => peers::revoke(self.edit(edit), name),
            Change::RemovePeer(name) => self.edit(edit).peers.retain(|peer| peer.name != *name),
        }
        Ok(())
    }

    pub fn set_former_prefixes(&mut self, prefixes: Vec<String>, edit: &mut Edit<'_>) {
        if self.0.former_prefixes != prefixes {
            self.edit(edit).former_prefixes = prefixes;
        }
    }

    fn begin_securing(
        &mut self,
        options: &SecureClusterRequest,
        map: &ClusterMap,
        edit: &mut Edit<'_>,
    ) -> Result {
        if !map.nodes.keys().map(|node| &node.0).eq(&options.nodes) {
            return Err(StateError::NodesChanged);
        } else if options.networks.len() > ALLOWED_NETWORKS_MAX {
            return Err(StateError::CatalogFull { what: "allowed networks", max: ALLOWED_NETWORKS_MAX });
        }
        for allowed in &options.networks {
            check_rights("network", &allowed.network, allowed.rights.as_ref())?;
        }
        let roster = self.edit(edit);
        roster.stage = roster.stage.max(Stage::Enrolling.into());
        (roster.trusts_network, roster.networks) = (options.trusts_network, options.networks.clone());
        Ok(())
    }

    fn enrol(&mut self, node: &Node, key: &str, edit: &mut Edit<'_>) -> Result {
        self.check_new_key("node", &node.name, key)?;
        let entry = NodeKey {
            node: node.id.0,
            name: node.name.clone(),
            address: node.address.to_string(),
            control_port: node.control_port.into(),
            key: key.to_owned(),
        };
        self.edit(edit).nodes.push(entry);
        Ok(())
    }

    /// Gives the entry of a node its new address, if it has an entry.
    pub fn readdress(&mut self, id: NodeId, address: String, port: u16, edit: &mut Edit<'_>) {
        if let Some(index) = self.0.nodes.iter().position(|entry| entry.node == id.0) {
            let entry = &mut self.edit(edit).nodes[index];
            (entry.address, entry.control_port) = (address, port.into());
        }
    }

    fn check_new_key(&self, what: &'static str, name: &str, key: &str) -> Result {
        let roster = &self.0;
        let is_known = roster.node_with(key).is_some() || roster.user_with(key).is_some();
        if key.is_empty() || is_known || roster.removed_keys.iter().any(|removed| removed == key) {
            let problem = "its key is missing, or was used before".to_owned();
            return Err(StateError::CatalogInvalid { what, name: name.to_owned(), problem });
        }
        Ok(())
    }

    fn advance(&mut self, stage: i32, map: &ClusterMap, edit: &mut Edit<'_>) -> Result {
        let is_ready = match Stage::try_from(stage) {
            _ if stage <= self.0.stage => return Ok(()),
            Ok(Stage::Switching) => self.0.nodes.len() == map.nodes.len(),
            Ok(Stage::Secure) => self.0.authority.is_some(),
            _ => false,
        };
        if !is_ready || stage != self.0.stage + 1 {
            return Err(StateError::Securing);
        }
        self.edit(edit).stage = stage;
        Ok(())
    }

    /// Tokens name the authority, so they end with it.
    fn adopt_authority(&mut self, key: &str, edit: &mut Edit<'_>) -> Result {
        if self.0.authority_key() == key {
            return Ok(());
        } else if self.0.next_authority.as_ref().is_none_or(|next| next.key != key) {
            return Err(StateError::AuthorityChanged);
        }
        let roster = self.edit(edit);
        (roster.authority, roster.is_exposed) = (roster.next_authority.take(), false);
        roster.invitations.retain(|invitation| !invitation.name.is_empty());
        Ok(())
    }

    fn add_user(&mut self, user: &User, edit: &mut Edit<'_>) -> Result {
        check_name("user", &user.name)?;
        check_rights("user", &user.name, user.rights.as_ref())?;
        match self.0.user(&user.name) {
            Some(known) if known == user => return Ok(()),
            Some(_) => return Err(StateError::CatalogExists { what: "user", name: user.name.clone() }),
            None if self.0.users.len() >= USERS_MAX => {
                return Err(StateError::CatalogFull { what: "users", max: USERS_MAX });
            }
            None => user.keys.iter().try_for_each(|key| self.check_new_key("user", &user.name, &key.key))?,
        }
        let users = &mut self.edit(edit).users;
        users.insert(users.partition_point(|other| other.name < user.name), user.clone());
        Ok(())
    }

    fn index_of_user(&self, name: &str, created_unix_ms: u64) -> Option<usize> {
        self.0.users.iter().position(|user| user.name == name && user.created_unix_ms == created_unix_ms)
    }

    fn add_user_key(&mut self, add: &AddUserKey, edit: &mut Edit<'_>) -> Result {
        let (key, name) = (add.key.as_ref().ok_or(CommandError::Field { field: "key" })?, add.user.clone());
        let Some(index) = self.index_of_user(&name, add.user_created_unix_ms) else {
            return Err(StateError::UserNotFound { name });
        };
        let keys = &self.0.users[index].keys;
        if keys.contains(key) {
            return Ok(());
        } else if !add.replaces && keys.len() >= USER_KEYS_MAX {
            let problem = format!(
                "it has {USER_KEYS_MAX} keys; copy one of their files, or end them all with --replace"
            );
            return Err(StateError::CatalogInvalid { what: "user", name, problem });
        }
        self.check_new_key("user", &name, &key.key)?;
        if add.replaces {
            self.end_invitations_of(index, edit);
        }
        let keys = &mut self.edit(edit).users[index].keys;
        keys.retain(|_| !add.replaces);
        keys.push(key.clone());
        Ok(())
    }

    /// An operator who loses its keys could come back as a node. It may know any token, so all of them end.
    fn end_invitations_of(&mut self, user: usize, edit: &mut Edit<'_>) {
        if self.0.users[user].rights.as_ref().is_some_and(|rights| rights.role() == Role::Operator) {
            let roster = self.edit(edit);
            roster.invitations.clear();
            roster.peer_invitations.clear();
        }
    }

    fn remove_user(&mut self, user: &User, edit: &mut Edit<'_>) {
        let Some(index) = self.index_of_user(&user.name, user.created_unix_ms) else { return };
        self.end_invitations_of(index, edit);
        self.edit(edit).users.remove(index);
    }

    fn invite(&mut self, invite: &Invite, edit: &mut Edit<'_>) -> Result {
        let new = invite.invitation.as_ref().ok_or(CommandError::Field { field: "invitation" })?;
        let invitations = &mut self.edit(edit).invitations;
        invitations.retain(|other| other.id != new.id && other.expires_unix_ms > invite.unix_ms);
        if invitations.len() >= INVITATIONS_MAX {
            return Err(StateError::CatalogFull { what: "unused tokens", max: INVITATIONS_MAX });
        }
        invitations.push(new.clone());
        Ok(())
    }

    /// Registers the key of a node that was just added. It uses up its invitation, or founds a secure cluster.
    pub fn admit(&mut self, node: &Node, command: &AddNode, founds: bool, edit: &mut Edit<'_>) -> Result {
        match self.0.stage() {
            Stage::Open if founds && command.authority.is_some() => {
                let roster = self.edit(edit);
                roster.set_stage(Stage::Secure);
                (roster.authority, roster.trusts_network) =
                    (command.authority.clone(), command.trusts_network);
            }
            Stage::Open => return Ok(()),
            Stage::Enrolling | Stage::Switching => return Err(StateError::Securing),
            Stage::Secure => {
                let index = self.0.invitations.iter().position(|one| one.id == command.invitation);
                let index = index.ok_or_else(|| StateError::NotInvited { name: command.name.clone() })?;
                self.edit(edit).invitations.remove(index);
            }
        }
        self.enrol(node, &command.key, edit)
    }

    /// Ends the key of a removed node. That node still has the keys of the present and the next authority.
    pub fn dismiss(&mut self, id: NodeId, edit: &mut Edit<'_>) {
        let Some(index) = self.0.nodes.iter().position(|entry| entry.node == id.0) else { return };
        let roster = self.edit(edit);
        roster.removed_keys.insert(0, roster.nodes.remove(index).key);
        roster.removed_keys.truncate(NODES_MAX);
        (roster.is_exposed, roster.next_authority) = (roster.authority.is_some(), None);
    }

    pub fn check(&self, map: &ClusterMap) -> Checked {
        let (roster, rule) = (self.roster(), rules_of(Key::Roster));
        rule("it names no future map", roster.version <= map.version.0)?;
        let is_current = |entry: &NodeKey| {
            map.nodes.get(&NodeId(entry.node)).is_some_and(|node| {
                (&node.name, node.address.to_string(), node.control_port.into())
                    == (&entry.name, entry.address.clone(), entry.control_port)
            })
        };
        rule("its nodes have their names and addresses in the map", roster.nodes.iter().all(is_current))?;
        rule("a node has only one key", are_distinct(roster.nodes.iter().map(|entry| entry.node)))?;
        let has_all = roster.nodes.len() == map.nodes.len();
        rule("every node has a key from the switch on", has_all || roster.stage() < Stage::Switching)?;
        let of_users = roster.users.iter().flat_map(|user| &user.keys).map(|key| &key.key);
        let keys = roster.nodes.iter().map(|entry| &entry.key).chain(of_users).chain(&roster.removed_keys);
        rule("a key belongs to one node or user", are_distinct(keys))?;
        rule("users are in the order of their names", roster.users.is_sorted_by(|a, b| a.name < b.name))?;
        match roster.is_secure() {
            true => rule("a secure cluster has an authority", roster.authority.is_some()),
            false => rule(
                "only a secure cluster has users and invitations",
                roster.users.is_empty() && roster.invitations.is_empty(),
            ),
        }
    }

    pub fn check_change_from(&self, before: &Self) -> Checked {
        let (old, new, rule) = (before.roster(), self.roster(), rules_of(Key::Roster));
        rule("its stage never goes back", new.stage >= old.stage)?;
        let is_kept = |entry: &NodeKey| old.node(entry.node).is_none_or(|earlier| earlier.key == entry.key);
        rule("a node keeps its key", new.nodes.iter().all(is_kept))
    }
}

fn check_rights(what: &'static str, name: &str, rights: Option<&Rights>) -> Result {
    let rights = rights.ok_or(CommandError::Field { field: "rights" })?;
    let problem = match rights.role() {
        _ if rights.groups.len() > USER_GROUPS_MAX => format!("it has more than {USER_GROUPS_MAX} groups"),
        Role::Tenant if rights.prefix.is_empty() => "a tenant needs a prefix".to_owned(),
        Role::Tenant => return check_name("prefix", &rights.prefix),
        Role::Viewer | Role::Operator if rights.prefix.is_empty() => return Ok(()),
        Role::Viewer | Role::Operator => "only a tenant has a prefix".to_owned(),
        Role::Stranger | Role::Node | Role::Peer => "its role must be operator, viewer or tenant".to_owned(),
    };
    Err(StateError::CatalogInvalid { what, name: name.to_owned(), problem })
}
