//! Views of objects.

use serde::Serialize;
use xsan_protocol::proto::{ObjectInfo, Sibling};

use super::unless_empty;

/// A key with its values.
#[derive(Clone, Debug, Serialize)]
pub struct ObjectView<'a> {
    pub bucket: &'a str,
    pub key: &'a str,
    /// Covers all siblings.
    pub version: Option<&'a str>,
    /// Of the newest sibling.
    pub size_bytes: Option<u64>,
    /// Of the newest sibling.
    pub modified_unix_ms: Option<u64>,
    /// The newest one is first.
    pub siblings: Vec<SiblingView<'a>>,
}

impl<'a> ObjectView<'a> {
    /// Creates the view.
    pub fn of(bucket: &'a str, info: &'a ObjectInfo) -> Self {
        Self {
            bucket,
            key: &info.key,
            version: unless_empty(&info.version),
            size_bytes: info.siblings.first().map(|newest| newest.size_bytes),
            modified_unix_ms: info.siblings.first().map(|newest| newest.modified_unix_ms),
            siblings: info.siblings.iter().map(SiblingView::of).collect(),
        }
    }
}

/// One value of a key.
#[derive(Clone, Debug, Serialize)]
pub struct SiblingView<'a> {
    /// Covers this value only.
    pub version: &'a str,
    pub size_bytes: u64,
    pub modified_unix_ms: u64,
    pub etag: &'a str,
    pub client_id: Option<&'a str>,
    pub content_type: Option<&'a str>,
}

impl<'a> SiblingView<'a> {
    /// Creates the view.
    pub fn of(sibling: &'a Sibling) -> Self {
        Self {
            version: &sibling.version,
            size_bytes: sibling.size_bytes,
            modified_unix_ms: sibling.modified_unix_ms,
            etag: &sibling.etag,
            client_id: unless_empty(&sibling.client_id),
            content_type: unless_empty(&sibling.content_type),
        }
    }
}

/// A key after a put or get.
#[derive(Clone, Debug, Serialize)]
pub struct TransferView<'a> {
    #[serde(flatten)]
    pub object: ObjectView<'a>,
    /// The value that was written or read. It is null after a put if a concurrent write has replaced it at once.
    pub value: Option<SiblingView<'a>>,
}

impl<'a> TransferView<'a> {
    /// Creates the view.
    pub fn of(bucket: &'a str, info: &'a ObjectInfo, value: Option<&'a Sibling>) -> Self {
        Self { object: ObjectView::of(bucket, info), value: value.map(SiblingView::of) }
    }
}

/// A key after a delete.
#[derive(Clone, Debug, Serialize)]
pub struct DeletedView<'a> {
    /// `BUCKET/KEY`.
    pub deleted: String,
    /// The values that the delete has not named, and that therefore remain.
    pub siblings: Vec<SiblingView<'a>>,
}

impl<'a> DeletedView<'a> {
    /// Creates the view.
    pub fn of(bucket: &str, key: &str, left: &'a ObjectInfo) -> Self {
        Self {
            deleted: format!("{bucket}/{key}"),
            siblings: left.siblings.iter().map(SiblingView::of).collect(),
        }
    }
}
