//! Cooling: the cold data of one group at one of its members. At the primary, it decides when to audit and to sweep.
//!
//! Invariant: a step of an audit and a batch of a sweep never run at the same time.

use std::collections::BTreeSet;
use std::sync::Arc;

use xsan_formats::ids::{BlockKey, Lineage, NodeId, Version};
use xsan_formats::mutation::Mutation;
use xsan_formats::units::PAGES_PER_BLOCK;

use super::ages::{Notes, shortened};
use super::audit::Audit;
use super::calls::Answer;
use super::rebuild::{Findings, Unrepaired};
use super::sweep::{Sweep, URGENT_PERCENT};
use super::{Layout, Progress, SUSPECTS_MAX, Work};
use crate::replication::status::MissingFragments;
use crate::replication::{Change, ScrubFindings};
use crate::store::{ReadError, ReadPages};

/// The least time between two audits. It doubles with each one that fails, up to `FAILURES_MAX` times.
const AUDIT_NS: u64 = 1_000_000_000;
const FAILURES_MAX: u32 = 4;
/// The longest time between two sweeps of a small group.
const SWEEP_NS_MAX: u64 = 10_000_000_000;
/// Each block of a group lengthens both times by this much, which bounds the processor time of the passes.
const BLOCK_NS: u64 = 10_000_000;
const PROPOSE_AGAIN_NS: u64 = 500_000_000;
/// Most lineages with lost units that a group reports.
const LINEAGES_MAX: usize = 16;

/// The state of a primary in one epoch.
#[derive(Debug, Default)]
struct Duty {
    audit: Option<Box<Audit>>,
    /// It rests during an audit, unless the store is nearly full. An audit that fills a keeper may take hours.
    sweep: Option<Sweep>,
    /// The audit waits for the end of a batch.
    is_interrupted: bool,
    /// The last audit is still valid.
    is_audited: bool,
    audit_ns: u64,
    failures: u32,
    /// The newest entry when an audit found fragments of hot units. A later entry may make them orphans.
    spares_at: Option<Version>,
    /// The newest entry when a sweep began that left nothing to do.
    swept_at: Option<Version>,
    swept_ns: u64,
    /// The nodes whose incoming keepers are complete.
    filled: Vec<NodeId>,
    proposed_ns: u64,
}

#[derive(Debug)]
pub(super) struct Cooling {
    pub layout: Arc<Layout>,
    /// Names the calls and reads of the present audit or sweep.
    pub task: u64,
    pub notes: Notes,
    duty: Duty,
    /// Blocks in which a fragment was damaged or missing, until an audit finds them intact.
    suspects: BTreeSet<BlockKey>,
    unrepaired: Unrepaired,
    /// The result of the last audit.
    missing: MissingFragments,
}

impl Cooling {
    pub fn new(layout: Layout) -> Self {
        let (notes, duty, suspects, unrepaired, missing) = Default::default();
        Self { layout: Arc::new(layout), task: 0, notes, duty, suspects, unrepaired, missing }
    }

    /// A new epoch begins, or a keeper has restarted. All attempts are forgotten.
    pub fn restart(&mut self, layout: Layout) {
        let is_led_alike = layout.primary == self.layout.primary;
        let before = std::mem::take(&mut self.duty);
        if Mutation::StubAcrossKeepers.is_on() && is_led_alike && before.audit.is_none() {
            self.duty.sweep = before.sweep;
        } else {
            self.task = 0;
        }
        if !is_led_alike {
            (self.suspects, self.unrepaired, self.missing) = Default::default();
        } else if layout.keepers != self.layout.keepers {
            self.unrepaired.values_mut().for_each(|keepers| *keepers = u16::MAX);
        }
        self.layout = Arc::new(layout);
    }

    /// An entry has replaced a stub, so keepers have orphans.
    pub const fn on_stub_replaced(&mut self) {
        self.duty.is_audited = false;
    }

    /// A read has found a fragment of this block damaged or missing.
    pub fn on_damage(&mut self, key: BlockKey) {
        if self.suspects.len() < SUSPECTS_MAX && self.suspects.insert(key) {
            self.duty.is_audited = false;
        }
    }

    pub fn on_peer_up(&mut self, node: NodeId) {
        if self.duty.failures > 0 && self.layout.keepers.iter().any(|keeper| keeper.node == node) {
            (self.duty.audit_ns, self.duty.failures) = (0, 0);
        }
    }

