//! The settings of a bucket that is restored from a backup.
//!
//! Some settings are *rules*: they could publish, delete or lock the restored objects, or report them to a webhook.
//! So a restore makes them only on request. The bucket blocks public access until then, and otherwise for good.

use s3s::dto;
use xsan_meta_core::proto::{BucketLock, BucketRecord, Configure, ExpiryRules, NoticeRules, Versioning};

use crate::publicity;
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
        ..publicity::blocking()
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
    let name = dto::PublicAccessBlockConfiguration::NAME;
    let block = settings::change_text(name, saved.documents.remove(name));
    let documents = saved.documents.into_iter().map(|(name, text)| settings::change_text(&name, Some(text)));
    // The block ends last, because the other documents may restrict public access.
    std::iter::once(first).chain(documents).chain(with_rules.then_some(block)).collect()
}
