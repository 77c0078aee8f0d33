//! The service `Objects`, through which the SDK and xsan-cli use buckets. `files` has the service `Files`.

pub mod backup;
mod files;
mod put;
mod undelete;
mod visitor;

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};
use xsan_meta_core::limits::PAGE_ITEMS_MAX;
use xsan_meta_core::proto::files_state::Client;
use xsan_meta_core::proto::{
    Condition, Configure, Delete, Deletion, DescribeFiles, Entry, GetBucket, List, LookUp, Refusal, Rule,
    Seen, Value, Versioning,
};
use xsan_meta_gateway::{Gateway, Reader};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::objects_server::Objects;
use xsan_protocol::proto::{self, GetObjectReply, ObjectInfo, Sibling};
use xsan_s3::publicity;
use xsan_trust::audit::Audit;

use crate::host::Host;
use visitor::Visitor;

/// The name of a value's media type among its headers.
const CONTENT_TYPE: &str = "content-type";

type Answer<T> = Result<Response<T>, Status>;

#[derive(Clone)]
pub struct Api {
    pub gateway: Gateway,
    pub host: Arc<Host>,
    pub audit: Audit,
}

fn status(refusal: Refusal) -> Status {
    xsan_protocol::status::status(refusal.reason(), refusal.object, &refusal.message)
}

async fn answer<T>(work: impl Future<Output = Result<T, Refusal>>) -> Answer<T> {
    work.await.map(Response::new).map_err(status)
}

fn object(bucket: &str, key: &str) -> String {
    format!("object {bucket}/{key}")
}

/// Joins the versions that a client names. `None`: it names none.
fn seen(object: &str, texts: &[String]) -> Result<Option<Seen>, Refusal> {
    let reason = "a version is a text such as 1:7,2:3; xsan-cli object info shows the versions";
    let parse = || {
        Seen::parse(texts.iter().map(String::as_str))
            .ok_or_else(|| Refusal::because(Code::InvalidArgument, object, reason))
    };
    (!texts.is_empty()).then(parse).transpose()
}

/// Describes a key. `own` is the value that the caller has stored.
fn info(key: String, entry: &Entry, own: Option<&Value>) -> ObjectInfo {
    let sibling = |value: &Value| {
        let own = own.filter(|own| own.id == value.id);
        let attributes = own.unwrap_or(value).attributes.clone().unwrap_or_default();
        Sibling {
            version: entry.version_of(value).to_string(),
            size_bytes: value.size_bytes,
            modified_unix_ms: value.modified_unix_ms,
            etag: value.etag.clone(),
            content_type: attributes.headers.get(CONTENT_TYPE).cloned().unwrap_or_default(),
            client_id: attributes.client_id,
            is_own: own.is_some(),
        }
    };
    ObjectInfo {
        key,
        version: entry.version().to_string(),
        siblings: entry.siblings.iter().map(sibling).collect(),
    }
}

/// The replies to a get: the head, and then the data from `offset` on.
fn replies(
    object: &str,
    head: GetObjectReply,
    reader: &Reader,
    offset: u64,
) -> Result<BoxStream<GetObjectReply>, Refusal> {
    let size_bytes = reader.value().size_bytes;
    if offset > size_bytes {
        let reason = format!("it has {size_bytes} bytes, so offset {offset} does not exist");
        return Err(Refusal::because(Code::InvalidArgument, object, reason));
    }
    let data =
        reader.read(offset..size_bytes).map_ok(|data| GetObjectReply { data, ..GetObjectReply::default() });
    Ok(stream::iter([Ok(head)]).chain(data.map_err(status)).boxed())
}

impl Api {
    fn visitor<T>(&self, request: &Request<T>) -> Result<Visitor, Status> {
        Visitor::of(request, &self.audit)
    }

    /// Returns the message of a request, if its caller may use the bucket or file system that it names.
    fn admit<T>(&self, request: Request<T>, noun: &str, name: fn(&T) -> &str) -> Result<T, Status> {
        self.visitor(&request)?.uses(noun, name(request.get_ref())).map_err(status)?;
        Ok(request.into_inner())
    }

