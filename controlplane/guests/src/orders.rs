//! Carries out the orders in the records of guests: starts, live migrations, and changes of their definitions.
//!
//! Each guest has at most one task, so one that hangs delays no other. An order stays in its record until it has ended.

use std::collections::HashMap;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use xsan_control_core::state::ClusterState;
use xsan_control_core::timing::{GATHER_WAIT, LEADER_WAIT};
use xsan_protocol::ids::NodeId;
use xsan_protocol::proto::guest_command::{Nothing, Step};
use xsan_protocol::proto::link_message::Body;
use xsan_protocol::proto::{GuestRecord, GuestState, HostPhase, VhostSocketRequest};

use super::libvirt::{self, LibvirtError};
use super::messages::{Guest, Request, State};
use super::records::STEADY_AFTER;
use super::{Guests, Report, TICK, tpm};

/// Guests that start at once. Many would slow each other down, and those with a higher priority too.
const STARTS_MAX: usize = 4;
/// Starts of one guest within `STEADY_AFTER`. Then another host gets it.
const ATTEMPTS_MAX: usize = 3;
const RETRY: Duration = Duration::from_secs(2);
/// After a boot, pools and networks start a little later than libvirtd.
const NEEDS_WAIT: Duration = Duration::from_secs(30);
/// How long a migration waits for its target.
const TARGET_WAIT: Duration = Duration::from_secs(30);
/// Further migrations would only share the same network.
static MIGRATIONS: Semaphore = Semaphore::const_new(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    Install,
    /// The UEFI variables and the TPM move to a pool.
    MoveToPool,
    Start,
    Migrate,
    /// This host is the target of a migration.
    Prepare,
    /// The guest has left this host.
    Undefine,
}

#[derive(Default)]
pub(super) struct Orders {
    /// Each with the rank of its guest.
    tasks: HashMap<String, (Work, u8, JoinHandle<()>)>,
    /// The times of the recent starts of each guest, in one turn of its record.
    attempts: HashMap<(String, u64), Vec<Instant>>,
}

fn due(state: &ClusterState, node: NodeId, record: &GuestRecord, guest: Option<&Guest>) -> Option<Work> {
    let is_off = guest.is_none_or(|guest| guest.state == State::ShutOff);
    if record.node != node.0 {
        return match record.moving().filter(|migration| migration.to == node.0) {
            Some(migration) => (!migration.is_prepared).then_some(Work::Prepare),
            None => (is_off && record.former_nodes.contains(&node.0)).then_some(Work::Undefine),
        };
    }
    let is_wanted = record.is_ordered || record.is_wanted && guest.is_none_or(|guest| !guest.was_stopped);
    let is_free = is_off && state.runs_of(record).is_empty() && state.host_phase(node) == HostPhase::Up;
    let needs_install = !record.is_defined || guest.is_some_and(|guest| guest.has_autostart);
    Some(match () {
        () if record.has_failed_here()
            || guest.is_some_and(|one| matches!(one.state, State::Starting | State::Migrating)) =>
        {
            return None;
        }
        () if record.definition().is_some() && needs_install => Work::Install,
        () if record.is_protected()
            && !record.movable_things().is_empty()
            && record.seen().state() == GuestState::Off
            && is_off =>
        {
            Work::MoveToPool
        }
        () if record.moving().is_some() && !is_off => Work::Migrate,
        () if is_wanted && is_free && guest.is_some() => Work::Start,
        () => return None,
    })
}

impl Orders {
    pub fn carry_out(&mut self, guests: &Guests, report: &Report) {
        // A task ends after a report that shows its effect.
        let is_newest = guests.report().is_some_and(|newest| newest.received == report.received);
        self.tasks.retain(|_, (.., task)| !task.is_finished() || !is_newest);
        self.attempts.retain(|_, times| {
            times.retain(|time| time.elapsed() < STEADY_AFTER);
            !times.is_empty()
        });
        let (state, node) = (guests.handle.state(), guests.handle.node());
        let idle = state.guests().iter().filter(|record| !self.tasks.contains_key(&record.uuid));
        let mut all = Vec::from_iter(
            idle.filter_map(|record| Some((record, due(&state, node, record, report.find(&record.uuid))?))),
        );
        all.sort_by_key(|(record, _)| record.rank());
        for (record, work) in all {
            let mut attempt = 0;
            if work == Work::Start {
                let earlier =
                    || self.tasks.values().filter(|(work, ..)| matches!(work, Work::Start | Work::Install));
                if earlier().count() >= STARTS_MAX || earlier().any(|(_, rank, _)| *rank < record.rank()) {
                    continue;
                }
                let times = self.attempts.entry((record.uuid.clone(), record.turn)).or_default();
                times.push(Instant::now());
                attempt = times.len();
            }
            let task = tokio::spawn(guests.clone().work(record.clone(), work, attempt));
            self.tasks.insert(record.uuid.clone(), (work, record.rank(), task));
        }
    }
}

