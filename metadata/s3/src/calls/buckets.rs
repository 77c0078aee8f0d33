//! Calls about whole buckets, their versioning and their CORS rules.

use s3s::dto::{self, BucketVersioningStatus, CORSConfiguration, CreateBucketConfiguration, MFADelete};
use s3s::{S3Result, s3_error};
use xsan_meta_core::proto::{Configure, Versioning};
use xsan_protocol::error::Code;
use xsan_protocol::limits::BUCKETS_MAX;
use xsan_protocol::objects::bucket_name_problem;
use xsan_protocol::proto::CreateBucketRequest;

use super::Context;
use crate::error::OrS3;
use crate::{cors, settings, wire};

/// The region that S3 shows as an empty location.
const DEFAULT_REGION: &str = "us-east-1";
const REGION_BYTES_MAX: usize = 63;

pub async fn list_buckets(
    context: &mut Context<'_>,
    input: dto::ListBucketsInput,
) -> S3Result<dto::ListBucketsOutput> {
    let limit = input.max_buckets.map_or(Ok(BUCKETS_MAX), usize::try_from).unwrap_or(0);
    if !(1..=BUCKETS_MAX).contains(&limit) {
        return Err(s3_error!(InvalidArgument, "max-buckets must be between 1 and {BUCKETS_MAX}"));
    }
    let catalog = context.gateway.catalog().await.or_s3()?;
    let (prefix, after) =
        (input.prefix.as_deref().unwrap_or_default(), input.continuation_token.unwrap_or_default());
    let is_shown = |name: &str| name.starts_with(prefix) && name > after.as_str() && context.key.allows(name);
    let mut shown =
        catalog.buckets.iter().filter(|bucket| is_shown(&bucket.name)).map(|bucket| dto::Bucket {
            name: Some(bucket.name.clone()),
            creation_date: Some(wire::time(bucket.created_unix_ms)),
            bucket_region: None,
        });
    let buckets: Vec<_> = shown.by_ref().take(limit).collect();
    Ok(dto::ListBucketsOutput {
        continuation_token: shown.next().and(buckets.last()).and_then(|last| last.name.clone()),
        buckets: Some(buckets),
        owner: Some(wire::owner(&context.key.name)),
        prefix: input.prefix,
    })
}

pub async fn create_bucket(
    context: &mut Context<'_>,
    input: dto::CreateBucketInput,
) -> S3Result<dto::CreateBucketOutput> {
    let name = input.bucket;
    if let Some(problem) = bucket_name_problem(&name) {
        return Err(s3_error!(InvalidBucketName, "the name of a bucket {problem}"));
    }
    let location = input.create_bucket_configuration;
    let region = location
        .as_ref()
        .and_then(|all| all.location_constraint.as_ref())
        .map_or("", |region| region.as_str());
    if region.len() > REGION_BYTES_MAX || !region.chars().all(|c| c.is_ascii_alphanumeric() || c == '-') {
        return Err(s3_error!(InvalidLocationConstraint, "the location is not the name of a region"));
    }
    let request =
        CreateBucketRequest { name: name.clone(), creator: context.key.name.clone(), ..Default::default() };
    match context.gateway.create_bucket(request).await {
        Err(refusal) if refusal.reason() == Code::AlreadyExists => {
            match context.bucket(&name).await?.record.creator {
                // As in us-east-1, the creator may repeat the call.
                creator if creator == context.key.name => {}
                creator if creator.is_empty() => return Err(s3_error!(BucketAlreadyOwnedByYou, "{refusal}")),
                creator => {
                    return Err(s3_error!(BucketAlreadyExists, "key {creator} has created bucket {name}"));
                }
            }
        }
        result => result.or_s3()?,
    }
    if !["", DEFAULT_REGION].contains(&region) {
        settings::store(&context.bucket(&name).await?, location.as_ref()).await?;
    }
    Ok(dto::CreateBucketOutput { location: Some(format!("/{name}")) })
}

