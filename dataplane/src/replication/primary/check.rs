//! Check: every acting replica reads and verifies the same range of a block, and the primary compares them.
//!
//! Only checksums travel, and no lock is held: clients may write the range meanwhile.
//! A unit is compared if all replicas had the same version before and after they read it, because equal
//! versions mean equal content. Otherwise the range is checked again, and finally left uncompared.
//! Damaged pages of the primary are repaired as in any read; those of a member with the primary's pages.
//!
//! Invariants
//! - A member takes a page only with the checksum that its own store expects.
//! - Different content under equal versions is reported and left alone.

use std::collections::BTreeSet;

use xsan_formats::ids::{BlockKey, NodeId, Version};
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_UNIT, PageRange};
use xsan_formats::wire::header::Opcode;
use xsan_formats::wire::replication::UnitChecksums;

use super::Primary;
use super::scrub::{Scrub, Step};
use crate::net::frame::Frame;
use crate::replication::context::{Context, ReadPurpose};
use crate::replication::frames;
use crate::store::PageData;

/// Most checks of a range that clients keep writing. After these, the scrub skips the comparison of the range.
const CHECKS_WRITTEN_MAX: u32 = 4;
/// Checks of a damaged range: a repair waits for the end of a destage cycle.
const CHECKS_DAMAGED_MAX: u32 = 50;
/// Pause between two checks of a range.
const CHECK_AGAIN_NS: u64 = 100_000_000;

/// A range that the replicas are reading.
#[derive(Debug)]
pub(super) struct Check {
    number: u64,
    pub since_ns: u64,
    key: BlockKey,
    pages: PageRange,
    /// Versions of the units before this node read them.
    versions: Vec<Version>,
    own: Own,
    members: Vec<(NodeId, Option<Vec<UnitChecksums>>)>,
}

/// The primary's part of the range.
#[derive(Debug)]
enum Own {
    Reading,
    /// Verified and repaired, except for the lost pages.
    Read {
        data: PageData,
        repaired: Vec<u16>,
        /// Pages without a good copy, counted from the first page of the range.
        lost: Vec<u16>,
    },
}

impl Primary {
    /// Asks all replicas to read the first range; `false` when that has to wait.
    pub(super) fn begin_check(&mut self, context: &mut Context<'_>) -> bool {
        let Some(scrub) = &self.scrub else { return false };
        let Some(&(key, pages)) = scrub.ranges.front() else { return false };
        if context.now_ns < scrub.resume_ns || !context.shared.grant_scrub(context.now_ns, pages.bytes()) {
            return false;
        }
        let number = context.shared.fresh_token();
        let versions = self.replica.versions_of(context, key, pages);
        let job = self.read_job(key, pages, ReadPurpose::Scrub { check: number, damaged: Vec::new() });
        if !context.read(self.replica.store, job) {
            return false;
        }
        let own = context.node();
        let nodes = self.members.iter().map(|member| member.node).filter(|node| *node != own);
        let nodes: Vec<NodeId> = nodes.collect();
        for &node in &nodes {
            context.send(node, frames::numbered(Opcode::Commit, self.id, self.epoch, self.replica.acked.0));
            let mut frame = frames::about(Opcode::Check, self.id, self.epoch, key, pages);
            frame.header.request_id = number;
            context.send(node, frame);
        }
        let members = nodes.into_iter().map(|node| (node, None)).collect();
        let check =
            Check { number, since_ns: context.now_ns, key, pages, versions, own: Own::Reading, members };
        if let Some(scrub) = &mut self.scrub {
            scrub.step = Step::Checking(check);
        }
        true
    }

    fn check(&mut self, number: u64) -> Option<&mut Check> {
        match &mut self.scrub.as_mut()?.step {
            Step::Checking(check) if check.number == number => Some(check),
            _ => None,
        }
    }