    async fn get(&self, request: proto::GetObjectRequest) -> Result<BoxStream<GetObjectReply>, Refusal> {
        if !request.record.is_empty() {
            return backup::read(&self.gateway, request).await;
        }
        let proto::GetObjectRequest { bucket, key, version, offset, .. } = request;
        let object = object(&bucket, &key);
        let sibling = seen(&object, &Vec::from_iter((!version.is_empty()).then_some(version)))?;
        let reader = self
            .gateway
            .bucket(&bucket)
            .await?
            .open(LookUp { key: key.clone(), sibling, ..LookUp::default() })
            .await?;
        let (value, entry) = (reader.value(), reader.found.entry.clone().unwrap_or_default());
        let sibling = entry.siblings.iter().position(|sibling| sibling.id == value.id);
        let sibling = sibling.ok_or_else(|| Refusal::new(Code::ObjectNotFound, &object))? as u32;
        if value.attributes.as_ref().is_some_and(|attributes| attributes.sealing.is_some()) {
            let reason = "it is encrypted with a key of its client; read it through S3, with that key";
            return Err(Refusal::because(Code::InvalidArgument, object, reason));
        }
        let head =
            GetObjectReply { info: Some(info(key, &entry, None)), sibling, ..GetObjectReply::default() };
        replies(&object, head, &reader, offset)
    }

    async fn describe(
        &self,
        proto::DescribeObjectRequest { bucket, key }: proto::DescribeObjectRequest,
    ) -> Result<ObjectInfo, Refusal> {
        let found = self
            .gateway
            .bucket(&bucket)
            .await?
            .call(LookUp { key: key.clone(), ..LookUp::default() })
            .await?;
        let entry = found.entry.filter(|entry| !entry.siblings.is_empty());
        let entry = entry.ok_or_else(|| Refusal::new(Code::ObjectNotFound, object(&bucket, &key)))?;
        Ok(info(key, &entry, None))
    }

    async fn list(&self, request: proto::ListObjectsRequest) -> Result<proto::ListObjectsReply, Refusal> {
        let limit = if request.limit == 0 { PAGE_ITEMS_MAX } else { request.limit };
        let list = List { prefix: request.prefix, after_key: request.after, limit, ..List::default() };
        let page = self.gateway.bucket(&request.bucket).await?.call(list).await?;
        let objects =
            page.items.into_iter().map(|item| info(item.key, &item.entry.unwrap_or_default(), None));
        Ok(proto::ListObjectsReply {
            objects: objects.collect(),
            next: if page.is_truncated { page.last_key } else { String::new() },
        })
    }

    async fn delete(&self, request: proto::DeleteObjectRequest) -> Result<ObjectInfo, Refusal> {
        let (object, key) = (object(&request.bucket, &request.key), request.key);
        // A missing key must get no delete marker, and a deleted one no second one. Only a marker has an empty ETag.
        let condition = Some(Condition { if_none_match: vec![String::new()], ..Condition::default() });
        let rule = Rule {
            seen: seen(&object, &request.seen)?,
            request: request.request,
            condition,
            ..Rule::default()
        };
        let deletions = vec![Deletion { key: key.clone(), version: None, rule: Some(rule) }];
        let mut deleted = self.gateway.bucket(&request.bucket).await?.call(Delete { deletions }).await?;
        let outcome = deleted.outcomes.pop().unwrap_or_default();
        let entry = outcome.entry.unwrap_or_default();
        match (outcome.refusal, outcome.removed) {
            (Some(refusal), _) if refusal.reason() == Code::ConditionFailed => {
                Err(Refusal::new(Code::ObjectNotFound, object))
            }
            (Some(refusal), _) => Err(refusal),
            (None, Some(_)) => Ok(info(key, &entry, None)),
            (None, None) if entry.siblings.is_empty() => Err(Refusal::new(Code::ObjectNotFound, object)),
            (None, None) => Err(Refusal::new(Code::VersionNotFound, object)),
        }
    }

