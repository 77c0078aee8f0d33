//! Begins, shows and aborts uploads in parts.

use s3s::dto::{self, ChecksumType};
use s3s::{S3Result, s3_error};
use xsan_meta_core::limits::PARTS_MAX;
use xsan_meta_core::proto::{AbortUpload, BeginUpload, ListParts, Part, Upload};
use xsan_meta_gateway::Bucket;

use super::{Context, listing, new_object};
use crate::checksum::{self, Algorithm, with_checksum};
use crate::error::OrS3;
use crate::request::header;
use crate::wire;

/// An upload stores these two headers of its request. Reads of the object do not show them.
const ALGORITHM: &str = "x-amz-checksum-algorithm";
const TYPE: &str = "x-amz-checksum-type";

/// Checks the number of a part.
pub fn part_number(number: i32) -> S3Result<u32> {
    let valid = u32::try_from(number).ok().filter(|number| (1..=PARTS_MAX).contains(number));
    valid.ok_or_else(|| s3_error!(InvalidArgument, "the number of a part must be between 1 and {PARTS_MAX}"))
}

/// Returns an unfinished upload.
pub async fn find(bucket: &Bucket, key: &str, id: &str) -> S3Result<Upload> {
    let list = ListParts { key: key.to_owned(), upload: wire::parse_upload(id)?, after: PARTS_MAX, limit: 0 };
    Ok(bucket.call(list).await.or_s3()?.upload.unwrap_or_default())
}

/// The algorithm that all parts of an upload use, and whether the checksum of the object is composite.
pub fn checksum_of(upload: &Upload) -> Option<(Algorithm, bool)> {
    let headers = &upload.attributes.as_ref()?.headers;
    Some((Algorithm::parse(headers.get(ALGORITHM)?).ok()?, headers.get(TYPE)? == ChecksumType::COMPOSITE))
}

/// The key that has begun an upload.
pub fn initiator(upload: &Upload) -> Option<dto::Initiator> {
    wire::writer(upload.attributes.as_ref())
        .map(|dto::Owner { display_name, id }| dto::Initiator { display_name, id })
}

pub async fn create_multipart_upload(
    context: &mut Context<'_>,
    input: dto::CreateMultipartUploadInput,
) -> S3Result<dto::CreateMultipartUploadOutput> {
    let (mut attributes, _) = new_object::of_request(context, &input.key).await?;
    let algorithm = header(&context.headers, ALGORITHM).map(Algorithm::parse).transpose()?;
    let is_composite = match (algorithm, header(&context.headers, TYPE)) {
        (None, None) | (Some(Algorithm::Crc64Nvme), None) => false,
        (Some(algorithm), Some(ChecksumType::FULL_OBJECT)) if algorithm.crc().is_some() => false,
        (Some(algorithm), None | Some(ChecksumType::COMPOSITE)) if algorithm != Algorithm::Crc64Nvme => true,
        _ => return Err(s3_error!(InvalidRequest, "{TYPE} does not fit {ALGORITHM}")),
    };
    if let Some(algorithm) = algorithm {
        attributes.headers.insert(ALGORITHM.to_owned(), algorithm.name().to_owned());
        attributes.headers.insert(TYPE.to_owned(), checksum::kind(is_composite).as_str().to_owned());
    }
    let begin = BeginUpload { key: input.key.clone(), attributes: Some(attributes) };
    let upload = context.bucket().call(begin).await.or_s3()?;
    Ok(dto::CreateMultipartUploadOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(wire::id_text(upload.id)),
        checksum_algorithm: algorithm.map(|algorithm| dto::ChecksumAlgorithm::from_static(algorithm.name())),
        checksum_type: algorithm.map(|_| checksum::kind(is_composite)),
        ..Default::default()
    })
}

pub async fn abort_multipart_upload(
    context: &mut Context<'_>,
    input: dto::AbortMultipartUploadInput,
) -> S3Result<dto::AbortMultipartUploadOutput> {
    context
        .bucket()
        .call(AbortUpload { key: input.key, upload: wire::parse_upload(&input.upload_id)? })
        .await
        .or_s3()?;
    Ok(Default::default())
}

fn show(part: &Part) -> dto::Part {
    let shown = dto::Part {
        part_number: Some(part.number as i32),
        size: Some(part.size_bytes as i64),
        e_tag: wire::etag(&part.etag),
        last_modified: Some(wire::time(part.modified_unix_ms)),
        ..Default::default()
    };
    with_checksum!(part.checksum.as_ref(), shown)
}

pub async fn list_parts(
    context: &mut Context<'_>,
    input: dto::ListPartsInput,
) -> S3Result<dto::ListPartsOutput> {
    let (bucket, limit) = (context.bucket(), listing::page_length(input.max_parts)?);
    let after = u32::try_from(input.part_number_marker.unwrap_or(0))
        .map_err(|_| s3_error!(InvalidArgument, "part-number-marker is negative"))?;
    let list =
        ListParts { key: input.key.clone(), upload: wire::parse_upload(&input.upload_id)?, after, limit };
    let listed = bucket.call(list).await.or_s3()?;
    let upload = listed.upload.unwrap_or_default();
    let sum = checksum_of(&upload);
    Ok(dto::ListPartsOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(input.upload_id),
        initiator: initiator(&upload),
        owner: wire::writer(upload.attributes.as_ref()),
        storage_class: Some(dto::StorageClass::from_static(wire::STANDARD)),
        checksum_algorithm: sum.map(|(algorithm, _)| dto::ChecksumAlgorithm::from_static(algorithm.name())),
        checksum_type: sum.map(|(_, is_composite)| checksum::kind(is_composite)),
        max_parts: Some(limit as i32),
        part_number_marker: Some(after as i32),
        next_part_number_marker: Some(listed.parts.last().map_or(after, |part| part.number) as i32),
        is_truncated: Some(listed.is_truncated),
        parts: Some(listed.parts.iter().map(show).collect()),
        ..Default::default()
    })
}
