//! Commands that lock byte ranges of files in libvirt pools, for programs on all hosts.
//!
//! QEMU locks the images that it uses. So no guest can be started twice on one file.
//!
//! A lock ends when its holder unlocks it or closes the file, and with the run of xsan-pool that serves the file.
//! The locks of a dead host end only when another client needs them
//! 1. A lock that is refused only by locks of other nodes adds a claim.
//! 2. The leader ends the claim at once if the host of one of these nodes is heard (see `crate::leader::locks`).
//! 3. Otherwise it waits until none of them may serve, and ends their attachments of the volume.
//! 4. Once every process that may serve knows this map, `EndLockClaim` ends the locks, and the holds of guests.
//!
//! When such a host comes back, xsan-pool opens the volume again and finds that the locks are gone.
//!
//! Invariants
//! - Locks of a node end against its will only while it has the volume not attached.

mod ranges;

use xsan_protocol::ids::{MapVersion, NodeId, VolumeId};
use xsan_protocol::limits::{CLAIMS_MAX, FILE_LOCKS_MAX, LOCKS_MAX};
use xsan_protocol::proto;
use xsan_protocol::proto::LockAction;

use super::command::Reply;
use super::error::StateError;
use super::{ClusterState, Touched};
pub use ranges::{Holder, Lock};

/// A lock that waits for the decision whether the hosts of conflicting locks are dead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockClaim {
    pub volume: VolumeId,
    /// The nodes of the conflicting locks, in ascending order.
    pub nodes: Vec<NodeId>,
    /// Every data process that may serve must know this map first.
    pub since: MapVersion,
}

impl From<&LockClaim> for proto::LockClaim {
    fn from(claim: &LockClaim) -> Self {
        let nodes = claim.nodes.iter().map(|node| node.0).collect();
        Self { volume: claim.volume.0, nodes, since: claim.since.0 }
    }
}

