//! Commits the reports of the NVMe gateway: its controllers, and their requests about reservations.
//!
//! Each report is complete, so only the newest one counts, and a lost one does no harm.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, ReportNvme};
use xsan_protocol::ids::{Incarnation, VolumeId};
use xsan_protocol::proto::{NvmeController, NvmeHost, NvmeReport};

use super::server::{LinkServer, RETRY_INTERVAL};

pub(super) type Reports = watch::Sender<Option<NvmeReport>>;

/// One report has all hosts. After a start it waits this long for the peers of mirrored volumes.
const PEERS_WAIT: Duration = Duration::from_secs(2);

impl LinkServer {
    fn awaits_peer(&self, state: &ClusterState, host: &NvmeHost) -> bool {
        let mut volumes = host.volumes.iter().filter_map(|id| state.map().volumes.get(&VolumeId(*id)));
        volumes.any(|volume| self.asked_peers.awaited(state, volume).is_some())
    }

    /// Leaves out the new controllers of hosts that await a peer. The gateway then ends them, and their hosts try again.
    fn refuse_waiting_hosts(&self, report: &mut NvmeReport) {
        let (state, node) = (self.handle.state(), self.handle.node().0);
        report.open.retain(|open| {
            state.nvme().host(open.host).is_none_or(|host| {
                host.controllers.contains(&NvmeController { node, serial: open.serial })
                    || !self.awaits_peer(&state, host)
            })
        });
    }

    /// Never returns.
    pub(super) async fn keep_nvme(&self, incarnation: Incarnation, reports: &Reports) -> ! {
        let (node, mut reports, mut state) =
            (self.handle.node(), reports.subscribe(), self.handle.watch_state());
        let mut peers_end = None;
        loop {
            if state.wait_for(|state| state.is_registered(node, incarnation)).await.is_err() {
                std::future::pending::<!>().await;
            }
            let end = *peers_end.get_or_insert_with(|| Instant::now() + PEERS_WAIT);
            let awaits_peer = || {
                let state = self.handle.state();
                state.nvme().hosts.iter().any(|host| self.awaits_peer(&state, host))
            };
            let is_late = timeout_at(end, self.asked_peers.wait_while(awaits_peer)).await.is_err();
            let mut report = reports.borrow_and_update().clone();
            if let Some(report) = report.as_mut().filter(|_| is_late) {
                self.refuse_waiting_hosts(report);
            }
            if report.is_some() {
                let command =
                    Command::ReportNvme(ReportNvme { node: node.0, incarnation: incarnation.0, report });
                if let Err(error) = self.handle.propose(command).await {
                    xsan_common::warn_limited!(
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
