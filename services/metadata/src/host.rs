//! Runs the services that the catalog appoints this process to, and passes requests to them.
//!
//! Invariant: each appointment is started once. A service that fails resigns, and so its requests in flight are fenced.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::{FutureExt, TryStreamExt};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use tonic::codegen::BoxStream;
use tonic::{Response, Status, Streaming};
use xsan_meta_core::files::Report;
use xsan_meta_core::proto::stores_server::Stores;
use xsan_meta_core::proto::{Appointed, Locate, Refusal, Reply, Request, TaggedReply, TaggedRequest};
use xsan_meta_gateway::{Gateway, Link, LocalServices, Place};
use xsan_protocol::error::Code;
use xsan_protocol::proto::{ObjectStore, ServiceStats, StoreKind};

use crate::notifier::Notifier;
use crate::problems::Problems;
use crate::runner::{End, Runner, Surroundings};

/// A service that fails at once resigns after this time. Otherwise its appointments would fill Raft's log.
const APPOINTMENT_MIN: Duration = Duration::from_millis(500);
/// The same for a store that has lost data. Its next service most likely fails too.
const LOST_PAUSE: Duration = Duration::from_secs(60);

/// Most unanswered requests of one stream.
const PEER_REQUESTS_MAX: usize = 16 << 10;

pub struct Host {
    place: Place,
    nbd_socket: PathBuf,
    link: Link,
    problems: Problems,
    /// By store, each with its record at the start.
    runners: Mutex<HashMap<u64, (ObjectStore, Runner)>>,
}

impl Host {
    pub fn new(place: Place, nbd_socket: PathBuf, link: Link, problems: Problems) -> Self {
        Self { place, nbd_socket, link, problems, runners: Mutex::default() }
    }

    fn runners(&self) -> MutexGuard<'_, HashMap<u64, (ObjectStore, Runner)>> {
        self.runners.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The counters of the services that run here.
    pub fn stats(&self) -> Vec<ServiceStats> {
        self.runners().values().map(|(store, runner)| runner.stats.of(store.clone())).collect()
    }

    /// Checks a file system whose service runs here.
    pub async fn check(&self, store: &ObjectStore) -> Result<Report, Refusal> {
        let absent =
            || Refusal::because(Code::ServiceAbsent, store.describe(), "this node does not run its service");
        let report = self.runners().get(&store.id).map(|(_, runner)| runner.check()).ok_or_else(absent)?;
        let report = report.await.map_err(|_| absent())?;
        report.map_err(|failure| Refusal::because(failure.code(), store.describe(), failure))
    }

    /// Asks the file systems whose services run here for the mark of a restore.
    pub fn find_marks(&self) -> Vec<(ObjectStore, oneshot::Receiver<Option<String>>)> {
        let catalog = self.link.catalog();
        // The read of a lost page would end the service.
        let is_asked = |store: &&ObjectStore| {
            store.kind() == StoreKind::Files && !store.is_snapshot() && !store.has_lost_data
        };
        let ask = |(id, (_, runner)): (&u64, &(ObjectStore, Runner))| {
            Some((catalog.store(*id).filter(is_asked)?.clone(), runner.find_mark()))
        };
        self.runners().iter().filter_map(ask).collect()
    }

