//! The session of this process with the service of one object store. It outlives takeovers.
//!
//! Invariants
//! - A change is repeated until it is answered, even if its caller has gone. So the owner of each extent is known.
//! - A beat confirms a position only if it names every content that lookups before that position have pinned.
//! - A session is closed only while nothing uses it. Otherwise it falls silent, and the service fences this node.

mod data;
mod extents;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use xsan_common::host::random;
use xsan_common::net::reconnect::Reconnecting;
use xsan_meta_core::Call;
use xsan_meta_core::limits::BEAT_INTERVAL;
use xsan_meta_core::proto::{Beat, BucketName, CloseSession, OpenSession, Refusal, Request, reply};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::{ObjectStore, StoreKind};

pub use extents::Reservation;

use crate::files::{Cache, Sighting, Table};
use crate::quotas::Account;
use crate::route::Router;
use crate::{DataVolume, Result, lock};

/// An unused session ends after this time. It keeps the data volume attached, which delays the removal of a node.
const IDLE_MAX: Duration = Duration::from_secs(20);
const CLOSING_POLL: Duration = Duration::from_millis(5);
/// Most changes of a session that wait for their answer.
const CHANGES_MAX: usize = 4096;

/// This gateway's client of the service of one object store. It has one session at a time.
pub struct ServiceClient {
    id: u64,
    pub router: Arc<Router>,
    session: tokio::sync::Mutex<Option<Arc<Session>>>,
    /// Identifies the request for the next session. It stays the same until that is answered.
    opening: AtomicU64,
    is_zeroing: AtomicBool,
}

pub struct Session {
    pub id: u64,
    pub files: Table,
    pub cache: Option<Cache>,
    object_store: u64,
    router: Arc<Router>,
    state: Mutex<State>,
    disk: Reconnecting<Arc<dyn DataVolume>>,
    extents: extents::Extents,
}

struct State {
    has_ended: bool,
    last_used: Instant,
    last_number: u64,
    /// The numbers of the changes that wait for their answer.
    unanswered: BTreeSet<u64>,
    /// The newest position that a reply has named.
    position: u64,
    /// That position after the last regular beat. A mount confirms no later one, so an open still finds the file of its lookup.
    aged: u64,
    /// The newest position that a beat has confirmed.
    confirmed: u64,
    last_pin: u64,
    pins: BTreeMap<u64, Pinned>,
}

#[derive(Clone, Copy, Debug)]
enum Pinned {
    /// A lookup is in flight. It may return any content that existed at this position, or later.
    Since(u64),
    Content(u64),
}

/// Keeps the data of a content from being reused.
pub struct Pin {
    pub session: Arc<Session>,
    number: u64,
}

impl Pin {
    /// The lookup has returned this content.
    pub fn narrow(&self, content: u64) {
        lock(&self.session.state).pins.insert(self.number, Pinned::Content(content));
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        lock(&self.session.state).pins.remove(&self.number);
    }
}

fn output<C: Call>(body: Option<reply::Body>) -> Result<C::Output> {
    match body {
        Some(reply::Body::Refusal(refusal)) => Err(refusal),
        body => body.and_then(C::output).ok_or_else(|| Refusal::new(Code::FrameInvalid, "object store")),
    }
}

fn in_doubt(object: &str) -> Refusal {
    Refusal::because(
        Code::Timeout,
        object,
        "its service did not answer in time; the change may or may not have been made",
    )
}

impl ServiceClient {
    pub fn new(id: u64, router: Arc<Router>) -> Self {
        let opening = AtomicU64::new(random::number());
        Self {
            id,
            router,
            session: tokio::sync::Mutex::default(),
            opening,
            is_zeroing: AtomicBool::new(false),
        }
    }

    pub fn is_removed(&self) -> bool {
        self.router.record(self.id).is_err()
    }

    /// Returns the live session. Opens one if there is none.
    pub async fn session(self: &Arc<Self>) -> Result<Arc<Session>> {
        let open = async {
            let mut slot = self.session.lock().await;
            if let Some(session) = slot.as_ref().filter(|session| session.use_again()) {
                return Ok(Arc::clone(session));
            }
            let (place, request) = (&self.router.place, self.opening.load(Ordering::Relaxed));
            let body = Some(
                OpenSession {
                    node: place.node,
                    run: place.run,
                    request,
                    mount_point: place.mount_point.clone(),
                    mounted_path: place.mounted_path.clone(),
                }
                .into(),
            );
            let reply = self.router.send(Request { store: self.id, body, ..Request::default() }).await?.reply;
            let id = output::<OpenSession>(reply.body)?.session;
            self.opening.store(random::number(), Ordering::Relaxed);
            let session = Arc::new(Session::new(id, self, reply.position));
            tokio::spawn(Arc::clone(self).keep_alive(Arc::clone(&session)));
            Ok(Arc::clone(slot.insert(session)))
        };
        timeout(self.router.place.patience(), open).await.unwrap_or_else(|_| Err(self.router.absent(self.id)))
    }

