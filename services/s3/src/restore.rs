//! The settings of a bucket that is restored from a backup.
//!
//! Some settings are *rules*: they could publish, delete or lock the restored objects, or report them to a webhook.
//! So a restore makes them only on request.

use s3s::dto;
use xsan_meta_core::proto::{BucketLock, BucketRecord, Configure, ExpiryRules, NoticeRules, Versioning};

use crate::settings::{self, Setting};

/// The documents of the rules, with their names in a sentence.
const RULES: [(&str, &str); 5] = [
    (settings::POLICY, "an access policy"),
    (settings::ACL, "an ACL"),
    (dto::BucketLifecycleConfiguration::NAME, "expiry rules"),
    (dto::NotificationConfiguration::NAME, "notifications"),
    (dto::ObjectLockConfiguration::NAME, "object lock"),
];

/// Names the rules that a bucket has.
pub fn rules(record: &BucketRecord) -> Vec<String> {
    let present = RULES.iter().filter(|(document, _)| record.documents.contains_key(*document));
    present.map(|(_, words)| (*words).to_owned()).collect()
}

/// The change that lets a new bucket take all saved values. None of them gets a default retention.
pub fn preparation(saved: &BucketRecord, with_rules: bool) -> Configure {
    Configure {
        versioning: (saved.versioning() != Versioning::Off).then_some(Versioning::Enabled.into()),
        lock: saved.lock.filter(|_| with_rules).map(|_| BucketLock::default()),
        ..Configure::default()
    }
}

/// The changes that give a filled bucket the saved settings.
pub fn completion(bucket: &str, mut saved: BucketRecord, with_rules: bool) -> Vec<Configure> {
    let mut first = Configure {
        versioning: (saved.versioning() != Versioning::Off).then_some(saved.versioning),
        quota_bytes: Some(saved.quota_bytes),
        ..Configure::default()
    };
    if with_rules {
        (first.lock, first.rules) = (saved.lock, Some(ExpiryRules { rules: saved.rules }));
        first.notices = saved.notices.map(|notices| NoticeRules { bucket: bucket.to_owned(), ..notices });
    } else {
        saved.documents.retain(|name, _| RULES.iter().all(|(document, _)| document != name));
    }
    // A block of public access must come before the policy that it restricts.
    let mut documents = Vec::from_iter(saved.documents);
    documents.sort_by_key(|(name, _)| name != dto::PublicAccessBlockConfiguration::NAME);
    let documents = documents.into_iter().map(|(name, text)| settings::change_text(&name, Some(text)));
    std::iter::once(first).chain(documents).collect()
}
