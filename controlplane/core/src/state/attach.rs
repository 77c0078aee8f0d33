//! Commands that attach volumes to data processes, and decide which clients may use them.
//!
//! Each attachment gets a fencing token of its own. Every request of its clients carries it.
//! Primaries refuse requests with tokens that the map does not list. So an attachment ends for good:
//! late requests never land, even if the gateway was paused or cut off.
//!
//! A volume that others have used is opened in steps
//! 1. `Open` adds a claim.
//! 2. The leader fences attachments whose data processes surely have no lease (`leader::claims`).
//! 3. Once every process that may serve knows this map, `EndOpen` attaches the volume.
//!
//! Invariants
//! - All nodes where an exclusive volume is attached belong to the same owner.
//! - A token is never used again.

mod claims;

use std::collections::BTreeSet;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{FencingToken, Incarnation, MapVersion, NodeId, VolumeHandle, VolumeId};
use xsan_formats::limits::NAME_BYTES_MAX;
use xsan_formats::map::{Access, Volume};
use xsan_formats::mirrors::MIRROR_OWNER;
use xsan_formats::proto::VolumeClient;

use super::command::{Attach, CommandError, Detach, EndOpen, Fence, Open, Reply, SetAccess, TakeOver};
use super::error::StateError;
use super::uses::{Intent, Use};
use super::{ClusterState, Touched};
pub use claims::Claim;
pub(super) use claims::Claims;

/// Whether the volume belongs to another owner than `owner`.
pub fn is_owned_by_other(volume: &Volume, owner: &str) -> bool {
    volume.access == Access::Exclusive && !volume.owner.is_empty() && volume.owner != owner
}

impl ClusterState {
    /// Opens of volumes that have to wait, oldest first.
    pub fn claims(&self) -> &[Claim] {
        self.claims.all()
    }

    /// Whether the leader waits until data processes know a map as new as `version`.
    pub fn awaits(&self, version: MapVersion) -> bool {
        self.has_work_awaiting(version) || self.has_removed_members()
    }

    /// Whether a group waits until its former members know that they were removed. It visits all groups.
    pub fn has_removed_members(&self) -> bool {
        self.map.groups.values().any(|group| group.removed().next().is_some())
    }

    /// Whether a snapshot, an open, a lock, a move or a path waits for a map as new as `version`.
    pub fn has_work_awaiting(&self, version: MapVersion) -> bool {
        self.freezes.all().iter().any(|freeze| version >= freeze.since)
            || self.claims().iter().any(|claim| version >= claim.since)
            || self.locks.claims().iter().any(|claim| version >= claim.since)
            || self.map.moves.values().any(|one| version >= one.since && !one.stage.is_split())
            || self.nvme_awaited().is_some_and(|awaited| version >= awaited)
    }

    /// Marks the volumes that have a claim. Their gateways then flush all groups.
    pub(super) fn publish_claims(&mut self, before: &Self, touched: &mut Touched) {
        if self.feature_level() < FeatureLevel::DIRTY_FLUSHES {
            return;
        }
        let claimed = BTreeSet::from_iter(self.claims().iter().map(|claim| claim.volume));
        for id in before.claims().iter().map(|claim| claim.volume).chain(claimed.iter().copied()) {
            if self.map.volumes.get(&id).is_some_and(|volume| volume.is_claimed != claimed.contains(&id)) {
                self.map.volumes[&id].is_claimed = claimed.contains(&id);
                touched.volumes.insert(id);
            }
        }
    }

    /// Sets `Volume::writers_since` where a command has changed who may write, or to which pool.
    pub(super) fn publish_writers(&mut self, before: &Self, touched: &mut Touched) {
        if self.feature_level() < FeatureLevel::WRITERS_SINCE {
            return;
        }
        let is_upgrade = before.feature_level() < FeatureLevel::WRITERS_SINCE;
        if is_upgrade {
            let open = self.map.volumes.values().filter(|volume| !volume.attached_nodes.is_empty());
            touched.volumes.extend(open.map(|volume| volume.id));
        }
        for id in &touched.volumes {
            let Some(new) = self.map.volumes.get(id) else { continue };
            let is_kept = |old: &Volume| {
                (&old.attached_nodes, old.is_claimed, old.lineage)
                    == (&new.attached_nodes, new.is_claimed, new.lineage)
            };
            let since = before.map.volumes.get(id).and_then(|old| match is_kept(old) && !is_upgrade {
                true => old.writers_since,
                false => Some(self.next_version()),
            });
            if new.writers_since != since {
                self.map.volumes[id].writers_since = since;
            }
        }
    }

