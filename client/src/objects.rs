//! Buckets, their objects, and file systems, through the service `Objects` of any node.
//!
//! `gateways` chooses the node and repeats calls. `upload` and `download` move data in bounded memory.
//!
//! Invariants
//! - All attempts of a put or delete carry the same request number, so the change acts once.
//! - A download returns the bytes of one value, or an error.
//! - A call ends after `Options::deadline` without progress. A transfer that progresses has no time limit.

mod backup;
mod download;
mod error;
mod file_system;
pub(crate) mod gateways;
mod services;
pub(crate) mod source;
mod upload;

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use xsan_protocol::calls;
use xsan_protocol::error::Code;
use xsan_protocol::limits::BUCKET_NAME_BYTES;
use xsan_protocol::objects::key_problem;
use xsan_protocol::proto::{self, ObjectInfo};

use crate::control::ControlClient;
pub use download::{Download, GetOptions, Object};
pub use error::ObjectError;
pub use file_system::FileSystem;
use gateways::{Gateways, Target};
pub use services::GatewayReport;
pub use upload::PutOptions;

/// Characters of a name or key that an error shows.
const QUOTE_CHARS: usize = 100;

/// A client of the objects of one cluster. Clones share its connections.
#[derive(Clone)]
pub struct ObjectClient {
    pub(crate) gateways: Arc<Gateways>,
    client_id: String,
}

impl ObjectClient {
    /// Creates a client that finds the nodes through `control`, and has its time limits.
    pub fn new(control: &ControlClient) -> Self {
        Self { gateways: Arc::new(Gateways::new(control.clone())), client_id: String::new() }
    }

    /// Sets the name that is recorded with each value that this client writes. It has at most 128 bytes.
    #[must_use]
    pub fn with_client_id(self, client_id: &str) -> Self {
        Self { client_id: client_id.to_owned(), ..self }
    }

    /// Returns the handle of a bucket, without asking the cluster. [`ControlClient::create_bucket`] creates one.
    pub fn bucket(&self, name: &str) -> Bucket {
        Bucket { client: self.clone(), name: name.to_owned() }
    }
}

/// The handle of a bucket. Any number of calls may run at a time.
#[derive(Clone)]
pub struct Bucket {
    client: ObjectClient,
    name: String,
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bucket").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Bucket {
    /// The name of the bucket.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the version of a key, and its siblings.
    pub async fn info(&self, key: &str) -> Result<ObjectInfo, ObjectError> {
        let object = self.check(Some(key))?;
        let request = proto::DescribeObjectRequest { bucket: self.name.clone(), key: key.to_owned() };
        let reply =
            self.client.gateways.call::<calls::DescribeObject>(Target::Bucket(&self.name), false, request);
        reply.await.map_err(|source| ObjectError::Cluster { object, source })
    }

    /// Returns one page of the objects whose keys begin with `prefix` and follow `after`, in byte order.
    ///
    /// A page has at most `limit` objects, and at most 1,000; 0 means 1,000.
    /// Its `next` is the `after` of the next page, or empty in the last one.
    pub async fn list(
        &self,
        prefix: &str,
        after: &str,
        limit: u32,
    ) -> Result<proto::ListObjectsReply, ObjectError> {
        let object = self.check(None)?;
        let (bucket, prefix, after) = (self.name.clone(), prefix.to_owned(), after.to_owned());
        let request = proto::ListObjectsRequest { bucket, prefix, after, limit: limit.min(1000) };
        let reply =
            self.client.gateways.call::<calls::ListObjects>(Target::Bucket(&self.name), false, request);
        reply.await.map_err(|source| ObjectError::Cluster { object, source })
    }

    /// Deletes a key. Returns the siblings that remain.
    ///
    /// In a bucket with the rule `vector`, only the versions in `seen` are deleted, unless that is empty.
    ///
    /// # Errors
    /// 351 `ObjectNotFound`: the key does not exist.
    pub async fn delete(&self, key: &str, seen: &[String]) -> Result<ObjectInfo, ObjectError> {
        let object = self.check(Some(key))?;
        let (bucket, key, seen) = (self.name.clone(), key.to_owned(), seen.to_vec());
        let request = proto::DeleteObjectRequest { bucket, key, seen, request: request_number() };
        let reply =
            self.client.gateways.call::<calls::DeleteObject>(Target::Bucket(&self.name), true, request);
        reply.await.map_err(|source| ObjectError::Cluster { object, source })
    }

