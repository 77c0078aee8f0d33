//! The gateway of a node: reads and writes objects and files, for the S3 server, the SDK's service and mounts.
//!
//! Names go to the service of the bucket's object store, on whichever node it runs.
//! Data goes to this node's data process.
//!
//! - `link` talks to the control process, and keeps the catalog.
//! - `route` brings a request to the present service, across takeovers. `peer` is the connection to one node.
//! - `session` is this process's standing with one service: its requests, pins, extents and data `volumes`.
//! - `bucket`, `writer` and `reader` are the interface for objects, and `files` is that for file systems.

mod bucket;
mod files;
mod link;
mod peer;
mod quotas;
mod reader;
mod route;
mod session;
mod volumes;
mod waits;
mod writer;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use xsan_meta_core::Call;
use xsan_meta_core::proto::{Refusal, Time};
use xsan_protocol::error::Code;
use xsan_protocol::objects::is_file_snapshot;
use xsan_protocol::proto::{AccessKey, Catalog, CreateBucketRequest};

pub use bucket::{Assumption, Bucket};
pub use files::{CacheSettings, File, FileSystem, Found, Sighting};
pub use link::Link;
pub use reader::Reader;
pub use route::LocalServices;
pub use volumes::{DataVolume, DataVolumes, Io, NbdSocket};
pub use writer::{Content, Writer};

use route::Router;
use session::ServiceClient;

/// Every error has a number, names its object, and has a sentence for the user.
pub type Result<T> = std::result::Result<T, Refusal>;

/// The facts about its node that a gateway needs.
#[derive(Clone, Debug)]
pub struct Place {
    /// The digest of the cluster's id. A service refuses the requests of other clusters.
    pub cluster: u64,
    /// The number of the node.
    pub node: u32,
    /// The run of xsan-meta that this process is; 0 in a mount.
    pub run: u64,
    /// The directory of a mount; else empty.
    pub mount_point: String,
    /// The directory that a mount shows; empty for the root.
    pub mounted_path: String,
    /// `None`: each lookup asks the service.
    pub cache: Option<CacheSettings>,
}

impl Place {
    /// Longest wait for a service, or for the node's data process.
    ///
    /// A client of xsan-meta waits through an election and a takeover, and then tries another node. A mount has no other.
    fn patience(&self) -> Duration {
        Duration::from_secs(if self.is_mount() { 600 } else { 20 })
    }

    const fn is_mount(&self) -> bool {
        !self.mount_point.is_empty()
    }
}

/// The gateway of this process. Clones share its sessions.
#[derive(Clone)]
pub struct Gateway {
    router: Arc<Router>,
    clients: Arc<Mutex<HashMap<u64, Arc<ServiceClient>>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The time of this host, for the times of files.
pub fn now() -> Time {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().into()
}

impl Gateway {
    /// Creates a gateway. It opens a session with a service when it first needs one.
    pub fn new(
        place: Place,
        link: Link,
        local: Option<Arc<dyn LocalServices>>,
        volumes: Arc<dyn DataVolumes>,
    ) -> Self {
        Self { router: Arc::new(Router::new(place, link, local, volumes)), clients: Arc::default() }
    }

    /// The longest retention in compliance mode that the quotas of a bucket allow.
    pub fn lock_days_max(&self, bucket: &str) -> Option<u64> {
        let catalog = self.link().catalog();
        let own = catalog.quotas.iter().filter(|quota| bucket.starts_with(&quota.prefix));
        own.map(|quota| quota.lock_days_max).filter(|days| *days != 0).min()
    }

    /// The connection to the control process.
    pub fn link(&self) -> &Link {
        &self.router.link
    }

    /// Sends a call that is about a whole object store.
    pub async fn call_store<C: Call>(&self, object_store: u64, call: C) -> Result<C::Output> {
        self.client(object_store).session().await?.call(None, call).await
    }

    /// Returns the catalog, with all changes that any node has answered so far.
    pub async fn catalog(&self) -> Result<Arc<Catalog>> {
        self.router.link.refresh().await
    }

