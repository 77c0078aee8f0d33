//! The listings of objects, versions and unfinished uploads. Each page is one call to the service.

pub mod extras;

use base64_simd::URL_SAFE_NO_PAD as TOKEN;
use s3s::dto::{self, CommonPrefix, EncodingType};
use s3s::{S3Result, s3_error};
use xsan_meta_core::limits::PAGE_ITEMS_MAX;
use xsan_meta_core::proto::list::Kind;
use xsan_meta_core::proto::page::Item;
use xsan_meta_core::proto::{List, Page, Value};
use xsan_protocol::feature::FeatureLevel;

use super::{Context, uploads};
use crate::error::OrS3;
use crate::{checksum, wire};

/// The parameters that all listings share.
struct Query {
    prefix: String,
    delimiter: String,
    encoding: Option<EncodingType>,
    limit: u32,
}

/// Checks the length of a page that a client asks for, and lowers it to the limit.
pub fn page_length(wanted: Option<i32>) -> S3Result<u32> {
    let wanted = wanted.map_or(Ok(PAGE_ITEMS_MAX), u32::try_from);
    Ok(wanted
        .map_err(|_| s3_error!(InvalidArgument, "the length of a page is negative"))?
        .min(PAGE_ITEMS_MAX))
}

impl Query {
    fn new(
        prefix: Option<String>,
        delimiter: Option<String>,
        encoding: Option<EncodingType>,
        limit: Option<i32>,
    ) -> S3Result<Self> {
        if encoding.as_ref().is_some_and(|encoding| encoding.as_str() != EncodingType::URL) {
            return Err(s3_error!(InvalidArgument, "the only encoding type is url"));
        }
        Ok(Self {
            prefix: prefix.unwrap_or_default(),
            delimiter: delimiter.unwrap_or_default(),
            encoding,
            limit: page_length(limit)?,
        })
    }

    async fn page(
        &self,
        context: &Context<'_>,
        kind: Kind,
        after_key: &str,
        after_id: Option<u64>,
    ) -> S3Result<Page> {
        let (prefix, delimiter, after_key) =
            (self.prefix.clone(), self.delimiter.clone(), after_key.to_owned());
        // Below that level, the parameter is unknown to the cluster, and ignored like any other.
        let with_attributes = kind != Kind::Uploads
            && context.sender.parameter("metadata") == Some("true")
            && context.access.gateway.link().has_level(FeatureLevel::BUCKET_RULES).await.or_s3()?;
        let list = List {
            kind: kind.into(),
            prefix,
            delimiter,
            after_key,
            after_id,
            limit: self.limit,
            with_attributes,
        };
        let page = context.bucket().call(list).await.or_s3()?;
        if with_attributes {
            context
                .sender
                .exchange
                .listed_extras
                .get_or_init(|| extras::of_page(context.gate(), kind, &page));
        }
        Ok(page)
    }

    /// A key or a part of one, in the encoding that the client has asked for.
    fn show(&self, text: &str) -> Option<String> {
        Some(if self.encoding.is_some() {
            urlencoding::encode(text).replace("%2F", "/")
        } else {
            text.to_owned()
        })
    }

    fn delimiter(&self) -> Option<String> {
        self.show(&self.delimiter).filter(|text| !text.is_empty())
    }

    fn prefixes(&self, page: &Page) -> Option<Vec<CommonPrefix>> {
        Some(page.prefixes.iter().map(|prefix| CommonPrefix { prefix: self.show(prefix) }).collect())
    }

    fn next_key(&self, page: &Page) -> Option<String> {
        self.show(&page.last_key).filter(|_| page.is_truncated)
    }

