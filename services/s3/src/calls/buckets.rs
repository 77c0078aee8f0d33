//! Calls about whole buckets, their versioning and their CORS rules.

use s3s::dto::{self, BucketVersioningStatus, CORSConfiguration, CreateBucketConfiguration, MFADelete};
use s3s::{S3Result, s3_error};
use xsan_meta_core::proto::{Configure, Versioning};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::limits::BUCKETS_MAX;
use xsan_protocol::objects::bucket_name_problem;
use xsan_protocol::proto::CreateBucketRequest;
use xsan_s3_rights::{Acl, Action};

use super::{Context, locks, rights, tags};
use crate::access::Subject;
use crate::error::{self, OrS3};
use crate::request::header;
use crate::{acl, cors, settings, wire};

const REGION_BYTES_MAX: usize = 63;

pub async fn list_buckets(
    context: &mut Context<'_>,
    input: dto::ListBucketsInput,
) -> S3Result<dto::ListBucketsOutput> {
    let limit = input.max_buckets.map_or(Ok(BUCKETS_MAX), usize::try_from).unwrap_or(0);
    if !(1..=BUCKETS_MAX).contains(&limit) {
        return Err(s3_error!(InvalidArgument, "max-buckets must be between 1 and {BUCKETS_MAX}"));
    }
    let catalog = context.access.gateway.catalog().await.or_s3()?;
    let (prefix, after) =
        (input.prefix.as_deref().unwrap_or_default(), input.continuation_token.unwrap_or_default());
    let is_shown =
        |name: &str| name.starts_with(prefix) && name > after.as_str() && context.sender.has_bucket(name);
    let mut shown =
        catalog.buckets.iter().filter(|bucket| is_shown(&bucket.name)).map(|bucket| dto::Bucket {
            name: Some(bucket.name.clone()),
            creation_date: Some(wire::time(bucket.created_unix_ms)),
            ..dto::Bucket::default()
        });
    let buckets: Vec<_> = shown.by_ref().take(limit).collect();
    Ok(dto::ListBucketsOutput {
        continuation_token: shown.next().and(buckets.last()).and_then(|last| last.name.clone()),
        buckets: Some(buckets),
        owner: Some(wire::owner(context.sender.name())),
        prefix: input.prefix,
    })
}

pub async fn create_bucket(
    context: &mut Context<'_>,
    input: dto::CreateBucketInput,
) -> S3Result<dto::CreateBucketOutput> {
    let (name, creator) = (input.bucket, context.sender.name());
    context.access.check_creation(&context.sender, &name, Action::CreateBucket)?;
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
    let (acl, mut changes) = first_settings(context).await?;
    if acl != Acl::Private {
        check_public_creation(context, &name).await?;
    }
    if !["", wire::DEFAULT_REGION].contains(&region) {
        changes.push((Action::CreateBucket, settings::change(location.as_ref())));
    }
    let tags = tags::of_new_bucket(context)?;
    changes.extend(tags.map(|tags| (Action::PutBucketTagging, settings::change(Some(&tags)))));
    changes
        .iter()
        .try_for_each(|(action, _)| context.access.check_creation(&context.sender, &name, *action))?;
    let request =
        CreateBucketRequest { name: name.clone(), creator: creator.to_owned(), ..Default::default() };
    match context.access.gateway.create_bucket(request).await {
        Err(refusal) if refusal.reason() == Code::AlreadyExists => {
            match context.access.gateway.bucket(&name).await.or_s3()?.record.creator {
                // As in us-east-1, the creator may repeat the call.
                earlier if earlier == creator => {}
                creator if creator.is_empty() => return Err(s3_error!(BucketAlreadyOwnedByYou, "{refusal}")),
                creator => {
                    return Err(s3_error!(BucketAlreadyExists, "key {creator} has created bucket {name}"));
                }
            }
        }
        result => result.or_s3()?,
    }
    for (action, change) in changes {
        // The bucket may be an old one, with a policy and a default retention.
        let gate = context.access.open(&context.sender, &name, Some(action)).await?;
        gate.refresh().await?;
        gate.allow(Subject::new(action, None, None)).await?;
        acl::admit(&gate, acl).await?;
        if change.lock.is_none() || !gate.terms().has_lock {
            gate.bucket.call(change).await.or_s3()?;
        }
    }
    Ok(dto::CreateBucketOutput { location: Some(format!("/{name}")), bucket_arn: None })
}

