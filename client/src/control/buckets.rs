//! Calls about buckets, access keys and webhooks. All of them need feature level 5, and webhooks level 6.
//!
//! `ObjectClient` deletes buckets.

use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto;

use super::{ControlClient, Effect, cluster};
use crate::error::ClientError;

impl ControlClient {
    /// Creates a bucket, and its object store if that does not exist.
    pub async fn create_bucket(
        &self,
        request: proto::CreateBucketRequest,
    ) -> Result<proto::BucketStatus, ClientError> {
        self.call(Effect::Once, request, |channel, request| async move {
            cluster(channel).create_bucket(request).await
        })
        .await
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
        let reply = self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).list_buckets(request).await
        });
        Ok(reply.await?.buckets)
    }

    /// Lists the nodes that serve objects. The call waits while xsan-meta starts.
    ///
    /// # Errors
    /// 350 `BucketNotFound`: the cluster has no bucket or key. 357 `ServiceAbsent`: no xsan-meta has started in time.
    pub async fn list_gateways(&self) -> Result<Vec<proto::MetaProcess>, ClientError> {
        let reply = self.call(Effect::Read, proto::ListGatewaysRequest {}, |channel, request| async move {
            cluster(channel).list_gateways(request).await
        });
        Ok(reply.await?.gateways)
    }

    /// Creates an access key for S3. Only this reply contains its secret.
    ///
    /// `buckets` are patterns in which `*` matches any text. Without any, the key may use all buckets.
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
        // A node of an older release would ignore both wishes.
        if request.read_only || !request.access_key.is_empty() {
            self.require_level(FeatureLevel::BUCKET_RULES, &format!("key {}", request.name)).await?;
        }
        self.call(Effect::Once, request, |channel, request| async move {
            cluster(channel).create_key(request).await
        })
        .await
    }

    /// Fails unless all nodes have this feature level. `object` is named in the error.
    pub async fn require_level(&self, level: FeatureLevel, object: &str) -> Result<(), ClientError> {
        match FeatureLevel::from_message(self.get_map_of_nodes().await?.feature_level) >= level {
            true => Ok(()),
            false => Err(ClientError::refused(Code::UpgradeUnfinished, object.to_owned(), "")),
        }
    }

    /// Lists the access keys, without their secrets.
    pub async fn list_keys(&self) -> Result<Vec<proto::AccessKey>, ClientError> {
        let reply = self.call(Effect::Read, proto::ListKeysRequest {}, |channel, request| async move {
            cluster(channel).list_keys(request).await
        });
        Ok(reply.await?.keys)
    }

    /// Deletes the access key with this name.
    pub async fn delete_key(&self, name: &str) -> Result<(), ClientError> {
        let request = proto::DeleteKeyRequest { name: name.to_owned() };
        let reply = self.call(Effect::Once, request, |channel, request| async move {
            cluster(channel).delete_key(request).await
        });
        reply.await.map(|proto::DeleteKeyReply {}| ())
    }

    /// Adds a target for the notifications of buckets, or replaces the one with its name.
    pub async fn set_webhook(&self, webhook: proto::Webhook) -> Result<(), ClientError> {
        let reply = self.call(Effect::Repeatable, webhook, |channel, request| async move {
            cluster(channel).set_webhook(request).await
        });
        reply.await.map(drop)
    }

    /// Lists the webhooks, without their tokens.
    pub async fn list_webhooks(&self) -> Result<Vec<proto::Webhook>, ClientError> {
        let reply = self.call(Effect::Read, proto::ListWebhooksRequest {}, |channel, request| async move {
            cluster(channel).list_webhooks(request).await
        });
        Ok(reply.await?.webhooks)
    }

    /// Deletes a webhook. The notifications that wait for it are dropped.
    pub async fn delete_webhook(&self, name: &str) -> Result<(), ClientError> {
        let request = proto::DeleteWebhookRequest { name: name.to_owned() };
        let reply = self.call(Effect::Once, request, |channel, request| async move {
            cluster(channel).delete_webhook(request).await
        });
        reply.await.map(drop)
    }
}
