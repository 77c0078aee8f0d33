//! The keepers of groups: the command that changes them, and the checks that count them.
//!
//! `first` places those of a new pool. All later changes come from the leader's `placement::keepers`.
//!
//! Invariants
//! - Each change of keepers starts an epoch.
//! - Keepers of different positions never fail together, whether present or incoming.
//! - In a group that exists, only an incoming keeper becomes a present one.
//! - A position becomes vacant only if its node was declared lost, or its device was wiped or given up.
//! - Only a lost node can leave a group with fewer keepers than it needs to decode.

mod first;

use std::collections::BTreeSet;

use xsan_formats::cold::{ErasureCode, Keeper};
use xsan_formats::ids::{GroupId, NodeId};
use xsan_formats::map::{Group, Pool, Store};
use xsan_formats::placement::Domain;
use xsan_formats::policy::Spread;

use super::command::{ChangeKeepers, KeeperChange, Reply};
use super::error::StateError;
use super::{ClusterState, Departure, Touched};

impl ClusterState {
    /// Applies the changes of a batch whose group is still at the expected epoch.
    pub(super) fn change_keepers(
        &mut self,
        command: &ChangeKeepers,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let (mut changed, mut refused) = (0, 0);
        for change in &command.changes {
            let KeeperChange { group: id, expected, keepers } = change.try_into()?;
            let Some(group) = self.map.groups.get(&id).filter(|group| group.epoch == expected) else {
                refused += 1;
                continue;
            };
            if let Some(problem) = self.problem_of(group, &keepers) {
                // A removal may have ended or been cancelled since the leader's plan.
                let error = StateError::GroupInvalid { group: id, problem };
                tracing::warn!(code = error.code().number(), "change of keepers refused: {error}");
                refused += 1;
                continue;
            }
            let group = &mut self.map.groups[&id];
            (group.keepers, group.epoch) = (keepers, expected.next());
            touched.groups.insert(id);
            changed += 1;
        }
        Ok(Reply::Groups { changed, refused })
    }

