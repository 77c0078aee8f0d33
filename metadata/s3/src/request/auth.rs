//! Gives s3s the secret of a key, and decides whether a request with a valid signature may go on.
//!
//! s3s does not check the age of a version 2 signature, or that a version 4 signature covers all `x-amz-` headers.
//! Without the second check, the holder of a presigned PUT could add `x-amz-copy-source` to it.
//!
//! s3s treats a repeated header or parameter as missing when it checks a signature, and skips values that are not UTF-8.
//! Other steps do not. So a request is refused if the steps could read it differently.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::HeaderMap;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::dto::{Timestamp, TimestampFormat};
use s3s::{S3Result, s3_error};
use xsan_meta_gateway::Gateway;
use xsan_protocol::proto::AccessKey;

use super::document::Expected;
use super::{Exchange, Signer, header, parameters, supported};
use crate::error::OrS3;
use crate::limits::{CLOCK_SKEW_MAX, PRESIGNED_LIFETIME_MAX};

/// The access keys of the cluster.
pub struct Keys(pub Gateway);

/// The sender of a request that has passed all checks. Calls find it in the extensions of the request.
#[derive(Clone)]
pub struct Caller {
    /// The key that has signed the request.
    pub key: AccessKey,
    /// With a signature of version 2, s3s does not compare `x-amz-content-sha256` with the body.
    pub is_version_2: bool,
    /// The headers that a presigned URL has in its query.
    pub query_headers: HeaderMap,
}

impl Keys {
    async fn find(&self, access_key: &str) -> S3Result<AccessKey> {
        let unknown =
            || s3_error!(InvalidAccessKeyId, "no key has this id; create one with xsan-cli key create");
        self.0.key(access_key).await.or_s3()?.ok_or_else(unknown)
    }
}

/// Refuses a key whose patterns do not match the bucket.
pub fn check_bucket(key: &AccessKey, bucket: &str) -> S3Result {
    if key.allows(bucket) {
        Ok(())
    } else {
        Err(s3_error!(AccessDenied, "key {} may not use bucket {bucket}", key.name))
    }
}

#[async_trait::async_trait]
impl S3Auth for Keys {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        Ok(self.find(access_key).await?.secret_key.into())
    }
}

#[async_trait::async_trait]
impl S3Access for Keys {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result {
        let anonymous =
            || s3_error!(AccessDenied, "the request is not signed, and there is no anonymous access");
        let key = self.find(&context.credentials().ok_or_else(anonymous)?.access_key).await?;
        let bucket = context.s3_path().get_bucket_name().unwrap_or_default().to_owned();
        let signer = Signer { key: key.name.clone(), call: context.s3_op().name().to_owned(), bucket };
        let exchange =
            Arc::clone(context.extensions_mut().get::<Arc<Exchange>>().expect("the dispatcher has added it"));
        exchange.signer.get_or_init(|| signer);
        (exchange.on_signed)(&key.access_key);
        let mut query: Vec<_> = parameters(context.uri().query().unwrap_or_default()).collect();
        let is_version_2 = check_signature(context.headers(), &mut query)?;
        if let Some(bucket) = context.s3_path().get_bucket_name() {
            check_bucket(&key, bucket)?;
        }
        let call = context.s3_op().name();
        let query_headers = supported::check(call, context.headers(), &query)?;
        if !matches!(call, "PutObject" | "UploadPart") && context.method() != http::Method::GET {
            let expected = Expected::new(call, context.headers())?;
            // s3s would report a wrong digest of an empty body as an internal error.
            if expected.is_needed() && !exchange.has_unread_body() {
                expected.check(&[])?;
            }
            exchange.document.get_or_init(|| expected);
        }
        context.extensions_mut().insert(Caller { key, is_version_2, query_headers });
        Ok(())
    }
}

/// Makes the checks that s3s leaves out, for the kind of signature that it has chosen. Returns whether it is version 2.
fn check_signature(headers: &HeaderMap, query: &mut Vec<(String, String)>) -> S3Result<bool> {
    let parameter =
        |wanted: &str| query.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str());
    let authorization = header(headers, "authorization");
    let in_query = [parameter("Signature"), parameter("X-Amz-Signature")];
    if headers.get_all("authorization").iter().count() + in_query.iter().flatten().count() > 1 {
        return Err(s3_error!(InvalidArgument, "the request has more than one signature"));
    }
    let lifetime = parameter("X-Amz-Expires").and_then(|text| text.parse().ok()).map(Duration::from_secs);
    if lifetime > Some(PRESIGNED_LIFETIME_MAX) {
        return Err(s3_error!(AccessDenied, "a presigned URL is valid for at most 7 days"));
    }
    let signed = match authorization {
        Some(text) if text.starts_with("AWS ") => {
            check_age(headers)?;
            None
        }
        Some(text) => match text.split("SignedHeaders=").collect::<Vec<_>>()[..] {
            [_, rest] => Some(rest.split(',').next().unwrap_or_default()),
            _ => return Err(s3_error!(AuthorizationHeaderMalformed, "SignedHeaders must appear once")),
        },
        None => parameter("X-Amz-Signature").map(|_| parameter("X-Amz-SignedHeaders").unwrap_or_default()),
    };
    let Some(signed) = signed else {
        // The holder of a presigned PUT could otherwise add `tagging&tagging`, and so choose another call.
        let mut seen = BTreeSet::new();
        if let Some((name, _)) = query.iter().find(|(name, _)| !seen.insert(name.clone())) {
            return Err(s3_error!(InvalidArgument, "the parameter {name:?} is repeated"));
        }
        // Version 2 signs all these headers, but not their copies in the query.
        query.retain(|(name, _)| !name.to_ascii_lowercase().starts_with("x-amz-"));
        return Ok(true);
    };
    let needs_signature = |name: &&str| name.starts_with("x-amz-") && *name != "x-amz-content-sha256";
    let mut names = headers.keys().map(http::HeaderName::as_str).filter(needs_signature);
    match names.find(|name| !signed.split(';').any(|covered| covered == *name)) {
        Some(name) => Err(s3_error!(AccessDenied, "the signature does not cover the header {name}")),
        None => Ok(false),
    }
}

fn check_age(headers: &HeaderMap) -> S3Result {
    let text = header(headers, "x-amz-date").or(header(headers, "date")).unwrap_or_default();
    let time = Timestamp::parse(TimestampFormat::HttpDate, &text.replace("+0000", "GMT"))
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
