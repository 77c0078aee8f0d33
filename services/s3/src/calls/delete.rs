//! `DeleteObject` and `DeleteObjects`. Deleting a missing key or version succeeds.

use s3s::dto::{self, Timestamp};
use s3s::{S3Error, S3Result, s3_error};
use xsan_meta_core::limits::DELETIONS_MAX;
use xsan_meta_core::proto::deleted::Outcome;
use xsan_meta_core::proto::{Condition, Delete, Deletion, Rule, Value};
use xsan_protocol::limits::KEY_BYTES_MAX;
use xsan_s3_rights::Action;

use super::{Context, locks};
use crate::access::Subject;
use crate::error::OrS3;
use crate::limits::DELETE_KEYS_MAX;
use crate::{conditions, wire};

fn condition(if_match: Vec<String>, size: Option<i64>, modified: Option<&Timestamp>) -> Option<Condition> {
    let condition = Condition {
        if_match,
        // No value has the size that a negative number becomes.
        if_size_bytes: size.map(i64::cast_unsigned),
        if_modified_unix_s: modified.map(|time| wire::unix_ms(time) / 1000),
        if_none_match: Vec::new(),
    };
    (condition != Condition::default()).then_some(condition)
}

async fn deletion(
    context: &Context<'_>,
    key: &str,
    version: Option<&str>,
    condition: Option<Condition>,
) -> S3Result<Deletion> {
    let (bypasses_governance, client_id) =
        (locks::may_bypass(context, key, version).await?, context.sender.name().to_owned());
    let rule = Rule { condition, bypasses_governance, client_id, ..Rule::default() };
    Ok(Deletion { key: key.to_owned(), version: wire::parse_version(version)?, rule: Some(rule) })
}

/// Returns the version of the delete marker that a deletion has added or removed.
fn marker_version(outcome: Outcome) -> S3Result<Option<String>> {
    outcome.refusal.map_or(Ok(()), Err).or_s3()?;
    let marker = outcome.marker.or(outcome.removed).filter(|value| value.is_delete_marker);
    Ok(marker.as_ref().map(Value::version).map(wire::id_text))
}

pub async fn delete_object(
    context: &mut Context<'_>,
    input: dto::DeleteObjectInput,
) -> S3Result<dto::DeleteObjectOutput> {
    let if_match = conditions::rule(&context.headers).condition.unwrap_or_default().if_match;
    let condition = condition(if_match, input.if_match_size, input.if_match_last_modified_time.as_ref());
    let deletion = deletion(context, &input.key, input.version_id.as_deref(), condition).await?;
    let mut deleted = context.bucket().call(Delete { deletions: vec![deletion] }).await.or_s3()?;
    let marker = marker_version(deleted.outcomes.pop().unwrap_or_default())?;
    Ok(dto::DeleteObjectOutput {
        delete_marker: marker.as_ref().map(|_| true),
        version_id: marker.or(input.version_id),
        ..Default::default()
    })
}

async fn one_of_many(context: &Context<'_>, object: &dto::ObjectIdentifier) -> S3Result<Deletion> {
    if object.key.len() > KEY_BYTES_MAX {
        return Err(s3_error!(KeyTooLongError, "a key has at most {KEY_BYTES_MAX} bytes"));
    }
    let if_match = object.e_tag.iter().map(|etag| etag.value().to_owned()).collect();
    let version = object.version_id.as_deref().filter(|id| !id.is_empty());
    context.gate().allow(Subject::new(Action::DeleteObject, Some(&object.key), version)).await?;
    deletion(
        context,
        &object.key,
        version,
        condition(if_match, object.size, object.last_modified_time.as_ref()),
    )
    .await
}

fn failure(object: &dto::ObjectIdentifier, error: &S3Error) -> dto::Error {
    dto::Error {
        code: Some(error.code().as_str().to_owned()),
        message: error.message().map(str::to_owned),
        key: Some(object.key.clone()),
        version_id: object.version_id.clone(),
    }
}

pub async fn delete_objects(
    context: &mut Context<'_>,
    input: dto::DeleteObjectsInput,
) -> S3Result<dto::DeleteObjectsOutput> {
    if !(1..=DELETE_KEYS_MAX).contains(&input.delete.objects.len()) {
        return Err(s3_error!(MalformedXML, "one request deletes 1 to {DELETE_KEYS_MAX} keys"));
    }
    // By old settings, one key that has lost its right would fail the whole request.
    context.gate().refresh().await?;
    let (mut deleted, mut errors) = (Vec::new(), Vec::new());
    for batch in input.delete.objects.chunks(DELETIONS_MAX) {
        let (mut named, mut deletions) = (Vec::new(), Vec::new());
        for object in batch {
            match one_of_many(context, object).await {
                Ok(deletion) => {
                    named.push(object);
                    deletions.push(deletion);
                }
                Err(error) => errors.push(failure(object, &error)),
            }
        }
        let outcomes = context.bucket().call(Delete { deletions }).await.or_s3()?.outcomes;
        for (object, outcome) in named.into_iter().zip(outcomes) {
            match marker_version(outcome) {
                Ok(marker) => deleted.push(dto::DeletedObject {
                    key: Some(object.key.clone()),
                    version_id: object.version_id.clone(),
                    delete_marker: marker.as_ref().map(|_| true),
                    delete_marker_version_id: marker,
                }),
                Err(error) => errors.push(failure(object, &error)),
            }
        }
    }
    let deleted = (input.delete.quiet != Some(true)).then_some(deleted);
    Ok(dto::DeleteObjectsOutput { deleted, errors: Some(errors), ..Default::default() })
}
