//! Hello: the first frame of each side of a connection. It identifies the sender and its protocol versions.
//!
//! The meta part has a fixed size. The cluster's name follows as UTF-8.
//!
//! A data process that connects to a shard sends its node id and its incarnation.
//! The session number orders the connections of one client.
//! After a shard has seen session n of a client, it accepts nothing from earlier sessions.

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::header::{VERSION, VERSION_MIN};
use crate::error::Code;
use crate::ids::{ClusterId, Incarnation, NodeId, ShardIndex};
use crate::limits::NAME_BYTES_MAX;

#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawHello {
    version_min: u8,  // 0
    version_max: u8,  // 1
    name_length: U16, // 2
    node: U32,        // 4, 0 if the client is not a node
    incarnation: U64, // 8
    client_id: U64,   // 16
    session: U64,     // 24
    shard: U16,       // 32, shard of the sender
    shard_count: U16, // 34
    reserved: U32,    // 36
    founding: U64,    // 40
}

const META_SIZE: usize = 48;
const _: () = assert!(size_of::<RawHello>() == META_SIZE);

/// The identity of the sender.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The sender's node. `NodeId(0)` means a client that is not a node.
    pub node: NodeId,
    pub incarnation: Incarnation,
    /// Identifies the sender across its sessions. For a shard, it encodes the node and the shard index.
    pub client_id: u64,
    pub session: u64,
    pub shard: ShardIndex,
    pub shard_count: u16,
    pub cluster: ClusterId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    #[error("the hello frame has a wrong length of {found} bytes")]
    Length { found: usize },
    #[error(
        "the sender supports protocol versions {min} to {max}, but this release supports {VERSION_MIN} to {VERSION}"
    )]
    Version { min: u8, max: u8 },
    #[error("the cluster's name is not UTF-8, or a reserved field is not zero")]
    Malformed,
}

impl HelloError {
    pub const fn code(self) -> Code {
        match self {
            Self::Version { .. } => Code::VersionMismatch,
            Self::Length { .. } | Self::Malformed => Code::FrameInvalid,
        }
    }
}

impl Hello {
    /// Returns the payload of a Hello frame.
    ///
    /// # Panics
    /// The cluster name is longer than `NAME_BYTES_MAX`. The control plane rejects such names.
    pub fn encode(&self) -> Vec<u8> {
        assert!(self.cluster.name.len() <= NAME_BYTES_MAX);
        let raw = RawHello {
            version_min: VERSION_MIN,
            version_max: VERSION,
            name_length: (self.cluster.name.len() as u16).into(),
            node: self.node.0.into(),
            incarnation: self.incarnation.0.into(),
            client_id: self.client_id.into(),
            session: self.session.into(),
            shard: self.shard.0.into(),
            shard_count: self.shard_count.into(),
            reserved: 0.into(),
            founding: self.cluster.founding.into(),
        };
        let mut bytes = raw.as_bytes().to_vec();
        bytes.extend_from_slice(self.cluster.name.as_bytes());
        bytes
    }

    /// Decodes the payload of a Hello frame.
    ///
    /// # Errors
    /// 308 `FrameInvalid`, 102 `VersionMismatch`.
    pub fn decode(bytes: &[u8]) -> Result<Self, HelloError> {
        let length = HelloError::Length { found: bytes.len() };
        let (raw, rest) = RawHello::read_from_prefix(bytes).map_err(|_| length)?;
        if rest.len() != usize::from(raw.name_length.get()) || rest.len() > NAME_BYTES_MAX {
            return Err(length);
        }
        let (min, max) = (raw.version_min, raw.version_max);
        if min > max || max < VERSION_MIN || min > VERSION {
            return Err(HelloError::Version { min, max });
        }
        let name = std::str::from_utf8(rest).map_err(|_| HelloError::Malformed)?;
        if raw.reserved.get() != 0 {
            return Err(HelloError::Malformed);
        }
        Ok(Self {
            node: NodeId(raw.node.get()),
            incarnation: Incarnation(raw.incarnation.get()),
            client_id: raw.client_id.get(),
            session: raw.session.get(),
            shard: ShardIndex(raw.shard.get()),
            shard_count: raw.shard_count.get(),
            cluster: ClusterId { name: name.to_owned(), founding: raw.founding.get() },
        })
    }
}

#[cfg(test)]
mod tests;
