//! Writes the data of an object or part, from the body of a request or from another object, and computes its digests.
//!
//! Nothing is visible until the caller stores the content. So a wrong digest leaves the old object as it was.

use std::ops::Range;

use bytes::Bytes;
use futures::StreamExt;
use s3s::crypto::{Checksum as _, Md5};
use s3s::dto::StreamingBlob;
use s3s::{S3Error, S3Result, StdError, s3_error};
use xsan_meta_core::limits::PART_BYTES_MAX;
use xsan_meta_gateway::{Bucket, Content, Reader, Writer};

use super::Context;
use crate::checksum::{self, Algorithm, Hasher};
use crate::error::{self, OrS3};
use crate::request::header;
use crate::wire;

/// A writer with the digests that are not known yet.
struct Hashing {
    writer: Writer,
    md5: Option<Md5>,
    hasher: Option<Hasher>,
}

impl Hashing {
    fn new(
        bucket: &Bucket,
        size_bytes: Option<u64>,
        needs_md5: bool,
        algorithm: Option<Algorithm>,
    ) -> S3Result<Self> {
        if size_bytes.unwrap_or(0) > PART_BYTES_MAX {
            return Err(s3_error!(
                EntityTooLarge,
                "one request stores at most 5 GiB; use a multipart upload"
            ));
        }
        Ok(Self {
            writer: bucket.writer(size_bytes),
            md5: needs_md5.then(Md5::new),
            hasher: algorithm.map(Hasher::new),
        })
    }

    async fn push(&mut self, data: Bytes) -> S3Result {
        self.md5.iter_mut().for_each(|md5| md5.update(&data));
        self.hasher.iter_mut().for_each(|hasher| hasher.update(&data));
        self.writer.push(data).await.or_s3()
    }

    async fn finish(self) -> S3Result<Content> {
        let mut content = self.writer.finish().await.or_s3()?;
        content.etag = self.md5.map(|md5| wire::hex(&md5.finalize())).unwrap_or_default();
        content.checksum = self.hasher.map(Hasher::finish);
        Ok(content)
    }
}

/// Writes the body of a request. `required` is the algorithm of the upload to which it belongs.
pub async fn receive(
    context: &Context<'_>,
    bucket: &Bucket,
    body: Option<StreamingBlob>,
    required: Option<Algorithm>,
) -> S3Result<Content> {
    let headers = &context.headers;
    let length = header(
        headers,
        if context.trailers.is_some() { "x-amz-decoded-content-length" } else { "content-length" },
    );
    let size_bytes: Option<u64> = length.and_then(|text| text.parse().ok());
    if size_bytes.is_none() && !headers.contains_key("transfer-encoding") {
        return Err(s3_error!(MissingContentLength, "the request has no Content-Length"));
    }
    let (md5, in_header) = (checksum::content_md5(headers)?, checksum::in_headers(headers)?);
    let named = |name| header(headers, name).map(Algorithm::parse).transpose();
    let in_trailer = named("x-amz-trailer")?;
    let wishes = [
        in_header.as_ref().map(|(algorithm, _)| *algorithm),
        in_trailer,
        named("x-amz-checksum-algorithm")?,
        required,
    ];
    let algorithm = wishes.into_iter().flatten().next();
    if wishes.into_iter().flatten().any(|other| Some(other) != algorithm) {
        return Err(s3_error!(
            InvalidRequest,
            "the request and its upload must name one algorithm for checksums"
        ));
    }
    let mut hashing =
        Hashing::new(bucket, size_bytes, true, algorithm.or(named("x-amz-sdk-checksum-algorithm")?))?;
    let mut body = body.expect("s3s always passes a body");
    while let Some(data) = body.next().await.transpose().map_err(|error| body_error(&error))? {
        if size_bytes.is_some_and(|all| hashing.writer.size_bytes() + data.len() as u64 > all) {
            return Err(s3_error!(IncompleteBody, "the body is longer than announced"));
        }
        hashing.push(data).await?;
    }
    if size_bytes.is_some_and(|all| hashing.writer.size_bytes() < all) {
        return Err(s3_error!(IncompleteBody, "the body is shorter than announced"));
    }
    let trailers = context.trailers.as_ref().and_then(s3s::TrailingHeaders::take).unwrap_or_default();
    let trailer = checksum::in_headers(&trailers)?;
    if trailer.as_ref().map(|(algorithm, _)| *algorithm) != in_trailer
        || trailers.len() > trailer.iter().len()
    {
        return Err(error::custom(
            "MalformedTrailerError",
            http::StatusCode::BAD_REQUEST,
            "the trailers differ from x-amz-trailer",
        ));
    }
    let content = hashing.finish().await?;
    if md5.is_some_and(|md5| wire::hex(&md5) != content.etag) {
        return Err(error::bad_digest("Content-MD5"));
    }
    let is_wrong =
        |(_, value): &(Algorithm, String)| content.checksum.as_ref().is_none_or(|sum| sum.value != *value);
    match in_header.into_iter().chain(trailer).find(is_wrong) {
        Some((algorithm, _)) => Err(error::bad_digest(algorithm.name())),
        None => Ok(content),
    }
}

/// The types of these errors are private to s3s, so only their text tells them apart.
fn body_error(error: &StdError) -> S3Error {
    let text = error.to_string();
    if text.contains("Sha256Mismatch") {
        error::sha256_mismatch()
    } else if text.contains("SignatureMismatch") {
        s3_error!(SignatureDoesNotMatch, "the signature of a chunk is wrong")
    } else {
        s3_error!(IncompleteBody, "the body does not have the announced length or form")
    }
}

/// Writes a range of another object. The digests of a whole source are taken over where they fit.
pub async fn copy(
    context: &Context<'_>,
    bucket: &Bucket,
    source: &Reader,
    range: Range<u64>,
    algorithm: Option<Algorithm>,
) -> S3Result<Content> {
    let value = source.value();
    let is_whole = range == (0..value.size_bytes);
    let etag = (is_whole && value.part_count == 0 && !value.etag.is_empty()).then(|| value.etag.clone());
    let is_wanted = |name: &str| algorithm.is_some_and(|algorithm| algorithm.name() == name);
    let known =
        value.checksum.clone().filter(|sum| is_whole && !sum.is_composite && is_wanted(&sum.algorithm));
    let mut hashing = Hashing::new(
        bucket,
        Some(range.end - range.start),
        etag.is_none(),
        algorithm.filter(|_| known.is_none()),
    )?;
    context.exchange.on_copy_begun();
    let mut data = source.read(range);
    while let Some(piece) = data.next().await {
        hashing.push(piece.or_s3()?).await?;
    }
    let mut content = hashing.finish().await?;
    content.etag = etag.unwrap_or(content.etag);
    content.checksum = known.or(content.checksum);
    Ok(content)
}
