//! The calls about object lock: the setting of a bucket, and the retention and legal hold of an object.

use http::StatusCode;
use s3s::dto::{self, ObjectLockConfiguration, ObjectLockEnabled, ObjectLockLegalHoldStatus as Hold};
use s3s::{S3Error, S3Result, s3_error};
use xsan_meta_core::proto::amend::Change;
use xsan_meta_core::proto::{Amend, Attributes, BucketLock, Configure, Retention, Versioning};
use xsan_s3_rights::Action;

use super::{Context, read};
use crate::access::Subject;
use crate::error::{self, OrS3};
use crate::limits::RETENTION_DAYS_MAX;
use crate::{lock, settings, wire};

const YEAR_DAYS: i32 = 365;

pub async fn get_object_lock_configuration(
    context: &mut Context<'_>,
    _: dto::GetObjectLockConfigurationInput,
) -> S3Result<dto::GetObjectLockConfigurationOutput> {
    let missing = || {
        error::custom(
            "ObjectLockConfigurationNotFoundError",
            StatusCode::NOT_FOUND,
            "the bucket has no object lock",
        )
    };
    let stored = settings::load::<ObjectLockConfiguration>(context.bucket()).await?.ok_or_else(missing)?;
    Ok(dto::GetObjectLockConfigurationOutput { object_lock_configuration: Some(stored) })
}

pub async fn put_object_lock_configuration(
    context: &mut Context<'_>,
    input: dto::PutObjectLockConfigurationInput,
) -> S3Result<dto::PutObjectLockConfigurationOutput> {
    let document = input.object_lock_configuration.unwrap_or_default();
    if document.object_lock_enabled.as_ref().is_none_or(|state| state.as_str() != ObjectLockEnabled::ENABLED)
    {
        return Err(s3_error!(
            MalformedXML,
            "ObjectLockEnabled must be Enabled; object lock cannot be turned off"
        ));
    }
    let lock = document.rule.as_ref().map(default_retention).transpose()?.unwrap_or_default();
    lock::admit(context.gate(), Some(if lock.is_compliance { lock.days.into() } else { 0 })).await?;
    context.require_level().await?;
    if settings::record(context.bucket()).await?.versioning() != Versioning::Enabled {
        return Err(s3_error!(InvalidBucketState, "object lock needs versioning; enable that first"));
    }
    context
        .bucket()
        .call(Configure { lock: Some(lock), ..settings::change(Some(&document)) })
        .await
        .or_s3()?;
    Ok(Default::default())
}

/// The change that gives a new bucket object lock.
pub fn enabling() -> Configure {
    let document = ObjectLockConfiguration {
        object_lock_enabled: Some(ObjectLockEnabled::from_static(ObjectLockEnabled::ENABLED)),
        rule: None,
    };
    Configure {
        versioning: Some(Versioning::Enabled.into()),
        lock: Some(BucketLock::default()),
        ..settings::change(Some(&document))
    }
}

fn wrong_mode() -> S3Error {
    s3_error!(MalformedXML, "the mode must be GOVERNANCE or COMPLIANCE")
}

fn default_retention(rule: &dto::ObjectLockRule) -> S3Result<BucketLock> {
    let dto::DefaultRetention { days, mode, years } = rule.default_retention.clone().unwrap_or_default();
    let is_compliance = mode.and_then(|mode| lock::is_compliance(mode.as_str())).ok_or_else(wrong_mode)?;
    let days = days.xor(years.map(|years| years.saturating_mul(YEAR_DAYS)));
    let days =
        days.ok_or_else(|| s3_error!(MalformedXML, "a default retention needs either Days or Years"))?;
    match u32::try_from(days) {
        Ok(days @ 1..=RETENTION_DAYS_MAX) => Ok(BucketLock { days, is_compliance }),
        _ => Err(error::custom(
            "InvalidRetentionPeriod",
            StatusCode::BAD_REQUEST,
            "a default retention lasts 1 day to 100 years",
        )),
    }
}

async fn attributes(context: &mut Context<'_>) -> S3Result<Attributes> {
    lock::require(context.gate()).await?;
    Ok(read::look_up(context).await?.value.and_then(|value| value.attributes).unwrap_or_default())
}

pub async fn get_object_retention(
    context: &mut Context<'_>,
    _: dto::GetObjectRetentionInput,
) -> S3Result<dto::GetObjectRetentionOutput> {
    let missing = || s3_error!(NoSuchObjectLockConfiguration, "the object has no retention");
    let retention = attributes(context).await?.retention.ok_or_else(missing)?;
    let retention = dto::ObjectLockRetention {
        mode: Some(dto::ObjectLockRetentionMode::from_static(lock::mode(retention))),
        retain_until_date: Some(wire::exact_time(retention.until_unix_ms)),
    };
    Ok(dto::GetObjectRetentionOutput { retention: Some(retention) })
}

pub async fn get_object_legal_hold(
    context: &mut Context<'_>,
    _: dto::GetObjectLegalHoldInput,
) -> S3Result<dto::GetObjectLegalHoldOutput> {
    let status =
        Hold::from_static(if attributes(context).await?.has_legal_hold { Hold::ON } else { Hold::OFF });
    Ok(dto::GetObjectLegalHoldOutput { legal_hold: Some(dto::ObjectLockLegalHold { status: Some(status) }) })
}

pub async fn put_object_retention(
    context: &mut Context<'_>,
    input: dto::PutObjectRetentionInput,
) -> S3Result<dto::PutObjectRetentionOutput> {
    lock::require(context.gate()).await?;
    let dto::ObjectLockRetention { mode, retain_until_date } = input.retention.unwrap_or_default();
    let retention = match (mode, retain_until_date) {
        (None, None) => Retention::default(),
        (Some(mode), Some(until)) => {
            lock::retention(lock::is_compliance(mode.as_str()).ok_or_else(wrong_mode)?, &until)?
        }
        _ => return Err(s3_error!(MalformedXML, "a retention needs both Mode and RetainUntilDate")),
    };
    lock::admit(context.gate(), Some(lock::compliance_days(retention))).await?;
    let bypasses_governance = may_bypass(context, &input.key, input.version_id.as_deref()).await?;
    let version = read::version_to_change(context).await?;
    let amend =
        Amend { key: input.key, version, change: Some(Change::Retention(retention)), bypasses_governance };
    context.bucket().call(amend).await.or_s3()?;
    Ok(Default::default())
}

pub async fn put_object_legal_hold(
    context: &mut Context<'_>,
    input: dto::PutObjectLegalHoldInput,
) -> S3Result<dto::PutObjectLegalHoldOutput> {
    lock::require(context.gate()).await?;
    let is_held = input.legal_hold.and_then(|hold| lock::is_held(hold.status?.as_str()));
    let change =
        Change::HasLegalHold(is_held.ok_or_else(|| s3_error!(MalformedXML, "the status must be ON or OFF"))?);
    let version = read::version_to_change(context).await?;
    context
        .bucket()
        .call(Amend { key: input.key, version, change: Some(change), bypasses_governance: false })
        .await
        .or_s3()?;
    Ok(Default::default())
}

/// Whether the request asks to bypass a retention of governance, and may. Some clients always ask.
pub async fn may_bypass(context: &Context<'_>, key: &str, version: Option<&str>) -> S3Result<bool> {
    if !lock::is_bypassed(&context.headers) {
        return Ok(false);
    }
    match context.gate().allow(Subject::new(Action::BypassGovernanceRetention, Some(key), version)).await {
        Err(error) if *error.code() == s3s::S3ErrorCode::AccessDenied => Ok(false),
        allowed => allowed.map(|()| true),
    }
}
