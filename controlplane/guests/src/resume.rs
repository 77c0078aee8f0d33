//! Continues guests that libvirt paused because their storage had failed.
//!
//! QEMU keeps the failed requests and repeats them when the guest continues. So no data is lost.
//! While the storage is still away, the guest is paused again at once, and the next attempt waits longer.
//! Each guest has a task of its own, because libvirt's answers about it wait for its monitor.

use std::collections::HashMap;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use xsan_control_core::state::ClusterState;
use xsan_protocol::backoff::Backoff;
use xsan_protocol::health::Check;
use xsan_protocol::map::{Access, Volume};

use super::libvirt::{self, LibvirtError};
use super::messages::{Guest, Request, Source, State};
use super::{Guests, TICK};

const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The pause itself may end the connection of a vhost-user disk. QEMU 7.2 must reconnect before the guest continues.
const VHOST_PAUSE_MIN: Duration = Duration::from_millis(1500);
/// QEMU 10 reports a disk's errors up to a second late. If the guest runs again by then, libvirt
/// still marks it as paused, and no later resume corrects this.
const ERROR_EVENT_DELAY: Duration = Duration::from_millis(1200);
/// QEMU has reconnected its vhost-user disks this long after the start of a data process. It tries once a second.
const RECONNECT_WAIT: Duration = Duration::from_secs(2);
/// A guest that has run for this long has its storage back.
const RECOVERED_AFTER: Duration = Duration::from_secs(2);

/// The result of one look at a paused guest.
enum Outcome {
    /// No volume has paused it.
    NotOurs,
    Resumed,
    StaysPaused,
}

impl Guests {
    pub(super) async fn resume_paused(self) {
        let mut tasks: HashMap<String, JoinHandle<()>> = HashMap::new();
        let mut reports = self.reports.subscribe();
        loop {
            tasks.retain(|_, task| !task.is_finished());
            let report = reports.borrow_and_update().clone();
            for guest in report.iter().flat_map(|report| &report.host.guests).filter(|guest| is_paused(guest))
            {
                let follow = || tokio::spawn(self.clone().follow(guest.uuid.clone()));
                tasks.entry(guest.uuid.clone()).or_insert_with(follow);
            }
            // A task may end just after a report of a new pause.
            let wait = if tasks.is_empty() { Duration::from_secs(3600) } else { TICK };
            let _ = timeout(wait, reports.changed()).await;
        }
    }

    fn paused_guest(&self, uuid: &str) -> Option<Guest> {
        self.report()?.host.guests.iter().find(|guest| guest.uuid == uuid && is_paused(guest)).cloned()
    }

    /// Follows one guest until it has run for a while, or has ended.
    async fn follow(self, uuid: String) {
        let (mut reports, mut finding) = (self.reports.subscribe(), None);
        let mut backoff = Backoff::new(TICK, PAUSE_MAX);
        let mut since = Instant::now();
        loop {
            reports.mark_unchanged();
            let Some(guest) = self.paused_guest(&uuid) else {
                let is_paused_again = reports.wait_for(|report| {
                    report
                        .iter()
                        .flat_map(|report| &report.host.guests)
                        .any(|one| one.uuid == uuid && is_paused(one))
                });
                if timeout(RECOVERED_AFTER, is_paused_again).await.is_err() {
                    return;
                }
                since = Instant::now();
                continue;
            };
            match self.resume(&guest, since, &mut finding).await {
                Ok(Outcome::NotOurs) => {
                    finding = None;
                    // It may run and pause again between two reports.
                    let _ = reports.changed().await;
                    continue;
                }
                Ok(Outcome::Resumed) => since = Instant::now(),
                Ok(Outcome::StaysPaused) => {}
                Err(error) => tracing::warn!(guest = guest.name, %error, "a paused guest does not continue"),
            }
            // A guest that runs meanwhile has its storage back, so its next pause ends at once.
            let pause = backoff.next_delay();
            let due = Instant::now() + pause;
            sleep(pause.min(RECOVERED_AFTER)).await;
            if self.paused_guest(&uuid).is_some() {
                sleep_until(due).await;
            } else {
                backoff.reset();
            }
        }
    }

