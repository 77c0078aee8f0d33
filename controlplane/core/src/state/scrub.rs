//! The scrub history of each group: time and result of the last scrubs, and requested ones.
//!
//! Stored in the record of the group. `xsan_control_runtime::scrub` decides from it which scrubs are due.
//! This file reads no clock.
//!
//! Invariants
//! - The end of a scrub counts once, even if it is reported again: the next order has another number.

use xsan_formats::ids::{GroupId, Lineage};
use xsan_formats::proto::{self, LineageRange, ScrubFindings, ScrubResult, ScrubWish};

use super::command::{CommandError, EndScrubs, Reply, WishScrubs};
use super::error::StateError;
use super::{ClusterState, Touched};

/// The scrub history of one group.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct GroupScrubs {
    /// End of the last light scrub, or creation of the group. 0 if unknown.
    /// A deep scrub counts as a light one too.
    pub light_unix_ms: u64,
    /// End of the last deep scrub, or creation of the group. 0 if unknown.
    pub deep_unix_ms: u64,
    /// Result of the last light scrub. `None` if a deep scrub has ended since.
    pub last_light: Option<ScrubResult>,
    pub last_deep: Option<ScrubResult>,
    /// The requested scrub. The released messages call a request a `wish`.
    pub request: Option<ScrubWish>,
}

/// A scrub that has ended.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ScrubEnd {
    pub group: GroupId,
    pub deep: bool,
    /// The number of its order.
    pub number: u64,
    pub findings: ScrubFindings,
}

const fn unrepaired_pages(found: &ScrubFindings) -> u64 {
    found.damaged_pages.saturating_sub(found.mended_pages).saturating_sub(found.lost_pages)
}

/// Adds the damage that an earlier scrub has left to the findings of one that could not check all fragments.
fn with_earlier(new: ScrubFindings, old: ScrubFindings) -> ScrubFindings {
    let lost_pages = new.lost_pages.max(old.lost_pages);
    let unrepaired = unrepaired_pages(&new).max(unrepaired_pages(&old));
    let ranges = [new, old].into_iter().filter(|found| found.lost_pages > 0).map(|found| found.lost_lineages);
    let union = ranges
        .reduce(|a, b| Some(LineageRange { first: a?.first.min(b?.first), last: a?.last.max(b?.last) }));
    let damaged_pages = new.mended_pages.saturating_add(lost_pages).saturating_add(unrepaired);
    ScrubFindings { damaged_pages, lost_pages, lost_lineages: union.flatten(), ..new }
}

impl GroupScrubs {
    /// Number of the next order: for the requested scrub, else for the periodic one of this kind.
    pub fn order_number(&self, deep: bool) -> u64 {
        match self.request {
            Some(request) => request.unix_ms,
            None if deep => self.deep_unix_ms,
            None => self.light_unix_ms,
        }
    }

    pub fn last(&self) -> Option<ScrubResult> {
        self.last_light.or(self.last_deep)
    }

    /// The present findings of both kinds of scrub.
    /// A light scrub checks less, so the other findings come from the last deep scrub.
    pub fn found(&self) -> ScrubFindings {
        let of = |result: Option<ScrubResult>| result.and_then(|result| result.findings);
        let deep = of(self.last_deep).unwrap_or_default();
        let light = of(self.last_light).unwrap_or_default();
        ScrubFindings { differences: deep.differences.max(light.differences), ..deep }
    }

    /// The pages of damaged fragments that the last deep scrub could decode, but not store.
    pub fn unrepaired_pages(&self) -> u64 {
        unrepaired_pages(&self.found())
    }

    /// Whether the last deep scrub found lost pages that may belong to this lineage.
    pub fn may_have_lost(&self, lineage: Lineage) -> bool {
        let found = self.found();
        found.lost_pages > 0
            && found.lost_lineages.is_none_or(|range| (range.first..=range.last).contains(&lineage.0))
    }

    /// Records the end of a scrub. Returns `false` if it is not the ordered one.
    fn record(&mut self, end: &ScrubEnd, unix_ms: u64) -> bool {
        let is_requested =
            self.request.is_some_and(|request| request.deep == end.deep && request.unix_ms == end.number);
        let periodic = GroupScrubs { request: None, ..*self };
        if !is_requested && periodic.order_number(end.deep) != end.number {
            return false;
        }
        // Take the reported time even if it is earlier than the last one.
        // A clock that was ahead once would otherwise leave its time here forever.
        // Any unused number makes the next order different.
        let taken = [self.light_unix_ms, self.deep_unix_ms];
        let unix_ms = (unix_ms..=u64::MAX).find(|time| !taken.contains(time)).unwrap_or(unix_ms);
        self.light_unix_ms = unix_ms;
        if end.deep {
            self.deep_unix_ms = unix_ms;
        }
        let findings = if end.deep && end.findings.is_partial {
            with_earlier(end.findings, self.found())
        } else {
            end.findings
        };
        let result = Some(ScrubResult { deep: end.deep, unix_ms, findings: Some(findings) });
        (self.last_light, self.last_deep) = if end.deep { (None, result) } else { (result, self.last_deep) };
        self.request = self.request.filter(|_| !is_requested);
        true
    }
}

impl ClusterState {
    /// Requests scrubs of the groups. Without a wish, cancels earlier ones.
    pub(super) fn wish_scrubs(
        &mut self,
        command: &WishScrubs,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let request = command.wish;
        let mut changed = 0;
        for group in command.groups.iter().copied().map(GroupId) {
            let scrubs = self.histories.scrubs(group);
            if scrubs.request == request || !self.map.groups.contains_key(&group) {
                continue;
            }
            changed += 1;
            // A pending deep scrub covers the light one.
            let is_light = request.is_some_and(|request| !request.deep);
            if is_light && scrubs.request.is_some_and(|request| request.deep) {
                continue;
            }
            self.histories.set_scrubs(group, GroupScrubs { request, ..scrubs });
            touched.groups.insert(group);
        }
        Ok(Reply::Groups { changed, refused: 0 })
    }

    pub(super) fn end_scrubs(
        &mut self,
        command: &EndScrubs,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        for report in &command.scrubs {
            let end = ScrubEnd::try_from(*report)?;
            let mut scrubs = self.histories.scrubs(end.group);
            if self.map.groups.contains_key(&end.group) && scrubs.record(&end, command.unix_ms) {
                self.histories.set_scrubs(end.group, scrubs);
                touched.groups.insert(end.group);
            }
        }
        Ok(Reply::Done)
    }
}

impl From<&ScrubEnd> for proto::ScrubReport {
    fn from(end: &ScrubEnd) -> Self {
        let order = proto::ScrubOrder { group: end.group.0, deep: end.deep, number: end.number };
        Self { order: Some(order), findings: Some(end.findings) }
    }
}

impl TryFrom<proto::ScrubReport> for ScrubEnd {
    type Error = CommandError;

    fn try_from(report: proto::ScrubReport) -> Result<Self, CommandError> {
        let order = report.order.ok_or(CommandError::Field { field: "order" })?;
        let findings = report.findings.ok_or(CommandError::Field { field: "findings" })?;
        Ok(Self { group: GroupId(order.group), deep: order.deep, number: order.number, findings })
    }
}
