//! The encoding of commands and replies: messages of `raft.proto`, on disk and between nodes.
//!
//! Used by `raft` for its log and its messages, and by `membership::join`.
//!
//! Invariants
//! - `decode(encode(x)) == x`: every node applies the command that was proposed, also after a restart.

use std::time::Duration;

use prost::Message;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{Epoch, GroupId, Incarnation, Layer, Lineage, NodeId, StoreId, VolumeId};
use xsan_protocol::limits::GROUPS_PER_POOL;
use xsan_protocol::map::{
    Access, DamagedStore, DataProcess, Durability, MapError, Member, Merge, MoveStage, Volume,
};
use xsan_protocol::policy::Policy;
use xsan_protocol::proto;
use xsan_protocol::proto::command as body;

use super::Departure;
use super::command::{
    Command, GroupChange, NewClone, NewNode, NewSnapshots, NewVolume, Reply, SettingsChange, milliseconds,
};
use super::locks::Lock;
use super::scrub::ScrubEnd;

/// Why bytes are not a valid command or reply of this release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    #[error("the message cannot be decoded")]
    Encoding,
    #[error("{0}")]
    Map(#[from] MapError),
    #[error("{field} is missing or out of range")]
    Field { field: &'static str },
}

impl CommandError {
    pub const fn code(self) -> Code {
        Code::FrameInvalid
    }
}

fn narrow<T: TryFrom<u32>>(value: u32, field: &'static str) -> Result<T, CommandError> {
    T::try_from(value).map_err(|_| CommandError::Field { field })
}

impl Command {
    pub fn encode(&self) -> Vec<u8> {
        proto::Command::from(self).encode_to_vec()
    }

    /// # Errors
    /// 308 `FrameInvalid`: the bytes are not a command, or a newer release wrote them.
    pub fn decode(bytes: &[u8]) -> Result<Self, CommandError> {
        proto::Command::decode(bytes).map_err(|_| CommandError::Encoding)?.try_into()
    }
}

impl From<&Command> for proto::Command {
    fn from(command: &Command) -> Self {
        use proto::command::Body;
        let body = match command {
            Command::AddNode(new) => Body::AddNode(body::AddNode {
                cluster_id: new.cluster_id.clone(),
                name: new.name.clone(),
                address: new.address.to_string(),
                control_port: u32::from(new.control_port),
                failure_domain: new.failure_domain.clone(),
                instance: new.instance,
                founder: new.founder,
                feature_level: new.feature_level.to_message(),
            }),
            Command::DataStarted { node, process, damaged_stores, replaces } => {
                Body::DataStarted(body::DataStarted {
                    node: node.0,
                    process: Some(process.into()),
                    damaged_stores: damaged_stores.iter().map(proto::DamagedStore::from).collect(),
                    replaces: replaces.map_or(0, |incarnation| incarnation.0),
                })
            }
            Command::StoreFailed { node, incarnation, store } => Body::StoreFailed(body::StoreFailed {
                node: node.0,
                incarnation: incarnation.0,
                store: store.0,
            }),
            Command::ReconfigureGroups(changes) => Body::ReconfigureGroups(body::ReconfigureGroups {
                changes: changes.iter().map(body::GroupChange::from).collect(),
            }),
            Command::CreateVolume(new) => Body::CreateVolume(body::CreateVolume::from(new)),
            Command::ResizeVolume { name, size_bytes, allow_shrink } => {
                Body::ResizeVolume(body::ResizeVolume {
                    name: name.clone(),
                    size_bytes: *size_bytes,
                    allow_shrink: *allow_shrink,
                })
            }
            Command::DeleteVolume { volume } => Body::DeleteVolume(body::DeleteVolume { volume: volume.0 }),
            Command::ServePool { volume, pool } => {
                Body::ServePool(body::ServePool { volume: volume.0, pool: pool.clone() })
            }
            Command::LockFile { node, request } => {
                Body::LockFile(body::LockFile { node: node.0, request: Some(*request) })
            }
            Command::EndLockClaim { volume, nodes, granted } => Body::EndLockClaim(body::EndLockClaim {
                volume: volume.0,
                nodes: nodes.iter().map(|node| node.0).collect(),
                granted: *granted,
            }),
            Command::SetPoolServer { node, server, replaces } => Body::SetPoolServer(body::SetPoolServer {
                node: node.0,
                server: *server,
                replaces: *replaces,
            }),
            Command::RenameVolume { volume, name } => {
                Body::RenameVolume(body::RenameVolume { volume: volume.0, name: name.clone() })
            }
            Command::LimitVolume { volume, change } => {
                Body::LimitVolume(body::LimitVolume { volume: volume.0, change: Some(*change) })
            }
            Command::BeginTask(one) => Body::BeginTask(one.clone()),
            Command::ReportTask(one) => Body::ReportTask(*one),
            Command::EndTask(one) => Body::EndTask(*one),
            Command::CancelMove(one) => Body::CancelMove(*one),
            Command::BeginErasure(one) => Body::BeginErasure(*one),
            Command::EndErasure(one) => Body::EndErasure(*one),
            Command::RemovePool(one) => Body::RemovePool(*one),
            Command::InTask { task, command } => Body::InTask(Box::new(body::InTask {
                task: *task,
                command: Some(Box::new(Self::from(&**command))),
            })),
            Command::TakeHold(take) => Body::TakeHold(take.clone()),
            Command::EndHold(end) => Body::EndHold(*end),
            Command::ClaimHolds(claim) => Body::ClaimHolds(claim.clone()),
            Command::ResizeFile(resize) => Body::ResizeFile(*resize),
            Command::SetFileOwner(set) => Body::SetFileOwner(*set),
            Command::SetOvercommit(set) => Body::SetOvercommit(set.clone()),
            Command::CreatePolicy(change) => Body::CreatePolicy(change.clone()),
            Command::ChangePolicy(change) => Body::ChangePolicy(change.clone()),
            Command::DeletePolicy { name } => Body::DeletePolicy(body::DeletePolicy { name: name.clone() }),
            Command::SetPolicy { volume, policy, related } => Body::SetPolicy(body::SetPolicy {
                volume: volume.0,
                policy: policy.clone(),
                related: *related,
            }),
            Command::AdvanceMove { lineage, stage } => {
                Body::AdvanceMove(body::AdvanceMove { lineage: lineage.0, stage: *stage as u32 })
            }
            Command::BeginSnapshot(new) => Body::BeginSnapshot(new.into()),
            Command::EndSnapshot { request, taken } => {
                Body::EndSnapshot(body::EndSnapshot { request: *request, taken: *taken })
            }
            Command::CloneSnapshot(new) => Body::CloneSnapshot(body::CloneSnapshot {
                snapshot: new.snapshot.0,
                name: new.name.clone(),
                created_unix_ms: new.created_unix_ms,
                request: new.request,
            }),
            Command::RollBack { snapshot } => Body::RollBack(body::RollBack { snapshot: snapshot.0 }),
            Command::Flatten { volume } => Body::Flatten(body::Flatten { volume: volume.0 }),
            Command::DropLayer { lineage, merge } => Body::DropLayer(body::DropLayer {
                lineage: lineage.0,
                from: merge.from.0,
                into: merge.into.0,
            }),
            Command::Open { volume, node, incarnation, owner } => Body::Open(body::Open {
                volume: volume.clone(),
                node: node.0,
                incarnation: incarnation.0,
                owner: owner.clone(),
            }),
            Command::EndOpen { volume, node, owner, granted } => Body::EndOpen(body::EndOpen {
                volume: volume.0,
                node: node.0,
                owner: owner.clone(),
                granted: *granted,
            }),
            Command::Fence { volume, nodes } => Body::Fence(body::Fence {
                volume: volume.0,
                nodes: nodes.iter().map(|(node, _)| node.0).collect(),
                names: nodes.iter().map(|(_, name)| name.0).collect(),
            }),
            Command::TakeOver { volume, owner } => {
                Body::TakeOver(body::TakeOver { volume: volume.0, owner: owner.clone() })
            }
            Command::SetAccess { volume, access } => {
                Body::SetAccess(body::SetAccess { volume: volume.0, access: access.to_message() })
            }
            Command::Attach { volume, node, incarnation } => Body::Attach(body::Attach {
                volume: volume.clone(),
                node: node.0,
                incarnation: incarnation.0,
            }),
            Command::Detach { volume, node, incarnation, name } => Body::Detach(body::Detach {
                volume: volume.0,
                node: node.0,
                incarnation: incarnation.0,
                name: name.0,
            }),
            Command::SetMaintenance { node, on, force } => {
                Body::SetMaintenance(body::SetMaintenance { node: node.0, on: *on, force: *force })
            }
            Command::LeaveNode { node, departure } => Body::LeaveNode(body::LeaveNode {
                node: node.0,
                departure: proto::Departure::from(*departure) as i32,
            }),
            Command::RemoveNode { node } => Body::RemoveNode(body::RemoveNode { node: node.0 }),
            Command::ChangeSettings(change) => Body::ChangeSettings(body::ChangeSettings {
                down_out_interval_ms: change.down_out_interval.map_or(0, milliseconds),
                scrub_bytes_per_second: change.scrub_bytes_per_second,
                scrub_interval_ms: change.scrub_interval.map(milliseconds),
                deep_scrub_interval_ms: change.deep_scrub_interval.map(milliseconds),
                demote_slow_nodes: change.demote_slow_nodes,
                rebuild_weight: change.rebuild_weight,
                scrub_weight: change.scrub_weight,
                fill_limit_percent: change.fill_limit_percent.map_or(0, u32::from),
            }),
            Command::RequestScrubs { groups, request } => Body::WishScrubs(body::WishScrubs {
                groups: groups.iter().map(|group| group.0).collect(),
                wish: *request,
            }),
            Command::EndScrubs { unix_ms, ends } => Body::EndScrubs(body::EndScrubs {
                unix_ms: *unix_ms,
                scrubs: ends.iter().map(proto::ScrubReport::from).collect(),
            }),
            Command::RaiseFeatureLevel { level, nodes } => Body::RaiseFeatureLevel(body::RaiseFeatureLevel {
                level: level.to_message(),
                nodes: nodes.iter().map(|node| node.0).collect(),
            }),
        };
        Self { body: Some(body) }
    }
}

impl From<Departure> for proto::Departure {
    fn from(departure: Departure) -> Self {
        match departure {
            Departure::Stays => Self::Stays,
            Departure::Leaving => Self::Leaving,
            Departure::Lost => Self::Lost,
        }
    }
}

impl Departure {
    /// `None` if a newer release wrote the number.
    pub fn from_number(number: i32) -> Option<Self> {
        Some(match proto::Departure::try_from(number).ok()? {
            proto::Departure::Stays => Self::Stays,
            proto::Departure::Leaving => Self::Leaving,
            proto::Departure::Lost => Self::Lost,
        })
    }
}

impl From<&GroupChange> for body::GroupChange {
    fn from(change: &GroupChange) -> Self {
        Self {
            group: change.group.0,
            expected_epoch: change.expected.0,
            primary: change.primary.map_or(0, |node| node.0),
            members: change.members.iter().map(proto::Member::from).collect(),
            settle: change.settle,
        }
    }
}

impl From<&NewVolume> for body::CreateVolume {
    fn from(new: &NewVolume) -> Self {
        Self {
            name: new.name.clone(),
            size_bytes: new.size_bytes,
            replica_count: u32::from(new.replica_count),
            policy: new.policy.clone(),
            durability: new.durability.to_message(),
            created_unix_ms: new.created_unix_ms,
            request: new.request,
            group_count: u32::from(new.group_count),
            default_replica_count: u32::from(new.default_replica_count),
            durability_is_given: new.durability_is_given,
            access: new.access.to_message(),
        }
    }
}

impl From<&NewSnapshots> for body::BeginSnapshot {
    fn from(new: &NewSnapshots) -> Self {
        let snapshot =
            |(volume, name): &(VolumeId, String)| body::NewSnapshot { volume: volume.0, name: name.clone() };
        Self {
            snapshots: new.snapshots.iter().map(snapshot).collect(),
            content_id: new.content_id,
            created_unix_ms: new.created_unix_ms,
            request: new.request,
        }
    }
}

impl From<body::BeginSnapshot> for NewSnapshots {
    fn from(new: body::BeginSnapshot) -> Self {
        let snapshots = new.snapshots.into_iter().map(|new| (VolumeId(new.volume), new.name)).collect();
        Self {
            snapshots,
            content_id: new.content_id,
            created_unix_ms: new.created_unix_ms,
            request: new.request,
        }
    }
}

impl TryFrom<proto::Command> for Command {
    type Error = CommandError;

    fn try_from(command: proto::Command) -> Result<Self, CommandError> {
        use proto::command::Body;
        let missing = CommandError::Field { field: "command.body" };
        Ok(match command.body.ok_or(missing)? {
            Body::AddNode(new) => Self::AddNode(NewNode::try_from(new)?),
            Body::DataStarted(started) => {
                let process = started.process.ok_or(CommandError::Field { field: "process" })?;
                Self::DataStarted {
                    node: NodeId(started.node),
                    process: DataProcess::from_message(process, u64::from(started.node))?,
                    damaged_stores: started.damaged_stores.into_iter().map(DamagedStore::from).collect(),
                    replaces: (started.replaces != 0).then_some(Incarnation(started.replaces)),
                }
            }
            Body::StoreFailed(failed) => Self::StoreFailed {
                node: NodeId(failed.node),
                incarnation: Incarnation(failed.incarnation),
                store: StoreId(failed.store),
            },
            Body::ReconfigureGroups(batch) => {
                Self::ReconfigureGroups(batch.changes.into_iter().map(GroupChange::from).collect())
            }
            Body::CreateVolume(new) => Self::CreateVolume(NewVolume::try_from(new)?),
            Body::ResizeVolume(resize) => Self::ResizeVolume {
                name: resize.name,
                size_bytes: resize.size_bytes,
                allow_shrink: resize.allow_shrink,
            },
            Body::DeleteVolume(delete) => Self::DeleteVolume { volume: VolumeId(delete.volume) },
            Body::ServePool(serve) => Self::ServePool { volume: VolumeId(serve.volume), pool: serve.pool },
            Body::LockFile(lock) => Self::LockFile {
                node: NodeId(lock.node),
                request: lock.request.ok_or(CommandError::Field { field: "request" })?,
            },
            Body::EndLockClaim(end) => Self::EndLockClaim {
                volume: VolumeId(end.volume),
                nodes: end.nodes.into_iter().map(NodeId).collect(),
                granted: end.granted,
            },
            Body::SetPoolServer(set) => {
                Self::SetPoolServer { node: NodeId(set.node), server: set.server, replaces: set.replaces }
            }
            Body::BeginTask(one) => Self::BeginTask(one),
            Body::ReportTask(one) => Self::ReportTask(one),
            Body::EndTask(one) => Self::EndTask(one),
            Body::CancelMove(one) => Self::CancelMove(one),
            Body::BeginErasure(one) => Self::BeginErasure(one),
            Body::EndErasure(one) => Self::EndErasure(one),
            Body::RemovePool(one) => Self::RemovePool(one),
            Body::InTask(inner) => Self::InTask {
                task: inner.task,
                command: Box::new(Self::try_from(*inner.command.ok_or(missing)?)?),
            },
            Body::TakeHold(take) => Self::TakeHold(take),
            Body::EndHold(end) => Self::EndHold(end),
            Body::ClaimHolds(claim) => Self::ClaimHolds(claim),
            Body::ResizeFile(resize) => Self::ResizeFile(resize),
            Body::SetFileOwner(set) => Self::SetFileOwner(set),
            Body::SetOvercommit(set) => Self::SetOvercommit(set),
            Body::RenameVolume(rename) => {
                Self::RenameVolume { volume: VolumeId(rename.volume), name: rename.name }
            }
            Body::LimitVolume(limit) => Self::LimitVolume {
                volume: VolumeId(limit.volume),
                change: limit.change.ok_or(CommandError::Field { field: "change" })?,
            },
            Body::CreatePolicy(change) => Self::CreatePolicy(change),
            Body::ChangePolicy(change) => Self::ChangePolicy(change),
            Body::DeletePolicy(delete) => Self::DeletePolicy { name: delete.name },
            Body::SetPolicy(set) => {
                let (volume, related) = (VolumeId(set.volume), set.related);
                Self::SetPolicy { volume, policy: set.policy, related }
            }
            Body::AdvanceMove(advance) => {
                let stage =
                    MoveStage::from_number(advance.stage).ok_or(CommandError::Field { field: "stage" })?;
                Self::AdvanceMove { lineage: Lineage(advance.lineage), stage }
            }
            Body::BeginSnapshot(new) => Self::BeginSnapshot(new.into()),
            Body::EndSnapshot(end) => Self::EndSnapshot { request: end.request, taken: end.taken },
            Body::CloneSnapshot(new) => Self::CloneSnapshot(NewClone {
                snapshot: VolumeId(new.snapshot),
                name: new.name,
                created_unix_ms: new.created_unix_ms,
                request: new.request,
            }),
            Body::RollBack(back) => Self::RollBack { snapshot: VolumeId(back.snapshot) },
            Body::Flatten(flatten) => Self::Flatten { volume: VolumeId(flatten.volume) },
            Body::DropLayer(drop) => Self::DropLayer {
                lineage: Lineage(drop.lineage),
                merge: Merge { from: Layer(drop.from), into: Layer(drop.into) },
            },
            Body::Open(open) => Self::Open {
                volume: open.volume,
                node: NodeId(open.node),
                incarnation: Incarnation(open.incarnation),
                owner: open.owner,
            },
            Body::EndOpen(end) => Self::EndOpen {
                volume: VolumeId(end.volume),
                node: NodeId(end.node),
                owner: end.owner,
                granted: end.granted,
            },
            Body::Fence(fence) => Self::Fence {
                volume: VolumeId(fence.volume),
                nodes: fence.nodes.into_iter().map(NodeId).zip(fence.names.into_iter().map(Layer)).collect(),
            },
            Body::TakeOver(take) => Self::TakeOver { volume: VolumeId(take.volume), owner: take.owner },
            Body::SetAccess(set) => Self::SetAccess {
                volume: VolumeId(set.volume),
                access: Access::from_message(set.access).ok_or(CommandError::Field { field: "access" })?,
            },
            Body::Attach(attach) => Self::Attach {
                volume: attach.volume,
                node: NodeId(attach.node),
                incarnation: Incarnation(attach.incarnation),
            },
            Body::Detach(detach) => Self::Detach {
                volume: VolumeId(detach.volume),
                node: NodeId(detach.node),
                incarnation: Incarnation(detach.incarnation),
                name: Layer(detach.name),
            },
            Body::SetMaintenance(set) => {
                Self::SetMaintenance { node: NodeId(set.node), on: set.on, force: set.force }
            }
            Body::LeaveNode(leave) => Self::LeaveNode {
                node: NodeId(leave.node),
                departure: Departure::from_number(leave.departure)
                    .ok_or(CommandError::Field { field: "departure" })?,
            },
            Body::RemoveNode(remove) => Self::RemoveNode { node: NodeId(remove.node) },
            Body::ChangeSettings(settings) => {
                let interval = settings.down_out_interval_ms;
                Self::ChangeSettings(SettingsChange {
                    down_out_interval: (interval != 0).then(|| Duration::from_millis(interval)),
                    scrub_bytes_per_second: settings.scrub_bytes_per_second,
                    scrub_interval: settings.scrub_interval_ms.map(Duration::from_millis),
                    deep_scrub_interval: settings.deep_scrub_interval_ms.map(Duration::from_millis),
                    demote_slow_nodes: settings.demote_slow_nodes,
                    rebuild_weight: settings.rebuild_weight,
                    scrub_weight: settings.scrub_weight,
                    fill_limit_percent: match settings.fill_limit_percent {
                        0 => None,
                        percent => Some(narrow(percent, "fill_limit_percent")?),
                    },
                })
            }
            Body::WishScrubs(scrubs) => Self::RequestScrubs {
                groups: scrubs.groups.into_iter().map(GroupId).collect(),
                request: scrubs.wish,
            },
            Body::EndScrubs(ended) => Self::EndScrubs {
                unix_ms: ended.unix_ms,
                ends: ended.scrubs.into_iter().map(ScrubEnd::try_from).collect::<Result<_, _>>()?,
            },
            Body::RaiseFeatureLevel(raise) => Self::RaiseFeatureLevel {
                level: FeatureLevel::from_message(raise.level),
                nodes: raise.nodes.into_iter().map(NodeId).collect(),
            },
        })
    }
}

impl TryFrom<body::AddNode> for NewNode {
    type Error = CommandError;

    fn try_from(new: body::AddNode) -> Result<Self, CommandError> {
        Ok(Self {
            cluster_id: new.cluster_id,
            name: new.name,
            address: new.address.parse().map_err(|_| CommandError::Field { field: "address" })?,
            control_port: narrow(new.control_port, "control_port")?,
            failure_domain: new.failure_domain,
            instance: new.instance,
            founder: new.founder,
            feature_level: FeatureLevel::from_message(new.feature_level),
        })
    }
}

impl From<body::GroupChange> for GroupChange {
    fn from(change: body::GroupChange) -> Self {
        Self {
            group: GroupId(change.group),
            expected: Epoch(change.expected_epoch),
            primary: (change.primary != 0).then_some(NodeId(change.primary)),
            members: change.members.into_iter().map(Member::from).collect(),
            settle: change.settle,
        }
    }
}

impl TryFrom<body::CreateVolume> for NewVolume {
    type Error = CommandError;

    fn try_from(new: body::CreateVolume) -> Result<Self, CommandError> {
        let group_count = match new.group_count {
            0 => GROUPS_PER_POOL,
            count => narrow(count, "group_count")?,
        };
        if !group_count.is_power_of_two() {
            return Err(CommandError::Field { field: "group_count" });
        }
        Ok(Self {
            name: new.name,
            size_bytes: new.size_bytes,
            replica_count: narrow(new.replica_count, "replica_count")?,
            policy: new.policy,
            durability: Durability::from_message(new.durability)
                .ok_or(CommandError::Field { field: "durability" })?,
            durability_is_given: new.durability_is_given,
            access: Access::from_message(new.access).ok_or(CommandError::Field { field: "access" })?,
            default_replica_count: narrow(new.default_replica_count, "default_replica_count")?,
            created_unix_ms: new.created_unix_ms,
            request: new.request,
            group_count,
        })
    }
}

impl Reply {
    pub fn encode(&self) -> Vec<u8> {
        use proto::command_reply::{Body, GroupsReconfigured};
        let body = match self {
            Self::Done => None,
            Self::Node(node) => Some(Body::Node(node.0)),
            Self::Volume(volume) => Some(Body::Volume(proto::Volume::from(&**volume))),
            Self::Policy(policy) => Some(Body::Policy(proto::Policy::from(&**policy))),
            Self::Groups { changed, refused } => {
                Some(Body::Groups(GroupsReconfigured { changed: *changed, refused: *refused }))
            }
            Self::Locks(locks) => {
                let locks = locks.iter().map(proto::FileLock::from).collect();
                Some(Body::Locks(proto::LockFileReply { locks, nodes: Vec::new() }))
            }
            Self::Task(task) => Some(Body::Task((**task).clone())),
            Self::TaskEnded(outcome) => {
                Some(Body::TaskEnded(proto::EndTaskReply { outcome: (*outcome).into() }))
            }
            Self::Refused(refusal) => Some(Body::Refused(refusal.into())),
        };
        proto::CommandReply { body }.encode_to_vec()
    }

    /// # Errors
    /// 308 `FrameInvalid`: the bytes are not a reply, or a newer release wrote them.
    pub fn decode(bytes: &[u8]) -> Result<Self, CommandError> {
        use proto::command_reply::Body;
        let reply = proto::CommandReply::decode(bytes).map_err(|_| CommandError::Encoding)?;
        Ok(match reply.body {
            None => Self::Done,
            Some(Body::Node(node)) => Self::Node(NodeId(node)),
            Some(Body::Volume(volume)) => Self::Volume(Box::new(Volume::try_from(volume)?)),
            Some(Body::Policy(policy)) => Self::Policy(Box::new(
                Policy::from_message(policy).ok_or(CommandError::Field { field: "policy" })?,
            )),
            Some(Body::Groups(groups)) => Self::Groups { changed: groups.changed, refused: groups.refused },
            Some(Body::Locks(reply)) => Self::Locks(reply.locks.into_iter().map(Lock::from).collect()),
            Some(Body::Task(task)) => Self::Task(Box::new(task)),
            Some(Body::TaskEnded(ended)) => Self::TaskEnded(ended.outcome()),
            Some(Body::Refused(detail)) => Self::Refused(detail.into()),
        })
    }
}

/// Serializes a type as the hexadecimal text of its own encoding.
/// openraft sends JSON between nodes, so commands and replies need serde.
/// With this macro, the proto file is the only declaration of the format, on the wire and on disk.
macro_rules! serde_as_hex {
    ($type:ty) => {
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&hex(&self.encode()))
            }
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                use serde::de::Error;
                let text = <std::borrow::Cow<'de, str>>::deserialize(deserializer)?;
                let bytes = unhex(&text).ok_or_else(|| D::Error::custom("not hexadecimal"))?;
                <$type>::decode(&bytes).map_err(D::Error::custom)
            }
        }
    };
}

serde_as_hex!(Command);
serde_as_hex!(Reply);

fn hex(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let digits = |byte: &u8| [DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]];
    bytes.iter().flat_map(digits).map(char::from).collect()
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    if !text.len().is_multiple_of(2) {
        return None;
    }
    text.as_bytes().chunks_exact(2).map(|pair| Some((digit(pair[0])? << 4) | digit(pair[1])?)).collect()
}
