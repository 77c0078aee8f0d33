//! A put of the SDK. A value that is too large for one part becomes an upload in parts, as in S3.

use bytes::Bytes;
use md5::{Digest, Md5};
use tonic::Streaming;
use xsan_meta_core::limits::PARTS_MAX;
use xsan_meta_core::proto::complete_upload::NamedPart;
use xsan_meta_core::proto::{
    AbortUpload, Attributes, BeginUpload, CompleteUpload, Condition, Refusal, Rule, Stored, Tag,
};
use xsan_meta_gateway::{Bucket, Content, Gateway, Writer};
use xsan_protocol::error::Code;
use xsan_protocol::limits::{NAME_BYTES_MAX, OBJECT_BYTES_MAX};
use xsan_protocol::objects::{is_object_header, is_plain_etag, key_problem};
use xsan_protocol::proto::put_object_request::Body;
use xsan_protocol::proto::{ObjectInfo, PutHead, PutObjectRequest};

use super::{CONTENT_TYPE, Visitor, info, object, seen};

const PART_BYTES: u64 = 1 << 30;
const _: () = assert!(PART_BYTES * PARTS_MAX as u64 >= OBJECT_BYTES_MAX);

fn check(head: &PutHead, object: &str) -> Result<(), Refusal> {
    let invalid = |reason: &str| {
        Err(Refusal::because(Code::InvalidArgument, format!("bucket {}", head.bucket), reason))
    };
    if let Some(problem) = key_problem(&head.key) {
        invalid(&problem)
    } else if head.client_id.len() > NAME_BYTES_MAX {
        invalid("a client id has at most 128 bytes")
    } else if head.content_type.len() > 2 * NAME_BYTES_MAX
        || !head.content_type.bytes().all(|byte| (b' '..=b'~').contains(&byte))
    {
        invalid("a content type has at most 256 characters of ASCII")
    } else if head.metadata.as_ref().is_some_and(|all| !all.headers.keys().all(|name| is_object_header(name)))
    {
        invalid("the metadata has a header that S3 does not store")
    } else if head.metadata.as_ref().is_some_and(|all| !all.etag.is_empty() && !is_plain_etag(&all.etag)) {
        invalid("an ETag has up to 64 hexadecimal digits and '-'")
    } else if head.size_bytes.is_some_and(|bytes| bytes > OBJECT_BYTES_MAX) {
        Err(Refusal::new(Code::ObjectTooLarge, object))
    } else {
        Ok(())
    }
}

pub async fn run(
    gateway: &Gateway,
    visitor: &Visitor,
    mut messages: Streaming<PutObjectRequest>,
) -> Result<ObjectInfo, Refusal> {
    let mut next = async || messages.message().await.ok().flatten().and_then(|message| message.body);
    let Some(Body::Head(head)) = next().await else {
        return Err(Refusal::because(Code::InvalidArgument, "put", "its first message is not the head"));
    };
    visitor.uses("bucket", &head.bucket)?;
    let object = object(&head.bucket, &head.key);
    check(&head, &object)?;
    // A write that names no version has seen none.
    let seen = Some(seen(&object, &head.seen)?.unwrap_or_default());
    let condition = head.metadata.as_ref().map(|all| match all.replaced_etag.as_str() {
        "" => Condition { if_none_match: vec!["*".to_owned()], ..Condition::default() },
        etag => Condition { if_match: vec![etag.to_owned()], ..Condition::default() },
    });
    let rule = Rule { seen, request: head.request, condition, ..Rule::default() };
    let mut put = Put::new(gateway.bucket(&head.bucket).await?, head);
    loop {
        match next().await {
            Some(Body::Data(data)) if put.size_bytes + data.len() as u64 <= OBJECT_BYTES_MAX => {
                put.push(data).await?
            }
            Some(Body::Data(_)) => return Err(Refusal::new(Code::ObjectTooLarge, object)),
            Some(Body::End(end)) if end.size_bytes == put.size_bytes => break,
            _ => {
                return Err(Refusal::because(
                    Code::InvalidArgument,
                    object,
                    "its data is incomplete; nothing was stored",
                ));
            }
        }
    }
    let stored = put.finish(rule).await?;
    Ok(info(put.key.clone(), &stored.entry.unwrap_or_default(), stored.value.as_ref()))
}

