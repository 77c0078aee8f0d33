//! The roster: the keys of nodes and users, the authority, and the steps that make a cluster secure.
//!
//! Invariants
//! - The stage never goes back. From `Switching` on, every node has a key. From `Secure` on, there is an authority.
//! - A key belongs to one node or one user. A node's key never changes.
//! - Users and invitations exist only in a secure cluster, so no stranger can plant one while it is open.

use std::sync::Arc;

use xsan_protocol::ids::NodeId;
use xsan_protocol::limits::{
    ALLOWED_NETWORKS_MAX, INVITATIONS_MAX, NODES_MAX, USER_GROUPS_MAX, USER_KEYS_MAX, USERS_MAX,
};
use xsan_protocol::proto::change_roster::{AddUserKey, Change, Invite};
use xsan_protocol::proto::{ChangeRoster, NodeKey, Rights, Role, Roster, SecureClusterRequest, Stage, User};

use super::command::{AddNode, CommandError, Reply};
use super::error::StateError;
use super::{ClusterState, Touched, check_name};

type Result<T = ()> = std::result::Result<T, StateError>;

impl ClusterState {
    /// The identities of the cluster. An open cluster has none.
    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    fn edit_roster(&mut self, touched: &mut Touched) -> &mut Roster {
        touched.roster = true;
        let version = self.next_version().0;
        let roster = Arc::make_mut(&mut self.roster);
        roster.version = version;
        roster
    }

    pub(super) fn change_roster(&mut self, command: &ChangeRoster, touched: &mut Touched) -> Result<Reply> {
        match command.change.as_ref().ok_or(CommandError::Field { field: "change" })? {
            Change::Begin(options) => self.begin_securing(options, touched)?,
            Change::Enrol(own)
                if self.roster.stage() == Stage::Enrolling && self.roster.node(own.node).is_none() =>
            {
                self.enrol(NodeId(own.node), &own.key, touched)?;
            }
            Change::Enrol(_) => {}
            Change::Advance(stage) => self.advance(*stage, touched)?,
            Change::OfferAuthority(offer) => {
                if self.roster.dials_tls() && self.roster.authority_key() == offer.replaces {
                    self.edit_roster(touched).next_authority = offer.authority.clone();
                }
            }
            Change::AdoptAuthority(key) => self.adopt_authority(key, touched)?,
            _ if !self.roster.is_secure() => return Err(StateError::NotSecure),
            Change::AddUser(user) => self.add_user(user, touched)?,
            Change::AddUserKey(add) => self.add_user_key(add, touched)?,
            Change::RemoveUser(user) => self.remove_user(user, touched),
            Change::Invite(invite) => self.invite(invite, touched)?,
        }
        Ok(Reply::Done)
    }

    fn begin_securing(&mut self, options: &SecureClusterRequest, touched: &mut Touched) -> Result {
        if !self.map.nodes.keys().map(|node| &node.0).eq(&options.nodes) {
            return Err(StateError::NodesChanged);
        } else if options.networks.len() > ALLOWED_NETWORKS_MAX {
            return Err(StateError::CatalogFull { what: "allowed networks", max: ALLOWED_NETWORKS_MAX });
        }
        for allowed in &options.networks {
            check_rights("network", &allowed.network, allowed.rights.as_ref())?;
        }
        let roster = self.edit_roster(touched);
        roster.stage = roster.stage.max(Stage::Enrolling.into());
        (roster.trusts_network, roster.networks) = (options.trusts_network, options.networks.clone());
        Ok(())
    }

    fn enrol(&mut self, id: NodeId, key: &str, touched: &mut Touched) -> Result {
        let node = self.map.nodes.get(&id).ok_or(StateError::NodeNotFound { node: id })?;
        self.check_new_key("node", &node.name, key)?;
        let entry = NodeKey {
            node: id.0,
            name: node.name.clone(),
            address: node.address.to_string(),
            control_port: node.control_port.into(),
            key: key.to_owned(),
        };
        self.edit_roster(touched).nodes.push(entry);
        Ok(())
    }

    /// Gives the entry of a node its new address, if it has an entry.
    pub(super) fn readdress(&mut self, id: NodeId, address: String, port: u16, touched: &mut Touched) {
        if let Some(index) = self.roster.nodes.iter().position(|entry| entry.node == id.0) {
            let entry = &mut self.edit_roster(touched).nodes[index];
            (entry.address, entry.control_port) = (address, port.into());
        }
    }

    fn check_new_key(&self, what: &'static str, name: &str, key: &str) -> Result {
        let roster = &self.roster;
        let is_known = roster.node_with(key).is_some() || roster.user_with(key).is_some();
        if key.is_empty() || is_known || roster.removed_keys.iter().any(|removed| removed == key) {
            let problem = "its key is missing, or was used before".to_owned();
            return Err(StateError::CatalogInvalid { what, name: name.to_owned(), problem });
        }
        Ok(())
    }

    fn advance(&mut self, stage: i32, touched: &mut Touched) -> Result {
        let is_ready = match Stage::try_from(stage) {
            _ if stage <= self.roster.stage => return Ok(()),
            Ok(Stage::Switching) => self.roster.nodes.len() == self.map.nodes.len(),
            Ok(Stage::Secure) => self.roster.authority.is_some(),
            _ => false,
        };
        if !is_ready || stage != self.roster.stage + 1 {
            return Err(StateError::Securing);
        }
        self.edit_roster(touched).stage = stage;
        Ok(())
    }