    /// Finds something in the catalog. It may have been created through another node a moment ago.
    async fn find<T>(&self, find: impl Fn(&Catalog) -> Option<T>) -> Result<Option<T>> {
        match find(&self.router.link.catalog()) {
            Some(found) => Ok(Some(found)),
            None => Ok(find(&*self.catalog().await?)),
        }
    }

    /// Returns the key with this id, with its secret.
    pub async fn key(&self, access_key: &str) -> Result<Option<AccessKey>> {
        self.find(|catalog| catalog.keys.iter().find(|key| key.access_key == access_key).cloned()).await
    }

    /// Returns when no key has this id any more. `key` must have found it before.
    pub async fn until_key_deleted(&self, access_key: &str) {
        let is_deleted = |catalog: &Arc<Catalog>| catalog.keys.iter().all(|key| key.access_key != access_key);
        let mut catalog = self.router.link.watch_catalog();
        catalog.wait_for(is_deleted).await.map(drop).expect("the link has the sender");
    }

    /// Returns a bucket, without asking its service.
    ///
    /// # Errors
    /// 350 `BucketNotFound`.
    pub async fn bucket(&self, name: &str) -> Result<Bucket> {
        let record = self.find(|catalog| catalog.bucket(name).cloned()).await?;
        let record = record.ok_or_else(|| Refusal::new(Code::BucketNotFound, format!("bucket {name}")))?;
        self.check_not_standby(record.store, || format!("bucket {name}"))?;
        Ok(Bucket::new(self.client(record.store), record))
    }

    /// The store of a mirror has no service while the other site is the primary.
    fn check_not_standby(&self, store: u64, object: impl Fn() -> String) -> Result<()> {
        let is_standby = self.router.link.catalog().store(store).is_some_and(|store| store.is_standby);
        if is_standby { Err(Refusal::new(Code::Standby, object())) } else { Ok(()) }
    }

    /// Returns a file system, without asking its service. For `home@monday`, it opens that snapshot.
    ///
    /// # Errors
    /// 370 `FileSystemNotFound`.
    pub async fn file_system(&self, name: &str) -> Result<FileSystem> {
        if is_file_snapshot(name) {
            return self.snapshot(name).await;
        }
        let record = self.find(|catalog| catalog.file_system(name).cloned()).await?;
        let record =
            record.ok_or_else(|| Refusal::new(Code::FileSystemNotFound, format!("file system {name}")))?;
        self.check_not_standby(record.id, || record.describe())?;
        Ok(FileSystem::new(self.clone(), self.client(record.id), record))
    }

    /// Returns with a session. Without one, the object store of the snapshot may be removed at any time.
    async fn snapshot(&self, name: &str) -> Result<FileSystem> {
        loop {
            let Some(record) = self.router.link.catalog().file_system(name).cloned() else {
                self.router.link.open_snapshot(name).await?;
                continue;
            };
            let client = self.client(record.id);
            match client.session().await {
                Err(refusal) if refusal.reason() == Code::BucketNotFound => {}
                session => return session.map(|_| FileSystem::new(self.clone(), client, record)),
            }
        }
    }

    /// Creates a bucket, and its object store if that does not exist.
    ///
    /// # Errors
    /// 4 `AlreadyExists`; 2 `InvalidArgument` for its name; 108 `TooFewNodes`; 110 `ClusterFull`.
    pub async fn create_bucket(&self, request: CreateBucketRequest) -> Result<()> {
        self.router.link.add_bucket(request).await
    }

    /// Begins to zero the dirty extents of an object store, unless this gateway does that already.
    pub fn zero(&self, object_store: u64) {
        self.client(object_store).zero();
    }

    /// Ends the sessions that are not in use. Their services need not fence this node then.
    pub async fn close(&self) {
        let clients: Vec<_> = lock(&self.clients).values().cloned().collect();
        futures::future::join_all(clients.iter().map(|client| client.close_unused())).await;
    }

    fn client(&self, id: u64) -> Arc<ServiceClient> {
        let mut clients = lock(&self.clients);
        if !clients.contains_key(&id) {
            let catalog = self.router.link.catalog();
            clients.retain(|id, _| catalog.store(*id).is_some());
        }
        Arc::clone(
            clients.entry(id).or_insert_with(|| Arc::new(ServiceClient::new(id, Arc::clone(&self.router)))),
        )
    }
}