    async fn usage(&self, bucket: &str) -> Result<proto::BucketUsage, Refusal> {
        let state = self.gateway.bucket(bucket).await?.call(GetBucket {}).await?;
        let (counts, record) = (state.counts.unwrap_or_default(), state.record.unwrap_or_default());
        let versioning = match record.versioning() {
            Versioning::Off => "off",
            Versioning::Enabled => "enabled",
            Versioning::Suspended => "suspended",
        };
        let is_blocked = self.gateway.link().catalog().blocks_public_access;
        Ok(proto::BucketUsage {
            object_count: counts.values - counts.earlier_values,
            size_bytes: counts.bytes - counts.earlier_bytes,
            upload_count: counts.uploads,
            versioning: versioning.to_owned(),
            earlier_count: counts.earlier_values,
            earlier_bytes: counts.earlier_bytes,
            upload_bytes: counts.upload_bytes,
            quota_bytes: record.quota_bytes,
            is_public: !is_blocked && publicity::is_public(bucket, &record),
            is_private: is_blocked || publicity::is_private(bucket, &record),
            has_access_policy: publicity::has_policy(&record),
            has_object_lock: record.lock.is_some(),
            access_checksum: Some(publicity::checksum(&record)),
        })
    }

    async fn change(&self, request: proto::ChangeBucketRequest) -> Result<proto::BucketUsage, Refusal> {
        let (bucket, object) =
            (self.gateway.bucket(&request.name).await?, format!("bucket {}", request.name));
        if !self.gateway.link().has_level(FeatureLevel::BUCKET_RULES).await? {
            return Err(Refusal::new(Code::UpgradeUnfinished, object));
        } else if (request.is_public == Some(true) || request.allows_public_access)
            && self.gateway.catalog().await?.blocks_public_access
        {
            let reason =
                "the cluster blocks public access; first run xsan-cli cluster set public-access allow";
            return Err(Refusal::because(Code::InvalidArgument, object, reason));
        }
        // A lock or the rule `vector` refuses this, so it precedes the other changes.
        if let Some(keeps_versions) = request.keeps_versions
            && (keeps_versions || bucket.settings().await?.versioning() != Versioning::Off)
        {
            let versioning = if keeps_versions { Versioning::Enabled } else { Versioning::Suspended };
            bucket.call(Configure { versioning: Some(versioning.into()), ..Configure::default() }).await?;
        }
        if request.removes_access_policy {
            publicity::remove_policy(&bucket).await?;
        }
        if request.allows_public_access {
            publicity::unblock(&bucket).await?;
        }
        if let Some(is_public) = request.is_public {
            publicity::set(&bucket, is_public).await?;
        }
        if request.quota_bytes.is_some() {
            bucket.call(Configure { quota_bytes: request.quota_bytes, ..Configure::default() }).await?;
        }
        self.usage(&request.name).await
    }
}

#[tonic::async_trait]
impl Objects for Api {
    async fn put_object(&self, request: Request<Streaming<proto::PutObjectRequest>>) -> Answer<ObjectInfo> {
        answer(put::run(&self.gateway, &self.visitor(&request)?, request.into_inner(), false)).await
    }

    async fn restore_value(
        &self,
        request: Request<Streaming<proto::PutObjectRequest>>,
    ) -> Answer<ObjectInfo> {
        answer(put::run(&self.gateway, &self.visitor(&request)?, request.into_inner(), true)).await
    }

    async fn save_bucket(
        &self,
        request: Request<proto::DescribeBucketRequest>,
    ) -> Answer<proto::SavedBucket> {
        answer(backup::save(&self.gateway, &self.admit(request, "bucket", |r| &r.name)?.name)).await
    }

    async fn mark_bucket(&self, request: Request<proto::MarkBucketRequest>) -> Answer<proto::SavedBucket> {
        answer(backup::mark(&self.gateway, self.admit(request, "bucket", |r| &r.name)?)).await
    }

    async fn list_values(
        &self,
        request: Request<proto::ListValuesRequest>,
    ) -> Answer<proto::ListValuesReply> {
        answer(backup::list(&self.gateway, self.admit(request, "bucket", |r| &r.bucket)?)).await
    }

    async fn restore_bucket(
        &self,
        request: Request<proto::RestoreBucketRequest>,
    ) -> Answer<proto::BucketUsage> {
        let (visitor, request) = (self.visitor(&request)?, request.into_inner());
        let text = format!("name: {:?}, with_rules: {}", request.name, request.with_rules);
        let restore = async {
            backup::restore_settings(&self.gateway, &request).await?;
            self.usage(&request.name).await
        };
        answer(visitor.audited(&text, restore)).await
    }