    async fn keep_alive(self: Arc<Self>, session: Arc<Session>) {
        while !lock(&session.state).has_ended {
            if session.beat().await.is_ok() {
                session.give_back();
            }
            if lock(&session.state).last_used.elapsed() >= IDLE_MAX {
                self.close_unused().await;
            }
            {
                let state = &mut *lock(&session.state);
                state.aged = state.position;
            }
            sleep(BEAT_INTERVAL).await;
        }
        self.session.lock().await.take_if(|current| Arc::ptr_eq(current, &session));
    }

    pub async fn close_unused(&self) {
        // Only the slot and `keep_alive` have an unused session.
        let unused = self.session.lock().await.take_if(|session| Arc::strong_count(session) == 2);
        if let Some(session) = unused {
            session.close().await;
        }
    }

    /// Closes the session of a mount. It has no I/O besides that of its open files.
    pub async fn close_after_files(&self) {
        let Some(session) = self.session.lock().await.take() else { return };
        while !session.files.is_empty() {
            sleep(CLOSING_POLL).await;
        }
        session.close().await;
    }

    pub fn zero(self: Arc<Self>) {
        if self.is_zeroing.swap(true, Ordering::Relaxed) {
            return;
        }
        tokio::spawn(async move {
            if let Err(refusal) = async { self.session().await?.zero_dirty().await }.await {
                tracing::warn!(
                    code = refusal.code,
                    "the space of deleted objects is not free yet: {refusal}"
                );
            }
            self.is_zeroing.store(false, Ordering::Relaxed);
        });
    }
}

impl Router {
    pub fn describe(&self, object_store: u64) -> String {
        self.record(object_store).map_or_else(|_| format!("store {object_store}"), |record| record.describe())
    }

    fn absent(&self, object_store: u64) -> Refusal {
        Refusal::because(Code::ServiceAbsent, self.describe(object_store), "its service does not answer")
    }
}

impl Session {
    fn new(id: u64, client: &ServiceClient, position: u64) -> Self {
        let state = State {
            has_ended: false,
            last_used: Instant::now(),
            last_number: 0,
            unanswered: BTreeSet::new(),
            position,
            aged: position,
            confirmed: 0,
            last_pin: 0,
            pins: BTreeMap::new(),
        };
        let (router, state) = (Arc::clone(&client.router), Mutex::new(state));
        Self {
            id,
            files: Table::default(),
            cache: router.place.cache.map(Cache::new),
            object_store: client.id,
            router,
            state,
            disk: Default::default(),
            extents: Default::default(),
        }
    }

    fn use_again(&self) -> bool {
        let mut state = lock(&self.state);
        state.last_used = Instant::now();
        !state.has_ended
    }

    async fn close(self: &Arc<Self>) {
        self.give_back_all().await;
        // A session that is not closed falls silent.
        let _ = self.call(None, CloseSession {}).await;
        self.end();
    }

    /// Sends no further request.
    pub fn end(&self) {
        lock(&self.state).has_ended = true;
    }

    /// A client of xsan-meta always gets the error itself.
    pub fn on_writes_lost(&self, inode: u64, reason: &Refusal) {
        if self.router.place.is_mount() {
            self.files.losses.add(&self.router, self.object_store, inode, reason);
        }
    }

    /// Whether its service gives out the right to map a file. The mappings of a snapshot cannot differ.
    pub fn has_mapping_rights(&self) -> bool {
        let link = &self.router.link;
        link.level() >= FeatureLevel::SAFE_DEFAULTS
            && !link.catalog().store(self.object_store).is_some_and(ObjectStore::is_snapshot)
    }

    pub fn check_alive(&self) -> Result<()> {
        if lock(&self.state).has_ended { Err(self.ended()) } else { Ok(()) }
    }

    fn ended(&self) -> Refusal {
        Refusal::new(Code::SessionEnded, self.router.describe(self.object_store))
    }

    /// Pins whatever a lookup returns that is sent after this call.
    pub fn pin(self: &Arc<Self>) -> Pin {
        let mut state = lock(&self.state);
        state.last_pin += 1;
        let (number, position) = (state.last_pin, state.position);
        state.pins.insert(number, Pinned::Since(position));
        Pin { session: Arc::clone(self), number }
    }

