//! Checks the XML of a request before s3s parses it.
//!
//! s3s does not compare its digests. It also skips unknown and misplaced elements, attributes, text between elements and
//! behind a number, CDATA sections and declarations of entities. So it reads `<Filter>tmp/</Filter>` as a filter that
//! selects all objects, and `<Days>1y</Days>` as one day.

use http::HeaderMap;
use s3s::crypto::{Checksum as _, Md5, Sha256};
use s3s::{S3Result, s3_error};

use super::header;
use crate::checksum::{self, Algorithm};
use crate::limits::DOCUMENT_ELEMENTS_MAX;
use crate::{error, wire};

/// Each element that holds others, with their names. The root has no name. All other elements hold text.
type Grammar = &'static [(&'static str, &'static str)];

/// The elements that hold a number.
const NUMBERS: &str = "Days Years NoncurrentDays NewerNoncurrentVersions DaysAfterInitiation ObjectSizeGreaterThan \
    ObjectSizeLessThan Size PartNumber MaxAgeSeconds";

/// The supported elements of a call's document.
fn grammar(call: &str) -> Grammar {
    match call {
        "CompleteMultipartUpload" => &[
            ("", "Part"),
            (
                "Part",
                "PartNumber ETag ChecksumCRC32 ChecksumCRC32C ChecksumCRC64NVME ChecksumSHA1 ChecksumSHA256",
            ),
        ],
        "DeleteObjects" => &[("", "Object Quiet"), ("Object", "Key VersionId ETag Size LastModifiedTime")],
        "CreateBucket" => &[("", "LocationConstraint Tags"), ("Tags", "Tag"), ("Tag", "Key Value")],
        "PutBucketVersioning" => &[("", "Status MfaDelete")],
        "PutBucketTagging" | "PutObjectTagging" => &[("", "TagSet"), ("TagSet", "Tag"), ("Tag", "Key Value")],
        "PutBucketCors" => &[
            ("", "CORSRule"),
            ("CORSRule", "ID AllowedHeader AllowedMethod AllowedOrigin ExposeHeader MaxAgeSeconds"),
        ],
        "PutBucketLifecycleConfiguration" => &[
            ("", "Rule"),
            (
                "Rule",
                "ID Status Prefix Filter Expiration NoncurrentVersionExpiration AbortIncompleteMultipartUpload",
            ),
            ("Filter", "And Prefix Tag ObjectSizeGreaterThan ObjectSizeLessThan"),
            ("And", "Prefix Tag ObjectSizeGreaterThan ObjectSizeLessThan"),
            ("Tag", "Key Value"),
            ("Expiration", "Days Date ExpiredObjectDeleteMarker"),
            ("NoncurrentVersionExpiration", "NoncurrentDays NewerNoncurrentVersions"),
            ("AbortIncompleteMultipartUpload", "DaysAfterInitiation"),
        ],
        "PutBucketAcl" | "PutObjectAcl" => &[
            ("", "Owner AccessControlList"),
            ("Owner", "ID DisplayName"),
            ("AccessControlList", "Grant"),
            ("Grant", "Grantee Permission"),
            ("Grantee", "ID DisplayName EmailAddress URI"),
        ],
        "PutPublicAccessBlock" => {
            &[("", "BlockPublicAcls IgnorePublicAcls BlockPublicPolicy RestrictPublicBuckets")]
        }
        "PutBucketOwnershipControls" => &[("", "Rule"), ("Rule", "ObjectOwnership")],
        "PutObjectLockConfiguration" => &[
            ("", "ObjectLockEnabled Rule"),
            ("Rule", "DefaultRetention"),
            ("DefaultRetention", "Mode Days Years"),
        ],
        "PutObjectRetention" => &[("", "Mode RetainUntilDate")],
        "PutObjectLegalHold" => &[("", "Status")],
        "PutBucketEncryption" => &[
            ("", "Rule"),
            ("Rule", "ApplyServerSideEncryptionByDefault BucketKeyEnabled"),
            ("ApplyServerSideEncryptionByDefault", "SSEAlgorithm KMSMasterKeyID"),
        ],
        "PutBucketNotificationConfiguration" => &[
            ("", "QueueConfiguration"),
            ("QueueConfiguration", "Queue Id Event Filter"),
            ("Filter", "S3Key"),
            ("S3Key", "FilterRule"),
            ("FilterRule", "Name Value"),
        ],
        _ => &[],
    }
}

