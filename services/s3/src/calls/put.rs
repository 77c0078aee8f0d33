//! `PutObject` and `UploadPart`: the calls that bring data.

use s3s::{S3Result, dto};
use xsan_meta_core::proto::{GetBucket, LookUp, Refusal, Rule, Versioning};
use xsan_protocol::error::Code;

use super::{Context, content, lifecycle, new_object, uploads};
use crate::checksum::{self, with_checksum};
use crate::error::OrS3;
use crate::{conditions, wire};

/// A put of this size is compared with the quota before its body is read.
const EARLY_CHECK_BYTES: u64 = 8 << 20;

pub async fn put_object(
    context: &mut Context<'_>,
    input: dto::PutObjectInput,
) -> S3Result<dto::PutObjectOutput> {
    let (attributes, seal) = new_object::of_request(context, &input.key).await?;
    if let Some(size_bytes) = content::announced_bytes(context)?.filter(|bytes| *bytes >= EARLY_CHECK_BYTES) {
        check_quota(context, &input.key, size_bytes).await.or_s3()?;
    }
    let content = content::receive(context, input.body, None, seal).await?;
    let rule = Rule {
        event: if context.is_form { "Post" } else { "" }.to_owned(),
        ..conditions::rule(&context.headers)
    };
    let stored = context.bucket().put(input.key, attributes, rule, content).await.or_s3()?;
    let value = stored.value.unwrap_or_default();
    checksum::show(&mut context.reply, value.checksum.as_ref());
    Ok(dto::PutObjectOutput {
        e_tag: wire::etag(&value.etag),
        version_id: wire::version_written(&value),
        expiration: lifecycle::expiration(stored.expiry.as_slice(), &value),
        ..Default::default()
    })
}

/// Refuses a put that cannot fit now. The service decides about the others at their commit.
async fn check_quota(context: &Context<'_>, key: &str, size_bytes: u64) -> Result<(), Refusal> {
    if context.gate().terms().quota_bytes == 0 {
        return Ok(());
    }
    let (bucket, state) = (context.bucket(), context.bucket().call(GetBucket {}).await?);
    let (record, used_bytes) =
        (state.record.unwrap_or_default(), state.counts.unwrap_or_default().used_bytes());
    let free_bytes = record.quota_bytes.saturating_sub(used_bytes);
    if record.quota_bytes == 0 || size_bytes <= free_bytes {
        return Ok(());
    }
    // The put replaces the null version, or all siblings.
    let null = bucket.call(LookUp { key: key.to_owned(), version: Some(0), ..LookUp::default() }).await;
    if null.is_ok() && record.versioning() != Versioning::Enabled {
        return Ok(());
    }
    Err(Refusal::new(Code::BucketFull, format!("bucket {}", bucket.record.name)))
}

pub async fn upload_part(
    context: &mut Context<'_>,
    input: dto::UploadPartInput,
) -> S3Result<dto::UploadPartOutput> {
    let number = uploads::part_number(input.part_number)?;
    let upload = uploads::find(context.bucket(), &input.key, &input.upload_id).await?;
    let seal = new_object::unlock(context, upload.attributes.as_ref())?;
    let algorithm = uploads::checksum_of(&upload).map(|(algorithm, _)| algorithm);
    let content = content::receive(context, input.body, algorithm, seal).await?;
    let output = dto::UploadPartOutput { e_tag: wire::etag(&content.etag), ..Default::default() };
    let output = with_checksum!(content.checksum.as_ref(), output);
    context.bucket().put_part(input.key, upload.id, number, content).await.or_s3()?;
    Ok(output)
}
