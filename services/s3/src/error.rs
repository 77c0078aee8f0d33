//! Turns the refusals of the gateway into the errors of S3, and makes the errors that s3s has no name for.

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, StatusCode};
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};
use xsan_meta_core::proto::Refusal;
use xsan_protocol::error::Code;

/// Converts the result of a call to the gateway.
pub trait OrS3<T> {
    /// Keeps the message of a refusal, and gives it the code of S3.
    fn or_s3(self) -> S3Result<T>;
}

impl<T> OrS3<T> for Result<T, Refusal> {
    fn or_s3(self) -> S3Result<T> {
        self.map_err(from_refusal)
    }
}

/// The error of S3 for a refusal.
pub fn from_refusal(refusal: Refusal) -> S3Error {
    // The message may name a key. With a control character, clients could not parse the error.
    let message =
        refusal.message.replace(|c: char| c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}'), "?");
    let code = match refusal.reason() {
        Code::BucketNotFound => S3ErrorCode::NoSuchBucket,
        Code::ObjectNotFound => S3ErrorCode::NoSuchKey,
        Code::VersionNotFound => S3ErrorCode::NoSuchVersion,
        Code::UploadNotFound => S3ErrorCode::NoSuchUpload,
        Code::BucketNotEmpty => S3ErrorCode::BucketNotEmpty,
        Code::ConditionFailed => S3ErrorCode::PreconditionFailed,
        Code::PartInvalid => S3ErrorCode::InvalidPart,
        Code::PartTooSmall => S3ErrorCode::EntityTooSmall,
        Code::ObjectTooLarge => S3ErrorCode::EntityTooLarge,
        Code::InvalidArgument => S3ErrorCode::InvalidArgument,
        Code::TooFewNodes => S3ErrorCode::InvalidRequest,
        Code::Unsupported | Code::UpgradeUnfinished => S3ErrorCode::NotImplemented,
        Code::ObjectLocked | Code::Denied | Code::Standby => S3ErrorCode::AccessDenied,
        Code::BucketFull | Code::TenantFull => {
            return custom("QuotaExceeded", StatusCode::FORBIDDEN, message);
        }
        Code::ClusterFull => S3ErrorCode::TooManyBuckets,
        Code::Busy => S3ErrorCode::SlowDown,
        Code::StorageFull => {
            return custom("InsufficientStorage", StatusCode::INSUFFICIENT_STORAGE, message);
        }
        code => {
            xsan_common::warn_limited!(code = code.number(), "an S3 request fails: {refusal}");
            let is_bug = matches!(code, Code::Internal | Code::MetadataDamaged);
            if is_bug { S3ErrorCode::InternalError } else { S3ErrorCode::ServiceUnavailable }
        }
    };
    S3Error::with_message(code, message)
}

/// An error with a code that s3s does not know.
pub fn custom(code: &'static str, status: StatusCode, message: impl Into<String>) -> S3Error {
    let mut error = S3Error::with_message(S3ErrorCode::Custom(code.into()), message.into());
    error.set_status_code(status);
    error
}

/// Adds headers to the reply of an error.
pub fn with_headers(mut error: S3Error, mut headers: HeaderMap) -> S3Error {
    // They replace all headers of s3s. A cache would apply the type in a 304 to its copy of the object.
    if *error.code() != S3ErrorCode::NotModified {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    }
    error.set_headers(headers);
    error
}

/// The body does not have the digest that was signed.
pub fn sha256_mismatch() -> S3Error {
    custom(
        "XAmzContentSHA256Mismatch",
        StatusCode::BAD_REQUEST,
        "the body does not match x-amz-content-sha256",
    )
}

/// The data does not have the digest with this name.
pub fn bad_digest(name: &str) -> S3Error {
    s3_error!(BadDigest, "the data does not match its {name}")
}

/// The switch of the cluster refuses a public policy or ACL.
pub fn blocked_by_cluster() -> S3Error {
    s3_error!(AccessDenied, "the cluster blocks public access")
}

/// A switch of the bucket does so.
pub fn blocked_by_bucket(name: &str) -> S3Error {
    s3_error!(
        AccessDenied,
        "bucket {name} blocks public access; to allow it, send DeletePublicAccessBlock, \
         or run xsan-cli bucket set {name} --allow-public"
    )
}

/// Ends a call to the gateway whose real error is the fault of its exchange.
pub fn stand_in(bucket: &str) -> Refusal {
    Refusal::new(Code::Denied, format!("bucket {bucket}"))
}

/// s3s could not make a reply.
pub fn of_s3s(error: s3s::HttpError) -> S3Error {
    S3Error::with_source(S3ErrorCode::InternalError, error.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients decide by the status whether they retry.
    #[test]
    fn a_refusal_gets_the_status_and_code_of_s3() {
        for (code, status, name) in [
            (Code::VersionNotFound, 404, "NoSuchVersion"),
            (Code::UploadNotFound, 404, "NoSuchUpload"),
            (Code::PartTooSmall, 400, "EntityTooSmall"),
            (Code::TenantFull, 403, "QuotaExceeded"),
            (Code::StorageFull, 507, "InsufficientStorage"),
            (Code::Busy, 503, "SlowDown"),
            (Code::NoQuorum, 503, "ServiceUnavailable"),
            (Code::WebhookBehind, 503, "ServiceUnavailable"),
            (Code::MetadataDamaged, 500, "InternalError"),
        ] {
            let error = from_refusal(Refusal::new(code, "bucket a"));
            assert_eq!(
                (error.status_code().unwrap().as_u16(), error.code().as_str()),
                (status, name),
                "{code:?}"
            );
        }
    }
}
