//! Views of the findings of the health checks, and of events.

use serde::Serialize;
use xsan_protocol::health::Severity;
use xsan_protocol::proto::{Event, Finding, ListEventsReply};

/// A problem or notice.
#[derive(Clone, Debug, Serialize)]
pub struct FindingView<'a> {
    pub code: &'a str,
    pub severity: &'a str,
    pub object: &'a str,
    pub message: &'a str,
    pub remedy: &'a str,
}

impl<'a> FindingView<'a> {
    /// Creates the view.
    pub fn of(finding: &'a Finding) -> Self {
        Self {
            code: &finding.code,
            severity: &finding.severity,
            object: &finding.object,
            message: &finding.message,
            remedy: &finding.remedy,
        }
    }
}

/// The recent events of all nodes.
#[derive(Clone, Debug, Serialize)]
pub struct EventsView<'a> {
    pub events: Vec<EventView<'a>>,
    pub silent_nodes: &'a [String],
    pub left_out: u32,
}

impl<'a> EventsView<'a> {
    /// Creates the view.
    pub fn of(reply: &'a ListEventsReply) -> Self {
        Self {
            events: reply.events.iter().map(EventView::of).collect(),
            silent_nodes: &reply.silent_nodes,
            left_out: reply.left_out,
        }
    }
}

/// One event.
#[derive(Clone, Debug, Serialize)]
pub struct EventView<'a> {
    pub event: &'a str,
    pub unix_ms: u64,
    pub object: &'a str,
    pub message: &'a str,
    pub seen_by: &'a str,
}

impl<'a> EventView<'a> {
    /// Creates the view.
    pub fn of(event: &'a Event) -> Self {
        Self {
            event: &event.kind,
            unix_ms: event.unix_ms,
            object: &event.object,
            message: &event.message,
            seen_by: &event.seen_by,
        }
    }
}

/// Returns the severity of a finding. An unknown severity of a newer release counts as an error.
pub fn severity_of(finding: &Finding) -> Severity {
    Severity::named(&finding.severity).unwrap_or(Severity::Error)
}

/// Returns the highest severity of all findings. `health` exits with it.
pub fn severity(findings: &[Finding]) -> Severity {
    findings.iter().map(severity_of).max().unwrap_or(Severity::Info)
}
