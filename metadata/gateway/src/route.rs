//! Brings a request to the service of its store, and repeats it until a service has answered.
//!
//! The catalog names the service. A request moves on as soon as the appointment changes, even if the old node hangs.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};
use xsan_meta_core::proto::stores_client::StoresClient;
use xsan_meta_core::proto::{Refusal, Reply, Request};
use xsan_protocol::error::Code;
use xsan_protocol::limits::API_MESSAGE_MAX;
use xsan_protocol::proto::{Catalog, ObjectStore};

use crate::{Link, Place, Result, lock};

/// A service may wait for a failover of its volume. After this time, the connection is in doubt instead.
const ATTEMPT_WAIT: Duration = Duration::from_secs(4);
const CONNECT_WAIT: Duration = Duration::from_secs(1);
const PAUSE_FIRST: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// The services that run in this process.
pub trait LocalServices: Send + Sync {
    /// Queues a request. The receiver fails if this process does not run the service, or it ends first.
    fn submit(&self, request: Request) -> oneshot::Receiver<Reply>;
}

pub struct Router {
    pub place: Place,
    pub link: Link,
    local: Arc<dyn LocalServices>,
    clients: Mutex<HashMap<String, StoresClient<Channel>>>,
}

/// A reply, and whether an earlier copy of its request may have acted.
pub struct Answered {
    pub reply: Reply,
    pub is_repeated: bool,
}

impl Router {
    pub fn new(place: Place, link: Link, local: Arc<dyn LocalServices>) -> Self {
        Self { place, link, local, clients: Mutex::default() }
    }

    /// Returns the record of a store.
    pub fn store(&self, id: u64) -> Result<ObjectStore> {
        let removed =
            || Refusal::because(Code::BucketNotFound, "object store", "its last bucket was deleted");
        self.link.catalog().store(id).cloned().ok_or_else(removed)
    }

    /// Waits for as long as it takes. Fails only if the store was removed.
    pub async fn send(&self, mut request: Request) -> Result<Answered> {
        let mut catalog = self.link.watch_catalog();
        let (mut pause, mut is_repeated) = (PAUSE_FIRST, false);
        loop {
            let store = self.store(request.store)?;
            (request.cluster, request.appointment) = (self.place.cluster, store.appointment);
            let is_replaced = |catalog: &Arc<Catalog>| {
                catalog.store(store.id).is_none_or(|now| now.appointment != store.appointment)
            };
            let attempt = async {
                let reply = self.attempt(store.node, request.clone()).await.filter(|reply| !reply.is_busy());
                if reply.is_none() {
                    sleep(pause).await;
                }
                reply
            };
            tokio::select! {
                biased;
                reply = attempt => match reply {
                    Some(reply) => return Ok(Answered { reply, is_repeated }),
                    None => pause = (pause * 2).min(PAUSE_MAX),
                },
                _ = async { catalog.wait_for(is_replaced).await.map(drop) } => pause = PAUSE_FIRST,
            }
            is_repeated = true;
        }
    }

    async fn attempt(&self, node: u32, request: Request) -> Option<Reply> {
        if node == self.place.node {
            return self.local.submit(request).await.ok();
        }
        let address = self.link.catalog().process(node)?.address.clone();
        let mut client = self.client(&address)?;
        match timeout(ATTEMPT_WAIT, client.call(request)).await {
            Ok(result) => result.ok().map(tonic::Response::into_inner),
            Err(_) => {
                lock(&self.clients).remove(&address);
                None
            }
        }
    }

    fn client(&self, address: &str) -> Option<StoresClient<Channel>> {
        let mut clients = lock(&self.clients);
        if !clients.contains_key(address) {
            let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
            let channel = endpoint.connect_timeout(CONNECT_WAIT).tcp_nodelay(true).connect_lazy();
            clients.insert(
                address.to_owned(),
                StoresClient::new(channel).max_decoding_message_size(API_MESSAGE_MAX),
            );
        }
        clients.get(address).cloned()
    }
}
