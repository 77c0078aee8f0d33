//! A put of the SDK. A value that is too large for one part becomes an upload in parts, as in S3.
//!
//! A restored value gets the parts of its original, because the cipher of sealed data starts again in each part.

use bytes::Bytes;
use md5::{Digest, Md5};
use tonic::Streaming;
use xsan_meta_core::limits::PARTS_MAX;
use xsan_meta_core::proto::complete_upload::NamedPart;
use xsan_meta_core::proto::{
    AbortUpload, Attributes, BeginUpload, CompleteUpload, Condition, Part, Refusal, Restored, Rule, Stored,
    Tag,
};
use xsan_meta_gateway::{Bucket, Content, Gateway, Writer};
use xsan_protocol::error::Code;
use xsan_protocol::limits::{NAME_BYTES_MAX, OBJECT_BYTES_MAX};
use xsan_protocol::objects::{is_object_header, is_plain_etag, key_problem};
use xsan_protocol::proto::put_object_request::Body;
use xsan_protocol::proto::{ObjectInfo, PutHead, PutObjectRequest};

use super::backup::{self, Saved};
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

/// Refuses a put whose bucket would lock it for longer than a quota allows.
async fn check_lock(gateway: &Gateway, name: &str) -> Result<(), Refusal> {
    let Some(max) = gateway.lock_days_max(name) else { return Ok(()) };
    let lock = gateway.bucket(name).await?.settings().await?.lock;
    let Some(lock) = lock.filter(|lock| lock.is_compliance && u64::from(lock.days) > max) else {
        return Ok(());
    };
    let reason = format!(
        "its default retention of {} days is longer than the {max} that the quota allows; shorten it",
        lock.days
    );
    Err(Refusal::because(Code::InvalidArgument, format!("bucket {name}"), reason))
}

