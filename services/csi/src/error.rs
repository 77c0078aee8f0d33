//! The failures of calls. Each has a number of XSAN's error table for people, and a gRPC code for Kubernetes.
//!
//! Kubernetes takes `Unavailable`, `DeadlineExceeded` and `Aborted` to mean that the call may still take effect.

use std::io;
use std::path::{Path, PathBuf};

use tonic::Code as Grpc;
use xsan_client::mapping::MapError;
use xsan_client::{ClientError, ObjectError, VolumeError};
use xsan_protocol::error::{Code, Retry};

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the request lacks {0}")]
    Missing(&'static str),
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    OutOfRange(String),
    #[error("{0} does not exist")]
    NotFound(String),
    #[error("{id} is not mounted at {}", path.display())]
    NotMounted { id: String, path: PathBuf },
    #[error("{object} exists with {difference}")]
    Differs { object: String, difference: String },
    #[error("another call for {0} is in progress")]
    InProgress(String),
    #[error("snapshot {0} cannot be put on stable media now; follow xsan-cli health")]
    Unflushed(String),
    #[error("{id} is in use on {nodes}")]
    InUse { id: String, nodes: String },
    #[error("{id} is still mounted at {}", path.display())]
    Published { id: String, path: PathBuf },
    #[error("{id} has failed on this host ({source}); delete the pods that use it here")]
    Broken { id: String, source: io::Error },
    #[error(
        "{id} holds {found}, and not {wanted}; the driver formats only an empty volume, and only for a writer"
    )]
    Content { id: String, found: String, wanted: &'static str },
    #[error("{}: {reason}; check the pod that runs xsan-pool and xsan-csi mounts on this host", path.display())]
    NoServer { path: PathBuf, reason: String },
    #[error("{program}: {output}")]
    Program { program: String, output: String },
    #[error("{}: {source}", path.display())]
    Host { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Cluster(#[from] ClientError),
    #[error(transparent)]
    Files(#[from] ObjectError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error("{problem}; {remedy}")]
    Map { code: Code, problem: String, remedy: &'static str },
}

impl Error {
    pub fn code(&self) -> Code {
        self.codes().0
    }

    fn codes(&self) -> (Code, Grpc) {
        match self {
            Self::Missing(_) | Self::Invalid(_) => (Code::InvalidArgument, Grpc::InvalidArgument),
            Self::OutOfRange(_) => (Code::InvalidArgument, Grpc::OutOfRange),
            Self::NotFound(_) | Self::NotMounted { .. } => (Code::NotFound, Grpc::NotFound),
            Self::Differs { .. } => (Code::AlreadyExists, Grpc::AlreadyExists),
            Self::Unflushed(_) => (Code::SnapshotUnflushed, Grpc::Unavailable),
            Self::InProgress(_) => (Code::Busy, Grpc::Aborted),
            Self::InUse { .. } | Self::Published { .. } => (Code::VolumeAttached, Grpc::FailedPrecondition),
            Self::Broken { .. } | Self::Content { .. } => (Code::MountFailed, Grpc::FailedPrecondition),
            Self::NoServer { .. } => (Code::MountFailed, Grpc::Unavailable),
            Self::Program { .. } | Self::Host { .. } => (Code::MountFailed, Grpc::Internal),
            Self::Cluster(error) => (error.code(), of_cluster(error.code(), error.is_uncertain())),
            Self::Files(error) => (error.code(), of_cluster(error.code(), error.is_uncertain())),
            Self::Volume(error) => (error.code(), of_cluster(error.code(), false)),
            Self::Map { code, .. } => (*code, Grpc::FailedPrecondition),
        }
    }

    /// Whether a repetition of the call may succeed without any other change.
    pub fn is_passing(&self) -> bool {
        self.codes().1 == Grpc::Unavailable
    }
}

fn of_cluster(code: Code, is_uncertain: bool) -> Grpc {
    match code {
        _ if is_uncertain => Grpc::Unavailable,
        // The only other name in a request is that of a policy.
        Code::InvalidArgument | Code::NotFound | Code::DataShared => Grpc::InvalidArgument,
        Code::VolumeNotFound | Code::FileSystemNotFound => Grpc::NotFound,
        Code::AlreadyExists | Code::VolumeExists => Grpc::AlreadyExists,
        Code::ClusterFull | Code::TenantFull | Code::StorageFull | Code::PoolFull => Grpc::ResourceExhausted,
        Code::TooFewNodes | Code::MinimumTooHigh | Code::MoveTooLarge => Grpc::ResourceExhausted,
        Code::CredentialsNeeded => Grpc::Unauthenticated,
        Code::Denied => Grpc::PermissionDenied,
        Code::Internal => Grpc::Internal,
        Code::Unreachable | Code::GroupsDown => Grpc::Unavailable,
        _ if code.retry() != Retry::Never => Grpc::Unavailable,
        _ => Grpc::FailedPrecondition,
    }
}

impl From<MapError> for Error {
    fn from(error: MapError) -> Self {
        match error {
            MapError::Cluster(error) => Self::Cluster(error),
            MapError::Host { code, problem, remedy } => Self::Map { code, problem, remedy },
        }
    }
}

impl From<Error> for tonic::Status {
    fn from(error: Error) -> Self {
        let (code, grpc) = error.codes();
        Self::new(grpc, format!("error {} {}: {error}", code.number(), code.name()))
    }
}

/// Adds the path to the error of a system call.
pub trait At<T> {
    fn at(self, path: &Path) -> Result<T>;
}

impl<T> At<T> for io::Result<T> {
    fn at(self, path: &Path) -> Result<T> {
        self.map_err(|source| Error::Host { path: path.to_owned(), source })
    }
}

/// Turns the refusal for a missing volume or file system into `None`.
pub fn if_found<T>(result: std::result::Result<T, ClientError>) -> Result<Option<T>> {
    match result {
        Err(error) if matches!(error.code(), Code::VolumeNotFound | Code::FileSystemNotFound) => Ok(None),
        result => Ok(Some(result?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After a final code, Kubernetes forgets the call. A volume that the call still creates would stay for good.
    #[test]
    fn a_refusal_has_the_code_of_the_specification_unless_it_is_uncertain() {
        for (code, expected) in [
            (Code::VolumeNotFound, Grpc::NotFound),
            (Code::NotFound, Grpc::InvalidArgument),
            (Code::VolumeExists, Grpc::AlreadyExists),
            (Code::VolumeAttached, Grpc::FailedPrecondition),
            (Code::TenantFull, Grpc::ResourceExhausted),
            (Code::StorageFull, Grpc::ResourceExhausted),
            (Code::CredentialsNeeded, Grpc::Unauthenticated),
            (Code::Denied, Grpc::PermissionDenied),
            (Code::NoQuorum, Grpc::Unavailable),
        ] {
            assert_eq!(
                [of_cluster(code, false), of_cluster(code, true)],
                [expected, Grpc::Unavailable],
                "{code:?}"
            );
        }
    }
}
