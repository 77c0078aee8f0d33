//! API errors: a gRPC status with an `ErrorDetail` in its details.
//!
//! The message reads `error 305 VolumeExists: volume vm-1 exists already; choose another name`.

use tonic::Status;
use xsan_control_core::state::error::{Refusal, StateError};
use xsan_control_raft::handle::ProposeError;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::status::status;
use xsan_trust::Caller;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    #[error("{0}; {remedy}", remedy = .0.code().remedy())]
    Raft(ProposeError),
    #[error("{}", .0.message)]
    Refused(Refusal),
    #[error("node {name} is not in the cluster; xsan-cli node list shows the nodes")]
    NodeNotFound { name: String },
    #[error("task {id} does not exist, or has ended; xsan-cli task list shows the tasks")]
    TaskNotFound { id: String },
    #[error(
        "task {id} cannot be cancelled, because the volume must read zeroes where it grows; wait for its end"
    )]
    TaskNeeded { id: String },
    #[error("volume {name} does not exist; xsan-cli volume list shows the volumes")]
    VolumeNotFound { name: String },
    #[error("snapshot {name} does not exist; xsan-cli snapshot list shows the snapshots")]
    SnapshotNotFound { name: String },
    #[error("{name} is a snapshot, and this command needs a volume; see xsan-cli snapshot --help")]
    NeedsVolume { name: String },
    #[error(
        "{name} is a volume, and this command needs a snapshot, such as {name}@NAME; see xsan-cli snapshot --help"
    )]
    NeedsSnapshot { name: String },
    #[error("snapshot {name} was not taken, because a node did not answer in time; try again")]
    SnapshotLate { name: String },
    #[error(
        "the cluster has not decided in time whether snapshot {name} is taken; look at the list of snapshots"
    )]
    SnapshotUndecided { name: String },
    #[error("snapshot {name} was taken, but some replicas have not confirmed that it is on stable media")]
    SnapshotUnflushed { name: String },
    #[error(
        "volume {name} was taken over, but a node may still carry out requests of earlier clients; repeat the command"
    )]
    TakeoverLate { name: String },
    #[error(
        "the exports of {name} have changed, but not every node has confirmed that in time; repeat the command"
    )]
    ExportLate { name: String },
    #[error("volume {volume} has {blocks} blocks, so block {block} does not exist")]
    OutOfRange { volume: String, block: u64, blocks: u64 },
    #[error("nodes cannot follow feature level {level} yet: {}", nodes.join(", "))]
    UpgradeUnfinished { level: FeatureLevel, nodes: Vec<String> },
    #[error("{field} is out of range; correct it")]
    Invalid { field: &'static str, object: String },
    #[error("the command got an unexpected kind of reply; report this bug")]
    Unexpected,
    #[error("{object}: {message}")]
    Libvirt { object: String, message: String },
    #[error("volume {name}: {}", .code.what())]
    VhostSocket { name: String, code: Code },
    #[error("the data behind the end of file {id} is being erased; try again in a moment")]
    FileTruncating { id: VolumeId },
    #[error("{object}: {}", .code.what())]
    Catalog { code: Code, object: String },
    #[error("key {name} does not exist; xsan-cli key list shows the keys")]
    KeyNotFound { name: String },
    #[error("the node is stopping; use another one")]
    Stopping,
    #[error("the data process of this node does not answer")]
    NoDataProcess,
    #[error("the request was for another node that had this address before")]
    OtherNode,
    #[error("this node does not have the key of the authority yet")]
    NoAuthority,
    #[error("a further rotation would end credentials of these users: {users}")]
    CredentialsTooOld { users: String },
    #[error("the data directory of this node: {problem}")]
    DataDir { problem: String },
}

impl ApiError {
    /// The error for an unknown volume or snapshot.
    pub fn not_found(name: &str) -> Self {
        let name = name.to_owned();
        if name.contains('@') { Self::SnapshotNotFound { name } } else { Self::VolumeNotFound { name } }
    }

    /// The error for a caller who may not do `what`.
    pub fn denied(caller: &Caller, what: &str) -> Self {
        Self::Refused(Refusal {
            code: Code::Denied,
            object: caller.who.clone(),
            message: caller.denial(what),
        })
    }

