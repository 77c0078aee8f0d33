//! Homes: a lineage whose policy has the locality `home` or `auto` is in a small pool that its writers' node leads.
//!
//! A volume begins in the common pool of its policy. It changes its pool in one of three ways:
//! - Its first open puts it into the pool of that node. It has no data yet, so nothing moves.
//! - `MoveHome` begins a move. The leader proposes it when the writers have stayed elsewhere (`crate::leader::homes`).
//! - An operator changes the placement that its policy asks for.
//!
//! Every node where a volume of the lineage is attached counts as a writer. Snapshots do not count.
//! With `auto`, a lineage gets a home only while it has one volume, whose writer is a program on that node.
//! Clients from elsewhere may change their node at any time, and clones usually run on many.
//!
//! Why the first open needs no move
//! 1. A request needs the token of an attachment, and the volume never had one. So no pool has data of it.
//! 2. The first token and the new pool come with the same map.
//! 3. A gateway admits a request only under a map with its token. So no request goes to the old pool.
//! 4. A primary with an older map knows no such token, and lets the gateway try again.
//! 5. The lineage has no snapshot, move or truncation. So the leader awaits no search of the old pool.
//!
//! Invariants
//! - A missing home refuses no command: the lineage then uses the common pool.
//! - The volumes of object stores and file systems have no home, because all nodes write to them.

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{Lineage, NodeId, PoolId, StoreId, VolumeId};
use xsan_formats::limits::{GROUPS_PER_HOME, GROUPS_PER_POOL, HOME_POOLS_MAX, STORE_HOME_GROUPS_MAX};
use xsan_formats::map::{Access, Pool, Volume};
use xsan_formats::objects::is_internal;
use xsan_formats::placement::{Candidate, HeldGroups, Placement, place_at_home, place_in_sets};
use xsan_formats::policy::{Locality, Policy};

use super::cold::replicas_min;
use super::command::{MoveHome, Reply};
use super::error::StateError;
use super::policy::{places_alike, pool_of};
use super::volume::roles_per_store;
use super::{ClusterState, Departure, Touched};

/// Ids of pools are never used again, and homes come and go with their guests.
/// The ids from here on are left for common pools, without which no volume can be created.
pub(super) const HOME_POOL_END: PoolId = PoolId(60_000);
/// With fewer groups of a pool, some stores of its home would be idle.
const HOME_GROUPS_PER_STORE: usize = 8;

/// Returns a pool with the rules of `pool` and another home, without an id.
pub(super) fn at_home(pool: &Pool, home: Option<NodeId>) -> Pool {
    let group_count = match (pool.home, home) {
        // Only tests have smaller pools.
        _ if pool.group_count < GROUPS_PER_HOME => pool.group_count,
        (_, Some(_)) => GROUPS_PER_HOME,
        (Some(_), None) => GROUPS_PER_POOL,
        (None, None) => pool.group_count,
    };
    Pool { id: PoolId::default(), group_count, home, ..pool.clone() }
}

impl ClusterState {
    /// The locality of the policy that a volume follows.
    fn locality(&self, volume: &Volume) -> Locality {
        let follows = self.volumes.get(volume.id).follows_policy && !is_internal(&volume.name);
        let policy = self.policies.recorded(&volume.policy).filter(|_| follows);
        policy.map_or(Locality::Any, |policy| policy.locality)
    }

    /// Whether a volume follows a policy that gives homes.
    pub fn wants_home(&self, volume: &Volume) -> bool {
        self.locality(volume) != Locality::Any
    }

    /// Whether a volume with this locality may get a new home at `node`.
    fn may_settle(&self, volume: &Volume, locality: Locality, node: NodeId) -> bool {
        self.may_settle_alone(volume, locality, node)
            && (locality == Locality::Home || self.volumes_of(volume.lineage).nth(1).is_none())
    }

