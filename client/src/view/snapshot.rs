//! Views of snapshots.

use serde::Serialize;
use xsan_protocol::proto::{ExpiringSnapshot, SnapshotStatus};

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
    /// The schedule of its volume deletes it.
    pub is_scheduled: bool,
    /// The same for the snapshots that were taken at one point in time.
    pub point_id: String,
    /// Only the scheduled snapshots of a deleted volume have it.
    pub kept_until_unix_ms: Option<u64>,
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
            is_scheduled: status.is_scheduled,
            point_id: id(status.point_id),
            kept_until_unix_ms: status.kept_until_unix_ms,
        }
    }
}

/// A volume or policy after a change, and the snapshots that its new schedule ends earlier than the old one.
#[derive(Clone, Debug, Serialize)]
pub struct RescheduledView<'a, T> {
    #[serde(flatten)]
    pub changed: T,
    pub expiring_snapshots: Vec<ExpiringView<'a>>,
}

/// A snapshot that a new schedule ends earlier than the old one.
#[derive(Clone, Debug, Serialize)]
pub struct ExpiringView<'a> {
    pub name: &'a str,
    pub new_end_unix_ms: u64,
    /// Null: the old schedule never deletes it.
    pub old_end_unix_ms: Option<u64>,
    /// It stays until the old end, because its deletion was not confirmed.
    pub is_spared: bool,
}

impl<'a, T> RescheduledView<'a, T> {
    /// Creates the view.
    pub fn of(changed: T, snapshots: &'a [ExpiringSnapshot]) -> Self {
        let view = |one: &'a ExpiringSnapshot| ExpiringView {
            name: &one.name,
            new_end_unix_ms: one.new_end_unix_ms,
            old_end_unix_ms: one.old_end_unix_ms,
            is_spared: one.is_spared,
        };
        Self { changed, expiring_snapshots: snapshots.iter().map(view).collect() }
    }
}
