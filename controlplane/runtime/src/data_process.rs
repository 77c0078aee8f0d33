//! The data process of this node: its identity, its last status, its lease, and requests to it.
//!
//! `link` keeps this up to date. The heartbeats and the API read it.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, mpsc, oneshot, watch};
use xsan_control_core::lease::holder::Holder;
use xsan_control_core::lease::{Beat, Grant};
use xsan_control_core::time::BootTime;
use xsan_control_raft::peer::DeviceOrder;
use xsan_control_raft::trial::Real;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{Incarnation, NodeId, StoreId, VolumeId};
use xsan_protocol::map::{DamagedStore, DataProcess};
use xsan_protocol::proto;
use xsan_protocol::proto::link_message::Body;

/// Period over which the rates of resync and scrubs are measured.
/// The period covers several statuses. The rate drops to zero soon after the work ends.
const RATE_WINDOW: Duration = Duration::from_secs(5);

/// The state of the link, shared by its server, the heartbeats and the API.
pub struct Link {
    inner: Mutex<Inner>,
    /// Signals that a heartbeat is due at once, because the state of the data process has changed.
    changed: Notify,
    /// Signals that the data process must be registered again, with its stores.
    pub stores_open: Notify,
    lease: watch::Sender<Option<BootTime>>,
}

#[derive(Default)]
struct Inner {
    holder: Holder,
    /// Present exactly while `holder` has a process.
    linked: Option<Linked>,
    next_request: u64,
    next_connection: u64,
    space_reports: u64,
}

struct Linked {
    /// Number of this connection. An earlier connection of the same process has another one.
    connection: u64,
    incarnation: Incarnation,
    /// The highest feature level that the process can follow.
    feature_level: FeatureLevel,
    since: BootTime,
    status: Option<proto::DataStatus>,
    space: Option<Space>,
    outbound: mpsc::Sender<proto::LinkMessage>,
    requests: HashMap<u64, oneshot::Sender<Body>>,
    /// Bytes that resync has moved to or from the data process.
    resynced: Rate,
    /// Bytes that the data process has scrubbed.
    scrubbed: Rate,
}

/// The last space report of a data process.
#[derive(Clone, Debug, PartialEq)]
pub struct Space {
    pub incarnation: Incarnation,
    /// Number of this report. Each new report has a higher one.
    pub number: u64,
    pub report: proto::SpaceReport,
}

/// Values of a growing counter during the last `RATE_WINDOW`, oldest first.
#[derive(Default)]
struct Rate(VecDeque<(BootTime, u64)>);

impl Rate {
    fn add(&mut self, now: BootTime, number: u64) {
        self.0.push_back((now, number));
        while self.0.front().is_some_and(|(at, _)| now.since(*at) > RATE_WINDOW) {
            self.0.pop_front();
        }
    }

    fn per_second(&self) -> u64 {
        let (Some((from, before)), Some((to, after))) = (self.0.front(), self.0.back()) else { return 0 };
        let ms = u64::try_from(to.since(*from).as_millis()).unwrap_or(u64::MAX);
        after.saturating_sub(*before).saturating_mul(1000).checked_div(ms).unwrap_or(0)
    }
}

/// A request to the data process that needs no `Real`, or has got one already.
pub enum Question {
    Perf(proto::PerfStatsRequest),
    Block(proto::BlockQuery),
    Usage(proto::UsageRequest),
    Flush(proto::FlushRequest),
    Devices(DeviceOrder),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    #[error("no data process is linked")]
    NotLinked,
    #[error("the data process did not answer in time")]
    Timeout,
    #[error("another data process is linked")]
    Taken,
    #[error("the data process can follow feature level {highest}, and the cluster uses {level}")]
    ReleaseTooOld { highest: FeatureLevel, level: FeatureLevel },
}

impl LinkError {
    pub const fn code(self) -> Code {
        match self {
            Self::NotLinked | Self::Taken => Code::Busy,
            Self::Timeout => Code::Timeout,
            Self::ReleaseTooOld { .. } => Code::ReleaseTooOld,
        }
    }
}

impl Default for Link {
    fn default() -> Self {
        let (lease, _) = watch::channel(None);
        Self { inner: Mutex::default(), changed: Notify::new(), stores_open: Notify::new(), lease }
    }
}

impl Link {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes a heartbeat due at once, because the leader waits for the confirmation of a map.
    pub fn confirm(&self) {
        self.changed.notify_one();
    }

    /// Waits until a heartbeat is due at once.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// How long the present data process has been linked; zero without one.
    pub fn age(&self, now: BootTime) -> Duration {
        self.lock().linked.as_ref().map_or(Duration::ZERO, |linked| now.since(linked.since))
    }

    /// Builds the present heartbeat of this node.
    pub fn beat(&self, node: NodeId, now: BootTime) -> Beat {
        self.lock().holder.beat(node, now)
    }

    /// Takes a grant from the leader.
    pub fn on_grant(&self, now: BootTime, grant: &Grant) {
        let mut inner = self.lock();
        inner.holder.on_grant(now, grant);
        self.publish_lease(&inner.holder);
    }

