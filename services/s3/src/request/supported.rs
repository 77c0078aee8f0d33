//! The table of supported calls, and the refusal of guarantees that a call would not give.
//!
//! Other unknown parameters and headers are ignored, as AWS ignores them.

use http::{HeaderMap, HeaderName, HeaderValue, Method};
use s3s::{S3Result, s3_error};
use xsan_s3_rights::Action;

use crate::checksum::Algorithm;

/// A supported call.
pub struct Row {
    /// `None`: the call checks its rights itself.
    pub action: Option<Action>,
    /// The parameters that choose the call, its version or its part.
    selectors: &'static [&'static str],
}

/// Parameters with a value that make a change act on something else.
const SELECTORS: [&str; 3] = ["versionId", "uploadId", "partNumber"];
/// Parameters of a signature. They are no headers.
const SIGNATURE: [&str; 7] = [
    "x-amz-algorithm",
    "x-amz-credential",
    "x-amz-date",
    "x-amz-expires",
    "x-amz-signedheaders",
    "x-amz-signature",
    "x-amz-content-sha256",
];
/// The beginnings of the headers that s3s reads. It does not look for them in a query or a form.
const ONLY_AS_HEADERS: [&str; 5] =
    ["x-amz-copy-source", "x-amz-if-", "x-amz-mp-", "x-amz-trailer", "x-amz-decoded-"];

