//! The client of a file system, for xsan-mount and for the SDK's service. `files.proto` describes the calls.
//!
//! - `cache` has the names and attributes that a mount has found. All other calls ask the service.
//! - `handle` is one open of a file, and `table` has all open files of a session.
//! - `open` is one open file, whose `state` has its extents in a `map`, and its unwritten data in `runs`.
//! - `flush` writes that data to the volume and publishes it. `change` has the requests that need the delegation.
//! - `room` decides whether a write may wait in memory, and `losses` reports those that were lost there.
//! - `mapping` has the right to map a file for writing.

mod cache;
mod change;
mod flush;
mod handle;
mod losses;
mod map;
mod mapping;
mod open;
mod room;
mod runs;
mod state;
mod table;

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use xsan_meta_core::Call;
use xsan_meta_core::files::ACCESS_ACL;
use xsan_meta_core::limits::BEAT_INTERVAL;
use xsan_meta_core::proto::{
    FindName, GetAttribute, GetInode, Inode, Link, ListNames, MakeName, MakeUnnamed, Names, Refusal,
    SetAttribute, SetInode,
};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::limits::OBJECT_STORES_MAX;
use xsan_protocol::proto::ObjectStore;

pub(crate) use cache::Cache;
pub use cache::CacheSettings;
pub use handle::File;
pub(crate) use table::Table;

use self::room::Need;
use crate::session::{ServiceClient, Session};
use crate::{Gateway, Result, lock};

/// Users who look into snapshots leave so many object stores for backups and for new file systems.
const OBJECT_STORES_KEPT_FREE: usize = 8;

/// Is called with an open file whose content has changed otherwise than by this client's writes. It must not block.
type OnChange = Arc<dyn Fn(u64) + Send + Sync>;

/// A file system of the catalog. It checks no permissions.
#[derive(Clone)]
pub struct FileSystem {
    gateway: Gateway,
    /// A snapshot gets another object store each time that it is opened.
    client: Arc<Mutex<Arc<ServiceClient>>>,
    on_change: OnChange,
    /// Its record at the time of its lookup.
    pub record: Arc<ObjectStore>,
}

/// The result of a lookup.
#[derive(Clone, Debug)]
pub struct Found {
    /// It shows the unpublished writes too.
    pub inode: Inode,
    /// Its attributes may lack the changes that other clients have made in this time.
    pub age: Duration,
    /// For an open that follows.
    pub sighting: Sighting,
}

/// A position at which a file still had its name. For about a second, a mount can open it even without that name.
#[derive(Clone, Copy, Debug)]
pub struct Sighting {
    pub(crate) session: u64,
    pub(crate) position: u64,
}

/// Runs work to its end, even if the caller is dropped. Half of it would leave a file in a wrong state.
async fn detach<T: Send + 'static>(work: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
    tokio::spawn(work).await.map_err(|_| Refusal::new(Code::Interrupted, "request"))?
}

impl FileSystem {
    pub(crate) fn new(gateway: Gateway, client: Arc<ServiceClient>, record: ObjectStore) -> Self {
        let client = Arc::new(Mutex::new(client));
        Self { gateway, client, on_change: Arc::new(|_| ()), record: Arc::new(record) }
    }

    fn client(&self) -> Arc<ServiceClient> {
        Arc::clone(&lock(&self.client))
    }

    /// Returns the live session. Opens a snapshot again if that was closed while this client was cut off.
    async fn session(&self) -> Result<Arc<Session>> {
        loop {
            let removed = match self.client().session().await {
                Err(refusal) if self.is_closed(&refusal) => refusal,
                session => return session,
            };
            match self.gateway.file_system(&self.record.name).await {
                Ok(again) if again.record.identity() == self.record.identity() => {
                    *lock(&self.client) = again.client();
                }
                Err(refusal) if refusal.reason() == Code::StorageFull => return Err(refusal),
                Err(refusal) if refusal.reason() != Code::FileSystemNotFound => {
                    return Err(Refusal::because(Code::ServiceAbsent, self.record.describe(), refusal));
                }
                _ => return Err(removed),
            }
        }
    }

    /// Whether the catalog no longer has its object store.
    pub fn is_removed(&self) -> bool {
        self.client().is_removed()
    }

    /// The space that the quotas of its tenant leave. `None`: they set no limit.
    pub fn tenant_free_bytes(&self) -> Option<u64> {
        self.gateway.router.link.quotas.account("file system", &self.record.name)?.tenant()?.free_bytes()
    }

    /// Whether the cluster has reached a feature level.
    pub async fn has_level(&self, level: FeatureLevel) -> Result<bool> {
        self.gateway.router.link.has_level(level).await
    }

    /// Refuses a call that a service of release 0.3.0 could not go on with.
    pub async fn require_upgrade(&self) -> Result<()> {
        let refusal = || Refusal::new(Code::Unsupported, self.record.describe());
        self.has_level(FeatureLevel::GUARDS).await?.then_some(()).ok_or_else(refusal)
    }

