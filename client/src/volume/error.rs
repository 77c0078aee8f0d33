//! Errors of an open volume, each with its number of the error table.

use xsan_protocol::error::Code;

use crate::disk::DiskError;
use crate::error::ClientError;

/// The reason why a volume cannot be opened, or a request failed. A change that failed may have been made.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum VolumeError {
    /// The control plane refused a question about the volume, or did not answer.
    #[error("volume {volume}: {source}")]
    Cluster { volume: String, source: ClientError },
    /// A node refused the request, or no node answered in time.
    #[error("volume {volume}: {source}")]
    Disk { volume: String, source: DiskError },
    /// The request was not sent.
    #[error(
        "volume {volume} has {size_bytes} bytes, so {length} bytes at offset {offset} reach beyond its end"
    )]
    OutOfRange { volume: String, offset: u64, length: u64, size_bytes: u64 },
    /// The request was not sent.
    #[error("volume {volume}: offset {offset} and length {length} must be multiples of 512")]
    Unaligned { volume: String, offset: u64, length: u64 },
    /// The name stands for other content than before. All later requests fail too.
    #[error(
        "volume {volume} was replaced, shrunk or rolled back while its connection was lost; open it again"
    )]
    Replaced { volume: String },
    /// Other clients keep the volume open at the node of the lost connection. The next request waits again.
    #[error(
        "volume {volume}: node {node} may still carry out a write of a lost connection; \
         close the other clients of the volume there"
    )]
    Unsettled { volume: String, node: String },
    /// A power failure may have taken changes that were answered.
    #[error(
        "volume {volume}: the connection was lost and the host of node {node} has booted; \
         write all data since the last flush again"
    )]
    Unflushed { volume: String, node: String },
}

impl VolumeError {
    /// The number of the error table.
    pub fn code(&self) -> Code {
        match self {
            Self::Cluster { source, .. } => source.code(),
            Self::Disk { source, .. } => source.code(),
            Self::OutOfRange { .. } => Code::OutOfRange,
            Self::Unaligned { .. } => Code::InvalidArgument,
            Self::Replaced { .. } => Code::Fenced,
            Self::Unsettled { .. } => Code::WriteUnsettled,
            Self::Unflushed { .. } => Code::WritesUnflushed,
        }
    }

    /// The name of the volume.
    pub fn volume(&self) -> &str {
        match self {
            Self::Cluster { volume, .. }
            | Self::Disk { volume, .. }
            | Self::OutOfRange { volume, .. }
            | Self::Unaligned { volume, .. }
            | Self::Replaced { volume }
            | Self::Unsettled { volume, .. }
            | Self::Unflushed { volume, .. } => volume,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// They once had the numbers of other errors, whose remedies did not help.
    #[test]
    fn lost_connections_have_numbers_of_their_own() {
        let name = String::new;
        assert_eq!(VolumeError::Unsettled { volume: name(), node: name() }.code().number(), 363);
        assert_eq!(VolumeError::Unflushed { volume: name(), node: name() }.code().number(), 364);
    }
}
