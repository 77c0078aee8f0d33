//! `CopyObject` and `UploadPartCopy`. Both read the source and write its data again.

use std::ops::Range;
use std::time::SystemTime;

use s3s::dto::{self, CopySource};
use s3s::{S3ErrorCode, S3Result, s3_error};
use xsan_meta_gateway::Reader;

use super::{Context, content, lifecycle, read, uploads};
use crate::checksum::{self, Algorithm, with_checksum};
use crate::conditions::{self, Verdict};
use crate::error::OrS3;
use crate::request::{auth, header};
use crate::{attributes, wire};

async fn open_source(context: &Context<'_>, source: &CopySource) -> S3Result<Reader> {
    let CopySource::Bucket { bucket, key, version_id } = source else {
        return Err(s3_error!(NotImplemented, "access points are not supported"));
    };
    auth::check_bucket(&context.key, bucket)?;
    let reader =
        match read::open(&context.bucket(bucket).await?, key.to_string(), version_id.as_deref()).await {
            Err(error) if *error.code() == S3ErrorCode::MethodNotAllowed => {
                return Err(s3_error!(InvalidRequest, "the source is a delete marker"));
            }
            result => result?,
        };
    match conditions::check(&context.headers, conditions::OF_SOURCE, reader.value()) {
        Verdict::Holds => Ok(reader),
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
    let bucket = context.bucket(&input.bucket).await?;
    let mut attributes = attributes::of_request(&context.headers, &context.key.name)?;
    let replaces_headers = replaces(context, "x-amz-metadata-directive")?;
    let replaces_tags = replaces(context, "x-amz-tagging-directive")?;
    let source = open_source(context, &input.copy_source).await?;
    let target =
        CopySource::Bucket { bucket: input.bucket.into(), key: input.key.as_str().into(), version_id: None };
    if input.copy_source == target
        && !replaces_headers
        && input.storage_class.is_none()
        && input.checksum_algorithm.is_none()
    {
        return Err(s3_error!(InvalidRequest, "a copy of an object onto itself must replace its metadata"));
    }
    let original = source.value();
    let copy_source_version_id = wire::version_read(original, source.found.versioning());
    let inherited = original.attributes.clone().unwrap_or_default();
    if !replaces_headers {
        attributes.headers = inherited.headers;
    }
    if !replaces_tags {
        attributes.tags = inherited.tags;
    }
    let algorithm = header(&context.headers, "x-amz-checksum-algorithm")
        .or(original.checksum.as_ref().map(|sum| sum.algorithm.as_str()));
    let algorithm = algorithm.map(Algorithm::parse).transpose()?;
    let range = 0..original.size_bytes;
    let content = content::copy(context, &bucket, source, range, algorithm).await?;
    let stored =
        bucket.put(input.key, attributes, conditions::rule(&context.headers), content).await.or_s3()?;
    let value = stored.value.unwrap_or_default();
    let result = dto::CopyObjectResult {
        e_tag: wire::etag(&value.etag),
        last_modified: Some(wire::time(value.modified_unix_ms)),
        checksum_type: algorithm.map(|_| checksum::kind(false)),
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
    let (bucket, number) = (context.bucket(&input.bucket).await?, uploads::part_number(input.part_number)?);
    let upload = uploads::find(&bucket, &input.key, &input.upload_id).await?;
    let source = open_source(context, &input.copy_source).await?;
    let range = source_range(input.copy_source_range.as_deref(), source.value().size_bytes)?;
    let algorithm = uploads::checksum_of(&upload).map(|(algorithm, _)| algorithm);
    let copy_source_version_id = wire::version_read(source.value(), source.found.versioning());
    let content = content::copy(context, &bucket, source, range, algorithm).await?;
    let result = dto::CopyPartResult {
        e_tag: wire::etag(&content.etag),
        last_modified: Some(SystemTime::now().into()),
        ..Default::default()
    };
    let result = with_checksum!(content.checksum.as_ref(), result);
    bucket.put_part(input.key, upload.id, number, content).await.or_s3()?;
    Ok(dto::UploadPartCopyOutput {
        copy_part_result: Some(result),
        copy_source_version_id,
        ..Default::default()
    })
}