async fn location(context: &Context<'_>, bucket: &str) -> S3Result<Option<dto::BucketLocationConstraint>> {
    let stored = settings::load::<CreateBucketConfiguration>(&context.bucket(bucket).await?).await?;
    Ok(stored.and_then(|stored| stored.location_constraint))
}

pub async fn head_bucket(
    context: &mut Context<'_>,
    input: dto::HeadBucketInput,
) -> S3Result<dto::HeadBucketOutput> {
    let location = location(context, &input.bucket).await?;
    let region = location.as_ref().map_or(DEFAULT_REGION, |region| region.as_str());
    Ok(dto::HeadBucketOutput { bucket_region: Some(region.to_owned()), ..Default::default() })
}

pub async fn get_bucket_location(
    context: &mut Context<'_>,
    input: dto::GetBucketLocationInput,
) -> S3Result<dto::GetBucketLocationOutput> {
    Ok(dto::GetBucketLocationOutput { location_constraint: location(context, &input.bucket).await? })
}

pub async fn delete_bucket(
    context: &mut Context<'_>,
    input: dto::DeleteBucketInput,
) -> S3Result<dto::DeleteBucketOutput> {
    context.bucket(&input.bucket).await?.delete().await.or_s3()?;
    Ok(Default::default())
}

pub async fn get_bucket_versioning(
    context: &mut Context<'_>,
    input: dto::GetBucketVersioningInput,
) -> S3Result<dto::GetBucketVersioningOutput> {
    let status = match settings::record(&context.bucket(&input.bucket).await?).await?.versioning() {
        Versioning::Off => None,
        Versioning::Enabled => Some(BucketVersioningStatus::ENABLED),
        Versioning::Suspended => Some(BucketVersioningStatus::SUSPENDED),
    };
    Ok(dto::GetBucketVersioningOutput {
        status: status.map(BucketVersioningStatus::from_static),
        mfa_delete: None,
    })
}

pub async fn put_bucket_versioning(
    context: &mut Context<'_>,
    input: dto::PutBucketVersioningInput,
) -> S3Result<dto::PutBucketVersioningOutput> {
    let wanted = input.versioning_configuration;
    if wanted.mfa_delete.is_some_and(|mfa| mfa.as_str() != MFADelete::DISABLED) {
        return Err(s3_error!(NotImplemented, "MFA delete is not supported"));
    }
    let versioning = match wanted.status.as_ref().map(BucketVersioningStatus::as_str) {
        Some(BucketVersioningStatus::ENABLED) => Versioning::Enabled,
        Some(BucketVersioningStatus::SUSPENDED) => Versioning::Suspended,
        _ => return Err(s3_error!(MalformedXML, "the status must be Enabled or Suspended")),
    };
    let change = Configure { versioning: Some(versioning.into()), ..Default::default() };
    context.bucket(&input.bucket).await?.call(change).await.or_s3()?;
    Ok(Default::default())
}

pub async fn get_bucket_cors(
    context: &mut Context<'_>,
    input: dto::GetBucketCorsInput,
) -> S3Result<dto::GetBucketCorsOutput> {
    let stored = settings::load::<CORSConfiguration>(&context.bucket(&input.bucket).await?).await?;
    let stored = stored.ok_or_else(|| s3_error!(NoSuchCORSConfiguration, "the bucket has no CORS rules"))?;
    Ok(dto::GetBucketCorsOutput { cors_rules: Some(stored.cors_rules) })
}

pub async fn put_bucket_cors(
    context: &mut Context<'_>,
    input: dto::PutBucketCorsInput,
) -> S3Result<dto::PutBucketCorsOutput> {
    cors::check(&input.cors_configuration.cors_rules)?;
    settings::store(&context.bucket(&input.bucket).await?, Some(&input.cors_configuration)).await?;
    Ok(Default::default())
}

pub async fn delete_bucket_cors(
    context: &mut Context<'_>,
    input: dto::DeleteBucketCorsInput,
) -> S3Result<dto::DeleteBucketCorsOutput> {
    settings::store::<CORSConfiguration>(&context.bucket(&input.bucket).await?, None).await?;
    Ok(Default::default())
}
