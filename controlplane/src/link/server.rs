//! The socket of the link: accepts the data process, watches it and moves its messages.
//!
//! Runs on every node.
//! - Registers the data process with the cluster.
//! - Sends maps and leases to it.
//! - Forwards the proposals of primaries to the leader.
//! - Keeps the attachments in the cluster state up to date, with `sessions`.
//!
//! Invariants
//! - The death of the process is watched from its hello on, even if its socket closes earlier.
//! - Every open is answered within a time limit.
//! - A lost close does no harm: every status lists the open volumes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::io::BufReader;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, DataStarted, StoreFailed};
use xsan_control_core::time::BootTime;
use xsan_control_core::timing::{SLOW_REPORT_INTERVAL, SPACE_REPORT_INTERVAL};
use xsan_control_guests::Guests;
use xsan_control_raft::channels::Channels;
use xsan_control_raft::handle::RaftHandle;
use xsan_control_raft::rollback::OwnRecord;
use xsan_control_runtime::asked_peers::AskedPeers;
use xsan_control_runtime::controller::Leader;
use xsan_control_runtime::data_process::{Link, LinkError, Space};
use xsan_control_runtime::frame::{self, FrameError};
use xsan_control_runtime::probes::Probes;
use xsan_control_runtime::proposals::decode_proposals;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{GroupId, Incarnation, MapVersion, NodeId, StoreId, VolumeId};
use xsan_protocol::map::{ClusterMap, DamagedStore, DataProcess, MapError};
use xsan_protocol::proto::group_proposal::Change;
use xsan_protocol::proto::link_message::Body;
use xsan_protocol::proto::{self, LinkMessage};

use super::attachments::Attachments;
use super::nvme::Reports;
use super::pidfd::ProcessWatch;
use super::sessions::{OPENS_MAX, WaitingOpen};

const HELLO_WAIT: Duration = Duration::from_secs(10);
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(300);
const FORWARD_WAIT: Duration = Duration::from_secs(1);
/// Longest queue of outgoing messages. Maps and leases are not queued: only the newest is sent.
const OUTBOUND_MAX: usize = 64;

#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Map(#[from] MapError),
    #[error("{0}")]
    Link(#[from] LinkError),
    #[error("the first message was not a hello, or did not arrive in time")]
    NoHello,
    #[error("the hello says process {said}, the socket belongs to process {found}")]
    Pid { said: u32, found: i32 },
}

impl ConnectionError {
    const fn code(&self) -> Code {
        match self {
            Self::Frame(error) => error.code(),
            Self::Link(error) => error.code(),
            Self::Io(_) => Code::Internal,
            Self::Map(error) => error.code(),
            Self::NoHello | Self::Pid { .. } => Code::FrameInvalid,
        }
    }
}

#[derive(Clone)]
pub struct LinkServer {
    pub link: Arc<Link>,
    pub handle: RaftHandle,
    pub leader: Arc<Leader>,
    pub channels: Channels,
    pub cluster_id: String,
    pub record: OwnRecord,
    pub guests: Guests,
    pub probes: Probes,
    pub asked_peers: AskedPeers,
    pub is_empty: super::homes::IsEmpty,
}

