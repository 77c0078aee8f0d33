//! Raft's interface for the rest of the control plane.
//!
//! It proposes commands, names the leader, says whether leases may be granted, and shows the applied state.
//! Used by `api`, `membership`, `link` and `controller`. Starts openraft and hides its types.
//!
//! Invariants
//! - `propose` replies only after the command is committed and applied.
//! - `propose` also waits until this node's own state shows the command, at most `CATCH_UP_WAIT`.
//! - A command may be committed twice if its leader dies meanwhile. Every command tolerates that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::impls::{BasicNode, ProgressResponder};
use openraft::{ChangeMembers, Instant as _, RaftMetrics, ServerState, SnapshotPolicy};
use tokio::sync::watch;
use xsan_control_core::links::contacts::Standing;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, Reply};
use xsan_control_core::state::error::Refusal;
use xsan_control_core::timing::{BEAT_AGE_MAX, LEADER_WAIT, RaftTiming};
use xsan_control_core::voters::Members;
use xsan_protocol::error::Code;
use xsan_protocol::grpc::Boxed;
use xsan_protocol::ids::{ClusterId, MapVersion, NodeId};
use xsan_protocol::proto;

use super::campaigns::Campaigns;
use super::channels::Channels;
use super::heartbeats::{self, LeaderContact};
use super::log_store::LogStore;
use super::network::{COMMAND_BYTES_MAX, Network, SNAPSHOT_WAIT};
use super::standing::Switches;
use super::state_machine::StateMachine;
use super::trial::{Real, Trial};
use super::{Raft, TypeConfig, offline};
use crate::clock::Sleep;

/// Log entries between two snapshots. A short log makes a restart fast.
const SNAPSHOT_EVERY: u64 = 1000;
/// Entries kept after a snapshot, for followers that lag a little.
const LOG_KEPT: u64 = 200;
/// Interval between two searches for a leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Time limit of one attempt at one leader. A leader that takes longer has lost its quorum.
const TRY_WAIT: Duration = Duration::from_secs(3);
/// Longest wait until this node has applied a command that it forwarded to the leader.
const CATCH_UP_WAIT: Duration = Duration::from_secs(2);
/// Longest wait for the tasks that send Raft's messages, after Raft has stopped.
const TASKS_WAIT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("no leader with a quorum was found within {} s", LEADER_WAIT.as_secs())]
    NoQuorum,
    #[error("this node is not the leader")]
    NotLeader,
    #[error("{}", .0.message)]
    Refused(Refusal),
    #[error("Raft has stopped on this node")]
    Stopped,
}