/// Finds a call.
pub fn row(call: &str) -> S3Result<Row> {
    use Action as A;
    let (action, selectors): (_, &[_]) = match call {
        "ListBuckets" | "CreateBucket" => return Ok(Row { action: None, selectors: &[] }),
        "DeleteObjects" => return Ok(Row { action: None, selectors: &["delete"] }),
        "GetObject" | "HeadObject" | "GetObjectAttributes" => (A::GetObject, &["versionId"]),
        "PutObject" | "CopyObject" => (A::PutObject, &[]),
        "DeleteObject" => (A::DeleteObject, &["versionId"]),
        "GetObjectTagging" => (A::GetObjectTagging, &["versionId"]),
        "PutObjectTagging" => (A::PutObjectTagging, &["tagging", "versionId"]),
        "DeleteObjectTagging" => (A::DeleteObjectTagging, &["tagging", "versionId"]),
        "GetObjectAcl" => (A::GetObjectAcl, &["versionId"]),
        "PutObjectAcl" => (A::PutObjectAcl, &["acl", "versionId"]),
        "GetObjectRetention" => (A::GetObjectRetention, &["versionId"]),
        "PutObjectRetention" => (A::PutObjectRetention, &["retention", "versionId"]),
        "GetObjectLegalHold" => (A::GetObjectLegalHold, &["versionId"]),
        "PutObjectLegalHold" => (A::PutObjectLegalHold, &["legal-hold", "versionId"]),
        "CreateMultipartUpload" => (A::PutObject, &["uploads"]),
        "UploadPart" | "UploadPartCopy" => (A::PutObject, &["uploadId", "partNumber"]),
        "CompleteMultipartUpload" => (A::PutObject, &["uploadId"]),
        "AbortMultipartUpload" => (A::AbortMultipartUpload, &["uploadId"]),
        "ListParts" => (A::ListMultipartUploadParts, &[]),
        "ListMultipartUploads" => (A::ListBucketMultipartUploads, &[]),
        "ListObjects" | "ListObjectsV2" | "HeadBucket" => (A::ListBucket, &[]),
        "ListObjectVersions" => (A::ListBucketVersions, &[]),
        "DeleteBucket" => (A::DeleteBucket, &[]),
        "GetBucketLocation" => (A::GetBucketLocation, &[]),
        "GetBucketVersioning" => (A::GetBucketVersioning, &[]),
        "PutBucketVersioning" => (A::PutBucketVersioning, &["versioning"]),
        "GetBucketTagging" => (A::GetBucketTagging, &[]),
        "PutBucketTagging" | "DeleteBucketTagging" => (A::PutBucketTagging, &["tagging"]),
        "GetBucketCors" => (A::GetBucketCORS, &[]),
        "PutBucketCors" | "DeleteBucketCors" => (A::PutBucketCORS, &["cors"]),
        "GetBucketLifecycleConfiguration" => (A::GetLifecycleConfiguration, &[]),
        "PutBucketLifecycleConfiguration" | "DeleteBucketLifecycle" => {
            (A::PutLifecycleConfiguration, &["lifecycle"])
        }
        "GetBucketAcl" => (A::GetBucketAcl, &[]),
        "PutBucketAcl" => (A::PutBucketAcl, &["acl"]),
        "GetBucketPolicy" => (A::GetBucketPolicy, &[]),
        "PutBucketPolicy" => (A::PutBucketPolicy, &["policy"]),
        "DeleteBucketPolicy" => (A::DeleteBucketPolicy, &["policy"]),
        "GetBucketPolicyStatus" => (A::GetBucketPolicyStatus, &[]),
        "GetPublicAccessBlock" => (A::GetBucketPublicAccessBlock, &[]),
        "PutPublicAccessBlock" | "DeletePublicAccessBlock" => {
            (A::PutBucketPublicAccessBlock, &["publicAccessBlock"])
        }
        "GetBucketOwnershipControls" => (A::GetBucketOwnershipControls, &[]),
        "PutBucketOwnershipControls" | "DeleteBucketOwnershipControls" => {
            (A::PutBucketOwnershipControls, &["ownershipControls"])
        }
        "GetObjectLockConfiguration" => (A::GetBucketObjectLockConfiguration, &[]),
        "PutObjectLockConfiguration" => (A::PutBucketObjectLockConfiguration, &["object-lock"]),
        "GetBucketEncryption" => (A::GetEncryptionConfiguration, &[]),
        "PutBucketEncryption" | "DeleteBucketEncryption" => (A::PutEncryptionConfiguration, &["encryption"]),
        "GetBucketNotificationConfiguration" => (A::GetBucketNotification, &[]),
        "PutBucketNotificationConfiguration" => (A::PutBucketNotification, &["notification"]),
        "GetBucketWebsite" => (A::GetBucketWebsite, &[]),
        "DeleteBucketWebsite" => (A::DeleteBucketWebsite, &["website"]),
        "GetBucketReplication" => (A::GetReplicationConfiguration, &[]),
        "DeleteBucketReplication" => (A::PutReplicationConfiguration, &["replication"]),
        "GetBucketLogging" => (A::GetBucketLogging, &[]),
        "GetBucketRequestPayment" => (A::GetBucketRequestPayment, &[]),
        "GetBucketAccelerateConfiguration" => (A::GetAccelerateConfiguration, &[]),
        _ => return Err(s3_error!(NotImplemented, "{call} is not supported")),
    };
    Ok(Row { action: Some(action), selectors })
}

/// Whether a header of a change asks for a guarantee that this call does not give.
fn is_unkept(call: &str, name: &str) -> bool {
    match name {
        "if-match" => {
            !matches!(call, "PutObject" | "CopyObject" | "CompleteMultipartUpload" | "DeleteObject")
        }
        "if-none-match" => !matches!(call, "PutObject" | "CopyObject" | "CompleteMultipartUpload"),
        "x-amz-if-match-size" | "x-amz-if-match-last-modified-time" => call != "DeleteObject",
        "if-unmodified-since" | "content-range" | "x-amz-write-offset-bytes" | "x-amz-rename-source" => true,
        "x-amz-checksum-algorithm" | "x-amz-checksum-mode" | "x-amz-checksum-type" => false,
        _ if name.starts_with("x-amz-checksum-") => Algorithm::parse(name).is_err(),
        _ => name.starts_with("x-amz-if-"),
    }
}

