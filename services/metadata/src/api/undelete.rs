//! Makes the newest version of a deleted object its current one again.
//!
//! Invariant: it removes only delete markers, whatever other clients write meanwhile.

use xsan_meta_core::limits::DELETIONS_MAX;
use xsan_meta_core::proto::list::Kind;
use xsan_meta_core::proto::{Condition, Delete, Deletion, List, Refusal, Rule};
use xsan_meta_gateway::Bucket;
use xsan_protocol::error::Code;

/// Succeeds without a change if the object exists.
pub async fn run(bucket: &Bucket, key: &str) -> Result<(), Refusal> {
    // The oldest go first, so the object stays deleted until the last call.
    for versions in markers(bucket, key).await?.rchunks(DELETIONS_MAX) {
        // A put may have taken the place of the marker `null`. Only markers lack an ETag.
        let condition = Condition { if_match: vec![String::new()], ..Condition::default() };
        let rule = Rule { condition: Some(condition), ..Rule::default() };
        let deletion = |version: &u64| Deletion {
            key: key.to_owned(),
            version: Some(*version),
            rule: Some(rule.clone()),
        };
        let deleted =
            bucket.call(Delete { deletions: versions.iter().rev().map(deletion).collect() }).await?;
        let mut refusals = deleted.outcomes.into_iter().filter_map(|outcome| outcome.refusal);
        refusals.find(|refusal| refusal.reason() != Code::ConditionFailed).map_or(Ok(()), Err)?;
    }
    Ok(())
}

/// The versions of the markers above the newest data of a key, the newest first.
async fn markers(bucket: &Bucket, key: &str) -> Result<Vec<u64>, Refusal> {
    let mut list = List {
        kind: Kind::Versions.into(),
        prefix: key.to_owned(),
        limit: DELETIONS_MAX as u32,
        ..List::default()
    };
    let mut found = Vec::new();
    loop {
        let page = bucket.call(list.clone()).await?;
        for value in page.items.into_iter().filter(|item| item.key == key).filter_map(|item| item.value) {
            if !value.is_delete_marker {
                return Ok(found);
            }
            found.push(value.version());
        }
        if !page.is_truncated || page.last_key != key {
            let object = super::object(&bucket.record.name, key);
            return Err(Refusal::because(
                Code::VersionNotFound,
                object,
                "the bucket has kept no version of it",
            ));
        }
        (list.after_key, list.after_id) = (page.last_key, page.last_id);
    }
}