impl ProposeError {
    pub const fn code(&self) -> Code {
        match self {
            Self::NoQuorum => Code::NoQuorum,
            Self::NotLeader => Code::NotLeader,
            Self::Refused(refusal) => refusal.code,
            Self::Stopped => Code::Busy,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("Raft's settings are invalid: {0}")]
    Config(#[from] openraft::ConfigError),
    #[error("Raft's log cannot be read: {0}")]
    Log(#[from] std::io::Error),
    #[error("Raft could not start: {0}")]
    Fatal(#[from] RaftError<TypeConfig, openraft::ConfigError>),
    #[error("the cluster could not be founded: {0}")]
    FoundCluster(#[from] Box<RaftError<TypeConfig, openraft::errors::InitializeError<TypeConfig>>>),
}

impl StartError {
    pub const fn code(&self) -> Code {
        if matches!(self, Self::Log(_)) { Code::DataDirDamaged } else { Code::Internal }
    }
}

/// This node as Raft's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    /// Whether this leader may grant leases.
    /// A quorum must have acknowledged it recently, and all entries of earlier terms must be applied.
    pub may_grant: bool,
}

#[derive(Clone)]
pub struct RaftHandle {
    raft: Raft,
    node: NodeId,
    timing: RaftTiming,
    channels: Channels,
    state: watch::Receiver<Arc<ClusterState>>,
    sleep: Arc<Mutex<Sleep>>,
    contact: LeaderContact,
    pub(super) campaigns: Campaigns,
    switches: Switches,
    log_busy: super::log_writer::Busy,
    /// Closed when no task of openraft uses the network any more.
    network_users: watch::Sender<()>,
    trial: Option<Trial>,
}

impl RaftHandle {
    /// Starts Raft as `node`, on the runtime of the caller.
    ///
    /// # Errors
    /// The stores cannot be read.
    pub fn start(
        node: NodeId,
        cluster: &ClusterId,
        store: LogStore,
        machine: StateMachine,
        timing: RaftTiming,
        channels: Channels,
    ) -> Boxed<'_, Result<Self, StartError>> {
        Box::pin(async move {
            let state = machine.watch();
            let (network_users, in_use) = watch::channel(());
            let former = offline::former_cluster(&store, cluster)?.map(|former| former.digest());
            let awaited = former.filter(|former| !state.borrow().nodes().was_cluster(*former));
            let switches = Switches::new(awaited.is_some());
            let campaigns = Campaigns::new(timing);
            let network = Network {
                campaigns: campaigns.clone(),
                node: u64::from(node.0),
                channels: channels.clone(),
                switches: switches.clone(),
                in_use,
            };
            let config =
                openraft::Config { enable_elect: awaited.is_none(), ..config(&cluster.name, timing)? };
            let log_busy = store.busy();
            let raft = Raft::new(u64::from(node.0), Arc::new(config), network, store, machine).await?;
            if let Some(former) = awaited {
                tokio::spawn(elect_after_recovery(raft.clone(), switches.clone(), state.clone(), former));
            }
            let sleep = Arc::new(Mutex::new(Sleep::new(crate::clock::now(), Instant::now())));
            let contact = LeaderContact::default();
            tokio::spawn(switches.clone().lead_as_only_voter(raft.clone(), timing.heartbeat));
            tokio::spawn(heartbeats::send(raft.clone(), timing.heartbeat));
            Ok(Self {
                raft,
                node,
                timing,
                channels,
                state,
                sleep,
                contact,
                campaigns,
                switches,
                log_busy,
                network_users,
                trial: None,
            })
        })
    }

    /// Returns a handle that commits nothing.
    pub fn for_trial(&self, trial: &Trial) -> Self {
        Self { trial: Some(trial.clone()), ..self.clone() }
    }

    pub const fn is_trial(&self) -> bool {
        self.trial.is_some()
    }

    /// Returns the right to make changes. In a trial, it reports that the call is accepted, and never returns.
    pub async fn for_real(&self) -> Real {
        Trial::pass(self.trial.as_ref()).await
    }

    /// Makes this node the only voter of a new cluster. Does nothing if the node has a log already.
    ///
    /// # Errors
    /// The log cannot be written.
    pub async fn found_cluster(&self, address: &str) -> Result<(), StartError> {
        if self.raft.is_initialized().await.map_err(RaftError::<_, openraft::ConfigError>::Fatal)? {
            return Ok(());
        }
        let node = BasicNode { addr: address.to_owned() };
        let members = BTreeMap::from([(u64::from(self.node.0), node)]);
        Ok(self.raft.initialize(members).await.map_err(Box::new)?)
    }

    pub const fn node(&self) -> NodeId {
        self.node
    }

    pub const fn timing(&self) -> RaftTiming {
        self.timing
    }

    pub(super) const fn raft(&self) -> &Raft {
        &self.raft
    }

    pub(super) const fn contact(&self) -> &LeaderContact {
        &self.contact
    }

    /// The present applied state.
    pub fn state(&self) -> Arc<ClusterState> {
        self.state.borrow().clone()
    }

    /// Receives the present applied state and every later one.
    pub fn watch_state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.state.clone()
    }

    pub fn metrics(&self) -> RaftMetrics<TypeConfig> {
        self.raft.metrics().borrow_watched().clone()
    }

    /// The age of the write to this node's log that has not ended.
    pub fn log_wait(&self) -> Duration {
        self.log_busy.age()
    }

    /// The last entry of this node's log.
    pub fn log_end(&self) -> Option<proto::LogPosition> {
        self.raft.data_metrics().borrow_watched().last_log.as_ref().map(super::encoding::position)
    }

    /// `None` if this node does not lead.
    pub fn leadership(&self) -> Option<Leadership> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader || metrics.running_state.is_err() {
            return None;
        }
        let term = metrics.current_term;
        let age_max = self.timing.quorum_ack_age_max();
        let alone = metrics.membership_config.voter_ids().eq([u64::from(self.node.0)]);
        let (now, instant) = (crate::clock::now(), Instant::now());
        let awake = self.sleep.lock().unwrap_or_else(PoisonError::into_inner).ended(now, instant);
        // Acknowledgements from before a sleep of this host do not count: another node may lead since.
        let age_max = age_max.min(instant.duration_since(awake));
        let acked = alone || metrics.last_quorum_acked.is_some_and(|acked| acked.elapsed() <= age_max);
        let applied = metrics.last_applied.is_some_and(|applied| applied.committed_leader_id().term == term);
        Some(Leadership { term, may_grant: acked && applied })
    }

    /// Sets the part that this node takes in elections.
    pub fn set_standing(&self, standing: Standing) {
        self.switches.set_standing(&self.raft, standing);
    }

    /// Waits for Raft's role, leader or term to change.
    pub async fn role_changed(&self, seen: &mut RoleWatch) {
        // The sender exists as long as Raft runs. After that, the role no longer changes.
        if seen.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    pub fn watch_role(&self) -> RoleWatch {
        RoleWatch(self.raft.server_metrics())
    }

    /// Waits until this node leads. `leadership` may show it a moment later.
    pub async fn wait_until_leader(&self, role: &mut RoleWatch) {
        while !role.leads() {
            self.role_changed(role).await;
        }
    }

    /// Waits until Raft has stopped with an error.
    pub async fn stopped(&self) {
        let mut role = self.watch_role();
        // Raft's main task holds the sender and drops it when it ends.
        while role.0.changed().await.is_ok() {}
    }

    /// The leader's node id and address, as far as this node knows.
    pub fn leader(&self) -> Option<(NodeId, String)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        let joined_at = metrics.membership_config.get_node(&leader)?.addr.clone();
        drop(metrics);
        let leader = NodeId(u32::try_from(leader).ok()?);
        Some((leader, self.channels.addresses.or(leader, &joined_at)))
    }

    /// Whether a leader reaches this node now, or this node leads with a quorum.
    pub fn is_in_touch(&self) -> bool {
        self.leadership()
            .map_or_else(|| self.contact.is_within(BEAT_AGE_MAX), |leadership| leadership.may_grant)
    }

    /// Whether the node was reseeded, and a leader still needs the votes of all nodes.
    pub fn awaits_all_nodes(&self) -> bool {
        let metrics = self.raft.metrics();
        let config = &metrics.borrow_watched().membership_config;
        super::offline::is_seeded(config.membership().get_joint_config(), config.nodes().count())
    }

    pub fn members(&self) -> Members {
        let metrics = self.metrics();
        let last = metrics.last_log_index.unwrap_or_default();
        let near = |matched: u64| matched + LOG_KEPT / 2 >= last;
        // Raft keeps the position of dead nodes.
        // In a log that hardly grows, a dead node stays near the end, so it must have answered recently.
        let answers = |node: &u64| {
            let heard = metrics.heartbeat.as_ref().and_then(|heard| heard.get(node).copied().flatten());
            heard.is_some_and(|heard| heard.elapsed() <= BEAT_AGE_MAX)
        };
        let caught_up = metrics.replication.iter().flatten().filter_map(|(node, matched)| {
            let near = matched.as_ref().is_some_and(|log_id| near(log_id.index()));
            (near && answers(node)).then_some(*node)
        });
        let membership = &metrics.membership_config;
        let configs = membership.membership().get_joint_config();
        Members {
            addresses: membership.nodes().map(|(node, peer)| (*node, peer.addr.clone())).collect(),
            voters: configs.last().cloned().unwrap_or_default(),
            is_joint: configs.len() > 1,
            caught_up: caught_up.collect(),
        }
    }

    /// Starts to replicate to a node as a learner, which has no vote.
    ///
    /// # Errors
    /// This node does not lead, or another membership change is in progress. Retry later.
    pub async fn add_learner(&self, node: u64, address: &str) -> Result<(), ProposeError> {
        self.for_real().await;
        let peer = BasicNode { addr: address.to_owned() };
        self.raft.add_learner(node, peer, false).await.map_err(write_error)?;
        Ok(())
    }

    /// # Errors
    /// This node does not lead, or another membership change is in progress. Retry later.
    pub async fn change_voters(&self, voters: BTreeSet<u64>) -> Result<(), ProposeError> {
        self.for_real().await;
        self.raft.change_membership(voters, true).await.map_err(write_error)?;
        Ok(())
    }

    /// Stops replicating to a node, which must have no vote.
    ///
    /// # Errors
    /// This node does not lead, or another membership change is in progress. Retry later.
    pub async fn remove_learner(&self, node: u64) -> Result<(), ProposeError> {
        self.for_real().await;
        let change = ChangeMembers::RemoveNodes([node].into());
        self.raft.change_membership(change, false).await.map_err(write_error)?;
        Ok(())
    }

    /// Commits a command on this node, which must lead.
    ///
    /// # Errors
    /// 105 `NotLeader`.
    /// 104 `NoQuorum`: the command did not commit in time. It may still commit later.
    pub fn propose_here(&self, command: Command) -> Boxed<'_, Result<Reply, ProposeError>> {
        Box::pin(async move {
            if let Some(refusal) = too_large(&command) {
                return Ok(Reply::Refused(refusal));
            }
            self.for_real().await;
            match tokio::time::timeout(TRY_WAIT, self.raft.client_write(command)).await {
                Ok(Ok(written)) => Ok(written.data),
                Ok(Err(error)) => Err(write_error(error)),
                Err(_) => Err(ProposeError::NoQuorum),
            }
        })
    }