    fn publish_lease(&self, holder: &Holder) {
        self.lease.send_if_modified(|lease| std::mem::replace(lease, holder.until()) != holder.until());
    }

    /// Receives the present lease of the data process and every later one.
    pub fn watch_lease(&self) -> watch::Receiver<Option<BootTime>> {
        self.lease.subscribe()
    }

    /// Links a data process that has sent its hello. Returns the number of this connection.
    ///
    /// # Errors
    /// `Taken`: another incarnation is linked and is not known to be dead.
    pub fn on_hello(
        &self,
        now: BootTime,
        process: DataProcess,
        damaged_stores: Vec<DamagedStore>,
        feature_level: FeatureLevel,
        outbound: mpsc::Sender<proto::LinkMessage>,
    ) -> Result<u64, LinkError> {
        let mut inner = self.lock();
        let incarnation = process.incarnation;
        if !inner.holder.on_hello(now, process, damaged_stores) {
            return Err(LinkError::Taken);
        }
        self.publish_lease(&inner.holder);
        inner.next_connection += 1;
        let connection = inner.next_connection;
        inner.linked = Some(Linked {
            connection,
            incarnation,
            feature_level,
            since: now,
            status: None,
            space: None,
            outbound,
            requests: HashMap::new(),
            resynced: Rate::default(),
            scrubbed: Rate::default(),
        });
        self.changed.notify_one();
        Ok(connection)
    }

    /// Takes the second hello of a data process when its stores are open, and each later one after a change of its devices.
    pub fn on_stores_open(&self, process: DataProcess, damaged_stores: Vec<DamagedStore>) {
        self.lock().holder.on_stores_open(process, damaged_stores);
        self.stores_open.notify_waiters();
    }

    /// The data process is registered now, so the next heartbeat can get a lease.
    pub fn on_registered(&self) {
        self.changed.notify_one();
    }

    /// Takes a status of the data process. Returns the stores that have failed since the last one.
    pub fn on_status(&self, now: BootTime, status: proto::DataStatus) -> Vec<StoreId> {
        let mut inner = self.lock();
        let was_silent = !inner.holder.is_answering(now);
        let newly_failed = inner.holder.on_status(now, &status);
        self.publish_lease(&inner.holder);
        let Some(linked) = &mut inner.linked else { return Vec::new() };
        let first = linked.status.is_none();
        linked.resynced.add(now, status.resync_bytes_moved);
        linked.scrubbed.add(now, status.scrub_bytes);
        linked.status = Some(status);
        if was_silent || first {
            self.changed.notify_one();
        }
        newly_failed
    }

    /// Takes a space report of the data process.
    pub fn on_space(&self, report: proto::SpaceReport) {
        let mut inner = self.lock();
        inner.space_reports += 1;
        let number = inner.space_reports;
        if let Some(linked) = &mut inner.linked {
            linked.space = Some(Space { incarnation: linked.incarnation, number, report });
        }
    }

    /// Returns the last space report, unless `known` is already its number.
    pub fn space_after(&self, known: Option<u64>) -> Option<Space> {
        let inner = self.lock();
        let space = inner.linked.as_ref().and_then(|linked| linked.space.as_ref());
        space.filter(|space| Some(space.number) != known).cloned()
    }

    /// Unlinks the data process with this incarnation, which is dead.
    pub fn on_death(&self, incarnation: Incarnation) {
        let mut inner = self.lock();
        inner.linked.take_if(|linked| linked.incarnation == incarnation);
        inner.holder.on_death(incarnation);
        self.changed.notify_one();
    }

    /// Ends a connection whose process still lives.
    /// The lease of that process expires by itself, unless the process links again.
    pub fn on_unlinked(&self, connection: u64) {
        let mut inner = self.lock();
        if let Some(linked) = inner.linked.as_mut().filter(|linked| linked.connection == connection) {
            linked.requests.clear();
            inner.holder.on_unlinked();
        }
    }

    /// Returns the data process to register with the cluster, and its stores that lost records.
    pub fn process(&self) -> Option<(DataProcess, Vec<DamagedStore>)> {
        self.lock().holder.process().map(|(process, damaged)| (process.clone(), damaged.to_vec()))
    }

    /// The highest feature level that both processes of this node can follow.
    /// Without a data process, only the level of this process counts.
    pub fn feature_level(&self) -> FeatureLevel {
        let linked = self.lock().linked.as_ref().map(|linked| linked.feature_level);
        linked.unwrap_or(FeatureLevel::HIGHEST).min(FeatureLevel::HIGHEST)
    }

    /// The requests of clients that have waited for a while, if the data process still reports.
    pub fn waits(&self) -> Vec<proto::WaitingRequest> {
        let inner = self.lock();
        let linked =
            inner.linked.as_ref().filter(|_| inner.holder.is_answering(xsan_control_raft::clock::now()));
        linked
            .and_then(|linked| linked.status.as_ref())
            .map(|status| status.waits.clone())
            .unwrap_or_default()
    }

