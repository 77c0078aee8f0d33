//! The cluster state: nodes, pools, groups and volumes. Only commands from Raft's log change it.
//!
//! `raft::state_machine` applies and stores it. All others read snapshots of it.
//! Deterministic: it knows no clock, no random number and no health of any node.
//! Two nodes that applied the same log have equal states.
//!
//! Each command has its handler in the file of its noun. `uses` decides whether a volume may be changed.
//! Parts with rules of their own are types with private fields, such as `Holds`, `Locks`, `Clients` and `Tasks`.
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
pub mod distrust;
pub mod error;
mod feature;
pub mod file_snapshots;
mod former_keys;
mod group;
mod group_count;
pub mod holds;
mod homes;
pub mod image;
pub mod invariants;
mod keepers;
pub mod labels;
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

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use imbl::OrdMap;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{GroupId, Lineage, MapVersion, NodeId, PoolId, VolumeId};
use xsan_formats::limits::NAME_BYTES_MAX;
use xsan_formats::map::{ClusterMap, Node, Pool, change_where};
use xsan_formats::placement::Candidate;
use xsan_formats::proto::{
    Catalog, EarlierPolicy, FileOwner, LimitsChange, LogPosition, LostPages, Mirror, NvmeTable, Voting,
};

pub use settings::Settings;

use attach::Claims;
use clients::Clients;
use command::{Command, Reply};
use distrust::Distrust;
use error::StateError;
use holds::Holds;
use lists::Lists;
use locks::Locks;
use policy::Policies;
use roster::Identities;
use scrub::GroupScrubs;
use snapshots::Freeze;
use tasks::Tasks;

/// Copies share everything that has not changed since, as those of the map do.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterState {
    map: ClusterMap,
    voters: BTreeSet<NodeId>,
    nodes: BTreeMap<NodeId, NodePrivate>,
    /// Map version at which the present primary of each group took over.
    /// A former primary that acts on this version or a newer one knows that it no longer leads.
    primary_since: OrdMap<GroupId, MapVersion>,
    volumes: OrdMap<VolumeId, VolumePrivate>,
    policies: Policies,
    scrubs: OrdMap<GroupId, GroupScrubs>,
    /// Pages that nothing can repair.
    damage: Lists<GroupId, LostPages>,
    /// Requests for snapshots that have not ended, oldest first.
    freezes: Vec<Freeze>,
    claims: Claims,
    locks: Locks,
    holds: Holds,
    clients: Clients,
    /// The nodes that new pools avoid while `OnLiveNodes` is applied. Empty between commands.
    avoided: BTreeSet<NodeId>,
    /// The values of moving volumes before their move.
    earlier: OrdMap<VolumeId, EarlierPolicy>,
    tasks: Tasks,
    catalog: Arc<Catalog>,
    nvme: Arc<NvmeTable>,
    /// The newest map that `ClusterMap::nvme_known` has to reach.
    nvme_awaited: MapVersion,
    /// By their numbers.
    mirrors: OrdMap<u32, Arc<Mirror>>,
    identities: Identities,
    settings: Settings,
    distrust: Arc<Distrust>,
    /// Digests of the ids that the cluster had before its recoveries.
    fenced_clusters: Vec<u64>,
    next: NextIds,
}

impl Default for ClusterState {
    fn default() -> Self {
        let next = NextIds::default();
        Self {
            map: ClusterMap { lineage_end: lineage_of(next.volume), ..ClusterMap::default() },
            voters: BTreeSet::new(),
            nodes: BTreeMap::new(),
            primary_since: OrdMap::new(),
            volumes: OrdMap::new(),
            policies: Policies::default(),
            scrubs: OrdMap::new(),
            damage: Lists::default(),
            freezes: Vec::new(),
            claims: Claims::default(),
            locks: Locks::default(),
            holds: Holds::default(),
            clients: Clients::default(),
            avoided: BTreeSet::new(),
            earlier: OrdMap::new(),
            tasks: Tasks::default(),
            catalog: Arc::default(),
            nvme: Arc::default(),
            nvme_awaited: MapVersion(0),
            mirrors: OrdMap::new(),
            identities: Identities::default(),
            settings: Settings::default(),
            distrust: Arc::default(),
            fenced_clusters: Vec::new(),
            next,
        }
    }
}

/// The lineage of a volume that is not a clone.
fn lineage_of(volume: VolumeId) -> Lineage {
    Lineage(u64::from(volume.0))
}