/// The properties that the headers of a request promise for its document.
pub struct Expected {
    grammar: Grammar,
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
            grammar: grammar(call),
            is_json: call == "PutBucketPolicy",
            md5: checksum::content_md5(headers)?,
            sha256,
            checksum,
        })
    }

    /// Whether the call takes a document.
    pub const fn is_needed(&self) -> bool {
        self.is_json || !self.grammar.is_empty()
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

    fn check_elements(&self, mut rest: &[u8]) -> S3Result {
        // The name and the possible children of each open element.
        let (mut open, mut count) = (Vec::<(&[u8], Option<&str>)>::new(), 0);
        while let Some(start) = rest.iter().position(|byte| *byte == b'<') {
            let (text, markup) = rest.split_at(start);
            open.last().map_or(Ok(()), |(name, children)| check_text(name, *children, text.trim_ascii()))?;
            let length =
                length_of(markup).ok_or_else(|| s3_error!(MalformedXML, "the XML ends within a tag"))?;
            rest = &markup[length..];
            match &markup[1..length] {
                [b'?', ..] | [b'!', b'-', b'-', ..] => {}
                [b'!', ..] => {
                    return Err(s3_error!(MalformedXML, "the XML has a DOCTYPE or a CDATA section"));
                }
                [b'/', ..] => open.truncate(open.len().saturating_sub(1)),
                _ if count >= DOCUMENT_ELEMENTS_MAX => {
                    return Err(s3_error!(
                        MalformedXML,
                        "the XML has more than {DOCUMENT_ELEMENTS_MAX} elements"
                    ));
                }
                tag => {
                    let name = tag.split(|byte| b"/> \t\r\n".contains(byte)).next().unwrap_or_default();
                    let children = self.children(name, open.last())?;
                    // Clients name the schema in the root, and the kind of a grantee with various prefixes.
                    if !open.is_empty() && name != b"Grantee" {
                        check_attributes(name, &tag[name.len()..])?;
                    }
                    open.extend((!tag.ends_with(b"/>")).then_some((name, children)));
                    count += 1;
                }
            }
        }
        Ok(())
    }

    /// Checks the place of an element, and returns the names that it may hold. `None`: it holds text.
    fn children(
        &self,
        name: &[u8],
        parent: Option<&(&[u8], Option<&str>)>,
    ) -> S3Result<Option<&'static str>> {
        let of = |name: &[u8]| self.grammar.iter().find(|row| row.0.as_bytes() == name).map(|row| row.1);
        let Some((parent, allowed)) = parent else { return Ok(of(b"")) };
        let has_it = |names: &str| is_among(name, names);
        if allowed.is_some_and(has_it) {
            Ok(of(name))
        } else if self.grammar.iter().any(|row| has_it(row.1)) {
            Err(s3_error!(MalformedXML, "the element {} does not belong into {}", shown(name), shown(parent)))
        } else {
            Err(s3_error!(NotImplemented, "the element {} is not supported", shown(name)))
        }
    }
}

fn is_among(name: &[u8], names: &str) -> bool {
    names.split(' ').any(|known| known.as_bytes() == name)
}

fn check_text(name: &[u8], children: Option<&str>, text: &[u8]) -> S3Result {
    let is_number = || text.strip_prefix(b"-").unwrap_or(text).iter().all(u8::is_ascii_digit);
    let taken = match children {
        Some(children) if !text.is_empty() => children.replace(' ', ", "),
        None if is_among(name, NUMBERS) && !is_number() => "digits".to_owned(),
        _ => return Ok(()),
    };
    Err(s3_error!(
        MalformedXML,
        "the element {} has the text {}, but takes only {taken}",
        shown(name),
        shown(text)
    ))
}

