//! Commands that change the cluster state, and their replies.
//!
//! Created by `api`, `membership`, `link` and `controller`; carried by `raft`; applied by `state`.
//! `command_encoding` turns them into bytes and back.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{Epoch, GroupId, Incarnation, Layer, Lineage, NodeId, StoreId, VolumeId};
use xsan_protocol::map::{Access, DamagedStore, DataProcess, Durability, Member, Merge, MoveStage, Volume};
use xsan_protocol::policy::Policy;
use xsan_protocol::proto;

use super::Departure;
use super::error::Refusal;
use super::locks::Lock;
use super::scrub::ScrubEnd;

#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    AddNode(NewNode),
    /// A data process has started.
    /// Refused unless the node is still registered with the incarnation `replaces`.
    DataStarted {
        node: NodeId,
        process: DataProcess,
        damaged_stores: Vec<DamagedStore>,
        replaces: Option<Incarnation>,
    },
    StoreFailed {
        node: NodeId,
        incarnation: Incarnation,
        store: StoreId,
    },
    ReconfigureGroups(Vec<GroupChange>),
    CreateVolume(NewVolume),
    ResizeVolume {
        name: String,
        size_bytes: u64,
        allow_shrink: bool,
    },
    /// Deletes a volume by its id, not by its name.
    /// Before a retry, another volume may have taken the name.
    DeleteVolume {
        volume: VolumeId,
    },
    /// Renames a volume by its id. Proposed from feature level `POLICIES` on.
    RenameVolume {
        volume: VolumeId,
        name: String,
    },
    /// Makes a volume the parent of a libvirt pool. Proposed from feature level `POLICIES` on.
    ServePool {
        volume: VolumeId,
        pool: String,
    },
    /// Locks bytes of a file for a program on the host of `node`, or unlocks, tests or lists them.
    /// Commands about locks are proposed from feature level `POLICIES` on.
    LockFile {
        node: NodeId,
        request: proto::LockFileRequest,
    },
    /// Ends a claim to a file that is locked by nodes whose hosts may be dead.
    EndLockClaim {
        volume: VolumeId,
        nodes: Vec<NodeId>,
        /// The locks of these nodes end.
        granted: bool,
    },
    /// Registers a run of xsan-pool in place of `replaces`. 0: none.
    SetPoolServer {
        node: NodeId,
        server: u64,
        replaces: u64,
    },
    /// Commands about holds and files are proposed from feature level `HOLDS` on.
    TakeHold(proto::command::TakeHold),
    EndHold(proto::command::EndHold),
    ClaimHolds(proto::command::ClaimHolds),
    ResizeFile(proto::ResizeFileRequest),
    SetFileOwner(proto::SetFileOwnerRequest),
    SetOvercommit(proto::SetOvercommitRequest),
    /// Commands about long work are proposed from feature level `HOLDS` on.
    BeginTask(proto::command::BeginTask),
    ReportTask(proto::command::ReportTask),
    InTask {
        task: u64,
        command: Box<Command>,
    },
    EndTask(proto::command::EndTask),
    CancelMove(proto::command::CancelMove),
    BeginErasure(proto::command::BeginErasure),
    EndErasure(proto::command::EndErasure),
    RemovePool(proto::command::RemovePool),
    /// Changes the limits of a volume's I/O. Proposed from feature level `POLICIES` on.
    LimitVolume {
        volume: VolumeId,
        change: proto::LimitsChange,
    },
    /// Commands about policies are proposed from feature level `POLICIES` on.
    CreatePolicy(proto::PolicyChange),
    ChangePolicy(proto::PolicyChange),
    DeletePolicy {
        name: String,
    },
    /// Gives a volume another policy, with all its values.
    SetPolicy {
        volume: VolumeId,
        policy: String,
        /// Also for all volumes that share its data.
        related: bool,
    },
    /// Freezes volumes, to take snapshots of all of them at one point in time.
    /// Commands about snapshots are proposed from feature level `POLICIES` on.
    BeginSnapshot(NewSnapshots),
    /// Ends the request: the snapshots exist now, or were not taken. The volumes take writes again.
    EndSnapshot {
        request: u64,
        taken: bool,
    },
    /// Creates a volume with the content of a snapshot.
    CloneSnapshot(NewClone),
    /// Gives a volume the content of one of its snapshots.
    RollBack {
        snapshot: VolumeId,
    },
    /// Drops an empty layer: its units have moved to the layer below.
    DropLayer {
        lineage: Lineage,
        merge: Merge,
    },
    /// Begins the next stage of a move between pools.
    AdvanceMove {
        lineage: Lineage,
        /// The present stage.
        stage: MoveStage,
    },
    /// Detaches a clone from its snapshot, which can then be deleted.
    Flatten {
        volume: VolumeId,
    },
    /// Attaches a volume to a data process, from feature level `POLICIES` on.
    /// If others have used the volume, this takes effect with `EndOpen`.
    Open {
        volume: String,
        node: NodeId,
        incarnation: Incarnation,
        owner: String,
    },
    /// Ends an open that had to wait.
    EndOpen {
        volume: VolumeId,
        node: NodeId,
        owner: String,
        granted: bool,
    },
    /// Ends the right of nodes to use a volume: their data processes are dead, or surely have no lease.
    /// Each node comes with the layer that names the volume in its requests.
    Fence {
        volume: VolumeId,
        nodes: Vec<(NodeId, Layer)>,
    },
    /// Ends the right of all other owners to use an exclusive volume, or that of dead nodes to use another one.
    TakeOver {
        volume: VolumeId,
        owner: String,
    },
    SetAccess {
        volume: VolumeId,
        access: Access,
    },
    /// Attaches a volume to a data process, below feature level `POLICIES`.
    /// Refused unless that incarnation is registered.
    Attach {
        volume: String,
        node: NodeId,
        incarnation: Incarnation,
    },
    /// Detaches a volume from a data process that has closed it.
    /// Ignored unless that incarnation is registered: an earlier one has no attached volumes.
    Detach {
        volume: VolumeId,
        node: NodeId,
        incarnation: Incarnation,
        /// The layer that named the volume in its requests. If the node has attached it again, nothing happens.
        name: Layer,
    },
    SetMaintenance {
        node: NodeId,
        on: bool,
        /// Starts maintenance even if groups then have too few live replicas.
        force: bool,
    },
    /// Starts the removal of a node, or cancels it.
    LeaveNode {
        node: NodeId,
        departure: Departure,
    },
    /// Removes a node from the map, once it holds no replica and has no vote.
    RemoveNode {
        node: NodeId,
    },
    ChangeSettings(SettingsChange),
    /// Requests scrubs of groups. Without `request`, an earlier one is cancelled.
    RequestScrubs {
        groups: Vec<GroupId>,
        request: Option<proto::ScrubWish>,
    },
    /// Records the ended scrubs of one node.
    EndScrubs {
        unix_ms: u64,
        ends: Vec<ScrubEnd>,
    },
    /// Raises the feature level at the end of an upgrade.
    /// Refused unless `nodes` are exactly the nodes of the cluster. The proposer asked them all.
    RaiseFeatureLevel {
        level: FeatureLevel,
        nodes: Vec<NodeId>,
    },
}