fn refused(message: String) -> LibvirtError {
    LibvirtError::Refused { message }
}

impl Guests {
    async fn work(self, record: GuestRecord, work: Work, attempt: usize) {
        let (guest, done) = (record.uuid.clone(), Nothing {});
        let connection = || self.report().map(|report| report.connection);
        let before = connection();
        let result = match work {
            Work::Install => {
                let xml = record.definition().filter(|_| !record.is_defined).map(str::to_owned);
                libvirt::call(Request::Install { guest, xml }).await.map(|()| Some(Step::Defined(done)))
            }
            Work::MoveToPool => self.move_to_pool(&record).await.map(|()| None),
            Work::Start if attempt > ATTEMPTS_MAX => Err(refused("its QEMU ends again and again".to_owned())),
            Work::Start => self.start(&record).await.map(|()| None),
            Work::Migrate => self.migrate(&record).await.map(|()| None),
            Work::Prepare => self.prepare_disks(&record).await.map(|()| Some(Step::Prepared(done))),
            Work::Undefine => {
                libvirt::call(Request::Undefine { guest }).await.map(|()| Some(Step::Undefined(done)))
            }
        };
        match &result {
            Ok(_) => tracing::info!(guest = record.name(), ?work, "an order for a guest is carried out"),
            Err(error) => {
                tracing::warn!(guest = record.name(), ?work, %error, "an order for a guest has failed")
            }
        }
        self.await_report().await;
        let step = match (result, work) {
            (Ok(step), _) => step,
            (Err(error), Work::Migrate | Work::Prepare) => Some(Step::MigrationFailed(error.to_string())),
            // libvirtd has ended meanwhile, so it has refused nothing.
            (Err(_), _) if connection() != before => return,
            // For example, it runs here again. Its holds keep the old definition from doing harm.
            (Err(LibvirtError::Refused { .. }), Work::Undefine) => Some(Step::Undefined(done)),
            (Err(error), _) if attempt >= ATTEMPTS_MAX => Some(Step::StartFailed(error.to_string())),
            (Err(error @ LibvirtError::Refused { .. }), Work::Install | Work::MoveToPool)
                if !record.is_active() =>
            {
                Some(Step::StartFailed(error.to_string()))
            }
            (Err(_), _) => return sleep(RETRY).await,
        };
        if let Some(step) = step {
            self.record(self.command(&record.uuid, Some(&record), step)).await;
        }
    }

    /// Waits for a report that libvirt has begun after this call.
    pub(super) async fn await_report(&self) {
        let mut reports = self.reports.subscribe();
        for _ in 0..2 {
            self.refresh.notify_one();
            let _ = timeout(LEADER_WAIT, reports.changed()).await;
        }
    }

    /// The pool and the name of each file of a guest.
    fn files_of(&self, record: &GuestRecord) -> Vec<(String, String)> {
        let state = self.handle.state();
        let files = record.seen().images.iter().filter(|image| image.bus == "file");
        let names = files.filter_map(|image| {
            state.map().volumes.get(&xsan_protocol::ids::VolumeId(image.volume))?.name.split_once('/')
        });
        names.map(|(pool, file)| (pool.to_owned(), file.to_owned())).collect()
    }

