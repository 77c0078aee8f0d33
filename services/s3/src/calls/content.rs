//! Writes the data of an object or part, from the body of a request or from another object, and computes its digests.
//!
//! Nothing is visible until the caller stores the content. So a wrong digest leaves the old object as it was.

use std::ops::Range;

use futures::StreamExt;
use s3s::crypto::{Checksum as _, Sha256};
use s3s::dto::StreamingBlob;
use s3s::{S3Error, S3Result, StdError, s3_error};
use xsan_meta_gateway::{Content, Reader};

use super::hashing::Hashing;
use super::{Context, download};
use crate::checksum::{self, Algorithm};
use crate::encryption::Seal;
use crate::error::{self, OrS3};
use crate::request::header;
use crate::wire;

const MD5_DIGITS: usize = 32;

/// The size of the data in a body, if the request has one.
pub fn announced_bytes(context: &Context<'_>) -> S3Result<Option<u64>> {
    let headers = &context.headers;
    let number = |name| header(headers, name).and_then(|text| text.parse::<u64>().ok());
    let (sent, decoded) = (number("content-length"), number("x-amz-decoded-content-length"));
    if context.trailers.is_some() {
        return decoded
            .map(Some)
            .ok_or_else(|| s3_error!(InvalidArgument, "the decoded length is no number"));
    }
    // s3s does not decode this body, so the lines between its chunks would become data.
    if header(headers, "x-amz-content-sha256").is_some_and(|kind| kind.starts_with("STREAMING-"))
        || decoded.is_some() && decoded != sent
    {
        return Err(s3_error!(
            InvalidRequest,
            "an aws-chunked body needs a signature of version 4 in a header, and x-amz-content-sha256: STREAMING-..."
        ));
    }
    if sent.is_none() && !headers.contains_key("transfer-encoding") {
        return Err(s3_error!(MissingContentLength, "the request has no Content-Length"));
    }
    Ok(sent)
}

/// Writes the body of a request. `required` is the algorithm of the upload to which it belongs.
pub async fn receive(
    context: &Context<'_>,
    body: Option<StreamingBlob>,
    required: Option<Algorithm>,
    seal: Option<Seal>,
) -> S3Result<Content> {
    let headers = &context.headers;
    let size_bytes = announced_bytes(context)?;
    let signed =
        header(headers, "x-amz-content-sha256").filter(|text| !context.is_version_4 && text.len() == 64);
    let mut sha256 = signed.map(|_| Sha256::new());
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
        Hashing::new(context, size_bytes, true, algorithm.or(named("x-amz-sdk-checksum-algorithm")?), seal)?;
    let mut body = body.expect("s3s always passes a body");
    while let Some(data) = body.next().await.transpose().map_err(|error| body_error(&error))? {
        if size_bytes.is_some_and(|all| hashing.size_bytes() + data.len() as u64 > all) {
            return Err(s3_error!(IncompleteBody, "the body is longer than announced"));
        }
        sha256.iter_mut().for_each(|sha256| sha256.update(&data));
        hashing.push(data).await?;
    }
    if sha256.map(|sha256| wire::hex(&sha256.finalize())).as_deref() != signed {
        return Err(error::sha256_mismatch());
    }
    if size_bytes.is_some_and(|all| hashing.size_bytes() < all) {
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
    let content = hashing.finish(md5).await?;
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
    (source, source_seal): (Reader, Option<Seal>),
    range: Range<u64>,
    algorithm: Option<Algorithm>,
    seal: Option<Seal>,
) -> S3Result<Content> {
    let value = source.value();
    let is_whole = range == (0..value.size_bytes);
    // An object that was copied from another server may have the ETag of its parts there.
    let has_md5 = value.part_count == 0 && value.etag.len() == MD5_DIGITS && source_seal.is_none();
    let etag = (is_whole && has_md5 && seal.is_none()).then(|| value.etag.clone());
    let is_wanted = |name: &str| algorithm.is_some_and(|algorithm| algorithm.name() == name);
    let known =
        value.checksum.clone().filter(|sum| is_whole && !sum.is_composite && is_wanted(&sum.algorithm));
    let mut hashing = Hashing::new(
        context,
        Some(range.end - range.start),
        etag.is_none(),
        algorithm.filter(|_| known.is_none()),
        seal,
    )?;
    context.sender.exchange.on_copy_begun();
    let mut data = download::stream(context, source, range, source_seal);
    while let Some(piece) = data.next().await {
        hashing.push(piece.or_s3()?).await?;
    }
    let mut content = hashing.finish(None).await?;
    content.etag = etag.unwrap_or(content.etag);
    content.checksum = known.or(content.checksum);
    Ok(content)
}
