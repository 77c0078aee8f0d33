//! `GetObject` and `HeadObject`, and the lookup that all reads of an object share.

use std::ops::Range;

use futures::TryStreamExt;
use http::HeaderMap;
use s3s::{S3Error, S3Result, dto, s3_error};
use xsan_meta_core::proto::{Found, GetPart, LookUp, Refusal, Value};
use xsan_meta_gateway::Reader;
use xsan_protocol::error::Code;

use super::{Context, download, lifecycle, new_object};
use crate::access::{Gate, Subject};
use crate::conditions::{self, Verdict};
use crate::encryption::{self, Seal};
use crate::error::{self, OrS3};
use crate::{attributes, checksum, wire};

/// The value of a lookup.
pub fn value(found: &Found) -> &Value {
    found.value.as_ref().expect("the service refuses a lookup without a value")
}

/// Finds the value of the call without its data, and requires the right to it. Refuses a delete marker.
pub async fn look_up(context: &mut Context<'_>) -> S3Result<Found> {
    let subject = context.subject.take().expect("the call is about an object");
    let found = context.bucket().call(wanted(&subject)?).await;
    admit(context.gate(), subject, found, |found| found).await
}

/// Like `look_up`, and keeps the data readable.
pub async fn open(context: &mut Context<'_>) -> S3Result<Reader> {
    let subject = context.subject.take().expect("the call is about an object");
    open_at(context.gate(), subject).await
}

/// Like `open`, for any bucket.
pub async fn open_at(gate: &Gate, subject: Subject) -> S3Result<Reader> {
    let reader = gate.bucket.open(wanted(&subject)?).await;
    admit(gate, subject, reader, |reader| &reader.found).await
}

/// Like `look_up`. Returns the version, so that a change does not reach a newer one with other rights.
pub async fn version_to_change(context: &mut Context<'_>) -> S3Result<Option<u64>> {
    Ok(Some(value(&look_up(context).await?).version()))
}

fn wanted(subject: &Subject) -> S3Result<LookUp> {
    let (key, version) =
        (subject.key.clone().unwrap_or_default(), wire::parse_version(subject.version.as_deref())?);
    Ok(LookUp { key, version, ..Default::default() })
}

async fn admit<T>(
    gate: &Gate,
    subject: Subject,
    result: Result<T, Refusal>,
    found: impl Fn(&T) -> &Found,
) -> S3Result<T> {
    let is_named = subject.version.is_some();
    let missing = match result {
        Ok(result) => match refuse_marker(value(found(&result)), is_named) {
            Ok(()) => {
                gate.allow(subject.with_object(value(found(&result)).attributes.as_ref())).await?;
                return Ok(result);
            }
            Err(marker) => marker,
        },
        Err(refusal) if matches!(refusal.reason(), Code::ObjectNotFound | Code::VersionNotFound) => {
            not_found(refusal)
        }
        Err(refusal) => return Err(error::from_refusal(refusal)),
    };
    gate.check_listing(&subject)?;
    Err(missing)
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

/// Sets all headers of the reply to a GET or HEAD. Returns the bytes that it describes, and their keys.
async fn describe(
    context: &mut Context<'_>,
    found: &Found,
    range: Option<dto::Range>,
    part: Option<i32>,
) -> S3Result<(Range<u64>, Option<Seal>)> {
    if context.headers.contains_key(encryption::BY_SERVER) {
        return Err(s3_error!(InvalidArgument, "only a put can have the header {}", encryption::BY_SERVER));
    } else if context.sender.key.is_none()
        && context.sender.query.iter().any(|(name, _)| name.starts_with("response-"))
    {
        return Err(s3_error!(InvalidRequest, "only a signed request can set the headers of its reply"));
    }
    let seal = new_object::unlock(context, value(found).attributes.as_ref())?;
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
            let part = context.bucket().call(GetPart { content: value.content, number }).await.or_s3()?;
            let reply = &mut context.reply;
            checksum::show(reply, part.checksum.as_ref());
            wire::set(reply, "x-amz-checksum-type", checksum::kind(whole.is_composite).as_str());
        }
        (whole, _) => checksum::show(reply, whole.filter(|_| bytes == (0..value.size_bytes))),
    }
    Ok((bytes, seal))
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
    let reader = open(context).await?;
    let (bytes, seal) = describe(context, &reader.found, input.range, input.part_number).await?;
    override_headers!(context, input);
    // After the headers, only a closed connection can report an error.
    let data = download::stream(context, reader, bytes, seal)
        .inspect_err(|refusal| xsan_common::warn_limited!("an S3 download fails: {refusal}"));
    Ok(dto::GetObjectOutput { body: Some(wire::blob(data)), ..Default::default() })
}

pub async fn head_object(
    context: &mut Context<'_>,
    input: dto::HeadObjectInput,
) -> S3Result<dto::HeadObjectOutput> {
    if input.part_number.is_some() {
        // The checksum of a part can be read only while the value is open.
        let reader = open(context).await?;
        describe(context, &reader.found, input.range, input.part_number).await?;
    } else {
        let found = look_up(context).await?;
        describe(context, &found, input.range, None).await?;
    }
    override_headers!(context, input);
    Ok(Default::default())
}

#[cfg(test)]
mod tests {
    use xsan_meta_core::proto::PartSize;

    use super::*;

    #[test]
    fn a_range_is_cut_to_the_object_unless_it_starts_behind_it() {
        let range = |text| byte_range(dto::Range::parse(text).unwrap(), 10);
        for (text, bytes) in
            [("bytes=0-0", 0..1), ("bytes=9-", 9..10), ("bytes=2-99", 2..10), ("bytes=-99", 0..10)]
        {
            assert_eq!(range(text).unwrap(), bytes, "{text}");
        }
        for error in ["bytes=10-", "bytes=-0"].map(|text| range(text).unwrap_err()) {
            assert_eq!(error.code().as_str(), "InvalidRange");
            assert_eq!(error.headers().unwrap()["content-range"], "bytes */10");
        }
    }

    #[test]
    fn a_read_counts_the_parts_without_the_gaps_in_their_numbers() {
        let whole = Found { value: Some(Value { size_bytes: 9, ..Value::default() }), ..Found::default() };
        let parts = [(2, 5), (7, 4)].map(|(number, size_bytes)| PartSize { number, size_bytes, nonce: 0 });
        let in_parts = Found { parts: parts.into(), ..whole.clone() };
        let read = |found, place| part_range(found, place).ok();
        assert_eq!([1, 2].map(|place| read(&whole, place)), [Some((0..9, None)), None]);
        assert_eq!(
            [1, 2].map(|place| read(&in_parts, place)),
            [Some((0..5, Some(2))), Some((5..9, Some(7)))]
        );
        assert_eq!([-1, 0, 3, 7].map(|place| read(&in_parts, place)), [None, None, None, None]);
    }
}
