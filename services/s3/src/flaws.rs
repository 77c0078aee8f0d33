//! Finds the stored rules of a bucket that S3 would refuse today, for `health`. They stay in force as they are.

use xsan_meta_core::proto::BucketRecord;
use xsan_meta_gateway::Gateway;
use xsan_s3_rights::Policy;
use xsan_trust::Trust;

use crate::access::Access;
use crate::calls::expiry_flaw;
use crate::settings;

/// Reads the rules of buckets.
pub struct Inspector(Access);

impl Inspector {
    pub fn new(gateway: Gateway, trust: Trust) -> Self {
        Self(Access::new(gateway, trust))
    }

    /// Describes the first flaw of a bucket's expiry rules, of its policy, and of its notifications.
    pub fn flaw(&self, bucket: &str, record: &BucketRecord) -> Option<String> {
        let of_policy = record.documents.get(settings::POLICY).and_then(|text| {
            let policy = Policy::parse_stored(bucket, text);
            let checked = policy.and_then(|policy| policy.check_effect(|one| self.0.is_foreign(one, bucket)));
            checked.err().map(|error| format!("in its access policy, {error}"))
        });
        let catalog = self.0.gateway.link().catalog();
        let mut notices = record.notices.iter().flat_map(|all| &all.rules);
        let of_notices = notices.find(|rule| catalog.webhook(&rule.webhook).is_none()).map(|rule| {
            format!(
                "its notification {:?} is for the webhook {}, which does not exist",
                rule.id, rule.webhook
            )
        });
        expiry_flaw(record).into_iter().chain(of_policy).chain(of_notices).reduce(|a, b| format!("{a}; {b}"))
    }
}
