//! Answers requests about the shutdown of a host or of the whole cluster.
//!
//! Each host announces its shutdown through Raft, before its guests stop. So of two hosts, the later one sees the other.
//! A node stops at once if the cluster goes on without all announced hosts. Otherwise it waits for their guests.
//! The leader has nothing to decide.

use std::time::Duration;

use tokio::time::timeout;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, milliseconds};
use xsan_control_core::state::error::Refusal;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::NodeId;
use xsan_protocol::objects::is_internal;
use xsan_protocol::proto::{self, HoldOrigin, HostPhase, SetHostPhase, StoreKind};

use crate::dispatch::handlers;
use crate::error::ApiError;
use crate::observe::plans::shortened;
use crate::observe::survey::Survey;
use crate::{Context, mounts};

/// A node without a quorum stops after this time. It also covers an election.
const LEADER_WAIT: Duration = Duration::from_secs(3);
/// A UPS shuts its hosts down within this time of each other.
const ANNOUNCEMENT_WAIT: Duration = Duration::from_secs(30);
/// Longest wait for the guests of other hosts. libvirt gives each of them 5 minutes.
const GUESTS_WAIT: Duration = Duration::from_secs(600);

handlers! {
    ShutDown => |node, r| shut_down(node, r).await;
    PrepareStop => |node, _| Ok(prepare_stop(node).await);
}

fn set_phase(nodes: impl IntoIterator<Item = NodeId>, phase: HostPhase) -> Command {
    Command::SetHostPhase(SetHostPhase {
        nodes: nodes.into_iter().map(|node| node.0).collect(),
        phase: phase.into(),
    })
}

async fn shut_down(
    context: &Context,
    request: proto::ShutDownRequest,
) -> Result<proto::ShutDownReply, ApiError> {
    let (own, survey) = (context.handle.node(), Survey::of_leader(context).await);
    let state = &survey.state;
    let is_meant = |node: &NodeId| if request.whole_cluster { survey.serves(*node) } else { *node == own };
    let nodes = Vec::from_iter(state.map().nodes.keys().copied().filter(is_meant));
    let running = state.guests().iter().filter(|guest| state.runs_of(guest).iter().any(is_meant));
    let guests = running.map(|guest| state.describe_guest(guest)).collect();
    let is_new = request.whole_cluster && state.host_phase(own) == HostPhase::Up;
    let other_clients = if is_new { other_clients(context, state).await } else { Vec::new() };
    if !request.dry_run {
        if !other_clients.is_empty() && !request.force {
            let all = shortened(other_clients);
            let problem = format!("XSAN cannot stop these clients: {all}");
            let message =
                xsan_protocol::health::with_remedy(&problem, "stop or unmount them, or give --force");
            return Err(ApiError::Refused(Refusal {
                code: Code::VolumeAttached,
                object: "cluster".to_owned(),
                message,
            }));
        }
        let phase = if request.whole_cluster { HostPhase::Ordered } else { HostPhase::Closing };
        context.handle.propose_and_apply(set_phase(nodes, phase)).await?;
    }
    Ok(proto::ShutDownReply { guests, other_clients })
}

/// The clients that are no guests of libvirt. They would lose their unflushed writes.
async fn other_clients(context: &Context, state: &ClusterState) -> Vec<String> {
    let volumes = state.map().volumes.writable().filter(|volume| !is_internal(&volume.name));
    let used = volumes.filter(|volume| {
        let has_guest = |node: &NodeId| {
            state
                .holds()
                .valid(volume.id)
                .any(|hold| hold.node == node.0 && hold.origin() == HoldOrigin::Libvirt)
        };
        !volume.attached_nodes.iter().all(has_guest)
    });
    let mut clients = Vec::from_iter(used.map(|volume| format!("those of volume {}", volume.name)));
    for guest in state.guests().iter().filter(|guest| !state.runs_of(guest).is_empty()) {
        if guest.seen().lasting_local.iter().any(|thing| thing == proto::GuestRecord::TRANSIENT) {
            clients.push(format!(
                "guest {}, which is transient and would not return",
                state.describe_guest(guest)
            ));
        } else if state.guests().host(NodeId(guest.node)).is_some_and(|host| host.memory_bytes == 0) {
            clients.push(format!("guest {}, whose libvirtd does not run", state.describe_guest(guest)));
        }
    }
    let stores = state.catalog().stores.iter();
    let file_systems =
        stores.filter(|store| store.kind() == StoreKind::Files && !store.is_snapshot() && store.node != 0);
    let checks = file_systems.map(|store| mounts::check_unmounted(context, &store.name));
    clients.extend(
        futures::future::join_all(checks)
            .await
            .into_iter()
            .filter_map(Result::err)
            .map(|error| error.to_string()),
    );
    clients
}

