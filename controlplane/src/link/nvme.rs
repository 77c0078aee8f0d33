//! Commits the reports of the NVMe gateway: its controllers, and their requests about reservations.
//!
//! Each report is complete, so only the newest one counts, and a lost one does no harm.

use std::convert::Infallible;

use tokio::sync::watch;
use xsan_control_core::state::command::{Command, ReportNvme};
use xsan_protocol::ids::{Incarnation, VolumeId};
use xsan_protocol::proto::NvmeReport;

use super::server::{LinkServer, RETRY_INTERVAL};

pub(super) type Reports = watch::Sender<Option<NvmeReport>>;

impl LinkServer {
    /// Never returns.
    pub(super) async fn keep_nvme(&self, incarnation: Incarnation, reports: &Reports) -> Infallible {
        let (node, mut reports, mut state) =
            (self.handle.node(), reports.subscribe(), self.handle.watch_state());
        loop {
            if state.wait_for(|state| state.is_registered(node, incarnation)).await.is_err() {
                return std::future::pending().await;
            }
            // One report has all hosts, so the paths of all wait for the peers of mirrored volumes.
            let has_awaited_export = || {
                let state = self.handle.state();
                let exported = state.nvme().hosts.iter().flat_map(|host| &host.volumes);
                let mut volumes = exported.filter_map(|id| state.map().volumes.get(&VolumeId(*id)));
                volumes.any(|volume| self.asked_peers.awaited(&state, volume).is_some())
            };
            self.asked_peers.wait_while(has_awaited_export).await;
            let report = reports.borrow_and_update().clone();
            if report.is_some() {
                let command =
                    Command::ReportNvme(ReportNvme { node: node.0, incarnation: incarnation.0, report });
                if let Err(error) = self.handle.propose(command).await {
                    xsan_nodekit::warn_limited!(
                        code = error.code().number(),
                        "the paths of NVMe hosts are not recorded yet: {error}"
                    );
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    continue;
                }
            }
            reports.changed().await.expect("the caller keeps the sender");
        }
    }
}
