//! Audit: compares the stubs of a group with the fragments of its keepers, drops orphans and rebuilds missing ones.
//!
//! This one pass follows a failover, a keeper's restart, overwrites of cold data and a damaged fragment.
//! It also fills an incoming keeper, and is the scrub of cold data. It costs one digest for each equal block.
//!
//! Invariants
//! - No stub is made during a step of an audit, and all earlier ones are applied before its next step.
//! - A fragment is dropped only by its exact version, when the entry that replaced this version is stable.
//! - An incoming keeper is proposed only when it has the fragment of every stub that a power loss could bring back.
//!   Units that no keeper can help to restore are the exception.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, Seq, Version};
use xsan_formats::mutation::Mutation;
use xsan_formats::units::{UNIT_SIZE, UNITS_PER_BLOCK};
use xsan_formats::wire::fragments::FragmentPart;
use xsan_formats::wire::header::{Opcode, flags};
use xsan_formats::wire::replication::{BlockDigest, BlockVersions, block_digest};
use zerocopy::IntoBytes;

use super::calls::Answer;
use super::rebuild::{Batch, Findings, Rebuild, Unrepaired};
use super::{BATCH_UNITS, Progress, SUSPECTS_MAX, Work};
use crate::disk::buffers::Claim;
use crate::replication::frames::{self, KEY_MAX};
use crate::replication::{ScrubOrder, pace};

/// Blocks of one comparison.
const COMPARE_BLOCKS: usize = 64;
/// Requests to drop fragments that are sent at once.
const DROPS_MAX: usize = 12;
/// The pause after a keeper was busy, or had another map.
const PAUSE_NS: u64 = 50_000_000;
/// After this many such pauses in a row, the audit goes on without the keeper.
const PAUSES_MAX: u32 = 40;

type Versions = [Version; UNITS_PER_BLOCK];

#[derive(Debug)]
struct Comparison {
    /// The versions of the fragments that each keeper should have.
    wanted: BTreeMap<BlockKey, Versions>,
    /// All keepers have compared the blocks up to this one.
    end: BlockKey,
    /// The calls without an answer.
    awaited: Vec<u64>,
    /// The blocks that differ, with the index of their keeper.
    found: Vec<(usize, BlockVersions)>,
    is_repeated: bool,
}

/// Fragments of one block that a keeper should drop.
#[derive(Debug)]
struct Orphans {
    keeper: usize,
    key: BlockKey,
    parts: Vec<FragmentPart>,
}

#[derive(Debug)]
enum Step {
    Next,
    Comparing(Comparison),
    Dropping(Vec<u64>),
    Rebuilding(Box<Rebuild>),
}

#[derive(Debug)]
pub(super) struct Audit {
    step: Step,
    /// The newest entry when the audit began.
    pub begun_at: Version,
    /// No later entry is a new stub.
    pub stubs_end: Seq,
    /// The first block of the next comparison. `None`: all are compared.
    next: Option<BlockKey>,
    /// The state in which stubs were last found to be replaced.
    compared_at: Version,
    orphans: Vec<Orphans>,
    batches: VecDeque<Batch>,
    /// Blocks whose fragments are all read, as in a deep scrub.
    pub suspects: BTreeSet<BlockKey>,
    /// Those that earlier audits have left. They are read again until their keepers refuse a fragment.
    retried: Unrepaired,
    pauses: u32,
    resume_ns: u64,
    pub scrub: Option<ScrubOrder>,
    pub findings: Findings,
}

impl Audit {
    pub fn new(
        begun_at: Version,
        scrub: Option<ScrubOrder>,
        suspects: BTreeSet<BlockKey>,
        mut retried: Unrepaired,
    ) -> Self {
        retried.retain(|key, _| !suspects.contains(key) && !scrub.is_some_and(|order| order.deep));
        Self {
            step: Step::Next,
            begun_at,
            stubs_end: begun_at.seq,
            next: Some(BlockKey::default()),
            compared_at: Version::ZERO,
            orphans: Vec::new(),
            batches: VecDeque::new(),
            suspects,
            retried,
            pauses: 0,
            resume_ns: 0,
            scrub,
            findings: Findings::default(),
        }
    }

    /// Whether the audit waits for a keeper.
    pub const fn is_running(&self) -> bool {
        !matches!(self.step, Step::Next)
    }

    pub fn advance(&mut self, work: &mut Work<'_, '_>) -> Progress {
        let replica = &work.primary.replica;
        if replica.applied < self.stubs_end
            || !replica.is_view_fresh(work.context.shared.turn)
            || work.context.now_ns < self.resume_ns
        {
            return Progress::Waits;
        }
        if !self.orphans.is_empty() {
            return self.drop_orphans(work);
        }
        if !self.batches.is_empty() {
            return self.rebuild(work);
        }
        if let Some(first) = self.next {
            return self.compare(work, first);
        }
        let switches = work.layout.keepers.iter().any(|keeper| keeper.is_incoming)
            && !Mutation::SwitchedUnstable.is_on();
        if switches && !work.primary.make_stable(work.context, self.compared_at) {
            Progress::Waits
        } else {
            Progress::Ends
        }
    }

