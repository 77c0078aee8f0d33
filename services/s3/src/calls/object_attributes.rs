//! `GetObjectAttributes`: the size, ETag, checksum and parts of an object, without its data.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt, stream};
use s3s::dto::{self, ObjectAttributes};
use s3s::{S3Result, s3_error};
use xsan_meta_core::proto::{Checksum, GetPart, PartSize};
use xsan_meta_gateway::{Bucket, Reader};

use super::{Context, listing, new_object, read};
use crate::checksum::{self, with_checksum};
use crate::error::OrS3;
use crate::wire;

/// Calls for the checksums of parts in flight.
const CALLS_MAX: usize = 16;

pub async fn get_object_attributes(
    context: &mut Context<'_>,
    input: dto::GetObjectAttributesInput,
) -> S3Result<dto::GetObjectAttributesOutput> {
    let reader = read::open(context).await?;
    new_object::unlock(context, reader.value().attributes.as_ref())?;
    read::identify(context, &reader.found)?;
    let (value, mut output) = (reader.value(), dto::GetObjectAttributesOutput::default());
    // s3s does not split the list.
    let names = input.object_attributes.iter().flat_map(|list| list.as_str().split(',')).map(str::trim);
    for name in names.collect::<BTreeSet<_>>() {
        match name {
            ObjectAttributes::ETAG => output.e_tag = wire::etag(&value.etag),
            ObjectAttributes::OBJECT_SIZE => output.object_size = Some(value.size_bytes as i64),
            ObjectAttributes::STORAGE_CLASS => {
                output.storage_class = Some(dto::StorageClass::from_static(wire::STANDARD))
            }
            ObjectAttributes::CHECKSUM => output.checksum = value.checksum.as_ref().map(show),
            ObjectAttributes::OBJECT_PARTS if value.part_count == 0 => {}
            ObjectAttributes::OBJECT_PARTS => {
                output.object_parts =
                    Some(parts(context.bucket(), &reader, input.part_number_marker, input.max_parts).await?);
            }
            _ => return Err(s3_error!(InvalidArgument, "an object has no attribute {name}")),
        }
    }
    Ok(output)
}

fn show(sum: &Checksum) -> dto::Checksum {
    with_checksum!(
        Some(sum),
        dto::Checksum { checksum_type: Some(checksum::kind(sum.is_composite)), ..Default::default() }
    )
}

async fn parts(
    bucket: &Bucket,
    reader: &Reader,
    after: Option<i32>,
    limit: Option<i32>,
) -> S3Result<dto::GetObjectAttributesParts> {
    let (value, limit) = (reader.value(), listing::page_length(limit)?);
    let mut later = reader.found.parts.iter().copied().filter(|part| Some(part.number as i32) > after);
    let page: Vec<PartSize> = later.by_ref().take(limit as usize).collect();
    let is_truncated = later.next().is_some();
    let next_part_number_marker = page.last().map(|part| part.number as i32);
    let described = stream::iter(page).map(|PartSize { number, size_bytes, .. }| async move {
        let mut sum = None;
        if value.checksum.is_some() {
            sum = bucket.call(GetPart { content: value.content, number }).await.or_s3()?.checksum;
        }
        let part = dto::ObjectPart {
            part_number: Some(number as i32),
            size: Some(size_bytes as i64),
            ..Default::default()
        };
        S3Result::<_>::Ok(with_checksum!(sum.as_ref(), part))
    });
    Ok(dto::GetObjectAttributesParts {
        parts: Some(described.buffered(CALLS_MAX).try_collect().await?),
        is_truncated: Some(is_truncated),
        max_parts: Some(limit as i32),
        part_number_marker: Some(after.unwrap_or(0)),
        next_part_number_marker,
        total_parts_count: Some(value.part_count as i32),
    })
}
