//! Reports the guests of this host, and its room for others, to the cluster (`state::guests`).
//!
//! It compares libvirt's last report with the records. So a missed event or a restart loses nothing.
//!
//! Invariant: a protected guest is forgotten only if one run of libvirtd has listed it, and then no longer does.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::Command;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::guests::SocketName;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::limits::GUEST_DEFINITION_BYTES_MAX;
use xsan_protocol::proto::guest_command::{self, Nothing, Step};
use xsan_protocol::proto::{
    GuestCommand, GuestImage, GuestProtection, GuestRecord, GuestSeen, GuestState, SetGuestHost,
};

use super::disks::mode_of;
use super::holds::PLUG_WAIT;
use super::messages::{Disk, Guest, Request, Source, State, TPM, VARIABLES, digest};
use super::orders::Orders;
use super::{Guests, Report, TICK, libvirt};

/// After this time, a guest has started well.
pub(super) const STEADY_AFTER: Duration = Duration::from_secs(600);
/// Interval at which the needs of all guests are checked again.
const NEEDS_INTERVAL: Duration = Duration::from_secs(15);
/// The host itself and XSAN take this part of its memory.
const MEMORY_KEPT_DIVISOR: u64 = 8;

#[derive(Default)]
struct Recorder {
    /// The guests that this connection to libvirtd has listed, each with the time since which it runs.
    listed: HashMap<String, Option<Instant>>,
    /// Since when each run holds a volume that libvirt does not list for it.
    unlisted: HashMap<(VolumeId, u64), Instant>,
    connection: u64,
}

impl Guests {
    /// Whether this node may act on the records. With a lease, its state has every restart of its guests.
    pub(super) fn follows_records(&self) -> bool {
        self.has_lease() && self.handle.state().feature_level() >= FeatureLevel::GUESTS
    }

    pub(super) fn command(&self, uuid: &str, record: Option<&GuestRecord>, step: Step) -> Command {
        let (uuid, turn) = (uuid.to_owned(), record.map_or(0, |record| record.turn));
        Command::ChangeGuest(GuestCommand { uuid, turn, node: self.handle.node().0, step: Some(step) }.into())
    }

    /// Commits a command, unless it would change nothing. The caller's next round repeats one that fails.
    pub(super) async fn record(&self, command: Command) {
        let state = self.handle.state();
        if state.tried(&command).is_ok_and(|(after, _)| after.version() != state.version())
            && let Err(error) = self.handle.propose_and_apply(command).await
        {
            tracing::debug!("a guest is not recorded yet: {error}");
        }
    }

    /// Waits a moment, until the cluster has the changes that this host's libvirt has made before the call.
    pub async fn await_records(&self) {
        let recorded = async {
            self.await_report().await;
            let Some(report) = self.report() else { return };
            let _ = self.recorded.subscribe().wait_for(|recorded| *recorded >= report.received).await;
        };
        if self.report().is_some() && self.follows_records() {
            let _ = timeout(8 * TICK, recorded).await;
        }
    }

    pub(super) async fn keep_records(self) {
        let (mut recorder, mut orders) = (Recorder::default(), Orders::default());
        let mut reports = self.reports.subscribe();
        loop {
            let report = reports.borrow_and_update().clone();
            if let Some(report) = report.as_ref().filter(|_| self.follows_records()) {
                // A guest counts as stopped only after the end of its holds.
                let (state, node) = (self.handle.state(), self.handle.node());
                let is_settled = state.guests().at(node).all(|record| {
                    !state.runs_of(record).contains(&node)
                        || report.host.guests.iter().any(|one| one.uuid == record.uuid)
                });
                recorder.compare(&self, report).await;
                if is_settled {
                    self.recorded.send_replace(report.received);
                }
                orders.carry_out(&self, report);
                if recorder.unlisted.values().any(|since| since.elapsed() < PLUG_WAIT) {
                    // libvirt has no event for an external snapshot.
                    sleep(TICK).await;
                    self.refresh.notify_one();
                }
            }
            if report.is_some_and(|report| {
                report.all().next().is_some() || self.handle.state().guests().count() > 0
            }) {
                let _ = timeout(2 * TICK, reports.changed()).await;
            } else {
                let _ = reports.changed().await;
            }
        }
    }