    async fn resume(
        &self,
        guest: &Guest,
        since: Instant,
        finding: &mut Option<super::findings::Reported>,
    ) -> Result<Outcome, LibvirtError> {
        let state = self.handle.state();
        let uses = self.paths().uses(state.map(), guest);
        if uses.is_empty() {
            return Ok(Outcome::NotOurs);
        }
        // The reason that libvirt gives is not reliable when a guest pauses twice within a moment.
        let failed: Vec<String> = libvirt::call(Request::FailedDisks { guest: guest.uuid.clone() }).await?;
        // QEMU may keep the error of an earlier pause, so all of them are named.
        let failing = uses.iter().filter(|one| failed.contains(&one.disk.target));
        let reasons: Vec<String> = failing
            .map(|one| format!("its disk {} fails: volume {}", one.disk.target, one.volume.name))
            .collect();
        if reasons.is_empty() {
            return Ok(Outcome::NotOurs);
        }
        finding.get_or_insert_with(|| {
            let message = format!("paused, because {}", reasons.join(", or "));
            self.findings.add(Check::GuestPaused, format!("guest {}", guest.name), message)
        });
        sleep(ERROR_EVENT_DELAY).await;
        // QEMU 7.2 starts such a disk only if it is connected when the guest continues.
        if guest.disks.iter().any(|disk| matches!(disk.source, Source::VhostUser(_))) {
            sleep_until(since + VHOST_PAUSE_MIN).await;
            while self.link.age(xsan_control_raft::clock::now()) < RECONNECT_WAIT {
                sleep(TICK).await;
            }
        }
        // While this host was cut off, the guest may have been started on another one.
        let state = self.handle.state();
        if let Some(taken) = uses.iter().find(|one| self.is_taken(&state, guest, one.volume)) {
            tracing::warn!(
                guest = guest.name,
                volume = taken.volume.name,
                "a paused guest stays paused: another client has used its volume; end it with virsh destroy"
            );
            return Ok(Outcome::StaysPaused);
        }
        // libvirt leaves a guest paused at its old host if it misses the end of the migration.
        if uses.iter().any(|one| self.has_successor(&state, guest, one.volume))
            && !libvirt::call::<bool>(Request::IsLeaving { guest: guest.uuid.clone() }).await?
        {
            tracing::warn!(guest = guest.name, "a paused guest stays paused: it runs on another host, too");
            return Ok(Outcome::StaysPaused);
        }
        libvirt::call::<()>(Request::Resume { guest: guest.uuid.clone() }).await?;
        tracing::warn!(guest = guest.name, "continued a guest that had paused because of its storage");
        Ok(Outcome::Resumed)
    }

    /// Whether a run of the guest on another host has joined its hold. Holds are in the order of their beginning.
    fn has_successor(&self, state: &ClusterState, guest: &Guest, volume: &Volume) -> bool {
        let runs = state.holds().valid(volume.id).filter(|hold| hold.uuid == guest.uuid);
        runs.skip_while(|hold| hold.node != self.handle.node().0).count() > 1
    }

    /// Whether the guest has lost the volume to another client.
    fn is_taken(&self, state: &ClusterState, guest: &Guest, volume: &Volume) -> bool {
        let own = self.handle.node();
        let hold =
            state.holds().of(volume.id).iter().find(|hold| (hold.node, &hold.uuid) == (own.0, &guest.uuid));
        if let Some(hold) = hold.filter(|hold| hold.is_lost || hold.owner.is_empty()) {
            return hold.is_lost;
        }
        let users = match state.map().volumes.get(&volume.id) {
            Some(now) if now.access == Access::Exclusive => now.successor_of(own).into_iter().collect(),
            _ => state.locks().nodes(volume.id),
        };
        !users.is_empty() && !users.contains(&own)
    }
}

const fn is_paused(guest: &Guest) -> bool {
    matches!(guest.state, State::Paused | State::Migrating | State::Saving)
}