    /// Takes this node's read of the range.
    /// `repaired` lists repaired pages, and `lost` lists pages without a good copy.
    pub(super) fn on_check_read(
        &mut self,
        context: &mut Context<'_>,
        number: u64,
        data: PageData,
        repaired: Vec<u16>,
        lost: Vec<u16>,
    ) {
        if let Some(check) = self.check(number) {
            check.own = Own::Read { data, repaired, lost };
            self.maybe_conclude(context);
        }
    }

    /// A member has read its part, or refuses.
    pub(super) fn on_check_reply(&mut self, context: &mut Context<'_>, from: NodeId, frame: &Frame) {
        let Some(check) = self.check(frame.header.request_id) else { return };
        let bytes: &[u8] = frame.data.as_deref().unwrap_or_default();
        let list = UnitChecksums::list(bytes).ok().filter(|list| list.len() == check.versions.len());
        let member = check.members.iter_mut().find(|(node, _)| *node == from);
        match (frame.header.status, list, member) {
            (None, Some(list), Some(member)) => member.1 = Some(list.to_vec()),
            // The member is too busy, or moves on to another epoch.
            (_, _, Some(_)) => self.check_again(context),
            (_, _, None) => {}
        }
        self.maybe_conclude(context);
    }

    /// Checks the first range again, after a pause.
    pub(super) fn check_again(&mut self, context: &Context<'_>) {
        if let Some(scrub) = &mut self.scrub {
            scrub.step_back();
            scrub.resume_ns = context.now_ns + CHECK_AGAIN_NS;
        }
    }

    /// Once all replicas have read the range, repairs damaged pages and reports differences.
    fn maybe_conclude(&mut self, context: &mut Context<'_>) {
        let Some(scrub) = &mut self.scrub else { return };
        let complete = |check: &Check| {
            !matches!(check.own, Own::Reading) && check.members.iter().all(|(_, units)| units.is_some())
        };
        if !matches!(&scrub.step, Step::Checking(check) if complete(check)) {
            return;
        }
        let Step::Checking(check) = std::mem::replace(&mut scrub.step, Step::Check) else { return };
        let now = self.replica.versions_of(context, check.key, check.pages);
        for (node, frame) in self.repairs(&check) {
            context.send(node, frame);
        }
        let own = context.node();
        let Some(scrub) = &mut self.scrub else { return };
        if scrub.judge(&check, &now, own) {
            let lost = if let Own::Read { lost, .. } = &check.own { &lost[..] } else { &[] };
            scrub.next_range();
            let lost = lost.iter().filter(|page| !check.has_at_member(**page));
            self.note_lost(check.key, lost.map(|page| check.pages.first + page));
        } else {
            scrub.resume_ns = context.now_ns + CHECK_AGAIN_NS;
        }
        context.shared.counters.scrub_bytes += check.pages.bytes() as u64;
        self.continue_scrub(context);
    }

    /// The primary's copies of pages that are damaged at members, if the checksums match.
    fn repairs(&self, check: &Check) -> Vec<(NodeId, Frame)> {
        let Own::Read { data, lost, .. } = &check.own else { return Vec::new() };
        let mut frames = Vec::new();
        for (node, units) in &check.members {
            let expected = expected(units);
            let same = |index: usize| data.checksums[index] == expected[index];
            let repairable = |index: &u16| same(usize::from(*index)) && !lost.contains(index);
            let pages: Vec<u16> = damaged(units).filter(repairable).collect();
            for run in pages.chunk_by(|a, b| *a + 1 == *b) {
                let (first, end) = (usize::from(run[0]), usize::from(run[0]) + run.len());
                let range = PageRange::new(check.pages.first + run[0], run.len() as u16);
                let mut frame = frames::about(Opcode::Repair, self.id, self.epoch, check.key, range);
                frame.data = Some(data.bytes.slice(first * PAGE_SIZE..end * PAGE_SIZE));
                frame.checksums = Some(data.checksums[first..end].into());
                frames.push((*node, frame));
            }
        }
        frames
    }
}

