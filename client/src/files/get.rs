//! Gets: receives the data of one file, and resumes through another node after a failure.

use std::fmt;

use bytes::Bytes;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tonic::{Status, Streaming};
use xsan_protocol::files::describe;
use xsan_protocol::proto::{FileInfo, FilePath, GetFileReply, GetFileRequest};

use super::{Result, failed, next_node};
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
        let path = self.path(path.as_ref(), true).await?;
        let request = GetFileRequest { path: Some(path.clone()), offset, resumes: None };
        match self.begin_get(&mut self.attempts(), &request).await {
            Ok((call, info)) => Ok(FileDownload { files: self.clone(), path, info, offset, call }),
            Err(source) => Err(failed(&path, source)),
        }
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
    async fn next(&mut self, left_bytes: u64) -> std::result::Result<Bytes, Status> {
        let data = self.replies.message().await?.unwrap_or_default().data;
        let is_valid = (1..=left_bytes).contains(&(data.len() as u64));
        if is_valid { Ok(data) } else { Err(Status::data_loss("the data does not have its size")) }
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
        if self.offset >= self.info.size_bytes {
            return Ok(None);
        }
        let chunk = self.receive().await.map_err(|source| failed(&self.path, source))?;
        self.offset += chunk.len() as u64;
        Ok(Some(chunk))
    }

    async fn receive(&mut self) -> std::result::Result<Bytes, ClientError> {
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
            let request = GetFileRequest { path, offset: self.offset, resumes };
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
