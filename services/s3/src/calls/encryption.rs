//! The default encryption of a bucket. With it, puts fail while the bucket is not on encrypted devices.

use s3s::dto::{self, ServerSideEncryptionConfiguration as Configuration};
use s3s::{S3Result, s3_error};

use super::Context;
use crate::encryption::ALGORITHM;
use crate::settings;

pub async fn get_bucket_encryption(
    context: &mut Context<'_>,
    _: dto::GetBucketEncryptionInput,
) -> S3Result<dto::GetBucketEncryptionOutput> {
    let missing =
        || s3_error!(ServerSideEncryptionConfigurationNotFoundError, "the bucket has no default encryption");
    let stored = settings::load::<Configuration>(context.bucket()).await?.ok_or_else(missing)?;
    Ok(dto::GetBucketEncryptionOutput { server_side_encryption_configuration: Some(stored) })
}

pub async fn put_bucket_encryption(
    context: &mut Context<'_>,
    input: dto::PutBucketEncryptionInput,
) -> S3Result<dto::PutBucketEncryptionOutput> {
    let wanted = input.server_side_encryption_configuration;
    let [dto::ServerSideEncryptionRule { apply_server_side_encryption_by_default: Some(rule), .. }] =
        &wanted.rules[..]
    else {
        return Err(s3_error!(MalformedXML, "the default encryption needs one rule"));
    };
    if rule.sse_algorithm.as_str() != ALGORITHM
        || rule.kms_master_key_id.as_ref().is_some_and(|id| !id.is_empty())
    {
        return Err(s3_error!(NotImplemented, "KMS is not supported; use {ALGORITHM}"));
    }
    context.require_level().await?;
    context.require_encrypted().await?;
    settings::store(context.bucket(), Some(&wanted)).await?;
    Ok(Default::default())
}

pub async fn delete_bucket_encryption(
    context: &mut Context<'_>,
    _: dto::DeleteBucketEncryptionInput,
) -> S3Result<dto::DeleteBucketEncryptionOutput> {
    settings::store::<Configuration>(context.bucket(), None).await?;
    Ok(Default::default())
}