async fn prepare_stop(context: &Context) -> proto::PrepareStopReply {
    let (state, own) = (context.handle.state(), context.handle.node());
    let is_concerned = state.host_phase(own) != HostPhase::Up
        || state.guests().at(own).any(|guest| guest.is_protected())
        || state.has_locks_or_holds(own);
    if state.feature_level() < FeatureLevel::GUESTS || !is_concerned {
        return proto::PrepareStopReply::default();
    }
    if !state.has_stopped(own) {
        let _ = timeout(LEADER_WAIT, context.handle.propose_and_apply(set_phase([own], HostPhase::Stopped)))
            .await;
        context.guests.await_unnoted().await;
    }
    if context.handle.state().host_phase(own) != HostPhase::Closed {
        return proto::PrepareStopReply::default();
    }
    let (waits_for, wait) = awaited(&Survey::of_leader(context).await, own).unwrap_or_default();
    proto::PrepareStopReply { waits_for, wait_ms_max: milliseconds(wait) }
}

/// The hosts that still need a node whose own host shuts down, and the longest wait for them.
fn awaited(survey: &Survey, own: NodeId) -> Option<(String, Duration)> {
    let state = &survey.state;
    let others = || state.map().nodes.values().filter(|node| node.id != own && !state.has_stopped(node.id));
    if survey.health.is_empty() {
        return others().next().map(|_| ("a leader".to_owned(), LEADER_WAIT));
    }
    let named = |phase: HostPhase| {
        let nodes = others().filter(|node| survey.serves(node.id) && state.host_phase(node.id) == phase);
        Some(shortened(nodes.map(|node| node.name.clone()).collect())).filter(|names| !names.is_empty())
    };
    let stays = |node| node != own && survey.serves(node) && state.host_phase(node) == HostPhase::Up;
    let voters = Vec::from_iter(state.map().nodes.values().filter(|node| node.voter).map(|node| node.id));
    let is_needed = voters.contains(&own)
        && 2 * voters.iter().filter(|node| stays(**node)).count() <= voters.len()
        || !state.stopped_without(own, stays).is_empty();
    // `cluster shutdown` has an operator, and takes the silence of its node for the end of all guests.
    let waits = [
        (HostPhase::Ordered, "the guests", Duration::MAX),
        (HostPhase::Closing, "the guests", GUESTS_WAIT),
        (HostPhase::Up, "a shutdown", ANNOUNCEMENT_WAIT),
    ];
    let mut waits = waits.into_iter().filter(|(phase, ..)| is_needed || *phase == HostPhase::Ordered);
    waits.find_map(|(phase, what, wait)| Some((format!("{what} of {}", named(phase)?), wait)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::sample::{answers, state, survey};

    /// The idle hosts took the quorum along, and the guest on the last one lost its synced file.
    #[test]
    fn a_node_waits_for_the_guests_of_other_hosts_only_if_they_need_it() {
        let mut state = state(3, 3);
        let mut waits = |announced: &[u32], node: u32, down: &[u32]| {
            state.apply(&set_phase(announced.iter().copied().map(NodeId), HostPhase::Closing));
            state.apply(&set_phase([NodeId(node)], HostPhase::Stopped));
            awaited(&survey(&state, answers(3, down)), NodeId(node))
                .map(|(text, wait)| (text, wait.as_secs()))
        };
        assert_eq!(waits(&[3], 3, &[]), None, "the others go on without it");
        assert_eq!(waits(&[2], 2, &[3]), Some(("a shutdown of n1".to_owned(), 30)));
        assert_eq!(waits(&[1], 2, &[3]), Some(("the guests of n1".to_owned(), 600)));
        assert_eq!(waits(&[], 1, &[3]), None);
        assert_eq!(waits(&[], 2, &[1, 3]), None, "the last two stop together");
    }
}
