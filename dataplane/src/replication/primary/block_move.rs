//! Block move: the progress of one attempt to copy a block to another pool, and the times of the next attempts.
//!
//! `moves` lists the steps, reads the parts and writes the entries. This file knows no store and no frame.
//!
//! Invariant: a pass begins only when no part of the pass before is being read or sent.

use std::collections::BTreeMap;

use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, Layer, Lineage, Seq, Version};
use xsan_formats::units::{PageRange, UNITS_PER_BLOCK};

/// Parts of one block that are read or sent at the same time.
const PARTS_MAX: usize = 4;
/// After this time, the search does not wait for a block any more. It may free the space that the copy needs.
const SLOW_NS: u64 = 1_000_000_000;

/// The versions of a block's units, by layer.
pub(super) type Versions = BTreeMap<Layer, [Version; UNITS_PER_BLOCK]>;
/// Parts of a block, the next one last.
pub(super) type Parts = Vec<(Layer, PageRange)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pass {
    /// Everything is copied, while clients write.
    First,
    /// Writes wait, and those that had begun end.
    Locked,
    /// The units that clients have changed since are copied again.
    Last,
    /// The new group removes the parts that it has got. Clients write.
    Removal,
}

/// A block that is being copied to its new pool.
#[derive(Debug)]
pub(super) struct BlockMove {
    key: BlockKey,
    to: Lineage,
    token: u64,
    started_ns: u64,
    /// Parts that are not copied yet.
    left: Parts,
    /// The new group has removed the remains of an earlier attempt. No part is sent before.
    is_cleared: bool,
    /// Parts that are being read or sent.
    running: usize,
    failure: Option<Code>,
    pass: Pass,
    copied: Versions,
    marked: Option<Seq>,
}

impl BlockMove {
    /// Begins an attempt. The caller sends its first part: the removal of an earlier attempt's remains.
    pub fn new(
        key: BlockKey,
        to: Lineage,
        token: u64,
        pass: Pass,
        (left, copied): (Parts, Versions),
        now_ns: u64,
    ) -> Self {
        Self {
            key,
            to,
            token,
            started_ns: now_ns,
            left,
            is_cleared: false,
            running: 1,
            failure: None,
            pass,
            copied,
            marked: None,
        }
    }

    /// The block, with layer 0 for all its layers.
    pub const fn key(&self) -> BlockKey {
        self.key
    }

    /// The block of one layer in the new pool.
    pub const fn target(&self, layer: Layer) -> BlockKey {
        BlockKey { lineage: self.to, layer, ..self.key }
    }

    /// Tells this attempt from others.
    pub const fn token(&self) -> u64 {
        self.token
    }

    pub const fn pass(&self) -> Pass {
        self.pass
    }

    /// The versions of the units when the first pass began.
    pub const fn copied(&self) -> &Versions {
        &self.copied
    }

    /// The entry that marks the block as moved.
    pub const fn marked(&self) -> Option<Seq> {
        self.marked
    }

    /// The part that may be read now.
    pub fn next_part(&self) -> Option<(BlockKey, PageRange)> {
        let may_start = self.failure.is_none() && self.is_cleared && self.running < PARTS_MAX;
        let &(layer, pages) = self.left.last().filter(|_| may_start)?;
        Some((BlockKey { layer, ..self.key }, pages))
    }

    pub fn on_part_started(&mut self) {
        self.left.pop();
        self.running += 1;
    }

    pub fn on_part_ended(&mut self, result: Result<(), Code>) {
        self.running -= 1;
        self.failure = self.failure.or(result.err());
        // The first answer is the one to the removal.
        self.is_cleared = true;
    }

    /// The result of the present pass; `None` while it goes on.
    pub fn outcome(&self) -> Option<Result<(), Code>> {
        match self.failure {
            _ if self.running > 0 => None,
            Some(code) => Some(Err(code)),
            None => self.left.is_empty().then_some(Ok(())),
        }
    }

