//! Why the cluster state refuses a command: typed errors that name their object.
//!
//! A `StateError` becomes a `Refusal` (number, object, sentence) when the reply is created.
//! The `Refusal` crosses the wire and reaches the user.

use xsan_formats::cold::ErasureCode;
use xsan_formats::command::CommandError;
use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{GroupId, NodeId, VolumeId};
use xsan_formats::limits::{
    CLAIMS_MAX, HOLDS_MAX, NAME_BYTES_MAX, NODES_MAX, POLICIES_MAX, POOLS_MAX, REPLICAS_MAX,
    SNAPSHOT_NAME_BYTES_MAX, TASKS_MAX, VOLUME_BYTES_MAX,
};
use xsan_formats::objects::describe_volume;
use xsan_formats::placement::PlacementError;
use xsan_formats::policy::Media;
use xsan_formats::proto;
use xsan_formats::units::SECTOR_SIZE;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    #[error(
        "{what} name {name:?} must be 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' or '-', the first a letter or digit"
    )]
    NameInvalid { what: &'static str, name: String },
    #[error(
        "file name {name:?} must be 1 to {NAME_BYTES_MAX} bytes with its pool, without control characters and any of / @ ~"
    )]
    FileNameInvalid { name: String },
    #[error("there is no libvirt pool {pool}; xsan-cli libvirt list-pools shows the pools")]
    PoolNotFound { pool: String },
    #[error("libvirt pool {pool} belongs to volume {parent} already")]
    PoolExists { pool: String, parent: String },
    #[error("libvirt pool {pool} still has files, for example {file}")]
    PoolInUse { pool: String, file: String },
    #[error(
        "the files of libvirt pool {pool} would have {wanted} bytes together, and its parent volume {parent} allows {limit}"
    )]
    PoolFull { pool: String, parent: String, wanted: u64, limit: u64 },
    #[error("the request is for cluster {found}, this is cluster {expected}")]
    ClusterIdMismatch { found: String, expected: String },
    #[error(
        "node {name} has a newer state than the one from which the cluster was recovered, so its stores cannot be used; remove it with xsan-cli node remove --force, and join it as a new node"
    )]
    AheadOfRecovery { name: String },
    #[error("some groups for its number of replicas are only on nodes that the recovery has fenced")]
    PoolStranded { name: String },
    #[error(
        "{store} has lost data, so it takes no new bucket and no other policy; a new bucket can name another --store"
    )]
    StoreDataLost { store: String },
    #[error("volume {name} has lost blocks, so it cannot move or grow")]
    BlocksLost { name: String },
    #[error("the cluster is being founded; try again in a moment")]
    NotFounded,
    #[error("node id {name} belongs to another node of the cluster already; choose another")]
    NodeIdTaken { name: String },
    #[error("the cluster has {NODES_MAX} nodes already")]
    ClusterFull,
    #[error("node {node} is not in the cluster")]
    NodeNotFound { node: NodeId },
    #[error("volume {name} exists already; choose another name")]
    VolumeExists { name: String },
    #[error("volume {name} does not exist; xsan-cli volume list shows the volumes")]
    VolumeNotFound { name: String },
    #[error("volume {id} does not exist")]
    VolumeIdNotFound { id: VolumeId },
    #[error("volume {name} is attached to {}; detach it first", nodes.join(", "))]
    VolumeAttached { name: String, nodes: Vec<String> },
    #[error(
        "volume {name} is exclusive, and {owner} {}, or take it over with xsan-cli volume takeover",
        if nodes.is_empty() { "has not closed it and may come back; stop that client".to_owned() } else { format!("has it open at {}; close it there", nodes.join(", ")) }
    )]
    VolumeOwned { name: String, owner: String, nodes: Vec<String> },
    #[error(
        "volume {name} has one writing host, and that is {writer}; close the volume there, or run xsan-cli volume takeover if that \
         client has ended; for a cluster file system, run xsan-cli volume set {name} --access shared"
    )]
    VolumeWritten { name: String, writer: String },
    #[error(
        "volume {name} has one writing host, and that is NVMe host {host}; unexport it there, or export it with --read-only or \
         --migrate; for a cluster file system, run xsan-cli volume set {name} --access shared"
    )]
    VolumeWrittenByNvme { name: String, host: String },
    #[error(
        "volume {name} is a disk of running guest {}; stop the guest or detach the disk; to read it, take a snapshot; \
         if its host is dead, run volume takeover",
        guests.join(", ")
    )]
    VolumeHeld { name: String, guests: Vec<String> },
    #[error(
        "volume {name} is still in use by {}, which lost its connection when its node stopped, and may come back; \
         stop that client; if this error stays, run xsan-cli volume takeover {name}",
        clients.join(" and ")
    )]
    ClientsAbsent { name: String, clients: Vec<String> },
    #[error(
        "volume {name} got another content while {client} was not connected; \
         stop that client, then run xsan-cli volume takeover {name}"
    )]
    ClientOutdated { name: String, client: String },
    #[error(
        "snapshot {name} has the name of a scheduled one, so the schedule would delete it; choose another name"
    )]
    SnapshotNameReserved { name: String },
    #[error("guest {guest} has lost volume {name} to another client; end the guest with virsh destroy")]
    HoldLost { name: String, guest: String },
    #[error(
        "volume {name} is a disk of guest {}, whose saved memory would no longer fit it; \
         start the guest there and shut it down, or run virsh managedsave-remove there",
        guests.join(", ")
    )]
    VolumeSaved { name: String, guests: Vec<String> },
    #[error(
        "the saved memory of guest {guest} on this host no longer fits volume {name}; \
         run virsh managedsave-remove {guest} here"
    )]
    SaveOutdated { name: String, guest: String },
    #[error(
        "volume {name} is a disk of protected guest {}; detach it, undefine the guest, or run xsan-cli vm unprotect",
        guests.join(", ")
    )]
    VolumeOfGuest { name: String, guests: Vec<String> },
    #[error("guest {name} is unknown, or has no disk that is a volume; xsan-cli vm list shows the guests")]
    GuestNotFound { name: String },
    #[error("guest {name}: {problem}")]
    GuestRefused { name: String, problem: String },
    #[error("{HOLDS_MAX} guests use volume {name}, which is the limit; give further guests a clone")]
    TooManyHolds { name: String },
    #[error(
        "any client may open volume {name}; make it exclusive first, with xsan-cli volume set --access exclusive"
    )]
    NotExclusive { name: String },
    #[error(
        "{name} has live clients at {}; close it there: a takeover ends live clients of exclusive volumes only",
        nodes.join(", ")
    )]
    LiveClients { name: String, nodes: Vec<String> },
    #[error("the owner of a volume is named {name:?}; it must have 1 to {NAME_BYTES_MAX} visible characters")]
    OwnerInvalid { name: String },
    #[error("{CLAIMS_MAX} clients wait to open a volume; try again in a moment")]
    TooManyClaims,
    #[error("volume {name} is attached to {}, where clients know it by its name; close it there first", nodes.join(", "))]
    RenameAttached { name: String, nodes: Vec<String> },
    #[error("{object}: {field}: {value} {unit} is not between {min} and {max}")]
    FieldInvalid { object: String, field: &'static str, value: u64, unit: &'static str, min: u64, max: u64 },
    #[error("{object}: {field} needs {missing}")]
    FieldAlone { object: String, field: &'static str, missing: &'static str },
    #[error("policy {name} exists already; choose another name, or change it with xsan-cli policy set")]
    PolicyExists { name: String },
    #[error("policy {name} does not exist; xsan-cli policy list shows the policies")]
    PolicyNotFound { name: String },
    #[error("policy {name} is built in and cannot be deleted")]
    PolicyBuiltIn { name: String },
    #[error("policy {name}: this release does not know the value of {field}")]
    PolicyField { name: String, field: &'static str },
    #[error("policy {name} is used by {} volumes, for example {}", volumes.len(), volumes.first().map_or("", String::as_str))]
    PolicyInUse { name: String, volumes: Vec<String> },
    #[error("the minimum of {object} is {min} operations a second, and its maximum {max}")]
    MinimumAboveMaximum { object: String, min: u64, max: u64 },
    #[error(
        "with {}, the minimums of all replicas add up to {promised} operations a second; \
        the devices can promise {possible}",
        describe_volume(name)
    )]
    MinimumsTooHigh { name: String, promised: u64, possible: u64 },
    #[error(
        "{name} is in use by task {task} ({detail}); wait for its end, or run xsan-cli task cancel {task}"
    )]
    TaskRunning { name: String, task: String, detail: String },
    #[error(
        "volume {name} is incomplete, because task {task} ({detail}) has not finished; repeat that command, or run xsan-cli task cancel {task}"
    )]
    VolumeIncomplete { name: String, task: String, detail: String },
    #[error("task {number} was cancelled, or its command did not report for too long; repeat the command")]
    TaskEnded { number: u64 },
    #[error("the request for task {number} is not valid")]
    TaskInvalid { number: u64 },
    #[error(
        "the cluster has {TASKS_MAX} imports, restores and exports, which is the limit; see xsan-cli task list"
    )]
    TooManyTasks,
    #[error(
        "the data behind the end of volume {name} is still being erased; wait until xsan-cli task list no longer shows that"
    )]
    VolumeErasing { name: String },
    #[error(
        "volumes use {POOLS_MAX} different kinds of placement, which is the limit (one with cold data counts twice); choose the replicas, media, code and failure domain of another volume"
    )]
    TooManyPools,
    #[error(
        "{} is still moving to other devices; wait for the end, or reverse the move with xsan-cli task cancel",
        describe_volume(name)
    )]
    VolumeMoving { name: String },
    #[error(
        "volume {name} is being copied out of its family, which cannot be reversed; wait until xsan-cli task list no longer shows the move"
    )]
    VolumeLeaving { name: String },
    #[error(
        "{} is moving to another number of groups; run xsan-cli cluster set group-count-delay off, and wait until xsan-cli task list shows no move",
        describe_volume(name)
    )]
    GroupCountChanging { name: String },
    #[error("volume {name} shares data with {}, so all of them have to move", others.join(", "))]
    DataShared { name: String, others: Vec<String> },
    #[error(
        "snapshot name {name:?} must be VOLUME@SNAPSHOT, with 1 to {SNAPSHOT_NAME_BYTES_MAX} letters, digits, '.', '_' or '-' behind the @"
    )]
    SnapshotNameInvalid { name: String },
    #[error("snapshot {name} exists already; choose another name")]
    SnapshotExists { name: String },
    #[error("volume {name} is named twice; one command takes one snapshot of each volume")]
    VolumeTwice { name: String },
    #[error("a snapshot of volume {name} is being taken; try again in a moment")]
    VolumeFrozen { name: String },
    #[error("volume {name} has snapshots: {}, for example {}; delete them first", snapshots.len(), snapshots.first().map_or("", String::as_str))]
    HasSnapshots { name: String, snapshots: Vec<String> },
    #[error("{} volumes were cloned from snapshot {name}, for example {}; detach them first with xsan-cli volume flatten", clones.len(), clones.first().map_or("", String::as_str))]
    HasClones { name: String, clones: Vec<String> },
    #[error("{name} is a snapshot, which never changes; clone it, and change the clone")]
    SnapshotReadOnly { name: String },
    #[error("volume {name} is deleted, and only carries its scheduled snapshots")]
    VolumeDeleted { name: String },
    #[error(
        "{one} and {other} were taken at different times, so together they are a state that never existed"
    )]
    PointsDiffer { one: String, other: String },
    #[error("{name} is a volume; name one of its snapshots")]
    NotASnapshot { name: String },
    #[error(
        "the cluster has {max} layers, which is the limit; delete snapshots, and wait until their layers are empty"
    )]
    TooManyLayers { max: usize },
    #[error("the cluster has {POLICIES_MAX} policies, which is the limit")]
    TooManyPolicies,
    #[error("volume {name} is attached to {} and can only grow; to shrink it, close it there first", nodes.join(", "))]
    ShrinkAttached { name: String, nodes: Vec<String> },
    #[error(
        "volume {name}: {size_bytes} bytes is not between {SECTOR_SIZE} and {VOLUME_BYTES_MAX}, in steps of {SECTOR_SIZE}"
    )]
    SizeInvalid { name: String, size_bytes: u64 },
    #[error("volume {name} has {old_bytes} bytes, {new_bytes} would lose data; confirm with --allow-shrink")]
    ShrinkLosesData { name: String, old_bytes: u64, new_bytes: u64 },
    #[error("{replica_count} replicas were requested, 1 to {REPLICAS_MAX} are possible")]
    ReplicaCountInvalid { replica_count: u8 },
    #[error("{object}: per-domain 2 needs {needs}")]
    RoomsNeed { object: String, needs: &'static str },
    #[error(
        "{object}: per-domain 2 needs exactly two failure domains with two nodes that have a store, and the cluster has {}; give the nodes of each room the same failure domain",
        if rooms.is_empty() { "none".to_owned() } else { rooms.join(", ") }
    )]
    RoomsNotTwo { object: String, rooms: Vec<String> },
    #[error(
        "{error}; add nodes, or {}",
        if matches!(error, PlacementError::RoomTooSmall { .. }) { "replace its failed devices" } else { "lower the replica count" }
    )]
    Placement { error: PlacementError },
    #[error(
        "{replica_count} encrypted replicas need encrypted stores in as many failure domains, and {nodes} node(s) have one"
    )]
    EncryptionMissing { replica_count: u8, nodes: usize },
    #[error(
        "policy {name}: there is no erasure code {data}+{parity}; choose one of {}",
        ErasureCode::ALL.map(|code| code.to_string()).join(", ")
    )]
    CodeUnknown { name: String, data: u32, parity: u32 },
    #[error(
        "policy {name}: cold-media {} is no slower tier below media {}; use --media ssd --cold-media hdd, or --cold-media none",
        cold_media.name(), media.name()
    )]
    TiersInvalid { name: String, media: Media, cold_media: Media },
    #[error(
        "{object}: erasure code {code} needs at least {} replicas, not {replica_count}, so that hot data is as safe as cold data; raise the replica count",
        code.parity + 1
    )]
    ReplicasBelowCode { object: String, code: ErasureCode, replica_count: u8 },
    #[error(
        "{object}: erasure code {code} needs {} failure domains with a store, and the cluster has {domains}; add nodes, or choose a code with fewer fragments",
        code.width()
    )]
    CodeTooWide { object: String, code: ErasureCode, domains: usize },
    #[error(
        "{object}: erasure code {code} needs {} failure domains with an encrypted store, and the cluster has {domains}",
        code.width()
    )]
    CodeLacksEncryption { object: String, code: ErasureCode, domains: usize },
    #[error(
        "node {name} cannot be removed: erasure code {code} needs {} failure domains, and only {domains} would remain; add a node first, or give its volumes another policy",
        code.width()
    )]
    KeeperNeeded { name: String, code: ErasureCode, domains: usize },
    #[error(
        "without node {name}, {groups} groups have too few keepers to read their cold data; --force overrides this"
    )]
    MaintenanceStopsColdReads { name: String, groups: usize },
    #[error("the cluster has no number left for another {what}")]
    IdsUsedUp { what: &'static str },
    #[error(
        "without node {name}, {groups} groups have too few live replicas and stop; --force overrides this"
    )]
    MaintenanceStopsIo { name: String, groups: usize },
    #[error("node {name} cannot be removed: {error}")]
    NodeNeeded { name: String, error: PlacementError },
    #[error("node {name} is the last one that is not being removed")]
    LastNode { name: String },
    #[error("the removal of node {name} was not requested")]
    NodeStays { name: String },
    #[error("node {name} cannot be removed yet: {reason}")]
    NodeBusy { name: String, reason: &'static str },
    #[error("node {name} is registered with another incarnation of its data process")]
    LifeNotRegistered { name: String },
    #[error("the cluster has {max} volumes, which is the limit")]
    TooManyVolumes { max: usize },
    #[error("{field}: {value} {unit} is not between {min} and {max}")]
    SettingInvalid { field: &'static str, value: u64, unit: &'static str, min: u64, max: u64 },
    #[error(
        "too many bytes of file {name} are locked, or of all files together; end some programs that use it"
    )]
    TooManyLocks { name: String },
    #[error("the range of bytes to lock in file {name} ends before it starts, or its kind is unknown")]
    LockInvalid { name: String },
    #[error("another run of xsan-pool serves the files on the host of node {name}")]
    PoolServerReplaced { name: String },
    #[error("the release of node {name} can follow feature level {highest}, and the cluster uses {level}")]
    ReleaseTooOld { name: String, highest: FeatureLevel, level: FeatureLevel },
    #[error("the cluster's nodes changed while the upgrade was being finished; try again")]
    NodesChanged,
    #[error("group {group}: {problem}")]
    GroupInvalid { group: GroupId, problem: &'static str },
    #[error("{what} {name}: {problem}")]
    CatalogInvalid { what: &'static str, name: String, problem: String },
    #[error("{what} {name} exists already; choose another name")]
    CatalogExists { what: &'static str, name: String },
    #[error("the cluster has {max} {what}, which is the limit")]
    CatalogFull { what: &'static str, max: usize },
    #[error("peer {name} does not exist; xsan-cli peer list shows the peers")]
    PeerNotFound { name: String },
    #[error("the token is used or has expired")]
    PeerTokenInvalid,
    #[error("mirror {name} does not exist; xsan-cli mirror list shows the mirrors")]
    MirrorNotFound { name: String },
    #[error("the prefix {prefix} has no quota; xsan-cli quota list shows the quotas")]
    QuotaNotFound { prefix: String },
    #[error("the quota of {prefix} allows {max} {what}, and this would make {needed}")]
    QuotaExceeded { prefix: String, what: &'static str, needed: u64, max: u64 },
    #[error(
        "the space of the quota of {prefix} is used up, and a new file system or a snapshot of one needs some"
    )]
    QuotaFull { prefix: String },
    #[error("other file systems were created since the quotas were counted; try again")]
    CountOutdated,
    #[error("mirror {name}: {problem}")]
    MirrorRefused { name: String, problem: String },
    #[error("mirror {name} is taking or copying a point, or has just changed its term")]
    MirrorBusy { name: String },
    #[error("{object} belongs to mirror {mirror}, and this site is {role}")]
    Standby { object: String, mirror: String, role: &'static str },
    #[error("{object} belongs to mirror {mirror}")]
    Mirrored { object: String, mirror: String },
    #[error("object store {name} does not exist; xsan-cli bucket list shows the store of each bucket")]
    ObjectStoreNotFound { name: String },
    #[error("backup schedule {name} does not exist; xsan-cli backup schedule list shows the schedules")]
    ScheduleNotFound { name: String },
    #[error("the cluster is not secure, so it has no users, tokens or certificates")]
    NotSecure,
    #[error("xsan-cli cluster secure has begun, and has not finished")]
    Securing,
    #[error("the cluster's nodes or its authority have changed meanwhile")]
    AuthorityChanged,
    #[error("the token or approval of node {name} is used up")]
    NotInvited { name: String },
    #[error("user {name} does not exist; xsan-cli user list shows the users")]
    UserNotFound { name: String },
    #[error("policy {name} is used by {store}; {remedy}")]
    PolicyOfStore { name: String, store: String, remedy: String },
    #[error(
        "object store {name} has {buckets} buckets, which all have its policy; add --related to change all"
    )]
    StoreShared { name: String, buckets: usize },
    #[error("file system {name} does not exist; xsan-cli fs list shows the file systems")]
    FileSystemNotFound { name: String },
    #[error("snapshot {name} does not exist; xsan-cli fs snapshot list shows the snapshots")]
    FileSnapshotNotFound { name: String },
    #[error("a snapshot of file system {name} is being taken; try again in a moment")]
    FileSystemFrozen { name: String },
    #[error("file system {name} still has snapshots: {count}, for example {example}")]
    FileSnapshotsLeft { name: String, count: usize, example: String },
    #[error("another command has removed or rolled back the object store or file system meanwhile")]
    StoreRemoved { id: u64 },
    #[error("{name} is exported to NVMe host {}; end that with xsan-cli nvme unexport", hosts.join(", "))]
    VolumeExported { name: String, hosts: Vec<String> },
    #[error("NVMe host {name} does not exist; xsan-cli nvme host list shows the hosts")]
    NvmeHostNotFound { name: String },
    #[error(
        "NVMe host {name} still has exports: {count}; xsan-cli nvme list shows them, and nvme unexport ends each"
    )]
    NvmeHostInUse { name: String, count: usize },
    #[error("the command is invalid: {0}; check that all nodes run a supported release")]
    CommandInvalid(#[from] CommandError),
}