/// The header that a parameter or a field of a form stands for. `name` is in lower case, and begins with `x-amz-`.
pub fn as_header(name: &str, value: &str) -> S3Result<Option<(HeaderName, HeaderValue)>> {
    // The presigner of AWS's JavaScript SDK adds the CRC of an empty body, whatever the upload will be.
    if SIGNATURE.contains(&name) || name == "x-amz-checksum-crc32" && value == "AAAAAA==" {
        return Ok(None);
    } else if ONLY_AS_HEADERS.iter().any(|start| name.starts_with(start)) {
        return Err(s3_error!(NotImplemented, "{name} is supported only as a header"));
    }
    let pair = HeaderName::try_from(name).ok().zip(HeaderValue::from_bytes(value.as_bytes()).ok());
    pair.map(Some).ok_or_else(|| s3_error!(InvalidArgument, "{name:?} is no valid header"))
}

impl Row {
    /// Whether the call is about the version that its request names.
    pub fn takes_version(&self) -> bool {
        self.selectors.contains(&"versionId")
    }

    /// Version 2 does not sign these selectors. The holder of a presigned PUT could add one, and remove a legal hold.
    pub fn needs_version_4(&self) -> bool {
        let unsigned = ["retention", "legal-hold", "encryption", "publicAccessBlock", "ownershipControls"];
        self.selectors.iter().any(|name| unsigned.contains(name))
    }

    /// Refuses a request that would not get what it asks for. Returns its headers, with those in its query.
    pub fn check(
        &self,
        call: &str,
        method: &Method,
        mut headers: HeaderMap,
        query: &[(String, String)],
    ) -> S3Result<HeaderMap> {
        for (name, value) in query.iter().filter(|(name, _)| !self.selectors.contains(&name.as_str())) {
            let lower = name.to_ascii_lowercase();
            if lower.starts_with("x-amz-") {
                let Some((name, value)) = as_header(&lower, value)? else { continue };
                headers.try_insert(name, value).map_err(|_| s3_error!(MetadataTooLarge))?;
            } else if !method.is_safe()
                && (value.is_empty() && !lower.starts_with("x-") || SELECTORS.contains(&name.as_str()))
            {
                // s3s would take `DELETE /bucket?unknown` for `DeleteBucket`.
                return Err(s3_error!(NotImplemented, "the parameter {name:?} of {call} is not supported"));
            }
        }
        for (name, value) in headers.iter().map(|(name, value)| (name.as_str(), value)) {
            // Both the signature and the calls would skip it.
            if (name.starts_with("x-amz-") || name.starts_with("if-"))
                && str::from_utf8(value.as_bytes()).is_err()
            {
                return Err(s3_error!(InvalidArgument, "the header {name} is not UTF-8"));
            } else if !method.is_safe() && is_unkept(call, name) {
                return Err(s3_error!(NotImplemented, "the header {name} of {call} is not supported"));
            }
        }
        Ok(headers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::parameters;
    use crate::testing::{headers, outcome};

    #[test]
    fn a_change_is_refused_only_for_a_guarantee_that_it_would_not_give() {
        for (call, method, query, lines, is_supported) in [
            ("PutObject", Method::PUT, "x-id=PutObject&other=1", "if-none-match: *\nx-amz-other: 1", true),
            ("PutObject", Method::PUT, "", "x-amz-checksum-xxhash3: AAAA", false),
            ("PutObject", Method::PUT, "x-amz-copy-source=b%2Fa", "", false),
            ("PutObject", Method::PUT, "X-Amz-Write-Offset-Bytes=0", "", false),
            ("PutObject", Method::PUT, "versionId=1", "", false),
            ("UploadPart", Method::PUT, "uploadId=1&partNumber=1", "", true),
            ("UploadPart", Method::PUT, "uploadId=1&partNumber=1", "if-match: *", false),
            ("DeleteObject", Method::DELETE, "versionId=1", "x-amz-if-match-size: 1", true),
            ("DeleteObject", Method::DELETE, "", "if-unmodified-since: Mon, 01 Jan 2001 00:00:00 GMT", false),
            ("GetObject", Method::GET, "other", "if-unmodified-since: Mon, 01 Jan 2001 00:00:00 GMT", true),
        ] {
            let result =
                row(call).unwrap().check(call, &method, headers(lines), &Vec::from_iter(parameters(query)));
            let expected = (!is_supported).then_some(s3s::S3ErrorCode::NotImplemented);
            assert_eq!(outcome(result).err(), expected, "{call} {query} {lines}");
        }
    }
}