impl From<proto::LockClaim> for LockClaim {
    fn from(claim: proto::LockClaim) -> Self {
        let nodes = claim.nodes.into_iter().map(NodeId).collect();
        Self { volume: VolumeId(claim.volume), nodes, since: MapVersion(claim.since) }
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

impl ClusterState {
    /// All locks of a file.
    pub fn locks(&self, volume: VolumeId) -> &[Lock] {
        self.locks.get(&volume).map_or(&[], Vec::as_slice)
    }

    /// The nodes with locks of a file, in ascending order.
    pub fn locking_nodes(&self, volume: VolumeId) -> Vec<NodeId> {
        nodes_of(self.locks(volume))
    }

    /// Locks that wait for the decision whether the hosts of conflicting locks are dead, oldest first.
    pub fn lock_claims(&self) -> &[LockClaim] {
        &self.lock_claims
    }

    /// The run of xsan-pool on the host of a node. 0: none.
    pub fn pool_server(&self, node: NodeId) -> u64 {
        self.nodes.get(&node).map_or(0, |private| private.pool_server)
    }

    /// Replies with the locks that refuse the request. It was carried out if there are none.
    /// After an unlock, replies with the other locks of the same holder.
    pub(super) fn lock_file(
        &mut self,
        node: NodeId,
        request: &proto::LockFileRequest,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = VolumeId(request.volume);
        let volume = self.map.volumes.get(&id).ok_or(StateError::VolumeIdNotFound { id })?;
        let known = self.map.nodes.get(&node).ok_or(StateError::NodeNotFound { node })?;
        if request.server == 0 || self.pool_server(node) != request.server {
            return Err(StateError::PoolServerReplaced { name: known.name.clone() });
        }
        let action = LockAction::try_from(request.action).ok().filter(|_| request.start <= request.end);
        let action = action.ok_or_else(|| StateError::LockInvalid { name: volume.name.clone() })?;
        let is_exclusive = matches!(action, LockAction::Exclusive | LockAction::TestExclusive);
        let holder = Holder { node, owner: request.owner };
        let wanted = Lock { holder, start: request.start, end: request.end, is_exclusive };
        let present = self.locks(id);
        let changed = match action {
            LockAction::List => return Ok(Reply::Locks(present.to_vec())),
            LockAction::Unlock => {
                let changed = ranges::without(present, &wanted);
                let own = changed.iter().filter(|lock| lock.holder == holder).copied().collect();
                self.set_locks(id, changed, touched);
                return Ok(Reply::Locks(own));
            }
            _ => {
                let refusing = present.iter().filter(|lock| lock.conflicts_with(&wanted));
                let refusing: Vec<Lock> = refusing.copied().collect();
                if !refusing.is_empty() {
                    self.claim_locks(id, node, &refusing, touched);
                    return Ok(Reply::Locks(refusing));
                }
                if matches!(action, LockAction::TestShared | LockAction::TestExclusive) {
                    return Ok(Reply::Locks(Vec::new()));
                }
                ranges::with(present, wanted)
            }
        };
        // An unlock may split a lock, but it never fails.
        let has_grown = changed.len() > present.len();
        if has_grown && (changed.len() > FILE_LOCKS_MAX || self.lock_count() >= LOCKS_MAX) {
            return Err(StateError::TooManyLocks { name: volume.name.clone() });
        }
        self.set_locks(id, changed, touched);
        Ok(Reply::Locks(Vec::new()))
    }

    fn lock_count(&self) -> usize {
        self.locks.values().map(Vec::len).sum()
    }

    fn set_locks(&mut self, id: VolumeId, locks: Vec<Lock>, touched: &mut Touched) {
        if self.locks(id) == locks {
            return;
        }
        if locks.is_empty() {
            self.locks.remove(&id);
        } else {
            self.locks.insert(id, locks);
        }
        touched.volumes.insert(id);
    }

    /// Asks the leader whether the hosts of the refusing locks are dead. The host of `node` itself is not.
    fn claim_locks(&mut self, volume: VolumeId, node: NodeId, refusing: &[Lock], touched: &mut Touched) {
        let nodes = nodes_of(refusing);
        if !nodes.contains(&node) {
            self.claim_from(volume, nodes, touched);
        }
    }

    /// Asks the leader whether the hosts of these nodes are dead. Their locks and holds of the volume then end.
    pub(super) fn claim_from(&mut self, volume: VolumeId, nodes: Vec<NodeId>, touched: &mut Touched) {
        let is_known = self.lock_claims.iter().any(|claim| (claim.volume, &claim.nodes) == (volume, &nodes));
        if is_known || self.lock_claims.len() >= CLAIMS_MAX {
            return;
        }
        self.lock_claims.push(LockClaim { volume, nodes, since: self.next_version() });
        touched.volumes.insert(volume);
    }

    /// Ends a claim. Does nothing if it has ended already.
    pub(super) fn end_lock_claim(
        &mut self,
        id: VolumeId,
        nodes: &[NodeId],
        granted: bool,
        touched: &mut Touched,
    ) -> Reply {
        let is_meant = |claim: &LockClaim| claim.volume == id && claim.nodes == nodes;
        let Some(index) = self.lock_claims.iter().position(is_meant) else { return Reply::Done };
        self.lock_claims.remove(index);
        touched.volumes.insert(id);
        // A node that is back and has attached the volume again keeps its locks.
        let is_attached = |node: &NodeId| {
            self.map.volumes.get(&id).is_some_and(|volume| volume.attached_nodes.contains(node))
        };
        if granted && !nodes.iter().any(is_attached) {
            let others = self.locks(id).iter().filter(|lock| !nodes.contains(&lock.holder.node));
            self.set_locks(id, others.copied().collect(), touched);
            self.lose_holds(id, |hold| nodes.contains(&NodeId(hold.node)), touched);
        }
        Reply::Done
    }

    /// Registers a run of xsan-pool in place of `replaces`, whose locks end.
    pub(super) fn set_pool_server(
        &mut self,
        node: NodeId,
        server: u64,
        replaces: u64,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let known = self.map.nodes.get(&node).ok_or(StateError::NodeNotFound { node })?;
        let present = self.pool_server(node);
        if present == server {
            return Ok(Reply::Done);
        }
        if present != replaces {
            return Err(StateError::PoolServerReplaced { name: known.name.clone() });
        }
        self.nodes.get_mut(&node).expect("every node of the map has a private part").pool_server = server;
        touched.nodes.insert(node);
        self.end_locks(node, touched);
        Ok(Reply::Done)
    }

    /// Ends all locks of a node.
    pub(super) fn end_locks(&mut self, node: NodeId, touched: &mut Touched) {
        let has_locks =
            |(_, locks): &(&VolumeId, &Vec<Lock>)| locks.iter().any(|lock| lock.holder.node == node);
        let volumes: Vec<VolumeId> = self.locks.iter().filter(has_locks).map(|(id, _)| *id).collect();
        for id in volumes {
            let others = self.locks(id).iter().filter(|lock| lock.holder.node != node);
            self.set_locks(id, others.copied().collect(), touched);
        }
    }
}

fn nodes_of(locks: &[Lock]) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = locks.iter().map(|lock| lock.holder.node).collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}

#[cfg(test)]
mod tests;