    fn reserve(&mut self, volume: VolumeId, is_reserved: bool) {
        self.volumes.edit(volume).is_reserved = is_reserved;
    }

    /// The error for an open that was refused, because another owner has the volume.
    pub fn owned(&self, volume: &Volume) -> StateError {
        if let Some(exported) = self.refusal(volume, Use::Export, Intent::Open) {
            return exported;
        }
        StateError::VolumeOwned {
            name: volume.name.clone(),
            owner: volume.owner.clone(),
            nodes: self.attached(volume),
        }
    }

    /// Attaches a volume to a node, or adds a claim if others have used the volume.
    pub(super) fn open(&mut self, command: &Open, touched: &mut Touched) -> Result<Reply, StateError> {
        let (name, owner) = (command.volume.as_str(), command.owner.as_str());
        let (node, incarnation) = (NodeId(command.node), Incarnation(command.incarnation));
        let known = self.map.nodes.get(&node).ok_or(StateError::NodeNotFound { node })?;
        if !self.is_registered(node, incarnation) {
            return Err(StateError::LifeNotRegistered { name: known.name.clone() });
        }
        check_owner(owner)?;
        self.map.volume_named(name).map_or(Ok(()), |volume| self.check_may_open(volume, owner))?;
        let volume = self.volume_mut(name)?;
        let id = volume.id;
        let is_used = volume.attached_nodes.iter().any(|attached| *attached != node);
        let (is_owned, is_snapshot) = (is_owned_by_other(volume, owner), volume.snapshot_of.is_some());
        // The leader decides whether the node of an absent writer is dead.
        let has_writers = self.writing_clients(&self.map.volumes[&id]).any(|client| client.node != node.0);
        let is_free = !is_used && !is_owned && !has_writers;
        if !is_snapshot {
            self.note_opener(id, node, command.is_local, touched);
        }
        if is_snapshot || is_free && self.claims.of(id).next().is_none() {
            return self.grant(id, node, owner, touched);
        }
        let claim = Claim {
            volume: id,
            node: Some(node),
            incarnation,
            owner: owner.to_owned(),
            since: self.next_version(),
        };
        self.claims.add(claim)?;
        touched.volumes.insert(id);
        Ok(Reply::Done)
    }

    /// Attaches the volume with a new token, unless it is attached to the node already.
    pub(super) fn grant(
        &mut self,
        id: VolumeId,
        node: NodeId,
        owner: &str,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let known = self.map.volumes.get(&id).ok_or(StateError::VolumeIdNotFound { id })?;
        self.check_may_open(known, owner)?;
        let is_attached = known.attached_nodes.contains(&node);
        // A snapshot is never written, so nothing has to be fenced.
        let token = match known.snapshot_of {
            _ if is_attached => None,
            Some(_) => Some(known.handle.as_token()),
            None => {
                self.check_numbers_left()?;
                Some(FencingToken::from_counter(self.new_layer()))
            }
        };
        if !is_attached {
            self.list_old_tokens(id);
            self.maybe_choose_home(id, node, touched);
        }
        // A point may have thousands of files, so their marks get no commands of their own.
        if owner.starts_with(MIRROR_OWNER) && self.map.volumes[&id].snapshot_of.is_none() {
            self.mark_unread(id, touched);
        }
        if self.volumes.is_reserved(id) {
            self.reserve(id, false);
            touched.volumes.insert(id);
        }
        if self.map.volumes[&id].access == Access::Exclusive {
            let level = self.feature_level();
            self.clients.outdate_other_owners(&self.map.volumes[&id], owner, level, touched);
        }
        let volume = self.map.volumes.get_mut(&id).expect("found above");
        if let Some(token) = token {
            volume.attached_nodes.push(node);
            volume.tokens.push(token);
            volume.last_opener = (volume.access == Access::Exclusive).then_some(node);
            touched.volumes.insert(id);
        }
        if volume.access == Access::Exclusive && volume.owner != owner {
            owner.clone_into(&mut volume.owner);
            touched.volumes.insert(id);
        }
        Ok(Reply::Volume(Box::new(volume.clone())))
    }

    /// Lists the token of the nodes that opened the volume below feature level `POLICIES`: its handle.
    /// The volume gets another handle, so that their token is not valid any more once they have closed it.
    fn list_old_tokens(&mut self, id: VolumeId) {
        let known = &self.map.volumes[&id];
        if known.tokens.len() == known.attached_nodes.len() {
            return;
        }
        let fresh = VolumeHandle::from_counter(self.new_layer());
        let volume = &mut self.map.volumes[&id];
        volume.tokens.resize(volume.attached_nodes.len(), volume.handle.as_token());
        volume.handle = fresh;
    }

