//! Drives one service on a thread of its own, and carries out its actions on the runtime.
//!
//! The thread blocks while the database reads a page from the volume.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, SystemTime};

use futures::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use xsan_client::DiskError;
use xsan_meta_core::files::{Report, check};
use xsan_meta_core::proto::{Reply, Request};
use xsan_meta_core::{Action, Ending, Fault, Now, Service};
use xsan_meta_gateway::{Gateway, Link};
use xsan_protocol::error::Code;
use xsan_protocol::files::{RESTORE_MARK, escape};
use xsan_protocol::proto::{Clocks, ObjectStore, RecordEventRequest, StoreKind};

use crate::database::{Database, Snapshot};
use crate::notifier::Notifier;
use crate::stats::{Stats, Timed};
use crate::volume::Volume;

/// Most events between two turns of the service.
const EVENTS_MAX: usize = 256;
/// Pause before a fence is requested again.
const FENCE_RETRY: Duration = Duration::from_millis(200);
/// Interval of attempts to provision the volume while the cluster is full.
const PROVISION_INTERVAL: Duration = Duration::from_secs(1);
/// Intervals at which the voters are asked for their clocks: after an answer, and without one.
const CLOCKS_INTERVAL: Duration = Duration::from_secs(60);
const CLOCKS_RETRY: Duration = Duration::from_secs(1);

