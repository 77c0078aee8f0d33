//! `xsan-node --recover`: continues a cluster from one survivor, or lets another survivor rejoin it.
//!
//! xsan-node runs this before it starts the node. `xsan_control_core::state` has the steps that follow.
//!
//! Invariants
//! - Nothing changes before all checks have passed and the operator has agreed.
//! - The node has the cluster's new number before its log makes it the only voter. So it never leads an old member.
//! - A node with the new number starts no election before its log has the recovery.
//! - A recovery that was interrupted can be repeated. It asks the other nodes with the former number.

pub mod devices;
pub mod reseed;
mod rivals;

use std::collections::BTreeSet;
use std::io::{self, BufRead, IsTerminal};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::timeout;
use xsan_client::Refusal;
use xsan_common::config::{ConfigError, NodeConfig};
use xsan_common::host::random;
use xsan_common::logging::output;
use xsan_control_api::observe::plans::{shortened, volumes_of};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, RaiseFeatureLevel, Recover};
use xsan_control_core::timing::LEADER_WAIT;
use xsan_control_raft::channels::{Channels, is_from_other_cluster};
use xsan_control_raft::offline::{self, Replayed};
use xsan_control_raft::peer::is_fenced;
use xsan_control_raft::rollback::ask_members;
use xsan_control_runtime::membership::split;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{NodeId, StoreId};
use xsan_protocol::proto::RejoinRequest;
use xsan_protocol::proto::raft_client::RaftClient;

use crate::node::{NodeError, Settings, identify, open_stores, open_trust};

const ASK_WAIT: Duration = Duration::from_secs(3);

/// Why a recovery has changed nothing, or must be repeated.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("node {name} has never served, so it has no state to recover; recover another node")]
    NoState { name: String },
    #[error(
        "a majority of the voters answers ({names}), so the cluster needs no recovery; start the node without --recover"
    )]
    HasMajority { names: String },
    #[error("node {name} has a newer state, or may get one; stop it, and run the recovery there")]
    OtherIsNewer { name: String },
    #[error(
        "node {name} runs a recovery too; end it there or here, so that only one node continues the cluster"
    )]
    Rival { name: String },
    #[error(
        "a node of another cluster answers in place of {name}; if {name} was recovered, rejoin it; else stop that node"
    )]
    OtherCluster { name: String },
    #[error("the cluster was recovered at node {name} already")]
    Recovered { name: String },
    #[error("it was not confirmed, and nothing was changed; answer y at a terminal, or give --yes")]
    NotConfirmed,
    #[error("file {path}: {problem}")]
    Backup { path: PathBuf, problem: String },
    #[error(
        "node {name} lacks its stores on {devices}; name those devices in its configuration file, with --config, also one that has failed"
    )]
    DevicesMissing { name: String, devices: String },
    #[error("file {path}: is older than the devices: {change}; restore all nodes from a newer backup")]
    BackupOutdated { path: PathBuf, change: String },
    #[error(
        "{device} is not formatted: store {store} has the only complete copy of parts of {volumes}; start the node without --force-format and use xsan-cli device remove, or add --give-up-store {store} --lose-only-copy to lose that data, whose groups then serve nothing until xsan-cli node remove --force gives up this node"
    )]
    OnlyCopy { device: String, store: StoreId, volumes: String },
    #[error("the configuration no longer lists {device}, whose store {store} has replicas of {volumes}")]
    Dropped { device: String, store: StoreId, volumes: String },
    #[error("node at {address}: {message}")]
    Rejoin { address: SocketAddr, code: Code, message: String },
}

impl RecoveryError {
    /// The number of the error table.
    pub fn code(&self) -> Code {
        match self {
            Self::Node(error) => error.code(),
            Self::Config(error) => error.code(),
            Self::NoState { .. }
            | Self::HasMajority { .. }
            | Self::OtherIsNewer { .. }
            | Self::Rival { .. }
            | Self::OtherCluster { .. }
            | Self::DevicesMissing { .. }
            | Self::BackupOutdated { .. }
            | Self::NotConfirmed => Code::RecoveryRefused,
            Self::OnlyCopy { .. } => Code::DeviceNeeded,
            Self::Dropped { .. } => Code::StoreDropped,
            Self::Backup { .. } => Code::FileUnusable,
            Self::Recovered { .. } => Code::NodeFenced,
            Self::Rejoin { code, .. } => *code,
        }
    }
}

