//! The settings of a bucket on which decisions rest, in their parsed form.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use s3s::dto::{
    ObjectOwnership, OwnershipControls, PublicAccessBlockConfiguration, ServerSideEncryptionConfiguration,
};
use s3s::{S3Result, s3_error};
use xsan_meta_core::proto::BucketRecord;
use xsan_s3_rights::{Acl, Blocks, Policy, Rules};

use super::lock;
use crate::limits::KEPT_SETTINGS_MAX;
use crate::settings::{self, Setting};

/// The settings of one bucket at one revision.
#[derive(Default)]
pub struct Terms {
    pub revision: u64,
    /// `None`: a document cannot be read. Then all requests are refused, because it might be a denial.
    rules: Option<Rules>,
    pub refuses_public_acls: bool,
    pub refuses_public_policy: bool,
    /// The ownership is `BucketOwnerEnforced`.
    pub has_no_acls: bool,
    pub has_lock: bool,
    /// Those of the default retention, if its mode is compliance.
    pub compliance_days: u32,
    pub wants_encryption: bool,
    pub quota_bytes: u64,
}

impl Terms {
    pub fn new(bucket: &str, record: &BucketRecord) -> Self {
        let terms = Self {
            revision: record.revision,
            has_lock: record.lock.is_some(),
            compliance_days: record.lock.filter(|lock| lock.is_compliance).map_or(0, |lock| lock.days),
            wants_encryption: record.documents.contains_key(ServerSideEncryptionConfiguration::NAME),
            quota_bytes: record.quota_bytes,
            ..Self::default()
        };
        terms.with_rights(bucket, record).unwrap_or(terms)
    }

    fn with_rights(&self, bucket: &str, record: &BucketRecord) -> Option<Self> {
        let block = settings::of::<PublicAccessBlockConfiguration>(record).ok()?.unwrap_or_default();
        let mut ownership =
            settings::of::<OwnershipControls>(record).ok()?.into_iter().flat_map(|all| all.rules);
        let has_no_acls =
            ownership.any(|rule| rule.object_ownership.as_str() == ObjectOwnership::BUCKET_OWNER_ENFORCED);
        let policy = record.documents.get(settings::POLICY).map(|text| Policy::parse_stored(bucket, text));
        let acl = record.documents.get(settings::ACL).map_or(&[][..], |name| name);
        let blocks = Blocks {
            ignores_acls: has_no_acls || block.ignore_public_acls == Some(true),
            ignores_public_policy: block.restrict_public_buckets == Some(true),
        };
        Some(Self {
            rules: Some(Rules {
                policy: policy.transpose().ok()?,
                acl: Acl::parse(str::from_utf8(acl).ok()?)?,
                blocks,
            }),
            refuses_public_acls: block.block_public_acls == Some(true),
            refuses_public_policy: block.block_public_policy == Some(true),
            has_no_acls,
            ..*self
        })
    }

    pub fn rules(&self, bucket: &str) -> S3Result<&Rules> {
        self.rules.as_ref().ok_or_else(|| {
            s3_error!(AccessDenied, "the rules of bucket {bucket} cannot be read; run xsan-cli bucket set {bucket} --remove-access-policy")
        })
    }

    /// The ACL of the bucket, unless a switch keeps it from having an effect.
    pub fn effective_acl(&self, is_public_blocked: bool) -> Acl {
        let rules = self.rules.as_ref().filter(|rules| !rules.blocks.ignores_acls && !is_public_blocked);
        rules.map(|rules| rules.acl).unwrap_or_default()
    }
}

/// The ids of a store and of a bucket. A store that has come from another cluster brings its own ids of buckets.
pub type BucketId = (u64, u64);

/// The last terms that this server has seen, by their buckets.
#[derive(Default)]
pub struct Kept(Mutex<HashMap<BucketId, Arc<Terms>>>);

impl Kept {
    pub fn get(&self, id: BucketId) -> Option<Arc<Terms>> {
        lock(&self.0).get(&id).cloned()
    }

    /// Returns the terms of a record, and keeps them.
    pub fn learn(&self, id: BucketId, bucket: &str, record: &BucketRecord) -> Arc<Terms> {
        if let Some(known) = self.get(id).filter(|known| known.revision == record.revision) {
            return known;
        }
        let terms = Arc::new(Terms::new(bucket, record));
        let mut all = lock(&self.0);
        if let Some(any) = all.keys().next().copied().filter(|_| all.len() >= KEPT_SETTINGS_MAX) {
            all.remove(&any);
        }
        all.insert(id, Arc::clone(&terms));
        terms
    }
}