    fn compare(&mut self, work: &mut Work<'_, '_>, first: BlockKey) -> Progress {
        let (view, group) = (work.view(), work.layout.group);
        let found = view.blocks_after(group, frames::predecessor(first), COMPARE_BLOCKS);
        let end = found.get(COMPARE_BLOCKS - 1).map_or(KEY_MAX, |(key, _)| *key);
        let of_stub = |version: Version| if version.is_cold() { version.untagged() } else { Version::ZERO };
        let mut wanted = BTreeMap::from([(end, [Version::ZERO; UNITS_PER_BLOCK])]);
        wanted.extend(found.iter().map(|(key, _)| (*key, view.unit_versions(group, *key).map(of_stub))));
        let list = Vec::from_iter(
            wanted.iter().map(|(key, versions)| BlockDigest::new(*key, block_digest(versions))),
        );
        let Some(list) = work.context.buffer_with(Claim::Request, list.as_bytes()) else {
            return Progress::Waits;
        };
        let mut awaited = Vec::new();
        for (index, keeper) in
            work.layout.keepers.iter().enumerate().filter(|(index, _)| self.findings.silent >> index & 1 == 0)
        {
            let to = work.address(index, first);
            let mut frame = to.frame(Opcode::CompareFragments);
            (frame.data, frame.header.flags) =
                (Some(list.clone()), if keeper.is_incoming { flags::FUA } else { 0 });
            awaited.push(work.calls.send(work.context, to, frame, Vec::new()));
        }
        self.findings.blocks += found.len() as u64;
        self.step =
            Step::Comparing(Comparison { wanted, end, awaited, found: Vec::new(), is_repeated: false });
        self.maybe_end_step(work);
        Progress::Continues
    }

    pub fn on_answer(&mut self, work: &mut Work<'_, '_>, answer: Answer) {
        let (keeper, may_repeat) = (answer.keeper, self.pauses < PAUSES_MAX);
        let take = |awaited: &mut Vec<u64>| awaited.extract_if(.., |call| *call == answer.number).count() > 0;
        // A keeper that was silent before must not hold up each group for the whole timeout.
        let is_final = answer.result.is_some() || work.calls.is_silent(work.layout.keepers[keeper].store);
        match &mut self.step {
            Step::Rebuilding(rebuild) => rebuild.on_answer(work, answer, &mut self.findings),
            Step::Comparing(comparison) if is_final => {
                let frame = answer.result.as_ref().and_then(|result| result.as_ref().ok());
                let list = frame
                    .and_then(|frame| BlockVersions::list(frame.data.as_deref().unwrap_or_default()).ok());
                match (&answer.result, list) {
                    _ if !take(&mut comparison.awaited) => {}
                    (Some(Ok(frame)), Some(list)) => {
                        comparison.end = comparison.end.min(frame.header.key);
                        comparison.found.extend(list.iter().map(|block| (keeper, *block)));
                    }
                    (Some(Err(Code::Busy | Code::StaleEpoch)), _) if may_repeat => {
                        comparison.is_repeated = true
                    }
                    _ => self.findings.silent |= 1 << keeper,
                }
            }
            Step::Dropping(awaited) if is_final => match answer.result {
                _ if !take(awaited) => {}
                Some(Ok(_)) => work.context.shared.counters.dropped_fragments += answer.parts.len() as u64,
                _ => {
                    self.orphans.retain(|orphans| orphans.keeper != keeper);
                    self.findings.has_orphans = true;
                }
            },
            _ => {}
        }
        self.maybe_end_step(work);
    }

    fn maybe_end_step(&mut self, work: &mut Work<'_, '_>) {
        let is_repeated = match std::mem::replace(&mut self.step, Step::Next) {
            Step::Comparing(comparison) if comparison.awaited.is_empty() => {
                if !comparison.is_repeated {
                    self.plan(work, &comparison);
                }
                comparison.is_repeated
            }
            Step::Dropping(awaited) if awaited.is_empty() => return,
            Step::Rebuilding(rebuild) if rebuild.has_ended() => match rebuild.into_rest() {
                Some(rest) if self.pauses < PAUSES_MAX => {
                    self.batches.push_front(rest);
                    true
                }
                None => false,
                Some(rest) => {
                    let busy = rest.units.iter().fold(0, |all, (_, keepers)| all | keepers);
                    self.findings.scrub.skipped_units += rest.units.len() as u64;
                    self.findings.refusing |= busy;
                    self.findings.leave(&rest, busy);
                    let pages = rest.units.iter().map(|(_, keepers)| work.layout.present_pages(*keepers));
                    self.findings.scrub.damaged_pages += pages.sum::<u64>();
                    false
                }
            },
            step => return self.step = step,
        };
        self.compared_at = work.primary.position();
        (self.pauses, self.resume_ns) =
            if is_repeated { (self.pauses + 1, work.context.now_ns + PAUSE_NS) } else { (0, 0) };
    }

