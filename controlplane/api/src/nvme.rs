//! Answers requests about NVMe hosts and exports (see `state::nvme`).

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use xsan_common::host::random;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{AddNvmeHost, Command, ExportVolume, UnexportVolume};
use xsan_control_core::state::error::StateError;
use xsan_control_raft::clock::unix_ms;
use xsan_control_raft::handle::ProposeError;
use xsan_protocol::ids::{NodeId, VolumeId};
use xsan_protocol::limits::NVME_NETWORKS_MAX;
use xsan_protocol::nvme::{self, PATHS, Secret, UUID_BYTES};
use xsan_protocol::proto::{self, NvmeExportStatus, NvmeHost, NvmeHostStatus};
use xsan_rpc::Admission;
use xsan_trust::parse_network;

use super::Context;
use super::buckets::invalid;
use super::error::ApiError;
use crate::dispatch::handlers;
use crate::observe::fan_out;

/// The gateways report their ports once the cluster has a host. Nodes that are down are not waited for any longer.
const GATEWAYS_WAIT: Duration = Duration::from_secs(2);
/// How long to wait until all data processes know a change. Leases end earlier.
const KNOWN_WAIT: Duration = Duration::from_secs(8);

handlers! {
    AddNvmeHost => |node, r, by| add_host(node, by, r).await;
    GetNvmeHost => |node, r, by| get_host(node, by, r).await;
    ListNvmeHosts => |node, _, by| list_hosts(node, by).await;
    DeleteNvmeHost => |node, r| delete_host(node, r).await;
    ForgetNvmePaths => |node, r| forget_paths(node, r).await;
    ExportVolume => |node, r, by| export(node, by, r).await;
    UnexportVolume => |node, r| unexport(node, r).await;
}

fn random_bytes<const N: usize>() -> [u8; N] {
    std::array::from_fn(|_| random::number() as u8)
}

fn new_uuid() -> [u8; UUID_BYTES] {
    nvme::uuid_from(random_bytes())
}

fn new_secret() -> String {
    Secret { key: random_bytes::<32>().to_vec(), transform: 0 }.text()
}

fn refused(error: StateError) -> ApiError {
    ApiError::Refused(error.into())
}

/// An older state would show paths that have ended, and callers fence the hosts that it shows as absent.
async fn present(context: &Context) -> Result<Arc<ClusterState>, ApiError> {
    fan_out::catch_up(context).await.ok_or(ApiError::Raft(ProposeError::NoQuorum))
}

fn check(request: &proto::AddNvmeHostRequest) -> Result<(), String> {
    if !nvme::is_nqn(&request.nqn) {
        Err("its NQN must begin with nqn., and have at most 223 bytes without blanks or commas; /etc/nvme/hostnqn on the host has it".into())
    } else if request.has_no_secret && (request.is_mutual || !request.secret.is_empty()) {
        Err("it cannot both have a secret and have none".into())
    } else if request.has_no_secret && request.networks.is_empty() {
        Err("anyone can claim an NQN, so a host without a secret needs its address or network; give it with --network".into())
    } else if !request.secret.is_empty() && Secret::parse(&request.secret).is_none() {
        Err("its secret is damaged, or has another form than DHHC-1:00:…:; nvme gen-dhchap-key makes one"
            .into())
    } else if request.networks.len() > NVME_NETWORKS_MAX {
        Err(format!("it may have at most {NVME_NETWORKS_MAX} networks"))
    } else if let Some(wrong) = request.networks.iter().find(|network| parse_network(network).is_none()) {
        Err(format!("{wrong:.64} is neither an IP address nor a network such as 10.0.0.0/24"))
    } else {
        Ok(())
    }
}

