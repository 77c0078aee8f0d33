//! An operator's switches for the access to a bucket. No policy can deny them.

use std::sync::Arc;

use s3s::dto::PublicAccessBlockConfiguration as Block;
use serde_json::{Value, json};
use xsan_meta_core::PUBLIC_ACCESS_BLOCK;
use xsan_meta_core::proto::{BucketRecord, Configure, Refusal};
use xsan_meta_gateway::{Assumption, Bucket, Result};
use xsan_protocol::checksum::crc64;
use xsan_protocol::error::Code;
use xsan_s3_rights::Policy;

use crate::access::Terms;
use crate::settings::{self, Setting};

/// The `Sid` of the statement that `set` adds.
const STATEMENT_ID: &str = "XsanPublicRead";

/// Whether the policy or ACL of a bucket gives rights to callers that it does not name.
pub fn is_public(bucket: &str, record: &BucketRecord) -> bool {
    Terms::new(bucket, record).rules(bucket).is_ok_and(xsan_s3_rights::Rules::is_public)
}

/// Whether the switches of a bucket keep all policies and ACLs, also those of objects, from making anything public.
pub fn is_private(bucket: &str, record: &BucketRecord) -> bool {
    let terms = Terms::new(bucket, record);
    terms.rules(bucket).is_ok_and(|rules| rules.blocks.ignores_acls && rules.blocks.ignores_public_policy)
}

/// The change that sets all four switches against public access.
pub(crate) fn blocking() -> Configure {
    let (name, text) = PUBLIC_ACCESS_BLOCK;
    settings::change_text(name, Some(text.into()))
}

/// Lets policies and ACLs make a bucket and its objects public.
pub async fn unblock(bucket: &Bucket) -> Result<()> {
    bucket.call(settings::change::<Block>(None)).await.map(drop)
}

/// Whether a bucket has an access policy.
pub fn has_policy(record: &BucketRecord) -> bool {
    record.documents.contains_key(settings::POLICY)
}

/// The JSON of a bucket's access policy. Empty: it has none.
pub fn policy(record: &BucketRecord) -> String {
    String::from_utf8_lossy(record.documents.get(settings::POLICY).map_or(&[], |text| &text[..])).into_owned()
}

/// A number that changes with each setting that `set` may change.
pub fn checksum(record: &BucketRecord) -> u64 {
    let all = [settings::POLICY, settings::ACL, Block::NAME].map(|name| record.documents.get(name));
    crc64(format!("{all:?}").as_bytes())
}

/// Removes the access policy of a bucket, if it has one.
pub async fn remove_policy(bucket: &Bucket) -> Result<()> {
    bucket.call(settings::change_text(settings::POLICY, None)).await.map(drop)
}

/// Lets anyone get the objects of a bucket, or blocks all public access to it. Other statements of its policy stay.
pub async fn set(bucket: &Bucket, is_public: bool) -> Result<()> {
    let name = &bucket.record.name;
    if is_public {
        change(bucket, |record| with_statements(name, record, true)).await?;
        return change(bucket, |record| {
            let block = settings::of::<Block>(record).ok().flatten();
            let block = block.map(|block| Block {
                block_public_policy: Some(false),
                restrict_public_buckets: Some(false),
                ..block
            });
            Ok(settings::change(block.as_ref()))
        })
        .await;
    }
    // This alone ends all public access, also by the ACLs of objects.
    bucket.call(blocking()).await?;
    bucket.call(settings::change_text(settings::ACL, None)).await?;
    change(bucket, |record| with_statements(name, record, false)).await
}

/// The change that adds the statement for public reading, or removes all public statements.
fn with_statements(bucket: &str, record: &BucketRecord, is_public: bool) -> Result<Configure> {
    let invalid = |cause: String| {
        let reason =
            format!("its access policy cannot be changed: {cause}; first give --remove-access-policy");
        Refusal::because(Code::InvalidArgument, format!("bucket {bucket}"), reason)
    };
    let mut policy = match record.documents.get(settings::POLICY) {
        Some(text) => serde_json::from_slice(text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text))
            .map_err(|error| invalid(error.to_string()))?,
        None => json!({ "Version": "2012-10-17", "Statement": [] }),
    };
    let mut statements = match policy["Statement"].take() {
        Value::Array(statements) => statements,
        statement => vec![statement],
    };
    let is_open = |statement: &Value| {
        let mut alone = policy.clone();
        alone["Statement"] = statement.clone();
        Policy::parse(bucket, alone.to_string().as_bytes()).is_ok_and(|alone| alone.is_public())
    };
    statements
        .retain(|statement| if is_public { statement["Sid"] != STATEMENT_ID } else { !is_open(statement) });
    statements.extend(is_public.then(|| {
        let (action, resource) = (["s3:GetObject"], [format!("arn:aws:s3:::{bucket}/*")]);
        json!({ "Sid": STATEMENT_ID, "Effect": "Allow", "Principal": { "AWS": ["*"] }, "Action": action, "Resource": resource })
    }));
    if statements.is_empty() {
        return Ok(settings::change_text(settings::POLICY, None));
    }
    policy["Statement"] = statements.into();
    let text = policy.to_string();
    Policy::parse(bucket, text.as_bytes()).map_err(|error| invalid(error.to_string()))?;
    Ok(settings::change_text(settings::POLICY, Some(text.into())))
}

/// The settings still have this revision.
struct Unchanged(u64);

impl Assumption for Unchanged {
    fn revision(&self) -> u64 {
        self.0
    }

    fn on_changed(&self, _: BucketRecord) -> Result<()> {
        Err(Refusal::new(Code::BucketChanged, "bucket"))
    }
}

/// Makes a change that follows from the present settings, without undoing a concurrent one.
async fn change(bucket: &Bucket, change: impl Fn(&BucketRecord) -> Result<Configure>) -> Result<()> {
    loop {
        let record = bucket.settings().await?;
        match bucket.assuming(Arc::new(Unchanged(record.revision))).call(change(&record)?).await {
            Err(refusal) if refusal.reason() == Code::BucketChanged => {}
            result => return result.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise `--private` would count as a change of a bucket that S3 has blocked.
    #[test]
    fn the_first_block_is_the_document_that_s3_writes() {
        let all = Some(true);
        let block = Block {
            block_public_acls: all,
            block_public_policy: all,
            ignore_public_acls: all,
            restrict_public_buckets: all,
        };
        assert_eq!(blocking(), settings::change(Some(&block)));
    }
}