    /// Opens one of its snapshots for a user, by the name behind the `@`.
    ///
    /// `None`: the cluster has too many object stores.
    pub async fn snapshot(&self, name: &str) -> Result<Option<Self>> {
        let (name, catalog) = (format!("{}@{name}", self.record.name), self.gateway.router.link.catalog());
        if catalog.file_system(&name).is_none()
            && catalog.stores.len() + OBJECT_STORES_KEPT_FREE >= OBJECT_STORES_MAX
        {
            return Ok(None);
        }
        self.gateway.file_system(&name).await.map(Some)
    }

    fn is_closed(&self, refusal: &Refusal) -> bool {
        refusal.reason() == Code::BucketNotFound && self.record.is_snapshot()
    }

    /// Reports the inode of each open file that another client changes, or whose writes fail. It must not block.
    #[must_use]
    pub fn with_watcher(self, on_change: impl Fn(u64) + Send + Sync + 'static) -> Self {
        Self { on_change: Arc::new(on_change), ..self }
    }

    /// Keeps a session, so that the service knows this client also while it is idle.
    /// Returns if the file system is deleted, or the failover of a mirror has stopped it.
    pub async fn stay(&self) -> Refusal {
        loop {
            match self.session().await {
                Err(refusal) if ![Code::ServiceAbsent, Code::StorageFull].contains(&refusal.reason()) => {
                    let catalog = self.gateway.link().catalog();
                    let is_stopped =
                        |now: &ObjectStore| now.data_volume == self.record.data_volume && now.is_standby;
                    return if catalog.stores.iter().any(is_stopped) {
                        Refusal::new(Code::Standby, self.record.describe())
                    } else {
                        refusal
                    };
                }
                _ => tokio::time::sleep(BEAT_INTERVAL).await,
            }
        }
    }

    /// Ends its session and those of its snapshots, each once its last file is closed. The caller makes no further calls.
    pub async fn leave(&self) {
        let mut clients = vec![self.client()];
        clients.extend(lock(&self.gateway.clients).values().cloned());
        futures::future::join_all(clients.iter().map(|client| client.close_after_files())).await;
    }

    /// Does some work in the live session. Repeats it in a new one if that has ended before the work had an effect.
    async fn in_session<T, F: Future<Output = Result<T>>>(
        &self,
        work: impl Fn(Arc<Session>) -> F,
    ) -> Result<T> {
        loop {
            match work(self.session().await?).await {
                Err(refusal) if refusal.reason() == Code::SessionEnded || self.is_closed(&refusal) => {}
                result => return result,
            }
        }
    }

    /// Sends a call that returns no inode and concerns no content, such as `Rename` or `GetQuota`.
    pub async fn call<C: Call>(&self, call: C) -> Result<C::Output> {
        let call = &call;
        self.in_session(|session| async move { session.call(None, call.clone()).await }).await
    }

    /// A snapshot never changes, so its service recalls no lease.
    fn expect_leases(&self, session: &Arc<Session>) {
        if session.cache.is_some() && !self.record.is_snapshot() {
            Table::expect_leases(session);
        }
    }

    /// Returns the inode that has a name now. A mount may find it in its cache.
    pub async fn look_up(&self, directory: u64, name: &Bytes) -> Result<Found> {
        self.in_session(|session| async move {
            let sighting = session.sighting();
            let (inode, age) = match session.cache.as_ref().and_then(|cache| cache.find(directory, name)) {
                Some(cached) => cached,
                None => {
                    self.expect_leases(&session);
                    (session.call(None, FindName { directory, name: name.clone() }).await?, Duration::ZERO)
                }
            };
            Ok(Found { inode: session.files.merge(inode), age, sighting })
        })
        .await
    }

    /// Returns an inode, and the age of its attributes.
    ///
    /// The kernel asks for them after each change, such as that of a directory by a create. That needs no request.
    pub async fn attributes(&self, inode: u64) -> Result<(Inode, Duration)> {
        let session = self.session().await?;
        match session.cache.as_ref().and_then(|cache| cache.take_due(inode)) {
            Some((inode, age)) => Ok((session.files.merge(inode), age)),
            None => Ok((self.inode(GetInode { inode }).await?, Duration::ZERO)),
        }
    }

    /// Returns an extended attribute. An ACL may come from the cache, because the kernel drops it with each lookup.
    pub async fn attribute(&self, inode: u64, name: Bytes) -> Result<Bytes> {
        let session = self.session().await?;
        match session.cache.as_ref().filter(|_| name == ACCESS_ACL).and_then(|cache| cache.acl(inode)) {
            Some(acl) => Ok(acl),
            None => Ok(self.call(GetAttribute { inode, name }).await?.bytes),
        }
    }

    /// Sends a call such as `FindName`, `GetInode`, `MakeName` or `Link`. The inode shows the unpublished writes too.
    pub async fn inode<C: Call<Output = Inode>>(&self, call: C) -> Result<Inode> {
        let call = &call;
        self.in_session(
            |session| async move { Ok(session.files.merge(session.call(None, call.clone()).await?)) },
        )
        .await
    }

