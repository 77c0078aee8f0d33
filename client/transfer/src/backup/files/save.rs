//! Walks the snapshot of a file system, and writes the parts of its point.
//!
//! A file is read only if it has changed since the base. Of its chunks, only those with another hash are stored.

use std::collections::{HashMap, HashSet};

use futures::{StreamExt, stream};
use xsan_client::{ControlClient, FileSystem, ObjectClient, Piece};
use xsan_protocol::files::FileKind;
use xsan_protocol::objects::file_system_of;
use xsan_protocol::proto::{FileInfo, FileTime};

use super::{Entry, check_complete};
use crate::backup::chunks::{CHUNK_BYTES, Chunk, Cutter, SMALL_IN_FLIGHT, Target, Writer};
use crate::backup::point::Point;
use crate::error::TransferError;

/// Changes with the content of a file. After a rollback, another content may get the same version, but not these times.
/// `None`: a writer had the file, so that its content may have changed unnoticed.
type Stamp = Option<([u64; 3], Option<FileTime>, Option<FileTime>)>;
/// The regular files of the base, by inode.
type Base = HashMap<u64, (Stamp, Vec<Chunk>)>;

fn stamp(info: &FileInfo) -> Stamp {
    (!info.has_writer).then_some((
        [info.version, info.last_writer, info.size_bytes],
        info.modified,
        info.changed,
    ))
}

fn add_to_base(base: &mut Base, entry: Entry) {
    if entry.info.kind() == FileKind::Regular {
        base.entry(entry.info.inode).or_insert_with(|| (stamp(&entry.info), entry.chunks));
    }
}

/// Returns the point with its parts.
pub async fn save(
    client: &ControlClient,
    snapshot: &str,
    target: Target<'_>,
) -> Result<Point, TransferError> {
    let monitor = target.monitor;
    let (mut writer, base) = Writer::begin(target, add_to_base).await?;
    let (files, mut cancellations) =
        (ObjectClient::new(client).file_system(snapshot), monitor.cancellations()?);
    cancellations
        .unless_cancelled(async move {
            check_complete(&files, file_system_of(snapshot)).await?;
            walk(&mut writer, &files, &base).await?;
            writer.finish().await
        })
        .await
}

/// Completes the entry of a file's first name. Also returns the content of a small file that has changed.
async fn describe(
    files: &FileSystem,
    base: &Base,
    mut entry: Entry,
) -> Result<(Entry, Option<Vec<Piece>>), TransferError> {
    if entry.info.has_attributes {
        entry.attributes = files.attributes(&entry.path).await?;
    }
    if entry.info.has_quota {
        entry.quota = Some(Box::new(files.quota(&entry.path).await?));
    }
    match base.get(&entry.info.inode) {
        _ if entry.info.kind() != FileKind::Regular || entry.info.size_bytes == 0 => {}
        Some((earlier, chunks)) if earlier.is_some() && *earlier == stamp(&entry.info) => {
            entry.chunks.clone_from(chunks)
        }
        _ if entry.info.size_bytes > CHUNK_BYTES => return Ok((entry, Some(Vec::new()))),
        _ => {
            let (mut download, mut pieces) = (files.get_sparse(&entry.path).await?, Vec::new());
            while let Some(piece) = download.next_piece().await? {
                pieces.push(piece);
            }
            return Ok((entry, Some(pieces)));
        }
    }
    Ok((entry, None))
}

async fn walk(writer: &mut Writer, files: &FileSystem, base: &Base) -> Result<(), TransferError> {
    let root = Entry { info: files.info("/").await?, ..Entry::default() };
    writer.add(&describe(files, base, root).await?.0)?;
    let (mut directories, mut linked) = (vec![Vec::new()], HashSet::new());
    while let Some(directory) = directories.pop() {
        let mut listing = files.list(&directory);
        while let Some(page) = listing.next().await? {
            let mut calls = Vec::new();
            for found in page {
                let (path, info) =
                    ([&directory, &b"/"[..], &found.name].concat(), found.info.unwrap_or_default());
                directories.extend(info.is_directory().then(|| path.clone()));
                let is_first = info.is_directory() || info.link_count == 1 || linked.insert(info.inode);
                let entry = Entry { path, info, ..Entry::default() };
                writer.point().size_bytes += if is_first { entry.info.size_bytes } else { 0 };
                calls.push(async move {
                    if is_first { describe(files, base, entry).await } else { Ok((entry, None)) }
                });
            }
            // A call that is not polled would take its node for hung.
            let mut calls = stream::iter(calls).chunks(4 * SMALL_IN_FLIGHT);
            while let Some(some) = calls.next().await {
                for described in stream::iter(some).buffered(SMALL_IN_FLIGHT).collect::<Vec<_>>().await {
                    let (mut entry, pieces) = described?;
                    if let Some(pieces) = pieces {
                        entry.chunks = store(writer, files, base, &entry, pieces).await?;
                    }
                    writer.add(&entry)?;
                }
            }
        }
    }
    Ok(())
}

/// Stores the content of a file that has changed. Without `pieces`, it is read now.
async fn store(
    writer: &mut Writer,
    files: &FileSystem,
    base: &Base,
    entry: &Entry,
    pieces: Vec<Piece>,
) -> Result<Vec<Chunk>, TransferError> {
    let earlier = base.get(&entry.info.inode).map_or(&[][..], |(_, chunks)| chunks);
    let mut cutter = Cutter::new(earlier);
    if pieces.is_empty() {
        let mut download = files.get_sparse(&entry.path).await?;
        while let Some(piece) = download.next_piece().await? {
            writer.cut(&mut cutter, piece).await?;
        }
    }
    for piece in pieces {
        writer.cut(&mut cutter, piece).await?;
    }
    writer.end(cutter).await
}
