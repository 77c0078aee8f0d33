//! The calls to the control process of this node, and the newest catalog that they have returned.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use xsan_meta_core::proto::{Appointed, Refusal};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::limits::API_MESSAGE_MAX;
use xsan_protocol::proto::meta_link_client::MetaLinkClient;
use xsan_protocol::proto::{self, Catalog, WatchCatalogReply};
use xsan_trust::Trust;

use crate::quotas::Quotas;
use crate::waits::Waits;
use crate::{Result, lock};

/// The control process waits up to 10 s for a leader, and as long for a fence.
const CALL_WAIT: Duration = Duration::from_secs(22);

/// A client of the control process. It connects again by itself. Clones share the catalog.
#[derive(Clone)]
pub struct Link {
    client: MetaLinkClient<Channel>,
    catalog: watch::Sender<Arc<Catalog>>,
    is_connected: Arc<AtomicBool>,
    feature_level: Arc<AtomicU32>,
    is_out_of_service: Arc<AtomicBool>,
    encrypted_stores: Arc<Mutex<Vec<u64>>>,
    reporter: u64,
    /// Each report and its answer renew them.
    pub quotas: Quotas,
    pub(crate) trust: Trust,
    pub(crate) waits: Waits,
}

fn refusal(status: Status) -> Refusal {
    match xsan_client::Refusal::from_status(&status) {
        Some(refusal) => {
            let (code, message) = (refusal.number.into(), refusal.to_string());
            Refusal { code, message, object: refusal.object, ..Refusal::default() }
        }
        None => Refusal::because(Code::Unreachable, "this node", "its control process does not answer"),
    }
}

impl Link {
    /// Creates a client of the control process that listens on `socket`.
    pub fn new(socket: &Path) -> std::io::Result<Self> {
        let uri = format!("unix://{}", std::path::absolute(socket)?.display());
        let channel =
            Endpoint::from_shared(uri).map_err(std::io::Error::other)?.timeout(CALL_WAIT).connect_lazy();
        let client = MetaLinkClient::new(channel).max_decoding_message_size(API_MESSAGE_MAX);
        Ok(Self {
            client,
            catalog: watch::Sender::default(),
            is_connected: Arc::default(),
            feature_level: Arc::default(),
            is_out_of_service: Arc::default(),
            encrypted_stores: Arc::default(),
            reporter: xsan_common::host::random::number(),
            quotas: Quotas::default(),
            trust: Trust::default(),
            waits: Waits::default(),
        })
    }

    /// Lets the gateway reach the other nodes of a secure cluster.
    pub fn with_trust(self, trust: &Trust) -> Self {
        Self { trust: trust.clone(), ..self }
    }

