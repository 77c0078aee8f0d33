//! Scrub: the primary walks over its group and compares the replicas; a deep scrub also reads all data.
//!
//! 1. Light: the versions of a batch of blocks are compared with every other acting member.
//!    Each member answers from exactly the state that the primary compared, as learners do (`learner`).
//! 2. Deep: then every replica reads the data of the batch, range by range (`check`).
//! 3. In a pool with a code, an audit of the keepers follows (`cold::audit`).
//!
//! Only damaged pages are overwritten, with content that matches their own checksums.
//! A replica is rebuilt only when every difference is a write that it lacks.
//! Other differences are reported and left alone: versions do not say which replica is right.
//! Learners are not scrubbed, because resync compares them anyway.
//!
//! Invariant: one batch of versions and one range of pages are in memory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use xsan_formats::ids::{BlockKey, NodeId, Version};
use xsan_formats::units::{PAGES_PER_UNIT, PageRange, UNITS_PER_BLOCK};
use xsan_formats::wire::header::Opcode;
use xsan_formats::wire::replication::{BlockDigest, BlockVersions, block_digest};
use zerocopy::IntoBytes;

use super::Primary;
use super::check::Check;
use super::resync::COMPARE_BLOCKS;
use crate::net::frame::Frame;
use crate::replication::action::Change;
use crate::replication::context::Context;
use crate::replication::frames::{self, KEY_MAX};
use crate::replication::scrubber::{ScrubFindings, ScrubOrder, ScrubOutcome};
use crate::store::StoreView;

/// Units read at once: small enough not to hold up other reads.
const RANGE_UNITS: usize = 2;
/// The comparison of a batch takes this much of the scrub's rate.
const COMPARE_BYTES: usize = 64 << 10;
/// If its group is unstable for this long, a scrub lets other scrubs run, and starts again later.
const BLOCKED_MAX_NS: u64 = 10_000_000_000;
/// A question without an answer is repeated after this time.
const ASK_AGAIN_NS: u64 = 5_000_000_000;

/// Differences between the primary and one member.
#[derive(Debug, Default)]
struct Differences {
    /// Units whose newest write the member lacks.
    behind: u64,
    /// Units whose versions do not say which replica is right.
    unclear: u64,
}

#[derive(Debug)]
pub(super) enum Step {
    /// The next step compares a batch of blocks.
    Compare,
    Comparing {
        number: u64,
        since_ns: u64,
        waiting: Vec<NodeId>,
    },
    /// The next step checks a range of the batch.
    Check,
    Checking(Check),
    /// The replicas are scrubbed, and the fragments follow.
    Fragments,
}

/// A scrub of one group in progress.
#[derive(Debug)]
pub(super) struct Scrub {
    pub order: ScrubOrder,
    pub findings: ScrubFindings,
    pub step: Step,
    /// First key of the batch.
    from: BlockKey,
    /// The batch with the primary's versions.
    blocks: BTreeMap<BlockKey, [Version; UNITS_PER_BLOCK]>,
    /// Every member has compared the batch up to this key.
    end: BlockKey,
    differences: BTreeMap<NodeId, Differences>,
    pub ranges: VecDeque<(BlockKey, PageRange)>,
    /// Number of checks of the first range so far.
    pub checks: u32,
    /// Damaged pages of the first range at its last check.
    pub damaged: BTreeSet<(NodeId, u16)>,
    /// Pages of the first range that were repaired here.
    pub repaired: BTreeSet<u16>,
    /// The next check starts after this time.
    pub resume_ns: u64,
    /// Since when the group is unstable.
    blocked_ns: Option<u64>,
}

impl Scrub {
    fn new(order: ScrubOrder) -> Self {
        Self {
            order,
            findings: ScrubFindings::default(),
            step: Step::Compare,
            from: BlockKey::default(),
            blocks: BTreeMap::new(),
            end: KEY_MAX,
            differences: BTreeMap::new(),
            ranges: VecDeque::new(),
            checks: 0,
            damaged: BTreeSet::new(),
            repaired: BTreeSet::new(),
            resume_ns: 0,
            blocked_ns: None,
        }
    }

    /// The acting set has changed. A member that left is rebuilt before it acts again.
    pub fn on_acting(&mut self, acts: impl Fn(NodeId) -> bool) {
        self.differences.retain(|node, _| acts(*node));
        self.step_back();
    }

    /// Repeats the last request, because its answer will not arrive.
    pub fn step_back(&mut self) {
        match self.step {
            Step::Comparing { .. } => self.step = Step::Compare,
            Step::Checking(_) => self.step = Step::Check,
            Step::Compare | Step::Check | Step::Fragments => {}
        }
    }