/// State of a node that is not part of the map.
#[derive(Clone, Debug, Default, PartialEq)]
struct NodePrivate {
    instance: u64,
    /// Groups whose records the registered incarnation of its data process has lost.
    damaged: BTreeSet<GroupId>,
    maintenance: bool,
    departure: Departure,
    /// The run of xsan-pool on the host of the node. 0: none.
    pool_server: u64,
    voting: Voting,
    /// The end of the log from which the cluster was recovered without this node.
    fenced_at: Option<LogPosition>,
    /// `fenced_at` before the node rejoined. A node that was interrupted asks again.
    rejoined_at: Option<LogPosition>,
    /// The last incarnation that flushed all stores when it stopped. 0: none.
    flushed: u64,
}

/// State of a volume that is not part of the map.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct VolumePrivate {
    /// The request that created the volume.
    request: u64,
    /// A change of its policy changes the volume.
    follows_policy: bool,
    /// The durability was chosen for this volume.
    own_durability: bool,
    /// The replica count was chosen for this volume.
    own_replica_count: bool,
    /// Limits that were chosen for this volume.
    own_limits: LimitsChange,
    /// A takeover has named the owner, who has not opened the volume yet.
    is_reserved: bool,
    /// The id of the snapshot that this snapshot is a copy of. 0: none.
    content_id: u64,
    /// Owner and permissions of a file, or of the directory of a parent's pool.
    owner: Option<FileOwner>,
    /// The limit of a parent's pool in percent of its size. 0: no limit. `None`: 100.
    overcommit_percent: Option<u32>,
    /// The last change of the size was a write behind the end.
    has_grown: bool,
    /// The volume surely has no data behind its end. Earlier releases left data there when it shrank.
    ends_clean: bool,
    /// No client has ever opened the volume, and it is no clone. So it has no data.
    is_unopened: bool,
    /// No schedule deletes this snapshot before this time.
    spared_until_unix_ms: u64,
    /// How often an operator has accepted a loss of its data.
    accepted_losses: u32,
    /// The number of the mirror that has it as a member, or in a point. 0: none.
    mirror: u32,
}

/// Whether a node is being removed from the cluster, and how.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Departure {
    #[default]
    Stays,
    /// The node is removed once its replicas have moved to other nodes.
    Leaving,
    /// The node is dead and does not return. Data that only this node held is lost.
    Lost,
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
    /// Lineages whose layers changed.
    pub lineages: BTreeSet<Lineage>,
    /// Whether settings, tasks, links or the feature level changed. All are in the head, which is always written.
    pub settings: bool,
    /// Whether object stores, buckets or keys changed.
    pub catalog: bool,
    pub roster: bool,
    pub nvme: bool,
    pub mirrors: BTreeSet<u32>,
}

impl Touched {
    pub fn is_empty(&self) -> bool {
        let no_object = self.nodes.is_empty()
            && self.pools.is_empty()
            && self.groups.is_empty()
            && self.volumes.is_empty()
            && self.policies.is_empty()
            && self.mirrors.is_empty()
            && self.lineages.is_empty();
        no_object && !self.settings && !self.catalog && !self.roster && !self.nvme
    }

    pub fn add(&mut self, other: Self) {
        self.nodes.extend(other.nodes);
        self.pools.extend(other.pools);
        self.groups.extend(other.groups);
        self.volumes.extend(other.volumes);
        self.policies.extend(other.policies);
        self.lineages.extend(other.lineages);
        self.settings |= other.settings;
        self.catalog |= other.catalog;
        self.roster |= other.roster;
        self.nvme |= other.nvme;
        self.mirrors.extend(other.mirrors);
    }
}

impl ClusterState {
    pub const fn map(&self) -> &ClusterMap {
        &self.map
    }

    pub const fn version(&self) -> MapVersion {
        self.map.version
    }

    /// Map version at which the present primary of the group took over.
    pub fn primary_since(&self, group: GroupId) -> MapVersion {
        self.primary_since.get(&group).copied().unwrap_or_default()
    }

    /// Whether the registered data process of `node` has lost records of `group`.
    pub fn is_damaged(&self, node: NodeId, group: GroupId) -> bool {
        self.nodes.get(&node).is_some_and(|private| private.damaged.contains(&group))
    }

    /// Whether the registered data process of `node` has lost records of any group.
    pub fn has_damage(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|private| !private.damaged.is_empty())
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
        self.voters = voters;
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
        let stays =
            |id| self.departure(id) == Departure::Stays && !self.is_fenced(id) && !left_out.contains(&id);
        let nodes = self.map.nodes.values().filter(|node| stays(node.id));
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
    fn next_version(&self) -> MapVersion {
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
