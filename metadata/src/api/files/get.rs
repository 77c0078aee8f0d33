//! A get of the SDK. The file stays open, so its replacement or removal does not disturb the call.

use futures::{StreamExt, stream};
use tonic::codegen::BoxStream;
use xsan_meta_core::proto::{GetInode, Inode};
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

pub async fn run(path: Path, offset: u64, resumes: Option<FileInfo>) -> Result<BoxStream<GetFileReply>> {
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
    let read = move |offset: u64| {
        let (file, path) = (file.clone(), path.clone());
        async move {
            let length = (size_bytes - offset).min(OBJECT_CHUNK_MAX as u64) as u32;
            let data = file.read(offset, length).await.map_err(|refusal| status(path.name_in(refusal)))?;
            if data.len() < length as usize {
                return Err(status(path.because(Code::FileStale, "it was truncated while it was read")));
            }
            Ok(GetFileReply { info: None, data })
        }
    };
    let head = GetFileReply { info: Some(info(inode)), ..GetFileReply::default() };
    let data =
        stream::iter((offset..size_bytes).step_by(OBJECT_CHUNK_MAX)).map(read).buffered(READS_IN_FLIGHT);
    Ok(stream::iter([Ok(head)]).chain(data).boxed())
}
