//! The objects of a bucket, one folder at a time, and their versions. Like their data, their names need a ticket.

use axum::Json;
use serde::Deserialize;
use serde_json::json;
use xsan_client::view::id;
use xsan_protocol::proto::{SavedValue, ValueCursor};

use super::{Answer, ROWS_MAX};
use crate::caller::{Caller, Query};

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
    let page = bucket.list_values(&range.prefix, Some(after), ROWS_MAX as u32).await?;
    let view = |value: &SavedValue| {
        json!({
            "key": value.key, "version": id(value.id), "size_bytes": value.size_bytes,
            "modified_unix_ms": value.modified_unix_ms, "is_delete_marker": value.is_delete_marker,
        })
    };
    let next = page.next.map(
        |next| json!({ "after": next.key, "after_version": next.version.map(|number| number.to_string()) }),
    );
    Ok(Json(json!({ "versions": Vec::from_iter(page.values.iter().map(view)), "next": next })))
}
