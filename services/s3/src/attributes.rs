//! The headers and tags that are stored with an object.

use std::collections::BTreeMap;

use http::{HeaderMap, HeaderName};
use s3s::{S3Result, dto, s3_error};
use xsan_meta_core::proto::{Attributes, Tag};
use xsan_protocol::objects::is_object_header;

use crate::limits::{METADATA_BYTES_MAX, OBJECT_TAGS_MAX};
use crate::request::{header, parameters};
use crate::{lock, wire};

/// All of them give what `STANDARD` gives, which is no less than their names promise.
const STORAGE_CLASSES: [&str; 8] = [
    wire::STANDARD,
    "REDUCED_REDUNDANCY",
    "STANDARD_IA",
    "ONEZONE_IA",
    "INTELLIGENT_TIERING",
    "GLACIER_IR",
    "GLACIER",
    "DEEP_ARCHIVE",
];
const TAG_KEY_CHARACTERS_MAX: usize = 128;
const TAG_VALUE_CHARACTERS_MAX: usize = 256;

/// The headers and tags that a request gives to a new object.
pub fn of_request(headers: &HeaderMap, key_name: &str) -> S3Result<Attributes> {
    let class =
        header(headers, "x-amz-storage-class").filter(|class| !class.is_empty()).unwrap_or(wire::STANDARD);
    if !STORAGE_CLASSES.iter().any(|known| known.eq_ignore_ascii_case(class)) {
        return Err(s3_error!(InvalidStorageClass, "no storage class has the name {class:?}"));
    }
    let mut kept = BTreeMap::<String, String>::new();
    for (name, value) in headers.iter().filter(|(name, _)| is_object_header(name.as_str())) {
        let text = str::from_utf8(value.as_bytes())
            .map_err(|_| s3_error!(InvalidArgument, "the header {name} is not UTF-8"))?;
        kept.entry(name.as_str().to_owned())
            .and_modify(|all| *all = format!("{all},{text}"))
            .or_insert_with(|| text.to_owned());
    }
    // This coding describes only the request.
    if let Some(codings) = kept.remove("content-encoding") {
        let others: Vec<_> = codings.split(',').filter(|coding| coding.trim() != "aws-chunked").collect();
        kept.extend(
            (!others.is_empty()).then(|| ("content-encoding".to_owned(), others.join(",").trim().to_owned())),
        );
    }
    if kept.iter().map(|(name, text)| name.len() + text.len()).sum::<usize>() > METADATA_BYTES_MAX {
        return Err(s3_error!(
            MetadataTooLarge,
            "the headers of the object have more than {METADATA_BYTES_MAX} bytes"
        ));
    }
    let pairs = parameters(header(headers, "x-amz-tagging").unwrap_or_default());
    let tags = checked(pairs.map(|(key, value)| Tag { key, value }).collect(), OBJECT_TAGS_MAX)?;
    Ok(Attributes { headers: kept, tags, client_id: key_name.to_owned(), ..Attributes::default() })
}

/// Adds the stored headers to a reply. An upload also keeps its kind of checksum among them.
pub fn show(headers: &mut HeaderMap, attributes: &Attributes) {
    wire::set(headers, "content-type", "binary/octet-stream");
    for (name, text) in attributes.headers.iter().filter(|(name, _)| is_object_header(name)) {
        if let Ok(name) = HeaderName::try_from(name) {
            wire::set(headers, name, text);
        }
    }
    if !attributes.tags.is_empty() {
        headers.insert("x-amz-tagging-count", attributes.tags.len().into());
    }
    lock::show(headers, attributes);
}

/// Checks the tags of a document, and sorts them by their keys.
pub fn parse_tags(tags: Vec<dto::Tag>, count_max: usize) -> S3Result<Vec<Tag>> {
    let convert =
        |tag: dto::Tag| Tag { key: tag.key.unwrap_or_default(), value: tag.value.unwrap_or_default() };
    checked(tags.into_iter().map(convert).collect(), count_max)
}

/// Tags for a document.
pub fn show_tags(tags: Vec<Tag>) -> Vec<dto::Tag> {
    tags.into_iter().map(|tag| dto::Tag { key: Some(tag.key), value: Some(tag.value) }).collect()
}

fn checked(mut tags: Vec<Tag>, count_max: usize) -> S3Result<Vec<Tag>> {
    tags.sort_by(|a, b| a.key.cmp(&b.key));
    if tags.len() > count_max {
        Err(s3_error!(InvalidTag, "there are more than {count_max} tags"))
    } else if !tags.is_sorted_by(|a, b| a.key < b.key) {
        Err(s3_error!(InvalidTag, "two tags have the same key"))
    } else if tags.iter().any(|tag| !(1..=TAG_KEY_CHARACTERS_MAX).contains(&tag.key.chars().count())) {
        Err(s3_error!(InvalidTag, "the key of a tag must have 1 to {TAG_KEY_CHARACTERS_MAX} characters"))
    } else if tags.iter().any(|tag| tag.value.chars().count() > TAG_VALUE_CHARACTERS_MAX) {
        Err(s3_error!(InvalidTag, "the value of a tag has more than {TAG_VALUE_CHARACTERS_MAX} characters"))
    } else {
        Ok(tags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{headers, outcome};

    #[test]
    fn an_object_keeps_its_own_headers_and_not_those_of_the_transfer() {
        for (sent, kept) in [
            ("x-amz-meta-a: 1\nx-amz-meta-a: 2", "x-amz-meta-a: 1,2"),
            ("content-encoding: aws-chunked, gzip", "content-encoding: gzip"),
            ("content-encoding: aws-chunked", ""),
            ("cache-control: no-cache\nauthorization: secret", "cache-control: no-cache"),
        ] {
            let stored = of_request(&headers(sent), "key").unwrap().headers;
            assert_eq!(String::from_iter(stored.iter().map(|(name, text)| format!("{name}: {text}"))), kept);
        }
    }

    #[test]
    fn tags_are_limited_in_number_and_in_characters() {
        let count = |query: &str| {
            outcome(of_request(&headers(&format!("x-amz-tagging: {query}")), "key")).map(|all| all.tags.len())
        };
        let many = |count| String::from_iter((0..count).map(|index| format!("{index}=&")));
        // Each character has two bytes.
        let long = |key, value| format!("{}={}", "%C3%A4".repeat(key), "%C3%A4".repeat(value));
        assert_eq!([count(&many(10)), count(&long(128, 256))], [Ok(10), Ok(1)]);
        for query in [many(11), long(129, 1), long(1, 257), long(0, 1), "a=1&b=2&a=3".into()] {
            assert_eq!(count(&query), Err(s3s::S3ErrorCode::InvalidTag), "{query}");
        }
    }
}