/// New values of settings. `None` keeps the present value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SettingsChange {
    pub down_out_interval: Option<Duration>,
    pub scrub_bytes_per_second: Option<u64>,
    /// Zero turns periodic scrubs off.
    pub scrub_interval: Option<Duration>,
    pub deep_scrub_interval: Option<Duration>,
    pub demote_slow_nodes: Option<bool>,
    /// Ignored below feature level `SPACE`. `api` refuses it there.
    pub fill_limit_percent: Option<u8>,
    /// Both weights are ignored below feature level `POLICIES`. `api` refuses them there.
    pub rebuild_weight: Option<u32>,
    pub scrub_weight: Option<u32>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct NewNode {
    pub cluster_id: String,
    pub name: String,
    pub address: IpAddr,
    pub control_port: u16,
    pub failure_domain: String,
    /// Random number of the node's data directory.
    /// It distinguishes a repeated request from a request of another node with the same name.
    pub instance: u64,
    /// This node founds the cluster. Other nodes can join only after it has.
    pub founder: bool,
    /// The highest feature level that its release can follow.
    pub feature_level: FeatureLevel,
}

/// The next configuration of one group. Refused unless the group is at epoch `expected`.
#[derive(Clone, Debug, PartialEq)]
pub struct GroupChange {
    pub group: GroupId,
    pub expected: Epoch,
    pub primary: Option<NodeId>,
    pub members: Vec<Member>,
    /// The present epoch is settled: former members are dropped, and nothing else changes.
    pub settle: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub struct NewVolume {
    pub name: String,
    pub size_bytes: u64,
    /// 0: the policy decides. Below feature level `POLICIES`, it is never 0.
    pub replica_count: u8,
    /// The replica count if neither the request nor the policy has one.
    pub default_replica_count: u8,
    pub policy: String,
    pub durability: Durability,
    /// Whether the durability holds whatever the policy says. `EveryWrite` always does.
    pub durability_is_given: bool,
    pub access: Access,
    pub created_unix_ms: u64,
    /// Random number of the request. A repeated request creates no second volume.
    pub request: u64,
    /// Number of groups of the pool, a power of two. Used only if the volume is the first of its pool.
    pub group_count: u16,
}

/// A request for snapshots at one point in time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NewSnapshots {
    /// The volumes, each with the name of its snapshot.
    pub snapshots: Vec<(VolumeId, String)>,
    pub created_unix_ms: u64,
    /// Random number of the request. A repeated request takes no second snapshot.
    pub request: u64,
    /// The volumes are copies of the snapshot with this id. 0: they are not.
    pub content_id: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub struct NewClone {
    pub snapshot: VolumeId,
    pub name: String,
    pub created_unix_ms: u64,
    /// Random number of the request. A repeated request creates no second volume.
    pub request: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Done,
    Node(NodeId),
    Volume(Box<Volume>),
    Policy(Box<Policy>),
    Groups {
        changed: u32,
        refused: u32,
    },
    /// Locks that refuse the request, or all locks if they were asked for.
    Locks(Vec<Lock>),
    Task(Box<proto::Task>),
    TaskEnded(proto::TaskOutcome),
    Refused(Refusal),
}

/// Whole milliseconds, the unit in which settings are stored.
pub fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddNode(new) => write!(f, "add node {}", new.name),
            Self::DataStarted { node, process, .. } => {
                write!(f, "data process {} of node {node} started", process.incarnation)
            }
            Self::StoreFailed { node, store, .. } => write!(f, "store {store} of node {node} failed"),
            Self::ReconfigureGroups(changes) => write!(f, "reconfigure {} groups", changes.len()),
            Self::CreateVolume(new) => write!(f, "create volume {}", new.name),
            Self::ResizeVolume { name, size_bytes, .. } => write!(f, "resize volume {name} to {size_bytes}"),
            Self::DeleteVolume { volume } => write!(f, "delete volume {volume}"),
            Self::ServePool { volume, pool } => write!(f, "volume {volume} serves pool {pool}"),
            Self::LockFile { node, request } => {
                write!(f, "{:?} for file {} at node {node}", request.action(), request.volume)
            }
            Self::EndLockClaim { volume, nodes, granted } => {
                let result = if *granted { "end" } else { "stay" };
                write!(f, "locks of volume {volume} by nodes {nodes:?} {result}")
            }
            Self::SetPoolServer { node, server, .. } => {
                write!(f, "run {server:x} of xsan-pool serves at node {node}")
            }
            Self::BeginTask(_) => f.write_str("begin a task"),
            Self::ReportTask(_) => f.write_str("a task reports"),
            Self::InTask { task, command } => write!(f, "in task {task}: {command}"),
            Self::EndTask(end) => write!(f, "end task {}", end.task),
            Self::CancelMove(cancel) => write!(f, "cancel the move of lineage {}", cancel.lineage),
            Self::BeginErasure(begin) => write!(f, "erase behind the end of volume {}", begin.volume),
            Self::EndErasure(end) => write!(f, "end the erasure of volume {}", end.volume),
            Self::RemovePool(remove) => write!(f, "remove pool {}", remove.pool),
            Self::TakeHold(take) => write!(f, "a guest holds volume {}", take.volume),
            Self::EndHold(end) => write!(f, "run {:x} no longer holds volume {}", end.run, end.volume),
            Self::ClaimHolds(claim) => {
                write!(f, "claim volume {} from nodes {:?}", claim.volume, claim.nodes)
            }
            Self::ResizeFile(resize) => write!(f, "resize file {} to {}", resize.volume, resize.size_bytes),
            Self::SetFileOwner(set) => write!(f, "set the owner of file {}", set.volume),
            Self::SetOvercommit(set) => write!(f, "overcommit pool {} to {} %", set.pool, set.percent),
            Self::RenameVolume { volume, name } => write!(f, "rename volume {volume} to {name}"),
            Self::LimitVolume { volume, .. } => write!(f, "limit volume {volume}"),
            Self::CreatePolicy(change) => write!(f, "create policy {}", change.name),
            Self::ChangePolicy(change) => write!(f, "change policy {}", change.name),
            Self::DeletePolicy { name } => write!(f, "delete policy {name}"),
            Self::SetPolicy { volume, policy, .. } => write!(f, "give volume {volume} policy {policy}"),
            Self::BeginSnapshot(new) => {
                let volumes: Vec<_> =
                    new.snapshots.iter().map(|(volume, name)| format!("{volume}@{name}")).collect();
                write!(f, "begin snapshots {}", volumes.join(" "))
            }
            Self::EndSnapshot { request, taken } => {
                write!(
                    f,
                    "end snapshots of request {request:x}, {}",
                    if *taken { "taken" } else { "not taken" }
                )
            }
            Self::CloneSnapshot(new) => write!(f, "clone snapshot {} as {}", new.snapshot, new.name),
            Self::RollBack { snapshot } => write!(f, "roll back to snapshot {snapshot}"),
            Self::DropLayer { lineage, merge } => write!(f, "drop layer {} of lineage {lineage}", merge.from),
            Self::AdvanceMove { lineage, stage } => {
                write!(f, "end stage {stage:?} of the move of lineage {lineage}")
            }
            Self::Flatten { volume } => write!(f, "flatten volume {volume}"),
            Self::Open { volume, node, .. } => write!(f, "open volume {volume} at node {node}"),
            Self::EndOpen { volume, node, granted, .. } => {
                let result = if *granted { "granted" } else { "refused" };
                write!(f, "open of volume {volume} at node {node} {result}")
            }
            Self::Fence { volume, nodes } => write!(f, "fence volume {volume} from nodes {nodes:?}"),
            Self::TakeOver { volume, owner } => write!(f, "take over volume {volume} for {owner:?}"),
            Self::SetAccess { volume, access } => write!(f, "access to volume {volume}: {access:?}"),
            Self::Attach { volume, node, .. } => write!(f, "attach volume {volume} to node {node}"),
            Self::Detach { volume, node, .. } => write!(f, "detach volume {volume} from node {node}"),
            Self::SetMaintenance { node, on, .. } => {
                write!(f, "maintenance of node {node} {}", if *on { "on" } else { "off" })
            }
            Self::LeaveNode { node, departure } => write!(f, "node {node}: {departure:?}"),
            Self::RemoveNode { node } => write!(f, "remove node {node}"),
            Self::ChangeSettings(_) => f.write_str("change settings"),
            Self::RequestScrubs { groups, .. } => write!(f, "request scrubs of {} groups", groups.len()),
            Self::EndScrubs { ends, .. } => write!(f, "{} scrubs ended", ends.len()),
            Self::RaiseFeatureLevel { level, .. } => write!(f, "raise the feature level to {level}"),
        }
    }
}