    fn objects(&self, page: &Page, with_owner: bool) -> Option<Vec<dto::Object>> {
        let object = |item: &Item| {
            let value = item.entry.as_ref()?.siblings.first()?;
            Some(dto::Object {
                key: self.show(&item.key),
                size: Some(value.size_bytes as i64),
                e_tag: wire::etag(&value.etag),
                last_modified: Some(wire::time(value.modified_unix_ms)),
                owner: with_owner.then(|| wire::writer(value.attributes.as_ref())).flatten(),
                storage_class: Some(dto::ObjectStorageClass::from_static(wire::STANDARD)),
                checksum_algorithm: algorithms(value),
                checksum_type: value.checksum.as_ref().map(|sum| checksum::kind(sum.is_composite)),
                restore_status: None,
            })
        };
        Some(page.items.iter().filter_map(object).collect())
    }
}

fn algorithms(value: &Value) -> Option<Vec<dto::ChecksumAlgorithm>> {
    value.checksum.as_ref().map(|sum| vec![sum.algorithm.clone().into()])
}

fn next_id(page: &Page) -> Option<String> {
    page.last_id.filter(|_| page.is_truncated).map(wire::id_text)
}

pub async fn list_objects(
    context: &mut Context<'_>,
    input: dto::ListObjectsInput,
) -> S3Result<dto::ListObjectsOutput> {
    let query = Query::new(input.prefix, input.delimiter, input.encoding_type, input.max_keys)?;
    let marker = input.marker.unwrap_or_default();
    let page = query.page(context, Kind::Objects, &marker, None).await?;
    // Some clients decode this prefix, and boto3 does not. So it is encoded only if it would not arrive otherwise.
    let needs_encoding =
        query.prefix.contains(|c: char| matches!(c, '%' | '+') || c.is_control() && c != '\n');
    Ok(dto::ListObjectsOutput {
        name: Some(input.bucket),
        prefix: if needs_encoding { query.show(&query.prefix) } else { Some(query.prefix.clone()) },
        delimiter: query.delimiter(),
        marker: query.show(&marker),
        max_keys: Some(query.limit as i32),
        is_truncated: Some(page.is_truncated),
        next_marker: query.next_key(&page),
        contents: query.objects(&page, true),
        common_prefixes: query.prefixes(&page),
        encoding_type: query.encoding,
        ..Default::default()
    })
}

pub async fn list_objects_v2(
    context: &mut Context<'_>,
    input: dto::ListObjectsV2Input,
) -> S3Result<dto::ListObjectsV2Output> {
    let query = Query::new(input.prefix, input.delimiter, input.encoding_type, input.max_keys)?;
    let after = match input.continuation_token.as_deref().filter(|token| !token.is_empty()) {
        Some(token) => {
            let key = TOKEN.decode_to_vec(token).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            key.ok_or_else(|| s3_error!(InvalidArgument, "the continuation token is invalid"))?
        }
        None => input.start_after.clone().unwrap_or_default(),
    };
    let page = query.page(context, Kind::Objects, &after, None).await?;
    Ok(dto::ListObjectsV2Output {
        name: Some(input.bucket),
        prefix: query.show(&query.prefix),
        delimiter: query.delimiter(),
        start_after: input.start_after.and_then(|key| query.show(&key)),
        continuation_token: input.continuation_token,
        max_keys: Some(query.limit as i32),
        key_count: Some((page.items.len() + page.prefixes.len()) as i32),
        is_truncated: Some(page.is_truncated),
        next_continuation_token: page.is_truncated.then(|| TOKEN.encode_to_string(&page.last_key)),
        contents: query.objects(&page, input.fetch_owner == Some(true)),
        common_prefixes: query.prefixes(&page),
        encoding_type: query.encoding,
        ..Default::default()
    })
}

