//! The forms in which S3 shows ids, times, ETags, owners and data.

use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use http::{HeaderMap, HeaderValue};
use s3s::dto::{ETag, Owner, StreamingBlob, Timestamp, TimestampFormat};
use s3s::{S3Result, s3_error};
use xsan_meta_core::proto::{Attributes, Value, Versioning};

/// The last second of the year 9999. A later time has no form in HTTP.
pub const UNIX_MS_MAX: u64 = 253_402_300_799_000;
/// The region that S3 shows as an empty location.
pub const DEFAULT_REGION: &str = "us-east-1";
/// The only storage class.
pub const STANDARD: &str = "STANDARD";

/// Bytes as digits in lower case.
pub fn hex(bytes: &[u8]) -> String {
    hex_simd::encode_to_string(bytes, hex_simd::AsciiCase::Lower)
}

/// The id of a version or upload. 0 is the null version.
pub fn id_text(id: u64) -> String {
    if id == 0 { "null".to_owned() } else { format!("{id:016x}") }
}

fn parse_id(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok().filter(|id| id_text(*id) == text)
}

/// Reads the id of a version.
pub fn parse_version(text: Option<&str>) -> S3Result<Option<u64>> {
    let parse = |text| if text == "null" { Some(0) } else { parse_id(text) };
    text.map(|text| parse(text).ok_or_else(|| s3_error!(InvalidArgument, "the version id is invalid")))
        .transpose()
}

/// Reads the id of an upload.
pub fn parse_upload(text: &str) -> S3Result<u64> {
    parse_id(text).ok_or_else(|| s3_error!(NoSuchUpload, "no upload has this id"))
}

/// The version in the reply to a read. A bucket that never had versioning shows none.
pub fn version_read(value: &Value, versioning: Versioning) -> Option<String> {
    (versioning != Versioning::Off).then(|| id_text(value.version()))
}

/// The version in the reply to a write. The null version is not shown.
pub fn version_written(value: &Value) -> Option<String> {
    (!value.is_null).then(|| id_text(value.id))
}

/// A time in whole seconds, so that listings and headers agree.
pub fn time(unix_ms: u64) -> Timestamp {
    (UNIX_EPOCH + Duration::from_secs(unix_ms / 1000)).into()
}

fn format(time: &Timestamp, form: TimestampFormat) -> String {
    let mut text = Vec::new();
    time.format(form, &mut text).expect("a vector takes any text");
    String::from_utf8_lossy(&text).into_owned()
}

/// A time as headers have it.
pub fn http_date(unix_ms: u64) -> String {
    format(&time(unix_ms), TimestampFormat::HttpDate)
}

/// A time of a request in milliseconds. Times before 1970 become 0.
pub fn unix_ms(time: &Timestamp) -> u64 {
    (format(time, TimestampFormat::EpochSeconds).parse::<f64>().unwrap_or_default() * 1000.0).round() as u64
}

/// The time of this node.
pub fn now_unix_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// A time with its milliseconds.
pub fn exact_time(unix_ms: u64) -> Timestamp {
    (UNIX_EPOCH + Duration::from_millis(unix_ms)).into()
}

/// A time in the form of RFC 3339.
pub fn date_time(unix_ms: u64) -> String {
    format(&exact_time(unix_ms), TimestampFormat::DateTime)
}

/// An ETag for a reply.
pub fn etag(text: &str) -> Option<ETag> {
    Some(ETag::Strong(text.to_owned()))
}

/// The key with this name as an owner.
pub fn owner(name: &str) -> Owner {
    Owner { display_name: Some(name.to_owned()), id: Some(name.to_owned()) }
}

/// The writer of a value or upload.
pub fn writer(attributes: Option<&Attributes>) -> Option<Owner> {
    Some(owner(attributes.map_or("", |attributes| &attributes.client_id)))
}

/// Sets a header of a reply. Leaves out a text that HTTP cannot carry, which only the SDK can store.
pub fn set(headers: &mut HeaderMap, name: impl http::header::IntoHeaderName, text: &str) {
    if let Ok(value) = HeaderValue::from_bytes(text.as_bytes()) {
        headers.insert(name, value);
    }
}

/// A stream as a body of s3s.
pub fn blob<E>(stream: impl Stream<Item = Result<Bytes, E>> + Send + 'static) -> StreamingBlob
where
    E: std::error::Error + Send + Sync + 'static,
{
    StreamingBlob::wrap(Shareable(Mutex::new(stream.boxed())))
}

/// Makes a stream `Sync`, as s3s demands. The mutex is never locked.
struct Shareable<T>(Mutex<BoxStream<'static, T>>);

impl<T> Stream for Shareable<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context) -> Poll<Option<T>> {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner).poll_next_unpin(cx)
    }
}
