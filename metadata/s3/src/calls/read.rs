//! `GetObject` and `HeadObject`, and the lookup that all reads of an object share.

use std::ops::Range;

use futures::TryStreamExt;
use http::HeaderMap;
use s3s::{S3Error, S3Result, dto, s3_error};
use xsan_meta_core::proto::{Found, GetPart, LookUp, Refusal, Value};
use xsan_meta_gateway::{Bucket, Reader};
use xsan_protocol::error::Code;

use super::{Context, download, lifecycle};
use crate::conditions::{self, Verdict};
use crate::error::{self, OrS3};
use crate::{attributes, checksum, wire};

/// The value of a lookup.
pub fn value(found: &Found) -> &Value {
    found.value.as_ref().expect("the service refuses a lookup without a value")
}

/// Finds a value without its data. Refuses a delete marker.
pub async fn look_up(bucket: &Bucket, key: String, version: Option<&str>) -> S3Result<Found> {
    let wanted = LookUp { key, version: wire::parse_version(version)?, ..Default::default() };
    let found = bucket.call(wanted).await.map_err(not_found)?;
    refuse_marker(value(&found), version.is_some())?;
    Ok(found)
}

/// Finds a value, and keeps its data readable. Refuses a delete marker.
pub async fn open(bucket: &Bucket, key: String, version: Option<&str>) -> S3Result<Reader> {
    let wanted = LookUp { key, version: wire::parse_version(version)?, ..Default::default() };
    let reader = bucket.open(wanted).await.map_err(not_found)?;
    refuse_marker(reader.value(), version.is_some())?;
    Ok(reader)
}

fn not_found(refusal: Refusal) -> S3Error {
    let mut headers = HeaderMap::new();
    if refusal.reason() == Code::ObjectNotFound {
        wire::set(&mut headers, "x-amz-delete-marker", "false");
    }
    error::with_headers(error::from_refusal(refusal), headers)
}

fn refuse_marker(value: &Value, is_named: bool) -> S3Result {
    if !value.is_delete_marker {
        return Ok(());
    }
    let mut headers = HeaderMap::new();
    wire::set(&mut headers, "x-amz-delete-marker", "true");
    wire::set(&mut headers, "x-amz-version-id", &wire::id_text(value.version()));
    if !is_named {
        return Err(error::with_headers(
            s3_error!(NoSuchKey, "the latest version is a delete marker"),
            headers,
        ));
    }
    wire::set(&mut headers, "last-modified", &wire::http_date(value.modified_unix_ms));
    wire::set(&mut headers, "allow", "DELETE");
    Err(error::with_headers(s3_error!(MethodNotAllowed, "this version is a delete marker"), headers))
}

/// Checks the conditions of a read. Adds the headers that identify the value to the reply.
pub fn identify(context: &mut Context<'_>, found: &Found) -> S3Result {
    let (value, reply) = (value(found), &mut context.reply);
    wire::set(reply, "etag", &format!("\"{}\"", value.etag));
    wire::set(reply, "last-modified", &wire::http_date(value.modified_unix_ms));
    if let Some(version) = wire::version_read(value, found.versioning()) {
        wire::set(reply, "x-amz-version-id", &version);
    }
    match conditions::check(&context.headers, conditions::OF_READ, value) {
        Verdict::Holds => Ok(()),
        Verdict::Failed => Err(s3_error!(PreconditionFailed, "the object does not meet the condition")),
        Verdict::NotModified => {
            let stored = value.attributes.iter().flat_map(|attributes| &attributes.headers);
            for (name, text) in stored {
                match name.as_str() {
                    "cache-control" => wire::set(reply, "cache-control", text),
                    "expires" => wire::set(reply, "expires", text),
                    _ => {}
                }
            }
            Err(error::with_headers(s3_error!(NotModified), std::mem::take(reply)))
        }
    }
}

/// The bytes of the part at this place, counted from 1, and its number in the upload.
fn part_range(found: &Found, place: i32) -> S3Result<(Range<u64>, Option<u32>)> {
    if found.parts.is_empty() && place == 1 {
        return Ok((0..value(found).size_bytes, None));
    }
    let index = usize::try_from(place).ok().and_then(|place| place.checked_sub(1));
    let index = index.filter(|index| *index < found.parts.len());
    let index = index.ok_or_else(|| s3_error!(InvalidPart, "the object has no part {place}"))?;
    let start = found.parts[..index].iter().map(|part| part.size_bytes).sum();
    Ok((start..start + found.parts[index].size_bytes, Some(found.parts[index].number)))
}