impl StateError {
    pub const fn code(&self) -> Code {
        match self {
            Self::NameInvalid { .. }
            | Self::SizeInvalid { .. }
            | Self::ReplicaCountInvalid { .. }
            | Self::CodeUnknown { .. }
            | Self::TiersInvalid { .. }
            | Self::ReplicasBelowCode { .. }
            | Self::RoomsNeed { .. }
            | Self::NodeStays { .. }
            | Self::FieldAlone { .. }
            | Self::PolicyBuiltIn { .. }
            | Self::PolicyField { .. }
            | Self::SnapshotNameInvalid { .. }
            | Self::SnapshotNameReserved { .. }
            | Self::NotASnapshot { .. }
            | Self::VolumeTwice { .. }
            | Self::FieldInvalid { .. }
            | Self::NotExclusive { .. }
            | Self::OwnerInvalid { .. }
            | Self::LockInvalid { .. }
            | Self::SettingInvalid { .. } => Code::InvalidArgument,
            Self::TaskInvalid { .. } | Self::CommandInvalid(_) => Code::InvalidArgument,
            Self::CatalogInvalid { .. } => Code::InvalidArgument,
            Self::CatalogExists { .. } => Code::AlreadyExists,
            Self::CatalogFull { .. } => Code::ClusterFull,
            Self::PeerNotFound { .. }
            | Self::MirrorNotFound { .. }
            | Self::GuestNotFound { .. }
            | Self::QuotaNotFound { .. }
            | Self::ObjectStoreNotFound { .. }
            | Self::ScheduleNotFound { .. } => Code::NotFound,
            Self::PeerTokenInvalid => Code::PeerTokenInvalid,
            Self::MirrorRefused { .. } => Code::MirrorRefused,
            Self::GuestRefused { .. } => Code::GuestRefused,
            Self::MirrorBusy { .. } | Self::CountOutdated => Code::Busy,
            Self::Standby { .. } => Code::Standby,
            Self::Mirrored { .. } => Code::Mirrored,
            Self::QuotaExceeded { .. } | Self::QuotaFull { .. } => Code::TenantFull,
            Self::NotSecure => Code::ClusterOpen,
            Self::Securing | Self::AuthorityChanged => Code::SecuringUnfinished,
            Self::NotInvited { .. } => Code::TokenInvalid,
            Self::UserNotFound { .. } | Self::NvmeHostNotFound { .. } => Code::NotFound,
            Self::TaskRunning { .. } => Code::TaskRunning,
            Self::VolumeIncomplete { .. } => Code::VolumeIncomplete,
            Self::TaskEnded { .. } => Code::TaskEnded,
            Self::VolumeErasing { .. } => Code::VolumeErasing,
            Self::TooManyTasks | Self::TooManyPools => Code::ClusterFull,
            Self::TooManyLocks { .. } => Code::TooManyLocks,
            Self::PoolServerReplaced { .. } => Code::PoolServerReplaced,
            Self::MaintenanceStopsIo { .. } | Self::MaintenanceStopsColdReads { .. } => {
                Code::MaintenanceStopsIo
            }
            Self::NodeNeeded { .. } | Self::KeeperNeeded { .. } => Code::NodeNeeded,
            Self::LastNode { .. } => Code::LastNode,
            Self::NodeBusy { .. } => Code::NodeBusy,
            Self::AheadOfRecovery { .. } => Code::RecoveryRefused,
            Self::PoolStranded { .. } => Code::RecoveryUnfinished,
            Self::StoreDataLost { .. } => Code::StoreDataLost,
            Self::BlocksLost { .. } => Code::BlocksLost,
            Self::ClusterIdMismatch { .. } => Code::ClusterIdMismatch,
            // Retry: the founder is the only voter and has not registered itself yet.
            Self::NotFounded => Code::NoQuorum,
            Self::NodeIdTaken { .. } => Code::NodeIdTaken,
            Self::ClusterFull
            | Self::TooManyVolumes { .. }
            | Self::TooManyPolicies
            | Self::TooManyLayers { .. }
            | Self::TooManyHolds { .. }
            | Self::IdsUsedUp { .. } => Code::ClusterFull,
            Self::LifeNotRegistered { .. } => Code::LifeNotRegistered,
            Self::NodeNotFound { .. } => Code::NodeNotFound,
            Self::PolicyExists { .. } | Self::SnapshotExists { .. } | Self::PoolExists { .. } => {
                Code::AlreadyExists
            }
            // The first release refuses all names with a slash with this number.
            Self::FileNameInvalid { .. } | Self::PoolNotFound { .. } => Code::InvalidArgument,
            Self::PoolInUse { .. } => Code::PoolInUse,
            Self::PoolFull { .. } => Code::PoolFull,
            Self::VolumeFrozen { .. } | Self::FileSystemFrozen { .. } | Self::TooManyClaims => Code::Busy,
            Self::FileSystemNotFound { .. } | Self::FileSnapshotNotFound { .. } => Code::FileSystemNotFound,
            Self::FileSnapshotsLeft { .. } => Code::FileSnapshotsLeft,
            Self::HasSnapshots { .. } => Code::HasSnapshots,
            Self::HasClones { .. } => Code::HasClones,
            Self::SnapshotReadOnly { .. } => Code::SnapshotReadOnly,
            Self::VolumeDeleted { .. } => Code::VolumeDeleted,
            Self::PointsDiffer { .. } => Code::PointsDiffer,
            Self::PolicyNotFound { .. } | Self::StoreRemoved { .. } => Code::NotFound,
            Self::PolicyInUse { .. } | Self::PolicyOfStore { .. } => Code::PolicyInUse,
            Self::MinimumAboveMaximum { .. } => Code::InvalidArgument,
            Self::MinimumsTooHigh { .. } => Code::MinimumTooHigh,
            Self::VolumeMoving { .. } | Self::VolumeLeaving { .. } | Self::GroupCountChanging { .. } => {
                Code::VolumeMoving
            }
            Self::DataShared { .. } | Self::StoreShared { .. } => Code::DataShared,
            Self::VolumeExists { .. } => Code::VolumeExists,
            Self::VolumeNotFound { .. } | Self::VolumeIdNotFound { .. } => Code::VolumeNotFound,
            Self::VolumeAttached { .. }
            | Self::VolumeOwned { .. }
            | Self::VolumeWritten { .. }
            | Self::VolumeWrittenByNvme { .. }
            | Self::VolumeHeld { .. }
            | Self::HoldLost { .. }
            | Self::VolumeSaved { .. }
            | Self::SaveOutdated { .. }
            | Self::VolumeOfGuest { .. }
            | Self::ClientsAbsent { .. }
            | Self::LiveClients { .. }
            | Self::VolumeExported { .. }
            | Self::NvmeHostInUse { .. }
            | Self::ShrinkAttached { .. }
            | Self::RenameAttached { .. } => Code::VolumeAttached,
            Self::ClientOutdated { .. } => Code::ClientOutdated,
            Self::ShrinkLosesData { .. } => Code::ShrinkLosesData,
            Self::EncryptionMissing { .. } | Self::CodeLacksEncryption { .. } => Code::EncryptionMissing,
            Self::CodeTooWide { .. } | Self::RoomsNotTwo { .. } => Code::TooFewNodes,
            Self::Placement { error } => error.code(),
            Self::GroupInvalid { .. } => Code::Internal,
            Self::ReleaseTooOld { .. } => Code::ReleaseTooOld,
            Self::NodesChanged => Code::UpgradeUnfinished,
        }
    }

