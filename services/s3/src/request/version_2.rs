//! Checks signatures of version 2, in a header or in a presigned URL. s3s gets such a request as a `Verified` one.
//!
//! The check of s3s refuses common clients. It takes no date of HTTP in `x-amz-date`, and not the zones of s3cmd and rclone.
//! For a call about a bucket, boto3 sends the path `/bucket` and signs `/bucket/`.

use std::time::SystemTime;

use base64_simd::STANDARD as BASE64;
use http::HeaderMap;
use http::request::Parts;
use ring::hmac;
use s3s::dto::{Timestamp, TimestampFormat};
use s3s::{S3Result, s3_error};
use s3s_sigv2::{AuthorizationV2, Mode, PresignedUrlV2, create_string_to_sign};
use xsan_meta_gateway::Gateway;
use xsan_protocol::objects::bucket_name_problem;

use super::{auth, header, parameters};
use crate::limits::CLOCK_SKEW_MAX;
use crate::wire;

/// Returns the id of the key that has signed a request. `None`: it has no signature of version 2.
pub async fn signer(
    gateway: &Gateway,
    head: &Parts,
    bucket_in_host: Option<&str>,
) -> S3Result<Option<String>> {
    let (path, query) = (head.uri.path(), head.uri.query().unwrap_or_default());
    let in_header = header(&head.headers, "authorization").and_then(|text| AuthorizationV2::parse(text).ok());
    let mut query = Vec::from_iter(parameters(query));
    query.sort_by(|a, b| a.0.cmp(&b.0));
    let (mode, access_key, signature) = if query.iter().any(|(name, _)| name == "Signature") {
        let url = PresignedUrlV2::parse(&query).map_err(|_| {
            s3_error!(InvalidRequest, "a presigned URL has AWSAccessKeyId, Expires and Signature once each")
        })?;
        if url.expires_time.as_millisecond().cast_unsigned() < wire::now_unix_ms() {
            return Err(s3_error!(AccessDenied, "the presigned URL has expired"));
        }
        (Mode::PresignedUrl, url.access_key, url.signature)
    } else if let Some(AuthorizationV2 { access_key, signature }) = in_header {
        check_age(&head.headers)?;
        (Mode::HeaderAuth, access_key, signature)
    } else {
        return Ok(None);
    };
    let secret = auth::find_key(gateway, access_key).await?.secret_key;
    let (key, headers) =
        (hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes()), texts(&head.headers)?);
    let signature = BASE64.decode_to_vec(signature).unwrap_or_default();
    let is_signed = |path: &str| {
        let text =
            create_string_to_sign(mode, head.method.as_str(), path, Some(&query), &headers, bucket_in_host);
        hmac::verify(&key, text.as_bytes(), &signature).is_ok()
    };
    let is_bucket = bucket_in_host.is_none()
        && path.strip_prefix('/').is_some_and(|name| bucket_name_problem(name).is_none());
    match is_signed(path) || is_bucket && is_signed(&format!("{path}/")) {
        true => Ok(Some(access_key.to_owned())),
        false => {
            Err(s3_error!(SignatureDoesNotMatch, "the signature of version 2 is wrong; check the secret key"))
        }
    }
}

/// The headers that are UTF-8. Each one of Amazon must be, because the signature would not cover it.
fn texts(headers: &HeaderMap) -> S3Result<Vec<(&str, &str)>> {
    let mut texts = Vec::new();
    for (name, value) in headers {
        match str::from_utf8(value.as_bytes()) {
            Ok(text) => texts.push((name.as_str(), text)),
            Err(_) if name.as_str().starts_with("x-amz-") => {
                return Err(s3_error!(SignatureDoesNotMatch, "the header {name} is not UTF-8"));
            }
            Err(_) => {}
        }
    }
    Ok(texts)
}

/// A repeated `Date` would count as missing in the signature.
fn check_age(headers: &HeaderMap) -> S3Result {
    let name = if headers.contains_key("x-amz-date") { "x-amz-date" } else { "date" };
    let text =
        header(headers, name).filter(|_| headers.get_all(name).iter().count() == 1).unwrap_or_default();
    let time =
        Timestamp::parse(TimestampFormat::HttpDate, &text.replace("+0000", "GMT").replace("UTC", "GMT"))
            .map_err(|_| s3_error!(AccessDenied, "the request has no valid date"))?;
    let now = SystemTime::now();
    if (Timestamp::from(now - CLOCK_SKEW_MAX)..=Timestamp::from(now + CLOCK_SKEW_MAX)).contains(&time) {
        return Ok(());
    }
    Err(s3_error!(
        RequestTimeTooSkewed,
        "the date of the request differs from the node's clock by over 15 minutes"
    ))
}
