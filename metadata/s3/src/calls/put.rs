//! `PutObject` and `UploadPart`: the calls that bring data.

use s3s::{S3Result, dto};

use super::{Context, content, lifecycle, uploads};
use crate::checksum::{self, with_checksum};
use crate::error::OrS3;
use crate::{attributes, conditions, wire};

pub async fn put_object(
    context: &mut Context<'_>,
    input: dto::PutObjectInput,
) -> S3Result<dto::PutObjectOutput> {
    let bucket = context.bucket(&input.bucket).await?;
    let attributes = attributes::of_request(&context.headers, &context.key.name)?;
    let content = content::receive(context, &bucket, input.body, None).await?;
    let stored =
        bucket.put(input.key, attributes, conditions::rule(&context.headers), content).await.or_s3()?;
    let value = stored.value.unwrap_or_default();
    checksum::show(&mut context.reply, value.checksum.as_ref());
    Ok(dto::PutObjectOutput {
        e_tag: wire::etag(&value.etag),
        version_id: wire::version_written(&value),
        expiration: lifecycle::expiration(stored.expiry.as_slice(), &value),
        ..Default::default()
    })
}

pub async fn upload_part(
    context: &mut Context<'_>,
    input: dto::UploadPartInput,
) -> S3Result<dto::UploadPartOutput> {
    let (bucket, number) = (context.bucket(&input.bucket).await?, uploads::part_number(input.part_number)?);
    let upload = uploads::find(&bucket, &input.key, &input.upload_id).await?;
    let algorithm = uploads::checksum_of(&upload).map(|(algorithm, _)| algorithm);
    let content = content::receive(context, &bucket, input.body, algorithm).await?;
    let output = dto::UploadPartOutput { e_tag: wire::etag(&content.etag), ..Default::default() };
    let output = with_checksum!(content.checksum.as_ref(), output);
    bucket.put_part(input.key, upload.id, number, content).await.or_s3()?;
    Ok(output)
}
