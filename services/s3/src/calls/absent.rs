//! The features of a bucket that this server does not have. Each answers as at AWS for a bucket that never had it.

use s3s::{S3Result, dto, s3_error};

use super::Context;
use crate::settings;

/// The empty answer, if the bucket exists and the sender has the right.
async fn nothing<T: Default>(context: &Context<'_>) -> S3Result<T> {
    settings::record(context.bucket()).await.map(|_| T::default())
}

pub async fn get_bucket_website(
    context: &mut Context<'_>,
    _: dto::GetBucketWebsiteInput,
) -> S3Result<dto::GetBucketWebsiteOutput> {
    nothing::<()>(context).await?;
    Err(s3_error!(NoSuchWebsiteConfiguration, "the bucket is no website"))
}

pub async fn delete_bucket_website(
    context: &mut Context<'_>,
    _: dto::DeleteBucketWebsiteInput,
) -> S3Result<dto::DeleteBucketWebsiteOutput> {
    nothing(context).await
}

pub async fn get_bucket_replication(
    context: &mut Context<'_>,
    _: dto::GetBucketReplicationInput,
) -> S3Result<dto::GetBucketReplicationOutput> {
    nothing::<()>(context).await?;
    Err(s3_error!(ReplicationConfigurationNotFoundError, "the bucket is not replicated to another one"))
}

pub async fn delete_bucket_replication(
    context: &mut Context<'_>,
    _: dto::DeleteBucketReplicationInput,
) -> S3Result<dto::DeleteBucketReplicationOutput> {
    nothing(context).await
}

pub async fn get_bucket_logging(
    context: &mut Context<'_>,
    _: dto::GetBucketLoggingInput,
) -> S3Result<dto::GetBucketLoggingOutput> {
    nothing(context).await
}

pub async fn get_bucket_request_payment(
    context: &mut Context<'_>,
    _: dto::GetBucketRequestPaymentInput,
) -> S3Result<dto::GetBucketRequestPaymentOutput> {
    nothing::<()>(context).await?;
    Ok(dto::GetBucketRequestPaymentOutput { payer: Some(dto::Payer::from_static(dto::Payer::BUCKET_OWNER)) })
}

pub async fn get_bucket_accelerate_configuration(
    context: &mut Context<'_>,
    _: dto::GetBucketAccelerateConfigurationInput,
) -> S3Result<dto::GetBucketAccelerateConfigurationOutput> {
    nothing(context).await
}