    /// Makes the newest version of a deleted key its current one again. A key that exists stays as it is.
    ///
    /// # Errors
    /// 361 `VersionNotFound`: the bucket has kept no version of the key.
    pub async fn undelete(&self, key: &str) -> Result<ObjectInfo, ObjectError> {
        let object = self.check(Some(key))?;
        let request = proto::DescribeObjectRequest { bucket: self.name.clone(), key: key.to_owned() };
        let reply =
            self.client.gateways.call::<calls::UndeleteObject>(Target::Bucket(&self.name), true, request);
        reply.await.map_err(|source| ObjectError::Cluster { object, source })
    }

    /// Returns the number and size of the bucket's objects.
    pub async fn usage(&self) -> Result<proto::BucketUsage, ObjectError> {
        let object = self.check(None)?;
        let request = proto::DescribeBucketRequest { name: self.name.clone() };
        let reply =
            self.client.gateways.call::<calls::DescribeBucket>(Target::Bucket(&self.name), false, request);
        reply.await.map_err(|source| ObjectError::Cluster { object, source })
    }

    /// Changes the quota of the bucket, or the access to it. The name in `change` is ignored.
    pub async fn change(
        &self,
        change: proto::ChangeBucketRequest,
    ) -> Result<proto::BucketUsage, ObjectError> {
        let object = self.check(None)?;
        let reply = self.client.gateways.call::<calls::ChangeBucket>(
            Target::Bucket(&self.name),
            true,
            proto::ChangeBucketRequest { name: self.name.clone(), ..change },
        );
        reply.await.map_err(|source| ObjectError::Cluster { object, source })
    }

    /// Deletes the bucket itself.
    ///
    /// # Errors
    /// 352 `BucketNotEmpty`: it has objects.
    pub async fn delete_bucket(&self) -> Result<(), ObjectError> {
        self.remove_bucket(false).await
    }

    /// Deletes the bucket with all its objects. Only a bucket whose store has lost data allows that.
    pub async fn delete_lost_bucket(&self) -> Result<(), ObjectError> {
        self.remove_bucket(true).await
    }

    async fn remove_bucket(&self, lost: bool) -> Result<(), ObjectError> {
        let object = self.check(None)?;
        let request = proto::DeleteBucketRequest { name: self.name.clone(), lost };
        let reply =
            self.client.gateways.call::<calls::DeleteBucket>(Target::Bucket(&self.name), true, request);
        match reply.await {
            Ok(proto::DeleteBucketReply {}) => Ok(()),
            // An attempt without an answer has deleted it.
            Err(error) if error.code() == Code::BucketNotFound && error.is_uncertain() => Ok(()),
            Err(source) => Err(ObjectError::Cluster { object, source }),
        }
    }

    /// Refuses a name or key that cannot exist. Returns the words that name the bucket or object in errors.
    fn check(&self, key: Option<&str>) -> Result<String, ObjectError> {
        let bucket = format!("bucket {}", quote(&self.name));
        if self.name.is_empty() || self.name.len() > *BUCKET_NAME_BYTES.end() {
            let message = "the name of a bucket has 3 to 63 characters";
            return Err(ObjectError::refused(Code::InvalidArgument, &bucket, message));
        }
        let Some(key) = key else { return Ok(bucket) };
        let object = format!("object {}/{}", self.name, quote(key));
        match key_problem(key) {
            Some(problem) => Err(ObjectError::refused(Code::InvalidArgument, &object, &problem)),
            None => Ok(object),
        }
    }
}

fn quote(text: &str) -> String {
    match text.char_indices().nth(QUOTE_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Returns a random number other than 0. Each `RandomState` has other keys, which come from the kernel.
pub(crate) fn request_number() -> u64 {
    RandomState::new().hash_one(std::process::id()).max(1)
}