    /// The newest catalog that this process knows.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.catalog.borrow().clone()
    }

    /// The service of an object store, as the catalog names it. Without one, the address is empty.
    pub fn appointed(&self, object_store: u64) -> Option<Appointed> {
        let catalog = self.catalog.borrow();
        let record = catalog.store(object_store)?;
        let address = catalog.process(record.node).map(|process| process.address.clone()).unwrap_or_default();
        Some(Appointed { appointment: record.appointment, node: record.node, address })
    }

    /// Whether the last `report` has succeeded.
    pub(crate) fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::Relaxed)
    }

    /// Changes with the catalog.
    pub fn watch_catalog(&self) -> watch::Receiver<Arc<Catalog>> {
        self.catalog.subscribe()
    }

    fn on_reply(&self, reply: WatchCatalogReply) {
        self.feature_level.fetch_max(reply.feature_level, Ordering::Relaxed);
        self.is_out_of_service.store(reply.is_out_of_service, Ordering::Relaxed);
        *lock(&self.encrypted_stores) = reply.encrypted_stores;
        reply.quotas.into_iter().for_each(|granted| self.quotas.on_grants(granted));
        reply.catalog.into_iter().for_each(|catalog| self.learn(catalog));
    }

    /// Takes a catalog, unless a newer one is known.
    pub fn learn(&self, new: Catalog) {
        self.catalog.send_if_modified(|known| {
            let is_newer = new.version > known.version;
            if is_newer {
                *known = Arc::new(new);
            }
            is_newer
        });
    }

    /// Waits a moment for a newer catalog. xsan-meta also reports its `process` to be alive.
    pub async fn report(
        &self,
        process: Option<proto::MetaProcess>,
        problems: Vec<proto::MetaProblem>,
    ) -> Result<()> {
        let (known, plain_clients) = (self.catalog().version, self.trust.plain_clients());
        let request = proto::WatchCatalogRequest {
            process,
            known,
            problems,
            plain_clients,
            waits: self.waits.report(),
            quotas: Some(self.quotas.report()),
            reporter: self.reporter,
        };
        let reply = self.client.clone().watch_catalog(request).await;
        self.is_connected.store(reply.is_ok(), Ordering::Relaxed);
        self.on_reply(reply.map_err(refusal)?.into_inner());
        Ok(())
    }

    pub(crate) async fn refresh(&self) -> Result<Arc<Catalog>> {
        let request = proto::RefreshCatalogRequest { known: self.catalog().version };
        self.on_reply(self.client.clone().refresh_catalog(request).await.map_err(refusal)?.into_inner());
        Ok(self.catalog())
    }

    /// The feature level that came with the catalog, or a later one.
    pub fn level(&self) -> FeatureLevel {
        FeatureLevel::from_message(self.feature_level.load(Ordering::Relaxed))
    }

    /// Whether the cluster has this feature level. It may have been raised a moment ago.
    pub async fn has_level(&self, level: FeatureLevel) -> Result<bool> {
        Ok(self.level() >= level || self.refresh().await.map(|_| self.level() >= level)?)
    }

    /// Whether this node can serve now, and is not in maintenance.
    pub fn is_in_service(&self) -> bool {
        self.is_connected() && !self.is_out_of_service.load(Ordering::Relaxed)
    }

    /// Whether all data of an object store is on encrypted devices.
    pub fn is_encrypted(&self, object_store: u64) -> bool {
        lock(&self.encrypted_stores).contains(&object_store)
    }

    /// Asks the voters for their wall clocks.
    pub async fn read_clocks(&self) -> Result<proto::Clocks> {
        Ok(self.client.clone().read_clocks(proto::ReadClocksRequest {}).await.map_err(refusal)?.into_inner())
    }

    /// Adds an event to those of this node.
    pub async fn record_event(&self, event: proto::RecordEventRequest) -> Result<()> {
        self.client.clone().record_event(event).await.map(drop).map_err(refusal)
    }

    /// Gives up an appointment. With `is_unused`, that also removes the object store of a snapshot.
    pub async fn resign(&self, object_store: u64, appointment: u64, is_unused: bool) -> Result<()> {
        let (mut client, request) =
            (self.client.clone(), proto::ResignRequest { store: object_store, appointment });
        let reply =
            if is_unused { client.close_file_snapshot(request).await } else { client.resign(request).await };
        reply.map(drop).map_err(refusal)
    }

    /// Gives a snapshot of a file system an object store, and waits for the catalog with it.
    pub(crate) async fn open_snapshot(&self, name: &str) -> Result<()> {
        let request = proto::FileSnapshotName { name: name.to_owned(), force: false };
        self.client.clone().open_file_snapshot(request).await.map_err(refusal)?;
        self.refresh().await.map(drop)
    }

    /// Ends a node's attachment of an object store's data volume.
    ///
    /// Afterwards, none of its earlier requests is carried out.
    pub async fn fence(&self, object_store: u64, node: u32) -> Result<()> {
        let request = proto::FenceGatewayRequest { store: object_store, node };
        self.client.clone().fence_gateway(request).await.map(drop).map_err(refusal)
    }

    pub(crate) async fn add_bucket(&self, request: proto::CreateBucketRequest) -> Result<()> {
        self.client.clone().add_bucket(request).await.map(drop).map_err(refusal)
    }

    pub(crate) async fn mark_locks(&self, object_store: u64) -> Result<()> {
        self.client
            .clone()
            .mark_locks(proto::MarkLocksRequest { store: object_store })
            .await
            .map(drop)
            .map_err(refusal)
    }

    /// Removes a closed bucket from the catalog, and returns the catalog without it.
    pub(crate) async fn remove_bucket(&self, bucket: &proto::Bucket) -> Result<Arc<Catalog>> {
        let has_mirrors = self.feature_level.load(Ordering::Relaxed) >= FeatureLevel::MIRRORS.number();
        let store = if has_mirrors { bucket.store } else { 0 };
        self.client
            .clone()
            .remove_bucket(proto::RemoveBucketRequest { bucket: bucket.id, store })
            .await
            .map_err(refusal)?;
        self.refresh().await
    }
}
