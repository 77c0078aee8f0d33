//! The view of a snapshot.

use serde::Serialize;
use xsan_protocol::proto::SnapshotStatus;

use super::id;
use super::vm::HoldView;

/// A snapshot, with its clones and clients.
#[derive(Clone, Debug, Serialize)]
pub struct SnapshotView<'a> {
    pub volume: String,
    pub name: String,
    pub size_bytes: u64,
    pub created_unix_ms: u64,
    pub content_id: String,
    pub holds: Vec<HoldView<'a>>,
    pub clones: &'a [String],
    pub attached: &'a [String],
    pub used_bytes: Option<u64>,
    pub freed_bytes: Option<u64>,
}

impl<'a> SnapshotView<'a> {
    /// Creates the view.
    pub fn of(status: &'a SnapshotStatus) -> Self {
        let snapshot = status.snapshot.clone().unwrap_or_default();
        Self {
            volume: snapshot.name.split('@').next().unwrap_or_default().to_owned(),
            name: snapshot.name,
            size_bytes: snapshot.size_bytes,
            created_unix_ms: snapshot.created_unix_ms,
            content_id: id(status.content_id),
            holds: status.holds.iter().map(HoldView::of).collect(),
            clones: &status.clones,
            attached: &status.attached,
            used_bytes: status.used_bytes,
            freed_bytes: status.freed_bytes,
        }
    }
}