    /// Ends a claim. Does nothing if it has ended already.
    pub(super) fn end_open(&mut self, command: &EndOpen, touched: &mut Touched) -> Result<Reply, StateError> {
        let (id, owner, granted) = (VolumeId(command.volume), command.owner.as_str(), command.granted);
        let node = (command.node != 0).then_some(NodeId(command.node));
        let Some(claim) = self.claims.remove(id, node, owner) else { return Ok(Reply::Done) };
        touched.volumes.insert(id);
        let Some(node) = node.filter(|node| granted && self.is_registered(*node, claim.incarnation)) else {
            return Ok(Reply::Done);
        };
        let is_reserved = self.volumes.is_reserved(id);
        let is_taken = |volume: &Volume| {
            (is_reserved || !volume.attached_nodes.is_empty()) && is_owned_by_other(volume, owner)
        };
        if self.map.volumes.get(&id).is_none_or(is_taken) {
            return Ok(Reply::Done);
        }
        self.grant(id, node, owner, touched).or(Ok(Reply::Done))
    }

    /// Ends attachments of data processes that are dead or have no lease. The owner can come back.
    pub(super) fn fence(&mut self, command: &Fence, touched: &mut Touched) -> Result<Reply, StateError> {
        let id = VolumeId(command.volume);
        let since = self.next_version();
        let Some(volume) = self.map.volumes.get_mut(&id) else { return Ok(Reply::Done) };
        let mut ended = Vec::new();
        for (node, token) in command.nodes.iter().zip(&command.names) {
            if volume.token_for(NodeId(*node)) == Some(FencingToken(*token)) && volume.detach(NodeId(*node)) {
                ended.push((NodeId(*node), FencingToken(*token)));
                touched.volumes.insert(id);
            }
        }
        for (node, token) in command.nodes.iter().zip(&command.names) {
            let is_absent = |client: &VolumeClient| (client.node, client.token) == (*node, *token);
            let one = (NodeId(*node), FencingToken(*token));
            if !ended.contains(&one)
                && self.claims.of(id).next().is_some()
                && self.writing_clients(&self.map.volumes[&id]).any(is_absent)
            {
                self.clients.on_attachment_ended(&self.map.volumes[&id], one, true, touched);
            }
        }
        if !ended.is_empty() {
            let has_opens = self.claims.delay(id, since);
            let has_locks = self.locks.delay_claims(id, since);
            // Without a claim, the node itself has reported the death of its data process.
            if has_opens || has_locks {
                ended.into_iter().for_each(|one| {
                    self.clients.on_attachment_ended(&self.map.volumes[&id], one, true, touched)
                });
                self.await_fence(id);
            }
        }
        Ok(Reply::Done)
    }

    /// Fences all clients of an exclusive volume, except those of `owner`.
    ///
    /// Clients of other volumes and of snapshots could connect again at once.
    /// So these only get the claim, which fences the nodes that are down.
    pub(super) fn take_over(
        &mut self,
        command: &TakeOver,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let (id, owner) = (VolumeId(command.volume), command.owner.as_str());
        check_owner(owner)?;
        let known = self.map.volumes.get(&id).ok_or(StateError::VolumeIdNotFound { id })?;
        self.admit(known, Intent::Use)?;
        let is_exclusive = known.access == Access::Exclusive;
        if !is_exclusive && !owner.is_empty() {
            return Err(StateError::NotExclusive { name: known.name.clone() });
        }
        self.check_numbers_left()?;
        let is_taken = is_exclusive && (known.owner != owner || owner.is_empty());
        if is_taken {
            for host in Vec::from_iter(known.exports().iter().map(|export| export.host)) {
                self.remove_export(id, host, touched);
            }
        }
        self.list_old_tokens(id);
        self.clients.dismiss(&self.map.volumes[&id], is_taken, touched);
        let volume = &mut self.map.volumes[&id];
        (volume.last_home, volume.last_opener) = (None, None);
        if is_taken {
            volume.attached_nodes.clear();
            volume.tokens.clear();
            owner.clone_into(&mut volume.owner);
        }
        touched.volumes.insert(id);
        let reply = Reply::Volume(Box::new(volume.clone()));
        let is_open = !volume.attached_nodes.is_empty();
        self.reserve(id, !owner.is_empty() && !is_open);
        self.holds.lose(id, |hold| hold.is_saved || is_taken && hold.guest != owner, touched);
        self.claim_from_absent_hosts(id, touched);
        self.delay_opens(id, owner);
        Ok(reply)
    }

