//! The calls for backups of buckets. They show values and settings as the service stores them.
//!
//! A mark is a document of its bucket, whose text is its time. `put` stores the data of a restored value.

use futures::{StreamExt, TryStreamExt, stream};
use md5::{Digest, Md5};
use prost::Message;
use tonic::codegen::BoxStream;
use xsan_meta_core::RESTORE;
use xsan_meta_core::limits::PAGE_ITEMS_MAX;
use xsan_meta_core::proto::list::Kind;
use xsan_meta_core::proto::{
    Attributes, BucketRecord, Condition, Configure, Delete, Deletion, Entry, GetBucket, GetPart, List,
    LookUp, Part, Parts, Refusal, Rule, Seen, Value,
};
use xsan_meta_gateway::{Bucket, Gateway, Reader};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::limits::NAME_BYTES_MAX;
use xsan_protocol::objects::BUCKET_MARK_TEXT;
use xsan_protocol::proto::{
    self, BackupMark, Conflicts, GetObjectReply, RestoredValue, SavedValue, ValueCursor,
};
use xsan_s3::{publicity, restore};

use super::{info, object, put, replies};

const MARK_START: &str = "backup-";
const MARKS_MAX: usize = 256;
/// Calls for the parts of a value in flight.
const CALLS_MAX: usize = 16;

async fn open(gateway: &Gateway, name: &str) -> Result<Bucket, Refusal> {
    let bucket = gateway.bucket(name).await?;
    match gateway.link().has_level(FeatureLevel::BUCKET_RULES).await? {
        true => Ok(bucket),
        false => Err(Refusal::new(Code::UpgradeUnfinished, format!("bucket {name}"))),
    }
}

/// Opens the bucket that a restore fills, and no later one with its name. Clients of 0.4.0 give the id 0.
pub async fn open_restored(gateway: &Gateway, name: &str, id: u64) -> Result<Bucket, Refusal> {
    let is_meant = |bucket: &Bucket| [0, bucket.record.id].contains(&id);
    let mut bucket = open(gateway, name).await?;
    if !is_meant(&bucket) {
        // The client may know a newer catalog than this node.
        gateway.catalog().await?;
        bucket = open(gateway, name).await?;
    }
    let reason = "it was deleted during its restore, and another bucket has its name";
    Some(bucket)
        .filter(is_meant)
        .ok_or_else(|| Refusal::because(Code::BucketNotFound, format!("bucket {name}"), reason))
}

fn decode<T: Message + Default>(object: &str, bytes: &[u8]) -> Result<T, Refusal> {
    T::decode(bytes)
        .map_err(|_| Refusal::because(Code::InvalidArgument, object, "its saved record is invalid"))
}

pub async fn save(gateway: &Gateway, name: &str) -> Result<proto::SavedBucket, Refusal> {
    let bucket = open(gateway, name).await?;
    let state = bucket.call(GetBucket {}).await?;
    let (counts, mut record) = (state.counts.unwrap_or_default(), state.record.unwrap_or_default());
    let marks =
        record.documents.extract_if(.., |name, _| name.starts_with(MARK_START)).map(|(name, text)| {
            BackupMark {
                name,
                created_unix_ms: str::from_utf8(&text).ok().and_then(|text| text.parse().ok()).unwrap_or(0),
            }
        });
    let mut marks = Vec::from_iter(marks);
    marks.sort_by(|a, b| (a.created_unix_ms, &a.name).cmp(&(b.created_unix_ms, &b.name)));
    let awaited = awaited_mark(&bucket, &record);
    let noted = record.documents.remove(RESTORE).unwrap_or_default();
    let restore_key = awaited.map_or_else(|| String::from_utf8_lossy(&noted).into_owned(), str::to_owned);
    Ok(proto::SavedBucket {
        marks,
        restore_key,
        awaits_mark: awaited.is_some(),
        rules: restore::rules(&record),
        counters: vec![counts.counters.values().sum(), counts.values, counts.earlier_values],
        has_access_policy: publicity::has_policy(&record),
        access_policy: publicity::policy(&record),
        record: record.encode_to_vec(),
        lock: record
            .lock
            .map(|lock| proto::DefaultLock { days: lock.days, is_compliance: lock.is_compliance }),
    })
}

/// The mark of the restore that has created a bucket, until that restore has put its object.
fn awaited_mark<'a>(bucket: &'a Bucket, record: &BucketRecord) -> Option<&'a str> {
    let mark = bucket.record.restore_mark.as_str();
    (!mark.is_empty() && !record.documents.contains_key(RESTORE)).then_some(mark)
}

