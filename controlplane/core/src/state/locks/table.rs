//! The locks of all files, and the claims that wait for the locks of other hosts.
//!
//! Changed by the commands in `state::locks`. Knows no attachment and no run of xsan-pool.
//!
//! Invariants
//! - The locks of each file obey the rules of `ranges`.
//! - No two claims have the same volume and nodes. A claim may outlive its volume and its nodes.

use xsan_formats::ids::{MapVersion, NodeId, VolumeId};
use xsan_formats::limits::{CLAIMS_MAX, FILE_LOCKS_MAX, LOCKS_MAX};
use xsan_formats::map::{ClusterMap, Volume};
use xsan_formats::proto;

use super::ranges::{self, Holder, Lock};
use crate::state::Touched;
use crate::state::error::StateError;
use crate::state::image::Key;
use crate::state::invariants::{Checked, are_distinct, rules_of};
use crate::state::lists::Lists;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Locks {
    by_file: Lists<VolumeId, Lock>,
    claims: Vec<LockClaim>,
}

/// A lock that waits for the decision whether the hosts of conflicting locks are dead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockClaim {
    pub volume: VolumeId,
    /// The nodes of the conflicting locks, in ascending order.
    pub nodes: Vec<NodeId>,
    /// Every data process that may serve must know this map first.
    pub since: MapVersion,
    /// It also ends the locks of nodes that are away by plan.
    pub is_takeover: bool,
}

impl From<&LockClaim> for proto::LockClaim {
    fn from(claim: &LockClaim) -> Self {
        let nodes = claim.nodes.iter().map(|node| node.0).collect();
        Self { volume: claim.volume.0, nodes, since: claim.since.0, is_takeover: claim.is_takeover }
    }
}

impl From<proto::LockClaim> for LockClaim {
    fn from(claim: proto::LockClaim) -> Self {
        let nodes = claim.nodes.into_iter().map(NodeId).collect();
        Self {
            volume: VolumeId(claim.volume),
            nodes,
            since: MapVersion(claim.since),
            is_takeover: claim.is_takeover,
        }
    }
}

impl From<&Lock> for proto::FileLock {
    fn from(lock: &Lock) -> Self {
        let Lock { holder: Holder { node, owner }, start, end, is_exclusive } = *lock;
        Self { node: node.0, owner, start, end, is_exclusive }
    }
}

impl From<proto::FileLock> for Lock {
    fn from(lock: proto::FileLock) -> Self {
        let proto::FileLock { node, owner, start, end, is_exclusive } = lock;
        Self { holder: Holder { node: NodeId(node), owner }, start, end, is_exclusive }
    }
}

impl Locks {
    /// All locks of a file.
    pub fn of(&self, file: VolumeId) -> &[Lock] {
        self.by_file.get(file)
    }

    /// The nodes with locks of a file, in ascending order.
    pub fn nodes(&self, file: VolumeId) -> Vec<NodeId> {
        nodes_of(self.of(file))
    }

    /// Locks and holds that wait for the decision whether the hosts of conflicting ones are dead, oldest first.
    pub fn claims(&self) -> &[LockClaim] {
        &self.claims
    }

    pub(super) fn has_any_at(&self, node: NodeId) -> bool {
        self.by_file.iter().any(|(_, locks)| locks.iter().any(|lock| lock.holder.node == node))
    }

    /// The number of locks of all files.
    pub fn count(&self) -> usize {
        self.by_file.iter().map(|(_, locks)| locks.len()).sum()
    }

    /// Returns the locks that refuse `wanted`. Claims them if they are all of other nodes.
    pub(super) fn refusing(
        &mut self,
        file: VolumeId,
        wanted: &Lock,
        since: MapVersion,
        touched: &mut Touched,
    ) -> Vec<Lock> {
        let refusing =
            Vec::from_iter(self.of(file).iter().filter(|lock| lock.conflicts_with(wanted)).copied());
        let nodes = nodes_of(&refusing);
        if !nodes.is_empty() && !nodes.contains(&wanted.holder.node) {
            self.claim(file, nodes, since, touched);
        }
        refusing
    }

    /// Adds a lock that no other refuses.
    pub(super) fn lock(
        &mut self,
        file: &Volume,
        wanted: Lock,
        touched: &mut Touched,
    ) -> Result<(), StateError> {
        let changed = ranges::with(self.of(file.id), wanted);
        if changed.len() > self.of(file.id).len()
            && (changed.len() > FILE_LOCKS_MAX || self.count() >= LOCKS_MAX)
        {
            return Err(StateError::TooManyLocks { name: file.name.clone() });
        }
        touched.volumes.extend(self.by_file.set(file.id, changed));
        Ok(())
    }

