//! The guests of libvirt on this host, and its pools. `api` and `link` call it; it knows no other host's libvirtd.
//!
//! - `libvirt` and `messages`: requests to the program `xsan-libvirt`
//! - `disks`: the volumes behind the disks of a guest
//! - `admit`: decides whether a client may open a volume that guests hold; `owners` does so for unknown processes
//! - `holds`: keeps the holds of this host in line with its guests
//! - `others`: the holds of guests outside libvirt
//! - `records`: reports the guests to the cluster; `orders` and `shutdown` carry out its orders
//! - `tpm`: links the TPMs whose state is in a pool, and admits their writes
//! - `pause`: stops protected guests that may restart elsewhere
//! - `resume`, `resize`, `freeze`: the only changes that XSAN makes to other guests by itself
//! - `pools`: starts xsan-pool and inactive pools
//! - `findings`: reports problems to `health`
//!
//! Invariants
//! - A guest changes only for an operator's command, such as `vm protect`, and only if the format of its disk is known.
//! - No open of a volume that a guest holds already waits for libvirtd.

mod admit;
pub mod disks;
mod findings;
pub mod freeze;
mod given;
mod holds;
pub mod libvirt;
pub mod messages;
mod orders;
mod others;
mod owners;
pub mod pause;
mod pools;
mod records;
mod resize;
mod resume;
mod shutdown;
pub mod tpm;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use xsan_protocol::backoff::Backoff;

pub use admit::Opener;

use libvirt::{Helper, LibvirtError};
use messages::{Guest, Host, Request};
use xsan_control_raft::handle::RaftHandle;
use xsan_control_raft::peer::Nodes;
use xsan_control_runtime::data_process::Link;
use xsan_protocol::guests::ClusterTag;

/// Wait before `xsan-libvirt` is started again, at first and at last.
const RESTART_PAUSE: Duration = Duration::from_millis(500);
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Interval of the tasks that wait for something besides libvirt's reports.
const TICK: Duration = Duration::from_millis(250);

/// The guests of this host. Clones share their state.
#[derive(Clone)]
pub struct Guests {
    handle: RaftHandle,
    link: Arc<Link>,
    nodes: Nodes,
    data_dir: PathBuf,
    cluster: ClusterTag,
    /// The last report of libvirt. `None`: libvirtd does not run.
    reports: watch::Sender<Option<Arc<Report>>>,
    /// Asks for a new report.
    refresh: Arc<Notify>,
    /// The arrival of the last report whose guests are all recorded.
    recorded: watch::Sender<Instant>,
    findings: Arc<findings::Findings>,
    enlarged: Arc<resize::Enlarged>,
    plugging: given::Plugging,
}

/// The host as libvirt has described it.
struct Report {
    host: Host,
    received: Instant,
    /// Differs for each connection to libvirtd.
    connection: u64,
}

impl Report {
    fn all(&self) -> impl Iterator<Item = &Guest> {
        self.host.guests.iter().chain(&self.host.stopped)
    }

    fn find(&self, uuid: &str) -> Option<&Guest> {
        self.all().find(|guest| guest.uuid == uuid)
    }
}

impl Guests {
    /// Creates the state. Nothing runs before [`Self::spawn`].
    pub fn new(
        handle: RaftHandle,
        link: Arc<Link>,
        nodes: Nodes,
        data_dir: PathBuf,
        cluster: ClusterTag,
    ) -> Self {
        let (reports, refresh, findings) = (watch::Sender::new(None), Arc::default(), Arc::default());
        let recorded = watch::Sender::new(Instant::now());
        Self {
            handle,
            link,
            nodes,
            data_dir,
            cluster,
            reports,
            refresh,
            recorded,
            findings,
            enlarged: Arc::default(),
            plugging: given::Plugging::default(),
        }
    }

    /// Starts the tasks that follow the guests.
    pub fn spawn(&self, tasks: &mut JoinSet<()>) {
        // The processes of guests are recognised without libvirt, too.
        tasks.spawn(self.clone().keep_holds().boxed());
        tasks.spawn(self.clone().keep_paused().boxed());
        tasks.spawn(self.clone().obey_shutdown().boxed());
        if libvirt::is_installed() {
            tasks.spawn(self.clone().keep_records().boxed());
            tasks.spawn(self.clone().keep_host().boxed());
            tasks.spawn(self.clone().keep_tpms().boxed());
            tasks.spawn(self.clone().watch_libvirt().boxed());
            tasks.spawn(self.clone().resume_paused().boxed());
            tasks.spawn(self.clone().follow_sizes().boxed());
            tasks.spawn(self.clone().thaw_abandoned().boxed());
            tasks.spawn(self.clone().keep_pools().boxed());
            tasks.spawn(self.clone().check_disks().boxed());
        }
    }

    fn has_lease(&self) -> bool {
        self.link.watch_lease().borrow().is_some_and(|until| xsan_control_raft::clock::now() < until)
    }

    fn report(&self) -> Option<Arc<Report>> {
        self.reports.borrow().clone()
    }

    /// Waits until libvirt reports a started guest.
    async fn wait_for_guests(&self) -> Arc<Report> {
        let mut reports = self.reports.subscribe();
        let has_guests =
            |report: &Option<Arc<Report>>| report.as_ref().is_some_and(|one| !one.host.guests.is_empty());
        let report = reports.wait_for(has_guests).await.expect("`self` has a sender");
        report.clone().expect("the condition has checked it")
    }

    async fn watch_libvirt(self) {
        let mut backoff = Backoff::new(RESTART_PAUSE, RESTART_PAUSE_MAX);
        loop {
            let started = Instant::now();
            let Err(error) = self.receive_reports().await;
            self.reports.send_replace(None);
            if started.elapsed() > RESTART_PAUSE_MAX {
                backoff.reset();
            }
            let pause = backoff.next_delay();
            if pause == RESTART_PAUSE {
                tracing::info!("the guests of libvirt on this host are unknown: {error}");
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn receive_reports(&self) -> Result<!, LibvirtError> {
        let mut helper = Helper::start(&Request::Watch).await?;
        let mut connection = xsan_control_raft::clock::now().0;
        loop {
            tokio::select! {
                host = helper.answer::<Option<Host>>() => {
                    let report = host?.map(|host| Arc::new(Report { host, received: Instant::now(), connection }));
                    connection += u64::from(report.is_none());
                    self.reports.send_replace(report);
                }
                () = self.refresh.notified() => helper.send("").await,
            }
        }
    }
}
