//! The command that changes the roster: the keys of nodes and users, and the steps that make a cluster secure.
//!
//! Invariant: the access keys of a user end with the user, and the NVMe hosts of a tenant with its last user.

mod identities;
mod peers;

use std::collections::BTreeSet;

use xsan_formats::feature::FeatureLevel;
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
        let tenants = Vec::from_iter(self.roster().tenant_prefixes().map(str::to_owned));
        self.identities.change(change, &self.map, &mut Edit::new(self.next_version(), touched))?;
        if self.roster().users.len() != user_count && self.feature_level() >= FeatureLevel::SAFE_DEFAULTS {
            self.keep_former_prefixes(tenants, touched);
        }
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

    /// Remembers the earlier tenants whose buckets no present tenant has.
    fn keep_former_prefixes(&mut self, earlier: Vec<String>, touched: &mut Touched) {
        let roster = self.roster();
        let mut former = BTreeSet::from_iter(earlier.into_iter().chain(roster.former_prefixes.clone()));
        former.retain(|prefix| {
            !roster.tenant_prefixes().any(|present| prefix.starts_with(present))
                && self.catalog.buckets.iter().any(|bucket| bucket.name.starts_with(prefix))
        });
        let edit = &mut Edit::new(self.next_version(), touched);
        self.identities.set_former_prefixes(former.into_iter().collect(), edit);
    }
}

#[cfg(test)]
mod tests;
