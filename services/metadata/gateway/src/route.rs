//! Brings a request to the service of its object store, and repeats it until a service has answered.
//!
//! The catalog names the service. A request moves on as soon as the appointment changes, even if the old node hangs.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use xsan_meta_core::proto::{Appointed, Locate, Refusal, Reply, Request};
use xsan_protocol::backoff::Backoff;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{Catalog, ObjectStore};

use crate::peer::Peer;
use crate::{DataVolumes, Link, Place, Result, lock};

/// A service may wait for a failover of its volume. After this time, the connection is in doubt instead.
const ATTEMPT_WAIT: Duration = Duration::from_secs(4);
/// Longest wait for the other nodes to name the service.
const LOCATE_WAIT: Duration = Duration::from_millis(500);
/// Longest wait for the service of an object store that has lost data. It outlasts a takeover.
const LOST_WAIT: Duration = Duration::from_secs(3);
/// Waits between two attempts at the same service.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));

/// The services that run in this process.
pub trait LocalServices: Send + Sync {
    /// Queues a request. The receiver fails if this process does not run the service, or it ends first.
    fn submit(&self, request: Request) -> oneshot::Receiver<Reply>;
}

pub struct Router {
    pub place: Place,
    pub link: Link,
    pub volumes: Arc<dyn DataVolumes>,
    local: Option<Arc<dyn LocalServices>>,
    /// By their address.
    peers: Mutex<HashMap<String, Arc<Peer>>>,
    /// By object store: the appointments that other nodes have named.
    hearsay: Mutex<HashMap<u64, Appointed>>,
}

/// A reply, and whether an earlier copy of its request may have acted.
pub struct Answered {
    pub reply: Reply,
    pub is_repeated: bool,
}

fn removed() -> Refusal {
    Refusal::because(Code::BucketNotFound, "store", "it was deleted or rolled back")
}

impl Router {
    pub fn new(
        place: Place,
        link: Link,
        local: Option<Arc<dyn LocalServices>>,
        volumes: Arc<dyn DataVolumes>,
    ) -> Self {
        Self { place, link, volumes, local, peers: Mutex::default(), hearsay: Mutex::default() }
    }

    /// Returns the record of an object store.
    pub fn record(&self, id: u64) -> Result<ObjectStore> {
        self.link.catalog().store(id).cloned().ok_or_else(removed)
    }

    /// Returns the refusal for an object store that has lost data.
    pub fn loss(&self, object_store: u64, cause: &str) -> Option<Refusal> {
        let record = self.record(object_store).ok().filter(|record| record.has_lost_data)?;
        Some(Refusal::because(Code::StoreDataLost, record.describe(), cause))
    }

    /// Waits for as long as it takes. Fails only if the object store was removed, or has lost data and does not answer.
    pub async fn send(&self, mut request: Request) -> Result<Answered> {
        let mut catalog = self.link.watch_catalog();
        let (mut backoff, mut is_repeated, start) = (BACKOFF, false, Instant::now());
        loop {
            let (object_store, service) = (request.store, self.service(request.store)?);
            (request.cluster, request.appointment) = (self.place.cluster, service.appointment);
            let _wait = is_repeated.then(|| self.link.waits.begin(object_store, service.node, start));
            let is_replaced = |catalog: &Arc<Catalog>| {
                catalog.store(object_store).is_none_or(|now| now.appointment > service.appointment)
            };
            let attempt = async {
                let reply = self.attempt(&service, request.clone()).await;
                if reply.is_none() && !self.link.is_connected() {
                    self.ask_others(object_store).await;
                }
                let reply = reply.filter(|reply| !reply.is_busy());
                if reply.is_none() {
                    sleep(backoff.next_delay()).await;
                }
                reply
            };
            tokio::select! {
                biased;
                reply = attempt => if let Some(reply) = reply {
                    return Ok(Answered { reply, is_repeated });
                },
                _ = async { catalog.wait_for(is_replaced).await.map(drop) } => backoff.reset(),
            }
            is_repeated = true;
            if start.elapsed() >= LOST_WAIT {
                self.loss(object_store, "it has lost data, and its service does not start")
                    .map_or(Ok(()), Err)?;
            }
        }
    }

    /// Returns the newest known appointment.
    fn service(&self, object_store: u64) -> Result<Appointed> {
        let known = self.link.appointed(object_store).ok_or_else(removed)?;
        Ok(lock(&self.hearsay)
            .get(&object_store)
            .filter(|heard| heard.appointment > known.appointment)
            .cloned()
            .unwrap_or(known))
    }

    /// The catalog stands still while this node's control process is down. A mount must not fall silent then.
    async fn ask_others(&self, object_store: u64) {
        let locate = Locate { cluster: self.place.cluster, store: object_store };
        let peers: Vec<_> =
            self.link.catalog().processes.iter().filter_map(|process| self.peer(&process.address)).collect();
        let answers = join_all(peers.iter().map(|peer| timeout(LOCATE_WAIT, peer.locate(locate)))).await;
        if let Some(newest) = answers.into_iter().flatten().flatten().max_by_key(|known| known.appointment) {
            let catalog = self.link.catalog();
            let mut hearsay = lock(&self.hearsay);
            hearsay.retain(|store, _| catalog.store(*store).is_some());
            hearsay.insert(object_store, newest);
        }
    }

    async fn attempt(&self, service: &Appointed, request: Request) -> Option<Reply> {
        if let Some(local) = self.local.as_ref().filter(|_| service.node == self.place.node) {
            return local.submit(request).await.ok();
        }
        let peer = self.peer(&service.address)?;
        let reply = timeout(ATTEMPT_WAIT, peer.call(request)).await;
        if reply.is_err() {
            lock(&self.peers).retain(|_, other| !Arc::ptr_eq(other, &peer));
        }
        reply.ok()?
    }

    fn peer(&self, address: &str) -> Option<Arc<Peer>> {
        let mut peers = lock(&self.peers);
        if peers.get(address).is_none_or(|peer| peer.has_ended()) && !address.is_empty() {
            peers.insert(address.to_owned(), Arc::new(Peer::connect(address, &self.link.trust)?));
        }
        peers.get(address).cloned()
    }
}