    /// Names the invariant that the group would break with these keepers.
    fn problem_of(&self, group: &Group, keepers: &[Keeper]) -> Option<&'static str> {
        let pool = &self.map.pools[&group.id.pool()];
        let Some(code) = pool.code else { return Some("its pool has no code") };
        if !keepers.is_sorted_by(|a, b| (a.position, a.is_incoming) < (b.position, b.is_incoming)) {
            return Some("its keepers are out of order, or two have one position");
        }
        if keepers.iter().any(|one| one.position >= code.width() || !self.map.nodes.contains_key(&one.node)) {
            return Some("a keeper is outside the code or the cluster");
        }
        let collide = |a: &Keeper, b: &Keeper| match a.position == b.position {
            true => a != b && (a.node, a.store) == (b.node, b.store),
            false => self.domain_in(pool, a.node) == self.domain_in(pool, b.node),
        };
        if keepers.iter().any(|a| keepers.iter().any(|b| collide(a, b))) {
            return Some("two keepers would fail together");
        }
        let present = || keepers.iter().filter(|keeper| !keeper.is_incoming);
        let is_known =
            |new: &Keeper| group.keepers.iter().any(|old| *new == Keeper { is_incoming: false, ..*old });
        if !present().all(is_known) {
            return Some("a new keeper was never incoming");
        }
        let is_dropped = |old: &Keeper| {
            present().all(|new| new.position != old.position)
                && self.nodes.departure(old.node) != Departure::Lost
        };
        group.present_keepers().any(is_dropped).then_some("a keeper leaves without a replacement")
    }

    /// The nodes that fail together with `node`, by the rule of a pool.
    pub fn domain_in(&self, pool: &Pool, node: NodeId) -> Domain<'_> {
        match pool.spread {
            Spread::Domains => Domain::of(node, &self.map.nodes[&node].failure_domain),
            Spread::Nodes => Domain::Node(node),
        }
    }

    /// The stores that the node has registered last.
    pub(super) fn stores_at(&self, node: NodeId) -> &[Store] {
        self.map.nodes.get(&node).and_then(|node| node.data.as_ref()).map_or(&[], |data| &data.stores)
    }

    /// Whether the keeper's node has its store, and that has not failed. The node may be down.
    pub fn has_working_store(&self, keeper: &Keeper) -> bool {
        self.stores_at(keeper.node).iter().any(|store| store.id == keeper.store && !store.failed)
    }

    /// The present keepers of a group that have a working store.
    pub fn working_keepers<'a>(&'a self, group: &'a Group) -> impl Iterator<Item = &'a Keeper> {
        group.present_keepers().filter(|keeper| self.has_working_store(keeper))
    }

    /// Whether the keepers on nodes that `serve` are enough to read the cold data of a group.
    pub fn can_decode(&self, group: &Group, serves: impl Fn(NodeId) -> bool) -> bool {
        let needed = self.map.pools[&group.id.pool()].code.map_or(0, |code| code.data);
        self.working_keepers(group).filter(|keeper| serves(keeper.node)).count() >= usize::from(needed)
    }

    /// Groups with a keeper on `node`, and too few others on nodes that `serve` to read their cold data.
    pub fn undecodable_without(&self, node: NodeId, serves: impl Fn(NodeId) -> bool) -> Vec<GroupId> {
        let needs_node = |group: &&Group| {
            group.present_keepers().any(|keeper| keeper.node == node)
                && !self.can_decode(group, |other| other != node && serves(other))
        };
        self.map.groups.values().filter(needs_node).map(|group| group.id).collect()
    }

    /// The pool's code and the number of failure domains with a store for it, if these are too few.
    fn lacks_domains(&self, pool: &Pool, left_out: &BTreeSet<NodeId>) -> Option<(ErasureCode, usize)> {
        // Plain copies need the same domains as the replicas, which have their own checks.
        let code = pool.code.filter(|code| code.data > 1)?;
        let candidates = self.candidates_of(pool, left_out);
        let domains = BTreeSet::from_iter(candidates.iter().map(|one| self.domain_in(pool, one.node))).len();
        (domains < usize::from(code.width())).then_some((code, domains))
    }

    /// Checks that each keeper of a group can have a failure domain of its own. `object` wants the pool.
    pub(super) fn check_keepers_fit(&self, object: &str, pool: &Pool) -> Result<(), StateError> {
        let (object, plain) = (object.to_owned(), Pool { encrypted: false, ..pool.clone() });
        match [&plain, pool].map(|pool| self.lacks_domains(pool, &BTreeSet::new())) {
            [Some((code, domains)), _] => Err(StateError::CodeTooWide { object, code, domains }),
            [_, Some((code, domains))] => Err(StateError::CodeLacksEncryption { object, code, domains }),
            [None, None] => Ok(()),
        }
    }

    /// Checks that the other nodes have enough failure domains for the keepers of all pools.
    pub fn check_keepers_without(&self, node: NodeId) -> Result<(), StateError> {
        match self.map.pools.values().find_map(|pool| self.lacks_domains(pool, &[node].into())) {
            Some((code, domains)) => {
                Err(StateError::KeeperNeeded { name: self.node_name(node), code, domains })
            }
            None => Ok(()),
        }
    }

    /// Removes the keepers whose devices were wiped, or have failed and are being removed.
    /// `earlier`: the node's stores before the command.
    ///
    /// A store that is merely missing stays a keeper: its device or its key may return.
    /// So does one that its group cannot do without: a device that seems wiped may only have another path.
    pub(super) fn drop_lost_keepers(&mut self, node: NodeId, earlier: &[Store], touched: &mut Touched) {
        let present = self.stores_at(node);
        let lack = |stores: &[Store], store: &Store| stores.iter().all(|other| other.id != store.id);
        let is_wiped = |old: &&Store| {
            lack(present, old)
                && present.iter().any(|new| new.device == old.device && !new.failed && lack(earlier, new))
        };
        let given_up = present.iter().filter(|store| store.failed && store.leaving);
        for store in Vec::from_iter(earlier.iter().filter(is_wiped).chain(given_up).map(|store| store.id)) {
            let is_lost = |keeper: &Keeper| (keeper.node, keeper.store) == (node, store);
            let can_spare =
                |group: &&Group| group.keepers.iter().any(is_lost) && self.can_decode(group, |_| true);
            for id in Vec::from_iter(self.map.groups.values().filter(can_spare).map(|group| group.id)) {
                let group = &mut self.map.groups[&id];
                group.keepers.retain(|keeper| !is_lost(keeper));
                group.epoch = group.epoch.next();
                touched.groups.insert(id);
            }
        }
    }
}

#[cfg(test)]
mod tests;
