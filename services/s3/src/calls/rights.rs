//! The calls that give and block rights: policies, ACLs, ownership, and the switches against public access.

use http::StatusCode;
use s3s::dto::{self, ObjectOwnership, OwnershipControls, PublicAccessBlockConfiguration as Block};
use s3s::{S3Result, s3_error};
use xsan_meta_core::proto::amend::Change;
use xsan_meta_core::proto::{Amend, Configure};
use xsan_s3_rights::{Acl, Policy};

use super::{Context, read};
use crate::error::{self, OrS3};
use crate::{acl, settings, wire};

async fn configure<T: Default>(context: &Context<'_>, change: Configure) -> S3Result<T> {
    if change.text.is_some() {
        context.require_level().await?;
    }
    context.bucket().call(change).await.or_s3().map(|_| T::default())
}

pub async fn get_bucket_policy(
    context: &mut Context<'_>,
    _: dto::GetBucketPolicyInput,
) -> S3Result<dto::GetBucketPolicyOutput> {
    let text = settings::record(context.bucket()).await?.documents.remove(settings::POLICY);
    let text = text.ok_or_else(|| s3_error!(NoSuchBucketPolicy, "the bucket has no policy"))?;
    wire::set(&mut context.reply, "content-type", "application/json");
    Ok(dto::GetBucketPolicyOutput { policy: Some(String::from_utf8_lossy(&text).into_owned()) })
}

pub async fn put_bucket_policy(
    context: &mut Context<'_>,
    input: dto::PutBucketPolicyInput,
) -> S3Result<dto::PutBucketPolicyOutput> {
    let catalog = context.access.gateway.catalog().await.or_s3()?;
    let policy = Policy::parse(&input.bucket, input.policy.as_bytes())
        .and_then(|policy| {
            policy.check_denied_keys(|name| {
                catalog.keys.iter().any(|key| key.name == name || key.access_key == name)
            })?;
            policy.check_effect(|one| context.access.is_foreign(one, &input.bucket)).map(|()| policy)
        })
        .map_err(|error| s3_error!(MalformedPolicy, "{error}"))?;
    let is_public = policy.is_public();
    let admitted = context.gate().require(move |visit, terms| match is_public {
        true if visit.is_public_blocked => Err(error::blocked_by_cluster()),
        true if terms.refuses_public_policy => Err(error::blocked_by_bucket(&visit.bucket)),
        _ => Ok(()),
    });
    admitted.await?;
    let text = input.policy.trim_start_matches('\u{feff}').to_owned();
    configure(context, settings::change_text(settings::POLICY, Some(text.into()))).await
}

pub async fn delete_bucket_policy(
    context: &mut Context<'_>,
    _: dto::DeleteBucketPolicyInput,
) -> S3Result<dto::DeleteBucketPolicyOutput> {
    configure(context, settings::change_text(settings::POLICY, None)).await
}

pub async fn get_bucket_policy_status(
    context: &mut Context<'_>,
    input: dto::GetBucketPolicyStatusInput,
) -> S3Result<dto::GetBucketPolicyStatusOutput> {
    settings::record(context.bucket()).await?;
    let is_blocked = context.access.gateway.link().catalog().blocks_public_access;
    let is_public = context.gate().terms().rules(&input.bucket)?.is_public() && !is_blocked;
    Ok(dto::GetBucketPolicyStatusOutput {
        policy_status: Some(dto::PolicyStatus { is_public: Some(is_public) }),
    })
}

pub async fn get_bucket_acl(
    context: &mut Context<'_>,
    input: dto::GetBucketAclInput,
) -> S3Result<dto::GetBucketAclOutput> {
    settings::record(context.bucket()).await?;
    let (acl, owner) = (context.gate().terms().rules(&input.bucket)?.acl, context.gate().owner());
    Ok(dto::GetBucketAclOutput { grants: Some(acl::grants(acl, owner)), owner: Some(wire::owner(owner)) })
}

/// The ACL of a `PutBucketAcl` or `PutObjectAcl`, if the bucket allows it.
async fn wanted_acl(
    context: &Context<'_>,
    body: Option<dto::AccessControlPolicy>,
    owner: &str,
) -> S3Result<Acl> {
    let (grants, owners) = (
        body.map(|body| body.grants.unwrap_or_default()),
        [owner, context.gate().owner(), context.sender.name()],
    );
    let wanted = acl::of_request(&context.headers, grants.as_deref(), &owners)?;
    let wanted = wanted.ok_or_else(|| s3_error!(MissingSecurityHeader, "the request has no ACL"))?;
    context.gate().require(|_, terms| if terms.has_no_acls { Err(acl::disabled()) } else { Ok(()) }).await?;
    acl::admit(context.gate(), wanted).await.map(|()| wanted)
}

pub async fn put_bucket_acl(
    context: &mut Context<'_>,
    input: dto::PutBucketAclInput,
) -> S3Result<dto::PutBucketAclOutput> {
    let wanted = wanted_acl(context, input.access_control_policy, context.gate().owner()).await?;
    configure(context, settings::change_text(settings::ACL, acl::stored(wanted).map(Into::into))).await
}