impl Scrub {
    /// Counts the findings of a check; `false` when the range has to be checked again.
    fn judge(&mut self, check: &Check, now: &[Version], own: NodeId) -> bool {
        self.checks += 1;
        let mut damage: BTreeSet<(NodeId, u16)> = BTreeSet::new();
        for (node, units) in &check.members {
            damage.extend(damaged(units).map(|page| (*node, page)));
        }
        let Own::Read { repaired, lost, .. } = &check.own else { return false };
        damage.extend(lost.iter().map(|page| (own, *page)));
        // A page that an earlier check reported as damaged is counted below.
        let is_new = |page: &&u16| {
            self.repaired.insert(**page) && !self.damaged.contains(&(own, **page - check.pages.first))
        };
        let news = repaired.iter().filter(is_new).count() as u64;
        self.findings.damaged_pages += news;
        self.findings.repaired_pages += news;
        self.findings.damaged_pages += damage.difference(&self.damaged).count() as u64;
        self.findings.repaired_pages += self.damaged.difference(&damage).count() as u64;
        self.damaged = damage;
        let (mut written, mut differences) = (0, 0);
        for (index, before) in check.versions.iter().enumerate() {
            match check.differing(index, *before == now[index]) {
                None => written += 1,
                Some(nodes) => {
                    for node in &nodes {
                        tracing::error!(
                            group = %self.order.group, block = %check.key, unit = check.pages.first_unit() + index as u8,
                            version = %before, %node, "a unit has the same version and other content there"
                        );
                    }
                    differences += nodes.len() as u64;
                }
            }
        }
        // A page counts as lost only if no replica has it. A replica that has it may have been too busy.
        let hopeful = self.damaged.iter().any(|(_, page)| !lost.contains(page) || check.has_at_member(*page));
        let damaged = hopeful && self.checks < CHECKS_DAMAGED_MAX;
        let moving = written > 0 && self.checks < CHECKS_WRITTEN_MAX;
        if damaged || moving {
            return false;
        }
        self.findings.bytes += check.pages.bytes() as u64;
        self.findings.lost_pages += self.damaged.len() as u64;
        self.findings.skipped_units += written;
        self.findings.differences += differences;
        true
    }
}

impl Check {
    /// Whether a member has the content that this node expects for a page. `page` counts from the start of the range.
    fn has_at_member(&self, page: u16) -> bool {
        let Own::Read { data, .. } = &self.own else { return false };
        let has = |units| {
            let wanted = data.checksums.get(usize::from(page));
            expected(units).get(usize::from(page)) == wanted && !damaged(units).any(|own| own == page)
        };
        self.members.iter().any(|(_, units)| has(units))
    }

    /// Members whose content of the unit differs from the primary's; `None` when a client wrote it meanwhile.
    fn differing(&self, index: usize, unchanged: bool) -> Option<Vec<NodeId>> {
        let Own::Read { data, .. } = &self.own else { return None };
        let (own, version) = (&data.checksums.as_chunks::<PAGES_PER_UNIT>().0[index], self.versions[index]);
        let units =
            || self.members.iter().map(|(node, units)| (*node, &units.as_deref().unwrap_or_default()[index]));
        let same =
            unchanged && version != Version::UNKNOWN && units().all(|(_, unit)| unit.version() == version);
        same.then(|| units().filter(|(_, unit)| unit.checksums() != *own).map(|(node, _)| node).collect())
    }
}

/// Damaged pages in a member's answer, counted from the first page of the range.
fn damaged(units: &Option<Vec<UnitChecksums>>) -> impl Iterator<Item = u16> {
    let pages = |(index, unit): (usize, &UnitChecksums)| {
        let (first, mask) = ((index * PAGES_PER_UNIT) as u16, unit.damaged());
        (0..PAGES_PER_UNIT as u16).filter(move |page| mask & 1 << page != 0).map(move |page| first + page)
    };
    units.iter().flatten().enumerate().flat_map(pages)
}

/// The checksums that a member expects of the range's pages.
fn expected(units: &Option<Vec<UnitChecksums>>) -> Vec<u32> {
    units.iter().flatten().flat_map(UnitChecksums::checksums).collect()
}
