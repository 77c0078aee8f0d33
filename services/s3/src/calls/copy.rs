//! `CopyObject` and `UploadPartCopy`. A whole copy within an object store shares the content of its source.

use std::ops::Range;
use std::time::SystemTime;

use s3s::dto::{self, CopySource};
use s3s::{S3ErrorCode, S3Result, s3_error};
use xsan_meta_core::limits::INLINE_BYTES_MAX;
use xsan_meta_core::proto::{Attributes, Rule, Share, Stored, Value};
use xsan_meta_gateway::Reader;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_s3_rights::Action;

use super::{Context, content, lifecycle, new_object, read, uploads};
use crate::access::Subject;
use crate::checksum::{self, Algorithm, with_checksum};
use crate::conditions::{self, Verdict};
use crate::encryption::{self, ClientKey, Seal};
use crate::error::OrS3;
use crate::request::header;
use crate::wire;

struct Source {
    reader: Reader,
    seal: Option<Seal>,
    object_store: u64,
}

async fn open_source(context: &Context<'_>, source: &CopySource) -> S3Result<Source> {
    let CopySource::Bucket { bucket, key, version_id } = source else {
        return Err(s3_error!(NotImplemented, "access points are not supported"));
    };
    let subject = Subject::new(Action::GetObject, Some(key), version_id.as_deref());
    let gate = context.access.open(&context.sender, bucket, Some(subject.action)).await?;
    gate.allow(subject.clone()).await?;
    gate.check_owner("x-amz-source-expected-bucket-owner")?;
    let reader = match read::open_at(&gate, subject).await {
        Err(error) if *error.code() == S3ErrorCode::MethodNotAllowed => {
            return Err(s3_error!(InvalidRequest, "the source is a delete marker"));
        }
        result => result?,
    };
    let client_key = ClientKey::of_request(&context.headers, encryption::OF_SOURCE)?;
    let seal = Seal::open(reader.value().attributes.as_ref(), client_key.as_ref())?;
    match conditions::check(&context.headers, conditions::OF_SOURCE, reader.value()) {
        Verdict::Holds => Ok(Source { reader, seal, object_store: gate.bucket.record.store }),
        _ => Err(s3_error!(PreconditionFailed, "the source does not meet the condition")),
    }
}

/// Whether a directive asks for the attributes of the request instead of those of the source.
fn replaces(context: &Context<'_>, directive: &str) -> S3Result<bool> {
    match header(&context.headers, directive) {
        None | Some("COPY") => Ok(false),
        Some("REPLACE") => Ok(true),
        Some(_) => Err(s3_error!(InvalidArgument, "{directive} must be COPY or REPLACE")),
    }
}

pub async fn copy_object(
    context: &mut Context<'_>,
    input: dto::CopyObjectInput,
) -> S3Result<dto::CopyObjectOutput> {
    let (mut attributes, seal) = new_object::of_request(context, &input.key).await?;
    let replaces_headers = replaces(context, "x-amz-metadata-directive")?;
    let replaces_tags = replaces(context, "x-amz-tagging-directive")?;
    let source = open_source(context, &input.copy_source).await?;
    let target =
        CopySource::Bucket { bucket: input.bucket.into(), key: input.key.as_str().into(), version_id: None };
    if input.copy_source == target
        && !replaces_headers
        && seal.is_none()
        && source.seal.is_none()
        && !["x-amz-storage-class", "x-amz-checksum-algorithm", encryption::BY_SERVER]
            .iter()
            .any(|name| context.headers.contains_key(*name))
    {
        return Err(s3_error!(InvalidRequest, "a copy of an object onto itself must replace its metadata"));
    }
    let original = source.reader.value();
    let copy_source_version_id = wire::version_read(original, source.reader.found.versioning());
    let inherited = original.attributes.clone().unwrap_or_default();
    if !replaces_headers {
        attributes.headers = inherited.headers;
    }
    if !replaces_tags {
        attributes.tags = inherited.tags;
        for action in
            [Action::PutObject, Action::PutObjectTagging].into_iter().filter(|_| !attributes.tags.is_empty())
        {
            let mut subject = Subject::of_new_object(action, &input.key);
            subject.new_tags = Some(attributes.tags.clone());
            context.gate().allow(subject).await?;
        }
    }
    let algorithm = header(&context.headers, "x-amz-checksum-algorithm")
        .or(original.checksum.as_ref().map(|sum| sum.algorithm.as_str()));
    let algorithm = algorithm.map(Algorithm::parse).transpose()?;
    let rule = Rule { event: "Copy".to_owned(), ..conditions::rule(&context.headers) };
    let has_checksum =
        algorithm.map(Algorithm::name) == original.checksum.as_ref().map(|sum| sum.algorithm.as_str());
    let stored = match share(context, &source, (&input.key, &attributes, &rule), has_checksum).await? {
        Some(stored) => stored,
        None => {
            let range = 0..original.size_bytes;
            let content =
                content::copy(context, (source.reader, source.seal), range, algorithm, seal).await?;
            context.bucket().put(input.key, attributes, rule, content).await.or_s3()?
        }
    };
    let value = stored.value.unwrap_or_default();
    let result = dto::CopyObjectResult {
        e_tag: wire::etag(&value.etag),
        last_modified: Some(wire::time(value.modified_unix_ms)),
        checksum_type: value.checksum.as_ref().map(|sum| checksum::kind(sum.is_composite)),
        ..Default::default()
    };
    Ok(dto::CopyObjectOutput {
        copy_object_result: Some(with_checksum!(value.checksum.as_ref(), result)),
        copy_source_version_id,
        version_id: wire::version_written(&value),
        expiration: lifecycle::expiration(stored.expiry.as_slice(), &value),
        ..Default::default()
    })
}