    fn is_silent(&self, now_ns: u64) -> bool {
        let since_ns = match &self.step {
            Step::Comparing { since_ns, .. } => *since_ns,
            Step::Checking(check) => check.since_ns,
            Step::Compare | Step::Check | Step::Fragments => return false,
        };
        now_ns.saturating_sub(since_ns) >= ASK_AGAIN_NS
    }

    /// Reads the versions of the next batch, and returns their digests.
    fn begin_batch(&mut self, view: &dyn StoreView) -> Vec<BlockDigest> {
        let group = self.order.group;
        let found = view.blocks_after(group, frames::predecessor(self.from), COMPARE_BLOCKS);
        self.blocks = found.iter().map(|(key, _)| (*key, view.unit_versions(group, *key))).collect();
        let last = found.last().map(|(key, _)| *key);
        self.end = if found.len() < COMPARE_BLOCKS { KEY_MAX } else { last.unwrap_or(KEY_MAX) };
        let digest = |(key, versions): (&BlockKey, &[Version; UNITS_PER_BLOCK])| {
            BlockDigest::new(*key, block_digest(versions))
        };
        let mut list: Vec<BlockDigest> = self.blocks.iter().map(digest).collect();
        if last != Some(self.end) {
            list.push(BlockDigest::new(self.end, 0));
        }
        list
    }

    /// Notes how the batch differs at `node`.
    fn on_differing(&mut self, node: NodeId, list: &[BlockVersions], covered: BlockKey) {
        self.end = self.end.min(covered.max(self.from));
        for block in list {
            let ours = self.blocks.get(&block.key()).copied().unwrap_or([Version::ZERO; UNITS_PER_BLOCK]);
            let theirs = block.versions();
            for (unit, (ours, theirs)) in
                ours.into_iter().zip(theirs).enumerate().filter(|(_, (a, b))| a != b)
            {
                tracing::error!(
                    group = %self.order.group, block = %block.key(), unit, %node, %ours, %theirs,
                    "a member has another version of a unit"
                );
                // Zeroes have no version, so they may be older or newer.
                let known = ours != Version::UNKNOWN && ours != Version::ZERO && theirs != Version::ZERO;
                // A stub follows its write, and each trim of it clears bits.
                let order = |version: Version| (version.untagged(), version.tag().map(u16::count_zeros));
                let of_node = self.differences.entry(node).or_default();
                if known && (theirs == Version::UNKNOWN || order(theirs) < order(ours)) {
                    of_node.behind += 1;
                } else {
                    of_node.unclear += 1;
                }
                self.findings.differences += 1;
            }
        }
    }

    /// Every member has compared the batch: a deep scrub lists the ranges to read.
    fn end_comparison(&mut self) {
        let end = self.end;
        self.blocks.retain(|key, _| *key <= end);
        self.findings.blocks += self.blocks.len() as u64;
        for (key, versions) in std::mem::take(&mut self.blocks) {
            if !self.order.deep {
                continue;
            }
            for (index, units) in versions.chunks(RANGE_UNITS).enumerate() {
                if units.iter().any(|version| *version != Version::ZERO && !version.is_cold()) {
                    let first = index * RANGE_UNITS * PAGES_PER_UNIT;
                    let pages = PageRange::new(first as u16, (units.len() * PAGES_PER_UNIT) as u16);
                    self.ranges.push_back((key, pages));
                }
            }
        }
        self.step = Step::Check;
    }

    /// Moves on to the next batch; `false` when this was the last one.
    fn next_batch(&mut self) -> bool {
        self.step = Step::Compare;
        frames::successor(self.end).map(|next| self.from = next).is_some()
    }

    /// Moves on to the next range.
    pub fn next_range(&mut self) {
        self.ranges.pop_front();
        self.damaged.clear();
        self.repaired.clear();
        self.checks = 0;
        self.step = Step::Check;
    }
}

impl Primary {
    /// Whether the group is stable: active and settled, with no replica missing or being rebuilt.
    pub fn can_scrub(&self, context: &Context<'_>) -> bool {
        self.is_active()
            && self.settling.is_settled()
            && self.learners.is_empty()
            && self.members.iter().all(|member| member.synced)
            && !context.shared.has_failed(self.replica.store)
    }

