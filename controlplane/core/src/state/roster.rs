//! The command that changes the roster: the keys of nodes and users, and the steps that make a cluster secure.
//!
//! Invariant: the access keys of a user end with the user, and the NVMe hosts of a tenant with its last user.

mod identities;
mod peers;

use xsan_formats::proto::change_roster::Change;
use xsan_formats::proto::{ChangeRoster, Roster, Site};

use super::command::{CommandError, Reply};
use super::error::StateError;
use super::{ClusterState, Touched};
pub(super) use identities::{Edit, Identities};

impl ClusterState {
    /// The identities of the cluster. An open cluster has none.
    pub fn roster(&self) -> &Roster {
        self.identities.roster()
    }

    pub fn peer(&self, name: &str) -> Result<&Site, StateError> {
        self.roster().peer(name).ok_or_else(|| StateError::PeerNotFound { name: name.to_owned() })
    }

    pub(super) fn change_roster(
        &mut self,
        command: &ChangeRoster,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let change = command.change.as_ref().ok_or(CommandError::Field { field: "change" })?;
        let user_count = self.roster().users.len();
        if let Change::RemovePeer(name) = change
            && let Some(mirror) = self.mirrors.iter().find(|mirror| mirror.peer == *name)
        {
            let problem = format!("it needs peer {name}; delete the mirror first");
            return Err(StateError::MirrorRefused { name: mirror.name.clone(), problem });
        }
        let hosts = if let Change::RemoveUser(user) = change {
            self.hosts_ending_with(&user.name)
        } else {
            Vec::new()
        };
        self.identities.change(change, &self.map, &mut Edit::new(self.next_version(), touched))?;
        if self.roster().users.len() < user_count {
            hosts.iter().try_for_each(|host| self.expel_nvme_host(host, touched))?;
        }
        if let Change::RemoveUser(user) = change
            && self.roster().users.len() < user_count
            && self.catalog.keys.iter().any(|key| key.user == user.name)
        {
            self.change_catalog(touched).keys.retain(|key| key.user != user.name);
        }
        if self.catalog.has_peers == self.roster().peers.is_empty() {
            self.change_catalog(touched).has_peers = !self.roster().peers.is_empty();
        }
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests;
