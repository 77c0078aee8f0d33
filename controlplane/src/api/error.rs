//! API errors: a gRPC status with an `ErrorDetail` in its details.
//!
//! The message reads `error 305 VolumeExists: volume vm-1 exists already; choose another name`.

use prost::Message;
use tonic::Status;
use xsan_control_core::state::error::Refusal;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto;

use crate::raft::handle::ProposeError;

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
        "the cluster has not decided in time whether snapshot {name} is taken; see xsan-cli snapshot list"
    )]
    SnapshotUndecided { name: String },
    #[error("snapshot {name} was taken, but some replicas have not confirmed that it is on stable media")]
    SnapshotUnflushed { name: String },
    #[error(
        "volume {name} was taken over, but a node may still carry out requests of earlier clients; repeat the command"
    )]
    TakeoverLate { name: String },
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
    #[error("the node is stopping; use another one")]
    Stopping,
    #[error("the data process of this node does not answer")]
    NoDataProcess,
    #[error("the request was for another node that had this address before")]
    OtherNode,
}

impl ApiError {
    /// The error for an unknown volume or snapshot.
    pub fn not_found(name: &str) -> Self {
        let name = name.to_owned();
        if name.contains('@') { Self::SnapshotNotFound { name } } else { Self::VolumeNotFound { name } }
    }

    pub const fn code(&self) -> Code {
        match self {
            Self::Raft(error) => error.code(),
            Self::Refused(refusal) => refusal.code,
            Self::NodeNotFound { .. } | Self::OtherNode => Code::NodeNotFound,
            Self::VolumeNotFound { .. } | Self::NeedsVolume { .. } => Code::VolumeNotFound,
            Self::SnapshotNotFound { .. } | Self::NeedsSnapshot { .. } => Code::NotFound,
            Self::TaskNotFound { .. } => Code::NotFound,
            Self::TaskNeeded { .. } => Code::VolumeErasing,
            Self::SnapshotLate { .. } => Code::SnapshotLate,
            Self::SnapshotUnflushed { .. } => Code::SnapshotUnflushed,
            Self::SnapshotUndecided { .. } | Self::TakeoverLate { .. } => Code::Timeout,
            Self::OutOfRange { .. } => Code::OutOfRange,
            Self::Invalid { .. } => Code::InvalidArgument,
            Self::UpgradeUnfinished { .. } => Code::UpgradeUnfinished,
            Self::Unexpected => Code::Internal,
            Self::Libvirt { .. } => Code::LibvirtFailed,
            Self::VhostSocket { code, .. } => *code,
            Self::Stopping | Self::NoDataProcess => Code::Busy,
        }
    }

    fn object(&self) -> String {
        match self {
            Self::Refused(refusal) => refusal.object.clone(),
            Self::TaskNotFound { id } | Self::TaskNeeded { id } => format!("task {id}"),
            Self::NodeNotFound { name } => format!("node {name}"),
            Self::VolumeNotFound { name }
            | Self::TakeoverLate { name }
            | Self::VhostSocket { name, .. }
            | Self::NeedsSnapshot { name }
            | Self::OutOfRange { volume: name, .. } => format!("volume {name}"),
            Self::SnapshotNotFound { name }
            | Self::NeedsVolume { name }
            | Self::SnapshotLate { name }
            | Self::SnapshotUndecided { name }
            | Self::SnapshotUnflushed { name } => format!("snapshot {name}"),
            Self::Invalid { object, .. } | Self::Libvirt { object, .. } => object.clone(),
            Self::Raft(_)
            | Self::UpgradeUnfinished { .. }
            | Self::Unexpected
            | Self::Stopping
            | Self::NoDataProcess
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

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        status(error.code(), error.object(), &error.to_string())
    }
}

/// Builds the gRPC status of an error number.
pub fn status(code: Code, object: String, message: &str) -> Status {
    let (object, message) = (shorten(&object, OBJECT_BYTES_MAX), shorten(message, MESSAGE_BYTES_MAX));
    let line = format!("error {} {}: {message}", code.number(), code.name());
    let detail = proto::ErrorDetail { code: u32::from(code.number()), object, message };
    Status::with_details(grpc_code(code), line, detail.encode_to_vec().into())
}

/// A status travels in headers, with up to five bytes for each byte of its message.
/// Common clients break the connection at 8 KiB of headers.
const MESSAGE_BYTES_MAX: usize = 1400;
const OBJECT_BYTES_MAX: usize = 400;

/// Leaves out the middle of a long text. Its start names the object, and its end gives the reason.
fn shorten(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    let start = text.floor_char_boundary(bytes_max / 2);
    let end = text.ceil_char_boundary(text.len() - bytes_max / 2);
    format!("{}…{}", &text[..start], &text[end..])
}

/// The gRPC code closest to an error number, for clients that do not know the numbers.
const fn grpc_code(code: Code) -> tonic::Code {
    match code {
        Code::InvalidArgument | Code::ConfigInvalid | Code::FrameInvalid => tonic::Code::InvalidArgument,
        Code::NotFound | Code::NodeNotFound | Code::VolumeNotFound => tonic::Code::NotFound,
        Code::AlreadyExists | Code::VolumeExists | Code::NodeIdTaken => tonic::Code::AlreadyExists,
        Code::Timeout => tonic::Code::DeadlineExceeded,
        Code::Busy | Code::NodeBusy | Code::NoQuorum | Code::JoinAddressDead | Code::SnapshotLate => {
            tonic::Code::Unavailable
        }
        Code::Unsupported => tonic::Code::Unimplemented,
        Code::OutOfRange => tonic::Code::OutOfRange,
        Code::StorageFull | Code::ClusterFull => tonic::Code::ResourceExhausted,
        Code::Internal => tonic::Code::Internal,
        _ => tonic::Code::FailedPrecondition,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_control_core::state::error::StateError;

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