    /// The same for a volume without its family.
    fn may_settle_alone(&self, volume: &Volume, locality: Locality, node: NodeId) -> bool {
        match locality {
            Locality::Any => false,
            Locality::Home => true,
            Locality::Auto => {
                self.volumes.get(volume.id).local_node == Some(node) && volume.access != Access::Shared
            }
        }
    }

    /// Returns the pool for a volume that leaves its family, under a new policy or with its present rules.
    pub(super) fn pool_of_its_own(&self, volume: &Volume, policy: Option<&Policy>) -> Pool {
        let present = at_home(&self.map.pools[&volume.pool], None);
        let rules = policy.map_or_else(
            || present.clone(),
            |policy| {
                let kept = present.replica_count.max(replicas_min(policy.erasure));
                let count = Some(policy.replica_count).filter(|count| *count != 0).unwrap_or(kept);
                Pool { group_count: present.group_count.min(GROUPS_PER_POOL), ..pool_of(policy, count) }
            },
        );
        let locality = policy.map_or_else(|| self.locality(volume), |policy| policy.locality);
        let home = match volume.attached_nodes[..] {
            [node] if self.may_settle_alone(volume, locality, node) => Some(node),
            _ => None,
        };
        self.with_first_group_count(self.possible_pool(at_home(&rules, home)), volume.size_bytes)
    }

    /// Notes whether the client that opens a volume at `node` runs there.
    pub(super) fn note_opener(&mut self, id: VolumeId, node: NodeId, is_local: bool, touched: &mut Touched) {
        let before = self.volumes.get(id).local_node;
        let local_node = if is_local { Some(node) } else { before.filter(|before| *before != node) };
        if local_node != before && self.feature_level() >= FeatureLevel::AUTO_HOMES {
            self.volumes.edit(id).local_node = local_node;
            touched.volumes.insert(id);
        }
    }

    /// Whether different volumes of a lineage are open on different nodes, as the clones of a template are.
    pub fn has_scattered_clones(&self, lineage: Lineage) -> bool {
        let mut open = self.volumes_of(lineage).filter(|volume| !volume.attached_nodes.is_empty());
        open.next().is_some_and(|first| open.any(|other| other.attached_nodes != first.attached_nodes))
    }

    fn writers(&self, lineage: Lineage) -> Vec<NodeId> {
        let nodes = self.volumes_of(lineage).flat_map(|volume| volume.attached_nodes.iter().copied());
        BTreeSet::from_iter(nodes).into_iter().collect()
    }

    /// Returns the pool that suits the present writers of a lineage, if it should and can move there.
    ///
    /// The home of that pool may be impossible: see `possible_pool`.
    pub fn writers_pool(&self, lineage: Lineage) -> Option<Pool> {
        let pool = &self.map.pools[&self.volumes_of(lineage).next()?.pool];
        if !self.volumes_of(lineage).all(|volume| self.wants_home(volume)) || !self.may_move(lineage) {
            return None;
        }
        let is_home = |node: &NodeId| {
            let may_settle = |volume| self.may_settle(volume, self.locality(volume), *node);
            self.has_store_for(pool, *node)
                && (pool.home == Some(*node) || self.volumes_of(lineage).all(may_settle))
        };
        let home = match self.writers(lineage)[..] {
            [] => return None,
            [node] => Some(node).filter(is_home),
            _ => None,
        };
        (home != pool.home).then(|| at_home(pool, home))
    }

    /// Whether a move of the lineage can begin now.
    pub fn may_move(&self, lineage: Lineage) -> bool {
        !self.is_in_move(lineage)
            && self
                .volumes_of(lineage)
                .all(|volume| volume.lost_groups.is_empty() && volume.erasing_since.is_none())
            && !self.refuses_lost_blocks(lineage)
    }

    pub(super) fn is_in_move(&self, lineage: Lineage) -> bool {
        self.map.moves.contains_key(&lineage) || self.map.moves.to(lineage).is_some()
    }