/// `rest` is the part of a tag behind its name.
fn check_attributes(name: &[u8], mut rest: &[u8]) -> S3Result {
    while let Some(start) = rest.iter().position(|byte| b"\"'".contains(byte)) {
        let (attribute, value) = (rest[..start].trim_ascii(), &rest[start + 1..]);
        if !attribute.starts_with(b"xmlns") {
            let (name, attribute) = (shown(name), shown(attribute));
            return Err(s3_error!(
                MalformedXML,
                "the element {name} takes no attribute, but has {attribute}"
            ));
        }
        rest = value.splitn(2, |byte| *byte == rest[start]).nth(1).unwrap_or_default();
    }
    match rest.trim_ascii() {
        b">" | b"/>" => Ok(()),
        _ => Err(s3_error!(MalformedXML, "the tag of the element {} has further text", shown(name))),
    }
}

fn shown(name: &[u8]) -> String {
    name[..name.len().min(64)].escape_ascii().to_string()
}

/// The length of the tag, comment or instruction at the beginning of a text.
fn length_of(markup: &[u8]) -> Option<usize> {
    let behind = |from: usize, end: &[u8]| {
        markup[from..].windows(end.len()).position(|window| window == end).map(|at| from + at + end.len())
    };
    let mut quote = None;
    let is_end = |byte: &u8| {
        match (quote, *byte) {
            (None, b'"' | b'\'') => quote = Some(*byte),
            (Some(opening), _) if opening == *byte => quote = None,
            _ => {}
        }
        quote.is_none() && *byte == b'>'
    };
    match markup {
        [_, b'!', b'-', b'-', ..] => behind(4, b"-->"),
        [_, b'!', ..] => Some(2),
        [_, b'?', ..] => behind(2, b"?>"),
        _ => markup.iter().position(is_end).map(|at| at + 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(call: &str, content: &str) -> Option<String> {
        let document =
            format!("\u{feff}<?xml version=\"1.0\"?>\n<Root xmlns='a/>b'>\r\n {content}\t</Root>\n");
        let error = Expected::new(call, &HeaderMap::new()).unwrap().check(document.as_bytes()).err()?;
        Some(format!("{}: {}", error.code().as_str(), error.message().unwrap()))
    }

    /// Regression: the first rule emptied its whole bucket.
    #[test]
    fn text_and_elements_that_s3s_would_skip_are_refused() {
        let expiry = "PutBucketLifecycleConfiguration";
        for (call, content, expected) in [
            (
                expiry,
                "<Rule><Filter>tmp/</Filter></Rule>",
                "MalformedXML: the element Filter has the text tmp/",
            ),
            (expiry, "<Rule><Filter Prefix='tmp/'/></Rule>", "Filter takes no attribute, but has Prefix="),
            (expiry, "<Rule><Filter xmlns='\"' Prefix=\"tmp/\"/></Rule>", "Filter takes no attribute"),
            (expiry, "<Rule><Filter tmp/></Rule>", "the element Filter has further text"),
            (expiry, "<Rule><Expiration><Days>1y</Days></Expiration></Rule>", "Days has the text 1y"),
            (expiry, "<Rule><Filter><ObjectSizeLessThan>5GB<", "takes only digits"),
            (
                expiry,
                "<Rule><Filter><And><!-- a -->tmp/</And></Filter></Rule>",
                "the element And has the text",
            ),
            (expiry, "<Rule><Filter/>tmp/</Rule>", "the element Rule has the text"),
            (
                expiry,
                "<Rule/><Prefix>tmp/</Prefix>",
                "MalformedXML: the element Prefix does not belong into Root",
            ),
            (expiry, "<Rule><Transition/></Rule>", "NotImplemented: the element Transition"),
            (expiry, "<Rule><Prefix><![CDATA[tmp/]]></Prefix></Rule>", "CDATA"),
            (expiry, "<Rule><!-- <Prefix>", "ends within"),
            (
                "DeleteObjects",
                "<Object><Key>a</Key></Object><VersionId>1</VersionId>",
                "VersionId does not belong",
            ),
            ("PutBucketVersioning", "Enabled", "the element Root has the text"),
            ("PutObjectLockConfiguration", "<Rule/><Days>1</Days>", "Days does not belong"),
        ] {
            let found = problem(call, content);
            assert!(found.as_ref().is_some_and(|text| text.contains(expected)), "{content}: {found:?}");
        }
        let rule =
            "<Rule xmlns='a'><Filter > <!-- it's <Tag> --> <Prefix>a > &lt;'b</Prefix></Filter><ID /></Rule>";
        assert_eq!(problem(expiry, &rule.repeat(2)), None);
    }
}
