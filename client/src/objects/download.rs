//! Gets: receives the data of one value, and resumes through another node after a failure.

use std::fmt;

use bytes::Bytes;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tonic::{Status, Streaming};
use xsan_protocol::error::Code;
use xsan_protocol::grpc::Boxed;
use xsan_protocol::proto::{GetObjectReply, GetObjectRequest, ObjectInfo, SavedValue, Sibling};

use super::gateways::{Attempts, Gateways, Service, Target};
use super::{Bucket, ObjectError};
use crate::address::Address;
use crate::error::ClientError;

/// The settings of a get.
#[derive(Clone, Debug, Default)]
pub struct GetOptions {
    /// The version of one sibling. Empty: the newest one.
    pub version: String,
    /// The first byte. It is at most the size of the value.
    pub offset: u64,
}

/// A value in memory.
#[derive(Clone, Debug)]
pub struct Object {
    /// The key with all its siblings. A put that names `info.version` replaces them.
    pub info: ObjectInfo,
    /// The sibling that the data belongs to.
    pub sibling: Sibling,
    /// The bytes of that sibling.
    pub data: Vec<u8>,
}

/// A value whose data is read in chunks.
pub struct Download {
    bucket: Bucket,
    object: String,
    info: ObjectInfo,
    sibling: Sibling,
    /// The next byte that the caller gets.
    offset: u64,
    /// Of a `SavedValue`.
    record: Vec<u8>,
    call: Call,
}

/// One call of `GetObject`.
struct Call {
    address: Address,
    replies: Streaming<GetObjectReply>,
    /// Data of the first message that the caller has not taken.
    data: Bytes,
    layout: Vec<u8>,
}

impl fmt::Debug for Download {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("Download");
        shown.field("object", &self.object).field("offset", &self.offset).finish_non_exhaustive()
    }
}

impl Bucket {
    /// Reads the newest value of a key into memory.
    pub async fn get(&self, key: &str) -> Result<Object, ObjectError> {
        self.get_stream(key, &GetOptions::default()).await?.into_object().await
    }

    /// Begins to read a value of any size.
    ///
    /// # Errors
    /// 351 `ObjectNotFound`: the key does not exist. 361 `VersionNotFound`: that sibling was replaced.
    pub async fn get_stream(&self, key: &str, options: &GetOptions) -> Result<Download, ObjectError> {
        let GetOptions { version, offset } = options.clone();
        self.download(GetObjectRequest { key: key.to_owned(), version, offset, ..Default::default() }).await
    }

    /// Begins to read a value of [`Bucket::list_values`] as it is stored. Fails with 361 if it was deleted since.
    pub async fn get_saved(&self, value: &SavedValue) -> Result<Download, ObjectError> {
        self.download(GetObjectRequest {
            key: value.key.clone(),
            record: value.record.clone(),
            ..Default::default()
        })
        .await
    }

    fn download(&self, request: GetObjectRequest) -> Boxed<'_, Result<Download, ObjectError>> {
        Box::pin(async move {
            let object = self.check(Some(&request.key))?;
            let request = GetObjectRequest { bucket: self.name.clone(), ..request };
            let gateways = &*self.client.gateways;
            match begin(gateways, &mut Attempts::new(gateways, Target::Bucket(&self.name)), &request).await {
                Ok((call, info, sibling)) => {
                    let GetObjectRequest { offset, record, .. } = request;
                    Ok(Download { bucket: self.clone(), object, info, sibling, offset, record, call })
                }
                Err(source) => Err(ObjectError::Cluster { object, source }),
            }
        })
    }
}

/// Tries nodes until one sends the description of the value.
async fn begin(
    gateways: &Gateways,
    attempts: &mut Attempts<'_>,
    request: &GetObjectRequest,
) -> Result<(Call, ObjectInfo, Sibling), ClientError> {
    loop {
        let (address, service) = attempts.next(false).await?;
        match gateways.step(first_reply(address.clone(), service, request.clone())).await {
            Ok(begun) => return Ok(begun),
            Err(failure) => attempts.on_failure(address, failure, false)?,
        }
    }
}