    pub fn start_scrub(&mut self, context: &mut Context<'_>, order: ScrubOrder) {
        if order.deep {
            self.damage.clear();
        }
        self.scrub = Some(Box::new(Scrub::new(order)));
        context.shared.scrubber.running = Some(order);
        context.shared.ticking.insert(self.id);
    }

    /// Ends the scrub in progress without an outcome.
    pub fn stop_scrub(&mut self, context: &mut Context<'_>) {
        if self.scrub.take().is_some() {
            context.shared.scrubber.running = None;
        }
    }

    /// Continues the scrub as far as possible.
    pub(super) fn continue_scrub(&mut self, context: &mut Context<'_>) {
        let ready = self.can_scrub(context);
        let Some(scrub) = &mut self.scrub else { return };
        if !ready {
            let since_ns = *scrub.blocked_ns.get_or_insert(context.now_ns);
            if context.now_ns.saturating_sub(since_ns) >= BLOCKED_MAX_NS {
                self.stop_scrub(context);
            }
            return;
        }
        scrub.blocked_ns = None;
        while let Some(scrub) = &mut self.scrub {
            if scrub.is_silent(context.now_ns) {
                scrub.step_back();
            }
            let moved = match scrub.step {
                Step::Comparing { .. } | Step::Checking(_) | Step::Fragments => false,
                Step::Compare => self.begin_comparison(context),
                Step::Check if !scrub.ranges.is_empty() => self.begin_check(context),
                Step::Check => {
                    if !scrub.next_batch() {
                        if !context.shared.has_code(self.id) {
                            return self.finish_scrub(context);
                        }
                        scrub.step = Step::Fragments;
                    }
                    true
                }
            };
            if !moved {
                return;
            }
        }
    }

    /// Sends the digests of the next batch to the members; `false` when that has to wait.
    fn begin_comparison(&mut self, context: &mut Context<'_>) -> bool {
        // After a write in this turn the store's view is outdated: the next tick tries again.
        let fresh = self.replica.is_view_fresh(context.shared.turn);
        let acked = self.replica.acked;
        let applied = self.replica.applied == acked;
        if !fresh || !applied || !context.shared.grant_scrub(context.now_ns, COMPARE_BYTES) {
            return false;
        }
        let own = context.node();
        let Some(scrub) = &mut self.scrub else { return false };
        let list = scrub.begin_batch(context.stores.view(self.replica.store));
        let members = self.members.iter().map(|member| member.node).filter(|node| *node != own);
        let waiting: Vec<NodeId> = members.collect();
        if waiting.is_empty() {
            scrub.end_comparison();
            return true;
        }
        let Some(mut buffer) = context.shared.pool.alloc(size_of_val(list.as_slice())) else { return false };
        buffer.copy_from_slice(list.as_slice().as_bytes());
        let data = buffer.freeze();
        let number = context.shared.fresh_token();
        for &node in &waiting {
            // The member applies the same entries before it answers.
            context.send(node, frames::numbered(Opcode::Commit, self.id, self.epoch, acked.0));
            let mut frame = frames::numbered(Opcode::Compare, self.id, self.epoch, number);
            frame.header.key = scrub.from;
            frame.data = Some(data.clone());
            context.send(node, frame);
        }
        scrub.step = Step::Comparing { number, since_ns: context.now_ns, waiting };
        true
    }

    /// A member answers a comparison; `false` when no scrub asked for it.
    pub(super) fn on_scrub_compared(
        &mut self,
        context: &mut Context<'_>,
        from: NodeId,
        frame: &Frame,
    ) -> bool {
        let Some(scrub) = &mut self.scrub else { return false };
        let Step::Comparing { number, waiting, .. } = &mut scrub.step else { return false };
        if *number != frame.header.request_id {
            return false;
        }
        let bytes: &[u8] = frame.data.as_deref().unwrap_or_default();
        let (None, Ok(list)) = (frame.header.status, BlockVersions::list(bytes)) else {
            // The whole batch is compared again. Differences of other members then count twice, which is rare.
            scrub.step_back();
            return true;
        };
        let before = waiting.len();
        waiting.retain(|node| *node != from);
        if waiting.len() == before {
            return true;
        }
        let complete = waiting.is_empty();
        scrub.on_differing(from, list, frame.header.key);
        if complete {
            scrub.end_comparison();
            self.continue_scrub(context);
        }
        true
    }

    /// The scrub that waits for an audit of the keepers.
    pub fn scrub_of_fragments(&self) -> Option<ScrubOrder> {
        self.scrub.as_ref().filter(|scrub| matches!(scrub.step, Step::Fragments)).map(|scrub| scrub.order)
    }

