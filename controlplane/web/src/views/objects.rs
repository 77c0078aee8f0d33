//! The objects of a bucket, one folder at a time, their versions, and its rules. Like the data, they need a ticket.

use std::collections::BTreeMap;

use axum::Json;
use serde::Deserialize;
use serde_json::json;
use xsan_client::view::id;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{SavedValue, ValueCursor};

use super::{Answer, Named, ROWS_MAX};
use crate::caller::{Caller, Failure, Query};
use crate::transfers::find_value;

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Range {
    bucket: String,
    prefix: String,
    /// These two come from `next` of the last answer.
    after: String,
    after_version: Option<u64>,
}

/// The folder below `prefix` that has a key, with its last `/`.
fn folder_of<'a>(key: &'a str, prefix: &str) -> Option<&'a str> {
    key.strip_prefix(prefix)?.find('/').map(|end| &key[..=prefix.len() + end])
}

pub async fn list(caller: Caller, Query(Range { bucket, prefix, mut after, .. }): Query<Range>) -> Answer {
    let bucket = caller.bucket("ListObjects", &bucket).await?;
    let (mut folders, mut objects) = (Vec::<String>::new(), Vec::new());
    loop {
        let page = bucket.list(&prefix, &after, ROWS_MAX as u32).await?;
        for info in &page.objects {
            if let Some(folder) = folder_of(&info.key, &prefix) {
                folders.push(folder.to_owned());
            } else if let Some(newest) = info.siblings.first() {
                objects.push(json!({
                    "key": info.key, "size_bytes": newest.size_bytes, "modified_unix_ms": newest.modified_unix_ms,
                }));
            }
        }
        folders.dedup();
        // The next call skips the rest of a folder, however many keys that has.
        let behind =
            folder_of(&page.next, &prefix).filter(|folder| folders.last().is_some_and(|last| last == folder));
        let behind = behind.map(|folder| format!("{folder}{}", char::MAX));
        after = behind.unwrap_or_default().max(page.next);
        if after.is_empty() || folders.len() + objects.len() >= ROWS_MAX {
            let next = (!after.is_empty()).then(|| json!({ "after": after }));
            return Ok(Json(json!({ "folders": folders, "objects": objects, "next": next })));
        }
    }
}

pub async fn versions(caller: Caller, Query(range): Query<Range>) -> Answer {
    let bucket = caller.bucket("ListValues", &range.bucket).await?;
    let after = ValueCursor { key: range.after, version: range.after_version };
    let page = bucket.describe_values(&range.prefix, Some(after), ROWS_MAX as u32).await?;
    let next = page.next.map(
        |next| json!({ "after": next.key, "after_version": next.version.map(|number| number.to_string()) }),
    );
    Ok(Json(json!({ "versions": Vec::from_iter(page.values.iter().map(version)), "next": next })))
}

/// Several values can have the `s3_version` null in turn, but `version` names only one.
fn version(value: &SavedValue) -> serde_json::Value {
    let is_null = value.details.as_ref().is_some_and(|details| details.is_null);
    json!({
        "key": value.key, "version": id(value.id), "size_bytes": value.size_bytes,
        "s3_version": if is_null { "null".to_owned() } else { id(value.id) },
        "modified_unix_ms": value.modified_unix_ms, "is_delete_marker": value.is_delete_marker,
    })
}

#[derive(Deserialize)]
pub struct Wanted {
    bucket: String,
    key: String,
    /// Absent: the current value.
    version: Option<String>,
}

pub async fn details(
    caller: Caller,
    Query(Wanted { bucket, key, version: wanted }): Query<Wanted>,
) -> Answer {
    let bucket = caller.bucket("ListValues", &bucket).await?;
    let found =
        find_value(&bucket, &key, |value| wanted.as_ref().is_none_or(|wanted| id(value.id) == *wanted))
            .await?;
    let missing = || Failure::new(Code::ObjectNotFound, format!("object {key} was deleted"));
    let value = found.filter(|value| !value.is_delete_marker).ok_or_else(missing)?;
    let mut view = version(&value);
    let too_old =
        || Failure::new(Code::UpgradeUnfinished, format!("the details of object {key} need newer nodes"));
    let details = value.details.ok_or_else(too_old)?;
    view["details"] = json!({
        "etag": value.etag,
        "checksum": (!details.checksum.is_empty()).then_some(details.checksum),
        "part_count": details.part_count,
        "writer": details.writer,
        "headers": Vec::from_iter(BTreeMap::from_iter(details.headers)),
        "tags": Vec::from_iter(BTreeMap::from_iter(details.tags)),
        "acl": details.acl,
        "locked_until_unix_ms": details.locked_until_unix_ms,
        "is_compliance": details.is_compliance,
        "has_legal_hold": details.has_legal_hold,
        "is_sealed": details.is_sealed,
    });
    Ok(Json(view))
}

/// The settings of a bucket that S3 has made.
pub async fn rules(caller: Caller, Query(Named { name }): Query<Named>) -> Answer {
    let saved = caller.bucket("SaveBucket", &name).await?.saved().await?;
    Ok(Json(json!({
        "access_policy": saved.access_policy,
        "rules": saved.rules,
        "lock": saved.lock.map(|lock| json!({ "days": lock.days, "is_compliance": lock.is_compliance })),
    })))
}