impl LinkServer {
    /// Accepts connections of the data process. Never returns.
    pub async fn run(self, listener: UnixListener) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let server = self.clone();
                    tokio::spawn(async move {
                        if let Err(error) = server.serve(stream).await {
                            let code = error.code().number();
                            tracing::warn!(code, "the link to the data process has failed: {error}");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!("the link socket accepts no connection: {error}");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    async fn serve(&self, stream: UnixStream) -> Result<(), ConnectionError> {
        let pid = stream.peer_cred()?.pid().ok_or(ConnectionError::NoHello)?;
        let (reader, writer) = stream.into_split();
        let mut reader = BufReader::new(reader);
        let first = tokio::time::timeout(HELLO_WAIT, frame::read(&mut reader)).await;
        let first = first.ok().and_then(Result::ok).flatten().and_then(|message| message.body);
        let Some(Body::Hello(hello) | Body::EarlyHello(hello)) = first else {
            return Err(ConnectionError::NoHello);
        };
        if i32::try_from(hello.pid) != Ok(pid) {
            return Err(ConnectionError::Pid { said: hello.pid, found: pid });
        }
        let highest = FeatureLevel::from_message(hello.feature_level);
        let flushed = Incarnation(hello.flushed_incarnation);
        let (process, damaged) = self.decode_hello(hello)?;
        let incarnation = process.incarnation;
        let watch = ProcessWatch::open(pid)?;
        let (outbound, queued) = mpsc::channel(OUTBOUND_MAX);
        let connection = self.link.on_hello(
            xsan_control_raft::clock::now(),
            process,
            damaged,
            highest,
            outbound.clone(),
        )?;
        tracing::info!(pid, %incarnation, "data process linked");
        let (attachments, reports) = (Attachments::default(), Reports::default());
        tokio::spawn(self.clone().watch_death(watch, incarnation).boxed());
        let result = tokio::select! {
            result = self.read(reader, outbound, incarnation, &attachments, &reports) => result,
            result = self.write(writer, queued, highest) => result.map_err(ConnectionError::from),
            error = self.wait_until_outdated(highest) => Err(error.into()),
            never = self.register(incarnation, flushed) => match never {},
            never = self.keep_nvme(incarnation, &reports) => match never {},
            never = self.keep_clients(&attachments) => match never {},
            never = self.keep_attached(incarnation, &attachments) => match never {},
        };
        self.link.on_unlinked(connection);
        result
    }

    fn decode_hello(
        &self,
        hello: proto::DataHello,
    ) -> Result<(DataProcess, Vec<DamagedStore>), ConnectionError> {
        let process = hello.process.ok_or(ConnectionError::NoHello)?;
        let process = DataProcess::from_message(process, u64::from(self.handle.node().0))?;
        Ok((process, hello.damaged_stores.into_iter().map(DamagedStore::from).collect()))
    }

    async fn watch_death(self, watch: ProcessWatch, incarnation: Incarnation) {
        if let Err(error) = watch.dead().await {
            tracing::warn!("the data process is no longer watched: {error}");
            return;
        }
        tracing::warn!(%incarnation, "the data process is dead");
        self.link.on_death(incarnation);
        self.detach_all(incarnation).await;
    }

    /// Waits until the cluster uses a feature level that the data process cannot follow.
    /// The data process may run an older release than this process.
    /// An older release would drop fields that it does not know.
    async fn wait_until_outdated(&self, highest: FeatureLevel) -> LinkError {
        let mut state = self.handle.watch_state();
        let outdated = state.wait_for(|state| state.feature_level() > highest).await;
        let level = outdated.map(|state| state.feature_level());
        match level {
            Ok(level) => LinkError::ReleaseTooOld { highest, level },
            Err(_) => std::future::pending().await,
        }
    }

    /// Keeps this incarnation of the data process registered in the cluster state.
    /// Before that, it reports the clean stop of the incarnation `flushed`.
    async fn register(&self, incarnation: Incarnation, flushed: Incarnation) -> ! {
        let node = self.handle.node();
        let mut state = self.handle.watch_state();
        loop {
            let known = state.borrow_and_update().clone();
            let replaces = known.registered(node);
            match self.record.announce(incarnation, &known) {
                Ok(true) => {}
                // The node stops, because its data directory is an older copy.
                Ok(false) => std::future::pending::<!>().await,
                Err(error) => {
                    tracing::warn!("the data process cannot be announced yet: {error}");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    continue;
                }
            }
            let stores_open = self.link.stores_open.notified();
            let Some((process, damaged_stores)) =
                self.link.process().filter(|(process, _)| process.incarnation == incarnation)
            else {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            };
            if !known.must_register(node, &process) {
                self.link.on_registered();
                let is_stopped = tokio::select! {
                    due = state.wait_for(|state| state.must_register(node, &process)) => due.is_err(),
                    () = stores_open => false,
                };
                if is_stopped {
                    std::future::pending::<!>().await;
                }
                continue;
            }
            let command = Command::DataStarted(DataStarted {
                node: node.0,
                process: Some((&process).into()),
                damaged_stores: damaged_stores.iter().map(Into::into).collect(),
                replaces: replaces.map_or(0, |run| run.0),
            });
            let registered = async {
                if replaces == Some(flushed) && known.feature_level() >= FeatureLevel::GUARDS {
                    let stop = proto::command::DataFlushed { node: node.0, incarnation: flushed.0 };
                    self.handle.propose(Command::DataFlushed(stop)).await?;
                }
                self.handle.propose(command).await
            };
            if let Err(error) = registered.await {
                tracing::warn!(
                    code = error.code().number(),
                    "the data process is not registered yet: {error}"
                );
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn write(
        &self,
        mut writer: OwnedWriteHalf,
        mut queued: mpsc::Receiver<LinkMessage>,
        highest: FeatureLevel,
    ) -> io::Result<()> {
        let push = |body| LinkMessage { request_id: 0, body: Some(body) };
        let welcome =
            proto::DataWelcome { node_id: self.handle.node().0, cluster_id: self.cluster_id.clone() };
        frame::write(&mut writer, &push(Body::Welcome(welcome))).await?;
        let mut state = self.handle.watch_state();
        state.mark_changed();
        let mut lease: watch::Receiver<Option<BootTime>> = self.link.watch_lease();
        lease.mark_changed();
        let (mut sent, mut sent_nvme) = (ClusterMap::default(), 0);
        loop {
            let message = tokio::select! {
                // Send a map before the leases that were granted under it.
                biased;
                changed = state.changed() => {
                    if changed.is_err() { return Ok(()) }
                    let now = state.borrow_and_update().clone();
                    let map = now.map().clone();
                    if highest < FeatureLevel::POLICIES {
                        push(Body::Map(proto::ClusterMap::from(&map)))
                    } else {
                        for part in map.changes_since(&sent) {
                            frame::write(&mut writer, &push(Body::MapChange(part))).await?;
                        }
                        sent = map;
                        if std::mem::replace(&mut sent_nvme, now.nvme().version) == now.nvme().version {
                            continue;
                        }
                        push(Body::NvmeTable((**now.nvme()).clone()))
                    }
                }
                changed = lease.changed() => {
                    if changed.is_err() { return Ok(()) }
                    // After a restart, this process knows no lease yet.
                    // The lease that the previous process passed on stays valid.
                    let Some(BootTime(until_boottime_ns)) = *lease.borrow_and_update() else { continue };
                    push(Body::Lease(proto::Lease { until_boottime_ns }))
                }
                message = queued.recv() => match message {
                    Some(message) => message,
                    None => return Ok(()),
                },
            };
            frame::write(&mut writer, &message).await?;
        }
    }

    async fn read(
        &self,
        reader: BufReader<OwnedReadHalf>,
        outbound: mpsc::Sender<LinkMessage>,
        incarnation: Incarnation,
        attachments: &Attachments,
        reports: &Reports,
    ) -> Result<(), ConnectionError> {
        let (opens, waiting) = mpsc::channel(OPENS_MAX);
        tokio::select! {
            result = self.read_messages(reader, &outbound, opens, attachments, reports) => result,
            () = self.serve_opens(waiting, &outbound, incarnation, attachments) => Ok(()),
        }
    }

    async fn read_messages(
        &self,
        mut reader: BufReader<OwnedReadHalf>,
        outbound: &mpsc::Sender<LinkMessage>,
        opens: mpsc::Sender<WaitingOpen>,
        attachments: &Attachments,
        reports: &Reports,
    ) -> Result<(), ConnectionError> {
        let mut failing = Vec::new();
        loop {
            let message = frame::read(&mut reader).await?;
            let Some(LinkMessage { request_id, body: Some(body) }) = message else { return Ok(()) };
            match body {
                Body::Hello(hello) => {
                    let (process, damaged) = self.decode_hello(hello)?;
                    self.link.on_stores_open(process, damaged);
                }
                Body::Status(mut status) => {
                    let report = status.nvme.take();
                    reports.send_if_modified(|known| std::mem::replace(known, report) != *known);
                    attachments.on_status(&status);
                    let known = std::mem::replace(&mut failing, status.failing_volumes.clone());
                    failing
                        .iter()
                        .filter(|id| !known.contains(id))
                        .for_each(|id| self.on_writes_lost(VolumeId(*id)));
                    self.on_status(status);
                }
                Body::Proposals(proposals) => {
                    self.on_proposals(proposals);
                }
                Body::OpenVolume(open) => {
                    let waiting = WaitingOpen::new(request_id, open);
                    attachments.on_open(&waiting.name);
                    attachments.on_writer(waiting.writer);
                    if let Err(error) = opens.try_send(waiting) {
                        let answer = link_error(Code::Busy, format!("volume {}", error.into_inner().name));
                        let answer = LinkMessage { request_id, body: Some(answer) };
                        if outbound.send(answer).await.is_err() {
                            return Ok(());
                        }
                    }
                }
                Body::AdmitGuest(guest) => {
                    let (server, outbound) = (self.clone(), outbound.clone());
                    tokio::spawn(async move {
                        outbound.send(LinkMessage { request_id, body: Some(server.admit(guest).await) }).await
                    });
                }
                Body::Space(report) => self.link.on_space(report),
                Body::CloseVolume(close) => attachments.on_closed(VolumeId(close.volume), close.is_stopping),
                Body::PerfStats(_)
                | Body::FlushReply(_)
                | Body::UsageReply(_)
                | Body::QuotaReports(_)
                | Body::DeviceChanged(_)
                | Body::BlockReplica(_)
                | Body::VhostSocketReply(_)
                | Body::Error(_) => {
                    self.link.on_answer(request_id, body);
                }
                _ => tracing::warn!("the data process sent a message that only the control process may send"),
            }
        }
    }

    fn on_writes_lost(&self, volume: VolumeId) {
        if let Some(volume) = self.handle.state().map().volumes.get(&volume) {
            let object = format!("volume {}", volume.name);
            let message =
                format!("{object} may have lost unflushed writes of a client, whose flushes now fail");
            self.leader.add_event("writes-lost", object, message);
        }
    }

    fn on_status(&self, status: proto::DataStatus) {
        let version = MapVersion(status.map_version);
        let failed = self.link.on_status(xsan_control_raft::clock::now(), status);
        if self.handle.state().awaits(version) {
            self.link.confirm();
        }
        let Some((process, _)) = self.link.process().filter(|_| !failed.is_empty()) else { return };
        for store in failed {
            tokio::spawn(self.clone().report_failed_store(process.incarnation, store).boxed());
        }
    }

    /// Reports a failed store to the cluster. Retries until the report is committed.
    async fn report_failed_store(self, incarnation: Incarnation, store: StoreId) {
        tracing::error!(code = Code::StoreFailed.number(), %store, "a store has failed; its groups continue on other nodes");
        let node = self.handle.node();
        // The registration of the stores would replace an earlier report.
        let is_due = |state: &Arc<ClusterState>| {
            self.link.process().is_none_or(|(process, _)| {
                process.incarnation != incarnation
                    || !process.opens_stores && !state.must_register(node, &process)
            })
        };
        if self.handle.watch_state().wait_for(is_due).await.is_err() {
            return;
        }
        let command =
            Command::StoreFailed(StoreFailed { node: node.0, incarnation: incarnation.0, store: store.0 });
        let reported = async {
            while let Err(error) = self.handle.propose(command.clone()).await {
                tracing::warn!(code = error.code().number(), "the failed store is not reported yet: {error}");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        // If only the answer is lost, a repetition could hit the store after its return.
        let is_known = |state: &Arc<ClusterState>| {
            let data = state.map().nodes.get(&node).and_then(|node| node.data.as_ref());
            data.is_some_and(|data| data.stores.iter().all(|own| own.id != store || own.failed))
        };
        let mut states = self.handle.watch_state();
        tokio::select! {
            () = reported => {}
            _ = states.wait_for(is_known) => {}
        }
    }

    /// Reports the nodes that the data process finds slow to the leader. Never returns.
    pub async fn report_slow(self) {
        loop {
            tokio::time::sleep(SLOW_REPORT_INTERVAL).await;
            let nodes = self.link.slow_nodes(xsan_control_raft::clock::now());
            if nodes.is_empty() {
                continue;
            }
            let from = self.handle.node();
            match self.handle.leader() {
                Some((leader, _)) if leader == from => {
                    self.leader.on_slow_report(xsan_control_raft::clock::now(), from, nodes);
                }
                Some((_, address)) => {
                    let Ok(mut client) = self.channels.client(&address) else { continue };
                    let nodes = nodes.iter().map(|node| node.0).collect();
                    let call = client.report_slow(proto::SlowReport { from: from.0, nodes });
                    if !matches!(tokio::time::timeout(FORWARD_WAIT, call).await, Ok(Ok(_))) {
                        tracing::debug!("the report of slow nodes did not reach the leader");
                    }
                }
                None => tracing::debug!("no leader is known for the report of slow nodes"),
            }
        }
    }

    /// Sends the space report of the data process to the leader.
    /// The report is sent again after a change, and to every new leader. Never returns.
    pub async fn report_space(self) {
        // The last delivered report: its leader, the term, and the number of the report.
        let mut delivered: Option<(NodeId, u64, u64)> = None;
        loop {
            tokio::time::sleep(SPACE_REPORT_INTERVAL).await;
            let Some((leader, address)) = self.handle.leader() else { continue };
            let term = self.handle.metrics().current_term;
            let known =
                delivered.filter(|(to, of, _)| (*to, *of) == (leader, term)).map(|(.., number)| number);
            let Some(Space { incarnation, number, report }) = self.link.space_after(known) else { continue };
            if self.send_space(leader, &address, incarnation, report).await {
                delivered = Some((leader, term, number));
            }
        }
    }

    async fn send_space(
        &self,
        leader: NodeId,
        address: &str,
        incarnation: Incarnation,
        report: proto::SpaceReport,
    ) -> bool {
        let from = self.handle.node();
        if leader == from {
            self.leader.on_space(from, incarnation, report);
            return true;
        }
        let Ok(mut client) = self.channels.client(address) else { return false };
        let space = proto::NodeSpace { from: from.0, incarnation: incarnation.0, space: Some(report) };
        let result = tokio::time::timeout(FORWARD_WAIT, client.report_space(space)).await;
        let delivered = matches!(result, Ok(Ok(_)));
        if !delivered {
            tracing::debug!(%leader, "the space report did not reach the leader; it is sent again");
        }
        delivered
    }

    /// Demotions wait for a probe of their member, so that the leader can tell a stalled disk from a broken link.
    fn on_proposals(&self, mut message: proto::GroupProposals) {
        let has_probes = self.handle.state().feature_level() >= FeatureLevel::GUARDS;
        let needs_probe = |proposal: &mut proto::GroupProposal| {
            has_probes && proposal.change() == Change::Demote && proposal.node != self.handle.node().0
        };
        let (mut proposals, this) =
            (Vec::from_iter(message.proposals.extract_if(.., needs_probe)), self.clone());
        if !message.proposals.is_empty() {
            tokio::spawn(self.clone().forward(message).boxed());
        }
        if !proposals.is_empty() {
            tokio::spawn(async move {
                let members = Vec::from_iter(proposals.iter().map(|of| (GroupId(of.group), NodeId(of.node))));
                let answers = this.probes.answers(&members).await;
                proposals
                    .iter_mut()
                    .zip(answers)
                    .for_each(|(proposal, answers)| proposal.link_answers = answers);
                this.forward(proto::GroupProposals { proposals }).await;
            });
        }
    }

    /// Forwards proposals of primaries to the leader.
    /// A lost proposal needs no retry here: the primary repeats it.
    async fn forward(self, proposals: proto::GroupProposals) {
        match self.handle.leader() {
            Some((leader, _)) if leader == self.handle.node() => {
                self.leader.on_proposals(decode_proposals(&proposals));
            }
            Some((_, address)) => {
                let Ok(mut client) = self.channels.client(&address) else { return };
                let call = client.propose_groups(proposals);
                match tokio::time::timeout(FORWARD_WAIT, call).await {
                    Ok(Ok(_)) => {}
                    Ok(Err(status)) => {
                        tracing::debug!("the leader did not accept the proposals of primaries: {status}")
                    }
                    Err(_) => tracing::debug!("the proposals of primaries did not reach the leader in time"),
                }
            }
            None => tracing::debug!("no leader is known for the proposals of primaries"),
        }
    }
}

pub(super) fn link_error(code: Code, object: String) -> Body {
    Body::Error(proto::LinkError { code: u32::from(code.number()), object, message: String::new() })
}

#[cfg(test)]
mod tests;