    /// Like `propose_here`, but only in `term`, and without a time limit while this node leads in it.
    /// For callers that must know the outcome.
    ///
    /// # Errors
    /// 105 `NotLeader`: another term has begun. The command may be committed or not.
    pub async fn propose_until(&self, term: u64, command: Command) -> Result<Reply, ProposeError> {
        if let Some(refusal) = too_large(&command) {
            return Ok(Reply::Refused(refusal));
        }
        self.for_real().await;
        let mut role = self.watch_role();
        // This node may lead again in a later term, with leases that the command does not know.
        let (responder, mut write) = ProgressResponder::complete_only();
        let sent = self.raft.write(command).with_leader(term).responder(responder).await;
        sent.map_err(|_| ProposeError::Stopped)?;
        loop {
            tokio::select! {
                written = &mut write => {
                    let written = written.map_err(|_| ProposeError::Stopped)?;
                    return written.map(|w| w.data).map_err(|error| write_error(RaftError::APIError(error)));
                }
                () = self.role_changed(&mut role) => {
                    if self.leadership().is_none_or(|leadership| leadership.term != term) {
                        return Err(ProposeError::NotLeader);
                    }
                }
            }
        }
    }

    /// Commits a command through the present leader. Searches for a leader for up to `LEADER_WAIT`.
    ///
    /// If this node lags by more than `CATCH_UP_WAIT`, its state does not show the command yet.
    ///
    /// # Errors
    /// The state refuses the command, or 104 `NoQuorum`.
    pub async fn propose(&self, command: Command) -> Result<Reply, ProposeError> {
        let (reply, version) = self.commit(command).await?;
        if !self.reaches(version, CATCH_UP_WAIT).await {
            tracing::debug!(version = version.0, "this node has not applied a forwarded command yet");
        }
        unless_refused(reply)
    }