    pub const fn on_delays_changed(&mut self) {
        self.duty.swept_at = None;
    }

    pub const fn has_task(&self) -> bool {
        self.duty.audit.is_some() || self.duty.sweep.is_some()
    }

    pub const fn has_audit(&self) -> bool {
        self.duty.audit.is_some()
    }

    /// Whether the task waits for a device or a keeper.
    pub fn is_running(&self) -> bool {
        self.duty.audit.as_deref().is_some_and(Audit::is_running)
            || self.duty.sweep.as_ref().is_some_and(Sweep::is_running)
    }

    /// Whether the next step makes stubs.
    pub fn has_stored(&self) -> bool {
        self.duty.sweep.as_ref().is_some_and(|sweep| !sweep.is_between_batches())
    }

    pub fn missing(&self) -> Option<MissingFragments> {
        let found =
            self.duty.audit.as_ref().map_or(0, |audit| self.layout.present_positions(audit.findings.lacking));
        let positions = self.missing.positions | found;
        (positions != 0 || self.missing.lost_units > 0).then(|| MissingFragments {
            group: self.layout.group,
            positions,
            ..self.missing.clone()
        })
    }

    /// Starts the tasks that are due, and repeats proposals.
    pub fn on_tick(&mut self, work: &mut Work<'_, '_>) {
        self.maybe_propose(work);
        let (duty, now_ns, last) = (&mut self.duty, work.context.now_ns, work.primary.replica.last);
        // Only an audit notices that a silent keeper is back.
        let has_silent = work.layout.keepers.iter().any(|keeper| work.calls.is_silent(keeper.store));
        duty.is_audited &= !has_silent && duty.spares_at.is_none_or(|at| at == last);
        let has_work = duty.swept_at != Some(last) || work.layout.is_tiered && !work.heat.is_idle();
        if let Some(after_ns) = work.delays.shortest_ns.filter(|_| has_work && duty.sweep.is_none())
            && now_ns
                >= duty.swept_ns + (shortened(after_ns, work.view().fill_percent()) / 4).min(SWEEP_NS_MAX)
        {
            // The sweep misses a new block whose entries the store has not applied yet.
            let sees_all = work.primary.replica.applied >= last.seq;
            (duty.sweep, duty.swept_at) = (Some(Sweep::default()), sees_all.then_some(last));
        }
        self.maybe_audit(work);
    }

    fn maybe_propose(&mut self, work: &mut Work<'_, '_>) {
        if work.context.now_ns >= self.duty.proposed_ns + PROPOSE_AGAIN_NS {
            for node in &self.duty.filled {
                self.duty.proposed_ns = work.context.now_ns;
                work.context.propose(self.layout.group, self.layout.epoch, *node, Change::SwitchKeeper);
            }
        }
    }

    fn maybe_audit(&mut self, work: &mut Work<'_, '_>) {
        let (duty, scrub) = (&mut self.duty, work.primary.scrub_of_fragments());
        if duty
            .audit
            .take_if(|audit| audit.scrub.is_some() && audit.scrub != scrub && !audit.is_running())
            .is_some()
        {
            duty.is_audited = false;
        }
        let is_due = scrub.is_some() || !duty.is_audited && work.context.now_ns >= duty.audit_ns;
        let may_rest = |sweep: &Sweep| {
            sweep.is_between_batches()
                || Mutation::StubAcrossKeepers.is_on()
                    && !sweep.is_running()
                    && sweep.asked < work.layout.keepers.len()
        };
        if is_due && duty.audit.is_none() && duty.sweep.as_ref().is_none_or(may_rest) {
            let last = work.primary.replica.last;
            (duty.is_audited, duty.spares_at) = (true, None);
            duty.audit =
                Some(Box::new(Audit::new(last, scrub, self.suspects.clone(), self.unrepaired.clone())));
        }
    }

