//! The form of the points of file systems and buckets: the chunks of data that have changed, and then a whole tree.
//!
//! ```text
//! parts before `tree_part`   chunks, back to back. None lies in two parts
//! the other parts            the entries of `files` or `buckets`, in Protocol Buffers, each behind its length as a
//!                            varint. None lies in two parts
//! ```
//!
//! A chunk names its place in this point, or in one that this builds on. So a restore reads one tree, and no stale data.
//!
//! Rejected: copies of the two volumes. They would carry a damaged database along, and tie a backup to its format.

mod read;
mod write;

use bytes::{Buf, Bytes};
use prost::Message;

pub use read::{Content, Parts, for_each};
pub use write::{Cutter, Target, Writer};

use super::point::Point;
use super::repository::Repository;
use crate::error::TransferError;
use crate::error::backup::Damage;

/// A chunk ends at each multiple of this offset in its file or value, and before each hole.
pub const CHUNK_BYTES: u64 = 1 << 20;
/// Small files or objects that are read or written at a time.
pub const SMALL_IN_FLIGHT: usize = 16;

/// An entry of a tree.
pub trait TreeEntry: Message + Default + 'static {
    /// In the order of their offsets.
    fn chunks(&self) -> &[Chunk];

    fn size_bytes(&self) -> u64;
}

#[derive(Clone, PartialEq, Message)]
pub struct Chunk {
    /// In its file or value.
    #[prost(uint64, tag = "1")]
    offset: u64,
    #[prost(uint32, tag = "2")]
    length: u32,
    #[prost(bytes = "vec", tag = "3")]
    sha256: Vec<u8>,
    /// The index of its point in the chain, in which the full one is first.
    #[prost(uint32, tag = "4")]
    point: u32,
    #[prost(uint32, tag = "5")]
    part: u32,
    /// In that part.
    #[prost(uint32, tag = "6")]
    start: u32,
}

impl Chunk {
    const fn end(&self) -> u64 {
        self.offset.saturating_add(self.length as u64)
    }

    /// Sorts chunks in the order of the repository.
    pub const fn place(&self) -> (u32, u32, u32) {
        (self.point, self.part, self.start)
    }
}

fn is_valid(entry: &impl TreeEntry) -> bool {
    let chunks = entry.chunks();
    let starts = chunks.iter().map(|chunk| chunk.offset).skip(1).chain([entry.size_bytes()]);
    chunks.iter().map(Chunk::end).zip(starts).all(|(end, next)| end <= next)
        && chunks.iter().all(|chunk| (1..=CHUNK_BYTES).contains(&chunk.length.into()))
}

/// Passes the entries of a point to `take`. It blocks.
pub fn read_tree<E: TreeEntry>(
    repository: &Repository,
    point: &Point,
    mut take: impl FnMut(E),
) -> Result<(), TransferError> {
    let invalid = || repository.damaged(Damage::Tree { point: point.name() });
    for index in
        point.tree_part.filter(|first| *first < point.parts.len()).ok_or_else(invalid)?..point.parts.len()
    {
        let mut content = Bytes::from(point.part(repository, index)?);
        while content.has_remaining() {
            take(E::decode_length_delimited(&mut content).ok().filter(is_valid).ok_or_else(invalid)?);
        }
    }
    Ok(())
}
