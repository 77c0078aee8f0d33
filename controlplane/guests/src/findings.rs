//! Problems of the guests and pools of this host, for `health`.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use xsan_common::host::process;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::clients::is_connected;
use xsan_protocol::health::Check;
use xsan_protocol::proto::{HoldMode, HostFinding, VolumeClient};

use super::Guests;
use super::disks::Use;
use super::holds::owner_of;
use super::messages::{Guest, Source, State};

const INTERVAL: Duration = Duration::from_secs(1);
/// QEMU connects again within this time, if it ever does.
const RECONNECT_MAX: Duration = Duration::from_secs(10);

/// The present findings, by the order of their beginning.
#[derive(Default)]
pub struct Findings(Mutex<BTreeMap<u64, HostFinding>>);

/// A finding lasts until this is dropped.
pub struct Reported(Arc<Findings>, u64);

impl Findings {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, HostFinding>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add(self: &Arc<Self>, check: Check, object: String, message: String) -> Reported {
        let mut all = self.lock();
        let number = all.last_key_value().map_or(0, |(last, _)| last + 1);
        all.insert(number, HostFinding { code: check.code().to_owned(), object, message, error: 0 });
        Reported(Arc::clone(self), number)
    }
}

impl Drop for Reported {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

/// A problem: its check, its object, and the message.
pub type Problem = (Check, String, String);

/// Problems that become findings once they have lasted.
#[derive(Default)]
pub struct Lasting(HashMap<Problem, (Instant, Option<Reported>)>);

impl Lasting {
    /// Replaces the problems by the present ones, and reports those that are older than `age_min`.
    pub fn update(&mut self, findings: &Arc<Findings>, problems: Vec<Problem>, age_min: Duration) {
        let mut earlier = std::mem::take(&mut self.0);
        for problem in problems {
            let (since, mut reported) = earlier.remove(&problem).unwrap_or_else(|| (Instant::now(), None));
            if reported.is_none() && since.elapsed() >= age_min {
                let (check, object, message) = problem.clone();
                reported = Some(findings.add(check, object, message));
            }
            self.0.insert(problem, (since, reported));
        }
    }
}

impl Guests {
    /// The present findings of this host.
    pub fn findings(&self) -> Vec<HostFinding> {
        self.findings.lock().values().cloned().collect()
    }

    /// Reports disks of running guests that do not come back, or lack a protection.
    pub(super) async fn check_disks(self) {
        let mut lasting = Lasting::default();
        loop {
            let (state, mut problems) = (self.handle.state(), Vec::new());
            let report = self.report().filter(|report| !report.host.guests.is_empty());
            if let Some(report) = &report {
                let paths = self.paths();
                for guest in report.host.guests.iter().filter(|guest| guest.state == State::Running) {
                    let uses = paths.uses(state.map(), guest);
                    problems.extend(uses.iter().filter_map(|one| self.problem(&state, guest, one)));
                    problems.extend(uses.iter().filter_map(|one| self.weakness(&state, guest, one)));
                }
            }
            lasting.update(&self.findings, problems, RECONNECT_MAX);
            if report.is_none() {
                self.wait_for_guests().await;
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// An NBD disk has no such problem: QEMU connects for its next request, and pauses the guest if that fails.
    fn problem(&self, state: &ClusterState, guest: &Guest, one: &Use<'_>) -> Option<Problem> {
        let (id, node) = (one.volume.id, self.handle.node());
        let hold = state.holds().of(id).iter().find(|hold| (hold.node, &hold.uuid) == (node.0, &guest.uuid));
        let is_unconnected =
            || self.link.status().is_some_and(|status| !status.vhost_volumes.contains(&id.0));
        let reason = match one.source {
            // The leader reports lost holds.
            _ if hold.is_some_and(|hold| hold.is_lost) || !self.has_holds() => return None,
            _ if hold.is_none() => "another guest holds it",
            // It was admitted before libvirt had described the disk.
            _ if hold.is_some_and(|hold| hold.mode() < one.mode && owner_of(one, hold.pid).is_some()) => {
                let (target, volume) = (&one.disk.target, &one.volume.name);
                let message =
                    format!("its disk {target} is not shareable, but another guest has volume {volume}, too");
                return Some((Check::DiskDisconnected, format!("guest {}", guest.name), message));
            }
            Source::VhostUser(_) if is_unconnected() => "QEMU does not connect to its socket again",
            // swtpm opens its files again for each change.
            Source::File(_) if one.disk.target == super::messages::TPM => return None,
            // QEMU locks each file that it has open, and the locks end with the mount.
            Source::File(_) if !state.locks().nodes(id).contains(&node) => {
                "xsan-pool has ended while the file was open"
            }
            _ => return None,
        };
        let message =
            format!("its disk {} is cut off from volume {}: {reason}", one.disk.target, one.volume.name);
        Some((Check::DiskDisconnected, format!("guest {}", guest.name), message))
    }

    fn weakness(&self, state: &ClusterState, guest: &Guest, one: &Use<'_>) -> Option<Problem> {
        let (id, node, disk) = (one.volume.id, self.handle.node().0, one.disk);
        let hold = state.holds().valid(id).find(|hold| (hold.node, &hold.uuid) == (node, &guest.uuid))?;
        let is_other = |client: &&VolumeClient| {
            (client.node, hold.mode()) == (node, HoldMode::Exclusive)
                && is_connected(one.volume, client)
                && ![0, hold.pid].contains(&client.pid)
                && process::run_of(client.pid).is_ok_and(|run| run == Some(client.run))
        };
        let reason = match (one.source, state.clients().of(id).iter().find(is_other)) {
            (_, Some(other)) => format!("process {} has opened its volume before the guest", other.pid),
            _ if hold.mode() < one.mode && owner_of(one, hold.pid).is_none() => {
                format!("its export name lacks ~{}, so other writers are not kept out", guest.name)
            }
            (Source::VhostUser(_), _) if !disk.reconnects => "it lacks reconnect".to_owned(),
            (Source::NbdSocket { .. } | Source::NbdHost { .. }, _) if !disk.pauses && !disk.reconnects => {
                "it lacks error_policy='stop'".to_owned()
            }
            _ => return None,
        };
        Some((
            Check::DiskUnprotected,
            format!("guest {}", guest.name),
            format!("disk {}: {reason}", disk.target),
        ))
    }
}