pub async fn add_host(
    context: &Context,
    by: &Admission,
    request: proto::AddNvmeHostRequest,
) -> Result<NvmeHostStatus, ApiError> {
    check(&request).map_err(|problem| invalid("NVMe host", &request.name, &problem))?;
    let networks = request.networks.iter().filter_map(|network| parse_network(network));
    let host = NvmeHost {
        name: request.name.clone(),
        nqn: request.nqn,
        secret: if request.secret.is_empty() && !request.has_no_secret {
            new_secret()
        } else {
            request.secret
        },
        controller_secret: if request.is_mutual { new_secret() } else { String::new() },
        networks: networks.map(|network| network.to_string()).collect(),
        created_unix_ms: unix_ms(),
        request: random::number(),
        ..NvmeHost::default()
    };
    let add =
        AddNvmeHost { host: Some(host), replaces: request.replaces, subsystem: nvme::nqn_of(&new_uuid()) };
    context.handle.propose_and_apply(Command::AddNvmeHost(add)).await?;
    let has_gateways =
        |state: &ClusterState| state.nvme().gateways.len() >= state.map().nodes.len().min(2 * PATHS);
    let state = wait(context, GATEWAYS_WAIT, has_gateways).await.unwrap_or_else(|| context.handle.state());
    Ok(status(&state, state.nvme_host(&request.name).map_err(refused)?, by, None))
}

/// `None`: the time has passed.
async fn wait(
    context: &Context,
    limit: Duration,
    is_done: impl Fn(&ClusterState) -> bool,
) -> Option<Arc<ClusterState>> {
    let mut state = context.handle.watch_state();
    let done = tokio::time::timeout(limit, state.wait_for(|state| is_done(state))).await;
    done.ok()?.ok().map(|state| state.clone())
}

/// `own`: the address of the host, if the caller knows it.
fn status(state: &ClusterState, host: &NvmeHost, by: &Admission, own: Option<IpAddr>) -> NvmeHostStatus {
    let single =
        |network: &String| parse_network(network).filter(|one| one.prefix_len() == one.max_prefix_len());
    let own = own.or_else(|| host.networks.iter().find_map(single).map(|network| network.addr()));
    let name = |controller: &proto::NvmeController| state.node_name(NodeId(controller.node));
    let export = |id: &u32| {
        let volume = state.map().volumes.get(&VolumeId(*id))?;
        let namespace = volume.nvme.as_ref()?;
        let export = namespace.export(host.id)?;
        Some(NvmeExportStatus {
            volume: volume.name.clone(),
            namespace: export.number,
            uuid: nvme::uuid_text(&namespace.uuid_of(export)),
            size_bytes: volume.size_bytes,
            read_only: export.read_only,
            reservation: nvme::reservation_name(namespace.reservation).unwrap_or_default().to_owned(),
            holds_reservation: namespace.is_held_by(host.id),
            is_registered: namespace.registrant(host.id).is_some(),
        })
    };
    NvmeHostStatus {
        host: Some(host.clone()),
        has_secret: !host.secret.is_empty(),
        active: host.active.as_ref().map(name).unwrap_or_default(),
        standby: host.controllers.iter().filter(|one| Some(**one) != host.active).map(name).collect(),
        exports: host.volumes.iter().filter_map(export).collect(),
        subsystem: state.nvme().subsystem.clone(),
        portals: state.nvme().portals(state.map(), host.id, own, by.peer.via),
        former_portals: host.former_portals(state.map()),
    }
}

fn without_secrets(state: &ClusterState, host: &NvmeHost, by: &Admission) -> NvmeHostStatus {
    let shown = NvmeHost { secret: String::new(), controller_secret: String::new(), ..host.clone() };
    NvmeHostStatus { host: Some(shown), ..status(state, host, by, None) }
}

pub async fn get_host(
    context: &Context,
    by: &Admission,
    request: proto::GetNvmeHostRequest,
) -> Result<NvmeHostStatus, ApiError> {
    let state = present(context).await?;
    let here = || state.map().nodes.get(&context.handle.node()).map(|node| node.address);
    let caller = by.peer.address.filter(|address| !address.is_loopback()).or_else(here);
    Ok(status(
        &state,
        state.nvme_host(&request.name).map_err(refused)?,
        by,
        caller.filter(|_| request.is_caller),
    ))
}

