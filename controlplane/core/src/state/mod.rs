//! The cluster state: nodes, pools, groups and volumes. Only commands from Raft's log change it.
//!
//! `raft::state_machine` applies and stores it. All others read snapshots of it.
//! Deterministic: it knows no clock, no random number and no health of any node.
//! Two nodes that applied the same log have equal states.
//!
//! Each command has its handler in the file of its noun. `uses` decides whether a volume may be changed.
//! The records belong to parts with private fields, most of them in a file `table.rs`. Each answers queries about them,
//! and checks its own invariants. A method of `ClusterState` is a command, or needs the map or several parts.
//!
//! Invariants, of which `invariants` checks these and many more
//! - The map version grows with every command that changes something, and only then.
//! - Ids of nodes, volumes and pools are never reused.
//! - Every member and keeper of a group is on a node of the map. The primary is an acting member. The epoch only grows.
//!
//! ARCHITECTURE.md explains why Raft holds only the configuration.

pub mod attach;
mod backups;
mod catalog;
pub mod clients;
mod cold;
pub mod command;
mod copies;
pub mod counts;
pub mod distrust;
pub mod error;
mod feature;
pub mod file_snapshots;
mod former_keys;
mod group;
mod group_count;
pub mod guests;
mod headers;
pub mod holds;
mod homes;
pub mod image;
pub mod invariants;
mod keepers;
pub mod labels;
mod layers;
mod leaving;
mod limits;
mod lists;
pub mod locks;
mod losses;
mod maintenance;
pub mod mirrors;
mod moves;
mod node;
mod nvme;
pub mod policy;
mod pools;
pub mod quotas;
mod recovery;
mod reseed;
mod rooms;
mod roster;
mod schedules;
pub mod scrub;
mod settings;
pub mod snapshots;
mod stores;
pub mod tasks;
mod truncation;
pub mod uses;
mod volume;
mod writers;

use std::collections::BTreeSet;
use std::sync::Arc;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{GroupId, Layer, Lineage, MapVersion, NodeId, PoolId, VolumeId};
use xsan_formats::limits::NAME_BYTES_MAX;
use xsan_formats::map::{ClusterMap, Node, Pool, change_where};
use xsan_formats::placement::Candidate;
use xsan_formats::proto::Catalog;

pub use group::Histories;
pub use node::{Departure, Nodes};
pub use settings::Settings;
pub use volume::Properties;

use attach::Claims;
use clients::Clients;
use command::{Command, Reply};
use distrust::Distrust;
use error::StateError;
use guests::{GuestId, Guests};
use holds::Holds;
use locks::Locks;
use mirrors::Mirrors;
use nvme::Hosts;
use policy::Policies;
use roster::Identities;
use snapshots::Freezes;
use tasks::Tasks;
use volume::VolumePrivate;

/// Copies share everything that has not changed since, as those of the map do.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterState {
    map: ClusterMap,
    nodes: Nodes,
    histories: Histories,
    volumes: Properties,
    policies: Policies,
    freezes: Freezes,
    claims: Claims,
    locks: Locks,
    holds: Holds,
    guests: Guests,
    clients: Clients,
    /// The nodes that new pools avoid while `OnLiveNodes` is applied. Empty between commands.
    avoided: BTreeSet<NodeId>,
    tasks: Tasks,
    catalog: Arc<Catalog>,
    nvme: Hosts,
    mirrors: Mirrors,
    identities: Identities,
    settings: Settings,
    distrust: Arc<Distrust>,
    next: NextIds,
}

impl Default for ClusterState {
    fn default() -> Self {
        let next = NextIds::default();
        Self {
            map: ClusterMap { lineage_end: lineage_of(next.volume), ..ClusterMap::default() },
            nodes: Nodes::default(),
            histories: Histories::default(),
            volumes: Properties::default(),
            policies: Policies::default(),
            freezes: Freezes::default(),
            claims: Claims::default(),
            locks: Locks::default(),
            holds: Holds::default(),
            guests: Guests::default(),
            clients: Clients::default(),
            avoided: BTreeSet::new(),
            tasks: Tasks::default(),
            catalog: Arc::default(),
            nvme: Hosts::default(),
            mirrors: Mirrors::default(),
            identities: Identities::default(),
            settings: Settings::default(),
            distrust: Arc::default(),
            next,
        }
    }
}