/// The reason why a service has ended by itself.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("its metadata volume failed: {0}")]
    Volume(#[from] DiskError),
    #[error("its metadata volume has a damaged superblock")]
    Superblock,
    #[error("its metadata volume has format {0}, which this release cannot read")]
    Format(u32),
    #[error("its database failed: {0}")]
    Database(#[from] redb::Error),
    #[error(transparent)]
    Service(#[from] Fault),
    #[error("its thread cannot start: {0}")]
    Thread(io::Error),
}

impl Failure {
    pub fn code(&self) -> Code {
        match self {
            Self::Volume(error) => error.code(),
            Self::Database(redb::Error::Io(_) | redb::Error::PreviousIo)
            | Self::Service(Fault::Database(_)) => Code::Unreachable,
            Self::Superblock | Self::Database(_) | Self::Service(_) => Code::MetadataDamaged,
            Self::Format(_) => Code::FormatUnsupported,
            Self::Thread(_) => Code::HostShort,
        }
    }

    /// Whether the next service will fail in the same way.
    pub fn is_lasting(&self) -> bool {
        matches!(
            self.code(),
            Code::MetadataDamaged | Code::FormatUnsupported | Code::StorageFull | Code::HostShort
        )
    }
}

/// The reason why a service has ended without a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// Its `Runner` was dropped.
    Stopped,
    /// It has served a snapshot that has no clients any more.
    Unused,
}

type Caller = (oneshot::Sender<Reply>, Option<Timed>);

enum Event {
    Request(Caller, Box<Request>),
    Logged,
    Probed,
    Checkpointed(Snapshot),
    Fenced(u64),
    Clocks(Clocks),
    Check(oneshot::Sender<Result<Report, Failure>>),
    FindMark(oneshot::Sender<Option<String>>),
    Failed(Failure),
    Stop,
}

/// The parts of the process that a service uses.
pub struct Surroundings {
    pub nbd_socket: PathBuf,
    pub link: Link,
    pub gateway: Gateway,
    pub notifier: Notifier,
}

/// A running service. It stops when this is dropped.
pub struct Runner {
    events: mpsc::Sender<Event>,
    pub stats: Stats,
}

impl Drop for Runner {
    fn drop(&mut self) {
        // The service may have ended already.
        let _ = self.events.send(Event::Stop);
    }
}

impl Runner {
    /// Also returns the signal that the service has recovered, and the reason for its end.
    pub fn start(
        store: ObjectStore,
        surroundings: Surroundings,
    ) -> (
        Self,
        oneshot::Receiver<()>,
        impl Future<Output = Result<Result<End, Failure>, oneshot::error::RecvError>>,
    ) {
        let ((events, inbox), (opened, is_open), (ended, end)) =
            (mpsc::channel(), oneshot::channel(), oneshot::channel());
        let (stats, runtime) = (Stats::default(), Handle::current());
        let runner = Self { events: events.clone(), stats: stats.clone() };
        let thread = std::thread::Builder::new().name("service".to_owned()).spawn(move || {
            let result =
                Driver::open(store, surroundings, runtime, events, stats).and_then(|(driver, service)| {
                    let _ = opened.send(());
                    let result = driver.run(service, &inbox);
                    driver.volume.close();
                    result
                });
            let _ = ended.send(result);
        });
        let end = async move {
            match thread {
                Ok(_) => end.await,
                Err(error) => Ok(Err(Failure::Thread(error))),
            }
        };
        (runner, is_open, end)
    }

    /// Checks the last checkpoint of a file system, beside the service. The receiver fails if the service ends first.
    pub fn check(&self) -> oneshot::Receiver<Result<Report, Failure>> {
        let (caller, report) = oneshot::channel();
        let _ = self.events.send(Event::Check(caller));
        report
    }

    /// Finds the mark of a restore in a file system. It needs no session, for which the next service would wait.
    pub fn find_mark(&self) -> oneshot::Receiver<Option<String>> {
        let (caller, mark) = oneshot::channel();
        let _ = self.events.send(Event::FindMark(caller));
        mark
    }

    /// Drops `caller` if the service ends without an answer.
    pub fn submit(&self, caller: oneshot::Sender<Reply>, request: Request) {
        let _ = self.events.send(Event::Request((caller, Timed::begin(&request)), Box::new(request)));
    }
}

fn now() -> Now {
    let unix = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Now {
        boot: xsan_common::host::clock::since_boot(),
        unix_ms: u64::try_from(unix.as_millis()).unwrap_or(u64::MAX),
    }
}

fn fenced_mount(store: &ObjectStore, ending: Ending) -> RecordEventRequest {
    let Ending { node, mount_point, open_files, is_evicted, .. } = ending;
    let how = if is_evicted { "was evicted" } else { "has fallen silent" };
    let what = match open_files {
        // It may have opened files after its last beat.
        0 => format!("{how}, so any locks and unsynced writes of it are lost"),
        _ => format!(
            "{how}, so its locks have ended, and its unsynced writes are lost; open files: {open_files}"
        ),
    };
    RecordEventRequest {
        kind: "fs-mount-fenced".to_owned(),
        object: store.describe(),
        node,
        mount_point,
        what,
    }
}

async fn follow_clocks(link: Link, store: ObjectStore, events: mpsc::Sender<Event>) {
    while link.catalog().appoints(&store) {
        let is_taken =
            link.read_clocks().await.is_ok_and(|clocks| events.send(Event::Clocks(clocks)).is_ok());
        tokio::time::sleep(if is_taken { CLOCKS_INTERVAL } else { CLOCKS_RETRY }).await;
    }
}

struct Driver {
    store: u64,
    surroundings: Surroundings,
    runtime: Handle,
    events: mpsc::Sender<Event>,
    stats: Stats,
    volume: Arc<Volume>,
    database: Arc<Database>,
}

impl Driver {
    fn open(
        store: ObjectStore,
        surroundings: Surroundings,
        runtime: Handle,
        events: mpsc::Sender<Event>,
        stats: Stats,
    ) -> Result<(Self, Service<Caller>), Failure> {
        let export = format!("{}~{}", store.metadata_name(), store.service_owner());
        let volume = Arc::new(runtime.block_on(Volume::open(&surroundings.nbd_socket, &export))?);
        let database = Arc::new(Database::open(Arc::clone(&volume), runtime.clone())?);
        let content = runtime.block_on(volume.read_ring())?;
        let mut service = Service::recover(Box::new(database.base()?), volume.ring(), &content, now())?;
        service.begin(&store)?;
        service.set_level(surroundings.link.level());
        if store.kind() == StoreKind::Objects {
            runtime.spawn(follow_clocks(surroundings.link.clone(), store.clone(), events.clone()).boxed());
        }
        if store.is_snapshot() {
            volume.on_snapshot();
        }
        runtime.spawn(Arc::clone(&volume).keep_provisioned(PROVISION_INTERVAL).boxed());
        Ok((Self { store: store.id, surroundings, runtime, events, stats, volume, database }, service))
    }

    fn run(&self, mut service: Service<Caller>, inbox: &mpsc::Receiver<Event>) -> Result<End, Failure> {
        let (mut woken, mut version, mut last_snapshot) = (Instant::now(), 0, 0);
        while !service.is_unused() {
            service.turn(now())?.into_iter().for_each(|action| self.carry_out(action));
            self.stats.on_busy(woken.elapsed());
            let first = inbox.recv_timeout(service.next_turn().saturating_sub(now().boot)).ok();
            woken = Instant::now();
            let (budget_bytes, keys_max) = self.volume.budget(self.database.spare_bytes());
            service.set_budget(budget_bytes);
            service.set_keys_max(keys_max);
            service.set_level(self.surroundings.link.level());
            if self.database.is_compaction_due() {
                service.want_checkpoint();
            }
            let catalog = self.surroundings.link.catalog();
            if std::mem::replace(&mut version, catalog.version) != catalog.version {
                service
                    .set_runs(catalog.processes.iter().map(|process| (process.node, process.run)).collect());
                self.stats.retain(|bucket| catalog.bucket(bucket).is_some());
                let newest = catalog.store(self.store).map_or(last_snapshot, |store| store.last_snapshot);
                if std::mem::replace(&mut last_snapshot, newest) != newest {
                    self.volume.on_snapshot();
                }
            }
            for event in first.into_iter().chain(inbox.try_iter().take(EVENTS_MAX)) {
                match event {
                    Event::Request(caller, request) => service.on_request(now(), caller, *request)?,
                    Event::Logged => service.on_logged(),
                    Event::Probed => service.on_probed(),
                    Event::Checkpointed(snapshot) => service.on_checkpoint(Box::new(snapshot)),
                    Event::Fenced(session) => service.on_fenced(session)?,
                    Event::Check(caller) => {
                        let database = Arc::clone(&self.database);
                        let report = move || Ok(check(Box::new(database.snapshot()?))?);
                        self.runtime.spawn_blocking(move || drop(caller.send(report())));
                    }
                    Event::FindMark(caller) => {
                        let mark =
                            service.oldest_name()?.filter(|name| name.starts_with(RESTORE_MARK.as_bytes()));
                        _ = caller.send(mark.map(|name| escape(&name)));
                    }
                    Event::Clocks(clocks) => service.on_clocks(now(), clocks),
                    Event::Failed(failure) => return Err(failure),
                    Event::Stop => return Ok(End::Stopped),
                }
            }
        }
        Ok(End::Unused)
    }

    fn carry_out(&self, action: Action<Caller>) {
        let (store, volume) = (self.store, Arc::clone(&self.volume));
        match action {
            Action::Answer((caller, timed), reply) => {
                timed.filter(|_| !reply.is_busy()).into_iter().for_each(|timed| self.stats.on_answer(timed));
                // The gateway may have moved on.
                let _ = caller.send(reply);
            }
            Action::Log(pieces) => {
                self.spawn(async move { Ok(volume.write_ring(&pieces).await.map(|()| Event::Logged)?) })
            }
            Action::Probe => self.spawn(async move { Ok(volume.probe().await.map(|()| Event::Probed)?) }),
            Action::Checkpoint(changes) => {
                let (database, events) = (Arc::clone(&self.database), self.events.clone());
                self.runtime.spawn_blocking(move || {
                    let _ = events
                        .send(database.commit(&changes).map_or_else(Event::Failed, Event::Checkpointed));
                });
            }
            Action::Fence(ending) => {
                let (link, session, node) = (self.surroundings.link.clone(), ending.session, ending.node);
                tracing::warn!(store, node, "a gateway has been silent or evicted, so its transfers end");
                if let Some(store) = link.catalog().store(store).filter(|_| !ending.mount_point.is_empty()) {
                    let (link, event) = (link.clone(), fenced_mount(store, ending));
                    // The log has the warning in any case.
                    self.runtime.spawn(async move { link.record_event(event).await }.boxed());
                }
                self.spawn(async move {
                    while link.fence(store, node).await.is_err() {
                        volume.probe().await?;
                        tokio::time::sleep(FENCE_RETRY).await;
                    }
                    Ok(Event::Fenced(session))
                });
            }
            Action::Zero => {
                let _runtime = self.runtime.enter();
                self.surroundings.gateway.zero(store);
            }
            Action::Notify => {
                let _runtime = self.runtime.enter();
                self.surroundings.notifier.wake();
            }
        }
    }

    fn spawn(&self, work: impl Future<Output = Result<Event, Failure>> + Send + 'static) {
        let events = self.events.clone();
        self.runtime.spawn(async move {
            // The service may have ended meanwhile.
            let _ = events.send(work.await.unwrap_or_else(Event::Failed));
        });
    }
}