    /// The object of the error, for example `volume vm-1`.
    pub fn object(&self) -> String {
        match self {
            Self::NameInvalid { what, name }
            | Self::CatalogInvalid { what, name, .. }
            | Self::CatalogExists { what, name } => format!("{what} {name}"),
            Self::NotInvited { name } => format!("node {name}"),
            Self::QuotaNotFound { prefix }
            | Self::QuotaExceeded { prefix, .. }
            | Self::QuotaFull { prefix } => format!("quota {prefix}"),
            Self::CountOutdated => "file system".to_owned(),
            Self::PeerNotFound { name } => format!("peer {name}"),
            Self::GuestNotFound { name } | Self::GuestRefused { name, .. } => format!("guest {name}"),
            Self::MirrorNotFound { name } | Self::MirrorRefused { name, .. } | Self::MirrorBusy { name } => {
                format!("mirror {name}")
            }
            Self::Standby { object, .. } | Self::Mirrored { object, .. } => object.clone(),
            Self::ObjectStoreNotFound { name } => format!("object store {name}"),
            Self::ScheduleNotFound { name } => format!("backup schedule {name}"),
            Self::PoolStranded { name } | Self::BlocksLost { name } => format!("volume {name}"),
            Self::StoreDataLost { store } => store.clone(),
            Self::UserNotFound { name } => format!("user {name}"),
            Self::NvmeHostNotFound { name } | Self::NvmeHostInUse { name, .. } => format!("NVMe host {name}"),
            Self::FileNameInvalid { name } => format!("file {name}"),
            Self::PoolNotFound { pool }
            | Self::PoolExists { pool, .. }
            | Self::PoolInUse { pool, .. }
            | Self::PoolFull { pool, .. } => format!("libvirt pool {pool}"),
            Self::ClusterIdMismatch { found, .. } => format!("cluster {found}"),
            Self::NodeIdTaken { name }
            | Self::MaintenanceStopsIo { name, .. }
            | Self::MaintenanceStopsColdReads { name, .. }
            | Self::NodeNeeded { name, .. }
            | Self::KeeperNeeded { name, .. }
            | Self::LastNode { name }
            | Self::AheadOfRecovery { name }
            | Self::ReleaseTooOld { name, .. }
            | Self::NodeStays { name }
            | Self::LifeNotRegistered { name }
            | Self::PoolServerReplaced { name }
            | Self::NodeBusy { name, .. } => format!("node {name}"),
            Self::NodeNotFound { node } => format!("node {node}"),
            Self::VolumeExists { name }
            | Self::VolumeNotFound { name }
            | Self::VolumeAttached { name, .. }
            | Self::VolumeOwned { name, .. }
            | Self::VolumeWritten { name, .. }
            | Self::VolumeWrittenByNvme { name, .. }
            | Self::VolumeHeld { name, .. }
            | Self::HoldLost { name, .. }
            | Self::VolumeSaved { name, .. }
            | Self::SaveOutdated { name, .. }
            | Self::VolumeOfGuest { name, .. }
            | Self::ClientsAbsent { name, .. }
            | Self::ClientOutdated { name, .. }
            | Self::TooManyHolds { name }
            | Self::NotExclusive { name }
            | Self::LiveClients { name, .. }
            | Self::VolumeExported { name, .. }
            | Self::ShrinkAttached { name, .. }
            | Self::RenameAttached { name, .. }
            | Self::VolumeFrozen { name }
            | Self::HasSnapshots { name, .. }
            | Self::NotASnapshot { name }
            | Self::VolumeTwice { name }
            | Self::SizeInvalid { name, .. }
            | Self::TooManyLocks { name }
            | Self::LockInvalid { name }
            | Self::ShrinkLosesData { name, .. } => format!("volume {name}"),
            Self::FileSystemNotFound { name }
            | Self::FileSystemFrozen { name }
            | Self::FileSnapshotsLeft { name, .. } => format!("file system {name}"),
            Self::SnapshotNameInvalid { name }
            | Self::SnapshotNameReserved { name }
            | Self::FileSnapshotNotFound { name }
            | Self::SnapshotExists { name }
            | Self::HasClones { name, .. }
            | Self::PointsDiffer { other: name, .. }
            | Self::SnapshotReadOnly { name } => format!("snapshot {name}"),
            Self::VolumeDeleted { name } => format!("volume {name}"),
            Self::MinimumAboveMaximum { object, .. }
            | Self::ReplicasBelowCode { object, .. }
            | Self::RoomsNeed { object, .. }
            | Self::RoomsNotTwo { object, .. }
            | Self::CodeTooWide { object, .. }
            | Self::CodeLacksEncryption { object, .. } => object.clone(),
            Self::VolumeMoving { name }
            | Self::VolumeLeaving { name }
            | Self::GroupCountChanging { name }
            | Self::DataShared { name, .. }
            | Self::MinimumsTooHigh { name, .. } => describe_volume(name),
            Self::FieldAlone { object, .. } | Self::FieldInvalid { object, .. } => object.clone(),
            Self::PolicyExists { name }
            | Self::PolicyNotFound { name }
            | Self::PolicyBuiltIn { name }
            | Self::PolicyField { name, .. }
            | Self::CodeUnknown { name, .. }
            | Self::TiersInvalid { name, .. }
            | Self::PolicyOfStore { name, .. }
            | Self::PolicyInUse { name, .. } => format!("policy {name}"),
            Self::StoreShared { name, .. } => format!("object store {name}"),
            Self::StoreRemoved { id } => format!("object store {id}"),
            Self::TaskRunning { name, .. }
            | Self::VolumeIncomplete { name, .. }
            | Self::VolumeErasing { name } => format!("volume {name}"),
            Self::TaskEnded { number } | Self::TaskInvalid { number } => format!("task {number}"),
            Self::VolumeIdNotFound { id } => format!("volume {id}"),
            Self::GroupInvalid { group, .. } => format!("group {group}"),
            Self::ClusterFull
            | Self::TooManyVolumes { .. }
            | Self::TooManyPolicies
            | Self::TooManyLayers { .. }
            | Self::TooManyClaims
            | Self::OwnerInvalid { .. }
            | Self::TooManyTasks
            | Self::TooManyPools
            | Self::NotSecure
            | Self::PeerTokenInvalid
            | Self::Securing
            | Self::AuthorityChanged
            | Self::CatalogFull { .. }
            | Self::NotFounded
            | Self::NodesChanged
            | Self::CommandInvalid(_)
            | Self::ReplicaCountInvalid { .. }
            | Self::SettingInvalid { .. }
            | Self::Placement { .. }
            | Self::EncryptionMissing { .. }
            | Self::IdsUsedUp { .. } => "cluster".to_owned(),
        }
    }
}

/// A refused command, as it crosses the wire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub code: Code,
    pub object: String,
    pub message: String,
}

impl From<StateError> for Refusal {
    fn from(error: StateError) -> Self {
        Self { code: error.code(), object: error.object(), message: error.to_string() }
    }
}

impl From<&Refusal> for proto::ErrorDetail {
    fn from(refusal: &Refusal) -> Self {
        Self {
            code: u32::from(refusal.code.number()),
            object: refusal.object.clone(),
            message: refusal.message.clone(),
        }
    }
}

impl From<proto::ErrorDetail> for Refusal {
    fn from(detail: proto::ErrorDetail) -> Self {
        let known = u16::try_from(detail.code).ok().and_then(Code::from_number);
        Self { code: known.unwrap_or(Code::Internal), object: detail.object, message: detail.message }
    }
}