/// Refuses a public ACL before the bucket exists, if its block would refuse it afterwards.
async fn check_public_creation(context: &Context<'_>, name: &str) -> S3Result {
    let gateway = &context.access.gateway;
    let catalog = gateway.catalog().await.or_s3()?;
    let begins_blocked =
        gateway.link().level() >= FeatureLevel::SAFE_DEFAULTS && !catalog.unblocks_new_buckets;
    if catalog.blocks_public_access {
        Err(error::blocked_by_cluster())
    } else if begins_blocked && catalog.bucket(name).is_none() {
        Err(error::custom(
            "InvalidBucketAclWithBlockPublicAccessError",
            http::StatusCode::BAD_REQUEST,
            "a new bucket blocks public access; create it without an ACL, and then send DeletePublicAccessBlock",
        ))
    } else {
        Ok(())
    }
}

/// The ACL that the headers of a `CreateBucket` ask for, and all their changes with the actions that they need.
async fn first_settings(context: &Context<'_>) -> S3Result<(Acl, Vec<(Action, Configure)>)> {
    let (headers, link) = (&context.headers, context.access.gateway.link());
    let acl = acl::of_request(headers, None, &[context.sender.name()])?.unwrap_or_default();
    let mut changes = Vec::new();
    if header(headers, "x-amz-bucket-object-lock-enabled")
        .is_some_and(|text| text.eq_ignore_ascii_case("true"))
    {
        changes.push((Action::PutBucketObjectLockConfiguration, locks::enabling()));
    }
    if let Some(name) = acl::stored(acl) {
        changes.push((Action::PutBucketAcl, settings::change_text(settings::ACL, Some(name.into()))));
    }
    if !changes.is_empty() {
        context.require_level().await?;
    }
    if let Some(name) = header(headers, "x-amz-object-ownership").filter(|name| !name.is_empty()) {
        let change = rights::ownership(name, acl)?;
        // Below that level, no bucket has ACLs.
        if link.has_level(FeatureLevel::BUCKET_RULES).await.or_s3()? {
            changes.push((Action::PutBucketOwnershipControls, change));
        }
    }
    Ok((acl, changes))
}

async fn location(context: &Context<'_>) -> S3Result<Option<dto::BucketLocationConstraint>> {
    let stored = settings::load::<CreateBucketConfiguration>(context.bucket()).await?;
    Ok(stored.and_then(|stored| stored.location_constraint))
}

pub async fn head_bucket(
    context: &mut Context<'_>,
    _: dto::HeadBucketInput,
) -> S3Result<dto::HeadBucketOutput> {
    let location = location(context).await?;
    let region = location.as_ref().map_or(wire::DEFAULT_REGION, |region| region.as_str());
    Ok(dto::HeadBucketOutput { bucket_region: Some(region.to_owned()), ..Default::default() })
}

pub async fn get_bucket_location(
    context: &mut Context<'_>,
    _: dto::GetBucketLocationInput,
) -> S3Result<dto::GetBucketLocationOutput> {
    Ok(dto::GetBucketLocationOutput { location_constraint: location(context).await? })
}

pub async fn delete_bucket(
    context: &mut Context<'_>,
    _: dto::DeleteBucketInput,
) -> S3Result<dto::DeleteBucketOutput> {
    context.bucket().delete().await.or_s3()?;
    Ok(Default::default())
}

pub async fn get_bucket_versioning(
    context: &mut Context<'_>,
    _: dto::GetBucketVersioningInput,
) -> S3Result<dto::GetBucketVersioningOutput> {
    let status = match settings::record(context.bucket()).await?.versioning() {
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
    let is_suspended = versioning == Versioning::Suspended;
    let admitted = context.gate().require(move |_, terms| match terms.has_lock && is_suspended {
        true => Err(s3_error!(InvalidBucketState, "a bucket with object lock keeps its versioning")),
        false => Ok(()),
    });
    admitted.await?;
    let change = Configure { versioning: Some(versioning.into()), ..Default::default() };
    context.bucket().call(change).await.or_s3()?;
    Ok(Default::default())
}

pub async fn get_bucket_cors(
    context: &mut Context<'_>,
    _: dto::GetBucketCorsInput,
) -> S3Result<dto::GetBucketCorsOutput> {
    let stored = settings::load::<CORSConfiguration>(context.bucket()).await?;
    let stored = stored.ok_or_else(|| s3_error!(NoSuchCORSConfiguration, "the bucket has no CORS rules"))?;
    Ok(dto::GetBucketCorsOutput { cors_rules: Some(stored.cors_rules) })
}

pub async fn put_bucket_cors(
    context: &mut Context<'_>,
    input: dto::PutBucketCorsInput,
) -> S3Result<dto::PutBucketCorsOutput> {
    cors::check(&input.cors_configuration.cors_rules)?;
    settings::store(context.bucket(), Some(&input.cors_configuration)).await?;
    Ok(Default::default())
}

pub async fn delete_bucket_cors(
    context: &mut Context<'_>,
    _: dto::DeleteBucketCorsInput,
) -> S3Result<dto::DeleteBucketCorsOutput> {
    settings::store::<CORSConfiguration>(context.bucket(), None).await?;
    Ok(Default::default())
}
