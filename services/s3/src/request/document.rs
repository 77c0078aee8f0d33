//! Checks the XML of a request before s3s parses it.
//!
//! s3s does not compare its digests. It also skips unknown elements, CDATA sections and declarations of entities.

use http::HeaderMap;
use s3s::crypto::{Checksum as _, Md5, Sha256};
use s3s::{S3Result, s3_error};

use super::header;
use crate::checksum::{self, Algorithm};
use crate::limits::DOCUMENT_ELEMENTS_MAX;
use crate::{error, wire};

/// The supported elements of a call's document, without its root.
fn elements(call: &str) -> &'static [&'static str] {
    match call {
        "CompleteMultipartUpload" => &[
            "Part",
            "PartNumber",
            "ETag",
            "ChecksumCRC32",
            "ChecksumCRC32C",
            "ChecksumCRC64NVME",
            "ChecksumSHA1",
            "ChecksumSHA256",
        ],
        "DeleteObjects" => &["Object", "Key", "VersionId", "ETag", "Size", "LastModifiedTime", "Quiet"],
        "CreateBucket" => &["LocationConstraint"],
        "PutBucketVersioning" => &["Status", "MfaDelete"],
        "PutBucketTagging" | "PutObjectTagging" => &["TagSet", "Tag", "Key", "Value"],
        "PutBucketCors" => &[
            "CORSRule",
            "ID",
            "AllowedHeader",
            "AllowedMethod",
            "AllowedOrigin",
            "ExposeHeader",
            "MaxAgeSeconds",
        ],
        "PutBucketLifecycleConfiguration" => &[
            "Rule",
            "ID",
            "Status",
            "Prefix",
            "Filter",
            "And",
            "Tag",
            "Key",
            "Value",
            "ObjectSizeGreaterThan",
            "ObjectSizeLessThan",
            "Expiration",
            "Days",
            "Date",
            "ExpiredObjectDeleteMarker",
            "NoncurrentVersionExpiration",
            "NoncurrentDays",
            "NewerNoncurrentVersions",
            "AbortIncompleteMultipartUpload",
            "DaysAfterInitiation",
        ],
        "PutBucketAcl" | "PutObjectAcl" => &[
            "Owner",
            "ID",
            "DisplayName",
            "AccessControlList",
            "Grant",
            "Grantee",
            "EmailAddress",
            "URI",
            "Permission",
        ],
        "PutPublicAccessBlock" => {
            &["BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets"]
        }
        "PutBucketOwnershipControls" => &["Rule", "ObjectOwnership"],
        "PutObjectLockConfiguration" => {
            &["ObjectLockEnabled", "Rule", "DefaultRetention", "Mode", "Days", "Years"]
        }
        "PutObjectRetention" => &["Mode", "RetainUntilDate"],
        "PutObjectLegalHold" => &["Status"],
        "PutBucketEncryption" => &[
            "Rule",
            "ApplyServerSideEncryptionByDefault",
            "SSEAlgorithm",
            "KMSMasterKeyID",
            "BucketKeyEnabled",
        ],
        "PutBucketNotificationConfiguration" => {
            &["QueueConfiguration", "Queue", "Id", "Event", "Filter", "S3Key", "FilterRule", "Name", "Value"]
        }
        _ => &[],
    }
}

/// The properties that the headers of a request promise for its document.
pub struct Expected {
    elements: &'static [&'static str],
    is_json: bool,
    md5: Option<[u8; 16]>,
    sha256: Option<String>,
    checksum: Option<(Algorithm, String)>,
}

impl Expected {
    /// Reads the headers of a call.
    pub fn new(call: &str, headers: &HeaderMap) -> S3Result<Self> {
        // The checksum in a completion is that of the object.
        let checksum = checksum::in_headers(headers)?.filter(|_| call != "CompleteMultipartUpload");
        let sha256 =
            header(headers, "x-amz-content-sha256").filter(|text| text.len() == 64).map(str::to_owned);
        Ok(Self {
            elements: elements(call),
            is_json: call == "PutBucketPolicy",
            md5: checksum::content_md5(headers)?,
            sha256,
            checksum,
        })
    }

    /// Whether the call takes a document.
    pub const fn is_needed(&self) -> bool {
        self.is_json || !self.elements.is_empty()
    }

    /// Checks a whole document.
    pub fn check(&self, text: &[u8]) -> S3Result {
        if self.sha256.as_ref().is_some_and(|sha256| *sha256 != wire::hex(&Sha256::checksum(text))) {
            return Err(error::sha256_mismatch());
        }
        if self.md5.is_some_and(|md5| md5 != Md5::checksum(text)) {
            return Err(error::bad_digest("Content-MD5"));
        }
        if let Some((algorithm, value)) = &self.checksum
            && *value != algorithm.of(text)
        {
            return Err(error::bad_digest(algorithm.name()));
        }
        if self.is_json { Ok(()) } else { self.check_elements(text) }
    }

    fn check_elements(&self, text: &[u8]) -> S3Result {
        let mut count = 0;
        for markup in text.split(|byte| *byte == b'<').skip(1) {
            match markup {
                [b'/' | b'?', ..] | [b'!', b'-', b'-', ..] => continue,
                [b'!', ..] => {
                    return Err(s3_error!(MalformedXML, "the XML has a DOCTYPE or a CDATA section"));
                }
                _ => count += 1,
            }
            if count > DOCUMENT_ELEMENTS_MAX {
                return Err(s3_error!(
                    MalformedXML,
                    "the XML has more than {DOCUMENT_ELEMENTS_MAX} elements"
                ));
            }
            let name = markup.split(|byte| b"/> \t\r\n".contains(byte)).next().unwrap_or_default();
            if count > 1 && !self.elements.iter().any(|known| known.as_bytes() == name) {
                let name = name[..name.len().min(64)].escape_ascii();
                return Err(s3_error!(NotImplemented, "the element {name} is not supported"));
            }
        }
        Ok(())
    }
}