pub async fn get_object_acl(
    context: &mut Context<'_>,
    _: dto::GetObjectAclInput,
) -> S3Result<dto::GetObjectAclOutput> {
    let attributes =
        read::look_up(context).await?.value.and_then(|value| value.attributes).unwrap_or_default();
    let (acl, owner) = match context.gate().terms().has_no_acls {
        true => (Acl::Private, context.gate().owner()),
        false if attributes.client_id.is_empty() => {
            (Acl::parse(&attributes.acl).unwrap_or_default(), context.gate().owner())
        }
        false => (Acl::parse(&attributes.acl).unwrap_or_default(), attributes.client_id.as_str()),
    };
    Ok(dto::GetObjectAclOutput {
        grants: Some(acl::grants(acl, owner)),
        owner: Some(wire::owner(owner)),
        request_charged: None,
    })
}

pub async fn put_object_acl(
    context: &mut Context<'_>,
    input: dto::PutObjectAclInput,
) -> S3Result<dto::PutObjectAclOutput> {
    let found = read::look_up(context).await?;
    let old = read::value(&found).attributes.clone().unwrap_or_default();
    let acl = acl::stored(wanted_acl(context, input.access_control_policy, &old.client_id).await?)
        .unwrap_or_default();
    if acl != old.acl {
        context.require_level().await?;
        let version = Some(read::value(&found).version());
        let amend =
            Amend { key: input.key, version, change: Some(Change::Acl(acl)), bypasses_governance: false };
        context.bucket().call(amend).await.or_s3()?;
    }
    Ok(Default::default())
}

pub async fn get_public_access_block(
    context: &mut Context<'_>,
    _: dto::GetPublicAccessBlockInput,
) -> S3Result<dto::GetPublicAccessBlockOutput> {
    let missing = || {
        error::custom(
            "NoSuchPublicAccessBlockConfiguration",
            StatusCode::NOT_FOUND,
            "the bucket has no such switches",
        )
    };
    let stored = settings::load::<Block>(context.bucket()).await?.ok_or_else(missing)?;
    Ok(dto::GetPublicAccessBlockOutput { public_access_block_configuration: Some(stored) })
}

pub async fn put_public_access_block(
    context: &mut Context<'_>,
    input: dto::PutPublicAccessBlockInput,
) -> S3Result<dto::PutPublicAccessBlockOutput> {
    let mut block = input.public_access_block_configuration;
    for switch in [
        &mut block.block_public_acls,
        &mut block.block_public_policy,
        &mut block.ignore_public_acls,
        &mut block.restrict_public_buckets,
    ] {
        switch.get_or_insert(false);
    }
    configure(context, settings::change(Some(&block))).await
}

pub async fn delete_public_access_block(
    context: &mut Context<'_>,
    _: dto::DeletePublicAccessBlockInput,
) -> S3Result<dto::DeletePublicAccessBlockOutput> {
    configure(context, settings::change::<Block>(None)).await
}

pub async fn get_bucket_ownership_controls(
    context: &mut Context<'_>,
    _: dto::GetBucketOwnershipControlsInput,
) -> S3Result<dto::GetBucketOwnershipControlsOutput> {
    let missing = || s3_error!(OwnershipControlsNotFoundError, "the bucket has no rule for ownership");
    let stored = settings::load::<OwnershipControls>(context.bucket()).await?.ok_or_else(missing)?;
    Ok(dto::GetBucketOwnershipControlsOutput { ownership_controls: Some(stored) })
}

/// The change to this ownership, for a bucket with this ACL.
pub fn ownership(name: &str, acl: Acl) -> S3Result<Configure> {
    match name {
        ObjectOwnership::BUCKET_OWNER_ENFORCED if acl != Acl::Private => Err(s3_error!(
            InvalidBucketAclWithObjectOwnership,
            "a bucket with the ownership {name} must have the ACL private"
        )),
        ObjectOwnership::BUCKET_OWNER_ENFORCED
        | ObjectOwnership::BUCKET_OWNER_PREFERRED
        | ObjectOwnership::OBJECT_WRITER => {
            let rule = dto::OwnershipControlsRule { object_ownership: name.to_owned().into() };
            Ok(settings::change(Some(&OwnershipControls { rules: vec![rule] })))
        }
        _ => Err(s3_error!(InvalidArgument, "no ownership has the name {name:?}")),
    }
}

pub async fn put_bucket_ownership_controls(
    context: &mut Context<'_>,
    input: dto::PutBucketOwnershipControlsInput,
) -> S3Result<dto::PutBucketOwnershipControlsOutput> {
    let [rule] = &input.ownership_controls.rules[..] else {
        return Err(s3_error!(MalformedXML, "the ownership needs one rule"));
    };
    context.gate().refresh().await?;
    let change = ownership(rule.object_ownership.as_str(), context.gate().terms().rules(&input.bucket)?.acl)?;
    configure(context, change).await
}

pub async fn delete_bucket_ownership_controls(
    context: &mut Context<'_>,
    _: dto::DeleteBucketOwnershipControlsInput,
) -> S3Result<dto::DeleteBucketOwnershipControlsOutput> {
    configure(context, settings::change::<OwnershipControls>(None)).await
}
