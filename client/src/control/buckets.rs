//! Calls about buckets, access keys and webhooks. All of them need feature level 5, and webhooks level 6.
//!
//! `ObjectClient` deletes buckets.

use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::{calls, proto};

use super::ControlClient;
use crate::error::ClientError;

impl ControlClient {
    /// Adds a target for the notifications of buckets, or replaces the one with its name.
    pub async fn set_webhook(&self, request: proto::Webhook) -> Result<(), ClientError> {
        self.ensure_webhook(request).await.map(drop)
    }

    /// Lists all buckets, sorted by name.
    pub async fn list_buckets(&self) -> Result<Vec<proto::BucketStatus>, ClientError> {
        self.buckets_named("").await
    }

    /// Returns one bucket, with its object store.
    pub async fn get_bucket(&self, name: &str) -> Result<proto::BucketStatus, ClientError> {
        // An empty name would select all buckets.
        let found = self.buckets_named(name).await?.pop().filter(|_| !name.is_empty());
        found.ok_or_else(|| ClientError::refused(Code::BucketNotFound, format!("bucket {name:?}"), ""))
    }

    async fn buckets_named(&self, name: &str) -> Result<Vec<proto::BucketStatus>, ClientError> {
        let request = proto::ListBucketsRequest { name: name.to_owned() };
        Ok(self.call::<calls::ListBuckets>(request).await?.buckets)
    }

    /// Creates an access key for S3. Only this reply contains its secret.
    ///
    /// `buckets` are patterns in which `*` matches any text. Without any, the key may use all buckets but those of tenants.
    /// A pattern matches these only if it begins with the tenant's prefix.
    pub async fn create_key(&self, name: &str, buckets: &[String]) -> Result<proto::AccessKey, ClientError> {
        self.add_key(proto::CreateKeyRequest {
            name: name.to_owned(),
            buckets: buckets.to_vec(),
            ..Default::default()
        })
        .await
    }

    /// Like [`ControlClient::create_key`], for a key that may only read, or that has its id and secret from elsewhere.
    pub async fn add_key(&self, request: proto::CreateKeyRequest) -> Result<proto::AccessKey, ClientError> {
        // A node of an older release would ignore these wishes.
        if !request.access_policy.is_empty() {
            self.require_level(FeatureLevel::WHOLE_COPIES, &format!("key {}", request.name)).await?;
        } else if request.read_only || !request.access_key.is_empty() {
            self.require_level(FeatureLevel::BUCKET_RULES, &format!("key {}", request.name)).await?;
        }
        self.call::<calls::CreateKey>(request).await
    }

    /// Fails unless all nodes have this feature level. `object` is named in the error.
    pub async fn require_level(&self, level: FeatureLevel, object: &str) -> Result<(), ClientError> {
        match FeatureLevel::from_message(self.get_map_of_nodes().await?.feature_level) >= level {
            true => Ok(()),
            false => Err(ClientError::refused(Code::UpgradeUnfinished, object.to_owned(), "")),
        }
    }
}
