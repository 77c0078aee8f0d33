//! Operations: the device operations that a store has started, each with its purpose.
//!
//! Every part of the store starts its operations here. `engine` passes them on, and routes their completions.
//!
//! Invariant: each operation has a number of its own, and completes once.

use xsan_formats::ids::{BlockKey, GroupId};

use super::destage::Unpack;
use super::hangs::{Hangs, Lane};
use super::joined::Part;
use super::unflushed::Unflushed;
use crate::disk::buffers::BufferMut;
use crate::hash::DeterministicMap;
use crate::io::{DeviceRole, DiskAction, Parts};

/// The purpose of a device operation in flight.
#[derive(Debug)]
pub(super) enum DeviceOperation {
    Batch {
        position: u64,
    },
    ClientFlush {
        covered: u64,
    },
    Read {
        read: u64,
        segment: usize,
        /// It has waited for the share of its priority.
        is_queued: bool,
    },
    JoinedRead {
        parts: Vec<Part>,
        is_queued: bool,
    },
    CacheFill {
        slot: u32,
        generation: u32,
    },
    Discard {
        units: std::ops::Range<u32>,
    },
    /// A read of the loader, for this block.
    Load(GroupId, BlockKey),
    SummaryErased,
    /// The flush after that. The store then fails.
    LastFlush,
    /// The first slot of the sheet, and the blocks of the cycle that change it.
    SheetRead {
        slot: u32,
        blocks: Vec<usize>,
    },
    PackWrite,
    /// Has the buffer for the plain unit.
    UnpackRead(Box<(Unpack, BufferMut)>),
    UnpackWrite,
    Repair {
        repair: u64,
    },
    DestageRead {
        run: u64,
        piece: usize,
    },
    DestageWrite {
        run: u64,
    },
    /// A flush for which nothing waits.
    CapacityFlush,
    /// A write of a destage cycle: a block record, a checkpoint, or zeroes.
    CycleWrite,
    /// A flush of a destage cycle. `covered` is the journal position it covers, if it flushes the journal.
    CycleFlush {
        covered: Option<u64>,
    },
}

#[derive(Debug, Default)]
pub(super) struct Operations {
    /// Each has its lane once the device has got it.
    in_flight: DeterministicMap<u64, (DeviceOperation, Option<Lane>)>,
    hangs: Hangs,
    next_id: u64,
    /// The operations of this turn, in order.
    actions: Vec<DiskAction>,
    /// The device of each flush in flight.
    flushes: Vec<(u64, DeviceRole)>,
    capacity: Unflushed,
    cache: Unflushed,
}

impl Operations {
    pub fn read(&mut self, purpose: DeviceOperation, device: DeviceRole, offset: u64, buffer: BufferMut) {
        let id = self.register(purpose);
        self.submit(DiskAction::Read { id, device, offset, buffer });
    }

    pub fn write(
        &mut self,
        purpose: DeviceOperation,
        device: DeviceRole,
        offset: u64,
        parts: impl Into<Parts>,
    ) {
        let parts = parts.into();
        let is_append = matches!(purpose, DeviceOperation::Batch { .. });
        self.unflushed(device).on_write(parts.iter().map(|part| part.len()).sum(), is_append);
        let id = self.register(purpose);
        self.submit(DiskAction::Write { id, device, offset, parts });
    }

    pub fn flush(&mut self, purpose: DeviceOperation, device: DeviceRole) {
        let id = self.register(purpose);
        self.unflushed(device).on_flush();
        self.flushes.push((id, device));
        self.submit(DiskAction::Flush { id, device });
    }

    pub const fn unflushed(&mut self, device: DeviceRole) -> &mut Unflushed {
        if matches!(device, DeviceRole::Capacity) { &mut self.capacity } else { &mut self.cache }
    }

    pub const fn all_unflushed(&mut self) -> [&mut Unflushed; 2] {
        [&mut self.capacity, &mut self.cache]
    }

    /// Returns the number of a new operation. The caller submits it, now or in a later turn.
    pub fn register(&mut self, purpose: DeviceOperation) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        self.in_flight.insert(id, (purpose, None));
        id
    }

    pub fn submit(&mut self, action: DiskAction) {
        self.actions.push(action);
    }

    /// # Panics
    /// Panics if the operation is not in flight.
    pub fn complete(&mut self, id: u64) -> DeviceOperation {
        if let Some(at) = self.flushes.iter().position(|(flush, _)| *flush == id) {
            let (_, device) = self.flushes.swap_remove(at);
            self.unflushed(device).on_flushed();
        }
        let (purpose, lane) = self.in_flight.remove(&id).expect("each operation completes once");
        lane.into_iter().for_each(|lane| self.hangs.on_completed(lane));
        purpose
    }

    pub const fn hanging_device(&self) -> Option<DeviceRole> {
        self.hangs.hanging()
    }

    pub const fn has_actions(&self) -> bool {
        !self.actions.is_empty()
    }

    /// Ends a turn.
    pub fn take_actions(&mut self, now_ns: u64, out: &mut Vec<DiskAction>) {
        self.hangs.on_turn(now_ns);
        for action in &self.actions {
            let Some(lane) = Lane::of(action) else { continue };
            self.in_flight.get_mut(&action.id()).expect("it was registered").1 = Some(lane);
            self.hangs.on_submitted(lane);
        }
        out.append(&mut self.actions);
    }

    /// Takes this turn's operations on one device. The caller completes them itself.
    pub fn take_actions_of(&mut self, device: DeviceRole) -> Vec<DiskAction> {
        self.actions.extract_if(.., |action| action.device() == device).collect()
    }

    /// Drops this turn's operations after the store has failed.
    pub fn drop_actions(&mut self) {
        self.actions.clear();
    }
}

#[cfg(any(test, feature = "testing"))]
impl Operations {
    pub fn in_flight(&self) -> impl Iterator<Item = &DeviceOperation> {
        self.in_flight.values().map(|(purpose, _)| purpose)
    }
}
