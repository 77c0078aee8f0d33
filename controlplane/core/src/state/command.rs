//! Commands that change the cluster state, and their replies.
//!
//! A command is a message of `state.proto`. Its handler is the method of `ClusterState` with the name of its field.
//! Created by `api`, `membership`, `link`, `guests` and `leader`; carried by `raft`; applied by `state`.
//!
//! A few messages also have a typed form here, for code that computes with their values.

use std::net::IpAddr;
use std::time::Duration;

use prost::Message;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xsan_formats::cold::Keeper;
pub use xsan_formats::command::{Command, CommandError};
use xsan_formats::command::{deserialize_hex, serialize_hex};
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{Epoch, GroupId, NodeId, VolumeId};
use xsan_formats::limits::{GROUPS_PER_POOL, is_group_count};
use xsan_formats::map::{Access, Durability, Group, Member, Volume};
use xsan_formats::policy::Policy;
use xsan_formats::proto;
pub use xsan_formats::proto::command::*;

use super::error::Refusal;
use super::locks::Lock;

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
    /// Ignored below feature level `HOMES`. `api` refuses it there.
    pub home_delay: Option<Duration>,
    /// Both delays are ignored below feature level `GUARDS`. `api` refuses them there.
    pub link_trust_delay: Option<Duration>,
    /// Zero lets all pools keep their number of groups.
    pub group_count_delay: Option<Duration>,
    /// Ignored below feature level `GUESTS`. `api` refuses it there.
    pub guest_restart_delay: Option<Duration>,
}

impl From<SettingsChange> for ChangeSettings {
    fn from(change: SettingsChange) -> Self {
        Self {
            down_out_interval_ms: change.down_out_interval.map_or(0, milliseconds),
            scrub_bytes_per_second: change.scrub_bytes_per_second,
            scrub_interval_ms: change.scrub_interval.map(milliseconds),
            deep_scrub_interval_ms: change.deep_scrub_interval.map(milliseconds),
            demote_slow_nodes: change.demote_slow_nodes,
            rebuild_weight: change.rebuild_weight,
            scrub_weight: change.scrub_weight,
            home_delay_ms: change.home_delay.map(milliseconds),
            link_trust_delay_ms: change.link_trust_delay.map(milliseconds),
            group_count_delay_ms: change.group_count_delay.map(milliseconds),
            guest_restart_delay_ms: change.guest_restart_delay.map(milliseconds),
            fill_limit_percent: change.fill_limit_percent.map_or(0, u32::from),
        }
    }
}

impl TryFrom<&ChangeSettings> for SettingsChange {
    type Error = CommandError;

    fn try_from(settings: &ChangeSettings) -> Result<Self, CommandError> {
        let interval = settings.down_out_interval_ms;
        Ok(Self {
            down_out_interval: (interval != 0).then(|| Duration::from_millis(interval)),
            scrub_bytes_per_second: settings.scrub_bytes_per_second,
            scrub_interval: settings.scrub_interval_ms.map(Duration::from_millis),
            deep_scrub_interval: settings.deep_scrub_interval_ms.map(Duration::from_millis),
            demote_slow_nodes: settings.demote_slow_nodes,
            rebuild_weight: settings.rebuild_weight,
            scrub_weight: settings.scrub_weight,
            home_delay: settings.home_delay_ms.map(Duration::from_millis),
            link_trust_delay: settings.link_trust_delay_ms.map(Duration::from_millis),
            group_count_delay: settings.group_count_delay_ms.map(Duration::from_millis),
            guest_restart_delay: settings.guest_restart_delay_ms.map(Duration::from_millis),
            fill_limit_percent: match settings.fill_limit_percent {
                0 => None,
                percent => Some(narrow(percent, "fill_limit_percent")?),
            },
        })
    }
}

/// The typed form of `AddNode`.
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

impl From<NewNode> for AddNode {
    fn from(new: NewNode) -> Self {
        Self {
            cluster_id: new.cluster_id,
            name: new.name,
            address: new.address.to_string(),
            control_port: u32::from(new.control_port),
            failure_domain: new.failure_domain,
            instance: new.instance,
            founder: new.founder,
            feature_level: new.feature_level.to_message(),
            ..Self::default()
        }
    }
}

impl TryFrom<&AddNode> for NewNode {
    type Error = CommandError;