    /// Whether a node stays in the cluster, and has a working store on the devices that a pool asks for.
    fn has_store_for(&self, pool: &Pool, node: NodeId) -> bool {
        let host = self.map.nodes.get(&node).filter(|node| pool.may_use_domain(&node.failure_domain));
        let data = host.and_then(|node| node.data.as_ref());
        let mut stores = data.into_iter().flat_map(|data| &data.stores);
        self.nodes.departure(node) == Departure::Stays
            && stores.any(|store| pool.may_use(store) && pool.media.includes(&store.media))
    }

    /// Returns `wanted`, or the common pool with its rules if its home cannot have such a pool.
    pub fn possible_pool(&self, wanted: Pool) -> Pool {
        let Some(home) = wanted.home else { return wanted };
        let exists = self.map.pools.values().any(|pool| places_alike(pool, &wanted));
        if self.has_store_for(&wanted, home) && (exists || self.place_home(&wanted).is_some()) {
            wanted
        } else {
            at_home(&wanted, None)
        }
    }

    /// Returns a new pool with enough groups for all stores of its home, as far as the limits allow.
    pub(super) fn with_groups_of_home(&self, wanted: &Pool) -> Pool {
        let is_meant =
            self.feature_level() >= FeatureLevel::DIVIDED_DEVICES && wanted.group_count == GROUPS_PER_HOME;
        let Some(home) = wanted.home.filter(|_| is_meant) else { return wanted.clone() };
        let stores = self
            .stores_at(home)
            .iter()
            .filter(|store| wanted.may_use(store) && wanted.media.includes(&store.media));
        let count = (stores.count() * HOME_GROUPS_PER_STORE).next_power_of_two().min(GROUPS_PER_POOL.into());
        let larger = Pool { group_count: count as u16, ..wanted.clone() };
        let others = self.groups().filter(|(pool, _)| pool.home.is_some()).count();
        let fits = || {
            others + count <= HOME_POOLS_MAX * usize::from(GROUPS_PER_HOME) / 2
                && self.place_home(&larger).is_some()
        };
        if larger.group_count > wanted.group_count && fits() { larger } else { wanted.clone() }
    }

    /// The stores that a new pool may use. For a pool with a home, they must stay within `STORE_HOME_GROUPS_MAX`.
    pub(super) fn candidates_for_new(&self, pool: &Pool) -> Vec<Candidate> {
        let mut all = self.candidates_of(pool, &BTreeSet::new());
        if pool.home.is_none() {
            return all;
        }
        let mut held: BTreeMap<(NodeId, StoreId), usize> = BTreeMap::new();
        for (_, group) in self.groups().filter(|(of, _)| of.home.is_some()) {
            let members = group.members.iter().map(|member| (member.node, member.store));
            for store in members.chain(group.keepers.iter().map(|keeper| (keeper.node, keeper.store))) {
                *held.entry(store).or_default() += 1;
            }
        }
        let added = usize::from(pool.group_count) * roles_per_store(pool);
        for Candidate { node, stores, .. } in &mut all {
            let held = |store: StoreId| held.get(&(*node, store)).copied().unwrap_or(0);
            stores.retain(|(store, _)| held(*store) + added <= STORE_HOME_GROUPS_MAX);
        }
        all
    }

    /// Places the groups of a new pool with a home. Returns `None` if a limit or the failure domains forbid it.
    pub(super) fn place_home(&self, pool: &Pool) -> Option<Vec<Placement>> {
        let count = self.map.pools.values().filter(|pool| pool.home.is_some()).count();
        if count >= HOME_POOLS_MAX || self.next.pool >= HOME_POOL_END {
            return None;
        }
        let pool = &Pool { id: self.next.pool, ..pool.clone() };
        let acting = self.groups().flat_map(|(_, group)| group.acting());
        let acting: BTreeSet<NodeId> = acting.map(|member| member.node).collect();
        let all = self.candidates_for_new(pool);
        self.first_keepers(pool, &all)?;
        let suited = self.on_media(&all, pool.media);
        let home = suited.iter().find(|candidate| Some(candidate.node) == pool.home)?;
        // A node that acts in no group may be down. The first writes would wait until its groups give it up.
        let active = |candidates: &[Candidate]| -> Vec<Candidate> {
            candidates.iter().filter(|candidate| acting.contains(&candidate.node)).cloned().collect()
        };
        [&active(&suited), &active(&all), &suited, &all].into_iter().find_map(|others| {
            if self.feature_level() >= FeatureLevel::HOME_SETS {
                place_in_sets(pool, home, others, self.groups_of_other_homes())
            } else {
                place_at_home(pool, home, others)
            }
        })
    }

