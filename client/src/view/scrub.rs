//! Views of running, requested and finished scrubs.

use serde::Serialize;
use xsan_protocol::proto::{GroupScrub, ScrubFindings, ScrubResult, ScrubStatusReply, ScrubWish};

use super::cluster::SettingsView;

/// The scrubs of all groups.
#[derive(Clone, Debug, Serialize)]
pub struct StatusView<'a> {
    pub settings: Option<SettingsView>,
    pub bytes_per_second: u64,
    pub wished: usize,
    pub found: FindingsView,
    pub groups: Vec<GroupView<'a>>,
}

impl<'a> StatusView<'a> {
    /// Creates the view.
    pub fn of(status: &'a ScrubStatusReply) -> Self {
        Self {
            settings: status.settings.as_ref().map(SettingsView::of),
            bytes_per_second: status.bytes_per_second,
            wished: status.groups.iter().filter(|group| group.wish.is_some()).count(),
            found: FindingsView::of(&total(&status.groups)),
            groups: status.groups.iter().map(GroupView::of).collect(),
        }
    }
}

/// The scrubs of one group.
#[derive(Clone, Debug, Serialize)]
pub struct GroupView<'a> {
    pub group: u32,
    pub light_unix_ms: u64,
    pub deep_unix_ms: u64,
    pub last_light: Option<ResultView>,
    pub last_deep: Option<ResultView>,
    pub found: FindingsView,
    pub wish: Option<RequestView>,
    pub running: Option<RunningView<'a>>,
}

impl<'a> GroupView<'a> {
    /// Creates the view.
    pub fn of(group: &'a GroupScrub) -> Self {
        Self {
            group: group.group,
            light_unix_ms: group.light_unix_ms,
            deep_unix_ms: group.deep_unix_ms,
            last_light: group.last_light.as_ref().map(ResultView::of),
            last_deep: group.last_deep.as_ref().map(ResultView::of),
            found: FindingsView::of(&group.found.unwrap_or_default()),
            wish: group.wish.as_ref().map(RequestView::of),
            running: group.running.then(|| RunningView::of(group)),
        }
    }
}

/// A finished scrub.
#[derive(Clone, Debug, Serialize)]
pub struct ResultView {
    pub unix_ms: u64,
    pub findings: FindingsView,
}

impl ResultView {
    /// Creates the view.
    pub fn of(result: &ScrubResult) -> Self {
        Self { unix_ms: result.unix_ms, findings: FindingsView::of(&result.findings.unwrap_or_default()) }
    }
}

/// A requested scrub.
#[derive(Clone, Debug, Serialize)]
pub struct RequestView {
    pub deep: bool,
    pub unix_ms: u64,
}

impl RequestView {
    /// Creates the view.
    pub fn of(request: &ScrubWish) -> Self {
        Self { deep: request.deep, unix_ms: request.unix_ms }
    }
}

/// A running scrub.
#[derive(Clone, Debug, Serialize)]
pub struct RunningView<'a> {
    pub deep: bool,
    pub node: &'a str,
    pub findings: FindingsView,
}

impl<'a> RunningView<'a> {
    /// Creates the view.
    pub fn of(group: &'a GroupScrub) -> Self {
        Self {
            deep: group.running_deep,
            node: &group.node,
            findings: FindingsView::of(&group.so_far.unwrap_or_default()),
        }
    }
}

/// The data that scrubs have read, and the damage that they have found.
#[derive(Clone, Debug, Serialize)]
pub struct FindingsView {
    pub blocks: u64,
    pub bytes: u64,
    pub damaged_pages: u64,
    pub mended_pages: u64,
    pub lost_pages: u64,
    pub differences: u64,
    pub rebuilt_replicas: u64,
    pub skipped_units: u64,
}

impl FindingsView {
    /// Creates the view.
    pub fn of(found: &ScrubFindings) -> Self {
        Self {
            blocks: found.blocks,
            bytes: found.bytes,
            damaged_pages: found.damaged_pages,
            mended_pages: found.mended_pages,
            lost_pages: found.lost_pages,
            differences: found.differences,
            rebuilt_replicas: found.rebuilt_replicas,
            skipped_units: found.skipped_units,
        }
    }
}

/// Returns the sum of the damage in all groups.
pub fn total(groups: &[GroupScrub]) -> ScrubFindings {
    groups.iter().map(|group| group.found.unwrap_or_default()).fold(ScrubFindings::default(), |sum, found| {
        ScrubFindings {
            damaged_pages: sum.damaged_pages + found.damaged_pages,
            mended_pages: sum.mended_pages + found.mended_pages,
            lost_pages: sum.lost_pages + found.lost_pages,
            differences: sum.differences + found.differences,
            ..sum
        }
    })
}