pub async fn run(
    gateway: &Gateway,
    visitor: &Visitor,
    mut messages: Streaming<PutObjectRequest>,
    is_restore: bool,
) -> Result<ObjectInfo, Refusal> {
    let mut next = async || messages.message().await.ok().flatten().and_then(|message| message.body);
    let Some(Body::Head(head)) = next().await else {
        return Err(Refusal::because(Code::InvalidArgument, "put", "its first message is not the head"));
    };
    visitor.uses("bucket", &head.bucket)?;
    let object = object(&head.bucket, &head.key);
    check(&head, &object)?;
    if !is_restore {
        check_lock(gateway, &head.bucket).await?;
    }
    // A write that names no version has seen none.
    let seen = Some(seen(&object, &head.seen)?.unwrap_or_default());
    let condition = head.metadata.as_ref().map(|all| match all.replaced_etag.as_str() {
        "" => Condition { if_none_match: vec!["*".to_owned()], ..Condition::default() },
        etag => Condition { if_match: vec![etag.to_owned()], ..Condition::default() },
    });
    let (mut rule, mut saved) = (Rule { seen, request: head.request, condition, ..Rule::default() }, None);
    if let Some(restored) = head.restored.as_ref().filter(|_| is_restore) {
        let value = &saved.insert(Saved::decode(&object, restored)?).value;
        let (id, previous_id, unix_ms, is_null) =
            (value.id, restored.previous_id, value.modified_unix_ms, value.is_null);
        rule.restored = Some(Restored { id, previous_id, unix_ms, is_null });
    }
    let bucket = match head.restored.as_ref().filter(|_| is_restore) {
        Some(restored) => backup::open_restored(gateway, &head.bucket, restored.bucket_id).await?,
        None => gateway.bucket(&head.bucket).await?,
    };
    let mut put = Put::new(bucket, head, saved);
    loop {
        match next().await {
            Some(Body::Data(data))
                if put.size_bytes + data.len() as u64 <= put.saved_bytes().unwrap_or(OBJECT_BYTES_MAX) =>
            {
                put.push(data).await?
            }
            Some(Body::Data(_)) => return Err(Refusal::new(Code::ObjectTooLarge, object)),
            Some(Body::End(end))
                if put.size_bytes == end.size_bytes
                    && put.saved_bytes().is_none_or(|all| all == end.size_bytes) =>
            {
                break;
            }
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

pub(super) fn hex(digest: &[u8]) -> String {
    hex_simd::encode_to_string(digest, hex_simd::AsciiCase::Lower)
}

/// The size of a full part.
fn part_bytes(saved: Option<&Saved>, index: usize) -> u64 {
    saved.and_then(|saved| saved.parts.get(index)).map_or(PART_BYTES, |part| part.size_bytes)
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
    saved: Option<Saved>,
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
    fn new(bucket: Bucket, head: PutHead, saved: Option<Saved>) -> Self {
        let headers = (!head.content_type.is_empty()).then(|| (CONTENT_TYPE.to_owned(), head.content_type));
        let metadata = head.metadata.unwrap_or_default();
        let mut tags = Vec::from_iter(metadata.tags.into_iter().map(|(key, value)| Tag { key, value }));
        tags.sort_by(|a, b| a.key.cmp(&b.key));
        let (attributes, etag) = match &saved {
            Some(Saved { value, .. }) => (value.attributes.clone().unwrap_or_default(), value.etag.clone()),
            None => {
                let headers = metadata.headers.into_iter().chain(headers).collect();
                (
                    Attributes { headers, tags, client_id: head.client_id, ..Attributes::default() },
                    metadata.etag,
                )
            }
        };
        let first_bytes = part_bytes(saved.as_ref(), 0);
        Self {
            etag: Some(etag).filter(|etag| !etag.is_empty()),
            writer: bucket.writer(head.size_bytes.map(|bytes| bytes.min(first_bytes))),
            bucket,
            key: head.key,
            attributes,
            saved,
            expected_bytes: head.size_bytes,
            size_bytes: 0,
            digest: Md5::new(),
            upload: None,
            parts: Vec::new(),
            digests: Md5::new(),
        }
    }

    fn saved_bytes(&self) -> Option<u64> {
        self.saved.as_ref().map(|saved| saved.value.size_bytes)
    }

    fn saved_part(&self) -> Option<&Part> {
        self.saved.as_ref()?.parts.get(self.parts.len())
    }

    async fn push(&mut self, mut data: Bytes) -> Result<(), Refusal> {
        while !data.is_empty() {
            let room = part_bytes(self.saved.as_ref(), self.parts.len()) - self.writer.size_bytes();
            if room == 0 {
                self.store_part().await?;
                continue;
            }
            let piece = data.split_to(data.len().min(room as usize));
            self.digest.update(&piece);
            self.size_bytes += piece.len() as u64;
            self.writer.push(piece).await?;
        }
        Ok(())
    }

    /// Ends the present part, and begins the next one.
    async fn end_content(&mut self) -> Result<Content, Refusal> {
        let next_bytes = part_bytes(self.saved.as_ref(), self.parts.len() + 1);
        let next = self
            .bucket
            .writer(self.expected_bytes.map(|all| all.saturating_sub(self.size_bytes).min(next_bytes)));
        let mut content = std::mem::replace(&mut self.writer, next).finish().await?;
        let digest = self.digest.finalize_reset();
        self.digests.update(digest);
        content.etag = hex(&digest);
        if let Some(part) = self.saved_part() {
            (content.checksum, content.nonce) = (part.checksum.clone(), part.nonce);
        }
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
        let number = self.saved_part().map_or(self.parts.len() as u32 + 1, |part| part.number);
        let content = self.end_content().await?;
        self.parts.push(NamedPart { number, etag: content.etag.clone() });
        self.bucket.put_part(self.key.clone(), upload, number, content).await.map(|()| upload)
    }

    async fn finish(&mut self, rule: Rule) -> Result<Stored, Refusal> {
        let original = self.saved.as_ref().map(|saved| saved.value.clone()).unwrap_or_default();
        if original.is_delete_marker {
            return backup::delete(&self.bucket, self.key.clone(), None, rule)
                .await
                .map(|()| Stored::default());
        } else if self.upload.is_none() && original.part_count == 0 {
            let mut content = self.end_content().await?;
            (content.etag, content.checksum) = (self.etag.take().unwrap_or(content.etag), original.checksum);
            return self.bucket.put(self.key.clone(), self.attributes.clone(), rule, content).await;
        }
        let mut upload = self.store_part().await?;
        // The last part of an original may be empty.
        while self.saved_part().is_some() {
            upload = self.store_part().await?;
        }
        let (key, parts) = (self.key.clone(), std::mem::take(&mut self.parts));
        let etag = self
            .etag
            .take()
            .unwrap_or_else(|| format!("{}-{}", hex(&self.digests.finalize_reset()), parts.len()));
        let stored = self
            .bucket
            .call(CompleteUpload { key, upload, parts, etag, checksum: original.checksum, rule: Some(rule) })
            .await?;
        self.upload = None;
        Ok(stored)
    }
}