pub async fn list_hosts(context: &Context, by: &Admission) -> Result<proto::ListNvmeHostsReply, ApiError> {
    let state = present(context).await?;
    let mut hosts = Vec::from_iter(&state.nvme().hosts);
    hosts.sort_by_key(|host| &host.name);
    let hosts = hosts.into_iter().map(|host| without_secrets(&state, host, by)).collect();
    Ok(proto::ListNvmeHostsReply { hosts })
}

pub async fn delete_host(
    context: &Context,
    request: proto::DeleteNvmeHostRequest,
) -> Result<proto::DeleteNvmeHostReply, ApiError> {
    context.current().await?.nvme_host(&request.name).map_err(refused)?;
    context.propose(Command::RemoveNvmeHost(request)).await?;
    Ok(proto::DeleteNvmeHostReply {})
}

async fn forget_paths(
    context: &Context,
    request: proto::ForgetNvmePathsRequest,
) -> Result<proto::ForgetNvmePathsReply, ApiError> {
    let state = context.current().await?;
    let portals = state.nvme_host(&request.name).map_err(refused)?.former_portals(state.map());
    if !portals.is_empty() {
        context.propose(Command::ForgetNvmePaths(request)).await?;
    }
    Ok(proto::ForgetNvmePathsReply { portals })
}

/// Whether a fence of the volume is not known everywhere yet.
fn is_fencing(state: &ClusterState, volume: VolumeId) -> bool {
    let waits = |export: &proto::NvmeExport| export.since > state.map().nvme_known.0;
    state.claims().iter().any(|claim| claim.volume == volume && claim.node.is_none())
        || state.map().volumes.get(&volume).is_some_and(|volume| volume.exports().iter().any(waits))
}

pub async fn export(
    context: &Context,
    by: &Admission,
    request: proto::ExportVolumeRequest,
) -> Result<NvmeHostStatus, ApiError> {
    let id = context.named(&request.volume).await?;
    let state = context.handle.state();
    let host = state.nvme_host(&request.host).map_err(refused)?.id;
    let was_read_only = state
        .map()
        .volumes
        .get(&id)
        .is_some_and(|volume| volume.exports().iter().any(|old| old.host == host && old.read_only));
    let export = ExportVolume {
        volume: id.0,
        host: request.host.clone(),
        read_only: request.read_only || was_read_only && !request.is_writable && !request.migrates,
        migrates: request.migrates,
        uuid: new_uuid().to_vec(),
    };
    context.handle.propose_and_apply(Command::ExportVolume(export)).await?;
    let late = || ApiError::ExportLate { name: request.volume.clone() };
    let state = wait(context, KNOWN_WAIT, |state| !is_fencing(state, id)).await.ok_or_else(late)?;
    let mut status = without_secrets(&state, state.nvme_host(&request.host).map_err(refused)?, by);
    let name = state.map().volumes.get(&id).map(|volume| &volume.name);
    status.exports.retain(|export| Some(&export.volume) == name);
    if status.exports.is_empty() { Err(late()) } else { Ok(status) }
}

/// Returns once no data process carries out a write of the host.
pub async fn unexport(
    context: &Context,
    request: proto::UnexportVolumeRequest,
) -> Result<proto::UnexportVolumeReply, ApiError> {
    let id = context.named(&request.volume).await?;
    let was_exported =
        context.current().await?.nvme_host(&request.host).map_err(refused)?.volumes.contains(&id.0);
    context
        .handle
        .propose_and_apply(Command::UnexportVolume(UnexportVolume { volume: id.0, host: request.host }))
        .await?;
    let known = wait(context, KNOWN_WAIT, |state| !is_fencing(state, id)).await;
    known
        .map(|_| proto::UnexportVolumeReply { was_exported })
        .ok_or(ApiError::ExportLate { name: request.volume })
}