    pub const fn code(&self) -> Code {
        match self {
            Self::Raft(error) => error.code(),
            Self::Refused(refusal) => refusal.code,
            Self::NodeNotFound { .. } | Self::OtherNode => Code::NodeNotFound,
            Self::VolumeNotFound { .. } | Self::NeedsVolume { .. } => Code::VolumeNotFound,
            Self::SnapshotNotFound { .. } | Self::NeedsSnapshot { .. } => Code::NotFound,
            Self::TaskNotFound { .. } | Self::KeyNotFound { .. } => Code::NotFound,
            Self::TaskNeeded { .. } => Code::VolumeErasing,
            Self::SnapshotLate { .. } => Code::SnapshotLate,
            Self::SnapshotUnflushed { .. } => Code::SnapshotUnflushed,
            Self::SnapshotUndecided { .. } | Self::TakeoverLate { .. } | Self::ExportLate { .. } => {
                Code::Timeout
            }
            Self::OutOfRange { .. } => Code::OutOfRange,
            Self::Invalid { .. } => Code::InvalidArgument,
            Self::UpgradeUnfinished { .. } => Code::UpgradeUnfinished,
            Self::Unexpected => Code::Internal,
            Self::Libvirt { .. } => Code::LibvirtFailed,
            Self::VhostSocket { code, .. } | Self::Catalog { code, .. } => *code,
            Self::FileTruncating { .. } | Self::Stopping | Self::NoDataProcess | Self::NoAuthority => {
                Code::Busy
            }
            Self::DataDir { .. } => Code::DataDirUnusable,
            Self::CredentialsTooOld { .. } => Code::CredentialsTooOld,
        }
    }

    pub fn object(&self) -> String {
        match self {
            Self::Refused(refusal) => refusal.object.clone(),
            Self::TaskNotFound { id } | Self::TaskNeeded { id } => format!("task {id}"),
            Self::FileTruncating { id } => format!("volume {id}"),
            Self::NodeNotFound { name } => format!("node {name}"),
            Self::VolumeNotFound { name }
            | Self::TakeoverLate { name }
            | Self::ExportLate { name }
            | Self::VhostSocket { name, .. }
            | Self::NeedsSnapshot { name }
            | Self::OutOfRange { volume: name, .. } => format!("volume {name}"),
            Self::SnapshotNotFound { name }
            | Self::NeedsVolume { name }
            | Self::SnapshotLate { name }
            | Self::SnapshotUndecided { name }
            | Self::SnapshotUnflushed { name } => format!("snapshot {name}"),
            Self::KeyNotFound { name } => format!("key {name}"),
            Self::Invalid { object, .. } | Self::Catalog { object, .. } | Self::Libvirt { object, .. } => {
                object.clone()
            }
            Self::Raft(_)
            | Self::UpgradeUnfinished { .. }
            | Self::Unexpected
            | Self::Stopping
            | Self::NoDataProcess
            | Self::NoAuthority
            | Self::CredentialsTooOld { .. }
            | Self::DataDir { .. }
            | Self::OtherNode => "cluster".to_owned(),
        }
    }
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Refused(refusal) => Self::Refused(refusal),
            error => Self::Raft(error),
        }
    }
}

impl From<StateError> for ApiError {
    fn from(error: StateError) -> Self {
        Self::Refused(error.into())
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        status(error.code(), error.object(), &error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use xsan_protocol::proto;

    use super::*;

    #[test]
    fn a_refusal_names_number_object_and_remedy() {
        let refusal = Refusal::from(StateError::VolumeExists { name: "vm-1".into() });
        let status = Status::from(ApiError::from(ProposeError::Refused(refusal)));
        assert_eq!(status.code(), tonic::Code::AlreadyExists);
        assert_eq!(
            status.message(),
            "error 305 VolumeExists: volume vm-1 exists already; choose another name"
        );
        let detail = proto::ErrorDetail::decode(status.details()).expect("details");
        assert_eq!((detail.code, detail.object.as_str()), (305, "volume vm-1"));
    }
}