    pub fn on_fragments_scrubbed(
        &mut self,
        context: &mut Context<'_>,
        order: ScrubOrder,
        found: ScrubFindings,
    ) {
        if self.scrub_of_fragments() == Some(order)
            && let Some(scrub) = &mut self.scrub
        {
            let all = &mut scrub.findings;
            all.bytes += found.bytes;
            all.damaged_pages += found.damaged_pages;
            all.repaired_pages += found.repaired_pages;
            all.lost_lineages = found.lost_lineages.filter(|_| all.lost_pages == 0);
            all.lost_pages += found.lost_pages;
            all.skipped_units += found.skipped_units;
            all.is_partial = found.is_partial;
            context.shared.counters.scrub_bytes += found.bytes;
            self.finish_scrub(context);
        }
    }

    /// Keeps the outcome, and proposes to rebuild the replicas that only lack writes.
    fn finish_scrub(&mut self, context: &mut Context<'_>) {
        let Some(mut scrub) = self.scrub.take() else { return };
        for (node, found) in &scrub.differences {
            let (behind, unclear) = (found.behind, found.unclear);
            let rebuilt = behind > 0 && unclear == 0;
            tracing::error!(group = %self.id, %node, behind, unclear, rebuilt, "a replica differs from its primary's");
            if rebuilt {
                scrub.findings.rebuilt_replicas += 1;
                // A demotion could be refused. The replica would then go on to serve old data to local reads.
                context.propose(self.id, self.epoch, *node, Change::Exclude);
            }
        }
        let (order, findings) = (scrub.order, scrub.findings);
        tracing::info!(group = %self.id, deep = order.deep, ?findings, "the group is scrubbed");
        let counters = &mut context.shared.counters;
        counters.scrubs += 1;
        counters.scrub_damaged_pages += findings.damaged_pages;
        counters.scrub_lost_pages += findings.lost_pages;
        counters.scrub_differences += findings.differences;
        context.shared.scrubber.finish(ScrubOutcome { order, findings });
    }
}

#[cfg(any(test, feature = "testing"))]
impl Scrub {
    pub(super) fn check_invariants(&self, acts: impl Fn(NodeId) -> bool) {
        assert!(self.blocks.len() <= COMPARE_BLOCKS, "one batch of versions is in memory");
        assert!(self.differences.keys().all(|node| acts(*node)), "only acting members have differences");
        match &self.step {
            Step::Check => {}
            Step::Checking(_) => assert!(!self.ranges.is_empty(), "a range stays listed while it is checked"),
            Step::Compare | Step::Comparing { .. } | Step::Fragments => {
                assert!(self.ranges.is_empty(), "a batch ends when all its ranges are checked");
            }
        }
        if let Step::Comparing { waiting, .. } = &self.step {
            assert!(!waiting.is_empty(), "a comparison ends with its last answer");
            assert!(waiting.iter().all(|node| acts(*node)), "a comparison waits only for acting members");
        }
    }
}

#[cfg(test)]
mod tests {
    use xsan_formats::ids::{Epoch, GroupId, Seq};

    use super::*;

    #[test]
    fn versions_tell_whether_a_member_only_lacks_writes() {
        let version = |seq| Version::new(Epoch(1), Seq(seq));
        let key = BlockKey::default();
        let judge = |ours: Version, theirs: Version| {
            let mut scrub = Scrub::new(ScrubOrder { group: GroupId(1), deep: true, number: 1 });
            let of = |version| std::array::from_fn(|unit| if unit == 5 { version } else { Version::ZERO });
            scrub.blocks.insert(key, of(ours));
            scrub.on_differing(NodeId(2), &[BlockVersions::new(key, &of(theirs))], KEY_MAX);
            assert_eq!(scrub.findings.differences, u64::from(ours != theirs));
            scrub.differences.get(&NodeId(2)).map(|found| (found.behind, found.unclear))
        };
        assert_eq!(judge(version(7), version(7)), None);
        assert_eq!(judge(version(7), version(6)), Some((1, 0)));
        assert_eq!(judge(version(7), Version::UNKNOWN), Some((1, 0)));
        assert_eq!(judge(version(6), version(7)), Some((0, 1)), "the primary lacks it");
        assert_eq!(judge(version(7), Version::ZERO), Some((0, 1)), "zeroed there, or lost");
        assert_eq!(judge(Version::ZERO, version(7)), Some((0, 1)));
        assert_eq!(judge(Version::UNKNOWN, version(7)), Some((0, 1)));
    }
}