    /// The sighting for a lookup that begins after this call.
    pub fn sighting(&self) -> Sighting {
        Sighting { session: self.id, position: lock(&self.state).position }
    }

    /// Whether no beat so far lets the service remove the file of that lookup.
    pub fn still_has(&self, sighting: Sighting) -> bool {
        sighting.session == self.id && lock(&self.state).confirmed <= sighting.position
    }

    async fn beat(&self) -> Result<()> {
        let mut beat = Beat::default();
        {
            let state = &mut *lock(&self.state);
            beat.position = if self.router.place.is_mount() { state.aged } else { state.position };
            for pinned in state.pins.values() {
                match *pinned {
                    Pinned::Since(position) => beat.position = beat.position.min(position),
                    Pinned::Content(content) => beat.pinned.push(content),
                }
            }
            state.confirmed = state.confirmed.max(beat.position);
        }
        self.cache.iter().for_each(Cache::purge);
        self.files.describe(&mut beat);
        self.files.on_changed(self.exchange(None, beat).await?.changed);
        Ok(())
    }

    /// The account of a bucket, or else of the session's file system.
    pub(crate) fn account(&self, bucket: Option<&str>) -> Option<Account> {
        let link = &self.router.link;
        if let Some(bucket) = bucket {
            return link.quotas.account("bucket", bucket);
        }
        let catalog = Some(link.catalog()).filter(|catalog| !catalog.quotas.is_empty())?;
        let store = catalog.store(self.object_store).filter(|store| store.kind() == StoreKind::Files)?;
        link.quotas.account("file system", &store.name)
    }

    /// Sends a request, and gives up after `Place::patience`. A change still goes on then.
    ///
    /// # Errors
    /// 358 `SessionEnded` only if the request has not acted. 5 `Timeout` if it may have.
    pub async fn call<C: Call>(self: &Arc<Self>, bucket: Option<BucketName>, call: C) -> Result<C::Output> {
        if let Some(account) = self.account(bucket.as_ref().map(|bucket| bucket.name.as_str())) {
            Box::pin(account.admit(call.clone().into())).await?;
        }
        if !C::NEEDS_NUMBER {
            let answer = timeout(self.router.place.patience(), self.exchange(bucket, call)).await;
            return answer.unwrap_or_else(|_| Err(self.router.absent(self.object_store)));
        }
        let session = Arc::clone(self);
        self.detached(async move { session.exchange(bucket, call).await }).await
    }

    /// Runs work to its end, even if the caller is dropped or gives up.
    async fn detached<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let answer = timeout(self.router.place.patience(), tokio::spawn(work))
            .await
            .ok()
            .and_then(std::result::Result::ok);
        answer.unwrap_or_else(|| Err(in_doubt(&self.router.describe(self.object_store))))
    }

    /// Whether a further change would exceed the limit.
    pub fn is_crowded(&self) -> bool {
        lock(&self.state).unanswered.len() >= CHANGES_MAX
    }

    async fn exchange<C: Call>(&self, bucket: Option<BucketName>, call: C) -> Result<C::Output> {
        let body = call.into();
        let cached = self.cache.as_ref().map(|cache| cache.begin(&body));
        let mut request = Request {
            store: self.object_store,
            session: self.id,
            bucket,
            time: Some(crate::now()),
            lease_ms: self.cache.as_ref().map_or(0, Cache::lease_ms),
            body: Some(body),
            ..Request::default()
        };
        {
            let mut state = lock(&self.state);
            if state.has_ended {
                return Err(self.ended());
            } else if C::NEEDS_NUMBER {
                state.last_number += 1;
                request.number = state.last_number;
                state.unanswered.insert(request.number);
                request.done_below = state.unanswered.first().copied().unwrap_or_default();
            }
        }
        let number = request.number;
        let answered = self.router.send(request).await.inspect_err(|_| self.end())?;
        cached.into_iter().for_each(|cached| cached.on_reply(&answered.reply));
        {
            let mut state = lock(&self.state);
            state.unanswered.remove(&number);
            state.position = state.position.max(answered.reply.position);
        }
        output::<C>(answered.reply.body).map_err(|refusal| {
            if refusal.reason() != Code::SessionEnded {
                return refusal;
            }
            self.end();
            if C::NEEDS_NUMBER && answered.is_repeated {
                in_doubt(&self.router.describe(self.object_store))
            } else {
                self.ended()
            }
        })
    }
}