    /// Gives a file a further name. One without a name gets it only with all its writes, and if its quotas take these.
    pub async fn link(&self, link: Link) -> Result<Inode> {
        let file = self.session().await?.files.get(link.inode);
        if let Some(file) = file.filter(|file| file.state().inode.is_unnamed) {
            detach(async move {
                file.publish().await;
                let (count, refusal) = file.state().failure.clone();
                if count == 0 { Ok(()) } else { Err(refusal) }
            })
            .await?;
        }
        self.inode(link).await
    }

    /// Returns a page of a directory.
    pub async fn list(&self, list: ListNames) -> Result<Names> {
        self.in_session(|session| async move {
            self.expect_leases(&session);
            let mut page = session.call(None, list).await?;
            for item in &mut page.items {
                item.inode = item.inode.take().map(|inode| session.files.merge(inode));
            }
            Ok(page)
        })
        .await
    }

    /// Changes the owner, the permissions or the times.
    ///
    /// A file whose first content is not published yet gets the change with that content. Unpacking a tree
    /// would otherwise wait for stable media four more times for each file.
    pub async fn set_inode(&self, set: SetInode) -> Result<Inode> {
        Ok(self.set_inode_aged(set).await?.0)
    }

    /// Like `set_inode`. Also returns the age of the other attributes, because a deferred change needs no request.
    pub async fn set_inode_aged(&self, set: SetInode) -> Result<(Inode, Duration)> {
        let session = self.session().await?;
        let is_deferred = match session.files.get(set.inode) {
            Some(file) => detach(async move { Ok(file.defer(set).await) }).await?,
            None => false,
        };
        if !is_deferred {
            return Ok((self.inode(set).await?, Duration::ZERO));
        }
        match session.cache.as_ref().and_then(|cache| cache.attributes(set.inode)) {
            Some((inode, age)) => Ok((session.files.merge(inode), age)),
            None => Ok((self.inode(GetInode { inode: set.inode }).await?, Duration::ZERO)),
        }
    }

    /// Sets or removes an extended attribute.
    pub async fn set_attribute(&self, set: SetAttribute) -> Result<Inode> {
        // An ACL changes the permissions, so a deferred change of these goes first.
        let file = self.session().await?.files.get(set.inode);
        if let Some(file) = file.filter(|file| file.state().deferred.is_some()) {
            detach(async move {
                file.publish().await;
                Ok(())
            })
            .await?;
        }
        self.inode(set).await
    }

    /// Opens a regular file, and asks the service for its present state.
    ///
    /// # Errors
    /// 376 `FileStale`: it has no name any more.
    pub async fn open(&self, inode: u64) -> Result<File> {
        self.open_sighted(inode, None).await
    }

    /// Like `open`. With a recent sighting, it succeeds even if the file has lost its last name since.
    pub async fn open_sighted(&self, inode: u64, sighting: Option<Sighting>) -> Result<File> {
        self.in_session(|session| async move {
            let mut file = File::new(&session, inode, &self.on_change);
            // All beats from now on name the file.
            let is_held = sighting.is_some_and(|sighting| session.still_has(sighting));
            let Inode { links, mapper, .. } = file.open.load(0).await?;
            let stays = links > 0 || is_held;
            file.has_met_mapper = ![0, session.id].contains(&mapper);
            // The service may remove a file without a name at any time, unless it was open before.
            if !file.open.is_protected.fetch_or(stays, Ordering::Relaxed) && !stays {
                return Err(Refusal::new(Code::FileStale, format!("inode {inode}")));
            }
            Ok(file)
        })
        .await
    }

    /// Creates a regular file and opens it.
    pub async fn create(&self, make: MakeName) -> Result<(File, Inode)> {
        self.create_by(self.with_rights(make)).await
    }

    fn with_rights(&self, make: MakeName) -> MakeName {
        let takes_mapping = make.takes_mapping && self.gateway.link().level() >= FeatureLevel::SAFE_DEFAULTS;
        MakeName { takes_token: true, takes_mapping, ..make }
    }

    /// Like `create`, but the file gets no name. It ends with its last handle, unless a `Link` names it before.
    pub async fn create_unnamed(&self, make: MakeName) -> Result<(File, Inode)> {
        self.require_upgrade().await?;
        self.create_by(MakeUnnamed { file: Some(self.with_rights(make)) }).await
    }

    async fn create_by(&self, make: impl Call<Output = Inode>) -> Result<(File, Inode)> {
        let this = self.clone();
        detach(async move {
            let (make, on_change) = (&make, &this.on_change);
            this.in_session(|session| async move {
                // Another client may remove the file before a beat names it.
                let _pin = session.pin();
                let number = session.files.begin_create();
                let made = open::decide(&session, make.clone()).await;
                let made = made.map(|inode| (File::new(&session, inode.id, on_change), inode));
                session
                    .files
                    .end_create(number, made.as_ref().ok().map(|(file, inode)| (&*file.open, inode)));
                let (file, inode) = made?;
                if inode.mapper == session.id {
                    file.on_mapping_taken();
                }
                session.files.room.on_met(Need::Database);
                file.open.is_protected.store(true, Ordering::Relaxed);
                file.open.state().is_created = true;
                Ok((file, session.files.merge(inode)))
            })
            .await
        })
        .await
    }
}
