//! Carries out `cluster shutdown` on this host: it stops the guests, and then the node.
//!
//! Invariant: no guest is destroyed. One that does not shut down is saved.

use std::collections::HashMap;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use xsan_common::process::child;
use xsan_protocol::proto::{HoldOrigin, HostPhase};

use super::messages::{Request, State};
use super::{Guests, TICK, libvirt};

/// A guest that still boots ignores its power button, so that is pressed again.
const PRESS_INTERVAL: Duration = Duration::from_secs(5);
const SAVE_AFTER: Duration = Duration::from_secs(120);

impl Guests {
    pub(super) async fn obey_shutdown(self) {
        let (node, mut states) = (self.handle.node(), self.handle.watch_state());
        // A node that starts has the order of its last run, until it has registered.
        while !self.has_lease() || self.handle.state().host_phase(node) != HostPhase::Ordered {
            sleep(TICK).await;
            let _ = states.wait_for(|state| state.host_phase(node) == HostPhase::Ordered).await;
        }
        tracing::info!("the cluster shuts down");
        let (started, mut tasks) = (Instant::now(), HashMap::<String, JoinHandle<()>>::new());
        loop {
            let (state, report) = (self.handle.state(), self.report());
            let holds = state.holds().at(node).map(|(_, hold)| hold);
            // A guest that has crashed writes nothing more.
            let has_crashed = |uuid: &str| {
                report
                    .as_ref()
                    .and_then(|report| report.find(uuid))
                    .is_some_and(|one| one.state == State::Crashed)
            };
            let holds = Vec::from_iter(holds.filter(|hold| {
                !hold.is_lost && hold.origin() == HoldOrigin::Libvirt && !has_crashed(&hold.uuid)
            }));
            let running = report.iter().flat_map(|report| &report.host.guests);
            let running =
                Vec::from_iter(running.filter(|guest| holds.iter().any(|hold| hold.uuid == guest.uuid)));
            if running.is_empty() && holds.iter().all(|hold| hold.is_saved) {
                break;
            }
            tasks.retain(|_, task| !task.is_finished());
            for guest in
                running.into_iter().filter(|guest| matches!(guest.state, State::Running | State::Paused))
            {
                let (name, saves) =
                    (guest.name.clone(), guest.state == State::Paused || started.elapsed() >= SAVE_AFTER);
                let request = Request::Stop { guest: guest.uuid.clone(), saves };
                tasks.entry(guest.uuid.clone()).or_insert_with(|| {
                    tokio::spawn(async move {
                        if let Err(error) = libvirt::call_patiently::<()>(request).await {
                            tracing::warn!(guest = name, %error, "a guest does not stop for the shutdown");
                        }
                        sleep(PRESS_INTERVAL).await;
                    })
                });
            }
            sleep(TICK).await;
        }
        // xsan-node then waits for the other hosts, and stops its processes in order.
        let parent = std::os::unix::process::parent_id();
        if std::fs::read_to_string(format!("/proc/{parent}/comm"))
            .is_ok_and(|name| name.trim() == "xsan-node")
        {
            child::terminate(parent);
        }
    }
}