    fn groups_of_other_homes(&self) -> HeldGroups {
        let mut held = HeldGroups::new();
        for (pool, group) in self.groups().filter(|(pool, _)| pool.home.is_some()) {
            for member in group.members.iter().filter(|member| Some(member.node) != pool.home) {
                *held.entry((member.node, member.store)).or_default() += 1;
            }
        }
        held
    }

    /// Returns the pool with the rules of `rules` in which a volume belongs under a policy.
    pub(super) fn pool_under(&self, volume: &Volume, policy: &Policy, rules: &Pool) -> Pool {
        if policy.locality == Locality::Any || is_internal(&volume.name) {
            return at_home(rules, None);
        }
        let one = self.map.move_of(volume);
        let ends = [self.destination(volume), volume.pool].into_iter().chain(one.map(|one| one.pool));
        let ends = ends.map(|pool| &self.map.pools[&pool]);
        let fitting = ends.filter(|end| places_alike(end, &at_home(rules, end.home)));
        // Only the leader moves a home while the placement stays. A move can only go on or turn back.
        let is_kept = self.locality(volume) == Locality::Home || policy.locality == Locality::Auto;
        match fitting.min_by_key(|end| !is_kept && end.home.is_none()) {
            Some(end) if is_kept || one.is_some() || end.home.is_some() => at_home(rules, end.home),
            _ => {
                let home = match self.writers(volume.lineage)[..] {
                    [] => rules.home,
                    [node] if rules.home == Some(node) || self.may_settle(volume, policy.locality, node) => {
                        Some(node)
                    }
                    _ => None,
                };
                self.possible_pool(at_home(rules, home))
            }
        }
    }

    /// Called before each new attachment. The first one of an empty volume makes `node` its home.
    pub(super) fn maybe_choose_home(&mut self, id: VolumeId, node: NodeId, touched: &mut Touched) {
        if !self.volumes.get(id).is_unopened {
            return;
        }
        self.volumes.edit(id).is_unopened = false;
        let volume = &self.map.volumes[&id];
        let Volume { lineage, created_unix_ms, .. } = *volume;
        let has_layers = self.map.layers.of_lineage(lineage).next().is_some();
        let is_plain = !has_layers && !self.is_in_move(lineage) && volume.erasing_since.is_none();
        if !is_plain
            || !self.may_settle(volume, self.locality(volume), node)
            || volume.access == Access::Shared
        {
            return;
        }
        let wanted = self.possible_pool(at_home(&self.map.pools[&volume.pool], Some(node)));
        let mut created = Touched::default();
        let Ok(pool) = self.pool_for(&volume.name.clone(), &wanted, &mut created) else { return };
        self.histories.count_scrubs_from(&created, created_unix_ms);
        touched.add(created);
        self.map.volumes[&id].pool = pool;
    }

    /// Begins to move a lineage to the pool of its writers. Does nothing if they have changed meanwhile.
    pub(super) fn move_home(
        &mut self,
        command: &MoveHome,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let lineage = Lineage(command.lineage);
        let wanted = self.writers_pool(lineage).map(|pool| self.possible_pool(pool));
        let wanted = wanted.filter(|pool| pool.home.map_or(0, |node| node.0) == command.home);
        let volume = self.volumes_of(lineage).next().cloned();
        if let Some((volume, wanted)) = volume.zip(wanted)
            && self.map.pools[&volume.pool].home != wanted.home
        {
            self.move_to(&volume, &wanted, true, touched)?;
        }
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests;