/// Recovers the cluster at this node. With `join_address`, rejoins the cluster that another node has recovered.
pub async fn run(
    mut config: NodeConfig,
    join_address: Option<SocketAddr>,
    peers: Vec<String>,
    yes: bool,
) -> Result<(), RecoveryError> {
    let mut settings = Settings { peers, ..Settings::new(config.clone()) };
    if !settings.established {
        return Err(RecoveryError::NoState { name: settings.name });
    }
    let (store, machine) = open_stores(&settings)?;
    let own = NodeId(identify(&settings, &store)?.node);
    let log = settings.data_dir.join("control/raft.redb");
    let failed = |source| NodeError::Storage { path: log.clone(), source };
    let replayed = offline::replay(&store).map_err(failed)?;
    let mut renumber = |founding| {
        config.founding_of_stores = Some(config.cluster_id_of_stores().founding);
        config.founding = founding;
        config.save().map(|()| config.cluster_id_of_stores().digest())
    };
    let former = offline::former_cluster(&store, &settings.cluster).map_err(failed)?;
    // An earlier attempt has given the node another number, and its log does not have the recovery yet.
    let present = settings.cluster.founding;
    settings.cluster = former
        .filter(|former| !replayed.state.nodes().was_cluster(former.digest()))
        .unwrap_or(settings.cluster);
    let is_repeated = settings.cluster.founding != present;
    let channels = Channels::new(&settings.cluster).with_trust(&open_trust(&settings, &machine)?.trust);
    if let Some(address) = join_address {
        let (node, instance, log_end) = (own.0, settings.identity.instance, Some(replayed.end));
        let ask = async |founding| {
            rejoin(&channels, address, RejoinRequest { node, instance, log_end, founding }).await
        };
        if is_repeated && ask(present).await.is_ok_and(|founding| founding == present) {
            return Ok(());
        }
        let founding = ask(settings.cluster.founding).await?;
        if founding != settings.cluster.founding {
            offline::leave(&store, &settings.cluster, &replayed.state).map_err(failed)?;
            renumber(founding)?;
        }
        return Ok(());
    }
    if !is_repeated && replayed.voters == [BTreeSet::from([u64::from(own.0)])] {
        output::note("note: this node is the only voter, so the cluster needs no recovery");
        return Ok(());
    }
    let Replayed { state, end, .. } = &replayed;
    let address = settings.address();
    rivals::announce(address).map_err(|source| NodeError::Address { address, source })?;
    let answering = check_others(&settings, &replayed, &channels).await;
    if is_repeated && matches!(answering, Err(RecoveryError::HasMajority { .. })) {
        renumber(settings.cluster.founding)?;
    }
    let answering = answering?;
    output::notes(describe(state, own, &answering));
    if !yes && !confirm("Recover the cluster? [y/N] ") {
        return Err(RecoveryError::NotConfirmed);
    }
    tokio::time::sleep(rivals::LOOK_AGAIN_AFTER).await;
    check_others(&settings, &replayed, &channels).await?;
    offline::leave(&store, &settings.cluster, state).map_err(failed)?;
    let clusters = vec![settings.cluster.digest(), renumber(random::number())?];
    let nodes = state.map().nodes.keys().map(|node| node.0).collect();
    let commands = vec![
        Command::RaiseFeatureLevel(RaiseFeatureLevel { level: FeatureLevel::RECOVERY.to_message(), nodes }),
        Command::Recover(Recover { node: own.0, log_end: Some(*end), clusters }),
    ];
    store.raise_level(FeatureLevel::RECOVERY).map_err(failed)?;
    offline::take_over(&store, *end, (own, settings.address().to_string()), commands).map_err(failed)?;
    output::note("the cluster is recovered; xsan-cli health names the next steps");
    Ok(())
}

/// Refuses a recovery that is not needed, or that another node should make. Returns the nodes that answer.
async fn check_others(
    settings: &Settings,
    replayed: &Replayed,
    channels: &Channels,
) -> Result<BTreeSet<NodeId>, RecoveryError> {
    let (own, state) = (NodeId(settings.identity.node), &replayed.state);
    if let Some(rival) = rivals::find(state.map().nodes.values().filter(|node| node.id != own)).await {
        return Err(RecoveryError::Rival { name: rival.name.clone() });
    }
    // This also finds a recovered node that has removed the key of this one, or that is at an address of `--peers`.
    let ancestry = split::ancestry(&settings.cluster, state, &settings.name, settings.address());
    let others = state.map().nodes.values().filter(|node| node.id != own);
    let addresses = others.map(|node| node.control_address().to_string()).chain(settings.peers.clone());
    let (split, answers) =
        tokio::join!(split::find(&ancestry, addresses), ask_members(own, state, channels, ASK_WAIT));
    if let Some(recovered) = split.into_iter().find(|other| other.former.contains(&ancestry.cluster)) {
        return Err(RecoveryError::Recovered { name: recovered.node });
    }
    if let Some((node, _)) = answers.iter().find(|(_, answer)| answer.as_ref().is_err_and(is_fenced)) {
        return Err(RecoveryError::Recovered { name: state.node_name(*node) });
    }
    // A node that has just been recovered answers like this, until it has applied its log.
    if let Some((node, _)) =
        answers.iter().find(|(_, answer)| answer.as_ref().is_err_and(is_from_other_cluster))
    {
        return Err(RecoveryError::OtherCluster { name: state.node_name(*node) });
    }
    let answers = Vec::from_iter(answers.into_iter().filter_map(|(node, answer)| Some((node, answer.ok()?))));
    let answering: BTreeSet<NodeId> = answers.iter().map(|(node, _)| *node).chain([own]).collect();
    let has_majority = |voters: &BTreeSet<u64>| {
        2 * answering.iter().filter(|node| voters.contains(&node.0.into())).count() > voters.len()
    };
    if replayed.voters.iter().all(has_majority) {
        return Err(RecoveryError::HasMajority { names: names(state, answering.iter().copied()) });
    }
    // A leader without a majority still appends to its log.
    let newer = answers.iter().filter(|(_, answer)| {
        answer.leader_term != 0 || answer.log_end.is_some_and(|theirs| theirs.is_after(&replayed.end))
    });
    match newer.max_by_key(|(_, answer)| answer.log_end.map(|end| (end.term, end.index))) {
        Some((node, _)) => Err(RecoveryError::OtherIsNewer { name: state.node_name(*node) }),
        None => Ok(answering),
    }
}

