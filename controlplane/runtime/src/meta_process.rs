//! This node's xsan-meta: has it started once the cluster needs it, and keeps the catalog informed of it.
//!
//! The process reports several times a second. While it is silent, the catalog lacks it, and so its stores get
//! services on other nodes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use xsan_control_core::state::command::Command;
use xsan_control_core::timing::META_SILENT_MAX;
use xsan_control_raft::handle::RaftHandle;
use xsan_protocol::error::Code;
use xsan_protocol::health::Check;
use xsan_protocol::proto::{Catalog, HostFinding, MetaProblem, MetaProcess, PlainClient, WaitingRequest};

/// A start takes a moment. After this time without a report, `health` names the node.
const START_MAX: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Debug)]
struct Report {
    /// `None`: the process has not reported since the cluster needs it.
    process: Option<MetaProcess>,
    problems: Vec<MetaProblem>,
    plain_clients: Vec<PlainClient>,
    time: Instant,
}

/// The last report of this node's xsan-meta.
#[derive(Clone, Debug)]
pub struct Meta(Arc<watch::Sender<Report>>, Arc<Mutex<Waits>>);

/// The waiting requests of xsan-meta and of mounts, by their store and its node, each with the time of its report.
type Waits = BTreeMap<(u64, u32), (WaitingRequest, Instant)>;

impl Default for Meta {
    fn default() -> Self {
        Self(
            Arc::new(watch::Sender::new(Report {
                process: None,
                problems: Vec::new(),
                plain_clients: Vec::new(),
                time: Instant::now(),
            })),
            Arc::default(),
        )
    }
}

impl Meta {
    /// Records that the process is alive.
    pub fn on_report(
        &self,
        process: MetaProcess,
        problems: Vec<MetaProblem>,
        plain_clients: Vec<PlainClient>,
    ) {
        self.0.send_replace(Report { process: Some(process), problems, plain_clients, time: Instant::now() });
    }

    /// Records the requests that wait in xsan-meta or in a mount.
    pub fn on_waits(&self, waits: Vec<WaitingRequest>) {
        let mut all = self.1.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, (_, time)| time.elapsed() < META_SILENT_MAX);
        for wait in waits {
            let known = all.entry((wait.store, wait.node)).or_insert((wait, Instant::now()));
            if wait.waited_ms >= known.0.waited_ms {
                *known = (wait, Instant::now());
            }
        }
    }

    /// The requests on this host that no service has answered for a while.
    pub fn waits(&self) -> Vec<WaitingRequest> {
        let all = self.1.lock().unwrap_or_else(PoisonError::into_inner);
        all.values().filter(|(_, time)| time.elapsed() < META_SILENT_MAX).map(|(wait, _)| *wait).collect()
    }

    /// The clients that have used the process without TLS.
    pub fn plain_clients(&self) -> Vec<PlainClient> {
        self.0.borrow().plain_clients.clone()
    }

    /// The problems of the process, for `health`.
    pub fn findings(&self, catalog: &Catalog) -> Vec<HostFinding> {
        let report = self.0.borrow().clone();
        let silence =
            || MetaProblem { message: "it does not run, or does not answer".into(), ..Default::default() };
        let problems = match (catalog.needs_processes(), report.time.elapsed() >= START_MAX) {
            (false, _) => Vec::new(),
            (true, true) => vec![silence()],
            (true, false) => report.problems,
        };
        let finding = |MetaProblem { store, code, message, bucket }| {
            let is_restored = code == u32::from(Code::VolumeIncomplete.number());
            let (check, object, error) = match store {
                0 if is_restored => (Check::RestoreUnfinished, format!("bucket {bucket}"), 0),
                _ if is_restored => (Check::RestoreUnfinished, catalog.store(store)?.describe(), 0),
                _ if !bucket.is_empty() => (Check::BucketRuleFlawed, format!("bucket {bucket}"), 0),
                _ if code == u32::from(Code::WebhookBehind.number()) => {
                    (Check::WebhookFailing, catalog.store(store)?.describe(), 0)
                }
                0 if code == u32::from(Code::Denied.number()) => {
                    (Check::DefaultsOutdated, "buckets".to_owned(), 0)
                }
                0 => (Check::GatewayDown, "xsan-meta".to_owned(), 0),
                store => (Check::ServiceAbsent, catalog.store(store)?.describe(), code),
            };
            // The message is a line of the log, which names the store too.
            let message = message.strip_prefix(&format!("{object}: ")).unwrap_or(&message).to_owned();
            Some(HostFinding { code: check.code().to_owned(), object, message, error })
        };
        problems.into_iter().filter_map(finding).collect()
    }

    /// Runs until the control process stops. xsan-node starts xsan-meta at a connection to `wake_socket`.
    pub async fn keep_registered(self, handle: RaftHandle, wake_socket: PathBuf) {
        if handle.watch_state().wait_for(|state| state.catalog().needs_processes()).await.is_err() {
            return;
        }
        self.0.send_modify(|report| report.time = Instant::now());
        let (node, mut reports) = (handle.node().0, self.0.subscribe());
        loop {
            let report = reports.borrow_and_update().clone();
            let is_silent = report.time.elapsed() >= META_SILENT_MAX;
            if is_silent || report.process.is_none() {
                // xsan-node no longer listens once it keeps the process running.
                let _ = UnixStream::connect(&wake_socket).await;
            }
            // A process that has outlived the last control process keeps its record while it connects again.
            let process = if is_silent { Some(MetaProcess::default()) } else { report.process };
            if let Some(process) = process.map(|process| MetaProcess { node, ..process }) {
                let is_known = handle.state().catalog().process(node)
                    == (!process.address.is_empty()).then_some(&process);
                if !is_known && let Err(error) = handle.propose(Command::SetMetaProcess(process)).await {
                    tracing::debug!("the cluster does not know the state of xsan-meta yet: {error}");
                    sleep(RETRY_INTERVAL).await;
                }
            }
            let since = if is_silent { Instant::now() } else { report.time };
            // Both the next report and its absence are news.
            let _ = timeout_at(since + META_SILENT_MAX, reports.changed()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use xsan_control_core::sample;

    use super::*;

    #[test]
    fn a_problem_with_a_store_is_reported_for_that_store() {
        let (mut state, meta) = (sample::state(3, 3), Meta::default());
        state.apply(&sample::add_file_system("home", ""));
        let home = state.catalog().stores[0].id;
        let problem = |store, code| MetaProblem { store, code, ..Default::default() };
        meta.on_report(
            MetaProcess::default(),
            vec![problem(0, 10), problem(home, 202), problem(home + 1, 202)],
            Vec::new(),
        );
        let found = meta.findings(state.catalog());
        let found: Vec<_> =
            found.iter().map(|one| (one.code.as_str(), one.object.as_str(), one.error)).collect();
        assert_eq!(found, [("GATEWAY_DOWN", "xsan-meta", 0), ("SERVICE_ABSENT", "file system home", 202)]);
    }
}
