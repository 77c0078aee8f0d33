//! Chooses hosts for guests. Restarts, evacuations and `health` all ask here.
//!
//! A host must have the memory and meet the needs of a guest.
//! Among such hosts, guests that should be apart count first, then the place of the replicas, then the free memory.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::ids::NodeId;
use xsan_formats::proto::{GuestRecord, HostPhase};

use crate::state::{ClusterState, Departure};

/// The hosts with their guests, as they would be after the choices so far.
#[derive(Clone)]
pub struct Choice<'a> {
    state: &'a ClusterState,
    /// The free memory of each host that takes guests.
    free: BTreeMap<NodeId, u64>,
    chosen: BTreeMap<&'a str, NodeId>,
    /// Pairs of UUIDs, in both orders.
    apart: BTreeSet<(&'a str, &'a str)>,
}

/// The host on which a guest takes memory, or is about to.
fn place_of(guest: &GuestRecord) -> Option<NodeId> {
    let node = guest.moving().map_or(guest.node, |migration| migration.to);
    (guest.is_active() || guest.is_ordered && !guest.has_failed_here()).then_some(NodeId(node))
}

impl<'a> Choice<'a> {
    /// `serves`: whether a node has a lease.
    pub fn new(state: &'a ClusterState, serves: impl Fn(NodeId) -> bool) -> Self {
        let takes_guests = |node: &NodeId| {
            serves(*node)
                && state.host_phase(*node) == HostPhase::Up
                && state.nodes().departure(*node) == Departure::Stays
                && !state.nodes().is_in_maintenance(*node)
                && !state.distrust().isolated.contains(node)
        };
        let memory =
            |node| Some((node, state.guests().host(node)?.memory_bytes)).filter(|(_, bytes)| *bytes > 0);
        let mut free =
            BTreeMap::from_iter(state.map().nodes.keys().copied().filter(takes_guests).filter_map(memory));
        let mut apart = BTreeSet::new();
        for guest in state.guests().iter() {
            if let Some(bytes) = place_of(guest).and_then(|node| free.get_mut(&node)) {
                *bytes = bytes.saturating_sub(guest.seen().memory_bytes);
            }
            for other in guest.protection.iter().flat_map(|protection| &protection.apart_from) {
                apart.extend([(guest.uuid.as_str(), other.as_str()), (other.as_str(), guest.uuid.as_str())]);
            }
        }
        Self { state, free, chosen: BTreeMap::new(), apart }
    }

    /// Why a host cannot run a guest, whatever its memory.
    pub fn objection(&self, guest: &GuestRecord, node: NodeId) -> Option<String> {
        let name = self.state.node_name(node);
        let Some(host) = self.state.guests().host(node).filter(|_| self.free.contains_key(&node)) else {
            return Some(format!("{name} is down, rests, or runs no libvirtd"));
        };
        let lacking = guest.seen().needs.iter().find(|need| host.lacks.contains(need));
        lacking.map(|need| format!("{name} lacks {need}"))
    }

    /// Chooses another host than the guest's own, and than those that could not start it.
    ///
    /// # Errors
    /// The reason of each host.
    pub fn choose(&mut self, guest: &'a GuestRecord) -> Result<NodeId, String> {
        let (bytes, mut reasons) = (guest.seen().memory_bytes, Vec::new());
        let is_new =
            |node: &&NodeId| node.0 != guest.node && guest.failures.iter().all(|one| one.node != node.0);
        let fitting = self.free.keys().filter(is_new).filter(|node| {
            let is_small = || self.free[*node] < bytes;
            let small =
                || is_small().then(|| format!("{} has too little free memory", self.state.node_name(**node)));
            self.objection(guest, **node).or_else(small).map(|reason| reasons.push(reason)).is_none()
        });
        let partners =
            self.apart.range((guest.uuid.as_str(), "")..).take_while(|(one, _)| *one == guest.uuid);
        let place =
            |uuid: &str| self.chosen.get(uuid).copied().or_else(|| place_of(self.state.guests().get(uuid)?));
        let shunned = Vec::from_iter(partners.filter_map(|(_, other)| place(other)));
        let best = fitting.min_by_key(|node| {
            let place = (self.is_outside_rooms(guest, **node), Reverse(self.has_replicas(guest, **node)));
            (shunned.contains(node), place, Reverse(self.free[*node]))
        });
        let Some(node) = best.copied() else {
            reasons.extend(reasons.is_empty().then(|| "no further host runs libvirtd".to_owned()));
            return Err(reasons.join(", "));
        };
        self.free.insert(node, self.free[&node] - bytes);
        self.chosen.insert(&guest.uuid, node);
        Ok(node)
    }

    /// Whether all I/O of some disk would leave the node's site, as that of a witness does.
    fn is_outside_rooms(&self, guest: &GuestRecord, node: NodeId) -> bool {
        let map = self.state.map();
        guest
            .volumes()
            .any(|id| !map.pools[&map.volumes[&id].pool].may_use_domain(&map.nodes[&node].failure_domain))
    }

    /// Whether a node has replicas of a disk with a home. Other disks are spread over all nodes.
    fn has_replicas(&self, guest: &GuestRecord, node: NodeId) -> bool {
        let map = self.state.map();
        let homes =
            guest.volumes().map(|id| &map.pools[&map.volumes[&id].pool]).filter(|pool| pool.home.is_some());
        homes
            .flat_map(|pool| pool.groups())
            .any(|id| map.groups.get(&id).is_some_and(|group| group.member(node).is_some()))
    }
}