    /// Reports the memory of this host, and the needs of guests that it cannot meet.
    pub(super) async fn keep_host(self) {
        let (mut states, mut checked) = (self.handle.watch_state(), None::<(Instant, _, Vec<String>)>);
        while states.wait_for(|state| state.guests().count() > 0).await.is_ok() {
            let (state, report) = (self.handle.state(), self.report());
            let mut host = SetGuestHost { node: self.handle.node().0, ..SetGuestHost::default() };
            if let Some(report) = report {
                let needs =
                    BTreeSet::from_iter(state.guests().iter().flat_map(|guest| &guest.seen().needs).cloned());
                let asked = (needs, report.host.pools.clone(), report.connection);
                checked.take_if(|(at, earlier, _)| at.elapsed() >= NEEDS_INTERVAL || *earlier != asked);
                if checked.is_none()
                    && let Ok(lacks) =
                        libvirt::call(Request::Lacking { needs: Vec::from_iter(asked.0.clone()) }).await
                {
                    checked = Some((Instant::now(), asked, lacks));
                }
                if let Some((.., lacks)) = &checked {
                    let others =
                        report.host.guests.iter().filter(|guest| state.guests().get(&guest.uuid).is_none());
                    let taken = report.host.memory_bytes / MEMORY_KEPT_DIVISOR
                        + others.map(|guest| guest.memory_bytes).sum::<u64>();
                    (host.memory_bytes, host.lacks) =
                        (report.host.memory_bytes.saturating_sub(taken).max(1), lacks.clone());
                }
            }
            if self.follows_records() {
                self.record(Command::SetGuestHost(host)).await;
            }
            sleep(4 * TICK).await;
        }
    }

    fn seen(&self, state: &ClusterState, guest: &Guest, record: Option<&GuestRecord>) -> GuestSeen {
        let (paths, node) = (self.paths(), self.handle.node());
        let uses = paths.uses(state.map(), guest);
        let mut images = Vec::from_iter(uses.iter().map(|one| GuestImage {
            volume: one.volume.id.0,
            target: one.disk.target.clone(),
            bus: one.disk.source.bus().to_owned(),
            format: one.disk.format.clone(),
            is_backing: !one.is_top,
            is_read_only: one.disk.is_read_only || one.volume.snapshot_of.is_some(),
            has_cluster_socket: matches!(one.source, Source::VhostUser(path)
                if SocketName::of(path).is_some_and(|name| name.cluster.is_some())),
        }));
        // libvirt names backing files only while the guest runs.
        if let Some(earlier) =
            record.filter(|_| guest.state == State::ShutOff).map(|record| &record.seen().images)
        {
            let disks = earlier.chunk_by(|one, next| one.target == next.target);
            for disk in disks
                .filter(|disk| images.iter().filter(|one| one.target == disk[0].target).eq(&disk[..1]))
                .collect::<Vec<_>>()
            {
                let at = images.iter().position(|one| *one == disk[0]).expect("the filter has found it");
                images.splice(at..=at, disk.iter().cloned());
            }
        }
        let mut needs = BTreeSet::from_iter(guest.needs.iter().cloned());
        needs.extend(uses.iter().filter_map(|one| match one.source {
            Source::File(_) => Some(format!("pool {}", one.volume.name.split_once('/')?.0)),
            Source::NbdSocket { .. } | Source::VhostUser(_) => {
                Some(format!("file {}", self.data_dir.display()))
            }
            Source::NbdHost { .. } | Source::Other => None,
        }));
        let is_local = |disk: &&Disk| !disk.is_empty && !paths.is_whole(state.map(), disk);
        let disks = BTreeSet::from_iter(
            guest.disks.iter().chain(&guest.next_disks).filter(is_local).map(|disk| disk.target.as_str()),
        );
        let local = disks
            .iter()
            .filter(|target| ![VARIABLES, TPM].contains(*target))
            .map(|target| format!("its disk {target}"));
        let is_arriving = record.is_some_and(|record| record.is_protected() && !record.is_defined);
        let is_unseen = state
            .holds()
            .at(node)
            .any(|(_, hold)| hold.uuid == guest.uuid && hold.pid == 0 && !hold.is_saved);
        let lasting = [
            (!guest.is_persistent && !is_arriving, GuestRecord::TRANSIENT),
            (guest.definition_bytes > GUEST_DEFINITION_BYTES_MAX, "its definition of more than 64 KiB"),
            (is_unseen, "its QEMU, which the node cannot see"),
            // A restart fences the old host's node, and not the one at the other end.
            (uses.iter().any(|one| matches!(one.source, Source::NbdHost { .. })), "its disk over TCP"),
            (images.is_empty(), "its lack of volumes"),
        ];
        let state = match guest.state {
            State::ShutOff if guest.has_saved_memory => GuestState::Saved,
            State::ShutOff => GuestState::Off,
            State::Running => GuestState::Running,
            _ => GuestState::Paused,
        };
        GuestSeen {
            name: guest.name.clone(),
            state: state.into(),
            images,
            memory_bytes: guest.memory_bytes,
            needs: Vec::from_iter(needs),
            local: local.chain(guest.local_devices.iter().cloned()).collect(),
            lasting_local: lasting
                .into_iter()
                .filter(|(is, _)| *is)
                .map(|(_, what)| what.to_owned())
                .collect(),
            has_local_variables: disks.contains(VARIABLES),
            has_local_tpm: disks.contains(TPM),
            has_snapshots: guest.has_snapshots,
            side_files: Vec::new(),
        }
    }
}