    async fn get_object(
        &self,
        request: Request<proto::GetObjectRequest>,
    ) -> Answer<BoxStream<GetObjectReply>> {
        answer(self.get(self.admit(request, "bucket", |r| &r.bucket)?)).await
    }

    async fn describe_object(&self, request: Request<proto::DescribeObjectRequest>) -> Answer<ObjectInfo> {
        answer(self.describe(self.admit(request, "bucket", |r| &r.bucket)?)).await
    }

    async fn list_objects(
        &self,
        request: Request<proto::ListObjectsRequest>,
    ) -> Answer<proto::ListObjectsReply> {
        answer(self.list(self.admit(request, "bucket", |r| &r.bucket)?)).await
    }

    async fn delete_object(&self, request: Request<proto::DeleteObjectRequest>) -> Answer<ObjectInfo> {
        answer(self.delete(self.admit(request, "bucket", |r| &r.bucket)?)).await
    }

    async fn undelete_object(&self, request: Request<proto::DescribeObjectRequest>) -> Answer<ObjectInfo> {
        let request = self.admit(request, "bucket", |r| &r.bucket)?;
        answer(async {
            undelete::run(&self.gateway.bucket(&request.bucket).await?, &request.key).await?;
            self.describe(request).await
        })
        .await
    }

    async fn describe_bucket(
        &self,
        request: Request<proto::DescribeBucketRequest>,
    ) -> Answer<proto::BucketUsage> {
        answer(self.usage(&self.admit(request, "bucket", |r| &r.name)?.name)).await
    }

    async fn change_bucket(
        &self,
        request: Request<proto::ChangeBucketRequest>,
    ) -> Answer<proto::BucketUsage> {
        let (visitor, request) = (self.visitor(&request)?, request.into_inner());
        answer(visitor.audited(&format!("{request:?}"), self.change(request))).await
    }

    async fn delete_bucket(
        &self,
        request: Request<proto::DeleteBucketRequest>,
    ) -> Answer<proto::DeleteBucketReply> {
        let visitor = self.visitor(&request)?;
        let proto::DeleteBucketRequest { name, lost } = self.admit(request, "bucket", |r| &r.name)?;
        let delete = async {
            let bucket = self.gateway.bucket(&name).await?;
            let deleted = if lost { bucket.delete_lost().await } else { bucket.delete().await };
            deleted.map(|()| proto::DeleteBucketReply {})
        };
        let option = if lost { ", lost: true" } else { "" };
        answer(visitor.audited(&format!("name: {name:?}{option}"), delete)).await
    }

    async fn list_services(
        &self,
        request: Request<proto::ListServicesRequest>,
    ) -> Answer<proto::ListServicesReply> {
        let (visitor, mut services) = (self.visitor(&request)?, self.host.stats());
        services.retain_mut(|service| {
            let (rights, store) = (visitor.rights(), service.store.clone().unwrap_or_default());
            let has_store = rights.covers(&store.name);
            service.buckets.retain(|bucket| {
                if bucket.name.is_empty() { has_store } else { rights.covers(&bucket.name) }
            });
            has_store || !service.buckets.is_empty()
        });
        Ok(Response::new(proto::ListServicesReply { services }))
    }

    async fn describe_file_system(
        &self,
        request: Request<proto::DescribeFileSystemRequest>,
    ) -> Answer<proto::FileSystemUsage> {
        let name = self.admit(request, "file system", |r| &r.name)?.name;
        answer(async {
            let state = self.gateway.file_system(&name).await?.call(DescribeFiles {}).await?;
            let client = |Client { node, mount_point, open_files, locks, session, mounted_path }| {
                proto::FileSystemClient { node, mount_point, open_files, locks, session, mounted_path }
            };
            let (root, lock_count) =
                (state.root.unwrap_or_default(), state.clients.iter().map(|client| client.locks).sum());
            let clients = state.clients.into_iter().map(client).collect();
            Ok(proto::FileSystemUsage {
                file_count: root.files,
                used_bytes: root.used_bytes,
                lock_count,
                clients,
            })
        })
        .await
    }
}
