//! Keeps the holds of this host in line with its guests.
//!
//! `admit` takes most holds. This task corrects their modes, and takes those of guests that no open has shown:
//! guests that connect over TCP, or that ran before the cluster had holds.
//!
//! A hold ends only on evidence, never because libvirtd is silent
//! - The kernel shows that its QEMU has ended.
//! - libvirt lists the guest without the disk, and its QEMU does not have the file open under another path.
//! - The QEMU cannot be seen, and libvirt no longer lists this run.
//!
//! A managed save takes over the holds of its run. They end when libvirt shows that the save has ended.

use std::collections::HashMap;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::Instant;
use xsan_common::host::process;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, TakeHold};
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{NodeId, VolumeId};
use xsan_protocol::proto::{Hold, HoldMode, HoldOrigin};

use super::admit::has_exited;
use super::disks::{self, OWNER, Use};
use super::messages::{Guest, Source, State};
use super::records::is_stop_unreported;
use super::{Guests, Report, TICK};

/// libvirt lists a new disk only after QEMU has opened it, but within this time.
pub(super) const PLUG_WAIT: Duration = Duration::from_secs(15);
/// Wait before a refused hold is asked for again.
const RETRY: Duration = Duration::from_secs(5);

/// After the end of a QEMU, libvirt reports within this time whether it has saved the guest.
const SAVE_WAIT: Duration = Duration::from_secs(2);

/// A volume, and the run that holds it.
type Key = (VolumeId, u64);

#[derive(Default)]
struct HoldTracker {
    /// When each hold was first seen. `None`: libvirt has listed its disk since.
    unlisted_since: HashMap<Key, Option<Instant>>,
    /// When the end of each QEMU was first seen.
    exited_since: HashMap<Key, Instant>,
    /// Process and run of each guest, by its UUID and libvirt's number of its start.
    runs: HashMap<(String, u32), (u32, u64)>,
    /// Requests for holds, which may wait for other hosts.
    taking: HashMap<Key, JoinHandle<()>>,
}

impl Guests {
    pub(super) async fn keep_holds(self) {
        let (mut tracker, node) = (HoldTracker::default(), self.handle.node());
        let (mut states, mut reports) = (self.handle.watch_state(), self.reports.subscribe());
        loop {
            let state = states.borrow_and_update().clone();
            let report = reports.borrow_and_update().clone();
            if let Some(report) = report.as_ref().filter(|_| self.has_holds()) {
                tracker.take_missing(&self, &state, report);
                tracker.hold_saves(&self, &state, report);
            }
            for (volume, run) in tracker.ended(&self, &state, report.as_deref()) {
                if let Err(error) = self.end_hold(volume, run).await {
                    tracing::warn!(%volume, code = error.code().number(), "a hold cannot be ended yet: {error}");
                    break;
                }
            }
            if tracker.unlisted_since.values().flatten().any(|since| since.elapsed() < PLUG_WAIT) {
                // libvirt has no event for an external snapshot.
                self.refresh.notify_one();
            }
            if state.holds().at(node).next().is_some()
                || report.is_some_and(|report| {
                    report.all().any(|guest| guest.state != State::ShutOff || guest.has_saved_memory)
                })
            {
                tokio::time::sleep(TICK).await;
                continue;
            }
            tokio::select! {
                _ = states.wait_for(|state| state.holds().at(node).next().is_some()) => {}
                _ = reports.changed() => {}
            }
        }
    }
}

