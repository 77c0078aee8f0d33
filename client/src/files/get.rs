//! Gets: receives the data of one file, and resumes through another node after a failure.

use std::fmt;

use bytes::Bytes;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tonic::{Status, Streaming};
use xsan_protocol::files::describe;
use xsan_protocol::grpc::Boxed;
use xsan_protocol::limits::OBJECT_CHUNK_MAX;
use xsan_protocol::proto::{FileInfo, FilePath, GetFileReply, GetFileRequest};

use super::{Piece, Result, failed, next_node};
use crate::address::Address;
use crate::error::ClientError;
use crate::objects::gateways::Attempts;
use crate::objects::{FileSystem, ObjectError};

/// A file whose data is read in chunks, up to the size that it had at the start.
pub struct FileDownload {
    files: FileSystem,
    path: FilePath,
    info: FileInfo,
    /// The next byte that the caller gets.
    offset: u64,
    call: Call,
    skips_holes: bool,
    /// The rest of a hole that `next` has begun to return as zeroes.
    zeroes: u64,
}

/// One call of `GetFile`.
struct Call {
    address: Address,
    replies: Streaming<GetFileReply>,
}

impl fmt::Debug for FileDownload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("FileDownload");
        shown.field("path", &self.object()).field("offset", &self.offset).finish_non_exhaustive()
    }
}

impl FileSystem {
    /// Reads a file into memory.
    pub async fn get(&self, path: impl AsRef<[u8]>) -> Result<Vec<u8>> {
        let mut data = Vec::new();
        self.get_stream(path, 0).await?.write_to(&mut data).await.map(|()| data)
    }

    /// Begins to read a file of any size. `offset` is at most that size.
    pub async fn get_stream(&self, path: impl AsRef<[u8]>, offset: u64) -> Result<FileDownload> {
        self.download(path.as_ref(), offset, false).await
    }

    /// Like [`FileSystem::get_stream`], but holes are not sent. [`FileDownload::next_piece`] returns them.
    pub async fn get_sparse(&self, path: impl AsRef<[u8]>) -> Result<FileDownload> {
        self.download(path.as_ref(), 0, true).await
    }

    fn download<'a>(
        &'a self,
        path: &'a [u8],
        offset: u64,
        skips_holes: bool,
    ) -> Boxed<'a, Result<FileDownload>> {
        Box::pin(async move {
            let path = self.path(path, true).await?;
            let request = GetFileRequest { path: Some(path.clone()), offset, resumes: None, skips_holes };
            match self.begin_get(&mut self.attempts(), &request).await {
                Ok((call, info)) => {
                    Ok(FileDownload { files: self.clone(), path, info, offset, call, skips_holes, zeroes: 0 })
                }
                Err(source) => Err(failed(&path, source)),
            }
        })
    }

    /// Tries nodes until one sends the description of the file.
    async fn begin_get(
        &self,
        attempts: &mut Attempts<'_>,
        request: &GetFileRequest,
    ) -> std::result::Result<(Call, FileInfo), ClientError> {
        loop {
            let (address, mut service) = next_node(attempts, false).await?;
            let first = async {
                let mut replies = service.get_file(request.clone()).await?.into_inner();
                let info = replies.message().await?.and_then(|first| first.info);
                Ok((replies, info.ok_or_else(|| Status::data_loss("the description is missing"))?))
            };
            match self.gateways().step(first).await {
                Ok((replies, info)) => return Ok((Call { address, replies }, info)),
                Err(failure) => attempts.on_failure(address, failure, false)?,
            }
        }
    }
}

impl Call {
    /// Returns the next data, of which `left_bytes` are missing.
    async fn next(&mut self, left_bytes: u64) -> std::result::Result<Piece, Status> {
        let GetFileReply { data, hole_bytes, .. } = self.replies.message().await?.unwrap_or_default();
        let piece = if data.is_empty() { Piece::Hole(hole_bytes) } else { Piece::Data(data) };
        let is_valid = (1..=left_bytes).contains(&piece.size_bytes());
        if is_valid { Ok(piece) } else { Err(Status::data_loss("the data does not have its size")) }
    }
}

impl FileDownload {
    /// The file when the download began.
    pub const fn info(&self) -> &FileInfo {
        &self.info
    }

    fn object(&self) -> String {
        describe(&self.path.file_system, &self.path.path)
    }

    /// Returns the next chunk, or `None` after the last byte.
    ///
    /// # Errors
    /// 376 `FileStale`: the file was truncated; or a node failed, and the file was changed or removed meanwhile.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        Ok(self.next_piece().await?.map(|piece| match piece {
            Piece::Data(data) => data,
            Piece::Hole(bytes) => {
                self.zeroes = bytes.saturating_sub(OBJECT_CHUNK_MAX as u64);
                vec![0; (bytes - self.zeroes) as usize].into()
            }
        }))
    }

    /// Like [`FileDownload::next`], but a hole stays one.
    pub async fn next_piece(&mut self) -> Result<Option<Piece>> {
        if self.zeroes > 0 {
            return Ok(Some(Piece::Hole(std::mem::take(&mut self.zeroes))));
        } else if self.offset >= self.info.size_bytes {
            return Ok(None);
        }
        let piece = self.receive().await.map_err(|source| failed(&self.path, source))?;
        self.offset += piece.size_bytes();
        Ok(Some(piece))
    }

    async fn receive(&mut self) -> std::result::Result<Piece, ClientError> {
        let mut attempts = None;
        loop {
            let failure =
                match self.files.gateways().step(self.call.next(self.info.size_bytes - self.offset)).await {
                    Ok(chunk) => return Ok(chunk),
                    Err(failure) => failure,
                };
            let attempts = attempts.get_or_insert_with(|| self.files.attempts());
            attempts.on_failure(self.call.address.clone(), failure, false)?;
            let (path, resumes) = (Some(self.path.clone()), Some(self.info.clone()));
            let request =
                GetFileRequest { path, offset: self.offset, resumes, skips_holes: self.skips_holes };
            self.call = self.files.begin_get(attempts, &request).await?.0;
        }
    }

    /// Writes the rest of the data to `writer`, and flushes it.
    pub async fn write_to(&mut self, mut writer: impl AsyncWrite + Unpin) -> Result<()> {
        let object = self.object();
        let unwritable = |source| ObjectError::Io { object: object.clone(), source, uncertain: false };
        while let Some(chunk) = self.next().await? {
            writer.write_all(&chunk).await.map_err(unwritable)?;
        }
        writer.flush().await.map_err(unwritable)
    }
}
