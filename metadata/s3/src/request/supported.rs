//! The table of supported calls, with their parameters and headers. Everything else gets `NotImplemented`.
//!
//! s3s ignores unknown parameters and headers. It would take `DELETE /bucket?unknown` for `DeleteBucket`.

use http::{HeaderMap, HeaderName, HeaderValue};
use s3s::{S3Result, s3_error};

/// Groups of header names. A name that ends with `-` stands for all names that begin with it.
type Headers = &'static [&'static [&'static str]];

/// Headers of all calls. Only names that `is_significant` accepts need an entry.
const COMMON: &[&str] = &[
    "x-amz-date",
    "x-amz-content-sha256",
    "x-amz-user-agent",
    "x-amz-api-version",
    "x-amz-te",
    "x-amz-sdk-checksum-algorithm",
    "x-amz-checksum-mode",
    "x-amz-checksum-crc32",
    "x-amz-checksum-crc32c",
    "x-amz-checksum-crc64nvme",
    "x-amz-checksum-sha1",
    "x-amz-checksum-sha256",
];
const STREAM: &[&str] = &["x-amz-decoded-content-length", "x-amz-trailer", "x-amz-checksum-algorithm"];
const NEW_OBJECT: &[&str] =
    &["x-amz-meta-", "x-amz-tagging", "x-amz-acl", "x-amz-storage-class", "x-amz-checksum-algorithm"];
const ETAGS: &[&str] = &["if-match", "if-none-match"];
const TIMES: &[&str] = &["if-modified-since", "if-unmodified-since", "if-range"];
const SOURCE: &[&str] = &[
    "x-amz-copy-source",
    "x-amz-copy-source-if-match",
    "x-amz-copy-source-if-none-match",
    "x-amz-copy-source-if-modified-since",
    "x-amz-copy-source-if-unmodified-since",
];
/// No object has a retention to bypass.
const BYPASS: &[&str] = &["x-amz-bypass-governance-retention"];
/// No object has a restore status to list.
const LISTING: &[&str] = &["x-amz-optional-object-attributes"];
/// Headers that are supported only with the value that asks for nothing.
const ONLY_VALUES: &[(&str, &str)] = &[
    ("x-amz-acl", "private"),
    ("x-amz-storage-class", "STANDARD"),
    ("x-amz-object-ownership", "BucketOwnerEnforced"),
    ("x-amz-bucket-object-lock-enabled", "false"),
];
/// Parameters of signatures, in lower case. Version 2 repeats two headers in the query.
const SIGNATURE: &[&str] = &[
    "x-amz-algorithm",
    "x-amz-credential",
    "x-amz-date",
    "x-amz-expires",
    "x-amz-signedheaders",
    "x-amz-signature",
    "x-amz-content-sha256",
    "awsaccesskeyid",
    "expires",
    "signature",
    "content-type",
    "content-md5",
];

/// Returns the parameters and headers of a supported call.
fn row(call: &str) -> Option<(&'static [&'static str], Headers)> {
    Some(match call {
        "GetObject" | "HeadObject" => (
            &[
                "versionId",
                "partNumber",
                "response-cache-control",
                "response-content-disposition",
                "response-content-encoding",
                "response-content-language",
                "response-content-type",
                "response-expires",
            ],
            &[ETAGS, TIMES],
        ),
        "PutObject" => (&[], &[NEW_OBJECT, STREAM, ETAGS]),
        "CopyObject" => {
            (&[], &[NEW_OBJECT, SOURCE, ETAGS, &["x-amz-metadata-directive", "x-amz-tagging-directive"]])
        }
        "DeleteObject" => (
            &["versionId"],
            &[BYPASS, &["if-match", "x-amz-if-match-size", "x-amz-if-match-last-modified-time"]],
        ),
        "DeleteObjects" => (&["delete"], &[BYPASS]),
        "GetObjectAttributes" => (
            &["attributes", "versionId"],
            &[ETAGS, TIMES, &["x-amz-object-attributes", "x-amz-max-parts", "x-amz-part-number-marker"]],
        ),
        "GetObjectTagging" | "PutObjectTagging" | "DeleteObjectTagging" => (&["tagging", "versionId"], &[]),
        "CreateMultipartUpload" => (&["uploads"], &[NEW_OBJECT, &["x-amz-checksum-type"]]),
        "UploadPart" => (&["uploadId", "partNumber"], &[STREAM]),
        "UploadPartCopy" => (&["uploadId", "partNumber"], &[SOURCE, &["x-amz-copy-source-range"]]),
        "CompleteMultipartUpload" => {
            (&["uploadId"], &[ETAGS, &["x-amz-checksum-type", "x-amz-mp-object-size"]])
        }
        "AbortMultipartUpload" => (&["uploadId"], &[]),
        "ListParts" => (&["uploadId", "max-parts", "part-number-marker", "encoding-type"], &[]),
        "ListMultipartUploads" => (
            &[
                "uploads",
                "prefix",
                "delimiter",
                "encoding-type",
                "max-uploads",
                "key-marker",
                "upload-id-marker",
            ],
            &[],
        ),
        "ListObjects" => (&["prefix", "delimiter", "encoding-type", "max-keys", "marker"], &[LISTING]),
        "ListObjectsV2" => (
            &[
                "list-type",
                "prefix",
                "delimiter",
                "encoding-type",
                "max-keys",
                "continuation-token",
                "start-after",
                "fetch-owner",
            ],
            &[LISTING],
        ),
        "ListObjectVersions" => (
            &[
                "versions",
                "prefix",
                "delimiter",
                "encoding-type",
                "max-keys",
                "key-marker",
                "version-id-marker",
            ],
            &[LISTING],
        ),
        "ListBuckets" => (&["prefix", "max-buckets", "continuation-token"], &[]),
        "CreateBucket" => {
            (&[], &[&["x-amz-acl", "x-amz-object-ownership", "x-amz-bucket-object-lock-enabled"]])
        }
        "HeadBucket" | "DeleteBucket" => (&[], &[]),
        "GetBucketLocation" => (&["location"], &[]),
        "GetBucketVersioning" | "PutBucketVersioning" => (&["versioning"], &[]),
        "GetBucketTagging" | "PutBucketTagging" | "DeleteBucketTagging" => (&["tagging"], &[]),
        "GetBucketCors" | "PutBucketCors" | "DeleteBucketCors" => (&["cors"], &[]),
        // The header concerns only transitions, which are refused.
        "GetBucketLifecycleConfiguration" | "PutBucketLifecycleConfiguration" | "DeleteBucketLifecycle" => {
            (&["lifecycle"], &[&["x-amz-transition-default-minimum-object-size"]])
        }
        _ => return None,
    })
}

