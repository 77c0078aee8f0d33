//! The rooms of a policy: two failure domains that each keep two replicas.
//!
//! A policy records the names when it gets `per-domain 2`. So no third domain ever takes the copies of a room,
//! be it a witness with a disk. Only the operator changes that.

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::NodeId;
use xsan_formats::map::Pool;
use xsan_formats::placement::{Domain, PER_ROOM};
use xsan_formats::policy::{Policy, Spread};

use super::ClusterState;
use super::error::StateError;

const ROOMS: usize = 2;

impl ClusterState {
    /// Applies `per_domain` to a policy that has all other fields of the change already.
    pub(super) fn with_rooms(
        &self,
        mut policy: Policy,
        per_domain: Option<u32>,
    ) -> Result<Policy, StateError> {
        let object = format!("policy {}", policy.name);
        let has_rooms = match per_domain.filter(|_| self.feature_level() >= FeatureLevel::ROOMS) {
            None => !policy.rooms.is_empty(),
            Some(1) => false,
            Some(2) => true,
            Some(value) => {
                let (field, unit, value) = ("per-domain", "replicas", value.into());
                return Err(StateError::FieldInvalid { object, field, value, unit, min: 1, max: 2 });
            }
        };
        if !has_rooms {
            return Ok(Policy { rooms: Vec::new(), ..policy });
        }
        check_count(&object, policy.replica_count)?;
        let needs = |needs| Err(StateError::RoomsNeed { object: object.clone(), needs });
        if usize::from(policy.min_replicas) > PER_ROOM {
            return needs("--min-replicas 2 or 1, so that one room can serve alone");
        } else if policy.spread != Spread::Domains {
            return needs("--failure-domain configured");
        } else if policy.cools() {
            return needs("--erasure none and --cold-media none, because cold data would not survive a room");
        }
        if policy.rooms.is_empty() {
            policy.rooms = self.possible_rooms();
        }
        match policy.rooms.len() {
            ROOMS => Ok(policy),
            _ => Err(StateError::RoomsNotTwo { object, rooms: policy.rooms }),
        }
    }

    /// The failure domains that have enough nodes with a store.
    fn possible_rooms(&self) -> Vec<String> {
        let (candidates, mut counts) = (self.candidates(&BTreeSet::new()), BTreeMap::<_, usize>::new());
        for one in &candidates {
            if let Domain::Named(name) = Domain::of(one.node, &one.failure_domain) {
                *counts.entry(name).or_default() += 1;
            }
        }
        counts.into_iter().filter(|(_, count)| *count >= PER_ROOM).map(|(name, _)| name.to_owned()).collect()
    }

    /// The pairs of rooms that pools use.
    pub fn room_pairs(&self) -> BTreeSet<[&str; ROOMS]> {
        let pairs = self.map.pools.values().filter_map(|pool| pool.rooms.first_chunk());
        pairs.map(|pair: &[String; ROOMS]| pair.each_ref().map(String::as_str)).collect()
    }

    /// The nodes of a room, also those without stores.
    pub fn nodes_in(&self, room: &str) -> BTreeSet<NodeId> {
        self.map.nodes.values().filter(|node| node.failure_domain == room).map(|node| node.id).collect()
    }

    /// Whether two nodes stand in the same room of a pool. Without rooms, all nodes do.
    pub fn share_room(&self, pool: &Pool, one: NodeId, other: NodeId) -> bool {
        pool.rooms.is_empty() || self.map.room_of(pool, one) == self.map.room_of(pool, other)
    }

    /// Whether all nodes of a room are isolated.
    pub fn is_set_aside(&self, room: &str) -> bool {
        let nodes = self.nodes_in(room);
        !nodes.is_empty() && nodes.is_subset(&self.distrust().isolated)
    }
}

/// Refuses another replica count than that of two rooms. A volume may bring its own.
pub(super) fn check_count(object: &str, replica_count: u8) -> Result<(), StateError> {
    match usize::from(replica_count) == ROOMS * PER_ROOM {
        true => Ok(()),
        false => Err(StateError::RoomsNeed { object: object.to_owned(), needs: "--replica-count 4" }),
    }
}

#[cfg(test)]
mod tests;
