//! Writes the parts of a point: cuts data into chunks, and stores those that the base lacks.

use std::fs::File;
use std::io::{BufWriter, Read, Seek, Write};
use std::path::Path;

use ring::digest::{SHA256, digest};
use xsan_client::Piece;
use xsan_protocol::error::Code;

use super::{CHUNK_BYTES, Chunk, TreeEntry, read_tree};
use crate::backup::point::Point;
use crate::backup::repository::Repository;
use crate::error::TransferError;
use crate::job::unblocked;
use crate::monitor::{Meter, Monitor, Stage};

/// A restore keeps a part of each point in memory.
const PART_BYTES: usize = 16 << 20;

/// A new point without parts.
pub struct Target<'a> {
    pub monitor: &'a Monitor,
    pub repository: &'a Repository,
    pub point: Point,
    /// The points that it builds on.
    pub chain: Vec<&'a Point>,
    pub temporary_directory: &'a Path,
}

pub struct Writer {
    repository: Repository,
    /// `None` while a part is being written.
    point: Option<Point>,
    /// Its index in its chain.
    depth: u32,
    part: Vec<u8>,
    /// The entries so far, and the length of each of their parts.
    tree: (BufWriter<File>, Vec<usize>),
    progress: Meter,
    read_bytes: u64,
}

/// Cuts the content of a file or value into chunks.
pub struct Cutter<'a> {
    earlier: &'a [Chunk],
    chunks: Vec<Chunk>,
    /// The offset of `pending`.
    offset: u64,
    pending: Vec<u8>,
}

impl<'a> Cutter<'a> {
    /// A chunk that equals the one at its offset in `earlier` is not stored again.
    pub const fn new(earlier: &'a [Chunk]) -> Self {
        Self { earlier, chunks: Vec::new(), offset: 0, pending: Vec::new() }
    }
}

impl Writer {
    /// Also returns the result of `add` for all entries of the base. If that is damaged, the point gets all data.
    pub async fn begin<E: TreeEntry, B: Default + Send + 'static>(
        Target { monitor, repository, mut point, chain, temporary_directory }: Target<'_>,
        add: fn(&mut B, E),
    ) -> Result<(Self, B), TransferError> {
        let (mut depth, mut base) = (chain.len() as u32, B::default());
        if let Some(last) = chain.last() {
            let (reader, last) = (repository.clone(), (*last).clone());
            let read = move || {
                let mut base = B::default();
                let read = read_tree(&reader, &last, |entry| add(&mut base, entry));
                if read.as_ref().is_err_and(|cause| cause.code() == Code::BackupDamaged) {
                    // `verify` does the same, so a failure can wait for that.
                    let _ = last.mark_broken(&reader);
                }
                read.map(|()| base)
            };
            match unblocked(read).await {
                Err(cause) if cause.code() == Code::BackupDamaged => {
                    monitor.warn(format_args!("all data is copied: {cause}"));
                    (depth, point.base) = (0, None);
                }
                read => base = read?,
            }
        }
        let spool = tempfile::tempfile_in(temporary_directory).map_err(TransferError::System)?;
        let (repository, progress) = (repository.clone(), monitor.meter(Stage::BackUpFiles));
        let tree = (BufWriter::new(spool), Vec::new());
        Ok((
            Self { repository, point: Some(point), depth, part: Vec::new(), tree, progress, read_bytes: 0 },
            base,
        ))
    }

    pub fn point(&mut self) -> &mut Point {
        self.point.as_mut().expect("only a failure ends the work while a part is written")
    }

    /// Stores the rest of a content, and returns all its chunks.
    pub async fn end(&mut self, mut cutter: Cutter<'_>) -> Result<Vec<Chunk>, TransferError> {
        self.end_chunk(&mut cutter).await.map(|()| cutter.chunks)
    }

    pub async fn cut(&mut self, cutter: &mut Cutter<'_>, piece: Piece) -> Result<(), TransferError> {
        let mut data = match piece {
            Piece::Data(data) => data,
            Piece::Hole(bytes) => return self.end_chunk(cutter).await.map(|()| cutter.offset += bytes),
        };
        self.read_bytes += data.len() as u64;
        self.progress.at(self.read_bytes, None);
        while !data.is_empty() {
            let room = (CHUNK_BYTES - cutter.offset % CHUNK_BYTES) as usize - cutter.pending.len();
            let taken = data.split_to(room.min(data.len()));
            cutter.pending.extend_from_slice(&taken);
            if taken.len() == room {
                self.end_chunk(cutter).await?;
            }
        }
        Ok(())
    }

    async fn end_chunk(
        &mut self,
        Cutter { earlier, chunks, offset, pending }: &mut Cutter<'_>,
    ) -> Result<(), TransferError> {
        if pending.is_empty() {
            return Ok(());
        }
        let sha256 = digest(&SHA256, pending).as_ref().to_vec();
        let same =
            earlier.binary_search_by_key(&*offset, |chunk| chunk.offset).ok().map(|index| &earlier[index]);
        chunks.push(match same.filter(|chunk| chunk.sha256 == sha256) {
            Some(same) => same.clone(),
            None => {
                if self.part.len() + pending.len() > PART_BYTES {
                    self.end_part().await?;
                }
                let (part, start) = (self.point().parts.len() as u32, self.part.len() as u32);
                self.part.extend_from_slice(pending);
                Chunk {
                    offset: *offset,
                    length: pending.len() as u32,
                    sha256,
                    point: self.depth,
                    part,
                    start,
                }
            }
        });
        *offset += pending.len() as u64;
        pending.clear();
        Ok(())
    }

    async fn end_part(&mut self) -> Result<(), TransferError> {
        let (repository, part) = (self.repository.clone(), std::mem::take(&mut self.part));
        if let Some(mut point) = self.point.take_if(|_| !part.is_empty()) {
            self.point = Some(unblocked(move || point.add_part(&repository, &part).map(|()| point)).await?);
        }
        Ok(())
    }

    pub fn add(&mut self, entry: &impl TreeEntry) -> Result<(), TransferError> {
        let ((spool, lengths), bytes) = (&mut self.tree, entry.encode_length_delimited_to_vec());
        match lengths.last_mut().filter(|length| **length + bytes.len() <= PART_BYTES) {
            Some(length) => *length += bytes.len(),
            None => lengths.push(bytes.len()),
        }
        spool.write_all(&bytes).map_err(TransferError::System)
    }

    /// Returns the point with its parts.
    pub async fn finish(mut self) -> Result<Point, TransferError> {
        self.end_part().await?;
        self.point().tree_part = Some(self.point().parts.len());
        self.tree.0.rewind().map_err(TransferError::System)?;
        for length in std::mem::take(&mut self.tree.1) {
            self.part = vec![0; length];
            self.tree.0.get_mut().read_exact(&mut self.part).map_err(TransferError::System)?;
            self.end_part().await?;
        }
        Ok(self.point().clone())
    }
}