    pub fn lock(&mut self) {
        assert!(self.pass == Pass::First, "the lock follows the first pass");
        self.pass = Pass::Locked;
    }

    pub fn begin_last_pass(&mut self, changed: Parts) {
        assert!(self.pass == Pass::Locked, "writes wait during the last pass");
        (self.pass, self.left) = (Pass::Last, changed);
    }

    pub fn on_marked(&mut self, seq: Seq) {
        assert!(self.pass == Pass::Last, "a block has moved only after its last pass");
        assert!(self.outcome() == Some(Ok(())), "a block has moved only when the new group has all parts");
        self.marked = Some(seq);
    }

    /// Gives up the attempt. The caller sends the removal of its parts.
    pub fn begin_removal(&mut self, failure: Code) {
        assert!(self.running == 0, "no part arrives after the removal");
        (self.pass, self.failure, self.running) = (Pass::Removal, Some(failure), 1);
    }
}

/// The moves of one group.
#[derive(Debug, Default)]
pub(super) struct Moves {
    block: Option<BlockMove>,
    /// For each lineage whose last attempt failed, the time before which no block of it begins to move.
    again_ns: BTreeMap<Lineage, u64>,
    /// For each moving lineage, an entry of this epoch that follows the lineage's last trim.
    barriers: BTreeMap<Lineage, Seq>,
}

impl Moves {
    /// The attempt in progress.
    pub const fn block(&self) -> Option<&BlockMove> {
        self.block.as_ref()
    }

    pub const fn block_mut(&mut self) -> Option<&mut BlockMove> {
        self.block.as_mut()
    }

    pub fn begin(&mut self, block: BlockMove) {
        assert!(self.block.is_none(), "a group moves one block at a time");
        self.block = Some(block);
    }

    /// Returns whether an attempt was in progress.
    pub fn end(&mut self) -> bool {
        self.block.take().is_some()
    }

    /// Whether writes to `block` wait, because its last changes are being copied.
    pub fn locks(&self, block: BlockKey) -> bool {
        self.block()
            .is_some_and(|moving| moving.key == block && matches!(moving.pass, Pass::Locked | Pass::Last))
    }

    pub fn delay(&mut self, lineage: Lineage, until_ns: u64) {
        self.again_ns.insert(lineage, until_ns);
    }

    /// Whether the search should pass the lineage's blocks for now: an attempt has failed, or is slow.
    pub fn is_delayed(&mut self, lineage: Lineage, now_ns: u64) -> bool {
        self.again_ns.retain(|_, again_ns| now_ns < *again_ns);
        self.block().is_some_and(|moving| now_ns >= moving.started_ns + SLOW_NS)
            || self.again_ns.contains_key(&lineage)
    }

    pub fn barrier(&self, lineage: Lineage) -> Option<Seq> {
        self.barriers.get(&lineage).copied()
    }

    pub fn on_barrier(&mut self, lineage: Lineage, seq: Seq) {
        self.barriers.insert(lineage, seq);
    }

    pub fn begin_epoch(&mut self) {
        self.barriers.clear();
    }
}

#[cfg(any(test, feature = "testing"))]
impl Moves {
    /// `last`: the newest entry of the group.
    pub fn check_invariants(&self, last: Seq) {
        assert!(self.barriers.values().all(|seq| *seq <= last), "a barrier is an entry that exists");
        let Some(block) = &self.block else { return };
        assert!(block.key.layer == Layer(0), "a move takes all layers of its block");
        assert!(block.running <= PARTS_MAX, "the parts in flight are bounded");
        assert!(block.is_cleared || block.running == 1, "no part is sent before the removal is answered");
        assert!(block.marked <= Some(last), "the mark of a move is an entry that exists");
        assert!(block.marked.is_none() || block.pass == Pass::Last, "the mark follows the last pass");
        if block.pass == Pass::Locked || block.marked.is_some() {
            assert!(block.outcome() == Some(Ok(())), "a pass ends only when the new group has all its parts");
        }
    }
}