    /// Whether the data process has reported that it has no connection to another node.
    pub fn is_without_peers(&self) -> bool {
        self.lock()
            .linked
            .as_ref()
            .and_then(|linked| linked.status.as_ref())
            .is_some_and(|status| !status.has_peers)
    }

    /// The last status of the data process. `None` until it has reported its open stores.
    pub fn status(&self) -> Option<proto::DataStatus> {
        let inner = self.lock();
        let (process, _) = inner.holder.process()?;
        let linked = inner.linked.as_ref().filter(|_| !process.opens_stores)?;
        let space = linked.space.as_ref().map(|space| space.report.clone());
        Some(proto::DataStatus { space, ..linked.status.clone()? })
    }

    /// The incarnation of the data process, unless its last status is too old.
    pub fn answering(&self, now: BootTime) -> Option<Incarnation> {
        let inner = self.lock();
        inner.linked.as_ref().filter(|_| inner.holder.is_answering(now)).map(|linked| linked.incarnation)
    }

    /// Nodes that the data process reports as slow. Empty if its last status is too old.
    pub fn slow_nodes(&self, now: BootTime) -> BTreeSet<NodeId> {
        let inner = self.lock();
        let answering = inner.linked.as_ref().filter(|_| inner.holder.is_answering(now));
        let members = answering.and_then(|linked| linked.status.as_ref()).map(|status| &status.slow_members);
        members.into_iter().flatten().map(|member| NodeId(member.node)).collect()
    }

    /// Present resync rate to and from the data process, in bytes per second.
    pub fn resync_rate(&self) -> u64 {
        self.lock().linked.as_ref().map_or(0, |linked| linked.resynced.per_second())
    }

    /// Present scrub rate of the groups that the data process leads, in bytes per second.
    pub fn scrub_rate(&self) -> u64 {
        self.lock().linked.as_ref().map_or(0, |linked| linked.scrubbed.per_second())
    }

    /// Number of the present connection, once the data process has sent a status on it.
    pub fn connection(&self) -> Option<u64> {
        let inner = self.lock();
        inner.linked.as_ref().filter(|linked| linked.status.is_some()).map(|linked| linked.connection)
    }

    /// Sends the data process a message that needs no answer.
    /// Returns `false` if it cannot be sent now.
    pub(crate) fn tell(&self, body: Body) -> bool {
        let message = proto::LinkMessage { request_id: 0, body: Some(body) };
        self.lock().linked.as_ref().is_some_and(|linked| linked.outbound.try_send(message).is_ok())
    }

    /// Lets the NBD clients of a volume connect again, so that they learn its new size.
    pub fn renew_sessions(&self, _: Real, volume: VolumeId) {
        self.tell(Body::RenewSessions(proto::RenewSessions { volume: volume.0 }));
    }

    /// Passes an answer of the data process to the caller of `request`.
    pub fn on_answer(&self, id: u64, body: Body) {
        let waiting = self.lock().linked.as_mut().and_then(|linked| linked.requests.remove(&id));
        if let Some(waiting) = waiting
            && waiting.send(body).is_err()
        {
            tracing::debug!(id, "an answer of the data process came too late");
        }
    }

    /// Sends the data process a request that a dry run may make, and waits for its answer.
    ///
    /// # Errors
    /// 6 `Busy` if no data process is linked, 5 `Timeout`.
    pub async fn ask(&self, question: Question, wait: Duration) -> Result<Body, LinkError> {
        let body = match question {
            Question::Perf(request) => Body::PerfStatsRequest(request),
            Question::Block(query) => Body::BlockQuery(query),
            Question::Usage(wanted) => Body::UsageRequest(wanted),
            Question::Flush(request) => Body::FlushRequest(request),
            Question::Devices(order) => Body::ChangeDevice(order.into()),
        };
        self.request(body, wait).await
    }

    /// Like `ask`, for any request.
    pub async fn change(&self, _: Real, body: Body, wait: Duration) -> Result<Body, LinkError> {
        self.request(body, wait).await
    }

    async fn request(&self, body: Body, wait: Duration) -> Result<Body, LinkError> {
        let (answer, outbound, message) = {
            let mut inner = self.lock();
            inner.next_request += 1;
            let request_id = inner.next_request;
            let linked = inner.linked.as_mut().ok_or(LinkError::NotLinked)?;
            let (sender, answer) = oneshot::channel();
            linked.requests.insert(request_id, sender);
            (answer, linked.outbound.clone(), proto::LinkMessage { request_id, body: Some(body) })
        };
        let id = message.request_id;
        let exchange = async {
            outbound.send(message).await.map_err(|_| LinkError::NotLinked)?;
            answer.await.map_err(|_| LinkError::NotLinked)
        };
        let result = tokio::time::timeout(wait, exchange).await.unwrap_or(Err(LinkError::Timeout));
        if result.is_err()
            && let Some(linked) = &mut self.lock().linked
        {
            linked.requests.remove(&id);
        }
        result
    }
}

#[cfg(test)]
mod tests;
