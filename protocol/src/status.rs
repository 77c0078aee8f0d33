//! Errors of all gRPC services: a status with an `ErrorDetail` in its details.

use prost::Message;
use tonic::Status;

use crate::error::Code;
use crate::proto;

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
        Code::BucketNotFound | Code::ObjectNotFound | Code::VersionNotFound => tonic::Code::NotFound,
        Code::FileSystemNotFound | Code::PathNotFound | Code::AttributeNotFound => tonic::Code::NotFound,
        Code::ServiceAbsent | Code::SessionEnded => tonic::Code::Unavailable,
        Code::AlreadyExists | Code::VolumeExists | Code::NodeIdTaken | Code::PathExists => {
            tonic::Code::AlreadyExists
        }
        Code::Timeout => tonic::Code::DeadlineExceeded,
        Code::Busy | Code::NodeBusy | Code::NoQuorum | Code::JoinAddressDead | Code::SnapshotLate => {
            tonic::Code::Unavailable
        }
        Code::CredentialsNeeded => tonic::Code::Unauthenticated,
        Code::Denied | Code::FileDenied => tonic::Code::PermissionDenied,
        Code::Unsupported => tonic::Code::Unimplemented,
        Code::OutOfRange => tonic::Code::OutOfRange,
        Code::StorageFull | Code::ClusterFull | Code::TenantFull => tonic::Code::ResourceExhausted,
        Code::Internal => tonic::Code::Internal,
        _ => tonic::Code::FailedPrecondition,
    }
}
