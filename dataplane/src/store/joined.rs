//! Joined reads: the parts of a read through several layers that lie close together share one read of the device.
//!
//! The pages of the lowest layer are interrupted only by those that newer layers have. The pages of a closed layer share
//! a capacity unit (`interleave`). So a large read costs about one device read for each layer.
//!
//! Invariant: only a part that was read alone counts as unreadable. The pages between two parts do not matter.

use xsan_formats::limits::FRAME_DATA_MAX;
use xsan_formats::policy::Priority;
use xsan_formats::units::UNIT_SIZE;

use super::engine::{Store, read_buffer};
use super::operations::DeviceOperation;
use crate::disk::buffers::{BufferMut, Claim};
use crate::io::{DeviceRole, DiskError, DiskOk};

/// Most bytes between two parts. Reading them is cheaper than another request.
const GAP_MAX: u64 = UNIT_SIZE as u64;

/// A segment of a read, on the capacity device.
#[derive(Debug)]
pub struct Part {
    pub read: u64,
    pub segment: usize,
    pub offset: u64,
    pub buffer: BufferMut,
    pub priority: Option<Priority>,
}

impl Part {
    fn end(&self) -> u64 {
        self.offset + self.buffer.len() as u64
    }
}

impl Store {
    /// Issues the parts that this turn has collected.
    pub(super) fn issue_parts(&mut self) {
        let mut parts = std::mem::take(&mut self.reads.parts);
        parts.sort_by_key(|part| std::cmp::Reverse(part.offset));
        while let Some(first) = parts.pop() {
            let (start, mut end, priority) = (first.offset, first.end(), first.priority);
            let mut joined = vec![first];
            while let Some(next) = parts.pop_if(|next| {
                next.offset <= end + GAP_MAX
                    && next.end() <= start + FRAME_DATA_MAX as u64
                    && next.priority == priority
            }) {
                end = end.max(next.end());
                joined.push(next);
            }
            match (joined.len() > 1)
                .then(|| self.pool.alloc_for(Claim::Request, (end - start) as usize))
                .flatten()
            {
                Some(buffer) => {
                    let purpose =
                        DeviceOperation::JoinedRead { parts: joined, is_queued: priority.is_some() };
                    self.submit_read(purpose, (DeviceRole::Capacity, start), buffer, priority);
                }
                None => joined.into_iter().for_each(|part| self.issue_alone(part)),
            }
        }
    }

    fn issue_alone(&mut self, Part { read, segment, offset, buffer, priority }: Part) {
        let purpose = DeviceOperation::Read { read, segment, is_queued: priority.is_some() };
        self.submit_read(purpose, (DeviceRole::Capacity, offset), buffer, priority);
    }

    pub(super) fn on_joined_read(&mut self, parts: Vec<Part>, result: Result<DiskOk, DiskError>) {
        if self.failed {
            return;
        }
        let Ok(all) = result.map(read_buffer) else {
            return parts.into_iter().for_each(|part| self.issue_alone(part));
        };
        let start = parts[0].offset;
        for Part { read, segment, offset, mut buffer, .. } in parts {
            let bytes = &all[(offset - start) as usize..][..buffer.len()];
            buffer.copy_from_slice(bytes);
            self.counters.copied_bytes += bytes.len() as u64;
            self.on_read(read, segment, Ok(DiskOk::Read(buffer)));
        }
    }
}