    /// Tokens name the authority, so they end with it.
    fn adopt_authority(&mut self, key: &str, touched: &mut Touched) -> Result {
        if self.roster.authority_key() == key {
            return Ok(());
        } else if self.roster.next_authority.as_ref().is_none_or(|next| next.key != key) {
            return Err(StateError::AuthorityChanged);
        }
        let roster = self.edit_roster(touched);
        (roster.authority, roster.is_exposed) = (roster.next_authority.take(), false);
        roster.invitations.retain(|invitation| !invitation.name.is_empty());
        Ok(())
    }

    fn add_user(&mut self, user: &User, touched: &mut Touched) -> Result {
        check_name("user", &user.name)?;
        check_rights("user", &user.name, user.rights.as_ref())?;
        match self.roster.user(&user.name) {
            Some(known) if known == user => return Ok(()),
            Some(_) => return Err(StateError::CatalogExists { what: "user", name: user.name.clone() }),
            None if self.roster.users.len() >= USERS_MAX => {
                return Err(StateError::CatalogFull { what: "users", max: USERS_MAX });
            }
            None => user.keys.iter().try_for_each(|key| self.check_new_key("user", &user.name, &key.key))?,
        }
        let users = &mut self.edit_roster(touched).users;
        users.insert(users.partition_point(|other| other.name < user.name), user.clone());
        Ok(())
    }

    fn index_of_user(&self, name: &str, created_unix_ms: u64) -> Option<usize> {
        self.roster.users.iter().position(|user| user.name == name && user.created_unix_ms == created_unix_ms)
    }

    fn add_user_key(&mut self, add: &AddUserKey, touched: &mut Touched) -> Result {
        let (key, name) = (add.key.as_ref().ok_or(CommandError::Field { field: "key" })?, add.user.clone());
        let Some(index) = self.index_of_user(&name, add.user_created_unix_ms) else {
            return Err(StateError::UserNotFound { name });
        };
        let keys = &self.roster.users[index].keys;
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
            self.end_invitations_of(index, touched);
        }
        let keys = &mut self.edit_roster(touched).users[index].keys;
        keys.retain(|_| !add.replaces);
        keys.push(key.clone());
        Ok(())
    }

    /// An operator who loses its keys could come back as a node. It may know any token, so all of them end.
    fn end_invitations_of(&mut self, user: usize, touched: &mut Touched) {
        if self.roster.users[user].rights.as_ref().is_some_and(|rights| rights.role() == Role::Operator) {
            self.edit_roster(touched).invitations.clear();
        }
    }

    fn remove_user(&mut self, user: &User, touched: &mut Touched) {
        let Some(index) = self.index_of_user(&user.name, user.created_unix_ms) else { return };
        self.end_invitations_of(index, touched);
        self.edit_roster(touched).users.remove(index);
        if self.catalog.keys.iter().any(|key| key.user == user.name) {
            self.change_catalog(touched).keys.retain(|key| key.user != user.name);
        }
    }

    fn invite(&mut self, invite: &Invite, touched: &mut Touched) -> Result {
        let new = invite.invitation.as_ref().ok_or(CommandError::Field { field: "invitation" })?;
        let invitations = &mut self.edit_roster(touched).invitations;
        invitations.retain(|other| other.id != new.id && other.expires_unix_ms > invite.unix_ms);
        if invitations.len() >= INVITATIONS_MAX {
            return Err(StateError::CatalogFull { what: "unused tokens", max: INVITATIONS_MAX });
        }
        invitations.push(new.clone());
        Ok(())
    }

    /// Registers the key of a node that was just added. It uses up its invitation, or founds a secure cluster.
    pub(super) fn admit(
        &mut self,
        id: NodeId,
        command: &AddNode,
        founds: bool,
        touched: &mut Touched,
    ) -> Result {
        match self.roster.stage() {
            Stage::Open if founds && command.authority.is_some() => {
                let roster = self.edit_roster(touched);
                roster.set_stage(Stage::Secure);
                (roster.authority, roster.trusts_network) =
                    (command.authority.clone(), command.trusts_network);
            }
            Stage::Open => return Ok(()),
            Stage::Enrolling | Stage::Switching => return Err(StateError::Securing),
            Stage::Secure => {
                let index = self.roster.invitations.iter().position(|one| one.id == command.invitation);
                let index = index.ok_or_else(|| StateError::NotInvited { name: command.name.clone() })?;
                self.edit_roster(touched).invitations.remove(index);
            }
        }
        self.enrol(id, &command.key, touched)
    }

    /// Ends the key of a removed node. That node still has the keys of the present and the next authority.
    pub(super) fn dismiss(&mut self, id: NodeId, touched: &mut Touched) {
        let Some(index) = self.roster.nodes.iter().position(|entry| entry.node == id.0) else { return };
        let roster = self.edit_roster(touched);
        roster.removed_keys.insert(0, roster.nodes.remove(index).key);
        roster.removed_keys.truncate(NODES_MAX);
        (roster.is_exposed, roster.next_authority) = (roster.authority.is_some(), None);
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
        Role::Stranger | Role::Node => "its role must be operator, viewer or tenant".to_owned(),
    };
    Err(StateError::CatalogInvalid { what, name: name.to_owned(), problem })
}

#[cfg(test)]
mod tests;