    /// Like `propose`, but succeeds only when this node's state shows the command.
    ///
    /// For callers that then decide by the state. In an older one, a claim would seem to have ended already.
    pub async fn propose_and_apply(&self, command: Command) -> Result<Reply, ProposeError> {
        let (reply, version) = self.commit(command).await?;
        let reply = unless_refused(reply)?;
        if self.reaches(version, LEADER_WAIT).await { Ok(reply) } else { Err(ProposeError::NoQuorum) }
    }

    /// Returns the reply, which may be a refusal, and a version of the state that shows the command.
    fn commit(&self, command: Command) -> Boxed<'_, Result<(Reply, MapVersion), ProposeError>> {
        Box::pin(async move {
            if self.is_trial() {
                let state = self.state();
                if let Some(refusal) = too_large(&command).or_else(|| state.tried(&command).err()) {
                    return Ok((Reply::Refused(refusal), state.version()));
                }
            }
            self.for_real().await;
            let deadline = Instant::now() + LEADER_WAIT;
            let mut outcome_unknown = false;
            loop {
                let result = match self.leader() {
                    Some((leader, _)) if leader == self.node => {
                        self.propose_here(command.clone()).await.map(|reply| (reply, self.state().version()))
                    }
                    Some((_, address)) => self.forward(&address, &command).await,
                    None => Err(ProposeError::NotLeader),
                };
                match result {
                    Ok((Reply::Refused(refusal), version))
                        if outcome_unknown && already_done(&command, &refusal) =>
                    {
                        return Ok((Reply::Done, version));
                    }
                    Ok(committed) => return Ok(committed),
                    Err(ProposeError::Stopped) => return Err(ProposeError::Stopped),
                    Err(error) => outcome_unknown |= error != ProposeError::NotLeader,
                }
                if Instant::now() >= deadline {
                    return Err(ProposeError::NoQuorum);
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        })
    }

    async fn forward(&self, address: &str, command: &Command) -> Result<(Reply, MapVersion), ProposeError> {
        let mut client = self.channels.client(address).map_err(|_| ProposeError::NotLeader)?;
        let call = client.propose(proto::ProposeRequest { command: command.to_bytes() });
        let answer = match tokio::time::timeout(TRY_WAIT + RETRY_INTERVAL, call).await {
            Ok(Ok(answer)) => answer.into_inner(),
            Ok(Err(status)) if status.code() == tonic::Code::FailedPrecondition => {
                return Err(ProposeError::NotLeader);
            }
            // The command may have been committed.
            Ok(Err(_)) | Err(_) => return Err(ProposeError::NoQuorum),
        };
        let reply = Reply::decode(&answer.response).map_err(|_| ProposeError::NoQuorum)?;
        Ok((reply, MapVersion(answer.map_version)))
    }

    /// Whether this node's state reaches `version` within the time limit.
    async fn reaches(&self, version: MapVersion, limit: Duration) -> bool {
        let mut state = self.state.clone();
        let arrived = tokio::time::timeout(limit, state.wait_for(|state| state.version() >= version)).await;
        arrived.is_ok_and(|state| state.is_ok())
    }

    /// Stops Raft's tasks.
    pub async fn shutdown(&self) {
        xsan_common::logging::on_raft_stop();
        if self.raft.shutdown().await.is_err() {
            tracing::warn!("Raft's main task had failed before it was stopped");
        }
        // openraft does not wait for these tasks. One that reads the log would outlive the runtime's timers, and panic.
        if tokio::time::timeout(TASKS_WAIT, self.network_users.closed()).await.is_err() {
            tracing::warn!("tasks of Raft have not ended within {TASKS_WAIT:?}");
        }
    }
}

/// The last role that `RaftHandle::role_changed` reported to this caller.
pub struct RoleWatch(
    openraft::alias::WatchReceiverOf<TypeConfig, openraft::metrics::RaftServerMetrics<TypeConfig>>,
);

impl RoleWatch {
    /// Whether this node leads, with a quorum or without one.
    pub fn leads(&self) -> bool {
        self.0.borrow_watched().state == ServerState::Leader
    }
}

fn unless_refused(reply: Reply) -> Result<Reply, ProposeError> {
    match reply {
        Reply::Refused(refusal) => Err(ProposeError::Refused(refusal)),
        reply => Ok(reply),
    }
}

/// Whether an earlier attempt with an unknown outcome may have done the work already.
/// A volume that is not found now may have been deleted by that attempt.
fn already_done(command: &Command, refusal: &Refusal) -> bool {
    matches!(command, Command::DeleteVolume(_) | Command::RetireVolume(_))
        && refusal.code == Code::VolumeNotFound
}

/// Refuses a command that does not fit into a message between nodes.
/// Once in the log, it could never be replicated, and it would block every later entry.
fn too_large(command: &Command) -> Option<Refusal> {
    let bytes = command.encoded_len();
    (bytes > COMMAND_BYTES_MAX).then(|| Refusal {
        code: Code::InvalidArgument,
        object: "cluster".to_owned(),
        message: format!(
            "the change has {bytes} bytes, more than the limit of {COMMAND_BYTES_MAX}; nothing was changed"
        ),
    })
}

fn write_error(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ProposeError {
    match error {
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => ProposeError::NoQuorum,
        RaftError::APIError(_) => ProposeError::NotLeader,
        RaftError::Fatal(_) => ProposeError::Stopped,
    }
}

/// Allows elections once a node that has rejoined has the recovery in its log.
///
/// The voters of its earlier log could elect it. It would then replace the entries of the recovered cluster.
async fn elect_after_recovery(
    raft: Raft,
    switches: Switches,
    mut state: watch::Receiver<Arc<ClusterState>>,
    former: u64,
) {
    tracing::info!(
        "waiting for the leader of the recovered cluster; if xsan-node --recover was interrupted, repeat it"
    );
    if state.wait_for(|state| state.nodes().was_cluster(former)).await.is_ok() {
        switches.on_recovered(&raft);
    }
}

fn config(cluster_id: &str, timing: RaftTiming) -> Result<openraft::Config, openraft::ConfigError> {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).expect("timeouts are seconds");
    openraft::Config {
        cluster_name: cluster_id.to_owned(),
        // openraft takes this as the deadline of a heartbeat too. So `heartbeats` sends them in place of its timer.
        heartbeat_interval: ms(timing.heartbeat_wait()),
        enable_tick: false,
        election_timeout_min: ms(timing.election_min),
        election_timeout_max: ms(timing.election_max),
        install_snapshot_timeout: ms(SNAPSHOT_WAIT),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_EVERY),
        max_in_snapshot_log_to_keep: LOG_KEPT,
        replication_lag_threshold: 2 * SNAPSHOT_EVERY,
        enable_pre_vote: Some(true),
        // A restarted leader must not continue its old term, for two reasons.
        // A restarted leader does not know the leases that it granted.
        // Its followers may have entries that its own log lacks. It would send other entries in their place.
        enable_leader_restore: Some(false),
        backoff: Some("50ms 100ms 200ms ...500ms".to_owned()),
        ..openraft::Config::default()
    }
    .validate()
}