fn hex(digest: &[u8]) -> String {
    hex_simd::encode_to_string(digest, hex_simd::AsciiCase::Lower)
}

struct Put {
    bucket: Bucket,
    key: String,
    attributes: Attributes,
    /// That of the original on another server.
    etag: Option<String>,
    expected_bytes: Option<u64>,
    size_bytes: u64,
    /// Of the present part.
    writer: Writer,
    digest: Md5,
    /// `None`: the value has one part so far, or its upload has ended.
    upload: Option<u64>,
    parts: Vec<NamedPart>,
    /// Of the digests of the parts.
    digests: Md5,
}

impl Drop for Put {
    fn drop(&mut self) {
        if let Some(upload) = self.upload {
            let (bucket, key) = (self.bucket.clone(), self.key.clone());
            // If this fails, the upload stays in the lists of S3, and ends with its bucket or by an expiry rule.
            tokio::spawn(async move { bucket.call(AbortUpload { key, upload }).await });
        }
    }
}

impl Put {
    fn new(bucket: Bucket, head: PutHead) -> Self {
        let headers = (!head.content_type.is_empty()).then(|| (CONTENT_TYPE.to_owned(), head.content_type));
        let metadata = head.metadata.unwrap_or_default();
        let mut tags = Vec::from_iter(metadata.tags.into_iter().map(|(key, value)| Tag { key, value }));
        tags.sort_by(|a, b| a.key.cmp(&b.key));
        Self {
            etag: Some(metadata.etag).filter(|etag| !etag.is_empty()),
            writer: bucket.writer(head.size_bytes.map(|bytes| bytes.min(PART_BYTES))),
            bucket,
            key: head.key,
            attributes: Attributes {
                headers: metadata.headers.into_iter().chain(headers).collect(),
                tags,
                client_id: head.client_id,
                ..Attributes::default()
            },
            expected_bytes: head.size_bytes,
            size_bytes: 0,
            digest: Md5::new(),
            upload: None,
            parts: Vec::new(),
            digests: Md5::new(),
        }
    }

    async fn push(&mut self, mut data: Bytes) -> Result<(), Refusal> {
        while !data.is_empty() {
            if self.writer.size_bytes() == PART_BYTES {
                self.store_part().await?;
            }
            let piece = data.split_to(data.len().min((PART_BYTES - self.writer.size_bytes()) as usize));
            self.digest.update(&piece);
            self.size_bytes += piece.len() as u64;
            self.writer.push(piece).await?;
        }
        Ok(())
    }

    /// Ends the present part, and begins the next one.
    async fn end_content(&mut self) -> Result<Content, Refusal> {
        let next = self
            .bucket
            .writer(self.expected_bytes.map(|all| all.saturating_sub(self.size_bytes).min(PART_BYTES)));
        let mut content = std::mem::replace(&mut self.writer, next).finish().await?;
        let digest = self.digest.finalize_reset();
        self.digests.update(digest);
        content.etag = hex(&digest);
        Ok(content)
    }

    /// Returns the upload.
    async fn store_part(&mut self) -> Result<u64, Refusal> {
        let upload = match self.upload {
            Some(upload) => upload,
            None => {
                let begin = BeginUpload { key: self.key.clone(), attributes: Some(self.attributes.clone()) };
                *self.upload.insert(self.bucket.call(begin).await?.id)
            }
        };
        let (number, content) = (self.parts.len() as u32 + 1, self.end_content().await?);
        self.parts.push(NamedPart { number, etag: content.etag.clone() });
        self.bucket.put_part(self.key.clone(), upload, number, content).await.map(|()| upload)
    }

    async fn finish(&mut self, rule: Rule) -> Result<Stored, Refusal> {
        if self.upload.is_none() {
            let mut content = self.end_content().await?;
            content.etag = self.etag.take().unwrap_or(content.etag);
            return self.bucket.put(self.key.clone(), self.attributes.clone(), rule, content).await;
        }
        let upload = self.store_part().await?;
        let (key, parts) = (self.key.clone(), std::mem::take(&mut self.parts));
        let etag = self
            .etag
            .take()
            .unwrap_or_else(|| format!("{}-{}", hex(&self.digests.finalize_reset()), parts.len()));
        let stored = self
            .bucket
            .call(CompleteUpload { key, upload, parts, etag, checksum: None, rule: Some(rule) })
            .await?;
        self.upload = None;
        Ok(stored)
    }
}
