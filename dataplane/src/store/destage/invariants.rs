//! Checks that the state of a destage cycle fits its phase, for `store::invariants`.

use std::ops::RangeInclusive;

use super::{Destage, Phase};
use crate::store::index::Snapshot;

impl Destage {
    /// `tails`: the positions to which the tail of the journal may move.
    pub fn check_invariants(&self, tails: RangeInclusive<u64>) {
        let (has_checkpoint, is_flushing) = match self.phase {
            Phase::Idle | Phase::Copy | Phase::Records | Phase::ZeroSlots => (false, false),
            Phase::FlushCapacity => (false, true),
            Phase::Checkpoint => (true, false),
            Phase::FlushJournal | Phase::FlushRecords | Phase::FlushZeroes | Phase::FlushCheckpoint => {
                (true, true)
            }
        };
        assert!(self.checkpoint.is_some() == has_checkpoint, "a checkpoint is made with the flush before it");
        assert!(!is_flushing || self.left > 0, "a phase ends with its last flush");
        if let Some(checkpoint) = &self.checkpoint {
            assert!(checkpoint.number == self.checkpoint_number + 1, "no checkpoint is skipped");
            assert!(tails.contains(&checkpoint.tail), "a checkpoint frees only durable batches");
        }
        if self.phase != Phase::Copy {
            assert!(self.pages_in_flight + self.unpacking == 0, "pages are copied only between the flushes");
            let is_copied = self.runs.is_empty() && self.unpacks.is_empty();
            assert!(is_copied || self.before_copy, "the records follow the last copied page");
        }
        if self.phase != Phase::Copy && !self.before_copy {
            assert!(self.unloaded.is_empty() && self.loading == 0, "records have all their checksums");
        }
        assert!(
            self.phase == Phase::Records || self.sheets.is_empty(),
            "sheets are written with their records"
        );
        if self.phase == Phase::Idle {
            assert!(self.blocks.is_empty(), "a cycle retires all its blocks");
            assert!(self.left == 0, "a cycle ends with its last operation");
        }
    }

    /// Compares the counters with the device operations that are in flight.
    pub fn check_operations(&self, of_cycle: usize, unpacks: usize) {
        assert!(of_cycle == self.left, "a cycle counts its writes and flushes");
        assert!(unpacks == self.unpacking, "a cycle counts the operations that unpack");
    }

    pub fn is_copying(&self, run: u64) -> bool {
        self.copying.contains_key(&run)
    }

    /// The blocks of the cycle.
    pub fn snapshots(&self) -> &[Snapshot] {
        &self.blocks
    }
}