/// The lineage of a volume that is not a clone.
fn lineage_of(volume: VolumeId) -> Lineage {
    Lineage(u64::from(volume.0))
}

#[derive(Clone, Debug, PartialEq)]
struct NextIds {
    node: NodeId,
    volume: VolumeId,
    pool: PoolId,
}

impl Default for NextIds {
    fn default() -> Self {
        Self { node: NodeId(1), volume: VolumeId(1), pool: PoolId(1) }
    }
}

/// The objects that a command changed. Only these are written to disk.
#[derive(Debug, Default, PartialEq)]
pub struct Touched {
    pub nodes: BTreeSet<NodeId>,
    pub pools: BTreeSet<PoolId>,
    pub groups: BTreeSet<GroupId>,
    pub volumes: BTreeSet<VolumeId>,
    pub policies: BTreeSet<u32>,
    /// Lineages whose move changed, or below level `JOINT_MERGES` their layers.
    pub lineages: BTreeSet<Lineage>,
    pub layers: BTreeSet<(Lineage, Layer)>,
    /// Whether settings, tasks, links or the feature level changed. All are in the head, which is always written.
    pub settings: bool,
    /// Whether object stores, buckets or keys changed.
    pub catalog: bool,
    pub roster: bool,
    pub nvme: bool,
    pub mirrors: BTreeSet<u32>,
    pub guests: BTreeSet<GuestId>,
}

impl Touched {
    pub fn is_empty(&self) -> bool {
        let no_object = self.nodes.is_empty()
            && self.pools.is_empty()
            && self.groups.is_empty()
            && self.volumes.is_empty()
            && self.policies.is_empty()
            && self.mirrors.is_empty()
            && self.guests.is_empty()
            && self.lineages.is_empty()
            && self.layers.is_empty();
        no_object && !self.settings && !self.catalog && !self.roster && !self.nvme
    }

    pub fn add(&mut self, other: Self) {
        self.nodes.extend(other.nodes);
        self.pools.extend(other.pools);
        self.groups.extend(other.groups);
        self.volumes.extend(other.volumes);
        self.policies.extend(other.policies);
        self.lineages.extend(other.lineages);
        self.layers.extend(other.layers);
        self.settings |= other.settings;
        self.catalog |= other.catalog;
        self.roster |= other.roster;
        self.nvme |= other.nvme;
        self.mirrors.extend(other.mirrors);
        self.guests.extend(other.guests);
    }
}

impl ClusterState {
    pub const fn map(&self) -> &ClusterMap {
        &self.map
    }

    pub const fn version(&self) -> MapVersion {
        self.map.version
    }

    pub const fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    pub const fn histories(&self) -> &Histories {
        &self.histories
    }

    pub const fn properties(&self) -> &Properties {
        &self.volumes
    }

    pub const fn mirrors(&self) -> &Mirrors {
        &self.mirrors
    }

    /// Applies one committed command. A refused command changes nothing.
    pub fn apply(&mut self, command: &Command) -> (Reply, Touched) {
        if cfg!(test) {
            self.apply_checked(command).unwrap_or_else(|violation| panic!("after {command}: {violation}"))
        } else {
            self.apply_unchecked(command)
        }
    }

    /// Applies a command to a copy of the state. Returns that copy, and the reply.
    pub fn tried(&self, command: &Command) -> Result<(Self, Reply), error::Refusal> {
        let mut after = self.clone();
        match after.apply(command).0 {
            Reply::Refused(refusal) => Err(refusal),
            reply => Ok((after, reply)),
        }
    }

