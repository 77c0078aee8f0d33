//! The values that reads of snapshots returned. The ledger checks that each snapshot shows one point in time.
//!
//! A snapshot was taken between the commits that begin and end its request. If it holds a write, it was taken
//! after that write had begun. So each read of it counts as a read of the volume in the rest of that time.
//! A snapshot that holds a later write but not an earlier one then contradicts the history.

use std::collections::BTreeMap;

use xsan_dataplane::testing::Span;
use xsan_formats::ids::VolumeHandle;

use super::{SECTORS_PER_PAGE, Sector};
use crate::plan::Plan;

/// Content that reads of one snapshot returned.
#[derive(Debug, Default)]
pub struct Content {
    /// When it was taken. `None` after a power loss of all hosts, which starts a new history.
    pub taken: Option<Span>,
    pub values: BTreeMap<Sector, u64>,
}

/// All snapshots, by their handles.
#[derive(Debug, Default)]
pub struct Snapshots {
    /// Requests that have begun, and when.
    begun: BTreeMap<u64, u64>,
    pub contents: BTreeMap<VolumeHandle, Content>,
}

impl Snapshots {
    pub fn begin(&mut self, request: u64, moment: u64) {
        self.begun.entry(request).or_insert(moment);
    }

    pub fn end(&mut self, request: u64, handle: VolumeHandle, moment: u64) {
        let taken = self.begun.get(&request).map(|start| Span { start: *start, end: moment });
        self.contents.insert(handle, Content { taken, values: BTreeMap::new() });
    }

    /// Whether clients have read all of a snapshot.
    pub fn is_read(&self, handle: VolumeHandle, plan: &Plan) -> bool {
        let sectors = plan.blocks as usize * usize::from(plan.pages_used * SECTORS_PER_PAGE);
        self.contents.get(&handle).is_some_and(|content| content.values.len() == sectors)
    }

    /// All hosts lost power. Snapshots may have lost writes that were not flushed, like the volume.
    pub fn blackout(&mut self) {
        self.begun.clear();
        for content in self.contents.values_mut() {
            *content = Content::default();
        }
    }

    /// Records a read. Returns an error if an earlier read of the same snapshot returned another value.
    pub fn read(&mut self, handle: VolumeHandle, sector: Sector, value: u64) -> Result<(), String> {
        let Some(content) = self.contents.get_mut(&handle) else { return Ok(()) };
        let first = *content.values.entry(sector).or_insert(value);
        if first == value {
            return Ok(());
        }
        Err(format!("snapshot {handle} sector {sector:?} has changed from {first} to {value}"))
    }
}