pub async fn list_object_versions(
    context: &mut Context<'_>,
    input: dto::ListObjectVersionsInput,
) -> S3Result<dto::ListObjectVersionsOutput> {
    let query = Query::new(input.prefix, input.delimiter, input.encoding_type, input.max_keys)?;
    let (marker, id_marker) =
        (input.key_marker.unwrap_or_default(), input.version_id_marker.unwrap_or_default());
    let after_id = wire::parse_version(Some(id_marker.as_str()).filter(|id| !id.is_empty()))?;
    if after_id.is_some() && marker.is_empty() {
        return Err(s3_error!(InvalidArgument, "version-id-marker needs a key-marker"));
    }
    let page = query.page(context, Kind::Versions, &marker, after_id).await?;
    let (mut versions, mut markers) = (Vec::new(), Vec::new());
    for (item, value) in page.items.iter().filter_map(|item| Some((item, item.value.as_ref()?))) {
        let (key, is_latest, version_id) =
            (query.show(&item.key), Some(item.is_latest), Some(wire::id_text(value.version())));
        let (last_modified, owner) =
            (Some(wire::time(value.modified_unix_ms)), wire::writer(value.attributes.as_ref()));
        if value.is_delete_marker {
            markers.push(dto::DeleteMarkerEntry { is_latest, key, last_modified, owner, version_id });
            continue;
        }
        versions.push(dto::ObjectVersion {
            is_latest,
            key,
            last_modified,
            owner,
            version_id,
            size: Some(value.size_bytes as i64),
            e_tag: wire::etag(&value.etag),
            storage_class: Some(dto::ObjectVersionStorageClass::from_static(wire::STANDARD)),
            checksum_algorithm: algorithms(value),
            checksum_type: value.checksum.as_ref().map(|sum| checksum::kind(sum.is_composite)),
            restore_status: None,
        });
    }
    Ok(dto::ListObjectVersionsOutput {
        name: Some(input.bucket),
        prefix: query.show(&query.prefix),
        delimiter: query.delimiter(),
        key_marker: query.show(&marker),
        version_id_marker: Some(id_marker),
        max_keys: Some(query.limit as i32),
        is_truncated: Some(page.is_truncated),
        next_key_marker: query.next_key(&page),
        next_version_id_marker: next_id(&page),
        versions: Some(versions),
        delete_markers: Some(markers),
        common_prefixes: query.prefixes(&page),
        encoding_type: query.encoding,
        ..Default::default()
    })
}

pub async fn list_multipart_uploads(
    context: &mut Context<'_>,
    input: dto::ListMultipartUploadsInput,
) -> S3Result<dto::ListMultipartUploadsOutput> {
    let query = Query::new(input.prefix, input.delimiter, input.encoding_type, input.max_uploads)?;
    let (marker, id_marker) =
        (input.key_marker.unwrap_or_default(), input.upload_id_marker.unwrap_or_default());
    let after_id = (!marker.is_empty() && !id_marker.is_empty()).then(|| wire::parse_upload(&id_marker));
    let after_id =
        after_id.transpose().map_err(|_| s3_error!(InvalidArgument, "upload-id-marker is invalid"))?;
    let page = query.page(context, Kind::Uploads, &marker, after_id).await?;
    let upload = |item: &Item| {
        let upload = item.upload.as_ref()?;
        Some(dto::MultipartUpload {
            key: query.show(&item.key),
            upload_id: Some(wire::id_text(upload.id)),
            initiated: Some(wire::time(upload.begun_unix_ms)),
            initiator: uploads::initiator(upload),
            owner: wire::writer(upload.attributes.as_ref()),
            storage_class: Some(dto::StorageClass::from_static(wire::STANDARD)),
            ..Default::default()
        })
    };
    Ok(dto::ListMultipartUploadsOutput {
        bucket: Some(input.bucket),
        prefix: query.show(&query.prefix),
        delimiter: query.delimiter(),
        key_marker: query.show(&marker),
        upload_id_marker: Some(id_marker),
        max_uploads: Some(query.limit as i32),
        is_truncated: Some(page.is_truncated),
        next_key_marker: query.next_key(&page),
        next_upload_id_marker: next_id(&page),
        uploads: Some(page.items.iter().filter_map(upload).collect()),
        common_prefixes: query.prefixes(&page),
        encoding_type: query.encoding,
        ..Default::default()
    })
}