    fn apply_unchecked(&mut self, command: &Command) -> (Reply, Touched) {
        let mut touched = Touched::default();
        let before = self.clone();
        let result = self.execute(command, &mut touched);
        // No record has these, so a node that restarts would apply the next command differently.
        assert!(self.avoided.is_empty(), "`on_live_nodes` has cleared the avoided nodes");
        assert!(!self.tasks.is_acting(), "`in_task` has ended its task's turn");
        let result = result.and_then(|reply| self.check_quotas(&before, command, &touched).map(|()| reply));
        match result.and_then(|reply| self.check_minimums(&before, &touched).map(|()| reply)) {
            Ok(mut reply) => {
                self.note_former_keys(&before, &mut touched);
                self.follow_sources(&before, command, &mut touched);
                self.distrust_damaged_points(&before, &mut touched);
                self.publish_paths(&mut touched);
                self.publish_cold_after(&mut touched);
                self.publish_ended_compression(&before, &mut touched);
                self.limit_snapshots(&before, &mut touched);
                self.publish_settings();
                self.publish_claims(&before, &mut touched);
                self.publish_writers(&before, &mut touched);
                if let Reply::Volume(replied) = &mut reply
                    && let Some(volume) = self.map.volumes.get(&replied.id)
                {
                    (replied.cold_after_ms, replied.was_compressed, replied.writers_since) =
                        (volume.cold_after_ms, volume.was_compressed, volume.writers_since);
                }
                if !touched.is_empty() {
                    self.map.version = self.next_version();
                }
                (reply, touched)
            }
            Err(error) => {
                *self = before;
                (Reply::Refused(error.into()), Touched::default())
            }
        }
    }

    /// Calls the handler of a command: the method with the name of its field in `state.proto`.
    fn execute(&mut self, command: &Command, touched: &mut Touched) -> Result<Reply, StateError> {
        xsan_formats::dispatch_command!(self, command, touched)
    }

    /// Copies the values that the data processes need into the map.
    fn publish_settings(&mut self) {
        let level = self.feature_level();
        self.map.pool_end = if level >= FeatureLevel::POOL_REMOVAL { self.next.pool } else { PoolId(0) };
        self.map.fill_limit_percent =
            if level >= FeatureLevel::MOVE_CONTROL { self.settings.fill_limit_percent } else { 0 };
    }

    /// Sets the new voters after a change of Raft's membership.
    pub fn set_voters(&mut self, voters: BTreeSet<NodeId>) -> Touched {
        let mut touched = Touched::default();
        let is_changed = |node: &Node| node.voter != voters.contains(&node.id);
        change_where(&mut self.map.nodes, is_changed, |node| {
            node.voter = !node.voter;
            touched.nodes.insert(node.id);
        });
        self.nodes.set_voters(voters);
        if !touched.is_empty() {
            self.map.version = self.next_version();
        }
        touched
    }

    /// Nodes that can hold replicas: those with a working store.
    /// Nodes in `left_out` and nodes that are fenced or being removed are excluded.
    pub fn candidates(&self, left_out: &BTreeSet<NodeId>) -> Vec<Candidate> {
        self.candidates_of(&Pool::default(), left_out)
    }

    /// Like `candidates`, with only the stores that a pool may use.
    pub fn candidates_of(&self, pool: &Pool, left_out: &BTreeSet<NodeId>) -> Vec<Candidate> {
        let stays = |id| {
            self.nodes.departure(id) == Departure::Stays
                && !self.nodes.is_fenced(id)
                && !left_out.contains(&id)
        };
        let nodes = self
            .map
            .nodes
            .values()
            .filter(|node| stays(node.id) && pool.may_use_domain(&node.failure_domain));
        nodes
            .filter_map(|node| {
                let data = node.data.as_ref()?;
                let working = data.stores.iter().filter(|store| pool.may_use(store));
                let stores: Vec<_> = working.map(|store| (store.id, store.capacity_bytes)).collect();
                let failure_domain = node.failure_domain.clone();
                (!stores.is_empty()).then_some(Candidate { node: node.id, failure_domain, stores })
            })
            .collect()
    }

    /// The map version after the command that is being applied.
    const fn next_version(&self) -> MapVersion {
        MapVersion(self.map.version.0 + 1)
    }
}

/// Names appear in logs and file names, so only plain characters are allowed.
fn check_name(what: &'static str, name: &str) -> Result<(), StateError> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(plain);
    if valid { Ok(()) } else { Err(StateError::NameInvalid { what, name: name.to_owned() }) }
}

#[cfg(test)]
mod tests;