/// Stores the content of the source under another key, if it fits as it is. `None`: its data must be written again.
async fn share(
    context: &Context<'_>,
    source: &Source,
    (key, attributes, rule): (&str, &Attributes, &Rule),
    has_checksum: bool,
) -> S3Result<Option<Stored>> {
    let (bucket, original) = (context.bucket(), source.reader.value());
    let is_plain = source.seal.is_none() && attributes.sealing.is_none();
    let is_near = source.object_store == bucket.record.store
        && context.access.gateway.link().level() >= FeatureLevel::BUCKET_RULES;
    if !is_plain || !is_near || !has_checksum || original.size_bytes <= INLINE_BYTES_MAX as u64 {
        return Ok(None);
    }
    let value = Value { attributes: Some(attributes.clone()), ..original.clone() };
    match bucket.call(Share { key: key.to_owned(), value: Some(value), rule: Some(rule.clone()) }).await {
        // The source was deleted meanwhile. The reader still has its data.
        Err(refusal) if refusal.reason() == Code::VersionNotFound => Ok(None),
        stored => stored.map(Some).or_s3(),
    }
}

fn source_range(text: Option<&str>, size_bytes: u64) -> S3Result<Range<u64>> {
    match text.map(dto::Range::parse) {
        None => Ok(0..size_bytes),
        Some(Ok(dto::Range::Int { first, last: Some(last) })) if last < size_bytes => Ok(first..last + 1),
        Some(Ok(dto::Range::Int { last: Some(_), .. })) => {
            Err(s3_error!(InvalidRange, "the source has {size_bytes} bytes"))
        }
        Some(_) => Err(s3_error!(InvalidArgument, "x-amz-copy-source-range must be bytes=FIRST-LAST")),
    }
}

pub async fn upload_part_copy(
    context: &mut Context<'_>,
    input: dto::UploadPartCopyInput,
) -> S3Result<dto::UploadPartCopyOutput> {
    let number = uploads::part_number(input.part_number)?;
    let upload = uploads::find(context.bucket(), &input.key, &input.upload_id).await?;
    let seal = new_object::unlock(context, upload.attributes.as_ref())?;
    let Source { reader: source, seal: source_seal, .. } = open_source(context, &input.copy_source).await?;
    let range = source_range(input.copy_source_range.as_deref(), source.value().size_bytes)?;
    let algorithm = uploads::checksum_of(&upload).map(|(algorithm, _)| algorithm);
    let copy_source_version_id = wire::version_read(source.value(), source.found.versioning());
    let content = content::copy(context, (source, source_seal), range, algorithm, seal).await?;
    let result = dto::CopyPartResult {
        e_tag: wire::etag(&content.etag),
        last_modified: Some(SystemTime::now().into()),
        ..Default::default()
    };
    let result = with_checksum!(content.checksum.as_ref(), result);
    context.bucket().put_part(input.key, upload.id, number, content).await.or_s3()?;
    Ok(dto::UploadPartCopyOutput {
        copy_part_result: Some(result),
        copy_source_version_id,
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_range_of_a_copy_names_both_ends_within_the_source() {
        assert_eq!(source_range(None, 10).unwrap(), 0..10);
        assert_eq!(source_range(Some("bytes=2-9"), 10).unwrap(), 2..10);
        source_range(Some("bytes=2-10"), 10).unwrap_err();
        for text in ["bytes=2-", "bytes=-2", "bytes=3-2", "2-3", "bytes=0-1,3-4"] {
            assert_eq!(
                *source_range(Some(text), 10).unwrap_err().code(),
                S3ErrorCode::InvalidArgument,
                "{text}"
            );
        }
    }
}