fn names(state: &ClusterState, nodes: impl Iterator<Item = NodeId>) -> String {
    Vec::from_iter(nodes.map(|node| state.node_name(node))).join(", ")
}

/// Describes the recovery, and names the data that may be missing afterwards.
fn describe(state: &ClusterState, own: NodeId, answering: &BTreeSet<NodeId>) -> String {
    let (name, others) =
        (state.node_name(own), || state.map().nodes.keys().copied().filter(|node| *node != own));
    let mut lines =
        vec![format!("Cluster {} continues with node {name} as its only voter.", state.map().cluster_id)];
    let silent = names(state, others().filter(|node| !answering.contains(node)));
    if !silent.is_empty() {
        lines.push(format!("No answer from {silent}. If one of them still serves clients, stop it first."));
    }
    let survivors = names(state, others().filter(|node| answering.contains(node)));
    if !survivors.is_empty() {
        lines.push(format!(
            "Afterwards, restart these nodes once with --recover --join-address: {survivors}."
        ));
    }
    let lacking = state.groups_lacking_at(own);
    let volumes = volumes_of(state, &lacking);
    let cold = volumes_of(state, &state.groups_undecodable_at(&[own]));
    if volumes.is_empty() {
        let data = if cold.is_empty() { "data" } else { "hot data" };
        lines.push(format!("Node {name} has a copy of all {data}."));
    } else {
        let (count, all) = (lacking.len(), state.map().groups.len());
        lines.push(format!(
            "Node {name} has no copy of {count} of {all} groups. These lack data: {}.",
            shortened(volumes)
        ));
        lines.push("Reads of that data fail. xsan-cli volume missing NAME lists the ranges.".to_owned());
    }
    if !cold.is_empty() {
        lines.push(format!("Node {name} has too few fragments for the cold data of: {}.", shortened(cold)));
        let survivors = Vec::from_iter(others().filter(|node| answering.contains(node)).chain([own]));
        lines.push(match state.groups_undecodable_at(&survivors).len() {
            0 => "Reads of that data fail until the nodes that answer have rejoined.".to_owned(),
            count => {
                format!("Reads of that data fail. {count} groups need fragments of the nodes that do not answer. If these cannot rejoin and are removed, that cold data is lost.")
            }
        });
    }
    lines.push(format!(
        "Any volume lacks the writes that the other nodes accepted without {name}, and after a power failure those without a flush."
    ));
    if state.feature_level() < FeatureLevel::RECOVERY {
        lines.push("The recovery finishes the upgrade, so all nodes need this release.".to_owned());
    }
    lines.join("\n")
}

fn confirm(question: &str) -> bool {
    let mut answer = String::new();
    io::stdin().is_terminal()
        && output::ask(question).and_then(|()| io::stdin().lock().read_line(&mut answer)).is_ok()
        && matches!(answer.trim(), "y" | "Y" | "yes")
}

/// Returns the cluster's new number.
async fn rejoin(
    channels: &Channels,
    address: SocketAddr,
    request: RejoinRequest,
) -> Result<u64, RecoveryError> {
    // The call names no cluster. The random number of the data directory proves the membership.
    let call = async { RaftClient::new(channels.to(&address.to_string())?).rejoin(request).await };
    let (code, message) = match timeout(LEADER_WAIT + ASK_WAIT, call).await {
        Ok(Ok(reply)) => return Ok(reply.into_inner().founding),
        Ok(Err(status)) => match Refusal::from_status(&status) {
            Some(refusal) => (refusal.code().unwrap_or(Code::Unsupported), refusal.message),
            None => {
                (Code::JoinAddressDead, "it does not answer, or is no node that this node knows".to_owned())
            }
        },
        Err(_) => (Code::Timeout, Code::Timeout.what().to_owned()),
    };
    Err(RecoveryError::Rejoin { address, code, message })
}
