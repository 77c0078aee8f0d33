//! Views of virtual machines, of their disks, and of their holds on volumes.

use serde::Serialize;
use xsan_protocol::proto::{
    Guest, GuestDisk, GuestPriority, GuestStatus, HoldMode, HoldStatus, SnapshotGuestReply,
};

use super::snapshot::SnapshotView;

/// A virtual machine that uses volumes.
#[derive(Clone, Debug, Serialize)]
pub struct VmView<'a> {
    pub vm: &'a str,
    pub node: &'a str,
    pub state: &'a str,
    pub disks: Vec<DiskView<'a>>,
    pub saved: bool,
    pub protected: bool,
    /// `None`: the cluster has no record of it on this host.
    pub record: Option<RecordView<'a>>,
}

/// The cluster's record of a virtual machine.
#[derive(Clone, Debug, Serialize)]
pub struct RecordView<'a> {
    pub uuid: &'a str,
    pub memory_bytes: u64,
    pub priority: &'static str,
    pub apart_from: &'a [String],
    /// Whether XSAN keeps it running.
    pub wanted: bool,
    pub starting: bool,
    pub failures: &'a [String],
    pub moving_to: Option<&'a str>,
    pub move_error: Option<&'a str>,
    pub evacuated_from: Option<&'a str>,
    /// Why no other host could restart it now.
    pub obstacles: &'a [String],
}

impl<'a> RecordView<'a> {
    /// Creates the view.
    pub fn of(status: &'a GuestStatus) -> Self {
        let known = |text: &'a str| Some(text).filter(|text| !text.is_empty());
        Self {
            uuid: &status.uuid,
            memory_bytes: status.memory_bytes,
            priority: priority_name(status.priority()),
            apart_from: &status.apart_from,
            wanted: status.is_wanted,
            starting: status.is_starting,
            failures: &status.failures,
            moving_to: known(&status.moving_to),
            move_error: known(&status.move_error),
            evacuated_from: known(&status.evacuated_from),
            obstacles: &status.obstacles,
        }
    }
}

/// Returns the word for the priority of a restart.
pub const fn priority_name(priority: GuestPriority) -> &'static str {
    match priority {
        GuestPriority::High => "high",
        GuestPriority::Normal => "normal",
        GuestPriority::Low => "low",
    }
}

impl<'a> VmView<'a> {
    /// Creates the view.
    pub fn of(guest: &'a Guest) -> Self {
        Self {
            vm: &guest.name,
            node: &guest.node,
            state: &guest.state,
            disks: guest.disks.iter().map(DiskView::of).collect(),
            saved: guest.has_saved_memory,
            protected: guest.status.as_ref().is_some_and(|status| status.is_protected),
            record: guest.status.as_ref().map(RecordView::of),
        }
    }
}

/// A disk of a virtual machine.
#[derive(Clone, Debug, Serialize)]
pub struct DiskView<'a> {
    pub target: &'a str,
    pub volume: &'a str,
    pub bus: &'a str,
    pub format: &'a str,
    pub backing: &'a [String],
}

impl<'a> DiskView<'a> {
    /// Creates the view.
    pub fn of(disk: &'a GuestDisk) -> Self {
        Self {
            target: &disk.target,
            volume: &disk.volume,
            bus: &disk.bus,
            format: &disk.format,
            backing: &disk.backing,
        }
    }
}

/// The snapshots of the disks of a virtual machine.
#[derive(Clone, Debug, Serialize)]
pub struct VmSnapshotView<'a> {
    pub vm: &'a str,
    pub frozen: bool,
    pub snapshots: Vec<SnapshotView<'a>>,
    pub left_out: &'a [String],
}

impl<'a> VmSnapshotView<'a> {
    /// Creates the view.
    pub fn of(vm: &'a str, taken: &'a SnapshotGuestReply) -> Self {
        Self {
            vm,
            frozen: taken.not_frozen.is_empty(),
            snapshots: taken.snapshots.iter().map(SnapshotView::of).collect(),
            left_out: &taken.left_out,
        }
    }
}

/// The hold of a virtual machine. The fields are sorted by name, like those of `VolumeView`.
#[derive(Clone, Debug, Serialize)]
pub struct HoldView<'a> {
    pub lost: bool,
    pub mode: &'static str,
    pub node: &'a str,
    pub saved: bool,
    pub uuid: String,
    pub vm: String,
}

impl<'a> HoldView<'a> {
    /// Creates the view.
    pub fn of(status: &'a HoldStatus) -> Self {
        let hold = status.hold.clone().unwrap_or_default();
        Self {
            lost: hold.is_lost,
            mode: mode_name(hold.mode()),
            node: &status.node,
            saved: hold.is_saved,
            uuid: hold.uuid,
            vm: hold.guest,
        }
    }
}

/// Returns the word for the mode of a hold.
pub const fn mode_name(mode: HoldMode) -> &'static str {
    match mode {
        HoldMode::Read => "read-only",
        HoldMode::Shared => "shared",
        HoldMode::Exclusive => "exclusive",
    }
}