/// Returns the key that shows a restore that has not ended. An operator accepts the bucket by deleting it.
pub async fn find_mark(bucket: &Bucket, record: &BucketRecord) -> Result<Option<String>, Refusal> {
    let Some(key) = record.documents.get(RESTORE).filter(|key| !key.is_empty()) else {
        return Ok(awaited_mark(bucket, record).map(str::to_owned));
    };
    let prefix = String::from_utf8_lossy(key).into_owned();
    let page = bucket.call(List { prefix: prefix.clone(), limit: 1, ..List::default() }).await?;
    Ok(page.items.into_iter().map(|item| item.key).find(|key| *key == prefix))
}

pub async fn mark(
    gateway: &Gateway,
    request: proto::MarkBucketRequest,
) -> Result<proto::SavedBucket, Refusal> {
    let proto::MarkBucketRequest { name, mark, removes } = request;
    let invalid =
        |reason: String| Err(Refusal::because(Code::InvalidArgument, format!("bucket {name}"), reason));
    let marks = save(gateway, &name).await?.marks;
    if !mark.starts_with(MARK_START) || mark.len() > NAME_BYTES_MAX {
        return invalid(format!("a mark begins with {MARK_START}, and has at most {NAME_BYTES_MAX} bytes"));
    } else if marks.len() >= MARKS_MAX && !removes {
        return invalid(format!("it has the marks of {MARKS_MAX} backups, which is the limit"));
    }
    if marks.iter().any(|present| present.name == mark) == removes {
        // The order of the marks must not depend on the clock of a node.
        let now = std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64);
        let unix_ms = now.max(marks.last().map_or(0, |last| last.created_unix_ms + 1));
        let text = (!removes).then(|| unix_ms.to_string().into());
        gateway.bucket(&name).await?.call(Configure { document: mark, text, ..Configure::default() }).await?;
    }
    save(gateway, &name).await
}

pub async fn list(
    gateway: &Gateway,
    request: proto::ListValuesRequest,
) -> Result<proto::ListValuesReply, Refusal> {
    let (bucket, after) = (open(gateway, &request.bucket).await?, request.after.unwrap_or_default());
    let kind = if bucket.record.conflicts() == Conflicts::Vector { Kind::Objects } else { Kind::Versions };
    let list = List {
        kind: kind.into(),
        prefix: request.prefix,
        delimiter: String::new(),
        after_key: after.key,
        after_id: after.version,
        limit: if request.limit == 0 { PAGE_ITEMS_MAX } else { request.limit },
        with_attributes: true,
    };
    let (page, mut values) = (bucket.call(list).await?, Vec::new());
    for item in page.items {
        values.extend(item.entry.unwrap_or_default().siblings.into_iter().chain(item.value).map(|value| {
            SavedValue {
                key: item.key.clone(),
                id: value.id,
                restored_id: value.restored_id,
                size_bytes: value.size_bytes,
                modified_unix_ms: value.modified_unix_ms,
                is_delete_marker: value.is_delete_marker,
                record: value.encode_to_vec(),
                details: request.with_details.then(|| details(value.clone())),
                etag: value.etag,
            }
        }));
    }
    let next = page.is_truncated.then_some(ValueCursor { key: page.last_key, version: page.last_id });
    Ok(proto::ListValuesReply { values, next })
}

fn details(value: Value) -> proto::ValueDetails {
    let attributes = value.attributes.unwrap_or_default();
    proto::ValueDetails {
        is_null: value.is_null,
        checksum: value.checksum.map(|one| format!("{} {}", one.algorithm, one.value)).unwrap_or_default(),
        part_count: value.part_count,
        writer: attributes.client_id,
        headers: attributes.headers.into_iter().collect(),
        tags: attributes.tags.into_iter().map(|tag| (tag.key, tag.value)).collect(),
        acl: attributes.acl,
        locked_until_unix_ms: attributes.retention.map(|retention| retention.until_unix_ms),
        is_compliance: attributes.retention.is_some_and(|retention| retention.is_compliance),
        has_legal_hold: attributes.has_legal_hold,
        is_sealed: attributes.sealing.is_some(),
    }
}

/// Sends the data of the value that `record` describes. Fails with 361 if that was deleted.
pub async fn read(
    gateway: &Gateway,
    request: proto::GetObjectRequest,
) -> Result<BoxStream<GetObjectReply>, Refusal> {
    let (bucket, object) = (open(gateway, &request.bucket).await?, object(&request.bucket, &request.key));
    let saved: Value = decode(&object, &request.record)?;
    let has_siblings = bucket.record.conflicts() == Conflicts::Vector;
    let sibling = has_siblings.then(|| Seen { dots: saved.dot.into_iter().collect(), ..Seen::default() });
    let wanted =
        LookUp { key: request.key.clone(), version: Some(saved.version()), sibling, ..LookUp::default() };
    let reader = bucket.open(wanted).await?;
    if reader.value().id != saved.id {
        return Err(Refusal::new(Code::VersionNotFound, object));
    }
    let entry = Entry { siblings: vec![reader.value().clone()], ..Entry::default() };
    let (info, layout) =
        (Some(info(request.key, &entry, None)), layout(&bucket, &reader).await?.encode_to_vec());
    replies(&object, GetObjectReply { info, layout, ..GetObjectReply::default() }, &reader, request.offset)
}