    /// Lets opens of a volume wait until every data process refuses the requests of its ended attachments.
    pub(super) fn delay_opens(&mut self, id: VolumeId, owner: &str) {
        self.claims.add_fence(id, owner, self.next_version());
    }

    /// Keeps a claim until all primaries refuse a node that may still run, even if the claim that fenced it ends first.
    fn await_fence(&mut self, id: VolumeId) {
        let volume = &self.map.volumes[&id];
        if self.feature_level() >= FeatureLevel::DIRTY_FLUSHES && volume.snapshot_of.is_none() {
            self.delay_opens(id, &volume.owner.clone());
        }
    }

    /// Ends all attachments of a volume or snapshot that only a task has used.
    pub(super) fn fence_all(&mut self, id: VolumeId, touched: &mut Touched) {
        let Some(volume) = self.map.volumes.get_mut(&id) else { return };
        let was_attached = !volume.attached_nodes.is_empty();
        (volume.attached_nodes, volume.tokens, volume.owner) = Default::default();
        (volume.last_home, volume.last_opener) = (None, None);
        touched.volumes.insert(id);
        if was_attached && volume.snapshot_of.is_none() {
            self.delay_opens(id, "");
        }
    }

    pub(super) fn set_access(
        &mut self,
        command: &SetAccess,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = VolumeId(command.volume);
        let access = self.known_access(command.access).ok_or(CommandError::Field { field: "access" })?;
        let volume = self.changeable(id)?;
        let becomes_exclusive = access == Access::Exclusive && volume.access != access;
        self.admit(volume, if becomes_exclusive { Intent::MakeExclusive } else { Intent::Share })?;
        let volume = self.map.volumes.get_mut(&id).expect("`changeable` has found it");
        if volume.access != access {
            (volume.access, volume.owner) = (access, String::new());
            (volume.last_home, volume.last_opener) = (None, None);
            touched.volumes.insert(id);
            self.reserve(id, false);
            self.check_one_export_writes(&self.map.volumes[&id])?;
        }
        Ok(Reply::Volume(Box::new(self.map.volumes[&id].clone())))
    }

    pub(super) fn attach(&mut self, command: &Attach, touched: &mut Touched) -> Result<Reply, StateError> {
        let (name, node, incarnation) =
            (command.volume.as_str(), NodeId(command.node), Incarnation(command.incarnation));
        let known = self.map.nodes.get(&node).ok_or(StateError::NodeNotFound { node })?;
        if !self.is_registered(node, incarnation) {
            return Err(StateError::LifeNotRegistered { name: known.name.clone() });
        }
        let level = self.feature_level();
        let volume = self.volume_mut(name)?;
        if level >= FeatureLevel::POLICIES {
            // The node did not know yet that the level was raised.
            let id = volume.id;
            return self.grant(id, node, "", touched);
        }
        if !volume.attached_nodes.contains(&node) {
            volume.attached_nodes.push(node);
            touched.volumes.insert(volume.id);
        }
        Ok(Reply::Volume(Box::new(volume.clone())))
    }

    pub(super) fn detach(&mut self, command: &Detach, touched: &mut Touched) -> Result<Reply, StateError> {
        let (id, node, token) = (VolumeId(command.volume), NodeId(command.node), FencingToken(command.name));
        let is_present = self.is_registered(node, Incarnation(command.incarnation));
        let volume = self.map.volumes.get_mut(&id).ok_or(StateError::VolumeIdNotFound { id })?;
        // The node proposed this while the volume was idle. An NVMe host may have got a path there since.
        let is_needed = !command.is_forced && volume.has_path_at(node);
        if is_present && !is_needed && volume.token_for(node) == Some(token) && volume.detach(node) {
            let is_closed = volume.attached_nodes.is_empty();
            self.clients.on_attachment_ended(
                &self.map.volumes[&id],
                (node, token),
                command.is_forced,
                touched,
            );
            if is_closed && !self.has_absent_clients(id) {
                self.map.volumes[&id].owner.clear();
            }
            touched.volumes.insert(id);
            if command.is_forced {
                self.await_fence(id);
            }
        }
        Ok(Reply::Done)
    }
}

/// Names of owners come from clients. An address is a name, too.
pub(super) fn check_owner(owner: &str) -> Result<(), StateError> {
    let is_valid = owner.len() <= NAME_BYTES_MAX && owner.chars().all(|c| c.is_ascii_graphic());
    if is_valid { Ok(()) } else { Err(StateError::OwnerInvalid { name: owner.to_owned() }) }
}

#[cfg(test)]
mod tests;
