//! The point of a bucket. `chunks` has its form.
//!
//! The first `Entry` of its tree has the settings. Each further one is a value or a delete marker. They are in the order
//! of their keys, and the oldest one of a key is first.
//!
//! A bucket has no snapshots. So a point has each key as it was at some moment of the backup.

mod restore;
mod save;

use prost::Message;
use xsan_client::Bucket;
use xsan_protocol::proto::{SavedBucket, SavedValue};

pub use restore::{check, restore};
pub use save::save;

use super::chunks::{Chunk, TreeEntry};
use crate::error::TransferError;

#[derive(Clone, PartialEq, Message)]
pub struct Entry {
    #[prost(message, required, tag = "1")]
    value: SavedValue,
    /// That of `GetObjectReply`.
    #[prost(bytes = "vec", tag = "2")]
    layout: Vec<u8>,
    #[prost(message, repeated, tag = "3")]
    chunks: Vec<Chunk>,
    #[prost(message, optional, boxed, tag = "4")]
    settings: Option<Box<SavedBucket>>,
    /// With the settings: the number of `Conflicts` in the API.
    #[prost(int32, tag = "5")]
    conflicts: i32,
}

impl TreeEntry for Entry {
    fn chunks(&self) -> &[Chunk] {
        &self.chunks
    }

    fn size_bytes(&self) -> u64 {
        self.value.size_bytes
    }
}

/// Returns the key that shows a restore that has not ended.
async fn find_mark(bucket: &Bucket) -> Result<Option<String>, TransferError> {
    let SavedBucket { restore_key: key, awaits_mark, .. } = bucket.saved().await?;
    let is_marked = awaits_mark || !key.is_empty() && has(bucket, &key).await?;
    Ok(is_marked.then_some(key))
}

async fn has(bucket: &Bucket, key: &str) -> Result<bool, TransferError> {
    Ok(bucket.list(key, "", 1).await?.objects.pop().is_some_and(|object| object.key == key))
}

/// Puts the values of one key into the order of a point.
fn oldest_first(mut values: Vec<SavedValue>) -> Vec<SavedValue> {
    values.sort_by_key(|value| value.id);
    values.dedup_by_key(|value| value.id);
    values
}

async fn values_of(bucket: &Bucket, key: &str) -> Result<Vec<SavedValue>, TransferError> {
    let (mut values, mut after) = (Vec::new(), None);
    loop {
        // Most keys have one value, but may be the prefix of many others.
        let page = bucket.list_values(key, after, values.len().max(2) as u32).await?;
        values.extend(page.values.into_iter().filter(|value| value.key == key));
        after = page.next.filter(|next| next.key == key);
        if after.is_none() {
            return Ok(oldest_first(values));
        }
    }
}