/// Describes the parts of a value, without their places.
async fn layout(bucket: &Bucket, reader: &Reader) -> Result<Parts, Refusal> {
    let (content, has_checksum) = (reader.value().content, reader.value().checksum.is_some());
    let described = stream::iter(reader.found.parts.clone()).map(|part| async move {
        match has_checksum {
            true => bucket.call(GetPart { content, number: part.number }).await,
            false => Ok(Part {
                number: part.number,
                size_bytes: part.size_bytes,
                nonce: part.nonce,
                ..Part::default()
            }),
        }
    });
    let parts: Vec<Part> = described.buffered(CALLS_MAX).try_collect().await?;
    let bare = |part| Part { extents: Vec::new(), inline: Default::default(), ..part };
    Ok(Parts {
        parts: parts.into_iter().chain(reader.found.content.clone()).map(bare).collect(),
        ..Parts::default()
    })
}

/// A value of a backup.
pub struct Saved {
    pub value: Value,
    /// Their sizes add up to that of the value.
    pub parts: Vec<Part>,
}

impl Saved {
    pub fn decode(object: &str, restored: &RestoredValue) -> Result<Self, Refusal> {
        let (mut value, Parts { parts, .. }): (Value, _) =
            (decode(object, &restored.record)?, decode(object, &restored.layout)?);
        let size_bytes = parts.iter().try_fold(0, |sum, part| part.size_bytes.checked_add(sum));
        if size_bytes != Some(value.size_bytes) || value.part_count == 0 && parts.len() > 1 {
            return Err(Refusal::because(
                Code::InvalidArgument,
                object,
                "its saved parts do not have its size",
            ));
        }
        if let Some(attributes) = value.attributes.as_mut().filter(|_| !restored.with_rules) {
            (attributes.acl, attributes.retention, attributes.has_legal_hold) = (String::new(), None, false);
        }
        Ok(Self { value, parts })
    }
}

/// Deletes one version of a key, or adds a delete marker.
pub async fn delete(bucket: &Bucket, key: String, version: Option<u64>, rule: Rule) -> Result<(), Refusal> {
    let mut deleted =
        bucket.call(Delete { deletions: vec![Deletion { key, version, rule: Some(rule) }] }).await?;
    deleted.outcomes.pop().and_then(|outcome| outcome.refusal).map_or(Ok(()), Err)
}

/// Shows the clients of a bucket that it is incomplete. Another run may have been faster.
async fn put_mark(bucket: &Bucket, key: &str) -> Result<(), Refusal> {
    let mut writer = bucket.writer(Some(BUCKET_MARK_TEXT.len() as u64));
    writer.push(BUCKET_MARK_TEXT.into()).await?;
    let mut content = writer.finish().await?;
    content.etag = put::hex(&Md5::digest(BUCKET_MARK_TEXT));
    let condition = Some(Condition { if_none_match: vec!["*".to_owned()], ..Condition::default() });
    match bucket
        .put(key.to_owned(), Attributes::default(), Rule { condition, ..Rule::default() }, content)
        .await
    {
        Err(refusal) if refusal.reason() != Code::ConditionFailed => Err(refusal),
        _ => Ok(()),
    }
}

pub async fn restore_settings(
    gateway: &Gateway,
    request: &proto::RestoreBucketRequest,
) -> Result<(), Refusal> {
    let proto::RestoreBucketRequest { name, record, with_rules, key, is_last, bucket_id } = request;
    let (bucket, object) = (open_restored(gateway, name, *bucket_id).await?, format!("bucket {name}"));
    let (saved, present): (BucketRecord, _) = (decode(&object, record)?, bucket.settings().await?);
    if let Err(ended) = present.check_restore_runs(|| object) {
        // The last call may be a repetition.
        return if *is_last { Ok(()) } else { Err(ended) };
    }
    let note = |key: &str| {
        let (document, text) = (RESTORE.to_owned(), Some(key.to_owned().into()));
        bucket.call(Configure { document, text, ..Configure::default() })
    };
    if !is_last {
        if awaited_mark(&bucket, &present).is_some() {
            put_mark(&bucket, key).await?;
        }
        note(key).await?;
        return bucket.call(restore::preparation(&saved, *with_rules)).await.map(drop);
    }
    for change in restore::completion(name, saved, *with_rules) {
        bucket.call(change).await?;
    }
    // It was put before the bucket had versions.
    delete(&bucket, key.clone(), Some(0), Rule::default()).await?;
    note("").await.map(drop)
}