    /// Derives the drops and rebuilds from the answers of all keepers.
    fn plan(&mut self, work: &Work<'_, '_>, comparison: &Comparison) {
        // For each unit, a bit for each keeper that lacks its fragment.
        let mut lacking: BTreeMap<BlockKey, [u16; UNITS_PER_BLOCK]> = BTreeMap::new();
        for (keeper, block) in comparison.found.iter().filter(|(_, block)| block.key() <= comparison.end) {
            let (key, mut parts) = (block.key(), Vec::new());
            for ((unit, theirs), ours) in (0_u8..).zip(block.versions()).zip(work.versions(key)) {
                if ours.is_cold() && ours.untagged() != theirs {
                    lacking.entry(key).or_insert([0; UNITS_PER_BLOCK])[usize::from(unit)] |= 1 << keeper;
                }
                // The version may become a stub later, and a late drop would then hit that.
                let is_spare = ours == theirs && !Mutation::DroppedPresent.is_on();
                let is_needed = ours.is_cold() && ours.untagged() == theirs || ours == Version::UNKNOWN;
                match theirs {
                    Version::ZERO => {}
                    _ if is_spare => self.findings.has_spares = true,
                    // Only a newer primary can judge its own versions.
                    _ if is_needed || theirs.epoch > work.layout.epoch => {}
                    _ => parts.push(FragmentPart::new(unit, theirs, work.layout.whole_fragment())),
                }
            }
            self.orphans.extend((!parts.is_empty()).then_some(Orphans { keeper: *keeper, key, parts }));
        }
        for (key, wanted) in comparison.wanted.range(..=comparison.end) {
            let is_deep = self.scrub.is_some_and(|order| order.deep)
                || self.suspects.contains(key)
                || self.retried.contains_key(key);
            let units = (0_u8..).zip(lacking.get(key).copied().unwrap_or([0; UNITS_PER_BLOCK]));
            let cold = Vec::from_iter(units.filter(|(unit, _)| wanted[usize::from(*unit)] != Version::ZERO));
            // No comparison reports the fragments of vacant positions.
            if !is_deep && !cold.is_empty() && work.layout.keepers.len() < usize::from(work.layout.code.data)
            {
                self.findings.lost_units += cold.len() as u64;
                self.findings.lost.extend((self.findings.lost.len() < SUSPECTS_MAX).then_some(*key));
                continue;
            }
            self.findings.scrub.skipped_units +=
                if self.findings.silent == 0 { 0 } else { cold.len() as u64 };
            let due = Vec::from_iter(cold.into_iter().filter(|(_, keepers)| is_deep || *keepers != 0));
            due.iter().for_each(|(_, keepers)| self.findings.lacking |= keepers);
            let batch = |units: &[(u8, u16)]| Batch { key: *key, units: units.to_vec(), is_deep };
            self.batches.extend(due.chunks(BATCH_UNITS).map(batch));
        }
        self.next = frames::successor(comparison.end);
    }

    fn drop_orphans(&mut self, work: &mut Work<'_, '_>) -> Progress {
        if !Mutation::DroppedUnstable.is_on() && !work.primary.make_stable(work.context, self.compared_at) {
            return Progress::Waits;
        }
        let mut awaited = Vec::new();
        while awaited.len() < DROPS_MAX
            && let Some(Orphans { keeper, key, parts }) = self.orphans.last()
        {
            let to = work.address(*keeper, *key);
            let Some(call) =
                work.calls.send_list(work.context, to, to.frame(Opcode::DropFragments), parts.clone())
            else {
                break;
            };
            awaited.push(call);
            self.orphans.pop();
        }
        if awaited.is_empty() {
            return Progress::Waits;
        }
        self.step = Step::Dropping(awaited);
        Progress::Continues
    }

    fn rebuild(&mut self, work: &mut Work<'_, '_>) -> Progress {
        let (shared, now_ns) = (&mut *work.context.shared, work.context.now_ns);
        let batch = &self.batches[0];
        if let Some(damaged) = self.retried.get(&batch.key) {
            let keepers = batch.units.iter().fold(*damaged, |all, (_, keepers)| all | keepers);
            if keepers & !(self.findings.refusing | self.findings.silent) == 0 {
                self.findings.leave(batch, keepers);
                self.batches.pop_front();
                return Progress::Continues;
            }
        }
        let bytes = batch.units.len() * UNIT_SIZE;
        let is_scrub = self.scrub.is_some() && batch.units.iter().all(|(_, keepers)| *keepers == 0);
        let is_granted = if is_scrub {
            shared.grant_scrub(now_ns, bytes)
        } else {
            shared.pace.grant(now_ns, pace::Work::Rebuild, bytes)
        };
        let Some(batch) = self.batches.pop_front_if(|_| is_granted) else { return Progress::Waits };
        self.step = Step::Rebuilding(Box::new(Rebuild::start(work, batch, &mut self.findings)));
        self.maybe_end_step(work);
        Progress::Continues
    }
}