fn is_in(names: &[&str], name: &str) -> bool {
    names.iter().any(|known| if known.ends_with('-') { name.starts_with(known) } else { name == *known })
}

/// Whether a header asks the server for something.
fn is_significant(name: &str) -> bool {
    name.starts_with("x-amz-") || name.starts_with("if-") || name == "content-range"
}

/// Refuses a request with anything unsupported. Returns the headers that its query contains.
pub fn check(call: &str, headers: &HeaderMap, query: &[(String, String)]) -> S3Result<HeaderMap> {
    let (parameters, groups) =
        row(call).ok_or_else(|| s3_error!(NotImplemented, "{call} is not supported"))?;
    let mut query_headers = HeaderMap::new();
    for (name, value) in query.iter().filter(|(name, _)| !is_in(parameters, name)) {
        let name = name.to_ascii_lowercase();
        // AWS leaves the other parameters with `x-` to its users.
        if is_in(SIGNATURE, &name) || name.starts_with("x-") && !name.starts_with("x-amz-") {
            continue;
        }
        // s3s reads the other headers itself, and does not look into the query.
        if !is_in(
            &["x-amz-meta-", "x-amz-checksum-", "x-amz-tagging", "x-amz-acl", "x-amz-storage-class"],
            &name,
        ) && !is_in(COMMON, &name)
        {
            return Err(s3_error!(NotImplemented, "the parameter {name} of {call} is not supported"));
        }
        // The presigner of AWS's JavaScript SDK adds the CRC of an empty body, whatever the upload will be.
        if name == "x-amz-checksum-crc32" && value == "AAAAAA==" {
            continue;
        }
        let pair = HeaderName::try_from(&name).ok().zip(HeaderValue::try_from(value).ok());
        let (name, value) =
            pair.ok_or_else(|| s3_error!(InvalidArgument, "the parameter {name} is no valid header"))?;
        query_headers.try_insert(name, value).map_err(|_| s3_error!(MetadataTooLarge))?;
    }
    for (name, value) in headers.iter().chain(&query_headers) {
        let name = name.as_str();
        if !is_significant(name) {
            continue;
        }
        // Both the signature and the calls would skip it.
        if str::from_utf8(value.as_bytes()).is_err() {
            return Err(s3_error!(InvalidArgument, "the header {name} is not UTF-8"));
        }
        if is_in(COMMON, name) {
            continue;
        }
        if !groups.iter().any(|group| is_in(group, name)) {
            return Err(s3_error!(NotImplemented, "the header {name} of {call} is not supported"));
        }
        if let Some((_, only)) = ONLY_VALUES.iter().find(|(known, _)| *known == name)
            && !value.is_empty()
            && !value.as_bytes().eq_ignore_ascii_case(only.as_bytes())
        {
            return Err(s3_error!(
                NotImplemented,
                "the header {name} is supported only with the value {only}"
            ));
        }
    }
    Ok(query_headers)
}
