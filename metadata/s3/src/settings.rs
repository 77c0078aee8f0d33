//! The settings of a bucket that only S3 reads. The service keeps each as an XML document.

use s3s::dto::{BucketLifecycleConfiguration, CORSConfiguration, CreateBucketConfiguration, Tagging};
use s3s::xml::{Deserialize, Deserializer, Serialize, Serializer};
use s3s::{S3Error, S3Result};
use xsan_meta_core::proto::{BucketRecord, Configure, GetBucket};
use xsan_meta_gateway::Bucket;

use crate::error::OrS3;

/// A document of a bucket.
pub trait Setting: Serialize + for<'xml> Deserialize<'xml> {
    /// Its name in the record of the bucket. It is stored, and must never change.
    const NAME: &str;
}

impl Setting for BucketLifecycleConfiguration {
    const NAME: &str = "lifecycle";
}

impl Setting for CORSConfiguration {
    const NAME: &str = "cors";
}

impl Setting for CreateBucketConfiguration {
    const NAME: &str = "location";
}

impl Setting for Tagging {
    const NAME: &str = "tagging";
}

/// Asks the service for the present record of a bucket.
pub async fn record(bucket: &Bucket) -> S3Result<BucketRecord> {
    Ok(bucket.call(GetBucket {}).await.or_s3()?.record.unwrap_or_default())
}

/// Returns a setting, if the bucket has it.
pub async fn load<T: Setting>(bucket: &Bucket) -> S3Result<Option<T>> {
    let text = record(bucket).await?.documents.remove(T::NAME);
    text.map(|text| T::deserialize(&mut Deserializer::new(&text)).map_err(S3Error::internal_error))
        .transpose()
}

/// The change that replaces a setting, or deletes it.
pub fn change<T: Setting>(setting: Option<&T>) -> Configure {
    let text = setting.map(|setting| {
        let mut text = Vec::new();
        setting.serialize(&mut Serializer::new(&mut text)).expect("a vector takes any text");
        text.into()
    });
    Configure { document: T::NAME.to_owned(), text, ..Configure::default() }
}

/// Replaces a setting, or deletes it.
pub async fn store<T: Setting>(bucket: &Bucket, setting: Option<&T>) -> S3Result {
    bucket.call(change(setting)).await.or_s3().map(drop)
}