impl Recorder {
    async fn compare(&mut self, guests: &Guests, report: &Report) {
        if std::mem::replace(&mut self.connection, report.connection) != report.connection {
            self.listed.clear();
        }
        let earlier = std::mem::take(&mut self.unlisted);
        for guest in report.all() {
            let since = self.listed.entry(guest.uuid.clone()).or_default();
            *since = (guest.state != State::ShutOff).then(|| since.unwrap_or_else(Instant::now));
            let is_steady = since.is_some_and(|since| since.elapsed() >= STEADY_AFTER);
            let state = guests.handle.state();
            let record = state.guests().get(&guest.uuid);
            let mut side_files = Vec::new();
            for key in unlisted_holds(guests, &state, guest) {
                let since = *self
                    .unlisted
                    .entry(key)
                    .or_insert(earlier.get(&key).copied().unwrap_or_else(Instant::now));
                side_files.extend((report.received > since + PLUG_WAIT).then_some(key.0.0));
            }
            if let Some(step) = step_for(guests, &state, guest, record, is_steady, side_files).await {
                guests.record(guests.command(&guest.uuid, record, step)).await;
            }
        }
        let (state, node) = (guests.handle.state(), guests.handle.node());
        self.listed.retain(|uuid, _| {
            report.find(uuid).is_some()
                || state.guests().get(uuid).is_some_and(|one| one.node == node.0 && one.is_defined)
        });
        let is_missing =
            |record: &&GuestRecord| report.find(&record.uuid).is_none() && state.runs_of(record).is_empty();
        for record in state.guests().at(node).filter(is_missing) {
            let step = if record.definition().is_none()
                || record.is_defined && self.listed.contains_key(&record.uuid)
            {
                Step::Forget(Nothing {})
            } else {
                let seen = Some(GuestSeen { state: GuestState::Off.into(), ..record.seen().clone() });
                Step::Report(guest_command::Report { seen, lacks_definition: true, ..Default::default() })
            };
            guests.record(guests.command(&record.uuid, Some(record), step)).await;
        }
    }
}

/// The volume and the run of each hold of a running guest whose volume is none of its images.
fn unlisted_holds(guests: &Guests, state: &ClusterState, guest: &Guest) -> Vec<(VolumeId, u64)> {
    if guest.state == State::ShutOff {
        return Vec::new();
    }
    let uses = guests.paths().possible_uses(state.map(), guest);
    let own = state.holds().at(guests.handle.node()).filter(|(_, hold)| hold.uuid == guest.uuid);
    own.filter(|(id, _)| mode_of(&uses, *id).is_none()).map(|(id, hold)| (id, hold.run)).collect()
}

pub(super) const fn is_stop_unreported(record: &GuestRecord, guest: &Guest) -> bool {
    guest.was_stopped && record.is_wanted && !record.is_ordered
}

/// The step that brings the record of a listed guest up to date.
async fn step_for(
    guests: &Guests,
    state: &ClusterState,
    guest: &Guest,
    record: Option<&GuestRecord>,
    is_steady: bool,
    side_files: Vec<u32>,
) -> Option<Step> {
    let (is_off, node) = (guest.state == State::ShutOff, guests.handle.node().0);
    // A stop on purpose must arrive before the end of its holds, which could pass the guest to the target of a migration.
    let has_runs =
        |record: &GuestRecord| !state.runs_of(record).is_empty() && !is_stop_unreported(record, guest);
    // The guest is between two states or hosts, or this is an old definition of it.
    if matches!(guest.state, State::Starting | State::Migrating | State::Saving)
        || is_off && record.is_some_and(|record| record.node != node || has_runs(record))
    {
        return None;
    }
    let mut seen = GuestSeen { side_files, ..guests.seen(state, guest, record) };
    if seen.images.is_empty() && !record.is_some_and(GuestRecord::is_protected) {
        return record.map(|_| Step::Forget(Nothing {}));
    }
    let mut report =
        guest_command::Report { was_stopped: guest.was_stopped, is_steady, ..Default::default() };
    if let Some(record) = record.filter(|record| record.node == node) {
        let is_outdated =
            record.definition().is_none_or(|xml| record.is_defined && digest(xml) != guest.definition);
        if record.is_protected()
            && is_outdated
            && guest.is_persistent
            && guest.definition_bytes <= GUEST_DEFINITION_BYTES_MAX
        {
            let definition =
                libvirt::call(Request::WholeDefinition { guest: guest.uuid.clone() }).await.ok()?;
            report.changed = Some(GuestProtection { definition, ..GuestProtection::default() });
            guests.refresh.notify_one();
            // A guest that has never run has backing files too. They must not be deleted.
            if is_off {
                match libvirt::describe(&guest.uuid, true).await {
                    Ok(Some(whole)) => seen = guests.seen(state, &whole, Some(record)),
                    _ if record.definition().is_none() => return None,
                    _ => tracing::warn!(guest = guest.name, "its backing files are unknown until it starts"),
                }
            }
        }
        let has_news = match is_off {
            true => record.is_wanted && guest.was_stopped,
            false => {
                record.is_ordered || !record.failures.is_empty() || record.is_protected() != record.is_wanted
            }
        };
        if !has_news && report.changed.is_none() && *record.seen() == seen {
            return None;
        }
    }
    Some(Step::Report(guest_command::Report { seen: Some(seen), ..report }))
}