async fn first_reply(
    address: Address,
    mut service: Service,
    request: GetObjectRequest,
) -> Result<(Call, ObjectInfo, Sibling), Status> {
    let mut replies = service.get_object(request).await?.into_inner();
    let first = replies.message().await?.unwrap_or_default();
    let info = first.info.unwrap_or_default();
    let sibling = info.siblings.get(first.sibling as usize).cloned();
    let sibling = sibling.ok_or_else(|| Status::data_loss("the description is missing"))?;
    Ok((Call { address, replies, data: first.data, layout: first.layout }, info, sibling))
}

impl Call {
    /// Returns the next data, of which `left_bytes` are missing.
    async fn next(&mut self, left_bytes: u64) -> Result<Bytes, Status> {
        while self.data.is_empty() {
            let reply = self.replies.message().await?;
            self.data = reply.ok_or_else(|| Status::data_loss("the data ends early"))?.data;
        }
        let data = std::mem::take(&mut self.data);
        if data.len() as u64 > left_bytes { Err(Status::data_loss("the data is too long")) } else { Ok(data) }
    }
}

impl Download {
    /// The key with all its siblings, when the download began.
    pub const fn info(&self) -> &ObjectInfo {
        &self.info
    }

    /// The sibling that the data belongs to.
    pub const fn sibling(&self) -> &Sibling {
        &self.sibling
    }

    /// After [`Bucket::get_saved`]: the description of the value's parts, which its restore needs.
    pub fn layout(&self) -> &[u8] {
        &self.call.layout
    }

    /// Returns the next chunk, or `None` after the last byte.
    ///
    /// # Errors
    /// 351 `ObjectNotFound` or 361 `VersionNotFound`: a node failed, and the value was deleted or replaced meanwhile.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ObjectError> {
        if self.offset >= self.sibling.size_bytes {
            return Ok(None);
        }
        let chunk = self.receive().await;
        let chunk = chunk.map_err(|source| ObjectError::Cluster { object: self.object.clone(), source })?;
        self.offset += chunk.len() as u64;
        Ok(Some(chunk))
    }

    async fn receive(&mut self) -> Result<Bytes, ClientError> {
        let gateways = &*self.bucket.client.gateways;
        let mut attempts = Attempts::new(gateways, Target::Bucket(&self.bucket.name));
        loop {
            let failure = match gateways.step(self.call.next(self.sibling.size_bytes - self.offset)).await {
                Ok(chunk) => return Ok(chunk),
                Err(failure) => failure,
            };
            attempts.on_failure(self.call.address.clone(), failure, false)?;
            let request = GetObjectRequest {
                bucket: self.bucket.name.clone(),
                key: self.info.key.clone(),
                version: self.sibling.version.clone(),
                offset: self.offset,
                record: self.record.clone(),
            };
            let (call, _, sibling) = begin(gateways, &mut attempts, &request).await?;
            // A bucket that was deleted and created again has the same versions for other values.
            let identity = |of: &Sibling| (of.size_bytes, of.modified_unix_ms, of.etag.clone());
            if identity(&sibling) != identity(&self.sibling) {
                let message = "the value was replaced during the download";
                return Err(ClientError::refused(Code::VersionNotFound, self.object.clone(), message));
            }
            self.call = call;
        }
    }

    /// Writes the rest of the data to `writer`, and flushes it.
    pub async fn write_to(&mut self, mut writer: impl AsyncWrite + Unpin) -> Result<(), ObjectError> {
        let object = self.object.clone();
        let unwritable = |source| ObjectError::Io { object: object.clone(), source, uncertain: false };
        while let Some(chunk) = self.next().await? {
            writer.write_all(&chunk).await.map_err(unwritable)?;
        }
        writer.flush().await.map_err(unwritable)
    }

    /// Reads the rest of the data into memory.
    pub async fn into_object(mut self) -> Result<Object, ObjectError> {
        let mut data = Vec::new();
        self.write_to(&mut data).await?;
        Ok(Object { info: self.info, sibling: self.sibling, data })
    }
}