    /// Returns the remaining locks of the holder. An unlock may split a lock, but it never fails.
    pub(super) fn unlock(&mut self, file: VolumeId, range: &Lock, touched: &mut Touched) -> Vec<Lock> {
        touched.volumes.extend(self.by_file.set(file, ranges::without(self.of(file), range)));
        self.of(file).iter().filter(|lock| lock.holder == range.holder).copied().collect()
    }

    /// Ends the locks that these nodes have of a file.
    pub(in crate::state) fn end_of(&mut self, file: VolumeId, nodes: &[NodeId], touched: &mut Touched) {
        touched.volumes.extend(self.by_file.retain(file, |lock| !nodes.contains(&lock.holder.node)));
    }

    /// Ends all locks of a node.
    pub(in crate::state) fn end_at(&mut self, node: NodeId, touched: &mut Touched) {
        touched.volumes.extend(self.by_file.retain_in_all(|lock| lock.holder.node != node));
    }

    /// Ends all locks of a file that is deleted or gets another content.
    pub(in crate::state) fn clear(&mut self, file: VolumeId) {
        self.by_file.remove(file);
    }

    /// Asks the leader whether the hosts of these nodes are dead. Their locks and holds of the volume then end.
    pub(in crate::state) fn claim(
        &mut self,
        volume: VolumeId,
        nodes: Vec<NodeId>,
        since: MapVersion,
        touched: &mut Touched,
    ) {
        if self.index_of(volume, &nodes).is_none() && self.claims.len() < CLAIMS_MAX {
            self.claims.push(LockClaim { volume, nodes, since, is_takeover: false });
            touched.volumes.insert(volume);
        }
    }

    /// Like `claim`, also for a node that is away by plan.
    pub(super) fn take_over(
        &mut self,
        volume: VolumeId,
        node: NodeId,
        since: MapVersion,
        touched: &mut Touched,
    ) {
        self.claim(volume, vec![node], since, touched);
        if let Some(index) = self.index_of(volume, &[node]) {
            self.claims[index].is_takeover = true;
            touched.volumes.insert(volume);
        }
    }

    /// Removes a claim. Returns `false` if it has ended already.
    pub(super) fn end_claim(&mut self, volume: VolumeId, nodes: &[NodeId], touched: &mut Touched) -> bool {
        let Some(index) = self.index_of(volume, nodes) else { return false };
        self.claims.remove(index);
        touched.volumes.insert(volume);
        true
    }

    /// Lets the claims of a volume wait for a newer map. Returns whether it has any.
    pub(in crate::state) fn delay_claims(&mut self, volume: VolumeId, since: MapVersion) -> bool {
        self.claims.iter_mut().filter(|claim| claim.volume == volume).for_each(|claim| claim.since = since);
        self.claims.iter().any(|claim| claim.volume == volume)
    }

    fn index_of(&self, volume: VolumeId, nodes: &[NodeId]) -> Option<usize> {
        self.claims.iter().position(|claim| claim.volume == volume && claim.nodes == nodes)
    }

    /// Takes the locks from the record of a volume.
    pub(in crate::state) fn load(&mut self, file: VolumeId, locks: Vec<proto::FileLock>) {
        self.by_file.set(file, locks.into_iter().map(Lock::from).collect());
    }

    /// Takes the claims from the head of the state.
    pub(in crate::state) fn load_claims(&mut self, claims: Vec<proto::LockClaim>) {
        self.claims = claims.into_iter().map(LockClaim::from).collect();
    }

    /// `has_server`: whether a run of xsan-pool is registered for a node.
    pub(in crate::state) fn check(&self, map: &ClusterMap, has_server: impl Fn(NodeId) -> bool) -> Checked {
        for (file, locks) in self.by_file.iter() {
            let rule = rules_of(Key::Volume(file));
            rule("only a volume of the map has locks", map.volumes.contains_key(&file))?;
            rule(
                "its locks end with their run of xsan-pool",
                locks.iter().all(|lock| has_server(lock.holder.node)),
            )?;
            rule("its locks obey the rules of POSIX", ranges::are_valid(locks))?;
        }
        let (rule, claims) = (rules_of(Key::Head), || self.claims.iter());
        rule(
            "claims of locks are distinct",
            are_distinct(claims().map(|claim| (claim.volume, &claim.nodes))),
        )?;
        rule("claims of locks wait for no future map", claims().all(|claim| claim.since <= map.version))
    }
}

pub(super) fn nodes_of(locks: &[Lock]) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = locks.iter().map(|lock| lock.holder.node).collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}