    /// The pool is that of the guest's first file, or else the first one that this host has.
    async fn move_to_pool(&self, record: &GuestRecord) -> Result<(), LibvirtError> {
        let (state, report, root) =
            (self.handle.state(), self.report(), self.pool_root().unwrap_or_default());
        let active = report.iter().flat_map(|report| &report.host.pools).filter(|pool| {
            pool.is_active
                && pool.directory == root.join(&pool.name)
                && state.pool_parent(&pool.name).is_some()
        });
        let mut pools = self
            .files_of(record)
            .into_iter()
            .map(|(pool, _)| pool)
            .chain(active.map(|pool| pool.name.clone()));
        let pool = pools.next().ok_or_else(|| {
            refused("its host has no pool; run xsan-cli libvirt create-pool there".to_owned())
        })?;
        let (guest, file) =
            (|| record.uuid.clone(), |ending| root.join(&pool).join(format!("{}{ending}", record.uuid)));
        if record.seen().has_local_variables {
            libvirt::call::<()>(Request::MoveVariables { guest: guest(), to: file(".nvram") }).await?;
        }
        if record.seen().has_local_tpm
            && !tpm::volumes(&state, |_, _| false).contains_key(record.uuid.as_str())
        {
            libvirt::call::<()>(Request::MoveTpm { guest: guest(), to: file(xsan_protocol::tpm::ENDING) })
                .await?;
        }
        self.link_tpms().await.map_err(|error| refused(error.to_string()))
    }

    /// Opens the vhost-user sockets of a guest, and shows its TPM and its files to libvirt.
    async fn prepare_disks(&self, record: &GuestRecord) -> Result<(), LibvirtError> {
        for image in record.seen().images.iter().filter(|image| image.bus == "vhost-user") {
            let (volume, names_cluster) = (image.volume, image.has_cluster_socket);
            let request =
                Body::VhostSocketRequest(VhostSocketRequest { volume, close: false, names_cluster });
            let answer = self.link.change(self.handle.for_real().await, request, GATHER_WAIT).await;
            if !matches!(answer, Ok(Body::VhostSocketReply(_))) {
                return Err(refused(format!("the socket of its disk {} does not open", image.target)));
            }
        }
        if record.seen().images.iter().any(|image| image.target == GuestRecord::TPM) {
            self.link_tpms().await.map_err(|error| refused(error.to_string()))?;
        }
        libvirt::call(Request::FindFiles { files: self.files_of(record) }).await
    }

    async fn start(&self, record: &GuestRecord) -> Result<(), LibvirtError> {
        let (started, needs) = (Instant::now(), &record.seen().needs);
        // In the end, libvirt decides: it may know better.
        while started.elapsed() < NEEDS_WAIT / ATTEMPTS_MAX as u32
            && !libvirt::call::<Vec<String>>(Request::Lacking { needs: needs.clone() }).await?.is_empty()
        {
            sleep(4 * TICK).await;
        }
        self.prepare_disks(record).await?;
        let (state, node) = (self.handle.state(), self.handle.node());
        if state
            .guests()
            .get(&record.uuid)
            .is_none_or(|now| now.turn != record.turn || !now.is_wanted && !now.is_ordered)
        {
            return Ok(());
        }
        let drops_save = record.is_protected()
            && record.volumes().any(|id| state.holds().has_lost_save(id, node, &record.uuid));
        libvirt::call_patiently(Request::Start { guest: record.uuid.clone(), drops_save }).await
    }

    async fn migrate(&self, record: &GuestRecord) -> Result<(), LibvirtError> {
        let _permit = MIGRATIONS.acquire().await;
        let (guest, mut states) = (record.uuid.clone(), self.handle.watch_state());
        let order = |state: &ClusterState| {
            state.guests().get(&guest).filter(|now| now.turn == record.turn)?.moving().cloned()
        };
        // An earlier process of this node may have begun it.
        if libvirt::call(Request::IsLeaving { guest: guest.clone() }).await? {
            sleep(RETRY).await;
            return Ok(());
        }
        let _ =
            timeout(TARGET_WAIT, states.wait_for(|state| order(state).is_none_or(|order| order.is_prepared)))
                .await;
        let state = self.handle.state();
        let Some(migration) = order(&state) else { return Ok(()) };
        let target = &state.map().nodes[&NodeId(migration.to)];
        if !migration.is_prepared {
            return Err(refused(format!("node {} does not answer", target.name)));
        }
        let address = target.address.to_string();
        let (uri, memory_uri) =
            (migration.transport().uri(&address), migration.transport().memory_uri(&address));
        libvirt::call_patiently::<()>(Request::Migrate { guest: guest.clone(), uri, memory_uri }).await?;
        let _ = timeout(LEADER_WAIT, states.wait_for(|state| order(state).is_none())).await;
        Ok(())
    }
}