impl HoldTracker {
    /// Returns the holds of this host that have ended.
    fn ended(&mut self, guests: &Guests, state: &ClusterState, report: Option<&Report>) -> Vec<Key> {
        let holds: Vec<_> = state.holds().at(guests.handle.node()).collect();
        let (known, exited) =
            (std::mem::take(&mut self.unlisted_since), std::mem::take(&mut self.exited_since));
        if holds.is_empty() {
            return Vec::new();
        }
        let (paths, mut ended) = (guests.paths(), Vec::new());
        for (volume, hold) in holds {
            let key = (volume, hold.run);
            let mut since = known.get(&key).copied().unwrap_or_else(|| Some(Instant::now()));
            since = since.filter(|_| hold.origin() == HoldOrigin::Libvirt);
            let guest =
                report.and_then(|report| report.host.guests.iter().find(|guest| guest.uuid == hold.uuid));
            let is_saved =
                report.and_then(|report| report.find(&hold.uuid)).is_some_and(|one| one.has_saved_memory);
            let may_be_saved =
                state.feature_level() >= FeatureLevel::GUESTS && hold.origin() == HoldOrigin::Libvirt;
            let record = state.guests().get(&hold.uuid).filter(|_| may_be_saved);
            let stopped = report.and_then(|report| report.find(&hold.uuid));
            let awaits_report = guest.is_some()
                || record.zip(stopped).is_some_and(|(record, guest)| is_stop_unreported(record, guest));
            let has_ended = match (report, guest) {
                // It may belong to a save that was made without a quorum.
                (None, _) if hold.is_lost && record.is_some() => false,
                _ if is_saved && may_be_saved => false,
                (Some(_), Some(guest)) if hold.is_saved => {
                    let is_listed =
                        disks::mode_of(&paths.possible_uses(state.map(), guest), volume).is_some();
                    guest.state == State::Running && (hold.is_lost || !is_listed)
                }
                (report, _) if hold.is_saved => report.is_some(),
                _ if has_exited(hold) && may_be_saved && awaits_report => {
                    let since = *self
                        .exited_since
                        .entry(key)
                        .or_insert(exited.get(&key).copied().unwrap_or_else(Instant::now));
                    since.elapsed() >= SAVE_WAIT
                }
                _ if has_exited(hold) => true,
                _ if hold.origin() != HoldOrigin::Libvirt => false,
                (Some(_), Some(guest)) if hold.pid == 0 && unseen_run(guest) != hold.run => true,
                (Some(report), Some(guest)) => {
                    let file = state
                        .map()
                        .volumes
                        .get(&volume)
                        .map(|one| &one.name)
                        .filter(|name| name.contains('/'));
                    let is_listed = disks::mode_of(&paths.possible_uses(state.map(), guest), volume)
                        .is_some()
                        || file.is_some_and(|name| process::has_open(hold.pid, name));
                    since = since.filter(|_| !is_listed);
                    !is_listed && since.is_none_or(|since| report.received > since + PLUG_WAIT)
                }
                // Another libvirtd may have started a QEMU that can be seen.
                (Some(_), None) => hold.pid == 0,
                (None, _) => false,
            };
            self.unlisted_since.insert(key, since);
            ended.extend(has_ended.then_some(key));
        }
        ended
    }

    /// Asks for the holds that libvirt's guests lack, or have in another mode.
    fn take_missing(&mut self, guests: &Guests, state: &ClusterState, report: &Report) {
        let (all, node, paths) = (&report.host.guests, guests.handle.node(), guests.paths());
        self.taking.retain(|_, task| !task.is_finished());
        self.runs.retain(|(uuid, id), _| all.iter().any(|guest| (&guest.uuid, guest.id) == (uuid, *id)));
        for guest in all.iter().filter(|guest| matches!(guest.state, State::Running | State::Paused)) {
            let uses = paths.possible_uses(state.map(), guest);
            // The process is looked up while it runs. Later it would count as one that cannot be seen.
            let (pid, run) = self.run_of(state, node, guest);
            for one in &uses {
                let id = one.volume.id;
                let present =
                    state.holds().of(id).iter().find(|hold| (hold.node, &hold.uuid) == (node.0, &guest.uuid));
                let present = present.filter(|hold| !has_exited(hold) && (!hold.is_saved || hold.is_lost));
                let mode = disks::mode_of(&uses, id).expect("the guest uses the volume");
                let owner = owner_of(one, present.map_or(pid, |hold| hold.pid));
                // An exclusive hold would refuse the guest's own connections, if they cannot be recognised.
                let mode = if owner.is_some() { mode } else { mode.min(HoldMode::Shared) } as i32;
                let wanted = match present {
                    Some(hold) if hold.is_lost || hold.mode == mode => continue,
                    Some(hold) => Hold { mode, ..hold.clone() },
                    None if !one.is_certain => continue,
                    None => {
                        let (uuid, name, owner) =
                            (guest.uuid.clone(), guest.name.clone(), owner.unwrap_or_default().to_owned());
                        Hold { uuid, guest: name, node: node.0, run, pid, mode, owner, ..Hold::default() }
                    }
                };
                // The report may be older than the end of the guest.
                if !has_exited(&wanted) {
                    let key = (id, wanted.run);
                    self.taking.entry(key).or_insert_with(|| tokio::spawn(take(guests.clone(), id, wanted)));
                }
            }
        }
    }