    /// Does the next step of the task, which must not be running.
    pub fn advance(&mut self, work: &mut Work<'_, '_>) -> Progress {
        self.maybe_audit(work);
        // Late answers of an earlier step must not reach this one.
        self.task = work.context.shared.fresh_token();
        work.task = self.task;
        if self.duty.audit.is_some()
            && (self.duty.is_interrupted || work.view().fill_percent() >= URGENT_PERCENT)
        {
            let progress = self.advance_sweep(work);
            let has_batch = self.has_stored();
            if std::mem::replace(&mut self.duty.is_interrupted, has_batch)
                && let Some(audit) = &mut self.duty.audit
            {
                audit.stubs_end = work.primary.replica.last.seq;
            }
            if has_batch || progress == Progress::Continues {
                return progress;
            }
        }
        let duty = &mut self.duty;
        if let Some(audit) = &mut duty.audit {
            let progress = audit.advance(work);
            let Some(audit) = duty.audit.take_if(|_| progress == Progress::Ends) else { return progress };
            self.on_audited(work, *audit);
            return Progress::Continues;
        }
        self.duty.is_interrupted = false;
        self.advance_sweep(work)
    }

    fn advance_sweep(&mut self, work: &mut Work<'_, '_>) -> Progress {
        let duty = &mut self.duty;
        let Some(sweep) = &mut duty.sweep else { return Progress::Ends };
        let progress = sweep.advance(work, &self.notes);
        duty.is_audited &= !std::mem::take(&mut sweep.has_spares);
        if let Some(sweep) = duty.sweep.take_if(|_| progress == Progress::Ends) {
            duty.swept_ns =
                work.context.now_ns + sweep.blocks * BLOCK_NS + if sweep.has_failed { AUDIT_NS } else { 0 };
            duty.swept_at.take_if(|_| sweep.has_more);
        }
        progress
    }

    fn on_audited(&mut self, work: &mut Work<'_, '_>, audit: Audit) {
        let Findings { blocks, silent, unfinished, has_orphans, has_spares, lost_units, lost, scrub, .. } =
            audit.findings;
        let (duty, open) = (&mut self.duty, silent | unfinished);
        let has_failed = open != 0 || has_orphans;
        duty.audit_ns = work.context.now_ns
            + (AUDIT_NS << if has_failed { duty.failures } else { 0 })
            + blocks * BLOCK_NS;
        duty.failures = if has_failed { (duty.failures + 1).min(FAILURES_MAX) } else { 0 };
        duty.is_audited &= !has_failed;
        duty.spares_at = has_spares.then_some(audit.begun_at);
        let incoming = || self.layout.keepers.iter().enumerate().filter(|(_, keeper)| keeper.is_incoming);
        let is_filled =
            |node: &NodeId| incoming().all(|(index, keeper)| keeper.node != *node || open >> index & 1 == 0);
        duty.filled = incoming().map(|(_, keeper)| keeper.node).filter(is_filled).collect();
        self.missing.positions = self.layout.present_positions(unfinished);
        // Without all answers, no unit can be found lost, nor found again.
        if silent == 0 {
            let lineages: BTreeSet<Lineage> = lost.iter().map(|key| key.lineage).collect();
            self.missing.lost_lineages = lineages.into_iter().take(LINEAGES_MAX).collect();
            self.missing.lost_units = lost_units;
        }
        lost.iter().for_each(|key| work.primary.note_lost(*key, [0, PAGES_PER_BLOCK as u16 - 1]));
        for (key, keepers) in std::mem::replace(&mut self.unrepaired, audit.findings.unrepaired) {
            if keepers & silent != 0 && self.unrepaired.len() < SUSPECTS_MAX {
                *self.unrepaired.entry(key).or_default() |= keepers & silent;
            }
        }
        self.suspects.retain(|key| open != 0 || !audit.suspects.contains(key));
        self.suspects.extend(lost.into_iter().take(SUSPECTS_MAX - self.suspects.len()));
        if let Some(order) = audit.scrub {
            let is_partial = silent != 0 || scrub.skipped_units > 0;
            work.primary.on_fragments_scrubbed(work.context, order, ScrubFindings { is_partial, ..scrub });
        }
        self.maybe_propose(work);
    }

    pub fn on_answer(&mut self, work: &mut Work<'_, '_>, answer: Answer) {
        match (&mut self.duty.audit, &mut self.duty.sweep) {
            (Some(audit), _) if audit.is_running() => audit.on_answer(work, answer),
            (_, Some(sweep)) => sweep.on_answer(work, &answer),
            (_, None) => {}
        }
    }

    pub fn on_read(&mut self, work: &mut Work<'_, '_>, result: Result<ReadPages, ReadError>) {
        if let Some(sweep) = &mut self.duty.sweep {
            sweep.on_read(work, result);
        }
    }
}
