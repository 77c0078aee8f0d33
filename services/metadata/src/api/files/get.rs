//! A get of the SDK. The file stays open, so its replacement or removal does not disturb the call.

use std::ops::Range;

use futures::{Stream, StreamExt, TryStreamExt, stream};
use tonic::codegen::BoxStream;
use xsan_meta_core::proto::{GetInode, Inode, Refusal};
use xsan_meta_gateway::File;
use xsan_protocol::error::Code;
use xsan_protocol::limits::OBJECT_CHUNK_MAX;
use xsan_protocol::proto::{FileInfo, GetFileReply};

use super::path::Path;
use super::permissions::READ;
use super::{Result, info};
use crate::api::status;

const READS_IN_FLIGHT: usize = 4;
/// Most lookups of a path whose file is replaced before it is open.
const LOOKUPS_MAX: u32 = 16;

async fn open_inode(path: &Path, inode: u64) -> Result<(File, Inode)> {
    let file = path.files.open(inode).await?;
    let inode = path.files.inode(GetInode { inode }).await?;
    // The reads end at the size that the open file knows.
    let inode = Inode { size_bytes: file.size_bytes(), version: file.version(), ..inode };
    Ok((file, inode))
}

async fn open(path: &Path) -> Result<(File, Inode)> {
    for _ in 0..LOOKUPS_MAX {
        let inode = path.inode().await?;
        if inode.is_directory() {
            return Err(path.refuse(Code::IsADirectory));
        } else if !inode.is_regular() {
            return Err(path.refuse(Code::SpecialFile));
        }
        match open_inode(path, inode.id).await {
            Err(refusal) if refusal.reason() == Code::FileStale => {}
            result => return result,
        }
    }
    Err(path.refuse(Code::FileStale))
}

/// Cuts the rest of a file into holes and chunks of data. Each piece says whether it is a hole.
fn pieces(
    file: File,
    range: Range<u64>,
    skips_holes: bool,
) -> impl Stream<Item = Result<(Range<u64>, bool)>> {
    let (end, data_end) = (range.end, if skips_holes { range.start } else { range.end });
    stream::try_unfold((file, range.start, data_end), move |(file, start, mut data_end)| async move {
        if start >= end {
            return Ok(None);
        } else if start >= data_end {
            let data = file.seek(start, true).await?.unwrap_or(end).min(end);
            // The missing end of a truncated file is no hole. Its read fails.
            let data = if file.size_bytes() < end { start } else { data };
            if data > start {
                return Ok(Some(((start..data, true), (file, data, data))));
            }
            data_end = file.seek(start, false).await?.filter(|hole| *hole > start).unwrap_or(end).min(end);
        }
        let next = data_end.min(start + OBJECT_CHUNK_MAX as u64);
        Ok(Some(((start..next, false), (file, next, data_end))))
    })
}

pub async fn run(
    path: Path,
    offset: u64,
    resumes: Option<FileInfo>,
    skips_holes: bool,
) -> Result<BoxStream<GetFileReply>> {
    let (file, inode) = match &resumes {
        // The number of an inode would pass by the directories above it.
        Some(earlier) if !path.is_root() && path.inode().await?.id != earlier.inode => {
            return Err(path.refuse(Code::FileStale));
        }
        Some(earlier) => open_inode(&path, earlier.inode).await?,
        None => open(&path).await?,
    };
    path.require(&inode, READ, "read it").await?;
    let size_bytes = inode.size_bytes;
    if resumes.is_some_and(|earlier| (earlier.version, earlier.size_bytes) != (inode.version, size_bytes)) {
        return Err(path.refuse(Code::FileStale));
    } else if offset > size_bytes {
        let reason = format!("it has {size_bytes} bytes, so offset {offset} does not exist");
        return Err(path.because(Code::InvalidArgument, &reason));
    }
    let pieces = pieces(file.clone(), offset..size_bytes, skips_holes);
    let read = move |(range, is_hole): (Range<u64>, bool)| {
        let (file, length) = (file.clone(), range.end - range.start);
        async move {
            if is_hole {
                return Ok(GetFileReply { hole_bytes: length, ..GetFileReply::default() });
            }
            let data = file.read(range.start, length as u32).await?;
            if data.len() < length as usize {
                return Err(Refusal::because(Code::FileStale, "file", "it was truncated while it was read"));
            }
            Ok(GetFileReply { data, ..GetFileReply::default() })
        }
    };
    let head = GetFileReply { info: Some(info(inode)), ..GetFileReply::default() };
    let data = pieces
        .map_ok(read)
        .try_buffered(READS_IN_FLIGHT)
        .map_err(move |refusal| status(path.name_in(refusal)));
    Ok(stream::iter([Ok(head)]).chain(data).boxed())
}