    /// Runs until the process ends.
    pub async fn follow_catalog(self: Arc<Self>, gateway: Gateway) {
        let mut changes = self.link.watch_catalog();
        loop {
            let catalog = changes.borrow_and_update().clone();
            {
                let mut runners = self.runners();
                for (_, (store, _)) in runners.extract_if(|_, (started, _)| !catalog.appoints(started)) {
                    // The problem stays in `health` while no other node has taken the store.
                    if catalog.store(store.id).is_none_or(|now| now.node != 0 && now.node != store.node) {
                        self.problems.clear(&store.describe());
                    }
                }
                for store in catalog
                    .stores
                    .iter()
                    .filter(|store| (store.node, store.run) == (self.place.node, self.place.run))
                {
                    runners
                        .entry(store.id)
                        .or_insert_with(|| (store.clone(), self.start(store.clone(), gateway.clone())));
                }
            }
            let is_solved = |store: &&ObjectStore| store.node != 0 && store.node != self.place.node;
            catalog.stores.iter().filter(is_solved).for_each(|store| self.problems.clear(&store.describe()));
            self.problems.retain(|store| catalog.store(store).is_some());
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    fn start(&self, store: ObjectStore, gateway: Gateway) -> Runner {
        let (link, problems, begin) = (self.link.clone(), self.problems.clone(), Instant::now());
        let notifier = Notifier::new(store.clone(), gateway.clone(), problems.clone());
        let surroundings =
            Surroundings { nbd_socket: self.nbd_socket.clone(), link: link.clone(), notifier, gateway };
        let (runner, opened, ended) = Runner::start(store.clone(), surroundings);
        tokio::spawn(async move {
            let (object, appointment) = (store.describe(), store.appointment);
            let is_appointed = || link.catalog().appoints(&store);
            if opened.await.is_ok() {
                problems.clear(&object);
                tracing::info!(appointment, "this node serves {object}, after {:?}", begin.elapsed());
            }
            let end = ended.await;
            let is_unused = matches!(end, Ok(Ok(End::Unused)));
            let is_lost = link.catalog().store(store.id).is_some_and(|store| store.has_lost_data);
            let pause = if is_lost && matches!(end, Ok(Err(_))) { LOST_PAUSE } else { APPOINTMENT_MIN };
            match end {
                Ok(Ok(_)) => tracing::info!(appointment, "this node no longer serves {object}"),
                Ok(Err(_)) if is_lost => problems.set(
                    store.id,
                    &object,
                    Code::StoreDataLost,
                    "its metadata is lost, so nothing of it can be read",
                ),
                Ok(Err(failure)) if failure.is_lasting() => {
                    problems.set(store.id, &object, failure.code(), &failure.to_string())
                }
                Ok(Err(failure)) => {
                    tracing::warn!(code = failure.code().number(), "{object}: its service ends: {failure}")
                }
                Err(_) => {
                    problems.set(store.id, &object, Code::Internal, "the thread of its service has ended")
                }
            }
            tokio::time::sleep_until(begin + pause).await;
            while is_appointed() && link.resign(store.id, appointment, is_unused).await.is_err() {
                sleep(APPOINTMENT_MIN).await;
            }
        });
        runner
    }
}

impl LocalServices for Host {
    fn submit(&self, request: Request) -> oneshot::Receiver<Reply> {
        let (caller, reply) = oneshot::channel();
        let is_meant = |store: &ObjectStore| {
            (request.cluster, request.appointment) == (self.place.cluster, store.appointment)
        };
        if let Some((_, runner)) = self.runners().get(&request.store).filter(|(store, _)| is_meant(store)) {
            runner.submit(caller, request);
        }
        reply
    }
}

/// Serves the gateways of other nodes, and the mounts.
pub struct Peers(pub Arc<Host>);

#[tonic::async_trait]
impl Stores for Peers {
    type CallStream = BoxStream<TaggedReply>;

    async fn call(
        &self,
        requests: tonic::Request<Streaming<TaggedRequest>>,
    ) -> Result<Response<Self::CallStream>, Status> {
        let host = Arc::clone(&self.0);
        let replies = requests.into_inner().map_ok(move |TaggedRequest { tag, request }| {
            host.submit(request.unwrap_or_default())
                .map(move |reply| Ok(TaggedReply { tag, reply: reply.ok() }))
        });
        Ok(Response::new(Box::pin(replies.try_buffer_unordered(PEER_REQUESTS_MAX))))
    }

    async fn locate_service(&self, request: tonic::Request<Locate>) -> Result<Response<Appointed>, Status> {
        let Locate { cluster, store } = request.into_inner();
        let known = self.0.link.appointed(store).filter(|_| cluster == self.0.place.cluster);
        Ok(Response::new(known.unwrap_or_default()))
    }
}