    fn try_from(new: &AddNode) -> Result<Self, CommandError> {
        Ok(Self {
            cluster_id: new.cluster_id.clone(),
            name: new.name.clone(),
            address: new.address.parse().map_err(|_| CommandError::Field { field: "address" })?,
            control_port: narrow(new.control_port, "control_port")?,
            failure_domain: new.failure_domain.clone(),
            instance: new.instance,
            founder: new.founder,
            feature_level: FeatureLevel::from_message(new.feature_level),
        })
    }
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

impl FromIterator<GroupChange> for ReconfigureGroups {
    fn from_iter<I: IntoIterator<Item = GroupChange>>(changes: I) -> Self {
        let message = |change: GroupChange| proto::command::GroupChange {
            group: change.group.0,
            expected_epoch: change.expected.0,
            primary: change.primary.map_or(0, |node| node.0),
            members: change.members.iter().map(proto::Member::from).collect(),
            settle: change.settle,
        };
        Self { changes: changes.into_iter().map(message).collect() }
    }
}

impl From<&proto::command::GroupChange> for GroupChange {
    fn from(change: &proto::command::GroupChange) -> Self {
        Self {
            group: GroupId(change.group),
            expected: Epoch(change.expected_epoch),
            primary: (change.primary != 0).then_some(NodeId(change.primary)),
            members: change.members.iter().copied().map(Member::from).collect(),
            settle: change.settle,
        }
    }
}

/// The next keepers of one group. Refused unless the group is at epoch `expected`.
#[derive(Clone, Debug, PartialEq)]
pub struct KeeperChange {
    pub group: GroupId,
    pub expected: Epoch,
    pub keepers: Vec<Keeper>,
}

impl KeeperChange {
    /// Begins with the keepers that the group has.
    pub fn of(group: &Group) -> Self {
        Self { group: group.id, expected: group.epoch, keepers: group.keepers.clone() }
    }

    /// Lets the selected incoming keepers replace the present ones of their positions.
    pub fn switch(&mut self, is_selected: impl Fn(&Keeper) -> bool) {
        for new in self.keepers.clone().into_iter().filter(|keeper| keeper.is_incoming && is_selected(keeper))
        {
            self.keepers.retain(|keeper| keeper.position != new.position);
            self.keepers.push(Keeper { is_incoming: false, ..new });
        }
        self.keepers.sort_unstable();
    }
}

impl FromIterator<KeeperChange> for ChangeKeepers {
    fn from_iter<I: IntoIterator<Item = KeeperChange>>(changes: I) -> Self {
        let message = |change: KeeperChange| proto::command::KeeperChange {
            group: change.group.0,
            expected_epoch: change.expected.0,
            keepers: change.keepers.into_iter().map(Keeper::to_message).collect(),
        };
        Self { changes: changes.into_iter().map(message).collect() }
    }
}

impl TryFrom<&proto::command::KeeperChange> for KeeperChange {
    type Error = CommandError;

    fn try_from(change: &proto::command::KeeperChange) -> Result<Self, CommandError> {
        let keepers: Option<_> = change.keepers.iter().copied().map(Keeper::from_message).collect();
        let keepers = keepers.ok_or(CommandError::Field { field: "keepers" })?;
        Ok(Self { group: GroupId(change.group), expected: Epoch(change.expected_epoch), keepers })
    }
}

/// The typed form of `CreateVolume`.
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

impl From<NewVolume> for CreateVolume {
    fn from(new: NewVolume) -> Self {
        Self {
            name: new.name,
            size_bytes: new.size_bytes,
            replica_count: u32::from(new.replica_count),
            policy: new.policy,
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

impl TryFrom<&CreateVolume> for NewVolume {
    type Error = CommandError;

    fn try_from(new: &CreateVolume) -> Result<Self, CommandError> {
        let group_count = match new.group_count {
            0 => GROUPS_PER_POOL,
            count => narrow(count, "group_count")?,
        };
        if !is_group_count(group_count) {
            return Err(CommandError::Field { field: "group_count" });
        }
        Ok(Self {
            name: new.name.clone(),
            size_bytes: new.size_bytes,
            replica_count: narrow(new.replica_count, "replica_count")?,
            policy: new.policy.clone(),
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

impl From<NewSnapshots> for BeginSnapshot {
    fn from(new: NewSnapshots) -> Self {
        let snapshot = |(volume, name): (VolumeId, String)| NewSnapshot { volume: volume.0, name };
        Self {
            snapshots: new.snapshots.into_iter().map(snapshot).collect(),
            content_id: new.content_id,
            created_unix_ms: new.created_unix_ms,
            request: new.request,
        }
    }
}

impl From<BeginSnapshot> for NewSnapshots {
    fn from(new: BeginSnapshot) -> Self {
        let snapshots = new.snapshots.into_iter().map(|new| (VolumeId(new.volume), new.name)).collect();
        Self {
            snapshots,
            content_id: new.content_id,
            created_unix_ms: new.created_unix_ms,
            request: new.request,
        }
    }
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

impl Serialize for Reply {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serialize_hex(&self.encode(), serializer)
    }
}

impl<'de> Deserialize<'de> for Reply {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserialize_hex(deserializer, Self::decode)
    }
}

/// Whole milliseconds, the unit in which settings are stored.
pub fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn narrow<T: TryFrom<u32>>(value: u32, field: &'static str) -> Result<T, CommandError> {
    T::try_from(value).map_err(|_| CommandError::Field { field })
}