    /// Gives the holds of guests to their managed saves. A save from before level `GUESTS` gets new ones.
    fn hold_saves(&mut self, guests: &Guests, state: &ClusterState, report: &Report) {
        let (node, paths) = (guests.handle.node(), guests.paths());
        let saved = report.all().filter(|guest| guest.has_saved_memory || guest.state == State::Saving);
        for guest in saved.filter(|_| state.feature_level() >= FeatureLevel::GUESTS) {
            let own = Vec::from_iter(state.holds().at(node).filter(|(_, hold)| hold.uuid == guest.uuid));
            // The report may be older than the start of a new run.
            let is_over = |hold: &Hold| guest.state == State::Saving || hold.pid == 0 || has_exited(hold);
            let mut wanted = Vec::from_iter(
                own.iter()
                    .filter(|(_, hold)| !hold.is_saved && is_over(hold))
                    .map(|(id, hold)| (*id, (*hold).clone())),
            );
            for one in
                paths.uses(state.map(), guest).iter().filter(|_| own.is_empty() && guest.has_saved_memory)
            {
                let (uuid, name, run) = (guest.uuid.clone(), guest.name.clone(), unseen_run(guest));
                let owner = owner_of(one, 0).unwrap_or_default().to_owned();
                wanted.push((
                    one.volume.id,
                    Hold {
                        uuid,
                        guest: name,
                        node: node.0,
                        run,
                        mode: one.mode.into(),
                        owner,
                        ..Hold::default()
                    },
                ));
            }
            for (id, hold) in wanted {
                let key = (id, hold.run);
                let take = TakeHold {
                    volume: id.0,
                    hold: Some(Hold { is_saved: true, ..hold }),
                    ..TakeHold::default()
                };
                let guests = guests.clone();
                self.taking.entry(key).or_insert_with(|| {
                    tokio::spawn(async move { guests.record(Command::TakeHold(take)).await })
                });
            }
        }
    }

    fn run_of(&mut self, state: &ClusterState, node: NodeId, guest: &Guest) -> (u32, u64) {
        *self.runs.entry((guest.uuid.clone(), guest.id)).or_insert_with(|| {
            let mut holds = state.holds().at(node).map(|(_, hold)| hold);
            if let Some(hold) = holds
                .find(|hold| hold.uuid == guest.uuid && hold.pid != 0 && !hold.is_saved && !has_exited(hold))
            {
                return (hold.pid, hold.run);
            }
            let qemu = process::guests().into_iter().rfind(|qemu| qemu.uuid == guest.uuid);
            qemu.map_or_else(|| (0, unseen_run(guest)), |qemu| (qemu.pid, qemu.run))
        })
    }
}

async fn take(guests: Guests, volume: VolumeId, hold: Hold) {
    let guest = hold.guest.clone();
    if let Err(error) = guests.take_hold(volume, hold, true).await {
        tracing::debug!(%volume, guest, "a running guest does not get its hold: {error}");
        tokio::time::sleep(RETRY).await;
    }
}

/// The run of a guest whose process this node cannot see, for example from a container.
fn unseen_run(guest: &Guest) -> u64 {
    process::run_number(guest.id, &guest.uuid)
}

/// The owner that stands for the guest's connections. Empty: its process does. `None`: nothing does.
pub(super) fn owner_of<'a>(one: &Use<'a>, pid: u32) -> Option<&'a str> {
    let export = match one.source {
        Source::NbdHost { export, .. } => export,
        _ if pid != 0 => return Some(""),
        Source::NbdSocket { export, .. } => export,
        _ => return None,
    };
    export.split_once(OWNER).map(|(_, owner)| owner)
}
