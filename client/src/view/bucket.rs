//! Views of buckets, object stores, access keys and webhooks.

use serde::Serialize;
use xsan_protocol::proto::{
    AccessKey, BucketStatus, BucketUsage, Conflicts, Footprint, MetaProcess, MovePlan, ObjectStoreStatus,
    Webhook,
};

use super::cold::FootprintView;
use super::unless_empty;
use super::volume::MoveView;

/// An object store.
#[derive(Clone, Debug, Serialize)]
pub struct ObjectStoreView<'a> {
    pub name: &'a str,
    pub policy: &'a str,
    pub replica_count: u32,
    /// The node that runs its service.
    pub node: Option<&'a str>,
    pub bucket_count: u32,
    /// The replicas and devices that its data moves to.
    pub moving_to: Option<&'a str>,
}

impl<'a> ObjectStoreView<'a> {
    /// Creates the view.
    pub fn of(store: &'a ObjectStoreStatus) -> Self {
        Self {
            name: &store.name,
            policy: &store.policy,
            replica_count: store.replica_count,
            node: unless_empty(&store.node),
            bucket_count: store.bucket_count,
            moving_to: unless_empty(&store.moving_to),
        }
    }
}

/// A bucket or file system as it would be with another policy, and the moves that would begin.
#[derive(Clone, Debug, Serialize)]
pub struct PlanView<'a, T> {
    #[serde(flatten)]
    pub after: T,
    pub moves: Vec<MoveView<'a>>,
}

impl<'a, T> PlanView<'a, T> {
    /// Creates the view.
    pub fn of(after: T, moves: &'a [MovePlan]) -> Self {
        Self { after, moves: moves.iter().map(MoveView::of).collect() }
    }
}

/// A bucket, with the properties of its object store.
#[derive(Clone, Debug, Serialize)]
pub struct BucketView {
    pub name: String,
    pub conflicts: &'static str,
    pub created_unix_ms: u64,
    /// The key that has created it through S3.
    pub creator: Option<String>,
    pub store: String,
    pub policy: String,
    pub replica_count: u32,
    /// The node that runs the service of its store.
    pub node: Option<String>,
    /// The replicas and devices that the data of its store moves to.
    pub moving_to: Option<String>,
}

impl BucketView {
    /// Creates the view.
    pub fn of(status: &BucketStatus) -> Self {
        let bucket = status.bucket.clone().unwrap_or_default();
        let store = status.store.clone().unwrap_or_default();
        Self {
            conflicts: Conflicts::try_from(bucket.conflicts).map_or("of a newer release", Conflicts::name),
            created_unix_ms: bucket.created_unix_ms,
            creator: unless_empty(&bucket.creator).map(str::to_owned),
            name: bucket.name,
            node: unless_empty(&store.node).map(str::to_owned),
            moving_to: unless_empty(&store.moving_to).map(str::to_owned),
            store: store.name,
            policy: store.policy,
            replica_count: store.replica_count,
        }
    }
}

/// A bucket and its content. The figures are unknown if the service of its store does not answer.
#[derive(Clone, Debug, Serialize)]
pub struct BucketInfoView<'a> {
    #[serde(flatten)]
    pub bucket: BucketView,
    pub object_count: Option<u64>,
    pub size_bytes: Option<u64>,
    pub upload_count: Option<u64>,
    pub versioning: Option<&'a str>,
    /// Earlier versions, without delete markers.
    pub earlier_count: Option<u64>,
    pub earlier_bytes: Option<u64>,
    pub upload_bytes: Option<u64>,
    /// For the sum of the three sizes. Also `None` if it has none.
    pub quota_bytes: Option<u64>,
    /// Its access policy or its own ACL is public.
    pub is_public: Option<bool>,
    /// No policy and no ACL, also of an object, can make anything in it public.
    pub is_private: Option<bool>,
    pub has_access_policy: Option<bool>,
    pub has_object_lock: Option<bool>,
    /// Of its whole store.
    pub footprint: Option<FootprintView>,
}

impl<'a> BucketInfoView<'a> {
    /// Creates the view.
    pub fn of(status: &BucketStatus, usage: Option<&'a BucketUsage>, footprint: Option<&Footprint>) -> Self {
        Self {
            bucket: BucketView::of(status),
            object_count: usage.map(|usage| usage.object_count),
            size_bytes: usage.map(|usage| usage.size_bytes),
            upload_count: usage.map(|usage| usage.upload_count),
            versioning: usage.map(|usage| usage.versioning.as_str()),
            earlier_count: usage.map(|usage| usage.earlier_count),
            earlier_bytes: usage.map(|usage| usage.earlier_bytes),
            upload_bytes: usage.map(|usage| usage.upload_bytes),
            quota_bytes: usage.map(|usage| usage.quota_bytes).filter(|bytes| *bytes > 0),
            is_public: usage.map(|usage| usage.is_public),
            is_private: usage.map(|usage| usage.is_private),
            has_access_policy: usage.map(|usage| usage.has_access_policy),
            has_object_lock: usage.map(|usage| usage.has_object_lock),
            footprint: footprint.map(FootprintView::of),
        }
    }
}

/// An access key, without its secret.
#[derive(Clone, Debug, Serialize)]
pub struct KeyView<'a> {
    pub name: &'a str,
    pub access_key: &'a str,
    pub buckets: &'a [String],
    /// Its patterns also match the buckets of tenants whose prefix they do not begin with.
    pub with_tenants: bool,
    pub read_only: bool,
    /// The JSON that narrows its rights in these buckets.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub access_policy: &'a str,
    pub created_unix_ms: u64,
}

impl<'a> KeyView<'a> {
    /// Creates the view.
    pub fn of(key: &'a AccessKey) -> Self {
        let created_unix_ms = key.created_unix_ms;
        Self {
            name: &key.name,
            access_key: &key.access_key,
            buckets: &key.buckets,
            with_tenants: !key.excludes_tenants(),
            read_only: key.read_only,
            access_policy: &key.access_policy,
            created_unix_ms,
        }
    }
}

/// A new access key, with its secret. It has no `Debug`, so that no log shows the secret.
#[derive(Clone, Serialize)]
pub struct NewKeyView<'a> {
    #[serde(flatten)]
    pub key: KeyView<'a>,
    pub secret_key: &'a str,
    /// The URL of one node that serves S3.
    pub endpoint: Option<String>,
}

impl<'a> NewKeyView<'a> {
    /// Creates the view.
    pub fn of(key: &'a AccessKey, gateways: &[MetaProcess]) -> Self {
        let gateway = gateways.iter().find(|gateway| !gateway.s3_address.is_empty());
        let endpoint = gateway
            .map(|one| format!("{}://{}", if one.s3_has_tls { "https" } else { "http" }, one.s3_address));
        Self { key: KeyView::of(key), secret_key: &key.secret_key, endpoint }
    }
}

/// A webhook, without its token.
#[derive(Clone, Debug, Serialize)]
pub struct WebhookView<'a> {
    pub name: &'a str,
    pub url: &'a str,
    /// Its name in the notification rules of a bucket.
    pub arn: String,
}

impl<'a> WebhookView<'a> {
    /// Creates the view.
    pub fn of(webhook: &'a Webhook) -> Self {
        Self {
            name: &webhook.name,
            url: &webhook.url,
            arn: format!("arn:xsan:sqs::{}:webhook", webhook.name),
        }
    }
}