fn byte_range(range: dto::Range, size_bytes: u64) -> S3Result<Range<u64>> {
    range.check(size_bytes).ok().filter(|range| !range.is_empty()).ok_or_else(|| {
        let mut headers = HeaderMap::new();
        wire::set(&mut headers, "content-range", &format!("bytes */{size_bytes}"));
        error::with_headers(s3_error!(InvalidRange, "the object has {size_bytes} bytes"), headers)
    })
}

/// Sets all headers of the reply to a GET or HEAD. Returns the bytes that it describes.
async fn describe(
    context: &mut Context<'_>,
    bucket: &Bucket,
    found: &Found,
    range: Option<dto::Range>,
    part: Option<i32>,
) -> S3Result<Range<u64>> {
    identify(context, found)?;
    let (value, reply) = (value(found), &mut context.reply);
    let range = range.filter(|_| conditions::allows_range(&context.headers, value));
    let (bytes, part_number) = match (range, part) {
        (None, None) => (0..value.size_bytes, None),
        (Some(range), None) => (byte_range(range, value.size_bytes)?, None),
        (None, Some(place)) => part_range(found, place)?,
        (Some(_), Some(_)) => {
            return Err(s3_error!(InvalidRequest, "a request cannot have both Range and partNumber"));
        }
    };
    if (range.is_some() || part.is_some()) && !bytes.is_empty() {
        wire::set(
            reply,
            "content-range",
            &format!("bytes {}-{}/{}", bytes.start, bytes.end - 1, value.size_bytes),
        );
    }
    reply.insert("content-length", (bytes.end - bytes.start).into());
    wire::set(reply, "accept-ranges", "bytes");
    attributes::show(reply, value.attributes.as_ref().unwrap_or(&Default::default()));
    let is_current =
        found.entry.iter().flat_map(|entry| &entry.siblings).any(|current| current.id == value.id);
    if let Some(expiration) = lifecycle::expiration(&found.rules, value).filter(|_| is_current) {
        wire::set(reply, "x-amz-expiration", &expiration);
    }
    if part_number.is_some() {
        reply.insert("x-amz-mp-parts-count", value.part_count.into());
    }
    match (value.checksum.as_ref().filter(|_| checksum::is_wanted(&context.headers)), part_number) {
        (Some(whole), Some(number)) => {
            let part = bucket.call(GetPart { content: value.content, number }).await.or_s3()?;
            checksum::show(reply, part.checksum.as_ref());
            wire::set(reply, "x-amz-checksum-type", checksum::kind(whole.is_composite).as_str());
        }
        (whole, _) => checksum::show(reply, whole.filter(|_| bytes == (0..value.size_bytes))),
    }
    Ok(bytes)
}

/// Replaces headers of the reply by the `response-` parameters of a request.
macro_rules! override_headers {
    ($context:ident, $input:ident) => {
        let expires = $input.response_expires.map(|time| wire::http_date(wire::unix_ms(&time)));
        for (name, text) in [
            ("cache-control", $input.response_cache_control),
            ("content-disposition", $input.response_content_disposition),
            ("content-encoding", $input.response_content_encoding),
            ("content-language", $input.response_content_language),
            ("content-type", $input.response_content_type),
            ("expires", expires),
        ] {
            if let Some(text) = text {
                wire::set(&mut $context.reply, name, &text);
            }
        }
    };
}

pub async fn get_object(
    context: &mut Context<'_>,
    input: dto::GetObjectInput,
) -> S3Result<dto::GetObjectOutput> {
    let bucket = context.bucket(&input.bucket).await?;
    let reader = open(&bucket, input.key, input.version_id.as_deref()).await?;
    let bytes = describe(context, &bucket, &reader.found, input.range, input.part_number).await?;
    override_headers!(context, input);
    // After the headers, only a closed connection can report an error.
    let data = download::stream(context, reader, bytes)
        .inspect_err(|refusal| xsan_nodekit::warn_limited!("an S3 download fails: {refusal}"));
    Ok(dto::GetObjectOutput { body: Some(wire::blob(data)), ..Default::default() })
}

pub async fn head_object(
    context: &mut Context<'_>,
    input: dto::HeadObjectInput,
) -> S3Result<dto::HeadObjectOutput> {
    let (bucket, version) = (context.bucket(&input.bucket).await?, input.version_id.as_deref());
    if input.part_number.is_some() {
        // The checksum of a part can be read only while the value is open.
        let reader = open(&bucket, input.key, version).await?;
        describe(context, &bucket, &reader.found, input.range, input.part_number).await?;
    } else {
        describe(context, &bucket, &look_up(&bucket, input.key, version).await?, input.range, None).await?;
    }
    override_headers!(context, input);
    Ok(Default::default())
}
