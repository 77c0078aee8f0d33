//! The settings of a bucket that only S3 reads. The service keeps each as a document.

use bytes::Bytes;
use s3s::xml::{Deserialize, Deserializer, Serialize, Serializer};
use s3s::{S3Error, S3Result, dto};
use xsan_meta_core::proto::{BucketRecord, Configure, GetBucket};
use xsan_meta_gateway::Bucket;

use crate::error::OrS3;

/// A document of a bucket.
pub trait Setting: Serialize + for<'xml> Deserialize<'xml> {
    /// Its name in the record of the bucket. It is stored, and must never change.
    const NAME: &str;
}

macro_rules! settings {
    ($($name:literal $document:ident,)+) => {
        $(impl Setting for dto::$document {
            const NAME: &str = $name;
        })+
    };
}

settings! {
    "cors" CORSConfiguration,
    "encryption" ServerSideEncryptionConfiguration,
    "lifecycle" BucketLifecycleConfiguration,
    "location" CreateBucketConfiguration,
    "notification" NotificationConfiguration,
    "object-lock" ObjectLockConfiguration,
    "ownership" OwnershipControls,
    "public-access-block" PublicAccessBlockConfiguration,
    "tagging" Tagging,
}

/// The names of the two documents that are no XML: the JSON of the policy, and the name of the canned ACL.
pub const POLICY: &str = "policy";
pub const ACL: &str = "acl";

/// Asks the service for the present record of a bucket.
pub async fn record(bucket: &Bucket) -> S3Result<BucketRecord> {
    Ok(bucket.call(GetBucket {}).await.or_s3()?.record.unwrap_or_default())
}

/// Returns a setting, if the bucket has it.
pub async fn load<T: Setting>(bucket: &Bucket) -> S3Result<Option<T>> {
    of(&record(bucket).await?)
}

/// Returns a setting, if the record has it.
pub fn of<T: Setting>(record: &BucketRecord) -> S3Result<Option<T>> {
    let text = record.documents.get(T::NAME);
    text.map(|text| T::deserialize(&mut Deserializer::new(text)).map_err(S3Error::internal_error)).transpose()
}

/// The change that replaces a setting, or deletes it.
pub fn change<T: Setting>(setting: Option<&T>) -> Configure {
    let text = setting.map(|setting| {
        let mut text = Vec::new();
        setting.serialize(&mut Serializer::new(&mut text)).expect("a vector takes any text");
        text.into()
    });
    change_text(T::NAME, text)
}

/// The change that replaces the document with this name, or deletes it.
pub fn change_text(name: &str, text: Option<Bytes>) -> Configure {
    Configure { document: name.to_owned(), text, ..Configure::default() }
}

/// Replaces a setting, or deletes it.
pub async fn store<T: Setting>(bucket: &Bucket, setting: Option<&T>) -> S3Result {
    bucket.call(change(setting)).await.or_s3().map(drop)
}
